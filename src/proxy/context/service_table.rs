//! The services of the current plan and of earlier ones, with what must survive a reload: counters,
//! turns and sources.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use crate::balance::pools::{BalancedPool, Demand, PoolTable};
use crate::clients::orders::OrderTable;
use crate::clients::refusals::{Refusal, Refusals};
use crate::counters::totals::Traffic;
use crate::counters::worker::WorkerCounters;
use crate::limits::load::{BackendPermit, Load, TargetLoad};
use crate::limits::queue::{FirstUnplaced, Queue};
use crate::limits::sources::SourceCounts;
use crate::model::clock::now;
use crate::model::plan::{MovedService, Plan, ServiceIndex, ServicePlan};
use crate::model::routes::Routes;
use chinthe_model::{
    BackendId, BackendLoads, BackendShares, EndpointId, Pool, Pools, ServiceId, Time,
};

/// UDP clients that have found all backends full count as waiting until none has done so for this time.
const UDP_DEMAND_TIME: Duration = Duration::from_secs(1);

type RoutesByListener = BTreeMap<SocketAddr, Arc<Routes>>;

/// The services of the plan, and removed ones whose entries no new service has needed yet.
///
/// A removed service stays in the table without backends, because its open connections still refer
/// to it. After the last one has ended, the next new service gets its entry.
#[derive(Debug, Default)]
pub(crate) struct ServiceTable {
    /// Ordered by [`ServiceIndex`].
    entries: Vec<Entry>,
    /// The [`Entry::accepting`] of each service of the plan.
    accepting: Vec<Arc<()>>,
    /// The listeners of the plan at which the server name chooses the service.
    routes: RoutesByListener,
    /// Each address of a backend, also removed ones that have open connections.
    endpoints: BTreeMap<EndpointId, SharedEndpoint>,
    /// `None` until the proxy gets its first shares.
    shares: Option<BackendShares>,
    /// The pools that the workers got last.
    pub(crate) pools: Arc<PoolTable>,
    /// The orders that the workers got last.
    pub(crate) orders: Arc<OrderTable>,
    /// One entry per worker.
    pub(crate) counters: Vec<Arc<WorkerCounters>>,
}

#[derive(Debug)]
struct Entry {
    plan: ServicePlan,
    shared: Arc<SharedService>,
    sources: Arc<SourceCounts>,
    refusals: Arc<Refusals>,
    /// The pool that the workers got last with this plan.
    balanced: Option<Arc<BalancedPool>>,
    /// See [`BalancedPool::cursor`].
    cursor: Arc<AtomicUsize>,
    /// See [`Pool::closes_lost`]. A removed service keeps its last value.
    closes_lost: bool,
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
            refusals: Arc::default(),
            balanced: None,
            cursor: Arc::default(),
            closes_lost: false,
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
        Arc::get_mut(&mut self.accepting).is_some()
            && self.shared.connections.open() == 0
            && self.shared.unaccepted.open() == 0
    }
}

/// What one worker needs of a plan. Its public vectors are ordered by [`ServiceIndex`].
#[derive(Debug)]
pub(crate) struct WorkerPlan {
    pub(crate) services: Vec<ServicePlan>,
    pub(crate) shared: Vec<Arc<SharedService>>,
    pub(crate) sources: Vec<Arc<SourceCounts>>,
    pub(crate) refusals: Vec<Arc<Refusals>>,
    pub(crate) counters: Arc<WorkerCounters>,
    pub(crate) routes: RoutesByListener,
    /// See [`Entry::accepting`].
    _accepting: Vec<Arc<()>>,
}

/// Keeps the entry of a service from being reused until its connections are counted.
#[derive(Debug)]
pub(crate) struct Reservation {
    pub(crate) index: ServiceIndex,
    _accepting: Arc<()>,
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
    pub(crate) first_unplaced: FirstUnplaced,
}

/// What all workers share of one address of a backend.
#[derive(Debug)]
struct SharedEndpoint {
    service: ServiceIndex,
    load: Arc<TargetLoad>,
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
            entry.balanced = None;
        }
        self.accepting.clear();
        let mut new_services = Vec::new();
        for service in plan.services {
            if let Some(index) = self.index_of(service.id) {
                let entry = &mut self.entries[index.position()];
                entry.plan = service;
                self.accepting.push(Arc::clone(&entry.accepting));
            } else {
                new_services.push(service);
            }
        }
        let mut added = Vec::new();
        for service in new_services {
            let index = self.add(service);
            self.accepting
                .push(Arc::clone(&self.entries[index.position()].accepting));
            added.push(index);
        }
        self.routes.clear();
        for named in &plan.routes {
            let routes = Arc::new(Routes::new(
                named,
                |id| self.index_of(id),
                self.accepting.clone(),
            ));
            let listeners = named.listeners.iter();
            self.routes
                .extend(listeners.map(|listener| (*listener, Arc::clone(&routes))));
        }
        self.worker_plans(&added)
    }

    /// Finds the entry for connections of the old daemon. A service that the plan lacks gets one as
    /// a removed service, and the workers then need the returned plans.
    pub(crate) fn reserve(&mut self, service: &MovedService) -> (Reservation, Vec<WorkerPlan>) {
        let (index, plans) = match self.index_of(service.id) {
            Some(index) => (index, Vec::new()),
            None => {
                let index = self.add(service.to_plan());
                self.entries[index.position()].closes_lost = service.closes_lost;
                (index, self.worker_plans(&[index]))
            }
        };
        let reservation = Reservation {
            index,
            _accepting: Arc::clone(&self.entries[index.position()].accepting),
        };
        (reservation, plans)
    }

    /// The options of a service for a new daemon.
    pub(crate) fn export(&self, id: ServiceId) -> Option<MovedService> {
        let entry = &self.entries[self.index_of(id)?.position()];
        Some(MovedService::new(&entry.plan, entry.closes_lost))
    }

    /// Counts a connection of the old daemon at its backend, also above the limit, and also if no
    /// pool has the backend.
    pub(crate) fn take_place(
        &mut self,
        service: ServiceIndex,
        endpoint: EndpointId,
    ) -> BackendPermit {
        let load = self.load(service, endpoint);
        load.connections.add_one();
        BackendPermit(Some(load))
    }

    /// One [`WorkerPlan`] per worker. The counters of the `added` services begin at zero.
    fn worker_plans(&mut self, added: &[ServiceIndex]) -> Vec<WorkerPlan> {
        let entries = || self.entries.iter();
        let services: Vec<ServicePlan> = entries().map(|entry| entry.plan.clone()).collect();
        for counters in &mut self.counters {
            *counters = Arc::new(counters.for_services(&services, added));
        }
        let worker_plan = |counters: &Arc<WorkerCounters>| WorkerPlan {
            services: services.clone(),
            shared: entries().map(|entry| Arc::clone(&entry.shared)).collect(),
            sources: entries().map(|entry| Arc::clone(&entry.sources)).collect(),
            refusals: entries().map(|entry| Arc::clone(&entry.refusals)).collect(),
            counters: Arc::clone(counters),
            routes: self.routes.clone(),
            _accepting: self.accepting.clone(),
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
        self.remove_unused_endpoints(&pools);
        let mut balanced = Vec::new();
        let mut of_removed = Pools::new();
        for entry in &mut self.entries {
            match pools.get(&entry.plan.id) {
                Some(pool) => entry.closes_lost = pool.closes_lost,
                None if entry.closes_lost && entry.shared.connections.open() > 0 => {
                    of_removed.insert(entry.plan.id, Pool::of_removed_service(&pools).into());
                }
                None => {}
            }
        }
        pools.append(&mut of_removed);
        for position in 0..self.entries.len() {
            let pool = pools
                .remove(&self.entries[position].plan.id)
                .unwrap_or_default();
            let earlier = self.entries[position].balanced.take();
            let pool = earlier
                .filter(|earlier| Arc::ptr_eq(&earlier.pool, &pool))
                .unwrap_or_else(|| self.balance(ServiceIndex::at(position), pool));
            self.entries[position].balanced = Some(Arc::clone(&pool));
            balanced.push(pool);
        }
        self.pools = Arc::new(PoolTable::new(balanced, self.pools.version + 1));
        Arc::clone(&self.pools)
    }

    fn balance(&mut self, service: ServiceIndex, pool: Arc<Pool>) -> Arc<BalancedPool> {
        let mut pool = BalancedPool::new(pool, |target| self.load(service, target.endpoint()));
        let entry = &mut self.entries[service.position()];
        if entry.plan.replies {
            pool.watch_replies();
        }
        pool.cursor = Arc::clone(&entry.cursor);
        let since = &mut entry.unserved_since;
        *since = pool.is_unserved().then(|| since.unwrap_or(now()));
        pool.unserved_since = *since;
        Arc::new(pool)
    }

    fn load(&mut self, service: ServiceIndex, endpoint: EndpointId) -> Arc<TargetLoad> {
        let shared = self
            .endpoints
            .entry(endpoint)
            .or_insert_with(|| SharedEndpoint {
                service,
                load: Arc::default(),
            });
        // A service that was removed and added again can have another entry.
        shared.service = service;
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
            let unplaced = entry.count_unplaced(now);
            let shared = &entry.shared;
            if unplaced == 0 && shared.backend_queue.is_empty() {
                shared.first_unplaced.clear();
                continue;
            }
            let first_unplaced = shared.first_unplaced.get().unwrap_or(now);
            let mut add = |demand: &Demand, clients: usize, oldest: Time| {
                let waited = now.since(oldest.min(first_unplaced));
                let limited = self.pools.limited_endpoints(ServiceIndex::at(position));
                for endpoint in limited.filter(|endpoint| demand.accepts(*endpoint)) {
                    let load = loads.entry(endpoint).or_default();
                    load.waiting = load.waiting.saturating_add(number(clients));
                    load.longest_wait = load.longest_wait.max(waited);
                }
            };
            if unplaced > 0 {
                add(&Demand::Except(Vec::new()), unplaced, now);
            }
            shared.backend_queue.count(add);
        }
        for (endpoint, shared) in &self.endpoints {
            let open = shared.load.open();
            if open > 0 {
                loads.entry(*endpoint).or_default().open = number(open);
            }
        }
        loads
    }

    /// The open connections of each address, with the backend for which they count now. Those of
    /// a removed service count for no backend.
    pub(crate) fn open_connections(&self) -> impl Iterator<Item = (BackendId, usize)> {
        self.endpoints.iter().filter_map(|(endpoint, shared)| {
            let open = shared.load.open();
            let plan = &self.entries[shared.service.position()].plan;
            (open > 0 && !plan.backends.is_empty())
                .then(|| (self.pools.backend_of(shared.service, *endpoint), open))
        })
    }

    /// Whether the plan has this backend. The counters of all workers have the same ones.
    pub(crate) fn has_backend(&self, id: BackendId) -> bool {
        (self.counters.first()).is_some_and(|worker| worker.backend(id).is_some())
    }

    /// What the workers share of each address, with the plan of its service.
    pub(crate) fn addresses(
        &self,
    ) -> impl Iterator<Item = (EndpointId, &Arc<TargetLoad>, &ServicePlan)> {
        self.endpoints.iter().map(|(id, shared)| {
            let plan: &ServicePlan = &self.entries[shared.service.position()].plan;
            (*id, &shared.load, plan)
        })
    }

    /// Removes the endpoints that neither pools nor connections refer to. The addresses of a name can
    /// change without end.
    fn remove_unused_endpoints(&mut self, pools: &Pools) {
        self.endpoints.retain(|id, shared| {
            let pool = || pools.get(&self.entries[shared.service.position()].plan.id);
            Arc::strong_count(&shared.load) > 1
                || pool().is_some_and(|pool| pool.endpoints.contains_key(id))
        });
    }

    pub(crate) fn refusals(&self) -> Vec<(ServiceId, Vec<Refusal>)> {
        let entries = self.entries.iter();
        entries
            .map(|entry| (entry.plan.id, entry.refusals.list()))
            .collect()
    }

    /// The connections of each address.
    pub(crate) fn traffic(&self) -> impl Iterator<Item = (EndpointId, Traffic)> {
        self.endpoints.iter().map(|(id, shared)| {
            let (open, begun) = (shared.load.open() as u64, shared.load.total.open() as u64);
            (*id, Traffic { begun, open })
        })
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
