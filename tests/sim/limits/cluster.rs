//! Real cores with ideal guards, on a network that delays and reorders messages but loses none. Each
//! daemon has a proxy with one backend.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Write;
use std::time::Duration;

use chinthe_core::guard::VipOrder;
use chinthe_core::limits::{self, OldDaemonLoads};
use chinthe_core::{
    AdminState, BackendLoad, BackendLoads, BackendShares, Core, EndpointId, Incarnation, Input,
    LinkState, Message, Output, Override, OverrideStamp, OverrideTarget, OverrideValue, Settings,
    Time, VipInstance, VipState, ideal_guard_reply,
};

use super::oracle::{Census, Oracle};
use super::{HANG_TIMEOUT, Layout, Setup, Stream, milliseconds};
use crate::machine::{
    self, Clock, Common, Machine, SERVICE_ID, address, backend_address, backend_id, incarnation,
    mac, member, node_name, vip_name,
};
use crate::random::Random;

/// Clients come and go at multiples of this time.
const STEP: Duration = milliseconds(5);
/// The default `timeout.queue`.
const QUEUE_TIMEOUT: Duration = milliseconds(5000);
/// Connections that are opened this shortly before a move may exceed the limit.
const EXCUSED_TIME: Duration = milliseconds(200);
const OLD_REPORT_INTERVAL: Duration = milliseconds(100);
/// The time in which all nodes get a new file or a command.
const ROLLOUT_TIME: Duration = milliseconds(300);
pub(super) const DIRECT_CLIENTS: usize = 3;

#[derive(Debug, Clone, Copy)]
pub(super) enum Event {
    MoveTo(usize),
    Drain(usize),
    PowerOff(usize),
    Stop(usize),
    Upgrade(usize),
    /// All nodes get a file with this limit, one after the other.
    Reload(usize),
    /// Some clients connect to the node's own address.
    DirectClients(usize),
    /// All nodes start that don't run, and all drains end.
    Repair,
}

enum Delivery {
    Input(Box<Input>),
    File,
    /// The handshake with a new daemon is complete, and the node advertises at once.
    Handshake,
}

struct Connection {
    opened_at: Time,
    ends_at: Time,
    is_excused: bool,
}

#[derive(Default)]
struct Proxy {
    shares: BackendShares,
    open: Vec<Connection>,
    /// When each client has arrived, and for how long it will keep its connection.
    waiting: VecDeque<(Time, Duration)>,
}

fn endpoint() -> EndpointId {
    EndpointId::new(backend_address(0), backend_id(0))
}

impl Proxy {
    fn loads(&self) -> BackendLoads {
        let load = BackendLoad {
            open: self.open.len() as u32,
            waiting: self.waiting.len() as u32,
        };
        [(endpoint(), load)].into()
    }

    /// Returns the number of new connections.
    fn admit(&mut self, now: Time) -> usize {
        let places = self.shares.get(&endpoint()).map_or(0, |share| share.places);
        let free = (places as usize).saturating_sub(self.open.len());
        let count = free.min(self.waiting.len());
        for (_, duration) in self.waiting.drain(..count) {
            self.open.push(Connection {
                opened_at: now,
                ends_at: now + duration,
                is_excused: false,
            });
        }
        count
    }

    /// Returns whether a client has left.
    fn remove_finished(&mut self, now: Time) -> bool {
        let before = self.open.len() + self.waiting.len();
        self.open.retain(|connection| now < connection.ends_at);
        self.waiting.retain(|(at, _)| now < *at + QUEUE_TIMEOUT);
        self.open.len() + self.waiting.len() < before
    }
}

struct OldDaemon {
    proxy: Proxy,
    /// What the running daemon knows about it.
    loads: OldDaemonLoads,
    reports_at: Time,
}

struct Node {
    core: Core,
    incarnation: Incarnation,
    wakes_at: Time,
    proxy: Proxy,
    old: Vec<OldDaemon>,
    is_stopping: bool,
}

impl Node {
    fn proxies(&mut self) -> impl Iterator<Item = &mut Proxy> {
        let old = self.old.iter_mut().map(|old| &mut old.proxy);
        old.chain([&mut self.proxy])
    }

    fn count_clients(&mut self) -> usize {
        let clients = |proxy: &mut Proxy| proxy.open.len() + proxy.waiting.len();
        self.proxies().map(clients).sum()
    }

    /// Passes the core's shares to all proxies, and returns the node's loads.
    fn divide_shares(&mut self) -> BackendLoads {
        let shares = self.core.backend_shares();
        let before: Vec<_> = self.old.iter().map(|old| old.loads.clone()).collect();
        let mut old: Vec<_> = self.old.iter_mut().map(|old| &mut old.loads).collect();
        self.proxy.shares = limits::shares_of_running_daemon(shares, &old);
        let loads = limits::allot_shares_to_old_daemons(shares, self.proxy.loads(), &mut old);
        for (old, before) in self.old.iter_mut().zip(before) {
            if old.loads != before {
                old.proxy.shares = limits::shares_of_old_daemon(&old.loads);
            }
        }
        loads
    }

    fn read_old_daemons(&mut self, now: Time) {
        let mut has_report = false;
        self.old.retain_mut(|old| {
            if now < old.reports_at {
                return true;
            }
            has_report = true;
            old.reports_at = now + OLD_REPORT_INTERVAL;
            let loads = old.proxy.loads();
            limits::shrink_shares_to_demand(&mut old.proxy.shares, &loads);
            old.loads = limits::build_old_daemon_report(&old.proxy.shares, &loads);
            old.proxy.open.len() + old.proxy.waiting.len() > 0
        });
        if has_report {
            self.divide_shares();
        }
    }
}

pub(super) struct Cluster {
    setup: Setup,
    random: Random,
    now: Time,
    /// The limit in the newest file.
    limit: usize,
    nodes: Vec<Option<Node>>,
    /// By their times and numbers.
    deliveries: BTreeMap<(Time, u64), (usize, Delivery)>,
    last_number: u64,
    /// All commands so far. A starting daemon receives them.
    overrides: Vec<Input>,
    drained: Vec<usize>,
    timeline: Vec<(Time, String)>,
    pub(super) stream: Option<Stream>,
    /// How many connections each node has opened.
    pub(super) admitted: Vec<usize>,
    pub(super) oracle: Oracle,
}

impl Cluster {
    /// A cluster whose nodes have all started, and have elected their holders.
    pub(super) fn start(setup: Setup, seed: u64) -> Self {
        let mut cluster = Self {
            setup,
            random: Random::new(seed),
            now: Time::ZERO + milliseconds(10_000),
            limit: setup.limit,
            nodes: (0..setup.nodes).map(|_| None).collect(),
            deliveries: BTreeMap::new(),
            last_number: 0,
            overrides: Vec::new(),
            drained: Vec::new(),
            timeline: Vec::new(),
            stream: None,
            admitted: vec![0; setup.nodes],
            oracle: Oracle::new(setup),
        };
        cluster.apply(Event::Repair);
        cluster.run_for(milliseconds(4000));
        assert!(!cluster.serving().is_empty(), "no node serves: {setup:?}");
        cluster
    }

    /// The first broken promise, with the events before it.
    pub(super) fn finding(&self) -> Option<String> {
        let (found_at, finding) = self.oracle.finding.as_ref()?;
        let mut text = format!("at {found_at:?} {finding}\n  {:?}\n", self.setup);
        let end = self.timeline.partition_point(|(at, _)| at <= found_at);
        for (at, line) in &self.timeline[end.saturating_sub(6)..end] {
            writeln!(text, "  {at:?} {line}").expect("a string takes any text");
        }
        Some(text)
    }

    pub(super) fn run_for(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.run_cores_to(self.now + STEP);
            self.run_proxies();
        }
    }

    fn note(&mut self, text: String) {
        self.timeline.push((self.now, text));
    }

    fn running(&self) -> impl Iterator<Item = (usize, &Node)> {
        let nodes = self.nodes.iter().enumerate();
        nodes.filter_map(|(index, node)| Some((index, node.as_ref()?)))
    }

    /// The nodes to which the network delivers new clients.
    fn serving(&self) -> Vec<usize> {
        let serves = |node: &Node| match self.setup.layout {
            Layout::WithoutVip => !node.is_stopping,
            _ => node.core.vips().iter().any(VipInstance::gets_clients),
        };
        let serving = self.running().filter(|(_, node)| serves(node));
        serving.map(|(index, _)| index).collect()
    }

    /// The holder of the first VIP.
    pub(super) fn holder(&self) -> Option<usize> {
        let holds = |vip: &VipInstance| vip.state() == VipState::Active;
        let mut nodes = self.running();
        let (index, _) = nodes.find(|(_, node)| node.core.vips().first().is_some_and(holds))?;
        Some(index)
    }

    fn only_holder(&self) -> Option<usize> {
        self.holder()
            .filter(|_| self.setup.layout == Layout::OneHolder)
    }
}

/// Clients and proxies.
impl Cluster {
    /// Spreads `count` clients over the serving nodes, or gives them all to one.
    pub(super) fn add_burst(&mut self, count: usize, duration: Duration) {
        self.note(format!("{count} clients for {duration:?}"));
        let mut serving = self.serving();
        if serving.len() > 1 && self.random.per_mille(300) {
            serving = vec![self.random.pick(&serving)];
        }
        for _ in 0..count {
            self.add_client(&serving, duration);
        }
    }

    fn add_client(&mut self, nodes: &[usize], duration: Duration) {
        let duration = self.random.between(duration / 2, duration * 3 / 2);
        if let Some(index) = nodes.get(self.random.below(nodes.len()))
            && let Some(node) = &mut self.nodes[*index]
        {
            node.proxy.waiting.push_back((self.now, duration));
            self.oracle.record_change(self.now);
        }
    }

    /// Each open or waiting client leaves with this probability, per mille.
    pub(super) fn close_connections(&mut self, chance: u32) {
        self.note(format!("{chance} of 1000 clients leave"));
        for proxy in self.nodes.iter_mut().flatten().flat_map(Node::proxies) {
            for connection in &mut proxy.open {
                if self.random.per_mille(chance) {
                    connection.ends_at = self.now;
                }
            }
            proxy.waiting.retain(|_| !self.random.per_mille(chance));
        }
        self.oracle.record_change(self.now);
    }

    fn run_proxies(&mut self) {
        let now = self.now;
        if let Some(Stream { percent, duration }) = self.stream {
            let serving = self.serving();
            let per_mille = self.limit * percent * 10 * STEP.as_millis() as usize
                / duration.as_millis() as usize;
            // Many draws with a small chance each, so that the arrivals vary as independent ones do.
            let draws = per_mille / 100 + 1;
            for _ in 0..draws {
                if self.random.per_mille((per_mille / draws) as u32) {
                    self.add_client(&serving, duration);
                }
            }
        }
        let holder = self.only_holder();
        let mut has_admitted = false;
        for (index, node) in self.nodes.iter_mut().enumerate() {
            let Some(node) = node else { continue };
            let running = node.old.len();
            for (position, proxy) in node.proxies().enumerate() {
                if proxy.remove_finished(now) {
                    self.oracle.record_change(now);
                    if holder != Some(index) || position != running {
                        self.oracle.record_change_elsewhere(now);
                    }
                }
            }
            node.read_old_daemons(now);
            let admitted: usize = node.proxies().map(|proxy| proxy.admit(now)).sum();
            self.admitted[index] += admitted;
            has_admitted |= admitted > 0;
        }
        let mut census = Census::default();
        for proxy in self.nodes.iter_mut().flatten().flat_map(Node::proxies) {
            census.open += proxy.open.len();
            census.excused += proxy.open.iter().filter(|one| one.is_excused).count();
            census.waiting += proxy.waiting.len();
        }
        if let Some(holder) = holder.and_then(|index| self.nodes[index].as_ref()) {
            census.waiting_at_holder = holder.proxy.waiting.len();
        }
        if has_admitted {
            self.oracle.check_admission(census, now);
        }
        self.oracle.check_room(census, now);
    }
}

/// Cores and messages.
impl Cluster {
    fn run_cores_to(&mut self, end: Time) {
        loop {
            let wake_ups = self.running().map(|(index, node)| (node.wakes_at, index));
            let (wakes_at, sleeper) = wake_ups.min().unwrap_or((end, 0));
            let first = self.deliveries.first_entry();
            if let Some(first) = first.filter(|first| first.key().0 <= wakes_at.min(end)) {
                let ((at, _), (index, delivery)) = first.remove_entry();
                self.now = at;
                self.deliver(index, delivery);
            } else if wakes_at < end {
                self.now = wakes_at;
                self.decide(sleeper);
            } else {
                self.now = end;
                return;
            }
        }
    }

    fn schedule(&mut self, longest: Duration, index: usize, delivery: Delivery) {
        self.last_number += 1;
        let at = self.now + self.random.up_to(longest);
        self.deliveries
            .insert((at, self.last_number), (index, delivery));
    }

    fn deliver(&mut self, index: usize, delivery: Delivery) {
        match delivery {
            Delivery::Input(input) => self.input(index, *input),
            Delivery::Handshake => {
                if let Some(node) = &mut self.nodes[index] {
                    let advertisement = node.core.build_extra_advertisement(self.now);
                    self.carry_out(index, Output::Advertise(advertisement));
                }
            }
            Delivery::File => {
                let settings = self.settings(index);
                if let Some(node) = &mut self.nodes[index] {
                    node.core.reload(settings, self.now);
                    node.wakes_at = self.now;
                }
            }
        }
    }

    fn input(&mut self, index: usize, input: Input) {
        if let Some(node) = &mut self.nodes[index] {
            node.core.record(input, self.now);
            node.wakes_at = self.now;
        }
    }

    fn node(&mut self, index: usize) -> &mut Node {
        self.nodes[index].as_mut().expect("the node runs")
    }

    fn decide(&mut self, index: usize) {
        let now = self.now;
        for _ in 0..20 {
            self.node(index).core.decide(now);
            self.carry_out_outputs(index);
            let node = self.node(index);
            node.wakes_at = node.core.next_deadline(now);
            if node.wakes_at > now {
                let drains = node
                    .core
                    .vips()
                    .iter()
                    .any(VipInstance::has_addresses_hidden_from_arp);
                if node.is_stopping && node.core.is_stopped() && !drains {
                    if node.count_clients() > 0 {
                        self.oracle.record_death(false, now);
                    }
                    self.oracle.record_change(now + self.setup.delay);
                    self.nodes[index] = None;
                }
                return;
            }
        }
        panic!("node {index} is in a busy loop: {:?}", self.setup);
    }

    fn carry_out_outputs(&mut self, index: usize) {
        while let Some(output) = self.node(index).core.poll_output() {
            self.carry_out(index, output);
        }
    }

    fn carry_out(&mut self, index: usize, output: Output) {
        let now = self.now;
        if let Output::Order(vip, VipOrder::Probe(..)) = output {
            let holds = |node: &Node| {
                node.core
                    .vip(vip)
                    .is_some_and(|vip| vip.hold_expires_at().is_some())
            };
            let holder = self
                .running()
                .find(|(other, node)| *other != index && holds(node));
            if let Some(mac) = holder.map(|(other, _)| mac(other)) {
                self.input(
                    index,
                    Input::AddressAnswered {
                        vip,
                        mac,
                        by_ip: true,
                    },
                );
            }
        }
        if let Some(answer) = ideal_guard_reply(&output) {
            self.input(index, answer);
        }
        match output {
            Output::Advertise(advertisement) => {
                self.node(index).core.confirm_beacon_may_be_sent(now);
                if !advertisement.extension.backend_loads.is_empty() {
                    self.oracle.check_report(index, now);
                }
                for to in (0..self.setup.nodes).filter(|to| *to != index) {
                    self.send(index, to, Message::Advertisement(advertisement.clone()));
                }
            }
            Output::Send { to, message } => self.send(index, to.0 as usize, message),
            Output::BackendSharesChanged => drop(self.node(index).divide_shares()),
            Output::CountBackendLoads => {
                let loads = self.node(index).divide_shares();
                self.input(index, Input::BackendLoads(loads));
            }
            Output::CountConnections { vip, .. } => {
                let connections = self.node(index).count_clients() as u64;
                self.input(index, Input::ConnectionsCounted { vip, connections });
            }
            Output::CheckBackend { .. } => self.input(index, passed_check()),
            Output::Transition(transition) if transition.to == VipState::Active => {
                self.note(format!("node {index} acquires a VIP"));
                self.oracle.record_change(now + self.setup.delay);
                let proxies = self.nodes.iter_mut().flatten().flat_map(Node::proxies);
                for connection in proxies.flat_map(|proxy| &mut proxy.open) {
                    connection.is_excused |= now.since(connection.opened_at) <= EXCUSED_TIME;
                }
            }
            Output::Transition(transition) if transition.from == VipState::Active => {
                self.note(format!("node {index} releases a VIP"));
                self.oracle.record_planned_move(now);
            }
            // The shares of `active = "all"` decide which nodes get clients.
            Output::SharesChanged { .. } => self.oracle.record_change(now),
            _ => {}
        }
    }

    fn send(&mut self, from: usize, to: usize, message: Message) {
        let input = Input::Received {
            from: member(from),
            address: address(from),
            incarnation: self.node(from).incarnation,
            message,
            age: Duration::ZERO,
        };
        self.schedule(self.setup.delay, to, Delivery::Input(input.into()));
    }
}

fn passed_check() -> Input {
    Input::HealthChecked {
        backend: backend_id(0),
        address: Some(backend_address(0)),
        failure: None,
        age: Duration::ZERO,
        is_extra: false,
    }
}

/// Events.
impl Cluster {
    pub(super) fn apply(&mut self, event: Event) {
        self.note(format!("{event:?}"));
        let now = self.now;
        self.oracle.record_change(now);
        match event {
            Event::MoveTo(index) => {
                let target = OverrideTarget::Vip { vip: vip_name(0) };
                self.command(target, OverrideValue::Holder(Some(member(index))));
            }
            Event::Drain(index) => {
                self.drained.push(index);
                self.set_state(index, AdminState::Drain);
            }
            Event::PowerOff(index) => {
                let was_only_holder = self.only_holder() == Some(index);
                self.oracle.record_death(was_only_holder, now);
                self.nodes[index] = None;
            }
            Event::Stop(index) => {
                self.input(index, Input::Shutdown);
                if let Some(node) = &mut self.nodes[index] {
                    node.is_stopping = true;
                }
            }
            Event::Upgrade(index) => self.upgrade(index),
            Event::Reload(limit) => {
                self.limit = limit;
                self.oracle.record_reload(limit, now + ROLLOUT_TIME);
                for index in 0..self.setup.nodes {
                    self.schedule(ROLLOUT_TIME, index, Delivery::File);
                }
            }
            Event::DirectClients(index) => {
                for _ in 0..DIRECT_CLIENTS {
                    self.add_client(&[index], milliseconds(2000));
                }
            }
            Event::Repair => {
                for index in std::mem::take(&mut self.drained) {
                    self.set_state(index, AdminState::Ready);
                }
                for index in 0..self.setup.nodes {
                    if self.nodes[index].is_none() {
                        self.start_node(index);
                    }
                }
            }
        }
    }

    fn set_state(&mut self, index: usize, state: AdminState) {
        let node = node_name(index);
        self.command(OverrideTarget::Node { node }, OverrideValue::State(state));
    }

    fn command(&mut self, target: OverrideTarget, value: OverrideValue) {
        self.last_number += 1;
        let entry = Override {
            value,
            stamp: OverrideStamp {
                milliseconds: self.last_number,
                writer: member(0),
            },
            expires_unix_ms: None,
            expires_at: None,
        };
        let input = Input::Override { target, entry };
        for index in 0..self.setup.nodes {
            self.schedule(ROLLOUT_TIME, index, Delivery::Input(input.clone().into()));
        }
        self.overrides.push(input);
    }

    fn settings(&self, index: usize) -> Settings {
        let Setup {
            layout,
            advertisement_interval,
            ..
        } = self.setup;
        let common = Common {
            vips: match layout {
                Layout::WithoutVip => 0,
                Layout::OneHolder | Layout::AllActive => 1,
                Layout::TwoHolders => 2,
            },
            is_all_active: layout == Layout::AllActive,
            backends: 1,
            crowd: 6,
            hang_timeout: HANG_TIMEOUT,
            ..Common::plain(advertisement_interval)
        };
        let machine = |_| {
            Machine::new(
                &machine::Node::plain(100),
                &common,
                Clock::new(Duration::ZERO, 0),
            )
        };
        let machines: Vec<_> = (0..self.setup.nodes).map(machine).collect();
        let mut settings = machine::settings(index, &machines, &common);
        settings.sync_timeout = milliseconds(2000);
        settings.services[0].backends[0].max_connections = Some(self.limit);
        for (preferred, vip) in settings.vips.iter_mut().enumerate() {
            vip.base_priority += u8::from(index == preferred);
            vip.highest_priority += 1;
            vip.checks_spreading = false;
        }
        settings
    }

    /// A core that has the inputs which a daemon finds on its own machine.
    fn new_core(&self, index: usize) -> Core {
        let mut core = Core::new(self.settings(index), self.now);
        let listening = Input::Listening {
            service: SERVICE_ID,
            listening: true,
        };
        core.record(listening, self.now);
        core
    }

    fn report_network(&mut self, index: usize) {
        let vips: Vec<_> = self
            .node(index)
            .core
            .vips()
            .iter()
            .map(VipInstance::id)
            .collect();
        for vip in vips {
            let (state, mac) = (LinkState::Up, mac(index));
            self.input(index, Input::Link { vip, state, mac });
            self.input(index, Input::Gateway { vip, answers: None });
            let address = Some(backend_address(0).ip());
            self.input(index, Input::Neighbour { vip, address });
        }
        self.input(index, passed_check());
    }

    fn start_node(&mut self, index: usize) {
        self.nodes[index] = Some(Node {
            core: self.new_core(index),
            incarnation: incarnation(self.now.as_nanos()),
            wakes_at: self.now,
            proxy: Proxy::default(),
            old: Vec::new(),
            is_stopping: false,
        });
        self.report_network(index);
        for input in self.overrides.clone() {
            self.input(index, input);
        }
        for other in (0..self.setup.nodes).filter(|other| *other != index) {
            self.schedule(self.setup.delay, other, Delivery::Handshake);
        }
        // Gossip needs three messages for an exchange.
        let synced_at = self.now + self.setup.delay * 3;
        self.last_number += 1;
        let synced = (index, Delivery::Input(Input::Synced.into()));
        self.deliveries
            .insert((synced_at, self.last_number), synced);
        self.oracle.record_change(synced_at);
    }

    fn upgrade(&mut self, index: usize) {
        let now = self.now;
        let can_upgrade =
            |node: &Node| !node.is_stopping && node.core.can_save_state_for_upgrade(now);
        if !self.nodes[index].as_ref().is_some_and(can_upgrade) {
            return;
        }
        let state = self.node(index).core.save(now);
        self.carry_out_outputs(index);
        let mut inputs = Vec::new();
        for (from, member) in self.node(index).core.members().iter() {
            let input = Input::Received {
                from,
                address: member.address(),
                incarnation: member.incarnation(),
                message: Message::Advertisement(member.advertisement().clone()),
                age: Duration::ZERO,
            };
            inputs.push((input, member.last_seen_at()));
        }
        inputs.extend(self.overrides.iter().map(|input| (input.clone(), now)));
        let mut core = self.new_core(index);
        core.restore(&state, inputs, now);
        let node = self.node(index);
        node.core = core;
        node.old.push(OldDaemon {
            proxy: std::mem::take(&mut node.proxy),
            loads: OldDaemonLoads::new(),
            reports_at: now,
        });
        node.read_old_daemons(now);
        self.report_network(index);
    }
}
