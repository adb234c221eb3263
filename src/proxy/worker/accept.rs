//! The listeners of a worker, and how it accepts their clients.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::net::TcpStream;
use std::os::fd::AsRawFd;
use std::time::Duration;

use mio::Interest;
use mio::unix::SourceFd;
use rustix::io::Errno;
use rustix::net::SocketFlags;
use socket2::{Socket, Type};

use super::Worker;
use crate::model::plan::ServiceIndex;
use crate::model::report::{ProxyReport, ReportLimiter, SampleLimiter};
use crate::model::source::Source;
use crate::socket::listener::Listener;
use crate::socket::token::EventSource;
use crate::tcp::connection::Connection;
use crate::tcp::relay::Outcome;
use chinthe_config::Transport;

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
        let port = socket
            .local_addr()?
            .as_socket()
            .map(|address| address.port());
        let udp_port = if socket.r#type()? == Type::DGRAM {
            port
        } else {
            None
        };
        self.listeners.push(Listener {
            number,
            service,
            socket,
            udp_port,
            is_ready: false,
            has_backlog: false,
            tickets: VecDeque::new(),
            full_reports: ReportLimiter::default(),
            samples: SampleLimiter::default(),
        });
        Ok(())
    }

    /// Accepts the clients that wait at the selected listeners, then closes these listeners.
    /// Closing a listener resets the clients in its queue.
    pub(super) fn close_listeners(&mut self, is_selected: impl Fn(&Listener) -> bool) {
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
        for listener in closed {
            for ticket in &listener.tickets {
                self.context.leave_accept_queue(listener.service, *ticket);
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
    }

    /// Leaves all new clients to a new daemon, which has copies of the listeners. UDP listeners
    /// stay open for the backends' answers.
    pub(super) fn pass_listeners_on(&mut self) {
        self.close_listeners(|listener| listener.udp_port.is_none());
        for listener in &mut self.listeners {
            listener.is_ready = false;
            let _ = self
                .poll
                .registry()
                .deregister(&mut SourceFd(&listener.socket.as_raw_fd()));
        }
        if let Some(sessions) = &mut self.sessions {
            sessions.finish(self.context.now);
        }
    }

    pub(super) fn can_accept(&self, listener: &Listener) -> bool {
        let is_paused = self
            .accept_paused_until
            .is_some_and(|until| until > self.context.now);
        listener.is_ready && (listener.udp_port.is_some() || !is_paused)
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
                if listener.tickets.is_empty() && self.context.add_connection(listener.service) {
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
            let ticket = self
                .context
                .join_accept_queue(listener.service, listener.number);
            listener.tickets.push_back(ticket);
        }
        if !had_tickets && !listener.tickets.is_empty() {
            self.context.counters(listener.service).set_full(true);
            self.context.shared.accept_pauses.add(1);
        }
    }

    /// Accepts the first client of the listener with this number. A place is reserved for it.
    pub(super) fn accept_queued_client(&mut self, service: ServiceIndex, number: usize) {
        let found = self
            .listeners
            .binary_search_by_key(&number, |listener| listener.number);
        let Ok(index) = found else {
            self.context.remove_connection(service);
            return;
        };
        self.listeners[index].tickets.pop_front();
        if self.listeners[index].tickets.is_empty() {
            self.update_full(service);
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
        let is_node_full = !self.context.is_service_full(service);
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
        let accepted = rustix::net::accept_with(&listener.socket, flags);
        if accepted.is_err() {
            self.context.remove_connection(service);
        }
        match accepted {
            Ok(client) => {
                let slot = self.connections.reserve();
                let client = TcpStream::from(client);
                if listener.samples.is_due(self.context.now) {
                    self.record_sample(service, &client);
                }
                let connection =
                    Connection::accept(client, has_waited, service, slot, &mut self.context);
                self.connections.fill(slot, connection);
                self.apply(slot, Outcome::Wait);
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

    /// Records the two addresses of a client for the trial of a reload.
    #[cold]
    fn record_sample(&self, service: ServiceIndex, client: &TcpStream) {
        let shared = &self.context.shared;
        if let Ok(frontend) = client.local_addr() {
            shared.frontends.record(Transport::Tcp, frontend);
        }
        if let Ok(source) = client.peer_addr() {
            let id = self.context.service_id(service);
            shared.clients.record(id, source.ip());
        }
    }

    fn pause_accepting(&mut self) {
        self.accept_paused_until = Some(self.context.now + ACCEPT_PAUSE);
        self.context.shared.accept_pauses.add(1);
        self.context.shared.shortages.add(1);
    }
}
