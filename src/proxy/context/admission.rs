//! How clients get their places within the limits of connections, whichever worker has them.
//!
//! | limit | a client waits in | which is bounded by |
//! |---|---|---|
//! | of the node, of a service | the node's accept queue | `proxy.backlog` |
//! | of a backend | its service's backend queue | the limits of node and service |
//!
//! A client in the accept queue is still in the kernel's queue of its listener, so it needs no
//! file descriptor, and a new daemon inherits it. Each worker has listeners of its own, and the
//! tickets give their clients one order.
//!
//! If the server name chooses the service, a client takes its two places one after the other. It
//! waits for the second one in the same queue, but with an accepted socket.
//!
//! The worker that frees a place takes it for the client that has waited longest, and sends it to
//! that client's worker. So no worker polls, and no new client gets in between.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, mpsc};

use mio::Waker;

use super::WorkerContext;
use super::service_table::SharedService;
use crate::balance::pools::Demand;
use crate::limits::load::{BackendPermit, Load};
use crate::limits::queue::Queue;
use crate::model::plan::ServiceIndex;
use crate::model::ticket::{Places, Ticket};
use chinthe_model::{PoolTarget, Time};

/// The limits of the node, which all workers share.
#[derive(Debug, Default)]
pub(crate) struct NodeLimits {
    /// The limit of TCP connections and UDP sessions together.
    pub(crate) max_connections: usize,
    pub(crate) connections: Load,
    pub(crate) max_sessions: usize,
    pub(crate) sessions: Load,
    pub(crate) accept_queue: Queue<Places>,
    /// The accepted clients whose server name is not known yet.
    pub(crate) undecided: Load,
    /// The accepted clients in the accept queue.
    pub(crate) awaiting_place: Load,
    /// No client is admitted, because the other daemon of an upgrade has a part of the connections.
    pub(crate) is_paused: AtomicBool,
    /// Where each worker gets the places for its waiting clients.
    pub(crate) workers: Vec<(mpsc::Sender<Admission>, Arc<Waker>)>,
}

impl NodeLimits {
    /// The limit of `undecided`, and that of `awaiting_place`. So at least half of the node's places
    /// are for clients that are served.
    pub(crate) fn max_unserved(&self) -> usize {
        self.max_connections.div_ceil(4)
    }
}

/// A place that is reserved for a waiting client. If the client has left meanwhile, its worker
/// has to pass the place on.
#[derive(Debug)]
pub(crate) enum Admission {
    /// For a client in the accept queue.
    Accept(Ticket, Places),
    Backend(Ticket, ServiceIndex, BackendPlace),
}

#[derive(Debug)]
pub(crate) struct BackendPlace {
    pub(crate) target: PoolTarget,
    pub(crate) permit: BackendPermit,
    /// The version of the pools from which the target was chosen.
    pub(crate) pools_version: u64,
}

impl WorkerContext {
    fn service(&self, service: ServiceIndex) -> &SharedService {
        &self.plan.shared[service.position()]
    }

    fn limit_of(&self, service: ServiceIndex) -> usize {
        self.plan.services[service.position()]
            .max_connections
            .unwrap_or(usize::MAX)
    }

    /// The open connections of a service, and those of all services.
    pub(crate) fn open_connections(&self, service: ServiceIndex) -> (usize, usize) {
        (
            self.service(service).connections.open(),
            self.limits.connections.open(),
        )
    }

    pub(crate) fn is_service_full(&self, service: ServiceIndex) -> bool {
        self.service(service).connections.open() >= self.limit_of(service)
    }

    /// Counts the connection of a new client. False if the service or the node is at its limit, or
    /// if other clients of the service wait to be accepted.
    pub(crate) fn add_connection(&self, service: ServiceIndex) -> bool {
        self.add_client(Places::NodeAndService(service))
    }

    /// Like [`add_connection`](Self::add_connection), at any of the two limits.
    #[inline]
    pub(crate) fn add_client(&self, places: Places) -> bool {
        let is_first = places
            .service()
            .is_none_or(|service| self.service(service).unaccepted.open() == 0);
        let has_place = is_first && self.take_places(places);
        if !has_place {
            // The failed attempt may have hidden a place from another worker for a moment.
            self.is_accept_queue_due.set(true);
        }
        has_place
    }

    #[inline]
    fn take_places(&self, places: Places) -> bool {
        let of_service = places
            .service()
            .map(|service| (&self.service(service).connections, self.limit_of(service)));
        if of_service.is_some_and(|(connections, limit)| !connections.add_one_below(limit)) {
            return false;
        }
        let has_place = !places.has_node()
            || self
                .limits
                .connections
                .add_one_below(self.limits.max_connections);
        if !has_place && let Some((connections, _)) = of_service {
            connections.remove_one();
        }
        has_place
    }

    /// Counts a connection or a session of the old daemon as open, also above the limits.
    pub(crate) fn add_moved_connection(&self, service: ServiceIndex) {
        self.service(service).connections.add_one();
        self.limits.connections.add_one();
        self.counters(service).active.add(1);
    }

    /// See [`NodeLimits::is_paused`].
    pub(crate) fn is_paused(&self) -> bool {
        self.limits.is_paused.load(Relaxed)
    }

    /// Undoes [`add_connection`](Self::add_connection).
    pub(crate) fn remove_connection(&self, service: ServiceIndex) {
        self.remove_client(Places::NodeAndService(service));
    }

    /// Undoes [`add_client`](Self::add_client).
    #[inline]
    pub(crate) fn remove_client(&self, places: Places) {
        let has_queue = places.service().is_some_and(|service| {
            let service = self.service(service);
            service.connections.remove_one();
            service.unaccepted.open() > 0
        });
        let was_node_full = places.has_node()
            && self.limits.connections.remove_one() >= self.limits.max_connections;
        if was_node_full || has_queue {
            self.is_accept_queue_due.set(true);
        }
    }

    /// The ticket of a client of this worker.
    pub(crate) fn ticket(&self, arrived_at: Time, tag: u32, slot: usize) -> Ticket {
        Ticket {
            arrived_at,
            worker: self.number,
            tag,
            slot,
        }
    }

    pub(crate) fn join_accept_queue(&self, places: Places, ticket: Ticket) {
        if let Some(service) = places.service() {
            self.service(service).unaccepted.add_one();
        }
        self.limits.accept_queue.join(ticket, places);
        self.is_accept_queue_due.set(true);
    }

    pub(crate) fn leave_accept_queue(&self, places: Places, ticket: Ticket) {
        if self.limits.accept_queue.leave(ticket, &places)
            && let Some(service) = places.service()
        {
            self.service(service).unaccepted.remove_one();
        }
    }

    /// Passes the free places of node and services to waiting clients. This is not part of
    /// [`remove_connection`](Self::remove_connection), because a new UDP session takes the place of
    /// the one that it evicts.
    #[inline]
    pub(crate) fn serve_accept_queue(&self) {
        if self.is_accept_queue_due.get() {
            self.admit_to_services();
        }
    }

    #[cold]
    fn admit_to_services(&self) {
        self.is_accept_queue_due.set(false);
        if self.is_paused() {
            return;
        }
        let served = self.limits.accept_queue.serve(|&places| {
            // Another worker may have a newer plan. This one serves the queue again when it has that.
            let shared = match places.service() {
                Some(service) => Some(self.plan.shared.get(service.position())?),
                None => None,
            };
            self.take_places(places).then(|| {
                if let Some(shared) = shared {
                    shared.unaccepted.remove_one();
                }
                places
            })
        });
        for (ticket, places) in served {
            self.send(ticket.worker, Admission::Accept(ticket, places));
        }
    }

    /// Counts a new UDP client that has found all backends full, so that this node asks for more places.
    pub(crate) fn count_unplaced(&self, service: ServiceIndex) {
        self.service(service).unplaced.fetch_add(1, Relaxed);
        self.record_unplaced(service, self.now);
    }

    /// Lets the wait of a client that has got no place count until the next one gets a place.
    pub(crate) fn record_unplaced(&self, service: ServiceIndex, arrived_at: Time) {
        self.service(service).first_unplaced.record(arrived_at);
    }

    /// Records that a client has got a place at `target`.
    #[inline]
    pub(crate) fn record_placed(&self, service: ServiceIndex, target: &PoolTarget) {
        if target.max_connections.is_some() {
            self.service(service).first_unplaced.clear();
        }
    }

    pub(crate) fn backend_queue(&self, service: ServiceIndex) -> &Queue<Demand> {
        &self.service(service).backend_queue
    }

    /// Passes the free places at the backends of a service to waiting clients.
    #[inline]
    pub(crate) fn serve_backend_queue(&self, service: ServiceIndex) {
        if !self.backend_queue(service).is_empty() {
            self.admit_to_backends(service);
        }
    }

    /// Serves the backend queues of all services, after the pools have changed.
    pub(crate) fn serve_backend_queues(&self) {
        for position in 0..self.plan.shared.len() {
            self.serve_backend_queue(ServiceIndex::at(position));
        }
    }

    /// Serves the queues of node, services and backends, after a pause.
    pub(crate) fn serve_all_queues(&self) {
        self.serve_backend_queues();
        self.is_accept_queue_due.set(true);
    }

    #[cold]
    fn admit_to_backends(&self, service: ServiceIndex) {
        if self.is_paused() {
            return;
        }
        let turns = &self.service(service).turns;
        let served = self.backend_queue(service).serve(|demand| {
            let (target, permit) = self.pools.take_for(service, demand, turns.load(Relaxed))?;
            turns.fetch_add(1, Relaxed);
            Some(BackendPlace {
                target,
                permit,
                pools_version: self.pools.version,
            })
        });
        for (ticket, place) in served {
            self.send(ticket.worker, Admission::Backend(ticket, service, place));
        }
    }

    /// Lets this worker read its inbox in the next loop.
    pub(crate) fn wake_self(&self) {
        // The worker also reads its inbox once per second.
        let _ = self.limits.workers[self.number].1.wake();
    }

    fn send(&self, worker: usize, admission: Admission) {
        let (sender, waker) = &self.limits.workers[worker];
        // Both fail only if that worker has stopped.
        let _ = sender.send(admission);
        let _ = waker.wake();
    }
}
