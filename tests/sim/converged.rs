//! P4 of `src/core/PROTOCOL.md`, and the policy: the state that a cluster has to reach after all
//! faults have ended. It is derived from the machines and the configuration, not from what the
//! cores report.

use std::time::Duration;

use chinthe_core::{AdminState, Candidacy, Overrides, Placement, ProbeMethod, VipState};

use crate::machine::{
    Machine, SERVICE, backend_name, member, node_name, vip_id, vip_name, weight_of,
};
use crate::ring::{Fate, accepts, follow};
use crate::world::World;

/// A machine that can hold a VIP, and its effective priority.
type Candidate = (usize, u8);

/// After a delayed failback is allowed, it takes up to this time.
const HAND_BACK: Duration = Duration::from_secs(1);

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
        let reported = daemon.core.holder(vip_id(vip), world.local(index));
        let is_active = daemon.core.vips()[vip].state() == VipState::Active;
        if reported != holder.map(member) || is_active != (holder == Some(index)) {
            return Err(format!(
                "n{} reports {reported:?} as the holder, not {holder:?}",
                index + 1
            ));
        }
    }
    check_announced_takeovers(world, vip)?;
    Ok(holder)
}

/// No node tells operators that a takeover is about to happen.
pub(crate) fn check_announced_takeovers(world: &World, vip: usize) -> Result<(), String> {
    for (index, machine) in running(world) {
        for (candidate, _) in candidates(world, vip) {
            let reason = machine.daemon.as_ref().and_then(|daemon| {
                daemon
                    .core
                    .reason(vip_id(vip), member(candidate), world.local(index))
            });
            if let Some((reason, _)) = reason.filter(|(reason, _)| reason.is_brief()) {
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

/// Whether a machine has given a VIP away because of the path checks. It doesn't take it back by
/// itself.
fn has_path_failure(world: &World, vip: usize, index: usize) -> bool {
    world.machines[index]
        .daemon
        .as_ref()
        .is_some_and(|daemon| daemon.core.vips()[vip].path_failure().is_some())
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
    let is_like =
        |one: usize, other: usize| world.machines[one].config == world.machines[other].config;
    serving.retain(|index| {
        has_backends(*index)
            || !all
                .iter()
                .any(|other| has_backends(*other) && is_like(*index, *other))
    });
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

/// The holder is the node to which the VIP is pinned unless that has a fault, else the best
/// candidate that preempts, else any candidate.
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
    let lacks_backends = |index: usize| {
        !has_backends(index) && candidates.iter().any(|(other, _)| has_backends(*other))
    };
    let fails_more_checks = |index: usize| {
        let mut counts = candidates
            .iter()
            .map(|(other, _)| failed_checks(world, *other));
        counts.any(|count| count < failed_checks(world, index))
    };
    let is_faulty = |index: usize| {
        lacks_backends(index) || fails_more_checks(index) || has_path_failure(world, vip, index)
    };
    if let Some((pinned, _)) = candidates
        .iter()
        .find(|(index, _)| is_pinned(world, vip, *index) && !is_faulty(*index))
    {
        let error = format!(
            "n{} holds it, but it is pinned to n{}",
            holder + 1,
            pinned + 1
        );
        return if *pinned == holder {
            Ok(())
        } else {
            Err(error)
        };
    }
    let preempts = |index: usize, priority| {
        (priority == 255 || world.machines[index].node.preempt)
            && !has_path_failure(world, vip, index)
    };
    let better = candidates
        .iter()
        .filter(|(index, other)| other > priority && preempts(*index, *other));
    match better.max_by_key(|(_, other)| *other) {
        Some((better, _)) if !is_hand_back_delayed(world, vip, holder, *better) => Err(format!(
            "n{} holds it instead of n{}",
            holder + 1,
            better + 1
        )),
        Some(_) | None => Ok(()),
    }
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
    // All VIPs have the same settings, so the candidates for the first one count for all.
    let candidates = candidates(world, 0);
    let best = candidates.iter().map(|(_, priority)| *priority).max();
    let equals: Vec<usize> = candidates
        .iter()
        .filter(|(_, priority)| Some(*priority) == best)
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
            let is_delayed = givers.any(|giver| {
                (0..holders.len()).any(|vip| is_hand_back_delayed(world, vip, *giver, *least))
            });
            if vips_of(*most).count() > vips_of(*least).count() + 1
                && world.machines[*least].node.preempt
                && can_move
                && !(0..holders.len()).any(|vip| has_path_failure(world, vip, *least))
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
                    if known.views().get(member(other_index)) != own.verdict() {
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
        .and_then(|overrides| overrides.pin(&vip_name(vip), world.local(index)));
    pin == Some(member(index))
}

/// Whether the failback of a VIP from its holder to another node is delayed, or was until just now.
pub(crate) fn is_hand_back_delayed(world: &World, vip: usize, holder: usize, to: usize) -> bool {
    let Some(daemon) = world.machines[holder]
        .daemon
        .as_ref()
        .filter(|_| world.common.damped)
    else {
        return false;
    };
    let damping = daemon.core.vips()[vip].damping();
    damping
        .delayed_until(member(to), world.local(holder) - HAND_BACK)
        .is_some()
}

/// The machines that can hold a VIP. A machine's priority is lower than that of a machine that
/// reaches more backends.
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
    let limited = candidates.iter().map(|(index, priority)| {
        let machine = &world.machines[*index];
        let reached = reached_backends(world, *index);
        if machine.node.service.is_none() {
            return (*index, *priority);
        }
        // Of the machines that reach more, the ones that reach the most count.
        let better_connected = candidates
            .iter()
            .filter(|(other, _)| world.machines[*other].config == machine.config)
            .map(|(other, priority)| (reached_backends(world, *other), *priority))
            .filter(|(other_reached, _)| *other_reached > reached)
            .max();
        let limit =
            better_connected.map_or(u8::MAX, |(_, priority)| priority.saturating_sub(1).max(1));
        (*index, (*priority).min(limit))
    });
    limited.collect()
}

/// How many backends a machine reaches, without those that operators have taken out of use.
fn reached_backends(world: &World, index: usize) -> usize {
    let machine = &world.machines[index];
    let is_ready = |backend: usize| {
        overrides(world, index).is_none_or(|overrides| {
            let (state, _) = overrides.backend(SERVICE, &backend_name(backend), world.local(index));
            state == AdminState::Ready
        })
    };
    let backends = 0..world.backends.len();
    backends
        .filter(|n| is_ready(*n) && machine.reaches[*n] && world.backends[*n])
        .count()
}

/// A machine's priority without regard to the others. `None` if it can't hold the VIP.
fn own_priority(world: &World, vip: usize, index: usize) -> Option<u8> {
    let machine = &world.machines[index];
    if !machine.daemon_runs() || !machine.link || world.common.witness == Some(index) {
        return None;
    }
    let daemon = machine.daemon.as_ref()?;
    let local = world.local(index);
    let is_drained = daemon.core.overrides().node(&node_name(index), local) != AdminState::Ready;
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
    let candidacy = Candidacy::new(
        machine.node.base_priority,
        service.into_iter().chain(checks),
    );
    candidacy.eligible.then_some(candidacy.effective_priority)
}
