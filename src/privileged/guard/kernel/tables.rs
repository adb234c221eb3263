//! A copy of the kernel's tables: addresses, neighbours, routes and routing rules.

use std::io;
use std::net::IpAddr;

use rtnetlink::packet_core::{NLM_F_DUMP, Parseable};
use rtnetlink::packet_route::address::AddressMessage;
use rtnetlink::packet_route::neighbour::NeighbourMessage;
use rtnetlink::packet_route::route::{RouteAddress, RouteAttribute, RouteHeader, RouteMessage};
use rtnetlink::packet_route::rule::{RuleAttribute, RuleMessage};
use rtnetlink::packet_route::{AddressFamily, RouteNetlinkMessage};

use super::{InterfaceAddress, Neighbour, parse_neighbour, query};
use crate::netlink::{self, IpVersion};

/// The number of the kernel's main routing table, which has the ordinary routes.
pub(crate) const MAIN_TABLE: u32 = RouteHeader::RT_TABLE_MAIN as u32;
/// The maximum number of entries that are read from each of the kernel's tables. A router can have
/// a million routes.
const MAX_ENTRIES: usize = 4096;

/// The kernel's addresses, neighbours, routes and rules: about the first `MAX_ENTRIES` of each.
#[derive(Debug, Default)]
pub(crate) struct KernelNetworkTables {
    pub(crate) addresses: Vec<InterfaceAddress>,
    pub(crate) neighbours: Vec<Neighbour>,
    pub(crate) routes: Vec<KernelRoute>,
    /// The IPv4 rules that choose a routing table by the source address, with that table.
    pub(crate) rules: Vec<(IpAddr, u32)>,
}

/// A route in any of the kernel's routing tables.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct KernelRoute {
    pub(crate) table: u32,
    pub(crate) destination: IpAddr,
    /// The prefix length of the route's destination.
    pub(crate) prefix: u8,
    /// Of routes with the same destination, the kernel uses the one with the lowest metric.
    pub(crate) metric: u32,
    /// The interface and the gateway of each path. Empty if the route delivers no packets.
    pub(crate) paths: Vec<(u32, Option<IpAddr>)>,
}

impl KernelNetworkTables {
    /// Reads the kernel's addresses, neighbours, routes and routing rules. A thread of its own does
    /// that, because the kernel can take long while other programs lock its configuration.
    pub(crate) async fn read() -> io::Result<Self> {
        tokio::task::spawn_blocking(Self::read_blocking).await?
    }

    fn read_blocking() -> io::Result<Self> {
        let addresses =
            dump_kernel_table(RouteNetlinkMessage::GetAddress(AddressMessage::default()))?;
        let neighbours = dump_kernel_table(RouteNetlinkMessage::GetNeighbour(
            NeighbourMessage::default(),
        ))?;
        let mut routes = Vec::new();
        for family in [AddressFamily::Inet, AddressFamily::Inet6] {
            let mut request = RouteMessage::default();
            request.header.address_family = family;
            // Filter the reply by family, because a kernel without IPv6 answers with the routes of
            // all other families.
            let found = dump_kernel_table::<RouteMessage>(RouteNetlinkMessage::GetRoute(request))?;
            routes.extend(
                found
                    .iter()
                    .filter(|found| found.header.address_family == family)
                    .map(parse_route),
            );
        }
        let mut request = RuleMessage::default();
        request.header.family = AddressFamily::Inet;
        // This dump fails on a kernel without `CONFIG_IP_MULTIPLE_TABLES`, which has no routing
        // rules.
        let rules = dump_kernel_table(RouteNetlinkMessage::GetRule(request)).unwrap_or_default();
        Ok(Self {
            addresses: addresses
                .into_iter()
                .filter_map(InterfaceAddress::new)
                .collect(),
            neighbours: neighbours.iter().filter_map(parse_neighbour).collect(),
            routes,
            rules: rules.iter().filter_map(parse_source_rule).collect(),
        })
    }
}

fn dump_kernel_table<T: Parseable<[u8]>>(request: RouteNetlinkMessage) -> io::Result<Vec<T>> {
    query(
        &netlink::open_socket(None, 0)?,
        request,
        NLM_F_DUMP,
        MAX_ENTRIES,
    )
}

fn parse_route(message: &RouteMessage) -> KernelRoute {
    let header = &message.header;
    let is_ipv6 = header.address_family == AddressFamily::Inet6;
    let mut route = KernelRoute {
        table: header.table.into(),
        destination: IpVersion::ALL[usize::from(is_ipv6)].any_address(),
        prefix: header.destination_prefix_length,
        metric: 0,
        paths: Vec::new(),
    };
    for attribute in &message.attributes {
        match attribute {
            RouteAttribute::Table(table) => route.table = *table,
            RouteAttribute::Destination(address) => {
                route.destination = to_ip_address(address).unwrap_or(route.destination);
            }
            RouteAttribute::Priority(metric) => route.metric = *metric,
            RouteAttribute::Oif(interface) => {
                route.paths.push((*interface, gateway(&message.attributes)));
            }
            RouteAttribute::MultiPath(hops) => {
                route.paths.extend(
                    hops.iter()
                        .map(|hop| (hop.interface_index, gateway(&hop.attributes))),
                );
            }
            _ => {}
        }
    }
    route
}

fn gateway(attributes: &[RouteAttribute]) -> Option<IpAddr> {
    attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Gateway(address) => to_ip_address(address),
        _ => None,
    })
}

fn to_ip_address(address: &RouteAddress) -> Option<IpAddr> {
    match address {
        RouteAddress::Inet(address) => Some((*address).into()),
        RouteAddress::Inet6(address) => Some((*address).into()),
        _ => None,
    }
}

fn parse_source_rule(message: &RuleMessage) -> Option<(IpAddr, u32)> {
    let mut source = None;
    let mut table = None;
    for attribute in &message.attributes {
        match attribute {
            RuleAttribute::Source(address) => source = Some(*address),
            RuleAttribute::Table(number) => table = Some(*number),
            _ => {}
        }
    }
    source.zip(table)
}
