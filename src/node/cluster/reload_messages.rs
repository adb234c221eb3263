//! What the nodes exchange by gossip in a reload of the whole cluster.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use chinthe_core::NamedNode;

/// One step of a cluster reload, which the operator's node requests from all others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StepRequest {
    /// A random number that identifies the reload. Its check step and its apply step have the same
    /// id.
    pub(crate) id: u64,
    pub(crate) step: ReloadStep,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ReloadStep {
    Check,
    Apply,
}

/// The current reload request of each other node, by the node's name.
pub(crate) type Requests = BTreeMap<String, StepRequest>;

/// The digest of the configuration that a node has checked or applied, or its first error.
pub(crate) type Outcome = Result<String, String>;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Answer {
    pub(crate) request: StepRequest,
    pub(crate) outcome: Outcome,
    /// The digest of `admin.listen` and `admin.socket` in the checked file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) admin_listeners: Option<String>,
    /// The ids of the secrets in the checked files. The first one seals.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) secret_ids: Vec<u32>,
}

/// The members of the cluster and their answers, as the node that runs a cluster reload sees them.
#[derive(Debug)]
pub(crate) struct View {
    /// The digest of this node's running configuration.
    pub(crate) digest: String,
    /// The other members that have not left and were not removed, by name. Missing nodes of the
    /// configuration count as dead.
    pub(crate) members: BTreeMap<String, Member>,
    /// All names in the roster, also those of stopped nodes.
    pub(crate) names: Vec<String>,
}

#[derive(Debug)]
pub(crate) struct Member {
    pub(crate) is_dead: bool,
    /// The entries by which the running configuration names the member.
    pub(crate) entries: Vec<NamedNode>,
    pub(crate) has_same_config: bool,
    /// The member's answer to the latest request of this node.
    pub(crate) answer: Option<Answer>,
}
