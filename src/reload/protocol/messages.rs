//! What the nodes ask each other in a reload, and what they answer.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::trial::{Clients, Forecast, KernelConnections};

/// A random number that ties the two steps of a cluster's reload together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReloadId(pub u64);

/// A coordinator's request to another node. The node can refuse each one with [`Answer::Refused`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Question {
    /// To a participant: try your files, and keep them for `Apply`. It answers [`Answer::Checked`].
    Check {
        /// The reload that the files are kept for.
        id: ReloadId,
        /// `chinthe apply` has run the health checks already.
        is_tried: bool,
    },
    /// To a participant: apply the files that you have kept. It answers [`Answer::Running`].
    Apply {
        /// The same as in `Check`.
        id: ReloadId,
        /// The operator, for the node's event.
        by: String,
    },
    /// To a bystander: which clients do you have? It answers [`Answer::Clients`].
    Clients {
        /// Also list those of your other programs.
        of_programs: bool,
    },
    /// To a bystander: try your files, which may be a copy of mine. It answers [`Answer::Checked`].
    Forecast,
    /// To each running node: don't start with this configuration. It answers [`Answer::Running`].
    Remember(Refusal),
}

/// A configuration for which a command has demanded `--force`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refusal {
    /// The digest of the configuration.
    pub digest: String,
    /// The first error.
    pub error: String,
}

/// A node's reply to a [`Question`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// The node could run with its files.
    Checked(Checked),
    /// The node runs the configuration with this digest.
    Running(String),
    /// The clients of the node's services, and those of all programs.
    Clients(Clients, KernelConnections),
    /// The first error.
    Refused(String),
}

/// What a node reports of files that it could run with.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checked {
    /// The digest of the configuration. It leaves out the options that may differ between nodes.
    pub digest: String,
    /// The digest of `admin.listen` and `admin.socket`, which are among these options.
    pub admin_listeners: String,
    /// The ids of the cluster's secrets. The node would send with the first one, and accept all.
    pub secret_ids: Vec<u32>,
    /// Empty if the trial has run no checks.
    pub forecast: Forecast,
}

impl Checked {
    /// Whether one of two nodes with these files would reject the other's messages.
    pub(super) fn has_secrets_incompatible_with(&self, other: &Self) -> bool {
        let rejects = |receiver: &Self, sender: &Self| {
            let sent = sender.secret_ids.first();
            sent.is_some_and(|id| !receiver.secret_ids.contains(id))
        };
        rejects(self, other) || rejects(other, self)
    }
}

/// The result of one question, by the name of each node that was asked.
pub type Answers = BTreeMap<String, Result<Answer, NoAnswer>>;

/// Why a node has given no answer. It may have acted on the question all the same.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NoAnswer {
    /// Nothing arrives from the node.
    Unreachable,
    /// The node runs, and has not finished within the timeout.
    Late,
    /// The node's version doesn't know the question.
    OtherVersion,
    /// The answer is too large, or doesn't fit the question.
    Unreadable,
}

impl fmt::Display for NoAnswer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Unreachable => "it is dead or can't be reached",
            Self::Late => "no answer in time",
            Self::OtherVersion => "it runs another version of chinthe",
            Self::Unreadable => "its answer can't be read",
        })
    }
}
