//! The connections that one address of a backend has left without a reply since its last byte.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::time::Duration;

use chinthe_model::Time;

/// TCP connections in a row that have sent a server something, and have got no byte from it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct UnansweredStreak {
    /// How many earlier streaks the server has ended by sending data on any connection.
    pub number: u64,
    /// The length of this streak.
    pub connections: u64,
}

impl UnansweredStreak {
    /// A server is *silent* if it accepts connections but doesn't reply. That takes at least this many
    /// unanswered connections in a row.
    pub const SILENT_CONNECTIONS: u64 = 10;
    /// The unanswered connections of a silent server are spread over at least this time. That excludes
    /// a single burst, such as that of a port scanner.
    pub const SILENT_TIME: Duration = Duration::from_secs(10);
}

/// A silent server still gets one of this many clients of its service. Only they can show that it
/// replies again.
const CLIENTS_PER_SAMPLE: usize = 10;
/// The shortest time between two such clients.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// An [`UnansweredStreak`] that all workers share. While the server replies, they only read it.
#[derive(Debug, Default)]
pub(crate) struct SharedUnansweredStreak {
    number: AtomicU64,
    connections: AtomicU64,
    /// The server has sent data on any connection.
    has_replied: AtomicBool,
    /// The time of the streak's first connection, in nanoseconds.
    began_at: AtomicU64,
    /// The streak's last connection came [`UnansweredStreak::SILENT_TIME`] after its first one, or later.
    is_long: AtomicBool,
    /// From which time, in nanoseconds, and from which turn of its service a silent server may get
    /// its next client.
    next_sample: (AtomicU64, AtomicUsize),
}

impl SharedUnansweredStreak {
    pub(crate) fn add_one(&self, now: Time) {
        if self.connections.load(Relaxed) == 0 {
            self.began_at.store(now.as_nanos(), Relaxed);
        }
        let age = now.since(Time::from_nanos(self.began_at.load(Relaxed)));
        self.is_long
            .store(age >= UnansweredStreak::SILENT_TIME, Relaxed);
        self.connections.fetch_add(1, Relaxed);
    }

    pub(crate) fn end(&self) {
        if !self.has_replied.load(Relaxed) {
            self.has_replied.store(true, Relaxed);
        }
        if self.connections.load(Relaxed) > 0 {
            self.connections.store(0, Relaxed);
            self.number.fetch_add(1, Relaxed);
        }
    }

    #[inline]
    pub(crate) fn is_silent(&self) -> bool {
        self.connections.load(Relaxed) >= UnansweredStreak::SILENT_CONNECTIONS
            && self.is_long.load(Relaxed)
    }

    /// Whether the server has replied to one of its last clients. A server that is only not silent may
    /// have had too few clients to show that.
    pub(crate) fn replies(&self) -> bool {
        self.has_replied.load(Relaxed)
            && self.connections.load(Relaxed) < UnansweredStreak::SILENT_CONNECTIONS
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

    /// The current streak of unanswered connections; `None` if it is empty.
    pub(crate) fn get(&self) -> Option<UnansweredStreak> {
        let connections = self.connections.load(Relaxed);
        let number = self.number.load(Relaxed);
        (connections > 0).then_some(UnansweredStreak {
            number,
            connections,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(milliseconds: u64) -> Time {
        Time::ZERO + Duration::from_millis(milliseconds)
    }

    #[test]
    fn a_server_is_silent_after_ten_unanswered_clients_over_ten_seconds_and_until_its_next_byte() {
        let streak = SharedUnansweredStreak::default();
        for _ in 0..100 {
            streak.add_one(at(50_000));
        }
        assert!(!streak.is_silent(), "one burst");
        streak.add_one(at(60_000));
        assert!(streak.is_silent());
        streak.end();
        for minute in 2..12 {
            assert!(!streak.is_silent());
            streak.add_one(at(minute * 60_000));
        }
        assert!(streak.is_silent());
    }

    #[test]
    fn a_silent_server_gets_a_tenth_of_the_clients_and_one_per_second_at_most() {
        for (gap, expected) in [(1, 1), (10, 10), (100, 100), (5000, 100)] {
            let streak = SharedUnansweredStreak::default();
            let is_sample = |turn: &usize| streak.take_sample(*turn, at(*turn as u64 * gap));
            assert_eq!((0..1000).filter(is_sample).count(), expected, "{gap} ms");
        }
    }
}
