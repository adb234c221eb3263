//! The processes that have privileges, and the daemon's handles on them.
//!
//! This crate depends on no HTTP, TLS or gossip; `tests/architecture.rs` checks that.

pub mod clock;
pub mod forwarding;
pub mod guard;
pub mod launcher;
mod netlink;
pub mod probes;
