//! What operators have ordered for clients and their open connections, in the form that the proxy
//! carries out.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::{BackendId, MemberId, ServiceId};

/// The logical time of an override. Of two overrides for the same target and kind, the one with the
/// later stamp applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct OverrideStamp {
    /// Milliseconds since the Unix epoch, but always later than all stamps that the writing node
    /// had stored.
    pub milliseconds: u64,
    /// The node that received the override from the operator. It breaks a tie between equal times.
    pub writer: MemberId,
}

/// The connections of a backend are closed in this many equal parts, so that their clients don't all
/// reach the other backends at once.
pub const CLOSING_STEPS: u8 = 16;

/// The blocks in force, and the backends whose time of `--close-after` is over.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClientOrders {
    /// In ascending order of their networks.
    pub blocks: Vec<Block>,
    /// For a backend, or for one of its addresses: how many of the [`CLOSING_STEPS`] have begun.
    pub closing: BTreeMap<(BackendId, Option<SocketAddr>), u8>,
}

/// The clients from a network are refused, and their connections end.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Block {
    /// The network, without host bits.
    pub network: IpNet,
    /// `None` for all services.
    pub service: Option<ServiceId>,
    /// The services in which an operator has ended the block.
    pub exceptions: Vec<ServiceId>,
    /// Distinguishes a repeated block from the earlier one.
    pub stamp: OverrideStamp,
}

impl Block {
    /// Whether the block is for this service.
    pub fn applies_to(&self, service: ServiceId) -> bool {
        self.service.is_none_or(|own| own == service) && !self.exceptions.contains(&service)
    }
}
