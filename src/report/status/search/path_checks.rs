//! The search for the problems of path checks.

use super::context::Search;
use crate::status::problem_details::{CheckedPath, PathError, PathFault, local_port_name};
use crate::status::problems::Problem;
use crate::status::snapshot::Snapshot;
use chinthe_config as config;
use chinthe_core::path_checks::{PathCheckOutcome, PathToCheck, Way};
use chinthe_core::{Holder, Indicator, VipObservation};

/// Reports this node's path checks that fail, and those that only a firewall fails.
pub(super) fn find_failed_path_checks(search: &mut Search<'_>) {
    let snapshot = search.snapshot;
    let paths = &snapshot.core.paths;
    let faults = paths
        .outcomes
        .iter()
        .filter_map(|(path, outcome)| path_fault_from_outcome(path, *outcome, snapshot));
    search
        .found
        .extend(faults.map(|fault| Problem::PathFails { fault }));
    search
        .found
        .extend(paths.blocked.iter().filter_map(|(path, are_clients_seen)| {
            Some(Problem::PathCheckBlocked {
                service: checked_service_name(path, snapshot)?,
                address: path.address,
                are_clients_seen: *are_clients_seen,
            })
        }));
}

/// Reports what keeps a VIP's clients from this node. A closed port is reported by the node that
/// checks it, and backends and checks have problems of their own.
pub(super) fn find_own_path_faults(
    search: &mut Search<'_>,
    configured: &config::Vip,
    vip: &VipObservation,
) {
    let name = || configured.name.clone();
    if vip.is_marked {
        search.found.push(Problem::PathAvoided { vip: name() });
    }
    let missing = vip
        .missing_listeners
        .iter()
        .copied()
        .map(Indicator::Listener);
    let unproven = missing.filter(|listener| !vip.own_failures.contains(listener));
    let failures = vip.own_failures.iter().copied().chain(unproven);
    let own = failures.filter_map(|indicator| match indicator {
        Indicator::Gateway(id) if id == vip.id => Some(PathFault::Gateway { vip: name() }),
        Indicator::DefaultRoute(ip) if vip.addresses.contains(&ip) => {
            Some(PathFault::DefaultRoute { vip: name() })
        }
        Indicator::Listener(address) if vip.addresses.contains(&address.ip()) => {
            Some(PathFault::NoListener {
                vip: name(),
                address,
            })
        }
        _ => None,
    });
    let mut faults: Vec<_> = own.collect();
    faults.dedup();
    let mut failures = vip.own_failures.iter();
    let has_closed_port = failures.any(|one| matches!(one, Indicator::Port(..)));
    if faults.is_empty() && !has_closed_port {
        faults.extend(
            vip.unanswered_ports
                .first()
                .map(|&address| PathFault::Unanswered {
                    vip: name(),
                    address,
                }),
        );
    }
    if vip.misses_spread_packets {
        faults.push(PathFault::Spreading {
            vip: name(),
            mtu: vip.blocked_mtu,
        });
    }
    search
        .found
        .extend(faults.into_iter().map(|fault| Problem::PathFails { fault }));
}

fn path_fault_from_outcome(
    checked: &PathToCheck,
    outcome: PathCheckOutcome,
    snapshot: &Snapshot,
) -> Option<PathFault> {
    let error = match outcome {
        PathCheckOutcome::Works
        | PathCheckOutcome::Blocked { .. }
        | PathCheckOutcome::Full
        | PathCheckOutcome::Impossible => {
            return None;
        }
        PathCheckOutcome::Lossy => PathError::Lossy,
        PathCheckOutcome::NoBackend => PathError::NoBackend,
        PathCheckOutcome::Fails(kind) => kind.into(),
    };
    let member_name = |id| Some(snapshot.core.cluster.member(id)?.name().to_owned());
    let vip_name = |id| Some(snapshot.node.vip(id)?.name.clone());
    let path = match checked.way {
        Way::Ring {
            vip,
            member,
            is_routed: true,
        } => CheckedPath::Tunnel {
            vip: vip_name(vip)?,
            member: member_name(member)?,
        },
        Way::Vip {
            vip,
            holder: Holder { member, .. },
            ..
        }
        | Way::Ring { vip, member, .. } => CheckedPath::Vip {
            vip: vip_name(vip)?,
            member: member_name(member)?,
        },
        Way::Router { vip } => CheckedPath::Router {
            vip: vip_name(vip)?,
        },
        Way::Node { member, .. } => CheckedPath::Node {
            member: member_name(member)?,
        },
        Way::Backend { source, .. } => CheckedPath::Backend { source },
    };
    Some(PathFault::Check {
        service: checked_service_name(checked, snapshot)?,
        address: checked.address,
        path,
        error,
    })
}

/// The name of the service that a path check connects to or, if another local program serves the
/// port, a name for that port. `None` if the service no longer exists.
pub(crate) fn checked_service_name(path: &PathToCheck, snapshot: &Snapshot) -> Option<String> {
    match path.service {
        Some(id) => {
            let mut services = snapshot.node.config.services.iter();
            Some(services.find(|service| service.id == id)?.name.clone())
        }
        None => Some(local_port_name(path.address.port())),
    }
}
