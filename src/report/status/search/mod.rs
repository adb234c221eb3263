//! The search of a snapshot for problems. The file of each subject has its search, and this one
//! their order.
//!
//! A module imports only from those that are declared before it.

mod context;

mod backend;
mod check;
mod cluster;
mod path_checks;
mod writer;

mod service;
mod storage;
mod vip;

mod node;

use std::time::Duration;

pub(crate) use self::path_checks::checked_service_name;
pub(crate) use self::service::silent_service;
pub(crate) use self::vip::vips_without_spare_node;

use self::context::Search;
use super::problems::{Problem, ProblemKind};
use super::snapshot::Snapshot;
use super::traffic::TrafficWatch;
use chinthe_proxy::Counters;

/// The longest time after its start for which the status reports the node as starting, even if a
/// VIP still has no holder.
const START_TIME: Duration = Duration::from_secs(10);

/// Extra time for which a starting node waits for the problem `MemberMissing` to appear, beyond
/// that problem's delay. It covers the time between the node's start and its first status.
const MARGIN: Duration = Duration::from_secs(1);

/// Whether the node has run long enough to judge the cluster's health. Until then the status says
/// that the node is starting.
pub fn can_judge_cluster_health(snapshot: &Snapshot) -> bool {
    let Snapshot { core, now, .. } = snapshot;
    let since_start = now.since(snapshot.started_at);
    // An expected node is reported as missing only after a delay. Until then the status must not
    // look healthy.
    let knows_members = snapshot.missing_nodes().is_empty()
        || since_start > ProblemKind::MemberMissing.delay() + MARGIN;
    let has_holders = core.vips.iter().all(|vip| vip.holder.is_some());
    snapshot.is_ready() && knows_members && has_holders || since_start >= START_TIME
}

/// All problems that this node sees, the most urgent first.
pub fn find_problems(
    snapshot: &Snapshot,
    traffic: &TrafficWatch,
    counters: &Counters,
) -> Vec<Problem> {
    let search = &mut Search {
        snapshot,
        traffic,
        counters,
        found: Vec::new(),
    };
    path_checks::find_failed_path_checks(search);
    // The searches below may read or withdraw what the control loop's parts have found.
    search.found.extend_from_slice(&snapshot.problems);
    node::find_node_problems(search);
    cluster::find_member_problems(search);
    cluster::find_drained(search);
    storage::find_restored_overrides(search);
    cluster::find_unknown_node_names(search);
    for configured in &snapshot.node.config.checks {
        check::find_check_problems(search, configured);
    }
    vip::find_missing_spares(search);
    for (configured, observed) in snapshot.observed_vips() {
        vip::find_vip_problems(search, configured, observed);
        path_checks::find_own_path_faults(search, configured, observed);
    }
    for (configured, observed) in snapshot.observed_services() {
        service::find_service_problems(search, configured, observed);
    }
    vip::find_vip_addresses_without_listener(search);
    let mut found = std::mem::take(&mut search.found);
    found.sort_by_key(Problem::kind);
    found
}
