//! What the connection log and the list of open connections have for one connection.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::report::Rejection;
use chinthe_config::{ConnectionLog, Service, Transport};
use chinthe_model::{BackendId, ServiceId};

/// What the connection log needs of a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoggedService {
    /// The service's name.
    pub name: String,
    /// The format of the lines.
    pub log: ConnectionLog,
    /// The names of the backends.
    pub backends: BTreeMap<BackendId, String>,
}

impl From<&Service> for LoggedService {
    fn from(service: &Service) -> Self {
        let backends = service.backends.iter();
        Self {
            name: service.name.clone(),
            log: service.log,
            backends: backends.map(|one| (one.id, one.name.clone())).collect(),
        }
    }
}

/// A finished connection of a service with a connection log.
#[derive(Debug)]
pub struct ConnectionRecord {
    /// The service, as it was configured when the client was accepted.
    pub service: Arc<LoggedService>,
    /// `None` if the client had reset the connection by then.
    pub client: Option<SocketAddr>,
    /// The TLS server name that the client has asked for, if its listener reads names.
    pub server_name: Option<Arc<str>>,
    /// `None` if no backend was connected.
    pub served: Option<Served>,
    /// Further attempts to connect to a backend after the first one.
    pub retries: u32,
    /// What was relayed.
    pub bytes: Bytes,
    /// From the accepted client to the end.
    pub duration: Duration,
    /// Why the connection has ended.
    pub end: CloseReason,
    /// Open connections to the backend at the end, this one included.
    pub backend_connections: usize,
    /// Open connections of the service on this node.
    pub service_connections: usize,
    /// Open connections of all services on this node.
    pub node_connections: usize,
}

impl ConnectionRecord {
    pub(crate) fn new(service: Arc<LoggedService>, client: Option<SocketAddr>) -> Self {
        Self {
            service,
            client,
            server_name: None,
            served: None,
            retries: 0,
            bytes: Bytes::default(),
            duration: Duration::ZERO,
            end: CloseReason::Closed,
            backend_connections: 0,
            service_connections: 0,
            node_connections: 0,
        }
    }

    /// The record for a new daemon, with the name of the connection's `backend`.
    pub(crate) fn export(&self, backend: Option<BackendId>) -> MovedRecord {
        let named = backend.and_then(|id| Some((id, self.service.backends.get(&id)?.clone())));
        MovedRecord {
            service: LoggedService {
                name: self.service.name.clone(),
                log: self.service.log,
                backends: named.into_iter().collect(),
            },
            client: self.client,
            served: self.served,
            retries: self.retries,
            bytes: self.bytes,
            has_client_timed_out: self.end == CloseReason::ClientTimeout,
        }
    }
}

/// The [`ConnectionRecord`] of an open connection on its way to a new daemon.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct MovedRecord {
    service: LoggedService,
    client: Option<SocketAddr>,
    served: Option<Served>,
    retries: u32,
    bytes: Bytes,
    has_client_timed_out: bool,
}

impl MovedRecord {
    /// The record refers to the `configured` service of the new daemon, unless that lacks its backend.
    pub(crate) fn import(
        self,
        configured: Option<&Arc<LoggedService>>,
        server_name: Option<Arc<str>>,
    ) -> Box<ConnectionRecord> {
        let has_backend = |service: &&Arc<LoggedService>| {
            let mut ids = self.service.backends.keys();
            ids.all(|id| service.backends.contains_key(id))
        };
        let configured = configured.filter(has_backend).cloned();
        let service = configured.unwrap_or_else(|| Arc::new(self.service));
        Box::new(ConnectionRecord {
            server_name,
            served: self.served,
            retries: self.retries,
            bytes: self.bytes,
            end: if self.has_client_timed_out {
                CloseReason::ClientTimeout
            } else {
                CloseReason::Closed
            },
            ..ConnectionRecord::new(service, self.client)
        })
    }
}

/// The backend of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Served {
    /// The backend's id.
    pub backend: BackendId,
    /// The backend's address.
    pub address: SocketAddr,
    /// The address and port from which the backend sees the connection.
    #[serde(default)]
    pub seen_as: Option<SocketAddr>,
    /// From the accepted client to the start of the successful attempt to connect.
    pub waited: Duration,
    /// How long this attempt took.
    pub connected_after: Duration,
}

/// Why a connection ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CloseReason {
    /// Both sides have ended their streams.
    Closed,
    /// The client has reset it.
    ClientReset,
    /// The backend has reset it.
    BackendReset,
    /// Nothing was sent for the client timeout.
    ClientTimeout,
    /// Nothing was sent for the server timeout.
    ServerTimeout,
    /// The backend went down, and the service closes connections then.
    /// That is also the reason at a server that is no longer the writer.
    BackendDown,
    /// The backend is a backup that another one has replaced, and the service closes connections
    /// then.
    BackendReturned,
    /// A limit was reached, and a new UDP client has replaced this session, which had been idle
    /// longest.
    Evicted,
    /// This node has cut it: the proxy stops, the VIP has moved away, or no memory was left.
    Cut,
    /// An operator has blocked the client.
    Blocked,
    /// An operator has drained the backend, and the time of `--close-after` is over.
    Drained,
    /// No backend was connected.
    Rejected(Rejection),
}

impl CloseReason {
    /// The word in the log.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Closed => "closed",
            Self::ClientReset => "client_reset",
            Self::BackendReset => "backend_reset",
            Self::ClientTimeout => "client_timeout",
            Self::ServerTimeout => "server_timeout",
            Self::BackendDown => "backend_down",
            Self::BackendReturned => "backend_returned",
            Self::Evicted => "evicted",
            Self::Cut => "cut",
            Self::Blocked => "blocked",
            Self::Drained => "drained",
            Self::Rejected(reason) => reason.as_str(),
        }
    }
}

/// Bytes relayed, by direction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Bytes {
    /// From clients to backends.
    #[serde(rename = "bytes_in")]
    pub received: u64,
    /// From backends to clients.
    #[serde(rename = "bytes_out")]
    pub sent: u64,
}

impl std::ops::AddAssign for Bytes {
    fn add_assign(&mut self, more: Self) {
        self.received += more.received;
        self.sent += more.sent;
    }
}

/// An open TCP connection or a UDP session of a client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OpenConnection {
    /// The service that has accepted it.
    pub service: ServiceId,
    /// TCP or UDP.
    pub transport: Transport,
    /// The client's address, from the PROXY header if there was one.
    pub client: SocketAddr,
    /// The TLS server name that the client has asked for, if its listener reads names.
    pub server_name: Option<Arc<str>>,
    /// The backend and its address; `None` while the client waits for one.
    pub backend: Option<(BackendId, SocketAddr)>,
    /// The address and port from which the backend sees the connection.
    pub seen_as: Option<SocketAddr>,
    /// The time since the client was accepted.
    pub age: Duration,
    /// The time since the last byte in either direction.
    pub idle: Duration,
    /// For TCP, what the kernel has counted on the client's side. It counts an end of stream as one byte.
    pub bytes: Bytes,
}
