//! What a node advertises about its health and its load. The election only carries these values;
//! the policy and the backends' limits read them.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use strum::{IntoStaticStr, VariantArray};

/// The result of a backend's health checks on one node.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Default,
    Serialize,
    Deserialize,
    IntoStaticStr,
    VariantArray,
)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum Verdict {
    /// There is no result yet.
    #[default]
    Unknown,
    /// The first check succeeded, or the last `rise` checks did.
    Up,
    /// The first check failed, or the last `fall` checks did.
    Down,
}

impl Verdict {
    /// Whether the verdict is `Up`; `None` if it is unknown.
    pub fn is_up(self) -> Option<bool> {
        (self != Self::Unknown).then_some(self == Self::Up)
    }

    /// The verdict's name in status, logs and metrics.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// Identifies an indicator (a pass/fail test that each node runs on itself) in messages. The id
/// is the same on every node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct IndicatorId(pub u32);

/// A node's result of one indicator (a pass/fail test that each node runs on itself), as sent in
/// its advertisement. The ages are in microseconds, and stop growing after 71 minutes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct IndicatorReport {
    /// The test that this result belongs to.
    pub id: IndicatorId,
    /// Whether the test passes or fails, after the thresholds `rise` and `fall` are applied.
    pub verdict: Verdict,
    /// The number that a `[[check]]` has read from its file; `None` for other tests.
    pub number: Option<i16>,
    /// For how many microseconds the node has had this result, without a run of the test that
    /// contradicts it.
    pub age: u32,
    /// How many microseconds ago the latest run of the test began. `None` unless that run confirms
    /// the result.
    pub run_age: Option<u32>,
}

impl IndicatorReport {
    /// A copy of the report with its ages set to zero, so that a comparison of two reports finds
    /// only real changes.
    #[must_use]
    pub fn without_ages(&self) -> Self {
        Self {
            age: 0,
            run_age: self.run_age.and(Some(0)),
            ..*self
        }
    }
}

/// The numbers of open and waiting clients at one address of a backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BackendLoad {
    /// The open connections and UDP sessions, and the connects that are under way.
    pub open: u32,
    /// The waiting clients that could use this address. A client can count at several addresses.
    pub waiting: u32,
    /// How long the first of these clients has waited. A client that is turned away counts until the
    /// node admits another one. Otherwise `timeout.queue` would make all overloaded nodes look equal.
    pub longest_wait: Duration,
}

impl BackendLoad {
    /// How many connections this backend address would have without a connection limit: the open
    /// ones plus the waiting clients.
    pub fn open_and_waiting(self) -> u32 {
        self.open.saturating_add(self.waiting)
    }
}

/// What a node advertises about its connections to one address of a backend, so that the nodes can
/// divide the backend's connection limit among them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LoadReport {
    /// The connection limit that the sending node has for this backend address; 0 if it has none.
    pub limit: u32,
    /// The sending node's open and waiting clients.
    pub load: BackendLoad,
    /// The part of the connection limit that the sending node has reserved. It has at most this
    /// many connections until it has advertised a higher number.
    pub reserved: u32,
    /// The sending node's share of the connection limit differs from `reserved`, and is about to
    /// change.
    pub is_changing: bool,
    /// The part of `reserved` that the sending node doesn't have yet.
    pub requested: u32,
    /// The sending node's position among the nodes with waiting clients. The lowest number gets the
    /// next places. 0 if no client waits there.
    pub turn: u32,
    /// A hash of the backend's service and address, which is the same under each name of the backend.
    /// 0 if the sender has left it out.
    pub server: u32,
    /// For how long the sending node's health checks have had no reply, if it counts itself as cut off
    /// from the backend.
    pub cut_off_for: Option<Duration>,
}

/// One node's reports about its connections to backend addresses, by
/// a hash of backend and address.
pub type LoadReports = BTreeMap<u32, LoadReport>;
