//! Commands between stops of the nodes, also of all at once and for weeks. When all nodes run again,
//! exactly the latest commands that have succeeded apply.
//!
//! `SIM_DISK_SEEDS=2000 cargo test --test sim disks` runs that many seeds.

use std::collections::BTreeSet;
use std::time::Duration;

use chinthe_core::{AdminState, Core, OverrideKind, OverrideTarget, OverrideValue, Time};

use crate::sweep::{from_environment, on_all_processors};
use crate::world::World;
use crate::world::faults::{Fault, OperatorCommand};
use crate::world::machine::{Common, Node, SERVICE, backend_name, member, node_name};
use crate::world::random::Random;
use crate::world::trace::Trace;

const BACKENDS: usize = 4;
const STEP: Duration = Duration::from_millis(50);
/// In this time nodes that have started find each other, and store what they have exchanged.
const MEETING: Duration = Duration::from_secs(4);
const WEEKS: Duration = Duration::from_secs(21 * 24 * 3600);
/// The durations of `--for`: it ends within the run, only if all nodes are off for weeks, or never.
const DURATIONS: [Duration; 3] = [
    Duration::from_secs(2),
    Duration::from_secs(3600),
    Duration::from_secs(366 * 24 * 3600),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Subject {
    Backend(usize),
    /// A registered address. `Drain` stands for `add`, and `Ready` for `remove`.
    Address(usize),
    Node(usize),
}

fn address(number: usize) -> OverrideTarget {
    OverrideTarget::Address {
        service: SERVICE.into(),
        backend: backend_name(0),
        address: ([192, 0, 2, number as u8], 80).into(),
    }
}

/// A command as its operator has seen it.
#[derive(Debug)]
struct Command {
    subject: Subject,
    state: AdminState,
    ends_at: Option<Time>,
    has_succeeded: bool,
    /// The machines that certainly have this command, or a later one for its subject, on their disks.
    known_to: BTreeSet<usize>,
    /// The earlier commands that its machine had certainly had.
    follows: BTreeSet<usize>,
}

struct Run {
    world: World,
    random: Random,
    /// The time that has passed while all machines were off, and that the world has left out.
    skipped: Duration,
    commands: Vec<Command>,
    /// The machine that has started while all others were off, and has had no command since.
    alone: Option<usize>,
}

impl Run {
    fn new(seed: u64) -> Self {
        let mut random = Random::new(seed);
        let count = 2 + random.below(3);
        let interval = Duration::from_millis(200);
        let common = Common {
            gossip: Some(interval),
            hang_timeout: Duration::from_secs(1),
            backends: BACKENDS,
            check_interval: Some(Duration::from_secs(2)),
            kept_override_ends: random.pick(&[0, 1, 500]),
            ..Common::plain(interval)
        };
        let nodes: Vec<_> = (0..count).map(|n| Node::plain(100 + n as u8)).collect();
        let mut world = World::new(seed, &nodes, &common, &vec![0; count], Trace::silent());
        for machine in &mut world.machines {
            machine.wall_clock_ahead = random.below(200) as i64;
        }
        Self {
            world,
            random,
            skipped: Duration::ZERO,
            commands: Vec::new(),
            alone: None,
        }
    }

    fn running(&self) -> Vec<usize> {
        let machines = 0..self.world.machines.len();
        machines
            .filter(|index| self.core(*index).is_some())
            .collect()
    }

    fn core(&self, index: usize) -> Option<&Core> {
        Some(&self.world.machines[index].daemon.as_ref()?.core)
    }

    /// Lets one step pass, in which each disk may complete a write.
    fn step(&mut self) {
        self.world.run_to(self.world.now + STEP);
        for index in self.running() {
            if self.random.coin() {
                self.world.write_disk(index);
            }
        }
    }

    fn start(&mut self, index: usize) {
        if self.core(index).is_none() {
            self.alone = self.running().is_empty().then_some(index);
            self.world.inject(&Fault::Start(index));
        }
    }

    fn stop(&mut self, index: usize) {
        if self.random.coin() {
            self.world.inject_for(&Fault::Terminate(index), STEP * 4);
        }
        self.world.inject(&Fault::PowerOff(index));
        self.alone = self.alone.filter(|alone| *alone != index);
    }

    fn stop_all(&mut self) {
        while let running @ [_, ..] = &self.running()[..] {
            let index = self.random.pick(running);
            self.stop(index);
        }
        // Messages on their way are lost, and the next command is later on each clock.
        self.world.run_to(self.world.now + Duration::from_secs(1));
        if self.random.coin() {
            self.skipped += WEEKS;
            for machine in &mut self.world.machines {
                machine.wall_clock_ahead += WEEKS.as_millis() as i64;
            }
        }
    }

    fn meet(&mut self) -> Result<(), String> {
        self.world.run_to(self.world.now + MEETING);
        let running = self.running();
        for index in &running {
            self.world.write_disk(*index);
        }
        for command in &mut self.commands {
            if running.iter().any(|index| command.known_to.contains(index)) {
                command.known_to.extend(&running);
            }
        }
        match self.alone {
            Some(index) if !self.world.machines[index].answers(0) => Err(format!(
                "n{} has started alone, and doesn't hold the VIP",
                index + 1
            )),
            _ => Ok(()),
        }
    }

    /// Gives a command, and waits for it like an operator. Sometimes the power fails meanwhile.
    fn command(&mut self, machine: usize) -> Result<(), String> {
        let backend = self.random.below(BACKENDS);
        let (subject, target) = match self.random.below(6) {
            4 | 5 => (Subject::Address(backend), address(backend)),
            0 => (
                Subject::Node(machine),
                OverrideTarget::Node {
                    node: node_name(machine),
                },
            ),
            1 => (
                Subject::Backend(backend),
                OverrideTarget::Everywhere {
                    backend: backend_name(backend),
                },
            ),
            _ => {
                let (service, name) = (SERVICE.into(), backend_name(backend));
                (
                    Subject::Backend(backend),
                    OverrideTarget::Backend {
                        service,
                        backend: name,
                    },
                )
            }
        };
        let state = (self.random).pick(&[
            AdminState::Ready,
            AdminState::Ready,
            AdminState::Drain,
            AdminState::Maint,
        ]);
        let lasting = self
            .random
            .per_mille(300)
            .then(|| self.random.pick(&DURATIONS));
        let (state, lasting, value) = match subject {
            Subject::Address(_) => (
                state.min(AdminState::Drain),
                None,
                OverrideValue::Registered(state != AdminState::Ready),
            ),
            _ => (state, lasting, OverrideValue::State(state)),
        };
        let overrides = self.core(machine).expect("it runs").overrides();
        let stamp = overrides.next_stamp(self.world.wall_clock(machine), member(machine));
        let known = self.commands.iter().enumerate();
        let follows = known.filter(|(_, earlier)| earlier.known_to.contains(&machine));
        let mut command = Command {
            subject,
            state,
            ends_at: lasting.map(|lasting| self.world.now + self.skipped + lasting),
            has_succeeded: false,
            known_to: BTreeSet::new(),
            follows: follows.map(|(number, _)| number).collect(),
        };
        self.alone = None;
        self.world.inject(&Fault::Command(OperatorCommand {
            machine,
            target,
            value,
            lasting,
        }));
        let steps = if self.random.per_mille(150) {
            self.random.below(4)
        } else {
            160
        };
        for _ in 0..steps {
            self.step();
            let disk = self.world.machines[machine].disk.as_ref();
            command.has_succeeded = disk.is_some_and(|disk| disk.history.has_seen(stamp))
                && !self.world.awaits_confirmation(machine);
            if command.has_succeeded {
                command.known_to.insert(machine);
                break;
            }
        }
        if !command.has_succeeded {
            if steps == 160 {
                return Err(format!("no confirmation without a fault: {command:?}"));
            }
            self.world.inject(&Fault::PowerOff(machine));
        } else if self.random.per_mille(300) {
            self.stop_all();
        }
        self.commands.push(command);
        // The next command is later also on a clock that is behind.
        self.world.run_to(self.world.now + STEP * 5);
        Ok(())
    }

    /// The states that may apply: that of the last command that has succeeded, and those of later ones
    /// whose operators got no reply.
    fn allowed_states(&self, subject: Subject) -> BTreeSet<AdminState> {
        let now = self.world.now + self.skipped;
        let state = |command: &Command| match command.ends_at {
            Some(at) if at <= now => AdminState::Ready,
            _ => command.state,
        };
        let can_evict = self.world.common.kept_override_ends < self.commands.len();
        let mut allowed = BTreeSet::new();
        let mut replaced: BTreeSet<usize> = BTreeSet::new();
        let commands = self.commands.iter().enumerate().rev();
        for (number, command) in commands.filter(|(_, command)| command.subject == subject) {
            if !replaced.contains(&number) {
                allowed.insert(state(command));
            }
            if command.has_succeeded {
                // With bounded memory, no node can tell whether an end that has been evicted was for an
                // override which that end's node had never received.
                let stays = state(command) != AdminState::Ready && !replaced.contains(&number);
                if !can_evict || stays {
                    return allowed;
                }
                replaced.extend(&command.follows);
            }
        }
        allowed.insert(AdminState::Ready);
        allowed
    }

    fn check_overrides(&self) -> Result<(), String> {
        let machines = 0..self.world.machines.len();
        for subject in (0..BACKENDS)
            .flat_map(|number| [Subject::Backend(number), Subject::Address(number)])
            .chain(machines.clone().map(Subject::Node))
        {
            let state_on = |index| {
                let core = self.core(index).expect("all nodes run");
                match subject {
                    Subject::Backend(backend) => {
                        core.services()[0].backends()[backend].admin_state()
                    }
                    Subject::Address(number) => {
                        let rows = core.overrides().applying(
                            &address(number),
                            OverrideKind::Registered,
                            self.world.local(index),
                        );
                        if rows.is_empty() {
                            AdminState::Ready
                        } else {
                            AdminState::Drain
                        }
                    }
                    Subject::Node(node) => core
                        .overrides()
                        .node_state(&node_name(node), self.world.local(index)),
                }
            };
            let states: BTreeSet<_> = machines.clone().map(state_on).collect();
            let allowed = self.allowed_states(subject);
            if states.len() > 1 || !states.is_subset(&allowed) {
                let commands = self.commands.iter().enumerate();
                let commands: Vec<_> = commands.filter(|(_, one)| one.subject == subject).collect();
                return Err(format!(
                    "{subject:?} is {states:?} instead of {allowed:?}: {commands:?}"
                ));
            }
        }
        Ok(())
    }

    fn play(mut self) -> Result<(), String> {
        let count = self.world.machines.len();
        (0..count).for_each(|index| self.start(index));
        for _ in 0..30 {
            let index = self.random.below(count);
            match (self.random.below(8), self.core(index).is_some()) {
                (0, _) => self.meet()?,
                (1, true) => self.stop(index),
                (2, true) if self.random.coin() => self.stop_all(),
                (_, true) => self.command(index)?,
                // The last machine stays off for long.
                (_, false) if index + 1 < count || self.random.per_mille(200) => self.start(index),
                (_, false) => {}
            }
        }
        self.stop_all();
        while self.running().len() < count {
            let index = self.random.below(count);
            self.start(index);
            if self.random.per_mille(300) {
                self.meet()?;
            }
        }
        self.meet()?;
        self.check_overrides()
    }
}

#[test]
fn when_all_nodes_run_again_exactly_the_latest_commands_apply() {
    let seeds: Vec<u64> = (0..from_environment("SIM_DISK_SEEDS").unwrap_or(150)).collect();
    let results = on_all_processors(&seeds, |seed| Some((*seed, Run::new(*seed).play().err()?)));
    let failures: Vec<_> = results.into_iter().flatten().collect();
    let first = &failures[..failures.len().min(5)];
    assert!(
        failures.is_empty(),
        "{} seeds failed: {first:#?}",
        failures.len()
    );
}
