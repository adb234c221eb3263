//! Example nodes for the unit tests of this crate.

use chinthe_config::{self as config, Config, Identity, core_settings};
use chinthe_core::{Core, Time};

/// The node `ha1` of the example configuration, right after its start.
pub(crate) fn node() -> (Config, Identity, Core) {
    started(&config::example())
}

/// The node `ha1` with the TOML text `config` as its configuration, right after its start.
pub(crate) fn started(config: &str) -> (Config, Identity, Core) {
    let (config, _) = config::parse(config, "example").expect("the configuration is valid");
    let identity = Identity {
        name: "ha1".into(),
        address: "192.168.56.21".parse().expect("an address"),
    };
    let core = Core::new(core_settings(&config, &identity, &[0; 32]), Time::ZERO);
    (config, identity, core)
}
