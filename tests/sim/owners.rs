//! Several owners give commands on all nodes, also at the same moment, amid partitions, restarts, wrong
//! clocks, upgrades and changed files. When the nodes have met, exactly the accepted and unended commands apply.
//!
//! `SIM_OWNER_SEEDS=2000 cargo test --test sim owners` runs that many seeds.

use std::time::Duration;

use chinthe_core::{
    AdminState, Caller, Core, OverrideCommand, OverrideTarget, OverrideValue, Owner, Time,
};

use crate::sweep::{from_environment, on_all_processors};
use crate::world::World;
use crate::world::faults::Fault;
use crate::world::machine::{Common, Node, SERVICE, backend_name, member, node_name, vip_name};
use crate::world::random::Random;
use crate::world::trace::Trace;

const BACKENDS: usize = 3;
const OWNERS: [(Caller, &str); 3] = [
    (Caller::Socket, "alice"),
    (Caller::Token, "alice"),
    (Caller::Token, ""),
];
const STEP: Duration = Duration::from_millis(50);
/// In this time nodes find or lose each other, and the short overrides end.
const MEETING: Duration = Duration::from_secs(6);
/// The durations of `--for`. Only the short one ends within a run.
const DURATIONS: [Option<Duration>; 4] = [
    None,
    Some(Duration::from_secs(2)),
    Some(Duration::from_secs(3600)),
    Some(Duration::from_secs(8 * 3600)),
];
/// How far a wrong clock is off, in milliseconds.
const CLOCK_ERROR: i64 = 2 * 3600 * 1000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Subject {
    Backend(usize),
    Client,
    FirstNode,
}

/// A command that has succeeded in taking its subject out, and that no later one has ended.
#[derive(Debug)]
struct Claim {
    subject: Subject,
    command: OverrideCommand,
    ends_at: Option<Time>,
}

struct Run {
    world: World,
    random: Random,
    claims: Vec<Claim>,
    /// The subjects that were out at the last meeting, or have had a command since.
    touched: Vec<Subject>,
    /// During a partition, the machine of each owner.
    homes: Option<Vec<usize>>,
    /// The weight that the first backend has to have, by the latest command or file.
    weight: u16,
}

/// A block counts as a drain of its client.
fn state_of(command: &OverrideCommand) -> AdminState {
    match command.values[0] {
        OverrideValue::State(state) => state,
        OverrideValue::Blocked(true) => AdminState::Drain,
        _ => AdminState::Ready,
    }
}

fn owner(number: usize) -> Owner {
    let (caller, label) = OWNERS[number].clone();
    let label = label.into();
    Owner { caller, label }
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
            ..Common::plain(interval)
        };
        let nodes: Vec<_> = (0..count).map(|n| Node::plain(100 + n as u8)).collect();
        let mut world = World::new(seed, &nodes, &common, &vec![0; count], Trace::silent());
        (0..count).for_each(|index| world.inject(&Fault::Start(index)));
        Self {
            world,
            random,
            claims: Vec::new(),
            touched: Vec::new(),
            homes: None,
            weight: common.backend_weight,
        }
    }

    fn core(&self, index: usize) -> &Core {
        let daemon = self.world.machines[index].daemon.as_ref();
        &daemon.expect("it runs").core
    }

    fn draw_command(&mut self, by: usize) -> (Subject, OverrideCommand) {
        let states = [AdminState::Ready, AdminState::Drain, AdminState::Maint];
        let mut value = OverrideValue::State(self.random.pick(&states));
        let number = self.random.below(BACKENDS);
        let (service, backend) = (String::from(SERVICE), backend_name(number));
        let (subject, target) = match self.random.below(6) {
            0 => (
                Subject::FirstNode,
                OverrideTarget::Node { node: node_name(0) },
            ),
            1 => {
                value = OverrideValue::Blocked(!value.is_default());
                let target = OverrideTarget::Client {
                    network: "192.0.2.7/32".parse().expect("a network"),
                    service: (!value.is_default() && self.random.coin()).then_some(service),
                };
                (Subject::Client, target)
            }
            2 => (
                Subject::Backend(number),
                OverrideTarget::Everywhere { backend },
            ),
            _ => (
                Subject::Backend(number),
                OverrideTarget::Backend { service, backend },
            ),
        };
        let mut command = OverrideCommand::new(target, value, owner(by));
        command.duration = self.random.pick(&DURATIONS).filter(|_| !value.is_default());
        (subject, command)
    }

    /// Some owners give one command each at the same moment, and wait for the replies.
    fn give_commands(&mut self) -> Result<(), String> {
        let count = self.world.machines.len();
        // What a forced command ends depends on its order among others, and on what its node has got.
        let force = self.homes.is_none() && self.random.per_mille(150);
        let owners = if force {
            1
        } else {
            1 + self.random.below(OWNERS.len())
        };
        let first = self.random.below(OWNERS.len());
        let mut given = Vec::new();
        for owner in (first..first + owners).map(|owner| owner % OWNERS.len()) {
            let (subject, mut command) = self.draw_command(owner);
            command.force = force;
            let anywhere = self.random.below(count);
            let machine = self.homes.as_ref().map_or(anywhere, |homes| homes[owner]);
            self.world.give_command(machine, command.clone());
            self.touched.push(subject);
            given.push((subject, command));
        }
        let accepted = self.await_replies()?;
        for (subject, command) in &given {
            if !accepted.contains(command) && !self.may_refuse(*subject, command, &given) {
                return Err(format!("{command:?} is refused beside {:?}", self.claims));
            }
        }
        for (subject, command) in given {
            if accepted.contains(&command) {
                self.record_success(subject, command);
            }
        }
        Ok(())
    }

    /// With all backends in service, each owner drains another one at the same moment.
    fn drain_all_backends(&mut self) -> Result<(), String> {
        let command = |number: usize, state| {
            let backend = backend_name(number);
            let target = OverrideTarget::Everywhere { backend };
            OverrideCommand::new(target, OverrideValue::State(state), owner(number))
        };
        for number in 0..BACKENDS {
            let mut ready = command(number, AdminState::Ready);
            ready.force = true;
            self.world.give_command(0, ready.clone());
            self.record_success(Subject::Backend(number), ready);
        }
        self.meet()?;
        self.await_replies()?;
        for number in 0..BACKENDS {
            let machine = self.random.below(self.world.machines.len());
            (self.world).give_command(machine, command(number, AdminState::Drain));
        }
        let accepted = self.await_replies()?;
        if accepted.len() != BACKENDS - 1 {
            return Err(format!(
                "these drains of all backends succeed: {accepted:?}"
            ));
        }
        for number in 0..BACKENDS {
            let drain = command(number, AdminState::Drain);
            if accepted.contains(&drain) {
                self.record_success(Subject::Backend(number), drain);
            }
        }
        Ok(())
    }

    /// Random owners give a command for each of the `values` on random nodes, each after the reply to the
    /// previous one.
    fn give_in_a_row(
        &mut self,
        target: &OverrideTarget,
        values: &[OverrideValue],
    ) -> Result<(), String> {
        for &value in values {
            let by = owner(self.random.below(OWNERS.len()));
            let command = OverrideCommand::new(target.clone(), value, by);
            let machine = self.random.below(self.world.machines.len());
            self.world.give_command(machine, command.clone());
            if self.await_replies()?.is_empty() {
                return Err(format!("{command:?} is refused"));
            }
        }
        Ok(())
    }

    fn set_weights(&mut self) -> Result<(), String> {
        let weights = [(); 2].map(|()| self.random.pick(&[None, Some(5), Some(7), Some(9)]));
        let backend = backend_name(0);
        let target = OverrideTarget::Everywhere { backend };
        self.weight = weights[1].unwrap_or(self.world.common.backend_weight);
        self.give_in_a_row(&target, &weights.map(OverrideValue::Weight))
    }

    fn move_vip(&mut self) -> Result<(), String> {
        let count = self.world.machines.len();
        let holders = [(); 2].map(|()| Some(member(self.random.below(count))));
        let vip = vip_name(0);
        let target = OverrideTarget::Vip { vip: vip.clone() };
        self.give_in_a_row(&target, &holders.map(OverrideValue::Holder))?;
        for index in 0..count {
            let found = (self.core(index).overrides()).pinned_holder(&vip, self.world.local(index));
            if found != holders[1] {
                return Err(format!("n{} has {found:?} after {holders:?}", index + 1));
            }
        }
        self.give_in_a_row(&target, &[OverrideValue::Holder(None)])
    }

    /// All nodes get another file, one after the other.
    fn change_files(&mut self, change: impl FnOnce(&mut Common)) {
        change(&mut self.world.common);
        for index in 0..self.world.machines.len() {
            self.world.inject_for(&Fault::Reload(index), STEP);
        }
    }

    fn change_weight_in_files(&mut self) {
        self.change_files(|file| file.backend_weight = file.backend_weight % 3 + 1);
        self.weight = self.world.common.backend_weight;
    }

    fn remove_and_restore_last_backend(&mut self) {
        self.change_files(|file| file.backends -= 1);
        self.world.run_to(self.world.now + 3 * MEETING);
        self.change_files(|file| file.backends += 1);
    }

    /// Returns the commands that have succeeded.
    fn await_replies(&mut self) -> Result<Vec<OverrideCommand>, String> {
        let late_at = self.world.now + Duration::from_secs(15);
        let is_busy = |world: &World, index: usize| {
            let daemon = world.machines[index].daemon.as_ref().expect("it runs");
            !daemon.waiting.is_empty() || world.awaits_confirmation(index)
        };
        while (0..self.world.machines.len()).any(|index| is_busy(&self.world, index)) {
            if self.world.now >= late_at {
                return Err("a command gets no reply".into());
            }
            self.world.run_to(self.world.now + STEP);
        }
        let daemons = self
            .world
            .machines
            .iter_mut()
            .flat_map(|one| &mut one.daemon);
        let judged = daemons.flat_map(|daemon| {
            // A node that returns later doesn't confirm a command that has had its reply.
            daemon.command = None;
            std::mem::take(&mut daemon.judged)
        });
        Ok(judged
            .filter_map(|(command, result)| result.is_ok().then_some(command))
            .collect())
    }

    /// Whether there can be a reason to refuse a command. Others were `given` at the same moment.
    fn may_refuse(
        &self,
        subject: Subject,
        command: &OverrideCommand,
        given: &[(Subject, OverrideCommand)],
    ) -> bool {
        let earlier = self
            .claims
            .iter()
            .map(|claim| (claim.subject, &claim.command));
        let others = given.iter().filter(|(_, other)| other != command);
        let mut rivals = earlier.chain(others.map(|(subject, other)| (*subject, other)));
        let is_end = state_of(command) == AdminState::Ready;
        let is_reason = |(of, other): (Subject, &OverrideCommand)| {
            of == subject && (other.owner != command.owner) == is_end
        };
        // A backend is unchecked for a moment after its drain, and doesn't count for `min_backends`.
        let is_in_doubt = |number| {
            let other = Subject::Backend(number);
            other == subject || self.touched.contains(&other)
        };
        let may_be_last =
            !is_end && matches!(subject, Subject::Backend(_)) && (0..BACKENDS).all(is_in_doubt);
        // One side of a partition may have an override that the other side has ended.
        !command.force && (self.homes.is_some() || may_be_last || rivals.any(is_reason))
    }

    /// Only an end and `--force` take anything away.
    fn record_success(&mut self, subject: Subject, command: OverrideCommand) {
        let is_end = state_of(&command) == AdminState::Ready;
        self.claims.retain(|claim| {
            let is_own = claim.command.owner == command.owner;
            let is_ended = if is_end {
                is_own || command.force
            } else {
                let is_same = subject != Subject::Client || claim.command.target == command.target;
                is_own && command.force && is_same
            };
            claim.subject != subject || !is_ended
        });
        if !is_end {
            let ends_at = command.duration.map(|duration| self.world.now + duration);
            self.claims.push(Claim {
                subject,
                command,
                ends_at,
            });
        }
    }

    fn expected(&self, subject: Subject) -> AdminState {
        let lasting = self.claims.iter().filter(|claim| {
            claim.subject == subject && claim.ends_at.is_none_or(|at| self.world.now < at)
        });
        let states = lasting.map(|claim| state_of(&claim.command));
        states.max().unwrap_or_default()
    }

    /// Lets the nodes meet, and compares what each one does with the accepted commands.
    fn meet(&mut self) -> Result<(), String> {
        self.touched = self.claims.iter().map(|claim| claim.subject).collect();
        self.world.run_to(self.world.now + MEETING);
        for index in 0..self.world.machines.len() {
            let core = self.core(index);
            let weight = core.services()[0].backends()[0].weight();
            if weight != self.weight {
                let wanted = self.weight;
                return Err(format!("n{} has weight {weight}, not {wanted}", index + 1));
            }
            let backends = core.services()[0].backends().iter().enumerate();
            let mut found: Vec<_> = backends
                .map(|(number, one)| (Subject::Backend(number), one.admin_state()))
                .collect();
            let is_blocked = !core.services().client_orders().blocks.is_empty();
            let client = if is_blocked {
                AdminState::Drain
            } else {
                AdminState::Ready
            };
            let node = (core.overrides()).node_state(&node_name(0), self.world.local(index));
            found.extend([(Subject::Client, client), (Subject::FirstNode, node)]);
            if let Some(wrong) = found
                .iter()
                .find(|(one, state)| self.expected(*one) != *state)
            {
                return Err(format!(
                    "n{} has {wrong:?} after {:?}",
                    index + 1,
                    self.claims
                ));
            }
        }
        Ok(())
    }

    fn give_commands_in_partition(&mut self) -> Result<(), String> {
        let count = self.world.machines.len();
        // Each client has a side, too.
        let sides = (0..self.world.network.stations)
            .map(|_| self.random.below(2) as u8)
            .collect();
        self.world.inject_for(&Fault::Partition(sides), MEETING);
        self.homes = Some(OWNERS.iter().map(|_| self.random.below(count)).collect());
        (0..3).try_for_each(|_| self.give_commands())?;
        self.homes = None;
        self.world.network.heal(self.world.now);
        Ok(())
    }

    fn reboot_with_wrong_clock(&mut self, index: usize) {
        self.world.write_disk(index);
        self.world.inject_for(&Fault::PowerOff(index), STEP * 10);
        self.world.machines[index].wall_clock_ahead =
            self.random.pick(&[-CLOCK_ERROR, 0, CLOCK_ERROR]);
        self.world.inject(&Fault::Start(index));
    }

    fn play(mut self) -> Result<(), String> {
        self.meet()?;
        for _ in 0..8 {
            (0..4).try_for_each(|_| self.give_commands())?;
            let index = self.random.below(self.world.machines.len());
            if self.random.coin() {
                self.set_weights()?;
            }
            match self.random.below(8) {
                0 => self.give_commands_in_partition()?,
                1 => self.reboot_with_wrong_clock(index),
                2 => self.world.inject(&Fault::Upgrade(index)),
                3 => self.world.inject(&Fault::Reload(index)),
                4 => self.change_weight_in_files(),
                5 => self.remove_and_restore_last_backend(),
                6 => self.move_vip()?,
                _ => self.drain_all_backends()?,
            }
            self.meet()?;
        }
        Ok(())
    }
}

#[test]
fn when_the_nodes_have_met_exactly_the_accepted_and_unended_commands_apply() {
    let seeds: Vec<u64> = (0..from_environment("SIM_OWNER_SEEDS").unwrap_or(100)).collect();
    let results = on_all_processors(&seeds, |seed| Some((*seed, Run::new(*seed).play().err()?)));
    let failures: Vec<_> = results.into_iter().flatten().collect();
    let first = &failures[..failures.len().min(3)];
    assert!(
        failures.is_empty(),
        "{} seeds failed: {first:#?}",
        failures.len()
    );
}
