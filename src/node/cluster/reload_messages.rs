//! What the nodes exchange by gossip in a reload of the whole cluster.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use chinthe_config::{Config, Failure};
use chinthe_core::{NamedNode, ReloadOutlook};

/// One step of a cluster reload, which the operator's node requests from all others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReloadStepRequest {
    /// A random number that identifies the reload. Its check step and its apply step have the same
    /// id.
    pub(crate) id: u64,
    pub(crate) step: ReloadStep,
    /// Whether `chinthe apply` has already run the new file's checks, so that the nodes skip them.
    /// A node of version 0.6.0 runs them again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_tried: bool,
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
    #[serde(default)]
    pub(crate) forecast: ReloadForecast,
}

/// What a new configuration file would do to the services and VIPs of one node, as predicted by a
/// trial (a dry run of its checks).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReloadForecast {
    /// Whether the node would serve each service and then each VIP with the new file, in the order
    /// of their ids. Each has one letter, that of a [`ReloadOutlook`]. Empty on a witness.
    pub(crate) outlooks: String,
    /// The errors and warnings that the trial has found, the most serious first.
    pub(crate) findings: Vec<Finding>,
    /// The error to report if the new file would cut off current clients: it removes an address or
    /// port that they use, or its `allow` admits none of them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) cutoff: Option<Failure>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Finding {
    /// The service or VIP that the finding is about, as an index into the forecast's `outlooks`.
    /// `None` for a general warning.
    pub(crate) subject: Option<usize>,
    pub(crate) failure: Failure,
}

impl ReloadForecast {
    pub(crate) fn outlook_of_service_or_vip(&self, subject: usize) -> Option<ReloadOutlook> {
        ReloadOutlook::from_repr(*self.outlooks.as_bytes().get(subject)?)
    }
}

/// Another node that belongs to the cluster, running or not, and so has to get each cluster-wide
/// change of the configuration.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ExpectedNode {
    /// The node's address, or its host name in `seeds`.
    pub host: String,
    /// Whether the node is dead, has stopped, or has never been seen.
    pub is_absent: bool,
    pub(crate) has_stopped: bool,
    /// The entries of `[cluster.nodes]` and `seeds` in the running configuration that refer to the
    /// node.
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
