//! The holder's decision to keep a VIP or to hand it over.

use std::time::Duration;

use super::candidate::{Candidate, Lead};
use super::comparison::Failures;
use crate::election::Rank;
use crate::members::Advertising;
use crate::model::{
    ADDRESS_OWNER, Cause, HandOverRefusal, Holder, MemberId, Reason, Test, VipAdvertisement,
    VipState,
};
use crate::node::{Context, Streak};

/// What the holder of a VIP does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Decision {
    /// The holder keeps the VIP. If another node asks for it, this has the reason for the refusal.
    Keep(Option<HandOverRefusal>),
    /// The holder releases the VIP to this successor. `None` if it has to release the VIP, and
    /// there is no other candidate.
    HandOver(Option<MemberId>, Cause),
}

/// Decides whether this node keeps a VIP that it holds in `term`, and has held for `held_for`.
/// `rebalance_target` is a node that holds too few VIPs with `placement = "spread"`.
pub(crate) fn decide(
    own: &Candidate,
    term: u32,
    held_for: Duration,
    rebalance_target: Option<MemberId>,
    context: &Context<'_>,
) -> Decision {
    let choice = Choice {
        own,
        term,
        held_for,
        rebalance_target,
        context,
    };
    if let Some(cause) = own.ineligibility {
        return choice.resign(cause);
    }
    if own.follows_leader() {
        return choice.follow_leader();
    }
    let decision = choice.escape().or_else(|| choice.try_another_node());
    decision.unwrap_or_else(|| choice.give_back())
}

/// The inputs of a holder's choice among the candidates for its VIP.
struct Choice<'a> {
    own: &'a Candidate,
    term: u32,
    held_for: Duration,
    rebalance_target: Option<MemberId>,
    context: &'a Context<'a>,
}

impl<'a> Choice<'a> {
    /// Chooses the successor of a holder that isn't eligible.
    fn resign(&self, cause: Cause) -> Decision {
        // The advertisements can't show yet which nodes receive a new holder.
        let is_new = self.held_for < self.own.settings.advertisement_interval * 2;
        let may_receive = |other: &Advertising<'_>| is_new || self.receives_holder(other);
        let first = self.alive().max_by_key(|other| {
            (
                !self.lacks_majority(other),
                may_receive(other),
                Rank::of(other),
            )
        });
        let Some(first) = first else {
            return Decision::HandOver(None, cause);
        };
        if cause == Cause::Drain {
            // A drained node still works, so it waits for the node that the command has judged.
            return self.offer(&first, cause, self.unable_reason(&first));
        }
        let ready = self.best(|other| may_receive(other) && self.unable_reason(other).is_none());
        let successor = ready.unwrap_or(first).id;
        Decision::HandOver(Some(successor), cause)
    }

    fn follow_leader(&self) -> Decision {
        let Some(leader) = self.best(|other| self.own.pinned_to() == Some(other.id)) else {
            return Decision::Keep(None);
        };
        // A node that doesn't advertise the pin would hand the VIP back at once.
        let pending = (!leader.vip.pinned).then_some(Reason::Pending);
        self.offer(
            &leader,
            Cause::Group,
            self.not_ready_reason(&leader).or(pending),
        )
    }

    /// Leaves for a better node that passes a test that this holder fails.
    fn escape(&self) -> Option<Decision> {
        let Context { node, now, .. } = *self.context;
        let next = self.best(|other| {
            self.cause_of_escape(other).is_some() && self.refusal_of_escape(other).is_none()
        })?;
        // The proof of a still better node is usually only a moment behind.
        let may_wait = now < self.own.standings.get(&next.id)?.since + node.timing.hang_timeout;
        let awaited = self.best(|other| self.awaits_proof(other));
        let awaited = awaited.filter(|other| Rank::of(other) > Rank::of(&next));
        let refusal = awaited.and(may_wait.then_some(Reason::BetterNodeExpected));
        Some(self.offer(&next, self.cause_of_escape(&next)?, refusal))
    }

    fn cause_of_escape(&self, other: &Advertising<'_>) -> Option<Cause> {
        let Lead::Escape(fault) = self.own.lead(other.id) else {
            return None;
        };
        fault.or(other
            .vip
            .fitness
            .preempts
            .then(|| Self::cause_of_return(other.vip)))
    }

    fn cause_of_return(theirs: &VipAdvertisement) -> Cause {
        if theirs.fitness.is_destination {
            Cause::Moved
        } else {
            Cause::Priority
        }
    }

    /// Why a candidate can't replace a failing holder now. Its verdicts on backends needn't agree
    /// with those of such a holder.
    fn refusal_of_escape(&self, other: &Advertising<'_>) -> Option<Reason> {
        let not_ready = other.vip.fitness.not_ready;
        let not_ready = not_ready.filter(|reason| *reason != Reason::BackendsUnconfirmed);
        self.not_ready_reason(other).or(not_ready)
    }

    /// Whether a failure of this holder is about to be proven or refuted by a candidate.
    fn awaits_proof(&self, other: &Advertising<'_>) -> bool {
        self.own.compare(other.member, self.context).awaits_proof
    }

    /// Gives a VIP that serves nothing to a node that may be better. An address owner doesn't,
    /// because it would take the VIP back at once.
    fn try_another_node(&self) -> Option<Decision> {
        let own = self.own;
        if !own.path.needs_trial(&own.tests, self.context) || own.priority() == ADDRESS_OWNER {
            return None;
        }
        let now = self.context.now;
        let round = own.path.grace(&own.tests) * self.alive().count() as u32;
        let next_trial = |other: &Advertising<'_>| {
            own.back_off
                .next_trial(other.id, other.vip.is_marked, round)
        };
        let due = self
            .alive()
            .filter(|other| now >= next_trial(other) && self.is_worth_trial(other));
        // First the nodes without a mark in their order, then the one that has waited longest.
        let next = due.max_by_key(|other| {
            let tried = other.vip.is_marked.then(|| next_trial(other));
            (std::cmp::Reverse(tried), Rank::of(other))
        })?;
        // The candidate may only be the first to notice a repair of all nodes.
        let unproven = self.awaits_proof(&next).then_some(Reason::AwaitsProof);
        Some(self.offer(
            &next,
            Cause::PathFailed,
            self.refusal_of_escape(&next).or(unproven),
        ))
    }

    fn is_worth_trial(&self, other: &Advertising<'_>) -> bool {
        let own = self.own;
        let fails = |test: Test| Streak::of(other.member, test.id()).is_some_and(Streak::fails);
        let mut ports = own.tests.ports.iter();
        (!other.vip.is_marked || own.path.has_answered)
            && self.not_ready_reason(other).is_none()
            && own.compare(other.member, self.context).theirs == Failures::default()
            && !ports.all(|port| port.tests().any(fails))
    }

    /// Hands the VIP to a better node whose wait is over, or else advertises what the first one
    /// waits for.
    fn give_back(&self) -> Decision {
        let own = self.own;
        // Until the command reaches its destination, a third node can look like the best one.
        let uninformed =
            self.best(|other| own.moved_to == Some(other.id) && !other.vip.fitness.is_destination);
        if let Some(destination) = uninformed {
            return self.offer(&destination, Cause::Moved, Some(Reason::Pending));
        }
        let is_wanted = |other: &Advertising<'a>| {
            let is_target = self.rebalance_target == Some(other.id);
            let is_better = matches!(
                (own.lead(other.id), is_target),
                (Lead::Ahead, _) | (Lead::Equal, true)
            );
            is_better && own.may_return_to(other, self.context)
        };
        // A node that has to wait doesn't keep the VIP from the next one, unless an operator wants it there.
        let is_due = |other: &Advertising<'a>| {
            own.is_ordered_to(other.id, self.context.now) || self.refusal_of_return(other).is_none()
        };
        let wanted = self.alive().filter(is_wanted);
        let next = wanted.max_by_key(|other| (is_due(other), Rank::of(other)));
        if let Some(next) = next {
            return self.offer(
                &next,
                Self::cause_of_return(next.vip),
                self.refusal_of_return(&next),
            );
        }
        let waiting =
            self.best(|other| self.cause_of_escape(other).is_some() || self.awaits_proof(other));
        let own_rank = own.rank(self.context);
        let waiting = waiting.filter(|other| Rank::of(other).compare_merit(own_rank).is_gt());
        Decision::Keep(waiting.map(|other| {
            HandOverRefusal {
                candidate: other.id,
                reason: self
                    .refusal_of_escape(&other)
                    .unwrap_or(Reason::AwaitsProof),
                seconds: 0,
            }
        }))
    }

    fn refusal_of_return(&self, other: &Advertising<'_>) -> Option<Reason> {
        let Context { node, now, .. } = *self.context;
        if self.own.is_ordered_to(other.id, now) {
            return self.refusal_of_escape(other);
        }
        let delay = self.own.delay_of_return(other, now);
        let expects_better = node.readiness.has_just_started(now) || self.expects_node_above(other);
        delay
            .map(|(_, reason)| reason)
            .or(self.not_ready_reason(other))
            .or(other.vip.fitness.not_ready)
            .or(expects_better.then_some(Reason::BetterNodeExpected))
    }

    /// The alive candidate with the highest rank, among those for which `accepts` is true.
    fn best(&self, accepts: impl Fn(&Advertising<'a>) -> bool) -> Option<Advertising<'a>> {
        self.alive().filter(accepts).max_by_key(Rank::of)
    }

    fn alive(&self) -> impl Iterator<Item = Advertising<'a>> {
        let Context { members, now, .. } = *self.context;
        let candidates = members.candidates(self.own.settings.id, now);
        candidates.filter(move |other| other.member.is_alive(now))
    }

    fn offer(
        &self,
        other: &Advertising<'_>,
        cause: Cause,
        hand_over_refusal: Option<Reason>,
    ) -> Decision {
        let Some(reason) = hand_over_refusal else {
            return Decision::HandOver(Some(other.id), cause);
        };
        let now = self.context.now;
        let delay = self.own.delay_of_return(other, now);
        let delay = delay.filter(|(_, of_delay)| *of_delay == reason);
        let seconds = delay.map_or(0, |(until, _)| {
            u16::try_from(until.since(now).as_secs() + 1).unwrap_or(u16::MAX)
        });
        Decision::Keep(Some(HandOverRefusal {
            candidate: other.id,
            reason,
            seconds,
        }))
    }

    fn receives_holder(&self, other: &Advertising<'_>) -> bool {
        let hold = Holder {
            member: self.context.me,
            term: self.term,
        };
        other.vip.reported_holder == Some(hold)
    }

    /// Why a candidate would not acquire the VIP at once, with all its connections.
    fn not_ready_reason(&self, other: &Advertising<'_>) -> Option<Reason> {
        if self.receives_holder(other) {
            self.unable_reason(other)
        } else {
            Some(Reason::HolderNotReceived)
        }
    }

    /// The same for a candidate that receives this holder's resignation.
    fn unable_reason(&self, other: &Advertising<'_>) -> Option<Reason> {
        let node = self.context.node;
        if !other.member.advertisement().guard_runs {
            Some(Reason::GuardStarting)
        } else if node.transfers.is_sending_to(other.member) {
            Some(Reason::ConnectionSync)
        } else {
            self.lacks_majority(other).then_some(Reason::NoMajority)
        }
    }

    /// Whether a candidate would get too few votes for a majority now. Always false with `quorum =
    /// "none"`.
    fn lacks_majority(&self, other: &Advertising<'_>) -> bool {
        let Advertising { id, member, .. } = *other;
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
        let connected = members.connected_to(id, member, now).chain([(id, member)]);
        let voting = connected.filter(|(_, voter)| voter.advertisement().can_vote);
        let votes = voting.map(|(id, voter)| (id, voter.voters()));
        let can_send_vote = node.can_vote && member.has_unicast_with(me);
        let own_vote = can_send_vote.then_some((me, own_list));
        !member.voters().would_elect(id, votes.chain(own_vote))
    }

    /// Whether a better member than `successor` would soon take the VIP from it, so that the VIP
    /// would move twice. Such a member is late, awaits its proof, or may not know of this node's new hold.
    fn expects_node_above(&self, successor: &Advertising<'_>) -> bool {
        let Context {
            members, node, now, ..
        } = *self.context;
        let is_new = self.held_for < node.timing.hang_timeout;
        let mut others = members.advertising(self.own.settings.id);
        others.any(|other| {
            let is_above = (other.vip.state == VipState::Backup || other.vip.starting)
                && Rank::of(&other).compare_merit(Rank::of(successor)).is_gt();
            let is_late = is_new || !other.member.is_alive(now);
            let is_expected = || {
                self.awaits_proof(&other) || is_late && self.own.may_return_to(&other, self.context)
            };
            is_above && other.member.is_present(now) && is_expected()
        })
    }
}
