//! What lets the kernel accept the packets of a hidden VIP, although `ip address` doesn't list it.
//!
//! Scripts ask `ip address` whether a node is the holder. So a hidden VIP gets a local route. Linux
//! answers ARP for such a route, and an IPv4 route has no lifetime. Therefore each address of the VIP
//! has an *anchor*: a leased address on an interface that has no others. The kernel removes the routes
//! of that interface together with its last address, also if no process is left.
//!
//! Calico takes an address of the newest interface for that of the node, with any scope, unless
//! the interface's name begins with `lo`. An anchor can't be a loopback address instead: it is also the
//! source of the route to the next node, and the kernel sends nothing out by such a route.

use std::net::{IpAddr, Ipv4Addr};

use rtnetlink::packet_core::{NLM_F_CREATE, NLM_F_EXCL};
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::link::{
    InfoData, InfoKind, InfoVxlan, LinkAttribute, LinkInfo, LinkMessage,
};

use super::{ANY_ROUTE, Kernel, LOOPBACK, RtnetlinkBatch, tunnel};

/// The anchors are in 248.0.0.0/6, which is reserved (RFC 1112, section 4).
const NETWORK: u32 = 248 << 24;
const HOST_MASK: u32 = u32::MAX >> 6;
/// Linux demands a number of its own for each VXLAN interface.
const NETWORK_ID: u32 = 78_000;

/// The anchor of a VIP's address. It is the same in each guard, and doesn't resemble the address, so
/// that `grep` doesn't find it. IPv4 addresses have the same anchor only if just their first six bits differ.
pub(crate) fn anchor_of(address: IpAddr) -> IpAddr {
    let bits = match address {
        IpAddr::V4(address) => address.to_bits(),
        IpAddr::V6(address) => chinthe_wire::text_hash(&address.to_string()) as u32,
    };
    // An odd factor loses no bit.
    Ipv4Addr::from_bits(NETWORK | bits.wrapping_mul(0x9e37_79b1) & HOST_MASK).into()
}

/// The interface of the anchors. It stays down, so it sends nothing and opens no port. It is a VXLAN
/// interface only because the tunnel is one, too: some kernels have no dummy interfaces.
#[derive(Clone, Copy)]
pub(crate) struct AnchorInterface {
    pub(crate) instance: u8,
    pub(crate) index: u32,
}

impl AnchorInterface {
    /// Creates the interface, or finds that of an earlier guard. `None` if the kernel refuses it.
    pub(crate) async fn open(instance: u8, kernel: &Kernel) -> Option<Self> {
        let name = format!("lo-chinthe{instance}");
        let settings = vec![
            InfoVxlan::Id(NETWORK_ID + u32::from(instance)),
            InfoVxlan::Port(9),
        ];
        let mut message = LinkMessage::default();
        message.attributes = vec![
            LinkAttribute::IfName(name.clone()),
            LinkAttribute::LinkInfo(vec![
                LinkInfo::Kind(InfoKind::Vxlan),
                LinkInfo::Data(InfoData::Vxlan(settings)),
            ]),
        ];
        let mut batch = RtnetlinkBatch::default();
        let message = RouteNetlinkMessage::NewLink(message);
        batch.push(ANY_ROUTE, message, NLM_F_CREATE | NLM_F_EXCL, &[]);
        kernel.apply(batch).await;
        let index = kernel.link(&name).await.ok()??.index;
        Some(Self { instance, index })
    }

    pub(crate) async fn close(self, kernel: &Kernel) {
        let mut message = LinkMessage::default();
        message.header.index = self.index;
        let mut batch = RtnetlinkBatch::default();
        batch.push(ANY_ROUTE, RouteNetlinkMessage::DelLink(message), 0, &[]);
        kernel.apply(batch).await;
    }

    /// Adds the anchor and the local route of `address`, or renews them.
    pub(crate) fn lease(self, batch: &mut RtnetlinkBatch, address: IpAddr) {
        batch.lease_for_host(self.index, anchor_of(address), address);
        tunnel::add_local_route(batch, self.interface_of_route(address), address, None);
    }

    /// Undoes [`lease`](Self::lease). The caller then removes `address` from `lo`.
    pub(crate) fn release(self, batch: &mut RtnetlinkBatch, address: IpAddr) {
        // The kernel removes the routes with an IPv4 source, also those of other programs, only when that
        // address goes and no local route has it. So the address comes back for a moment, and goes last.
        if address.is_ipv4() {
            batch.lease_for_host(LOOPBACK, address, address);
        }
        tunnel::remove_local_route(batch, self.interface_of_route(address), address);
        batch.remove_address(self.index, anchor_of(address));
    }

    /// An IPv6 route has a lifetime of its own, and needs an interface that is up.
    fn interface_of_route(self, address: IpAddr) -> u32 {
        if address.is_ipv4() {
            self.index
        } else {
            LOOPBACK
        }
    }
}
