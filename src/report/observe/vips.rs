//! The VIPs in the status.

use std::collections::{BTreeMap, BTreeSet};

use super::services::ConnectionCounts;
use crate::status::{self, Fence, Snapshot, candidates, checked_service_name};
use crate::telemetry::FailoverTrace;
use chinthe_config as config;
use chinthe_core::path_checks::{PathCheckOutcome, Way};
use chinthe_core::{PriorityContribution, Tracked, Verdict, VipId, VipObservation};
use chinthe_wire::vip_id;

/// The status of a VIP. `published` has the connection counts of the other nodes, by name.
pub(super) fn vip_status(
    snapshot: &Snapshot,
    vip: &config::Vip,
    observed: &VipObservation,
    published: &BTreeMap<&str, ConnectionCounts>,
) -> Option<status::Vip> {
    let facts = snapshot.vips.get(&vip.id)?;
    let identity = &snapshot.node.identity;
    let now = snapshot.now;
    let address = |address: &config::VipAddress| match address.prefix {
        Some(prefix) => format!("{}/{prefix}", address.ip),
        None => address.ip.to_string(),
    };
    let grants = observed.grants.as_ref().map(|(granted_by, promised_to)| {
        let granted_by: BTreeSet<_> = granted_by
            .iter()
            .map(|id| snapshot.member_name(*id))
            .collect();
        status::Grants {
            granted_by: granted_by.into_iter().collect(),
            promised_to: promised_to.map(|id| snapshot.member_name(id)),
        }
    });
    let damped = observed.backed_off.iter().filter_map(|(id, until)| {
        Some((
            snapshot.core.cluster.member(*id)?.name().to_owned(),
            until.since(now).as_secs() + 1,
        ))
    });
    let holder = observed.holder;
    // The trace id is derived from the VIP's term, so every node shows the same one.
    let trace = holder.map(|_| {
        FailoverTrace::of(
            &snapshot.node.config.cluster.name,
            snapshot.cluster_started,
            &vip.name,
            observed.term,
        )
    });
    let serving = &observed.serving_nodes;
    let percent = (100.0 / serving.len() as f64).round() as u8;
    let mut local_connections: BTreeMap<_, _> = published
        .iter()
        .filter_map(|(node, counts)| Some(((*node).to_owned(), counts.get(&vip.id.0)?.0)))
        .collect();
    if let Some(own) = snapshot.local_connections.get(&vip.id) {
        local_connections.insert(identity.name.clone(), *own);
    }
    Some(status::Vip {
        name: vip.name.clone(),
        addresses: vip.addresses.iter().map(address).collect(),
        interface: vip
            .interface
            .on(&identity.name)
            .cloned()
            .unwrap_or_default(),
        leader: vip.leader.clone(),
        state: observed.state,
        holder: holder.map(|id| snapshot.member_name(id)),
        base_priority: vip.priority.value_on(&identity.name),
        effective_priority: observed.priority,
        term: observed.term,
        since: facts.since,
        holder_since: facts.holder_since,
        fence: if snapshot.fence_missing.is_none() {
            Fence::On
        } else {
            Fence::Off
        },
        fence_missing: snapshot.fence_missing.clone(),
        grants,
        failback_delay_seconds: damped.collect(),
        traceparent: trace.map(|trace| trace.traceparent()),
        path_checks: path_check_verdicts(snapshot, vip),
        own_path_checks: own_path_checks(snapshot, vip.id),
        is_vacant: false,
        outages: BTreeMap::new(),
        service_outages: BTreeMap::new(),
        missing_spare: None,
        candidates: candidates(snapshot, vip, observed),
        draining_connections: observed.draining_connections,
        shares: serving
            .iter()
            .map(|id| (snapshot.member_name(*id), percent))
            .collect(),
        address_present: facts.is_present,
        moves_externally: !vip.notify.is_empty() || vip.announce == config::Announce::Route,
        local_ports: vip.local_ports.iter().copied().collect(),
        local_connections,
        tracks: track_statuses(vip, observed),
    })
}

/// Each node's result of its path checks of a VIP (test connections along the clients' path),
/// by node name. Nodes without a result are left out. The VIPs of a group share the results of
/// the group's leading VIP.
fn path_check_verdicts(snapshot: &Snapshot, vip: &config::Vip) -> BTreeMap<String, Verdict> {
    let leader = snapshot.core.vip(vip_id(vip.elected_as())).into_iter();
    let results = leader
        .flat_map(|leader| &leader.candidates)
        .filter(|candidate| {
            snapshot.core.cluster.is_running(candidate.node)
                && candidate.advertised.path != Verdict::Unknown
        });
    let name = |id| {
        snapshot
            .core
            .cluster
            .member(id)
            .map_or(&*snapshot.node.identity.name, |member| member.name())
    };
    results
        .map(|candidate| (name(candidate.node).to_owned(), candidate.advertised.path))
        .collect()
}

fn track_statuses(vip: &config::Vip, observed: &VipObservation) -> Vec<status::Track> {
    let tracks = vip
        .track
        .iter()
        .zip(&observed.contributions)
        .map(|(track, contribution)| {
            let kind = match track.what {
                Tracked::Service(_) => "service",
                Tracked::Check(_) => "check",
            };
            let weight = match *contribution {
                PriorityContribution::Points(points) => points,
                // A track with weight 0 adds no points. Its failure excludes the node from the
                // election instead, as in keepalived.
                PriorityContribution::Ineligible => 0,
            };
            status::Track {
                kind: kind.into(),
                name: track.name.clone(),
                weight,
            }
        });
    tracks.collect()
}

/// Whether this node's test connections (path checks) to the VIP `id` succeed, by the name of the
/// checked service or local port.
fn own_path_checks(snapshot: &Snapshot, id: VipId) -> BTreeMap<String, bool> {
    let mut results = BTreeMap::new();
    for (path, outcome) in snapshot.core.paths.outcomes.iter().filter(|(_, outcome)| {
        !matches!(
            outcome,
            PathCheckOutcome::Impossible | PathCheckOutcome::Full
        )
    }) {
        if matches!(path.way, Way::Vip { vip, .. } | Way::Ring { vip, .. } | Way::Router { vip } if vip == id)
            && let Some(service) = checked_service_name(path, snapshot)
        {
            *results.entry(service).or_insert(true) &= matches!(
                outcome,
                PathCheckOutcome::Works | PathCheckOutcome::Blocked { .. }
            );
        }
    }
    results
}
