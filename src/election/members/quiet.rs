//! The timers of a *quiet* member: a backup at rest, which advertises only once a second (R25 of
//! `PROTOCOL.md`). Its silence shows little, so a node that needs to know whether it runs sends it
//! queries (R26).
//!
//! ```text
//!   advertisement      the next one   queries   suspect       unresponsive        dead
//!        0 ──────────────── 1 s ────── 1.35 s ── 1.5 s ────────── 2 s ──────────── 2.9 s
//! ```

use std::time::Duration;

use chinthe_model::{Advertisement, Time, VipAdvertisement, VipState};

/// The interval that a quiet node announces.
pub const QUIET_INTERVAL: Duration = Duration::from_secs(1);
/// A quiet member is suspect if it doesn't answer within this time. An answer counts for as long.
const ANSWER_TIME: Duration = Duration::from_millis(150);
/// A quiet member gets queries when it has been silent for this long. So a lost advertisement doesn't
/// make it suspect.
const OVERDUE: Duration = Duration::from_millis(1350);
/// The silence after which elections no longer wait for a quiet member.
pub(super) const UNRESPONSIVE: Duration = Duration::from_secs(2);
/// The silence after which a quiet member is dead at the earliest. It can pause just before its
/// advertisement is due, and then still has about the default `hang_timeout`.
pub(super) const DEAD: Duration = Duration::from_millis(2900);
/// The time between two queries doubles from `FIRST_RETRY` to `LONGEST_RETRY`.
const FIRST_RETRY: Duration = Duration::from_millis(25);
const LONGEST_RETRY: Duration = Duration::from_millis(100);

pub(super) fn is_sender_quiet(advertisement: &Advertisement) -> bool {
    advertisement.interval == QUIET_INTERVAL && may_sender_be_quiet(advertisement)
}

/// Whether the sender of an advertisement is a backup without connections of a VIP, and no voter. Any
/// other node can have a long interval only by its configuration, or in a large cluster.
pub(super) fn may_sender_be_quiet(advertisement: &Advertisement) -> bool {
    let is_passive =
        |vip: &VipAdvertisement| vip.state != VipState::Active && !vip.claims && !vip.in_ring;
    advertisement.voters.ids().is_empty()
        && !advertisement.leaving
        && advertisement.vips.iter().all(is_passive)
}

/// The queries to one quiet member.
#[derive(Debug, Clone, Copy)]
pub(super) struct Queries {
    /// When the first one is due, or was sent.
    first_at: Time,
    pub(super) next_at: Time,
    /// When the member has last answered.
    last_answer: Option<Time>,
}

impl Queries {
    /// The schedule of a member that has become quiet with an advertisement that arrived `at`.
    pub(super) fn after_arrival(at: Time) -> Self {
        Self {
            first_at: at + OVERDUE,
            next_at: at + OVERDUE,
            last_answer: None,
        }
    }

    /// Ends the queries, because an advertisement has arrived.
    pub(super) fn record_arrival(&mut self, at: Time) {
        let is_answer = self.first_at <= at;
        *self = Self {
            last_answer: is_answer.then_some(at).or(self.last_answer),
            ..Self::after_arrival(at)
        };
    }

    /// Begins the queries now, unless they have begun or have just been answered.
    pub(super) fn begin(&mut self, now: Time) {
        if now < self.first_at && !self.are_answered(now) {
            (self.first_at, self.next_at) = (now, now);
        }
    }

    pub(super) fn are_answered(self, now: Time) -> bool {
        self.last_answer.is_some_and(|at| now < at + ANSWER_TIME)
    }

    /// When the member becomes suspect if it stays silent.
    pub(super) fn suspect_at(self) -> Time {
        self.first_at + ANSWER_TIME
    }

    /// Returns whether a query is due, and then schedules the next one.
    pub(super) fn take_due(&mut self, now: Time) -> bool {
        let is_due = now >= self.next_at;
        if is_due {
            self.next_at = now + now.since(self.first_at).clamp(FIRST_RETRY, LONGEST_RETRY);
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_interval_means_quiet_only_for_a_backup_without_clients_that_stays() {
        let is_quiet = |change: fn(&mut Advertisement)| {
            let mut advertisement = Advertisement {
                interval: QUIET_INTERVAL,
                vips: vec![VipAdvertisement {
                    state: VipState::Backup,
                    ..VipAdvertisement::default()
                }],
                ..Advertisement::default()
            };
            change(&mut advertisement);
            is_sender_quiet(&advertisement)
        };
        assert!(is_quiet(|_| ()));
        assert!(!is_quiet(|sent| sent.leaving = true));
        assert!(!is_quiet(|sent| sent.vips[0].state = VipState::Active));
        assert!(!is_quiet(|sent| sent.vips[0].claims = true));
        assert!(!is_quiet(|sent| sent.vips[0].in_ring = true));
    }
}
