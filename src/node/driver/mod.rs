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
//! [`Round`] defines the order of the steps in one pass of the loop. This file passes data between
//! the core and the components above. Code that concerns only one component is in its own module.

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

use self::health::Health;
use self::network::Network;
use self::upgrade::Inheritance;
use crate::background::inbox::{DriverInbox, Notification};
use crate::background::preparation::{Checked, Method, RunningNode};
use crate::cluster::adoption::Adoption;
use crate::cluster::roster;
use crate::guard_supervisor::GuardSupervisor;
use crate::report::decision_log::DecisionLog;
use crate::report::{Reporter, snapshot};
use crate::services::{Services, paths};
use crate::setup::listeners::{Listener, Opened};
use crate::setup::settings::core_settings;
use crate::setup::validation::{Running, Valid};
use crate::setup::voters::RunningVoters;
use crate::setup::{Node, is_held_here};
use crate::trial::Baseline;
use crate::upgrade::{AdminListeners, Attempt, OldDaemons, Replaced, Requester, StartReason};
use chinthe_config::{self as config, ErrorReport, Failure, duration_text};
use chinthe_core::guard::{ProbeTarget, Report, VipOrder, VipReport};
use chinthe_core::round::{Round, RoundStep};
use chinthe_core::supervisor::SupervisorAction;
use chinthe_core::{Claimant, Core, Input, Output, ProbeMethod, Time, VipState};
use chinthe_health::HealthReport;
use chinthe_privileged::clock;
use chinthe_privileged::forwarding::ForwarderReport;
use chinthe_privileged::guard::Order;
use chinthe_privileged::launcher::Launcher;
use chinthe_privileged::launcher::channel::poll_for;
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
    pub(super) network: Network,
    pub(super) services: Services,
    pub(super) health: Health,
    pub(super) adoption: Adoption,
    pub(super) admin: AdminListeners,
    pub(super) report: Reporter,
    pub(super) decisions: DecisionLog,
    pub(super) upgrade: Option<Attempt>,
    pub(super) check_launcher_at: Time,
    pub(super) round: Round,
    pub(super) stop: Option<Stop>,
}

/// Why the control loop has ended.
pub(super) enum DriverExit {
    /// The node has stopped. The `Failure` is the error that stopped it, and is `None` after an
    /// operator's stop.
    Stopped(Option<Failure>, OldDaemons),
    /// A new daemon has taken over from this one.
    Replaced(Box<Replaced>),
    /// This daemon has never begun its work: it was started for an upgrade but has not taken over,
    /// so the old daemon continues, or the rest of its start has failed.
    Unused,
}

/// The state of a node that is shutting down.
pub(super) struct Stop {
    /// The error that forces the node to stop. `None` if an operator has stopped it.
    error: Option<Failure>,
    /// Keeps the tracing span `node.stop` open until the driver has ended.
    _span: tracing::Span,
}

impl Driver {
    /// Runs the control loop until the node stops or a new daemon replaces this one. In an upgrade,
    /// `inheritance` is set, and this daemon first takes over from the old one.
    pub(super) fn run(mut self, inheritance: Option<Inheritance>) -> DriverExit {
        // Record the inputs without carrying out the core's outputs: during an upgrade, the new
        // daemon must send nothing before it has the old daemon's state.
        for input in self.services.listening_changes(&self.core, &self.node) {
            self.record(input, clock::now());
        }
        if let Some(Err(error)) =
            inheritance.map(|inheritance| upgrade::take_over(&mut self, inheritance))
        {
            tracing::info!(%error, "the new daemon ends, and the old one continues");
            return DriverExit::Unused;
        }
        // Start storing events. After an upgrade this has no effect, because
        // `take_over_from_old_daemon` has already passed in the old daemon's events.
        self.report.events.inherit(String::new());
        self.services.update_pools(&self.core, &self.node);
        self.network.update_recipients(&self.core);
        self.send_recipients_to_guard();
        self.carry_out_outputs();
        // Read the guard's reports that arrived during the start, because they don't wake the loop.
        self.read_guard();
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
                RoundStep::Paused(late) => self.report_pause(late),
                RoundStep::ReadGuard => self.read_guard(),
                RoundStep::ReadPeers => self.read_peers(),
                RoundStep::ReadOthers => {
                    self.read_inbox();
                    self.update_services();
                    self.reread_gossip();
                    self.check_sync();
                    self.check_address();
                }
                RoundStep::Output(output) => self.carry_out(output),
                RoundStep::SendOrders => {
                    self.carry_out_outputs();
                    let loads = self.services.exchange_shares(&self.core);
                    self.handle_all(Vec::from_iter(loads));
                    if self
                        .services
                        .pools_deadline()
                        .is_some_and(|at| at <= clock::now())
                    {
                        self.services.update_pools(&self.core, &self.node);
                    }
                }
                RoundStep::Guard(action) => self.supervise_guard(action),
                RoundStep::Report => {
                    self.update_adoption();
                    self.health.repeat_notify(&self.core, &self.node);
                    self.look_for_causes();
                    self.report_if_idle();
                    self.report
                        .systemd
                        .tick(self.stop.is_some(), self.round.woke_at());
                    if let Some((new, reason)) = upgrade::continue_attempt(&mut self) {
                        return DriverExit::Replaced(Box::new(upgrade::retire(self, new, reason)));
                    }
                }
                RoundStep::CloseListeners => self.services.proxy.close_listeners(),
                RoundStep::LeaveGossip => self.network.gossip.leave(LEAVE_TIMEOUT),
                RoundStep::Exit => break,
                RoundStep::Sleep(deadline) => {
                    self.guard.send_orders();
                    self.wait(
                        self.services
                            .deadline()
                            .map_or(deadline, |at| at.min(deadline)),
                    );
                    self.stop_with_launcher();
                }
            }
        }
        self.guard.stop();
        self.services.forwarding.stop();
        self.services.proxy.close_listeners();
        // End the connections through the VIPs. Their drain time is over, or their packets now
        // reach another node.
        self.services
            .abandon_connections(&self.node.config.vip_addresses());
        // Stop counting the connections that the kernel forwards: other nodes continue them.
        self.services.proxy.set_forwarded(Forwarded::default());
        DriverExit::Stopped(
            self.stop.and_then(|stop| stop.error),
            self.services.old_daemons,
        )
    }

    fn wait(&self, deadline: Time) {
        let sockets = iter::once(self.inbox.as_fd()).chain(self.network.peers.sockets());
        let sockets = sockets
            .chain(self.guard.socket())
            .chain(self.services.forwarding.socket());
        let mut polled: Vec<_> = sockets
            .map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN))
            .collect();
        // A signal interrupts the wait. That does no harm: the loop reads everything after each
        // wait.
        let _ = poll_for(&mut polled, deadline.since(clock::now()));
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
    fn stop_with_launcher(&mut self) {
        let now = clock::now();
        if now < self.check_launcher_at {
            return;
        }
        while self.launcher.is_stopped() {
            std::thread::park_timeout(LAUNCHER_CHECK_INTERVAL);
        }
        self.check_launcher_at = now + LAUNCHER_CHECK_INTERVAL;
    }

    /// Logs and counts that the control loop has woken up `late`. The proxy workers and the
    /// forwarder process may have been paused too, so their hang timeouts start again.
    fn report_pause(&mut self, late: Duration) {
        let now = self.round.woke_at();
        self.report
            .incidents
            .record_stall(late, self.core.timing().hang_timeout, now);
        if let Some(suppressed) = self.report.throttle.admit("late", "", now) {
            Event::NodeLate {
                late_ms: milliseconds(late),
                suppressed,
            }
            .emit();
        }
        self.report.metrics.counters.driver_stalls.with([]).inc();
        self.services.workers.extend_time(now);
        self.services.forwarding.watch.reset(now);
    }

    // From the parts to the core.

    fn record(&mut self, input: Input, now: Time) {
        self.decisions.log_input(&input, &self.core);
        self.core.record(input, now);
    }

    fn handle(&mut self, input: Input) {
        self.handle_all(vec![input]);
    }

    fn handle_all(&mut self, inputs: Vec<Input>) {
        if !inputs.is_empty() {
            let now = clock::now();
            for input in inputs {
                self.record(input, now);
            }
            self.carry_out_outputs();
        }
    }

    fn read_guard(&mut self) {
        for _ in 0..READ_LIMIT {
            let reports = self.guard.receive();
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
            self.handle_all(inputs);
            for (id, failed, completes_takeover) in announcements {
                let Some(vip) = self.node.vip(id) else {
                    continue;
                };
                self.report.count_announcement(vip, failed);
                if completes_takeover {
                    let Reporter {
                        failovers, metrics, ..
                    } = &mut self.report;
                    failovers.complete_takeover(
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
        if let Err(error) = self.network.follow_host(&self.node) {
            self.begin_stop(Some(error));
        }
        self.services.forwarding.forget_local_addresses();
        // Updating the pools makes the proxy retry the clients that wait because there was no route
        // to a backend.
        self.services.has_outdated_pools = true;
    }

    fn check_address(&mut self) {
        let Some(address) = self
            .network
            .check_address(&self.core, &mut self.node, clock::now())
        else {
            return;
        };
        self.guard.set_address(address);
        self.send_recipients_to_guard();
        self.admin.set_address(address);
        self.handle(Input::OwnAddress(address));
        self.introduce();
    }

    fn read_peers(&mut self) {
        let (inputs, is_awaited) = self
            .network
            .read(&self.services.forwarding, &mut self.report);
        self.handle_all(inputs);
        if is_awaited {
            self.introduce();
        }
        self.guard.update_nodes(self.core.members());
    }

    /// Sends an advertisement (the periodic message with this node's state) outside the schedule,
    /// so that new peers learn of this node at once.
    fn introduce(&mut self) {
        let advertisement = self.core.introduce(clock::now());
        self.carry_out(Output::Advertise(advertisement));
    }

    /// Informs the core once gossip has delivered the other nodes' health check results and
    /// operator overrides. A starting node takes no VIP before that.
    fn check_sync(&mut self) {
        if self
            .network
            .cluster
            .becomes_synced(&self.core, clock::now())
        {
            self.handle(Input::Synced);
        }
    }

    fn update_services(&mut self) {
        for report in self.services.forwarding.receive(clock::now()) {
            match report {
                ForwarderReport::Heartbeat => {}
                ForwarderReport::Firewall(chains) => {
                    let Node {
                        config, identity, ..
                    } = &self.node;
                    self.services.forwarding.set_firewall(
                        chains,
                        &self.core,
                        config,
                        &identity.name,
                    );
                }
                ForwarderReport::Send { to, message } => {
                    self.network.peers.send_connections(to, &message);
                    self.report.count_messages(Channel::Connections, "out", 1);
                }
                ForwarderReport::State(state) => {
                    for count in state.counts.iter().filter(|count| count.begun > 0) {
                        let clients = &mut self.services.clients;
                        clients.record(config::Transport::Tcp, count.frontend, clock::now());
                    }
                    self.services.forwarding.set_state(state, clock::now());
                    self.services.count_other_connections();
                }
            }
        }
        self.guard
            .update_forwarding(self.services.forwarding.has_rules());
        self.services
            .update(&self.core, &self.node, &self.launcher, clock::now());
        let mut inputs = Vec::from_iter(self.services.forwarding.take_transfers());
        inputs.extend(self.services.listening_changes(&self.core, &self.node));
        inputs.extend(self.services.take_counts());
        let now = clock::now();
        inputs.extend(self.services.paths.read_host(
            &self.core,
            &self.node,
            &self.services.proxy,
            &self.services.forwarding,
            now,
        ));
        self.handle_all(inputs);
    }

    fn supervise_guard(&mut self, action: SupervisorAction) {
        if self.guard.carry_out(action, &mut self.core) {
            self.send_recipients_to_guard();
        }
    }

    fn send_recipients_to_guard(&mut self) {
        self.guard
            .set_peers(self.network.peers.recipients().to_vec());
    }

    /// Evaluates the other nodes' gossip values again if the roster (the list of the cluster's
    /// nodes) has changed. That is needed because a node's values can arrive before its first
    /// advertisement adds it to the roster.
    fn reread_gossip(&mut self) {
        if std::mem::take(&mut self.network.has_other_roster) {
            let inputs = self.network.evaluate_gossip(&self.core, &self.node);
            self.handle_all(inputs);
        }
    }

    /// Removes the dead node `name` from the list of the nodes that the cluster expects, at the
    /// request of the operator `by`. Gossip passes the removal on to all nodes.
    fn forget(&mut self, name: &str, by: &str) -> Result<(), ErrorReport> {
        roster::check_forget(self.core.roster(), &self.node, name)?;
        self.handle(Input::Forget(member_id(name)));
        Event::MemberForgotten { member: name, by }.emit();
        Ok(())
    }

    fn update_adoption(&mut self) {
        self.adoption
            .update_sockets(&self.node, &self.launcher, clock::now());
        let inputs = self.adoption.update(&self.core, clock::now());
        self.handle_all(inputs);
    }

    fn read_inbox(&mut self) {
        for notification in self.inbox.take() {
            match notification {
                Notification::Health(result) => self.handle_health(result),
                Notification::Proxy(report) => {
                    self.health.record_closed_port(report, &self.node.config);
                    self.report.handle_proxy_report(report, &self.core);
                    self.handle_all(Vec::from_iter(health::read_connect(report)));
                }
                Notification::Gossip(news) => {
                    match self
                        .network
                        .handle_gossip(news, &self.core, &self.node, &mut self.report)
                    {
                        Ok(inputs) => self.handle_all(inputs),
                        Err(error) => self.begin_stop(Some(error)),
                    }
                }
                Notification::Seed { name, addresses } => {
                    let input = self.network.read_seed(name, &addresses, &self.core);
                    self.handle_all(Vec::from_iter(input));
                }
                Notification::Forget {
                    node,
                    operator,
                    answer,
                } => {
                    let outcome = self.forget(&node, &operator);
                    self.answer(Some(answer), outcome);
                }
                // Skip the override if the request has timed out, because the client was told that
                // nothing has changed.
                Notification::SetOverride { answer, .. } if answer.is_closed() => {}
                Notification::SetOverride {
                    request,
                    operator,
                    answer,
                    span,
                } => {
                    // Pass the parent span by reference, so that it stays open. If the client has
                    // disconnected, `span` is its last handle.
                    let _span = tracing::info_span!(parent: &span, "driver.said").entered();
                    let outcome = self.set_override(&request, &operator);
                    self.answer(Some(answer), outcome);
                }
                Notification::BeginReload {
                    is_signal: true, ..
                } if self.postpone_reload() => {}
                Notification::BeginReload { answer, .. } => {
                    let current = self.check_can_change().map(|()| RunningNode {
                        node: self.node.clone(),
                        in_use: self.services.listeners.in_use(),
                        baseline: self.baseline(),
                    });
                    // The send fails only if the background thread has ended.
                    let _ = answer.send(current);
                }
                Notification::Baseline(answer) => {
                    // The send fails only if the admin client has disconnected.
                    let _ = answer.send(self.baseline());
                }
                Notification::StartNewDaemon(reason) => upgrade::start_attempt(self, reason),
                Notification::Reload(checked, requester) => self.reload(checked, requester),
                Notification::InvalidFiles(error) => self.report.incidents.file_error = error,
                Notification::AcceptSecrets(secrets) => self
                    .guard
                    .keyring
                    .accept(secrets.iter().map(chinthe_config::Secret::as_bytes)),
                Notification::Publish(values) => self.network.gossip.publish(values),
                Notification::ViewCluster(answer) => {
                    // The send fails only if the background thread has ended.
                    let _ = answer.send(self.network.cluster.reload_view(&self.core, &self.node));
                }
                Notification::Adopt(request, answer) => {
                    self.update_adoption();
                    let inputs = self.adoption.begin(
                        request,
                        answer,
                        &self.core,
                        &self.node.config,
                        clock::now(),
                    );
                    self.handle_all(inputs);
                }
                Notification::ListOldConnections(service, answer) => {
                    // The send fails only if the admin client has disconnected.
                    let _ = answer.send(self.services.old_daemons.request_lists(service));
                }
                Notification::Refresh(answer) => self.report.status.request(Some(answer)),
                Notification::Terminate => self.begin_stop(None),
            }
        }
    }

    fn handle_health(&mut self, result: HealthReport) {
        let core = &self.core;
        let report = &mut self.report;
        let input = match result {
            HealthReport::Backend(result) => {
                let input = health::read_health_check(&result, core, report);
                self.handle_all(Vec::from_iter(input));
                if !result.is_repeated {
                    self.health.follow_verdict(result.backend, &self.core);
                }
                return;
            }
            HealthReport::Agent(agent) => health::read_agent(agent, core, report),
            HealthReport::Lookup(result) => health::read_lookup(result, core),
            HealthReport::Command {
                check,
                outcome,
                began_at,
                is_extra,
            } => {
                let from = core.check_result(check).verdict;
                let input = health::read_check(
                    check,
                    &outcome,
                    began_at,
                    is_extra,
                    &self.node.config,
                    report,
                );
                self.handle_all(Vec::from_iter(input));
                if from != self.core.check_result(check).verdict {
                    self.network.mark_values_outdated();
                    health::report_check(check, from, outcome, &self.node.config);
                }
                return;
            }
            HealthReport::EmptyFile { check } => {
                // An empty check file keeps the last result, even one from before an upgrade. If
                // there is no result yet, the check passes.
                let Some(number) = core.check_result(check).number else {
                    return self.handle_health(HealthReport::Command {
                        check,
                        outcome: Ok(()),
                        began_at: std::time::Instant::now(),
                        is_extra: false,
                    });
                };
                Some(Input::FileChecked { check, number })
            }
            HealthReport::Notified { change, failure } => {
                self.health.handle_notified(&change, failure)
            }
            HealthReport::Path { number, outcome } => {
                // Take a snapshot now. A failed path check can move the VIP before the next regular
                // snapshot, and the failure would then be missing from the log.
                self.report.status.request(None);
                Some(Input::PathChecked {
                    number,
                    outcome: paths::outcome(&outcome),
                })
            }
        };
        self.handle_all(Vec::from_iter(input));
    }

    /// Validates and sets an operator's override, such as a drain or the move of a VIP. Returns all
    /// overrides that are then in force for the same backend, VIP or node.
    fn set_override(&mut self, request: &OverrideRequest, by: &str) -> OverrideResult {
        let target = overrides::check(&self.core, &self.node, request)?;
        let now = clock::now();
        overrides::check_spares(&self.core, &self.node, request, now)?;
        overrides::check_move(&self.core, &self.node, &target, request, now)?;
        for setting in &request.settings {
            let entry = overrides::entry(&self.core, &self.node, setting, request.duration, now);
            self.record(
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
        let mut overrides = snapshot::overrides(&self.core, &self.node.identity, now);
        overrides.entries.retain(|entry| entry.target == target);
        Ok(overrides)
    }

    // From the core to the parts.

    fn carry_out_outputs(&mut self) {
        while let Some(output) = self.core.poll_output() {
            self.carry_out(output);
        }
        self.guard.send_orders();
    }

    fn carry_out(&mut self, output: Output) {
        self.decisions.log_output(&output, &self.core);
        match output {
            Output::Advertise(advertisement) => {
                self.network
                    .advertise(advertisement, &mut self.core, &self.report);
            }
            Output::Send { to, message } => {
                self.network.send(to, message, &self.core, &self.report);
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
                self.guard.order_vip(vip, order);
            }
            Output::SharesChanged { vip } => {
                self.core
                    .vip(vip)
                    .into_iter()
                    .for_each(|vip| self.guard.set_shares(vip));
            }
            Output::CountConnections { vip, reset } => {
                self.services
                    .count_connections(vip, &self.node.addresses_of(vip));
                self.guard.order_vip(vip, VipOrder::Reset(reset));
            }
            Output::CutConnections { vip, service: None } => {
                self.services
                    .abandon_connections(&self.node.addresses_of(vip));
            }
            Output::CutConnections { vip, service } => {
                self.services
                    .proxy
                    .abandon_connections(service, &self.node.addresses_of(vip));
            }
            Output::CheckPaths(checks) => {
                let checks = checks.into_iter().filter_map(|(number, check)| {
                    Some((number, paths::health_check(check, &self.node.config)?))
                });
                self.health.checks.check_paths(checks.collect());
            }
            Output::ResetClients(list) => self.guard.order(&Order::ResetClients(list)),
            Output::TryNeighbour { vip, address } => {
                self.guard.order(&Order::TryNeighbour(vip, address));
            }
            Output::PoolsChanged => {
                self.network.mark_values_outdated();
                self.services.has_outdated_pools = true;
            }
            Output::BackendSharesChanged => self.services.has_outdated_shares = true,
            Output::CountBackendLoads => self.services.owes_loads = true,
            Output::BackendChanged { backend, change } => {
                self.report.report_verdict(backend, change, &self.core);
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
                self.network.mark_values_outdated();
                self.report
                    .measure_convergence(entry, &self.core, &self.node);
            }
            Output::MemberRemoved { member } => {
                self.network.peers.remove_member(member);
                self.network.cluster.remove_member(member);
            }
            Output::RosterChanged => {
                self.network.mark_values_outdated();
                self.network.has_other_roster = true;
                if self.network.update_recipients(&self.core) {
                    self.send_recipients_to_guard();
                }
            }
            Output::Conflict { vip, by } => {
                if let Claimant::Member(_) = by {
                    self.health.notify.record_conflict(vip, clock::now());
                }
                self.report.report_conflict(vip, by, &self.core);
            }
            Output::Transition(transition) => {
                self.report.status.request(None);
                self.health.notify(&transition, &self.node);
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
    fn report_if_idle(&mut self) {
        let now = clock::now();
        if now < self.core.next_deadline(now) || self.report.status.is_overdue(now) {
            self.network
                .publish(&self.core, &self.node, &self.guard.keyring, now);
            self.report_changes();
            if self.report.status.is_due(now) && !self.core.awaits_first_count(now) {
                self.publish_snapshot();
            }
        }
    }

    fn report_changes(&mut self) {
        self.report
            .report_changes(&self.core, &self.node, &self.services, self.stop.is_some());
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
        report.publish(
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
    fn answer<T>(&mut self, client: Option<oneshot::Sender<T>>, outcome: T) {
        // It is safe to decide in the middle of a round, because the guard's reports and the peers'
        // messages are read before the operators' requests.
        self.core.decide(self.round.woke_at());
        self.carry_out_outputs();
        if self.services.has_outdated_pools {
            self.services.update_pools(&self.core, &self.node);
        }
        self.report_changes();
        self.publish_snapshot();
        // The send fails only if the admin client has disconnected. The log has the result.
        let _ = client.map(|client| client.send(outcome));
    }

    /// Sends the guard process the diagnostic orders that are due. It has to record the clients at
    /// `local_ports`, list the firewall chains that may explain failing path checks, or probe
    /// whether another machine uses a VIP that this node holds. Such a machine may stay silent
    /// until it gets an ARP or ND probe.
    fn look_for_causes(&mut self) {
        let now = clock::now();
        if let Some(is_on) =
            self.services
                .paths
                .take_watch_order(&self.core, &self.node.config, now)
        {
            self.guard.order(&Order::WatchClients(is_on));
        }
        if self
            .services
            .paths
            .are_chains_due(&self.core, &self.node.config, now)
        {
            self.guard.order(&Order::ListDroppingChains);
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
        if let Some(vip) = self.report.incidents.next_probe(held, now) {
            self.guard
                .order_vip(vip, VipOrder::Probe(ProbeTarget::ALL, now));
        }
    }

    // Reloads.

    /// Fails while the daemon is stopping or a new daemon is starting, because the configuration
    /// must not change then.
    fn check_can_change(&self) -> Result<(), ErrorReport> {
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

    fn voters(&self) -> Option<RunningVoters> {
        RunningVoters::of(&self.node.config, &self.core, clock::now())
    }

    /// If a new daemon is starting, schedules a reload for when that start has succeeded or failed,
    /// and returns true. Otherwise returns false.
    fn postpone_reload(&mut self) -> bool {
        self.upgrade
            .as_mut()
            .map(|attempt| attempt.reload_again = true)
            .is_some()
    }

    fn baseline(&mut self) -> Baseline {
        self.services.update_client_history(clock::now());
        let listeners = &self.services.listeners;
        let ports = listeners.in_use().iter().map(Listener::port).collect();
        let running = Running::new(&self.node, ports, self.voters());
        Baseline::new(
            &self.core,
            &self.node,
            running,
            listeners.missing_ports(),
            &self.services.clients,
            clock::now(),
        )
    }

    /// Finishes a reload with the result of checking the configuration files: applies the new
    /// configuration in this daemon, starts a new daemon for it, or reports the refusal to
    /// `requester`.
    fn reload(&mut self, checked: Result<Box<Checked>, ErrorReport>, requester: Requester) {
        // A reload by SIGHUP has no client that could get a refusal and try again.
        if requester.answer.is_none() && self.postpone_reload() {
            return;
        }
        let outcome = match checked.and_then(|checked| self.check_can_change().map(|()| *checked)) {
            Ok(Checked {
                changed,
                method: Method::NewDaemon,
                valid,
            }) => {
                let is_witness = valid
                    .node
                    .config
                    .cluster
                    .is_witness(&self.node.identity.name);
                self.core
                    .record(Input::BecomesWitness(is_witness), clock::now());
                return upgrade::start_attempt(
                    self,
                    StartReason::Replace {
                        changed: Some(changed),
                        requester,
                    },
                );
            }
            Ok(Checked {
                valid,
                changed,
                method: Method::InPlace(listeners),
            }) => Ok(self.apply_config(valid, changed, listeners)),
            Err(refused) => Err(refused),
        };
        self.report_reload(outcome, requester);
    }

    fn report_reload(&mut self, outcome: ReloadResult, requester: Requester) {
        if outcome.is_ok() {
            self.health.notify.retry_now(clock::now());
        }
        self.report.report_reload(&outcome, &requester.by);
        self.answer(requester.answer, outcome);
    }

    fn apply_config(&mut self, valid: Valid, changed: Vec<String>, listeners: Opened) -> Reloaded {
        let Valid {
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
        self.launcher.keep_files(files);
        self.admin
            .reload(&config.admin, self.node.identity.address, certificate);
        self.guard.replace_secrets(&secrets, &mut self.core);
        self.network.mark_values_outdated();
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
        report.incidents.retain(core);
        self.health.reload(&node.config, core);

        let mut removed = before.vip_addresses();
        let addresses = node.config.vip_addresses();
        removed.retain(|address| !addresses.contains(address));
        if !removed.is_empty() {
            services.abandon_connections(&removed);
        }
        services.apply(listeners, core, node, clock::now());
        let mut inputs = services.listening_changes(core, node);
        inputs.extend(self.network.reload(&interfaces, core, node));
        self.guard.reload(&node.config, interfaces, core);
        self.handle_all(inputs);
        reloaded
    }

    // The stop.

    fn begin_stop(&mut self, error: Option<Failure>) {
        if self.stop.is_none() {
            Event::NodeStopping {
                node: &self.node.identity.name,
            }
            .emit();
            self.stop = Some(Stop {
                error,
                _span: tracing::info_span!(parent: None, "node.stop"),
            });
        } else if error.is_some() {
            // A second `Input::Shutdown` cuts the draining short. An operator's second signal may
            // do that, but an error may not.
            return;
        }
        self.handle(Input::Shutdown);
    }
}
