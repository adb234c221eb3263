//! The messages between nodes, as data. `wire` encodes them with postcard, which
//! has no names: add new variants at the end, and new fields of an advertisement to [`Extension`].

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{
    Cause, IndicatorId, IndicatorReport, LoadReports, MemberId, PortId, Reason, ServiceId, Verdict,
    VipId, VipState, Voters, WriterReport,
};

/// The priority of the node whose own address the VIP is (RFC 9568 section 5.2.4).
pub const ADDRESS_OWNER: u8 = 255;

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
    /// The sender's state, sent at every advertisement interval.
    Advertisement(Advertisement),
    /// Asks the recipient to send an advertisement at once.
    Query,
    /// The sender has released a VIP, so another node can take it. The message is resent until it
    /// is acknowledged.
    Resignation(Resignation),
    /// The resignation with this id has arrived.
    Acknowledgement(u32),
    /// Asks the recipient to vote for the sender as the holder of some VIP addresses. Only with
    /// `quorum = "majority"`.
    VoteRequest(VoteRequest),
    /// The reply to a vote request: the VIP addresses for which the sender gives the requester its
    /// vote.
    Grant(Grant),
    /// Some of the sender's open connections, whose clients get a reset if the sender dies. This
    /// message has no acknowledgement, and no part in the election.
    Connections(ConnectionList),
}

/// Some of the open TCP connections that one node has at the addresses of a VIP. If that node dies,
/// the node that then holds the VIP sends their clients a TCP reset.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConnectionList {
    /// The VIP to which the clients are connected.
    pub vip: VipId,
    /// At most [`MAX_LENGTH`](Self::MAX_LENGTH) connections.
    pub connections: Vec<TcpConnection>,
}

impl ConnectionList {
    /// The most connections in one list. With IPv4, a list of this length fits into one datagram.
    pub const MAX_LENGTH: usize = 64;
    /// The most lists of connections that a node sends in each [`INTERVAL`](Self::INTERVAL). That
    /// is enough for 50,000 connections.
    pub const MAX_LISTS: usize = 800;
    /// How often a node sends the other nodes the lists of all its open TCP connections. They don't
    /// learn of a connection that was opened since.
    pub const INTERVAL: Duration = Duration::from_secs(4);
    /// How often a node with thousands of connections lists them for the other nodes. It does so
    /// less often, because the kernel needs some microseconds to list each socket.
    pub const LONG_INTERVAL: Duration = Duration::from_secs(8);
}

/// The two ends of a TCP connection, each with its address and port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TcpConnection {
    /// The server's end of the connection: an address of the VIP, and the port.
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
    /// The first bytes of the digest of the sender's configuration. They show whether two nodes
    /// have the same configuration.
    pub config: [u8; 8],
    /// The time until the next advertisement.
    pub interval: Duration,
    /// How long the sender may be silent before it counts as dead.
    pub hang_timeout: Duration,
    /// The time on the sender's wall clock in milliseconds since the epoch. The core has no wall
    /// clock and sets 0; the driver sets the time when it sends the advertisement.
    pub wall_clock: u64,
    /// The microseconds to add to `wall_clock`, below 1000. `wire` encodes them with the optional
    /// fields. They are not a field of [`Extension`], because each change of that struct makes the
    /// recipient run its decisions again.
    #[serde(skip)]
    pub wall_clock_microseconds: u16,
    /// The sender is stopping. It still advertises while its connections drain.
    pub leaving: bool,
    /// The random id of the sender's guard process, which adds and removes the VIPs' addresses. The
    /// guard may resign from VIPs on behalf of a dead or hung daemon.
    pub guard: Incarnation,
    /// The sender's guard process has started, so the sender can acquire a VIP at once.
    pub guard_runs: bool,
    /// The sender's results of those indicators (pass/fail tests that each node runs on itself)
    /// that fail on any node, sorted by id.
    pub indicators: Vec<IndicatorReport>,
    /// Which of the sender's service ports other nodes have found closed, and whether it has
    /// clients.
    pub abilities: PortReachability,
    /// The state of each VIP on the sender. `wire` encodes these entries in a shorter form.
    #[serde(skip)]
    pub vips: Vec<VipAdvertisement>,
    /// When the sender last received an advertisement from each other member.
    pub last_seen: Vec<LastSeen>,
    /// The results of the path checks (test connections to service ports) that the sender runs
    /// against other members.
    pub findings: PathCheckFindings,
    /// The nodes that may vote according to the sender's configuration. Empty unless it has
    /// `quorum = "majority"`.
    pub voters: Voters,
    /// The sender answers vote requests: it has `quorum = "majority"`, and its waiting time after
    /// the start is over (R14 of `PROTOCOL.md`).
    pub can_vote: bool,
    /// The advertisement's optional fields. `wire` encodes them after the message.
    #[serde(skip)]
    pub extension: Extension,
}

/// The optional fields of an advertisement. Each is sent with a tag and a length, unless it has its
/// default value. So a version skips the fields that it doesn't have.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Extension {
    /// The sender's TCP ports, of services and local programs, that are in an unusual state, such
    /// as without a listener or with a full accept queue.
    pub listeners: Listeners,
    /// An own address of the sender in a VIP's network, of the other IP version than its cluster
    /// messages use: IPv6 if they use IPv4, and the reverse.
    pub other_address: Option<IpAddr>,
    /// The members whose multicast advertisements reach the sender, while their unicast ones don't.
    pub only_multicast_from: Vec<MemberId>,
    /// A hash of the set of backends that operators have put into drain or maintenance, as far as
    /// the sender has learned.
    pub drained_backends: u64,
    /// The services among [`Advertisement::indicators`] that have a usable backend on the sender,
    /// although a health check of their backends has failed or been late there in the last five
    /// minutes.
    pub unsteady_services: Vec<IndicatorId>,
    /// The highest generation of any configuration file that the sender knows; 0 if it knows none.
    /// A generation is a number that orders the files by the time of their reload.
    pub newest_generation: u32,
    /// The configuration files that the sender knows, each with its generation: a number that
    /// orders the files by the time of their reload. Empty while all running nodes have the
    /// sender's file and its `newest_generation`.
    pub file_generations: Vec<FileGeneration>,
    /// The sender's connections to the backends that have a connection limit or use `leastconn`.
    /// Empty in an idle cluster.
    pub backend_loads: LoadReports,
    /// The backends that are down on another node, but reliably up on the sender: no health check
    /// of them has failed or been late there for five minutes, or since a start at least 15 s ago.
    pub steady_backends: BackendSet,
    /// The backends that the sender has lost: their
    /// health checks have failed there for 15 s, while they have passed reliably on another node.
    pub lost_backends: BackendSet,
    /// The sender's state for each service with a writer.
    pub writers: Vec<WriterReport>,
}

impl Extension {
    fn without_loads(&self) -> impl PartialEq + use<'_> {
        let Self {
            listeners,
            other_address,
            only_multicast_from,
            drained_backends,
            unsteady_services,
            newest_generation,
            file_generations,
            backend_loads: _,
            steady_backends,
            lost_backends,
            writers: _,
        } = self;
        (
            listeners,
            other_address,
            only_multicast_from,
            drained_backends,
            unsteady_services,
            newest_generation,
            file_generations,
            steady_backends,
            lost_backends,
        )
    }
}

/// A set of backends, as a bitmap for each service. Each backend has one bit, in the order of the
/// configuration file and beginning with the lowest bit. So thousands of backends fit into an
/// advertisement.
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

/// A configuration file and its generation: a number by which nodes with different files find out
/// which file is newer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileGeneration {
    /// The first bytes of the file's digest, as in [`Advertisement::config`].
    pub file: [u8; 8],
    /// The file's generation, from 1 upwards. Of two configuration files, the one with the higher
    /// number was reloaded later.
    pub generation: u32,
}

/// A node's TCP ports that are in an unusual state, such as without a listener or with a full
/// accept queue. The entry of a wildcard address applies to all addresses of its IP version that
/// have no entry of their own.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Listeners(pub BTreeMap<SocketAddr, ListenerState>);

impl Listeners {
    /// The most entries that an advertisement has.
    const MAX_ADVERTISED: usize = 64;

    /// The unusual state of the TCP listener at one address and port; `None` if there is nothing
    /// unusual.
    pub fn state_at(&self, address: SocketAddr) -> Option<ListenerState> {
        let exact = self.0.get(&address);
        exact.or_else(|| self.0.get(&wildcard(address))).copied()
    }

    /// A copy with at most `MAX_ADVERTISED` ports, for an advertisement. Ports with a full accept
    /// queue are kept first: that state excuses a failed check of the port, so an overload by
    /// clients can't move a VIP.
    #[must_use]
    pub fn truncated_for_advertisement(&self) -> Self {
        let mut entries: Vec<_> = self.0.clone().into_iter().collect();
        entries.sort_by_key(|(_, state)| *state != ListenerState::Full);
        Self(entries.into_iter().take(Self::MAX_ADVERTISED).collect())
    }
}

/// The wildcard address (`0.0.0.0` or `::`) with the IP version and the port of `address`.
pub fn wildcard(address: SocketAddr) -> SocketAddr {
    match address {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, address.port()).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, address.port()).into(),
    }
}

/// An unusual state that a node finds at one of its own TCP ports. If several listeners have
/// different states, the variant that is declared last counts.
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
    /// Whether a field that only the policy reads differs from the `earlier` advertisement. The ages of
    /// results and the loads of backends change all the time and concern no VIP, so they don't count.
    pub fn has_news_for_policy(&self, earlier: &Self) -> bool {
        let [new_tests, old_tests] =
            [self, earlier].map(|one| one.indicators.iter().map(IndicatorReport::without_ages));
        new_tests.ne(old_tests)
            || (&self.abilities, &self.findings) != (&earlier.abilities, &earlier.findings)
            || self.extension.without_loads() != earlier.extension.without_loads()
    }

    /// How long before this advertisement its sender had last received an advertisement from
    /// `other`; `None` if it doesn't list that node. `last_seen` has to be sorted by member.
    pub fn time_since_receipt_from(&self, other: MemberId) -> Option<Duration> {
        let list = &self.last_seen;
        let position = list.binary_search_by_key(&other, |seen| seen.member).ok()?;
        Some(list[position].age)
    }

    /// Whether unicast messages from `other`, such as votes, reach the sender of this
    /// advertisement. That is so if the sender had received `other` less than `max_age` before, and
    /// not only by multicast.
    pub fn receives_unicast_from(&self, other: MemberId, max_age: Duration) -> bool {
        let is_recent = self
            .time_since_receipt_from(other)
            .is_some_and(|age| age < max_age);
        is_recent && !self.lacks_unicast_from(other)
    }

    /// How many milliseconds the sender's wall clock is ahead of this node's, which reads
    /// `wall_clock` now. The advertisement has arrived `age` ago.
    pub fn clock_offset_ms(&self, wall_clock: u64, age: Duration) -> i64 {
        let at_arrival = wall_clock.saturating_sub(age.as_millis() as u64);
        i64::try_from(i128::from(self.wall_clock) - i128::from(at_arrival)).unwrap_or(i64::MAX)
    }

    /// Whether the sender of this advertisement receives only the multicast advertisements of
    /// `other`, and not its unicast ones. Votes and gossip need unicast.
    pub fn lacks_unicast_from(&self, other: MemberId) -> bool {
        self.extension.only_multicast_from.contains(&other)
    }

    /// Whether any VIP is in this state on the sender.
    pub fn has_vip_in_state(&self, state: VipState) -> bool {
        self.vips.iter().any(|vip| vip.state == state)
    }
}

/// How well a node's service ports can be reached, as shown by real clients and by path checks: the
/// test connections that other nodes make to these ports.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PortReachability {
    /// The node's service ports that other nodes have found closed with their latest path checks
    /// (test connections). `None` if no node checks them.
    pub closed_ports: Option<BTreeSet<PortId>>,
    /// Another node is expected to test this node's ports with a path check (a test connection),
    /// and there is no result yet.
    pub awaits_check: bool,
    /// The ports on which the node has accepted a real client since other nodes' path checks (test
    /// connections) of them began to fail. Such a client outweighs the failed check.
    pub served_ports: BTreeSet<PortId>,
    /// Clients have lately opened more connections to the node than the path checks (test
    /// connections) of other nodes would.
    pub is_busy: bool,
}

impl PortReachability {
    /// How many of the node's service ports other nodes have found closed with their path checks
    /// (test connections).
    pub fn count_closed_ports(&self) -> usize {
        self.closed_ports.as_ref().map_or(0, BTreeSet::len)
    }
}

/// The results of the path checks (test connections to service ports) that a node runs against
/// other members, by the checked member.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PathCheckFindings {
    /// For each member whose ports this node tests, the ports that it has found closed. `None`
    /// until all tests of that member have a result.
    pub closed_ports: Vec<(MemberId, Option<BTreeSet<PortId>>)>,
    /// The sender's path checks (test connections) to a VIP's address that fail, each as the
    /// checked member and the port. They are listed even if that member serves clients on the port.
    pub failed_checks: Vec<(MemberId, PortId)>,
}

/// The state of one VIP on one node, as that node advertises it to the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct VipAdvertisement {
    /// The VIP that this entry describes.
    pub vip: VipId,
    /// The VIP's state on the node. It is `Active` only while the node's kernel has the address.
    pub state: VipState,
    /// The node is about to acquire the VIP. No other node may begin to do so (R6 of
    /// `PROTOCOL.md`).
    pub claims: bool,
    /// The node would acquire the VIP, but another machine answers its ARP or ND probes for the
    /// address. Nodes of lower rank wait meanwhile (R4 of `PROTOCOL.md`).
    pub address_answered: bool,
    /// The election term: a number that increases with every new holder of the VIP. A node that
    /// acquires the VIP takes the highest term that it has seen, plus one.
    pub term: u32,
    /// How long the node has held the VIP; zero if it doesn't. It is sent in tenths of a second.
    pub held_for: Duration,
    /// The other member that holds the VIP, if the sender currently receives its advertisements. Of
    /// several holders, this is the one with the highest rank.
    pub reported_holder: Option<Holder>,
    /// The MAC address with which the node answers for the VIP.
    pub mac: Mac,

    /// The VIP belongs to a group of VIPs that stay together, and the node holds the group's first
    /// VIP. So it ranks first for this one. This and the next three fields give the node's rank in
    /// the election.
    pub pinned: bool,
    /// How well the node suits the VIP: its failed self-tests, and the parts of its priority.
    pub fitness: Fitness,
    /// The node's priority for the VIP, including the weights of tracked checks and services.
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
    /// The node is in the VIP's ring: the chain of nodes that have connections of the VIP, in which
    /// each passes the packets of other connections to the next. So the node may have clients. The
    /// holder sets this only with `active = "all"`.
    pub in_ring: bool,
    /// The node gets a share of the new connections. Only with `active = "all"`.
    pub serves: bool,
    /// How many of the checks that the VIP tracks don't pass on the node: 0 unless the VIP has
    /// `active = "all"` and `local_ports`.
    pub failed_checks: u8,
    /// The result of the path checks (test connections to the VIP's service ports) that the node
    /// runs against `reported_holder`.
    pub path: Verdict,
    /// At least one port of the VIP may serve clients, by the node's path checks (test connections)
    /// of the holder: the port answers, has a full accept queue, or has clients.
    pub path_may_serve: bool,
    /// A path check (a test connection to a service port at the VIP's address) has passed at some
    /// time, as far as the node knows.
    pub has_answered: bool,
    /// Other nodes' path checks (test connections) to the VIP fail while this node holds it, or did
    /// so when it last held it. Such a node is *marked*, and ranks lower as a backup.
    pub is_marked: bool,
    /// New clients of one of the VIP's ports have to wait on the node.
    pub is_full: bool,

    /// How many connections are still open on a node from which the VIP has moved; `None` until
    /// they are counted. This and the following fields are only shown to operators.
    pub draining_connections: Option<u32>,
    /// Why the node isn't eligible for the VIP; `None` if it is.
    pub ineligibility: Option<Cause>,
    /// The better node to which the holder doesn't hand the VIP over, and the reason. Only a holder
    /// sets this.
    pub hand_over_refusal: Option<HandOverRefusal>,
}

/// How well a node suits as the holder of a VIP: its faults (failed self-tests), its priority, and
/// whether it may preempt. See `policy/POLICY.md`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Fitness {
    /// The number of the node's faults: its self-tests for the VIP that fail, such as those of the
    /// gateway, the listeners and the backends. Tracked checks are not counted.
    pub faults: u8,
    /// On a backup: the number of ports that other nodes could not reach through the VIP when this
    /// node last held it, and whose failure is not explained by one of `faults`. Each counts as one
    /// more fault.
    pub faults_from_marks: u8,
    /// The node has a fault (a failed self-test, counted in `faults`) that the VIP's holder doesn't
    /// have.
    pub has_extra_fault: bool,
    /// A tracked check or service fails on the node, and passes on the holder.
    pub has_extra_failed_check: bool,
    /// The node's configuration file is older than that of the last holder, so the node ranks lower.
    pub has_older_file: bool,
    /// The configured priority, 1 to 255.
    pub base_priority: u8,
    /// The sum of the weights that the VIP's tracked checks and services currently add to
    /// `base_priority`. It can be negative.
    pub points: i32,
    /// An operator has moved the VIP to the node.
    pub is_destination: bool,
    /// The node can have only the IPv4 or only the IPv6 addresses of the VIP or of its group.
    pub is_partial: bool,
    /// The node preempts: a higher priority is enough for it to replace a working holder.
    pub preempts: bool,
    /// The node's `preempt_delay`. It is sent in milliseconds.
    pub preempt_delay: Duration,
    /// Why the node is not ready to replace a running holder yet; `None` if it is ready.
    pub not_ready: Option<Reason>,
}

impl Fitness {
    /// The number of faults by which nodes are ranked for a VIP, fewest first: the failed
    /// self-tests, plus the ports that were unreachable when the node last held the VIP.
    pub fn total_fault_count(&self) -> u8 {
        self.faults.saturating_add(self.faults_from_marks)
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

/// The node that holds a VIP (keepalived's MASTER), with the election term in which it does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Holder {
    /// The node that holds the VIP.
    pub member: MemberId,
    /// The election term in which that node has acquired the VIP.
    pub term: u32,
}

/// When a node last received an advertisement from another member, and from which address. Nodes
/// also learn the addresses of new members from these entries, long before gossip delivers them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastSeen {
    /// The member that has sent the advertisement.
    pub member: MemberId,
    /// The address from which the member sends.
    pub address: IpAddr,
    /// The time since any advertisement of the member arrived.
    pub age: Duration,
}

/// The message with which a node announces that it has released a VIP: its kernel no longer has the
/// address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resignation {
    /// A number that is unique among the resignations of one daemon process. The acknowledgement
    /// repeats it.
    pub id: u32,
    /// The released VIP.
    pub vip: VipId,
    /// The election term in which the sender held the VIP. A late resignation doesn't end a later
    /// term.
    pub term: u32,
    /// The member that the sender names as the next holder. That member takes the VIP at once, and
    /// the others wait for it.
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
    /// The nodes that may vote according to the sender's configuration.
    pub voters: Voters,
    /// The addresses that the sender holds or is about to acquire.
    pub addresses: Vec<RequestedAddress>,
    /// VIP addresses for which the sender gives back the votes that it got earlier. Its kernel
    /// doesn't have these addresses.
    pub unused: Vec<IpAddr>,
}

/// A VIP address for which a node asks for votes in a [`VoteRequest`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestedAddress {
    /// The VIP address that the sender holds or is about to acquire.
    pub address: IpAddr,
    /// The VIP to which the address belongs on the sender. A resignation from this VIP frees the
    /// vote.
    pub vip: VipId,
    /// The election term in which the sender holds the address, or is about to.
    pub term: u32,
}

/// A voter's reply to a [`VoteRequest`]: its time-limited vote for the requester as the holder of
/// some VIP addresses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// Repeats [`VoteRequest::requested_at`], so that the requester can count the grant from that
    /// time.
    pub requested_at: u64,
    /// How long the vote is valid, from the time of the request.
    pub valid_for: Duration,
    /// The lists of voters that the sender's configuration has now or had recently, except the list
    /// in the request. The vote counts only together with a majority of each (R20 of
    /// `PROTOCOL.md`). Usually there are none.
    pub other_lists: Vec<Voters>,
    /// The VIP addresses for which the sender votes for the requester.
    pub addresses: Vec<IpAddr>,
}
