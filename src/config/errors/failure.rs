//! Errors for operators: what failed, and the next step.

use std::fmt::Display;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::confidential::Confidential;

/// An error with the next step for the operator. `Display` shows only the message.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Error, Serialize, Deserialize)]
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
#[derive(Debug, Clone, Default, PartialEq, Eq, Error, Serialize, Deserialize)]
#[error("{lines}")]
pub struct ErrorReport {
    lines: String,
    first_message: String,
    /// The kind, line and option of the first error, if that is a mistake in the file.
    #[serde(default)]
    pub(super) mistake: Option<String>,
}

impl ErrorReport {
    /// A report that a daemon has printed for a command. All of it counts as one message.
    pub fn from_lines(lines: &str) -> Self {
        let lines = lines.trim_end().to_owned();
        Self {
            first_message: lines.clone(),
            lines,
            mistake: None,
        }
    }

    /// Adds a hint for all errors.
    #[must_use]
    pub fn with_hint(self, hint: &str) -> Self {
        Self {
            lines: format!("{self}\nhint: {hint}"),
            ..self
        }
    }

    /// Names the node that the errors are from.
    #[must_use]
    pub fn of_node(self, node: &str) -> Self {
        Self {
            lines: self
                .lines
                .replacen("error: ", &format!("error: node `{node}`: "), 1),
            ..self
        }
    }

    /// Appends the errors of another report.
    #[must_use]
    pub fn followed_by(self, next: &Self) -> Self {
        Self {
            lines: format!("{self}\n{next}"),
            ..self
        }
    }

    /// The message of the first error, for logs.
    pub fn first_message(&self) -> &str {
        &self.first_message
    }

    /// The message of the first error, for the status and the events.
    pub fn cause(&self) -> Confidential {
        let brief = self.mistake.as_deref();
        let brief = brief.unwrap_or("only a reader with the right `read` gets the reason");
        Confidential::new(&self.first_message, brief)
    }
}

impl From<Failure> for ErrorReport {
    fn from(Failure { message, hint }: Failure) -> Self {
        let report = Self {
            lines: format!("error: {message}"),
            first_message: message,
            mistake: None,
        };
        match hint {
            Some(hint) => report.with_hint(&hint),
            None => report,
        }
    }
}

impl FromIterator<Failure> for ErrorReport {
    fn from_iter<I: IntoIterator<Item = Failure>>(failures: I) -> Self {
        let mut reports = failures.into_iter().map(Self::from);
        let mut all = reports.next().unwrap_or_default();
        for next in reports {
            all.lines.extend(["\n", &next.lines]);
        }
        all
    }
}
