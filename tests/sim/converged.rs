//! P4 of `src/election/PROTOCOL.md`, and the policy: the state that a cluster has to reach after all
//! faults have ended. It is derived from the machines and the configuration, not from what the
//! cores report.

use chinthe_core::{AdminState, Candidacy, Overrides, Placement, ProbeMethod, VipState};

use crate::ring::{Fate, accepts, follow};
use crate::world::World;
use crate::world::machine::{
    Machine, SERVICE, backend_name, member, node_name, vip_id, vip_name, weight_of,
};

/// A machine that can hold a VIP, and its effective priority.
type Candidate = (usize, u8);

/// After this many losses of a VIP a node still gets it back at once.
const FREE_LOSSES: usize = 3;
/// The priority of an address owner.
const OWNER: u8 = 255;

/// Returns the holder of each VIP, or an error if the cluster is not in the state that it should
/// have.
pub(crate) fn converged(world: &World) -> Result<Vec<Option<usize>>, String> {
    check_overrides(world)?;
    check_views(world)?;
    let mut holders = Vec::new();
    for vip in 0..world.common.vips {
        let holder = check_holder(world, vip)?;
        if world.common.is_all_active && holder.is_some() {
            check_ring(world, vip)?;
        }
        holders.push(holder);
    }
    check_announced_takeovers(world)?;
    check_shares(world, &holders)?;
    check_extra_address(world, &holders)?;
    Ok(holders)
}

/// The address that reloads move is on the holder of its VIP, and nowhere else.
fn check_extra_address(world: &World, holders: &[Option<usize>]) -> Result<(), String> {
    let holder = world.machines[0]
        .addresses
        .extra_in
        .and_then(|vip| holders[vip]);
    let answering: Vec<usize> = (0..world.machines.len())
        .filter(|index| world.machines[*index].answers(world.common.vips))
        .collect();
    if answering == holder.as_slice() {
        Ok(())
    } else {
        Err(format!(
            "the machines {answering:?} have the further address, not {holder:?}"
        ))
    }
}

/// Exactly one machine holds the VIP, the right one, and all cores report it. No machine does if
/// none can.
fn check_holder(world: &World, vip: usize) -> Result<Option<usize>, String> {
    let holders: Vec<usize> = (0..world.machines.len())
        .filter(|n| world.machines[*n].answers(vip))
        .collect();
    let candidates = candidates(world, vip);
    let lacks_majority =
        world.common.majority && running(world).count() <= world.machines.len() / 2;
    let holder = match *holders {
        [] if candidates.is_empty() || lacks_majority => None,
        [] => {
            return Err(format!(
                "no machine holds vip{}, candidates are {candidates:?}",
                vip + 1
            ));
        }
        [holder] if lacks_majority => {
            return Err(format!("n{} holds it without a majority", holder + 1));
        }
        [holder] => Some(holder),
        _ => return Err(format!("the machines {holders:?} hold vip{}", vip + 1)),
    };
    if world.common.grouped && vip > 0 {
        if holder != check_holder(world, 0)? {
            return Err(format!(
                "vip{} is not on the node that holds its group",
                vip + 1
            ));
        }
    } else if let Some(holder) = holder {
        check_best_holder(world, vip, holder, &candidates)?;
    }
    for (index, machine) in world.machines.iter().enumerate() {
        let Some(daemon) = &machine.daemon else {
            continue;
        };
        let reported = daemon.core.holders().of(vip_id(vip), world.local(index));
        let is_active = daemon.core.vips()[vip].state() == VipState::Active;
        if reported != holder.map(member) || is_active != (holder == Some(index)) {
            return Err(format!(
                "n{} reports {reported:?} as the holder, not {holder:?}",
                index + 1
            ));
        }
    }
    Ok(holder)
}

/// No node tells operators that a takeover is about to happen.
pub(crate) fn check_announced_takeovers(world: &World) -> Result<(), String> {
    let of_vip = |vip| {
        candidates(world, vip)
            .into_iter()
            .map(move |(candidate, _)| (vip, candidate))
    };
    let all_candidates: Vec<_> = (0..world.common.vips).flat_map(of_vip).collect();
    for (index, machine) in running(world) {
        let Some(daemon) = &machine.daemon else {
            continue;
        };
        let observed = daemon.core.observe(world.local(index));
        for &(vip, candidate) in &all_candidates {
            let reason = observed
                .vip(vip_id(vip))
                .and_then(|vip| vip.candidate(member(candidate))?.reason);
            if let Some((reason, _)) = reason.filter(|(reason, _)| reason.is_transient()) {
                return Err(format!(
                    "n{} announces a takeover by n{}: {reason:?}",
                    index + 1,
                    candidate + 1
                ));
            }
        }
    }
    Ok(())
}

/// All candidates serve, except those without backends that another one has. A packet gets from
/// each of them to each other one.
fn check_ring(world: &World, vip: usize) -> Result<(), String> {
    let mut serving: Vec<usize> = candidates(world, vip)
        .into_iter()
        .map(|(index, _)| index)
        .collect();
    let all = serving.clone();
    let has_backends = |index: usize| reached_backends(world, index) > 0;
    if all.iter().copied().any(has_backends) {
        serving.retain(|index| has_backends(*index));
    }
    for first in all.iter().copied() {
        let known = world.machines[first]
            .daemon
            .iter()
            .flat_map(|daemon| daemon.core.vips()[vip].serving_nodes());
        let mut known: Vec<usize> = known.map(|id| id.0 as usize).collect();
        known.sort_unstable();
        if known != serving {
            return Err(format!(
                "n{} gives shares to the machines {known:?}, not {serving:?}",
                first + 1
            ));
        }
        let is_missed = |owner: &&usize| {
            !accepts(world, first, vip) || follow(world, vip, first, **owner) != Fate::Delivered
        };
        if let Some(owner) = all.iter().find(is_missed) {
            return Err(format!(
                "the ring of vip{} doesn't lead from n{} to n{}",
                vip + 1,
                first + 1,
                owner + 1
            ));
        }
    }
    Ok(())
}

/// No candidate that may replace the holder is better: by its backends, its priority, or a `move`.
fn check_best_holder(
    world: &World,
    vip: usize,
    holder: usize,
    candidates: &[Candidate],
) -> Result<(), String> {
    let Some((_, priority)) = candidates.iter().find(|(index, _)| *index == holder) else {
        return Err(format!("n{} holds it but is not eligible", holder + 1));
    };
    let has_backends = |index: usize| reached_backends(world, index) > 0;
    for &(other, other_priority) in candidates {
        let checks = failed_checks(world, other).cmp(&failed_checks(world, holder));
        let backends = has_backends(other).cmp(&has_backends(holder));
        let is_destination = is_pinned(world, vip, other);
        let is_healthier = backends.is_gt() && checks.is_le() && *priority != OWNER;
        let is_higher =
            backends.is_ge() && (other_priority, is_destination) > (*priority, other == holder);
        let preempts =
            world.machines[other].node.preempt || other_priority == OWNER || is_destination;
        let is_due = checks.is_lt() || may_return(world, vip, holder, other);
        let is_better = is_healthier || is_higher && preempts && is_due;
        if is_better && !world.machines[other].has_failed_path_check {
            return Err(format!(
                "n{} holds it instead of n{}",
                holder + 1,
                other + 1
            ));
        }
    }
    Ok(())
}

/// How many tracked checks have the result that lowers a machine's priority.
fn failed_checks(world: &World, index: usize) -> usize {
    let machine = &world.machines[index];
    let results = machine.node.checks.iter().zip(&machine.checks);
    results
        .filter(|((_, reverse), succeeds)| reverse == *succeeds)
        .count()
}

/// If VIPs are spread, the shares of equal nodes differ by at most one.
pub(crate) fn check_shares(world: &World, holders: &[Option<usize>]) -> Result<(), String> {
    if world.common.placement != Placement::Spread {
        return Ok(());
    }
    // The VIPs that no operator has moved have the same candidates and priorities.
    let is_free =
        |vip: &usize| !(0..world.machines.len()).any(|index| is_pinned(world, *vip, index));
    let Some(free) = (0..holders.len()).find(is_free) else {
        return Ok(());
    };
    let candidates = candidates(world, free);
    let merit = |(index, priority): &Candidate| (reached_backends(world, *index) > 0, *priority);
    let best = candidates.iter().map(merit).max();
    let equals: Vec<usize> = candidates
        .iter()
        .filter(|one| Some(merit(one)) == best)
        .map(|(index, _)| *index)
        .collect();
    let vips_of = |index: usize| (0..holders.len()).filter(move |vip| holders[*vip] == Some(index));
    for most in &equals {
        for least in &equals {
            let can_move = vips_of(*most).any(|vip| !is_pinned(world, vip, *most));
            // Only one of the nodes with the most gives a VIP at a time, so the others wait for its
            // delay, too.
            let mut givers = equals
                .iter()
                .filter(|giver| vips_of(**giver).count() >= vips_of(*most).count());
            let is_delayed = givers
                .any(|giver| (0..holders.len()).any(|vip| !may_return(world, vip, *giver, *least)));
            if vips_of(*most).count() > vips_of(*least).count() + 1
                && world.machines[*least].node.preempt
                && can_move
                && !world.machines[*least].has_failed_path_check
                && !is_delayed
            {
                return Err(format!(
                    "n{} holds more than its share of {holders:?}",
                    most + 1
                ));
            }
        }
    }
    Ok(())
}

/// All running nodes have the same operator overrides.
fn check_overrides(world: &World) -> Result<(), String> {
    let mut known = running(world).map(|(index, _)| {
        let entries = overrides(world, index)
            .into_iter()
            .flat_map(Overrides::iter);
        let entries = entries
            .map(|(target, entry)| {
                (
                    target.clone(),
                    entry.value,
                    entry.stamp,
                    entry.expires_unix_ms,
                )
            })
            .collect::<Vec<_>>();
        (index, entries)
    });
    let Some((first, entries)) = known.next() else {
        return Ok(());
    };
    match known.find(|(_, theirs)| *theirs != entries) {
        Some((other, _)) => Err(format!(
            "n{} and n{} have different overrides",
            first + 1,
            other + 1
        )),
        None => Ok(()),
    }
}

/// With gossip, all nodes with the same configuration know each other's verdicts on all backends.
fn check_views(world: &World) -> Result<(), String> {
    if world.common.gossip.is_none() {
        return Ok(());
    }
    for (index, machine) in running(world) {
        for (other_index, other) in running(world) {
            let (Some(here), Some(there)) = (&machine.daemon, &other.daemon) else {
                continue;
            };
            if index == other_index || machine.config != other.config {
                continue;
            }
            for (service, other_service) in here.core.services().iter().zip(there.core.services()) {
                let backends = service.backends().iter().zip(other_service.backends());
                for (backend, (known, own)) in backends.enumerate() {
                    if known.member_verdicts().get(member(other_index)) != own.verdict() {
                        let index = index + 1;
                        let other = other_index + 1;
                        return Err(format!(
                            "n{index} lacks the verdict of n{other} on backend {backend}"
                        ));
                    }
                }
            }
        }
    }
    Ok(())
}

fn running(world: &World) -> impl Iterator<Item = (usize, &Machine)> {
    world
        .machines
        .iter()
        .enumerate()
        .filter(|(_, machine)| machine.daemon_runs() && machine.link)
}

fn overrides(world: &World, index: usize) -> Option<&Overrides> {
    world.machines[index]
        .daemon
        .as_ref()
        .map(|daemon| daemon.core.overrides())
}

/// Whether an operator has pinned a VIP to a machine.
fn is_pinned(world: &World, vip: usize, index: usize) -> bool {
    let pin = overrides(world, index)
        .and_then(|overrides| overrides.pinned_holder(&vip_name(vip), world.local(index)));
    pin == Some(member(index))
}

/// Whether a machine has lost a VIP so often that it may have to wait for minutes. `policy` checks
/// the length of that wait.
pub(crate) fn may_be_backed_off(world: &World, vip: usize, index: usize) -> bool {
    world.common.damped && world.machines[index].holds[vip] > FREE_LOSSES
}

/// Whether a better machine gets a VIP within seconds from a holder that is in order.
fn may_return(world: &World, vip: usize, holder: usize, to: usize) -> bool {
    world.machines[holder].config == world.machines[to].config && !may_be_backed_off(world, vip, to)
}

/// The machines that can hold a VIP.
pub(crate) fn candidates(world: &World, vip: usize) -> Vec<Candidate> {
    let mut candidates: Vec<Candidate> = (0..world.machines.len())
        .filter_map(|index| Some((index, own_priority(world, vip, index)?)))
        .collect();
    let reaches_neighbours = |(index, _): &Candidate| world.machines[*index].reaches_neighbours;
    let watches_neighbours =
        world.common.watches_neighbours && world.common.probe_method == ProbeMethod::Arp;
    if watches_neighbours && candidates.iter().any(reaches_neighbours) {
        candidates.retain(reaches_neighbours);
    }
    candidates
}

/// How many backends a machine reaches, without those that operators have taken out of use.
fn reached_backends(world: &World, index: usize) -> usize {
    let machine = &world.machines[index];
    let is_ready = |backend: usize| {
        overrides(world, index).is_none_or(|overrides| {
            let (state, _) = overrides.backend_state_and_weight(
                SERVICE,
                &backend_name(backend),
                world.local(index),
            );
            state == AdminState::Ready
        })
    };
    let backends = 0..world.backends.len();
    backends
        .filter(|n| is_ready(*n) && machine.reaches[*n] && world.backends[*n])
        .count()
}

/// Whether one machine reaches no backend, and another one does.
pub(crate) fn has_one_sided_loss_of_backends(world: &World) -> bool {
    let counts = || (0..world.machines.len()).map(|index| reached_backends(world, index));
    counts().any(|count| count == 0) && counts().any(|count| count > 0)
}

/// A machine's priority. `None` if it can't hold the VIP.
fn own_priority(world: &World, vip: usize, index: usize) -> Option<u8> {
    let machine = &world.machines[index];
    if !machine.daemon_runs() || !machine.link || world.common.witness == Some(index) {
        return None;
    }
    let daemon = machine.daemon.as_ref()?;
    let local = world.local(index);
    let is_drained =
        daemon.core.overrides().node_state(&node_name(index), local) != AdminState::Ready;
    if is_drained || daemon.core.vips()[vip].is_held_down(local) {
        return None;
    }
    let reaches_backend = reached_backends(world, index) > 0;
    let service = machine
        .node
        .service
        .map(|weight| weight_of(weight, false).contribution(Some(reaches_backend)));
    let checks =
        machine
            .node
            .checks
            .iter()
            .zip(&machine.checks)
            .map(|((weight, reverse), succeeds)| {
                weight_of(*weight, *reverse).contribution(Some(*succeeds))
            });
    let mut base = machine.node.base_priority;
    if is_pinned(world, vip, index) {
        let others = (0..world.machines.len()).filter(|other| world.common.witness != Some(*other));
        base = others
            .map(|other| world.machines[other].node.base_priority.min(OWNER - 1))
            .fold(base, u8::max);
    }
    let candidacy = Candidacy::new(base, service.into_iter().chain(checks));
    candidacy.eligible.then_some(candidacy.effective_priority)
}
