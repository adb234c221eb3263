//! The right holder in networks that are partly broken, and after their repair.

use std::time::Duration;

use chinthe_core::{OverrideTarget, OverrideValue};

use crate::converged::converged;
use crate::world::faults::{Fault, OperatorCommand};
use crate::world::machine::{Common, Node, member, vip_name};
use crate::world::trace::Trace;
use crate::world::{CLIENTS, World};

const SECOND: Duration = Duration::from_secs(1);

/// Nodes with these settings, of which the first one has the highest priority.
fn nodes(count: usize, seed: u64, node: &Node, common: &Common) -> World {
    let nodes: Vec<Node> = (0..count)
        .map(|index| Node {
            base_priority: 150 - 20 * index as u8,
            ..node.clone()
        })
        .collect();
    World::new(seed, &nodes, common, &vec![0; count], Trace::silent())
}

fn separate_first(world: &mut World, is_separate: bool) {
    let stations = 0..world.machines.len() + CLIENTS;
    world.inject(&Fault::Partition(
        stations
            .map(|station| u8::from(is_separate && station == 0))
            .collect(),
    ));
}

fn holders(world: &World) -> Vec<usize> {
    (0..world.machines.len())
        .filter(|machine| world.machines[*machine].answers(0))
        .collect()
}

/// The best node starts behind a switch port that forwards only later. Returns at the moment when
/// it does.
fn boot_behind_blocked_port(world: &mut World) {
    separate_first(world, true);
    (1..world.machines.len()).for_each(|machine| world.start(machine));
    world.run_to(world.now + SECOND * 5);
    let blocked_for = world.random.between(SECOND * 6, SECOND * 7);
    world.inject_for(&Fault::Start(0), blocked_for);
    separate_first(world, false);
}

#[test]
fn after_a_split_a_node_that_may_not_preempt_leaves_the_vip_to_the_older_holder() {
    for seed in 0..40 {
        let node = Node {
            preempt: false,
            ..Node::plain(0)
        };
        let mut world = nodes(2 + seed as usize % 2, seed, &node, &Common::defaults(false));
        boot_behind_blocked_port(&mut world);
        assert_eq!(holders(&world), [0, 1]);
        let healed_at = world.now;
        world.run_to(healed_at + SECOND * 3);
        assert_eq!(
            (
                holders(&world),
                world.invariants.transitions_since(healed_at)
            ),
            (vec![1], 1),
            "seed {seed}"
        );
        assert_eq!(world.invariants.violations, []);
    }
}

#[test]
fn a_backup_of_equal_priority_that_was_cut_off_leaves_the_vip_to_the_older_holder() {
    for seed in 0..20 {
        // The second node has the higher address.
        let equals = [Node::plain(100), Node::plain(100)];
        let common = Common::defaults(false);
        let mut world = World::new(seed, &equals, &common, &[0, 0], Trace::silent());
        world.inject_for(&Fault::Start(0), SECOND * 3);
        world.inject_for(&Fault::Start(1), SECOND * 3);
        separate_first(&mut world, true);
        let blip = world.random.between(SECOND / 2, SECOND * 4);
        world.run_to(world.now + blip);
        assert_eq!(holders(&world), [0, 1]);
        let healed_at = world.now;
        separate_first(&mut world, false);
        world.run_to(healed_at + SECOND * 3);
        let transitions = world.invariants.transitions_since(healed_at);
        assert_eq!((holders(&world), transitions), (vec![0], 1), "seed {seed}");
        assert_eq!(world.invariants.violations, []);
    }
}

#[test]
fn after_a_split_the_preempt_delay_counts_from_the_repair() {
    for seed in 0..40 {
        let common = Common {
            preempt_delay: SECOND * 3,
            ..Common::defaults(seed % 2 == 0)
        };
        let mut world = nodes(3, seed, &Node::plain(0), &common);
        boot_behind_blocked_port(&mut world);
        world.run_to(world.now + SECOND * 5 / 2);
        assert_eq!(holders(&world), [1], "seed {seed}");
        world.run_to(world.now + SECOND * 2);
        assert_eq!(holders(&world), [0], "seed {seed}");
        assert_eq!(world.invariants.violations, []);
    }
}

#[test]
fn a_holder_that_sends_but_receives_nothing_is_replaced() {
    for count in [2, 3] {
        let common = Common {
            watches_neighbours: true,
            ..Common::defaults(false)
        };
        let mut world = nodes(count, 1, &Node::plain(0), &common);
        (0..count).for_each(|machine| world.start(machine));
        world.run_to(world.now + SECOND * 5);
        for cut in [true, false] {
            (1..count + CLIENTS).for_each(|from| world.inject(&Fault::Cut { from, to: 0, cut }));
            world.inject_for(
                &Fault::Neighbours {
                    machine: 0,
                    reached: !cut,
                },
                SECOND * 4,
            );
            assert_eq!(holders(&world), [usize::from(cut)]);
        }
        assert_eq!(world.invariants.violations, []);
    }
}

#[test]
fn a_node_that_received_the_holder_after_it_lost_its_neighbours_takes_over() {
    let common = Common {
        watches_neighbours: true,
        ..Common::defaults(false)
    };
    let mut world = nodes(2, 1, &Node::plain(0), &common);
    (0..2).for_each(|machine| world.start(machine));
    world.run_to(world.now + SECOND * 5);
    (0..2).for_each(|machine| {
        world.inject(&Fault::Neighbours {
            machine,
            reached: true,
        });
    });
    world.inject(&Fault::Neighbours {
        machine: 0,
        reached: false,
    });
    world.inject_for(
        &Fault::Neighbours {
            machine: 1,
            reached: false,
        },
        SECOND * 2,
    );
    assert_eq!(holders(&world), [0]);
    world.inject_for(&Fault::PowerOff(0), SECOND * 4);
    assert_eq!(holders(&world), [1]);
}

#[test]
fn a_returning_node_takes_the_vip_only_when_it_has_its_backends_again() {
    for service in [Some(2), None] {
        let common = Common {
            backends: 1,
            rise: 2,
            check_interval: Some(SECOND),
            ..Common::defaults(false)
        };
        let pair = [150, 130].map(|base_priority| Node {
            base_priority,
            service,
            ..Node::plain(0)
        });
        let mut world = World::new(1, &pair, &common, &[0; 2], Trace::silent());
        (0..2).for_each(|machine| world.start(machine));
        world.run_to(world.now + SECOND * 5);
        world.inject(&Fault::Reach {
            machine: 0,
            backend: 0,
            reaches: false,
        });
        world.inject_for(
            &Fault::Link {
                machine: 0,
                up: false,
            },
            SECOND * 15,
        );
        let returned_at = world.now;
        world.inject_for(
            &Fault::Link {
                machine: 0,
                up: true,
            },
            SECOND * 2,
        );
        assert_eq!(
            (
                holders(&world),
                world.invariants.transitions_since(returned_at)
            ),
            (vec![1], 1),
            "{service:?}"
        );
        world.inject_for(
            &Fault::Reach {
                machine: 0,
                backend: 0,
                reaches: true,
            },
            SECOND * 7,
        );
        assert_eq!(converged(&world), Ok(vec![Some(0)]));
    }
}

#[test]
fn a_holder_of_much_higher_priority_that_alone_loses_its_backends_hands_over_after_the_proof() {
    let common = Common {
        backends: 1,
        check_interval: Some(SECOND),
        ..Common::defaults(false)
    };
    let mut world = nodes(
        2,
        1,
        &Node {
            service: Some(1),
            ..Node::plain(0)
        },
        &common,
    );
    (0..2).for_each(|machine| world.start(machine));
    world.run_to(world.now + SECOND * 5);
    world.inject(&Fault::Reach {
        machine: 0,
        backend: 0,
        reaches: false,
    });
    world.run_to(world.now + SECOND * 3 / 2);
    assert_eq!(holders(&world), [1]);
}

#[test]
fn a_holder_whose_checks_confirm_the_failures_of_its_clients_hands_over_at_once() {
    let common = Common {
        backends: 2,
        check_interval: Some(SECOND),
        fall: 3,
        ..Common::defaults(false)
    };
    let mut world = nodes(
        2,
        1,
        &Node {
            service: Some(30),
            ..Node::plain(0)
        },
        &common,
    );
    (0..2).for_each(|machine| world.start(machine));
    world.run_to(world.now + SECOND * 15);
    assert_eq!(holders(&world), [0]);
    for backend in 0..2 {
        world.inject(&Fault::Reach {
            machine: 0,
            backend,
            reaches: false,
        });
        world.inject(&Fault::ConnectFailed {
            machine: 0,
            backend,
        });
    }
    world.run_to(world.now + Duration::from_millis(100));
    assert_eq!(holders(&world), [1]);
}

#[test]
fn a_vip_leaves_the_destination_of_a_move_while_only_that_has_lost_the_backends() {
    let common = Common {
        backends: 1,
        check_interval: Some(SECOND),
        gossip: Some(SECOND / 2),
        ..Common::defaults(false)
    };
    let node = Node {
        service: Some(2),
        ..Node::plain(0)
    };
    let mut world = nodes(2, 1, &node, &common);
    (0..2).for_each(|machine| world.start(machine));
    world.run_to(world.now + SECOND * 5);
    let command = OperatorCommand {
        machine: 0,
        target: OverrideTarget::Vip { vip: vip_name(0) },
        value: OverrideValue::Holder(Some(member(1))),
        lasting: None,
    };
    let reach = |reaches| Fault::Reach {
        machine: 1,
        backend: 0,
        reaches,
    };
    let backend = |works| Fault::Backend { backend: 0, works };
    world.inject_for(&Fault::Command(command), SECOND * 5);
    let begin = world.now;
    world.inject_for(&backend(false), SECOND * 10);
    world.inject_for(&backend(true), SECOND * 10);
    assert_eq!(world.invariants.transitions_since(begin), 0);
    // The checks of the other node have failed lately, too, so the difference has to last for a minute.
    world.inject_for(&reach(false), SECOND * 55);
    assert_eq!(holders(&world), [1]);
    world.run_to(world.now + SECOND * 10);
    assert_eq!(holders(&world), [0]);
    world.inject_for(&reach(true), SECOND * 5);
    assert_eq!(holders(&world), [1]);
}

#[test]
fn a_move_that_replaces_another_goes_through_no_third_node() {
    for seed in 0..10 {
        let common = Common {
            gossip: Some(SECOND / 2),
            ..Common::defaults(false)
        };
        let mut world = nodes(3, seed, &Node::plain(0), &common);
        (0..3).for_each(|machine| world.start(machine));
        world.run_to(world.now + SECOND * 5);
        for to in [1, 2] {
            let target = OverrideTarget::Vip { vip: vip_name(0) };
            let value = OverrideValue::Holder(Some(member(to)));
            let command = OperatorCommand {
                machine: to - 1,
                target,
                value,
                lasting: None,
            };
            let begin = world.now;
            world.inject_for(&Fault::Command(command), SECOND * 3);
            assert_eq!(
                (holders(&world), world.invariants.transitions_since(begin)),
                (vec![to], 2),
                "seed {seed}"
            );
        }
    }
}
