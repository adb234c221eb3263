//! The UDP sessions of one worker, within the limits of connections.

use std::collections::HashMap;
use std::io;
use std::time::Duration;

use super::super::session::{Client, DATAGRAMS_PER_TURN, Session};
use super::super::{Rejection, datagram};
use super::{End, EventSource, Listener, ProxyReport, ReportLimiter, ServiceIndex, Timers, WorkerContext};
use chinthe_core::Time;

/// No datagram is longer.
const LONGEST: usize = 65_536;

/// A service counts as full for this time after it has dropped a datagram of a new client.
const FULL_TIME: Duration = Duration::from_secs(5);

pub(super) struct Sessions {
    slots: Vec<Option<Session>>,
    free: Vec<usize>,
    by_client: HashMap<Client, usize>,
    timers: Timers,
    /// The services that count as full, and until when.
    full: Vec<(ServiceIndex, Time)>,
    reports: ReportLimiter,
    buffer: Vec<u8>,
}

pub(super) fn find_listener(listeners: &[Listener], number: usize) -> Option<&Listener> {
    listeners.get(listeners.binary_search_by_key(&number, |listener| listener.number).ok()?)
}

impl Sessions {
    #[cold]
    pub(super) fn new(now: Time) -> Self {
        let (slots, free, by_client, full, reports) = Default::default();
        Self {
            slots,
            free,
            by_client,
            timers: Timers::starting_at(now),
            full,
            reports,
            buffer: vec![0; LONGEST],
        }
    }

    pub(super) fn len(&self) -> usize {
        self.by_client.len()
    }

    /// Passes up to [`DATAGRAMS_PER_TURN`] datagrams of the listener at `port` on.
    #[inline(never)]
    pub(super) fn receive_datagrams(
        &mut self,
        listener: &mut Listener,
        port: u16,
        tcp_connections: usize,
        context: &mut WorkerContext,
    ) {
        // The sender of a datagram can be forged. Half of the limit therefore stays free for TCP.
        let max_connections = context.config.max_connections;
        let limit = max_connections
            .div_ceil(2)
            .min(max_connections.saturating_sub(tcp_connections))
            .min(context.config.max_sessions);
        for _ in 0..DATAGRAMS_PER_TURN {
            let (length, address, target) = match datagram::receive(&listener.socket, &mut self.buffer) {
                Ok(received) => received,
                Err(error) => {
                    listener.is_ready = error.kind() == io::ErrorKind::Interrupted;
                    return;
                }
            };
            let client = Client { address, frontend: (target, port).into(), listener: listener.number };
            let known = self.by_client.get(&client).copied();
            if let Some(slot) = known.or_else(|| self.begin(listener.service, client, limit, context))
                && let Some(session) = &mut self.slots[slot]
                && let Err(rejection) = session.send(&self.buffer[..length], context)
            {
                self.end(slot, End::Rejected(rejection), context);
            }
        }
    }

    /// A stale event does no harm: the slot is empty, or its new session has nothing to read.
    #[inline(never)]
    pub(super) fn relay_answers(&mut self, slot: usize, listeners: &[Listener], context: &WorkerContext) {
        if let Some(Some(session)) = self.slots.get_mut(slot)
            && let Some(listener) = find_listener(listeners, session.client.listener)
            && let Err(rejection) = session.relay_answers(&listener.socket, &mut self.buffer, context)
        {
            self.end(slot, End::Rejected(rejection), context);
        }
    }

    /// Returns the slot of the new session, unless the client is refused.
    fn begin(
        &mut self,
        service: ServiceIndex,
        client: Client,
        limit: usize,
        context: &mut WorkerContext,
    ) -> Option<usize> {
        context.counters(service).connections.add(1);
        if self.len() >= limit || !context.add_connection(service) {
            self.mark_full(service, context);
            return None;
        }
        let slot = self.free.pop().unwrap_or_else(|| {
            self.slots.push(None);
            self.slots.len() - 1
        });
        match Session::begin(service, client, EventSource::Session(slot).token(), context) {
            Ok(session) => {
                self.timers.set(slot, session.deadline(context));
                self.slots[slot] = Some(session);
                self.by_client.insert(client, slot);
                Some(slot)
            }
            Err(rejection) => {
                self.free.push(slot);
                context.remove_connection(service);
                self.count_rejection(service, rejection, context);
                None
            }
        }
    }

    fn mark_full(&mut self, service: ServiceIndex, context: &WorkerContext) {
        context.counters(service).count_rejection(Rejection::Resources);
        context.counters(service).set_full(true);
        self.full.retain(|(other, _)| *other != service);
        self.full.push((service, context.now + FULL_TIME));
        if self.reports.is_due(context.now) {
            context.report(ProxyReport::Full { service: context.service_id(service), main_source: None });
        }
    }

    fn count_rejection(&mut self, service: ServiceIndex, rejection: Rejection, context: &WorkerContext) {
        context.counters(service).count_rejection(rejection);
        context.shared.shortages.add((rejection == Rejection::Resources).into());
        if rejection == Rejection::NoBackend && self.reports.is_due(context.now) {
            context.report(ProxyReport::NoBackend { service: context.service_id(service) });
        }
    }

    fn end(&mut self, slot: usize, end: End, context: &WorkerContext) {
        let Some(session) = self.slots[slot].take() else { return };
        self.by_client.remove(&session.client);
        self.timers.remove(slot);
        self.free.push(slot);
        if let End::Rejected(rejection) = end {
            self.count_rejection(session.service, rejection, context);
        }
        session.end(end, context);
    }

    pub(super) fn end_all(
        &mut self,
        end: End,
        context: &WorkerContext,
        is_selected: impl Fn(&Session) -> bool,
    ) {
        for slot in 0..self.slots.len() {
            if self.slots[slot].as_ref().is_some_and(&is_selected) {
                self.end(slot, end, context);
            }
        }
    }

    /// Ends the sessions of lost backends. The client's next datagram begins a session at another one.
    pub(super) fn follow_pools(&mut self, context: &WorkerContext) {
        for end in [End::BackendDown, End::BackendReturned] {
            self.end_all(end, context, |session| session.reason_to_leave(context) == Some(end));
        }
    }

    #[inline(never)]
    pub(super) fn check_timeouts(&mut self, context: &WorkerContext) {
        while let Some(slot) = self.timers.take_expired(context.now) {
            match self.slots[slot].as_ref().map(|session| session.deadline(context)) {
                Some(deadline) if deadline > context.now => self.timers.set(slot, deadline),
                // UDP has no other orderly end.
                Some(_) | None => self.end(slot, End::Closed, context),
            }
        }
        for (service, _) in self.full.extract_if(.., |(_, until)| *until <= context.now) {
            context.counters(service).set_full(false);
        }
    }

    #[inline(never)]
    pub(super) fn next_timeout(&self) -> Option<Time> {
        self.timers.next()
    }
}
