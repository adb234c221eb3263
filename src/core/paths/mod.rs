//! Path checks: a node connects to a service as a client does.
//!
//! `control/path_plan.rs` chooses the checks, the driver runs them, and `results` derives what their
//! outcomes mean.

mod results;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

pub(crate) use self::results::OwnRole;
pub use self::results::Paths;

use crate::model::{
    FailureKind, Holder, MemberId, PathCheckSettings, PortId, ServiceId, VipId, VipSettings,
};

/// How many ports of a service the path checks connect to. A range can have thousands of ports, and
/// only its first ones are checked.
pub(crate) const PORTS_PER_SERVICE: usize = 8;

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
    fn member(&self) -> Option<MemberId> {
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
    /// admit only clients. The proxy could show that by its clients at a VIP, but neither a node's own
    /// address nor a local program has such evidence.
    pub fn needs_comparison(&self) -> bool {
        matches!(self.way, Way::Node { .. }) || self.service.is_none()
    }

    /// The id of the checked port. For a check of a node's own address the id leaves that address
    /// out, so that the same port can be compared between nodes.
    fn port(&self) -> PortId {
        let is_own_address = matches!(self.way, Way::Node { .. });
        let ip = if is_own_address {
            Ipv4Addr::UNSPECIFIED.into()
        } else {
            self.address.ip()
        };
        PortId::new(
            self.service.unwrap_or_default(),
            SocketAddr::new(ip, self.address.port()),
        )
    }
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
    /// the earlier results.
    Node { member: MemberId, round: u64 },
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
    /// address, or one of the `local_ports` is closed on every node.
    Blocked,
    /// Neither the address nor one of the backends behind it has answered. So the backends are at
    /// fault, and the path may work.
    NoBackend,
    /// This node can't run the check: it has the address itself, no route or no file descriptor.
    Impossible,
}

/// The facts about this machine's network that the path checks need. The driver reports them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Host {
    /// For each address of a VIP with a ring: the own address from which this node can check it,
    /// and whether this node has a default route for it.
    pub sources: BTreeMap<IpAddr, (IpAddr, bool)>,
    /// For how many IP versions this machine has a default route; see
    /// [`Abilities::default_routes`](crate::Abilities::default_routes).
    pub default_routes: u8,
    /// The conntrack table is full, so this node's own kernel drops the checks.
    pub is_table_full: bool,
}

/// The proxy's report about its clients, which can confirm or contradict a path check.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Clients {
    /// The number of connections and UDP sessions since the start.
    pub total: u64,
    /// Clients wait because a connection limit is reached. That can also make path checks fail.
    pub is_full: bool,
    /// The ports to which clients on other machines have connected since the last report. Filled
    /// only while [`Paths::watches_clients`].
    pub served: BTreeSet<PortId>,
}

impl PathCheckSettings {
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

impl VipSettings {
    /// The checked `local_ports` on the first IPv4 and the first IPv6 address. Only a VIP with
    /// `active = "all"` has some, because there a closed port on any node costs clients.
    pub(crate) fn checked_local_ports(&self) -> impl Iterator<Item = SocketAddr> {
        let first = |is_ipv4| self.addresses.iter().find(|ip| ip.is_ipv4() == is_ipv4);
        let ips = [first(true), first(false)].into_iter().flatten();
        ips.filter(|_| self.is_all_active).flat_map(|ip| {
            let ports = self.local_ports.iter().take(PORTS_PER_SERVICE);
            ports.map(|port| SocketAddr::new(*ip, *port))
        })
    }
}

/// The ports at which `listeners` accept clients of `ip`.
pub fn addresses_at(ip: IpAddr, listeners: &[SocketAddr]) -> impl Iterator<Item = SocketAddr> {
    let has_ip = move |at: &&SocketAddr| {
        at.ip() == ip || at.ip().is_unspecified() && at.is_ipv4() == ip.is_ipv4()
    };
    listeners
        .iter()
        .filter(has_ip)
        .map(move |at| SocketAddr::new(ip, at.port()))
}
