//! A daemon process: the real core, supervisor and pacing, in a loop that reads simulated sockets.

use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use chinthe_core::guard::{self, Report, VipOrder, VipReport};
use chinthe_core::pacing::{Pacing, Shutdown, ShutdownStep};
use chinthe_core::supervisor::{Action, Supervisor};
use chinthe_core::{Core, Input, Message, Output, Time, VipId};

use crate::actions::CHANNEL_DELAY;
use crate::gossip::Gossip;
use crate::machine::{address, incarnation, member, process_number, settings, vip_id, vip_index};
use crate::network::{ReplayFilter, Verdict};
use crate::world::{Datagram, Event, Payload, World};

/// The number of datagrams that wait for a stopped daemon in the socket's buffer.
pub(crate) const SOCKET_BUFFER: usize = 2000;
/// A daemon that needs more rounds at the same moment keeps the processor busy.
const MAX_ROUNDS: u32 = 6;

/// One daemon.
#[derive(Debug)]
pub(crate) struct Daemon {
    /// Increases with every start.
    pub(crate) incarnation: u64,
    pub(crate) core: Core,
    pub(crate) supervisor: Supervisor,
    pacing: Pacing,
    shutdown: Option<Shutdown>,
    /// SIGSTOP: all that arrives has to wait.
    pub(crate) stopped: bool,
    pub(crate) replay_filter: ReplayFilter,
    /// The counter of its last datagram.
    pub(crate) counter: u64,
    pub(crate) guard: Option<u64>,
    /// The guard has closed the channel.
    pub(crate) guard_lost: bool,
    /// The orders that are not sent yet.
    pub(crate) orders: Vec<(VipId, VipOrder)>,
    /// The guard has to send a sign of life. The order is not sent yet.
    pub(crate) is_asking: bool,
    /// The guard's packets.
    pub(crate) reports: VecDeque<Vec<Report>>,
    /// Each with the time of its arrival.
    pub(crate) datagrams: VecDeque<(Datagram, Time)>,
    /// Inputs from the daemon's other threads.
    pub(crate) inputs: VecDeque<Input>,
    pub(crate) gossip: Gossip,
    /// For each VIP that drains: when its last connection ends.
    pub(crate) draining_until: Vec<Option<Time>>,
    /// Where the loop continues.
    phase: Phase,
    /// When the loop has to wake up next, and when it last did.
    deadline: Time,
    woke_at: Time,
    /// One bit for each VIP that it last advertised as active, and since when the bit has this value, in simulation time.
    pub(crate) advertised_active: u128,
    pub(crate) advertised_since: Vec<Time>,
    /// When it was started or continued, in simulation time.
    pub(crate) running_since: Time,
}

/// The parts of a round of the control loop. The daemon can stall in each of them.
#[derive(Debug, Clone, Copy)]
enum Phase {
    Wake,
    Reports,
    Datagrams,
    Inputs,
    Deadline,
    Supervise,
    Sleep,
}

impl Daemon {
    pub(crate) fn new(incarnation: u64, core: Core, machines: usize, now: Time, local: Time) -> Self {
        let vips = core.vips().len();
        Self {
            incarnation,
            supervisor: Supervisor::new(&core),
            core,
            pacing: Pacing::default(),
            shutdown: None,
            stopped: false,
            replay_filter: ReplayFilter::default(),
            counter: 0,
            guard: None,
            guard_lost: false,
            orders: Vec::new(),
            is_asking: false,
            reports: VecDeque::new(),
            datagrams: VecDeque::new(),
            inputs: VecDeque::new(),
            gossip: Gossip::new(machines, now),
            draining_until: vec![None; vips],
            phase: Phase::Wake,
            deadline: local,
            woke_at: local,
            advertised_active: 0,
            advertised_since: vec![now; vips],
            running_since: now,
        }
    }

    pub(crate) fn order(&mut self, vip: VipId, order: VipOrder, local: Time) {
        self.supervisor.record_order(&order, local);
        self.orders.push((vip, order));
    }

    /// Begins the draining of a VIP, or ends it.
    pub(crate) fn set_draining(&mut self, vip: VipId, until: Option<Time>) {
        let known = &mut self.draining_until[vip_index(vip)];
        if known.is_some() != until.is_some() {
            *known = until;
            self.inputs.push_back(Input::Draining { vip, draining: until.is_some() });
        }
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.shutdown.is_some()
    }

    /// The next input from another thread, or from the end of a VIP's last connection.
    fn next_input(&mut self, drain_time: Duration, local: Time) -> Option<Input> {
        for (until, _) in
            self.draining_until.iter_mut().zip(self.core.vips()).filter(|(_, vip)| vip.keeps_addresses())
        {
            *until = until.map(|_| local + drain_time.max(Duration::from_secs(1)));
        }
        if let Some(vip) =
            self.draining_until.iter().position(|until| until.is_some_and(|until| local >= until))
        {
            self.set_draining(vip_id(vip), None);
            self.order(vip_id(vip), VipOrder::Release { drain: false }, local);
        }
        let input = self.inputs.pop_front()?;
        if input == Input::Shutdown {
            self.shutdown.get_or_insert_with(|| Shutdown::new(local));
        }
        Some(input)
    }

    /// Returns the inputs that follow from a packet of the guard.
    fn read_reports(&mut self, reports: Vec<Report>, local: Time) -> Vec<Input> {
        let mut inputs = Vec::new();
        for report in reports {
            inputs.extend(self.supervisor.handle_report(&report, &self.core));
            match report {
                Report::Started => {
                    let orders: Vec<_> = Supervisor::first_orders(&self.core).collect();
                    for (vip, order) in orders {
                        self.order(vip, order, local);
                    }
                }
                Report::Vip(vip, VipReport::NotDraining) => self.set_draining(vip, None),
                _ => {}
            }
        }
        inputs
    }

    /// Whether the process ends now. Simulated gossip needs no time to leave.
    fn has_stopped(&mut self, local: Time) -> bool {
        let Some(shutdown) = &mut self.shutdown else { return false };
        let is_draining = self.draining_until.iter().any(Option::is_some);
        let mut steps = std::iter::from_fn(|| shutdown.next_step(&self.core, is_draining, true, local));
        steps.any(|step| step == ShutdownStep::Exit)
    }

    fn next_deadline(&self, local: Time) -> Time {
        // The real loop wakes up for the status at this interval. Only a stop depends on that.
        let stop_check = self.shutdown.as_ref().map(|_| local + Duration::from_millis(100));
        let others = [self.supervisor.next_deadline(), stop_check]
            .into_iter()
            .chain(self.draining_until.iter().copied());
        others.flatten().fold(self.core.next_deadline(local), Time::min)
    }
}

/// The control loop.
impl World {
    pub(crate) fn daemon_mut(&mut self, index: usize) -> &mut Daemon {
        self.machines[index].daemon.as_mut().expect("the daemon runs")
    }

    /// Lets a daemon handle everything that has arrived, and schedules its next wake-up.
    pub(crate) fn run_daemon(&mut self, index: usize) {
        if !self.machines[index].daemon_runs() {
            return;
        }
        let (local, mut rounds) = (self.local(index), 0);
        // The daemon may have stalled between two outputs.
        self.carry_out_all(index, usize::MAX);
        while !self.daemon_mut(index).stopped {
            let next = match self.daemon_mut(index).phase {
                Phase::Wake => self.wake(index, local),
                Phase::Reports => self.read_guard(index, local),
                Phase::Datagrams => self.read_peers(index),
                Phase::Inputs => self.read_input(index, local),
                Phase::Deadline => {
                    let daemon = self.daemon_mut(index);
                    if daemon.pacing.is_deadline_due(&daemon.core, local) {
                        self.handle(index, Input::Deadline);
                    }
                    Phase::Supervise
                }
                Phase::Supervise => self.supervise_guard(index, local),
                Phase::Sleep => {
                    rounds += 1;
                    if self.sleep(index, local, rounds) {
                        return;
                    }
                    Phase::Wake
                }
            };
            self.daemon_mut(index).phase = next;
        }
    }

    fn wake(&mut self, index: usize, local: Time) -> Phase {
        let daemon = self.daemon_mut(index);
        daemon.woke_at = local;
        if let Some(late) = daemon.pacing.wake(&daemon.core, daemon.deadline, local) {
            daemon.supervisor.extend_answer_time(local);
            self.handle(index, Input::Stalled(late));
        }
        Phase::Reports
    }

    fn read_guard(&mut self, index: usize, local: Time) -> Phase {
        let daemon = self.daemon_mut(index);
        let Some(reports) = daemon.reports.pop_front() else {
            if std::mem::take(&mut daemon.guard_lost) {
                daemon.guard = None;
                daemon.supervisor.lose(local);
            }
            return Phase::Datagrams;
        };
        let inputs = daemon.read_reports(reports, local);
        self.handle_all(index, inputs);
        Phase::Reports
    }

    fn read_peers(&mut self, index: usize) -> Phase {
        let mut inputs = Vec::new();
        while let Some((datagram, arrived_at)) = self.daemon_mut(index).datagrams.pop_front() {
            inputs.extend(self.receive(index, &datagram, self.local(index).since(arrived_at)));
        }
        self.handle_all(index, inputs);
        Phase::Inputs
    }

    fn read_input(&mut self, index: usize, local: Time) -> Phase {
        let drain_time = self.common.drain_time().unwrap_or_default();
        let Some(input) = self.daemon_mut(index).next_input(drain_time, local) else {
            self.report_synced(index);
            return Phase::Deadline;
        };
        self.handle(index, input);
        Phase::Inputs
    }

    fn supervise_guard(&mut self, index: usize, local: Time) -> Phase {
        let daemon = self.daemon_mut(index);
        match daemon.supervisor.next_action(&mut daemon.core, daemon.woke_at, local) {
            None => return Phase::Sleep,
            Some(Action::Ask) => self.daemon_mut(index).is_asking = true,
            Some(Action::Start(holds)) => self.start_next_guard(index, &holds),
            Some(action @ (Action::KillHung | Action::KillOutdated)) => {
                (daemon.guard, daemon.guard_lost) = (None, false);
                daemon.reports.clear();
                self.trace.note(self.now, || format!("n{} gives its guard up", index + 1));
                if action == Action::KillHung {
                    self.with_invariants(|invariants, world| invariants.check_hung_guard(world, index));
                }
                self.machines[index].guard = None;
            }
        }
        self.carry_out_all(index, usize::MAX);
        Phase::Supervise
    }

    /// Ends a round. False if the next one begins at once.
    fn sleep(&mut self, index: usize, local: Time, rounds: u32) -> bool {
        let daemon = self.daemon_mut(index);
        if daemon.has_stopped(local) {
            self.trace.note(self.now, || format!("n{} has stopped", index + 1));
            self.leave_gossip(index);
            self.end_daemon(index);
            return true;
        }
        let deadline = daemon.next_deadline(local);
        (daemon.deadline, daemon.phase) = (deadline, Phase::Wake);
        let has_input =
            !(daemon.inputs.is_empty() && daemon.reports.is_empty() && daemon.datagrams.is_empty());
        if deadline <= local || has_input || daemon.guard_lost {
            if rounds < MAX_ROUNDS {
                return false;
            }
            self.invariants.report_busy_loop(self.now, index);
        }
        self.wake_daemon_at(index, deadline);
        true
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

    fn receive(&mut self, index: usize, datagram: &Datagram, age: Duration) -> Option<Input> {
        if datagram.to != index {
            return None;
        }
        let (from, sender) = (datagram.from, datagram.incarnation);
        let me = self.daemon_mut(index).incarnation;
        match &*datagram.payload {
            Payload::Guard { id, resignation } => {
                if self.daemon_mut(index).replay_filter.accepts_guard(from, *id) {
                    return Some(Input::GuardResigned { of: member(from), resignation: *resignation });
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
                        return Some(Input::Received {
                            from: member(from),
                            address: address(from),
                            incarnation: incarnation(sender),
                            message: message.clone(),
                            age,
                        });
                    }
                }
            }
        }
        None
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
        daemon.supervisor.reload(&daemon.core, false);
        self.carry_out_all(index, 1);
        self.schedule_publication(index);
        self.read_entries_again(index);
        self.run_daemon(index);
    }

    /// The daemon's process ends. Its guard notices that the channel closes.
    pub(crate) fn end_daemon(&mut self, index: usize) {
        if let Some(guard) = self.machines[index].daemon.take().and_then(|daemon| daemon.guard) {
            self.schedule_in(
                CHANNEL_DELAY,
                Event::Channel { machine: index, guard, event: guard::Event::DaemonEnded },
            );
        }
    }
}
