//! The values of the other nodes, as they have last arrived.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use super::encoding::Values;
use super::keys::STATE;

/// The [`STATE`] of a node that has stopped in an orderly way.
pub const LEFT: &str = "left";

/// The other nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Directory {
    /// By name, at most 64. This node is not among them.
    pub members: BTreeMap<String, Entry>,
}

/// The latest start of one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The address that the node itself publishes.
    pub address: SocketAddr,
    /// A node has a higher generation after each start.
    pub generation: u64,
    /// The node has sent heartbeats lately, to this node or to others. A hint that is several
    /// seconds old.
    pub live: bool,
    /// What the node publishes. Copies of the directory share the values.
    pub values: Arc<Values>,
}

impl Entry {
    /// Whether the node has stopped on purpose.
    pub fn has_left(&self) -> bool {
        STATE.read(&self.values) == Some(LEFT)
    }

    /// Whether the values have arrived. The entry of a new daemon is empty at first.
    pub fn has_values(&self) -> bool {
        STATE.read(&self.values).is_some()
    }
}
