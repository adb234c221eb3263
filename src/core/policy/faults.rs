//! The list of a VIP's *indicators*: the things that each node measures about itself, such as its
//! gateway, ports and services. The failure of one is a *fault* of the VIP on that node. The list
//! follows from the configuration.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use crate::local::{Context, IndicatorStreak};
use crate::model::{
    Indicator, IndicatorId, PortId, ServiceId, ServiceSettings, Tracked, VipId, VipSettings,
};
use crate::path_checks::port_id_at_node;
use chinthe_election::members::Member;

/// How far apart two nodes can notice a shared fault of a gateway, a route, a listener, or a port
/// with `active = "all"`. They measure each about once a second.
pub(super) const SETTLING_TIME: Duration = Duration::from_millis(2500);

/// An address and port at which a VIP has clients.
#[derive(Debug, Clone, Copy)]
pub(super) struct VipPort {
    /// The service that listens at this port. `None` for one of `local_ports`, which a local
    /// program serves.
    pub(super) service: Option<ServiceId>,
    pub(super) address: SocketAddr,
    /// The id under which nodes report their path checks of this port through the VIP.
    pub(super) id: PortId,
    /// The id under which nodes report their path checks of this port at each other's own (non-VIP)
    /// addresses. `None` if the port has no path checks.
    pub(super) own_id: Option<PortId>,
}

impl VipPort {
    /// Whether the port is one of `local_ports`, so that a local program serves it.
    pub(super) fn is_served_by_local_program(&self) -> bool {
        self.service.is_none()
    }

    pub(super) fn has_path_checks(&self) -> bool {
        self.own_id.is_some()
    }

    /// The measurements that apply to this port: whether the firewall lets its path checks through,
    /// if it has any, and whether a program listens, if it is one of `local_ports`.
    fn indicators(&self) -> Vec<Indicator> {
        let mut indicators = Vec::new();
        if self.has_path_checks() {
            indicators.push(Indicator::Port(self.service, self.address));
        }
        if self.is_served_by_local_program() {
            indicators.push(Indicator::Listener(self.address));
        }
        indicators
    }

    /// Whether the port is closed on this node, or lacks its listener.
    pub(super) fn fails_here(&self, context: &Context<'_>) -> bool {
        let mut indicators = self.indicators().into_iter();
        indicators.any(|one| context.node.results.get(one.id(), context.now).fails())
    }

    /// Whether a member advertises that the port is closed, or lacks its listener.
    pub(super) fn fails_on(&self, member: &Member) -> bool {
        let mut indicators = self.indicators().into_iter();
        indicators.any(|one| {
            IndicatorStreak::advertised_by(member, one.id()).is_some_and(IndicatorStreak::fails)
        })
    }

    /// Whether a member advertises that the port's service has no usable backend.
    pub(super) fn lacks_backend_on(&self, member: &Member) -> bool {
        let Some(service) = self.service else {
            return false;
        };
        IndicatorStreak::advertised_by(member, Indicator::Service(service).id())
            .is_some_and(IndicatorStreak::fails)
    }
}

/// What each node measures to find its faults for one VIP, or for all VIPs of a group: gateways,
/// default routes, services, ports and listeners. It also has the settings that affect their
/// evaluation.
#[derive(Debug, Default)]
pub(crate) struct VipIndicators {
    pub(crate) faults: BTreeMap<IndicatorId, Indicator>,
    pub(crate) addresses: Vec<IpAddr>,
    pub(super) ports: Vec<VipPort>,
    /// A `notify` command or a router has to act before clients arrive at a new holder.
    pub(super) moves_externally: bool,
    pub(super) has_notify: bool,
    /// The longest `notify_timeout` of the VIPs that have `notify`.
    pub(super) notify_timeout: Duration,
    /// A check has `passes_on = "one"`, so only the node with the primary can serve.
    pub(super) follows_primary: bool,
}

impl VipIndicators {
    /// Builds the list of what each node measures, for each group of VIPs and for each VIP without
    /// a group. The key is the id of the group's first VIP, or of the single VIP. A group has the
    /// faults of all its VIPs.
    pub(crate) fn by_group<'a>(
        vips: impl Iterator<Item = &'a VipSettings>,
        services: &[ServiceSettings],
    ) -> BTreeMap<VipId, Arc<Self>> {
        let mut groups: BTreeMap<VipId, Self> = BTreeMap::new();
        for vip in vips {
            let group = groups.entry(vip.group_leader_or_self()).or_default();
            group.add_vip(vip);
            group.add_ports(vip, services);
        }
        let shared = groups
            .into_iter()
            .map(|(id, indicators)| (id, Arc::new(indicators)));
        shared.collect()
    }

    fn add(&mut self, indicators: impl IntoIterator<Item = Indicator>) {
        let with_ids = indicators
            .into_iter()
            .map(|indicator| (indicator.id(), indicator));
        self.faults.extend(with_ids);
    }

    fn add_vip(&mut self, vip: &VipSettings) {
        self.addresses.extend(&vip.addresses);
        if vip.has_notify {
            self.has_notify = true;
            self.notify_timeout = self.notify_timeout.max(vip.notify_timeout);
        }
        self.follows_primary |= vip.follows_primary;
        self.moves_externally |= vip.has_notify || vip.is_routed;
        self.add([Indicator::Gateway(vip.id)]);
        self.add(vip.services.iter().copied().map(Indicator::Service));
        if vip.is_all_active {
            self.add(vip.addresses.iter().copied().map(Indicator::DefaultRoute));
        }
        // Where a router spreads the clients of `local_ports`, a failed tracked check is a fault, too.
        // It takes a backup's share. But the holder always announces the route, so it has to hand the
        // VIP over to lose its share.
        let checks_are_faults = vip.is_routed && vip.spreads_local_ports();
        for (tracked, weight) in &vip.track {
            let indicator = Indicator::from(*tracked);
            if weight.reverse {
                // The operator wants the VIP where this indicator fails.
                self.faults.remove(&indicator.id());
            } else if checks_are_faults && matches!(tracked, Tracked::Check(_)) {
                self.add([indicator]);
            }
        }
    }

    fn add_ports(&mut self, vip: &VipSettings, services: &[ServiceSettings]) {
        for service in services {
            let Some(check) = &service.path_check else {
                continue;
            };
            for address in check.addresses_to_check_at_vip(&vip.addresses) {
                let listens_at_node = service.is_udp || !check.is_only_at_vip(address);
                let own_id = port_id_at_node(listens_at_node.then_some(service.id), address);
                self.add_port(Some(service.id), address, Some(own_id));
            }
        }
        let checks = vip.path_check.iter();
        let checked = checks.flat_map(|check| check.addresses_to_check_at_vip(&vip.addresses));
        let checked: Vec<_> = checked.collect();
        for ip in &vip.addresses {
            for port in &vip.local_ports {
                let address = SocketAddr::new(*ip, *port);
                let own_id = checked
                    .contains(&address)
                    .then(|| port_id_at_node(None, address));
                self.add_port(None, address, own_id);
            }
        }
    }

    fn add_port(
        &mut self,
        service: Option<ServiceId>,
        address: SocketAddr,
        own_id: Option<PortId>,
    ) {
        let port = VipPort {
            service,
            address,
            id: PortId::new(service.unwrap_or_default(), address),
            own_id,
        };
        self.add(port.indicators());
        self.ports.push(port);
    }

    /// The addresses of `local_ports` at which no program has listened on this node for at least
    /// the [`SETTLING_TIME`].
    pub(crate) fn missing_listeners(&self, context: &Context<'_>) -> Vec<SocketAddr> {
        let is_missing = |address: &SocketAddr| {
            let id = Indicator::Listener(*address).id();
            let result = context.node.results.get(id, context.now);
            result.fails() && context.now >= result.since + SETTLING_TIME
        };
        let local = self
            .ports
            .iter()
            .filter(|port| port.is_served_by_local_program());
        local.map(|port| port.address).filter(is_missing).collect()
    }

    /// Those measurements of this VIP (gateway, routes, services, ports) that fail on at least one
    /// node, each with its id.
    pub(crate) fn failing_on_any_node<'a>(
        &'a self,
        context: &Context<'a>,
    ) -> impl Iterator<Item = (IndicatorId, Indicator)> + use<'a> {
        let advertised = context.node.results.advertised_indicators();
        let own = self.faults.iter().map(|(id, indicator)| (*id, *indicator));
        own.filter(move |(id, _)| advertised.binary_search(id).is_ok())
    }
}
