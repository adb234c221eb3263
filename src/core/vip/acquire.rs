//! The acquisition of a VIP: a claim, a majority's votes where they are needed, and the order to the guard.
//!
//! Two nodes can decide at the same moment to acquire the same VIP. Therefore a node first advertises a claim, and
//! continues when the advertisements of all other nodes show that they have received it:
//!
//! * A node that has received a claim starts none of its own.
//! * If two nodes have claimed the VIP, the worse candidate withdraws its claim, and then the better one continues.
//! * A node that receives a holder's advertisements reports the holder, and the claim is withdrawn.
//!
//! The successor that a holder has named skips the claim, because there is only one. With a majority's votes no claim is
//! needed either.

use std::time::Duration;

use super::State::{self, Acquiring, Claiming, Suspecting};
use super::vacancy::{VacancyCheck, probe_interval};
use super::{ElectionContext, VipInstance};
use crate::event::Output;
use crate::ids::MemberId;
use crate::members::{Member, probes_needed};
use crate::time::Time;
use crate::timing::{GUARD_TIMEOUT, hold_time};
use crate::transition::Cause;

/// A claim is withdrawn if it is neither confirmed nor rejected after this time.
const CLAIM_TIMEOUT: Duration = Duration::from_millis(500);

/// Why this node acquires the VIP, and since when the VIP needs a new holder.
#[derive(Debug, Clone, Copy)]
pub(super) struct Takeover {
    pub(super) cause: Cause,
    /// How long the loss of the old holder took to detect.
    pub(super) detect: Duration,
    pub(super) started_at: Time,
}

impl Takeover {
    pub(super) fn after_resignation(resigned_at: Time) -> Self {
        Self { cause: Cause::Resignation, detect: Duration::ZERO, started_at: resigned_at }
    }

    pub(super) fn after_vacancy_check(check: &VacancyCheck, context: &ElectionContext<'_>) -> Self {
        let started_at = check.started_at;
        match check.holder.and_then(|id| context.members.get(id)) {
            Some(holder) => {
                let detect = started_at.since(holder.last_seen_at());
                Self { cause: Cause::HolderSilent, detect, started_at }
            }
            None => Self { cause: Cause::Vacant, detect: Duration::ZERO, started_at },
        }
    }
}

/// An advertised claim that waits for the other nodes' answers.
#[derive(Debug, Clone)]
pub(super) struct Claim {
    takeover: Takeover,
    advertised_at: Time,
    /// The sequence number of this node's last advertisement before the claim.
    sequence_before: u64,
    /// How often the nodes that haven't answered were queried.
    queries: u32,
    pub(super) query_at: Time,
    /// The vacancy check that led to the claim. It continues if the claim is withdrawn.
    pub(super) check: Option<VacancyCheck>,
}

impl Claim {
    /// Whether a member's last advertisement shows that it has received the claim. The time counts as well: after a
    /// restart of this node, members can still report a higher number from before.
    fn is_known_to(&self, member: &Member, me: MemberId) -> bool {
        member.last_receipt_from(me).is_some_and(|(seen_at, sequence)| {
            seen_at >= self.advertised_at && sequence > self.sequence_before
        })
    }
}

/// An attempt to get a majority's votes. A pause after it lets a lower candidate try that reaches more nodes.
#[derive(Debug, Clone, Copy)]
pub(super) struct VoteAttempt {
    since: Time,
    is_paused: bool,
}

/// Which other nodes are about to acquire the VIP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct OtherClaims {
    by_better: bool,
    by_worse: bool,
}

impl VipInstance {
    /// Starts a claim. `check` is the vacancy check that has shown that the address is free, if there was one.
    pub(super) fn claim(
        &mut self,
        takeover: Takeover,
        check: Option<VacancyCheck>,
        context: &ElectionContext<'_>,
    ) -> State {
        let claim = Claim {
            takeover,
            advertised_at: context.now,
            sequence_before: context.sequence,
            queries: 0,
            // Nodes answer a claim by themselves. A query is only needed if the claim or an answer was lost.
            query_at: context.now + probe_interval(context.interval),
            check,
        };
        self.continue_claim(claim, context)
    }

    /// Acquires the VIP if the other nodes agree, withdraws the claim if they object, or queries them again.
    pub(super) fn continue_claim(&mut self, mut claim: Claim, context: &ElectionContext<'_>) -> State {
        let now = context.now;
        if context.grants.is_some() {
            // A majority has granted the VIP to this node, so no other node can acquire it.
            return self.acquire(claim.takeover, context);
        }
        let others = self.other_claims(context);
        let has_timed_out = now.since(claim.advertised_at) >= CLAIM_TIMEOUT;
        if others.by_better || has_timed_out || self.members_report_holder(context) {
            return self.withdraw_claim(claim.check, context);
        }
        // The vacancy check has shown that the suspect is silent.
        let suspect = claim.check.as_ref().and_then(|check| check.holder);
        let unaware: Vec<MemberId> = context
            .members
            .alive_or_suspect(now)
            .filter(|(id, member)| Some(*id) != suspect && !claim.is_known_to(member, context.me))
            .map(|(id, _)| id)
            .collect();
        let is_query_due = now >= claim.query_at;
        let has_queried_enough = is_query_due && claim.queries >= probes_needed(context.packet_loss(), 1);
        if !others.by_worse && (unaware.is_empty() || has_queried_enough) {
            return self.acquire(claim.takeover, context);
        }
        if is_query_due {
            claim.queries += 1;
            claim.query_at = now + probe_interval(context.interval);
            self.outputs.extend(unaware.into_iter().map(|to| Output::QueryPeer { to }));
        }
        Claiming(claim)
    }

    /// Another node holds the VIP or is about to acquire it. The vacancy check before the claim starts again.
    pub(super) fn withdraw_claim(&self, check: Option<VacancyCheck>, context: &ElectionContext<'_>) -> State {
        let Some(mut check) = check else { return self.follow_or_suspect(None, context) };
        check.restart(context.now);
        Suspecting(check)
    }

    /// Asks the guard to add the addresses.
    pub(super) fn acquire(&mut self, takeover: Takeover, context: &ElectionContext<'_>) -> State {
        let now = context.now;
        self.vote_attempt = None;
        self.term = self.term.saturating_add(1);
        let until = now + hold_time(context.interval);
        let until = context.grants.map_or(until, |grants| until.min(grants.until));
        self.outputs.push(Output::Hold { vip: self.id, until, term: self.term });
        Acquiring { takeover, decided_at: now, give_up_at: now + GUARD_TIMEOUT }
    }

    /// Whether this node has the votes that it needs for the VIP. If not, it requests them from now on.
    pub(super) fn obtain_votes(&mut self, context: &ElectionContext<'_>) -> bool {
        let now = context.now;
        let Some(grants) = context.grants else { return true };
        if grants.allow_hold(now) {
            return true;
        }
        // During this time every grant to another node expires.
        let duration = grants.valid_for * 2;
        let pause = grants.valid_for;
        let since = self.vote_attempt.map_or(now, |attempt| attempt.since);
        let elapsed = now.since(since);
        self.vote_attempt = Some(if elapsed < duration + pause {
            VoteAttempt { since, is_paused: elapsed >= duration }
        } else {
            VoteAttempt { since: now, is_paused: false }
        });
        false
    }

    pub(super) fn is_requesting_votes(&self) -> bool {
        self.vote_attempt.is_some_and(|attempt| !attempt.is_paused)
    }

    /// Whether another node's claim has precedence. With a majority's votes only a better candidate's has.
    pub(super) fn waits_for_claim(&self, context: &ElectionContext<'_>) -> bool {
        let others = self.other_claims(context);
        others.by_better || others.by_worse && context.grants.is_none()
    }

    fn other_claims(&self, context: &ElectionContext<'_>) -> OtherClaims {
        let own_rank = self.own_rank(context);
        let mut claims = OtherClaims { by_better: false, by_worse: false };
        for (id, member) in context.members.alive_or_suspect(context.now) {
            if let Some(advertised) = member.advertised(self.id)
                && advertised.acquiring
            {
                let is_better = self.rank_of(id, member, advertised, context) > own_rank;
                claims.by_better |= is_better;
                claims.by_worse |= !is_better;
            }
        }
        claims
    }
}

/// What the other nodes report about the holder.
impl VipInstance {
    /// Whether another node receives the advertisements of a holder, or answers from the address.
    ///
    /// Packets of the holder, or of a dead holder's kernel, can reach some nodes only.
    pub(super) fn members_report_holder(&self, context: &ElectionContext<'_>) -> bool {
        context.members.alive_or_suspect(context.now).any(|(_, member)| {
            let address_answers = member.is_alive(context.now)
                && member.advertised(self.id).is_some_and(|advertised| advertised.address_answered);
            address_answers || self.holder_reported_by(member, context).is_some()
        })
    }

    /// A second holder that this node doesn't receive. A member that receives both holders reports it as the better one.
    pub(super) fn unreachable_holder(
        &self,
        last_backup_sequence: u64,
        context: &ElectionContext<'_>,
    ) -> Option<MemberId> {
        if context.grants.is_some() {
            // Only one node can have a majority's grants.
            return None;
        }
        context.members.alive(context.now).find_map(|(_, member)| {
            let holder = self.holder_reported_by(member, context)?;
            // A member that doesn't know yet that this node holds the VIP hasn't compared the two.
            let sequence = member.recent_sequence_of(context.me, context.now)?;
            (sequence > last_backup_sequence).then_some(holder)
        })
    }

    /// The holder that a member reports, unless it is this node or has resigned.
    fn holder_reported_by(&self, member: &Member, context: &ElectionContext<'_>) -> Option<MemberId> {
        let holder =
            member.advertised(self.id)?.reported_holder.filter(|holder| holder.member != context.me)?;
        // The member's report is outdated if it has not received the holder lately.
        member.recent_sequence_of(holder.member, context.now)?;
        let has_resigned = context.members.has_resigned(holder.member, self.id, holder.term);
        (!has_resigned).then_some(holder.member)
    }
}
