//! What the driver counts of each backend. A series of the `prometheus` crate would take more
//! memory than all these numbers.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use jiff::Timestamp;
use strum::VariantArray;

use super::families::Families;
use chinthe_config::{self as config, HealthCheckKind, Protocol};
use chinthe_core::Verdict;

/// The values of the label `result`.
const RESULTS: [&str; 13] = [
    "success",
    "refused",
    "timeout",
    "unreachable",
    "resolve",
    "resources",
    "closed",
    "tls",
    "status",
    "answer",
    "command",
    "agent",
    "other",
];

/// The counters of one backend. The lock is held only to change or to copy the numbers.
#[derive(Debug)]
pub struct BackendCounters {
    service: String,
    backend: String,
    counts: Mutex<Counts>,
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Counts {
    /// In the order of [`RESULTS`].
    checks: [u64; RESULTS.len()],
    /// The results that the backend's check can have.
    can_occur: [bool; RESULTS.len()],
    /// By the new verdict.
    pub(super) transitions: [u64; Verdict::VARIANTS.len()],
    pub(super) changed_at: Timestamp,
    pub(super) check_duration: Duration,
    /// Without the time since `down_since`.
    downtime: Duration,
    down_since: Option<Instant>,
}

impl Counts {
    pub(super) fn failed_checks(&self) -> u64 {
        self.checks[1..].iter().sum()
    }

    fn downtime(&self) -> Duration {
        self.downtime
            + self
                .down_since
                .map_or(Duration::ZERO, |since| since.elapsed())
    }
}

impl BackendCounters {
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
        self.counts().can_occur = RESULTS.map(|result| can_occur(result, backend));
    }

    pub(super) fn counts(&self) -> MutexGuard<'_, Counts> {
        self.counts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Counts a health check: how long the answer took, or why it failed.
    pub fn count_check(&self, outcome: Result<Duration, &'static str>) {
        let result = outcome.err().unwrap_or(RESULTS[0]);
        let mut counts = self.counts();
        counts.checks[RESULTS
            .iter()
            .position(|known| *known == result)
            .unwrap_or(RESULTS.len() - 1)] += 1;
        counts.check_duration = outcome.unwrap_or(counts.check_duration);
    }

    /// Counts a change of this node's verdict.
    pub fn count_transition(&self, to: Verdict) {
        self.set_down(to == Verdict::Down);
        let mut counts = self.counts();
        counts.transitions[to as usize] += 1;
        counts.changed_at = Timestamp::now();
    }

    /// Sets whether the downtime grows from now on.
    pub(super) fn set_down(&self, is_down: bool) {
        let mut counts = self.counts();
        counts.downtime = counts.downtime();
        counts.down_since = is_down.then(Instant::now);
    }

    pub(super) fn add_to(&self, families: &mut Families<'_>) {
        let name = [("service", &*self.service), ("backend", &*self.backend)];
        let with = |label, value| [name[0], name[1], (label, value)];
        let counts = *self.counts();

        for (to, count) in Verdict::VARIANTS.iter().zip(counts.transitions) {
            families.add(
                "chinthe_backend_transitions_total",
                &with("to", to.as_str()),
                count,
                "Changes of this node's verdict on the backend.",
            );
        }
        families.add(
            "chinthe_backend_last_transition_timestamp_seconds",
            &name,
            counts.changed_at,
            "When this node's verdict on the backend last changed, or the daemon started.",
        );
        families.add(
            "chinthe_backend_downtime_seconds_total",
            &name,
            counts.downtime().as_secs_f64(),
            "How long the backend has been down for this node, in total.",
        );
        for ((result, count), can_occur) in
            RESULTS.into_iter().zip(counts.checks).zip(counts.can_occur)
        {
            if can_occur || count > 0 {
                families.add(
                    "chinthe_backend_checks_total",
                    &with("result", result),
                    count,
                    "Health checks of the backend by this node, by result.",
                );
            }
        }
        families.add(
            "chinthe_backend_check_duration_seconds",
            &name,
            counts.check_duration.as_secs_f64(),
            "Duration of this node's last successful health check.",
        );
    }
}

fn can_occur(result: &str, backend: &config::Backend) -> bool {
    use HealthCheckKind::{Connect, Exec, Talk, Udp};
    let kind = &backend.check.kind;
    match result {
        "refused" | "unreachable" | "other" => matches!(kind, Connect | Talk { .. } | Udp(_)),
        "timeout" | "resources" => *kind != HealthCheckKind::None,
        "resolve" => backend.address.known().is_none(),
        "closed" | "tls" => matches!(kind, Talk { .. }),
        "status" => matches!(
            kind,
            Talk {
                protocol: Protocol::Http(_) | Protocol::Steps(_),
                ..
            }
        ),
        "answer" => matches!(kind, Talk { .. } | Udp(_)),
        "command" => matches!(kind, Exec(_)),
        "agent" => backend.check.agent.is_some(),
        _ => true,
    }
}
