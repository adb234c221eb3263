//! Whether the packets that nodes pass on arrive: the verdicts on the spread check, and on the
//! packets that this node passes on in a ring.

use std::time::Duration;

use super::protocol::Reached;
use crate::model::Mac;

/// The spread check fails after this many ticks without a reply.
const MISSES: u32 = 4;
/// A new peer gets this many rounds at once, because a node waits for the result before it serves.
/// Their misses don't count: the peer may still be installing its rules.
const QUICK_ROUNDS: u32 = 2;
pub(super) const QUICK_ROUND: Duration = Duration::from_millis(50);

/// The spread check of one VIP.
#[derive(Debug, Clone, Default)]
pub(super) struct SpreadCheck {
    /// The node that passes packets on to this one, or would do so after a move.
    pub(super) peer: Option<Mac>,
    rounds: u32,
    misses: u32,
    reported: Option<Reached>,
}

impl SpreadCheck {
    pub(super) fn new(peer: Option<Mac>) -> Self {
        Self {
            peer,
            ..Self::default()
        }
    }

    /// Whether the next round should come before the next tick.
    pub(super) fn is_urgent(&self) -> bool {
        self.peer.is_some() && self.reported.is_none() && self.rounds < QUICK_ROUNDS
    }

    /// Records the result of a round. Returns the verdict if it has changed.
    pub(super) fn record(&mut self, reached: Reached) -> Option<Reached> {
        if reached == Reached::ByAll {
            self.misses = 0;
        } else if !self.is_urgent() {
            self.misses = self.misses.saturating_add(1);
        }
        self.rounds = self.rounds.saturating_add(1);
        let is_known = reached == Reached::ByAll || self.misses >= MISSES;
        let is_new = is_known && self.reported != Some(reached);
        let verdict = is_new.then_some(reached);
        self.reported = verdict.or(self.reported);
        verdict
    }
}

/// Whether the host's firewall lets out the packets of one IP version that this node passes on.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct RingPackets {
    /// How many renewals have found that packets were passed on but none left the host, since one
    /// last left or the ring ended.
    pub(super) misses: u32,
    /// The daemon has got a report that the packets are dropped, and none has left since.
    pub(super) is_reported: bool,
}

impl RingPackets {
    /// A single miss can be a packet that was on its way during the renewal.
    pub(super) fn are_dropped(self) -> bool {
        self.misses > 1
    }

    /// Records whether any packet has left since the last renewal. Returns whether the daemon needs
    /// a report.
    pub(super) fn record(&mut self, have_left: bool) -> bool {
        if have_left {
            return std::mem::take(self).is_reported;
        }
        self.misses = self.misses.saturating_add(1);
        self.is_reported |= self.are_dropped();
        self.are_dropped()
    }
}
