//! The control loop's side of the reports: it logs and counts what happens, and passes snapshots to
//! the background thread. [`chinthe_report::observe`] builds the status from those.

mod backends;
pub(crate) mod decision_log;
mod failovers;
pub(crate) mod observer;
mod peers;
pub(crate) mod publisher;
mod reporter;
#[cfg(test)]
mod status_tests;
mod systemd;
mod throttle;

pub(crate) use self::backends::log_check_change;
pub(crate) use self::reporter::{Reporter, SavedReporter, log_expiry};
