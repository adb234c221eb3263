//! Failback damping: a node that repeatedly loses a VIP and recovers gets it back after growing
//! delays.
//!
//! The first three failbacks happen at once, because an operator at work isn't a fault. Each later
//! one waits since the one before: 30 s, then twice as long each time, up to 10 minutes. The count
//! starts again after 20 minutes without a failback, and when the member leaves in an orderly way.
//! If a member doesn't take the VIP, the next attempts wait 1 s, 2 s, 4 s and so on.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::model::{MemberId, Time};

/// How many failbacks to a node happen without a delay.
const UNDAMPED: u32 = 3;
const FIRST_DELAY: Duration = Duration::from_secs(30);
/// The first delay before a failback is tried again, if the member didn't take the VIP.
const FIRST_RETRY: Duration = Duration::from_secs(1);
const LONGEST_DELAY: Duration = Duration::from_secs(600);
/// After this time without a failback to a node, its count of failbacks starts again.
const RESET_AFTER: Duration = Duration::from_secs(2 * 600);

/// A holder's record of its failbacks of one VIP.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Damping {
    /// The failbacks to each member that has held the VIP.
    members: BTreeMap<MemberId, Failbacks>,
}

#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
struct Failbacks {
    count: u32,
    latest: Time,
    /// The member has held the VIP since the latest failback to it.
    taken: bool,
}

impl Damping {
    /// Records that `member` holds the VIP. Giving it the VIP again later is a failback.
    pub(super) fn record_holder(&mut self, member: MemberId, now: Time) {
        let first = Failbacks {
            count: 0,
            latest: now,
            taken: true,
        };
        self.members.entry(member).or_insert(first).taken = true;
    }

    /// Records that this holder gives the VIP to `member`. That counts as a failback if the member
    /// has had it before.
    pub(super) fn record_hand_over(&mut self, member: MemberId, now: Time) {
        let Some(known) = self.members.get_mut(&member) else {
            return self.record_holder(member, now);
        };
        let count = if now.since(known.latest) >= RESET_AFTER {
            0
        } else {
            known.count
        };
        *known = Failbacks {
            count: count.saturating_add(1),
            latest: now,
            taken: false,
        };
    }

    /// Removes the records of all members except those that `keep` selects.
    pub(super) fn retain(&mut self, keep: impl Fn(MemberId) -> bool) {
        self.members.retain(|id, _| keep(*id));
    }

    /// When the next delay of a failback ends.
    pub(super) fn deadline(&self, now: Time) -> Option<Time> {
        let members = self.members.keys();
        members
            .filter_map(|member| self.delayed_until(*member, now))
            .min()
    }

    /// Until when a failback to `member` is delayed, if it is.
    pub fn delayed_until(&self, member: MemberId, now: Time) -> Option<Time> {
        let Failbacks {
            count,
            latest,
            taken,
        } = *self.members.get(&member)?;
        if count == 0 || now.since(latest) >= RESET_AFTER {
            return None;
        }
        let (first, doublings) = if taken {
            (FIRST_DELAY, count.checked_sub(UNDAMPED)?)
        } else {
            (FIRST_RETRY, count - 1)
        };
        let delay = first
            .saturating_mul(1 << doublings.min(16))
            .min(LONGEST_DELAY);
        Some(latest + delay).filter(|until| now < *until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Time {
        Time::from_nanos(seconds * 1_000_000_000)
    }

    #[test]
    fn the_delay_of_repeated_failbacks_doubles_from_30_s_to_10_minutes() {
        let member = MemberId(1);
        let mut damping = Damping::default();
        let mut now = at(1000);
        damping.record_holder(member, now);
        for _ in 0..UNDAMPED {
            assert_eq!(
                damping.delayed_until(member, now),
                None,
                "the first ones are not delayed"
            );
            damping.record_hand_over(member, now);
            damping.record_holder(member, now);
        }
        now = damping.delayed_until(member, now).expect("it repeats");
        let mut waits = Vec::new();
        for _ in 0..7 {
            damping.record_hand_over(member, now);
            damping.record_holder(member, now);
            let until = damping.delayed_until(member, now).expect("it repeats");
            waits.push(until.since(now).as_secs());
            now = until;
            assert_eq!(damping.delayed_until(member, now), None);
        }
        assert_eq!(waits, [60, 120, 240, 480, 600, 600, 600]);
        assert_eq!(
            damping.delayed_until(MemberId(2), now),
            None,
            "other members are not affected"
        );
    }

    #[test]
    fn the_count_starts_again_after_20_minutes_and_when_the_member_has_left() {
        let member = MemberId(1);
        let mut damping = Damping::default();
        damping.record_holder(member, at(0));
        (0..5).for_each(|_| damping.record_hand_over(member, at(0)));
        for _ in 0..UNDAMPED {
            damping.record_hand_over(member, at(1200));
            damping.record_holder(member, at(1200));
        }
        assert_eq!(damping.delayed_until(member, at(1200)), Some(at(1230)));
        damping.retain(|id| id != member);
        assert_eq!(damping.delayed_until(member, at(1200)), None);
    }

    #[test]
    fn a_member_that_did_not_take_the_vip_is_tried_again_after_1_s_and_then_2_s() {
        let member = MemberId(1);
        let mut damping = Damping::default();
        damping.record_holder(member, at(0));
        damping.record_hand_over(member, at(10));
        assert_eq!(damping.delayed_until(member, at(10)), Some(at(11)));
        damping.record_hand_over(member, at(11));
        assert_eq!(damping.delayed_until(member, at(11)), Some(at(13)));
    }
}
