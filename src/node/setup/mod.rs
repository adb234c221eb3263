//! From the files to a valid configuration and its listeners. Start, reload and upgrade share this.

pub(crate) mod node_port;
pub(crate) mod validation;
