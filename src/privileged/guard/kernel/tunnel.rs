//! The netlink requests for the VXLAN tunnel (RFC 7348) between the nodes. Its interface carries
//! the VIPs with `announce = "route"`.
//!
//! A routing daemon announces the addresses of this interface. So a VIP that only has to receive
//! packets gets no address, but a local route. FRR also gets confused by one address on two
//! interfaces.

use std::net::{IpAddr, Ipv4Addr};

use rtnetlink::packet_core::{NLM_F_APPEND, NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE};
use rtnetlink::packet_route::address::AddressScope;
use rtnetlink::packet_route::link::{
    AfSpecInet, AfSpecUnspec, InetDevConf, InfoData, InfoKind, InfoVxlan, LinkAttribute, LinkFlags,
    LinkInfo, LinkMessage,
};
use rtnetlink::packet_route::neighbour::{NeighbourFlags, NeighbourMessage, NeighbourState};
use rtnetlink::packet_route::route::{RouteAttribute, RouteMessage, RouteScope, RouteType};
use rtnetlink::packet_route::{AddressFamily, RouteNetlinkMessage};

use super::batch::{address_message, host_prefix, neighbour_message, route_message};
use super::{ANY_ROUTE, RtnetlinkBatch};
use chinthe_config::TUNNEL;
use chinthe_model::Mac;
use chinthe_wire::{member_id, tunnel};

/// A placeholder address that the tunnel has while this node holds or drains a routed VIP. On an
/// interface without an address, the kernel's reverse path filter drops all packets. The tunnel's
/// IPv4 routes have it as their source, so they end with its lease. It is a /31, so that a routing
/// daemon's filter for host routes doesn't announce it.
pub(crate) const ANCHOR: IpAddr = IpAddr::V4(Ipv4Addr::new(169, 254, 77, 82));
const ANCHOR_PREFIX: u8 = 31;

const NETWORK_ID: u32 = 77;
const MTU: u32 = 1500;
/// The value of `rp_filter` for the tunnel: loose mode, because clients' packets arrive through the
/// tunnel while the route back to them uses another interface.
const LOOSE_REVERSE_PATH: i32 = 2;
const LOCAL_TABLE: u8 = 255;
/// The metric of the local route that the guard adds for a VIP. It distinguishes that route from
/// the one that the kernel adds with the VIP's address.
const LOCAL_METRIC: u32 = 9;

/// The MAC address of a node's tunnel interface. It is locally administered and derived from the
/// node's IP address, so every node can compute it.
pub(crate) fn tunnel_mac(node: IpAddr) -> Mac {
    let mut mac = [0x02; 6];
    mac[1..].copy_from_slice(&member_id(&node.to_string()).0.to_be_bytes()[..5]);
    Mac(mac)
}

/// Creates the tunnel interface for the node with this address. The interface is down until
/// [`bring_tunnel_up`].
pub(crate) fn create_tunnel_interface(batch: &mut RtnetlinkBatch, node: IpAddr) {
    let local = match node {
        IpAddr::V4(node) => InfoVxlan::Local(node),
        IpAddr::V6(node) => InfoVxlan::Local6(node),
    };
    let settings = vec![
        InfoVxlan::Id(NETWORK_ID),
        local,
        InfoVxlan::Port(tunnel::PORT),
        InfoVxlan::Learning(false),
    ];
    let message = link_message([
        LinkAttribute::Address(tunnel_mac(node).0.into()),
        LinkAttribute::Mtu(MTU),
        LinkAttribute::LinkInfo(vec![
            LinkInfo::Kind(InfoKind::Vxlan),
            LinkInfo::Data(InfoData::Vxlan(settings)),
        ]),
    ]);
    batch.push(
        ANY_ROUTE,
        RouteNetlinkMessage::NewLink(message),
        NLM_F_CREATE | NLM_F_EXCL,
        &[],
    );
}

/// Brings the tunnel interface up, with a loose reverse path filter.
pub(crate) fn bring_tunnel_up(batch: &mut RtnetlinkBatch) {
    let mut settings = InetDevConf::default();
    settings.rp_filter = LOOSE_REVERSE_PATH;
    let settings = vec![AfSpecUnspec::Inet(vec![AfSpecInet::DevConfRequest(
        settings,
    )])];
    let mut message = link_message([LinkAttribute::AfSpecUnspec(settings)]);
    message.header.flags = LinkFlags::Up;
    message.header.change_mask = LinkFlags::Up;
    batch.push(ANY_ROUTE, RouteNetlinkMessage::SetLink(message), 0, &[]);
}

pub(crate) fn remove_tunnel_interface(batch: &mut RtnetlinkBatch) {
    batch.push(
        ANY_ROUTE,
        RouteNetlinkMessage::DelLink(link_message([])),
        0,
        &[libc::ENODEV],
    );
}

fn link_message(attributes: impl IntoIterator<Item = LinkAttribute>) -> LinkMessage {
    let mut message = LinkMessage::default();
    message.attributes = std::iter::once(LinkAttribute::IfName(TUNNEL.into()))
        .chain(attributes)
        .collect();
    message
}

/// Adds the forwarding entries that send the frames for a peer's MAC address, and all broadcasts,
/// to that peer.
pub(crate) fn add_tunnel_peer(batch: &mut RtnetlinkBatch, interface: u32, peer: IpAddr) {
    for (mac, flag) in [
        (tunnel_mac(peer), NLM_F_REPLACE),
        (Mac::default(), NLM_F_APPEND),
    ] {
        let message = RouteNetlinkMessage::NewNeighbour(peer_fdb_message(interface, peer, mac));
        batch.push(ANY_ROUTE, message, NLM_F_CREATE | flag, &[libc::EEXIST]);
    }
}

pub(crate) fn remove_tunnel_peer(batch: &mut RtnetlinkBatch, interface: u32, peer: IpAddr) {
    for mac in [tunnel_mac(peer), Mac::default()] {
        let message = RouteNetlinkMessage::DelNeighbour(peer_fdb_message(interface, peer, mac));
        batch.push(ANY_ROUTE, message, 0, &[libc::ENOENT]);
    }
}

fn peer_fdb_message(interface: u32, peer: IpAddr, mac: Mac) -> NeighbourMessage {
    let mut message = neighbour_message(interface, peer, mac);
    message.header.family = AddressFamily::Bridge;
    message.header.state = NeighbourState::Permanent;
    message.header.flags = NeighbourFlags::Own;
    message
}

/// Adds the tunnel's placeholder address [`ANCHOR`] to its interface, or restarts the lifetime of
/// that address.
pub(crate) fn lease_tunnel_placeholder_address(batch: &mut RtnetlinkBatch, interface: u32) {
    let mut message = address_message(interface, ANCHOR, ANCHOR_PREFIX);
    message.header.scope = AddressScope::Link;
    batch.lease_address_by_message(message, ANCHOR);
}

/// Adds or renews a local route for a VIP, so that the kernel accepts its packets although no
/// interface has the address. An IPv4 route ends with the last address of `interface`.
pub(crate) fn add_local_route(
    batch: &mut RtnetlinkBatch,
    interface: u32,
    vip: IpAddr,
    source: Option<IpAddr>,
) {
    let mut message = local_route_message(interface, vip);
    message.attributes.extend(if vip.is_ipv4() {
        source.map(|source| RouteAttribute::PrefSource(source.into()))
    } else {
        Some(batch.route_lifetime())
    });
    batch.push(
        vip,
        RouteNetlinkMessage::NewRoute(message),
        NLM_F_CREATE | NLM_F_REPLACE,
        &[],
    );
}

/// Removes the local route that [`add_local_route`] has added.
pub(crate) fn remove_local_route(batch: &mut RtnetlinkBatch, interface: u32, vip: IpAddr) {
    batch.push(
        vip,
        RouteNetlinkMessage::DelRoute(local_route_message(interface, vip)),
        0,
        &[libc::ESRCH, libc::ENODEV],
    );
}

fn local_route_message(interface: u32, vip: IpAddr) -> RouteMessage {
    let mut message = route_message(interface, vip, host_prefix(vip));
    message.header.table = LOCAL_TABLE;
    message.header.kind = RouteType::Local;
    message.header.scope = RouteScope::Host;
    message
        .attributes
        .push(RouteAttribute::Priority(LOCAL_METRIC));
    message
}
