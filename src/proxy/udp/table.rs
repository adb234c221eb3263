//! The UDP sessions of one worker, within the limits of connections.
//!
//! UDP has no end of a session, so most sessions are over long before their timeout. When a limit
//! is reached, a new client therefore replaces the session that has been idle longest. A limit that
//! all services share costs the service with the most sessions one.

mod batches;
pub(crate) mod moved;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::time::Duration;

use super::session::{Client, Session};
use crate::context::WorkerContext;
use crate::model::plan::ServiceIndex;
use crate::model::record::CloseReason;
use crate::model::report::{ProxyReport, Rejection, ReportLimiter};
use crate::socket::datagram::{Batch, Message};
use crate::socket::listener::Listener;
use crate::socket::token::EventSource;
use chinthe_model::Time;

/// A service counts as full for this time after it has dropped a datagram of a new client.
const FULL_TIME: Duration = Duration::from_secs(5);

/// How many datagrams may wait, and how many bytes they may have together.
const MOST_WAITING: usize = 4096;
const MOST_WAITING_BYTES: usize = 1 << 20;

/// How long a session that has to leave its backend waits for missing answers.
const LEAVE_TIME: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct Sessions {
    slots: Vec<Option<Session>>,
    free: Vec<usize>,
    by_client: HashMap<Client, usize>,
    /// The slots of the sessions that only wait for answers, and when they end. Their clients'
    /// datagrams begin other sessions.
    leaving: BTreeSet<usize>,
    leave_at: Option<Time>,
    /// For each service the slots of its sessions, by [`Session::listed_at`]. A datagram doesn't
    /// move an entry. The first entry is corrected when it is needed.
    by_activity: Vec<BTreeSet<(Time, usize)>>,
    waiting: Vec<Waiting>,
    waiting_bytes: usize,
    /// When the waiting datagrams get their next attempt.
    retry_at: Option<Time>,
    /// The clients whose sessions a new daemon has.
    moved: HashSet<Client>,
    /// The services that count as full, and until when.
    full: Vec<(ServiceIndex, Time)>,
    reports: ReportLimiter,
    /// Empty between two turns. `None` before the first one.
    batch: Option<Batch>,
}

/// A datagram that waits for the first check of a backend, or for a step of an upgrade.
struct Waiting {
    service: ServiceIndex,
    client: Client,
    since: Time,
    bytes: Vec<u8>,
}

pub(crate) fn find_listener(listeners: &[Listener], number: usize) -> Option<&Listener> {
    listeners.get(
        listeners
            .binary_search_by_key(&number, |listener| listener.number)
            .ok()?,
    )
}

impl Sessions {
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Session> {
        self.slots.iter().flatten()
    }

    pub(crate) fn get(&self, slot: usize) -> Option<&Session> {
        self.slots.get(slot)?.as_ref()
    }

    /// Ends the session in `slot` if an operator's order concerns it.
    pub(crate) fn follow_orders(&mut self, slot: usize, context: &WorkerContext) {
        if let Some(end) = self
            .get(slot)
            .and_then(|one| one.ordered_end(slot, context))
        {
            self.end(slot, end, context);
        }
    }

    /// Passes on a datagram that has arrived at `since`, lets it wait, or drops it.
    fn pass_on(
        &mut self,
        service: ServiceIndex,
        client: Client,
        since: Time,
        bytes: &[u8],
        context: &mut WorkerContext,
    ) {
        let known = self.by_client.get(&client).copied();
        let until = since + context.timeouts(service).queue;
        if known.is_none() && (context.is_paused() || self.moved.contains(&client)) {
            if !self.queue(service, client, since, bytes) {
                self.count_rejection(service, Rejection::Resources, context);
            }
            return;
        }
        match known.map_or_else(|| self.begin(service, client, since, context), Ok) {
            Ok(slot) => self.send(slot, &mut &[Message::single(bytes, None)][..], context),
            Err(rejection) => {
                let may_wait = matches!(rejection, Rejection::NoBackend | Rejection::BackendFull)
                    && context.pools.has_unchecked(service)
                    && context.now < until;
                if may_wait && self.queue(service, client, since, bytes) {
                    self.retry_at = Some(self.retry_at.map_or(until, |at| at.min(until)));
                } else {
                    context.counters(service).connections.add(1);
                    context.record_refusal(service, client.address, None, rejection, false);
                    self.count_rejection(service, rejection, context);
                }
            }
        }
    }

    /// Passes `messages` to the backend of the session in `slot`. Some remain if the session ends.
    fn send(&mut self, slot: usize, messages: &mut &[Message], context: &WorkerContext) {
        let session = self.slots[slot].as_mut();
        match session.map(|session| session.send(messages, context)) {
            Some(Err(rejection)) => self.end(slot, CloseReason::Rejected(rejection), context),
            Some(Ok(())) | None => *messages = &[],
        }
    }

    /// Lets a datagram wait. False if too many wait already.
    fn queue(&mut self, service: ServiceIndex, client: Client, since: Time, bytes: &[u8]) -> bool {
        let has_room = self.waiting.len() < MOST_WAITING
            && self.waiting_bytes + bytes.len() <= MOST_WAITING_BYTES;
        if has_room {
            self.waiting_bytes += bytes.len();
            self.waiting.push(Waiting {
                service,
                client,
                since,
                bytes: bytes.to_vec(),
            });
        }
        has_room
    }

    /// Returns the slot of the new session. A client that is refused ends no other session.
    fn begin(
        &mut self,
        service: ServiceIndex,
        client: Client,
        since: Time,
        context: &mut WorkerContext,
    ) -> Result<usize, Rejection> {
        let source = context.take_permit(service, client.address.ip(), None);
        context.sample(&source, || Some(client.facts()));
        let source = source?;
        let slot = self.reserve_slot();
        let session = self
            .open(service, client, since, slot, context)
            .inspect_err(|_| self.free.push(slot));
        self.list(slot, session?.start(source, context));
        self.by_client.insert(client, slot);
        Ok(slot)
    }

    fn reserve_slot(&mut self) -> usize {
        self.free.pop().unwrap_or_else(|| {
            self.slots.push(None);
            self.slots.len() - 1
        })
    }

    /// Puts a session into a reserved slot.
    fn list(&mut self, slot: usize, session: Session) {
        let position = session.service.position();
        if self.by_activity.len() <= position {
            self.by_activity.resize_with(position + 1, BTreeSet::new);
        }
        self.by_activity[position].insert((session.listed_at, slot));
        self.slots[slot] = Some(session);
    }

    /// Frees the slot from which `session` was taken. Returns whether the session was leaving.
    fn unlist(&mut self, slot: usize, session: &Session) -> bool {
        let is_leaving = self.leaving.remove(&slot);
        if !is_leaving {
            self.by_client.remove(&session.client);
        }
        self.by_activity[session.service.position()].remove(&(session.listed_at, slot));
        self.free.push(slot);
        is_leaving
    }

    /// Opens a session, and makes room for it within all limits.
    fn open(
        &mut self,
        service: ServiceIndex,
        client: Client,
        since: Time,
        slot: usize,
        context: &WorkerContext,
    ) -> Result<Session, Rejection> {
        if context.pools.are_all_full(service) {
            context.count_unplaced(service);
            // One eviction is not enough after a share has shrunk.
            while self.evict(service, context) && context.pools.are_all_full(service) {}
        }
        let open = || {
            Session::open(
                service,
                client,
                since,
                EventSource::Session(slot).token(),
                context,
            )
        };
        let session = match open() {
            // Other programs have the remaining ports.
            Err(Rejection::Resources) if self.evict(self.largest(service), context) => open(),
            session => session,
        };
        let session = session.inspect_err(|rejection| {
            context
                .shared
                .shortages
                .add((*rejection == Rejection::Resources).into());
        })?;
        // Another worker can take the place that an eviction has freed.
        while !context.add_connection(service) {
            let loser = if context.is_service_full(service) {
                service
            } else {
                self.largest(service)
            };
            if !self.evict(loser, context) {
                self.mark_full(service, context);
                return Err(Rejection::Resources);
            }
        }
        // A worker can evict only its own sessions. One that has none may exceed this limit by one,
        // or it would drop all its clients.
        if context.limits.sessions.open() >= context.limits.max_sessions {
            self.evict(self.largest(service), context);
        }
        context.limits.sessions.add_one();
        Ok(session)
    }

    /// The service with the most sessions. Of equal ones, `own`.
    fn largest(&self, own: ServiceIndex) -> ServiceIndex {
        let services = self.by_activity.iter().enumerate();
        let largest = services.max_by_key(|(at, sessions)| (sessions.len(), *at == own.position()));
        largest.map_or(own, |(at, _)| ServiceIndex::at(at))
    }

    /// The slot of the service's session that has been idle longest, if the time of its last
    /// datagram `is_old`.
    fn idle_longest(
        &mut self,
        service: ServiceIndex,
        is_old: impl Fn(Time) -> bool,
    ) -> Option<usize> {
        let sessions = self.by_activity.get_mut(service.position())?;
        loop {
            let (listed_at, slot) = sessions.first().copied().filter(|(at, _)| is_old(*at))?;
            let session = self.slots[slot].as_mut()?;
            if session.last_activity == listed_at {
                return Some(slot);
            }
            session.listed_at = session.last_activity;
            sessions.pop_first();
            sessions.insert((session.listed_at, slot));
        }
    }

    /// Ends the service's session that has been idle longest. False if it has none.
    fn evict(&mut self, service: ServiceIndex, context: &WorkerContext) -> bool {
        let slot = self.idle_longest(service, |_| true);
        slot.inspect(|slot| self.end(*slot, CloseReason::Evicted, context))
            .is_some()
    }

    fn mark_full(&mut self, service: ServiceIndex, context: &WorkerContext) {
        context.counters(service).set_full(true);
        self.full.retain(|(other, _)| *other != service);
        self.full.push((service, context.now + FULL_TIME));
        if self.reports.is_due(context.now) {
            context.report(ProxyReport::Full {
                service: context.service_id(service),
                main_source: None,
            });
        }
    }

    fn count_rejection(
        &mut self,
        service: ServiceIndex,
        rejection: Rejection,
        context: &WorkerContext,
    ) {
        context.counters(service).count_rejection(rejection);
        if let Some(report) = rejection.to_report(context.service_id(service))
            && self.reports.is_due(context.now)
        {
            context.report(report);
        }
    }

    fn end(&mut self, slot: usize, end: CloseReason, context: &WorkerContext) {
        let Some(session) = self.slots[slot].take() else {
            return;
        };
        self.unlist(slot, &session);
        if let CloseReason::Rejected(rejection) = end {
            context
                .shared
                .shortages
                .add((rejection == Rejection::Resources).into());
            context.record_refusal(
                session.service,
                session.client.address,
                None,
                rejection,
                true,
            );
            self.count_rejection(session.service, rejection, context);
        }
        context.limits.sessions.remove_one();
        session.end(end, context);
    }

    pub(crate) fn end_all(
        &mut self,
        end: CloseReason,
        context: &WorkerContext,
        is_selected: impl Fn(&Session) -> bool,
    ) {
        for slot in 0..self.slots.len() {
            if self.slots[slot].as_ref().is_some_and(&is_selected) {
                self.end(slot, end, context);
            }
        }
    }

    /// Ends the sessions of the listeners that are not among `listeners` any more.
    pub(crate) fn follow_listeners(&mut self, listeners: &[Listener], context: &WorkerContext) {
        let is_closed = |client: Client| find_listener(listeners, client.listener).is_none();
        self.waiting.retain(|waiting| !is_closed(waiting.client));
        self.waiting_bytes = self.waiting.iter().map(|one| one.bytes.len()).sum();
        self.end_all(CloseReason::Cut, context, |session| {
            is_closed(session.client)
        });
    }

    /// Ends the sessions of lost backends. The client's next datagram begins a session at another
    /// one.
    pub(crate) fn follow_pools(&mut self, context: &WorkerContext) {
        for slot in 0..self.slots.len() {
            self.follow_pool(slot, context);
        }
        self.retry_at = self.retry_at.and(Some(context.now));
    }

    fn follow_pool(&mut self, slot: usize, context: &WorkerContext) {
        let Some(session) = &self.slots[slot] else {
            return;
        };
        let until = session.last_activity + LEAVE_TIME;
        let reason = session.reason_to_leave(context);
        match reason.filter(|_| !self.leaving.contains(&slot)) {
            // A backend that an operator has taken out of use still answers.
            Some(CloseReason::BackendDown) if session.lacks_answer() && context.now < until => {
                self.by_client.remove(&session.client);
                self.leaving.insert(slot);
                self.leave_at = self.leave_at.max(Some(until));
            }
            Some(end) => self.end(slot, end, context),
            None => {}
        }
    }

    /// Ends the sessions beyond this proxy's shares, the longest idle first. Otherwise idle sessions
    /// would keep their places from another node until their timeout.
    pub(crate) fn follow_shares(&mut self, context: &WorkerContext) {
        let may_end = |session: &Session| {
            let awaits_answer =
                session.lacks_answer() && context.now < session.last_activity + LEAVE_TIME;
            session.exceeds_share() && !awaits_answer
        };
        let mut ending = Vec::new();
        for (slot, session) in self.slots.iter().enumerate() {
            if let Some(session) = session.as_ref().filter(|session| may_end(session)) {
                ending.push((session.last_activity, slot));
            }
        }
        ending.sort_unstable();
        for (_, slot) in ending {
            if self.slots[slot].as_ref().is_some_and(may_end) {
                self.end(slot, CloseReason::Evicted, context);
            }
        }
    }

    #[inline(never)]
    pub(crate) fn check_timeouts(&mut self, context: &mut WorkerContext) {
        let now = context.now;
        for service in (0..self.by_activity.len()).map(ServiceIndex::at) {
            let timeout = idle_timeout(service, context);
            while let Some(slot) = self.idle_longest(service, |at| at + timeout <= now) {
                // UDP has no other orderly end.
                self.end(slot, CloseReason::Closed, context);
            }
        }
        if self.leave_at.take_if(|at| *at <= now).is_some() {
            while let Some(slot) = self.leaving.first().copied() {
                self.end(slot, CloseReason::BackendDown, context);
            }
        }
        if self.retry_at.take_if(|at| *at <= now).is_some() {
            self.waiting_bytes = 0;
            for Waiting {
                service,
                client,
                since,
                bytes,
            } in std::mem::take(&mut self.waiting)
            {
                self.pass_on(service, client, since, &bytes, context);
            }
        }
        for (service, _) in self.full.extract_if(.., |(_, until)| *until <= now) {
            context.counters(service).set_full(false);
        }
    }

    #[inline(never)]
    pub(crate) fn next_timeout(&self, context: &WorkerContext) -> Option<Time> {
        let idle = self
            .by_activity
            .iter()
            .enumerate()
            .filter_map(|(at, sessions)| {
                Some(sessions.first()?.0 + idle_timeout(ServiceIndex::at(at), context))
            });
        idle.chain(self.leave_at).chain(self.retry_at).min()
    }
}

/// After this time without a datagram a session ends.
fn idle_timeout(service: ServiceIndex, context: &WorkerContext) -> Duration {
    let timeouts = context.timeouts(service);
    timeouts.client.min(timeouts.server)
}
