//! The data with which the guard process passes the packets of a VIP to other nodes: the ring of
//! nodes that have connections, and each node's share of new ones.

use serde::{Deserialize, Serialize};

use chinthe_model::Mac;

/// With `active = "all"`, the holder hashes new connections into this many buckets, each of which
/// belongs to a node. The number is prime, and gives each of 64 nodes seven or eight.
const BUCKETS: usize = 509;

/// This node's place in the ring: the chain of the nodes that have connections of a VIP, in which
/// each passes unknown packets to the next. The default is for a node that is alone, or not in the
/// ring.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ring {
    /// The node that gets the packets of connections that this one doesn't have.
    pub next: Option<Mac>,
    /// The number of nodes in the ring, and so of hops in a full circle: 2 to
    /// [`MAX_STEPS`](Self::MAX_STEPS).
    pub steps: u8,
    /// The chain of nodes that have connections of the VIP may lack a node. So a packet of an
    /// unknown connection causes no TCP reset: the node that has the connection may not have seen
    /// the packet.
    pub is_in_doubt: bool,
    /// With `active = "all"`: this node gets new clients without holding the VIP.
    #[serde(default)]
    pub shares_new_clients: bool,
}

impl Ring {
    /// The most nodes in a ring, which is the size of the largest supported cluster.
    pub const MAX_STEPS: u8 = 64;
}

/// How the holder spreads a VIP's new connections over the nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ConnectionShares {
    /// With `active = "all"`: the nodes that get equal shares of the new connections, sorted. Empty
    /// if a router spreads the connections instead.
    pub nodes: Vec<Mac>,
    /// The number of nodes in the chain that passes the VIP's packets on, as in [`Ring::steps`].
    pub steps: u8,
    /// The hash that selects a node uses the client's address without its port:
    /// `spread_by = "source"`.
    pub is_by_source: bool,
}

impl ConnectionShares {
    /// Assigns each hash bucket to a node; empty without nodes. The shares differ by one bucket at
    /// most, and when a node comes or goes, few buckets of the others move (Eisenbud and others:
    /// Maglev, NSDI 2016, section 3.4).
    pub fn assign_hash_buckets(&self) -> Vec<Mac> {
        let mut buckets = vec![None; BUCKETS];
        // Each node walks through all buckets in an order of its own, and takes the next free one
        // in its turn.
        let mut walks: Vec<_> = self
            .nodes
            .iter()
            .map(|mac| (*mac, bucket_preference_order(*mac)))
            .collect();
        for turn in (0..walks.len()).cycle().take(BUCKETS) {
            let (mac, walk) = &mut walks[turn];
            if let Some(free) = walk.find(|bucket| buckets[*bucket].is_none()) {
                buckets[free] = Some(*mac);
            }
        }
        buckets.into_iter().flatten().collect()
    }
}

/// The order in which a node picks hash buckets in Maglev hashing: a permutation of all buckets
/// that depends only on the node's MAC address.
fn bucket_preference_order(Mac(mac): Mac) -> impl Iterator<Item = usize> {
    let mix = |hash: u64, byte: &u8| {
        (hash ^ u64::from(*byte))
            .wrapping_mul(0x9e37_79b9_7f4a_7c15)
            .rotate_left(29)
    };
    let hash = mac.iter().fold(0, mix);
    let first = hash as u32 as usize % BUCKETS;
    let step = (hash >> 32) as usize % (BUCKETS - 1) + 1;
    (0..BUCKETS).map(move |number| (first + number * step) % BUCKETS)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn buckets(nodes: u8) -> Vec<Mac> {
        ConnectionShares {
            nodes: (0..nodes).map(|n| Mac([2, 0, 0, 0, 0, n])).collect(),
            ..ConnectionShares::default()
        }
        .assign_hash_buckets()
    }

    #[test]
    fn the_shares_of_any_number_of_nodes_differ_by_one_bucket_at_most() {
        assert!(buckets(0).is_empty());
        for nodes in 1..=Ring::MAX_STEPS {
            let all = buckets(nodes);
            let least = BUCKETS / usize::from(nodes);
            assert_eq!(all.len(), BUCKETS);
            for node in 0..nodes {
                let share = all.iter().filter(|mac| mac.0[5] == node).count();
                assert!(
                    (least..=least + 1).contains(&share),
                    "{share} for one of {nodes}"
                );
            }
        }
    }

    #[test]
    fn a_new_node_moves_few_buckets_between_the_others() {
        for nodes in 1..Ring::MAX_STEPS {
            let both = buckets(nodes).into_iter().zip(buckets(nodes + 1));
            let moved = both
                .filter(|(before, after)| before != after && after.0[5] != nodes)
                .count();
            assert!(moved < BUCKETS / 8, "{moved} buckets with {nodes} nodes");
        }
    }
}
