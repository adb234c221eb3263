//! The driver's counters for each backend. They are plain numbers, because one labelled series would
//! take more memory than all of them.

use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use jiff::Timestamp;
use strum::VariantArray;

use super::families::{Families, Value as _};
use super::lock;
use super::table::Table;
use chinthe_config::{self as config, HealthCheckKind, Protocol};
use chinthe_core::{FailureKind, Verdict};
use chinthe_proxy as proxy;

const KINDS: usize = FailureKind::VARIANTS.len();

/// The counters of one backend. The lock is held only to change or to copy the numbers.
#[derive(Debug)]
pub struct HealthCounters {
    service: String,
    backend: String,
    counts: Mutex<Counts>,
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Counts {
    successes: u64,
    failures: proxy::Counts<FailureKind, KINDS>,
    /// The failed checks of a backend that was not down.
    pub(super) failures_while_up: u64,
    /// For each kind of failure, whether the backend's type of check can have it. Only those kinds
    /// get a series while their count is 0.
    can_occur: [bool; KINDS],
    /// The changes of the backend's verdict, counted by the new verdict.
    pub(super) transitions: [u64; Verdict::VARIANTS.len()],
    pub(super) changed_at: Timestamp,
    pub(super) check_duration: Duration,
    /// The total time for which the backend was down, without the present outage since
    /// `down_since`.
    downtime: Duration,
    down_since: Option<Instant>,
}

impl Counts {
    fn downtime(&self) -> Duration {
        self.downtime
            + self
                .down_since
                .map_or(Duration::ZERO, |since| since.elapsed())
    }
}

impl HealthCounters {
    pub(super) fn new(service: &str, backend: &str) -> Self {
        let counts = Mutex::new(Counts {
            changed_at: Timestamp::now(),
            ..Counts::default()
        });
        Self {
            service: service.into(),
            backend: backend.into(),
            counts,
        }
    }

    pub(super) fn configure(&self, backend: &config::Backend) {
        self.counts().can_occur =
            std::array::from_fn(|kind| can_occur(FailureKind::VARIANTS[kind], backend));
    }

    pub(super) fn counts(&self) -> MutexGuard<'_, Counts> {
        lock(&self.counts)
    }

    /// Counts a health check: how long the answer took, or why it failed.
    pub fn count_check(&self, outcome: Result<Duration, FailureKind>) {
        let mut counts = self.counts();
        match outcome {
            Ok(duration) => {
                counts.successes += 1;
                counts.check_duration = duration;
            }
            Err(kind) => {
                counts.failures[kind as usize] += 1;
                counts.failures_while_up += u64::from(counts.down_since.is_none());
            }
        }
    }

    /// Counts a change of this node's verdict.
    pub fn count_transition(&self, to: Verdict) {
        self.set_down(to == Verdict::Down);
        let mut counts = self.counts();
        counts.transitions[to as usize] += 1;
        counts.changed_at = Timestamp::now();
    }

    /// Starts or stops counting the backend's downtime.
    pub(super) fn set_down(&self, is_down: bool) {
        let mut counts = self.counts();
        counts.downtime = counts.downtime();
        counts.down_since = is_down.then(Instant::now);
    }
}

pub(super) fn add<'a>(
    families: &mut Families<'_>,
    backends: impl Iterator<Item = &'a HealthCounters>,
) {
    let rows = backends.map(|one| ([&*one.service, &*one.backend], *one.counts()));
    Table::fill(families, ["service", "backend"], rows, add_columns);
}

fn add_columns(table: &mut Table<'_, '_, Counts>) {
    for &to in Verdict::VARIANTS {
        table.add(
            "chinthe_backend_transitions_total",
            &[("to", to.as_str())],
            |counts| counts.transitions[to as usize],
            "Changes of the backend's health on this node.",
        );
    }
    table.add(
        "chinthe_backend_last_transition_timestamp_seconds",
        &[],
        |counts| counts.changed_at.as_second() as f64,
        "When the backend's health on this node last changed, or the daemon started.",
    );
    table.add(
        "chinthe_backend_downtime_seconds_total",
        &[],
        |counts| counts.downtime().as_secs_f64(),
        "How long the backend has been down for this node, in total.",
    );
    let name = "chinthe_backend_checks_total";
    let help = "Health checks of the backend by this node, by result.";
    table.add(
        name,
        &[("result", "success")],
        |counts| counts.successes,
        help,
    );
    for &kind in FailureKind::VARIANTS {
        let failures = |counts: &Counts| {
            let count = counts.failures[kind as usize];
            (counts.can_occur[kind as usize] || count > 0).then(|| count.as_f64())
        };
        table.add_some(name, &[("result", kind.into())], &failures, help);
    }
    table.add(
        "chinthe_backend_check_duration_seconds",
        &[],
        |counts| counts.check_duration.as_secs_f64(),
        "Duration of this node's last successful health check.",
    );
}

fn can_occur(result: FailureKind, backend: &config::Backend) -> bool {
    use HealthCheckKind::{Connect, Exec, Talk, Udp};
    let kind = &backend.check.kind;
    match result {
        FailureKind::Refused | FailureKind::Unreachable | FailureKind::Other => {
            matches!(kind, Connect | Talk { .. } | Udp(_))
        }
        FailureKind::Timeout | FailureKind::Resources => *kind != HealthCheckKind::None,
        FailureKind::Resolve => backend.address.is_name(),
        FailureKind::Closed | FailureKind::Tls => matches!(kind, Talk { .. }),
        FailureKind::Status => matches!(
            kind,
            Talk {
                protocol: Protocol::Http(_) | Protocol::Steps(_),
                ..
            }
        ),
        FailureKind::Answer => matches!(kind, Talk { .. } | Udp(_)),
        // It counts as `Tls`.
        FailureKind::TlsRefused => false,
        // These count as `Other`.
        FailureKind::Loop | FailureKind::NoAddress => false,
        FailureKind::Command => matches!(kind, Exec(_)),
        FailureKind::Agent => backend.check.agent.is_some(),
    }
}
