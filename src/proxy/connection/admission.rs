//! The beginning of a connection: the client's address, perhaps from a PROXY header, and the rules that depend on it.

use std::io::{ErrorKind, Read};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use super::super::side::{self, Side};
use super::super::sources::{Source, SourcePermit};
use super::{
    CLIENT_GONE, Connection, End, EventSource, Outcome, Rejection, ServiceIndex, Stage, WorkerContext,
};
use chinthe_core::Time;
use chinthe_wire::proxy_header::{self, Header};

/// A proxy sends its header at once. This time allows for retransmissions.
const HEADER_TIMEOUT: Duration = Duration::from_secs(5);

const NO_HEADER: Outcome = Outcome::Close(End::Rejected(Rejection::ProxyHeader));

/// Where a connection comes from.
#[derive(Debug, Default)]
pub(super) struct Origin {
    /// Only with limits per source.
    permit: Option<SourcePermit>,
    /// The addresses of client and target in the PROXY header.
    announced: Option<(SocketAddr, SocketAddr)>,
}

impl Connection {
    /// Starts to connect an accepted client to a backend. Returns `None` if the client is refused or gone.
    pub(in super::super) fn accept(
        client: TcpStream,
        has_waited: bool,
        service: ServiceIndex,
        slot: usize,
        context: &mut WorkerContext,
    ) -> Option<Self> {
        context.counters(service).connections.add(1);
        let (mut origin, mut needs_header) = (None, false);
        if has_waited || context.has_rules_for_addresses(service) {
            let permit = client.peer_addr().map_err(|_| Rejection::ClientGone).and_then(|address| {
                needs_header = context.needs_header(service, address.ip());
                if needs_header { Ok(None) } else { context.take_permit(service, address.ip()) }
            });
            match permit {
                Ok(None) => {}
                Ok(permit) => origin = Some(Box::new(Origin { permit, announced: None })),
                Err(rejection) => {
                    context.counters(service).count_rejection(rejection);
                    context.remove_connection(service);
                    side::reset(client);
                    return None;
                }
            }
        }
        let tag = context.next_tag();
        let token = EventSource::Connection { slot, tag }.token();
        let Ok(client) = Side::connected(client, &context.registry, token, tag) else {
            // Out of memory, or above epoll's limit of watched files.
            context.out_of_resources = true;
            context.counters(service).count_rejection(Rejection::Resources);
            context.remove_connection(service);
            return None;
        };
        context.counters(service).active.add(1);
        let (stage, accepted_at) = (Stage::Accepted, context.now);
        let mut connection =
            Self { service, client, stage, accepted_at, origin, record: None, is_queued: false };
        if !needs_header && let Outcome::Close(end) = connection.admit(slot, context) {
            connection.close(end, context);
            return None;
        }
        Some(connection)
    }

    fn admit(&mut self, slot: usize, context: &mut WorkerContext) -> Outcome {
        self.begin_selection(context);
        self.record = context.begin_record(self.service, || self.client_address());
        if context.has_queue(self.service) {
            self.wait_for_backend(slot, context)
        } else {
            self.connect(slot, context)
        }
    }

    /// The header stays in the socket until it is complete, so a slow sender needs no buffer.
    #[inline(never)]
    pub(super) fn read_header(&mut self, slot: usize, context: &mut WorkerContext) -> Outcome {
        let mut bytes = [0; proxy_header::LONGEST];
        let count = match self.client.socket().peek(&mut bytes) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Outcome::Wait,
            Ok(0) | Err(_) => return CLIENT_GONE,
            Ok(count) => count,
        };
        let (length, announced) = match proxy_header::read(&bytes[..count]) {
            Header::Complete { length, addresses } => (length, addresses),
            Header::Incomplete if !self.client.has_ended() => return Outcome::Wait,
            Header::Incomplete | Header::Malformed => return NO_HEADER,
        };
        if self.client.socket().read_exact(&mut bytes[..length]).is_err() {
            return CLIENT_GONE;
        }
        self.origin.get_or_insert_default().announced = announced;
        let Some(client) = self.client_address() else { return CLIENT_GONE };
        match context.take_permit(self.service, client.ip()) {
            Ok(permit) => self.origin.get_or_insert_default().permit = permit,
            Err(rejection) => return Outcome::Close(End::Rejected(rejection)),
        }
        self.accepted_at = context.now;
        self.admit(slot, context)
    }

    pub(super) fn header_deadline(&self, context: &WorkerContext) -> Time {
        self.accepted_at + context.timeouts(self.service).client.min(HEADER_TIMEOUT)
    }

    pub(super) fn check_header_timeout(&self, context: &WorkerContext) -> Outcome {
        if context.now >= self.header_deadline(context) { NO_HEADER } else { Outcome::Wait }
    }

    fn announced(&self) -> Option<(SocketAddr, SocketAddr)> {
        self.origin.as_ref()?.announced
    }

    /// The addresses of client and target. `None` if the client has reset the connection.
    pub(super) fn addresses(&self) -> Option<(SocketAddr, SocketAddr)> {
        let socket = self.client.socket();
        self.announced().or_else(|| socket.peer_addr().ok().zip(socket.local_addr().ok()))
    }

    /// `None` if the client has reset the connection.
    pub(super) fn client_address(&self) -> Option<SocketAddr> {
        match self.announced() {
            // A proxy with one socket for both IP versions announces IPv4 clients in IPv6 notation.
            Some((client, _)) => Some(SocketAddr::new(client.ip().to_canonical(), client.port())),
            None => self.client.socket().peer_addr().ok(),
        }
    }

    /// Where the client connects from. `None` if it has reset the connection.
    pub(in super::super) fn source(&self) -> Option<Source> {
        self.client_address().map(|address| address.ip().into())
    }

    /// Counts the connection for the limits per source if a reload has added one.
    pub(in super::super) fn take_missing_permit(&mut self, context: &WorkerContext) {
        let has_permit = self.origin.as_ref().is_some_and(|origin| origin.permit.is_some());
        if !has_permit && !matches!(self.stage, Stage::Accepted) && context.limits_sources(self.service) {
            let permit = self.source().and_then(|source| context.add_permit(self.service, source));
            self.origin.get_or_insert_default().permit = permit;
        }
    }
}
