//! Busy polling: how long a worker polls for events before it sleeps.
//!
//! Waking a sleeping processor takes about 40 µs on a virtual machine, as long as eight requests.
//! With a few busy connections, such as a connection pool, this delay makes up the slowest percent
//! of the answers. A worker therefore polls for a moment before it sleeps if all of this is true:
//!
//! * It has handled several events since its last sleep.
//! * It has few connections. Many connections share the cost of a sleep, and then processor time
//!   matters more.
//! * It has not spliced data. Large transfers do not depend on latency.
//! * Polling was useful recently. After each failure, the next polls are rarer.
//!
//! The worker doesn't call `sched_yield` between its polls. With more busy threads than cores, that
//! would make the slowest answers slower.

use std::time::Duration;

#[derive(Debug, Default)]
pub(crate) struct Spin {
    events_since_sleep: usize,
    /// How often in a row polling found no event, up to [`MAX_FAILURES`].
    failures: u32,
    /// How many sleeps follow without polling.
    sleeps_to_skip: u32,
}

/// What a worker did in one loop.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LoopStats {
    pub(crate) events: usize,
    pub(crate) connections: usize,
    /// Whether data was spliced, which means a large transfer.
    pub(crate) was_spliced: bool,
}

impl Spin {
    /// How long to poll before the next sleep.
    pub(crate) fn duration(&mut self, stats: LoopStats) -> Duration {
        self.events_since_sleep = if stats.was_spliced {
            0
        } else {
            self.events_since_sleep.saturating_add(stats.events)
        };
        if self.events_since_sleep < MIN_EVENTS || stats.connections > MAX_CONNECTIONS {
            return Duration::ZERO;
        }
        if self.sleeps_to_skip > 0 {
            self.sleeps_to_skip -= 1;
            return Duration::ZERO;
        }
        SPIN
    }

    pub(crate) fn record_success(&mut self) {
        self.failures = 0;
    }

    pub(crate) fn record_failure(&mut self) {
        self.failures = (self.failures + 1).min(MAX_FAILURES);
        self.sleeps_to_skip = 1 << self.failures;
    }

    pub(crate) fn record_sleep(&mut self) {
        self.events_since_sleep = 0;
    }
}

/// A single request causes two events, so a worker with fewer events than this is not busy.
const MIN_EVENTS: usize = 4;
const MAX_CONNECTIONS: usize = 16;
/// About as long as waking up takes.
const SPIN: Duration = Duration::from_micros(50);
/// Polling that never succeeds is done before one sleep in 65.
const MAX_FAILURES: u32 = 6;

#[cfg(test)]
mod tests {
    use super::*;

    /// A loop that handled this many events on eight connections.
    const fn events(events: usize) -> LoopStats {
        LoopStats {
            events,
            connections: 8,
            was_spliced: false,
        }
    }

    /// Before how many of `sleeps` the worker polls when polling never finds an event.
    fn failed_polls(spin: &mut Spin, sleeps: usize, stats: LoopStats) -> usize {
        let mut polls = 0;
        for _ in 0..sleeps {
            if !spin.duration(stats).is_zero() {
                spin.record_failure();
                polls += 1;
            }
            spin.record_sleep();
        }
        polls
    }

    #[test]
    fn a_client_that_sends_one_request_at_a_time_causes_no_busy_polling() {
        assert_eq!(failed_polls(&mut Spin::default(), 1000, events(2)), 0);
    }

    #[test]
    fn events_add_up_until_the_worker_sleeps() {
        let mut spin = Spin::default();
        assert_eq!(
            (spin.duration(events(2)), spin.duration(events(2))),
            (Duration::ZERO, SPIN)
        );
        spin.record_success();
        assert_eq!(spin.duration(events(1)), SPIN);
    }

    #[test]
    fn many_connections_prevent_busy_polling() {
        let mut spin = Spin::default();
        let with = |connections| LoopStats {
            connections,
            ..events(64)
        };
        let durations = (
            spin.duration(with(MAX_CONNECTIONS)),
            spin.duration(with(MAX_CONNECTIONS + 1)),
        );
        assert_eq!(durations, (SPIN, Duration::ZERO));
    }

    #[test]
    fn large_transfers_prevent_busy_polling() {
        let stats = LoopStats {
            was_spliced: true,
            ..events(64)
        };
        assert_eq!(failed_polls(&mut Spin::default(), 1000, stats), 0);
    }

    #[test]
    fn failed_polls_become_rarer_until_one_succeeds() {
        let mut spin = Spin::default();
        // Two sleeps without polling follow the first failure, four the second, and so on.
        assert_eq!(failed_polls(&mut spin, 7 + 126, events(8)), 7);
        assert_eq!(failed_polls(&mut spin, 6500, events(8)), 100);
        while spin.duration(events(8)).is_zero() {}
        spin.record_success();
        assert_eq!(spin.duration(events(8)), SPIN);
    }
}
