//! chinthe: one daemon in place of keepalived and haproxy, for any number of nodes.
//!
//! `src/README.md` has the map of the modules.

// These macros panic if the disk is full or the pipe is closed. Commands use `cli::output`, the daemon uses `tracing`, and the
// other processes use `launcher::log`.
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr, clippy::dbg_macro))]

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
#[allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "the lab is a command, and no node runs its code"
)]
pub mod lab;
pub(crate) mod launcher;
pub(crate) mod netlink;
pub(crate) mod node;
pub(crate) mod peers;
pub mod proxy;
pub mod status;
pub mod telemetry;
pub(crate) mod wire;
