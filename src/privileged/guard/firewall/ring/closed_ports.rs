//! Keeps new clients of a hidden VIP away from the programs that may serve only on the holder.
//!
//! Such clients run on the node or in its containers, or have a stale entry in their ARP cache.
//! The packets that [routing rules](crate::guard::kernel::routes_to_holder) send to the holder pass.

use std::time::Duration;

use super::bridges::match_bridged_frame_for_other_host;
use super::inputs::RingRuleInputs;
use super::matches::{
    AFTER_CONNTRACK, FIRST_AFTER_CONNTRACK, load_destination_and_interface,
    match_destination_in_set, only_not_from_loopback,
};
use crate::guard::firewall::own_clients;
use crate::netlink::IpVersion;
use crate::netlink::nf_tables::{NftBatch, OUTPUT, PREROUTING};
use crate::netlink::rule::{Meta, NftRule, SOURCE_PORT, padded_interface_name};
use chinthe_config::Transport;
use chinthe_wire::{path_check, spread_check};

/// Adds the chains that refuse new clients at all ports but the served ones. They run before DNAT,
/// so they also cover the published ports of containers.
pub(super) fn add_holder_only_port_chains(
    batch: &mut NftBatch,
    version: IpVersion,
    inputs: &RingRuleInputs,
    lifetime: Duration,
) {
    batch.add_chain("served", "the ports of services, and local_ports");
    for ports in inputs
        .served_ports
        .iter()
        .filter(|ports| version.is_version_of(ports.first.ip()))
    {
        let transport = NftRule::new().protocol_is(ports.transport.number());
        batch.add_rule(
            "served",
            &version.only_to_ports(transport.clone(), ports).accept(),
        );
        if ports.transport == Transport::Udp {
            let from_vip = version.load_source(transport).in_set("closed");
            let reply = from_vip.port_is_within(SOURCE_PORT, ports).accept();
            batch.add_rule(
                "served",
                &reply.with_comment("a reply to a client on this node"),
            );
        }
    }
    let datagram = version
        .load_destination(match_destination_in_set(version, "closed").only_udp())
        .in_set("on_link");
    let clients = [
        match_destination_in_set(version, "closed").only_first_syn(),
        datagram,
    ];
    let served = NftRule::new().jump("served");
    // The rules outlast the addresses by a moment, in which own clients reach the holder again.
    let local = NftRule::new().only_to_this_host();
    let refusals = [
        local.clone().only_tcp().reject(),
        local.reject_by_icmp(version),
    ];
    let stale = [
        version
            .load_destination(NftRule::new())
            .not_in_set("on_link"),
        load_destination_and_interface(version, NftRule::new()).in_set("places"),
    ];
    let stale = stale.map(|rule| {
        rule.drop()
            .with_comment("the next attempt reaches the holder")
    });
    let comment = "only the holder serves the other ports";
    batch.add_chain("closed", comment);
    // With `br_netfilter`, the replies of the spread check get here before their own rule.
    let check = NftRule::new()
        .only_udp()
        .destination_port_is(spread_check::PORT);
    batch.add_dynamic_set(own_clients::SET, version.address, None);
    let record = |rule: NftRule| {
        // A path check is no client.
        let of_client = version
            .load_ttl(rule.only_to_this_host())
            .outside(&[path_check::HOP_LIMIT], &[path_check::HOP_LIMIT_TO_NEXT]);
        version
            .load_destination(of_client)
            .add_or_renew_in_set(own_clients::SET, lifetime)
            .with_comment("clients that don't reach the holder limit the draining")
    };
    let on_link = version.load_destination(NftRule::new()).in_set("on_link");
    let of_guest = load_destination_and_interface(version, only_not_from_loopback(on_link))
        .not_in_set("places");
    batch.add_rules(
        "closed",
        &[
            match_bridged_frame_for_other_host().accept(),
            check.accept(),
            record(of_guest),
            served.clone(),
        ],
    );
    batch.add_rules("closed", &stale);
    batch.add_chain("own_closed", comment);
    let leaving = NftRule::new()
        .load_meta(Meta::OutputInterface, 0)
        .differs_from(&padded_interface_name("lo"));
    let rules = [
        leaving
            .clone()
            .accept()
            .with_comment("on its way to the holder"),
        record(NftRule::new().only_to_socket_of_program()),
        served,
    ];
    batch.add_rules("own_closed", &rules);
    for (base, hook, closed) in [
        ("clients", PREROUTING, "closed"),
        ("own_clients", OUTPUT, "own_closed"),
    ] {
        batch.add_rules(closed, &refusals);
        batch.add_filter_chain(base, hook, AFTER_CONNTRACK, "new clients of a hidden VIP");
        batch.add_rules(base, &clients.clone().map(|client| client.jump(closed)));
    }
    // Docker's DNAT takes every packet for a local address, which a hidden VIP is.
    if inputs.has_conntrack && version.is_ipv4() {
        let hook = batch.hook(OUTPUT, FIRST_AFTER_CONNTRACK);
        batch.add_base_chain(
            "to_holder",
            "nat",
            &hook,
            "no DNAT on the way to the holder",
        );
        let to_holder = version.load_destination(leaving).in_set("closed");
        batch.add_rule("to_holder", &to_holder.dnat_to_same_destination(version));
    }
}
