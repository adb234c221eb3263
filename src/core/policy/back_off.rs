//! The back-off: a node that repeatedly loses a VIP gets it back after growing delays.
//!
//! Each node counts the losses of all others, because one that crashes can't count its own.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::model::{MemberId, Time};

/// How often a node may lose a VIP before the failback to it is delayed.
const FREE_LOSSES: u32 = 3;
const FIRST_DELAY: Duration = Duration::from_secs(30);
/// The delay before a holder offers the VIP again to a node that didn't take it. It doubles with
/// each further offer.
const FIRST_RETRY: Duration = Duration::from_secs(1);
const LONGEST_DELAY: Duration = Duration::from_secs(600);
/// The count of a node's losses of a VIP is removed after this time without a further one.
const RESET_AFTER: Duration = Duration::from_secs(2 * 600);

/// How often each node has lost one VIP lately. The counts delay the failback to a flapping node.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct FailbackBackOff {
    losses: BTreeMap<MemberId, VipLossCounts>,
    last_holder: Option<MemberId>,
}

#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
struct VipLossCounts {
    count: u32,
    /// How often this node has handed the VIP to the member since the member last held it.
    offers: u32,
    /// How often this node has escaped to the member despite the member's [marks](super::marks).
    tries: u32,
    latest: Time,
}

impl FailbackBackOff {
    /// Records the VIP's present holder. If it has changed, the previous holder has lost the VIP
    /// once more, unless an operator has ordered the move (`is_ordered`).
    pub(super) fn record_holder(&mut self, holder: MemberId, is_ordered: bool, now: Time) {
        let Some(before) = self.last_holder.replace(holder) else {
            return;
        };
        if before == holder {
            return;
        }
        let losses = self.losses.entry(before).or_default();
        if !is_ordered {
            losses.count = losses.count.saturating_add(1);
        }
        losses.offers = 0;
        losses.latest = now;
    }

    /// Records that this holder offers the VIP to the member `to`. If that member doesn't take the
    /// VIP, the next offer to it is delayed.
    pub(super) fn record_hand_over(&mut self, to: MemberId, now: Time) {
        let losses = self.losses.entry(to).or_default();
        losses.offers = losses.offers.saturating_add(1);
        losses.latest = now;
    }

    /// The node that holds the VIP, or has held it last.
    pub(super) fn last_holder(&self) -> Option<MemberId> {
        self.last_holder
    }

    /// Records an escape to the marked `member`. The next such try is delayed.
    pub(super) fn record_try(&mut self, member: MemberId) {
        let losses = self.losses.entry(member).or_default();
        losses.tries = losses.tries.saturating_add(1);
    }

    /// Resets the count of tries for each member that `has_no_mark` selects.
    pub(super) fn reset_tries(&mut self, has_no_mark: impl Fn(MemberId) -> bool) {
        for (id, losses) in &mut self.losses {
            if has_no_mark(*id) {
                losses.tries = 0;
            }
        }
    }

    /// The earliest time for an escape to the marked `member`. The first try happens at once. The
    /// second waits for 30 s after the member has lost the VIP, and each further one twice as long.
    pub(super) fn next_try_at(&self, member: MemberId) -> Time {
        match self.losses.get(&member) {
            Some(losses) if losses.tries > 0 => {
                losses.latest + exponential_delay(FIRST_DELAY, losses.tries)
            }
            _ => Time::ZERO,
        }
    }

    /// Removes the counts of lost VIPs that haven't changed for 20 minutes, and those of the
    /// members for which `keep` is false.
    pub(super) fn prune_vip_loss_counts(&mut self, keep: impl Fn(MemberId) -> bool, now: Time) {
        self.losses
            .retain(|id, losses| now < losses.latest + RESET_AFTER && keep(*id));
    }

    /// When the next member's count of losses expires. `None` if there is no count.
    pub(super) fn deadline(&self) -> Option<Time> {
        let all = self.losses.values();
        all.map(|losses| losses.latest + RESET_AFTER).min()
    }

    /// How long a member has to be better than the holder before it gets the VIP back.
    pub(super) fn failback_delay(&self, member: MemberId) -> Duration {
        let losses = self.losses.get(&member).copied().unwrap_or_default();
        let after_losses = exponential_delay(FIRST_DELAY, losses.count.saturating_sub(FREE_LOSSES));
        after_losses.max(exponential_delay(FIRST_RETRY, losses.offers))
    }

    /// The earliest time for a speculative move to `member`.
    ///
    /// A marked member waits for `time_for_others` and then for its back-off, 30 s at least.
    /// `time_for_others` is how long the speculative moves to all other nodes take. The back-off
    /// follows that time, so that a program which needs more than the grace period can start on the
    /// last node.
    pub(super) fn speculative_move_due_at(
        &self,
        member: MemberId,
        is_marked: bool,
        time_for_others: Duration,
    ) -> Time {
        let Some(losses) = self.losses.get(&member) else {
            return Time::ZERO;
        };
        if is_marked {
            losses.latest + time_for_others + self.failback_delay(member).max(FIRST_DELAY)
        } else {
            losses.latest + exponential_delay(FIRST_RETRY, losses.offers)
        }
    }
}

/// An exponential delay: zero at step 0, `first` at step 1, and twice as long at each further step,
/// up to 10 minutes.
fn exponential_delay(first: Duration, step: u32) -> Duration {
    let factor = (1 << step.min(16)) / 2;
    (first * factor).min(LONGEST_DELAY)
}

#[cfg(test)]
mod tests {
    use super::*;

    const FLAPPING: MemberId = MemberId(1);
    const STEADY: MemberId = MemberId(2);

    fn lose(back_off: &mut FailbackBackOff, is_ordered: bool) -> u64 {
        back_off.record_holder(FLAPPING, false, Time::ZERO);
        back_off.record_holder(STEADY, is_ordered, Time::ZERO);
        back_off.failback_delay(FLAPPING).as_secs()
    }

    #[test]
    fn from_the_fourth_loss_on_the_delay_doubles_from_30_s_to_10_minutes() {
        let mut back_off = FailbackBackOff::default();
        let delays = [false; 10].map(|is_ordered| lose(&mut back_off, is_ordered));
        assert_eq!(delays, [0, 0, 0, 30, 60, 120, 240, 480, 600, 600]);
        for (seconds, delay) in [(1199, 600), (1200, 0)] {
            back_off.prune_vip_loss_counts(|_| true, Time::ZERO + Duration::from_secs(seconds));
            assert_eq!(back_off.failback_delay(FLAPPING).as_secs(), delay);
        }
    }

    #[test]
    fn the_moves_of_an_operator_cause_no_delay() {
        let mut back_off = FailbackBackOff::default();
        let delays = [true; 5].map(|is_ordered| lose(&mut back_off, is_ordered));
        assert_eq!(delays, [0; 5]);
    }

    #[test]
    fn a_member_that_did_not_take_the_vip_is_tried_again_after_1_s_and_then_2_s() {
        let mut back_off = FailbackBackOff::default();
        for seconds in [1, 2, 4] {
            back_off.record_hand_over(FLAPPING, Time::ZERO);
            assert_eq!(back_off.failback_delay(FLAPPING).as_secs(), seconds);
        }
        assert_eq!(lose(&mut back_off, false), 0);
    }
}
