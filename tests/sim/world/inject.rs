//! Injects faults into the running world, and heals them.

use std::time::Duration;

use chinthe_core::timing::LEASE_RENEWAL;
use chinthe_core::{Input, Override, Voters};

use crate::world::actions::CHANNEL_DELAY;
use crate::world::faults::{Fault, OperatorCommand, Stall};
use crate::world::kernel::{Entry, Request};
use crate::world::machine::{Addresses, Machine, PathFaults, backend_address, backend_id, member};
use crate::world::network::Quality;
use crate::world::{Event, World};
use chinthe_core::HealthInput;
use chinthe_core::NodeInput;

impl World {
    /// Injects a fault, and lets some time pass.
    pub(crate) fn inject_for(&mut self, fault: &Fault, time: Duration) {
        self.inject(fault);
        self.run_to(self.now + time);
    }

    /// Injects a fault now.
    pub(crate) fn inject(&mut self, fault: &Fault) {
        let now = self.now;
        self.trace.note(now, || format!("-- {fault:?}"));
        match fault {
            Fault::Cut { from, to, cut } => self.network.set_cut(*from, *to, *cut, now),
            Fault::Partition(groups) => self.network.partition(groups, now),
            Fault::Stop {
                machine,
                daemon,
                guard,
            } => {
                let machine = &mut self.machines[*machine];
                if let Some(running) = &mut machine.daemon {
                    running.stopped |= daemon;
                }
                machine
                    .guard
                    .iter_mut()
                    .for_each(|running| running.stopped |= guard);
            }
            Fault::Continue(machine) => self.continue_processes(*machine),
            Fault::Pause {
                machine,
                clock_stands,
            } => {
                let machine = &mut self.machines[*machine];
                if machine.powered {
                    machine.paused.get_or_insert((now, *clock_stands));
                }
            }
            Fault::Resume(machine) => self.resume(*machine),
            Fault::Kill {
                machine,
                daemon,
                guard,
            } => self.kill(*machine, *daemon, *guard),
            Fault::PowerOff(machine) => {
                let machine = &mut self.machines[*machine];
                machine.kernel.clear(now);
                machine.guard = None;
                machine.daemon = None;
                machine.paused = None;
                machine.powered = false;
            }
            Fault::Start(machine) => {
                self.resume(*machine);
                self.start(*machine);
            }
            Fault::Terminate(machine) => {
                self.send_input_now(*machine, Input::Node(NodeInput::Shutdown));
            }
            Fault::Link { machine, up } => self.set_link(*machine, *up),
            Fault::Check {
                machine,
                check,
                succeeds,
            } => self.machines[*machine].checks[*check] = *succeeds,
            Fault::Backend { backend, works } => self.backends[*backend] = *works,
            Fault::Reach {
                machine,
                backend,
                reaches,
            } => {
                self.machines[*machine].reaches[*backend] = *reaches;
            }
            Fault::Neighbours { machine, reached } => {
                self.machines[*machine].reaches_neighbours = *reached;
            }
            Fault::ConnectFailed { machine, backend } => {
                let (backend, address) = (backend_id(*backend), backend_address(*backend));
                self.send_input_now(
                    *machine,
                    Input::Health(HealthInput::ConnectFailed { backend, address }),
                );
            }
            Fault::RemoveAddresses(machine) => {
                if self.machines[*machine].runs() {
                    let kernel = &mut self.machines[*machine].kernel;
                    (0..=self.common.vips)
                        .for_each(|vip| kernel.set(vip, Entry::Address, None, now));
                    self.report_interface_change(*machine);
                }
            }
            Fault::SlowKernel { machine, delay } => self.machines[*machine].kernel.delay = *delay,
            Fault::Busy {
                machine,
                packet_time,
            } => self.machines[*machine].kernel.packet_time = *packet_time,
            Fault::Refuse { machine, request } => self.set_refusal(*machine, *request),
            Fault::Stall { machine, stall } => self.machines[*machine].stall = Some(*stall),
            Fault::Command(command) => self.run_command(command),
            Fault::Gossip { machine, runs } => self.set_gossip_runs(*machine, *runs),
            Fault::Configure {
                machine,
                node,
                config,
            } => {
                self.machines[*machine].file = (node.clone(), *config);
            }
            Fault::Reload(machine) => self.reload(*machine),
            Fault::ChangeVoters { machine, voters } => self.change_voters(*machine, voters),
            Fault::ChangeAddresses { machine, addresses } => {
                self.change_addresses(*machine, *addresses);
            }
            Fault::Upgrade(machine) => self.upgrade(*machine),
            Fault::Paths { machine, faults } => self.set_path_faults(*machine, *faults),
        }
        self.check_invariants();
    }

    /// Ends all faults. Starts the daemons that are off, and kills those that should stay off.
    pub(crate) fn heal(&mut self, stay_off: &[bool]) {
        let now = self.now;
        self.trace.note(now, || {
            format!("-- all faults end; daemons that stay off: {stay_off:?}")
        });
        self.network.quality = Quality::PERFECT;
        self.network.heal(now);
        self.network.healed_at = now;
        self.wake_up_delay = Duration::ZERO;
        for (machine, off) in stay_off.iter().enumerate() {
            let Machine { kernel, stall, .. } = &mut self.machines[machine];
            (kernel.delay, kernel.packet_time, *stall) = Default::default();
            self.set_refusal(machine, None);
            self.set_path_faults(machine, PathFaults::default());
            self.resume(machine);
            self.continue_processes(machine);
            self.set_link(machine, true);
            self.set_gossip_runs(machine, true);
            if *off
                || self.machines[machine]
                    .daemon
                    .as_ref()
                    .is_some_and(|daemon| daemon.is_stopping)
            {
                self.kill(machine, true, false);
            }
            if !*off {
                self.start(machine);
            }
        }
        let addresses = Addresses {
            is_renamed: false,
            ..self.machines[0].addresses
        };
        (0..self.machines.len()).for_each(|machine| self.change_addresses(machine, addresses));
        // All machines become voters again, at the same moment. That needs no steps.
        for machine in 0..self.machines.len() {
            if self.machines[machine].voters.take().is_some() {
                self.reload(machine);
            }
        }
        self.check_invariants();
    }

    fn change_addresses(&mut self, index: usize, addresses: Addresses) {
        let machine = &mut self.machines[index];
        let is_paused = machine.daemon.is_some() && !machine.daemon_runs();
        if !is_paused && std::mem::replace(&mut machine.addresses, addresses) != addresses {
            // Two holders of an address see their conflict only if they have it in the same VIP.
            self.network.healed_at = self.now;
            self.reload(index);
        }
    }

    fn change_voters(&mut self, index: usize, voters: &Voters) {
        let machine = &self.machines[index];
        let daemon = machine.daemon.as_ref().filter(|_| machine.daemon_runs());
        let lists = daemon.and_then(|daemon| {
            let quorum = daemon.core.quorum()?;
            Some(quorum.known_voter_lists(daemon.core.members(), self.local(index)))
        });
        if lists.is_some_and(|lists| lists.check_change(voters).is_ok()) {
            self.machines[index].voters = Some(voters.clone());
            self.reload(index);
        }
    }

    /// Passes an input to a machine's daemon, if there is one.
    pub(crate) fn send_input_now(&mut self, machine: usize, input: Input) {
        if let Some(incarnation) = self.machines[machine]
            .daemon
            .as_ref()
            .map(|daemon| daemon.incarnation)
        {
            self.send_input(machine, incarnation, input);
        }
    }

    fn set_path_faults(&mut self, index: usize, faults: PathFaults) {
        if std::mem::replace(&mut self.machines[index].path_faults, faults) != faults {
            (0..self.machines.len())
                .for_each(|machine| self.schedule_at(self.now, Event::CheckPaths(machine)));
        }
    }

    fn set_refusal(&mut self, index: usize, request: Option<Request>) {
        let machine = &mut self.machines[index];
        if std::mem::replace(&mut machine.kernel.refuses, request).is_some() {
            // The guard tries again with its next renewal.
            machine.record_delay(self.now + LEASE_RENEWAL * 11 / 10);
        }
    }

    /// Counts an action of the guard or a step of the daemon. Returns the stall that begins with
    /// it, and stops the processes; a guard that is running stops itself.
    pub(crate) fn take_stall(
        &mut self,
        index: usize,
        in_guard: bool,
        is_change: bool,
    ) -> Option<Stall> {
        let machine = &mut self.machines[index];
        let stall = machine
            .stall
            .as_mut()
            .filter(|stall| stall.in_guard == in_guard && (is_change || stall.counts_all))?;
        if stall.after > 0 {
            stall.after -= 1;
            return None;
        }
        let stall = machine.stall.take()?;
        machine
            .daemon
            .iter_mut()
            .for_each(|daemon| daemon.stopped |= !in_guard || stall.stops_both);
        machine
            .guard
            .iter_mut()
            .for_each(|guard| guard.stopped |= stall.stops_both);
        self.trace
            .note(self.now, || format!("-- n{} stalls: {stall:?}", index + 1));
        self.schedule_in(stall.lasting, Event::EndStall(index));
        Some(stall)
    }

    pub(crate) fn continue_processes(&mut self, index: usize) {
        let now = self.now;
        let machine = &mut self.machines[index];
        let daemon_stopped = machine.daemon.as_ref().is_some_and(|daemon| daemon.stopped);
        if !daemon_stopped && machine.guard.as_ref().is_none_or(|guard| !guard.stopped) {
            return;
        }
        if let Some(guard) = machine.guard.as_mut().filter(|guard| guard.stopped) {
            guard.stopped = false;
            guard.running_since = guard.running_since.max(now);
        }
        if let Some(daemon) = machine.daemon.as_mut() {
            daemon.stopped = false;
            daemon.running_since = now;
        }
        self.wake_processes(index);
    }

    /// Runs the processes of a machine, in a random order.
    fn wake_processes(&mut self, index: usize) {
        if self.random.coin() {
            self.run_daemon(index);
        }
        self.run_guard(index);
        self.run_daemon(index);
    }

    fn resume(&mut self, index: usize) {
        let machine = &mut self.machines[index];
        let Some((since, clock_stood)) = machine.paused.take() else {
            return;
        };
        if clock_stood {
            machine.clock.stand_still(self.now.since(since));
            machine.clock_stood_until = self.now;
            // The guard's next attempt waits for the machine's clock.
            if machine.delayed_until > since {
                machine.record_delay(self.now + LEASE_RENEWAL * 11 / 10);
            }
        }
        machine.back_since = self.now;
        // Its kernel has answered no probe meanwhile.
        self.record_loss("probe");
        // The kernel checks its timers before any process runs.
        self.check_kernel(index);
        self.wake_processes(index);
    }

    fn set_link(&mut self, index: usize, up: bool) {
        let machine = &mut self.machines[index];
        if machine.link == up {
            return;
        }
        machine.link = up;
        if up {
            machine.back_since = self.now;
        }
        if let Some(guard) = &mut machine.guard {
            guard.has_changes = true;
            self.run_guard(index);
        }
    }

    fn kill(&mut self, machine: usize, daemon: bool, guard: bool) {
        if let Some(killed) = self.machines[machine].guard.take_if(|_| guard) {
            self.schedule_in(
                CHANNEL_DELAY,
                Event::GuardLost {
                    machine,
                    guard: killed.id,
                },
            );
        }
        if daemon {
            self.end_daemon(machine);
        }
    }

    /// The daemon of a running machine receives an operator's command.
    fn run_command(&mut self, command: &OperatorCommand) {
        let OperatorCommand {
            machine,
            target,
            value,
            lasting,
        } = command;
        if !self.machines[*machine].daemon_runs() {
            return;
        }
        let wall_clock = self.wall_clock(*machine);
        let local = self.local(*machine);
        let Some(daemon) = &self.machines[*machine].daemon else {
            return;
        };
        let stamp = (daemon.core.overrides()).next_stamp(wall_clock, member(*machine));
        let entry = Override {
            expires_unix_ms: lasting.map(|lasting| wall_clock + lasting.as_millis() as u64),
            expires_at: lasting.map(|lasting| local + lasting),
            ..Override::new(*value, stamp)
        };
        self.send_input_now(
            *machine,
            Input::Command {
                target: target.clone(),
                entry,
            },
        );
    }
}
