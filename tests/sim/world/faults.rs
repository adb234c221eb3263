//! The faults and the operators' commands of one run, drawn from its seed.

use std::collections::BTreeSet;
use std::time::Duration;

use chinthe_core::{AdminState, OverrideTarget, OverrideValue, Voters};

use crate::world::CLIENTS;
use crate::world::kernel::Request;
use crate::world::machine::{
    Addresses, Common, Node, PathFaults, SERVICE, backend_name, list, member, node_name, vip_name,
};
use crate::world::network::Quality;
use crate::world::random::Random;

/// Everything that goes wrong in one run.
#[derive(Debug)]
pub(crate) struct Faults {
    /// The quality of the network until everything is healed.
    pub(crate) network: Quality,
    /// How much too fast each machine's clock runs, in parts per million.
    pub(crate) clock_rates: Vec<i32>,
    /// One wake-up in a hundred is late by up to this.
    pub(crate) wake_up_delay: Duration,
    /// In order, with the time since the end of the warm-up.
    pub(crate) events: Vec<(Duration, Fault)>,
    /// When everything is healed.
    pub(crate) heal_at: Duration,
    /// The machines whose daemons stay off after that.
    pub(crate) stay_off: Vec<bool>,
}

/// A single fault, the end of a fault, or an operator's command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Fault {
    /// Packets are lost in one direction only.
    Cut {
        from: usize,
        to: usize,
        cut: bool,
    },
    /// Only stations (machines, then clients) of the same group reach each other.
    Partition(Vec<u8>),
    /// SIGSTOP.
    Stop {
        machine: usize,
        daemon: bool,
        guard: bool,
    },
    /// SIGCONT to daemon and guard.
    Continue(usize),
    /// The whole machine is paused, like a virtual machine.
    Pause {
        machine: usize,
        clock_stands: bool,
    },
    Resume(usize),
    /// SIGKILL.
    Kill {
        machine: usize,
        daemon: bool,
        guard: bool,
    },
    PowerOff(usize),
    /// Starts the machine and its daemon.
    Start(usize),
    /// SIGTERM.
    Terminate(usize),
    Link {
        machine: usize,
        up: bool,
    },
    /// The result of a `[[check]]` command.
    Check {
        machine: usize,
        check: usize,
        succeeds: bool,
    },
    Backend {
        backend: usize,
        works: bool,
    },
    Reach {
        machine: usize,
        backend: usize,
        reaches: bool,
    },
    /// The switch port towards the clients is dead although the link is up, or works again.
    Neighbours {
        machine: usize,
        reached: bool,
    },
    ConnectFailed {
        machine: usize,
        backend: usize,
    },
    /// Another program removes the VIPs' addresses.
    RemoveAddresses(usize),
    /// Each request to the kernel takes up to this time.
    SlowKernel {
        machine: usize,
        delay: Duration,
    },
    /// The guard needs this time for each packet.
    Busy {
        machine: usize,
        packet_time: Duration,
    },
    /// The kernel refuses these requests.
    Refuse {
        machine: usize,
        request: Option<Request>,
    },
    Stall {
        machine: usize,
        stall: Stall,
    },
    Command(OperatorCommand),
    /// The gossip thread dies or is started again.
    Gossip {
        machine: usize,
        runs: bool,
    },
    /// Changes the configuration file, for the next start or reload. Equal settings have the same
    /// number.
    Configure {
        machine: usize,
        node: Node,
        config: u64,
    },
    /// SIGHUP.
    Reload(usize),
    /// A reload with another list of voters. If the daemon refuses it, the old file is restored.
    ChangeVoters {
        machine: usize,
        voters: Voters,
    },
    /// A reload with other addresses or names of the VIPs.
    ChangeAddresses {
        machine: usize,
        addresses: Addresses,
    },
    /// A new daemon takes over.
    Upgrade(usize),
    Paths {
        machine: usize,
        faults: PathFaults,
    },
}

impl Fault {
    /// An operator on the first machine moves a VIP.
    pub(crate) fn pin(vip: usize, to: usize) -> Self {
        Self::Command(OperatorCommand {
            machine: 0,
            target: OverrideTarget::Vip { vip: vip_name(vip) },
            value: OverrideValue::Holder(Some(member(to))),
            lasting: None,
        })
    }
}

/// A process gets no CPU time in the middle of its work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Stall {
    /// The stall begins at an action of the guard, else at a step of the daemon.
    pub(crate) in_guard: bool,
    /// How many actions or steps come before that one.
    pub(crate) after: usize,
    /// The regular ones count too, not only those of a VIP that moves.
    pub(crate) counts_all: bool,
    /// The guard's action has its effect before the stall, not after it.
    pub(crate) is_after_action: bool,
    /// The other process stalls, too.
    pub(crate) stops_both: bool,
    pub(crate) lasting: Duration,
}

/// A command of an operator on one machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct OperatorCommand {
    pub(crate) machine: usize,
    pub(crate) target: OverrideTarget,
    pub(crate) value: OverrideValue,
    pub(crate) lasting: Option<Duration>,
}

/// The number of kinds of faults in [`draw_fault`].
const KINDS: usize = 12;
/// The longest duration of overrides that expire within a run.
const SHORT_OVERRIDE: Duration = Duration::from_secs(4);
/// The duration of overrides that outlast every run.
const LONG_OVERRIDE: Duration = Duration::from_secs(3600);
/// The largest difference between two wall clocks.
pub(crate) const CLOCK_DIFFERENCE: Duration = Duration::from_secs(1);

impl Faults {
    pub(crate) fn draw(random: &mut Random, nodes: &[Node], common: &Common) -> Self {
        let mut network = Quality::PERFECT;
        if random.coin() {
            network.loss = random.pick(&[10, 50, 100, 200, 300, 400]);
        }
        if random.coin() {
            network.duplicates = random.pick(&[10, 200]);
            network.reordered = random.pick(&[0, 10, 30]);
            network.jitter = random.pick(&[Duration::from_micros(100), Duration::from_millis(2)]);
        }
        let drift = random.pick(&[0, 50, 500, 30_000]);
        let clock_rates = nodes
            .iter()
            .map(|_| random.below(2 * drift + 1) as i32 - drift as i32)
            .collect();
        let wake_up_delay = Duration::from_millis(random.pick(&[0, 0, 5, 40, 120]));
        let heal_at = random
            .between(Duration::from_secs(2), Duration::from_secs(8))
            .max(common.interval * 20);
        let mut events = Vec::new();
        // Several faults of few kinds find more than one fault of every kind.
        let kinds: Vec<usize> = (0..=random.below(4)).map(|_| random.below(KINDS)).collect();
        for _ in 0..=random.below(9) {
            let kind = random.pick(&kinds);
            draw_fault(kind, random, nodes, common, heal_at, &mut events);
        }
        events.sort_by_key(|(at, _)| *at);
        let some_stay_off = random.coin();
        let mut stay_off: Vec<bool> = nodes
            .iter()
            .map(|_| some_stay_off && random.below(3) == 0)
            .collect();
        if stay_off.iter().all(|off| *off) {
            stay_off[0] = false;
        }
        Self {
            network,
            clock_rates,
            wake_up_delay,
            events,
            heal_at,
            stay_off,
        }
    }

    /// Adds what concerns gossip: commands, gossip threads that die, and a node with another
    /// configuration.
    pub(crate) fn add_gossip_faults(
        &mut self,
        random: &mut Random,
        nodes: &[Node],
        common: &Common,
    ) {
        let end = self.heal_at;
        self.events
            .extend(draw_commands(random, nodes.len(), common, end));
        for machine in 0..nodes.len() {
            if random.below(8) > 0 {
                continue;
            }
            let at = random.up_to(end);
            self.events.push((
                at,
                Fault::Gossip {
                    machine,
                    runs: false,
                },
            ));
            self.events.push((
                at + random.up_to(end),
                Fault::Gossip {
                    machine,
                    runs: true,
                },
            ));
        }
        if random.below(4) == 0 {
            let machine = random.below(nodes.len());
            let at = random.up_to(end);
            self.add_restarts(machine, at, random, nodes);
        }
        self.sort_events();
    }

    /// Restarts a node quickly with another configuration, and sometimes later with the first one
    /// again.
    fn add_restarts(&mut self, machine: usize, at: Duration, random: &mut Random, nodes: &[Node]) {
        let before = &nodes[machine];
        let base_priority = 90 + random.below(20) as u8;
        let other = Node {
            base_priority,
            preempt: before.preempt,
            ..draw_weights(before, random)
        };
        let mut restart = |at: Duration, node: Node, config: u64| {
            let terminate = random.coin();
            let kill = Fault::Kill {
                machine,
                daemon: true,
                guard: false,
            };
            self.events.push((
                at,
                Fault::Configure {
                    machine,
                    node,
                    config,
                },
            ));
            self.events.push((
                at,
                if terminate {
                    Fault::Terminate(machine)
                } else {
                    kill
                },
            ));
            let started_at =
                at + random.between(Duration::from_millis(5), Duration::from_millis(700));
            self.events.push((started_at, Fault::Start(machine)));
            started_at
        };
        let started_at = restart(at, other, 1);
        if started_at.as_millis().is_multiple_of(2) {
            restart(started_at + Duration::from_millis(1500), before.clone(), 0);
        }
    }

    /// Adds reloads: with the same configuration, with another one, or with another one and later
    /// the first again.
    pub(crate) fn add_reloads(&mut self, random: &mut Random, nodes: &[Node]) {
        for config in 2..2 + random.below(3) as u64 {
            let machine = random.below(nodes.len());
            let at = random.up_to(self.heal_at);
            let before = &nodes[machine];
            let base_priority = 90 + random.below(20) as u8;
            let base_priority = random.pick(&[before.base_priority, base_priority]);
            let preempt = random.coin();
            let other = Node {
                base_priority,
                preempt,
                ..draw_weights(before, random)
            };
            let mut reload = |at: Duration, node: Node, config: u64| {
                self.events.push((
                    at,
                    Fault::Configure {
                        machine,
                        node,
                        config,
                    },
                ));
                self.events.push((at, Fault::Reload(machine)));
            };
            match random.below(4) {
                0 => self.events.push((at, Fault::Reload(machine))),
                1 => reload(at, other, config),
                _ => {
                    reload(at, other, config);
                    reload(at + random.up_to(self.heal_at), before.clone(), 0);
                }
            }
        }
        self.sort_events();
    }

    /// Adds changes of the list of voters, each by one node. Some nodes reload late or never, and
    /// the operator doesn't wait for them.
    pub(crate) fn add_changes_of_voters(&mut self, random: &mut Random, nodes: usize) {
        let mut voters: BTreeSet<usize> = (0..nodes).collect();
        let mut at = Duration::ZERO;
        for _ in 0..=random.below(4) {
            let changed = random.below(nodes);
            if voters.len() == 1 || !voters.remove(&changed) {
                voters.insert(changed);
            }
            let longest_pause = random.pick(&[Duration::from_millis(50), self.heal_at / 2]);
            at += random.up_to(longest_pause);
            for machine in 0..nodes {
                let delay = Duration::from_millis(random.pick(&[0, 5, 5, 300, 5000]));
                let voters = list(voters.iter().copied());
                let change = Fault::ChangeVoters { machine, voters };
                self.events.push((at + random.up_to(delay), change));
            }
        }
        self.sort_events();
    }

    /// Restarts all nodes in turn, without a wait until they vote again.
    pub(crate) fn add_rolling_restart(&mut self, random: &mut Random, nodes: usize) {
        let first = random.below(nodes);
        let turn = self.heal_at / nodes as u32;
        let mut at = Duration::ZERO;
        for machine in (first..nodes).chain(0..first) {
            at += random.up_to(turn);
            self.events.push((at, Fault::Terminate(machine)));
            at += random.between(Duration::from_millis(20), Duration::from_millis(300));
            self.events.push((at, Fault::Start(machine)));
        }
        self.sort_events();
    }

    /// Adds reloads that add, move or remove an address, or rename the VIPs. Some nodes reload late
    /// or never.
    pub(crate) fn add_changes_of_addresses(
        &mut self,
        random: &mut Random,
        nodes: usize,
        vips: usize,
    ) {
        for _ in 0..=random.below(4) {
            let addresses = Addresses {
                extra_in: Some(random.below(vips + 1)).filter(|vip| *vip < vips),
                is_renamed: random.below(4) == 0,
            };
            let at = random.up_to(self.heal_at);
            for machine in 0..nodes {
                let delay = Duration::from_millis(random.pick(&[0, 5, 5, 300, 5000]));
                let change = Fault::ChangeAddresses { machine, addresses };
                self.events.push((at + random.up_to(delay), change));
            }
        }
        self.sort_events();
    }

    /// Adds upgrades of some daemons.
    pub(crate) fn add_upgrades(&mut self, random: &mut Random, nodes: usize) {
        for _ in 0..random.below(4) {
            self.events.push((
                random.up_to(self.heal_at),
                Fault::Upgrade(random.below(nodes)),
            ));
        }
        self.sort_events();
    }

    /// Adds firewalls that let path checks fail until everything is healed.
    pub(crate) fn add_path_faults(&mut self, random: &mut Random, nodes: usize) {
        for _ in 0..random.below(3) {
            let as_holder = random.below(4) > 0;
            let ports = random.coin();
            let as_checker = random.below(4) == 0;
            let faults = PathFaults {
                as_holder,
                ports,
                as_checker,
                has_no_results: false,
            };
            self.events.push((
                random.up_to(self.heal_at),
                Fault::Paths {
                    machine: random.below(nodes),
                    faults,
                },
            ));
        }
        self.sort_events();
    }

    /// Adds dead switch ports towards the clients. Some of them stay dead.
    pub(crate) fn add_dead_ports(&mut self, random: &mut Random, nodes: usize) {
        for machine in 0..nodes {
            if random.coin() {
                let at = random.up_to(self.heal_at);
                self.events.push((
                    at,
                    Fault::Neighbours {
                        machine,
                        reached: false,
                    },
                ));
                let ends_at = at + random.up_to(self.heal_at);
                self.events.push((
                    ends_at,
                    Fault::Neighbours {
                        machine,
                        reached: true,
                    },
                ));
            }
        }
        self.sort_events();
    }

    /// Adds slow, busy and refusing kernels, and stalls. They matter while a VIP moves, so the
    /// likely holder fails meanwhile.
    pub(crate) fn add_guard_faults(&mut self, random: &mut Random, nodes: &[Node]) {
        let best = (0..nodes.len())
            .max_by_key(|machine| nodes[*machine].base_priority)
            .unwrap_or(0);
        for _ in 0..=random.below(2) {
            let at = random.up_to(self.heal_at);
            let kind = random.below(6);
            let ends_at = at + random.up_to(Duration::from_secs(3));
            for machine in 0..nodes.len() {
                if random.below(3) > 0 {
                    let (begin, end) = draw_guard_fault(kind, machine, random);
                    self.events.push((at, begin));
                    self.events.extend(end.map(|end| (ends_at, end)));
                }
            }
            let other = random.below(nodes.len());
            let mut at = at;
            let machine = random.pick(&[best, best, other]);
            // At the second time the VIP returns to a node on which it drains.
            for _ in 0..=random.below(2) {
                let (begin, end) = match random.below(5) {
                    0 => (Fault::Terminate(machine), Fault::Start(machine)),
                    1 => (
                        Fault::Kill {
                            machine,
                            daemon: true,
                            guard: false,
                        },
                        Fault::Start(machine),
                    ),
                    2 => (
                        Fault::Kill {
                            machine,
                            daemon: false,
                            guard: true,
                        },
                        Fault::Start(machine),
                    ),
                    _ => (
                        Fault::Link { machine, up: false },
                        Fault::Link { machine, up: true },
                    ),
                };
                for fault in [begin, end] {
                    at += random.up_to(Duration::from_secs(1));
                    self.events.push((at, fault));
                }
            }
        }
        self.sort_events();
    }

    /// Lets some machines stall again and again until everything is healed.
    pub(crate) fn add_overload(&mut self, random: &mut Random, nodes: usize) {
        let longest = Duration::from_millis(random.pick(&[100, 900, 900, 2500]));
        for machine in 0..nodes {
            if random.below(3) > 0 {
                let guard = random.below(4) > 0;
                self.events
                    .extend(draw_stalls(random, machine, guard, longest, self.heal_at));
            }
        }
        self.sort_events();
    }

    fn sort_events(&mut self) {
        self.events.retain(|(at, _)| *at < self.heal_at);
        self.events.sort_by_key(|(at, _)| *at);
    }

    /// How long after the healing the last of the short overrides expires on all nodes.
    pub(crate) fn overrides_expire_after(&self) -> Duration {
        let mut last = Duration::ZERO;
        for (at, fault) in &self.events {
            if let Fault::Command(OperatorCommand {
                lasting: Some(lasting),
                ..
            }) = fault
                && *lasting <= SHORT_OVERRIDE
            {
                last = last.max(*at + *lasting + CLOCK_DIFFERENCE);
            }
        }
        last.saturating_sub(self.heal_at)
    }
}

/// Stalls of a daemon until `end`, and perhaps of its guard. They last from two ninths of `longest`
/// to all of it, with 0.1 to 0.6 s in between.
pub(crate) fn draw_stalls(
    random: &mut Random,
    machine: usize,
    guard: bool,
    longest: Duration,
    end: Duration,
) -> Vec<(Duration, Fault)> {
    let mut at = Duration::ZERO;
    let mut events = Vec::new();
    while at < end {
        at += random.between(Duration::from_millis(100), Duration::from_millis(600));
        events.push((
            at,
            Fault::Stop {
                machine,
                daemon: true,
                guard,
            },
        ));
        at += random.between(longest * 2 / 9, longest);
        events.push((at, Fault::Continue(machine)));
    }
    events
}

/// The same node with other weights.
fn draw_weights(node: &Node, random: &mut Random) -> Node {
    Node {
        service: node
            .service
            .and_then(|_| random.pick(&[None, Some(0), Some(-30), Some(20)])),
        checks: node
            .checks
            .iter()
            .map(|(_, reverse)| (random.pick(&[0, -15, 7]), *reverse))
            .collect(),
        ..*node
    }
}

/// Draws a fault and, in most cases, its end.
fn draw_fault(
    kind: usize,
    random: &mut Random,
    nodes: &[Node],
    common: &Common,
    end: Duration,
    events: &mut Vec<(Duration, Fault)>,
) {
    let at = random.up_to(end);
    let longest = random.pick(&[20, 150, 300, 1500, 4000]);
    let ends_at = at + random.up_to(Duration::from_millis(longest));
    let machine = random.below(nodes.len());
    let (begin, end_of_fault) = match kind {
        0 => {
            let from = random.below(nodes.len() + CLIENTS);
            let to = random.below(nodes.len() + CLIENTS);
            (
                Fault::Cut {
                    from,
                    to,
                    cut: true,
                },
                Fault::Cut {
                    from,
                    to,
                    cut: false,
                },
            )
        }
        1 => {
            let groups = 2 + random.below(2);
            let mut group_of: Vec<u8> = nodes.iter().map(|_| random.below(groups) as u8).collect();
            // Every client reaches at least one machine.
            for _ in 0..CLIENTS {
                group_of.push(group_of[random.below(nodes.len())]);
            }
            (
                Fault::Partition(group_of),
                Fault::Partition(vec![0; nodes.len() + CLIENTS]),
            )
        }
        2 => {
            let daemon = random.coin();
            let guard = !daemon || random.coin();
            (
                Fault::Stop {
                    machine,
                    daemon,
                    guard,
                },
                Fault::Continue(machine),
            )
        }
        3 => (
            Fault::Pause {
                machine,
                clock_stands: random.coin(),
            },
            Fault::Resume(machine),
        ),
        4 => (
            Fault::Kill {
                machine,
                daemon: true,
                guard: false,
            },
            Fault::Start(machine),
        ),
        5 => (
            Fault::Kill {
                machine,
                daemon: random.coin(),
                guard: true,
            },
            Fault::Start(machine),
        ),
        6 => (Fault::PowerOff(machine), Fault::Start(machine)),
        7 => (Fault::Terminate(machine), Fault::Start(machine)),
        8 => (
            Fault::Link { machine, up: false },
            Fault::Link { machine, up: true },
        ),
        9 if !nodes[machine].checks.is_empty() => {
            let check = random.below(nodes[machine].checks.len());
            let succeeds = random.coin();
            (
                Fault::Check {
                    machine,
                    check,
                    succeeds: false,
                },
                Fault::Check {
                    machine,
                    check,
                    succeeds,
                },
            )
        }
        10 if common.backends > 0 => {
            let backend = random.below(common.backends);
            if random.coin() {
                (
                    Fault::Backend {
                        backend,
                        works: false,
                    },
                    Fault::Backend {
                        backend,
                        works: true,
                    },
                )
            } else {
                let reaches = random.coin();
                (
                    Fault::Reach {
                        machine,
                        backend,
                        reaches: false,
                    },
                    Fault::Reach {
                        machine,
                        backend,
                        reaches,
                    },
                )
            }
        }
        11 if common.backends > 0 => {
            let backend = random.below(common.backends);
            (
                Fault::ConnectFailed { machine, backend },
                Fault::ConnectFailed { machine, backend },
            )
        }
        _ => (
            Fault::RemoveAddresses(machine),
            Fault::RemoveAddresses(machine),
        ),
    };
    events.push((at, begin));
    if ends_at < end {
        events.push((ends_at, end_of_fault));
    }
}

/// Draws what hinders a guard, and its end.
fn draw_guard_fault(kind: usize, machine: usize, random: &mut Random) -> (Fault, Option<Fault>) {
    match kind {
        0 => {
            let delay = Duration::from_millis(random.pick(&[5, 30, 150, 600]));
            (
                Fault::SlowKernel { machine, delay },
                Some(Fault::SlowKernel {
                    machine,
                    delay: Duration::ZERO,
                }),
            )
        }
        1 => {
            let packet_time = Duration::from_micros(random.pick(&[20, 200]));
            (
                Fault::Busy {
                    machine,
                    packet_time,
                },
                Some(Fault::Busy {
                    machine,
                    packet_time: Duration::ZERO,
                }),
            )
        }
        2 => {
            let request = Some(random.pick(&[
                Request::AddAddress,
                Request::RemoveAddress,
                Request::RingRules,
            ]));
            (
                Fault::Refuse { machine, request },
                Some(Fault::Refuse {
                    machine,
                    request: None,
                }),
            )
        }
        _ => {
            let counts_all = random.below(4) == 0;
            let longest = random.pick(&[150, 1500, 3500]);
            let stall = Stall {
                in_guard: kind < 5,
                after: random.below(if counts_all { 40 } else { 5 }),
                counts_all,
                is_after_action: random.coin(),
                stops_both: random.below(4) > 0,
                lasting: random.up_to(Duration::from_millis(longest)),
            };
            (Fault::Stall { machine, stall }, None)
        }
    }
}

/// Draws the operators' commands until `end`.
fn draw_commands(
    random: &mut Random,
    nodes: usize,
    common: &Common,
    end: Duration,
) -> Vec<(Duration, Fault)> {
    let mut commands = Vec::new();
    // Few targets, so that several commands change the same one.
    let targets: Vec<(OverrideTarget, OverrideValue)> = (0..=random.below(3))
        .map(|_| draw_target(random, nodes, common))
        .collect();
    for _ in 0..random.below(8) {
        let at = random.up_to(end);
        let (target, example) = targets[random.below(targets.len())].clone();
        let value = draw_value(example, random, nodes);
        let lasting = match random.below(4) {
            0 => Some(random.between(Duration::from_millis(50), SHORT_OVERRIDE)),
            1 => Some(LONG_OVERRIDE),
            _ => None,
        };
        let machine = random.below(nodes);
        let command = OperatorCommand {
            machine,
            target: target.clone(),
            value,
            lasting,
        };
        commands.push((at, Fault::Command(command)));
        if random.below(4) == 0 {
            // At the same time on another node, mostly with another value.
            let value = draw_value(example, random, nodes);
            let machine = random.below(nodes);
            commands.push((
                at,
                Fault::Command(OperatorCommand {
                    machine,
                    target,
                    value,
                    lasting: None,
                }),
            ));
        }
    }
    commands
}

/// A target, and an example of the values that it can have.
fn draw_target(
    random: &mut Random,
    nodes: usize,
    common: &Common,
) -> (OverrideTarget, OverrideValue) {
    let state = OverrideValue::State(AdminState::Drain);
    let node = OverrideTarget::Node {
        node: node_name(random.below(nodes)),
    };
    let backend = backend_name(random.below(common.backends));
    match random.below(if common.backends > 0 { 6 } else { 3 }) {
        0 | 1 => (node, state),
        2 => {
            let vip = vip_name(random.below(common.vips));
            (OverrideTarget::Vip { vip }, OverrideValue::Holder(None))
        }
        3 => (OverrideTarget::Everywhere { backend }, state),
        4 => (
            OverrideTarget::Backend {
                service: SERVICE.into(),
                backend,
            },
            OverrideValue::Weight(None),
        ),
        _ => (
            OverrideTarget::Backend {
                service: SERVICE.into(),
                backend,
            },
            state,
        ),
    }
}

/// A value of the same kind.
fn draw_value(example: OverrideValue, random: &mut Random, nodes: usize) -> OverrideValue {
    match example {
        OverrideValue::State(_) => OverrideValue::State(random.pick(&[
            AdminState::Drain,
            AdminState::Maint,
            AdminState::Ready,
        ])),
        OverrideValue::Weight(_) => OverrideValue::Weight(random.pick(&[None, Some(0), Some(256)])),
        OverrideValue::Blocked(_) => OverrideValue::Blocked(random.pick(&[false, true])),
        OverrideValue::Registered(_) => OverrideValue::Registered(random.coin()),
        OverrideValue::Writer(_) | OverrideValue::Stale(_) => example,
        OverrideValue::Holder(_) => {
            let to = member(random.below(nodes));
            OverrideValue::Holder(random.pick(&[None, Some(to), Some(to)]))
        }
    }
}
