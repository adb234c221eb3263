//! The control loop, also called the driver. It is the only caller of the core, the state machine
//! that makes all decisions without doing any I/O.
//!
//! ```text
//!   guard    ── reports ───┐                       ┌── orders ────> guard
//!   peers    ── messages ──┤                       ├── messages ──> peers
//!   gossip   ── values ────┼──> core ── outputs ───┼── pools ─────> proxy
//!   inbox    ── results ───┘     │                 └── orders ────> health checks
//!                                └── state ──> snapshots, log, metrics, gossip
//! ```
//!
//! [`ControlLoopRound`] defines the order of the steps in one round. This file only routes between
//! the core and the parts: guard, network, services, health, storage, adoption and report. A part reads single
//! parts of the core, and has those of these methods that it needs:
//!
//! | method | does |
//! |---|---|
//! | `handle_…report`, `poll` | takes an event, or does the work of a round; returns inputs for the core |
//! | `socket`, `deadline` | say when the loop has to wake for it |
//! | `problems` | lists what is wrong with it |
//! | `reload`, `save`, `restore` | follow a new configuration, or pass its state to a new daemon |
//!
//! `outputs.rs` routes the core's outputs. `commands.rs`, `reload.rs` and `upgrade/` have the procedures that involve several parts.

mod addresses;
mod client_orders;
mod commands;
pub(crate) mod confirmations;
pub(crate) mod health;
pub(crate) mod network;
mod outputs;
mod overrides;
mod own_address;
mod refusals;
mod reload;
pub(crate) mod silence;
mod sockets;
pub(crate) mod upgrade;

use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;
use std::{io, iter};

use self::confirmations::{PendingCommands, WaitingCommand};
use self::health::HealthThread;
use self::network::ClusterNetwork;
use self::upgrade::Inheritance;
use crate::adoption::KeepalivedAdoption;
use crate::background::inbox::{DriverInbox, DriverNotification};
use crate::guard_supervisor::GuardSupervisor;
use crate::services::Services;
use crate::services::decisions::Decisions;
use crate::setup::Node;
use crate::storage::Storage;
use crate::upgrade::{AdminListeners, IncomingConnections, ReplacedDaemon, UpgradeAttempt};
use crate::wall_clock::ClockStepWatch;
use chinthe_config::Failure;
use chinthe_core::guard::{ProbeTarget, Report, VipOrder, VipReport};
use chinthe_core::round::{ControlLoopRound, RoundStep};
use chinthe_core::supervisor::SupervisorAction;
use chinthe_core::{Core, Input, NodeInput, Output, ProbeMethod, Time};
use chinthe_privileged::clock;
use chinthe_privileged::launcher::Launcher;
use chinthe_proxy::Forwarded;
use chinthe_report::exchange::{connections, problems_of_tables, wall_clock_unix_ms};
use chinthe_report::reporter::{DecisionLog, Names, Published, Reporter, log_backup_change};
use chinthe_report::status::{Snapshot, VipFacts};
use chinthe_report::telemetry::Event;
use chinthe_wire::seal::Channel;

/// The maximum number of packets from the guard process that the control loop handles before it
/// turns to its other inputs.
const READ_LIMIT: usize = 256;
/// How often the daemon checks whether `SIGSTOP` has stopped the launcher, its parent process.
const LAUNCHER_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// How long a stopping node waits for gossip to inform all other nodes that it leaves the cluster.
const LEAVE_TIMEOUT: Duration = Duration::from_millis(300);

/// The daemon's control loop. It owns the core, which makes the decisions, and the components that
/// supply the core's inputs and carry out its outputs.
pub(super) struct Driver {
    pub(super) core: Core,
    pub(super) node: Node,
    pub(super) inbox: DriverInbox,
    pub(super) launcher: Arc<Launcher>,
    pub(super) guard: GuardSupervisor,
    pub(super) network: ClusterNetwork,
    pub(super) services: Services,
    pub(super) health: HealthThread,
    pub(super) silence: silence::SilentBackends,
    pub(super) storage: Storage,
    pub(super) commands: PendingCommands,
    pub(super) wall_clock: ClockStepWatch,
    pub(super) adoption: KeepalivedAdoption,
    pub(super) admin: AdminListeners,
    pub(super) report: Reporter,
    pub(super) decisions: DecisionLog,
    pub(super) upgrade: Option<UpgradeAttempt>,
    pub(super) check_launcher_at: Time,
    pub(super) round: ControlLoopRound,
    pub(super) stop: Option<ShutdownState>,
}

/// The sockets that a round has to read.
#[derive(Clone, Copy, Default)]
struct ReadySockets {
    inbox: bool,
    peers: bool,
    guard: bool,
    forwarder: bool,
}

/// Why the control loop has ended.
pub(super) enum DriverExit {
    /// The node has stopped. The `Failure` is the error that stopped it, and is `None` after an
    /// operator's stop.
    Stopped(Option<Failure>, Option<IncomingConnections>),
    /// A new daemon has taken over from this one.
    Replaced(Box<ReplacedDaemon>),
    /// This daemon has never begun its work: it was started for an upgrade but has not taken over,
    /// so the old daemon continues, or the rest of its start has failed.
    Unused,
}

/// The state of a node that is shutting down.
pub(super) struct ShutdownState {
    /// The error that forces the node to stop. `None` if an operator has stopped it.
    error: Option<Failure>,
    /// The VIPs are released, and the node still has to leave gossip.
    may_leave: bool,
    /// Keeps the tracing span `node.stop` open until the driver has ended.
    _span: tracing::Span,
}

impl Driver {
    /// Runs the control loop until the node stops or a new daemon replaces this one. In an upgrade,
    /// `inheritance` is set, and this daemon first takes over from the old one.
    pub(super) fn run_control_loop(mut self, inheritance: Option<Inheritance>) -> DriverExit {
        if let Err(error) = self.start(inheritance) {
            tracing::info!(%error, "the new daemon ends without having taken over");
            return DriverExit::Unused;
        }
        let mut ready = ReadySockets::default();
        loop {
            let has_left_gossip = self.stop.is_some() && self.network.gossip.has_left();
            match self.round.next_step(
                &mut self.core,
                &mut self.guard.supervisor,
                has_left_gossip,
                clock::now(),
            ) {
                RoundStep::Paused(late) => self.handle_pause(late),
                RoundStep::ReadGuard => {
                    // The result of the sleep is older than the round's time, so it won't do (R1).
                    ready = self.wait_for_sockets(Duration::ZERO);
                    if ready.guard {
                        self.read_guard_reports();
                    }
                }
                RoundStep::ReadPeers if ready.peers => self.read_peer_messages(),
                RoundStep::ReadPeers => {}
                RoundStep::ReadOthers => self.read_other_inputs(ready),
                RoundStep::Output(output) => outputs::carry_out(&mut self, output),
                RoundStep::SendOrders => self.send_orders(),
                RoundStep::Guard(action) => self.carry_out_supervisor_action(action),
                RoundStep::Report => {
                    self.do_work_that_can_wait();
                    if let Some(successor) = upgrade::continue_upgrade(&mut self) {
                        let replaced = upgrade::retire_old_daemon(self, successor);
                        return DriverExit::Replaced(Box::new(replaced));
                    }
                    self.release_held_commands();
                }
                RoundStep::CloseListeners => self.services.proxy.close_listeners(),
                RoundStep::LeaveGossip => {
                    self.stop.iter_mut().for_each(|stop| stop.may_leave = true);
                    self.leave_gossip_if_due();
                }
                RoundStep::Exit => return self.shut_down(),
                RoundStep::Sleep(deadline) => self.sleep_until(deadline),
            }
        }
    }

    /// Brings the parts into line with the core before the first round.
    fn start(&mut self, inheritance: Option<Inheritance>) -> io::Result<()> {
        // Record the inputs without carrying out the core's outputs: during an upgrade, the new
        // daemon must send nothing before it has the old daemon's state.
        for input in self
            .services
            .listening_state_changes(self.core.services(), &self.node)
        {
            self.record_input_in_core(input, clock::now());
        }
        if let Some(inheritance) = inheritance {
            upgrade::take_over_from_old_daemon(self, inheritance)?;
        }
        // Start storing events. After an upgrade this has no effect, because
        // `take_over_from_old_daemon` has already passed in the old daemon's events.
        self.report.events.inherit_events(String::new());
        self.storage.begin();
        self.services
            .update_backend_pools(self.core.services(), &self.node);
        self.network
            .update_peer_recipient_addresses(self.core.roster());
        self.send_peer_addresses_to_guard();
        self.carry_out_core_outputs();
        // Read the guard's reports that arrived during the start, because they don't wake the loop.
        self.read_guard_reports();
        self.network.update_link(&self.core, clock::now());
        self.publish_snapshot();
        self.admin.pause.send_replace(false);
        Ok(())
    }

    /// Tells the parts that this process hasn't run for a while.
    fn handle_pause(&mut self, late: Duration) {
        let now = self.round.woke_at();
        self.report
            .handle_pause(late, self.core.node().timing.hang_timeout, now);
        self.services.handle_pause(now);
    }

    fn read_other_inputs(&mut self, ready: ReadySockets) {
        self.guard.update_node_mac_addresses(self.core.members());
        if ready.inbox {
            self.inbox.clear_wakeup();
        }
        self.read_inbox();
        self.use_turn();
        self.poll_services();
        let inputs = self.network.poll(&self.core);
        self.handle_inputs(inputs);
        self.report.failovers.cluster_started = self.network.view.started();
        self.update_own_address();
    }

    /// Passes the decisions of this round to guard, peers and proxy.
    fn send_orders(&mut self) {
        self.carry_out_core_outputs();
        let loads = self
            .services
            .exchange_shares_and_loads(self.core.backend_shares());
        self.handle_inputs(loads);
        self.services
            .update_pools_if_due(self.core.services(), &self.node);
        let replies = (self.services).answer_writer_requests(self.core.services(), &self.node);
        self.handle_inputs(replies);
    }

    /// Nothing in here may delay a takeover, so it comes last in a round.
    fn do_work_that_can_wait(&mut self) {
        self.update_keepalived_adoption();
        self.health
            .repeat_due_notify_commands(self.core.node(), self.core.holders(), &self.node);
        self.send_due_diagnostic_orders_to_guard();
        self.store_overrides();
        let (proxy, directory) = (&self.services.proxy, self.network.view.directory());
        if let Some(values) = self.silence.update_if_due(proxy, directory, clock::now()) {
            self.network.gossip.publish(values);
            self.core
                .set_silent(self.silence.where_replies_are_due(&self.node.config));
        }
        self.publish_state_if_idle();
        self.answer_confirmed_commands();
        self.leave_gossip_if_due();
        self.report
            .systemd
            .signal_liveness(self.stop.is_some(), self.round.woke_at());
    }

    fn store_overrides(&mut self) {
        let now = clock::now();
        // The stored copies of timed overrides refer to the wall clock.
        if self.wall_clock.has_stepped(wall_clock_unix_ms(), now)
            && self.core.overrides().deadline(now).is_some()
        {
            self.storage.mark_overrides_outdated();
        }
        self.storage.store(self.core.overrides(), now);
    }

    fn sleep_until(&mut self, deadline: Time) {
        self.guard.send_orders();
        self.wait_for_input(
            self.services
                .deadline()
                .map_or(deadline, |at| at.min(deadline)),
        );
        self.block_while_launcher_is_stopped();
    }

    fn shut_down(mut self) -> DriverExit {
        self.guard.stop();
        self.services.forwarding.stop();
        self.services.proxy.close_listeners();
        // End the connections through the VIPs. Their drain time is over, or their packets now
        // reach another node.
        self.services
            .abandon_connections(None, &self.node.config.vip_addresses());
        // Stop counting the connections that the kernel forwards: other nodes continue them.
        self.services.proxy.set_forwarded(Forwarded::default());
        DriverExit::Stopped(
            self.stop.and_then(|stop| stop.error),
            self.services.incoming,
        )
    }

    fn wait_for_sockets(&self, timeout: Duration) -> ReadySockets {
        let [inbox, peers, guard, forwarder] = sockets::wait(
            [
                &mut iter::once(self.inbox.as_fd()),
                &mut self.network.peers.sockets(),
                &mut self.guard.socket().into_iter(),
                &mut self.services.forwarding.socket().into_iter(),
            ],
            timeout,
        );
        ReadySockets {
            inbox,
            peers,
            guard,
            forwarder,
        }
    }

    /// Waits until a round is needed. The guard's confirmation of a renewed hold needs none, and
    /// would double the rounds of a holder at rest. Nor does a datagram that is only passed to gossip.
    fn wait_for_input(&mut self, deadline: Time) {
        loop {
            let ready = self.wait_for_sockets(deadline.since(clock::now()));
            let may_rest = match (ready.inbox || ready.forwarder, ready.guard, ready.peers) {
                (false, true, false) => {
                    self.read_guard_reports() && {
                        let now = clock::now();
                        now < self.core.next_deadline(now)
                    }
                }
                (false, false, true) => self.network.pass_on_gossip(),
                _ => false,
            };
            if !may_rest || clock::now() >= deadline {
                break;
            }
        }
        let now = clock::now();
        if now >= deadline {
            self.report.measure_lateness(now.since(deadline));
        }
    }

    /// Blocks the control loop while the launcher (the main process) is stopped, so that `SIGSTOP`
    /// to that process stops the whole node. The guard process then sees a hung daemon and gives up
    /// the VIPs.
    fn block_while_launcher_is_stopped(&mut self) {
        let now = clock::now();
        if now < self.check_launcher_at {
            return;
        }
        while self.launcher.is_suspended() {
            std::thread::park_timeout(LAUNCHER_CHECK_INTERVAL);
        }
        self.check_launcher_at = now + LAUNCHER_CHECK_INTERVAL;
    }

    // From the parts to the core.

    fn record_input_in_core(&mut self, input: Input, now: Time) {
        self.decisions.log_input(&input, names(&self.core));
        self.core.record(input, now);
    }

    fn handle_input(&mut self, input: Input) {
        self.handle_inputs([input]);
    }

    fn handle_inputs(&mut self, inputs: impl IntoIterator<Item = Input>) {
        let mut inputs = inputs.into_iter().peekable();
        if inputs.peek().is_some() {
            let now = clock::now();
            inputs.for_each(|input| self.record_input_in_core(input, now));
            self.carry_out_core_outputs();
        }
    }

    /// Returns whether the guard still runs, and has only confirmed holds.
    fn read_guard_reports(&mut self) -> bool {
        let mut has_only_holds = true;
        for _ in 0..READ_LIMIT {
            let reports = self.guard.receive_reports();
            if reports.is_empty() {
                return has_only_holds && self.guard.socket().is_some();
            }
            has_only_holds &= (reports.iter())
                .all(|report| matches!(report, Report::Vip(_, VipReport::Held { .. })));
            let mut inputs = Vec::new();
            let mut announcements = Vec::new();
            for report in reports {
                match report {
                    Report::Vip(vip, VipReport::Announced { failed, first }) => {
                        announcements.push((vip, failed, first));
                    }
                    Report::NetworkChanged => {
                        if let Err(error) = self.network.handle_interface_change(&self.node) {
                            self.begin_stop(Some(error));
                        }
                    }
                    _ => {}
                }
                self.services.handle_guard_report(&report);
                self.report.handle_guard_report(&report);
                inputs.extend(self.guard.handle_report(
                    report,
                    self.core.holders(),
                    &self.report.metrics,
                ));
            }
            self.handle_inputs(inputs);
            // The report of a takeover needs the transition that these inputs have caused.
            for (id, failed, is_first) in announcements {
                if let Some(vip) = self.node.vip(id) {
                    self.report.count_announcements(vip, failed);
                }
                if is_first {
                    let connections_of = |old_holder| {
                        let member = self.core.members().get(old_holder)?;
                        let gossip = self.network.view.directory();
                        connections::of_dead_member(member, gossip, &self.node.config, clock::now())
                    };
                    self.report.report_takeover(
                        id,
                        connections_of,
                        self.core.roster(),
                        &self.services.proxy,
                    );
                }
            }
        }
        false
    }

    fn update_own_address(&mut self) {
        let Some(address) = self.network.update_own_address(
            self.core.members(),
            self.core.roster(),
            &mut self.node,
            clock::now(),
        ) else {
            return;
        };
        self.guard.set_node_address(address);
        self.send_peer_addresses_to_guard();
        self.admin.set_node_address(address);
        self.handle_input(Input::Node(NodeInput::OwnAddress(address)));
        self.advertise_to_new_peers();
    }

    fn read_peer_messages(&mut self) {
        let (inputs, is_awaited) = self
            .network
            .receive_from_peers(&self.services.forwarding, &mut self.report);
        self.handle_inputs(inputs);
        if is_awaited {
            self.advertise_to_new_peers();
        }
    }

    /// Sends an advertisement (the periodic message with this node's state) outside the schedule,
    /// so that new peers learn of this node at once.
    fn advertise_to_new_peers(&mut self) {
        let advertisement = self.core.build_extra_advertisement(clock::now());
        outputs::carry_out(self, Output::Advertise(advertisement));
    }

    fn poll_services(&mut self) {
        let decisions = Decisions {
            backends: self.core.services(),
            holders: self.core.holders(),
            paths: self.core.path_checks(),
            timing: self.core.node().timing,
        };
        let inputs = self
            .services
            .poll(decisions, &self.node, &self.launcher, |to, message| {
                self.network.peers.send_connections(to, message);
                self.report
                    .count_peer_messages(Channel::Connections, "out", 1);
            });
        (self.services.backups.take_counted().iter()).for_each(log_backup_change);
        for cut in self.services.cuts.take_counted() {
            self.report
                .report_cut(&cut, self.core.vips(), self.core.services());
        }
        self.guard
            .update_has_forwarder(self.services.forwarding.needs_kernel_rules());
        self.handle_inputs(inputs);
    }

    fn carry_out_supervisor_action(&mut self, action: SupervisorAction) {
        if let Some(started) = self.guard.carry_out_action(action, self.core.vips()) {
            self.record_input_in_core(started, clock::now());
            self.send_peer_addresses_to_guard();
        }
    }

    fn send_peer_addresses_to_guard(&mut self) {
        self.guard
            .set_peers(self.network.peers.recipients().to_vec());
    }

    fn update_keepalived_adoption(&mut self) {
        self.adoption
            .reconcile_sockets(&self.node, &self.launcher, clock::now());
        let inputs = self.adoption.poll(self.core.holders(), clock::now());
        self.handle_inputs(inputs);
    }

    fn read_inbox(&mut self) {
        for notification in self.inbox.take_all() {
            self.handle_notification(notification);
        }
        self.health.adapt_intervals(self.core.services());
    }

    /// Passes a notification of another thread to its part. An answer fails only if the thread or the
    /// admin client that waits for it is gone.
    fn handle_notification(&mut self, notification: DriverNotification) {
        let Self {
            core,
            node,
            network,
            health,
            report,
            ..
        } = self;
        match notification {
            DriverNotification::Health(result) => {
                let input = health.handle_report(result, core.services(), &node.config, report);
                self.handle_inputs(input);
            }
            DriverNotification::Proxy(news) => {
                let input = health.handle_proxy_report(news, &node.config);
                report.handle_proxy_report(news, core.services());
                self.handle_inputs(input);
            }
            DriverNotification::Gossip(news) => {
                if let Err(error) = network.handle_gossip(news, node, report) {
                    self.begin_stop(Some(error));
                }
            }
            DriverNotification::Link(news) => {
                let inputs = network.handle_link_report(news);
                self.handle_inputs(inputs);
            }
            DriverNotification::Seed { name, addresses } => {
                let input = network.handle_seed_lookup(name, &addresses, core.roster());
                self.handle_inputs(input);
            }
            // The end of the round answers the commands that wait for the disk.
            DriverNotification::Stored => {}
            DriverNotification::Publish(values) => network.gossip.publish(values),
            DriverNotification::Refresh(answer) => report.status.request_snapshot(answer),

            DriverNotification::SetOverride {
                request,
                operator,
                answer,
                span,
            } => {
                self.take_command(WaitingCommand {
                    request: *request,
                    operator,
                    answer,
                    span,
                    since: clock::now(),
                });
            }
            DriverNotification::Forget {
                node,
                operator,
                answer,
            } => {
                let outcome = self.forget_dead_node(&node, &operator);
                self.reply_to_operator(Some(answer), outcome);
            }
            DriverNotification::Adopt(request, answer) => {
                self.update_keepalived_adoption();
                let inputs = self.adoption.start_migration(
                    request,
                    answer,
                    self.core.holders(),
                    &self.node.config,
                    clock::now(),
                );
                self.handle_inputs(inputs);
            }

            DriverNotification::Reload(request) => self.handle_reload_request(request),
            DriverNotification::Terminate => self.begin_stop(None),
        }
    }

    // From the core to the parts.

    fn carry_out_core_outputs(&mut self) {
        while let Some(output) = self.core.poll_output() {
            outputs::carry_out(self, output);
        }
        self.guard.send_orders();
    }

    /// Publishes this node's gossip values, log lines about changes, and the status snapshot. If
    /// the core has urgent work due, for example a takeover, this is left to a later round of the
    /// control loop, unless the snapshot is overdue.
    fn publish_state_if_idle(&mut self) {
        let now = clock::now();
        if now < self.core.next_deadline(now) || self.report.status.is_snapshot_overdue(now) {
            self.inform_other_nodes(now);
            self.log_state_changes();
            if self.report.status.is_snapshot_due(now)
                && !self.core.vips().await_count_of_draining_connections(now)
            {
                self.publish_snapshot();
            }
        }
    }

    fn inform_other_nodes(&mut self, now: Time) {
        let Self {
            core,
            node,
            network,
            ..
        } = self;
        network.publish_if_due(core, node, &self.guard.keyring, now);
        // After this node has confirmed a drain, no client may reach that backend here.
        if network.view.has_new_overrides() {
            self.services.flush_pools(core.services(), node);
        }
        if !self.services.does_old_daemon_admit_clients() {
            network.update_link(core, now);
        }
    }

    fn log_state_changes(&mut self) {
        let Self { core, node, .. } = self;
        self.report.report_changes(
            core.node(),
            core.holders(),
            core.roster(),
            node,
            &self.services.proxy,
            self.stop.is_some(),
        );
    }

    /// Publishes the state of all parts, from which other threads build the status and the metrics.
    fn publish_snapshot(&mut self) {
        let Self {
            core,
            guard,
            services,
            report,
            ..
        } = self;
        let now = clock::now();
        self.network.update_member_values(core, now);
        report.flush_peer_message_counts();
        let view = &self.network.view;
        report.failovers.cluster_started = view.started();
        let running = core.members().alive_or_suspect(now);
        let advertised = running.flat_map(|(_, member)| &member.advertisement().vips);
        report
            .incidents
            .record_member_macs(advertised.map(|vip| vip.mac), now);
        let facts = |id| VipFacts {
            since: report.failovers.state_since(id),
            holder_since: report.failovers.holder_since(id),
            is_present: guard.supervisor.guard_has_addresses_of(id),
            knows_subnet: guard.has_route_to_subnet(id),
            foreign_address: guard.externally_added_vip_address(id).map(str::to_owned),
        };
        let main_source = |service| report.incidents.top_client_at_limit(service);
        let problems = services
            .problems(core.services(), main_source, now)
            .chain(guard.problems(core.vips()))
            .chain(self.storage.problems(now))
            .chain(problems_of_tables(view, core.members()))
            .chain(self.health.problems(core.vips()))
            .chain(self.health.file_problems(&self.node.config, now));
        let snapshot = Snapshot {
            core: report.status.observe_later(core, now),
            node: self.node.clone(),
            others: self.network.others.clone(),
            cluster_started: view.started(),
            incidents: report.incidents.clone(),
            silent: Arc::clone(&self.silence.verdict),
            local_connections: guard.local_connections.clone(),
            vips: core
                .vips()
                .iter()
                .map(|vip| (vip.id(), facts(vip.id())))
                .collect(),
            problems: problems.collect(),
            forwarding: services.forwarding.status(),
            fence_missing: guard.fence_missing.clone(),
            secret_ids: guard.keyring.ids(),
            started_at: report.started_at,
            is_stopping: self.stop.is_some(),
            is_inheriting: services.incoming.is_some(),
            now,
        };
        report.status.publish(Published {
            snapshot,
            metrics: Arc::clone(&report.metrics),
        });
    }

    /// Sends the guard process the diagnostic orders that are due. It has to record the clients at
    /// `local_ports`, list the firewall chains that may explain failing path checks, or probe
    /// whether another machine uses a VIP that this node holds. Such a machine may stay silent
    /// until it gets an ARP or ND probe.
    fn send_due_diagnostic_orders_to_guard(&mut self) {
        let now = clock::now();
        let (vips, paths) = (self.core.vips(), self.core.path_checks());
        for order in self
            .services
            .paths
            .take_guard_orders(vips, paths, &self.node.config, now)
        {
            self.guard.queue_order(&order);
        }
        let probed = self
            .node
            .config
            .vips
            .iter()
            .filter(|vip| vip.probe == ProbeMethod::Arp);
        let held = probed
            .map(|vip| vip.id)
            .filter(|vip| vips.is_held_here(*vip));
        if let Some(vip) = self
            .report
            .incidents
            .next_vip_to_probe_for_conflict(held, now)
        {
            self.guard
                .queue_vip_order(vip, VipOrder::Probe(ProbeTarget::ALL, now));
        }
    }

    // The stop.

    /// The other nodes can fetch the override of a waiting command only until this one has left.
    fn leave_gossip_if_due(&mut self) {
        let stop = self.stop.as_mut().filter(|_| self.commands.is_empty());
        if stop.is_some_and(|stop| std::mem::take(&mut stop.may_leave)) {
            self.network.gossip.leave(LEAVE_TIMEOUT);
        }
    }

    fn begin_stop(&mut self, error: Option<Failure>) {
        if self.stop.is_none() {
            Event::NodeStopping {
                node: &self.node.identity.name,
            }
            .emit();
            self.stop = Some(ShutdownState {
                error,
                may_leave: false,
                _span: tracing::info_span!(parent: None, "node.stop"),
            });
        } else if error.is_some() {
            // A second `Input::Shutdown` cuts the draining short. An operator's second signal may
            // do that, but an error may not.
            return;
        }
        self.handle_input(Input::Node(NodeInput::Shutdown));
    }
}

fn names(core: &Core) -> Names<'_> {
    Names {
        vips: core.vips(),
        roster: core.roster(),
    }
}
