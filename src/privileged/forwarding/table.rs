//! The `nf_tables` table that sends new connections to the backends.
//!
//! ```text
//!   tcp_frontends4, udp_frontends6, …   the VIPs with the ports of the services
//!   tcp_backends4, udp_backends6, …     the backends with their ports
//!   tcp_vips4, udp_vips6, …             the VIPs
//!   reset_ports                         the ports of clients that have just reset a handshake
//!   udp_ports4, udp_sessions4, …        the source ports that UDP sessions have used lately, and their clients
//!   udp_unsettled4, udp_waiting4, …     the VIPs whose new UDP sessions have to wait, before and after the first one
//!   udp_fragmenting4, udp_fragmenting6  the clients that have just sent fragments
//!   forwarder_runs                      not empty while the forwarder sends signs of life
//!   entries_missing                     not empty while it adds deleted entries of UDP sessions again
//! ```
//!
//! Each connection passes these chains. The kernel remembers both translations, and applies them to the later packets itself.
//!
//! ```text
//!   client ──> track ──> to_backend: new target ──> from_vip: new source ──> backend
//!   client <───────────────────────────────────── track <──────────────────── backend
//! ```
//!
//! Each packet passes `track`, so that chain has only two rules. They lead to `unmatched` and to `ending`.
//!
//! The backend answers to the VIP, so its answer reaches the node that holds the VIP at that time.
//!
//! The kernel translates addresses only while a table has a chain for that. So a [spare table](TableName::spare) keeps all connections
//! during a reload of the host's firewall, and sends new ones to the backends. It has the same chains, because a script that reloads
//! the firewall often removes the kernel's entries, too.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use crate::netlink::nf_tables::{
    ARRIVAL, Batch, DEPARTURE, FORWARD, Family, INPUT, Key, NFT_SET_EVAL, NFT_SET_TIMEOUT, OUTPUT, Operation,
    TYPE_PORT, TYPE_PROTOCOL, TableName, element, list_elements, pair,
};
use crate::netlink::rule::{FIRST_SOURCE_PORT, Header, Meta, NFT_OBJECT_CT_TIMEOUT, Rule, Tracked, Verdict};
use crate::netlink::{Attributes, Version, octets};
use chinthe_config::Transport;
use chinthe_wire::path_check;
use chinthe_wire::udp::Datagram;

use super::protocol::{Connection, Frontend};
use super::reconcile::MAX_TIMEOUT;
use super::replica::LONGEST_WAIT;

/// The table sees IPv4 and IPv6.
pub(super) const FAMILY: Family = Family::Inet;

/// The bit of a connection's mark that is set when the client has ended its direction. Other software may use lower bits.
pub(super) const CLIENT_ENDED: u32 = 1 << 29;
/// The bit that is set when the backend has ended its direction.
const BACKEND_ENDED: u32 = 1 << 30;
/// Both directions have ended.
pub(super) const ENDED: u32 = CLIENT_ENDED | BACKEND_ENDED;

/// The forwarder has set the last timeout of a UDP session. A datagram clears the bit, which causes a report. TCP uses the same bit.
pub(super) const EXPIRING: u32 = BACKEND_ENDED;

/// The entry has begun in the middle of a connection, so its backend and its source port may be wrong.
pub(super) const GUESSED: u32 = 1 << 28;

/// Bits of [`Tracked::Events`]. Each report costs about as much as a packet, so a short TCP connection has only two: its completed
/// handshake, and the mark of its end. A UDP session has its start, one more if it becomes a stream, and
/// the [steps of its end](super::expiry).
const EVENT_NEW: u32 = 1;
const EVENT_REMOVED: u32 = 1 << 2;
const EVENT_ASSURED: u32 = 1 << 4;
const EVENT_MARK: u32 = 1 << 7;

const FIN: u8 = 0x01;
const SYN: u8 = 0x02;
const RST: u8 = 0x04;
const ACK: u8 = 0x10;
/// Values of [`Tracked::Direction`].
const FROM_CLIENT: [u8; 1] = [0];
const FROM_BACKEND: [u8; 1] = [1];
/// Bits of [`Tracked::State`].
const NEW: u32 = 1 << 3;
const INVALID: u32 = 1;
/// Bits of [`Tracked::Status`].
const ASSURED: u32 = 1 << 2;
const CONFIRMED: u32 = 1 << 3;
const TARGET_TRANSLATED: u32 = 1 << 5;

/// The kernel's numbers for the timeouts of a UDP session without and with answers.
const UDP_TIMEOUTS: [u16; 2] = [1, 2];

const RESET_PORTS: &str = "reset_ports";
/// A client repeats its first packet within this time.
const RESET_PORT_LIFETIME: Duration = Duration::from_secs(10);
/// How long a UDP session's source port stays reserved after a datagram, also without an entry. Resolvers wait so long for an answer.
pub(super) const PORT_RESERVATION: Duration = Duration::from_secs(5);
/// Longer datagrams don't wait on a new holder, in bytes with the UDP header. The kernel may have joined several, and the forwarder
/// could not separate them. The exception are those of a client that sends fragments.
const LONGEST_WAITING: u16 = 1480;
/// How long the rules remember that a client has sent a fragment.
const FRAGMENT_MEMORY: Duration = Duration::from_secs(1);
/// The place of IPv4's flag "more fragments" and of the fragment offset, and their bits: RFC 791, section 3.1.
const IPV4_FRAGMENT: (u32, [u8; 2]) = (6, [0x3f, 0xff]);
/// The place of IPv6's next header, and the number of the fragment header: RFC 8200, sections 3 and 4.5.
const IPV6_FRAGMENT: (u32, [u8; 1]) = (6, [44]);
const FORWARDER_RUNS: &str = "forwarder_runs";
const ENTRIES_MISSING: &str = "entries_missing";
/// How long a [`Sign`] counts. New UDP sessions don't wait for a forwarder whose last one is older.
const LONGEST_SILENCE: Duration = Duration::from_millis(250);
/// The port of the discard service (RFC 863).
const DISCARD_PORT: u16 = 9;
const SOURCE_PORTS: &str = "source_ports";
/// The forwarder's hop limit counts down with each attempt to send a datagram. Clients' packets don't arrive with these values.
pub(super) const FIRST_ATTEMPT: u8 = 208;
pub(super) const LAST_ATTEMPT: u8 = 201;

/// The first translation of each kind counts, so these chains have the lowest priority that the kernel allows. Masquerading has 100.
const FIRST_TRANSLATION: i32 = -199;
/// Before the host's firewall can read a connection's mark.
const BEFORE_FIREWALL: i32 = -199;
/// Before the kernel joins fragments.
const BEFORE_REASSEMBLY: i32 = -450;
/// After connection tracking, and before the host's firewall.
const AFTER_TRACKING: i32 = -150;

/// After the host's firewall, whose drops have to count.
const AFTER_FIREWALL: i32 = 1000;

/// ICMP's type "destination unreachable", one of its codes, and the place of that code's MTU: RFC 792 and RFC 1191, section 4.
const UNREACHABLE: u8 = 3;
const FRAGMENTATION_NEEDED: u8 = 4;
const ICMP_MTU: u32 = 6;
/// The length of a UDP header in bytes.
const UDP_HEADER: u32 = 8;
/// So many routers can be between two nodes.
const MAX_HOPS: u8 = 7;
/// The bit that all hop limits above that of a path check have.
const HIGHER_HOP_LIMITS: u8 = 0x20;

const FLOWTABLE: &str = "busy";
/// One packet of so many adds its connection to the flowtable. For a short connection that would cost more than it saves.
const PACKETS_PER_OFFLOAD: u32 = 101;

/// Packets of one IP version and one transport.
#[derive(Clone, Copy)]
struct Traffic {
    version: Version,
    transport: Transport,
}

impl Traffic {
    fn packet(self) -> Rule {
        self.version.packet().protocol_is(self.transport.number())
    }

    /// Loads the target's address and port after the comparisons of `rule`, which are cheaper than the search in a set.
    fn to(self, rule: Rule) -> Rule {
        self.version.target(rule).load(Header::Transport, 2, 2, self.version.next_register())
    }

    /// Loads the sender's address and port after the comparisons of `rule`.
    fn from(self, rule: Rule) -> Rule {
        self.version.source(rule).load(Header::Transport, 0, 2, self.version.next_register())
    }

    /// Continues `rule` for a path check. A client's TCP packet can pass for one, which does it no harm.
    fn path_check(self, rule: Rule) -> Rule {
        let hop_limit = |rule: Rule| self.version.ttl(rule);
        match self.transport {
            Transport::Tcp => hop_limit(hop_limit(rule).at_least(&[path_check::HOP_LIMIT - MAX_HOPS]))
                .has_none(&[HIGHER_HOP_LIMITS]),
            // A rule compares at most 16 bytes at once.
            Transport::Udp => rule.bytes_are(Header::Transport, UDP_HEADER, &path_check::QUESTION[..16]),
        }
    }

    /// Loads the backend's address, the source port, the VIP and the backend's port.
    fn port_key(self, rule: Rule) -> Rule {
        let (version, port) = (self.version, self.version.next_register());
        let rule = self.source_port(rule).load_of_answers(version.original_target, port + 1);
        rule.load_of_answers(Tracked::SourcePort, 2 * port + 1)
    }

    /// Loads the backend's address, the source port, and the client's address and port.
    fn session_key(self, rule: Rule) -> Rule {
        let (version, port) = (self.version, self.version.next_register());
        let rule = self.source_port(rule).load_tracked(version.original_source, port + 1);
        rule.load_tracked(Tracked::SourcePort, 2 * port + 1)
    }

    /// Loads the backend's address, and the source port that it sees.
    fn source_port(self, rule: Rule) -> Rule {
        let backend = rule.load_of_answers(self.version.original_source, 0);
        backend.load_of_answers(Tracked::TargetPort, self.version.next_register())
    }

    fn has(self, frontend: &Frontend) -> bool {
        frontend.transport == self.transport && self.version.has(frontend.address.ip())
    }

    fn name(self, what: &str) -> String {
        self.version.named(&format!("{}_{what}", self.transport.as_str()))
    }

    fn frontends(self) -> String {
        self.name("frontends")
    }

    fn backends(self) -> String {
        self.name("backends")
    }

    fn vips(self) -> String {
        self.name("vips")
    }
}

/// Replaces the rules. Connections that exist are not affected. `nft list table inet NAME` shows the rules.
///
/// `group` gets copies of the UDP datagrams that the rules drop because an entry is missing: see `dropped`. `udp_timeout` is the
/// kernel's timeout of UDP sessions. See [`set_settled`] for `settled`.
pub(super) fn install(
    table: &TableName,
    frontends: &[Frontend],
    settled: &BTreeSet<IpAddr>,
    group: Option<u16>,
    udp_timeout: Option<Duration>,
) -> Batch {
    let mut batch = Batch::rewrite(FAMILY, table);
    // Name, type, hook and priority.
    let chains = [
        ("track", "filter", ARRIVAL, AFTER_TRACKING),
        ("track_from_here", "filter", OUTPUT, AFTER_TRACKING),
        ("to_backend", "nat", ARRIVAL, FIRST_TRANSLATION),
        ("to_backend_from_here", "nat", OUTPUT, FIRST_TRANSLATION),
        ("from_vip", "nat", DEPARTURE, FIRST_TRANSLATION),
        ("unknown", "filter", INPUT, AFTER_TRACKING),
        ("own_icmp", "filter", OUTPUT, 0),
    ];
    for (name, kind, hook, priority) in chains {
        batch.add_base_chain(name, kind, &batch.hook(hook, priority));
    }
    for name in ["unmatched", "ending", "own_ending"] {
        batch.add_chain(name);
    }
    if frontends.iter().any(|frontend| frontend.transport == Transport::Udp) {
        batch.add_base_chain("path_checks", "filter", &batch.hook(FORWARD, AFTER_FIREWALL));
        batch.add_base_chain("expiring", "filter", &batch.hook(ARRIVAL, BEFORE_FIREWALL));
    }
    batch.add_set(RESET_PORTS, NFT_SET_TIMEOUT | NFT_SET_EVAL, (TYPE_PORT, 2), None);
    let mut rules = tracking_rules();
    for version in Version::ALL {
        for transport in [Transport::Tcp, Transport::Udp] {
            rules.extend(add_traffic(&mut batch, Traffic { version, transport }, frontends, group));
        }
        // Packets leave by the interface by which they came, so the kernel would tell clients the direct way to the backend.
        let redirect = icmp_message(version, version.redirect);
        rules.push(("own_icmp", redirect.verdict(Verdict::Drop)));
    }
    for (chain, rule) in &rules {
        batch.add_rule(chain, rule);
    }
    for frontend in frontends {
        add_frontend(&mut batch, frontend);
        // Only the spare table has timeouts, because it ends without a report. `nft monitor` 1.0.6 crashes when a recent kernel
        // reports their removal.
        if table.is_spare() {
            add_session_timeout(&mut batch, frontend);
        }
    }
    // The sets of the spare table outlast a reload of the firewall.
    if let Some(group) = group.filter(|_| table.is_spare()) {
        set_settled(&mut batch, frontends, settled);
        record_signs(&mut batch, group);
        for version in Version::ALL {
            let traffic = Traffic { version, transport: Transport::Udp };
            if frontends.iter().any(|frontend| traffic.has(frontend)) {
                avoid_reserved_ports(&mut batch, traffic, group);
                hold_back_sessions(&mut batch, traffic);
                reserve_ports(&mut batch, traffic, frontends, udp_timeout);
            }
        }
    }
    batch
}

/// Lets the packets of busy TCP connections skip routing and rules, if they arrive on one of these interfaces.
pub(super) fn add_flowtable(table: &TableName, interfaces: &BTreeSet<String>) -> Batch {
    let mut batch = Batch::new(FAMILY, table);
    batch.add_flowtable(FLOWTABLE, interfaces);
    batch.add_base_chain("offload", "filter", &batch.hook(FORWARD, AFTER_FIREWALL));
    for version in Version::ALL {
        let traffic = Traffic { version, transport: Transport::Tcp };
        let connection = translated(traffic, traffic.packet());
        let sample = connection.load_next(PACKETS_PER_OFFLOAD).has_none(&u32::MAX.to_ne_bytes());
        batch.add_rule("offload", &sample.offload(FLOWTABLE));
    }
    batch
}

/// Adds the table with a flowtable, and removes it again. The kernel accepts that if it has flowtables.
pub(super) fn try_flowtable(table: &TableName) -> Batch {
    let mut batch = Batch::replacement(FAMILY, table);
    batch.add_flowtable(FLOWTABLE, &BTreeSet::new());
    batch.add(Operation::RemoveTable, &Attributes::new());
    batch
}

/// Adds the sets, and returns the rules that are the same for all services, each with its chain.
fn add_traffic(
    batch: &mut Batch,
    traffic: Traffic,
    frontends: &[Frontend],
    group: Option<u16>,
) -> Vec<(&'static str, Rule)> {
    let version = traffic.version;
    let frontends = || frontends.iter().filter(|frontend| frontend.transport == traffic.transport);
    let listening: BTreeSet<SocketAddr> = frontends().map(|frontend| frontend.address).collect();
    let backends: BTreeSet<SocketAddr> =
        frontends().flat_map(|frontend| &frontend.all_backends).copied().collect();
    for (name, addresses) in [(traffic.frontends(), &listening), (traffic.backends(), &backends)] {
        let addresses = addresses.iter().filter(|address| version.has(address.ip()));
        batch.add_fixed_set(&name, with_port(version), addresses.map(|address| element(&bytes(*address))));
    }
    let vips: BTreeSet<_> = listening.iter().map(SocketAddr::ip).filter(|vip| version.has(*vip)).collect();
    batch.add_fixed_set(&traffic.vips(), version.address, version.elements(vips.iter().copied()));
    // Each rule costs time for all packets, also for those that it does not match.
    if vips.is_empty() { Vec::new() } else { rules(traffic, group) }
}

/// The version of an address, and a packet to it.
fn packet_to(transport: Transport, address: SocketAddr) -> (Version, Rule) {
    let version = Version::of(address.ip());
    let to = version
        .packet()
        .protocol_is(transport.number())
        .bytes_are(Header::Network, version.target_offset, &octets(address.ip()))
        .target_port_is(address.port());
    (version, to)
}

/// Sends new connections to the backends of a frontend in turn. Without one, the kernel refuses them.
fn add_frontend(batch: &mut Batch, frontend: &Frontend) {
    let (version, to) = packet_to(frontend.transport, frontend.address);
    let turns: Vec<Attributes> = (0u32..)
        .zip(frontend.backends.iter().filter(|backend| version.has(backend.ip())))
        .map(|(turn, backend)| pair(&turn.to_ne_bytes(), &bytes(*backend)))
        .collect();
    let start = if frontend.transport == Transport::Tcp { 0 } else { EVENT_NEW };
    let rules = [
        // Each rule has a counter of its own, so path checks don't change the order in which clients get the backends.
        ("to_backend", Traffic { version, transport: frontend.transport }.path_check(to.clone())),
        ("to_backend", to.clone()),
        // For a client on this machine, the VIP can be on another node.
        ("to_backend_from_here", to.only_to_this_host()),
    ];
    for (chain, rule) in rules {
        if !turns.is_empty() {
            let backends = batch.add_anonymous_map(Key::Number, with_port(version), &turns);
            let rule = rule.report_only(start | EVENT_ASSURED | EVENT_REMOVED);
            let target = rule.load_next(turns.len() as u32).look_up_in(backends, 0);
            batch.add_rule(chain, &target.translate_target(version));
        } else if frontend.has_unchecked {
            batch.add_rule(chain, &rule.verdict(Verdict::Drop));
        }
    }
}

/// Gives the new sessions of a UDP frontend its timeout, if it has one.
fn add_session_timeout(batch: &mut Batch, frontend: &Frontend) {
    let Some(timeout) = frontend.timeout.filter(|_| frontend.transport == Transport::Udp) else { return };
    let (version, to) = packet_to(frontend.transport, frontend.address);
    let seconds = timeout.min(MAX_TIMEOUT).as_millis().div_ceil(1000) as u32;
    let timeouts = Attributes::new()
        .bytes(1, &u16::from(version.family).to_be_bytes())
        .bytes(2, &[frontend.transport.number()])
        .nested(3, &UDP_TIMEOUTS.iter().fold(Attributes::new(), |all, state| all.number(*state, seconds)));
    // The kernel does not change an object that exists.
    let name = format!("{}_{seconds}s", version.named("udp"));
    let object = Attributes::new().name(2, &name).number(3, NFT_OBJECT_CT_TIMEOUT);
    batch.add(Operation::AddObject, &object.nested(4, &timeouts));
    batch.add_base_chain("timeouts", "filter", &batch.hook(ARRIVAL, AFTER_TRACKING));
    batch.add_rule("timeouts", &to.clone().use_timeouts(&name));
    // For a client on this host, and for the datagrams that the forwarder sends again.
    batch.add_base_chain("timeouts_from_here", "filter", &batch.hook(OUTPUT, AFTER_TRACKING));
    batch.add_rule("timeouts_from_here", &to.only_to_this_host().use_timeouts(&name));
}

/// Keeps the source port of a UDP session from other clients while its entry is missing. They would receive its answers.
///
/// The kernel chooses a port only by its entries. So the rules check its choice, and give the client's datagram to the forwarder if the
/// port is reserved. The forwarder sends the datagram again, and the kernel then chooses at random.
fn avoid_reserved_ports(batch: &mut Batch, traffic: Traffic, group: u16) {
    let version = traffic.version;
    let [ports, sessions, reserved] = ["ports", "sessions", "reserved"].map(|what| traffic.name(what));
    for set in [&ports, &sessions] {
        batch.keep_set(set, NFT_SET_TIMEOUT | NFT_SET_EVAL, two_with_ports(version), None);
    }
    batch.add_chain(&reserved);
    // The forwarder's last attempt passes. So does a client on this host, to which the kernel would report an error.
    let from_here = version.ttl(traffic.packet().only_to_socket_of_program());
    batch.add_rule(
        &reserved,
        &from_here.outside(&[LAST_ATTEMPT + 1], &[FIRST_ATTEMPT]).verdict(Verdict::Accept),
    );
    // The forwarder gets the error, and tries again.
    batch.add_rule(&reserved, &traffic.packet().only_to_socket_of_program().verdict(Verdict::Drop));
    let mut original = traffic.packet();
    for (what, header, offset, length) in [
        (version.original_source, Header::Network, version.source_offset, version.address.1),
        (version.original_target, Header::Network, version.target_offset, version.address.1),
        (Tracked::SourcePort, Header::Transport, 0, 2),
        (Tracked::TargetPort, Header::Transport, 2, 2),
    ] {
        original = original.load_tracked(what, 0).store(header, offset, length);
    }
    batch.add_rule(&reserved, &original.copy_to_group(group).verdict(Verdict::Drop));

    batch.add_base_chain(SOURCE_PORTS, "filter", &batch.hook(DEPARTURE, AFTER_FIREWALL));
    let first = traffic.packet().load_tracked(Tracked::Status, 0).has_none(&CONFIRMED.to_ne_bytes());
    let is_reserved = traffic.port_key(translated(traffic, first)).in_set(&ports);
    let by_other = traffic.session_key(is_reserved).not_in_set(&sessions);
    batch.add_rule(SOURCE_PORTS, &by_other.verdict(Verdict::Jump(&reserved)));
}

/// Gives the first datagrams of new UDP sessions to the forwarder while their VIP is not [settled](set_settled). The kernel does not
/// know the former holder's last sessions yet, and would give their source ports to other clients. The first datagram
/// moves the VIP to a set in which it expires, which limits the wait. No datagram waits for a forwarder that hangs.
///
/// The forwarder also gets these datagrams during a [flush](super::signs).
fn hold_back_sessions(batch: &mut Batch, traffic: Traffic) {
    let [unsettled, waiting] = ["unsettled", "waiting"].map(|what| traffic.name(what));
    let hold_back = add_hold_back_chain(batch, traffic);
    let version = traffic.version;
    // Only a holder has the VIP on that interface. So the wait can begin before the forwarder knows of the takeover.
    let taken = version.target(traffic.packet()).in_set(&unsettled).only_to_this_interface();
    let begin = version.target(taken).renew_in(&waiting, LONGEST_WAIT);
    batch.add_rule("unmatched", &version.target(begin).remove_from(&unsettled));

    let first = traffic.packet().load_tracked(Tracked::Status, 0).has_none(&CONFIRMED.to_ne_bytes());
    let first = version.ttl(first).outside(&[LAST_ATTEMPT], &[FIRST_ATTEMPT]);
    let in_flush = translated(traffic, first.clone().load_meta(Meta::IpProtocol, 0).in_set(ENTRIES_MISSING));
    batch.add_rule(SOURCE_PORTS, &in_flush.verdict(Verdict::Jump(&hold_back)));
    let waits = translated(traffic, first.load_tracked(version.original_target, 0).in_set(&waiting));
    let is_awaited = waits.load_meta(Meta::IpProtocol, 0).in_set(FORWARDER_RUNS);
    batch.add_rule(SOURCE_PORTS, &is_awaited.verdict(Verdict::Jump(&hold_back)));
}

/// Adds the chain that gives a packet to the forwarder if it is a [single datagram](LONGEST_WAITING). Returns its name.
fn add_hold_back_chain(batch: &mut Batch, traffic: Traffic) -> String {
    let [chain, fragmenting, reserved] =
        ["hold_back", "fragmenting", "reserved"].map(|what| traffic.name(what));
    let version = traffic.version;
    batch.keep_set(&fragmenting, NFT_SET_TIMEOUT | NFT_SET_EVAL, version.address, None);
    batch.add_base_chain("fragments", "filter", &batch.hook(ARRIVAL, BEFORE_REASSEMBLY));
    let fragment = if version.is_ipv4() {
        version.packet().load(Header::Network, IPV4_FRAGMENT.0, 2, 0).has_any(&IPV4_FRAGMENT.1)
    } else {
        version.packet().bytes_are(Header::Network, IPV6_FRAGMENT.0, &IPV6_FRAGMENT.1)
    };
    let to_vip = version.target(fragment).in_set(&traffic.vips());
    batch.add_rule("fragments", &version.source(to_vip).renew_in(&fragmenting, FRAGMENT_MEMORY));

    batch.add_chain(&chain);
    let short =
        traffic.packet().load(Header::Transport, 4, 2, 0).within(&[0, 0], &LONGEST_WAITING.to_be_bytes());
    let fragmented = traffic.packet().load_tracked(version.original_source, 0).in_set(&fragmenting);
    for single in [short, fragmented] {
        batch.add_rule(&chain, &single.verdict(Verdict::Jump(&reserved)));
    }
    chain
}

/// A request for the VIPs of this one's IP version whose [wait](hold_back_sessions) has begun.
pub(super) fn list_waiting(spare: &TableName, vip: IpAddr) -> Vec<u8> {
    list_elements(
        FAMILY,
        spare,
        &Traffic { version: Version::of(vip), transport: Transport::Udp }.name("waiting"),
    )
}

/// What the forwarder tells the rules by a datagram. A request for each sign would disturb other programs: nft(8) begins its listing
/// again after any change of a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Sign {
    /// The forwarder runs.
    Life,
    /// The entries of some UDP sessions are missing. The payload begins like that of `Life`, so it counts as both.
    MissingEntries,
}

impl Sign {
    /// The sign of the forwarder with this log group.
    pub(super) fn datagram(self, group: u16) -> Datagram {
        Datagram::over_loopback(DISCARD_PORT, &self.payload(group))
    }

    fn payload(self, group: u16) -> Vec<u8> {
        let [high, low] = group.to_be_bytes();
        match self {
            Self::Life => vec![high, low],
            Self::MissingEntries => vec![high, low, 1],
        }
    }
}

/// Records each [`Sign`], and drops it before the host's firewall.
fn record_signs(batch: &mut Batch, group: u16) {
    let mut record = |sign: Sign, set| {
        batch.keep_set(set, NFT_SET_TIMEOUT | NFT_SET_EVAL, (TYPE_PROTOCOL, 1), None);
        let (_, to) = packet_to(Transport::Udp, sign.datagram(group).target());
        // Only a privileged program can use this source port.
        let to = to.bytes_are(Header::Transport, 0, &DISCARD_PORT.to_be_bytes());
        let sign = to.bytes_are(Header::Transport, UDP_HEADER, &sign.payload(group));
        sign.load_meta(Meta::IpProtocol, 0).renew_in(set, LONGEST_SILENCE)
    };
    let rules = [
        record(Sign::MissingEntries, ENTRIES_MISSING),
        record(Sign::Life, FORWARDER_RUNS).verdict(Verdict::Drop),
    ];
    for rule in &rules {
        batch.add_rule("track_from_here", rule);
    }
}

/// Sets the VIPs whose UDP datagrams pass at once, in a spare table.
pub(super) fn set_settled(batch: &mut Batch, frontends: &[Frontend], settled: &BTreeSet<IpAddr>) {
    for version in Version::ALL {
        let traffic = Traffic { version, transport: Transport::Udp };
        let vips =
            frontends.iter().filter(|frontend| traffic.has(frontend)).map(|frontend| frontend.address.ip());
        let unsettled = &vips.collect::<BTreeSet<_>>() - settled;
        for set in ["unsettled", "waiting"] {
            batch.add_set(&traffic.name(set), NFT_SET_TIMEOUT | NFT_SET_EVAL, version.address, None);
        }
        let elements: Vec<_> = version.elements(unsettled.into_iter()).collect();
        batch.change_elements(Operation::AddElements, &traffic.name("unsettled"), &elements);
    }
}

/// Lets each UDP datagram reserve its session's source port, but not for longer than the session lasts.
fn reserve_ports(batch: &mut Batch, traffic: Traffic, frontends: &[Frontend], udp_timeout: Option<Duration>) {
    let lifetime = |timeout: Option<Duration>| reservation_time(timeout.or(udp_timeout));
    let mut reserve = |rule: Rule, lifetime: Duration| {
        let rule = traffic.port_key(translated(traffic, rule)).renew_in(&traffic.name("ports"), lifetime);
        let rule = traffic.session_key(rule).renew_in(&traffic.name("sessions"), lifetime);
        batch.add_rule(SOURCE_PORTS, &rule.verdict(Verdict::Accept));
    };
    for frontend in frontends.iter().filter(|own| traffic.has(own) && lifetime(own.timeout) != lifetime(None))
    {
        let own = traffic.packet().tracked_is(Tracked::TargetPort, &frontend.address.port().to_be_bytes());
        let own = own.tracked_is(traffic.version.original_target, &octets(frontend.address.ip()));
        reserve(own, lifetime(frontend.timeout));
    }
    reserve(traffic.packet(), lifetime(None));
}

/// Reserves the source ports of UDP sessions in a spare table, as their datagrams would. They have passed only another node so far.
pub(super) fn reserve_adopted_ports(
    spare: &TableName,
    sessions: &[Connection],
    frontends: &[Frontend],
    udp_timeout: Option<Duration>,
) -> Batch {
    let mut batch = Batch::new(FAMILY, spare);
    for frontend in frontends.iter().filter(|frontend| frontend.transport == Transport::Udp) {
        let traffic = Traffic { version: Version::of(frontend.address.ip()), transport: Transport::Udp };
        let lifetime = reservation_time(frontend.timeout.or(udp_timeout));
        let (mut ports, mut clients) = (Vec::new(), Vec::new());
        for session in sessions.iter().filter(|session| session.frontend == frontend.address) {
            // The parts of `Traffic::port_key` and `Traffic::session_key`.
            let source_port = bytes(SocketAddr::new(session.backend.ip(), session.source_port));
            let with = |rest| element(&[&source_port[..], &bytes(rest)].concat()).duration(4, lifetime);
            ports.push(with(SocketAddr::new(session.frontend.ip(), session.backend.port())));
            clients.push(with(session.client));
        }
        batch.change_elements(Operation::AddElements, &traffic.name("ports"), &ports);
        batch.change_elements(Operation::AddElements, &traffic.name("sessions"), &clients);
    }
    batch
}

/// How long a port stays reserved if its session has this timeout.
fn reservation_time(timeout: Option<Duration>) -> Duration {
    timeout.unwrap_or(PORT_RESERVATION).clamp(Duration::from_secs(1), PORT_RESERVATION)
}

/// Loads the flags of a TCP packet after the comparisons of `rule`.
fn tcp_flags(rule: Rule) -> Rule {
    rule.load(Header::Transport, 13, 1, 0)
}

/// The rules that need no addresses.
fn tracking_rules() -> Vec<(&'static str, Rule)> {
    let tcp = || Rule::new().protocol_is(Transport::Tcp.number());
    let with = |flags: u8| tcp_flags(tcp()).has_any(&[flags]);
    let from = |side: &[u8], rule: Rule| rule.tracked_is(Tracked::Direction, side);
    let early_reset = || with(RST).load_tracked(Tracked::Status, 0).has_none(&ASSURED.to_ne_bytes());
    let marked = |rule: Rule, bit: u32| rule.load_tracked(Tracked::Mark, 0).has_any(&bit.to_ne_bytes());
    let client_port = from(&FROM_CLIENT, early_reset()).load(Header::Transport, 0, 2, 0);
    vec![
        ("track", unknown(Rule::new()).verdict(Verdict::Jump("unmatched"))),
        ("track", with(FIN | RST).verdict(Verdict::Jump("ending"))),
        ("track_from_here", with(FIN | RST).verdict(Verdict::Jump("ending"))),
        ("unmatched", tcp_flags(with(SYN)).has_none(&[ACK]).verdict(Verdict::Accept)),
        // A backend refuses a new connection. The client tries again after a second, and gets the next backend.
        ("own_ending", from(&FROM_BACKEND, early_reset()).verdict(Verdict::Drop)),
        // The backend may have the port in TIME_WAIT from an earlier holder, or in use by a connection whose entry is missing. Then it
        // answers a SYN with an ACK, and the client answers that with a reset and another SYN. The reset would end that connection.
        ("own_ending", client_port.renew_in(RESET_PORTS, RESET_PORT_LIFETIME)),
        ("own_ending", tcp_flags(from(&FROM_CLIENT, early_reset())).has_none(&[ACK]).verdict(Verdict::Drop)),
        ("own_ending", with(RST).mark(ENDED)),
        ("own_ending", from(&FROM_CLIENT, Rule::new()).mark(CLIENT_ENDED)),
        ("own_ending", from(&FROM_BACKEND, Rule::new()).mark(BACKEND_ENDED)),
        ("own_ending", marked(marked(Rule::new(), CLIENT_ENDED), BACKEND_ENDED).report_only(EVENT_MARK)),
    ]
}

/// The rules for the services of one IP version and one transport.
fn rules(traffic: Traffic, group: Option<u16>) -> Vec<(&'static str, Rule)> {
    let version = traffic.version;
    // Not a connection that another program has sent elsewhere.
    let from_vip = |rule: Rule, is_random| {
        // In the other order, nft(8) could not read its own listing.
        let to_backend = translated(traffic, traffic.to(rule).in_set(&traffic.backends()));
        to_backend.load_tracked(version.original_target, 0).translate_source(version, is_random)
    };
    // The proxy and the health checks have the same backends, but they use the node's own address.
    let stray = traffic.from(unknown(traffic.packet())).in_set(&traffic.backends());
    let stray = version.target(stray).in_set(&traffic.vips());
    let stray = stray.load(Header::Transport, 2, 2, 0).at_least(&FIRST_SOURCE_PORT.to_be_bytes());
    // The datagram has come as far as a client's does on this host. The backend must not get it.
    let check = translated(traffic, traffic.path_check(traffic.packet()));
    let mut rules = Vec::new();
    if traffic.transport == Transport::Tcp {
        let continues =
            || traffic.to(tcp_flags(traffic.packet()).has_none(&[SYN])).in_set(&traffic.frontends());
        let was_reset = traffic.packet().load(Header::Transport, 0, 2, 0).in_set(RESET_PORTS);
        let bare_reset = tcp_flags(tcp_flags(traffic.packet()).has_any(&[RST])).has_none(&[ACK]);
        let own_reset =
            version.source(traffic.to(bare_reset).in_set(&traffic.backends())).in_set(&traffic.vips());
        let lone_end =
            traffic.to(tcp_flags(unknown(traffic.packet())).has_any(&[FIN])).in_set(&traffic.frontends());
        rules.extend([
            // A path check can get the port of a connection whose entry is missing. The local TCP stack would then reset that connection.
            ("ending", own_reset.verdict(Verdict::Drop)),
            // The kernel begins no entry for a FIN, and the local TCP stack would answer with a reset. The client sends it again.
            ("unknown", lone_end.verdict(Verdict::Drop)),
            ("unmatched", continues().mark_as_unknown()),
            // A wrong backend's reset is dropped, so the client repeats its packet until it meets the right one.
            ("unmatched", continues().mark(GUESSED)),
            ("ending", translated(traffic, traffic.packet()).verdict(Verdict::Jump("own_ending"))),
            ("from_vip", from_vip(was_reset, true)),
        ]);
    } else if version.is_ipv4() {
        // Linux limits the rate of all codes except "fragmentation needed". So the answer is made with that code, and gets its own
        // when it leaves. Its MTU is 0, unlike that of a real report.
        let answer = icmp_message(version, UNREACHABLE);
        let answer = answer.bytes_are(Header::Transport, 1, &[FRAGMENTATION_NEEDED]);
        let answer = answer.bytes_are(Header::Transport, ICMP_MTU, &[0, 0]);
        rules.extend([
            ("path_checks", check.reject(FRAGMENTATION_NEEDED)),
            ("own_icmp", answer.set_icmp_kind(UNREACHABLE, path_check::PASSED_CODE)),
        ]);
    } else {
        rules.push(("path_checks", check.reject(path_check::PASSED_CODE_IPV6)));
    }
    if traffic.transport == Transport::Udp {
        // A node can acquire the VIP during its check. The datagram would then go to the backend without passing `path_checks`.
        let own_check = traffic.to(traffic.path_check(traffic.packet())).in_set(&traffic.frontends());
        rules.push(("track_from_here", own_check.only_to_this_host().verdict(Verdict::Drop)));
        // The forwarder sends a client's datagram again.
        let sent_again = version.ttl(traffic.packet()).within(&[LAST_ATTEMPT], &[FIRST_ATTEMPT]);
        rules.push(("from_vip", from_vip(sent_again, true)));
        let expiring = traffic.packet().load_tracked(Tracked::Mark, 0).has_any(&EXPIRING.to_ne_bytes());
        let reported = translated(traffic, expiring).report_only(EVENT_ASSURED | EVENT_REMOVED | EVENT_MARK);
        rules.extend(["expiring", "track_from_here"].map(|chain| (chain, reported.clone().unmark(EXPIRING))));
    }
    if let Some(group) = group.filter(|_| traffic.transport == Transport::Udp) {
        rules.extend([
            // An invalid datagram has a wrong checksum, which the forwarder would replace with a right one.
            (
                "unknown",
                stray
                    .clone()
                    .load_tracked(Tracked::State, 0)
                    .has_any(&NEW.to_ne_bytes())
                    .copy_to_group(group),
            ),
            // A flush that is still running can remove the entry that the forwarder has just added. Its answer must not begin another.
            ("track_from_here", stray.clone().only_to_this_host().verdict(Verdict::Drop)),
        ]);
    }
    rules.extend([
        ("unmatched", stray.clone().mark_as_unknown()),
        ("from_vip", from_vip(traffic.packet(), false)),
        // A backend's packet of a connection that this node does not know yet. The local TCP stack would answer with a reset.
        // Without an answer, the backend sends the packet again.
        ("unknown", stray.verdict(Verdict::Drop)),
    ]);
    rules
}

/// Continues `rule` for a packet of a connection to a frontend that has got another target.
fn translated(traffic: Traffic, rule: Rule) -> Rule {
    let original = rule.load_tracked(traffic.version.original_target, 0);
    let original = original.load_tracked(Tracked::TargetPort, traffic.version.next_register());
    original
        .in_set(&traffic.frontends())
        .load_tracked(Tracked::Status, 0)
        .has_any(&TARGET_TRANSLATED.to_ne_bytes())
}

/// Continues `rule` for a packet that fits no connection that the kernel knows.
fn unknown(rule: Rule) -> Rule {
    rule.load_tracked(Tracked::State, 0).has_any(&(NEW | INVALID).to_ne_bytes())
}

fn icmp_message(version: Version, kind: u8) -> Rule {
    version.packet().protocol_is(version.icmp).bytes_are(Header::Transport, 0, &[kind])
}

/// The type and the length of an address with a port. nft(8) numbers a concatenation of types with six bits for each part.
fn with_port(version: Version) -> (u32, u32) {
    (version.address.0 << 6 | TYPE_PORT, version.address.1 + 4)
}

/// The type and the length of two addresses, each with a port.
fn two_with_ports(version: Version) -> (u32, u32) {
    let (kind, length) = with_port(version);
    (kind << 12 | kind, 2 * length)
}

/// Address and port as in a packet, each padded to four bytes.
fn bytes(address: SocketAddr) -> Vec<u8> {
    let mut bytes = octets(address.ip());
    bytes.extend(address.port().to_be_bytes());
    bytes.extend([0; 2]);
    bytes
}
