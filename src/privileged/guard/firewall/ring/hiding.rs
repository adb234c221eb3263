//! Hides a VIP that this node has without holding it.
//!
//! No other machine may learn that this node has an IPv4 address. So the kernel drops its ARP
//! replies for it, and its own ARP requests name another sender. It drops neighbour advertisements
//! for an IPv6 address, too.

use std::time::Duration;

use super::inputs::RingRuleInputs;
use super::matches::AFTER_FIREWALL;
use crate::netlink::IpVersion;
use crate::netlink::nf_tables::{Family, NftBatch, OUTPUT, TableName, map_element, set_element};
use crate::netlink::renewal::expire_rules_unless_renewed;
use crate::netlink::rule::{Header, Meta, NftRule, padded_interface_name};

/// The netfilter hook for ARP packets that this machine sends (`NF_ARP_OUT`).
const ARP_OUTPUT: u32 = 1;
/// Where an ARP packet has the sender's IP address (RFC 826).
const ARP_SENDER: u32 = 14;
const NEIGHBOUR_ADVERTISEMENT: [u8; 1] = [136];

/// Builds the table that hides the IPv4 addresses from ARP.
pub(super) fn build_arp_hiding_table(
    table: &TableName,
    inputs: &RingRuleInputs,
    lifetime: Duration,
) -> NftBatch {
    let draining = &inputs.draining;
    let mut batch = NftBatch::rewrite_of_rules(
        Family::Arp,
        table,
        "hides a VIP that this node has without holding it",
    );
    expire_rules_unless_renewed(&mut batch, lifetime);
    let address = IpVersion::IPV4.address;
    let vips = draining.iter().map(|(vip, _)| set_element(&vip.octets()));
    batch.add_non_expiring_set("draining", address, vips);
    let senders = draining
        .iter()
        .map(|(vip, sender)| map_element(&vip.octets(), &sender.octets()));
    batch.add_set("senders", address, Some(address));
    batch.add_elements("senders", senders);
    batch.add_filter_chain(
        "output",
        ARP_OUTPUT,
        0,
        "no ARP reply for the VIP, and no request from it",
    );
    let reply = NftRule::new().bytes_are(Header::Network, 6, &libc::ARPOP_REPLY.to_be_bytes());
    let sender = |rule: NftRule| rule.load(Header::Network, ARP_SENDER, 4, 0);
    batch.add_rule("output", &sender(reply).in_set("draining").drop());
    let request = if inputs.is_reduced {
        // Reduced rules can't rewrite the sender, so they drop the request. The kernel repeats it
        // with another sender when the VIP is gone.
        sender(NftRule::new()).in_set("draining").drop()
    } else {
        sender(NftRule::new())
            .look_up_in_named_map("senders")
            .write_loaded_bytes_to_packet(Header::Network, ARP_SENDER, 4)
    };
    batch.add_rule("output", &request);
    batch
}

/// Adds the chain that drops the echo replies and neighbour advertisements of a hidden VIP.
pub(super) fn add_hiding_chain(batch: &mut NftBatch, version: IpVersion) {
    batch.add_filter_chain(
        "output",
        OUTPUT,
        AFTER_FIREWALL,
        "hides a VIP that this node has without holding it",
    );
    let from_hidden = version
        .load_source(NftRule::new())
        .in_set("hidden")
        .protocol_is(version.icmp);
    let echo_reply = from_hidden
        .clone()
        .bytes_are(Header::Transport, 0, &[version.echo_reply]);
    let on_link = version.load_source(echo_reply).in_set("on_link");
    let to_network = on_link
        .load_meta(Meta::OutputInterface, 0)
        .differs_from(&padded_interface_name("lo"));
    batch.add_rule(
        "output",
        &to_network
            .drop()
            .with_comment("other nodes would take this one for a holder"),
    );
    if !version.is_ipv4() {
        let advertisement = from_hidden.bytes_are(Header::Transport, 0, &NEIGHBOUR_ADVERTISEMENT);
        batch.add_rule(
            "output",
            &advertisement
                .drop()
                .with_comment("only the holder answers for the VIP"),
        );
    }
}
