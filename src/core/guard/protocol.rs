//! What daemon and guard send each other about VIPs.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::ring::Ring;
use crate::model::{ConnectionList, LinkState, Mac, Time, VipId};

/// The settings of one VIP for a guard.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuardVip {
    /// The VIP's id.
    pub id: VipId,
    /// All addresses of the VIP. They are added and removed together.
    pub addresses: Vec<IpAddr>,
    /// The VIP's addresses that are configured with a subnet, each with the prefix length. The
    /// holder needs a route to that subnet.
    pub subnets: Vec<(IpAddr, u8)>,
    /// This node is the address owner (priority 255): the addresses are its own.
    pub is_owner: bool,
    /// The name of the interface that gets the addresses.
    pub interface: String,
    /// `announce = "route"`: a routing daemon announces the addresses on the interface, which is
    /// then the tunnel between the nodes.
    pub is_routed: bool,
    /// All candidates serve clients: `active = "all"`.
    pub is_all_active: bool,
    /// The TCP ports of local programs that may serve on several nodes at once.
    pub local_ports: BTreeSet<u16>,
    /// The state that this guard takes over from the previous one. It removes all other addresses
    /// at its start.
    pub inherited: Inherited,
}

/// The state of a VIP that a new guard takes over from the previous one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inherited {
    /// The hold, if this node has one.
    pub hold: Option<InheritedHold>,
    /// The kernel has the addresses without a hold.
    pub is_hidden: bool,
    /// This node's place in the VIP's ring; see [`VipOrder::SetRing`].
    pub ring: Ring,
    /// The peer of the spread check; see [`VipOrder::SetPeer`].
    pub peer: Option<Mac>,
    /// Until when the route to a hidden VIP is announced; see [`VipOrder::Route`].
    pub routed_until: Option<Time>,
}

/// A hold that one guard takes over from another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct InheritedHold {
    /// The deadline of the hold.
    pub until: Time,
    /// When the fence that the previous guard has opened closes. `until` can be later, because it
    /// includes time for the new guard's start.
    pub fence_closes_at: Time,
    /// The term of the election that the hold belongs to.
    pub term: u32,
}

/// An order for one VIP.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum VipOrder {
    /// Hold the VIP until this time. The guard answers `Held` or `Expired`.
    Hold {
        until: Time,
        term: u32,
        /// The guard also keeps the fence open until the end of the renewed hold, because the
        /// daemon can't send the beacon that normally does.
        opens_fence: bool,
    },
    /// Remove the addresses. The guard answers `Released`. With `drain`, open connections continue.
    Release { drain: bool },
    /// Pass the packets of connections that this node doesn't have along this ring. There is no
    /// answer.
    SetRing(Ring),
    /// Run the spread check with the node that passes packets on to this one, or would do so after
    /// a move. The guard reports `Reached` when it has a verdict.
    SetPeer(Option<Mac>),
    /// Reset these connections of local programs. The guard answers `Connections`, which can take
    /// long.
    Reset(Reset),
    /// Announce the route to a hidden VIP until this time, or not any more. There is no answer.
    Route { until: Option<Time> },
    /// Announce the VIP again, if this node holds it. With `restart`, even a series that has just
    /// begun starts again.
    Announce { restart: bool },
    /// Send an ARP or ND probe for each address. The guard answers `Probed`, after it has reported
    /// all replies so far. The answer repeats the time of the request.
    Probe(ProbeTarget, Time),
}

/// Which of a VIP's TCP connections on this node get a reset; by default none. The daemon ends the
/// proxy's connections itself.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Reset {
    /// Reset the *stranded* clients: programs on this node that are connected to the VIP on another
    /// node. Now that this node has the address they would hang, because the kernel drops packets
    /// from the network whose source is one of its own addresses.
    pub stranded: bool,
    /// Reset the connections of local programs at [`GuardVip::local_ports`], and those that the
    /// proxy has closed or not accepted yet.
    pub local_ports: bool,
    /// Reset the connections of all other local programs.
    pub other_ports: bool,
}

impl Reset {
    /// Resets the connections of all local programs.
    pub const PROGRAMS: Self = Self {
        stranded: false,
        local_ports: true,
        other_ports: true,
    };
}

impl std::ops::BitOrAssign for Reset {
    fn bitor_assign(&mut self, other: Self) {
        self.stranded |= other.stranded;
        self.local_ports |= other.local_ports;
        self.other_ports |= other.other_ports;
    }
}

impl std::ops::BitAnd for Reset {
    type Output = Self;

    fn bitand(self, other: Self) -> Self {
        Self {
            stranded: self.stranded && other.stranded,
            local_ports: self.local_ports && other.local_ports,
            other_ports: self.other_ports && other.other_ports,
        }
    }
}

/// The recipients of a probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProbeTarget {
    /// The machine that gets the probe by unicast, if any.
    pub mac: Option<Mac>,
    /// The probe is broadcast to all machines on the network.
    pub is_broadcast: bool,
}

impl ProbeTarget {
    /// A single broadcast probe.
    pub const ALL: Self = Self {
        mac: None,
        is_broadcast: true,
    };
}

/// A message from the guard.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Report {
    /// The guard is ready. Addresses that an earlier process left behind are removed.
    Started,
    /// The guard can't work on this machine, and ends.
    Refused {
        /// What failed, and why.
        error: String,
        /// The next step for the operator.
        hint: String,
    },
    /// A report about one VIP.
    Vip(VipId, VipReport),
    /// The state of the fence: at the start, and after each change.
    Fence {
        /// Why there is no fence; `None` while there is one.
        missing: Option<String>,
    },
    /// The guard has replaced the whole fence.
    FenceInstalled,
    /// Interfaces or addresses of this machine have changed, VIPs excepted.
    NetworkChanged,
    /// Another program has added an address of a VIP to this machine, or has left it there.
    ForeignVip {
        /// The VIP.
        vip: VipId,
        /// The address with its prefix length.
        address: String,
        /// The name of the interface.
        interface: String,
        /// The guard has removed the address.
        removed: bool,
    },
    /// Whether the packets that this node passes on in the ring of a VIP can leave it.
    RingPackets {
        /// The host's firewall drops the packets that this node passes on. False if they leave
        /// again, or no ring is left.
        are_dropped: bool,
    },
    /// Some of this node's open connections. The guard lists all of them in each
    /// [`ConnectionList::INTERVAL`].
    Connections(ConnectionList),
    /// The number of open connections at the `local_ports` of each VIP that has some. The guard
    /// counts them when it lists the connections.
    LocalConnections(BTreeMap<VipId, u64>),
    /// The chains of the host's firewall that drop packets, as table and chain.
    DroppingChains(Vec<String>),
    /// The VIPs' `local_ports` at which a client has completed a handshake within the last second.
    ServedPorts(Vec<std::net::SocketAddr>),
    /// Why the kernel refuses a part of the configuration; `None` when it accepts the part again.
    Rejected(Part, Option<String>),
    /// Why the guard keeps more privileges than it needs.
    Unconfined(String),
    /// A heartbeat: the guard works, but is busy or waits for the kernel.
    Waiting,
    /// The kernel refused something.
    Trouble {
        /// What failed, and why.
        text: String,
    },
    /// The kernel has refused to send this many datagrams to other nodes.
    SendsFailed(u64),
}

/// A part of the configuration that the guard puts into the kernel, and without which a node still
/// holds its VIPs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Part {
    /// The routes of `vip.routes`.
    Routes,
    /// The rules for `service.share_port`.
    SharedPorts,
    /// The rules that pass the packets of unknown connections to the next node.
    Ring,
    /// The rules for `vip.active = "all"`, and for the check of the packets that nodes pass on.
    Spreading,
    /// The tunnel for `vip.announce = "route"`.
    Tunnel,
    /// The firewall rules for the tunnel of `vip.announce = "route"`.
    TunnelRules,
    /// The rules that keep the host's NAT away from the messages between the nodes.
    OwnPackets,
    /// The rules for `service.forward = "kernel"`. The guard removes those that no forwarder keeps.
    Forwarding,
    /// The rules that record clients at `vip.local_ports` while a path check fails.
    Clients,
    /// The beacons that keep the fence open.
    Beacons,
}

/// Which datagrams of the spread check come back from the peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reached {
    /// Also those that are as large as this node's MTU allows.
    ByAll,
    /// Only small ones. The value is this node's MTU in bytes.
    BySmall(u16),
    /// None.
    ByNone,
}

/// A report about one VIP.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum VipReport {
    /// The state of the VIP's interface: at the start, and after each change.
    Link {
        /// Whether the interface can have the VIP.
        state: LinkState,
        /// The interface's own MAC address.
        mac: Mac,
        /// Whether this node has a route to the VIP's subnet, or would add one.
        knows_subnet: bool,
    },
    /// The kernel has the addresses. The guard removes them at `until` unless the hold is renewed.
    Held {
        /// The deadline.
        until: Time,
        /// The term of the order that this answers.
        term: u32,
    },
    /// The addresses are removed, as ordered.
    Released,
    /// The kernel has the hidden addresses, and may have lacked them before: they are new, or their
    /// lease was not renewed in time.
    Hidden,
    /// The VIP should have drained, but the kernel does not allow it. Its open connections have
    /// ended.
    NotDraining,
    /// The addresses are removed, because the hold was not renewed in time.
    Expired,
    /// The kernel refused an address, and the state of the interface does not explain it.
    Refused,
    /// The addresses are removed, because another program removed one of them.
    Removed,
    /// The probes are sent, and all replies so far are reported.
    Probed {
        /// The time in the order.
        requested_at: Time,
        /// The MAC addresses of other machines that have just probed the VIP themselves.
        competitors: Vec<Mac>,
    },
    /// Another machine uses an address of the VIP: it answered a probe, or announced itself.
    Answered {
        /// The machine's MAC address.
        mac: Mac,
        /// The address has also answered an ICMP echo request within the last half second. So the
        /// machine really uses it, and the ARP or ND packet isn't just forged.
        by_ip: bool,
    },
    /// Whether the VIP's interface reaches other machines: as soon as it is known, and after each
    /// change.
    Neighbour {
        /// A machine that answers and is no node of the cluster. `None` if there is none.
        address: Option<IpAddr>,
    },
    /// Whether a gateway on the VIP's interface answers, for each IP version of the VIP that has
    /// one. `None` if it has none.
    Gateway(Option<bool>),
    /// The verdict of the spread check: as soon as it is known, and after each change.
    Reached(Reached),
    /// The guard has carried these resets out, and this many connections of local programs remain.
    Connections(Reset, u64),
    /// The guard has announced the VIP.
    Announced {
        /// How many addresses could not be announced: first IPv4, then IPv6.
        failed: [u32; 2],
        /// This is the first announcement since this node took the VIP: the takeover is complete.
        first: bool,
    },
}
