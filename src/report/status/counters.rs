//! Counters that a status is completed with for each request: of the proxy, added up over its workers, and of the
//! daemon itself. All of them count since the daemon's start.

use std::time::Duration;

/// The proxy as a whole.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ProxyTraffic {
    /// Threads that relay connections.
    pub workers: u64,
    /// Clients' connections that may be open at once, over all services.
    pub connections_limit: u64,
    /// How often a worker stopped accepting for a while.
    pub accept_pauses: u64,
}

/// One service.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ServiceTraffic {
    /// Clients' connections that wait for a usable backend now.
    pub waiting: u64,
    /// Clients' connections that were closed without a backend, for each reason.
    pub rejected: Vec<(&'static str, u64)>,
    /// Bytes from clients.
    pub bytes_in: u64,
    /// Bytes to clients.
    pub bytes_out: u64,
    /// Attempts to connect a client to another backend after the first one failed or was slow.
    pub connect_retries: u64,
    /// How long successful attempts to connect to a backend took.
    pub connect_durations: Durations,
    /// How long connections that had a backend lasted.
    pub connection_durations: Durations,
}

/// One backend.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct BackendTraffic {
    /// Attempts to connect that failed, for each reason.
    pub connect_failures: Vec<(&'static str, u64)>,
    /// Bytes to the backend.
    pub bytes_in: u64,
    /// Bytes from the backend.
    pub bytes_out: u64,
}

/// A histogram.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Durations {
    /// The buckets' upper bounds, ascending. Durations beyond the last one have a bucket of their own.
    pub bounds: &'static [Duration],
    /// Observations in each bucket, not cumulative.
    pub buckets: Vec<u64>,
    /// The sum of all observations.
    pub sum: Duration,
}

/// The daemon itself.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct DaemonCounters {
    /// Requests to the admin server, by path and HTTP status code.
    pub admin_requests: Vec<(&'static str, u16, u64)>,
    /// Trace spans that have ended.
    pub spans_ended: u64,
    /// Trace spans that a collector has accepted.
    pub spans_delivered: u64,
    /// Log lines that were dropped because standard error was blocked.
    pub log_lines_dropped: u64,
    /// Events that are missing in the event stream.
    pub events_dropped: u64,
}
