//! What the nodes exchange by gossip in a reload: of the whole cluster, or of one node that asks
//! the others for advice.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use chinthe_reload::{Clients, ExpectedNode, Forecast, Removals};

/// One step of a cluster reload, which the operator's node requests from all others.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReloadStepRequest {
    /// A random number that identifies the reload. Its check step and its apply step have the same
    /// id.
    pub(crate) id: u64,
    pub(crate) step: ReloadStep,
    /// Whether `chinthe apply` has already run the new file's checks, so that the nodes skip them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_tried: bool,
    /// Set if the receivers don't reload, and only give advice. No apply step follows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) question: Option<Question>,
    /// The operator who has asked for the reload, for the events of all nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) by: Option<String>,
}

/// What a node asks the nodes that don't take part in its reload.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Question {
    /// Each node replies with its clients of these.
    pub(crate) removals: Removals,
    /// Whether each node is also to try its own file on disk, which may be a copy of the new one.
    pub(crate) wants_forecast: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ReloadStep {
    Check,
    Apply,
}

/// The current reload request of each other node, by the node's name.
pub(crate) type ReloadRequestsByNode = BTreeMap<String, ReloadStepRequest>;

/// The digest of the configuration that a node has checked or applied, or its first error.
pub(crate) type ReloadStepOutcome = Result<String, String>;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReloadStepAnswer {
    pub(crate) request: ReloadStepRequest,
    pub(crate) outcome: ReloadStepOutcome,
    /// The digest of `admin.listen` and `admin.socket` in the checked file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) admin_listeners: Option<String>,
    /// The ids of the cluster secrets in the files that the node has checked. The node would use
    /// the first one for the messages that it sends.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) secret_ids: Vec<u32>,
    pub(crate) forecast: Forecast,
    /// The reply to a [`Question`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) clients: Option<Clients>,
}

impl ReloadStepAnswer {
    pub(crate) fn is_answer_to(&self, request: &ReloadStepRequest) -> bool {
        (self.request.id, self.request.step) == (request.id, request.step)
    }
}

/// The members of the cluster and their answers, as the node that runs a cluster reload sees them.
#[derive(Debug)]
pub(crate) struct ClusterReloadView {
    /// The value of `cluster.name` in the running configuration.
    pub(crate) cluster: String,
    /// The digest of this node's running configuration.
    pub(crate) digest: String,
    /// The other nodes that belong to the cluster, whether they run or not, by name.
    pub(crate) members: BTreeMap<String, ReloadParticipant>,
    /// The node names that an operator's command can refer to: those in `[cluster.nodes]` and those
    /// that this node has a record of, also of stopped nodes. A name can occur twice.
    pub(crate) names: Vec<String>,
}

#[derive(Debug)]
pub(crate) struct ReloadParticipant {
    pub(crate) node: ExpectedNode,
    /// The member's answer to this node's latest request in a cluster reload. `None` if it has
    /// published none.
    pub(crate) answer: Option<ReloadStepAnswer>,
}
