//! The components that carry client connections to the backends: the proxy, the kernel's
//! forwarding, and for a short time the old daemon of an upgrade.

pub(crate) mod connection_log;
pub(crate) mod cuts;
pub(crate) mod decisions;
pub(crate) mod forwarding;
pub(crate) mod listeners;
pub(crate) mod path_checks;
#[cfg(test)]
mod pool_tests;
mod ports;
mod worker_watch;
mod writers;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use self::cuts::Cuts;
use self::decisions::Decisions;
use self::forwarding::KernelForwarding;
use self::listeners::ProxyListeners;
use self::path_checks::PathCheckDiagnosis;
use self::worker_watch::ProxyWorkerWatch;
use self::writers::{BackupWatch, WriterRequests};
use crate::setup::Node;
use crate::setup::listeners::{Listener, OpenedListeners};
use crate::upgrade::IncomingConnections;
use chinthe_config::{Forward, SampledClient, Transport};
use chinthe_core::guard::{Report, VipReport};
use chinthe_core::{
    self as core, BackendShares, DrainLimit, HealthInput, Input, ServiceId, Time, VipId, VipInput,
};
use chinthe_privileged::clock;
use chinthe_privileged::forwarding::ForwarderReport;
use chinthe_privileged::launcher::Launcher;
use chinthe_proxy::{ConnectionCount, Plan, Proxy};
use chinthe_reload::{ClientSample, LastLosses};
use chinthe_report::status::Problem;
use chinthe_report::telemetry::Event;

/// How long a service keeps its old listeners or its old rules in the kernel after a reload has
/// switched its `forward` option between proxy and kernel. Meanwhile the forwarder process installs
/// new rules, and requests that are on their way can finish.
const OVERLAP: Duration = Duration::from_secs(1);
/// Rate-limits the updates of the proxy's pools (each service's usable backends), because an update
/// reads all backends. The next update waits this many times as long as the last one took. So
/// thousands of health results share a few updates, and a small configuration waits only
/// microseconds.
const POOLS_PAUSE_FACTOR: u32 = 10;
const LONGEST_POOLS_PAUSE: Duration = Duration::from_millis(100);
/// How often the daemon takes the proxy's sample of clients.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// How often the proxy's open connections are sampled. Each costs two system calls.
const OPEN_SAMPLE_INTERVAL: Duration = Duration::from_secs(30);
/// How often the control loop looks whether the workers have confirmed a pool. Clients wait meanwhile.
const CONFIRMATION_INTERVAL: Duration = Duration::from_millis(1);

/// The control loop's handle for all components that carry client connections: the proxy with its
/// listeners, the kernel's forwarding, and the old daemons that still run after an upgrade.
pub(crate) struct Services {
    pub(crate) proxy: Arc<Proxy>,
    pub(crate) listeners: ProxyListeners,
    workers: ProxyWorkerWatch,
    pub(crate) forwarding: KernelForwarding,
    pub(crate) paths: PathCheckDiagnosis,
    /// The connections that the old daemon of an upgrade is still sending.
    pub(crate) incoming: Option<IncomingConnections>,
    pub(crate) clients: ClientSample,
    pub(crate) last_losses: LastLosses,
    clients_due: Time,
    open_clients_due: Time,
    pub(crate) cuts: Cuts,
    pub(crate) writers: WriterRequests,
    pub(crate) backups: BackupWatch,
    counts: BTreeMap<VipId, PendingCount>,
    overlap_until: Option<Time>,
    /// Whether the pools (each service's usable backends) may have changed since they were last
    /// passed to the proxy and the forwarder.
    has_outdated_pools: bool,
    may_update_pools_at: Time,
    /// Whether the proxy lacks this node's current shares of the backends' `max_connections`.
    has_outdated_shares: bool,
    /// Whether the core has asked for the number of clients at each backend, and still waits for
    /// the reply, [`Input::BackendLoads`].
    owes_loads: bool,
}

/// An unfinished count of the open connections to one VIP.
struct PendingCount {
    of_proxy: ConnectionCount,
    /// The connections to other local programs, once the guard process has reported them.
    local: Option<u64>,
    /// An old daemon still had connections at the start of the count. They count as one, because the
    /// workers miss those that arrive later.
    has_incoming: bool,
}

impl Services {
    pub(crate) fn new(
        proxy: Proxy,
        listeners: ProxyListeners,
        forwarding: KernelForwarding,
    ) -> Self {
        // The limits belong to the cluster, so the proxy has no part of them until the core has decided.
        proxy.set_shares(BackendShares::new());
        Self {
            proxy: Arc::new(proxy),
            listeners,
            workers: ProxyWorkerWatch::default(),
            forwarding,
            paths: PathCheckDiagnosis::default(),
            incoming: None,
            clients: ClientSample::default(),
            last_losses: LastLosses::default(),
            clients_due: Time::ZERO,
            open_clients_due: Time::ZERO,
            cuts: Cuts::default(),
            writers: WriterRequests::default(),
            backups: BackupWatch::default(),
            counts: BTreeMap::new(),
            overlap_until: None,
            has_outdated_pools: false,
            may_update_pools_at: Time::ZERO,
            has_outdated_shares: false,
            owes_loads: false,
        }
    }

    /// Cuts and counts the connections at a VIP whose time for draining is over: those of one `service`.
    /// The guard cuts those at `local_ports`, for which that is `None`.
    pub(crate) fn end_draining(
        &mut self,
        vip: VipId,
        service: Option<ServiceId>,
        limit: DrainLimit,
        node: &Node,
    ) {
        let Some(id) = service else {
            return self.cuts.await_guard(vip, limit);
        };
        let count = self.abandon_connections(service, &node.addresses_of_vip(vip));
        self.cuts.await_proxy(vip, id, limit, count);
    }

    /// Records a report of the guard, if it concerns the clients' connections.
    pub(crate) fn handle_guard_report(&mut self, report: &Report) {
        match report {
            Report::ServedPorts(ports) => self.paths.served_local_ports.clone_from(ports),
            Report::DroppingChains(chains) => self.paths.dropping_chains.clone_from(chains),
            // The guard counts the connections of the other programs on this machine.
            Report::Vip(vip, VipReport::Connections(_, connections)) => {
                self.counts
                    .entry(*vip)
                    .and_modify(|count| count.local = Some(*connections));
            }
            Report::Vip(vip, report) => self.cuts.record_guard_report(*vip, report),
            Report::NetworkChanged => {
                self.forwarding.clear_address_and_route_caches();
                // New pools make the proxy retry the clients that had no route to a backend.
                self.has_outdated_pools = true;
            }
            _ => {}
        }
    }

    /// Records that the daemon was paused. Workers and forwarder may have been paused too, so their
    /// hang timeouts start again.
    pub(crate) fn handle_pause(&mut self, now: Time) {
        self.workers.restart_hang_timeouts(now);
        self.forwarding.watch.restart_timeout(now);
    }

    /// Does the work of one round, and returns the inputs for the core. `send` passes the replicas
    /// of forwarded connections to another node.
    pub(crate) fn poll(
        &mut self,
        decisions: Decisions<'_>,
        node: &Node,
        launcher: &Arc<Launcher>,
        send: impl FnMut(IpAddr, &[u8]),
    ) -> Vec<Input> {
        self.read_forwarder_reports(decisions.backends, node, send);
        self.supervise_components(decisions, node, launcher, clock::now());
        let mut inputs = Vec::from_iter(self.forwarding.take_conntrack_sync_progress());
        inputs.extend(self.listening_state_changes(decisions.backends, node));
        inputs.extend(self.take_finished_connection_counts());
        inputs.extend(self.paths.collect_path_check_inputs(
            decisions,
            node,
            &self.proxy,
            &self.forwarding,
            clock::now(),
        ));
        inputs
    }

    fn read_forwarder_reports(
        &mut self,
        backends: &core::Services,
        node: &Node,
        mut send: impl FnMut(IpAddr, &[u8]),
    ) {
        for report in self.forwarding.receive_reports(clock::now()) {
            match report {
                ForwarderReport::Heartbeat => {}
                ForwarderReport::Clients(clients) => {
                    for (frontend, address) in clients {
                        let client = SampledClient {
                            transport: Transport::Tcp,
                            frontend,
                            server_name: None,
                            address,
                            proxy: None,
                            was_blocked: false,
                        };
                        self.clients.record(client, clock::now());
                    }
                }
                ForwarderReport::Firewall(chains) => {
                    self.forwarding.set_firewall_chains(
                        chains,
                        backends,
                        &node.config,
                        &node.identity.name,
                    );
                }
                ForwarderReport::Send { to, message } => send(to, &message),
                ForwarderReport::State(state) => {
                    self.forwarding.record_reported_state(state, clock::now());
                    self.pass_external_counts_to_proxy();
                }
            }
        }
    }

    /// Passes changed pools to proxy and forwarder, unless their last update was a moment ago.
    pub(crate) fn update_pools_if_due(&mut self, backends: &core::Services, node: &Node) {
        if self
            .next_pool_update_at()
            .is_some_and(|at| at <= clock::now())
        {
            self.update_backend_pools(backends, node);
        }
    }

    /// Applies the configuration of `node` to the proxy and to the kernel's forwarding. `opened`
    /// has the sockets of the listeners that this configuration adds.
    pub(crate) fn apply_config(
        &mut self,
        opened: OpenedListeners,
        backends: &core::Services,
        node: &Node,
        now: Time,
    ) {
        self.overlap_until = Some(now + OVERLAP);
        self.listeners.set_config(&node.config);
        self.reconfigure_proxy(opened, backends, node);
        self.update_backend_pools(backends, node);
    }

    fn reconfigure_proxy(
        &mut self,
        opened: OpenedListeners,
        backends: &core::Services,
        node: &Node,
    ) {
        let is_forwarded = |listener: &Listener| {
            node.config
                .forwarded_services()
                .any(|service| service.id == listener.service)
        };
        let keep = |listener: &Listener| self.overlap_until.is_some() && is_forwarded(listener);
        let listeners = self
            .listeners
            .reconcile(opened, self.proxy.loop_counts().len(), keep);
        let plan = Plan::new(&node.config);
        self.forwarding.begun.forget_removed(&plan);
        self.pass_external_counts_to_proxy();
        self.proxy.replan(plan, backends.pools(), listeners);
    }

    pub(crate) fn update_backend_pools(&mut self, backends: &core::Services, node: &Node) {
        let started_at = clock::now();
        self.proxy.set_client_orders(backends.client_orders());
        self.proxy.set_pools(backends.pools());
        self.backups.follow_pools(&self.proxy, backends);
        self.forwarding
            .recompute_desired_state(backends, &node.config, &node.identity.name);
        if self.forwarding.needs_kernel_rules() {
            self.pass_external_counts_to_proxy();
        }
        let pause = (clock::now().since(started_at) * POOLS_PAUSE_FACTOR).min(LONGEST_POOLS_PAUSE);
        self.has_outdated_pools = false;
        self.may_update_pools_at = started_at + pause;
    }

    /// Notes that the core has other pools. The proxy gets them soon, or with [`flush_pools`](Self::flush_pools).
    pub(crate) const fn mark_pools_outdated(&mut self) {
        self.has_outdated_pools = true;
    }

    /// Passes outdated pools to the proxy now. Call this before you confirm a change.
    pub(crate) fn flush_pools(&mut self, backends: &core::Services, node: &Node) {
        if self.has_outdated_pools {
            self.update_backend_pools(backends, node);
        }
    }

    /// Notes that the core has other shares of the backends' limits.
    pub(crate) const fn mark_shares_outdated(&mut self) {
        self.has_outdated_shares = true;
    }

    /// Lets [`exchange_shares_and_loads`](Self::exchange_shares_and_loads) return the loads.
    pub(crate) const fn request_loads(&mut self) {
        self.owes_loads = true;
    }

    /// When the pools (each service's usable backends) have to be passed to the proxy next. `None`
    /// if they are up to date.
    fn next_pool_update_at(&self) -> Option<Time> {
        self.has_outdated_pools.then_some(self.may_update_pools_at)
    }

    /// When the control loop has to wake up next to update the proxy's backend pools, or to resume
    /// the proxy after an upgrade. `None` if neither is pending.
    pub(crate) fn deadline(&self) -> Option<Time> {
        let resume_at =
            (self.incoming.as_ref()).and_then(|incoming| incoming.deadline(clock::now()));
        self.next_pool_update_at()
            .into_iter()
            .chain(resume_at)
            .chain((self.writers.is_pending()).then(|| clock::now() + CONFIRMATION_INTERVAL))
            .min()
    }

    /// The proxy's replies about the services with a writer.
    pub(crate) fn answer_writer_requests(
        &mut self,
        backends: &core::Services,
        node: &Node,
    ) -> Vec<Input> {
        // The old daemon of an upgrade may still have connections to a former writer.
        if self.incoming.is_some() {
            return Vec::new();
        }
        if self.writers.is_pending() {
            self.flush_pools(backends, node);
        }
        self.writers.poll(&self.proxy, backends)
    }

    /// Whether the proxy is still paused after an upgrade. The old daemon then admits the clients with its
    /// last pools, so no new override applies yet.
    pub(crate) fn does_old_daemon_admit_clients(&self) -> bool {
        (self.incoming.as_ref()).is_some_and(IncomingConnections::is_proxy_paused)
    }

    /// Passes this node's `shares` of the backends' `max_connections` to the proxy. Returns the number
    /// of clients at each backend as an input, if the core has asked for it.
    pub(crate) fn exchange_shares_and_loads(&mut self, shares: &BackendShares) -> Option<Input> {
        if std::mem::take(&mut self.has_outdated_shares) || self.owes_loads {
            self.proxy.set_shares(shares.clone());
        }
        // This can resume the proxy. Without its shares, a new UDP client would then evict all
        // sessions of a backend with a limit.
        let arrived = (self.incoming).take_if(|incoming| incoming.poll(&self.proxy, clock::now()));
        // The connections may belong to a removed service, which has no pool yet.
        self.has_outdated_pools |= arrived.is_some();
        // A count of only a part of the connections would give their places to other nodes.
        if !self.owes_loads || self.does_old_daemon_admit_clients() {
            return None;
        }
        self.owes_loads = false;
        Some(Input::BackendLoads(self.proxy.backend_loads()))
    }

    /// Does the periodic work for the services: detects hung proxy workers, retries listeners that
    /// could not be opened, and starts, updates or stops the forwarder process.
    fn supervise_components(
        &mut self,
        Decisions {
            backends,
            holders,
            timing,
            ..
        }: Decisions<'_>,
        node: &Node,
        launcher: &Arc<Launcher>,
        now: Time,
    ) {
        match self
            .workers
            .detect_hang_or_recovery(&self.proxy.loop_counts(), now)
        {
            Some(true) => Event::WorkerResumed {}.emit(),
            Some(false) => Event::WorkerStuck {}.emit(),
            None => {}
        }
        if self
            .overlap_until
            .take_if(|until| now >= *until && !self.forwarding.is_starting())
            .is_some()
        {
            self.forwarding.remove_unconfigured_frontends();
            if self.listeners.has_open_unconfigured_listener() {
                self.reconfigure_proxy(OpenedListeners::new(), backends, node);
            }
        }
        if let Some(opened) = self
            .listeners
            .retry_missing_listeners(&node.config, launcher, now)
            .filter(|opened| !opened.is_empty())
        {
            self.reconfigure_proxy(opened, backends, node);
        }
        if self.forwarding.update_held_vips(holders.vips, &node.config) {
            self.pass_external_counts_to_proxy();
        }
        self.forwarding
            .supervise_forwarder(backends, holders.members, timing, node, launcher, now);
        if now >= self.clients_due {
            self.update_client_sample(now);
        }
    }

    /// Adds the proxy's latest clients to the sample, by which a reload judges a new file.
    pub(crate) fn update_client_sample(&mut self, now: Time) {
        self.clients_due = now + SAMPLE_INTERVAL;
        self.clients.remove_expired(now);
        for client in self.proxy.take_sample() {
            self.clients.record(client, now);
        }
        if now >= self.open_clients_due {
            self.open_clients_due = now + OPEN_SAMPLE_INTERVAL;
            self.proxy.sample_open_connections();
        }
    }

    /// Returns an input for the core for each service for which this node has started or stopped
    /// accepting clients.
    pub(crate) fn listening_state_changes(
        &self,
        backends: &core::Services,
        node: &Node,
    ) -> Vec<Input> {
        let changes = node.config.services.iter().filter_map(|configured| {
            let service = backends.get(configured.id)?;
            let listening = match configured.forward {
                // With a hung worker no service counts as listening, so that the VIPs move to
                // another node. The kernel would keep assigning clients to that worker.
                Forward::Proxy => {
                    self.workers.are_all_workers_responsive()
                        && self.listeners.failures.keys().all(|missing| {
                            missing.transport != configured.transport
                                || !configured.listeners.contains(&missing.address)
                        })
                }
                // Leave the service's state unchanged until a newly started forwarder has reported.
                Forward::Kernel => self.forwarding.is_working()?,
            };
            (listening != service.is_listening()).then_some(Input::Health(HealthInput::Listening {
                service: service.id(),
                listening,
            }))
        });
        changes.collect()
    }

    /// Passes the counts of the kernel's forwarded connections to the proxy, so that status and
    /// metrics include them.
    pub(crate) fn pass_external_counts_to_proxy(&self) {
        self.proxy
            .set_forwarded(self.forwarding.connection_counts());
    }

    /// Starts to count the open connections whose destination is one of the `addresses` of a VIP.
    /// `take_finished_connection_counts` returns the result.
    pub(crate) fn start_counting_connections(&mut self, vip: VipId, addresses: &[IpAddr]) {
        let count = PendingCount {
            of_proxy: self.proxy.count_connections(addresses),
            local: None,
            has_incoming: self.incoming.is_some(),
        };
        self.counts.insert(vip, count);
    }

    /// Removes the finished counts of the open connections to VIPs, and returns each as an input
    /// for the core.
    fn take_finished_connection_counts(&mut self) -> Vec<Input> {
        let mut inputs = Vec::new();
        self.counts.retain(|&vip, count| {
            let Some((own, local)) = count.of_proxy.result().zip(count.local) else {
                return true;
            };
            let connections = own + local + u64::from(count.has_incoming);
            inputs.push(Input::Vip(
                vip,
                VipInput::ConnectionsCounted { connections },
            ));
            false
        });
        inputs
    }

    /// Cuts the connections of clients that connected to one of `addresses`: those of one `service`,
    /// or of all.
    pub(crate) fn abandon_connections(
        &mut self,
        service: Option<ServiceId>,
        addresses: &[IpAddr],
    ) -> ConnectionCount {
        if let Some(incoming) = &mut self.incoming {
            incoming.abandoned.insert((service, addresses.to_vec()));
        }
        self.proxy.abandon_connections(service, addresses)
    }

    /// Cuts the connections to those of the VIPs' `addresses` that the file of `node` no longer has.
    pub(crate) fn abandon_connections_to_removed_vips(
        &mut self,
        mut addresses: Vec<IpAddr>,
        node: &Node,
    ) {
        let remaining = node.config.vip_addresses();
        addresses.retain(|address| !remaining.contains(address));
        if !addresses.is_empty() {
            self.abandon_connections(None, &addresses);
        }
    }

    /// The problems of the services, for the status: listeners that can't be opened, faults of the
    /// kernel's forwarding, failed path checks and full ports. `main_source` returns the client
    /// address that has most of the connections of a full service.
    pub(crate) fn problems(
        &self,
        backends: &core::Services,
        main_source: impl Fn(ServiceId) -> Option<chinthe_proxy::Source>,
        now: Time,
    ) -> impl Iterator<Item = Problem> {
        let missing = self
            .listeners
            .failures
            .iter()
            .filter_map(|(listener, failure)| {
                Some(Problem::ListenerMissing {
                    service: backends.get(listener.service)?.name().into(),
                    failure: failure.clone(),
                })
            });
        missing
            .chain(self.forwarding.problems(backends, now))
            .chain(self.paths.problems(main_source))
    }
}
