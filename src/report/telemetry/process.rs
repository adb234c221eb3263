//! Facts about this process: its version, its environment, its use of resources, and the counters
//! of its reporting.

use procfs::ProcResult;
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
    /// In seconds since the epoch, or 0 without `/proc`. It is read once, because the kernel's boot
    /// time follows each step of the clock, and a change would look like a restart.
    pub(super) start_time: u64,
}

impl Process {
    pub(super) fn new() -> Self {
        let start_time = || -> ProcResult<u64> {
            let ticks = procfs::process::Process::myself()?.stat()?.starttime;
            Ok(procfs::boot_time_secs()? + ticks / procfs::ticks_per_second())
        };
        Self {
            start_time: start_time().unwrap_or_default(),
        }
    }

    pub(super) fn add_to(&self, families: &mut Families<'_>) {
        let Ok(process) = procfs::process::Process::myself() else {
            return;
        };
        let cpu = clock_gettime(ClockId::ProcessCPUTime);
        families.add_all(
            &[],
            &[
                (
                    "process_cpu_seconds_total",
                    &(cpu.tv_sec as f64 + cpu.tv_nsec as f64 / 1e9),
                    "Total user and system CPU time spent in seconds.",
                ),
                (
                    "process_max_fds",
                    &max_fds(),
                    "Maximum number of open file descriptors.",
                ),
                (
                    "process_start_time_seconds",
                    &self.start_time,
                    "Start time of the process since unix epoch in seconds.",
                ),
            ],
        );
        if let Ok(count) = process.fd_count() {
            let help = "Number of open file descriptors.";
            families.add("process_open_fds", &[], count, help);
        }
        if let Ok(stat) = process.stat() {
            families.add_all(
                &[],
                &[
                    (
                        "process_virtual_memory_bytes",
                        &stat.vsize,
                        "Virtual memory size in bytes.",
                    ),
                    (
                        "process_resident_memory_bytes",
                        &(stat.rss * procfs::page_size()),
                        "Resident memory size in bytes.",
                    ),
                    (
                        "process_threads",
                        &(stat.num_threads as u64),
                        "Number of OS threads in the process.",
                    ),
                ],
            );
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
