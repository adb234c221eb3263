//! Values that can differ between nodes.

use std::collections::BTreeMap;

/// A value for all nodes, with other values for named nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PerNode<T> {
    /// The value on nodes that `nodes` doesn't name; `None` if the option has no default.
    pub default: Option<T>,
    /// Values by node name.
    pub nodes: BTreeMap<String, T>,
}

impl<T> PerNode<T> {
    /// One value for every node.
    pub fn all(value: T) -> Self {
        Self {
            default: Some(value),
            nodes: BTreeMap::new(),
        }
    }

    /// The value on the node with this name.
    pub fn on(&self, name: &str) -> Option<&T> {
        self.nodes.get(name).or(self.default.as_ref())
    }

    /// The value on the node with this name, for an option that has a default in the table or
    /// counts as zero without one.
    pub fn value_on(&self, name: &str) -> T
    where
        T: Copy + Default,
    {
        self.on(name).copied().unwrap_or_default()
    }
}
