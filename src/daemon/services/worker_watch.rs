//! Detection of proxy workers that hang.

use std::time::Duration;

use chinthe_core::Time;

/// A proxy worker counts as hung if its loop counter stays the same for this long. A healthy event
/// loop iterates at least once a second.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Watches the loop counters of the proxy workers, to find a worker that hangs.
#[derive(Debug, Default)]
pub(crate) struct ProxyWorkerWatch {
    /// The latest value of each worker's loop counter, and when that value was first seen.
    counts: Vec<(u64, Time)>,
    is_hung: bool,
}

impl ProxyWorkerWatch {
    /// Compares the workers' loop counters with the previous ones. Returns `Some(false)` when a
    /// worker has begun to hang, `Some(true)` when all run again, and `None` without a change.
    pub(crate) fn detect_hang_or_recovery(&mut self, counts: &[u64], now: Time) -> Option<bool> {
        self.counts.resize(counts.len(), (u64::MAX, now));
        for (last, count) in self.counts.iter_mut().zip(counts) {
            if last.0 != *count {
                *last = (*count, now);
            }
        }
        let is_hung = self
            .counts
            .iter()
            .any(|(_, since)| now.since(*since) > TIMEOUT);
        (std::mem::replace(&mut self.is_hung, is_hung) != is_hung).then_some(!is_hung)
    }

    /// Whether no proxy worker was hung when their loop counters were last compared.
    pub(crate) fn are_all_workers_responsive(&self) -> bool {
        !self.is_hung
    }

    /// Restarts the hang timeout of all proxy workers. The control loop calls this after it was
    /// paused itself, because the workers may have been paused, too.
    pub(crate) fn restart_hang_timeouts(&mut self, now: Time) {
        for (_, since) in &mut self.counts {
            *since = now;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_worker_hangs_if_its_counter_stays_the_same_for_more_than_three_seconds() {
        let at = |seconds: u64| Time::from_nanos(seconds * 1_000_000_000);
        let mut watch = ProxyWorkerWatch::default();
        assert_eq!(watch.detect_hang_or_recovery(&[1, 1], at(0)), None);
        assert_eq!(watch.detect_hang_or_recovery(&[2, 1], at(3)), None);
        assert_eq!(
            watch.detect_hang_or_recovery(&[3, 1], at(4)),
            Some(false),
            "the second worker hangs"
        );
        assert_eq!(watch.detect_hang_or_recovery(&[4, 1], at(5)), None);
        assert_eq!(
            watch.detect_hang_or_recovery(&[5, 2], at(6)),
            Some(true),
            "it runs again"
        );
        watch.restart_hang_timeouts(at(20));
        assert_eq!(watch.detect_hang_or_recovery(&[5, 2], at(21)), None);
    }
}
