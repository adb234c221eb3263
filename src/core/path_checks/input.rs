//! The inputs of the path checks.

use super::{ClientActivity, Host, PathCheckOutcome};

/// The result of a path check, or a fact that is needed to plan or to judge one.
#[derive(Debug, Clone, PartialEq, Eq, strum::EnumCount)]
#[allow(
    missing_docs,
    reason = "the description of a variant covers its obvious fields"
)]
pub enum PathInput {
    /// A new result of the path check that has this number in [`Output::CheckPaths`](crate::Output::CheckPaths).
    Checked {
        number: u64,
        outcome: PathCheckOutcome,
    },
    /// The facts about this machine that the path checks need, such as its routes, listeners and
    /// the state of its conntrack table. They arrive about once a second.
    Host(Host),
    /// The proxy's report about its clients, which can confirm or contradict a failed path check.
    /// It arrives about once a second, and in each round of the control loop while a path check
    /// fails.
    Clients(ClientActivity),
}
