//! The division of one backend's connection limit among the nodes.

use std::time::Duration;

use crate::model::BackendLoad;

/// A client goes before one of another node if it has waited longer by more than this, and by a
/// third. A place is unused while it moves to another node, so exact order would waste much of the
/// limit, and a long queue would grow further.
const CLEARLY_LONGER: Duration = Duration::from_millis(200);

/// One node's demand in the division of a backend's connection limit among the nodes.
#[derive(Debug, Clone, Copy)]
pub(super) struct NodeDemand {
    pub(super) load: BackendLoad,
    /// The node gets new clients. So it also gets a part of the limit that no present client needs.
    pub(super) serves: bool,
}

/// Whether the first waiting client of `one` node goes before that of the `other`, or before its
/// next client if none waits there.
pub(super) fn has_waited_longer(one: BackendLoad, other: BackendLoad) -> bool {
    let margin = CLEARLY_LONGER.max(other.longest_wait / 3);
    one.waiting > 0 && one.longest_wait > other.longest_wait.saturating_add(margin)
}

/// The number of connections that the node at the position `own` needs: its open ones, places for
/// its clients at the head of the cluster's queue, and a part of the room that no client needs. Of
/// nodes that are otherwise equal, the earlier one gets more.
///
/// Open connections give a node neither more nor fewer of the free places.
pub(super) fn needed_places(limit: u32, nodes: &[NodeDemand], own: usize) -> u32 {
    let subtract = |rest: u32, count: u32| rest.saturating_sub(count);
    let free = nodes.iter().map(|one| one.load.open).fold(limit, subtract);
    let waiting: Vec<_> = nodes.iter().map(|one| one.load.waiting).collect();
    let unused = waiting.iter().copied().fold(free, subtract);
    let takes_unused = |one: &NodeDemand| if one.serves { unused } else { 0 };
    let takers: Vec<_> = nodes.iter().map(takes_unused).collect();
    let others = nodes.iter().enumerate().filter(|(at, _)| *at != own);
    let longest_elsewhere = others.map(|(_, one)| one.load.longest_wait).max();
    let load = nodes[own].load;
    let at_head = count_clients_at_head(load, longest_elsewhere.unwrap_or_default());
    let for_clients = water_fill(free, &waiting)[own].max(at_head);
    let for_next_clients = water_fill(unused, &takers)[own];
    let parts = [for_clients, for_next_clients].into_iter();
    parts.fold(load.open, u32::saturating_add).min(limit)
}

/// How many of a node's clients have waited longer than those of all other nodes, if they have
/// arrived at a steady rate. The first one always counts, so that its place is reserved in time.
fn count_clients_at_head(load: BackendLoad, longest_elsewhere: Duration) -> u32 {
    let advantage = load.longest_wait.saturating_sub(longest_elsewhere);
    let count = (u128::from(load.waiting) * advantage.as_millis())
        .checked_div(load.longest_wait.as_millis());
    (count.unwrap_or(0) as u32).max(1).min(load.waiting)
}

/// Divides `total` into equal parts, of which none exceeds its number in `most` (water-filling).
fn water_fill(total: u32, most: &[u32]) -> Vec<u32> {
    let at_level = |level: u32| most.iter().map(move |most| level.min(*most));
    let sum = |level| at_level(level).map(u64::from).sum::<u64>();
    let mut level = 0;
    for bit in (0..=total.checked_ilog2().unwrap_or(0)).rev() {
        let higher = level | 1 << bit;
        if sum(higher) <= total.into() {
            level = higher;
        }
    }
    let mut rest = u64::from(total).saturating_sub(sum(level));
    let mut numbers: Vec<u32> = at_level(level).collect();
    for (number, most) in numbers.iter_mut().zip(most) {
        if rest > 0 && level < *most {
            *number += 1;
            rest -= 1;
        }
    }
    numbers
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each node is given by its open connections, its waiting clients, their longest wait in
    /// milliseconds, and whether it serves.
    fn needs<const N: usize>(limit: u32, nodes: [(u32, u32, u64, bool); N]) -> [u32; N] {
        let nodes = nodes.map(|(open, waiting, wait, serves)| NodeDemand {
            load: BackendLoad {
                open,
                waiting,
                longest_wait: Duration::from_millis(wait),
            },
            serves,
        });
        std::array::from_fn(|own| needed_places(limit, &nodes, own))
    }

    #[test]
    fn room_that_no_client_needs_belongs_to_the_serving_nodes() {
        assert_eq!(needs(30, [(0, 0, 0, true), (12, 0, 0, false)]), [18, 12]);
        assert_eq!(needs(31, [(0, 0, 0, true); 3]), [11, 10, 10]);
        assert_eq!(needs(30, [(20, 4, 10, true), (0, 0, 0, true)]), [27, 3]);
    }

    #[test]
    fn a_pool_costs_the_other_clients_of_its_node_no_place() {
        assert_eq!(needs(20, [(16, 5, 90, true), (0, 5, 90, true)]), [18, 2]);
    }

    #[test]
    fn a_node_needs_places_for_the_clients_that_have_waited_longest() {
        assert_eq!(
            needs(30, [(20, 8, 500, true), (10, 8, 2000, true)]),
            [21, 16]
        );
    }

    #[test]
    fn the_largest_numbers_that_a_peer_can_send_cause_no_overflow() {
        let most = (u32::MAX, u32::MAX, u64::MAX, true);
        assert_eq!(needs(u32::MAX, [most]), [u32::MAX]);
        assert_eq!(needs(1, [(0, 1, 0, true), most, most]), [1, 1, 1]);
    }
}
