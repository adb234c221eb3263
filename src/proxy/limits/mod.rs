//! The limits of connections. They belong to the node, so all workers share them.

pub(crate) mod descriptors;
pub(crate) mod load;
pub(crate) mod queue;
pub(crate) mod sources;
