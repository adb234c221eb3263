//! Lets this node check the path to a VIP whose address it has itself.
//!
//! A node in the ring would answer its own path checks, so the rules send these out. The kernel
//! would refuse the replies, because their source is one of its own addresses. They get in as
//! copies through the loopback interface, which firewalls admit. So the rules copy only packets
//! with the addresses and ports of a running check, as a stateful firewall would. Those are in the
//! set `checks`, which only packets of this host can fill.

use std::time::Duration;

use crate::netlink::nf_tables::{NftBatch, TYPE_PROTOCOL};
use crate::netlink::rule::{Header, Meta, NftRule};
use crate::netlink::{IpVersion, octets};
use chinthe_wire::{path_check, spread_check};

/// How long the ring's rules admit replies to a path check. The check waits for 0.4 s at most.
const CHECK_LIFETIME: Duration = Duration::from_secs(1);
/// The length of a UDP header in bytes.
const UDP_HEADER: u32 = 8;

/// Adds the chains that send this node's path checks out although it has the VIP's address itself,
/// and let their replies in.
pub(super) fn add_path_check_chains(batch: &mut NftBatch, version: IpVersion) {
    let (kind, length) = version.connection_key_type();
    let key = (kind << 6 | TYPE_PROTOCOL, length + 4);
    batch.add_dynamic_set("checks", key, None);
    // A key of the set `checks` has the address and port of the check's socket, then those of the
    // service, then the protocol. In a reply, source and destination are swapped.

    let reply = version.load_source_and_port(
        version.load_destination_and_port(NftRule::new(), 0),
        length / 8,
    );
    let with_protocol = |ends: NftRule| ends.load_meta(Meta::IpProtocol, length / 4);
    let deliver = |ends| {
        let running = with_protocol(ends).in_set("checks").only_to_this_host();
        version
            .load_destination(running)
            .dup_towards_loaded_address()
            .drop()
    };

    let with_ttl = |ttl| version.load_ttl(NftRule::new()).within(&[ttl], &[ttl]);
    let far_away = octets(spread_check::foreign_address(version.any_address()));
    batch.add_chain(
        "own_check",
        "this node's path check has to leave, although the VIP is a local address",
    );
    let rules = [
        // The kernel sends the ACK by itself if the daemon is late, or if the SYN-ACK arrives twice.
        // A change of the ring can lose the reset that follows, and the other node would keep the
        // connection until `keepalive` ends it.
        NftRule::new()
            .only_tcp_without_syn_or_rst()
            .drop()
            .with_comment("a path check ends before the handshake does"),
        with_protocol(version.load_connection(NftRule::new()))
            .add_or_renew_in_set("checks", CHECK_LIFETIME),
        with_ttl(path_check::HOP_LIMIT_TO_NEXT).jump("copy"),
        with_ttl(path_check::HOP_LIMIT)
            .load_bytes(&far_away)
            .dup_towards_loaded_address()
            .with_comment("along the default route"),
        NftRule::new().drop(),
    ];
    batch.add_rules("own_check", &rules);

    batch.add_chain(
        "check_reply",
        "a reply to a running check has a local source, so it enters through lo",
    );
    batch.add_rule("check_reply", &deliver(reply));

    // Admit only a SYN or the exact datagram of a UDP path check, so that a stranger who guesses a
    // check's port gets nothing else to the service. A SYN alone opens no connection, and the proxy
    // itself answers that datagram. The TTL has to be below that of a new check, or the copy would
    // be sent out again.
    let returned = version
        .load_ttl(NftRule::new())
        .outside(&[path_check::HOP_LIMIT], &[u8::MAX]);
    let udp_length = UDP_HEADER as u16 + path_check::QUESTION.len() as u16;
    let datagram = returned.clone().only_udp();
    let datagram = datagram.bytes_are(Header::Transport, 4, &udp_length.to_be_bytes());
    // Compare the payload in pieces, because one nftables comparison takes at most 16 bytes.
    let parts = (UDP_HEADER..)
        .step_by(16)
        .zip(path_check::QUESTION.chunks(16));
    let datagram = parts.fold(datagram, |rule, (offset, part)| {
        rule.bytes_are(Header::Transport, offset, part)
    });
    batch.add_chain(
        "returned_check",
        "the router has sent a running check back to this node",
    );
    for check in [returned.only_syn(), datagram] {
        batch.add_rule("returned_check", &deliver(version.load_connection(check)));
    }
}
