//! The properties 1, 2, 3, 7 and 9, which compare the two sides of an observation.

use std::time::Duration;

use chinthe_lab::ExchangeFailure;
use chinthe_report::status::{ProblemText, local_port_name};

use super::bystander;
use super::files::{PROGRAM_NAME, VIP_NAME};
use super::observation::{Level, Observation, Status};
use super::plan::{FIRST_HOLDER, Fault, Place, Plan, Setup};
use super::violation::{Violation, Violations};
use super::wire::{Fate, is_served};

/// The alerts about Prometheus' own scrapes. Counts of past events fire nothing here, because the
/// metrics are constant.
const SCRAPE_ALERTS: [&str; 3] = [
    "ChintheClusterUnreachable",
    "ChintheMetricsAbsent",
    "ChintheNodeNotScraped",
];

/// A VIP that serves no client is tried on each node at most once in this time.
const BACK_OFF_OF_MARKED_NODE: Duration = Duration::from_secs(30);

/// Property 1.
pub(super) fn check_outages(plan: &Plan, seen: &Observation, found: &mut Violations) {
    if plan.may_go_unreported() {
        return;
    }
    for (destination, tally) in &seen.clients {
        if tally.answered() > 0 {
            continue;
        }
        let outage = format!("all clients of {destination} fail");
        if seen.critical_alerts().next().is_none() {
            found.insert(Violation::OutageNotCritical, outage.clone());
        }
        for (node, status) in &seen.statuses {
            let line = status.first_line();
            if status.exits_with_0 || !names_outage(status, destination.port()) {
                found.insert(
                    Violation::OutageNotInFirstLine,
                    format!("{outage}; {node}: {line}"),
                );
            }
        }
    }
}

/// Whether the port, its program or its VIP has an outage in the JSON, and is in the first line.
fn names_outage(status: &Status, port: u16) -> bool {
    [PROGRAM_NAME, VIP_NAME, &local_port_name(port)]
        .iter()
        .any(|name| status.outages.contains(*name) && status.first_line().contains(name))
}

/// Property 2.
pub(super) fn check_false_alarms(plan: &Plan, seen: &Observation, found: &mut Violations) {
    let are_all_served = seen.clients.values().all(is_served);
    for alert in seen.critical_alerts() {
        let is_split_brain = alert["alertname"] == "ChintheVipTwoHolders" && seen.holders.len() > 1;
        let is_without_outage = if bystander::is_subject_of(alert) {
            is_served(&seen.second_clients)
        } else {
            are_all_served
        };
        if is_without_outage && !is_split_brain {
            found.insert(Violation::CriticalWithoutOutage, format!("{alert:?}"));
        }
    }
    if !plan.faulty.is_empty() {
        return;
    }
    if !seen.alerts.is_empty() {
        found.insert(Violation::AlertWithoutFault, format!("{:?}", seen.alerts));
    }
    if !are_all_served {
        found.insert(Violation::ErrorWithoutFault, format!("{:?}", seen.clients));
    }
    if let Some(status) = seen.statuses.values().find(|status| !status.exits_with_0) {
        found.insert(Violation::ErrorWithoutFault, status.first_line().into());
    }
    if let Some(finding) = seen
        .findings
        .iter()
        .find(|finding| finding.level == Level::Error)
    {
        found.insert(Violation::ErrorWithoutFault, format!("{finding:?}"));
    }
}

/// Property 3. The `usual_notes` are those from before the fault.
pub(super) fn check_omissions(
    plan: &Plan,
    seen: &Observation,
    usual_notes: &[ProblemText],
    found: &mut Violations,
) {
    let needs_report = !plan.faulty.is_empty() && !plan.may_go_unreported();
    let alert = seen
        .alerts
        .iter()
        .find(|alert| !SCRAPE_ALERTS.contains(&alert["alertname"].as_str()));
    for (node, status) in &seen.statuses {
        let is_as_usual = status
            .problems
            .iter()
            .all(|problem| usual_notes.contains(problem));
        if needs_report && is_as_usual {
            found.insert(
                Violation::FaultNotInStatus,
                format!("{node}: {}", status.first_line()),
            );
        }
        if !status.exits_with_0 && seen.alerts.is_empty() {
            found.insert(
                Violation::ProblemWithoutAlert,
                format!("{node}: {}", status.first_line()),
            );
        }
        if let Some(alert) = alert
            && status.problems.is_empty()
        {
            found.insert(
                Violation::AlertNotInStatus,
                format!("{node} has nothing for {alert:?}"),
            );
        }
    }
}

/// The first half of property 7. `moves` counts the takeovers in the time that the fault has `lasted`.
pub(super) fn check_holder(
    plan: &Plan,
    seen: &Observation,
    moves: usize,
    lasted: Duration,
    found: &mut Violations,
) {
    if !must_keep_holder(plan) {
        return;
    }
    // The proxy completes a handshake also without a backend.
    let closes_ports =
        plan.has(&[Fault::PortClosed, Fault::ProgramStops]) && !plan.is_on_backends();
    let serves_nothing = seen.clients.values().all(|tally| tally.answered() == 0);
    let is_wrong = if closes_ports && serves_nothing {
        let rounds = 1 + lasted.as_secs() / BACK_OFF_OF_MARKED_NODE.as_secs();
        moves > plan.nodes.len() * rounds as usize
    } else {
        moves > 0 || seen.holders.iter().any(|holder| holder != FIRST_HOLDER)
    };
    if is_wrong {
        found.insert(
            Violation::VipMoves,
            format!("{moves} moves, to {:?}", seen.holders),
        );
    }
    if seen.holders.is_empty() {
        found.insert(Violation::VipWithoutHolder, "no node answers".into());
    }
}

/// A part of property 7. `moves` counts the takeovers of the VIP that has had the most.
pub(super) fn check_flapping(plan: &Plan, moves: usize, found: &mut Violations) {
    if has_spare_for_fault(plan) && moves > 1 {
        found.insert(Violation::VipFlaps, format!("{moves} moves"));
    }
}

fn must_keep_holder(plan: &Plan) -> bool {
    // A tracked service is healthy while it has one backend.
    let fails_tracked_check =
        plan.track_weight.is_some() && plan.fails_check() && !plan.is_at(&[Place::SomeBackends]);
    match plan.fault {
        None => true,
        Some(_) if fails_tracked_check => false,
        // A drain is an order to move the VIP.
        Some((Fault::Drained, _)) => false,
        // No node may hold a VIP without votes.
        Some((Fault::ClusterPortClosed, _)) if plan.has_majority => false,
        Some((Fault::ProgramIsFull, _) | (_, Place::AllNodes)) => true,
        Some(_) => plan.is_on_backends(),
    }
}

/// The second half of property 7.
pub(super) fn check_connections(plan: &Plan, seen: &Observation, found: &mut Violations) {
    // Without a holder no machine can send a reset.
    if seen.holders.is_empty() {
        return;
    }
    let has_silent_server =
        plan.has(&[Fault::ProgramHangs]) || plan.has(&[Fault::PoweredOff]) && plan.is_on_backends();
    // Without a route the server is as silent as a dead one.
    let lacks_route = plan.has(&[Fault::BackendsUnreachable]);
    for (route, fate) in &seen.connections {
        let may_hang = lacks_route || has_silent_server && plan.is_faulty(&route.server);
        if *fate == Fate::Hangs && !may_hang {
            found.insert(Violation::OpenConnectionHangs, format!("{route:?}"));
        }
        let is_intact = !plan.is_faulty(&route.node) && !plan.is_faulty(&route.server);
        if *fate == Fate::Ended && is_intact && !may_take_vip_from_intact_node(plan) {
            found.insert(Violation::IntactConnectionEnds, format!("{route:?}"));
        }
    }
    // UDP has no reset, and the clients of a primary wait for its verdict.
    let may_wait = plan.is_udp() || plan.lacks_verdict;
    if may_wait || has_silent_server || plan.has(&[Fault::ProgramIsFull, Fault::PortClosed]) {
        return;
    }
    for (destination, tally) in &seen.clients {
        if tally.failures.contains_key(&ExchangeFailure::TimedOut) {
            found.insert(
                Violation::NewConnectionHangs,
                format!("{destination}: {tally:?}"),
            );
        }
    }
}

/// Whether the fault of other machines can leave an intact node unable to hold the VIP.
fn may_take_vip_from_intact_node(plan: &Plan) -> bool {
    plan.loses_majority() || plan.is_at(&[Place::AllBackends])
}

/// Property 9.
pub(super) fn check_failover(plan: &Plan, seen: &Observation, found: &mut Violations) {
    if has_spare_for_fault(plan) && !seen.clients.values().all(is_served) {
        found.insert(Violation::NoFailover, format!("{:?}", seen.clients));
    }
    for ((node, destination), tally) in &seen.clients_on_nodes {
        if !plan.is_faulty(node) && is_served(&seen.clients[destination]) && !is_served(tally) {
            found.insert(
                Violation::ClientOnNodeFails,
                format!("{node} to {destination}: {tally:?}"),
            );
        }
    }
}

/// Whether the fault is on one node, and the other nodes have to serve in its place.
fn has_spare_for_fault(plan: &Plan) -> bool {
    let Some((fault, Place::Holder | Place::Standby)) = plan.fault else {
        return false;
    };
    let loses_primary = plan.setup == Setup::Primary && plan.is_faulty(FIRST_HOLDER);
    // A full node is not broken, and keeps its VIP.
    let is_full = fault == Fault::ProgramIsFull;
    !(loses_primary || plan.loses_majority() || is_full || plan.may_go_unreported())
}
