//! The state of the ports at which this node serves clients: which are overloaded, and at which
//! addresses other programs on this machine listen.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use chinthe_config::{Check, Config, Transport, Vip};
use chinthe_core::{ListenerState, Listeners, ServiceId, Time, VipId, wildcard};
use chinthe_privileged::probes::TcpListenerState;
use chinthe_proxy::{ConnectionLimit, ServiceLoad, Source};
use chinthe_report::status::{Problem, local_port_name};

/// How long a port still counts as full after its accept queue or connection limit was last seen
/// exhausted. A program that accepts slowly frees a place now and then, and another node's check of
/// the port needs 1.8 s to fail.
const FULL_TIME: Duration = Duration::from_millis(2500);

/// One measurement of this host's TCP listeners and of the services' load, from which the state of
/// each port is derived.
pub(super) struct ListenerLoadSample {
    /// The listening TCP sockets of all programs on this host. Empty if the kernel can't list them.
    pub(super) listeners: Vec<TcpListenerState>,
    /// The connection counts of each service, and whether its clients wait, from `Proxy::loads`.
    pub(super) loads: BTreeMap<ServiceId, ServiceLoad>,
    /// The services with `forward = "kernel"` that are running out of SNAT source ports for one of
    /// their backends.
    pub(super) crowded: BTreeSet<ServiceId>,
    /// The services with `forward = "kernel"` whose packets to some backend the host's firewall
    /// drops.
    pub(super) blocked: BTreeSet<ServiceId>,
}

#[derive(Default)]
pub(super) struct PortLoadWatch {
    /// When each listening address was last seen full: its accept queue had no room, or its service
    /// was running out of SNAT ports.
    full_at: BTreeMap<SocketAddr, Time>,
    /// When new clients of each service last had to wait, because of a connection limit or a full
    /// port.
    waited_at: BTreeMap<ServiceId, Time>,
    /// When an accept queue was last full, by the name of the service or of the port in
    /// `local_ports`.
    overflowed_at: BTreeMap<String, Time>,
    /// The names of the services whose clients wait at a connection limit, and that have accepted
    /// no client between the last two measurements.
    stalled: BTreeSet<String>,
    /// The services that are at a connection limit, with their names.
    limits: BTreeMap<ServiceId, (String, ConnectionLimit)>,
    loads: BTreeMap<ServiceId, ServiceLoad>,
}

impl PortLoadWatch {
    /// Evaluates a new measurement of this host's listeners. Returns the ports in a special state
    /// (such as full, blocked or without a listener), which this node advertises to the other
    /// nodes.
    pub(super) fn update_listener_states(
        &mut self,
        sample: ListenerLoadSample,
        config: &Config,
        now: Time,
    ) -> Listeners {
        self.waited_at.retain(|_, at| now.since(*at) < FULL_TIME);
        self.full_at.retain(|_, at| now.since(*at) < FULL_TIME);
        self.overflowed_at
            .retain(|_, at| now.since(*at) < FULL_TIME);
        self.record_overloaded_services(&sample, config, now);
        let blocked = config
            .services
            .iter()
            .filter(|service| sample.blocked.contains(&service.id));
        let blocked = blocked.flat_map(|service| &service.listen);
        let mut states: BTreeMap<_, _> = blocked.map(|at| (*at, ListenerState::Blocked)).collect();
        if !sample.listeners.is_empty() {
            states.extend(self.classify_local_program_ports(&sample.listeners, config, now));
        }
        self.loads = sample.loads;
        // A port that was full a moment ago may have lost its listener since.
        for address in self.full_at.keys() {
            let state = states.entry(*address).or_insert(ListenerState::Full);
            if *state != ListenerState::Missing {
                *state = ListenerState::Full;
            }
        }
        Listeners(states)
    }

    /// The VIPs at which new clients have to wait, because one of their services or local ports has
    /// a full accept queue or has reached a limit.
    pub(super) fn vips_with_overloaded_ports(
        &self,
        listeners: &Listeners,
        config: &Config,
    ) -> BTreeSet<VipId> {
        let full = config.vips.iter().filter(|vip| {
            vip.services
                .iter()
                .any(|id| self.waited_at.contains_key(id))
                || local_port_addresses(vip)
                    .any(|at| listeners.state_at(at) == Some(ListenerState::Full))
        });
        full.map(|vip| vip.id).collect()
    }

    /// Finds the ports of other programs on this machine that have no listener at a VIP, or one
    /// only at a VIP, and returns these states. Ports with a full accept queue are recorded in
    /// `self` instead. An entry for the unspecified address stands for the node's own address and
    /// for all VIPs without an entry of their own.
    fn classify_local_program_ports(
        &mut self,
        listeners: &[TcpListenerState],
        config: &Config,
        now: Time,
    ) -> BTreeMap<SocketAddr, ListenerState> {
        let bound: BTreeSet<SocketAddr> =
            listeners.iter().map(|listener| listener.address).collect();
        let is_only_at_vip =
            |at: &SocketAddr| bound.contains(at) && !bound.contains(&wildcard(*at));
        let mut states = BTreeMap::new();
        for vip in &config.vips {
            let checks = config
                .checks
                .iter()
                .filter(|check| vip.program_checks.contains(&check.id));
            let ports = checks.filter_map(Check::local_port);
            let checked = ports.flat_map(|port| vip.ips().map(move |ip| SocketAddr::new(ip, port)));
            for address in checked
                .chain(local_port_addresses(vip))
                .filter(is_only_at_vip)
            {
                states.insert(wildcard(address), ListenerState::OnlyAtVip);
            }
        }
        for address in config.vips.iter().flat_map(local_port_addresses) {
            let any = wildcard(address);
            // The kernel prefers the listener with the exact address.
            let Some(serving) = [address, any].into_iter().find(|at| bound.contains(at)) else {
                let serves_other_vip = states.get(&any) == Some(&ListenerState::OnlyAtVip);
                states.insert(
                    if serves_other_vip { address } else { any },
                    ListenerState::Missing,
                );
                continue;
            };
            if listeners
                .iter()
                .any(|listener| listener.is_full && listener.address == serving)
            {
                self.full_at.insert(serving, now);
                self.overflowed_at
                    .insert(local_port_name(address.port()), now);
            }
        }
        states
    }

    fn record_overloaded_services(
        &mut self,
        sample: &ListenerLoadSample,
        config: &Config,
        now: Time,
    ) {
        let full: Vec<_> = sample
            .listeners
            .iter()
            .filter(|listener| listener.is_full)
            .collect();
        self.stalled.clear();
        self.limits.clear();
        for service in &config.services {
            let load = sample.loads.get(&service.id).copied().unwrap_or_default();
            let limit = load.reached_limit(service);
            if let Some(limit) = limit {
                self.limits
                    .insert(service.id, (service.name.clone(), limit));
            }
            // UDP has no queue of clients that wait.
            if service.transport != Transport::Tcp {
                continue;
            }
            let overflowing = full.iter().map(|listener| listener.address);
            let mut addresses: Vec<_> = overflowing
                .filter(|at| service.listeners.contains(at))
                .collect();
            if !addresses.is_empty() {
                self.overflowed_at.insert(service.name.clone(), now);
            }
            let before = self.loads.get(&service.id).copied().unwrap_or_default();
            if load.clients_wait && before.clients_wait && load.connections == before.connections {
                self.stalled.insert(service.name.clone());
            }
            // With `share_port` the listener has another address than the clients use.
            let is_shared = addresses.iter().any(|at| !service.listen.contains(at));
            if is_shared || sample.crowded.contains(&service.id) {
                addresses.clone_from(&service.listen);
            }
            // At a limit the kernel still answers, so that excuses no failed path check.
            if limit.is_some() || !addresses.is_empty() {
                self.waited_at.insert(service.id, now);
            }
            self.full_at
                .extend(addresses.into_iter().map(|at| (at, now)));
        }
    }

    /// The problems for the status: services at a connection limit, and services and local ports
    /// that are so full that new clients get no reply. `main_source` returns the client address
    /// that has most of a service's connections.
    pub(super) fn problems(
        &self,
        main_source: impl Fn(ServiceId) -> Option<Source>,
    ) -> Vec<Problem> {
        let mut problems = Vec::new();
        for (id, (name, limit)) in &self.limits {
            problems.push(Problem::ConnectionLimit {
                service: name.clone(),
                main_source: main_source(*id)
                    .map(|source| chinthe_config::Confidential::new(source, "one address")),
                is_own_limit: *limit == ConnectionLimit::Service,
                full_backends: None,
            });
        }
        let full: BTreeSet<_> = self.overflowed_at.keys().chain(&self.stalled).collect();
        for name in full {
            problems.push(Problem::PortFull {
                service: name.clone(),
            });
        }
        problems
    }
}

/// All combinations of a VIP's IP addresses with its `local_ports`, the ports at which other
/// programs on the node serve clients.
fn local_port_addresses(vip: &Vip) -> impl Iterator<Item = SocketAddr> {
    vip.ips().flat_map(|ip| {
        vip.local_ports
            .iter()
            .map(move |port| SocketAddr::new(ip, *port))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use ListenerState::{Full, Missing, OnlyAtVip};
    use chinthe_wire::vip_id;

    const FILE: &str = "
        cluster = { name = 'myweb', seeds = [] }
        vip = [
            { name = 'one', addresses = ['192.0.2.1', '192.0.2.3'], interface = 'eth1', local_ports = [80] },
            { name = 'two', address = '192.0.2.2', interface = 'eth1', local_ports = [80] },
        ]
        [[service]]
        name = 'db'
        listen = ['192.0.2.2:5432']
        max_connections = 5
        backend = [{ name = 'db1', address = '192.0.2.11:5432' }]
    ";

    /// The states of these addresses, and the full VIPs. Each listener comes with whether it is full.
    fn measure<const N: usize>(
        listeners: &[(&str, bool)],
        load: ServiceLoad,
        addresses: [&str; N],
    ) -> ([Option<ListenerState>; N], BTreeSet<VipId>) {
        let (config, _) = chinthe_config::parse(FILE, "example").unwrap();
        let listeners = listeners
            .iter()
            .map(|&(address, is_full)| TcpListenerState {
                address: address.parse().unwrap(),
                is_full,
            });
        let sample = ListenerLoadSample {
            listeners: listeners.collect(),
            loads: [(config.services[0].id, load)].into(),
            crowded: BTreeSet::new(),
            blocked: BTreeSet::new(),
        };
        let mut ports = PortLoadWatch::default();
        let states = ports.update_listener_states(sample, &config, Time::ZERO);
        let found = addresses.map(|address| states.state_at(address.parse().unwrap()));
        (found, ports.vips_with_overloaded_ports(&states, &config))
    }

    #[test]
    fn a_full_or_missing_listener_concerns_only_its_own_address() {
        let listeners = [("192.0.2.1:80", false), ("192.0.2.2:80", true)];
        let (states, full) = measure(
            &listeners,
            ServiceLoad::default(),
            ["192.0.2.1:80", "192.0.2.2:80", "192.0.2.3:80"],
        );
        assert_eq!(states, [OnlyAtVip, Full, Missing].map(Some));
        assert_eq!(full, [vip_id("two")].into());
    }

    /// Whether `db` with these options has the problem `connection_limit`, and if so at its own limit.
    fn reported_limit(options: &str, load: ServiceLoad) -> Option<bool> {
        let file = FILE.replace("max_connections = 5", options);
        let (config, _) = chinthe_config::parse(&file, "example").unwrap();
        let sample = ListenerLoadSample {
            listeners: Vec::new(),
            loads: [(config.services[0].id, load)].into(),
            crowded: BTreeSet::new(),
            blocked: BTreeSet::new(),
        };
        let mut ports = PortLoadWatch::default();
        ports.update_listener_states(sample, &config, Time::ZERO);
        let problems = ports.problems(|_| None);
        problems.into_iter().find_map(|problem| match problem {
            Problem::ConnectionLimit { is_own_limit, .. } => Some(is_own_limit),
            _ => None,
        })
    }

    #[test]
    fn a_udp_service_at_its_limit_is_a_problem_only_if_it_drops_clients() {
        let options = "protocol = 'udp'\nmax_connections = 2\ncheck = { type = 'tcp' }";
        for (clients_wait, expected) in [(false, None), (true, Some(true))] {
            let load = ServiceLoad {
                active: 2,
                clients_wait,
                ..ServiceLoad::default()
            };
            assert_eq!(reported_limit(options, load), expected);
        }
    }

    #[test]
    fn the_limit_of_the_node_concerns_only_services_of_the_proxy() {
        let load = ServiceLoad {
            is_node_full: true,
            ..ServiceLoad::default()
        };
        assert_eq!(reported_limit("forward = 'proxy'", load), Some(false));
        assert_eq!(reported_limit("forward = 'kernel'", load), None);
    }

    #[test]
    fn a_reached_limit_excuses_no_path_check_and_concerns_no_other_vip() {
        let listeners = [("0.0.0.0:80", false), ("192.0.2.2:5432", false)];
        for (active, clients_wait, is_node_full, is_full) in [
            (1, true, false, true),
            (5, false, false, true),
            (0, false, true, true),
            (4, false, false, false),
        ] {
            let load = ServiceLoad {
                connections: 5,
                active,
                clients_wait,
                is_node_full,
            };
            let (states, full) = measure(&listeners, load, ["192.0.2.2:5432"]);
            assert_eq!(states, [None]);
            assert_eq!(full, is_full.then(|| vip_id("two")).into_iter().collect());
        }
    }
}
