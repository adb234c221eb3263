//! The ways in which the properties can be violated.

use std::collections::BTreeMap;

/// Each violation of a run, with an example of what was seen.
pub(super) type Violations = BTreeMap<Violation, String>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Violation {
    OutageNotInFirstLine,
    OutageNotCritical,
    CriticalWithoutOutage,
    CriticalAfterDrain,
    AlertWithoutFault,
    ErrorWithoutFault,
    FaultNotInStatus,
    AlertNotInStatus,
    ProblemWithoutAlert,
    StatusBlamesMachine,
    StatusBlamesFirewall,
    AlertBlamesMachine,
    DoctorBlamesMachine,
    DoctorBlamesFirewall,
    NoSpare,
    UnsafeDrain,
    VipMoves,
    VipFlaps,
    VipWithoutHolder,
    OpenConnectionHangs,
    NewConnectionHangs,
    IntactConnectionEnds,
    NoRecovery,
    NoFailover,
    ClientOnNodeFails,
    BystanderMoves,
    BystanderFails,
    BystanderBlamed,
    ReloadFailsSilently,
    RefusedReloadHasEffect,
    ReloadOmitsNode,
    NoWayBack,
    InterruptionEndsConnection,
    PauseMovesVip,
}

impl Violation {
    /// The number of the property in the [list](super).
    pub(super) fn property(self) -> u8 {
        match self {
            Self::OutageNotInFirstLine | Self::OutageNotCritical => 1,
            Self::CriticalWithoutOutage
            | Self::CriticalAfterDrain
            | Self::AlertWithoutFault
            | Self::ErrorWithoutFault => 2,
            Self::FaultNotInStatus | Self::AlertNotInStatus | Self::ProblemWithoutAlert => 3,
            Self::StatusBlamesMachine
            | Self::StatusBlamesFirewall
            | Self::AlertBlamesMachine
            | Self::DoctorBlamesMachine
            | Self::DoctorBlamesFirewall => 4,
            Self::NoSpare => 5,
            Self::UnsafeDrain => 6,
            Self::VipMoves
            | Self::VipFlaps
            | Self::VipWithoutHolder
            | Self::OpenConnectionHangs
            | Self::NewConnectionHangs
            | Self::IntactConnectionEnds => 7,
            Self::NoRecovery => 8,
            Self::NoFailover | Self::ClientOnNodeFails => 9,
            Self::BystanderMoves | Self::BystanderFails | Self::BystanderBlamed => 10,
            Self::ReloadFailsSilently
            | Self::RefusedReloadHasEffect
            | Self::ReloadOmitsNode
            | Self::NoWayBack => 11,
            Self::InterruptionEndsConnection | Self::PauseMovesVip => 12,
        }
    }
}
