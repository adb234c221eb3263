//! A scripted cluster for `like_keepalived`. Nodes are numbered from 1. Later nodes have higher
//! addresses.

use std::time::Duration;

use chinthe_core::{Core, Time, VipState};

use crate::world::faults::Fault;
use crate::world::machine::{self, Common, member, vip_id};
use crate::world::trace::Trace;
use crate::world::{CLIENTS, World};

/// The settings of a node.
#[derive(Clone)]
pub(crate) struct Node {
    settings: machine::Node,
    rise: u32,
    fall: u32,
}

impl Node {
    /// A node with one check for each weight.
    pub(crate) fn new(base_priority: u8, weights: &[i16]) -> Self {
        let checks = weights.iter().map(|weight| (*weight, false)).collect();
        Self {
            settings: machine::Node {
                checks,
                ..machine::Node::plain(base_priority)
            },
            rise: 1,
            fall: 1,
        }
    }

    pub(crate) fn reversed(mut self) -> Self {
        self.settings
            .checks
            .iter_mut()
            .for_each(|(_, reverse)| *reverse = true);
        self
    }

    pub(crate) fn nopreempt(mut self) -> Self {
        self.settings.preempt = false;
        self
    }

    /// The values of the first node apply to the whole cluster.
    pub(crate) fn rise_fall(self, rise: u32, fall: u32) -> Self {
        Self { rise, fall, ..self }
    }
}

pub(crate) struct Cluster {
    world: World,
}

impl Cluster {
    /// A cluster in which no node has started yet.
    pub(crate) fn new(nodes: &[Node]) -> Self {
        Self::with_preempt_delay(nodes, Duration::ZERO)
    }

    pub(crate) fn with_preempt_delay(nodes: &[Node], preempt_delay: Duration) -> Self {
        let Node { rise, fall, .. } = nodes[0];
        let common = Common {
            preempt_delay,
            rise,
            fall,
            ..Common::plain(Duration::from_millis(100))
        };
        let nodes: Vec<machine::Node> = nodes.iter().map(|node| node.settings.clone()).collect();
        Self {
            world: World::new(1, &nodes, &common, &vec![0; nodes.len()], Trace::silent()),
        }
    }

    pub(crate) fn start(&mut self, node: usize) -> &mut Self {
        self.world.start(node - 1);
        self
    }

    pub(crate) fn start_all(&mut self) -> &mut Self {
        (1..=self.world.machines.len()).for_each(|node| _ = self.start(node));
        self
    }

    /// Reports one result of a node's check.
    pub(crate) fn check(&mut self, node: usize, check: usize, success: bool) -> &mut Self {
        self.world.machines[node - 1].checks[check] = success;
        let result = self.world.machines[node - 1].run_check(check, false);
        self.world.send_input_now(node - 1, result);
        self
    }

    /// Reports one result of the first check of every node.
    pub(crate) fn checks(&mut self, results: &[bool]) -> &mut Self {
        for (index, success) in results.iter().enumerate() {
            self.check(index + 1, 0, *success);
        }
        self
    }

    fn inject(&mut self, fault: &Fault) -> &mut Self {
        self.world.inject(fault);
        self
    }

    /// SIGTERM, and the time to stop.
    pub(crate) fn stop(&mut self, node: usize) -> &mut Self {
        self.inject(&Fault::Terminate(node - 1))
            .run(Duration::from_millis(600));
        self
    }

    /// SIGKILL of daemon and guard. The kernel keeps the address until its lease expires.
    pub(crate) fn kill(&mut self, node: usize) -> &mut Self {
        self.inject(&Fault::Kill {
            machine: node - 1,
            daemon: true,
            guard: true,
        })
    }

    /// SIGKILL of the daemon. The guard removes the address and resigns.
    pub(crate) fn kill_daemon(&mut self, node: usize) -> &mut Self {
        self.inject(&Fault::Kill {
            machine: node - 1,
            daemon: true,
            guard: false,
        })
    }

    pub(crate) fn kill_guard(&mut self, node: usize) -> &mut Self {
        self.inject(&Fault::Kill {
            machine: node - 1,
            daemon: false,
            guard: true,
        })
    }

    /// SIGSTOP of daemon and guard.
    pub(crate) fn freeze(&mut self, node: usize) -> &mut Self {
        self.inject(&Fault::Stop {
            machine: node - 1,
            daemon: true,
            guard: true,
        })
    }

    /// SIGCONT of daemon and guard.
    pub(crate) fn thaw(&mut self, node: usize) -> &mut Self {
        self.inject(&Fault::Continue(node - 1))
    }

    /// Reloads a node with other settings of its own, from a file that all nodes have.
    pub(crate) fn reload(&mut self, node: usize, file: &Node) -> &mut Self {
        let machine = node - 1;
        self.inject(&Fault::Configure {
            machine,
            node: file.settings.clone(),
            config: 0,
        });
        self.inject(&Fault::Reload(machine))
    }

    pub(crate) fn set_link(&mut self, node: usize, up: bool) -> &mut Self {
        self.inject(&Fault::Link {
            machine: node - 1,
            up,
        })
    }

    /// Another program removes the VIP's address.
    pub(crate) fn remove_address(&mut self, node: usize) -> &mut Self {
        self.inject(&Fault::RemoveAddresses(node - 1))
    }

    pub(crate) fn power_off(&mut self, node: usize) -> &mut Self {
        self.inject(&Fault::PowerOff(node - 1))
    }

    /// Separates these nodes from all other stations.
    pub(crate) fn separate(&mut self, nodes: &[usize]) -> &mut Self {
        let stations = self.world.machines.len() + CLIENTS;
        let group = |station: usize| u8::from(nodes.contains(&(station + 1)));
        self.inject(&Fault::Partition((0..stations).map(group).collect()))
    }

    /// Connects all stations.
    pub(crate) fn reconnect(&mut self) -> &mut Self {
        self.separate(&[])
    }

    pub(crate) fn run(&mut self, time: Duration) {
        self.world.run_to(self.world.now + time);
    }

    /// The holder after 4 s. All running nodes have to report it, and there can't be two.
    pub(crate) fn holder(&mut self) -> Option<usize> {
        self.run(Duration::from_secs(4));
        let holders = self.holders();
        assert!(holders.len() <= 1, "nodes {holders:?} hold the VIP");
        for (index, machine) in self.world.machines.iter().enumerate() {
            let Some(daemon) = &machine.daemon else {
                continue;
            };
            let node = index + 1;
            let is_active = daemon.core.vips()[0].state() == VipState::Active;
            assert_eq!(
                is_active,
                holders.contains(&node),
                "node {node}'s state differs from its kernel"
            );
            let reported = daemon.core.holders().of(vip_id(0), self.world.local(index));
            assert_eq!(
                reported,
                holders.first().map(|node| member(node - 1)),
                "reported by node {node}"
            );
        }
        holders.first().copied()
    }

    /// All nodes that answer for the VIP now.
    pub(crate) fn holders(&self) -> Vec<usize> {
        let machines = self.world.machines.iter().enumerate();
        machines
            .filter(|(_, machine)| machine.answers(0))
            .map(|(index, _)| index + 1)
            .collect()
    }

    fn core(&self, node: usize) -> Option<&Core> {
        self.world.machines[node - 1]
            .daemon
            .as_ref()
            .map(|daemon| &daemon.core)
    }

    /// A node's effective priority.
    pub(crate) fn priority(&self, node: usize) -> Option<u8> {
        Some(self.core(node)?.vips()[0].candidacy().effective_priority)
    }

    /// The latest term that a node knows.
    pub(crate) fn term(&self, node: usize) -> Option<u32> {
        Some(self.core(node)?.vips()[0].term())
    }

    /// The longest time during which two nodes of one network answered for the VIP.
    pub(crate) fn longest_double(&self) -> Duration {
        self.world.invariants.longest_double
    }

    pub(crate) fn violations(&self) -> &[(Time, String)] {
        &self.world.invariants.violations
    }
}
