//! How many clients a writer has had since the cluster was last whole. That decides between the writers
//! of two sides of a partition.

use serde::{Deserialize, Serialize};

/// The counts for one writer.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct ClientCount {
    open: u64,
    begun: u64,
    /// The connections that had ended when the count began. `None` until the proxy's first reply.
    ended_before: Option<u64>,
    /// The highest sum of this node's side so far. The other nodes' parts vanish when they change the writer.
    side: u32,
}

impl ClientCount {
    pub(super) fn record(&mut self, open: u64, begun: u64) {
        // The proxy's counter begins again when its backend is renamed.
        if begun < self.begun {
            self.ended_before = Some(0);
        }
        (self.open, self.begun) = (open, begun);
        self.ended_before.get_or_insert(begun.saturating_sub(open));
    }

    /// Counts only the open connections, and the later ones.
    pub(super) fn restart(&mut self) {
        let ended = self.begun.saturating_sub(self.open);
        (self.ended_before, self.side) = (self.ended_before.and(Some(ended)), 0);
    }

    pub(super) fn own(self) -> u32 {
        let since = self.begun.saturating_sub(self.ended_before.unwrap_or(0));
        u32::try_from(since.max(self.open)).unwrap_or(u32::MAX)
    }

    /// Takes the counts of the other nodes with the same writer.
    pub(super) fn add_side(&mut self, others: impl Iterator<Item = u32>) {
        self.side = self.side.max(others.fold(self.own(), u32::saturating_add));
    }

    pub(super) fn side(self) -> u32 {
        self.side
    }
}
