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

use crate::model::{FailureKind, Holder, MemberId, PathCheckSettings, PortId, ServiceId, VipId};

/// A range can have thousands of ports, and only its first ones are checked.
pub(crate) const PORTS_PER_SERVICE: usize = 8;

/// The time between two checks through a VIP. With the 1.8 s of a failure, a hand-over follows
/// within 5 s of a fault.
pub(crate) const VIP_INTERVAL: Duration = Duration::from_millis(1200);

/// What a check finds out. Its result is valid for as long as this stays the same.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Path {
    /// How the packets get there.
    pub way: Way,
    /// The service.
    pub service: ServiceId,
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

    /// Without the node's own address, so that the ports of different nodes can be compared.
    fn port(&self) -> PortId {
        let is_own_address = matches!(self.way, Way::Node { .. });
        let ip = if is_own_address {
            Ipv4Addr::UNSPECIFIED.into()
        } else {
            self.address.ip()
        };
        PortId::new(self.service, SocketAddr::new(ip, self.address.port()))
    }
}

/// How the packets of a check get to their destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[allow(
    missing_docs,
    reason = "the description of a variant covers its obvious fields"
)]
pub enum Way {
    /// Through a VIP, during one hold of its group's `leader`.
    Vip {
        vip: VipId,
        leader: VipId,
        holder: Holder,
    },
    /// To a node's own address. Each failure of a VIP begins another `round`.
    Node { member: MemberId, round: u64 },
    /// Through a VIP to the next node of its ring. With a route that is a tunnel, which new clients
    /// don't use.
    Ring {
        vip: VipId,
        member: MemberId,
        is_routed: bool,
    },
    /// Through a VIP that all serve, to any node to which the router has a route.
    Router { vip: VipId },
    /// From a VIP to a backend.
    Backend { vip: VipId, source: IpAddr },
}

/// A check that the driver repeats.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Check {
    /// What it is for.
    pub path: Path,
    /// The address from which it connects.
    pub source: Source,
    /// The backends behind the destination, if the kernel forwards its connections.
    pub backends: Vec<SocketAddr>,
    /// The time until the first check.
    pub delay: Duration,
    /// The time between two checks.
    pub interval: Duration,
}

/// The address from which a check connects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    /// The kernel chooses one.
    Any,
    /// An address of a VIP that this node holds.
    Vip(IpAddr),
    /// An own address. This node has the VIP too, and the ring passes the packets to the next node.
    ToNextNode(IpAddr),
    /// An own address. This node has the VIP too, and the packets go to the default gateway.
    ToRouter(IpAddr),
}

/// The result of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The address has answered.
    Works,
    /// The address answers, but not for all backends behind it, or not every time.
    Lossy,
    /// The address has not answered, for this reason.
    Fails(FailureKind),
    /// The check fails, but says nothing about clients: they are served on that port, or it is
    /// closed at the own address of every node.
    Blocked,
    /// Neither the address nor one of the backends behind it has answered, so the path may be in
    /// order.
    NoBackend,
    /// This node can't check: it has the address itself, no route or no file descriptor.
    Impossible,
}

/// What the driver has found out about this machine.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Host {
    /// For each address of a VIP with a ring: the own address from which this node can check it,
    /// and whether there is a default route.
    pub sources: BTreeMap<IpAddr, (IpAddr, bool)>,
    /// See [`Abilities::default_routes`](crate::Abilities::default_routes).
    pub default_routes: u8,
    /// The conntrack table is full, so this node's own kernel drops the checks.
    pub is_table_full: bool,
}

/// What the proxy knows of its clients.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Clients {
    /// The connections and UDP sessions since the start.
    pub total: u64,
    /// Clients wait at a limit of connections, which can also let path checks fail.
    pub is_full: bool,
    /// Where clients on other machines have connected since the last report. Only while
    /// [`Paths::watches_clients`].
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
