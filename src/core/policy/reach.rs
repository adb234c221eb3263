//! Whether this node reaches what a VIP is for, compared with the other nodes: the backends behind
//! it, and the machines on the VIP's own network.
//!
//! A dead backend and a broken path to it look alike from one node, and so do an empty network and
//! a dead switch port. Only the comparison with other nodes tells them apart. A holder therefore
//! hands a VIP over only to a node that reaches what it has lost itself. If no node reaches it, the
//! VIP stays where it is.
//!
//! Nodes notice the same failure at different times. What another node last advertised can be older
//! than the failure, so there are two ways to know better:
//!
//! * **Proof**: a holder that loses its backends advertises that at once. The other nodes then
//!   check theirs at once and advertise the result, and the holder hands over after milliseconds.
//! * **Time**: without a proof, the other node has to reach more for a while.
//!
//! A node that receives nothing has no other node to compare with. If it loses all peers and the
//! last machine on the VIP's network at about the same time, its own port has failed. It releases
//! the VIP, which its advertisements would keep from the others.

use std::net::IpAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::event::Output;
use crate::model::{ProbeMethod, Time, VipSettings};
use crate::node::Context;
use crate::services::{Loss, Service};

/// How long a node can need to receive another one's result, packet loss included.
const ADVERTISEMENT_DELAY: Duration = Duration::from_millis(500);
/// When failed client connections have ejected the last backend of a service, this node checks all
/// its backends at once. If all fail, or none answers within this time, they count as lost.
const RECHECK_TIME: Duration = Duration::from_millis(20);
/// After this node has lost its backends, another node proves that it still reaches them by a
/// successful check within this time. A later success can also mean that the backends have
/// recovered, which this node will notice soon.
const PROOF_TIME: Duration = Duration::from_millis(250);
/// How long another node has to reach a neighbour while this node reaches none, before this node
/// yields. A node still reports a neighbour for almost this long after its last packet, so a
/// shorter difference means nothing.
const NEIGHBOURS_DELAY: Duration = Duration::from_secs(1);

/// The comparison of what this node and the other candidates reach for one VIP: the tracked
/// backends, and other machines on the VIP's network.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Reach {
    /// Whether another candidate reaches more of the tracked backends.
    backends: Comparison,
    /// The priority of the candidate that reaches the most backends, while this node yields to it.
    #[serde(skip)]
    pub(super) better_priority: Option<u8>,
    /// Whether this node has lost all backends of a tracked service, and whether the other nodes
    /// have, too.
    loss: BackendLoss,
    /// Until when a backend's drain, or its end, may not have had its effect on all nodes.
    #[serde(skip)]
    drain_spreads_until: Option<Time>,
    /// How much later than another node one node can notice the same failure of a backend.
    #[serde(skip)]
    delay: Duration,
    /// Whether another candidate reaches machines on the VIP's network, while this node reaches
    /// none.
    neighbours: Comparison,
    /// A machine on the VIP's network that this node reaches. Members don't count.
    pub(crate) neighbour: Option<IpAddr>,
    /// When the last machine on the VIP's network stopped answering. Cleared when one answers
    /// again, or when a peer's advertisement arrives.
    neighbours_lost_at: Option<Time>,
    /// This node has lost all peers at about the same time as the machines on the VIP's network. So
    /// its own connection has probably failed.
    #[serde(skip)]
    is_cut_off: bool,
    /// The machine that the guard was last asked to try, because another node reaches it.
    #[serde(skip)]
    tried_neighbour: Option<IpAddr>,
}

/// A debounced comparison with other nodes. `yields` becomes true when another node has been better
/// off than this one for some time, and false again in the same way.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Comparison {
    pub(super) yields: bool,
    /// Since when the current comparison has differed from `yields`.
    contradicted_since: Option<Time>,
}

impl Comparison {
    /// Records whether another node is better off now. `yields` follows when that has been so for
    /// `delay`.
    pub(super) fn update(&mut self, is_other_better: bool, delay: Duration, now: Time) {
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

    /// Whether another node is better off at this moment, without the delay.
    fn is_other_better(&self) -> bool {
        if self.contradicted_since.is_some() {
            !self.yields
        } else {
            self.yields
        }
    }

    /// When `yields` changes if the comparison stays as it is.
    pub(super) fn deadline(&self, delay: Duration) -> Option<Time> {
        self.contradicted_since.map(|since| since + delay)
    }
}

/// The loss of all backends of a service that a VIP tracks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct BackendLoss {
    since: Option<Time>,
    /// When the last loss ended.
    ended_at: Option<Time>,
    /// Whether another candidate has reached backends of all tracked services during the present
    /// loss.
    others: Comparison,
    /// Another candidate still advertises usable backends. It may just not have noticed the loss
    /// yet.
    others_have_backends: bool,
    /// When `update` is due even if nothing happens.
    #[serde(skip)]
    deadline: Option<Time>,
}

/// When the other candidates last reached a backend of each service that a VIP tracks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct ReachedByOthers {
    /// The latest such time of any candidate.
    latest: Option<Time>,
    /// The latest such time of a candidate that may preempt, and so could get the VIP.
    by_successor: Option<Time>,
}

impl BackendLoss {
    /// Compares this node's loss of backends with the other candidates. `delay` is how much later
    /// than this node another one can notice the same failure.
    fn update(&mut self, loss: Loss, by_others: ReachedByOthers, delay: Duration, now: Time) {
        if loss == Loss::None {
            if self.since.take().is_some() {
                self.ended_at = Some(now);
            }
            self.others = Comparison::default();
            self.others_have_backends = false;
        } else {
            let since = *self.since.get_or_insert(now);
            let is_certain = loss == Loss::Certain || now >= since + RECHECK_TIME;
            let is_proof = by_others
                .by_successor
                .is_some_and(|at| at >= since && at < since + PROOF_TIME);
            let delay = if is_proof && is_certain {
                Duration::ZERO
            } else {
                delay
            };
            self.others_have_backends = by_others.latest.is_some() && loss != Loss::ByOperator;
            // Only a success after this node's loss counts. A node with an older one may have the
            // same loss, and not have noticed it yet.
            let others_reach = by_others.latest.is_some_and(|at| at >= since);
            self.others
                .update(others_reach && loss != Loss::ByOperator, delay, now);
        }
        let times = [
            self.since.map(|since| since + RECHECK_TIME),
            self.since.map(|since| since + delay),
            self.ended_at.map(|ended_at| ended_at + delay),
            self.others.deadline(delay),
        ];
        self.deadline = times.into_iter().flatten().filter(|at| *at > now).min();
    }

    /// Whether this node has lost its backends, and can't tell yet whether the others have, too. A
    /// holder keeps the VIP meanwhile.
    fn is_undecided(&self, delay: Duration, now: Time) -> bool {
        let is_new = self.since.is_some_and(|since| now < since + delay);
        !self.others.yields && (is_new || self.others_have_backends)
    }

    /// Whether the backends have come back so recently that they may be lost again.
    fn is_recovering(&self, delay: Duration, now: Time) -> bool {
        self.since.is_none() && self.ended_at.is_some_and(|ended_at| now < ended_at + delay)
    }
}

impl Reach {
    /// Compares this node with the others. Returns an order for the guard, if there is one.
    pub(super) fn update(&mut self, vip: &VipSettings, context: &Context<'_>) -> Option<Output> {
        let now = context.now;
        let services = || context.node.services.tracked_by(vip);
        let others = || context.members.holders_and_candidates(vip.id, now);
        // Another node notices a backend's failure up to one health check interval later, and its
        // advertisement takes some more time.
        let longest = services().map(Service::check_interval).max();
        self.delay = longest.map_or(Duration::ZERO, |interval| {
            interval * 5 / 4 + ADVERTISEMENT_DELAY
        });

        let has_other_drains = |member| context.node.has_other_drains_than(member);
        self.drain_spreads_until.take_if(|until| now >= *until);
        if others().any(|(_, member, _)| has_other_drains(member)) {
            self.drain_spreads_until = Some(now + ADVERTISEMENT_DELAY);
        }
        let loss = services().map(Service::loss).max().unwrap_or(Loss::None);
        let mut by_others = ReachedByOthers::default();
        if loss != Loss::None {
            for (_, member, advertised) in
                others().filter(|(_, member, _)| !has_other_drains(member))
            {
                let reached_at = advertised
                    .backends_reached_ago
                    .map(|age| member.advertised_at() - age);
                by_others.latest = by_others.latest.max(reached_at);
                by_others.by_successor = by_others
                    .by_successor
                    .max(reached_at.filter(|_| advertised.preempts()));
            }
        }
        self.loss.update(loss, by_others, self.delay, now);

        let better_priority = better_connected_priority(vip, context);
        self.backends
            .update(better_priority.is_some(), self.delay, now);
        self.better_priority =
            better_priority.filter(|_| self.backends.yields || self.loss.others.yields);

        // With `probe = "none"` the network may not answer ARP or ND probes, so a missing neighbour
        // shows nothing.
        let is_missing = self.neighbour.is_none() && vip.probe_method == ProbeMethod::Arp;
        let of_others = if is_missing {
            context.members.neighbour(vip.id, now)
        } else {
            None
        };
        // If a peer's advertisement has arrived after the neighbours fell silent, this node's own
        // switch port has not failed. Then forget the loss.
        self.neighbours_lost_at.take_if(|at| {
            context
                .members
                .iter()
                .any(|(_, peer)| peer.advertised_at() > *at)
        });
        let lost_at = self.neighbours_lost_at.filter(|_| is_missing);
        self.is_cut_off =
            lost_at.is_some_and(|at| context.node.readiness.has_lost_peers_around(at));
        self.neighbours
            .update(of_others.is_some(), NEIGHBOURS_DELAY, now);
        let is_new = std::mem::replace(&mut self.tried_neighbour, of_others) != of_others;
        of_others
            .filter(|_| is_new)
            .map(|address| Output::TryNeighbour {
                vip: vip.id,
                address,
            })
    }

    /// When [`update`](Self::update) is due even if nothing happens.
    pub(super) fn deadline(&self) -> Option<Time> {
        let times = [
            self.backends.deadline(self.delay),
            self.loss.deadline,
            self.drain_spreads_until,
            self.neighbours.deadline(NEIGHBOURS_DELAY),
        ];
        times.into_iter().flatten().min()
    }

    /// Whether this node has lost neither backends nor neighbours, so that rounds may skip the VIP.
    /// After a loss, each decision depends on the ages in the members' advertisements.
    pub(super) fn is_stable(&self) -> bool {
        self.loss.since.is_none() && self.neighbours_lost_at.is_none()
    }

    /// Records the guard's report of a machine on the VIP's network that answers, or with `None`
    /// that no machine does.
    pub(crate) fn record_neighbour(&mut self, address: Option<IpAddr>, now: Time) {
        if address.is_some() || self.neighbour.is_some() {
            self.neighbours_lost_at = address.is_none().then_some(now);
        }
        self.neighbour = address;
    }

    /// Leaves a process pause out of the time for which this node has reached no neighbour. Its
    /// guard may not have probed any meanwhile.
    pub(crate) fn record_pause(&mut self, late: Duration, now: Time) {
        if let Some(since) = self
            .neighbours
            .contradicted_since
            .as_mut()
            .filter(|_| !self.neighbours.yields)
        {
            *since = *since + late.min(now.since(*since));
        }
    }

    /// Treats the backends as just recovered, so that this node doesn't preempt at once. That
    /// follows the return of the VIP's link, which proves nothing about the backends yet.
    pub(crate) fn suspect_loss(&mut self, now: Time) {
        self.loss.ended_at = Some(now);
    }

    /// Whether this node has lost its backends, and can't tell yet whether the others have, too.
    pub(super) fn is_loss_undecided(&self, now: Time) -> bool {
        self.loss.is_undecided(self.delay, now)
            || self.drain_spreads_until.is_some() && !self.loss.others.yields
    }

    /// Whether this node has lost its backends, and another one was seen to reach them since.
    pub(super) fn has_lost_backends_alone(&self) -> bool {
        self.loss.others.yields
    }

    /// Whether this node is cut off from the VIP's network: it has reached no machine there for a
    /// while although another node does, or it has lost them together with all peers.
    pub(super) fn misses_clients(&self) -> bool {
        self.neighbours.yields || self.is_cut_off
    }

    /// Whether this node may be losing the VIP's network, or has had its backends back only for a
    /// short time. It doesn't preempt then.
    pub(super) fn is_unsteady(&self, now: Time) -> bool {
        self.neighbours.is_other_better() || self.loss.is_recovering(self.delay, now)
    }
}

/// The priority of the candidate that reaches the most backends, if it reaches more than this node.
fn better_connected_priority(vip: &VipSettings, context: &Context<'_>) -> Option<u8> {
    let reached_here = count_reached_backends(vip, context);
    let backends: usize = context
        .node
        .services
        .tracked_by(vip)
        .map(|service| service.backends().len())
        .sum();
    if usize::from(reached_here) == backends {
        // This node reaches all backends, so no member reaches more. That is the usual case, and it
        // saves the search through the members.
        return None;
    }
    let others = context.members.holders_and_candidates(vip.id, context.now);
    others
        // Compare only with members that have the same configuration. Others may have other
        // backends.
        .filter(|(_, member, _)| member.advertisement().config == context.node.settings.config)
        .filter(|(_, member, _)| !context.node.has_other_drains_than(member))
        .map(|(_, _, advertised)| (advertised.reached_backends, advertised.effective_priority))
        .filter(|(reached, _)| *reached > reached_here)
        .max()
        .map(|(_, priority)| priority)
}

/// How many backends of the tracked services this node reaches.
pub(crate) fn count_reached_backends(vip: &VipSettings, context: &Context<'_>) -> u16 {
    let reached: usize = context
        .node
        .services
        .tracked_by(vip)
        .map(Service::count_reached)
        .sum();
    u16::try_from(reached).unwrap_or(u16::MAX)
}

/// How long ago this node last reached a backend of each tracked service. `None` if one of them has
/// no usable backend.
pub(crate) fn backends_reached_ago(vip: &VipSettings, context: &Context<'_>) -> Option<Duration> {
    context
        .node
        .services
        .tracked_by(vip)
        .try_fold(Duration::ZERO, |longest, service| {
            let reached_at = service
                .reached_at()
                .filter(|_| service.is_healthy() == Some(true))?;
            Some(longest.max(context.now.since(reached_at)))
        })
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
        let mut comparison = Comparison::default();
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

    const DELAY: Duration = Duration::from_secs(3);
    const NOT_REACHED: ReachedByOthers = ReachedByOthers {
        latest: None,
        by_successor: None,
    };

    /// Another candidate, which could take the VIP, has last reached the backends at this time.
    fn reached_at(milliseconds: u64) -> ReachedByOthers {
        ReachedByOthers {
            latest: Some(at(milliseconds)),
            by_successor: Some(at(milliseconds)),
        }
    }

    #[test]
    fn a_holder_that_loses_its_backends_yields_as_soon_as_another_node_proves_that_it_reaches_them()
    {
        let mut loss = BackendLoss::default();
        loss.update(Loss::Certain, reached_at(900), DELAY, at(1000));
        assert!(
            !loss.others.yields && loss.is_undecided(DELAY, at(1000)),
            "the other node may have lost them since"
        );
        loss.update(Loss::Certain, reached_at(1002), DELAY, at(1003));
        assert!(loss.others.yields && !loss.is_undecided(DELAY, at(1003)));
    }

    #[test]
    fn after_a_failed_connection_the_own_health_check_has_20_ms_for_its_result() {
        let mut loss = BackendLoss::default();
        loss.update(Loss::Suspected, reached_at(900), DELAY, at(1000));
        assert_eq!(loss.deadline, Some(at(1020)));
        loss.update(Loss::Suspected, reached_at(1002), DELAY, at(1003));
        assert!(!loss.others.yields);
        loss.update(Loss::Suspected, reached_at(1002), DELAY, at(1020));
        assert!(loss.others.yields);
    }

    #[test]
    fn a_holder_keeps_the_vip_when_all_nodes_lose_the_backends_and_the_others_reach_them_again_first()
     {
        let mut loss = BackendLoss::default();
        loss.update(Loss::Certain, reached_at(900), DELAY, at(1000));
        loss.update(Loss::Certain, reached_at(900), DELAY, at(5000));
        assert!(
            loss.is_undecided(DELAY, at(5000)),
            "the other node has not noticed it yet"
        );
        loss.update(Loss::Certain, NOT_REACHED, DELAY, at(5500));
        assert!(!loss.is_undecided(DELAY, at(6000)), "no node is better off");
        loss.update(Loss::Certain, reached_at(6000), DELAY, at(6000));
        assert!(loss.is_undecided(DELAY, at(6000)));
        loss.update(Loss::None, reached_at(6000), DELAY, at(8000));
        assert!(!loss.others.yields && loss.is_recovering(DELAY, at(10_999)));
        assert!(!loss.is_recovering(DELAY, at(11_000)));
    }

    #[test]
    fn a_holder_yields_without_a_proof_when_another_node_has_reached_the_backends_for_the_whole_delay()
     {
        let mut loss = BackendLoss::default();
        loss.update(Loss::Certain, NOT_REACHED, DELAY, at(1000));
        loss.update(Loss::Certain, reached_at(6000), DELAY, at(6000));
        assert_eq!(loss.deadline, Some(at(9000)));
        loss.update(Loss::Certain, reached_at(8000), DELAY, at(9000));
        assert!(loss.others.yields);
    }

    #[test]
    fn backends_that_operators_have_taken_out_of_use_move_nothing() {
        let mut loss = BackendLoss::default();
        loss.update(Loss::ByOperator, reached_at(1001), DELAY, at(1000));
        loss.update(Loss::ByOperator, reached_at(1001), DELAY, at(9000));
        assert!(!loss.others.yields);
    }
}
