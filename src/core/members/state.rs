//! The state of a member, which follows from the time since its last advertisement.

use serde::{Deserialize, Serialize};

/// The state of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MemberState {
    /// Seen within one and a half of its intervals.
    Alive,
    /// Silent for longer.
    Suspect,
    /// Silent for four of its intervals, or its guard has resigned in its name.
    Dead,
    /// It has announced that it is leaving.
    Left,
}

impl MemberState {
    /// All states, in order.
    pub const ALL: [Self; 4] = [Self::Alive, Self::Suspect, Self::Dead, Self::Left];

    /// The name in status and metrics.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Alive => "alive",
            Self::Suspect => "suspect",
            Self::Dead => "dead",
            Self::Left => "left",
        }
    }
}
