//! What the configuration needs from the host: its file, the secret, the node's identity and the
//! interfaces.

pub mod files;
pub mod identity;
pub mod interfaces;
pub(crate) mod load;
pub mod secret;
pub(crate) mod text;
