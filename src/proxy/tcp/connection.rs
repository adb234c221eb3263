//! One proxied connection, from the accepted client to the last byte.

mod by_name;
pub(crate) mod moved;

use std::io::{ErrorKind, Read};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mio::event::Event;
use serde::{Deserialize, Serialize};

use self::by_name::ByName;
use super::attempt::ConnectAttempt;
use super::relay::{Outcome, Relay};
use crate::balance::pools::Demand;
use crate::balance::selection::BackendSelection;
use crate::context::WorkerContext;
use crate::context::admission::BackendPlace;
use crate::limits::load::BackendPermit;
use crate::limits::sources::SourcePermit;
use crate::model::ending::{Ending, Exchange, NO_REPLY_TIMEOUT, Reply};
use crate::model::plan::ServiceIndex;
use crate::model::record::{CloseReason, ConnectionRecord, OpenConnection, Served};
use crate::model::report::{ConnectFailure, ProxyReport, Rejection};
use crate::model::source::Source;
use crate::model::ticket::Ticket;
use crate::ports::{Lease, Request};
use crate::socket::connect::{Connected, StartError};
use crate::socket::side::Side;
use crate::socket::token::EventSource;
use crate::socket::{connect, side};
use chinthe_config::{RequestedName, SampledClient, Transport};
use chinthe_model::{BackendId, PoolTarget, Time};
use chinthe_wire::path_check;
use chinthe_wire::proxy_header::{self, Header};

/// A client's connection and, once there is one, the connection to its backend.
///
/// ```text
///   ByName (only if services share the listener: until the client has a place at one of them)
///     ▼
///   Accepted (until the PROXY header has arrived, if the client must send one)
///     │
///     │ ┌──┐ failed or overdue: next backend
///     ▼ │  ▼       the backend accepts
///   Connecting ─────────────────────────▶ Relaying ──▶ closed
///     ▲    ▲                                             ▲
///     │    └──▶ Queued: no backend has a place ──────────┤ a timeout, or
///     └───────▶ AwaitingVerdict: all have failed ────────┘ the client closes
/// ```
#[derive(Debug)]
pub(crate) struct Connection {
    pub(crate) service: ServiceIndex,
    client: Side,
    stage: Stage,
    accepted_at: Time,
    /// Only with limits per source, a PROXY header, a server name, a busy backend or a late request.
    /// Boxed to keep connections small.
    origin: Option<Box<Origin>>,
    /// Only with a connection log.
    record: Option<Box<ConnectionRecord>>,
    /// Whether the connection is in the worker's queue of connections that can continue
    /// immediately.
    pub(crate) is_runnable: bool,
    keepalive: Keepalive,
    exchange: Exchange,
    reply: Reply,
}

/// The state of TCP keepalive on both sides.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Keepalive {
    Off,
    /// With the times of the service.
    On,
    /// Once per second, until [`WorkerContext::probes_end_at`].
    Probing,
}

#[derive(Debug)]
enum Stage {
    ByName(Box<ByName>),
    Accepted,
    /// Boxed to keep long-lived connections small.
    Connecting(Box<Connecting>),
    /// The backends are full, drained or unchecked. This lasts for the queue timeout at most.
    Queued(Box<Queued>),
    /// The backends that the client may get have failed, but their health checks count them as up.
    /// The client tries them again and again, for [`Connection::retry_time`]. A client without a source
    /// port waits here, too.
    AwaitingVerdict {
        retry_at: Time,
        delays: Delays,
    },
    Relaying(Relay),
}

/// A client in the backend queue of its service.
#[derive(Debug)]
struct Queued {
    /// How the client continues when it has a place.
    connecting: Box<Connecting>,
    since: Time,
    ticket: Ticket,
    demand: Demand,
}

/// What has delayed a client so far. Both facts extend the time for its attempts.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
struct Delays {
    /// The time that the client has spent in the queue.
    queued_for: Duration,
    /// A backend has left an attempt without an answer.
    has_met_silence: bool,
}

/// The time until backends that have all failed get the next attempts of the same client.
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// A client without another backend tries a silent one for at least this time. TCP repeats a lost
/// SYN after 1 s (RFC 6298, section 2.1), so a shorter connect timeout says nothing about the backend.
const LOST_SYN_TIME: Duration = Duration::from_millis(1500);

/// `HAProxy`'s default number of attempts after the first one.
const RETRIES: u32 = 3;

/// `HAProxy`'s pause after a refused attempt, unless the connect timeout is shorter.
const PAUSE_AFTER_REFUSAL: Duration = Duration::from_secs(1);

/// A client waits this long for a source port. Reused ports return after a second. A longer wait
/// would serve no more clients, and they would fill the node's limit of connections.
const PORT_WAIT: Duration = Duration::from_secs(2);

#[derive(Debug)]
struct Connecting {
    selection: BackendSelection,
    /// `None` only while the next attempt is being started.
    attempt: Option<ConnectAttempt>,
    /// The version of the pools at the first attempt.
    pools_version: u64,
    delays: Delays,
    /// The next attempt repeats one that has failed from a reused source port.
    prefers_fresh_port: bool,
}

const CLIENT_GONE: Outcome = Outcome::Close(CloseReason::Rejected(Rejection::ClientGone));

/// A proxy sends its header at once. This time allows for retransmissions.
const HEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// Keepalive costs eight system calls, so only connections of this age get it. No `keepalive` is
/// shorter, and the kernel counts its time from the last packet.
const KEEPALIVE_AGE: Duration = Duration::from_secs(1);

const NO_HEADER: Outcome = Outcome::Close(CloseReason::Rejected(Rejection::ProxyHeader));

/// Where a connection comes from, on the side of the client and on that of the backend.
#[derive(Debug, Default)]
struct Origin {
    /// Only with limits per source.
    permit: Option<SourcePermit>,
    /// The addresses of client and target in the PROXY header.
    announced: Option<(SocketAddr, SocketAddr)>,
    /// Only if services share the listener.
    server_name: Option<RequestedName>,
    /// Only if the backend is busy.
    source_port: Option<Box<Lease>>,
    /// When the backend got the client's first bytes. Only if that was [`LATE_REQUEST`] after the accept.
    asked_at: Option<Time>,
}

/// Most requests follow the accept within this time, so their connections need not store their time.
const LATE_REQUEST: Duration = Duration::from_millis(50);

/// Whether a client that gives up `now` has not waited long enough to say anything about its backend.
fn is_hasty(origin: Option<&Origin>, accepted_at: Time, now: Time) -> bool {
    let asked_at = origin.and_then(|origin| origin.asked_at);
    now.since(asked_at.unwrap_or(accepted_at)) < NO_REPLY_TIMEOUT
}

/// A client without a PROXY header and a server name, for the sample.
fn direct_client(socket: &TcpStream, address: SocketAddr) -> Option<SampledClient> {
    Some(SampledClient {
        transport: Transport::Tcp,
        frontend: socket.local_addr().ok()?,
        server_name: None,
        address: address.ip(),
        proxy: None,
        was_blocked: false,
    })
}

impl Connection {
    /// Starts to connect an accepted client to a backend. Returns `None` if the client is refused
    /// or gone.
    pub(crate) fn accept(
        client: TcpStream,
        sender: SocketAddr,
        has_waited: bool,
        service: ServiceIndex,
        slot: usize,
        context: &mut WorkerContext,
    ) -> Option<Self> {
        context.counters(service).connections.add(1);
        if context.shared.is_watched.load(Ordering::Relaxed) {
            context.note_client(service, &client);
        }
        let needs_header = context.needs_header(service, sender.ip());
        // A client that has waited in the queue may be gone. `peer_addr` shows that before a
        // backend gets a connection for it.
        let permit = if has_waited && client.peer_addr().is_err() {
            Err(Rejection::ClientGone)
        } else if needs_header {
            Ok(None)
        } else {
            let permit = context.take_permit(service, sender.ip(), None);
            if !path_check::PORTS.contains(&sender.port()) {
                context.sample(&permit, || direct_client(&client, sender));
            }
            permit
        };
        let origin = match permit {
            Ok(permit) => permit.map(|permit| {
                Box::new(Origin {
                    permit: Some(permit),
                    ..Origin::default()
                })
            }),
            Err(rejection) => {
                context.counters(service).count_rejection(rejection);
                if rejection != Rejection::ClientGone {
                    context.record_refusal(service, sender, None, rejection, false);
                }
                context.remove_connection(service);
                side::reset(client);
                return None;
            }
        };
        let Some(mut connection) = Self::register(client, service, slot, context) else {
            context.remove_connection(service);
            return None;
        };
        context.counters(service).active.add(1);
        connection.origin = origin;
        if !needs_header && let Outcome::Close(end) = connection.admit(slot, context) {
            connection.close(end, context);
            return None;
        }
        Some(connection)
    }

    #[inline]
    fn register(
        client: TcpStream,
        service: ServiceIndex,
        slot: usize,
        context: &mut WorkerContext,
    ) -> Option<Self> {
        let tag = context.next_tag();
        let token = EventSource::Connection { slot, tag }.token();
        let Ok(client) = Side::connected(client, &context.registry, token, tag) else {
            // Out of memory, or above epoll's limit of watched files.
            context.out_of_resources = true;
            context
                .counters(service)
                .count_rejection(Rejection::Resources);
            return None;
        };
        Some(Self {
            service,
            client,
            stage: Stage::Accepted,
            accepted_at: context.now,
            origin: None,
            record: None,
            is_runnable: false,
            keepalive: Keepalive::Off,
            exchange: Exchange::Silent,
            reply: Reply::NotAsked,
        })
    }

    fn admit(&mut self, slot: usize, context: &mut WorkerContext) -> Outcome {
        self.begin_selection(Delays::default(), context);
        self.record =
            context.begin_record(self.service, self.server_name(), || self.client_address());
        self.connect(None, slot, context)
    }

    #[inline(never)]
    fn admit_after_header(&mut self, slot: usize, context: &mut WorkerContext) -> Outcome {
        if let Err(outcome) = self.read_header().and_then(|()| self.apply_rules(context)) {
            return outcome;
        }
        // The wait for the header does not count towards the timeouts for a backend.
        self.accepted_at = context.now;
        self.admit(slot, context)
    }

    /// The header stays in the socket until it is complete, so a slow sender needs no buffer.
    fn read_header(&mut self) -> Result<(), Outcome> {
        let mut bytes = [0; proxy_header::LONGEST];
        let count = match self.client.socket().peek(&mut bytes) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Err(Outcome::Wait),
            Ok(0) | Err(_) => return Err(CLIENT_GONE),
            Ok(count) => count,
        };
        let (length, announced) = match proxy_header::read(&bytes[..count]) {
            Header::Complete { length, addresses } => (length, addresses),
            Header::Incomplete if !self.client.has_ended() => return Err(Outcome::Wait),
            Header::Incomplete | Header::Malformed => return Err(NO_HEADER),
        };
        let read = self.client.socket().read_exact(&mut bytes[..length]);
        read.map_err(|_| CLIENT_GONE)?;
        self.origin.get_or_insert_default().announced = announced;
        Ok(())
    }

    /// Applies the service's rules and limits for the client's address.
    fn apply_rules(&mut self, context: &mut WorkerContext) -> Result<(), Outcome> {
        let client = self.client_address().ok_or(CLIENT_GONE)?;
        let permit = context.take_permit(self.service, client.ip(), self.server_name());
        let facts = self.facts_of(client, context);
        context.sample(&permit, || facts);
        let permit = permit.map_err(|reason| Outcome::Close(CloseReason::Rejected(reason)))?;
        if permit.is_some() {
            self.origin.get_or_insert_default().permit = permit;
        }
        Ok(())
    }

    fn header_deadline(&self, context: &WorkerContext) -> Time {
        self.accepted_at + context.timeouts(self.service).client.min(HEADER_TIMEOUT)
    }

    fn check_header_timeout(&self, context: &WorkerContext) -> Outcome {
        if context.now >= self.header_deadline(context) {
            NO_HEADER
        } else {
            Outcome::Wait
        }
    }

    fn announced(&self) -> Option<(SocketAddr, SocketAddr)> {
        self.origin.as_ref()?.announced
    }

    fn server_name(&self) -> Option<&Arc<str>> {
        Some(&self.origin.as_ref()?.server_name.as_ref()?.text)
    }

    /// Whether the client has passed the rules of its service.
    pub(crate) fn is_admitted(&self) -> bool {
        !matches!(self.stage, Stage::Accepted) && !self.is_undecided()
    }

    /// The client for the sample. `None` if it has reset the connection.
    pub(crate) fn facts(&self, context: &WorkerContext) -> Option<SampledClient> {
        self.facts_of(self.client_address()?, context)
    }

    fn facts_of(&self, client: SocketAddr, context: &WorkerContext) -> Option<SampledClient> {
        let socket = self.client.socket();
        let proxy = match self.announced() {
            Some(_) => Some(socket.peer_addr().ok()?.ip()),
            // The header of a proxy's own health check announces no client.
            None => Some(client.ip()).filter(|ip| context.needs_header(self.service, *ip)),
        };
        Some(SampledClient {
            server_name: (self.origin.as_ref()).and_then(|origin| origin.server_name.clone()),
            proxy,
            ..direct_client(socket, client)?
        })
    }

    /// The addresses of client and target. `None` if the client has reset the connection.
    fn addresses(&self) -> Option<(SocketAddr, SocketAddr)> {
        let socket = self.client.socket();
        self.announced()
            .or_else(|| socket.peer_addr().ok().zip(socket.local_addr().ok()))
    }

    /// `None` if the client has reset the connection.
    fn client_address(&self) -> Option<SocketAddr> {
        match self.announced() {
            // A proxy with one socket for both IP versions announces IPv4 clients in IPv6 notation.
            Some((client, _)) => Some(SocketAddr::new(client.ip().to_canonical(), client.port())),
            None => self.client.socket().peer_addr().ok(),
        }
    }

    /// Where the client connects from. `None` if it has reset the connection.
    pub(crate) fn source(&self) -> Option<Source> {
        self.client_address().map(|address| address.ip().into())
    }

    /// Counts the connection for the limits per source if a reload has added one.
    pub(crate) fn take_missing_permit(&mut self, context: &WorkerContext) {
        let has_permit = self
            .origin
            .as_ref()
            .is_some_and(|origin| origin.permit.is_some());
        if !has_permit && self.is_admitted() && context.limits_sources(self.service) {
            let permit = self
                .source()
                .and_then(|source| context.add_permit(self.service, source));
            self.origin.get_or_insert_default().permit = permit;
        }
    }

    /// Updates the readiness of the socket with `tag`. Returns false if the connection has no such
    /// socket any more.
    pub(crate) fn record_event(&mut self, tag: u32, event: &Event) -> bool {
        let backend = match &mut self.stage {
            Stage::Connecting(connecting) => {
                connecting.attempt.as_mut().map(|attempt| &mut attempt.side)
            }
            Stage::ByName(_)
            | Stage::Accepted
            | Stage::Queued(_)
            | Stage::AwaitingVerdict { .. } => None,
            Stage::Relaying(relay) => Some(&mut relay.backend),
        };
        let side = if self.client.tag == tag {
            Some(&mut self.client)
        } else {
            backend
        };
        match side.filter(|side| side.tag == tag) {
            Some(side) => {
                side.record_event(event);
                true
            }
            None => false,
        }
    }

    /// Whether the connection's next turn is likely to take long.
    #[inline]
    pub(crate) fn is_bulk(&self) -> bool {
        matches!(&self.stage, Stage::Relaying(relay) if relay.is_bulk())
    }

    /// Does everything that the readiness of the sockets allows.
    pub(crate) fn advance(&mut self, slot: usize, context: &mut WorkerContext) -> Outcome {
        match &mut self.stage {
            Stage::ByName(_) => self.advance_by_name(slot, context),
            Stage::Accepted => self.admit_after_header(slot, context),
            Stage::Connecting(_) if self.client.has_error => CLIENT_GONE,
            Stage::Connecting(connecting) => match &mut connecting.attempt {
                Some(attempt) if attempt.side.writable => {
                    let side = &attempt.side;
                    let frontend = || self.client.socket().local_addr().ok();
                    let address = context.destination(self.service, &attempt.target, frontend);
                    match connect::result(
                        side.socket(),
                        side.has_error,
                        address,
                        &mut context.remote_addresses,
                    ) {
                        Ok(connected) => {
                            attempt.side.is_reset = connected == Connected::Reset;
                            self.start_relaying(context);
                            self.relay(slot, context)
                        }
                        Err(failure) => self.retry_after_failure(failure, slot, context),
                    }
                }
                Some(_) | None => Outcome::Wait,
            },
            Stage::Queued(_) | Stage::AwaitingVerdict { .. } if self.client.has_left() => {
                CLIENT_GONE
            }
            Stage::Queued(_) | Stage::AwaitingVerdict { .. } => Outcome::Wait,
            Stage::Relaying(_) => self.relay(slot, context),
        }
    }

    /// Applies the timeouts that have expired, if any.
    pub(crate) fn check_timeouts(&mut self, slot: usize, context: &mut WorkerContext) -> Outcome {
        let now = context.now;
        if now >= context.probes_end_at {
            self.end_probes(context);
        }
        match &mut self.stage {
            Stage::Connecting(connecting) => match &mut connecting.attempt {
                Some(attempt) if now >= attempt.times_out_at => {
                    self.retry_after_failure(ConnectFailure::Timeout, slot, context)
                }
                Some(attempt) if attempt.overdue_at.is_some_and(|at| now >= at) => {
                    attempt.overdue_at = None;
                    self.retry_after_delay(slot, context)
                }
                Some(_) | None => Outcome::Wait,
            },
            Stage::ByName(_) => self.advance_by_name(slot, context),
            Stage::Accepted => self.check_header_timeout(context),
            Stage::Queued(_) | Stage::AwaitingVerdict { .. } => self.check_wait(slot, context),
            Stage::Relaying(relay) => {
                if let Some(time) = context.keepalive(self.service)
                    && now >= self.accepted_at + KEEPALIVE_AGE
                    && self.keepalive == Keepalive::Off
                {
                    self.keepalive = Keepalive::On;
                    self.client.send_keepalives(time);
                    relay.backend.send_keepalives(time);
                }
                let timeouts = context.timeouts(self.service);
                let outcome = relay.check_timeouts(&self.client, &mut self.reply, timeouts, now);
                if outcome == Outcome::Continue {
                    self.exchange = Exchange::Ends(
                        self.exchange
                            .ending(CloseReason::ClientTimeout, now.since(self.accepted_at)),
                    );
                    if let Some(record) = &mut self.record {
                        record.end = CloseReason::ClientTimeout;
                    }
                }
                outcome
            }
        }
    }

    /// When [`check_timeouts`](Self::check_timeouts) must be called.
    pub(crate) fn deadline(&self, context: &WorkerContext) -> Option<Time> {
        match &self.stage {
            Stage::Connecting(connecting) => {
                let attempt = connecting.attempt.as_ref()?;
                Some(
                    attempt
                        .overdue_at
                        .map_or(attempt.times_out_at, |at| at.min(attempt.times_out_at)),
                )
            }
            Stage::ByName(stage) => stage.deadline(),
            Stage::Accepted => Some(self.header_deadline(context)),
            Stage::Queued(queued) => Some(self.queue_deadline(queued, context)),
            Stage::AwaitingVerdict { retry_at, .. } => Some(*retry_at),
            Stage::Relaying(relay) => {
                let timeout =
                    relay.deadline(self.reply, context.timeouts(self.service), context.now);
                Some(match self.keepalive {
                    Keepalive::Off if context.keepalive(self.service).is_some() => {
                        timeout.min(self.accepted_at + KEEPALIVE_AGE)
                    }
                    Keepalive::Off | Keepalive::On => timeout,
                    Keepalive::Probing => timeout.min(context.probes_end_at),
                })
            }
        }
    }

    /// See [`Proxy::probe_connections`](crate::Proxy::probe_connections).
    pub(crate) fn begin_probes(
        &mut self,
        backend: Option<BackendId>,
        except: &[IpAddr],
        context: &WorkerContext,
    ) {
        if let Stage::Relaying(relay) = &self.stage
            && self.keepalive != Keepalive::Probing
            && backend
                .is_none_or(|id| id == context.pools.backend_of(self.service, relay.endpoint()))
            && (except.is_empty() || !self.is_to(except))
        {
            self.client.begin_probes();
            relay.backend.begin_probes();
            self.keepalive = Keepalive::Probing;
        }
    }

    fn end_probes(&mut self, context: &WorkerContext) {
        if self.keepalive == Keepalive::Probing
            && let Stage::Relaying(relay) = &self.stage
        {
            let time = context.keepalive(self.service);
            self.client.end_probes(time);
            relay.backend.end_probes(time);
            self.keepalive = time.map_or(Keepalive::Off, |_| Keepalive::On);
        }
    }

    /// Whether the client connected to one of `addresses`.
    pub(crate) fn is_to(&self, addresses: &[IpAddr]) -> bool {
        self.client
            .socket()
            .local_addr()
            .is_ok_and(|address| addresses.contains(&address.ip()))
    }

    /// Ends the connection to a backend that the pools close. A client that is not connected to it
    /// yet gets another one, and so does a client whose silent backend has left the pool.
    pub(crate) fn follow_pools(&mut self, slot: usize, context: &mut WorkerContext) -> Outcome {
        let reason_to_close = |endpoint| context.pools.reason_to_close(self.service, endpoint);
        match &mut self.stage {
            Stage::Relaying(relay) => {
                reason_to_close(relay.endpoint()).map_or(Outcome::Wait, Outcome::Close)
            }
            Stage::Connecting(connecting) => {
                let ends = |attempt: &ConnectAttempt| {
                    let is_given_up = attempt.is_overdue()
                        && context.pools.has_replaced(self.service, &attempt.target);
                    is_given_up || reason_to_close(attempt.target.endpoint()).is_some()
                };
                if !connecting.attempt.as_ref().is_some_and(ends) {
                    return Outcome::Wait;
                }
                self.abandon_attempt(context);
                self.connect(None, slot, context)
            }
            Stage::Queued(_) => {
                self.renew_demand(context);
                Outcome::Wait
            }
            Stage::ByName(_) | Stage::Accepted | Stage::AwaitingVerdict { .. } => Outcome::Wait,
        }
    }

    /// Closes both sides and updates the counters.
    pub(crate) fn close(mut self, end: CloseReason, context: &mut WorkerContext) {
        if let CloseReason::Rejected(reason) = end {
            self.count_rejection(reason, context);
        }
        if let Some(record) = self.record.take() {
            self.log(record, end, context);
        }
        let counters = context.counters(self.service);
        if matches!(self.stage, Stage::ByName(_)) {
            return self.close_by_name(context);
        }
        counters.active.subtract_one();
        context.remove_connection(self.service);
        let close_unserved = |client: Side| {
            // A client that has sent something would take an end of stream for an empty reply.
            if !matches!(end, CloseReason::Rejected(_)) || client.has_unread_input() {
                client.reset();
            } else {
                client.close_gracefully();
            }
        };
        match self.stage {
            Stage::ByName(_) | Stage::Accepted => self.client.reset(),
            Stage::Connecting(connecting) => {
                if let Some(attempt) = connecting.attempt {
                    attempt.abandon();
                }
                close_unserved(self.client);
            }
            Stage::Queued(queued) => {
                context
                    .backend_queue(self.service)
                    .leave(queued.ticket, &queued.demand);
                context.record_unplaced(self.service, self.accepted_at);
                counters.count_queued(context.now.since(queued.since));
                counters.waiting.subtract_one();
                close_unserved(self.client);
            }
            Stage::AwaitingVerdict { .. } => {
                counters.waiting.subtract_one();
                close_unserved(self.client);
            }
            Stage::Relaying(relay) => {
                let age = context.now.since(self.accepted_at);
                counters.count_closed(age);
                let ending = self.exchange.ending(relay.end(&self.client, end), age);
                let backend = relay.endpoint().address;
                let is_waived = self.reply == Reply::Awaited
                    && ending == Ending::ClientReset
                    && is_hasty(self.origin.as_deref(), self.accepted_at, context.now);
                let reply = if is_waived { Reply::Waived } else { self.reply };
                let state = relay.close(self.client, end, ending, reply);
                let lease = self
                    .origin
                    .as_mut()
                    .and_then(|origin| origin.source_port.take());
                let ports = &context.config.source_ports;
                ports.record_close(backend, lease, state, context.now);
            }
        }
        context.serve_backend_queue(self.service);
    }

    #[cold]
    fn count_rejection(&self, reason: Rejection, context: &WorkerContext) {
        context.counters(self.service).count_rejection(reason);
        // A client that leaves at once has only checked the port.
        let has_waited = matches!(self.stage, Stage::Queued(_) | Stage::AwaitingVerdict { .. });
        if (has_waited || reason != Rejection::ClientGone)
            && let Some(client) = self.client_address()
        {
            let (name, is_logged) = (self.server_name(), self.record.is_some());
            context.record_refusal(self.service, client, name, reason, is_logged);
        }
    }

    fn log(&self, mut record: Box<ConnectionRecord>, end: CloseReason, context: &WorkerContext) {
        let (end, backend_connections) = match &self.stage {
            Stage::Relaying(relay) => (relay.end(&self.client, end), relay.backend_connections()),
            Stage::ByName(_)
            | Stage::Accepted
            | Stage::Connecting(_)
            | Stage::Queued(_)
            | Stage::AwaitingVerdict { .. } => (end, 0),
        };
        if record.end == CloseReason::Closed {
            record.end = end;
        }
        record.duration = context.now.since(self.accepted_at);
        (record.service_connections, record.node_connections) =
            context.open_connections(self.service);
        record.backend_connections = backend_connections;
        (context.config.log)(record);
    }

    /// The entry in the list of open connections. `None` if the client has reset the connection, or
    /// has no service yet.
    pub(crate) fn describe(&self, context: &WorkerContext) -> Option<OpenConnection> {
        if self.is_undecided() {
            return None;
        }
        let relay = match &self.stage {
            Stage::Relaying(relay) => Some(relay),
            _ => None,
        };
        let backend = relay.and_then(|relay| {
            let backend = context.pools.backend_of(self.service, relay.endpoint());
            Some((backend, relay.backend_address()?))
        });
        Some(OpenConnection {
            service: context.service_id(self.service),
            transport: Transport::Tcp,
            client: self.client_address()?,
            server_name: self.server_name().cloned(),
            backend,
            seen_as: relay.and_then(|relay| relay.backend.socket().local_addr().ok()),
            age: context.now.since(self.accepted_at),
            idle: (context.now).since(relay.map_or(self.accepted_at, Relay::last_activity)),
            bytes: self.client.transferred(),
        })
    }

    /// Why an operator's order ends the connection, if it does.
    pub(crate) fn ordered_end(&self, slot: usize, context: &WorkerContext) -> Option<CloseReason> {
        let endpoint = match &self.stage {
            Stage::Relaying(relay) => Some(relay.endpoint()),
            Stage::Connecting(stage) => stage.attempt.as_ref().map(|one| one.target.endpoint()),
            // The check follows when the header is known.
            Stage::Accepted => return None,
            Stage::ByName(_) if self.is_undecided() => {
                return self.refusal_of_any_name(self.client_address()?.ip(), context);
            }
            Stage::ByName(_) | Stage::Queued(_) | Stage::AwaitingVerdict { .. } => None,
        };
        context.ordered_end(self.service, self.client_address(), endpoint, slot)
    }

    pub(crate) fn awaits_verdict(&self) -> bool {
        matches!(self.stage, Stage::AwaitingVerdict { .. })
    }

    /// Whether the client waits in a queue with this ticket.
    pub(crate) fn has_ticket(&self, ticket: Ticket) -> bool {
        match &self.stage {
            Stage::Queued(queued) => queued.ticket == ticket,
            Stage::ByName(stage) => stage.ticket == ticket,
            _ => false,
        }
    }

    pub(crate) fn accepted_at(&self) -> Time {
        self.accepted_at
    }

    /// Lets a client that waits for a verdict try all backends again.
    pub(crate) fn connect_again(&mut self, slot: usize, context: &mut WorkerContext) -> Outcome {
        let Stage::AwaitingVerdict { delays, .. } = self.stage else {
            return Outcome::Wait;
        };
        context.counters(self.service).waiting.subtract_one();
        context.count_retry(self.service, self.record.as_deref_mut());
        self.begin_selection(delays, context);
        self.connect(None, slot, context)
    }

    fn begin_selection(&mut self, delays: Delays, context: &WorkerContext) {
        let selection =
            context.select_backend(self.service, self.accepted_at, || self.client_address());
        let pools_version = context.pools.version;
        self.stage = Stage::Connecting(Box::new(Connecting {
            selection,
            attempt: None,
            pools_version,
            delays,
            prefers_fresh_port: false,
        }));
    }

    /// Pauses until the next attempts, unless the health checks have had their time.
    #[cold]
    fn await_verdict(&mut self, slot: usize, context: &mut WorkerContext) -> Outcome {
        let Stage::Connecting(connecting) = &self.stage else {
            return Outcome::Wait;
        };
        let delays = connecting.delays;
        let deadline = self.verdict_deadline(delays, context);
        if context.now >= deadline {
            return self.reject(Rejection::NoBackend, context);
        }
        if self.client.has_left() {
            return CLIENT_GONE;
        }
        let has_new_pools = connecting.pools_version != context.pools.version;
        let retry_at = deadline.min(context.now + RETRY_PAUSE);
        self.stage = Stage::AwaitingVerdict { retry_at, delays };
        context.counters(self.service).waiting.add(1);
        context.has_retrying_clients = true;
        // A backend that has failed for this client may have returned since.
        if has_new_pools {
            self.connect_again(slot, context)
        } else {
            Outcome::Wait
        }
    }

    /// Pauses until the next attempts of a client that has found no source port. Unlike a client that
    /// waits for a verdict, it doesn't try again each time that another one connects.
    #[cold]
    fn await_port(&mut self, context: &WorkerContext) -> Outcome {
        let Stage::Connecting(connecting) = &self.stage else {
            return Outcome::Wait;
        };
        let delays = connecting.delays;
        let retry_at = context.now + RETRY_PAUSE;
        if retry_at
            >= self.accepted_at + delays.queued_for + self.retry_time(context).min(PORT_WAIT)
        {
            return Outcome::Close(CloseReason::Rejected(Rejection::Resources));
        }
        if self.client.has_left() {
            return CLIENT_GONE;
        }
        self.stage = Stage::AwaitingVerdict { retry_at, delays };
        context.counters(self.service).waiting.add(1);
        Outcome::Wait
    }

    /// Until when this client begins new attempts. That is at least as long as with `HAProxy`'s
    /// default `retries`.
    fn verdict_deadline(&self, delays: Delays, context: &WorkerContext) -> Time {
        let connect = context.timeouts(self.service).connect;
        // Each margin lets the last attempt begin although the timers before it were late.
        let for_retries = if delays.has_met_silence {
            (connect * RETRIES + connect / 2).max(LOST_SYN_TIME)
        } else {
            connect.min(PAUSE_AFTER_REFUSAL) * RETRIES + RETRY_PAUSE
        };
        self.accepted_at + delays.queued_for + self.retry_time(context).max(for_retries)
    }

    /// For how long this client waits for the verdict of the health checks.
    ///
    /// A client that has sent its request and its end of stream may wait for the reply, or may have
    /// given up. TCP doesn't tell these apart. A verdict can take minutes, and a backup must not get
    /// requests that their clients have long counted as failed.
    #[cold]
    fn retry_time(&self, context: &WorkerContext) -> Duration {
        let time = context.retry_time(self.service);
        if !self.client.has_ended() {
            return time;
        }
        let connect = context.timeouts(self.service).connect;
        time.min(connect * (RETRIES + 1))
    }

    /// Waits for a place at a backend. A new client of a service that is down doesn't wait.
    #[cold]
    fn join_queue(&mut self, slot: usize, context: &mut WorkerContext) -> Outcome {
        if self.accepted_at == context.now && context.pools.is_down(self.service) {
            return self.reject(Rejection::NoBackend, context);
        }
        if self.client.has_left() {
            return CLIENT_GONE;
        }
        let Stage::Connecting(connecting) = std::mem::replace(&mut self.stage, Stage::Accepted)
        else {
            return Outcome::Close(CloseReason::Cut);
        };
        let ticket = context.ticket(self.accepted_at, self.client.tag, slot);
        let demand = connecting.selection.demand(&context.pools);
        context
            .backend_queue(self.service)
            .join(ticket, demand.clone());
        context.counters(self.service).waiting.add(1);
        self.stage = Stage::Queued(Box::new(Queued {
            connecting,
            since: context.now,
            ticket,
            demand,
        }));
        self.renew_demand(context);
        context.serve_backend_queue(self.service);
        Outcome::Wait
    }

    /// Adapts a queued client to new pools. A backend that has failed for it may have returned, and
    /// a sticky client may belong to another one.
    fn renew_demand(&mut self, context: &WorkerContext) {
        let pools = &context.pools;
        let client = pools
            .needs_address(self.service)
            .then(|| self.client_address());
        if let Stage::Queued(queued) = &mut self.stage
            && queued.connecting.pools_version != pools.version
        {
            let address = client.flatten().map(|client| client.ip());
            let selection = BackendSelection::new(self.service, 0, address);
            let before = std::mem::replace(&mut queued.demand, selection.demand(pools));
            queued.connecting.selection = selection;
            queued.connecting.pools_version = pools.version;
            context.backend_queue(self.service).change_demand(
                queued.ticket,
                &before,
                queued.demand.clone(),
            );
        }
    }

    /// Clients don't pile up at a service without any backend: there the timeout counts from the
    /// loss of the last one.
    #[cold]
    fn queue_deadline(&self, queued: &Queued, context: &WorkerContext) -> Time {
        let since = match context.pools.unserved_since(self.service) {
            Some(unserved_since) => unserved_since.min(self.accepted_at),
            None => queued.since - queued.connecting.delays.queued_for,
        };
        since + context.timeouts(self.service).queue
    }

    /// Connects a queued client to the backend at which a place is reserved for it.
    pub(crate) fn take_place(
        &mut self,
        place: BackendPlace,
        slot: usize,
        context: &mut WorkerContext,
    ) -> Outcome {
        if let Stage::Queued(queued) = &self.stage
            && place.pools_version < context.pools.version
        {
            // The other worker had older pools, so its choice may be a former primary.
            context
                .backend_queue(self.service)
                .join(queued.ticket, queued.demand.clone());
            drop(place);
            context.serve_backend_queue(self.service);
            return Outcome::Wait;
        }
        self.connect_from_queue((place.target, place.permit), slot, context)
    }

    fn connect_from_queue(
        &mut self,
        chosen: (PoolTarget, BackendPermit),
        slot: usize,
        context: &mut WorkerContext,
    ) -> Outcome {
        let Stage::Queued(mut queued) = std::mem::replace(&mut self.stage, Stage::Accepted) else {
            return Outcome::Close(CloseReason::Cut);
        };
        context
            .backend_queue(self.service)
            .leave(queued.ticket, &queued.demand);
        context.counters(self.service).waiting.subtract_one();
        let waited = context.now.since(queued.since);
        context.counters(self.service).count_queued(waited);
        queued.connecting.delays.queued_for += waited;
        self.stage = Stage::Connecting(queued.connecting);
        self.connect(Some(chosen), slot, context)
    }

    /// Applies the timeout of a client that waits for a place or for a verdict.
    #[cold]
    fn check_wait(&mut self, slot: usize, context: &mut WorkerContext) -> Outcome {
        if self
            .deadline(context)
            .is_some_and(|deadline| context.now < deadline)
        {
            return Outcome::Wait;
        }
        match self.stage {
            Stage::AwaitingVerdict { retry_at, delays }
                if retry_at < self.verdict_deadline(delays, context) =>
            {
                self.connect_again(slot, context)
            }
            Stage::Queued(ref mut queued) => {
                // A slow first check must not keep the client from the other backends.
                queued.connecting.selection.skip_unchecked();
                match queued.connecting.selection.next(&context.pools) {
                    Some(chosen) => self.connect_from_queue(chosen, slot, context),
                    None => {
                        let rejection = queued.connecting.selection.rejection(&context.pools);
                        self.reject(rejection, context)
                    }
                }
            }
            _ => self.reject(Rejection::NoBackend, context),
        }
    }

    fn reject(&self, rejection: Rejection, context: &WorkerContext) -> Outcome {
        if let Some(report) = rejection.to_report(context.service_id(self.service)) {
            context.report(report);
        }
        Outcome::Close(CloseReason::Rejected(rejection))
    }

    /// Gives up the running attempt, and passes its place on.
    fn abandon_attempt(&mut self, context: &WorkerContext) {
        if let Stage::Connecting(connecting) = &mut self.stage
            && let Some(attempt) = connecting.attempt.take()
        {
            attempt.abandon();
            context.serve_backend_queue(self.service);
        }
    }

    /// Starts an attempt to connect to the `chosen` backend, or else to the next one.
    fn connect(
        &mut self,
        mut chosen: Option<(PoolTarget, BackendPermit)>,
        slot: usize,
        context: &mut WorkerContext,
    ) -> Outcome {
        let service = self.service;
        let Stage::Connecting(connecting) = &mut self.stage else {
            return Outcome::Wait;
        };
        let selection = &mut connecting.selection;
        let mut prefers_fresh = std::mem::take(&mut connecting.prefers_fresh_port);
        let mut lacks_port = false;
        loop {
            let Some((target, permit)) = chosen.take().or_else(|| selection.next(&context.pools))
            else {
                return if !selection.has_tried_all(&context.pools) {
                    self.join_queue(slot, context)
                } else if lacks_port {
                    self.await_port(context)
                } else {
                    self.await_verdict(slot, context)
                };
            };
            let tag = context.next_tag();
            let token = EventSource::Connection { slot, tag }.token();
            let request = Request {
                backend: target.address,
                destination: context
                    .destination(service, &target, || self.client.socket().local_addr().ok()),
                open: permit.open(),
                prefers_fresh: std::mem::take(&mut prefers_fresh),
                congestion_control: context.config.settings.congestion_control.as_deref(),
                now: context.now,
            };
            let started = context.config.source_ports.connect(&request);
            let side = started.and_then(|(socket, source_port)| {
                match Side::connecting(socket, &context.registry, token, tag) {
                    Ok(side) => Ok((side, source_port)),
                    Err(_) => Err(StartError::Resources),
                }
            });
            match side {
                Ok((side, source_port)) => {
                    context.record_placed(service, &target);
                    if selection.is_retry() || request.prefers_fresh {
                        context.count_retry(service, self.record.as_deref_mut());
                    }
                    let started = context.now;
                    let times_out_at = started + context.timeouts(service).connect;
                    let limit = context.connect_time(target.backend).limit();
                    let overdue_at = (!selection.is_second_chance()).then(|| started + limit);
                    connecting.attempt = Some(ConnectAttempt {
                        target,
                        permit,
                        side,
                        source_port,
                        started,
                        overdue_at,
                        times_out_at,
                    });
                    return Outcome::Wait;
                }
                Err(StartError::Resources) => {
                    context.out_of_resources = true;
                    return Outcome::Close(CloseReason::Rejected(Rejection::Resources));
                }
                Err(StartError::Failed(reason)) => {
                    selection.exclude(target);
                    if reason == ConnectFailure::NoPort {
                        lacks_port = true;
                        context.report_no_port(target);
                    } else {
                        context.report_connect_failure(self.service, target, reason);
                    }
                    drop(permit);
                    context.serve_backend_queue(service);
                }
            }
        }
    }

    fn start_relaying(&mut self, context: &mut WorkerContext) {
        let Stage::Connecting(connecting) = &mut self.stage else {
            return;
        };
        let Some(ConnectAttempt {
            target,
            permit,
            mut side,
            source_port,
            started,
            ..
        }) = connecting.attempt.take()
        else {
            return;
        };
        if source_port.is_some() {
            self.origin.get_or_insert_default().source_port = source_port;
        }
        if let Some(header) = target.proxy_header {
            connect::send_header(header, self.addresses(), &mut side);
        }
        let duration = context.now.since(started);
        if let Some(record) = &mut self.record {
            let backend = target.backend;
            let address = context.destination(self.service, &target, || {
                self.client.socket().local_addr().ok()
            });
            let waited = started.since(self.accepted_at);
            record.served = Some(Served {
                backend,
                address,
                seen_as: side.socket().local_addr().ok(),
                waited,
                connected_after: duration,
            });
        }
        context.connect_time(target.backend).record(duration);
        if context.pools.is_avoided(self.service, target.endpoint()) {
            let (backend, address) = (target.backend, target.address);
            context.report(ProxyReport::ConnectSucceeded { backend, address });
        }
        let counters = context.counters(self.service);
        counters.count_connect(duration);
        context.retry_waiting |= context.has_retrying_clients && counters.waiting.get() > 0;
        let counters = context.count_open_connection(target.endpoint(), permit);
        counters.backend.connections.add(1);
        self.stage = Stage::Relaying(Relay::new(side, counters, context.now));
    }

    /// Repeats a failed or overdue attempt if its reused source port may be the cause. That is no
    /// failure of the backend. Returns `None` if the attempt stays as it is.
    fn retry_from_fresh_port(
        &mut self,
        slot: usize,
        context: &mut WorkerContext,
    ) -> Option<Outcome> {
        let Stage::Connecting(connecting) = &mut self.stage else {
            return None;
        };
        let source_port = connecting.attempt.as_mut()?.source_port.as_mut()?;
        if !source_port.record_failure(context.now) {
            return None;
        }
        connecting.prefers_fresh_port = true;
        Some(self.repeat_attempt(slot, context))
    }

    /// Replaces the running attempt by a new one, which keeps its place at the same backend.
    fn repeat_attempt(&mut self, slot: usize, context: &mut WorkerContext) -> Outcome {
        let Stage::Connecting(connecting) = &mut self.stage else {
            return Outcome::Wait;
        };
        let chosen = connecting.attempt.take().map(|attempt| {
            attempt.side.reset();
            (attempt.target, attempt.permit)
        });
        self.connect(chosen, slot, context)
    }

    fn retry_after_failure(
        &mut self,
        reason: ConnectFailure,
        slot: usize,
        context: &mut WorkerContext,
    ) -> Outcome {
        if let Some(outcome) = self.retry_from_fresh_port(slot, context) {
            return outcome;
        }
        let Stage::Connecting(connecting) = &mut self.stage else {
            return Outcome::Wait;
        };
        let Some(attempt) = &connecting.attempt else {
            return Outcome::Wait;
        };
        let target = attempt.target;
        // An error after a long silence, such as that of ARP, is no answer of the backend.
        let was_silent = reason == ConnectFailure::Timeout
            || reason != ConnectFailure::Refused
                && context.now.since(attempt.started) >= RETRY_PAUSE;
        connecting.delays.has_met_silence |= was_silent;
        let delays = connecting.delays;
        context.report_connect_failure(self.service, target, reason);
        let may_answer = was_silent && context.now < self.verdict_deadline(delays, context);
        if may_answer && context.pools.is_last_resort(self.service, &target) {
            context.count_retry(self.service, self.record.as_deref_mut());
            return self.repeat_attempt(slot, context);
        }
        let tried_for = context.now.since(self.accepted_at + delays.queued_for);
        let may_stick = tried_for < self.retry_time(context).max(LOST_SYN_TIME);
        if let Stage::Connecting(connecting) = &mut self.stage {
            let selection = &mut connecting.selection;
            if may_answer && selection.stays_after_silence(target, may_stick, &context.pools) {
                context.count_retry(self.service, self.record.as_deref_mut());
            } else {
                selection.exclude(target);
            }
        }
        self.abandon_attempt(context);
        self.connect(None, slot, context)
    }

    /// Gives up an overdue attempt if another backend is left. Otherwise the attempt continues.
    fn retry_after_delay(&mut self, slot: usize, context: &mut WorkerContext) -> Outcome {
        if let Some(outcome) = self.retry_from_fresh_port(slot, context) {
            return outcome;
        }
        let Stage::Connecting(connecting) = &mut self.stage else {
            return Outcome::Wait;
        };
        let Some(attempt) = &connecting.attempt else {
            return Outcome::Wait;
        };
        let target = attempt.target;
        let started = attempt.started;
        let PoolTarget {
            backend, address, ..
        } = target;
        if !context.keeps_port(self.service) {
            context.report(ProxyReport::ConnectOverdue { backend, address });
        }
        if !connecting.selection.exclude_slow(target, &context.pools) {
            return Outcome::Wait;
        }
        self.abandon_attempt(context);
        let waited = context.now.since(started);
        context.connect_time(backend).record(waited);
        if let Some(counters) = context.backend_counters(backend) {
            counters.count_connect_failure(ConnectFailure::Overdue);
        }
        self.connect(None, slot, context)
    }

    /// Relays data in both directions, and counts it.
    fn relay(&mut self, slot: usize, context: &mut WorkerContext) -> Outcome {
        let Stage::Relaying(relay) = &mut self.stage else {
            return Outcome::Wait;
        };
        let idle_since = relay.last_activity();
        let (bytes, outcome) = relay.advance(&mut self.client, context);
        if !relay.has_backend() {
            context.serve_backend_queue(self.service);
        }
        let counters = context.counters(self.service);
        if self.exchange.awaits_reply() {
            if bytes.sent > 0 {
                // From the client's last byte, or else from the connect: a slow client is not the
                // backend's fault.
                let waited = if bytes.received > 0 {
                    Duration::ZERO
                } else {
                    context.now.since(idle_since)
                };
                counters.count_first_byte(waited);
                relay.count_first_byte(waited);
                self.exchange = Exchange::Replied;
            } else if relay.has_backend_closed_first() {
                self.exchange = Exchange::Ends(Ending::NoReply);
            } else if bytes.received > 0 && self.exchange == Exchange::Silent {
                self.exchange = Exchange::Requested;
                if context.now.since(self.accepted_at) >= LATE_REQUEST {
                    self.origin.get_or_insert_default().asked_at = Some(context.now);
                }
            }
        }
        self.reply = relay.count_reply(self.reply, bytes, || {
            self.exchange == Exchange::Requested
                && is_hasty(self.origin.as_deref(), self.accepted_at, context.now)
        });
        counters.received.add(bytes.received);
        counters.sent.add(bytes.sent);
        if let Some(record) = &mut self.record {
            record.bytes += bytes;
        }
        let token = EventSource::Connection {
            slot,
            tag: self.client.tag,
        }
        .token();
        if self
            .client
            .watch_writable(&context.registry, token)
            .is_err()
        {
            // Out of memory. Without the event the connection would hang.
            return Outcome::Close(CloseReason::Cut);
        }
        outcome
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_idle_connection_takes_at_most_112_bytes() {
        assert!(
            size_of::<Option<Connection>>() <= 112,
            "{} bytes",
            size_of::<Option<Connection>>()
        );
    }
}
