//! The faults that only the proxy's counters show.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::incidents::RECENT;
use chinthe_config::{self as config, Config};
use chinthe_core::{BackendId, Core, Time, VipId, VipState};
use chinthe_proxy::{BackendCounters, Counters};
use chinthe_wire::member_id;

/// A backend is silent after this many connections in a row without a reply.
const SILENT_CONNECTIONS: u64 = 10;
/// To make a backend silent, its unanswered connections must be spread over at least this time.
/// That excludes a single burst, such as that of a port scanner.
const SILENT_TIME: Duration = Duration::from_secs(10);

/// What the proxy's counters have shown lately.
#[derive(Debug, Default)]
pub(crate) struct TrafficWatch {
    /// When each backend was last seen at its `max_connections`. Old entries are removed.
    pub(crate) full_backends: BTreeMap<BackendId, Time>,
    /// The backends that are full now: their total and open connections, and since when these
    /// numbers are unchanged.
    occupied: BTreeMap<BackendId, ((u64, u64), Time)>,
    /// When the proxy last lacked file descriptors or memory.
    pub(crate) shortage_at: Option<Time>,
    shortages: u64,
    /// The tracking of unanswered connections, for each backend that has ever left one without a
    /// reply.
    silences: BTreeMap<BackendId, Silence>,
    /// The VIPs whose clients this node served at the last update.
    served: BTreeSet<VipId>,
}

impl TrafficWatch {
    pub(crate) fn update(&mut self, config: &Config, counters: &Counters, now: Time) {
        if std::mem::replace(&mut self.shortages, counters.shortages) != counters.shortages {
            self.shortage_at = Some(now);
        }
        self.full_backends
            .retain(|_, at| now.since(*at) < 2 * RECENT);
        self.silences
            .retain(|id, _| counters.backends.contains_key(id));
        let occupied_before = std::mem::take(&mut self.occupied);
        for service in &config.services {
            for backend in &service.backends {
                let Some(counted) = counters.backends.get(&backend.id) else {
                    continue;
                };
                if backend
                    .max_connections
                    .is_some_and(|limit| counted.active >= limit as u64)
                {
                    self.full_backends.insert(backend.id, now);
                    let numbers = (counted.connections, counted.active);
                    let before = occupied_before.get(&backend.id).copied();
                    let unchanged = before.filter(|(earlier, _)| *earlier == numbers);
                    self.occupied
                        .insert(backend.id, unchanged.unwrap_or((numbers, now)));
                }
                if counted.unanswered > 0 {
                    let silence = self.silences.entry(backend.id).or_default();
                    silence.update(counted, now);
                    if !service.replies {
                        silence.streak = None;
                    }
                }
            }
        }
    }

    /// Resets the count of unanswered connections where no reply could reset it any more: for
    /// backends that get no clients, and for all backends when a VIP has left this node.
    pub(crate) fn forget_unused(&mut self, core: &Core, config: &Config, node: &str) {
        let me = member_id(node);
        let vips = core.vips().iter();
        let served =
            vips.filter(|vip| vip.state() == VipState::Active || vip.serving_nodes().contains(&me));
        let before = std::mem::replace(
            &mut self.served,
            served.map(chinthe_core::VipInstance::id).collect(),
        );
        let has_lost_vip = !before.is_subset(&self.served);
        for service in &config.services {
            if !self.has_streak_in(service) {
                continue;
            }
            let in_use = core.pool(service.id).unwrap_or_default().backends_in_use();
            for backend in &service.backends {
                if let Some(silence) = self.silences.get_mut(&backend.id)
                    && (has_lost_vip || !in_use.contains(&backend.id))
                {
                    silence.streak = None;
                }
            }
        }
    }

    /// Whether the backend is full, and no place at it has been free since `time`.
    pub(crate) fn is_full_since(&self, backend: BackendId, time: Time) -> bool {
        self.occupied
            .get(&backend)
            .is_some_and(|(_, since)| *since <= time)
    }

    fn has_streak_in(&self, service: &config::Service) -> bool {
        let mut backends = service.backends.iter();
        backends.any(|backend| self.streak(backend.id).is_some())
    }

    fn streak(&self, backend: BackendId) -> Option<Streak> {
        self.silences.get(&backend)?.streak
    }

    pub(crate) fn is_silent(&self, backend: BackendId) -> bool {
        self.streak(backend).is_some_and(|streak| {
            streak.connections >= SILENT_CONNECTIONS
                && streak.last.since(streak.first) >= SILENT_TIME
        })
    }
}

/// A backend's counters at the last update, and its current streak of unanswered connections.
#[derive(Debug, Default)]
struct Silence {
    bytes_sent: u64,
    unanswered: u64,
    streak: Option<Streak>,
}

/// A streak of connections that have ended without a reply since the backend last sent a byte.
#[derive(Debug, Clone, Copy)]
struct Streak {
    connections: u64,
    first: Time,
    last: Time,
}

impl Silence {
    fn update(&mut self, counted: &BackendCounters, now: Time) {
        let connections = counted.unanswered.saturating_sub(self.unanswered);
        if counted.bytes.sent != self.bytes_sent {
            // The backend has sent data, which ends its streak of unanswered connections. If some
            // also ended unanswered since the last update, the order is unknown, and the data
            // counts as later.
            self.streak = None;
        } else if connections > 0 {
            let streak = self.streak.get_or_insert(Streak {
                connections: 0,
                first: now,
                last: now,
            });
            streak.connections += connections;
            streak.last = now;
        }
        self.bytes_sent = counted.bytes.sent;
        self.unanswered = counted.unanswered;
    }
}
