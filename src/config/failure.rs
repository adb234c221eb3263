//! Errors for operators: what failed, and the next step.

use std::fmt::Display;

use thiserror::Error;

/// An error with the next step for the operator. `Display` shows only the message.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{message}")]
pub struct Failure {
    /// What failed, on what, and why.
    pub message: String,
    /// The next step.
    pub hint: Option<String>,
}

impl Failure {
    /// A failure with a hint.
    pub fn new(message: impl Display, hint: impl Display) -> Self {
        Self {
            message: message.to_string(),
            hint: Some(hint.to_string()),
        }
    }

    /// A failure without a known next step.
    pub fn without_hint(message: impl Display) -> Self {
        Self {
            message: message.to_string(),
            hint: None,
        }
    }
}

/// One or more failures as an operator reads them: lines of `error: …` and `hint: …`, without a
/// final line break.
///
/// In this form, errors go from the daemon to a command, and from a new daemon to the old one.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{0}")]
pub struct ErrorReport(String);

impl ErrorReport {
    /// A report whose lines are complete, for example from another process.
    pub fn from_lines(lines: &str) -> Self {
        Self(lines.trim_end().to_owned())
    }

    /// Adds a hint for all errors.
    #[must_use]
    pub fn with_hint(self, hint: &str) -> Self {
        Self(format!("{self}\nhint: {hint}"))
    }

    /// The message of the first error, for logs.
    pub fn first_message(&self) -> &str {
        let line = self.0.lines().next().unwrap_or_default();
        line.strip_prefix("error: ").unwrap_or(line)
    }
}

impl From<Failure> for ErrorReport {
    fn from(Failure { message, hint }: Failure) -> Self {
        let report = Self(format!("error: {message}"));
        match hint {
            Some(hint) => report.with_hint(&hint),
            None => report,
        }
    }
}

impl FromIterator<Failure> for ErrorReport {
    fn from_iter<I: IntoIterator<Item = Failure>>(failures: I) -> Self {
        let reports: Vec<String> = failures
            .into_iter()
            .map(|failure| Self::from(failure).0)
            .collect();
        Self(reports.join("\n"))
    }
}
