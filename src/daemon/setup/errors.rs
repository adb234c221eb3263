//! The errors of a node that can't start, or can't apply a configuration.

use std::io;

use chinthe_config::{ErrorReport, Failure};

/// Why the daemon did not start, or ended early.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// The configuration file can't be read, or has mistakes.
    #[error(transparent)]
    Config(ErrorReport),
    /// A failure that is not a mistake in the configuration file, such as a port that is in use.
    #[error(transparent)]
    Other(#[from] Failure),
}

impl From<RunError> for ErrorReport {
    fn from(error: RunError) -> Self {
        match error {
            RunError::Config(report) => report,
            RunError::Other(failure) => failure.into(),
        }
    }
}

pub(crate) fn out_of_resources_at_start_error(error: &io::Error) -> Failure {
    Failure::new(
        format!("can't start: {error}"),
        "see `ulimit -n` and `ulimit -u`",
    )
}

pub(crate) fn launcher_config_read_error(error: &io::Error) -> Failure {
    Failure::new(
        format!("the launcher has not read the configuration: {error}"),
        "`chinthe run` may wait for a disk; try again",
    )
}

/// The error says that an operator has given an unknown name, and proposes a similar one.
pub(crate) fn find_name<'n>(
    kind: &str,
    name: &str,
    known: impl Iterator<Item = &'n str>,
) -> Result<(), String> {
    let known: std::collections::BTreeSet<&str> = known.collect();
    if known.contains(name) {
        return Ok(());
    }
    let similar = chinthe_config::did_you_mean(name, known);
    let similar = similar.map(|similar| format!(": did you mean `{similar}`?"));
    Err(format!(
        "there is no {kind} called `{name}`{}",
        similar.unwrap_or_default()
    ))
}
