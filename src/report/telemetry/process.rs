//! Facts about this process: its version, its environment, and the counters of its reporting.

use super::record::Record;

/// The version of this program.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");
/// The source revision of this program, if the variable `CHINTHE_REVISION` was set at build time.
pub(super) const REVISION: &str = match option_env!("CHINTHE_REVISION") {
    Some(revision) => revision,
    None => "unknown",
};

/// The daemon's counters about its own reporting, since its start, and its events.
#[derive(Debug, Clone, Default)]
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
    /// The [events of takeovers](super::TAKEOVER_EVENTS) on all nodes, in the order of their arrival.
    pub events: Vec<Record>,
}

/// The value of an environment variable, unless it is empty.
pub(super) fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}
