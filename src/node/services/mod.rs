//! The components that carry client connections to the backends: the proxy, the kernel's
//! forwarding, and the old daemons that finish their connections after an upgrade.

pub(crate) mod connection_log;
pub(crate) mod forwarding;
pub(crate) mod listeners;
pub(crate) mod path_checks;
#[cfg(test)]
mod pool_tests;
mod ports;
mod worker_watch;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use self::forwarding::KernelForwarding;
use self::listeners::ProxyListeners;
use self::path_checks::PathCheckDiagnosis;
use self::worker_watch::ProxyWorkerWatch;
use crate::setup::Node;
use crate::setup::listeners::{Listener, OpenedListeners};
use crate::trial::ClientHistory;
use crate::upgrade::OldDaemons;
use chinthe_config::{Forward, Transport};
use chinthe_core::{BackendShares, Core, Input, Time, VipId};
use chinthe_privileged::clock;
use chinthe_privileged::launcher::Launcher;
use chinthe_proxy::{ConnectionCount, Plan, Proxy};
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
/// How often the daemon records which service addresses have clients. A reload uses that history to
/// detect that it would remove an address in use.
const HISTORY_INTERVAL: Duration = Duration::from_secs(1);

/// The control loop's handle for all components that carry client connections: the proxy with its
/// listeners, the kernel's forwarding, and the old daemons that still run after an upgrade.
pub(crate) struct Services {
    pub(crate) proxy: Arc<Proxy>,
    pub(crate) listeners: ProxyListeners,
    pub(crate) workers: ProxyWorkerWatch,
    pub(crate) forwarding: KernelForwarding,
    pub(crate) paths: PathCheckDiagnosis,
    pub(crate) old_daemons: OldDaemons,
    pub(crate) clients: ClientHistory,
    clients_due: Time,
    /// The unfinished counts of the open connections to each VIP: the pending count of the proxy
    /// workers, and the number of connections to other local programs, once the guard process has
    /// reported it.
    counts: BTreeMap<VipId, (ConnectionCount, Option<u64>)>,
    overlap_until: Option<Time>,
    /// Whether the pools (each service's usable backends) may have changed since they were last
    /// passed to the proxy and the forwarder.
    pub(crate) has_outdated_pools: bool,
    may_update_pools_at: Time,
    /// Whether this node's shares of the backends' `max_connections` have changed, or an old daemon
    /// may have reported its load, so that
    /// [`split_backend_limits_among_daemons`](Self::split_backend_limits_among_daemons) has to run.
    pub(crate) has_outdated_shares: bool,
    /// Whether the core has asked for the number of clients at each backend, and still waits for
    /// the reply, [`Input::BackendLoads`].
    pub(crate) owes_loads: bool,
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
            old_daemons: OldDaemons::default(),
            clients: ClientHistory::default(),
            clients_due: Time::ZERO,
            counts: BTreeMap::new(),
            overlap_until: None,
            has_outdated_pools: false,
            may_update_pools_at: Time::ZERO,
            has_outdated_shares: false,
            owes_loads: false,
        }
    }

    /// Applies the configuration of `node` to the proxy and to the kernel's forwarding. `opened`
    /// has the sockets of the listeners that this configuration adds.
    pub(crate) fn apply_config(
        &mut self,
        opened: OpenedListeners,
        core: &Core,
        node: &Node,
        now: Time,
    ) {
        self.overlap_until = Some(now + OVERLAP);
        self.listeners.set_config(&node.config);
        self.reconfigure_proxy(opened, core, node);
        self.update_backend_pools(core, node);
    }

    fn reconfigure_proxy(&mut self, opened: OpenedListeners, core: &Core, node: &Node) {
        let services = &node.config.services;
        let is_forwarded = |listener: &Listener| {
            node.config
                .forwarded_services()
                .any(|service| service.id == listener.service)
        };
        let keep = |listener: &Listener| self.overlap_until.is_some() && is_forwarded(listener);
        let before = self.listeners.configured_or_open();
        let listeners = self
            .listeners
            .reconcile(opened, self.proxy.loop_counts().len(), keep);
        if before
            .difference(&self.listeners.configured_or_open())
            .any(|closed| closed.transport == Transport::Udp)
        {
            self.old_daemons.close_udp_listeners();
        }
        let plan = Plan::new(services);
        self.forwarding.begun.forget_removed(&plan);
        self.old_daemons.relayed.forget_removed(&plan);
        self.pass_external_counts_to_proxy();
        self.proxy.replan(plan, core.pools(), listeners);
    }

    pub(crate) fn update_backend_pools(&mut self, core: &Core, node: &Node) {
        let started_at = clock::now();
        let pools = core.pools();
        self.old_daemons.send_backend_pools(&pools);
        self.proxy.set_pools(pools);
        self.forwarding
            .recompute_desired_state(core, &node.config, &node.identity.name);
        let pause = (clock::now().since(started_at) * POOLS_PAUSE_FACTOR).min(LONGEST_POOLS_PAUSE);
        self.has_outdated_pools = false;
        self.may_update_pools_at = started_at + pause;
    }

    /// When the pools (each service's usable backends) have to be passed to the proxy next. `None`
    /// if they are up to date.
    pub(crate) fn next_pool_update_at(&self) -> Option<Time> {
        self.has_outdated_pools.then_some(self.may_update_pools_at)
    }

    /// When the control loop has to wake up next to update the proxy's backend pools, or to read
    /// the first report of an old daemon after an upgrade. `None` if neither is pending.
    pub(crate) fn deadline(&self) -> Option<Time> {
        let deadlines = [self.next_pool_update_at(), self.old_daemons.deadline()];
        deadlines.into_iter().flatten().min()
    }

    /// Divides this node's shares of the backends' `max_connections` between the proxy and the old
    /// daemons that still run after an upgrade. Returns the number of clients at each backend as an
    /// input, if the core has asked for it.
    pub(crate) fn split_backend_limits_among_daemons(&mut self, core: &Core) -> Option<Input> {
        if !self.has_outdated_shares && !self.owes_loads {
            return None;
        }
        let loads = self
            .old_daemons
            .split_backend_limits_among_daemons(core, &self.proxy)?;
        self.has_outdated_shares = false;
        std::mem::take(&mut self.owes_loads).then_some(Input::BackendLoads(loads))
    }

    /// Does the periodic work for the services: detects hung proxy workers, retries listeners that
    /// could not be opened, reads the reports of old daemons, and starts, updates or stops the
    /// forwarder process.
    pub(crate) fn supervise_components(
        &mut self,
        core: &Core,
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
                self.reconfigure_proxy(OpenedListeners::new(), core, node);
            }
        }
        if let Some(opened) = self
            .listeners
            .retry_missing_listeners(&node.config, launcher, now)
            .filter(|opened| !opened.is_empty())
        {
            self.reconfigure_proxy(opened, core, node);
        }
        let has_moved = self.forwarding.update_held_vips(core, &node.config);
        let has_reports = self.old_daemons.read_reports_if_due(now);
        self.has_outdated_shares |= has_reports;
        if has_reports || has_moved {
            self.has_outdated_pools |= self.old_daemons.has_daemon_with_stale_backend_pools();
            self.pass_external_counts_to_proxy();
        }
        self.forwarding
            .supervise_forwarder(core, &node.config, &node.identity.name, launcher, now);
        if now >= self.clients_due {
            self.update_client_history(now);
        }
    }

    /// Records in the client history which service addresses have had clients lately, through the
    /// proxy or the kernel, and some of the proxy's client addresses. A reload uses the history to
    /// predict whether it would cut clients off.
    pub(crate) fn update_client_history(&mut self, now: Time) {
        self.clients_due = now + HISTORY_INTERVAL;
        self.clients.remove_expired(now);
        let forwarded = self.forwarding.frontends_with_connections();
        let forwarded = forwarded.map(|address| (Transport::Tcp, address));
        for (transport, address) in self.proxy.take_used_frontends().chain(forwarded) {
            self.clients.record_port_use(transport, address, now);
        }
        for (service, address) in self.proxy.take_client_sample() {
            self.clients.record_client(service, address, now);
        }
    }

    /// Returns an input for the core for each service for which this node has started or stopped
    /// accepting clients.
    pub(crate) fn listening_state_changes(&self, core: &Core, node: &Node) -> Vec<Input> {
        let changes = node.config.services.iter().filter_map(|configured| {
            let service = core.service(configured.id)?;
            let listening = match configured.forward {
                // With a hung worker no service counts as listening, so that the VIPs move to
                // another node. The kernel would keep assigning clients to that worker.
                Forward::Proxy => {
                    self.workers.are_all_workers_responsive()
                        && self
                            .listeners
                            .failures
                            .keys()
                            .all(|missing| missing.service != service.id())
                }
                // Leave the service's state unchanged until a newly started forwarder has reported.
                Forward::Kernel => self.forwarding.is_working()?,
            };
            (listening != service.is_listening()).then_some(Input::Listening {
                service: service.id(),
                listening,
            })
        });
        changes.collect()
    }

    /// Passes the counts of the kernel's forwarded connections and of old daemons' connections to
    /// the proxy, so that status and metrics include them.
    pub(crate) fn pass_external_counts_to_proxy(&self) {
        self.proxy.set_forwarded(
            self.old_daemons
                .add_traffic_to(self.forwarding.connection_counts()),
        );
    }

    /// Starts to count the open connections whose destination is one of the `addresses` of a VIP.
    /// `take_finished_connection_counts` returns the result.
    pub(crate) fn start_counting_connections(&mut self, vip: VipId, addresses: &[IpAddr]) {
        self.counts
            .insert(vip, (self.proxy.count_connections(addresses), None));
    }

    /// Stores how many connections other programs on this machine have at a VIP, as the guard
    /// process has counted them. The number becomes part of the unfinished count of that VIP's
    /// connections.
    pub(crate) fn record_local_connections(&mut self, vip: VipId, connections: u64) {
        self.counts
            .entry(vip)
            .and_modify(|(_, local)| *local = Some(connections));
    }

    /// Removes the finished counts of the open connections to VIPs, and returns each as an input
    /// for the core. Old daemons, which still run after an upgrade, don't report their connections
    /// by VIP, so all of theirs count for every VIP.
    pub(crate) fn take_finished_connection_counts(&mut self) -> Vec<Input> {
        let mut inputs = Vec::new();
        self.counts.retain(|&vip, (count, local)| {
            let Some((own, local)) = count.result().zip(*local) else {
                return true;
            };
            let connections = own + local + self.old_daemons.count_open_connections();
            inputs.push(Input::ConnectionsCounted { vip, connections });
            false
        });
        inputs
    }

    /// Cuts the connections of clients that connected to one of `addresses`.
    pub(crate) fn abandon_connections_to_addresses(&self, addresses: &[IpAddr]) {
        self.proxy.abandon_connections(None, addresses);
        self.old_daemons.abandon_connections_to_addresses(addresses);
    }

    /// The problems of the services, for the status: listeners that can't be opened, faults of the
    /// kernel's forwarding, failed path checks and full ports. `main_source` returns the client
    /// address that has most of the connections of a full service.
    pub(crate) fn problems(
        &self,
        core: &Core,
        main_source: impl Fn(chinthe_core::ServiceId) -> Option<chinthe_proxy::Source>,
        now: Time,
    ) -> impl Iterator<Item = Problem> {
        let missing = self
            .listeners
            .failures
            .iter()
            .filter_map(|(listener, failure)| {
                Some(Problem::ListenerMissing {
                    service: core.service(listener.service)?.name().into(),
                    failure: failure.clone(),
                })
            });
        missing
            .chain(self.forwarding.problems(core, now))
            .chain(self.paths.problems(core, main_source))
    }
}
