//! Code that several topics share: the harness, the usual cluster, its hosts, and tools that
//! observe it.

pub(crate) mod active_cluster;
mod admission;
pub(crate) mod alerting;
pub(crate) mod browser;
pub(crate) mod cluster;
pub(crate) mod echo;
pub(crate) mod edit;
pub(crate) mod fail2ban;
pub(crate) mod firewall;
pub(crate) mod forwarded;
pub(crate) mod guide;
pub(crate) mod harness;
pub(crate) mod host;
pub(crate) mod nftables;
pub(crate) mod pool;
pub(crate) mod problems;
pub(crate) mod program;
pub(crate) mod prometheus;
pub(crate) mod racks;
#[allow(dead_code, reason = "the simulator uses the other functions")]
#[path = "../../sim/world/random.rs"]
pub(crate) mod random_numbers;
pub(crate) mod reload;
pub(crate) mod servers;
pub(crate) mod session_process;
pub(crate) mod shop;
pub(crate) mod sniffer;
pub(crate) mod ssh;
pub(crate) mod strace;

pub(crate) use chinthe_shared::{mixed_traffic, tls};
