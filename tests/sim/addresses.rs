//! Reloads that add an address to a VIP, move it to another VIP, or rename the VIPs (R22 and R23).

use std::time::Duration;

use chinthe_core::ProbeMethod;

use crate::converged::converged;
use crate::takeover::{STEP, cluster_with};
use crate::world::World;
use crate::world::faults::Fault;
use crate::world::machine::{Addresses, Common};

const SECOND: Duration = Duration::from_secs(1);
/// The index of the address that moves, in a cluster with two VIPs.
const EXTRA: usize = 2;

/// Three nodes with two VIPs, which the first node holds.
fn cluster(majority: bool, probe_method: ProbeMethod) -> World {
    let common = Common {
        vips: 2,
        probe_method,
        gossip: Some(Duration::from_millis(50)),
        ..Common::defaults(majority)
    };
    cluster_with(3, 1, &common)
}

/// The kinds of clusters in which a second holder of an address is ruled out.
fn clusters() -> [World; 3] {
    [
        cluster(true, ProbeMethod::Arp),
        cluster(true, ProbeMethod::Timeout),
        cluster(false, ProbeMethod::Arp),
    ]
}

fn reload(world: &mut World, machines: &[usize], extra_in: Option<usize>, is_renamed: bool) {
    let addresses = Addresses {
        extra_in,
        is_renamed,
    };
    for machine in machines.iter().copied() {
        world.inject(&Fault::ChangeAddresses { machine, addresses });
    }
}

fn answering(world: &World, address: usize) -> Vec<usize> {
    (0..3)
        .filter(|index| world.machines[*index].answers(address))
        .collect()
}

/// Lets time pass, and returns for how long no node has answered for an address.
fn gap_within(world: &mut World, address: usize, time: Duration) -> Duration {
    let end = world.now + time;
    let mut gap = Duration::ZERO;
    while world.now < end {
        world.run_to(world.now + STEP);
        gap += STEP * u32::from(answering(world, address).is_empty());
    }
    gap
}

fn move_second_vip_to(world: &mut World, to: usize) {
    world.inject_for(&Fault::pin(1, to), SECOND);
    assert_eq!(answering(world, 1), [to]);
}

fn assert_no_second_holder(world: &World) {
    assert_eq!(world.invariants.violations, []);
    assert_eq!(world.invariants.longest_double, Duration::ZERO);
}

#[test]
fn an_address_changes_its_vip_only_after_its_old_holder_has_reloaded() {
    for mut world in clusters() {
        reload(&mut world, &[0, 1, 2], Some(0), false);
        assert_eq!(gap_within(&mut world, 0, SECOND * 8), Duration::ZERO);
        move_second_vip_to(&mut world, 1);
        let began_at = world.now;

        reload(&mut world, &[1, 2], Some(1), false);
        assert_eq!(gap_within(&mut world, 1, SECOND * 10), Duration::ZERO);
        assert_eq!(answering(&world, EXTRA), [0]);

        reload(&mut world, &[0], Some(1), false);
        let gap = gap_within(&mut world, EXTRA, SECOND * 3);
        assert!(gap < SECOND / 4, "the old votes are returned: {gap:?}");
        assert_eq!(answering(&world, EXTRA), [1]);
        assert_eq!(world.invariants.transitions_since(began_at), 0);

        move_second_vip_to(&mut world, 2);
        assert_eq!(
            answering(&world, EXTRA),
            [2],
            "the address moves with its VIP"
        );
        assert_no_second_holder(&world);
    }
}

#[test]
fn a_backup_takes_a_vip_over_although_another_vip_still_has_its_added_address() {
    for mut world in clusters() {
        reload(&mut world, &[0, 1, 2], Some(0), false);
        world.run_to(world.now + SECOND * 8);
        move_second_vip_to(&mut world, 1);
        reload(&mut world, &[1, 2], Some(1), false);
        world.run_to(world.now + SECOND);
        move_second_vip_to(&mut world, 2);
        assert_eq!(answering(&world, EXTRA), [0]);
        assert_no_second_holder(&world);
    }
}

#[test]
fn a_renamed_vip_has_no_second_holder() {
    for mut world in clusters() {
        reload(&mut world, &[1, 2], None, true);
        assert_eq!(gap_within(&mut world, 0, SECOND * 10), Duration::ZERO);
        assert_eq!(answering(&world, 0), [0]);
        reload(&mut world, &[0], None, true);
        let gap = gap_within(&mut world, 0, SECOND * 10);
        assert!(gap < SECOND / 4, "the old votes are returned: {gap:?}");
        assert_no_second_holder(&world);
    }
}

#[test]
fn an_upgrade_adds_an_address_like_a_reload() {
    for mut world in clusters() {
        reload(&mut world, &[0, 1, 2], Some(0), false);
        world.run_to(world.now + SECOND * 8);
        move_second_vip_to(&mut world, 1);
        for (machine, holder) in [(1, 0), (2, 0), (0, 1)] {
            world.machines[machine].addresses.extra_in = Some(1);
            world.inject_for(&Fault::Upgrade(machine), SECOND * 8);
            assert_eq!(answering(&world, EXTRA), [holder]);
        }
        assert_no_second_holder(&world);
        assert_eq!(converged(&world), Ok(vec![Some(0), Some(1)]));
    }
}
