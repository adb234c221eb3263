//! Services that the kernel forwards: real replicas beside the real cores, with simulated tables of
//! connections.
//!
//! One rule is checked after every step: a node that begins to answer for the VIP has all open
//! connections.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use chinthe_core::{Input, Time, Transfers};
use chinthe_privileged::forwarding::{
    Connection, ConnectionKey, EntryState, ForwardedEntry, KernelChange, ReplicatedConnections,
    ReplicationMessage,
};

use crate::world::World;
use crate::world::faults::Fault;
use crate::world::machine::{Common, Node, address};
use crate::world::trace::Trace;
use chinthe_core::NodeInput;

/// A message between forwarders takes one step.
const STEP: Duration = Duration::from_millis(2);
const FRONTEND: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 69)), 80);
/// A younger connection may end with its holder, because its copy is sent after 30 ms and can be
/// lost several times.
const YOUNG: Duration = Duration::from_millis(110);
const SECOND: Duration = Duration::from_secs(1);

/// The forwarder of one daemon.
struct Forwarder {
    incarnation: u64,
    replica: ReplicatedConnections,
    reported: Option<Transfers>,
}

struct Cluster {
    world: World,
    /// The replicas' time when the simulation's clock shows zero.
    epoch: Instant,
    forwarders: Vec<Option<Forwarder>>,
    /// The entries in each machine's kernel.
    kernels: Vec<BTreeMap<ConnectionKey, Connection>>,
    /// Sender, recipient and content.
    messages: Vec<(usize, usize, ReplicationMessage)>,
    /// Lost messages of forwarders, per mille.
    loss: u32,
    /// The clients' connections, and when they began.
    open: Vec<(Connection, Time)>,
    opened: u32,
    /// The latest holder, and when it last forwarded and replicated.
    holder: (usize, Time),
}

impl Cluster {
    /// Nodes of which the first one has the highest priority, and holds the VIP with so many
    /// connections.
    fn start(nodes: usize, seed: u64, connections: usize) -> Self {
        println!("{nodes} nodes, seed {seed}");
        let common = Common {
            fenced: true,
            ..Common::plain(Duration::from_millis(100))
        };
        let all: Vec<Node> = (0..nodes)
            .map(|index| Node::plain(110 - index as u8))
            .collect();
        let mut cluster = Self {
            world: World::new(seed, &all, &common, &vec![0; nodes], Trace::silent()),
            epoch: Instant::now(),
            forwarders: (0..nodes).map(|_| None).collect(),
            kernels: vec![BTreeMap::new(); nodes],
            messages: Vec::new(),
            loss: 50,
            open: Vec::new(),
            opened: 0,
            holder: (0, Time::ZERO),
        };
        (0..nodes).for_each(|node| cluster.world.start(node));
        cluster.run(3 * SECOND);
        assert!(cluster.world.machines[0].answers(0));
        (0..connections).for_each(|_| cluster.connect());
        cluster.assert_equal_kernels();
        cluster
    }

    /// Runs for about this time while connections come and go.
    fn run(&mut self, time: Duration) {
        let end = self.world.now + time + self.world.random.up_to(Duration::from_millis(100));
        while self.world.now < end {
            self.step();
            if self.holder.1 == self.world.now && self.world.random.per_mille(300) {
                self.connect();
                self.disconnect();
            }
        }
    }

    fn inject(&mut self, fault: &Fault, holder: usize) {
        self.world.inject(fault);
        self.run(2 * SECOND);
        assert_eq!(self.holder, (holder, self.world.now), "after {fault:?}");
    }

    fn connect(&mut self) {
        self.opened += 1;
        let connection = Connection {
            client: (Ipv4Addr::from_bits(self.opened), 40_000).into(),
            frontend: FRONTEND,
            backend: ([192, 0, 2, 11 + self.world.random.below(2) as u8], 80).into(),
            source_port: self.opened as u16,
        };
        self.open.push((connection, self.world.now));
        self.kernels[self.holder.0].insert(connection.key(), connection);
        self.report(connection, EntryState::Open);
    }

    fn disconnect(&mut self) {
        let (connection, _) = self
            .open
            .swap_remove(self.world.random.below(self.open.len()));
        self.kernels[self.holder.0].remove(&connection.key());
        self.report(connection, EntryState::Ended);
    }

    fn report(&mut self, connection: Connection, state: EntryState) {
        let now = self.epoch + self.world.now.since(Time::ZERO);
        let forwarder = self.forwarders[self.holder.0]
            .as_mut()
            .expect("the holder runs");
        forwarder
            .replica
            .handle_conntrack_event(&ForwardedEntry { connection, state }, now);
    }

    fn step(&mut self) {
        let arrived = std::mem::take(&mut self.messages);
        for node in 0..self.kernels.len() {
            self.run_forwarder(node, &arrived);
        }
        self.world.run_to(self.world.now + STEP);
        let machines = &self.world.machines;
        let Some(holder) = machines
            .iter()
            .position(|m| m.answers(0) && m.daemon_runs())
        else {
            return;
        };
        let (before, worked_at) = std::mem::replace(&mut self.holder, (holder, self.world.now));
        if holder != before {
            self.open.retain(|(connection, began)| {
                let continues = self.kernels[holder].get(&connection.key()) == Some(connection);
                let age = worked_at.since(*began);
                assert!(
                    continues || age < YOUNG,
                    "n{} lacks a connection of {age:?}",
                    holder + 1
                );
                continues
            });
        }
    }

    fn run_forwarder(&mut self, node: usize, arrived: &[(usize, usize, ReplicationMessage)]) {
        let local = self.world.local(node);
        let stream = self.world.random.next();
        let now = self.epoch + self.world.now.since(Time::ZERO);
        let machine = &self.world.machines[node];
        let kernel = &mut self.kernels[node];
        if !machine.powered {
            kernel.clear();
        }
        let Some(daemon) = machine.daemon.as_ref().filter(|_| machine.daemon_runs()) else {
            return;
        };
        let incarnation = daemon.incarnation;
        self.forwarders[node].take_if(|forwarder| forwarder.incarnation != incarnation);
        let Forwarder {
            replica, reported, ..
        } = self.forwarders[node].get_or_insert_with(|| {
            let mut replica = ReplicatedConnections::default();
            replica.set_frontends([FRONTEND].into());
            let left = kernel.values().map(|connection| ForwardedEntry {
                connection: *connection,
                state: EntryState::Open,
            });
            replica.handle_dump_and_list_missing(&left.collect::<Vec<_>>(), now);
            Forwarder {
                incarnation,
                replica,
                reported: None,
            }
        });
        replica.set_peers(&daemon.core.members().replication_peers(local), || stream);
        replica.set_held_vips(
            &BTreeSet::from_iter(
                daemon.core.vips()[0]
                    .hold_expires_at()
                    .map(|_| FRONTEND.ip()),
            ),
            now,
        );
        for (from, _, message) in arrived
            .iter()
            .filter(|(_, to, _)| *to == node && machine.is_connected())
        {
            replica.handle_message(address(*from), message.clone(), now);
        }
        for change in replica.take_kernel_changes(usize::MAX) {
            match change {
                KernelChange::Add(connection) => kernel.insert(connection.key(), connection),
                KernelChange::Remove(key) => kernel.remove(&key),
                KernelChange::AcceptAnySequence(_)
                | KernelChange::Renew(_)
                | KernelChange::Expire(_) => None,
            };
        }
        for (to, message) in replica.take_due_messages(now) {
            let to = (0..self.world.machines.len())
                .find(|other| address(*other) == to)
                .expect("a node");
            if machine.is_connected() && !self.world.random.per_mille(self.loss) {
                self.messages.push((node, to, message));
            }
        }
        let transfers = Some(replica.bulk_sync_state(now));
        if *reported != transfers {
            reported.clone_from(&transfers);
            self.world.send_input(
                node,
                incarnation,
                Input::Node(NodeInput::Transfers(transfers)),
            );
        }
    }

    /// When the clients pause, all working nodes have the holder's connections and no others.
    fn assert_equal_kernels(&mut self) {
        (0..1000).for_each(|_| self.step());
        let expected = &self.kernels[self.holder.0];
        assert!(
            self.open
                .iter()
                .all(|(connection, _)| expected.contains_key(&connection.key()))
        );
        for (node, machine) in self.world.machines.iter().enumerate() {
            let works = machine.daemon_runs() && machine.is_connected();
            assert!(
                !works || self.kernels[node] == *expected,
                "n{} has other connections",
                node + 1
            );
        }
        assert_eq!(self.world.invariants.violations, []);
    }

    fn is_ready(&self, node: usize) -> bool {
        self.world.machines[node]
            .daemon
            .as_ref()
            .is_some_and(|daemon| daemon.core.node().is_ready)
    }
}

#[test]
fn every_node_has_all_connections_while_one_holder_after_the_other_dies() {
    for seed in 0..10 {
        let mut cluster = Cluster::start(4, seed, 200);
        for node in 0..3 {
            cluster.run(SECOND);
            cluster.inject(&Fault::PowerOff(node), node + 1);
            cluster.assert_equal_kernels();
        }
    }
}

#[test]
fn a_holder_that_returns_gets_the_vip_only_with_the_connections_that_it_has_missed() {
    let faults = [
        (Fault::PowerOff(0), Fault::Start(0)),
        (Fault::Terminate(0), Fault::Start(0)),
        (
            Fault::Kill {
                machine: 0,
                daemon: true,
                guard: true,
            },
            Fault::Start(0),
        ),
        (
            Fault::Link {
                machine: 0,
                up: false,
            },
            Fault::Link {
                machine: 0,
                up: true,
            },
        ),
        (
            Fault::Stop {
                machine: 0,
                daemon: true,
                guard: true,
            },
            Fault::Continue(0),
        ),
    ];
    for seed in 0..10 {
        let mut cluster = Cluster::start(2 + seed as usize % 2, seed, 500);
        for (fault, end) in &faults {
            cluster.inject(fault, 1);
            cluster.inject(end, 0);
            cluster.assert_equal_kernels();
        }
    }
}

#[test]
fn a_starting_node_is_not_ready_before_a_slow_transfer_is_complete() {
    let mut cluster = Cluster::start(2, 1, 20_000);
    cluster.inject(&Fault::PowerOff(1), 0);
    cluster.loss = 600;
    cluster.world.inject(&Fault::Start(1));
    let began = cluster.world.now;
    while !cluster.is_ready(1) {
        assert!(cluster.world.now < began + 120 * SECOND);
        cluster.step();
    }
    assert!(
        cluster.world.now > began + 6 * SECOND,
        "the transfer is slower than every time limit"
    );
    // The removal of a connection that has just closed can still be on its way.
    let kernel = &cluster.kernels[1];
    let replicated = cluster
        .open
        .iter()
        .filter(|(open, _)| kernel.get(&open.key()) == Some(open));
    assert_eq!(replicated.count(), 20_000);
}

#[test]
fn a_transfer_without_progress_delays_a_hand_back_for_5_s() {
    let mut cluster = Cluster::start(2, 1, 0);
    cluster.inject(&Fault::PowerOff(0), 1);
    cluster.loss = 1000;
    cluster.inject(&Fault::Start(0), 1);
    assert!(!cluster.is_ready(0));
    cluster.run(4 * SECOND);
    assert_eq!(cluster.holder.0, 0);
}
