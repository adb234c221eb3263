//! Holders that other nodes can't reach through the VIP. The cores choose who checks what, and the tests supply the results.

use std::time::Duration;

use chinthe_core::{Input, MemberId, PathFailure, Verdict};

use crate::converged::converged;
use crate::faults::Fault;
use crate::machine::{Common, Node, vip_id};
use crate::takeover::{cluster_of, cluster_with};
use crate::world::World;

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
    /// The services listen only on the VIP, so that no node's ports are checked.
    has_no_ports: bool,
}

/// Runs the checks for some seconds. Returns the machines that have held the VIP, in their order, and the highest number of nodes
/// that have checked it at once.
fn run(world: &mut World, faults: Faults<'_>, seconds: u64) -> (Vec<usize>, usize) {
    let verdict = |failing: &[usize], id: MemberId| {
        if failing.contains(&(id.0 as usize)) { Verdict::Down } else { Verdict::Up }
    };
    let (end, mut holders, mut most_checks) = (world.now + Duration::from_secs(seconds), Vec::new(), 0);
    while world.now < end {
        let mut checks = 0;
        for index in 0..world.machines.len() {
            let Some(daemon) = &world.machines[index].daemon else { continue };
            let (local, core) = (world.local(index), &daemon.core);
            let view = core.hold_to_check(vip_id(0), local).map(|holder| {
                let is_blind = faults.as_checker.contains(&index);
                (holder, if is_blind { Verdict::Down } else { verdict(faults.as_holder, holder.member) })
            });
            let view =
                view.filter(|(holder, _)| !faults.has_no_results_of.contains(&(holder.member.0 as usize)));
            let ports = core.ports_to_check(local).map(|(member, _)| (member, verdict(faults.ports, member)));
            let ports = ports.filter(|_| !faults.has_no_ports);
            checks += usize::from(view.is_some());
            world.send_input_now(index, Input::PathChecked { vip: vip_id(0), view });
            world.send_input_now(index, Input::PortsChecked(ports));
        }
        most_checks = most_checks.max(checks);
        holders.extend(world.machines.iter().position(|machine| machine.answers(0)));
        world.run_to(world.now + STEP);
    }
    assert_eq!(world.invariants.violations, []);
    holders.dedup();
    (holders, most_checks)
}

fn failure(world: &World, index: usize) -> Option<PathFailure> {
    world.machines[index].daemon.as_ref()?.core.vips()[0].path_failure()
}

#[test]
fn a_failed_path_moves_a_vip_at_most_once_and_only_to_a_node_that_may_be_better() {
    let all = &[0, 1, 2, 3];
    let rows: [(&str, usize, Faults<'_>, &[usize]); 8] = [
        ("no fault", 4, Faults::default(), &[0]),
        ("the holder", 2, Faults { as_holder: &[0], ..Faults::default() }, &[0, 1]),
        ("the holder of a larger cluster", 4, Faults { as_holder: &[0], ..Faults::default() }, &[0, 1]),
        ("every holder", 4, Faults { as_holder: all, ..Faults::default() }, &[0, 1]),
        (
            "a firewall that admits no node",
            4,
            Faults { as_holder: all, ports: all, ..Faults::default() },
            &[0],
        ),
        (
            "the holder and the best backup",
            4,
            Faults { as_holder: &[0, 1], ports: &[0, 1], ..Faults::default() },
            &[0, 2],
        ),
        ("one of the nodes that check", 4, Faults { as_checker: &[1], ..Faults::default() }, &[0]),
        ("the only backup", 2, Faults { as_checker: &[1], ports: &[1], ..Faults::default() }, &[0]),
    ];
    for (name, nodes, faults, expected) in rows {
        for (seed, majority) in [(1, false), (2, true)] {
            let mut world = cluster_with(nodes, seed, &Common::defaults(majority));
            assert_eq!(run(&mut world, faults, 40).0, expected, "{name}, majority: {majority}");
        }
    }
}

#[test]
fn with_two_nodes_a_fault_of_the_backup_ends_with_the_vip_on_the_first_holder() {
    let mut world = cluster_with(2, 1, &Common::defaults(false));
    let faults = Faults { as_holder: &[1], as_checker: &[1], has_no_ports: true, ..Faults::default() };
    assert_eq!(run(&mut world, faults, 25).0, [0, 1]);
    assert_eq!(run(&mut world, faults, 100).0, [1, 0]);
    assert_eq!(failure(&world, 0), Some(PathFailure::Unresolved), "no check of the new hold has succeeded");
    run(&mut world, Faults::default(), 2);
    assert_eq!(failure(&world, 0), None);
}

#[test]
fn a_holder_at_its_limit_of_connections_keeps_the_vip() {
    let mut world = cluster_with(2, 1, &Common::defaults(false));
    world.send_input_now(0, Input::ProxyFull(true));
    assert_eq!(run(&mut world, Faults { as_holder: &[0], ..Faults::default() }, 5).0, [0]);
}

#[test]
fn two_nodes_check_a_vip_however_many_there_are() {
    let mut world = cluster_with(16, 1, &Common::defaults(false));
    assert_eq!(run(&mut world, Faults::default(), 2), (vec![0], 2));
}

#[test]
fn a_vip_returns_when_the_closed_ports_are_open_again() {
    let mut world = cluster_with(3, 1, &Common::defaults(false));
    run(&mut world, Faults { as_holder: &[0], ports: &[0], ..Faults::default() }, 5);
    assert_eq!(failure(&world, 0), Some(PathFailure::Avoided));
    assert_eq!(run(&mut world, Faults::default(), 5).0, [1, 0]);
    assert_eq!((failure(&world, 0), converged(&world)), (None, Ok(vec![Some(0)])));
}

#[test]
fn a_node_that_has_failed_the_checks_replaces_a_holder_whose_priority_has_dropped() {
    let nodes = [110, 100].map(|priority| Node { checks: vec![(2, false)], ..Node::plain(priority) });
    let mut world = cluster_of(&nodes, 1, &Common { check_interval: Some(STEP), ..Common::defaults(false) });
    assert_eq!(run(&mut world, Faults { as_holder: &[0], ..Faults::default() }, 5).0, [0, 1]);
    assert_eq!(run(&mut world, Faults::default(), 5).0, [1]);
    world.inject(&Fault::Check { machine: 1, check: 0, succeeds: false });
    assert_eq!(run(&mut world, Faults::default(), 10).0, [1, 0]);
}

#[test]
fn a_node_that_has_failed_the_checks_comes_last_when_its_successor_fails() {
    let nodes = [110, 101, 100].map(|priority| Node { checks: vec![(2, false)], ..Node::plain(priority) });
    let faults = Faults { as_holder: &[0], ..Faults::default() };
    for fault in [Fault::PowerOff(1), Fault::Check { machine: 1, check: 0, succeeds: false }] {
        let mut world =
            cluster_of(&nodes, 1, &Common { check_interval: Some(STEP), ..Common::defaults(false) });
        assert_eq!(run(&mut world, faults, 5).0, [0, 1]);
        world.inject(&fault);
        let holders = run(&mut world, faults, 10).0;
        assert!(!holders.contains(&0) && holders.ends_with(&[2]), "{fault:?}: {holders:?}");
    }
}

#[test]
fn a_vip_does_not_end_on_a_node_that_fails_the_checks_however_often_its_successor_is_weakened() {
    let nodes = [110, 100].map(|priority| Node { checks: vec![(2, false)], ..Node::plain(priority) });
    let mut world = cluster_of(&nodes, 1, &Common { check_interval: Some(STEP), ..Common::defaults(false) });
    for succeeds in [true, false].repeat(5) {
        world.inject(&Fault::Check { machine: 1, check: 0, succeeds });
        let holders = run(&mut world, Faults { as_holder: &[0], ..Faults::default() }, 5).0;
        assert_eq!(holders.last(), Some(&1));
    }
}

#[test]
fn a_holder_hands_over_again_if_its_successor_has_died_without_failing_the_checks() {
    let mut world = cluster_with(2, 1, &Common::defaults(false));
    let faults = Faults { as_holder: &[0], has_no_results_of: &[1], ..Faults::default() };
    assert_eq!(run(&mut world, faults, 5).0, [0, 1]);
    world.inject(&Fault::PowerOff(1));
    assert_eq!(run(&mut world, faults, 3).0, [0]);
    world.inject(&Fault::Start(1));
    assert_eq!(run(&mut world, faults, 10).0, [0, 1]);
}

#[test]
fn a_fault_that_follows_the_vip_moves_it_only_a_few_times() {
    let mut world = cluster_with(2, 1, &Common::defaults(false));
    let moves = (0..10).filter(|_| {
        let holder = run(&mut world, Faults::default(), 1).0;
        run(&mut world, Faults { as_holder: &holder, ..Faults::default() }, 2).0.len() > 1
    });
    assert_eq!(moves.count(), 6);
}

#[test]
fn a_command_of_notify_has_half_a_minute_to_bring_the_clients_to_a_new_holder() {
    let mut world = cluster_with(2, 1, &Common { has_notify: true, ..Common::defaults(false) });
    let faults = Faults { as_holder: &[0], ..Faults::default() };
    assert_eq!(run(&mut world, faults, 29).0, [0]);
    assert_eq!(run(&mut world, faults, 2).0, [0, 1]);
}
