//! The configuration file of a node, and its atomic replacement.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, fchown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{
    AtFlags, CWD, FlockOperation, XattrFlags, fgetxattr, flistxattr, flock, fremovexattr,
    fsetxattr, linkat,
};
use rustix::io::Errno;

use chinthe_config::files::{self, Handle};
use chinthe_config::{Failure, LARGEST_FILE, Text};

/// Appended to the name of the configuration file for its previous version.
pub(super) const PREVIOUS: &str = ".old";
/// The same for the previous version while the result of a change is open.
const PENDING: &str = ".undo";
const TEMPORARY: &str = ".tmp";
const LOCK: &str = ".lock";

/// The largest extended attribute, and the longest list of their names (`linux/limits.h`).
const MAX_ATTRIBUTE: usize = 65_536;
const ACL: &str = "system.posix_acl_access";
/// These attributes are hashes of the content.
const CONTENT_ATTRIBUTES: [&str; 2] = ["security.ima", "security.evm"];

/// A name in a directory. Another user who owns a directory on its path can't redirect it.
struct Entry {
    directory: Handle,
    /// The path through `directory`.
    path: PathBuf,
}

impl Entry {
    fn of(path: &Path) -> io::Result<Self> {
        let (directory, name) = Handle::directory_of(path)?;
        let path = directory.path().join(name);
        Ok(Self { directory, path })
    }

    fn with_suffix(&self, suffix: &str) -> PathBuf {
        let mut name = self.path.as_os_str().to_owned();
        name.push(suffix);
        name.into()
    }

    /// A rename has happened even if its directory can't be flushed, so errors are ignored.
    fn flush(&self) {
        let _ = File::open(self.directory.path()).and_then(|directory| directory.sync_all());
    }
}

/// The lock against another `apply`. Only root can open its file, so no other user can block a change.
struct Lock {
    entry: Entry,
    _file: File,
}

impl Lock {
    /// `None` if another process has the lock.
    fn take(entry: Entry) -> io::Result<Option<Self>> {
        let path = entry.with_suffix(LOCK);
        let file = File::options()
            .write(true)
            .create(true)
            .mode(0o600)
            .custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK)
            .open(&path)?;
        // Other errors are ignored, because some network file systems have no locks.
        let is_busy =
            flock(&file, FlockOperation::NonBlockingLockExclusive) == Err(Errno::WOULDBLOCK);
        // The last owner may have removed the file since it was opened.
        let inode = file.metadata()?.ino();
        let is_current = fs::symlink_metadata(&path).is_ok_and(|named| named.ino() == inode);
        if is_busy || !is_current {
            return Ok(None);
        }
        Ok(Some(Self { entry, _file: file }))
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        let _ = fs::remove_file(self.entry.with_suffix(LOCK));
    }
}

/// A configuration file, locked against another `apply`.
pub(super) struct ConfigFile {
    /// The path that the operator knows.
    name: PathBuf,
    /// The entry with that path. The previous version is kept beside it.
    named: Entry,
    /// The entry after all symbolic links, so that a link stays one.
    real: Entry,
    /// The content when the file was opened.
    pub(super) text: String,
    original: File,
    is_replaced: bool,
    _lock: Lock,
}

impl ConfigFile {
    pub(super) fn open(path: &Path) -> Result<Self, Failure> {
        let unreadable = |error| {
            Failure::new(
                format!("can't read `{}`: {error}", path.display()),
                "on a new node, copy the configuration file and the secret there first; `--config` names another file",
            )
        };
        let named = Entry::of(path).map_err(unreadable)?;
        let lock = Entry::of(path).and_then(Lock::take);
        let Some(lock) = lock.map_err(|error| write_error(path, &error))? else {
            return Err(Failure::new(
                "another `chinthe apply` or `chinthe edit` is changing the file",
                "try again; one that has lost its connection ends within two minutes",
            ));
        };
        let original = files::open(path).map_err(unreadable)?;
        let real = fs::read_link(descriptor_path(&original)).and_then(|path| Entry::of(&path));
        Ok(Self {
            name: path.to_owned(),
            named,
            real: real.map_err(unreadable)?,
            text: read_text(&original).map_err(unreadable)?,
            original,
            is_replaced: false,
            _lock: lock,
        })
    }

    /// The time since the original was written.
    pub(super) fn age(&self) -> Duration {
        let modified = self.original.metadata().and_then(|file| file.modified());
        modified
            .ok()
            .and_then(|at| at.elapsed().ok())
            .unwrap_or(Duration::MAX)
    }

    /// Replaces the file, and keeps the original under another name. [`commit`](Self::commit) or
    /// [`restore`](Self::restore) has to follow, also after an error. After a power loss, the file
    /// has all of its old content or all of the new one.
    pub(super) fn install(&mut self, text: &str) -> Result<(), Failure> {
        let pending = self.real.with_suffix(PENDING);
        let _ = fs::remove_file(&pending);
        let original = descriptor_path(&self.original);
        self.write_temporary(&self.real, text)
            .and_then(|temporary| {
                linkat(CWD, original, CWD, pending, AtFlags::SYMLINK_FOLLOW)?;
                fs::rename(temporary, &self.real.path)
            })
            .map_err(|error| write_error(&self.name, &error))?;
        self.is_replaced = true;
        self.real.flush();
        Ok(())
    }

    /// Keeps the new file. The original becomes the previous version.
    pub(super) fn commit(&self) -> Result<(), Failure> {
        let pending = self.real.with_suffix(PENDING);
        let previous = self.named.with_suffix(PREVIOUS);
        let moved = match fs::rename(&pending, &previous) {
            // A symbolic link leads to another file system.
            Err(error) if error.kind() == io::ErrorKind::CrossesDevices => self
                .write_temporary(&self.named, &self.text)
                .and_then(|temporary| fs::rename(temporary, &previous))
                .and_then(|()| fs::remove_file(&pending)),
            result => result,
        };
        moved.map_err(|error| write_error(&self.name, &error))
    }

    /// Puts the original back. That needs no free space.
    pub(super) fn restore(&mut self) -> Result<(), Failure> {
        let pending = self.real.with_suffix(PENDING);
        if self.is_replaced {
            fs::rename(pending, &self.real.path)
                .map_err(|error| write_error(&self.name, &error))?;
            self.is_replaced = false;
            self.real.flush();
        } else {
            // `install` has failed at some step.
            let _ = fs::remove_file(pending);
            let _ = fs::remove_file(self.real.with_suffix(TEMPORARY));
        }
        Ok(())
    }

    /// Removes the previous version, if there is one.
    pub(super) fn remove_previous(&self) {
        let _ = fs::remove_file(self.named.with_suffix(PREVIOUS));
    }

    /// Writes a file beside `entry`, with the owner, the mode and the attributes of the original.
    fn write_temporary(&self, entry: &Entry, text: &str) -> io::Result<PathBuf> {
        let path = entry.with_suffix(TEMPORARY);
        let original = self.original.metadata()?;
        let _ = fs::remove_file(&path);
        let mut file = File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&path)?;
        file.write_all(text.as_bytes())?;
        fchown(&file, Some(original.uid()), Some(original.gid()))?;
        // The ACL comes before the mode, whose bits for the group are then the ACL's mask.
        copy_attributes(&self.original, &file)?;
        file.set_permissions(original.permissions())?;
        file.sync_all()?;
        Ok(path)
    }
}

/// Reads a configuration. The nodes get it as UTF-8.
pub(super) fn read_text(file: &File) -> io::Result<String> {
    let text = Text::read(file, LARGEST_FILE)?;
    text.into_toml().map_err(io::Error::other)
}

/// Copies the extended attributes, such as the ACL and the security label.
fn copy_attributes(from: &File, to: &File) -> io::Result<()> {
    // A new file inherits the default ACL of its directory. This fails if it has none.
    let _ = fremovexattr(to, ACL);
    let mut names = vec![0_u8; MAX_ATTRIBUTE];
    let length = match flistxattr(from, &mut names[..]) {
        Err(Errno::NOTSUP) => 0,
        length => length?,
    };
    let read = |file, name| {
        let mut value = vec![0_u8; MAX_ATTRIBUTE];
        fgetxattr(file, name, &mut value[..]).map(|length| value[..length].to_vec())
    };
    for name in names[..length]
        .split(|byte| *byte == 0)
        .map(OsStr::from_bytes)
    {
        if name.is_empty() || CONTENT_ATTRIBUTES.iter().any(|skipped| name == *skipped) {
            continue;
        }
        let value = read(from, name)?;
        // Some file systems have one label for all files, and refuse to set it.
        if read(to, name).as_ref() != Ok(&value) {
            fsetxattr(to, name, &value, XattrFlags::empty())?;
        }
    }
    Ok(())
}

fn descriptor_path(file: &File) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

fn write_error(path: &Path, error: &io::Error) -> Failure {
    Failure::new(
        format!("can't write `{}`: {error}", path.display()),
        "see whether its file system is full or read-only",
    )
}
