//! This node's name, address and keys.

use std::net::SocketAddr;

use chinthe_core::Incarnation;
use chinthe_wire::member_id;
use chinthe_wire::seal::{Channel, Envelope, Keyring};

/// What the other nodes know this node by.
pub struct Identity {
    /// The node's name.
    pub name: String,
    /// Where the other nodes reach this node.
    pub address: SocketAddr,
    /// The cluster's name.
    pub cluster: String,
    /// The keys that seal the datagrams.
    pub keyring: Keyring,
    /// Random, and new at every start.
    pub incarnation: Incarnation,
    /// Random, and new at every start. Only this node can recognize the challenges that it sends.
    pub cookies: [u8; 32],
}

impl Identity {
    pub(crate) fn envelope(&self, channel: Channel) -> Envelope {
        Envelope::new(
            self.keyring.clone(),
            channel,
            member_id(&self.name),
            self.incarnation,
            self.cookies,
        )
    }
}
