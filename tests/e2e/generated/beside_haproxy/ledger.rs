//! What the clients and servers of one proxy have done, and its comparison with chinthe's counters.

use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use chinthe_lab::{Node, holds_within};

use super::plan::Plan;
use super::record::Visit;
use crate::support::cluster::sum;

/// The length of a server's reply. A request has one byte.
pub(super) const REPLY_BYTES: usize = 4;

/// The time in which the counters have to be right.
const COUNTING_TIME: Duration = Duration::from_secs(2);

/// Clones share their totals.
#[derive(Clone, Default)]
pub(super) struct Ledger(Arc<Mutex<Totals>>);

#[derive(Clone, Copy, Default)]
pub(super) struct Totals {
    pub(super) connections: usize,
    pub(super) upload: Bytes,
    pub(super) download: Bytes,
}

/// The bytes of one direction, without PROXY headers. The proxy has relayed a number in between.
#[derive(Clone, Copy, Default)]
pub(super) struct Bytes {
    pub(super) sent: usize,
    pub(super) received: usize,
}

impl Ledger {
    pub(super) fn totals(&self) -> MutexGuard<'_, Totals> {
        self.0.lock().expect("no task panics")
    }
}

/// Compares the counters of each host's backends with the first survey. Returns the first wrong one.
pub(super) fn compare_backends(node: &Node, plan: &Plan, survey: &[Visit]) -> Option<String> {
    let count = |host| survey.iter().filter(|visit| visit.host() == host).count();
    plan.servers.iter().find_map(|server| {
        let lines = plan.servers.iter().filter(|line| line.host == server.host);
        let backends: Vec<_> = lines
            .map(|line| vec![format!("backend=\"s{}\"", line.id)])
            .collect();
        let served = count(Some(server.host));
        let expected =
            [1, 1, REPLY_BYTES].map(|each| each * served..=each * (served + count(None)));
        compare(node, "backend", &backends, expected)
    })
}

/// Compares the counters of all services with the totals `now`. A new daemon counts from zero, so
/// the totals `at_upgrade` may be missing. So may the `unaccepted` connections, which can still be in
/// the kernel's accept queue. Returns the first wrong counter.
pub(super) fn compare_services(
    node: &Node,
    at_upgrade: Totals,
    now: Totals,
    unaccepted: usize,
) -> Option<String> {
    let since_upgrade = now.connections - at_upgrade.connections;
    let bytes = |before: Bytes, now: Bytes| now.received.saturating_sub(before.sent)..=now.sent;
    let expected = [
        since_upgrade.saturating_sub(unaccepted)..=now.connections,
        bytes(at_upgrade.upload, now.upload),
        bytes(at_upgrade.download, now.download),
    ];
    compare(node, "service", &[Vec::new()], expected)
}

/// `expected` has the connections, the bytes in and the bytes out, summed over the series with each
/// of the `selections` of labels.
fn compare(
    node: &Node,
    owner: &str,
    selections: &[Vec<String>],
    expected: [RangeInclusive<usize>; 3],
) -> Option<String> {
    let metrics = [
        ("connections", None),
        ("bytes", Some("direction=\"in\"")),
        ("bytes", Some("direction=\"out\"")),
    ];
    for ((name, direction), range) in metrics.into_iter().zip(expected) {
        let family = format!("chinthe_{owner}_{name}_total");
        let read_one = |selection: &Vec<String>| {
            let labels: Vec<&str> = selection
                .iter()
                .map(String::as_str)
                .chain(direction)
                .collect();
            sum(node, &family, &labels).ok().map(|value| value as usize)
        };
        let read = || selections.iter().map(read_one).sum::<Option<usize>>();
        if !holds_within(COUNTING_TIME, || {
            read().is_some_and(|value| range.contains(&value))
        }) {
            let labels = [
                selections.concat().join(" "),
                direction.unwrap_or_default().into(),
            ]
            .join(" ");
            return Some(format!(
                "{family} {labels} is {:?}, expected {range:?}",
                read()
            ));
        }
    }
    None
}
