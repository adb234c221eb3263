//! The control loop of a daemon, as a sequence of steps. The real driver and the simulator both
//! carry them out.
//!
//! ```text
//!   wake ─> read guard ─> read peers ─> read the rest ─> decide ─> send orders ─> supervise ─> report ─> stop? ─> sleep
//! ```
//!
//! The process can pause in any step. So the decision uses the time at which the round woke: all
//! that had arrived by then is read (R1 of `PROTOCOL.md`). The orders leave after the messages, so
//! a probe follows its claim (R4).

use std::ops::RangeInclusive;
use std::time::Duration;

use super::supervisor::{self, Supervisor};
use super::{Core, Input};
use crate::model::Time;
use crate::model::timing::{ARP_CONVERGENCE, LONGEST_SLEEP};
use crate::output::Output;
use crate::vip::VipInstance;

/// The process counts as having paused if it wakes more than half an advertisement interval late.
/// That threshold is clamped to this range.
const SHORTEST_PAUSE: RangeInclusive<Duration> =
    Duration::from_millis(15)..=Duration::from_millis(50);
/// How long a stopping node waits until its successors have acknowledged its resignations, and
/// until gossip has announced that it leaves.
const STOP_TIMEOUT: Duration = Duration::from_millis(500);

/// The next step that the daemon has to carry out in a round (one pass) of its control loop.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(clippy::large_enum_variant, reason = "most steps are outputs")]
pub enum RoundStep {
    /// The control loop has woken this much later than planned, so the process was paused.
    Paused(Duration),
    /// [Record](Core::record) the inputs that follow from the guard's reports.
    ReadGuard,
    /// Record all messages of other nodes that have arrived.
    ReadPeers,
    /// Record all inputs that come neither from the guard nor from other nodes, such as the results
    /// of health checks.
    ReadOthers,
    /// Carry out an output of the core. An order for the guard is only queued, so that it leaves
    /// after the messages of the same decision.
    Output(Output),
    /// Send the queued orders to the guard process.
    SendOrders,
    /// Replace the guard, or ask it for a heartbeat.
    Guard(supervisor::SupervisorAction),
    /// All decisions of this round are carried out, so the driver can update status and gossip.
    Report,
    /// The node stops: accept no more clients.
    CloseListeners,
    /// The node stops: announce that by gossip.
    LeaveGossip,
    /// The node has stopped: end the control loop.
    Exit,
    /// Wait for an input, until this time at most.
    Sleep(Time),
}

/// The position of the control loop in its sequence of steps.
#[derive(Debug, Clone, Default)]
pub struct ControlLoopRound {
    phase: Phase,
    deadline: Option<Time>,
    woke_at: Time,
    /// When a stopping node exits even if the other nodes have not acknowledged its resignations.
    /// It is postponed while connections still drain.
    exit_at: Option<Time>,
    has_closed_listeners: bool,
    is_leaving_gossip: bool,
}

#[derive(Debug, Clone, Copy, Default)]
enum Phase {
    #[default]
    Wake,
    ReadGuard,
    ReadPeers,
    ReadOthers,
    Decide,
    SendOrders,
    Supervise,
    Stop,
}

impl ControlLoopRound {
    /// When the control loop woke for the present round. All decisions of the round are made as of
    /// this time.
    pub fn woke_at(&self) -> Time {
        self.woke_at
    }

    /// Returns the next step of the control loop. Call this when the last one is done.
    /// `has_left_gossip` is true once gossip has announced this node's leave, some time after
    /// [`RoundStep::LeaveGossip`].
    pub fn next_step(
        &mut self,
        core: &mut Core,
        supervisor: &mut Supervisor,
        has_left_gossip: bool,
        now: Time,
    ) -> RoundStep {
        loop {
            if let Some(output) = core.poll_output() {
                return RoundStep::Output(output);
            }
            let step;
            (step, self.phase) = match self.phase {
                Phase::Wake => (
                    self.begin_and_detect_pause(core, supervisor, now),
                    Phase::ReadGuard,
                ),
                Phase::ReadGuard => (Some(RoundStep::ReadGuard), Phase::ReadPeers),
                Phase::ReadPeers => (Some(RoundStep::ReadPeers), Phase::ReadOthers),
                Phase::ReadOthers => (Some(RoundStep::ReadOthers), Phase::Decide),
                Phase::Decide => {
                    core.decide(self.woke_at);
                    (None, Phase::SendOrders)
                }
                Phase::SendOrders => (Some(RoundStep::SendOrders), Phase::Supervise),
                Phase::Supervise => match core.supervise_guard(supervisor, self.woke_at, now) {
                    Some(action) => (Some(RoundStep::Guard(action)), Phase::SendOrders),
                    None => (Some(RoundStep::Report), Phase::Stop),
                },
                Phase::Stop => match self.next_shutdown_step(core, has_left_gossip, now) {
                    Some(step) => (Some(step), Phase::Stop),
                    None => (Some(self.plan_sleep(core, supervisor, now)), Phase::Wake),
                },
            };
            if let Some(step) = step {
                return step;
            }
        }
    }

    /// Begins a round of the control loop, and returns `RoundStep::Paused` if the process has woken
    /// too late. The election is safe without detecting a pause. But the guard may have paused too,
    /// and needs more time to reply, and the other nodes may have changed the ring in which they
    /// pass packets on.
    fn begin_and_detect_pause(
        &mut self,
        core: &mut Core,
        supervisor: &mut Supervisor,
        now: Time,
    ) -> Option<RoundStep> {
        self.woke_at = now;
        let shortest =
            (core.node.timing.interval / 2).clamp(*SHORTEST_PAUSE.start(), *SHORTEST_PAUSE.end());
        let late = Some(now.since(self.deadline?)).filter(|late| *late > shortest)?;
        supervisor.extend_answer_time(now);
        core.record(Input::Paused(late), now);
        Some(RoundStep::Paused(late))
    }

    fn plan_sleep(&mut self, core: &Core, supervisor: &Supervisor, now: Time) -> RoundStep {
        let deadline = supervisor
            .next_deadline()
            .into_iter()
            .fold(core.next_deadline(now), Time::min);
        RoundStep::Sleep(*self.deadline.insert(deadline.min(now + LONGEST_SLEEP)))
    }

    /// The next step of a node that is stopping, if one is due. It leaves gossip only after it has
    /// handed over its VIPs and their connections have drained, because the new holders pass
    /// packets only to a member.
    fn next_shutdown_step(
        &mut self,
        core: &Core,
        has_left_gossip: bool,
        now: Time,
    ) -> Option<RoundStep> {
        let since = core.node.stop?.since;
        if core
            .vips()
            .iter()
            .any(VipInstance::has_addresses_hidden_from_arp)
        {
            self.exit_at = Some(now + STOP_TIMEOUT);
            let is_due = now.since(since) > ARP_CONVERGENCE
                && !std::mem::replace(&mut self.has_closed_listeners, true);
            return is_due.then_some(RoundStep::CloseListeners);
        }
        let has_left = self.is_leaving_gossip && has_left_gossip;
        if now > self.exit_at.unwrap_or(since + STOP_TIMEOUT) || core.is_stopped() && has_left {
            return Some(RoundStep::Exit);
        }
        let is_due = core.is_stopped() && !std::mem::replace(&mut self.is_leaving_gossip, true);
        is_due.then_some(RoundStep::LeaveGossip)
    }
}
