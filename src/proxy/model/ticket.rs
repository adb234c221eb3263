//! The position of a client in a queue.

use super::plan::ServiceIndex;
use chinthe_model::Time;

/// One waiting client. Tickets are ordered by arrival.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Ticket {
    pub(crate) arrived_at: Time,
    /// Orders the clients that arrive in one loop of a worker. It precedes `worker`, because an upgrade
    /// divides these clients among other workers.
    pub(crate) tag: u32,
    /// The number of the worker that has the client.
    pub(crate) worker: usize,
    /// The slot of the connection, or the number of the listener at which the client waits.
    pub(crate) slot: usize,
}

/// The limits at which a client needs a place before it gets a backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Places {
    NodeAndService(ServiceIndex),
    /// The client's server name will choose the service.
    Node,
    /// The client's server name has chosen this service.
    Service(ServiceIndex),
}

impl Places {
    pub(crate) fn service(self) -> Option<ServiceIndex> {
        match self {
            Self::NodeAndService(service) | Self::Service(service) => Some(service),
            Self::Node => None,
        }
    }

    pub(crate) fn has_node(self) -> bool {
        !matches!(self, Self::Service(_))
    }
}
