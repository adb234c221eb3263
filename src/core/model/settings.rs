//! The part of the configuration that the core needs.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::model::timing::Timing;
use crate::model::{BackendId, Balance, CheckId, MemberId, ProxyHeader, ServiceId, VipId, Voters};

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
    /// The first bytes of the configuration's digest.
    pub config: [u8; 8],
    /// The nodes that vote: a hold needs the votes of a majority of them. `None` with `quorum =
    /// "none"`.
    pub voters: Option<Voters>,
    /// How long this daemon may be silent while its kernel answers, before its VIPs move.
    pub hang_timeout: Duration,
    /// This node votes but never holds a VIP.
    pub witness: bool,
    /// The entries of `[cluster.nodes]`, and then those of `seeds`.
    pub named_nodes: Vec<NamedNode>,
    /// How many other nodes the configuration names. A starting node stops waiting for members once
    /// it has received that many.
    pub expected_peers: usize,
    /// With up to this many other nodes, every node advertises at every interval. In larger
    /// clusters, backups advertise less often. At least 1.
    pub small_cluster_peers: usize,
    /// The VIPs, in the file's order.
    pub vips: Vec<VipSettings>,
    /// The services, in the file's order.
    pub services: Vec<ServiceSettings>,
    /// The backends of the services with `enabled = false`, and on a witness all backends, each as the
    /// names of service and backend. They keep their overrides.
    pub disabled_backends: Vec<(String, String)>,
    /// The checks, in the file's order.
    pub checks: Vec<CheckSettings>,
}

/// How the configuration names a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum NamedNode {
    /// An entry of `[cluster.nodes]`.
    Listed {
        /// The node's name.
        name: String,
        /// The node's address.
        address: IpAddr,
    },
    /// An address in `seeds`.
    SeedAddress(IpAddr),
    /// A host name in `seeds`. It can resolve to several nodes.
    SeedName(String),
}

impl NamedNode {
    /// The address in the file; `None` for a host name.
    pub fn address(&self) -> Option<IpAddr> {
        match self {
            Self::Listed { address, .. } | Self::SeedAddress(address) => Some(*address),
            Self::SeedName(_) => None,
        }
    }

    /// Whether two entries mean the same machine. In `[cluster.nodes]`, another name or another address
    /// means a replacement.
    pub fn is_same_node(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::SeedAddress(_), _) | (_, Self::SeedAddress(_)) => {
                self.address() == other.address()
            }
            _ => self == other,
        }
    }

    /// Whether this entry is the seed with the host name `host`.
    pub fn is_seed_name(&self, host: &str) -> bool {
        matches!(self, Self::SeedName(name) if name == host)
    }
}

/// The advertisement interval of a node without VIPs.
const INTERVAL_WITHOUT_VIPS: Duration = Duration::from_secs(1);

impl Settings {
    /// The times for the shortest advertisement interval of all VIPs.
    pub(crate) fn timing(&self) -> Timing {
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
    /// The backends, in the file's order.
    pub backends: Vec<BackendSettings>,
    /// How long connections continue on a node from which their VIP has moved.
    pub drain_timeout: Duration,
    /// How the backends share the clients.
    pub balance: Balance,
    /// The service relays UDP datagrams instead of TCP connections.
    pub is_udp: bool,
    /// The connections to a backend are closed when it goes down.
    pub closes_when_backend_down: bool,
    /// The connections to a backup are closed when an earlier backend returns. Together with
    /// `closes_when_backend_down`, this gives a database one writer at a time.
    pub closes_when_backend_returns: bool,
    /// The addresses for the service's path checks; `None` with `path_check = false`.
    pub path_check: Option<PathCheckSettings>,
}

/// What the path checks of a service or of a VIP's `local_ports` need.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PathCheckSettings {
    /// The addresses and ports to which clients connect.
    pub listen: Vec<SocketAddr>,
    /// The addresses and ports on which the proxy or the local programs listen.
    pub listeners: Vec<SocketAddr>,
    /// The kernel forwards the service's connections: `forward = "kernel"`.
    pub is_forwarded: bool,
}

/// A backend of a service.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BackendSettings {
    /// The id.
    pub id: BackendId,
    /// The name, which operator overrides refer to.
    pub name: String,
    /// Where the backend is.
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
    /// How long an address that is up again gets fewer connections. Zero if it gets its whole share
    /// at once.
    pub slow_start: Duration,
    /// An agent reports on the backend, so [`Input::Advised`](crate::Input::Advised) can arrive.
    pub has_agent: bool,
    /// The health check has `type = "none"`.
    pub has_no_check: bool,
    /// The health check may pass while the clients' port is closed: it uses another protocol, address or port, or none.
    pub has_indirect_check: bool,
    /// The configured share of new connections, 0 to 256.
    pub weight: u16,
    /// The backend gets clients only while no earlier one is up.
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
    /// A DNS name. [`Input::Resolved`](crate::Input::Resolved) delivers its addresses.
    Name(String),
}

impl Default for BackendAddress {
    fn default() -> Self {
        Self::Name(String::new())
    }
}

/// The settings of one `[[check]]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckSettings {
    /// The id.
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
    /// The id, the same on every node.
    pub id: VipId,
    /// The name, which operator overrides refer to.
    pub name: String,
    /// The addresses.
    pub addresses: Vec<IpAddr>,
    /// The configured priority: 1 to 254, or 255 for the address owner.
    pub base_priority: u8,
    /// The highest priority that the file gives to a node by its name; 0 without one.
    pub highest_priority: u8,
    /// How often this node advertises.
    pub advertisement_interval: Duration,
    /// How long this node waits for a silent holder before it claims the VIP. `None` for 1.5 of the
    /// holder's advertisement intervals, which is also the minimum.
    pub dead_interval: Option<Duration>,
    /// When a living holder is replaced.
    pub preempt_policy: PreemptPolicy,
    /// How a node makes sure that the address of a silent holder is free.
    pub probe_method: ProbeMethod,
    /// The tracked services and checks, each with its effect on the priority.
    pub track: Vec<(Tracked, Weight)>,
    /// The first VIP of this VIP's group, whose holder the others follow; `None` without a group.
    /// It can be this VIP itself. All VIPs of a group have the same priority and `track`.
    pub leader: Option<VipId>,
    /// Whether `notify` commands run after the VIP's transitions.
    pub has_notify: bool,
    /// How long such a command may run, and a program that it starts may need to listen.
    pub notify_timeout: Duration,
    /// A check of the VIP or of one of its services has `passes_on = "one"`.
    pub follows_primary: bool,
    /// The services that listen on one of the VIP's addresses.
    pub services: Vec<ServiceId>,
    /// The TCP ports of local programs that may serve on several nodes at once.
    pub local_ports: Vec<u16>,
    /// The addresses for the path checks of `local_ports`; `None` if there are no such checks.
    pub path_check: Option<PathCheckSettings>,
    /// How long the connections at `local_ports` continue on a node from which the VIP has moved.
    pub drain_timeout: Duration,
    /// All candidates serve clients: `active = "all"`.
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
    /// The VIP whose order decides where this one is: the leader of its group, or itself.
    pub(crate) fn elected_as(&self) -> VipId {
        self.leader.unwrap_or(self.id)
    }

    pub(crate) fn has_service(&self) -> bool {
        !self.services.is_empty()
    }

    pub(crate) fn has_local_ports(&self) -> bool {
        !self.local_ports.is_empty()
    }

    /// Whether local programs get clients on all nodes.
    pub(crate) fn spreads_local_ports(&self) -> bool {
        self.is_all_active && self.has_local_ports()
    }

    /// Whether any connections should continue on the old holder after a planned move.
    pub(crate) fn drains(&self) -> bool {
        self.has_service() || self.has_local_ports() && !self.drain_timeout.is_zero()
    }
}

/// When a living holder hands a VIP to another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PreemptPolicy {
    /// This node replaces a living holder of lower priority.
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

/// How a node makes sure that the addresses of a silent holder are free.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProbeMethod {
    /// The node sends ARP or ND probes for the address, and these have to stay unanswered.
    Arp,
    /// The node waits until the longest possible hold and the address's lifetime in the kernel have
    /// expired. This is for networks that don't pass probes.
    Timeout,
}

/// What a VIP tracks.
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
