//! The state of a member, which follows from the time since its last advertisement.

use serde::{Deserialize, Serialize};
use strum::{IntoStaticStr, VariantArray};

/// Whether another node runs, judged by the time since its last advertisement.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Serialize,
    Deserialize,
    IntoStaticStr,
    VariantArray,
)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum MemberState {
    /// The member's last advertisement arrived within one and a half of its intervals.
    Alive,
    /// The member has been silent for more than one and a half of its intervals, or is quiet and
    /// has not answered a query in time.
    Suspect,
    /// The member has been silent for its `hang_timeout` and for four of its advertisement
    /// intervals (2.9 s if it is quiet), or its guard process has resigned from VIPs on behalf of the
    /// failed daemon.
    Dead,
    /// The member has announced that it is leaving.
    Left,
}

impl MemberState {
    /// The state's name in status and metrics.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}
