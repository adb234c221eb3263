//! The distribution of the times to a backend's first byte, fine enough for percentiles.
//!
//! Each doubling of the time has eight buckets, so a percentile is off by about 6 % at most.

use std::sync::OnceLock;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU32};
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The width of the first buckets, in microseconds.
const UNIT: u64 = 8;
/// Longer times count as this many units, which are nine minutes.
const LONGEST: u64 = (1 << 26) - 1;
const BUCKETS: usize = bucket(LONGEST) + 1;

const fn bucket(units: u64) -> usize {
    let shift = (units | 8).ilog2() - 3;
    (8 * shift as u64 + (units >> shift)) as usize
}

fn middle_of(bucket: u8) -> Duration {
    let shift = (bucket / 8).saturating_sub(1);
    let first = u64::from(bucket - 8 * shift);
    Duration::from_micros((first * UNIT + UNIT / 2) << shift)
}

/// Some times to the first byte: each bucket that has any with their number, in ascending order.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplyTimes(Vec<(u8, u32)>);

impl ReplyTimes {
    /// Adds the times of `other`.
    pub fn add(&mut self, other: &Self) {
        for &(bucket, count) in &other.0 {
            match self.0.binary_search_by_key(&bucket, |(own, _)| *own) {
                Ok(at) => self.0[at].1 = self.0[at].1.saturating_add(count),
                Err(at) => self.0.insert(at, (bucket, count)),
            }
        }
    }

    /// The time that `percent` of all don't exceed. `None` without any.
    pub fn percentile(&self, percent: u64) -> Option<Duration> {
        let total: u64 = self.0.iter().map(|(_, count)| u64::from(*count)).sum();
        let mut counted = 0;
        let (bucket, _) = self.0.iter().find(|(_, count)| {
            counted += u64::from(*count);
            counted * 100 >= total * percent
        })?;
        Some(middle_of(*bucket))
    }
}

impl FromIterator<Duration> for ReplyTimes {
    fn from_iter<T: IntoIterator<Item = Duration>>(times: T) -> Self {
        let shared = SharedReplyTimes::default();
        times.into_iter().for_each(|time| shared.record(time));
        shared.take()
    }
}

/// The times that all workers have recorded since the last [`take`](Self::take).
#[derive(Debug, Default)]
pub(crate) struct SharedReplyTimes {
    /// A backend without clients needs no memory for them.
    buckets: OnceLock<Box<[AtomicU32; BUCKETS]>>,
    has_new: AtomicBool,
}

impl SharedReplyTimes {
    pub(crate) fn record(&self, time: Duration) {
        let empty = || Box::new([const { AtomicU32::new(0) }; BUCKETS]);
        let units = (time.as_micros() as u64 / UNIT).min(LONGEST);
        self.buckets.get_or_init(empty)[bucket(units)].fetch_add(1, Relaxed);
        self.has_new.store(true, Release);
    }

    pub(crate) fn has_new(&self) -> bool {
        self.has_new.load(Relaxed)
    }

    pub(crate) fn take(&self) -> ReplyTimes {
        let has_new = self.has_new.swap(false, Acquire);
        let buckets = self.buckets.get().filter(|_| has_new);
        let numbered = (0..=u8::MAX).zip(buckets.into_iter().flat_map(|all| all.iter()));
        let used = numbered.filter(|(_, count)| count.load(Relaxed) > 0);
        let taken = used.map(|(bucket, count)| (bucket, count.swap(0, Relaxed)));
        ReplyTimes(taken.collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_percentile_is_within_seven_percent_of_the_time() {
        let times = std::iter::successors(Some(64_u64), |micros| Some(micros + micros / 50));
        for micros in times.take_while(|micros| *micros < 500_000_000) {
            let times = ReplyTimes::from_iter([Duration::from_micros(micros)]);
            let shown = times.percentile(50).unwrap().as_micros() as u64;
            assert!(shown.abs_diff(micros) * 100 <= 7 * micros, "{micros}");
        }
    }

    #[test]
    fn two_slow_replies_of_a_hundred_show_in_the_99th_percentile_but_not_in_the_median() {
        let mut times = ReplyTimes::from_iter([Duration::from_secs(3600); 2]);
        times.add(&[Duration::ZERO; 98].into_iter().collect());
        assert!(times.percentile(50).unwrap() < Duration::from_micros(UNIT));
        assert!(times.percentile(99).unwrap() > Duration::from_secs(500));
        assert_eq!(ReplyTimes::default().percentile(50), None);
        assert!(ReplyTimes(vec![(255, u32::MAX)]).percentile(99).is_some());
    }
}
