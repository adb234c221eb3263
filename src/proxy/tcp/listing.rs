//! The list of open TCP connections. A worker makes it in small steps, between which it relays
//! data.

use std::sync::Arc;
use std::sync::mpsc::Sender;

use mio::Waker;

use super::table::ConnectionTable;
use crate::context::WorkerContext;
use crate::model::plan::ServiceIndex;
use crate::model::record::OpenConnection;

/// The slots that a worker looks at in one step. Each connection costs three system calls.
const SLOTS_PER_STEP: usize = 64;

/// One worker's part of a list.
#[derive(Debug)]
pub(crate) struct Listing {
    /// `None` for all services.
    service: Option<ServiceIndex>,
    recipient: Sender<OpenConnection>,
    /// The worker wakes itself for the next step, so that its loop needs no check for lists.
    waker: Arc<Waker>,
    next_slot: usize,
}

impl Listing {
    pub(crate) fn new(
        service: Option<ServiceIndex>,
        recipient: Sender<OpenConnection>,
        waker: Arc<Waker>,
    ) -> Self {
        Self {
            service,
            recipient,
            waker,
            next_slot: 0,
        }
    }

    /// Sends the next connections. Returns false at the end, or if the recipient needs no more.
    #[inline(never)]
    pub(crate) fn advance(
        &mut self,
        connections: &ConnectionTable,
        context: &WorkerContext,
    ) -> bool {
        let slots = self.next_slot..self.next_slot + SLOTS_PER_STEP;
        self.next_slot = slots.end;
        let is_received = slots
            .filter_map(|slot| connections.get(slot))
            .filter(|connection| {
                self.service
                    .is_none_or(|service| service == connection.service)
            })
            .filter_map(|connection| connection.describe(context))
            .all(|connection| self.recipient.send(connection).is_ok());
        is_received && self.next_slot < connections.slots() && self.waker.wake().is_ok()
    }
}
