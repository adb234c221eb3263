//! The decisions of one node: which VIPs it holds, which backends it uses, and what it sends to the other nodes.
//!
//! The core is pure: it uses no clock, socket, thread, randomness or logging. The driver passes inputs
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
//! * **Ring**: the nodes that have connections of a VIP. Each passes the packets of other connections to the next one.
//! * **Grant**: a member's vote for a holder, for a limited time. Only needed with `quorum = "majority"`.
//!
//! # Modules
//!
//! | subject | modules |
//! |---|---|
//! | interface | `event` (inputs and outputs), `settings`, `transition` (what logs and metrics report) |
//! | who holds a VIP | `vip` (one record per VIP), `node` (what all VIPs share), `quorum` (votes), `timing` (leases, holds and fence) |
//! | the control loop | `pacing` (stalls, deadlines and the stop), `supervisor` (when the guard is replaced), `watch` (when the forwarder is), `notify` (when commands run) |
//! | the guard process | `guard` (a state machine of its own: addresses, fence and draining) |
//! | whether this node may hold VIPs | `readiness`, `connections` |
//! | other nodes | `members`, `message`, `advertise`, `receive`, `reliable` (resignations that are sent until acknowledged) |
//! | backends and checks | `services` |
//! | operators | `overrides` (drain, weights, moved VIPs), `saved` (state for a new daemon), `rehearsal` (who would hold a VIP) |

mod advertise;
mod connections;
mod event;
pub mod guard;
mod ids;
mod members;
mod message;
mod node;
pub mod notify;
mod overrides;
pub mod pacing;
mod quorum;
mod readiness;
mod receive;
mod rehearsal;
mod reliable;
mod saved;
mod services;
mod settings;
pub mod supervisor;
mod time;
pub mod timing;
mod transition;
mod vip;
pub mod watch;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

pub use self::connections::Transfers;
pub use self::event::{Claimant, Input, LinkState, Output};
pub use self::ids::{BackendId, CheckId, MemberId, ServiceId, VipId};
pub use self::members::{Member, MemberState, Members, Views};
pub use self::message::{
    Advertisement, DelayedHandBack, Grant, Holder, Incarnation, LastSeen, Mac, Message, PathFailure,
    RequestedVip, Resignation, VipAdvertisement, VoteRequest,
};
pub use self::overrides::{
    AdminState, Override, OverrideKind, OverrideTarget, OverrideValue, Overrides, OverridesFull, Stamp,
};
pub use self::quorum::Quorum;
pub use self::rehearsal::Rehearsal;
pub use self::saved::SavedState;
pub use self::services::{
    Advice, Backend, CheckResult, Endpoint, Health, ResolvedAddress, Service, VerdictChange,
};
pub use self::settings::{
    BackendAddress, BackendSettings, CheckSettings, Placement, PreemptPolicy, ProbeMethod, ServiceSettings,
    Settings, Tracked, VipSettings, Weight,
};
pub use self::time::Time;
pub use self::transition::{Cause, Phases, Transition, Verdict, VipState};
pub use self::vip::{Candidacy, Contribution, Damping, VipInstance};

use self::advertise::Advertiser;
use self::event::Effects;
use self::node::NodeState;
use self::reliable::Outbox;
use self::timing::Timing;
use self::vip::{ElectionContext, group, placement};

/// The state of one node.
#[derive(Debug, Clone)]
pub struct Core {
    node: NodeState,
    /// In the configuration's order.
    vips: Vec<VipInstance>,
    /// When the overrides have to be applied: at once after a change, or when one of them expires.
    apply_overrides_at: Option<Time>,
    advertiser: Advertiser,
    outbox: Outbox,
    effects: Effects,
}

impl Core {
    /// The state of a node that has just started.
    pub fn new(settings: Settings, now: Time) -> Self {
        let (node, vips) = NodeState::new(settings, now);
        Self {
            vips: vips.into_iter().map(|vip| VipInstance::new(vip, &node)).collect(),
            apply_overrides_at: None,
            advertiser: Advertiser::new(node.timing.interval, now),
            outbox: Outbox::default(),
            effects: Effects::default(),
            node,
        }
    }

    /// Applies new settings. The node and its kind of quorum have to be the same.
    ///
    /// VIPs keep their state, term and hold. The driver removes the addresses of VIPs that are gone.
    /// Services, backends and checks keep their state by id.
    /// New priorities, weights and preempt policies take effect as if they had always been set.
    /// The health of a backend with another address is unknown until the next check, like that of a new one.
    pub fn reload(&mut self, settings: Settings, now: Time) {
        let mut before: BTreeMap<_, _> = self.vips.drain(..).map(|vip| (vip.id(), vip)).collect();
        for settings in self.node.reload(settings, now) {
            self.vips.push(match before.remove(&settings.id) {
                Some(vip) => vip.reloaded(settings),
                None => VipInstance::new(settings, &self.node),
            });
        }
        for removed in before.into_keys() {
            self.node.members.forget_resignations(removed);
        }
        // There may be overrides for names that are new in this configuration.
        self.apply_overrides_at = Some(now);
        self.effects.publish_change();
        self.effects.push(Output::PoolsChanged);
        self.update(now);
    }

    /// Handles an event. `now` never goes back.
    pub fn handle(&mut self, input: Input, now: Time) {
        self.handle_all([input], now);
    }

    /// Handles events that have arrived together, and derives their consequences once.
    pub fn handle_all(&mut self, inputs: impl IntoIterator<Item = Input>, now: Time) {
        inputs.into_iter().for_each(|input| self.record(input, now));
        // The driver reports a stall in the middle of a round only with the next round.
        let is_overdue = pacing::is_stall(now.since(self.advertiser.deadline()), self.interval());
        if !is_overdue || self.node.caught_up {
            self.update(now);
        }
    }

    /// Passes an input to the part that it concerns.
    fn record(&mut self, input: Input, now: Time) {
        let Self { node, effects, .. } = self;
        // The driver reads everything that has arrived before it sends a deadline.
        node.caught_up = matches!(input, Input::Deadline);
        if node.caught_up {
            (node.caught_up_at, node.is_catching_up) = (now, false);
        }
        match input {
            Input::Received { from, address, incarnation, message, age } => {
                // A stall in the middle of a round shows only here.
                if pacing::is_stall(age, node.timing.interval) {
                    node.stalled_at = Some(now);
                }
                self.receive(from, address, incarnation, message, now - age, now);
            }
            Input::GuardResigned { of, resignation } => self.receive_guard_resignation(of, resignation, now),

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
            Input::Draining { vip, draining } => self.with_vip(vip, now, |vip, _| vip.is_draining = draining),
            Input::Reached { vip, is_reached } => {
                effects.revision += 1;
                self.with_vip(vip, now, |vip, _| vip.membership.is_reached = Some(is_reached));
            }
            Input::Neighbour { vip, address } => {
                self.with_vip(vip, now, |vip, _| vip.candidate.reach.record_neighbour(address, now));
            }
            Input::PathChecked { vip, view } => {
                self.with_vip(vip, now, |vip, _| vip.candidate.path.view = view);
            }
            Input::ProxyFull(is_full) => node.is_proxy_full = is_full,
            Input::DefaultRoutes(count) => node.default_routes = count,
            Input::PortsChecked(ports) => {
                if std::mem::replace(&mut node.checked_ports, ports) != ports {
                    effects.publish_change();
                }
            }
            Input::Link { vip, state, mac } => self.record_link(vip, state, mac, now),
            Input::Stalled(late) => {
                (node.is_catching_up, node.stalled_at) = (true, Some(now));
                for index in 0..self.vips.len() {
                    self.with_vip_at(index, now, |vip, context| vip.stalled(late, context));
                }
            }
            Input::OwnAddress(address) => {
                node.settings.address = address;
                effects.publish_change();
            }
            Input::GuardIncarnation(guard) => (self.advertiser.guard, effects.advertise_now) = (guard, true),
            Input::GuardRuns(runs) => (node.guard_runs, effects.advertise_now) = (runs, true),
            Input::FenceInstalled => {
                let hold_ends = self.vips.iter().filter_map(VipInstance::hold_until);
                node.fence_closes_at = hold_ends.fold(node.fence_closes_at, Time::min);
                self.advertiser.is_beacon_due = true;
            }

            Input::Resolved { backend, name, addresses } => {
                node.services.record_addresses(backend, &name, &addresses, effects);
            }
            Input::HealthChecked { backend, address, success } => {
                node.services.record_health_check(backend, address, success, now, effects);
                self.effects.advertise_now |= success && self.is_lost_by_holder(backend, now);
            }
            Input::Advised { backend, address, advice } => {
                node.services.record_advice(backend, address, advice, effects);
            }
            Input::ConnectFailed { backend, address } => node.services.eject(backend, address, effects),
            Input::HealthViews { member, service, verdicts } => {
                node.services.record_views(member, service, &verdicts, effects);
            }
            Input::Listening { service, listening } => {
                effects.revision += 1;
                if let Some(service) = node.services.get_mut(service) {
                    service.set_listening(listening);
                }
            }
            Input::Connections { service, active } => {
                if let Some(service) = node.services.get_mut(service) {
                    service.connections = active;
                }
            }
            Input::Transfers(transfers) => node.transfers.record(transfers, now),
            Input::CommandChecked { check, success } => {
                node.services.record_check(check, success, None, effects);
            }
            Input::FileChecked { check, number } => {
                node.services.record_check(check, number == 0, Some(number), effects);
            }

            Input::Override { target, entry } => {
                if node.overrides.apply(target, entry) == Ok(true) {
                    self.apply_overrides_at = Some(now);
                    effects.push(Output::OverrideChanged { entry });
                }
            }
            Input::Synced => node.readiness.set_synced(),
            Input::Shutdown => node.leaving = true,
            Input::Deadline => {}
        }
    }

    fn record_link(&mut self, vip: VipId, state: LinkState, mac: Mac, now: Time) {
        let Some(index) = self.vip_index(vip) else { return };
        let any_link = |vips: &[VipInstance]| vips.iter().any(|vip| vip.link().obstacle().is_none());
        let (had_link, before) = (any_link(&self.vips), self.vips[index].link());
        self.vips[index].candidate.link = Some(state);
        self.vips[index].candidate.mac = mac;
        self.effects.publish_change();
        if before == state {
            return;
        }
        let services = &mut self.node.services;
        if had_link && any_link(&self.vips) {
            // During a round the node isn't ready anyway: it has just started, or all its links have returned together.
            if before.obstacle().is_some() && services.is_round_complete() {
                self.vips[index].candidate.reach.suspect_loss(now);
            }
            // The VIPs on other interfaces stay. Backends that this node no longer reaches are soon known.
            services.check_now(|_| true, &mut self.effects);
        } else {
            // The earlier results say nothing about the backends that this node reaches now.
            services.start_round(&mut self.effects);
        }
    }

    /// The next action for the driver, if there is one.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.effects.outputs.pop_front()
    }

    /// An advertisement for a node that has just appeared. The driver sends it at once.
    pub fn introduce(&mut self, now: Time) -> Advertisement {
        self.advertiser.broadcast(&mut self.node, &self.vips, now)
    }

    /// When [`Input::Deadline`] is due at the latest. Every input can change it.
    pub fn next_deadline(&self, now: Time) -> Time {
        if self.node.is_catching_up {
            return now;
        }
        let context = ElectionContext::new(&self.node, now);
        let vips = self.vips.iter().map(|vip| vip.deadline(&context));
        let others = [
            self.outbox.deadline(),
            self.node.readiness.deadline(),
            self.apply_overrides_at,
            self.node.services.slow_start_deadline(),
            self.quorum().and_then(|quorum| quorum.request_due_at(now)),
        ];
        vips.chain(others).flatten().fold(self.advertiser.deadline(), Time::min)
    }

    /// Derives the consequences of everything that is known. Each step uses the results of the steps before it.
    fn update(&mut self, now: Time) {
        if self.node.is_catching_up {
            return;
        }
        self.apply_overrides(now);
        self.node.update(now, &mut self.effects);
        group::update(&mut self.vips, &ElectionContext::new(&self.node, now));
        for index in 0..self.vips.len() {
            let rebalance_target = placement::rebalance_target(&self.vips, index, &self.node, now);
            self.with_vip_at(index, now, |vip, context| {
                vip.update(&ElectionContext { rebalance_target, ..*context });
                vip.update_ring(context);
            });
        }
        self.request_votes(now);
        self.send_resignations(now);
        self.advertiser.update(&mut self.node, &self.vips, now, &mut self.effects);
    }

    /// Applies the operator overrides to this node, its VIPs and its backends, if one of them is new or has expired.
    fn apply_overrides(&mut self, now: Time) {
        if self.apply_overrides_at.is_none_or(|at| now < at) {
            return;
        }
        let NodeState { overrides, admin_state, services, settings, .. } = &mut self.node;
        self.apply_overrides_at = overrides.deadline(now);
        *admin_state = overrides.node(&settings.name, now);
        services.apply_overrides(overrides, now, &mut self.effects);
        for vip in &mut self.vips {
            vip.candidate.moved_to = overrides.pin(vip.name(), now);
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
        let vip = &mut self.vips[index];
        let (summary, was_holding) = (vip.advertised_summary(), vip.is_holding());
        step(vip, &ElectionContext::new(&self.node, now));
        if vip.advertised_summary() != summary {
            self.effects.publish_change();
        }
        let new_hold_end = vip.hold_until().filter(|_| !was_holding);
        for output in vip.outputs.drain(..) {
            // One reply has the state of all VIPs.
            let is_query = matches!(output, Output::Send { message: Message::Query, .. });
            if !is_query || !self.effects.outputs.contains(&output) {
                self.effects.push(output);
            }
        }
        if let Some(resignation) = vip.resignation.take() {
            self.node.record_release(resignation, now);
            self.outbox.broadcast(resignation, &self.node.members, now);
        }
        if let Some(end) = new_hold_end {
            // The guard has opened the fence of this VIP for the length of its hold.
            let holds_others = self.vips.iter().filter(|vip| vip.is_holding()).nth(1).is_some();
            self.node.fence_closes_at = if holds_others { self.node.fence_closes_at.min(end) } else { end };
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
        self.node.is_ready()
    }

    /// Whether the process can end: every VIP is released, and every resignation acknowledged.
    pub fn is_stopped(&self) -> bool {
        let holds_vip = self.vips.iter().any(|vip| vip.state() == VipState::Active);
        self.node.leaving && !holds_vip && self.outbox.is_empty()
    }

    /// Whether the driver sends a beacon with the advertisement that it sends now.
    pub fn take_beacon(&mut self, now: Time) -> bool {
        self.advertiser.take_beacon(&mut self.node, &self.vips, now)
    }

    /// The holder of a VIP, if this node knows one that may be alive.
    pub fn holder(&self, vip: VipId, now: Time) -> Option<MemberId> {
        self.vip(vip)?.holder(&ElectionContext::new(&self.node, now))
    }

    /// Why this node is no candidate for a VIP; `None` if it is one.
    pub fn obstacle_to(&self, vip: VipId, now: Time) -> Option<Cause> {
        self.advertised(vip, now)?.obstacle
    }

    /// Whether this node can have only some of a VIP's addresses.
    pub fn is_partial(&self, vip: VipId) -> bool {
        self.vip(vip).is_some_and(|vip| vip.link() == LinkState::Partial)
    }

    /// Whether this node would take a VIP over, but another machine still answers for the address.
    pub fn is_address_answered(&self, vip: VipId, now: Time) -> bool {
        self.advertised(vip, now).is_some_and(|vip| vip.address_answered)
    }

    /// The hold of a VIP whose path this node has to check. `None` if other nodes do that, or no other node holds the VIP.
    pub fn hold_to_check(&self, vip: VipId, now: Time) -> Option<Holder> {
        self.vip(vip)?.hold_to_check(&ElectionContext::new(&self.node, now))
    }

    /// The member whose ports this node has to check, and its address: the next one by id among those that could hold a VIP.
    /// `None` if that one is no backup, because the checks through its VIPs cover it. Those through a router don't cover each node.
    pub fn ports_to_check(&self, now: Time) -> Option<(MemberId, IpAddr)> {
        let NodeState { members, settings, .. } = &self.node;
        let states = |member: &Member| {
            member.advertisement().vips.iter().map(|vip| vip.state).collect::<BTreeSet<_>>()
        };
        self.vips.iter().find(|vip| vip.state() != VipState::Initialize)?;
        let ring =
            members.responsive(now).filter(|(_, member)| states(member).last() > Some(&VipState::Initialize));
        let (id, next) = ring.min_by_key(|(id, _)| id.0.wrapping_sub(settings.me.0))?;
        let is_uncovered = states(next).contains(&VipState::Backup)
            || self.vips.iter().any(|vip| vip.settings().is_all_active);
        let is_checked = is_uncovered && next.advertisement().config == settings.config;
        is_checked.then(|| (id, next.address()))
    }

    /// The member that this node has to check through a VIP that all serve, or through the tunnel: the next one in the ring,
    /// if it could hold the VIP.
    pub fn next_to_check(&self, vip: VipId, now: Time) -> Option<MemberId> {
        // A node that the network cuts off from the ring would blame the next one.
        let own = self.vip(vip).filter(|own| !own.misses_spread_packets())?;
        let own = Some(own).filter(|own| own.settings().is_all_active || own.settings().is_routed)?;
        let mut candidates = self.members().holders_and_candidates(vip, now);
        let (id, next, _) = candidates.find(|(.., advertised)| Some(advertised.mac) == own.ring().next)?;
        (next.advertisement().config == self.node.settings.config).then_some(id)
    }

    /// Whether this node holds a VIP, and all path checks of it or of its group fail.
    pub fn fails_path_checks(&self, vip: VipId) -> bool {
        let leader =
            self.vip(vip).filter(|vip| vip.is_holding()).map(|own| own.settings().leader.unwrap_or(vip));
        leader.and_then(|leader| self.vip(leader)).is_some_and(VipInstance::fails_path_checks)
    }

    /// Whether a path check of any VIP fails, on any node.
    pub fn has_failed_path(&self) -> bool {
        self.vips.iter().any(|vip| {
            matches!(vip.candidate.path.view, Some((_, Verdict::Down)))
                || self.members().has_failed_path(vip.id())
        })
    }

    /// Whether the path checks of other nodes suggest a fault on this one.
    pub fn is_unreachable(&self, now: Time) -> bool {
        let is_suspected = |vip: &VipInstance| {
            vip.fails_path_checks() || vip.path_failure() == Some(PathFailure::Unresolved)
        };
        self.vips.iter().any(is_suspected)
            || self.node.verdict_on_ports(self.node.settings.me, now) == Some(Verdict::Down)
    }

    /// What this node's advertisements contain about a VIP.
    pub fn advertised(&self, vip: VipId, now: Time) -> Option<VipAdvertisement> {
        Some(self.vip(vip)?.advertisement(&ElectionContext::new(&self.node, now)))
    }

    /// What each tracked service and check contributes to this node's candidacy for a VIP, in the file's order.
    pub fn contributions(&self, vip: VipId) -> impl Iterator<Item = Contribution> {
        self.vip(vip).into_iter().flat_map(|vip| vip.candidate.contributions(&self.node.services, false))
    }

    /// The other nodes.
    pub fn members(&self) -> &Members {
        &self.node.members
    }

    /// The addresses of the nodes with which this one exchanges connections. A node that leaves still sends its last ones.
    pub fn replication_peers(&self, now: Time) -> BTreeSet<IpAddr> {
        let is_running = |member: &&Member| match member.state(now) {
            MemberState::Alive | MemberState::Suspect => true,
            MemberState::Left => now < member.suspect_at(),
            MemberState::Dead => false,
        };
        self.members().iter().map(|(_, member)| member).filter(is_running).map(Member::address).collect()
    }

    /// The votes, if a majority has to agree.
    pub fn quorum(&self) -> Option<&Quorum> {
        self.node.quorum.as_ref()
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
        &self.node.services.checks
    }

    /// The state of a check on this node.
    pub fn check_result(&self, id: CheckId) -> CheckResult {
        self.node.services.check_result(id)
    }

    /// The services, in the file's order.
    pub fn services(&self) -> &[Service] {
        &self.node.services.list
    }

    /// A service.
    pub fn service(&self, id: ServiceId) -> Option<&Service> {
        self.node.services.get(id)
    }

    /// A backend, and its service.
    pub fn backend(&self, id: BackendId) -> Option<(&Service, &Backend)> {
        self.services().iter().find_map(|service| Some((service, service.backend(id)?)))
    }

    /// The operator overrides.
    pub fn overrides(&self) -> &Overrides {
        &self.node.overrides
    }

    /// Changes whenever status or metrics have something new to show. Only changes that come with time alone are left
    /// out, for example that a silent member counts as dead.
    pub fn revision(&self) -> u64 {
        self.effects.revision + self.members().revision()
    }

    /// The time between two advertisements of a holder.
    pub fn interval(&self) -> Duration {
        self.node.timing.interval
    }

    /// How long holds, leases and the fence last.
    pub fn timing(&self) -> Timing {
        self.node.timing
    }
}

#[cfg(test)]
mod tests;
