//! Detects the faults that only the proxy's counters show: backends that are full or don't reply,
//! and a lack of source ports, file descriptors or memory.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::incidents::RECENT;
use chinthe_config::Config;
use chinthe_core::{BackendId, EndpointId, Observation, Time, VipId};
use chinthe_proxy::{ConnectFailure, Counters, UnansweredStreak};

/// The longest time for which a closed TCP connection keeps its source port, in the state
/// `TIME_WAIT`.
const TIME_WAIT: Duration = Duration::from_secs(66);

/// Compares successive readings of the proxy's counters, to detect backends that are full or don't
/// reply, and a lack of source ports, file descriptors or memory.
#[derive(Debug, Default)]
pub struct TrafficWatch {
    /// When an address of each backend was last seen at its connection limit. Old entries are
    /// removed.
    pub(crate) full_backends: BTreeMap<BackendId, Time>,
    /// The backend addresses that are at their connection limit now. Each has its backend's numbers
    /// of total and open connections, and the time since which these are unchanged.
    occupied: BTreeMap<EndpointId, ((u64, u64), Time)>,
    /// When the proxy last lacked file descriptors or memory.
    pub(crate) shortage_at: Option<Time>,
    shortages: u64,
    /// For each backend address, the latest connections in a row to which it has not replied.
    silences: BTreeMap<EndpointId, UnansweredConnections>,
    /// For each backend to which a connect has ever failed for lack of a free source port: the
    /// number of such failures, and the time of the last one.
    port_shortages: BTreeMap<BackendId, (u64, Time)>,
    /// The VIPs whose clients this node served at the last update.
    served: BTreeSet<VipId>,
}

impl TrafficWatch {
    /// Compares `counters` with the previous reading.
    pub fn update(&mut self, counters: &Counters, now: Time) {
        if std::mem::replace(&mut self.shortages, counters.shortages) != counters.shortages {
            self.shortage_at = Some(now);
        }
        self.full_backends
            .retain(|_, at| now.since(*at) < 2 * RECENT);
        self.silences
            .retain(|endpoint, _| counters.unanswered_streaks.contains_key(endpoint));
        for (endpoint, streak) in &counters.unanswered_streaks {
            self.silences
                .entry(*endpoint)
                .or_default()
                .update(*streak, now);
        }
        self.port_shortages
            .retain(|id, _| counters.backends.contains_key(id));
        for (id, counted) in &counters.backends {
            let count = counted.connect_failures[ConnectFailure::NoPort as usize];
            let before = self.port_shortages.get(id).map_or(0, |(count, _)| *count);
            if count > before {
                self.port_shortages.insert(*id, (count, now));
            } else if count < before {
                // The backend has got new counters.
                self.port_shortages.remove(id);
            }
        }
        let occupied_before = std::mem::take(&mut self.occupied);
        for endpoint in &counters.full_endpoints {
            let Some(counted) = counters.backends.get(&endpoint.backend) else {
                continue;
            };
            self.full_backends.insert(endpoint.backend, now);
            let numbers = (counted.connections, counted.active);
            let before = occupied_before.get(endpoint).copied();
            let unchanged = before.filter(|(earlier, _)| *earlier == numbers);
            self.occupied
                .insert(*endpoint, unchanged.unwrap_or((numbers, now)));
        }
    }

    /// Resets the count of unanswered connections where no later reply could reset it. That applies
    /// to backend addresses that get no clients or needn't reply, and to all addresses when this
    /// node has stopped serving a VIP.
    pub fn reset_stale_unanswered_counts(&mut self, core: &Observation, config: &Config) {
        let served = core.vips.iter().filter(|vip| vip.gets_clients);
        let before = std::mem::replace(&mut self.served, served.map(|vip| vip.id).collect());
        let has_lost_vip = !before.is_subset(&self.served);
        let counting = self
            .silences
            .iter()
            .filter(|(_, silence)| silence.period.is_some());
        let backends: BTreeSet<_> = counting.map(|(endpoint, _)| endpoint.backend).collect();
        let mut in_use = BTreeSet::new();
        for service in config.services.iter().filter(|service| service.replies) {
            if service
                .backends
                .iter()
                .any(|backend| backends.contains(&backend.id))
            {
                let observed = core.service(service.id).into_iter();
                in_use.extend(observed.flat_map(|service| service.pool.endpoints_in_use()));
            }
        }
        for (endpoint, silence) in &mut self.silences {
            if has_lost_vip || !in_use.contains(endpoint) {
                silence.period = None;
            }
        }
    }

    /// Whether a backend's address is at its connection limit, and has been without a break since
    /// `time`.
    pub(crate) fn is_at_connection_limit_since(&self, endpoint: EndpointId, time: Time) -> bool {
        self.occupied
            .get(&endpoint)
            .is_some_and(|(_, since)| *since <= time)
    }

    /// Whether a connect to the backend has failed for lack of a free source port within `RECENT`.
    pub(crate) fn lacks_source_ports(&self, backend: BackendId, now: Time) -> bool {
        self.port_shortages
            .get(&backend)
            .is_some_and(|(_, at)| now.since(*at) < RECENT)
    }

    /// Whether the source ports for some backend may still be used up: the last shortage is so
    /// recent that closed connections can still block ports in `TIME_WAIT`.
    pub(crate) fn may_lack_source_ports(&self, now: Time) -> bool {
        let mut shortages = self.port_shortages.values();
        shortages.any(|(_, at)| now.since(*at) < TIME_WAIT + RECENT)
    }

    pub(crate) fn is_endpoint_unresponsive(&self, endpoint: EndpointId) -> bool {
        let period = self
            .silences
            .get(&endpoint)
            .and_then(|silence| silence.period);
        period.is_some_and(|period| {
            period.connections >= UnansweredStreak::SILENT_CONNECTIONS
                && period.last.since(period.first) >= UnansweredStreak::SILENT_TIME
        })
    }
}

/// The connections in a row that one backend address has left without a reply. `streak` is the
/// proxy's count at the last update. `period` has those since the last reset, which decide whether
/// the address is reported as silent.
#[derive(Debug, Default)]
struct UnansweredConnections {
    streak: UnansweredStreak,
    period: Option<UnansweredPeriod>,
}

/// A number of unanswered connections, with the times of the first and the last one.
#[derive(Debug, Clone, Copy)]
struct UnansweredPeriod {
    connections: u64,
    first: Time,
    last: Time,
}

impl UnansweredConnections {
    fn update(&mut self, streak: UnansweredStreak, now: Time) {
        if streak.number != self.streak.number {
            *self = Self::default();
        }
        let connections = streak.connections.saturating_sub(self.streak.connections);
        if connections > 0 {
            let period = self.period.get_or_insert(UnansweredPeriod {
                connections: 0,
                first: now,
                last: now,
            });
            period.connections += connections;
            period.last = now;
        }
        self.streak = streak;
    }
}
