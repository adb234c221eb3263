//! The `nf_tables` table that sends new connections to the backends.
//!
//! ```text
//!   frontends4, frontends6   the VIPs with the ports of the services
//!   backends4, backends6     the backends with their ports
//!   vips4, vips6             the VIPs
//!   reset_ports              the ports of clients that have just reset a handshake
//!   unknown4, unknown6       the connections whose packets have fitted no conntrack entry
//!   lost4, lost6             those of them that no node has. The forwarder fills these sets
//! ```
//!
//! Each connection passes these chains. Conntrack stores both translations, and applies them to the
//! later packets.
//!
//! ```text
//!   client ──> track ──> to_backend: DNAT ──> from_vip: SNAT ──> backend
//!   client <───────────────────── track <─────────────────────── backend
//! ```
//!
//! Each packet passes `track`, and the data of an established connection only its first rule. The
//! others lead to `unmatched`, `too_early`, `reopened` and `ending`.
//!
//! The backend replies to the VIP, so its reply reaches the node that holds the VIP at that time.
//!
//! # Forged packets
//!
//! For a backend, a connection is the VIP with a source port. A stranger who could remove a
//! client's conntrack entry, and get a new entry with the same source port, would have the client's
//! session. Conntrack alone can't prevent the removal: an entry that has missed packets on another
//! node has to accept any sequence number. So the rules make the new entry useless:
//!
//! * Only a SYN gets DNAT. There is no mid-stream pickup.
//! * Until the backend has accepted that SYN and the handshake is complete, nothing but the
//!   backend's SYN-ACK reaches the client. A backend that has the port in use sends no SYN-ACK.
//!
//! Conntrack lets some packets pass that it ignores, for example a FIN or a RST with an old
//! sequence number. So no packet in a client's name alone marks a connection as ended.
//!
//! # Reloads of the firewall
//!
//! The kernel translates addresses only while a table has a chain for that. So a [spare
//! table](TableName::spare_table_name) keeps all connections during a reload of the host's
//! firewall, and sends new ones to the backends. It has the same chains, because a script that
//! reloads the firewall often flushes conntrack, too.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use crate::netlink::nf_tables::{
    Family, INPUT, MapKeyType, NftBatch, OUTPUT, POSTROUTING, PREROUTING, TYPE_PORT, TableName,
    map_element, set_element,
};
use crate::netlink::renewal::FIRST;
use crate::netlink::rule::{Ct, FIRST_SOURCE_PORT, Header, Meta, NftRule, padded_interface_name};
use crate::netlink::{
    Attributes, IpVersion, encode_address_and_port, octets, read_address_and_port,
};
use chinthe_wire::path_check;

use super::conntrack::{BACKEND_ENDED, CLIENT_ENDED, ENDED, IPS_ASSURED, IPS_SEEN_REPLY};
use super::protocol::Frontend;

/// The family `inet` lets one table handle both IPv4 and IPv6.
pub(super) const FAMILY: Family = Family::Inet;

/// The bits of the conntrack mark for a path check that another node sends to this node's own
/// address, to test its forwarding. They include [`ENDED`], so such a connection is never counted
/// or replicated.
const NODE_CHECK: u32 = ENDED | ONLY_NODE_CHECK;
const ONLY_NODE_CHECK: u32 = 1 << 28;
/// The maximum number of backends among which the path checks of this node's own address alternate.
/// Other nodes send these checks to test whether this node forwards.
const CHECKED_BACKENDS: usize = 16;

/// Bits of [`Ct::Events`], which select the conntrack events of a connection. Each event costs
/// about as much as a packet, so a short connection causes only two: at its completed handshake,
/// and when it is marked as ended.
const IPCT_DESTROY: u32 = 1 << 2;
const IPCT_ASSURED: u32 = 1 << 4;
const IPCT_PROTOINFO: u32 = 1 << 5;
const IPCT_MARK: u32 = 1 << 7;

const FIN: u8 = 0x01;
const SYN: u8 = 0x02;
const RST: u8 = 0x04;
const ACK: u8 = 0x10;
/// The lengths of a TCP header in bytes: without options, and with timestamps (RFC 7323).
const TCP_HEADERS: [u8; 2] = [20, 32];
/// The offsets of the data offset field and of the checksum in the TCP header, in bytes.
const TCP_DATA_OFFSET: u32 = 12;
const TCP_CHECKSUM: u32 = 16;
/// The values of [`Ct::Direction`] for a packet from the client, and for one from the backend.
const FROM_CLIENT: [u8; 1] = [0];
const FROM_BACKEND: [u8; 1] = [1];
/// The bits of [`Ct::State`] for a packet that begins a connection, and for one that conntrack
/// finds invalid.
const NEW: u32 = 1 << 3;
const INVALID: u32 = 1;
/// The bit of [`Ct::Status`] for a connection with DNAT.
const IPS_DST_NAT: u32 = 1 << 5;

const RESET_PORTS: &str = "reset_ports";
/// How long a client's port stays in the set `reset_ports` after the client has reset a handshake.
/// The client repeats its SYN within this time.
const RESET_PORT_LIFETIME: Duration = Duration::from_secs(10);

/// The longest time between two packets of a client that waits for an acknowledgement: TCP's
/// longest retransmission timeout on Linux.
pub(super) const LONGEST_RETRANSMISSION: Duration = Duration::from_secs(120);
/// The size of the nftables sets `unknown4` and `unknown6`, which have the connections whose
/// packets have fitted no conntrack entry. A stranger can fill them, and the forwarder reads them
/// twice a second. The kernel frees the places of expired elements only once a second.
const MAX_UNKNOWN: u32 = 2048;
/// The size of the nftables sets `lost4` and `lost6`, which have the connections that no node has
/// and that get a reset. It is more than `MAX_UNKNOWN` for each second of
/// [`LONGEST_RETRANSMISSION`].
const MAX_LOST: u32 = 1 << 18;

/// The priority of the NAT chains. Only the first DNAT and the first SNAT of a connection count, so
/// this is the earliest priority that the kernel allows. Masquerading has 100.
const FIRST_NAT: i32 = -199;
/// A chain priority that runs after conntrack, and before the host's firewall.
const AFTER_CONNTRACK: i32 = -150;

/// How many routers a path check may pass between two nodes, and still be recognized by its TTL.
const MAX_HOPS: u8 = 7;

/// Builds the batch that replaces the forwarder's NAT rules in the nftables table `table`. Existing
/// connections are not affected. `nft list table inet NAME` shows the rules.
pub(super) fn build_nat_table(table: &TableName, frontends: &[Frontend]) -> NftBatch {
    let mut batch = NftBatch::rewrite_of_rules(
        FAMILY,
        table,
        "forward = kernel: NAT from the VIPs to the backends",
    );
    for (name, hook, comment) in [
        (
            "to_backend",
            PREROUTING,
            "DNAT: new connections get the backends in turn",
        ),
        (
            "to_backend_from_here",
            OUTPUT,
            "DNAT for clients on the holder",
        ),
        (
            "from_vip",
            POSTROUTING,
            "SNAT to the VIP, so that replies reach whichever node holds it",
        ),
    ] {
        batch.add_base_chain(name, "nat", &batch.hook(hook, FIRST_NAT), comment);
    }
    batch.add_filter_chain(
        "track",
        PREROUTING,
        AFTER_CONNTRACK,
        "finds unknown and ending connections",
    );
    batch.add_filter_chain(
        "track_from_here",
        OUTPUT,
        AFTER_CONNTRACK,
        "finds ending connections",
    );
    batch.add_filter_chain(
        "unknown",
        INPUT,
        AFTER_CONNTRACK,
        "no reset while a conntrack entry is missing",
    );
    batch.add_filter_chain(
        "own_icmp",
        OUTPUT,
        0,
        "clients must not be redirected to a backend",
    );
    batch.add_chain("unmatched", "packets without a conntrack entry");
    batch.add_chain(
        "too_early",
        "packets of a backend's older connection with the same source port",
    );
    batch.add_chain(
        "port_in_use",
        "an empty ACK passes without its numbers: the client then tries again",
    );
    batch.add_chain(
        "reopened",
        "a backend accepts a new connection on the conntrack entry of an earlier one",
    );
    batch.add_chain("ending", "packets with FIN or RST");
    batch.add_chain(
        "own_ending",
        "the conntrack mark records which sides have ended a forwarded connection",
    );
    batch.add_dynamic_set(RESET_PORTS, (TYPE_PORT, 2), None);
    add_unknown_and_ending_flow_rules(&mut batch);
    for version in IpVersion::ALL {
        // Add the service rules only for an IP version that has a frontend, because each rule costs
        // time for all packets, also those that it doesn't match.
        if add_sets_if_version_has_frontend(&mut batch, version, frontends) {
            add_rules_shared_by_services(&mut batch, version);
        }
        let icmp = version.match_inet_packet().protocol_is(version.icmp);
        batch.add_rule(
            "own_icmp",
            &icmp
                .bytes_are(Header::Transport, 0, &[version.redirect])
                .drop(),
        );
    }
    add_lost_connection_signal_rules(&mut batch, table);
    for frontend in frontends {
        add_frontend_dnat_rules(&mut batch, frontend);
    }
    batch
}

/// The packet mark of the datagram with which the forwarder takes a connection out of the nftables
/// set `unknown`, which has connections without a conntrack entry. With `is_lost` the datagram also
/// puts it into the set `lost`, so that its next packet gets a reset.
pub(super) fn lost_connection_signal_mark(table: &TableName, is_lost: bool) -> u32 {
    u32::from_be_bytes(table.hash_of_family_and_name(FAMILY)) ^ u32::from(is_lost)
}

/// Adds the rules that update the nftables sets `unknown` and `lost` when the forwarder sends a
/// datagram with a [`lost_connection_signal_mark`]. Other users can't forge one, because setting a
/// mark needs privileges.
fn add_lost_connection_signal_rules(batch: &mut NftBatch, table: &TableName) {
    let marked = |rule: NftRule, is_lost| {
        rule.meta_is(
            Meta::Mark,
            &lost_connection_signal_mark(table, is_lost).to_ne_bytes(),
        )
    };
    batch.add_chain(
        "verdict",
        "chinthe has looked for an unknown connection on all nodes",
    );
    for version in IpVersion::ALL {
        let datagram = version.match_inet_packet().only_udp();
        for (rule, set, lifetime) in [
            (
                marked(datagram.clone(), true),
                "lost",
                LONGEST_RETRANSMISSION,
            ),
            // Let the element expire, because rules can delete one only from Linux 5.4 on.
            (datagram, "unknown", Duration::from_millis(20)),
        ] {
            let update = version
                .load_connection(rule)
                .add_or_renew_in_set(&version.name_with_version_suffix(set), lifetime);
            batch.add_rule("verdict", &update);
        }
    }
    batch.add_rule("verdict", &NftRule::new().drop());
    let comment = "chinthe updates sets with packets, because transactions disturb other programs";
    batch.add_filter_chain("verdicts", OUTPUT, FIRST, comment);
    for is_lost in [false, true] {
        batch.add_rule("verdicts", &marked(NftRule::new(), is_lost).jump("verdict"));
    }
}

/// Adds the rules that forward path checks of this node's own addresses, so that other nodes can
/// test its forward chains before it holds a VIP. They apply only on the VIPs' `interfaces`. A
/// stranger can imitate a check, so no handshake can complete.
pub(super) fn add_node_path_check_rules(
    batch: &mut NftBatch,
    frontends: &[Frontend],
    interfaces: &BTreeSet<String>,
) {
    batch.add_chain(
        "node_check",
        "DNAT for a path check of this node's own address",
    );
    let is_marked = |rule: NftRule| {
        rule.load_ct(Ct::Mark, 0)
            .has_all(&NODE_CHECK.to_ne_bytes())
            .ct_has(Ct::Status, IPS_DST_NAT)
    };
    let is_check = |version: IpVersion, rule| {
        let ports = path_check::PORTS;
        let near = version.load_ttl(rule).within(
            &[path_check::HOP_LIMIT - MAX_HOPS],
            &[path_check::HOP_LIMIT],
        );
        near.load(Header::Transport, 0, 2, 0)
            .within(&ports.start().to_be_bytes(), &ports.end().to_be_bytes())
    };
    let mut ports = BTreeSet::new();
    for frontend in frontends {
        let address = frontend.address;
        let version = IpVersion::of(address.ip());
        let turns = round_robin_map_elements(
            frontend
                .backends_of_same_ip_version()
                .take(CHECKED_BACKENDS),
        );
        if !turns.is_empty() && ports.insert((address.is_ipv4(), address.port())) {
            let backends = batch.add_anonymous_map(
                MapKeyType::Number,
                version.address_and_port_key_type(),
                &turns,
            );
            let to_port = match_tcp_packet(version)
                .destination_port_is(address.port())
                .set_ct_mark_bits(NODE_CHECK);
            let backend = to_port
                .load_round_robin_counter(turns.len() as u32)
                .look_up_in_anonymous_map(backends, 0);
            batch.add_rule("node_check", &backend.dnat(version));
        }
    }
    for version in IpVersion::ALL {
        for name in interfaces {
            let syn = version
                .match_inet_packet()
                .only_first_syn()
                .meta_is(Meta::InputInterface, &padded_interface_name(name));
            let to_node = version
                .load_destination(is_check(version, syn))
                .not_in_set(&version.name_with_version_suffix("vips"));
            batch.add_rule(
                "to_backend",
                &to_node.only_to_this_host().jump("node_check"),
            );
        }
        let source = is_marked(is_check(version, match_tcp_packet(version)))
            .load_ct(version.original_destination, 0);
        batch.add_rule("from_vip", &source.snat(version, false));
    }
    // Conntrack has seen the ACK before any chain, so the entry's state doesn't show the handshake.
    let later = is_marked(NftRule::new()).only_tcp_without_syn_or_rst();
    batch.add_rule(
        "track",
        &later
            .drop()
            .with_comment("a path check ends before the handshake does"),
    );
}

/// The elements of an nftables map from each value of a round-robin counter to its backend.
fn round_robin_map_elements(backends: impl Iterator<Item = SocketAddr>) -> Vec<Attributes> {
    (0u32..)
        .zip(backends)
        .map(|(turn, backend)| map_element(&turn.to_ne_bytes(), &encode_address_and_port(backend)))
        .collect()
}

/// The rules that some kernels refuse, to be added after those of [`build_nat_table`].
///
/// * Without the first batch, a client whose source port the backend still uses waits until that
///   port is free. Some kernels forbid these rules in a user namespace.
/// * Without the second one, a client whose connection no node has gets no reset.
pub(super) fn build_rules_some_kernels_refuse(table: &TableName) -> [NftBatch; 2] {
    let mut port_in_use = NftBatch::new(FAMILY, table);
    let mut resets = port_in_use.clone();
    for version in IpVersion::ALL {
        for length in TCP_HEADERS {
            let ack = match_tcp_packet(version).bytes_are(
                Header::Transport,
                TCP_DATA_OFFSET,
                &[length << 2, ACK],
            );
            let mut rule = only_with_dnat_from_frontend(
                version,
                version.payload_length_is(ack, length.into()),
            );
            // Overwrite the sequence number, the acknowledgement number and the options with zeros,
            // so that the packet reveals nothing about the backend's older connection.
            for offset in (4..12).chain(20..length.into()).step_by(4) {
                rule = rule.load_bytes(&[0; 4]).store_with_checksum(
                    Header::Transport,
                    offset,
                    4,
                    TCP_CHECKSUM,
                );
            }
            port_in_use.add_rule("port_in_use", &rule.accept());
        }
        let lost = version
            .load_connection(match_tcp_packet(version))
            .in_set(&version.name_with_version_suffix("lost"));
        resets.add_rule(
            "unmatched",
            &lost.reject().with_comment("no node has this connection"),
        );
    }
    [port_in_use, resets]
}

/// Adds the nftables sets of an IP version. Returns whether that version has a frontend.
fn add_sets_if_version_has_frontend(
    batch: &mut NftBatch,
    version: IpVersion,
    frontends: &[Frontend],
) -> bool {
    let listening: BTreeSet<_> = frontends.iter().map(|frontend| frontend.address).collect();
    let backends = frontends
        .iter()
        .flat_map(|frontend| &frontend.all_backends)
        .copied()
        .collect();
    for (name, addresses) in [("frontends", &listening), ("backends", &backends)] {
        let addresses = addresses
            .iter()
            .filter(|address| version.is_version_of(address.ip()));
        let elements = addresses.map(|address| set_element(&encode_address_and_port(*address)));
        batch.add_non_expiring_set(
            &version.name_with_version_suffix(name),
            version.address_and_port_key_type(),
            elements,
        );
    }
    let vips: BTreeSet<_> = listening
        .iter()
        .map(SocketAddr::ip)
        .filter(|vip| version.is_version_of(*vip))
        .collect();
    batch.add_non_expiring_set(
        &version.name_with_version_suffix("vips"),
        version.address,
        version.address_set_elements(vips.iter().copied()),
    );
    batch.add_dynamic_set(
        &version.name_with_version_suffix("unknown"),
        version.connection_key_type(),
        Some(MAX_UNKNOWN),
    );
    batch.add_dynamic_set(
        &version.name_with_version_suffix("lost"),
        version.connection_key_type(),
        Some(MAX_LOST),
    );
    !vips.is_empty()
}

/// Adds the DNAT rules that send a frontend's new connections to its backends in turn. Without a
/// backend there is no DNAT, so the kernel refuses the clients.
fn add_frontend_dnat_rules(batch: &mut NftBatch, frontend: &Frontend) {
    let address = frontend.address;
    let version = IpVersion::of(address.ip());
    let to = version.match_inet_packet().only_syn().bytes_are(
        Header::Network,
        version.destination_offset,
        &octets(address.ip()),
    );
    // A node without the VIP may be a router on the way to its holder, for example for its containers.
    let to = to.destination_port_is(address.port()).only_to_this_host();
    let turns = round_robin_map_elements(frontend.backends_of_same_ip_version());
    // A former holder's check can arrive with a TTL of the ring. Clients begin with 64, 128 or 255.
    let path_check = version
        .load_ttl(to.clone())
        .within(&[129], &[path_check::HOP_LIMIT_TO_NEXT]);
    let rules = [
        (
            "to_backend",
            path_check.with_comment(
                "path checks have a counter of their own, to keep the clients' order",
            ),
        ),
        (
            "to_backend",
            to.clone()
                .with_comment("ct event: only ASSURED and DESTROY; numgen mod 1 is a constant"),
        ),
        // A former holder still has the address, but sends its own clients and path checks to the holder.
        (
            "to_backend_from_here",
            version
                .load_ttl(to.meta_is(Meta::OutputInterface, &padded_interface_name("lo")))
                .outside(&[path_check::HOP_LIMIT], &[path_check::HOP_LIMIT_TO_NEXT]),
        ),
    ];
    for (chain, rule) in rules {
        if !turns.is_empty() {
            let backends = batch.add_anonymous_map(
                MapKeyType::Number,
                version.address_and_port_key_type(),
                &turns,
            );
            let rule = rule.limit_conntrack_events(IPCT_ASSURED | IPCT_DESTROY);
            let backend = rule
                .load_round_robin_counter(turns.len() as u32)
                .look_up_in_anonymous_map(backends, 0);
            batch.add_rule(chain, &backend.dnat(version));
        } else if frontend.has_unchecked {
            batch.add_rule(
                chain,
                &rule
                    .drop()
                    .with_comment("the client repeats its SYN until a backend is checked"),
            );
        }
    }
}

fn match_tcp_packet(version: IpVersion) -> NftRule {
    version.match_inet_packet().only_tcp()
}

/// Adds the rules that detect unknown and ending connections. They are the same for both IP
/// versions, because they compare no addresses.
fn add_unknown_and_ending_flow_rules(batch: &mut NftBatch) {
    let flags = |rule: NftRule| rule.only_tcp().load_tcp_flags();
    let with = |any: u8| flags(NftRule::new()).has_any(&[any]);
    let from = |side: &[u8], rule: NftRule| rule.ct_is(Ct::Direction, side);
    let early = |rule: NftRule| {
        rule.load_ct(Ct::Status, 0)
            .has_none(&IPS_ASSURED.to_ne_bytes())
    };
    let too_early = flags(from(&FROM_BACKEND, early(NftRule::new()))).has_none(&[SYN]);
    // A client's data on an entry whose handshake is not complete counts as unmatched. That happens
    // when a forged SYN has replaced the connection's real entry.
    let misplaced = flags(from(&FROM_CLIENT, early(NftRule::new()))).has_none(&[SYN | RST]);
    let reopened = from(&FROM_BACKEND, with(SYN)).ct_has(Ct::Status, IPS_ASSURED);
    let ending = with(FIN | RST).jump("ending");
    let established = flags(NftRule::new())
        .has_none(&[FIN | SYN | RST])
        .load_ct(Ct::Status, 0)
        .has_all(&(IPS_ASSURED | IPS_SEEN_REPLY).to_ne_bytes())
        .load_ct(Ct::Mark, 0)
        .has_none(&ONLY_NODE_CHECK.to_ne_bytes())
        .accept()
        .with_comment("no later rule concerns the data of an established connection");
    batch.add_rule("track_from_here", &ending);
    batch.add_rules(
        "track",
        &[
            established,
            only_new_or_invalid(NftRule::new()).jump("unmatched"),
            misplaced.jump("unmatched"),
            too_early.jump("too_early"),
            reopened.jump("reopened"),
            ending,
        ],
    );
    batch.add_rule("too_early", &NftRule::new().jump("port_in_use"));
    batch.add_rule(
        "unmatched",
        &with(SYN).load_tcp_flags().has_none(&[ACK]).accept(),
    );
    let early_reset = from(&FROM_CLIENT, early(with(RST)));
    let both_ended = NftRule::new()
        .ct_has(Ct::Mark, CLIENT_ENDED)
        .ct_has(Ct::Mark, BACKEND_ENDED);
    let rules = [
        // Remember the port of a client that resets its handshake, so that its next SYN gets
        // another SNAT port. The backend may have the first one in TIME_WAIT from an earlier
        // holder, or in use by a connection whose entry is missing. It then answers the SYN with an
        // ACK, to which the client replies with a reset and a new SYN.
        early_reset
            .clone()
            .load(Header::Transport, 0, 2, 0)
            .add_or_renew_in_set(RESET_PORTS, RESET_PORT_LIFETIME)
            .with_comment("the backend still uses this source port"),
        early_reset
            .load_tcp_flags()
            .has_none(&[ACK])
            .drop()
            .with_comment("it would end the other connection with this source port"),
        from(&FROM_CLIENT, with(RST))
            .limit_conntrack_events(IPCT_ASSURED | IPCT_DESTROY | IPCT_PROTOINFO)
            .with_comment(
                "ct event: also PROTOINFO, which shows whether conntrack has accepted this reset",
            ),
        from(&FROM_BACKEND, with(RST)).set_ct_mark_bits(ENDED),
        from(&FROM_CLIENT, NftRule::new()).set_ct_mark_bits(CLIENT_ENDED),
        from(&FROM_BACKEND, NftRule::new()).set_ct_mark_bits(BACKEND_ENDED),
        both_ended
            .limit_conntrack_events(IPCT_MARK)
            .with_comment("ct event: only MARK; numgen mod 1 is a constant"),
    ];
    batch.add_rules("own_ending", &rules);
}

/// Adds the rules that are the same for all services of one IP version.
fn add_rules_shared_by_services(batch: &mut NftBatch, version: IpVersion) {
    let [frontends, backends, vips] =
        ["frontends", "backends", "vips"].map(|set| version.name_with_version_suffix(set));
    let packet = || match_tcp_packet(version);
    // Append the set lookup after the rule's other comparisons, which are cheaper.
    let to = |set: &str, rule| version.load_destination_and_port(rule, 0).in_set(set);
    let from_vip = |rule: NftRule, is_random| {
        // Apply SNAT only after the forwarder's own DNAT, not to a connection that another program
        // has sent to the backend. With these two conditions in the other order, nft(8) could not
        // read its own listing.
        let to_backend = only_with_dnat_from_frontend(version, to(&backends, rule));
        to_backend
            .load_ct(version.original_destination, 0)
            .snat(version, is_random)
    };
    // Match a backend's packets to a VIP that fit no conntrack entry. The proxy and the health
    // checks use the same backends, but their replies go to the node's own address.
    let stray = version.load_source_and_port(only_new_or_invalid(packet()), 0);
    let stray = version
        .load_destination(stray.in_set(&backends))
        .in_set(&vips);
    let stray = stray
        .load(Header::Transport, 2, 2, 0)
        .at_least(&FIRST_SOURCE_PORT.to_be_bytes());
    let continues = to(&frontends, packet().load_tcp_flags().has_none(&[SYN]));
    let was_reset = packet()
        .load(Header::Transport, 0, 2, 0)
        .in_set(RESET_PORTS);
    let bare_reset = packet()
        .load_tcp_flags()
        .has_any(&[RST])
        .load_tcp_flags()
        .has_none(&[ACK]);
    let own_reset = version.load_source(to(&backends, bare_reset)).in_set(&vips);
    let ending = [
        own_reset
            .drop()
            .with_comment("a path check has got the port of a connection whose entry is missing"),
        only_with_dnat_from_frontend(version, packet()).jump("own_ending"),
    ];
    batch.add_rules("ending", &ending);
    // After a backend's reset, conntrack uses the same entry for the client's next connection from
    // that port. With the old mark, events and dumps would leave the new connection out.
    let reopened = only_with_dnat_from_frontend(version, packet())
        .clear_ct_mark_bits(ENDED)
        .limit_conntrack_events(IPCT_DESTROY | IPCT_PROTOINFO)
        .with_comment("ct event: DESTROY and PROTOINFO, because the entry is ASSURED already");
    batch.add_rule("reopened", &reopened);
    // Drop all other packets of a backend before the handshake is complete. That includes the reset
    // of a backend that refuses the connection, so the client repeats its SYN and gets another
    // backend.
    batch.add_rule(
        "too_early",
        &only_with_dnat_from_frontend(version, packet()).drop(),
    );
    let unknown = [
        only_new_or_invalid(continues.clone())
            .drop()
            .with_comment("the replica is late, or conntrack has refused the packet"),
        stray
            .clone()
            .drop()
            .with_comment("the replica is late; the backend sends the packet again"),
    ];
    batch.add_rules("unknown", &unknown);
    let unmatched = [
        version
            .load_connection(continues.mark_as_unknown_connection())
            .add_or_renew_in_set(
                &version.name_with_version_suffix("unknown"),
                LONGEST_RETRANSMISSION,
            )
            .with_comment("the mark is for the ring: the former holder may have it"),
        stray
            .mark_as_unknown_connection()
            .with_comment("for the ring: the former holder may have it"),
    ];
    batch.add_rules("unmatched", &unmatched);
    let random_port =
        from_vip(was_reset, true).with_comment("the repeated SYN needs another source port");
    batch.add_rules("from_vip", &[random_port, from_vip(packet(), false)]);
}

/// Continues `rule` for a packet of a connection to a frontend that has passed DNAT.
fn only_with_dnat_from_frontend(version: IpVersion, rule: NftRule) -> NftRule {
    let original = rule.load_ct(version.original_destination, 0);
    let original = original.load_ct(Ct::DestinationPort, version.register_after_address());
    let to_frontend = original.in_set(&version.name_with_version_suffix("frontends"));
    to_frontend.ct_has(Ct::Status, IPS_DST_NAT)
}

/// Continues `rule` for a packet that belongs to no established conntrack entry: its state is new
/// or invalid.
fn only_new_or_invalid(rule: NftRule) -> NftRule {
    rule.ct_has(Ct::State, NEW | INVALID)
}

/// The connection of an element of `unknown4` or `unknown6`: the client's address and port, and
/// then those of the frontend.
pub(super) fn parse_connection_key(element: &[u8]) -> Option<super::ConnectionKey> {
    let (client, frontend) = element.split_at(element.len() / 2);
    Some(super::ConnectionKey {
        client: read_address_and_port(client)?,
        frontend: read_address_and_port(frontend)?,
    })
}
