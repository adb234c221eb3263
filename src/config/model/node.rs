//! A node that runs a configuration.

use std::net::IpAddr;
use std::sync::Arc;

use super::{Config, Identity, Vip};
use chinthe_model::VipId;

/// This node and its running configuration.
#[derive(Debug, Clone)]
pub struct Node {
    /// The running configuration. On a witness, a node that only votes, the services and checks are
    /// removed from it.
    pub config: Arc<Config>,
    /// The name and the address of this node.
    pub identity: Identity,
    /// The hash of the whole configuration in 16 hexadecimal digits. Nodes compare it to detect
    /// that their configurations differ.
    pub digest: String,
}

impl Node {
    /// The VIP with this id.
    pub fn vip(&self, id: VipId) -> Option<&Vip> {
        self.config.vips.iter().find(|vip| vip.id == id)
    }

    /// The addresses of a VIP; none if the configuration lacks it.
    pub fn addresses_of_vip(&self, id: VipId) -> Vec<IpAddr> {
        self.vip(id).into_iter().flat_map(Vip::ips).collect()
    }
}
