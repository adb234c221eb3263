//! Whether clients are served, how late, and in which order.
//!
//! Which client meets a broken or full server is luck, so these comparisons count clients.

use std::time::Duration;

use super::super::clients;
use super::super::plan::Event;
use super::super::record::{Phase, Visit};
use super::Sample;

/// A client is much later if it waits half as long again, and this time on top.
const MUCH_LATER: Duration = Duration::from_millis(400);

/// A client overtakes another one if it comes this much later, and is served this much earlier.
const CAME_LATER: Duration = Duration::from_millis(10);
const SERVED_EARLIER: Duration = Duration::from_millis(50);

pub(super) fn compare_failures(sample: &Sample<'_>) -> Option<String> {
    let plan = sample.plan;
    let failed = sample.count(|visit| visit.reply.is_none() && !depends_on_luck(sample, visit));
    // A client that haproxy serves shortly before a timeout might have failed as well.
    let patience = clients::TIMEOUT + plan.event.extra_patience();
    let mut timeout = patience;
    if plan.has_low_server_limit() {
        timeout = timeout.min(plan.timeouts.queue.unwrap_or(plan.timeouts.connect));
    }
    let is_near = |visit: &Visit| {
        [timeout, patience]
            .iter()
            .any(|end| (*end * 2 / 3..*end * 11 / 10).contains(&visit.waited))
    };
    let nearly_failed = sample.count(|visit| visit.reply.is_some() && is_near(visit));
    let tolerated = match failed.haproxy + nearly_failed.haproxy {
        0 => 0,
        count => count + count / 4 + 2,
    };
    (failed.chinthe > tolerated && !has_more_to_serve(sample))
        .then(|| format!("clients that are not served: {failed}"))
}

pub(super) fn compare_delays(sample: &Sample<'_>) -> Option<String> {
    if has_more_to_serve(sample) {
        return None;
    }
    let waits = sample.visits.map(|visits| {
        let served = visits
            .iter()
            .filter(|visit| visit.reply.is_some() && !depends_on_luck(sample, visit));
        let mut waits: Vec<Duration> = served.map(|visit| visit.waited).collect();
        waits.sort();
        waits
    });
    let mut margin = MUCH_LATER;
    if sample.plan.gets_verdict()
        && sample.phase == Phase::AfterEvent
        && sample.plan.event.changes_servers()
    {
        // One proxy may have checked just before the event, and the other one just after it.
        margin += sample.plan.servers[0].interval;
    }
    let ranks = waits.haproxy.iter().zip(&waits.chinthe);
    let late: Vec<_> = ranks
        .filter(|(theirs, ours)| **ours > **theirs * 3 / 2 + margin)
        .collect();
    let (theirs, ours) = late.last()?;
    Some(format!(
        "{} clients wait much longer: haproxy {theirs:.0?}, chinthe {ours:.0?}",
        late.len()
    ))
}

/// Whether haproxy's queues are shorter because it has lost more clients so far.
fn has_more_to_serve(sample: &Sample<'_>) -> bool {
    let so_far = sample.record.select(|phase| phase <= sample.phase);
    let failed = so_far.map(|visits| visits.iter().filter(|visit| visit.reply.is_none()).count());
    sample.plan.has_low_limit()
        && sample.phase != Phase::LastSurvey
        && failed.haproxy > failed.chinthe
}

/// Whether the moment of a health check or the hash function decides what this client gets.
fn depends_on_luck(sample: &Sample<'_>, visit: &Visit) -> bool {
    let plan = sample.plan;
    let event_at = sample.record.event_at;
    if visit.answered() < event_at || !plan.event.changes_servers() {
        return false;
    }
    // Each hash function sends the clients that have to move into other queues.
    let meets_other_queues = plan.balance.is_sticky()
        && plan.has_low_server_limit()
        && plan.traffic.has_bursts
        && plan.regular_hosts_after().len() > 1
        && sample.phase != Phase::LastSurvey;
    let interval = plan.servers[0].interval;
    // Until the verdict, the only server or the only free places may be in use on one side alone.
    let verdict_time = match (plan.event, plan.check) {
        (Event::Returns | Event::PassesCheck, Some(check)) => interval * (check.rise + 1),
        (Event::FailsCheck, Some(check)) => interval * (check.fall + 1),
        (Event::Drain | Event::Reload(_), _) => MUCH_LATER,
        _ => Duration::ZERO,
    };
    let is_only_host = plan
        .servers
        .iter()
        .all(|server| server.host == plan.changed_host());
    let needs_server = is_only_host && !matches!(plan.event, Event::Reload(_))
        || plan.has_low_server_limit() && plan.traffic.has_bursts;
    meets_other_queues || needs_server && visit.began < event_at + verdict_time
}

pub(super) fn compare_order(sample: &Sample<'_>) -> Option<String> {
    let plan = sample.plan;
    if !plan.has_low_limit() {
        return None;
    }
    let is_ahead = |late: &Visit, early: &Visit| {
        let is_same_queue = late.client.port == early.client.port
            && (!plan.balance.is_sticky() || late.host() == early.host());
        // A client that waits for its connect has left the queue.
        let may_be_connecting = plan.event.disturbs_connects()
            && late.answered() > sample.record.event_at
            && (sample.phase < Phase::Settled
                || !plan.gets_verdict()
                || plan.event == Event::LosesPacket);
        is_same_queue
            && !may_be_connecting
            && late.reply.is_some()
            && late.began > early.began + CAME_LATER
            && late.answered() + SERVED_EARLIER < early.answered()
    };
    let overtaken = sample.visits.map(|visits| {
        let is_overtaken = |early: &&Visit| visits.iter().any(|late| is_ahead(late, early));
        visits
            .iter()
            .filter(|visit| visit.reply.is_some())
            .filter(is_overtaken)
            .count()
    });
    (overtaken.chinthe > 2 * overtaken.haproxy + 2)
        .then(|| format!("clients that are overtaken: {overtaken}"))
}
