//! The path checks of this node: which addresses it checks, and what their results mean.
//!
//! | this node | checks |
//! |---|---|
//! | is one of two that the core chooses for a VIP | each service through that VIP |
//! | holds a VIP | the backends of services with `forward = "kernel"`, from the VIP's address |
//! | could hold a VIP | the proxy's ports on the next node of a ring |
//! | is in the ring of a VIP that all serve, or of one with a route | each service through that VIP on the next node |
//! | serves a VIP with a route together with others | each service through the router |

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use chinthe_config::{self as config, Active, Announce, Config, Forward};
use chinthe_core::{Core, Holder, Input, Member, MemberId, PathFailure, ServiceId, Time, Verdict, VipId};
use chinthe_health::{HealthCheckFailure, PathCheck, PathOutcome, PathSource};
use chinthe_privileged::forwarding::conntrack_setting;
use chinthe_report::status::{PathFault, Problem};
use chinthe_wire::{path_check, spread_check, vip_id};

/// The time between two checks through a VIP. With the 1.8 s of a failure, a hand-over follows within 5 s of a fault.
const VIP_INTERVAL: Duration = Duration::from_millis(1200);
/// The times between two checks of a backend and of a node. They are multiples, so that the thread wakes once for all.
const BACKEND_INTERVAL: Duration = VIP_INTERVAL.saturating_mul(2);
const NODE_INTERVAL: Duration = VIP_INTERVAL.saturating_mul(4);
/// So many checks of one kind begin together. With more, the interval grows.
const CHECKS_PER_SECOND: usize = 20;
/// A range can have thousands of ports, and only its first ones are checked.
const PORTS_PER_SERVICE: usize = 8;
/// How often the kernel's table of connections is read, and its routes are tried.
const TABLE_INTERVAL: Duration = Duration::from_secs(1);
/// How often the firewall's chains are read while a check of this node fails.
const CHAINS_INTERVAL: Duration = Duration::from_secs(5);

/// What a check finds out. Its result is valid for as long as this stays the same.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Path {
    way: Way,
    service: ServiceId,
    address: SocketAddr,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Way {
    /// Through a VIP, during one hold of its group's `leader`.
    Vip { vip: VipId, leader: VipId, holder: Holder },
    /// To a node's own address. Each failure of a VIP begins another `round`.
    Node { member: MemberId, round: u64 },
    /// Through a VIP to the next node of its ring. With a route that is a tunnel, which new clients don't use.
    Ring { vip: VipId, member: MemberId, is_routed: bool },
    /// Through a VIP that all serve, to any node to which the router has a route.
    Router { vip: VipId },
    /// From a VIP to a backend.
    Backend { vip: VipId, source: IpAddr },
}

struct Entry {
    /// Identifies the task in the thread "health".
    number: u64,
    check: PathCheck,
    outcome: Option<PathOutcome>,
}

/// The checks and their results, and the causes of failures that this host shows.
#[derive(Default)]
pub(crate) struct Paths {
    entries: BTreeMap<Path, Entry>,
    last_number: u64,
    round: u64,
    /// The path checks of some VIP fail.
    has_alarm: bool,
    /// What the core has got.
    inputs: Vec<Input>,
    /// The size of the kernel's table of connections, while it is full.
    full_table: Option<u64>,
    /// For the addresses of VIPs with a ring.
    sources: BTreeMap<IpAddr, Source>,
    default_routes: u8,
    has_forwarded_services: bool,
    table_due: Time,
    /// The firewall's chains that drop packets. Empty unless a check of this node fails.
    pub(crate) dropping_chains: Vec<String>,
    chains_due: Time,
}

impl Paths {
    /// Follows the core and the configuration. Returns all checks if they have changed.
    pub(crate) fn plan(
        &mut self,
        core: &Core,
        config: &Config,
        now: Time,
    ) -> Option<BTreeMap<u64, PathCheck>> {
        if now >= self.table_due {
            (self.full_table, self.table_due) = (full_table(), now + TABLE_INTERVAL);
            (self.sources, self.default_routes) = try_routes(core, config);
        }
        self.has_forwarded_services =
            checked_services(config).any(|service| service.forward == Forward::Kernel);
        let has_alarm = core.has_failed_path();
        self.round += u64::from(has_alarm && !self.has_alarm);
        self.has_alarm = has_alarm;

        let in_rings = in_rings(core, config, &self.sources, now);
        let covers_ports =
            in_rings.iter().any(|(path, _)| matches!(path.way, Way::Ring { is_routed: false, .. }));
        let to_next_node =
            if covers_ports { Vec::new() } else { to_next_node(core, config, self.round, now) };
        let kinds = [
            (through_vips(core, config, &self.sources, now), VIP_INTERVAL),
            (in_rings, VIP_INTERVAL),
            (to_next_node, NODE_INTERVAL),
            (to_backends(core, config), BACKEND_INTERVAL),
        ];
        let (mut before, last_number) = (std::mem::take(&mut self.entries), self.last_number);
        for (checks, interval) in kinds {
            let seconds = |count: usize| Duration::from_secs((count / CHECKS_PER_SECOND) as u64);
            let interval = interval.max(seconds(checks.len() + CHECKS_PER_SECOND - 1));
            for (index, (path, check)) in checks.into_iter().enumerate() {
                let check = PathCheck { delay: seconds(index), interval, ..check };
                let entry = match before.remove(&path) {
                    Some(entry) if entry.check == check => entry,
                    known => {
                        self.last_number += 1;
                        Entry {
                            number: self.last_number,
                            check,
                            outcome: known.and_then(|entry| entry.outcome),
                        }
                    }
                };
                self.entries.insert(path, entry);
            }
        }
        let has_changed = !before.is_empty() || self.last_number != last_number;
        has_changed.then(|| self.entries.values().map(|entry| (entry.number, entry.check.clone())).collect())
    }

    pub(crate) fn record(&mut self, number: u64, outcome: PathOutcome) {
        if let Some(entry) = self.entries.values_mut().find(|entry| entry.number == number) {
            entry.outcome = Some(outcome);
        }
    }

    /// The results that the core doesn't have yet.
    pub(crate) fn take_inputs(&mut self, core: &Core, is_proxy_full: bool) -> Vec<Input> {
        let (mut holds, mut ports) = (BTreeMap::<_, (_, Vec<_>)>::new(), BTreeMap::<_, Vec<_>>::new());
        let fails_through_router = self.entries.iter().any(|(path, entry)| {
            matches!((path.way, &entry.outcome), (Way::Router { .. }, Some(PathOutcome::Fails(_))))
        });
        // With a full table this node's own kernel drops the checks.
        for (path, entry) in self.entries.iter().filter(|_| self.full_table.is_none()) {
            let outcome = (path.address.ip(), entry.outcome.as_ref());
            match path.way {
                Way::Vip { leader, holder, .. } => {
                    let (_, outcomes) = holds.entry(leader).or_insert((holder, Vec::new()));
                    outcomes.push(outcome);
                    // An old holder can't check forwarded services, so its successes prove nothing.
                    if self.has_forwarded_services && entry.check.source != PathSource::Any {
                        outcomes.push((path.address.ip(), None));
                    }
                }
                Way::Ring { is_routed: true, .. } if !fails_through_router => {}
                Way::Node { member, .. } | Way::Ring { member, .. } => {
                    ports.entry(member).or_default().push(outcome);
                }
                Way::Router { .. } | Way::Backend { .. } => {}
            }
        }
        let views = core.vips().iter().map(|vip| {
            let view =
                holds.get(&vip.id()).and_then(|(holder, outcomes)| Some((*holder, verdict(outcomes)?)));
            Input::PathChecked { vip: vip.id(), view }
        });
        let ports = ports.iter().filter_map(|(member, outcomes)| Some((*member, verdict(outcomes)?)));
        let ports = Input::PortsChecked(ports.min_by_key(|(_, verdict)| *verdict != Verdict::Down));
        let others = [ports, Input::ProxyFull(is_proxy_full), Input::DefaultRoutes(self.default_routes)];
        let inputs: Vec<Input> = views.chain(others).collect();
        let before = std::mem::replace(&mut self.inputs, inputs);
        let changed = self.inputs.iter().enumerate().filter(|(at, input)| before.get(*at) != Some(input));
        changed.map(|(_, input)| input.clone()).collect()
    }

    /// Whether the guard has to read the firewall's chains now.
    pub(crate) fn are_chains_due(&mut self, core: &Core, now: Time) -> bool {
        let has_own_failure =
            self.entries.values().any(|entry| matches!(entry.outcome, Some(PathOutcome::Fails(_))));
        if !has_own_failure && !core.is_unreachable(now) {
            (self.dropping_chains, self.chains_due) = (Vec::new(), now);
            return false;
        }
        let is_due = now >= self.chains_due;
        if is_due {
            self.chains_due = now + CHAINS_INTERVAL;
        }
        is_due
    }

    /// This node's results for the services of a VIP.
    pub(crate) fn results(&self, id: VipId) -> BTreeMap<ServiceId, bool> {
        let mut results = BTreeMap::new();
        for (path, entry) in &self.entries {
            if matches!(path.way, Way::Vip { vip, .. } | Way::Ring { vip, .. } | Way::Router { vip } if vip == id)
                && let Some(outcome) =
                    entry.outcome.as_ref().filter(|outcome| **outcome != PathOutcome::Impossible)
            {
                *results.entry(path.service).or_insert(true) &= *outcome == PathOutcome::Works;
            }
        }
        results
    }

    pub(crate) fn problems<'a>(&'a self, core: &'a Core) -> Vec<Problem<'a>> {
        let failures =
            self.entries.iter().filter_map(|(path, entry)| fault(path, entry.outcome.as_ref()?, core));
        let chains = Some(&self.dropping_chains[..]).filter(|chains| !chains.is_empty());
        let faults = failures.chain(chains.map(PathFault::Firewall));
        let mut problems: Vec<_> = faults.map(|fault| Problem::PathFails { fault }).collect();
        problems.extend(core.vips().iter().filter_map(|vip| {
            Some(match vip.path_failure()? {
                PathFailure::Unresolved => {
                    Problem::PathFails { fault: PathFault::Unresolved { vip: vip.name() } }
                }
                PathFailure::Avoided => Problem::PathAvoided { vip: vip.name() },
            })
        }));
        for vip in core.vips() {
            let faults = [
                vip.misses_spread_packets().then(|| PathFault::Spreading { vip: vip.name() }),
                vip.lacks_default_route().then(|| PathFault::DefaultRoute { vip: vip.name() }),
            ];
            problems.extend(faults.into_iter().flatten().map(|fault| Problem::PathFails { fault }));
        }
        problems.extend(self.full_table.map(|size| Problem::ConnectionTableFull { size }));
        problems
    }
}

/// What the results of several checks say together: `Unknown` while one is missing, `None` if none says anything.
fn verdict(outcomes: &[(IpAddr, Option<&PathOutcome>)]) -> Option<Verdict> {
    let with = |wanted| outcomes.iter().filter(move |(_, outcome)| *outcome == wanted).map(|(ip, _)| *ip);
    // A loss moves no VIP: a backend that has just died looks the same.
    let working: BTreeSet<IpAddr> =
        with(Some(&PathOutcome::Works)).chain(with(Some(&PathOutcome::Lossy))).collect();
    // An old holder's address can go while its checks begin. Those that came too early are repeated.
    let is_partial = with(Some(&PathOutcome::Impossible)).any(|ip| working.contains(&ip));
    if outcomes.iter().any(|(_, outcome)| matches!(outcome, Some(PathOutcome::Fails(_)))) {
        Some(Verdict::Down)
    } else if is_partial || with(None).next().is_some() {
        Some(Verdict::Unknown)
    } else {
        (!working.is_empty()).then_some(Verdict::Up)
    }
}

fn fault<'a>(path: &Path, outcome: &PathOutcome, core: &'a Core) -> Option<PathFault<'a>> {
    let reason = match outcome {
        PathOutcome::Works | PathOutcome::Impossible => return None,
        PathOutcome::Lossy => "a part of the attempts fails, perhaps those to one of its backends",
        PathOutcome::NoBackend => "its backends accept no connections",
        PathOutcome::Fails(HealthCheckFailure::Refused) => "the connection is refused",
        PathOutcome::Fails(HealthCheckFailure::Unreachable) => "there is no way to it",
        PathOutcome::Fails(_) => "there is no answer",
    };
    let (service, address) = (core.service(path.service)?.name(), path.address);
    let name = |member| core.members().get(member).map(Member::name);
    Some(match path.way {
        Way::Ring { vip, member, is_routed: true } => {
            PathFault::Tunnel { service, address, vip: core.vip(vip)?.name(), member: name(member)?, reason }
        }
        Way::Vip { vip, holder: Holder { member, .. }, .. } | Way::Ring { vip, member, .. } => {
            PathFault::Vip { service, address, vip: core.vip(vip)?.name(), member: name(member)?, reason }
        }
        Way::Router { vip } => PathFault::Router { service, address, vip: core.vip(vip)?.name(), reason },
        Way::Node { member, .. } => PathFault::Node { service, address, member: name(member)?, reason },
        Way::Backend { source, .. } => PathFault::Backend { service, address, source, reason },
    })
}

fn through_vips(
    core: &Core,
    config: &Config,
    sources: &BTreeMap<IpAddr, Source>,
    now: Time,
) -> Vec<(Path, PathCheck)> {
    let mut checks = Vec::new();
    for vip in &config.vips {
        let leader = vip_id(vip.elected_as());
        let Some(holder) = core.hold_to_check(leader, now) else { continue };
        let Some(own) = core.vip(vip.id) else { continue };
        let is_old_holder =
            own.ring().next.is_some() && core.vip(leader).is_some_and(|own| !own.is_elsewhere());
        for service in checked_services(config) {
            let backends = forwarded_backends(core, service);
            // A holder without a backend refuses the clients, and reports that itself.
            let is_served =
                || core.service(service.id).is_some_and(|own| own.is_reached_by(holder.member) == Some(true));
            for address in frontends(service, vip) {
                let backends = of_same_version(&backends, address.ip());
                let source = match sources.get(&address.ip()) {
                    _ if own.is_elsewhere() => Some(PathSource::Any),
                    // This node's own rules would send a check of a forwarded service to a backend.
                    Some(source) if is_old_holder && service.forward == Forward::Proxy => {
                        match vip.announce {
                            Announce::Arp => Some(source.to_next_node()),
                            Announce::Route => source.to_router(),
                        }
                    }
                    _ => None,
                };
                let Some(source) = source else { continue };
                if service.forward == Forward::Proxy || !backends.is_empty() && is_served() {
                    let path =
                        Path { way: Way::Vip { vip: vip.id, leader, holder }, service: service.id, address };
                    checks.push((path, PathCheck { source, backends, ..check(service, address) }));
                }
            }
        }
    }
    checks
}

fn in_rings(
    core: &Core,
    config: &Config,
    sources: &BTreeMap<IpAddr, Source>,
    now: Time,
) -> Vec<(Path, PathCheck)> {
    let mut checks = Vec::new();
    for vip in &config.vips {
        let is_routed = vip.announce == Announce::Route;
        let next = core.next_to_check(vip.id, now).map(|member| Way::Ring { vip: vip.id, member, is_routed });
        let is_announced = is_routed
            && core
                .vip(vip.id)
                .is_some_and(|own| own.ring().next.is_some() && !own.serving_nodes().is_empty());
        for way in next.into_iter().chain(is_announced.then_some(Way::Router { vip: vip.id })) {
            for service in checked_services(config).filter(|service| service.forward == Forward::Proxy) {
                checks.extend(frontends(service, vip).filter_map(|address| {
                    let source = sources.get(&address.ip())?;
                    let source =
                        if Some(way) == next { source.to_next_node() } else { source.to_router()? };
                    Some((
                        Path { way, service: service.id, address },
                        PathCheck { source, ..check(service, address) },
                    ))
                }));
            }
        }
    }
    checks
}

/// The own address from which a node checks an address of a VIP that it has itself.
#[derive(Clone, Copy)]
struct Source {
    address: IpAddr,
    has_default_route: bool,
}

impl Source {
    fn to_next_node(self) -> PathSource {
        PathSource::Own((self.address, 0).into(), path_check::HOP_LIMIT_TO_NEXT)
    }

    fn to_router(self) -> Option<PathSource> {
        self.has_default_route.then(|| PathSource::Own((self.address, 0).into(), path_check::HOP_LIMIT))
    }
}

/// Returns [`Paths::sources`] and [`Paths::default_routes`].
fn try_routes(core: &Core, config: &Config) -> (BTreeMap<IpAddr, Source>, u8) {
    let has_ring = |vip: &&config::Vip| {
        vip.active == Active::All || core.vip(vip.id).is_some_and(|own| own.ring().next.is_some())
    };
    let all = config.vips.iter().flat_map(|vip| &vip.addresses);
    let vips = LazyCell::new(|| all.map(|address| address.ip).collect::<BTreeSet<_>>());
    let (mut sources, mut default_routes) = (BTreeMap::new(), BTreeSet::new());
    for vip in config.vips.iter().filter(has_ring) {
        let checked = checked_services(config).flat_map(|service| frontends(service, vip)).map(|at| at.ip());
        for ip in checked.collect::<BTreeSet<_>>() {
            let by_default_route = source_for(spread_check::foreign_address(ip));
            let has_default_route = by_default_route.is_some();
            default_routes.extend((has_default_route && vip.active == Active::All).then_some(ip.is_ipv4()));
            let members = core.members().iter().map(|(_, member)| member.address());
            // The route to the VIP itself ends on this machine.
            let address = match vip.announce {
                Announce::Arp => neighbours_of(ip).filter(|ip| !vips.contains(ip)).find_map(source_for),
                Announce::Route => by_default_route.or_else(|| {
                    members.filter(|member| member.is_ipv4() == ip.is_ipv4()).find_map(source_for)
                }),
            };
            let address = address.filter(|address| !vips.contains(address));
            sources.extend(address.map(|address| (ip, Source { address, has_default_route })));
        }
    }
    (sources, default_routes.len() as u8)
}

/// The address that the kernel chooses for packets to `target`. `None` without a route.
fn source_for(target: IpAddr) -> Option<IpAddr> {
    let socket = UdpSocket::bind(if target.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).ok()?;
    socket.connect((target, spread_check::PORT)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// The addresses that differ from one in a single bit of the last byte.
fn neighbours_of(address: IpAddr) -> impl Iterator<Item = IpAddr> {
    (0..8).map(move |bit| match address {
        IpAddr::V4(address) => IpAddr::V4((address.to_bits() ^ 1 << bit).into()),
        IpAddr::V6(address) => IpAddr::V6((address.to_bits() ^ 1 << bit).into()),
    })
}

fn to_next_node(core: &Core, config: &Config, round: u64, now: Time) -> Vec<(Path, PathCheck)> {
    let Some((member, ip)) = core.ports_to_check(now) else { return Vec::new() };
    let checks = checked_services(config).flat_map(|service| {
        checked_addresses(ip, &service.listeners).into_iter().map(move |address| {
            (Path { way: Way::Node { member, round }, service: service.id, address }, check(service, address))
        })
    });
    checks.collect()
}

fn to_backends(core: &Core, config: &Config) -> Vec<(Path, PathCheck)> {
    let held =
        config.vips.iter().filter(|vip| core.vip(vip.id).is_some_and(|own| own.hold_until().is_some()));
    let mut checks = Vec::new();
    for service in checked_services(config) {
        let backends = forwarded_backends(core, service);
        let sources: BTreeSet<(VipId, IpAddr)> =
            held.clone().flat_map(|vip| frontends(service, vip).map(|at| (vip.id, at.ip()))).collect();
        for (vip, source) in sources {
            checks.extend(of_same_version(&backends, source).into_iter().map(|address| {
                let path = Path { way: Way::Backend { vip, source }, service: service.id, address };
                (path, PathCheck { source: PathSource::Vip(source), ..check(service, address) })
            }));
        }
    }
    checks
}

fn checked_services(config: &Config) -> impl Iterator<Item = &config::Service> {
    config.services.iter().filter(|service| service.path_check)
}

/// The usable backends of a service with `forward = "kernel"`.
fn forwarded_backends(core: &Core, service: &config::Service) -> BTreeSet<SocketAddr> {
    let health = core.service(service.id).filter(|_| service.forward == Forward::Kernel);
    let backends = health.into_iter().flat_map(|health| health.backends().iter().zip(&service.backends));
    let weighted = backends.filter(|(backend, configured)| backend.weight().unwrap_or(configured.weight) > 0);
    weighted.flat_map(|(backend, _)| backend.targets()).map(|(address, _)| address).collect()
}

fn of_same_version(addresses: &BTreeSet<SocketAddr>, other: IpAddr) -> Vec<SocketAddr> {
    addresses.iter().copied().filter(|address| address.is_ipv4() == other.is_ipv4()).collect()
}

/// The ports of a service on the first IPv4 and the first IPv6 address at which a VIP has it.
fn frontends(service: &config::Service, vip: &config::Vip) -> impl Iterator<Item = SocketAddr> {
    [true, false].into_iter().flat_map(move |is_ipv4| {
        let ips = vip.addresses.iter().map(|address| address.ip).filter(|ip| ip.is_ipv4() == is_ipv4);
        ips.map(|ip| checked_addresses(ip, &service.listen))
            .find(|found| !found.is_empty())
            .unwrap_or_default()
    })
}

/// The checked ones of the ports at which `listeners` accept clients of `ip`.
fn checked_addresses(ip: IpAddr, listeners: &[SocketAddr]) -> Vec<SocketAddr> {
    super::addresses_at(ip, listeners).take(PORTS_PER_SERVICE).collect()
}

fn check(service: &config::Service, address: SocketAddr) -> PathCheck {
    let (delay, interval) = (Duration::ZERO, VIP_INTERVAL);
    PathCheck {
        address,
        transport: service.transport,
        source: PathSource::Any,
        backends: Vec::new(),
        delay,
        interval,
    }
}

/// The size of the kernel's table of tracked connections, if it is full. Some entries expire all the time, so 99 % count as full.
fn full_table() -> Option<u64> {
    let count = conntrack_setting("nf_conntrack_count").filter(|count| *count > 0)?;
    conntrack_setting("nf_conntrack_max").filter(|size| *size > 0 && count >= size - size / 100)
}

#[cfg(test)]
mod tests {
    use super::*;
    use PathOutcome::{Fails, Impossible, Works};

    #[test]
    fn a_holder_passes_only_when_all_checks_of_a_reachable_address_have_run() {
        let [one, other] = [69, 70].map(|host| IpAddr::from([192, 0, 2, host]));
        let fails = Fails(HealthCheckFailure::Timeout);
        for (outcomes, expected) in [
            ([(one, Some(&Works)), (one, Some(&Works))], Some(Verdict::Up)),
            ([(one, Some(&Works)), (other, Some(&Impossible))], Some(Verdict::Up)),
            ([(one, Some(&Works)), (one, Some(&Impossible))], Some(Verdict::Unknown)),
            ([(one, Some(&Works)), (one, None)], Some(Verdict::Unknown)),
            ([(one, Some(&fails)), (one, None)], Some(Verdict::Down)),
            ([(one, Some(&Impossible)), (one, Some(&Impossible))], None),
        ] {
            assert_eq!(verdict(&outcomes), expected, "{outcomes:?}");
        }
    }
}
