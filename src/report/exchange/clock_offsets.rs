//! Estimates the offsets of the other members' wall clocks, so that the events of all nodes can be
//! sorted by time.
//!
//! Each advertisement is a sample: the sender's clock when it left, minus this node's clock when it
//! arrived. So an offset includes the shortest delay of the network, and another node's event gets
//! the time at which a message about it could have arrived here. Its effects come later than that.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};

use chinthe_config::MAX_NODES;
use chinthe_core::{Advertisement, MemberId};

/// How many measurements of the clock offset are kept for each member. Each advertisement gives
/// one.
const SAMPLES: usize = 16;
/// A change of a wall clock by more than this counts as a step (the clock was set), and not as
/// network delay or drift.
pub const STEP: SignedDuration = SignedDuration::from_millis(100);

/// The latest measurements of how far each member's wall clock is ahead of this node's, the oldest
/// first.
#[derive(Debug, Default)]
pub struct ClockOffsets(BTreeMap<MemberId, VecDeque<SignedDuration>>);

/// The current time of this node's wall clock, in milliseconds since the epoch.
pub fn wall_clock_unix_ms() -> u64 {
    u64::try_from(Timestamp::now().as_millisecond()).unwrap_or_default()
}

impl ClockOffsets {
    /// Measures and stores the offset of a member's wall clock, from the send time in its
    /// advertisement. The advertisement arrived `age` before `now`.
    pub fn record_sample(
        &mut self,
        member: MemberId,
        advertisement: &Advertisement,
        age: Duration,
        now: Timestamp,
    ) {
        let sent_at = i128::from(advertisement.wall_clock) * 1000
            + i128::from(advertisement.wall_clock_microseconds);
        let arrived_at = i128::from(now.as_microsecond()) - age.as_micros().cast_signed();
        let Ok(offset) = i64::try_from(sent_at - arrived_at) else {
            return;
        };
        // Forget the former members. The running ones send their next sample within an interval.
        if self.0.len() > 2 * MAX_NODES {
            self.0.clear();
        }
        let samples = self.0.entry(member).or_default();
        if samples.len() == SAMPLES {
            samples.pop_front();
        }
        samples.push_back(SignedDuration::from_micros(offset));
    }

    /// How far a member's wall clock is ahead of this node's. `None` before its first advertisement.
    pub(crate) fn estimated_offset(&self, member: MemberId) -> Option<SignedDuration> {
        let samples = self.0.get(&member)?;
        let latest = *samples.back()?;
        // The highest sample has had the shortest delay. One from before a step is wrong now.
        let valid = samples.iter().filter(|sample| **sample - latest < STEP);
        valid.max().copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_offset_is_that_of_the_fastest_advertisement_since_the_last_step() {
        let mut offsets = ClockOffsets::default();
        let now = Timestamp::from_second(1000).expect("a time");
        let mut record = |wall_clock, wall_clock_microseconds| {
            let advertisement = Advertisement {
                wall_clock,
                wall_clock_microseconds,
                ..Advertisement::default()
            };
            offsets.record_sample(MemberId(1), &advertisement, Duration::from_micros(7), now);
            offsets
                .estimated_offset(MemberId(1))
                .map(|ahead| ahead.as_micros())
        };
        assert_eq!(record(1_005_000, 300), Some(5_000_307));
        assert_eq!(record(1_004_980, 0), Some(5_000_307), "20 ms late");
        assert_eq!(record(999_000, 0), Some(-999_993), "the clock was set back");
    }
}
