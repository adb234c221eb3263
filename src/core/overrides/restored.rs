//! The overrides that a node has read from its disk, until the other nodes have confirmed them.
//!
//! Operators may have changed them while the node was off. A stale drain of a backend only costs
//! capacity. But a drain of the node itself would leave the VIPs without a holder if no other node
//! returns that can hold them, so it is suspended until one does.

use serde::{Deserialize, Serialize};

use crate::local::NodeState;
use crate::model::{AdminState, OverrideStamp, Time};
use crate::vip::Vips;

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

    /// Ends the suspension when the node has met the others, and they can take its VIPs. It also ends
    /// with the last drain, with a new one, and if all nodes run and operators have drained them all.
    pub(super) fn update(&mut self, node: &NodeState, vips: &Vips, now: Time) {
        if self.own_drain.is_none() {
            return;
        }
        let offers: Vec<_> = (node.members.alive_or_suspect(now))
            .filter(|(_, one)| node.overrides.node_state(one.name(), now) == AdminState::Ready)
            .flat_map(|(_, member)| &member.advertisement().vips)
            .collect();
        let mut held = vips.iter().filter(|vip| vip.is_holding()).peekable();
        let has_successor = if held.peek().is_some() {
            held.all(|vip| {
                (offers.iter()).any(|one| one.vip == vip.id() && one.ineligibility.is_none())
            })
        } else {
            // Without clients, the node can leave the VIPs to one that is still starting.
            (offers.iter()).any(|one| one.starting || one.ineligibility.is_none())
        };
        let has_met = self.stored_unix_ms.is_none();
        let is_over = has_met && (has_successor || offers.is_empty() && node.do_all_peers_run(now));
        self.own_drain =
            own_drain(node, now).filter(|one| !is_over && Some(*one) <= self.own_drain);
    }
}

fn own_drain(node: &NodeState, now: Time) -> Option<OverrideStamp> {
    (node.overrides).latest_drain_of_node(&node.settings.name, now)
}
