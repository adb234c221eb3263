//! The connections at the addresses of backends, and each node's share of a backend's limit.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{BackendLoad, EndpointId};

/// The open and waiting clients of one node, by backend address. An address
/// without an entry has no clients.
pub type BackendLoads = BTreeMap<EndpointId, BackendLoad>;

/// The share that one node has of each backend address's cluster-wide connection
/// limit. An address without an entry has the default value.
pub type BackendShares = BTreeMap<EndpointId, BackendShare>;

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
