//! The results of one run of checks that are not in force, for the trial of a configuration file.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::endpoint::{BackendId, CheckId};
use crate::failure::{CheckFailure, CommandFailure};

/// The longest time for all checks of a trial, with their repetitions.
pub const TRIAL_TIME_LIMIT: Duration = Duration::from_secs(12);

/// The result of each check that was run. `None` if it has none: [`TRIAL_TIME_LIMIT`] has passed, this
/// host lacks file descriptors or memory, or the checked file is empty.
#[derive(Debug, Default)]
pub struct TrialResults {
    /// A backend with a DNS name passes if one of its addresses does.
    pub backends: BTreeMap<BackendId, Option<Result<(), CheckFailure>>>,
    /// The results of `[[check]]`.
    pub checks: BTreeMap<CheckId, Option<Result<(), CommandFailure>>>,
}
