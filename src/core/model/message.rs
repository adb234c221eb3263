//! The messages between nodes, as data. `wire` encodes them with postcard, which
//! has no names: add new variants at the end, and new fields of an advertisement to [`Extension`].

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::model::{
    Cause, IndicatorId, IndicatorReport, LoadReports, MemberId, PortId, Reason, ServiceId, Verdict,
    VipId, VipState, Voters,
};

/// The priority of the node whose own address the VIP is (RFC 9568 section 5.2.4).
pub(crate) const ADDRESS_OWNER: u8 = 255;

/// A random number that a process draws at its start. Other nodes recognize a restart by a new
/// number.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
pub struct Incarnation(pub [u8; 16]);

/// A MAC address. All zeros if there is none.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
pub struct Mac(pub [u8; 6]);

/// Writes the usual notation, such as `02:00:00:00:00:01`.
impl fmt::Display for Mac {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.map(|byte| format!("{byte:02x}")).join(":"))
    }
}

/// A message from one node to another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(
    clippy::large_enum_variant,
    reason = "nearly every message is an advertisement"
)]
pub enum Message {
    /// The sender's state, sent at every interval.
    Advertisement(Advertisement),
    /// Asks the recipient to send an advertisement at once.
    Query,
    /// The sender has released a VIP. Resent until it is acknowledged.
    Resignation(Resignation),
    /// The resignation with this id has arrived.
    Acknowledgement(u32),
    /// Asks for the recipient's vote for some addresses.
    VoteRequest(VoteRequest),
    /// The reply to a vote request: the addresses that the sender grants.
    Grant(Grant),
    /// Some of the sender's open connections, whose clients get a reset if the sender dies. This
    /// message has no acknowledgement, and no part in the election.
    Connections(ConnectionList),
}

/// Some of the open TCP connections that one node has at the addresses of a VIP. If the node dies,
/// the holder resets them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConnectionList {
    /// The VIP.
    pub vip: VipId,
    /// At most [`MAX_LENGTH`](Self::MAX_LENGTH) connections.
    pub connections: Vec<TcpConnection>,
}

impl ConnectionList {
    /// With IPv4, a list of this length fits into one datagram.
    pub const MAX_LENGTH: usize = 64;
    /// A node sends no more lists than this in each [`INTERVAL`](Self::INTERVAL). That is enough
    /// for 50,000 connections.
    pub const MAX_LISTS: usize = 800;
    /// How often a node lists all its connections. It misses a connection that is younger.
    pub const INTERVAL: Duration = Duration::from_secs(4);
    /// The interval of a node with thousands of connections. The kernel needs some microseconds to
    /// list each socket.
    pub const LONG_INTERVAL: Duration = Duration::from_secs(8);
}

/// The two ends of a TCP connection, each with its address and port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TcpConnection {
    /// The end at the VIP.
    pub server: (IpAddr, u16),
    /// The client's end.
    pub client: (IpAddr, u16),
}

/// The state of a node. It is sent to all members at every interval, and at once after a change.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Advertisement {
    /// A sequence number that increases with every advertisement of one daemon process, whichever
    /// its recipient is.
    pub sequence: u64,
    /// A second sequence number, which counts only the advertisements that go to all members. So a
    /// gap in it shows packet loss. `None` if this one goes to a single member, or by multicast.
    pub broadcast_sequence: Option<u64>,
    /// The sender's name.
    pub name: String,
    /// The sender's version of chinthe.
    pub version: String,
    /// The first bytes of the configuration's digest.
    pub config: [u8; 8],
    /// The time until the next advertisement.
    pub interval: Duration,
    /// How long the sender may be silent before it counts as dead.
    pub hang_timeout: Duration,
    /// The time on the sender's wall clock in milliseconds since the epoch. The core has no wall
    /// clock and sets 0; the driver sets the time when it sends the advertisement.
    pub wall_clock: u64,
    /// The microseconds after `wall_clock`, below 1000. `wire` encodes them with the extensions. They
    /// are no field of [`Extension`], because a change of that makes the recipient decide again.
    #[serde(skip)]
    pub wall_clock_microseconds: u16,
    /// The sender is stopping. This is its last advertisement.
    pub leaving: bool,
    /// The incarnation of the sender's guard, which may resign on the sender's behalf.
    pub guard: Incarnation,
    /// The sender's guard process has started, so the sender can acquire a VIP at once.
    pub guard_runs: bool,
    /// The sender's results of the indicators that fail on any node, sorted by id.
    pub indicators: Vec<IndicatorReport>,
    /// The sender's open ports and load.
    pub abilities: Abilities,
    /// The state of each VIP on the sender. `wire` encodes these entries in a shorter form.
    #[serde(skip)]
    pub vips: Vec<VipAdvertisement>,
    /// When the sender last received an advertisement from each other member.
    pub last_seen: Vec<LastSeen>,
    /// The results of the path checks that the sender runs against other members.
    pub findings: Findings,
    /// The voters in the sender's configuration. Empty if it needs no majority.
    pub voters: Voters,
    /// The sender grants votes: it needs a majority, and its wait after the start is over (R14 of
    /// `PROTOCOL.md`).
    pub can_vote: bool,
    /// The optional fields. `wire` encodes them after the message.
    #[serde(skip)]
    pub extension: Extension,
}

/// The optional fields of an advertisement. Each is sent with a tag and a length, unless it has its
/// default value. So a version skips the fields that it doesn't have.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Extension {
    /// The sender's ports of services and local programs that are in an unusual state.
    pub listeners: Listeners,
    /// An own address of the sender in a VIP's network, of the IP version that its messages don't use.
    pub other_address: Option<IpAddr>,
    /// The members whose multicast advertisements reach the sender, while their unicast ones don't.
    pub only_multicast_from: Vec<MemberId>,
    /// A hash of the backends that operators have taken out of use, as far as the sender has learned.
    pub drained_backends: u64,
    /// The services among [`Advertisement::indicators`] that pass on the sender, although a check of
    /// their backends has failed or been late there in the last five minutes.
    pub unsteady_services: Vec<IndicatorId>,
    /// The highest generation of a configuration file that the sender knows; 0 if it knows none.
    pub newest_generation: u32,
    /// The generations that the sender knows. Empty while all running nodes have its file and its
    /// `newest_generation`.
    pub file_generations: Vec<FileGeneration>,
    /// The sender's use of the backends that have a limit or `leastconn`. Empty in a cluster at rest.
    pub backend_loads: LoadReports,
    /// The backends that are down on another node, while no check of them has failed or been late on the
    /// sender for five minutes, or since a start at least 15 s ago.
    pub steady_backends: BackendSet,
    /// The backends that the sender has [lost](crate::Backend::is_lost).
    pub lost_backends: BackendSet,
}

/// Some backends of a configuration file. Each service has one bit for each backend, in the file's
/// order and beginning with the lowest bit. So thousands of backends fit into an advertisement.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct BackendSet(BTreeMap<ServiceId, Vec<u8>>);

impl BackendSet {
    /// Adds the backend at a position in its service, counted from 0.
    pub fn insert(&mut self, service: ServiceId, position: usize) {
        let bytes = self.0.entry(service).or_default();
        bytes.resize(bytes.len().max(position / 8 + 1), 0);
        bytes[position / 8] |= 1 << (position % 8);
    }

    /// Whether the set has the backend at a position in its service, counted from 0.
    pub fn contains(&self, service: ServiceId, position: usize) -> bool {
        let byte = self
            .0
            .get(&service)
            .and_then(|bytes| bytes.get(position / 8));
        byte.is_some_and(|byte| byte & (1 << (position % 8)) != 0)
    }
}

/// The age of a configuration file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileGeneration {
    /// The first bytes of the file's digest, as in [`Advertisement::config`].
    pub file: [u8; 8],
    /// From 1 upwards. Of two files, the one with the higher number was reloaded later.
    pub generation: u32,
}

/// A node's TCP ports in an unusual state. The entry of an unspecified address applies to all addresses
/// of its IP version that have none of their own.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Listeners(pub BTreeMap<SocketAddr, ListenerState>);

impl Listeners {
    /// The most entries that an advertisement has.
    const MAX_ADVERTISED: usize = 64;

    /// The state of one address and port; `None` if it is the usual one.
    pub fn state_at(&self, address: SocketAddr) -> Option<ListenerState> {
        let exact = self.0.get(&address);
        exact.or_else(|| self.0.get(&wildcard(address))).copied()
    }

    /// The entries for an advertisement. Full ports go first, so that no client can cause a move.
    pub(crate) fn advertised(&self) -> Self {
        let mut entries: Vec<_> = self.0.clone().into_iter().collect();
        entries.sort_by_key(|(_, state)| *state != ListenerState::Full);
        Self(entries.into_iter().take(Self::MAX_ADVERTISED).collect())
    }
}

/// The same port at the unspecified address of the same IP version.
pub fn wildcard(address: SocketAddr) -> SocketAddr {
    match address {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, address.port()).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, address.port()).into(),
    }
}

/// What a node measures at one of its own TCP ports. Of several listeners, the last state counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ListenerState {
    /// A local program listens at the VIP, and not at the node's own address.
    OnlyAtVip,
    /// No local program listens at an address of the VIP.
    Missing,
    /// The host's firewall has no rule that admits the forwarded packets to one of the backends.
    Blocked,
    /// The accept queue is full, or a forwarded backend has few source ports left.
    Full,
}

impl Advertisement {
    /// How long before this advertisement its sender had last received `other`. `last_seen` has to
    /// be sorted by member.
    pub(crate) fn age_of(&self, other: MemberId) -> Option<Duration> {
        let list = &self.last_seen;
        let position = list.binary_search_by_key(&other, |seen| seen.member).ok()?;
        Some(list[position].age)
    }

    /// Whether a vote of `other` can reach the sender: that had received `other` less than `max_age`
    /// before, and not only its beacons.
    pub(crate) fn receives_unicast_from(&self, other: MemberId, max_age: Duration) -> bool {
        let is_recent = self.age_of(other).is_some_and(|age| age < max_age);
        is_recent && !self.lacks_unicast_from(other)
    }

    /// Whether only the beacons of `other` reach the sender. Votes and gossip need unicast.
    pub fn lacks_unicast_from(&self, other: MemberId) -> bool {
        self.extension.only_multicast_from.contains(&other)
    }

    /// Whether any VIP is in this state on the sender.
    pub(crate) fn has_vip_in(&self, state: VipState) -> bool {
        self.vips.iter().any(|vip| vip.state == state)
    }
}

/// What the path checks of other nodes and the clients have shown about a node's ports.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Abilities {
    /// The node's service ports that the latest path checks of other nodes have found closed.
    /// `None` if no node checks them.
    pub closed_ports: Option<BTreeSet<PortId>>,
    /// Another node's path check of this node's ports is expected, and has no result yet.
    pub awaits_check: bool,
    /// The ports on which the node has accepted a real client since their path checks began to
    /// fail. Such a client outweighs the failed check.
    pub served_ports: BTreeSet<PortId>,
    /// Clients have lately opened more connections to the node than a path check would.
    pub is_busy: bool,
}

impl Abilities {
    /// How many of the node's ports another node's path checks have found closed.
    pub(crate) fn count_closed_ports(&self) -> usize {
        self.closed_ports.as_ref().map_or(0, BTreeSet::len)
    }
}

/// The results of a node's path checks, by the member that they concern.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Findings {
    /// The closed ports of each member whose ports the node checks. `None` until all checks have a
    /// result.
    pub closed_ports: Vec<(MemberId, Option<BTreeSet<PortId>>)>,
    /// The sender's failing path checks through a VIP, as the checked member and the port. They are
    /// listed even if that member serves clients on the port.
    pub failed_checks: Vec<(MemberId, PortId)>,
}

/// The state of one VIP on one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct VipAdvertisement {
    /// The VIP.
    pub vip: VipId,
    /// `Active` only while the kernel has the address.
    pub state: VipState,
    /// The node is about to acquire the VIP. No other node may begin to do so (R6 of
    /// `PROTOCOL.md`).
    pub claims: bool,
    /// The node would claim the VIP, but another machine answers its probes. Nodes of lower rank
    /// wait meanwhile (R4 of `PROTOCOL.md`).
    pub address_answered: bool,
    /// The number of the hold, which increases with every new holder. A node that acquires the VIP
    /// takes the highest term that it has seen, plus one.
    pub term: u32,
    /// How long the node has held the VIP; zero if it doesn't. It is sent in tenths of a second.
    pub held_for: Duration,
    /// The holder of the VIP, if that is another member and is alive for the sender. Of several
    /// holders, this is the one with the highest rank.
    pub reported_holder: Option<Holder>,
    /// The MAC address with which the node answers for the VIP.
    pub mac: Mac,

    /// The node holds the leader of the VIP's group. This and the next three fields give the node's
    /// rank in the election.
    pub pinned: bool,
    /// The node's faults, and the parts of its priority.
    pub fitness: Fitness,
    /// The effective priority.
    pub effective_priority: u8,
    /// The tie-breaker for `placement = "spread"`: each VIP orders the nodes differently, and the
    /// highest number wins. 0 with another placement.
    pub position: u16,

    /// The node has just started, or is isolated. When a whole cluster starts, nodes of lower
    /// priority wait for such a node, so that the VIP doesn't move twice.
    pub starting: bool,
    /// The address of a machine on the VIP's network that the node reaches, and that is no member.
    /// It proves that the node is connected to that network.
    pub neighbour: Option<IpAddr>,
    /// The node is in the VIP's ring, the chain of nodes that pass each other the packets of their
    /// connections. So it may have clients. The holder sets this only with `active = "all"`.
    pub in_ring: bool,
    /// The node gets a share of the new connections. Only with `active = "all"`.
    pub serves: bool,
    /// How many of the checks that the VIP tracks don't pass on the node: 0 unless the VIP has
    /// `active = "all"` and `local_ports`.
    pub failed_checks: u8,
    /// The result of the node's path checks of `reported_holder`.
    pub path: Verdict,
    /// One of these checks passes or is excused.
    pub path_may_serve: bool,
    /// A path check through the VIP has passed at some time, as far as the node knows.
    pub has_answered: bool,
    /// The node fails the path checks through the VIP, or did so at the end of its last hold.
    pub is_marked: bool,
    /// New clients of one of the VIP's ports have to wait on the node.
    pub is_full: bool,

    /// How many connections are still open on a node from which the VIP has moved; `None` until
    /// they are counted. This and the following fields are only shown to operators.
    pub draining_connections: Option<u32>,
    /// Why the node isn't eligible for the VIP; `None` if it is.
    pub ineligibility: Option<Cause>,
    /// Set by a holder that keeps the VIP although a better node asks for it: that node, and why.
    pub hand_over_refusal: Option<HandOverRefusal>,
}

/// How well a node suits a VIP; see `policy/POLICY.md`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Fitness {
    /// The number of the VIP's indicators that fail on the node, without tracked checks.
    pub faults: u8,
    /// On a backup: how many marked ports none of these indicators explains. Each is one more fault.
    pub hidden_faults: u8,
    /// One of `faults` is not a fault of the holder.
    pub has_extra_fault: bool,
    /// A tracked check or service fails on the node, and passes on the holder.
    pub has_extra_failed_check: bool,
    /// The node's configuration file is older than that of the last holder, so the node ranks lower.
    pub has_older_file: bool,
    /// The configured priority, 1 to 255.
    pub base_priority: u8,
    /// The sum of the weights that count.
    pub points: i32,
    /// An operator has moved the VIP to the node.
    pub is_destination: bool,
    /// The node can have only the IPv4 or only the IPv6 addresses of the VIP or of its group.
    pub is_partial: bool,
    /// The node takes the VIP from a holder for its priority alone.
    pub preempts: bool,
    /// The node's `preempt_delay`. It is sent in milliseconds.
    pub preempt_delay: Duration,
    /// Why the node should not replace a living holder yet.
    pub not_ready: Option<Reason>,
}

impl Fitness {
    /// The number of faults that counts for the order.
    pub fn all_faults(&self) -> u8 {
        self.faults.saturating_add(self.hidden_faults)
    }
}

/// Why a holder doesn't hand its VIP to a candidate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HandOverRefusal {
    /// The candidate that doesn't get the VIP.
    pub candidate: MemberId,
    /// Why the holder keeps the VIP.
    pub reason: Reason,
    /// The remaining seconds of `preempt_delay` or of a back-off, rounded up. 0 for other reasons.
    pub seconds: u16,
}

/// The holder of a VIP.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Holder {
    /// The member.
    pub member: MemberId,
    /// The term of the member's hold.
    pub term: u32,
}

/// The last advertisement that a node has received from a member. Nodes also learn the addresses of
/// new members from it, long before gossip delivers them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastSeen {
    /// The member.
    pub member: MemberId,
    /// The address from which the member sends.
    pub address: IpAddr,
    /// The time since any advertisement of the member arrived.
    pub age: Duration,
}

/// A node has released a VIP: its kernel no longer has the address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resignation {
    /// A number that is unique among the resignations of one daemon process. The acknowledgement
    /// repeats it.
    pub id: u32,
    /// The released VIP.
    pub vip: VipId,
    /// The term of the hold that has ended.
    pub term: u32,
    /// The member that takes the VIP at once. The others wait for it.
    pub successor: Option<MemberId>,
}

/// A node's request for the votes that it needs to hold VIPs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoteRequest {
    /// The time of the request, in nanoseconds on the sender's monotonic clock. The grant repeats
    /// it.
    pub requested_at: u64,
    /// How long the votes should be valid.
    pub valid_for: Duration,
    /// The voters in the sender's configuration.
    pub voters: Voters,
    /// The addresses that the sender holds or is about to acquire.
    pub addresses: Vec<RequestedAddress>,
    /// Addresses that the sender's kernel doesn't have, and whose votes the sender returns.
    pub unused: Vec<IpAddr>,
}

/// An address in a [`VoteRequest`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestedAddress {
    /// The address.
    pub address: IpAddr,
    /// The VIP to which the address belongs on the sender. A resignation from this VIP frees the
    /// vote.
    pub vip: VipId,
    /// The term of the hold.
    pub term: u32,
}

/// A voter's reply to a [`VoteRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// Repeats [`VoteRequest::requested_at`], so that the requester can count the grant from that
    /// time.
    pub requested_at: u64,
    /// How long the grant is valid, from the time of the request.
    pub valid_for: Duration,
    /// The sender's present and recent lists of voters, except that of the request (R20 of
    /// `PROTOCOL.md`). Usually there are none.
    pub other_lists: Vec<Voters>,
    /// The granted addresses.
    pub addresses: Vec<IpAddr>,
}
