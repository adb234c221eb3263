//! A timer wheel with one deadline per connection.
//!
//! Every byte postpones an idle timeout. The timer is not moved then: it expires early, and the
//! worker sets it again. A timer expires at most one [`TICK`] late.
//!
//! Each bucket of the wheel stands for one tick and has a linked list of the slots that expire in
//! it. Setting and removing a timer therefore takes the same time for ten connections as for a
//! hundred thousand.

use std::time::Duration;

use chinthe_model::Time;

#[derive(Debug)]
pub(crate) struct Timers {
    /// All timers up to this tick have expired.
    past: u64,
    /// The first tick that has timers. The worker needs it twice in each loop.
    first: Option<u64>,
    /// First slot of each bucket's list, or [`NO_SLOT`].
    heads: Box<[u32]>,
    /// One bit per bucket: whether its list has entries.
    occupied: [u64; WORDS],
    /// One bit per word of `occupied`: whether it is not 0.
    occupied_words: u64,
    /// List entries by slot.
    links: Vec<Link>,
}

#[derive(Debug, Clone, Copy)]
struct Link {
    previous: u32,
    next: u32,
    /// [`NO_TICK`] if the slot has no timer.
    tick: u64,
}

const NO_LINK: Link = Link {
    previous: NO_SLOT,
    next: NO_SLOT,
    tick: NO_TICK,
};

impl Timers {
    pub(crate) fn new() -> Self {
        Self {
            past: 0,
            first: None,
            heads: vec![NO_SLOT; BUCKETS].into_boxed_slice(),
            occupied: [0; WORDS],
            occupied_words: 0,
            links: Vec::new(),
        }
    }

    /// Sets the timer of `slot`, unless it already expires earlier. A timer beyond the end of the
    /// wheel expires there.
    #[inline]
    pub(crate) fn set(&mut self, slot: usize, at: Time) {
        if self
            .links
            .get(slot)
            .is_none_or(|link| link.tick > at.as_nanos() / TICK_NANOSECONDS)
        {
            self.move_forward(slot, at);
        }
    }

    fn move_forward(&mut self, slot: usize, at: Time) {
        if slot >= self.links.len() {
            self.links.resize(slot + 1, NO_LINK);
        }
        let tick = at
            .as_nanos()
            .div_ceil(TICK_NANOSECONDS)
            .clamp(self.past + 1, self.past + BUCKETS as u64 - 1);
        if self.links[slot].tick <= tick {
            return;
        }
        self.remove(slot);
        let bucket = bucket(tick);
        let next = std::mem::replace(&mut self.heads[bucket], slot as u32);
        self.links[slot] = Link {
            previous: NO_SLOT,
            next,
            tick,
        };
        if let Some(next) = self.links.get_mut(next as usize) {
            next.previous = slot as u32;
        }
        self.occupied[bucket / 64] |= 1 << (bucket % 64);
        self.occupied_words |= 1 << (bucket / 64);
        self.first = Some(self.first.map_or(tick, |first| first.min(tick)));
    }

    /// Removes the timer of `slot`, if there is one.
    pub(crate) fn remove(&mut self, slot: usize) {
        let Some(link) = self.links.get_mut(slot) else {
            return;
        };
        if link.tick == NO_TICK {
            return;
        }
        let Link {
            previous,
            next,
            tick,
        } = std::mem::replace(link, NO_LINK);
        if let Some(next) = self.links.get_mut(next as usize) {
            next.previous = previous;
        }
        let bucket = bucket(tick);
        match self.links.get_mut(previous as usize) {
            Some(previous) => previous.next = next,
            None => self.heads[bucket] = next,
        }
        if self.heads[bucket] == NO_SLOT {
            self.occupied[bucket / 64] &= !(1 << (bucket % 64));
            if self.occupied[bucket / 64] == 0 {
                self.occupied_words &= !(1 << (bucket / 64));
            }
            if self.first == Some(tick) {
                self.first = self.next_tick();
            }
        }
    }

    /// When the next timer expires.
    #[inline]
    pub(crate) fn next(&self) -> Option<Time> {
        Some(Time::from_nanos(
            self.first?.saturating_mul(TICK_NANOSECONDS),
        ))
    }

    /// Removes one timer that has expired by `now`, and returns its slot.
    #[inline]
    pub(crate) fn take_expired(&mut self, now: Time) -> Option<usize> {
        // Rounded down: the current tick is not over yet.
        let now = now.as_nanos() / TICK_NANOSECONDS;
        match self.first.filter(|tick| *tick <= now) {
            Some(tick) => {
                // No earlier tick has a timer. After a long pause of the process, one that is set
                // again must not expire at once for ever.
                self.past = tick - 1;
                let slot = self.heads[bucket(tick)] as usize;
                self.remove(slot);
                Some(slot)
            }
            None => {
                self.past = self.past.max(now);
                None
            }
        }
    }

    /// The first tick after `past` that has timers.
    #[inline]
    fn next_tick(&self) -> Option<u64> {
        if self.occupied_words == 0 {
            return None;
        }
        let first = self.past + 1;
        let start = bucket(first);
        // The wheel starts in the middle of a word. The bits before that are the end of the wheel
        // and come last.
        let later = self.occupied[start / 64] & (u64::MAX << (start % 64));
        let (index, word) = if later == 0 {
            let after = start / 64 + 1;
            let distance = self
                .occupied_words
                .rotate_right(after as u32 % 64)
                .trailing_zeros() as usize;
            let index = (after + distance) % WORDS;
            (index, self.occupied[index])
        } else {
            (start / 64, later)
        };
        let found = index * 64 + word.trailing_zeros() as usize;
        Some(first + ((found + BUCKETS - start) % BUCKETS) as u64)
    }
}

fn bucket(tick: u64) -> usize {
    tick as usize % BUCKETS
}

/// The resolution of the timers.
const TICK: Duration = Duration::from_millis(16);

const TICK_NANOSECONDS: u64 = TICK.as_nanos() as u64;

/// The wheel covers 65 s, more than most timeouts, so most timers are set only once.
const BUCKETS: usize = 4096;
const WORDS: usize = BUCKETS / 64;

const NO_SLOT: u32 = u32::MAX;
const NO_TICK: u64 = u64::MAX;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn seconds(count: u64) -> Time {
        Time::ZERO + Duration::from_secs(count)
    }

    fn take_all_expired(timers: &mut Timers, now: Time) -> Vec<usize> {
        std::iter::from_fn(|| timers.take_expired(now)).collect()
    }

    #[test]
    fn timers_expire_in_order_and_removed_ones_do_not_expire() {
        let mut timers = Timers::new();
        timers.set(1, seconds(2));
        timers.set(2, seconds(1));
        assert_eq!(timers.take_expired(Time::ZERO), None);
        assert_eq!(take_all_expired(&mut timers, seconds(3)), [2, 1]);
        timers.set(2, seconds(5));
        timers.set(1, seconds(4));
        timers.remove(1);
        assert_eq!(take_all_expired(&mut timers, seconds(6)), [2]);
        assert_eq!(timers.next(), None);
    }

    #[test]
    fn a_timer_moves_to_an_earlier_time_but_not_to_a_later_one() {
        let mut timers = Timers::new();
        timers.set(7, seconds(3));
        timers.set(7, seconds(1));
        timers.set(7, seconds(2));
        assert_eq!(take_all_expired(&mut timers, seconds(1) + TICK), [7]);
    }

    #[test]
    fn a_timer_beyond_the_wheel_expires_at_its_end() {
        let mut timers = Timers::new();
        timers.set(0, seconds(1_000_000));
        let next = timers.next().unwrap();
        assert!(next > seconds(60) && next < seconds(70));
        assert_eq!(take_all_expired(&mut timers, next), [0]);
    }

    #[test]
    fn after_a_long_pause_a_timer_that_is_set_again_does_not_expire_for_ever() {
        let mut timers = Timers::new();
        timers.set(0, seconds(1));
        let now = seconds(1000);
        let mut expired = 0;
        while let Some(slot) = timers.take_expired(now) {
            timers.set(slot, now + Duration::from_secs(10));
            expired += 1;
            assert!(expired < 100);
        }
        assert_eq!(timers.next(), Some(now + Duration::from_secs(10)));
    }

    proptest! {
        /// Compares the wheel with a map from slots to times.
        #[test]
        fn within_the_wheel_no_timer_expires_early_or_more_than_two_ticks_late(
            steps in prop::collection::vec((0..20_usize, 0..60_000_u64, any::<bool>(), 0..500_u64), 1..200),
        ) {
            let mut now = Time::ZERO;
            let mut timers = Timers::new();
            let mut expected = std::collections::BTreeMap::new();
            for (slot, after, remove, passes) in steps {
                if remove {
                    timers.remove(slot);
                    expected.remove(&slot);
                } else {
                    let at = now + Duration::from_millis(after);
                    timers.set(slot, at);
                    let entry = expected.entry(slot).or_insert(at);
                    *entry = at.min(*entry);
                }
                now = now + Duration::from_millis(passes);
                while let Some(slot) = timers.take_expired(now) {
                    let at = expected.remove(&slot);
                    prop_assert!(at.is_some_and(|at| at <= now), "{slot} is early");
                }
                prop_assert!(expected.values().all(|at| *at + 2 * TICK > now), "one is late");
            }
            prop_assert_eq!(timers.next().is_some(), !expected.is_empty());
        }
    }
}
