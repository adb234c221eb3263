//! What a problem is about.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::problem_details::BackendName;

/// The part of the cluster that has a problem. A VIP and a node with the same name are different
/// subjects. A subject is displayed as its name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
pub struct Subject {
    /// Private, so that callers compare whole subjects.
    #[serde(rename = "subject")]
    name: String,
    /// What sort of part has the problem.
    #[serde(rename = "subject_kind", default)]
    pub kind: SubjectKind,
}

/// The sorts of parts that can have a problem.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum SubjectKind {
    /// The cluster as a whole.
    Cluster,
    /// The node that reports the problem. If several nodes report it, each has it itself, and the
    /// subject has the name of the first one.
    Node,
    /// One particular node, whichever nodes report the problem.
    Member,
    /// The guard or the forwarder.
    Process,
    /// A VIP.
    Vip,
    /// A service, or a port of `local_ports` with a name such as `443/tcp`.
    Service,
    /// A backend, with the name `service/backend`.
    Backend,
    /// A `[[check]]`.
    Check,
    /// The status is from another version, and has no kind that this version can read.
    #[default]
    #[serde(other)]
    Other,
}

impl Subject {
    /// The name of the service, if the subject is one or belongs to one.
    pub(crate) fn service(&self) -> Option<&str> {
        match self.kind {
            SubjectKind::Service => Some(&self.name),
            SubjectKind::Backend => Some(self.name.split_once('/')?.0),
            _ => None,
        }
    }
}

impl SubjectKind {
    /// The subject of this kind that has this name.
    pub fn named(self, name: &str) -> Subject {
        Subject {
            name: name.to_owned(),
            kind: self,
        }
    }
}

impl From<&BackendName> for Subject {
    fn from(backend: &BackendName) -> Self {
        SubjectKind::Backend.named(&backend.to_string())
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}
