//! The firewall rules for [`SharedPort`]s: they give the proxy the clients of a VIP's port that
//! another program has at all addresses.
//!
//! The rules change no packet that arrives. So the host's firewall, the proxy and the rules of the
//! ring all see the VIP and its port. Without the proxy's listener the rules have no effect, so
//! those of a killed guard do no harm.

use crate::netlink::nf_tables::{Family, NftBatch, OUTPUT, PREROUTING, TableName};
use crate::netlink::rule::Header;
use crate::netlink::{IpVersion, octets};
use chinthe_config::{SharedPort, Transport};

/// A chain priority that runs before conntrack, and before the rules of the ring, which look for
/// the proxy's listener.
const PRIORITY: i32 = -320;

/// Builds the nftables table that diverts the clients of `ports` to the proxy's listeners. Each is
/// a VIP's port at which another program listens on all addresses.
pub(crate) fn build_shared_ports_table(name: &TableName, ports: &[SharedPort]) -> NftBatch {
    let mut batch = NftBatch::rewrite_of_rules(
        Family::Inet,
        name,
        "share_port: the proxy serves a VIP's port that another program listens on",
    );
    batch.add_filter_chain(
        "prerouting",
        PREROUTING,
        PRIORITY,
        "give the VIP's clients to the proxy's listener",
    );
    batch.add_filter_chain(
        "output",
        OUTPUT,
        PRIORITY,
        "the proxy's UDP replies get the VIP's port",
    );
    for port in ports {
        let vip = port.address;
        let listener = port.listener();
        let version = IpVersion::of(vip.ip());
        let with_vip_at = |offset| {
            let rule =
                version
                    .match_inet_packet()
                    .bytes_are(Header::Network, offset, &octets(vip.ip()));
            rule.protocol_is(port.transport.number())
        };
        // Match only if the VIP is a local address, because a node without the VIP may be a router
        // on the way to its holder.
        let to_vip = with_vip_at(version.destination_offset)
            .destination_port_is(vip.port())
            .only_to_this_host();
        batch.add_rule("prerouting", &to_vip.tproxy_to(listener).accept());
        // Only UDP replies need their source port rewritten. An accepted TCP connection already has
        // the VIP's port.
        if port.transport == Transport::Udp {
            let reply = with_vip_at(version.source_offset).bytes_are(
                Header::Transport,
                0,
                &listener.port().to_be_bytes(),
            );
            batch.add_rule("output", &reply.set_udp_source_port(vip.port()));
        }
    }
    batch
}
