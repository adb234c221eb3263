//! The pace of the control loop: when it has stalled, when the core's deadline counts, and the steps of a stop.

use std::ops::RangeInclusive;
use std::time::Duration;

use crate::{Core, Time};

/// The loop has stalled if it wakes up later than half an advertisement interval, but within these limits. After the longer time,
/// another candidate can have acquired a VIP in this node's place.
const SHORTEST_STALL: RangeInclusive<Duration> = Duration::from_millis(15)..=Duration::from_millis(50);
/// If reading took longer than this, more may have arrived meanwhile.
const LONG_READ: Duration = Duration::from_millis(1);
/// How long a stopping node waits until its successors have acknowledged the VIPs, and gossip its leave.
const STOP_TIMEOUT: Duration = Duration::from_millis(500);
/// Signals to stop count as one within this time. Systemd's signal arrives twice.
const SIGNAL_TIME: Duration = Duration::from_millis(300);
/// The time after a move until all clients send to the new holder. Until then new connections can arrive at the old one.
pub const ARP_CONVERGENCE: Duration = Duration::from_secs(1);

/// The times of the loop's current round.
#[derive(Debug, Default)]
pub struct Pacing {
    deadline: Time,
    woke_at: Time,
    is_deadline_postponed: bool,
}

impl Pacing {
    /// The loop has waited for `deadline`, and begins a round. Returns by how much it is late if it has stalled: then the silence
    /// of other nodes and of the guard proves nothing, because their messages may not have been read yet.
    pub fn wake(&mut self, core: &Core, deadline: Time, now: Time) -> Option<Duration> {
        (self.deadline, self.woke_at) = (deadline, now);
        Some(now.since(deadline)).filter(|late| is_stall(*late, core.interval()))
    }

    /// Whether the core gets [`Input::Deadline`](crate::Input::Deadline), now that the loop has read its inputs.
    ///
    /// A deadline counts only when everything that arrived before has been handled. After a long read the loop reads once more,
    /// but not twice in a row.
    pub fn is_deadline_due(&mut self, core: &Core, now: Time) -> bool {
        let is_due = self.woke_at >= self.deadline && self.woke_at >= core.next_deadline(self.woke_at);
        let is_long_read = now.since(self.woke_at) > LONG_READ;
        self.is_deadline_postponed = is_due && is_long_read && !self.is_deadline_postponed;
        is_due && !self.is_deadline_postponed
    }
}

/// Whether the loop has stalled, if it does something this late.
pub(crate) fn is_stall(late: Duration, interval: Duration) -> bool {
    late > (interval / 2).clamp(*SHORTEST_STALL.start(), *SHORTEST_STALL.end())
}

/// The progress of a node that stops.
#[derive(Debug)]
pub struct Shutdown {
    since: Time,
    /// When the node ends even if its successors have not acknowledged the VIPs.
    deadline: Time,
    has_closed_listeners: bool,
    is_leaving_gossip: bool,
}

/// What a node that stops has to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ShutdownStep {
    /// Accept no more clients.
    CloseListeners,
    /// Announce by gossip that the node leaves.
    LeaveGossip,
    /// End the control loop.
    Exit,
}

impl Shutdown {
    /// A stop that begins now.
    pub fn new(now: Time) -> Self {
        Self {
            since: now,
            deadline: now + STOP_TIMEOUT,
            has_closed_listeners: false,
            is_leaving_gossip: false,
        }
    }

    /// Whether a signal at this time is a second request of the operator, who does not want to wait for connections.
    pub fn is_second_request(&self, now: Time) -> bool {
        now.since(self.since) > SIGNAL_TIME
    }

    /// The step that is due. The node leaves gossip after it has handed over its VIPs, and after the connections through them:
    /// the new holders pass their packets only to a member.
    pub fn next_step(
        &mut self,
        core: &Core,
        is_draining: bool,
        has_left_gossip: bool,
        now: Time,
    ) -> Option<ShutdownStep> {
        if is_draining {
            self.deadline = now + STOP_TIMEOUT;
            let is_due = now.since(self.since) > ARP_CONVERGENCE
                && !std::mem::replace(&mut self.has_closed_listeners, true);
            return is_due.then_some(ShutdownStep::CloseListeners);
        }
        if now > self.deadline || core.is_stopped() && self.is_leaving_gossip && has_left_gossip {
            return Some(ShutdownStep::Exit);
        }
        let is_due = core.is_stopped() && !std::mem::replace(&mut self.is_leaving_gossip, true);
        is_due.then_some(ShutdownStep::LeaveGossip)
    }
}
