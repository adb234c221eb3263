//! The part of the configuration that the core needs.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::timing::Timing;
use crate::{
    BackendId, Balance, CheckId, ClusterSettings, MemberId, NamedNode, ProbeMethod, ProxyHeader,
    ServiceId, VipId, Voters, wildcard,
};

/// The settings of one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    /// This node's id.
    pub me: MemberId,
    /// This node's name.
    pub name: String,
    /// This node's address. Between equal priorities the higher address wins (RFC 9568 section
    /// 6.4.3).
    pub address: IpAddr,
    /// The program's version.
    pub version: String,
    /// How long a starting node waits for the peers' gossip state, such as operator overrides. Zero
    /// if there can be no peers.
    pub sync_timeout: Duration,
    /// How many overrides that have ended the node keeps, for the nodes that were off meanwhile.
    pub kept_override_ends: usize,
    /// The first bytes of the configuration's digest. They show whether two nodes have the same
    /// configuration.
    pub config: [u8; 8],
    /// The nodes that vote: a node needs the votes of a majority of them to hold a VIP. `None` with
    /// `quorum = "none"`.
    pub voters: Option<Voters>,
    /// How long this daemon may be silent before its VIPs move, while its kernel still answers ARP
    /// or ND for them.
    pub hang_timeout: Duration,
    /// This node votes but never holds a VIP.
    pub witness: bool,
    /// The nodes that the configuration names: the entries of `[cluster.nodes]`, and then those of
    /// `seeds`.
    pub named_nodes: Vec<NamedNode>,
    /// How many other nodes the configuration names. A starting node stops waiting for members once
    /// it has received that many.
    pub expected_peers: usize,
    /// With up to this many other nodes, every node advertises at every interval. In larger
    /// clusters, backups advertise less often. At least 1.
    pub small_cluster_peers: usize,
    /// The VIPs, in the order of the configuration file.
    pub vips: Vec<VipSettings>,
    /// The services, in the order of the configuration file.
    pub services: Vec<ServiceSettings>,
    /// The configured backends that this node doesn't use, each as the names of service and
    /// backend: those of services with `enabled = false`, and on a witness all. Their operator
    /// overrides are kept.
    pub disabled_backends: Vec<(String, String)>,
    /// The `[[check]]` sections, in the order of the configuration file.
    pub checks: Vec<CheckSettings>,
}

/// The advertisement interval of a node without VIPs.
const INTERVAL_WITHOUT_VIPS: Duration = Duration::from_secs(1);

impl Settings {
    /// The part that the election reads.
    pub fn cluster(&self) -> ClusterSettings<'_> {
        ClusterSettings {
            me: self.me,
            name: &self.name,
            address: self.address,
            named_nodes: &self.named_nodes,
        }
    }

    /// The basis of this node's election timers: the shortest advertisement interval of all its
    /// VIPs, and `hang_timeout`.
    pub fn timing(&self) -> Timing {
        let interval = self.vips.iter().map(|vip| vip.advertisement_interval).min();
        Timing {
            interval: interval.unwrap_or(INTERVAL_WITHOUT_VIPS),
            hang_timeout: self.hang_timeout,
        }
    }
}

/// The settings of one `[[service]]`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ServiceSettings {
    /// The service's id. A reload keeps the state of services, backends and checks whose ids stay
    /// the same.
    pub id: ServiceId,
    /// The service's name, which operator overrides refer to.
    pub name: String,
    /// The service's backends, in the order of the configuration file.
    pub backends: Vec<BackendSettings>,
    /// How long connections continue on a node from which their VIP has moved. Without a value
    /// they continue until another `DrainLimit` ends them.
    pub drain_timeout: Option<Duration>,
    /// How the backends share the clients.
    pub balance: Balance,
    /// With [`Balance::Single`]: a writer that has failed may be chosen again.
    pub rejoins: bool,
    /// How many usable servers a command has to leave. `None` is one, if the service has several.
    pub min_backends: Option<usize>,
    /// The service relays UDP datagrams instead of TCP connections.
    pub is_udp: bool,
    /// The connections to a backend are closed when it goes down.
    pub closes_when_backend_down: bool,
    /// The connections to a backup backend are closed when a backend before it in the list is up
    /// again. Together with `closes_when_backend_down`, this gives a database one writer at a time.
    pub closes_when_backend_returns: bool,
    /// The addresses for the service's path checks, in which nodes connect to the service as a
    /// client does; `None` with `path_check = false`.
    pub path_check: Option<PathCheckSettings>,
}

/// The addresses for the path checks of a service or of a VIP's `local_ports`. In a path check, a
/// node connects to a port as a client does.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PathCheckSettings {
    /// The addresses and ports to which clients connect.
    pub listen: Vec<SocketAddr>,
    /// The addresses and ports on which the proxy or the local programs listen.
    pub listeners: Vec<SocketAddr>,
    /// The kernel forwards the service's connections: `forward = "kernel"`.
    pub is_forwarded: bool,
}

/// How many ports of a service the path checks connect to. A range can have thousands of ports, and
/// only its first ones are checked.
const PORTS_PER_SERVICE: usize = 8;

impl PathCheckSettings {
    /// The addresses that path checks of this service connect to at a node's own address `ip`. The
    /// ports of a kernel-forwarded service are included, because the kernel forwards path checks
    /// there, too.
    pub fn addresses_to_check_at_node(&self, ip: IpAddr) -> impl Iterator<Item = SocketAddr> {
        let forwarded = self
            .listen
            .iter()
            .filter(move |at| self.is_forwarded && at.is_ipv4() == ip.is_ipv4());
        let forwarded = forwarded.map(move |at| SocketAddr::new(ip, at.port()));
        listening_addresses_at(ip, &self.listeners)
            .chain(forwarded)
            .take(PORTS_PER_SERVICE)
    }

    /// Whether the port of this address of a VIP has no listener at the nodes' own addresses.
    pub fn is_only_at_vip(&self, address: SocketAddr) -> bool {
        !self.is_forwarded && !self.listeners.contains(&wildcard(address))
    }

    /// The addresses that path checks of this service connect to at a VIP with the addresses `vip`.
    /// They are the service's first ports at the first IPv4 and the first IPv6 address at which it
    /// accepts clients.
    pub fn addresses_to_check_at_vip(&self, vip: &[IpAddr]) -> impl Iterator<Item = SocketAddr> {
        [true, false].into_iter().flat_map(move |is_ipv4| {
            let mut ips = vip.iter().filter(|ip| ip.is_ipv4() == is_ipv4);
            let first = ips.find(|ip| listening_addresses_at(**ip, &self.listen).next().is_some());
            first
                .into_iter()
                .flat_map(|ip| listening_addresses_at(*ip, &self.listen).take(PORTS_PER_SERVICE))
        })
    }
}

/// The socket addresses at `ip` that `listeners` accept clients on: one for each listener that is
/// bound to `ip`, or to the wildcard address of its IP version.
pub fn listening_addresses_at(
    ip: IpAddr,
    listeners: &[SocketAddr],
) -> impl Iterator<Item = SocketAddr> {
    let has_ip = move |at: &&SocketAddr| {
        let exact = SocketAddr::new(ip, at.port());
        [exact.ip(), wildcard(exact).ip()].contains(&at.ip())
    };
    listeners
        .iter()
        .filter(has_ip)
        .map(move |at| SocketAddr::new(ip, at.port()))
}

/// A backend of a service.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BackendSettings {
    /// The backend's id.
    pub id: BackendId,
    /// The backend's name, which operator overrides refer to.
    pub name: String,
    /// Where the backend's addresses come from.
    pub address: BackendAddress,
    /// The longest time between two results of the backend's health check: interval plus timeout.
    pub check_interval: Duration,
    /// The longest time until the backend's health check marks a dead machine as down. Zero without
    /// a check.
    pub verdict_time: Duration,
    /// How many checks in a row must succeed before a backend that is down counts as up.
    pub rise: u32,
    /// How many checks in a row must fail before a backend that is up counts as down.
    pub fall: u32,
    /// How long an address of the backend gets fewer connections after it has come up again. Zero
    /// if it gets its whole share at once.
    pub slow_start: Duration,
    /// The backend has an agent check (HAProxy's `agent-check`), so
    /// `HealthInput::AgentReported` can arrive.
    pub has_agent: bool,
    /// The health check has `type = "none"`.
    pub has_no_check: bool,
    /// Only a server with one role passes the health check, such as a primary.
    pub tests_role: bool,
    /// The backend's health check may pass while the port for clients is closed: the check uses
    /// another protocol, address or port, or none.
    pub has_indirect_check: bool,
    /// The configured share of new connections, 0 to 256.
    pub weight: u16,
    /// Each address has the `weight`. Otherwise the addresses share it.
    pub weight_per_address: bool,
    /// The backend is a backup: it gets clients only while no backend before it in the list is up.
    pub is_backup: bool,
    /// How many connections each address may have from all nodes together; `None` for no limit.
    pub max_connections: Option<usize>,
    /// The version of the PROXY protocol header, if the backend expects one.
    pub proxy_header: Option<ProxyHeader>,
}

/// Where a backend is, as configured.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BackendAddress {
    /// A fixed IP address and port.
    Fixed(SocketAddr),
    /// A DNS name. `HealthInput::Resolved` delivers its addresses.
    Name(String),
    /// The `addresses` of the file, in its order.
    List(Arc<[SocketAddr]>),
    /// Commands add and remove the addresses.
    Registered(Arc<Registration>),
}

/// The most addresses of one backend.
pub const MAX_GROUP_ADDRESSES: usize = 1000;
/// The most addresses of all backends together.
pub const MAX_CLUSTER_ADDRESSES: usize = 10_000;

/// `register`: which addresses commands may add to a backend.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Registration {
    /// The networks of the servers.
    pub from: Vec<IpNet>,
    /// The only port of the servers; `None` allows each one.
    pub port: Option<u16>,
    /// An address is removed when it has been down for this time.
    pub forget_after: Option<Duration>,
}

impl Registration {
    /// Whether the backend may have this address.
    pub fn admits(&self, address: SocketAddr) -> bool {
        self.port.is_none_or(|port| port == address.port())
            && self.from.iter().any(|from| from.contains(&address.ip()))
    }
}

impl Default for BackendAddress {
    fn default() -> Self {
        Self::Name(String::new())
    }
}

/// The settings of one `[[check]]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckSettings {
    /// The check's id.
    pub id: CheckId,
    /// Successes in a row after which a failed check counts as successful.
    pub rise: u32,
    /// Failures in a row after which a successful check counts as failed.
    pub fall: u32,
}

/// The settings of one `[[vip]]` on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "they are independent options"
)]
pub struct VipSettings {
    /// The VIP's id, the same on every node.
    pub id: VipId,
    /// The VIP's name, which operator overrides refer to.
    pub name: String,
    /// The VIP's IP addresses, which move together.
    pub addresses: Vec<IpAddr>,
    /// The configured priority: 1 to 254, or 255 for the address owner.
    pub base_priority: u8,
    /// The highest priority for this VIP that the configuration file gives to any node by its name;
    /// 0 if it names none.
    pub highest_priority: u8,
    /// How often this node advertises.
    pub advertisement_interval: Duration,
    /// How long this node waits for a silent holder before it claims the VIP. `None` for 1.5 of the
    /// holder's advertisement intervals, which is also the minimum.
    pub dead_interval: Option<Duration>,
    /// The rules for preemption: when this node replaces a holder that still runs.
    pub preempt_policy: PreemptPolicy,
    /// How a node makes sure that the address of a silent holder is free.
    pub probe_method: ProbeMethod,
    /// The tracked services and checks, each with its effect on the priority.
    pub track: Vec<(Tracked, Weight)>,
    /// The first VIP of this VIP's group; `None` without a group. All VIPs of a group follow the
    /// first one to its holder, and have the same priority and `track`. The first VIP can be this
    /// one.
    pub leader: Option<VipId>,
    /// Whether `notify` commands run after the VIP's transitions.
    pub has_notify: bool,
    /// How long a `notify` command may run, and how long a program that it starts may need until it
    /// listens.
    pub notify_timeout: Duration,
    /// The VIP follows a primary, such as that of a database: a check of the VIP or of one of its
    /// services has `passes_on = "one"`.
    pub follows_primary: bool,
    /// The services that listen on one of the VIP's addresses.
    pub services: Vec<ServiceId>,
    /// The TCP ports of local programs that may serve on several nodes at once.
    pub local_ports: Vec<u16>,
    /// The addresses for the path checks of `local_ports`, in which nodes connect to these ports as
    /// a client does; `None` if there are no such checks.
    pub path_check: Option<PathCheckSettings>,
    /// How long the connections at `local_ports` continue on a node from which the VIP has moved. Without a value
    /// they continue until another `DrainLimit` ends them.
    pub drain_timeout: Option<Duration>,
    /// All eligible nodes serve the VIP's clients, not only its holder: `active = "all"`.
    pub is_all_active: bool,
    /// With `active = "all"`, a node gets a share of the clients only after a test has shown that
    /// the holder's packets arrive there.
    pub checks_spreading: bool,
    /// All connections of a client go to one node: `spread_by = "source"`.
    pub spreads_by_source: bool,
    /// A routing daemon announces the VIP: `announce = "route"`.
    pub is_routed: bool,
}

impl VipSettings {
    /// The VIP whose election decides which node holds this one: the first VIP of its group, or
    /// this VIP itself if it has no group.
    pub fn group_leader_or_self(&self) -> VipId {
        self.leader.unwrap_or(self.id)
    }

    /// Whether a service listens at one of the VIP's addresses.
    pub fn has_service(&self) -> bool {
        !self.services.is_empty()
    }

    /// Whether the VIP has `local_ports`.
    pub fn has_local_ports(&self) -> bool {
        !self.local_ports.is_empty()
    }

    /// Whether the VIP's clients at `local_ports` are spread over the local programs of all nodes
    /// (`active = "all"`).
    pub fn spreads_local_ports(&self) -> bool {
        self.is_all_active && self.has_local_ports()
    }

    /// Whether any connections should continue on the old holder after a planned move.
    pub fn drains_after_move(&self) -> bool {
        self.has_service() || self.has_local_ports() && self.drain_timeout != Some(Duration::ZERO)
    }
}

/// The rules for preemption: when a holder that still runs hands a VIP to another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PreemptPolicy {
    /// This node replaces a running holder of lower priority.
    pub preempt: bool,
    /// How long this node has to be better than a working holder before it replaces it.
    pub preempt_delay: Duration,
    /// Repeated failbacks to the same node are delayed.
    pub damped: bool,
    /// How a tie between nodes of the same effective priority is decided.
    pub placement: Placement,
}

impl Default for PreemptPolicy {
    fn default() -> Self {
        Self {
            preempt: true,
            preempt_delay: Duration::ZERO,
            damped: true,
            placement: Placement::Address,
        }
    }
}

/// How a tie between nodes of the same effective priority is decided.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Placement {
    /// The node with the highest address holds all VIPs.
    #[default]
    Address,
    /// The VIPs are spread evenly over the nodes.
    Spread,
}

/// A service or check that a VIP tracks: its health changes the node's priority or eligibility for
/// the VIP.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Tracked {
    /// A service: healthy while it listens and this node reaches a backend.
    Service(ServiceId),
    /// A check: healthy while its command succeeds.
    Check(CheckId),
}

/// How a tracked service or check changes the priority, with keepalived's rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Weight {
    /// A positive weight is added to the priority while the tracked item is healthy. A negative one
    /// lowers the priority while it is unhealthy. With 0, the node is eligible only while it is
    /// healthy.
    pub weight: i16,
    /// keepalived's `reverse`: changes the sign of the weight. With weight 0, the node is eligible
    /// only while the tracked item is unhealthy.
    pub reverse: bool,
}
