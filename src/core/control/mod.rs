//! [`Core`], the state machine of one node. It passes each input to the part that it concerns, and
//! lets the parts decide once in each round of the control loop.
//!
//! The caller uses four kinds of methods, in this order in each round:
//!
//! 1. [`record`](Core::record) stores an input. [`reload`](Core::reload) stores new settings.
//! 2. [`decide`](Core::decide) derives the consequences of all inputs.
//! 3. [`poll_output`](Core::poll_output) returns what the caller has to do.
//! 4. [`next_deadline`](Core::next_deadline) says when the next round is due.
//!
//! [`observe`](Core::observe) describes all parts for reports. The control loop reads single parts,
//! such as [`vips`](Core::vips), which costs nothing.

mod advertise;
mod ideal_guard;
mod input;
pub mod notify;
mod observation;
mod receive;
mod rest;
pub mod round;
mod saved;
pub mod supervisor;

use std::collections::BTreeSet;

pub use self::ideal_guard::ideal_guard_reply;
pub use self::input::{GuardInput, Input, MemberGossip, PeerInput};
pub use self::observation::Observation;
pub use self::saved::SavedState;

use self::advertise::Advertiser;
use self::receive::Exchange;
use crate::connection_probes::ConnectionProbes;
use crate::limits::ConnectionLimits;
use crate::local::{NodeInput, NodeObservation, NodeState};
use crate::model::{
    Advertisement, BackendShares, CommandRefusal, EndpointId, MAX_CLUSTER_ADDRESSES,
    MAX_GROUP_ADDRESSES, Message, OverrideCommand, OverrideStamp, OverrideTarget, OverrideValue,
    Overrides, Settings, StoredOverrides, TargetedOverride, Time, VipState,
};
use crate::output::{Effects, Output};
use crate::overrides::OverrideSchedule;
use crate::path_check_plan::PathCheckPlan;
use crate::path_checks::PathCheckResults;
use crate::policy::SuccessionOrder;
use crate::services::{ObservedBackends, Services, check_min_backends};
use crate::vip::{Holders, Surroundings, VipInput, VipInstance, Vips};
use crate::waiting_clients::PeerConnectionLists;
use crate::writer::{self, WriterPlan, Writers};
use chinthe_election::members::{Member, Members, Roster};
use chinthe_election::quorum::Quorum;

/// The room that the queue of outputs keeps while it is empty.
const USUAL_OUTPUTS: usize = 256;

/// All state and decisions of one node.
#[derive(Debug, Clone)]
pub struct Core {
    /// What all VIPs share: settings, members, services, path checks.
    node: NodeState,
    pub(crate) vips: Vips,
    overrides: OverrideSchedule,
    writers: Writers,
    silent: BTreeSet<EndpointId>,
    path_plan: PathCheckPlan,
    limits: ConnectionLimits,
    probes: ConnectionProbes,
    advertiser: Advertiser,
    waiting_clients: PeerConnectionLists,
    effects: Effects,
    /// An input or a reload was recorded since the last decision, so the next one is due at once.
    has_news: bool,
    decided_at: Time,
}

impl Core {
    /// The state of a node that has just started.
    pub fn new(settings: Settings, now: Time) -> Self {
        let (mut node, vips) = NodeState::new(settings, now);
        let mut effects = Effects::default();
        let vips = Vips::new(vips, &mut Surroundings::new(&mut node, &mut effects, now));
        Self {
            vips,
            overrides: OverrideSchedule::default(),
            writers: Writers::default(),
            silent: BTreeSet::new(),
            path_plan: PathCheckPlan::default(),
            limits: ConnectionLimits::new(),
            probes: ConnectionProbes::default(),
            advertiser: Advertiser::new(node.timing.interval, now),
            waiting_clients: PeerConnectionLists::default(),
            node,
            effects,
            has_news: false,
            decided_at: now,
        }
    }

    /// Applies the overrides from the disk of a node that has just started. `wall_clock` is in
    /// milliseconds since the Unix epoch.
    pub fn load_overrides(&mut self, stored: StoredOverrides, now: Time, wall_clock: u64) {
        self.overrides.load(stored, &mut self.node, now, wall_clock);
        let around = &mut Surroundings::new(&mut self.node, &mut self.effects, now);
        self.overrides.apply_if_due(&mut self.vips, around);
    }

    /// Applies new settings. The node's identity and `cluster.quorum` have to be the same, and a
    /// changed list of voters has to pass [`check_change`](crate::KnownVoterLists::check_change).
    ///
    /// VIPs, services, backends and checks keep their state by id. The driver removes the addresses
    /// of VIPs that are gone. The health of a backend with another address is unknown until the next
    /// check, like that of a new one.
    pub fn reload(&mut self, settings: Settings, now: Time) {
        let vips = self.node.reload(settings, now);
        let around = &mut Surroundings::new(&mut self.node, &mut self.effects, now);
        self.vips.reload(vips, around);
        self.overrides.reload(&mut self.vips, around);
        self.limits.schedule_rebuild_of_accounts();
        self.effects.publish_change();
        self.effects.push(Output::PoolsChanged);
        self.has_news = true;
    }

    /// Records one input and decides at once. This is for callers that have no other input waiting,
    /// such as tests.
    pub fn handle(&mut self, input: Input, now: Time) {
        self.record(input, now);
        self.decide(now);
    }

    /// Stores an input in the part of the core that it concerns. Most consequences wait for
    /// [`decide`](Self::decide). `now` must not be earlier than in the previous call.
    pub fn record(&mut self, input: Input, now: Time) {
        self.has_news |= !self.confirms_renewal(&input);
        let Self { node, effects, .. } = self;
        match input {
            Input::Peer(input) => self.exchange(now).record(input),
            Input::Node(input) => {
                if input == NodeInput::Synced {
                    self.overrides.record_sync();
                }
                node.record(input, now, effects);
            }
            Input::Guard(input) => self.record_guard_input(input, now),
            Input::Vip(id, input) => {
                self.vips
                    .record(id, input, &mut Surroundings::new(node, effects, now));
            }
            Input::Health(input) => {
                if let Some((backend, run)) = input.as_check_run(now) {
                    self.limits.record_check(backend, &run);
                    self.writers.record_check(backend, &run, node);
                }
                node.services.record(input, now, effects);
            }
            Input::Path(input) => node.record_path_input(input, now, effects),
            Input::Writer(input) => self.writers.record(input, node),
            Input::Gossip {
                member,
                values,
                wall_clock,
            } => {
                node.record_gossip(member, values.admin, values.absent_nodes, wall_clock, now);
                self.overrides
                    .record_orphans_of(member, values.orphaned_overrides);
                (self.overrides).record_dead_addresses_of(member, values.dead_addresses);
            }
            Input::Command { target, entry } => {
                self.overrides.record_command(target, entry, node, effects);
            }
            Input::Override { target, entry } => {
                self.overrides.record(target, entry, node, effects);
            }
            Input::OverrideTable { history, stamps } => {
                (self.overrides).record_table(&history, &stamps, node, effects);
            }
            Input::BackendLoads(loads) => {
                self.limits.record_loads(&loads);
                node.services.record_waiting_clients(&loads, effects);
            }
            Input::Paused(late) => {
                effects.wake_all_vips();
                self.vips.record_pause(late, &node.context(now));
            }
        }
    }

    /// Whether an input only moves the end of a hold into the future, and so needs no decision.
    fn confirms_renewal(&self, input: &Input) -> bool {
        let Input::Vip(id, VipInput::Held { until }) = input else {
            return false;
        };
        let end = self.vips.get(*id).and_then(VipInstance::hold_expires_at);
        end.is_some_and(|end| end <= *until)
    }

    fn record_guard_input(&mut self, input: GuardInput, now: Time) {
        let Self {
            node,
            vips,
            advertiser,
            effects,
            ..
        } = self;
        match input {
            GuardInput::Incarnation(guard) => advertiser.record_guard(guard, effects),
            GuardInput::Runs(runs) => {
                node.record_guard_runs(runs, effects);
                if runs {
                    vips.record_guard_started(effects);
                }
            }
            GuardInput::FenceInstalled => {
                node.record_fence_installed(vips.iter().filter_map(VipInstance::hold_expires_at));
                advertiser.request_beacon();
            }
            GuardInput::RingRefused(is_refused) => vips.record_ring_refused(is_refused),
            GuardInput::ConnectionsListed(list) => {
                for (to, _) in node.members.alive_or_suspect(now) {
                    let message = Message::Connections(list.clone());
                    effects.push(Output::Send { to, message });
                }
                return;
            }
        }
        effects.wake_all_vips();
    }

    /// Derives the consequences of everything that is recorded, as of `now`.
    ///
    /// All messages and reports that had arrived by `now` have to be recorded (R1 of
    /// `PROTOCOL.md`). So the caller takes this time *before* it reads them, and it can be earlier
    /// than that of the last input.
    pub fn decide(&mut self, now: Time) {
        let previous = std::mem::replace(&mut self.decided_at, now);
        let Self {
            node,
            vips,
            overrides,
            effects,
            ..
        } = self;
        if node
            .next_deadline_for_all_vips(previous)
            .is_some_and(|at| now >= at)
        {
            effects.wake_all_vips();
        }
        // Whether an override still has a target depends on the roster.
        if node.update_roster(now, effects) {
            overrides.record_roster_change(node, vips, now);
        }
        let has_ended_override = overrides.end_orphans(&mut Surroundings::new(node, effects, now));
        overrides.forget_dead_addresses(&mut Surroundings::new(node, effects, now));
        overrides.apply_if_due(vips, &mut Surroundings::new(node, effects, now));
        // Overrides change the backends, and those decide whether this node is ready.
        node.update_services(now, effects);
        node.update_readiness(now, effects);
        self.writers
            .update(node, overrides.applications, now, effects);
        self.path_plan.update(node, vips, now, effects);
        // The VIPs read all of the above. Who holds them decides the shares of the limits.
        let has_decided = vips.decide(&mut Surroundings::new(node, effects, now));
        self.limits.update(node, vips, has_decided, now, effects);
        self.probes
            .update(vips, has_decided, &node.context(now), effects);
        // The messages carry the results.
        self.exchange(now).send_due_messages();
        self.reset_clients_of_dead_nodes(now);
        // All inputs are used up. Only an override that this decision has ended needs another one.
        self.has_news = has_ended_override;
    }

    fn exchange(&mut self, now: Time) -> Exchange<'_> {
        Exchange {
            around: Surroundings::new(&mut self.node, &mut self.effects, now),
            vips: &mut self.vips,
            advertiser: &mut self.advertiser,
            limits: &mut self.limits,
            probes: &mut self.probes,
            waiting_clients: &mut self.waiting_clients,
        }
    }

    /// Orders the guard to provoke TCP resets for the clients of dead nodes, at the VIPs that this
    /// node holds. A VIP is skipped while its ring may be incomplete,
    /// because the kernel then drops the clients' replies instead of resetting them.
    fn reset_clients_of_dead_nodes(&mut self, now: Time) {
        let resets = |id| {
            self.vips.get(id).is_some_and(|vip| {
                vip.is_holding() && !vip.place_in_packet_passing_ring().is_in_doubt
            })
        };
        for list in self
            .waiting_clients
            .take_clients_to_reset(&self.node.members, resets, now)
        {
            self.effects.push(Output::ResetClients(list));
        }
    }

    /// Returns what the daemon has to do with its guard now. The caller has handled all reports of
    /// the guard that had arrived by `read_at`.
    pub fn supervise_guard(
        &mut self,
        supervisor: &mut supervisor::Supervisor,
        read_at: Time,
        now: Time,
    ) -> Option<supervisor::SupervisorAction> {
        if self.vips.take_needs_new_guard() {
            supervisor.record_other_vips();
        }
        if supervisor.is_guard_up_to_date()
            && let Some(quorum) = &mut self.node.quorum
        {
            // The running guard has the current configuration, so it has removed the addresses that
            // a reload has dropped. Their votes can be given back.
            quorum.give_back_votes_of_removed_addresses();
        }
        if self.node.guard_runs && !supervisor.does_guard_run() {
            self.record(Input::Guard(GuardInput::Runs(false)), now);
        }
        for input in supervisor.holds_for_new_guard(&self.vips, now) {
            self.record(input, now);
        }
        supervisor.next_action(&self.vips, &self.node.fence, read_at, now)
    }

    /// Removes and returns the oldest queued action that the caller has to carry out, such as
    /// sending a message. `None` if the queue is empty.
    pub fn poll_output(&mut self) -> Option<Output> {
        let outputs = &mut self.effects.outputs;
        if outputs.is_empty() {
            // A sweep queues one output for each backend, which can take megabytes.
            outputs.shrink_to(USUAL_OUTPUTS);
        }
        outputs.pop_front()
    }

    /// Builds an advertisement to all members outside the regular schedule, for example for a node
    /// that has just appeared. The caller sends it at once.
    pub fn build_extra_advertisement(&mut self, now: Time) -> Advertisement {
        self.advertiser
            .next_broadcast(&mut self.node, &self.vips, now)
    }

    /// Returns whether the advertisement that leaves now also goes out as a beacon. Call this right
    /// before sending, because a process pause can void a planned beacon.
    pub fn confirm_beacon_may_be_sent(&mut self, now: Time) -> bool {
        self.advertiser
            .confirm_beacon_may_be_sent(&mut self.node, &self.vips, now)
    }

    /// When [`decide`](Self::decide) is due at the latest. Every input can change it.
    pub fn next_deadline(&self, now: Time) -> Time {
        if self.has_news {
            return now;
        }
        let deadlines = [
            self.vips.deadline(),
            self.node.next_deadline_for_all_vips(self.decided_at),
            self.node.readiness.deadline(),
            self.node.members.next_query_at(),
            self.overrides.deadline(),
            self.writers.deadline(),
            self.waiting_clients.deadline,
            self.limits.deadline(),
            self.probes.deadline(),
            self.node.services.next_slow_start_step_at(),
            self.quorum().and_then(|quorum| quorum.request_due_at(now)),
        ];
        deadlines
            .into_iter()
            .flatten()
            .fold(self.advertiser.deadline(), Time::min)
    }
}

/// The questions that need several parts.
impl Core {
    /// Describes all parts. That takes time for each backend, so the reports call it on a copy of
    /// the core, outside the control loop.
    pub fn observe(&self, now: Time) -> Observation {
        self.observe_again(now, &mut ObservedBackends::default())
    }

    /// The same, but it takes no time for the services that have not changed since `earlier`.
    pub fn observe_again(&self, now: Time, earlier: &mut ObservedBackends) -> Observation {
        let Self { node, vips, .. } = self;
        Observation {
            node: node.observe(),
            cluster: node.observe_cluster(now),
            vips: vips.observe(&self.order_of(|_| true, now), &node.context(now)),
            services: node
                .services
                .observe(node.settings.me, node.peers(now), earlier),
            checks: node.services.observe_checks(),
            paths: node.paths.observe(),
            limits: self.limits.observe(&node.services),
            overrides: self.overrides.observe(node, vips),
        }
    }

    /// Judges an operator's command. Returns the entries that the caller has to record as
    /// [`Input::Command`], in their order. `wall_clock` is in milliseconds since the Unix epoch.
    pub fn plan_command(
        &self,
        command: &OverrideCommand,
        now: Time,
        wall_clock: u64,
    ) -> Result<Vec<TargetedOverride>, CommandRefusal> {
        if command.is_switch() {
            return (self.writers).plan_switch(command, &self.node, now, wall_clock);
        }
        writer::check_drain(command, &self.node)?;
        let mut entries = command.plan(self.overrides(), self.settings(), now, wall_clock)?;
        let last = (entries.last()).map_or(wall_clock, |(_, entry)| entry.stamp.milliseconds);
        entries.extend(writer::end_stale_marks(
            command,
            &self.node,
            last.saturating_add(1),
        ));
        if command.values.contains(&OverrideValue::Registered(true)) {
            self.check_room_for_address(&command.target)?;
        }
        if command.takes_out() && !command.force {
            self.check_min_backends(command, now)?;
        }
        Ok(entries)
    }

    /// The choice of a writer that this node has to make, if there is one. `wall_clock` is in milliseconds
    /// since the Unix epoch.
    pub fn plan_writer(&self, now: Time, wall_clock: u64) -> Option<WriterPlan> {
        let mut plan = self.writers.plan(&self.node, now, wall_clock)?;
        // The rows that have come with the turn may make the choice needless. The next round shows that.
        if plan.needs_turn && self.overrides.has_unapplied_rows() {
            plan.entries.clear();
        }
        Some(plan)
    }

    /// If `stamp` is that of a choice by which this node admits no clients yet: the nodes for which it waits.
    pub fn nodes_awaited_for_writer(
        &self,
        stamp: OverrideStamp,
        now: Time,
    ) -> Option<Vec<&Member>> {
        self.writers.awaited(stamp, &self.node, now)
    }

    /// Takes the verdict of [`Silences`](crate::Silences) for the services whose backends are meant to reply.
    pub fn set_silent(&mut self, silent: BTreeSet<EndpointId>) {
        self.silent = silent;
    }

    /// Fails if a command would leave a service fewer usable servers than its `min_backends`.
    pub fn check_min_backends(
        &self,
        command: &OverrideCommand,
        now: Time,
    ) -> Result<(), CommandRefusal> {
        let holder_of = |vip: &VipInstance| self.holders().of(vip.id(), now);
        let holders: Vec<_> = self.vips.iter().filter_map(holder_of).collect();
        for settings in &self.settings().services {
            if let Some(service) = self.services().get(settings.id) {
                check_min_backends(
                    service,
                    settings.min_backends,
                    command,
                    &holders,
                    &self.silent,
                )?;
            }
        }
        Ok(())
    }

    fn check_room_for_address(&self, target: &OverrideTarget) -> Result<(), CommandRefusal> {
        let (mut of_group, mut all) = (0, 0);
        for service in self.services() {
            for backend in service.backends() {
                all += backend.endpoints().len();
                if target.names_backend(service.name(), backend.name()) {
                    if matches!(target, OverrideTarget::Address { address, .. } if backend.has_endpoint(Some(*address)))
                    {
                        return Ok(());
                    }
                    of_group = backend.endpoints().len();
                }
            }
        }
        if of_group >= MAX_GROUP_ADDRESSES {
            Err(CommandRefusal::GroupIsFull)
        } else if all >= MAX_CLUSTER_ADDRESSES {
            Err(CommandRefusal::TooManyAddresses)
        } else {
            Ok(())
        }
    }

    /// Which node holds each VIP.
    pub fn holders(&self) -> Holders<'_> {
        Holders {
            vips: &self.vips,
            members: &self.node.members,
        }
    }

    /// A snapshot that ranks the running nodes for each VIP, by their advertisements. It shows
    /// which node could take a VIP over, and whether an operator's move is possible.
    ///
    /// It leaves out a quiet member that answers no queries. That one can have died seconds ago.
    pub fn node_order(&self, now: Time) -> SuccessionOrder<'_> {
        self.order_of(|member| !member.is_quiet() || member.is_alive(now), now)
    }

    /// The order of this node and of the running members for which `counts` is true.
    fn order_of(&self, counts: impl Fn(&Member) -> bool, now: Time) -> SuccessionOrder<'_> {
        let mut own = self
            .advertiser
            .current_advertisement(&self.node, &self.vips, now);
        own.vips.sort_unstable_by_key(|vip| vip.vip);
        let others = self
            .members()
            .alive_or_suspect(now)
            .filter(|(_, member)| counts(member))
            .map(|(id, member)| (id, member.advertisement().clone()));
        let nodes = others.chain([(self.node.settings.me, own)]).collect();
        let addresses = self
            .members()
            .iter()
            .map(|(id, member)| (id, member.address()));
        let addresses = addresses.chain([(self.node.settings.me, self.node.settings.address)]);
        SuccessionOrder::new(
            nodes,
            addresses.collect(),
            self.vips.iter().map(VipInstance::settings),
        )
    }

    /// Whether a requested stop is complete, so that the process can end: every VIP is released,
    /// and the running members have acknowledged the resignations.
    pub fn is_stopped(&self) -> bool {
        let has_released = self
            .vips
            .iter()
            .all(|vip| vip.state() == VipState::Initialize);
        let mut recipients = self
            .vips
            .outbox
            .recipients()
            .filter_map(|id| self.members().get(id));
        let is_awaited = |member: &Member| member.is_alive_or_suspect(self.decided_at);
        self.node.stop.is_some() && has_released && !recipients.any(is_awaited)
    }

    /// A counter that increases whenever the state from which path checks are planned, or which
    /// gossip publishes, may have changed. It misses only changes that come with time alone, such
    /// as a silent member that counts as dead.
    pub fn revision(&self) -> u64 {
        self.effects.revision + self.members().revision()
    }
}

/// The parts that the control loop reads.
impl Core {
    /// Whether this node is ready, and its timers.
    pub fn node(&self) -> NodeObservation {
        self.node.observe()
    }

    /// The settings in force.
    pub fn settings(&self) -> &Settings {
        &self.node.settings
    }

    /// The VIPs.
    pub fn vips(&self) -> &Vips {
        &self.vips
    }

    /// The services with their backends, and the checks.
    pub fn services(&self) -> &Services {
        &self.node.services
    }

    /// The latest advertisements of the other nodes.
    pub fn members(&self) -> &Members {
        &self.node.members
    }

    /// The nodes that belong to the cluster, as of the last decision.
    pub fn roster(&self) -> &Roster {
        &self.node.roster
    }

    /// The state of the majority vote; `None` with `quorum = "none"`.
    pub fn quorum(&self) -> Option<&Quorum> {
        self.node.quorum.as_ref()
    }

    /// This node's path checks, with their latest results.
    pub fn path_checks(&self) -> &PathCheckResults {
        &self.node.paths
    }

    /// The overrides that operators have set on any node, such as the drain of a backend or the
    /// move of a VIP.
    pub fn overrides(&self) -> &Overrides {
        &self.node.overrides
    }

    /// The stamps of the operator overrides in force whose backend, VIP or node is
    /// unknown to this node. An override ends when that is so on all running nodes.
    pub fn orphaned_overrides(&self) -> BTreeSet<OverrideStamp> {
        self.overrides.orphans()
    }

    /// The stamps of the registered addresses that have been down here for their `forget_after`. An
    /// address is removed when that is so on all running nodes. `None` on a witness, which checks no backend.
    pub fn dead_addresses(&self) -> Option<BTreeSet<OverrideStamp>> {
        (!self.settings().witness).then(|| self.overrides.dead_addresses())
    }

    /// This node's share of each backend's cluster-wide `max_connections`.
    pub fn backend_shares(&self) -> &BackendShares {
        &self.limits.shares
    }
}

#[cfg(test)]
mod tests;
