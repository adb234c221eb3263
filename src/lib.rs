//! chinthe: one daemon in place of keepalived and haproxy, for up to 64 nodes.
//!
//! This crate has the commands. `src/README.md` has the map of all crates.

#[cfg(test)]
#[path = "../tests/unit/skip.rs"]
mod skip;

mod output;

mod tools;

pub mod cli;

#[doc(hidden)]
pub mod fuzzing;
