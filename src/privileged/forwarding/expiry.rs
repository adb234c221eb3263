//! When the holder looks at a UDP session again, to end it shortly before the kernel does.
//!
//! The kernel can give the source port of an expired entry to another client at once. If the VIP moved before the other nodes had learned
//! that, their outdated copy would send the new client's answers to the former one. So the holder ends a session on all nodes when its
//! entry has less than a second left. The entry keeps the port for that time, and a datagram in it begins the session again.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use super::protocol::Key;
use super::reconcile::MAX_TIMEOUT;

/// A session ends when its entry has less than this time left. The kernel reports that time in whole seconds, rounded down.
pub(super) const EXPIRY_TIME: Duration = Duration::from_secs(1);
/// The holder looks at an entry this long before its earliest expiry.
const LEAD_TIME: Duration = Duration::from_millis(900);
/// The shortest time between two looks at one entry.
const MIN_INTERVAL: Duration = Duration::from_millis(200);
/// The shortest time between two searches for due sessions. Each one reads all times.
const SEARCH_INTERVAL: Duration = Duration::from_millis(50);

/// The timeout of an entry whose session has to last for `timeout` without a datagram.
pub(super) fn entry_timeout(timeout: Duration) -> Duration {
    timeout.min(MAX_TIMEOUT) + EXPIRY_TIME
}

/// The UDP sessions of this node's VIPs, each with the time at which it may be about to expire.
#[derive(Default)]
pub(super) struct ExpiryTimes {
    due_at: HashMap<Key, Instant>,
    search_at: Option<Instant>,
}

impl ExpiryTimes {
    /// Records the time that the kernel has reported for an entry.
    pub(super) fn record(&mut self, key: Key, time_left: Duration, now: Instant) {
        let earliest = now + time_left.saturating_sub(LEAD_TIME).max(MIN_INTERVAL);
        let due_at = self.due_at.entry(key).or_insert(earliest);
        // A time that fits the rounded one is more exact.
        if !(earliest..earliest + EXPIRY_TIME).contains(due_at) {
            *due_at = earliest;
        }
    }

    /// Removes and returns the sessions whose time has come, in no order.
    pub(super) fn take_due(&mut self, now: Instant) -> Vec<Key> {
        if self.search_at.is_some_and(|at| now < at) {
            return Vec::new();
        }
        self.search_at = Some(now + SEARCH_INTERVAL);
        self.due_at.extract_if(|_, at| *at <= now).map(|(key, _)| key).collect()
    }

    /// Forgets the other sessions.
    pub(super) fn retain(&mut self, is_kept: impl Fn(Key) -> bool) {
        self.due_at.retain(|key, _| is_kept(*key));
        self.due_at.shrink_to_fit();
    }
}

#[cfg(test)]
mod tests {
    use chinthe_config::Transport;

    use super::*;

    /// Follows an entry that expires after `lifetime` ms, of which the kernel also reports at these times. Returns the number of looks at
    /// it, and the ms that it has left at the last one.
    fn follow(lifetime: u64, reports: &[u64]) -> (usize, u64) {
        let address = ([192, 0, 2, 1], 53).into();
        let key = Key { transport: Transport::Udp, client: address, frontend: address };
        let (mut times, start, mut looks) = (ExpiryTimes::default(), Instant::now(), 0);
        for passed in (0..lifetime).step_by(10) {
            let now = start + Duration::from_millis(passed);
            let left = Duration::from_secs((lifetime - passed) / 1000);
            let is_due = times.take_due(now) == [key];
            looks += usize::from(is_due);
            if is_due && left < EXPIRY_TIME {
                return (looks, lifetime - passed);
            }
            if is_due || reports.contains(&passed) {
                times.record(key, left, now);
            }
        }
        (looks, 0)
    }

    #[test]
    fn each_session_is_due_in_its_last_second_and_long_before_the_end_of_that() {
        for lifetime in (2000..5000).step_by(30) {
            for reports in [&[0][..], &[0, 470, 930]] {
                let (_, left) = follow(lifetime, reports);
                assert!(left >= 700, "{left} of {lifetime} ms are left");
            }
        }
    }

    #[test]
    fn a_rounded_time_of_a_later_list_causes_no_further_looks() {
        assert_eq!(follow(30_000, &[0, 5010, 10_500, 15_990]), (1, 900));
    }
}
