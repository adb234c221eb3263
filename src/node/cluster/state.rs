//! The requests and answers of a reload among the other nodes' values.

use crate::cluster::gossip_keys;
use crate::cluster::reload_messages::{ClusterReloadView, ReloadParticipant, ReloadRequestsByNode};
use crate::setup::Node;
use chinthe_cluster::publish::Directory;
use chinthe_core::Roster;

pub(crate) fn reload_requests(directory: &Directory, node: &Node) -> ReloadRequestsByNode {
    let running = directory.members.iter().filter(|(_, one)| !one.has_left());
    let requests = running.filter_map(|(name, entry)| {
        let request = gossip_keys::parse_reload_request(&entry.values, &node.identity.name)?;
        Some((name.clone(), request))
    });
    requests.collect()
}

/// Collects what this node needs to coordinate a reload of the whole cluster: the other nodes,
/// each with its answer to this node's request.
pub(crate) fn cluster_reload_view(
    directory: &Directory,
    roster: &Roster,
    node: &Node,
) -> ClusterReloadView {
    let members = crate::reload::expected_nodes(roster)
        .into_iter()
        .map(|(name, expected)| {
            let entry = directory.members.get(&name);
            let answer = entry.and_then(|entry| {
                gossip_keys::parse_reload_answer(&entry.values, &node.identity.name)
            });
            (
                name,
                ReloadParticipant {
                    node: expected,
                    answer,
                },
            )
        });
    ClusterReloadView {
        cluster: node.config.cluster.name.clone(),
        digest: node.digest.clone(),
        members: members.collect(),
        names: roster.names().map(str::to_owned).collect(),
    }
}
