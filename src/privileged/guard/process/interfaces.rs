//! Follows the interfaces of the VIPs: they can disappear, come back as another interface, and change in all other ways.
//!
//! The kernel's reports only show that something may have changed. The guard then reads the interface's state and adapts to
//! it, so a report that is late or lost does no harm.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use super::GuardProcess;
use super::vip::Vip;
use crate::guard::address::{Batch, Change, InterfaceAddress, Kernel, Link};
use crate::guard::clock::now;
use crate::guard::echo::Echo;
use crate::guard::neighbours::Neighbours;
use crate::guard::protocol::{Report, VipReport};
use crate::netlink::rule::interface_name;
use chinthe_core::{LinkState, Mac, Time};

/// While a VIP's interface can't have it, the guard reads the interface's state this often: the kernel doesn't report that
/// IPv6 was switched on.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How long an interface may wait for its first IPv4 address: at boot it can come by DHCP. After this time the VIP may be the
/// only one.
pub(super) const ADDRESS_PATIENCE: Duration = Duration::from_secs(5);

/// A VIP stays on an interface that is without its own addresses for this long. Programs that configure the network remove
/// an address and add it again at once.
const ADDRESS_PAUSE: Duration = Duration::from_millis(200);

/// A network interface that has VIPs.
pub(super) struct Interface {
    /// The name in the configuration.
    pub(super) name: String,
    /// The addresses of its VIPs.
    vips: Vec<IpAddr>,
    /// `None` while there is no interface with this name.
    pub(super) open: Option<OpenInterface>,
    /// Until then it waits for its first IPv4 address.
    waits_until: Time,
    /// Since when it has none of the IPv4 or IPv6 addresses any more that it had besides the VIPs.
    ipv4_lost_at: Option<Time>,
    ipv6_lost_at: Option<Time>,
}

/// An interface that exists, with the guard's sockets.
pub(super) struct OpenInterface {
    pub(super) link: Link,
    /// The interface's addresses except VIPs.
    own: Vec<InterfaceAddress>,
    pub(super) neighbours: Neighbours,
    pub(super) echo: Echo,
}

/// The state of an interface in the kernel.
pub(super) struct State {
    link: Link,
    addresses: Vec<InterfaceAddress>,
}

/// How an interface differs from its last state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Difference {
    /// Not at all, or it went down.
    None,
    /// It is up again.
    ComesUp,
    /// It is another interface, or has another link-layer address.
    Replaced,
}

/// What failed on an interface.
pub(super) struct InterfaceError {
    pub(super) action: &'static str,
    pub(super) error: io::Error,
}

impl InterfaceError {
    fn during(action: &'static str) -> impl FnOnce(io::Error) -> Self {
        move |error| Self { action, error }
    }
}

impl State {
    /// Reads the state of the interface with this name. `None` if there is none.
    pub(super) async fn read(kernel: &Kernel, name: &str) -> Result<Option<Self>, InterfaceError> {
        let link = kernel.link(name).await.map_err(InterfaceError::during("read the interfaces"))?;
        let Some(link) = link else { return Ok(None) };
        let addresses = kernel.addresses(link.index).await;
        let addresses = addresses.map_err(InterfaceError::during("read the addresses"))?;
        Ok(Some(Self { link, addresses }))
    }
}

impl Interface {
    /// An interface that has not been looked for yet. `vips` are the addresses of its VIPs.
    pub(super) fn new(name: &str, vips: Vec<IpAddr>, waits_until: Time) -> Self {
        Self { name: name.to_owned(), vips, open: None, waits_until, ipv4_lost_at: None, ipv6_lost_at: None }
    }

    /// The kernel's number of the interface; 0 if it is missing. The kernel gives this number to no interface.
    pub(super) fn index(&self) -> u32 {
        self.open.as_ref().map_or(0, |open| open.link.index)
    }

    /// The kernel's own name of the interface. The configuration may have an alternative one.
    pub(super) fn name_in_rules(&self) -> [u8; 16] {
        interface_name(self.open.as_ref().map_or(&self.name, |open| &open.link.name))
    }

    /// The link-layer address; all zeros if the interface is missing.
    pub(super) fn mac(&self) -> Mac {
        self.open.as_ref().map(|open| open.link.mac).unwrap_or_default()
    }

    fn is_up(&self) -> bool {
        self.open.as_ref().is_some_and(|open| open.link.up)
    }

    /// Adapts to the state in the kernel. A new interface gets new sockets. `node` is the node's own address, and `is_vip`
    /// recognizes the addresses of all VIPs.
    pub(super) fn adapt(
        &mut self,
        state: Option<State>,
        node: IpAddr,
        is_vip: impl Fn(&IpAddr) -> bool,
    ) -> Result<(), InterfaceError> {
        let (link, mut own) = match state {
            Some(State { link, addresses }) => (Some(link), addresses),
            None => (None, Vec::new()),
        };
        own.retain(|address| !is_vip(&address.ip));
        // The node's own address is the preferred source.
        own.sort_by_key(|address| address.ip != node);
        let before = self.open.as_ref().map_or(&[][..], |open| &open.own);
        update_lost_at(&mut self.ipv4_lost_at, before, &own, |ip| ip.is_ipv4());
        update_lost_at(&mut self.ipv6_lost_at, before, &own, is_routable_ipv6);
        if own.iter().any(|address| address.ip.is_ipv4()) {
            self.waits_until = Time::ZERO;
        }
        let Some(link) = link else {
            self.open = None;
            return Ok(());
        };
        let mut open = match self.open.take().filter(|open| open.link.index == link.index) {
            Some(open) => open,
            None => OpenInterface::new(&self.name, link.clone(), &self.vips)?,
        };
        let sources: Vec<IpAddr> = own.iter().map(|address| address.ip).collect();
        open.neighbours.set_sources(link.mac, &sources);
        (open.link, open.own) = (link, own);
        self.open = Some(open);
        Ok(())
    }

    /// When the loss of its own addresses will have an effect.
    fn loss_counts_at(&self, now: Time) -> Option<Time> {
        let lost_at = self.ipv4_lost_at.into_iter().chain(self.ipv6_lost_at);
        lost_at.map(|at| at + ADDRESS_PAUSE).filter(|at| now < *at).min()
    }

    /// The sender that an ARP request names instead of a VIP: an own address of the same subnet, or none (RFC 5227 section 1.1).
    pub(super) fn arp_sender_for(&self, vip: Ipv4Addr) -> Ipv4Addr {
        let mut own = self.open.iter().flat_map(|open| &open.own).filter(|own| own.has_in_subnet(vip.into()));
        match own.next().map(|own| own.ip) {
            Some(IpAddr::V4(address)) => address,
            Some(IpAddr::V6(_)) | None => Ipv4Addr::UNSPECIFIED,
        }
    }

    /// Whether an own address of the interface brings a route to the subnet of a VIP.
    pub(super) fn reaches_subnet_of(&self, vip: IpAddr) -> bool {
        self.open.iter().flat_map(|open| &open.own).any(|own| own.has_in_subnet(vip))
    }

    /// Whether the interface can have a VIP with these addresses.
    fn state_for(&self, vip: &[IpAddr]) -> LinkState {
        let Some(OpenInterface { link, .. }) = self.open.as_ref().filter(|open| open.link.up) else {
            return LinkState::Down;
        };
        if vip.iter().all(|address| self.can_have(*address)) {
            LinkState::Up
        } else if vip.iter().any(|address| self.can_have(*address)) {
            LinkState::Partial
        } else if vip.iter().any(IpAddr::is_ipv6) && !link.has_ipv6 {
            LinkState::AddressRefused
        } else {
            LinkState::WithoutAddress
        }
    }

    /// Whether the interface can have an address, and a route to the clients that use it.
    pub(super) fn can_have(&self, vip: IpAddr) -> bool {
        let now = now();
        let is_lost = |lost_at: Option<Time>| lost_at.is_some_and(|at| now.since(at) >= ADDRESS_PAUSE);
        if vip.is_ipv4() {
            !is_lost(self.ipv4_lost_at) && now >= self.waits_until
        } else {
            !is_lost(self.ipv6_lost_at) && self.open.as_ref().is_some_and(|open| open.link.has_ipv6)
        }
    }
}

/// Stores when an interface has lost its last own address of one IP version.
fn update_lost_at(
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

/// Whether it is an IPv6 address with a route beyond the link-local addresses.
fn is_routable_ipv6(address: IpAddr) -> bool {
    matches!(address, IpAddr::V6(address) if !address.is_unicast_link_local())
}

impl OpenInterface {
    fn new(name: &str, link: Link, vips: &[IpAddr]) -> Result<Self, InterfaceError> {
        let neighbours = Neighbours::open(link.index, vips);
        let neighbours = neighbours.map_err(InterfaceError::during("open a packet socket"))?;
        let echo = Echo::open(name, vips.iter().any(IpAddr::is_ipv6));
        let echo = echo.map_err(InterfaceError::during("open a raw socket"))?;
        Ok(Self { link, own: Vec::new(), neighbours, echo })
    }
}

impl GuardProcess {
    /// Adapts to what the kernel has reported.
    pub(super) async fn handle_kernel_changes(&mut self, changes: Vec<Change>) {
        let mut affected = BTreeSet::new();
        let (mut network_changed, mut fence_outdated) = (false, false);
        for change in changes {
            match &change {
                Change::Link(link) => drop(self.own_macs.insert(link.index, link.mac)),
                Change::LinkRemoved { interface } => drop(self.own_macs.remove(interface)),
                Change::Address { .. } | Change::Unknown => {}
            }
            let is_affected = |interface: &Interface| match &change {
                Change::Address { interface: index } | Change::LinkRemoved { interface: index } => {
                    interface.index() == *index
                }
                // The configuration can have an alternative name, so each new interface may be a missing one.
                Change::Link(link) => interface.open.is_none() || interface.index() == link.index,
                Change::Unknown => true,
            };
            affected.extend((0..self.interfaces.len()).filter(|at| is_affected(&self.interfaces[*at])));
            network_changed |= matches!(change, Change::Address { .. } | Change::Unknown);
            fence_outdated |= matches!(change, Change::Unknown);
            match (&change, &mut self.fence) {
                (Change::Link(link), Some(fence)) => fence.update_interface(link, now()),
                (Change::LinkRemoved { interface }, Some(fence)) => fence.forget_interface(*interface),
                (_, _) => {}
            }
        }
        self.follow_interfaces(affected, network_changed, fence_outdated).await;
    }

    /// Reads the state of the interfaces again if one of them can't have its VIPs.
    pub(super) async fn recheck_interfaces(&mut self) {
        if self.recheck_at.is_some_and(|at| now() >= at) {
            self.recheck_interfaces_now().await;
        }
    }

    pub(super) async fn recheck_interfaces_now(&mut self) {
        self.follow_interfaces(0..self.interfaces.len(), false, false).await;
    }

    /// Reads the state of some interfaces, adapts to it, and reports it.
    async fn follow_interfaces(
        &mut self,
        interfaces: impl IntoIterator<Item = usize>,
        mut network_changed: bool,
        mut fence_outdated: bool,
    ) {
        let mut changed = Vec::new();
        for interface in interfaces {
            let difference = self.follow_interface(interface).await;
            network_changed |= difference == Difference::Replaced;
            fence_outdated |= difference == Difference::Replaced;
            if difference != Difference::None {
                changed.push(interface);
            }
        }
        if fence_outdated {
            self.install_fence(&[]).await;
        }
        for interface in changed {
            self.forget_unresolved(interface).await;
        }
        // The daemon opens its own sockets before it takes a VIP.
        if network_changed {
            self.check_foreign_vips_at(now());
            self.report(&Report::NetworkChanged);
        }
        self.report_links();
    }

    /// Reads the state of an interface and adapts to it.
    async fn follow_interface(&mut self, at: usize) -> Difference {
        let state = match self.wait_for(State::read(&self.kernel, &self.interfaces[at].name)).await {
            Ok(state) => state,
            Err(error) => {
                self.report_interface_error(at, &error);
                return Difference::None;
            }
        };
        let present = state.iter().flat_map(|state| &state.addresses);
        let present: Vec<IpAddr> =
            present.filter(|address| address.is_single()).map(|address| address.ip).collect();
        let vips = &self.vips;
        let is_vip = |address: &IpAddr| vips.iter().any(|vip| vip.addresses.contains(address));
        let interface = &mut self.interfaces[at];
        let (was_up, before) = (interface.is_up(), (interface.index(), interface.mac()));
        let adapted = interface.adapt(state, self.address, is_vip);
        let (index, is_up) = (interface.index(), interface.is_up());
        let is_replaced = before != (index, interface.mac());
        if let Err(error) = adapted {
            self.report_interface_error(at, &error);
        }
        if before.0 != index {
            self.remove_vips_from(before.0, at).await;
        }
        for vip in 0..self.vips.len() {
            if self.vips[vip].interface == at {
                self.keep_on_interface(vip, is_replaced, &present).await;
            }
        }
        match (is_replaced, is_up && !was_up) {
            (true, _) => Difference::Replaced,
            (false, true) => Difference::ComesUp,
            (false, false) => Difference::None,
        }
    }

    /// Has the kernel ask again for neighbours that did not answer: the link was down, or the fence has dropped the requests
    /// because of their new link-layer address.
    async fn forget_unresolved(&self, at: usize) {
        let interface = &self.interfaces[at];
        if let Err(error) = self.wait_for(self.kernel.forget_unresolved(interface.index())).await {
            let name = &interface.name;
            self.report_trouble(&format!("can't clear the neighbour table of {name}: {error}"));
        }
    }

    fn report_interface_error(&self, at: usize, InterfaceError { action, error }: &InterfaceError) {
        self.report_trouble(&format!("interface `{}`: can't {action}: {error}", self.interfaces[at].name));
    }

    /// Removes the held VIPs of the interface `at` from the one that had its name until now.
    async fn remove_vips_from(&self, former: u32, at: usize) {
        let mut batch = Batch::default();
        for vip in self.vips.iter().filter(|vip| vip.interface == at && vip.hold.is_some()) {
            vip.addresses.iter().for_each(|address| batch.remove(former, *address));
        }
        // This succeeds if the interface is gone.
        self.report_refused("remove", &self.wait_for(self.kernel.apply(batch)).await);
    }

    /// Keeps a held VIP on its interface, which has the addresses `present`.
    async fn keep_on_interface(&mut self, vip: usize, is_replaced: bool, present: &[IpAddr]) {
        let now = now();
        // The daemon releases the VIP if the interface can't have it.
        if !self.vips[vip].is_held(now) || !self.is_usable_for(vip) {
            return;
        }
        let known = &mut self.vips[vip];
        if let Some(hold) = known.hold.as_mut().filter(|_| is_replaced) {
            // The neighbours still send to the old link-layer address.
            hold.announcements.repeat(true, now);
        }
        if !known.leased.iter().all(|address| present.contains(address)) {
            self.end_removed_hold(vip).await;
        }
    }

    /// Reports which VIPs their interfaces can have, if that has changed.
    pub(super) fn report_links(&mut self) {
        let now = now();
        let mut recheck_at = None;
        for at in 0..self.vips.len() {
            let vip = &self.vips[at];
            let interface = &self.interfaces[vip.interface];
            let (state, mac) = (interface.state_for(&vip.addresses), interface.mac());
            let next = match state {
                LinkState::Up => interface.loss_counts_at(now),
                _ => Some(now + RECHECK_INTERVAL),
            };
            recheck_at = recheck_at.into_iter().chain(next).min();
            let knows_subnet = interface.open.is_none() || self.unknown_subnets(vip).next().is_none();
            let report = VipReport::Link { state, mac, knows_subnet };
            if vip.reported_link.as_ref() != Some(&report) {
                self.vips[at].reported_link = Some(report.clone());
                self.report_vip(at, report);
            }
        }
        self.recheck_at = recheck_at;
    }

    /// Reports VIPs to whose subnets this node has no route, because neither an own address nor the configuration shows them.
    pub(super) fn report_unknown_subnets(&self) {
        let open = self.vips.iter().filter(|vip| self.interfaces[vip.interface].open.is_some());
        let unknown: Vec<_> =
            open.flat_map(|vip| self.unknown_subnets(vip).map(|address| (address, vip.interface))).collect();
        if let Some((address, interface)) = unknown.first() {
            let more =
                if unknown.len() > 1 { format!(" and {} more", unknown.len() - 1) } else { String::new() };
            self.report_trouble(&format!(
                "{} has no address in the subnet of the VIP {address}{more}: hosts of this subnet get no answer unless the VIP is \
                 written with its prefix length",
                self.interfaces[*interface].name
            ));
        }
    }

    /// The addresses of a VIP to whose subnets neither an own address of the interface nor the VIP's prefix length leads.
    fn unknown_subnets<'g>(&'g self, vip: &'g Vip) -> impl Iterator<Item = IpAddr> + 'g {
        let interface = &self.interfaces[vip.interface];
        let is_configured = |address| vip.subnets.iter().any(|(known, _)| *known == address);
        let addresses = vip.addresses.iter().copied();
        addresses.filter(move |address| !interface.reaches_subnet_of(*address) && !is_configured(*address))
    }

    /// Whether the interface of a VIP can have it, as far as the kernel shows.
    pub(super) fn is_usable_for(&self, vip: usize) -> bool {
        let vip = &self.vips[vip];
        self.interfaces[vip.interface].state_for(&vip.addresses) == LinkState::Up
    }
}
