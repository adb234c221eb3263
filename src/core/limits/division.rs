//! The fair division of one backend's connection limit among the nodes.

use crate::model::BackendLoad;

/// One node's demand in the division of a backend's connection limit among the nodes.
#[derive(Debug, Clone, Copy)]
pub(super) struct NodeDemand {
    pub(super) load: BackendLoad,
    /// The node gets new clients. So it also gets a part of the limit that no present client needs.
    pub(super) serves: bool,
    /// The node's waiting clients have arrived before those of the other nodes.
    pub(super) has_oldest_clients: bool,
}

/// Divides a backend's connection `limit` among the nodes. Returns, in the order of `parties`, the
/// number of connections up to which each node should admit clients. Of nodes that are otherwise
/// equal, the earlier one gets more.
///
/// The demands are met in a max-min fair way, as far as the open connections leave room. A node
/// with more than its fair part gets less than it has open, so its next free places go to the
/// others.
pub(super) fn divide_limit(limit: u32, parties: &[NodeDemand]) -> Vec<u32> {
    // One queue serves its oldest clients first. A former holder with a pool of connections would
    // otherwise be above its fair part, and its waiting clients would time out.
    let oldest = parties.iter().map(|one| {
        if one.has_oldest_clients {
            (0, one.load.open_and_waiting())
        } else {
            (0, 0)
        }
    });
    let first = water_fill(limit, &oldest.collect::<Vec<_>>());
    let demands = parties.iter().map(|one| one.load.open_and_waiting());
    let demands: Vec<_> = first.into_iter().zip(demands).collect();
    let fair = water_fill(limit, &demands);
    let open = parties.iter().map(|one| one.load.open);
    let ranges: Vec<_> = open.zip(fair.iter().copied()).collect();
    let used = water_fill(limit, &ranges);
    let unused = used.iter().fold(limit, |rest, n| rest.saturating_sub(*n));
    let takes_unused = |one: &NodeDemand| (0, if one.serves { unused } else { 0 });
    let takers: Vec<_> = parties.iter().map(takes_unused).collect();
    let extra = water_fill(unused, &takers);
    let share = |at: usize| used[at].min(fair[at]) + extra[at];
    (0..parties.len()).map(share).collect()
}

/// Distributes `total` by water-filling, and returns one number for each `(start, end)` range. Each
/// number begins at the start of its range. The lowest ones rise towards the ends of their ranges,
/// until the sum is `total`.
fn water_fill(total: u32, ranges: &[(u32, u32)]) -> Vec<u32> {
    let at_level = |level: u32| {
        let clamp = move |(start, end): &(u32, u32)| level.min(*end).max(*start);
        ranges.iter().map(clamp)
    };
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
    for (number, (_, end)) in numbers.iter_mut().zip(ranges) {
        if rest > 0 && *number == level && level < *end {
            *number += 1;
            rest -= 1;
        }
    }
    numbers
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each node is given by its open connections, its waiting clients, and whether it serves.
    fn shares<const N: usize>(limit: u32, nodes: [(u32, u32, bool); N]) -> Vec<u32> {
        let party = |(open, waiting, serves)| NodeDemand {
            load: BackendLoad { open, waiting },
            serves,
            has_oldest_clients: false,
        };
        divide_limit(limit, &nodes.map(party))
    }

    #[test]
    fn room_that_no_client_needs_belongs_to_the_serving_nodes() {
        assert_eq!(shares(30, [(0, 0, true), (12, 0, false)]), [18, 12]);
        assert_eq!(shares(31, [(0, 0, true); 3]), [11, 10, 10]);
        assert_eq!(shares(30, [(20, 4, true), (0, 0, true)]), [27, 3]);
    }

    #[test]
    fn a_node_with_more_than_its_fair_part_gives_its_free_places_to_the_others() {
        let others = (0, 50, true);
        assert_eq!(shares(30, [(30, 50, true), others, others]), [10, 0, 0]);
        assert_eq!(shares(30, [(25, 50, true), others, others]), [10, 3, 2]);
        assert_eq!(shares(30, [(27, 50, true), (0, 3, false)]), [27, 3]);
    }

    #[test]
    fn the_largest_numbers_that_a_peer_can_send_cause_no_overflow() {
        let most = (u32::MAX, u32::MAX, true);
        assert_eq!(shares(u32::MAX, [most]), [u32::MAX]);
        assert_eq!(shares(1, [(0, 1, true), most, most]), [0, 0, 0]);
    }
}
