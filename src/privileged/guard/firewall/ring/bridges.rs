//! The rules for a node with a bridge, whose guests can be clients of a VIP.
//!
//! With `br_netfilter`, frames that only cross a bridge of the node pass these chains, and look
//! like its own. Only their destination MAC address shows the difference. They pass the host's
//! conntrack and NAT, too: see [`add_bridge_chains`].

use super::matches::FIRST_AFTER_CONNTRACK;
use crate::netlink::IpVersion;
use crate::netlink::nf_tables::{NftBatch, PREROUTING};
use crate::netlink::rule::{Ct, Header, Meta, NftRule};

/// The bits of [`Ct::Status`] for SNAT and DNAT.
const IPS_NAT_MASK: u32 = 0x30;

/// A rule that matches Ethernet frames for another machine, which only cross a bridge of this one.
pub(super) fn match_bridged_frame_for_other_host() -> NftRule {
    let ethernet = NftRule::new().meta_is(Meta::InputType, &libc::ARPHRD_ETHER.to_ne_bytes());
    ethernet.load(Header::Link, 0, 6, 0).not_in_set("own_macs")
}

/// A rule that keeps the packets of connections with NAT on this node, such as those of its
/// containers. Their sources are not translated yet, so no socket on any node fits them.
pub(super) fn accept_natted_connections() -> NftRule {
    let translated = NftRule::new().ct_has(Ct::Status, IPS_NAT_MASK);
    translated
        .accept()
        .with_comment("this node translates the connection")
}

/// Adds the chains for a bridge whose guests are clients of the VIP. Only a host that already uses
/// conntrack gets them, because they would switch it on. `proxied` is the rule for the proxy's
/// connections.
///
/// The replies of another node to a guest cross the bridge. A stateful firewall drops them unless
/// conntrack has also seen the guest's packets, so these are passed on only after conntrack. And
/// Docker's DNAT takes every frame for a local address, which a hidden VIP is.
pub(super) fn add_bridge_chains(batch: &mut NftBatch, version: IpVersion, proxied: NftRule) {
    batch.add_filter_chain(
        "tracked",
        PREROUTING,
        FIRST_AFTER_CONNTRACK,
        "after conntrack: proxied connections",
    );
    batch.add_rules(
        "tracked",
        &[
            match_bridged_frame_for_other_host().accept(),
            accept_natted_connections(),
            proxied,
        ],
    );
    let hook = batch.hook(PREROUTING, FIRST_AFTER_CONNTRACK);
    batch.add_base_chain(
        "guests",
        "nat",
        &hook,
        "no DNAT for frames that cross to the holder",
    );
    let to_holder = version
        .load_destination(match_bridged_frame_for_other_host())
        .in_set("hidden");
    batch.add_rule("guests", &to_holder.dnat_to_same_destination(version));
}
