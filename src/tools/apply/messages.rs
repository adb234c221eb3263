//! What `apply` and its appliers exchange: one line of JSON for each request, and one for its reply.
//! An applier begins with an empty reply, which shows that `sudo` no longer reads its input.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use chinthe_reload::{ExpectedNode, Forecast};

/// The version of these messages. An applier of another version refuses to start.
pub(crate) const PROTOCOL: &str = "2";

/// Begins a reply, because login scripts can print to the same stream. A `Result` with an
/// `ErrorReport` follows.
pub(super) const REPLY_MARK: &str = "chinthe-reply:";

/// The first request.
#[derive(Serialize, Deserialize)]
pub(super) enum Opening {
    /// Read a file that the operator's own user can't read, and end. The reply is its text.
    Read(PathBuf),
    /// Lock the node's configuration file. The reply is a [`Description`].
    Change {
        path: PathBuf,
        /// The new configuration. It may be invalid unless a trial follows.
        text: String,
    },
}

/// The further requests, in their order.
#[derive(Serialize, Deserialize)]
pub(super) enum Request {
    /// Run the trial as the node with this name. The reply is a [`Tried`].
    Try {
        name: String,
        /// The file that the daemon runs with, if a node still has it. It is only compared.
        running_text: Option<String>,
    },
    /// The new text is refused with this error. If the node's file has that text already, the daemon
    /// has to report it.
    Refuse { error: String, needs_force: bool },
    /// Put the new file in the place of the old one.
    Install,
    /// Reload the cluster. The reply is a `ReloadResult`; an error in its place means that the
    /// result is unknown.
    Reload {
        without: Vec<String>,
        /// Also if the nodes that are left out would lose clients by the file.
        #[serde(default)]
        force: bool,
    },
    /// The reply is whether the daemon runs with the new configuration.
    Verify,
    /// Keep the new file if the change `is_applied` or the daemon runs with it, and otherwise
    /// restore the old one. The reply is a [`FileState`].
    Finish { is_applied: bool },
}

/// A node before the change. Root has read all of it from files, except for `daemon`.
#[derive(Serialize, Deserialize)]
pub(super) struct Description {
    /// The node's file.
    pub(super) text: String,
    /// The time since that file was written.
    pub(super) age: Duration,
    /// Its `cluster.name`; `None` if it is invalid.
    pub(super) cluster: Option<String>,
    /// The fingerprints of the node's secrets: two during a rotation, none if they can't be read.
    pub(super) secrets: Vec<String>,
    /// `None` if no daemon runs.
    pub(super) daemon: Option<Daemon>,
}

/// What a daemon reports. It faces the network, so this may be an attacker's word.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Daemon {
    pub(super) node: String,
    /// The digest of the running configuration.
    pub(super) digest: String,
    /// The node's file has that configuration.
    pub(super) runs_its_file: bool,
    #[serde(default)]
    pub(super) newer_file_on: Option<String>,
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
