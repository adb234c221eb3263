//! Changes of addresses and routes, many of them in one request.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;
use libc::{
    EADDRNOTAVAIL, EAFNOSUPPORT, EEXIST, EINVAL, ENETDOWN, ENETUNREACH, ENODEV, ENOENT, EOPNOTSUPP,
    ESRCH,
};
use rtnetlink::packet_core::{NLM_F_ACK, NLM_F_APPEND, NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE};
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::RouteNetlinkMessage::{
    self, DelAddress, DelRoute, DelRule, NewAddress, NewNeighbour, NewRoute, NewRule,
};
use rtnetlink::packet_route::address::{
    AddressAttribute, AddressFlags, AddressHeaderFlags, AddressMessage, AddressProtocol,
    AddressScope, CacheInfo,
};
use rtnetlink::packet_route::neighbour::{NeighbourAttribute, NeighbourMessage, NeighbourState};
use rtnetlink::packet_route::route::{
    RouteAttribute, RouteHeader, RouteMessage, RouteProtocol, RouteScope, RouteType,
};
use rtnetlink::packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};

use super::source_routing::{Network, RouteTarget, SourceRouteOrRule};
use super::{ANY_ROUTE, ErrorsByAddress, InterfaceAddress, LOOPBACK, PROTOCOL};
use crate::netlink::requests::NetlinkRequestThread;
use chinthe_config::Route;
use chinthe_model::Mac;

/// The maximum number of address changes in one netlink request. The kernel notifies all programs
/// that watch the network of each change, and drops notifications if too many are queued.
const MAX_CHANGES: usize = 100;
/// The priority of the source routing rules: the last one before the rule for the main table.
const RULE_PRIORITY: u32 = 32_765;

/// A list of changes of addresses and routes, which the kernel applies in order. A refused change
/// does not stop the others.
#[derive(Default)]
pub(crate) struct RtnetlinkBatch {
    changes: Vec<BatchItem>,
    /// The lifetime of the addresses that the batch adds, in seconds.
    lease_seconds: u32,
}

struct BatchItem {
    /// The IP address by which the caller finds the error if the kernel refuses this change.
    address: IpAddr,
    /// The route from `vip.routes` that this change is about, if any. The error message names it.
    route: Option<Route>,
    message: RouteNetlinkMessage,
    flags: u16,
    /// The `errno` values that don't count as a failure of this change, because nothing had to be
    /// changed.
    harmless: &'static [i32],
}

impl BatchItem {
    fn address_and_error(&self, error: io::Error) -> (IpAddr, io::Error) {
        match self.route {
            Some(route) => (
                self.address,
                io::Error::other(format!("the route `{route}`: {error}")),
            ),
            None => (self.address, error),
        }
    }
}

impl RtnetlinkBatch {
    /// An empty batch of changes. The addresses that it adds expire after `lease` unless they are
    /// renewed.
    pub(crate) fn with_address_lifetime(lease: Duration) -> Self {
        Self {
            changes: Vec::new(),
            lease_seconds: lease.as_secs() as u32,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    /// How long an IPv6 route lasts without a renewal. The kernel removes an IPv4 route with its
    /// address.
    pub(super) fn route_lifetime(&self) -> RouteAttribute {
        RouteAttribute::Expires(self.lease_seconds + 1)
    }

    /// Adds an address of a VIP to an interface with a short lifetime, or restarts that lifetime.
    pub(crate) fn lease_address(&mut self, interface: u32, address: IpAddr) {
        self.lease_address_by_message(
            address_message(interface, address, host_prefix(address)),
            address,
        );
    }

    /// Adds or renews an address with a short lifetime and host scope, so that the kernel
    /// does not choose it for new connections. An error is reported under `vip`.
    pub(crate) fn lease_for_host(&mut self, interface: u32, address: IpAddr, vip: IpAddr) {
        let mut message = address_message(interface, address, host_prefix(address));
        message.header.scope = AddressScope::Host;
        self.lease_address_by_message(message, vip);
    }

    pub(super) fn lease_address_by_message(
        &mut self,
        mut message: AddressMessage,
        address: IpAddr,
    ) {
        let mut lease = CacheInfo::default();
        lease.ifa_valid = self.lease_seconds;
        lease.ifa_preferred = 0;
        message.attributes.push(AddressAttribute::CacheInfo(lease));
        message
            .attributes
            .push(AddressAttribute::Protocol(AddressProtocol::Other(PROTOCOL)));
        if message.header.family == AddressFamily::Inet6 {
            // Switch off the kernel's duplicate address detection. It would delay the takeover, and
            // the node has already made sure that the address is free.
            message.header.flags |= AddressHeaderFlags::Nodad;
            let mut flags = AddressFlags::Nodad;
            // Add no prefix route on `lo`. On Linux 6.1 such a route outlasts its address, so this
            // node could not reach the VIP's next holder.
            flags.set(
                AddressFlags::Noprefixroute,
                message.header.index == LOOPBACK,
            );
            message.attributes.push(AddressAttribute::Flags(flags));
        }
        self.push(
            address,
            NewAddress(message),
            NLM_F_CREATE | NLM_F_REPLACE,
            &[],
        );
    }

    /// Adds a route to the subnet of a VIP, or renews it.
    pub(crate) fn add_subnet_route(&mut self, interface: u32, address: IpAddr, prefix: u8) {
        let mut message = route_message(interface, address, prefix);
        let flags = if address.is_ipv4() {
            message
                .attributes
                .push(RouteAttribute::PrefSource(address.into()));
            // Append instead of replacing: each VIP of the subnet needs its own route, because the
            // kernel removes a route together with its source address.
            NLM_F_CREATE | NLM_F_APPEND
        } else {
            message.attributes.push(self.route_lifetime());
            NLM_F_CREATE | NLM_F_REPLACE
        };
        self.push(address, NewRoute(message), flags, &[EEXIST]);
    }

    /// Adds or renews a neighbour entry that maps the address `hop` to `mac`, and for IPv4 a route
    /// to `hop`. The route has `vip` as its source, so the kernel removes it with that address.
    pub(crate) fn add_next_hop(&mut self, interface: u32, vip: IpAddr, hop: IpAddr, mac: Mac) {
        let mut message = neighbour_message(interface, hop, mac);
        message.header.state = NeighbourState::Reachable;
        // An interface that is gone, down or without IPv6 needs no next hop.
        let harmless = &[EEXIST, EINVAL, ENODEV, ENETDOWN, EAFNOSUPPORT];
        self.push(
            hop,
            NewNeighbour(message),
            NLM_F_CREATE | NLM_F_REPLACE,
            harmless,
        );
        if let Some(route) = next_hop_route(interface, vip, hop) {
            self.push(hop, NewRoute(route), NLM_F_CREATE | NLM_F_APPEND, harmless);
        }
    }

    /// Removes the route that [`add_next_hop`](Self::add_next_hop) has added. The neighbour entry
    /// expires by itself.
    pub(crate) fn remove_next_hop(&mut self, interface: u32, vip: IpAddr, hop: IpAddr) {
        if let Some(route) = next_hop_route(interface, vip, hop) {
            self.push(hop, DelRoute(route), 0, &[ESRCH, ENODEV]);
        }
    }

    /// Removes the route to the subnet of a VIP. The kernel would keep it while this node still has
    /// a local route for the VIP.
    pub(crate) fn remove_subnet_route(&mut self, interface: u32, address: IpAddr, prefix: u8) {
        let mut message = route_message(interface, address, prefix);
        if address.is_ipv4() {
            message
                .attributes
                .push(RouteAttribute::PrefSource(address.into()));
        }
        self.push(address, DelRoute(message), 0, &[ESRCH, ENODEV]);
    }

    /// Adds or renews a route from `vip.routes`. It never replaces a route of the host. An IPv4
    /// route takes precedence over an existing one with the same destination and metric.
    pub(super) fn add_route(&mut self, route: Route, message: RouteMessage) {
        let message = NewRoute(message);
        let harmless = &[EEXIST];
        self.changes.push(BatchItem {
            address: ANY_ROUTE,
            route: Some(route),
            message,
            flags: NLM_F_CREATE,
            harmless,
        });
    }

    pub(super) fn remove_route(&mut self, route: Route, message: RouteMessage) {
        let message = DelRoute(message);
        let harmless = &[ESRCH, EOPNOTSUPP];
        self.changes.push(BatchItem {
            address: ANY_ROUTE,
            route: Some(route),
            message,
            flags: 0,
            harmless,
        });
    }

    /// Adds a source routing rule, or adds or replaces a route in a source routing table.
    pub(crate) fn add_source_routing(&mut self, entry: SourceRouteOrRule) {
        match entry {
            SourceRouteOrRule::Route {
                path,
                table,
                destination,
            } => {
                let message = NewRoute(source_routing_route_message(path, table, destination));
                // An interface that is gone or down needs no routes.
                let harmless = &[ENODEV, ENETDOWN, ENETUNREACH];
                self.push(
                    destination.first,
                    message,
                    NLM_F_CREATE | NLM_F_REPLACE,
                    harmless,
                );
            }
            SourceRouteOrRule::Rule { source, table } => {
                self.add_routing_rule(source, rule_message(source, table, RULE_PRIORITY));
            }
        }
    }

    /// Removes a source routing rule or route that [`add_source_routing`](Self::add_source_routing)
    /// has added.
    pub(crate) fn remove_source_routing(&mut self, entry: SourceRouteOrRule) {
        match entry {
            SourceRouteOrRule::Route {
                path,
                table,
                destination,
            } => {
                let message = DelRoute(source_routing_route_message(path, table, destination));
                self.push(destination.first, message, 0, &[ESRCH, ENOENT, ENODEV]);
            }
            SourceRouteOrRule::Rule { source, table } => {
                self.remove_routing_rule(source, rule_message(source, table, RULE_PRIORITY));
            }
        }
    }

    /// Adds a routing rule, unless it exists. If the kernel refuses it, the error is reported under
    /// `address`.
    pub(super) fn add_routing_rule(&mut self, address: IpAddr, rule: RuleMessage) {
        self.push(address, NewRule(rule), NLM_F_CREATE | NLM_F_EXCL, &[EEXIST]);
    }

    pub(super) fn remove_routing_rule(&mut self, address: IpAddr, rule: RuleMessage) {
        self.push(address, DelRule(rule), 0, &[ESRCH, ENOENT]);
    }

    /// Removes an address of a VIP.
    pub(crate) fn remove_address(&mut self, interface: u32, address: IpAddr) {
        self.remove_address_with_prefix(interface, address, host_prefix(address));
    }

    /// Removes an address that another program has added. `all` are the addresses of this machine.
    pub(crate) fn remove_foreign_address(
        &mut self,
        foreign: &InterfaceAddress,
        all: &[InterfaceAddress],
    ) {
        // Removing the primary IPv4 address of a subnet also removes its secondary addresses. To
        // keep their connections and routes, add each one as a /32 first, remove the foreign
        // address, and then restore them with their original prefix.
        let is_dependent = |address: &&InterfaceAddress| {
            foreign.ip.is_ipv4()
                && address.interface == foreign.interface
                && address.prefix == foreign.prefix
                && address.ip != foreign.ip
                && foreign.has_in_subnet(address.ip)
                && address.prefix < 32
        };
        let dependent: Vec<&InterfaceAddress> = all.iter().filter(is_dependent).collect();
        for address in &dependent {
            let single = address_message(address.interface, address.ip, 32);
            self.push(address.ip, NewAddress(single), NLM_F_CREATE, &[EEXIST]);
        }
        self.remove_address_with_prefix(foreign.interface, foreign.ip, foreign.prefix);
        for address in &dependent {
            let message = NewAddress(address.message.clone());
            self.push(address.ip, message, NLM_F_CREATE, &[EEXIST]);
            let has_single = |other: &InterfaceAddress| {
                (other.interface, other.ip, other.prefix) == (address.interface, address.ip, 32)
            };
            if !all.iter().any(has_single) {
                self.remove_address(address.interface, address.ip);
            }
        }
    }

    fn remove_address_with_prefix(&mut self, interface: u32, address: IpAddr, prefix: u8) {
        let message = DelAddress(address_message(interface, address, prefix));
        self.push(address, message, 0, &[EADDRNOTAVAIL, ENODEV]);
    }

    pub(super) fn push(
        &mut self,
        address: IpAddr,
        message: RouteNetlinkMessage,
        flags: u16,
        harmless: &'static [i32],
    ) {
        self.changes.push(BatchItem {
            address,
            route: None,
            message,
            flags,
            harmless,
        });
    }

    /// Sends the batch's changes to the kernel, and returns the errors of the refused ones by
    /// address.
    pub(super) async fn apply(self, requests: NetlinkRequestThread) -> ErrorsByAddress {
        let mut refused = ErrorsByAddress::new();
        for changes in self.changes.chunks(MAX_CHANGES) {
            match requests.send(encode(changes)).wait().await {
                Ok(reply) => {
                    for (sequence, code) in reply.refused {
                        let change = changes
                            .get(sequence as usize)
                            .filter(|change| !change.harmless.contains(&code));
                        refused.extend(change.map(|change| {
                            change.address_and_error(io::Error::from_raw_os_error(code))
                        }));
                    }
                }
                Err(error) => {
                    let error = |change: &BatchItem| {
                        change.address_and_error(io::Error::other(error.to_string()))
                    };
                    refused.extend(changes.iter().map(error));
                }
            }
        }
        refused
    }
}

/// Encodes the changes as one netlink request. Each message has its index as its sequence number,
/// and only the last one asks for an acknowledgement.
fn encode(changes: &[BatchItem]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for (sequence, change) in changes.iter().enumerate() {
        let acknowledge = if sequence + 1 == changes.len() {
            NLM_F_ACK
        } else {
            0
        };
        bytes.extend(super::encode(
            change.message.clone(),
            change.flags | acknowledge,
            sequence,
        ));
    }
    bytes
}

fn family(address: IpAddr) -> AddressFamily {
    if address.is_ipv4() {
        AddressFamily::Inet
    } else {
        AddressFamily::Inet6
    }
}

/// The length of a prefix that contains only this address.
pub(super) fn host_prefix(address: IpAddr) -> u8 {
    if address.is_ipv4() { 32 } else { 128 }
}

pub(super) fn address_message(interface: u32, address: IpAddr, prefix: u8) -> AddressMessage {
    let mut message = AddressMessage::default();
    message.header.family = family(address);
    message.header.prefix_len = prefix;
    message.header.index = interface;
    message.attributes = vec![
        AddressAttribute::Local(address),
        AddressAttribute::Address(address),
    ];
    message
}

pub(super) fn neighbour_message(interface: u32, address: IpAddr, mac: Mac) -> NeighbourMessage {
    let mut message = NeighbourMessage::default();
    message.header.family = family(address);
    message.header.ifindex = interface;
    message.attributes = vec![
        NeighbourAttribute::Destination(address.into()),
        NeighbourAttribute::LinkLayerAddress(mac.0.into()),
    ];
    message
}

pub(super) fn route_message(interface: u32, address: IpAddr, prefix: u8) -> RouteMessage {
    let mut message = RouteMessage::default();
    message.header.address_family = family(address);
    message.header.destination_prefix_length = prefix;
    message.header.table = RouteHeader::RT_TABLE_MAIN;
    message.header.protocol = RouteProtocol::Other(PROTOCOL);
    message.header.scope = if address.is_ipv4() {
        RouteScope::Link
    } else {
        RouteScope::Universe
    };
    message.header.kind = RouteType::Unicast;
    let subnet = network_address(address, prefix);
    message.attributes = vec![
        RouteAttribute::Destination(subnet.into()),
        RouteAttribute::Oif(interface),
    ];
    message
}

fn source_routing_route_message(
    path: RouteTarget,
    table: u32,
    destination: Network,
) -> RouteMessage {
    let mut message = route_message(0, destination.first, destination.prefix);
    message.header.table = RouteHeader::RT_TABLE_UNSPEC;
    message.attributes = vec![
        RouteAttribute::Table(table),
        RouteAttribute::Destination(destination.first.into()),
    ];
    match path {
        RouteTarget::Link(interface) => message.attributes.push(RouteAttribute::Oif(interface)),
        RouteTarget::Gateway(interface, gateway) => {
            message.header.scope = RouteScope::Universe;
            message.attributes.extend([
                RouteAttribute::Oif(interface),
                RouteAttribute::Gateway(gateway.into()),
            ]);
        }
        RouteTarget::Throw => {
            message.header.scope = RouteScope::Universe;
            message.header.kind = RouteType::Throw;
        }
    }
    message
}

pub(super) fn rule_message(source: IpAddr, table: u32, priority: u32) -> RuleMessage {
    let mut message = RuleMessage::default();
    message.header.family = family(source);
    message.header.src_len = host_prefix(source);
    message.header.action = RuleAction::ToTable;
    message.attributes = vec![
        RuleAttribute::Source(source),
        RuleAttribute::Table(table),
        RuleAttribute::Priority(priority),
        RuleAttribute::Protocol(RouteProtocol::Other(PROTOCOL)),
    ];
    message
}

/// The host route to the next hop `hop`, with `vip` as its source. `None` for IPv6, whose next hops
/// are link-local addresses and need no route.
fn next_hop_route(interface: u32, vip: IpAddr, hop: IpAddr) -> Option<RouteMessage> {
    hop.is_ipv4().then(|| {
        let mut message = route_message(interface, hop, 32);
        message
            .attributes
            .push(RouteAttribute::PrefSource(vip.into()));
        message
    })
}

/// The first address of the subnet.
pub(crate) fn network_address(address: IpAddr, prefix: u8) -> IpAddr {
    IpNet::new(address, prefix).map_or(address, |subnet| subnet.network())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().expect("an address")
    }

    #[test]
    fn a_subnet_begins_with_its_prefix_and_zeros() {
        for (address, prefix, first) in [
            ("10.9.8.7", 24, "10.9.8.0"),
            ("10.9.8.7", 32, "10.9.8.7"),
            ("10.9.8.7", 0, "0.0.0.0"),
            ("2001:db8::ff:1", 112, "2001:db8::ff:0"),
            ("2001:db8::1", 0, "::"),
        ] {
            assert_eq!(
                network_address(ip(address), prefix),
                ip(first),
                "{address}/{prefix}"
            );
        }
    }

    #[test]
    fn only_the_last_change_of_a_request_is_acknowledged() {
        let mut batch = RtnetlinkBatch::default();
        batch.lease_address(7, ip("192.0.2.1"));
        batch.add_subnet_route(7, ip("192.0.2.1"), 24);
        batch.remove_address(7, ip("2001:db8::1"));
        let bytes = encode(&batch.changes);
        let mut at = 0;
        let mut flags = Vec::new();
        while let Some(header) = bytes.get(at..).and_then(|rest| rest.first_chunk::<12>()) {
            let number =
                |from: usize| u32::from_ne_bytes([0, 1, 2, 3].map(|byte| header[from + byte]));
            assert_eq!(number(8) as usize, flags.len(), "the sequence number");
            flags.push(u16::from_ne_bytes([header[6], header[7]]));
            at += number(0) as usize;
        }
        assert_eq!(
            flags
                .iter()
                .map(|flags| flags & NLM_F_ACK != 0)
                .collect::<Vec<_>>(),
            [false, false, true]
        );
    }
}
