//! The proxy's replies to the requests of this part.

use serde::Deserialize;

use crate::model::{BackendId, ServiceId};

/// News of the proxy about a service with `balance = "single"`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[allow(
    missing_docs,
    reason = "the description of a variant covers its fields"
)]
pub enum WriterInput {
    /// The reply to [`Output::ConfirmPool`](crate::Output::ConfirmPool): all workers follow the pool, and
    /// have closed this many `connections` for it.
    PoolConfirmed {
        service: ServiceId,
        request: u64,
        connections: u64,
    },
    /// The reply to [`Output::CountWriterClients`](crate::Output::CountWriterClients).
    ClientsCounted {
        service: ServiceId,
        backends: Vec<BackendClients>,
    },
}

/// This node's connections to one backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub struct BackendClients {
    /// The backend.
    pub backend: BackendId,
    /// The open connections.
    pub open: u64,
    /// All connections since the daemon's start.
    pub begun: u64,
}
