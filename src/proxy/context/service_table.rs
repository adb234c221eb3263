//! The services of the current plan and of earlier ones, with what must survive a reload: counters,
//! turns and sources.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use crate::balance::pools::{BalancedPool, Demand, PoolTable};
use crate::counters::unanswered::SharedUnansweredStreak;
use crate::counters::worker::WorkerCounters;
use crate::limits::load::{Load, TargetLoad};
use crate::limits::queue::Queue;
use crate::limits::sources::SourceCounts;
use crate::model::clock::now;
use crate::model::plan::{Plan, ServiceIndex, ServicePlan};
use chinthe_core::{BackendLoads, BackendShares, EndpointId, PoolTarget, Pools, ServiceId, Time};

/// UDP clients that have found all backends full count as waiting until none has done so for this time.
const UDP_DEMAND_TIME: Duration = Duration::from_secs(1);

/// The services of the plan, and removed ones whose entries no new service has needed yet.
///
/// A removed service stays in the table without backends, because its open connections still refer
/// to it. After the last one has ended, the next new service gets its entry.
#[derive(Debug, Default)]
pub(crate) struct ServiceTable {
    /// Ordered by [`ServiceIndex`].
    entries: Vec<Entry>,
    /// Each address of a backend, also removed ones that have open connections.
    endpoints: BTreeMap<EndpointId, SharedEndpoint>,
    /// `None` until the proxy gets its first shares.
    pub(crate) shares: Option<BackendShares>,
    /// The pools that the workers got last.
    pub(crate) pools: Arc<PoolTable>,
    /// One entry per worker.
    pub(crate) counters: Vec<Arc<WorkerCounters>>,
}

#[derive(Debug)]
struct Entry {
    plan: ServicePlan,
    shared: Arc<SharedService>,
    sources: Arc<SourceCounts>,
    /// See [`BalancedPool::cursor`].
    cursor: Arc<AtomicUsize>,
    /// Since when the service has had neither a usable nor an unchecked backend.
    unserved_since: Option<Time>,
    /// The last value of [`SharedService::unplaced`], and since when it is unchanged.
    unplaced: (usize, Time),
    /// Each [`WorkerPlan`] in which the service accepts clients has a clone.
    accepting: Arc<()>,
}

impl Entry {
    fn new(plan: ServicePlan, shared: Arc<SharedService>) -> Self {
        Self {
            plan,
            shared,
            sources: Arc::default(),
            cursor: Arc::default(),
            unserved_since: None,
            unplaced: (0, Time::ZERO),
            accepting: Arc::default(),
        }
    }

    /// How many UDP clients have lately found all backends full.
    fn count_unplaced(&mut self, now: Time) -> usize {
        let count = self.shared.unplaced.load(Relaxed);
        if count != self.unplaced.0 {
            self.unplaced = (count, now);
        } else if now.since(self.unplaced.1) > UDP_DEMAND_TIME {
            self.shared.unplaced.fetch_sub(count, Relaxed);
            self.unplaced.0 = 0;
        }
        self.unplaced.0
    }

    /// Whether the service has no connection, and no worker can accept one for it any more.
    fn is_unused(&mut self) -> bool {
        // Unlike `strong_count`, `get_mut` makes the workers' last connections visible.
        Arc::get_mut(&mut self.accepting).is_some() && self.shared.connections.open() == 0
    }
}

/// What one worker needs of a plan. Its public vectors are ordered by [`ServiceIndex`].
#[derive(Debug)]
pub(crate) struct WorkerPlan {
    pub(crate) services: Vec<ServicePlan>,
    pub(crate) shared: Vec<Arc<SharedService>>,
    pub(crate) sources: Vec<Arc<SourceCounts>>,
    pub(crate) counters: Arc<WorkerCounters>,
    /// See [`Entry::accepting`].
    _accepting: Vec<Arc<()>>,
}

/// What all workers share of one service.
#[derive(Debug, Default)]
pub(crate) struct SharedService {
    /// The clients since the start, so that the workers share the cycle of backends exactly.
    pub(crate) turns: AtomicUsize,
    pub(crate) connections: Load,
    /// The service's tickets in the node's accept queue.
    pub(crate) unaccepted: Load,
    /// The accepted clients that wait for a place at a backend.
    pub(crate) backend_queue: Queue<Demand>,
    /// The new UDP clients that have lately found all backends full. They can't wait in the queue.
    pub(crate) unplaced: AtomicUsize,
}

/// What all workers share of one address of a backend.
#[derive(Debug, Default)]
struct SharedEndpoint {
    load: Arc<TargetLoad>,
    unanswered_streak: Arc<SharedUnansweredStreak>,
}

impl ServiceTable {
    pub(crate) fn new(workers: usize) -> Self {
        Self {
            counters: vec![Arc::default(); workers],
            ..Self::default()
        }
    }

    /// Replaces the plan. Returns one [`WorkerPlan`] per worker.
    pub(crate) fn replan(&mut self, plan: Plan) -> Vec<WorkerPlan> {
        for entry in &mut self.entries {
            entry.plan.backends.clear();
        }
        let mut accepting = Vec::new();
        let mut new_services = Vec::new();
        for service in plan.services {
            if let Some(index) = self.index_of(service.id) {
                let entry = &mut self.entries[index.position()];
                entry.plan = service;
                accepting.push(Arc::clone(&entry.accepting));
            } else {
                new_services.push(service);
            }
        }
        let mut added = Vec::new();
        for service in new_services {
            let index = self.add(service);
            accepting.push(Arc::clone(&self.entries[index.position()].accepting));
            added.push(index);
        }
        let entries = || self.entries.iter();
        let services: Vec<ServicePlan> = entries().map(|entry| entry.plan.clone()).collect();
        for counters in &mut self.counters {
            *counters = Arc::new(counters.for_services(&services, &added));
        }
        let worker_plan = |counters: &Arc<WorkerCounters>| WorkerPlan {
            services: services.clone(),
            shared: entries().map(|entry| Arc::clone(&entry.shared)).collect(),
            sources: entries().map(|entry| Arc::clone(&entry.sources)).collect(),
            counters: Arc::clone(counters),
            _accepting: accepting.clone(),
        };
        self.counters.iter().map(worker_plan).collect()
    }

    /// Gives a new service an unused entry, or else a new one.
    fn add(&mut self, service: ServicePlan) -> ServiceIndex {
        let Some(position) = self.entries.iter_mut().position(Entry::is_unused) else {
            self.entries.push(Entry::new(service, Arc::default()));
            return ServiceIndex::at(self.entries.len() - 1);
        };
        // A worker that still has the previous plan can admit a waiting client of the new service.
        // Both plans therefore have to count in the same place.
        let shared = Arc::clone(&self.entries[position].shared);
        shared.turns.store(0, Relaxed);
        self.entries[position] = Entry::new(service, shared);
        ServiceIndex::at(position)
    }

    pub(crate) fn index_of(&self, id: ServiceId) -> Option<ServiceIndex> {
        self.ids()
            .position(|other| other == id)
            .map(ServiceIndex::at)
    }

    /// Replaces each id by its index, and drops the entries of unknown services.
    pub(crate) fn with_indexes<T>(&self, entries: Vec<(ServiceId, T)>) -> Vec<(ServiceIndex, T)> {
        entries
            .into_iter()
            .filter_map(|(id, entry)| Some((self.index_of(id)?, entry)))
            .collect()
    }

    /// Prepares `pools` for the workers, and updates since when each service is unserved.
    pub(crate) fn pool_table(&mut self, mut pools: Pools) -> Arc<PoolTable> {
        self.remove_unused_endpoints();
        let mut balanced = Vec::new();
        for position in 0..self.entries.len() {
            let pool = pools
                .remove(&self.entries[position].plan.id)
                .unwrap_or_default();
            let mut pool = BalancedPool::new(pool, |target| self.load(target));
            pool.cursor = Arc::clone(&self.entries[position].cursor);
            let since = &mut self.entries[position].unserved_since;
            *since = pool.is_unserved().then(|| since.unwrap_or(now()));
            pool.unserved_since = *since;
            balanced.push(pool);
        }
        let version = self.pools.version + 1;
        let unanswered = self
            .unanswered_streaks()
            .map(|(id, streak)| (id, Arc::clone(streak)));
        self.pools = Arc::new(PoolTable::new(balanced, unanswered.collect(), version));
        Arc::clone(&self.pools)
    }

    fn load(&mut self, target: &PoolTarget) -> Arc<TargetLoad> {
        let endpoint = target.endpoint();
        let shared = self.endpoints.entry(endpoint).or_default();
        if let Some(shares) = &self.shares {
            shared
                .load
                .set_share(shares.get(&endpoint).copied().unwrap_or_default());
        }
        Arc::clone(&shared.load)
    }

    /// Applies new shares at once. Returns whether the workers have something to do: a client waits
    /// and a share has grown, or a share is exceeded.
    pub(crate) fn set_shares(&mut self, shares: BackendShares) -> bool {
        let mut has_grown = false;
        for (endpoint, shared) in &self.endpoints {
            let share = shares.get(endpoint).copied().unwrap_or_default();
            has_grown |= shared.load.set_share(share);
        }
        self.shares = Some(shares);
        let has_queue = |entry: &Entry| !entry.shared.backend_queue.is_empty();
        has_grown && self.entries.iter().any(has_queue) || self.pools.exceeds_a_share()
    }

    /// The open and waiting clients of each address that has any.
    pub(crate) fn backend_loads(&mut self) -> BackendLoads {
        let number = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
        let mut loads = BackendLoads::new();
        let now = now();
        // The queues come first, so that a client who leaves one meanwhile is not missed.
        for (position, entry) in self.entries.iter_mut().enumerate() {
            let mut add = |demand: &Demand, clients: usize| {
                let limited = self.pools.limited_endpoints(ServiceIndex::at(position));
                for endpoint in limited.filter(|endpoint| clients > 0 && demand.accepts(*endpoint))
                {
                    let load = loads.entry(endpoint).or_default();
                    load.waiting = load.waiting.saturating_add(number(clients));
                }
            };
            let unplaced = entry.count_unplaced(now);
            if unplaced > 0 {
                add(&Demand::Except(Vec::new()), unplaced);
            }
            if !entry.shared.backend_queue.is_empty() {
                entry.shared.backend_queue.count(add);
            }
        }
        for (endpoint, shared) in &self.endpoints {
            let open = shared.load.open();
            if open > 0 {
                loads.entry(*endpoint).or_default().open = number(open);
            }
        }
        loads
    }

    pub(crate) fn unanswered_streaks(
        &self,
    ) -> impl Iterator<Item = (EndpointId, &Arc<SharedUnansweredStreak>)> {
        let endpoints = self.endpoints.iter();
        endpoints.map(|(id, shared)| (*id, &shared.unanswered_streak))
    }

    /// Removes the endpoints that neither pools nor connections refer to. The addresses of a name can
    /// change without end.
    fn remove_unused_endpoints(&mut self) {
        self.endpoints
            .retain(|_, shared| Arc::strong_count(&shared.load) > 1);
    }

    #[cfg(test)]
    pub(crate) fn shared_services(&self) -> impl Iterator<Item = &SharedService> {
        self.entries.iter().map(|entry| &*entry.shared)
    }

    /// Ids of all services, ordered by [`ServiceIndex`].
    pub(crate) fn ids(&self) -> impl Iterator<Item = ServiceId> {
        self.entries.iter().map(|entry| entry.plan.id)
    }
}
