//! The evaluation of two tests of the packets that nodes pass on to each other. The *spread check*
//! sends datagrams that a peer returns, and shows whether a VIP's packets arrive from that peer.
//! The other test shows whether the host's firewall lets out the packets that this node passes on.

use std::time::Duration;

use super::protocol::SpreadCheckResult;
use chinthe_model::Mac;

/// The spread check, which tests whether packets that a peer passes on arrive here, fails after
/// this many regular attempts in a row in which not all test datagrams came back.
const MISSES: u32 = 4;
/// How many attempts in quick succession test whether packets from a new peer arrive here. They are
/// quick because a node waits for the result before it serves clients. Their failures don't count:
/// the peer may still be installing its rules.
const QUICK_ATTEMPTS: u32 = 2;
/// The time between the first, quick attempts to test whether packets from a new peer arrive here.
pub(super) const QUICK_ATTEMPT_TIME: Duration = Duration::from_millis(50);

/// The state of one VIP's spread check: a test with datagrams that a peer node sends back, which
/// shows whether the VIP's packets arrive here when that peer passes them on.
#[derive(Debug, Clone, Default)]
pub(super) struct SpreadCheck {
    /// The node that passes packets on to this one, or would do so after a move.
    pub(super) peer: Option<Mac>,
    attempts: u32,
    misses: u32,
    reported: Option<SpreadCheckResult>,
}

impl SpreadCheck {
    pub(super) fn new(peer: Option<Mac>) -> Self {
        Self {
            peer,
            ..Self::default()
        }
    }

    /// Whether the next test datagrams should be sent before the regular interval has passed,
    /// because the peer is new and there is no result yet.
    pub(super) fn needs_early_test_packets(&self) -> bool {
        self.peer.is_some() && self.reported.is_none() && self.attempts < QUICK_ATTEMPTS
    }

    /// Records which test datagrams the peer has sent back in one attempt. Returns the check's
    /// overall result if that has changed.
    pub(super) fn record_returned_test_packets(
        &mut self,
        reached: SpreadCheckResult,
    ) -> Option<SpreadCheckResult> {
        if reached == SpreadCheckResult::ByAll {
            self.misses = 0;
        } else if !self.needs_early_test_packets() {
            self.misses = self.misses.saturating_add(1);
        }
        self.attempts = self.attempts.saturating_add(1);
        let is_known = reached == SpreadCheckResult::ByAll || self.misses >= MISSES;
        let is_new = is_known && self.reported != Some(reached);
        let verdict = is_new.then_some(reached);
        self.reported = verdict.or(self.reported);
        verdict
    }
}

/// Whether the host's firewall lets out the packets of one IP version that this node passes on.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct PassedOnPackets {
    /// How many periodic checks have found that this node passed packets on, but that none left the
    /// host. The count restarts when a packet leaves, or the node stops passing packets on.
    pub(super) misses: u32,
    /// The guard has reported to the daemon that the host's firewall drops the passed-on packets,
    /// and none has left since.
    pub(super) is_reported: bool,
}

impl PassedOnPackets {
    /// Whether the host's firewall drops the packets that this node passes on to other nodes. That
    /// takes two checks in which none has left, because one can miss a packet that is still on its
    /// way.
    pub(super) fn are_dropped_by_firewall(self) -> bool {
        self.misses > 1
    }

    /// Records whether any packet that this node has passed on to another node has left the host
    /// since the last check. Returns whether the daemon needs a report.
    pub(super) fn record_whether_packets_left(&mut self, have_left: bool) -> bool {
        if have_left {
            return std::mem::take(self).is_reported;
        }
        self.misses = self.misses.saturating_add(1);
        self.is_reported |= self.are_dropped_by_firewall();
        self.are_dropped_by_firewall()
    }
}
