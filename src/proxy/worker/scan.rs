//! Work on all connections and sessions of a worker. It is done in small steps, between which the
//! worker relays data.

use std::sync::mpsc::Sender;

use crate::context::WorkerContext;
use crate::model::record::{CloseReason, OpenConnection};
use crate::tcp::table::ConnectionTable;
use crate::udp::table::Sessions;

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

/// The result of one step of a scan.
pub(super) struct Step {
    /// The slots of the TCP connections that the worker has to close, by an operator's order.
    pub(super) ordered_ends: Vec<(usize, CloseReason)>,
    pub(super) has_more: bool,
}

impl Scan {
    /// Does the task for the next slots of both tables.
    pub(super) fn step(
        &mut self,
        connections: &ConnectionTable,
        mut sessions: Option<&mut Sessions>,
        context: &mut WorkerContext,
    ) -> Step {
        let end = (connections.slots()).max(sessions.as_ref().map_or(0, |all| all.slots()));
        let mut slots = self.next_slot..self.next_slot + SLOTS_PER_STEP;
        self.next_slot = slots.end;
        let mut ordered_ends = Vec::new();
        let is_needed = slots.all(|slot| {
            let connection = connections.get(slot);
            let session = sessions.as_ref().and_then(|all| all.get(slot));
            match &self.task {
                Task::List(recipient) => {
                    let tcp = connection.and_then(|connection| connection.describe(context));
                    let udp = session.map(|session| session.describe(context));
                    tcp.into_iter()
                        .chain(udp)
                        .all(|one| recipient.send(one).is_ok())
                }
                Task::FollowOrders => {
                    let end = connection.and_then(|one| one.ordered_end(slot, context));
                    ordered_ends.extend(end.map(|end| (slot, end)));
                    if let Some(sessions) = &mut sessions {
                        sessions.follow_orders(slot, context);
                    }
                    !context.orders.is_empty()
                }
                Task::Sample => {
                    let tcp = connection.filter(|one| one.is_admitted());
                    let tcp = tcp.and_then(|connection| connection.facts(context));
                    for client in [tcp, session.map(|session| session.client.facts())] {
                        context.sample(&Ok(()), || client);
                    }
                    true
                }
                Task::Barrier(_) => true,
            }
        });
        Step {
            ordered_ends,
            has_more: is_needed && self.next_slot < end,
        }
    }
}
