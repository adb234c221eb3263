//! The node: its threads and processes, from the start to the stop.
//!
//! ```text
//!   daemon  ──┬── thread "driver"        the control loop, the only caller of the core
//!             ├── threads "worker 0…n"   the proxy
//!             ├── thread "health"        health checks and check commands
//!             ├── thread "gossip"        the state that members share
//!             ├── thread "systemd"       readiness, status line and watchdog, if systemd asks for them
//!             └── thread "background"    admin server, signals, reading the configuration, resolving names
//! ```
//!
//! The process opens its listeners with the privileges of its launcher, and then gives them up.
//!
//! All threads report to the driver's inbox. The driver publishes snapshots for the admin server.

// A module imports only from those above it in this list. `tests/architecture.rs` checks that.
mod setup;

mod upgrade;

mod guard_supervisor;

mod cluster;

pub mod trial;

mod services;

mod observe;

mod background;

mod driver;

mod start;

pub use self::cluster::gossip_keys::fuzz_gossip_values;
pub use self::setup::errors::RunError;
pub use self::setup::kernel::KernelFeature;
pub use self::setup::settings::core_settings;
pub use self::setup::vrf::check_outside_vrf;
pub use self::start::{RunOptions, run};
