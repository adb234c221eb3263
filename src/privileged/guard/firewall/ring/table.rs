//! Puts each of the ring's tables together from its sets and chains.

use std::time::Duration;

use super::bridges::add_bridge_chains;
use super::closed_ports::add_holder_only_port_chains;
use super::copies::add_copy_to_next_node_chain;
use super::hiding::{add_hiding_chain, build_arp_hiding_table};
use super::inputs::{AddressesByNextNode, RingAddress, RingRuleInputs};
use super::matches::match_destination_in_set;
use super::path_checks::add_path_check_chains;
use super::resets::add_reset_suppression_chain;
use super::sorting::{add_base_chains, add_keep_or_pass_on_chains};
use crate::netlink::nf_tables::{
    Family, NftBatch, Operation, TYPE_INTERFACE_NAME, TYPE_MAC, TableName, set_element,
};
use crate::netlink::renewal::expire_rules_unless_renewed;
use crate::netlink::rule::padded_interface_name;
use crate::netlink::{Attributes, IpVersion, octets};
use chinthe_config::TUNNEL;

/// The lifetime of a table that only tests the kernel.
const EXAMPLE_LIFETIME: Duration = Duration::from_secs(1);

/// Builds the batch that writes the ring's table of a family, or removes it if it is not
/// needed. What changes often, such as `is_in_doubt`, is in sets, so that it needs no new rules.
pub(super) fn build_table(
    inputs: &RingRuleInputs,
    name: &TableName,
    family: Family,
    lifetime: Duration,
) -> NftBatch {
    if !inputs.needs_table(family) {
        return NftBatch::removal(family, name);
    }
    if family == Family::Arp {
        return build_arp_hiding_table(name, inputs, lifetime);
    }
    let version = IpVersion::ALL[usize::from(family == Family::Ipv6)];
    let rings = inputs.group_by_next_node(family);
    let comment = "the ring: packets of a VIP's connections go on to the node that has them";
    let mut batch = NftBatch::rewrite_of_rules(family, name, comment);
    expire_rules_unless_renewed(&mut batch, lifetime);
    add_ring_address_sets(
        &mut batch,
        version,
        &inputs.addresses_of_family(family).collect::<Vec<_>>(),
        &rings,
    );
    let macs = inputs.own_macs.iter().map(|mac| set_element(&mac.0));
    batch.add_non_expiring_set("own_macs", (TYPE_MAC, 6), macs);
    add_reset_suppression_chain(&mut batch, version);
    add_hiding_chain(&mut batch, version);
    if !inputs.is_reduced {
        add_holder_only_port_chains(&mut batch, version, inputs, lifetime);
        add_copy_to_next_node_chain(&mut batch, version, &rings, lifetime);
        add_path_check_chains(&mut batch, version);
        add_keep_or_pass_on_chains(&mut batch, version);
        add_base_chains(&mut batch, version, inputs.has_conntrack, lifetime);
        let proxied = match_destination_in_set(version, "moved")
            .only_tcp_with_ack_or_rst()
            .jump("classify")
            .with_comment("a new connection stays on this node");
        if inputs.has_conntrack && inputs.has_bridge {
            add_bridge_chains(&mut batch, version, proxied);
        } else {
            batch.add_rule("prerouting", &proxied);
        }
    }
    batch
}

fn add_ring_address_sets(
    batch: &mut NftBatch,
    version: IpVersion,
    addresses: &[&RingAddress],
    rings: &AddressesByNextNode,
) {
    let mut add = |name, has: fn(&RingAddress) -> bool| {
        let vips = version.address_set_elements(
            addresses
                .iter()
                .filter(|address| has(address))
                .map(|address| address.vip),
        );
        batch.add_non_expiring_set(name, version.address, vips);
    };
    add("moved", |_| true);
    add("passed_on", |address| address.ring.next.is_some());
    add("doubted", |address| address.ring.is_in_doubt);
    add("hidden", |address| address.is_hidden);
    add("closed", |address| address.is_closed);
    add("on_link", |address| {
        address.interface_name != padded_interface_name(TUNNEL)
    });
    let (kind, length) = version.address;
    let place = (kind << 6 | TYPE_INTERFACE_NAME, length + 16);
    batch.add_dynamic_set("admitted", place, None);
    let places = addresses
        .iter()
        .map(|address| set_element(&[&octets(address.vip)[..], &address.interface_name].concat()));
    batch.add_non_expiring_set("places", place, places);
    for set in ["sent", "copied"] {
        batch.add_dynamic_set(set, version.address, None);
    }
    for (number, addresses) in rings.values().enumerate() {
        let vips = version.address_set_elements(addresses.iter().map(|(vip, _)| *vip));
        batch.add_non_expiring_set(&format!("ring{number}"), version.address, vips);
    }
}

/// An IPv4 nftables table with all kinds of the ring's rules. It serves to probe the kernel's
/// features, and matches no packet.
pub(crate) fn example_ring_table(name: &TableName) -> NftBatch {
    build_table(
        &RingRuleInputs::example_with_all_rules(),
        name,
        Family::Ipv4,
        EXAMPLE_LIFETIME,
    )
}

/// Builds a batch that tests whether the kernel supports the ring's rules: it adds a table with all
/// kinds of them, and removes it in the same transaction.
pub(super) fn build_ring_rules_dry_run(family: Family) -> NftBatch {
    let name = TableName::new("chinthe_dry_run");
    let mut batch = build_table(
        &RingRuleInputs::example_with_all_rules(),
        &name,
        family,
        EXAMPLE_LIFETIME,
    );
    batch.add(Operation::RemoveTable, &Attributes::new());
    batch
}
