//! chinthe: one daemon in place of keepalived and haproxy, for any number of nodes.
//!
//! This crate has the commands. `src/README.md` has the map of all crates.

pub mod cli;
mod doctor;
#[doc(hidden)]
pub mod fuzzing;
