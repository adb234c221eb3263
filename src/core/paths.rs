//! The plan of this node's path checks: which addresses it checks, and what their results mean.
//!
//! | this node | checks |
//! |---|---|
//! | is one of the two best backups of a VIP | each service through that VIP |
//! | holds a VIP | the backends of services with `forward = "kernel"`, from the VIP's address |
//! | could hold a VIP | the proxy's ports at the address of the next node, in the order of the ids |
//! | is in the ring of a VIP that all serve, or of one with a route | each service through that VIP on the next node |
//! | serves a VIP with a route together with others | each service through the router |

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use crate::election::Rank;
use crate::ids::{MemberId, PortId, ServiceId, VipId};
use crate::members::Member;
use crate::message::{Abilities, Findings, Holder};
use crate::node::Context;
use crate::services::Service;
use crate::settings::PathCheckSettings;
use crate::time::Time;
use crate::transition::{Cause, Verdict, VipState};
use crate::vip::VipInstance;

/// How many nodes check each VIP.
const CHECKING_NODES: usize = 2;
/// The time between two checks through a VIP. With the 1.8 s of a failure, a hand-over follows
/// within 5 s of a fault.
const VIP_INTERVAL: Duration = Duration::from_millis(1200);
const BACKEND_INTERVAL: Duration = VIP_INTERVAL.saturating_mul(2);
/// The time between two checks of a proxy with few clients. `ufw limit` blocks a source at its
/// sixth connection in 30 s, and then no client would show that the checks are wrong. Four of these
/// and one of the next kind stay below that.
const IDLE_INTERVAL: Duration = Duration::from_millis(7600);
/// The time between two checks at a holder's own address, while there is no closed port to compare
/// them with.
const HOLDER_INTERVAL: Duration = Duration::from_secs(60);
/// Each client pays for one check at [`VIP_INTERVAL`]. A node is busy while the checks of this time
/// are paid for, and saves up to three times that.
const BUSY_TIME: Duration = Duration::from_secs(5);
/// A candidate waits this long for a node to check its ports. After that they count as not
/// measurable.
const CHECKER_TIME: Duration = Duration::from_secs(3);
/// The most failed checks and closed ports that an advertisement lists.
const MOST_FINDINGS: usize = 32;
/// So many checks of one kind begin together. With more, the interval grows.
const CHECKS_PER_SECOND: usize = 20;
/// A range can have thousands of ports, and only its first ones are checked.
const PORTS_PER_SERVICE: usize = 8;
/// The plan is made again after each change, and at this interval: members fall silent without an
/// event.
const PLAN_INTERVAL: Duration = Duration::from_secs(1);

/// What a check finds out. Its result is valid for as long as this stays the same.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Path {
    /// How the packets get there.
    pub way: Way,
    /// The service.
    pub service: ServiceId,
    /// The destination.
    pub address: SocketAddr,
}

impl Path {
    /// The member whose firewall and proxy the check passes.
    fn member(&self) -> Option<MemberId> {
        match self.way {
            Way::Vip {
                holder: Holder { member, .. },
                ..
            }
            | Way::Node { member, .. }
            | Way::Ring { member, .. } => Some(member),
            Way::Router { .. } | Way::Backend { .. } => None,
        }
    }

    /// Without the node's own address, so that the ports of different nodes can be compared.
    fn port(&self) -> PortId {
        let is_own_address = matches!(self.way, Way::Node { .. });
        let ip = if is_own_address {
            Ipv4Addr::UNSPECIFIED.into()
        } else {
            self.address.ip()
        };
        PortId::new(self.service, SocketAddr::new(ip, self.address.port()))
    }
}

/// How the packets of a check get to their destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[allow(
    missing_docs,
    reason = "the description of a variant covers its obvious fields"
)]
pub enum Way {
    /// Through a VIP, during one hold of its group's `leader`.
    Vip {
        vip: VipId,
        leader: VipId,
        holder: Holder,
    },
    /// To a node's own address. Each failure of a VIP begins another `round`.
    Node { member: MemberId, round: u64 },
    /// Through a VIP to the next node of its ring. With a route that is a tunnel, which new clients
    /// don't use.
    Ring {
        vip: VipId,
        member: MemberId,
        is_routed: bool,
    },
    /// Through a VIP that all serve, to any node to which the router has a route.
    Router { vip: VipId },
    /// From a VIP to a backend.
    Backend { vip: VipId, source: IpAddr },
}

/// A check that the driver repeats.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Check {
    /// What it is for.
    pub path: Path,
    /// The address from which it connects.
    pub source: Source,
    /// The backends behind the destination, if the kernel forwards its connections.
    pub backends: Vec<SocketAddr>,
    /// The time until the first check.
    pub delay: Duration,
    /// The time between two checks.
    pub interval: Duration,
}

/// The address from which a check connects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    /// The kernel chooses one.
    Any,
    /// An address of a VIP that this node holds.
    Vip(IpAddr),
    /// An own address. This node has the VIP too, and the ring passes the packets to the next node.
    ToNextNode(IpAddr),
    /// An own address. This node has the VIP too, and the packets go to the default gateway.
    ToRouter(IpAddr),
}

/// The result of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The address has answered.
    Works,
    /// The address answers, but not for all backends behind it, or not every time.
    Lossy,
    /// The address has not answered; with the reason, for operators.
    Fails(&'static str),
    /// The check fails, but says nothing about clients: they are served on that port, or it is
    /// closed at the own address of every node.
    Blocked,
    /// Neither the address nor one of the backends behind it has answered, so the path may be in
    /// order.
    NoBackend,
    /// This node can't check: it has the address itself, no route or no file descriptor.
    Impossible,
}

/// What the driver has found out about this machine.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Host {
    /// For each address of a VIP with a ring: the own address from which this node can check it,
    /// and whether there is a default route.
    pub sources: BTreeMap<IpAddr, (IpAddr, bool)>,
    /// See [`Abilities::default_routes`].
    pub default_routes: u8,
    /// The conntrack table is full, so this node's own kernel drops the checks.
    pub is_table_full: bool,
}

/// What the proxy knows of its clients.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Clients {
    /// The connections and UDP sessions since the start.
    pub total: u64,
    /// Clients wait at a limit of connections, which can also let path checks fail.
    pub is_full: bool,
    /// Where clients on other machines have connected since the last report. Only while
    /// [`Paths::watches_clients`].
    pub served: BTreeSet<PortId>,
}

#[derive(Debug, Clone)]
struct Entry {
    /// Identifies the check in the driver's results.
    number: u64,
    check: Check,
    outcome: Option<Outcome>,
    /// See [`Outcome::Blocked`].
    is_blocked: bool,
}

impl Entry {
    fn fails(&self) -> bool {
        matches!(self.outcome, Some(Outcome::Fails(_)))
    }

    fn counted_outcome(&self) -> Option<Outcome> {
        if self.is_blocked && self.fails() {
            Some(Outcome::Blocked)
        } else {
            self.outcome
        }
    }
}

/// The checks and their results.
#[derive(Debug, Clone, Default)]
pub struct Paths {
    entries: BTreeMap<Path, Entry>,
    last_number: u64,
    round: u64,
    /// The path checks of some VIP fail.
    has_alarm: bool,
    pub(crate) host: Host,
    /// When the plan was made, and the core's revision then.
    planned: (Time, u64),
    /// What this node advertises about itself, and about the others.
    pub(crate) abilities: Abilities,
    pub(crate) findings: Findings,
    /// The ports of this node at which other nodes' checks through a VIP fail.
    failing_ports: BTreeSet<PortId>,
    /// When another node last checked this one's ports, or when this one was last no candidate.
    checked_at: Time,
    pub(crate) clients: Clients,
    /// Until when the clients have paid for checks.
    paid_until: Time,
}

impl Paths {
    /// Each check that has a result.
    pub fn outcomes(&self) -> impl Iterator<Item = (&Path, Outcome)> {
        self.entries
            .iter()
            .filter_map(|(path, entry)| Some((path, entry.counted_outcome()?)))
    }

    pub(crate) fn record(&mut self, number: u64, outcome: Outcome) {
        if let Some(entry) = self
            .entries
            .values_mut()
            .find(|entry| entry.number == number)
        {
            entry.outcome = Some(outcome);
        }
    }

    /// Whether the proxy has to report where it accepts clients: a check of this node fails, and no
    /// client has contradicted it yet.
    pub fn watches_clients(&self) -> bool {
        !self.failing_ports.is_subset(&self.abilities.served_ports)
    }

    /// Returns whether the advertisement changes.
    pub(crate) fn record_clients(&mut self, clients: Clients, now: Time) -> bool {
        let new =
            u32::try_from(clients.total.saturating_sub(self.clients.total)).unwrap_or(u32::MAX);
        self.paid_until =
            self.paid_until.max(now) + VIP_INTERVAL.saturating_mul(new).min(BUSY_TIME * 3);
        self.paid_until = self.paid_until.min(now + BUSY_TIME * 3);
        let before = self.abilities.clone();
        self.abilities.is_busy = self.paid_until > now + BUSY_TIME;
        self.abilities
            .served_ports
            .extend(clients.served.intersection(&self.failing_ports));
        self.clients = clients;
        self.abilities != before
    }

    pub(crate) fn is_plan_due(&self, revision: u64, now: Time) -> bool {
        let (at, planned_revision) = self.planned;
        revision != planned_revision || now.since(at) >= PLAN_INTERVAL
    }

    /// Adapts the checks to the holders. Returns all of them by their numbers, if they have
    /// changed.
    pub(crate) fn plan(
        &mut self,
        vips: &[VipInstance],
        revision: u64,
        context: &Context<'_>,
    ) -> Option<BTreeMap<u64, Check>> {
        self.planned = (context.now, revision);
        let has_alarm = has_failed_path(vips, context);
        self.round += u64::from(has_alarm && !self.has_alarm);
        self.has_alarm = has_alarm;

        let planner = Planner {
            vips,
            host: &self.host,
            abilities: &self.abilities,
            context,
        };
        let in_rings = planner.in_rings();
        let covers_ports = in_rings.iter().any(|check| {
            matches!(
                check.path.way,
                Way::Ring {
                    is_routed: false,
                    ..
                }
            )
        });
        let to_next_node = if covers_ports {
            Vec::new()
        } else {
            planner.to_next_node(self.round)
        };
        let kinds = [
            planner.through_vips(),
            in_rings,
            to_next_node,
            planner.to_backends(),
        ];
        let mut before = std::mem::take(&mut self.entries);
        let last_number = self.last_number;
        for checks in kinds {
            let seconds = |count: usize| Duration::from_secs((count / CHECKS_PER_SECOND) as u64);
            let shortest = seconds(checks.len() + CHECKS_PER_SECOND - 1);
            for (index, check) in checks.into_iter().enumerate() {
                let check = Check {
                    delay: seconds(index),
                    interval: check.interval.max(shortest),
                    ..check
                };
                let entry = match before.remove(&check.path) {
                    Some(entry) if entry.check == check => entry,
                    known => {
                        self.last_number += 1;
                        Entry {
                            number: self.last_number,
                            check,
                            outcome: known.and_then(|entry| entry.outcome),
                            is_blocked: false,
                        }
                    }
                };
                self.entries.insert(entry.check.path, entry);
            }
        }
        let has_changed = !before.is_empty() || self.last_number != last_number;
        has_changed.then(|| {
            self.entries
                .values()
                .map(|entry| (entry.number, entry.check.clone()))
                .collect()
        })
    }

    /// Derives what this node advertises from its own results and from those of the others. Returns
    /// whether that has changed.
    pub(crate) fn evaluate(&mut self, vips: &[VipInstance], context: &Context<'_>) -> bool {
        let before = (self.abilities.clone(), self.findings.clone());
        self.update_abilities(vips, context);
        let others = || {
            context
                .members
                .responsive(context.now)
                .map(|(id, member)| (id, &member.advertisement().abilities))
        };
        for (path, entry) in self.entries.iter_mut().filter(|(_, entry)| entry.fails()) {
            let port = path.port();
            entry.is_blocked = if let Way::Node { member, .. } = path.way {
                let mut all = others()
                    .chain([(context.me, &self.abilities)])
                    .filter(|(id, _)| *id != member);
                !all.any(|(_, node)| {
                    !node.awaits_check
                        && node
                            .closed_ports
                            .as_ref()
                            .is_some_and(|closed| !closed.contains(&port))
                })
            } else {
                others().any(|(id, node)| {
                    Some(id) == path.member() && node.served_ports.contains(&port)
                })
            };
        }
        self.findings = self.find();
        (&self.abilities, &self.findings) != (&before.0, &before.1)
    }

    /// Takes over what the other nodes have found out about this one.
    fn update_abilities(&mut self, vips: &[VipInstance], context: &Context<'_>) {
        let Context {
            now,
            me,
            members,
            node,
        } = *context;
        let findings = || {
            members
                .responsive(now)
                .map(|(_, member)| &member.advertisement().findings)
        };
        let failed_checks = findings().flat_map(|findings| &findings.failed_checks);
        self.failing_ports = failed_checks
            .filter(|(id, _)| *id == me)
            .map(|(_, port)| *port)
            .take(MOST_FINDINGS)
            .collect();
        let own = &mut self.abilities;
        own.served_ports
            .retain(|port| self.failing_ports.contains(port));
        own.default_routes = self.host.default_routes;

        let reports = findings()
            .flat_map(|findings| &findings.closed_ports)
            .filter(|(id, _)| *id == me);
        let reports: Vec<_> = reports.map(|(_, closed)| closed.as_ref()).collect();
        if !reports.is_empty() || vips.iter().all(|vip| vip.state() == VipState::Initialize) {
            self.checked_at = now;
        }
        // The last result stays while the checks begin again, or another node takes them over.
        own.awaits_check = if reports.is_empty() {
            let is_measurable = checked_services(context).any(|(_, settings)| {
                addresses_at(node.settings.address, &settings.listeners)
                    .next()
                    .is_some()
                    || !settings.is_forwarded && vips.iter().any(|vip| vip.settings().is_all_active)
            });
            is_measurable && now.since(self.checked_at) < CHECKER_TIME
        } else {
            reports.contains(&None)
        };
        if !own.awaits_check {
            let closed = reports
                .iter()
                .flatten()
                .copied()
                .flatten()
                .copied()
                .take(MOST_FINDINGS);
            own.closed_ports = (!reports.is_empty()).then(|| closed.collect());
        }
    }

    /// The entries whose results say something about other nodes.
    fn valid_entries(&self) -> impl Iterator<Item = (&Path, &Entry)> {
        self.entries.iter().filter(|_| !self.host.is_table_full)
    }

    fn find(&self) -> Findings {
        let fails_through_router = self
            .entries
            .iter()
            .any(|(path, entry)| matches!(path.way, Way::Router { .. }) && entry.fails());
        let (mut by_member, mut failed_checks) =
            (BTreeMap::<_, (Vec<_>, BTreeSet<_>)>::new(), Vec::new());
        for (path, entry) in self.valid_entries() {
            let Some(member) = path.member() else {
                continue;
            };
            let is_own_address = matches!(path.way, Way::Node { .. });
            if entry.fails() && !is_own_address && failed_checks.len() < MOST_FINDINGS {
                failed_checks.push((member, path.port()));
            }
            // New clients don't need the tunnel, so its checks only tell which node the router's
            // checks fail on.
            if is_own_address
                || matches!(path.way, Way::Ring { is_routed, .. } if !is_routed || fails_through_router)
            {
                let (outcomes, closed) = by_member.entry(member).or_default();
                outcomes.push((path.address.ip(), entry.outcome));
                if entry.fails()
                    && (is_own_address || !entry.is_blocked)
                    && closed.len() < MOST_FINDINGS
                {
                    closed.insert(path.port());
                }
            }
        }
        let closed_ports = by_member
            .into_iter()
            .filter_map(|(member, (outcomes, closed))| {
                let is_complete = verdict(&outcomes)? != Verdict::Unknown
                    && outcomes.iter().all(|(_, outcome)| outcome.is_some());
                Some((member, is_complete.then_some(closed)))
            });
        Findings {
            closed_ports: closed_ports.collect(),
            failed_checks,
        }
    }

    /// What the checks through the VIPs say, by the leaders of the VIPs.
    pub(crate) fn verdicts_on_holds(
        &self,
        context: &Context<'_>,
    ) -> BTreeMap<VipId, (Holder, Verdict)> {
        let mut holds = BTreeMap::<_, (_, Vec<_>)>::new();
        let has_forwarded_services =
            checked_services(context).any(|(_, settings)| settings.is_forwarded);
        for (path, entry) in self.valid_entries() {
            let Way::Vip { leader, holder, .. } = path.way else {
                continue;
            };
            let (_, outcomes) = holds.entry(leader).or_insert((holder, Vec::new()));
            outcomes.push((path.address.ip(), entry.counted_outcome()));
            // An old holder can't check forwarded services, so its successes prove nothing.
            if has_forwarded_services && entry.check.source != Source::Any {
                outcomes.push((path.address.ip(), None));
            }
        }
        holds
            .into_iter()
            .filter_map(|(vip, (holder, outcomes))| Some((vip, (holder, verdict(&outcomes)?))))
            .collect()
    }
}

/// Whether a path check of any VIP fails, on any node.
fn has_failed_path(vips: &[VipInstance], context: &Context<'_>) -> bool {
    vips.iter().any(|vip| {
        matches!(vip.candidate.path.view, Some((_, Verdict::Down)))
            || context.members.has_failed_path(vip.id())
    })
}

/// What the results of several checks say together: `Unknown` while one is missing, `None` if none
/// says anything.
fn verdict(outcomes: &[(IpAddr, Option<Outcome>)]) -> Option<Verdict> {
    let with = |wanted| {
        outcomes
            .iter()
            .filter(move |(_, outcome)| *outcome == wanted)
            .map(|(ip, _)| *ip)
    };
    // A loss moves no VIP: a backend that has just died looks the same.
    let working = [Outcome::Works, Outcome::Lossy, Outcome::Blocked].map(Some);
    let working: BTreeSet<IpAddr> = working.into_iter().flat_map(with).collect();
    // An old holder's address can go while its checks begin. Those that came too early are
    // repeated.
    let is_partial = with(Some(Outcome::Impossible)).any(|ip| working.contains(&ip));
    if outcomes
        .iter()
        .any(|(_, outcome)| matches!(outcome, Some(Outcome::Fails(_))))
    {
        Some(Verdict::Down)
    } else if is_partial || with(None).next().is_some() {
        Some(Verdict::Unknown)
    } else {
        (!working.is_empty()).then_some(Verdict::Up)
    }
}

struct Planner<'a> {
    vips: &'a [VipInstance],
    host: &'a Host,
    abilities: &'a Abilities,
    context: &'a Context<'a>,
}

impl Planner<'_> {
    fn through_vips(&self) -> Vec<Check> {
        let mut checks = Vec::new();
        for vip in self.vips {
            let leader = vip
                .settings()
                .leader
                .and_then(|id| self.vips.iter().find(|vip| vip.id() == id))
                .unwrap_or(vip);
            let Some(holder) = self.hold_to_check(leader) else {
                continue;
            };
            let is_busy = self
                .context
                .members
                .get(holder.member)
                .is_some_and(|holder| holder.advertisement().abilities.is_busy);
            let is_old_holder = vip.ring().next.is_some() && !is_elsewhere(leader);
            for (service, settings) in checked_services(self.context) {
                let backends = forwarded_backends(service, settings);
                // A holder without a backend refuses the clients, and reports that itself.
                let is_served = || service.is_reached_by(holder.member) == Some(true);
                for address in settings.frontends(&vip.settings().addresses) {
                    let backends = of_same_version(&backends, address.ip());
                    let source = if is_elsewhere(vip) {
                        Some(Source::Any)
                    } else {
                        // This node's own rules would send a check of a forwarded service to a
                        // backend.
                        self.own_source(address, vip.settings().is_routed)
                            .filter(|_| is_old_holder && !settings.is_forwarded)
                    };
                    let Some(source) = source else { continue };
                    if !settings.is_forwarded || !backends.is_empty() && is_served() {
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
                        checks.push(Check {
                            backends,
                            interval,
                            ..check(way, service, address, source)
                        });
                    }
                }
            }
        }
        checks
    }

    /// The hold whose path this node checks, if it is one of the nodes that do.
    fn hold_to_check(&self, vip: &VipInstance) -> Option<Holder> {
        let Context {
            now, members, node, ..
        } = *self.context;
        // Other obstacles are faults of this node, which would fail its checks, too.
        let is_working = matches!(
            vip.candidate.obstacle,
            None | Some(Cause::Drain | Cause::Ineligible)
        );
        let id = vip
            .holder(self.context)
            .filter(|_| is_working && node.is_ready())?;
        let holder = members
            .get(id)
            .filter(|holder| holder.is_responsive(now) && self.has_own_config(holder))?;
        let advertised = holder.advertised(vip.id())?;
        // The checks of an old holder leave through the ring.
        let precedes_holder =
            !vip.settings().is_all_active && vip.ring().next == Some(advertised.mac);
        let is_chosen = (is_elsewhere(vip) || precedes_holder) && self.is_chosen_to_check(vip);
        is_chosen.then_some(Holder {
            member: id,
            term: advertised.term,
        })
    }

    /// The best candidates check a VIP; without any, all other nodes. A node on which the VIP
    /// drains can't check all services, so it comes last.
    fn is_chosen_to_check(&self, vip: &VipInstance) -> bool {
        let mut able = self
            .context
            .members
            .candidates(vip.id(), self.context.now)
            .filter(|(.., vip)| !vip.in_ring);
        let own = vip.candidate.rank(self.context);
        match vip.candidate.obstacle {
            None if !vip.is_draining() => {
                able.filter(|other| Rank::of(other) > own).count() < CHECKING_NODES
            }
            None | Some(_) => able.next().is_none(),
        }
    }

    fn has_own_config(&self, member: &Member) -> bool {
        member.advertisement().config == self.context.node.settings.config
    }

    /// How this node checks an address that it has itself.
    fn own_source(&self, address: SocketAddr, through_router: bool) -> Option<Source> {
        let &(own, has_default_route) = self.host.sources.get(&address.ip())?;
        if through_router {
            has_default_route.then_some(Source::ToRouter(own))
        } else {
            Some(Source::ToNextNode(own))
        }
    }

    fn in_rings(&self) -> Vec<Check> {
        let mut checks = Vec::new();
        for vip in self.vips {
            let id = vip.id();
            let is_routed = vip.settings().is_routed;
            let next = self.next_in_ring(vip).map(|member| Way::Ring {
                vip: id,
                member,
                is_routed,
            });
            let is_announced =
                is_routed && vip.ring().next.is_some() && !vip.serving_nodes().is_empty();
            for way in next
                .into_iter()
                .chain(is_announced.then_some(Way::Router { vip: id }))
            {
                for (service, settings) in
                    checked_services(self.context).filter(|(_, settings)| !settings.is_forwarded)
                {
                    checks.extend(settings.frontends(&vip.settings().addresses).filter_map(
                        |address| {
                            Some(check(
                                way,
                                service,
                                address,
                                self.own_source(address, Some(way) != next)?,
                            ))
                        },
                    ));
                }
            }
        }
        checks
    }

    /// The member that this node checks through a VIP that all serve, or through the tunnel: the
    /// next one in the ring, if it is eligible.
    fn next_in_ring(&self, vip: &VipInstance) -> Option<MemberId> {
        // A node that the network cuts off from the ring would blame the next one.
        let is_checked = (vip.settings().is_all_active || vip.settings().is_routed)
            && !vip.misses_spread_packets();
        let next = vip.ring().next.filter(|_| is_checked)?;
        let mut candidates = self
            .context
            .members
            .holders_and_candidates(vip.id(), self.context.now);
        let (id, member, _) = candidates.find(|(.., advertised)| advertised.mac == next)?;
        self.has_own_config(member).then_some(id)
    }

    fn to_next_node(&self, round: u64) -> Vec<Check> {
        let Some((member, next)) = self.next_by_id() else {
            return Vec::new();
        };
        let Context { now, members, .. } = *self.context;
        let mut all = members
            .responsive(now)
            .map(|(_, member)| &member.advertisement().abilities)
            .chain([self.abilities]);
        let is_needed = has_state(next, VipState::Backup)
            || self.vips.iter().any(|vip| vip.settings().is_all_active)
            || all.any(Abilities::has_closed_port);
        let interval = if is_needed {
            IDLE_INTERVAL
        } else {
            HOLDER_INTERVAL
        };
        let checks = checked_services(self.context).flat_map(|(service, settings)| {
            let addresses =
                addresses_at(next.address(), &settings.listeners).take(PORTS_PER_SERVICE);
            addresses.map(move |address| Check {
                interval,
                ..check(Way::Node { member, round }, service, address, Source::Any)
            })
        });
        checks.collect()
    }

    /// The member whose ports this node checks: the next one by id among those that are eligible
    /// for a VIP.
    fn next_by_id(&self) -> Option<(MemberId, &Member)> {
        let Context {
            now, me, members, ..
        } = *self.context;
        self.vips
            .iter()
            .find(|vip| vip.state() != VipState::Initialize)?;
        let eligible = members.responsive(now).filter(|(_, member)| {
            has_state(member, VipState::Backup) || has_state(member, VipState::Active)
        });
        eligible
            .min_by_key(|(id, _)| id.0.wrapping_sub(me.0))
            .filter(|(_, next)| self.has_own_config(next))
    }

    fn to_backends(&self) -> Vec<Check> {
        let mut checks = Vec::new();
        for (service, settings) in
            checked_services(self.context).filter(|(_, settings)| settings.is_forwarded)
        {
            let backends = forwarded_backends(service, settings);
            let held = self.vips.iter().filter(|vip| vip.is_holding());
            let sources = held.flat_map(|vip| {
                settings
                    .frontends(&vip.settings().addresses)
                    .map(|at| (vip.id(), at.ip()))
            });
            for (vip, source) in sources.collect::<BTreeSet<_>>() {
                let addresses = of_same_version(&backends, source).into_iter();
                checks.extend(addresses.map(|address| {
                    let check = check(
                        Way::Backend { vip, source },
                        service,
                        address,
                        Source::Vip(source),
                    );
                    Check {
                        interval: BACKEND_INTERVAL,
                        ..check
                    }
                }));
            }
        }
        checks
    }
}

fn has_state(member: &Member, state: VipState) -> bool {
    member
        .advertisement()
        .vips
        .iter()
        .any(|vip| vip.state == state)
}

/// Whether this node's packets to the VIP leave the machine: its kernel has the addresses neither
/// for a hold nor for draining.
fn is_elsewhere(vip: &VipInstance) -> bool {
    vip.state() != VipState::Active && !vip.election.is_acquiring() && !vip.is_draining()
}

fn checked_services<'a>(
    context: &Context<'a>,
) -> impl Iterator<Item = (&'a Service, &'a PathCheckSettings)> + use<'a> {
    let services = context
        .node
        .services
        .list
        .iter()
        .zip(&context.node.settings.services);
    services.filter_map(|(service, settings)| Some((service, settings.path_check.as_ref()?)))
}

/// The usable backends of a service with `forward = "kernel"`.
fn forwarded_backends(service: &Service, settings: &PathCheckSettings) -> BTreeSet<SocketAddr> {
    let backends = service
        .backends()
        .iter()
        .zip(&settings.weights)
        .filter(|_| settings.is_forwarded);
    let weighted = backends.filter(|(backend, weight)| backend.weight().unwrap_or(**weight) > 0);
    weighted
        .flat_map(|(backend, _)| backend.targets())
        .map(|(address, _)| address)
        .collect()
}

fn of_same_version(addresses: &BTreeSet<SocketAddr>, other: IpAddr) -> Vec<SocketAddr> {
    addresses
        .iter()
        .copied()
        .filter(|address| address.is_ipv4() == other.is_ipv4())
        .collect()
}

fn check(way: Way, service: &Service, address: SocketAddr, source: Source) -> Check {
    let path = Path {
        way,
        service: service.id(),
        address,
    };
    Check {
        path,
        source,
        backends: Vec::new(),
        delay: Duration::ZERO,
        interval: VIP_INTERVAL,
    }
}

impl PathCheckSettings {
    /// The checked ports of the service on the first IPv4 and the first IPv6 address at which a VIP
    /// has it.
    pub fn frontends(&self, vip: &[IpAddr]) -> impl Iterator<Item = SocketAddr> {
        [true, false].into_iter().flat_map(move |is_ipv4| {
            let mut ips = vip.iter().filter(|ip| ip.is_ipv4() == is_ipv4);
            let first = ips.find(|ip| addresses_at(**ip, &self.listen).next().is_some());
            first
                .into_iter()
                .flat_map(|ip| addresses_at(*ip, &self.listen).take(PORTS_PER_SERVICE))
        })
    }
}

/// The ports at which `listeners` accept clients of `ip`.
pub fn addresses_at(ip: IpAddr, listeners: &[SocketAddr]) -> impl Iterator<Item = SocketAddr> {
    let has_ip = move |at: &&SocketAddr| {
        at.ip() == ip || at.ip().is_unspecified() && at.is_ipv4() == ip.is_ipv4()
    };
    listeners
        .iter()
        .filter(has_ip)
        .map(move |at| SocketAddr::new(ip, at.port()))
}

#[cfg(test)]
mod tests {
    use super::Outcome::{Fails, Impossible, Works};
    use super::*;

    #[test]
    fn a_holder_passes_only_when_all_checks_of_a_reachable_address_have_run() {
        let [one, other] = [69, 70].map(|host| IpAddr::from([192, 0, 2, host]));
        for (outcomes, expected) in [
            ([(one, Some(Works)), (one, Some(Works))], Some(Verdict::Up)),
            (
                [(one, Some(Works)), (other, Some(Impossible))],
                Some(Verdict::Up),
            ),
            (
                [(one, Some(Works)), (one, Some(Impossible))],
                Some(Verdict::Unknown),
            ),
            ([(one, Some(Works)), (one, None)], Some(Verdict::Unknown)),
            ([(one, Some(Fails(""))), (one, None)], Some(Verdict::Down)),
            ([(one, Some(Impossible)), (one, Some(Impossible))], None),
        ] {
            assert_eq!(verdict(&outcomes), expected, "{outcomes:?}");
        }
    }
}
