//! The connections at the addresses of backends, and each node's share of a backend's limit.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::model::EndpointId;

/// The loads of one daemon or of one node. An address without an entry has no clients.
pub type BackendLoads = BTreeMap<EndpointId, BackendLoad>;

/// The shares of one daemon or of one node. An address without an entry has the default.
pub type BackendShares = BTreeMap<EndpointId, BackendShare>;

/// The clients of one address of a backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BackendLoad {
    /// The open connections and UDP sessions, and the connects that are under way.
    pub open: u32,
    /// The waiting clients that could use this address. A client can count at several addresses.
    pub waiting: u32,
}

impl BackendLoad {
    /// How many connections would be open without a limit.
    pub fn demand(self) -> u32 {
        self.open.saturating_add(self.waiting)
    }
}

/// What a proxy needs to know about the other proxies' use of one address of a backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BackendShare {
    /// The proxy opens no connection while it has this many. It applies only to a backend with a limit.
    pub places: u32,
    /// The open connections of all other proxies.
    pub elsewhere: u32,
    /// The part of `elsewhere` in proxies that get no new clients. `leastconn` counts it.
    pub draining: u32,
}

/// What a node advertises about one address of a backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LoadReport {
    /// The address's limit on the sender; 0 if it has none.
    pub limit: u32,
    /// The sender's clients, with those of its old daemons.
    pub load: BackendLoad,
    /// The sender has at most this many connections until it has advertised a higher number.
    pub reserved: u32,
    /// The sender's share differs from `reserved`, and is about to change.
    pub is_changing: bool,
    /// The sender has just stopped getting new clients, so its waiting ones have arrived before those
    /// of the other nodes.
    pub has_oldest_clients: bool,
    /// The sender's position in the queue of nodes, for a limit that is too low for all of them. The
    /// lowest number is first. 0 if the sender is not in that queue.
    pub turn: u32,
}

/// The reports of one node, by [`EndpointId::short`].
pub type LoadReports = BTreeMap<u32, LoadReport>;
