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
//! The worker that frees a place takes it for the client that has waited longest, and sends it to
//! that client's worker. So no worker polls, and no new client gets in between.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, mpsc};

use mio::Waker;

use super::WorkerContext;
use super::service_table::SharedService;
use crate::balance::pools::Demand;
use crate::limits::load::{BackendPermit, Load};
use crate::limits::queue::Queue;
use crate::model::plan::ServiceIndex;
use crate::model::ticket::Ticket;
use chinthe_core::{PoolTarget, Time};

/// The limits of the node, which all workers share.
#[derive(Debug, Default)]
pub(crate) struct NodeLimits {
    /// The limit of TCP connections and UDP sessions together.
    pub(crate) max_connections: usize,
    pub(crate) connections: Load,
    pub(crate) max_sessions: usize,
    pub(crate) sessions: Load,
    pub(crate) accept_queue: Queue<ServiceIndex>,
    /// Where each worker gets the places for its waiting clients.
    pub(crate) workers: Vec<(mpsc::Sender<Admission>, Arc<Waker>)>,
}

/// A place that is reserved for a waiting client. If the client has left meanwhile, its worker
/// has to pass the place on.
#[derive(Debug)]
pub(crate) struct Admission {
    pub(crate) service: ServiceIndex,
    pub(crate) ticket: Ticket,
    /// `None` for a client in the accept queue.
    pub(crate) backend: Option<BackendPlace>,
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
        let has_place = self.service(service).unaccepted.open() == 0 && self.take_place(service);
        if !has_place {
            // The failed attempt may have hidden a place from another worker for a moment.
            self.is_accept_queue_due.set(true);
        }
        has_place
    }

    #[inline]
    fn take_place(&self, service: ServiceIndex) -> bool {
        let connections = &self.service(service).connections;
        if !connections.add_one_below(self.limit_of(service)) {
            return false;
        }
        let has_place = self
            .limits
            .connections
            .add_one_below(self.limits.max_connections);
        if !has_place {
            connections.remove_one();
        }
        has_place
    }

    /// Undoes [`add_connection`](Self::add_connection).
    pub(crate) fn remove_connection(&self, service: ServiceIndex) {
        let service = self.service(service);
        service.connections.remove_one();
        let was_node_full = self.limits.connections.remove_one() >= self.limits.max_connections;
        if was_node_full || service.unaccepted.open() > 0 {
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

    /// Queues one more client of the listener with this number.
    pub(crate) fn join_accept_queue(&mut self, service: ServiceIndex, listener: usize) -> Ticket {
        let tag = self.next_tag();
        let ticket = self.ticket(self.now, tag, listener);
        self.service(service).unaccepted.add_one();
        self.limits.accept_queue.join(ticket, service);
        self.is_accept_queue_due.set(true);
        ticket
    }

    pub(crate) fn leave_accept_queue(&self, service: ServiceIndex, ticket: Ticket) {
        if self.limits.accept_queue.leave(ticket, &service) {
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
        let served = self.limits.accept_queue.serve(|&service| {
            // Another worker may have a newer plan. This one serves the queue again when it has that.
            let shared = self.plan.shared.get(service.position())?;
            self.take_place(service).then(|| {
                shared.unaccepted.remove_one();
                service
            })
        });
        for (ticket, service) in served {
            self.send(Admission {
                service,
                ticket,
                backend: None,
            });
        }
    }

    /// Counts a new UDP client that has found all backends full, so that this node asks for more places.
    pub(crate) fn count_unplaced(&self, service: ServiceIndex) {
        self.service(service).unplaced.fetch_add(1, Relaxed);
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

    #[cold]
    fn admit_to_backends(&self, service: ServiceIndex) {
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
            self.send(Admission {
                service,
                ticket,
                backend: Some(place),
            });
        }
    }

    fn send(&self, admission: Admission) {
        let (sender, waker) = &self.limits.workers[admission.ticket.worker];
        // Both fail only if that worker has stopped.
        let _ = sender.send(admission);
        let _ = waker.wake();
    }
}
