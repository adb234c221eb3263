//! Backups at rest: R25 and R26 of `src/election/PROTOCOL.md`.

use std::time::Duration;

use chinthe_core::{Member, MemberState};

use crate::converged::converged;
use crate::takeover::{HAND_OVER, STEP, cluster_with, longest_outage};
use crate::world::faults::Fault;
use crate::world::machine::{Common, Listens, member};
use crate::world::{Traffic, World};

const SECOND: Duration = Duration::from_secs(1);

/// Runs `test` with clusters at rest, each at another point between two advertisements of a backup.
fn for_each_cluster_at_rest(nodes: usize, test: impl Fn(&mut World)) {
    for seed in 0..30 {
        println!("{nodes} nodes, seed {seed}");
        let mut world = cluster_with(nodes, seed, &Common::defaults(false));
        let wait = world.random.up_to(SECOND);
        world.run_to(world.now + wait);
        assert!((1..nodes).all(|backup| record(&world, 0, backup).is_quiet()));
        test(&mut world);
        assert_eq!(world.invariants.violations, []);
    }
}

/// What the node `at` has stored about the node `of`.
fn record(world: &World, at: usize, of: usize) -> &Member {
    let daemon = world.machines[at].daemon.as_ref().expect("it runs");
    daemon.core.members().get(member(of)).expect("a member")
}

fn state(world: &World, at: usize, of: usize) -> MemberState {
    record(world, at, of).state(world.local(at))
}

/// The worst state that the holder sees of the second node within `time`.
fn worst_state(world: &mut World, time: Duration) -> MemberState {
    let (end, mut worst) = (world.now + time, MemberState::Alive);
    while world.now < end {
        world.run_to(world.now + STEP * 5);
        worst = worst.max(state(world, 0, 1));
    }
    worst
}

/// How many advertisements of the second node reach the holder within 10 s.
fn count_advertisements(world: &mut World) -> u64 {
    let sequence = |world: &World| record(world, 0, 1).advertisement().sequence;
    let before = sequence(world);
    world.run_to(world.now + SECOND * 10);
    sequence(world) - before
}

#[test]
fn a_backup_at_rest_advertises_once_a_second_at_any_size_of_the_cluster() {
    for nodes in [2, 3, 8, 32] {
        let common = Common {
            backends: 2,
            check_interval: Some(SECOND),
            path_checks: Some(Listens::Everywhere),
            ..Common::defaults(false)
        };
        let mut world = cluster_with(nodes, 1, &common);
        world.run_to(world.now + SECOND * 5);
        world.traffic = Traffic::default();
        assert_eq!(worst_state(&mut world, SECOND * 10), MemberState::Alive);
        // The holder sends ten advertisements and ten beacons in a second.
        let backups = nodes - 1;
        let most = (202 + backups * 10) * backups;
        assert!(
            world.traffic.messages <= most,
            "{nodes}: {:?}",
            world.traffic
        );
    }
}

#[test]
fn voters_serving_nodes_and_nodes_beside_another_version_keep_their_interval() {
    let changes: [fn(&mut Common); 3] = [
        |common| common.majority = true,
        |common| common.is_all_active = true,
        |common| common.versions_differ = true,
    ];
    for change in changes {
        let mut common = Common::defaults(false);
        change(&mut common);
        let count = count_advertisements(&mut cluster_with(3, 1, &common));
        assert!(count >= 99, "{count} with {common:?}");
    }
}

#[test]
fn a_former_holder_keeps_its_interval_until_its_connections_have_ended() {
    let common = Common {
        drain_time: SECOND * 20,
        ..Common::defaults(false)
    };
    let mut world = cluster_with(2, 1, &common);
    world.inject_for(&Fault::PowerOff(0), SECOND);
    world.inject_for(&Fault::Start(0), SECOND * 5);
    assert_eq!(converged(&world), Ok(vec![Some(0)]));
    assert!(count_advertisements(&mut world) >= 99);
    world.run_to(world.now + SECOND * 10);
    assert!(count_advertisements(&mut world) <= 10);
}

#[test]
fn each_node_notices_the_death_of_a_quiet_backup_within_three_seconds() {
    for_each_cluster_at_rest(3, |world| {
        world.inject_for(&Fault::PowerOff(1), SECOND * 3);
        assert_eq!([0, 2].map(|at| state(world, at, 1)), [MemberState::Dead; 2]);
        world.run_to(world.now + SECOND * 7);
        assert!(record(world, 0, 2).is_quiet());
    });
}

#[test]
fn a_quiet_backup_is_not_dead_after_a_pause_or_with_packet_loss() {
    for_each_cluster_at_rest(2, |world| {
        world.inject(&Fault::Stop {
            machine: 1,
            daemon: true,
            guard: true,
        });
        assert!(worst_state(world, SECOND * 18 / 10) < MemberState::Dead);
        world.inject_for(&Fault::Continue(1), SECOND * 2);
        world.network.quality.loss = 200;
        assert!(worst_state(world, SECOND * 30) < MemberState::Dead);
    });
}

#[test]
fn a_backup_that_has_just_died_costs_a_stop_nothing_and_a_takeover_its_slot() {
    let slot = Duration::from_millis(20);
    // A node that isn't in the first slot needs all probes.
    let after_resignation = HAND_OVER + slot * 2;
    let crash = Fault::Kill {
        machine: 0,
        daemon: true,
        guard: false,
    };
    let cut_link = Fault::Link {
        machine: 0,
        up: false,
    };
    let after_silence = Duration::from_millis(175) + HAND_OVER + slot;
    for (fault, limit) in [
        (Fault::Terminate(0), HAND_OVER),
        (crash, after_resignation + HAND_OVER),
        (cut_link, after_silence),
        (Fault::PowerOff(0), after_silence),
    ] {
        for_each_cluster_at_rest(3, |world| {
            let wait = world.random.up_to(SECOND);
            world.inject_for(&Fault::PowerOff(1), wait);
            world.inject(&fault);
            let outage = longest_outage(world);
            assert!(outage <= limit, "{fault:?}: {outage:?}");
            assert!(world.machines[2].answers(0));
        });
    }
}

#[test]
fn a_command_counts_no_backup_as_a_spare_that_has_been_dead_for_two_seconds() {
    for_each_cluster_at_rest(2, |world| {
        let has_spare = |world: &World| {
            let core = &world.machines[0].daemon.as_ref().expect("it runs").core;
            let order = core.node_order(world.local(0));
            order
                .check_served_without(core.vips()[0].id(), &[member(0)])
                .is_ok()
        };
        assert!(has_spare(world));
        world.inject_for(&Fault::PowerOff(1), SECOND * 2);
        assert!(!has_spare(world));
    });
}

#[test]
fn a_conflict_with_a_backup_that_was_quiet_ends_with_the_first_advertisement() {
    for_each_cluster_at_rest(2, |world| {
        let set_cut = |world: &mut World, cut| {
            world.network.set_cut(0, 1, cut, world.now);
            world.network.set_cut(1, 0, cut, world.now);
        };
        set_cut(world, true);
        world.run_to(world.now + SECOND * 4 / 10);
        assert!(world.machines[1].answers(0));
        set_cut(world, false);
        let healed_at = world.now;
        while record(world, 0, 1).last_seen_at() < world.local(0) - STEP * 2 {
            assert!(world.now < healed_at + SECOND);
            world.run_to(world.now + STEP);
        }
        world.run_to(world.now + HAND_OVER);
        assert!(world.machines[0].answers(0) && !world.machines[1].answers(0));
    });
}
