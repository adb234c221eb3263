//! Ends idle UDP sessions on all nodes before their entries expire on the holder.
//!
//! The kernel can give the source port of an expired entry to another client at once. If the VIP moved before the other nodes had learned
//! that, their outdated copy would send the new client's answers to the former one. So the holder looks at each entry in its last second:
//!
//! ```text
//!   a second before the timeout: the entry is extended ──> at the timeout: the copies end ──> a second later: the port is free
//! ```
//!
//! A *look* is a request that changes nothing, and that makes the kernel report the entry with the time that it has left.
//!
//! The rules report a datagram of an extended entry, and end the extension. If the copies have ended, that begins the session again.

use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

use super::protocol::Key;

/// The kernel reports the time that an entry has left in whole seconds, rounded down.
const SECOND: Duration = Duration::from_secs(1);
/// The timeout of an extended entry: a second for the rest of its own timeout, and one for the end of its copies.
pub(super) const EXTENDED_TIMEOUT: Duration = Duration::from_secs(2);
/// The holder looks at an entry this long before its earliest expiry.
const LEAD_TIME: Duration = Duration::from_millis(900);
/// The shortest time between two looks at one entry.
const MIN_INTERVAL: Duration = Duration::from_millis(200);
/// The shortest time between two searches for due sessions. Each one reads all times.
const SEARCH_INTERVAL: Duration = Duration::from_millis(50);

/// What the holder does with an entry in its last second.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    /// Look at it once more, and give it [`EXTENDED_TIMEOUT`] in the same request.
    Extend,
    /// Give it a long timeout. A datagram has come between the two looks, so the extension has shortened its timeout.
    Renew,
    /// End the session on all nodes, and let the entry expire.
    End,
}

/// The UDP sessions of this node's VIPs, each with the time of the next look at its entry.
#[derive(Default)]
pub(super) struct ExpiryTimes {
    due_at: HashMap<Key, Instant>,
    search_at: Option<Instant>,
    /// The sessions whose next report is the look of a [`Step::Extend`].
    extending: HashSet<Key>,
}

impl ExpiryTimes {
    /// Records the time that an entry has left, from any report or list of the kernel.
    pub(super) fn record(&mut self, key: Key, time_left: Duration, now: Instant) {
        let earliest = now + time_left.saturating_sub(LEAD_TIME).max(MIN_INTERVAL);
        let due_at = self.due_at.entry(key).or_insert(earliest);
        // An earlier report can be more exact than this rounded one. Near the end, no report may delay the look.
        if time_left <= SECOND {
            *due_at = earliest.min(*due_at);
        } else if !(earliest..earliest + SECOND).contains(due_at) {
            *due_at = earliest;
        }
    }

    /// Handles the result of a look at an entry. `is_expiring`: it has had no datagram since its extension. `None` if nothing is to do yet.
    pub(super) fn decide(
        &mut self,
        key: Key,
        time_left: Duration,
        is_expiring: bool,
        now: Instant,
    ) -> Option<Step> {
        if self.extending.remove(&key) {
            return (time_left >= SECOND).then_some(Step::Renew);
        }
        if time_left >= SECOND {
            self.record(key, time_left, now);
            return None;
        }
        if is_expiring {
            return Some(Step::End);
        }
        self.extending.insert(key);
        Some(Step::Extend)
    }

    /// Removes and returns up to `count` sessions whose time has come, in no order.
    pub(super) fn take_due(&mut self, count: usize, now: Instant) -> Vec<Key> {
        if self.search_at.is_some_and(|at| now < at) {
            return Vec::new();
        }
        let due: Vec<Key> =
            self.due_at.extract_if(|_, at| *at <= now).map(|(key, _)| key).take(count).collect();
        // The report of an earlier look can be lost, or a flush has deleted the entry before it.
        for key in &due {
            self.extending.remove(key);
        }
        self.search_at = (due.len() < count).then_some(now + SEARCH_INTERVAL);
        due
    }

    /// Whether the last search has left due sessions.
    pub(super) fn has_due(&self) -> bool {
        self.search_at.is_none() && !self.due_at.is_empty()
    }

    /// Forgets the other sessions.
    pub(super) fn retain(&mut self, is_kept: impl Fn(Key) -> bool) {
        self.due_at.retain(|key, _| is_kept(*key));
        self.due_at.shrink_to_fit();
        self.extending.retain(|key| is_kept(*key));
    }
}

#[cfg(test)]
mod tests {
    use chinthe_config::Transport;

    use super::*;

    fn key() -> Key {
        let address = ([192, 0, 2, 1], 53).into();
        Key { transport: Transport::Udp, client: address, frontend: address }
    }

    /// Follows a silent session with this timeout, which the kernel also reports at these times. Returns the number of looks at its entry,
    /// when its copies end, and when its port is free. All times are in ms.
    fn follow(timeout: u64, reports: &[u64]) -> (usize, u64, u64) {
        let (key, mut times, start) = (key(), ExpiryTimes::default(), Instant::now());
        let (mut looks, mut expiry) = (0, timeout);
        for passed in (0..timeout + 3000).step_by(10) {
            let Some(left) = expiry.checked_sub(passed) else { break };
            let (now, left) = (start + Duration::from_millis(passed), Duration::from_secs(left / 1000));
            if reports.contains(&passed) {
                times.record(key, left, now);
            }
            for key in times.take_due(2, now) {
                looks += 1;
                match times.decide(key, left, expiry != timeout, now) {
                    Some(Step::Extend) => {
                        expiry = passed + EXTENDED_TIMEOUT.as_millis() as u64;
                        assert_eq!(times.decide(key, left, false, now), None);
                        assert_eq!(times.decide(key, EXTENDED_TIMEOUT, true, now), None);
                    }
                    Some(Step::End) => return (looks, passed, expiry),
                    step => assert_eq!(step, None),
                }
            }
        }
        (looks, expiry, expiry)
    }

    #[test]
    fn copies_last_for_the_whole_timeout_and_end_long_before_the_port_is_free() {
        let often: Vec<u64> = (0..8000).step_by(70).collect();
        for timeout in (1000..5000).step_by(30) {
            for reports in [&[0][..], &[0, 470, 930], &often] {
                let (_, end, free) = follow(timeout, reports);
                assert!(end >= timeout && end + 600 <= free, "{timeout} ms: end at {end}, free at {free}");
            }
        }
    }

    #[test]
    fn an_entry_is_renewed_if_a_datagram_has_come_just_before_its_extension() {
        let (mut times, now) = (ExpiryTimes::default(), Instant::now());
        let steps = [0, 29].map(|left| times.decide(key(), Duration::from_secs(left), false, now));
        assert_eq!(steps, [Some(Step::Extend), Some(Step::Renew)]);
    }

    #[test]
    fn an_extension_whose_look_has_had_no_report_is_repeated() {
        let (mut times, now) = (ExpiryTimes::default(), Instant::now());
        assert_eq!(times.decide(key(), Duration::ZERO, false, now), Some(Step::Extend));
        times.record(key(), Duration::ZERO, now);
        assert_eq!(times.take_due(1, now + SECOND), [key()]);
        assert_eq!(times.decide(key(), Duration::ZERO, false, now + SECOND), Some(Step::Extend));
    }

    #[test]
    fn the_rounded_times_of_later_lists_cause_no_further_looks() {
        assert_eq!(follow(30_000, &[0, 5010, 10_500, 15_990]), (2, 30_200, 31_100));
    }
}
