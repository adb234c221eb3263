//! The state machine of one virtual IP (VIP): it decides whether this node holds the VIP.
//!
//! ```text
//!                       Initialize
//!                           | this node is eligible
//!                           v
//!      +---------------- Following
//!      |                    | the holder is silent for 1.5 advertisement intervals
//!      | the holder         v
//!      | resigned       Suspecting
//!      |<-------------------+
//!      v                    | the address is free
//! AwaitingTurn ---------> Claiming
//!      |     best           | all other nodes have answered, and none objects
//!      |     candidate      v
//!      +---------------> Acquiring
//!        named successor    | the guard has added the addresses
//!                           v
//!                        Holding
//!                           | a better node, a conflict, an expired hold, or not eligible any more
//!                           v
//!                       Releasing
//!                           | the guard has removed the addresses, and the resignation is sent
//!                           v
//!        AwaitingTurn, Following, Suspecting or Initialize
//! ```
//!
//! RFC 9568 calls the states from `Following` to `Acquiring` *backup*, and `Holding` and `Releasing` *active*.
//! [`VipState`] is this public view. Every backup state also has these transitions:
//!
//! * to `Initialize` when this node is not eligible any more,
//! * to `Following` when another node advertises that it holds the VIP,
//! * to `Suspecting` when no node acquires the VIP in time.
//!
//! | module | contents |
//! |---|---|
//! | `transitions` | what each state does after an event, and what it does when time passes |
//! | `vacancy` | the check whether the address of a silent holder is free |
//! | `acquire` | claim, votes, and the order to the guard to add the addresses |
//! | `candidacy` | this node's priority, and whether it is eligible |
//! | `ranking` | the order of the candidates, and the choice of a successor |
//! | `placement` | the distribution of VIPs over nodes of equal priority |
//! | `group` | VIPs that are held by the same node |
//! | `handback` | the delay of repeated hand-backs to the same node |

mod acquire;
pub(super) mod candidacy;
mod group;
mod handback;
pub(super) mod placement;
mod ranking;
mod saved;
#[cfg(test)]
mod tests;
mod transitions;
mod vacancy;

use std::net::IpAddr;
use std::time::Duration;

use super::connections::TransferWait;
use super::event::Output;
use super::ids::{MemberId, VipId};
use super::members::Members;
use super::message::{Mac, VipAdvertisement};
use super::quorum::{Grants, Intent};
use super::settings::{Placement, PreemptPolicy, ProbeMethod, VipSettings};
use super::time::Time;
use super::transition::{Cause, Phases, Transition, VipState};

use self::State::{Acquiring, AwaitingTurn, Claiming, Following, Holding, Initialize, Releasing, Suspecting};
use self::acquire::{Claim, Takeover, VoteAttempt};
use self::candidacy::{ADDRESS_OWNER, Candidacy};
pub use self::handback::Damping;
use self::vacancy::{Conditions, VacancyCheck};

/// A holder releases the VIP this long before its grants expire, so that it can still send its resignation.
const RELEASE_MARGIN: Duration = Duration::from_millis(20);

/// One VIP on this node.
#[derive(Debug, Clone)]
pub struct VipInstance {
    id: VipId,
    name: String,
    preempt_policy: PreemptPolicy,
    probe_method: ProbeMethod,
    /// The link-layer address of the VIP's interface on this node.
    pub(super) mac: Mac,
    /// The guard has reported the state of that interface.
    pub(super) is_link_known: bool,
    /// The term of the current hold, or the highest term that any node has advertised.
    term: u32,
    state: State,
    pub(super) candidacy: Candidacy,
    /// Since when this node has been a candidate.
    candidate_since: Time,
    /// The highest effective priority during the current hold.
    peak_priority: u8,
    damping: Damping,
    /// An operator gives the VIP to the next machine that announces its address.
    pub(super) is_offered: bool,
    group: group::Group,
    /// Clients are still connected through this node, although it has released the VIP.
    pub(super) is_draining: bool,
    /// When this node last ran late: the next messages that it reads may be old.
    stalled_at: Option<Time>,
    /// Until when this node isn't a candidate, and why: it could not keep the addresses.
    barred: Option<(Time, Cause)>,
    /// When other programs lately removed the address from this node.
    removals: Vec<Time>,
    /// Set while this node needs a majority's votes for the VIP and doesn't have them.
    vote_attempt: Option<VoteAttempt>,
    /// Actions for the driver. The core takes them after each call.
    pub(super) outputs: Vec<Output>,
    /// Set when the guard has removed the addresses. The core takes it and sends a resignation.
    pub(super) ended_hold: Option<EndedHold>,
}

/// The state of a VIP on this node. The module documentation shows the transitions.
#[derive(Debug, Clone)]
enum State {
    /// This node isn't a candidate: it is starting or stopping, or something that it needs is down.
    Initialize,
    /// Another node holds the VIP. Its silence counts as suspicious from `suspect_at` on.
    Following { holder: MemberId, suspect_at: Time },
    /// The holder is silent or unknown. This node checks whether the address is free.
    Suspecting(VacancyCheck),
    /// The holder resigned. This node acts at `turn_at`.
    AwaitingTurn { resigned_at: Time, turn_at: Time, turn: Turn },
    /// This node has advertised that it is about to acquire the VIP, and waits for the answers of the others.
    Claiming(Claim),
    /// The guard was asked to add the addresses, and has to answer before `give_up_at`.
    Acquiring { takeover: Takeover, decided_at: Time, give_up_at: Time },
    /// The guard holds the addresses, and removes them at `until` unless the hold is renewed.
    Holding {
        until: Time,
        /// The sequence number of this node's last advertisement as a backup.
        last_backup_sequence: u64,
    },
    /// The guard was asked to remove the addresses. The request is repeated at `repeat_at`.
    Releasing { successor: Option<MemberId>, cause: Cause, repeat_at: Time },
}

/// Which node acquires a VIP after a resignation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Turn {
    /// This node: the old holder named it as its successor.
    Successor,
    /// This node: it is the best candidate that it knows.
    BestCandidate,
    /// A better candidate. This node only acts if that one fails.
    Other,
}

/// A hold that has ended. The members have to receive a resignation.
#[derive(Debug, Clone, Copy)]
pub(super) struct EndedHold {
    pub(super) term: u32,
    pub(super) successor: Option<MemberId>,
}

/// Everything outside of a VIP's own state that its decisions depend on.
pub(super) struct ElectionContext<'a> {
    pub(super) now: Time,
    /// This node's id and address.
    pub(super) me: MemberId,
    pub(super) address: IpAddr,
    pub(super) members: &'a Members,
    pub(super) transfers: &'a TransferWait,
    /// The time between two advertisements.
    pub(super) interval: Duration,
    /// The sequence number of this node's last advertisement.
    pub(super) sequence: u64,
    /// All messages that have arrived are handled.
    pub(super) caught_up: bool,
    /// With more other nodes than this, backups advertise less often than once per interval.
    pub(super) small_cluster_peers: usize,
    /// Why this node can't hold any VIP, if so.
    pub(super) obstacle: Option<Cause>,
    /// The votes for this VIP, if a majority has to agree.
    pub(super) grants: Option<Grants>,
    /// The node on which operators want the VIP.
    pub(super) pinned_to: Option<MemberId>,
    /// The node that should receive the VIP so that equal nodes hold equally many.
    pub(super) rebalance_target: Option<MemberId>,
    /// Another node's effective priority has to be higher than this to get the VIP from this holder.
    pub(super) priority_to_exceed: u8,
    /// What this node reaches, for its advertisement.
    pub(super) reached_backends: u16,
    pub(super) backends_reached_ago: Option<Duration>,
    pub(super) neighbour: Option<IpAddr>,
    /// This node reaches everything that it needs to replace a living holder.
    pub(super) reaches_enough: bool,
    /// Open client connections to the services that the VIP tracks.
    pub(super) connections: u64,
    /// The fence blocks this node's VIPs, because the last beacon is too long ago.
    pub(super) is_fenced: bool,
    /// Fewer nodes are alive than the configuration names.
    pub(super) members_missing: bool,
    /// How long a node may need to acquire all VIPs.
    pub(super) acquisition_time: Duration,
    /// This node started so recently that others may be starting as well.
    pub(super) just_started: bool,
}

impl ElectionContext<'_> {
    /// Datagrams lost in one direction, per thousand.
    fn packet_loss(&self) -> u32 {
        let loss = self.members.packet_loss(self.now);
        // In a large cluster this node may skip intervals, which would look like loss in the reports of others.
        if self.members.alive_or_suspect(self.now).count() > self.small_cluster_peers {
            return loss;
        }
        loss.max(self.members.reported_packet_loss(self.me, self.interval, self.now))
    }
}

impl VipInstance {
    pub(super) fn new(settings: &VipSettings) -> Self {
        Self {
            id: settings.id,
            name: settings.name.clone(),
            preempt_policy: settings.preempt_policy,
            probe_method: settings.probe_method,
            mac: Mac::default(),
            is_link_known: false,
            term: 0,
            state: Initialize,
            candidacy: Candidacy { effective_priority: 1, eligible: false },
            candidate_since: Time::ZERO,
            peak_priority: 0,
            damping: Damping::default(),
            is_offered: false,
            group: group::Group::default(),
            is_draining: false,
            stalled_at: None,
            barred: None,
            removals: Vec::new(),
            vote_attempt: None,
            outputs: Vec::new(),
            ended_hold: None,
        }
    }

    /// Applies a new configuration. The state stays as it is.
    pub(super) fn reload(&mut self, settings: &VipSettings) {
        self.preempt_policy = settings.preempt_policy;
        self.probe_method = settings.probe_method;
        let check = match &mut self.state {
            Suspecting(check) => Some(check),
            Claiming(claim) => claim.check.as_mut(),
            _ => None,
        };
        if let Some(check) = check {
            check.set_method(settings.probe_method);
        }
    }

    /// The id, the same on every node.
    pub fn id(&self) -> VipId {
        self.id
    }

    /// The name, which operator overrides refer to.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The state as RFC 9568 names it.
    pub fn state(&self) -> VipState {
        match self.state {
            Initialize => VipState::Initialize,
            Following { .. } | Suspecting(_) | AwaitingTurn { .. } | Claiming(_) | Acquiring { .. } => {
                VipState::Backup
            }
            Holding { .. } | Releasing { .. } => VipState::Active,
        }
    }

    /// This node's priority and eligibility.
    pub fn candidacy(&self) -> Candidacy {
        self.candidacy
    }

    /// The term of the current hold, or the highest term that any node has advertised.
    pub fn term(&self) -> u32 {
        self.term
    }

    /// The delays of repeated hand-backs.
    pub fn damping(&self) -> &Damping {
        &self.damping
    }

    /// How a tie between nodes of the same priority is decided.
    pub fn placement(&self) -> Placement {
        self.preempt_policy.placement
    }

    /// When the guard removes the addresses unless the hold is renewed. `None` if this node doesn't hold the VIP, or
    /// is releasing it.
    pub fn hold_until(&self) -> Option<Time> {
        if let Holding { until, .. } = self.state { Some(until) } else { None }
    }

    /// Whether this node holds the VIP and isn't releasing it.
    pub(super) fn is_holding(&self) -> bool {
        self.hold_until().is_some()
    }

    /// Whether no other node waits for this node's advertisements: it follows a holder, or isn't a candidate.
    pub(super) fn is_passive(&self) -> bool {
        matches!(self.state, Initialize | Following { .. })
    }

    /// Whether this node is about to acquire the VIP. Other candidates wait for the outcome.
    pub(super) fn is_acquiring(&self) -> bool {
        match self.state {
            Claiming(_) | Acquiring { .. } => true,
            Suspecting(_) | AwaitingTurn { .. } => self.is_requesting_votes(),
            Initialize | Following { .. } | Holding { .. } | Releasing { .. } => false,
        }
    }

    /// Whether this node suspects that the holder is dead.
    fn suspects_holder(&self) -> bool {
        matches!(&self.state, Suspecting(check) if check.holder.is_some())
    }

    /// What this node needs a majority's grants for.
    pub(super) fn intent(&self) -> Intent {
        match self.state {
            Acquiring { .. } | Holding { .. } | Releasing { .. } => Intent::Hold,
            Suspecting(_) | AwaitingTurn { .. } if self.is_requesting_votes() => Intent::Acquire,
            Initialize | Following { .. } | Suspecting(_) | AwaitingTurn { .. } | Claiming(_) => Intent::None,
        }
    }

    /// The term for which this node needs the grants.
    pub(super) fn next_term(&self) -> u32 {
        match self.intent() {
            Intent::Acquire => self.term.saturating_add(1),
            Intent::None | Intent::Hold => self.term,
        }
    }

    /// This node's part of an advertisement.
    pub(super) fn advertisement(&self, context: &ElectionContext<'_>) -> VipAdvertisement {
        let (reported_holder, other_holders) = context.members.other_holders(self.id, context.now);
        let delay_is_over = context.now.since(self.candidate_since) >= self.preempt_policy.preempt_delay;
        let can_preempt = delay_is_over && context.reaches_enough;
        // The guard has removed the addresses, or does so before the advertisement arrives.
        let is_expired =
            matches!(self.state, Releasing { cause: Cause::HoldExpired | Cause::NoMajority, .. });
        VipAdvertisement {
            vip: self.id,
            state: if is_expired { VipState::Backup } else { self.state() },
            effective_priority: self.candidacy.effective_priority,
            preempt: self.preempt_policy.preempt && can_preempt
                || self.candidacy.effective_priority == ADDRESS_OWNER,
            term: self.term,
            mac: self.mac,
            suspects_holder: self.suspects_holder(),
            acquiring: self.is_acquiring(),
            pinned: self.pinned_to(context) == Some(context.me),
            reported_holder,
            address_answered: self.is_address_answered(context),
            conflict: other_holders + usize::from(self.is_holding()) > 1,
            reached_backends: context.reached_backends,
            backends_reached_ago: context.backends_reached_ago,
            neighbour: context.neighbour,
            draining: self.is_draining,
            obstacle: self.obstacle(context),
            delayed_hand_back: self.delayed_hand_back(context),
        }
    }

    /// Whether this node would take over, but another machine still answers for the address.
    pub(super) fn is_address_answered(&self, context: &ElectionContext<'_>) -> bool {
        matches!(&self.state, Suspecting(check) if check.is_answered(self.check_conditions(context)))
    }

    /// The parts of an advertisement that the other nodes have to receive at once when they change.
    pub(super) fn urgent_news(&self) -> impl PartialEq + use<> {
        (self.state(), self.candidacy, self.is_acquiring(), self.suspects_holder())
    }

    /// When [`VipInstance::update`] is due even if nothing happens.
    pub(super) fn deadline(&self, context: &ElectionContext<'_>) -> Option<Time> {
        match &self.state {
            Initialize => self.barred_at(context.now).map(|(until, _)| until),
            Following { suspect_at, .. } => Some(*suspect_at),
            Suspecting(check) => Some(check.deadline(self.check_conditions(context))),
            AwaitingTurn { turn_at, .. } => Some(*turn_at),
            Claiming(claim) => Some(claim.query_at),
            Acquiring { give_up_at, .. } => Some(*give_up_at),
            Holding { until, .. } => {
                let grants_end = context.grants.map(|grants| grants.until - RELEASE_MARGIN);
                Some(grants_end.map_or(*until, |end| end.min(*until)))
            }
            Releasing { repeat_at, .. } => Some(*repeat_at),
        }
    }

    /// Why this node can't hold the VIP, if so.
    pub(super) fn obstacle(&self, context: &ElectionContext<'_>) -> Option<Cause> {
        if context.obstacle.is_some() {
            context.obstacle
        } else if !self.candidacy.eligible {
            Some(Cause::Ineligible)
        } else {
            let barred = self.barred_at(context.now).map(|(_, cause)| cause);
            barred.or(self.group.has_obstacle.then_some(Cause::Group))
        }
    }

    /// Whether this node isn't a candidate for a while because it could not keep the addresses.
    pub fn is_barred(&self, now: Time) -> bool {
        self.barred_at(now).is_some()
    }

    fn barred_at(&self, now: Time) -> Option<(Time, Cause)> {
        self.barred.filter(|(until, _)| now < *until)
    }

    /// What the length of a vacancy check depends on.
    fn check_conditions(&self, context: &ElectionContext<'_>) -> Conditions {
        Conditions {
            packet_loss: context.packet_loss(),
            members_missing: context.members_missing,
            better_candidates: self.better_candidates(context),
            acquisition_time: context.acquisition_time,
        }
    }

    fn report_transition(&mut self, from: VipState, cause: Cause, phases: Option<Phases>, now: Time) {
        self.outputs.push(Output::Transition(Transition {
            vip: self.id,
            from,
            to: self.state(),
            cause,
            at: now,
            priority: self.candidacy.effective_priority,
            term: self.term,
            phases,
        }));
    }
}
