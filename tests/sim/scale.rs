//! Clusters of up to 64 nodes: what a takeover costs, and how a cluster starts.
//!
//! `cargo sim scale -- --nocapture` prints the table of tests/README.md.

use std::time::Duration;

use crate::converged::converged;
use crate::faults::Fault;
use crate::machine::{Common, Node};
use crate::takeover::{STEP, cluster_with};
use crate::trace::Trace;
use crate::world::{Traffic, World};

const SECOND: Duration = Duration::from_secs(1);

/// Switches the best nodes off. Returns the time until the next one answers for all VIPs.
fn power_off(world: &mut World, nodes: usize) -> Duration {
    (0..nodes).for_each(|machine| world.inject(&Fault::PowerOff(machine)));
    let begin = world.now;
    while !(0..world.common.vips).all(|vip| world.machines[nodes].answers(vip)) {
        assert!(world.now < begin + SECOND * 5, "the best candidate has not taken over");
        world.run_to(world.now + STEP);
    }
    world.now.since(begin)
}

/// What the nodes send in the three seconds from the beginning of `work`.
fn traffic(world: &mut World, work: impl FnOnce(&mut World)) -> Traffic {
    let end = world.now + SECOND * 3;
    world.traffic = Traffic::default();
    work(world);
    world.run_to(end);
    world.traffic
}

#[test]
fn a_takeover_costs_the_same_with_64_nodes_as_with_2() {
    println!(
        "| nodes | quorum | messages per node and second at rest | more per node for a takeover | broadcasts | interruption |"
    );
    for (nodes, majority) in
        [2, 4, 8, 16, 32, 64].map(|nodes| (nodes, false)).into_iter().chain([(4, true), (64, true)])
    {
        let mut world = cluster_with(nodes, 1, &Common::defaults(majority));
        world.run_to(world.now + SECOND * 2);
        let (begin, mut outage) = (world.now, Duration::ZERO);
        let takeover = traffic(&mut world, |world| outage = power_off(world, 1));
        // A dead member counts for a while when the nodes choose their interval.
        world.run_to(world.now + SECOND);
        let at_rest = traffic(&mut world, |_| ());
        let more = takeover.messages.saturating_sub(at_rest.messages) / (nodes - 1);
        let (quorum, rate) = (if majority { "majority" } else { "none" }, at_rest.messages / (nodes - 1) / 3);
        println!(
            "| {nodes} | {quorum} | {rate} | {more} | {} | {} ms |",
            takeover.broadcasts,
            outage.as_millis()
        );
        assert_eq!(world.invariants.transitions_since(begin), 1);
        assert!(takeover.broadcasts <= if majority { 20 } else { 8 });
        assert!(outage <= Duration::from_millis(if majority { 2350 } else { 180 }));
        assert_eq!(world.invariants.violations, []);
    }
}

#[test]
#[ignore = "it takes a minute: tests/run --long"]
fn of_64_nodes_the_best_one_left_takes_100_vips_also_if_ten_candidates_die_with_the_holder() {
    let mut world = cluster_with(64, 1, &Common { vips: 100, ..Common::defaults(false) });
    let begin = world.now;
    let outage = power_off(&mut world, 11);
    println!("the takeover has lasted {outage:?}");
    world.run_to(world.now + SECOND);
    assert_eq!(world.invariants.transitions_since(begin), 100);
    assert!(outage <= SECOND, "{outage:?}");
    assert_eq!(converged(&world), Ok(vec![Some(11); 100]));
    assert_eq!(world.invariants.violations, []);
}

#[test]
fn only_the_best_candidate_probes_a_late_holder() {
    let mut world = cluster_with(32, 1, &Common::defaults(false));
    let at_rest = traffic(&mut world, |_| ());
    let late = traffic(&mut world, |world| {
        world.inject_for(&Fault::Stop { machine: 0, daemon: true, guard: true }, SECOND * 3 / 2);
        world.inject(&Fault::Continue(0));
    });
    assert!(late.messages <= at_rest.messages * 11 / 10, "{late:?}, {at_rest:?}");
    assert!(late.broadcasts <= 5, "{late:?}");
}

#[test]
fn a_cluster_whose_best_node_starts_last_moves_the_vip_once() {
    for (nodes, pause) in [(32, 10), (32, 100), (8, 600)] {
        let settings: Vec<Node> = (0..nodes).map(|index| Node::plain(100 + index as u8)).collect();
        let common = Common { one_seed: true, ..Common::defaults(false) };
        let mut world = World::new(1, &settings, &common, &vec![0; nodes], Trace::silent());
        for machine in 0..nodes {
            world.inject_for(&Fault::Start(machine), Duration::from_millis(pause));
        }
        world.run_to(world.now + SECOND * 3);
        assert_eq!(converged(&world), Ok(vec![Some(nodes - 1)]));
        let term = world.daemon_mut(0).core.vips()[0].term();
        assert!(term <= 2, "{nodes} nodes, {pause} ms apart: {term} terms");
    }
}
