//! What the nodes exchange by gossip in a reload: of the whole cluster, or of one node that asks
//! the others for advice.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::setup::ports::Ports;
use chinthe_config::{Config, Failure};
use chinthe_core::{NamedNode, ReloadOutlook, ServiceId};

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

/// What a new configuration file takes away from the running one.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Removals {
    /// The addresses that no VIP has any more.
    pub(crate) addresses: BTreeSet<IpAddr>,
    /// The entries of `listen` that no service has any more.
    pub(crate) ports: Ports,
    /// The services that get another `allow`.
    pub(crate) restricted: BTreeSet<ServiceId>,
    /// The services whose port stays, but none of whose clients would get a service by its server
    /// name. Each has a text that names these clients.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) unrouted: Vec<(ServiceId, String)>,
}

/// The clients that one node has had in the last minutes, of what a file removes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Clients {
    /// The addresses and ports that they have connected to.
    pub(crate) ports: Ports,
    /// The addresses of VIPs at which their connections have ended.
    pub(crate) addresses: BTreeSet<IpAddr>,
    /// The addresses of some clients of each restricted or unrouted service.
    pub(crate) samples: Vec<(ServiceId, Vec<IpAddr>)>,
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
    pub(crate) forecast: ReloadForecast,
    /// The reply to a [`Question`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) clients: Option<Clients>,
}

impl ReloadStepAnswer {
    pub(crate) fn is_answer_to(&self, request: &ReloadStepRequest) -> bool {
        (self.request.id, self.request.step) == (request.id, request.step)
    }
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
    /// The harm that no other node can make up for: the new file cuts off current clients, ends an
    /// override, or admits sources that the firewall keeps out.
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
    /// Adds to `cutoff`. The operator has to see each reason, because `--force` accepts them all.
    pub(crate) fn add_cutoff(&mut self, further: Failure) {
        self.cutoff = Some(match self.cutoff.take() {
            None => further,
            Some(first) => Failure::new(
                format!("{first}; {further}"),
                first
                    .hint
                    .into_iter()
                    .chain(further.hint)
                    .collect::<Vec<_>>()
                    .join("; "),
            ),
        });
    }

    /// Whether the trial has found a service or a VIP that the node would not serve, and that is no
    /// outage here. On a backup, only the holder's forecast shows what that means for the clients.
    pub(crate) fn has_idle_subject_with_finding(&self) -> bool {
        let mut subjects = self.findings.iter().filter_map(|finding| finding.subject);
        subjects.any(|subject| self.outlook_of_service_or_vip(subject) == Some(ReloadOutlook::Idle))
    }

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
