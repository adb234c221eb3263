//! The holder's decision to keep a VIP or to hand it over, and the reason that operators see.

use std::cmp::Ordering;
use std::time::Duration;

use super::candidate::Candidate;
use super::comparison::{ComparedAbilities, Measured};
use crate::election::Rank;
use crate::members::Advertising;
use crate::model::{
    ADDRESS_OWNER, Cause, HandOverRefusal, Holder, MemberId, Reason, VipAdvertisement, VipState,
};
use crate::node::Context;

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
///
/// The first of these rules that applies moves the VIP:
///
/// * This node isn't eligible: to the best candidate.
/// * The VIP is pinned to another node: to that node.
/// * This node serves clients worse than another, or fails the path checks: to a fit candidate.
/// * A node of higher priority, or the `rebalance_target`, asks for the VIP, which isn't pinned
///   to this node: to that node.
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
        let successor = choice
            .best(|other| choice.not_ready_reason(other).is_none())
            .or_else(|| choice.best(|other| !choice.lacks_majority(other)));
        let fallback = choice.best(|_| true);
        // A drained node still works, so it keeps the VIP until a successor would get the votes.
        if let (Cause::Drain, None, Some(waiting)) = (cause, successor, fallback) {
            return choice.offer(&waiting, cause, Some(Reason::NoMajority));
        }
        let successor = successor.or(fallback);
        return Decision::HandOver(successor.map(|(id, ..)| id), cause);
    }
    // If the VIP is pinned to a candidate, only that one can get it. Even while it isn't ready, the
    // VIP must not go to a third node.
    if let Some(pinned @ (.., vip)) = choice.best(|(id, ..)| own.pinned_to() == Some(*id)) {
        // A disadvantage that lasts suspends a move.
        let (cause, disadvantage) = if own.follows_leader() {
            (Cause::Group, None)
        } else {
            (Cause::Moved, choice.possible_disadvantage(&pinned))
        };
        // Wait until the destination advertises the pin. A node that doesn't know of it would hand
        // the VIP back at once.
        return choice.offer(
            &pinned,
            cause,
            choice
                .not_ready_reason(&pinned)
                .or(disadvantage)
                .or((!vip.pinned).then_some(Reason::Pending)),
        );
    }
    if own.follows_leader() {
        return Decision::Keep(None);
    }
    // Hand over if this node serves clients worse than another, or fails the path checks. An
    // address owner doesn't, because it would take the VIP back at once.
    if (own.lasting_disadvantage().is_some() || own.path.needs_successor(&own.settings, context))
        && own.path.may_hand_over(context.now)
        && own.priority() != ADDRESS_OWNER
        && let Some((id, ..)) =
            choice.best(|other| choice.not_ready_reason(other).is_none() && choice.may_serve(other))
    {
        return Decision::HandOver(Some(id), Cause::PathFailed);
    }
    if own.pinned_to() == Some(context.me) {
        return Decision::Keep(None);
    }
    let Some(first) = choice.best(|other| choice.asks_for_vip(other)) else {
        return Decision::Keep(None);
    };
    let next = choice
        .best(|other| choice.asks_for_vip(other) && choice.hand_over_refusal(other).is_none());
    let next = next.unwrap_or(first);
    choice.offer(&next, Cause::Priority, choice.hand_over_refusal(&next))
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
    /// The alive candidate with the highest rank, among those for which `accepts` is true.
    fn best(&self, accepts: impl Fn(&Advertising<'a>) -> bool) -> Option<Advertising<'a>> {
        let Context { members, now, .. } = *self.context;
        let alive = members
            .candidates(self.own.settings.id, now)
            .filter(|(_, member, _)| member.is_alive(now));
        alive.filter(accepts).max_by_key(Rank::of)
    }

    fn offer(
        &self,
        (candidate, ..): &Advertising<'_>,
        cause: Cause,
        hand_over_refusal: Option<Reason>,
    ) -> Decision {
        let Some(reason) = hand_over_refusal else {
            return Decision::HandOver(Some(*candidate), cause);
        };
        let left = self.own.failback_delay(*candidate, self.context.now);
        let seconds = left.map_or(0, |left| {
            u16::try_from(left.as_secs() + 1).unwrap_or(u16::MAX)
        });
        Decision::Keep(Some(HandOverRefusal {
            candidate: *candidate,
            reason,
            seconds,
        }))
    }

    /// Why a candidate would not acquire the VIP at once, with all its connections.
    fn not_ready_reason(&self, other @ (_, member, vip): &Advertising<'_>) -> Option<Reason> {
        let Context { me, node, .. } = *self.context;
        if vip.reported_holder
            != Some(Holder {
                member: me,
                term: self.term,
            })
        {
            Some(Reason::HolderNotReceived)
        } else if !member.advertisement().guard_runs {
            Some(Reason::GuardStarting)
        } else if node.transfers.is_sending_to(member) {
            Some(Reason::ConnectionSync)
        } else {
            self.lacks_majority(other).then_some(Reason::NoMajority)
        }
    }

    /// Whether a candidate would get too few votes for a majority now. Always false with `quorum =
    /// "none"`.
    fn lacks_majority(&self, &(id, member, _): &Advertising<'_>) -> bool {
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
        let own_vote = node.can_vote.then_some((me, own_list));
        !member.voters().would_elect(id, votes.chain(own_vote))
    }

    /// Why a candidate serves clients worse than this node at this moment, or may do so.
    fn possible_disadvantage(&self, other @ (_, member, _): &Advertising<'_>) -> Option<Reason> {
        let settings = &self.own.settings;
        let own = self.own.measured(self.context);
        let theirs = Measured::of(other);
        let is_comparable = member.advertisement().config == self.context.node.settings.config;
        let disadvantage = theirs.disadvantage_against(own, settings, ComparedAbilities::ALL);
        let unchecked = theirs
            .abilities
            .awaits_check
            .then_some(Reason::PortUnchecked);
        disadvantage.filter(|_| is_comparable).or(unchecked)
    }

    /// Whether nothing suggests that a candidate serves the clients worse than this node.
    fn may_serve(&self, other @ (.., vip): &Advertising<'_>) -> bool {
        let own = self.own;
        let theirs = Measured::of(other);
        !theirs.abilities.awaits_check
            && theirs
                .lacks(
                    own.measured(self.context),
                    &own.settings,
                    ComparedAbilities::ALL,
                )
                .is_none()
            && !own.path.is_shared_with(theirs.abilities, self.context)
            && (vip.neighbour.is_some() || own.reach.neighbour.is_none())
    }

    fn asks_for_vip(&self, (id, _, vip): &Advertising<'_>) -> bool {
        let own_priority = self.own.priority().min(self.own.priority_to_exceed);
        vip.preempts()
            && (vip.effective_priority > own_priority || self.rebalance_target == Some(*id))
    }

    /// Why a candidate that asks for the VIP doesn't get it now; `None` if it does.
    fn hand_over_refusal(&self, other @ (id, _, vip): &Advertising<'_>) -> Option<Reason> {
        let is_better = vip.effective_priority > self.own.priority_to_exceed;
        if !is_better && self.rebalance_target != Some(*id) {
            return Some(Reason::BackendsCompared);
        }
        let is_failback = self.own.is_failback(vip.effective_priority);
        self.not_ready_reason(other)
            .or_else(|| is_failback.then(|| self.failback_refusal(other)).flatten())
    }

    /// Why a failback to a node that has recovered has to wait. These limits don't apply to a move
    /// after the holder's own priority has dropped.
    fn failback_refusal(&self, (id, member, vip): &Advertising<'_>) -> Option<Reason> {
        let own = self.own;
        let Context { node, now, .. } = *self.context;
        if vip.path_failure.is_some()
            && member.advertisement().usable_services <= node.services.count_usable()
        {
            Some(Reason::PathFailed)
        } else if own.failback_delay(*id, now).is_some() {
            Some(Reason::FailbackDelayed)
        } else {
            (node.readiness.has_just_started(now) || self.expects_node_above(vip))
                .then_some(Reason::BetterNodeExpected)
        }
    }

    /// Whether a member with a higher priority than `successor` would soon take the VIP from it, so
    /// that the VIP would move twice. Such a member doesn't ask for the VIP yet because it is late,
    /// or because it may not know of this node's new hold.
    fn expects_node_above(&self, successor: &VipAdvertisement) -> bool {
        let Context {
            members, node, now, ..
        } = *self.context;
        let is_new = self.held_for < node.timing.hang_timeout;
        members
            .advertising(self.own.settings.id)
            .any(|(_, member, vip)| {
                let is_above = (vip.state == VipState::Backup || vip.starting)
                    && vip.preempts_steady_holder()
                    && vip.effective_priority > successor.effective_priority;
                is_above && member.is_present(now) && (is_new || !member.is_alive(now))
            })
    }
}

/// Why an eligible node holds a VIP or doesn't, derived from what it and the holder advertise. Also
/// returns the remaining seconds of a delayed failback, or 0. `best_priority` is the highest
/// priority among the eligible nodes.
pub(crate) fn reason_of(
    id: MemberId,
    vip: &VipAdvertisement,
    holder: Option<(MemberId, &VipAdvertisement)>,
    best_priority: u8,
) -> (Reason, u16) {
    let Some((holder_id, holder)) = holder else {
        return (
            if vip.address_answered {
                Reason::AddressAnswered
            } else {
                Reason::Vacant
            },
            0,
        );
    };
    let reason = match (
        holder.hand_over_refusal,
        vip.effective_priority.cmp(&holder.effective_priority),
    ) {
        (
            Some(HandOverRefusal {
                candidate,
                reason,
                seconds,
            }),
            _,
        ) if candidate == id => return (reason, seconds),
        _ if holder_id == id && holder.pinned => Reason::HoldsPinned,
        _ if holder_id == id && best_priority > vip.effective_priority => Reason::HoldsOutranked,
        _ if holder_id == id => Reason::Holds,
        _ if holder.pinned => Reason::PinnedElsewhere,
        _ if vip.pinned => Reason::Pending,
        _ if vip.is_worse => vip.no_preempt_reason.unwrap_or(Reason::PathFailed),
        _ if vip.path_failure.is_some() => Reason::PathFailed,
        (_, Ordering::Less) => Reason::LowerPriority,
        (_, Ordering::Equal) => Reason::EqualPriority,
        (Some(_), Ordering::Greater) => vip.no_preempt_reason.unwrap_or(Reason::NotFirst),
        (None, Ordering::Greater) => vip.no_preempt_reason.unwrap_or(Reason::Pending),
    };
    (reason, 0)
}
