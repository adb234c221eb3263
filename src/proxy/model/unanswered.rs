//! Whether one address of a backend replies to its clients. The workers collect the evidence, and the
//! core decides whether the address is *silent*.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, AtomicUsize};
use std::time::Duration;

use chinthe_model::{ReplyEvidence, Time};

/// A silent server still gets one of this many clients of its service. Only they can show that it
/// replies again.
const CLIENTS_PER_SAMPLE: usize = 10;
/// The shortest time between two such clients.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// A server that has left this many clients in a row without a reply gets none of a silent one.
const DOUBTFUL_STREAK: u64 = 10;

/// The values of `last_byte`: it came before or after the last reading of the evidence. 0 is never.
const EARLIER: u8 = 1;
const NEW: u8 = 2;

/// The TCP connections in a row that have sent a server something, and have got no byte from it. All
/// workers share this. While the server replies, they write to it once between two readings.
#[derive(Debug, Default)]
pub(crate) struct SharedUnansweredStreak {
    connections: AtomicU64,
    /// Those of the `connections` that came after the last reading.
    new_connections: AtomicU64,
    last_byte: AtomicU8,
    is_silent: AtomicBool,
    /// From which time, in nanoseconds, and from which turn of its service a silent server may get
    /// its next client.
    next_sample: (AtomicU64, AtomicUsize),
}

impl SharedUnansweredStreak {
    pub(crate) fn add_one(&self) {
        self.connections.fetch_add(1, Relaxed);
        self.new_connections.fetch_add(1, Relaxed);
    }

    pub(crate) fn end(&self) {
        if self.last_byte.load(Relaxed) != NEW {
            self.last_byte.store(NEW, Relaxed);
        }
        if self.connections.load(Relaxed) > 0 {
            self.connections.store(0, Relaxed);
            self.new_connections.store(0, Relaxed);
        }
    }

    /// What has happened since the last call. `None` if nothing has.
    pub(crate) fn take_evidence(&self) -> Option<ReplyEvidence> {
        let has_replied = self.last_byte.load(Relaxed) == NEW;
        if has_replied {
            self.last_byte.store(EARLIER, Relaxed);
        } else if self.new_connections.load(Relaxed) == 0 {
            return None;
        }
        Some(ReplyEvidence {
            has_replied,
            unanswered: self.new_connections.swap(0, Relaxed),
        })
    }

    pub(crate) fn set_silent(&self, is_silent: bool) {
        self.is_silent.store(is_silent, Relaxed);
    }

    #[inline]
    pub(crate) fn is_silent(&self) -> bool {
        self.is_silent.load(Relaxed)
    }

    /// Whether the server has replied to one of its last clients. A server that is only not silent may
    /// have had too few clients to show that.
    pub(crate) fn replies(&self) -> bool {
        self.last_byte.load(Relaxed) >= EARLIER
            && self.connections.load(Relaxed) < DOUBTFUL_STREAK
            && !self.is_silent()
    }

    /// Whether the silent server gets the client with this turn. Of several workers, one succeeds.
    pub(crate) fn take_sample(&self, turn: usize, now: Time) -> bool {
        let (next_time, next_turn) = &self.next_sample;
        let postpone = |at| (now.as_nanos() >= at).then(|| (now + SAMPLE_INTERVAL).as_nanos());
        let is_taken = turn >= next_turn.load(Relaxed)
            && next_time.fetch_update(Relaxed, Relaxed, postpone).is_ok();
        if is_taken {
            next_turn.store(turn.wrapping_add(CLIENTS_PER_SAMPLE), Relaxed);
        }
        is_taken
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(milliseconds: u64) -> Time {
        Time::ZERO + Duration::from_millis(milliseconds)
    }

    #[test]
    fn the_evidence_has_each_client_once_and_none_from_before_a_reply() {
        let streak = SharedUnansweredStreak::default();
        let take = || (streak.take_evidence()).map(|new| (new.has_replied, new.unanswered));
        streak.add_one();
        streak.add_one();
        assert_eq!([take(), take()], [Some((false, 2)), None]);
        streak.add_one();
        streak.end();
        streak.add_one();
        assert_eq!([take(), take()], [Some((true, 1)), None]);
        assert!(streak.replies());
    }

    #[test]
    fn a_silent_server_gets_a_tenth_of_the_clients_and_one_per_second_at_most() {
        for (gap, expected) in [(1, 1), (10, 10), (100, 100), (5000, 100)] {
            let streak = SharedUnansweredStreak::default();
            let is_sample = |turn: &usize| streak.take_sample(*turn, at(*turn as u64 * gap));
            assert_eq!((0..1000).filter(is_sample).count(), expected, "{gap} ms");
        }
    }

    #[test]
    fn a_server_replies_only_after_its_first_byte_and_until_ten_clients_have_got_none() {
        let streak = SharedUnansweredStreak::default();
        assert!(!streak.replies());
        streak.end();
        (0..DOUBTFUL_STREAK).for_each(|_| streak.add_one());
        assert!(!streak.replies());
    }
}
