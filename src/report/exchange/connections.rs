//! The numbers of connections that the nodes send each other, so that each status can show those of
//! the cluster.

use std::collections::{BTreeMap, BTreeSet};

use std::time::Duration;

use crate::observe::{ConnectionCounts, address_count_id};
use chinthe_cluster::publish::Directory;
use chinthe_cluster::publish::keys;
use chinthe_config::{Config, Service};
use chinthe_core::{ClusterObservation, Member, MemberState, Time, VipId};
use chinthe_proxy::Counters;

/// How many connection counts share one gossip value. An entry has about 30 bytes, and 50 at most.
/// All slots together have room for some 3,000 services and backends with connections.
const ENTRIES_PER_SLOT: usize = 190;
/// How often a node publishes its connection counts. They change all the time, so publishing each
/// change would flood gossip.
const INTERVAL: Duration = Duration::from_millis(900);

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
        services: &[Service],
        local_connections: &BTreeMap<VipId, u64>,
        now: Time,
    ) -> Vec<(String, String)> {
        if now >= self.due_at {
            self.due_at = now + INTERVAL;
            let configured = services.iter().flat_map(|service| &service.backends);
            let named: BTreeSet<_> = configured
                .filter(|one| one.address.known().is_none())
                .map(|one| one.id)
                .collect();
            let addresses = counters
                .addresses
                .iter()
                .filter(|(id, _)| named.contains(&id.backend));
            let addresses =
                addresses.map(|(id, counted)| (address_count_id(*id), counted.open, counted.begun));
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
                .chain(addresses)
                .filter(|(_, open, total)| open + total > 0)
                .collect::<Vec<_>>();
            // `drain --wait` needs the open connections, and only people read the totals.
            if entries.len() > keys::CONNECTIONS.count() * ENTRIES_PER_SLOT {
                entries.sort_by_key(|(_, open, _)| *open == 0);
            }
            self.values =
                keys::CONNECTIONS.write(entries.chunks(ENTRIES_PER_SLOT).map(<[_]>::to_vec));
        }
        self.values.clone()
    }
}

/// The connection counts of each other member that runs or is stopping, by its name.
pub fn of_running_members<'a>(
    gossip: &Directory,
    cluster: &'a ClusterObservation,
) -> BTreeMap<&'a str, ConnectionCounts> {
    let members = cluster
        .members
        .iter()
        .filter(|one| one.may_have_connections);
    let published = members.filter_map(|member| {
        let entry = gossip.members.get(member.name())?;
        Some((member.name(), parse_connection_counts(&entry.values)))
    });
    published.collect()
}

/// The last counts of a `member` that has died as text, such as `db 9, web 3`. `None` if it runs or
/// has stopped in an orderly way.
pub fn of_dead_member(
    member: &Member,
    gossip: &Directory,
    config: &Config,
    now: Time,
) -> Option<String> {
    if matches!(member.state(now), MemberState::Alive | MemberState::Left) {
        return None;
    }
    let counts = parse_connection_counts(&gossip.members.get(member.name())?.values);
    let open = config.services.iter().filter_map(|service| {
        let (open, _) = counts.get(&service.id.0).filter(|(open, _)| *open > 0)?;
        Some(format!("{} {open}", service.name))
    });
    let text = open.collect::<Vec<_>>().join(", ");
    Some(if text.is_empty() { "none".into() } else { text })
}

/// Parses the connection counts that another node has published, from its gossip values.
pub(crate) fn parse_connection_counts(values: &BTreeMap<String, String>) -> ConnectionCounts {
    let entries = keys::CONNECTIONS.read(values).into_iter().flatten();
    entries
        .map(|(id, open, total)| (id, (open, total)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use chinthe_cluster::publish::MAX_VALUE_LENGTH;
    use chinthe_core::BackendId;

    #[test]
    fn the_totals_of_idle_backends_displace_no_open_connection() {
        let mut counters = Counters::default();
        for id in 0..5000 {
            let counted = counters.backends.entry(BackendId(id)).or_default();
            counted.connections = 7;
            counted.active = u64::from(id == 4999);
        }
        let values = OwnConnectionCounts::default().gossip_values(
            &counters,
            &[],
            &BTreeMap::new(),
            Time::ZERO,
        );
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
            .gossip_values(&counters, &[], &BTreeMap::new(), Time::ZERO)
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
                &own.gossip_values(&Counters::default(), &[], &BTreeMap::new(), now)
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
