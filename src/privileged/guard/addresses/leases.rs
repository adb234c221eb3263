//! The addresses of the VIPs in the kernel, with their routes.

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::net::IpAddr;
use std::task::{Context, Poll, ready};

use tokio::task::JoinHandle;

use crate::clock::now;
use crate::guard::firewall::ring::synthetic_next_hop_address;
use crate::guard::interfaces::{InterfaceChange, Interfaces};
use crate::guard::kernel::hidden::{AnchorInterface, anchor_of};
use crate::guard::kernel::tunnel::{self, ANCHOR};
use crate::guard::kernel::{ANY_ROUTE, ErrorsByAddress, LOOPBACK, RtnetlinkBatch, VipRoutes};
use crate::guard::part::{FollowUp, Part, Shared, poll_task};
use crate::guard::protocol::GuardConfig;
use crate::guard::reporter::{KernelError, Reporter};
use chinthe_config::Route;
use chinthe_election::guard::{
    Guard, GuardEvent, InterfaceIndex, OptionalKernelFeature, Report, VipIndex,
};
use chinthe_model::timing::LEASE_RENEWAL;
use chinthe_model::{Mac, Time};

/// Adds, renews and removes the VIPs' addresses in the kernel, and passes the results to the
/// guard's state machine. Each address is a *lease*: the kernel removes it unless it is renewed.
pub(crate) struct AddressLeases {
    reporter: Reporter,
    /// The addresses and the next hop that are installed for each VIP, in the order of the guard's
    /// VIPs.
    vips: Vec<AddressLease>,
    /// Addresses that the previous guard had on another interface, or for a VIP that a reload has
    /// removed. This guard removes them.
    former_addresses: Vec<IpAddr>,
    routes: VipRoutes,
    /// Without it, the addresses of hidden VIPs are on `lo`.
    anchors: Option<AnchorInterface>,
    /// The error with which the kernel has refused a VIP's route at the last renewal of the
    /// addresses.
    refused_route: Option<String>,
    /// The task that renews the lifetimes of the VIPs' addresses, while the kernel has not finished
    /// it.
    renewal: Option<JoinHandle<ErrorsByAddress>>,
}

/// The addresses and the next hop that the kernel has for one VIP, while this node holds the VIP or
/// still serves its old connections.
#[derive(Clone, Default)]
struct AddressLease {
    /// The VIP's addresses that the guard has added to the kernel and renews. Those of an IP
    /// version for which the interface is unusable are left out.
    addresses: Vec<IpAddr>,
    /// The kernel has the anchors of these addresses, as it does for a hidden VIP.
    has_anchors: bool,
    /// The MAC address of the node that gets the VIP's packets if this node doesn't have their
    /// connection: the next node in the ring. A next hop is installed for it.
    next: Option<Mac>,
    /// The nodes that were `next` before, each with the time from which its next hop may be
    /// removed. The ring's rules use that next hop until the kernel has replaced them.
    former_next: Vec<(Mac, Time)>,
    /// Whether `former_next` has got the nodes for which an earlier guard may have left a next hop.
    knows_earlier_next_hops: bool,
}

impl AddressLeases {
    pub(crate) async fn open(
        config: &GuardConfig,
        interfaces: &Interfaces,
        reporter: Reporter,
    ) -> Self {
        let needs_anchors =
            config.vips.iter().any(|vip| !vip.is_routed) || !config.former_addresses.is_empty();
        let anchors = if needs_anchors {
            reporter
                .await_with_heartbeats(AnchorInterface::open(config.instance, &interfaces.kernel))
                .await
        } else {
            None
        };
        Self {
            anchors,
            reporter,
            vips: vec![AddressLease::default(); config.vips.len()],
            former_addresses: config.former_addresses.clone(),
            routes: VipRoutes {
                configured: config.routes.clone(),
                former: config.former_routes.clone(),
            },
            refused_route: None,
            renewal: None,
        }
    }

    pub(crate) async fn close(&self, interfaces: &Interfaces) {
        if let Some(anchors) = self.anchors {
            anchors.close(&interfaces.kernel).await;
        }
    }

    pub(crate) fn leased_addresses(&self, vip: VipIndex) -> &[IpAddr] {
        &self.vips[vip].addresses
    }

    pub(crate) async fn add_addresses(
        &mut self,
        vips: &[VipIndex],
        guard: &mut Guard,
        interfaces: &Interfaces,
    ) {
        // An operator may have deleted the interface.
        if let Some(anchors) = self.anchors
            && vips.iter().any(|vip| guard.vips()[*vip].is_hidden)
        {
            let reopened = AnchorInterface::open(anchors.instance, &interfaces.kernel);
            self.anchors = self.reporter.await_with_heartbeats(reopened).await;
        }
        let batch = self.build_lease_batch(vips, guard, interfaces);
        self.apply_and_report("add", batch, guard, interfaces).await;
        // Wait until the last new IPv6 address has its local route. If the VIP were announced
        // earlier, clients would lose their first packets.
        let mut added = vips.iter().flat_map(|vip| self.leased_addresses(*vip));
        if let Some(IpAddr::V6(last)) = added.rfind(|address| address.is_ipv6()) {
            self.reporter
                .await_with_heartbeats(interfaces.kernel.await_local_route(*last))
                .await;
        }
    }

    /// Installs the next hop of each VIP whose next node in the ring has changed. Waits for the
    /// kernel only if there is such a VIP.
    ///
    /// Call this before the ring's rules change. Without the next hop, their IPv4 copies take the
    /// default route. The gateway sends them back with a lower TTL, as if they had made a full
    /// circle, and this node resets their connections.
    pub(crate) async fn add_new_next_hops(&mut self, guard: &Guard, interfaces: &Interfaces) {
        let mut batch = None;
        for (at, vip) in VipIndex::enumerate(guard.vips()) {
            let lease = &mut self.vips[at];
            let next = vip.place_in_packet_passing_ring().next;
            if next.is_some() && next != lease.next && !lease.addresses.is_empty() {
                lease.update_next_hop(
                    next,
                    vip.config.is_routed,
                    interfaces.interface_of_vip(at).index(),
                    batch.get_or_insert_default(),
                );
            }
        }
        if let Some(batch) = batch {
            // Ignore a refusal here. Each renewal adds the next hop again, and reports it.
            self.reporter
                .await_with_heartbeats(interfaces.kernel.apply(batch))
                .await;
        }
    }

    /// Starts to renew the lifetimes of these VIPs' addresses and routes. The guard's loop
    /// continues while the kernel works.
    pub(crate) fn start_renewal(
        &mut self,
        vips: &[VipIndex],
        guard: &mut Guard,
        interfaces: &Interfaces,
    ) {
        if vips.is_empty() {
            self.report_route_refusal(None);
        } else {
            let batch = self.build_lease_batch(vips, guard, interfaces);
            self.renewal = Some(tokio::spawn(interfaces.kernel.apply(batch)));
        }
    }

    /// Waits for the running renewal of the leases. Never returns if none is running.
    pub(crate) async fn await_renewal(&mut self, guard: &mut Guard) {
        poll_fn(|context| self.poll_renewal(context, guard)).await;
    }

    /// Passes the result of the running renewal to `guard`, when it has ended.
    fn poll_renewal(&mut self, context: &mut Context<'_>, guard: &mut Guard) -> Poll<()> {
        let mut refused = ready!(poll_task(&mut self.renewal, context));
        self.report_route_refusal(refused.remove(&ANY_ROUTE).map(|error| error.to_string()));
        self.reporter
            .report_refused_addresses("renew the lease of", &refused);
        guard.handle(
            GuardEvent::Renewed(vips_with_refused_address(&refused, guard)),
            now(),
        );
        Poll::Ready(())
    }

    fn report_route_refusal(&mut self, refusal: Option<String>) {
        if refusal != self.refused_route {
            self.reporter.queue_report(&Report::Rejected(
                OptionalKernelFeature::Routes,
                refusal.clone(),
            ));
            self.refused_route = refusal;
        }
    }

    /// Builds the batch that adds the addresses and routes of these VIPs, or renews their leases.
    fn build_lease_batch(
        &mut self,
        vips: &[VipIndex],
        guard: &mut Guard,
        interfaces: &Interfaces,
    ) -> RtnetlinkBatch {
        let mut batch = RtnetlinkBatch::with_address_lifetime(guard.timing().address_lifetime());
        if let Some(routed) = vips.iter().find(|vip| guard.vips()[**vip].config.is_routed) {
            tunnel::lease_tunnel_placeholder_address(
                &mut batch,
                interfaces.interface_of_vip(*routed).index(),
            );
        }
        for at in vips.iter().copied() {
            let vip = &guard.vips()[at];
            let lease = &mut self.vips[at];
            let interface = interfaces.interface_of_vip(at);
            let mut addresses = vip.config.addresses.clone();
            // Leave out the addresses for which the interface is unusable, unless that is all of
            // them. In that case it is about to lose the VIP, or to get its own addresses back.
            if (!vip.is_hidden || vip.config.is_routed)
                && addresses
                    .iter()
                    .any(|address| interface.is_usable_for_address(*address))
            {
                addresses.retain(|address| interface.is_usable_for_address(*address));
            }
            for address in &addresses {
                match (vip.is_hidden, vip.config.is_routed) {
                    (false, _) => batch.lease_address(interface.index(), *address),
                    (true, false) => {
                        if let Some(anchors) = self.anchors {
                            anchors.lease(&mut batch, *address);
                        }
                        if vip.shares_new_clients() || self.anchors.is_none() {
                            batch.lease_for_host(LOOPBACK, *address, *address);
                        } else {
                            batch.remove_address(LOOPBACK, *address);
                        }
                    }
                    (true, true) => {
                        tunnel::add_local_route(
                            &mut batch,
                            interface.index(),
                            *address,
                            Some(ANCHOR),
                        );
                        if vip.is_routed_without_hold() {
                            batch.lease_address(interface.index(), *address);
                        } else {
                            batch.remove_address(interface.index(), *address);
                        }
                    }
                }
            }
            let subnets = vip
                .config
                .subnets
                .iter()
                .filter(|(address, _)| !interface.reaches_subnet_of(*address));
            let subnets: Vec<Route> = subnets.map(Route::to_subnet).collect();
            self.routes
                .add_vip_routes(vip, &addresses, &subnets, interface.index(), &mut batch);
            let has_grown = addresses.len() > lease.addresses.len();
            lease.addresses = addresses;
            let had_anchors = std::mem::replace(
                &mut lease.has_anchors,
                vip.is_hidden && !vip.config.is_routed && self.anchors.is_some(),
            );
            lease.expire_next_hops_of_earlier_guard(guard.reachability().cluster_node_macs());
            lease.update_next_hop(
                vip.place_in_packet_passing_ring().next,
                vip.config.is_routed,
                interface.index(),
                &mut batch,
            );
            if lease.has_anchors && !had_anchors {
                lease.remove_next_hops_of_hold(interface.index(), &mut batch);
            }
            if has_grown {
                guard.handle(GuardEvent::InterfaceChanged(at), now());
            }
        }
        batch
    }

    pub(crate) async fn remove_addresses(
        &self,
        vips: &[VipIndex],
        guard: &mut Guard,
        interfaces: &Interfaces,
    ) {
        let mut batch = RtnetlinkBatch::default();
        for vip in vips {
            self.routes
                .remove_vip_routes(&guard.vips()[*vip].config, false, &mut batch);
        }
        // Keep the addresses of a routed VIP whose route has to stay announced without a hold.
        let vips = vips
            .iter()
            .filter(|vip| !guard.vips()[**vip].is_routed_without_hold());
        for (vip, interface) in vips.map(|vip| {
            (
                &guard.vips()[*vip].config,
                interfaces.interface_of_vip(*vip).index(),
            )
        }) {
            vip.addresses
                .iter()
                .for_each(|address| batch.remove_address(interface, *address));
            for (address, prefix) in &vip.subnets {
                batch.remove_subnet_route(interface, *address, *prefix);
            }
        }
        self.apply_and_report("remove", batch, guard, interfaces)
            .await;
    }

    pub(crate) async fn remove_from_loopback(
        &self,
        vips: &[VipIndex],
        guard: &mut Guard,
        interfaces: &Interfaces,
    ) {
        let mut batch = RtnetlinkBatch::with_address_lifetime(guard.timing().address_lifetime());
        for (vip, interface) in vips.iter().map(|vip| {
            (
                &guard.vips()[*vip],
                interfaces.interface_of_vip(*vip).index(),
            )
        }) {
            self.routes.remove_vip_routes(&vip.config, true, &mut batch);
            for address in vip.config.addresses.iter().copied() {
                if !vip.config.is_routed {
                    self.remove_hidden_address(address, &mut batch);
                    continue;
                }
                if !vip.has_hold() {
                    batch.remove_address(interface, address);
                }
                tunnel::remove_local_route(&mut batch, interface, address);
            }
        }
        self.apply_and_report("remove", batch, guard, interfaces)
            .await;
    }

    fn remove_hidden_address(&self, address: IpAddr, batch: &mut RtnetlinkBatch) {
        if let Some(anchors) = self.anchors {
            anchors.release(batch, address);
        }
        batch.remove_address(LOOPBACK, address);
    }

    async fn apply_and_report(
        &self,
        action: &str,
        batch: RtnetlinkBatch,
        guard: &mut Guard,
        interfaces: &Interfaces,
    ) {
        let mut refused = self
            .reporter
            .await_with_heartbeats(interfaces.kernel.apply(batch))
            .await;
        // Ignore a refused route here. The next renewal tries again and reports it.
        refused.remove(&ANY_ROUTE);
        self.reporter.report_refused_addresses(action, &refused);
        guard.handle(
            GuardEvent::Finished(vips_with_refused_address(&refused, guard)),
            now(),
        );
    }

    /// Removes what an earlier guard has left behind: the addresses and routes of `vips`, addresses
    /// on `lo` of VIPs that no longer drain, and former addresses.
    pub(crate) async fn remove_stale_addresses(
        &self,
        vips: &[VipIndex],
        guard: &mut Guard,
        interfaces: &Interfaces,
    ) -> Result<(), KernelError> {
        let mut all = interfaces
            .kernel
            .all_addresses()
            .await
            .map_err(KernelError::for_action("read the addresses"))?;
        // An anchor stands for its address on `lo`.
        let configured = guard.vips().iter().flat_map(|vip| &vip.config.addresses);
        let anchored: BTreeMap<_, _> = configured
            .chain(&self.former_addresses)
            .map(|address| (anchor_of(*address), *address))
            .collect();
        let anchors = self.anchors.map(|anchors| anchors.index);
        for found in all
            .iter_mut()
            .filter(|found| Some(found.interface) == anchors)
        {
            found.ip = anchored.get(&found.ip).copied().unwrap_or(found.ip);
            found.interface = LOOPBACK;
        }
        let mut batch = RtnetlinkBatch::with_address_lifetime(guard.timing().address_lifetime());
        self.routes.remove_routes_of_earlier_config(&mut batch);
        for vip in vips {
            let guarded = &guard.vips()[*vip];
            self.routes
                .remove_vip_routes(&guarded.config, false, &mut batch);
            if !guarded.is_hidden {
                self.routes
                    .remove_vip_routes(&guarded.config, true, &mut batch);
                if guarded.config.is_routed {
                    for address in &guarded.config.addresses {
                        tunnel::remove_local_route(
                            &mut batch,
                            interfaces.interface_of_vip(*vip).index(),
                            *address,
                        );
                    }
                }
            }
            let is_foreign = |address: &IpAddr| {
                all.iter()
                    .any(|found| found.ip == *address && found.has_host_prefix() && !found.is_lease)
            };
            // Remove the addresses even if they are absent: the kernel's reply shows whether the
            // guard has the permission to change addresses.
            let ours = guard.vips()[*vip]
                .config
                .addresses
                .iter()
                .filter(|address| !is_foreign(address));
            ours.for_each(|address| {
                batch.remove_address(interfaces.interface_of_vip(*vip).index(), *address);
            });
        }
        // Report a VIP that has none of its addresses: they expired or were removed while no guard
        // ran, so another node may have taken it. Skip that after a reload that has changed
        // addresses, because the new ones are not there yet.
        if self.former_addresses.is_empty() {
            for vip in VipIndex::all(guard.vips()) {
                if !all
                    .iter()
                    .any(|found| guard.vips()[vip].config.addresses.contains(&found.ip))
                {
                    guard.handle(GuardEvent::AddressMissing(vip), now());
                }
            }
        }
        for found in all.iter().filter(|found| found.is_lease) {
            let vip = interfaces.vip_with_address(found.ip);
            if vip.is_some_and(|vip| interfaces.interface_of_vip(vip).index() == found.interface) {
                continue;
            }
            if let Some(vip) = vip
                && found.interface == LOOPBACK
            {
                if guard.vips()[vip].is_hidden && !guard.vips()[vip].config.is_routed {
                    continue;
                }
                // The earlier guard was draining this VIP, so the ring still passes its packets to
                // this node.
                guard.handle(GuardEvent::WasDraining(vip), now());
                self.remove_hidden_address(found.ip, &mut batch);
            } else if found.interface == LOOPBACK && self.former_addresses.contains(&found.ip) {
                self.remove_hidden_address(found.ip, &mut batch);
            } else if self.former_addresses.contains(&found.ip) {
                batch.remove_address(found.interface, found.ip);
            }
        }
        let mut refused = interfaces.kernel.apply(batch).await;
        refused.remove(&ANY_ROUTE);
        let refused = refused.into_values().next();
        refused.map_or(Ok(()), |error| {
            Err(KernelError {
                action: "change addresses",
                error,
            })
        })
    }

    /// Checks the held VIPs after their interface `at` has changed, and tells the guard if
    /// addresses are missing or have to move.
    pub(crate) async fn handle_interface_update(
        &self,
        at: InterfaceIndex,
        update: &InterfaceChange,
        guard: &mut Guard,
        interfaces: &Interfaces,
    ) {
        if update.former_index != interfaces.all[at].index() {
            // The name now belongs to another interface, so remove the VIPs from the former one.
            // That also succeeds if the former one is gone.
            let mut batch = RtnetlinkBatch::default();
            for vip in interfaces
                .vips_on(at)
                .map(|vip| &guard.vips()[vip])
                .filter(|vip| vip.has_hold())
            {
                vip.config
                    .addresses
                    .iter()
                    .for_each(|address| batch.remove_address(update.former_index, *address));
            }
            let refused = self
                .reporter
                .await_with_heartbeats(interfaces.kernel.apply(batch))
                .await;
            self.reporter.report_refused_addresses("remove", &refused);
        }
        // Skip VIPs for which the interface is unusable, because the daemon releases those.
        for vip in interfaces
            .vips_on(at)
            .filter(|vip| interfaces.is_usable_for(*vip))
        {
            if update.is_replaced {
                guard.handle(GuardEvent::InterfaceChanged(vip), now());
            }
            if !self
                .leased_addresses(vip)
                .iter()
                .all(|address| update.present.contains(address))
            {
                guard.handle(GuardEvent::AddressMissing(vip), now());
            }
        }
    }
}

impl Part for AddressLeases {
    fn poll_event(&mut self, context: &mut Context<'_>, shared: &mut Shared) -> Poll<FollowUp> {
        self.poll_renewal(context, &mut shared.guard)
            .map(|()| FollowUp::None)
    }
}

impl AddressLease {
    fn first_address_of_each_version(&self) -> impl Iterator<Item = IpAddr> {
        let versions = [IpAddr::is_ipv4, IpAddr::is_ipv6].into_iter();
        versions.filter_map(|is_version| self.addresses.iter().copied().find(is_version))
    }

    /// Removes the next hops that have the VIP as their source. Its local route would keep them in the
    /// kernel, also after the end of the anchor.
    fn remove_next_hops_of_hold(&self, interface: u32, batch: &mut RtnetlinkBatch) {
        for address in self.first_address_of_each_version() {
            for mac in self
                .former_next
                .iter()
                .map(|(mac, _)| *mac)
                .chain(self.next)
            {
                batch.remove_next_hop(interface, address, synthetic_next_hop_address(address, mac));
            }
        }
    }

    /// An earlier guard may have ended before it removed a next hop, which then stays as long as the
    /// VIP. Trying each of the `nodes` is cheaper than reading a routing table that BGP has filled.
    fn expire_next_hops_of_earlier_guard(&mut self, nodes: &BTreeSet<Mac>) {
        if !self.knows_earlier_next_hops && !nodes.is_empty() {
            self.knows_earlier_next_hops = true;
            let at = now() + LEASE_RENEWAL;
            self.former_next.extend(nodes.iter().map(|mac| (*mac, at)));
        }
    }

    /// Adds the changes to `batch` that install a next hop for the node `next`, which gets the VIP's
    /// packets of connections that this node doesn't have. They also remove the next hops that were
    /// replaced at least [`LEASE_RENEWAL`] ago.
    fn update_next_hop(
        &mut self,
        next: Option<Mac>,
        is_routed: bool,
        interface: u32,
        batch: &mut RtnetlinkBatch,
    ) {
        if let Some(before) = std::mem::replace(&mut self.next, next) {
            self.former_next.push((before, now() + LEASE_RENEWAL));
        }
        self.former_next.retain(|(mac, _)| Some(*mac) != next);
        let unused = self.former_next.extract_if(.., |(_, at)| now() >= *at);
        let unused: Vec<Mac> = unused.map(|(mac, _)| mac).collect();
        for address in self.first_address_of_each_version() {
            // The kernel removes the route together with its source address. VIPs on the tunnel
            // share their routes, so those use the tunnel's anchor address.
            let source = match (is_routed, self.has_anchors && address.is_ipv4()) {
                (true, _) => ANCHOR,
                (false, true) => anchor_of(address),
                (false, false) => address,
            };
            if let Some(mac) = next {
                batch.add_next_hop(
                    interface,
                    source,
                    synthetic_next_hop_address(address, mac),
                    mac,
                );
            }
            for mac in unused.iter().filter(|_| !is_routed) {
                batch.remove_next_hop(interface, source, synthetic_next_hop_address(address, *mac));
            }
        }
    }
}

/// The VIPs that have an address whose change the kernel has refused.
fn vips_with_refused_address(refused: &ErrorsByAddress, guard: &Guard) -> Vec<VipIndex> {
    let has_one = |vip: &VipIndex| {
        guard.vips()[*vip]
            .config
            .addresses
            .iter()
            .any(|own| refused.contains_key(own))
    };
    VipIndex::all(guard.vips()).filter(has_one).collect()
}
