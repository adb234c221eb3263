//! The schedule of the `notify` commands, which run when a VIP changes its state. They can move an
//! address at a provider or start a program, so the last run has to be the one for the present
//! state, and has to succeed.
//!
//! | reason | the commands run |
//! |---|---|
//! | a transition | at once |
//! | they have failed | again after 1 s, 2 s, 4 s and so on, up to a minute |
//! | another node has held the VIP, too | again on the holder, when the commands of that node have ended |
//! | the path checks of the holder fail, and no program is still starting | again at once, then with pauses that grow up to an hour |
//! | the node is no candidate after its start | for FAULT, as in keepalived |

use std::collections::BTreeMap;
use std::time::Duration;

use crate::local::NodeObservation;
use crate::model::timing::OUTDATED_NOTIFY_TIME;
use crate::model::{Cause, Time, Transition, VipId, VipState};
use crate::vip::{VipInstance, Vips};
use chinthe_election::members::Members;

/// After a split brain, the remaining holder runs its `notify` commands again, so that they have
/// the last effect. It waits this long after the last sign of the other holder, until that node's
/// commands have surely ended.
const AFTER_CONFLICT: Duration = OUTDATED_NOTIFY_TIME.saturating_add(Duration::from_millis(500));
/// The first and the longest pause before failed `notify` commands run again.
const FAILURE_PAUSES: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));
/// The first and the longest pause between runs of `notify` while the path checks fail. The pauses
/// grow long, because the commands may only send mail, and a firewall may fail the checks for good.
const PATH_PAUSES: (Duration, Duration) = (Duration::from_secs(4), Duration::from_secs(3600));
/// After its start, a ready node has this time to become a candidate before `notify` runs for
/// FAULT. The first results of its checks may still be missing.
const FIRST_RESULTS: Duration = Duration::from_secs(2);
/// If a node is still no candidate this long after its start, `notify` runs for FAULT, even if the
/// node isn't ready.
const LONGEST_START: Duration = Duration::from_secs(10);

/// The state of the `notify` commands of each VIP that has any: whether they are running, and when
/// they have to run again.
#[derive(Debug, Default)]
pub struct NotifySchedule(BTreeMap<VipId, VipNotifyRuns>);

/// A run of a VIP's `notify` commands that is due although the VIP's state has not changed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NotifyRepetition {
    /// The arguments for the `notify` commands: a transition of the VIP from its present state to
    /// the same state.
    pub transition: Transition,
    /// This run is a retry after a failure, so only the `notify` commands that have failed need to
    /// run.
    pub is_after_failure: bool,
}

#[derive(Debug, Default)]
struct VipNotifyRuns {
    /// The time of the VIP's transition whose `notify` commands still run. `None` if none run.
    running: Option<Time>,
    /// The cause of the transition that was passed to the latest run of the `notify` commands.
    cause: Option<Cause>,
    /// When the `notify` commands run for the state FAULT, if the VIP stays in `Initialize` after
    /// the node's start.
    fault_at: Option<Time>,
    after_failure: Retry,
    for_path: Retry,
    after_conflict: Option<Time>,
    /// The highest term (number of a hold) of the VIP that this node has seen. If a member
    /// advertises a higher one, another node has held the VIP, even if that hold is over. The
    /// holder then runs its `notify` commands again.
    term: u32,
}

/// The schedule of retries with exponential backoff.
#[derive(Debug, Default)]
struct Retry {
    due_at: Option<Time>,
    pause: Duration,
}

impl Retry {
    fn schedule_with_backoff(&mut self, (first, longest): (Duration, Duration), now: Time) {
        self.pause = (self.pause * 2).clamp(first, longest);
        self.due_at = Some(now + self.pause);
    }
}

impl NotifySchedule {
    /// Records that the `notify` commands for a VIP's transition have begun. That cancels all
    /// planned repetitions for the VIP.
    pub fn record_transition(&mut self, transition: &Transition) {
        let Transition {
            vip,
            at,
            cause,
            term,
            ..
        } = *transition;
        self.0.insert(
            vip,
            VipNotifyRuns {
                running: Some(at),
                cause: Some(cause),
                term,
                ..VipNotifyRuns::default()
            },
        );
    }

    /// Records that the `notify` commands for a transition have ended, and schedules a retry if
    /// they have failed. Returns `false`, and changes nothing, if a later run has replaced them.
    pub fn record_result(&mut self, transition: &Transition, has_failed: bool, now: Time) -> bool {
        let is_latest = |runs: &&mut VipNotifyRuns| {
            (runs.running, runs.cause) == (Some(transition.at), Some(transition.cause))
        };
        let Some(runs) = self.0.get_mut(&transition.vip).filter(is_latest) else {
            return false;
        };
        runs.running = None;
        if has_failed {
            runs.after_failure
                .schedule_with_backoff(FAILURE_PAUSES, now);
        } else {
            runs.after_failure = Retry::default();
        }
        true
    }

    /// Records a split brain: a member advertises that it holds a VIP that this node holds, too.
    /// The VIP's `notify` commands will run again afterwards.
    pub fn record_conflict(&mut self, vip: VipId, now: Time) {
        if let Some(runs) = self.0.get_mut(&vip) {
            runs.after_conflict = Some(now + AFTER_CONFLICT);
        }
    }

    /// Lets failed `notify` commands run again at once, because a reload may have corrected them.
    pub fn retry_failed_commands_now(&mut self, now: Time) {
        for runs in self
            .0
            .values_mut()
            .filter(|runs| runs.after_failure.due_at.is_some())
        {
            runs.after_failure = Retry {
                due_at: Some(now),
                pause: Duration::ZERO,
            };
        }
    }

    /// Whether the `notify` commands of any VIP still run.
    pub fn has_running_commands(&self) -> bool {
        self.0.values().any(|runs| runs.running.is_some())
    }

    /// The VIPs whose `notify` commands still have to run, each with the cause for that run. An
    /// upgrade passes them to the new daemon.
    pub fn pending_runs(&self) -> impl Iterator<Item = (VipId, Cause)> {
        let is_owed = |runs: &VipNotifyRuns| {
            runs.fault_at
                .or(runs.after_failure.due_at)
                .or(runs.after_conflict)
                .is_some()
        };
        let owed = self.0.iter().filter(move |(_, runs)| is_owed(runs));
        owed.map(|(vip, runs)| (*vip, runs.cause.unwrap_or(Cause::Ineligible)))
    }

    /// Initializes the schedule in the new daemon of an upgrade. The old daemon has run all
    /// `notify` commands except those of the VIPs in `owed`, its
    /// [`pending_runs`](Self::pending_runs). These become due at once.
    pub fn restore(
        &mut self,
        owed: &BTreeMap<VipId, Cause>,
        vips: &Vips,
        members: &Members,
        now: Time,
    ) {
        for vip in vips {
            let cause = owed.get(&vip.id()).copied();
            let after_failure = Retry {
                due_at: cause.map(|_| now),
                pause: Duration::ZERO,
            };
            let term = vip.term().max(members.highest_term(vip.id()));
            self.0.insert(
                vip.id(),
                VipNotifyRuns {
                    cause,
                    after_failure,
                    term,
                    ..VipNotifyRuns::default()
                },
            );
        }
    }

    /// Returns the runs of `notify` that are due without a transition, and counts them as begun.
    pub fn take_due_repetitions(
        &mut self,
        node: NodeObservation,
        vips: &Vips,
        members: &Members,
        now: Time,
    ) -> Vec<NotifyRepetition> {
        let notifies = |vip: &VipInstance| vip.has_notify() && !node.is_witness;
        self.0
            .retain(|id, runs| runs.running.is_some() || vips.get(*id).is_some_and(notifies));
        let due = vips.iter().filter(|vip| notifies(vip)).filter_map(|vip| {
            let first = || VipNotifyRuns {
                fault_at: Some(now + LONGEST_START),
                term: vip.term(),
                ..VipNotifyRuns::default()
            };
            self.0
                .entry(vip.id())
                .or_insert_with(first)
                .take_due_repetition(vip, node, vips, members, now)
        });
        due.collect()
    }
}

impl VipNotifyRuns {
    fn take_due_repetition(
        &mut self,
        vip: &VipInstance,
        node: NodeObservation,
        vips: &Vips,
        members: &Members,
        now: Time,
    ) -> Option<NotifyRepetition> {
        let id = vip.id();
        let state = vip.state();
        let first_results_at = node.is_ready.then_some(now + FIRST_RESULTS);
        self.fault_at = match (state, self.fault_at) {
            (VipState::Initialize, Some(at)) => Some(at.min(first_results_at.unwrap_or(at))),
            _ => None,
        };
        let term = members.highest_term(id);
        if vip.is_holding() && term > self.term {
            self.term = term;
            self.after_conflict = Some(now + AFTER_CONFLICT);
        }
        if vips.needs_repeated_notify(id, now) {
            self.for_path.due_at.get_or_insert(now);
        } else {
            // The path works again. Keep the length of the pause, so that a path that fails again
            // and again causes few runs.
            self.for_path.due_at.take_if(|at| now >= *at);
        }
        if self.running.is_some() {
            return None;
        }
        let take = |time: &mut Option<Time>| time.take_if(|at| now >= *at).is_some();
        let (cause, is_after_failure) = if take(&mut self.fault_at) {
            (vip.ineligibility().unwrap_or(Cause::Ineligible), false)
        } else if take(&mut self.after_conflict) {
            (Cause::Conflict, false)
        } else if take(&mut self.after_failure.due_at) {
            (self.cause.unwrap_or(Cause::Ready), true)
        } else if self.after_failure.due_at.is_none() && take(&mut self.for_path.due_at) {
            self.for_path.schedule_with_backoff(PATH_PAUSES, now);
            (Cause::PathFailed, false)
        } else {
            return None;
        };
        self.running = Some(now);
        self.cause = Some(cause);
        let priority = vip.candidacy().effective_priority;
        let transition = Transition {
            vip: id,
            from: state,
            to: state,
            cause,
            at: now,
            priority,
            term: vip.term(),
            phases: None,
        };
        Some(NotifyRepetition {
            transition,
            is_after_failure,
        })
    }
}
