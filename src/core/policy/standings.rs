//! The holder's view of the other candidates for its VIP: which of them is better, since when, and
//! how long a failback to it has to wait.

use std::cmp::{Ordering, Reverse};

use super::candidate::Candidate;
use super::lead::{LeadOverHolder, Standing};
use crate::local::Context;
use crate::model::{ADDRESS_OWNER, MemberId, Placement, Reason, Time};
use chinthe_election::Rank;
use chinthe_election::members::MemberWithVipEntry;

/// A candidate that waits to get the VIP by a failback, with the end and the reason of its delay.
pub(crate) struct DelayedFailback {
    pub(crate) member: MemberId,
    pub(crate) until: Time,
    pub(crate) reason: Reason,
}

impl Candidate {
    /// Stores for each other eligible node whether it is better than this holder, and since when
    /// the result has been the same. A backup stores nothing.
    pub(super) fn compare_candidates_with_holder(
        &mut self,
        is_holding: bool,
        context: &Context<'_>,
    ) {
        let Context { now, members, .. } = *context;
        let before = std::mem::take(&mut self.standings);
        if !is_holding {
            return;
        }
        for other in members.eligible_until_dead(self.settings.id, now) {
            let lead = self.compare_rank_with(&other, context);
            let since = match before.get(&other.id) {
                Some(standing) if standing.lead == lead => standing.since,
                _ => now,
            };
            self.standings.insert(other.id, Standing { lead, since });
        }
    }

    /// Finds whether `other` is better than this holder, equal or worse. The faults that both have
    /// don't count. A failure of the holder counts only when both nodes have confirmed their
    /// different results.
    fn compare_rank_with(
        &self,
        other: &MemberWithVipEntry<'_>,
        context: &Context<'_>,
    ) -> LeadOverHolder {
        let comparison = self.compare_with(other.member, context);
        let own = Rank {
            faults: Reverse(u8::try_from(comparison.proven_faults.len()).unwrap_or(u8::MAX)),
            effective_priority: self
                .priority_with_extra_points(comparison.unproven_points, context),
            ..self.rank(context)
        };
        let failure = comparison.first_proven_failure();
        let mut theirs = Rank {
            faults: Reverse(comparison.theirs.faults),
            ..Rank::of_member(other)
        };
        if failure.is_none() {
            // A mark prevents a failback. But history never outweighs a measurement, so a mark keeps
            // no VIP on a holder that has a fault or fails a tracked check.
            theirs.faults.0 = theirs
                .faults
                .0
                .saturating_add(other.vip.fitness.faults_from_marks);
        } else {
            // An older file doesn't keep a node from replacing a holder that fails.
            theirs.has_older_file = Reverse(false);
        }
        theirs = theirs.without_fault_lead_if_check_fails(own, comparison.theirs.has_failed_check);
        if self.indicators.follows_primary
            && !comparison.proven_checks.is_empty()
            && own.has_fewer_faults_than(theirs)
        {
            // With `passes_on = "one"` the priority decides in both directions: fewer faults keep no
            // VIP on a replica.
            theirs.faults = own.faults;
        }
        match theirs.compare_without_tie_breakers(own) {
            Ordering::Less => LeadOverHolder::Behind,
            Ordering::Equal => LeadOverHolder::Equal,
            Ordering::Greater => match failure {
                None => LeadOverHolder::Ahead,
                Some(failure) if theirs.has_fewer_faults_than(own) => {
                    LeadOverHolder::Escape(Some(failure.failover_cause()))
                }
                Some(_) => LeadOverHolder::Escape(None),
            },
        }
    }

    /// Whether the member `id` is better than this holder, equal or worse, as of the last update. A
    /// member that isn't eligible counts as worse.
    pub(super) fn lead_of(&self, id: MemberId) -> LeadOverHolder {
        match self.standings.get(&id) {
            Some(standing) => standing.lead,
            None => LeadOverHolder::Behind,
        }
    }

    /// Whether an operator has, in the last 10 s, moved the VIP to the node `id`, or ended a move
    /// so that the best node gets it. Such a hand-over skips the usual delays.
    pub(super) fn is_move_ordered_to(&self, id: MemberId, now: Time) -> bool {
        now < self.ordered_until && self.moved_to.is_none_or(|destination| destination == id)
    }

    /// Whether this holder would hand the VIP to the better candidate `other` once its delay is
    /// over. `preempt = false` on that node prevents it, and so does an older configuration file.
    pub(super) fn may_fail_back_to(
        &self,
        other: &MemberWithVipEntry<'_>,
        context: &Context<'_>,
    ) -> bool {
        if !other.vip.fitness.preempts {
            // `preempt = false` stops each move for which only the priority speaks.
            return false;
        }
        if other.vip.effective_priority == ADDRESS_OWNER {
            // An address owner preempts regardless of the options (RFC 9568 section 6.1).
            return true;
        }
        // An operator who names a node accepts its file. The end of a move names no node.
        if self.moved_to == Some(other.id) && self.is_move_ordered_to(other.id, context.now) {
            return true;
        }
        // A newer file doesn't prevent a failback. An older one does, and so does one of unknown age.
        context.node.has_same_config(other.member)
            || context.node.has_older_config_than(other.member)
    }

    /// Until when and why the failback to `other` still waits; `None` if it doesn't wait. The
    /// candidate has to be better than the holder for its `preempt_delay`, or for its back-off
    /// after repeated losses of the VIP if that is longer.
    pub(super) fn failback_delay(
        &self,
        other: &MemberWithVipEntry<'_>,
        now: Time,
    ) -> Option<DelayedFailback> {
        if self.is_move_ordered_to(other.id, now) || other.vip.effective_priority == ADDRESS_OWNER {
            return None;
        }
        let back_off = self.back_off.failback_delay(other.id);
        let preempt_delay = other.vip.fitness.preempt_delay;
        let (delay, reason) = if self.settings.preempt_policy.damped && back_off > preempt_delay {
            (back_off, Reason::BackOff)
        } else {
            (preempt_delay, Reason::PreemptDelay)
        };
        let until = self.standings.get(&other.id)?.since + delay;
        if now >= until {
            return None;
        }
        Some(DelayedFailback {
            member: other.id,
            until,
            reason,
        })
    }

    /// The candidates to which this holder would fail the VIP back, but whose `preempt_delay` or
    /// back-off isn't over.
    pub(crate) fn delayed_failbacks<'a>(
        &'a self,
        context: &Context<'a>,
    ) -> impl Iterator<Item = DelayedFailback> + use<'a> {
        let context = *context;
        self.standings.iter().filter_map(move |(id, standing)| {
            let may_get_failback = match standing.lead {
                LeadOverHolder::Ahead => true,
                LeadOverHolder::Equal => {
                    self.settings.preempt_policy.placement == Placement::Spread
                }
                LeadOverHolder::Behind | LeadOverHolder::Escape(_) => false,
            };
            let other = context
                .members
                .member_with_vip_entry(*id, self.settings.id)?;
            if !may_get_failback || !self.may_fail_back_to(&other, &context) {
                return None;
            }
            self.failback_delay(&other, context.now)
        })
    }
}
