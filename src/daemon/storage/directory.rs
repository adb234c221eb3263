//! The place of the state directory, and the operations on one node's files in it.

use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

use rustix::fs::{FlockOperation, flock};
use serde::Deserialize;

use chinthe_privileged::launcher::accepted::{
    DEFAULT_STATE_DIRECTORY, FILE_PREFIX, state_directory,
};

/// No file that a node writes is larger.
const MAX_FILE: u64 = 32 << 20;

/// The files of one node. Their names have those of node and cluster, because several nodes can run on
/// one machine.
#[derive(Debug, Clone)]
pub(crate) struct StateDirectory {
    path: PathBuf,
    prefix: String,
}

impl StateDirectory {
    pub(super) fn new(path: PathBuf, node: &str, cluster: &str) -> Self {
        Self {
            path,
            prefix: format!("{node}@{cluster}"),
        }
    }

    pub(crate) fn from_environment(node: &str, cluster: &str) -> Self {
        Self::new(state_directory(), node, cluster)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Creates the directory, and gives it and the node's files to the user and group that the daemon
    /// becomes. Another directory than the default one changes only if it has no other files: it may be
    /// `/tmp`.
    pub(crate) fn provide(&self, owner: Option<(u32, u32)>) -> io::Result<()> {
        match DirBuilder::new().mode(0o700).create(&self.path) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
        let (user, group) = owner.unzip();
        let prefix = format!("{}.", self.prefix);
        let entries = fs::read_dir(&self.path)?.collect::<io::Result<Vec<_>>>()?;
        let (own, others): (Vec<_>, Vec<_>) = (entries.iter())
            // The launcher's files have to keep their owner.
            .filter(|entry| !entry.file_name().to_string_lossy().starts_with(FILE_PREFIX))
            .partition(|entry| entry.file_name().to_string_lossy().starts_with(&prefix));
        if self.path == Path::new(DEFAULT_STATE_DIRECTORY) || others.is_empty() {
            let directory = File::open(&self.path)?;
            fchown(&directory, user, group)?;
            directory.set_permissions(Permissions::from_mode(0o700))?;
        }
        let files = own
            .iter()
            .flat_map(|entry| options().read(true).open(entry.path()));
        for file in files {
            // The daemon's user could have made a hard link to a file of root.
            let metadata = file.metadata()?;
            if metadata.is_file() && metadata.nlink() == 1 {
                fchown(&file, user, group)?;
            }
        }
        Ok(())
    }

    pub(super) fn file(&self, name: &str) -> PathBuf {
        self.path.join(format!("{}.{name}", self.prefix))
    }

    /// `None` if there is no such file, or no directory that this user may enter.
    pub(super) fn read(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        let path = self.file(name);
        if path.symlink_metadata().is_err() {
            return Ok(None);
        }
        let mut content = Vec::new();
        let file = options().read(true).open(path)?;
        file.take(MAX_FILE).read_to_end(&mut content)?;
        Ok(Some(content))
    }

    /// Fails if the file has a later format than `own`. A write would destroy what a later version has
    /// stored there.
    pub(super) fn check_may_replace(&self, name: &str, own: u32) -> io::Result<()> {
        let content = self.read(name).ok().flatten().unwrap_or_default();
        match format_of(&content) {
            Ok(found) if found > own => Err(io::Error::other(format!(
                "a later version of chinthe has written {}.{name} in format {found}, and this one has format {own}; upgrade the node, or move the file away",
                self.prefix
            ))),
            _ => Ok(()),
        }
    }

    /// Renames a damaged file, so that no write replaces it. Returns where it is now.
    pub(super) fn set_aside(&self, name: &str) -> PathBuf {
        let (file, aside) = (self.file(name), self.file(&format!("{name}.damaged")));
        fs::rename(&file, &aside).map_or(file, |()| aside)
    }

    /// Waits until no other daemon of this node writes, such as the old one of an upgrade. The lock
    /// lasts until the result is dropped.
    pub(super) fn lock(&self) -> io::Result<File> {
        let file = options().write(true).create(true).open(self.file("lock"))?;
        flock(&file, FlockOperation::LockExclusive)?;
        Ok(file)
    }

    /// Replaces a file. After a power cut at any moment it has the earlier or the new content.
    pub(super) fn replace(&self, name: &str, content: &[u8]) -> io::Result<()> {
        let temporary = self.file("tmp");
        let mut file = options()
            .write(true)
            .create(true)
            .truncate(true)
            .open(&temporary)?;
        file.write_all(content)?;
        file.sync_all()?;
        fs::rename(temporary, self.file(name))?;
        File::open(&self.path)?.sync_all()
    }

    /// Extends a file. A power cut can leave a part of `content`.
    pub(super) fn append(&self, name: &str, content: &[u8]) -> io::Result<()> {
        let mut file = options().append(true).open(self.file(name))?;
        file.write_all(content)?;
        file.sync_data()
    }
}

/// With these flags, a link or a named pipe in the place of a file is an error.
fn options() -> OpenOptions {
    let mut options = OpenOptions::new();
    options
        .mode(0o600)
        .custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK);
    options
}

/// The number of a file's format, which is in its first JSON object.
pub(super) fn format_of(content: &[u8]) -> io::Result<u32> {
    #[derive(Deserialize)]
    struct Header {
        format: u32,
    }
    let mut json = serde_json::Deserializer::from_slice(content);
    Ok(Header::deserialize(&mut json)?.format)
}
