//! A worker's steps when connections move to a new daemon. `crate::handover` has their order.

use std::time::Duration;

use rustix::event::epoll;
use serde::{Deserialize, Serialize};

use super::Worker;
use crate::limits::load::BackendPermit;
use crate::model::plan::ServiceIndex;
use crate::socket::attachments::{Incoming, Outgoing};
use crate::socket::flow::TransferBuffers;
use crate::socket::listener::{Listener, ListenerId, prepare_for_runs};
use crate::tcp::connection::Connection;
use crate::tcp::connection::moved::MovedConnection;
use crate::udp::session::MovedSession;
use crate::udp::table::moved::MovedDatagram;
use chinthe_model::{EndpointId, ServiceId, Time};

/// A batch ends at this number of entries, or of unsent bytes. Its connections stand still until the
/// new daemon has all of it. Smaller batches make an upgrade longer, and that pause hardly shorter.
const BATCH_ENTRIES: usize = 256;
const BATCH_BYTES: usize = 4 << 20;

/// A UDP session that has been idle for this time moves in the first pass. A busier one would have
/// many datagrams that wait for the next batch.
const IDLE_SESSION: Duration = Duration::from_millis(100);

pub(crate) type Entries = Vec<(ServiceId, Entry)>;

/// Something of one service that moves to the new daemon.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Entry {
    Connection(Box<MovedConnection>),
    Session(Box<MovedSession>),
    Datagram(MovedDatagram),
    /// The clients that wait in the kernel's queue of a listener: the arrival and the tag of each ticket.
    Backlog {
        listener: ListenerId,
        tickets: Vec<(Time, u32)>,
    },
}

impl Entry {
    /// The listener whose worker has to get this entry.
    pub(crate) fn listener(&self) -> Option<ListenerId> {
        match self {
            Self::Connection(_) => None,
            Self::Session(session) => Some(session.client.listener),
            Self::Datagram(datagram) => Some(datagram.client.listener),
            Self::Backlog { listener, .. } => Some(*listener),
        }
    }

    /// The backend at which this entry has a place.
    pub(crate) fn endpoint(&self) -> Option<EndpointId> {
        match self {
            Self::Connection(connection) => connection.endpoint(),
            Self::Session(session) => Some(session.target.endpoint()),
            Self::Datagram(_) | Self::Backlog { .. } => None,
        }
    }
}

/// One walk through the connections and sessions of a worker.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Pass {
    /// The last pass takes everything. The first one leaves the clients without a backend, and the busy
    /// UDP sessions.
    pub(crate) is_last: bool,
    pub(crate) is_finished: bool,
    next_connection: usize,
    next_session: usize,
}

impl Pass {
    pub(crate) fn last() -> Self {
        Self {
            is_last: true,
            ..Self::default()
        }
    }
}

/// In the old daemon.
impl Worker {
    /// Gives up the next connections of `pass`.
    pub(crate) fn export_batch(&mut self, pass: &mut Pass) -> (Entries, Outgoing) {
        // A client for which a place is reserved must not lose it to a later one.
        self.admit_clients();
        let context = &mut self.context;
        let mut out = Outgoing::default();
        let mut entries = Vec::new();
        let has_room = |entries: &[(ServiceIndex, Entry)], out: &Outgoing| {
            entries.len() < BATCH_ENTRIES && out.bytes.len() < BATCH_BYTES
        };
        while pass.next_connection < self.connections.slots() && has_room(&entries, &out) {
            let slot = pass.next_connection;
            pass.next_connection += 1;
            let is_selected = |connection: &Connection| pass.is_last || connection.is_relaying();
            if self.connections.get(slot).is_some_and(is_selected)
                && let Some(connection) = self.connections.remove(slot)
            {
                self.timers.remove(slot);
                let service = connection.service;
                let moved = connection.export(&mut out, context);
                entries.push((service, Entry::Connection(Box::new(moved))));
            }
        }
        pass.is_finished = pass.next_connection >= self.connections.slots();
        if let Some(sessions) = &mut self.sessions {
            let idle_since = if pass.is_last {
                context.now
            } else {
                context.now - IDLE_SESSION
            };
            while pass.next_session < sessions.slots() && has_room(&entries, &out) {
                let slot = pass.next_session;
                pass.next_session += 1;
                let moved =
                    sessions.export_session(slot, idle_since, &self.listeners, &mut out, context);
                entries
                    .extend(moved.map(|(service, one)| (service, Entry::Session(Box::new(one)))));
            }
            pass.is_finished &= pass.next_session >= sessions.slots();
            let datagrams = sessions.export_datagrams(pass.is_last, &self.listeners, &mut out);
            let datagrams = datagrams.into_iter();
            entries.extend(datagrams.map(|(service, one)| (service, Entry::Datagram(one))));
        }
        (self.with_service_ids(entries), out)
    }

    /// Leaves all new clients to the new daemon, which has copies of the listeners. Returns the order
    /// of the clients that wait at them. UDP listeners stay open for the backends' answers.
    pub(crate) fn export_listeners(&mut self) -> Entries {
        let closed = self.close_listeners(|listener| listener.udp_port.is_none());
        for listener in &mut self.listeners {
            listener.is_ready = false;
            // Fails only if the socket is not registered.
            let _ = epoll::delete(self.poll.registry(), &listener.socket);
        }
        let backlog = |listener: &Listener| {
            let tickets = listener.tickets.iter();
            let entry = Entry::Backlog {
                listener: listener.id,
                tickets: tickets.map(|one| (one.arrived_at, one.tag)).collect(),
            };
            (listener.service, entry)
        };
        let with_clients = closed.iter().filter(|one| !one.tickets.is_empty());
        self.with_service_ids(with_clients.map(backlog).collect())
    }

    fn with_service_ids(&self, entries: Vec<(ServiceIndex, Entry)>) -> Entries {
        let with_id = |(service, entry)| (self.context.service_id(service), entry);
        entries.into_iter().map(with_id).collect()
    }
}

/// In the new daemon.
impl Worker {
    pub(crate) fn listener_ids(&self) -> Vec<ListenerId> {
        self.listeners.iter().map(|listener| listener.id).collect()
    }

    /// Continues what the old daemon has passed on. `None` if an attachment is missing.
    pub(crate) fn import(
        &mut self,
        service: ServiceIndex,
        entry: Entry,
        permit: BackendPermit,
        attachments: &Incoming,
    ) -> Option<()> {
        let context = &mut self.context;
        let listeners = &self.listeners;
        match entry {
            Entry::Connection(moved) => {
                let slot = self.connections.reserve();
                let (connection, outcome) =
                    Connection::import(*moved, service, permit, slot, attachments, context).unzip();
                self.connections.fill(slot, connection);
                self.apply(slot, outcome?);
            }
            Entry::Session(moved) => {
                let sessions = self.sessions.get_or_insert_default();
                sessions.import_session(
                    *moved,
                    service,
                    permit,
                    listeners,
                    attachments,
                    context,
                )?;
            }
            Entry::Datagram(moved) => {
                let sessions = self.sessions.get_or_insert_default();
                sessions.import_datagram(moved, service, listeners, attachments, context)?;
            }
            Entry::Backlog { listener, tickets } => self.import_backlog(listener, tickets),
        }
        Some(())
    }

    fn import_backlog(&mut self, id: ListenerId, tickets: Vec<(Time, u32)>) {
        // A listener that has tickets already has one for each of its clients.
        let is_match = |listener: &&mut Listener| listener.id == id && listener.tickets.is_empty();
        let Some(listener) = self.listeners.iter_mut().find(is_match) else {
            return;
        };
        for (arrived_at, tag) in tickets {
            let ticket = self.context.ticket(arrived_at, tag, listener.number);
            self.context.join_accept_queue(listener.places(), ticket);
            listener.tickets.push_back(ticket);
        }
        self.context.counters(listener.service).set_full(true);
    }

    /// Leaves the descriptors of pipes to the connections that are about to arrive. A lower
    /// `max_connections` has planned for fewer of them.
    pub(crate) fn do_without_pipes(&mut self) {
        self.context.buffers = TransferBuffers::new(0);
    }

    /// Serves the clients that have waited during the handover.
    pub(crate) fn resume(&mut self) {
        self.context.buffers = TransferBuffers::new(self.context.config.pipes);
        // Not earlier: the old daemon reads the same sockets, and may take a run for one datagram.
        for listener in self.listeners.iter().filter(|one| one.udp_port.is_some()) {
            prepare_for_runs(&listener.socket);
        }
        self.context.serve_all_queues();
        if let Some(sessions) = &mut self.sessions {
            sessions.retry_waiting(self.context.now);
        }
    }
}
