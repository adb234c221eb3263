//! Facts about this process: its version, its environment, its use of resources, and the counters
//! of its reporting.

use std::sync::Arc;

use prometheus::core::Collector as _;
use prometheus::process_collector::ProcessCollector;
use prometheus::proto::MetricFamily;
use rustix::process::{Resource, getrlimit};
use rustix::time::{ClockId, clock_gettime};

use super::families::Families;
use super::record::Record;

/// The version of this program.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");
/// The source revision of this program, if the variable `CHINTHE_REVISION` was set at build time.
pub(super) const REVISION: &str = match option_env!("CHINTHE_REVISION") {
    Some(revision) => revision,
    None => "unknown",
};

/// The source of the metrics `process_*`, whose names and help texts all exporters have in common.
#[derive(Debug, Clone)]
pub(super) struct Process {
    collector: Arc<ProcessCollector>,
    /// In seconds since the epoch, or 0 without `/proc`.
    pub(super) start_time: f64,
}

impl Process {
    pub(super) fn new() -> Self {
        let collector = ProcessCollector::for_self();
        let start_time = (collector.collect().iter())
            .filter(|family| family.name() == "process_start_time_seconds")
            .flat_map(MetricFamily::get_metric)
            .next()
            .map_or(0.0, |metric| metric.get_gauge().get_value());
        Self {
            collector: Arc::new(collector),
            start_time,
        }
    }

    pub(super) fn add_to(&self, families: &mut Families<'_>) {
        for family in self.collector.collect() {
            if family.name() == "process_cpu_seconds_total" {
                // The collector counts whole seconds, of which an idle node needs one in two minutes.
                let time = clock_gettime(ClockId::ProcessCPUTime);
                let seconds = time.tv_sec as f64 + time.tv_nsec as f64 / 1e9;
                families.add(family.name(), &[], seconds, family.help());
            } else {
                families.add_family(family);
            }
        }
    }
}

/// How many descriptors this process may have open. Linux always has such a limit.
pub(super) fn max_fds() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or_default()
}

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
