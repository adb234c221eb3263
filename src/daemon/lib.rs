//! The daemon: its threads, from the start to the stop. It wires the other crates together.
//!
//! ```text
//!   daemon  ──┬── thread "driver"        the control loop, the only caller of the core
//!             ├── threads "worker 0…n"   the proxy
//!             ├── thread "health"        health checks and check commands
//!             ├── thread "paths"         path checks
//!             ├── thread "gossip"        the state that members share
//!             ├── thread "disk"          writes the overrides and the events to the state directory
//!             ├── thread "systemd"       readiness, status line and watchdog, if systemd asks for them
//!             └── thread "background"    admin server, the endpoint of `chinthe_cluster`, signals, reloads
//! ```
//!
//! The process opens its listeners with the privileges of its launcher, and then gives them up.
//!
//! All threads report to the driver's inbox. The driver publishes snapshots for the admin server.
//!
//! A module imports only from those above it in this table.
//!
//! | module | has |
//! |---|---|
//! | `setup` | validation of the files, and how listeners are opened |
//! | `upgrade` | the exchange between an old and a new daemon |
//! | `guard_supervisor` | the connection to the guard |
//! | `wall_clock` | the wall clock in advertisements, and its steps |
//! | `roster` | the scrape targets, and the checks of `forget` |
//! | `adoption` | the migration from keepalived |
//! | `cluster_link` | the task that runs the endpoint of `chinthe_cluster` |
//! | [`reload`] | the input and output of a reload, and the trial of a file for `apply` and `doctor` |
//! | `storage` | the state directory |
//! | `services` | the proxy's listeners, the forwarder, path checks, draining |
//! | `clients` | the questions about clients to all nodes, and their answers |
//! | `traffic` | the question about the last minute to all nodes |
//! | `background` | the thread for admin server, signals and the task of `reload`; the inbox of the control loop |
//! | `driver` | the control loop |
//! | `start` | the process from its start to its end |

mod setup;

mod upgrade;

mod guard_supervisor;

mod wall_clock;

mod roster;

mod adoption;

mod cluster_link;

pub mod reload;

mod storage;

mod services;

mod clients;

mod traffic;

mod background;

mod driver;

mod start;

pub use self::setup::errors::RunError;
pub use self::setup::kernel::KernelFeature;
pub use self::setup::vrf::check_outside_vrf;
pub use self::start::{RunOptions, run};
