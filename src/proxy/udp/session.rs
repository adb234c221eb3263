//! One UDP session: the datagrams between one address and port of a client, and its backend.
//!
//! Each session has its own socket to the backend, so the backend's answers identify the client.
//! The proxy has no queue: it drops a datagram that a socket does not accept.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use mio::Token;
use rustix::event::epoll::{self, EventData, EventFlags};
use socket2::{Domain, Socket, Type};

use crate::balance::selection::BackendSelection;
use crate::context::WorkerContext;
use crate::counters::worker::WorkerBackendCounters;
use crate::limits::load::BackendPermit;
use crate::limits::sources::SourcePermit;
use crate::model::plan::ServiceIndex;
use crate::model::record::{Bytes, CloseReason, ConnectionRecord, Served};
use crate::model::report::{ConnectFailure, Rejection};
use crate::ports::range::PortRange;
use crate::socket::connect::{StartError, start_error};
use crate::socket::datagram;
use chinthe_core::{PoolTarget, Time};

/// Datagrams from one socket before the others get their turn.
pub(crate) const DATAGRAMS_PER_TURN: usize = 64;

/// The longest datagram that a session keeps for the next backend, in bytes.
const LONGEST_KEPT: usize = 1500;

/// How long a node that hands its clients over waits after a session's last datagram. This is the
/// default timeout of resolvers.
const ANSWER_TIME: Duration = Duration::from_secs(5);

/// What identifies a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Client {
    pub(crate) address: SocketAddr,
    /// Where the client sends its datagrams.
    pub(crate) frontend: SocketAddr,
    /// The number of the listener that receives them.
    pub(crate) listener: usize,
}

#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) service: ServiceIndex,
    pub(crate) client: Client,
    token: Token,
    selection: BackendSelection,
    backend: BackendSide,
    /// The latest datagram, until an answer arrives. The next backend gets it if this one refuses
    /// it.
    unanswered: Option<Vec<u8>>,
    /// How many more datagrams the client has sent than the backend.
    missing_answers: u32,
    begun_at: Time,
    pub(crate) last_activity: Time,
    /// The `last_activity` by which the worker has sorted the session.
    pub(crate) listed_at: Time,
    record: Option<Box<ConnectionRecord>>,
    _source: Option<SourcePermit>,
}

/// The backend's side of a session.
#[derive(Debug)]
struct BackendSide {
    target: PoolTarget,
    socket: UdpSocket,
    counters: Arc<WorkerBackendCounters>,
    permit: BackendPermit,
}

/// Each session needs a local port. A quarter of them stays free for health checks and name
/// lookups.
pub(crate) fn usable_ports(range: &PortRange) -> usize {
    let ports = range.usable().count();
    ports - ports / 4
}

impl BackendSide {
    /// Opens a socket to the next backend of `selection`.
    fn open(
        selection: &mut BackendSelection,
        service: ServiceIndex,
        client: Client,
        token: Token,
        context: &WorkerContext,
    ) -> Result<Self, Rejection> {
        let open_socket = |address: SocketAddr| {
            let socket = Socket::new(
                Domain::for_address(address),
                Type::DGRAM.nonblocking(),
                None,
            )?;
            socket.connect(&address.into())?;
            io::Result::Ok(UdpSocket::from(socket))
        };
        loop {
            let (target, permit) = selection.next(&context.pools).ok_or(Rejection::NoBackend)?;
            let address = context.destination(service, &target, || Some(client.frontend));
            match open_socket(address).map_err(|error| start_error(&error)) {
                Ok(socket) => {
                    // Level-triggered, which mio lacks, so `relay_answers` can leave datagrams in
                    // it.
                    let data = EventData::new_u64(token.0 as u64);
                    let registered = epoll::add(&context.registry, &socket, data, EventFlags::IN);
                    registered.map_err(|_| Rejection::Resources)?;
                    let counters = context
                        .backend_counters(target.backend)
                        .cloned()
                        .unwrap_or_default();
                    counters.active.add(1);
                    return Ok(Self {
                        target,
                        socket,
                        counters,
                        permit,
                    });
                }
                // Unlike with TCP, another backend would get no port either.
                Err(StartError::Resources | StartError::Failed(ConnectFailure::NoPort)) => {
                    return Err(Rejection::Resources);
                }
                Err(StartError::Failed(reason)) => {
                    selection.exclude(target);
                    context.report_connect_failure(service, target, reason);
                }
            }
        }
    }
}

impl Drop for BackendSide {
    fn drop(&mut self) {
        self.counters.active.subtract_one();
    }
}

impl Session {
    /// Chooses the backend of a client that has arrived at `since`.
    pub(crate) fn open(
        service: ServiceIndex,
        client: Client,
        since: Time,
        token: Token,
        context: &WorkerContext,
    ) -> Result<Self, Rejection> {
        let mut selection = context.select_backend(service, since, || Some(client.address));
        selection.skip_full();
        let backend = BackendSide::open(&mut selection, service, client, token, context)?;
        Ok(Self {
            service,
            client,
            token,
            selection,
            backend,
            unanswered: None,
            missing_answers: 0,
            begun_at: since,
            last_activity: context.now,
            listed_at: context.now,
            record: context.begin_record(service, || Some(client.address)),
            _source: None,
        })
    }

    /// Counts the session, after [`WorkerContext::add_connection`] has found room for it.
    /// [`end`](Self::end) has to follow.
    pub(crate) fn start(self, source: Option<SourcePermit>, context: &WorkerContext) -> Self {
        context.counters(self.service).connections.add(1);
        context.counters(self.service).active.add(1);
        self.backend.counters.connections.add(1);
        Self {
            _source: source,
            ..self
        }
    }

    /// Passes a datagram of the client on. Fails if no backend is left.
    pub(crate) fn send(&mut self, bytes: &[u8], context: &WorkerContext) -> Result<(), Rejection> {
        self.unanswered = (bytes.len() <= LONGEST_KEPT).then(|| bytes.to_vec());
        self.missing_answers = self.missing_answers.saturating_add(1);
        self.count(
            Bytes {
                received: bytes.len() as u64,
                sent: 0,
            },
            context,
        );
        match self.backend.socket.send(bytes) {
            Ok(_) => Ok(()),
            Err(error) => self.handle_error(&error, context),
        }
    }

    /// Passes the backend's datagrams on. Fails if no backend is left.
    pub(crate) fn relay_answers(
        &mut self,
        listener: &Socket,
        buffer: &mut [u8],
        context: &WorkerContext,
    ) -> Result<(), Rejection> {
        let Client {
            address, frontend, ..
        } = self.client;
        for _ in 0..DATAGRAMS_PER_TURN {
            match self.backend.socket.recv(buffer) {
                Ok(length) => {
                    self.unanswered = None;
                    let is_last = self.missing_answers == 1;
                    self.missing_answers = self.missing_answers.saturating_sub(1);
                    self.selection.forget_failures();
                    let sent = datagram::send(listener, &buffer[..length], frontend.ip(), address);
                    if sent.is_err() {
                        context.counters(self.service).send_failures.add(1);
                    }
                    self.count(
                        Bytes {
                            received: 0,
                            sent: sent.unwrap_or(0) as u64,
                        },
                        context,
                    );
                    // Most queries have one reply. A further `recv` would only fail.
                    if is_last {
                        break;
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => self.handle_error(&error, context)?,
            }
        }
        Ok(())
    }

    /// Moves to the next backend if ICMP has reported that this one can't be reached. Other errors
    /// concern one datagram.
    fn handle_error(
        &mut self,
        error: &io::Error,
        context: &WorkerContext,
    ) -> Result<(), Rejection> {
        use ConnectFailure::{NoRoute, Refused, Unreachable};
        let StartError::Failed(reason @ (Refused | Unreachable | NoRoute)) = start_error(error)
        else {
            return Ok(());
        };
        context.report_connect_failure(self.service, self.backend.target, reason);
        self.selection.exclude(self.backend.target);
        self.backend = BackendSide::open(
            &mut self.selection,
            self.service,
            self.client,
            self.token,
            context,
        )?;
        self.backend.counters.connections.add(1);
        context.count_retry(self.service, self.record.as_deref_mut());
        if let Some(bytes) = &self.unanswered {
            // A refusal arrives as an event.
            self.backend
                .counters
                .received
                .add(self.backend.socket.send(bytes).unwrap_or(0) as u64);
        }
        Ok(())
    }

    fn count(&mut self, Bytes { received, sent }: Bytes, context: &WorkerContext) {
        self.last_activity = context.now;
        context.counters(self.service).received.add(received);
        context.counters(self.service).sent.add(sent);
        self.backend.counters.received.add(received);
        self.backend.counters.sent.add(sent);
        if let Some(record) = &mut self.record {
            record.bytes.received += received;
            record.bytes.sent += sent;
        }
    }

    /// Whether the client has sent more datagrams than the backend.
    pub(crate) fn lacks_answer(&self) -> bool {
        self.missing_answers > 0
    }

    /// Whether a datagram has passed so recently that another one of the backend is likely.
    pub(crate) fn is_recent(&self, now: Time) -> bool {
        now.since(self.last_activity) < ANSWER_TIME
    }

    /// Whether this proxy has more sessions at the session's backend than its share.
    pub(crate) fn exceeds_share(&self) -> bool {
        let BackendSide { target, permit, .. } = &self.backend;
        permit
            .0
            .as_ref()
            .is_some_and(|load| load.exceeds_share(target))
    }

    /// Why the session can't stay at its backend. `None` if it can.
    pub(crate) fn reason_to_leave(&self, context: &WorkerContext) -> Option<CloseReason> {
        context
            .pools
            .reason_to_leave(self.service, self.backend.target.endpoint())
    }

    /// Updates the counters and the log.
    pub(crate) fn end(self, end: CloseReason, context: &WorkerContext) {
        let duration = context.now.since(self.begun_at);
        if let Some(mut record) = self.record {
            let target = self.backend.target;
            let address = context.destination(self.service, &target, || Some(self.client.frontend));
            let waited = Duration::ZERO;
            let connected_after = Duration::ZERO;
            record.served = Some(Served {
                backend: target.backend,
                address,
                waited,
                connected_after,
            });
            record.end = end;
            record.duration = duration;
            (record.service_connections, record.node_connections) =
                context.open_connections(self.service);
            record.backend_connections = self.backend.permit.open();
            (context.config.log)(record);
        }
        context.counters(self.service).count_closed(duration);
        context.counters(self.service).active.subtract_one();
        context.remove_connection(self.service);
    }
}
