//! Whether this node reaches what a VIP is for, compared with the other nodes: the backends behind it, and the machines on
//! the VIP's own network.
//!
//! A dead backend and a broken path to it look alike from one node, and so do an empty network and a dead switch port. Only
//! the comparison with other nodes tells them apart. A holder therefore hands a VIP over only to a node that reaches what
//! it has lost itself. If no node reaches it, the VIP stays where it is.
//!
//! Nodes notice the same failure at different times. What another node last advertised can be older than the failure, so
//! there are two ways to know better:
//!
//! * **Proof**: a holder that loses its backends advertises that at once. The other nodes then check theirs at once and
//!   advertise the result, and the holder hands over after milliseconds.
//! * **Time**: without a proof, the other node has to reach more for a while. The nodes notice the same failure at different times.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use super::Core;
use super::event::Output;
use super::ids::{MemberId, ServiceId, VipId};
use super::message::Advertisement;
use super::saved::{Reader, Writer};
use super::services::{Loss, Service};
use super::settings::{ProbeMethod, Tracked};
use super::time::Time;
use super::transition::VipState;

/// How long a node can need to receive another one's result, packet loss included.
const ADVERTISEMENT_DELAY: Duration = Duration::from_millis(500);
/// After a client's connection has failed, a health check at once shows whether the backend is lost. If it has no result
/// after this time, the backend counts as lost.
const RECHECK_TIME: Duration = Duration::from_millis(25);
/// A node that still reaches the backends proves it within this time. A later success can mean that the backends have
/// recovered, which this node will notice soon.
const PROOF_TIME: Duration = Duration::from_millis(250);
/// A node still reports a neighbour for almost this long after its last packet. A shorter difference between nodes means nothing.
const NEIGHBOURS_DELAY: Duration = Duration::from_secs(1);

/// What this node and the others reach for one VIP.
#[derive(Debug, Clone, Default)]
pub(super) struct Reach {
    /// Another candidate reaches more of the backends.
    pub(super) backends: Comparison,
    /// This node has lost all backends of a service.
    pub(super) loss: BackendLoss,
    /// Another candidate reaches machines on the VIP's network, and this node reaches none.
    pub(super) neighbours: Comparison,
    /// A machine on the VIP's network that this node reaches. Members don't count.
    neighbour: Option<IpAddr>,
    /// The machine that the guard was last asked to try, because another node reaches it.
    tried_neighbour: Option<IpAddr>,
    /// Another node's effective priority has to be higher than this to get the VIP from this holder. Lost backends don't
    /// lower it before it is known that another node reaches them.
    pub(super) priority_to_exceed: u8,
}

/// Whether another node is better off than this one. The result follows a comparison after a delay.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Comparison {
    yields: bool,
    /// Since when the comparison has contradicted `yields`.
    contradicted_since: Option<Time>,
}

impl Comparison {
    /// Takes in the current comparison. The result changes after the comparison has contradicted it for `delay`.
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

    /// Whether this node yields.
    pub(super) fn yields(&self) -> bool {
        self.yields
    }

    /// Whether the other node is better off now.
    fn is_other_better(&self) -> bool {
        self.yields != self.contradicted_since.is_some()
    }

    /// When the result changes if the comparison stays the same.
    fn deadline(&self, delay: Duration) -> Option<Time> {
        self.contradicted_since.map(|since| since + delay)
    }
}

/// The loss of all backends of a service that a VIP tracks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct BackendLoss {
    since: Option<Time>,
    /// When the last loss ended.
    ended_at: Option<Time>,
    /// Another candidate has reached backends of all services during the present loss.
    others: Comparison,
    /// Another candidate still has backends, as far as it has noticed.
    others_have_backends: bool,
    /// When `update` is due even if nothing happens.
    deadline: Option<Time>,
}

/// When the other candidates last reached a backend of each service that a VIP tracks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct ReachedByOthers {
    /// Any of them.
    latest: Option<Time>,
    /// One that may replace a living holder.
    by_successor: Option<Time>,
}

impl BackendLoss {
    /// `delay`: how far apart the nodes can notice the same failure.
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
            let is_proof = by_others.by_successor.is_some_and(|at| at >= since && at < since + PROOF_TIME);
            let delay = if is_proof && is_certain { Duration::ZERO } else { delay };
            self.others_have_backends = by_others.latest.is_some() && loss != Loss::ByOperator;
            // Another node may have the same loss, and not have noticed it yet.
            let others_reach = by_others.latest.is_some_and(|at| at >= since);
            self.others.update(others_reach && loss != Loss::ByOperator, delay, now);
        }
        let times = [
            self.since.map(|since| since + RECHECK_TIME),
            self.since.map(|since| since + delay),
            self.ended_at.map(|ended_at| ended_at + delay),
            self.others.deadline(delay),
        ];
        self.deadline = times.into_iter().flatten().filter(|at| *at > now).min();
    }

    /// The VIP's interface has its link again, which proves nothing about the backends yet. The node waits as after a loss.
    pub(super) fn suspect(&mut self, now: Time) {
        self.ended_at = Some(now);
    }

    /// True while this node can't tell yet whether the others have lost the backends, too. A holder keeps the VIP meanwhile.
    pub(super) fn is_undecided(&self, delay: Duration, now: Time) -> bool {
        let is_new = self.since.is_some_and(|since| now < since + delay);
        !self.others.yields() && (is_new || self.others_have_backends)
    }

    /// Whether the loss ended so recently that it may come back.
    fn is_recovering(&self, delay: Duration, now: Time) -> bool {
        self.since.is_none() && self.ended_at.is_some_and(|ended_at| now < ended_at + delay)
    }
}

impl Core {
    /// Compares this node with the others.
    pub(super) fn update_reach(&mut self, vip: usize, now: Time) {
        let delay = self.reach_delay(vip);
        let loss = self.tracked_services(vip).map(Service::loss).max().unwrap_or(Loss::None);
        let by_others = match loss {
            Loss::None => ReachedByOthers::default(),
            Loss::ByOperator | Loss::Suspected | Loss::Certain => self.backends_reached_by_others(vip, now),
        };
        self.reach[vip].loss.update(loss, by_others, delay, now);

        // On networks that don't answer probes, a silent neighbour shows nothing.
        let answers_probes = self.settings.vips[vip].probe_method == ProbeMethod::Arp;
        let neighbour_of_others = match self.reach[vip].neighbour {
            None if answers_probes => self.neighbour_of_others(vip, now),
            None | Some(_) => None,
        };
        let reach = &mut self.reach[vip];
        reach.neighbours.update(neighbour_of_others.is_some(), NEIGHBOURS_DELAY, now);
        let tried_before = std::mem::replace(&mut reach.tried_neighbour, neighbour_of_others);
        if let Some(address) = neighbour_of_others.filter(|_| tried_before != neighbour_of_others) {
            self.outputs.push_back(Output::TryNeighbour { vip: self.vips[vip].id(), address });
        }
    }

    /// When [`Core::update_reach`] is due even if nothing happens.
    pub(super) fn reach_deadline(&self, vip: usize) -> Option<Time> {
        let reach = &self.reach[vip];
        let times = [
            reach.backends.deadline(self.reach_delay(vip)),
            reach.loss.deadline,
            reach.neighbours.deadline(NEIGHBOURS_DELAY),
        ];
        times.into_iter().flatten().min()
    }

    /// How far apart the nodes can notice the same failure of a backend: up to one health check interval, and some time for
    /// the advertisement.
    pub(super) fn reach_delay(&self, vip: usize) -> Duration {
        let longest = self.tracked_services(vip).map(Service::check_interval).max();
        longest.map_or(Duration::ZERO, |interval| interval * 5 / 4 + ADVERTISEMENT_DELAY)
    }

    fn backends_reached_by_others(&self, vip: usize, now: Time) -> ReachedByOthers {
        let mut others = ReachedByOthers::default();
        for (_, member, advertised) in self.members.holders_and_candidates(self.vips[vip].id(), now) {
            let reached_at = advertised.backends_reached_ago.map(|age| member.advertised_at() - age);
            others.latest = others.latest.max(reached_at);
            if advertised.preempt {
                others.by_successor = others.by_successor.max(reached_at);
            }
        }
        others
    }

    /// A machine on the VIP's network that another candidate reaches.
    fn neighbour_of_others(&self, vip: usize, now: Time) -> Option<IpAddr> {
        let mut others = self.members.holders_and_candidates(self.vips[vip].id(), now);
        others.find_map(|(_, _, vip)| vip.neighbour)
    }

    /// How long ago this node last reached a backend of each tracked service, for its advertisement. `None` if one of them
    /// has no usable backend.
    pub(super) fn backends_reached_ago(&self, vip: usize, now: Time) -> Option<Duration> {
        let mut ages = self.tracked_services(vip).map(|service| {
            let reached_at = service.reached_at().filter(|_| service.is_healthy() == Some(true));
            reached_at.map(|at| now.since(at))
        });
        ages.try_fold(Duration::ZERO, |longest, age| Some(longest.max(age?)))
    }

    /// How many backends of the tracked services this node reaches.
    pub(super) fn count_reached_backends(&self, vip: usize) -> u16 {
        let reached: usize = self.tracked_services(vip).map(Service::count_reached).sum();
        u16::try_from(reached).unwrap_or(u16::MAX)
    }

    /// Whether this node reaches everything that it needs to replace a living holder.
    pub(super) fn reaches_enough(&self, vip: usize, now: Time) -> bool {
        let reach = &self.reach[vip];
        !reach.neighbours.is_other_better()
            && !reach.loss.is_recovering(self.reach_delay(vip), now)
            && !self.awaits_first_results(vip)
    }

    /// The machine on the VIP's network that this node reaches, for its advertisement.
    pub(super) fn neighbour(&self, vip: usize) -> Option<IpAddr> {
        self.reach[vip].neighbour
    }

    pub(super) fn record_neighbour(&mut self, vip: VipId, neighbour: Option<IpAddr>) {
        let Some(vip) = self.vip_index(vip) else { return };
        let before = std::mem::replace(&mut self.reach[vip].neighbour, neighbour);
        if before.is_some() != neighbour.is_some() {
            self.revision += 1;
            self.advertise_now = true;
        }
    }

    /// The services behind the VIPs that `from` holds and whose backends it has lost since its last advertisement.
    pub(super) fn services_lost_by(&self, from: MemberId, new: &Advertisement) -> BTreeSet<ServiceId> {
        let Some(member) = self.members.get(from) else { return BTreeSet::new() };
        let is_lost = |vip: usize| {
            let id = self.vips[vip].id();
            let (before, now) = (member.advertised(id), new.vips.iter().find(|vip| vip.vip == id));
            before.is_some_and(|before| before.backends_reached_ago.is_some())
                && now.is_some_and(|now| now.state == VipState::Active && now.backends_reached_ago.is_none())
        };
        let lost = (0..self.vips.len()).filter(|vip| is_lost(*vip));
        lost.flat_map(|vip| self.tracked_services(vip).map(Service::id)).collect()
    }

    /// Whether the holder of a VIP has lost the backends of a service, and so needs this node's results at once.
    pub(super) fn is_lost_by_holder(&self, service: ServiceId, now: Time) -> bool {
        self.settings.vips.iter().any(|vip| {
            let tracks = vip.track.iter().any(|(tracked, _)| *tracked == Tracked::Service(service));
            let mut others = self.members.holders_and_candidates(vip.id, now);
            tracks
                && others
                    .any(|(_, _, vip)| vip.state == VipState::Active && vip.backends_reached_ago.is_none())
        })
    }

    pub(super) fn tracked_services(&self, vip: usize) -> impl Iterator<Item = &Service> {
        self.settings.vips[vip].track.iter().filter_map(|(tracked, _)| match tracked {
            Tracked::Service(id) => self.service(*id),
            Tracked::Check(_) => None,
        })
    }
}

impl Reach {
    pub(super) fn save(&self, to: &mut Writer<'_>) {
        to.number("has_fewer_backends", self.backends.yields);
        to.number("has_no_neighbours", self.neighbours.yields);
        to.number("has_lost_backends_alone", self.loss.others.yields);
        to.time("backends_lost_at", self.loss.since);
        to.time("backends_returned_at", self.loss.ended_at);
        if let Some(neighbour) = self.neighbour {
            to.part("neighbour").part(neighbour).number("reached", true);
        }
    }

    pub(super) fn restore(&mut self, from: &Reader<'_>) {
        self.backends.yields = from.is_set("has_fewer_backends");
        self.neighbours.yields = from.is_set("has_no_neighbours");
        self.loss.others.yields = from.is_set("has_lost_backends_alone");
        self.loss.since = from.time("backends_lost_at");
        self.loss.ended_at = from.time("backends_returned_at");
        self.neighbour = from.part("neighbour").parts().pop().map(|(address, _)| address);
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
        let mut comparison = Comparison::default();
        comparison.update(true, delay, at(1000));
        assert!(!comparison.yields() && comparison.is_other_better());
        assert_eq!(comparison.deadline(delay), Some(at(4000)));
        comparison.update(false, delay, at(2000));
        comparison.update(true, delay, at(3000));
        comparison.update(true, delay, at(5000));
        assert!(!comparison.yields(), "the delay starts again at 3 s");
        comparison.update(true, delay, at(6000));
        assert!(comparison.yields() && comparison.is_other_better());
        comparison.update(false, delay, at(7000));
        assert!(comparison.yields() && !comparison.is_other_better(), "it ends after the same delay");
        comparison.update(false, delay, at(10_000));
        assert!(!comparison.yields());
    }

    const DELAY: Duration = Duration::from_secs(3);
    const NOT_REACHED: ReachedByOthers = ReachedByOthers { latest: None, by_successor: None };

    /// Another node reached the backends at this time.
    fn reached_at(milliseconds: u64) -> ReachedByOthers {
        ReachedByOthers { latest: Some(at(milliseconds)), by_successor: Some(at(milliseconds)) }
    }

    #[test]
    fn a_holder_that_loses_its_backends_yields_as_soon_as_another_node_proves_that_it_reaches_them() {
        let mut loss = BackendLoss::default();
        loss.update(Loss::Certain, reached_at(900), DELAY, at(1000));
        assert!(
            !loss.others.yields() && loss.is_undecided(DELAY, at(1000)),
            "the other node may have lost them since"
        );
        loss.update(Loss::Certain, reached_at(1002), DELAY, at(1003));
        assert!(loss.others.yields() && !loss.is_undecided(DELAY, at(1003)));
    }

    #[test]
    fn after_a_failed_connection_the_own_health_check_has_25_ms_for_its_result() {
        let mut loss = BackendLoss::default();
        loss.update(Loss::Suspected, reached_at(900), DELAY, at(1000));
        assert_eq!(loss.deadline, Some(at(1025)));
        loss.update(Loss::Suspected, reached_at(1002), DELAY, at(1003));
        assert!(!loss.others.yields());
        loss.update(Loss::Suspected, reached_at(1002), DELAY, at(1025));
        assert!(loss.others.yields());
    }

    #[test]
    fn a_holder_keeps_the_vip_when_all_nodes_lose_the_backends_and_the_others_reach_them_again_first() {
        let mut loss = BackendLoss::default();
        loss.update(Loss::Certain, reached_at(900), DELAY, at(1000));
        loss.update(Loss::Certain, reached_at(900), DELAY, at(5000));
        assert!(loss.is_undecided(DELAY, at(5000)), "the other node has not noticed it yet");
        loss.update(Loss::Certain, NOT_REACHED, DELAY, at(5500));
        assert!(!loss.is_undecided(DELAY, at(6000)), "no node is better off");
        loss.update(Loss::Certain, reached_at(6000), DELAY, at(6000));
        assert!(loss.is_undecided(DELAY, at(6000)));
        loss.update(Loss::None, reached_at(6000), DELAY, at(8000));
        assert!(!loss.others.yields() && loss.is_recovering(DELAY, at(10_999)));
        assert!(!loss.is_recovering(DELAY, at(11_000)));
    }

    #[test]
    fn a_holder_yields_without_a_proof_when_another_node_has_reached_the_backends_for_the_whole_delay() {
        let mut loss = BackendLoss::default();
        loss.update(Loss::Certain, NOT_REACHED, DELAY, at(1000));
        loss.update(Loss::Certain, reached_at(6000), DELAY, at(6000));
        assert_eq!(loss.deadline, Some(at(9000)));
        loss.update(Loss::Certain, reached_at(8000), DELAY, at(9000));
        assert!(loss.others.yields());
    }

    #[test]
    fn backends_that_operators_have_taken_out_of_use_move_nothing() {
        let mut loss = BackendLoss::default();
        loss.update(Loss::ByOperator, reached_at(1001), DELAY, at(1000));
        loss.update(Loss::ByOperator, reached_at(1001), DELAY, at(9000));
        assert!(!loss.others.yields());
    }
}
