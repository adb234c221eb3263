//! The processes that have privileges, and the daemon's handles on them.
//!
//! This crate depends on no HTTP, TLS or gossip; `tests/architecture.rs` checks that.
//!
//! A module imports only from those that are declared before it.

#[cfg(test)]
#[path = "../../tests/unit/skip.rs"]
mod skip;

pub mod clock;
mod netlink;

pub mod launcher;

pub mod forwarding;
pub mod guard;
pub mod probes;
