//! The steps from the configuration files to a validated configuration and its open listeners.
//! Start, reload and upgrade share them.

pub(crate) mod errors;
#[cfg(test)]
pub(crate) mod example;
pub(crate) mod instance;
pub(crate) mod kernel;
pub(crate) mod listeners;
pub(crate) mod ports;
pub(crate) mod settings;
pub(crate) mod validation;
pub(crate) mod voters;
pub(crate) mod vrf;

use std::net::IpAddr;
use std::sync::Arc;

use chinthe_config::{Config, Identity, Vip};
use chinthe_core::{Core, VipId};

/// This node and its running configuration.
#[derive(Debug, Clone)]
pub(crate) struct Node {
    /// The running configuration. On a witness, a node that only votes, the services and checks are
    /// removed from it.
    pub(crate) config: Arc<Config>,
    pub(crate) identity: Identity,
    /// The hash of the whole configuration in 16 hexadecimal digits. Nodes compare it to detect
    /// that their configurations differ.
    pub(crate) digest: String,
}

impl Node {
    pub(crate) fn vip(&self, id: VipId) -> Option<&Vip> {
        self.config.vips.iter().find(|vip| vip.id == id)
    }

    pub(crate) fn addresses_of_vip(&self, id: VipId) -> Vec<IpAddr> {
        self.vip(id).into_iter().flat_map(Vip::ips).collect()
    }
}

/// Whether this node holds a VIP and is not releasing it.
pub(crate) fn is_held_here(core: &Core, vip: VipId) -> bool {
    core.vip(vip)
        .is_some_and(|vip| vip.hold_expires_at().is_some())
}
