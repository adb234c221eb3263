//! The copy of the last accepted configuration file, and the refusals of later ones. A start uses the
//! copy if the file on disk has mistakes or was refused.
//!
//! The copy decides what the launcher does with its privileges, but it lies in the state directory, which
//! belongs to the daemon's user. With the systemd unit that is also the launcher's user. So a copy counts
//! only if both hold:
//!
//! * It belongs to the launcher's user. If that is root, no process of the daemon's user can write it.
//! * The directory has its hash in an extended attribute, the *seal*. The daemon's seccomp filter refuses
//!   all calls that set such attributes, also to the commands that it starts.
//!
//! The seal is on the directory and not on the file, so that an earlier copy is no longer valid. A daemon
//! can still delete the copy. The node then starts with the file on disk.
//!
//! The file has one line of JSON, and then the bytes of the configuration. The secret, the token and the
//! keys are not in it: a start reads them from their own files.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use std::{env, thread};

use rustix::fs::{XattrFlags, fgetxattr, fsetxattr};
use rustix::process::geteuid;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::log;
use super::program::set_signals_blocked;
use chinthe_config::{LARGEST_FILE, hex};

/// The state directory without `$STATE_DIRECTORY`.
pub const DEFAULT_STATE_DIRECTORY: &str = "/var/lib/chinthe";
/// The names of the launcher's files in the state directory begin with this.
pub const FILE_PREFIX: &str = "accepted-";

const MAX_REFUSALS: usize = 8;
/// The most characters of each text of a refusal, which comes from the daemon.
const MAX_TEXT: usize = 1000;
/// More than the first line with all refusals.
const MAX_HEADER: usize = 256 * 1024;
const HASH_LENGTH: usize = 32;
/// How long the launcher waits for the disk before it ends.
const LAST_WRITE: Duration = Duration::from_secs(2);

/// The first directory of `$STATE_DIRECTORY`, which systemd sets, or else the default one.
pub fn state_directory() -> PathBuf {
    let paths = env::var_os("STATE_DIRECTORY").unwrap_or_default();
    let first = env::split_paths(&paths).find(|path| !path.as_os_str().is_empty());
    first.unwrap_or_else(|| DEFAULT_STATE_DIRECTORY.into())
}

/// A valid configuration that a reload has not applied.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refusal {
    /// The digest of the configuration, as in the status. So a new comment doesn't make another file.
    pub digest: String,
    /// The first error.
    pub error: String,
    /// If not, the file doesn't suit the running node or its host. A start tries it all the same, because
    /// that is how a cluster without a majority gets other voters.
    pub needs_force: bool,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Header {
    /// The digest of the accepted configuration.
    digest: String,
    /// The refusals since it was accepted, the latest one first.
    refusals: Vec<Refusal>,
}

/// What the launcher has stored for its configuration file.
pub(super) struct AcceptedFile {
    header: Header,
    /// `None` without a copy that can be trusted.
    text: Option<Arc<[u8]>>,
    disk: Arc<Disk>,
}

/// The place of the file. A thread writes it, because the launcher has to restart a guard also while the
/// disk hangs.
struct Disk {
    directory: PathBuf,
    name: String,
    work: Mutex<Work>,
    has_ended: Condvar,
}

#[derive(Default)]
struct Work {
    /// The first line and the text. Only the latest content waits.
    next: Option<(Vec<u8>, Arc<[u8]>)>,
    has_thread: bool,
}

impl AcceptedFile {
    /// Reads what was stored for `chinthe run --config CONFIG --node NODE`. Only the configuration has
    /// the names of node and cluster, and it may be unreadable.
    pub(super) fn open(directory: PathBuf, config: &Path, node: Option<&str>) -> Self {
        let config = std::path::absolute(config).unwrap_or_else(|_| config.to_owned());
        let command = [
            config.as_os_str().as_bytes(),
            node.unwrap_or_default().as_bytes(),
        ];
        let disk = Disk {
            directory,
            name: format!(
                "{FILE_PREFIX}{}",
                hex(&Sha256::digest(command.join(&0))[..8])
            ),
            work: Mutex::default(),
            has_ended: Condvar::new(),
        };
        let (header, text) = disk.read().unwrap_or_default();
        Self {
            header,
            text,
            disk: Arc::new(disk),
        }
    }

    pub(super) fn path(&self) -> PathBuf {
        self.disk.path()
    }

    pub(super) fn text(&self) -> Option<&[u8]> {
        self.text.as_deref()
    }

    pub(super) fn refusal_of(&self, digest: &str) -> Option<&Refusal> {
        let mut refusals = self.header.refusals.iter();
        refusals.find(|refusal| refusal.digest == digest)
    }

    /// Stores the file that the node runs with. Another configuration ends all refusals.
    pub(super) fn accept(&mut self, text: &[u8], digest: String) {
        if self.header.digest != digest {
            self.header = Header {
                digest,
                refusals: Vec::new(),
            };
        }
        self.text = Some(text.into());
        self.store();
    }

    pub(super) fn refuse(&mut self, mut refusal: Refusal) {
        for text in [&mut refusal.digest, &mut refusal.error] {
            *text = text.chars().take(MAX_TEXT).collect();
        }
        // The first demand for `--force` stands. A later one can quote it, and a later refusal for a
        // passing reason, such as a taken port, would let the next start apply the file.
        let known = self.refusal_of(&refusal.digest);
        if refusal.digest == self.header.digest || known.is_some_and(|known| known.needs_force) {
            return;
        }
        let refusals = &mut self.header.refusals;
        refusals.retain(|earlier| earlier.digest != refusal.digest);
        refusals.insert(0, refusal);
        refusals.truncate(MAX_REFUSALS);
        self.store();
    }

    fn store(&self) {
        let mut line = serde_json::to_vec(&self.header).expect("a header can be written as JSON");
        line.push(b'\n');
        let mut work = self.disk.work();
        work.next = Some((line, self.text.clone().unwrap_or_default()));
        if !work.has_thread {
            let disk = Arc::clone(&self.disk);
            // The thread inherits the mask. A signal that it caught during an upgrade would be lost.
            set_signals_blocked(true);
            work.has_thread = (thread::Builder::new().spawn(move || disk.write_all())).is_ok();
            set_signals_blocked(false);
        }
    }

    /// Waits until the disk has everything, for [`LAST_WRITE`] at most.
    pub(super) fn flush(&self) {
        let (ended, work) = (&self.disk.has_ended, self.disk.work());
        drop(ended.wait_timeout_while(work, LAST_WRITE, |work| work.has_thread));
    }
}

impl Drop for AcceptedFile {
    fn drop(&mut self) {
        self.flush();
    }
}

impl Disk {
    fn path(&self) -> PathBuf {
        self.directory.join(&self.name)
    }

    fn work(&self) -> MutexGuard<'_, Work> {
        self.work.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn seal_name(&self) -> String {
        format!("user.chinthe.{}", self.name)
    }

    /// The hashes that are valid: one, or two while the file is replaced.
    fn read_seal(&self, directory: &File) -> Vec<u8> {
        let mut seal = [0; 2 * HASH_LENGTH];
        let length = fgetxattr(directory, self.seal_name(), &mut seal[..]).unwrap_or(0);
        seal[..length].to_vec()
    }

    /// Without a valid seal the result has no text. Its refusals are then only reported.
    fn read(&self) -> io::Result<(Header, Option<Arc<[u8]>>)> {
        // With these flags, a link or a named pipe in the place of the file does no harm.
        let file = OpenOptions::new()
            .read(true)
            .custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK)
            .open(self.path())?;
        let is_own = file.metadata()?.uid() == geteuid().as_raw();
        let mut content = Vec::new();
        (file.take((MAX_HEADER + LARGEST_FILE) as u64)).read_to_end(&mut content)?;
        let seal = self.read_seal(&File::open(&self.directory)?);
        let hash = Sha256::digest(&content);
        let is_sealed = seal.chunks(HASH_LENGTH).any(|sealed| *sealed == hash[..]);
        let mut parts = content.splitn(2, |byte| *byte == b'\n');
        let line = parts.next().filter(|line| line.len() < MAX_HEADER);
        let header = serde_json::from_slice(line.unwrap_or_default())?;
        let text = parts
            .next()
            .filter(|text| is_own && is_sealed && !text.is_empty());
        Ok((header, text.map(Arc::from)))
    }

    fn write_all(&self) {
        loop {
            let mut work = self.work();
            let Some((line, text)) = work.next.take() else {
                work.has_thread = false;
                return self.has_ended.notify_all();
            };
            drop(work);
            // The daemon reports a state directory that it can't write to. An outdated copy must not stay.
            if self.write(&line, &text).is_err() {
                let _ = fs::remove_file(self.path());
            }
        }
    }

    /// After a power cut at any moment, the file has the earlier or the new content, with a valid seal.
    fn write(&self, line: &[u8], text: &[u8]) -> io::Result<()> {
        let directory = File::open(&self.directory)?;
        let seal =
            |hashes: &[u8]| fsetxattr(&directory, self.seal_name(), hashes, XattrFlags::empty());
        let hash = Sha256::new()
            .chain_update(line)
            .chain_update(text)
            .finalize();
        let earlier = self.read_seal(&directory);
        let earlier = earlier.rchunks(HASH_LENGTH).next().unwrap_or_default();
        let sealed = seal(&[earlier, &hash[..]].concat());
        directory.sync_all()?;

        let temporary = self.path().with_extension("tmp");
        let _ = fs::remove_file(&temporary);
        let mut file =
            (OpenOptions::new().write(true).create_new(true).mode(0o600)).open(&temporary)?;
        file.write_all(line)?;
        match sealed {
            Ok(()) => file.write_all(text)?,
            Err(error) => log::warn(format!(
                "a start will apply a refused file, because {} takes no extended attribute: {error}",
                self.directory.display()
            )),
        }
        file.sync_all()?;
        fs::rename(temporary, self.path())?;
        directory.sync_all()?;
        Ok(sealed.map_or(Ok(()), |()| seal(&hash))?)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::chown;

    use super::*;
    use crate::launcher::seccomp::install_daemon_filter;

    const TEXT: &[u8] = b"password = 'first'\n";

    struct Directory(PathBuf);

    impl Directory {
        /// A directory with a stored copy. `None` if its file system has no extended attributes.
        fn with_copy(name: &str) -> Option<Self> {
            let path = env::temp_dir().join(format!("chinthe-{name}-{}", std::process::id()));
            fs::create_dir(&path).unwrap();
            let directory = Self(path);
            if let Err(error) =
                rustix::fs::setxattr(&directory.0, "user.a", b"a", XattrFlags::empty())
            {
                crate::skip::skip(&format!("can't set an extended attribute: {error}"));
                return None;
            }
            directory.open().accept(TEXT, "first".into());
            Some(directory)
        }

        fn open(&self) -> AcceptedFile {
            AcceptedFile::open(self.0.clone(), Path::new("/etc/chinthe.toml"), None)
        }
    }

    impl Drop for Directory {
        fn drop(&mut self) {
            fs::remove_dir_all(&self.0).unwrap();
        }
    }

    fn refusal(digest: &str) -> Refusal {
        Refusal {
            digest: digest.into(),
            error: "it has clients".into(),
            needs_force: true,
        }
    }

    #[test]
    fn the_copy_is_private_and_a_refusal_lasts_until_another_configuration_is_accepted() {
        let Some(directory) = Directory::with_copy("refusals") else {
            return;
        };
        directory.open().refuse(refusal("second"));
        directory.open().refuse(Refusal {
            needs_force: false,
            ..refusal("second")
        });
        directory.open().accept(b"# a comment", "first".into());
        let stored = directory.open();
        assert_eq!(stored.text(), Some(&b"# a comment"[..]));
        assert_eq!(stored.refusal_of("second"), Some(&refusal("second")));
        assert_eq!(stored.path().metadata().unwrap().mode() & 0o777, 0o600);
        directory.open().accept(TEXT, "second".into());
        assert_eq!(directory.open().refusal_of("second"), None);
        let other_node = AcceptedFile::open(
            directory.0.clone(),
            Path::new("/etc/chinthe.toml"),
            Some("b"),
        );
        assert_eq!(other_node.text(), None);
    }

    #[test]
    fn a_copy_does_not_count_if_it_was_written_under_the_filter_of_the_daemon() {
        let Some(directory) = Directory::with_copy("filtered") else {
            return;
        };
        let as_daemon = || {
            install_daemon_filter().unwrap();
            let mut stored = directory.open();
            stored.accept(b"user = 'root'", "first".into());
            stored.refuse(refusal("second"));
            stored.flush();
            let mut file = OpenOptions::new().append(true).open(stored.path()).unwrap();
            file.write_all(b"user = 'root'").unwrap();
        };
        thread::scope(|scope| scope.spawn(as_daemon).join()).unwrap();
        let stored = directory.open();
        assert_eq!(stored.text(), None);
        assert_eq!(stored.refusal_of("second"), Some(&refusal("second")));
    }

    #[test]
    fn neither_an_earlier_copy_nor_that_of_another_user_counts() {
        let Some(directory) = Directory::with_copy("earlier") else {
            return;
        };
        let path = directory.open().path();
        let earlier = fs::read(&path).unwrap();
        directory.open().accept(b"second", "second".into());
        let latest = fs::read(&path).unwrap();
        fs::write(&path, earlier).unwrap();
        assert_eq!(directory.open().text(), None);
        fs::write(&path, latest).unwrap();
        assert_eq!(directory.open().text(), Some(&b"second"[..]));
        match chown(&path, Some(geteuid().as_raw() + 1), None) {
            Ok(()) => assert_eq!(directory.open().text(), None),
            Err(error) => crate::skip::skip(&format!("can't give a file away: {error}")),
        }
    }
}
