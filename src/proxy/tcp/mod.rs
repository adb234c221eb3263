//! Proxied TCP connections.

pub(crate) mod attempt;
pub(crate) mod connection;
pub(crate) mod relay;
pub(crate) mod table;
