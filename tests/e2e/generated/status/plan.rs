//! The options and the fault that a seed chooses.
//!
//! A new choice goes last in [`Plan::new`]. Any other change gives the fixed seeds other plans.

use std::net::{IpAddr, SocketAddr};

use chinthe_lab::TARGET_IPV6;

use crate::support::cluster::VIP;
use crate::support::random_numbers::Random;

/// The port that the tracked check of a local program connects to.
pub(super) const CHECKED_PORT: u16 = 8080;
pub(super) const OTHER_PORT: u16 = 8443;

/// The node that holds the VIP when the fault begins. It also has the primary.
pub(super) const FIRST_HOLDER: &str = "ha1";
const NODES: [&str; 5] = [FIRST_HOLDER, "ha2", "ha3", "ha4", "ha5"];
const BACKENDS: [&str; 3] = ["web1", "web2", "web3"];

/// What serves the clients of the VIP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Setup {
    Proxy,
    Kernel,
    /// A program on each node, at `local_ports`.
    LocalPorts,
    /// A program on each node, whose check passes on only one.
    Primary,
}

/// The address families of the VIP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Families {
    Ipv4,
    Ipv6,
    Both,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    /// A backend or a local program no longer listens.
    ProgramStops,
    /// A backend or a local program accepts connections, and never replies.
    ProgramHangs,
    /// A backend or a local program replies with HTTP status 503, like a proxy without backends.
    ProgramFails,
    /// A backend, a local program or the proxy serves only the connections that it has.
    ProgramIsFull,
    /// A firewall drops new connections.
    PortClosed,
    /// A node has no route to any backend.
    BackendsUnreachable,
    /// A firewall drops the messages of the other nodes.
    ClusterPortClosed,
    DaemonStops,
    DaemonHangs,
    Drained,
    PoweredOff,
    /// `reload` finds an invalid file.
    InvalidReload,
    /// `reload --cluster` finds an invalid file.
    InvalidClusterReload,
}

/// The type of the health check, or of the tracked check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Check {
    Tcp,
    Http,
    /// A request and its reply. The service has this protocol, too.
    Udp,
    /// A script that connects to the local program.
    Command,
    Process,
}

/// The `max_connections` that the clients of a full proxy have reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Limit {
    Service,
    Node,
    /// That of each backend. A node counts only its own connections.
    Backends,
}

/// What is wrong in a valid file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mistake {
    BackendPort,
    BackendAddress,
    ListenAddress,
    ListenVersion,
    CheckPort,
    /// A machine outside the cluster has the VIP's new address.
    VipAddress,
}

/// A short event on the first holder, before the lasting fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Interruption {
    /// The whole machine stands still, as for a snapshot.
    Pause,
    /// The same, and the VIPs have a `dead_interval` that is longer than the pause.
    PauseWithinDeadInterval,
    /// The node's own addresses are away, as while a DHCP client restarts.
    AddressLoss,
    /// A restart of the network service removes the VIPs, too.
    AddressFlush,
}

/// The machines that have the fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Place {
    Holder,
    Standby,
    AllNodes,
    AllNodesButOne,
    SomeBackends,
    AllBackends,
}

#[derive(Debug, Clone)]
pub(super) struct Plan {
    pub(super) setup: Setup,
    /// The nodes that can hold a VIP.
    pub(super) nodes: &'static [&'static str],
    /// A further node that only votes. It never has a fault.
    pub(super) witness: Option<&'static str>,
    pub(super) families: Families,
    pub(super) is_active_all: bool,
    pub(super) has_majority: bool,
    /// The file has `[cluster.nodes]`, and not only `seeds`.
    pub(super) lists_nodes: bool,
    /// The service has one backend, whose name has the addresses of all servers.
    pub(super) has_backend_name: bool,
    /// The first backend is the primary, and the others are its backups.
    pub(super) has_backups: bool,
    /// `fall` is so high that the faulty primary is not marked as down before the repair.
    pub(super) lacks_verdict: bool,
    /// A backend with [`Fault::ProgramFails`] still serves its clients, as before a planned stop.
    pub(super) fails_only_check: bool,
    /// The limit that the faulty nodes reach, if the fault is a full proxy.
    pub(super) reached_limit: Option<Limit>,
    pub(super) check: Check,
    /// The weight with which the VIP tracks the service or the check.
    pub(super) track_weight: Option<i16>,
    pub(super) fault: Option<(Fault, Place)>,
    /// The names of the machines at the fault's place.
    pub(super) faulty: Vec<&'static str>,
    /// The clients' ports that a fault on a node concerns.
    pub(super) faulty_ports: &'static [u16],
    /// The closed port of a node stays open for IPv4.
    pub(super) closes_only_ipv6: bool,
    /// The fault lasts for over a minute, after which nodes forget some events.
    pub(super) lasts_long: bool,
    /// The step after the fault is a drain, and not a power-off without warning.
    pub(super) drains_next: bool,
    /// That step concerns the holder, and not a standby.
    pub(super) is_holder_next: bool,
    /// After the repair the holder is drained, also if the status allows a power-off without warning.
    pub(super) drains_after_repair: bool,
    /// The first holder has the VIP by `chinthe move`, and not by its priority.
    pub(super) is_moved: bool,
    /// The node with the highest priority for the [second VIP](super::bystander).
    pub(super) second_holder: &'static str,
    pub(super) is_second_udp: bool,
    /// Each running node is a client of the VIP, too.
    pub(super) has_clients_on_nodes: bool,
    /// The local program listens only at the VIP.
    pub(super) binds_only_vip: bool,
    /// The VIP has `local_ports`. Otherwise only the tracked check knows of a local program.
    pub(super) lists_local_ports: bool,
    /// A program that stops closes its ports, and goes on serving its open connections.
    pub(super) stops_gracefully: bool,
    /// The operator changes the file while the fault lasts.
    pub(super) mistake: Option<Mistake>,
    pub(super) interruption: Option<Interruption>,
}

impl Setup {
    pub(super) fn is_service(self) -> bool {
        matches!(self, Self::Proxy | Self::Kernel)
    }

    /// The ports at which clients connect.
    pub(super) fn ports(self) -> &'static [u16] {
        match self {
            Self::Primary => &[CHECKED_PORT],
            _ => &[CHECKED_PORT, OTHER_PORT],
        }
    }

    pub(super) fn backends(self) -> &'static [&'static str] {
        if self.is_service() { &BACKENDS } else { &[] }
    }

    /// The places at which this set-up can have the fault.
    fn places(self, fault: Fault) -> Vec<Place> {
        let is_on_nodes = match fault {
            Fault::ProgramStops | Fault::ProgramHangs => !self.is_service(),
            Fault::ProgramIsFull => self != Self::Kernel,
            _ => true,
        };
        let mut places = Vec::new();
        if is_on_nodes {
            let most = if fault.ends_daemon() {
                Place::AllNodesButOne
            } else {
                Place::AllNodes
            };
            places.extend([Place::Holder, Place::Standby, most]);
        }
        if self.is_service() && (fault.is_at_port() || fault == Fault::PoweredOff) {
            places.extend([Place::SomeBackends, Place::AllBackends]);
        }
        places
    }
}

impl Fault {
    const AT_PORT: [Self; 4] = [
        Self::ProgramStops,
        Self::ProgramHangs,
        Self::ProgramIsFull,
        Self::PortClosed,
    ];
    const OF_MACHINE: [Self; 7] = [
        Self::ClusterPortClosed,
        Self::DaemonStops,
        Self::DaemonHangs,
        Self::Drained,
        Self::PoweredOff,
        Self::InvalidReload,
        Self::InvalidClusterReload,
    ];

    pub(super) fn is_at_port(self) -> bool {
        !Self::OF_MACHINE.contains(&self)
    }

    /// Whether a node with this fault has no status any more.
    pub(super) fn ends_daemon(self) -> bool {
        matches!(
            self,
            Self::DaemonStops | Self::DaemonHangs | Self::PoweredOff
        )
    }
}

impl Place {
    fn choose_machines(self, nodes: &[&'static str], random: &mut Random) -> Vec<&'static str> {
        match self {
            Self::Holder => vec![FIRST_HOLDER],
            Self::Standby => vec![random.pick(&nodes[1..])],
            Self::AllNodes => nodes.to_vec(),
            Self::AllNodesButOne => {
                let mut machines = nodes.to_vec();
                machines.remove(random.below(nodes.len()));
                machines
            }
            Self::SomeBackends => BACKENDS[..random.pick(&[1, 2])].to_vec(),
            Self::AllBackends => BACKENDS.to_vec(),
        }
    }
}

impl Plan {
    pub(super) fn new(seed: u64) -> Self {
        use Setup::{Kernel, LocalPorts, Primary, Proxy};

        let mut random = Random::new(seed);
        // The set-ups with more options come more often.
        let setup = random.pick(&[
            Proxy, Proxy, Proxy, Kernel, Kernel, LocalPorts, LocalPorts, LocalPorts, Primary,
        ]);
        let nodes = &NODES[..random.pick(&[2, 2, 3, 3, 4, 5])];
        let families = random.pick(&[Families::Ipv4, Families::Ipv6, Families::Both]);
        let has_majority = random.per_mille(400);
        let fault = if random.per_mille(550) {
            random.pick(&Fault::AT_PORT)
        } else {
            random.pick(&Fault::OF_MACHINE)
        };
        let place = random.pick(&setup.places(fault));
        let has_fault = random.per_mille(920);
        let faulty = if has_fault {
            place.choose_machines(nodes, &mut random)
        } else {
            Vec::new()
        };
        let is_on_nodes = faulty.iter().any(|name| nodes.contains(name));
        let closes_port = is_on_nodes && fault == Fault::PortClosed;
        let can_spare_a_port = match setup {
            Proxy | Kernel => closes_port,
            LocalPorts => is_on_nodes && fault.is_at_port() && fault != Fault::ProgramHangs,
            Primary => false,
        };
        let faulty_ports = if can_spare_a_port {
            random.pick(&[setup.ports(), &[CHECKED_PORT], &[OTHER_PORT]])
        } else {
            setup.ports()
        };
        let mut plan = Self {
            setup,
            nodes,
            witness: None,
            families,
            is_active_all: matches!(setup, Proxy | LocalPorts) && random.coin(),
            has_majority,
            lists_nodes: has_majority || random.per_mille(700),
            has_backend_name: setup.is_service() && random.coin(),
            has_backups: false,
            lacks_verdict: false,
            fails_only_check: false,
            reached_limit: None,
            check: if setup == Primary || random.coin() {
                Check::Http
            } else {
                Check::Tcp
            },
            track_weight: match setup {
                Proxy | Kernel => random.pick(&[None, Some(0), Some(2)]),
                LocalPorts => random.pick(&[Some(0), Some(2)]),
                Primary => Some(0),
            },
            fault: has_fault.then_some((fault, place)),
            faulty,
            faulty_ports,
            closes_only_ipv6: closes_port && families == Families::Both && random.coin(),
            lasts_long: random.per_mille(100),
            drains_next: random.coin(),
            is_holder_next: random.per_mille(750),
            drains_after_repair: false,
            is_moved: random.per_mille(300),
            second_holder: FIRST_HOLDER,
            is_second_udp: false,
            has_clients_on_nodes: false,
            binds_only_vip: false,
            lists_local_ports: setup == LocalPorts,
            stops_gracefully: false,
            mistake: None,
            interruption: None,
        };
        // Both faults have the same places and ports.
        if plan.has(&[Fault::ProgramHangs]) && random.per_mille(400) {
            plan.fault = Some((Fault::ProgramFails, place));
        }
        let is_on_one_node = plan.is_at(&[Place::Holder, Place::Standby]);
        if setup.is_service() && closes_port && is_on_one_node && random.per_mille(400) {
            plan.fault = Some((Fault::BackendsUnreachable, place));
        }
        plan.choose_mistake(&mut random);
        plan.choose_programs(&mut random);
        plan.choose_backups(&mut random);
        plan.fails_only_check = plan.has(&[Fault::ProgramFails])
            && plan.is_on_backends()
            && plan.fails_check()
            && random.coin();
        plan.drains_after_repair = random.per_mille(300);
        if setup == Proxy && plan.has(&[Fault::ProgramIsFull]) && is_on_nodes {
            let limit = random.pick(&[Limit::Service, Limit::Node, Limit::Backends]);
            // A backend's limit belongs to the cluster, so no single node can reach it alone.
            let is_possible = limit != Limit::Backends || plan.is_at(&[Place::AllNodes]);
            plan.reached_limit = Some(if is_possible { limit } else { Limit::Service });
        }
        // The guide adds a witness to an even number of nodes.
        if has_majority && nodes.len().is_multiple_of(2) && random.per_mille(600) {
            plan.witness = Some(NODES[nodes.len()]);
        }
        if random.per_mille(300) {
            plan.interruption = Some(random.pick(&[
                Interruption::Pause,
                Interruption::PauseWithinDeadInterval,
                Interruption::AddressLoss,
                Interruption::AddressFlush,
            ]));
        }
        plan
    }

    /// A plan with a mistake has no other fault than a standby that is off.
    fn choose_mistake(&mut self, random: &mut Random) {
        use Mistake::{
            BackendAddress, BackendPort, CheckPort, ListenAddress, ListenVersion, VipAddress,
        };

        if !random.per_mille(200) {
            return;
        }
        self.mistake = Some(if self.setup.is_service() {
            random.pick(&[
                BackendAddress,
                BackendPort,
                CheckPort,
                ListenAddress,
                ListenVersion,
                VipAddress,
            ])
        } else {
            random.pick(&[CheckPort, VipAddress])
        });
        self.fault = None;
        self.faulty.clear();
        if self.survives_loss_of_a_node() && random.coin() {
            let fault = random.pick(&[Fault::DaemonStops, Fault::PoweredOff]);
            self.fault = Some((fault, Place::Standby));
            self.faulty = Place::Standby.choose_machines(self.nodes, random);
        }
    }

    fn choose_programs(&mut self, random: &mut Random) {
        self.second_holder = random.pick(self.nodes);
        self.is_second_udp = random.coin();
        self.has_clients_on_nodes = random.per_mille(400);
        self.stops_gracefully = self.has(&[Fault::ProgramStops]) && random.coin();
        if self.track_weight == Some(2) && random.coin() {
            self.track_weight = Some(-20);
        }
        // UDP has neither an accept queue nor a status.
        let needs_tcp = self.has(&[Fault::ProgramIsFull, Fault::ProgramFails]);
        if self.setup == Setup::Proxy && !needs_tcp && random.per_mille(300) {
            self.check = Check::Udp;
        }
        if self.setup != Setup::LocalPorts {
            return;
        }
        self.check = random.pick(&[self.check, Check::Command, Check::Process]);
        if self.is_active_all {
            return;
        }
        // No other check can reach such a program on a standby.
        self.binds_only_vip = self.check == Check::Process
            && !self.has(&[Fault::ProgramIsFull])
            && random.per_mille(700);
        let stops_on_one_node =
            self.has(&[Fault::ProgramStops]) && self.is_at(&[Place::Holder, Place::Standby]);
        if stops_on_one_node && self.fails_check() && random.coin() {
            self.lists_local_ports = false;
        }
    }

    fn choose_backups(&mut self, random: &mut Random) {
        if self.setup != Setup::Proxy {
            return;
        }
        let loses_primary = self.is_at(&[Place::SomeBackends]);
        self.has_backups = random.per_mille(if loses_primary { 600 } else { 200 });
        self.has_backend_name &= !self.has_backups;
        self.lacks_verdict = self.has_backups && loses_primary && random.coin();
    }

    /// The nodes and the witness.
    pub(super) fn members(&self) -> Vec<&'static str> {
        self.nodes.iter().copied().chain(self.witness).collect()
    }

    pub(super) fn survives_loss_of_a_node(&self) -> bool {
        !self.has_majority || self.members().len() > 2
    }

    /// Whether the fault leaves too few voters for a majority.
    pub(super) fn loses_majority(&self) -> bool {
        let loses_votes = self.fault.is_some_and(|(fault, _)| fault.ends_daemon())
            || self.has(&[Fault::ClusterPortClosed]);
        let lacks_voters = 2 * self.faulty.len() >= self.members().len();
        self.has_majority && loses_votes && lacks_voters && !self.is_on_backends()
    }

    pub(super) fn is_udp(&self) -> bool {
        self.check == Check::Udp
    }

    pub(super) fn vip_addresses(&self) -> Vec<IpAddr> {
        match self.families {
            Families::Ipv4 => vec![VIP.into()],
            Families::Ipv6 => vec![TARGET_IPV6.into()],
            Families::Both => vec![VIP.into(), TARGET_IPV6.into()],
        }
    }

    /// Each address of the VIP with each port.
    pub(super) fn destinations(&self) -> Vec<SocketAddr> {
        let with_ports = |ip| {
            self.setup
                .ports()
                .iter()
                .map(move |port| SocketAddr::new(ip, *port))
        };
        self.vip_addresses()
            .into_iter()
            .flat_map(with_ports)
            .collect()
    }

    /// Whether the fault is one of these.
    pub(super) fn has(&self, faults: &[Fault]) -> bool {
        self.fault.is_some_and(|(fault, _)| faults.contains(&fault))
    }

    /// Whether the fault is at one of these places.
    pub(super) fn is_at(&self, places: &[Place]) -> bool {
        self.fault.is_some_and(|(_, place)| places.contains(&place))
    }

    pub(super) fn is_on_backends(&self) -> bool {
        self.is_at(&[Place::SomeBackends, Place::AllBackends])
    }

    pub(super) fn is_faulty(&self, machine: &str) -> bool {
        self.faulty.contains(&machine)
    }

    /// The nodes whose daemons run in spite of the fault.
    pub(super) fn running_nodes(&self) -> Vec<&'static str> {
        let ends_daemon = self.fault.is_some_and(|(fault, _)| fault.ends_daemon());
        let runs = |name: &&str| !(ends_daemon && self.is_faulty(name));
        self.nodes.iter().copied().filter(runs).collect()
    }

    /// The running nodes and the witness.
    pub(super) fn running_members(&self) -> Vec<&'static str> {
        let nodes = self.running_nodes().into_iter();
        nodes.chain(self.witness).collect()
    }

    /// Whether the fault fails the health check of a backend, or the check of a local program.
    pub(super) fn fails_check(&self) -> bool {
        if self.has(&[Fault::ProgramHangs, Fault::ProgramFails]) {
            matches!(self.check, Check::Http | Check::Udp)
        } else if self.check == Check::Process {
            self.has(&[Fault::ProgramStops])
                && !self.stops_gracefully
                && self.faulty_ports.contains(&CHECKED_PORT)
        } else if self.setup.is_service() {
            self.is_on_backends() || self.has(&[Fault::BackendsUnreachable])
        } else {
            self.has(&[Fault::ProgramStops, Fault::ProgramIsFull])
                && self.faulty_ports.contains(&CHECKED_PORT)
        }
    }

    /// Whether the guide's page on monitoring lists the fault among those that no node notices.
    pub(super) fn may_go_unreported(&self) -> bool {
        // Only the proxy sees whether clients get replies.
        let hangs_unseen = self.has(&[Fault::ProgramHangs]) && self.setup != Setup::Proxy;
        // The file doesn't name the port of a primary's clients.
        let closes_unknown_port = self.has(&[Fault::PortClosed]) && self.setup == Setup::Primary;
        let has_errors = self.has(&[Fault::ProgramFails]);
        // Nothing can connect to such a program on a node that doesn't hold the VIP.
        let is_hidden = self.binds_only_vip
            && self.is_at(&[Place::Standby])
            && self.has(&[Fault::ProgramStops, Fault::PortClosed]);
        let needs_check = is_hidden || hangs_unseen || closes_unknown_port || has_errors;
        // A TCP proxy can't tell whether the clients get errors, too, or only the check does.
        needs_check && !self.fails_check() || has_errors && self.lacks_verdict
    }
}
