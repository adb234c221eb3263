//! The search for the problems of the node that reports them.

use std::time::Duration;

use super::context::Search;
use super::service::is_near_limit;
use crate::status::incidents::RECENT;
use crate::status::phrases::Excerpt;
use crate::status::problems::{Problem, ProblemKind};
use crate::status::snapshot::{Snapshot, peer_at_address};
use crate::status::traffic::TrafficWatch;
use chinthe_core::Time;

/// How long the status reports that the firewall drops the packets which this node passes on to a
/// VIP's previous holder, unless later packets pass. It is long because the clients of stalled
/// connections retransmit less and less often.
const DROPS_COUNT_FOR: Duration = Duration::from_secs(60);

/// How long the status reports a long pause of the control loop, so that an operator sees it.
const STALL_COUNTS_FOR: Duration = Duration::from_secs(300);

pub(super) fn find_node_problems(search: &mut Search<'_>) {
    let Search {
        snapshot, found, ..
    } = search;
    let config = &snapshot.node.config;

    found.extend(of_incidents(snapshot, search.traffic));
    for peer in snapshot.missing_nodes() {
        let missing = Problem::MemberMissing { peer };
        // A node whose messages are refused is logged only with that reason.
        let is_explained = found.iter().any(|cause| {
            cause.kind() == ProblemKind::PeerRefused && cause.explains(&missing, &[], |_, _| false)
        });
        if !is_explained {
            found.push(missing);
        }
    }
    if is_near_limit(search.counters.proxied(), search.counters.connections_limit) {
        found.push(Problem::LimitNear {
            service: None,
            backends: Excerpt::default(),
        });
    }
    if !snapshot.is_ready() {
        let unmet = snapshot
            .readiness_conditions()
            .into_iter()
            .filter(|_| !snapshot.is_stopping)
            .filter_map(|(name, met)| (!met).then_some(name));
        found.push(Problem::NodeNotReady {
            unmet: unmet.collect(),
        });
    }
    if let Some(majority) = snapshot
        .majority_status()
        .filter(|majority| majority.present < majority.needed)
    {
        found.push(Problem::NoMajority {
            cluster: config.cluster.name.clone(),
            majority,
        });
    }
    if let [used, others @ ..] = &snapshot.secret_ids[..]
        && !others.is_empty()
    {
        found.push(Problem::SecretRotating {
            used: *used,
            others: others.into(),
        });
    }
    let name = &snapshot.node.identity.name;
    if snapshot
        .core
        .cluster
        .voters
        .as_ref()
        .is_some_and(|(voters, _)| !voters.contains(snapshot.core.node.id))
    {
        found.push(Problem::VotersDiffer {
            member: name.clone(),
            is_listed: false,
        });
    }
}

/// The problems that the recorded incidents show for the node as a whole, such as rejected
/// peers or a refused reload.
fn of_incidents(snapshot: &Snapshot, traffic: &TrafficWatch) -> Vec<Problem> {
    let (incidents, now) = (&snapshot.incidents, snapshot.now);
    let peer_at = |address| peer_at_address(&snapshot.core.cluster.roster, address);
    let refused = incidents
        .repeatedly_rejected_senders(now)
        .filter_map(|(address, reject)| Problem::of_refused(peer_at(address), reject));
    let drops_copies = incidents
        .copies_dropped_at
        .is_some_and(|at| now.since(at) < DROPS_COUNT_FOR);
    // A health check without a source port fails like one without a file descriptor.
    let of_checks = incidents
        .out_of_resources
        .filter(|_| !traffic.may_lack_source_ports(now));
    let lacks_resources = of_checks
        .max(traffic.shortage_at)
        .is_some_and(|at| now.since(at) < RECENT);
    let mut problems: Vec<_> = refused.collect();
    if drops_copies {
        problems.push(Problem::DrainingBlocked {});
    }
    if lacks_resources {
        problems.push(Problem::OutOfResources {});
    }
    let is_recent = |at: Time| now.since(at) < STALL_COUNTS_FOR;
    let has_lost_vip = incidents.replaced_at.is_some_and(is_recent);
    if has_lost_vip || incidents.late_at.is_some_and(is_recent) {
        problems.push(Problem::NodeLate { has_lost_vip });
    }
    if let Some(error) = incidents
        .reload_error
        .as_ref()
        .or(incidents.file_error.as_ref())
    {
        problems.push(Problem::ReloadRefused {
            error: error.clone(),
            is_applied: incidents.runs_refused_file,
        });
    }
    problems
}
