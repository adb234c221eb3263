//! The choice of a backend for a client.

mod cycle;
mod hash;
pub(crate) mod pools;
pub(crate) mod selection;
