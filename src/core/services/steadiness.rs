//! Whether the health checks of an address have been free of failures and delays lately.
//!
//! An overloaded backend fails at random, for all nodes alike. One node can then fail a check that
//! another one passes in the same moment. So a passed check shows that a node is better off only if
//! that node has seen no such trouble itself.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::CheckRun;
use crate::model::Time;

/// A backend's address counts as steady when none of its health checks has failed or been late for
/// this long.
const STEADY_TIME: Duration = Duration::from_secs(300);
/// A health check is late if it takes this much longer than twice its usual time. That detects a
/// lost SYN, which costs a second.
const LATE_MARGIN: Duration = Duration::from_millis(200);
/// A successful health check whose duration differs by less than this from the usual one needn't be
/// recorded.
const PRECISION: Duration = Duration::from_millis(20);

/// The history of the health checks of one backend address: their usual duration, and whether one
/// has failed or been late in the last five minutes. Without a history the address counts as
/// steady.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct CheckSteadiness {
    /// How long a successful check usually takes; `None` before the first one.
    usual: Option<Duration>,
    steady_from: Time,
}

impl CheckSteadiness {
    pub(super) fn record(&mut self, run: &CheckRun<'_>) {
        if run.failure.is_some() {
            self.steady_from = run.time.end + STEADY_TIME;
            return;
        }
        let duration = run.duration();
        let usual = self.usual.unwrap_or(duration);
        if duration > usual * 2 + LATE_MARGIN {
            self.steady_from = run.time.end + STEADY_TIME;
        }
        // The usual time falls at once and rises slowly, so that late checks hardly change it.
        self.usual = Some(duration.min((usual * 15 + duration) / 16));
    }

    /// Whether a check has passed in about the usual time, so that it needn't be recorded.
    pub(super) fn has_passed_in_usual_time(&self, run: &CheckRun<'_>) -> bool {
        run.failure.is_none()
            && self
                .usual
                .is_some_and(|usual| usual.abs_diff(run.duration()) < PRECISION)
    }

    /// Whether no check has failed or been late for five minutes, or since the node's start.
    pub(super) fn is_steady(&self, now: Time) -> bool {
        now >= self.steady_from
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_or_late_check_makes_an_address_unsteady_for_five_minutes() {
        let at = |milliseconds| Time::ZERO + Duration::from_millis(milliseconds);
        // The duration of each check in milliseconds. `None` is a failure.
        for (checks, is_steady) in [
            (vec![], true),
            (vec![Some(1), Some(150)], true),
            (vec![Some(900), Some(1500)], true),
            (vec![Some(1), Some(1001)], false),
            (vec![Some(1001), Some(1), Some(1001)], false),
            (vec![Some(1), None, Some(1)], false),
        ] {
            let mut steadiness = CheckSteadiness::default();
            for duration in &checks {
                steadiness.record(&CheckRun {
                    time: at(0)..at(duration.unwrap_or(0)),
                    ..CheckRun::regular(None, duration.is_some(), at(0))
                });
            }
            assert_eq!(steadiness.is_steady(at(299_000)), is_steady, "{checks:?}");
            assert!(steadiness.is_steady(at(302_000)), "{checks:?}");
        }
    }
}
