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
//! [`ControlLoopRound`] defines the order of the steps in one pass of the loop. This file passes
//! data between the core and the components above. Code that concerns only one component is in its
//! own module.

pub(crate) mod health;
pub(crate) mod network;
mod overrides;
pub(crate) mod upgrade;

use std::iter;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags};
use tokio::sync::oneshot;

use self::health::HealthThread;
use self::network::ClusterNetwork;
use self::upgrade::Inheritance;
use crate::background::inbox::{DriverInbox, DriverNotification};
use crate::background::preparation::{PreparedReload, ReloadMethod, RunningNode};
use crate::cluster::adoption::KeepalivedAdoption;
use crate::cluster::roster;
use crate::guard_supervisor::GuardSupervisor;
use crate::observe::decision_log::DecisionLog;
use crate::observe::{Reporter, snapshot};
use crate::services::{Services, path_checks};
use crate::setup::listeners::{Listener, OpenedListeners};
use crate::setup::settings::core_settings;
use crate::setup::validation::{RunningNodeFacts, ValidatedConfig};
use crate::setup::voters::RunningVoters;
use crate::setup::{Node, is_held_here};
use crate::trial::Baseline;
use crate::upgrade::{
    AdminListeners, NewDaemonReason, OldDaemons, ReplacedDaemon, Requester, UpgradeAttempt,
};
use chinthe_config::{self as config, ErrorReport, Failure, duration_text};
use chinthe_core::guard::{ProbeTarget, Report, VipOrder, VipReport};
use chinthe_core::round::{ControlLoopRound, RoundStep};
use chinthe_core::supervisor::SupervisorAction;
use chinthe_core::{Claimant, Core, Input, Output, ProbeMethod, Time, VipState};
use chinthe_health::HealthReport;
use chinthe_privileged::clock;
use chinthe_privileged::forwarding::ForwarderReport;
use chinthe_privileged::guard::Order;
use chinthe_privileged::launcher::Launcher;
use chinthe_privileged::launcher::channel::poll_with_timeout;
use chinthe_proxy::Forwarded;
use chinthe_report::admin::{
    OverrideRefused, OverrideRequest, OverrideResult, ReloadResult, Reloaded, target_text,
};
use chinthe_report::telemetry::{Event, milliseconds};
use chinthe_wire::member_id;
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
    pub(super) adoption: KeepalivedAdoption,
    pub(super) admin: AdminListeners,
    pub(super) report: Reporter,
    pub(super) decisions: DecisionLog,
    pub(super) upgrade: Option<UpgradeAttempt>,
    pub(super) check_launcher_at: Time,
    pub(super) round: ControlLoopRound,
    pub(super) stop: Option<ShutdownState>,
}

/// Why the control loop has ended.
pub(super) enum DriverExit {
    /// The node has stopped. The `Failure` is the error that stopped it, and is `None` after an
    /// operator's stop.
    Stopped(Option<Failure>, OldDaemons),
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
    /// Keeps the tracing span `node.stop` open until the driver has ended.
    _span: tracing::Span,
}

impl Driver {
    /// Runs the control loop until the node stops or a new daemon replaces this one. In an upgrade,
    /// `inheritance` is set, and this daemon first takes over from the old one.
    pub(super) fn run_control_loop(mut self, inheritance: Option<Inheritance>) -> DriverExit {
        // Record the inputs without carrying out the core's outputs: during an upgrade, the new
        // daemon must send nothing before it has the old daemon's state.
        for input in self
            .services
            .listening_state_changes(&self.core, &self.node)
        {
            self.record_input_in_core(input, clock::now());
        }
        if let Some(Err(error)) = inheritance
            .map(|inheritance| upgrade::take_over_from_old_daemon(&mut self, inheritance))
        {
            tracing::info!(%error, "the new daemon ends, and the old one continues");
            return DriverExit::Unused;
        }
        // Start storing events. After an upgrade this has no effect, because
        // `take_over_from_old_daemon` has already passed in the old daemon's events.
        self.report.events.inherit_events(String::new());
        self.services.update_backend_pools(&self.core, &self.node);
        self.network.update_peer_recipient_addresses(&self.core);
        self.send_peer_addresses_to_guard();
        self.carry_out_core_outputs();
        // Read the guard's reports that arrived during the start, because they don't wake the loop.
        self.read_guard_reports();
        self.publish_snapshot();
        self.admin.pause.send_replace(false);
        loop {
            let has_left_gossip = self.stop.is_some() && self.network.gossip.has_left();
            match self.round.next_step(
                &mut self.core,
                &mut self.guard.supervisor,
                has_left_gossip,
                clock::now(),
            ) {
                RoundStep::Paused(late) => self.handle_process_pause(late),
                RoundStep::ReadGuard => self.read_guard_reports(),
                RoundStep::ReadPeers => self.read_peer_messages(),
                RoundStep::ReadOthers => {
                    self.read_inbox();
                    self.poll_and_supervise_services();
                    self.reevaluate_gossip_on_roster_change();
                    self.record_gossip_sync_if_complete();
                    self.update_own_address();
                }
                RoundStep::Output(output) => self.carry_out_output(output),
                RoundStep::SendOrders => {
                    self.carry_out_core_outputs();
                    let loads = self.services.split_backend_limits_among_daemons(&self.core);
                    self.handle_inputs(Vec::from_iter(loads));
                    if self
                        .services
                        .next_pool_update_at()
                        .is_some_and(|at| at <= clock::now())
                    {
                        self.services.update_backend_pools(&self.core, &self.node);
                    }
                }
                RoundStep::Guard(action) => self.carry_out_supervisor_action(action),
                RoundStep::Report => {
                    self.update_keepalived_adoption();
                    self.health
                        .repeat_due_notify_commands(&self.core, &self.node);
                    self.send_due_diagnostic_orders_to_guard();
                    self.publish_state_if_idle();
                    self.report
                        .systemd
                        .signal_liveness(self.stop.is_some(), self.round.woke_at());
                    if let Some((new, reason)) = upgrade::continue_upgrade(&mut self) {
                        return DriverExit::Replaced(Box::new(upgrade::retire_old_daemon(
                            self, new, reason,
                        )));
                    }
                }
                RoundStep::CloseListeners => self.services.proxy.close_listeners(),
                RoundStep::LeaveGossip => self.network.gossip.leave(LEAVE_TIMEOUT),
                RoundStep::Exit => break,
                RoundStep::Sleep(deadline) => {
                    self.guard.send_orders();
                    self.wait_for_input(
                        self.services
                            .deadline()
                            .map_or(deadline, |at| at.min(deadline)),
                    );
                    self.block_while_launcher_is_stopped();
                }
            }
        }
        self.guard.stop();
        self.services.forwarding.stop();
        self.services.proxy.close_listeners();
        // End the connections through the VIPs. Their drain time is over, or their packets now
        // reach another node.
        self.services
            .abandon_connections_to_addresses(&self.node.config.vip_addresses());
        // Stop counting the connections that the kernel forwards: other nodes continue them.
        self.services.proxy.set_forwarded(Forwarded::default());
        DriverExit::Stopped(
            self.stop.and_then(|stop| stop.error),
            self.services.old_daemons,
        )
    }

    fn wait_for_input(&self, deadline: Time) {
        let sockets = iter::once(self.inbox.as_fd()).chain(self.network.peers.sockets());
        let sockets = sockets
            .chain(self.guard.socket())
            .chain(self.services.forwarding.socket());
        let mut polled: Vec<_> = sockets
            .map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN))
            .collect();
        // A signal interrupts the wait. That does no harm: the loop reads everything after each
        // wait.
        let _ = poll_with_timeout(&mut polled, deadline.since(clock::now()));
        let now = clock::now();
        if now >= deadline {
            self.report
                .metrics
                .counters
                .driver_lateness
                .with([])
                .observe(now.since(deadline).as_secs_f64());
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

    /// Logs and counts that the control loop has woken up `late`. The proxy workers and the
    /// forwarder process may have been paused too, so their hang timeouts start again.
    fn handle_process_pause(&mut self, late: Duration) {
        let now = self.round.woke_at();
        self.report
            .incidents
            .record_control_loop_pause(late, self.core.timing().hang_timeout, now);
        if let Some(suppressed) = self.report.throttle.admit_log_line("late", "", now) {
            Event::NodeLate {
                late_ms: milliseconds(late),
                suppressed,
            }
            .emit();
        }
        self.report.metrics.counters.driver_stalls.with([]).inc();
        self.services.workers.restart_hang_timeouts(now);
        self.services.forwarding.watch.restart_timeout(now);
    }

    // From the parts to the core.

    fn record_input_in_core(&mut self, input: Input, now: Time) {
        self.decisions.log_input(&input, &self.core);
        self.core.record(input, now);
    }

    fn handle_input(&mut self, input: Input) {
        self.handle_inputs(vec![input]);
    }

    fn handle_inputs(&mut self, inputs: Vec<Input>) {
        if !inputs.is_empty() {
            let now = clock::now();
            for input in inputs {
                self.record_input_in_core(input, now);
            }
            self.carry_out_core_outputs();
        }
    }

    fn read_guard_reports(&mut self) {
        for _ in 0..READ_LIMIT {
            let reports = self.guard.receive_reports();
            if reports.is_empty() {
                return;
            }
            let mut inputs = Vec::new();
            let mut announcements = Vec::new();
            for report in reports {
                match report {
                    Report::ServedPorts(ref ports) => {
                        self.services.paths.served_local_ports.clone_from(ports);
                    }
                    Report::DroppingChains(ref chains) => {
                        self.services.paths.dropping_chains.clone_from(chains);
                    }
                    Report::Vip(vip, VipReport::Announced { failed, first }) => {
                        announcements.push((vip, failed, first));
                    }
                    Report::Vip(vip, VipReport::Connections(_, connections)) => {
                        self.services.record_local_connections(vip, connections);
                    }
                    Report::RingPackets { are_dropped } => {
                        self.report.incidents.copies_dropped_at = are_dropped.then(clock::now);
                    }
                    Report::NetworkChanged => self.handle_network_change(),
                    _ => {}
                }
                inputs.extend(
                    self.guard
                        .handle_report(report, &self.core, &self.report.metrics),
                );
            }
            self.handle_inputs(inputs);
            for (id, failed, completes_takeover) in announcements {
                let Some(vip) = self.node.vip(id) else {
                    continue;
                };
                self.report.count_arp_and_nd_announcements(vip, failed);
                if completes_takeover {
                    let Reporter {
                        failovers, metrics, ..
                    } = &mut self.report;
                    failovers.report_completed_takeover(
                        id,
                        &self.core,
                        metrics,
                        &self.services.proxy,
                        clock::now(),
                    );
                }
            }
        }
    }

    fn handle_network_change(&mut self) {
        if let Err(error) = self.network.handle_interface_change(&self.node) {
            self.begin_stop(Some(error));
        }
        self.services.forwarding.clear_address_and_route_caches();
        // Updating the pools makes the proxy retry the clients that wait because there was no route
        // to a backend.
        self.services.has_outdated_pools = true;
    }

    fn update_own_address(&mut self) {
        let Some(address) =
            self.network
                .update_own_address(&self.core, &mut self.node, clock::now())
        else {
            return;
        };
        self.guard.set_node_address(address);
        self.send_peer_addresses_to_guard();
        self.admin.set_node_address(address);
        self.handle_input(Input::OwnAddress(address));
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
        self.guard.update_node_mac_addresses(self.core.members());
    }

    /// Sends an advertisement (the periodic message with this node's state) outside the schedule,
    /// so that new peers learn of this node at once.
    fn advertise_to_new_peers(&mut self) {
        let advertisement = self.core.build_extra_advertisement(clock::now());
        self.carry_out_output(Output::Advertise(advertisement));
    }

    /// Informs the core once gossip has delivered the other nodes' health check results and
    /// operator overrides. A starting node takes no VIP before that.
    fn record_gossip_sync_if_complete(&mut self) {
        if self
            .network
            .cluster
            .detect_first_gossip_sync(&self.core, clock::now())
        {
            self.handle_input(Input::Synced);
        }
    }

    fn poll_and_supervise_services(&mut self) {
        for report in self.services.forwarding.receive_reports(clock::now()) {
            match report {
                ForwarderReport::Heartbeat => {}
                ForwarderReport::Firewall(chains) => {
                    let Node {
                        config, identity, ..
                    } = &self.node;
                    self.services.forwarding.set_firewall_chains(
                        chains,
                        &self.core,
                        config,
                        &identity.name,
                    );
                }
                ForwarderReport::Send { to, message } => {
                    self.network.peers.send_connections(to, &message);
                    self.report
                        .count_peer_messages(Channel::Connections, "out", 1);
                }
                ForwarderReport::State(state) => {
                    for count in state.counts.iter().filter(|count| count.begun > 0) {
                        let clients = &mut self.services.clients;
                        clients.record_port_use(
                            config::Transport::Tcp,
                            count.frontend,
                            clock::now(),
                        );
                    }
                    self.services
                        .forwarding
                        .record_reported_state(state, clock::now());
                    self.services.pass_external_counts_to_proxy();
                }
            }
        }
        self.guard
            .update_has_forwarder(self.services.forwarding.needs_kernel_rules());
        self.services
            .supervise_components(&self.core, &self.node, &self.launcher, clock::now());
        let mut inputs = Vec::from_iter(self.services.forwarding.take_conntrack_sync_progress());
        inputs.extend(
            self.services
                .listening_state_changes(&self.core, &self.node),
        );
        inputs.extend(self.services.take_finished_connection_counts());
        let now = clock::now();
        inputs.extend(self.services.paths.collect_path_check_inputs(
            &self.core,
            &self.node,
            &self.services.proxy,
            &self.services.forwarding,
            now,
        ));
        self.handle_inputs(inputs);
    }

    fn carry_out_supervisor_action(&mut self, action: SupervisorAction) {
        if self.guard.carry_out_action(action, &mut self.core) {
            self.send_peer_addresses_to_guard();
        }
    }

    fn send_peer_addresses_to_guard(&mut self) {
        self.guard
            .set_peers(self.network.peers.recipients().to_vec());
    }

    /// Evaluates the other nodes' gossip values again if the roster (the list of the cluster's
    /// nodes) has changed. That is needed because a node's values can arrive before its first
    /// advertisement adds it to the roster.
    fn reevaluate_gossip_on_roster_change(&mut self) {
        if std::mem::take(&mut self.network.has_other_roster) {
            let inputs = self.network.evaluate_gossip(&self.core, &self.node);
            self.handle_inputs(inputs);
        }
    }

    /// Removes the dead node `name` from the list of the nodes that the cluster expects, at the
    /// request of the operator `by`. Gossip passes the removal on to all nodes.
    fn forget_dead_node(&mut self, name: &str, by: &str) -> Result<(), ErrorReport> {
        roster::validate_forget_request(self.core.roster(), &self.node, name)?;
        self.handle_input(Input::Forget(member_id(name)));
        Event::MemberForgotten { member: name, by }.emit();
        Ok(())
    }

    fn update_keepalived_adoption(&mut self) {
        self.adoption
            .open_and_close_vrrp_sockets(&self.node, &self.launcher, clock::now());
        let inputs = self
            .adoption
            .advertise_and_continue_migration(&self.core, clock::now());
        self.handle_inputs(inputs);
    }

    fn read_inbox(&mut self) {
        for notification in self.inbox.take_all() {
            match notification {
                DriverNotification::Health(result) => self.handle_health_report(result),
                DriverNotification::Proxy(report) => {
                    self.health
                        .forward_udp_refusal_to_health_check(report, &self.node.config);
                    self.report.handle_proxy_report(report, &self.core);
                    self.handle_inputs(Vec::from_iter(health::connect_report_to_input(report)));
                }
                DriverNotification::Gossip(news) => {
                    match self
                        .network
                        .handle_gossip(news, &self.core, &self.node, &mut self.report)
                    {
                        Ok(inputs) => self.handle_inputs(inputs),
                        Err(error) => self.begin_stop(Some(error)),
                    }
                }
                DriverNotification::Seed { name, addresses } => {
                    let input = self
                        .network
                        .handle_seed_lookup(name, &addresses, &self.core);
                    self.handle_inputs(Vec::from_iter(input));
                }
                DriverNotification::Forget {
                    node,
                    operator,
                    answer,
                } => {
                    let outcome = self.forget_dead_node(&node, &operator);
                    self.reply_to_operator(Some(answer), outcome);
                }
                // Skip the override if the request has timed out, because the client was told that
                // nothing has changed.
                DriverNotification::SetOverride { answer, .. } if answer.is_closed() => {}
                DriverNotification::SetOverride {
                    request,
                    operator,
                    answer,
                    span,
                } => {
                    // Pass the parent span by reference, so that it stays open. If the client has
                    // disconnected, `span` is its last handle.
                    let _span = tracing::info_span!(parent: &span, "driver.said").entered();
                    let outcome = self.set_override(&request, &operator);
                    self.reply_to_operator(Some(answer), outcome);
                }
                DriverNotification::BeginReload {
                    is_signal: true, ..
                } if self.postpone_reload_if_upgrading() => {}
                DriverNotification::BeginReload { answer, .. } => {
                    let current = self
                        .refuse_if_stopping_or_upgrading()
                        .map(|()| RunningNode {
                            node: self.node.clone(),
                            in_use: self.services.listeners.configured_or_open(),
                            baseline: self.baseline_for_config_trial(),
                        });
                    // The send fails only if the background thread has ended.
                    let _ = answer.send(current);
                }
                DriverNotification::Baseline(answer) => {
                    // The send fails only if the admin client has disconnected.
                    let _ = answer.send(self.baseline_for_config_trial());
                }
                DriverNotification::StartNewDaemon(reason) => {
                    upgrade::start_new_daemon(self, reason);
                }
                DriverNotification::Reload(checked, requester) => {
                    self.finish_reload(checked, requester);
                }
                DriverNotification::InvalidFiles(error) => self.report.incidents.file_error = error,
                DriverNotification::AcceptSecrets(secrets) => self
                    .guard
                    .keyring
                    .accept(secrets.iter().map(chinthe_config::Secret::as_bytes)),
                DriverNotification::Publish(values) => self.network.gossip.publish(values),
                DriverNotification::ViewCluster(answer) => {
                    // The send fails only if the background thread has ended.
                    let _ = answer.send(
                        self.network
                            .cluster
                            .cluster_reload_view(&self.core, &self.node),
                    );
                }
                DriverNotification::Adopt(request, answer) => {
                    self.update_keepalived_adoption();
                    let inputs = self.adoption.start_migration(
                        request,
                        answer,
                        &self.core,
                        &self.node.config,
                        clock::now(),
                    );
                    self.handle_inputs(inputs);
                }
                DriverNotification::ListOldConnections(service, answer) => {
                    // The send fails only if the admin client has disconnected.
                    let _ =
                        answer.send(self.services.old_daemons.request_connection_lists(service));
                }
                DriverNotification::Refresh(answer) => {
                    self.report.status.request_snapshot(Some(answer));
                }
                DriverNotification::Terminate => self.begin_stop(None),
            }
        }
    }

    fn handle_health_report(&mut self, result: HealthReport) {
        let core = &self.core;
        let report = &mut self.report;
        let input = match result {
            HealthReport::Backend(result) => {
                let input = health::health_result_to_input(&result, core, report);
                self.handle_inputs(Vec::from_iter(input));
                if !result.is_repeated {
                    self.health
                        .send_down_backend_addresses(result.backend, &self.core);
                }
                return;
            }
            HealthReport::Agent(agent) => health::agent_report_to_input(agent, core, report),
            HealthReport::Lookup(result) => health::dns_result_to_input(result, core),
            HealthReport::Command {
                check,
                outcome,
                began_at,
                is_extra,
            } => {
                let from = core.check_result(check).verdict;
                let input = health::check_result_to_input(
                    check,
                    &outcome,
                    began_at,
                    is_extra,
                    &self.node.config,
                    report,
                );
                self.handle_inputs(Vec::from_iter(input));
                if from != self.core.check_result(check).verdict {
                    self.network.mark_gossip_values_outdated();
                    health::log_check_verdict_change(check, from, outcome, &self.node.config);
                }
                return;
            }
            HealthReport::EmptyFile { check } => {
                // An empty check file keeps the last result, even one from before an upgrade. If
                // there is no result yet, the check passes.
                let Some(number) = core.check_result(check).number else {
                    return self.handle_health_report(HealthReport::Command {
                        check,
                        outcome: Ok(()),
                        began_at: std::time::Instant::now(),
                        is_extra: false,
                    });
                };
                Some(Input::FileChecked { check, number })
            }
            HealthReport::Notified { change, failure } => {
                self.health.handle_notify_result(&change, failure)
            }
            HealthReport::Path { number, outcome } => {
                // Take a snapshot now. A failed path check can move the VIP before the next regular
                // snapshot, and the failure would then be missing from the log.
                self.report.status.request_snapshot(None);
                Some(Input::PathChecked {
                    number,
                    outcome: path_checks::to_core_outcome(&outcome),
                })
            }
        };
        self.handle_inputs(Vec::from_iter(input));
    }

    /// Validates and sets an operator's override, such as a drain or the move of a VIP. Returns all
    /// overrides that are then in force for the same backend, VIP or node.
    fn set_override(&mut self, request: &OverrideRequest, by: &str) -> OverrideResult {
        let target = overrides::resolve_override_target(&self.core, &self.node, request)?;
        let now = clock::now();
        overrides::check_drain_keeps_vips_served(&self.core, &self.node, request, now)?;
        overrides::check_vip_move_can_succeed(&self.core, &self.node, &target, request, now)?;
        for setting in &request.settings {
            let entry =
                overrides::new_override(&self.core, &self.node, setting, request.duration, now);
            self.record_input_in_core(
                Input::Override {
                    target: target.clone(),
                    entry,
                },
                now,
            );
            if !self
                .core
                .overrides()
                .iter()
                .any(|known| known == (&target, &entry))
            {
                return Err(OverrideRefused::TooMany);
            }
            let duration = &request
                .duration
                .map_or_else(|| "until changed".into(), duration_text);
            Event::OverrideSet {
                target: &target_text(&target),
                value: &setting.to_string(),
                duration,
                by,
            }
            .emit();
        }
        let mut overrides = snapshot::list_overrides(&self.core, &self.node.identity, now);
        overrides.entries.retain(|entry| entry.target == target);
        Ok(overrides)
    }

    // From the core to the parts.

    fn carry_out_core_outputs(&mut self) {
        while let Some(output) = self.core.poll_output() {
            self.carry_out_output(output);
        }
        self.guard.send_orders();
    }

    fn carry_out_output(&mut self, output: Output) {
        self.decisions.log_output(&output, &self.core);
        match output {
            Output::Advertise(advertisement) => {
                self.network
                    .broadcast_advertisement(advertisement, &mut self.core, &self.report);
            }
            Output::Send { to, message } => {
                self.network
                    .send_to_member(to, message, &self.core, &self.report);
            }
            Output::Order(vip, order) => {
                let is_active = || {
                    self.core
                        .vip(vip)
                        .is_some_and(|vip| vip.state() == VipState::Active)
                };
                if matches!(order, VipOrder::Release { .. }) && is_active() {
                    self.report
                        .failovers
                        .record_release_order(vip, clock::now());
                }
                self.guard.queue_vip_order(vip, order);
            }
            Output::SharesChanged { vip } => {
                self.core
                    .vip(vip)
                    .into_iter()
                    .for_each(|vip| self.guard.queue_node_traffic_shares_order(vip));
            }
            Output::CountConnections { vip, reset } => {
                self.services
                    .start_counting_connections(vip, &self.node.addresses_of_vip(vip));
                self.guard.queue_vip_order(vip, VipOrder::Reset(reset));
            }
            Output::CutConnections { vip, service: None } => {
                self.services
                    .abandon_connections_to_addresses(&self.node.addresses_of_vip(vip));
            }
            Output::CutConnections { vip, service } => {
                self.services
                    .proxy
                    .abandon_connections(service, &self.node.addresses_of_vip(vip));
            }
            Output::CheckPaths(checks) => {
                let checks = checks.into_iter().filter_map(|(number, check)| {
                    Some((
                        number,
                        path_checks::path_check_for_health_thread(check, &self.node.config)?,
                    ))
                });
                self.health.checks.check_paths(checks.collect());
            }
            Output::ResetClients(list) => self.guard.queue_order(&Order::ResetClients(list)),
            Output::TryNeighbour { vip, address } => {
                self.guard.queue_order(&Order::TryNeighbour(vip, address));
            }
            Output::PoolsChanged => {
                self.network.mark_gossip_values_outdated();
                self.services.has_outdated_pools = true;
            }
            Output::BackendSharesChanged => self.services.has_outdated_shares = true,
            Output::CountBackendLoads => self.services.owes_loads = true,
            Output::BackendChanged { backend, change } => {
                self.report
                    .report_backend_health_change(backend, change, &self.core);
            }
            Output::SuspectPort { backend, address } => {
                self.health.checks.report_closed_port(backend, address);
            }
            Output::RunCheck { check } => self.health.checks.run_now(check),
            Output::CheckBackend { backend } => self.health.checks.check_now(backend),
            Output::PauseHealthChecks { backend, pause } => {
                self.health.checks.pause(backend, pause);
            }
            Output::OverrideChanged { entry } => {
                self.network.mark_gossip_values_outdated();
                self.report
                    .measure_override_propagation(entry, &self.core, &self.node);
            }
            Output::MemberRemoved { member } => {
                self.network.peers.remove_member(member);
                self.network.cluster.remove_member(member);
            }
            Output::RosterChanged => {
                self.network.mark_gossip_values_outdated();
                self.network.has_other_roster = true;
                if self.network.update_peer_recipient_addresses(&self.core) {
                    self.send_peer_addresses_to_guard();
                }
            }
            Output::Conflict { vip, by } => {
                if let Claimant::Member(_) = by {
                    self.health.notify.record_conflict(vip, clock::now());
                }
                self.report.report_vip_conflict(vip, by, &self.core);
            }
            Output::Transition(transition) => {
                self.report.status.request_snapshot(None);
                self.health.start_notify_commands(&transition, &self.node);
                self.report.failovers.record_transition(
                    transition,
                    &self.report.metrics,
                    clock::now(),
                );
            }
        }
    }

    /// Publishes this node's gossip values, log lines about changes, and the status snapshot. If
    /// the core has urgent work due, for example a takeover, this is left to a later round of the
    /// control loop, unless the snapshot is overdue.
    fn publish_state_if_idle(&mut self) {
        let now = clock::now();
        if now < self.core.next_deadline(now) || self.report.status.is_snapshot_overdue(now) {
            self.network
                .publish_gossip_values(&self.core, &self.node, &self.guard.keyring, now);
            self.log_state_changes();
            if self.report.status.is_snapshot_due(now)
                && !self.core.awaits_count_of_draining_connections(now)
            {
                self.publish_snapshot();
            }
        }
    }

    fn log_state_changes(&mut self) {
        self.report.report_vip_and_member_changes(
            &self.core,
            &self.node,
            &self.services,
            self.stop.is_some(),
        );
    }

    /// Publishes a snapshot of the node's state, from which the admin server answers requests for
    /// status and metrics.
    fn publish_snapshot(&mut self) {
        let Self {
            core,
            node,
            guard,
            network,
            services,
            report,
            stop,
            health,
            ..
        } = self;
        report.publish_snapshot(
            core,
            node,
            guard,
            &network.cluster,
            services,
            health.problems(core),
            stop.is_some(),
        );
    }

    /// Replies to an operator's request. A new snapshot is published first, so that the client's
    /// next status query shows the change.
    fn reply_to_operator<T>(&mut self, client: Option<oneshot::Sender<T>>, outcome: T) {
        // It is safe to decide in the middle of a round, because the guard's reports and the peers'
        // messages are read before the operators' requests.
        self.core.decide(self.round.woke_at());
        self.carry_out_core_outputs();
        if self.services.has_outdated_pools {
            self.services.update_backend_pools(&self.core, &self.node);
        }
        self.log_state_changes();
        self.publish_snapshot();
        // The send fails only if the admin client has disconnected. The log has the result.
        let _ = client.map(|client| client.send(outcome));
    }

    /// Sends the guard process the diagnostic orders that are due. It has to record the clients at
    /// `local_ports`, list the firewall chains that may explain failing path checks, or probe
    /// whether another machine uses a VIP that this node holds. Such a machine may stay silent
    /// until it gets an ARP or ND probe.
    fn send_due_diagnostic_orders_to_guard(&mut self) {
        let now = clock::now();
        if let Some(is_on) =
            self.services
                .paths
                .take_client_recording_order(&self.core, &self.node.config, now)
        {
            self.guard.queue_order(&Order::WatchClients(is_on));
        }
        if self
            .services
            .paths
            .is_firewall_listing_due(&self.core, &self.node.config, now)
        {
            self.guard.queue_order(&Order::ListDroppingChains);
        }

        let probed = self
            .node
            .config
            .vips
            .iter()
            .filter(|vip| vip.probe == ProbeMethod::Arp);
        let held = probed
            .map(|vip| vip.id)
            .filter(|vip| is_held_here(&self.core, *vip));
        if let Some(vip) = self
            .report
            .incidents
            .next_vip_to_probe_for_conflict(held, now)
        {
            self.guard
                .queue_vip_order(vip, VipOrder::Probe(ProbeTarget::ALL, now));
        }
    }

    // Reloads.

    /// Fails while the daemon is stopping or a new daemon is starting, because the configuration
    /// must not change then.
    fn refuse_if_stopping_or_upgrading(&self) -> Result<(), ErrorReport> {
        if self.stop.is_some() {
            return Err(Failure::new(
                "the daemon is stopping",
                "it reads the file at its next start",
            )
            .into());
        }
        if self.upgrade.is_some() {
            return Err(
                Failure::new("a new daemon is starting", "try again in a few seconds").into(),
            );
        }
        Ok(())
    }

    fn running_voters(&self) -> Option<RunningVoters> {
        RunningVoters::from_running_node(&self.node.config, &self.core, clock::now())
    }

    /// If a new daemon is starting, schedules a reload for when that start has succeeded or failed,
    /// and returns true. Otherwise returns false.
    fn postpone_reload_if_upgrading(&mut self) -> bool {
        self.upgrade
            .as_mut()
            .map(|attempt| attempt.reload_again = true)
            .is_some()
    }

    fn baseline_for_config_trial(&mut self) -> Baseline {
        self.services.update_client_history(clock::now());
        let listeners = &self.services.listeners;
        let ports = listeners
            .configured_or_open()
            .iter()
            .map(Listener::transport_and_address)
            .collect();
        let running = RunningNodeFacts::new(&self.node, ports, self.running_voters());
        Baseline::new(
            &self.core,
            &self.node,
            running,
            listeners.ports_that_failed_to_open(),
            &self.services.clients,
            clock::now(),
        )
    }

    /// Finishes a reload with the result of checking the configuration files: applies the new
    /// configuration in this daemon, starts a new daemon for it, or reports the refusal to
    /// `requester`.
    fn finish_reload(
        &mut self,
        checked: Result<Box<PreparedReload>, ErrorReport>,
        requester: Requester,
    ) {
        // A reload by SIGHUP has no client that could get a refusal and try again.
        if requester.answer.is_none() && self.postpone_reload_if_upgrading() {
            return;
        }
        let outcome = match checked
            .and_then(|checked| self.refuse_if_stopping_or_upgrading().map(|()| *checked))
        {
            Ok(PreparedReload {
                changed,
                method: ReloadMethod::NewDaemon,
                valid,
            }) => {
                let is_witness = valid
                    .node
                    .config
                    .cluster
                    .is_witness(&self.node.identity.name);
                self.core
                    .record(Input::BecomesWitness(is_witness), clock::now());
                return upgrade::start_new_daemon(
                    self,
                    NewDaemonReason::Replace {
                        changed: Some(changed),
                        requester,
                    },
                );
            }
            Ok(PreparedReload {
                valid,
                changed,
                method: ReloadMethod::InPlace(listeners),
            }) => Ok(self.apply_config(valid, changed, listeners)),
            Err(refused) => Err(refused),
        };
        self.report_reload(outcome, requester);
    }

    fn report_reload(&mut self, outcome: ReloadResult, requester: Requester) {
        if outcome.is_ok() {
            self.health.notify.retry_failed_commands_now(clock::now());
        }
        self.report.report_reload(&outcome, &requester.by);
        self.reply_to_operator(requester.answer, outcome);
    }

    fn apply_config(
        &mut self,
        valid: ValidatedConfig,
        changed: Vec<String>,
        listeners: OpenedListeners,
    ) -> Reloaded {
        let ValidatedConfig {
            node:
                Node {
                    config,
                    digest: short_digest,
                    ..
                },
            digest,
            files,
            secrets,
            certificate,
            interfaces,
            ..
        } = valid;
        self.launcher.keep_config_files_for_restart(files);
        self.admin
            .reload(&config.admin, self.node.identity.address, certificate);
        self.guard.replace_secrets(&secrets, &mut self.core);
        self.network.mark_gossip_values_outdated();
        let reloaded = Reloaded {
            config: short_digest.clone(),
            changed,
            ..Reloaded::default()
        };
        if config == self.node.config && short_digest == self.node.digest {
            return reloaded;
        }
        // Keep the running identity instead of the one in `valid`, because the node's address may
        // have changed since the files were checked.
        let before = std::mem::replace(&mut self.node.config, config);
        self.node.digest = short_digest;
        let Self {
            core,
            node,
            services,
            report,
            ..
        } = self;
        core.reload(
            core_settings(&node.config, &node.identity, &digest),
            clock::now(),
        );
        report.metrics = Arc::new(
            report
                .metrics
                .with_config(&node.config, &config::hex(&digest)),
        );
        report.failovers.reload(&node.config);
        report.incidents.remove_unconfigured_vips_and_services(core);
        self.health.reload(&node.config, core);

        let mut removed = before.vip_addresses();
        let addresses = node.config.vip_addresses();
        removed.retain(|address| !addresses.contains(address));
        if !removed.is_empty() {
            services.abandon_connections_to_addresses(&removed);
        }
        services.apply_config(listeners, core, node, clock::now());
        let mut inputs = services.listening_state_changes(core, node);
        inputs.extend(self.network.reload(&interfaces, core, node));
        self.guard.reload(&node.config, interfaces, core);
        self.handle_inputs(inputs);
        reloaded
    }

    // The stop.

    fn begin_stop(&mut self, error: Option<Failure>) {
        if self.stop.is_none() {
            Event::NodeStopping {
                node: &self.node.identity.name,
            }
            .emit();
            self.stop = Some(ShutdownState {
                error,
                _span: tracing::info_span!(parent: None, "node.stop"),
            });
        } else if error.is_some() {
            // A second `Input::Shutdown` cuts the draining short. An operator's second signal may
            // do that, but an error may not.
            return;
        }
        self.handle_input(Input::Shutdown);
    }
}
