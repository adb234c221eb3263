//! The progress that the forwarder reports to the core.

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// The state of the bulk syncs in which nodes send each other their kernel-forwarded connections.
/// Nodes are given by their addresses.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transfers {
    /// The nodes whose kernel-forwarded connections have all been replicated to this node.
    pub received: BTreeSet<IpAddr>,
    /// The nodes that have acknowledged all of this node's connections. A node that falls behind
    /// leaves this set again.
    pub confirmed: BTreeSet<IpAddr>,
    /// A counter that increases while a bulk sync makes progress.
    pub progress: u64,
}
