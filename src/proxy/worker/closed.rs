//! How many connections the latest pools have closed.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::model::plan::ServiceIndex;
use chinthe_model::Time;

/// A server's connections can be closed when it goes down, and the next server be chosen some checks
/// later. Older ones belong to another incident.
const SAME_INCIDENT: Duration = Duration::from_secs(10);

/// For each service: the connections that its pools have closed, and when the last one was.
#[derive(Default)]
pub(super) struct ClosedByPools(BTreeMap<usize, (u64, Time)>);

impl ClosedByPools {
    pub(super) fn add(&mut self, service: ServiceIndex, now: Time) {
        let earlier = self.take(service, now);
        self.0.insert(service.position(), (earlier + 1, now));
    }

    pub(super) fn take(&mut self, service: ServiceIndex, now: Time) -> u64 {
        let entry = self.0.remove(&service.position());
        let recent = entry.filter(|(_, at)| now.since(*at) < SAME_INCIDENT);
        recent.map_or(0, |(count, _)| count)
    }
}
