//! The numbers of connections that the nodes send each other, so that each status can show those of
//! the cluster.

use std::collections::BTreeMap;

use std::time::Duration;

use crate::cluster::gossip_keys::{encode_numbered_values, parse_numbered_values};
use chinthe_core::{Time, VipId};
use chinthe_proxy::Counters;

const KEY: &str = "work/";
const SLOTS: usize = 16;
/// How many connection counts share one gossip value. An entry has about 30 bytes, and 50 at most.
/// All slots together have room for some 3,000 services and backends with connections.
const ENTRIES_PER_SLOT: usize = 190;
/// How often a node publishes its connection counts. They change all the time, so publishing each
/// change would flood gossip.
const INTERVAL: Duration = Duration::from_millis(900);

/// A node's connection counts by the id of a service or backend, as (open now, total since the
/// start). The id of a VIP stands for the connections at its `local_ports`.
pub(crate) type ConnectionCounts = BTreeMap<u64, (u64, u64)>;

/// This node's connection counts, as gossip keys and values.
#[derive(Debug, Default)]
pub(crate) struct OwnConnectionCounts {
    values: Vec<(String, String)>,
    due_at: Time,
}

impl OwnConnectionCounts {
    /// This node's connection counts as gossip keys and values, recomputed once per `INTERVAL`. The
    /// counts are spread over a fixed number of keys. Unused keys get an empty value, and counts
    /// that don't fit are left out.
    pub(crate) fn gossip_values(
        &mut self,
        counters: &Counters,
        local_connections: &BTreeMap<VipId, u64>,
        now: Time,
    ) -> Vec<(String, String)> {
        if now >= self.due_at {
            self.due_at = now + INTERVAL;
            let services = counters
                .services
                .iter()
                .map(|(id, counted)| (id.0, counted.active, counted.connections));
            let backends = counters
                .backends
                .iter()
                .map(|(id, counted)| (id.0, counted.active, counted.connections));
            let local = local_connections.iter().map(|(id, open)| (id.0, *open, 0));
            let mut entries = local
                .chain(services)
                .chain(backends)
                .filter(|(_, open, total)| open + total > 0)
                .collect::<Vec<_>>();
            // `drain --wait` needs the open connections, and only people read the totals.
            if entries.len() > SLOTS * ENTRIES_PER_SLOT {
                entries.sort_by_key(|(_, open, _)| *open == 0);
            }
            self.values =
                encode_numbered_values(KEY, SLOTS, entries.chunks(ENTRIES_PER_SLOT)).collect();
        }
        self.values.clone()
    }
}

/// Parses the connection counts that another node has published, from its gossip values.
pub(crate) fn parse_connection_counts(values: &BTreeMap<String, String>) -> ConnectionCounts {
    let entries = parse_numbered_values::<Vec<(u64, u64, u64)>>(values, KEY).flatten();
    entries
        .map(|(id, open, total)| (id, (open, total)))
        .collect()
}

/// Adds up the connection counts of several nodes, for each service, backend and VIP.
pub(crate) fn sum_connection_counts<'a>(
    nodes: impl Iterator<Item = &'a ConnectionCounts>,
) -> ConnectionCounts {
    let mut sums = ConnectionCounts::new();
    for (id, (open, total)) in nodes.flatten() {
        let sum = sums.entry(*id).or_default();
        *sum = (sum.0.saturating_add(*open), sum.1.saturating_add(*total));
    }
    sums
}

#[cfg(test)]
mod tests {
    use super::*;
    use chinthe_core::BackendId;
    use chinthe_peers::gossip::MAX_VALUE_LENGTH;

    #[test]
    fn the_totals_of_idle_backends_displace_no_open_connection() {
        let mut counters = Counters::default();
        for id in 0..5000 {
            let counted = counters.backends.entry(BackendId(id)).or_default();
            counted.connections = 7;
            counted.active = u64::from(id == 4999);
        }
        let values =
            OwnConnectionCounts::default().gossip_values(&counters, &BTreeMap::new(), Time::ZERO);
        let parsed = parse_connection_counts(&values.into_iter().collect());
        assert_eq!([parsed[&0], parsed[&4999]], [(0, 7), (1, 7)]);
    }

    #[test]
    fn the_connections_of_many_backends_fit_into_gossip_and_change_once_a_second() {
        let mut counters = Counters::default();
        let mut own = OwnConnectionCounts::default();
        for id in 0..300 {
            counters
                .backends
                .entry(BackendId(u64::MAX - id))
                .or_default()
                .active = 1000 + id;
        }
        let values: BTreeMap<_, _> = own
            .gossip_values(&counters, &BTreeMap::new(), Time::ZERO)
            .into_iter()
            .collect();
        assert!(values.values().all(|value| value.len() <= MAX_VALUE_LENGTH));
        assert_eq!(
            (
                parse_connection_counts(&values).len(),
                parse_connection_counts(&values)[&u64::MAX]
            ),
            (300, (1000, 0))
        );
        let mut count = |now| {
            parse_connection_counts(
                &own.gossip_values(&Counters::default(), &BTreeMap::new(), now)
                    .into_iter()
                    .collect(),
            )
            .len()
        };
        assert_eq!(
            [Time::ZERO, Time::ZERO + INTERVAL].map(&mut count),
            [300, 0]
        );
    }
}
