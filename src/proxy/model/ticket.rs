//! The position of a client in a queue.

use chinthe_core::Time;

/// One waiting client. Tickets are ordered by arrival.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Ticket {
    pub(crate) arrived_at: Time,
    /// The number of the worker that has the client.
    pub(crate) worker: usize,
    /// Orders the clients that arrive in one loop of the worker.
    pub(crate) tag: u32,
    /// The slot of the connection, or the number of the listener at which the client waits.
    pub(crate) slot: usize,
}
