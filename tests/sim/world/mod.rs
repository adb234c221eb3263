//! The simulated world: machines, clients, backends and the network, driven by one queue of events.

pub(crate) mod actions;
pub(crate) mod client;
pub(crate) mod daemon;
pub(crate) mod faults;
pub(crate) mod gossip;
pub(crate) mod guard;
mod inject;
pub(crate) mod invariants;
pub(crate) mod kernel;
pub(crate) mod machine;
pub(crate) mod network;
pub(crate) mod random;
pub(crate) mod steps;
pub(crate) mod trace;
mod writer_proxy;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::sync::Arc;
use std::time::Duration;

use chinthe_core::guard::{GuardEvent, GuardVip, InheritedVip, Report};
use chinthe_core::path_checks::Host;
use chinthe_core::timing::Timing;
use chinthe_core::{Core, Input, Message, ProbeMethod, Resignation, Time, VipId, VipInstance};

use self::actions::CHANNEL_DELAY;
use self::client::{Client, Request};
use self::daemon::{Daemon, SOCKET_BUFFER};
use self::faults::Fault;
use self::gossip::GossipMessage;
use self::guard::GuardProcess;
use self::invariants::Invariants;
use self::machine::{
    Clock, Common, Machine, Node, SERVICE_ID, address, backend_address, backend_id, incarnation,
    mac, settings, vip_address,
};
use self::network::Network;
use self::random::Random;
use self::steps::{Effect, Place, Step, Traps, message_name};
use self::trace::Trace;
use chinthe_core::GuardInput;
use chinthe_core::HealthInput;
use chinthe_core::PathInput;

pub(crate) const CLIENTS: usize = 2;
/// A run with more events is in an endless loop.
const MAX_EVENTS: u64 = 3_000_000;
const CLIENT_INTERVAL: Duration = Duration::from_millis(250);
const GOSSIP_SEED: u64 = 0x6055_1b00;
const ATTACKER_SEED: u64 = 0x5ea1_ed00_ca57;

/// The whole simulation.
#[derive(Clone)]
pub(crate) struct World {
    pub(crate) now: Time,
    pub(crate) random: Random,
    /// Random numbers for gossip only, so that the other packets of a seed are the same with and
    /// without gossip.
    pub(crate) gossip_random: Random,
    pub(crate) attacker: Attacker,
    pub(crate) common: Common,
    pub(crate) timing: Timing,
    pub(crate) traffic: Traffic,
    /// A guard has given its fence up.
    pub(crate) has_lost_fence: bool,
    pub(crate) network: Network,
    pub(crate) machines: Vec<Machine>,
    /// Each client's ARP entry for each VIP.
    pub(crate) clients: Vec<Vec<Client>>,
    /// Whether each backend works.
    pub(crate) backends: Vec<bool>,
    pub(crate) writer_log: writer_proxy::WriterLog,
    /// One wake-up in a hundred is late by up to this.
    pub(crate) wake_up_delay: Duration,
    pub(crate) invariants: Invariants,
    /// Each decision is compared with one for all VIPs. That makes a run several times slower.
    pub(crate) checks_skipped_vips: bool,
    pub(crate) trace: Trace,
    pub(crate) traps: Traps,
    /// When the effects of the traps so far end.
    pub(crate) last_trap_ends_at: Time,
    /// When a packet was last lost that can cause a second holder (P2).
    pub(crate) lost_at: Option<Time>,
    processes: u64,
    scheduled: u64,
    handled: u64,
    events: BinaryHeap<Reverse<Scheduled>>,
}

/// What all nodes together have sent.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Traffic {
    /// Datagrams to one node. A beacon counts once for each recipient.
    pub(crate) messages: usize,
    /// ARP broadcasts: probes and announcements.
    pub(crate) broadcasts: usize,
}

/// An event with its time and its number, which decides between events at the same time.
#[derive(Clone)]
struct Scheduled(Time, u64, Event);

impl PartialEq for Scheduled {
    fn eq(&self, other: &Self) -> bool {
        (self.0, self.1) == (other.0, other.1)
    }
}
impl Eq for Scheduled {}
impl PartialOrd for Scheduled {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}
impl Ord for Scheduled {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.0, self.1).cmp(&(other.0, other.1))
    }
}

/// Something that happens at a certain time. Events for a process that has ended have no effect.
#[derive(Debug, Clone)]
pub(crate) enum Event {
    /// A datagram arrives.
    Datagram {
        to: usize,
        datagram: Datagram,
    },
    /// An ARP packet arrives.
    Arp {
        to: usize,
        from: usize,
        vip: usize,
        packet: Arp,
    },
    /// A gossip message arrives.
    Gossip {
        to: usize,
        from: usize,
        message: GossipMessage,
    },
    /// A node starts a round of gossip.
    GossipRound {
        machine: usize,
        incarnation: u64,
    },
    WakeEndpoint {
        machine: usize,
        incarnation: u64,
    },
    /// A node publishes its state by gossip.
    PublishState {
        machine: usize,
        incarnation: u64,
    },
    /// A guard receives orders, or notices that its daemon has ended.
    Channel {
        machine: usize,
        guard: u64,
        event: GuardEvent,
    },
    /// A daemon receives its guard's reports.
    Reports {
        machine: usize,
        guard: u64,
        reports: Vec<Report>,
    },
    /// A backend is checked.
    HealthCheck {
        machine: usize,
        incarnation: u64,
        backend: usize,
        repeat: bool,
    },
    /// A `[[check]]` command has ended.
    CommandCheck {
        machine: usize,
        incarnation: u64,
        check: usize,
    },
    /// The path checks of a daemon have results.
    CheckPaths(usize),
    /// The proxy's workers take the pool of a service with a writer, and confirm this request.
    ProxyFollowsPool {
        machine: usize,
        incarnation: u64,
        request: Option<u64>,
    },
    Fault(Box<Fault>),
    WakeDaemon(usize),
    WakeGuard(usize),
    /// A kernel removes expired addresses and rules.
    CheckKernel(usize),
    /// The processes of a machine continue after a [`Stall`](crate::world::faults::Stall).
    EndStall(usize),
    /// A daemon notices that its guard has ended.
    GuardLost {
        machine: usize,
        guard: u64,
    },
    /// A client confirms its ARP entries.
    ClientRequest(usize),
}

/// A datagram between two nodes.
#[derive(Debug, Clone)]
pub(crate) struct Datagram {
    pub(crate) from: usize,
    /// For which machine it was sealed.
    pub(crate) to: usize,
    pub(crate) incarnation: u64,
    pub(crate) counter: u64,
    pub(crate) payload: Arc<Payload>,
}

/// A machine that records datagrams, and later sends some of them to any node.
#[derive(Debug, Clone)]
pub(crate) struct Attacker {
    random: Random,
    /// Copied messages, per mille.
    pub(crate) copied: u32,
}

impl Attacker {
    /// An attacker who does nothing yet.
    fn new(seed: u64) -> Self {
        Self {
            random: Random::new(seed ^ ATTACKER_SEED),
            copied: 0,
        }
    }

    /// Begins to copy messages, in two of three runs.
    pub(crate) fn begin(&mut self) {
        self.copied = self.random.pick(&[0, 20, 200]);
    }

    /// After which time and to which machine a copy of a datagram goes, if there is one.
    fn copies(&mut self, machines: usize) -> Option<(Duration, usize)> {
        let longest = self
            .random
            .pick(&[Duration::from_millis(300), Duration::from_secs(10)]);
        self.random
            .per_mille(self.copied)
            .then(|| (self.random.up_to(longest), self.random.below(machines)))
    }
}

/// The content of a datagram.
#[derive(Debug, Clone)]
#[allow(
    clippy::large_enum_variant,
    reason = "nearly every packet is an advertisement"
)]
pub(crate) enum Payload {
    Message(Message),
    /// A guard resigns on behalf of its daemon.
    Guard {
        id: u64,
        resignation: Resignation,
    },
    /// Asks for the proof that the recipient's incarnation is the current one.
    Challenge,
    Proof,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Arp {
    Request,
    Reply,
    Announcement,
}

impl Payload {
    fn name(&self) -> &'static str {
        match self {
            Self::Message(message) => message_name(message),
            Self::Guard { .. } => "resignation",
            Self::Challenge | Self::Proof => "handshake",
        }
    }
}

impl Arp {
    fn name(self) -> &'static str {
        match self {
            Self::Request => "probe",
            Self::Reply => "reply",
            Self::Announcement => "announcement",
        }
    }
}

impl World {
    /// A world in which no node has started yet. Later nodes have higher addresses. `rates` are the
    /// errors of the machines' clocks in parts per million.
    pub(crate) fn new(
        seed: u64,
        nodes: &[Node],
        common: &Common,
        rates: &[i32],
        trace: Trace,
    ) -> Self {
        let mut random = Random::new(seed);
        let clocks: Vec<Clock> = rates
            .iter()
            .map(|rate| {
                Clock::new(
                    random.between(Duration::from_secs(1), Duration::from_secs(1000)),
                    *rate,
                )
            })
            .collect();
        let machines: Vec<Machine> = nodes
            .iter()
            .zip(clocks)
            .map(|(node, clock)| Machine::new(node, common, clock))
            .collect();
        let mut client = || (0..common.vips).map(|_| Client::new(&mut random)).collect();
        let clients = (0..CLIENTS).map(|_| client()).collect();
        let mut world = Self {
            now: Time::from_nanos(1_000_000_000),
            network: Network::new(machines.len() + CLIENTS),
            invariants: Invariants::new(machines.len()),
            backends: vec![true; common.backends],
            writer_log: writer_proxy::WriterLog::default(),
            timing: common.timing(),
            traffic: Traffic::default(),
            has_lost_fence: false,
            checks_skipped_vips: false,
            common: common.clone(),
            gossip_random: Random::new(seed ^ GOSSIP_SEED),
            attacker: Attacker::new(seed),
            random,
            machines,
            clients,
            wake_up_delay: Duration::ZERO,
            trace,
            traps: Traps::default(),
            last_trap_ends_at: Time::ZERO,
            lost_at: None,
            processes: 0,
            scheduled: 0,
            handled: 0,
            events: BinaryHeap::new(),
        };
        for client in 0..CLIENTS {
            let delay = world.random.up_to(CLIENT_INTERVAL);
            world.schedule_in(delay, Event::ClientRequest(client));
        }
        world
    }

    pub(crate) fn schedule_in(&mut self, delay: Duration, event: Event) {
        self.schedule_at(self.now + delay, event);
    }

    pub(crate) fn schedule_at(&mut self, at: Time, event: Event) {
        self.scheduled += 1;
        self.events
            .push(Reverse(Scheduled(at, self.scheduled, event)));
    }

    /// Lets a fault happen as the next event.
    pub(crate) fn schedule_fault(&mut self, fault: Fault) {
        self.schedule_at(self.now, Event::Fault(Box::new(fault)));
    }

    /// A machine's own time.
    pub(crate) fn local(&self, machine: usize) -> Time {
        self.machines[machine].clock.local(self.now)
    }

    /// Handles all events up to `end`, and checks the invariants after each one.
    pub(crate) fn run_to(&mut self, end: Time) {
        while let Some(Reverse(Scheduled(at, ..))) = self.events.peek()
            && *at <= end
        {
            let Some(Reverse(Scheduled(at, number, event))) = self.events.pop() else {
                break;
            };
            self.now = at;
            self.trace.event(at, number);
            self.handle_event(event);
            self.check_invariants();
            self.handled += 1;
            if self.handled > MAX_EVENTS {
                self.report_endless_loop();
                break;
            }
        }
        self.now = end;
        self.check_invariants();
    }

    fn report_endless_loop(&mut self) {
        let mut kinds = BTreeMap::new();
        for Reverse(Scheduled(_, _, event)) in self.events.drain() {
            *kinds
                .entry(format!("{event:?}").chars().take(14).collect::<String>())
                .or_insert(0) += 1;
        }
        self.invariants.report(
            self.now,
            format!("endless events; scheduled were {kinds:?}"),
        );
    }

    pub(crate) fn check_invariants(&mut self) {
        self.with_invariants(Invariants::check);
    }

    /// Takes the invariants out of the world while they check it.
    pub(crate) fn with_invariants(&mut self, check: impl FnOnce(&mut Invariants, &Self)) {
        let mut invariants = std::mem::take(&mut self.invariants);
        check(&mut invariants, self);
        self.invariants = invariants;
    }

    /// Starts a machine's daemon and its guard, unless the daemon runs already.
    pub(crate) fn start(&mut self, index: usize) {
        let local = self.local(index);
        self.machines[index].powered = true;
        if self.machines[index].daemon.is_some() {
            return;
        }
        self.machines[index].has_failed_path_check = false;
        let incarnation = self.new_process();
        let (node, config) = self.machines[index].file.clone();
        (self.machines[index].node, self.machines[index].config) = (node, config);
        let mut core = Core::new(settings(index, &self.machines, &self.common), local);
        if let Some(stored) = self.machines[index].disk.clone() {
            core.load_overrides(stored, local, self.wall_clock(index));
        }
        self.trace.note(self.now, || {
            format!("n{} starts, incarnation {incarnation}", index + 1)
        });
        let daemon = Daemon::new(incarnation, core, self.machines.len(), self.now);
        self.machines[index].daemon = Some(daemon);
        self.start_guard(index, &BTreeMap::new(), self.now);
        self.run_guard(index);
        self.start_gossip(index);
        if self.common.witness != Some(index) {
            self.start_services(index, incarnation);
        }
        self.run_daemon(index);
    }

    /// Completes a write of the overrides that a running daemon has now.
    pub(crate) fn write_disk(&mut self, index: usize) {
        let (local, wall_clock) = (self.local(index), self.wall_clock(index));
        let machine = &mut self.machines[index];
        if let Some(daemon) = &machine.daemon {
            let stored =
                chinthe_core::StoredOverrides::new(daemon.core.overrides(), local, wall_clock);
            machine.disk = Some(stored);
        }
    }

    fn start_services(&mut self, index: usize, incarnation: u64) {
        self.record(
            index,
            Input::Health(HealthInput::Listening {
                service: SERVICE_ID,
                listening: true,
            }),
        );
        self.report_host(index);
        if self.common.check_interval.is_none() {
            return;
        }
        for backend in 0..self.common.backends {
            let event = Event::HealthCheck {
                machine: index,
                incarnation,
                backend,
                repeat: true,
            };
            self.schedule_in(Duration::from_millis(2), event);
        }
        for check in 0..self.machines[index].node.checks.len() {
            let event = Event::CommandCheck {
                machine: index,
                incarnation,
                check,
            };
            self.schedule_in(Duration::from_millis(5), event);
        }
    }

    /// Each node can check the VIPs that it has itself.
    pub(crate) fn report_host(&mut self, index: usize) {
        let sources = (0..=self.common.vips)
            .map(|vip| (vip_address(vip), (address(index), false)))
            .collect();
        self.record(
            index,
            Input::Path(PathInput::Host(Host {
                sources,
                ..Host::default()
            })),
        );
    }

    /// Starts a guard in place of a lost one. It continues with the holds when it is ready.
    pub(crate) fn start_next_guard(&mut self, index: usize, holds: &BTreeMap<VipId, InheritedVip>) {
        self.trace.note(self.now, || {
            format!("n{} starts another guard for {holds:?}", index + 1)
        });
        let at = self.now
            + self
                .random
                .between(Duration::from_millis(2), Duration::from_millis(8));
        self.start_guard(index, holds, at);
        self.schedule_at(at, Event::WakeGuard(index));
    }

    /// The launcher kills an earlier guard that still runs.
    fn start_guard(&mut self, index: usize, holds: &BTreeMap<VipId, InheritedVip>, at: Time) {
        // The copies of the first address only cost the guard time.
        let copies = self.common.addresses - 1;
        let vip = |vip: &VipInstance| GuardVip {
            id: vip.id(),
            addresses: [
                &vec![vip.addresses()[0]; copies],
                vip.addresses(),
                vip.added_addresses(),
            ]
            .concat(),
            subnets: Vec::new(),
            is_owner: false,
            interface: String::new(),
            is_routed: false,
            is_all_active: false,
            local_ports: [].into(),
            inherited: holds.get(&vip.id()).copied().unwrap_or_default(),
        };
        // A witness does not need the VIPs' interfaces.
        let is_witness = self.common.witness == Some(index);
        let core = &self.daemon_mut(index).core;
        let vips = core.vips().for_new_guard(
            core.vips()
                .iter()
                .filter(|_| !is_witness)
                .map(vip)
                .collect(),
        );
        let id = self.new_process();
        let local = self.machines[index].clock.local(at);
        self.machines[index].guard = Some(Box::new(GuardProcess::new(
            id,
            vips,
            self.timing,
            at,
            local,
        )));
        self.daemon_mut(index).guard = Some(id);
        self.record(
            index,
            Input::Guard(GuardInput::Incarnation(incarnation(id))),
        );
    }

    fn new_process(&mut self) -> u64 {
        self.processes += 1;
        self.processes
    }

    fn handle_event(&mut self, event: Event) {
        match event {
            Event::ProxyFollowsPool {
                machine,
                incarnation,
                request,
            } => self.follow_pool(machine, incarnation, request),
            Event::Datagram { to, datagram } => {
                let machine = &mut self.machines[to];
                if let (true, Some(daemon)) = (machine.is_connected(), &mut machine.daemon)
                    && daemon.datagrams.len() < SOCKET_BUFFER
                {
                    daemon
                        .datagrams
                        .push_back((datagram, machine.clock.local(self.now)));
                    self.run_daemon(to);
                } else if self.machines[to].daemon.is_some() {
                    self.record_loss(datagram.payload.name());
                }
            }
            Event::CheckPaths(machine) => self.check_paths(machine),
            Event::Fault(fault) => self.inject(&fault),
            Event::Arp {
                to,
                from,
                vip,
                packet,
            } => self.receive_arp(to, from, vip, packet),
            Event::Gossip { to, from, message } => self.receive_gossip(to, from, message),
            Event::GossipRound {
                machine,
                incarnation,
            } => self.gossip(machine, incarnation),
            Event::WakeEndpoint {
                machine,
                incarnation,
            } => self.wake_endpoint(machine, incarnation),
            Event::PublishState {
                machine,
                incarnation,
            } => self.publish(machine, incarnation),
            Event::Channel {
                machine,
                guard,
                event,
            } => {
                if let Some(guard) = self.machines[machine]
                    .guard
                    .as_mut()
                    .filter(|known| known.id == guard)
                {
                    guard.channel.push_back(event);
                    self.run_guard(machine);
                }
            }
            Event::Reports {
                machine,
                guard,
                reports,
            } => {
                let daemon = self.machines[machine].daemon.as_mut();
                if let Some(daemon) = daemon.filter(|daemon| daemon.guard == Some(guard)) {
                    daemon.reports.push_back(reports);
                    self.run_daemon(machine);
                }
            }
            Event::HealthCheck {
                machine,
                incarnation,
                backend,
                repeat,
            } => {
                self.check_backend(machine, incarnation, backend, repeat);
            }
            Event::CommandCheck {
                machine,
                incarnation,
                check,
            } => {
                let result = self.machines[machine].run_check(check, false);
                self.send_input(machine, incarnation, result);
                if self.has_incarnation(machine, incarnation) {
                    let interval = self.common.check_interval.unwrap_or_default();
                    self.schedule_in(
                        interval,
                        Event::CommandCheck {
                            machine,
                            incarnation,
                            check,
                        },
                    );
                }
            }
            Event::WakeDaemon(machine) => {
                if self.machines[machine].daemon_wakes_at == Some(self.now) {
                    self.machines[machine].daemon_wakes_at = None;
                    self.run_daemon(machine);
                }
            }
            Event::WakeGuard(machine) => self.run_guard(machine),
            Event::CheckKernel(machine) => self.check_kernel(machine),
            Event::EndStall(machine) => self.continue_processes(machine),
            Event::GuardLost { machine, guard } => {
                let daemon = self.machines[machine].daemon.as_mut();
                if let Some(daemon) = daemon.filter(|daemon| daemon.guard == Some(guard)) {
                    daemon.guard_lost = true;
                    self.run_daemon(machine);
                }
            }
            Event::ClientRequest(client) => {
                self.send_client_requests(client);
                self.schedule_in(CLIENT_INTERVAL, Event::ClientRequest(client));
            }
        }
    }

    /// Whether a machine's daemon is still the process with this incarnation.
    pub(crate) fn has_incarnation(&self, machine: usize, incarnation: u64) -> bool {
        self.machines[machine]
            .daemon
            .as_ref()
            .is_some_and(|daemon| daemon.incarnation == incarnation)
    }

    /// Passes an input from another thread to a daemon.
    pub(crate) fn send_input(&mut self, machine: usize, incarnation: u64, input: Input) {
        if !self.has_incarnation(machine, incarnation) {
            return;
        }
        if let Some(daemon) = &mut self.machines[machine].daemon {
            daemon.inputs.push_back(input);
            self.run_daemon(machine);
        }
    }

    fn check_backend(&mut self, index: usize, incarnation: u64, backend: usize, repeat: bool) {
        if !self.has_incarnation(index, incarnation) {
            return;
        }
        let machine = &self.machines[index];
        if machine.runs() {
            let success =
                machine.is_connected() && machine.reaches[backend] && self.backends[backend];
            let (backend, address) = (backend_id(backend), Some(backend_address(backend)));
            self.send_input(
                index,
                incarnation,
                Input::Health(HealthInput::HealthChecked {
                    backend,
                    address,
                    failure: (!success).then_some(chinthe_core::CheckFailure::Refused),
                    age: Duration::ZERO,
                    is_extra: false,
                }),
            );
        }
        if let (true, Some(interval)) = (repeat, self.common.check_interval) {
            let event = Event::HealthCheck {
                machine: index,
                incarnation,
                backend,
                repeat,
            };
            self.schedule_in(interval, event);
        }
    }

    fn receive_arp(&mut self, to: usize, from: usize, vip: usize, packet: Arp) {
        if let Some(client) = to.checked_sub(self.machines.len()) {
            // Clients don't use the further address.
            let Some(client) = self.clients[client].get_mut(vip) else {
                return;
            };
            match packet {
                Arp::Request => {}
                Arp::Reply => client.receive_reply(from, self.now),
                Arp::Announcement => client.receive_announcement(from, self.now),
            }
            return;
        }
        if !self.machines[to].is_connected() {
            if self.machines[to].powered && from < self.machines.len() {
                self.record_loss(packet.name());
            }
            return;
        }
        if packet == Arp::Request {
            if self.machines[to].answers(vip) {
                self.send_arp(to, from, vip, Arp::Reply);
            }
            // Clients don't probe: they give their own address.
            if from >= self.machines.len() {
                return;
            }
        }
        if let Some(guard) = &mut self.machines[to].guard {
            let event = if packet == Arp::Request {
                GuardEvent::Probed
            } else {
                GuardEvent::Claimed
            };
            guard.receive(vip, |vip| event(vip, mac(from)));
            self.run_guard(to);
        }
    }

    fn send_client_requests(&mut self, client: usize) {
        let from = self.machines.len() + client;
        for vip in 0..self.common.vips {
            match self.clients[client][vip].next_request(self.now) {
                None => {}
                Some(Request::Unicast(to)) => self.send_arp(from, to, vip, Arp::Request),
                Some(Request::Broadcast) => {
                    (0..self.machines.len())
                        .for_each(|to| self.send_arp(from, to, vip, Arp::Request));
                }
            }
        }
    }

    /// Records that a packet between two nodes is lost, or late (A2).
    pub(crate) fn record_loss(&mut self, what: &str) {
        if matches!(what, "claim" | "probe" | "reply")
            || self.common.probe_method == ProbeMethod::Timeout
        {
            self.lost_at = Some(self.now);
        }
    }

    /// The delays after which a packet between two nodes arrives. Without `is_step` it is routine.
    fn transport(
        &mut self,
        from: usize,
        to: usize,
        what: &'static str,
        is_step: bool,
    ) -> [Option<Duration>; 2] {
        let effect = self.reach(
            Step {
                machine: from,
                place: Place::Packet(to),
                what,
            },
            !is_step,
        );
        let delays = match effect {
            Some(Effect::Lose) => [None, None],
            Some(Effect::Delay(time)) => [Some(time), None],
            _ => self.network.transport(from, to, &mut self.random),
        };
        if effect.is_some() {
            self.network.healed_at = self.now;
        }
        if !delays
            .iter()
            .flatten()
            .any(|delay| *delay <= self.timing.probe_interval())
        {
            self.record_loss(what);
        }
        delays
    }

    pub(crate) fn send_arp(&mut self, from: usize, to: usize, vip: usize, packet: Arp) {
        let delays = if from.max(to) < self.machines.len() {
            // A probe matters only to a kernel that answers.
            let is_step =
                packet == Arp::Reply || packet == Arp::Request && self.machines[to].answers(vip);
            self.transport(from, to, packet.name(), is_step)
        } else {
            self.network.transport(from, to, &mut self.random)
        };
        for delay in delays.into_iter().flatten() {
            self.schedule_in(
                delay,
                Event::Arp {
                    to,
                    from,
                    vip,
                    packet,
                },
            );
        }
    }

    /// Sends a datagram from one machine to another.
    pub(crate) fn send(
        &mut self,
        from: usize,
        to: usize,
        incarnation: u64,
        counter: u64,
        payload: &Arc<Payload>,
    ) {
        if self.network.closed_port == Some(to) {
            return self.record_loss(payload.name());
        }
        let is_routine = match &**payload {
            Payload::Message(message) => self.name_of_message(from, to, message).is_none(),
            Payload::Guard { .. } | Payload::Challenge | Payload::Proof => false,
        };
        self.send_as(is_routine, from, to, (incarnation, counter), payload);
    }

    /// Only a datagram that is no routine is a step.
    pub(crate) fn send_as(
        &mut self,
        is_routine: bool,
        from: usize,
        to: usize,
        (incarnation, counter): (u64, u64),
        payload: &Arc<Payload>,
    ) {
        if from == to {
            return;
        }
        if self.network.drops_messages || !self.machines[from].is_connected() {
            return self.record_loss(payload.name());
        }
        self.traffic.messages += 1;
        let datagram = Datagram {
            from,
            to,
            incarnation,
            counter,
            payload: Arc::clone(payload),
        };
        let is_step = !is_routine && self.machines[to].daemon.is_some();
        for delay in self
            .transport(from, to, payload.name(), is_step)
            .into_iter()
            .flatten()
        {
            self.schedule_in(
                delay,
                Event::Datagram {
                    to,
                    datagram: datagram.clone(),
                },
            );
        }
        // The simulation has no replay protection for the other kinds; that of `wire::seal` has its
        // own tests.
        if let Payload::Message(_) = **payload
            && let Some((delay, to)) = self.attacker.copies(self.machines.len())
        {
            self.schedule_in(delay, Event::Datagram { to, datagram });
        }
    }

    pub(crate) fn schedule_kernel_check(&mut self, index: usize) {
        let machine = &mut self.machines[index];
        let Some(timer) = machine.kernel.next_timer() else {
            return;
        };
        let at = machine.clock.global(timer).max(self.now);
        if machine.kernel.check_at.is_none_or(|known| at < known) {
            machine.kernel.check_at = Some(at);
            self.schedule_at(at, Event::CheckKernel(index));
        }
    }

    pub(crate) fn check_kernel(&mut self, index: usize) {
        let now = self.now;
        let local = self.local(index);
        let machine = &mut self.machines[index];
        machine.kernel.check_at.take_if(|at| now >= *at);
        if machine.paused.is_some() {
            return;
        }
        if machine.kernel.remove_expired(local, now) {
            self.trace
                .note(now, || format!("n{} kernel: a lease has ended", index + 1));
            self.report_interface_change(index);
        }
        self.schedule_kernel_check(index);
    }

    /// The kernel reports to the guard that the interface or its addresses have changed.
    pub(crate) fn report_interface_change(&mut self, index: usize) {
        if let Some(guard) = &mut self.machines[index].guard {
            guard.has_changes = true;
            self.schedule_in(CHANNEL_DELAY, Event::WakeGuard(index));
        }
    }
}
