//! The holder's decision to keep a VIP or to hand it over.

use std::cmp::Reverse;
use std::time::Duration;

use super::candidate::Candidate;
use super::comparison::{FailureComparison, Failures};
use super::lead::LeadOverHolder;
use crate::local::Context;
use crate::model::{
    ADDRESS_OWNER, Cause, HandOverRefusal, Holder, MemberId, Reason, Time, VipState,
};
use chinthe_election::Rank;
use chinthe_election::members::MemberWithVipEntry;
use chinthe_election::quorum::VoteCounting;

/// The holder's decision about its VIP: to keep it, or to hand it over to another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Decision {
    /// The holder keeps the VIP. If another node would otherwise get it, the value names that node
    /// and the reason for the refusal.
    Keep(Option<HandOverRefusal>),
    /// The holder keeps the VIP until the quiet members have answered a query, because one of them
    /// would be the successor (R26 of `PROTOCOL.md`).
    Ask(HandOverRefusal),
    /// The holder releases the VIP to this successor, for this cause. The successor is `None` if
    /// the holder has to release the VIP and there is no other candidate.
    HandOver(Option<MemberId>, Cause),
}

/// Decides whether this node keeps a VIP or hands it over. The node has held the VIP for
/// `held_for`, and `term` is the number of that hold. `rebalance_target` is a node that holds too
/// few VIPs with `placement = "spread"`.
pub(crate) fn decide_hand_over(
    own: &Candidate,
    term: u32,
    held_for: Duration,
    rebalance_target: Option<MemberId>,
    context: &Context<'_>,
) -> Decision {
    let choice = HandOverChoice {
        own,
        term,
        held_for,
        rebalance_target,
        context,
    };
    if let Some(cause) = own.ineligibility {
        return choice.decide_for_ineligible_holder(cause);
    }
    if own.follows_group_leader() {
        return choice.hand_over_to_group_holder();
    }
    if let Some(decision) = choice.escape() {
        return decision;
    }
    if let Some(decision) = choice.end_failed_try() {
        return decision;
    }
    if let Some(decision) = choice.move_speculatively() {
        return decision;
    }
    if let Some(decision) = choice.fail_back() {
        return decision;
    }
    choice.keep_vip()
}

/// The inputs from which a VIP's holder decides whether to hand the VIP over, and to which node.
struct HandOverChoice<'a> {
    own: &'a Candidate,
    term: u32,
    held_for: Duration,
    rebalance_target: Option<MemberId>,
    context: &'a Context<'a>,
}

/// The kinds of hand-over, in the order in which the holder considers them.
impl<'a> HandOverChoice<'a> {
    /// Chooses the successor of a holder that is no longer eligible for the VIP. The best candidate
    /// that can take the VIP gets it at once. Only a drained holder keeps the VIP until its
    /// successor is able to take it.
    fn decide_for_ineligible_holder(&self, cause: Cause) -> Decision {
        // The advertisements can't show yet which nodes receive a new holder.
        let is_new = self.held_for < self.own.settings.advertisement_interval * 2;
        let may_receive =
            |other: &MemberWithVipEntry<'_>| is_new || self.reports_this_node_as_holder(other);
        // A node that can take the VIP comes before a better one that can't.
        let first = self.alive_candidates().max_by_key(|other| {
            let has_majority = !self.lacks_majority(other);
            (has_majority, may_receive(other), Rank::of_member(other))
        });
        let Some(first) = first else {
            return self.decide_without_alive_candidate(cause);
        };
        if cause == Cause::Drain {
            // A drained node still works, so it waits for the node that the command has judged.
            return match self.why_unable_to_acquire(&first) {
                Some(reason) => self.refuse_hand_over(&first, reason),
                None => self.hand_over_to(&first, cause),
            };
        }
        let able = self.best_candidate(|other| {
            may_receive(other) && self.why_unable_to_acquire(other).is_none()
        });
        let successor = able.unwrap_or(first);
        if !cause.old_holder_still_reaches_clients()
            && successor.member.needs_query(self.context.now)
        {
            // Clients wait already, and the answer may not arrive. Without a successor the best
            // candidate claims at once, and a dead one costs only its slot.
            return Decision::HandOver(None, cause);
        }
        self.hand_over_to(&successor, cause)
    }

    /// Decides for a holder that is no longer eligible, and has no alive candidate. A quiet one whose
    /// answer is late is better than none.
    fn decide_without_alive_candidate(&self, cause: Cause) -> Decision {
        let Context { members, now, .. } = *self.context;
        let backups = members.responsive_backups(self.own.settings.id, now);
        let late = backups
            .filter(|other| other.member.is_quiet())
            .max_by_key(Rank::of_member);
        match late {
            Some(late) if cause == Cause::Drain => self.refuse_hand_over(&late, Reason::Pending),
            late => Decision::HandOver(late.map(|late| late.id), cause),
        }
    }

    /// Hands a VIP of a [group](super::group) to the node that holds its leader. This node keeps
    /// the VIP while no other candidate holds the leader, or while that one isn't ready.
    fn hand_over_to_group_holder(&self) -> Decision {
        let Some(leader) =
            self.best_candidate(|other| self.own.holder_of_group_leader() == Some(other.id))
        else {
            return Decision::Keep(None);
        };
        if let Some(reason) = self.why_no_takeover(&leader) {
            return self.refuse_hand_over(&leader, reason);
        }
        if !leader.vip.pinned {
            // A node that doesn't advertise the pin would hand the VIP back at once.
            return self.refuse_hand_over(&leader, Reason::Pending);
        }
        self.hand_over_to(&leader, Cause::Group)
    }

    /// Decides on an [escape](LeadOverHolder::Escape). Unlike a failback, it isn't delayed by the
    /// successor's earlier losses of the VIP. `None` if no escape is due.
    fn escape(&self) -> Option<Decision> {
        let Context { node, now, .. } = *self.context;
        let next = self.best_candidate(|other| {
            self.cause_of_escape(other).is_some() && self.why_escape_waits(other).is_none()
        })?;
        // The proof of a still better node is usually only a moment behind. Without this wait the VIP
        // would move twice.
        let proven_at = self.own.standings.get(&next.id)?.since;
        if now < proven_at + node.timing.hang_timeout
            && let Some(awaited) = self.best_candidate(|other| self.compare_with(other).awaits_run)
            && Rank::of_member(&awaited) > Rank::of_member(&next)
        {
            return Some(self.refuse_hand_over(&next, Reason::BetterNodeExpected));
        }
        Some(self.hand_over_to(&next, self.cause_of_escape(&next)?))
    }

    /// The cause to report for an escape to `other`. `None` if the holder has no reason for one.
    fn cause_of_escape(&self, other: &MemberWithVipEntry<'_>) -> Option<Cause> {
        match self.own.lead_of(other.id) {
            LeadOverHolder::Escape(Some(fault)) => Some(fault),
            // `preempt = false` stops each move for which only the priority speaks.
            LeadOverHolder::Escape(None) if other.vip.fitness.preempts => {
                Some(cause_of_preemption(other))
            }
            LeadOverHolder::Escape(None)
            | LeadOverHolder::Ahead
            | LeadOverHolder::Equal
            | LeadOverHolder::Behind => None,
        }
    }

    /// `None` if the escape to `other` can happen now.
    fn why_escape_waits(&self, other: &MemberWithVipEntry<'_>) -> Option<Reason> {
        let is_marked = other.vip.fitness.faults_from_marks > 0;
        if is_marked && self.context.now < self.own.back_off.next_try_at(other.id) {
            return Some(Reason::FailedTry);
        }
        self.why_successor_not_ready(other)
    }

    /// Hands the VIP back after a *failed try*: this node got the VIP despite its
    /// [marks](super::marks), and its ports fail again. The previous holder gets the VIP despite
    /// its own fault, because it can serve clients. `None` if that doesn't apply.
    fn end_failed_try(&self) -> Option<Decision> {
        let id = self.own.path.previous_holder_if_ports_fail_again()?;
        let previous = self.best_candidate(|other| other.id == id)?;
        // An address owner would take the VIP back at once, and a previous holder without a working
        // port would be no better than this node.
        if self.own.priority() == ADDRESS_OWNER || !self.can_serve_clients(&previous) {
            return None;
        }
        Some(match self.why_successor_not_ready(&previous) {
            Some(reason) => self.refuse_hand_over(&previous, reason),
            None => self.hand_over_to(&previous, Cause::PathFailed),
        })
    }

    /// Whether the former holder `other` could serve clients again. It needs a path-checked port
    /// that has no fault there and didn't fail during its last hold. If the VIP follows a primary
    /// database, it also must not fail a tracked check that this node passes.
    fn can_serve_clients(&self, other: &MemberWithVipEntry<'_>) -> bool {
        let indicators = &self.own.indicators;
        if indicators.follows_primary && self.compare_with(other).theirs.has_failed_check {
            return false;
        }
        let faultless = indicators.ports.iter().filter(|port| {
            port.has_path_checks()
                && !port.fails_on(other.member)
                && !port.lacks_backend_on(other.member)
        });
        // The node advertises only how many such ports are marked.
        faultless.count() > other.vip.fitness.faults_from_marks.into()
    }

    /// Decides on a *speculative move*: no port of this holder answers the path checks and no
    /// client is served, so the VIP goes to a node that may work, although nothing shows that.
    /// `None` if no such move is needed, or no node is worth trying.
    fn move_speculatively(&self) -> Option<Decision> {
        let own = self.own;
        if !own
            .path
            .needs_speculative_move(&own.indicators, self.context)
        {
            return None;
        }
        if own.priority() == ADDRESS_OWNER {
            // An address owner would take the VIP back at once.
            return None;
        }
        let next = self.speculative_destination()?;
        if let Some(reason) = self.why_successor_not_ready(&next) {
            return Some(self.refuse_hand_over(&next, reason));
        }
        if self.has_unconfirmed_own_failure(&next) {
            // The candidate may only be the first to notice a repair of all nodes.
            return Some(self.refuse_hand_over(&next, Reason::AwaitsProof));
        }
        Some(self.hand_over_to(&next, Cause::PathFailed))
    }

    /// The destination of a [speculative move](Self::move_speculatively): the best node without a
    /// mark, or else the node whose next try has been due for longest.
    fn speculative_destination(&self) -> Option<MemberWithVipEntry<'a>> {
        let is_due = |other: &MemberWithVipEntry<'_>| {
            self.context.now >= self.speculative_move_due_at(other)
                && self.may_get_speculative_move(other)
        };
        if let Some(unmarked) = self.best_candidate(|other| !other.vip.is_marked && is_due(other)) {
            return Some(unmarked);
        }
        self.alive_candidates().filter(is_due).max_by_key(|other| {
            let due_at = self.speculative_move_due_at(other);
            (Reverse(due_at), Rank::of_member(other))
        })
    }

    /// The earliest time for a speculative move to `other`.
    fn speculative_move_due_at(&self, other: &MemberWithVipEntry<'_>) -> Time {
        let own = self.own;
        let time_for_others =
            own.path.grace_period(&own.indicators) * self.alive_candidates().count() as u32;
        own.back_off
            .speculative_move_due_at(other.id, other.vip.is_marked, time_for_others)
    }

    /// A speculative move skips a node that can't take over at once, has a failure that the holder
    /// doesn't have, or has a fault at each port.
    fn may_get_speculative_move(&self, other: &MemberWithVipEntry<'_>) -> bool {
        let own = self.own;
        if other.vip.is_marked && !own.path.has_answered {
            // A marked node is tried again only if a port has ever answered. Otherwise the firewalls
            // may stop only the checks.
            return false;
        }
        if self.why_no_takeover(other).is_some() {
            return false;
        }
        if self.compare_with(other).theirs != Failures::default() {
            // The node has a fault or a failed tracked check that the holder doesn't have.
            return false;
        }
        // A node with a fault at each port can't serve either.
        let mut ports = own.indicators.ports.iter();
        ports.any(|port| !port.fails_on(other.member))
    }

    /// Decides on a *failback*: a hand-over from a working holder to a better node, or to
    /// an equal one for `placement = "spread"`. An operator's `move` is a failback without a delay.
    /// `None` if no node should get the VIP in this way.
    fn fail_back(&self) -> Option<Decision> {
        if let Some(destination) = self.best_candidate(|other| self.own.moved_to == Some(other.id))
            && !destination.vip.fitness.is_destination
        {
            // Until the command reaches its destination, a third node can look like the best one.
            return Some(self.refuse_hand_over(&destination, Reason::Pending));
        }
        // A node that has to wait doesn't keep the VIP from the next one, unless an operator wants it there.
        let due = self.best_candidate(|other| {
            let is_ordered = self.own.is_move_ordered_to(other.id, self.context.now);
            self.qualifies_for_failback(other)
                && (is_ordered || self.why_failback_waits(other).is_none())
        });
        let next = match due {
            Some(due) => due,
            None => self.best_candidate(|other| self.qualifies_for_failback(other))?,
        };
        Some(match self.why_failback_waits(&next) {
            Some(reason) => self.refuse_hand_over(&next, reason),
            None => self.hand_over_to(&next, cause_of_preemption(&next)),
        })
    }

    /// Whether this working holder should hand the VIP to `other`, now or after a delay. `other`
    /// has to be better, or equal and short of VIPs, and has to be allowed to preempt.
    fn qualifies_for_failback(&self, other: &MemberWithVipEntry<'_>) -> bool {
        let is_better = match self.own.lead_of(other.id) {
            LeadOverHolder::Ahead => true,
            LeadOverHolder::Equal => self.rebalance_target == Some(other.id),
            LeadOverHolder::Behind | LeadOverHolder::Escape(_) => false,
        };
        is_better && self.own.may_fail_back_to(other, self.context)
    }

    /// `None` if the failback to `other` can happen now.
    fn why_failback_waits(&self, other: &MemberWithVipEntry<'_>) -> Option<Reason> {
        let Context { node, now, .. } = *self.context;
        if self.own.is_move_ordered_to(other.id, now) {
            return self.why_successor_not_ready(other);
        }
        if let Some(delay) = self.own.failback_delay(other, now) {
            return Some(delay.reason);
        }
        if let Some(reason) = self.why_no_takeover(other) {
            return Some(reason);
        }
        if let Some(reason) = other.vip.fitness.not_ready {
            return Some(reason);
        }
        // A holder that has just started may not have received the best node yet.
        if node.readiness.has_just_started(now) || self.expects_better_successor(other) {
            return Some(Reason::BetterNodeExpected);
        }
        None
    }

    /// Returns the decision to keep the VIP. If this holder has a failure and the hand-over only
    /// waits for its confirmation or for the successor, the decision names that node and the
    /// reason.
    fn keep_vip(&self) -> Decision {
        let waiting = self.best_candidate(|other| {
            self.cause_of_escape(other).is_some() || self.has_unconfirmed_own_failure(other)
        });
        let Some(waiting) = waiting else {
            return Decision::Keep(None);
        };
        let own_rank = self.own.rank(self.context);
        let is_proven = self.cause_of_escape(&waiting).is_some();
        if !is_proven
            && Rank::of_member(&waiting)
                .compare_without_tie_breakers(own_rank)
                .is_le()
        {
            // The proof would move nothing.
            return Decision::Keep(None);
        }
        let reason = if let Some(reason) = self.why_escape_waits(&waiting) {
            reason
        } else if self.compare_with(&waiting).awaits_minute {
            Reason::Unsteady
        } else {
            Reason::AwaitsProof
        };
        self.refuse_hand_over(&waiting, reason)
    }
}

/// The queries about the other candidates on which the holder's decision is based.
impl<'a> HandOverChoice<'a> {
    /// The alive candidate with the highest rank, among those for which `accepts` is true.
    fn best_candidate(
        &self,
        accepts: impl Fn(&MemberWithVipEntry<'a>) -> bool,
    ) -> Option<MemberWithVipEntry<'a>> {
        self.alive_candidates()
            .filter(accepts)
            .max_by_key(Rank::of_member)
    }

    /// The other nodes that are candidates for the VIP, and whose advertisements arrive in time.
    fn alive_candidates(&self) -> impl Iterator<Item = MemberWithVipEntry<'a>> {
        let Context { members, now, .. } = *self.context;
        let candidates = members.responsive_backups(self.own.settings.id, now);
        candidates.filter(move |other| other.member.is_alive(now))
    }

    /// Returns the decision to hand the VIP to `successor`, or to ask first whether it still runs.
    fn hand_over_to(&self, successor: &MemberWithVipEntry<'_>, cause: Cause) -> Decision {
        if successor.member.needs_query(self.context.now) {
            Decision::Ask(HandOverRefusal {
                candidate: successor.id,
                reason: Reason::Pending,
                seconds: 0,
            })
        } else {
            Decision::HandOver(Some(successor.id), cause)
        }
    }

    /// Returns the decision to keep the VIP instead of handing it to `other`. The holder advertises
    /// `reason`, and the remaining seconds if the reason is a delay.
    fn refuse_hand_over(&self, other: &MemberWithVipEntry<'_>, reason: Reason) -> Decision {
        let now = self.context.now;
        let seconds = match self.own.failback_delay(other, now) {
            Some(delay) if delay.reason == reason => delay.until.since(now).as_secs() + 1,
            _ if reason == Reason::FailedTry => {
                self.own.back_off.next_try_at(other.id).since(now).as_secs() + 1
            }
            _ => 0,
        };
        Decision::Keep(Some(HandOverRefusal {
            candidate: other.id,
            reason,
            seconds: u16::try_from(seconds).unwrap_or(u16::MAX),
        }))
    }

    /// The faults and failed tracked checks in which this holder and the candidate `other` differ.
    fn compare_with(&self, other: &MemberWithVipEntry<'_>) -> FailureComparison {
        self.own.compare_with(other.member, self.context)
    }

    /// Whether this holder has a failure that `other` doesn't report, and the two nodes have yet to
    /// confirm that difference. Until then the failure doesn't move the VIP.
    fn has_unconfirmed_own_failure(&self, other: &MemberWithVipEntry<'_>) -> bool {
        self.compare_with(other).has_unconfirmed_own_failure()
    }

    /// Why `other` isn't ready to replace a failing holder; `None` if it is. A successor has to
    /// receive the holder's advertisements, be able to get the votes, and have results for its own
    /// checks.
    fn why_successor_not_ready(&self, other: &MemberWithVipEntry<'_>) -> Option<Reason> {
        if let Some(reason) = self.why_no_takeover(other) {
            return Some(reason);
        }
        match other.vip.fitness.not_ready {
            // The candidate's verdicts on backends needn't agree with those of a failing holder.
            Some(Reason::BackendsUnconfirmed) => None,
            reason => reason,
        }
    }

    /// Whether `other` advertises this node, with its present term, as the VIP's holder. That shows
    /// that it receives this node's advertisements.
    fn reports_this_node_as_holder(&self, other: &MemberWithVipEntry<'_>) -> bool {
        let hold = Holder {
            member: self.context.me,
            term: self.term,
        };
        other.vip.reported_holder == Some(hold)
    }

    /// Why `other` would not acquire the VIP at once, with all its connections, if this holder
    /// released it now. `None` if it would.
    fn why_no_takeover(&self, other: &MemberWithVipEntry<'_>) -> Option<Reason> {
        if self.reports_this_node_as_holder(other) {
            self.why_unable_to_acquire(other)
        } else {
            Some(Reason::HolderNotReceived)
        }
    }

    /// Why `other` could not acquire the VIP at once even if it received this holder's resignation:
    /// its guard process doesn't run yet, the connection sync to it is unfinished, or it lacks a
    /// majority. `None` if it could.
    fn why_unable_to_acquire(&self, other: &MemberWithVipEntry<'_>) -> Option<Reason> {
        let node = self.context.node;
        if !other.member.advertisement().guard_runs {
            Some(Reason::GuardStarting)
        } else if node.transfers.awaits_confirmation_from(other.member) {
            Some(Reason::ConnectionSync)
        } else if self.lacks_majority(other) {
            Some(Reason::NoMajority)
        } else {
            None
        }
    }

    /// Whether a candidate would get too few votes for a majority now. Always false with `quorum =
    /// "none"`.
    fn lacks_majority(&self, other: &MemberWithVipEntry<'_>) -> bool {
        let MemberWithVipEntry { id, member, .. } = *other;
        let Context {
            me,
            members,
            node,
            now,
        } = *self.context;
        let Some(own_list) = &node.settings.voters else {
            return false;
        };
        // Count the votes of the members that are connected to the candidate, of the candidate
        // itself, and of this node.
        let connected = members
            .members_with_two_way_unicast_to(id, member, now)
            .chain([(id, member)]);
        let voting = connected.filter(|(_, voter)| voter.advertisement().can_vote);
        let mut votes: Vec<_> = voting.map(|(id, voter)| (id, voter.voters())).collect();
        if node.can_vote && member.has_unicast_with(me) {
            votes.push((me, own_list));
        }
        !member.voters().would_elect(id, votes.into_iter())
    }

    /// Whether a better member than `successor` would soon take the VIP from it, so that the VIP
    /// would move twice.
    fn expects_better_successor(&self, successor: &MemberWithVipEntry<'_>) -> bool {
        let Context {
            members, node, now, ..
        } = *self.context;
        for other in members.advertising_vip(self.own.settings.id) {
            let is_contender = other.vip.state == VipState::Backup || other.vip.starting;
            let is_above = Rank::of_member(&other)
                .compare_without_tie_breakers(Rank::of_member(successor))
                .is_gt();
            if !is_contender || !is_above || !other.member.is_alive_or_suspect(now) {
                continue;
            }
            if self.has_unconfirmed_own_failure(&other) {
                return true;
            }
            // The member's advertisements are late, or it may not have received this new hold yet.
            let is_late = !other.member.is_alive(now) || self.held_for < node.timing.hang_timeout;
            if is_late && self.own.may_fail_back_to(&other, self.context) {
                return true;
            }
        }
        false
    }
}

/// The cause to report for a hand-over that only the successor's priority justifies: an operator's
/// `move` if that names the successor, and otherwise the priority.
fn cause_of_preemption(successor: &MemberWithVipEntry<'_>) -> Cause {
    if successor.vip.fitness.is_destination {
        Cause::Moved
    } else {
        Cause::Priority
    }
}
