//! The nodes that the configuration names, and how they probe an address.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::MemberId;

/// This node, and the nodes that its configuration names.
#[derive(Debug, Clone, Copy)]
pub struct ClusterSettings<'a> {
    /// This node's id.
    pub me: MemberId,
    /// This node's name.
    pub name: &'a str,
    /// This node's address.
    pub address: IpAddr,
    /// The entries of `[cluster.nodes]`, and then those of `seeds`.
    pub named_nodes: &'a [NamedNode],
}

/// How the configuration names a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum NamedNode {
    /// An entry of `[cluster.nodes]`.
    Listed {
        /// The node's name.
        name: String,
        /// The node's address.
        address: IpAddr,
    },
    /// An address in `seeds`.
    SeedAddress(IpAddr),
    /// A host name in `seeds`. It can resolve to several nodes.
    SeedName(String),
}

impl NamedNode {
    /// The node's IP address in the configuration file; `None` for a host name.
    pub fn address(&self) -> Option<IpAddr> {
        match self {
            Self::Listed { address, .. } | Self::SeedAddress(address) => Some(*address),
            Self::SeedName(_) => None,
        }
    }

    /// Whether two entries of the configuration mean the same machine. In `[cluster.nodes]`, an
    /// entry with another name or another address is another machine, which replaces the old one.
    pub fn is_same_node(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::SeedAddress(_), _) | (_, Self::SeedAddress(_)) => {
                self.address() == other.address()
            }
            _ => self == other,
        }
    }

    /// Whether this entry is the seed with the host name `host`.
    pub fn is_seed_name(&self, host: &str) -> bool {
        matches!(self, Self::SeedName(name) if name == host)
    }
}

/// How a node makes sure that the addresses of a silent holder are free.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProbeMethod {
    /// The node sends ARP or ND probes for the address, and these have to stay unanswered.
    Arp,
    /// The node waits until the longest possible hold and the address's lifetime in the kernel have
    /// expired. This is for networks that don't pass probes.
    Timeout,
}
