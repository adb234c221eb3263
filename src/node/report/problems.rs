//! The problems of this moment: those that the parts of the node return, and those that follow from
//! the core and the status.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::snapshot::{Snapshot, VipFacts, mac_text};
use super::traffic::TrafficWatch;
use crate::cluster::gossip_keys::{milliseconds_ahead, wall_clock};
use chinthe_config::{self as config, Config, HealthCheckKind};
use chinthe_core::{
    AdminState, Cause, CheckResult, Contribution, Member, MemberState, Quorum, Tracked, Verdict,
    VipId, VipState, Weight,
};
use chinthe_proxy::Counters;
use chinthe_report::status::{
    Backend, InterfaceFault, Peer, Problem, ProblemKind, ProblemText, Service, Status, Vip,
};
use chinthe_wire::{check_id, member_id};

/// After this time the status no longer says that the node is starting, even if a VIP still has no
/// holder.
const START_TIME: Duration = Duration::from_secs(10);
/// The time from the start of a node to its first status, at most.
const MARGIN: Duration = Duration::from_secs(1);
/// A member that has received no advertisement of this node for this many intervals doesn't receive
/// its messages.
const DEAF_INTERVALS: u32 = 10;
/// Clocks that differ by less than this are no problem: messages take some time, and time servers
/// need some to adjust them.
const MAX_CLOCK_DIFFERENCE: Duration = Duration::from_secs(5);

/// Whether a node that has run for this time can tell whether all is well.
pub(crate) fn knows_cluster(status: &Status, since_start: Duration) -> bool {
    // An expected node is reported as missing only after a delay. Until then the status must not
    // look healthy.
    let knows_members = status.missing_nodes.is_empty()
        || since_start > ProblemKind::MemberMissing.delay() + MARGIN;
    status.ready && knows_members && status.vips.iter().all(|vip| vip.holder.is_some())
        || since_start >= START_TIME
}

/// All problems that this node sees, the most urgent first. `status` is the one of `source`.
pub(crate) fn find(
    source: &Snapshot,
    status: &Status,
    traffic: &TrafficWatch,
    counters: &Counters,
    is_starting: bool,
) -> Vec<ProblemText> {
    let core = &source.core;
    let config = &*source.node.config;
    let now = source.now;
    let peer_at = |address| source.cluster.expected_nodes.peer(address, config);
    let mut found = source.incidents.problems(peer_at, traffic.shortage_at, now);
    found.extend(missing_nodes(status, &found));
    found.extend(in_status(status, config));
    found.extend(is_starting.then_some(Problem::NodeStarting {}));
    for (index, check) in status
        .checks
        .iter()
        .enumerate()
        .filter(|(_, check)| check.health == Verdict::Down)
    {
        let passes_elsewhere = config.checks[index].passes_on_one
            && source
                .cluster
                .others
                .check_results
                .iter()
                .any(|(member, results)| {
                    results
                        .get(index)
                        .is_some_and(|result| result.verdict == Verdict::Up)
                        && core
                            .members()
                            .get(*member)
                            .is_some_and(|member| member.is_present(now))
                });
        if !passes_elsewhere
            && !is_harmless(config, index, core.check_result(check_id(&check.name)))
        {
            found.push(Problem::CheckFails {
                check,
                kind: &config.checks[index].kind,
            });
        }
    }
    for (_, member) in core.members().alive_or_suspect(now) {
        found.extend(of_member(source, member));
    }
    found.extend(of_voters(source));
    for ((vip, facts), configured) in status.vips.iter().zip(&source.vips).zip(&config.vips) {
        found.extend(of_vip(source, vip, facts, configured.id));
    }
    for ((service, configured), health) in status
        .services
        .iter()
        .zip(&config.services)
        .zip(core.services())
    {
        if !is_served_elsewhere(service, configured, status, config) {
            found.extend(of_service(source, service, health, traffic, counters));
        }
    }
    describe(source.problems.clone(), found, status)
}

/// Whether a problem can name a backend of this service. The backends of the other services need
/// not be in the status for [`find`].
pub(crate) fn has_fault(
    source: &Snapshot,
    configured: &config::Service,
    service: &chinthe_core::Service,
    traffic: &TrafficWatch,
) -> bool {
    let is_well = |backend: &chinthe_core::Backend| {
        backend.is_usable()
            && !backend.last_checks_failed()
            && backend.weight() != Some(0)
            && !traffic.failing_backends.contains(backend.id())
    };
    !service.backends().iter().all(is_well)
        || configured
            .backends
            .iter()
            .all(|backend| backend.weight == 0)
        || source
            .incidents
            .turns_clients_away(service.id(), source.now)
}

fn describe(
    mut texts: Vec<ProblemText>,
    problems: Vec<Problem<'_>>,
    status: &Status,
) -> Vec<ProblemText> {
    texts.extend(
        problems
            .into_iter()
            .map(|problem| problem.describe(&status.node)),
    );
    texts.sort_by_key(|text| text.kind);
    texts
}

/// A node whose messages are refused is reported only with that reason.
fn missing_nodes<'a>(status: &'a Status, found: &[Problem<'_>]) -> Vec<Problem<'a>> {
    let is_refused = |missing: &Peer| {
        found.iter().any(|problem| matches!(problem, Problem::PeerRefused { peer, .. } | Problem::NameTaken { peer } if peer == missing))
    };
    status
        .missing_nodes
        .iter()
        .filter(|peer| !is_refused(peer))
        .map(|peer| Problem::MemberMissing { peer })
        .collect()
}

/// The problems that follow from the status and the configuration alone.
fn in_status<'a>(status: &'a Status, config: &'a Config) -> Vec<Problem<'a>> {
    let mut found = Vec::new();
    if !status.ready {
        let unmet = status
            .conditions
            .iter()
            .filter(|(_, met)| !met)
            .map(|(name, _)| name.as_str());
        found.push(Problem::NodeNotReady {
            unmet: unmet.collect(),
        });
    }
    if let Some(majority) = status
        .majority
        .as_ref()
        .filter(|majority| majority.present < majority.needed)
    {
        found.push(Problem::NoMajority {
            cluster: &status.cluster,
            majority,
        });
    }
    let own_config = status.own_member().map(|own| &own.config);
    for member in &status.members {
        match (member.state, &member.secret_ids[..]) {
            (_, [used, others @ ..]) if member.own && !others.is_empty() => {
                found.push(Problem::SecretChanges {
                    used: *used,
                    others,
                });
            }
            (MemberState::Dead, _) if !status.removed_members.contains(&member.name) => {
                found.push(Problem::MemberLost {
                    member: &member.name,
                });
            }
            // A few lost packets make a member suspect.
            (MemberState::Alive | MemberState::Suspect, _)
                if Some(&member.config) != own_config =>
            {
                found.push(Problem::ConfigurationDiffers {
                    member: &member.name,
                });
            }
            _ => {}
        }
    }
    found.extend(unknown_nodes(status, config));
    for vip in &status.vips {
        found.extend(
            vip.holder
                .is_none()
                .then_some(Problem::VipWithoutHolder { vip }),
        );
        let delayed = vip
            .damped
            .keys()
            .filter(|member| would_move_to(vip, member));
        found.extend(delayed.map(|member| Problem::HandBackDelayed {
            vip: &vip.name,
            member,
        }));
    }
    for (service, configured) in status.services.iter().zip(&config.services) {
        let backends = service.backends.iter().zip(&configured.backends);
        found.extend(
            backends.filter_map(|(backend, configured)| of_backend(service, backend, configured)),
        );
    }
    found
}

/// The names in options that no node has, each with the first such option. Such a name is probably
/// meant for a member that the option doesn't name, unless a node is missing.
fn unknown_nodes<'a>(status: &Status, config: &'a Config) -> Vec<Problem<'a>> {
    let mut options = vec![(
        "`cluster.witness`".to_owned(),
        config.cluster.witness.iter().collect::<Vec<_>>(),
    )];
    for vip in &config.vips {
        let tables: [(_, Vec<_>); 4] = [
            ("priority", vip.priority.nodes.keys().collect()),
            ("interface", vip.interface.nodes.keys().collect()),
            ("preempt", vip.preempt.nodes.keys().collect()),
            ("preempt_delay", vip.preempt_delay.nodes.keys().collect()),
        ];
        options
            .extend(tables.map(|(option, names)| (format!("`{option}` of `{}`", vip.name), names)));
    }
    let is_known = |name: &String| {
        config.cluster.nodes.contains_key(name)
            || status.members.iter().any(|member| member.name == *name)
    };
    let mut unknown = BTreeMap::new();
    for (option, names) in options {
        if status.missing_nodes.is_empty()
            && status
                .members
                .iter()
                .any(|member| !names.contains(&&member.name))
        {
            for name in names.into_iter().filter(|name| !is_known(name)) {
                unknown.entry(name).or_insert_with(|| option.clone());
            }
        }
    }
    unknown
        .into_iter()
        .map(|(name, option)| Problem::NodeUnknown { name, option })
        .collect()
}

/// Whether a member would get the VIP back if it had not lost it repeatedly.
fn would_move_to(vip: &Vip, member: &str) -> bool {
    let candidate = |name: &str| {
        vip.candidates
            .iter()
            .find(|candidate| candidate.node == name)
    };
    let priority = vip
        .holder
        .as_deref()
        .and_then(candidate)
        .map_or(0, |holder| holder.effective_priority);
    candidate(member).is_some_and(|member| member.eligible && member.effective_priority > priority)
}

fn of_backend<'a>(
    service: &'a Service,
    backend: &'a Backend,
    configured: &config::Backend,
) -> Option<Problem<'a>> {
    let is_served = || service.backends.iter().any(|other| other.usable);
    let service = &service.name;
    let has_command = matches!(configured.check.kind, HealthCheckKind::Exec(_));
    if backend.admin != AdminState::Ready
        || backend.health != Verdict::Down
        || passes_elsewhere(backend, configured)
    {
        None
    } else if backend.has_other_role && is_served() {
        Some(Problem::BackendUnavailable { service, backend })
    } else {
        Some(Problem::BackendDown {
            service,
            backend,
            has_command,
        })
    }
}

/// Whether a backend is meant to be up on one node only, and there is such a node.
fn passes_elsewhere(backend: &Backend, configured: &config::Backend) -> bool {
    configured.check.passes_on_one && backend.views.values().any(|view| *view == Verdict::Up)
}

/// Whether another node serves the clients of a service that is meant to be up on one node only.
fn is_served_elsewhere(
    service: &Service,
    configured: &config::Service,
    status: &Status,
    config: &Config,
) -> bool {
    let tracked = Tracked::Service(configured.id);
    let tracks = |vip: &config::Vip| vip.track.iter().any(|track| track.what == tracked);
    // The clients of a service that no VIP tracks can use any VIP.
    let is_tracked = config.vips.iter().any(tracks);
    let mut held = config
        .vips
        .iter()
        .zip(&status.vips)
        .filter(|(_, shown)| shown.state == VipState::Active);
    !held.any(|(vip, _)| tracks(vip) || !is_tracked)
        && service
            .backends
            .iter()
            .zip(&configured.backends)
            .any(|(backend, configured)| {
                backend.health == Verdict::Down && passes_elsewhere(backend, configured)
            })
}

/// Whether all VIPs track a failing check with `reverse`, or its number only changes priorities.
fn is_harmless(config: &Config, check: usize, result: CheckResult) -> bool {
    let tracks = config.vips.iter().flat_map(|vip| &vip.track);
    let mut tracks = tracks
        .filter(|track| track.what == Tracked::Check(config.checks[check].id))
        .peekable();
    tracks.peek().is_some()
        && tracks.all(
            |&config::Track {
                 weight, reverse, ..
             }| {
                let excludes = |number| {
                    Weight { weight, reverse }.multiplied_by(number) == Contribution::Ineligible
                };
                result.number.map_or(reverse, |number| !excludes(number))
            },
        )
}

fn of_member<'a>(
    source: &Snapshot,
    other: &'a Member,
) -> impl Iterator<Item = Problem<'a>> + use<'a> {
    let member = other.name();
    let address = other.address();
    let configured = source
        .node
        .config
        .cluster
        .nodes
        .get(member)
        .filter(|configured| **configured != address);
    let limit = other.advertisement().interval.max(source.core.interval()) * DEAF_INTERVALS;
    let last_receipt = other.last_receipt_from(member_id(&source.node.identity.name));
    let is_deaf = last_receipt.is_none_or(|at| other.advertised_at().since(at) > limit);
    let ahead = milliseconds_ahead(other, wall_clock(), source.now);
    let found = [
        configured.map(|&configured| Problem::AddressDiffers {
            member,
            address,
            configured,
        }),
        is_deaf.then_some(Problem::OneWayTraffic { member }),
        of_clock(member, Duration::from_millis(ahead.unsigned_abs())),
    ];
    found.into_iter().flatten()
}

/// The nodes that run, but give this node no vote that counts.
fn of_voters(source: &Snapshot) -> Vec<Problem<'_>> {
    let Some(voters) = source.core.quorum().map(Quorum::voters) else {
        return Vec::new();
    };
    let own_name = &source.node.identity.name;
    let is_listed = voters.contains(member_id(own_name));
    let own = (!is_listed).then_some(Problem::NodeUnlisted { member: own_name });
    let members = source.core.members().alive_or_suspect(source.now);
    let of_members = members.filter_map(|(id, other)| {
        let member = other.name();
        if !voters.contains(id) {
            Some(Problem::NodeUnlisted { member })
        } else if other.voters().ids().is_empty() {
            // The member has `quorum = "none"`, which shows as another configuration.
            None
        } else if !voters.is_compatible(other.voters()) {
            Some(Problem::VotersDiffer { member })
        } else {
            (!other.advertisement().can_vote).then_some(Problem::VoterStarting { member })
        }
    });
    of_members.chain(own).collect()
}

fn of_clock(member: &str, difference: Duration) -> Option<Problem<'_>> {
    (difference >= MAX_CLOCK_DIFFERENCE).then_some(Problem::ClocksDiffer { member, difference })
}

fn of_vip<'a>(
    source: &'a Snapshot,
    shown: &'a Vip,
    facts: &'a VipFacts,
    id: VipId,
) -> impl Iterator<Item = Problem<'a>> + use<'a> {
    let Snapshot {
        core, incidents, ..
    } = source;
    let identity = &source.node.identity;
    let now = source.now;
    let vip = &shown.name;
    let interface = &shown.interface;
    let others = core.members().alive(now).map(|(_, member)| member);
    let others = others.filter(|member| {
        member
            .advertised(id)
            .is_some_and(|vip| vip.state == VipState::Active)
    });
    let mut holders: BTreeSet<&str> = others
        .map(Member::name)
        .chain(shown.holder.as_deref())
        .collect();
    holders.extend((shown.state == VipState::Active).then_some(identity.name.as_str()));
    let foreign_host = incidents
        .foreign_host(id, now)
        .filter(|mac| !core.members().is_member_mac(id, *mac));
    let obstacle = core.obstacle_to(id);
    let is_alone = core.members().alive_or_suspect(now).next().is_none();
    let held = core.vip(id).filter(|own| own.state() == VipState::Active);
    let pending = held.and_then(|own| own.added_addresses().first().copied());
    let found = [
        pending.map(|address| Problem::AddressPending { vip, address }),
        (shown.holder.is_some() && holders.len() > 1)
            .then_some(Problem::VipConflict { vip, holders }),
        foreign_host.map(|mac| Problem::VipUsedElsewhere {
            vip,
            mac: mac_text(mac),
        }),
        core.is_partial(id)
            .then_some(Problem::InterfaceUnusable {
                vip,
                interface,
                fault: InterfaceFault::Partial,
            })
            .or_else(|| of_obstacle(vip, interface, obstacle?)),
        facts
            .foreign_address
            .as_deref()
            .map(|address| Problem::VipAddressAdded { vip, address }),
        (!facts.knows_subnet).then_some(Problem::SubnetUnknown { vip, interface }),
        incidents
            .notify_failures
            .get(&id)
            .map(|failure| Problem::NotifyFailed {
                vip,
                reason: &failure.reason,
            }),
        (obstacle == Some(Cause::ClientsUnreachable)).then_some(Problem::ClientsUnreachable {
            vip,
            interface,
            is_alone,
        }),
    ];
    found.into_iter().flatten()
}

fn of_obstacle<'a>(vip: &'a str, interface: &'a str, obstacle: Cause) -> Option<Problem<'a>> {
    let fault = match obstacle {
        Cause::LinkDown => InterfaceFault::Down,
        Cause::WithoutAddress => InterfaceFault::WithoutAddress,
        Cause::AddressRefused => InterfaceFault::AddressRefused,
        _ => return None,
    };
    Some(Problem::InterfaceUnusable {
        vip,
        interface,
        fault,
    })
}

fn of_service<'a>(
    source: &Snapshot,
    service: &'a Service,
    health: &chinthe_core::Service,
    traffic: &TrafficWatch,
    counters: &Counters,
) -> impl Iterator<Item = Problem<'a>> + use<'a> {
    let id = health.id();
    let mut backends = service.backends.iter().zip(health.backends());
    // With the default options, a silent backend is down only after 8 s. If it is the last one, its
    // clients can't wait for that.
    let is_without_fault = service.backends.len() < health.backends().len();
    let is_served = is_without_fault
        || backends.any(|(shown, backend)| {
            (shown.usable || !backend.last_resorts().is_empty())
                && shown.weight > 0
                && !backend.last_checks_failed()
        });
    // Backends that a reload has added may not have been checked yet. Others pass their checks, but
    // refuse clients.
    let is_unserved = (!is_served && health.is_healthy().is_some())
        || source.incidents.turns_clients_away(id, source.now);
    let is_at_limit = |active: u64, limit: u64| limit > 0 && active >= limit;
    let is_node_full = is_at_limit(counters.proxied, counters.connections_limit);
    let is_full = is_node_full
        || counters.services.get(&id).is_some_and(|counted| {
            counted.full_workers > 0
                || is_at_limit(counted.active, service.connections_limit.unwrap_or(0))
        });
    let main_source = source
        .incidents
        .main_source(id)
        .map(|source| source.to_string());
    let is_own_limit = service.connections_limit.is_some() && !is_node_full;
    let found = [
        is_unserved.then_some(Problem::ServiceWithoutBackend { service }),
        is_full.then_some(Problem::ConnectionLimit {
            service: &service.name,
            main_source,
            is_own_limit,
        }),
    ];
    // The backends of some protocols, such as syslog, never reply.
    let has_replies = counters
        .services
        .get(&id)
        .is_some_and(|counted| counted.bytes.sent > 0);
    let failing = service
        .backends
        .iter()
        .zip(health.backends())
        .filter(|(shown, backend)| {
            has_replies && shown.usable && traffic.failing_backends.contains(backend.id())
        });
    let failing: Vec<_> = failing
        .map(|(shown, _)| Problem::ConnectionsFail {
            service: &service.name,
            backend: &shown.name,
        })
        .collect();
    found.into_iter().flatten().chain(failing)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::setup::example;
    use chinthe_report::status::{Candidate, Check, Explanation, Majority};
    use chinthe_wire::seal::Reject;

    /// Two healthy nodes.
    fn pair() -> Status {
        let member = |name: &str| serde_json::json!({"name": name, "address": "", "state": "alive", "version": "", "config": "5f2c", "self": name == "ha1"});
        let backend = Backend {
            name: "web1".into(),
            address: "192.168.56.11:80".into(),
            health: Verdict::Up,
            views: [("ha2".into(), Verdict::Up)].into(),
            ..Backend::default()
        };
        let holder = Candidate {
            node: "ha1".into(),
            effective_priority: 103,
            eligible: true,
            ..Candidate::default()
        };
        Status {
            node: "ha1".into(),
            ready: true,
            members: serde_json::from_value([member("ha1"), member("ha2")].into()).unwrap(),
            vips: vec![Vip {
                name: "vi_1".into(),
                holder: Some("ha1".into()),
                candidates: vec![holder],
                ..Vip::default()
            }],
            services: vec![Service {
                name: "myweb".into(),
                backends: vec![backend],
                ..Service::default()
            }],
            ..Status::default()
        }
    }

    fn problems(status: &Status) -> Vec<ProblemText> {
        describe(Vec::new(), in_status(status, &example::node().0), status)
    }

    fn messages(status: &Status) -> Vec<String> {
        problems(status)
            .into_iter()
            .map(|problem| problem.message)
            .collect()
    }

    fn message(problem: Problem<'_>) -> String {
        problem.describe("ha1").message
    }

    #[test]
    fn problems_are_sorted_by_urgency() {
        let mut status = pair();
        status.ready = false;
        status.members[1].state = MemberState::Dead;
        status.vips[0].holder = None;
        status.vips[0].state = VipState::Backup;
        status.services[0].backends[0].health = Verdict::Down;
        assert_eq!(
            messages(&status),
            [
                "`ha1` is not ready",
                "no node holds `vi_1`",
                "`ha2` is unreachable",
                "`myweb/web1` (192.168.56.11:80) is down for `ha1`",
            ]
        );
    }

    #[test]
    fn a_vip_without_a_holder_has_the_reasons() {
        let mut status = pair();
        status.vips[0].holder = None;
        status.vips[0].state = VipState::Initialize;
        let explanation = Explanation {
            reason: "check `disk` fails".into(),
            ..Explanation::default()
        };
        status.vips[0].candidates[0].explanation = Some(explanation);
        assert_eq!(
            messages(&status),
            ["no node holds `vi_1`; `ha1`: check `disk` fails"]
        );
    }

    #[test]
    fn a_backend_that_is_down_has_the_reason_and_the_node_if_others_reach_it() {
        let mut status = pair();
        let backend = &mut status.services[0].backends[0];
        backend.health = Verdict::Down;
        backend.reason = Some("refused".into());
        backend.views = [("ha1".into(), Verdict::Down), ("ha2".into(), Verdict::Up)].into();
        assert_eq!(
            messages(&status),
            ["`myweb/web1` (192.168.56.11:80) is down for `ha1`: it refuses connections"]
        );
        status.services[0].backends[0].reason = Some("HTTP status 503".into());
        assert_eq!(
            messages(&status),
            ["`myweb/web1` (192.168.56.11:80) is down for `ha1`: HTTP status 503"]
        );
    }

    #[test]
    fn a_backend_that_fails_its_check_is_a_note_only_with_another_role_while_another_one_serves() {
        let mut status = pair();
        let backends = &mut status.services[0].backends;
        backends.push(Backend {
            name: "replica".into(),
            usable: true,
            ..backends[0].clone()
        });
        (backends[0].health, backends[0].reason) = (Verdict::Down, Some("HTTP status 503".into()));
        let kind = |status: &Status| problems(status)[0].kind;
        assert_eq!(kind(&status), ProblemKind::BackendDown);
        status.services[0].backends[0].has_other_role = true;
        assert_eq!(kind(&status), ProblemKind::BackendUnavailable);
        status.services[0].backends[1].usable = false;
        assert_eq!(kind(&status), ProblemKind::BackendDown);
    }

    #[test]
    fn a_delayed_hand_back_is_a_note_if_the_node_would_get_the_vip() {
        let mut status = pair();
        let vip = &mut status.vips[0];
        vip.candidates.push(Candidate {
            node: "ha2".into(),
            effective_priority: 104,
            eligible: true,
            ..Candidate::default()
        });
        vip.damped = [("ha2".to_owned(), 30)].into();
        assert_eq!(
            messages(&status),
            ["`vi_1` does not return to `ha2` yet: `ha2` has lost it repeatedly"]
        );
        assert!(!problems(&status)[0].kind.degrades());
        status.vips[0].candidates[1].effective_priority = 90;
        assert_eq!(problems(&status), []);
    }

    #[test]
    fn a_priority_for_a_name_that_no_node_has_is_a_note_if_a_member_has_none() {
        let (mut config, ..) = example::node();
        let mut unknown = |names: &[&str]| -> Vec<String> {
            config.vips[0].priority.nodes =
                names.iter().map(|name| ((*name).to_owned(), 101)).collect();
            unknown_nodes(&pair(), &config)
                .into_iter()
                .map(message)
                .collect()
        };
        assert_eq!(
            unknown(&["ha1", "backup"]),
            ["no node is called `backup`, so its entry in `priority` of `vi_1` has no effect"]
        );
        assert_eq!(
            unknown(&["ha1", "ha2", "ha9"]),
            [""; 0],
            "that node may come later"
        );
    }

    #[test]
    fn a_missing_majority_is_a_problem() {
        let mut status = pair();
        let majority = |present| {
            Some(Majority {
                expected_nodes: 3,
                needed: 2,
                present,
            })
        };
        status.majority = majority(2);
        assert_eq!(problems(&status), []);
        status.majority = majority(1);
        status.vips[0].holder = None;
        status.vips[0].state = VipState::Backup;
        assert_eq!(
            messages(&status),
            [
                "no node holds `vi_1`",
                "no majority: 1 of 3 nodes are present, 2 are needed to hold a VIP"
            ]
        );
    }

    #[test]
    fn what_an_operator_has_caused_is_no_problem() {
        let mut status = pair();
        status.members[1].state = MemberState::Left;
        status.services[0].backends[0].health = Verdict::Down;
        for admin in [AdminState::Maint, AdminState::Drain] {
            status.services[0].backends[0].admin = admin;
            assert_eq!(problems(&status), []);
        }
    }

    #[test]
    fn a_new_node_does_not_know_the_cluster_before_a_missing_node_is_reported() {
        let mut status = pair();
        assert!(knows_cluster(&status, Duration::ZERO));
        status.missing_nodes = vec![Peer {
            name: "ha3".into(),
            address: None,
        }];
        assert!(!knows_cluster(&status, ProblemKind::MemberMissing.delay()));
        assert!(knows_cluster(&status, START_TIME));
    }

    #[test]
    fn a_service_without_a_usable_backend_has_the_reason_for_each() {
        let mut status = pair();
        let service = &mut status.services[0];
        service.backends = [
            ("web1", AdminState::Drain, Verdict::Up, 1),
            ("web2", AdminState::Maint, Verdict::Unknown, 1),
            ("web3", AdminState::Ready, Verdict::Up, 0),
        ]
        .map(|(name, admin, health, weight)| Backend {
            name: name.into(),
            admin,
            health,
            weight,
            ..Backend::default()
        })
        .into();
        assert_eq!(
            [message(Problem::ServiceWithoutBackend { service })],
            [
                "no backend of `myweb` is usable: `web1` is drained, `web2` is in maintenance, `web3` has the weight 0"
            ]
        );
        service.backends.clear();
        assert_eq!(
            [message(Problem::ServiceWithoutBackend { service })],
            ["no backend of `myweb` is usable: it has none"]
        );
    }

    #[test]
    fn a_check_that_fails_is_a_problem_unless_it_is_tracked_in_reverse() {
        let kind = &config::CheckKind::Command(vec!["false".into()]);
        let check = &Check {
            name: "disk".into(),
            health: Verdict::Down,
            reason: Some("exit status 1".into()),
        };
        assert_eq!(
            message(Problem::CheckFails { check, kind }),
            "check `disk` fails on `ha1`: exit status 1"
        );
        let (mut config, ..) = example::node();
        let failed = CheckResult {
            verdict: Verdict::Down,
            number: None,
        };
        config.vips[0].track.truncate(1);
        config.vips[0].track[0].what = Tracked::Check(config.checks[0].id);
        assert!(!is_harmless(&config, 0, failed));
        config.vips[0].track[0].reverse = true;
        assert!(is_harmless(&config, 0, failed));
    }

    #[test]
    fn a_missing_node_is_reported_once_with_the_reason_if_there_is_one() {
        let mut status = pair();
        let peer = || Peer {
            name: "ha3".into(),
            address: Some("192.168.56.23".into()),
        };
        status.missing_nodes = vec![peer()];
        let missing: Vec<String> = missing_nodes(&status, &[])
            .into_iter()
            .map(message)
            .collect();
        assert_eq!(
            missing,
            ["`ha3` (192.168.56.23) is missing: nothing arrives from it"]
        );
        for (refused, expected) in [
            (
                Problem::PeerRefused {
                    peer: peer(),
                    reject: Reject::Key,
                },
                "`ha1` refuses the messages of `ha3` (192.168.56.23): it has another secret",
            ),
            (
                Problem::PeerRefused {
                    peer: peer(),
                    reject: Reject::Cluster,
                },
                "`ha1` refuses the messages of `ha3` (192.168.56.23): its `cluster.name` differs",
            ),
            (
                Problem::NameTaken { peer: peer() },
                "`ha3` (192.168.56.23) has the same name as `ha1`: they refuse each other's messages",
            ),
        ] {
            assert!(missing_nodes(&status, std::slice::from_ref(&refused)).is_empty());
            assert_eq!(message(refused), expected);
        }
    }

    #[test]
    fn clocks_that_differ_by_minutes_are_a_problem() {
        assert!(of_clock("ha2", Duration::from_secs(4)).is_none());
        let problem = of_clock("ha2", Duration::from_secs(301)).unwrap();
        assert_eq!(
            message(problem),
            "the clocks of `ha1` and `ha2` differ by 5 min"
        );
    }

    #[test]
    fn an_interface_that_can_not_have_its_vip_is_a_problem() {
        let problem = of_obstacle("vi_1", "eth1", Cause::WithoutAddress).unwrap();
        assert_eq!(
            message(problem),
            "`ha1` can't hold `vi_1`: its interface `eth1` has lost its own addresses"
        );
        assert!(of_obstacle("vi_1", "eth1", Cause::Drain).is_none());
    }

    #[test]
    fn two_holders_are_a_problem() {
        let problem = Problem::VipConflict {
            vip: "vi_1",
            holders: ["ha2", "ha1"].into(),
        };
        assert_eq!(message(problem), "several nodes hold `vi_1`: `ha1`, `ha2`");
    }
}
