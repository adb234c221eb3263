//! Firewalls that drop the messages between nodes: all of them, or those to one node's cluster port.

use std::time::Duration;

use crate::takeover::cluster_with;
use crate::world::World;
use crate::world::machine::{Common, Node};
use crate::world::trace::Trace;

#[test]
fn of_nodes_that_start_together_behind_a_firewall_only_one_holds_the_vip() {
    for seed in 0..200 {
        let common = Common {
            fenced: true,
            ..Common::plain(Duration::from_millis(100))
        };
        let nodes: Vec<Node> = (0..2 + seed as usize % 2)
            .map(|_| Node::plain(100))
            .collect();
        let mut world = World::new(
            seed,
            &nodes,
            &common,
            &vec![0; nodes.len()],
            Trace::silent(),
        );
        world.network.drops_messages = true;
        for index in 0..nodes.len() {
            let delay = world.random.up_to(Duration::from_millis(4));
            world.run_to(world.now + delay);
            world.start(index);
        }
        world.run_to(world.now + Duration::from_secs(4));
        assert_eq!(world.invariants.violations, [], "seed {seed}");
        let holders = world
            .machines
            .iter()
            .filter(|machine| machine.answers(0))
            .count();
        assert_eq!(holders, 1, "seed {seed}");
    }
}

#[test]
fn a_node_that_receives_only_beacons_gets_no_vip_that_needs_votes() {
    for nodes in [3, 4, 5] {
        for seed in 0..10 {
            let mut world = cluster_with(nodes, seed, &Common::defaults(true));
            world.network.closed_port = Some(0);
            world.run_to(world.now + Duration::from_secs(3));
            // The first node has the highest priority, so its failback becomes due in this time.
            for _ in 0..6000 {
                world.run_to(world.now + Duration::from_millis(20));
                assert!(
                    world.machines[1].answers(0),
                    "{nodes} nodes, seed {seed}, at {:?}",
                    world.now
                );
            }
            world.network.closed_port = None;
            world.run_to(world.now + Duration::from_secs(5));
            assert!(world.machines[0].answers(0), "{nodes} nodes, seed {seed}");
            assert_eq!(world.invariants.violations, []);
        }
    }
}
