//! The choice of the files for a node's start: those on disk, or the last accepted ones.

use std::path::Path;

use serde::{Deserialize, Serialize};

use super::accepted::{AcceptedFile, Refusal};
use super::files::{ConfigFileStore, ConfigFiles};
use super::log;
use chinthe_config::{self as config, Config};

/// The files with which a node starts.
#[derive(Serialize, Deserialize)]
pub struct StartFiles {
    /// The configuration, and the files that it names.
    pub files: ConfigFiles,
    /// Whether the configuration is the last accepted one, and not the one on disk.
    pub is_copy: bool,
    /// Why a reload has not applied the configuration on disk.
    pub refusal: Option<Refusal>,
}

/// The digest of a configuration, as in the status.
pub fn short_digest(config: &Config) -> String {
    config::hex(&config::digest(config)[..8])
}

/// Chooses the files, and adds them to `store`. With `has_failed`, a daemon has just failed to start with
/// those on disk.
pub(super) fn choose(
    path: &Path,
    store: &mut ConfigFileStore,
    accepted: &AcceptedFile,
    has_failed: bool,
) -> StartFiles {
    let (files, config) = store.read_new_candidate(path);
    let refusal = config.and_then(|config| accepted.refusal_of(&short_digest(config)));
    // A file that is gone or unreadable is no slip in an edit, and the node doesn't start.
    let has_mistakes = config.is_none() && files.text().is_some();
    let mut start = StartFiles {
        files: files.clone(),
        is_copy: false,
        refusal: refusal.cloned(),
    };
    if (has_mistakes || has_failed || refusal.is_some_and(|refusal| refusal.needs_force))
        && let Some(text) = accepted.text()
        && let (copy, Some(_)) = store.add_candidate_with_text(path, text)
    {
        log::warn(format!(
            "{} has mistakes or was refused, so the node starts with the last accepted file, from {}",
            path.display(),
            accepted.path().display()
        ));
        (start.files, start.is_copy) = (copy.clone(), true);
    }
    start
}
