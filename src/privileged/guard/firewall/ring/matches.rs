//! The priorities of the ring's chains, and the conditions that several chains use.

use crate::netlink::IpVersion;
use crate::netlink::rule::{Meta, NftRule, padded_interface_name};

/// A chain priority that runs after the chains of firewalls.
pub(super) const AFTER_FIREWALL: i32 = 1000;
/// A chain priority that runs before conntrack, so that conntrack doesn't track connections that
/// belong to another node.
pub(super) const BEFORE_CONNTRACK: i32 = -310;
/// A chain priority that runs right after conntrack.
pub(super) const FIRST_AFTER_CONNTRACK: i32 = -195;
/// A chain priority that runs after the forwarder's rules have marked unknown packets, and before
/// they choose a backend.
pub(super) const AFTER_CONNTRACK: i32 = -140;
/// A chain priority that runs after the forwarder's rules have applied DNAT.
pub(super) const AFTER_DNAT: i32 = -90;

/// A rule that matches packets whose destination address is in `set`.
pub(super) fn match_destination_in_set(version: IpVersion, set: &str) -> NftRule {
    version.load_destination(NftRule::new()).in_set(set)
}

/// Continues `rule` for a packet from another machine, which has not arrived on `lo`.
pub(super) fn only_not_from_loopback(rule: NftRule) -> NftRule {
    rule.load_meta(Meta::InputInterface, 0)
        .differs_from(&padded_interface_name("lo"))
}

/// Loads the packet's destination address and input interface, as a key for the sets `places` and
/// `admitted`.
pub(super) fn load_destination_and_interface(version: IpVersion, rule: NftRule) -> NftRule {
    version
        .load_destination(rule)
        .load_meta(Meta::InputInterface, version.register_after_address())
}

/// Continues `rule` for a packet from an interface that the host's firewall may block: not the
/// VIP's own interface, and none on which the firewall has admitted a client of the VIP.
pub(super) fn only_from_unadmitted_interface(version: IpVersion, rule: NftRule) -> NftRule {
    let elsewhere =
        load_destination_and_interface(version, only_not_from_loopback(rule)).not_in_set("places");
    load_destination_and_interface(version, elsewhere).not_in_set("admitted")
}
