//! The listeners of a worker, and how it accepts their clients.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::os::fd::AsRawFd;
use std::time::Duration;

use mio::Interest;
use mio::unix::SourceFd;
use rustix::io::Errno;
use rustix::net::SocketFlags;
use socket2::{Socket, Type};

use super::Worker;
use crate::model::plan::ServiceIndex;
use crate::model::report::{ProxyReport, ReportLimiter};
use crate::model::source::Source;
use crate::model::ticket::Places;
use crate::socket::listener::{Listener, ListenerId};
use crate::socket::token::EventSource;
use crate::tcp::connection::Connection;
use crate::tcp::relay::Outcome;

/// Clients accepted from one listener before the connections get their turn.
const ACCEPTS_PER_TURN: usize = 64;

/// How many connections `report_full` looks at. The address of each costs a system call.
const SAMPLED_SOURCES: usize = 256;

/// Time for connections to end and release file descriptors or memory.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Enough to empty the queue of a listener that is being closed.
const FINAL_ACCEPT_ITERATIONS: usize = 64;

impl Worker {
    pub(super) fn add_listener(&mut self, service: ServiceIndex, socket: Socket) -> io::Result<()> {
        let number = self.next_listener;
        let token = EventSource::Listener(number).token();
        self.poll.registry().register(
            &mut SourceFd(&socket.as_raw_fd()),
            token,
            Interest::READABLE,
        )?;
        self.next_listener += 1;
        let address = socket
            .local_addr()?
            .as_socket()
            .ok_or(io::ErrorKind::InvalidInput)?;
        let is_udp = socket.r#type()? == Type::DGRAM;
        self.listeners.push(Listener {
            id: ListenerId::of(&socket)?,
            number,
            service,
            socket,
            address,
            routes: self.context.routes_at(address).filter(|_| !is_udp),
            udp_port: is_udp.then_some(address.port()),
            is_ready: false,
            has_backlog: false,
            tickets: VecDeque::new(),
            full_reports: ReportLimiter::default(),
        });
        Ok(())
    }

    /// Gives the listeners the routes of a new plan.
    pub(super) fn update_routes(&mut self) {
        for index in 0..self.listeners.len() {
            let listener = &mut self.listeners[index];
            let before = listener.places();
            listener.routes = self
                .context
                .routes_at(listener.address)
                .filter(|_| listener.udp_port.is_none());
            if listener.places() != before {
                // The waiting clients need other places now, and get new tickets.
                for ticket in listener.tickets.drain(..) {
                    self.context.leave_accept_queue(before, ticket);
                }
                listener.is_ready = true;
                self.has_ready_listener = true;
                self.update_full(self.listeners[index].service);
            }
        }
    }

    /// Accepts the clients that wait at the selected listeners, then removes and returns these
    /// listeners. Closing the last copy of a listener resets the clients in its queue.
    pub(super) fn close_listeners(
        &mut self,
        is_selected: impl Fn(&Listener) -> bool,
    ) -> Vec<Listener> {
        for listener in self
            .listeners
            .iter_mut()
            .filter(|listener| is_selected(listener))
        {
            // A datagram would get no answer here. A new daemon with the same socket reads it
            // instead.
            listener.is_ready = listener.udp_port.is_none();
        }
        for _ in 0..FINAL_ACCEPT_ITERATIONS {
            if !self
                .listeners
                .iter()
                .any(|listener| is_selected(listener) && self.can_accept(listener))
            {
                break;
            }
            self.accept_clients();
        }
        let closed: Vec<Listener> = self
            .listeners
            .extract_if(.., |listener| is_selected(listener))
            .collect();
        for listener in &closed {
            for ticket in &listener.tickets {
                self.context.leave_accept_queue(listener.places(), *ticket);
            }
            self.update_full(listener.service);
            // Otherwise the events continue while a new daemon has a copy of the socket.
            let _ = self
                .poll
                .registry()
                .deregister(&mut SourceFd(&listener.socket.as_raw_fd()));
        }
        if let Some(sessions) = &mut self.sessions {
            sessions.follow_listeners(&self.listeners, &self.context);
        }
        closed
    }

    pub(super) fn can_accept(&self, listener: &Listener) -> bool {
        let is_paused = self
            .accept_paused_until
            .is_some_and(|until| until > self.context.now);
        listener.is_ready
            && (listener.udp_port.is_some() || !is_paused)
            && !self.context.is_paused()
    }

    /// Accepts up to [`ACCEPTS_PER_TURN`] clients from each listener.
    pub(super) fn accept_clients(&mut self) {
        if self.context.out_of_resources {
            self.context.out_of_resources = false;
            self.pause_accepting();
        }
        if self
            .accept_paused_until
            .is_some_and(|until| until <= self.context.now)
        {
            self.accept_paused_until = None;
        }
        if self.context.is_paused() {
            return;
        }
        // Waiting clients get the places that this loop has freed before new clients do.
        self.context.serve_accept_queue();
        self.has_ready_listener = false;
        for index in 0..self.listeners.len() {
            if !self.listeners[index].is_ready {
                continue;
            }
            if let Some(port) = self.listeners[index].udp_port {
                let sessions = self.sessions.get_or_insert_default();
                sessions.receive_datagrams(&mut self.listeners[index], port, &mut self.context);
                self.has_ready_listener |= self.listeners[index].is_ready;
                continue;
            }
            let has_waited = self.listeners[index].has_backlog;
            for _ in 0..ACCEPTS_PER_TURN {
                if self.accept_paused_until.is_some() || !self.listeners[index].is_ready {
                    break;
                }
                let listener = &self.listeners[index];
                // The connection is counted before the accept, because the other workers share the limits.
                if listener.tickets.is_empty() && self.context.add_client(listener.places()) {
                    self.accept_client(index, has_waited);
                } else {
                    self.queue_clients(index);
                }
            }
            self.listeners[index].has_backlog = self.listeners[index].is_ready;
            self.has_ready_listener |= self.listeners[index].is_ready;
        }
    }

    /// Gives each new client of a listener a ticket for the accept queue.
    #[cold]
    fn queue_clients(&mut self, index: usize) {
        self.report_full(index);
        let listener = &mut self.listeners[index];
        listener.is_ready = false;
        let had_tickets = !listener.tickets.is_empty();
        for _ in listener.tickets.len()..listener.queue_length() {
            let tag = self.context.next_tag();
            let ticket = self.context.ticket(self.context.now, tag, listener.number);
            self.context.join_accept_queue(listener.places(), ticket);
            listener.tickets.push_back(ticket);
        }
        if !had_tickets && !listener.tickets.is_empty() {
            self.context.counters(listener.service).set_full(true);
            self.context.shared.accept_pauses.add(1);
        }
    }

    /// Accepts the first client of the listener with this number. A place is reserved for it.
    pub(super) fn accept_queued_client(&mut self, places: Places, number: usize) {
        let found = self
            .listeners
            .binary_search_by_key(&number, |listener| listener.number);
        let Some(index) = found
            .ok()
            .filter(|index| self.listeners[*index].places() == places)
        else {
            self.context.remove_client(places);
            return;
        };
        self.listeners[index].tickets.pop_front();
        if self.listeners[index].tickets.is_empty() {
            self.update_full(self.listeners[index].service);
        }
        // If the accept fails, the client is left without a ticket, and no event follows.
        self.listeners[index].is_ready = true;
        self.has_ready_listener = true;
        self.accept_client(index, true);
    }

    /// Publishes whether clients of the service wait at a listener of this worker.
    fn update_full(&self, service: ServiceIndex) {
        let has_tickets =
            |listener: &Listener| listener.service == service && !listener.tickets.is_empty();
        let is_full = self.listeners.iter().any(has_tickets);
        self.context.counters(service).set_full(is_full);
    }

    /// Reports the source of more than half of the connections that fill the service, or else the
    /// node. This worker's connections are the sample.
    fn report_full(&mut self, index: usize) {
        let listener = &mut self.listeners[index];
        if !listener.full_reports.is_due(self.context.now) {
            return;
        }
        let service = listener.service;
        let is_node_full = listener.routes.is_some() || !self.context.is_service_full(service);
        let active = self.context.counters(service).active.get() as usize;
        let count = if is_node_full {
            self.connections.len()
        } else {
            active
        };
        let selected = self
            .connections
            .iter()
            .filter(|connection| is_node_full || connection.service == service);
        let mut sources: HashMap<Source, usize> = HashMap::new();
        for source in selected
            .step_by(count.div_ceil(SAMPLED_SOURCES).max(1))
            .filter_map(Connection::source)
        {
            *sources.entry(source).or_default() += 1;
        }
        let sampled: usize = sources.values().sum();
        // Without a sample the other workers have all connections, and this report would replace
        // theirs.
        if sampled > 0 {
            let main_source = sources
                .into_iter()
                .find(|(_, count)| 2 * count > sampled)
                .map(|(source, _)| source);
            self.context.report(ProxyReport::Full {
                service: self.context.service_id(service),
                main_source,
            });
        }
    }

    /// Accepts a client whose connection is counted already. `has_waited` means that the client may
    /// have been in the queue for long.
    fn accept_client(&mut self, index: usize, has_waited: bool) {
        let listener = &mut self.listeners[index];
        let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
        let service = listener.service;
        let accepted =
            rustix::net::acceptfrom_with(&listener.socket, flags).and_then(|(client, sender)| {
                Ok((
                    client,
                    SocketAddr::try_from(sender.ok_or(Errno::CONNABORTED)?)?,
                ))
            });
        if accepted.is_err() {
            self.context.remove_client(listener.places());
        }
        match accepted {
            Ok((client, sender)) => {
                let slot = self.connections.reserve();
                let client = TcpStream::from(client);
                let (listener, context) = (&self.listeners[index], &mut self.context);
                let is_routed = listener.routes.is_some();
                let connection = if is_routed {
                    Connection::accept_undecided(client, sender, listener, slot, context)
                } else {
                    Connection::accept(client, sender, has_waited, service, slot, context)
                };
                self.connections.fill(slot, connection);
                self.apply(slot, Outcome::Wait);
                if is_routed {
                    self.limit_undecided(slot, sender.ip());
                }
            }
            Err(Errno::AGAIN) => listener.is_ready = false,
            Err(Errno::MFILE | Errno::NFILE | Errno::NOBUFS | Errno::NOMEM) => {
                self.pause_accepting();
            }
            // Errors of this one client's connection, which accept(2) passes on.
            Err(
                Errno::INTR
                | Errno::CONNABORTED
                | Errno::PROTO
                | Errno::PERM
                | Errno::NETDOWN
                | Errno::NETUNREACH
                | Errno::HOSTDOWN
                | Errno::HOSTUNREACH
                | Errno::OPNOTSUPP
                | Errno::NOPROTOOPT
                | Errno::NONET
                | Errno::TIMEDOUT,
            ) => {}
            Err(error) => {
                tracing::warn!(error = %io::Error::from(error), "a client could not be accepted");
                self.pause_accepting();
            }
        }
    }

    /// Follows the arrival of a client without a service in `slot`. If there are too many such
    /// clients, the oldest one ends. A real client sends its hello at once, so silent ones can't keep
    /// it out. A blocked client never displaces another one.
    fn limit_undecided(&mut self, slot: usize, sender: IpAddr) {
        let Some(new) = self.connections.get(slot) else {
            return;
        };
        if let Some(end) = new.refusal_of_any_name(sender, &self.context) {
            self.apply(slot, Outcome::Close(end));
            return;
        }
        let limits = &self.context.limits;
        if limits.undecided.open() <= limits.max_unserved() {
            return;
        }
        let slot = match self.context.undecided.first() {
            Some(oldest) if !new.is_blocked_for_a_name(sender, &self.context) => oldest.slot,
            _ => slot,
        };
        if let Some(connection) = self.connections.get_mut(slot) {
            let outcome = connection.decide_or_give_way(slot, &mut self.context);
            self.apply(slot, outcome);
        }
    }

    fn pause_accepting(&mut self) {
        self.accept_paused_until = Some(self.context.now + ACCEPT_PAUSE);
        self.context.shared.accept_pauses.add(1);
        self.context.shared.shortages.add(1);
    }
}
