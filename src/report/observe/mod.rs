//! Builds the [`Status`] from a [`Snapshot`]. It reads only plain values, and runs outside the
//! control loop.
//!
//! | file | builds |
//! |---|---|
//! | `members`, `vips`, `services`, `overrides` | the list of that name in the status |
//! | `problem_watch` | one list from the problems of all nodes |
//! | `outages` | the verdict on each service, from that list |

mod members;
mod outages;
mod overrides;
mod problem_watch;
mod services;
mod vips;

use std::collections::BTreeMap;
use std::time::Duration;

pub use self::members::member_statuses;
pub use self::outages::add_outages_to_status;
pub use self::overrides::{list_overrides, override_entry, overrides_of_target};
pub use self::problem_watch::ProblemWatch;
pub use self::services::{ConnectionCounts, address_count_id, backends_in_status_of};

use self::overrides::override_statuses;
use self::problem_watch::merge_cluster_problems;
use self::services::service_statuses;
use self::vips::vip_status;
use crate::status::{
    self, Problem, ProblemText, Snapshot, Status, Summary, vips_without_spare_node,
};
use chinthe_config as config;
use chinthe_core::Time;
use chinthe_proxy::Counters;

/// A snapshot that is older than this means that the control loop hangs. A running loop publishes
/// one every 1.1 s or more often.
const MAX_AGE: Duration = Duration::from_millis(1800);

/// Builds the status from a snapshot, the proxy's `counters`, the connection counts that the other
/// nodes have `published`, and the problems that this node has found (`own`). With
/// `backend`, it has only `SERVICE/BACKEND` or `*/BACKEND` with their services, and a usable one beside
/// each. An empty name selects all services without their backends.
pub fn build_status(
    snapshot: &Snapshot,
    counters: &Counters,
    published: &BTreeMap<&str, ConnectionCounts>,
    own: &[Problem],
    backend: Option<&str>,
    now: Time,
) -> Status {
    let config = &snapshot.node.config;
    let cluster = &config.cluster;
    let expected_members = if cluster.needs_majority {
        cluster.nodes.len()
    } else {
        cluster.nodes.len().max(cluster.seeds.len())
    };

    let mut problems = snapshot.member_problems();
    problems.extend(
        own.iter()
            .map(|problem| (&*snapshot.node.identity.name, problem)),
    );
    let missing_spares = vips_without_spare_node(snapshot);
    let with_spare = |(configured, observed)| {
        let mut vip = vip_status(snapshot, configured, observed, published)?;
        vip.missing_spare = missing_spares.get(&vip.name).cloned();
        Some(vip)
    };
    let mut status = Status {
        cluster: cluster.name.clone(),
        node: snapshot.node.identity.name.clone(),
        ready: snapshot.is_ready(),
        quorum: if cluster.needs_majority {
            "majority"
        } else {
            "none"
        }
        .into(),
        majority: snapshot.majority_status(),
        members: member_statuses(snapshot),
        services: service_statuses(
            snapshot,
            counters,
            own,
            &sum_connection_counts(published.values()),
            backend,
        ),
        vips: snapshot.observed_vips().filter_map(with_spare).collect(),
        checks: config
            .checks
            .iter()
            .filter_map(|check| check_status(snapshot, check))
            .collect(),
        overrides: override_statuses(snapshot),
        problems: all_problems(snapshot, own, now),
        age_ms: now.since(snapshot.now).as_millis() as u64,
        forwarding: snapshot.forwarding.clone(),
        conditions: snapshot.readiness_conditions(),
        expected_members,
        missing_nodes: snapshot.missing_nodes(),
        nodes_up: snapshot.nodes_up(),
        stopped_nodes: snapshot.stopped_nodes(),
        drained_nodes: snapshot.drained_nodes(),
        proxy: status::Proxy {
            workers: counters.workers,
            connections_limit: counters.connections_limit,
            accept_pauses: counters.accept_pauses,
        },
        last_minute_missing: Vec::new(),
    };
    add_outages_to_status(&mut status, config, &problems);
    if backend.is_some_and(|name| !name.is_empty()) {
        status.services.retain(|one| !one.backends.is_empty());
    }
    status
}

/// What the health endpoints and systemd need of the status.
pub fn build_summary(snapshot: &Snapshot, problems: Vec<ProblemText>) -> Summary {
    let node = &snapshot.node.identity.name;
    let vips = snapshot.observed_vips();
    Summary {
        cluster: snapshot.node.config.cluster.name.clone(),
        node: node.clone(),
        is_witness: snapshot.node.config.cluster.is_witness(node),
        admin: snapshot.core.overrides.all.node_state(node, snapshot.now),
        conditions: snapshot.readiness_conditions(),
        vips: vips
            .map(|(vip, observed)| (vip.name.clone(), observed.state))
            .collect(),
        problems,
    }
}

/// The problems of all nodes, as of `now`. `own` are those that this node reports.
pub fn all_problems(snapshot: &Snapshot, own: &[Problem], now: Time) -> Vec<ProblemText> {
    let node = &snapshot.node.identity.name;
    let others = snapshot.member_problems();
    let has_port = |vip: &str, port| snapshot.node.config.has_port(vip, port);
    let mut problems = merge_cluster_problems(node, own, &others, has_port);
    let age = now.since(snapshot.now);
    if age > MAX_AGE {
        problems.insert(0, Problem::ControlLoopHangs { age }.describe(node));
    }
    problems
}

fn check_status(snapshot: &Snapshot, check: &config::Check) -> Option<status::Check> {
    let observed = snapshot.core.checks.get(&check.id)?;
    Some(status::Check {
        name: check.name.clone(),
        health: observed.result.verdict,
        reason: observed.failure.as_ref().map(Into::into),
    })
}

/// Adds up the connection counts of several nodes, for each service, backend and VIP.
fn sum_connection_counts<'a>(
    nodes: impl Iterator<Item = &'a ConnectionCounts>,
) -> ConnectionCounts {
    let mut sums = ConnectionCounts::new();
    for (id, (open, total)) in nodes.flatten() {
        let sum = sums.entry(*id).or_default();
        *sum = (sum.0.saturating_add(*open), sum.1.saturating_add(*total));
    }
    sums
}
