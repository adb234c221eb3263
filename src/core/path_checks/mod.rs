//! The types of the path checks. In a path check a node connects to a service as a client does, to
//! find out whether clients get through to a VIP, another node or a backend.
//!
//! `path_check_plan.rs` chooses the checks, the driver runs them, and `results` derives what
//! their outcomes mean.

mod input;
mod results;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

pub use self::input::PathInput;
pub(crate) use self::results::{HoldResult, OwnRole};
pub use self::results::{PathCheckResults, PathObservation};

use crate::model::{
    FailureKind, Holder, ListenerState, Listeners, MemberId, PortId, ServiceId, VipId, wildcard,
};

/// The time between two path checks through a VIP. A check needs 1.8 s to fail, so a hand-over
/// follows within 5 s of a fault.
pub(crate) const VIP_INTERVAL: Duration = Duration::from_millis(1200);

/// What one path check tests: a destination, and the way there. The check's result is kept for as
/// long as this key stays the same.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct PathToCheck {
    /// How the packets of the path check get to the destination, for example through a VIP or to a
    /// node's own address.
    pub way: Way,
    /// The service whose port the path check tests, or `None` for one of the VIP's `local_ports`,
    /// at which another program listens.
    pub service: Option<ServiceId>,
    /// The address and port to which the path check connects.
    pub address: SocketAddr,
}

impl PathToCheck {
    /// The member whose firewall and proxy the path check tests. `None` if the check goes to a
    /// backend, or if a router chooses the node.
    pub(crate) fn checked_member(&self) -> Option<MemberId> {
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

    /// Whether the path check goes to a node's own address, and not to a VIP or a backend. Its
    /// failure then counts only if another node has the port open, because a firewall may admit
    /// that port only for clients or only at the VIP.
    fn is_to_node_address(&self) -> bool {
        matches!(self.way, Way::Node { .. })
    }

    /// The id under which the nodes advertise results about the port that this path check tests.
    pub(crate) fn port_id(&self) -> PortId {
        match self.way {
            Way::Node {
                is_only_at_vip: true,
                ..
            } => port_id_at_node(None, self.address),
            Way::Node { .. } => port_id_at_node(self.service, self.address),
            _ => PortId::new(self.service.unwrap_or_default(), self.address),
        }
    }
}

/// The id of a port at the nodes' own addresses. It has only the IP version of `address`, so that
/// the port can be compared between nodes. `service` is `None` if no service listens there.
pub fn port_id_at_node(service: Option<ServiceId>, address: SocketAddr) -> PortId {
    PortId::new(service.unwrap_or_default(), wildcard(address))
}

/// How the packets of a path check (a test connection) get to their destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[allow(
    missing_docs,
    reason = "the description of a variant covers its obvious fields"
)]
pub enum Way {
    /// The path check goes through a VIP to its holder. `holder` includes the term, so that a
    /// result counts only for one hold. `leader` is the first VIP of the VIP's group.
    Vip {
        vip: VipId,
        leader: VipId,
        holder: Holder,
    },
    /// The path check goes to a member's own address. `restart_count` increases when checks through
    /// a VIP begin to fail, which discards the earlier results. With `is_only_at_vip` the service
    /// doesn't listen at that address, so the check shows only whether the firewall admits its
    /// port.
    Node {
        member: MemberId,
        restart_count: u64,
        is_only_at_vip: bool,
    },
    /// The path check goes through a VIP to `member`, the node to which this one passes on the
    /// VIP's packets (the next one in its ring). If the VIP `is_routed`, the packets use a tunnel
    /// between the nodes, which new clients don't use.
    Ring {
        vip: VipId,
        member: MemberId,
        is_routed: bool,
    },
    /// The path check goes through the router to a routed VIP with `active = "all"`. The router
    /// chooses the node that answers.
    Router { vip: VipId },
    /// The path check goes to a backend of a kernel-forwarded service, with an address of the VIP
    /// as its source.
    Backend { vip: VipId, source: IpAddr },
}

/// A path check: a test connection, like that of a client, that the daemon repeats at an interval.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlannedPathCheck {
    /// The destination that the path check tests, and the way there.
    pub path: PathToCheck,
    /// The address from which the check connects.
    pub source: Source,
    /// The backends behind the destination, if the kernel forwards its connections.
    pub backends: Vec<SocketAddr>,
    /// The time until the first run of the path check.
    pub delay: Duration,
    /// The time between two runs of the path check.
    pub interval: Duration,
    /// The state that the checked node reports for its listener at the port, such as missing or
    /// full. `None` if it reports nothing unusual. A change repeats the check at once.
    pub listener: Option<ListenerState>,
}

/// The source address of a path check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    /// The kernel chooses the source address.
    Any,
    /// The path check connects from this address of a VIP that this node holds.
    Vip(IpAddr),
    /// The path check connects from this own address of the node. The node has the checked VIP too,
    /// so the packets are sent to the next node of the VIP's ring instead of being delivered
    /// locally.
    ToNextNode(IpAddr),
    /// The path check connects from this own address of the node. The node has the checked VIP too,
    /// so the packets are sent to the default gateway instead of being delivered locally.
    ToRouter(IpAddr),
}

/// The result of a path check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PathCheckOutcome {
    /// The destination of the path check has answered.
    Works,
    /// The destination of the path check answers, but not for all backends behind it, or not every
    /// time.
    Lossy,
    /// The destination of the path check has not answered, for this reason.
    Fails(FailureKind),
    /// The check fails, but doesn't count, because a firewall probably blocks only the check.
    /// Either real clients are served on that port, or the port is closed at every node's own
    /// address.
    Blocked {
        /// True if the failure doesn't count because real clients are served on the port. False if
        /// it doesn't count because the port is closed at every node's own address.
        are_clients_seen: bool,
    },
    /// The path check fails, but that doesn't count against the checked node, because it reports
    /// the port's accept queue as [full](ListenerState::Full).
    Full,
    /// Neither the address nor one of the backends behind it has answered. So the backends are at
    /// fault, and the path may work.
    NoBackend,
    /// This node can't run the check: it has the address itself, no route or no file descriptor.
    Impossible,
}

impl PathCheckOutcome {
    /// Whether clients may be served on the checked path, given this result. That includes `Lossy`,
    /// because a backend that has just died causes the same loss.
    fn may_serve_clients(self) -> bool {
        matches!(
            self,
            Self::Works | Self::Lossy | Self::Blocked { .. } | Self::Full
        )
    }
}

/// The facts about this machine's network that the path checks need. The driver reports them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Host {
    /// For each address of a VIP whose packets the nodes pass on to each other: the own address
    /// from which this node can run path checks of it, and whether this node has a default route
    /// for it.
    pub sources: BTreeMap<IpAddr, (IpAddr, bool)>,
    /// The addresses of VIPs with `active = "all"` for whose clients this machine has no default
    /// route.
    pub without_default_route: BTreeSet<IpAddr>,
    /// The VIPs with a port at which new clients have to wait on this node.
    pub full_vips: BTreeSet<VipId>,
    /// The conntrack table is full, so this node's own kernel drops the packets of its path checks.
    pub is_table_full: bool,
    /// This node's ports of services and local programs that are in an unusual state, such as
    /// without a listener; see [`Extension::listeners`](crate::Extension::listeners).
    pub listeners: Listeners,
    /// An own address of this node in a VIP's network, of the IP version that the cluster's
    /// messages don't use; see [`Extension::other_address`](crate::Extension::other_address).
    pub other_address: Option<IpAddr>,
}

/// The report about this node's clients, which can confirm or contradict a path check.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClientActivity {
    /// The number of the proxy's connections and UDP sessions since the start.
    pub total: u64,
    /// The ports to which clients on other machines have connected since the last report. Filled
    /// only while [`PathCheckResults::needs_served_ports_report`] is true.
    pub served: BTreeSet<PortId>,
    /// How long ago this node served a client from another machine at any port of an address, on a
    /// new or an old connection. Filled only for the addresses at which no path check gets an
    /// answer: [`Vips::unreachable_held_addresses`](crate::Vips::unreachable_held_addresses).
    pub last_served: BTreeMap<IpAddr, Duration>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::PathCheckSettings;

    #[test]
    fn a_port_is_only_at_the_vip_unless_it_has_a_wildcard_listener_or_the_kernel_forwards_it() {
        let at_vip = SocketAddr::from(([192, 0, 2, 69], 80));
        let is_only_at_vip = |listener, is_forwarded| {
            let settings = PathCheckSettings {
                listen: vec![listener],
                listeners: vec![listener],
                is_forwarded,
            };
            settings.is_only_at_vip(at_vip)
        };
        assert!(is_only_at_vip(at_vip, false));
        assert!(!is_only_at_vip(wildcard(at_vip), false));
        assert!(!is_only_at_vip(at_vip, true));
    }
}
