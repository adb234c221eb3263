//! Routing rules for a VIP whose subnet is also on another interface of the node.
//!
//! The kernel has one best route to such a subnet, and it may lead through the other interface.
//! With `rp_filter = 1` the VIP's interface then drops the clients' packets, and with
//! `arp_filter = 1` it answers no ARP request. The other interface can't answer instead: the fence
//! allows only one MAC address for a VIP.
//!
//! So packets from the VIP get a routing table in which its own interface leads to the subnet. Both
//! filters use that table, too.
//!
//! ```text
//!   32765: from 192.0.2.69 lookup 7781000     just before the main table, after the operator's own rules
//!
//!   192.0.2.0/24 dev eth1                     the subnet
//!   default via 192.0.2.1 dev eth1            each route of the main table with a gateway in the subnet
//!   throw 172.17.0.0/16                       other routes that those would hide: the main table applies
//! ```
//!
//! All nodes have the rules while they run, so a takeover doesn't wait for them. They have no
//! effect on a node without the VIP. IPv6 has neither filter.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Range;

use crate::guard::kernel::{
    KernelNetworkTables, KernelRoute, LOOPBACK, MAIN_TABLE, network_address,
};

/// The base for the numbers of the source routing tables. A daemon's tables begin at this plus its
/// instance number times [`TABLES_PER_INSTANCE`].
const FIRST_TABLE: u32 = 7_780_000;
/// How many routing table numbers are reserved for each daemon. Each interface with VIPs uses one.
const TABLES_PER_INSTANCE: u32 = 1000;

/// The first address and the prefix length of a network.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Network {
    pub(crate) first: IpAddr,
    pub(crate) prefix: u8,
}

impl Network {
    fn new(first: IpAddr, prefix: u8) -> Self {
        Self { first, prefix }
    }

    fn contains(self, address: IpAddr) -> bool {
        network_address(address, self.prefix) == self.first
    }
}

/// A route or a rule of the source routing. The variants are ordered so that sorted entries can be
/// added one after the other: link routes, routes through gateways, then rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SourceRouteOrRule {
    Route {
        path: RouteTarget,
        table: u32,
        destination: Network,
    },
    Rule {
        source: IpAddr,
        table: u32,
    },
}

/// Where a route leads. Interfaces are given by their index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RouteTarget {
    Link(u32),
    Gateway(u32, IpAddr),
    /// A `throw` route: the lookup leaves this table and continues in the main table.
    Throw,
}

/// The numbers of the routing tables of one daemon in a network namespace.
pub(crate) fn routing_table_numbers(instance: u8) -> Range<u32> {
    let first = FIRST_TABLE + u32::from(instance) * TABLES_PER_INSTANCE;
    first..first + TABLES_PER_INSTANCE
}

/// The source routing entries that the kernel has now in the routing tables with these numbers.
pub(crate) fn installed_entries(
    kernel: &KernelNetworkTables,
    numbers: &Range<u32>,
) -> BTreeSet<SourceRouteOrRule> {
    let routes = kernel
        .routes
        .iter()
        .filter(|route| numbers.contains(&route.table))
        .map(|route| {
            let path = match route.paths.first() {
                Some((interface, Some(gateway))) => RouteTarget::Gateway(*interface, *gateway),
                Some((interface, None)) => RouteTarget::Link(*interface),
                None => RouteTarget::Throw,
            };
            SourceRouteOrRule::Route {
                path,
                table: route.table,
                destination: Network::new(route.destination, route.prefix),
            }
        });
    let rules = kernel
        .rules
        .iter()
        .filter(|(_, table)| numbers.contains(table));
    routes
        .chain(rules.map(|&(source, table)| SourceRouteOrRule::Rule { source, table }))
        .collect()
}

/// The source routing entries that the addresses `vips` on an interface need. There are none unless
/// a VIP's subnet is also on another interface.
pub(crate) fn needed_entries(
    kernel: &KernelNetworkTables,
    interface: u32,
    vips: &[IpAddr],
    table: u32,
) -> BTreeSet<SourceRouteOrRule> {
    let own = kernel
        .addresses
        .iter()
        .filter(|address| !address.has_host_prefix() && address.interface != LOOPBACK);
    let own: Vec<_> = own
        .map(|address| {
            (
                address.interface,
                Network::new(network_address(address.ip, address.prefix), address.prefix),
            )
        })
        .collect();
    compute_source_routing(&own, &kernel.routes, interface, vips, table)
}

/// Computes the source routing entries for the `vips` on an interface. `own` has the subnets of
/// this machine, each with its interface.
fn compute_source_routing(
    own: &[(u32, Network)],
    routes: &[KernelRoute],
    interface: u32,
    vips: &[IpAddr],
    table: u32,
) -> BTreeSet<SourceRouteOrRule> {
    let mut entries = BTreeSet::new();
    let mut subnets = BTreeSet::new();
    for vip in vips.iter().copied().filter(IpAddr::is_ipv4) {
        let around = || own.iter().filter(|(_, network)| network.contains(vip));
        let shared = around().any(|(other, _)| *other != interface);
        // Take the subnet from the VIP's own interface if that has an address in it, and otherwise
        // the longest matching prefix.
        let best = around().max_by_key(|(other, network)| (*other == interface, network.prefix));
        if let Some((_, network)) = best
            && shared
        {
            subnets.insert(*network);
            entries.insert(SourceRouteOrRule::Rule { source: vip, table });
        }
    }
    let mut paths: BTreeMap<Network, RouteTarget> = subnets
        .iter()
        .map(|network| (*network, RouteTarget::Link(interface)))
        .collect();
    let mut main: Vec<&KernelRoute> = routes
        .iter()
        .filter(|route| route.table == MAIN_TABLE)
        .collect();
    main.sort_by_key(|route| route.metric);
    for route in main.into_iter().filter(|route| route.destination.is_ipv4()) {
        let mut gateways = route.paths.iter().filter_map(|(_, gateway)| *gateway);
        let gateway =
            gateways.find(|gateway| subnets.iter().any(|network| network.contains(*gateway)));
        let path = gateway.map_or(RouteTarget::Throw, |gateway| {
            RouteTarget::Gateway(interface, gateway)
        });
        paths
            .entry(Network::new(route.destination, route.prefix))
            .or_insert(path);
    }
    let used: Vec<Network> = paths
        .iter()
        .filter(|(_, path)| **path != RouteTarget::Throw)
        .map(|(network, _)| *network)
        .collect();
    paths.retain(|destination, _| {
        used.iter().any(|network| {
            network.prefix <= destination.prefix && network.contains(destination.first)
        })
    });
    entries.extend(
        paths
            .into_iter()
            .map(|(destination, path)| SourceRouteOrRule::Route {
                path,
                table,
                destination,
            }),
    );
    entries
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().expect("an address")
    }

    fn route(destination: &str, prefix: u8, metric: u32, path: (u32, Option<&str>)) -> KernelRoute {
        KernelRoute {
            table: MAIN_TABLE,
            destination: ip(destination),
            prefix,
            metric,
            paths: vec![(path.0, path.1.map(ip))],
        }
    }

    #[test]
    fn only_a_shared_subnet_gets_a_table_and_only_its_gateways_change_the_interface() {
        let shared = Network::new(ip("192.0.2.0"), 24);
        let containers = Network::new(ip("172.17.0.0"), 16);
        let mut routes = vec![
            route("192.0.2.0", 24, 0, (2, None)),
            route("172.17.0.0", 16, 0, (4, None)),
            route("0.0.0.0", 0, 100, (2, Some("192.0.2.1"))),
        ];
        let entries = |own: &[(u32, Network)], routes: &[KernelRoute]| {
            Vec::from_iter(compute_source_routing(
                own,
                routes,
                3,
                &[ip("192.0.2.69")],
                9,
            ))
        };
        let to = |destination, path| SourceRouteOrRule::Route {
            path,
            table: 9,
            destination,
        };
        let link = to(shared, RouteTarget::Link(3));
        let rule = SourceRouteOrRule::Rule {
            source: ip("192.0.2.69"),
            table: 9,
        };
        let default = to(
            Network::new(ip("0.0.0.0"), 0),
            RouteTarget::Gateway(3, ip("192.0.2.1")),
        );

        assert_eq!(entries(&[(3, shared), (4, containers)], &routes), []);
        for own in [&[(2, shared), (3, shared)][..], &[(2, shared)]] {
            assert_eq!(
                entries(own, &routes),
                [link, default, to(containers, RouteTarget::Throw), rule]
            );
        }
        routes.push(route("0.0.0.0", 0, 50, (4, Some("172.17.0.1"))));
        assert_eq!(
            entries(&[(2, shared)], &routes),
            [link, rule],
            "the best default route has another gateway"
        );
    }
}
