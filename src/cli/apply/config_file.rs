//! The configuration file of a node, and its atomic replacement.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, fchown};
use std::path::{Path, PathBuf};

use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

use chinthe_config::{self as config, Failure, LARGEST_FILE};

/// Appended to the name of the configuration file for its previous version.
pub(super) const PREVIOUS: &str = ".old";
/// The same for the previous version while the result of a change is open.
const PENDING: &str = ".undo";

/// A configuration file, locked against another `apply`.
pub(super) struct ConfigFile {
    /// Without symbolic links, so that a link stays one.
    path: PathBuf,
    /// Where the previous version is kept: beside the path that the operator knows.
    previous: PathBuf,
    pending: PathBuf,
    /// The content when the file was opened.
    pub(super) text: String,
    original: File,
    /// The file that has replaced the original. It is open for its lock.
    replacement: Option<File>,
}

impl ConfigFile {
    pub(super) fn open(path: &Path) -> Result<Self, Failure> {
        let unreadable = |error| {
            Failure::new(
                format!("can't read `{}`: {error}", path.display()),
                "`--config` names the file that is replaced on each node",
            )
        };
        let original = config::files::open(path).map_err(unreadable)?;
        if flock(&original, FlockOperation::NonBlockingLockExclusive) == Err(Errno::WOULDBLOCK) {
            return Err(Failure::new(
                "another `chinthe apply` is changing the file",
                "try again; one that has lost its connection ends within two minutes",
            ));
        }
        let text =
            io::read_to_string((&original).take(LARGEST_FILE as u64 + 1)).map_err(unreadable)?;
        Ok(Self {
            path: path.canonicalize().map_err(unreadable)?,
            previous: with_suffix(path, PREVIOUS),
            pending: with_suffix(path, PENDING),
            text,
            original,
            replacement: None,
        })
    }

    /// Replaces the content. [`commit`](Self::commit) or [`restore`](Self::restore) has to follow,
    /// also after an error.
    pub(super) fn install(&mut self, text: &str, previous: &str) -> Result<(), Failure> {
        self.write(&self.pending, previous)?;
        self.replacement = Some(self.write(&self.path, text)?);
        Ok(())
    }

    pub(super) fn commit(&self) -> Result<(), Failure> {
        fs::rename(&self.pending, &self.previous)
            .map_err(|error| write_error(&self.previous, &error))
    }

    pub(super) fn restore(&mut self) -> Result<(), Failure> {
        if self.replacement.is_some() {
            self.replacement = Some(self.write(&self.path, &self.text)?);
        }
        // The file is missing if `install` has failed.
        let _ = fs::remove_file(&self.pending);
        Ok(())
    }

    /// Writes a file with the owner and the mode of the original. After a power loss, `path` has all
    /// of its old content or all of the new one.
    fn write(&self, path: &Path, text: &str) -> Result<File, Failure> {
        let temporary = with_suffix(path, ".tmp");
        let write = || {
            let original = self.original.metadata()?;
            let _ = fs::remove_file(&temporary);
            let mut file = File::options()
                .write(true)
                .create_new(true)
                .mode(0o600)
                .open(&temporary)?;
            // Some network file systems have no locks.
            let _ = flock(&file, FlockOperation::NonBlockingLockExclusive);
            file.write_all(text.as_bytes())?;
            fchown(&file, Some(original.uid()), Some(original.gid()))?;
            file.set_permissions(original.permissions())?;
            file.sync_all()?;
            fs::rename(&temporary, path)?;
            // The file is replaced now, even if its directory can't be flushed.
            let _ = path
                .parent()
                .map(|directory| File::open(directory)?.sync_all());
            Ok(file)
        };
        write().map_err(|error| {
            let _ = fs::remove_file(&temporary);
            write_error(path, &error)
        })
    }
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

fn write_error(path: &Path, error: &io::Error) -> Failure {
    Failure::new(
        format!("can't write `{}`: {error}", path.display()),
        "see whether its file system is full or read-only",
    )
}
