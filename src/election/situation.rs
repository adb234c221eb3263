//! The view of the cluster from which the election of one VIP decides: the other nodes' holds,
//! claims and ranks, the majority's votes, and the timers.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::members::{MemberWithVipEntry, Members};
use crate::quorum::Quorum;
use crate::quorum::VoteCounting;
use crate::rank::{Rank, best_living_holder};
use chinthe_model::timing::{self, GRANT_MARGIN, SENIORITY, Timing, silence_until_suspect};
use chinthe_model::{Cause, Mac, MemberId, ProbeMethod, Time, VipId, VipState};

/// All that the election of one VIP reads besides its own state, at one moment: the members'
/// advertisements, the majority's votes, this node's rank, and the timers.
#[derive(Clone)]
pub struct ElectionSituation<'a> {
    /// The time of the decision. All messages that had arrived by then have been read (R1 of
    /// `PROTOCOL.md`).
    pub now: Time,
    /// The VIP that the election is about.
    pub vip: VipId,
    /// The IP addresses that the election is about. With a majority, each of them needs votes.
    pub addresses: Arc<[IpAddr]>,
    /// This node.
    pub me: MemberId,
    /// How good this node is as a holder.
    pub own: OwnCandidacy,
    /// The other nodes.
    pub members: &'a Members,
    /// The votes; `None` without `quorum = "majority"`.
    pub quorum: Option<&'a Quorum>,
    /// The basis of all timers.
    pub timing: Timing,
    /// How long this node waits for a silent holder before it claims the VIP. `None` for the
    /// default, 1.5 of the holder's advertisement intervals.
    pub dead_interval: Option<Duration>,
    /// The number of VIPs in this node's configuration.
    pub vips: usize,
    /// When this daemon started.
    pub started_at: Time,
    /// When the fence silences this node, unless the daemon renews it.
    pub fence_closes_at: Time,
    /// When this node last released the VIP for lack of votes.
    pub lost_majority_at: Time,
}

/// This node's properties as a candidate in the election of one VIP, such as its eligibility and
/// rank. The policy provides them.
#[derive(Debug, Clone, Copy)]
pub struct OwnCandidacy {
    /// Why this node may not hold the VIP; `None` if it may.
    pub ineligibility: Option<Cause>,
    /// Whether this node would take the VIP if it had no holder. False while the node has no
    /// running guard, or leaves the VIP to a better node that is still starting.
    pub wants_vip: bool,
    /// This node's place in the order of candidates.
    pub rank: Rank,
    /// Whether a higher rank is enough for this node to win against a second holder.
    pub preempts: bool,
    /// The MAC address with which this node answers for the VIP.
    pub mac: Mac,
    /// How this node tests that the address is free.
    pub probe_method: ProbeMethod,
}

impl ElectionSituation<'_> {
    pub(crate) fn living_holder(&self) -> Option<MemberId> {
        best_living_holder(self.members, self.vip, self.now).map(|other| other.id)
    }

    /// Until when this node waits for a holder that has fallen silent, because its machine may only
    /// be paused (R2 of `PROTOCOL.md`). `None` if it doesn't wait now.
    pub(crate) fn silent_holder_awaited_until(&self) -> Option<Time> {
        let dead_interval = self.dead_interval?;
        let holders = self.members.holders(self.vip);
        // If the guard has resigned from another VIP, the machine runs and its daemon doesn't.
        let silent = holders.filter(|other| !other.member.is_confirmed_dead());
        let ends = silent.map(|other| other.member.last_seen_at() + dead_interval);
        ends.max().filter(|until| self.now < *until)
    }

    /// Until when a holder counts as alive because another member reports that it receives one (R5
    /// of `PROTOCOL.md`). `None` if there is no such report now.
    pub(crate) fn holder_seen_by_peers_valid_until(&self) -> Option<Time> {
        self.members
            .holder_seen_by_peers_valid_until(self.vip, self.me, self.timing.interval)
            .filter(|at| self.now < *at)
    }

    /// When the last valid claim of a member expires. A claim is the announcement that a node is
    /// about to take the VIP. Only members whose rank `counts` accepts are considered. `None` if
    /// none of them has a valid claim (R6 of `PROTOCOL.md`).
    ///
    /// The claim of a dead member counts, too, because its guard can still have the order to add
    /// the address.
    pub(crate) fn claimed_by_members_until(&self, counts: impl Fn(Rank) -> bool) -> Option<Time> {
        let claims = self
            .members
            .advertising_vip(self.vip)
            .filter(|other| other.vip.claims && counts(Rank::of_member(other)));
        let ends = claims.map(|other| {
            other.member.advertised_at()
                + timing::wait_time_for_peer_claim(other.member.advertisement().vips.len())
        });
        ends.max().filter(|until| self.now < *until)
    }

    /// Until when this node must not take the VIP, because a member whose rank `counts` accepts has
    /// announced that it is about to take it (a claim; R6 of `PROTOCOL.md`). `None` if it needn't
    /// wait.
    ///
    /// A node that has the votes of a majority doesn't wait. The sender of a claim may never
    /// receive this node, and would then never withdraw.
    pub(crate) fn waits_for_claims_until(&self, counts: impl Fn(Rank) -> bool) -> Option<Time> {
        let until = self.claimed_by_members_until(counts)?;
        (self.majority_granted_until() <= Some(self.now)).then_some(until)
    }

    /// Whether this node refuses a claiming member its vote, because a node of higher rank claims
    /// the VIP, too (R12 of `PROTOCOL.md`). `claims` is true if this node has a claim itself.
    ///
    /// This ends a split vote. Two candidates that don't receive each other can each have half of
    /// the votes. The votes for the lower rank then expire, and go to the higher one.
    pub fn prefers_other_claim_to(&self, member: MemberId, claims: bool) -> bool {
        let mut all = self.members.advertising_vip(self.vip);
        all.find(|other| other.id == member).is_some_and(|other| {
            let is_better = |rank| rank > Rank::of_member(&other);
            claims && is_better(self.own.rank) || self.claimed_by_members_until(is_better).is_some()
        })
    }

    pub(crate) fn claim_duration(&self) -> Duration {
        timing::claim_duration(self.vips)
    }

    /// Whether this node wants the VIP, and exchanges unicast advertisements with enough voters
    /// for a majority, if it needs one (R15 of `PROTOCOL.md`).
    pub(crate) fn may_claim(&self) -> bool {
        let lately = self.timing.vote_validity() + self.timing.interval * 2;
        // A holder that receives nothing can lose its majority before the members count as dead.
        // Their old advertisements would let it claim again, so only later ones count.
        let since = self.lost_majority_at;
        let has_majority = |quorum: &Quorum| {
            let own = quorum.voters();
            let receivers = self
                .members
                .exchanging_unicast_with_me(self.me, lately, since, self.now);
            let others = receivers.map(|(id, member)| (id, member.voters()));
            own.would_elect(self.me, others.chain([(self.me, own)]))
        };
        self.own.wants_vip && self.quorum.is_none_or(has_majority)
    }

    /// Until when this node, after its resignation, leaves the VIP to a living successor that has
    /// not acknowledged it (R2 of `PROTOCOL.md`).
    ///
    /// A holder whose packets are lost hands the VIP over, and its resignation is lost, too. The
    /// successor then has to notice the silence. An old holder that took the VIP back before that
    /// would advertise it again, and keep it for ever.
    pub(crate) fn vip_left_to_successor_until(
        &self,
        id: MemberId,
        resigned_at: Time,
    ) -> Option<Time> {
        let successor = self.members.get(id)?;
        let silence = self
            .dead_interval
            .unwrap_or(silence_until_suspect(self.timing.interval));
        let silent_at = resigned_at + silence;
        let noticed_at = match self.own.probe_method {
            ProbeMethod::Arp => silent_at,
            ProbeMethod::Timeout => silent_at + self.timing.max_stale_address_time() * 16 / 15,
        };
        let is_eligible = successor.advertised_vip_entry(self.vip)?.state != VipState::Initialize;
        is_eligible.then(|| noticed_at.min(successor.suspect_at()) + self.claim_duration() / 2)
    }

    /// How much later this node may claim the VIP after a failed attempt to acquire it, so that the
    /// other candidates go first (R7 of `PROTOCOL.md`). With a majority, they first have to wait
    /// until the votes for this node have expired. Zero if there is no other candidate.
    pub(crate) fn claim_delay_after_failure(&self) -> Duration {
        if self
            .members
            .responsive_backups(self.vip, self.now)
            .next()
            .is_none()
        {
            return Duration::ZERO;
        }
        let for_grants = self
            .quorum
            .map_or(Duration::ZERO, |_| self.timing.vote_validity());
        for_grants + self.claim_duration() / 2
    }

    /// Whether a node of higher rank is ready to take the VIP, and only waits for another machine
    /// to stop answering its probes (R4 of `PROTOCOL.md`).
    pub(crate) fn is_better_node_probing(&self) -> bool {
        let mut others = self.members.responsive_backups(self.vip, self.now);
        others.any(|other| {
            other.vip.address_answered
                && other.member.is_alive(self.now)
                && Rank::of_member(&other) > self.own.rank
        })
    }

    /// The number of candidates with a higher rank than this node, which may claim the VIP before
    /// it (R2 of `PROTOCOL.md`). The `successor` isn't counted.
    pub(crate) fn count_better_candidates(&self, successor: Option<MemberId>) -> u32 {
        let candidates = self
            .members
            .responsive_backups(self.vip, self.now)
            .filter(|other| Some(other.id) != successor);
        candidates
            .filter(|other| Rank::of_member(other) > self.own.rank)
            .count() as u32
    }

    /// Until when a majority of the voters grants the VIP to this node. The time is in the past
    /// without a majority. `None` with `quorum = "none"`.
    pub fn majority_granted_until(&self) -> Option<Time> {
        self.quorum
            .map(|quorum| quorum.granted_until(&self.addresses))
    }

    /// When a hold (the lease of the VIP at the guard) ends that is ordered or renewed now: after
    /// the hold time, or earlier if the majority's votes expire first (R8 and R13 of
    /// `PROTOCOL.md`).
    pub fn end_of_new_hold(&self) -> Time {
        let until = self.now + self.timing.vip_hold_time();
        self.majority_granted_until()
            .map_or(until, |granted| until.min(granted))
    }

    /// When and why a holder has to release the VIP even if its guard would keep the addresses: the
    /// fence starts to drop the VIP's packets, or the majority's votes are about to expire.
    pub(crate) fn forced_release_time(&self) -> (Time, Cause) {
        match self.majority_granted_until() {
            Some(until) => (
                self.fence_closes_at.min(until - GRANT_MARGIN),
                Cause::NoMajority,
            ),
            None => (self.fence_closes_at, Cause::HoldExpired),
        }
    }

    /// In a split brain, the other holder to which this node yields (R9 of `PROTOCOL.md`). This
    /// node's own hold has begun at `since`, and has this `term`.
    ///
    /// A holder that is suspect counts if it has advertised during this hold. Otherwise two holders
    /// that pause in turn would never notice each other.
    pub(crate) fn winner_of_conflict(&self, since: Time, term: u32) -> Option<MemberId> {
        let others = self.members.holders(self.vip);
        let others = others.filter(|other| {
            other.member.advertised_at() >= since && other.member.is_alive_or_suspect(self.now)
        });
        others
            .filter(|other| self.yields_to_other_holder(other, since, term))
            .max_by_key(Rank::of_member)
            .map(|other| other.id)
    }

    fn yields_to_other_holder(
        &self,
        other: &MemberWithVipEntry<'_>,
        since: Time,
        term: u32,
    ) -> bool {
        // With a majority, there can be a second holder only if one's clock has stood still, as in
        // a paused virtual machine (A3 of `PROTOCOL.md`). The ages of the holds are wrong then. The
        // hold with the higher term has the votes, and stays.
        if self.quorum.is_some() && other.vip.term != term {
            return other.vip.term > term;
        }
        let own_age = self.now.since(since);
        let other_age = other.vip.held_for + self.now.since(other.member.advertised_at());
        let is_tie = self
            .own
            .rank
            .compare_without_tie_breakers(Rank::of_member(other))
            .is_eq();
        // Unless the higher rank preempts, the older hold stays. The two thresholds differ by more
        // than the error of an advertised age, so that the two holders never both stay.
        if self.own.rank > Rank::of_member(other) {
            let preempts = self.own.preempts && !is_tie;
            !preempts && other_age > own_age + SENIORITY / 2
        } else {
            let is_preempted = other.vip.fitness.preempts && !is_tie;
            is_preempted || own_age <= other_age + SENIORITY
        }
    }
}
