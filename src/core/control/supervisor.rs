//! The supervision of the guard: what its reports mean for the core, and when another guard
//! replaces it.
//!
//! The loss of a guard does not move a VIP. The kernel keeps the addresses for a while, and the new
//! guard inherits the holds and the draining VIPs. It removes all other VIPs. The VIPs of a guard
//! never change, so a reload with other VIPs and a new daemon need a new guard, too.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::{GuardInput, Input};
use crate::local::FenceTimer;
use crate::model::timing::{GUARD_ANSWER, HOLD_WITHOUT_GUARD, Timing};
use crate::model::{Cause, Time, VipId};
use crate::vip::{VipInput, VipInstance, Vips};
use chinthe_election::guard::{InheritedVip, OptionalKernelFeature, Report, VipOrder, VipReport};

/// The least time that a newly started guard process gets for its first report before it counts as
/// hung.
const START_TIMEOUT: Duration = Duration::from_millis(900);
/// The time between two attempts to start a guard.
const RESTART_INTERVAL: Duration = Duration::from_secs(1);
/// A guard that has sent nothing for this long is asked for a heartbeat. This time and the timeout
/// for the reply are together shorter than the rest of an address's lifetime. So a hung guard is
/// replaced before a draining VIP loses its addresses.
const IDLE_TIME: Duration = Duration::from_millis(800);
/// The least time that a guard without pending orders gets to answer a request for a heartbeat. The
/// timeout can be generous, because no client waits for the answer.
const IDLE_TIMEOUT: Duration = Duration::from_millis(500);

/// What the daemon has to do with its guard process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SupervisorAction {
    /// Ask the guard for a heartbeat.
    Ask,
    /// Kill the guard, because it does not answer.
    KillHung,
    /// Kill the guard, because it has an old configuration.
    KillOutdated,
    /// Start a guard process that inherits the state of these VIPs. If that fails, the caller
    /// records the guard as [lost](Supervisor::record_guard_lost).
    Start(BTreeMap<VipId, InheritedVip>),
}

/// The daemon's watchdog for its [guard](chinthe_election::guard). It
/// tracks whether the guard runs and answers, and which VIPs the guard has reported as held.
#[derive(Debug, Clone, Default)]
pub struct Supervisor {
    state: State,
    /// How long the guard may take to reply to an order. Normally it needs microseconds, and a busy
    /// guard sends heartbeats.
    answer_timeout: Duration,
    /// When the guard counts as hung, unless it sends a report before.
    answer_due: Option<Time>,
    /// Orders that the guard has to answer are queued, but not sent yet. The timeout for the answer
    /// starts when they are sent.
    has_unsent_orders: bool,
    idle: Idle,
    /// When the latest guard was started, if it replaced one that had died or hung; otherwise
    /// `None`.
    restarted_at: Option<Time>,
    /// The configuration has changed since the latest guard was started.
    is_outdated: bool,
    /// The VIPs whose addresses the guard has reported as held, and not yet as released or lost.
    present: BTreeSet<VipId>,
}

/// The state of the heartbeat check for a guard that has no orders to reply to.
#[derive(Debug, Default, Clone, Copy)]
enum Idle {
    /// A report of the guard has just arrived.
    #[default]
    Reported,
    SilentSince(Time),
    /// A request for a heartbeat is due, but not sent yet.
    Asking,
    AskedAt(Time),
}

#[derive(Debug, Clone, Default)]
enum State {
    #[default]
    Running,
    /// No guard runs, and the next one starts at `restart_at`. If `holds_end_at` is set, the core
    /// may continue its holds without a guard until then.
    Missing {
        restart_at: Time,
        holds_end_at: Option<Time>,
    },
    /// A new guard process has not reported its start yet. It takes over the holds of the
    /// `inherited` VIPs from the previous guard.
    Starting { inherited: BTreeSet<VipId> },
}

impl Supervisor {
    /// The supervisor of a daemon whose first guard has started.
    pub fn new(timing: Timing) -> Self {
        Self {
            answer_timeout: timing.guard_timeout(),
            ..Self::default()
        }
    }

    /// Records that an order for the guard is queued, so that sending it starts the timeout for the
    /// answer, if it needs one. An order is ignored while no guard runs: the core repeats those
    /// that are still needed.
    pub fn record_order(&mut self, order: &VipOrder, now: Time) {
        match (&mut self.state, order) {
            // A VIP is released while no guard runs. The beacons for the other VIPs keep its fence
            // open, and only a guard can remove its addresses. So start one at once.
            (State::Missing { restart_at, .. }, VipOrder::Release { .. }) => *restart_at = now,
            (State::Missing { .. }, _)
            | (
                _,
                VipOrder::Announce { .. }
                | VipOrder::SetRing(_)
                | VipOrder::Route { .. }
                | VipOrder::SetPeer(_)
                | VipOrder::Reset(_),
            ) => {}
            _ => self.has_unsent_orders = true,
        }
    }

    /// Starts the timeout for the guard's reply. It counts from the sending, because the daemon may
    /// have paused since it recorded the orders.
    pub fn record_orders_sent(&mut self, now: Time) {
        if let Idle::Asking = self.idle {
            self.idle = Idle::AskedAt(now);
        }
        if std::mem::take(&mut self.has_unsent_orders) {
            self.answer_due
                .get_or_insert(now + self.current_answer_timeout());
        }
    }

    /// Gives the guard more time for its answer: the daemon has paused, and so the guard may have
    /// paused, too.
    pub fn extend_answer_time(&mut self, now: Time) {
        self.answer_due = self
            .answer_due
            .map(|due| due.max(now + self.current_answer_timeout()));
        if let Idle::AskedAt(at) = &mut self.idle {
            *at = now;
        }
    }

    fn current_answer_timeout(&self) -> Duration {
        match self.state {
            // A starting guard gets more time. If it is slow because the machine is busy, its
            // replacement would be no faster.
            State::Starting { .. } => (self.answer_timeout * 2).max(START_TIMEOUT),
            // A guard without VIPs gets orders only for a takeover, which clients wait for.
            // Replacing it costs nothing, so the timeout is short.
            _ if self.present.is_empty() => self.answer_timeout.min(GUARD_ANSWER),
            _ => self.answer_timeout,
        }
    }

    /// Records a report of the guard, and returns the inputs for the core that follow from it.
    pub fn handle_report(&mut self, report: &Report, vips: &Vips) -> Vec<Input> {
        self.answer_due = None;
        self.idle = Idle::Reported;
        match report {
            Report::Vip(vip, report) => self
                .handle_vip_report(*vip, report.clone(), vips)
                .into_iter()
                .collect(),
            Report::Started => self.handle_guard_started(vips),
            Report::Connections(list) => {
                vec![Input::Guard(GuardInput::ConnectionsListed(list.clone()))]
            }
            Report::FenceInstalled => vec![Input::Guard(GuardInput::FenceInstalled)],
            Report::Rejected(OptionalKernelFeature::Ring, reason) => {
                vec![Input::Guard(GuardInput::RingRefused(reason.is_some()))]
            }
            _ => Vec::new(),
        }
    }

    fn handle_vip_report(&mut self, vip: VipId, report: VipReport, vips: &Vips) -> Option<Input> {
        // The function is its own inverse, so here it leads from the added addresses to their VIP.
        if let Some(own) = vips.get(vip.id_for_added_addresses()) {
            let vip = own.id();
            return Some(Input::Vip(vip, VipInput::AddedAddresses { report }));
        }
        let current_term = vips.get(vip)?.term();
        let lost = |cause| VipInput::HoldLost { cause };
        let input = match report {
            // Ignore the confirmation of an earlier term's order. That of the latest order follows.
            VipReport::Held { term, .. } if term != current_term => return None,
            VipReport::Held { until, .. } => VipInput::Held { until },
            VipReport::Released => VipInput::Released,
            VipReport::Expired => lost(Cause::HoldExpired),
            VipReport::Refused => lost(Cause::AddressRefused),
            VipReport::Removed => lost(Cause::AddressRemoved),
            VipReport::Probed {
                requested_at,
                competitors,
            } => VipInput::AddressProbed {
                requested_at,
                competitors,
            },
            VipReport::Answered { mac, by_ip } => VipInput::AddressAnswered { mac, by_ip },
            VipReport::Link { state, mac, .. } => VipInput::Link { state, mac },
            VipReport::Neighbour { address } => VipInput::Neighbour { address },
            VipReport::Gateway(answers) => VipInput::Gateway { answers },
            VipReport::Reached(reached) => VipInput::SpreadChecked { reached },
            VipReport::Hidden => VipInput::HiddenFromArp,
            VipReport::NotDraining => VipInput::NotDraining,
            VipReport::Connections(reset, _) => VipInput::ResetConfirmed { reset },
            VipReport::OwnClientStayed => VipInput::OwnClientStayed,
            VipReport::Announced { .. } | VipReport::LocalPortsReset(_) => return None,
        };
        match input {
            VipInput::Held { .. } => self.present.insert(vip),
            VipInput::Released | VipInput::HoldLost { .. } => self.present.remove(&vip),
            _ => false,
        };
        Some(Input::Vip(vip, input))
    }

    /// Handles a new guard's report that it has started. It has removed all addresses that it did
    /// not inherit, so those VIPs are reported as lost.
    fn handle_guard_started(&mut self, vips: &Vips) -> Vec<Input> {
        let State::Starting { inherited } = &self.state else {
            return Vec::new();
        };
        self.present.retain(|vip| inherited.contains(vip));
        let lost = vips
            .iter()
            .map(VipInstance::id)
            .filter(|vip| !inherited.contains(vip));
        let lost = lost.map(|vip| {
            Input::Vip(
                vip,
                VipInput::HoldLost {
                    cause: Cause::GuardLost,
                },
            )
        });
        let inputs = lost.chain([Input::Guard(GuardInput::Runs(true))]).collect();
        self.state = State::Running;
        inputs
    }

    /// Records that the guard process has ended or is being killed, and schedules the next one. That starts at once,
    /// unless the lost guard was itself a replacement that had just started. Then it starts after
    /// `RESTART_INTERVAL`.
    pub fn record_guard_lost(&mut self, now: Time) {
        let at_once = self
            .restarted_at
            .is_none_or(|at| now.since(at) >= RESTART_INTERVAL);
        self.answer_due = None;
        self.has_unsent_orders = false;
        self.state = State::Missing {
            restart_at: if at_once { now } else { now + RESTART_INTERVAL },
            holds_end_at: at_once.then(|| now + HOLD_WITHOUT_GUARD),
        };
    }

    /// Applies the guard's timeout of a reloaded configuration. `needs_new_guard` is true if the
    /// VIPs or the timers have changed, so that the running guard has to be replaced.
    pub fn reload(&mut self, timing: Timing, needs_new_guard: bool) {
        self.answer_timeout = timing.guard_timeout();
        self.is_outdated |= needs_new_guard;
    }

    /// Prepares the first guard of the new daemon after an upgrade. That guard inherits the holds
    /// of the old daemon's guard.
    pub fn take_over_after_upgrade(&mut self, vips: &Vips, now: Time) {
        self.present = vips
            .iter()
            .filter(|vip| vip.hold_expires_at().is_some())
            .map(VipInstance::id)
            .collect();
        self.is_outdated = true;
        self.record_guard_lost(now);
    }

    /// The VIPs have changed, so the present guard has to be replaced.
    pub(super) fn record_other_vips(&mut self) {
        self.is_outdated = true;
    }

    /// Whether a guard has started, and is not known to have ended.
    pub(super) fn does_guard_run(&self) -> bool {
        matches!(self.state, State::Running)
    }

    /// The inputs that let the holds outlast the start of a new guard, if that is due. No guard runs
    /// that could confirm them, but the kernel keeps the addresses for that long.
    pub(super) fn holds_for_new_guard(&self, vips: &Vips, now: Time) -> Vec<Input> {
        let until = match self.state {
            State::Missing {
                restart_at,
                holds_end_at: Some(until),
            } if now >= restart_at => until,
            _ => return Vec::new(),
        };
        vips.iter()
            .filter(|vip| vip.hold_expires_at().is_some_and(|end| end < until))
            .map(|vip| Input::Vip(vip.id(), VipInput::Held { until }))
            .collect()
    }

    /// What the daemon has to do with its guard now. The caller has handled all reports that had
    /// arrived by `read_at`.
    pub(super) fn next_action(
        &mut self,
        vips: &Vips,
        fence: &FenceTimer,
        read_at: Time,
        now: Time,
    ) -> Option<SupervisorAction> {
        match self.state {
            State::Missing { restart_at, .. } if now >= restart_at => {
                let vips = inherited_vips(vips, fence, now);
                let held = vips.iter().filter(|(_, vip)| vip.hold.is_some());
                self.state = State::Starting {
                    inherited: held.map(|(id, _)| *id).collect(),
                };
                // The timeout for the start begins only when the guard's configuration has been
                // sent.
                self.has_unsent_orders = true;
                self.restarted_at = (!std::mem::take(&mut self.is_outdated)).then_some(now);
                Some(SupervisorAction::Start(vips))
            }
            _ if self.answer_due.is_some_and(|due| read_at >= due) => {
                self.record_guard_lost(now);
                Some(SupervisorAction::KillHung)
            }
            // Replace an outdated guard only when it runs. One that is starting first has to renew
            // the addresses' lifetimes, or they would expire during a fast series of reloads.
            State::Running if self.is_outdated => {
                self.restarted_at = None;
                self.record_guard_lost(now);
                Some(SupervisorAction::KillOutdated)
            }
            State::Running => self.check_idle_guard(read_at, now),
            State::Missing { .. } | State::Starting { .. } => None,
        }
    }

    /// Asks a silent guard for a heartbeat, and has it killed if none comes. This needs no
    /// deadline, because the control loop wakes often enough anyway.
    fn check_idle_guard(&mut self, read_at: Time, now: Time) -> Option<SupervisorAction> {
        match self.idle {
            Idle::Reported => self.idle = Idle::SilentSince(now),
            Idle::SilentSince(since) if now.since(since) >= IDLE_TIME => {
                self.idle = Idle::Asking;
                return Some(SupervisorAction::Ask);
            }
            Idle::AskedAt(at) if read_at.since(at) >= self.answer_timeout.max(IDLE_TIMEOUT) => {
                self.record_guard_lost(now);
                return Some(SupervisorAction::KillHung);
            }
            Idle::SilentSince(_) | Idle::Asking | Idle::AskedAt(_) => {}
        }
        None
    }

    /// When [`supervise_guard`](super::Core::supervise_guard) has to be called at the latest: to start a missing
    /// guard, or to kill one whose answer is overdue.
    pub fn next_deadline(&self) -> Option<Time> {
        match self.state {
            State::Missing { restart_at, .. } => Some(restart_at),
            State::Running | State::Starting { .. } => self.answer_due,
        }
    }

    /// Whether a guard runs with the current configuration.
    pub fn is_guard_up_to_date(&self) -> bool {
        self.does_guard_run() && !self.is_outdated
    }

    /// Whether the latest guard has replaced one that had died or hung.
    pub fn has_replaced_failed_guard(&self) -> bool {
        self.restarted_at.is_some()
    }

    /// Whether the guard has reported that it holds the addresses of a VIP, and has not reported
    /// their release or loss since.
    pub fn guard_has_addresses_of(&self, vip: VipId) -> bool {
        self.present.contains(&vip)
    }
}

/// The state that a new guard inherits for each VIP: the hold, whether the addresses stay for
/// draining connections, and the next node of the ring.
fn inherited_vips(vips: &Vips, fence: &FenceTimer, now: Time) -> BTreeMap<VipId, InheritedVip> {
    let vips = vips
        .iter()
        .map(|vip| (vip.id(), vip.inheritance(fence.closes_at(), now)));
    vips.filter(|(_, vip)| *vip != InheritedVip::default())
        .collect()
}
