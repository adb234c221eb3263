//! The faults, repairs and commands of one run.

use std::time::Duration;

use chinthe_core::Time;

use super::facts::Condition;
use super::seconds;
use super::setup::{Setup, backends_of};
use crate::world::random::Random;

/// When the nodes start.
pub(super) const START: Time = Time::from_nanos(1000 * 1_000_000_000);
pub(super) const LENGTH: Duration = seconds(1800);

#[derive(Debug, Clone)]
pub(super) enum Step {
    /// These conditions begin on these nodes, all at the same moment.
    Begin(Vec<Condition>, Vec<usize>),
    End(Vec<Condition>, Vec<usize>),
    /// An operator moves a VIP to a node, or ends the move.
    Move {
        vip: usize,
        to: Option<usize>,
    },
}

struct Story<'a> {
    setup: &'a Setup,
    random: &'a mut Random,
    now: Time,
    steps: Vec<(Time, Step)>,
}

/// Draws episodes that follow or overlap each other. The steps are not sorted.
pub(super) fn draw(setup: &Setup, random: &mut Random) -> Vec<(Time, Step)> {
    // Some runs have a quiet end that is longer than each back-off.
    let end = START + seconds(random.pick(&[900, 1700]));
    let mut story = Story {
        setup,
        random,
        now: START + seconds(60),
        steps: Vec::new(),
    };
    while story.now < end {
        let began_at = story.now;
        story.add_episode();
        if story.random.per_mille(300) {
            story.now = began_at;
            story.wait();
        }
    }
    story.steps.retain(|(at, _)| *at < end);
    story.steps
}

/// Adds the times in which backends are unreliable or silent, and in which a node can't hold one VIP.
pub(super) fn add_irregularities(
    steps: &mut Vec<(Time, Step)>,
    setup: &Setup,
    random: &mut Random,
) {
    let is_only_chance = setup.chance.is_some_and(|chance| chance.is_only_fault);
    if is_only_chance {
        steps.clear();
    }
    let mut add = |conditions: Vec<Condition>, nodes: Vec<usize>, at: Time, length: Duration| {
        steps.push((at, Step::Begin(conditions.clone(), nodes.clone())));
        steps.push((at + length, Step::End(conditions, nodes)));
    };
    if let Some(chance) = setup.chance {
        let port = random.pick(&setup.services().collect::<Vec<_>>());
        let longest = chance.longest_episode();
        for first_second in [60, 900] {
            let at = START + seconds(first_second) + random.up_to(seconds(400));
            let all = (0..setup.nodes).collect();
            let length = random.between(longest / 2, longest);
            add(vec![Condition::Unreliable(port)], all, at, length);
        }
        if !is_only_chance {
            let silent = backends_of(port).map(Condition::BackendSilent).collect();
            let at = START + random.between(seconds(60), seconds(1500));
            let node = random.below(setup.nodes);
            add(silent, vec![node], at, random.up_to(seconds(200)));
        }
    }
    if is_only_chance || setup.is_plain_vrrp {
        return;
    }
    for group in &setup.groups {
        if group.vips.len() == 1 && !random.per_mille(200) {
            continue;
        }
        for first_second in [60, 460, 860, 1260] {
            let vip = random.pick(&group.vips);
            let length = random.between(seconds(20), seconds(200));
            let (condition, length) = random.pick(&[
                (Condition::LinkDown(vip), length),
                (Condition::WithoutAddress(vip), length),
                (Condition::WithoutNeighbours(vip), length),
                (Condition::AddressRefused(vip), seconds(30)),
            ]);
            let at = START + seconds(first_second) + random.up_to(seconds(190));
            add(vec![condition], vec![random.below(setup.nodes)], at, length);
        }
    }
}

/// Lets one node lose one backend for some minutes, in some stories that have other faults, too.
pub(super) fn add_lasting_loss(steps: &mut Vec<(Time, Step)>, setup: &Setup, random: &mut Random) {
    let backends: Vec<usize> = setup.services().flat_map(backends_of).collect();
    let is_only_chance = setup.chance.is_some_and(|chance| chance.is_only_fault);
    if backends.is_empty() || is_only_chance || setup.is_plain_vrrp || random.per_mille(300) {
        return;
    }
    let fault = vec![Condition::BackendLost(random.pick(&backends))];
    let node = vec![random.below(setup.nodes)];
    let at = START + random.between(seconds(20), seconds(1400));
    let length = random.between(seconds(150), seconds(350));
    steps.push((at, Step::Begin(fault.clone(), node.clone())));
    steps.push((at + length, Step::End(fault, node)));
}

impl Story<'_> {
    fn wait(&mut self) {
        let (shortest, longest) = self.random.pick(&[(0, 10), (10, 40), (40, 70), (40, 120)]);
        self.now = self.now + self.random.between(seconds(shortest), seconds(longest));
    }

    fn add(&mut self, step: Step) {
        self.steps.push((self.now, step));
        self.wait();
    }

    fn add_episode(&mut self) {
        let node = self.random.below(self.setup.nodes);
        let all: Vec<usize> = (0..self.setup.nodes).collect();
        let fault = self.draw_fault();
        match self
            .random
            .below(if self.setup.is_plain_vrrp { 8 } else { 14 })
        {
            0 => self.add(Step::Begin(fault, vec![node])),
            1 | 2 => self.repeat(1, &fault, &[node]),
            3 => self.flap(&fault, node),
            4 | 5 => self.repeat(2, &fault, &all),
            6 => {
                self.add(Step::Begin(fault.clone(), all));
                for _ in 0..=self.setup.nodes {
                    let repaired = self.random.below(self.setup.nodes);
                    self.add(Step::End(fault.clone(), vec![repaired]));
                }
            }
            7 => self.switch_primary(&fault, &all),
            8 => self.repeat(1, &[Condition::Drained], &[node]),
            9 => {
                let drained = self.random.below(self.setup.nodes);
                self.add(Step::Begin(fault.clone(), vec![node]));
                self.repeat(1, &[Condition::Drained], &[drained]);
                self.add(Step::End(fault, vec![node]));
            }
            10 | 11 => self.restart(node),
            _ => {
                let vip = self.setup.groups[self.random.below(self.setup.groups.len())].vips[0];
                let to = self.random.per_mille(750).then_some(node);
                self.add(Step::Move { vip, to });
            }
        }
    }

    fn repeat(&mut self, times: usize, conditions: &[Condition], nodes: &[usize]) {
        for _ in 0..times {
            self.add(Step::Begin(conditions.to_vec(), nodes.to_vec()));
            self.add(Step::End(conditions.to_vec(), nodes.to_vec()));
        }
    }

    fn flap(&mut self, fault: &[Condition], node: usize) {
        let pause = seconds(self.random.pick(&[5, 15, 30]));
        for step in [Step::Begin, Step::End].repeat(6) {
            self.steps
                .push((self.now, step(fault.to_vec(), vec![node])));
            self.now = self.now + self.random.between(pause, pause * 3 / 2);
        }
    }

    /// Only one node at a time is free of the fault, like the primary of a database.
    fn switch_primary(&mut self, fault: &[Condition], all: &[usize]) {
        for _ in 0..3 {
            let mut others = all.to_vec();
            let primary = others.remove(self.random.below(all.len()));
            self.steps
                .push((self.now, Step::Begin(fault.to_vec(), others)));
            self.add(Step::End(fault.to_vec(), vec![primary]));
        }
        if self.random.per_mille(700) {
            self.add(Step::End(fault.to_vec(), all.to_vec()));
        }
    }

    fn restart(&mut self, node: usize) {
        let absence = self
            .random
            .pick(&[Condition::Stopped, Condition::PoweredOff]);
        let has_old_file = self.random.per_mille(300);
        let mut conditions = vec![absence];
        conditions.extend(has_old_file.then_some(Condition::OldFile));
        self.add(Step::Begin(conditions, vec![node]));
        self.add(Step::End(vec![absence], vec![node]));
        if has_old_file {
            self.add_episode();
            self.add(Step::End(vec![Condition::OldFile], vec![node]));
        }
    }

    fn draw_fault(&mut self) -> Vec<Condition> {
        let Self { setup, random, .. } = self;
        if setup.is_plain_vrrp || !setup.checks.is_empty() && random.per_mille(350) {
            return vec![Condition::CheckFails(random.below(setup.checks.len()))];
        }
        let port = random.below(setup.ports.len());
        match random.below(9) {
            0 => vec![Condition::GatewaySilent],
            1 | 2 => vec![Condition::Closed(port)],
            3 => vec![Condition::ClosedAtVip(port)],
            4 => (0..setup.ports.len()).map(Condition::ClosedAtVip).collect(),
            5 => vec![Condition::Full(port)],
            _ if !setup.is_service(port) => vec![Condition::NoListener(port)],
            6 => vec![Condition::BackendLost(backends_of(port).start)],
            _ => backends_of(port).map(Condition::BackendLost).collect(),
        }
    }
}
