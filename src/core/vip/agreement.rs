//! How a node makes sure that no other node acquires the same VIP at the same moment: by a claim, or by a majority's votes.
//!
//! Without a quorum a node first advertises a claim, and continues when the advertisements of all other nodes show that they have
//! received it:
//!
//! * A node that has received a claim starts none of its own.
//! * A node whose advertisement shows that the claim was lost gets it again.
//! * If two nodes have claimed the VIP, the worse candidate withdraws its claim, and then the better one continues.
//! * A node that receives a holder's advertisements reports the holder, and the claim is withdrawn.
//!
//! The successor that a holder has named skips the claim, because there is only one.
//!
//! With `quorum = "majority"` a node needs the grants of a majority (`quorum`) to acquire the VIP, and all the time to keep it.

use std::time::Duration;

use super::ElectionContext;
use super::ranking::{OtherClaims, Ranking};
use super::standing::Candidate;
use super::vacancy::{VacancyCheck, probe_interval};
use crate::event::Output;
use crate::guard::ProbeTarget;
use crate::ids::{MemberId, VipId};
use crate::members::{Member, probes_needed};
use crate::message::Message;
use crate::quorum::Grants;
use crate::settings::ProbeMethod;
use crate::time::Time;
use crate::transition::Cause;

/// A claim is withdrawn if it is neither confirmed nor rejected after this time.
const CLAIM_TIMEOUT: Duration = Duration::from_millis(500);
/// A holder releases the VIP this long before its grants expire, so that it can still send its resignation.
const RELEASE_MARGIN: Duration = Duration::from_millis(20);

/// How the nodes agree on the holder of one VIP.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Agreement {
    /// By a [`Claim`]. Nodes without contact can both hold the VIP.
    Claim,
    /// By votes. `attempt` is set while this node needs them and doesn't have them.
    Majority { vip: VipId, attempt: Option<VoteAttempt> },
}

/// An attempt to get a majority's votes. A pause after it lets a lower candidate try that reaches more nodes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct VoteAttempt {
    since: Time,
    is_paused: bool,
}

impl Agreement {
    /// Whether the agreement alone rules out a second holder. Then lost, old or unread messages need no precautions.
    pub(super) fn is_exclusive(self) -> bool {
        matches!(self, Self::Majority { .. })
    }

    fn grants(self, context: &ElectionContext<'_>) -> Option<Grants> {
        let Self::Majority { vip, .. } = self else { return None };
        Some(context.node.quorum.as_ref()?.grants(vip, context.now))
    }

    /// Whether this node has the votes that it needs for the VIP. If not, it requests them from now on.
    pub(super) fn obtain_votes(&mut self, context: &ElectionContext<'_>) -> bool {
        let now = context.now;
        let missing = self.grants(context).filter(|grants| !grants.last_for(context.node.new_hold, now));
        let (Some(grants), Self::Majority { attempt, .. }) = (missing, self) else { return true };
        // During this time every grant to another node expires.
        let duration = grants.valid_for * 2;
        let pause = grants.valid_for;
        let since = attempt.map(|attempt| attempt.since).filter(|since| now.since(*since) < duration + pause);
        let since = since.unwrap_or(now);
        *attempt = Some(VoteAttempt { since, is_paused: now.since(since) >= duration });
        false
    }

    /// Ends the attempt to get votes, if there is one.
    pub(super) fn end_attempt(&mut self) {
        if let Self::Majority { attempt, .. } = self {
            *attempt = None;
        }
    }

    pub(super) fn has_attempt(self) -> bool {
        matches!(self, Self::Majority { attempt: Some(_), .. })
    }

    pub(super) fn is_requesting_votes(self) -> bool {
        matches!(self, Self::Majority { attempt: Some(VoteAttempt { is_paused: false, .. }), .. })
    }

    /// Whether another node's claim has precedence. With a majority's votes only a better candidate's has.
    pub(super) fn waits_for(self, others: OtherClaims) -> bool {
        others.by_better || others.by_worse && !self.is_exclusive()
    }

    /// Whether a member reaches enough voters to succeed this node.
    pub(super) fn is_within_reach_of(self, id: MemberId, context: &ElectionContext<'_>) -> bool {
        // The member itself and this node vote as well.
        let voters = || context.members.count_connected_members(id, context.now) + 2;
        self.grants(context).is_none_or(|grants| voters() >= usize::from(grants.needed))
    }

    /// Whether the holder may send a beacon: no grant ends before the fence that the beacon keeps open.
    pub(crate) fn allows_beacon(self, context: &ElectionContext<'_>) -> bool {
        self.grants(context).is_none_or(|grants| grants.last_for(context.node.timing.fence(), context.now))
    }

    /// The end of a hold that begins or is renewed now, and has this length if the grants allow it.
    pub(crate) fn hold_end(self, length: Duration, context: &ElectionContext<'_>) -> Time {
        let until = context.now + length;
        self.grants(context).map_or(until, |grants| until.min(grants.until))
    }

    /// When a holder has to release the VIP unless it gets new grants.
    pub(super) fn release_at(self, context: &ElectionContext<'_>) -> Option<Time> {
        self.grants(context).map(|grants| grants.until - RELEASE_MARGIN)
    }

    /// Why a holder can't continue: it loses its votes, or the fence has closed for lack of beacons.
    pub(super) fn expiry(self, context: &ElectionContext<'_>) -> Option<Cause> {
        let is_fenced = context.node.is_fenced(context.now);
        match self.release_at(context) {
            Some(at) => (context.now >= at || is_fenced).then_some(Cause::NoMajority),
            None => is_fenced.then_some(Cause::HoldExpired),
        }
    }

    /// Whether the votes are against this node's hold of `term`, when another node holds the VIP in `other_term`.
    pub(super) fn is_outvoted(self, term: u32, other_term: u32, context: &ElectionContext<'_>) -> bool {
        // Both nodes can count on grants if one node's clock stood still. The later term is right.
        self.grants(context).is_some_and(|grants| grants.have_expired(context.now) || other_term > term)
    }
}

/// An advertised claim that waits for the other nodes' answers.
#[derive(Debug, Clone)]
pub(super) struct Claim {
    advertised_at: Time,
    /// The sequence number of this node's last advertisement before the claim.
    sequence_before: u64,
    /// How often the nodes that haven't answered were queried.
    queries: u32,
    pub(super) query_at: Time,
    /// The vacancy check that led to the claim. It continues if the claim is withdrawn.
    pub(super) check: Option<VacancyCheck>,
}

/// The other nodes' answer to a claim.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Consent {
    Given,
    Pending,
    Refused,
}

impl Claim {
    pub(super) fn new(check: Option<VacancyCheck>, context: &ElectionContext<'_>) -> Self {
        // Nodes answer a claim by themselves. A query is only needed if the claim or an answer was lost.
        let query_at = context.now + probe_interval(context.node.timing.interval);
        Self {
            advertised_at: context.now,
            sequence_before: context.node.sequence,
            queries: 0,
            query_at,
            check,
        }
    }

    /// Evaluates the answers so far, and queries the nodes that have sent none.
    pub(super) fn poll(
        &mut self,
        own: &Candidate,
        context: &ElectionContext<'_>,
        outputs: &mut Vec<Output>,
    ) -> Consent {
        let ElectionContext { now, me, members, node, .. } = *context;
        let others = Ranking::new(own, context).other_claims();
        let has_timed_out = now.since(self.advertised_at) >= CLAIM_TIMEOUT;
        if others.by_better || has_timed_out || members.report_holder(own.settings.id, me, now) {
            return Consent::Refused;
        }
        // The vacancy check has shown that the suspect is silent, unless it has advertised as a backup since.
        let is_silent = |id, member: &Member| {
            self.check
                .as_ref()
                .is_some_and(|check| check.holder == Some(id) && member.advertised_at() <= check.started_at)
        };
        let unaware: Vec<MemberId> = members
            .responsive(now)
            .filter(|(id, member)| !is_silent(*id, member) && !self.is_known_to(member, me))
            .map(|(id, _)| id)
            .collect();
        let is_query_due = now >= self.query_at;
        let has_queried_enough = is_query_due && self.queries >= probes_needed(node.packet_loss(now), 1);
        if !others.by_worse && (unaware.is_empty() || has_queried_enough) {
            return Consent::Given;
        }
        if is_query_due {
            self.queries += 1;
            self.query_at = now + probe_interval(node.timing.interval);
            outputs.extend(self.probe_one_of(&unaware, own, context));
            outputs.extend(unaware.into_iter().map(|to| Output::Send { to, message: Message::Query }));
        }
        Consent::Pending
    }

    /// A probe to the next of the members that haven't answered. One of them can have acquired the VIP, and stalled.
    fn probe_one_of(
        &self,
        unaware: &[MemberId],
        own: &Candidate,
        context: &ElectionContext<'_>,
    ) -> Option<Output> {
        self.check.as_ref().filter(|_| own.settings.probe_method == ProbeMethod::Arp)?;
        let (vip, member) = (own.settings.id, unaware.get(self.queries as usize % unaware.len().max(1))?);
        let mac = Some(context.members.advertised(*member, vip)?.mac);
        Some(Output::ProbeAddress { vip, target: ProbeTarget { mac, is_broadcast: false } })
    }

    /// Whether a member's last advertisement shows that it has received the claim. The time counts as well: after a
    /// restart of this node, members can still report a higher number from before.
    pub(super) fn is_known_to(&self, member: &Member, me: MemberId) -> bool {
        member.last_receipt_from(me).is_some_and(|(seen_at, sequence)| {
            seen_at >= self.advertised_at && sequence > self.sequence_before
        })
    }
}
