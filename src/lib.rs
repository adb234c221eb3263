//! chinthe: one daemon in place of keepalived and haproxy, for any number of nodes.
//!
//! `src/README.md` has the map of the modules.

pub mod admin;
pub mod cli;
pub mod config;
pub mod core;
pub(crate) mod doctor;
pub mod forwarding;
#[doc(hidden)]
pub mod fuzzing;
pub(crate) mod guard;
pub(crate) mod health;
pub mod import;
pub mod lab;
pub(crate) mod launcher;
pub(crate) mod netlink;
pub(crate) mod node;
pub(crate) mod peers;
pub mod proxy;
pub mod status;
pub mod telemetry;
pub(crate) mod wire;
