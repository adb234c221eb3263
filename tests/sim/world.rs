//! The simulated world: machines, clients, backends and the network, driven by one queue of events.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::rc::Rc;
use std::time::Duration;

use chinthe_core::{Input, Message, Resignation, Time};

use crate::client::{Client, Request};
use crate::daemon::{Daemon, SOCKET_BUFFER};
use crate::gossip::GossipMessage;
use crate::guard::{Guard, InheritedHold, Order};
use crate::invariants::Invariants;
use crate::machine::{
    Clock, Common, Machine, Node, SERVICE_ID, backend_address, backend_id, check_id, core, mac,
};
use crate::network::Network;
use crate::random::Random;
use crate::trace::Trace;

pub(crate) const CLIENTS: usize = 2;
/// A run with more events is in an endless loop.
const MAX_EVENTS: u64 = 3_000_000;
const CLIENT_INTERVAL: Duration = Duration::from_millis(250);
const GOSSIP_SEED: u64 = 0x6055_1b00;
const ATTACKER_SEED: u64 = 0x5ea1_ed00_ca57;

/// The whole simulation.
pub(crate) struct World {
    pub(crate) now: Time,
    pub(crate) random: Random,
    /// Random numbers for gossip only, so that the other packets of a seed are the same with and without gossip.
    pub(crate) gossip_random: Random,
    pub(crate) attacker: Attacker,
    pub(crate) common: Common,
    /// How long a beacon keeps the fence open.
    pub(crate) fence_time: Duration,
    pub(crate) network: Network,
    pub(crate) machines: Vec<Machine>,
    /// Each client's ARP entry for each VIP.
    pub(crate) clients: Vec<Vec<Client>>,
    /// Whether each backend works.
    pub(crate) backends: Vec<bool>,
    /// One wake-up in a hundred is late by up to this.
    pub(crate) wake_up_delay: Duration,
    pub(crate) invariants: Invariants,
    pub(crate) trace: Trace,
    processes: u64,
    scheduled: u64,
    handled: u64,
    events: BinaryHeap<Reverse<Scheduled>>,
}

/// An event with its time and its number, which decides between events at the same time.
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
#[derive(Debug)]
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
    /// A node publishes its state by gossip.
    PublishState {
        machine: usize,
        incarnation: u64,
    },
    /// A guard receives an order.
    Order {
        machine: usize,
        guard: u64,
        order: Order,
    },
    /// A daemon receives its guard's report. With a hold: its term.
    Report {
        machine: usize,
        guard: u64,
        report: Box<Input>,
        term: Option<u32>,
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
    WakeDaemon(usize),
    WakeGuard {
        machine: usize,
        guard: u64,
    },
    /// A kernel removes expired addresses.
    CheckLeases(usize),
    /// A kernel closes fences.
    CheckFences(usize),
    /// A guard notices that its daemon has ended.
    DaemonLost {
        machine: usize,
        guard: u64,
    },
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
    pub(crate) payload: Rc<Payload>,
}

/// A machine that records datagrams, and later sends some of them to any node.
#[derive(Debug)]
pub(crate) struct Attacker {
    random: Random,
    /// Copied messages, per mille.
    pub(crate) copied: u32,
}

impl Attacker {
    /// An attacker who does nothing yet.
    fn new(seed: u64) -> Self {
        Self { random: Random::new(seed ^ ATTACKER_SEED), copied: 0 }
    }

    /// Begins to copy messages, in two of three runs.
    pub(crate) fn begin(&mut self) {
        self.copied = self.random.pick(&[0, 20, 200]);
    }

    /// After which time and to which machine a copy of a datagram goes, if there is one.
    fn copies(&mut self, machines: usize) -> Option<(Duration, usize)> {
        let longest = self.random.pick(&[Duration::from_millis(300), Duration::from_secs(10)]);
        self.random.per_mille(self.copied).then(|| (self.random.up_to(longest), self.random.below(machines)))
    }
}

/// The content of a datagram.
#[derive(Debug)]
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

impl World {
    /// A world in which no node has started yet. Later nodes have higher addresses. `rates` are the errors of the
    /// machines' clocks in parts per million.
    pub(crate) fn new(seed: u64, nodes: &[Node], common: &Common, rates: &[i32], trace: Trace) -> Self {
        let mut random = Random::new(seed);
        let clocks: Vec<Clock> = rates
            .iter()
            .map(|rate| Clock::new(random.between(Duration::from_secs(1), Duration::from_secs(1000)), *rate))
            .collect();
        let machines: Vec<Machine> =
            nodes.iter().zip(clocks).map(|(node, clock)| Machine::new(node, common, clock)).collect();
        let mut client = || (0..common.vips).map(|_| Client::new(&mut random)).collect();
        let clients = (0..CLIENTS).map(|_| client()).collect();
        let mut world = Self {
            now: Time::from_nanos(1_000_000_000),
            network: Network::new(machines.len() + CLIENTS),
            invariants: Invariants::new(machines.len(), common.vips),
            backends: vec![true; common.backends],
            fence_time: core(0, nodes.len(), &nodes[0], 0, common, Time::ZERO).fence_time(),
            common: common.clone(),
            gossip_random: Random::new(seed ^ GOSSIP_SEED),
            attacker: Attacker::new(seed),
            random,
            machines,
            clients,
            wake_up_delay: Duration::ZERO,
            trace,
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
        self.events.push(Reverse(Scheduled(at, self.scheduled, event)));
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
            let Some(Reverse(Scheduled(at, number, event))) = self.events.pop() else { break };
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
            *kinds.entry(format!("{event:?}").chars().take(14).collect::<String>()).or_insert(0) += 1;
        }
        self.invariants.report(self.now, format!("endless events; scheduled were {kinds:?}"));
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
        let incarnation = self.new_process();
        let (node, config) = self.machines[index].file.clone();
        (self.machines[index].node, self.machines[index].config) = (node, config);
        let core = core(index, self.machines.len(), &self.machines[index].node, config, &self.common, local);
        self.trace.note(self.now, || format!("n{} starts, incarnation {incarnation}", index + 1));
        let daemon = Daemon::new(incarnation, core, self.machines.len(), self.now, local);
        self.machines[index].daemon = Some(daemon);
        self.start_first_guard(index);
        self.start_gossip(index);
        if self.common.witness != Some(index) {
            self.start_services(index, incarnation);
        }
        self.report_neighbours(index);
        self.run_daemon(index);
    }

    fn start_services(&mut self, index: usize, incarnation: u64) {
        if self.common.backends > 0 {
            self.handle(index, Input::Listening { service: SERVICE_ID, listening: true });
        }
        if self.common.check_interval.is_none() {
            return;
        }
        for backend in 0..self.common.backends {
            let event = Event::HealthCheck { machine: index, incarnation, backend, repeat: true };
            self.schedule_in(Duration::from_millis(2), event);
        }
        for check in 0..self.machines[index].node.checks.len() {
            let event = Event::CommandCheck { machine: index, incarnation, check };
            self.schedule_in(Duration::from_millis(5), event);
        }
    }

    /// Starts the first guard of a daemon. It removes the addresses that an earlier daemon has left.
    fn start_first_guard(&mut self, index: usize) {
        let (id, local) = (self.new_process(), self.local(index));
        self.machines[index].kernel.remove_all(self.now);
        self.add_guard(index, Guard::first(id, self.common.vips, local), true);
    }

    /// Starts a guard in place of a lost one. It continues with the holds when it is ready.
    pub(crate) fn start_next_guard(&mut self, index: usize, holds: &[Option<InheritedHold>]) {
        self.trace.note(self.now, || format!("n{} starts another guard for {holds:?}", index + 1));
        let (id, local) = (self.new_process(), self.local(index));
        let at = self.now + self.random.between(Duration::from_millis(2), Duration::from_millis(8));
        self.add_guard(index, Guard::next(id, holds, at, local), false);
        self.schedule_at(at, Event::WakeGuard { machine: index, guard: id });
    }

    fn add_guard(&mut self, index: usize, mut guard: Guard, is_first: bool) {
        let (id, local) = (guard.id, self.local(index));
        // A witness does not need the VIPs' interfaces.
        guard.link = (self.common.witness != Some(index)).then_some((self.machines[index].link, mac(index)));
        self.machines[index].guards.push(guard);
        if let Some(daemon) = &mut self.machines[index].daemon {
            daemon.set_guard(id, is_first, local);
        }
        self.run_guard(index, id);
    }

    fn new_process(&mut self) -> u64 {
        self.processes += 1;
        self.processes
    }

    fn handle_event(&mut self, event: Event) {
        match event {
            Event::Datagram { to, datagram } => {
                let machine = &mut self.machines[to];
                if let (true, Some(daemon)) = (machine.is_connected(), &mut machine.daemon)
                    && daemon.datagrams.len() < SOCKET_BUFFER
                {
                    daemon.datagrams.push_back(datagram);
                    self.run_daemon(to);
                }
            }
            Event::Arp { to, from, vip, packet } => self.receive_arp(to, from, vip, packet),
            Event::Gossip { to, from, message } => self.receive_gossip(to, from, message),
            Event::GossipRound { machine, incarnation } => self.gossip(machine, incarnation),
            Event::PublishState { machine, incarnation } => self.publish(machine, incarnation),
            Event::Order { machine, guard, order } => {
                if let Some(guard) = self.guard_mut(machine, guard) {
                    guard.orders.push_back(order);
                }
                self.run_guard(machine, guard);
            }
            Event::Report { machine, guard, report, term } => {
                let daemon = self.machines[machine].daemon.as_mut();
                if let Some(daemon) = daemon.filter(|daemon| daemon.guard == Some(guard)) {
                    daemon.reports.push_back((*report, term));
                    self.run_daemon(machine);
                }
            }
            Event::HealthCheck { machine, incarnation, backend, repeat } => {
                self.check_backend(machine, incarnation, backend, repeat);
            }
            Event::CommandCheck { machine, incarnation, check } => {
                let success = self.machines[machine].checks[check];
                self.send_input(
                    machine,
                    incarnation,
                    Input::CommandChecked { check: check_id(check), success },
                );
                if self.has_incarnation(machine, incarnation) {
                    let interval = self.common.check_interval.unwrap_or_default();
                    self.schedule_in(interval, Event::CommandCheck { machine, incarnation, check });
                }
            }
            Event::WakeDaemon(machine) => {
                if self.machines[machine].daemon_wakes_at == Some(self.now) {
                    self.machines[machine].daemon_wakes_at = None;
                    self.run_daemon(machine);
                }
            }
            Event::WakeGuard { machine, guard } => self.run_guard(machine, guard),
            Event::CheckLeases(machine) => self.check_leases(machine),
            Event::CheckFences(machine) => self.check_fences(machine),
            Event::DaemonLost { machine, guard } => {
                if let Some(guard) = self.guard_mut(machine, guard) {
                    guard.orphaned = true;
                }
                self.run_guard(machine, guard);
            }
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
        self.machines[machine].daemon.as_ref().is_some_and(|daemon| daemon.incarnation == incarnation)
    }

    pub(crate) fn guard_mut(&mut self, machine: usize, id: u64) -> Option<&mut Guard> {
        self.machines[machine].guards.iter_mut().find(|guard| guard.id == id)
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
            let success = machine.is_connected() && machine.reaches[backend] && self.backends[backend];
            let (backend, address) = (backend_id(backend), Some(backend_address(backend)));
            self.send_input(index, incarnation, Input::HealthChecked { backend, address, success });
        }
        if let (true, Some(interval)) = (repeat, self.common.check_interval) {
            let event = Event::HealthCheck { machine: index, incarnation, backend, repeat };
            self.schedule_in(interval, event);
        }
    }

    fn receive_arp(&mut self, to: usize, from: usize, vip: usize, packet: Arp) {
        if let Some(client) = to.checked_sub(self.machines.len()) {
            let client = &mut self.clients[client][vip];
            match packet {
                Arp::Request => {}
                Arp::Reply => client.receive_reply(from, self.now),
                Arp::Announcement => client.receive_announcement(from, self.now),
            }
            return;
        }
        if !self.machines[to].is_connected() {
            return;
        }
        if packet == Arp::Request {
            if self.machines[to].answers(vip) {
                self.send_arp(to, from, vip, Arp::Reply);
            }
            // Clients don't probe: they give their own address.
            if from < self.machines.len() {
                let local = self.local(to);
                let guards = self.machines[to].guards.iter_mut();
                guards.for_each(|guard| guard.receive_probe(vip, mac(from), local));
            }
            return;
        }
        for guard in 0..self.machines[to].guards.len() {
            self.machines[to].guards[guard].receive_arp(vip, mac(from));
            let id = self.machines[to].guards[guard].id;
            self.run_guard(to, id);
        }
    }

    fn send_client_requests(&mut self, client: usize) {
        let from = self.machines.len() + client;
        for vip in 0..self.common.vips {
            match self.clients[client][vip].next_request(self.now) {
                None => {}
                Some(Request::Unicast(to)) => self.send_arp(from, to, vip, Arp::Request),
                Some(Request::Broadcast) => {
                    (0..self.machines.len()).for_each(|to| self.send_arp(from, to, vip, Arp::Request));
                }
            }
        }
    }

    pub(crate) fn send_arp(&mut self, from: usize, to: usize, vip: usize, packet: Arp) {
        for delay in self.network.transport(from, to, &mut self.random).into_iter().flatten() {
            self.schedule_in(delay, Event::Arp { to, from, vip, packet });
        }
    }

    /// Sends a datagram from one machine to another.
    pub(crate) fn send(
        &mut self,
        from: usize,
        to: usize,
        incarnation: u64,
        counter: u64,
        payload: &Rc<Payload>,
    ) {
        let is_blocked = self.network.drops_messages || !self.machines[from].is_connected();
        if from == to || to >= self.machines.len() || is_blocked {
            return;
        }
        let datagram = Datagram { from, to, incarnation, counter, payload: Rc::clone(payload) };
        for delay in self.network.transport(from, to, &mut self.random).into_iter().flatten() {
            self.schedule_in(delay, Event::Datagram { to, datagram: datagram.clone() });
        }
        // The simulation has no replay protection for the other kinds; that of `wire::seal` has its own tests.
        if let Payload::Message(_) = **payload
            && let Some((delay, to)) = self.attacker.copies(self.machines.len())
        {
            self.schedule_in(delay, Event::Datagram { to, datagram });
        }
    }

    pub(crate) fn schedule_lease_check(&mut self, machine: usize, at: Time) {
        if self.machines[machine].lease_check_at.is_none_or(|known| known <= self.now || at < known) {
            self.machines[machine].lease_check_at = Some(at);
            self.schedule_at(at, Event::CheckLeases(machine));
        }
    }

    fn check_leases(&mut self, machine: usize) {
        let local = self.local(machine);
        if self.machines[machine].paused.is_some() {
            return;
        }
        if let Some(until) = self.machines[machine].kernel.remove_expired(local, self.now) {
            let at = self.machines[machine].clock.global(until);
            self.schedule_lease_check(machine, at);
        } else {
            self.trace.note(self.now, || format!("n{} kernel: no address is leased", machine + 1));
        }
    }

    pub(crate) fn schedule_fence_check(&mut self, machine: usize, local: Time) {
        let at = self.machines[machine].clock.global(local).max(self.now);
        let check_at = &mut self.machines[machine].kernel.fence_check_at;
        if check_at.is_none_or(|known| known < self.now || at < known) {
            *check_at = Some(at);
            self.schedule_at(at, Event::CheckFences(machine));
        }
    }

    fn check_fences(&mut self, machine: usize) {
        let local = self.local(machine);
        if self.machines[machine].paused.is_some() {
            return;
        }
        if let Some(until) = self.machines[machine].kernel.close_expired_fences(local, self.now) {
            self.machines[machine].kernel.fence_check_at = None;
            self.schedule_fence_check(machine, until);
        } else {
            self.trace.note(self.now, || format!("n{} kernel: no fence is open", machine + 1));
        }
    }
}
