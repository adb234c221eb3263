//! The services of the current plan and of earlier ones, with what must survive a reload: counters,
//! turns and sources.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::backend_selection::Load;
use super::counters::WorkerCounters;
use super::sources::SourceCounts;
use super::{Plan, PoolTarget, ServicePlan};
use chinthe_core::{BackendId, ServiceId, Time};

/// All services since the start of the process.
///
/// A removed service stays in the table without backends, because its open connections still refer
/// to it.
#[derive(Debug, Default)]
pub(super) struct ServiceTable {
    services: Vec<ServicePlan>,
    shared: Vec<Arc<SharedCounts>>,
    sources: Vec<Arc<SourceCounts>>,
    /// The open connections to each address of a backend, also to removed ones.
    loads: BTreeMap<(BackendId, SocketAddr), Arc<Load>>,
    /// Since when each service has had neither a usable nor an unchecked backend.
    pub(super) unserved_since: Vec<Option<Time>>,
    /// One entry per worker.
    pub(super) counters: Vec<Arc<WorkerCounters>>,
}

/// Position of a service in the table and in everything that a worker keeps per service. It never
/// changes.
///
/// 32 bits keep connections small.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ServiceIndex(u32);

impl ServiceIndex {
    pub(super) const fn at(position: usize) -> Self {
        Self(position as u32)
    }

    pub(super) const fn position(self) -> usize {
        self.0 as usize
    }
}

/// What one worker needs of a plan. All vectors are ordered by [`ServiceIndex`].
#[derive(Debug)]
pub(super) struct WorkerPlan {
    pub(super) services: Vec<ServicePlan>,
    pub(super) shared: Vec<Arc<SharedCounts>>,
    pub(super) sources: Vec<Arc<SourceCounts>>,
    pub(super) counters: Arc<WorkerCounters>,
}

/// Counts the connections of one service over all workers.
#[derive(Debug, Default)]
pub(super) struct SharedCounts {
    /// Since the start, so that the workers share the cycle of backends exactly.
    turns: AtomicUsize,
    open: AtomicUsize,
}

impl ServiceTable {
    pub(super) fn new(workers: usize) -> Self {
        Self {
            counters: vec![Arc::default(); workers],
            ..Self::default()
        }
    }

    /// Replaces the plan. Returns one [`WorkerPlan`] per worker.
    pub(super) fn replan(&mut self, plan: Plan) -> Vec<WorkerPlan> {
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

    pub(super) fn index_of(&self, id: ServiceId) -> Option<ServiceIndex> {
        self.services
            .iter()
            .position(|service| service.id == id)
            .map(ServiceIndex::at)
    }

    /// Replaces each id by its index, and drops the entries of unknown services.
    pub(super) fn with_indexes<T>(&self, entries: Vec<(ServiceId, T)>) -> Vec<(ServiceIndex, T)> {
        entries
            .into_iter()
            .filter_map(|(id, entry)| Some((self.index_of(id)?, entry)))
            .collect()
    }

    pub(super) fn load(&mut self, target: &PoolTarget) -> Arc<Load> {
        Arc::clone(
            self.loads
                .entry((target.backend, target.address))
                .or_default(),
        )
    }

    /// Removes the loads that neither pools nor connections refer to. The addresses of a name can
    /// change without end.
    pub(super) fn remove_unused_loads(&mut self) {
        self.loads.retain(|_, load| Arc::strong_count(load) > 1);
    }

    /// Ids of all services, ordered by [`ServiceIndex`].
    pub(super) fn ids(&self) -> impl Iterator<Item = ServiceId> {
        self.services.iter().map(|service| service.id)
    }
}

impl SharedCounts {
    pub(super) fn take_turn(&self) -> usize {
        self.turns.fetch_add(1, Ordering::Relaxed)
    }

    pub(super) fn open(&self) -> usize {
        self.open.load(Ordering::Relaxed)
    }

    /// Counts one more open connection, unless the service has as many as it may have.
    pub(super) fn add_connection(&self, limit: Option<usize>) -> bool {
        let Some(limit) = limit else {
            self.open.fetch_add(1, Ordering::Relaxed);
            return true;
        };
        let next = |open| (open < limit).then_some(open + 1);
        self.open
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, next)
            .is_ok()
    }

    pub(super) fn remove_connection(&self) {
        self.open.fetch_sub(1, Ordering::Relaxed);
    }
}
