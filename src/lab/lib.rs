//! A whole cluster on one machine, without root: nodes, web servers and a client, each in its own
//! network namespace, on one virtual switch. `chinthe lab` and the end-to-end tests use it.
//!
//! ```text
//!   192.168.56.0/24      .21     .22        .11      .12        .100      .101
//!                        ha1     ha2   …    web1     web2  …    client    monitor
//!                         └───────┴──────────┴────────┴───────────┴──────────┘
//!                                        switch, hub .1 ── port forward ── 127.0.0.1:8080 of the host
//! ```
//!
//! [`enter`] creates the sandbox, [`Lab`] the cluster in it. A [`Node`] runs the real daemon and
//! can cause its failures, from a killed process to a power loss. A [`Client`] measures gaps in the
//! service, an [`ArpMonitor`] records which machines answer for the VIP. The kernel removes
//! everything with the sandbox's namespaces, however the lab ends.

#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "the lab is a command, and no node runs its code"
)]

mod arp;
mod arp_monitor;
mod background;
mod client;
mod cluster;
mod command;
mod demo;
mod discovery;
mod emulation;
mod http;
mod logs;
mod machine;
mod namespace;
mod net;
mod node;
mod port_forward;
mod preflight;
mod processes;
mod runner;
mod sandbox;
mod script;
mod sessions;
mod settings;
mod signals;
mod wait;
mod web;

use std::io;
use std::time::Duration;

pub use arp_monitor::{ArpMonitor, DoubleAnswer, Span};
pub use client::{Client, ClientPlan, Exchange, ExchangeFailure, Tally};
pub use cluster::{Builder, ConfigSource, Lab, MOST_BACKENDS, MOST_NODES};
pub use command::{Options, run};
pub use emulation::is_emulated;
pub use logs::show_logs;
pub use machine::{INTERFACE, Machine};
pub use namespace::Namespace;
pub use net::Mac;
pub use node::{Node, PrepareHost};
pub use sandbox::{Sandbox, enter};
pub use sessions::{Sessions, Survivors};
pub use settings::{SESSIONS_PORT, TARGET, TARGET_IPV6};
pub use wait::holds_within;
pub use web::Web;

/// An error in a lab.
#[derive(Debug, thiserror::Error)]
pub enum LabError {
    /// The process has several threads. Only a process with one thread can change its user
    /// namespace.
    #[error("the lab has to start before the program's first thread")]
    Threads,
    /// More machines than the network has addresses for.
    #[error(
        "{nodes} nodes and {backends} backends are too many: the network has addresses for {MOST_NODES} and {MOST_BACKENDS}"
    )]
    TooMany {
        /// The requested nodes.
        nodes: usize,
        /// The requested backends.
        backends: usize,
    },
    /// A system call failed, or the kernel refused a change of the network.
    #[error("{doing}: {source}")]
    System {
        /// The attempted action.
        doing: String,
        /// The kernel's error.
        source: io::Error,
    },
    /// The daemon already runs.
    #[error("{node} already runs")]
    Running {
        /// The daemon's node.
        node: String,
    },
    /// The daemon didn't answer, or answered with an error.
    #[error("{node}: {problem}")]
    Answer {
        /// The daemon's node.
        node: String,
        /// What was wrong.
        problem: String,
    },
    /// Any other error, as its message.
    #[error("{0}")]
    Other(String),
}

impl LabError {
    /// Converts the error of a system call, for `map_err`.
    fn system(doing: &str) -> impl Fn(io::Error) -> Self + Copy {
        move |source| Self::System {
            doing: doing.into(),
            source,
        }
    }

    fn timed_out(what: &str, after: Duration) -> Self {
        Self::Other(format!("waited {after:?} for {what}"))
    }
}
