//! The changes that the kernel gets some at a time.
//!
//! A flush and a takeover need a change of each entry, which can take seconds. The nodes have to exchange new connections meanwhile.

use std::collections::VecDeque;

use super::protocol::{Connection, Key};
use super::replica::KernelChange;

/// The waiting changes. Missing entries come first, because their clients wait. The two kinds of them share the time: many UDP sessions
/// must not stall a few TCP connections, nor the other way round.
#[derive(Default)]
pub(super) struct Backlog {
    /// The UDP sessions whose entries another program has deleted. The last one returns first.
    pub(super) deleted_sessions: Vec<Connection>,
    /// The other connections without an entry. The first one returns first.
    pub(super) missing: VecDeque<Connection>,
    /// The entries whose timeout has to restart.
    pub(super) aged: VecDeque<Key>,
}

impl Backlog {
    pub(super) fn is_empty(&self) -> bool {
        self.deleted_sessions.is_empty() && self.missing.is_empty() && self.aged.is_empty()
    }

    /// Removes and returns up to `count` changes.
    pub(super) fn take(&mut self, count: usize) -> Vec<KernelChange> {
        let mut changes = Vec::new();
        while changes.len() < count {
            let (sessions, others) = (&mut self.deleted_sessions, &mut self.missing);
            let missing = if changes.len().is_multiple_of(2) {
                sessions.pop().or_else(|| others.pop_front())
            } else {
                others.pop_front().or_else(|| sessions.pop())
            };
            match missing.map(KernelChange::Add).or_else(|| self.aged.pop_front().map(KernelChange::Renew)) {
                Some(change) => changes.push(change),
                None => break,
            }
        }
        changes
    }
}
