//! Tests of `invariants` and `converged`: every test puts a cluster into a wrong state, which has
//! to be reported.

use std::time::Duration;

use chinthe_core::guard::VipOrder;
use chinthe_core::{
    AdminState, Cause, Input, Output, Override, OverrideStamp, OverrideTarget, OverrideValue,
    Placement, Transition, Verdict, VipState,
};

use crate::converged::{check_announced_takeovers, check_shares, converged};
use crate::world::World;
use crate::world::faults::Fault;
use crate::world::kernel::Entry;
use crate::world::machine::{Common, Node, SERVICE_ID, member, node_name, vip_id, vip_name};
use crate::world::trace::Trace;
use chinthe_core::HealthInput;

const INTERVAL: Duration = Duration::from_millis(100);
const DRAIN: OverrideValue = OverrideValue::State(AdminState::Drain);

/// Three nodes. The first one has the highest priority and holds the VIP.
fn cluster(common: &Common) -> World {
    let service = (common.backends > 0).then_some(2);
    let nodes = [102, 101, 100].map(|priority| Node {
        service,
        ..Node::plain(priority)
    });
    let mut world = World::new(1, &nodes, common, &[0; 3], Trace::silent());
    (0..3).for_each(|index| world.start(index));
    world.run_to(world.now + Duration::from_millis(8200));
    assert_eq!(converged(&world), Ok(vec![Some(0)]));
    assert_eq!(world.invariants.violations, []);
    world
}

/// Adds the VIP's address to a machine's kernel.
fn add_address(world: &mut World, machine: usize) {
    let local = world.local(machine);
    let mut random = world.random.clone();
    world.machines[machine]
        .kernel
        .set(0, Entry::Hidden, None, world.now);
    world.machines[machine]
        .kernel
        .lease(0, Entry::Address, local, world.now, &mut random);
}

/// Removes the VIP's address from a machine's kernel without a notification of its guard.
fn remove_address(world: &mut World, machine: usize) {
    world.machines[machine]
        .kernel
        .set(0, Entry::Address, None, world.now);
}

/// Passes an override to some nodes only.
fn apply_override(
    world: &mut World,
    machines: &[usize],
    target: &OverrideTarget,
    value: OverrideValue,
) {
    let stamp = OverrideStamp {
        milliseconds: world.wall_clock(0),
        writer: member(0),
    };
    let entry = Override::new(value, stamp);
    for machine in machines {
        world.send_input_now(
            *machine,
            Input::Override {
                target: target.clone(),
                entry: entry.clone(),
            },
        );
    }
}

fn node_target(index: usize) -> OverrideTarget {
    OverrideTarget::Node {
        node: node_name(index),
    }
}

/// Lets a machine's core order a new hold.
fn acquire(world: &mut World, index: usize) {
    let order = VipOrder::Hold {
        until: world.local(index),
        term: 9,
        opens_fence: false,
    };
    world.carry_out(index, Output::Order(vip_id(0), order));
}

#[track_caller]
fn assert_violation(world: &World, expected: &str) {
    let violations = &world.invariants.violations;
    assert!(
        violations.iter().any(|(_, text)| text.contains(expected)),
        "{expected:?} is not in {violations:?}"
    );
}

#[track_caller]
fn assert_not_converged(world: &World, expected: &str) {
    let result = converged(world);
    assert!(
        result.as_ref().is_err_and(|error| error.contains(expected)),
        "{result:?}"
    );
}

#[test]
fn two_holders_in_one_network_are_reported() {
    let mut world = cluster(&Common::plain(INTERVAL));
    add_address(&mut world, 1);
    world.check_invariants();
    assert_violation(&world, "n1 and n2 both answer, against P2");
}

#[test]
fn two_holders_after_a_loss_are_reported_only_if_they_stay() {
    let mut world = cluster(&Common::plain(INTERVAL));
    world.record_loss("probe");
    add_address(&mut world, 1);
    world.run_to(world.now + INTERVAL);
    assert_eq!(world.invariants.violations, []);
    world.run_to(world.now + INTERVAL);
    assert_violation(&world, "against P3");
}

#[test]
fn an_address_that_outlasts_the_fence_of_a_dead_daemon_is_reported() {
    let mut world = cluster(&Common {
        fenced: true,
        ..Common::plain(INTERVAL)
    });
    world.inject(&Fault::Kill {
        machine: 0,
        daemon: true,
        guard: true,
    });
    world.machines[0]
        .kernel
        .set(0, Entry::Fenced, None, world.now);
    world.run_to(world.now + INTERVAL * 5);
    assert_violation(&world, "n1 answers without a daemon");
}

#[test]
fn a_healthy_holder_that_yields_without_draining_is_reported() {
    let mut world = cluster(&Common::plain(INTERVAL));
    let from = VipState::Active;
    let to = VipState::Backup;
    let cause = Cause::Conflict;
    let transition = Transition {
        vip: vip_id(0),
        from,
        to,
        cause,
        at: world.local(0),
        priority: 100,
        term: 1,
        phases: None,
    };
    world.carry_out(0, Output::Transition(transition));
    assert_violation(&world, "n1 loses its connections");
}

#[test]
fn a_takeover_that_is_announced_and_does_not_happen_is_reported() {
    let mut world = cluster(&Common::plain(INTERVAL));
    let pin = OverrideValue::Holder(Some(member(1)));
    apply_override(
        &mut world,
        &[0],
        &OverrideTarget::Vip { vip: vip_name(0) },
        pin,
    );
    world.run_to(world.now + Duration::from_secs(1));
    let result = check_announced_takeovers(&world);
    assert!(result.is_err_and(|error| error.contains("announces a takeover by n2")));
}

#[test]
fn two_holders_in_a_split_network_are_reported_only_with_a_quorum() {
    for majority in [true, false] {
        let mut world = cluster(&Common {
            majority,
            fenced: true,
            ..Common::plain(INTERVAL)
        });
        world.network.partition(&[0, 1, 2, 0, 0], world.now);
        world.record_loss("probe");
        add_address(&mut world, 1);
        world.check_invariants();
        if majority {
            assert_violation(&world, "against P1");
        } else {
            assert_eq!(world.invariants.violations, []);
        }
    }
}

#[test]
fn an_active_vip_without_an_address_in_the_kernel_is_reported() {
    let mut world = cluster(&Common::plain(INTERVAL));
    remove_address(&mut world, 0);
    world.run_to(world.now + Duration::from_millis(50));
    assert_violation(
        &world,
        "n1 advertises a VIP as active, but its kernel does not answer",
    );
}

#[test]
fn too_many_outputs_and_past_deadlines_are_reported() {
    let mut world = cluster(&Common::plain(INTERVAL));
    world.invariants.check_outputs(world.now, 0, 1000);
    assert_violation(&world, "n1 has 1000 outputs");
    world.run_to(world.now + Duration::from_secs(2));
    world.invariants.report_busy_loop(world.now, 1);
    assert_violation(&world, "n2 repeatedly asks for a deadline in the past");
}

#[test]
fn a_cluster_without_a_holder_or_with_the_wrong_one_or_two_has_not_converged() {
    let mut world = cluster(&Common::plain(INTERVAL));
    remove_address(&mut world, 0);
    assert_not_converged(&world, "no machine holds vip1");
    add_address(&mut world, 1);
    assert_not_converged(&world, "n2 holds it instead of n1");
    add_address(&mut world, 0);
    assert_not_converged(&world, "the machines [0, 1] hold vip1");
}

#[test]
fn nodes_with_different_overrides_have_not_converged() {
    let mut world = cluster(&Common::plain(INTERVAL));
    apply_override(&mut world, &[1], &node_target(2), DRAIN);
    assert_not_converged(&world, "n1 and n2 have different overrides");
    apply_override(&mut world, &[0, 2], &node_target(2), DRAIN);
    assert_eq!(converged(&world), Ok(vec![Some(0)]));
}

#[test]
fn a_drained_node_that_acquires_or_holds_the_vip_is_reported() {
    let mut world = cluster(&Common::plain(INTERVAL));
    apply_override(&mut world, &[0, 1, 2], &node_target(0), DRAIN);
    world.run_to(world.now + Duration::from_secs(1));
    assert_eq!(converged(&world), Ok(vec![Some(1)]));
    remove_address(&mut world, 1);
    add_address(&mut world, 0);
    assert_not_converged(&world, "n1 holds it but is not eligible");
    acquire(&mut world, 0);
    assert_violation(&world, "n1 acquires a VIP although it is drained");
}

#[test]
fn a_vip_that_is_not_on_the_node_to_which_it_is_pinned_is_reported() {
    let mut world = cluster(&Common::plain(INTERVAL));
    let vip = OverrideTarget::Vip { vip: vip_name(0) };
    apply_override(
        &mut world,
        &[0, 1, 2],
        &vip,
        OverrideValue::Holder(Some(member(2))),
    );
    world.run_to(world.now + Duration::from_secs(1));
    assert_eq!(converged(&world), Ok(vec![Some(2)]));
    remove_address(&mut world, 2);
    add_address(&mut world, 0);
    assert_not_converged(&world, "n1 holds it instead of n3");
}

#[test]
fn a_holder_without_backends_and_a_missing_health_view_are_reported() {
    let common = Common {
        gossip: Some(INTERVAL),
        check_interval: Some(INTERVAL),
        backends: 2,
        ..Common::plain(INTERVAL)
    };
    let mut world = cluster(&common);
    world.machines[0].reaches.fill(false);
    assert_not_converged(&world, "n1 holds it instead of n2");
    world.run_to(world.now + Duration::from_secs(5));
    assert_eq!(converged(&world), Ok(vec![Some(1)]), "n1 has yielded");
    let verdicts = vec![Verdict::Up, Verdict::Up];
    world.send_input_now(
        2,
        Input::Health(HealthInput::HealthViews {
            member: member(0),
            service: SERVICE_ID,
            verdicts,
        }),
    );
    assert_not_converged(&world, "n3 lacks the verdict of n1 on backend 0");
}

#[test]
fn a_witness_that_acquires_the_vip_is_reported() {
    let mut world = cluster(&Common {
        majority: true,
        witness: Some(2),
        ..Common::plain(INTERVAL)
    });
    acquire(&mut world, 2);
    assert_violation(&world, "n3 acquires a VIP although it is a witness");
}

#[test]
fn shares_of_spread_vips_that_differ_by_two_are_reported() {
    let common = Common {
        placement: Placement::Spread,
        vips: 2,
        ..Common::plain(INTERVAL)
    };
    let nodes = [100; 3].map(Node::plain);
    let mut world = World::new(1, &nodes, &common, &[0; 3], Trace::silent());
    (0..3).for_each(|index| world.start(index));
    world.run_to(world.now + Duration::from_secs(8));
    let holders = converged(&world).expect("the VIPs are spread");
    assert_ne!(holders[0], holders[1]);
    let result = check_shares(&world, &[Some(1), Some(1)]);
    assert!(result.is_err_and(|error| error.contains("n2 holds more than its share")));
}

#[test]
fn the_address_that_a_dead_node_leaves_behind_is_no_violation() {
    let mut world = cluster(&Common::plain(INTERVAL));
    let kill = Fault::Kill {
        machine: 0,
        daemon: true,
        guard: true,
    };
    world.inject_for(&kill, Duration::from_secs(6));
    assert_eq!(world.invariants.violations, []);
    assert_eq!(converged(&world), Ok(vec![Some(1)]));
}
