//! Which server the clients get.

use super::super::backends;
use super::super::plan::{Balance, Event, Naming, Server};
use super::super::record::{Both, Phase, Visit};
use super::Sample;

pub(super) fn compare_at_one_port(sample: &Sample<'_>) -> Option<String> {
    compare_with_previous_visit(sample, |port, other| port == other)
}

pub(super) fn compare_across_ports(sample: &Sample<'_>) -> Option<String> {
    compare_with_previous_visit(sample, |port, other| port != other)
}

/// Looks for sticky clients that have the same server as before only with haproxy.
fn compare_with_previous_visit(
    sample: &Sample<'_>,
    are_compared: fn(u16, u16) -> bool,
) -> Option<String> {
    if !sample.plan.balance.is_sticky() {
        return None;
    }
    let is_served =
        |both: &&Both<Visit>| both.haproxy.reply.is_some() && both.chinthe.reply.is_some();
    let served: Vec<&Both<Visit>> = sample.record.visits.iter().filter(is_served).collect();
    let mut moved = Vec::new();
    for (index, now) in served.iter().enumerate() {
        let client = now.chinthe.client;
        let is_same_client = |other: &Visit| {
            other.client.source == client.source && are_compared(other.client.port, client.port)
        };
        if client.phase == sample.phase
            && sample.plan.own_ports.contains(&client.port)
            && let Some(before) = served[..index]
                .iter()
                .rfind(|both| is_same_client(&both.chinthe))
            && before.haproxy.host() == now.haproxy.host()
            && before.chinthe.host() != now.chinthe.host()
            && !is_moved_by_event(sample, &before.chinthe, &now.chinthe)
        {
            moved.push(client.source);
        }
    }
    let first = moved.first()?;
    Some(format!(
        "{} clients change their server only with chinthe, first {first}",
        moved.len()
    ))
}

/// Whether the client has left or joined the server that the event has changed for good. The hash
/// function decides which clients do that.
fn is_moved_by_event(sample: &Sample<'_>, before: &Visit, now: &Visit) -> bool {
    let plan = sample.plan;
    let is_changing =
        before.client.phase < Phase::Settled || plan.has_slow_start() || !plan.gets_verdict();
    plan.event.changes_servers()
        && is_changing
        && now.answered().max(before.answered()) > sample.record.event_at
        && [before.host(), now.host()].contains(&Some(plan.changed_host()))
}

pub(super) fn compare_shares(sample: &Sample<'_>) -> Option<String> {
    let plan = sample.plan;
    let is_comparable = match sample.phase {
        Phase::FirstSurvey | Phase::LastSurvey => true,
        // The scheduled clients have too few addresses for the shares of a hash function.
        _ if plan.balance.is_sticky() => false,
        Phase::Pool => true,
        // One connection of the pool more or less can decide where all further clients go.
        Phase::BeforeEvent | Phase::Settled => {
            let counts_connections = plan.has_low_server_limit()
                || matches!(plan.balance, Balance::LeastConnections | Balance::Random);
            plan.traffic.pool == 0 || !counts_connections
        }
        Phase::AfterEvent => false,
    };
    let failed = sample.count(|visit| visit.reply.is_none());
    if !is_comparable || is_in_transition(sample) || failed.haproxy + failed.chinthe > 0 {
        return None;
    }
    let clients = sample.visits.haproxy.len() as f64;
    let is_random = plan.balance.is_sticky() || plan.balance == Balance::Random;
    backends::hosts(plan).into_iter().find_map(|host| {
        let count = sample.count(|visit| visit.host() == Some(host));
        let share = (count.haproxy + count.chinthe) as f64 / (2.0 * clients);
        // The standard deviation of the difference between two binomial counts.
        let deviation = (2.0 * clients * share * (1.0 - share)).sqrt();
        let tolerated = 3.0 + deviation * if is_random { 2.5 } else { 1.5 };
        let difference = count.haproxy.abs_diff(count.chinthe) as f64;
        (difference > tolerated).then(|| format!("host{host} gets of {clients} clients: {count}"))
    })
}

/// Judges the last survey without haproxy, whose shares can differ after a server has been full.
pub(super) fn compare_with_weights(sample: &Sample<'_>) -> Option<String> {
    let plan = sample.plan;
    let needs_no_verdict = matches!(plan.event, Event::Nothing | Event::Drain | Event::Reload(_));
    let has_known_weights = plan.balance == Balance::RoundRobin
        && (needs_no_verdict || plan.gets_verdict())
        && !plan.has_slow_start();
    if sample.phase != Phase::LastSurvey || !has_known_weights {
        return None;
    }
    let servers = plan.regular_servers_after();
    let total: f64 = servers.iter().map(|server| f64::from(server.weight)).sum();
    let clients = sample.visits.chinthe.len() as f64;
    servers.iter().find_map(|Server { host, .. }| {
        let on_host = servers.iter().filter(|server| server.host == *host);
        let weight: f64 = on_host.map(|server| f64::from(server.weight)).sum();
        let expected = clients * weight / total;
        let count = sample.count(|visit| visit.host() == Some(*host)).chinthe;
        // The survey begins and ends somewhere in a round.
        let is_wrong = (count as f64 - expected).abs() > 3.0;
        is_wrong.then(|| format!("host{host} gets {count} clients instead of {expected:.0}"))
    })
}

/// Whether a queue mixes the clients of this phase with those that meet the event.
fn is_in_transition(sample: &Sample<'_>) -> bool {
    let is_any_waiting = |phase: Phase, time| {
        let visits = sample.record.select(|other| other == phase);
        visits
            .haproxy
            .iter()
            .chain(&visits.chinthe)
            .any(|visit| visit.answered() > time)
    };
    match (sample.phase, sample.visits.haproxy.first()) {
        (Phase::Pool | Phase::BeforeEvent, _) => {
            is_any_waiting(sample.phase, sample.record.event_at)
        }
        (Phase::Settled, Some(first)) => is_any_waiting(Phase::AfterEvent, first.began),
        _ => false,
    }
}

pub(super) fn compare_backups(sample: &Sample<'_>) -> Option<String> {
    let plan = sample.plan;
    // haproxy's queue can stay blocked after the last regular server is down.
    let settled = sample.record.select(|phase| phase == Phase::Settled);
    let has_backup = plan.servers.iter().any(|server| server.is_backup);
    let needs_backup = has_backup && plan.regular_hosts_after().is_empty();
    if needs_backup
        && plan.has_low_limit()
        && settled.haproxy.iter().all(|visit| visit.reply.is_none())
    {
        return None;
    }
    let (regular, phases) = match sample.phase {
        Phase::FirstSurvey => (
            plan.regular_hosts_before(),
            Phase::FirstSurvey..=Phase::FirstSurvey,
        ),
        // These clients may get their server before or after the verdict.
        Phase::Pool | Phase::BeforeEvent | Phase::AfterEvent => (
            [plan.regular_hosts_before(), plan.regular_hosts_after()].concat(),
            Phase::FirstSurvey..=Phase::LastSurvey,
        ),
        Phase::Settled | Phase::LastSurvey => (
            plan.regular_hosts_after(),
            Phase::Settled..=Phase::LastSurvey,
        ),
    };
    let theirs = sample
        .record
        .select(|phase| phases.contains(&phase))
        .haproxy;
    let is_unused = |host: &u8| {
        !regular.contains(host) && theirs.iter().all(|visit| visit.host() != Some(*host))
    };
    let host = sample
        .visits
        .chinthe
        .iter()
        .filter_map(Visit::host)
        .find(is_unused)?;
    let count = sample.count(|visit| visit.host() == Some(host));
    Some(format!("clients of host{host}: {count}"))
}

pub(super) fn compare_families(sample: &Sample<'_>) -> Option<String> {
    let (Naming::Prefix(family) | Naming::Preference(family)) = sample.plan.naming else {
        return None;
    };
    let others = sample.count(|visit| visit.reply.is_some_and(|reply| reply.family != family));
    (others.haproxy == 0 && others.chinthe > 0)
        .then(|| format!("connections without {family:?}: {others}"))
}
