//! The VIPs that lack a spare node, and whether the operator means that.

use std::collections::BTreeMap;

use super::problem_details::{MissingSpare, NoSparePlan};
use super::snapshot::Snapshot;
use chinthe_config as config;
use chinthe_core::Shortage;
use chinthe_wire::member_id;

/// The VIPs that would no longer be served if one more node failed, by name. Each has the nodes
/// on which it depends, and the reason why no other node could take over.
pub(crate) fn vips_without_spare_node(snapshot: &Snapshot) -> BTreeMap<String, MissingSpare> {
    let config = &snapshot.node.config;
    let cluster = &config.cluster;

    let may_hold = |name: &&String| !cluster.is_witness(name);
    let is_single = snapshot.all_nodes().iter().filter(may_hold).count() < 2;
    let drained = snapshot.drained_nodes();
    let plan = |vip: &config::Vip, shortage| match shortage {
        Shortage::NoMajority if cluster.nodes.len() < 3 => Some(NoSparePlan::TwoVoters),
        // A drained node votes for as long as it runs.
        Shortage::NoMajority => {
            let is_off = |name: &String| !snapshot.core.cluster.is_running(member_id(name));
            drained.iter().any(is_off).then_some(NoSparePlan::Drain)
        }
        _ if is_single => Some(NoSparePlan::SingleNode),
        _ if vip.follows_primary => Some(NoSparePlan::Primary),
        _ => drained.iter().find(may_hold).map(|_| NoSparePlan::Drain),
    };
    let missing = snapshot.observed_vips().filter_map(|(vip, observed)| {
        observed.holder?;
        let needed = &observed.needed_nodes;
        // An unplanned shortage goes first.
        let shortage = *needed
            .iter()
            .map(|(_, shortage)| shortage)
            .max_by_key(|shortage| (plan(vip, **shortage).is_none(), **shortage))?;
        let missing = MissingSpare {
            needed_nodes: needed
                .iter()
                .map(|(id, _)| snapshot.member_name(*id))
                .collect(),
            shortage,
            plan: plan(vip, shortage),
        };
        Some((vip.name.clone(), missing))
    });
    missing.collect()
}
