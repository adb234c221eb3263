//! Decides whether a packet stays on this node or goes on to the next one.
//!
//! The rules keep no state about connections: they ask the kernel for the packet's socket. The
//! expression `socket` also finds listeners, so they use `tproxy`. It looks for the connection
//! first, then for a listener at an address of its choice, and fails unless the socket has
//! `IP_TRANSPARENT`. The proxy's sockets have that option, and so has the [decoy](tproxy_decoy_address), a
//! listener that gets no packet:
//!
//! | the packet belongs to | `tproxy` to an unused port | `tproxy` to the decoy |
//! |---|---|---|
//! | a connection of the proxy | succeeds | succeeds |
//! | a connection of another program | fails | fails |
//! | no connection | fails | succeeds |
//!
//! Packets for a listener of the proxy are passed on before conntrack. All others wait until after
//! DNAT: Docker's connections, for example, have no socket here.
//!
//! With `forward = "kernel"` the new holder knows all connections except those that began just
//! before the move. The forwarder's rules mark their packets, and the old holder forwards these
//! until the connection is replicated.
//!
//! Packets and copies still arrive for a moment after the addresses are gone. A node with
//! `ip_forward = 1` would send them back to the network, and an ICMP error or redirect to the
//! client. So the rules stay a little longer, and drop these packets.

use std::time::Duration;

use super::bridges::{accept_natted_connections, match_bridged_frame_for_other_host};
use super::copies::{LAST_TTL, TTL_RANGE, only_with_ring_hops_left};
use super::matches::{
    AFTER_CONNTRACK, AFTER_DNAT, AFTER_FIREWALL, BEFORE_CONNTRACK, load_destination_and_interface,
    match_destination_in_set, only_from_unadmitted_interface, only_not_from_loopback,
};
use crate::launcher::decoy::{UNUSED_PORT, tproxy_decoy_address};
use crate::netlink::IpVersion;
use crate::netlink::nf_tables::{INPUT, NftBatch, PREROUTING};
use crate::netlink::rule::{Header, Meta, NftRule, padded_interface_name};
use chinthe_wire::path_check;

/// How long an interface stays in the set `admitted` after the host's firewall has admitted a VIP's
/// client on it.
const ADMISSION_LIFETIME: Duration = Duration::from_secs(600);

/// Adds the ring's base chains, which hook into prerouting and input.
pub(super) fn add_base_chains(
    batch: &mut NftBatch,
    version: IpVersion,
    has_conntrack: bool,
    lifetime: Duration,
) {
    let in_ring = match_destination_in_set(version, "passed_on");
    let own_check = version.load_ttl(
        in_ring
            .clone()
            .meta_is(Meta::InputInterface, &padded_interface_name("lo")),
    );
    let own_check = own_check.within(&[path_check::HOP_LIMIT], &[path_check::HOP_LIMIT_TO_NEXT]);
    let too_big = (0..).zip(version.too_big).fold(
        in_ring.clone().protocol_is(version.icmp),
        |rule, (at, byte)| rule.bytes_are(Header::Transport, at, &[*byte]),
    );
    batch.add_filter_chain(
        "prerouting",
        PREROUTING,
        BEFORE_CONNTRACK,
        "before conntrack: proxied connections",
    );
    let crossing = match_bridged_frame_for_other_host()
        .accept()
        .with_comment("the frame only crosses a bridge of this node");
    let rules = [
        crossing.clone(),
        own_check.jump("own_check"),
        only_not_from_loopback(version.load_source(NftRule::new()).in_set("passed_on"))
            .jump("check_reply"),
        only_not_from_loopback(in_ring.clone().only_syn()).jump("returned_check"),
        only_not_from_loopback(in_ring.clone().only_udp()).jump("returned_check"),
        only_from_unadmitted_interface(version, too_big.clone())
            .accept()
            .with_comment("only for this node: its firewall may block this interface"),
        too_big
            .clone()
            .jump("share")
            .with_comment("'packet too big' can reach any node"),
    ];
    batch.add_rules("prerouting", &rules);

    batch.add_filter_chain(
        "forwarded",
        PREROUTING,
        AFTER_CONNTRACK,
        "connections of forward = kernel",
    );
    let unknown = match_destination_in_set(version, "moved")
        .only_marked_unknown_connection()
        .jump("unknown");
    batch.add_rules(
        "forwarded",
        &[
            crossing.clone(),
            unknown.with_comment("the table inet chinthe has set the mark"),
        ],
    );

    // Match only packets that arrive on the VIP's own interface, as those of the ring do. Packets
    // from other networks are left alone, because this node may be their router.
    let on_its_interface = load_destination_and_interface(version, NftRule::new()).in_set("places");
    let from_client = version
        .load_ttl(in_ring.clone())
        .outside(&TTL_RANGE.0, &TTL_RANGE.1);
    batch.add_filter_chain(
        "late",
        PREROUTING,
        AFTER_DNAT,
        "after DNAT: packets that no service has taken",
    );
    let rules = [
        crossing,
        only_with_ring_hops_left(version, on_its_interface.clone())
            .only_tcp_with_ack_or_rst()
            .jump("unclaimed"),
        on_its_interface
            .only_to_another_host()
            .drop()
            .with_comment("the VIP has just left: no ICMP error or redirect"),
        from_client
            .only_tcp_with_ack_or_rst()
            .only_to_this_host()
            .jump("unclaimed"),
    ];
    if has_conntrack {
        batch.add_rule("late", &accept_natted_connections());
    }
    batch.add_rules("late", &rules);

    batch.add_filter_chain(
        "input",
        INPUT,
        AFTER_FIREWALL,
        "records where the host's firewall admits clients",
    );
    for admitted in [in_ring.clone().only_syn(), too_big] {
        batch.add_rule(
            "input",
            &load_destination_and_interface(version, admitted)
                .add_or_renew_in_set("admitted", ADMISSION_LIFETIME),
        );
    }

    let sent = version
        .load_destination(version.load_ttl(in_ring).within(&TTL_RANGE.0, &TTL_RANGE.1))
        .add_or_renew_in_set("sent", lifetime);
    batch.add_rule(
        "postrouting",
        &sent.with_comment("shows that the firewall lets the copies out"),
    );
}

/// Adds the chains that decide whether a packet stays on this node or is passed on to the next node
/// of the ring.
pub(super) fn add_keep_or_pass_on_chains(batch: &mut NftBatch, version: IpVersion) {
    let is_back = |rule| {
        version
            .load_ttl(rule)
            .within(&TTL_RANGE.0, &[LAST_TTL])
            .with_comment("after a full circle")
    };
    let copy = NftRule::new().jump("copy");
    let pass_on = NftRule::new().jump("pass_on");
    let connection =
        NftRule::new().only_to_transparent_connection(version.family.into(), UNUSED_PORT);
    let keep = connection
        .jump("keep")
        .with_comment("tproxy only looks for a connection of the proxy");

    batch.add_chain(
        "pass_on",
        "copy to the next node and drop; without a next node, a client's packet stays",
    );
    batch.add_rules(
        "pass_on",
        &[
            copy.clone(),
            only_with_ring_hops_left(version, NftRule::new()).drop(),
        ],
    );

    batch.add_chain(
        "keep",
        "all but TIME_WAIT: the client may use that port again on another node",
    );
    let established = NftRule::new()
        .only_to_full_socket()
        .accept()
        .with_comment("an established connection");
    let half_open = NftRule::new()
        .only_to_socket_of_program()
        .accept()
        .with_comment("a half-open connection");
    batch.add_rules("keep", &[established.clone(), half_open]);

    batch.add_chain(
        "classify",
        "pass on the packets of proxied connections that this node doesn't have",
    );
    let doubted = is_back(match_destination_in_set(version, "doubted"))
        .drop()
        .with_comment("the ring has just changed: no reset yet");
    let listener = NftRule::new()
        .only_to_transparent_socket()
        .jump("pass_on")
        .with_comment("a listener of the proxy");
    batch.add_rules(
        "classify",
        &[
            keep.clone(),
            doubted,
            is_back(NftRule::new()).accept(),
            listener,
        ],
    );

    batch.add_chain(
        "share",
        "a packet that may be for any node stays, and the next one gets a copy",
    );
    let done = version
        .set_ttl(NftRule::new(), LAST_TTL)
        .accept()
        .with_comment("no second copy by the spare table");
    batch.add_rules("share", &[is_back(NftRule::new()).accept(), copy, done]);

    batch.add_chain(
        "unknown",
        "TCP repeats a packet that no node has a conntrack entry for",
    );
    batch.add_rules(
        "unknown",
        &[is_back(NftRule::new()).drop(), pass_on.clone()],
    );

    batch.add_chain(
        "unclaimed",
        "pass on the packets of connections that no program on this node has",
    );
    let to_decoy = NftRule::new()
        .only_tcp()
        .tproxy_to(tproxy_decoy_address(version));
    let rules = [
        keep,
        to_decoy
            .jump("pass_on")
            .with_comment("tproxy finds this listener only if there is no connection"),
        established,
        NftRule::new()
            .only_to_socket()
            .jump("share")
            .with_comment("half-open or in TIME_WAIT, which look alike"),
        pass_on,
    ];
    batch.add_rules("unclaimed", &rules);
}
