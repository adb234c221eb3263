//! The ring of the nodes that have connections: where the guards would pass a packet, at every
//! moment of a change.

use std::time::Duration;

use chinthe_core::{AdminState, Input, Override, OverrideStamp, OverrideTarget, OverrideValue};

use crate::converged::converged;
use crate::takeover::cluster_with;
use crate::world::World;
use crate::world::faults::Fault;
use crate::world::kernel::Entry;
use crate::world::machine::{Common, mac, member, node_name};

const SECOND: Duration = Duration::from_secs(1);

/// What becomes of a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fate {
    Delivered,
    Dropped,
    Reset,
}

/// Whether the kernel of a machine accepts the packets of a VIP.
pub(crate) fn accepts(world: &World, index: usize, vip: usize) -> bool {
    let machine = &world.machines[index];
    machine.is_connected()
        && [Entry::Address, Entry::LoopbackAddress]
            .iter()
            .any(|entry| machine.kernel.has(vip, *entry))
}

/// Follows a packet that arrives at the node `first`, for a connection that `owner` has.
pub(crate) fn follow(world: &World, vip: usize, first: usize, owner: usize) -> Fate {
    let ring = |index: usize| {
        world.machines[index]
            .guard
            .as_ref()
            .map(|guard| guard.ring(vip))
            .unwrap_or_default()
    };
    let mut at = first;
    for _ in 0..ring(first).steps {
        if at == owner {
            break;
        }
        match (0..world.machines.len()).find(|index| ring(at).next == Some(mac(*index))) {
            Some(next) if accepts(world, next, vip) => at = next,
            _ => return Fate::Dropped,
        }
    }
    match (at == owner && accepts(world, at, vip), ring(at).is_in_doubt) {
        (true, _) => Fate::Delivered,
        (false, true) => Fate::Dropped,
        (false, false) => Fate::Reset,
    }
}

/// Lets time pass. No packet for one of the `owners` may cause a reset. Returns for how long some
/// were dropped.
fn watch(world: &mut World, owners: &[usize], time: Duration) -> Duration {
    let end = world.now + time;
    let step = Duration::from_millis(1);
    let mut dropped = Duration::ZERO;
    let mut last_holder = None;
    while world.now < end {
        world.run_to(world.now + step);
        // Packets arrive at the holder, and at the nodes to which it spreads them.
        let holder = (0..world.machines.len()).find(|index| world.machines[*index].answers(0));
        let serving = holder.and_then(|holder| world.machines[holder].daemon.as_ref());
        let serving = serving
            .iter()
            .flat_map(|daemon| daemon.core.vips()[0].serving_nodes())
            .map(|id| id.0 as usize);
        // Until the next holder has announced itself, they arrive at the last one.
        last_holder = holder.or(last_holder);
        let firsts = serving
            .chain(last_holder)
            .filter(|first| accepts(world, *first, 0));
        let fates: Vec<_> = firsts
            .flat_map(|first| owners.iter().map(move |owner| (first, *owner)))
            .map(|(first, owner)| (follow(world, 0, first, owner), first, owner))
            .collect();
        assert!(
            fates.iter().all(|(fate, ..)| *fate != Fate::Reset),
            "at {:?}: {fates:?}",
            world.now
        );
        dropped += step * u32::from(fates.iter().any(|(fate, ..)| *fate == Fate::Dropped));
    }
    dropped
}

fn set_state(world: &mut World, node: usize, state: AdminState, number: u64) {
    let stamp = OverrideStamp {
        milliseconds: number,
        writer: member(0),
    };
    let entry = Override::new(OverrideValue::State(state), stamp);
    for index in 0..world.machines.len() {
        world.send_input_now(
            index,
            Input::Override {
                target: OverrideTarget::Node {
                    node: node_name(node),
                },
                entry: entry.clone(),
            },
        );
    }
}

fn serving(world: &mut World, index: usize) -> usize {
    world.daemon_mut(index).core.vips()[0].serving_nodes().len()
}

#[test]
fn no_change_of_the_serving_nodes_resets_a_connection_of_a_living_node() {
    for (nodes, majority) in [(3, false), (5, true), (16, false)] {
        let drain_time = SECOND * 60;
        let gossip = Some(SECOND / 5);
        let common = Common {
            is_all_active: true,
            drain_time,
            gossip,
            ..Common::defaults(majority)
        };
        let mut world = cluster_with(nodes, 1, &common);
        let all = (0..nodes).collect::<Vec<_>>();
        assert_eq!(
            (serving(&mut world, 0), watch(&mut world, &all, SECOND)),
            (nodes, Duration::ZERO)
        );

        set_state(&mut world, 0, AdminState::Drain, 1);
        assert_eq!(
            (watch(&mut world, &all, SECOND), serving(&mut world, 1)),
            (Duration::ZERO, nodes - 1)
        );
        set_state(&mut world, 0, AdminState::Ready, 2);
        assert_eq!(
            (watch(&mut world, &all, SECOND), serving(&mut world, 1)),
            (Duration::ZERO, nodes)
        );

        // A late daemon loses its share, but its connections continue when it returns.
        world.inject(&Fault::Stop {
            machine: 1,
            daemon: true,
            guard: false,
        });
        watch(&mut world, &all, SECOND * 3 / 2);
        assert_eq!(serving(&mut world, 0), nodes - 1);
        world.inject(&Fault::Continue(1));
        watch(&mut world, &all, SECOND);
        assert_eq!(watch(&mut world, &all, SECOND), Duration::ZERO);

        let last = nodes - 1;
        let living = &all[..nodes - 1];
        world.inject(&Fault::PowerOff(last));
        assert!(watch(&mut world, living, SECOND * 5) <= Duration::from_millis(320));
        assert_eq!(
            follow(&world, 0, 0, last),
            Fate::Reset,
            "its clients learn that it is dead"
        );
        world.inject(&Fault::Start(last));
        assert!(watch(&mut world, living, SECOND * 5) <= Duration::from_millis(5));
        assert_eq!(serving(&mut world, 0), nodes);
        assert_eq!(converged(&world), Ok(vec![Some(0)]));
        assert_eq!(world.invariants.violations, []);
    }
}

#[test]
fn no_connection_is_reset_while_one_node_does_not_receive_another() {
    let common = Common {
        is_all_active: true,
        ..Common::defaults(false)
    };
    let all = [0, 1, 2, 3];
    // After a restart, the node has never heard of the one that it doesn't receive.
    for restarts in [false, true] {
        let mut world = cluster_with(all.len(), 1, &common);
        let cut = |cut| Fault::Cut {
            from: 2,
            to: 1,
            cut,
        };
        world.inject(&cut(true));
        if restarts {
            world.inject(&Fault::PowerOff(1));
            world.run_to(world.now + SECOND * 10);
            world.inject(&Fault::Start(1));
            world.run_to(world.now + SECOND * 10);
        }
        let dropped = watch(&mut world, &all, SECOND * 10);
        assert!(restarts || dropped.is_zero(), "{dropped:?}");
        assert_eq!(serving(&mut world, 0), all.len());

        world.inject(&cut(false));
        watch(&mut world, &all, SECOND * 2);
        assert_eq!(watch(&mut world, &all, SECOND), Duration::ZERO);
        for index in all {
            assert!(
                !world.daemon_mut(index).core.vips()[0]
                    .place_in_packet_passing_ring()
                    .is_in_doubt
            );
        }
    }
}

#[test]
fn a_node_that_the_holder_does_not_receive_keeps_its_connections_and_loses_its_share() {
    for majority in [false, true] {
        let common = Common {
            is_all_active: true,
            ..Common::defaults(majority)
        };
        let all = [0, 1, 2];
        let mut world = cluster_with(all.len(), 1, &common);
        world.inject(&Fault::Cut {
            from: 1,
            to: 0,
            cut: true,
        });
        assert_eq!(watch(&mut world, &all, SECOND * 20), Duration::ZERO);
        assert_eq!(serving(&mut world, 0), 2);

        world.inject(&Fault::PowerOff(1));
        watch(&mut world, &[0, 2], SECOND * 5);
        assert_eq!(follow(&world, 0, 0, 1), Fate::Reset);
    }
}

#[test]
fn a_former_holder_keeps_its_connections_until_it_is_drained_for_5_minutes_also_through_upgrades() {
    let minute = SECOND * 60;
    let common = Common {
        drain_time: minute * 60,
        ..Common::defaults(false)
    };
    let mut world = cluster_with(2, 1, &common);
    let is_delivered_after = |world: &mut World, time| {
        world.run_to(world.now + time);
        assert_eq!(converged(world), Ok(vec![Some(0)]));
        follow(world, 0, 0, 1) == Fate::Delivered
    };
    set_state(&mut world, 0, AdminState::Drain, 1);
    world.run_to(world.now + SECOND);
    set_state(&mut world, 0, AdminState::Ready, 2);
    assert!(is_delivered_after(&mut world, minute * 6));
    set_state(&mut world, 1, AdminState::Drain, 3);
    assert!(is_delivered_after(&mut world, minute * 3));
    world.inject(&Fault::Upgrade(1));
    assert!(is_delivered_after(&mut world, SECOND * 119));
    assert!(!is_delivered_after(&mut world, SECOND * 3));
    assert_eq!(world.invariants.violations, []);
}

#[test]
fn the_connections_of_seven_old_holders_continue() {
    let mut world = cluster_with(
        8,
        1,
        &Common {
            drain_time: SECOND * 60,
            ..Common::defaults(false)
        },
    );
    for holder in 0..7 {
        set_state(&mut world, holder, AdminState::Drain, 1);
        watch(&mut world, &(0..=holder).collect::<Vec<_>>(), SECOND);
    }
    assert_eq!(converged(&world), Ok(vec![Some(7)]));
    assert_eq!(
        watch(&mut world, &(0..8).collect::<Vec<_>>(), SECOND),
        Duration::ZERO
    );

    // Old holders get the VIP back, and their kernels are slow.
    for holder in (0..7).rev() {
        world.machines[holder].kernel.delay = Duration::from_millis(20);
        set_state(&mut world, holder, AdminState::Ready, 2);
        watch(&mut world, &(0..8).collect::<Vec<_>>(), SECOND * 2);
        assert!(world.machines[holder].answers(0));
    }
}

#[test]
fn a_node_has_a_share_only_while_packets_of_its_mtu_pass_the_holder() {
    let common = Common {
        is_all_active: true,
        ..Common::defaults(false)
    };
    let mut world = cluster_with(3, 1, &common);
    for (mtu, shares, blocked) in [(9000, 2, Some(9000)), (1400, 3, None)] {
        world.machines[2].mtu = mtu;
        world.run_to(world.now + SECOND * 3);
        assert_eq!(serving(&mut world, 0), shares);
        assert_eq!(
            world.daemon_mut(2).core.vips()[0].mtu_at_which_test_packets_fail(),
            blocked
        );
    }
}
