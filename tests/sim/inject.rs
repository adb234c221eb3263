//! Injects faults into the running world, and heals them.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use chinthe_core::{Input, Override};

use crate::actions::CHANNEL_DELAY;
use crate::faults::{Fault, OperatorCommand};
use crate::machine::{backend_address, backend_id, mac, member, vip_id};
use crate::network::Quality;
use crate::world::{Event, World};

/// A machine on the VIPs' network that isn't a node.
const NEIGHBOUR: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 77, 0, 200));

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
            Fault::Stop { machine, daemon, guard } => {
                let machine = &mut self.machines[*machine];
                if let Some(running) = &mut machine.daemon {
                    running.stopped |= daemon;
                }
                machine.guards.iter_mut().for_each(|running| running.stopped |= guard);
            }
            Fault::Continue(machine) => self.continue_processes(*machine),
            Fault::Pause { machine, clock_stands } => {
                let machine = &mut self.machines[*machine];
                if machine.powered {
                    machine.paused.get_or_insert((now, *clock_stands));
                }
            }
            Fault::Resume(machine) => self.resume(*machine),
            Fault::Kill { machine, daemon, guard } => self.kill(*machine, *daemon, *guard),
            Fault::PowerOff(machine) => {
                let machine = &mut self.machines[*machine];
                machine.kernel.remove_all(now);
                machine.guards.clear();
                (machine.daemon, machine.paused, machine.powered) = (None, None, false);
            }
            Fault::Start(machine) => {
                self.resume(*machine);
                self.start(*machine);
            }
            Fault::Terminate(machine) => self.send_input_now(*machine, Input::Shutdown),
            Fault::Link { machine, up } => self.set_link(*machine, *up),
            Fault::Check { machine, check, succeeds } => self.machines[*machine].checks[*check] = *succeeds,
            Fault::Backend { backend, works } => self.backends[*backend] = *works,
            Fault::Reach { machine, backend, reaches } => {
                self.machines[*machine].reaches[*backend] = *reaches;
            }
            Fault::Neighbours { machine, reached } => {
                self.machines[*machine].reaches_neighbours = *reached;
                self.report_neighbours(*machine);
            }
            Fault::ConnectFailed { machine, backend } => {
                let (backend, address) = (backend_id(*backend), backend_address(*backend));
                self.send_input_now(*machine, Input::ConnectFailed { backend, address });
            }
            Fault::RemoveAddresses(machine) => {
                if self.machines[*machine].runs() {
                    (0..self.common.vips).for_each(|vip| self.remove_address(*machine, vip, None));
                }
            }
            Fault::Command(command) => self.run_command(command),
            Fault::Gossip { machine, runs } => self.set_gossip_runs(*machine, *runs),
            Fault::Configure { machine, node, config } => {
                self.machines[*machine].file = (node.clone(), *config);
            }
            Fault::Reload(machine) => self.reload(*machine),
        }
        self.check_invariants();
    }

    /// Ends all faults. Starts the daemons that are off, and kills those that should stay off.
    pub(crate) fn heal(&mut self, stay_off: &[bool]) {
        let now = self.now;
        self.trace.note(now, || format!("-- all faults end; daemons that stay off: {stay_off:?}"));
        self.network.quality = Quality::PERFECT;
        self.network.heal(now);
        self.network.healed_at = now;
        self.wake_up_delay = Duration::ZERO;
        for (machine, off) in stay_off.iter().enumerate() {
            self.resume(machine);
            self.continue_processes(machine);
            self.set_link(machine, true);
            self.set_gossip_runs(machine, true);
            if *off {
                self.kill(machine, true, false);
            } else {
                self.start(machine);
            }
        }
        self.check_invariants();
    }

    /// A machine's guard reports whether it reaches other machines on the VIPs' network.
    pub(crate) fn report_neighbours(&mut self, machine: usize) {
        if !self.common.watches_neighbours || self.common.witness == Some(machine) {
            return;
        }
        let address = self.machines[machine].reaches_neighbours.then_some(NEIGHBOUR);
        for vip in 0..self.common.vips {
            self.send_input_now(machine, Input::Neighbour { vip: vip_id(vip), address });
        }
    }

    /// Passes an input to a machine's daemon, if there is one.
    pub(crate) fn send_input_now(&mut self, machine: usize, input: Input) {
        if let Some(incarnation) = self.machines[machine].daemon.as_ref().map(|daemon| daemon.incarnation) {
            self.send_input(machine, incarnation, input);
        }
    }

    fn continue_processes(&mut self, index: usize) {
        let now = self.now;
        let machine = &mut self.machines[index];
        let daemon_stopped = machine.daemon.as_ref().is_some_and(|daemon| daemon.stopped);
        if !daemon_stopped && machine.guards.iter().all(|guard| !guard.stopped) {
            return;
        }
        machine.guards.iter_mut().for_each(|guard| guard.stopped = false);
        if let Some(daemon) = machine.daemon.as_mut() {
            daemon.stopped = false;
            daemon.running_since = now;
        }
        self.wake_processes(index);
    }

    /// Runs the processes of a machine, in a random order.
    fn wake_processes(&mut self, index: usize) {
        let guards: Vec<u64> = self.machines[index].guards.iter().map(|guard| guard.id).collect();
        if self.random.coin() {
            self.run_daemon(index);
        }
        for guard in guards {
            self.run_guard(index, guard);
        }
        self.run_daemon(index);
    }

    fn resume(&mut self, index: usize) {
        let machine = &mut self.machines[index];
        let Some((since, clock_stood)) = machine.paused.take() else { return };
        if clock_stood {
            machine.clock.stand_still(self.now.since(since));
            machine.clock_stood_until = self.now;
        }
        machine.back_since = self.now;
        // The kernel checks its timers before any process runs.
        self.schedule_in(Duration::ZERO, Event::CheckLeases(index));
        self.schedule_in(Duration::ZERO, Event::CheckFences(index));
        self.run_to(self.now);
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
        // A witness does not use the VIPs' interfaces.
        if self.common.witness == Some(index) {
            return;
        }
        machine.guards.iter_mut().for_each(|guard| guard.link = Some((up, mac(index))));
        let guards: Vec<u64> = machine.guards.iter().map(|guard| guard.id).collect();
        for guard in guards {
            self.run_guard(index, guard);
        }
    }

    fn kill(&mut self, machine: usize, daemon: bool, guard: bool) {
        if guard {
            let killed: Vec<u64> = self.machines[machine].guards.drain(..).map(|guard| guard.id).collect();
            for guard in killed {
                self.schedule_in(CHANNEL_DELAY, Event::GuardLost { machine, guard });
            }
        }
        if daemon {
            self.end_daemon(machine);
        }
    }

    /// The daemon of a running machine receives an operator's command.
    fn run_command(&mut self, command: &OperatorCommand) {
        let OperatorCommand { machine, target, value, lasting } = command;
        if !self.machines[*machine].daemon_runs() {
            return;
        }
        let (wall_clock, local) = (self.wall_clock(*machine), self.local(*machine));
        let Some(daemon) = &self.machines[*machine].daemon else { return };
        let entry = Override {
            value: *value,
            stamp: daemon.core.overrides().stamp(wall_clock, member(*machine)),
            expires_unix_ms: lasting.map(|lasting| wall_clock + lasting.as_millis() as u64),
            expires_at: lasting.map(|lasting| local + lasting),
        };
        self.send_input_now(*machine, Input::Override { target: target.clone(), entry });
    }
}
