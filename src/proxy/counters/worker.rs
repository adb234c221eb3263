//! The counters that one worker writes.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::atomic::{AtomicU64, Ordering, fence};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use strum::VariantArray;

use super::totals::{
    BackendCounters, CONNECT_DURATION_BOUNDS, CONNECTION_DURATION_BOUNDS, Counters,
    FIRST_BYTE_BOUNDS, Histogram, QUEUE_DURATION_BOUNDS, ServiceCounters, ServiceLoad,
};
use crate::limits::load::TargetLoad;
use crate::model::ending::Ending;
use crate::model::plan::{ServiceIndex, ServicePlan};
use crate::model::report::{ConnectFailure, Rejection};
use chinthe_model::{BackendId, EndpointId, ServiceId};

/// One worker's counters. A new plan gets a new set that shares the counters of all services and
/// backends that stay.
#[derive(Debug, Default)]
pub(crate) struct WorkerCounters {
    /// Ordered by [`ServiceIndex`].
    services: Vec<Arc<WorkerServiceCounters>>,
    backends: BTreeMap<BackendId, Arc<WorkerBackendCounters>>,
}

#[derive(Debug, Default)]
pub(crate) struct WorkerServiceCounters {
    pub(crate) connections: Count,
    pub(crate) active: Count,
    pub(crate) waiting: Count,
    /// 1 while clients wait because a limit of connections is reached.
    is_full: Count,
    /// The accepted clients that wait for the service's limit.
    pub(crate) awaiting_place: Count,
    rejected: [Count; Rejection::VARIANTS.len()],
    pub(crate) received: Count,
    pub(crate) sent: Count,
    pub(crate) retries: Count,
    pub(crate) send_failures: Count,
    connect_duration: WorkerHistogram<{ CONNECT_DURATION_BOUNDS.len() + 1 }>,
    /// The latest connect duration in each bucket, in nanoseconds.
    latest_connects: [Count; CONNECT_DURATION_BOUNDS.len() + 1],
    connection_duration: WorkerHistogram<{ CONNECTION_DURATION_BOUNDS.len() + 1 }>,
    first_byte: WorkerHistogram<{ FIRST_BYTE_BOUNDS.len() + 1 }>,
    queue_duration: WorkerHistogram<{ QUEUE_DURATION_BOUNDS.len() + 1 }>,
}

/// A backend gets its counts with its first client. Until then they need no memory, and no time in a
/// status. On a node that holds no VIP, that is true of most backends.
#[derive(Debug, Default)]
pub(crate) struct WorkerBackendCounters(OnceLock<Box<BackendCounts>>);

impl Deref for WorkerBackendCounters {
    type Target = BackendCounts;

    fn deref(&self) -> &BackendCounts {
        self.0.get_or_init(Box::default)
    }
}

#[derive(Debug, Default)]
pub(crate) struct BackendCounts {
    pub(crate) connections: Count,
    connect_failures: [Count; ConnectFailure::VARIANTS.len()],
    pub(crate) received: Count,
    pub(crate) sent: Count,
    endings: [Count; Ending::VARIANTS.len()],
    pub(crate) unanswered: Count,
    replies: Count,
    reply_nanoseconds: Count,
}

/// Where one worker counts its connections to one address of a backend. They share this, which
/// keeps each of them small.
#[derive(Debug)]
pub(crate) struct TargetCounters {
    pub(crate) endpoint: EndpointId,
    pub(crate) backend: Arc<WorkerBackendCounters>,
    /// The open connections over all workers.
    pub(crate) load: Arc<TargetLoad>,
}

impl TargetCounters {
    pub(crate) fn count_unanswered(&self) {
        self.backend.unanswered.add(1);
        self.load.unanswered_streak.add_one();
    }
}

impl WorkerCounters {
    /// The counters for the next plan. `services` are ordered by [`ServiceIndex`]. The `added` ones
    /// begin at zero.
    pub(crate) fn for_services(&self, services: &[ServicePlan], added: &[ServiceIndex]) -> Self {
        let mut next = Self {
            services: self.services.clone(),
            backends: BTreeMap::new(),
        };
        next.services.resize_with(services.len(), Arc::default);
        for index in added {
            next.services[index.position()] = Arc::default();
        }
        for id in services.iter().flat_map(|service| &service.backends) {
            next.backends
                .insert(*id, self.backends.get(id).cloned().unwrap_or_default());
        }
        next
    }

    pub(crate) fn service(&self, index: ServiceIndex) -> &WorkerServiceCounters {
        &self.services[index.position()]
    }

    pub(crate) fn has_waiting_clients(&self) -> bool {
        self.services
            .iter()
            .any(|service| service.waiting.get() > 0)
    }

    /// `None` if the plan does not have this backend any more.
    pub(crate) fn backend(&self, id: BackendId) -> Option<&Arc<WorkerBackendCounters>> {
        self.backends.get(&id)
    }

    /// Adds this worker's load to `sums`. `ids` are the services' ids, ordered by [`ServiceIndex`].
    pub(crate) fn add_loads_to(
        &self,
        sums: &mut BTreeMap<ServiceId, ServiceLoad>,
        ids: impl Iterator<Item = ServiceId>,
    ) {
        for (id, service) in ids.zip(&self.services) {
            let sum = sums.entry(id).or_default();
            sum.connections += service.connections.get();
            sum.active += service.active.get();
            sum.clients_wait |= service.has_waiting_clients();
        }
    }

    /// Adds the services' counters to `sum`. `ids` are their ids, ordered by [`ServiceIndex`].
    pub(crate) fn add_services_to(&self, sum: &mut Counters, ids: impl Iterator<Item = ServiceId>) {
        for (id, counters) in ids.zip(&self.services) {
            counters.add_to(sum.services.entry(id).or_default());
        }
    }

    /// The ids of the plan's backends for which this worker has counted something.
    pub(crate) fn used_backends(&self) -> impl Iterator<Item = BackendId> {
        let used = self
            .backends
            .iter()
            .filter(|(_, one)| one.0.get().is_some());
        used.map(|(id, _)| *id)
    }

    /// Adds the counters of some of the plan's backends to their `sums`.
    pub(crate) fn add_backends_to(&self, sums: &mut BTreeMap<BackendId, BackendCounters>) {
        // For many backends, a search for each would take longer than all the rest.
        let are_few = sums.len() < self.backends.len() / 16;
        let mut in_order = self.backends.iter();
        for (id, sum) in sums {
            let found = if are_few {
                self.backends.get_key_value(id)
            } else {
                in_order.find(|(own, _)| *own == id)
            };
            if let Some(counts) = found.and_then(|(_, one)| one.0.get()) {
                counts.add_to(sum);
            }
        }
    }
}

impl WorkerServiceCounters {
    fn has_waiting_clients(&self) -> bool {
        self.is_full.get() + self.awaiting_place.get() > 0
    }

    pub(crate) fn set_full(&self, is_full: bool) {
        self.is_full.set(is_full.into());
    }

    pub(crate) fn count_rejection(&self, rejection: Rejection) {
        self.rejected[rejection as usize].add(1);
    }

    pub(crate) fn count_connect(&self, duration: Duration) {
        let bucket = bucket(&CONNECT_DURATION_BOUNDS, duration);
        self.latest_connects[bucket].set(nanoseconds(duration));
        // A reader that sees the new count must also see the new duration. See `connects`.
        fence(Ordering::Release);
        self.connect_duration.count(bucket, duration);
    }

    /// Counts a closed connection that had a backend.
    pub(crate) fn count_closed(&self, duration: Duration) {
        self.connection_duration
            .count(bucket(&CONNECTION_DURATION_BOUNDS, duration), duration);
    }

    pub(crate) fn count_first_byte(&self, waited: Duration) {
        self.first_byte
            .count(bucket(&FIRST_BYTE_BOUNDS, waited), waited);
    }

    /// Counts a client that leaves the backend queue, with or without a place.
    pub(crate) fn count_queued(&self, waited: Duration) {
        self.queue_duration
            .count(bucket(&QUEUE_DURATION_BOUNDS, waited), waited);
    }

    /// For each bucket the number of connects and the duration of the latest one.
    pub(crate) fn connects(&self) -> impl Iterator<Item = (u64, Duration)> {
        self.connect_duration
            .buckets
            .iter()
            .zip(&self.latest_connects)
            .map(|(count, latest)| {
                let count = count.get();
                fence(Ordering::Acquire);
                (count, Duration::from_nanos(latest.get()))
            })
    }

    fn add_to(&self, sum: &mut ServiceCounters) {
        sum.connections += self.connections.get();
        sum.active += self.active.get();
        sum.waiting += self.waiting.get();
        sum.full_workers += u64::from(self.has_waiting_clients());
        add_all(&mut sum.rejected, &self.rejected);
        sum.bytes.received += self.received.get();
        sum.bytes.sent += self.sent.get();
        sum.retries += self.retries.get();
        sum.send_failures += self.send_failures.get();
        self.connect_duration.add_to(&mut sum.connect_duration);
        self.connection_duration
            .add_to(&mut sum.connection_duration);
        self.first_byte.add_to(&mut sum.first_byte);
        self.queue_duration.add_to(&mut sum.queue_duration);
    }
}

impl BackendCounts {
    pub(crate) fn count_connect_failure(&self, failure: ConnectFailure) {
        self.connect_failures[failure as usize].add(1);
    }

    pub(crate) fn count_ending(&self, ending: Ending) {
        self.endings[ending as usize].add(1);
    }

    pub(crate) fn count_first_byte(&self, waited: Duration) {
        self.replies.add(1);
        self.reply_nanoseconds.add(nanoseconds(waited));
    }

    fn add_to(&self, sum: &mut BackendCounters) {
        add_all(&mut sum.endings, &self.endings);
        sum.unanswered += self.unanswered.get();
        sum.replies += self.replies.get();
        sum.reply_microseconds += self.reply_nanoseconds.get() / 1000;
        sum.connections += self.connections.get();
        add_all(&mut sum.connect_failures, &self.connect_failures);
        sum.bytes.received += self.received.get();
        sum.bytes.sent += self.sent.get();
    }
}

#[derive(Debug)]
struct WorkerHistogram<const BUCKETS: usize> {
    buckets: [Count; BUCKETS],
    nanoseconds: Count,
}

impl<const BUCKETS: usize> Default for WorkerHistogram<BUCKETS> {
    fn default() -> Self {
        Self {
            buckets: std::array::from_fn(|_| Count::default()),
            nanoseconds: Count::default(),
        }
    }
}

impl<const BUCKETS: usize> WorkerHistogram<BUCKETS> {
    fn count(&self, bucket: usize, duration: Duration) {
        self.buckets[bucket].add(1);
        self.nanoseconds.add(nanoseconds(duration));
    }

    fn add_to(&self, sum: &mut Histogram) {
        sum.buckets.resize(BUCKETS, 0);
        add_all(&mut sum.buckets, &self.buckets);
        sum.sum += Duration::from_nanos(self.nanoseconds.get());
    }
}

/// Index of the bucket that counts `duration`: `bounds.len()` if it exceeds all bounds.
fn bucket(bounds: &[Duration], duration: Duration) -> usize {
    // Most durations are short, so this is faster than a binary search.
    bounds.iter().take_while(|bound| **bound < duration).count()
}

fn nanoseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

fn add_all(sums: &mut [u64], counts: &[Count]) {
    for (sum, count) in sums.iter_mut().zip(counts) {
        *sum += count.get();
    }
}

/// A number that one thread writes and others read. With a single writer, a load and a store
/// replace the atomic addition, which is several times slower.
#[derive(Debug, Default)]
pub(crate) struct Count(AtomicU64);

impl Count {
    pub(crate) fn add(&self, amount: u64) {
        self.set(self.get().wrapping_add(amount));
    }

    pub(crate) fn subtract_one(&self) {
        self.set(self.get().saturating_sub(1));
    }

    fn set(&self, number: u64) {
        self.0.store(number, Ordering::Relaxed);
    }

    pub(crate) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_equal_to_a_bound_is_counted_in_the_bucket_of_that_bound() {
        let counters = WorkerServiceCounters::default();
        counters.count_connect(Duration::from_micros(250));
        counters.count_connect(Duration::from_micros(251));
        counters.count_connect(Duration::from_secs(60));
        let mut sum = ServiceCounters::default();
        counters.add_to(&mut sum);
        let histogram = sum.connect_duration;
        assert_eq!(
            (
                histogram.buckets[0],
                histogram.buckets[1],
                histogram.buckets[12]
            ),
            (1, 1, 1)
        );
        assert_eq!(histogram.count(), 3);
        assert_eq!(histogram.sum, Duration::from_micros(60_000_501));
        let latest: Vec<_> = counters.connects().collect();
        assert_eq!(latest[1], (1, Duration::from_micros(251)));
        assert_eq!(latest[12], (1, Duration::from_secs(60)));
    }

    #[test]
    fn each_sum_gets_the_counts_of_its_backend_among_few_or_many_sums() {
        let all = (0..100).map(|id| (BackendId(id), Arc::default()));
        let worker = WorkerCounters {
            services: Vec::new(),
            backends: all.collect(),
        };
        for id in (0..100).step_by(3) {
            worker.backends[&BackendId(id)].connections.add(id + 1);
        }
        for step in [1, 2, 50] {
            let ids = (0..100).step_by(step);
            let mut sums = ids
                .map(|id| (BackendId(id), BackendCounters::default()))
                .collect();
            worker.add_backends_to(&mut sums);
            for (BackendId(id), sum) in sums {
                assert_eq!(sum.connections, if id % 3 == 0 { id + 1 } else { 0 });
            }
        }
        assert!(
            worker
                .used_backends()
                .eq((0..100).step_by(3).map(BackendId))
        );
    }

    #[test]
    fn the_counters_of_all_workers_are_added_up() {
        let workers = [
            WorkerServiceCounters::default(),
            WorkerServiceCounters::default(),
        ];
        let mut sum = ServiceCounters::default();
        for counters in &workers {
            counters.count_closed(Duration::from_secs(60));
            counters.add_to(&mut sum);
        }
        assert_eq!(
            (
                sum.connection_duration.buckets[4],
                sum.connection_duration.count()
            ),
            (2, 2)
        );
        assert_eq!(sum.connection_duration.sum, Duration::from_secs(120));
    }
}
