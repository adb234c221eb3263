//! The list of open TCP connections. A worker makes it in small steps, between which it relays
//! data.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::mpsc::Sender;
use std::time::Duration;

use mio::Waker;
use serde::{Deserialize, Serialize};

use super::Bytes;
use super::connection_table::ConnectionTable;
use super::service_table::ServiceIndex;
use super::worker_context::WorkerContext;
use chinthe_core::{BackendId, ServiceId};

/// The slots that a worker looks at in one step. Each connection costs three system calls.
const SLOTS_PER_STEP: usize = 64;

/// An open TCP connection of a client.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenConnection {
    /// The service that has accepted it.
    pub service: ServiceId,
    /// The client's address, from the PROXY header if there was one.
    pub client: SocketAddr,
    /// The backend and its address; `None` while the client waits for one.
    pub backend: Option<(BackendId, SocketAddr)>,
    /// The time since the client was accepted.
    pub age: Duration,
    /// What the kernel has counted on the client's side. It counts an end of stream as one byte.
    pub bytes: Bytes,
}

/// One worker's part of a list.
#[derive(Debug)]
pub(super) struct Listing {
    /// `None` for all services.
    service: Option<ServiceIndex>,
    recipient: Sender<OpenConnection>,
    /// The worker wakes itself for the next step, so that its loop needs no check for lists.
    waker: Arc<Waker>,
    next_slot: usize,
}

impl Listing {
    pub(super) fn new(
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
    pub(super) fn advance(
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
