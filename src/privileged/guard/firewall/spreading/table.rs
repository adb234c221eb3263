//! The rules with which a node spreads the packets of a VIP with `active = "all"`: it changes their
//! MAC addresses.
//!
//! A hash of the client's address and port, or with `spread_by = "source"` of its address alone,
//! selects a bucket, and each bucket belongs to a node. All nodes have the same buckets and the
//! rules, so a takeover changes nothing here. A packet that was spread has a TTL of the
//! [ring](crate::guard::firewall::ring), and no node spreads it again.
//!
//! Any sender can choose such a TTL, so it counts only in a frame from a node's MAC address. From
//! another sender the packet is spread, but keeps its TTL. A new TTL would let a packet circle
//! forever while one node doesn't know the MAC address of another.
//!
//! The rules also send the datagrams of the [`spread_check`] back, and record those that come back.
//! Each VIP needs that check, because a planned move relies on it.
//! If the guard dies, the rules stop applying after some seconds.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use crate::guard::firewall::ring::{TTL_RANGE, initial_ttl_for_ring_hops};
use crate::netlink::nf_tables::{
    Family, INGRESS, MapKeyType, NftBatch, TYPE_MAC, TableName, map_element, set_element,
    set_elements_dump_request,
};
use crate::netlink::renewal::expire_rules_unless_renewed;
use crate::netlink::rule::{Header, Meta, NftRule, SOURCE_PORT};
use crate::netlink::uapi::NFTA_HOOK_DEV;
use crate::netlink::{IpVersion, octets};
use chinthe_config::{ServedPorts, Transport};
use chinthe_election::guard::ConnectionShares;
use chinthe_model::Mac;
use chinthe_model::timing::LEASE_RENEWAL;
use chinthe_wire::spread_check;

const FAMILY: Family = Family::Netdev;
/// The priority of the spreading chains. They run after those of the fence.
const PRIORITY: i32 = 10;
/// The offset and the mask of the flag "more fragments" and the fragment offset in the IPv4 header.
/// Fragments are not spread, because only the first one has the ports.
const FRAGMENT: (u32, [u8; 2]) = (6, [0x3f, 0xff]);
/// The seed of the hash that selects a client's bucket. It is fixed, because all nodes have to
/// choose the same bucket.
const SEED: u32 = 7780;
/// How long an address stays in the set `reached` after a test datagram has come back: long enough
/// for the guard's next attempt of the spread check to find it.
const REACHED: Duration = LEASE_RENEWAL.saturating_add(Duration::from_millis(400));

/// The addresses and the interface of a VIP, and the nodes' shares of its clients, from which the
/// spreading rules are built. It has shares only with `active = "all"`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SpreadVip {
    pub(super) addresses: Vec<IpAddr>,
    pub(super) shares: ConnectionShares,
    pub(super) interface: VipInterface,
}

impl SpreadVip {
    fn addresses_of(&self, version: IpVersion) -> impl Iterator<Item = IpAddr> {
        self.addresses
            .iter()
            .copied()
            .filter(move |address| version.is_version_of(*address))
    }
}

/// The interface of a VIP.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct VipInterface {
    pub(super) index: u32,
    pub(super) name: String,
    pub(super) mac: Mac,
}

/// Builds the batch that replaces the nftables table that spreads the VIPs' clients over the nodes.
/// Its rules apply for `lifetime` unless a renewal follows.
pub(super) fn build_spreading_table(
    name: &TableName,
    vips: &[SpreadVip],
    nodes: &BTreeSet<Mac>,
    ports: &[ServedPorts],
    lifetime: Duration,
) -> NftBatch {
    let mut batch = NftBatch::replacement(
        FAMILY,
        name,
        "checks that the nodes can pass packets on; with active = all, gives each node its share",
    );
    expire_rules_unless_renewed(&mut batch, lifetime);
    if ports.is_empty() {
        let other = NftRule::new()
            .load_meta(Meta::IpProtocol, 0)
            .differs_from(&[Transport::Udp.number()])
            .accept()
            .with_comment("without shares, only the spread check needs the rules");
        batch.first_rules.insert(0, other);
    }
    for version in IpVersion::ALL {
        let elements =
            version.address_set_elements(vips.iter().flat_map(|vip| &vip.addresses).copied());
        batch.add_non_expiring_set(
            &version.name_with_version_suffix("vips"),
            version.address,
            elements,
        );
        batch.add_dynamic_set(
            &version.name_with_version_suffix("reached"),
            version.address_and_port_key_type(),
            None,
        );
    }
    if !ports.is_empty() {
        batch.add_non_expiring_set(
            "nodes",
            (TYPE_MAC, 6),
            nodes.iter().map(|mac| set_element(&mac.0)),
        );
    }
    let mut interfaces = BTreeMap::<&VipInterface, Vec<&SpreadVip>>::new();
    for vip in vips {
        interfaces.entry(&vip.interface).or_default().push(vip);
    }
    for (number, (link, vips)) in interfaces.into_iter().enumerate() {
        let ingress = format!("ingress{number}");
        let hook = batch
            .hook(INGRESS, PRIORITY)
            .name(NFTA_HOOK_DEV, &link.name);
        batch.add_base_chain(
            &ingress,
            "filter",
            &hook,
            "packets for a VIP, on its interface",
        );
        for version in IpVersion::ALL {
            let all = vips.iter().flat_map(|vip| vip.addresses_of(version));
            let addresses: Vec<_> = all.collect();
            if !addresses.is_empty() && !ports.is_empty() {
                add_client_spreading_rules(&mut batch, &ingress, version, link, &vips, ports);
            }
            add_spread_check_rules(&mut batch, &ingress, version, link, &addresses);
        }
    }
    batch
}

/// The requests that dump the address and the size of the test datagrams that have come back, one
/// for each IP version.
pub(super) fn spread_check_result_requests(name: &TableName) -> [Vec<u8>; 2] {
    IpVersion::ALL.map(|version| {
        set_elements_dump_request(FAMILY, name, &version.name_with_version_suffix("reached"))
    })
}

/// A rule that matches Ethernet frames of an IP version. It tests the interface type because nft(8)
/// otherwise can't read its own listing of a rule that changes MAC addresses.
fn match_ethernet_frame(version: IpVersion) -> NftRule {
    let ethernet = NftRule::new().meta_is(Meta::InputType, &libc::ARPHRD_ETHER.to_ne_bytes());
    ethernet.meta_is(Meta::EtherType, &version.ether_type)
}

fn add_client_spreading_rules(
    batch: &mut NftBatch,
    ingress: &str,
    version: IpVersion,
    link: &VipInterface,
    vips: &[&SpreadVip],
    ports: &[ServedPorts],
) {
    // Group the VIPs that have the same shares, so that they need only one rule. Usually that is
    // all of them.
    let mut groups = BTreeMap::<&ConnectionShares, Vec<IpAddr>>::new();
    for vip in vips
        .iter()
        .filter(|vip| vip.shares.nodes.iter().any(|mac| *mac != link.mac))
    {
        for address in vip.addresses_of(version) {
            groups.entry(&vip.shares).or_default().push(address);
        }
    }
    let by_port = version.name_with_version_suffix(&format!("{ingress}_ports"));
    let by_hash = version.name_with_version_suffix(&format!("{ingress}_nodes"));
    batch.add_chain(
        &by_hash,
        "a hash of the client selects a node's MAC address",
    );
    for (number, (shares, addresses)) in groups.iter().enumerate() {
        let set = format!("{by_hash}_{number}");
        batch.add_non_expiring_set(
            &set,
            version.address,
            version.address_set_elements(addresses.iter().copied()),
        );

        let to_node = format!("{set}_send");
        batch.add_chain(&to_node, "send the packet to that node");
        let unmarked = version
            .load_ttl(version.match_netdev_packet())
            .outside(&TTL_RANGE.0, &TTL_RANGE.1);
        let marked = version.set_ttl(unmarked, initial_ttl_for_ring_hops(shares.steps));
        batch.add_rule(
            &to_node,
            &marked.with_comment("the TTL marks the packet as spread"),
        );
        let departure = send_out_with_own_mac(
            batch,
            match_ethernet_frame(version),
            version,
            link,
            addresses,
        );
        batch.add_rule(&to_node, &departure);

        let buckets = shares.assign_hash_buckets();
        // The map has only the buckets of other nodes. A packet of this node's own bucket finds no
        // element, and stays here.
        let others = (0_u32..).zip(&buckets).filter(|(_, mac)| **mac != link.mac);
        let others: Vec<_> = others
            .map(|(bucket, mac)| map_element(&bucket.to_ne_bytes(), &mac.0))
            .collect();
        let nodes = batch.add_anonymous_map(MapKeyType::Number, (TYPE_MAC, 6), &others);
        let to_vip = version
            .load_destination(match_ethernet_frame(version))
            .in_set(&set);
        let (client, length) = if shares.is_by_source {
            (version.load_source(to_vip), version.address.1)
        } else {
            (
                version.load_source_and_port(to_vip, 0),
                version.address.1 + 4,
            )
        };
        let node = client
            .hash(length, buckets.len() as u32, SEED)
            .look_up_in_anonymous_map(nodes, 0);
        batch.add_rule(
            &by_hash,
            &node
                .write_loaded_bytes_to_packet(Header::Link, 0, 6)
                .jump(&to_node),
        );
    }

    batch.add_chain(&by_port, "only the ports of services are spread");
    let in_ring = version
        .load_ttl(match_ethernet_frame(version))
        .within(&TTL_RANGE.0, &TTL_RANGE.1);
    let from_node = in_ring.load(Header::Link, 6, 6, 0).in_set("nodes");
    batch.add_rule(
        &by_port,
        &from_node.accept().with_comment("a node has passed it on"),
    );
    for ports in ports
        .iter()
        .filter(|ports| version.is_version_of(ports.first.ip()))
    {
        let rule =
            only_with_transport_header(version.match_netdev_packet(), version, ports.transport);
        let rule = version.only_to_ports(rule, ports);
        batch.add_rule(&by_port, &rule.jump(&by_hash));
    }

    let to_vip = version
        .load_destination(version.match_netdev_packet())
        .in_set(&version.name_with_version_suffix("vips"));
    let mut from_client = to_vip.meta_is(Meta::PacketType, &[libc::PACKET_HOST]);
    if version.is_ipv4() {
        from_client = from_client
            .load(Header::Network, FRAGMENT.0, 2, 0)
            .has_none(&FRAGMENT.1);
    }
    batch.add_rule(
        ingress,
        &from_client
            .jump(&by_port)
            .with_comment("a fragment stays on this node"),
    );
}

/// Continues `rule` if the header of `transport` directly follows the IP header. That excludes IPv6
/// fragments.
fn only_with_transport_header(rule: NftRule, version: IpVersion, transport: Transport) -> NftRule {
    rule.bytes_are(
        Header::Network,
        version.protocol_offset,
        &[transport.number()],
    )
}

fn add_spread_check_rules(
    batch: &mut NftBatch,
    ingress: &str,
    version: IpVersion,
    link: &VipInterface,
    addresses: &[IpAddr],
) {
    let Some(foreign) = addresses
        .first()
        .map(|vip| octets(spread_check::foreign_address(*vip)))
    else {
        return;
    };
    let with_foreign_at = |offset| {
        let rule = version
            .match_netdev_packet()
            .bytes_are(Header::Network, offset, &foreign);
        only_with_transport_header(rule, version, Transport::Udp)
            .destination_port_is(spread_check::PORT)
    };
    let vips = version.name_with_version_suffix("vips");
    let length = version.address.1;

    let reply = version
        .load_destination(with_foreign_at(version.source_offset))
        .in_set(&vips);
    let reply = version
        .load_destination(reply)
        .load(
            Header::Transport,
            SOURCE_PORT,
            2,
            version.register_after_address(),
        )
        .add_or_renew_in_set(&version.name_with_version_suffix("reached"), REACHED);
    batch.add_rule(
        ingress,
        &reply
            .drop()
            .with_comment("spread check: the other node's frames reach this one"),
    );

    let request =
        with_foreign_at(version.destination_offset).meta_is(Meta::PacketType, &[libc::PACKET_HOST]);
    let request = version.load_source(request).in_set(&vips);
    // Swap the source and destination addresses. That leaves the checksums valid.
    let swapped = version.load_source(request).write_loaded_bytes_to_packet(
        Header::Network,
        version.destination_offset,
        length,
    );
    let swapped = swapped.load_bytes(&foreign).write_loaded_bytes_to_packet(
        Header::Network,
        version.source_offset,
        length,
    );
    let back = swapped
        .load(Header::Link, 6, 6, 0)
        .write_loaded_bytes_to_packet(Header::Link, 0, 6);
    let rule = send_out_with_own_mac(batch, back, version, link, addresses);
    batch.add_rule(
        ingress,
        &rule.with_comment("spread check: send it back with swapped addresses"),
    );
}

/// Completes `rule` so that it sends a packet for one of `addresses` out of the interface, with
/// this machine's MAC address as the source.
fn send_out_with_own_mac(
    batch: &mut NftBatch,
    rule: NftRule,
    version: IpVersion,
    link: &VipInterface,
    addresses: &[IpAddr],
) -> NftRule {
    let interfaces =
        batch.add_interface_map(version, addresses.iter().map(|vip| (*vip, link.index)));
    let from_here = rule
        .load_bytes(&link.mac.0)
        .write_loaded_bytes_to_packet(Header::Link, 6, 6);
    version
        .load_destination(from_here)
        .look_up_in_anonymous_map(interfaces, 0)
        .send_out_of_loaded_interface()
}
