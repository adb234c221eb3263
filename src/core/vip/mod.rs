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
//! | `standing` | **why this node gets the VIP, or doesn't** |
//! | `ranking` | **which node goes first** |
//! | `transitions` | what each state does after an event, and what it does when time passes |
//! | `vacancy` | the check whether the address of a silent holder is free |
//! | `agreement` | claim or votes |
//! | `candidacy` | the weights of tracked services and checks |
//! | `reach` | what this node reaches, compared with the others |
//! | `path` | what follows when other nodes don't reach the services through the VIP |
//! | `ring` | the nodes that have connections, and those that get new ones |
//! | `placement` | the distribution of VIPs over nodes of equal priority |
//! | `group` | VIPs that are held by the same node |
//! | `handback` | the delay of repeated hand-backs to the same node |

mod agreement;
mod candidacy;
pub(super) mod group;
mod handback;
mod path;
pub(super) mod placement;
mod ranking;
mod reach;
mod ring;
mod standing;
#[cfg(test)]
mod tests;
mod transitions;
mod vacancy;

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::event::{LinkState, Output};
use super::guard::{Ring, Shares};
use super::ids::{MemberId, VipId};
use super::members::{Member, Members};
use super::message::{Holder, Mac, PathFailure, Resignation, VipAdvertisement};
use super::node::NodeState;
use super::quorum::Intent;
use super::settings::VipSettings;
use super::time::Time;
use super::transition::{Cause, VipState};

use self::State::{Acquiring, AwaitingTurn, Claiming, Following, Holding, Initialize, Releasing, Suspecting};
use self::agreement::{Agreement, Claim};
pub use self::candidacy::{Candidacy, Contribution};
pub use self::handback::Damping;
use self::path::Path;
pub(super) use self::ranking::Contest;
use self::ranking::{RELAY_TIME, Ranking, Turn};
use self::reach::Reach;
use self::ring::{Membership, Role};
use self::standing::Candidate;
use self::vacancy::VacancyCheck;

/// One VIP on this node.
#[derive(Debug, Clone)]
pub struct VipInstance {
    pub(super) candidate: Candidate,
    pub(super) agreement: Agreement,
    state: State,
    /// The term of the current hold, or the highest term that any node has advertised.
    term: u32,
    /// An operator gives the VIP to the next machine that announces its address.
    pub(super) is_offered: bool,
    /// Clients may be connected through this node, although it doesn't hold the VIP.
    pub(super) is_draining: bool,
    pub(super) membership: Membership,
    /// When the current hold began.
    held_since: Option<Time>,
    /// When the latest hold of any node began, as far as this node has followed it.
    latest_hold_began_at: Time,
    /// A node has held the VIP since this one became a candidate.
    has_had_holder: bool,
    /// When the last hold ended.
    resigned_at: Option<Time>,
    /// Since when this holder knows of a second one.
    contested_since: Option<Time>,
    /// Actions for the driver. The core takes them after each call.
    pub(super) outputs: Vec<Output>,
    /// Set when the guard has removed the addresses. The core takes it, gives it its id, and sends it.
    pub(super) resignation: Option<Resignation>,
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
    Claiming(Claim, Takeover),
    /// The guard was asked to add the addresses, and can't do so any more at `give_up_at`.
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

/// Why this node acquires the VIP, and since when the VIP needs a new holder.
#[derive(Debug, Clone, Copy)]
struct Takeover {
    cause: Cause,
    /// How long the loss of the old holder took to detect.
    detect: Duration,
    started_at: Time,
}

/// What a new daemon needs to continue with a VIP without a transition.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct SavedVip {
    term: u32,
    is_backup: bool,
    /// The fields of [`State::Holding`].
    hold: Option<(Time, u64)>,
    held_since: Option<Time>,
    is_draining: bool,
    membership: Membership,
    link: Option<LinkState>,
    mac: Mac,
    reach: Reach,
    path: Path,
    candidate_since: Time,
    peak_priority: u8,
    damping: Damping,
}

/// Everything outside of a VIP's own record that its decisions depend on.
pub(super) struct ElectionContext<'a> {
    pub(super) now: Time,
    pub(super) node: &'a NodeState,
    /// The parts of `node` that nearly every decision needs.
    pub(super) me: MemberId,
    pub(super) members: &'a Members,
    /// The node that should receive the VIP so that equal nodes hold equally many.
    pub(super) rebalance_target: Option<MemberId>,
}

impl<'a> ElectionContext<'a> {
    pub(super) fn new(node: &'a NodeState, now: Time) -> Self {
        Self { now, node, me: node.settings.me, members: &node.members, rebalance_target: None }
    }
}

impl VipInstance {
    pub(super) fn new(settings: VipSettings, node: &NodeState) -> Self {
        let by_majority = Agreement::Majority { vip: settings.id, attempt: None };
        Self {
            candidate: Candidate::new(settings),
            agreement: if node.quorum.is_some() { by_majority } else { Agreement::Claim },
            state: Initialize,
            term: 0,
            is_offered: false,
            is_draining: false,
            membership: Membership::default(),
            held_since: None,
            latest_hold_began_at: Time::ZERO,
            has_had_holder: false,
            resigned_at: None,
            contested_since: None,
            outputs: Vec::new(),
            resignation: None,
        }
    }

    /// Applies a new configuration. The state stays as it is.
    pub(super) fn reloaded(mut self, settings: VipSettings) -> Self {
        if let Suspecting(check) | Claiming(Claim { check: Some(check), .. }, _) = &mut self.state {
            check.set_method(settings.probe_method);
        }
        self.candidate.settings = settings;
        self.candidate.path.resolve();
        self
    }

    /// The state for a new daemon, right after the hold was renewed.
    pub(super) fn save(&self, context: &ElectionContext<'_>) -> SavedVip {
        let Candidate { link, mac, reach, path, since, peak_priority, damping, .. } = self.candidate.clone();
        let hold = match self.state {
            Holding { last_backup_sequence, .. } => {
                Some((self.agreement.hold_end(context.node.timing.hold(), context), last_backup_sequence))
            }
            _ => None,
        };
        let (term, is_draining, is_backup) = (self.term, self.is_draining, self.state() == VipState::Backup);
        SavedVip {
            term,
            is_backup,
            hold,
            held_since: self.held_since,
            is_draining,
            membership: self.membership.clone(),
            link,
            mac,
            reach,
            path,
            candidate_since: since,
            peak_priority,
            damping,
        }
    }

    pub(super) fn restore(&mut self, saved: SavedVip, context: &ElectionContext<'_>) {
        let own = &mut self.candidate;
        (own.link, own.mac, own.reach, own.path) = (saved.link, saved.mac, saved.reach, saved.path);
        (own.since, own.peak_priority, own.damping) =
            (saved.candidate_since, saved.peak_priority, saved.damping);
        (self.term, self.is_draining, self.held_since) = (saved.term, saved.is_draining, saved.held_since);
        self.membership = saved.membership;
        if let Some((until, last_backup_sequence)) = saved.hold {
            self.state = Holding { until, last_backup_sequence };
        } else if saved.is_backup {
            self.state = self.follow_or_suspect(context);
        }
    }

    pub(super) fn settings(&self) -> &VipSettings {
        &self.candidate.settings
    }

    /// The id, the same on every node.
    pub fn id(&self) -> VipId {
        self.settings().id
    }

    /// The name, which operator overrides refer to.
    pub fn name(&self) -> &str {
        &self.settings().name
    }

    /// Whether commands run after the VIP's transitions.
    pub fn has_notify(&self) -> bool {
        self.settings().has_notify
    }

    /// The state of the VIP's interface.
    pub fn link(&self) -> LinkState {
        self.candidate.link.unwrap_or_default()
    }

    /// The state as RFC 9568 names it.
    pub fn state(&self) -> VipState {
        match self.state {
            Initialize => VipState::Initialize,
            Following { .. } | Suspecting(_) | AwaitingTurn { .. } | Claiming(..) | Acquiring { .. } => {
                VipState::Backup
            }
            Holding { .. } | Releasing { .. } => VipState::Active,
        }
    }

    /// This node's priority and eligibility.
    pub fn candidacy(&self) -> Candidacy {
        self.candidate.standing.candidacy
    }

    /// The term of the current hold, or the highest term that any node has advertised.
    pub fn term(&self) -> u32 {
        self.term
    }

    /// Whether this node keeps the addresses although it doesn't hold the VIP, because all candidates serve it.
    pub fn keeps_addresses(&self) -> bool {
        self.settings().is_all_active && self.candidate.standing.obstacle.is_none()
    }

    /// This node's place in the ring.
    pub fn ring(&self) -> Ring {
        self.membership.ring
    }

    /// How the guard spreads new connections. `None` unless all candidates serve the VIP.
    pub fn shares(&self) -> Option<&Shares> {
        self.settings().is_all_active.then_some(&self.membership.shares)
    }

    /// The nodes that get new connections, this one included. Empty unless all candidates serve the VIP.
    pub fn serving_nodes(&self) -> &[MemberId] {
        &self.membership.serving
    }

    /// Whether this node gets no share, because the packets that the holder spreads don't arrive.
    pub fn misses_spread_packets(&self) -> bool {
        let is_checked = self.shares().is_some_and(|shares| shares.holder.is_some());
        is_checked && self.membership.is_reached == Some(false)
    }

    /// Whether this node gets no share, because it lacks a default route that another candidate has.
    pub fn lacks_default_route(&self) -> bool {
        self.membership.lacks_default_route
    }

    fn role(&self) -> Role {
        Role {
            mac: self.candidate.mac,
            holds: matches!(self.state, Acquiring { .. } | Holding { .. } | Releasing { .. }),
            is_draining: self.is_draining,
            is_candidate: self.candidate.standing.obstacle.is_none(),
        }
    }

    /// Follows the election, and the other members of the ring.
    pub(super) fn update_ring(&mut self, context: &ElectionContext<'_>) {
        let role = self.role();
        if self.settings().is_all_active && self.membership.take_request(role, context.now) {
            self.request_release(true);
        }
        let role = self.role();
        self.membership.update(&self.candidate.settings, role, context, &mut self.outputs);
    }

    /// Asks the guard to remove the addresses from the interface. With `planned`, connections continue.
    fn request_release(&mut self, planned: bool) {
        let planned = planned || self.keeps_addresses();
        // The driver reports that, too. Meanwhile the ring must not go past this node.
        self.is_draining |= planned && self.settings().is_all_active;
        self.outputs.push(Output::Release { vip: self.id(), planned });
    }

    fn is_in_ring(&self) -> bool {
        // An old holder that gets the VIP back has connections before it is known as the holder.
        let returns = matches!(self.state, Acquiring { decided_at, .. } if self.membership.has_joined_before(decided_at));
        returns || self.is_draining || self.settings().is_all_active && self.role().holds
    }

    /// The delays of repeated hand-backs.
    pub fn damping(&self) -> &Damping {
        &self.candidate.damping
    }

    /// Set if this node has handed the VIP over because it failed the path checks. It then doesn't take the VIP back by itself.
    /// If it has to hold the VIP again, the failure stays unresolved until a check succeeds.
    pub fn path_failure(&self) -> Option<PathFailure> {
        let path = &self.candidate.path;
        path.failure.or(path.awaits_success.then_some(PathFailure::Unresolved))
    }

    /// Whether this node holds the VIP, and all path checks of it fail.
    pub(super) fn fails_path_checks(&self) -> bool {
        self.candidate.path.fails_since.is_some()
    }

    /// Whether this node's packets to the VIP leave the machine: its kernel has the addresses neither for a hold nor for draining.
    pub fn is_elsewhere(&self) -> bool {
        matches!(self.state, Initialize | Following { .. } | Suspecting(_)) && !self.is_draining
    }

    /// The hold whose path this node checks, if it is one of the nodes that do.
    pub(super) fn hold_to_check(&self, context: &ElectionContext<'_>) -> Option<Holder> {
        let ElectionContext { now, members, node, .. } = *context;
        // Other obstacles are faults of this node, which would fail its checks, too.
        let is_working =
            matches!(self.candidate.standing.obstacle, None | Some(Cause::Drain | Cause::Ineligible));
        let id = members.holder(self.id(), now).filter(|_| is_working && node.is_ready())?;
        let holder = members.get(id).filter(|holder| holder.is_responsive(now))?;
        let advertised = holder.advertised(self.id())?;
        // The checks of an old holder leave through the ring.
        let precedes_holder = matches!(self.state, Initialize | Following { .. })
            && !self.settings().is_all_active
            && self.ring().next == Some(advertised.mac);
        let is_chosen = holder.advertisement().config == node.settings.config
            && (self.is_elsewhere() || precedes_holder)
            && self.ranking(context).checks_path(self.is_draining);
        is_chosen.then_some(Holder { member: id, term: advertised.term })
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

    /// Whether no other node waits for this node's advertisements: it follows a holder, waits for its turn to probe, or isn't a candidate.
    /// A ring of all nodes needs to know soon that one of them is dead.
    pub(super) fn is_passive(&self) -> bool {
        let is_waiting = matches!(&self.state, Initialize | Following { .. })
            || matches!(&self.state, Suspecting(check) if !check.is_probing());
        is_waiting && !(self.settings().is_all_active && self.is_draining)
    }

    /// Whether this node is about to acquire the VIP. Other candidates wait for the outcome.
    pub(super) fn is_acquiring(&self) -> bool {
        match self.state {
            Claiming(..) | Acquiring { .. } => true,
            Suspecting(_) | AwaitingTurn { .. } => self.agreement.is_requesting_votes(),
            Initialize | Following { .. } | Holding { .. } | Releasing { .. } => false,
        }
    }

    /// Whether this node claims the VIP, and a member's last advertisement doesn't show that it knows that.
    pub(super) fn has_claim_unknown_to(&self, member: &Member, me: MemberId) -> bool {
        matches!(&self.state, Claiming(claim, _) if !claim.is_known_to(member, me))
    }

    /// Whether this node probes the address, and another machine answers.
    fn is_address_answered(&self) -> bool {
        matches!(&self.state, Suspecting(check) if check.is_answered())
    }

    fn held_for(&self, now: Time) -> Duration {
        self.held_since.map_or(Duration::ZERO, |since| now.since(since))
    }

    /// What this node needs a majority's grants for.
    pub(super) fn intent(&self) -> Intent {
        match self.state {
            Acquiring { .. } | Holding { .. } | Releasing { .. } => Intent::Hold,
            Suspecting(_) | AwaitingTurn { .. } if self.agreement.is_requesting_votes() => Intent::Acquire,
            Initialize | Following { .. } | Suspecting(_) | AwaitingTurn { .. } | Claiming(..) => {
                Intent::None
            }
        }
    }

    /// The term for which this node needs the grants.
    pub(super) fn next_term(&self) -> u32 {
        match self.intent() {
            Intent::Acquire => self.term.saturating_add(1),
            Intent::None | Intent::Hold => self.term,
        }
    }

    /// Whether this node neither acquires nor releases the VIP.
    pub(super) fn is_at_rest(&self) -> bool {
        !self.is_acquiring() && !matches!(self.state, Releasing { .. })
    }

    /// Whether this node isn't a candidate for a while because it could not keep the addresses.
    pub fn is_barred(&self, now: Time) -> bool {
        self.candidate.barred_at(now).is_some()
    }

    /// The holder, if this node knows one that may be alive. One that was silent while another node took the VIP doesn't count.
    pub(super) fn holder(&self, context: &ElectionContext<'_>) -> Option<MemberId> {
        if self.state() == VipState::Active {
            return Some(context.me);
        }
        let id = context.members.present_holder(self.id(), context.now)?;
        let holder = context.members.get(id)?;
        (holder.is_alive(context.now) || holder.has_advertised_since(self.latest_hold_began_at)).then_some(id)
    }

    /// This node's part of an advertisement.
    pub(super) fn advertisement(&self, context: &ElectionContext<'_>) -> VipAdvertisement {
        let own = &self.candidate;
        let (reported_holder, other_holders) = context.members.other_holders(self.id(), context.now);
        // The guard has removed the addresses, or does so before the advertisement arrives.
        let is_expired =
            matches!(self.state, Releasing { cause: Cause::HoldExpired | Cause::NoMajority, .. })
                || self.hold_until().is_some_and(|until| context.now >= until);
        VipAdvertisement {
            vip: self.id(),
            state: if is_expired { VipState::Backup } else { self.state() },
            effective_priority: own.priority(),
            preempt: own.preempts(context),
            obstacle: own.standing.obstacle,
            term: self.term,
            mac: own.mac,
            held_for: self.held_for(context.now),
            acquiring: self.is_acquiring(),
            starting: context.node.readiness.is_starting(context.now),
            pinned: own.pinned_to() == Some(context.me),
            reported_holder,
            address_answered: self.is_address_answered(),
            conflict: other_holders + usize::from(self.is_holding()) > 1,
            reached_backends: reach::count_reached_backends(self.settings(), context),
            backends_reached_ago: reach::backends_reached_ago(self.settings(), context),
            neighbour: own.reach.neighbour,
            in_ring: self.is_in_ring(),
            serves: self.membership.serves,
            path: own.path.verdict_on(reported_holder),
            path_failure: own.path.failure,
            delayed_hand_back: if self.is_holding() { own.delayed_hand_back(context) } else { None },
        }
    }

    /// The parts of an advertisement that the other nodes have to receive at once when they change.
    pub(super) fn advertised_summary(&self) -> impl PartialEq + use<> {
        let has_neighbour = self.candidate.reach.neighbour.is_some();
        (
            self.state(),
            self.candidacy(),
            self.is_acquiring(),
            self.is_address_answered(),
            self.contested_since.is_some(),
            (self.is_in_ring(), self.membership.serves),
            has_neighbour,
            self.candidate.path.view,
            self.candidate.path.failure,
        )
    }

    /// When [`VipInstance::update`] is due even if nothing happens.
    pub(super) fn deadline(&self, context: &ElectionContext<'_>) -> Option<Time> {
        let of_state = match &self.state {
            Initialize => self.candidate.barred_at(context.now).map(|(until, _)| until),
            Following { suspect_at, .. } => Some(*suspect_at),
            Suspecting(check) => Some(check.deadline()),
            AwaitingTurn { turn_at, .. } => Some(*turn_at),
            Claiming(claim, _) => Some(claim.query_at),
            Acquiring { give_up_at, .. } => Some(*give_up_at),
            Holding { until, .. } => {
                let contest_ends_at = self.contest_ends_at(context);
                let path_due_at = self.candidate.path.due_at(self.settings()).filter(|at| context.now < *at);
                [Some(*until), self.agreement.release_at(context), contest_ends_at, path_due_at]
                    .into_iter()
                    .flatten()
                    .min()
            }
            Releasing { repeat_at, .. } => Some(*repeat_at),
        };
        of_state.into_iter().chain(self.candidate.reach.deadline()).chain(self.membership.deadline).min()
    }

    /// When this node may have to give up an open contest.
    fn contest_ends_at(&self, context: &ElectionContext<'_>) -> Option<Time> {
        let since = self.contested_since?;
        [RELAY_TIME, context.node.timing.interval]
            .into_iter()
            .map(|time| since + time)
            .find(|at| context.now < *at)
    }

    fn ranking<'a>(&'a self, context: &'a ElectionContext<'_>) -> Ranking<'a> {
        Ranking::new(&self.candidate, context)
    }
}
