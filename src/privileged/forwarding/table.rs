//! The `nf_tables` table that sends new connections to the backends.
//!
//! ```text
//!   frontends4, frontends6   the VIPs with the ports of the services
//!   backends4, backends6     the backends with their ports
//!   vips4, vips6             the VIPs
//!   reset_ports              the ports of clients that have just reset a handshake
//! ```
//!
//! Each connection passes these chains. Conntrack stores both translations, and applies them to the later packets.
//!
//! ```text
//!   client ──> track ──> to_backend: DNAT ──> from_vip: SNAT ──> backend
//!   client <───────────────────── track <─────────────────────── backend
//! ```
//!
//! Each packet passes `track`, so that chain has only two rules. They lead to `unmatched` and to `ending`.
//!
//! The backend replies to the VIP, so its reply reaches the node that holds the VIP at that time.
//!
//! The kernel translates addresses only while a table has a chain for that. So a [spare table](TableName::spare) keeps all connections
//! during a reload of the host's firewall, and sends new ones to the backends. It has the same chains, because a script that reloads
//! the firewall often flushes conntrack, too.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use crate::netlink::nf_tables::{
    Batch, FORWARD, Family, INPUT, Key, NFT_SET_EVAL, NFT_SET_TIMEOUT, OUTPUT, Operation, POSTROUTING,
    PREROUTING, TYPE_PORT, TableName, element, pair,
};
use crate::netlink::rule::{Ct, FIRST_SOURCE_PORT, Header, Rule, Verdict};
use crate::netlink::{Attributes, Version, octets};
use chinthe_config::Transport;
use chinthe_wire::path_check;

use super::conntrack::IPS_ASSURED;
use super::protocol::Frontend;

/// The table sees IPv4 and IPv6.
pub(super) const FAMILY: Family = Family::Inet;

/// The bit of a connection's mark that is set when the client has ended its direction. Other software may use lower bits.
pub(super) const CLIENT_ENDED: u32 = 1 << 29;
/// The bit that is set when the backend has ended its direction.
const BACKEND_ENDED: u32 = 1 << 30;
/// Both directions have ended.
pub(super) const ENDED: u32 = CLIENT_ENDED | BACKEND_ENDED;

/// Mid-stream pickup: the entry has begun without a SYN, so its backend and its source port may be wrong.
pub(super) const PICKED_UP: u32 = 1 << 28;

/// Bits of [`Ct::Events`]. Each event costs about as much as a packet, so a short connection has only two: its
/// completed handshake, and the mark of its end.
const IPCT_DESTROY: u32 = 1 << 2;
const IPCT_ASSURED: u32 = 1 << 4;
const IPCT_MARK: u32 = 1 << 7;

const FIN: u8 = 0x01;
const SYN: u8 = 0x02;
const RST: u8 = 0x04;
const ACK: u8 = 0x10;
/// Values of [`Ct::Direction`].
const FROM_CLIENT: [u8; 1] = [0];
const FROM_BACKEND: [u8; 1] = [1];
/// Bits of [`Ct::State`].
const NEW: u32 = 1 << 3;
const INVALID: u32 = 1;
/// A bit of [`Ct::Status`].
const IPS_DST_NAT: u32 = 1 << 5;

const RESET_PORTS: &str = "reset_ports";
/// A client repeats its first packet within this time.
const RESET_PORT_LIFETIME: Duration = Duration::from_secs(10);

/// The first DNAT and the first SNAT count, so these chains have the lowest priority that the kernel allows. Masquerading has 100.
const FIRST_NAT: i32 = -199;
/// After conntrack, and before the host's firewall.
const AFTER_CONNTRACK: i32 = -150;

/// After the host's firewall, whose drops have to count.
const AFTER_FIREWALL: i32 = 1000;

/// So many routers can be between two nodes.
const MAX_HOPS: u8 = 7;

const FLOWTABLE: &str = "busy";
/// One packet of so many adds its connection to the flowtable. For a short connection that would cost more than it saves.
const PACKETS_PER_OFFLOAD: u32 = 101;

/// Replaces the rules. Connections that exist are not affected. `nft list table inet NAME` shows the rules.
pub(super) fn install(table: &TableName, frontends: &[Frontend]) -> Batch {
    let mut batch = Batch::rewrite(FAMILY, table);
    // Name, type, hook and priority.
    let chains = [
        ("track", "filter", PREROUTING, AFTER_CONNTRACK),
        ("track_from_here", "filter", OUTPUT, AFTER_CONNTRACK),
        ("to_backend", "nat", PREROUTING, FIRST_NAT),
        ("to_backend_from_here", "nat", OUTPUT, FIRST_NAT),
        ("from_vip", "nat", POSTROUTING, FIRST_NAT),
        ("unknown", "filter", INPUT, AFTER_CONNTRACK),
        ("own_icmp", "filter", OUTPUT, 0),
    ];
    for (name, kind, hook, priority) in chains {
        batch.add_base_chain(name, kind, &batch.hook(hook, priority));
    }
    for name in ["unmatched", "ending", "own_ending"] {
        batch.add_chain(name);
    }
    batch.add_set(RESET_PORTS, NFT_SET_TIMEOUT | NFT_SET_EVAL, (TYPE_PORT, 2), None);
    let mut rules = tracking_rules();
    for version in Version::ALL {
        rules.extend(add_sets(&mut batch, version, frontends));
        // Packets leave by the interface by which they came, so the kernel would redirect clients to the backend.
        let redirect =
            version.packet().protocol_is(version.icmp).bytes_are(Header::Transport, 0, &[version.redirect]);
        rules.push(("own_icmp", redirect.verdict(Verdict::Drop)));
    }
    for (chain, rule) in &rules {
        batch.add_rule(chain, rule);
    }
    for frontend in frontends {
        add_frontend(&mut batch, frontend);
    }
    batch
}

/// Lets the packets of busy connections skip routing and rules, if they arrive on one of these interfaces.
pub(super) fn add_flowtable(table: &TableName, interfaces: &BTreeSet<String>) -> Batch {
    let mut batch = Batch::new(FAMILY, table);
    batch.add_flowtable(FLOWTABLE, interfaces);
    batch.add_base_chain("offload", "filter", &batch.hook(FORWARD, AFTER_FIREWALL));
    for version in Version::ALL {
        let connection = with_dnat(version, tcp_packet(version));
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

/// Adds the sets of an IP version, and returns the rules that are the same for all services, each with its chain.
fn add_sets(batch: &mut Batch, version: Version, frontends: &[Frontend]) -> Vec<(&'static str, Rule)> {
    let listening: BTreeSet<SocketAddr> = frontends.iter().map(|frontend| frontend.address).collect();
    let backends: BTreeSet<SocketAddr> =
        frontends.iter().flat_map(|frontend| &frontend.all_backends).copied().collect();
    for (name, addresses) in [("frontends", &listening), ("backends", &backends)] {
        let addresses = addresses.iter().filter(|address| version.has(address.ip()));
        let elements = addresses.map(|address| element(&bytes(*address)));
        batch.add_fixed_set(&version.named(name), version.with_port(), elements);
    }
    let vips: BTreeSet<_> = listening.iter().map(SocketAddr::ip).filter(|vip| version.has(*vip)).collect();
    batch.add_fixed_set(&version.named("vips"), version.address, version.elements(vips.iter().copied()));
    // Each rule costs time for all packets, also for those that it does not match.
    if vips.is_empty() { Vec::new() } else { rules(version) }
}

/// Sends new connections to the backends of a frontend in turn. Without one, the kernel refuses them.
fn add_frontend(batch: &mut Batch, frontend: &Frontend) {
    let (address, version) = (frontend.address, Version::of(frontend.address.ip()));
    let to =
        tcp_packet(version).bytes_are(Header::Network, version.destination_offset, &octets(address.ip()));
    let to = to.destination_port_is(address.port());
    let turns: Vec<Attributes> = (0u32..)
        .zip(frontend.usable_backends())
        .map(|(turn, backend)| pair(&turn.to_ne_bytes(), &bytes(backend)))
        .collect();
    let path_check =
        version.ttl(to.clone()).within(&[path_check::HOP_LIMIT - MAX_HOPS], &[path_check::HOP_LIMIT]);
    let rules = [
        // Each rule has a counter of its own, so path checks don't change the order in which clients get the backends.
        ("to_backend", path_check),
        ("to_backend", to.clone()),
        // For a client on this machine, the VIP can be on another node.
        ("to_backend_from_here", to.only_to_this_host()),
    ];
    for (chain, rule) in rules {
        if !turns.is_empty() {
            let backends = batch.add_anonymous_map(Key::Number, version.with_port(), &turns);
            let rule = rule.limit_events(IPCT_ASSURED | IPCT_DESTROY);
            let backend = rule.load_next(turns.len() as u32).look_up_in(backends, 0);
            batch.add_rule(chain, &backend.dnat(version));
        } else if frontend.has_unchecked {
            batch.add_rule(chain, &rule.verdict(Verdict::Drop));
        }
    }
}

fn tcp_packet(version: Version) -> Rule {
    version.packet().protocol_is(Transport::Tcp.number())
}

/// Loads the flags of a TCP packet after the comparisons of `rule`.
fn tcp_flags(rule: Rule) -> Rule {
    rule.load(Header::Transport, 13, 1, 0)
}

/// The rules that need no addresses.
fn tracking_rules() -> Vec<(&'static str, Rule)> {
    let tcp = || Rule::new().protocol_is(Transport::Tcp.number());
    let with = |flags: u8| tcp_flags(tcp()).has_any(&[flags]);
    let from = |side: &[u8], rule: Rule| rule.ct_is(Ct::Direction, side);
    let early_reset = || with(RST).load_ct(Ct::Status, 0).has_none(&IPS_ASSURED.to_ne_bytes());
    let marked = |rule: Rule, bit: u32| rule.load_ct(Ct::Mark, 0).has_any(&bit.to_ne_bytes());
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
        ("own_ending", marked(marked(Rule::new(), CLIENT_ENDED), BACKEND_ENDED).limit_events(IPCT_MARK)),
    ]
}

/// The rules for the services of one IP version.
fn rules(version: Version) -> Vec<(&'static str, Rule)> {
    let [frontends, backends, vips] = ["frontends", "backends", "vips"].map(|set| version.named(set));
    let packet = || tcp_packet(version);
    // The search in a set comes after the comparisons of the rule, which are cheaper.
    let to = |set: &str, rule| {
        version.destination(rule).load(Header::Transport, 2, 2, version.next_register()).in_set(set)
    };
    let from_vip = |rule: Rule, is_random| {
        // Not a connection that another program has sent elsewhere. In the other order, nft(8) could not read its
        // own listing.
        let to_backend = with_dnat(version, to(&backends, rule));
        to_backend.load_ct(version.original_destination, 0).snat(version, is_random)
    };
    // The proxy and the health checks have the same backends, but they use the node's own address.
    let stray = version.source(unknown(packet())).load(Header::Transport, 0, 2, version.next_register());
    let stray = version.destination(stray.in_set(&backends)).in_set(&vips);
    let stray = stray.load(Header::Transport, 2, 2, 0).at_least(&FIRST_SOURCE_PORT.to_be_bytes());
    let continues = to(&frontends, tcp_flags(packet()).has_none(&[SYN]));
    let was_reset = packet().load(Header::Transport, 0, 2, 0).in_set(RESET_PORTS);
    let bare_reset = tcp_flags(tcp_flags(packet()).has_any(&[RST])).has_none(&[ACK]);
    let own_reset = version.source(to(&backends, bare_reset)).in_set(&vips);
    let lone_end = to(&frontends, tcp_flags(unknown(packet())).has_any(&[FIN]));
    vec![
        // A path check can get the port of a connection whose entry is missing. The local TCP stack would then reset that connection.
        ("ending", own_reset.verdict(Verdict::Drop)),
        // The kernel begins no entry for a FIN, and the local TCP stack would answer with a reset. The client sends it again.
        ("unknown", lone_end.verdict(Verdict::Drop)),
        ("unmatched", continues.clone().mark_as_unknown()),
        // A wrong backend's reset is dropped, so the client repeats its packet until it meets the right one.
        ("unmatched", continues.mark(PICKED_UP)),
        ("ending", with_dnat(version, packet()).verdict(Verdict::Jump("own_ending"))),
        ("from_vip", from_vip(was_reset, true)),
        ("unmatched", stray.clone().mark_as_unknown()),
        ("from_vip", from_vip(packet(), false)),
        // A backend's packet of a connection that this node does not know yet. The local TCP stack would answer with a reset.
        // Without a reply, the backend sends the packet again.
        ("unknown", stray.verdict(Verdict::Drop)),
    ]
}

/// Continues `rule` for a packet of a connection to a frontend that has passed DNAT.
fn with_dnat(version: Version, rule: Rule) -> Rule {
    let original = rule.load_ct(version.original_destination, 0);
    let original = original.load_ct(Ct::DestinationPort, version.next_register());
    let to_frontend = original.in_set(&version.named("frontends"));
    to_frontend.load_ct(Ct::Status, 0).has_any(&IPS_DST_NAT.to_ne_bytes())
}

/// Continues `rule` for a packet that fits no connection that the kernel knows.
fn unknown(rule: Rule) -> Rule {
    rule.load_ct(Ct::State, 0).has_any(&(NEW | INVALID).to_ne_bytes())
}

/// Address and port as in a packet, each padded to four bytes.
fn bytes(address: SocketAddr) -> Vec<u8> {
    let mut bytes = octets(address.ip());
    bytes.extend(address.port().to_be_bytes());
    bytes.extend([0; 2]);
    bytes
}
