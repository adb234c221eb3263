//! The services of the current plan and of earlier ones, with what must survive a reload: counters,
//! turns and sources.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use crate::balance::pools::{BalancedPool, Demand, PoolTable};
use crate::counters::streak::SharedStreak;
use crate::counters::worker::WorkerCounters;
use crate::limits::load::Load;
use crate::limits::queue::Queue;
use crate::limits::sources::SourceCounts;
use crate::model::clock::now;
use crate::model::plan::{Plan, ServiceIndex, ServicePlan};
use chinthe_core::{EndpointId, PoolTarget, Pools, ServiceId, Time};

/// All services since the start of the process.
///
/// A removed service stays in the table without backends, because its open connections still refer
/// to it.
#[derive(Debug, Default)]
pub(crate) struct ServiceTable {
    services: Vec<ServicePlan>,
    shared: Vec<Arc<SharedService>>,
    sources: Vec<Arc<SourceCounts>>,
    /// Each address of a backend, also removed ones that have open connections.
    endpoints: BTreeMap<EndpointId, SharedEndpoint>,
    /// Since when each service has had neither a usable nor an unchecked backend.
    unserved_since: Vec<Option<Time>>,
    pools_version: u64,
    /// One entry per worker.
    pub(crate) counters: Vec<Arc<WorkerCounters>>,
}

/// What one worker needs of a plan. All vectors are ordered by [`ServiceIndex`].
#[derive(Debug)]
pub(crate) struct WorkerPlan {
    pub(crate) services: Vec<ServicePlan>,
    pub(crate) shared: Vec<Arc<SharedService>>,
    pub(crate) sources: Vec<Arc<SourceCounts>>,
    pub(crate) counters: Arc<WorkerCounters>,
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
}

/// What all workers share of one address of a backend.
#[derive(Debug, Default)]
struct SharedEndpoint {
    load: Arc<Load>,
    streak: Arc<SharedStreak>,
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
        for service in &mut self.services {
            service.backends.clear();
        }
        for service in plan.services {
            match self.index_of(service.id) {
                Some(index) => self.services[index.position()] = service,
                None => self.services.push(service),
            }
        }
        self.shared.resize_with(self.services.len(), Arc::default);
        self.sources.resize_with(self.services.len(), Arc::default);
        self.unserved_since.resize(self.services.len(), None);
        for counters in &mut self.counters {
            *counters = Arc::new(counters.for_services(&self.services));
        }
        let worker_plan = |counters: &Arc<WorkerCounters>| WorkerPlan {
            services: self.services.clone(),
            shared: self.shared.clone(),
            sources: self.sources.clone(),
            counters: Arc::clone(counters),
        };
        self.counters.iter().map(worker_plan).collect()
    }

    pub(crate) fn index_of(&self, id: ServiceId) -> Option<ServiceIndex> {
        self.services
            .iter()
            .position(|service| service.id == id)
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
    pub(crate) fn pool_table(&mut self, mut pools: Pools) -> PoolTable {
        self.remove_unused_endpoints();
        let mut balanced = Vec::new();
        for position in 0..self.services.len() {
            let pool = pools
                .remove(&self.services[position].id)
                .unwrap_or_default();
            let mut pool = BalancedPool::new(pool, |target| self.load(target));
            let since = &mut self.unserved_since[position];
            *since = pool.is_unserved().then(|| since.unwrap_or(now()));
            pool.unserved_since = *since;
            balanced.push(pool);
        }
        self.pools_version += 1;
        let streaks = self.streaks().map(|(id, streak)| (id, Arc::clone(streak)));
        PoolTable::new(balanced, streaks.collect(), self.pools_version)
    }

    fn load(&mut self, target: &PoolTarget) -> Arc<Load> {
        let shared = self.endpoints.entry(target.endpoint()).or_default();
        Arc::clone(&shared.load)
    }

    pub(crate) fn streaks(&self) -> impl Iterator<Item = (EndpointId, &Arc<SharedStreak>)> {
        let endpoints = self.endpoints.iter();
        endpoints.map(|(id, shared)| (*id, &shared.streak))
    }

    /// Removes the endpoints that neither pools nor connections refer to. The addresses of a name can
    /// change without end.
    fn remove_unused_endpoints(&mut self) {
        self.endpoints
            .retain(|_, shared| Arc::strong_count(&shared.load) > 1);
    }

    /// Ids of all services, ordered by [`ServiceIndex`].
    pub(crate) fn ids(&self) -> impl Iterator<Item = ServiceId> {
        self.services.iter().map(|service| service.id)
    }
}
