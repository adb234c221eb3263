//! Counters of connections and bytes. Each worker has its own; a reader adds them up.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering, fence};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use strum::VariantArray;

use super::backend_selection::Load;
use super::ending::Reply;
use super::service_table::ServiceIndex;
use super::{ConnectFailure, Counts, Ending, Proxy, Rejection, ServicePlan};
use chinthe_core::{BackendId, ServiceId};

/// All counters since the start of the process, summed over the workers.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Counters {
    /// Includes removed services, whose last connections may still be open.
    pub services: BTreeMap<ServiceId, ServiceCounters>,
    /// The backends of the current plan.
    pub backends: BTreeMap<BackendId, BackendCounters>,
    /// Number of workers.
    pub workers: u64,
    /// How many connections may be open at once, over all workers.
    pub connections_limit: u64,
    /// How many of them are open. Those that the kernel forwards don't count.
    pub proxied: u64,
    /// How often a worker stopped accepting clients because a connection limit was reached or file
    /// descriptors ran out. Clients then wait in the kernel's queue.
    pub accept_pauses: u64,
    /// How often a worker stopped accepting clients because file descriptors or memory ran out.
    pub shortages: u64,
    /// Connections that the proxy closed because it stopped or because their VIP moved to another
    /// node.
    pub cut: u64,
}

/// Counters of one service.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ServiceCounters {
    /// Connections accepted.
    pub connections: u64,
    /// Connections open now.
    pub active: u64,
    /// Connections that wait for a usable backend now.
    pub waiting: u64,
    /// Workers at which clients wait because a limit of connections is reached.
    pub full_workers: u64,
    /// Connections closed before a backend was connected.
    pub rejected: Counts<Rejection, { Rejection::VARIANTS.len() }>,
    /// Bytes relayed.
    #[serde(flatten)]
    pub bytes: Bytes,
    /// Connection attempts that followed a failed or overdue one of the same client.
    pub retries: u64,
    /// Durations of successful connects, with [`CONNECT_DURATION_BOUNDS`].
    pub connect_duration: Histogram,
    /// Time from accept to close of connections that had a backend, with
    /// [`CONNECTION_DURATION_BOUNDS`].
    pub connection_duration: Histogram,
    /// Time from the client's last byte, or else the connect, to the backend's first byte, with
    /// [`FIRST_BYTE_BOUNDS`].
    pub first_byte: Histogram,
}

impl ServiceCounters {
    /// Clients that this node has closed without a backend. Those that left by themselves don't
    /// count.
    pub fn turned_away(&self) -> u64 {
        self.rejected.iter().sum::<u64>() - self.rejected[Rejection::ClientGone as usize]
    }
}

/// Counters of one backend.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BackendCounters {
    /// Connections established.
    pub connections: u64,
    /// Connections open now.
    pub active: u64,
    /// Failed connects.
    pub connect_failures: Counts<ConnectFailure, { ConnectFailure::VARIANTS.len() }>,
    /// Bytes relayed.
    #[serde(flatten)]
    pub bytes: Bytes,
    /// TCP connections that have ended.
    #[serde(rename = "ends")]
    pub endings: Counts<Ending, { Ending::VARIANTS.len() }>,
    /// TCP connections that have sent the backend something, and that either side has ended without a
    /// byte from it. The number falls if a backend replies after the client has ended its stream.
    pub unanswered: u64,
    /// TCP connections on which the backend has sent a first byte.
    pub replies: u64,
    /// The sum of the times until these bytes. See [`ServiceCounters::first_byte`].
    pub reply_microseconds: u64,
}

impl BackendCounters {
    /// Connections that the backend has reset.
    pub fn resets(&self) -> u64 {
        self.endings[Ending::BackendReset as usize]
    }

    /// The mean time to the backend's first byte. `None` before its first reply.
    pub fn mean_reply_time(&self) -> Option<Duration> {
        self.reply_microseconds
            .checked_div(self.replies)
            .map(Duration::from_micros)
    }
}

/// Connections that the kernel forwards: for each service and backend, how many began on this node,
/// and how many are open.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Forwarded(pub BTreeMap<(ServiceId, BackendId), (u64, u64)>);

impl Forwarded {
    pub(super) fn add_to(&self, sum: &mut Counters) {
        for ((service, backend), (begun, open)) in &self.0 {
            let service = sum.services.entry(*service).or_default();
            let backend = sum.backends.entry(*backend).or_default();
            for (connections, active) in [
                (&mut service.connections, &mut service.active),
                (&mut backend.connections, &mut backend.active),
            ] {
                *connections += begun;
                *active += open;
            }
        }
    }
}

/// Bytes relayed, by direction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Bytes {
    /// From clients to backends.
    #[serde(rename = "bytes_in")]
    pub received: u64,
    /// From backends to clients.
    #[serde(rename = "bytes_out")]
    pub sent: u64,
}

/// Durations, counted in buckets.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Histogram {
    /// Each bucket counts the durations up to its bound that exceed the previous bound. The last
    /// bucket has no bound.
    pub buckets: Vec<u64>,
    /// Sum of all durations.
    pub sum: Duration,
}

impl Histogram {
    /// Number of durations.
    pub fn count(&self) -> u64 {
        self.buckets.iter().sum()
    }
}

/// Inclusive upper bounds of the buckets of [`ServiceCounters::connect_duration`].
pub const CONNECT_DURATION_BOUNDS: [Duration; 12] = [
    Duration::from_micros(250),
    Duration::from_micros(500),
    Duration::from_millis(1),
    Duration::from_micros(2_500),
    Duration::from_millis(5),
    Duration::from_millis(10),
    Duration::from_millis(25),
    Duration::from_millis(100),
    Duration::from_millis(250),
    Duration::from_secs(1),
    Duration::from_millis(2_500),
    Duration::from_secs(10),
];

/// Inclusive upper bounds of the buckets of [`ServiceCounters::connection_duration`].
pub const CONNECTION_DURATION_BOUNDS: [Duration; 7] = [
    Duration::from_millis(10),
    Duration::from_millis(100),
    Duration::from_secs(1),
    Duration::from_secs(10),
    Duration::from_secs(60),
    Duration::from_secs(600),
    Duration::from_secs(3600),
];

/// Inclusive upper bounds of the buckets of [`ServiceCounters::first_byte`].
pub const FIRST_BYTE_BOUNDS: [Duration; 9] = [
    Duration::from_millis(1),
    Duration::from_millis(5),
    Duration::from_millis(25),
    Duration::from_millis(100),
    Duration::from_millis(250),
    Duration::from_millis(500),
    Duration::from_secs(1),
    Duration::from_millis(2_500),
    Duration::from_secs(10),
];

/// Finds the connects since the last look, at no cost for the workers.
#[derive(Debug)]
pub struct ConnectWatch {
    /// Number of connects by service, worker and bucket. New services are appended.
    seen: Vec<u64>,
}

impl ConnectWatch {
    /// Starts to watch `proxy`.
    pub fn new(proxy: &Proxy) -> Self {
        let mut watch = Self { seen: Vec::new() };
        watch.new_connects(proxy);
        watch
    }

    /// Durations of new connects to backends: the latest one of each bucket. `proxy` is always the
    /// same one.
    pub fn new_connects(&mut self, proxy: &Proxy) -> Vec<(ServiceId, Duration)> {
        let mut connects = Vec::new();
        let table = proxy.service_table();
        for (index, id) in table.ids().enumerate() {
            for worker in &table.counters {
                connects.extend(
                    worker.services[index]
                        .connects()
                        .map(|(count, latest)| (id, count, latest)),
                );
            }
        }
        self.seen.resize(connects.len(), 0);
        let mut new = Vec::new();
        for (seen, (service, count, latest)) in self.seen.iter_mut().zip(connects) {
            if *seen != count {
                *seen = count;
                new.push((service, latest));
            }
        }
        new
    }
}

/// One worker's counters. A new plan gets a new set that shares the counters of all services and
/// backends that stay.
#[derive(Debug, Default)]
pub(super) struct WorkerCounters {
    /// Ordered by [`ServiceIndex`].
    services: Vec<Arc<WorkerServiceCounters>>,
    backends: BTreeMap<BackendId, Arc<WorkerBackendCounters>>,
}

#[derive(Debug, Default)]
pub(super) struct WorkerServiceCounters {
    pub(super) connections: Count,
    pub(super) active: Count,
    pub(super) waiting: Count,
    /// 1 while clients wait because a limit of connections is reached.
    is_full: Count,
    rejected: [Count; Rejection::VARIANTS.len()],
    pub(super) received: Count,
    pub(super) sent: Count,
    pub(super) retries: Count,
    connect_duration: WorkerHistogram<{ CONNECT_DURATION_BOUNDS.len() + 1 }>,
    /// The latest connect duration in each bucket, in nanoseconds.
    latest_connects: [Count; CONNECT_DURATION_BOUNDS.len() + 1],
    connection_duration: WorkerHistogram<{ CONNECTION_DURATION_BOUNDS.len() + 1 }>,
    first_byte: WorkerHistogram<{ FIRST_BYTE_BOUNDS.len() + 1 }>,
}

#[derive(Debug, Default)]
pub(super) struct WorkerBackendCounters {
    pub(super) connections: Count,
    pub(super) active: Count,
    connect_failures: [Count; ConnectFailure::VARIANTS.len()],
    pub(super) received: Count,
    pub(super) sent: Count,
    endings: [Count; Ending::VARIANTS.len()],
    pub(super) unanswered: Count,
    replies: Count,
    reply_nanoseconds: Count,
}

/// Where one worker counts its connections to one address of a backend. They share this, which
/// keeps each of them small.
#[derive(Debug)]
pub(super) struct TargetCounters {
    pub(super) id: BackendId,
    pub(super) backend: Arc<WorkerBackendCounters>,
    /// The open connections over all workers.
    pub(super) load: Arc<Load>,
}

impl WorkerCounters {
    /// The counters for the next plan. `services` are ordered by [`ServiceIndex`].
    pub(super) fn for_services(&self, services: &[ServicePlan]) -> Self {
        let mut next = Self {
            services: self.services.clone(),
            backends: BTreeMap::new(),
        };
        next.services.resize_with(services.len(), Arc::default);
        for id in services.iter().flat_map(|service| &service.backends) {
            next.backends
                .insert(*id, self.backends.get(id).cloned().unwrap_or_default());
        }
        next
    }

    pub(super) fn service(&self, index: ServiceIndex) -> &WorkerServiceCounters {
        &self.services[index.position()]
    }

    pub(super) fn has_waiting_clients(&self) -> bool {
        self.services
            .iter()
            .any(|service| service.waiting.get() > 0)
    }

    /// `None` if the plan does not have this backend any more.
    pub(super) fn backend(&self, id: BackendId) -> Option<&Arc<WorkerBackendCounters>> {
        self.backends.get(&id)
    }

    /// For each service its connections since the start, and whether clients wait at a limit.
    pub(super) fn loads(&self) -> impl Iterator<Item = (u64, bool)> {
        self.services
            .iter()
            .map(|service| (service.connections.get(), service.is_full.get() > 0))
    }

    /// Adds these counters to `sum`. `ids` are the services' ids, ordered by [`ServiceIndex`].
    pub(super) fn add_to(
        &self,
        sum: &mut Counters,
        ids: impl Iterator<Item = ServiceId>,
        has_backends: bool,
    ) {
        for (id, counters) in ids.zip(&self.services) {
            counters.add_to(sum.services.entry(id).or_default());
        }
        for (id, counters) in self.backends.iter().take_while(|_| has_backends) {
            counters.add_to(sum.backends.entry(*id).or_default());
        }
    }
}

impl WorkerServiceCounters {
    pub(super) fn set_full(&self, is_full: bool) {
        self.is_full.set(is_full.into());
    }

    pub(super) fn count_rejection(&self, rejection: Rejection) {
        self.rejected[rejection as usize].add(1);
    }

    pub(super) fn count_connect(&self, duration: Duration) {
        let bucket = bucket(&CONNECT_DURATION_BOUNDS, duration);
        self.latest_connects[bucket].set(nanoseconds(duration));
        // A reader that sees the new count must also see the new duration. See `connects`.
        fence(Ordering::Release);
        self.connect_duration.count(bucket, duration);
    }

    /// Counts a closed connection that had a backend.
    pub(super) fn count_closed(&self, duration: Duration) {
        self.connection_duration
            .count(bucket(&CONNECTION_DURATION_BOUNDS, duration), duration);
    }

    pub(super) fn count_first_byte(&self, waited: Duration) {
        self.first_byte
            .count(bucket(&FIRST_BYTE_BOUNDS, waited), waited);
    }

    /// For each bucket the number of connects and the duration of the latest one.
    fn connects(&self) -> impl Iterator<Item = (u64, Duration)> {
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
        sum.full_workers += self.is_full.get();
        add_all(&mut sum.rejected, &self.rejected);
        sum.bytes.received += self.received.get();
        sum.bytes.sent += self.sent.get();
        sum.retries += self.retries.get();
        self.connect_duration.add_to(&mut sum.connect_duration);
        self.connection_duration
            .add_to(&mut sum.connection_duration);
        self.first_byte.add_to(&mut sum.first_byte);
    }
}

impl WorkerBackendCounters {
    pub(super) fn count_connect_failure(&self, failure: ConnectFailure) {
        self.connect_failures[failure as usize].add(1);
    }

    pub(super) fn count_ending(&self, ending: Ending, reply: Reply) {
        self.endings[ending as usize].add(1);
        self.unanswered.add((reply == Reply::Awaited).into());
    }

    pub(super) fn count_first_byte(&self, waited: Duration) {
        self.replies.add(1);
        self.reply_nanoseconds.add(nanoseconds(waited));
    }

    fn add_to(&self, sum: &mut BackendCounters) {
        add_all(&mut sum.endings, &self.endings);
        sum.unanswered += self.unanswered.get();
        sum.replies += self.replies.get();
        sum.reply_microseconds += self.reply_nanoseconds.get() / 1000;
        sum.connections += self.connections.get();
        sum.active += self.active.get();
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
pub(super) struct Count(AtomicU64);

impl Count {
    pub(super) fn add(&self, amount: u64) {
        self.set(self.get().wrapping_add(amount));
    }

    pub(super) fn subtract_one(&self) {
        self.set(self.get().saturating_sub(1));
    }

    fn set(&self, number: u64) {
        self.0.store(number, Ordering::Relaxed);
    }

    pub(super) fn get(&self) -> u64 {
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
