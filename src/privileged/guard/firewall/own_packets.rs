//! The firewall rules that keep the host's NAT away from the messages between the nodes.
//!
//! A router applies SNAT to all packets from its inner network, and so to its own messages. With
//! another source a message fails its authentication, and a beacon doesn't keep the fence open.
//! Without conntrack there is no NAT, but a stateful firewall may drop such packets. So the rules
//! turn conntrack off only for a destination whose messages they have seen changed. That costs one
//! message.

use std::time::Duration;

use crate::netlink::IpVersion;
use crate::netlink::nf_tables::{Family, NftBatch, OUTPUT, POSTROUTING, TableName};
use crate::netlink::rule::{Header, NftRule};
use chinthe_config::options::PEER_PORT;
use chinthe_wire::beacon;

const BEFORE_CONNTRACK: i32 = -310;
const AFTER_SNAT: i32 = 1000;
/// How long the nftables sets keep a source or destination after the last message. It is longer
/// than any advertisement interval.
const LIFETIME: Duration = Duration::from_secs(600);

/// Builds the nftables table that detects SNAT of the messages between the nodes, and then exempts
/// them from conntrack.
pub(crate) fn build_snat_exemption_table(name: &TableName) -> NftBatch {
    let mut batch = NftBatch::rewrite_of_rules(
        Family::Inet,
        name,
        "keeps the host's NAT away from the messages between the nodes",
    );
    // Match only messages that a program on this host has sent. A forwarded packet has no socket.
    let message = NftRule::new()
        .only_udp()
        .load(Header::Transport, 2, 2, 0)
        .within(&PEER_PORT.to_be_bytes(), &beacon::PORT.to_be_bytes())
        .only_to_socket_of_program();
    batch.add_chain("sent", "records the sources of the messages");
    batch.add_chain("translated", "finds messages with another source");
    // All packets of the host pass these hooks, so each has a single rule.
    for (name, hook, priority, target) in [
        ("output", OUTPUT, BEFORE_CONNTRACK, "sent"),
        ("postrouting", POSTROUTING, AFTER_SNAT, "translated"),
    ] {
        batch.add_filter_chain(name, hook, priority, "only the messages between the nodes");
        batch.add_rule(name, &message.clone().jump(target));
    }
    for version in IpVersion::ALL {
        let sources = version.name_with_version_suffix("sources");
        let changed = version.name_with_version_suffix("changed");
        batch.add_dynamic_set(&sources, version.address_and_port_key_type(), None);
        batch.add_dynamic_set(&changed, version.address, None);
        let message = version.match_inet_packet().only_udp();
        let source = version.load_source_and_port(message.clone(), 0);
        let record_change = |rule| {
            version
                .load_destination(rule)
                .add_or_renew_in_set(&changed, LIFETIME)
        };
        batch.add_rule(
            "sent",
            &source.clone().add_or_renew_in_set(&sources, LIFETIME),
        );
        batch.add_rule(
            "sent",
            &record_change(version.load_destination(message).in_set(&changed)).untracked(),
        );
        batch.add_rule("translated", &record_change(source.not_in_set(&sources)));
    }
    batch
}
