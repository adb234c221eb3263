//! Reports to the driver, and the reasons why a connection gets no backend.

use std::net::SocketAddr;
use std::time::Duration;

use strum::{IntoStaticStr, VariantArray};

use super::source::Source;
use chinthe_model::{BackendId, ServiceId, Time};

/// Events that the driver needs immediately.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProxyReport {
    /// A connect failed. The proxy tries the next backend for this client.
    ConnectFailed {
        /// The backend.
        backend: BackendId,
        /// The address of the backend that failed.
        address: SocketAddr,
        /// Why the connect failed.
        reason: ConnectFailure,
    },
    /// A connect takes much longer than usual for this backend. The proxy tries the next backend
    /// for this client if there is one. Otherwise it continues to wait.
    ConnectOverdue {
        /// The backend.
        backend: BackendId,
        /// The address of the backend that is slow.
        address: SocketAddr,
    },
    /// A connect to an address of [`Pool::avoided`](chinthe_model::Pool::avoided) has succeeded.
    ConnectSucceeded {
        /// The backend.
        backend: BackendId,
        /// The address of the backend that has accepted the connection.
        address: SocketAddr,
    },
    /// A client's connection was closed because it has waited for a backend in vain, or because the
    /// service has been without one for too long.
    NoBackend {
        /// The service.
        service: ServiceId,
    },
    /// A client was closed because the backends that it may get are usable, but have no free place.
    BackendsFull {
        /// The service.
        service: ServiceId,
    },
    /// Clients wait because a limit of connections is reached. Each worker reports it at most once
    /// per second.
    Full {
        /// The service.
        service: ServiceId,
        /// The source of more than half of the connections, if there is one.
        main_source: Option<Source>,
    },
    /// A client was refused because its source has as many connections as it may have. Each worker
    /// reports it at most once per second.
    SourceLimit {
        /// The service.
        service: ServiceId,
        /// The client's source.
        source: Source,
    },
}

/// Why a connect to a backend failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum ConnectFailure {
    /// The host answered that the port is closed.
    Refused,
    /// No answer within the connect timeout.
    Timeout,
    /// Given up for another backend because the answer took much longer than usual.
    Overdue,
    /// No neighbour, or rejected by a firewall.
    Unreachable,
    /// This host has no route to the backend.
    NoRoute,
    /// This host has no source port left for the backend. Each worker reports it at most once per
    /// second.
    NoPort,
    /// Any other error.
    Other,
}

impl ConnectFailure {
    /// The name in logs and metrics.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// Why a client's connection was closed before a backend was connected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum Rejection {
    /// No backend was usable, and the queue timeout was over.
    NoBackend,
    /// This host has no file descriptor, memory or port left for the connection to the backend, or
    /// no room for a UDP session.
    Resources,
    /// The client reset the connection, or closed it while it waited for a backend.
    ClientGone,
    /// The client's source had as many connections as it may have.
    SourceLimit,
    /// The service is not for the client's address.
    NotAllowed,
    /// The PROXY header was malformed, or did not arrive in time.
    ProxyHeader,
    /// The backends were usable, but at their `max_connections` until the queue timeout was over.
    BackendFull,
    /// No enabled service at the address is for the client's TLS server name.
    ServerName,
    /// An operator has blocked the client's address.
    Blocked,
}

impl Rejection {
    /// The report for the driver, if the state of the service's backends is the reason.
    pub(crate) fn to_report(self, service: ServiceId) -> Option<ProxyReport> {
        match self {
            Self::NoBackend => Some(ProxyReport::NoBackend { service }),
            Self::BackendFull => Some(ProxyReport::BackendsFull { service }),
            _ => None,
        }
    }

    /// The name in logs and metrics.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// Limits reports that clients can cause to one per second.
#[derive(Debug, Default)]
pub(crate) struct ReportLimiter {
    next: Time,
}

impl ReportLimiter {
    /// Whether a report may be sent now. The next one is then due after a second.
    pub(crate) fn is_due(&mut self, now: Time) -> bool {
        let is_due = now >= self.next;
        if is_due {
            self.next = now + REPORT_INTERVAL;
        }
        is_due
    }
}

const REPORT_INTERVAL: Duration = Duration::from_secs(1);
