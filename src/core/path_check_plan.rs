//! The plan of this node's path checks, the test connections by which nodes find out whether
//! clients get through: which addresses this node checks, and how often.
//!
//! | this node | checks |
//! |---|---|
//! | is one of the two best backups of a VIP | each service through that VIP |
//! | holds a VIP | the backends of services with `forward = "kernel"`, from the VIP's address |
//! | could hold a VIP | the services' ports at the own addresses of the next node, in the order of the ids |
//! | is in the ring of a VIP that all serve, or of one with a route | each service through that VIP on the next node |
//! | serves a VIP with a route together with others | each service through the router |
//!
//! The `local_ports` of a VIP count as one more service of that VIP.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use crate::local::{Context, NodeState};
use crate::model::{
    Cause, Holder, ListenerState, MemberId, PathCheckSettings, PortId, PortReachability,
    ServiceSettings, Time, VipState,
};
use crate::output::{Effects, Output};
use crate::path_checks::{Host, OwnRole, PathToCheck, PlannedPathCheck, Source, VIP_INTERVAL, Way};
use crate::services::{Backend, Service};
use crate::vip::VipInstance;
use crate::vip::Vips;
use chinthe_election::Rank;
use chinthe_election::members::Member;

/// How many backups run path checks (test connections) through each VIP to its holder.
const CHECKING_NODES: usize = 2;
const BACKEND_INTERVAL: Duration = VIP_INTERVAL.saturating_mul(2);
/// The time between two path checks of a proxy with few clients. `ufw limit` blocks a source at its
/// sixth connection in 30 s. The checks would then fail, and an idle proxy has no clients that show
/// them to be wrong. Four checks at this interval and one at [`HOLDER_INTERVAL`] stay below that
/// limit.
const IDLE_INTERVAL: Duration = Duration::from_millis(7600);
/// The time between two path checks of the own address of a node that is the backup for no VIP. The
/// result only matters for a comparison of the nodes' closed ports, so these checks can be rare
/// while no node has a closed port.
const HOLDER_INTERVAL: Duration = Duration::from_secs(60);
/// The most path checks of one kind that begin in the same second. With more, they are delayed and
/// their interval grows.
const CHECKS_PER_SECOND: usize = 20;
/// The longest time between two plans of the path checks. A change causes a new plan at once, but a
/// member falls silent without an event.
const PLAN_INTERVAL: Duration = Duration::from_secs(1);

/// The state that is kept from one plan of the path checks to the next.
#[derive(Debug, Clone, Default)]
pub(crate) struct PathCheckPlan {
    /// Increases when a path check through a VIP begins to fail on any node. That restarts the
    /// checks of the nodes' own addresses, and discards their results; see [`Way::Node`].
    restart_count: u64,
    /// The path checks through VIPs that failed on any node at the last plan, each as the checked
    /// node and the port.
    failures: BTreeSet<(MemberId, PortId)>,
    /// The number of ports that path checks had found closed at the last plan, summed over all
    /// nodes.
    closed_ports: usize,
    /// The number of closed ports in the cluster has fallen since the previous plan. An operator
    /// may have repaired all nodes, so the failed path checks run again at once.
    has_repair: bool,
    planned_at: Time,
    /// The core's counter of changes (`Core::revision`) when the last plan was made.
    revision: u64,
}

impl PathCheckPlan {
    /// Plans the path checks for the present holders of the VIPs, and passes their latest results
    /// to each VIP's policy.
    pub(crate) fn update(
        &mut self,
        node: &mut NodeState,
        vips: &mut Vips,
        now: Time,
        effects: &mut Effects,
    ) {
        let revision = effects.revision + node.members.revision();
        let context = node.context(now);
        let Some(checks) = self.replan_if_due(vips, revision, &context) else {
            return;
        };
        let own = own_role_in_path_checks(vips, &context);
        let NodeState { paths, members, .. } = node;
        let changed_checks = paths.replace_checks(checks, self.has_repair);
        if paths.update_advertised_results(own, members, now) {
            effects.publish_node_change();
        }
        effects
            .outputs
            .extend(changed_checks.map(Output::CheckPaths));
        vips.record_path_results(&paths.results_by_vip(own), now, effects);
    }

    /// Plans the path checks for the present holders. Returns `None` if no new plan is due.
    fn replan_if_due(
        &mut self,
        vips: &[VipInstance],
        revision: u64,
        context: &Context<'_>,
    ) -> Option<Vec<PlannedPathCheck>> {
        if revision == self.revision && context.now.since(self.planned_at) < PLAN_INTERVAL {
            return None;
        }
        self.planned_at = context.now;
        self.revision = revision;
        let Context {
            now, members, node, ..
        } = *context;
        let paths = &node.paths;
        let failures: BTreeSet<_> = paths.failed_checks(members, now).collect();
        let others = members
            .responsive(now)
            .map(|(_, member)| &member.advertisement().abilities);
        let closed_ports = others
            .chain([&paths.abilities])
            .map(PortReachability::count_closed_ports)
            .sum();
        if !failures.is_subset(&self.failures) {
            self.restart_count += 1;
        }
        self.failures = failures;
        self.has_repair = std::mem::replace(&mut self.closed_ports, closed_ports) > closed_ports;

        let planner = PathCheckPlanner {
            vips,
            host: &paths.host,
            has_closed_port: closed_ports > 0 || !self.failures.is_empty(),
            context,
        };
        let in_rings = planner.checks_along_packet_passing_rings();
        let to_next_node = planner.checks_to_next_node(self.restart_count, &in_rings);
        let kinds = [
            planner.checks_through_vips(),
            in_rings,
            to_next_node,
            planner.checks_to_backends(),
        ];
        let mut checks: Vec<_> = kinds.into_iter().flat_map(spread_over_time).collect();
        for check in &mut checks {
            check.listener = planner.reported_listener_state(&check.path);
        }
        Some(checks)
    }
}

/// Delays path checks, and lengthens their intervals, so that at most [`CHECKS_PER_SECOND`] begin
/// in the same second.
fn spread_over_time(checks: Vec<PlannedPathCheck>) -> impl Iterator<Item = PlannedPathCheck> {
    let seconds = |count: usize| Duration::from_secs((count / CHECKS_PER_SECOND) as u64);
    let shortest = seconds(checks.len() + CHECKS_PER_SECOND - 1);
    checks
        .into_iter()
        .enumerate()
        .map(move |(index, check)| PlannedPathCheck {
            delay: seconds(index),
            interval: check.interval.max(shortest),
            ..check
        })
}

/// The facts about this node's configuration and state that the evaluation of path checks needs.
fn own_role_in_path_checks(vips: &[VipInstance], context: &Context<'_>) -> OwnRole {
    let own_addresses = [
        Some(context.node.settings.address),
        context.node.paths.host.other_address,
    ];
    let has_ring = vips.iter().any(|vip| vip.settings().is_all_active);
    let is_measurable = path_check_targets(vips, context).any(|(service, settings)| {
        let mut ports = own_addresses.iter().flatten().flat_map(|ip| {
            checked_ports_at_node(*ip, settings_of_service(service, context), settings, vips)
        });
        ports.next().is_some() || !settings.is_forwarded && has_ring
    });
    OwnRole {
        me: context.me,
        is_eligible: vips.iter().any(|vip| vip.state() != VipState::Initialize),
        is_measurable,
        has_forwarded_services: services_with_path_checks(context)
            .any(|(_, settings)| settings.is_forwarded),
    }
}

/// The addresses that path checks connect to for a service at a node's own address `ip`. The value
/// is true if the service listens on that port only at a VIP. A refused connection then shows that
/// the firewall admits the port, which works only for TCP.
fn checked_ports_at_node(
    ip: IpAddr,
    service: Option<&ServiceSettings>,
    settings: &PathCheckSettings,
    vips: &[VipInstance],
) -> BTreeMap<SocketAddr, bool> {
    let mut ports: BTreeMap<_, _> = settings
        .addresses_to_check_at_node(ip)
        .map(|at| (at, false))
        .collect();
    let has_vip_only = settings
        .listen
        .iter()
        .any(|at| settings.is_only_at_vip(*at));
    let Some(service) = service.filter(|service| !service.is_udp && has_vip_only) else {
        return ports;
    };
    let vips = vips.iter().map(VipInstance::settings);
    for vip in vips.filter(|vip| vip.services.contains(&service.id)) {
        for at in settings.addresses_to_check_at_vip(&vip.addresses) {
            if at.is_ipv4() == ip.is_ipv4() && settings.is_only_at_vip(at) {
                ports.insert(SocketAddr::new(ip, at.port()), true);
            }
        }
    }
    ports
}

fn settings_of_service<'a>(
    service: Option<&Service>,
    context: &Context<'a>,
) -> Option<&'a ServiceSettings> {
    let id = service?.id();
    context
        .node
        .settings
        .services
        .iter()
        .find(|settings| settings.id == id)
}

struct PathCheckPlanner<'a> {
    vips: &'a [VipInstance],
    host: &'a Host,
    /// Path checks have found a closed port on some node, at its own address or at a VIP.
    has_closed_port: bool,
    context: &'a Context<'a>,
}

impl PathCheckPlanner<'_> {
    /// The state of the listener at the port of a path check, such as missing or with a full accept
    /// queue, as the nodes that the check may reach report it. `None` if they report nothing
    /// unusual.
    fn reported_listener_state(&self, path: &PathToCheck) -> Option<ListenerState> {
        let Context { now, members, .. } = *self.context;
        let of_member = |member: &Member| {
            member
                .advertisement()
                .extension
                .listeners
                .state_at(path.address)
        };
        let own = |address| self.host.listeners.state_at(address);
        let state = match path.way {
            Way::Router { .. } => {
                let others = members
                    .responsive(now)
                    .filter_map(|(_, member)| of_member(member));
                others.chain(own(path.address)).max()
            }
            Way::Backend { .. } => {
                let (_, settings) = services_with_path_checks(self.context)
                    .find(|(service, _)| Some(service.id()) == path.service)?;
                own(*settings.listen.first()?)
            }
            Way::Node {
                is_only_at_vip: true,
                ..
            } => return Some(ListenerState::OnlyAtVip),
            _ => of_member(members.get(path.checked_member()?)?),
        };
        // A service can have the same port as a local program at another VIP.
        state.filter(|state| path.service.is_none() || *state == ListenerState::Full)
    }

    fn checks_through_vips(&self) -> Vec<PlannedPathCheck> {
        // While a group moves, the result for some of its VIPs must not count as that of all.
        let mut holders: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        for vip in self.vips {
            if let Some(leader) = vip.settings().leader {
                holders
                    .entry(leader)
                    .or_default()
                    .insert(vip.holder(self.context));
            }
        }
        let mut checks = Vec::new();
        for vip in self.vips {
            if holders
                .get(&vip.settings().group_leader_or_self())
                .is_some_and(|holders| holders.len() > 1)
            {
                continue;
            }
            let leader = vip
                .settings()
                .leader
                .and_then(|id| self.vips.iter().find(|vip| vip.id() == id))
                .unwrap_or(vip);
            let Some(holder) = self.holder_to_check_through_vip(leader) else {
                continue;
            };
            let is_busy = self
                .context
                .members
                .get(holder.member)
                .is_some_and(|holder| holder.advertisement().abilities.is_busy);
            let is_old_holder = vip.place_in_packet_passing_ring().next.is_some()
                && !is_vip_absent_from_own_kernel(leader);
            for (service, settings) in path_check_targets([vip], self.context) {
                let backends = forwarded_backends(service, settings);
                for address in settings.addresses_to_check_at_vip(&vip.settings().addresses) {
                    let backends = filter_by_ip_version(&backends, address.ip());
                    let source = if is_vip_absent_from_own_kernel(vip) {
                        Some(Source::Any)
                    } else if is_old_holder {
                        // This node still has the VIP's address, so the check has to leave through
                        // the ring.
                        self.source_for_local_address(address, vip.settings().is_routed)
                    } else {
                        None
                    };
                    let Some(source) = source else { continue };
                    if !settings.is_forwarded
                        || member_reaches_forwarded_backend(holder.member, service, &backends)
                    {
                        let way = Way::Vip {
                            vip: vip.id(),
                            leader: leader.id(),
                            holder,
                        };
                        let interval = if is_busy || settings.is_forwarded {
                            VIP_INTERVAL
                        } else {
                            IDLE_INTERVAL
                        };
                        checks.push(PlannedPathCheck {
                            backends,
                            interval,
                            ..new_path_check(way, service, address, source)
                        });
                    }
                }
            }
        }
        checks
    }

    /// The holder of a VIP and its term, if this node has to run path checks through that VIP.
    /// `None` if this node can't, or if other nodes are chosen for it.
    fn holder_to_check_through_vip(&self, vip: &VipInstance) -> Option<Holder> {
        let Context {
            now, members, node, ..
        } = *self.context;
        // A node that is ineligible for another reason has a fault of its own, such as a lost link,
        // which would fail its checks.
        let is_working = matches!(
            vip.candidate.ineligibility,
            None | Some(Cause::Drain | Cause::Ineligible)
        );
        if !is_working || !node.is_ready() {
            return None;
        }
        let id = vip.holder(self.context)?;
        let holder = members.get(id).filter(|holder| {
            holder.is_responsive(now) && self.context.node.has_same_config(holder)
        })?;
        let advertised = holder.advertised_vip_entry(vip.id())?;
        // A node that still drains the VIP sends its checks to the next node of the ring. So it can
        // check only if that node is the holder.
        let precedes_holder = !vip.settings().is_all_active
            && vip.place_in_packet_passing_ring().next == Some(advertised.mac);
        let is_chosen =
            (is_vip_absent_from_own_kernel(vip) || precedes_holder) && self.is_chosen_to_check(vip);
        is_chosen.then_some(Holder {
            member: id,
            term: advertised.term,
        })
    }

    /// Whether this node is one of those that check the path through a VIP. The best candidates do;
    /// without any, all other nodes do. A node on which the VIP drains can check only if the holder
    /// follows it in the ring, so it counts as no candidate here.
    fn is_chosen_to_check(&self, vip: &VipInstance) -> bool {
        let mut able = self
            .context
            .members
            .responsive_backups(vip.id(), self.context.now)
            .filter(|other| !other.vip.in_ring);
        let own = vip.candidate.rank(self.context);
        match vip.candidate.ineligibility {
            None if !vip.has_addresses_hidden_from_arp() => {
                able.filter(|other| Rank::of_member(other) > own).count() < CHECKING_NODES
            }
            None | Some(_) => able.next().is_none(),
        }
    }

    /// The source for a path check of an address that this node's kernel has itself. The check has
    /// to be sent out to the router, or to the next node of the ring.
    fn source_for_local_address(
        &self,
        address: SocketAddr,
        through_router: bool,
    ) -> Option<Source> {
        let &(own, has_default_route) = self.host.sources.get(&address.ip())?;
        if through_router {
            has_default_route.then_some(Source::ToRouter(own))
        } else {
            Some(Source::ToNextNode(own))
        }
    }

    fn checks_along_packet_passing_rings(&self) -> Vec<PlannedPathCheck> {
        let mut checks = Vec::new();
        for vip in self.vips {
            let id = vip.id();
            let is_routed = vip.settings().is_routed;
            let next = self
                .next_node_in_packet_passing_ring(vip)
                .map(|member| Way::Ring {
                    vip: id,
                    member,
                    is_routed,
                });
            let is_announced = is_routed
                && vip.place_in_packet_passing_ring().next.is_some()
                && !vip.serving_nodes().is_empty();
            for way in next
                .into_iter()
                .chain(is_announced.then_some(Way::Router { vip: id }))
            {
                for (service, settings) in path_check_targets([vip], self.context)
                    .filter(|(_, settings)| !settings.is_forwarded)
                {
                    checks.extend(
                        settings
                            .addresses_to_check_at_vip(&vip.settings().addresses)
                            .filter_map(|address| {
                                Some(new_path_check(
                                    way,
                                    service,
                                    address,
                                    self.source_for_local_address(address, Some(way) != next)?,
                                ))
                            }),
                    );
                }
            }
        }
        checks
    }

    /// The member to which this node passes on the packets of a VIP with `active = "all"` or with a
    /// route (the next one in the VIP's ring). This node runs path checks to it through that VIP.
    /// `None` if that member isn't eligible or has another configuration.
    fn next_node_in_packet_passing_ring(&self, vip: &VipInstance) -> Option<MemberId> {
        // A node that doesn't receive the ring's packets itself doesn't check: the fault is in the
        // network, and it would blame the next node.
        let is_checked = (vip.settings().is_all_active || vip.settings().is_routed)
            && !vip.misses_active_active_packets();
        if !is_checked {
            return None;
        }
        let next = vip.place_in_packet_passing_ring().next?;
        let mut candidates = self
            .context
            .members
            .alive_and_eligible(vip.id(), self.context.now);
        let other = candidates.find(|other| other.vip.mac == next)?;
        self.context
            .node
            .has_same_config(other.member)
            .then_some(other.id)
    }

    /// The path checks of the own addresses of the next eligible node, in the order of the ids.
    /// Ports that the checks `in_rings` already test on the local network are left out.
    fn checks_to_next_node(
        &self,
        restarts: u64,
        in_rings: &[PlannedPathCheck],
    ) -> Vec<PlannedPathCheck> {
        let Some((member, next)) = self.next_member_to_check() else {
            return Vec::new();
        };
        let is_needed = next.advertisement().has_vip_in_state(VipState::Backup)
            || self.vips.iter().any(|vip| vip.settings().is_all_active)
            || self.has_closed_port;
        let interval = if is_needed {
            IDLE_INTERVAL
        } else {
            HOLDER_INTERVAL
        };
        let on_link = in_rings.iter().filter(|check| {
            matches!(
                check.path.way,
                Way::Ring {
                    is_routed: false,
                    ..
                }
            )
        });
        let covered: BTreeSet<_> = on_link
            .map(|check| (check.path.service, check.path.address.port()))
            .collect();
        // After a resignation a node counts as no candidate until its next advertisement. The
        // checks of that VIP's ports have to continue, or a closed one would look open and end the
        // node's mark.
        let vips = self.vips.iter().filter(|vip| {
            next.advertised_vip_entry(vip.id())
                .is_some_and(|vip| vip.ineligibility.is_none())
        });
        let addresses = [
            Some(next.address()),
            self.other_ip_version_address_to_check(next),
        ];
        // Several VIPs can have the same port.
        let mut checks = BTreeMap::new();
        for (service, settings) in path_check_targets(vips, self.context) {
            let backends = forwarded_backends(service, settings);
            for (address, is_only_at_vip) in addresses.iter().flatten().flat_map(|ip| {
                checked_ports_at_node(
                    *ip,
                    settings_of_service(service, self.context),
                    settings,
                    self.vips,
                )
            }) {
                let backends = filter_by_ip_version(&backends, address.ip());
                let is_possible = !settings.is_forwarded
                    || member_reaches_forwarded_backend(member, service, &backends);
                let way = Way::Node {
                    member,
                    restart_count: restarts,
                    is_only_at_vip,
                };
                let check = PlannedPathCheck {
                    backends,
                    interval,
                    ..new_path_check(way, service, address, Source::Any)
                };
                if is_possible && !covered.contains(&(check.path.service, address.port())) {
                    checks.insert(check.path.port_id(), check);
                }
            }
        }
        checks.into_values().collect()
    }

    /// A member's own address of the IP version that the cluster's messages don't use, as a further
    /// destination of path checks. `None` unless all eligible nodes have such an address: a node
    /// without one would have fewer closed ports, and so look better.
    fn other_ip_version_address_to_check(&self, member: &Member) -> Option<IpAddr> {
        let address = |member: &Member| member.advertisement().extension.other_address;
        let is_comparable = self.host.other_address.is_some()
            && self
                .eligible_members()
                .all(|(_, member)| address(member).is_some());
        if is_comparable { address(member) } else { None }
    }

    /// The responsive members that hold, or may hold, at least one VIP.
    fn eligible_members(&self) -> impl Iterator<Item = (MemberId, &Member)> {
        self.context
            .members
            .responsive(self.context.now)
            .filter(|(_, member)| {
                member.advertisement().has_vip_in_state(VipState::Backup)
                    || member.advertisement().has_vip_in_state(VipState::Active)
            })
    }

    /// The member whose ports this node checks: the next one by id among those that are eligible
    /// for a VIP.
    fn next_member_to_check(&self) -> Option<(MemberId, &Member)> {
        let me = self.context.me;
        self.vips
            .iter()
            .find(|vip| vip.state() != VipState::Initialize)?;
        self.eligible_members()
            .min_by_key(|(id, _)| id.0.wrapping_sub(me.0))
            .filter(|(_, next)| self.context.node.has_same_config(next))
    }

    fn checks_to_backends(&self) -> Vec<PlannedPathCheck> {
        let mut checks = Vec::new();
        for (service, settings) in
            services_with_path_checks(self.context).filter(|(_, settings)| settings.is_forwarded)
        {
            let backends = forwarded_backends(Some(service), settings);
            let held = self.vips.iter().filter(|vip| vip.is_holding());
            let sources = held.flat_map(|vip| {
                settings
                    .addresses_to_check_at_vip(&vip.settings().addresses)
                    .map(|at| (vip.id(), at.ip()))
            });
            for (vip, source) in sources.collect::<BTreeSet<_>>() {
                let addresses = filter_by_ip_version(&backends, source).into_iter();
                checks.extend(addresses.map(|address| {
                    let check = new_path_check(
                        Way::Backend { vip, source },
                        Some(service),
                        address,
                        Source::Vip(source),
                    );
                    PlannedPathCheck {
                        interval: BACKEND_INTERVAL,
                        ..check
                    }
                }));
            }
        }
        checks
    }
}

/// Whether this node's own packets to the VIP leave the machine. They do unless its kernel has the
/// addresses, because the node holds, acquires or still drains the VIP.
fn is_vip_absent_from_own_kernel(vip: &VipInstance) -> bool {
    vip.state() != VipState::Active
        && !vip.election.is_acquiring()
        && !vip.has_addresses_hidden_from_arp()
}

fn services_with_path_checks<'a>(
    context: &Context<'a>,
) -> impl Iterator<Item = (&'a Service, &'a PathCheckSettings)> + use<'a> {
    let services = context.node.configured_services();
    services.filter_map(|(settings, service)| Some((service, settings.path_check.as_ref()?)))
}

/// The settings of all that gets path checks: each checked service, and the `local_ports` of each
/// of `vips`. For `local_ports` the service is `None`.
fn path_check_targets<'a>(
    vips: impl IntoIterator<Item = &'a VipInstance>,
    context: &Context<'a>,
) -> impl Iterator<Item = (Option<&'a Service>, &'a PathCheckSettings)> {
    let services =
        services_with_path_checks(context).map(|(service, settings)| (Some(service), settings));
    let local = vips
        .into_iter()
        .filter_map(|vip| Some((None, vip.settings().path_check.as_ref()?)));
    services.chain(local)
}

/// Whether a member reaches a backend of a service with `forward = "kernel"`. A member that reaches
/// none refuses all clients and reports that itself, so it needs no path check.
fn member_reaches_forwarded_backend(
    member: MemberId,
    service: Option<&Service>,
    backends: &[SocketAddr],
) -> bool {
    !backends.is_empty()
        && service.is_some_and(|service| service.has_backend_up_for(member) == Some(true))
}

/// The usable backends of a service with `forward = "kernel"`.
fn forwarded_backends(
    service: Option<&Service>,
    settings: &PathCheckSettings,
) -> BTreeSet<SocketAddr> {
    if !settings.is_forwarded {
        return BTreeSet::new();
    }
    let backends = service.into_iter().flat_map(Service::backends);
    let weighted = backends.filter(|backend| backend.weight() > 0);
    weighted
        .flat_map(Backend::weighted_addresses)
        .map(|(address, _)| address)
        .collect()
}

fn filter_by_ip_version(addresses: &BTreeSet<SocketAddr>, other: IpAddr) -> Vec<SocketAddr> {
    addresses
        .iter()
        .copied()
        .filter(|address| address.is_ipv4() == other.is_ipv4())
        .collect()
}

fn new_path_check(
    way: Way,
    service: Option<&Service>,
    address: SocketAddr,
    source: Source,
) -> PlannedPathCheck {
    let path = PathToCheck {
        way,
        service: service.map(Service::id),
        address,
    };
    PlannedPathCheck {
        path,
        source,
        backends: Vec::new(),
        delay: Duration::ZERO,
        interval: VIP_INTERVAL,
        listener: None,
    }
}
