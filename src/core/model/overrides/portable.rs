//! Overrides in the form in which they leave a daemon: for other nodes, and for the disk.
//!
//! The names of all fields are part of the state directory's format (`tests/versions`).

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{Override, OverrideHistory, OverrideTarget, Overrides};
use crate::model::{BackendAddress, Time};

/// An override whose expiry doesn't depend on a monotonic clock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortableOverride {
    /// The backend, node, VIP or client.
    pub target: OverrideTarget,
    /// The override, without `expires_at`.
    pub entry: Override,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    timer: Option<Timer>,
}

/// How long an override had left at one moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Timer {
    left_ms: u64,
    /// The moment, on the wall clock of the node that has made this copy.
    at_unix_ms: u64,
}

/// What a node's configuration has last had for a backend with an override.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfiguredBackend {
    pub(crate) service: String,
    pub(crate) backend: String,
    pub(crate) address: BackendAddress,
    pub(crate) weight: u16,
    /// The present configuration lacks the backend.
    pub(crate) is_removed: bool,
}

/// The content of a node's file of overrides.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredOverrides {
    /// When the node's overrides last changed, in milliseconds since the Unix epoch.
    pub stored_unix_ms: u64,
    /// Which overrides the node has ever had.
    pub history: OverrideHistory,
    /// The overrides, the registered addresses, and the latest ends.
    pub overrides: Vec<PortableOverride>,
    /// With these, a start notices a change of the configuration as a reload does.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub backends: Vec<ConfiguredBackend>,
}

impl PortableOverride {
    /// Copies an override. `wall_clock` is the same moment as `now`.
    pub fn new(target: &OverrideTarget, entry: &Override, now: Time, wall_clock: u64) -> Self {
        Self {
            target: target.clone(),
            entry: Override {
                expires_at: None,
                ..entry.clone()
            },
            timer: entry.expires_at.map(|at| Timer {
                left_ms: at.since(now).as_millis() as u64,
                at_unix_ms: wall_clock,
            }),
        }
    }

    /// The override on this node's monotonic clock. `wall_clock` is the present time on the clock of the
    /// node that has made the copy, and `is_exact` is false if that may be wrong. Whatever the clock
    /// shows, the override lasts no longer than the copy had left.
    pub fn resume(self, now: Time, wall_clock: u64, is_exact: bool) -> (OverrideTarget, Override) {
        /// More than any `--for`, and too little to overflow a `Time`.
        const LONGEST: Duration = Duration::from_secs(400 * 24 * 3600);
        let mut entry = self.entry;
        if let Some(timer) = self.timer {
            let elapsed = wall_clock.saturating_sub(timer.at_unix_ms);
            let left = Duration::from_millis(timer.left_ms.saturating_sub(elapsed));
            entry.expires_at = Some(now + left.min(LONGEST));
            entry.is_expiry_estimated |= !is_exact && timer.left_ms > 0;
        }
        (self.target, entry)
    }
}

impl StoredOverrides {
    /// Copies a table. `wall_clock` is the same moment as `now`.
    pub fn new(overrides: &Overrides, now: Time, wall_clock: u64) -> Self {
        let copy = |(target, entry)| PortableOverride::new(target, entry, now, wall_clock);
        Self {
            stored_unix_ms: wall_clock,
            history: overrides.history().clone(),
            overrides: overrides.rows().map(copy).collect(),
            backends: overrides.configured.clone(),
        }
    }
}
