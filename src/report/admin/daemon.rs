//! The interface between the server and the daemon: what the server shows, and what it passes on.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::sync::{oneshot, watch};

use super::access::Operator;
use super::events::EventLog;
use super::host_names::HostNames;
use super::overrides::{OverrideList, OverrideReply, OverrideRequest};
use crate::status::schemas::Warning;
use crate::status::{
    ClientFilter, ClientList, ClusterTraffic, ConnectionList, Member, ServiceHistory, Status,
    Summary,
};
use crate::telemetry::MetricsFormat;
use chinthe_config::{Access, ErrorReport, Token};
use chinthe_core::OverrideTarget;

/// The daemon as the admin server uses it. The methods run on the server's thread and must not
/// block. If the daemon is too busy for a change, it drops the sender of the result. `operator`
/// names the client for the log.
pub trait Daemon {
    /// Asks the control loop for a fresh snapshot of its state. The receiver completes when
    /// [`status`](Self::status) and the other methods use that snapshot.
    fn refresh(&self) -> oneshot::Receiver<()> {
        oneshot::channel().1
    }
    /// The cluster as this node sees it.
    fn status(&self) -> Status;
    /// The status with only the backends of this name, and a usable one beside each. Like the next two
    /// methods, it takes a real daemon less time.
    fn status_of_backend(&self, _name: &str) -> Status {
        self.status()
    }
    /// The nodes in the status.
    fn members(&self) -> Vec<Member> {
        self.status().members
    }
    /// The part of the status that the health endpoints need.
    fn summary(&self) -> Summary {
        self.status().into()
    }

    /// The status with only what concerns one service and its VIPs.
    fn status_of_service(&self, name: &str) -> Listed<Status> {
        Err(format!("there is no service called `{name}`"))
    }
    /// The last minute of all nodes. It doesn't wait long for any of them.
    fn traffic(&self) -> oneshot::Receiver<Arc<ClusterTraffic>> {
        oneshot::channel().1
    }
    /// The last 15 minutes of one service, or of all.
    fn history(&self, _service: Option<&str>) -> Listed<Vec<ServiceHistory>> {
        Ok(Vec::new())
    }

    /// `admin.node_access` of the running configuration.
    fn node_access(&self) -> Access {
        Access::Metrics
    }
    /// The tokens of the running configuration.
    fn tokens(&self) -> Vec<Token> {
        Vec::new()
    }

    /// The body of `/metrics`, in pieces. `requests` are the server's own counts.
    fn metrics(&self, format: MetricsFormat, requests: RequestCounts) -> Vec<String>;
    /// The open connections of all nodes.
    fn connections(&self, _filter: ClientFilter) -> oneshot::Receiver<Listed<ConnectionList>> {
        oneshot::channel().1
    }
    /// Whether all nodes confirm that their kernel forwards no connection to this drained backend or address.
    fn is_unforwarded(&self, _target: OverrideTarget) -> oneshot::Receiver<bool> {
        oneshot::channel().1
    }
    /// The busiest and the refused clients of all nodes.
    fn clients(&self, _filter: ClientFilter) -> oneshot::Receiver<Listed<ClientList>> {
        oneshot::channel().1
    }
    /// The address of each node's admin server, by the node's name.
    fn scrape_targets(&self) -> BTreeMap<String, String>;
    /// The operator overrides in force.
    fn overrides(&self) -> OverrideList;
    /// Sets an override.
    fn set_override(
        &self,
        request: OverrideRequest,
        operator: Operator,
    ) -> oneshot::Receiver<OverrideResult>;
    /// Reads the configuration file again, on the nodes of `scope`.
    fn reload(&self, operator: String, scope: ReloadScope) -> oneshot::Receiver<ReloadResult>;
    /// Records that `apply` has refused the file on this node's disk, with this error. The status
    /// reports that until the file changes. If it needs `--force`, no start applies it.
    fn record_refusal(&self, _error: String, _needs_force: bool) {}
    /// The state with which `doctor` and `apply` compare a file. Its format can change with each version.
    /// It has the addresses of clients only `with_clients`.
    fn baseline(&self, _with_clients: bool) -> oneshot::Receiver<String> {
        oneshot::channel().1
    }
    /// Replaces the daemon by the installed binary. With `if_new`, it only reloads if that binary
    /// is already running.
    fn upgrade(&self, operator: String, if_new: bool) -> oneshot::Receiver<ReloadResult>;
    /// True while the server must not accept clients, because another daemon accepts on the same
    /// listeners during an upgrade.
    fn pause(&self) -> watch::Receiver<bool> {
        watch::channel(false).1
    }
    /// Takes a VIP from keepalived, or gives it back.
    fn adopt(&self, request: AdoptRequest, operator: String) -> oneshot::Receiver<AdoptResult>;
    /// Removes a dead node that the configuration doesn't name, on all nodes.
    fn forget(
        &self,
        _node: String,
        _operator: String,
    ) -> oneshot::Receiver<Result<(), ErrorReport>> {
        oneshot::channel().1
    }
    /// How many events were lost since the start because they came too fast.
    fn dropped_events(&self) -> u64;
}

/// Waits for a fresh snapshot. If the control loop doesn't reply in time, the last one is shown, with its age.
pub(super) async fn refresh(daemon: &dyn Daemon) {
    const TIMEOUT: Duration = Duration::from_millis(100);
    let _ = tokio::time::timeout(TIMEOUT, daemon.refresh()).await;
}

/// The status of all services or of one, with the last minute of all nodes.
pub(super) async fn status_with_traffic(
    daemon: &dyn Daemon,
    service: Option<&str>,
) -> Listed<Status> {
    // The question comes first, so that the status is fresh also after the wait for a node.
    let traffic = daemon.traffic().await.unwrap_or_default();
    refresh(daemon).await;
    let mut status = match service {
        Some(name) => daemon.status_of_service(name)?,
        None => daemon.status(),
    };
    traffic.add_to(&mut status);
    Ok(status)
}

/// What the server shows and passes on.
pub struct Sources {
    /// The daemon.
    pub daemon: Box<dyn Daemon + Send>,
    /// The latest events.
    pub events: EventLog,
    /// The host names of this node. Requests over TCP with another `Host` are refused.
    pub names: HostNames,
    /// Has a receiver for each request without a reply that a client must not repeat, such as an upgrade.
    pub owed_replies: watch::Sender<()>,
}

/// The longest time for which a node waits for the others' answers to a question about clients.
pub const QUESTION_TIMEOUT: Duration = Duration::from_secs(4);

/// A list, or the sentence that a name in its filter is unknown.
pub type Listed<T> = Result<T, String>;

/// The result of setting an override.
pub type OverrideResult = Result<OverrideReply, OverrideRefused>;

/// The result of a reload. After an error, the node keeps its old configuration.
pub type ReloadResult = Result<Reloaded, ErrorReport>;

/// What `chinthe adopt` asks for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AdoptRequest {
    /// The name of the VIP.
    pub vip: String,
    /// The VIP goes back to keepalived.
    pub undo: bool,
}

/// The result of `chinthe adopt`: a sentence for the operator, or why the VIP stays where it is.
pub type AdoptResult = Result<String, ErrorReport>;

/// Why a valid request for an override has failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OverrideRefused {
    /// There is no such service, backend, node or VIP, or the override would have no effect on it. The
    /// text says which.
    #[error("{0}")]
    UnknownTarget(String),
    /// The backend can't have this address. The text says why.
    #[error("{0}")]
    NotAdmitted(String),
    /// The cluster takes no more overrides of backends.
    #[error(
        "the cluster has the maximum number of overrides, {}; end one, for example with `chinthe ready`, or make the change in the configuration file",
        chinthe_core::MAX_OVERRIDES
    )]
    TooMany,
    /// The cluster takes no more blocks.
    #[error(
        "the cluster has the maximum number of blocks, {}; end one with `chinthe unblock`, or use `deny` in the configuration file",
        chinthe_core::MAX_OVERRIDES
    )]
    TooManyBlocks,
    /// The node has not got the turn for its command.
    #[error(
        "nothing has changed, because the commands of another node have not arrived in time: try again"
    )]
    NoTurn,
    /// The override is set, but these running nodes have not confirmed it.
    #[error("the override is set, but `{}` has not confirmed it, and may go on without it", .0.join("`, `"))]
    Unconfirmed(Vec<String>),
    /// The override is set on all other nodes.
    #[error("the override is set, but `{}` runs another version of chinthe, and gets it only when all nodes have one version", .0.join("`, `"))]
    OtherVersion(Vec<String>),
    /// The command can't be carried out now, not even with `--force`.
    #[error("{reason}")]
    Impossible {
        /// Why not, and what to do instead.
        reason: String,
        /// The same request may succeed in a moment.
        may_pass: bool,
    },
    /// The node may not be switched off or would not be the best holder of the VIP, a block has all
    /// clients of a service, or the core refuses the command without `--force`.
    #[error("{reason}")]
    Harmful {
        /// What the command would harm, and why.
        reason: String,
        /// Another node is starting, so the same request may succeed in a moment.
        may_pass: bool,
    },
}

/// The nodes that a reload is for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReloadScope {
    /// The node that is asked.
    Node {
        /// Reload although the trial predicts an outage.
        force: bool,
    },
    /// All nodes, or none if one refuses.
    Cluster {
        /// The names of the nodes that are left out: they are neither asked nor waited for.
        without: Vec<String>,
        /// Reload although the trial predicts an outage.
        force: bool,
        /// `apply` has run and judged the trial on each node, so the checks don't run again.
        is_tried: bool,
    },
}

/// The result of a successful reload.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Reloaded {
    /// The digest of the new configuration, as in the status.
    pub config: String,
    /// A short description of each change.
    pub changed: Vec<String>,
    /// The other nodes that have reloaded, each with the digest of its configuration.
    pub others: BTreeMap<String, String>,
    /// The other nodes that a reload of the cluster has left out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub left_out: Vec<String>,
    /// The other nodes whose files have another `admin.listen` or `admin.socket`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub other_admin_listeners: Vec<String>,
    /// The warnings about the new file, each with a hint.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(with = "Vec<Warning>")]
    pub warnings: Vec<chinthe_config::Failure>,
}

/// The admin server's request counts: path, status code and number of requests.
pub type RequestCounts = Vec<(&'static str, u16, u64)>;
