//! Real cores with ideal guards, on a network that loses nothing. The election has its own
//! simulation, which would be too slow for half an hour.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use chinthe_core::path_checks::{
    ClientActivity, Host, PathCheckOutcome, PathToCheck, PlannedPathCheck, Way,
};
use chinthe_core::{
    AdminState, Backend, Cause, CheckFailure, CommandFailure, Core, FailureKind, Incarnation,
    Input, LinkState, ListenerState, Message, Output, Override, OverrideStamp, OverrideTarget,
    OverrideValue, PortId, ServiceId, Time, Transition, VipState, ideal_guard_reply, wildcard,
};

use super::chance::{Answer, CHECK_TIMEOUT};
use super::facts::{Condition, Facts, Forecast, Record};
use super::setup::{
    BACKENDS, Firewall, Server, Setup, backends_of, port_index, port_number, service_id,
};
use super::story::{LENGTH, START, Step};
use super::{milliseconds, seconds};
use crate::world::machine::{
    address, address_index, backend_address, backend_id, check_id, incarnation, mac, member,
    node_name, vip_address, vip_id, vip_index, vip_name,
};
use crate::world::random::Random;
use chinthe_core::HealthInput;
use chinthe_core::NodeInput;
use chinthe_core::PathInput;
use chinthe_core::PeerInput;
use chinthe_core::VipInput;

const LATENCY: Duration = Duration::from_micros(200);
const GOSSIP_TIME: Duration = milliseconds(200);
/// How long the attempts of a path check take if it has passed before, and if it has failed before.
const FIRST_FAILURE_TIME: Duration = milliseconds(1825);
const NEXT_FAILURE_TIME: Duration = milliseconds(550);
/// How long a gateway is silent before the guard reports that. The report can be a second later.
const GATEWAY_TIMEOUT: Duration = seconds(5);
/// How long the connections of clients continue on the old holder.
const CONNECTION_TIME: Duration = seconds(20);
/// After this time the proxy reports a connect as overdue, and tries another backend if one is left.
const OVERDUE_TIME: Duration = milliseconds(100);
/// The default `timeout.connect`.
const CONNECT_TIMEOUT: Duration = seconds(5);
/// A core that needs more rounds at the same moment keeps the processor busy.
const MAX_ROUNDS: usize = 20;

pub(super) struct Cluster<'a> {
    setup: &'a Setup,
    random: Random,
    now: Time,
    facts: Facts,
    /// When each condition of a node has last begun or ended.
    changed_at: BTreeMap<(usize, Condition), Time>,
    /// When each VIP has last got or lost a holder.
    moved_at: Vec<Time>,
    daemons: Vec<Option<Daemon>>,
    /// All commands so far. A starting node receives them.
    overrides: Vec<Input>,
    /// The events with their nodes, by their times and numbers.
    events: BTreeMap<(Time, u64), (usize, Event)>,
    last_number: u64,
    record: Record,
}

struct Daemon {
    core: Core,
    incarnation: Incarnation,
    wakes_at: Time,
    /// The number of the next event of each probe. Its other events are cancelled.
    probes: BTreeMap<Probe, u64>,
    /// The health checks that run now, each with whether the core has requested another run.
    running: BTreeMap<Probe, bool>,
    /// When the next regular health check of each backend is due.
    regular_checks: BTreeMap<usize, Time>,
    paths: BTreeMap<u64, (PlannedPathCheck, Option<PathCheckOutcome>)>,
    reaches_gateway: Option<bool>,
    clients_due_at: Time,
    /// The ports with failing checks that have had clients in the last report.
    served: BTreeSet<PortId>,
}

/// Something that a daemon runs repeatedly.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Probe {
    Check(usize),
    /// A run that the core has asked for. It isn't repeated.
    ExtraCheck(usize),
    Backend(usize),
    Path(u64),
    /// The next client of the service at this port.
    Client(usize),
}

/// One run of a probe. Its result shows the world at its start.
#[derive(Clone, Copy)]
struct Run {
    probe: Probe,
    passes: bool,
    began_at: Time,
}

enum Event {
    Input(Box<Input>),
    StartRun(Probe),
    EndRun(Run),
    /// The daemon reads its listeners, and the guard reports the gateway.
    ReadHost,
    /// A client's connection to this backend has been accepted.
    Connected(usize),
}

/// The loop of events.
impl<'a> Cluster<'a> {
    pub(super) fn new(setup: &'a Setup, random: Random) -> Self {
        Self {
            setup,
            random,
            now: START,
            facts: Facts {
                conditions: vec![[Condition::Stopped].into(); setup.nodes],
                holders: vec![None; setup.vips()],
                destinations: vec![None; setup.vips()],
                commands: vec![0; setup.vips()],
            },
            changed_at: BTreeMap::new(),
            moved_at: vec![START; setup.vips()],
            daemons: (0..setup.nodes).map(|_| None).collect(),
            overrides: Vec::new(),
            events: BTreeMap::new(),
            last_number: 0,
            record: Record::default(),
        }
    }

    pub(super) fn play(mut self, mut story: Vec<(Time, Step)>) -> Record {
        self.note("all nodes are stopped".into());
        for node in 0..self.setup.nodes {
            let at = START + self.random.up_to(milliseconds(500));
            story.push((at, Step::End(vec![Condition::Stopped], vec![node])));
        }
        story.sort_by_key(|(at, _)| *at);
        for (at, step) in story {
            self.run_to(at);
            self.apply(&step);
        }
        self.run_to(START + LENGTH);
        self.record
    }

    fn run_to(&mut self, end: Time) {
        while self.now < end {
            let daemons = self.daemons.iter().zip(0..);
            let wake_ups =
                daemons.filter_map(|(daemon, node)| Some((daemon.as_ref()?.wakes_at, node)));
            let (wakes_at, sleeper) = wake_ups.min().unwrap_or((end, 0));
            let next = wakes_at.min(end);
            if let Some(first) = self
                .events
                .first_entry()
                .filter(|first| first.key().0 <= next)
            {
                let ((at, number), (node, event)) = first.remove_entry();
                self.now = at;
                self.handle(node, number, event);
            } else {
                self.now = next;
                if next < end {
                    self.decide(sleeper);
                }
            }
        }
    }

    fn schedule(&mut self, delay: Duration, node: usize, event: Event) -> u64 {
        self.last_number += 1;
        self.events
            .insert((self.now + delay, self.last_number), (node, event));
        self.last_number
    }

    fn handle(&mut self, node: usize, number: u64, event: Event) {
        let Some(daemon) = &self.daemons[node] else {
            return;
        };
        let is_current = |probe| daemon.probes.get(&probe) == Some(&number);
        match event {
            Event::Input(input) => self.input(node, *input),
            Event::StartRun(probe) if is_current(probe) => self.start_run(node, probe),
            Event::EndRun(run) if is_current(run.probe) => self.end_run(node, run),
            Event::StartRun(_) | Event::EndRun(_) => {}
            Event::ReadHost => self.read_host(node),
            Event::Connected(backend) => self.report_success(node, backend),
        }
    }

    fn note(&mut self, text: String) {
        self.record.timeline.push((self.now, text));
        self.record.history.push((self.now, self.facts.clone()));
    }

    fn daemon(&mut self, node: usize) -> &mut Daemon {
        self.daemons[node].as_mut().expect("the daemon runs")
    }

    /// Passes an input to a node, if it runs, and wakes it.
    fn input(&mut self, node: usize, input: Input) {
        if let Some(daemon) = &mut self.daemons[node] {
            daemon.core.record(input, self.now);
            daemon.wakes_at = self.now;
        }
    }

    fn decide(&mut self, node: usize) {
        let now = self.now;
        for _ in 0..MAX_ROUNDS {
            self.daemon(node).core.decide(now);
            while let Some(output) = self.daemon(node).core.poll_output() {
                self.carry_out(node, output);
            }
            self.report_clients(node);
            let daemon = self.daemon(node);
            daemon.wakes_at = daemon.core.next_deadline(now);
            if daemon.wakes_at > now {
                if !self.facts.runs(node) && self.daemon(node).core.is_stopped() {
                    self.end_daemon(node);
                }
                return;
            }
        }
        panic!(
            "node {node} is in a busy loop at {now:?}:\n{}{}",
            self.setup, self.facts
        );
    }

    fn carry_out(&mut self, node: usize, output: Output) {
        let now = self.now;
        if let Some(answer) = ideal_guard_reply(&output) {
            self.input(node, answer);
        }
        match output {
            Output::Advertise(advertisement) => {
                self.daemon(node).core.confirm_beacon_may_be_sent(now);
                for to in (0..self.setup.nodes).filter(|to| *to != node) {
                    self.send(node, to, Message::Advertisement(advertisement.clone()));
                }
            }
            Output::Send { to, message } => self.send(node, to.0 as usize, message),
            Output::CountConnections { vip, .. } => {
                let is_recent = now < self.moved_at[vip_index(vip)] + CONNECTION_TIME;
                let connections = (self.setup.has_clients && is_recent).into();
                self.input(
                    node,
                    Input::Vip(vip, VipInput::ConnectionsCounted { connections }),
                );
            }
            Output::CheckPaths(checks) => self.replace_path_checks(node, checks),
            Output::CheckBackend { backend } => {
                self.start_run(node, Probe::Backend(backend.0 as usize));
            }
            Output::RunCheck { check } => self.start_run(node, Probe::ExtraCheck(check.0 as usize)),
            Output::BackendChanged { .. } => self.publish_views(node),
            Output::Transition(transition) => self.record_transition(node, &transition),
            _ => {}
        }
    }

    fn send(&mut self, from: usize, to: usize, message: Message) {
        let input = Input::Peer(PeerInput::Received {
            from: member(from),
            address: address(from),
            incarnation: self.daemon(from).incarnation,
            message,
            age: Duration::ZERO,
        });
        let latency = LATENCY + self.setup.latencies[from] + self.setup.latencies[to];
        self.schedule(latency, to, Event::Input(input.into()));
    }

    fn publish_views(&mut self, node: usize) {
        let services = self.daemons[node]
            .iter()
            .flat_map(|daemon| daemon.core.services());
        let views = services.map(|service| {
            Input::Health(HealthInput::HealthViews {
                member: member(node),
                service: service.id(),
                verdicts: service.backends().iter().map(Backend::verdict).collect(),
            })
        });
        for input in views.collect::<Vec<_>>() {
            for to in (0..self.setup.nodes).filter(|to| *to != node) {
                self.schedule(GOSSIP_TIME, to, Event::Input(input.clone().into()));
            }
        }
    }

    fn record_transition(&mut self, node: usize, transition: &Transition) {
        let vip = vip_index(transition.vip);
        let verb = if transition.to == VipState::Active {
            let other = self.facts.holders[vip].replace(node);
            assert_eq!(other, None, "VIP {vip} has two holders:\n{}", self.setup);
            "acquires"
        } else if transition.from == VipState::Active {
            self.facts.holders[vip] = None;
            "releases"
        } else {
            return;
        };
        self.moved_at[vip] = self.now;
        self.note(format!(
            "  node {node} {verb} VIP {vip}: {:?}",
            transition.cause
        ));
        self.read_host_after(Duration::ZERO, node);
        for port in &self.setup.ports {
            if let Server::Notified(start_time) = port.server {
                self.read_host_after(start_time, node);
            }
        }
    }
}

/// Faults and commands.
impl Cluster<'_> {
    fn apply(&mut self, step: &Step) {
        match step {
            Step::Begin(conditions, nodes) | Step::End(conditions, nodes) => {
                for node in nodes {
                    for condition in conditions {
                        self.set(*node, *condition, matches!(step, Step::Begin(..)));
                    }
                }
            }
            &Step::Move { vip, to: Some(to) } if !self.is_move_accepted(vip, to) => return,
            &Step::Move { vip, to } => {
                self.facts.destinations[vip] = to;
                self.facts.commands[vip] += 1;
                let target = OverrideTarget::Vip { vip: vip_name(vip) };
                self.command(target, OverrideValue::Holder(to.map(member)));
            }
        }
        self.note(format!("{step:?}"));
    }

    fn set(&mut self, node: usize, condition: Condition, begins: bool) {
        let conditions = &mut self.facts.conditions[node];
        let is_new = if begins {
            conditions.insert(condition)
        } else {
            conditions.remove(&condition)
        };
        if !is_new {
            return;
        }
        self.changed_at.insert((node, condition), self.now);
        match (condition, begins) {
            (Condition::Drained, _) => {
                self.record_forecasts(node);
                let state = if begins {
                    AdminState::Drain
                } else {
                    AdminState::Ready
                };
                let target = OverrideTarget::Node {
                    node: node_name(node),
                };
                self.command(target, OverrideValue::State(state));
            }
            (Condition::Stopped, true) => {
                self.record_forecasts(node);
                self.input(node, Input::Node(NodeInput::Shutdown));
            }
            (Condition::PoweredOff, true) => self.end_daemon(node),
            (Condition::Stopped | Condition::PoweredOff, false) if self.facts.runs(node) => {
                self.start(node);
            }
            (Condition::OldFile, _) if self.facts.runs(node) => {
                let (settings, now) = (self.setup.settings(node, begins), self.now);
                self.daemon(node).core.reload(settings, now);
                self.decide(node);
                // The core drops the health views in a reload, and the driver passes them to it again.
                (0..self.setup.nodes).for_each(|other| self.publish_views(other));
            }
            (Condition::BackendLost(backend), true) => self.fail_client(node, backend),
            (Condition::Unreliable(port), true) => self.start_clients(node, port),
            (Condition::BackendSilent(backend), true) => {
                self.start_clients(node, backend / BACKENDS);
            }
            (
                Condition::LinkDown(vip)
                | Condition::WithoutAddress(vip)
                | Condition::WithoutNeighbours(vip),
                _,
            ) => self.report_network(node, vip),
            (Condition::AddressRefused(vip), true) if self.facts.runs(node) => {
                let (vip, cause) = (vip_id(vip), Cause::AddressRefused);
                self.input(node, Input::Vip(vip, VipInput::HoldLost { cause }));
            }
            (Condition::GatewaySilent, true) => self.read_host_after(GATEWAY_TIMEOUT, node),
            _ => self.read_host_after(Duration::ZERO, node),
        }
    }

    /// A holder with clients notices a lost backend before its health check does.
    fn fail_client(&mut self, node: usize, backend: usize) {
        if self
            .served_ports(node)
            .any(|(_, port)| port == backend / BACKENDS)
        {
            let input = Input::Health(HealthInput::ConnectFailed {
                backend: backend_id(backend),
                address: backend_address(backend),
            });
            self.input(node, input);
        }
    }

    /// Reports the state of a VIP's interface, and whether another machine answers there.
    fn report_network(&mut self, node: usize, vip: usize) {
        let state = if self.facts.has(node, Condition::LinkDown(vip)) {
            LinkState::Down
        } else if self.facts.has(node, Condition::WithoutAddress(vip)) {
            LinkState::WithoutAddress
        } else {
            LinkState::Up
        };
        let has_neighbour = !self.facts.has(node, Condition::WithoutNeighbours(vip));
        let address = has_neighbour.then(|| backend_address(0).ip());
        let (vip, mac) = (vip_id(vip), mac(node));
        self.input(node, Input::Vip(vip, VipInput::Link { state, mac }));
        self.input(node, Input::Vip(vip, VipInput::Neighbour { address }));
    }

    fn command(&mut self, target: OverrideTarget, value: OverrideValue) {
        let stamp = OverrideStamp {
            milliseconds: self.now.as_nanos(),
            writer: member(1),
        };
        let entry = Override::new(value, stamp);
        let input = Input::Override { target, entry };
        for node in 0..self.setup.nodes {
            let delay = self.random.up_to(GOSSIP_TIME);
            self.schedule(delay, node, Event::Input(input.clone().into()));
        }
        self.overrides.push(input);
    }

    fn is_move_accepted(&self, vip: usize, to: usize) -> bool {
        let asked = self.daemons.iter().flatten().next();
        asked.is_some_and(|daemon| {
            daemon
                .core
                .node_order(self.now)
                .check_move(vip_id(vip), member(to))
                .is_ok()
        })
    }

    /// Records what `explain` and `drain` show for the VIPs of a node.
    fn record_forecasts(&mut self, node: usize) {
        let at = self.now;
        for vip in 0..self.setup.vips() {
            if self.facts.holders[vip] == Some(node) {
                let order = self.daemon(node).core.node_order(at);
                let has_spare = order
                    .check_served_without(vip_id(vip), &[member(node)])
                    .is_ok();
                let next = order
                    .next_holder(vip_id(vip), &[member(node)])
                    .map(|id| id.0 as usize);
                self.record.forecasts.push(Forecast {
                    at,
                    vip,
                    next,
                    has_spare,
                });
            }
        }
    }

    fn end_daemon(&mut self, node: usize) {
        self.daemons[node] = None;
        for holder in &mut self.facts.holders {
            holder.take_if(|holder| *holder == node);
        }
    }

    fn start(&mut self, node: usize) {
        let setup = self.setup;
        self.end_daemon(node);
        let settings = setup.settings(node, self.facts.has(node, Condition::OldFile));
        self.daemons[node] = Some(Daemon {
            core: Core::new(settings, self.now),
            incarnation: incarnation(self.now.as_nanos()),
            wakes_at: self.now,
            probes: BTreeMap::new(),
            running: BTreeMap::new(),
            regular_checks: BTreeMap::new(),
            paths: BTreeMap::new(),
            reaches_gateway: None,
            clients_due_at: self.now,
            served: BTreeSet::new(),
        });
        for vip in 0..setup.vips() {
            // A new daemon doesn't know what the kernel has refused.
            self.facts.conditions[node].remove(&Condition::AddressRefused(vip));
            self.report_network(node, vip);
        }
        for service in setup.services().map(service_id) {
            self.input(
                node,
                Input::Health(HealthInput::Listening {
                    service,
                    listening: true,
                }),
            );
        }
        for input in self.overrides.clone() {
            self.input(node, input);
        }
        for port in setup.services() {
            self.start_clients(node, port);
        }
        self.read_host(node);
        let backends = setup.services().flat_map(backends_of).map(Probe::Backend);
        for probe in backends.chain((0..setup.checks.len()).map(Probe::Check)) {
            self.start_run(node, probe);
        }
        (0..setup.nodes).for_each(|other| self.publish_views(other));
    }
}

/// What the daemons measure.
impl Cluster<'_> {
    fn start_run_after(&mut self, delay: Duration, node: usize, probe: Probe) {
        let number = self.schedule(delay, node, Event::StartRun(probe));
        self.daemon(node).probes.insert(probe, number);
    }

    fn start_run(&mut self, node: usize, probe: Probe) {
        let (fault, schedule) = match probe {
            Probe::Check(check) | Probe::ExtraCheck(check) => {
                (Condition::CheckFails(check), self.setup.checks[check])
            }
            Probe::Backend(backend) => (Condition::BackendLost(backend), self.setup.health_check),
            Probe::Path(number) => return self.start_path_check(node, number),
            Probe::Client(port) => return self.connect_client(node, port),
        };
        if let Probe::Backend(backend) = probe {
            let running = &mut self.daemon(node).running;
            let has_to_wait = running.contains_key(&probe);
            running.insert(probe, has_to_wait);
            if has_to_wait {
                return;
            }
            if self.setup.chance.is_some() {
                return self.start_health_check_by_chance(node, backend);
            }
        }
        let passes = !self.facts.has(node, fault);
        let longest = if passes {
            schedule.pass_time
        } else {
            schedule.fail_time
        };
        let duration = self.random.between(longest / 2, longest);
        self.end_run_after(duration, node, probe, passes);
    }

    fn end_run_after(&mut self, duration: Duration, node: usize, probe: Probe, passes: bool) {
        let number = self.schedule(
            duration,
            node,
            Event::EndRun(Run {
                probe,
                passes,
                began_at: self.now,
            }),
        );
        self.daemon(node).probes.insert(probe, number);
    }

    fn end_run(&mut self, node: usize, run: Run) {
        let age = self.now.since(run.began_at);
        let interval = match run.probe {
            Probe::Check(check) | Probe::ExtraCheck(check) => {
                let failure = (!run.passes).then_some(CommandFailure::Number(1));
                let is_extra = run.probe == Probe::ExtraCheck(check);
                self.input(
                    node,
                    Input::Health(HealthInput::CommandChecked {
                        check: check_id(check),
                        failure,
                        age,
                        is_extra,
                    }),
                );
                if is_extra {
                    return;
                }
                self.setup.checks[check].interval
            }
            Probe::Backend(backend) => return self.end_health_check(node, backend, run),
            Probe::Path(number) => return self.end_path_check(node, number, run),
            Probe::Client(_) => unreachable!("a client has no result"),
        };
        // The variation lets the phases of the nodes drift apart.
        let delay = self.random.between(interval * 4 / 5, interval);
        self.start_run_after(delay, node, run.probe);
    }

    /// A requested check that fails is repeated each second, and doesn't move the regular checks.
    fn end_health_check(&mut self, node: usize, backend: usize, run: Run) {
        let now = self.now;
        let interval = self.setup.health_check.interval;
        let next_regular = now + self.random.between(interval * 4 / 5, interval);
        let due_at = self.daemon(node).regular_checks.entry(backend);
        let due_at = due_at.or_insert(now);
        let is_extra = now < *due_at;
        let next_at = if is_extra && !run.passes {
            (*due_at).min(now + Duration::from_secs(1))
        } else {
            *due_at = next_regular;
            next_regular
        };
        let failure = if run.passes {
            None
        } else if now.since(run.began_at) >= CHECK_TIMEOUT {
            Some(CheckFailure::Timeout)
        } else {
            Some(CheckFailure::Refused)
        };
        let input = Input::Health(HealthInput::HealthChecked {
            backend: backend_id(backend),
            address: Some(backend_address(backend)),
            failure,
            age: now.since(run.began_at),
            is_extra,
        });
        self.input(node, input);
        if self.daemon(node).running.remove(&run.probe) == Some(true) {
            return self.start_run(node, run.probe);
        }
        self.start_run_after(next_at.since(now), node, run.probe);
    }

    fn replace_path_checks(&mut self, node: usize, checks: BTreeMap<u64, PlannedPathCheck>) {
        let Daemon { paths, probes, .. } = self.daemon(node);
        paths.retain(|number, _| checks.contains_key(number));
        probes.retain(
            |probe, _| !matches!(probe, Probe::Path(number) if !checks.contains_key(number)),
        );
        for (number, check) in checks {
            if !self.daemon(node).paths.contains_key(&number) {
                self.start_run_after(check.delay, node, Probe::Path(number));
                self.daemon(node).paths.insert(number, (check, None));
            }
        }
    }

    fn start_path_check(&mut self, node: usize, number: u64) {
        let (PlannedPathCheck { path, listener, .. }, last) = self.daemon(node).paths[&number];
        let outcome = self.connect(path);
        let passes = outcome == PathCheckOutcome::Works;
        let expects_refusal = matches!(
            (path.way, listener),
            (
                Way::Node { .. },
                Some(ListenerState::OnlyAtVip | ListenerState::Missing)
            )
        );
        let is_expected =
            expects_refusal && outcome == PathCheckOutcome::Fails(FailureKind::Refused);
        let duration = match last {
            _ if passes || is_expected => LATENCY * 2,
            Some(PathCheckOutcome::Fails(_)) => NEXT_FAILURE_TIME,
            _ => FIRST_FAILURE_TIME,
        };
        self.end_run_after(duration, node, Probe::Path(number), passes);
    }

    /// A path check passes if its first or its last attempt does. Only changes are reported.
    fn end_path_check(&mut self, node: usize, number: u64, run: Run) {
        let (PlannedPathCheck { path, interval, .. }, last) = self.daemon(node).paths[&number];
        let outcome = if run.passes {
            PathCheckOutcome::Works
        } else {
            self.connect(path)
        };
        if last != Some(outcome) {
            self.daemon(node)
                .paths
                .entry(number)
                .and_modify(|(_, last)| *last = Some(outcome));
            self.input(node, Input::Path(PathInput::Checked { number, outcome }));
        }
        // Each daemon runs its path checks at whole intervals, with a phase of its own.
        let clock = self.now + milliseconds(2900) * node as u32;
        let into_interval = Duration::from_nanos(clock.as_nanos() % interval.as_nanos() as u64);
        self.start_run_after(interval.saturating_sub(into_interval), node, run.probe);
    }

    /// The result of one attempt of a path check.
    fn connect(&self, path: PathToCheck) -> PathCheckOutcome {
        let port = port_index(path.address.port());
        let (node, is_at_vip) = match path.way {
            Way::Node { member, .. } => (Some(member.0 as usize), false),
            _ => (self.facts.holders[address_index(path.address.ip())], true),
        };
        let Some(node) = node else {
            return PathCheckOutcome::Fails(FailureKind::Timeout);
        };
        let has = |condition| self.facts.has(node, condition);
        let is_admitted = match self.setup.firewall {
            Firewall::Everything => true,
            Firewall::OnlyVips => is_at_vip,
            Firewall::OnlyClients => false,
        };
        let is_closed =
            has(Condition::Closed(port)) || is_at_vip && has(Condition::ClosedAtVip(port));
        if !is_admitted || is_closed || has(Condition::PoweredOff) {
            PathCheckOutcome::Fails(FailureKind::Timeout)
        } else if !self.listens(node, port) || !is_at_vip && self.setup.ports[port].is_only_at_vip()
        {
            PathCheckOutcome::Fails(FailureKind::Refused)
        } else if has(Condition::Full(port)) {
            PathCheckOutcome::Fails(FailureKind::Timeout)
        } else {
            PathCheckOutcome::Works
        }
    }

    fn listens(&self, node: usize, port: usize) -> bool {
        let has_held_for = |time| {
            let vip = self.setup.ports[port].vip.expect("a program has a VIP");
            self.facts.holders[vip] == Some(node) && self.now >= self.moved_at[vip] + time
        };
        let is_started = match self.setup.ports[port].server {
            Server::Proxy => self.daemons[node].is_some(),
            Server::Program => true,
            Server::BindsVip => has_held_for(Duration::ZERO),
            Server::Notified(start_time) => has_held_for(start_time),
        };
        is_started && !self.facts.has(node, Condition::NoListener(port))
    }

    /// A daemon reads the state of its host once a second. Only the readings after a change are
    /// simulated.
    fn read_host_after(&mut self, delay: Duration, node: usize) {
        let phase = self.random.up_to(seconds(1));
        self.schedule(delay + phase, node, Event::ReadHost);
    }

    fn read_host(&mut self, node: usize) {
        let mut host = Host::default();
        for vip in 0..self.setup.vips() {
            host.sources
                .insert(vip_address(vip), (address(node), false));
            for port in self.setup.ports_of(&[vip]) {
                host.listeners
                    .0
                    .extend(self.listener_states(node, vip, port));
            }
        }
        self.input(node, Input::Path(PathInput::Host(host)));
        let silence = Condition::GatewaySilent;
        let has_answered = self.daemon(node).reaches_gateway == Some(true);
        let answers = !self.facts.has(node, silence)
            || has_answered && self.now < self.changed_at[&(node, silence)] + GATEWAY_TIMEOUT;
        if self.daemon(node).reaches_gateway.replace(answers) != Some(answers) {
            for vip in (0..self.setup.vips()).map(vip_id) {
                self.input(
                    node,
                    Input::Vip(
                        vip,
                        VipInput::Gateway {
                            answers: Some(answers),
                        },
                    ),
                );
            }
        }
    }

    fn listener_states(
        &self,
        node: usize,
        vip: usize,
        port: usize,
    ) -> Vec<(SocketAddr, ListenerState)> {
        let settings = self.setup.ports[port];
        let at_vip = SocketAddr::new(vip_address(vip), port_number(port));
        let any = wildcard(at_vip);
        if !self.listens(node, port) {
            return vec![(any, ListenerState::Missing)];
        }
        let mut states = Vec::new();
        if settings.server == Server::BindsVip {
            states.push((any, ListenerState::OnlyAtVip));
        }
        if self.facts.has(node, Condition::Full(port)) {
            let bound = if settings.is_only_at_vip() {
                at_vip
            } else {
                any
            };
            states.push((bound, ListenerState::Full));
        }
        states
    }

    /// The VIPs and ports at which a node gets clients now.
    fn served_ports(&self, node: usize) -> impl Iterator<Item = (usize, usize)> {
        let Self { setup, facts, .. } = self;
        let held = (0..setup.vips()).filter(move |vip| facts.holders[*vip] == Some(node));
        let pairs = held.flat_map(|vip| (0..setup.ports.len()).map(move |port| (vip, port)));
        pairs.filter(move |&(vip, port)| {
            let is_open = facts.admits_clients(node, port) && self.listens(node, port);
            setup.has_clients && setup.ports[port].belongs_to(vip) && is_open
        })
    }

    /// Reports the clients from time to time, and at once at a port whose checks have begun to fail.
    fn report_clients(&mut self, node: usize) {
        let now = self.now;
        let Some(daemon) = self.daemons[node]
            .as_ref()
            .filter(|_| self.setup.has_clients)
        else {
            return;
        };
        let mut served = BTreeSet::new();
        if daemon.core.path_checks().needs_served_ports_report() {
            let ids = self.served_ports(node).map(|(vip, port)| {
                let service = if self.setup.is_service(port) {
                    service_id(port)
                } else {
                    ServiceId::default()
                };
                PortId::new(service, (vip_address(vip), port_number(port)).into())
            });
            served.extend(ids.filter(|id| daemon.core.path_checks().is_own_port_failing(*id)));
        }
        let silent = daemon.core.vips().unreachable_held_addresses();
        let used = silent.filter(|ip| {
            self.served_ports(node)
                .any(|(vip, _)| vip_address(vip) == *ip)
        });
        let last_served = used.map(|ip| (ip, Duration::ZERO)).collect();
        if served != daemon.served || now >= daemon.clients_due_at {
            let daemon = self.daemon(node);
            daemon.served.clone_from(&served);
            daemon.clients_due_at = now + seconds(4);
            let total = now.since(START).as_millis() as u64;
            let input = Input::Path(PathInput::Clients(ClientActivity {
                total,
                served,
                last_served,
            }));
            self.schedule(milliseconds(80), node, Event::Input(input.into()));
        }
    }
}

/// Health checks and clients in a world of chance.
impl Cluster<'_> {
    /// What a backend does with a connection of a node. `is_check` is false for a client.
    fn answer(&mut self, node: usize, backend: usize, is_check: bool) -> Answer {
        let is_unreliable = self
            .facts
            .has(node, Condition::Unreliable(backend / BACKENDS));
        if self.facts.has(node, Condition::BackendSilent(backend)) {
            return Answer::AcceptedAfter(LENGTH);
        }
        if self.facts.has(node, Condition::BackendLost(backend)) {
            return Answer::Refused;
        }
        match self.setup.chance.filter(|_| is_unreliable) {
            Some(chance) if is_check => chance.flaw.answer_to_check(&mut self.random),
            Some(chance) => chance.flaw.answer_to_client(&mut self.random),
            None => Answer::AcceptedAfter(Duration::ZERO),
        }
    }

    fn start_health_check_by_chance(&mut self, node: usize, backend: usize) {
        let probe = Probe::Backend(backend);
        if self.setup.has_no_check() {
            return self.end_run_after(LATENCY, node, probe, true);
        }
        let usual = self.setup.health_check.pass_time;
        let usual = self.random.between(usual / 2, usual);
        let (duration, passes) = match self.answer(node, backend, true) {
            Answer::AcceptedAfter(delay) if usual + delay < CHECK_TIMEOUT => (usual + delay, true),
            Answer::AcceptedAfter(_) => (CHECK_TIMEOUT, false),
            Answer::Refused => (usual, false),
        };
        self.end_run_after(duration, node, probe, passes);
    }

    /// Plans the next client of a service. Single clients are simulated only while its backends are
    /// unreliable or silent.
    fn start_clients(&mut self, node: usize, port: usize) {
        let Some(chance) = self.setup.chance else {
            return;
        };
        let is_silent = |backend| self.facts.has(node, Condition::BackendSilent(backend));
        let is_needed =
            self.facts.has(node, Condition::Unreliable(port)) || backends_of(port).any(is_silent);
        if is_needed && self.setup.has_clients && self.daemons[node].is_some() {
            let mut distance = chance.client_distance * 2;
            if !self.gets_clients(node, port) {
                distance = distance.max(seconds(1));
            }
            let delay = self.random.up_to(distance);
            self.start_run_after(delay, node, Probe::Client(port));
        }
    }

    fn gets_clients(&self, node: usize, port: usize) -> bool {
        self.served_ports(node).any(|(_, served)| served == port)
    }

    /// Tries the backends of the pool for one client, as the proxy does.
    fn connect_client(&mut self, node: usize, port: usize) {
        self.start_clients(node, port);
        if !self.gets_clients(node, port) {
            return;
        }
        let pool = self.daemon(node).core.services().pool(service_id(port));
        let mut pool = (*pool.expect("the service exists")).clone();
        let turn = self.random.below(pool.targets.len());
        pool.targets.rotate_left(turn);
        pool.targets.append(&mut pool.fallback);
        let mut waited = LATENCY;
        for (tried, target) in pool.targets.iter().enumerate() {
            let (backend, address) = (target.backend, target.address);
            let index = backend.0 as usize;
            let failed =
                Event::Input(Input::Health(HealthInput::ConnectFailed { backend, address }).into());
            let Answer::AcceptedAfter(delay) = self.answer(node, index, false) else {
                self.schedule(waited, node, failed);
                continue;
            };
            if delay > OVERDUE_TIME {
                let overdue = Input::Health(HealthInput::ConnectOverdue { backend, address });
                self.schedule(waited + OVERDUE_TIME, node, Event::Input(overdue.into()));
                if tried + 1 < pool.targets.len() {
                    waited += OVERDUE_TIME;
                    continue;
                }
            }
            if delay < CONNECT_TIMEOUT {
                self.schedule(waited + delay, node, Event::Connected(index));
            } else {
                self.schedule(waited + CONNECT_TIMEOUT, node, failed);
            }
            return;
        }
    }

    /// The proxy reports a successful connect only to an address that the pool avoids.
    fn report_success(&mut self, node: usize, backend: usize) {
        let pool = self
            .daemon(node)
            .core
            .services()
            .pool(service_id(backend / BACKENDS));
        let (backend, address) = (backend_id(backend), backend_address(backend));
        if pool.is_some_and(|pool| pool.avoided.iter().any(|one| one.backend == backend)) {
            self.input(
                node,
                Input::Health(HealthInput::ConnectSucceeded { backend, address }),
            );
        }
    }
}
