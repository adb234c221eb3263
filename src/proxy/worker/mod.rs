//! One worker: a thread with an event loop, its listeners and its connections.

mod accept;
mod closed;
pub(crate) mod handover;
pub(crate) mod inbox;
pub(crate) mod scan;
mod spin;
mod timers;

use std::collections::VecDeque;
use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, TryLockError, mpsc};
use std::time::Duration;

use mio::{Events, Poll};
use socket2::Socket;

use self::inbox::{WorkerInbox, is_closed};
use self::scan::Scan;
use self::spin::{LoopStats, Spin};
use self::timers::Timers;
use crate::clients::arrivals::ArrivalCount;
use crate::context::WorkerContext;
use crate::context::admission::Admission;
use crate::model::clock::now;
use crate::model::plan::ServiceIndex;
use crate::model::record::CloseReason;
use crate::model::ticket::Places;
use crate::socket::listener::Listener;
use crate::socket::token::EventSource;
use crate::tcp::connection::Connection;
use crate::tcp::relay::Outcome;
use crate::tcp::table::ConnectionTable;
use crate::udp::table::Sessions;
use chinthe_model::{BackendId, Time};

pub(crate) struct Worker {
    poll: Poll,
    /// The worker only tries to lock it, and only after it was woken.
    inbox: Arc<Mutex<WorkerInbox>>,
    /// The places for this worker's waiting clients.
    admissions: mpsc::Receiver<Admission>,
    /// Ordered by their numbers.
    listeners: Vec<Listener>,
    /// False if no listener is ready. That saves the search through a range of ports.
    has_ready_listener: bool,
    next_listener: usize,
    connections: ConnectionTable,
    timers: Timers,
    /// `None` until the first datagram of a UDP service.
    sessions: Option<Box<Sessions>>,
    /// The slots of the sessions that have an event in this loop. Their answers leave together.
    readable_sessions: Vec<usize>,
    /// Slots of connections that can continue immediately. Bulk transfers run only from here.
    run_queue: VecDeque<usize>,
    /// Each one advances when the worker reads its inbox.
    scans: Vec<Scan>,
    closed_by_pools: closed::ClosedByPools,
    context: WorkerContext,
    /// Set while file descriptors or memory are exhausted.
    accept_paused_until: Option<Time>,
    /// Set when the worker stops. It then cuts the connections that are still open.
    stop_at: Option<Time>,
    spin: Spin,
}

impl Worker {
    pub(crate) fn new(
        poll: Poll,
        context: WorkerContext,
        inbox: Arc<Mutex<WorkerInbox>>,
        admissions: mpsc::Receiver<Admission>,
        listeners: Vec<(ServiceIndex, Socket)>,
    ) -> io::Result<Self> {
        let usual_share = context.limits.max_connections / context.limits.workers.len();
        let mut worker = Self {
            poll,
            inbox,
            admissions,
            listeners: Vec::with_capacity(listeners.len()),
            has_ready_listener: false,
            next_listener: 0,
            connections: ConnectionTable::new(usual_share),
            timers: Timers::new(),
            sessions: None,
            readable_sessions: Vec::new(),
            run_queue: VecDeque::new(),
            scans: Vec::new(),
            closed_by_pools: closed::ClosedByPools::default(),
            context,
            accept_paused_until: None,
            stop_at: None,
            spin: Spin::default(),
        };
        for (service, socket) in listeners {
            worker.add_listener(service, socket)?;
        }
        Ok(worker)
    }

    /// The event loop. Returns after the worker was stopped and all connections are closed.
    pub(crate) fn run(mut self) {
        let mut events = Events::with_capacity(EVENTS_PER_LOOP);
        loop {
            match self.wait(&mut events) {
                Ok(()) => {}
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => {
                    // The loop count then stands still, which the driver notices.
                    tracing::error!(%error, "a proxy worker failed to wait for events and has stopped");
                    return;
                }
            }
            self.context.now = now();
            self.context.shared.loops.add(1);
            // Without an event the worker has slept for MAX_SLEEP. It then reads the inbox in case
            // a wake-up was lost.
            let mut inbox_changed = events.is_empty();
            for event in &events {
                match EventSource::of(event.token()) {
                    EventSource::Inbox => inbox_changed = true,
                    EventSource::Listener(number) => {
                        if let Ok(index) = self
                            .listeners
                            .binary_search_by_key(&number, |listener| listener.number)
                        {
                            self.listeners[index].is_ready = true;
                            self.has_ready_listener = true;
                        }
                    }
                    EventSource::Session(slot) => self.readable_sessions.push(slot),
                    EventSource::Connection { slot, tag } => {
                        if let Some(connection) = self.connections.get_mut(slot)
                            && connection.record_event(tag, event)
                        {
                            if connection.is_bulk() {
                                self.apply(slot, Outcome::Continue);
                            } else {
                                self.advance(slot);
                            }
                        }
                    }
                }
            }
            if let Some(sessions) = &mut self.sessions {
                let slots = self.readable_sessions.drain(..);
                sessions.relay_answers(slots, &self.listeners, &self.context);
            }
            if inbox_changed {
                self.read_inbox();
                self.admit_clients();
            }
            if !self.run_queue.is_empty() {
                self.advance_run_queue();
            }
            self.check_timeouts();
            if let Some(sessions) = &mut self.sessions {
                sessions.check_timeouts(&mut self.context);
            }
            if std::mem::take(&mut self.context.retry_waiting) {
                self.retry_waiting_clients();
            }
            if self.has_ready_listener {
                self.accept_clients();
            }
            self.context.serve_accept_queue();
            if self.has_stopped() {
                return;
            }
        }
    }

    /// Waits for events: first in a busy loop if that is likely to be short, then asleep.
    fn wait(&mut self, events: &mut Events) -> io::Result<()> {
        let timeout = self.sleep_timeout();
        if timeout.is_zero() {
            return self.poll.poll(events, Some(timeout));
        }
        let stats = LoopStats {
            events: events.iter().count(),
            connections: self.connections.len(),
            was_spliced: std::mem::take(&mut self.context.buffers.was_spliced),
        };
        let spin = self.spin.duration(stats);
        if !spin.is_zero() {
            let end = now() + spin.min(timeout);
            while now() < end {
                self.poll.poll(events, Some(Duration::ZERO))?;
                if !events.is_empty() {
                    self.spin.record_success();
                    return Ok(());
                }
            }
            self.spin.record_failure();
        }
        self.spin.record_sleep();
        self.poll.poll(events, Some(timeout))
    }

    /// Time until the worker has something to do without an event.
    fn sleep_timeout(&self) -> Duration {
        if !self.run_queue.is_empty() {
            return Duration::ZERO;
        }
        if self.has_ready_listener
            && self
                .listeners
                .iter()
                .any(|listener| self.can_accept(listener))
        {
            return Duration::ZERO;
        }
        let now = self.context.now;
        let mut until = now + MAX_SLEEP;
        let mut limit_to = |at: Option<Time>| until = at.map_or(until, |at| at.min(until));
        limit_to(self.timers.next());
        limit_to(self.accept_paused_until);
        limit_to(self.stop_at);
        limit_to(
            self.sessions
                .as_ref()
                .and_then(|sessions| sessions.next_timeout(&self.context)),
        );
        until.since(now)
    }

    fn read_inbox(&mut self) {
        let mut inbox = match self.inbox.try_lock() {
            Ok(inbox) => inbox,
            Err(TryLockError::Poisoned(poisoned)) => poisoned.into_inner(),
            // The thread that holds the lock will wake this worker afterwards.
            Err(TryLockError::WouldBlock) => return,
        };
        self.stop_at = inbox.stop_at;
        let pools = inbox.pools.take();
        let has_other_shares = std::mem::take(&mut inbox.has_other_shares);
        let plan = inbox.plan.take();
        let opened = std::mem::take(&mut inbox.opened);
        let closed = std::mem::take(&mut inbox.closed);
        let abandoned = std::mem::take(&mut inbox.abandoned);
        let counts = std::mem::take(&mut inbox.counts);
        let close_all_listeners = inbox.close_all_listeners || self.stop_at.is_some();
        let calls = std::mem::take(&mut inbox.calls);
        let copy_listeners_to = inbox.copy_listeners_to.take();
        let orders = inbox.orders.take();
        self.scans.extend(inbox.scans.drain(..).map(Scan::from));
        drop(inbox);
        if let Some(orders) = orders {
            self.context.orders = orders;
        }
        // Before the new pools apply, so that a blocked client that waits gets no backend.
        self.advance_scans();
        if !closed.is_empty() {
            // Before the new pools apply, so that the last clients of a removed service still get a
            // backend.
            self.close_listeners(|listener| is_closed(&closed, listener.service, &listener.socket));
        }
        if let Some(pools) = pools {
            let has_other_endpoints = pools.has_other_endpoints(&self.context.pools);
            self.context.set_pools(pools);
            if has_other_endpoints || self.context.has_waiting_clients() {
                self.follow_pools();
            }
            // Clients that wait for a verdict have arrived before those in the run_queue.
            self.retry_waiting_clients();
            self.context.serve_backend_queues();
            if let Some(sessions) = &mut self.sessions {
                sessions.follow_pools(&self.context);
            }
        }
        if let Some(plan) = plan {
            self.context.set_plan(plan);
            self.update_routes();
            for (service, socket) in opened {
                if let Err(error) = self.add_listener(service, socket) {
                    tracing::error!(%error, "a proxy worker could not register a listener");
                }
            }
            for slot in 0..self.connections.slots() {
                if let Some(connection) = self.connections.get_mut(slot) {
                    connection.take_missing_permit(&self.context);
                }
                // Shorter timeouts may already have expired.
                self.apply(slot, Outcome::Wait);
            }
        }
        if has_other_shares {
            self.context.serve_backend_queues();
            if let Some(sessions) = &mut self.sessions {
                sessions.follow_shares(&self.context);
            }
        }
        for (service, addresses, count) in abandoned {
            if let Some(sessions) = &mut self.sessions {
                sessions.end_all(CloseReason::Cut, &self.context, |session| {
                    service.is_none_or(|service| service == session.service)
                        && addresses.contains(&session.client.frontend.ip())
                });
            }
            let is_selected = |connection: &Connection| {
                service.is_none_or(|service| service == connection.service)
                    && connection.is_to(&addresses)
            };
            // Nothing else sets it.
            let _ = count.set(self.cut_connections(is_selected));
        }
        for (addresses, count) in counts {
            let connections = self
                .connections
                .iter()
                .filter(|connection| connection.is_to(&addresses))
                .count();
            let sessions = self
                .sessions
                .iter()
                .flat_map(|sessions| sessions.iter())
                .filter(|session| {
                    session.lacks_answer()
                        && session.is_recent(self.context.now)
                        && addresses.contains(&session.client.frontend.ip())
                });
            // Nothing else sets it.
            let _ = count.set((connections + sessions.count()) as u64);
        }
        if let Some(recipient) = copy_listeners_to {
            // Fails if the recipient has given up.
            let _ = self
                .listeners
                .iter()
                .try_for_each(|listener| recipient.send(listener.socket.try_clone()));
        }
        for call in calls {
            call(self);
        }
        if close_all_listeners {
            self.close_listeners(|_| true);
        }
    }

    /// Takes a step of each scan. The worker wakes itself for the next one, so that its loop needs no
    /// check for scans.
    #[inline(never)]
    fn advance_scans(&mut self) {
        let mut scans = std::mem::take(&mut self.scans);
        scans.retain_mut(|scan| {
            let sessions = self.sessions.as_deref_mut();
            let step = scan.step(&self.connections, sessions, &mut self.context);
            for (slot, end) in step.ordered_ends {
                self.apply(slot, Outcome::Close(end));
            }
            step.has_more
        });
        if !scans.is_empty() {
            self.context.wake_self();
        }
        self.scans = scans;
    }

    fn advance(&mut self, slot: usize) {
        if let Some(connection) = self.connections.get_mut(slot) {
            let outcome = connection.advance(slot, &mut self.context);
            self.apply(slot, outcome);
        }
    }

    /// Gives the first connections of the queue a turn, for as long as the events of this loop have
    /// taken. So bulk transfers and small requests share a busy worker, and a request waits for one
    /// turn of a transfer instead of one of each.
    #[inline(never)]
    fn advance_run_queue(&mut self) {
        let began = now();
        let end = began + began.since(self.context.now).max(SHORTEST_SLICE);
        for _ in 0..self.run_queue.len() {
            if let Some(slot) = self.run_queue.pop_front() {
                self.advance_runnable(slot);
            }
            if now() >= end {
                break;
            }
        }
    }

    fn advance_runnable(&mut self, slot: usize) {
        // The slot may have a new connection by now.
        if let Some(connection) = self.connections.get_mut(slot)
            && connection.is_runnable
        {
            connection.is_runnable = false;
            self.advance(slot);
        }
    }

    fn check_timeouts(&mut self) {
        while let Some(slot) = self.timers.take_expired(self.context.now) {
            if let Some(connection) = self.connections.get_mut(slot) {
                let outcome = connection.check_timeouts(slot, &mut self.context);
                self.apply(slot, outcome);
            }
        }
    }

    /// Gives the waiting clients the places that are reserved for them.
    #[cold]
    fn admit_clients(&mut self) {
        // Places that arrive during this call wait for the next loop, so they can't starve the
        // open connections.
        let admissions: Vec<Admission> = self.admissions.try_iter().collect();
        for admission in admissions {
            let (Admission::Accept(ticket, _) | Admission::Backend(ticket, ..)) = admission;
            let slot = ticket.slot;
            let waiting = self
                .connections
                .get_mut(slot)
                .filter(|connection| connection.has_ticket(ticket));
            match (admission, waiting) {
                (Admission::Accept(_, Places::Service(_)), Some(connection)) => {
                    let outcome = connection.enter_service(slot, &mut self.context);
                    self.apply(slot, outcome);
                }
                (Admission::Accept(_, places @ Places::Service(_)), None) => {
                    self.context.remove_client(places);
                }
                // The ticket's slot is the number of a listener.
                (Admission::Accept(_, places), _) => self.accept_queued_client(places, slot),
                (Admission::Backend(_, _, place), Some(connection)) => {
                    let outcome = connection.take_place(place, slot, &mut self.context);
                    self.apply(slot, outcome);
                }
                (Admission::Backend(_, service, place), None) => {
                    drop(place);
                    self.context.serve_backend_queue(service);
                }
            }
        }
    }

    /// Starts the next attempt of each client that waits for a verdict, in the order of arrival.
    #[cold]
    fn retry_waiting_clients(&mut self) {
        if !std::mem::take(&mut self.context.has_retrying_clients) {
            return;
        }
        let waiting = (0..self.connections.slots()).filter_map(|slot| {
            let connection = self.connections.get(slot)?;
            connection
                .awaits_verdict()
                .then(|| (connection.accepted_at(), slot))
        });
        let mut waiting: Vec<(Time, usize)> = waiting.collect();
        waiting.sort_unstable();
        for (_, slot) in waiting {
            if let Some(connection) = self.connections.get_mut(slot) {
                let outcome = connection.connect_again(slot, &mut self.context);
                self.apply(slot, outcome);
            }
        }
    }

    /// Acts on the outcome of a connection's turn and makes sure that its timer expires by its
    /// deadline.
    fn apply(&mut self, slot: usize, outcome: Outcome) {
        let Some(connection) = self.connections.get_mut(slot) else {
            return;
        };
        match outcome {
            Outcome::Wait | Outcome::Continue => {
                if let Some(deadline) = connection.deadline(&self.context) {
                    self.timers.set(slot, deadline);
                }
                if outcome == Outcome::Continue && !connection.is_runnable {
                    connection.is_runnable = true;
                    self.run_queue.push_back(slot);
                }
            }
            Outcome::Close(end) => {
                self.timers.remove(slot);
                if let Some(connection) = self.connections.remove(slot) {
                    connection.close(end, &mut self.context);
                }
            }
        }
    }

    /// Whether the worker is stopping and has no connections. Cuts them when the time is up.
    fn has_stopped(&mut self) -> bool {
        let Some(stop_at) = self.stop_at else {
            return false;
        };
        if self.context.now >= stop_at {
            self.cut_connections(|_| true);
        }
        self.connections.len() == 0
    }

    /// Applies new pools to the open connections.
    fn follow_pools(&mut self) {
        for slot in 0..self.connections.slots() {
            if let Some(connection) = self.connections.get_mut(slot) {
                let outcome = connection.follow_pools(slot, &mut self.context);
                if let Outcome::Close(CloseReason::BackendDown | CloseReason::BackendReturned) =
                    outcome
                {
                    self.closed_by_pools
                        .add(connection.service, self.context.now);
                }
                self.apply(slot, outcome);
            }
        }
    }

    /// See [`Proxy::count_closed_by_pool`](crate::Proxy::count_closed_by_pool).
    pub(crate) fn take_closed_by_pool(&mut self, service: crate::model::plan::ServiceIndex) -> u64 {
        // The connections that an upgrade has brought may not have seen the pools.
        self.follow_pools();
        self.closed_by_pools.take(service, self.context.now)
    }

    /// See [`Proxy::probe_connections`](crate::Proxy::probe_connections).
    pub(crate) fn probe_connections(&mut self, backend: Option<BackendId>, except: &[IpAddr]) {
        self.context.probes_end_at = self.context.now + PROBE_TIME;
        for slot in 0..self.connections.slots() {
            if let Some(connection) = self.connections.get_mut(slot) {
                connection.begin_probes(backend, except, &self.context);
                self.apply(slot, Outcome::Wait);
            }
        }
    }

    /// See [`Proxy::count_arrivals`](crate::Proxy::count_arrivals).
    pub(crate) fn arrivals(&self) -> Vec<ArrivalCount> {
        self.context.arrivals.counts(self.context.now)
    }

    /// Returns how many connections were selected.
    fn cut_connections(&mut self, is_selected: impl Fn(&Connection) -> bool) -> u64 {
        let mut count = 0;
        for slot in 0..self.connections.slots() {
            if self
                .connections
                .get_mut(slot)
                .is_some_and(|connection| is_selected(connection))
            {
                self.context.shared.cut.add(1);
                self.apply(slot, Outcome::Close(CloseReason::Cut));
                count += 1;
            }
        }
        count
    }
}

/// Long enough for three probes, because the first ones can be lost just after a network repair.
const PROBE_TIME: Duration = Duration::from_millis(3500);

/// The run queue gets at least this time in each loop, so that short turns share one `epoll_wait`.
const SHORTEST_SLICE: Duration = Duration::from_micros(200);

const EVENTS_PER_LOOP: usize = 1024;

/// A worker wakes up at least this often. Its loop count then shows that it is not stuck.
const MAX_SLEEP: Duration = Duration::from_secs(1);
