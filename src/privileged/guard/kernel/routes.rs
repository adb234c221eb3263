//! The routes of `vip.routes` in the kernel.
//!
//! They end with the VIP even if no process is left to remove them. An IPv4 route has the VIP as
//! its source, so the kernel removes it with the address. An IPv6 route has a lifetime, which the
//! guard renews with the lease.
//!
//! A hidden VIP keeps these routes and those to its subnets for its connections. But they must not
//! take the node's other packets, so they move to a table that only packets from the VIP use. Each
//! route gets two rules:
//!
//! ```text
//!   32761: from VIP to 10.0.0.0/8 lookup main suppress_prefixlength 8     the host's more specific routes still come first
//!   32762: from VIP to 10.0.0.0/8 lookup 7780000
//! ```

use std::net::{IpAddr, Ipv4Addr};

use rtnetlink::packet_route::route::{RouteAttribute, RouteMessage, RouteProtocol, RouteScope};
use rtnetlink::packet_route::rule::{RuleAttribute, RuleMessage};

use super::batch::{route_message, rule_message};
use super::hidden::anchor_of;
use super::{MAIN_TABLE, RtnetlinkBatch};
use chinthe_config::Route;
use chinthe_election::guard::{GuardVip, GuardedVip};
use chinthe_model::VipId;

/// The key under which [`ErrorsByAddress`](super::ErrorsByAddress) reports a refused route. No VIP
/// has this address, so a refused route never makes a node give up a VIP.
pub(crate) const ANY_ROUTE: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);

/// The protocol number that marks the routes of `vip.routes`. It differs from that of the routes to
/// the VIPs' subnets.
const PROTOCOL: RouteProtocol = RouteProtocol::Other(0xc8);
/// The interface index in a request that removes a route, whichever interface the route has.
const ANY_INTERFACE: u32 = 0;
/// The routing table for the routes of hidden VIPs, whose addresses this node has without holding
/// them. The tables of the [`source_routing`](super::source_routing) have higher numbers.
const HIDDEN_TABLE: u32 = 7_780_000;
/// The priority of the first routing rule for a route of a VIP whose address this node has without
/// holding it. These rules come before those of the source routing.
const RULE_PRIORITY: u32 = 32_761;

/// The routes that `vip.routes` configures, for all VIPs.
pub(crate) struct VipRoutes {
    pub(crate) configured: Vec<(VipId, Route)>,
    /// The routes of an earlier configuration, which have to be removed.
    pub(crate) former: Vec<Route>,
}

impl VipRoutes {
    /// Adds or renews the routes of a VIP that has these `addresses`, and routes to its `subnets`.
    pub(crate) fn add_vip_routes(
        &self,
        vip: &GuardedVip,
        addresses: &[IpAddr],
        subnets: &[Route],
        interface: u32,
        batch: &mut RtnetlinkBatch,
    ) {
        // A route's gateway can be in one of the subnets, so those come first.
        let routes = subnets.iter().chain(self.routes_of_vip(vip.config.id));
        for route in routes.filter(|route| addresses.contains(&route.source)) {
            if !vip.is_hidden && subnets.contains(route) {
                batch.add_subnet_route(interface, route.source, route.prefix);
                continue;
            }
            let has_anchor = vip.is_hidden && !vip.config.is_routed;
            let source = if has_anchor {
                anchor_of(route.source)
            } else {
                route.source
            };
            let mut message = configured_route_message(
                route,
                source,
                interface,
                routing_table_number(vip.is_hidden),
            );
            if route.to.is_ipv6() {
                message.attributes.push(batch.route_lifetime());
            }
            batch.add_route(*route, message);
            if vip.is_hidden {
                for rule in ip_rules_for_route_of_unheld_vip(route) {
                    batch.add_routing_rule(ANY_ROUTE, rule);
                }
            }
        }
    }

    /// Removes a VIP's routes: with `is_hidden` those in the separate table for VIPs that this node
    /// has without holding them, otherwise those in the main table.
    pub(crate) fn remove_vip_routes(
        &self,
        vip: &GuardVip,
        is_hidden: bool,
        batch: &mut RtnetlinkBatch,
    ) {
        let routed = if is_hidden { &vip.subnets[..] } else { &[] };
        let subnets = routed.iter().map(Route::to_subnet);
        for route in self.routes_of_vip(vip.id).copied().chain(subnets) {
            remove_route_and_rules(&route, is_hidden, batch);
        }
    }

    pub(crate) fn remove_routes_of_earlier_config(&self, batch: &mut RtnetlinkBatch) {
        for is_hidden in [false, true] {
            self.former
                .iter()
                .for_each(|route| remove_route_and_rules(route, is_hidden, batch));
        }
    }

    fn routes_of_vip(&self, vip: VipId) -> impl Iterator<Item = &Route> {
        self.configured
            .iter()
            .filter(move |(id, _)| *id == vip)
            .map(|(_, route)| route)
    }
}

fn remove_route_and_rules(route: &Route, is_hidden: bool, batch: &mut RtnetlinkBatch) {
    let message = |source| {
        configured_route_message(
            route,
            source,
            ANY_INTERFACE,
            routing_table_number(is_hidden),
        )
    };
    batch.remove_route(*route, message(route.source));
    if is_hidden {
        batch.remove_route(*route, message(anchor_of(route.source)));
        for rule in ip_rules_for_route_of_unheld_vip(route) {
            batch.remove_routing_rule(ANY_ROUTE, rule);
        }
    }
}

fn routing_table_number(is_hidden: bool) -> u32 {
    if is_hidden { HIDDEN_TABLE } else { MAIN_TABLE }
}

fn ip_rules_for_route_of_unheld_vip(route: &Route) -> [RuleMessage; 2] {
    let rule = |table, priority| {
        let mut rule = rule_message(route.source, table, priority);
        rule.header.dst_len = route.prefix;
        if route.prefix > 0 {
            rule.attributes.push(RuleAttribute::Destination(route.to));
        }
        rule
    };
    // The kernel takes a rule without a destination for a duplicate of any rule with its priority.
    let priority = RULE_PRIORITY + if route.prefix == 0 { 2 } else { 0 };
    let mut more_specific = rule(MAIN_TABLE, priority);
    more_specific
        .attributes
        .push(RuleAttribute::SuppressPrefixLen(route.prefix.into()));
    [more_specific, rule(HIDDEN_TABLE, priority + 1)]
}

/// An IPv4 route ends with the address `source`.
fn configured_route_message(
    route: &Route,
    source: IpAddr,
    interface: u32,
    table: u32,
) -> RouteMessage {
    let mut message = route_message(interface, route.to, route.prefix);
    message.attributes.push(RouteAttribute::Table(table));
    message.header.protocol = PROTOCOL;
    if let Some(via) = route.via {
        message.header.scope = RouteScope::Universe;
        // Leave the interface to the kernel, which finds it from the gateway. Only a link-local
        // gateway needs an explicit interface.
        if !matches!(via, IpAddr::V6(via) if via.is_unicast_link_local()) {
            message
                .attributes
                .retain(|attribute| !matches!(attribute, RouteAttribute::Oif(_)));
        }
        message.attributes.push(RouteAttribute::Gateway(via.into()));
    }
    message
        .attributes
        .extend(route.metric.map(RouteAttribute::Priority));
    message.attributes.extend(
        route
            .to
            .is_ipv4()
            .then(|| RouteAttribute::PrefSource(source.into())),
    );
    message
}
