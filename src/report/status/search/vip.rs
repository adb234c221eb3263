//! The search for the problems of VIPs.

use std::collections::{BTreeMap, BTreeSet};

use super::context::Search;
use crate::status::candidates::candidates;
use crate::status::problem_details::{InterfaceFault, MissingSpare, NoSparePlan};
use crate::status::problems::Problem;
use crate::status::snapshot::Snapshot;
use chinthe_config as config;
use chinthe_core::{Cause, LinkState, Reason, Shortage, VipObservation, VipState};
use chinthe_wire::member_id;

pub(super) fn find_vip_problems(
    search: &mut Search<'_>,
    configured: &config::Vip,
    own: &VipObservation,
) {
    let Snapshot {
        core,
        incidents,
        node,
        vips,
        ..
    } = search.snapshot;
    let id = configured.id;
    let now = search.snapshot.now;
    let Some(facts) = vips.get(&id) else {
        return;
    };
    let vip = || configured.name.clone();
    let interface = || {
        configured
            .interface
            .on(&node.identity.name)
            .cloned()
            .unwrap_or_default()
    };
    let members = own
        .candidates
        .iter()
        .filter(|candidate| candidate.node != core.node.id);
    let foreign_host = incidents
        .conflicting_host_mac(id, now)
        .filter(|mac| members.clone().all(|member| member.advertised.mac != *mac));
    let ineligibility = own.ineligibility;
    let fault = if own.link == LinkState::Partial {
        Some(InterfaceFault::Partial)
    } else {
        ineligibility.and_then(interface_fault)
    };
    let is_alone = core.cluster.running_members().next().is_none();
    search
        .found
        .extend(count_holders(search.snapshot, configured, own));
    let found = &mut search.found;
    if own.state == VipState::Active
        && let Some(&address) = own.added_addresses.first()
    {
        found.push(Problem::AddressPending {
            vip: vip(),
            address,
        });
    }
    if let Some(mac) = foreign_host {
        found.push(Problem::VipUsedElsewhere { vip: vip(), mac });
    }
    if let Some(fault) = fault {
        found.push(Problem::InterfaceUnusable {
            vip: vip(),
            interface: interface(),
            fault,
        });
    }
    if let Some(address) = facts.foreign_address.clone() {
        found.push(Problem::VipAddressAdded {
            vip: vip(),
            address,
        });
    }
    if !facts.knows_subnet {
        found.push(Problem::SubnetUnknown {
            vip: vip(),
            interface: interface(),
        });
    }
    if ineligibility == Some(Cause::ClientsUnreachable) {
        found.push(Problem::ClientsUnreachable {
            vip: vip(),
            interface: interface(),
            is_alone,
        });
    }
    for member in own
        .backed_off
        .iter()
        .filter_map(|(id, _)| core.cluster.member(*id))
    {
        found.push(Problem::FailbackDelayed {
            vip: vip(),
            member: member.name().into(),
        });
    }
}

/// The problem of a VIP that has no holder, or several. `None` if it has exactly one.
fn count_holders(
    snapshot: &Snapshot,
    configured: &config::Vip,
    own: &VipObservation,
) -> Option<Problem> {
    let vip = || configured.name.clone();
    let Some(holder) = own.holder else {
        let candidates = candidates(snapshot, configured, own);
        let is_address_answered = candidates.iter().any(|candidate| {
            let reason = own
                .candidate(member_id(&candidate.node))
                .and_then(|one| one.reason);
            candidate.eligible && matches!(reason, Some((Reason::AddressAnswered, _)))
        });
        let reasons = candidates
            .into_iter()
            .filter_map(|candidate| Some((candidate.node, candidate.explanation?.reason)));
        return Some(Problem::VipWithoutHolder {
            vip: vip(),
            reasons: reasons.collect(),
            is_address_answered,
        });
    };
    let holders: BTreeSet<_> = own.active_members.iter().copied().chain([holder]).collect();
    (holders.len() > 1).then(|| Problem::VipConflict {
        vip: vip(),
        holders: holders
            .into_iter()
            .map(|id| snapshot.member_name(id))
            .collect(),
    })
}

fn interface_fault(ineligibility: Cause) -> Option<InterfaceFault> {
    match ineligibility {
        Cause::LinkDown => Some(InterfaceFault::Down),
        Cause::WithoutAddress => Some(InterfaceFault::WithoutAddress),
        Cause::AddressRefused => Some(InterfaceFault::AddressRefused),
        _ => None,
    }
}

pub(super) fn find_vip_addresses_without_listener(search: &mut Search<'_>) {
    let config = &search.snapshot.node.config;
    for vip in &config.vips {
        if let Some(&address) = vip.addresses_without_listener(&config.services).first()
            // The configuration of a witness has no services.
            && !config.services.is_empty()
        {
            search.found.push(Problem::ListenAddressUnknown {
                vip: vip.name.clone(),
                address,
            });
        }
    }
}

/// Reports the VIPs that would not survive the failure of one more node.
pub(super) fn find_missing_spares(search: &mut Search<'_>) {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for (vip, missing) in vips_without_spare_node(search.snapshot) {
        groups.entry(missing).or_default().push(vip);
    }
    for (missing, vips) in groups {
        let vips = vips.into_iter().collect();
        search.found.push(if missing.plan.is_some() {
            Problem::NoSparePlanned { vips, missing }
        } else {
            Problem::NoSpare { vips, missing }
        });
    }
}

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
