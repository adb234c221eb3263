//! The overrides that a node has read from its disk, until the other nodes have confirmed them.
//!
//! Operators may have changed them while the node was off. A stale drain of a backend only costs
//! capacity. But a drain of the node itself would leave the VIPs without a holder if no other node
//! returns, so it is suspended until one does.

use serde::{Deserialize, Serialize};

use crate::local::NodeState;
use crate::model::{AdminState, OverrideStamp, Time};

/// What is still uncertain about the overrides from a node's disk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RestoredOverrides {
    /// When they were stored, in milliseconds since the Unix epoch. `None` if none was in force, and
    /// once the node has met another one.
    pub stored_unix_ms: Option<u64>,
    /// The latest drain of this node, while its drains are suspended.
    pub own_drain: Option<OverrideStamp>,
}

impl RestoredOverrides {
    /// Describes the overrides of a `node` that has just read them.
    pub(super) fn new(node: &NodeState, stored_unix_ms: u64, now: Time) -> Self {
        let mut entries = node.overrides.iter();
        Self {
            stored_unix_ms: (entries.any(|(_, entry)| entry.is_in_force(now)))
                .then_some(stored_unix_ms),
            own_drain: own_drain(node, now),
        }
    }

    /// Ends the suspension when the node has met the others, unless those are all drained or
    /// witnesses, and one is still missing. It also ends with the last drain, and with a new one.
    pub(super) fn update(&mut self, node: &NodeState, now: Time) {
        if self.own_drain.is_none() {
            return;
        }
        let has_successor = node.members.alive_or_suspect(now).any(|(_, member)| {
            !member.advertisement().vips.is_empty()
                && node.overrides.node_state(member.name(), now) == AdminState::Ready
        });
        let has_met = self.stored_unix_ms.is_none();
        let is_over = has_met && (has_successor || node.do_all_peers_run(now));
        self.own_drain =
            own_drain(node, now).filter(|one| !is_over && Some(*one) <= self.own_drain);
    }
}

fn own_drain(node: &NodeState, now: Time) -> Option<OverrideStamp> {
    (node.overrides).latest_drain_of_node(&node.settings.name, now)
}
