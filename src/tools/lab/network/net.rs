//! Network interfaces, addresses, routes and neighbours by netlink.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::time::Duration;

use futures_util::TryStreamExt;
use rtnetlink::packet_route::address::AddressHeaderFlags;
use rtnetlink::packet_route::link::{
    InfoData, InfoKind, InfoVeth, LinkAttribute, LinkFlags, LinkMessage,
};
use rtnetlink::packet_route::neighbour::{NeighbourAddress, NeighbourAttribute, NeighbourMessage};
use rtnetlink::packet_route::route::{RouteMessage, RouteType};
use rtnetlink::packet_route::{AddressFamily, neighbour::NeighbourState};
use rtnetlink::{
    Handle, LinkBridge, LinkBridgePort, LinkMessageBuilder, LinkUnspec, LinkVeth,
    RouteMessageBuilder,
};
use tokio::runtime::Runtime;

use crate::error::LabError;
use crate::system::namespace::Namespace;
use crate::system::wait::holds_within;

/// The longest wait until a new IPv6 address receives packets.
const ADDRESS_TIMEOUT: Duration = Duration::from_secs(5);

/// A MAC address.
pub type Mac = [u8; 6];

/// The interfaces of a network namespace. Each call returns after the kernel has applied the
/// change.
#[derive(Debug)]
pub(crate) struct Links {
    /// Runs the netlink connection during calls.
    runtime: Arc<Runtime>,
    handle: Handle,
}

impl Links {
    pub(crate) fn open(runtime: &Arc<Runtime>, space: &Namespace) -> Result<Self, LabError> {
        let (connection, handle, _) = space
            .within(|| {
                let _context = runtime.enter();
                rtnetlink::new_connection()
            })
            .map_err(LabError::system("open a netlink socket"))?;
        runtime.spawn(connection);
        Ok(Self {
            runtime: Arc::clone(runtime),
            handle,
        })
    }

    /// Adds a switch that forwards at once. Without `mac` it would use a port's address, and change
    /// it when machines come and go.
    pub(crate) fn add_bridge(&self, name: &str, mac: Mac) -> Result<(), LabError> {
        let bridge = LinkBridge::new(name).address(mac.to_vec());
        let bridge = bridge.mcast_snooping(false).forward_delay(0).up().build();
        self.wait(
            format!("add the bridge {name}"),
            self.handle.link().add(bridge).execute(),
        )
    }

    /// Keeps this namespace from answering ARP requests that arrive at an interface.
    pub(crate) fn disable_arp(&self, name: &str) -> Result<(), LabError> {
        let link = LinkUnspec::new_with_name(name).arp(false).build();
        self.wait(
            format!("switch ARP off on {name}"),
            self.handle.link().set(link).execute(),
        )
    }

    /// Connects a new `port` of the switch `bridge` with a new `interface` in another namespace.
    pub(crate) fn add_cable(
        &self,
        bridge: &str,
        port: &str,
        interface: &str,
        mac: Mac,
        space: &Namespace,
    ) -> Result<(), LabError> {
        let bridge = self.index(bridge)?;
        let far_end = LinkMessageBuilder::<LinkUnspec>::new()
            .name(interface)
            .address(mac.to_vec())
            .setns_by_fd(space.network.as_raw_fd())
            .build();
        let veth = LinkMessageBuilder::<LinkVeth>::new_with_info_kind(InfoKind::Veth)
            .name(port)
            .controller(bridge)
            .up()
            .set_info_data(InfoData::Veth(InfoVeth::Peer(far_end)))
            .build();
        self.wait(
            format!("lay the cable {port}"),
            self.handle.link().add(veth).execute(),
        )
    }

    /// Removes an interface and the other end of its cable.
    pub(crate) fn remove(&self, name: &str) -> Result<(), LabError> {
        let index = self.index(name)?;
        self.wait(
            format!("remove {name}"),
            self.handle.link().del(index).execute(),
        )
    }

    pub(crate) fn up(&self, name: &str) -> Result<(), LabError> {
        let link = LinkUnspec::new_with_name(name).up().build();
        self.wait(
            format!("set {name} up"),
            self.handle.link().set(link).execute(),
        )
    }

    /// Switches an interface off. The other end of its cable loses the carrier.
    pub(crate) fn down(&self, name: &str) -> Result<(), LabError> {
        let link = LinkUnspec::new_with_name(name).down().build();
        self.wait(
            format!("set {name} down"),
            self.handle.link().set(link).execute(),
        )
    }

    pub(crate) fn rename(&self, name: &str, to: &str) -> Result<(), LabError> {
        let link = LinkMessageBuilder::<LinkUnspec>::new()
            .index(self.index(name)?)
            .name(to)
            .build();
        self.wait(
            format!("rename {name} to {to}"),
            self.handle.link().set(link).execute(),
        )
    }

    pub(crate) fn set_mac(&self, name: &str, mac: Mac) -> Result<(), LabError> {
        let link = LinkUnspec::new_with_name(name)
            .address(mac.to_vec())
            .build();
        self.wait(
            format!("set the MAC address of {name}"),
            self.handle.link().set(link).execute(),
        )
    }

    pub(crate) fn carrier(&self, name: &str) -> Result<bool, LabError> {
        let link = self.link(name)?;
        Ok(link
            .attributes
            .iter()
            .any(|attribute| matches!(attribute, LinkAttribute::Carrier(1))))
    }

    /// Isolates a port of the switch: it no longer reaches other isolated ports.
    pub(crate) fn isolate(&self, port: &str, isolated: bool) -> Result<(), LabError> {
        let message = LinkBridgePort::new(self.index(port)?)
            .isolated(isolated)
            .build();
        self.wait(
            format!("isolate {port}"),
            self.handle.link().set_port(message).execute(),
        )
    }

    /// Moves a port to the switch `bridge`.
    pub(crate) fn attach(&self, port: &str, bridge: &str) -> Result<(), LabError> {
        let link = LinkUnspec::new_with_name(port)
            .controller(self.index(bridge)?)
            .build();
        self.wait(
            format!("move {port} to {bridge}"),
            self.handle.link().set(link).execute(),
        )
    }

    pub(crate) fn add_address(
        &self,
        name: &str,
        address: IpAddr,
        prefix: u8,
    ) -> Result<(), LabError> {
        let index = self.index(name)?;
        let mut request = self.handle.address().add(index, address, prefix);
        if address.is_ipv6() {
            // Addresses in a lab are unique, so duplicate address detection isn't needed.
            request.message_mut().header.flags |= AddressHeaderFlags::Nodad;
        }
        self.wait(format!("add {address} to {name}"), request.execute())?;
        // The kernel adds the route of an IPv6 address later, in a queue that all namespaces share.
        // Packets are lost until then.
        if address.is_ipv6() && self.link(name)?.header.flags.contains(LinkFlags::Running) {
            holds_within(ADDRESS_TIMEOUT, || self.is_local(address));
        }
        Ok(())
    }

    /// Whether the kernel delivers packets for `address` to this machine.
    fn is_local(&self, address: IpAddr) -> bool {
        let Ok(query) = RouteMessageBuilder::<IpAddr>::new().destination_prefix(address, 128)
        else {
            return false;
        };
        let route = self
            .runtime
            .block_on(self.handle.route().get(query.build()).execute().try_next());
        route.is_ok_and(|route| route.is_some_and(|route| route.header.kind == RouteType::Local))
    }

    pub(crate) fn remove_address(&self, name: &str, address: IpAddr) -> Result<(), LabError> {
        let index = self.index(name)?;
        let addresses = self.handle.address();
        self.wait(format!("remove {address} from {name}"), async {
            let mut found = addresses
                .get()
                .set_link_index_filter(index)
                .set_address_filter(address)
                .execute();
            while let Some(message) = found.try_next().await? {
                match addresses.del(message).execute().await {
                    // A daemon has removed it in the meantime.
                    Err(rtnetlink::Error::NetlinkError(refusal))
                        if refusal.to_io().kind() == io::ErrorKind::AddrNotAvailable => {}
                    result => result?,
                }
            }
            Ok(())
        })
    }

    /// Sets the default route of the IP version of `gateway`.
    pub(crate) fn set_default_route(&self, gateway: IpAddr) -> Result<(), LabError> {
        let request = self.handle.route().add(default_route(gateway)).replace();
        self.wait(format!("route through {gateway}"), request.execute())
    }

    pub(crate) fn remove_default_route(&self, gateway: IpAddr) -> Result<(), LabError> {
        self.wait(
            format!("remove the route through {gateway}"),
            self.handle.route().del(default_route(gateway)).execute(),
        )
    }

    /// Rejects packets to `address` with "host unreachable".
    pub(crate) fn add_unreachable_route(&self, address: Ipv4Addr) -> Result<(), LabError> {
        let request = self.handle.route().add(unreachable(address)).replace();
        self.wait(format!("refuse {address}"), request.execute())
    }

    pub(crate) fn remove_unreachable_route(&self, address: Ipv4Addr) -> Result<(), LabError> {
        self.wait(
            format!("accept {address}"),
            self.handle.route().del(unreachable(address)).execute(),
        )
    }

    /// Adds permanent entries to the neighbour table.
    pub(crate) fn add_neighbours(
        &self,
        name: &str,
        neighbours: impl IntoIterator<Item = (Ipv4Addr, Mac)>,
    ) -> Result<(), LabError> {
        let index = self.index(name)?;
        neighbours.into_iter().try_for_each(|(address, mac)| {
            let request = self
                .handle
                .neighbours()
                .add(index, address.into())
                .state(NeighbourState::Permanent);
            self.wait(
                format!("add the neighbour {address}"),
                request.link_layer_address(&mac).replace().execute(),
            )
        })
    }

    pub(crate) fn remove_neighbour(&self, name: &str, address: Ipv4Addr) -> Result<(), LabError> {
        let mut entry = NeighbourMessage::default();
        entry.header.family = AddressFamily::Inet;
        entry.header.ifindex = self.index(name)?;
        entry
            .attributes
            .push(NeighbourAttribute::Destination(NeighbourAddress::Inet(
                address,
            )));
        self.wait(
            format!("redirect {address}"),
            self.handle.neighbours().del(entry).execute(),
        )
    }

    fn index(&self, name: &str) -> Result<u32, LabError> {
        Ok(self.link(name)?.header.index)
    }

    fn link(&self, name: &str) -> Result<LinkMessage, LabError> {
        let doing = format!("look up {name}");
        let mut found = self.handle.link().get().match_name(name).execute();
        let missing = LabError::System {
            doing: doing.clone(),
            source: io::ErrorKind::NotFound.into(),
        };
        self.wait(doing, found.try_next())?.ok_or(missing)
    }

    fn wait<T>(
        &self,
        doing: String,
        request: impl Future<Output = Result<T, rtnetlink::Error>>,
    ) -> Result<T, LabError> {
        self.runtime.block_on(request).map_err(|error| {
            let source = match error {
                rtnetlink::Error::NetlinkError(refusal) => refusal.to_io(),
                other => io::Error::other(other),
            };
            LabError::System { doing, source }
        })
    }
}

fn default_route(gateway: IpAddr) -> RouteMessage {
    match gateway {
        IpAddr::V4(ip) => RouteMessageBuilder::<Ipv4Addr>::new().gateway(ip).build(),
        IpAddr::V6(ip) => RouteMessageBuilder::<Ipv6Addr>::new().gateway(ip).build(),
    }
}

fn unreachable(address: Ipv4Addr) -> RouteMessage {
    RouteMessageBuilder::<Ipv4Addr>::new()
        .destination_prefix(address, 32)
        .kind(RouteType::Unreachable)
        .build()
}
