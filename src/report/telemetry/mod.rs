//! Metrics, events, the log and traces.
//!
//! ```text
//!   driver ──> Metrics.counters ─┐
//!   Status ──> status_metrics ───┴─> Families, Table ──> Encoder ──> /metrics
//!   anywhere ──> Event::…{}.emit() ──> log, timeline
//!   driver ──> Tracing ──> OpenTelemetry collector
//! ```
//!
//! Counters, gauges, histograms, the process's metrics and the text format are those of the
//! `prometheus` crate. To add a metric:
//!
//! * Something that the driver counts needs a row in `counters.rs`, and a call like
//!   `metrics.counters.vip_conflicts.with([vip, "arp"]).inc()` where it happens. For a backend it
//!   is a field in `backend_counters.rs`.
//! * A value of the [`Status`](crate::status::Status) needs a call of `families.add` in
//!   `status_metrics.rs`, or of `table.add` for a value of each backend.
//! * Something that the admin server counts: count it in `admin/context.rs`, pass the total to
//!   `Daemon::metrics`, which copies it to a new field of `DaemonCounters`, and call
//!   `families.add` for that field.
//!
//! The list in `config/guide/metrics.md` is generated from the help texts.

mod backend_counters;
mod counters;
mod encoding;
pub mod event;
mod exemplars;
mod families;
mod haproxy;
mod journal;
mod keepalived;
pub mod lines;
pub mod log;
pub mod metrics;
mod process;
pub mod record;
pub mod spans;
mod status_metrics;
pub mod syslog;
mod table;
mod takeovers;
pub mod timeline;
pub mod trace_id;

use std::sync::{Mutex, MutexGuard, PoisonError};

pub use backend_counters::HealthCounters;
pub use encoding::MetricsFormat;
pub use event::{Event, VOCABULARY, milliseconds};
pub use metrics::Metrics;
pub use process::{DaemonCounters, VERSION};
pub use record::Record;
pub use spans::{Takeover, Tracing};
pub use takeovers::TAKEOVER_EVENTS;
pub use trace_id::FailoverTrace;

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
