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

// Each module imports only from those before it.
mod error;

mod system;

mod network;

mod cluster;

mod command;

pub use cluster::client::{Client, ClientPlan, Exchange, ExchangeFailure, Tally};
pub use cluster::node::{Node, PrepareHost};
pub use cluster::sandbox::{Sandbox, enter};
pub use cluster::sessions::{Sessions, Survivors};
pub use cluster::settings::{SESSIONS_PORT, TARGET, TARGET_IPV6};
pub use cluster::web::Web;
pub use cluster::{Builder, ConfigSource, Lab};
pub use command::{Options, run};
pub use error::{LabError, MOST_BACKENDS, MOST_NODES};
pub use network::arp_monitor::{ArpMonitor, DoubleAnswer, Span};
pub use network::machine::{INTERFACE, Machine};
pub use network::net::Mac;
pub use system::emulation::is_emulated;
pub use system::logs::show_logs;
pub use system::namespace::Namespace;
pub use system::wait::holds_within;
