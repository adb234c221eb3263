//! The UDP sessions and the waiting datagrams on their way to a new daemon.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::{LEAVE_TIME, Sessions, Waiting, find_listener};
use crate::context::WorkerContext;
use crate::limits::load::BackendPermit;
use crate::model::plan::ServiceIndex;
use crate::model::record::CloseReason;
use crate::socket::attachments::{Incoming, Outgoing};
use crate::socket::listener::Listener;
use crate::socket::token::EventSource;
use crate::udp::session::{MovedClient, MovedSession, Session};
use chinthe_model::Time;

/// A client's datagram that the old daemon has read, and that the new one has to pass on.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct MovedDatagram {
    pub(crate) client: MovedClient,
    since: Time,
    bytes: Range<usize>,
}

impl Sessions {
    /// Number of slots, free ones included.
    pub(crate) fn slots(&self) -> usize {
        self.slots.len()
    }

    /// Gives the session in `slot` up for a new daemon, unless it has been active after `idle_since`.
    /// The further datagrams of its client wait for [`export_datagrams`](Self::export_datagrams).
    pub(crate) fn export_session(
        &mut self,
        slot: usize,
        idle_since: Time,
        listeners: &[Listener],
        out: &mut Outgoing,
        context: &WorkerContext,
    ) -> Option<(ServiceIndex, MovedSession)> {
        let listener = find_listener(listeners, self.slots[slot].as_ref()?.client.listener)?;
        let session = self.slots[slot].take_if(|session| session.last_activity <= idle_since)?;
        let is_leaving = self.unlist(slot, &session);
        if !is_leaving {
            self.moved.insert(session.client);
        }
        Some((
            session.service,
            session.export(listener, is_leaving, out, context),
        ))
    }

    /// Gives up the waiting datagrams whose sessions have moved, or else `all`.
    pub(crate) fn export_datagrams(
        &mut self,
        all: bool,
        listeners: &[Listener],
        out: &mut Outgoing,
    ) -> Vec<(ServiceIndex, MovedDatagram)> {
        let is_selected = |waiting: &mut Waiting| all || self.moved.contains(&waiting.client);
        let export = |waiting: Waiting| {
            self.waiting_bytes -= waiting.bytes.len();
            let listener = find_listener(listeners, waiting.client.listener)?;
            let datagram = MovedDatagram {
                client: waiting.client.export(listener),
                since: waiting.since,
                bytes: out.add_bytes(&waiting.bytes),
            };
            Some((waiting.service, datagram))
        };
        let selected = self.waiting.extract_if(.., is_selected);
        selected.filter_map(export).collect()
    }

    /// Continues a session of the old daemon, and counts it, also above the limits. As in a reload,
    /// it ends if its listener or its backend is gone. `None` if an attachment is missing.
    pub(crate) fn import_session(
        &mut self,
        moved: MovedSession,
        service: ServiceIndex,
        permit: BackendPermit,
        listeners: &[Listener],
        attachments: &Incoming,
        context: &WorkerContext,
    ) -> Option<()> {
        let is_leaving = moved.is_leaving;
        let client = moved.client.import(service, listeners);
        let slot = self.reserve_slot();
        let token = EventSource::Session(slot).token();
        let session = Session::import(moved, service, client, permit, token, attachments, context);
        let Some(session) = session else {
            self.free.push(slot);
            return None;
        };
        context.limits.sessions.add_one();
        let has_twin = !is_leaving && self.by_client.contains_key(&client);
        let can_continue = find_listener(listeners, client.listener).is_some()
            && session.register(context).is_ok();
        // A session that only waits for answers leaves the client's other session alone.
        if is_leaving || has_twin {
            self.leaving.insert(slot);
            self.leave_at = self.leave_at.max(Some(session.last_activity + LEAVE_TIME));
        } else {
            self.by_client.insert(client, slot);
        }
        self.list(slot, session);
        if can_continue {
            self.follow_pool(slot, context);
        } else {
            self.end(slot, CloseReason::Cut, context);
        }
        Some(())
    }

    /// Passes on a datagram that the old daemon has read. `None` if its bytes are missing.
    pub(crate) fn import_datagram(
        &mut self,
        moved: MovedDatagram,
        service: ServiceIndex,
        listeners: &[Listener],
        attachments: &Incoming,
        context: &mut WorkerContext,
    ) -> Option<()> {
        let bytes = attachments.bytes.get(moved.bytes)?;
        let client = moved.client.import(service, listeners);
        if find_listener(listeners, client.listener).is_some() {
            self.pass_on(service, client, moved.since, bytes, context);
        }
        Some(())
    }

    /// Lets the waiting datagrams begin their sessions.
    pub(crate) fn retry_waiting(&mut self, now: Time) {
        self.retry_at = Some(now);
    }
}
