//! Proxied UDP sessions.

pub(crate) mod session;
pub(crate) mod table;
