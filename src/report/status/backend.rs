//! The backends of a service.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::{AdminState, Verdict, is_default};
use chinthe_proxy::BackendCounters;

/// One backend of a service.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Backend {
    /// The name of the backend.
    pub name: String,
    /// The backend's address or name, as in the configuration.
    pub address: String,
    /// The addresses to which the backend's DNS name resolves; absent if it has a fixed address.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub endpoints: Vec<Endpoint>,
    /// Why the DNS lookup of the backend's name fails. The last known addresses stay in use.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lookup_failure: Option<String>,
    /// The verdict of this node's own health checks, which decides where this node sends
    /// connections.
    pub health: Verdict,
    /// Why this node's latest health check failed, while the backend is down: `refused`, `timeout`,
    /// `HTTP status 503`, … If it is up: why it gets no new connections, although no operator has
    /// drained it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// Since when this daemon has seen the backend down; absent while it is not down.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub down_since: Option<Timestamp>,
    /// Whether the backend is down only because it has another role than its check asks for, such
    /// as a database replica. See `tests_role`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_other_role: bool,
    /// The state that operators have set.
    pub admin: AdminState,
    /// The verdict of the majority of the members.
    pub agreed: Verdict,
    /// Each member's verdict, by the member's name.
    pub views: BTreeMap<String, Verdict>,
    /// The backend's share of new connections: as configured, or as operators have set it.
    pub weight: u16,
    /// The open connections from this node to the backend.
    pub connections_active: u64,
    /// The connections from this node to the backend since this node's start; absent while the
    /// proxy has no counters for it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub connections_total: Option<u64>,
    /// The open connections from the other nodes to the backend. This number is about two seconds
    /// old.
    #[serde(default, skip_serializing_if = "is_default")]
    pub connections_elsewhere: u64,
    /// Whether the backend gets new connections.
    #[serde(default, skip_serializing_if = "is_default")]
    pub usable: bool,
    /// Whether the backend has failed this node's latest health check, even if it still counts as up.
    #[serde(default, skip_serializing_if = "is_default")]
    pub last_check_failed: bool,
    /// The longest time between two results of the health check, in milliseconds.
    #[serde(default, skip_serializing_if = "is_default")]
    pub check_period_ms: u64,
    /// Whether this node reports the problem `backend_silent`: the backend has sent its last
    /// clients no reply.
    #[serde(default, skip_serializing_if = "is_default")]
    pub silent: bool,
    /// The backend's traffic through this node; see [`traffic`](Self::traffic()).
    #[serde(skip_serializing_if = "is_default")]
    pub traffic: Option<BackendCounters>,
}

/// An address that the lookup of a backend's name has found.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Endpoint {
    /// Address and port.
    pub address: String,
    /// The verdict of this node's health checks.
    pub health: Verdict,
    /// Why the latest health check failed, while the address is down.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// The address's part of the backend's new connections.
    pub percent: u8,
}

impl Backend {
    /// The backend's traffic through this node. All zero if the node has not reported any.
    pub fn traffic(&self) -> BackendCounters {
        self.traffic.clone().unwrap_or_default()
    }
    /// The open connections from all nodes to the backend.
    pub fn cluster_connections(&self) -> u64 {
        self.connections_active
            .saturating_add(self.connections_elsewhere)
    }

    /// The backend's address, with a note if its name can't be looked up.
    pub(crate) fn address_text(&self) -> String {
        let note = if self.lookup_failure.is_some() {
            " (lookup fails)"
        } else {
            ""
        };
        format!("{}{note}", self.address)
    }

    /// Whether this node's verdict differs from that of the majority. An unknown verdict does not
    /// differ.
    pub fn is_disputed(&self) -> bool {
        self.health != self.agreed
            && self.health != Verdict::Unknown
            && self.agreed != Verdict::Unknown
    }
}
