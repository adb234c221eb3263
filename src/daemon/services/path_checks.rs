//! The control loop's part of the path checks: test connections that show whether clients can reach
//! a service through a node. The core plans them. This module supplies the facts about this host,
//! converts checks and results for the `paths` thread, and finds the causes on this host.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use super::decisions::Decisions;
use super::forwarding::KernelForwarding;
use super::ports::{ListenerLoadSample, PortLoadWatch};
use crate::setup::Node;
use chinthe_config::{self as config, Active, Announce, Config, path_check_settings};
use chinthe_core::path_checks::{
    ClientActivity, Host, PathCheckOutcome, PathCheckResults, PathToCheck, PlannedPathCheck,
    Source, Way, port_id_at_node,
};
use chinthe_core::{
    Holders, Input, ListenerState, PathInput, PortId, ServiceId, Time, Vips, listening_addresses_at,
};
use chinthe_health::{PathCheck, PathOutcome, PathSource};
use chinthe_privileged::forwarding::read_conntrack_sysctl;
use chinthe_privileged::guard::Order;
use chinthe_privileged::probes::{tcp_listeners, time_since_last_client_data};
use chinthe_proxy::Proxy;
use chinthe_report::status::{Excerpt, PathFault, Problem};
use chinthe_wire::{any_address, path_check, spread_check};

/// How often this host's listeners, its routes and the fill level of its conntrack table are read.
/// The core needs them to plan and to judge path checks (test connections between nodes).
const HOST_INTERVAL: Duration = Duration::from_secs(1);
/// How often the daemon looks whether other nodes' test connections to this node (path checks)
/// fail. If they do, the guard process lists the firewall chains that may drop them.
const SEARCH_INTERVAL: Duration = Duration::from_millis(200);
/// How often the guard process is asked at which `local_ports` real clients arrive, while other
/// nodes' test connections to this node (path checks) fail.
const WATCH_INTERVAL: Duration = Duration::from_millis(80);
/// How often the open connections are searched for recent traffic with real clients, while no test
/// connection (path check) to a VIP of this node gets a reply.
const ACTIVITY_INTERVAL: Duration = Duration::from_millis(250);
/// How often the firewall's chains are listed while other nodes' test connections to this node
/// (path checks) fail.
const CHAINS_INTERVAL: Duration = Duration::from_secs(5);

/// The facts about this host that may explain why test connections to its services (path checks)
/// fail: a full conntrack table, firewall chains that drop packets, and full or missing listeners.
#[derive(Default)]
pub(crate) struct PathCheckDiagnosis {
    /// The maximum size of the kernel's conntrack table if the table is full, otherwise `None`.
    full_table: Option<u64>,
    host_due: Time,
    /// The names of the firewall chains that drop packets. Empty unless other nodes' test
    /// connections to this node (path checks) fail.
    pub(super) dropping_chains: Vec<String>,
    search_due: Time,
    chains_due: Time,
    activity_due: Time,
    /// How many bytes each UDP or kernel-forwarded service had sent to clients when
    /// `read_client_activity` last ran. An increase shows that the service still serves clients.
    sent_bytes: BTreeMap<ServiceId, u64>,
    ports: PortLoadWatch,
    /// The ports of this node, such as `80/tcp`, to which other nodes' test connections (path
    /// checks) fail.
    failing_ports: Excerpt<String>,
    /// Whether no program listens at one of a VIP's `local_ports`. That explains a failed test
    /// connection (path check), so the firewall is not suspected.
    lacks_listener: bool,
    /// When the guard process was last asked at which `local_ports` clients arrive. `None` while it
    /// is not recording them.
    watched_at: Option<Time>,
    /// The addresses of `local_ports` at which the guard process has seen clients. They are kept
    /// here until they are passed to the core.
    pub(super) served_local_ports: Vec<SocketAddr>,
}

impl PathCheckDiagnosis {
    /// Collects the facts with which the core plans and judges path checks (test connections
    /// between nodes): this host's listeners, routes and conntrack table once per `HOST_INTERVAL`,
    /// and the ports at which real clients were served.
    pub(crate) fn collect_path_check_inputs(
        &mut self,
        Decisions { holders, paths, .. }: Decisions<'_>,
        Node {
            config, identity, ..
        }: &Node,
        proxy: &Proxy,
        forwarding: &KernelForwarding,
        now: Time,
    ) -> Vec<Input> {
        let is_due = now >= self.host_due;
        let mut inputs = Vec::new();
        if is_due {
            self.full_table = conntrack_size_if_full();
            self.host_due = now + HOST_INTERVAL;
            proxy.maintain_source_ports();
            let sample = ListenerLoadSample {
                listeners: tcp_listeners().unwrap_or_default(),
                loads: proxy.loads(),
                blocked: forwarding.services_blocked_by_firewall().collect(),
                crowded: forwarding
                    .backends_short_of_snat_ports(now)
                    .map(|crowded| crowded.service)
                    .collect(),
            };
            let listeners = self.ports.update_listener_states(sample, config, now);
            self.lacks_listener = listeners
                .0
                .values()
                .any(|state| *state == ListenerState::Missing);
            inputs.push(Input::Path(PathInput::Host(Host {
                is_table_full: self.full_table.is_some(),
                full_vips: self.ports.vips_with_overloaded_ports(&listeners, config),
                listeners,
                other_address: own_address_of_other_ip_version(config, identity.address),
                ..look_up_path_check_routes(holders, config)
            })));
        }
        let is_watched = paths.needs_served_ports_report();
        let local_ports = std::mem::take(&mut self.served_local_ports);
        if is_due || is_watched {
            let total = proxy.loads().values().map(|load| load.connections).sum();
            // Ignore clients on this machine: they don't prove that the firewall lets remote
            // clients in.
            let clients = proxy.watch_clients(is_watched).into_iter();
            let remote = clients
                .filter(|client| client.source != client.frontend.ip() && is_remote(client.source));
            let remote = remote.map(|client| (client.service, client.frontend));
            let local = local_ports.into_iter().map(|at| (ServiceId::default(), at));
            let silent: BTreeSet<IpAddr> = holders.vips.unreachable_held_addresses().collect();
            let mut report = ClientActivity {
                total,
                served: BTreeSet::new(),
                last_served: self.read_client_activity(&silent, config, proxy, now),
            };
            for (service, at) in remote.chain(local) {
                report.served.insert(PortId::new(service, at));
                if silent.contains(&at.ip()) {
                    report.last_served.insert(at.ip(), Duration::ZERO);
                }
            }
            inputs.push(Input::Path(PathInput::Clients(report)));
        }
        inputs
    }

    /// For each of the `silent` addresses (VIPs of this node at which test connections get no
    /// reply), how long ago a real client was last served there. Addresses without such a client
    /// are left out. The result is empty if the last call was less than `ACTIVITY_INTERVAL` ago.
    fn read_client_activity(
        &mut self,
        silent: &BTreeSet<IpAddr>,
        config: &Config,
        proxy: &Proxy,
        now: Time,
    ) -> BTreeMap<IpAddr, Duration> {
        if silent.is_empty() {
            self.sent_bytes.clear();
        }
        if silent.is_empty() || now < self.activity_due {
            return BTreeMap::new();
        }
        self.activity_due = now + ACTIVITY_INTERVAL;
        let mut ages = time_since_last_client_data(silent, is_remote).unwrap_or_default();
        // The clients of these services have no socket. Their counters don't tell the VIPs apart.
        let services = config.services.iter().filter(|service| {
            service.transport == config::Transport::Udp
                || service.forward == config::Forward::Kernel
        });
        let counters = LazyCell::new(|| proxy.service_counters());
        for service in services {
            let sent = counters
                .get(&service.id)
                .map_or(0, |counters| counters.bytes.sent);
            let before = self.sent_bytes.insert(service.id, sent);
            if before.is_some_and(|before| before < sent) {
                let is_served = |ip: &&IpAddr| {
                    listening_addresses_at(**ip, &service.listen)
                        .next()
                        .is_some()
                };
                ages.extend(
                    silent
                        .iter()
                        .filter(is_served)
                        .map(|ip| (*ip, Duration::ZERO)),
                );
            }
        }
        ages
    }

    /// The orders that are due for the guard, which looks for the causes of failing path checks.
    pub(crate) fn take_guard_orders(
        &mut self,
        vips: &Vips,
        paths: &PathCheckResults,
        config: &Config,
        now: Time,
    ) -> impl Iterator<Item = Order> + use<> {
        let watch = self
            .take_client_recording_order(paths, config, now)
            .map(Order::WatchClients);
        let is_due = self.is_firewall_listing_due(vips, paths, config, now);
        watch
            .into_iter()
            .chain(is_due.then_some(Order::ListDroppingChains))
    }

    /// Returns the order that is due for the guard process about the clients at `local_ports`:
    /// `Some(true)` to record and report them, `Some(false)` to stop that, and `None` if no order
    /// is due.
    fn take_client_recording_order(
        &mut self,
        paths: &PathCheckResults,
        config: &Config,
        now: Time,
    ) -> Option<bool> {
        if !paths.needs_served_ports_report()
            || config.vips.iter().all(|vip| vip.local_ports.is_empty())
        {
            return self.watched_at.take().map(|_| false);
        }
        if self
            .watched_at
            .is_some_and(|at| now.since(at) < WATCH_INTERVAL)
        {
            return None;
        }
        self.watched_at = Some(now);
        Some(true)
    }

    /// Whether the guard process has to list the firewall chains that drop packets now, because
    /// other nodes' test connections to this node fail without another known cause. Also schedules
    /// the next listing.
    fn is_firewall_listing_due(
        &mut self,
        vips: &Vips,
        paths: &PathCheckResults,
        config: &Config,
        now: Time,
    ) -> bool {
        if now < self.search_due {
            return false;
        }
        self.search_due = now + SEARCH_INTERVAL;
        let misses_backend = |(path, outcome): (&PathToCheck, _)| {
            matches!(
                (path.way, outcome),
                (Way::Backend { .. }, PathCheckOutcome::Fails(_))
            )
        };
        let has_other_cause = self.lacks_listener || paths.outcomes().any(misses_backend);
        if has_other_cause || !vips.seem_unreachable_for_clients(paths) {
            self.dropping_chains = Vec::new();
            self.chains_due = now;
            return false;
        }
        let is_due = now >= self.chains_due;
        if is_due {
            self.chains_due = now + CHAINS_INTERVAL;
            self.failing_ports = ports_failing_path_checks(paths, config)
                .into_iter()
                .collect();
        }
        is_due
    }

    /// The problems that only this host's facts show: a firewall, full ports and a full conntrack table.
    pub(super) fn problems(
        &self,
        main_source: impl Fn(ServiceId) -> Option<chinthe_proxy::Source>,
    ) -> Vec<Problem> {
        let mut problems = Vec::new();
        if !self.dropping_chains.is_empty() {
            let fault = PathFault::Firewall {
                // The IPv4 and IPv6 tables have chains with the same names.
                chains: BTreeSet::from_iter(&self.dropping_chains)
                    .into_iter()
                    .cloned()
                    .collect(),
                ports: self.failing_ports.clone(),
            };
            problems.push(Problem::PathFails { fault });
        }
        problems.extend(self.ports.problems(main_source));
        problems.extend(
            self.full_table
                .map(|size| Problem::ConnectionTableFull { size }),
        );
        problems
    }
}

fn ports_failing_path_checks(paths: &PathCheckResults, config: &Config) -> BTreeSet<String> {
    // The checks of this node's own addresses have the unspecified ones in their ids.
    let any = vec![IpAddr::from([0_u8; 4]), IpAddr::from([0_u8; 16])];
    let ips = [any, config.vip_addresses()].concat();
    let of_services = config.services.iter().flat_map(|service| {
        service
            .listen
            .iter()
            .map(|at| (service.id, at.port(), service.transport.as_str()))
    });
    let local = config
        .vips
        .iter()
        .flat_map(|vip| &vip.local_ports)
        .map(|port| (ServiceId::default(), *port, "tcp"));
    let failing = of_services.chain(local).filter(|(id, port, protocol)| {
        let is_failing = |port| paths.is_own_port_failing(port);
        let mut addresses = ips.iter().map(|ip| SocketAddr::new(*ip, *port));
        addresses.any(|at| {
            is_failing(PortId::new(*id, at))
                || *protocol == "tcp" && is_failing(port_id_at_node(None, at))
        })
    });
    failing
        .map(|(_, port, protocol)| format!("{port}/{protocol}"))
        .collect()
}

/// Converts a path check (a test connection to a service) that the core has planned into an order
/// for the `paths` thread. `None` if a reload has removed its service.
pub(crate) fn path_check_for_health_thread(
    check: PlannedPathCheck,
    config: &Config,
) -> Option<PathCheck> {
    let PlannedPathCheck {
        path,
        source,
        backends,
        delay,
        interval,
        listener,
    } = check;
    let transport = match path.service {
        Some(id) => {
            config
                .services
                .iter()
                .find(|service| service.id == id)?
                .transport
        }
        None => config::Transport::Tcp,
    };
    let source = match source {
        Source::Any => PathSource::Any,
        Source::Vip(address) => PathSource::Vip(address),
        Source::ToNextNode(own) => PathSource::Own((own, 0).into(), path_check::HOP_LIMIT_TO_NEXT),
        Source::ToRouter(own) => PathSource::Own((own, 0).into(), path_check::HOP_LIMIT),
    };
    Some(PathCheck {
        accepts_refusal: matches!(
            (path.way, listener),
            (
                Way::Node { .. },
                Some(ListenerState::OnlyAtVip | ListenerState::Missing)
            )
        ),
        address: path.address,
        transport,
        source,
        backends,
        delay,
        interval,
    })
}

/// Converts the result of a path check from the `paths` thread into the core's type.
pub(crate) fn to_core_outcome(outcome: &PathOutcome) -> PathCheckOutcome {
    match outcome {
        PathOutcome::Works => PathCheckOutcome::Works,
        PathOutcome::Lossy => PathCheckOutcome::Lossy,
        PathOutcome::NoBackend => PathCheckOutcome::NoBackend,
        PathOutcome::Impossible => PathCheckOutcome::Impossible,
        PathOutcome::Fails(failure) => PathCheckOutcome::Fails(failure.kind()),
    }
}

/// Looks up routes for the VIPs whose addresses this node has configured locally because it shares
/// their connections with other nodes (the VIP's ring). Returns a source address for the test
/// connections to each such address, and the addresses that lack the default route that
/// `active = "all"` needs.
fn look_up_path_check_routes(holders: Holders<'_>, config: &Config) -> Host {
    let has_ring = |vip: &&config::Vip| {
        vip.active == Active::All
            || holders
                .vips
                .get(vip.id)
                .is_some_and(|own| own.place_in_packet_passing_ring().next.is_some())
    };
    let vips = LazyCell::new(|| BTreeSet::from_iter(config.vip_addresses()));
    let services = LazyCell::new(|| {
        config
            .services
            .iter()
            .filter_map(path_check_settings)
            .collect::<Vec<_>>()
    });
    let mut sources = BTreeMap::new();
    let mut without_default_route = BTreeSet::new();
    for vip in config.vips.iter().filter(has_ring) {
        let addresses: Vec<IpAddr> = vip.ips().collect();
        let local = vip.path_check_settings();
        let checked = services
            .iter()
            .chain(&local)
            .flat_map(|service| service.addresses_to_check_at_vip(&addresses));
        for ip in checked.map(|at| at.ip()).collect::<BTreeSet<_>>() {
            let by_default_route = source_address_for(spread_check::foreign_address(ip));
            let has_default_route = by_default_route.is_some();
            // On a node that doesn't hold the VIP, the lookup misses the VIP's own routes.
            let brings_route = vip
                .routes
                .iter()
                .any(|route| route.prefix == 0 && route.to.is_ipv4() == ip.is_ipv4());
            if vip.active == Active::All && !has_default_route && !brings_route {
                without_default_route.insert(ip);
            }
            let members = holders.members.iter().map(|(_, member)| member.address());
            // The route to the VIP itself is local, so ask for the source address towards a
            // neighbouring address, the default route or another node instead.
            let address = match vip.announce {
                Announce::Arp => addresses_differing_in_one_low_bit(ip)
                    .filter(|ip| !vips.contains(ip))
                    .find_map(source_address_for),
                Announce::Route => by_default_route.or_else(|| {
                    members
                        .filter(|member| member.is_ipv4() == ip.is_ipv4())
                        .find_map(source_address_for)
                }),
            };
            let address = address.filter(|address| !vips.contains(address));
            sources.extend(address.map(|address| (ip, (address, has_default_route))));
        }
    }
    Host {
        sources,
        without_default_route,
        ..Host::default()
    }
}

/// This node's own address in the other IP version than `node_address`: the source address that the
/// kernel chooses for the neighbours of the first VIP of that version. `None` if there is no such
/// VIP or no usable address.
fn own_address_of_other_ip_version(config: &Config, node_address: IpAddr) -> Option<IpAddr> {
    let vips = config.vip_addresses();
    let is_vip = |ip: &IpAddr| vips.contains(ip);
    let vip = *vips
        .iter()
        .find(|ip| ip.is_ipv4() != node_address.is_ipv4())?;
    let own = addresses_differing_in_one_low_bit(vip)
        .filter(|ip| !is_vip(ip))
        .find_map(source_address_for)?;
    let is_link_local = matches!(own, IpAddr::V6(ip) if ip.is_unicast_link_local());
    (!is_vip(&own) && !is_link_local).then_some(own)
}

/// Whether the address `client` belongs to another machine than this one.
fn is_remote(client: IpAddr) -> bool {
    source_address_for(client) != Some(client)
}

/// The source address that the kernel chooses for packets to `target`. `None` without a route.
fn source_address_for(target: IpAddr) -> Option<IpAddr> {
    let socket = UdpSocket::bind((any_address(target), 0)).ok()?;
    socket.connect((target, spread_check::PORT)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// The eight addresses that differ from `address` in a single bit of the last byte.
fn addresses_differing_in_one_low_bit(address: IpAddr) -> impl Iterator<Item = IpAddr> {
    (0..8).map(move |bit| match address {
        IpAddr::V4(address) => IpAddr::V4((address.to_bits() ^ 1 << bit).into()),
        IpAddr::V6(address) => IpAddr::V6((address.to_bits() ^ 1 << bit).into()),
    })
}

/// The size of the kernel's table of tracked connections, if it is full. Some entries expire all
/// the time, so 99 % count as full.
fn conntrack_size_if_full() -> Option<u64> {
    let count = read_conntrack_sysctl("nf_conntrack_count").filter(|count| *count > 0)?;
    read_conntrack_sysctl("nf_conntrack_max").filter(|size| *size > 0 && count >= size - size / 100)
}
