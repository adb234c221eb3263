//! The faults that only the proxy's counters show.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::incidents::RECENT;
use chinthe_config::Config;
use chinthe_core::{BackendId, Time};
use chinthe_proxy::Counters;

/// The time over which connections are compared. The problem's delay is longer, so one burst of
/// failures is not reported.
const WINDOW: Duration = Duration::from_secs(10);

/// What the proxy's counters have shown lately.
#[derive(Debug, Default)]
pub(crate) struct TrafficWatch {
    pub(crate) failing_backends: FailingBackends,
    /// When each backend has lately had as many connections as it may have.
    pub(crate) full_backends: BTreeMap<BackendId, Time>,
    /// When file descriptors or memory were last missing.
    pub(crate) shortage_at: Option<Time>,
    shortages: u64,
}

impl TrafficWatch {
    pub(crate) fn update(&mut self, config: &Config, counters: &Counters, now: Time) {
        if std::mem::replace(&mut self.shortages, counters.shortages) != counters.shortages {
            self.shortage_at = Some(now);
        }
        self.full_backends
            .retain(|_, at| now.since(*at) < 2 * RECENT);
        for backend in config.services.iter().flat_map(|service| &service.backends) {
            let active = || {
                counters
                    .backends
                    .get(&backend.id)
                    .map_or(0, |counted| counted.active)
            };
            if backend
                .max_connections
                .is_some_and(|limit| active() >= limit as u64)
            {
                self.full_backends.insert(backend.id, now);
            }
        }
        self.failing_backends.update(counters, now);
    }
}

/// Backends that accept connections, and then fail their clients. A health check that only connects
/// doesn't notice them.
#[derive(Debug, Default)]
pub(crate) struct FailingBackends {
    window_ends_at: Time,
    /// The failed connections and all ended ones, at the start of the window.
    counted: BTreeMap<BackendId, (u64, u64)>,
    failing: BTreeSet<BackendId>,
}

impl FailingBackends {
    pub(crate) fn update(&mut self, counters: &Counters, now: Time) {
        if now < self.window_ends_at {
            return;
        }
        let before = std::mem::replace(
            self,
            Self {
                window_ends_at: now + WINDOW,
                ..Self::default()
            },
        );
        for (id, counted) in counters
            .backends
            .iter()
            .filter(|(_, counted)| counted.endings.iter().any(|count| *count > 0))
        {
            let failed = counted.failed();
            let ended = counted.endings.iter().sum::<u64>();
            let (failed_before, ended_before) = before.counted.get(id).copied().unwrap_or_default();
            self.counted.insert(*id, (failed, ended));
            let failed = failed.saturating_sub(failed_before);
            let ended = ended.saturating_sub(ended_before);
            if failed > 1 && 10 * failed > ended {
                self.failing.insert(*id);
            }
        }
    }

    /// Whether more than a tenth of the backend's connections have failed in the last window, and
    /// at least two.
    pub(crate) fn contains(&self, backend: BackendId) -> bool {
        self.failing.contains(&backend)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use chinthe_proxy::Ending;

    #[test]
    fn a_backend_fails_while_more_than_a_tenth_of_its_recent_connections_do() {
        let id = BackendId(1);
        let mut counters = Counters::default();
        let mut backends = FailingBackends::default();
        let mut now = Time::ZERO;
        for (ending, count, normal, expected) in [
            (Ending::ReplyTimeout, 1, 0, false),
            (Ending::ReplyTimeout, 10, 1000, false),
            (Ending::ReplyTimeout, 5, 5, true),
            (Ending::BackendReset, 5, 5, true),
            (Ending::NoReply, 5, 5, true),
            (Ending::ClientReset, 5, 5, false),
            (Ending::IdleTimeout, 5, 5, false),
        ] {
            let endings = &mut counters.backends.entry(id).or_default().endings;
            endings[ending as usize] += count;
            endings[Ending::Normal as usize] += normal;
            now = now + WINDOW;
            backends.update(&counters, now);
            assert_eq!(backends.contains(id), expected, "{count} times {ending:?}");
        }
    }
}
