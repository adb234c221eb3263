//! Work on all connections and sessions of a worker. It is done in small steps, between which the
//! worker relays data.

use std::sync::mpsc::Sender;

use super::Worker;
use crate::model::record::OpenConnection;
use crate::tcp::relay::Outcome;

/// The slots that a worker looks at in one step. Each connection costs up to four system calls.
const SLOTS_PER_STEP: usize = 64;

/// What a scan does.
#[derive(Debug)]
pub(crate) enum Task {
    /// Sends a description of each connection.
    List(Sender<OpenConnection>),
    /// Ends the connections that an operator's order concerns.
    FollowOrders,
    /// Offers the client of each connection to the sample.
    Sample,
    /// Nothing. The channel closes when the earlier scans have ended.
    Barrier(#[allow(dead_code, reason = "it is only dropped")] Sender<()>),
}

#[derive(Debug)]
pub(super) struct Scan {
    task: Task,
    next_slot: usize,
}

impl From<Task> for Scan {
    fn from(task: Task) -> Self {
        Self { task, next_slot: 0 }
    }
}

impl Worker {
    /// Takes a step of each scan. The worker wakes itself for the next one, so that its loop needs no
    /// check for scans.
    #[inline(never)]
    pub(super) fn advance_scans(&mut self) {
        let mut scans = std::mem::take(&mut self.scans);
        let sessions = self
            .sessions
            .as_ref()
            .map_or(0, |sessions| sessions.slots());
        let end = self.connections.slots().max(sessions);
        scans.retain_mut(|scan| {
            let mut slots = scan.next_slot..scan.next_slot + SLOTS_PER_STEP;
            scan.next_slot = slots.end;
            slots.all(|slot| self.visit(slot, &scan.task)) && scan.next_slot < end
        });
        if !scans.is_empty() {
            self.context.wake_self();
        }
        self.scans = scans;
    }

    /// Returns false if the scan is no longer needed.
    fn visit(&mut self, slot: usize, task: &Task) -> bool {
        let (connection, context) = (self.connections.get(slot), &self.context);
        match task {
            Task::List(recipient) => {
                let session = self.sessions.as_ref().and_then(|all| all.get(slot));
                let tcp = connection.and_then(|connection| connection.describe(context));
                let udp = session.map(|session| session.describe(context));
                tcp.into_iter()
                    .chain(udp)
                    .all(|one| recipient.send(one).is_ok())
            }
            Task::FollowOrders => {
                if let Some(end) = connection.and_then(|one| one.ordered_end(slot, context)) {
                    self.apply(slot, Outcome::Close(end));
                }
                if let Some(sessions) = &mut self.sessions {
                    sessions.follow_orders(slot, &self.context);
                }
                !self.context.orders.is_empty()
            }
            Task::Sample => {
                let session = self.sessions.as_ref().and_then(|all| all.get(slot));
                let tcp = connection.filter(|one| one.is_admitted());
                let tcp = tcp.and_then(|connection| connection.facts(context));
                for client in [tcp, session.map(|session| session.client.facts())] {
                    self.context.sample(&Ok(()), || client);
                }
                true
            }
            Task::Barrier(_) => true,
        }
    }
}
