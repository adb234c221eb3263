//! Proxied TCP connections.

pub(crate) mod attempt;
pub(crate) mod connection;
pub(crate) mod listing;
pub(crate) mod relay;
pub(crate) mod table;
