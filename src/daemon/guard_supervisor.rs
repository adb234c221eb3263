//! The daemon's side of the [guard](chinthe_core::guard): its configuration, orders and reports.
//! [`Supervisor`] decides when the guard is replaced.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::time::Duration;

use rustix::process::geteuid;
use serde::{Deserialize, Serialize};

use crate::setup::instance::DaemonInstanceNumber;
use crate::upgrade::{HandoverSockets, SocketPurpose};
use chinthe_config::{
    ADDRESS_OWNER, Active, Announce, Config, Identity, Invisible, MAX_ROUTES, Route, Secret,
    ServedPorts, SharedPort, VipAddress,
};
use chinthe_core::guard::{
    GuardVip, InheritedVip, OptionalKernelFeature, Report, VipOrder, VipReport,
};
use chinthe_core::supervisor::{Supervisor, SupervisorAction};
use chinthe_core::timing::Timing;
use chinthe_core::{
    GuardInput, Holders, Incarnation, Input, Mac, Members, Time, VipId, VipInstance, Vips,
};
use chinthe_privileged::clock;
use chinthe_privileged::guard::{Guard, GuardConfig, GuardError, Order, SpareTableOwner};
use chinthe_privileged::launcher::{Launcher, Role};
use chinthe_report::status::Problem;
use chinthe_report::telemetry::{Event, Metrics};
use chinthe_wire::seal::{Channel, Keyring, Sealer};
use chinthe_wire::{member_id, random};

/// How long the status reports that another program has added a VIP's address.
const FOREIGN_ADDRESS_VALID: Duration = Duration::from_secs(3600);

/// The daemon's connection to its guard process, the configuration for the next guard, and what the
/// guard has reported.
pub(super) struct GuardSupervisor {
    pub(super) supervisor: Supervisor,
    launcher: Arc<Launcher>,
    /// The running guard. `None` from the loss of a guard to the start of the next one.
    guard: Option<Guard>,
    /// The settings of each VIP for the guard process. Empty on a witness, a node that only votes.
    vips: Vec<GuardVip>,
    routes: Vec<(VipId, Route)>,
    /// The routes that a reload or an upgrade has taken out of the configuration. The next guard
    /// process removes them from the kernel.
    former_routes: BTreeSet<Route>,
    shared_ports: Vec<SharedPort>,
    served_ports: Vec<ServedPorts>,
    spread_ports: Vec<ServedPorts>,
    /// The parts of the guard's setup that the kernel has refused, each with the error.
    rejected: BTreeMap<OptionalKernelFeature, String>,
    /// The error that has prevented the guard process from giving up the privileges that it doesn't
    /// need. `None` if it has reported none.
    unconfined: Option<String>,
    /// The VIP addresses that a reload has removed or moved to another interface. The next guard
    /// process removes them from their old interface.
    former_addresses: BTreeSet<IpAddr>,
    foreign_addresses: BTreeMap<VipId, ExternallyAddedAddress>,
    /// This node's open connections at the `local_ports` of each VIP, from the guard's last
    /// [`Report::LocalConnections`].
    pub(super) local_connections: BTreeMap<VipId, u64>,
    /// The VIPs to whose subnets this node has no route.
    unknown_subnets: BTreeSet<VipId>,
    /// Why the guard could not install the fence. `None` while the fence works.
    pub(super) fence_missing: Option<String>,
    /// The MAC addresses of the other nodes, as last sent to the guard.
    nodes: BTreeSet<Mac>,
    /// The revision (a counter of changes) of the member list from which the MAC addresses in
    /// `nodes` were computed.
    members_revision: Option<u64>,
    /// Whether a service has `forward = "kernel"`, as last sent to the guard.
    has_forwarder: Option<bool>,
    node: Identity,
    pub(super) keyring: Keyring,
    /// An invisible character of the secret that encrypts outgoing messages.
    pub(super) invisible_in_secret: Option<Invisible>,
    pub(super) instance: DaemonInstanceNumber,
    /// The netlink socket that owns the guard's spare nftables tables, copies of the rules that
    /// pass a VIP's packets to other nodes. The daemon keeps it open so that those tables outlast a
    /// guard process.
    spare_owner: Option<SpareTableOwner>,
    timing: Timing,
}

/// What the old daemon passes to the new one about its guard process in an upgrade: the VIP
/// addresses and routes that the guard manages, and the error of its packet filter, if any.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct SavedGuard {
    /// The addresses of all VIPs, each with its interface.
    locations: BTreeSet<(IpAddr, String)>,
    routes: Vec<(VipId, Route)>,
    fence_missing: Option<String>,
}

/// The address of a VIP that another program has added to this machine.
#[derive(Default)]
struct ExternallyAddedAddress {
    /// The address and its interface, as text for the status.
    location: String,
    /// Whether the status reports that another program has added this VIP address. That is so if
    /// the address has come back after a removal, or if the guard has not removed it.
    is_problem: bool,
    found_at: Option<Time>,
}

impl GuardSupervisor {
    /// Creates the supervisor without starting a guard process. `interfaces` has the network
    /// interface of each VIP on this node.
    pub(super) fn new(
        config: &Config,
        interfaces: Vec<String>,
        node: &Identity,
        keyring: Keyring,
        timing: Timing,
        launcher: Arc<Launcher>,
        instance: DaemonInstanceNumber,
    ) -> Self {
        Self {
            supervisor: Supervisor::new(timing),
            launcher,
            guard: None,
            vips: vip_settings_for_guard(config, interfaces, node),
            routes: configured_vip_routes(config),
            former_routes: BTreeSet::new(),
            shared_ports: configured_shared_ports(config),
            served_ports: config.served_ports(),
            spread_ports: config.spread_ports(),
            unconfined: None,
            rejected: BTreeMap::new(),
            former_addresses: BTreeSet::new(),
            foreign_addresses: BTreeMap::new(),
            local_connections: BTreeMap::new(),
            unknown_subnets: BTreeSet::new(),
            fence_missing: Some("not set up yet".into()),
            nodes: BTreeSet::new(),
            members_revision: None,
            has_forwarder: None,
            node: node.clone(),
            keyring,
            invisible_in_secret: None,
            instance,
            spare_owner: SpareTableOwner::open(),
            timing,
        }
    }

    /// Starts the first guard, and waits until it has removed the addresses that an earlier process
    /// left behind. Returns the input for the core.
    pub(super) fn start_first_guard(&mut self, vips: &Vips) -> Result<Input, GuardError> {
        let (sealer, input) = self.new_resignation_sealer();
        self.start_guard(&BTreeMap::new(), vips, sealer)?
            .await_start()?;
        Ok(input)
    }

    /// Starts a guard process. `inherited` has the state that it takes over from the previous guard
    /// for each VIP, such as this node's lease of the VIP.
    fn start_guard(
        &mut self,
        inherited: &BTreeMap<VipId, InheritedVip>,
        own: &Vips,
        sealer: Sealer,
    ) -> Result<&mut Guard, GuardError> {
        let vips = self.vips.iter().map(|vip| GuardVip {
            inherited: inherited.get(&vip.id).copied().unwrap_or_default(),
            ..vip.clone()
        });
        let config = GuardConfig {
            vips: own.for_new_guard(vips.collect()),
            routes: self.routes.clone(),
            former_routes: self
                .former_routes
                .iter()
                .copied()
                .take(MAX_ROUTES)
                .collect(),
            former_addresses: self.former_addresses.iter().copied().collect(),
            shared_ports: self.shared_ports.clone(),
            served_ports: self.served_ports.clone(),
            spread_ports: self.spread_ports.clone(),
            address: self.node.address,
            instance: self.instance.number(),
            timing: self.timing,
            sealer,
        };
        (self.nodes, self.members_revision, self.has_forwarder) = Default::default();
        self.unconfined = None;
        self.rejected.clear();
        Ok(self.guard.insert(Guard::start(
            Arc::clone(&self.launcher),
            config,
            self.spare_owner.as_ref(),
        )?))
    }

    /// Creates the encryption state for the resignations that the guard sends if the daemon dies.
    /// The guard has a random incarnation of its own, which the returned input lets the core advertise.
    fn new_resignation_sealer(&self) -> (Sealer, Input) {
        let incarnation = Incarnation(random());
        let sealer = self
            .keyring
            .sealer(Channel::Guard, member_id(&self.node.name), incarnation);
        (sealer, Input::Guard(GuardInput::Incarnation(incarnation)))
    }

    /// Queues an order about a VIP for the guard process. [`send_orders`](Self::send_orders) sends
    /// the queue.
    pub(super) fn queue_vip_order(&mut self, vip: VipId, order: VipOrder) {
        if let VipOrder::Reset(_) = order {
            // The first guard starts before the daemon has changed its user.
            self.queue_order(&Order::SetDaemonUser(geteuid().as_raw()));
        }
        self.supervisor.record_order(&order, clock::now());
        self.queue_order(&Order::Vip(vip, order));
    }

    /// Queues an order with the proportions in which the guard process has to spread a VIP's new
    /// connections over the nodes.
    pub(super) fn queue_node_traffic_shares_order(&mut self, vip: &VipInstance) {
        self.queue_order(&Order::SetShares(vip.id(), vip.connection_shares().clone()));
    }

    /// Replaces the cluster's secrets, also in the guard. The first one encrypts outgoing messages,
    /// and all are accepted for incoming ones. Returns an input for the core after a change.
    pub(super) fn replace_secrets(&mut self, secrets: &[Secret]) -> Option<Input> {
        self.invisible_in_secret = secrets.first().and_then(Secret::invisible_character);
        self.keyring
            .replace(secrets.iter().map(Secret::as_bytes))
            .then(|| {
                let (sealer, input) = self.new_resignation_sealer();
                self.queue_order(&Order::SetSealer(sealer));
                input
            })
    }

    /// Stores this node's new IP address. The guard process gets it with the next
    /// [`set_peers`](Self::set_peers).
    pub(super) fn set_node_address(&mut self, address: IpAddr) {
        self.node.address = address;
    }

    /// Sends the guard the MAC addresses of the cluster's nodes, if they have changed since the
    /// last call.
    pub(super) fn update_node_mac_addresses(&mut self, members: &Members) {
        if self.members_revision.replace(members.revision()) == Some(members.revision()) {
            return;
        }
        let vips = members
            .iter()
            .flat_map(|(_, member)| &member.advertisement().vips);
        let nodes: BTreeSet<Mac> = vips.map(|vip| vip.mac).collect();
        if nodes != self.nodes {
            self.queue_order(&Order::SetNodes(nodes.clone()));
            self.nodes = nodes;
        }
    }

    /// Tells the guard whether a service has `forward = "kernel"`, if that has changed since the
    /// last call.
    pub(super) fn update_has_forwarder(&mut self, has_forwarder: bool) {
        if self.has_forwarder.replace(has_forwarder) != Some(has_forwarder) {
            self.queue_order(&Order::SetForwarding(has_forwarder));
        }
    }

    /// Sets the addresses of the other nodes, to which the guard process announces that this node
    /// gives up its VIPs if the daemon dies.
    pub(super) fn set_peers(&mut self, peers: Vec<SocketAddr>) {
        self.queue_order(&Order::SetPeers(self.node.address, peers));
    }

    /// Queues an order for the guard process, if one is running. [`send_orders`](Self::send_orders)
    /// sends the queue.
    pub(super) fn queue_order(&mut self, order: &Order) {
        self.with_guard(|guard| guard.queue_order(order));
    }

    /// Sends the queued orders to the guard. Those that don't fit into its socket follow with the
    /// next call.
    pub(super) fn send_orders(&mut self) {
        self.with_guard(|guard| guard.send_orders());
        self.supervisor.record_orders_sent(clock::now());
    }

    /// Returns the next reports that have arrived from the guard process, without blocking. Empty
    /// if there are none, or if no guard is running.
    pub(super) fn receive_reports(&mut self) -> Vec<Report> {
        self.with_guard(Guard::receive).unwrap_or_default()
    }

    /// Runs `work` on the guard, if there is one. After an error the guard counts as lost, and is
    /// killed.
    fn with_guard<T>(
        &mut self,
        work: impl FnOnce(&mut Guard) -> Result<T, GuardError>,
    ) -> Option<T> {
        work(self.guard.as_mut()?)
            .inspect_err(|error| self.handle_guard_loss(error))
            .ok()
    }

    fn handle_guard_loss(&mut self, error: &GuardError) {
        self.supervisor.record_guard_lost(clock::now());
        self.kill_guard(Some(error));
    }

    fn kill_guard(&mut self, error: Option<&GuardError>) {
        if let Some(error) = error {
            Event::GuardLost {
                error: &error.to_string(),
            }
            .emit();
        }
        if let Some(guard) = self.guard.take() {
            guard.kill();
        }
    }

    /// Stores and logs the content of a report from the guard process. Returns the resulting inputs
    /// for the core.
    pub(super) fn handle_report(
        &mut self,
        report: Report,
        Holders { vips, members }: Holders<'_>,
        metrics: &Metrics,
    ) -> Vec<Input> {
        let inputs = self.supervisor.handle_report(&report, vips);
        let name = |vip: VipId| vips.get(vip).map_or("", |vip| vip.name());
        match report {
            Report::Started => {
                if self.supervisor.has_replaced_failed_guard() {
                    Event::GuardStarted {}.emit();
                }
                if self.supervisor.is_guard_up_to_date() {
                    self.former_addresses.clear();
                    self.former_routes.clear();
                }
                // The spreading rules need the nodes as soon as they have shares.
                self.update_node_mac_addresses(members);
                vips.iter()
                    .for_each(|vip| self.queue_node_traffic_shares_order(vip));
            }
            Report::Refused { error, hint } => {
                self.handle_guard_loss(&GuardError::Refused { error, hint });
            }
            Report::Vip(vip, VipReport::Removed) if vips.get(vip).is_some() => {
                metrics
                    .counters
                    .vip_address_removals
                    .with([name(vip)])
                    .inc();
                Event::VipAddressRemoved { vip: name(vip) }.emit();
            }
            Report::Vip(
                vip,
                VipReport::Link {
                    knows_subnet: true, ..
                },
            ) => {
                _ = self.unknown_subnets.remove(&vip);
            }
            Report::Vip(vip, VipReport::Link { .. }) => _ = self.unknown_subnets.insert(vip),
            Report::Fence { missing } => {
                match &missing {
                    None => Event::FenceUp {}.emit(),
                    Some(reason) => Event::FenceMissing { reason }.emit(),
                }
                self.fence_missing = missing;
            }
            Report::ForeignVip {
                vip,
                address,
                interface,
                removed,
            } => {
                Event::VipForeignAddress {
                    vip: name(vip),
                    address: &address,
                    interface: &interface,
                    removed,
                }
                .emit();
                self.foreign_addresses
                    .entry(vip)
                    .or_default()
                    .record_sighting(&address, &interface, removed);
            }
            Report::Rejected(part, None) => _ = self.rejected.remove(&part),
            // Don't log a refusal of the ring's or the spreading rules: the daemon has logged the
            // kernel's missing features at its start. The event about the fence names the beacons.
            Report::Rejected(
                part @ (OptionalKernelFeature::Ring
                | OptionalKernelFeature::Spreading
                | OptionalKernelFeature::Beacons),
                Some(reason),
            ) => {
                self.rejected.insert(part, reason);
            }
            Report::Rejected(part, Some(reason)) => {
                Event::GuardError {
                    error: &format!("the kernel refuses {reason}"),
                }
                .emit();
                self.rejected.insert(part, reason);
            }
            Report::SendsFailed(count) => {
                metrics.counters.peer_send_failures.with([]).inc_by(count);
            }
            Report::Unconfined(error) => self.unconfined = Some(error),
            Report::Trouble { text } => Event::GuardError { error: &text }.emit(),
            Report::LocalConnections(counts) => self.local_connections = counts,
            Report::Vip(..)
            | Report::Connections(_)
            | Report::RingPackets { .. }
            | Report::DroppingChains(_)
            | Report::ServedPorts(_)
            | Report::FenceInstalled
            | Report::Waiting
            | Report::NetworkChanged => {}
        }
        inputs
    }

    /// Carries out a decision about the guard process: requests a heartbeat from it, kills it, or
    /// starts a new one. Returns the input for the core if a new guard has started.
    pub(super) fn carry_out_action(
        &mut self,
        action: SupervisorAction,
        vips: &Vips,
    ) -> Option<Input> {
        match action {
            SupervisorAction::Ask => self.queue_order(&Order::RequestHeartbeat),
            SupervisorAction::KillHung => self.kill_guard(Some(&GuardError::Hung)),
            SupervisorAction::KillOutdated => self.kill_guard(None),
            SupervisorAction::Start(inherited) => {
                let (sealer, input) = self.new_resignation_sealer();
                let Err(error) = self.start_guard(&inherited, vips, sealer) else {
                    return Some(input);
                };
                Event::GuardError {
                    error: &format!("no new guard: {error}"),
                }
                .emit();
                self.supervisor.record_guard_lost(clock::now());
            }
        }
        None
    }

    /// Applies a reloaded configuration. If settings have changed that a guard process gets only at
    /// its start, the guard will be replaced. `interfaces` has the network interface of each VIP on
    /// this node.
    pub(super) fn reload(&mut self, config: &Config, interfaces: Vec<String>, timing: Timing) {
        let locations = self.vip_addresses_with_interfaces();
        let before = std::mem::replace(
            &mut self.vips,
            vip_settings_for_guard(config, interfaces, &self.node),
        );
        let subnets = before.iter().flat_map(|vip| &vip.subnets);
        let former =
            subnets.filter(|subnet| !self.vips.iter().any(|vip| vip.subnets.contains(subnet)));
        self.former_routes.extend(former.map(Route::to_subnet));
        let is_kept = |vip: &GuardVip| before.contains(vip);
        let mut is_same = before.len() == self.vips.len() && self.vips.iter().all(is_kept);
        let routes = std::mem::replace(&mut self.routes, configured_vip_routes(config));
        is_same &= routes == self.routes;
        self.record_routes_removed_from_config(&routes);
        is_same &= std::mem::replace(&mut self.shared_ports, configured_shared_ports(config))
            == self.shared_ports;
        is_same &=
            std::mem::replace(&mut self.spread_ports, config.spread_ports()) == self.spread_ports;
        self.served_ports = config.served_ports();
        self.queue_order(&Order::SetServedPorts(self.served_ports.clone()));
        self.foreign_addresses
            .retain(|id, _| self.vips.iter().any(|vip| vip.id == *id && is_kept(vip)));
        self.supervisor
            .reload(timing, !is_same || self.timing != timing);
        self.timing = timing;
        self.record_addresses_removed_from_config(&locations);
    }

    /// Returns the state about the guard process that the new daemon needs in an upgrade.
    pub(super) fn save(&self) -> SavedGuard {
        SavedGuard {
            locations: self.vip_addresses_with_interfaces(),
            routes: self.routes.clone(),
            fence_missing: self.fence_missing.clone(),
        }
    }

    /// Restores the state that the old daemon has `saved` in an upgrade. This daemon's first guard
    /// process then keeps the VIPs of the old guard, and removes the addresses and routes that the
    /// configuration no longer has.
    pub(super) fn restore(&mut self, saved: SavedGuard, vips: &Vips) {
        self.fence_missing = saved.fence_missing;
        self.record_routes_removed_from_config(&saved.routes);
        self.record_addresses_removed_from_config(&saved.locations);
        self.supervisor.take_over_after_upgrade(vips, clock::now());
    }

    /// Adds copies of two sockets to the `sockets` for a new daemon, because they have to stay open
    /// during an upgrade: the one that reserves this daemon's instance number, and the one that
    /// owns the guard's spare nftables tables.
    pub(super) fn copy_sockets(&self, sockets: &mut HandoverSockets) -> io::Result<()> {
        if let Some(socket) = self.instance.socket() {
            sockets.add_copy(SocketPurpose::Instance, socket)?;
        }
        if let Some(SpareTableOwner(socket)) = &self.spare_owner {
            sockets.add_copy(SocketPurpose::SpareOwner(Role::Guard), socket)?;
        }
        Ok(())
    }

    /// In an upgrade, takes over the old daemon's netlink socket that owns the guard's spare
    /// nftables tables. These copies of the guard's rules exist only as long as that socket is
    /// open.
    pub(super) fn inherit_sockets(&mut self, sockets: &mut HandoverSockets) {
        let inherited = sockets
            .take(&SocketPurpose::SpareOwner(Role::Guard))
            .map(SpareTableOwner);
        self.spare_owner = inherited.or(self.spare_owner.take());
    }

    /// Records the routes in `before` that the current configuration no longer has, so that the
    /// next guard process removes them from the kernel.
    fn record_routes_removed_from_config(&mut self, before: &[(VipId, Route)]) {
        let former = before.iter().filter(|route| !self.routes.contains(route));
        self.former_routes.extend(former.map(|(_, route)| route));
    }

    pub(super) fn problems(&self, vips: &Vips) -> impl Iterator<Item = Problem> {
        let refusal = [
            OptionalKernelFeature::Ring,
            OptionalKernelFeature::Spreading,
        ]
        .iter()
        .find_map(|part| self.rejected.get(part));
        let without_draining = vips.iter().find(|vip| vip.cannot_drain());
        let no_draining = without_draining.map(|vip| Problem::DrainingUnavailable {
            vip: vip.name().into(),
            refusal: refusal.cloned(),
        });
        // Report refused rules of the ring only as `DrainingUnavailable`. The same holds for the
        // spreading rules, unless a VIP has `active = "all"` and needs them for its clients.
        let spreads = self.vips.iter().any(|vip| vip.is_all_active);
        let is_needed = move |part: OptionalKernelFeature| {
            part != OptionalKernelFeature::Ring
                && (spreads || part != OptionalKernelFeature::Spreading)
        };
        let refused = self
            .rejected
            .iter()
            .filter(move |(part, _)| is_needed(**part));
        let refusals = refused.map(|(part, error)| Problem::KernelRefuses {
            part: *part,
            error: error.clone(),
        });
        let unconfined = self
            .unconfined
            .clone()
            .map(|error| Problem::ProcessUnconfined {
                process: "guard".into(),
                error,
            });
        let invisible = self
            .invisible_in_secret
            .map(|character| Problem::SecretHasInvisible { character });
        refusals
            .chain(no_draining)
            .chain(unconfined)
            .chain(invisible)
    }

    fn record_addresses_removed_from_config(&mut self, before: &BTreeSet<(IpAddr, String)>) {
        self.former_addresses.extend(
            before
                .difference(&self.vip_addresses_with_interfaces())
                .map(|(address, _)| address),
        );
    }

    /// All addresses of VIPs, each with its interface.
    fn vip_addresses_with_interfaces(&self) -> BTreeSet<(IpAddr, String)> {
        let vips = self.vips.iter();
        vips.flat_map(|vip| {
            vip.addresses
                .iter()
                .map(|address| (*address, vip.interface.clone()))
        })
        .collect()
    }

    /// The guard's socket. It becomes readable when a report has arrived or the guard has ended.
    pub(super) fn socket(&self) -> Option<BorrowedFd<'_>> {
        self.guard.as_ref().map(AsFd::as_fd)
    }

    /// Whether this node has a route to the VIP's subnet, as far as the guard has reported.
    pub(super) fn has_route_to_subnet(&self, vip: VipId) -> bool {
        !self.unknown_subnets.contains(&vip)
    }

    /// The address and interface of a VIP that another program keeps adding to this machine, or
    /// that the guard could not remove.
    pub(super) fn externally_added_vip_address(&self, vip: VipId) -> Option<&str> {
        self.foreign_addresses.get(&vip)?.location_if_problem()
    }

    /// Consumes the supervisor and returns the guard process, which keeps running. `None` if there
    /// is no guard at the moment.
    pub(super) fn into_guard(self) -> Option<Guard> {
        self.guard
    }

    /// Ends the guard, and waits until it has released all VIPs.
    pub(super) fn stop(self) {
        if let Some(guard) = self.guard {
            guard.stop();
        }
    }
}

impl ExternallyAddedAddress {
    fn record_sighting(&mut self, address: &str, interface: &str, removed: bool) {
        self.is_problem = self.found_at.replace(clock::now()).is_some() || !removed;
        self.location = format!("{address} on `{interface}`");
    }

    fn location_if_problem(&self) -> Option<&str> {
        let is_recent = clock::now().since(self.found_at?) < FOREIGN_ADDRESS_VALID;
        (self.is_problem && is_recent).then_some(&self.location)
    }
}

fn configured_vip_routes(config: &Config) -> Vec<(VipId, Route)> {
    config
        .vips
        .iter()
        .flat_map(|vip| vip.routes.iter().map(|route| (vip.id, *route)))
        .collect()
}

fn configured_shared_ports(config: &Config) -> Vec<SharedPort> {
    config
        .services
        .iter()
        .flat_map(|service| {
            service
                .shared_ports
                .iter()
                .filter(|port| !service.borrowed.contains(&port.listener()))
        })
        .copied()
        .collect()
}

fn vip_settings_for_guard(
    config: &Config,
    interfaces: Vec<String>,
    node: &Identity,
) -> Vec<GuardVip> {
    let vips = config
        .vips
        .iter()
        .zip(interfaces)
        .map(|(vip, interface)| GuardVip {
            id: vip.id,
            addresses: vip.ips().collect(),
            subnets: match vip.announce {
                Announce::Arp => vip
                    .addresses
                    .iter()
                    .filter_map(VipAddress::subnet)
                    .collect(),
                Announce::Route => Vec::new(),
            },
            is_owner: vip.priority.on(&node.name) == Some(&ADDRESS_OWNER),
            interface,
            is_routed: vip.announce == Announce::Route,
            is_all_active: vip.active == Active::All,
            local_ports: vip.local_ports.clone(),
            inherited: InheritedVip::default(),
        });
    vips.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::setup::example;
    use chinthe_core::Output;
    use chinthe_core::VipInput;
    use chinthe_core::guard::{InheritedHold, ProbeTarget};
    use chinthe_core::timing::HOLD_WITHOUT_GUARD;
    use chinthe_core::{Cause, Core, VipState, ideal_guard_reply};

    const RESTART_INTERVAL: Duration = Duration::from_secs(1);

    /// A supervisor for a node that holds its VIP.
    fn supervisor() -> (Supervisor, Core, Time) {
        let (.., core, now) = example::holder();
        (Supervisor::new(core.node().timing), core, now)
    }

    fn report(supervisor: &mut Supervisor, core: &Core, report: VipReport) -> Vec<Input> {
        supervisor.handle_report(&Report::Vip(core.vips()[0].id(), report), core.vips())
    }

    /// Simulates the loss of the guard, and returns the holds that the next guard inherits.
    fn replace(
        supervisor: &mut Supervisor,
        core: &mut Core,
        now: Time,
    ) -> BTreeMap<VipId, InheritedHold> {
        supervisor.record_guard_lost(now);
        let at = supervisor.next_deadline().expect("a guard is missing");
        let Some(SupervisorAction::Start(holds)) = core.supervise_guard(supervisor, at, at) else {
            panic!("no start")
        };
        holds
            .into_iter()
            .filter_map(|(id, vip)| Some((id, vip.hold?)))
            .collect()
    }

    #[test]
    fn a_foreign_address_is_a_problem_only_if_it_comes_back_or_stays() {
        let mut foreign = ExternallyAddedAddress::default();
        foreign.record_sighting("10.0.0.1/24", "eth1", true);
        assert_eq!(foreign.location_if_problem(), None);
        foreign.record_sighting("10.0.0.1/24", "eth1", true);
        assert_eq!(foreign.location_if_problem(), Some("10.0.0.1/24 on `eth1`"));
        foreign = ExternallyAddedAddress::default();
        foreign.record_sighting("10.0.0.1/24", "eth1", false);
        assert!(foreign.location_if_problem().is_some());
    }

    #[test]
    fn a_guard_hangs_if_it_does_not_answer_in_time() {
        let (mut supervisor, mut core, now) = supervisor();
        let timeout = core.node().timing.guard_timeout();
        let order = VipOrder::Probe(ProbeTarget::ALL, now);
        assert_eq!(
            core.supervise_guard(&mut supervisor, now + timeout, now + timeout),
            None,
            "it owes no answer"
        );
        for sent_at in [now, now + timeout / 2] {
            supervisor.record_order(&order, Time::ZERO);
            supervisor.record_orders_sent(sent_at);
        }
        assert_eq!(
            supervisor.next_deadline(),
            Some(now + timeout),
            "the sending of the first order counts"
        );
        supervisor.extend_answer_time(now + timeout);
        let end = now + timeout * 2;
        assert_eq!(
            core.supervise_guard(&mut supervisor, now + timeout, end),
            None
        );
        assert_eq!(
            core.supervise_guard(&mut supervisor, end, end),
            Some(SupervisorAction::KillHung)
        );
    }

    #[test]
    fn a_lost_guard_is_replaced_at_once_unless_it_has_just_started() {
        let (mut supervisor, mut core, now) = supervisor();
        supervisor.record_guard_lost(now);
        assert_eq!(supervisor.next_deadline(), Some(now));
        replace(&mut supervisor, &mut core, now);
        supervisor.record_guard_lost(now + RESTART_INTERVAL / 2);
        assert_eq!(
            supervisor.next_deadline(),
            Some(now + RESTART_INTERVAL * 3 / 2)
        );
        supervisor.record_guard_lost(now + RESTART_INTERVAL);
        assert_eq!(supervisor.next_deadline(), Some(now + RESTART_INTERVAL));
    }

    #[test]
    fn a_vip_that_has_to_be_released_does_not_wait_for_the_next_guard() {
        let (mut supervisor, mut core, now) = supervisor();
        replace(&mut supervisor, &mut core, now);
        supervisor.record_guard_lost(now);
        supervisor.record_order(&VipOrder::Release { drain: false }, now);
        assert_eq!(supervisor.next_deadline(), Some(now));
    }

    #[test]
    fn the_holds_of_a_lost_guard_continue_with_the_next_one() {
        let (mut supervisor, mut core, now) = supervisor();
        let holds = replace(&mut supervisor, &mut core, now);
        let until = now + HOLD_WITHOUT_GUARD;
        let hold = holds[&core.vips()[0].id()];
        assert_eq!(
            (holds.len(), hold.until, hold.term),
            (1, until, core.vips()[0].term())
        );
        assert!(
            hold.fence_closes_at < until,
            "the time for the start does not open the fence"
        );
        assert_eq!(core.vips()[0].hold_expires_at(), Some(hold.until));
        assert!(
            replace(&mut supervisor, &mut core, now).is_empty(),
            "the hold has expired"
        );
    }

    #[test]
    fn a_vip_that_a_new_guard_does_not_inherit_is_lost() {
        let (mut supervisor, mut core, now) = supervisor();
        let vip = core.vips()[0].id();
        report(
            &mut supervisor,
            &core,
            VipReport::Held {
                until: now,
                term: core.vips()[0].term(),
            },
        );
        replace(&mut supervisor, &mut core, now);
        assert_eq!(
            supervisor.handle_report(&Report::Started, core.vips()),
            [Input::Guard(GuardInput::Runs(true))]
        );
        assert!(supervisor.guard_has_addresses_of(vip));
        replace(&mut supervisor, &mut core, now);
        let lost = Input::Vip(
            vip,
            VipInput::HoldLost {
                cause: Cause::GuardLost,
            },
        );
        assert_eq!(
            supervisor.handle_report(&Report::Started, core.vips()),
            [lost, Input::Guard(GuardInput::Runs(true))]
        );
        assert!(!supervisor.guard_has_addresses_of(vip));
    }

    #[test]
    fn the_answer_to_an_order_of_an_earlier_term_is_ignored() {
        let (mut supervisor, core, until) = supervisor();
        let vip = core.vips()[0].id();
        let term = core.vips()[0].term();
        assert_eq!(
            report(
                &mut supervisor,
                &core,
                VipReport::Held {
                    until,
                    term: term - 1
                }
            ),
            []
        );
        assert!(!supervisor.guard_has_addresses_of(vip));
        let input = Input::Vip(vip, VipInput::Held { until });
        assert_eq!(
            report(&mut supervisor, &core, VipReport::Held { until, term }),
            [input]
        );
        assert!(supervisor.guard_has_addresses_of(vip));
    }

    #[test]
    fn a_node_is_no_candidate_for_a_while_if_the_kernel_refuses_an_address() {
        let (mut supervisor, mut core, mut now) = supervisor();
        let vip = core.vips()[0].id();
        // The node loses the VIP and acquires it again.
        core.handle(
            Input::Vip(
                vip,
                VipInput::HoldLost {
                    cause: Cause::GuardLost,
                },
            ),
            now,
        );
        loop {
            match core.poll_output() {
                Some(Output::Order(_, VipOrder::Hold { term, .. })) if term > 1 => break,
                Some(probe @ Output::Order(_, VipOrder::Probe(..))) => {
                    core.record(ideal_guard_reply(&probe).unwrap(), now);
                }
                Some(_) => {}
                None => {
                    now = core.next_deadline(now).max(now + Duration::from_millis(1));
                    core.decide(now);
                }
            }
        }
        for input in report(&mut supervisor, &core, VipReport::Refused) {
            core.handle(input, now);
        }
        assert_eq!(core.vips()[0].state(), VipState::Initialize);
        core.decide(now + Duration::from_secs(29));
        assert_eq!(core.vips()[0].state(), VipState::Initialize);
        core.decide(now + Duration::from_secs(30));
        assert_eq!(core.vips()[0].state(), VipState::Backup);
    }
}
