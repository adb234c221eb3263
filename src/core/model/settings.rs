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
    /// How long a starting node waits for the peers' state. Zero if there can be no peers.
    pub sync_timeout: Duration,
    /// The first bytes of the configuration's digest.
    pub config: [u8; 8],
    /// The nodes of which a majority has to grant a hold; `None` with `quorum = "none"`.
    pub voters: Option<Voters>,
    /// How long this daemon may be silent while its kernel answers, before its VIPs move.
    pub hang_timeout: Duration,
    /// This node votes but never holds a VIP.
    pub witness: bool,
    /// How many other nodes the configuration names. Membership has settled once all of them have
    /// been received.
    pub expected_peers: usize,
    /// With up to this many other nodes, every node advertises at every interval. In larger
    /// clusters, backups advertise less often. At least 1.
    pub small_cluster_peers: usize,
    /// The VIPs, in the file's order.
    pub vips: Vec<VipSettings>,
    /// The services, in the file's order.
    pub services: Vec<ServiceSettings>,
    /// The checks, in the file's order.
    pub checks: Vec<CheckSettings>,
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
    /// The id. A service keeps its state across a reload by its id, and so do backends and checks.
    pub id: ServiceId,
    /// The service's name, which operator overrides refer to.
    pub name: String,
    /// The backends, in the file's order.
    pub backends: Vec<BackendSettings>,
    /// How long connections continue on a node from which their VIP has moved.
    pub drain_timeout: Duration,
    /// How the backends share the clients.
    pub balance: Balance,
    /// The service relays datagrams.
    pub is_udp: bool,
    /// The connections to a backend are closed when it goes down.
    pub closes_when_backend_down: bool,
    /// The connections to a backup are closed when an earlier backend returns. A service with both
    /// options has one writer.
    pub closes_when_backend_returns: bool,
    /// `None` with `path_check = false`.
    pub path_check: Option<PathCheckSettings>,
}

/// What the path checks of a service need.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PathCheckSettings {
    /// Where clients connect.
    pub listen: Vec<SocketAddr>,
    /// The sockets of the proxy.
    pub listeners: Vec<SocketAddr>,
    /// `forward = "kernel"`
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
    /// The longest time between two results of its health check: interval and timeout.
    pub check_interval: Duration,
    /// The longest time until its health check marks a dead machine as down. Zero without a check.
    pub verdict_time: Duration,
    /// Successes in a row after which it counts as up if it was down.
    pub rise: u32,
    /// Failures in a row after which it counts as down if it was up.
    pub fall: u32,
    /// How long an address that is up again gets fewer connections. Zero if it gets its whole share
    /// at once.
    pub slow_start: Duration,
    /// Whether [`Input::Advised`](crate::Input::Advised) can follow.
    pub has_agent: bool,
    /// The health check has `type = "none"`.
    pub has_no_check: bool,
    /// The configured share of new connections, 0 to 256.
    pub weight: u16,
    /// The backend gets clients only while no earlier one is up.
    pub is_backup: bool,
    /// How many connections each address may have from this node; `None` for no limit.
    pub max_connections: Option<usize>,
    /// The header with the client's address, if the backend expects one.
    pub proxy_header: Option<ProxyHeader>,
}

/// Where a backend is, as configured.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BackendAddress {
    /// One address.
    Fixed(SocketAddr),
    /// A name, whose addresses follow with [`Input::Resolved`](crate::Input::Resolved).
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
    /// 1 to 254, or 255 for the address owner.
    pub base_priority: u8,
    /// How often this node advertises.
    pub advertisement_interval: Duration,
    /// When a living holder is replaced.
    pub preempt_policy: PreemptPolicy,
    /// How a node makes sure that the address of a silent holder is free.
    pub probe_method: ProbeMethod,
    /// What changes the priority, and by how much.
    pub track: Vec<(Tracked, Weight)>,
    /// The leader of the VIP's group, which can be the VIP itself. All VIPs of a group have the
    /// same priority and `track`.
    pub leader: Option<VipId>,
    /// Whether commands run after the VIP's transitions.
    pub has_notify: bool,
    /// A service listens on one of the addresses.
    pub has_service: bool,
    /// Some local programs may serve on several nodes at once: `local_ports`.
    pub has_local_ports: bool,
    /// How long the connections at `local_ports` continue on a node from which the VIP has moved.
    pub drain_timeout: Duration,
    /// All candidates serve clients: `active = "all"`.
    pub is_all_active: bool,
    /// A node gets a share only if the holder's packets arrive there.
    pub checks_spreading: bool,
    /// A routing daemon announces the VIP: `announce = "route"`.
    pub is_routed: bool,
}

impl VipSettings {
    /// Whether any connections should continue on the old holder after a planned move.
    pub(crate) fn drains(&self) -> bool {
        self.has_service || self.has_local_ports && !self.drain_timeout.is_zero()
    }
}

/// When a living holder hands a VIP to another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PreemptPolicy {
    /// This node replaces a living holder of lower priority.
    pub preempt: bool,
    /// How long this node has to be a candidate before it replaces a living holder.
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
    /// ARP or ND probes for the address stay unanswered.
    Arp,
    /// The longest hold and the kernel's lease have expired. For networks that don't answer probes.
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
    /// Above 0: added while healthy. Below 0: subtracted while not. 0: the node is eligible only
    /// while healthy.
    pub weight: i16,
    /// Changes the sign. With weight 0, the node is eligible only while unhealthy.
    pub reverse: bool,
}
