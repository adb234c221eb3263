//! Access to the files that the configuration names, safe for a process of root.
//!
//! The daemon's user may own a directory on the way to a secret or socket, and put a link there. So
//! a path is resolved name by name, from descriptor to descriptor. Root follows only its own links
//! in its own directories, such as `/var/run`. Other users follow all links, because they gain no
//! rights by that.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};

use rustix::fs::{
    AtFlags, FileType, Mode, OFlags, PROC_SUPER_MAGIC, Stat, fstat, fstatfs, mkdirat, openat,
    readlinkat, statat,
};
use rustix::io::Errno;
use rustix::process::geteuid;

/// The most links in one path, as in Linux.
const MOST_LINKS: usize = 40;
/// The permissions of a created directory.
const DIRECTORY_MODE: u32 = 0o755;

/// The user and the group that own a file.
#[derive(Debug, Clone, Copy)]
pub struct Owner {
    /// The user id.
    pub user: u32,
    /// The group id.
    pub group: u32,
}

/// A file or directory, independent of later changes of its path. The descriptor gives no access to
/// the content (`O_PATH`).
#[derive(Debug)]
pub struct Handle(OwnedFd);

/// Opens a regular file for reading, or a descriptor of this process such as `/dev/stdin`. Refuses
/// a named pipe, which would block.
pub fn open(path: &Path) -> io::Result<File> {
    let (file, is_descriptor) = resolve(path, |_, _| Err(Errno::NOENT.into()))?;
    if !is_descriptor && file.kind()? != FileType::RegularFile {
        return Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            "it is not a regular file",
        ));
    }
    File::open(file.path())
}

impl Handle {
    /// The file or directory at `path`.
    pub fn of(path: &Path) -> io::Result<Self> {
        Ok(resolve(path, |_, _| Err(Errno::NOENT.into()))?.0)
    }

    /// The directory that contains `file`, and the name of `file` in it.
    pub fn directory_of(file: &Path) -> io::Result<(Self, &OsStr)> {
        let (directory, name) = split(file)?;
        Ok((Self::of(directory)?, name))
    }

    /// Like [`directory_of`](Self::directory_of), but creates missing directories. If the last one
    /// is new, `owner` gets it.
    pub fn create_directory_of(file: &Path, owner: Option<Owner>) -> io::Result<(Self, &OsStr)> {
        let (path, name) = split(file)?;
        let mut is_new = false;
        let (directory, _) = resolve(path, |parent, name| {
            mkdirat(&parent.0, name, Mode::from_raw_mode(DIRECTORY_MODE))?;
            let directory = parent.entry(name, FileType::Directory)?;
            directory.set_mode(DIRECTORY_MODE)?;
            is_new = true;
            Ok(directory)
        })?;
        if is_new {
            directory.set_owner(owner)?;
        }
        Ok((directory, name))
    }

    /// The entry of this directory. Fails if it has another type, or is a link.
    pub fn entry(&self, name: &OsStr, kind: FileType) -> io::Result<Self> {
        let entry = self.any_entry(name)?;
        if entry.kind()? == kind {
            Ok(entry)
        } else {
            Err(Errno::EXIST.into())
        }
    }

    /// A path that leads to this very file while the handle exists.
    pub fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.0.as_raw_fd()).into()
    }

    /// Gives the file to `owner`, if there is one.
    pub fn set_owner(&self, owner: Option<Owner>) -> io::Result<()> {
        owner.map_or(Ok(()), |Owner { user, group }| {
            chown(self.path(), Some(user), Some(group))
        })
    }

    /// Sets the permission bits.
    pub fn set_mode(&self, mode: u32) -> io::Result<()> {
        fs::set_permissions(self.path(), fs::Permissions::from_mode(mode))
    }

    fn at(path: &str) -> io::Result<Self> {
        Ok(Self(rustix::fs::open(
            path,
            OFlags::PATH | OFlags::CLOEXEC,
            Mode::empty(),
        )?))
    }

    fn kind(&self) -> io::Result<FileType> {
        Ok(FileType::from_raw_mode(fstat(&self.0)?.st_mode))
    }

    /// The entry itself, also if it is a symbolic link. For root, fails if it is a link that
    /// another user may have put there.
    fn any_entry(&self, name: &OsStr) -> io::Result<Self> {
        // By name, so that the number of hard links includes this one.
        let named = statat(&self.0, name, AtFlags::SYMLINK_NOFOLLOW)?;
        let entry = openat(
            &self.0,
            name,
            OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC,
            Mode::empty(),
        )?;
        let opened = fstat(&entry)?;
        let directory = fstat(&self.0)?;
        let is_same = (named.st_dev, named.st_ino) == (opened.st_dev, opened.st_ino);
        let is_planted =
            may_be_planted(&named, &directory) || !is_same && is_open_to_others(&directory);
        if !is_planted || !geteuid().is_root() {
            return Ok(Self(entry));
        }
        let message = format!(
            "`{}` is a link that another user can replace, so root does not follow it",
            name.display()
        );
        Err(io::Error::new(io::ErrorKind::PermissionDenied, message))
    }
}

/// Whether `entry` is a link by which a user other than root could choose a file of another user.
fn may_be_planted(entry: &Stat, directory: &Stat) -> bool {
    match FileType::from_raw_mode(entry.st_mode) {
        FileType::Symlink => is_other_user(entry.st_uid) || is_other_user(directory.st_uid),
        FileType::Directory => false,
        _ => entry.st_nlink > 1 && is_open_to_others(directory),
    }
}

fn is_open_to_others(directory: &Stat) -> bool {
    is_other_user(directory.st_uid) || directory.st_mode & 0o022 != 0
}

fn is_other_user(user: u32) -> bool {
    user != 0 && is_mapped(user)
}

/// Whether the user exists in this user namespace. In a rootless lab only root does.
pub fn is_mapped(user: u32) -> bool {
    let Ok(map) = fs::read_to_string("/proc/self/uid_map") else {
        return true;
    };
    map.lines().any(|line| {
        let numbers: Vec<u64> = line
            .split_whitespace()
            .filter_map(|number| number.parse().ok())
            .collect();
        matches!(numbers[..], [first, _, count] if (first..first + count).contains(&user.into()))
    })
}

fn split(file: &Path) -> io::Result<(&Path, &OsStr)> {
    file.parent()
        .zip(file.file_name())
        .ok_or_else(|| Errno::ISDIR.into())
}

/// Follows `path`, and calls `create` with the directory and the name of each missing entry. The
/// flag is true if the last step was a link in `/proc`.
fn resolve(
    path: &Path,
    mut create: impl FnMut(&Handle, &OsStr) -> io::Result<Handle>,
) -> io::Result<(Handle, bool)> {
    let reversed = |path: &Path| path.iter().rev().map(OsStr::to_owned).collect::<Vec<_>>();
    let mut names = reversed(path);
    let mut links = 0;
    let mut current = Handle::at(if path.is_absolute() { "/" } else { "." })?;
    let mut is_descriptor = false;
    while let Some(name) = names.pop() {
        // The name `/` leads to the root from every directory.
        let entry = match current.any_entry(&name) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => create(&current, &name)?,
            entry => entry?,
        };
        is_descriptor = false;
        if entry.kind()? != FileType::Symlink {
            current = entry;
        } else if fstatfs(&current.0)?.f_type == PROC_SUPER_MAGIC {
            // Only the kernel can follow these links.
            current = Handle(openat(
                &current.0,
                &name,
                OFlags::PATH | OFlags::CLOEXEC,
                Mode::empty(),
            )?);
            is_descriptor = true;
        } else if links < MOST_LINKS {
            links += 1;
            let target = readlinkat(&entry.0, "", Vec::new())?;
            names.extend(reversed(Path::new(&OsString::from_vec(
                target.into_bytes(),
            ))));
        } else {
            return Err(Errno::LOOP.into());
        }
    }
    Ok((current, is_descriptor))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{lchown, symlink};

    use super::*;

    const OTHER_USER: u32 = 65534;

    /// A temporary directory with the file `private/file`, and the directory `theirs`.
    struct Tree(PathBuf);

    impl Tree {
        fn new(name: &str) -> Self {
            let root =
                std::env::temp_dir().join(format!("chinthe-files-{name}-{}", std::process::id()));
            fs::create_dir_all(root.join("private")).unwrap();
            fs::create_dir_all(root.join("theirs")).unwrap();
            fs::write(root.join("private/file"), "content").unwrap();
            Self(root)
        }

        fn read(&self, path: &str) -> Result<String, io::ErrorKind> {
            open(&self.0.join(path))
                .and_then(io::read_to_string)
                .map_err(|error| error.kind())
        }
    }

    impl Drop for Tree {
        fn drop(&mut self) {
            let _ = fs::remove_dir_all(&self.0);
        }
    }

    #[test]
    fn own_links_are_followed_and_a_loop_or_a_named_pipe_is_an_error() {
        let tree = Tree::new("own");
        symlink("private", tree.0.join("relative")).unwrap();
        symlink(
            tree.0.join("relative/../private/file"),
            tree.0.join("absolute"),
        )
        .unwrap();
        symlink("loop", tree.0.join("loop")).unwrap();
        rustix::fs::mkfifoat(rustix::fs::CWD, tree.0.join("pipe"), Mode::RWXU).unwrap();
        assert_eq!(tree.read("relative/file").as_deref(), Ok("content"));
        assert_eq!(tree.read("absolute").as_deref(), Ok("content"));
        assert_eq!(tree.read("missing"), Err(io::ErrorKind::NotFound));
        assert_eq!(tree.read("pipe"), Err(io::ErrorKind::InvalidInput));
        assert_eq!(
            open(&tree.0.join("loop")).unwrap_err().raw_os_error(),
            Some(libc::ELOOP)
        );
    }

    #[test]
    fn a_descriptor_of_this_process_can_be_a_pipe() {
        let (reader, mut writer) = io::pipe().unwrap();
        io::Write::write_all(&mut writer, b"content").unwrap();
        let file = open(Path::new(&format!("/dev/fd/{}", reader.as_raw_fd()))).unwrap();
        drop(writer);
        assert_eq!(io::read_to_string(file).unwrap(), "content");
    }

    #[test]
    fn root_follows_no_link_in_the_directory_of_another_user() {
        let tree = Tree::new("theirs");
        if !geteuid().is_root() || lchown(tree.0.join("theirs"), Some(OTHER_USER), None).is_err() {
            return crate::skip::skip("only root can give a directory to another user");
        }
        fs::write(tree.0.join("theirs/plain"), "plain").unwrap();
        symlink("../private/file", tree.0.join("theirs/to_file")).unwrap();
        symlink("../private", tree.0.join("theirs/to_directory")).unwrap();
        fs::hard_link(tree.0.join("private/file"), tree.0.join("theirs/hard")).unwrap();
        assert_eq!(tree.read("theirs/plain").as_deref(), Ok("plain"));
        for path in ["theirs/to_file", "theirs/to_directory/file", "theirs/hard"] {
            assert_eq!(
                tree.read(path),
                Err(io::ErrorKind::PermissionDenied),
                "{path}"
            );
        }
        let socket = tree.0.join("theirs/to_directory/new/admin.sock");
        let owner = Owner {
            user: OTHER_USER,
            group: OTHER_USER,
        };
        assert!(Handle::create_directory_of(&socket, Some(owner)).is_err());
        assert!(!tree.0.join("private/new").exists());
    }
}
