//! The names by which reports call the cluster's nodes.

use std::net::IpAddr;

use super::problem_details::Peer;
use chinthe_config::Identity;
use chinthe_core::{ConfiguredNode, MemberId, NamedNode, Roster};
use chinthe_wire::member_id;

/// The name of a node, or its id in hexadecimal digits if the node is unknown.
pub fn member_name(roster: &Roster, own: &Identity, id: MemberId) -> String {
    if id == member_id(&own.name) {
        return own.name.clone();
    }
    let recorded = roster.get(id).map(|record| record.name.as_str());
    // A stored override can name a node that this one has not met since its start.
    let name = recorded.or_else(|| roster.names().find(|name| member_id(name) == id));
    name.map_or_else(|| format!("{:016x}", id.0), str::to_owned)
}

/// The name and address with which the status shows an entry of `[cluster.nodes]` or `seeds`.
pub fn peer_from_config_entry(named: &ConfiguredNode) -> Peer {
    match &named.node {
        NamedNode::SeedAddress(address) => unnamed_peer(*address),
        NamedNode::Listed { name, .. } | NamedNode::SeedName(name) => Peer {
            name: name.clone(),
            address: named.addresses.first().map(ToString::to_string),
        },
    }
}

/// The node at an address, as the status shows it: with its name from the configuration file, or
/// else with the address as its name.
pub(super) fn peer_at_address(roster: &Roster, address: IpAddr) -> Peer {
    let mut entries = roster.configured_nodes().iter();
    let named = entries.find(|named| named.addresses.contains(&address));
    named.map_or_else(|| unnamed_peer(address), peer_from_config_entry)
}

fn unnamed_peer(address: IpAddr) -> Peer {
    Peer {
        name: address.to_string(),
        address: None,
    }
}
