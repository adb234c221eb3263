//! Example nodes for the unit tests of this crate.

use std::time::Duration;

use chinthe_config::core_settings;
use chinthe_config::{self as config, Config, Identity};
use chinthe_core::VipInput;
use chinthe_core::{Core, Input, LinkState, Mac, Time, ideal_guard_reply};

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

/// A node without peers that holds its only VIP, and the time at which it has acquired it.
pub(crate) fn holder() -> (Config, Identity, Core, Time) {
    let vip = "[[vip]]\nname = 'vi_1'\naddress = '192.168.56.69'\ninterface = 'eth1'\n";
    let (config, identity, mut core) = started(&format!(
        "[cluster]\nname = 'myweb'\nseeds = []\nhang_timeout = '250ms'\n{vip}"
    ));
    let vip = core.vips()[0].id();
    core.handle(
        Input::Vip(
            vip,
            VipInput::Link {
                state: LinkState::Up,
                mac: Mac([2; 6]),
            },
        ),
        Time::ZERO,
    );
    let mut now = Time::ZERO;
    while core.vips()[0].hold_expires_at().is_none() {
        now = core.next_deadline(now).max(now + Duration::from_millis(1));
        assert!(
            now < Time::ZERO + Duration::from_secs(10),
            "the node does not acquire its VIP"
        );
        core.decide(now);
        while let Some(output) = core.poll_output() {
            if let Some(input) = ideal_guard_reply(&output) {
                core.handle(input, now);
            }
        }
    }
    (config, identity, core, now)
}
