//! The routes of `vip.routes` in the kernel.
//!
//! They end with the VIP even if no process is left to remove them. An IPv4 route has the VIP as its source, so the kernel removes it
//! with the address. An IPv6 route has a lifetime, which the guard renews with the lease.

use std::net::{IpAddr, Ipv4Addr};

use rtnetlink::packet_route::route::{RouteAttribute, RouteMessage, RouteProtocol, RouteScope};

use super::Batch;
use super::batch::route_message;
use chinthe_config::Route;
use chinthe_core::VipId;

/// The key of a refused route in [`Refusals`](super::Refusals). No VIP has this address, so a route never costs a node its VIP.
pub(in crate::guard) const ANY_ROUTE: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);

/// The protocol number of these routes. It differs from that of the routes to the VIPs' subnets.
const PROTOCOL: RouteProtocol = RouteProtocol::Other(0xc8);
/// As the interface of a route that is removed, this matches each one.
const ANY_INTERFACE: u32 = 0;

/// The routes of all VIPs.
pub(in crate::guard) struct Routes {
    pub(in crate::guard) configured: Vec<(VipId, Route)>,
    /// Those of an earlier configuration.
    pub(in crate::guard) former: Vec<Route>,
}

impl Routes {
    /// Adds or renews the routes of a VIP that has these `addresses`.
    pub(in crate::guard) fn add(&self, vip: VipId, addresses: &[IpAddr], interface: u32, batch: &mut Batch) {
        for route in self.of(vip).filter(|route| addresses.contains(&route.source)) {
            let mut message = message(route, interface);
            message.attributes.extend(route.to.is_ipv6().then_some(batch.route_lifetime()));
            batch.add_route(*route, message);
        }
    }

    pub(in crate::guard) fn remove(&self, vip: VipId, batch: &mut Batch) {
        self.of(vip).for_each(|route| batch.remove_route(*route, message(route, ANY_INTERFACE)));
    }

    pub(in crate::guard) fn remove_former(&self, batch: &mut Batch) {
        self.former.iter().for_each(|route| batch.remove_route(*route, message(route, ANY_INTERFACE)));
    }

    fn of(&self, vip: VipId) -> impl Iterator<Item = &Route> {
        self.configured.iter().filter(move |(id, _)| *id == vip).map(|(_, route)| route)
    }
}

fn message(route: &Route, interface: u32) -> RouteMessage {
    let mut message = route_message(interface, route.to, route.prefix);
    message.header.protocol = PROTOCOL;
    if let Some(via) = route.via {
        message.header.scope = RouteScope::Universe;
        // The kernel finds the interface of a gateway, unless the gateway's address is link-local.
        if !matches!(via, IpAddr::V6(via) if via.is_unicast_link_local()) {
            message.attributes.retain(|attribute| !matches!(attribute, RouteAttribute::Oif(_)));
        }
        message.attributes.push(RouteAttribute::Gateway(via.into()));
    }
    message.attributes.extend(route.metric.map(RouteAttribute::Priority));
    message.attributes.extend(route.to.is_ipv4().then(|| RouteAttribute::PrefSource(route.source.into())));
    message
}
