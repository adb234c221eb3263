//! The connections at the addresses of backends, and each node's share of a backend's limit.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::model::EndpointId;

/// The open and waiting clients of one daemon or of one node, by backend address. An address
/// without an entry has no clients.
pub type BackendLoads = BTreeMap<EndpointId, BackendLoad>;

/// The share that one daemon or one node has of each backend address's cluster-wide connection
/// limit. An address without an entry has the default value.
pub type BackendShares = BTreeMap<EndpointId, BackendShare>;

/// The numbers of open and waiting clients at one address of a backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BackendLoad {
    /// The open connections and UDP sessions, and the connects that are under way.
    pub open: u32,
    /// The waiting clients that could use this address. A client can count at several addresses.
    pub waiting: u32,
}

impl BackendLoad {
    /// How many connections this backend address would have without a connection limit: the open
    /// ones plus the waiting clients.
    pub fn open_and_waiting(self) -> u32 {
        self.open.saturating_add(self.waiting)
    }
}

/// One proxy's share of the cluster-wide connection limit of a backend address, and the connections
/// that the other proxies have there.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BackendShare {
    /// This proxy's share of the backend's `max_connections`: it opens no connection to the address
    /// while it has this many. The value is ignored for a backend without a limit.
    pub places: u32,
    /// The connections that all other proxies of the cluster have open to this backend address.
    pub elsewhere: u32,
    /// How many of the connections in `elsewhere` belong to proxies that get no new clients. The
    /// balancing method `leastconn` counts them.
    pub draining: u32,
}

/// What a node advertises about its connections to one address of a backend, so that the nodes can
/// divide the backend's connection limit among them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LoadReport {
    /// The connection limit that the sending node has for this backend address; 0 if it has none.
    pub limit: u32,
    /// The sending node's open and waiting clients, including those of its replaced daemons that
    /// still finish their connections.
    pub load: BackendLoad,
    /// The part of the connection limit that the sending node has reserved. It has at most this
    /// many connections until it has advertised a higher number.
    pub reserved: u32,
    /// The sending node's share of the connection limit differs from `reserved`, and is about to
    /// change.
    pub is_changing: bool,
    /// The sender has just stopped getting new clients, so its waiting ones have arrived before those
    /// of the other nodes.
    pub has_oldest_clients: bool,
    /// The sending node's position in the queue in which nodes wait for a share of a connection
    /// limit that is too low for all of them. The lowest number is first. 0 if the node is not in
    /// that queue.
    pub turn: u32,
}

/// One node's reports about its connections to backend addresses, by
/// [`EndpointId::hash_for_advertisement`].
pub type LoadReports = BTreeMap<u32, LoadReport>;
