//! The daemon's host for [`chinthe_reload`], which makes all decisions of a reload.
//!
//! ```text
//!   admin server, signals ── requests ──> task ── questions, answers ── other nodes
//!                                          │ jobs
//!                                        worker ── files, ports, checks ── launcher, kernel
//!                                          │
//!                                     control loop    applies the result: `driver/reload.rs`
//! ```
//!
//! Task and worker run on the background thread, because they wait for the launcher and for checks.
//! `trial` is also used by `apply` and `doctor`.

mod addresses;
mod baseline;
mod firewall;
mod preparation;
mod requests;
mod task;
mod trial;
mod worker;

pub use self::addresses::{AddressUse, probe_address, probe_discard_port};
pub(crate) use self::baseline::{RawClients, cluster_view, observe_baseline, running_voters};
pub(crate) use self::preparation::{PreparedReload, ReloadMethod, RunningNode, RunningNodeReply};
pub(crate) use self::requests::{
    ControlLoop, LoopRequest, ReloadRequest, ReloadRequestSender, reload_request_channel,
};
pub(crate) use self::task::ReloadTask;
pub use self::trial::{
    measure_host, run_checks, run_trial, try_binding_ports, validate_config_on_host,
};
pub(crate) use self::worker::StartedWith;
pub use crate::setup::ports::{PortState, PortUse, TriedPort};
