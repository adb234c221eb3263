//! `[cluster]`, and the identity of a node in it.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use chinthe_model::NamedNode;

use super::endpoint::Endpoint;

/// `[cluster]`
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cluster {
    /// The cluster's name.
    pub name: String,
    /// Nodes to contact first.
    pub seeds: Vec<Endpoint>,
    /// The file with the shared secret.
    pub secret_file: PathBuf,
    /// `quorum = "majority"`: a holder needs the votes of more than half of `nodes`.
    pub needs_majority: bool,
    /// Names of nodes that only vote.
    pub witness: Vec<String>,
    /// How long a daemon may be silent while its kernel answers.
    pub hang_timeout: Duration,
    /// Addresses of nodes by name.
    pub nodes: BTreeMap<String, IpAddr>,
}

impl Cluster {
    /// Whether `cluster.witness` lists the node `name`.
    pub fn is_witness(&self, name: &str) -> bool {
        self.witness.iter().any(|witness| witness == name)
    }

    /// The entries of `nodes`, and then those of `seeds` that have another address.
    pub fn named_nodes(&self) -> impl Iterator<Item = NamedNode> {
        let listed = self.nodes.iter().map(|(name, address)| NamedNode::Listed {
            name: name.clone(),
            address: *address,
        });
        let seeds = self.seeds.iter().map(|seed| match seed.known() {
            Some(address) => NamedNode::SeedAddress(address.ip()),
            None => NamedNode::SeedName(seed.host()),
        });
        let is_listed = |seed: &NamedNode| {
            self.nodes
                .values()
                .any(|address| seed.address() == Some(*address))
        };
        listed.chain(seeds.filter(move |seed| !is_listed(seed)))
    }

    /// Whether the file shows that `ip` is an address of a node.
    pub fn has_node_at(&self, ip: IpAddr) -> bool {
        let mut seeds = self.seeds.iter().filter_map(Endpoint::known);
        ip.is_loopback()
            || self.nodes.values().any(|node| *node == ip)
            || seeds.any(|seed| seed.ip() == ip)
    }
}

/// The identity of a node in the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// The name in configuration, logs and metrics.
    pub name: String,
    /// The address that other nodes send to.
    pub address: IpAddr,
}
