//! Nodes between which a firewall drops all messages. Only their ARP packets pass, so they can't
//! elect a holder.

use std::time::Duration;

use crate::machine::{Common, Node};
use crate::trace::Trace;
use crate::world::World;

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
