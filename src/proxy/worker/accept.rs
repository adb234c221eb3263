//! How a worker accepts clients, within the limits of connections.

use std::collections::HashMap;
use std::io;
use std::net::TcpStream;
use std::time::Duration;

use rustix::io::Errno;
use rustix::net::SocketFlags;

use super::{Connection, Outcome, ProxyReport, ServiceIndex, Source, Worker};

/// Clients accepted from one listener before the connections get their turn.
const ACCEPTS_PER_TURN: usize = 64;

/// The address of each costs a system call.
const SAMPLED_SOURCES: usize = 256;

/// Time for connections to end and release file descriptors or memory.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

impl Worker {
    /// Accepts up to [`ACCEPTS_PER_TURN`] clients from each listener.
    pub(super) fn accept_clients(&mut self) {
        if self.context.out_of_resources {
            self.context.out_of_resources = false;
            self.pause_accepting();
        }
        if self.accept_paused_until.is_some_and(|until| until <= self.context.now) {
            self.accept_paused_until = None;
        }
        self.has_ready_listener = false;
        for index in 0..self.listeners.len() {
            if !self.listeners[index].is_ready {
                continue;
            }
            if let Some(port) = self.listeners[index].udp_port {
                self.receive_datagrams(index, port);
                self.has_ready_listener |= self.listeners[index].is_ready;
                continue;
            }
            let has_waited = self.listeners[index].has_backlog;
            for _ in 0..ACCEPTS_PER_TURN {
                if self.accept_paused_until.is_some() || !self.listeners[index].is_ready {
                    break;
                }
                let is_full = self.is_full(&self.listeners[index]);
                let was_full = std::mem::replace(&mut self.listeners[index].was_full, is_full);
                if is_full != was_full {
                    self.context.counters(self.listeners[index].service).set_full(is_full);
                    self.context.shared.accept_pauses.add(is_full.into());
                    if is_full {
                        self.report_full(index);
                    }
                }
                if is_full {
                    break;
                }
                self.accept_client(index, has_waited);
            }
            self.listeners[index].has_backlog = self.listeners[index].is_ready;
            self.has_ready_listener |= self.listeners[index].is_ready;
        }
    }

    fn report_full(&mut self, index: usize) {
        let listener = &mut self.listeners[index];
        if listener.full_reports.is_due(self.context.now) {
            let index = listener.service;
            let (service, main_source) = (self.context.service_id(index), self.main_source(index));
            self.context.report(ProxyReport::Full { service, main_source });
        }
    }

    /// The source of more than half of the connections that fill the worker, or else the service. Large numbers of
    /// connections are sampled.
    fn main_source(&self, service: ServiceIndex) -> Option<Source> {
        let is_worker_full = self.connections.len() >= self.context.config.max_connections;
        let active = self.context.counters(service).active.get() as usize;
        let count = if is_worker_full { self.connections.len() } else { active };
        let selected =
            self.connections.iter().filter(|connection| is_worker_full || connection.service == service);
        let mut sources: HashMap<Source, usize> = HashMap::new();
        for source in selected.step_by(count.div_ceil(SAMPLED_SOURCES).max(1)).filter_map(Connection::source)
        {
            *sources.entry(source).or_default() += 1;
        }
        let sampled: usize = sources.values().sum();
        sources.into_iter().find(|(_, connections)| 2 * connections > sampled).map(|(source, _)| source)
    }

    /// `has_waited` means that the client may have been in the queue for long.
    fn accept_client(&mut self, index: usize, has_waited: bool) {
        let listener = &mut self.listeners[index];
        let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
        let service = listener.service;
        if !self.context.add_connection(service) {
            return;
        }
        let accepted = rustix::net::accept_with(&listener.socket, flags);
        if accepted.is_err() {
            self.context.remove_connection(service);
        }
        match accepted {
            Ok(client) => {
                let slot = self.connections.reserve();
                let client = TcpStream::from(client);
                let connection = Connection::accept(client, has_waited, service, slot, &mut self.context);
                self.connections.fill(slot, connection);
                self.apply(slot, Outcome::Wait);
            }
            Err(Errno::AGAIN) => listener.is_ready = false,
            Err(Errno::MFILE | Errno::NFILE | Errno::NOBUFS | Errno::NOMEM) => self.pause_accepting(),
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

    fn pause_accepting(&mut self) {
        self.accept_paused_until = Some(self.context.now + ACCEPT_PAUSE);
        self.context.shared.accept_pauses.add(1);
        self.context.shared.shortages.add(1);
    }
}
