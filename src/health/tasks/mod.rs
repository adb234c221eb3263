//! The tasks of the health thread, which repeat the checks and report their results.

pub(super) mod backends;
pub(super) mod closed_udp_ports;
pub(super) mod lookups;
pub(super) mod loops;
pub(super) mod name_servers;
pub(super) mod names;
pub(super) mod notify;
pub(super) mod path_checks;
pub(super) mod schedule;
pub(super) mod tracked;

use std::sync::Arc;
use std::time::Instant;

use tokio::task::AbortHandle;

use self::backends::HealthCheckResult;
use self::names::LookupResult;
use self::notify::{NotifyFailure, StateChange};
use self::path_checks::PathOutcome;
use crate::probes::agent::AgentReport;
use chinthe_model::{CheckId, CommandFailure};

/// The result of one check or lookup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HealthReport {
    /// A health check of a backend's address has ended.
    Backend(HealthCheckResult),
    /// A lookup of a backend's name has ended.
    Lookup(LookupResult),
    /// The agent of a backend has answered.
    Agent(AgentReport),
    /// A `[[check]]` has run.
    Command {
        /// The check.
        check: CheckId,
        /// Success, or the reason of the failure.
        outcome: Result<(), CommandFailure>,
        /// When the run began.
        began_at: Instant,
        /// [`HealthChecks::run_now`](crate::HealthChecks::run_now) has caused the run.
        is_extra: bool,
    },
    /// The file of a `[[check]]` has no number.
    NoNumber {
        /// The check.
        check: CheckId,
        /// The file is empty, as it is while a job runs that writes it with `>`.
        is_empty: bool,
    },
    /// The commands of `notify` have ended.
    Notified {
        /// The transition that the commands ran for.
        change: Arc<StateChange>,
        /// Which commands have failed, and why.
        failure: Option<NotifyFailure>,
    },
    /// A path check has its first outcome, or another one.
    Path {
        /// The check's number in [`HealthChecks::check_paths`](crate::HealthChecks::check_paths).
        number: u64,
        /// Whether the address has answered.
        outcome: PathOutcome,
    },
}

/// Receives the reports on the health thread, so it must not block.
pub(crate) type Reporter = Arc<dyn Fn(HealthReport) + Send + Sync>;

/// A task that is aborted when this is dropped.
pub(crate) struct Task(AbortHandle);

impl Task {
    pub(crate) fn spawn(work: impl Future<Output = ()> + Send + 'static) -> Self {
        Self(tokio::spawn(work).abort_handle())
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}
