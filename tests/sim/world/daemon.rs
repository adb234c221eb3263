//! A daemon process: the real core, supervisor and control loop, with simulated sockets.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use chinthe_core::guard::{self, Report, VipOrder};
use chinthe_core::path_checks::{PathCheckOutcome, PlannedPathCheck};
use chinthe_core::round::{ControlLoopRound, RoundStep};
use chinthe_core::supervisor::{Supervisor, SupervisorAction};
use chinthe_core::{Core, Input, Message, Output, Time, VipId, VipState};

use crate::world::actions::CHANNEL_DELAY;
use crate::world::gossip::Gossip;
use crate::world::machine::{SERVICE_ID, address, incarnation, member, process_number, settings};
use crate::world::network::{ReplayFilter, Verdict};
use crate::world::steps::{self, Place};
use crate::world::{Datagram, Event, Payload, World};
use chinthe_core::HealthInput;
use chinthe_core::NodeInput;
use chinthe_core::PeerInput;
use chinthe_core::{CommandRefusal, OverrideCommand};

/// The number of datagrams that wait for a stopped daemon in the socket's buffer.
pub(crate) const SOCKET_BUFFER: usize = 2000;
/// A daemon that needs more rounds at the same moment keeps the processor busy.
const MAX_ROUNDS: u32 = 6;

/// One daemon.
#[derive(Debug, Clone)]
pub(crate) struct Daemon {
    /// Increases with every start.
    pub(crate) incarnation: u64,
    pub(crate) core: Core,
    pub(crate) supervisor: Supervisor,
    round: ControlLoopRound,
    /// The step before which the process has paused.
    pending: Option<RoundStep>,
    /// This round has had one of the [`steps`].
    pub(crate) has_had_step: bool,
    /// The inputs and the outputs of this round.
    pub(crate) work: (usize, usize),
    pub(crate) is_stopping: bool,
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
    pub(crate) proxy: super::writer_proxy::WriterProxy,
    /// The latest command of an operator.
    pub(crate) command: Option<chinthe_core::OverrideStamp>,
    /// The commands that the control loop has not judged yet.
    pub(crate) waiting: Vec<OverrideCommand>,
    /// The commands that it has judged.
    pub(crate) judged: Vec<(OverrideCommand, Result<(), CommandRefusal>)>,
    /// It leaves gossip when its latest command is confirmed.
    may_leave: bool,
    /// For each VIP: when its last connection ends after this node has lost it.
    pub(crate) connections_until: Vec<Time>,
    /// The running path checks, and their last results.
    pub(crate) path_checks: BTreeMap<u64, (PlannedPathCheck, Option<PathCheckOutcome>)>,
    /// The state and the claim of each VIP in its last advertisement.
    pub(crate) advertised: Vec<(VipState, bool)>,
    /// One bit for each VIP that it last advertised as active, and since when the bit has this
    /// value, in simulation time.
    pub(crate) advertised_active: u128,
    pub(crate) advertised_since: Vec<Time>,
    /// When it was started or continued, in simulation time.
    pub(crate) running_since: Time,
}

impl Daemon {
    pub(crate) fn new(incarnation: u64, core: Core, machines: usize, now: Time) -> Self {
        let vips = core.vips().len();
        Self {
            incarnation,
            supervisor: Supervisor::new(core.node().timing),
            core,
            round: ControlLoopRound::default(),
            pending: None,
            has_had_step: false,
            work: (0, 0),
            is_stopping: false,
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
            proxy: super::writer_proxy::WriterProxy::default(),
            command: None,
            waiting: Vec::new(),
            judged: Vec::new(),
            may_leave: false,
            connections_until: vec![Time::ZERO; vips],
            path_checks: BTreeMap::new(),
            advertised: Vec::new(),
            advertised_active: 0,
            advertised_since: vec![now; vips],
            running_since: now,
        }
    }

    pub(crate) fn order(&mut self, vip: VipId, order: VipOrder, local: Time) {
        self.supervisor.record_order(&order, local);
        self.orders.push((vip, order));
    }
}

/// The control loop.
impl World {
    pub(crate) fn daemon_mut(&mut self, index: usize) -> &mut Daemon {
        self.machines[index]
            .daemon
            .as_mut()
            .expect("the daemon runs")
    }

    /// Lets a daemon handle everything that has arrived, and schedules its next wake-up.
    pub(crate) fn run_daemon(&mut self, index: usize) {
        let mut rounds = 0;
        while self.machines[index].daemon_runs() {
            self.machines[index].daemon_ran_at = self.now;
            let Some(step) = self.next_step(index) else {
                return;
            };
            match step {
                RoundStep::ReadGuard => self.read_guard(index),
                RoundStep::ReadPeers => self.read_peers(index),
                RoundStep::ReadOthers => {
                    self.read_inputs(index);
                    self.check_skipped_vips(index);
                }
                RoundStep::Output(output) => self.carry_out(index, output),
                RoundStep::SendOrders => self.send_orders(index),
                RoundStep::Guard(action) => self.supervise_guard(index, action),
                RoundStep::Paused(_) | RoundStep::CloseListeners => {}
                RoundStep::Report | RoundStep::LeaveGossip => {
                    self.update_endpoint(index);
                    self.daemon_mut(index).may_leave |= step == RoundStep::LeaveGossip;
                    if self.daemon_mut(index).may_leave && !self.awaits_confirmation(index) {
                        self.daemon_mut(index).may_leave = false;
                        self.leave_gossip(index);
                    }
                }
                RoundStep::Exit => {
                    self.trace
                        .note(self.now, || format!("n{} has stopped", index + 1));
                    self.end_daemon(index);
                }
                RoundStep::Sleep(deadline) => {
                    rounds += 1;
                    if self.sleep(index, deadline, rounds) {
                        return;
                    }
                }
            }
        }
    }

    /// `None` if the process stops before the step. Simulated gossip needs no time to leave.
    fn next_step(&mut self, index: usize) -> Option<RoundStep> {
        let local = self.local(index);
        let Daemon {
            round,
            core,
            supervisor,
            pending,
            may_leave,
            ..
        } = self.daemon_mut(index);
        if pending.is_some() {
            return pending.take();
        }
        let step = round.next_step(core, supervisor, !*may_leave, local);
        if self.traps.steps.is_none() && self.machines[index].stall.is_none() {
            return Some(step);
        }
        let what = self.name_of(index, &step);
        let name = what.or((step == RoundStep::ReadOthers).then_some("decision"));
        let reached = name.map(|what| steps::Step {
            machine: index,
            place: Place::Daemon,
            what,
        });
        let is_trapped = reached
            .and_then(|reached| self.reach(reached, what.is_none()))
            .is_some();
        if !is_trapped && self.take_stall(index, false, what.is_some()).is_none() {
            return Some(step);
        }
        let daemon = self.daemon_mut(index);
        daemon.stopped = true;
        daemon.pending = Some(step);
        None
    }

    fn read_guard(&mut self, index: usize) {
        let local = self.local(index);
        while let Some(reports) = self.daemon_mut(index).reports.pop_front() {
            let Daemon {
                supervisor, core, ..
            } = self.daemon_mut(index);
            let inputs: Vec<Input> = reports
                .iter()
                .flat_map(|report| supervisor.handle_report(report, core.vips()))
                .collect();
            for input in inputs {
                self.record(index, input);
            }
        }
        let daemon = self.daemon_mut(index);
        if std::mem::take(&mut daemon.guard_lost) {
            daemon.guard = None;
            daemon.supervisor.record_guard_lost(local);
        }
    }

    fn read_peers(&mut self, index: usize) {
        while let Some((datagram, arrived_at)) = self.daemon_mut(index).datagrams.pop_front() {
            if let Some(input) = self.receive(index, &datagram, self.local(index).since(arrived_at))
            {
                self.record(index, input);
            }
        }
    }

    fn record_input_or_command(&mut self, index: usize, input: Input) {
        if let Input::Command { entry, .. } = &input {
            let daemon = self.daemon_mut(index);
            daemon.command = Some(entry.stamp);
            daemon.gossip.view.record_command(entry.stamp);
        }
        self.record(index, input);
    }

    /// Passes a command to a running daemon, which may refuse it.
    pub(crate) fn give_command(&mut self, index: usize, command: OverrideCommand) {
        self.daemon_mut(index).waiting.push(command);
        self.run_daemon(index);
    }

    fn judge_commands(&mut self, index: usize) {
        let daemon = self.daemon_mut(index);
        let has_turn = daemon.gossip.view.has_turn();
        let is_due = |command: &mut OverrideCommand| has_turn || !command.needs_turn();
        let due: Vec<_> = daemon.waiting.extract_if(.., is_due).collect();
        for command in due {
            let (local, wall_clock) = (self.local(index), self.wall_clock(index));
            let plan = (self.daemon_mut(index).core).plan_command(&command, local, wall_clock);
            let result = plan.map(|entries| {
                for (target, entry) in entries {
                    self.record_input_or_command(index, Input::Command { target, entry });
                }
            });
            // As in the driver, a command takes effect before the next one is judged.
            let daemon = self.daemon_mut(index);
            daemon.core.decide(daemon.round.woke_at());
            daemon.judged.push((command, result));
        }
        let daemon = self.daemon_mut(index);
        if daemon.waiting.is_empty() {
            daemon.gossip.view.end_turn();
        } else {
            daemon.gossip.view.request_turn(&daemon.core);
        }
    }

    fn read_inputs(&mut self, index: usize) {
        while let Some(input) = self.daemon_mut(index).inputs.pop_front() {
            self.daemon_mut(index).is_stopping |= input == Input::Node(NodeInput::Shutdown);
            self.record_input_or_command(index, input);
        }
        self.judge_commands(index);
        self.poll_view(index);
    }

    /// The coming decision has the same outputs as one that skips no VIP. A pause of no length only
    /// wakes all of them.
    fn check_skipped_vips(&mut self, index: usize) {
        let Some(daemon) = self.machines[index]
            .daemon
            .as_ref()
            .filter(|_| self.checks_skipped_vips)
        else {
            return;
        };
        let now = daemon.round.woke_at();
        let [usual, complete] = [None, Some(Input::Paused(Duration::ZERO))].map(|pause| {
            let mut core = daemon.core.clone();
            if let Some(pause) = pause {
                core.record(pause, now);
            }
            core.decide(now);
            std::iter::from_fn(|| core.poll_output()).collect::<Vec<_>>()
        });
        if usual != complete {
            let text = format!(
                "n{} skips a VIP: {usual:?} instead of {complete:?}",
                index + 1
            );
            self.invariants.report(self.now, text);
        }
    }

    fn supervise_guard(&mut self, index: usize, action: SupervisorAction) {
        let daemon = self.daemon_mut(index);
        match action {
            SupervisorAction::Ask => daemon.is_asking = true,
            SupervisorAction::Start(holds) => self.start_next_guard(index, &holds),
            SupervisorAction::KillHung | SupervisorAction::KillOutdated => {
                daemon.guard = None;
                daemon.guard_lost = false;
                daemon.reports.clear();
                self.trace
                    .note(self.now, || format!("n{} gives its guard up", index + 1));
                if action == SupervisorAction::KillHung {
                    self.with_invariants(|invariants, world| {
                        invariants.check_hung_guard(world, index);
                    });
                }
                self.machines[index].guard = None;
            }
        }
    }

    /// Ends a round. False if the next one begins at once.
    fn sleep(&mut self, index: usize, deadline: Time, rounds: u32) -> bool {
        let local = self.local(index);
        let vips = self.common.vips;
        let (inputs, outputs) = std::mem::take(&mut self.daemon_mut(index).work);
        // The limit is for up to four VIPs.
        self.invariants.check_outputs(
            self.now,
            index,
            outputs.div_ceil(inputs + 1).div_ceil(vips.div_ceil(4)),
        );
        let daemon = self.daemon_mut(index);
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
        if self.machines[index]
            .daemon_wakes_at
            .is_none_or(|known| at < known || known < self.now)
        {
            self.machines[index].daemon_wakes_at = Some(at);
            self.schedule_at(at, Event::WakeDaemon(index));
        }
    }

    fn receive(&mut self, index: usize, datagram: &Datagram, age: Duration) -> Option<Input> {
        if datagram.to != index {
            return None;
        }
        let from = datagram.from;
        let sender = datagram.incarnation;
        let me = self.daemon_mut(index).incarnation;
        match &*datagram.payload {
            Payload::Guard { id, resignation } => {
                if self
                    .daemon_mut(index)
                    .replay_filter
                    .accepts_guard(from, *id)
                {
                    return Some(Input::Peer(PeerInput::GuardResigned {
                        of: member(from),
                        resignation: *resignation,
                    }));
                }
            }
            Payload::Challenge => {
                if let Some((me, counter)) = self.next_counter(index) {
                    self.send(index, from, me, counter, &Arc::new(Payload::Proof));
                }
            }
            Payload::Proof => {
                if self
                    .daemon_mut(index)
                    .replay_filter
                    .record_proof(from, sender, datagram.counter)
                {
                    let local = self.local(index);
                    let advertisement =
                        self.daemon_mut(index).core.build_extra_advertisement(local);
                    self.carry_out(index, Output::Advertise(advertisement));
                }
            }
            Payload::Message(message) => {
                let daemon = self.daemon_mut(index);
                match daemon.replay_filter.check(from, sender, datagram.counter) {
                    Verdict::Refused => {}
                    Verdict::Unproven => {
                        self.record_loss(steps::message_name(message));
                        self.send(index, from, me, 0, &Arc::new(Payload::Challenge));
                    }
                    Verdict::Accepted => {
                        if let Message::Advertisement(advertisement) = message {
                            daemon
                                .replay_filter
                                .record_guard(from, process_number(advertisement.guard));
                        }
                        return Some(Input::Peer(PeerInput::Received {
                            from: member(from),
                            address: address(from),
                            incarnation: incarnation(sender),
                            message: message.clone(),
                            age,
                        }));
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
        let local = self.local(index);
        let machine = &mut self.machines[index];
        (machine.node, machine.config) = machine.file.clone();
        let settings = settings(index, &self.machines, &self.common);
        self.machines[index].kernel.retain_holds(&settings.vips);
        let Some(daemon) = &mut self.machines[index].daemon else {
            return;
        };
        self.trace.note(self.now, || {
            format!("n{} reloads its configuration", index + 1)
        });
        daemon.core.reload(settings, local);
        daemon.supervisor.reload(daemon.core.node().timing, false);
        daemon.gossip.view.handle_reload();
        self.schedule_publication(index);
        self.run_daemon(index);
    }

    /// A new daemon takes over from a running one, with its sockets. It replaces the guard.
    pub(crate) fn upgrade(&mut self, index: usize) {
        let (now, local) = (self.now, self.local(index));
        let machine = &self.machines[index];
        let is_at_rest = |old: &Daemon| {
            old.core.can_save_state_for_upgrade(local)
                && old.supervisor.is_guard_up_to_date()
                && !old.is_stopping
        };
        if !machine.daemon_runs() || !machine.daemon.as_ref().is_some_and(is_at_rest) {
            return;
        }
        let mut core = Core::new(settings(index, &self.machines, &self.common), local);
        let state = self.daemon_mut(index).core.save(local);
        while let Some(output) = self.daemon_mut(index).core.poll_output() {
            self.carry_out(index, output);
        }
        self.machines[index].guard = None;
        let daemon = self.daemon_mut(index);
        let members = daemon.core.members().iter().map(|(from, member)| {
            let message = Message::Advertisement(member.advertisement().clone());
            let address = member.address();
            let incarnation = member.incarnation();
            (
                Input::Peer(PeerInput::Received {
                    from,
                    address,
                    incarnation,
                    message,
                    age: Duration::ZERO,
                }),
                member.last_seen_at(),
            )
        });
        let overrides = daemon.core.overrides().rows();
        let overrides = overrides.map(|(target, entry)| {
            (
                Input::Override {
                    target: target.clone(),
                    entry: entry.clone(),
                },
                local,
            )
        });
        core.record(
            Input::Health(HealthInput::Listening {
                service: SERVICE_ID,
                listening: true,
            }),
            local,
        );
        core.restore(&state, members.chain(overrides).collect(), local);
        daemon.supervisor = Supervisor::new(core.node().timing);
        daemon
            .supervisor
            .take_over_after_upgrade(core.vips(), local);
        daemon.core = core;
        daemon.round = ControlLoopRound::default();
        daemon.guard = None;
        daemon.guard_lost = false;
        (daemon.path_checks, daemon.reports, daemon.orders) = Default::default();
        daemon.command = None;
        daemon.gossip.upgrade(now);
        self.report_host(index);
        self.pass_directory_to_view(index);
        self.run_daemon(index);
    }

    /// The daemon's process ends. Its guard notices that the channel closes.
    pub(crate) fn end_daemon(&mut self, index: usize) {
        if let Some(guard) = self.machines[index]
            .daemon
            .take()
            .and_then(|daemon| daemon.guard)
        {
            self.schedule_in(
                CHANNEL_DELAY,
                Event::Channel {
                    machine: index,
                    guard,
                    event: guard::GuardEvent::DaemonEnded,
                },
            );
        }
    }
}
