//! The supervision of the guard: what its reports mean for the core, and when another guard
//! replaces it.
//!
//! The loss of a guard does not move a VIP. The kernel keeps the addresses for a while, and the new
//! guard inherits the holds and the draining VIPs. It removes all other VIPs. The VIPs of a guard
//! never change, so a reload with other VIPs and a new daemon need a new guard, too.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::Core;
use crate::event::Input;
use crate::guard::{
    InheritedHold, InheritedVip, OptionalKernelFeature, Report, VipOrder, VipReport,
};
use crate::model::timing::{GUARD_ANSWER, HOLD_WITHOUT_GUARD};
use crate::model::{Cause, Time, VipId};
use crate::vip::VipInstance;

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

/// The daemon's watchdog for its guard, the privileged process that adds and removes addresses. It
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
    pub fn new(core: &Core) -> Self {
        Self {
            answer_timeout: core.timing().guard_timeout(),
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
    pub fn handle_report(&mut self, report: &Report, core: &Core) -> Vec<Input> {
        self.answer_due = None;
        self.idle = Idle::Reported;
        match report {
            Report::Vip(vip, report) => self
                .handle_vip_report(*vip, report.clone(), core)
                .into_iter()
                .collect(),
            Report::Started => self.handle_guard_started(core),
            Report::Connections(list) => vec![Input::ConnectionsListed(list.clone())],
            Report::FenceInstalled => vec![Input::FenceInstalled],
            Report::Rejected(OptionalKernelFeature::Ring, reason) => {
                vec![Input::RingRefused(reason.is_some())]
            }
            _ => Vec::new(),
        }
    }

    fn handle_vip_report(&mut self, vip: VipId, report: VipReport, core: &Core) -> Option<Input> {
        if let Some(own) = core.vip(vip.id_for_added_addresses()) {
            let vip = own.id();
            return Some(Input::Addition { vip, report });
        }
        let current_term = core.vip(vip)?.term();
        let input = match report {
            // Ignore the confirmation of an earlier term's order. That of the latest order follows.
            VipReport::Held { term, .. } if term != current_term => return None,
            VipReport::Held { until, .. } => Input::Held { vip, until },
            VipReport::Released => Input::Released { vip },
            VipReport::Expired => Input::HoldLost {
                vip,
                cause: Cause::HoldExpired,
            },
            VipReport::Refused => Input::HoldLost {
                vip,
                cause: Cause::AddressRefused,
            },
            VipReport::Removed => Input::HoldLost {
                vip,
                cause: Cause::AddressRemoved,
            },
            VipReport::Probed {
                requested_at,
                competitors,
            } => Input::AddressProbed {
                vip,
                requested_at,
                competitors,
            },
            VipReport::Answered { mac, by_ip } => Input::AddressAnswered { vip, mac, by_ip },
            VipReport::Link { state, mac, .. } => Input::Link { vip, state, mac },
            VipReport::Neighbour { address } => Input::Neighbour { vip, address },
            VipReport::Gateway(answers) => Input::Gateway { vip, answers },
            VipReport::Reached(reached) => Input::Reached { vip, reached },
            VipReport::Hidden => Input::Hidden { vip },
            VipReport::NotDraining => Input::NotDraining { vip },
            VipReport::Connections(reset, _) => Input::ResetConfirmed { vip, reset },
            VipReport::Announced { .. } => return None,
        };
        match input {
            Input::Held { .. } => self.present.insert(vip),
            Input::Released { .. } | Input::HoldLost { .. } => self.present.remove(&vip),
            _ => false,
        };
        Some(input)
    }

    /// Handles a new guard's report that it has started. It has removed all addresses that it did
    /// not inherit, so those VIPs are reported as lost.
    fn handle_guard_started(&mut self, core: &Core) -> Vec<Input> {
        let State::Starting { inherited } = &self.state else {
            return Vec::new();
        };
        self.present.retain(|vip| inherited.contains(vip));
        let lost = core
            .vips()
            .iter()
            .map(VipInstance::id)
            .filter(|vip| !inherited.contains(vip));
        let lost = lost.map(|vip| Input::HoldLost {
            vip,
            cause: Cause::GuardLost,
        });
        let inputs = lost.chain([Input::GuardRuns(true)]).collect();
        self.state = State::Running;
        inputs
    }

    /// Records that the guard process has ended, and schedules the next one. That starts at once,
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
    pub fn reload(&mut self, core: &Core, needs_new_guard: bool) {
        self.answer_timeout = core.timing().guard_timeout();
        self.is_outdated |= needs_new_guard;
    }

    /// Prepares the first guard of the new daemon after an upgrade. That guard inherits the holds
    /// of the old daemon's guard.
    pub fn take_over_after_upgrade(&mut self, core: &Core, now: Time) {
        self.present = core
            .vips()
            .iter()
            .filter(|vip| vip.hold_expires_at().is_some())
            .map(VipInstance::id)
            .collect();
        self.is_outdated = true;
        self.record_guard_lost(now);
    }

    /// What the daemon has to do with its guard now. The caller has handled all reports that had
    /// arrived by `read_at`.
    pub fn next_action(
        &mut self,
        core: &mut Core,
        read_at: Time,
        now: Time,
    ) -> Option<SupervisorAction> {
        self.is_outdated |= std::mem::take(&mut core.needs_new_guard);
        if self.is_guard_up_to_date()
            && let Some(quorum) = &mut core.node.quorum
        {
            // The running guard has the current configuration, so it has removed the addresses that
            // a reload has dropped. Their votes can be given back.
            quorum.give_back_votes_of_removed_addresses();
        }
        if core.node.guard_runs && !matches!(self.state, State::Running) {
            core.record(Input::GuardRuns(false), now);
        }
        match self.state {
            State::Missing {
                restart_at,
                holds_end_at,
            } if now >= restart_at => {
                let vips = inherited_vips(core, holds_end_at, now);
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

    /// When [`next_action`](Self::next_action) has to be called at the latest: to start a missing
    /// guard, or to kill one whose answer is overdue.
    pub fn next_deadline(&self) -> Option<Time> {
        match self.state {
            State::Missing { restart_at, .. } => Some(restart_at),
            State::Running | State::Starting { .. } => self.answer_due,
        }
    }

    /// Whether a guard runs with the current configuration.
    pub fn is_guard_up_to_date(&self) -> bool {
        matches!(self.state, State::Running) && !self.is_outdated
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

/// The state that a new guard process inherits for each VIP: the hold, whether the addresses stay
/// for draining connections, and the next node to pass packets to. With `holds_end_at`, the core
/// first extends its holds to that time, so that they outlast the guard's start.
fn inherited_vips(
    core: &mut Core,
    holds_end_at: Option<Time>,
    now: Time,
) -> BTreeMap<VipId, InheritedVip> {
    if let Some(until) = holds_end_at {
        let held = core
            .vips()
            .iter()
            .filter(|vip| vip.hold_expires_at().is_some_and(|end| end < until));
        let renewals: Vec<Input> = held
            .map(|vip| Input::Held {
                vip: vip.id(),
                until,
            })
            .collect();
        for input in renewals {
            core.record(input, now);
        }
    }
    let vips = core.vips().iter().map(|vip| {
        let until = vip.hold_expires_at().filter(|until| now < *until);
        let hold = until.map(|until| InheritedHold {
            until,
            fence_closes_at: core.node.fence_closes_at,
            term: vip.term(),
        });
        let ring = vip.ring_view.ring;
        let routed_until = vip.ring_view.routed_until;
        (
            vip.id(),
            InheritedVip {
                hold,
                is_hidden: vip.has_addresses_hidden_from_arp(),
                ring,
                peer: vip.ring_view.peer,
                routed_until,
            },
        )
    });
    vips.filter(|(_, vip)| *vip != InheritedVip::default())
        .collect()
}
