//! Relays data between a client and its backend.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use mio::Registry;
use serde::{Deserialize, Serialize};

use crate::context::WorkerContext;
use crate::counters::worker::TargetCounters;
use crate::limits::load::BackendPermit;
use crate::model::ending::{Ending, LONGEST_REPLY_TIME, Reply};
use crate::model::record::{Bytes, CloseReason};
use crate::ports::PortState;
use crate::socket::attachments::{Incoming, Outgoing};
use crate::socket::flow::{Flow, MovedFlow, Progress};
use crate::socket::side::{MovedSide, Side};
use chinthe_config::Timeouts;
use chinthe_model::{EndpointId, Time};

/// The shortest time between two checks whether a client has acknowledged its last bytes. epoll has
/// no event for that.
const DELIVERY_POLL: Duration = Duration::from_millis(5);

/// The values of `timeout.client` and `timeout.server` that apply to a connection at present.
#[derive(Clone, Copy)]
struct IdleTimeouts {
    client: Duration,
    server: Duration,
}

impl IdleTimeouts {
    #[inline]
    fn new(timeouts: &Timeouts, reply: Reply) -> Self {
        let Timeouts { client, server, .. } = *timeouts;
        if reply != Reply::NotAsked {
            return Self { client, server };
        }
        Self {
            client: timeouts.client_before_data.unwrap_or(client),
            server: timeouts.server_before_data.unwrap_or(server),
        }
    }
}

/// The backend's side of a connection, and the data in both directions.
#[derive(Debug)]
pub(crate) struct Relay {
    /// Still counts after the backend was removed from the plan.
    counters: Arc<TargetCounters>,
    pub(crate) backend: Side,
    /// From the client to the backend.
    upload: Flow,
    /// From the backend to the client.
    download: Flow,
    last_activity: Time,
}

/// A [`Relay`] on its way to a new daemon.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct MovedRelay {
    pub(super) endpoint: EndpointId,
    backend: MovedSide,
    upload: MovedFlow,
    download: MovedFlow,
    last_activity: Time,
}

impl Relay {
    pub(crate) fn new(backend: Side, counters: Arc<TargetCounters>, now: Time) -> Self {
        let (upload, download) = Default::default();
        Self {
            counters,
            backend,
            upload,
            download,
            last_activity: now,
        }
    }

    pub(crate) fn export(self, out: &mut Outgoing, registry: &Registry) -> MovedRelay {
        MovedRelay {
            endpoint: self.endpoint(),
            backend: self.backend.export(out, registry),
            upload: self.upload.export(out),
            download: self.download.export(out),
            last_activity: self.last_activity,
        }
    }

    /// Counts the connection at its backend as the old daemon did. `None` if an attachment is missing.
    pub(crate) fn import(
        moved: &MovedRelay,
        permit: BackendPermit,
        attachments: &Incoming,
        context: &mut WorkerContext,
    ) -> Option<Self> {
        let relay = Self {
            upload: Flow::import(&moved.upload, attachments)?,
            download: Flow::import(&moved.download, attachments)?,
            backend: Side::import(&moved.backend, attachments, context.next_tag())?,
            counters: context.count_open_connection(moved.endpoint, permit),
            last_activity: moved.last_activity,
        };
        if !relay.has_backend() {
            relay.release_backend();
        }
        Some(relay)
    }

    /// `None` if the backend has reset the connection.
    pub(crate) fn backend_address(&self) -> Option<SocketAddr> {
        self.backend.socket().peer_addr().ok()
    }

    pub(crate) fn endpoint(&self) -> EndpointId {
        self.counters.endpoint
    }

    pub(crate) fn last_activity(&self) -> Time {
        self.last_activity
    }

    /// See [`Flow::is_bulk`].
    #[inline]
    pub(crate) fn is_bulk(&self) -> bool {
        self.download.is_bulk() || self.upload.is_bulk()
    }

    /// Whether the backend has ended its stream, and the client has not.
    pub(crate) fn has_backend_closed_first(&self) -> bool {
        self.download.is_ending() && !self.upload.is_ending()
    }

    /// Returns the state of the reply after these bytes, and counts its change. `is_hasty` tells whether
    /// a client that ends its stream now has not waited for the backend.
    #[inline]
    pub(crate) fn count_reply(
        &self,
        before: Reply,
        bytes: Bytes,
        is_hasty: impl FnOnce() -> bool,
    ) -> Reply {
        let after = before.after(bytes, self.upload.is_ending());
        match (before == Reply::Missed, after == Reply::Missed) {
            (false, true) => {
                if !self.backend.is_reset && is_hasty() {
                    return Reply::Waived;
                }
                self.counters.count_unanswered();
            }
            // Some clients end their stream after the request, and then wait for the reply.
            (true, false) => self.counters.backend.unanswered.subtract_one(),
            _ => {}
        }
        after
    }

    pub(crate) fn count_first_byte(&self, waited: Duration) {
        self.counters.backend.count_first_byte(waited);
        self.counters.load.reply_times.record(waited);
    }

    /// Relays data in both directions. Returns the bytes that were written.
    pub(crate) fn advance(
        &mut self,
        client: &mut Side,
        context: &mut WorkerContext,
    ) -> (Bytes, Outcome) {
        let waited = || context.now.since(self.last_activity);
        self.upload.record_wait(waited);
        self.download.record_wait(waited);
        let had_backend = self.has_backend();
        let backend = &mut self.backend;
        let mut up = Progress::default();
        let mut down = Progress::default();
        // One direction can find out that a side is reset. That ends the other direction too, so
        // both run again.
        loop {
            let resets = (client.is_reset, backend.is_reset);
            let is_last = self.download.is_done();
            up = up.and(
                self.upload
                    .advance(client, backend, &mut context.buffers, is_last),
            );
            let is_last = self.upload.is_done();
            down = down.and(
                self.download
                    .advance(backend, client, &mut context.buffers, is_last),
            );
            if (client.is_reset, backend.is_reset) == resets {
                break;
            }
        }
        // Keepalive or a reset can end a side after its end of stream. No read shows that any more.
        if backend.has_error {
            self.upload.abandon();
        }
        if client.has_error && self.upload.is_done() {
            self.download.abandon();
        }
        if had_backend && !self.has_backend() {
            self.release_backend();
        }
        if up.is_active || down.is_active {
            self.last_activity = context.now;
            self.counters.backend.received.add(up.written);
            if down.written > 0 {
                self.counters.backend.sent.add(down.written);
                self.counters.load.unanswered_streak.end();
            }
        }
        let outcome = if self.is_done() {
            self.finish(client)
        } else if up.has_more || down.has_more {
            Outcome::Continue
        } else {
            Outcome::Wait
        };
        (
            Bytes {
                received: up.written,
                sent: down.written,
            },
            outcome,
        )
    }

    fn is_done(&self) -> bool {
        self.upload.is_done() && self.download.is_done()
    }

    /// Decides the outcome after both directions have ended. Servers often send an error message
    /// and then a reset, so the client gets the reset only after all bytes before it. The bytes
    /// before the end of a stream are delivered, too, if their sender has failed since.
    fn finish(&self, client: &Side) -> Outcome {
        let has_lost_backend = self.backend.is_reset || self.backend.has_error;
        let has_lost_client_after_end = client.has_error && !client.is_reset;
        if has_lost_backend && client.is_delivering()
            || has_lost_client_after_end && self.backend.is_delivering()
        {
            Outcome::Wait
        } else {
            Outcome::Close(CloseReason::Closed)
        }
    }

    /// Whether the proxy waits for the client, and whether for the backend: for data, or until it
    /// accepts what was sent.
    fn awaits(&self) -> (bool, bool) {
        let reads = |flow: &Flow| !flow.is_ending() && !flow.is_blocked();
        let client = reads(&self.upload) || self.download.is_blocked();
        (client, reads(&self.download) || self.upload.is_blocked())
    }

    /// Applies the timeouts that have expired, if any.
    pub(crate) fn check_timeouts(
        &mut self,
        client: &Side,
        reply: &mut Reply,
        timeouts: &Timeouts,
        now: Time,
    ) -> Outcome {
        let timeouts = IdleTimeouts::new(timeouts, *reply);
        let idle = now.since(self.last_activity);
        if matches!(*reply, Reply::Awaited | Reply::Waived) && idle >= LONGEST_REPLY_TIME {
            *reply = Reply::Missed;
            self.counters.count_unanswered();
        }
        if self.is_done() {
            return if idle < timeouts.client {
                self.finish(client)
            } else {
                Outcome::Close(CloseReason::Closed)
            };
        }
        let (awaits_client, awaits_backend) = self.awaits();
        if idle >= timeouts.server && (awaits_backend || !awaits_client) {
            let is_client_silent = awaits_client && idle >= timeouts.client;
            return Outcome::Close(if is_client_silent {
                CloseReason::ClientTimeout
            } else {
                CloseReason::ServerTimeout
            });
        }
        if idle < timeouts.client || !awaits_client {
            return Outcome::Wait;
        }
        if !awaits_backend || self.download.is_blocked() {
            return Outcome::Close(CloseReason::ClientTimeout);
        }
        // The backend receives an end of stream and may still answer.
        self.upload.end();
        Outcome::Continue
    }

    /// When [`check_timeouts`](Self::check_timeouts) must be called.
    pub(crate) fn deadline(&self, reply: Reply, timeouts: &Timeouts, now: Time) -> Time {
        if self.is_done() {
            // The pauses grow, so that a client that doesn't read costs little.
            return now + DELIVERY_POLL.max(now.since(self.last_activity) / 8);
        }
        let timeouts = IdleTimeouts::new(timeouts, reply);
        let timeout = match self.awaits() {
            (true, true) => timeouts.client.min(timeouts.server),
            (true, false) => timeouts.client,
            (false, true | false) => timeouts.server,
        };
        if matches!(reply, Reply::Awaited | Reply::Waived) {
            self.last_activity + timeout.min(LONGEST_REPLY_TIME)
        } else {
            self.last_activity + timeout
        }
    }

    /// Why the connection ends, if the worker was told `end`.
    pub(crate) fn end(&self, client: &Side, end: CloseReason) -> CloseReason {
        match end {
            CloseReason::Closed if client.is_reset => CloseReason::ClientReset,
            CloseReason::Closed if self.backend.is_reset => CloseReason::BackendReset,
            _ => end,
        }
    }

    /// The open connections to the backend's address, this one included.
    pub(crate) fn backend_connections(&self) -> usize {
        self.counters.load.open() + usize::from(!self.has_backend())
    }

    /// Whether the connection counts for its backend. That ends when the backend's socket fails,
    /// although a slow client can need long for the last bytes.
    pub(crate) fn has_backend(&self) -> bool {
        !self.upload.is_abandoned()
    }

    fn release_backend(&self) {
        self.counters.load.connections.remove_one();
    }

    /// Whether the client waits for data, or a side has not received all that the other one has sent.
    fn is_in_use(&self, client: &Side, reply: Reply) -> bool {
        let client_waits = reply.is_outstanding() || client.has_ended();
        client_waits && !self.download.is_done()
            || self.upload.is_blocked()
            || self.download.is_blocked()
            || client.is_delivering()
            || self.backend.is_delivering()
    }

    /// Closes both sides. A reset is passed on, and a stream that is cut ends with one. Returns the
    /// state of the source port towards the backend.
    pub(crate) fn close(
        self,
        client: Side,
        end: CloseReason,
        ending: Ending,
        reply: Reply,
    ) -> PortState {
        self.counters.backend.count_ending(ending);
        // A blocked client may never have finished its request.
        if reply == Reply::Awaited && end != CloseReason::Blocked
            || reply == Reply::Waived && ending == Ending::ReplyTimeout
        {
            self.counters.count_unanswered();
        }
        if self.has_backend() {
            self.release_backend();
        }
        match (client.is_reset, self.backend.is_reset) {
            (true, true) => PortState::Free,
            (true, false) => {
                self.backend.reset();
                PortState::Free
            }
            (false, true) => {
                client.reset();
                PortState::Free
            }
            (false, false) if self.is_done() => {
                let has_timed_out = matches!(ending, Ending::IdleTimeout | Ending::ReplyTimeout);
                if has_timed_out && reply.is_outstanding() {
                    // The backend has closed because of the proxy's end of stream, without a reply.
                    client.reset();
                } else if !client.has_ended() {
                    // After the client's timeout, the proxy has not read what the client sent.
                    client.close_gracefully();
                }
                // A read can find the backend's end of stream before epoll reports it.
                if self.download.is_abandoned() && !self.backend.has_ended() {
                    PortState::HalfClosed
                } else if self.upload.has_ended_first() {
                    PortState::TimeWait
                } else {
                    PortState::Free
                }
            }
            (false, false) => {
                let is_timeout =
                    matches!(end, CloseReason::ClientTimeout | CloseReason::ServerTimeout);
                let is_idle = is_timeout && !self.is_in_use(&client, reply);
                let is_half_closed =
                    (is_idle || self.upload.is_done()) && !self.backend.has_ended();
                let has_client_all = self.download.is_done() && !self.upload.is_blocked();
                for (side, has_all) in [
                    (client, has_client_all),
                    (self.backend, self.upload.is_done()),
                ] {
                    if is_idle || has_all {
                        side.close_gracefully();
                    } else {
                        side.reset();
                    }
                }
                if is_half_closed {
                    PortState::HalfClosed
                } else {
                    PortState::Free
                }
            }
        }
    }
}

/// What the worker does with a connection after its turn.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// Wait for an event or the deadline.
    Wait,
    /// Give the connection another turn soon.
    Continue,
    /// Close the connection.
    Close(CloseReason),
}
