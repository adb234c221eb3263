//! Takeovers, network splits and lost guards, one fault at a time: how long no node answers for the
//! VIP, and how often it moves.

use std::time::Duration;

use chinthe_core::Time;

use crate::converged::converged;
use crate::world::World;
use crate::world::faults::Fault;
use crate::world::machine::{Common, Machine, Node};
use crate::world::trace::Trace;

pub(crate) const STEP: Duration = Duration::from_millis(1);

/// Nodes of which the first one has the highest priority and holds the VIP. Their advertisements
/// are not synchronized.
fn cluster(nodes: usize, seed: u64, majority: bool) -> World {
    cluster_with(
        nodes,
        seed,
        &Common {
            majority,
            fenced: true,
            ..Common::plain(Duration::from_millis(100))
        },
    )
}

/// A [`cluster`] with these settings.
pub(crate) fn cluster_with(nodes: usize, seed: u64, common: &Common) -> World {
    let nodes: Vec<Node> = (0..nodes)
        .map(|index| Node::plain(200 - index as u8))
        .collect();
    cluster_of(&nodes, seed, common)
}

/// A [`cluster`] of these nodes.
pub(crate) fn cluster_of(nodes: &[Node], seed: u64, common: &Common) -> World {
    let mut world = World::new(seed, nodes, common, &vec![0; nodes.len()], Trace::silent());
    for index in 0..nodes.len() {
        let delay = world
            .random
            .up_to(Duration::from_secs(1) / nodes.len().max(5) as u32);
        world.run_to(world.now + delay);
        world.start(index);
    }
    world.run_to(world.now + Duration::from_secs(7));
    assert_eq!(converged(&world), Ok(vec![Some(0); common.vips]));
    world
}

/// Runs `test` with clusters of these sizes, 40 times each.
fn for_each_cluster(sizes: &[usize], majority: bool, test: impl Fn(&mut World)) {
    for nodes in sizes {
        for seed in 0..40 {
            println!("{nodes} nodes, seed {seed}");
            let mut world = cluster(*nodes, seed, majority);
            test(&mut world);
            assert_eq!(world.invariants.violations, []);
        }
    }
}

/// Cuts or restores the network between the first node and the others. Clients reach all nodes.
fn set_split(world: &mut World, split: bool) {
    for other in 1..world.machines.len() {
        world.network.set_cut(0, other, split, world.now);
        world.network.set_cut(other, 0, split, world.now);
    }
}

/// Waits for about this long, so that the next fault begins at a random point of the advertisement
/// interval.
pub(crate) fn wait_about(world: &mut World, time: Duration) {
    let time = time + world.random.up_to(Duration::from_millis(200));
    world.run_to(world.now + time);
}

/// The longest time within the next 3 s during which no node answers for the VIP.
pub(crate) fn longest_outage(world: &mut World) -> Duration {
    let end = world.now + Duration::from_secs(3);
    let mut answered_at = world.now;
    let mut longest = Duration::ZERO;
    while world.now < end {
        world.run_to(world.now + STEP);
        if world.machines.iter().any(|machine| machine.answers(0)) {
            answered_at = world.now;
        }
        longest = longest.max(world.now.since(answered_at));
    }
    longest
}

/// A hand-over takes two probe intervals and a few network delays: release, resignation, votes, and
/// the new address.
pub(crate) const HAND_OVER: Duration = Duration::from_millis(10);

#[test]
fn after_a_split_the_majority_s_holder_hands_the_vip_back_in_one_move() {
    for_each_cluster(&[3, 5], true, |world| {
        set_split(world, true);
        wait_about(world, Duration::from_secs(4));
        assert!(world.machines[1].answers(0), "the majority's side holds it");
        let healed_at = world.now;
        set_split(world, false);
        let outage = longest_outage(world);
        assert!(outage <= HAND_OVER, "{outage:?}");
        assert_eq!(
            world.invariants.transitions_since(healed_at),
            2,
            "one node releases it, one acquires it"
        );
        assert_eq!(converged(world), Ok(vec![Some(0)]));
    });
}

#[test]
fn after_a_lost_link_the_vip_is_handed_back_in_one_move() {
    for_each_cluster(&[3, 5], true, |world| {
        world.inject(&Fault::Link {
            machine: 0,
            up: false,
        });
        wait_about(world, Duration::from_secs(2));
        assert!(world.machines[1].answers(0));
        let healed_at = world.now;
        world.inject(&Fault::Link {
            machine: 0,
            up: true,
        });
        let outage = longest_outage(world);
        assert!(outage <= HAND_OVER, "{outage:?}");
        let transitions = world.invariants.transitions_since(healed_at);
        assert_eq!(
            transitions, 3,
            "the first node becomes a candidate, one node releases the VIP, one acquires it"
        );
        assert_eq!(converged(world), Ok(vec![Some(0)]));
    });
}

#[test]
fn a_voter_that_receives_the_resignation_after_the_vote_request_is_asked_again_at_once() {
    for_each_cluster(&[3, 5], true, |world| {
        world.network.quality.jitter = Duration::from_millis(2);
        world.inject(&Fault::Kill {
            machine: 0,
            daemon: true,
            guard: false,
        });
        let outage = longest_outage(world);
        assert!(outage <= HAND_OVER * 2, "{outage:?}");
        world.inject_for(&Fault::Start(0), Duration::from_secs(4));
        assert_eq!(converged(world), Ok(vec![Some(0)]));
    });
}

/// From the release by one holder to the announcement by the other one: two network delays.
const ANNOUNCEMENT: Duration = Duration::from_millis(4);

/// Splits the network until both sides have a holder, and calls `heal`. Returns the longest time
/// during which a client sent to a machine that did not answer.
fn longest_client_outage(world: &mut World, heal: impl Fn(&mut World)) -> Duration {
    set_split(world, true);
    wait_about(world, Duration::from_secs(4));
    assert!(
        world.machines[..2].iter().all(|machine| machine.answers(0)),
        "both sides hold it"
    );
    heal(world);
    let end = world.now + Duration::from_secs(3);
    let mut served_at: Vec<Time> = vec![world.now; world.clients.len()];
    let mut longest = Duration::ZERO;
    while world.now < end {
        world.run_to(world.now + STEP);
        for (client, served_at) in world.clients.iter().zip(&mut served_at) {
            if client[0]
                .holder()
                .is_none_or(|machine| world.machines[machine].answers(0))
            {
                *served_at = world.now;
            }
            longest = longest.max(world.now.since(*served_at));
        }
    }
    let answers: Vec<bool> = world
        .machines
        .iter()
        .map(|machine| machine.answers(0))
        .collect();
    assert!(answers[0] && !answers[1..].contains(&true), "{answers:?}");
    longest
}

#[test]
fn after_a_split_without_a_quorum_the_remaining_holder_announces_the_vip_at_once() {
    for_each_cluster(&[2, 3, 5], false, |world| {
        let outage = longest_client_outage(world, |world| set_split(world, false));
        assert!(outage <= ANNOUNCEMENT, "{outage:?}");
    });
}

/// Two nodes of which the first one holds the VIP.
fn pair(fenced: bool) -> World {
    let common = Common {
        fenced,
        ..Common::plain(Duration::from_millis(100))
    };
    let mut world = World::new(
        1,
        &[101, 100].map(Node::plain),
        &common,
        &[0; 2],
        Trace::silent(),
    );
    (0..2).for_each(|index| world.start(index));
    world.run_to(world.now + Duration::from_secs(6));
    assert_eq!(converged(&world), Ok(vec![Some(0)]));
    world
}

fn guard_of_holder(world: &World) -> Option<u64> {
    world.machines[0]
        .daemon
        .as_ref()
        .and_then(|daemon| daemon.guard)
}

/// Lets time pass, and checks every 5 ms that the first node answers for the VIP.
fn assert_answers_for(world: &mut World, time: Duration) {
    let end = world.now + time;
    while world.now < end {
        world.run_to(world.now + Duration::from_millis(5));
        assert!(world.machines[0].answers(0), "no answer at {:?}", world.now);
    }
}

#[test]
fn a_guard_that_hangs_or_dies_is_replaced_and_the_vip_stays() {
    for (fault, fenced) in [
        (
            Fault::Stop {
                machine: 0,
                daemon: false,
                guard: true,
            },
            true,
        ),
        (
            Fault::Stop {
                machine: 0,
                daemon: false,
                guard: true,
            },
            false,
        ),
        (
            Fault::Kill {
                machine: 0,
                daemon: false,
                guard: true,
            },
            true,
        ),
    ] {
        let mut world = pair(fenced);
        let begin = world.now;
        let first_guard = guard_of_holder(&world);
        world.inject(&fault);
        assert_answers_for(&mut world, Duration::from_secs(5));
        assert_ne!(guard_of_holder(&world), first_guard);
        assert!(world.machines[0].is_whole(world.now));
        assert_eq!(world.invariants.transitions_since(begin), 0);
        assert_eq!(world.invariants.violations, []);
        assert_eq!(converged(&world), Ok(vec![Some(0)]));
    }
}

#[test]
fn a_new_guard_keeps_the_vip_at_every_interval() {
    for interval in [10, 400, 1000, 2000, 40_000].map(Duration::from_millis) {
        for majority in [false, true] {
            println!("{interval:?}, majority: {majority}");
            let common = Common {
                majority,
                fenced: true,
                ..Common::plain(interval)
            };
            let mut world = World::new(
                1,
                &[Node::plain(110), Node::plain(100)],
                &common,
                &[0, 0],
                Trace::silent(),
            );
            world.start(0);
            world.start(1);
            world.run_to(world.now + Duration::from_secs(10) + interval * 10);
            let begin = world.now;
            for _ in 0..3 {
                world.inject(&Fault::Kill {
                    machine: 0,
                    daemon: false,
                    guard: true,
                });
                assert_answers_for(&mut world, Duration::from_secs(3) + interval);
            }
            assert_eq!(world.invariants.transitions_since(begin), 0);
            assert_eq!(world.invariants.violations, []);
        }
    }
}

#[test]
fn a_guard_that_dies_just_after_its_start_is_replaced_after_a_delay() {
    let mut world = pair(true);
    let kill = Fault::Kill {
        machine: 0,
        daemon: false,
        guard: true,
    };
    world.inject_for(&kill, Duration::from_millis(100));
    world.inject_for(&kill, Duration::from_millis(600));
    assert_eq!(guard_of_holder(&world), None);
    world.run_to(world.now + Duration::from_secs(6));
    assert!(world.machines[0].is_whole(world.now));
    assert_eq!(world.invariants.violations, []);
    assert_eq!(converged(&world), Ok(vec![Some(0)]));
}

#[test]
fn an_old_holder_of_60_vips_waits_for_a_successor_that_needs_150_ms() {
    // During the delay the nodes measure that no packets get lost, so that they need few probes.
    let common = Common {
        vips: 60,
        preempt_delay: Duration::from_secs(2),
        ..Common::plain(Duration::from_millis(100))
    };
    let mut world = World::new(
        1,
        &[Node::plain(110), Node::plain(100)],
        &common,
        &[0, 0],
        Trace::silent(),
    );
    let held = |world: &World, node: usize| {
        (0..60)
            .filter(|vip| world.machines[node].answers(*vip))
            .count()
    };
    let run_until = |world: &mut World, is_reached: &dyn Fn(&World) -> bool| {
        let end = world.now + Duration::from_secs(5);
        while !is_reached(world) {
            assert!(world.now < end);
            world.run_to(world.now + Duration::from_micros(20));
        }
    };
    world.start(1);
    run_until(&mut world, &|world| held(world, 1) == 60);
    world.start(0);
    run_until(&mut world, &|world| held(world, 1) < 60);
    world.inject(&Fault::Stop {
        machine: 0,
        daemon: true,
        guard: true,
    });
    world.run_to(world.now + Duration::from_millis(150));
    assert_eq!((held(&world, 0), held(&world, 1)), (0, 0));
    world.inject(&Fault::Continue(0));
    run_until(&mut world, &|world| {
        held(world, 0) == 60 || held(world, 1) > 0
    });
    assert_eq!(held(&world, 1), 0);
}

/// For how long no node has answered for the VIP.
fn present_outage(world: &World) -> Duration {
    let silence = |machine: &Machine| {
        if machine.answers(0) {
            return Duration::ZERO;
        }
        world.now.since(machine.kernel.silent_since(0))
    };
    world.machines.iter().map(silence).min().unwrap_or_default()
}

#[test]
fn nodes_whose_kernels_are_too_slow_to_add_the_address_leave_the_vip_to_another_one() {
    for (nodes, slow, majority) in [(3, 1, false), (5, 2, false), (3, 1, true), (5, 2, true)] {
        for seed in 0..5 {
            let common = Common {
                damped: true,
                ..Common::defaults(majority)
            };
            let mut world = cluster_with(nodes, seed, &common);
            for machine in 1..=slow {
                let delay = Duration::from_secs(2);
                world.inject(&Fault::SlowKernel { machine, delay });
            }
            world.inject(&Fault::PowerOff(0));
            // The slow nodes have the higher priorities, so they get more tries after growing delays.
            let mut longest = Duration::ZERO;
            for _ in 0..6000 {
                world.run_to(world.now + STEP * 10);
                longest = longest.max(present_outage(&world));
            }
            let for_grants = if majority {
                world.timing.vote_validity()
            } else {
                Duration::ZERO
            };
            // The dead holder costs no more time than a failed attempt.
            let limit = (for_grants + Duration::from_millis(600)) * (slow as u32 + 1);
            assert!(longest < limit, "{nodes} nodes, seed {seed}: {longest:?}");
            assert_eq!(world.invariants.violations, []);
        }
    }
}

/// Prints the table of slow networks in `tests/bench/README.md`.
#[test]
fn on_a_slow_network_a_node_takes_over_and_with_a_majority_only_one() {
    for majority in [false, true] {
        for round_trip in [2, 20, 80, 250].map(Duration::from_millis) {
            let mut gaps = Vec::new();
            let mut longest_overlap = Duration::ZERO;
            for seed in 0..21 {
                let common = Common {
                    majority,
                    fenced: true,
                    hang_timeout: Duration::from_secs(2),
                    ..Common::plain(Duration::from_millis(100))
                };
                let mut world = cluster_with(3, seed, &common);
                world.network.quality.delay = round_trip / 2;
                wait_about(&mut world, Duration::from_secs(5));
                world.inject(&Fault::PowerOff(0));
                let holders =
                    |world: &World| world.machines.iter().filter(|one| one.answers(0)).count();
                let (mut gap, mut overlap) = (Duration::ZERO, Duration::ZERO);
                for _ in 0..6000 {
                    world.run_to(world.now + STEP);
                    gap += STEP * u32::from(holders(&world) == 0);
                    overlap += STEP * u32::from(holders(&world) > 1);
                }
                assert_eq!(holders(&world), 1, "{round_trip:?}, seed {seed}");
                gaps.push(gap);
                longest_overlap = longest_overlap.max(overlap);
            }
            gaps.sort();
            let gap = gaps[gaps.len() / 2];
            println!(
                "majority {majority}, {round_trip:?}: gap {gap:?}, two holders {longest_overlap:?}"
            );
            assert!(!majority || longest_overlap.is_zero(), "{round_trip:?}");
        }
    }
}
