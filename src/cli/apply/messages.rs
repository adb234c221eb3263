//! What `apply` and its agents exchange: one line of JSON for each request, and one for its reply.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use chinthe_node::trial::{ExpectedNode, Forecast};

/// Begins a reply, because login scripts can print to the same stream. A `Result` with an
/// `ErrorReport` follows.
pub(super) const REPLY_MARK: &str = "chinthe-reply:";

/// The first request. The reply is a [`Description`].
#[derive(Serialize, Deserialize)]
pub(super) struct Opening {
    /// The path of the node's configuration file.
    pub(super) path: PathBuf,
    /// The new configuration.
    pub(super) text: String,
}

/// The further requests, in their order.
#[derive(Serialize, Deserialize)]
pub(super) enum Request {
    /// Run the trial as the node with this name. The reply is a [`Tried`].
    Try {
        name: String,
        /// The file that the daemon runs with, if a node still has it.
        running_text: Option<String>,
    },
    /// Put the new file in the place of the old one.
    Install,
    /// Reload the cluster. The reply is a `ReloadResult`; an error in its place means that the
    /// result is unknown.
    Reload { without: Vec<String>, force: bool },
    /// Keep the new file if the change `is_applied` or the daemon runs with it, and otherwise
    /// restore the old one. The reply is a [`FileState`].
    Finish { is_applied: bool },
}

#[derive(Serialize, Deserialize)]
pub(super) struct Description {
    /// The node's file.
    pub(super) text: String,
    /// `None` if no daemon runs.
    pub(super) daemon: Option<Daemon>,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Daemon {
    pub(super) node: String,
    /// The digest of the running configuration.
    pub(super) digest: String,
    /// The node's file has that configuration.
    pub(super) runs_its_file: bool,
    pub(super) expected: BTreeMap<String, ExpectedNode>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Tried {
    /// `None` if the configuration before the change is unknown.
    pub(super) changes: Option<Vec<String>>,
    /// What `doctor` prints about the firewall, for the new ports and backends.
    pub(super) findings: Vec<String>,
    pub(super) forecast: Forecast,
}

/// The file that a node has in the end.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum FileState {
    /// The one from before the command.
    Unchanged,
    /// The new one. The previous one is kept beside it.
    Replaced,
}
