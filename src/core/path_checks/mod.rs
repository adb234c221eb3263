//! Path checks: a node connects to a service as a client does.
//!
//! `path_check_plan.rs` chooses the checks, the driver runs them, and `results` derives what their
//! outcomes mean.

mod results;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

pub use self::results::Paths;
pub(crate) use self::results::{HoldResult, OwnRole};

use crate::model::{
    FailureKind, Holder, ListenerState, Listeners, MemberId, PathCheckSettings, PortId, ServiceId,
    VipId, wildcard,
};

/// How many ports of a service the path checks connect to. A range can have thousands of ports, and
/// only its first ones are checked.
const PORTS_PER_SERVICE: usize = 8;

/// The time between two path checks through a VIP. A check needs 1.8 s to fail, so a hand-over
/// follows within 5 s of a fault.
pub(crate) const VIP_INTERVAL: Duration = Duration::from_millis(1200);

/// What one path check tests: a destination, and the way there. The check's result is kept for as
/// long as this key stays the same.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Path {
    /// How the packets get to the destination.
    pub way: Way,
    /// The service, or `None` for one of the VIP's `local_ports`.
    pub service: Option<ServiceId>,
    /// The destination.
    pub address: SocketAddr,
}

impl Path {
    /// The member whose firewall and proxy the check passes.
    pub(crate) fn member(&self) -> Option<MemberId> {
        match self.way {
            Way::Vip {
                holder: Holder { member, .. },
                ..
            }
            | Way::Node { member, .. }
            | Way::Ring { member, .. } => Some(member),
            Way::Router { .. } | Way::Backend { .. } => None,
        }
    }

    /// Whether a failure counts only if another node has the port open. Otherwise a firewall may
    /// admit only clients. At a VIP the clients show that.
    fn needs_comparison(&self) -> bool {
        matches!(self.way, Way::Node { .. })
    }

    /// The id of the checked port.
    pub(crate) fn port(&self) -> PortId {
        match self.way {
            Way::Node {
                is_only_at_vip: true,
                ..
            } => own_port(None, self.address),
            Way::Node { .. } => own_port(self.service, self.address),
            _ => PortId::new(self.service.unwrap_or_default(), self.address),
        }
    }
}

/// The id of a port at the nodes' own addresses. It has only the IP version of `address`, so that
/// the port can be compared between nodes. `service` is `None` if no service listens there.
pub fn own_port(service: Option<ServiceId>, address: SocketAddr) -> PortId {
    PortId::new(service.unwrap_or_default(), wildcard(address))
}

/// How the packets of a check get to their destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[allow(
    missing_docs,
    reason = "the description of a variant covers its obvious fields"
)]
pub enum Way {
    /// Through a VIP to its holder, during one hold. `leader` is the first VIP of the VIP's group.
    Vip {
        vip: VipId,
        leader: VipId,
        holder: Holder,
    },
    /// To a node's own address. `round` increases when checks through a VIP fail, which discards
    /// the earlier results. `is_only_at_vip`: the service doesn't listen there, so the check shows only
    /// whether the firewall admits its port.
    Node {
        member: MemberId,
        round: u64,
        is_only_at_vip: bool,
    },
    /// Through a VIP to the next node of its ring. If the VIP `is_routed`, the packets use a tunnel
    /// between the nodes, which new clients don't use.
    Ring {
        vip: VipId,
        member: MemberId,
        is_routed: bool,
    },
    /// Through the router to a routed VIP with `active = "all"`. The router chooses the node that
    /// answers.
    Router { vip: VipId },
    /// To a backend, with a VIP as the source address.
    Backend { vip: VipId, source: IpAddr },
}

/// A path check that the driver repeats at an interval.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Check {
    /// What the check tests.
    pub path: Path,
    /// The address from which the check connects.
    pub source: Source,
    /// The backends behind the destination, if the kernel forwards its connections.
    pub backends: Vec<SocketAddr>,
    /// The time until the first check.
    pub delay: Duration,
    /// The time between two checks.
    pub interval: Duration,
    /// What the checked node reports about the port. A change repeats the check at once.
    pub listener: Option<ListenerState>,
}

/// The source address of a path check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    /// The kernel chooses the source address.
    Any,
    /// An address of a VIP that this node holds.
    Vip(IpAddr),
    /// One of this node's own addresses. This node has the VIP too, so the check is sent to the
    /// next node of the ring instead of being delivered locally.
    ToNextNode(IpAddr),
    /// One of this node's own addresses. This node has the VIP too, so the check is sent to the
    /// default gateway instead of being delivered locally.
    ToRouter(IpAddr),
}

/// The result of a path check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The address has answered.
    Works,
    /// The address answers, but not for all backends behind it, or not every time.
    Lossy,
    /// The address has not answered, for this reason.
    Fails(FailureKind),
    /// The check fails, but doesn't count, because a firewall probably blocks only the check.
    /// Either real clients are served on that port, or the port is closed at every node's own
    /// address.
    Blocked {
        /// The first of these two reasons applies.
        are_clients_seen: bool,
    },
    /// The check fails, but doesn't count, because the port is [full](ListenerState::Full).
    Full,
    /// Neither the address nor one of the backends behind it has answered. So the backends are at
    /// fault, and the path may work.
    NoBackend,
    /// This node can't run the check: it has the address itself, no route or no file descriptor.
    Impossible,
}

impl Outcome {
    /// Whether clients may be served. That includes `Lossy`, because a backend that has just died
    /// causes the same loss.
    fn is_working(self) -> bool {
        matches!(
            self,
            Self::Works | Self::Lossy | Self::Blocked { .. } | Self::Full
        )
    }
}

/// The facts about this machine's network that the path checks need. The driver reports them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Host {
    /// For each address of a VIP with a ring: the own address from which this node can check it,
    /// and whether this node has a default route for it.
    pub sources: BTreeMap<IpAddr, (IpAddr, bool)>,
    /// The addresses of VIPs with `active = "all"` for whose clients this machine has no default route.
    pub without_default_route: BTreeSet<IpAddr>,
    /// The VIPs with a port at which new clients have to wait on this node.
    pub full_vips: BTreeSet<VipId>,
    /// The conntrack table is full, so this node's own kernel drops the checks.
    pub is_table_full: bool,
    /// See [`Extension::listeners`](crate::Extension::listeners).
    pub listeners: Listeners,
    /// See [`Extension::other_address`](crate::Extension::other_address).
    pub other_address: Option<IpAddr>,
}

/// The report about this node's clients, which can confirm or contradict a path check.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Clients {
    /// The number of the proxy's connections and UDP sessions since the start.
    pub total: u64,
    /// The ports to which clients on other machines have connected since the last report. Filled
    /// only while [`Paths::watches_clients`].
    pub served: BTreeSet<PortId>,
    /// How long ago a client on another machine, new or old, was served at any port of an address.
    /// Filled only for [`Core::silent_addresses`](crate::Core::silent_addresses).
    pub last_served: BTreeMap<IpAddr, Duration>,
}

impl PathCheckSettings {
    /// The checked ports at a node's own address. The kernel forwards path checks there, too.
    pub(crate) fn at_node(&self, ip: IpAddr) -> impl Iterator<Item = SocketAddr> {
        let forwarded = self
            .listen
            .iter()
            .filter(move |at| self.is_forwarded && at.is_ipv4() == ip.is_ipv4());
        let forwarded = forwarded.map(move |at| SocketAddr::new(ip, at.port()));
        addresses_at(ip, &self.listeners)
            .chain(forwarded)
            .take(PORTS_PER_SERVICE)
    }

    /// Whether the port of this address of a VIP has no listener at the nodes' own addresses.
    pub(crate) fn is_only_at_vip(&self, address: SocketAddr) -> bool {
        !self.is_forwarded && !self.listeners.contains(&wildcard(address))
    }

    /// The checked ports of the service on the first IPv4 and the first IPv6 address at which a VIP
    /// has it.
    pub fn frontends(&self, vip: &[IpAddr]) -> impl Iterator<Item = SocketAddr> {
        [true, false].into_iter().flat_map(move |is_ipv4| {
            let mut ips = vip.iter().filter(|ip| ip.is_ipv4() == is_ipv4);
            let first = ips.find(|ip| addresses_at(**ip, &self.listen).next().is_some());
            first
                .into_iter()
                .flat_map(|ip| addresses_at(*ip, &self.listen).take(PORTS_PER_SERVICE))
        })
    }
}

/// The ports at which `listeners` accept clients of `ip`.
pub fn addresses_at(ip: IpAddr, listeners: &[SocketAddr]) -> impl Iterator<Item = SocketAddr> {
    let has_ip = move |at: &&SocketAddr| {
        let exact = SocketAddr::new(ip, at.port());
        [exact.ip(), wildcard(exact).ip()].contains(&at.ip())
    };
    listeners
        .iter()
        .filter(has_ip)
        .map(move |at| SocketAddr::new(ip, at.port()))
}
