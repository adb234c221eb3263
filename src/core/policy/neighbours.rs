//! The test whether this node is connected to a VIP's network. A *neighbour* is a machine on that
//! network that isn't a member of the cluster.
//!
//! An empty network and a dead switch port look alike from one node. So a node that reaches no
//! machine there stays eligible, unless another node reaches one.
//!
//! A node that receives nothing has no other node to compare with. If it loses all peers and the
//! last machine on the VIP's network at about the same time, its own port has failed. It releases
//! the VIP, which its advertisements would keep from the others.

use std::net::IpAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::local::Context;
use crate::model::{ProbeMethod, Time, VipSettings};
use crate::output::Output;

/// How long another node has to reach a machine on the VIP's network while this node reaches none,
/// before this node becomes ineligible. A node still reports such a machine for almost this long
/// after its last packet, so a shorter difference means nothing.
const NEIGHBOURS_DELAY: Duration = Duration::from_secs(1);

/// Whether this node and the other candidates reach machines on one VIP's network.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct NeighbourReachability {
    /// Whether another candidate reaches machines on the VIP's network, while this node reaches
    /// none.
    debounce: Debounce,
    /// A machine on the VIP's network that this node reaches. Members don't count.
    pub(crate) neighbour: Option<IpAddr>,
    /// When the last machine on the VIP's network stopped answering. Cleared when one answers
    /// again, or when a peer's advertisement arrives.
    lost_at: Option<Time>,
    /// This node has lost all peers at about the same time as the machines on the VIP's network. So
    /// its own connection has probably failed.
    #[serde(skip)]
    is_cut_off: bool,
    /// The machine on the VIP's network that this node's guard process was last asked to probe,
    /// because another node reaches it.
    #[serde(skip)]
    tried_neighbour: Option<IpAddr>,
}

/// A debounced flag. `yields` becomes true when another node has reached machines on the VIP's
/// network for some time while this node has not. It becomes false after the same delay.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Debounce {
    yields: bool,
    /// Since when the undelayed input has differed from the debounced value `yields`. `None` while
    /// they agree.
    contradicted_since: Option<Time>,
}

impl Debounce {
    /// Records the undelayed input: whether only another node reaches machines on the VIP's
    /// network. `yields` takes that value when it has lasted for `delay`.
    fn update(&mut self, is_other_better: bool, delay: Duration, now: Time) {
        if is_other_better == self.yields {
            self.contradicted_since = None;
            return;
        }
        let since = *self.contradicted_since.get_or_insert(now);
        if now.since(since) >= delay {
            self.yields = is_other_better;
            self.contradicted_since = None;
        }
    }

    /// The latest input, without the delay: whether only another node reaches machines on the VIP's
    /// network.
    fn is_other_better(&self) -> bool {
        self.yields != self.contradicted_since.is_some()
    }

    /// When the debounced value `yields` changes if the input stays as it is. `None` if they agree.
    fn deadline(&self, delay: Duration) -> Option<Time> {
        self.contradicted_since.map(|since| since + delay)
    }
}

impl NeighbourReachability {
    /// Checks whether another node reaches a machine on the VIP's network while this node reaches
    /// none. If that machine is new, this returns an order for the guard process to probe it.
    pub(super) fn update(&mut self, vip: &VipSettings, context: &Context<'_>) -> Option<Output> {
        let now = context.now;
        // With `probe = "none"` the network may not answer ARP or ND probes, so a missing neighbour
        // shows nothing.
        let is_missing = self.neighbour.is_none() && vip.probe_method == ProbeMethod::Arp;
        let of_others = if is_missing {
            context.members.neighbour_reached_by_any_member(vip.id, now)
        } else {
            None
        };
        // If a peer's advertisement has arrived after the neighbours fell silent, this node's own
        // switch port has not failed. Then forget the loss.
        self.lost_at.take_if(|at| {
            context
                .members
                .iter()
                .any(|(_, peer)| peer.advertised_at() > *at)
        });
        let lost_at = if is_missing { self.lost_at } else { None };
        self.is_cut_off =
            lost_at.is_some_and(|at| context.node.readiness.has_lost_peers_around(at));
        self.debounce
            .update(of_others.is_some(), NEIGHBOURS_DELAY, now);
        let is_new = std::mem::replace(&mut self.tried_neighbour, of_others) != of_others;
        let address = of_others?;
        is_new.then_some(Output::TryNeighbour {
            vip: vip.id,
            address,
        })
    }

    /// When [`update`](Self::update) is due even if nothing happens.
    pub(super) fn deadline(&self) -> Option<Time> {
        self.debounce.deadline(NEIGHBOURS_DELAY)
    }

    /// Whether no recent loss of the machines on the VIP's network has to be watched, so that the
    /// control loop may skip the VIP.
    pub(super) fn is_stable(&self) -> bool {
        self.lost_at.is_none()
    }

    /// Records the guard's report of a machine on the VIP's network that answers, or with `None`
    /// that no machine does.
    pub(crate) fn record_neighbour(&mut self, address: Option<IpAddr>, now: Time) {
        if address != self.neighbour {
            self.lost_at = address.is_none().then_some(now);
        }
        self.neighbour = address;
    }

    /// Records that this process was paused for `late`. That time doesn't count as time in which
    /// this node has reached no machine on the VIP's network, because it may not have probed any.
    pub(crate) fn record_process_pause(&mut self, late: Duration, now: Time) {
        if let Some(since) = &mut self.debounce.contradicted_since {
            *since = *since + late.min(now.since(*since));
        }
    }

    /// Whether this node is cut off from the VIP's network: it has reached no machine there for a
    /// while although another node does, or it has lost them together with all peers.
    pub(super) fn is_cut_off_from_network(&self) -> bool {
        self.debounce.yields || self.is_cut_off
    }

    /// Whether this node may be losing the VIP's network: at this moment another node reaches a
    /// machine there, and this node reaches none.
    pub(super) fn may_be_cut_off(&self) -> bool {
        self.debounce.is_other_better()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(milliseconds: u64) -> Time {
        Time::from_nanos(milliseconds * 1_000_000)
    }

    #[test]
    fn a_node_yields_only_after_another_has_reached_more_for_the_whole_delay() {
        let delay = Duration::from_secs(3);
        let mut comparison = Debounce::default();
        comparison.update(true, delay, at(1000));
        assert!(!comparison.yields && comparison.is_other_better());
        assert_eq!(comparison.deadline(delay), Some(at(4000)));
        comparison.update(false, delay, at(2000));
        comparison.update(true, delay, at(3000));
        comparison.update(true, delay, at(5000));
        assert!(!comparison.yields, "the delay starts again at 3 s");
        comparison.update(true, delay, at(6000));
        assert!(comparison.yields && comparison.is_other_better());
        comparison.update(false, delay, at(7000));
        assert!(
            comparison.yields && !comparison.is_other_better(),
            "it ends after the same delay"
        );
        comparison.update(false, delay, at(10_000));
        assert!(!comparison.yields);
    }
}
