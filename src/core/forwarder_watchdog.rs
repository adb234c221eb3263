//! The watchdog for a process that sends a heartbeat every second, such as the forwarder.

use std::time::Duration;

use crate::model::Time;
use chinthe_election::guard::record_and_count_recent;

/// A process counts as hung after this time without a heartbeat, unless `hang_timeout` is longer.
const SILENCE: Duration = Duration::from_secs(4);
/// How much longer the forwarder may be silent for each of its connections, up to `LONGEST_WORK` in
/// total, because a busy forwarder sends no heartbeats. After `conntrack -F` it restores all
/// connections at once, and killing it would lose the rest.
const TIME_PER_CONNECTION: Duration = Duration::from_millis(2);
const LONGEST_WORK: Duration = Duration::from_secs(60);
/// How long the watchdog remembers that it has replaced a hung process. Each replacement within
/// this time doubles the silence that is allowed, because the next process may be just as slow.
const MEMORY: Duration = Duration::from_secs(600);
const MAX_DOUBLINGS: usize = 4;

/// The watchdog for one process, and for those that replace it.
#[derive(Debug, Default)]
pub struct ForwarderWatchdog {
    silent_since: Time,
    replaced_at: Vec<Time>,
}

impl ForwarderWatchdog {
    /// Restarts the timeout. Call this when the process has started or has sent something, and
    /// after a pause of the daemon, in which it could not have noticed a heartbeat.
    pub fn restart_timeout(&mut self, now: Time) {
        self.silent_since = now;
    }

    /// Returns whether the watched process has been silent for too long. If so, the watchdog
    /// records a replacement, which gives the next process more time. `connections` is the number
    /// of connections that the process has last reported.
    pub fn detect_hang(&mut self, hang_timeout: Duration, connections: u64, now: Time) -> bool {
        let work = (TIME_PER_CONNECTION * u32::try_from(connections).unwrap_or(u32::MAX))
            .min(LONGEST_WORK);
        let replacements = self
            .replaced_at
            .iter()
            .filter(|at| now.since(**at) <= MEMORY)
            .count();
        let is_hung = now.since(self.silent_since)
            >= SILENCE.max(hang_timeout) * (1 << replacements.min(MAX_DOUBLINGS)) + work;
        if is_hung {
            record_and_count_recent(&mut self.replaced_at, MEMORY, now);
        }
        is_hung
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_with_many_connections_may_be_silent_for_longer() {
        let hung_at = [0, 10_000, u64::MAX].map(|connections| {
            let at = |second| Time::ZERO + Duration::from_secs(second);
            (0..100).find(|second| {
                ForwarderWatchdog::default().detect_hang(Duration::ZERO, connections, at(*second))
            })
        });
        assert_eq!(hung_at, [Some(4), Some(24), Some(64)]);
    }

    #[test]
    fn each_process_that_follows_a_hung_one_gets_twice_the_time() {
        let mut watch = ForwarderWatchdog::default();
        let replaced = (0..200).filter(|second| {
            let now = Time::ZERO + Duration::from_secs(*second);
            let is_hung = watch.detect_hang(Duration::from_secs(2), 0, now);
            if is_hung {
                watch.restart_timeout(now);
            }
            is_hung
        });
        assert_eq!(replaced.collect::<Vec<_>>(), [4, 12, 28, 60, 124, 188]);
    }
}
