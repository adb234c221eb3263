//! Counters that a status is completed with for each request: of the proxy, added up over its
//! workers, and of the daemon itself. All of them count since the daemon's start.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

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
    /// How long clients waited for the first byte of their backend.
    pub first_bytes: Durations,
}

/// One backend.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BackendTraffic {
    /// Attempts to connect that failed, for each reason.
    #[serde(skip)]
    pub connect_failures: Vec<(&'static str, u64)>,
    /// Bytes to the backend.
    pub bytes_in: u64,
    /// Bytes from the backend.
    pub bytes_out: u64,
    /// Proxied TCP connections that have ended, by how they ended: `normal`, `backend_reset`, …
    pub ends: BTreeMap<String, u64>,
    /// Connections on which the backend has sent a first byte.
    pub replies: u64,
    /// The sum of the times until these bytes.
    pub reply_microseconds: u64,
}

impl BackendTraffic {
    /// Connections that have ended in one of these ways.
    pub fn ended(&self, ends: &[&str]) -> u64 {
        ends.iter().filter_map(|end| self.ends.get(*end)).sum()
    }

    /// Connections that the backend has reset, or has left without a reply.
    pub fn failed(&self) -> u64 {
        self.ended(&["backend_reset", "reply_timeout", "no_reply"])
    }

    /// The mean time to the backend's first byte. `None` before its first reply.
    pub fn mean_reply_time(&self) -> Option<Duration> {
        self.reply_microseconds
            .checked_div(self.replies)
            .map(Duration::from_micros)
    }

    pub(super) fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// A histogram.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Durations {
    /// The buckets' upper bounds, ascending. Durations beyond the last one have a bucket of their
    /// own.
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
