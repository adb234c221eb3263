//! Holders that other nodes can't reach through the VIP. The cores choose who checks what, and the
//! tests supply the results.

use std::time::Duration;

use chinthe_core::path_checks::{ClientActivity, Host, Way};
use chinthe_core::{Input, ListenerState, Listeners, OverrideTarget, OverrideValue, PortId};

use crate::converged::converged;
use crate::takeover::{cluster_of, cluster_with};
use crate::world::World;
use crate::world::faults::{Fault, OperatorCommand};
use crate::world::machine::{Common, Listens, Node, PathFaults, member, vip_address, vip_name};
use crate::world::trace::Trace;
use chinthe_core::PathInput;

const STEP: Duration = Duration::from_millis(50);

/// Which checks fail. Each list has the indexes of machines.
#[derive(Default, Clone, Copy)]
struct Faults<'a> {
    /// No node reaches a VIP on these.
    as_holder: &'a [usize],
    /// No node reaches their own ports.
    ports: &'a [usize],
    /// These reach no VIP.
    as_checker: &'a [usize],
    /// The checks of a VIP on these don't end.
    has_no_results_of: &'a [usize],
}

fn checked(majority: bool) -> Common {
    Common {
        path_checks: Some(Listens::Everywhere),
        ..Common::defaults(majority)
    }
}

/// Gossip takes an operator's command to the other nodes.
fn with_gossip(majority: bool) -> Common {
    Common {
        gossip: Some(STEP),
        ..checked(majority)
    }
}

fn move_to(machine: usize) -> Fault {
    Fault::Command(OperatorCommand {
        machine: 0,
        target: OverrideTarget::Vip { vip: vip_name(0) },
        value: OverrideValue::Holder(Some(member(machine))),
        lasting: None,
    })
}

/// Runs the checks for some seconds. Returns the machines that have held the VIP, in their order,
/// and the highest number of nodes that have checked it at once.
fn run(world: &mut World, faults: Faults<'_>, seconds: u64) -> (Vec<usize>, usize) {
    for machine in 0..world.machines.len() {
        let [as_holder, ports, as_checker, has_no_results] = [
            faults.as_holder,
            faults.ports,
            faults.as_checker,
            faults.has_no_results_of,
        ]
        .map(|list| list.contains(&machine));
        world.inject(&Fault::Paths {
            machine,
            faults: PathFaults {
                as_holder,
                ports,
                as_checker,
                has_no_results,
            },
        });
    }
    let end = world.now + Duration::from_secs(seconds);
    let mut holders = Vec::new();
    let mut most_checks = 0;
    while world.now < end {
        let checks = world
            .machines
            .iter()
            .flat_map(|machine| &machine.daemon)
            .flat_map(|daemon| daemon.path_checks.values());
        most_checks = most_checks.max(
            checks
                .filter(|(check, _)| matches!(check.path.way, Way::Vip { .. }))
                .count(),
        );
        holders.extend(world.machines.iter().position(|machine| machine.answers(0)));
        world.run_to(world.now + STEP);
    }
    assert_eq!(world.invariants.violations, []);
    holders.dedup();
    (holders, most_checks)
}

#[test]
fn a_vip_that_serves_nothing_is_tried_once_on_each_node_that_may_be_better() {
    let all = &[0, 1, 2, 3];
    let rows: [(&str, usize, Faults<'_>, &[usize]); 8] = [
        ("no fault", 4, Faults::default(), &[0]),
        (
            "the holder",
            2,
            Faults {
                as_holder: &[0],
                ..Faults::default()
            },
            &[0, 1],
        ),
        (
            "the holder of a larger cluster",
            4,
            Faults {
                as_holder: &[0],
                ..Faults::default()
            },
            &[0, 1],
        ),
        (
            "every holder",
            4,
            Faults {
                as_holder: all,
                ..Faults::default()
            },
            all,
        ),
        (
            "a port that closes on all nodes",
            4,
            Faults {
                as_holder: all,
                ports: all,
                ..Faults::default()
            },
            all,
        ),
        (
            "the holder and the best backup",
            4,
            Faults {
                as_holder: &[0, 1],
                ports: &[0, 1],
                ..Faults::default()
            },
            &[0, 2],
        ),
        (
            "one of the nodes that check",
            4,
            Faults {
                as_checker: &[1],
                ..Faults::default()
            },
            &[0],
        ),
        (
            "the only backup",
            2,
            Faults {
                as_checker: &[1],
                ports: &[1],
                ..Faults::default()
            },
            &[0],
        ),
    ];
    for (name, nodes, faults, expected) in rows {
        for (seed, majority) in [(1, false), (2, true)] {
            let mut world = cluster_with(nodes, seed, &checked(majority));
            assert_eq!(
                run(&mut world, faults, 29).0,
                expected,
                "{name}, majority: {majority}"
            );
        }
    }
}

#[test]
fn a_holder_with_a_full_accept_queue_keeps_the_vip() {
    let mut world = cluster_with(2, 1, &checked(false));
    world.send_input_now(
        0,
        Input::Path(PathInput::Host(Host {
            listeners: Listeners([(([0; 4], 80).into(), ListenerState::Full)].into()),
            ..Host::default()
        })),
    );
    assert_eq!(
        run(
            &mut world,
            Faults {
                as_holder: &[0],
                ..Faults::default()
            },
            5
        )
        .0,
        [0]
    );
}

#[test]
fn two_nodes_check_a_vip_however_many_there_are() {
    let mut world = cluster_with(16, 1, &checked(false));
    assert_eq!(run(&mut world, Faults::default(), 2), (vec![0], 2));
}

#[test]
fn a_vip_returns_when_the_closed_ports_are_open_again() {
    let mut world = cluster_with(3, 1, &checked(false));
    run(
        &mut world,
        Faults {
            as_holder: &[0],
            ports: &[0],
            ..Faults::default()
        },
        5,
    );
    assert_eq!(run(&mut world, Faults::default(), 5).0, [1, 0]);
    assert_eq!(converged(&world), Ok(vec![Some(0)]));
}

#[test]
fn a_node_that_has_failed_the_checks_is_tried_again_when_it_reaches_its_backends() {
    let common = Common {
        backends: 1,
        check_interval: Some(STEP),
        ..checked(false)
    };
    let mut world = cluster_with(2, 1, &common);
    let reach = |reaches| Fault::Reach {
        machine: 0,
        backend: 0,
        reaches,
    };
    let faults = Faults {
        as_holder: &[0],
        ..Faults::default()
    };
    world.inject(&reach(false));
    assert_eq!(run(&mut world, faults, 20).0, [0, 1]);
    world.inject(&reach(true));
    assert_eq!(run(&mut world, Faults::default(), 20).0, [1, 0]);
}

#[test]
fn a_move_waits_while_a_port_is_closed_on_its_destination_also_after_a_restart() {
    let mut world = cluster_with(3, 1, &with_gossip(false));
    let faults = Faults {
        as_holder: &[1],
        ports: &[1],
        ..Faults::default()
    };
    run(&mut world, faults, 30);
    world.inject(&move_to(1));
    assert_eq!(run(&mut world, faults, 20).0, [0]);
    world.inject_for(&Fault::Terminate(1), Duration::from_secs(5));
    world.inject(&Fault::Start(1));
    assert_eq!(run(&mut world, faults, 20).0, [0]);
    assert_eq!(run(&mut world, Faults::default(), 70).0, [0, 1]);
}

#[test]
fn each_move_tries_a_node_that_fails_the_checks_once() {
    let faults = Faults {
        as_holder: &[1],
        ..Faults::default()
    };
    for majority in [false, true] {
        let mut world = cluster_with(3, 1, &with_gossip(majority));
        for number in 1..=2 {
            world.inject(&move_to(1));
            assert_eq!(run(&mut world, faults, 20).0, [0, 1, 0], "move {number}");
        }
        world.inject(&Fault::Upgrade(1));
        assert_eq!(run(&mut world, faults, 20).0, [0]);
        world.inject(&move_to(1));
        assert_eq!(run(&mut world, Faults::default(), 20).0, [0, 1]);
    }
}

#[test]
fn a_node_that_has_failed_the_checks_comes_last_when_its_successor_fails() {
    let nodes = [110, 101, 100].map(|priority| Node {
        checks: vec![(2, false)],
        ..Node::plain(priority)
    });
    let faults = Faults {
        as_holder: &[0],
        ..Faults::default()
    };
    for fault in [
        Fault::PowerOff(1),
        Fault::Check {
            machine: 1,
            check: 0,
            succeeds: false,
        },
    ] {
        let mut world = cluster_of(
            &nodes,
            1,
            &Common {
                check_interval: Some(STEP),
                ..checked(false)
            },
        );
        assert_eq!(run(&mut world, faults, 5).0, [0, 1]);
        world.inject(&fault);
        let holders = run(&mut world, faults, 10).0;
        assert!(
            !holders.contains(&0) && holders.ends_with(&[2]),
            "{fault:?}: {holders:?}"
        );
    }
}

#[test]
fn a_holder_hands_over_again_if_its_successor_has_died_without_failing_the_checks() {
    let mut world = cluster_with(2, 1, &checked(false));
    let faults = Faults {
        as_holder: &[0],
        has_no_results_of: &[1],
        ..Faults::default()
    };
    assert_eq!(run(&mut world, faults, 5).0, [0, 1]);
    world.inject(&Fault::PowerOff(1));
    assert_eq!(run(&mut world, faults, 3).0, [0]);
    world.inject(&Fault::Start(1));
    assert_eq!(run(&mut world, faults, 10).0, [0, 1]);
}

#[test]
fn a_command_of_notify_has_half_a_minute_to_bring_the_clients_to_a_new_holder() {
    let common = Common {
        has_notify: true,
        ..checked(false)
    };
    let mut world = World::new(
        1,
        &[101, 100].map(Node::plain),
        &common,
        &[0; 2],
        Trace::silent(),
    );
    (0..2).for_each(|machine| world.start(machine));
    let faults = Faults {
        as_holder: &[0],
        ..Faults::default()
    };
    assert_eq!(run(&mut world, faults, 30).0, [0]);
    assert_eq!(run(&mut world, faults, 2).0, [0, 1]);
}

#[test]
fn a_node_that_returns_preempts_unless_a_port_is_closed_on_it_alone() {
    for (closed, expected) in [(&[0][..], &[1][..]), (&[0, 1, 2], &[1, 0])] {
        for seed in 0..10 {
            let mut world = cluster_with(3, seed, &checked(false));
            let faults = Faults {
                ports: closed,
                ..Faults::default()
            };
            world.inject(&Fault::PowerOff(0));
            run(&mut world, faults, 5);
            world.inject(&Fault::Start(0));
            assert_eq!(
                run(&mut world, faults, 15).0,
                expected,
                "closed on {closed:?}, seed {seed}"
            );
        }
    }
}

#[test]
fn a_holder_hands_over_once_if_the_firewalls_have_always_admitted_only_the_vip() {
    let mut world = cluster_with(2, 1, &checked(false));
    let faults = Faults {
        ports: &[0, 1],
        ..Faults::default()
    };
    assert_eq!(run(&mut world, faults, 15).0, [0]);
    assert_eq!(
        run(
            &mut world,
            Faults {
                as_holder: &[0],
                ..faults
            },
            40
        )
        .0,
        [0, 1]
    );
}

#[test]
fn only_a_client_on_the_same_port_outweighs_a_failed_check() {
    for (port, expected) in [(80, &[0][..]), (81, &[0, 1])] {
        let mut world = cluster_with(2, 1, &checked(false));
        let faults = PathFaults {
            as_holder: true,
            ..PathFaults::default()
        };
        world.inject(&Fault::Paths { machine: 0, faults });
        world.run_to(world.now + STEP);
        let service = world.daemon_mut(0).core.services()[0].id();
        let served = [PortId::new(service, (vip_address(0), port).into())].into();
        world.send_input_now(
            0,
            Input::Path(PathInput::Clients(ClientActivity {
                served,
                ..ClientActivity::default()
            })),
        );
        assert_eq!(
            run(
                &mut world,
                Faults {
                    as_holder: &[0],
                    ..Faults::default()
                },
                20
            )
            .0,
            expected
        );
    }
}

#[test]
fn a_vip_leaves_a_node_whose_gateway_is_silent_only_while_another_gateway_answers() {
    let common = Common {
        watches_neighbours: true,
        ..checked(false)
    };
    let mut world = cluster_with(3, 1, &common);
    // A guard reports a silent gateway after 6 s.
    for (answers, seconds, expected) in [
        ([Some(true), Some(true), Some(true)], 5, &[0][..]),
        // All nodes lose the gateway, and notice it at different times.
        ([Some(false), Some(true), Some(true)], 1, &[0]),
        ([Some(false), Some(false), Some(false)], 16, &[0]),
        ([Some(false), None, None], 10, &[0]),
        ([Some(false), Some(false), None], 1, &[0]),
        ([Some(false), Some(false), Some(true)], 10, &[0, 2]),
        ([Some(true), Some(false), Some(true)], 10, &[2, 0]),
    ] {
        for (machine, answers) in world.machines.iter_mut().zip(answers) {
            machine.reaches_gateway = answers;
        }
        assert_eq!(
            run(&mut world, Faults::default(), seconds).0,
            expected,
            "{answers:?}"
        );
    }
}

#[test]
fn a_closed_port_costs_a_share_only_if_it_is_open_on_another_node() {
    let mut world = cluster_with(
        3,
        1,
        &Common {
            is_all_active: true,
            ..checked(false)
        },
    );
    for (closed, shares) in [
        (&[][..], 3),
        (&[0, 1, 2], 3),
        (&[1, 2], 1),
        (&[2], 2),
        (&[], 3),
    ] {
        run(
            &mut world,
            Faults {
                ports: closed,
                ..Faults::default()
            },
            5,
        );
        assert_eq!(
            world.daemon_mut(0).core.vips()[0].serving_nodes().len(),
            shares,
            "closed on {closed:?}"
        );
    }
}

#[test]
fn backends_that_restart_one_after_the_other_move_no_vip() {
    let nodes = [101, 100].map(|priority| Node {
        service: Some(2),
        ..Node::plain(priority)
    });
    let common = Common {
        backends: 2,
        check_interval: Some(Duration::from_secs(2)),
        rise: 2,
        fall: 3,
        ..Common::defaults(false)
    };
    let mut world = cluster_of(&nodes, 1, &common);
    for backend in [0, 1].repeat(3) {
        world.inject(&Fault::Backend {
            backend,
            works: false,
        });
        // Only the holder has clients.
        world.inject(&Fault::ConnectFailed {
            machine: 0,
            backend,
        });
        assert_eq!(run(&mut world, Faults::default(), 1).0, [0]);
        world.inject(&Fault::Backend {
            backend,
            works: true,
        });
    }
}

/// Two nodes with `active = "all"` that check their ports and their gateways.
fn active_pair() -> World {
    let common = Common {
        is_all_active: true,
        watches_neighbours: true,
        ..checked(false)
    };
    cluster_with(2, 1, &common)
}

fn count_shares(world: &mut World) -> usize {
    world.daemon_mut(0).core.vips()[0].serving_nodes().len()
}

#[test]
fn a_fault_costs_no_share_if_the_other_node_has_a_different_one() {
    for (closed, shares) in [(&[][..], 1), (&[0], 2), (&[1], 1)] {
        let mut world = active_pair();
        world.machines[0].reaches_gateway = Some(true);
        world.machines[1].reaches_gateway = Some(false);
        run(
            &mut world,
            Faults {
                ports: closed,
                ..Faults::default()
            },
            15,
        );
        assert_eq!(count_shares(&mut world), shares, "closed on {closed:?}");
    }
}

#[test]
fn an_unproven_fault_keeps_a_new_node_from_a_share_only_if_the_files_are_equal() {
    for (config, shares) in [(0, 1), (1, 2)] {
        let mut world = active_pair();
        world.inject_for(&Fault::PowerOff(1), Duration::from_secs(2));
        world.machines[0].reaches_gateway = None;
        world.machines[1].reaches_gateway = Some(false);
        let node = world.machines[1].node.clone();
        world.inject(&Fault::Configure {
            machine: 1,
            node,
            config,
        });
        world.inject(&Fault::Start(1));
        run(&mut world, Faults::default(), 15);
        assert_eq!(count_shares(&mut world), shares, "file {config}");
    }
}
