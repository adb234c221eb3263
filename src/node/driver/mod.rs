//! The control loop, the only caller of the core.
//!
//! ```text
//!   guard    ── reports ───┐                       ┌── orders ────> guard
//!   peers    ── messages ──┤                       ├── messages ──> peers
//!   gossip   ── values ────┼──> core ── outputs ───┼── pools ─────> proxy
//!   inbox    ── results ───┘     │                 └── orders ────> health checks
//!                                └── state ──> status, log, metrics, gossip
//! ```
//!
//! `inputs` has the left side of the picture, `outputs` the right side. The loop blocks only while it waits for the next
//! event or deadline.

mod cluster_reload;
mod inputs;
mod network;
mod notify;
mod outputs;
mod overrides;
mod proxy_reports;
pub(super) mod upgrade;

use std::iter;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tokio::sync::watch;

use crate::background::SeedName;
use crate::background::cluster_reload::Requests;
use crate::background::inbox::DriverInbox;
use crate::cluster::adoption::Adoption;
use crate::cluster::expected_nodes::ExpectedNodes;
use crate::cluster::gossip_keys;
use crate::cluster::state::ClusterState;
use crate::guard_supervisor::GuardSupervisor;
use crate::report::failovers::FailoverReport;
use crate::report::incidents::Incidents;
use crate::report::problems;
use crate::report::publisher::StatusPublisher;
use crate::report::snapshot::StatusSource;
use crate::report::systemd::Systemd;
use crate::report::throttle::Throttle;
use crate::services::draining::Draining;
use crate::services::forwarding::Forwarding;
use crate::services::worker_watch::WorkerWatch;
use crate::setup::node_port::NodePort;
use crate::upgrade::{OldDaemons, Replaced};
use chinthe_config::{Config, Failure, Forward, Identity};
use chinthe_core::pacing::{Pacing, Shutdown, ShutdownStep};
use chinthe_core::{Core, Input, ProbeMethod, ServiceId, Time, VipId};
use chinthe_health::HealthChecks;
use chinthe_peers::Peers;
use chinthe_peers::gossip::Gossip;
use chinthe_privileged::guard::clock;
use chinthe_privileged::launcher::Launcher;
use chinthe_proxy::{Forwarded, Proxy};
use chinthe_report::telemetry::{Event, Metrics, milliseconds};

/// Members fall silent without an event, so the status is compared at least this often.
const STATUS_INTERVAL: Duration = Duration::from_millis(100);
/// How soon the node stops after its launcher.
const LAUNCHER_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// How long gossip may take to tell all members that this node leaves.
const LEAVE_TIMEOUT: Duration = Duration::from_millis(300);

/// The control loop with everything that it drives.
pub(super) struct Driver {
    pub(super) core: Core,
    pub(super) identity: Identity,
    /// An operator has chosen the node's name with `--node`.
    pub(super) is_name_chosen: bool,
    pub(super) config: Config,
    /// The first 16 digits of the configuration's digest.
    pub(super) digest: String,
    pub(super) metrics: Arc<Metrics>,

    pub(super) inbox: DriverInbox,
    pub(super) launcher: Arc<Launcher>,
    pub(super) check_launcher_at: Time,
    pub(super) guard: GuardSupervisor,
    pub(super) forwarding: Forwarding,
    pub(super) draining: Draining,
    pub(super) peers: Peers,
    pub(super) gossip: Gossip,
    pub(super) proxy: Arc<Proxy>,
    pub(super) health_checks: HealthChecks,
    pub(super) node_port: NodePort,
    pub(super) seed_names: watch::Sender<Vec<SeedName>>,
    pub(super) reload_requests: watch::Sender<Requests>,

    pub(super) adoption: Adoption,
    pub(super) workers: WorkerWatch,
    pub(super) cluster: ClusterState,
    pub(super) failovers: FailoverReport,
    pub(super) status: StatusPublisher,
    pub(super) systemd: Systemd,
    pub(super) incidents: Incidents,
    pub(super) expected_nodes: ExpectedNodes,
    pub(super) started_at: Time,
    pub(super) throttle: Throttle,
    /// When this node looks for another own address, because its own one is missing.
    pub(super) check_address_at: Option<Time>,
    pub(super) pacing: Pacing,
    pub(super) stop: Option<Stop>,
    pub(super) upgrades: upgrade::Upgrades,
}

/// Why the control loop has ended.
pub(super) enum End {
    /// The node has stopped; with the reason if no operator has stopped it.
    Stopped(Option<Failure>, OldDaemons),
    /// A new daemon continues.
    Replaced(Box<Replaced>),
    /// This is a new daemon, and the old one continues.
    Unused,
}

/// The node is stopping.
pub(super) struct Stop {
    progress: Shutdown,
    /// Why the node can't continue, if no operator has stopped it.
    error: Option<Failure>,
    /// Lasts until the driver has ended.
    _span: tracing::Span,
}

impl Driver {
    /// Runs the loop. A new daemon first takes over with what it has `prepared`.
    pub(super) fn run(mut self, prepared: Option<upgrade::Prepared>) -> End {
        if let Some(Err(error)) = prepared.map(|prepared| self.take_over(prepared)) {
            tracing::info!(%error, "the new daemon ends, and the old one continues");
            return End::Unused;
        }
        self.update_peers();
        self.update_pools();
        // Reports that arrived while the node started do not wake the loop.
        self.read_guard();
        while !self.has_stopped() {
            let deadline = self.next_deadline();
            self.guard.send_orders();
            self.wait(deadline);
            self.stop_with_launcher();
            let woke_at = clock::now();
            self.check_lateness(deadline, woke_at);
            self.read_guard();
            self.read_peers();
            self.guard.update_nodes(self.core.members());
            self.read_inbox();
            self.read_forwarder();
            self.read_connections();
            self.check_sync();
            self.check_address();
            self.update_draining();
            if self.pacing.is_deadline_due(&self.core, clock::now()) {
                self.handle(Input::Deadline);
            }
            self.update_adoption();
            self.supervise_workers();
            self.supervise_guard(woke_at);
            self.publish_status_if_idle();
            self.systemd.tick(self.stop.is_some(), woke_at);
            if let Some((new, reason)) = self.continue_upgrade() {
                return End::Replaced(Box::new(self.retire(new, reason)));
            }
        }
        self.guard.stop();
        self.forwarding.stop();
        self.proxy.close_listeners();
        // Connections through the VIPs have had their time, or their packets now reach another node.
        let vips: Vec<_> =
            self.config.vips.iter().flat_map(|vip| &vip.addresses).map(|address| address.ip).collect();
        self.proxy.abandon_connections(None, &vips);
        self.upgrades.old_daemons.abandon_connections(&vips);
        // Other nodes continue them.
        self.proxy.set_forwarded(Forwarded::default());
        End::Stopped(self.stop.and_then(|stop| stop.error), self.upgrades.old_daemons)
    }

    fn next_deadline(&self) -> Time {
        let now = clock::now();
        let deadlines = [self.core.next_deadline(now), now + STATUS_INTERVAL];
        deadlines.into_iter().chain(self.guard.deadline()).min().unwrap_or(now)
    }

    fn wait(&self, deadline: Time) {
        let sockets = iter::once(self.inbox.as_fd()).chain(self.peers.sockets());
        let sockets = sockets.chain(self.guard.socket()).chain(self.forwarding.socket());
        let mut polled: Vec<_> = sockets.map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN)).collect();
        let left = deadline.since(clock::now());
        let timeout = Timespec { tv_sec: left.as_secs() as i64, tv_nsec: left.subsec_nanos().into() };
        // A signal interrupts the wait. That does no harm: the loop reads everything after each wait.
        let _ = poll(&mut polled, Some(&timeout));
    }

    /// Stands still while the launcher is stopped, so that an operator can stop the whole node with `SIGSTOP`, as one without a
    /// launcher. The guard then gives the VIPs away.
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

    fn check_lateness(&mut self, deadline: Time, woke_at: Time) {
        let late = woke_at.since(deadline);
        if woke_at >= deadline {
            self.metrics.counters.driver_lateness.with([]).observe(late.as_secs_f64());
        }
        if self.pacing.wake(&self.core, deadline, woke_at) {
            if let Some(more) = self.throttle.admit(("late", ""), woke_at) {
                Event::NodeLate { late_ms: milliseconds(late), more }.emit();
            }
            self.metrics.counters.driver_stalls.with([]).inc();
            self.workers.extend_time(woke_at);
            self.guard.extend_answer_time(woke_at);
            self.handle(Input::Stalled);
        }
    }

    fn handle(&mut self, input: Input) {
        self.handle_all([input]);
    }

    fn handle_all(&mut self, inputs: impl IntoIterator<Item = Input>) {
        self.core.handle_all(inputs, clock::now());
        self.carry_out_outputs();
    }

    /// A starting node takes no VIP before it has the health views and overrides of its peers.
    fn check_sync(&mut self) {
        if self.cluster.becomes_synced(&self.core, clock::now()) {
            self.handle(Input::Synced);
        }
    }

    /// Clients that the kernel assigns to a hung worker get no service, so the VIPs move to another node.
    fn supervise_workers(&mut self) {
        let Some(are_running) = self.workers.update(&self.proxy.loop_counts(), clock::now()) else { return };
        if are_running {
            Event::WorkerTurns {}.emit();
        } else {
            Event::WorkerStuck {}.emit();
        }
        self.set_listening(Forward::Proxy, are_running);
    }

    /// Whether this node accepts clients of the services that are forwarded in this way.
    pub(super) fn set_listening(&mut self, by: Forward, listening: bool) {
        let services = self.config.services.iter().filter(|service| service.forward == by);
        let services: Vec<ServiceId> = services.map(|service| service.id).collect();
        self.handle_all(services.into_iter().map(|service| Input::Listening { service, listening }));
    }

    /// Ends the draining of VIPs that have no connections left here.
    fn update_draining(&mut self) {
        let connections = self.draining.all_connections();
        for vip in
            self.draining.update(&self.proxy, &self.upgrades.old_daemons, &self.config.services, clock::now())
        {
            self.guard.release(vip, false);
            self.status.mark_changed();
        }
        if connections != self.draining.all_connections() {
            self.status.mark_changed();
        }
        self.carry_out_outputs();
    }

    fn update_adoption(&mut self) {
        self.adoption.update_sockets(&self.config.vips, &self.identity.name, &self.launcher, clock::now());
        self.adoption.update(&mut self.core, clock::now());
        self.carry_out_outputs();
    }

    fn supervise_guard(&mut self, woke_at: Time) {
        if self.guard.supervise(&mut self.core, woke_at) {
            self.update_peers();
        }
        self.carry_out_outputs();
    }

    /// A due deadline of the core, for example a takeover, comes before the status.
    fn publish_status_if_idle(&mut self) {
        let now = clock::now();
        if now < self.core.next_deadline(now) || self.status.is_overdue(now) {
            self.publish_status();
        }
    }

    /// Reports what has changed, and publishes it to the admin server and to the other nodes.
    fn publish_status(&mut self) {
        let now = clock::now();
        if self.failovers.report_moves(&self.core, now) {
            self.status.mark_changed();
        }
        self.failovers.report_connections(&self.proxy, &self.config, &self.metrics, now);
        self.status.report_readiness(&self.core, &self.identity.name, self.stop.is_some());
        self.status.report_members(&self.core, &self.metrics, now);
        if !self.status.is_due(&self.core, now) {
            return;
        }
        self.look_for_foreign_hosts(now);
        let counters = self.proxy.counters();
        self.incidents.count_shortages(counters.shortages, now);
        self.expected_nodes.update(&self.core, &self.config, now);
        let source = StatusSource {
            core: &self.core,
            config: &self.config,
            identity: &self.identity,
            digest: &self.digest,
            guard: &self.guard,
            cluster: &self.cluster,
            expected_nodes: &self.expected_nodes,
            forwarding: &self.forwarding,
            draining: &self.draining,
            failovers: &self.failovers,
            incidents: &self.incidents,
            started_at: self.started_at,
            now,
        };
        let others = self.cluster.problems(&self.core, now);
        let snapshot = source.snapshot(&self.metrics);
        let found = problems::find(&source, &snapshot.status, &counters);
        let problems = self.status.publish(snapshot, found, others, &self.core);
        if self.stop.is_none() {
            self.status.report_problems(&problems);
        }
        let takeovers = self.failovers.own_takeovers();
        let Self { core, config, identity, digest, .. } = self;
        let further = takeovers
            .map(|(vip, failover)| gossip_keys::failover(vip, failover))
            .chain(gossip_keys::problem_values(&problems))
            .chain([gossip_keys::secret_value(&self.guard.secret_ids())]);
        let values = self.cluster.values_to_publish(core, config, identity, digest, further);
        for (key, value) in values {
            self.gossip.publish(key, value);
        }
    }

    /// Another machine that uses a held VIP may be silent until it is asked. The core reports its answer as a conflict.
    fn look_for_foreign_hosts(&mut self, now: Time) {
        let vips = self.core.vips().iter().zip(&self.config.vips);
        let held = vips
            .filter(|(vip, configured)| vip.hold_until().is_some() && configured.probe == ProbeMethod::Arp);
        let held: Vec<VipId> = held.map(|(vip, _)| vip.id()).collect();
        if let Some(vip) = self.incidents.next_probe(&held, now) {
            self.guard.probe(vip, None);
        }
    }

    fn begin_stop(&mut self, error: Option<Failure>) {
        let now = clock::now();
        if let Some(stop) = &self.stop {
            if error.is_none() && stop.progress.is_second_request(now) {
                self.draining.cut(now);
            }
            return;
        }
        Event::NodeStopping { node: &self.identity.name }.emit();
        self.draining.stop(now);
        self.stop = Some(Stop {
            progress: Shutdown::new(now),
            error,
            _span: tracing::info_span!(parent: None, "node.stop"),
        });
        self.handle(Input::Shutdown);
    }

    fn has_stopped(&mut self) -> bool {
        let Some(Stop { progress, .. }) = &mut self.stop else { return false };
        loop {
            match progress.next_step(
                &self.core,
                !self.draining.is_empty(),
                self.gossip.has_left(),
                clock::now(),
            ) {
                Some(ShutdownStep::CloseListeners) => self.proxy.close_listeners(),
                Some(ShutdownStep::LeaveGossip) => self.gossip.leave(LEAVE_TIMEOUT),
                Some(ShutdownStep::Exit) => return true,
                None => return false,
            }
        }
    }
}
