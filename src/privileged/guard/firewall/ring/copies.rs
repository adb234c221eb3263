//! Sends a copy of a packet to the next node.
//!
//! The TTL counts the steps. It is in [`TTL_RANGE`], which no ordinary client's packet has:
//! operating systems begin with 64, 128 or 255. A stranger can choose any TTL, so it can only
//! shorten a packet's way: each node lowers a TTL that is above the one of a full circle.
//!
//! A node passes a packet on as a copy. The copies pass the host's output chains without conntrack,
//! so a firewall can drop them. The rules record whether copies are made, and whether any leave.
//!
//! The next node gets a copy on the VIP's interface, where its firewall may admit more than on the
//! interface of the original. So the rules record the interfaces on which the host's firewall
//! admits clients of a VIP, in the set `admitted`. From any other interface they pass on only TCP
//! segments whose source has a route through it.

use std::net::IpAddr;
use std::time::Duration;

use super::inputs::AddressesByNextNode;
use super::matches::{match_destination_in_set, only_from_unadmitted_interface};
use crate::netlink::nf_tables::NftBatch;
use crate::netlink::rule::{Header, Meta, NftRule};
use crate::netlink::{IpVersion, octets};
use chinthe_election::guard::Ring;
use chinthe_model::Mac;

/// The TTL of a packet that has made a full circle of the ring. A packet with n hops left has this
/// TTL plus n.
pub(super) const LAST_TTL: u8 = 136;
/// The lowest and the highest TTL that mark a packet as being passed from node to node in the ring.
/// The range begins below [`LAST_TTL`] because, if the route to the next node is missing, a copy
/// can take the default route, where routers decrement its TTL too. If it then looked like a
/// client's packet, it would circle forever.
pub(crate) const TTL_RANGE: ([u8; 1], [u8; 1]) =
    ([129], [initial_ttl_for_ring_hops(Ring::MAX_STEPS)]);

/// The TTL that the first node gives a packet which may be passed from node to node `steps` times.
/// Each hop lowers it by one.
pub(crate) const fn initial_ttl_for_ring_hops(steps: u8) -> u8 {
    LAST_TTL.saturating_add(steps)
}

/// Continues `rule` for a packet whose TTL shows that it is in the ring, and has not made a full
/// circle yet.
pub(super) fn only_with_ring_hops_left(version: IpVersion, rule: NftRule) -> NftRule {
    version.load_ttl(rule).within(&[LAST_TTL + 1], &TTL_RANGE.1)
}

/// Adds the chain `copy`, which sends a copy of the packet to the next node. The kernel subtracts
/// one from its TTL.
pub(super) fn add_copy_to_next_node_chain(
    batch: &mut NftBatch,
    version: IpVersion,
    rings: &AddressesByNextNode,
    lifetime: Duration,
) {
    batch.add_chain(
        "copy",
        "send a copy to the next node of the ring; the TTL counts the steps",
    );
    let broadcast = NftRule::new()
        .load_meta(Meta::PacketType, 0)
        .differs_from(&[libc::PACKET_HOST]);
    batch.add_rule(
        "copy",
        &broadcast
            .drop()
            .with_comment("each node would start a circle"),
    );
    let forged =
        only_from_unadmitted_interface(version, NftRule::new()).only_without_reverse_path();
    batch.add_rule(
        "copy",
        &forged
            .drop()
            .with_comment("a forged source from another network"),
    );
    for (number, (&(next, steps), addresses)) in rings.iter().enumerate() {
        let to_vip = || match_destination_in_set(version, &format!("ring{number}"));
        let from_client = version
            .load_ttl(to_vip())
            .outside(&TTL_RANGE.0, &[initial_ttl_for_ring_hops(steps)]);
        batch.add_rule(
            "copy",
            &version
                .set_ttl(from_client, initial_ttl_for_ring_hops(steps))
                .with_comment("one full circle at most"),
        );

        let interfaces = batch.add_interface_map(version, addresses.iter().copied());
        let interface = version.register_after_address();
        let counted = version
            .load_destination(to_vip())
            .add_or_renew_in_set("copied", lifetime);
        let hop = counted.load_bytes(&octets(synthetic_next_hop_address(addresses[0].0, next)));
        let hop = hop.load(
            Header::Network,
            version.destination_offset,
            version.address.1,
            interface,
        );
        let copy = hop
            .look_up_in_anonymous_map(interfaces, interface)
            .dup_to_neighbour(interface);
        batch.add_rule(
            "copy",
            &copy.with_comment(
                "the address stands for the next node's MAC address: see ip neighbour",
            ),
        );
    }
}

/// A made-up next-hop address for the machine with this MAC address, of the same IP version as
/// `vip`. The `dup` expression needs an IP address, and the machine may have none on the VIP's
/// network. The address is reserved (RFC 1112 section 4) or link-local (RFC 4291 appendix A), and
/// never appears in a packet.
pub(crate) fn synthetic_next_hop_address(
    vip: IpAddr,
    Mac([m0, m1, m2, m3, m4, m5]): Mac,
) -> IpAddr {
    match vip {
        IpAddr::V4(_) => [254, m0 ^ m3, m1 ^ m4, m2 ^ m5].into(),
        IpAddr::V6(_) => [
            0xfe,
            0x80,
            0,
            0,
            0,
            0,
            0,
            0,
            m0 ^ 2,
            m1,
            m2,
            0xff,
            0xfe,
            m3,
            m4,
            m5,
        ]
        .into(),
    }
}
