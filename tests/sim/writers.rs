//! A service with `balance = "single"` amid failing servers, cuts to single servers, partitions, restarts,
//! moves and commands. The test counts the clients at the servers.
//!
//! `SIM_WRITER_SEEDS=2000 cargo test --test sim writers` runs that many seeds.

use std::collections::BTreeSet;
use std::time::Duration;

use chinthe_core::{
    AdminState, Caller, CommandRefusal, Output, OverrideCommand, OverrideTarget, OverrideValue,
    Owner,
};

use crate::sweep::{from_environment, on_all_processors};
use crate::world::World;
use crate::world::faults::Fault;
use crate::world::machine::{Common, Node, SERVICE, backend_name, member, vip_name};
use crate::world::random::Random;
use crate::world::trace::Trace;

const SERVERS: usize = 3;
/// The time between two clients of a node.
const STEP: Duration = Duration::from_millis(100);
/// In this time nodes find or lose each other, and the checks notice a change. A quiet backup is
/// dead after 3 s.
const SETTLING: Duration = Duration::from_millis(4500);
/// The sides of a partition have one writer this long after its end.
const REUNION: Duration = Duration::from_millis(1500);
/// A server that has lately failed may do so at random. It then moves a VIP only after this time
/// (`POLICY.md`, "The proof").
const LASTING_DIFFERENCE: Duration = Duration::from_secs(60);

type Outcome = Result<(), String>;

struct Run {
    world: World,
    random: Random,
    /// The nodes that are no witness.
    nodes: usize,
    /// The writer and the stale servers, by the rules of the guide.
    writer: usize,
    stale: BTreeSet<usize>,
    /// The servers whose checks have failed on some node.
    unsteady: BTreeSet<usize>,
    story: Vec<String>,
}

/// The tools.
impl Run {
    fn new(seed: u64, count: usize, shape: impl FnOnce(&mut Common)) -> Self {
        let mut common = Common {
            gossip: Some(Duration::from_millis(300)),
            hang_timeout: Duration::from_millis(600),
            backends: SERVERS,
            check_interval: Some(Duration::from_millis(500)),
            fall: 2,
            single: Some(false),
            drain_time: Duration::from_secs(3600),
            ..Common::plain(Duration::from_millis(150))
        };
        shape(&mut common);
        let node = |n: usize| Node {
            service: Some(0),
            ..Node::plain(120 - n as u8)
        };
        let nodes: Vec<_> = (0..count).map(node).collect();
        let mut world = World::new(seed, &nodes, &common, &vec![0; count], Trace::silent());
        (0..count).for_each(|index| world.inject(&Fault::Start(index)));
        Self {
            world,
            random: Random::new(seed),
            nodes: count - usize::from(common.witness.is_some()),
            writer: 0,
            stale: BTreeSet::new(),
            unsteady: BTreeSet::new(),
            story: Vec::new(),
        }
    }

    fn draw(seed: u64) -> Self {
        let mut random = Random::new(!seed);
        let majority = random.coin();
        let count = 2 + usize::from(majority) + random.below(2);
        Self::new(seed, count, |common| {
            common.majority = majority;
            common.witness = (count == 3 && majority && random.coin()).then_some(2);
            common.is_all_active = random.coin();
            common.single = Some(random.per_mille(300));
        })
    }

    fn pass(&mut self, time: Duration) {
        let end = self.world.now + time;
        while self.world.now < end {
            self.world.run_to(end.min(self.world.now + STEP));
            (0..self.nodes).for_each(|index| self.world.connect_client(index));
        }
    }

    fn inject(&mut self, fault: &Fault) {
        self.story.push(format!("{:?} {fault:?}", self.world.now));
        if let Fault::Reach { backend, .. } | Fault::Backend { backend, .. } = fault {
            self.unsteady.insert(*backend);
        }
        self.world.inject(fault);
    }

    fn set_reach(&mut self, machine: usize, backend: usize, reaches: bool) {
        self.inject(&Fault::Reach {
            machine,
            backend,
            reaches,
        });
    }

    /// The server that each node would give a client.
    fn servers(&self) -> Vec<Option<usize>> {
        let daemons = self.world.machines[..self.nodes].iter();
        (daemons.flat_map(|one| &one.daemon))
            .map(|daemon| daemon.proxy.server())
            .collect()
    }

    fn check_overlaps(&self) -> Outcome {
        let first = self.world.writer_log.overlaps.first();
        first.map_or(Ok(()), |(at, text)| Err(format!("{at:?} {text}")))
    }

    fn settle(&mut self) -> Outcome {
        self.pass(SETTLING);
        self.check_overlaps()?;
        let (servers, writer) = (self.servers(), self.writer);
        if servers.iter().any(|server| *server != Some(writer)) {
            return Err(format!("the nodes use {servers:?} instead of {writer}"));
        }
        Ok(())
    }

    fn give(&mut self, machine: usize, target: OverrideTarget, value: OverrideValue) {
        let (caller, label) = (Caller::Socket, String::new());
        let now = self.world.now;
        (self.story).push(format!("{now:?} n{} {target:?} {value:?}", machine + 1));
        let command = OverrideCommand::new(target, value, Owner { caller, label });
        self.world.give_command(machine, command);
    }

    fn command(
        &mut self,
        machine: usize,
        server: usize,
        value: OverrideValue,
    ) -> Result<Result<(), CommandRefusal>, String> {
        self.world.daemon_mut(machine).judged.clear();
        self.give(machine, target(server), value);
        for _ in 0..50 {
            if let Some((_, result)) = self.world.daemon_mut(machine).judged.pop() {
                return Ok(result);
            }
            self.pass(STEP);
        }
        Err("a command gets no turn".into())
    }

    fn succeed(&mut self, server: usize, value: OverrideValue) -> Outcome {
        let machine = self.random.below(self.nodes);
        (self.command(machine, server, value)?).map_err(|refusal| format!("{refusal:?}"))
    }

    fn release(&mut self, server: usize) -> Outcome {
        self.stale.remove(&server);
        self.succeed(server, OverrideValue::State(AdminState::Ready))
    }

    fn successor(&self) -> Option<usize> {
        (0..SERVERS).find(|server| *server != self.writer && !self.stale.contains(server))
    }

    fn another_server(&mut self) -> usize {
        (self.writer + 1 + self.random.below(SERVERS - 1)) % SERVERS
    }

    fn set_writer(&mut self, server: usize) {
        self.writer = server;
        self.stale.remove(&server);
    }

    /// The writer has failed for most nodes.
    fn replace_writer(&mut self) {
        if let Some(next) = self.successor() {
            let rejoins = self.world.common.single == Some(true);
            self.stale.extend((!rejoins).then_some(self.writer));
            self.writer = next;
        }
    }

    fn split(&mut self, sides: &[u8]) {
        let mut sides = sides.to_vec();
        sides.resize(self.world.network.stations, 0);
        self.inject(&Fault::Partition(sides));
    }

    fn heal(&mut self) {
        self.story.push(format!("{:?} heal", self.world.now));
        self.world.network.heal(self.world.now);
    }
}

fn target(server: usize) -> OverrideTarget {
    let (service, backend) = (SERVICE.into(), backend_name(server));
    OverrideTarget::Backend { service, backend }
}

/// The incidents.
#[expect(clippy::unnecessary_wraps, reason = "all incidents have one type")]
impl Run {
    fn fail_writer(&mut self) -> Outcome {
        let backend = self.writer;
        let set = |works| Fault::Backend { backend, works };
        self.inject(&set(false));
        self.replace_writer();
        self.pass(SETTLING);
        self.inject(&set(true));
        Ok(())
    }

    fn cut_nodes_from_writer(&mut self) -> Outcome {
        let (count, writer) = (1 + self.random.below(self.nodes), self.writer);
        let first = self.random.below(self.nodes);
        let cut: Vec<_> = (first..first + count).map(|n| n % self.nodes).collect();
        let was_unsteady = self.unsteady.contains(&writer);
        for &machine in &cut {
            self.set_reach(machine, writer, false);
        }
        self.pass(SETTLING);
        if 2 * count > self.nodes {
            self.replace_writer();
        } else {
            if cut.iter().any(|machine| self.servers()[*machine].is_some()) {
                return Err("a node without the writer uses a server".into());
            }
            if was_unsteady {
                self.pass(LASTING_DIFFERENCE);
            }
            for machine in &cut {
                if self.world.daemon_mut(*machine).core.vips()[0].gets_clients() {
                    return Err(format!("n{} serves without the writer", machine + 1));
                }
            }
        }
        for &machine in &cut {
            self.set_reach(machine, writer, true);
        }
        Ok(())
    }

    fn switch(&mut self) -> Outcome {
        let server = self.another_server();
        self.set_writer(server);
        self.succeed(server, OverrideValue::SWITCH)
    }

    /// Several operators switch at nearly the same moment.
    fn switch_everywhere(&mut self) -> Outcome {
        let mut named = Vec::new();
        for machine in 0..self.nodes {
            named.push(self.random.below(SERVERS));
            self.give(machine, target(named[machine]), OverrideValue::SWITCH);
            let pause = self.random.up_to(STEP / 2);
            self.pass(pause);
        }
        self.pass(SETTLING);
        self.stale.retain(|server| !named.contains(server));
        let used = self.servers()[0].filter(|server| named.contains(server));
        self.writer = used.ok_or("no switch applies")?;
        Ok(())
    }

    fn maintain_writer(&mut self) -> Outcome {
        let (writer, machine) = (self.writer, self.random.below(self.nodes));
        let drain = self.command(machine, writer, OverrideValue::State(AdminState::Drain))?;
        let maint = self.command(machine, writer, OverrideValue::State(AdminState::Maint))?;
        if drain.is_ok() || maint.is_ok() != self.successor().is_some() {
            return Err(format!("drain: {drain:?}, maint: {maint:?}"));
        }
        self.writer = self.successor().unwrap_or(writer);
        self.settle()?;
        self.release(writer)
    }

    /// A node is off, perhaps with an old disk, while the writer may change.
    fn restart_node(&mut self) -> Outcome {
        let machine = self.random.below(self.nodes);
        if self.random.coin() {
            self.world.write_disk(machine);
        }
        let stop = [Fault::PowerOff(machine), Fault::Terminate(machine)];
        let stop = stop[self.random.below(2)].clone();
        self.inject(&stop);
        let pause = self.random.up_to(SETTLING / 2);
        self.pass(pause);
        let (other, server) = ((machine + 1) % self.nodes, self.another_server());
        if self.command(other, server, OverrideValue::SWITCH)?.is_ok() {
            self.set_writer(server);
        }
        let pause = self.random.up_to(SETTLING / 2);
        self.pass(pause);
        self.inject(&Fault::PowerOff(machine));
        self.inject(&Fault::Start(machine));
        Ok(())
    }

    fn cut_all_power(&mut self) -> Outcome {
        let machines = 0..self.world.machines.len();
        for machine in machines.clone() {
            self.world.write_disk(machine);
            self.inject(&Fault::PowerOff(machine));
        }
        for machine in machines {
            let pause = self.random.up_to(SETTLING / 4);
            self.pass(pause);
            self.inject(&Fault::Start(machine));
        }
        self.pass(SETTLING / 2);
        Ok(())
    }

    /// The former holder keeps its clients, and may get a new daemon during the switch.
    fn move_and_switch(&mut self) -> Outcome {
        let (to, machine) = (self.random.below(self.nodes), self.random.below(self.nodes));
        let vip = OverrideTarget::Vip { vip: vip_name(0) };
        self.give(machine, vip, OverrideValue::Holder(Some(member(to))));
        let pause = self.random.up_to(SETTLING / 2);
        self.pass(pause);
        self.switch()?;
        let pause = self.random.up_to(STEP / 2);
        self.pass(pause);
        let renewal = [Fault::Upgrade(machine), Fault::Reload(machine)];
        let renewal = renewal[self.random.below(2)].clone();
        self.inject(&renewal);
        Ok(())
    }

    /// Two nodes receive each other only through a third.
    fn switch_across_broken_link(&mut self) -> Outcome {
        if self.world.machines.len() < 3 {
            return Ok(());
        }
        for (from, to) in [(0, 1), (1, 0)] {
            let cut = true;
            self.inject(&Fault::Cut { from, to, cut });
        }
        self.pass(SETTLING);
        self.switch()?;
        self.pass(SETTLING);
        self.heal();
        Ok(())
    }

    /// One side loses the writer, or its operator switches.
    fn partition(&mut self) -> Outcome {
        let count = self.world.machines.len();
        let sides: Vec<_> = (0..count).map(|_| self.random.below(2) as u8).collect();
        let (machine, writer) = (self.random.below(self.nodes), self.writer);
        let side = (0..count).filter(|other| sides[*other] == sides[machine]);
        let side: Vec<_> = side.collect();
        let majority = self.world.common.majority;
        let may_choose = !majority || 2 * side.len() > count;
        self.split(&sides);
        if self.random.coin() {
            for &machine in &side {
                self.set_reach(machine, writer, false);
            }
            self.pass(SETTLING);
            if may_choose {
                self.replace_writer();
            }
        } else {
            let (server, pause) = (self.another_server(), self.random.up_to(SETTLING / 2));
            // A node that doesn't know yet that it has lost the majority waits for the turn.
            self.pass(pause);
            let result = self.command(machine, server, OverrideValue::SWITCH)?;
            if result.is_ok() != may_choose {
                return Err(format!("the switch has the result {result:?}"));
            } else if may_choose {
                self.set_writer(server);
            }
            self.pass(SETTLING / 2);
        }
        for &machine in &side {
            self.set_reach(machine, writer, true);
        }
        self.heal();
        if majority || side.len() == count {
            return Ok(());
        }
        self.pass(REUNION);
        self.world.writer_log.overlaps.clear();
        self.pass(SETTLING);
        let used = self.servers()[0].filter(|server| [writer, self.writer].contains(server));
        self.writer = used.ok_or("the writer of neither side applies")?;
        (0..SERVERS).try_for_each(|server| self.release(server))
    }

    fn play(&mut self) -> Outcome {
        const INCIDENTS: [fn(&mut Run) -> Outcome; 11] = [
            Run::fail_writer,
            Run::cut_nodes_from_writer,
            Run::switch,
            Run::switch_everywhere,
            Run::maintain_writer,
            Run::restart_node,
            Run::cut_all_power,
            Run::move_and_switch,
            Run::switch_across_broken_link,
            Run::partition,
            Run::partition,
        ];
        self.settle()?;
        for _ in 0..3 {
            self.random.pick(&INCIDENTS)(self)?;
            self.settle()?;
        }
        Ok(())
    }
}

#[test]
fn two_servers_have_clients_at_once_only_in_a_partition_without_a_quorum() {
    let seeds: Vec<u64> = (0..from_environment("SIM_WRITER_SEEDS").unwrap_or(40)).collect();
    let results = on_all_processors(&seeds, |seed| {
        let mut run = Run::draw(*seed);
        let error = run.play().err()?;
        let Common {
            majority,
            witness,
            is_all_active,
            ..
        } = run.world.common;
        let (nodes, story) = (run.nodes, run.story.join("\n  "));
        Some(format!(
            "seed {seed}, {nodes} nodes, majority {majority}, witness {witness:?}, all active {is_all_active}: {error}\n  {story}"
        ))
    });
    let failures: Vec<_> = results.into_iter().flatten().collect();
    let first = failures[..failures.len().min(8)].join("\n");
    assert!(
        failures.is_empty(),
        "{} seeds failed:\n{first}",
        failures.len()
    );
}

#[test]
fn after_a_partition_the_writer_with_more_clients_applies_and_both_nodes_report_it() {
    for busier in 0..2 {
        let mut run = Run::new(1, 2, |common| common.is_all_active = true);
        run.settle().unwrap();
        run.split(&[0, 1]);
        run.pass(SETTLING);
        run.command(1, 1, OverrideValue::SWITCH).unwrap().unwrap();
        run.pass(SETTLING);
        (0..500).for_each(|_| run.world.connect_client(busier));
        run.pass(SETTLING);
        assert_eq!(run.servers(), [Some(0), Some(1)]);
        run.heal();
        run.pass(REUNION);
        run.world.writer_log.overlaps.clear();
        run.writer = busier;
        run.settle().unwrap();
        let events = run.world.writer_log.events.iter();
        let reports = events.filter(|event| matches!(event, Output::WritersDiverged { .. }));
        assert_eq!(reports.count(), 2);
        let kept = run.world.daemon_mut(busier).proxy.open[busier];
        assert!(kept > 500, "the winner has lost its connections");
    }
}

#[test]
fn a_node_that_loses_its_majority_resets_its_connections_within_the_hang_timeout() {
    let mut run = Run::new(1, 3, |common| common.majority = true);
    run.settle().unwrap();
    assert!(run.world.daemon_mut(0).proxy.open[0] > 0);
    run.split(&[1, 0, 0]);
    // The simulated workers are late by up to 40 ms.
    run.pass(run.world.common.hang_timeout + Duration::from_millis(50));
    assert_eq!(run.world.daemon_mut(0).proxy.open[0], 0);
}

#[test]
fn servers_that_fail_together_leave_the_writer_unchanged() {
    for seed in 0..10 {
        let mut run = Run::new(seed, 2, |common| common.fall = 1);
        run.settle().unwrap();
        run.pass(STEP * seed as u32);
        run.world.backends.fill(false);
        run.pass(SETTLING);
        run.world.backends[0] = true;
        run.pass(SETTLING);
        run.world.backends.fill(true);
        run.settle().unwrap();
    }
}
