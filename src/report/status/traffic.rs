//! Detects the faults that only the proxy's counters show: backends that are full, and a lack
//! of source ports, file descriptors or memory.

use std::collections::BTreeMap;
use std::time::Duration;

use super::incidents::RECENT;
use chinthe_core::{BackendId, EndpointId, Time};
use chinthe_proxy::{ConnectFailure, Counters};

/// The longest time for which a closed TCP connection keeps its source port, in the state
/// `TIME_WAIT`.
const TIME_WAIT: Duration = Duration::from_secs(66);

/// Compares successive readings of the proxy's counters, to detect backends that are full,
/// and a lack of source ports, file descriptors or memory.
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
    /// For each backend to which a connect has ever failed for lack of a free source port: the
    /// number of such failures, and the time of the last one.
    port_shortages: BTreeMap<BackendId, (u64, Time)>,
}

impl TrafficWatch {
    /// Compares `counters` with the previous reading.
    pub fn update(&mut self, counters: &Counters, now: Time) {
        if std::mem::replace(&mut self.shortages, counters.shortages) != counters.shortages {
            self.shortage_at = Some(now);
        }
        self.full_backends
            .retain(|_, at| now.since(*at) < 2 * RECENT);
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
            self.full_backends.insert(endpoint.backend, now);
            let counted = counters.backends.get(&endpoint.backend);
            let numbers = counted.map_or((0, 0), |one| (one.connections, one.active));
            let before = occupied_before.get(endpoint).copied();
            let unchanged = before.filter(|(earlier, _)| *earlier == numbers);
            self.occupied
                .insert(*endpoint, unchanged.unwrap_or((numbers, now)));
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
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_that_only_other_nodes_have_filled_is_at_its_limit() {
        let endpoint = EndpointId::new("192.0.2.1:80".parse().unwrap(), BackendId(1));
        let counters = Counters {
            full_endpoints: [endpoint].into(),
            ..Counters::default()
        };
        let mut watch = TrafficWatch::default();
        watch.update(&counters, Time::ZERO);
        watch.update(&counters, Time::ZERO + RECENT);
        assert!(watch.is_at_connection_limit_since(endpoint, Time::ZERO));
    }
}
