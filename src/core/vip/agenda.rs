//! The schedule that selects the VIPs for which a round of the control loop runs election and
//! policy.
//!
//! Nearly all inputs repeat what is known: each member advertises the same state, and the guard
//! confirms each renewal of a hold. So a VIP in a stable state *rests*, and rounds skip it until
//! one of these *wakes* it:
//!
//! * an input about this VIP, or an advertisement in which its entry has changed
//! * a change of what all VIPs share, for example the health of a backend, or the state of a member
//! * its own deadline, or the end of its rest, which lasts for a second at most
//!
//! A skipped VIP is still advertised, and its hold is renewed within its grants. So P1 and P2 of
//! `PROTOCOL.md` don't depend on the wake-ups, but the end of a conflict and a hand-over do. The
//! simulator checks that a round has the same outputs as one that decides all VIPs.

use std::time::Duration;

use crate::model::Time;
use crate::model::timing::LONGEST_SLEEP;

/// For how long after a change a VIP is decided in every round of the control loop. One decision
/// can lead to the next, for example in a group of VIPs.
const SETTLING_TIME: Duration = LONGEST_SLEEP;

/// The schedule of when the control loop has to run election and policy for each VIP, so that it
/// can skip the stable ones. VIPs are given by their position in the configuration.
#[derive(Debug, Clone, Default)]
pub(super) struct VipDecisionAgenda {
    entries: Vec<VipDueTimes>,
    /// When a change last made all VIPs due for a decision.
    woken_at: Time,
    /// The earliest `rests_until` of all entries. Before this time no VIP is due for a decision, so
    /// a round of the control loop needs to read no entry.
    rests_until: Time,
    deadline: Option<Time>,
    /// How often the control loop has run election and policy for a VIP so far, summed over all
    /// VIPs.
    pub(super) decisions: u64,
}

#[derive(Debug, Clone, Copy, Default)]
struct VipDueTimes {
    woken_at: Time,
    /// The rounds of the control loop make no decision about the VIP until this time.
    rests_until: Time,
    /// The control loop has to wake for this VIP at this time.
    deadline: Option<Time>,
}

/// A VIP for which a round of the control loop has just run election and policy, and the times at
/// which it needs that again.
pub(super) struct DecidedVip {
    /// The VIP's position in the configuration.
    pub(super) vip: usize,
    /// Until when the rounds of the control loop may skip the VIP, unless an input concerns it.
    pub(super) rests_until: Time,
    pub(super) deadline: Option<Time>,
}

impl VipDecisionAgenda {
    /// Replaces the schedule by one for `vips` VIPs, all of which are due for a decision.
    pub(super) fn reset(&mut self, vips: usize, now: Time) {
        self.entries = vec![VipDueTimes::default(); vips];
        self.deadline = None;
        self.make_all_vips_due(now);
    }

    pub(super) fn make_vip_due(&mut self, vip: usize, now: Time) {
        let entry = &mut self.entries[vip];
        entry.woken_at = now;
        entry.rests_until = Time::ZERO;
        self.rests_until = Time::ZERO;
    }

    pub(super) fn make_all_vips_due(&mut self, now: Time) {
        self.entries
            .iter_mut()
            .for_each(|entry| entry.rests_until = Time::ZERO);
        self.woken_at = now;
        self.rests_until = Time::ZERO;
    }

    /// The positions of the VIPs that need a decision at `now`, in ascending order.
    pub(super) fn due_vips(&self, now: Time) -> Vec<usize> {
        let entries = if now < self.rests_until {
            &[]
        } else {
            &self.entries[..]
        };
        (0..entries.len())
            .filter(|vip| now >= entries[*vip].rests_until)
            .collect()
    }

    /// Schedules the next decision of each VIP that this round of the control loop has decided.
    pub(super) fn schedule_decided_vips(
        &mut self,
        decided: impl Iterator<Item = DecidedVip>,
        now: Time,
    ) {
        for DecidedVip {
            vip,
            rests_until,
            deadline,
        } in decided
        {
            let entry = &mut self.entries[vip];
            if entry.deadline.is_some_and(|at| now >= at) {
                entry.woken_at = now;
            }
            let has_settled = now >= entry.woken_at.max(self.woken_at) + SETTLING_TIME;
            // End the rest a little before the deadline. A regular round then decides the VIP, and
            // usually finds that the deadline has moved. That saves a wake-up of the loop.
            let before_deadline =
                deadline.map_or(rests_until, |at| rests_until.min(at - LONGEST_SLEEP));
            entry.rests_until = if has_settled {
                before_deadline
            } else {
                Time::ZERO
            };
            entry.deadline = deadline;
            self.decisions += 1;
        }
        self.rests_until = self
            .entries
            .iter()
            .map(|entry| entry.rests_until)
            .min()
            .unwrap_or(now);
        self.deadline = self.entries.iter().filter_map(|entry| entry.deadline).min();
    }

    /// The earliest time at which the control loop has to wake for a timer of any VIP.
    pub(super) fn deadline(&self) -> Option<Time> {
        self.deadline
    }
}
