//! What a [`Reloader`](super::Reloader) gets from its host, and what it tells the host to do.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::messages::{Answer, Checked, Question, Refusal, ReloadId};
use crate::trial::{ExpectedNode, RoutingChange};
use chinthe_config::{Config, ErrorReport, Failure};

/// An operator's order to switch to the files on disk.
#[derive(Debug, Clone)]
pub struct Command {
    /// The operator, or the name of a signal.
    pub by: String,
    /// Apply the files although they would harm clients.
    pub force: bool,
    /// Which nodes switch, and how.
    pub scope: Scope,
}

/// The kinds of a [`Command`].
#[derive(Debug, Clone)]
pub enum Scope {
    /// This node reloads.
    Node,
    /// A new daemon replaces this one.
    Upgrade {
        /// If so, the upgrade also happens with refused files, and keeps the running configuration.
        has_new_binary: bool,
    },
    /// All nodes reload, or none.
    Cluster {
        /// A new random number.
        id: ReloadId,
        /// The nodes that keep their configuration.
        without: Vec<String>,
        /// `chinthe apply` has run and judged the trial on each participant.
        is_tried: bool,
    },
}

/// The cluster as this node sees it now.
#[derive(Debug, Clone, Default)]
pub struct Membership {
    /// The name of this node.
    pub node: String,
    /// The digest of its running configuration.
    pub digest: String,
    /// `cluster.name` in that configuration.
    pub cluster: String,
    /// The other nodes that belong to the cluster, whether they run or not.
    pub expected: BTreeMap<String, ExpectedNode>,
    /// All names that a command can refer to, also those of nodes that have left the cluster.
    pub names: Vec<String>,
}

/// Work for the host. `F` is the host's handle of files that it has read, and `A` its handle for the
/// answer to a question.
///
/// The host carries out `Try`, `Apply` and [`Conclusion::Apply`] one after the other, in their order.
/// Each of them can open ports and start a daemon, so two at once would disturb each other.
#[derive(Debug)]
pub enum Output<F, A> {
    /// Read the files on disk, try them, and call [`handle_trial`](super::Reloader::handle_trial).
    Try {
        /// How much of the trial to run.
        depth: Depth,
        /// Whether the trial belongs to this node's own command.
        is_for_command: bool,
    },
    /// Ask other nodes, and call [`handle_answers`](super::Reloader::handle_answers).
    Ask(Ask),
    /// Send this answer.
    Answer(A, Answer),
    /// Answer with this node's clients, without waiting for other work.
    FindClients {
        /// The coordinator's question.
        asker: A,
        /// Whether the answer needs the kernel's connections.
        of_programs: bool,
    },
    /// Store this refusal, so that no start applies its configuration.
    StoreRefusal(Refusal),
    /// Apply these files for another node's command. Answer with the digest or the error.
    Apply {
        /// The files as they were read for their trial.
        files: F,
        /// The operator and the coordinator, for the event.
        by: String,
        /// The coordinator's question.
        asker: A,
    },
    /// Also accept messages with the secrets in these files. The participants apply theirs before the
    /// coordinator, and use them for their answers.
    AcceptSecrets(F),
    /// Show this error of the files on disk in the status, or none any more.
    ShowFileError(Option<chinthe_config::Confidential>),
    /// This node's command ends with this step. The next one may start.
    Conclude(Conclusion<F>),
}

/// How much a trial does, beyond the validation of the files against the host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Depth {
    /// Open the new listeners, and close them again.
    Listeners,
    /// If the configuration has changed, measure for a forecast. The switch itself follows at once,
    /// and shows whether listeners and daemon work.
    Forecast,
    /// As `Listeners`. If the files need a new daemon, also start one, which ends when it is ready.
    Start,
    /// As `Start`, and then measure for a forecast.
    StartAndForecast,
}

impl Depth {
    /// The depth for a reload of the cluster, which has to be sure that each node can switch.
    pub(super) fn of_check(is_tried: bool) -> Self {
        if is_tried {
            Self::Start
        } else {
            Self::StartAndForecast
        }
    }
}

/// Files that have passed a trial, apart from its forecast.
#[derive(Debug, Clone)]
pub struct Candidate {
    /// The configuration in the files.
    pub config: Arc<Config>,
    /// Whether any option differs from the running configuration.
    pub is_changed: bool,
    /// The digest of the running configuration.
    pub running_digest: String,
    /// What the files change for clients.
    pub change: RoutingChange,
    /// The part that other nodes get.
    pub checked: Checked,
}

/// Why a trial has no [`Candidate`].
#[derive(Debug, Clone)]
pub enum TrialError {
    /// The daemon can't try any files now, for example because it is being replaced.
    Unavailable(ErrorReport),
    /// The files can't be read, have a mistake, or don't suit this host.
    Invalid(ErrorReport),
    /// A new daemon could not start with the configuration that has this digest.
    NoStart(String, ErrorReport),
}

impl TrialError {
    /// The text for the operator.
    pub fn into_report(self) -> ErrorReport {
        let (Self::Unavailable(report) | Self::Invalid(report) | Self::NoStart(_, report)) = self;
        report
    }
}

/// One question to several nodes at once. The host repeats lost messages, and delivers the question
/// once to each daemon.
#[derive(Debug, Clone)]
pub struct Ask {
    /// The same for all.
    pub question: Question,
    /// The names of other nodes, at least one.
    pub nodes: Vec<String>,
    /// How long a node may work on its answer.
    pub timeout: Duration,
}

/// The last step of a command. The host carries it out, and reports the result to the operator.
#[derive(Debug)]
pub enum Conclusion<F> {
    /// Apply these files on this node.
    Apply(F, Summary),
    /// Start a new daemon with this verdict. The operator gets the warnings.
    Upgrade(FileVerdict, Vec<Failure>),
    /// Nothing has changed on any node.
    Refuse(ErrorReport),
}

/// What the operator learns of a reload, apart from the result on this node.
#[derive(Debug, Clone, Default)]
pub struct Summary {
    /// The operator, for this node's event.
    pub by: String,
    /// The warnings of the forecasts.
    pub warnings: Vec<Failure>,
    /// The other nodes that a reload of the cluster has left out.
    pub left_out: Vec<String>,
    /// The participants with another `admin.listen` or `admin.socket`. That can be a mistake.
    pub other_admin_listeners: Vec<String>,
    /// The digest with which each participant runs now.
    pub others: BTreeMap<String, String>,
    /// An error for each participant that may not have applied the files.
    pub(super) errors: Vec<Failure>,
    pub(super) is_for_cluster: bool,
}

impl Summary {
    /// The result of the whole command, given this node's `own` result.
    pub fn result<T>(&self, own: Result<T, ErrorReport>) -> Result<T, ErrorReport> {
        const HINT: &str =
            "the other nodes have reloaded; `chinthe status` shows the configuration of each node";
        let of_others = || ErrorReport::from_iter(self.errors.clone());
        match own {
            Err(error) if !self.errors.is_empty() => {
                Err(error.followed_by(&of_others()).with_hint(HINT))
            }
            Err(error) if self.is_for_cluster => Err(error.with_hint(HINT)),
            Ok(_) if !self.errors.is_empty() => Err(of_others().with_hint(HINT)),
            own => own,
        }
    }
}

/// The old daemon's verdict on the files on disk, in an upgrade. Unless it has accepted them, the new
/// daemon starts with the running configuration.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum FileVerdict {
    /// The new daemon starts with the files on disk.
    Accepted,
    /// The files would harm clients in this way.
    Refused(String),
    /// The old daemon finds this error. The new version may understand the files, so it reloads.
    Invalid(String),
    /// The new daemon reloads, and so gives the verdict itself.
    #[default]
    Untried,
}
