//! What the nodes exchange by gossip in a reload of the whole cluster.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use chinthe_config::{Config, Failure};
use chinthe_core::{NamedNode, Outlook};

/// One step of a cluster reload, which the operator's node requests from all others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StepRequest {
    /// A random number that identifies the reload. Its check step and its apply step have the same
    /// id.
    pub(crate) id: u64,
    pub(crate) step: ReloadStep,
    /// `apply` has run the checks already. Version 0.6.0 runs them again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_tried: bool,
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
    #[serde(default)]
    pub(crate) forecast: Forecast,
}

/// What the trial of a file predicts for one node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Forecast {
    /// The letter of an [`Outlook`] for each service and then each VIP, in the order of their ids.
    /// Empty on a witness.
    pub(crate) outlooks: String,
    /// The most serious ones come first.
    pub(crate) findings: Vec<Finding>,
    /// The file removes an address or port that clients use.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) cutoff: Option<Failure>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Finding {
    /// The position in `outlooks` that the finding explains.
    pub(crate) subject: Option<usize>,
    pub(crate) failure: Failure,
}

impl Forecast {
    pub(crate) fn outlook(&self, subject: usize) -> Option<Outlook> {
        Outlook::from_repr(*self.outlooks.as_bytes().get(subject)?)
    }
}

/// Another node that a change of the cluster has to reach.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ExpectedNode {
    /// The node's address, or its host name in `seeds`.
    pub host: String,
    /// The node is dead, has stopped, or was never heard.
    pub is_absent: bool,
    pub(crate) has_stopped: bool,
    /// The entries by which the running configuration names the node.
    pub(crate) entries: Vec<NamedNode>,
}

impl ExpectedNode {
    /// Whether the node is absent, and `new` no longer names it. A node that gets another address
    /// or name counts as removed.
    pub fn is_removed_by(&self, new: &Config) -> bool {
        let mut new_entries = new.cluster.named_nodes();
        let is_kept = new_entries.any(|new| self.entries.iter().any(|old| old.is_same_node(&new)));
        self.is_absent && !self.entries.is_empty() && !is_kept
    }
}

/// The members of the cluster and their answers, as the node that runs a cluster reload sees them.
#[derive(Debug)]
pub(crate) struct View {
    /// The running `cluster.name`.
    pub(crate) cluster: String,
    /// The digest of this node's running configuration.
    pub(crate) digest: String,
    /// The other nodes that the roster expects, by name.
    pub(crate) members: BTreeMap<String, Member>,
    /// All names in the roster, also those of stopped nodes.
    pub(crate) names: Vec<String>,
}

#[derive(Debug)]
pub(crate) struct Member {
    pub(crate) node: ExpectedNode,
    /// The member's answer to the latest request of this node.
    pub(crate) answer: Option<Answer>,
}
