//! A daemon process: the core, and the driver's loop around it.

use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use chinthe_core::{Core, Input, Message, Output, Time, VipState};

use crate::actions::CHANNEL_DELAY;
use crate::gossip::Gossip;
use crate::guard::InheritedHold;
use crate::machine::{address, incarnation, member, process_number, settings};
use crate::network::{ReplayFilter, Verdict};
use crate::world::{Datagram, Event, Payload, World};

/// A daemon that wakes later than this, or than half an interval, has stalled.
const STALL: Duration = Duration::from_millis(15);
/// How long a new guard may take for its first report.
const GUARD_START: Duration = Duration::from_millis(900);
/// A guard that is lost this soon after its start is replaced after the same time, not at once.
const GUARD_RESTART_DELAY: Duration = Duration::from_secs(1);
/// How long the daemon assumes that a lost guard's holds last.
const HOLD_WITHOUT_GUARD: Duration = Duration::from_millis(800);
/// How long a stopping daemon waits until its resignations are acknowledged.
const STOP_TIMEOUT: Duration = Duration::from_millis(500);
/// The number of datagrams that wait for a stopped daemon in the socket's buffer.
pub(crate) const SOCKET_BUFFER: usize = 2000;

/// One daemon.
#[derive(Debug)]
pub(crate) struct Daemon {
    /// Increases with every start.
    pub(crate) incarnation: u64,
    pub(crate) core: Core,
    /// SIGSTOP: all that arrives has to wait.
    pub(crate) stopped: bool,
    pub(crate) replay_filter: ReplayFilter,
    /// The counter of its last datagram.
    pub(crate) counter: u64,
    pub(crate) guard: Option<u64>,
    pub(crate) guard_lost: bool,
    /// The guard is replaced unless it reports something before this time.
    guard_timeout_at: Option<Time>,
    /// When the guard was started. `None` for the first one.
    guard_started_at: Option<Time>,
    /// When the next guard may be started.
    next_guard_at: Time,
    /// The guard's reports. With a hold: its term.
    pub(crate) reports: VecDeque<(Input, Option<u32>)>,
    pub(crate) datagrams: VecDeque<Datagram>,
    /// Inputs from the daemon's other threads.
    pub(crate) inputs: VecDeque<Input>,
    pub(crate) gossip: Gossip,
    /// When it has to wake up next.
    deadline: Time,
    stopping_since: Option<Time>,
    /// The state of each VIP that it last advertised, and since when, in simulation time.
    pub(crate) advertised: Vec<(VipState, Time)>,
    /// When it was started or continued, in simulation time.
    pub(crate) running_since: Time,
}

impl Daemon {
    pub(crate) fn new(incarnation: u64, core: Core, machines: usize, now: Time, local: Time) -> Self {
        let vips = core.vips().len();
        Self {
            incarnation,
            core,
            stopped: false,
            replay_filter: ReplayFilter::default(),
            counter: 0,
            guard: None,
            guard_lost: false,
            guard_timeout_at: None,
            guard_started_at: None,
            next_guard_at: local,
            reports: VecDeque::new(),
            datagrams: VecDeque::new(),
            inputs: VecDeque::new(),
            gossip: Gossip::new(machines, now),
            deadline: local,
            stopping_since: None,
            advertised: vec![(VipState::Initialize, now); vips],
            running_since: now,
        }
    }

    fn has_stalled(&self, local: Time) -> bool {
        local.since(self.deadline) > STALL.max(self.core.interval() / 2)
    }

    /// Records that the guard was sent an order that it has to answer.
    pub(crate) fn expect_report(&mut self, local: Time) {
        let timeout = self.core.guard_timeout();
        self.guard_timeout_at.get_or_insert(local + timeout);
    }

    /// After the daemon has stalled, the guard gets its full time again. It may have stalled, too.
    fn restart_guard_timeout(&mut self, local: Time) {
        let timeout = self.core.guard_timeout();
        self.guard_timeout_at = self.guard_timeout_at.map(|at| at.max(local + timeout));
    }

    fn has_lost_guard(&self, local: Time) -> bool {
        self.guard.is_some() && (self.guard_lost || self.guard_timeout_at.is_some_and(|at| local >= at))
    }

    /// Gives the guard up. Returns its holds, which continue for a limited time, unless guards are lost repeatedly.
    fn give_up_guard(&mut self, local: Time) -> Vec<Input> {
        (self.guard, self.guard_lost, self.guard_timeout_at) = (None, false, None);
        let at_once = self.guard_started_at.is_none_or(|at| local.since(at) >= GUARD_RESTART_DELAY);
        self.next_guard_at = if at_once { local } else { local + GUARD_RESTART_DELAY };
        let until = local + HOLD_WITHOUT_GUARD;
        let held = self.core.vips().iter().filter(|vip| at_once && vip.hold_until().is_some());
        held.map(|vip| Input::Held { vip: vip.id(), until }).collect()
    }

    /// A release does not wait until the pause between two guards is over.
    pub(crate) fn start_missing_guard_at(&mut self, local: Time) {
        if self.guard.is_none() {
            self.next_guard_at = local;
        }
    }

    /// The holds with which a new guard continues, if one has to be started now.
    fn holds_for_new_guard(&self, local: Time) -> Option<Vec<Option<InheritedHold>>> {
        if self.guard.is_some() || local < self.next_guard_at {
            return None;
        }
        let holds = self.core.vips().iter().map(|vip| {
            let until = vip.hold_until().filter(|until| local < *until)?;
            Some(InheritedHold { until, term: vip.term() })
        });
        Some(holds.collect())
    }

    pub(crate) fn set_guard(&mut self, guard: u64, is_first: bool, local: Time) {
        (self.guard, self.guard_lost) = (Some(guard), false);
        self.guard_timeout_at = (!is_first).then_some(local + GUARD_START);
        self.guard_started_at = (!is_first).then_some(local);
        self.core.handle(Input::GuardIncarnation(incarnation(guard)), local);
    }

    /// When it has to wake up, if the core needs its deadline at `deadline`.
    fn next_wake_up(&self, deadline: Time) -> Time {
        let guard_at = if self.guard.is_none() { Some(self.next_guard_at) } else { self.guard_timeout_at };
        let stop_at = self.stopping_since.map(|since| since + STOP_TIMEOUT);
        [guard_at, stop_at].into_iter().flatten().fold(deadline, Time::min)
    }

    fn can_exit(&self, local: Time) -> bool {
        self.stopping_since.is_some_and(|since| self.core.is_stopped() || local.since(since) > STOP_TIMEOUT)
    }
}

/// The driver's loop.
impl World {
    fn daemon_mut(&mut self, index: usize) -> &mut Daemon {
        self.machines[index].daemon.as_mut().expect("the daemon runs")
    }

    /// Lets a daemon handle everything that has arrived, and schedules its next wake-up.
    pub(crate) fn run_daemon(&mut self, index: usize) {
        if !self.machines[index].daemon_runs() {
            return;
        }
        let local = self.local(index);
        if self.daemon_mut(index).has_stalled(local) {
            self.trace.note(self.now, || format!("n{} has stalled", index + 1));
            self.daemon_mut(index).restart_guard_timeout(local);
            self.handle(index, Input::Stalled);
        }
        while let Some((report, term)) = self.daemon_mut(index).reports.pop_front() {
            let daemon = self.daemon_mut(index);
            daemon.guard_timeout_at = None;
            // The report of a hold can answer an order of an earlier election.
            let is_outdated = matches!(report, Input::Held { vip, .. }
                if term.is_some_and(|term| daemon.core.vip(vip).is_none_or(|vip| term != vip.term())));
            if !is_outdated {
                self.handle(index, report);
            }
        }
        while let Some(datagram) = self.daemon_mut(index).datagrams.pop_front() {
            self.receive(index, &datagram);
        }
        while let Some(input) = self.daemon_mut(index).inputs.pop_front() {
            if input == Input::Shutdown {
                self.daemon_mut(index).stopping_since = Some(local);
            }
            self.handle(index, input);
        }
        self.report_synced(index);
        let mut deadline = self.handle_deadlines(index, local);
        if self.supervise_guard(index, local) {
            deadline = self.daemon_mut(index).core.next_deadline(local);
        }
        let daemon = self.daemon_mut(index);
        if daemon.can_exit(local) {
            self.trace.note(self.now, || format!("n{} has stopped", index + 1));
            self.leave_gossip(index);
            return self.end_daemon(index);
        }
        daemon.deadline = daemon.next_wake_up(deadline);
        let deadline = daemon.deadline;
        self.wake_daemon_at(index, deadline);
    }

    /// Handles the deadlines that are due, and returns the next one. A core that has no later deadline after that would
    /// keep the processor busy.
    fn handle_deadlines(&mut self, index: usize, local: Time) -> Time {
        for _ in 0..3 {
            let deadline = self.daemon_mut(index).core.next_deadline(local);
            if deadline > local {
                return deadline;
            }
            self.handle(index, Input::Deadline);
        }
        let deadline = self.daemon_mut(index).core.next_deadline(local);
        if deadline <= local {
            self.invariants.report_busy_loop(self.now, index);
        }
        deadline
    }

    fn wake_daemon_at(&mut self, index: usize, deadline: Time) {
        let mut delay = self.random.up_to(Duration::from_micros(200));
        if !self.wake_up_delay.is_zero() && self.random.per_mille(10) {
            delay += self.random.up_to(self.wake_up_delay);
        }
        let at = self.machines[index].clock.global(deadline).max(self.now) + delay;
        if self.machines[index].daemon_wakes_at.is_none_or(|known| at < known || known < self.now) {
            self.machines[index].daemon_wakes_at = Some(at);
            self.schedule_at(at, Event::WakeDaemon(index));
        }
    }

    /// Replaces a guard that has died or hangs. Returns whether anything has changed.
    fn supervise_guard(&mut self, index: usize, local: Time) -> bool {
        let is_lost = self.daemon_mut(index).has_lost_guard(local);
        if is_lost {
            self.trace.note(self.now, || format!("n{} gives its guard up", index + 1));
            let guard = self.daemon_mut(index).guard;
            self.machines[index].guards.retain(|g| Some(g.id) != guard);
            for held in self.daemon_mut(index).give_up_guard(local) {
                self.handle(index, held);
            }
        }
        let holds = self.daemon_mut(index).holds_for_new_guard(local);
        if let Some(holds) = &holds {
            self.start_next_guard(index, holds);
        }
        is_lost || holds.is_some()
    }

    fn receive(&mut self, index: usize, datagram: &Datagram) {
        if datagram.to != index {
            return;
        }
        let (from, sender) = (datagram.from, datagram.incarnation);
        let me = self.daemon_mut(index).incarnation;
        match &*datagram.payload {
            Payload::Guard { id, resignation } => {
                if self.daemon_mut(index).replay_filter.accepts_guard(from, *id) {
                    let input = Input::GuardResigned { of: member(from), resignation: *resignation };
                    self.handle(index, input);
                }
            }
            Payload::Challenge => {
                if let Some((me, counter)) = self.next_counter(index) {
                    self.send(index, from, me, counter, &Rc::new(Payload::Proof));
                }
            }
            Payload::Proof => {
                if self.daemon_mut(index).replay_filter.record_proof(from, sender, datagram.counter) {
                    let local = self.local(index);
                    let advertisement = self.daemon_mut(index).core.introduce(local);
                    self.carry_out(index, Output::Advertise(advertisement));
                }
            }
            Payload::Message(message) => {
                let daemon = self.daemon_mut(index);
                match daemon.replay_filter.check(from, sender, datagram.counter) {
                    Verdict::Refused => {}
                    Verdict::Unproven => self.send(index, from, me, 0, &Rc::new(Payload::Challenge)),
                    Verdict::Accepted => {
                        if let Message::Advertisement(advertisement) = message {
                            daemon.replay_filter.record_guard(from, process_number(advertisement.guard));
                        }
                        let input = Input::Received {
                            from: member(from),
                            address: address(from),
                            incarnation: incarnation(sender),
                            message: message.clone(),
                        };
                        self.handle(index, input);
                    }
                }
            }
        }
    }

    /// A running daemon reads its configuration file again.
    pub(crate) fn reload(&mut self, index: usize) {
        if !self.machines[index].daemon_runs() {
            return;
        }
        let (local, machines) = (self.local(index), self.machines.len());
        let machine = &mut self.machines[index];
        (machine.node, machine.config) = machine.file.clone();
        let settings = settings(index, machines, &machine.node, machine.config, &self.common);
        let Some(daemon) = &mut machine.daemon else { return };
        self.trace.note(self.now, || format!("n{} reloads its configuration", index + 1));
        daemon.core.reload(settings, local);
        self.carry_out_all(index);
        self.schedule_publication(index);
        self.read_entries_again(index);
        self.run_daemon(index);
    }

    /// The daemon's process ends. Its guard notices that the channel closes.
    pub(crate) fn end_daemon(&mut self, index: usize) {
        if let Some(guard) = self.machines[index].daemon.take().and_then(|daemon| daemon.guard) {
            self.schedule_in(CHANNEL_DELAY, Event::DaemonLost { machine: index, guard });
        }
    }
}
