//! Which node goes first when several could acquire or keep a VIP.
//!
//! All nodes order the candidates by [`Rank`]. The other rules decide between nodes that don't receive each other's advertisements.
//!
//! | situation | first is | method of [`Ranking`] |
//! |---|---|---|
//! | the holder chooses a successor | the highest rank that is suitable (`standing`) | `best`, `expects_node_above` |
//! | the holder has resigned | its successor, then by rank; the higher address if two don't receive each other | `turn`, `wait_for`, `successor_acts_until` |
//! | the holder is silent | by rank, in [slots](delay_of); no node begins while a better one is at work | `check_conditions`, `is_better_busy` |
//! | the whole cluster starts | by rank, also among the nodes that are late or not ready yet | `has_better_starting_node` |
//! | the VIP needs path checks | the two best candidates; without any, all other nodes | `checks_path` |
//! | two nodes claim the VIP | by rank | `other_claims` |
//! | two machines without contact probe the address | the lower link-layer address | `competitors` |
//! | two nodes hold the VIP | the higher priority, then the higher address; but the older hold if that node may not preempt | `contest`, `unreachable_holder` |
//!
//! Where a majority has to agree, its votes overrule the last two: see `agreement`.

use std::net::IpAddr;
use std::time::Duration;

use super::ElectionContext;
use super::path::CHECKING_NODES;
use super::placement::position;
use super::standing::Candidate;
use super::vacancy::Conditions;
use crate::ids::{MemberId, VipId};
use crate::members::{Member, Members};
use crate::message::{Mac, PathFailure, VipAdvertisement};
use crate::time::Time;
use crate::timing::Timing;
use crate::transition::VipState;

/// How long each candidate has to acquire a released VIP before the next one tries.
pub(super) const TURN_TIME: Duration = Duration::from_millis(20);

/// How long a holder waits for the advertisement of a better holder that a third node reports.
pub(super) const RELAY_TIME: Duration = Duration::from_millis(10);
/// A hold is the older one of two if it began this much earlier.
const SENIORITY: Duration = Duration::from_secs(1);

/// How long a candidate waits for the better ones, if each slot has this length.
///
/// The best candidate begins at once. The next two begin in the second slot, then four, eight and so on, so that the loss of many
/// candidates costs few slots. Within a slot they begin in their order.
pub(super) fn delay_of(better_candidates: u32, slot: Duration) -> Duration {
    let place = better_candidates.saturating_add(1);
    let (slots_before, in_slot) = (place.ilog2(), 1 << place.ilog2());
    slot * slots_before + slot * (place - in_slot) / in_slot
}

/// How a conflict with a second holder ends for this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Contest {
    Won,
    /// The other node ranks higher but has the younger hold. It decides, because it knows whether it may preempt.
    Open,
    Lost,
}

/// What decides between two candidates, in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    /// An operator or the VIP's group wants the VIP on this node.
    is_pinned: bool,
    /// The node has not handed the VIP over because of the path checks.
    has_no_path_failure: bool,
    effective_priority: u8,
    /// The position in the VIP's own order of the nodes, if VIPs are spread.
    position: u64,
    address: IpAddr,
}

/// Which node acquires a VIP after a resignation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Turn {
    /// This node: the old holder named it as its successor.
    Successor,
    /// This node: it is the best candidate that it knows.
    BestCandidate,
    /// The named successor, or else a better candidate. This node only acts if that one fails.
    Other(Option<MemberId>),
}

/// Which other nodes are about to acquire the VIP.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct OtherClaims {
    pub(super) by_better: bool,
    pub(super) by_worse: bool,
}

/// A member with what it advertises about the VIP.
type Advertising<'a> = (MemberId, &'a Member, &'a VipAdvertisement);

/// The order of the nodes for one VIP at one moment, as this node sees it.
pub(super) struct Ranking<'a> {
    vip: VipId,
    own: &'a Candidate,
    members: &'a Members,
    now: Time,
    context: &'a ElectionContext<'a>,
}

impl<'a> Ranking<'a> {
    pub(super) fn new(own: &'a Candidate, context: &'a ElectionContext<'a>) -> Self {
        Self { vip: own.settings.id, own, members: context.members, now: context.now, context }
    }

    fn rank(
        &self,
        id: MemberId,
        failure: Option<PathFailure>,
        effective_priority: u8,
        address: IpAddr,
    ) -> Rank {
        let position = position(self.own.settings.preempt_policy.placement, self.vip, id);
        let is_pinned = self.own.pinned_to() == Some(id);
        Rank { is_pinned, has_no_path_failure: failure.is_none(), effective_priority, position, address }
    }

    fn rank_of(&self, (id, member, advertised): &Advertising<'_>) -> Rank {
        self.rank(*id, advertised.path_failure, advertised.effective_priority, member.address())
    }

    /// Whether a member ranks above this node.
    fn is_better(&self, other: &Advertising<'_>) -> bool {
        self.rank_of(other)
            > self.rank(self.context.me, self.own.path.failure, self.own.priority(), self.own_address())
    }

    fn own_address(&self) -> IpAddr {
        self.context.node.settings.address
    }

    /// The number of candidates that rank above this node.
    pub(super) fn better_candidates(&self) -> u32 {
        let better = self.members.candidates(self.vip, self.now).filter(|other| self.is_better(other));
        u32::try_from(better.count()).unwrap_or(u32::MAX)
    }

    /// Whether this node is one of those that check the path to the VIP. A node on which the VIP drains can't check all services,
    /// so it comes last.
    pub(super) fn checks_path(&self, is_draining: bool) -> bool {
        let mut able = self.members.candidates(self.vip, self.now).filter(|(.., vip)| !vip.in_ring);
        match self.own.standing.obstacle {
            None if !is_draining => able.filter(|other| self.is_better(other)).count() < CHECKING_NODES,
            None | Some(_) => able.next().is_none(),
        }
    }

    /// The highest-ranking other candidate among those that are alive and that `is_suitable` accepts.
    pub(super) fn best(&self, is_suitable: impl Fn(MemberId, &VipAdvertisement) -> bool) -> Option<MemberId> {
        self.members
            .candidates(self.vip, self.now)
            .filter(|(id, member, advertised)| member.is_alive(self.now) && is_suitable(*id, advertised))
            .max_by_key(|other| self.rank_of(other))
            .map(|(id, _, _)| id)
    }

    /// Whether a member would soon take the VIP from `successor`: it is late, or may not know this node's new hold yet. `held_for` is the
    /// age of that hold.
    pub(super) fn expects_node_above(&self, successor: MemberId, held_for: Duration) -> bool {
        let Some(successor) = self.members.advertised(successor, self.vip) else { return false };
        let is_new = held_for < self.context.node.timing.hang_timeout;
        self.members.alive_or_suspect(self.now).any(|(_, member)| {
            let is_above = member.advertised(self.vip).is_some_and(|vip| {
                (vip.state == VipState::Backup || vip.starting)
                    && vip.preempts_steady_holder()
                    && vip.effective_priority > successor.effective_priority
            });
            is_above && (is_new || !member.is_alive(self.now))
        })
    }

    /// Whose turn it is after a resignation that names this successor.
    pub(super) fn turn(&self, successor: Option<MemberId>) -> Turn {
        // Two nodes that don't receive each other both seem to be the best candidate. The one with the lower address waits.
        let is_best = || {
            self.better_candidates() == 0
                && !self.members.has_unreachable_node_above(self.context.me, self.own_address(), self.now)
        };
        // A holder before the one that has resigned can still have the address, if only some nodes reach it.
        let has_leftover = || {
            let earlier = self.members.latest_holder(self.vip, Time::ZERO, self.now);
            earlier.is_some_and(|(_, member)| {
                self.now.since(member.advertised_at()) < self.context.node.timing.longest_leftover()
            })
        };
        match successor {
            Some(named) if named == self.context.me => Turn::Successor,
            None if is_best() && !has_leftover() => Turn::BestCandidate,
            Some(_) | None => Turn::Other(successor),
        }
    }

    /// How long this node waits for the other candidates, if it can't act at once after a resignation.
    pub(super) fn wait_for(&self, turn: Turn) -> Duration {
        let each = if matches!(turn, Turn::Other(_)) {
            TURN_TIME.max(self.context.node.acquisition_time)
        } else {
            TURN_TIME
        };
        delay_of(self.better_candidates().max(1), each)
    }

    /// Until when the guard of a named successor can add the addresses, although the others have heard nothing from it: a
    /// successor sends no claim first. `None` if it is no candidate, or if votes prevent a second holder anyway.
    pub(super) fn successor_acts_until(&self, successor: MemberId, resigned_at: Time) -> Option<Time> {
        let is_candidate = self.members.candidates(self.vip, self.now).any(|(id, ..)| id == successor);
        (is_candidate && self.context.node.quorum.is_none())
            .then(|| resigned_at + self.context.node.new_hold + TURN_TIME)
    }

    /// What the length of a vacancy check depends on.
    pub(super) fn check_conditions(&self) -> Conditions {
        let node = self.context.node;
        let hang_timeouts = self.members.iter().map(|(_, member)| member.advertisement().hang_timeout);
        Conditions {
            // During a change of the configuration, another node can be more patient than this one.
            timing: Timing {
                hang_timeout: hang_timeouts.fold(node.timing.hang_timeout, Ord::max),
                ..node.timing
            },
            packet_loss: node.packet_loss(self.now),
            members_missing: self.members.alive(self.now).count() < node.settings.expected_peers,
            holder_may_be_unknown: node.readiness.has_just_started(self.now)
                || node.stalled_at.is_some_and(|at| self.now.since(at) < node.timing.longest_lease()),
            better_candidates: self.better_candidates(),
            acquisition_time: node.acquisition_time,
            new_hold: node.new_hold,
        }
    }

    /// Whether a better candidate is about to acquire the VIP, or probes an address that still answers.
    pub(super) fn is_better_busy(&self) -> bool {
        self.members.candidates(self.vip, self.now).any(|other @ (_, member, advertised)| {
            (advertised.acquiring || advertised.address_answered && member.is_alive(self.now))
                && self.is_better(&other)
        })
    }

    /// Whether a better node, or one that this node doesn't know yet, starts together with this one.
    pub(super) fn has_better_starting_node(&self) -> bool {
        self.context.node.readiness.has_just_started(self.now)
            && (self.members.starting(self.vip, self.now).any(|other| self.is_better(&other))
                || self.members.has_unseen_node(self.context.me, self.now))
    }

    pub(super) fn other_claims(&self) -> OtherClaims {
        let mut claims = OtherClaims::default();
        for (id, member) in self.members.responsive(self.now) {
            if let Some(advertised) = member.advertised(self.vip).filter(|vip| vip.acquiring) {
                let is_better = self.is_better(&(id, member, advertised));
                claims.by_better |= is_better;
                claims.by_worse |= !is_better;
            }
        }
        claims
    }

    /// Of the machines that probe the address, those that go before this node. The rank decides between members that exchange
    /// messages, so they don't count here.
    pub(super) fn competitors(&self, senders: &[Mac]) -> Vec<Mac> {
        let is_member = |mac: Mac| self.members.is_connected_mac(self.vip, mac, self.now);
        senders.iter().copied().filter(|mac| *mac < self.own.mac && !is_member(*mac)).collect()
    }

    /// Which node keeps the VIP when `other` holds it as well: the one with the higher priority (RFC 9568 section 6.4.3), unless it
    /// may not replace a living holder. `held_for` is the age of this node's hold.
    pub(super) fn contest(&self, other: &Member, held_for: Duration) -> Contest {
        let Some(advertised) = other.advertised(self.vip) else { return Contest::Won };
        let other_held_for = advertised.held_for + self.now.since(other.advertised_at());
        if (self.own.priority(), self.own_address()) > (advertised.effective_priority, other.address()) {
            let is_younger = other_held_for > held_for + SENIORITY;
            if is_younger && !self.own.preempts(self.context) { Contest::Lost } else { Contest::Won }
        } else {
            // Half the difference, so that this node never gives up while the other one does. A holder that reports the conflict
            // has decided to stay.
            let is_older = held_for > other_held_for + SENIORITY / 2;
            if is_older && !advertised.conflict { Contest::Open } else { Contest::Lost }
        }
    }

    /// A second holder that this node doesn't receive. A member that receives both holders reports it as the better one.
    pub(super) fn unreachable_holder(&self, last_backup_sequence: u64) -> Option<MemberId> {
        self.members.alive(self.now).find_map(|(_, member)| {
            // Measured from now, a report could be too old for most of each interval.
            let reported_at = member.advertised_at();
            let holder = self.members.holder_reported_by(member, self.vip, self.context.me, reported_at)?;
            // A member that doesn't know yet that this node holds the VIP hasn't compared the two.
            let sequence = member.recent_sequence_of(self.context.me, reported_at)?;
            (sequence > last_backup_sequence).then_some(holder)
        })
    }
}
