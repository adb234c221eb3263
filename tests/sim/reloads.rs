//! Commands that reload, on several nodes at once, while messages are lost, files change, and nodes die
//! and restart. Each node has the real `Reloader` and the real trial. The checks are the promises in
//! `src/reload/protocol/mod.rs`.
//!
//! The network here has only the properties of *ask*: a daemon gets a question once, its successor gets
//! an unanswered one again, and any question or answer can be lost.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use crate::world::random::Random;
use chinthe_config::{Config, ErrorReport, SampledClient, Transport};
use chinthe_core::Time;
use chinthe_reload::{
    Answer, Answers, Ask, Baseline, Candidate, Checked, Clients, Command, Conclusion, Depth,
    ExpectedNode, FileVerdict, Forecast, KernelConnections, LastLosses, Measurements, Membership,
    NoAnswer, Output, Ports, Question, ReloadId, Reloader, RoutingChange, RunningNodeFacts,
    RunningService, Scope, Summary, Trial, TrialError,
};

const SEEDS: u64 = 400;
const FAULTY_TIME: Duration = Duration::from_secs(90);
/// A file can remove this port.
const PORT: &str = "0.0.0.0:81";

/// One version of the configuration file.
#[derive(Debug)]
struct File {
    /// Each edit has a higher number, which also is its digest.
    number: usize,
    /// `None` if the file has a mistake.
    config: Option<Arc<Config>>,
    has_port: bool,
    needs_new_daemon: bool,
}

/// The handle for an answer: the number of a question, and the node that answers.
type Asker = (usize, usize);

enum Job {
    Try(Depth),
    ApplyForPeer(Rc<File>, String, Asker),
    ApplyForCommand(Rc<File>, Summary),
}

struct Daemon {
    /// Tells the events of this daemon from those of earlier ones.
    number: usize,
    machine: Reloader<Rc<File>, Asker>,
    running: Rc<File>,
    /// The first job is under way.
    jobs: VecDeque<Job>,
    command: Option<usize>,
    unanswered: BTreeSet<usize>,
    file_error: Option<chinthe_config::Confidential>,
}

struct Node {
    disk: Rc<File>,
    daemon: Option<Daemon>,
    /// The node has served `PORT` without a pause since the start.
    has_kept_port: bool,
    is_used: bool,
    /// The numbers of all files that it has run with.
    history: BTreeSet<usize>,
    /// The errors of the refusals that it has stored.
    refusals: BTreeSet<String>,
}

struct Asked {
    from: usize,
    daemon: usize,
    command: Option<usize>,
    question: Question,
    answers: Answers,
    waiting: BTreeSet<usize>,
    answered: Vec<usize>,
}

/// A command's index is in its `by`, by which each switch of a node can be traced back to it.
struct Given {
    node: usize,
    force: bool,
    participants: Vec<usize>,
    has_changed_a_node: bool,
    is_refused: bool,
}

enum Event {
    Disturb,
    Restart(usize),
    JobEnds { node: usize, daemon: usize },
    Timeout(usize),
    Deliver(Asker),
    Reply(Asker, Result<Box<Answer>, NoAnswer>),
}

struct World {
    random: Random,
    now: Time,
    events: BTreeMap<(Time, usize), Event>,
    /// The source of all numbers that have to be new.
    counter: usize,
    /// Per mille.
    loss: u32,
    /// Without `PORT`, and with it.
    configs: [Arc<Config>; 2],
    nodes: Vec<Node>,
    asked: Vec<Asked>,
    commands: Vec<Given>,
    /// How often each outcome has occurred.
    seen: BTreeMap<&'static str, usize>,
}

fn name(node: usize) -> String {
    format!("ha{node}")
}

fn number_in(text: &str) -> usize {
    let word = text.split(' ').next().expect("a word");
    word.trim_start_matches("ha").parse().expect("a number")
}

impl World {
    fn new(seed: u64, configs: [Arc<Config>; 2]) -> Self {
        let mut random = Random::new(seed);
        let mut world = Self {
            loss: random.pick(&[0, 30, 200]),
            random,
            now: Time::ZERO,
            events: BTreeMap::new(),
            counter: 0,
            configs,
            nodes: Vec::new(),
            asked: Vec::new(),
            commands: Vec::new(),
            seen: BTreeMap::new(),
        };
        let file = world.new_file(true, true, false);
        for node in 0..2 + world.random.below(4) {
            world.nodes.push(Node {
                disk: Rc::clone(&file),
                daemon: None,
                has_kept_port: true,
                is_used: world.random.per_mille(400),
                history: BTreeSet::new(),
                refusals: BTreeSet::new(),
            });
            world.start_daemon(node, Rc::clone(&file));
        }
        world
    }

    fn next_number(&mut self) -> usize {
        self.counter += 1;
        self.counter
    }

    fn new_file(&mut self, is_valid: bool, has_port: bool, needs_new_daemon: bool) -> Rc<File> {
        Rc::new(File {
            number: self.next_number(),
            config: is_valid.then(|| Arc::clone(&self.configs[usize::from(has_port)])),
            has_port,
            needs_new_daemon,
        })
    }

    fn schedule(&mut self, at: Time, event: Event) {
        let number = self.next_number();
        self.events.insert((at, number), event);
    }

    fn schedule_within(&mut self, millis: u64, event: Event) {
        let delay = self.random.up_to(Duration::from_millis(millis));
        self.schedule(self.now + delay, event);
    }

    fn note(&mut self, outcome: &'static str) {
        *self.seen.entry(outcome).or_default() += 1;
    }

    fn daemon(&mut self, node: usize) -> &mut Daemon {
        self.nodes[node].daemon.as_mut().expect("the node runs")
    }

    fn is_running(&self, node: usize, daemon: usize) -> bool {
        let present = self.nodes[node].daemon.as_ref();
        present.is_some_and(|present| present.number == daemon)
    }

    fn run_for(&mut self, duration: Duration) {
        let end = self.now + duration;
        while let Some(entry) = self.events.first_entry().filter(|next| next.key().0 <= end) {
            self.now = entry.key().0;
            let event = entry.remove();
            self.handle(event);
            (0..self.nodes.len()).for_each(|node| self.poll(node));
        }
        self.now = end;
    }

    fn handle(&mut self, event: Event) {
        let now = self.now;
        match event {
            Event::Disturb if now < Time::ZERO + FAULTY_TIME => {
                self.disturb();
                let pause = self.random.pick(&[20, 500, 4000]);
                self.schedule_within(pause, Event::Disturb);
            }
            Event::Restart(node) if self.nodes[node].daemon.is_none() => {
                match Rc::clone(&self.nodes[node].disk) {
                    disk if disk.config.is_some() => self.start_daemon(node, disk),
                    _ => self.schedule_within(5000, Event::Restart(node)),
                }
            }
            Event::JobEnds { node, daemon } if self.is_running(node, daemon) => self.end_job(node),
            Event::Timeout(node) if self.nodes[node].daemon.is_some() => {
                self.daemon(node).machine.handle_timeout(now);
            }
            Event::Deliver(asker) => self.deliver(asker),
            Event::Reply(asker, answer) => self.receive(asker, answer.map(|answer| *answer)),
            Event::Disturb | Event::Restart(_) | Event::JobEnds { .. } | Event::Timeout(_) => {}
        }
    }

    // Operators and faults.

    fn disturb(&mut self) {
        let node = self.random.below(self.nodes.len());
        match self.random.below(20) {
            0 => {
                self.end_daemon(node);
                self.nodes[node].has_kept_port = false;
                self.schedule_within(8000, Event::Restart(node));
            }
            1..=6 => {
                let [is_valid, has_port, needs_new_daemon] =
                    [900, 700, 150].map(|chance| self.random.per_mille(chance));
                let file = self.new_file(is_valid, has_port, needs_new_daemon);
                let is_copied = self.random.per_mille(800);
                for (other, state) in self.nodes.iter_mut().enumerate() {
                    if is_copied || other == node {
                        state.disk = Rc::clone(&file);
                    }
                }
            }
            kind => {
                let others = (0..self.nodes.len()).filter(|other| *other != node);
                let without = others.filter(|_| self.random.per_mille(150)).map(name);
                let without = without.collect();
                let scope = match kind {
                    7..=10 => Scope::Node,
                    11 => Scope::Upgrade {
                        has_new_binary: self.random.coin(),
                    },
                    _ => self.cluster_scope(without),
                };
                let force = kind != 11 && self.random.per_mille(100);
                self.give_command(node, scope, force);
            }
        }
    }

    fn cluster_scope(&mut self, without: Vec<String>) -> Scope {
        Scope::Cluster {
            id: ReloadId(self.random.next()),
            without,
            is_tried: false,
        }
    }

    fn give_command(&mut self, node: usize, scope: Scope, force: bool) {
        let daemon = self.nodes[node].daemon.as_ref();
        let Some(daemon) = daemon.filter(|daemon| daemon.command.is_none()) else {
            return;
        };
        let others = (0..self.nodes.len()).filter(|other| *other != node);
        let expected = others.clone().map(|other| {
            let expected = ExpectedNode {
                host: name(other),
                is_absent: self.nodes[other].daemon.is_none(),
                has_stopped: false,
                entries: Vec::new(),
            };
            (name(other), expected)
        });
        let view = Membership {
            node: name(node),
            digest: daemon.running.number.to_string(),
            cluster: "sim".into(),
            expected: expected.collect(),
            names: Vec::new(),
        };
        let participants = others.filter(
            |other| matches!(&scope, Scope::Cluster { without, .. } if !without.contains(&name(*other))),
        );
        let (index, now) = (self.commands.len(), self.now);
        self.commands.push(Given {
            node,
            force,
            participants: participants.collect(),
            has_changed_a_node: false,
            is_refused: false,
        });
        let by = index.to_string();
        let daemon = self.daemon(node);
        daemon.command = Some(index);
        daemon
            .machine
            .start(Command { by, force, scope }, view, now);
    }

    fn start_daemon(&mut self, node: usize, running: Rc<File>) {
        let number = self.next_number();
        self.nodes[node].history.insert(running.number);
        self.nodes[node].daemon = Some(Daemon {
            number,
            machine: Reloader::default(),
            running,
            jobs: VecDeque::new(),
            command: None,
            unanswered: BTreeSet::new(),
            file_error: None,
        });
    }

    /// The questions that the daemon has not answered are sent again.
    fn end_daemon(&mut self, node: usize) {
        let daemon = self.nodes[node].daemon.take();
        for question in daemon.into_iter().flat_map(|daemon| daemon.unanswered) {
            self.schedule_within(500, Event::Deliver((question, node)));
        }
    }

    // The host.

    fn poll(&mut self, node: usize) {
        while let Some(daemon) = &mut self.nodes[node].daemon
            && let Some(output) = daemon.machine.poll_output()
        {
            self.carry_out(node, output);
        }
        let daemon = self.nodes[node].daemon.as_ref();
        if let Some(at) = daemon.and_then(|daemon| daemon.machine.poll_timeout()) {
            // One entry for each node and time.
            let key = (at.max(self.now), usize::MAX - node);
            self.events.insert(key, Event::Timeout(node));
        }
    }

    fn carry_out(&mut self, node: usize, output: Output<Rc<File>, Asker>) {
        match output {
            Output::Try { depth, .. } => self.add_job(node, Job::Try(depth)),
            Output::Ask(ask) => self.ask(node, ask),
            Output::Answer(asker, answer) => self.answer(asker, answer),
            Output::FindClients { asker, .. } => {
                let clients = self.baseline(node).clients;
                self.answer(
                    asker,
                    Answer::Clients(clients, KernelConnections::default()),
                );
            }
            Output::StoreRefusal(refusal) => _ = self.nodes[node].refusals.insert(refusal.error),
            Output::Apply { files, by, asker } => {
                self.add_job(node, Job::ApplyForPeer(files, by, asker));
            }
            Output::AcceptSecrets(_) => {}
            Output::ShowFileError(error) => self.daemon(node).file_error = error,
            Output::Conclude(conclusion) => self.conclude(node, conclusion),
        }
    }

    fn conclude(&mut self, node: usize, conclusion: Conclusion<Rc<File>>) {
        let index = self.daemon(node).command.take().expect("a command");
        match conclusion {
            Conclusion::Apply(files, summary) => {
                self.add_job(node, Job::ApplyForCommand(files, summary));
            }
            // What a new daemon reads from the disk is not the machine's decision.
            Conclusion::Upgrade(verdict, _) => {
                if verdict != FileVerdict::Accepted {
                    self.note("an upgrade keeps the running file");
                }
                let running = Rc::clone(&self.daemon(node).running);
                self.end_daemon(node);
                self.start_daemon(node, running);
            }
            Conclusion::Refuse(error) => {
                let command = &mut self.commands[index];
                assert!(!command.has_changed_a_node, "promise 1: {error}");
                command.is_refused = true;
                if error.to_string().contains("`--force` applies it") {
                    let asked = self
                        .asked
                        .iter()
                        .rfind(|asked| asked.from == node && asked.command == Some(index));
                    let answered = asked.into_iter().flat_map(|asked| &asked.answered);
                    for informed in answered.chain([&node]) {
                        let stored = &self.nodes[*informed].refusals;
                        assert!(stored.contains(error.first_message()), "promise 6: {error}");
                    }
                }
                for outcome in ["clients have used", "are unknown", "is dead", "differs"] {
                    if error.to_string().contains(outcome) {
                        self.note(outcome);
                    }
                }
            }
        }
    }

    fn add_job(&mut self, node: usize, job: Job) {
        let daemon = self.daemon(node);
        daemon.jobs.push_back(job);
        if daemon.jobs.len() == 1 {
            self.begin_job(node);
        }
    }

    fn begin_job(&mut self, node: usize) {
        let daemon = self.daemon(node).number;
        let is_slow = self.loss > 0 && self.random.per_mille(50);
        let longest = if is_slow { 12_000 } else { 200 };
        self.schedule_within(longest, Event::JobEnds { node, daemon });
    }

    fn end_job(&mut self, node: usize) {
        let job = self.daemon(node).jobs.pop_front().expect("a job");
        if !self.daemon(node).jobs.is_empty() {
            self.begin_job(node);
        }
        match job {
            Job::Try(depth) => {
                let (result, now) = (self.try_disk(node, depth), self.now);
                self.daemon(node).machine.handle_trial(result, now);
            }
            Job::ApplyForPeer(file, by, asker) => {
                if self.switch(node, &file, number_in(&by)) {
                    self.note("a new daemon answers");
                } else {
                    self.answer(asker, Answer::Running(file.number.to_string()));
                }
            }
            Job::ApplyForCommand(file, summary) => {
                let index = number_in(&summary.by);
                self.switch(node, &file, index);
                match summary.result(Ok::<(), ErrorReport>(())) {
                    Ok(()) => self.check_success(index, &summary),
                    Err(_) => self.note("a participant fails between the phases"),
                }
            }
        }
    }

    fn has_clients(&self, node: usize) -> bool {
        self.nodes[node].is_used && self.nodes[node].has_kept_port
    }

    fn baseline(&mut self, node: usize) -> Baseline {
        let running = Rc::clone(&self.daemon(node).running);
        let services = running.config.iter().flat_map(|config| &config.services);
        let services = services.map(|service| RunningService {
            id: service.id,
            transport: service.transport,
            listen: service.listen.clone(),
            server_names: Vec::new(),
            has_own_block: false,
            is_served: false,
        });
        let client = SampledClient {
            transport: Transport::Tcp,
            frontend: ([192, 0, 2, 1], 81).into(),
            server_name: None,
            address: [192, 0, 2, 99].into(),
            proxy: None,
            was_blocked: false,
        };
        let sample = Vec::from_iter(self.has_clients(node).then_some(client));
        let config = running.config.as_ref().expect("a valid file");
        Baseline {
            newer_file_on: None,
            node: name(node),
            address: [192, 0, 2, 1].into(),
            digest: running.number.to_string(),
            expected: BTreeMap::new(),
            running: RunningNodeFacts::default(),
            missing_ports: Ports::new(),
            clients: Clients::describe(sample, config, &[], LastLosses::default()),
            services: services.collect(),
            backends: Vec::new(),
            overridden: Vec::new(),
            weighted: BTreeMap::new(),
            registered: BTreeMap::new(),
            checks: Vec::new(),
            vips: Vec::new(),
            member_macs: BTreeSet::new(),
        }
    }

    fn try_disk(&mut self, node: usize, depth: Depth) -> Result<(Rc<File>, Candidate), TrialError> {
        let file = Rc::clone(&self.nodes[node].disk);
        let mistake = || TrialError::Invalid(ErrorReport::from_lines("a mistake"));
        let config = file.config.clone().ok_or_else(mistake)?;
        let running = Rc::clone(&self.daemon(node).running);
        let baseline = self.baseline(node);
        let trial = Trial {
            config: &config,
            running: running.config.as_deref(),
        };
        let forecast = match depth {
            Depth::Listeners | Depth::Start => Forecast::default(),
            _ => trial.forecast(&baseline, &Measurements::default()),
        };
        let candidate = Candidate {
            change: RoutingChange::between(trial.running.expect("a valid file"), &config),
            config,
            is_changed: file.number != running.number,
            running_digest: baseline.digest,
            checked: Checked {
                digest: file.number.to_string(),
                forecast,
                ..Checked::default()
            },
        };
        Ok((file, candidate))
    }

    /// Applies `file` for the command with this `index`. Returns whether that has replaced the daemon.
    fn switch(&mut self, node: usize, file: &Rc<File>, index: usize) -> bool {
        let before = std::mem::replace(&mut self.daemon(node).running, Rc::clone(file));
        self.check_switch(node, &before, file, index);
        self.nodes[node].history.insert(file.number);
        self.nodes[node].has_kept_port &= file.has_port;
        let is_replaced = file.needs_new_daemon && file.number != before.number;
        if is_replaced {
            self.end_daemon(node);
            self.start_daemon(node, Rc::clone(file));
        }
        is_replaced
    }

    // The network.

    fn ask(&mut self, from: usize, ask: Ask) {
        let number = self.asked.len();
        let waiting: BTreeSet<_> = ask.nodes.iter().map(|name| number_in(name)).collect();
        for &node in &waiting {
            self.send((number, node), Event::Deliver((number, node)));
            let late = Event::Reply((number, node), Err(NoAnswer::Late));
            self.schedule(self.now + ask.timeout, late);
        }
        let (daemon, command) = (self.daemon(from).number, self.daemon(from).command);
        self.asked.push(Asked {
            from,
            daemon,
            command,
            question: ask.question,
            answers: Answers::new(),
            waiting,
            answered: Vec::new(),
        });
    }

    fn send(&mut self, asker: Asker, message: Event) {
        if self.random.per_mille(self.loss) {
            self.schedule_within(2000, Event::Reply(asker, Err(NoAnswer::Unreachable)));
        } else {
            let longest = self.random.pick(&[5, 5, 1000]);
            self.schedule_within(longest, message);
        }
    }

    fn deliver(&mut self, asker @ (number, node): Asker) {
        let Some(daemon) = &mut self.nodes[node].daemon else {
            return self.receive(asker, Err(NoAnswer::Unreachable));
        };
        let Asked { from, question, .. } = &self.asked[number];
        let running = daemon.running.number.to_string();
        daemon.unanswered.insert(number);
        (daemon.machine).handle_question(&name(*from), question.clone(), asker, &running);
    }

    fn answer(&mut self, asker @ (number, node): Asker, answer: Answer) {
        self.daemon(node).unanswered.remove(&number);
        self.send(asker, Event::Reply(asker, Ok(Box::new(answer))));
    }

    fn receive(&mut self, (number, node): Asker, answer: Result<Answer, NoAnswer>) {
        let asked = &mut self.asked[number];
        if !asked.waiting.remove(&node) {
            return;
        }
        asked.answered.extend(answer.is_ok().then_some(node));
        asked.answers.insert(name(node), answer);
        let (from, daemon, now) = (asked.from, asked.daemon, self.now);
        if asked.waiting.is_empty() && self.is_running(from, daemon) {
            let answers = std::mem::take(&mut self.asked[number].answers);
            self.daemon(from).machine.handle_answers(answers, now);
        }
    }

    // The promises.

    fn check_switch(&mut self, node: usize, before: &File, file: &File, index: usize) {
        self.commands[index].has_changed_a_node = true;
        let command = &self.commands[index];
        assert!(!command.is_refused, "promise 1: a refused command applies");
        assert!(
            node == command.node || command.participants.contains(&node),
            "a bystander reloads"
        );
        assert!(file.number >= before.number, "promise 4: {file:?}");
        if !command.force && !file.has_port && self.nodes[node].has_kept_port {
            let is_judged = |other: &usize| node == command.node || *other == node;
            let harmed = (0..self.nodes.len()).filter(is_judged);
            let harmed: Vec<_> = harmed.filter(|other| self.has_clients(*other)).collect();
            assert_eq!(harmed, [0; 0], "promise 3: these nodes have clients");
            self.note("an unused port is removed");
        }
    }

    fn check_success(&mut self, index: usize, summary: &Summary) {
        let command = &self.commands[index];
        let has_run = |node: usize, digest: &str| {
            let history = &self.nodes[node].history;
            history.contains(&number_in(digest))
        };
        let digests: BTreeSet<_> = summary.others.values().collect();
        assert!(digests.len() <= 1, "promise 2: {digests:?}");
        for &node in &command.participants {
            let digest = summary.others.get(&name(node));
            let has_reloaded = digest.is_some_and(|digest| has_run(node, digest));
            assert!(has_reloaded, "promise 2: {} has not reloaded", name(node));
        }
        if !command.participants.is_empty() {
            self.note("a cluster reloads");
        }
    }

    /// Ends the faults. The nodes have to come to rest, and to follow one more reload.
    fn check_recovery(&mut self) {
        self.loss = 0;
        let file = self.new_file(true, true, false);
        for node in &mut self.nodes {
            node.disk = Rc::clone(&file);
        }
        self.run_for(Duration::from_secs(300));
        for node in 0..self.nodes.len() {
            let daemon = self.daemon(node);
            assert_eq!(daemon.command, None, "promise 5: a command hangs");
            assert_eq!(daemon.machine.poll_timeout(), None, "promise 5");
            assert_eq!(daemon.file_error, None);
            assert!(daemon.unanswered.is_empty(), "a question has no answer");
            let (running, nodes) = (Rc::clone(&daemon.running), &self.nodes);
            let users = nodes.iter().filter_map(|node| node.daemon.as_ref());
            let users = users.filter(|daemon| Rc::ptr_eq(&daemon.running, &running));
            assert!(
                Rc::ptr_eq(&running, &file) || Rc::strong_count(&running) == users.count() + 1,
                "promise 5: a machine keeps old files"
            );
        }
        let scope = self.cluster_scope(Vec::new());
        self.give_command(0, scope, false);
        self.poll(0);
        self.run_for(Duration::from_secs(30));
        for node in 0..self.nodes.len() {
            assert_eq!(self.daemon(node).running.number, file.number);
        }
    }
}

#[test]
fn reloads_keep_their_promises_with_lost_messages_and_restarting_nodes() {
    let configs = [String::new(), format!(", '{PORT}'")].map(|port| {
        let text = format!(
            "[cluster]\nname = 'sim'\nseeds = []\n\
             [[service]]\nname = 'web'\nlisten = ['0.0.0.0:80'{port}]\n"
        );
        Arc::new(chinthe_config::parse(&text, "sim").expect("a valid file").0)
    });
    let mut seen: BTreeMap<_, usize> = BTreeMap::new();
    for seed in 0..SEEDS {
        // The harness shows the output only if the test fails, and then its last line has the seed.
        println!("seed {seed}");
        let mut world = World::new(seed, configs.clone());
        world.schedule(Time::ZERO, Event::Disturb);
        world.run_for(FAULTY_TIME);
        world.check_recovery();
        for (outcome, count) in world.seen {
            *seen.entry(outcome).or_default() += count;
        }
    }
    println!("{seen:#?}");
    // The promises mean little unless the runs reach each kind of outcome.
    assert_eq!(seen.values().filter(|count| **count >= 10).count(), 9);
}
