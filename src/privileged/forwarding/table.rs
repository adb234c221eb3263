//! The `nf_tables` table that sends new connections to the backends.
//!
//! ```text
//!   tcp_frontends4, udp_frontends6, …   the VIPs with the ports of the services
//!   tcp_backends4, udp_backends6, …     the backends with their ports
//! ```
//!
//! Each connection passes these chains. The kernel remembers both translations, and applies them to the later packets itself.
//!
//! ```text
//!   client ──> track ──> to_backend: new target ──> from_vip: new source ──> backend
//!   client <──────────────────────── refusals <── track <──────────────────── backend
//! ```
//!
//! The backend answers to the VIP, so its answer reaches the node that holds the VIP at that time.
//!
//! The kernel translates addresses only while a table has a chain for that. So a [spare table](TableName::spare) keeps all connections
//! during a reload of the host's firewall, and sends new ones to the backends.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use crate::netlink::nf_tables::{
    Batch, Family, Key, Operation, TYPE_IPV4, TYPE_IPV6, TYPE_PORT, TableName, element, pair,
};
use crate::netlink::rule::{Header, Meta, Rule, Tracked, Translate, Verdict};
use crate::netlink::{Attributes, octets};
use chinthe_config::Transport;

use super::protocol::Frontend;

/// The table sees IPv4 and IPv6.
pub(super) const FAMILY: Family = Family::Inet;

/// The bit of a connection's mark that is set when the client has ended its direction. Other software may use lower bits.
const CLIENT_ENDED: u32 = 1 << 29;
/// The bit that is set when the backend has ended its direction.
const BACKEND_ENDED: u32 = 1 << 30;
/// Both directions have ended.
pub(super) const ENDED: u32 = CLIENT_ENDED | BACKEND_ENDED;

/// The changes of a connection that the kernel reports: its removal, the completed handshake, and its mark.
const EVENTS: u32 = 1 << 2 | 1 << 4 | 1 << 7;

const FIN: [u8; 1] = [0x01];
const SYN: [u8; 1] = [0x02];
const RST: [u8; 1] = [0x04];
/// Bits of [`Tracked::State`].
const NEW: u32 = 1 << 3;
const INVALID: u32 = 1;
/// Bits of [`Tracked::Status`].
const ASSURED: u32 = 1 << 2;
const TARGET_TRANSLATED: u32 = 1 << 5;

const NFT_OBJECT_CT_TIMEOUT: u32 = 7;
/// Seconds for which the kernel remembers a connection that has ended, by the kernel's number of its state: last
/// acknowledgement, time wait, closed. The default of two minutes fills the memory for connections at 2,000 new ones per second.
const END_TIMEOUTS: [(u16, u32); 3] = [(6, 5), (7, 5), (8, 1)];

const FLOWTABLE: &str = "busy";
/// One packet of so many adds its connection to the flowtable. For a short connection that would cost more than it saves.
const PACKETS_PER_OFFLOAD: u32 = 101;

/// The kernel's hooks in the way of a packet. This one is before the search for a route.
const ARRIVAL: u32 = 0;
/// Packets to this machine.
const INPUT: u32 = 1;
const FORWARD: u32 = 2;
/// Packets from this machine.
const OUTPUT: u32 = 3;
const DEPARTURE: u32 = 4;

/// IPv4 or IPv6, as the rules need it.
#[derive(Clone, Copy)]
struct Version {
    /// The suffix of the sets' names.
    name: &'static str,
    family: u8,
    address_type: u32,
    address_length: u32,
    source_offset: u32,
    target_offset: u32,
    target: Tracked,
    /// The ICMP protocol, and its message with which a router tells a machine another way.
    redirect: [u8; 2],
}

const VERSIONS: [Version; 2] = [
    Version {
        name: "4",
        family: 2,
        address_type: TYPE_IPV4,
        address_length: 4,
        source_offset: 12,
        target_offset: 16,
        target: Tracked::Target4,
        redirect: [1, 5],
    },
    Version {
        name: "6",
        family: 10,
        address_type: TYPE_IPV6,
        address_length: 16,
        source_offset: 8,
        target_offset: 24,
        target: Tracked::Target6,
        redirect: [58, 137],
    },
];

/// Packets of one IP version and one transport.
#[derive(Clone, Copy)]
struct Traffic {
    version: Version,
    transport: Transport,
}

impl Version {
    fn has(self, address: &SocketAddr) -> bool {
        address.is_ipv4() == (self.family == 2)
    }

    /// A packet of this version and protocol.
    fn packet(self, protocol: u8) -> Rule {
        Rule::new().meta_is(Meta::Family, &[self.family]).meta_is(Meta::IpProtocol, &[protocol])
    }
}

impl Traffic {
    fn packet(self) -> Rule {
        self.version.packet(self.transport.number())
    }

    /// Loads the target's address and port after the comparisons of `rule`, which are cheaper than the search in a set.
    fn to(self, rule: Rule) -> Rule {
        let Version { target_offset, address_length, .. } = self.version;
        let address = rule.load(Header::Network, target_offset, address_length, 0);
        address.load(Header::Transport, 2, 2, address_length / 4)
    }

    /// Loads the sender's address and port after the comparisons of `rule`.
    fn from(self, rule: Rule) -> Rule {
        let Version { source_offset, address_length, .. } = self.version;
        let address = rule.load(Header::Network, source_offset, address_length, 0);
        address.load(Header::Transport, 0, 2, address_length / 4)
    }

    fn name(self, what: &str) -> String {
        format!("{}_{what}{}", self.transport.as_str(), self.version.name)
    }

    fn frontends(self) -> String {
        self.name("frontends")
    }

    fn backends(self) -> String {
        self.name("backends")
    }

    fn timeouts(self) -> String {
        self.name("timeouts")
    }
}

/// A table, by its name. `nft list table inet NAME` shows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Table(pub(super) TableName);

impl Table {
    pub(super) fn spare(&self) -> Self {
        Self(self.0.spare())
    }

    /// A spare table lacks the chains that would cost each forwarded packet much time twice. Connections continue without them.
    ///
    /// Only the spare table has timeouts, because it ends without a report. `nft monitor` 1.0.6 crashes when a recent kernel reports
    /// their removal.
    fn has_chain(&self, chain: &str) -> bool {
        if self.0.is_spare() { !["track", "refusals"].contains(&chain) } else { chain != "timeouts" }
    }

    /// Replaces the rules. Connections that exist are not affected.
    pub(super) fn install(&self, frontends: &[Frontend]) -> Batch {
        let mut batch = Batch::rewrite(FAMILY, &self.0);
        // Name, type, hook and priority.
        let chains = [
            ("track", "filter", ARRIVAL, -150),
            ("timeouts", "filter", ARRIVAL, -150),
            ("to_backend", "nat", ARRIVAL, -100),
            ("to_backend_from_here", "nat", OUTPUT, -100),
            ("from_vip", "nat", DEPARTURE, 100),
            ("unknown", "filter", INPUT, 0),
            ("refusals", "filter", FORWARD, 0),
            ("redirects", "filter", OUTPUT, 0),
        ];
        for (name, kind, hook, priority) in chains.into_iter().filter(|(name, ..)| self.has_chain(name)) {
            batch.add_base_chain(name, kind, &batch.hook(hook, priority));
        }
        for version in VERSIONS {
            if self.has_chain("timeouts") {
                add_timeouts(&mut batch, Traffic { version, transport: Transport::Tcp });
            }
            for transport in [Transport::Tcp, Transport::Udp] {
                let rules = add_traffic(&mut batch, Traffic { version, transport }, frontends);
                for (chain, rule) in rules.iter().filter(|(chain, _)| self.has_chain(chain)) {
                    batch.add_rule(chain, rule);
                }
            }
            // Packets leave by the interface by which they came, so the kernel would tell clients the direct way to the backend.
            let [icmp, redirect] = version.redirect;
            let redirect = version.packet(icmp).bytes_are(Header::Transport, 0, &[redirect]);
            batch.add_rule("redirects", &redirect.verdict(Verdict::Drop));
        }
        for frontend in frontends {
            add_frontend(&mut batch, frontend);
        }
        batch
    }

    /// Lets the packets of busy TCP connections skip routing and rules, if they arrive on one of these interfaces.
    pub(super) fn add_flowtable(&self, interfaces: &BTreeSet<String>) -> Batch {
        let mut batch = Batch::new(FAMILY, &self.0);
        batch.add_flowtable(FLOWTABLE, interfaces);
        // After the host's firewall, whose drops have to count.
        batch.add_base_chain("offload", "filter", &Attributes::new().number(1, FORWARD).number(2, 1000));
        for version in VERSIONS {
            let connection = translated(Traffic { version, transport: Transport::Tcp });
            let sample = connection.load_next(PACKETS_PER_OFFLOAD).has_none(&u32::MAX.to_ne_bytes());
            batch.add_rule("offload", &sample.offload(FLOWTABLE));
        }
        batch
    }

    /// Adds the table with a flowtable, and removes it again. The kernel accepts that if it has flowtables.
    pub(super) fn try_flowtable(&self) -> Batch {
        let mut batch = Batch::replacement(FAMILY, &self.0);
        batch.add_flowtable(FLOWTABLE, &BTreeSet::new());
        batch.add(Operation::RemoveTable, &Attributes::new());
        batch
    }

    /// Removes the table, whether it exists or not.
    pub(super) fn remove(&self) -> Batch {
        Batch::removal(FAMILY, &self.0)
    }
}

/// Adds the sets, and returns the rules that are the same for all services, each with its chain.
fn add_traffic(batch: &mut Batch, traffic: Traffic, frontends: &[Frontend]) -> Vec<(&'static str, Rule)> {
    let version = traffic.version;
    let frontends = || frontends.iter().filter(|frontend| frontend.transport == traffic.transport);
    let listening: BTreeSet<SocketAddr> = frontends().map(|frontend| frontend.address).collect();
    let backends: BTreeSet<SocketAddr> =
        frontends().flat_map(|frontend| &frontend.all_backends).copied().collect();
    // nft(8) numbers a concatenation of types with six bits for each part.
    let key = (version.address_type << 6 | TYPE_PORT, version.address_length + 4);
    for (name, addresses) in [(traffic.frontends(), &listening), (traffic.backends(), &backends)] {
        batch.add_set(&name, 0, key, None);
        let elements = addresses.iter().filter(|address| version.has(address));
        let elements: Vec<Attributes> = elements.map(|address| element(&bytes(*address))).collect();
        batch.change_elements(Operation::AddElements, &name, &elements);
    }
    let mut all = rules(traffic);
    if traffic.transport == Transport::Tcp {
        all.extend(tcp_rules(traffic));
    }
    // Each rule costs time for all packets, also for those that it does not match.
    if listening.iter().any(|address| version.has(address)) { all } else { Vec::new() }
}

/// Sends new connections to the backends of a frontend in turn. Without one, the kernel refuses them.
fn add_frontend(batch: &mut Batch, frontend: &Frontend) {
    let Some(version) = VERSIONS.into_iter().find(|version| version.has(&frontend.address)) else {
        return;
    };
    let turns: Vec<Attributes> = (0u32..)
        .zip(frontend.backends.iter().filter(|backend| version.has(backend)))
        .map(|(turn, backend)| pair(&turn.to_ne_bytes(), &bytes(*backend)))
        .collect();
    if turns.is_empty() {
        return;
    }
    let value = (version.address_type << 6 | TYPE_PORT, version.address_length + 4);
    let address = bytes(frontend.address);
    let (ip, port) = address.split_at(version.address_length as usize);
    let to = version.packet(frontend.transport.number());
    let to =
        to.bytes_are(Header::Network, version.target_offset, ip).bytes_are(Header::Transport, 2, &port[..2]);
    // For a client on this machine, the VIP can be on another node.
    for (chain, rule) in [("to_backend", to.clone()), ("to_backend_from_here", to.only_to_this_host())] {
        let backends = batch.add_anonymous_map(Key::Number, value, &turns);
        let target = rule.load_next(turns.len() as u32).look_up_in(backends, 0);
        batch.add_rule(chain, &target.translate(Translate::Target { family: version.family.into() }));
    }
}

fn add_timeouts(batch: &mut Batch, traffic: Traffic) {
    let seconds =
        END_TIMEOUTS.iter().fold(Attributes::new(), |all, (state, seconds)| all.number(*state, *seconds));
    let timeouts = Attributes::new()
        .bytes(1, &u16::from(traffic.version.family).to_be_bytes())
        .bytes(2, &[traffic.transport.number()])
        .nested(3, &seconds);
    let object = Attributes::new().name(2, &traffic.timeouts()).number(3, NFT_OBJECT_CT_TIMEOUT);
    batch.add(Operation::AddObject, &object.nested(4, &timeouts));
}

/// The rules for TCP and UDP.
fn rules(traffic: Traffic) -> Vec<(&'static str, Rule)> {
    let version = traffic.version;
    let source = Translate::Source { family: version.family.into() };
    let unknown = traffic.from(unknown(traffic)).in_set(&traffic.backends());
    vec![
        ("track", begins(traffic).report_only(EVENTS)),
        ("track", unknown.clone().mark_as_unknown()),
        ("from_vip", translated(traffic).load_tracked(version.target, 0).translate(source)),
        // A backend's packet of a connection that this node does not know yet. The local TCP stack would answer with a reset.
        // Without an answer, the backend sends the packet again.
        ("unknown", unknown.verdict(Verdict::Drop)),
    ]
}

/// The rules for TCP, which has a beginning and an end.
fn tcp_rules(traffic: Traffic) -> Vec<(&'static str, Rule)> {
    // The flags are in byte 13 of the TCP header.
    let with = |flag: &[u8]| traffic.packet().load(Header::Transport, 13, 1, 0).has_any(flag);
    let from_client = |flag: &[u8]| traffic.to(with(flag)).in_set(&traffic.frontends());
    let backend_status =
        |flag: &[u8]| traffic.from(with(flag)).in_set(&traffic.backends()).load_tracked(Tracked::Status, 0);
    // Not the health checks, which come from this node's own address.
    let from_backend = |flag: &[u8]| backend_status(flag).has_any(&TARGET_TRANSLATED.to_ne_bytes());
    let refusal = backend_status(&RST).has_none(&ASSURED.to_ne_bytes());
    let continues = unknown(traffic).load(Header::Transport, 13, 1, 0).has_none(&SYN);
    vec![
        ("track", traffic.to(continues).in_set(&traffic.frontends()).mark_as_unknown()),
        ("timeouts", begins(traffic).use_timeouts(&traffic.timeouts())),
        ("track", from_client(&FIN).mark(CLIENT_ENDED)),
        ("track", from_client(&RST).mark(ENDED)),
        ("track", from_backend(&FIN).mark(BACKEND_ENDED)),
        ("track", from_backend(&RST).mark(ENDED)),
        // A backend refuses a new connection. The client tries again after a second, and gets the next backend.
        ("refusals", refusal.verdict(Verdict::Drop)),
    ]
}

/// A packet of a connection that this table has sent to a backend.
fn translated(traffic: Traffic) -> Rule {
    let original = traffic.packet().load_tracked(traffic.version.target, 0);
    let original = original.load_tracked(Tracked::TargetPort, traffic.version.address_length / 4);
    original
        .in_set(&traffic.frontends())
        .load_tracked(Tracked::Status, 0)
        .has_any(&TARGET_TRANSLATED.to_ne_bytes())
}

/// A packet that fits no connection that the kernel knows.
fn unknown(traffic: Traffic) -> Rule {
    traffic.packet().load_tracked(Tracked::State, 0).has_any(&(NEW | INVALID).to_ne_bytes())
}

/// The first packet of a client.
fn begins(traffic: Traffic) -> Rule {
    traffic
        .to(traffic.packet().load_tracked(Tracked::State, 0).has_any(&NEW.to_ne_bytes()))
        .in_set(&traffic.frontends())
}

/// Address and port as in a packet, each padded to four bytes.
fn bytes(address: SocketAddr) -> Vec<u8> {
    let mut bytes = octets(address.ip());
    bytes.extend(address.port().to_be_bytes());
    bytes.extend([0; 2]);
    bytes
}
