//! What the nodes promise about an operator's next step, beside what then happens.
//!
//! A seed gives a cluster and a series of steps: power-offs, starts, and changes of
//! the list of voters that reach only some nodes. After each one the VIP has a holder exactly if the
//! nodes have predicted that. `SIM_STEP_SEEDS=20000` runs more seeds.

use std::time::Duration;

use chinthe_core::{AdminState, Core, OverrideTarget, OverrideValue, Voters};

use crate::gaps::Row;
use crate::sweep::{from_environment, on_all_processors};
use crate::takeover::cluster_of;
use crate::world::World;
use crate::world::faults::{Fault, OperatorCommand};
use crate::world::machine::{Common, Node, member, vip_id};
use crate::world::random::Random;

const STEPS: usize = 5;
const STEP: Duration = Duration::from_millis(20);

fn core(world: &World, index: usize) -> Option<&Core> {
    world.machines[index]
        .daemon
        .as_ref()
        .map(|daemon| &daemon.core)
}

fn running(world: &World) -> Vec<usize> {
    (0..world.machines.len())
        .filter(|index| core(world, *index).is_some())
        .collect()
}

fn has_holder(world: &World) -> bool {
    world.machines.iter().any(|machine| machine.answers(0))
}

/// Lets the time of P4 pass.
fn settle(world: &mut World) {
    world.run_to(
        world.now
            + Row::LastingCuts
                .limit(&world.common)
                .max(Duration::from_secs(3)),
    );
}

/// What a node predicts for the power-off of these nodes.
fn would_serve(world: &World, asked: usize, without: &[usize]) -> bool {
    let without: Vec<_> = without.iter().copied().map(member).collect();
    core(world, asked).is_some_and(|core| {
        core.node_order(world.local(asked))
            .check_served_without(vip_id(0), &without)
            .is_ok()
    })
}

fn voters(world: &World, index: usize) -> Option<Voters> {
    Some(core(world, index)?.quorum()?.voters().clone())
}

/// Gives the running nodes a list with one node more or less, in a random order. Some miss it. An
/// accepted change has to keep P4.
fn change_voters(world: &mut World, asked: usize, random: &mut Random) -> Result<(), String> {
    let Some(present) = voters(world, asked) else {
        return Ok(());
    };
    let changed = random.below(world.machines.len());
    let is_listed = |index: &usize| present.contains(member(*index)) != (*index == changed);
    let listed: Vec<_> = (0..world.machines.len()).filter(is_listed).collect();
    let new: Voters = listed.iter().copied().map(member).collect();
    let mut waiting = running(world);
    // A5 of `PROTOCOL.md`: the operator finishes or undoes one change before the next one.
    let is_one_change = waiting
        .iter()
        .all(|index| voters(world, *index).is_some_and(|list| list == present || list == new));
    // The driver refuses to remove the only eligible node.
    let keeps_candidate = listed.iter().any(|index| {
        core(world, *index).is_some_and(|core| {
            core.vips()
                .get(vip_id(0))
                .and_then(chinthe_core::VipInstance::ineligibility)
                .is_none()
        })
    });
    if !is_one_change || !keeps_candidate || !has_holder(world) {
        return Ok(());
    }
    while !waiting.is_empty() && !random.per_mille(100) {
        let machine = waiting.swap_remove(random.below(waiting.len()));
        world.inject(&Fault::ChangeVoters {
            machine,
            voters: new.clone(),
        });
        let mut held_at = world.now;
        let until = world.now + random.pick(&[STEP, STEP * 10, Duration::from_secs(2)]);
        while world.now < until || held_at < world.now {
            world.run_to(world.now + STEP);
            if has_holder(world) {
                held_at = world.now;
            } else if world.now.since(held_at) > Row::LastingCuts.limit(&world.common) {
                return Err(format!(
                    "no holder after n{} got the voters {listed:?}",
                    machine + 1
                ));
            }
        }
    }
    Ok(())
}

fn run(seed: u64) -> Result<(), String> {
    let mut random = Random::new(seed);
    let count = random.pick(&[2, 3, 3, 4, 4, 5]);
    let common = Common {
        interval: Duration::from_millis(300),
        hang_timeout: Duration::from_secs(1),
        witness: random.per_mille(200).then_some(count - 1),
        ..Common::defaults(random.per_mille(800))
    };
    let nodes: Vec<_> = (0..count)
        .map(|index| Node::plain(200 - index as u8))
        .collect();
    let mut world = cluster_of(&nodes, seed, &common);
    for step in 0..STEPS {
        let running = running(&world);
        if running.is_empty() {
            break;
        }
        let asked = random.pick(&running);
        let machine = random.below(count);
        let mut prediction = None;
        match random.below(6) {
            0 | 1 => {
                let without = [machine, random.below(count)];
                let without = &without[..random.pick(&[1, 1, 2])];
                prediction = Some(would_serve(&world, asked, without));
                for machine in without {
                    world.inject(&Fault::PowerOff(*machine));
                }
            }
            2 if !running.contains(&machine) => {
                world.inject_for(&Fault::Start(machine), Duration::from_secs(4));
            }
            _ => change_voters(&mut world, asked, &mut random)?,
        }
        settle(&mut world);
        if prediction.unwrap_or_else(|| would_serve(&world, asked, &[])) != has_holder(&world) {
            let lists: Vec<_> = (0..count).map(|index| voters(&world, index)).collect();
            return Err(format!(
                "step {step}: n{} was wrong ({prediction:?}); the lists are {lists:?}",
                asked + 1
            ));
        }
    }
    world
        .invariants
        .violations
        .first()
        .map_or(Ok(()), |violation| Err(format!("{violation:?}")))
}

#[test]
fn a_vip_outlasts_each_accepted_change_of_the_voters_and_each_power_off_that_was_called_safe() {
    let seeds: Vec<_> = (0..from_environment("SIM_STEP_SEEDS").unwrap_or(300)).collect();
    let failures = on_all_processors(&seeds, |seed| {
        run(*seed)
            .err()
            .map(|error| format!("seed {seed}: {error}"))
    });
    let failures: Vec<_> = failures.into_iter().flatten().collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn the_drain_of_the_last_backend_and_its_end_move_no_vip_whichever_node_learns_first() {
    let common = Common {
        gossip: Some(Duration::from_millis(500)),
        backends: 2,
        ..Common::defaults(false)
    };
    let nodes = [101, 100].map(|priority| Node {
        service: Some(2),
        ..Node::plain(priority)
    });
    for seed in 0..8 {
        let mut world = cluster_of(&nodes, seed, &common);
        world.inject_for(
            &Fault::Backend {
                backend: 1,
                works: false,
            },
            Duration::from_secs(10),
        );
        let since = world.now;
        for (state, machine) in [
            (AdminState::Drain, seed % 2),
            (AdminState::Ready, seed / 2 % 2),
        ] {
            let command = OperatorCommand {
                machine: machine as usize,
                target: OverrideTarget::Everywhere {
                    backend: "b0".into(),
                },
                value: OverrideValue::State(state),
                lasting: None,
            };
            world.inject_for(&Fault::Command(command), Duration::from_secs(10));
        }
        assert_eq!(world.invariants.transitions_since(since), 0, "seed {seed}");
    }
}
