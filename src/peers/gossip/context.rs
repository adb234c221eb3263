//! What the supervisor shares with each instance of gossip.

use std::sync::{Arc, Mutex};

use super::transport::{SealedChannel, lock};
use super::{Report, Reporter, Shared};
use crate::identity::Identity;
use chinthe_cluster::publish::Directory;

/// What each instance of chitchat gets from the ones before it.
pub(super) struct Context {
    pub(super) identity: Identity,
    pub(super) channel: Arc<SealedChannel>,
    pub(super) report: Reporter,
    pub(super) shared: Arc<Shared>,
    pub(super) directory: Mutex<Directory>,
}

impl Context {
    /// The directory of the last report.
    pub(super) fn directory(&self) -> Directory {
        lock(&self.directory).clone()
    }

    /// Stores a directory, and reports it if it has changed.
    pub(super) fn update_directory(&self, directory: Directory) {
        if *lock(&self.directory) != directory {
            lock(&self.directory).clone_from(&directory);
            (self.report)(Report::Directory(directory));
        }
    }
}
