//! The kernel's addresses and interfaces, read and changed over netlink.
//!
//! The addresses of VIPs are added as /32 or /128
//!
//! * with a lifetime of two seconds: the kernel removes them if the guard does not renew them;
//! * as deprecated: the kernel does not choose them as the source of new connections;
//! * with a protocol number of their own, which `ip -details address` shows.
//!
//! If the interface has no other address in the subnet of a VIP, the VIP brings a route to this
//! subnet.

mod batch;
pub(crate) mod hidden;
mod link;
mod routes;
pub(super) mod routes_to_holder;
pub(super) mod source_routing;
mod tables;
pub(crate) mod tunnel;

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv6Addr};
use std::os::fd::OwnedFd;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use rtnetlink::RouteMessageBuilder;
use rtnetlink::packet_core::{NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST, NetlinkMessage, Parseable};
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::address::{AddressAttribute, AddressHeaderFlags, AddressMessage};
use rtnetlink::packet_route::link::{LinkAttribute, LinkMessage};
use rtnetlink::packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourMessage, NeighbourState,
};
use rtnetlink::packet_route::route::{RouteMessage, RouteType};

use crate::launcher::channel::register_with_tokio;
use crate::netlink;
use crate::netlink::requests::NetlinkRequestThread;
use chinthe_model::Mac;
use chinthe_model::timing::SLOWEST;

pub(crate) use self::batch::{RtnetlinkBatch, network_address};
pub(crate) use self::link::Link;
pub(crate) use self::routes::{ANY_ROUTE, VipRoutes};
pub(crate) use self::tables::{KernelNetworkTables, KernelRoute, MAIN_TABLE};

/// The longest lifetime that any guard gives to an address, in seconds. It tells a VIP's lease from
/// other addresses.
const LONGEST_LEASE_SECONDS: u32 = SLOWEST.address_lifetime().as_secs() as u32;
/// The interface index of `lo`.
pub(crate) const LOOPBACK: u32 = 1;
/// The rtnetlink protocol number (`proto` in ip(8)) of the addresses and routes that the guard
/// adds. It marks them as added by this program.
const PROTOCOL: u8 = 0xc7;

/// How often, and with which pause, the guard asks the kernel whether a new IPv6 address has its
/// local route yet.
const ROUTE_QUERIES: u32 = 25;
const ROUTE_QUERY_PAUSE: Duration = Duration::from_millis(1);

/// The changes that the kernel has refused, by address.
pub(crate) type ErrorsByAddress = BTreeMap<IpAddr, io::Error>;

/// The guard's netlink connection for reading and changing interfaces, addresses and routes.
/// Interfaces are given by their index.
#[derive(Clone)]
pub(crate) struct Kernel {
    /// The thread for queries. It is separate from `requests`, so that a long dump doesn't delay
    /// the renewal of a lease.
    queries: NetlinkRequestThread,
    /// The thread that changes addresses and routes.
    requests: NetlinkRequestThread,
}

/// An address of an interface.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct InterfaceAddress {
    pub(crate) interface: u32,
    pub(crate) ip: IpAddr,
    /// The prefix length.
    pub(crate) prefix: u8,
    /// The address has the short lifetime with which a guard adds and renews the addresses of VIPs.
    pub(crate) is_lease: bool,
    message: AddressMessage,
}

impl InterfaceAddress {
    fn new(message: AddressMessage) -> Option<Self> {
        Some(Self {
            interface: message.header.index,
            ip: local_address(&message)?,
            prefix: message.header.prefix_len,
            is_lease: has_short_lease_lifetime(&message),
            message,
        })
    }

    /// Whether the prefix contains only this address, as it does for a VIP that a guard has added.
    pub(crate) fn has_host_prefix(&self) -> bool {
        self.prefix == batch::host_prefix(self.ip)
    }

    /// Whether `other` is in the subnet of this address.
    pub(crate) fn has_in_subnet(&self, other: IpAddr) -> bool {
        self.ip.is_ipv4() == other.is_ipv4()
            && batch::network_address(self.ip, self.prefix)
                == batch::network_address(other, self.prefix)
    }
}

/// A machine on the network of an interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Neighbour {
    pub(crate) interface: u32,
    pub(crate) address: IpAddr,
    /// The neighbour's MAC address. `None` if only its IP address is known.
    pub(crate) mac: Option<Mac>,
}

/// A netlink notification about an interface or its addresses. It can be outdated when it is read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum InterfaceEvent {
    /// An address of this interface was added or removed.
    Address {
        interface: u32,
    },
    /// The state of an interface, which may be the same as before.
    Link(Link),
    LinkRemoved {
        interface: u32,
    },
    /// The kernel had to drop some notifications, so anything may have changed.
    Unknown,
}

impl Kernel {
    /// Opens the netlink sockets. Also returns the stream of changes of interfaces and addresses.
    /// Needs a tokio runtime.
    pub(crate) fn open() -> io::Result<(
        Self,
        impl futures_util::Stream<Item = InterfaceEvent> + Unpin,
    )> {
        let groups = libc::RTMGRP_LINK | libc::RTMGRP_IPV4_IFADDR | libc::RTMGRP_IPV6_IFADDR;
        let socket = register_with_tokio(netlink::open_socket(None, groups as u32)?)?;
        let batches = stream::unfold(socket, |socket| async {
            socket.readable().await.ok()?.clear_ready();
            Some((
                stream::iter(read_interface_events(socket.get_ref())),
                socket,
            ))
        });
        let changes = Box::pin(batches.flatten());
        let queries = NetlinkRequestThread::start("netlink", None);
        let requests = NetlinkRequestThread::start("addresses", None);
        let error = queries.start_error().or(requests.start_error());
        error.map_or(Ok((Self { queries, requests }, changes)), Err)
    }

    /// Runs a [`query`] on the thread for queries. The reply is parsed there too, because with many
    /// interfaces that would stall the guard.
    async fn query<T>(&self, request: RouteNetlinkMessage, flags: u16) -> io::Result<Vec<T>>
    where
        T: Parseable<[u8]> + Send + 'static,
    {
        self.queries
            .run_on_thread(move |socket| query(socket, request, flags, usize::MAX))
            .wait()
            .await
    }

    /// Reads the network interface with this name from the kernel. `None` if there is none.
    pub(crate) async fn link(&self, name: &str) -> io::Result<Option<Link>> {
        let mut request = LinkMessage::default();
        request.attributes.push(LinkAttribute::IfName(name.into()));
        match self
            .query(RouteNetlinkMessage::GetLink(request), NLM_F_ACK)
            .await
        {
            Err(error) if error.raw_os_error() == Some(libc::ENODEV) => Ok(None),
            found => Ok(found?.pop()),
        }
    }

    /// Reads all network interfaces from the kernel.
    pub(crate) async fn links(&self) -> io::Result<Vec<Link>> {
        let request = RouteNetlinkMessage::GetLink(LinkMessage::default());
        self.query(request, NLM_F_DUMP).await
    }

    /// The usable addresses of an interface: those whose duplicate address detection is neither
    /// running nor has failed.
    pub(crate) async fn usable_addresses(
        &self,
        interface: u32,
    ) -> io::Result<Vec<InterfaceAddress>> {
        let mut addresses = self.all_addresses().await?;
        let unusable = AddressHeaderFlags::Tentative | AddressHeaderFlags::Dadfailed;
        addresses.retain(|address| {
            address.interface == interface && !address.message.header.flags.intersects(unusable)
        });
        Ok(addresses)
    }

    /// The addresses of all interfaces.
    pub(crate) async fn all_addresses(&self) -> io::Result<Vec<InterfaceAddress>> {
        let request = RouteNetlinkMessage::GetAddress(AddressMessage::default());
        Ok(self
            .query(request, NLM_F_DUMP)
            .await?
            .into_iter()
            .filter_map(InterfaceAddress::new)
            .collect())
    }

    /// Applies a batch of address changes, and returns the errors by address. The first request is
    /// sent when the future is first polled.
    pub(crate) fn apply(
        &self,
        changes: RtnetlinkBatch,
    ) -> impl Future<Output = ErrorsByAddress> + use<> {
        changes.apply(self.requests.clone())
    }

    /// Waits until a new IPv6 address receives packets, but only for some milliseconds. The kernel
    /// adds its local route later than the address, in one queue for all addresses.
    pub(crate) async fn await_local_route(&self, address: Ipv6Addr) {
        for _ in 0..ROUTE_QUERIES {
            let query = RouteMessageBuilder::<Ipv6Addr>::new()
                .destination_prefix(address, 128)
                .build();
            // The query fails while the address has no route yet.
            let found = self
                .query::<RouteMessage>(RouteNetlinkMessage::GetRoute(query), NLM_F_ACK)
                .await;
            if found
                .unwrap_or_default()
                .iter()
                .any(|route| route.header.kind == RouteType::Local)
            {
                return;
            }
            tokio::time::sleep(ROUTE_QUERY_PAUSE).await;
        }
    }

    /// Removes an interface's incomplete and failed entries from the neighbour table. Call this
    /// when its carrier returns.
    ///
    /// Otherwise the kernel would ask for such a neighbour only once a second, and queue all
    /// packets for it until then.
    pub(crate) async fn remove_unresolved_neighbours(&self, interface: u32) -> io::Result<()> {
        let is_unresolved = |neighbour: &NeighbourMessage| {
            neighbour.header.ifindex == interface
                && matches!(
                    neighbour.header.state,
                    NeighbourState::Incomplete | NeighbourState::Failed
                )
        };
        let request = RouteNetlinkMessage::GetNeighbour(NeighbourMessage::default());
        for neighbour in self
            .query(request, NLM_F_DUMP)
            .await?
            .into_iter()
            .filter(is_unresolved)
        {
            let removal = encode(RouteNetlinkMessage::DelNeighbour(neighbour), NLM_F_ACK, 0);
            match self.queries.send(removal).wait().await?.into_result() {
                // The kernel has removed the neighbour entry meanwhile.
                Err(error) if error.raw_os_error() == Some(libc::ENOENT) => {}
                result => drop(result?),
            }
        }
        Ok(())
    }
}

/// Sends a netlink request, and returns the first messages of the reply: about `limit` of them.
fn query<T: Parseable<[u8]>>(
    socket: &OwnedFd,
    request: RouteNetlinkMessage,
    flags: u16,
    limit: usize,
) -> io::Result<Vec<T>> {
    let messages = netlink::request_first_messages(socket, &encode(request, flags, 0), limit)?
        .into_result()?;
    Ok(messages
        .iter()
        .filter_map(|message| parse_readable_attributes(message))
        .collect())
}

/// Parses a message without the attributes that the library can't read, such as a label in Latin-1.
/// The library refuses the whole message for one of them.
fn parse_readable_attributes<T: Parseable<[u8]>>(message: &[u8]) -> Option<T> {
    if let Ok(parsed) = T::parse(message) {
        return Some(parsed);
    }
    // The headers of addresses have 8 bytes, and those of routes, rules and neighbours 12.
    let headers = [8, 12]
        .into_iter()
        .filter_map(|length| message.split_at_checked(length));
    let (header, mut rest) = headers
        .into_iter()
        .find(|(header, _)| T::parse(header).is_ok())?;
    let mut readable = header.to_vec();
    while let Some(length) = rest
        .first_chunk()
        .map(|length| usize::from(u16::from_ne_bytes(*length)))
    {
        let attribute = rest.split_off(..length.max(4).next_multiple_of(4).min(rest.len()))?;
        if T::parse(&[header, attribute].concat()).is_ok() {
            readable.extend(attribute);
        }
    }
    T::parse(&readable).ok()
}

/// Encodes one netlink message of a request, with its header and its padding.
fn encode(request: RouteNetlinkMessage, flags: u16, sequence: usize) -> Vec<u8> {
    let mut message = NetlinkMessage::from(request);
    message.header.flags = NLM_F_REQUEST | flags;
    message.header.sequence_number = sequence as u32;
    message.finalize();
    let mut bytes = vec![0; message.buffer_len().next_multiple_of(4)];
    message.serialize(&mut bytes);
    bytes
}

/// The notifications that have arrived.
fn read_interface_events(socket: &OwnedFd) -> Vec<InterfaceEvent> {
    let mut events = Vec::new();
    let has_lost = netlink::read_events(socket, |packet| {
        events.extend(
            netlink::messages(packet).filter_map(|message| parse_interface_event(&message)),
        );
    });
    events.extend(has_lost.unwrap_or(true).then_some(InterfaceEvent::Unknown));
    events
}

fn parse_interface_event(message: &netlink::Message<'_>) -> Option<InterfaceEvent> {
    match message.kind {
        libc::RTM_NEWADDR | libc::RTM_DELADDR => {
            let address: AddressMessage = parse_readable_attributes(message.body)?;
            // The guard itself adds and renews these addresses, so the event shows nothing new.
            let is_lease = message.kind == libc::RTM_NEWADDR && has_short_lease_lifetime(&address);
            (!is_lease).then_some(InterfaceEvent::Address {
                interface: address.header.index,
            })
        }
        libc::RTM_NEWLINK => Link::parse(message.body).ok().map(InterfaceEvent::Link),
        libc::RTM_DELLINK => Some(InterfaceEvent::LinkRemoved {
            interface: Link::parse(message.body).ok()?.index,
        }),
        _ => None,
    }
}

/// Whether an address has the short lifetime with which a guard adds and renews a VIP.
fn has_short_lease_lifetime(message: &AddressMessage) -> bool {
    message.attributes.iter().any(
        |attribute| matches!(attribute, AddressAttribute::CacheInfo(lease) if lease.ifa_valid <= LONGEST_LEASE_SECONDS),
    )
}

/// Parses an entry of the neighbour table. `None` unless it has a unicast MAC address, which means
/// that the machine has answered at some time.
fn parse_neighbour(message: &NeighbourMessage) -> Option<Neighbour> {
    let address = message
        .attributes
        .iter()
        .find_map(|attribute| match attribute {
            NeighbourAttribute::Destination(NeighbourAddress::Inet(address)) => {
                Some(IpAddr::V4(*address))
            }
            NeighbourAttribute::Destination(NeighbourAddress::Inet6(address)) => {
                Some(IpAddr::V6(*address))
            }
            _ => None,
        })?;
    let mac = message
        .attributes
        .iter()
        .find_map(|attribute| match attribute {
            NeighbourAttribute::LinkLayerAddress(bytes) => {
                <[u8; 6]>::try_from(bytes.as_slice()).ok().map(Mac)
            }
            _ => None,
        })?;
    let is_machine = !address.is_multicast() && mac != Mac::default() && mac.0[0] & 1 == 0;
    is_machine.then_some(Neighbour {
        interface: message.header.ifindex,
        address,
        mac: Some(mac),
    })
}

/// The IP address that an address message is about. IPv4 has it in `IFA_LOCAL`, IPv6 usually only
/// in `IFA_ADDRESS`.
fn local_address(message: &AddressMessage) -> Option<IpAddr> {
    let local = message
        .attributes
        .iter()
        .find_map(|attribute| match attribute {
            AddressAttribute::Local(address) => Some(*address),
            _ => None,
        });
    local.or_else(|| {
        message
            .attributes
            .iter()
            .find_map(|attribute| match attribute {
                AddressAttribute::Address(address) => Some(*address),
                _ => None,
            })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_whose_label_is_not_utf8_is_read() {
        let ip = IpAddr::from([192, 0, 2, 1]);
        let mut message = batch::address_message(3, ip, 24);
        message
            .attributes
            .insert(0, AddressAttribute::Label("eth1:?".into()));
        let mut bytes = encode(RouteNetlinkMessage::NewAddress(message), 0, 0).split_off(16);
        let mark = bytes.iter().position(|byte| *byte == b'?').unwrap();
        bytes[mark] = 0xfc;
        let read = InterfaceAddress::new(parse_readable_attributes(&bytes).unwrap()).unwrap();
        assert_eq!((read.interface, read.ip, read.prefix), (3, ip, 24));
    }
}
