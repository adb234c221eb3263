//! The messages about VIPs between the daemon and the guard, the privileged process that adds and
//! removes their addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::ring::Ring;
use chinthe_model::{ConnectionList, LinkState, Mac, Time, VipId};

/// The settings of one VIP, as the daemon sends them to the guard process.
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
    /// The VIP has `announce = "route"`: a routing daemon announces the addresses that are on
    /// `interface`, which is then the tunnel between the nodes.
    pub is_routed: bool,
    /// All eligible nodes serve the VIP's clients, not only its holder: `active = "all"`.
    pub is_all_active: bool,
    /// The TCP ports of local programs that may serve on several nodes at once.
    pub local_ports: BTreeSet<u16>,
    /// The VIP's state that this guard process takes over from the previous one. At its start, the
    /// guard removes all addresses that this state doesn't cover.
    pub inherited: InheritedVip,
}

/// The state of a VIP that a new guard takes over from the previous one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct InheritedVip {
    /// The deadline and election term with which this node holds the VIP; `None` if it doesn't.
    pub hold: Option<InheritedHold>,
    /// The node doesn't hold the VIP, but keeps its addresses on the loopback interface for open
    /// connections, hidden from ARP and ND.
    pub is_hidden: bool,
    /// This node's place in the VIP's ring, the chain of nodes that pass each other the packets of
    /// their connections; see [`VipOrder::SetRing`].
    pub ring: Ring,
    /// The MAC address of the node with which the guard tests whether passed-on packets of the VIP
    /// arrive here; see [`VipOrder::SetPeer`].
    pub peer: Option<Mac>,
    /// Until when this node keeps the VIP's route announced without holding the VIP; see
    /// [`VipOrder::Route`].
    pub routed_until: Option<Time>,
}

/// The deadlines and the election term of a held VIP, which a new guard process takes over from the
/// previous one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct InheritedHold {
    /// When the guard removes the VIP's addresses, unless the daemon renews its order.
    pub until: Time,
    /// When the fence (the packet filter that silences a hung node) begins to drop the VIP's
    /// packets, as the previous guard has left it. `until` can be later, because it includes time
    /// for the new guard's start.
    pub fence_closes_at: Time,
    /// The election term in which this node holds the VIP.
    pub term: u32,
}

/// An order of the daemon to the guard process, for one VIP.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum VipOrder {
    /// Add the VIP's addresses, or keep them, until this time. The guard answers `Held` or
    /// `Expired`.
    Hold {
        until: Time,
        term: u32,
        /// The guard itself keeps the fence (the packet filter that silences a hung node) open
        /// until the new deadline. Normally the daemon's multicast advertisement does that, but the
        /// daemon can't send one.
        opens_fence: bool,
    },
    /// Remove the addresses. The guard answers `Released`. With `drain`, open connections continue.
    Release { drain: bool },
    /// Pass the VIP's packets to the next node of this ring (a chain of nodes) if this node doesn't
    /// have their connection. The guard sends no answer.
    SetRing(Ring),
    /// Test whether the VIP's packets arrive here from the node with this MAC address, which passes
    /// them on to this node or would do so after a move (the spread check). The guard reports
    /// `Reached` when it has a result.
    SetPeer(Option<Mac>),
    /// Reset these connections of local programs. The guard answers `Connections`, which can take
    /// long.
    Reset(ConnectionsToReset),
    /// Keep the route announced for a VIP that this node serves without holding it: until this
    /// time, or with `None` not any more. The guard sends no answer.
    Route { until: Option<Time> },
    /// Send the series of gratuitous ARP or ND packets for the VIP again, if this node holds it.
    /// With `restart`, even a series that has just begun starts again.
    Announce { restart: bool },
    /// Send an ARP or ND probe for each address. The guard answers `Probed`, after it has reported
    /// all replies so far. The answer repeats the time of the request.
    Probe(ProbeTarget, Time),
}

/// Which of a VIP's TCP connections on this node get a reset; by default none. The daemon ends the
/// proxy's connections itself.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ConnectionsToReset {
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

impl ConnectionsToReset {
    /// Resets the connections of all local programs.
    pub const PROGRAMS: Self = Self {
        stranded: false,
        local_ports: true,
        other_ports: true,
    };
}

impl std::ops::BitOrAssign for ConnectionsToReset {
    fn bitor_assign(&mut self, other: Self) {
        self.stranded |= other.stranded;
        self.local_ports |= other.local_ports;
        self.other_ports |= other.other_ports;
    }
}

impl std::ops::BitAnd for ConnectionsToReset {
    type Output = Self;

    fn bitand(self, other: Self) -> Self {
        Self {
            stranded: self.stranded && other.stranded,
            local_ports: self.local_ports && other.local_ports,
            other_ports: self.other_ports && other.other_ports,
        }
    }
}

/// The recipients of an ARP or ND probe for a VIP's address.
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

/// A message from the guard process to the daemon.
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
    /// Whether the fence (the packet filter that silences the VIPs of a hung node) is installed.
    /// The guard reports this at its start, and after each change.
    Fence {
        /// Why the fence (the packet filter that silences a hung node) is not installed; `None`
        /// while it is.
        missing: Option<String>,
    },
    /// The guard has replaced all rules of the fence, the packet filter that silences a hung node.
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
    /// Whether the host's firewall drops the packets of a VIP that this node passes on to another
    /// node, because it doesn't have their connections.
    RingPackets {
        /// The host's firewall drops the packets that this node passes on to other nodes. False if
        /// they leave again, or the node no longer passes any on.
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
    Rejected(OptionalKernelFeature, Option<String>),
    /// Why the guard keeps more privileges than it needs.
    Unconfined(String),
    /// A heartbeat: the guard works, but is busy or waits for the kernel.
    Waiting,
    /// The kernel has refused a request of the guard.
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
pub enum OptionalKernelFeature {
    /// The routes of `vip.routes`.
    Routes,
    /// The rules for `service.share_port`.
    SharedPorts,
    /// The rules that pass the packets of unknown connections to the next node.
    Ring,
    /// The rules that spread clients over the nodes for `vip.active = "all"`, and those for the
    /// test whether packets that nodes pass on arrive.
    Spreading,
    /// The tunnel for `vip.announce = "route"`.
    Tunnel,
    /// The firewall rules for the tunnel of `vip.announce = "route"`.
    TunnelRules,
    /// The rules that keep the host's NAT away from the messages between the nodes.
    OwnPackets,
    /// The rules for `service.forward = "kernel"`. The guard removes those that no forwarder
    /// process maintains any more.
    Forwarding,
    /// The rules that record whether real clients arrive at `vip.local_ports` while other nodes'
    /// test connections (path checks) to these ports fail.
    Clients,
    /// The beacons: a holder's multicast advertisements, which keep the packet filter for hung
    /// nodes (the fence) from dropping its VIPs' packets.
    Beacons,
}

/// The result of the spread check, in which a node sends test datagrams that a peer's kernel sends
/// back: which sizes return. It shows whether a VIP's packets can pass between the two nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SpreadCheckResult {
    /// All test datagrams come back from the peer, also those that are as large as this node's MTU
    /// allows.
    ByAll,
    /// Only the small test datagrams come back from the peer. The value is this node's MTU in
    /// bytes.
    BySmall(u16),
    /// No test datagram comes back from the peer.
    ByNone,
}

/// A report of the guard process to the daemon, about one VIP.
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
    /// The kernel has the VIP's addresses. The guard removes them at `until`, unless the daemon
    /// renews its order.
    Held {
        /// When the guard removes the addresses, unless the daemon renews its order.
        until: Time,
        /// The election term in the daemon's order that this report answers.
        term: u32,
    },
    /// The addresses are removed, as ordered.
    Released,
    /// The kernel has the addresses of a VIP that this node serves without holding it, on the
    /// loopback interface. It may have lacked them before: they are new, or their lifetime was not
    /// renewed in time.
    Hidden,
    /// The VIP should have drained, but the kernel does not allow it. Its open connections have
    /// ended.
    NotDraining,
    /// The VIP's addresses are removed, because the daemon did not renew its order in time.
    Expired,
    /// The kernel refused an address, and the state of the interface does not explain it.
    Refused,
    /// The addresses are removed, because another program removed one of them.
    Removed,
    /// The ARP or ND probes for the VIP are sent, and all replies so far are reported.
    Probed {
        /// The time in the daemon's order to probe, which identifies that order.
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
    /// Whether the VIP's interface reaches other machines by ARP or ND. The guard reports this as
    /// soon as it is known, and after each change.
    Neighbour {
        /// A machine that answers and is no node of the cluster. `None` if there is none.
        address: Option<IpAddr>,
    },
    /// Whether a gateway on the VIP's interface answers, for each IP version of the VIP that has
    /// one. `None` if it has none.
    Gateway(Option<bool>),
    /// Whether the VIP's packets arrive here when the peer node passes them on (the spread check).
    /// The guard reports this as soon as it is known, and after each change.
    Reached(SpreadCheckResult),
    /// The guard has reset these kinds of the VIP's TCP connections, and this many connections of
    /// local programs remain.
    Connections(ConnectionsToReset, u64),
    /// The guard carries out an order to reset the VIP's `local_ports`, which have this many connections.
    LocalPortsReset(u64),
    /// A client on this node has lately opened a connection to the hidden VIP, and has not reached
    /// the holder: this node has served or refused it.
    OwnClientStayed,
    /// The guard has announced the VIP by gratuitous ARP or ND.
    Announced {
        /// How many addresses could not be announced: first IPv4, then IPv6.
        failed: [u32; 2],
        /// This is the first announcement since this node took the VIP: the takeover is complete.
        first: bool,
    },
}
