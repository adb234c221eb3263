//! Planned moves with a majority, while voters restart and can't vote yet (R14 of `PROTOCOL.md`).

use std::time::Duration;

use chinthe_core::{AdminState, Core, OverrideTarget, OverrideValue};

use crate::takeover::{HAND_OVER, STEP, cluster_with};
use crate::world::World;
use crate::world::faults::{Fault, OperatorCommand};
use crate::world::machine::{Common, member, node_name, vip_name};

/// Three nodes with a majority. The first one holds the VIP.
fn cluster(seed: u64) -> World {
    let common = Common {
        gossip: Some(Duration::from_millis(50)),
        ..Common::defaults(true)
    };
    cluster_with(3, seed, &common)
}

fn core(world: &World, index: usize) -> Option<&Core> {
    let daemon = world.machines[index].daemon.as_ref();
    daemon.map(|daemon| &daemon.core)
}

/// Runs until `is_done`. Meanwhile the VIP is never without a holder for longer than in a
/// hand-over.
#[track_caller]
fn run_without_gap(world: &mut World, is_done: impl Fn(&World) -> bool) {
    let limit = world.now + Duration::from_secs(10);
    let mut answered_at = world.now;
    loop {
        world.run_to(world.now + STEP);
        if world.machines.iter().any(|machine| machine.answers(0)) {
            answered_at = world.now;
        }
        assert!(world.now.since(answered_at) <= HAND_OVER, "no holder");
        assert!(world.now < limit, "the condition stays false");
        if answered_at == world.now && is_done(world) {
            return assert_eq!(world.invariants.violations, []);
        }
    }
}

fn stop(world: &mut World, index: usize) {
    world.inject(&Fault::Terminate(index));
    run_without_gap(world, |world| core(world, index).is_none());
}

#[test]
fn a_restart_of_all_nodes_leaves_no_gap_if_each_one_is_ready_before_the_next_one_stops() {
    for (seed, order) in (0..).zip([[0, 1, 2], [2, 1, 0], [1, 0, 2]]) {
        let mut world = cluster(seed);
        for index in order {
            stop(&mut world, index);
            world.inject(&Fault::Start(index));
            run_without_gap(&mut world, |world| {
                core(world, index)
                    .is_some_and(|core| core.node().is_ready && !core.node().is_in_voting_delay)
            });
        }
    }
}

/// The holder n1 and n2 are the only running nodes. n2 has just started, and is a candidate. The
/// holder's grants from n3 still last, and n2 will vote just before they end.
fn cluster_with_new_voter() -> World {
    let mut world = cluster(1);
    stop(&mut world, 1);
    world.inject(&Fault::Start(1));
    let stop_at = world.now + Duration::from_secs(1);
    run_without_gap(&mut world, |world| world.now >= stop_at);
    stop(&mut world, 2);
    assert!(
        core(&world, 1).is_some_and(|core| core.node().is_ready && core.node().is_in_voting_delay)
    );
    world
}

#[test]
fn a_move_and_a_drain_wait_until_the_successor_would_get_a_majority() {
    let node = OverrideTarget::Node { node: node_name(0) };
    let vip = OverrideTarget::Vip { vip: vip_name(0) };
    for (target, value) in [
        (node, OverrideValue::State(AdminState::Drain)),
        (vip, OverrideValue::Holder(Some(member(1)))),
    ] {
        let mut world = cluster_with_new_voter();
        world.inject(&Fault::Command(OperatorCommand {
            machine: 0,
            target,
            value,
            lasting: None,
        }));
        run_without_gap(&mut world, |world| world.machines[1].answers(0));
    }
}

#[test]
fn a_failback_waits_until_the_successor_would_get_a_majority() {
    for seed in 1..=10 {
        let mut world = cluster(seed);
        stop(&mut world, 0);
        // n1 can't get the vote of n3, so it needs its own one.
        world.inject(&Fault::Cut {
            from: 0,
            to: 2,
            cut: true,
        });
        world.inject(&Fault::Start(0));
        run_without_gap(&mut world, |world| {
            assert!(
                !world.machines[2].answers(0),
                "n3 has overtaken the successor"
            );
            world.machines[0].answers(0)
        });
    }
}

#[test]
fn a_stop_does_not_wait_for_a_majority() {
    let mut world = cluster_with_new_voter();
    world.inject_for(&Fault::Terminate(0), HAND_OVER);
    assert!(!world.machines[0].answers(0));
}
