//! The choice of a backend for a client.

pub(crate) mod cycle;
pub(crate) mod selection;
