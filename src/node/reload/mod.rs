//! The input and output of a reload. [`chinthe_reload`] makes the decisions.

mod addresses;
mod baseline;
mod firewall;
mod trial;

pub use self::addresses::{AddressUse, probe_address, probe_discard_port};
pub(crate) use self::baseline::{expected_nodes, observe_baseline, running_voters};
pub(crate) use self::firewall::FirewallTrial;
pub(crate) use self::trial::find_clients;
pub use self::trial::{
    measure_host, run_checks, run_trial, try_binding_ports, validate_config_on_host,
};
pub use crate::setup::ports::{PortState, PortUse, TriedPort};
