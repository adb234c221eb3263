//! Which connections stay open, and how many are open at once.

use std::collections::BTreeSet;
use std::time::Duration;

use super::super::backends;
use super::super::plan::is_low;
use super::super::record::{Fate, Phase, Visit};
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

pub(super) fn compare_peaks(sample: &Sample<'_>) -> Option<String> {
    let plan = sample.plan;
    let mut excess = compare_peak(sample, "the process", plan.limits.process, |_| true);
    for ports in plan.sections() {
        let is_in_section = |visit: &Visit| ports.contains(&visit.client.port);
        excess = excess.or(compare_peak(
            sample,
            "a section",
            plan.limits.section,
            is_in_section,
        ));
        for host in backends::hosts(plan) {
            let lines = plan
                .servers
                .iter()
                .filter(|server| server.host == host)
                .count();
            let limit = plan.limits.server.map(|limit| limit * lines.max(1));
            let is_at_server = |visit: &Visit| is_in_section(visit) && visit.host() == Some(host);
            excess = excess.or(compare_peak(sample, "a server", limit, is_at_server));
        }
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
