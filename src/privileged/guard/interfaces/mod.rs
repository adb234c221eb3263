//! Follows the interfaces of the VIPs: they can disappear, come back as another interface, and
//! change in all other ways.
//!
//! The kernel's events only show that something may have changed. The guard then reads the
//! interface's state and adapts to it, so a report that is late or lost does no harm.

mod echo;
mod filter;
mod neighbours;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use self::echo::PingSockets;
use self::neighbours::ArpNdSockets;
use crate::clock::now;
use crate::guard::kernel::{InterfaceAddress, InterfaceEvent, Kernel, Link};
use crate::guard::protocol::GuardConfig;
use crate::guard::reporter::{KernelError, Reporter, and_n_more_suffix};
use crate::netlink::rule::padded_interface_name;
use chinthe_config::TUNNEL;
use chinthe_election::guard::{GuardVip, InterfaceIndex, Report, VipIndex, VipReport};
use chinthe_model::{LinkState, Mac, Time};

/// While an interface is unusable for a VIP, the guard polls its state this often, because the
/// kernel sends no event when IPv6 is switched on.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How long the guard waits for an interface's first IPv4 address, which can come by DHCP at boot.
/// After this time it assumes that the VIP is the interface's only address.
const ADDRESS_TIMEOUT: Duration = Duration::from_secs(5);

/// How long an interface may be without its own addresses before it counts as unusable for a VIP.
/// Programs that configure the network remove an address and add it again at once.
const ADDRESS_PAUSE: Duration = Duration::from_millis(200);

/// A network interface that has VIPs.
pub(crate) struct Interface {
    /// The interface's name, as the configuration gives it.
    pub(crate) name: String,
    /// The addresses of the VIPs on this interface.
    pub(crate) vips: Vec<IpAddr>,
    /// The interface's state in the kernel, and the guard's sockets on it. `None` while there is no
    /// interface with this name.
    pub(crate) open: Option<OpenInterface>,
    /// Until this time the interface is unusable for IPv4 VIPs, unless it gets an IPv4 address of
    /// its own.
    waits_until: Time,
    /// Since when the interface has had none of its own IPv4 addresses. VIPs don't count.
    ipv4_lost_at: Option<Time>,
    /// Since when the interface has had none of its own routable IPv6 addresses.
    ipv6_lost_at: Option<Time>,
}

/// An interface that exists, with the guard's sockets.
pub(crate) struct OpenInterface {
    pub(crate) link: Link,
    /// The interface's addresses except VIPs.
    own: Vec<InterfaceAddress>,
    pub(crate) neighbours: ArpNdSockets,
    pub(crate) echo: PingSockets,
}

/// How a network interface has changed since the guard last read its state from the kernel.
pub(crate) struct InterfaceChange {
    /// The index of the interface that had this name before the update.
    pub(crate) former_index: u32,
    /// The configured name now belongs to another interface, or the interface's MAC address has
    /// changed.
    pub(crate) is_replaced: bool,
    pub(crate) comes_up: bool,
    /// The interface's /32 and /128 addresses. Those of held VIPs have to be among them.
    pub(crate) present: Vec<IpAddr>,
}

/// Reads the interface with this name and its addresses. `None` and no addresses if it is missing.
async fn read_link_and_addresses(
    kernel: &Kernel,
    name: &str,
) -> Result<(Option<Link>, Vec<InterfaceAddress>), KernelError> {
    let link = kernel
        .link(name)
        .await
        .map_err(KernelError::for_action("read the interfaces"))?;
    let Some(link) = link else {
        return Ok((None, Vec::new()));
    };
    let addresses = kernel
        .usable_addresses(link.index)
        .await
        .map_err(KernelError::for_action("read the addresses"))?;
    Ok((Some(link), addresses))
}

impl Interface {
    /// Creates the record for the interface `name`, before its state is read from the kernel.
    fn new(name: &str, all_vips: &[GuardVip]) -> Self {
        let here = || all_vips.iter().filter(|vip| vip.interface == name);
        let vips = here()
            .flat_map(|vip| vip.addresses.iter().copied())
            .collect();
        // Don't wait for a first IPv4 address if a VIP was already in use on this interface, or if
        // it is the tunnel, which gets no address from other programs.
        let is_ready = here()
            .any(|vip| vip.inherited.hold.is_some() || vip.inherited.is_hidden || vip.is_routed);
        let waits_until = if is_ready {
            Time::ZERO
        } else {
            now() + ADDRESS_TIMEOUT
        };
        Self {
            name: name.to_owned(),
            vips,
            open: None,
            waits_until,
            ipv4_lost_at: None,
            ipv6_lost_at: None,
        }
    }

    /// The interface index; 0 if the interface is missing. No real interface has the index 0.
    pub(crate) fn index(&self) -> u32 {
        self.open.as_ref().map_or(0, |open| open.link.index)
    }

    /// The interface's primary name, padded for nftables rules. The configuration may use an
    /// alternative name, which rules don't match.
    pub(crate) fn name_for_nftables(&self) -> [u8; 16] {
        padded_interface_name(
            self.open
                .as_ref()
                .map_or(&self.name, |open| &open.link.name),
        )
    }

    /// The MAC address; all zeros if the interface is missing.
    pub(crate) fn mac(&self) -> Mac {
        self.open
            .as_ref()
            .map(|open| open.link.mac)
            .unwrap_or_default()
    }

    fn is_up(&self) -> bool {
        self.open.as_ref().is_some_and(|open| open.link.up)
    }

    /// Updates this record from the interface's state in the kernel. A new interface gets new
    /// sockets. `node` is the node's own address, and `is_vip` recognizes the addresses of all
    /// VIPs.
    fn update_from_kernel_state(
        &mut self,
        link: Option<Link>,
        mut own: Vec<InterfaceAddress>,
        node: IpAddr,
        is_vip: impl Fn(&IpAddr) -> bool,
    ) -> Result<(), KernelError> {
        // The guard has added all addresses of the tunnel, except the link-local one of IPv6.
        let is_from_guard =
            |ip: IpAddr| self.name == TUNNEL && (ip.is_ipv4() || is_routable_ipv6(ip));
        own.retain(|address| !is_vip(&address.ip) && !is_from_guard(address.ip));
        // Sort the node's own address first, because the first one becomes the source of ARP and ND
        // requests.
        own.sort_by_key(|address| address.ip != node);
        let before = self.open.as_ref().map_or(&[][..], |open| &open.own);
        update_address_loss_time(&mut self.ipv4_lost_at, before, &own, |ip| ip.is_ipv4());
        update_address_loss_time(&mut self.ipv6_lost_at, before, &own, is_routable_ipv6);
        if own.iter().any(|address| address.ip.is_ipv4()) {
            self.waits_until = Time::ZERO;
        }
        let Some(link) = link else {
            self.open = None;
            return Ok(());
        };
        let mut open = match self
            .open
            .take()
            .filter(|open| open.link.index == link.index)
        {
            Some(open) => open,
            None => OpenInterface::new(&self.name, link.clone(), &self.vips)?,
        };
        let sources: Vec<IpAddr> = own.iter().map(|address| address.ip).collect();
        open.neighbours.set_source_addresses(link.mac, &sources);
        open.link = link;
        open.own = own;
        self.open = Some(open);
        Ok(())
    }

    /// The time at which the interface becomes unusable because it has lost its own addresses, if
    /// that is still to come.
    fn address_loss_deadline(&self, now: Time) -> Option<Time> {
        let lost_at = self.ipv4_lost_at.into_iter().chain(self.ipv6_lost_at);
        lost_at
            .map(|at| at + ADDRESS_PAUSE)
            .filter(|at| now < *at)
            .min()
    }

    /// The sender address to put into ARP requests in place of a VIP that this node has without
    /// holding it: an own address of the same subnet, or else 0.0.0.0 (RFC 5227 section 1.1).
    pub(crate) fn arp_sender_for(&self, vip: Ipv4Addr) -> Ipv4Addr {
        match self.own_address_in_subnet_of(vip.into()) {
            Some(IpAddr::V4(address)) => address,
            Some(IpAddr::V6(_)) | None => Ipv4Addr::UNSPECIFIED,
        }
    }

    /// Whether an own address of the interface brings a route to the subnet of a VIP.
    pub(crate) fn reaches_subnet_of(&self, vip: IpAddr) -> bool {
        self.own_address_in_subnet_of(vip).is_some()
    }

    /// The interface's first own address in the subnet of a VIP.
    fn own_address_in_subnet_of(&self, vip: IpAddr) -> Option<IpAddr> {
        let mut own = self.open.as_ref()?.own.iter();
        Some(own.find(|own| own.has_in_subnet(vip))?.ip)
    }

    /// The addresses of a VIP whose subnet is unknown, because the interface has no own address in
    /// it and the VIP has no prefix length. Empty if the interface is missing.
    fn addresses_with_unknown_subnet(&self, vip: &GuardVip) -> impl Iterator<Item = IpAddr> {
        let is_configured = |address| vip.subnets.iter().any(|(known, _)| *known == address);
        let is_on_link = self.open.is_some() && !vip.is_routed;
        let on_link = if is_on_link { &vip.addresses[..] } else { &[] };
        let addresses = on_link.iter().copied();
        addresses
            .filter(move |address| !self.reaches_subnet_of(*address) && !is_configured(*address))
    }

    /// The interface's state for a VIP with these addresses: down, or usable for all, some or none
    /// of the addresses.
    fn link_state_for_vip(&self, vip: &[IpAddr]) -> LinkState {
        let Some(OpenInterface { link, .. }) = self.open.as_ref().filter(|open| open.link.up)
        else {
            return LinkState::Down;
        };
        if vip
            .iter()
            .all(|address| self.is_usable_for_address(*address))
        {
            LinkState::Up
        } else if vip
            .iter()
            .any(|address| self.is_usable_for_address(*address))
        {
            LinkState::Partial
        } else if vip.iter().any(IpAddr::is_ipv6) && !link.has_ipv6 {
            LinkState::AddressRefused
        } else {
            LinkState::WithoutAddress
        }
    }

    /// Whether the interface is usable for a VIP address of this IP version: it has not lost its
    /// own addresses of that version, and doesn't still wait for its first one.
    pub(crate) fn is_usable_for_address(&self, vip: IpAddr) -> bool {
        let now = now();
        let is_lost =
            |lost_at: Option<Time>| lost_at.is_some_and(|at| now.since(at) >= ADDRESS_PAUSE);
        if vip.is_ipv4() {
            !is_lost(self.ipv4_lost_at) && now >= self.waits_until
        } else {
            !is_lost(self.ipv6_lost_at) && self.open.as_ref().is_some_and(|open| open.link.has_ipv6)
        }
    }
}

/// Stores when an interface has lost its last own address of one IP version.
fn update_address_loss_time(
    lost_at: &mut Option<Time>,
    before: &[InterfaceAddress],
    own: &[InterfaceAddress],
    has_version: impl Fn(IpAddr) -> bool,
) {
    if own.iter().any(|address| has_version(address.ip)) {
        *lost_at = None;
    } else if before.iter().any(|address| has_version(address.ip)) {
        *lost_at = Some(now());
    }
}

/// Whether an address is an IPv6 address with a route beyond the link-local addresses.
fn is_routable_ipv6(address: IpAddr) -> bool {
    matches!(address, IpAddr::V6(address) if !address.is_unicast_link_local())
}

impl OpenInterface {
    fn new(name: &str, link: Link, vips: &[IpAddr]) -> Result<Self, KernelError> {
        let neighbours = ArpNdSockets::open(link.index, vips);
        let neighbours = neighbours.map_err(KernelError::for_action("open a packet socket"))?;
        let echo = PingSockets::open(name, vips.iter().any(IpAddr::is_ipv6));
        let echo = echo.map_err(KernelError::for_action("open a raw socket"))?;
        Ok(Self {
            link,
            own: Vec::new(),
            neighbours,
            echo,
        })
    }
}

/// The interfaces of all VIPs.
pub(crate) struct Interfaces {
    pub(crate) kernel: Kernel,
    reporter: Reporter,
    pub(crate) all: Vec<Interface>,
    /// The VIPs with their interfaces, in the order of the guard's VIPs.
    pub(crate) vips: Vec<AttachedVip>,
    /// The node's own address.
    pub(crate) node: IpAddr,
    /// All interfaces of this machine, by their index.
    pub(crate) links: BTreeMap<u32, Link>,
    /// When the state of the interfaces is read again, although the kernel has reported no change.
    pub(crate) recheck_at: Option<Time>,
}

/// A VIP with its interface.
pub(crate) struct AttachedVip {
    pub(crate) config: GuardVip,
    /// The VIP's interface, as an index into [`Interfaces::all`].
    pub(crate) interface: InterfaceIndex,
    /// The last [`VipReport::Link`] that was sent for this VIP, so that only changes are reported.
    reported: Option<VipReport>,
}

impl Interfaces {
    /// Reads the state of the VIPs' interfaces, and opens the ARP, ND and ICMP sockets on those
    /// that exist. A missing interface is no error: the guard waits for it to appear.
    pub(crate) async fn open(
        config: &GuardConfig,
        kernel: Kernel,
        reporter: Reporter,
    ) -> Result<Self, KernelError> {
        let mut all = Vec::<Interface>::new();
        let mut vips = Vec::new();
        for vip in &config.vips {
            let interface = all
                .iter()
                .position(|known| known.name == vip.interface)
                .unwrap_or(all.len());
            if interface == all.len() {
                let mut new = Interface::new(&vip.interface, &config.vips);
                // Count former VIPs as VIPs too. The guard is about to remove them, and that must
                // not look like the loss of an own address.
                let is_vip = |address: &IpAddr| {
                    config
                        .vips
                        .iter()
                        .any(|vip| vip.addresses.contains(address))
                        || config.former_addresses.contains(address)
                };
                let (link, addresses) = read_link_and_addresses(&kernel, &vip.interface).await?;
                new.update_from_kernel_state(link, addresses, config.address, is_vip)?;
                all.push(new);
            }
            vips.push(AttachedVip {
                config: vip.clone(),
                interface: InterfaceIndex(interface),
                reported: None,
            });
        }
        let links = kernel
            .links()
            .await
            .into_iter()
            .flatten()
            .map(|link| (link.index, link))
            .collect();
        Ok(Self {
            kernel,
            reporter,
            all,
            vips,
            node: config.address,
            links,
            recheck_at: None,
        })
    }

    /// The interface of a VIP.
    pub(crate) fn interface_of_vip(&self, vip: VipIndex) -> &Interface {
        &self.all[self.vips[vip].interface]
    }

    pub(crate) fn vips_on(&self, interface: InterfaceIndex) -> impl Iterator<Item = VipIndex> {
        VipIndex::all(&self.vips).filter(move |vip| self.vips[*vip].interface == interface)
    }

    pub(crate) fn vip_with_address(&self, address: IpAddr) -> Option<VipIndex> {
        self.vips
            .iter()
            .position(|vip| vip.config.addresses.contains(&address))
            .map(VipIndex)
    }

    /// Whether the VIP's interface is up and usable for all of the VIP's addresses.
    pub(crate) fn is_usable_for(&self, vip: VipIndex) -> bool {
        self.interface_of_vip(vip)
            .link_state_for_vip(&self.vips[vip].config.addresses)
            == LinkState::Up
    }

    /// Whether a MAC address belongs to this machine. Linux also answers ARP requests for the
    /// addresses of other interfaces, so a second interface on the same network answers for a VIP.
    pub(crate) fn is_own_mac(&self, mac: Mac) -> bool {
        self.links.values().any(|own| own.mac == mac)
    }

    /// Updates the list of this machine's interfaces from the kernel's events. Returns the indexes
    /// in `all` of the VIPs' interfaces that may have changed.
    pub(crate) fn apply_events_and_list_affected(
        &mut self,
        changes: &[InterfaceEvent],
    ) -> BTreeSet<InterfaceIndex> {
        let mut affected = BTreeSet::new();
        for change in changes {
            match change {
                InterfaceEvent::Link(link) => drop(self.links.insert(link.index, link.clone())),
                InterfaceEvent::LinkRemoved { interface } => drop(self.links.remove(interface)),
                InterfaceEvent::Address { .. } | InterfaceEvent::Unknown => {}
            }
            let is_affected = |interface: &Interface| match change {
                InterfaceEvent::Address { interface: index }
                | InterfaceEvent::LinkRemoved { interface: index } => interface.index() == *index,
                // Any link event may concern a missing interface. Comparing names is not enough,
                // because the configuration can use an alternative name.
                InterfaceEvent::Link(link) => {
                    interface.open.is_none() || interface.index() == link.index
                }
                InterfaceEvent::Unknown => true,
            };
            affected
                .extend(InterfaceIndex::all(&self.all).filter(|at| is_affected(&self.all[*at])));
        }
        affected
    }

    /// Reads the state of an interface from the kernel, and returns how it has changed. `None` if
    /// reading fails.
    pub(crate) async fn reread_interface(&mut self, at: InterfaceIndex) -> Option<InterfaceChange> {
        let Self {
            kernel,
            reporter,
            vips,
            node,
            ..
        } = self;
        let interface = &mut self.all[at];
        let report = |name: &str, KernelError { action, error }| {
            reporter.report_trouble(format!("interface `{name}`: can't {action}: {error}"));
        };
        let state = reporter
            .await_with_heartbeats(read_link_and_addresses(kernel, &interface.name))
            .await;
        let (link, addresses) = state.map_err(|error| report(&interface.name, error)).ok()?;
        let present = addresses
            .iter()
            .filter(|address| address.has_host_prefix())
            .map(|address| address.ip)
            .collect();
        let is_vip = |address: &IpAddr| {
            vips.iter()
                .any(|vip| vip.config.addresses.contains(address))
        };
        let was_up = interface.is_up();
        let former_index = interface.index();
        let former_mac = interface.mac();
        if let Err(error) = interface.update_from_kernel_state(link, addresses, *node, is_vip) {
            report(&interface.name, error);
        }
        let is_replaced = (former_index, former_mac) != (interface.index(), interface.mac());
        Some(InterfaceChange {
            former_index,
            is_replaced,
            comes_up: interface.is_up() && !was_up,
            present,
        })
    }

    /// Removes the interface's unresolved neighbour entries, so that the kernel asks for them again
    /// at once. They could not be resolved because the link was down, or because the fence dropped
    /// the requests after the MAC address had changed.
    pub(crate) async fn remove_unresolved_neighbours(&self, at: InterfaceIndex) {
        let interface = &self.all[at];
        if let Err(error) = self
            .reporter
            .await_with_heartbeats(self.kernel.remove_unresolved_neighbours(interface.index()))
            .await
        {
            self.reporter.report_trouble(format!(
                "can't clear the neighbour table of {}: {error}",
                interface.name
            ));
        }
    }

    /// Reports for each VIP whether its interface is usable, if that has changed.
    pub(crate) fn report_link_states(&mut self) {
        let now = now();
        self.recheck_at = None;
        for vip in &mut self.vips {
            let interface = &self.all[vip.interface];
            let state = interface.link_state_for_vip(&vip.config.addresses);
            let mac = interface.mac();
            let next = match state {
                LinkState::Up => interface.address_loss_deadline(now),
                _ => Some(now + RECHECK_INTERVAL),
            };
            self.recheck_at = self.recheck_at.into_iter().chain(next).min();
            let knows_subnet = interface
                .addresses_with_unknown_subnet(&vip.config)
                .next()
                .is_none();
            let report = VipReport::Link {
                state,
                mac,
                knows_subnet,
            };
            if vip.reported.replace(report.clone()).as_ref() != Some(&report) {
                self.reporter
                    .queue_report(&Report::Vip(vip.config.id, report));
            }
        }
    }

    /// Reports VIPs to whose subnets this node has no route, because neither an own address nor the
    /// configuration shows them.
    pub(crate) fn report_unknown_subnets(&self) {
        let mut unknown = self.vips.iter().flat_map(
            |AttachedVip {
                 config, interface, ..
             }| {
                self.all[*interface]
                    .addresses_with_unknown_subnet(config)
                    .map(|address| (address, &config.interface))
            },
        );
        if let Some((address, interface)) = unknown.next() {
            self.reporter.report_trouble(format!(
                "{interface} has no address in the subnet of the VIP {address}{}: hosts of this subnet get no reply unless the VIP is \
                 written with its prefix length",
                and_n_more_suffix(1 + unknown.count())
            ));
        }
    }
}
