//! The decisions of one node: which VIPs it holds, which backends it uses, and what it sends to the other nodes.
//!
//! The core is pure: it uses `std` alone, and no clock, socket, thread, randomness or logging. The driver passes inputs
//! to [`Core::handle`], carries out the outputs that [`Core::poll_output`] returns, and sends [`Input::Deadline`] at
//! [`Core::next_deadline`]. The same inputs at the same times give the same outputs, so that tests can simulate thousands
//! of clusters per second.
//!
//! [`Core::handle`] first records what has happened. `Core::update` then derives all consequences, always in the same
//! order.
//!
//! # Terms
//!
//! * **Guard**: the privileged process on the same node that adds and removes the addresses of VIPs.
//! * **Hold**: a VIP on a node, with an end. The guard removes the addresses at the end unless the core renews the hold.
//!   Therefore a node whose daemon hangs loses its VIPs.
//! * **Term**: the number of a hold. Each new holder of a VIP uses a higher one.
//! * **Beacon**: an advertisement of a holder that is also sent by multicast on the VIPs' networks.
//! * **Fence**: a packet filter of the guard. It blocks the VIPs of a node that sends no beacons.
//! * **Grant**: a member's vote for a holder, for a limited time. Only needed with `quorum = "majority"`.
//!
//! # Modules
//!
//! | subject | modules |
//! |---|---|
//! | interface | `event` (inputs and outputs), `settings`, `transition` (what logs and metrics report) |
//! | who holds a VIP | `vip` (one state machine per VIP), `quorum` (votes), `timing` (leases, holds and fence) |
//! | the control loop | `pacing` (stalls, deadlines and the stop) |
//! | whether this node may hold VIPs | `readiness` |
//! | what this node reaches, compared with the others | `reach` |
//! | other nodes | `members`, `message`, `advertise`, `receive`, `reliable` (resignations that are sent until acknowledged) |
//! | backends and checks | `services` (results), `backends` (what follows from the results) |
//! | operators | `overrides` (drain, weights, moved VIPs), `reload` (a changed configuration), `saved` (state for a new daemon), `rehearsal` (who would hold a VIP) |

mod advertise;
mod backends;
mod connections;
mod event;
mod ids;
mod members;
mod message;
mod obstacle;
mod overrides;
pub mod pacing;
mod quorum;
mod reach;
mod readiness;
mod receive;
mod rehearsal;
mod reliable;
mod reload;
mod saved;
mod services;
mod settings;
mod time;
pub mod timing;
mod transition;
mod vip;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

pub use self::connections::Transfers;
pub use self::event::{Claimant, Input, LinkState, Output};
pub use self::ids::{BackendId, CheckId, MemberId, ServiceId, VipId};
pub use self::members::{Member, MemberState, Members, Views};
pub use self::message::{
    Advertisement, DelayedHandBack, Grant, Holder, Incarnation, LastSeen, Mac, Message, RequestedVip,
    Resignation, VipAdvertisement, VoteRequest,
};
pub use self::overrides::{
    AdminState, Override, OverrideKind, OverrideTarget, OverrideValue, Overrides, OverridesFull, Stamp,
};
pub use self::quorum::Quorum;
pub use self::rehearsal::Rehearsal;
pub use self::saved::SavedState;
pub use self::services::{
    AdminChange, Advice, Backend, Endpoint, Health, ResolvedAddress, Service, VerdictChange,
};
pub use self::settings::{
    BackendAddress, BackendSettings, CheckSettings, Placement, PreemptPolicy, ProbeMethod, ServiceSettings,
    Settings, Tracked, VipSettings, Weight,
};
pub use self::time::Time;
pub use self::transition::{Cause, Phases, Transition, Verdict, VipState};
pub use self::vip::candidacy::{Candidacy, CheckResult, Contribution};
pub use self::vip::{Damping, VipInstance};

use self::reach::Reach;
use self::readiness::Readiness;
use self::reliable::Outbox;
use self::timing::{acquisition_time, fence_time, guard_timeout};
use self::vip::ElectionContext;

/// The state of one node.
#[derive(Debug, Clone)]
pub struct Core {
    settings: Settings,
    /// The shortest advertisement interval of all VIPs.
    interval: Duration,
    /// The interval that this node's advertisements announce. Longer than `interval` for a backup in a large cluster.
    advertised_interval: Duration,
    members: Members,
    /// In the configuration's order, as are `reach` and `links`.
    vips: Vec<VipInstance>,
    /// What this node and the others reach for each VIP.
    reach: Vec<Reach>,
    /// Whether a VIP's interface can have it.
    links: Vec<LinkState>,
    /// The votes, if a majority has to agree.
    quorum: Option<Quorum>,
    overrides: Overrides,
    /// When the overrides have to be applied: at once after a change, or when one of them expires.
    apply_overrides_at: Option<Time>,
    /// What operators want of this node.
    admin_state: AdminState,
    services: Vec<Service>,
    checks: BTreeMap<CheckId, Health>,
    /// Tracked services and checks that a reload has added.
    added: Vec<Tracked>,
    readiness: Readiness,
    outbox: Outbox,
    outputs: VecDeque<Output>,
    /// The incarnation of this node's guard.
    guard: Incarnation,
    /// The number of the last advertisement.
    sequence: u64,
    /// The number of the last advertisement that went to all members.
    broadcast_sequence: u64,
    /// The number of the last resignation.
    last_resignation: u32,
    /// Counts the changes that status and metrics have to show.
    revision: u64,
    /// When the next regular advertisement is due.
    advertise_at: Time,
    /// An advertisement is due at once.
    advertise_now: bool,
    /// The fence needs a beacon as soon as one is allowed. With a long interval the next regular one would be too late.
    is_beacon_due: bool,
    /// When another node last advertised that it holds a VIP.
    holder_seen_at: Option<Time>,
    /// When the guard's holds have to be renewed.
    renew_holds_at: Time,
    /// When the fence was last opened, by a beacon or by a new hold.
    fence_opened_at: Time,
    /// When this node last released a VIP.
    released_at: Option<Time>,
    /// All messages that have arrived are handled.
    caught_up: bool,
    /// The node is stopping.
    leaving: bool,
}

impl Core {
    /// The state of a node that has just started.
    pub fn new(settings: Settings, now: Time) -> Self {
        let interval = settings.interval();
        let vip_ids = settings.vips.iter().map(|vip| vip.id);
        let checks = settings.checks.iter();
        Self {
            interval,
            advertised_interval: interval,
            members: Members::default(),
            vips: settings.vips.iter().map(VipInstance::new).collect(),
            reach: vec![Reach::default(); settings.vips.len()],
            links: vec![LinkState::default(); settings.vips.len()],
            quorum: settings.majority_of.map(|nodes| Quorum::new(settings.me, nodes, vip_ids, interval, now)),
            overrides: Overrides::default(),
            apply_overrides_at: None,
            admin_state: AdminState::Ready,
            services: settings.services.iter().map(Service::new).collect(),
            checks: checks.map(|check| (check.id, Health::new(check.rise, check.fall))).collect(),
            added: Vec::new(),
            readiness: Readiness::new(settings.expected_peers, interval, settings.sync_timeout, now),
            outbox: Outbox::default(),
            outputs: VecDeque::new(),
            guard: Incarnation::default(),
            sequence: 0,
            broadcast_sequence: 0,
            last_resignation: 0,
            revision: 0,
            advertise_at: now,
            advertise_now: false,
            is_beacon_due: false,
            holder_seen_at: None,
            renew_holds_at: now,
            fence_opened_at: now,
            released_at: None,
            caught_up: false,
            leaving: false,
            settings,
        }
    }

    /// Handles an event. `now` never goes back.
    pub fn handle(&mut self, input: Input, now: Time) {
        self.handle_all([input], now);
    }

    /// Handles events that have arrived together, and derives their consequences once.
    pub fn handle_all(&mut self, inputs: impl IntoIterator<Item = Input>, now: Time) {
        inputs.into_iter().for_each(|input| self.record(input, now));
        self.update(now);
    }

    /// The driver sends a deadline after everything that has arrived before.
    fn record(&mut self, input: Input, now: Time) {
        self.caught_up = matches!(input, Input::Deadline);
        match input {
            Input::Received { from, address, incarnation, message } => {
                self.receive(from, address, incarnation, message, now);
            }
            Input::GuardResigned { of, resignation } => {
                self.receive_guard_resignation(of, resignation, now);
            }

            Input::Held { vip, until } => {
                self.with_vip(vip, now, |vip, context| vip.hold_confirmed(until, context));
            }
            Input::Released { vip } => self.with_vip(vip, now, VipInstance::release_confirmed),
            Input::HoldLost { vip, cause } => {
                self.with_vip(vip, now, |vip, context| vip.hold_lost(cause, context));
            }
            Input::AddressProbed { vip, competitors } => {
                self.with_vip(vip, now, |vip, context| vip.address_probed(&competitors, context));
            }
            Input::AddressAnswered { vip, mac, by_ip } => {
                self.with_vip(vip, now, |vip, context| vip.address_answered(mac, by_ip, context));
            }
            Input::Adopt(vip) => self.with_vip(vip, now, VipInstance::adopt),
            Input::Offer { vip, is_offered } => self.with_vip(vip, now, |vip, _| vip.is_offered = is_offered),
            Input::OwnAddress(address) => {
                self.settings.address = address;
                self.revision += 1;
                self.advertise_now = true;
            }
            Input::GuardIncarnation(guard) => (self.guard, self.advertise_now) = (guard, true),
            Input::FenceInstalled => self.is_beacon_due = true,
            Input::Stalled => {
                (0..self.vips.len()).for_each(|index| self.with_vip_at(index, now, VipInstance::stalled));
            }
            Input::Link { vip, state, mac } => self.record_link(vip, state, mac, now),
            Input::Neighbour { vip, address } => self.record_neighbour(vip, address),

            Input::Resolved { backend, name, addresses } => self.record_addresses(backend, &name, &addresses),
            Input::HealthChecked { backend, address, success } => {
                self.record_health_check(backend, address, success, now);
            }
            Input::Advised { backend, address, advice } => self.record_advice(backend, address, advice),
            Input::ConnectFailed { backend, address } => self.record_connect_failure(backend, address),
            Input::HealthViews { member, service, verdicts } => {
                self.record_health_views(member, service, &verdicts);
            }
            Input::Listening { service, listening } => {
                self.revision += 1;
                if let Some(service) = self.service_mut(service) {
                    service.set_listening(listening);
                }
            }
            Input::Draining { vip, draining } => self.record_draining(vip, draining),
            Input::Transfers(transfers) => self.readiness.transfers.record(transfers, now),
            Input::Connections { service, active } => {
                if let Some(service) = self.service_mut(service) {
                    service.set_connections(active);
                }
            }
            Input::CommandChecked { check, success } => self.record_check(check, success, None),
            Input::FileChecked { check, number } => self.record_check(check, number == 0, Some(number)),

            Input::Override { target, entry } => {
                if self.overrides.apply(target.clone(), entry) == Ok(true) {
                    self.apply_overrides_at = Some(now);
                    self.outputs.push_back(Output::OverrideChanged { target, entry });
                }
            }
            Input::Synced => self.readiness.set_synced(),
            Input::Shutdown => self.leaving = true,
            Input::Deadline => {}
        }
    }

    /// The next action for the driver, if there is one.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// When [`Input::Deadline`] is due at the latest. Every input can change it.
    pub fn next_deadline(&self, now: Time) -> Time {
        let vips = (0..self.vips.len()).flat_map(|vip| {
            let decision = self.vips[vip].deadline(&self.election_context(vip, now));
            [decision, self.reach_deadline(vip)]
        });
        let others = [
            self.outbox.deadline(),
            self.readiness.deadline(),
            self.apply_overrides_at,
            self.slow_start_deadline(),
            self.quorum.as_ref().and_then(|quorum| quorum.request_due_at(now)),
        ];
        vips.chain(others).flatten().fold(self.advertise_at.min(self.renew_holds_at), Time::min)
    }

    /// Derives the consequences of everything that is known. Each step uses the results of the steps before it.
    fn update(&mut self, now: Time) {
        self.apply_overrides(now);
        self.continue_slow_starts(now);
        self.remove_expired_members(now);
        self.update_readiness(now);
        self.update_groups(now);
        for index in 0..self.vips.len() {
            self.update_reach(index, now);
            let candidacy = self.update_candidacy(index, now);
            self.with_vip_at(index, now, |vip, context| {
                vip.candidacy = candidacy;
                vip.update(context);
            });
        }
        self.request_votes(now);
        self.send_resignations(now);
        self.advertise_if_due(now);
    }

    fn remove_expired_members(&mut self, now: Time) {
        for (member, address) in self.members.remove_expired(now) {
            self.services.iter_mut().for_each(|service| service.remove_views(member));
            self.outputs.push_back(Output::MemberRemoved { member, address });
        }
    }

    /// Runs `step` on a VIP's state machine and carries out the actions that follow.
    fn with_vip(&mut self, vip: VipId, now: Time, step: impl FnOnce(&mut VipInstance, &ElectionContext<'_>)) {
        if let Some(index) = self.vip_index(vip) {
            self.with_vip_at(index, now, step);
        }
    }

    fn with_vip_at(
        &mut self,
        index: usize,
        now: Time,
        step: impl FnOnce(&mut VipInstance, &ElectionContext<'_>),
    ) {
        let rebalance_target = self.rebalance_target(index, now);
        // The context borrows the core, so the VIPs are taken out of it meanwhile.
        let mut vips = std::mem::take(&mut self.vips);
        let vip = &mut vips[index];
        let (news_before, was_holding) = (vip.urgent_news(), vip.is_holding());
        step(vip, &ElectionContext { rebalance_target, ..self.election_context(index, now) });
        if vip.urgent_news() != news_before {
            self.revision += 1;
            self.advertise_now = true;
        }
        if vip.is_holding() && !was_holding {
            self.fence_opened_at = now;
        }
        if let Some(hold) = vip.ended_hold.take() {
            self.released_at = Some(now);
            self.resign(vip.id(), hold.term, hold.successor, now);
        }
        for output in vip.outputs.drain(..) {
            // One reply has the state of all VIPs.
            if !matches!(output, Output::QueryPeer { .. }) || !self.outputs.contains(&output) {
                self.outputs.push_back(output);
            }
        }
        self.vips = vips;
    }

    fn election_context(&self, vip: usize, now: Time) -> ElectionContext<'_> {
        ElectionContext {
            now,
            me: self.settings.me,
            address: self.settings.address,
            members: &self.members,
            transfers: &self.readiness.transfers,
            interval: self.interval,
            acquisition_time: acquisition_time(self.settings.vips.len()),
            sequence: self.sequence,
            caught_up: self.caught_up,
            small_cluster_peers: self.settings.small_cluster_peers,
            obstacle: self.obstacle(vip, now),
            grants: self.grants(vip, now),
            pinned_to: self.overrides.pin(&self.settings.vips[vip].name, now),
            rebalance_target: None,
            priority_to_exceed: self.reach[vip].priority_to_exceed,
            reached_backends: self.count_reached_backends(vip),
            backends_reached_ago: self.backends_reached_ago(vip, now),
            neighbour: self.neighbour(vip),
            reaches_enough: self.reaches_enough(vip, now),
            connections: self.tracked_connections(vip),
            is_fenced: now >= self.fence_opened_at + self.fence_time(),
            members_missing: self.members.alive(now).count() < self.settings.expected_peers,
            just_started: self.readiness.has_just_started(now),
        }
    }

    fn vip_index(&self, id: VipId) -> Option<usize> {
        self.vips.iter().position(|vip| vip.id() == id)
    }
}

/// What the driver, status and tests read.
impl Core {
    /// Whether this node may hold VIPs: it can serve clients and isn't stopping.
    pub fn is_ready(&self) -> bool {
        self.readiness.obstacle().is_none() && !self.leaving
    }

    /// Whether the process can end: every VIP is released, and every resignation acknowledged.
    pub fn is_stopped(&self) -> bool {
        let holds_vip = self.vips.iter().any(|vip| vip.state() == VipState::Active);
        self.leaving && !holds_vip && self.outbox.is_empty()
    }

    /// The holder of a VIP, if this node knows one that may be alive.
    pub fn holder(&self, vip: VipId, now: Time) -> Option<MemberId> {
        let vip = self.vip(vip)?;
        if vip.state() == VipState::Active {
            return Some(self.settings.me);
        }
        let holder = self.members.holder(vip.id(), now)?;
        (self.members.get(holder)?.state(now) <= MemberState::Suspect).then_some(holder)
    }

    /// Why this node is no candidate for a VIP; `None` if it is one.
    pub fn obstacle_to(&self, vip: VipId, now: Time) -> Option<Cause> {
        let index = self.vip_index(vip)?;
        self.vips[index].obstacle(&self.election_context(index, now))
    }

    /// The other nodes.
    pub fn members(&self) -> &Members {
        &self.members
    }

    /// The VIPs, in the file's order.
    pub fn vips(&self) -> &[VipInstance] {
        &self.vips
    }

    /// A VIP.
    pub fn vip(&self, id: VipId) -> Option<&VipInstance> {
        self.vips.iter().find(|vip| vip.id() == id)
    }

    /// The checks.
    pub fn checks(&self) -> &BTreeMap<CheckId, Health> {
        &self.checks
    }

    /// The services, in the file's order.
    pub fn services(&self) -> &[Service] {
        &self.services
    }

    /// A service.
    pub fn service(&self, id: ServiceId) -> Option<&Service> {
        self.services.iter().find(|service| service.id() == id)
    }

    /// A backend, and its service.
    pub fn backend(&self, id: BackendId) -> Option<(&Service, &Backend)> {
        let backends = self
            .services
            .iter()
            .flat_map(|service| service.backends().iter().map(move |backend| (service, backend)));
        backends.into_iter().find(|(_, backend)| backend.id() == id)
    }

    /// The operator overrides.
    pub fn overrides(&self) -> &Overrides {
        &self.overrides
    }

    /// Changes whenever status or metrics have something new to show. Only changes that come with time alone are left
    /// out, for example that a silent member counts as dead.
    pub fn revision(&self) -> u64 {
        self.revision + self.members.revision()
    }

    /// The time between two advertisements of a holder.
    pub fn interval(&self) -> Duration {
        self.interval
    }

    /// How long the driver waits for an answer of the guard before it replaces the guard.
    pub fn guard_timeout(&self) -> Duration {
        guard_timeout(self.interval)
    }

    /// How long a beacon keeps the fence of a VIP open.
    pub fn fence_time(&self) -> Duration {
        fence_time(self.interval)
    }
}
