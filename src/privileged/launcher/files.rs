//! Copies of the configuration file and of the files that it names.
//!
//! The configuration decides which files the launcher reads, which ports it binds and which user a
//! daemon gets. So the launcher uses only copies that it has read itself. The daemon only chooses
//! one of them, by its digest.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::{File, Permissions};
use std::io::{self, Read, Seek, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use rustix::fs::{MemfdFlags, memfd_create};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::clock;
use chinthe_config::{self as config, Config, ErrorReport, LARGEST_FILE, Lint};

/// The most versions of the configuration files that the launcher stores while no daemon has
/// applied them.
const MAX_CANDIDATES: usize = 8;

/// A SHA-256 digest that identifies one version of the configuration file and of the files that it
/// names ([`ConfigFiles`]).
pub type FilesDigest = [u8; 32];

/// A copy of the configuration file and of the secrets, token and certificates that it names, taken
/// at one moment. The content can be invalid.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfigFiles {
    config: FileCopy,
    named: Vec<FileCopy>,
    /// The interfaces that were detected for VIPs without `vip.interface` when the files were read.
    /// They are stored because launcher and daemon have to agree on them, even after a link has
    /// lost its address.
    interfaces: BTreeMap<String, String>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
struct FileCopy {
    path: OsString,
    content: Content,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
enum Content {
    Read { mode: u32, bytes: Vec<u8> },
    Unreadable { code: Option<i32>, message: String },
}

impl ConfigFiles {
    /// Reads the configuration file `path`, and the files that it names.
    pub fn read(path: &Path) -> Self {
        Self::read_and_parse(FileCopy::read(path)).0
    }

    /// Reads the files that a configuration names. Returns the copies, and the parsed configuration
    /// unless it is invalid.
    fn read_and_parse(config: FileCopy) -> (Self, Option<Config>) {
        let mut files = Self {
            config,
            named: Vec::new(),
            interfaces: BTreeMap::new(),
        };
        let Ok((mut config, _)) = files.parse_config() else {
            return (files, None);
        };
        files.interfaces = config::interfaces::find_defaults(&config);
        config::interfaces::set_defaults(&mut config, &files.interfaces);
        files.named = files_referenced_by_config(&mut config)
            .iter()
            .map(|path| FileCopy::read(path))
            .collect();
        (files, Some(config))
    }

    /// Parses the stored copy of the configuration file. Returns the configuration with its
    /// warnings, or its errors.
    pub fn parse_config(&self) -> Result<(Config, Vec<Lint>), ErrorReport> {
        let (mut config, lints) =
            config::load_opened(Path::new(&self.config.path), self.config.open())?;
        config::interfaces::set_defaults(&mut config, &self.interfaces);
        clock::release_free_memory();
        Ok((config, lints))
    }

    /// The bytes of the configuration file. `None` if it could not be read.
    pub(super) fn text(&self) -> Option<&[u8]> {
        match &self.config.content {
            Content::Read { bytes, .. } => Some(bytes),
            Content::Unreadable { .. } => None,
        }
    }

    /// Opens the copy of a file that the configuration names. It has the permission bits of the
    /// original.
    pub fn open_copy_of(&self, path: &Path) -> io::Result<File> {
        self.named
            .iter()
            .find(|copy| copy.path == path)
            .ok_or(io::ErrorKind::NotFound)?
            .open()
    }

    /// A SHA-256 digest of the configuration file and of all files that it names, with their
    /// permission bits and the detected interfaces.
    pub fn digest(&self) -> FilesDigest {
        let mut digest = Sha256::new();
        for copy in std::iter::once(&self.config).chain(&self.named) {
            match &copy.content {
                Content::Read { mode, bytes } => {
                    digest.update(mode.to_le_bytes());
                    digest.update(Sha256::digest(bytes));
                }
                Content::Unreadable { code, .. } => digest.update(code.unwrap_or(0).to_be_bytes()),
            }
        }
        self.interfaces
            .values()
            .for_each(|name| digest.update(name));
        digest.finalize().into()
    }
}

impl FileCopy {
    fn read(path: &Path) -> Self {
        let read = |file: File| {
            let mode = file.metadata()?.permissions().mode() & 0o777;
            let mut bytes = Vec::new();
            // Read one byte more than the limit, so that the reader of the copy can see that the
            // file is too large.
            file.take(LARGEST_FILE as u64 + 1).read_to_end(&mut bytes)?;
            Ok(Content::Read { mode, bytes })
        };
        let unreadable = |error: io::Error| Content::Unreadable {
            code: error.raw_os_error(),
            message: error.to_string(),
        };
        Self {
            path: path.into(),
            content: config::files::open(path)
                .and_then(read)
                .unwrap_or_else(unreadable),
        }
    }

    fn open(&self) -> io::Result<File> {
        match &self.content {
            Content::Read { mode, bytes } => {
                let file = memory_file(bytes)?;
                file.set_permissions(Permissions::from_mode(*mode))?;
                Ok(file)
            }
            Content::Unreadable {
                code: Some(code), ..
            } => Err(io::Error::from_raw_os_error(*code)),
            Content::Unreadable {
                code: None,
                message,
            } => Err(io::Error::other(message.clone())),
        }
    }
}

fn files_referenced_by_config(config: &mut Config) -> Vec<PathBuf> {
    let of_checks: BTreeSet<PathBuf> = config
        .tls_of_checks()
        .flat_map(|tls| tls.files().cloned())
        .collect();
    let secret = config::secret_path(config);
    let tls_files = config
        .admin
        .node_port
        .iter()
        .filter_map(|node| node.tls_files.clone())
        .flatten();
    let secrets = [config::next_secret_path(&secret), secret];
    secrets
        .into_iter()
        .chain(config.admin.token_file.clone())
        .chain(tls_files)
        .chain(of_checks)
        .collect()
}

/// The versions of the configuration files that the launcher has read. The store is passed as JSON
/// to the new binary when the launcher is upgraded, so a new field needs a default.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct ConfigFileStore {
    /// The files with which the daemon runs. After a crash the next daemon starts with them.
    working: Option<StoredConfigFiles>,
    /// The versions of the configuration files that were read after the one with which the daemon
    /// runs, oldest first. A daemon may be about to apply one.
    candidates: Vec<StoredConfigFiles>,
}

#[derive(Serialize, Deserialize)]
struct StoredConfigFiles {
    files: ConfigFiles,
    /// The parsed configuration, computed at its first use. `None` if the file has mistakes.
    #[serde(skip)]
    config: OnceCell<Option<Config>>,
}

impl ConfigFileStore {
    /// Reads the configuration file and the files that it names, and stores the copies as a version
    /// that a daemon may apply. The result has no configuration if the file has mistakes.
    pub(super) fn read_new_candidate(&mut self, path: &Path) -> (&ConfigFiles, Option<&Config>) {
        self.add_candidate(FileCopy::read(path))
    }

    /// As [`read_new_candidate`](Self::read_new_candidate), with `text` in the place of the file.
    pub(super) fn add_candidate_with_text(
        &mut self,
        path: &Path,
        text: &[u8],
    ) -> (&ConfigFiles, Option<&Config>) {
        self.add_candidate(FileCopy {
            path: path.into(),
            content: Content::Read {
                mode: 0o600,
                bytes: text.to_vec(),
            },
        })
    }

    fn add_candidate(&mut self, config: FileCopy) -> (&ConfigFiles, Option<&Config>) {
        let (files, config) = ConfigFiles::read_and_parse(config);
        self.candidates.retain(|stored| stored.files != files);
        if self.candidates.len() >= MAX_CANDIDATES {
            self.candidates.remove(0);
        }
        self.candidates.push(StoredConfigFiles {
            files,
            config: OnceCell::from(config),
        });
        let added = &self.candidates[self.candidates.len() - 1];
        (&added.files, added.config())
    }

    /// The text and the configuration with which the daemon runs.
    pub(super) fn last_applied_config(&self) -> Option<(&[u8], &Config)> {
        let working = self.working.as_ref()?;
        working.files.text().zip(working.config())
    }

    pub(super) fn last_applied_files(&self) -> Option<&ConfigFiles> {
        self.working.as_ref().map(|stored| &stored.files)
    }

    /// The files with this digest, if the launcher has read them.
    pub(super) fn find(&self, digest: FilesDigest) -> Option<&ConfigFiles> {
        let stored = self.candidates.iter().rev().chain(&self.working);
        stored
            .map(|stored| &stored.files)
            .find(|files| files.digest() == digest)
    }

    /// Records that the daemon runs with the version of the configuration files that has this
    /// digest, so that the next daemon starts with it after a crash. Returns false if the launcher
    /// has not read such files.
    pub(super) fn mark_as_applied(&mut self, digest: FilesDigest, path: &Path) -> bool {
        let find = |store: &Self| {
            let is_selected = |stored: &StoredConfigFiles| {
                stored.files.digest() == digest && stored.config().is_some()
            };
            store.candidates.iter().position(is_selected)
        };
        // If no candidate matches, read the files again. Before its upgrade the launcher may not
        // have understood the configuration, and so has not read the files that it names.
        let found = find(self).or_else(|| {
            self.read_new_candidate(path);
            find(self)
        });
        if let Some(at) = found {
            self.working = self.candidates.drain(..=at).next_back();
            clock::release_free_memory();
        }
        self.last_applied_files()
            .is_some_and(|files| files.digest() == digest)
    }

    /// The valid configurations that a daemon may use: those that were read but not applied yet,
    /// the latest first, and then the one with which the daemon runs.
    pub(super) fn usable_configs(&self) -> impl Iterator<Item = &Config> {
        self.candidates
            .iter()
            .rev()
            .chain(&self.working)
            .filter_map(StoredConfigFiles::config)
    }
}

impl StoredConfigFiles {
    fn config(&self) -> Option<&Config> {
        self.config
            .get_or_init(|| self.files.parse_config().ok().map(|(config, _)| config))
            .as_ref()
    }
}

/// Writes a value that can be larger than a packet into a file in memory, for another process.
pub fn to_memory_file(value: &impl Serialize) -> io::Result<File> {
    memory_file(&serde_json::to_vec(value)?)
}

/// Deserializes the value that [`to_memory_file`] has written into a file in memory.
pub fn from_memory_file<T: DeserializeOwned>(file: File) -> io::Result<T> {
    Ok(serde_json::from_str(&io::read_to_string(file)?)?)
}

fn memory_file(bytes: &[u8]) -> io::Result<File> {
    let mut file = File::from(memfd_create("chinthe", MemfdFlags::CLOEXEC)?);
    file.write_all(bytes)?;
    file.rewind()?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn only_valid_files_that_the_launcher_has_read_become_the_working_ones() {
        let path = std::env::temp_dir().join(format!("chinthe-store-{}.toml", std::process::id()));
        let write = |name: &str| {
            fs::write(&path, format!("[cluster]\nname = '{name}'\nseeds = []\n")).unwrap();
            ConfigFiles::read(&path).digest()
        };
        let names = |store: &ConfigFileStore| {
            store
                .usable_configs()
                .map(|config| config.cluster.name.clone())
                .collect::<Vec<_>>()
        };
        let mut store = ConfigFileStore::default();
        let first = write("first");
        store.read_new_candidate(&path);
        let unread = write("unread");
        let invalid = write("'");
        assert!(store.mark_as_applied(first, &path));
        assert!(!store.mark_as_applied(unread, &path) && !store.mark_as_applied(invalid, &path));

        let second = write("second");
        store.read_new_candidate(&path);
        fs::remove_file(&path).unwrap();
        // Pass the store through JSON, as an upgrade of the launcher does.
        let mut store: ConfigFileStore = from_memory_file(to_memory_file(&store).unwrap()).unwrap();
        assert_eq!(names(&store), ["second", "first"]);
        assert!(store.mark_as_applied(second, &path) && !store.mark_as_applied(first, &path));
        assert_eq!(names(&store), ["second"]);
    }
}
