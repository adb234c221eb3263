//! Services with `forward = "kernel"`: computes the desired state for the forwarder process, and
//! restarts that process when it ends or hangs.
//!
//! The kernel continues to forward without a forwarder. Only changes wait for the next one.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::time::Duration;

use crate::upgrade::{HandoverSockets, SocketPurpose};
use chinthe_config::identity::{Host, ThisHost};
use chinthe_config::{Config, Failure, Node, Service};
use chinthe_core::NodeInput;
use chinthe_core::forwarder_watchdog::ForwarderWatchdog;
use chinthe_core::{
    self as core, BackendId, Endpoint, EndpointId, Input, Members, ServiceId, Time, Transfers,
    Vips, timing::Timing,
};
use chinthe_privileged::forwarding::{
    Admission, BackendConnectionCount, DesiredState, DroppingChain, ForwardFirewall, Forwarder,
    ForwarderReport, ForwarderState, ForwardingObstacle, Frontend, Order,
};
use chinthe_privileged::guard::SpareTableOwner;
use chinthe_privileged::launcher::{Launcher, Role};
use chinthe_proxy::{Forwarded, Pool};
use chinthe_report::status::{self, Problem};
use chinthe_report::telemetry::Event;

/// The time between two attempts to start the forwarder, the process that manages the kernel's
/// rules for services with `forward = "kernel"`.
const RESTART_INTERVAL: Duration = Duration::from_secs(1);
/// How long a forwarder process that is no longer needed may take to remove its nftables rules and
/// connections, before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);
/// The status reports a shortage of SNAT ports from this many open and recently closed connections
/// between one VIP address and one backend, because the kernel's search for a free port can then
/// fail.
const CROWDED: u64 = 40_000;
/// A closed connection keeps its SNAT port for this long: the default of
/// `nf_conntrack_tcp_timeout_time_wait`.
const TIME_WAIT: Duration = Duration::from_secs(120);
/// The width of the time buckets in which closed connections are counted, to estimate how many SNAT
/// ports are still in `TIME_WAIT`.
const CLOSED_STEP: Duration = Duration::from_secs(5);

/// The recently closed connections from one service address to one backend, counted in time buckets
/// of `CLOSED_STEP`. Each entry has a bucket's start time and its count, the oldest first.
#[derive(Default)]
struct RecentlyClosedConnections(VecDeque<(Time, u64)>);

impl RecentlyClosedConnections {
    fn add(&mut self, count: u64, now: Time) {
        match self.0.back_mut() {
            Some((since, sum)) if now.since(*since) < CLOSED_STEP => *sum += count,
            Some(_) | None => {
                self.0.retain(|(since, _)| now.since(*since) < TIME_WAIT);
                self.0.push_back((now, count));
            }
        }
    }

    /// How many of these closed connections still occupy their SNAT source port, because they
    /// closed less than `TIME_WAIT` ago.
    fn count_in_time_wait(&self, now: Time) -> u64 {
        let recent = self
            .0
            .iter()
            .filter(|(since, _)| now.since(*since) < TIME_WAIT);
        recent.map(|(_, count)| count).sum()
    }
}

/// A backend for which the kernel is running out of SNAT source ports at one address of a VIP.
pub(super) struct CrowdedBackend {
    pub(super) service: ServiceId,
    pub(super) backend: BackendId,
    pub(super) vip: IpAddr,
}

/// The daemon's handle for the forwarder, the process that manages the kernel's rules for services
/// with `forward = "kernel"`. It has the state that the forwarder should set up, and the state that
/// it has reported.
#[derive(Default)]
pub(crate) struct KernelForwarding {
    forwarder: Option<Forwarder>,
    /// The netlink socket that owns the spare nftables table, a copy of the forwarding rules that
    /// stays in force if the forwarder process dies. `None` while no service needs the rules, or if
    /// the kernel has no firewall.
    spare_owner: Option<SpareTableOwner>,
    /// A forwarder that was ordered to stop, and the deadline at which it is killed. The next
    /// forwarder starts only after it has ended.
    stopping: Option<(Forwarder, Time)>,
    pub(crate) watch: ForwarderWatchdog,
    /// The earliest time at which the next forwarder process may be started.
    start_at: Time,
    /// The state that the forwarder process has to set up in the kernel: the service addresses with
    /// their backends, the VIPs that this node holds, and the peers for replication.
    desired: DesiredState,
    /// How many of the service addresses in `desired.frontends` come from the current
    /// configuration. A reload has removed the rest, whose rules stay for a short time.
    configured: usize,
    /// The last desired state that was sent to the running forwarder.
    sent: Option<DesiredState>,
    state: ForwarderState,
    /// The progress of the bulk syncs of conntrack entries between this node and others, as it was
    /// last passed to the core.
    reported: Option<Transfers>,
    /// Maps (frontend address, backend address) to the service and the backend for which such
    /// connections are counted.
    owners: BTreeMap<(SocketAddr, SocketAddr), (ServiceId, BackendId)>,
    /// How many forwarded connections have begun on this node, by service and backend.
    pub(super) begun: Forwarded,
    /// The recently closed forwarded connections, by service address and backend address. They
    /// still occupy SNAT ports.
    closed: BTreeMap<(SocketAddr, SocketAddr), RecentlyClosedConnections>,
    /// The addresses of all nodes with which this daemon has ever replicated conntrack entries. A
    /// backend at one of them gets no forwarded clients.
    nodes: BTreeSet<IpAddr>,
    /// A cache of whether a backend's address belongs to this machine, because each lookup takes
    /// several system calls.
    is_local: BTreeMap<IpAddr, bool>,
    /// The backends that get no forwarded clients because their address belongs to a node of the
    /// cluster, each with that address.
    on_nodes: Vec<(BackendId, IpAddr)>,
    firewall: ForwardFirewall,
    /// The chains of the host's firewall that drop, or may drop, a service's forwarded packets. The
    /// key is the service and the chain's name.
    obstructions: BTreeMap<(ServiceId, String), Admission>,
}

impl KernelForwarding {
    /// Creates the handle without starting a forwarder process. `instance` is the number that
    /// distinguishes this daemon from others in the same network namespace.
    pub(crate) fn new(instance: u8) -> Self {
        Self {
            desired: DesiredState {
                instance,
                ..DesiredState::default()
            },
            state: Self::initial_state(),
            ..Self::default()
        }
    }

    /// Recomputes what the kernel should forward, after a change of the configuration or of the
    /// backends.
    pub(crate) fn recompute_desired_state(
        &mut self,
        backends: &core::Services,
        config: &Config,
        node: &str,
    ) {
        let before = std::mem::take(&mut self.desired.frontends);
        self.add_frontends(backends, config, node);
        self.configured = self.desired.frontends.len();
        let configured: BTreeSet<_> = self
            .desired
            .frontends
            .iter()
            .map(|frontend| frontend.address)
            .collect();
        let retired = (before.iter()).filter(|frontend| !configured.contains(&frontend.address));
        self.desired
            .frontends
            .extend(retired.map(|frontend| Frontend {
                backends: Vec::new(),
                has_unchecked: false,
                ..frontend.clone()
            }));
        self.desired.revision += u64::from(self.desired.frontends != before);
    }

    fn add_frontends(&mut self, backends: &core::Services, config: &Config, node: &str) {
        let services: Vec<&Service> = config.forwarded_services().collect();
        self.on_nodes.clear();
        let obstructed = std::mem::take(&mut self.obstructions);
        if services.is_empty() {
            return;
        }
        let pools = backends.pools();
        let nowhere = Arc::<Pool>::default();
        let was_local = std::mem::take(&mut self.is_local);
        let mut of_nodes = self.nodes.clone();
        of_nodes.extend(
            config
                .cluster
                .nodes
                .values()
                .copied()
                .chain(config.vip_addresses()),
        );
        self.desired.interfaces = config.vip_interfaces(node);
        for service in services {
            let id = service.id;
            let pool = pools.get(&id).unwrap_or(&nowhere);
            let mut all_backends = BTreeSet::new();
            let servers: Vec<_> = (backends.get(id).into_iter())
                .flat_map(backend_addresses)
                .collect();
            for &(backend, address) in &servers {
                // Leave out backends that are on a node of the cluster. `chinthe check` can't find
                // all of them, because a backend can have a DNS name, and a node can have several
                // addresses.
                let ip = address.ip();
                let is_local = was_local
                    .get(&ip)
                    .copied()
                    .unwrap_or_else(|| ThisHost.is_local(ip));
                self.is_local.insert(ip, is_local);
                if is_local || of_nodes.contains(&ip) {
                    self.on_nodes.push((backend, ip));
                } else {
                    all_backends.insert(address);
                }
            }
            for found in self.firewall.obstructing_chains(
                config,
                node,
                service,
                all_backends.iter().copied(),
            ) {
                let key = (id, found.chain.name.clone());
                if found.admission == Admission::Dropped
                    && obstructed.get(&key) != Some(&found.admission)
                {
                    Event::ForwardingBlocked { chain: &key.1 }.emit();
                }
                self.obstructions.insert(key, found.admission);
            }
            let mut backends = chinthe_proxy::turns(pool);
            backends.retain(|backend| all_backends.contains(backend));
            for address in frontend_addresses(service, config) {
                // Also a drained backend can have connections, from before this daemon's start. The
                // kernel counts by address, so of two backends at one, the one in use comes last.
                let in_use = (pool.targets.iter().filter(|target| target.weight > 0))
                    .map(|target| (target.backend, target.address));
                let owners = (servers.iter().copied().chain(in_use))
                    .map(|(backend, server)| ((address, server), (id, backend)));
                self.owners.extend(owners);
                self.desired.frontends.push(Frontend {
                    address,
                    backends: backends.clone(),
                    all_backends: all_backends.clone(),
                    has_unchecked: pool.has_unchecked,
                    timeout: service.half_closed_timeout(),
                });
            }
        }
    }

    /// Clears the caches that depend on this machine's addresses and routes. Call
    /// [`recompute_desired_state`](Self::recompute_desired_state) afterwards.
    pub(crate) fn clear_address_and_route_caches(&mut self) {
        self.is_local.clear();
        self.firewall.clear_cache_and_reread_interfaces();
    }

    /// Stores the host's firewall chains that drop packets, as the forwarder process has found
    /// them, and checks again whether they block a forwarded service.
    pub(crate) fn set_firewall_chains(
        &mut self,
        chains: Vec<DroppingChain>,
        backends: &core::Services,
        config: &Config,
        node: &str,
    ) {
        self.firewall = ForwardFirewall::new(chains);
        self.recompute_desired_state(backends, config, node);
    }

    /// Whether the forwarder process is needed, because a configured service has
    /// `forward = "kernel"`.
    fn is_needed(&self) -> bool {
        self.configured > 0
    }

    /// Whether the kernel needs forwarding rules: for a configured service, or for a service
    /// address that a reload has just removed and whose rules stay for a short time.
    pub(crate) fn needs_kernel_rules(&self) -> bool {
        !self.desired.frontends.is_empty()
    }

    /// Whether a service needs the forwarder, and the forwarder has not sent its first report yet.
    pub(crate) fn is_starting(&self) -> bool {
        self.is_needed() && self.is_working().is_none()
    }

    /// Stops forwarding at the service addresses (frontends) that a reload has taken out of the
    /// configuration. Until this call their rules stay, but have no backends for new connections.
    pub(crate) fn remove_unconfigured_frontends(&mut self) {
        self.desired.frontends.truncate(self.configured);
    }

    /// Records which VIPs this node holds. Returns whether they have changed, and with them the
    /// [connection counts](Self::connection_counts), which cover only held VIPs.
    pub(crate) fn update_held_vips(&mut self, vips: &Vips, config: &Config) -> bool {
        if !self.needs_kernel_rules() {
            return false;
        }
        let held = config
            .vips
            .iter()
            .filter(|vip| vips.is_held_here(vip.id))
            .flat_map(chinthe_config::Vip::ips);
        let before = std::mem::replace(&mut self.desired.held, held.collect());
        before != self.desired.held
    }

    /// Starts the forwarder if one is needed, and sends it the desired state when that has changed.
    /// Stops a forwarder that is not needed, without waiting for it.
    pub(crate) fn supervise_forwarder(
        &mut self,
        backends: &core::Services,
        members: &Members,
        timing: Timing,
        node: &Node,
        launcher: &Launcher,
        now: Time,
    ) {
        self.poll_stopping_forwarder(launcher, now);
        if self.forwarder.is_none() {
            // A new forwarder accepts only the services of the current configuration, so remove the
            // retired ones first.
            self.remove_unconfigured_frontends();
        }
        if !self.needs_kernel_rules() {
            // Close the daemon's copy of this socket before the forwarder stops. Closing the last
            // copy waits for the kernel, and the control loop must not wait.
            self.spare_owner = None;
            if let Some(forwarder) = self.forwarder.take() {
                // The send fails only if the forwarder is dead already.
                let _ = forwarder.send(&Order::Stop);
                self.stopping = Some((forwarder, now + STOP_TIMEOUT));
                self.sent = None;
                self.state = Self::initial_state();
            }
            return;
        }
        self.desired.longest_lease = timing.max_address_lifetime();
        self.desired.peers = members.replication_peers(now);
        if !self.desired.peers.is_subset(&self.nodes) {
            self.nodes.extend(&self.desired.peers);
            self.recompute_desired_state(backends, &node.config, &node.identity.name);
        }
        let connections = sum_open_connections(self.state.counts.iter());
        if self.forwarder.is_some()
            && self
                .watch
                .detect_hang(timing.hang_timeout, connections, now)
        {
            // The kill fails only if the launcher is dead, and then this process dies too.
            let _ = launcher.kill_processes_with_role(Role::Forwarder);
            self.handle_forwarder_loss("the process hangs");
        }
        if self.forwarder.is_none() && self.stopping.is_none() && now >= self.start_at {
            self.watch.restart_timeout(now);
            self.start_at = now + RESTART_INTERVAL;
            self.spare_owner = self.spare_owner.take().or_else(SpareTableOwner::open);
            match Forwarder::start(launcher, self.spare_owner.as_ref()) {
                Ok(forwarder) => self.forwarder = Some(forwarder),
                Err(error) => Event::ForwarderLost {
                    error: &error.to_string(),
                }
                .emit(),
            }
        }
        if let Some(forwarder) = self.forwarder.as_ref()
            && self.sent.as_ref() != Some(&self.desired)
        {
            // If the forwarder's socket is full, `sent` stays unchanged, so the next round sends
            // the state again.
            if forwarder
                .send(&Order::SetDesiredState(self.desired.clone()))
                .is_ok()
            {
                self.sent = Some(self.desired.clone());
            }
        }
    }

    fn poll_stopping_forwarder(&mut self, launcher: &Launcher, now: Time) {
        let Some((forwarder, deadline)) = &mut self.stopping else {
            return;
        };
        if !matches!(forwarder.receive(), Ok(Some(_))) {
            self.stopping = None;
        } else if now >= *deadline {
            // The kill fails only if the launcher is dead, and then this process dies too.
            let _ = launcher.kill_processes_with_role(Role::Forwarder);
            self.stopping = None;
        }
    }

    /// Returns the reports that have arrived from the forwarder process, without blocking. If the
    /// process has ended, this logs that, so that a new one is started later.
    pub(crate) fn receive_reports(&mut self, now: Time) -> Vec<ForwarderReport> {
        let Some(forwarder) = &mut self.forwarder else {
            return Vec::new();
        };
        let reason = match forwarder.receive() {
            Ok(Some(reports)) => {
                if !reports.is_empty() {
                    self.watch.restart_timeout(now);
                }
                return reports;
            }
            Ok(None) => "the process has ended".to_owned(),
            Err(error) => error.to_string(),
        };
        self.handle_forwarder_loss(&reason);
        Vec::new()
    }

    fn handle_forwarder_loss(&mut self, error: &str) {
        Event::ForwarderLost { error }.emit();
        self.forwarder = None;
        self.sent = None;
    }

    /// Stores the state that the forwarder has reported, and adds its new connections to the
    /// totals.
    pub(crate) fn record_reported_state(&mut self, state: ForwarderState, now: Time) {
        if state.missing != self.state.missing {
            match &state.missing {
                None => Event::ForwardingUp {}.emit(),
                Some(missing) => Event::ForwardingMissing {
                    reason: &missing.reason,
                }
                .emit(),
            }
        }
        for count in &state.counts {
            if let Some(owner) = self.owners.get(&(count.frontend, count.backend)) {
                self.begun.backends.entry(*owner).or_default().begun += count.begun;
            }
        }
        let configured = self
            .desired
            .frontends
            .iter()
            .flat_map(|frontend| &frontend.all_backends);
        let in_use: BTreeSet<_> = configured
            .chain(state.counts.iter().map(|count| &count.backend))
            .collect();
        self.owners
            .retain(|(_, backend), _| in_use.contains(backend));
        self.record_closed_connections(&state.counts, now);
        self.state = state;
    }

    /// Records how many forwarded connections have closed since the forwarder's previous report:
    /// those that were open then or have begun since, minus those that are open in `counts`.
    fn record_closed_connections(&mut self, counts: &[BackendConnectionCount], now: Time) {
        let key = |count: &BackendConnectionCount| (count.frontend, count.backend);
        let before = self.state.counts.iter();
        let mut closed: BTreeMap<_, _> = before.map(|count| (key(count), count.open)).collect();
        for count in counts {
            let number = closed.entry(key(count)).or_default();
            // Replicas add to the open connections without having begun here.
            *number = (*number + count.begun).saturating_sub(count.open);
        }
        self.closed
            .retain(|_, closed| closed.count_in_time_wait(now) > 0);
        for (key, number) in closed {
            if number > 0 {
                self.closed.entry(key).or_default().add(number, now);
            }
        }
    }

    /// Passes a message of the conntrack replication from the node at `from` on to this node's
    /// forwarder process.
    pub(crate) fn deliver_replication_message(&self, from: IpAddr, message: Vec<u8>) {
        if let Some(forwarder) = &self.forwarder {
            // If the forwarder's socket is full, the message is lost, and the peer retransmits it.
            let _ = forwarder.send(&Order::Deliver { from, message });
        }
    }

    fn initial_state() -> ForwarderState {
        ForwarderState {
            missing: Some(ForwardingObstacle::forwarder_still_starting()),
            ..ForwarderState::default()
        }
    }

    /// Whether the kernel forwards connections, according to the forwarder's last report. `None`
    /// before the first report. The result stays valid after the forwarder has died, because its
    /// rules stay.
    pub(crate) fn is_working(&self) -> Option<bool> {
        (self.state != Self::initial_state()).then_some(self.state.missing.is_none())
    }

    /// Returns the progress of the bulk syncs of conntrack entries between nodes as an input for
    /// the core, if it has changed since the last call.
    pub(crate) fn take_conntrack_sync_progress(&mut self) -> Option<Input> {
        let transfers = self.is_needed().then_some(&self.state.transfers);
        (transfers != self.reported.as_ref()).then(|| {
            self.reported = transfers.cloned();
            Input::Node(NodeInput::Transfers(transfers.cloned()))
        })
    }

    /// The forwarder's connection counts for the VIPs that this node holds now. The daemon filters
    /// them itself, because a busy forwarder notices a move seconds later.
    fn connection_counts_of_held_vips(&self) -> impl Iterator<Item = &BackendConnectionCount> {
        self.state
            .counts
            .iter()
            .filter(|count| self.desired.held.contains(&count.frontend.ip()))
    }

    /// For each service and backend, how many connections the kernel has begun to forward on this
    /// node, and how many are open at the VIPs that this node holds.
    pub(crate) fn connection_counts(&self) -> Forwarded {
        let mut counts = self.begun.clone();
        for count in self.connection_counts_of_held_vips() {
            if let Some(owner) = self.owners.get(&(count.frontend, count.backend)) {
                counts.backends.entry(*owner).or_default().open += count.open;
                *counts
                    .open
                    .entry(EndpointId::new(count.backend, owner.1))
                    .or_default() += count.open;
            }
        }
        counts.in_use = self.endpoints_in_use();
        counts
    }

    /// See [`Forwarded::in_use`]. Replicas count too, because no node holds a VIP during its move.
    fn endpoints_in_use(&self) -> Option<BTreeSet<EndpointId>> {
        let is_complete = self.state.missing.is_none()
            && self.state.counted_revision == Some(self.desired.revision);
        let open = self.state.counts.iter().filter(|count| count.open > 0);
        let endpoints = open.filter_map(|count| {
            let (_, backend) = self.owners.get(&(count.frontend, count.backend))?;
            Some(EndpointId::new(count.backend, *backend))
        });
        is_complete.then(|| endpoints.collect())
    }

    /// The state of the kernel's forwarding for the node's status. `None` if no service has
    /// `forward = "kernel"`.
    pub(crate) fn status(&self) -> Option<status::Forwarding> {
        self.is_needed().then(|| status::Forwarding {
            missing: self
                .state
                .missing
                .as_ref()
                .map(|missing| missing.reason.clone()),
            replicas: sum_open_connections(self.state.counts.iter())
                - sum_open_connections(self.connection_counts_of_held_vips()),
            unconfirmed: self.state.unconfirmed,
            delay_microseconds: self.state.delay.as_micros() as u64,
        })
    }

    pub(crate) fn problems(&self, backends: &core::Services, now: Time) -> Vec<Problem> {
        if !self.is_needed() {
            return Vec::new();
        }
        let missing = self
            .state
            .missing
            .iter()
            .map(
                |ForwardingObstacle { reason, hint }| Problem::ForwardingMissing {
                    failure: Failure::new(reason, hint),
                },
            );
        let unconfined = self
            .state
            .unconfined
            .clone()
            .map(|error| Problem::ProcessUnconfined {
                process: "forwarder".into(),
                error,
            });
        let overridden = self
            .state
            .overridden
            .map(|address| Problem::ForwardingOverridden { address });
        let on_nodes = self.on_nodes.iter().filter_map(|&(id, address)| {
            Some(Problem::BackendOnNode {
                backend: backends.backend(id)?.into(),
                address,
            })
        });
        let crowded = self
            .backends_short_of_snat_ports(now)
            .filter_map(|crowded| {
                Some(Problem::FewSourcePorts {
                    backend: backends.backend(crowded.backend)?.into(),
                    vip: Some(crowded.vip),
                })
            });
        let obstructed = self
            .obstructions
            .iter()
            .filter_map(|((id, chain), admission)| {
                let service = backends.get(*id)?.name().to_owned();
                let chain = chain.clone();
                Some(if *admission == Admission::Dropped {
                    Problem::ForwardingBlocked { service, chain }
                } else {
                    Problem::ForwardingUncertain { service, chain }
                })
            });
        missing
            .chain(obstructed)
            .chain(unconfined)
            .chain(overridden)
            .chain(on_nodes)
            .chain(crowded)
            .collect()
    }

    /// The services with `forward = "kernel"` whose packets to at least one backend the host's
    /// firewall drops.
    pub(super) fn services_blocked_by_firewall(&self) -> impl Iterator<Item = ServiceId> {
        let dropped = self
            .obstructions
            .iter()
            .filter(|(_, admission)| **admission == Admission::Dropped);
        dropped.map(|((service, _), _)| *service)
    }

    /// The backends for which the kernel is running out of SNAT source ports at an address of a VIP
    /// that this node holds.
    pub(super) fn backends_short_of_snat_ports(
        &self,
        now: Time,
    ) -> impl Iterator<Item = CrowdedBackend> {
        let mut users = BTreeMap::new();
        for count in &self.state.counts {
            users.insert((count.frontend, count.backend), count.open);
        }
        for (key, closed) in &self.closed {
            *users.entry(*key).or_default() += closed.count_in_time_wait(now);
        }
        // Services with the same VIP and the same backend share their source ports.
        let mut used = BTreeMap::new();
        for ((frontend, backend), ports) in &users {
            *used.entry((frontend.ip(), *backend)).or_insert(0) += ports;
        }
        let crowded = users.into_keys().filter(move |(frontend, backend)| {
            self.desired.held.contains(&frontend.ip())
                && used[&(frontend.ip(), *backend)] >= CROWDED
        });
        crowded.filter_map(|(frontend, address)| {
            let &(service, backend) = self.owners.get(&(frontend, address))?;
            Some(CrowdedBackend {
                service,
                backend,
                vip: frontend.ip(),
            })
        })
    }

    /// The forwarder's socket. It becomes readable when a report has arrived or the forwarder has
    /// ended.
    pub(crate) fn socket(&self) -> Option<BorrowedFd<'_>> {
        self.forwarder.as_ref().map(AsFd::as_fd)
    }

    /// For an upgrade, adds a copy of one socket to the `sockets` for the new daemon: the netlink
    /// socket that owns the spare nftables table, a backup of the forwarding rules.
    pub(crate) fn copy_sockets(&self, sockets: &mut HandoverSockets) -> io::Result<()> {
        if let Some(SpareTableOwner(socket)) = &self.spare_owner {
            sockets.add_copy(SocketPurpose::SpareOwner(Role::Forwarder), socket)?;
        }
        Ok(())
    }

    /// In an upgrade, takes over the socket that owns the spare nftables table. That table is a
    /// copy of the forwarding rules that survives `nft flush ruleset`, and the kernel removes it
    /// when its socket closes.
    pub(crate) fn inherit_sockets(&mut self, sockets: &mut HandoverSockets) {
        self.spare_owner = sockets
            .take(&SocketPurpose::SpareOwner(Role::Forwarder))
            .map(SpareTableOwner);
    }

    /// Ends the forwarder, and waits until it has removed its rules.
    pub(crate) fn stop(&mut self) {
        self.spare_owner = None;
        if let Some(forwarder) = self.forwarder.take() {
            forwarder.stop();
        }
    }
}

/// The total number of open connections in `counts`.
fn sum_open_connections<'a>(counts: impl Iterator<Item = &'a BackendConnectionCount>) -> u64 {
    counts.map(|count| count.open).sum()
}

/// The addresses of all backends of `service`, each with the id of its backend.
fn backend_addresses(service: &core::Service) -> impl Iterator<Item = (BackendId, SocketAddr)> {
    service.backends().iter().flat_map(|backend| {
        backend
            .endpoints()
            .iter()
            .filter_map(Endpoint::address)
            .map(|address| (backend.id(), address))
    })
}

/// The addresses at which clients connect to `service`: the VIP addresses that its `listen` entries
/// cover, each with the port. A wildcard entry covers all VIPs of its IP version.
fn frontend_addresses(service: &Service, config: &Config) -> BTreeSet<SocketAddr> {
    config
        .vip_addresses()
        .into_iter()
        .flat_map(|vip| chinthe_core::listening_addresses_at(vip, &service.listen))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::setup::example;
    use chinthe_core::{Core, HealthInput};

    /// Lets all backends of the first service pass their checks.
    fn with_healthy_backends(mut core: Core) -> Core {
        let backends: Vec<_> = backend_addresses(&core.services()[0]).collect();
        for (backend, address) in backends {
            let result = HealthInput::HealthChecked {
                age: Duration::ZERO,
                backend,
                address: Some(address),
                failure: None,
                is_extra: false,
            };
            core.handle(Input::Health(result), Time::ZERO);
        }
        core
    }

    #[test]
    fn the_backends_of_a_forwarded_service_get_connections_at_all_vips_by_weight() {
        let (config, identity, core) = example::started(
            "[cluster]\nname = 'a'\nseeds = []\n\
             [[vip]]\nname = 'one'\naddresses = ['192.0.2.69', '2001:db8::69']\ninterface = 'eth1'\n\
             [[vip]]\nname = 'two'\naddress = '192.0.2.70'\ninterface = 'eth2'\n\
             [[service]]\nname = 'web'\nlisten = ['0.0.0.0:80', '192.0.2.70:81']\nforward = 'kernel'\n\
             [[service.backend]]\nname = 'a'\naddress = '198.51.100.1:8080'\nweight = 2\n\
             [[service.backend]]\nname = 'b'\naddress = '198.51.100.2:8080'\n\
             [[service]]\nname = 'proxied'\nlisten = ['0.0.0.0:82']\n",
        );
        let core = with_healthy_backends(core);
        let mut forwarding = KernelForwarding::new(1);
        forwarding.recompute_desired_state(core.services(), &config, &identity.name);
        let backends: Vec<SocketAddr> = [
            "198.51.100.1:8080",
            "198.51.100.2:8080",
            "198.51.100.1:8080",
        ]
        .map(|text| text.parse().unwrap())
        .into();
        let expected: Vec<Frontend> = ["192.0.2.69:80", "192.0.2.70:80", "192.0.2.70:81"]
            .map(|address| Frontend {
                address: address.parse().unwrap(),
                backends: backends.clone(),
                all_backends: backends.iter().copied().collect(),
                has_unchecked: false,
                timeout: Some(Duration::from_secs(3600)),
            })
            .into();
        assert_eq!(forwarding.desired.frontends, expected);
        assert_eq!(
            forwarding.desired.interfaces,
            ["eth1".to_owned(), "eth2".to_owned()].into()
        );
    }

    #[test]
    fn a_backend_without_new_clients_is_in_use_by_the_counts_of_the_latest_rules() {
        let (config, identity, core) = example::started(
            "[cluster]\nname = 'a'\nseeds = []\n\
             [[vip]]\nname = 'one'\naddress = '192.0.2.69'\ninterface = 'eth1'\n\
             [[service]]\nname = 'dns'\nlisten = ['0.0.0.0:53']\nforward = 'kernel'\n\
             [[service.backend]]\nname = 'a'\naddress = '198.51.100.1:53'\n",
        );
        let backend = "198.51.100.1:53".parse().unwrap();
        let endpoint = EndpointId::new(backend, core.services()[0].backends()[0].id());
        let mut forwarding = KernelForwarding::new(1);
        for _ in 0..2 {
            forwarding.recompute_desired_state(core.services(), &config, &identity.name);
        }
        assert_eq!(forwarding.desired.frontends[0].backends, []);
        let refused = Some(ForwardingObstacle::forwarder_still_starting());
        for (open, counted_revision, missing, expected) in [
            (1, Some(1), None, Some([endpoint].into())),
            (0, Some(1), None, Some([].into())),
            (0, Some(0), None, None),
            (0, None, None, None),
            (0, Some(1), refused, None),
        ] {
            let counts = vec![BackendConnectionCount {
                frontend: "192.0.2.69:53".parse().unwrap(),
                backend,
                open,
                begun: 0,
            }];
            let state = ForwarderState {
                missing,
                counts,
                counted_revision,
                ..ForwarderState::default()
            };
            forwarding.record_reported_state(state, Time::ZERO);
            assert_eq!(forwarding.connection_counts().in_use, expected);
        }
    }

    #[test]
    fn the_connections_to_an_address_of_two_backends_count_for_the_one_that_gets_clients() {
        for (weights, in_use) in [([1, 0], 0), ([0, 1], 1)] {
            let [a, b] = weights;
            let (config, identity, core) = example::started(&format!(
                "[cluster]\nname = 'a'\nseeds = []\n\
                 [[vip]]\nname = 'one'\naddress = '192.0.2.69'\ninterface = 'eth1'\n\
                 [[service]]\nname = 'dns'\nlisten = ['0.0.0.0:53']\nforward = 'kernel'\n\
                 [[service.backend]]\nname = 'a'\naddress = '198.51.100.1:53'\nweight = {a}\n\
                 [[service.backend]]\nname = 'b'\naddress = '198.51.100.1:53'\nweight = {b}\n",
            ));
            let core = with_healthy_backends(core);
            let mut forwarding = KernelForwarding::new(1);
            forwarding.recompute_desired_state(core.services(), &config, &identity.name);
            let counts = vec![BackendConnectionCount {
                frontend: "192.0.2.69:53".parse().unwrap(),
                backend: "198.51.100.1:53".parse().unwrap(),
                open: 1,
                begun: 1,
            }];
            let state = ForwarderState {
                counts,
                ..ForwarderState::default()
            };
            forwarding.record_reported_state(state, Time::ZERO);
            let service = &core.services()[0];
            let counted: Vec<_> = forwarding.begun.backends.into_keys().collect();
            assert_eq!(counted, [(service.id(), service.backends()[in_use].id())]);
        }
    }

    #[test]
    fn a_backend_whose_source_ports_run_out_is_a_problem() {
        let (config, identity, core) = example::started(
            "[cluster]\nname = 'a'\nseeds = []\n\
             [[vip]]\nname = 'one'\naddress = '192.0.2.69'\ninterface = 'eth1'\n\
             [[service]]\nname = 'dns'\nlisten = ['0.0.0.0:53']\nforward = 'kernel'\n\
             [[service.backend]]\nname = 'a'\naddress = '198.51.100.1:53'\n",
        );
        let frontend: SocketAddr = "192.0.2.69:53".parse().unwrap();
        let backend = "198.51.100.1:53".parse().unwrap();
        let core = with_healthy_backends(core);
        let mut forwarding = KernelForwarding::new(1);
        forwarding.recompute_desired_state(core.services(), &config, &identity.name);
        for (open, is_held, expected) in [
            (19_999, true, false),
            (20_000, true, true),
            (20_000, false, false),
        ] {
            forwarding.desired.held = is_held.then_some(frontend.ip()).into_iter().collect();
            let own = BackendConnectionCount {
                frontend,
                backend,
                open,
                begun: 0,
            };
            let counts = vec![
                own,
                BackendConnectionCount {
                    frontend: "192.0.2.69:54".parse().unwrap(),
                    open: 20_000,
                    ..own
                },
            ];
            let state = ForwarderState {
                counts,
                ..ForwarderState::default()
            };
            forwarding.record_reported_state(state, Time::ZERO);
            let problems = forwarding.problems(core.services(), Time::ZERO);
            let is_named = matches!(
                &problems[..], [Problem::FewSourcePorts { backend, .. }] if backend.to_string() == "dns/a"
            );
            assert_eq!(is_named, expected, "{open}");
            assert_eq!(
                forwarding.status().unwrap().replicas,
                if is_held { 0 } else { open + 20_000 }
            );
        }
    }

    #[test]
    fn a_closed_connection_keeps_its_source_port_for_two_minutes_and_counts_once() {
        let frontend: SocketAddr = "192.0.2.69:80".parse().unwrap();
        let backend = "198.51.100.1:80".parse().unwrap();
        let mut forwarding = KernelForwarding::new(1);
        forwarding.desired.held.insert(frontend.ip());
        for (second, begun, open, expected) in [
            (0, 30_000, 30_000, false),
            (10, 0, 0, false),
            (20, 10_000, 1, true),
            (129, 0, 1, true),
            (130, 0, 1, false),
        ] {
            let now = Time::ZERO + Duration::from_secs(second);
            let owner = (ServiceId(1), BackendId(1));
            forwarding.owners.insert((frontend, backend), owner);
            let state = ForwarderState {
                counts: vec![BackendConnectionCount {
                    frontend,
                    backend,
                    open,
                    begun,
                }],
                ..ForwarderState::default()
            };
            forwarding.record_reported_state(state, now);
            let is_crowded = forwarding
                .backends_short_of_snat_ports(now)
                .next()
                .is_some();
            assert_eq!(is_crowded, expected, "after {second} s");
        }
    }

    #[test]
    fn a_former_address_of_a_backend_is_forgotten_after_its_last_connection_which_stays_counted() {
        let frontend = "192.0.2.69:80".parse().unwrap();
        let backend = "198.51.100.1:80".parse().unwrap();
        let owner = (ServiceId(1), BackendId(1));
        let mut forwarding = KernelForwarding::new(1);
        forwarding.owners.insert((frontend, backend), owner);
        forwarding.desired.held.insert(SocketAddr::ip(&frontend));
        let mut report = |counts: &[(u64, u64)]| {
            let counts = counts
                .iter()
                .map(|&(begun, open)| BackendConnectionCount {
                    frontend,
                    backend,
                    open,
                    begun,
                })
                .collect();
            let state = ForwarderState {
                counts,
                ..ForwarderState::default()
            };
            forwarding.record_reported_state(state, Time::ZERO);
            let traffic = forwarding.connection_counts().backends[&owner];
            ((traffic.begun, traffic.open), forwarding.owners.len())
        };
        assert_eq!(report(&[(2, 2)]), ((2, 2), 1));
        assert_eq!(report(&[(1, 1)]), ((3, 1), 1));
        assert_eq!(report(&[]), ((3, 0), 0));
    }
}
