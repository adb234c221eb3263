//! The files that have passed their trial, and wait for the order to apply them.
//!
//! A node applies the files that it has tried, and not what is on disk by then. So an edit between
//! the two steps can't bypass the trial.

use std::time::Duration;

use super::messages::ReloadId;
use chinthe_model::Time;

/// How long a participant keeps its files. A coordinator sends no message when it gives up. This is
/// well above the sum of its timeouts.
const KEEP_FOR: Duration = Duration::from_secs(60);

/// The command that files are kept for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Owner {
    /// This node's own command, which always removes its files when it ends.
    Command,
    /// A command on the node with this name.
    Peer(String, ReloadId),
}

#[derive(Debug)]
struct Entry<F> {
    owner: Owner,
    files: F,
    expires_at: Option<Time>,
}

/// One entry for each coordinator at most, in the order in which the files were read.
#[derive(Debug)]
pub(super) struct KeptFiles<F>(Vec<Entry<F>>);

impl<F: Clone> KeptFiles<F> {
    pub(super) fn new() -> Self {
        Self(Vec::new())
    }

    pub(super) fn keep(&mut self, owner: Owner, files: F, now: Time) {
        let mut expires_at = None;
        if let Owner::Peer(node, _) = &owner {
            // A node has one command at a time, so its earlier one has ended.
            self.0
                .retain(|entry| !matches!(&entry.owner, Owner::Peer(other, _) if other == node));
            expires_at = Some(now + KEEP_FOR);
        }
        self.0.push(Entry {
            owner,
            files,
            expires_at,
        });
    }

    pub(super) fn get(&self, owner: &Owner) -> Option<&F> {
        let entry = self.0.iter().find(|entry| entry.owner == *owner)?;
        Some(&entry.files)
    }

    /// Removes the files of `owner` for their use. They take the place of all files that were read
    /// earlier, because a slower command must not take the node back to older files.
    pub(super) fn take_to_apply(&mut self, owner: &Owner) -> Option<F> {
        let position = self.0.iter().position(|entry| entry.owner == *owner)?;
        let files = self.0.remove(position).files;
        for earlier in &mut self.0[..position] {
            earlier.files = files.clone();
        }
        Some(files)
    }

    pub(super) fn remove(&mut self, owner: &Owner) {
        self.0.retain(|entry| entry.owner != *owner);
    }

    pub(super) fn next_expiry(&self) -> Option<Time> {
        self.0.iter().filter_map(|entry| entry.expires_at).min()
    }

    pub(super) fn remove_expired(&mut self, now: Time) {
        self.0
            .retain(|entry| entry.expires_at.is_none_or(|at| now < at));
    }
}
