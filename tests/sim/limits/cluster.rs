//! Real cores with ideal guards, on a network that delays and reorders messages, and loses them only
//! in a cut. Each node has a proxy for one server.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::time::Duration;

use chinthe_core::guard::VipOrder;
use chinthe_core::{
    AdminState, BackendId, CheckFailure, Core, HealthInput, Incarnation, Input, LinkState, Message,
    NodeInput, Output, Override, OverrideStamp, OverrideTarget, OverrideValue, PeerInput, Settings,
    Time, VipInput, VipInstance, VipState, ideal_guard_reply,
};

use super::oracle::{Census, Oracle};
use super::proxy::{Client, Proxy, Stage};
use super::queue::Visits;
use super::{HANG_TIMEOUT, Layout, Setup, Stream, milliseconds};
use crate::world::machine::{
    self, Clock, Common, Machine, SERVICE_ID, address, backend_address, backend_id, incarnation,
    mac, member, node_name, vip_name,
};
use crate::world::random::Random;

/// Clients come and go at multiples of this time.
const STEP: Duration = milliseconds(5);
/// The default interval and timeout of a health check.
const CHECK_TIME: Duration = milliseconds(2000);
/// A connect that has lasted this long is overdue.
const OVERDUE_TIME: Duration = milliseconds(200);
/// The connections of a pool outlast each test.
pub(super) const POOL_TIME: Duration = milliseconds(3_600_000);
/// Connections that are opened this shortly before a move may exceed the limit.
const EXCUSED_TIME: Duration = milliseconds(200);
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
    /// All nodes get a file in which the backend has a new name.
    Rename,
    /// All nodes get a file without the backend.
    Remove,
    /// The server answers the health checks with an error, and keeps its connections.
    Illness,
    /// Nothing happens if there is a cut already.
    Cut(usize, Cut),
    /// All nodes start that don't run, the backend returns, and all drains and faults end.
    Repair,
}

/// What a node doesn't reach.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Cut {
    Server,
    Clients,
    Everything,
}

enum Delivery {
    Input(Box<Input>),
    File,
    /// The health check that began at this time gets no reply.
    CheckTimeout {
        began_at: Time,
        is_extra: bool,
    },
    /// The handshake with a new daemon is complete, and the node advertises at once.
    Handshake,
}

struct Node {
    core: Core,
    incarnation: Incarnation,
    wakes_at: Time,
    proxy: Proxy,
    is_stopping: bool,
    checks_at: Time,
    is_checking: bool,
}

impl Node {
    fn backend(&self) -> Option<BackendId> {
        Some(self.core.services()[0].backends().first()?.id())
    }

    fn update_proxy(&mut self) {
        self.proxy.shares = self.core.backend_shares().clone();
        let pool = self.core.services().pool(SERVICE_ID).unwrap_or_default();
        let mut targets = pool.targets.iter().chain(&pool.fallback);
        let target = targets.find(|target| !target.is_unchecked);
        self.proxy.target = target.map(chinthe_core::PoolTarget::endpoint);
    }
}

pub(super) struct Cluster {
    setup: Setup,
    random: Random,
    now: Time,
    /// The limit in the newest file.
    limit: usize,
    /// The number in the backend's name, and whether the newest file has the backend.
    backend: (usize, bool),
    is_server_ill: bool,
    cut: Option<(usize, Cut)>,
    /// The node whose connections may not count, because of a cut, and until when.
    excused: Option<(usize, Time)>,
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
    pub(super) visits: Visits,
}

impl Cluster {
    /// A cluster whose nodes have all started, and have elected their holders.
    pub(super) fn start(setup: Setup, seed: u64) -> Self {
        let mut cluster = Self {
            setup,
            random: Random::new(seed),
            now: Time::ZERO + milliseconds(10_000),
            limit: setup.limit,
            backend: (0, true),
            is_server_ill: false,
            cut: None,
            excused: None,
            visits: Visits::default(),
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
        for (at, line) in &self.timeline[end.saturating_sub(12)..end] {
            writeln!(text, "  {at:?} {line}").expect("a string takes any text");
        }
        Some(text)
    }

    pub(super) fn run_for(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.run_cores_to(self.now + STEP);
            self.run_checks();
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
    pub(super) fn serving(&self) -> Vec<usize> {
        let serves = |node: &Node| match self.setup.layout {
            Layout::WithoutVip => !node.is_stopping,
            _ => node.core.vips().iter().any(VipInstance::gets_clients),
        };
        let serving = self.running().filter(|(_, node)| serves(node));
        let serving = serving.map(|(index, _)| index);
        serving
            .filter(|index| self.reaches(*index, Cut::Clients))
            .collect()
    }

    fn reaches(&self, index: usize, what: Cut) -> bool {
        self.cut != Some((index, what)) && self.cut != Some((index, Cut::Everything))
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
            let vip = node.core.vips().iter().find(|vip| vip.gets_clients());
            node.proxy.waiting.push_back(Client {
                number: self.visits.record_arrival(self.now, duration),
                arrived_at: self.now,
                duration,
                vip: vip.map(VipInstance::id),
            });
            self.oracle.record_change(self.now);
        }
    }

    /// Gives one of the serving nodes `count` clients that stay.
    pub(super) fn add_pool(&mut self, count: usize) {
        self.note(format!("a pool of {count}"));
        let serving = self.serving();
        let node = serving.get(self.random.below(serving.len())).copied();
        for _ in 0..count {
            self.add_client(node.as_slice(), POOL_TIME);
        }
    }

    /// Lets the clients of a node give up that they don't reach. Pools connect again.
    fn lose_clients(&mut self, index: usize) {
        let Some(node) = &mut self.nodes[index] else {
            return;
        };
        let lost = node.proxy.lose_clients(self.now);
        let pooled = lost.iter().filter(|one| one.duration >= POOL_TIME / 2);
        let count = pooled.count();
        if count > 0 {
            self.add_pool(count);
        }
    }

    /// Each open or waiting client leaves with this probability, per mille.
    pub(super) fn close_connections(&mut self, chance: u32) {
        self.note(format!("{chance} of 1000 clients leave"));
        for Node { proxy, .. } in self.nodes.iter_mut().flatten() {
            for connection in &mut proxy.open {
                if self.random.per_mille(chance) && connection.stage == Stage::Live {
                    connection.ends_at = self.now;
                }
            }
            proxy.waiting.retain(|_| !self.random.per_mille(chance));
        }
        self.oracle.record_change(self.now);
    }

    fn run_proxies(&mut self) {
        let now = self.now;
        if let Some(Stream {
            percent,
            duration,
            places,
        }) = self.stream
        {
            let serving = self.serving();
            let per_mille = places.unwrap_or(self.limit) * percent * 10 * STEP.as_millis() as usize
                / duration.as_millis() as usize;
            // Many draws with a small chance each, so that the arrivals vary as independent ones do.
            let draws = per_mille / 100 + 1;
            for _ in 0..draws {
                if self.random.per_mille((per_mille / draws) as u32) {
                    self.add_client(&serving, duration);
                }
            }
        }
        if let Some((index, Cut::Clients | Cut::Everything)) = self.cut
            && !self.serving().is_empty()
        {
            self.lose_clients(index);
        }
        let holder = self.only_holder();
        let mut has_admitted = false;
        for index in 0..self.setup.nodes {
            has_admitted |= self.run_proxy(index, holder == Some(index));
        }
        if let Some((index, cut)) = self.cut {
            // A health check may be under way at the repair, and the next one follows later.
            let noticed_at = now + CHECK_TIME * 2 + milliseconds(500);
            self.excused = (cut != Cut::Clients).then_some((index, noticed_at));
            self.oracle.record_fault(noticed_at + CHECK_TIME);
        }
        let mut census = Census::default();
        for (index, Node { proxy, .. }) in self.running() {
            let is_excused = self
                .excused
                .is_some_and(|(node, until)| node == index && now < until);
            for connection in proxy.open.iter().filter(|one| one.stage == Stage::Live) {
                census.open += 1;
                census.excused += usize::from(is_excused || connection.is_excused);
            }
            census.dead += proxy
                .open
                .iter()
                .filter(|one| one.stage == Stage::Dead)
                .count();
            census.waiting += proxy.waiting.len();
        }
        if self.running().any(|(_, node)| node.proxy.target.is_none()) {
            self.oracle.record_fault(now + milliseconds(400));
        }
        if let Some(holder) = holder.and_then(|index| self.nodes[index].as_ref()) {
            census.waiting_at_holder = holder.proxy.waiting.len();
        }
        if has_admitted {
            self.oracle.check_admission(census, now);
        }
        self.oracle.check_room(census, now);
        if self
            .oracle
            .finding
            .as_ref()
            .is_some_and(|(at, _)| *at == now)
        {
            let describe = |(index, Node { proxy, .. }): (usize, &Node)| {
                let places: u32 = proxy.shares.values().map(|share| share.places).sum();
                format!(
                    "{index}: {}+{} of {places}",
                    proxy.open.len(),
                    proxy.waiting.len()
                )
            };
            let nodes: Vec<_> = self.running().map(describe).collect();
            self.note(format!("open+waiting: {}", nodes.join(", ")));
        }
    }

    /// Returns whether the server has got a new connection.
    fn run_proxy(&mut self, index: usize, is_only_holder: bool) -> bool {
        let now = self.now;
        let reaches_server = self.reaches(index, Cut::Server);
        let Some(Node { proxy, .. }) = &mut self.nodes[index] else {
            return false;
        };
        // The places of a former name reach the proxy like those of another node.
        let has_former_name = proxy
            .open
            .iter()
            .any(|one| Some(one.endpoint) != proxy.target);
        if proxy.remove_finished(reaches_server, now) {
            self.oracle.record_change(now);
            if !is_only_holder || has_former_name {
                self.oracle.record_change_elsewhere(now);
            }
        }
        let admitted = proxy.admit(reaches_server, now);
        let is_overdue = !reaches_server
            && proxy
                .open
                .iter()
                .any(|one| one.stage == Stage::Connecting && now == one.opened_at + OVERDUE_TIME);
        if let Some(target) = proxy.target.filter(|_| is_overdue) {
            let (backend, address) = (target.backend, target.address);
            let overdue = HealthInput::ConnectOverdue { backend, address };
            self.input(index, Input::Health(overdue));
        }
        if !reaches_server {
            return false;
        }
        self.admitted[index] += admitted.len();
        for client in &admitted {
            self.visits.record_service(client.number, now);
        }
        !admitted.is_empty()
    }
}

/// Health checks.
impl Cluster {
    fn run_checks(&mut self) {
        for index in 0..self.setup.nodes {
            if let Some(node) = &mut self.nodes[index]
                && self.now >= node.checks_at
                && !node.is_checking
            {
                node.checks_at = self.now + CHECK_TIME;
                self.check(index, false);
                self.publish_verdict(index);
            }
        }
    }

    fn check(&mut self, index: usize, is_extra: bool) {
        let began_at = self.now;
        if self.reaches(index, Cut::Server) {
            let failure = self.is_server_ill.then_some(CheckFailure::Status(503));
            self.report_check(index, failure, began_at, is_extra);
        } else if !std::mem::replace(&mut self.node(index).is_checking, true) {
            self.last_number += 1;
            let timeout = Delivery::CheckTimeout { began_at, is_extra };
            self.deliveries
                .insert((began_at + CHECK_TIME, self.last_number), (index, timeout));
        }
    }

    fn report_check(
        &mut self,
        index: usize,
        failure: Option<CheckFailure>,
        began_at: Time,
        is_extra: bool,
    ) {
        if let Some(backend) = self.node(index).backend() {
            let result = HealthInput::HealthChecked {
                backend,
                address: Some(backend_address(0)),
                failure,
                age: self.now.since(began_at),
                is_extra,
            };
            self.input(index, Input::Health(result));
        }
    }

    fn publish_verdict(&mut self, from: usize) {
        let backends = self.node(from).core.services()[0].backends().iter();
        let input = Input::Health(HealthInput::HealthViews {
            member: member(from),
            service: SERVICE_ID,
            verdicts: backends.map(chinthe_core::Backend::verdict).collect(),
        });
        for to in (0..self.setup.nodes).filter(|to| *to != from) {
            self.transmit(from, to, input.clone());
        }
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
                    // A daemon checks a new backend at once.
                    node.checks_at = self.now;
                }
            }
            Delivery::CheckTimeout { began_at, is_extra } => {
                if let Some(node) = &mut self.nodes[index]
                    && std::mem::take(&mut node.is_checking)
                {
                    self.report_check(index, Some(CheckFailure::Timeout), began_at, is_extra);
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
                    if node.proxy.count_clients() > 0 {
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
                    .vips()
                    .get(vip)
                    .is_some_and(|vip| vip.hold_expires_at().is_some())
            };
            let holder = self
                .running()
                .filter(|(other, _)| {
                    [index, *other]
                        .iter()
                        .all(|one| self.reaches(*one, Cut::Clients))
                })
                .find(|(other, node)| *other != index && holds(node));
            if let Some(mac) = holder.map(|(other, _)| mac(other)) {
                self.input(
                    index,
                    Input::Vip(vip, VipInput::AddressAnswered { mac, by_ip: true }),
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
            Output::BackendSharesChanged | Output::PoolsChanged => self.node(index).update_proxy(),
            Output::BackendChanged { .. } => self.publish_verdict(index),
            Output::ProbeConnections { except, .. } if self.reaches(index, Cut::Clients) => {
                self.node(index).proxy.probe(&except);
            }
            Output::CutConnections { vip, .. } => {
                let proxy = &mut self.node(index).proxy;
                proxy.open.retain(|one| one.client.vip != Some(vip));
                proxy.waiting.retain(|client| client.vip != Some(vip));
                self.oracle.record_change(now);
                self.oracle.record_change_elsewhere(now);
            }
            Output::CountBackendLoads => {
                let loads = self.node(index).proxy.loads(now);
                self.input(index, Input::BackendLoads(loads));
            }
            Output::CountConnections { vip, .. } => {
                let connections = self.node(index).proxy.count_clients() as u64;
                self.input(
                    index,
                    Input::Vip(vip, VipInput::ConnectionsCounted { connections }),
                );
            }
            Output::CheckBackend { .. } => self.check(index, true),
            Output::Transition(transition) if transition.to == VipState::Active => {
                self.note(format!("node {index} acquires a VIP"));
                self.oracle.record_change(now + self.setup.delay);
                let nodes = self.nodes.iter_mut().flatten();
                for connection in nodes.flat_map(|node| &mut node.proxy.open) {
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
        let input = Input::Peer(PeerInput::Received {
            from: member(from),
            address: address(from),
            incarnation: self.node(from).incarnation,
            message,
            age: Duration::ZERO,
        });
        self.transmit(from, to, input);
    }

    fn transmit(&mut self, from: usize, to: usize, input: Input) {
        if self.reaches(from, Cut::Everything) && self.reaches(to, Cut::Everything) {
            self.schedule(self.setup.delay, to, Delivery::Input(input.into()));
        }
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
                self.input(index, Input::Node(NodeInput::Shutdown));
                if let Some(node) = &mut self.nodes[index] {
                    node.is_stopping = true;
                }
            }
            Event::Upgrade(index) => self.upgrade(index),
            Event::Reload(limit) => {
                self.limit = limit;
                self.oracle.record_reload(limit, now + ROLLOUT_TIME);
                self.distribute_file();
            }
            Event::Rename => {
                self.backend.0 += 1;
                self.distribute_file();
            }
            Event::Remove => {
                self.backend.1 = false;
                self.distribute_file();
            }
            Event::Illness => self.is_server_ill = true,
            Event::Cut(index, cut) => {
                // The connections of two nodes are never excused at once.
                let is_repaired = self.excused.is_none_or(|(_, until)| now >= until);
                if self.cut.is_none() && is_repaired && self.nodes[index].is_some() {
                    self.cut = Some((index, cut));
                    self.report_links(index);
                }
            }
            Event::DirectClients(index) => {
                for _ in 0..DIRECT_CLIENTS {
                    self.add_client(&[index], milliseconds(2000));
                }
            }
            Event::Repair => {
                self.is_server_ill = false;
                if !std::mem::replace(&mut self.backend.1, true) {
                    self.distribute_file();
                }
                if let Some((index, _)) = self.cut.take() {
                    self.report_links(index);
                }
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

    fn distribute_file(&mut self) {
        for index in 0..self.setup.nodes {
            self.schedule(ROLLOUT_TIME, index, Delivery::File);
        }
    }

    fn set_state(&mut self, index: usize, state: AdminState) {
        let node = node_name(index);
        self.command(OverrideTarget::Node { node }, OverrideValue::State(state));
    }

    fn command(&mut self, target: OverrideTarget, value: OverrideValue) {
        self.last_number += 1;
        let entry = Override::new(
            value,
            OverrideStamp {
                milliseconds: self.last_number,
                writer: member(0),
            },
        );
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
            rise: 2,
            fall: 3,
            crowd: 6,
            hang_timeout: HANG_TIMEOUT,
            ..Common::plain(advertisement_interval)
        };
        let machine = |_| {
            Machine::new(
                &machine::Node {
                    service: Some(0),
                    ..machine::Node::plain(100)
                },
                &common,
                Clock::new(Duration::ZERO, 0),
            )
        };
        let machines: Vec<_> = (0..self.setup.nodes).map(machine).collect();
        let mut settings = machine::settings(index, &machines, &common);
        settings.sync_timeout = milliseconds(2000);
        let (name, is_present) = self.backend;
        let backends = &mut settings.services[0].backends;
        backends[0].max_connections = Some(self.limit);
        backends[0].id = backend_id(name);
        backends[0].name = machine::backend_name(name);
        backends.truncate(is_present.into());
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
        let listening = Input::Health(HealthInput::Listening {
            service: SERVICE_ID,
            listening: true,
        });
        core.record(listening, self.now);
        core
    }

    fn report_network(&mut self, index: usize) {
        self.report_links(index);
        self.check(index, false);
    }

    /// A cut from everything lies behind the switch, so the link stays up.
    fn report_links(&mut self, index: usize) {
        let Some(node) = &self.nodes[index] else {
            return;
        };
        let vips: Vec<_> = node.core.vips().iter().map(VipInstance::id).collect();
        let state = if self.cut == Some((index, Cut::Clients)) {
            LinkState::Down
        } else {
            LinkState::Up
        };
        for vip in vips {
            let mac = mac(index);
            self.input(index, Input::Vip(vip, VipInput::Link { state, mac }));
            self.input(index, Input::Vip(vip, VipInput::Gateway { answers: None }));
            let address = Some(backend_address(0).ip());
            self.input(index, Input::Vip(vip, VipInput::Neighbour { address }));
        }
    }

    fn start_node(&mut self, index: usize) {
        self.nodes[index] = Some(Node {
            core: self.new_core(index),
            incarnation: incarnation(self.now.as_nanos()),
            wakes_at: self.now,
            proxy: Proxy::default(),
            is_stopping: false,
            checks_at: self.now + self.random.up_to(CHECK_TIME),
            is_checking: false,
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
        let synced = (
            index,
            Delivery::Input(Input::Node(NodeInput::Synced).into()),
        );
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
            let input = Input::Peer(PeerInput::Received {
                from,
                address: member.address(),
                incarnation: member.incarnation(),
                message: Message::Advertisement(member.advertisement().clone()),
                age: Duration::ZERO,
            });
            inputs.push((input, member.last_seen_at()));
        }
        inputs.extend(self.overrides.iter().map(|input| (input.clone(), now)));
        let mut core = self.new_core(index);
        core.restore(&state, inputs, now);
        let node = self.node(index);
        node.core = core;
        node.update_proxy();
        self.report_network(index);
    }
}
