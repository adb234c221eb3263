//! One UDP session: the datagrams between one address and port of a client, and its backend.
//!
//! Each session has its own socket to the backend, so the backend's answers identify the client.
//! The proxy has no queue: it drops a datagram that a socket does not accept.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use mio::Token;
use rustix::event::epoll::{self, EventData, EventFlags};
use serde::{Deserialize, Serialize};
use socket2::{Domain, Socket, Type};

use crate::balance::selection::BackendSelection;
use crate::context::WorkerContext;
use crate::counters::worker::WorkerBackendCounters;
use crate::limits::load::BackendPermit;
use crate::limits::sources::SourcePermit;
use crate::model::plan::ServiceIndex;
use crate::model::record::{
    Bytes, CloseReason, ConnectionRecord, MovedRecord, OpenConnection, Served,
};
use crate::model::report::{ConnectFailure, Rejection};
use crate::ports::range::PortRange;
use crate::socket::attachments::{Incoming, Outgoing};
use crate::socket::connect::{StartError, start_error};
use crate::socket::datagram::{self, Batch, Message};
use crate::socket::listener::{Listener, ListenerId};
use crate::socket::replies::Delivery;
use chinthe_config::{SampledClient, Transport};
use chinthe_model::{PoolTarget, Time};

/// The longest datagram that a session keeps for the next backend, in bytes.
const LONGEST_KEPT: usize = 1500;

/// The receive buffer for a backend's answers, within `net.core.rmem_max`. The usual default holds only
/// 92 datagrams of a burst. The memory is used only while they wait.
const RECEIVE_BUFFER: usize = 1 << 20;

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

impl Client {
    pub(crate) fn facts(self) -> SampledClient {
        SampledClient {
            transport: Transport::Udp,
            frontend: self.frontend,
            server_name: None,
            address: self.address.ip(),
            proxy: None,
            was_blocked: false,
        }
    }

    pub(crate) fn export(self, listener: &Listener) -> MovedClient {
        MovedClient {
            address: self.address,
            frontend: self.frontend,
            listener: listener.id,
        }
    }
}

/// A [`Client`] on its way to a new daemon.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct MovedClient {
    address: SocketAddr,
    frontend: SocketAddr,
    pub(crate) listener: ListenerId,
}

impl MovedClient {
    /// If the service no longer has the client's listener, the result has the number of no listener.
    pub(crate) fn import(self, service: ServiceIndex, listeners: &[Listener]) -> Client {
        let mut listeners = listeners.iter();
        let listener = listeners.find(|one| one.id == self.listener && one.service == service);
        Client {
            address: self.address,
            frontend: self.frontend,
            listener: listener.map_or(usize::MAX, |listener| listener.number),
        }
    }
}

/// A [`Session`] on its way to a new daemon.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct MovedSession {
    pub(crate) client: MovedClient,
    pub(crate) target: PoolTarget,
    /// The session only waits for answers. Its client's datagrams begin another one.
    pub(crate) is_leaving: bool,
    /// The positions among the attachments.
    socket: usize,
    unanswered: Option<Range<usize>>,
    missing_answers: u32,
    begun_at: Time,
    last_activity: Time,
    #[serde(default)]
    bytes: Bytes,
    record: Option<MovedRecord>,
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
    bytes: Bytes,
    record: Option<Box<ConnectionRecord>>,
    source: Option<SourcePermit>,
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
    fn new(
        target: PoolTarget,
        socket: UdpSocket,
        permit: BackendPermit,
        context: &WorkerContext,
    ) -> Self {
        let counters = context.backend_counters(target.backend);
        Self {
            target,
            socket,
            counters: counters.cloned().unwrap_or_default(),
            permit,
        }
    }

    /// Prepares the socket for this worker's turns. It is level-triggered, which mio lacks, so a turn
    /// can leave datagrams in it.
    fn register(&self, token: Token, context: &WorkerContext) -> io::Result<()> {
        datagram::request_runs(&self.socket);
        let data = EventData::new_u64(token.0 as u64);
        Ok(epoll::add(
            &context.registry,
            &self.socket,
            data,
            EventFlags::IN,
        )?)
    }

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
            socket.set_recv_buffer_size(RECEIVE_BUFFER)?;
            socket.connect(&address.into())?;
            io::Result::Ok(UdpSocket::from(socket))
        };
        loop {
            let next = selection.next(&context.pools);
            let (target, permit) = next.ok_or_else(|| selection.rejection(&context.pools))?;
            let address = context.destination(service, &target, || Some(client.frontend));
            match open_socket(address).map_err(|error| start_error(&error)) {
                Ok(socket) => {
                    let side = Self::new(target, socket, permit, context);
                    let registered = side.register(token, context);
                    return registered.map(|()| side).map_err(|_| Rejection::Resources);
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
            bytes: Bytes::default(),
            record: context.begin_record(service, None, || Some(client.address)),
            source: None,
        })
    }

    /// Counts the session, after [`WorkerContext::add_connection`] has found room for it.
    /// [`end`](Self::end) has to follow.
    pub(crate) fn start(self, source: Option<SourcePermit>, context: &WorkerContext) -> Self {
        context.counters(self.service).connections.add(1);
        context.counters(self.service).active.add(1);
        context.record_placed(self.service, &self.backend.target);
        self.backend.counters.connections.add(1);
        Self { source, ..self }
    }

    /// Gives the session up for a new daemon. It keeps its places in the limits of this daemon, which
    /// still admits clients.
    pub(crate) fn export(
        self,
        listener: &Listener,
        is_leaving: bool,
        out: &mut Outgoing,
        context: &WorkerContext,
    ) -> MovedSession {
        let target = self.backend.target;
        self.backend.permit.keep();
        if let Some(permit) = self.source {
            permit.keep();
        }
        MovedSession {
            client: self.client.export(listener),
            target,
            is_leaving,
            socket: out.add_socket(self.backend.socket, &context.registry),
            unanswered: self.unanswered.map(|bytes| out.add_bytes(&bytes)),
            missing_answers: self.missing_answers,
            begun_at: self.begun_at,
            last_activity: self.last_activity,
            bytes: self.bytes,
            record: self
                .record
                .map(|record| record.export(Some(target.backend))),
        }
    }

    /// Counts a session of the old daemon. [`register`](Self::register) and [`end`](Self::end) have to
    /// follow. `None` if its socket is missing.
    pub(crate) fn import(
        moved: MovedSession,
        service: ServiceIndex,
        client: Client,
        permit: BackendPermit,
        token: Token,
        attachments: &Incoming,
        context: &WorkerContext,
    ) -> Option<Self> {
        let socket = attachments.take_socket(moved.socket)?;
        let address = client.address.ip();
        let sticky = context.pools.needs_address(service).then_some(address);
        let mut selection = BackendSelection::new(service, 0, sticky);
        selection.skip_full();
        let unanswered = moved.unanswered.and_then(|at| attachments.bytes.get(at));
        let source = context
            .limits_sources(service)
            .then(|| context.add_permit(service, address.into()));
        context.add_moved_connection(service);
        Some(Self {
            service,
            client,
            token,
            selection,
            backend: BackendSide::new(moved.target, socket, permit, context),
            unanswered: unanswered.map(<[u8]>::to_vec),
            missing_answers: moved.missing_answers,
            begun_at: moved.begun_at,
            last_activity: moved.last_activity,
            listed_at: moved.last_activity,
            bytes: moved.bytes,
            record: moved
                .record
                .map(|one| one.import(context.logged(service), None)),
            source: source.flatten(),
        })
    }

    pub(crate) fn register(&self, context: &WorkerContext) -> io::Result<()> {
        self.backend.register(self.token, context)
    }

    /// Passes the client's `messages` on, and removes them from the slice. Fails if no backend is left.
    pub(crate) fn send(
        &mut self,
        messages: &mut &[Message],
        context: &WorkerContext,
    ) -> Result<(), Rejection> {
        let mut most = messages.len();
        while let [first, rest @ ..] = *messages {
            let tried = &messages[..most.min(messages.len())];
            let connected = tried.iter().map(|one| Message {
                route: None,
                ..*one
            });
            let count = match datagram::send(&self.backend.socket, connected) {
                Ok(count) => count,
                Err(error) => match self.leave_unreachable_backend(&error, context) {
                    Ok(true) => continue,
                    Ok(false) if first.may_pass_singly(&error) => {
                        *messages = rest;
                        self.send(&mut &first.split().collect::<Vec<_>>()[..], context)?;
                        continue;
                    }
                    Ok(false) => 1,
                    Err(rejection) => {
                        *messages = rest;
                        self.count_queries(&tried[..1], context);
                        return Err(rejection);
                    }
                },
            };
            // The kernel has discarded an error, which may have been a refusal. It reports the next
            // one if each call has one message.
            if count < tried.len() {
                most = 1;
            }
            self.count_queries(&tried[..count], context);
            *messages = &messages[count..];
        }
        Ok(())
    }

    /// Records messages of the client that were sent or dropped.
    fn count_queries(&mut self, messages: &[Message], context: &WorkerContext) {
        let last = messages.last().and_then(|last| last.split().next_back());
        let kept = last.filter(|last| last.bytes.len() <= LONGEST_KEPT);
        self.unanswered = kept.map(|last| last.bytes.to_vec());
        let count: usize = messages.iter().map(|message| message.count()).sum();
        self.missing_answers = self.missing_answers.saturating_add(count as u32);
        let received = messages.iter().map(|one| one.bytes.len() as u64).sum();
        self.count(Bytes { received, sent: 0 }, context);
    }

    /// Adds the backend's datagrams to `batch`. An error is for
    /// [`handle_receive_error`](Self::handle_receive_error).
    pub(crate) fn receive_answers(&mut self, batch: &mut Batch) -> io::Result<()> {
        let before = batch.count_datagrams();
        let result = batch.fill(&self.backend.socket);
        let count = batch.count_datagrams() - before;
        if count > 0 {
            self.unanswered = None;
            self.missing_answers = self.missing_answers.saturating_sub(count as u32);
            self.selection.forget_failures();
        }
        result
    }

    /// Records a message of the backend that was sent or dropped.
    pub(crate) fn count_answer(&mut self, delivery: Delivery, context: &WorkerContext) {
        let failures = &context.counters(self.service).send_failures;
        failures.add(delivery.dropped_datagrams as u64);
        let sent = delivery.sent_bytes as u64;
        self.count(Bytes { received: 0, sent }, context);
    }

    /// Gives the unanswered datagram to the next backend if this one can't be reached. Fails if no
    /// backend is left.
    pub(crate) fn handle_receive_error(
        &mut self,
        error: &io::Error,
        context: &WorkerContext,
    ) -> Result<(), Rejection> {
        if self.leave_unreachable_backend(error, context)?
            && let Some(bytes) = &self.unanswered
        {
            // A refusal arrives as an event.
            let sent = self.backend.socket.send(bytes).unwrap_or(0);
            self.backend.counters.received.add(sent as u64);
        }
        Ok(())
    }

    /// Moves to the next backend if ICMP has reported that this one can't be reached. Returns false
    /// for other errors, which concern one message.
    fn leave_unreachable_backend(
        &mut self,
        error: &io::Error,
        context: &WorkerContext,
    ) -> Result<bool, Rejection> {
        use ConnectFailure::{NoRoute, Refused, Unreachable};
        let StartError::Failed(reason @ (Refused | Unreachable | NoRoute)) = start_error(error)
        else {
            return Ok(false);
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
        Ok(true)
    }

    fn count(&mut self, Bytes { received, sent }: Bytes, context: &WorkerContext) {
        self.last_activity = context.now;
        context.counters(self.service).received.add(received);
        context.counters(self.service).sent.add(sent);
        self.backend.counters.received.add(received);
        self.backend.counters.sent.add(sent);
        self.bytes += Bytes { received, sent };
    }

    /// The entry in the list of open connections.
    pub(crate) fn describe(&self, context: &WorkerContext) -> OpenConnection {
        let BackendSide { target, socket, .. } = &self.backend;
        let backend = context.pools.backend_of(self.service, target.endpoint());
        let address = context.destination(self.service, target, || Some(self.client.frontend));
        OpenConnection {
            service: context.service_id(self.service),
            transport: Transport::Udp,
            client: self.client.address,
            server_name: None,
            backend: Some((backend, address)),
            seen_as: socket.local_addr().ok(),
            age: context.now.since(self.begun_at),
            idle: context.now.since(self.last_activity),
            bytes: self.bytes,
        }
    }

    /// Why an operator's order ends the session, if it does.
    pub(crate) fn ordered_end(&self, slot: usize, context: &WorkerContext) -> Option<CloseReason> {
        let endpoint = self.backend.target.endpoint();
        context.ordered_end(
            self.service,
            Some(self.client.address),
            Some(endpoint),
            slot,
        )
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
                seen_as: self.backend.socket.local_addr().ok(),
                waited,
                connected_after,
            });
            record.end = end;
            record.bytes = self.bytes;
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
