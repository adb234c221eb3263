//! Which connections stay open, how many are open at once, and how they begin and end.

use std::collections::BTreeSet;
use std::time::Duration;

use super::super::backends;
use super::super::plan::is_low;
use super::super::record::{Delivery, Fate, Phase, Visit};
use super::Sample;

/// A client may notice the end of its connection this long after the proxy has freed its place.
const NOTICE_TIME: Duration = Duration::from_millis(30);

/// Compares what has become of the pool's connections to each host.
pub(super) fn compare_fates(sample: &Sample<'_>) -> Option<String> {
    if sample.phase != Phase::Pool {
        return None;
    }
    let regular = sample.plan.regular_hosts_before();
    backends::hosts(sample.plan).into_iter().find_map(|host| {
        let is_at_host =
            |visit: &Visit| visit.host() == Some(host) && visit.answered() < sample.record.event_at;
        // A few connections may all belong to one of the two lines of a host.
        let lines = regular
            .iter()
            .copied()
            .filter(|other| *other == host)
            .count();
        let needed = if lines > 1 { 8 } else { 1 };
        let count = sample.count(is_at_host);
        let fates = sample.visits.map(|visits| -> BTreeSet<Fate> {
            visits
                .iter()
                .filter(|visit| is_at_host(visit))
                .map(|visit| visit.fate)
                .collect()
        });
        let is_better =
            fates.haproxy.contains(&Fate::Hangs) && !fates.chinthe.contains(&Fate::Hangs);
        let differs = count.haproxy.min(count.chinthe) >= needed && fates.haproxy != fates.chinthe;
        (differs && !is_better).then(|| format!("the pool's connections to host{host}: {fates}"))
    })
}

/// Looks for connections of the pool that got a server only after the event had taken it out, and
/// that outlast all of haproxy's connections to it.
pub(super) fn compare_survivors(sample: &Sample<'_>) -> Option<String> {
    if sample.phase != Phase::Pool || !sample.plan.event.takes_server_out() {
        return None;
    }
    let host = sample.plan.changed_host();
    let has = |visit: &Visit, fate| visit.host() == Some(host) && visit.fate == fate;
    let closed = sample.count(|visit| has(visit, Fate::Closed));
    let working = sample.count(|visit| has(visit, Fate::Works));
    let late =
        sample.count(|visit| has(visit, Fate::Works) && visit.answered() > sample.record.event_at);
    (closed.haproxy > 0 && working.haproxy == 0 && late.chinthe > 0)
        .then(|| format!("waiting clients that stay at host{host} after it is out: {late}"))
}

pub(super) fn compare_headers(sample: &Sample<'_>) -> Option<String> {
    let servers = [sample.plan.servers.clone(), sample.plan.servers_after()].concat();
    let wrong = sample.count(|visit| {
        let line = servers
            .iter()
            .find(|server| Some(server.host) == visit.host());
        let version = line.and_then(|server| server.header);
        let expected = version.map(|version| (version, visit.client.source.octets()[3]));
        visit.reply.is_some_and(|reply| reply.header != expected)
    });
    (wrong.chinthe > 0).then(|| format!("connections with a wrong or missing header: {wrong}"))
}

/// The sender is the measure here, because haproxy turns a server's reset into an orderly end.
pub(super) fn compare_endings(sample: &Sample<'_>) -> Option<String> {
    if sample.phase != Phase::FirstSurvey {
        return None;
    }
    sample
        .record
        .transfers
        .iter()
        .find_map(|(port, transfer, delivery)| {
            let expected = if transfer.is_aborted {
                Delivery::Reset
            } else {
                Delivery::Complete
            };
            let is_wrong = delivery.haproxy.is_some() && delivery.chinthe != Some(expected);
            (sample.plan.own_ports.contains(port) && is_wrong)
                .then(|| format!("{transfer:?}: {delivery}"))
        })
}

pub(super) fn find_wrong_counter(sample: &Sample<'_>) -> Option<String> {
    let mut wrong = sample.record.wrong_counters.iter();
    wrong
        .find(|(phase, _)| *phase == sample.phase)
        .map(|(_, text)| text.clone())
}

pub(super) fn compare_peaks(sample: &Sample<'_>) -> Option<String> {
    let plan = sample.plan;
    let mut excess = compare_peak(sample, "the process", plan.limits.process, |_| true);
    let is_in_section = |visit: &Visit| plan.own_ports.contains(&visit.client.port);
    excess = excess.or(compare_peak(
        sample,
        "a section",
        plan.limits.section,
        is_in_section,
    ));
    for server in plan.servers.iter().chain(&plan.servers_after()) {
        let lines = plan
            .servers
            .iter()
            .filter(|line| line.host == server.host)
            .count();
        let limit = server.limit.map(|limit| limit * lines.max(1));
        let is_at_server =
            |visit: &Visit| is_in_section(visit) && visit.host() == Some(server.host);
        excess = excess.or(compare_peak(sample, "a server", limit, is_at_server));
    }
    excess
}

fn compare_peak(
    sample: &Sample<'_>,
    owner: &str,
    limit: Option<usize>,
    is_counted: impl Fn(&Visit) -> bool,
) -> Option<String> {
    let limit = limit.filter(|_| is_low(limit))?;
    let peak = sample.record.select(|_| true).map(|visits| {
        let spans: Vec<_> = visits
            .iter()
            .filter(|visit| visit.reply.is_some() && is_counted(visit))
            .map(|visit| {
                (
                    visit.client.phase,
                    visit.answered()..visit.ended - NOTICE_TIME,
                )
            })
            .filter(|(_, span)| !span.is_empty())
            .collect();
        let open_at = |time| {
            spans
                .iter()
                .filter(|(_, span)| span.contains(&time))
                .count()
        };
        let of_phase = spans.iter().filter(|(phase, _)| *phase == sample.phase);
        of_phase
            .map(|(_, span)| open_at(span.start))
            .max()
            .unwrap_or(0)
    });
    (peak.chinthe > limit.max(peak.haproxy))
        .then(|| format!("connections of {owner} with the limit {limit}: {peak}"))
}
