//! The changes that a seed gives, and the configuration file after each one.

use std::collections::BTreeMap;

use crate::support::random_numbers::Random;

/// The machines of the lab. Nodes run on [`NODES`] of them.
pub(super) const MACHINES: usize = 7;
const NODES: usize = 4;
/// The machine whose daemon is never replaced or upgraded, so that it has seen all changes.
pub(super) const OLDEST: usize = 0;
const RELOADS_PER_ROUND: usize = 4;
/// Few names, so that a new backend often has the name of a drained one.
const BACKENDS: [&str; 3] = ["blue", "green", "red"];

/// The nodes that run, and the content of their file.
#[derive(Debug, Clone)]
pub(super) struct World {
    /// The number in each node's name, by its machine.
    pub(super) nodes: BTreeMap<usize, usize>,
    /// The machine of the second seed. The first one is [`OLDEST`].
    seed: usize,
    /// The number in each service's name, and its backends.
    services: [(usize, [&'static str; 2]); 2],
    /// The number in each VIP's name.
    vips: [usize; 2],
}

/// What the operator does. Machines are given by their index.
#[derive(Debug)]
pub(super) enum Step {
    /// Writes the file to all machines.
    Write(World),
    /// Runs `chinthe` with these words.
    Command(usize, String),
    Stop(usize),
    PowerOff(usize),
    /// Starts the node with this number on a machine that is off.
    Boot {
        machine: usize,
        number: usize,
    },
    /// Waits until exactly these nodes see each other as running.
    Await(World),
}

pub(super) struct Plan {
    pub(super) first: World,
    pub(super) steps: Vec<Step>,
    pub(super) last: World,
    random: Random,
}

impl World {
    pub(super) fn file(&self) -> String {
        let mut lines = vec![
            "[cluster]\nname = 'shop'\nhang_timeout = '2s'".to_owned(),
            format!(
                "seeds = ['192.168.56.{}', '192.168.56.{}']",
                21 + OLDEST,
                21 + self.seed
            ),
            "[admin]\nnode_port = 7781".to_owned(),
        ];
        // Each VIP has one best node, because a holder would win a tie.
        for (vip, holder) in self
            .vips
            .into_iter()
            .zip([self.nodes[&OLDEST], self.newest()])
        {
            lines.push(format!(
                "[[vip]]\nname = 'v{vip}'\naddress = '192.168.56.{}'",
                200 + vip % 20
            ));
            lines.push(format!("priority = {{ n{holder} = 101 }}"));
        }
        for (service, backends) in self.services {
            lines.push(format!(
                "[[service]]\nname = 's{service}'\nlisten = ['0.0.0.0:{}']",
                8000 + service % 20
            ));
            for (backend, host) in backends.into_iter().zip([11, 12]) {
                lines.push(format!(
                    "[[service.backend]]\nname = '{backend}'\naddress = '192.168.56.{host}:80'"
                ));
            }
        }
        lines.join("\n") + "\n"
    }

    fn newest(&self) -> usize {
        self.nodes.values().copied().max().unwrap_or_default()
    }
}

impl Plan {
    /// Each round replaces one node, and then changes the file several times.
    pub(super) fn new(seed: u64, rounds: usize) -> Self {
        let first = World {
            nodes: (0..NODES).zip(0..).collect(),
            seed: 1,
            services: [0, 1].map(|number| (number, ["blue", "green"])),
            vips: [0, 1],
        };
        let mut plan = Self {
            last: first.clone(),
            first,
            steps: Vec::new(),
            random: Random::new(seed),
        };
        for _ in 0..rounds {
            plan.replace_node();
            for _ in 0..RELOADS_PER_ROUND {
                plan.change_file();
            }
            if plan.random.below(3) == 0 {
                let machine = plan.pick_younger_machine();
                plan.steps.push(Step::Command(machine, "upgrade".into()));
            }
        }
        plan
    }

    fn pick_younger_machine(&mut self) -> usize {
        let mut machines = self.running_machines();
        machines.retain(|machine| *machine != OLDEST);
        self.random.pick(&machines)
    }

    fn running_machines(&self) -> Vec<usize> {
        self.last.nodes.keys().copied().collect()
    }

    fn run_anywhere(&mut self, words: String) {
        let machine = self.random.pick(&self.running_machines());
        self.steps.push(Step::Command(machine, words));
    }

    fn reload(&mut self, options: &str) {
        self.steps.push(Step::Write(self.last.clone()));
        if self.random.below(4) > 0 {
            return self.run_anywhere(format!("reload --cluster{options}"));
        }
        for machine in self.last.nodes.keys() {
            self.steps
                .push(Step::Command(*machine, format!("reload{options}")));
        }
    }

    fn replace_node(&mut self) {
        let number = self.last.newest() + 1;
        let old_machine = self.pick_younger_machine();
        let old_number = self.last.nodes.remove(&old_machine).unwrap_or_default();
        let is_clean = self.random.coin();
        if is_clean {
            self.steps.push(Step::Stop(old_machine));
        }
        self.steps.push(Step::PowerOff(old_machine));
        self.steps.push(Step::Await(self.last.clone()));
        let free = (0..MACHINES).filter(|machine| !self.last.nodes.contains_key(machine));
        let machine = self.random.pick(&free.collect::<Vec<_>>());
        // A new node at the old address needs no step of the operator.
        if machine != old_machine && old_machine == self.last.seed {
            self.last.seed = machine;
            self.reload("");
        } else if machine != old_machine && !is_clean {
            self.run_anywhere(format!("forget n{old_number}"));
        }
        self.last.nodes.insert(machine, number);
        self.steps.push(Step::Boot { machine, number });
        self.steps.push(Step::Await(self.last.clone()));
    }

    /// Replaces a backend, a service or a VIP that has an override.
    fn change_file(&mut self) {
        let at = self.random.below(2);
        let (service, [old, kept]) = self.last.services[at];
        let kind = self.random.below(5);
        if kind == 0 {
            self.run_anywhere(format!(
                "move v{} n{}",
                self.last.vips[at], self.last.nodes[&OLDEST]
            ));
            self.last.vips[at] += 2;
            return self.reload("");
        }
        let command = self.random.pick(&["drain", "maint", "weight"]);
        let weight = if command == "weight" { " 2" } else { "" };
        self.run_anywhere(format!("{command} s{service}/{old}{weight}"));
        if kind <= 2 {
            self.last.services[at].0 += 2;
        } else {
            let mut unused = BACKENDS
                .into_iter()
                .filter(|name| ![old, kept].contains(name));
            self.last.services[at].1[0] = unused.next().unwrap_or_default();
        }
        // The server keeps its address, and loses its override.
        self.reload(" --force");
        // The drain of a removed backend would end by itself only after an hour.
        if command != "weight" {
            self.run_anywhere(format!("ready s{service}/{old}"));
        }
    }
}
