//! Clusters of up to 64 nodes: what a takeover costs, and how a cluster starts.
//!
//! `cargo sim scale -- --nocapture` prints the messages per node.

use std::time::Duration;

use chinthe_core::Input;

use crate::converged::converged;
use crate::takeover::{STEP, cluster_with};
use crate::world::faults::{Fault, draw_stalls};
use crate::world::machine::{Common, Node, SERVICE_ID};
use crate::world::trace::Trace;
use crate::world::{Traffic, World};
use chinthe_core::HealthInput;

const SECOND: Duration = Duration::from_secs(1);

/// Switches the best nodes off. Returns the time until the next one answers for all VIPs.
fn power_off(world: &mut World, nodes: usize) -> Duration {
    (0..nodes).for_each(|machine| world.inject(&Fault::PowerOff(machine)));
    let begin = world.now;
    while !(0..world.common.vips).all(|vip| world.machines[nodes].answers(vip)) {
        assert!(
            world.now < begin + SECOND * 5,
            "the best candidate has not taken over"
        );
        world.run_to(world.now + STEP);
    }
    world.now.since(begin)
}

/// What the nodes send in the three seconds from the beginning of `work`.
fn traffic(world: &mut World, work: impl FnOnce(&mut World)) -> Traffic {
    let end = world.now + SECOND * 3;
    world.traffic = Traffic::default();
    work(world);
    world.run_to(end);
    world.traffic
}

#[test]
fn a_takeover_costs_the_same_with_64_nodes_as_with_2() {
    println!(
        "| nodes | quorum | messages per node and second at rest | more per node for a takeover | broadcasts | interruption |"
    );
    for (nodes, majority) in [2, 4, 8, 16, 32, 64]
        .map(|nodes| (nodes, false))
        .into_iter()
        .chain([(4, true), (64, true)])
    {
        let mut world = cluster_with(nodes, 1, &Common::defaults(majority));
        world.run_to(world.now + SECOND * 2);
        let begin = world.now;
        let mut outage = Duration::ZERO;
        let takeover = traffic(&mut world, |world| outage = power_off(world, 1));
        // A dead member counts for a while when the nodes choose their interval.
        world.run_to(world.now + SECOND);
        let at_rest = traffic(&mut world, |_| ());
        let more = takeover.messages.saturating_sub(at_rest.messages) / (nodes - 1);
        let quorum = if majority { "majority" } else { "none" };
        let rate = at_rest.messages / (nodes - 1) / 3;
        println!(
            "| {nodes} | {quorum} | {rate} | {more} | {} | {} ms |",
            takeover.broadcasts,
            outage.as_millis()
        );
        assert_eq!(world.invariants.transitions_since(begin), 1);
        assert!(takeover.broadcasts <= if majority { 20 } else { 8 });
        assert!(outage <= Duration::from_millis(if majority { 2350 } else { 180 }));
        assert_eq!(world.invariants.violations, []);
    }
}

#[test]
#[ignore = "it takes minutes: tests/run --search"]
fn of_64_nodes_the_best_one_left_takes_100_vips_also_if_ten_candidates_die_with_the_holder() {
    let mut world = cluster_with(
        64,
        1,
        &Common {
            vips: 100,
            ..Common::defaults(false)
        },
    );
    let begin = world.now;
    let outage = power_off(&mut world, 11);
    println!("the takeover has lasted {outage:?}");
    world.run_to(world.now + SECOND);
    assert_eq!(world.invariants.transitions_since(begin), 100);
    assert!(outage <= SECOND, "{outage:?}");
    assert_eq!(converged(&world), Ok(vec![Some(11); 100]));
    assert_eq!(world.invariants.violations, []);
}

#[test]
fn only_the_best_candidate_probes_a_late_holder() {
    // The claim ends the rest of quiet backups, which would hide the difference.
    let common = Common {
        versions_differ: true,
        ..Common::defaults(false)
    };
    let mut world = cluster_with(32, 1, &common);
    let at_rest = traffic(&mut world, |_| ());
    let late = traffic(&mut world, |world| {
        world.inject_for(
            &Fault::Stop {
                machine: 0,
                daemon: true,
                guard: true,
            },
            SECOND * 3 / 2,
        );
        world.inject(&Fault::Continue(0));
    });
    assert!(
        late.messages <= at_rest.messages * 11 / 10,
        "{late:?}, {at_rest:?}"
    );
    assert!(late.broadcasts <= 5, "{late:?}");
}

#[test]
fn a_cluster_whose_best_node_starts_last_moves_the_vip_once() {
    for (nodes, pause) in [(32, 10), (32, 100), (8, 600)] {
        let settings: Vec<Node> = (0..nodes)
            .map(|index| Node::plain(100 + index as u8))
            .collect();
        let common = Common {
            one_seed: true,
            ..Common::defaults(false)
        };
        let mut world = World::new(1, &settings, &common, &vec![0; nodes], Trace::silent());
        for machine in 0..nodes {
            world.inject_for(&Fault::Start(machine), Duration::from_millis(pause));
        }
        world.run_to(world.now + SECOND * 3);
        assert_eq!(converged(&world), Ok(vec![Some(nodes - 1)]));
        let term = world.daemon_mut(0).core.vips()[0].term();
        assert!(term <= 2, "{nodes} nodes, {pause} ms apart: {term} terms");
    }
}

/// Starts the nodes within 0.3 s. They stall for up to half a second at a time, and each listens
/// from some time within 2 s on. Returns the machines that have answered for the VIP, in their
/// order.
fn start_on_busy_machines(nodes: usize, majority: bool, seed: u64) -> Vec<usize> {
    let settings: Vec<Node> = (0..nodes)
        .map(|index| Node::plain(200 - index as u8))
        .collect();
    let common = Common {
        backends: 1,
        ..Common::defaults(majority)
    };
    let mut world = World::new(seed, &settings, &common, &vec![0; nodes], Trace::silent());
    let begin = world.now;
    let mut faults = Vec::new();
    let mut listen_times = Vec::new();
    for machine in 0..nodes {
        let at = world.random.up_to(SECOND * 3 / 10);
        let slow_kernel = |delay| Fault::SlowKernel { machine, delay };
        faults.push((at, Fault::Start(machine)));
        faults.extend([
            (SECOND, slow_kernel(SECOND / 10)),
            (SECOND * 3 / 2, slow_kernel(Duration::ZERO)),
        ]);
        let stalls = draw_stalls(&mut world.random, machine, true, SECOND / 2, SECOND * 4);
        faults.extend(stalls.into_iter().map(|(after, fault)| (at + after, fault)));
        listen_times.push(begin + world.random.between(at + STEP, SECOND * 2));
    }
    faults.sort_by_key(|(at, _)| *at);
    let listening = |listening| {
        Input::Health(HealthInput::Listening {
            service: SERVICE_ID,
            listening,
        })
    };
    let mut faults = faults.into_iter().peekable();
    let mut holders = Vec::new();
    while world.now < begin + SECOND * 8 {
        while let Some((_, fault)) = faults.next_if(|(at, _)| begin + *at <= world.now) {
            world.inject(&fault);
            if let Fault::Start(machine) = fault {
                world.record(machine, listening(false));
            }
        }
        for (machine, at) in listen_times.iter().enumerate() {
            if (*at..*at + STEP).contains(&world.now) {
                world.send_input_now(machine, listening(true));
            }
        }
        world.run_to(world.now + STEP);
        holders.extend((0..nodes).filter(|machine| world.machines[*machine].answers(0)));
        holders.dedup();
    }
    assert_eq!(world.invariants.violations, []);
    holders
}

#[test]
fn of_busy_nodes_that_start_together_the_best_one_gets_the_vip_without_a_move_in_99_of_100_starts()
{
    let mut moves = 0;
    for (nodes, majority, seeds) in [
        (2, false, 100),
        (5, false, 100),
        (5, true, 70),
        (16, false, 30),
    ] {
        for seed in 0..seeds {
            let holders = start_on_busy_machines(nodes, majority, seed);
            // Another node goes first if the best one needs more than `hang_timeout` for the
            // acquisition.
            assert!(
                matches!(*holders, [0] | [_, 0]),
                "{nodes} nodes, {majority}, seed {seed}: {holders:?}"
            );
            moves += holders.len() - 1;
        }
    }
    assert!(moves <= 3, "{moves} moves in 300 starts");
}

#[test]
fn a_holder_hands_the_vip_to_no_node_while_a_still_better_one_is_late() {
    let mut world = cluster_with(3, 1, &Common::defaults(false));
    for machine in [0, 1] {
        world.inject(&Fault::PowerOff(machine));
    }
    world.run_to(world.now + SECOND * 5);
    let term = world.daemon_mut(2).core.vips()[0].term();
    // The holder receives the best node, which is no candidate yet.
    world.inject_for(&Fault::Start(0), STEP * 50);
    world.inject(&Fault::Stop {
        machine: 0,
        daemon: true,
        guard: true,
    });
    world.inject_for(&Fault::Start(1), SECOND * 3 / 2);
    world.inject_for(&Fault::Continue(0), SECOND * 3);
    assert_eq!(converged(&world), Ok(vec![Some(0)]));
    assert_eq!(world.daemon_mut(2).core.vips()[0].term(), term + 1);
}

#[test]
fn a_node_that_restarts_waits_for_no_better_one_that_has_long_been_unable_to_hold_the_vip() {
    let mut world = cluster_with(
        2,
        1,
        &Common {
            backends: 1,
            ..Common::defaults(false)
        },
    );
    world.send_input_now(
        0,
        Input::Health(HealthInput::Listening {
            service: SERVICE_ID,
            listening: false,
        }),
    );
    world.run_to(world.now + SECOND);
    world.inject_for(&Fault::Terminate(1), SECOND);
    // A new daemon waits only for one claim time (R3).
    world.inject_for(&Fault::Start(1), SECOND * 7 / 10);
    assert!(world.machines[1].answers(0));
}
