//! Daemons that get no CPU time, while their kernels work.

use std::time::Duration;

use chinthe_core::guard::{GuardEvent, VipOrder};

use crate::takeover::{STEP, cluster_with, wait_about};
use crate::world::World;
use crate::world::faults::{Fault, draw_stalls};
use crate::world::machine::{Common, vip_id};

const LONGEST_STALL: Duration = Duration::from_millis(900);
/// A grant has to outlast three stalls in a row: of the holder, of the voters, and of the holder.
const LONGEST_STALL_WITH_MAJORITY: Duration = Duration::from_millis(700);

fn milliseconds(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// Stalls of all machines for this time, in their order.
fn stalls(world: &mut World, time: Duration) -> Vec<(Duration, Fault)> {
    let longest = if world.common.majority {
        LONGEST_STALL_WITH_MAJORITY
    } else {
        LONGEST_STALL
    };
    let machines = 0..world.machines.len();
    let mut all: Vec<_> = machines
        .flat_map(|machine| draw_stalls(&mut world.random, machine, true, longest, time))
        .collect();
    all.sort_by_key(|(at, _)| *at);
    all
}

/// Injects faults at their times, and returns for how long no machine from `first` on has answered.
fn silence(
    world: &mut World,
    faults: &[(Duration, Fault)],
    first: usize,
    time: Duration,
) -> Duration {
    let begin = world.now;
    let mut silence = Duration::ZERO;
    let mut faults = faults.iter().peekable();
    while world.now < begin + time {
        while let Some((_, fault)) = faults.next_if(|(at, _)| begin + *at <= world.now) {
            world.inject(fault);
        }
        world.run_to(world.now + STEP);
        if !world.machines[first..]
            .iter()
            .any(|machine| machine.answers(0))
        {
            silence += STEP;
        }
    }
    assert_eq!(world.invariants.violations, []);
    silence
}

#[test]
fn nodes_that_stall_again_and_again_move_no_vip_and_lose_no_packet() {
    for (nodes, majority) in [
        (2, false),
        (3, false),
        (3, true),
        (5, true),
        (16, false),
        (16, true),
    ] {
        for seed in 0..48 / nodes as u64 {
            let mut world = cluster_with(nodes, seed, &Common::defaults(majority));
            let begin = world.now;
            let minute = Duration::from_secs(60);
            let faults = stalls(&mut world, minute);
            let silence = silence(&mut world, &faults, 0, minute);
            let transitions = world.invariants.transitions_since(begin);
            assert_eq!(
                (silence, transitions),
                (Duration::ZERO, 0),
                "{nodes} nodes, {majority}, seed {seed}"
            );
        }
    }
}

#[test]
fn a_power_off_during_the_stalls_costs_little_more_than_the_longest_stall() {
    for seed in 0..300 {
        let mut world = cluster_with(2 + seed as usize % 2, seed, &Common::defaults(false));
        let before = Duration::from_secs(3);
        let after = Duration::from_secs(4);
        let mut faults = stalls(&mut world, before + after);
        faults.insert(
            faults.partition_point(|(at, _)| *at < before),
            (before, Fault::PowerOff(0)),
        );
        let outage = silence(&mut world, &faults, 0, before + after);
        assert!(
            outage <= LONGEST_STALL + milliseconds(300),
            "seed {seed}: {outage:?}"
        );
    }
}

#[test]
fn a_daemon_that_is_late_by_almost_the_hang_timeout_keeps_its_vip() {
    for seed in 0..80 {
        let majority = seed & 1 == 1;
        let guard = seed & 2 == 2;
        let mut world = cluster_with(3, seed, &Common::defaults(majority));
        wait_about(&mut world, Duration::ZERO);
        let begin = world.now;
        let stop = Fault::Stop {
            machine: 0,
            daemon: true,
            guard,
        };
        // The second stall begins before the next regular renewal of the hold.
        let faults = [
            (0, &stop),
            (1990, &Fault::Continue(0)),
            (2000, &stop),
            (3990, &Fault::Continue(0)),
        ];
        let faults = faults.map(|(at, fault)| (milliseconds(at), fault.clone()));
        assert_eq!(
            silence(&mut world, &faults, 0, Duration::from_secs(6)),
            Duration::ZERO,
            "seed {seed}"
        );
        assert_eq!(world.invariants.transitions_since(begin), 0, "seed {seed}");
    }
}

#[test]
fn each_fault_of_the_holder_ends_within_its_limit_at_both_hang_timeouts() {
    let hang = |guard| Fault::Stop {
        machine: 0,
        daemon: true,
        guard,
    };
    let kill = |guard| Fault::Kill {
        machine: 0,
        daemon: true,
        guard,
    };
    for timeout in [250, 2000] {
        for (fault, limit, limit_with_majority) in [
            (Fault::Terminate(0), 20, 20),
            (kill(false), 20, 20),
            (Fault::PowerOff(0), 150, timeout + 350),
            (hang(false), timeout + 150, timeout + 350),
            (hang(true), timeout + 150, timeout + 350),
            (kill(true), timeout + 150, timeout + 350),
        ] {
            for (majority, limit) in [(false, limit), (true, limit_with_majority)] {
                let common = Common {
                    hang_timeout: milliseconds(timeout),
                    ..Common::defaults(majority)
                };
                let mut outages = [0, 1, 2, 3, 4, 5, 6, 7, 8].map(|seed| {
                    let mut world = cluster_with(3, seed, &common);
                    wait_about(&mut world, Duration::ZERO);
                    silence(
                        &mut world,
                        &[(Duration::ZERO, fault.clone())],
                        1,
                        Duration::from_secs(3),
                    )
                });
                outages.sort_unstable();
                assert!(
                    outages[4] <= milliseconds(limit),
                    "{timeout} ms, {majority}, {fault:?}: {outages:?}"
                );
            }
        }
    }
}

/// Three nodes with `dead_interval = "3s"`, and the `hang_timeout` that follows from it.
fn cluster_with_dead_interval(seed: u64, majority: bool) -> World {
    let common = Common {
        dead_interval: Some(milliseconds(3000)),
        hang_timeout: milliseconds(3000),
        ..Common::defaults(majority)
    };
    let mut world = cluster_with(3, seed, &common);
    wait_about(&mut world, Duration::ZERO);
    world
}

#[test]
fn a_pause_of_the_machine_moves_the_vip_only_if_it_outlasts_the_dead_interval() {
    for seed in 0..40 {
        let pause = Fault::Pause {
            machine: 0,
            clock_stands: seed & 2 == 2,
        };
        let mut world = cluster_with_dead_interval(seed, seed & 1 == 1);
        let begin = world.now;
        for length in [300, 2800] {
            world.inject_for(&pause, milliseconds(length));
            world.inject_for(&Fault::Resume(0), milliseconds(1000));
        }
        assert_eq!(world.invariants.transitions_since(begin), 0, "seed {seed}");
        world.inject_for(&pause, milliseconds(3500));
        assert!(world.machines[1].answers(0), "seed {seed}");
        world.inject_for(&Fault::Resume(0), milliseconds(8000));
        assert_eq!(world.invariants.violations, [], "seed {seed}");
    }
}

#[test]
fn a_dead_interval_delays_only_the_takeover_from_a_silent_machine() {
    let crash = Fault::Kill {
        machine: 0,
        daemon: true,
        guard: false,
    };
    for (fault, expected) in [
        (Fault::Terminate(0), 0..20),
        (crash, 0..20),
        (Fault::PowerOff(0), 2900..3050),
    ] {
        for seed in 0..10 {
            let mut world = cluster_with_dead_interval(seed, false);
            let faults = [(Duration::ZERO, fault.clone())];
            let outage = silence(&mut world, &faults, 1, Duration::from_secs(4));
            assert!(
                expected.contains(&outage.as_millis()),
                "seed {seed}, {fault:?}: {outage:?}"
            );
        }
    }
}

#[test]
fn a_node_whose_guard_is_starting_gets_a_vip_only_afterwards() {
    for seed in 0..40 {
        let mut world = cluster_with(2, seed, &Common::defaults(false));
        let node = crate::world::machine::Node::plain(1);
        world.inject(&Fault::SlowKernel {
            machine: 1,
            delay: milliseconds(400),
        });
        world.inject_for(
            &Fault::Kill {
                machine: 1,
                daemon: false,
                guard: true,
            },
            milliseconds(2),
        );
        world.inject_for(
            &Fault::Configure {
                machine: 0,
                node,
                config: 0,
            },
            milliseconds(8),
        );
        world.inject(&Fault::SlowKernel {
            machine: 1,
            delay: Duration::ZERO,
        });
        let begin = world.now;
        world.inject(&Fault::Reload(0));
        assert!(
            crate::takeover::longest_outage(&mut world) <= crate::takeover::HAND_OVER,
            "seed {seed}"
        );
        assert_eq!(world.invariants.transitions_since(begin), 2, "seed {seed}");
        assert_eq!(
            world.invariants.longest_double,
            Duration::ZERO,
            "seed {seed}"
        );
    }
}

#[test]
fn of_two_holders_that_stall_in_turn_one_releases_the_vip() {
    let mut world = cluster_with(2, 1, &Common::defaults(false));
    world.inject_for(&Fault::Partition(vec![0, 1, 0, 1]), Duration::from_secs(2));
    assert!(world.machines.iter().all(|machine| machine.answers(0)));
    let stop = |machine| Fault::Stop {
        machine,
        daemon: true,
        guard: true,
    };
    for fault in [stop(0), stop(1), Fault::Partition(vec![0; 4])] {
        world.inject(&fault);
    }
    for machine in [0, 1] {
        world.inject_for(&Fault::Continue(machine), milliseconds(100));
        world.inject_for(&stop(machine), milliseconds(300));
    }
    assert_eq!(
        [0, 1].map(|machine| world.machines[machine].answers(0)),
        [true, false]
    );
}

#[test]
fn daemons_that_run_only_in_short_time_slices_still_take_a_vip_over() {
    for (fault, seed) in
        (0..20).flat_map(|seed| [(Fault::PowerOff(0), seed), (Fault::Terminate(0), seed)])
    {
        let mut world = cluster_with(2 + seed as usize % 3, seed, &Common::defaults(false));
        let time = Duration::from_secs(40);
        let mut faults = vec![(Duration::from_secs(1), fault.clone())];
        for machine in 1..world.machines.len() {
            let mut at = Duration::ZERO;
            while at < time {
                at += world.random.between(milliseconds(1), milliseconds(8));
                faults.push((
                    at,
                    Fault::Stop {
                        machine,
                        daemon: true,
                        guard: false,
                    },
                ));
                at += world.random.between(milliseconds(60), milliseconds(200));
                faults.push((at, Fault::Continue(machine)));
            }
        }
        faults.sort_by_key(|(at, _)| *at);
        silence(&mut world, &faults, 0, time);
        assert!(
            world.machines[1..].iter().any(|machine| machine.answers(0)),
            "{fault:?}, seed {seed}"
        );
    }
}

#[test]
fn an_old_order_to_open_the_fence_does_not_shorten_the_time_that_later_beacons_have_given() {
    let mut world = cluster_with(3, 0, &Common::defaults(false));
    world.inject(&Fault::Stop {
        machine: 0,
        daemon: false,
        guard: true,
    });
    let until = world.local(0) + world.timing.vip_hold_time();
    let term = world.machines[0]
        .daemon
        .as_ref()
        .expect("it runs")
        .core
        .vips()[0]
        .term();
    let order = (
        vip_id(0),
        VipOrder::Hold {
            until,
            term,
            opens_fence: true,
        },
    );
    world.machines[0]
        .guard
        .as_mut()
        .expect("it runs")
        .channel
        .push_back(GuardEvent::Orders(vec![order]));
    // The guard reads the order after the last beacon of a daemon that is then late.
    let stop = Fault::Stop {
        machine: 0,
        daemon: true,
        guard: false,
    };
    let faults = [
        (800, Fault::Continue(0)),
        (800, stop),
        (2600, Fault::Continue(0)),
    ];
    let faults = faults.map(|(at, fault)| (milliseconds(at), fault));
    assert_eq!(
        silence(&mut world, &faults, 0, Duration::from_secs(3)),
        Duration::ZERO
    );
}

#[test]
fn a_holder_does_not_count_the_time_of_a_stall_as_time_without_neighbours() {
    let mut world = cluster_with(
        2,
        0,
        &Common {
            watches_neighbours: true,
            ..Common::defaults(false)
        },
    );
    let begin = world.now;
    world.inject(&Fault::Neighbours {
        machine: 0,
        reached: false,
    });
    let has_neighbour = |world: &mut World| {
        let local = world.local(0);
        let observed = world.daemon_mut(0).core.observe(local);
        let own = observed.vips[0].candidate(observed.node.id);
        own.is_some_and(|own| own.advertised.neighbour.is_some())
    };
    while has_neighbour(&mut world) {
        assert!(world.now.since(begin) < Duration::from_secs(2));
        world.run_to(world.now + milliseconds(100));
    }
    world.inject_for(
        &Fault::Stop {
            machine: 0,
            daemon: true,
            guard: true,
        },
        milliseconds(1200),
    );
    world.inject_for(&Fault::Continue(0), milliseconds(100));
    world.inject_for(
        &Fault::Neighbours {
            machine: 0,
            reached: true,
        },
        Duration::from_secs(2),
    );
    assert_eq!(world.invariants.transitions_since(begin), 0);
}
