//! The task that runs the cluster's [`Endpoint`] on the background thread, and the handles by which the
//! other parts reach it.

use std::collections::BTreeMap;
use std::future::pending;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use jiff::Timestamp;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{MissedTickBehavior, interval, sleep};

use chinthe_cluster::publish::Pair;
use chinthe_cluster::{
    Action, Answers, AskId, Endpoint, News, NoAnswer, NodeState, QuestionId, Subject,
};
use chinthe_core::{MemberId, Members};
use chinthe_peers::gossip::MessageSender;
use chinthe_privileged::clock;
use chinthe_report::exchange::{ClockOffsets, EventTable, STEP};
use chinthe_report::reporter::Timeline;
use chinthe_report::telemetry::{Record, log};
use chinthe_wire::{member_id, random};

/// How many messages of other nodes can wait for the task. Further ones are lost.
const QUEUED_MESSAGES: usize = 512;
/// How many questions about one subject can wait. Further ones are repeated.
const QUEUED_QUESTIONS: usize = 64;

/// A message with its sender.
type Received = (MemberId, SocketAddr, Vec<u8>);

/// Asks the other nodes, and gets their questions.
#[derive(Clone)]
pub(crate) struct ClusterLink(mpsc::UnboundedSender<Request>);

/// Each has a task that waits for it, or answers a question that the endpoint keeps. So their number is
/// bounded.
enum Request {
    Ask {
        subject: Subject,
        question: Vec<u8>,
        nodes: Vec<MemberId>,
        timeout: Duration,
        result: oneshot::Sender<Answers>,
    },
    Answer(QuestionId, Vec<u8>),
    Serve(Subject, mpsc::Sender<Question>),
}

/// Another node's question.
pub(crate) struct Question {
    /// The name of that node.
    pub(crate) from: String,
    id: QuestionId,
    body: Vec<u8>,
    link: ClusterLink,
}

impl ClusterLink {
    /// Asks the other `nodes` with these names. The result has each of them.
    pub(crate) async fn ask<Q: Serialize, A: DeserializeOwned>(
        &self,
        subject: Subject,
        question: &Q,
        nodes: Vec<String>,
        timeout: Duration,
    ) -> BTreeMap<String, Result<A, NoAnswer>> {
        let (result, answers) = oneshot::channel();
        self.send(Request::Ask {
            subject,
            question: serde_json::to_vec(question).unwrap_or_default(),
            nodes: nodes.iter().map(|name| member_id(name)).collect(),
            timeout,
            result,
        });
        let mut answers = answers.await.unwrap_or_default();
        let parse = |json: Vec<u8>| serde_json::from_slice(&json).or(Err(NoAnswer::Unreadable));
        let with_answer = |name: String| {
            let answer = answers.remove(&member_id(&name));
            let answer = answer.unwrap_or(Err(NoAnswer::Unreachable));
            (name, answer.and_then(parse))
        };
        nodes.into_iter().map(with_answer).collect()
    }

    /// The other nodes' questions about one subject. Call this once for each subject.
    pub(crate) fn questions(&self, subject: Subject) -> mpsc::Receiver<Question> {
        let (sender, questions) = mpsc::channel(QUEUED_QUESTIONS);
        self.send(Request::Serve(subject, sender));
        questions
    }

    fn send(&self, request: Request) {
        // The send fails only if the daemon stops, or has been replaced.
        let _ = self.0.send(request);
    }
}

impl Question {
    pub(crate) fn read<Q: DeserializeOwned>(&self) -> Option<Q> {
        serde_json::from_slice(&self.body).ok()
    }

    pub(crate) fn answer(self, answer: &impl Serialize) {
        let json = serde_json::to_vec(answer).unwrap_or_default();
        self.link.send(Request::Answer(self.id, json));
    }
}

/// The control loop's end of the link. Dropping it ends nothing, so that the node's last events still
/// leave.
pub(crate) struct LinkControl {
    /// `None` before the first state, and after a new daemon has taken over.
    state: watch::Sender<Option<ControlState>>,
    pub(crate) clock_offsets: Arc<Mutex<ClockOffsets>>,
}

#[derive(Clone)]
struct ControlState {
    node: NodeState,
    names: BTreeMap<MemberId, String>,
}

impl LinkControl {
    pub(crate) fn update(&self, node: NodeState, members: &Members) {
        let names = members.iter().map(|(id, one)| (id, one.name().to_owned()));
        let names = names.collect();
        self.state.send_replace(Some(ControlState { node, names }));
    }

    /// Ends the task. From now on only the new daemon may send.
    pub(crate) fn retire(&self) {
        self.state.send_replace(None);
    }
}

/// What the task reports to the control loop.
#[derive(Debug)]
pub(crate) enum LinkReport {
    Publish(Pair),
    News(News),
}

/// The queue for the other nodes' messages.
pub(crate) fn message_queue() -> (mpsc::Sender<Received>, mpsc::Receiver<Received>) {
    mpsc::channel(QUEUED_MESSAGES)
}

/// Returns the handles, and the task. That begins when it has the inherited events and the first state.
pub(crate) fn start(
    node: String,
    own_events: log::Events,
    (sender, messages): (MessageSender, mpsc::Receiver<Received>),
    report: impl Fn(LinkReport) + Send + 'static,
) -> (ClusterLink, LinkControl, Timeline, impl Future<Output = ()>) {
    let (requests, received_requests) = mpsc::unbounded_channel();
    let link = ClusterLink(requests);
    let control = LinkControl {
        state: watch::Sender::new(None),
        clock_offsets: Arc::default(),
    };
    let (timeline, lines) = Timeline::new();
    let (log, offsets) = (timeline.log.clone(), Arc::clone(&control.clock_offsets));
    let (mut states, own_link) = (control.state.subscribe(), link.clone());
    let run = async move {
        let lines: String = lines.await.unwrap_or_default();
        let first = states
            .wait_for(Option::is_some)
            .await
            .map(|state| state.clone());
        let Ok(Some(first)) = first else {
            return;
        };
        // With 48 bits, the number is exact in each reader of JSON.
        let run = u64::from_le_bytes(random()) >> 16;
        let mut events = EventTable::new(node, run, log, offsets, (Timestamp::now(), clock::now()));
        events.add_inherited(&lines);
        let mut task = LinkTask {
            endpoint: Endpoint::new(
                first.node,
                events,
                u64::from_le_bytes(random()),
                clock::now(),
            ),
            names: first.names,
            states,
            own_events,
            sender,
            report: Box::new(report),
            link: own_link,
            asked: BTreeMap::new(),
            servers: BTreeMap::new(),
        };
        task.run(messages, received_requests).await;
    };
    (link, control, timeline, run)
}

struct LinkTask {
    endpoint: Endpoint<EventTable>,
    names: BTreeMap<MemberId, String>,
    states: watch::Receiver<Option<ControlState>>,
    own_events: log::Events,
    sender: MessageSender,
    report: Box<dyn Fn(LinkReport) + Send>,
    link: ClusterLink,
    asked: BTreeMap<AskId, oneshot::Sender<Answers>>,
    servers: BTreeMap<Subject, mpsc::Sender<Question>>,
}

impl LinkTask {
    async fn run(
        &mut self,
        mut messages: mpsc::Receiver<Received>,
        mut requests: mpsc::UnboundedReceiver<Request>,
    ) {
        let mut ticks = interval(log::Events::REFILL_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        while !self.is_retired() {
            self.carry_out_actions();
            let deadline = self.endpoint.deadline();
            let timer = async {
                match deadline {
                    Some(at) => sleep(at.since(clock::now())).await,
                    None => pending().await,
                }
            };
            tokio::select! {
                Ok(()) = self.states.changed() => self.take_state(),
                Some((from, address, message)) = messages.recv() => {
                    self.set_clocks();
                    self.endpoint.receive(from, address, &message, clock::now());
                }
                Some(request) = requests.recv() => self.handle_request(request),
                Some(record) = self.own_events.queue.recv() => {
                    self.store_own_event(record);
                    self.store_queued_events();
                }
                _ = ticks.tick() => {
                    self.set_clocks();
                    self.own_events.refill();
                }
                () = timer => {}
            }
        }
    }

    fn is_retired(&self) -> bool {
        self.states.borrow().is_none()
    }

    fn take_state(&mut self) {
        let state = self.states.borrow_and_update().clone();
        if let Some(ControlState { node, names }) = state {
            self.names = names;
            self.endpoint.update(node, clock::now());
        }
    }

    fn handle_request(&mut self, request: Request) {
        match request {
            Request::Ask {
                subject,
                question,
                nodes,
                timeout,
                result,
            } => {
                let id = (self.endpoint).ask(subject, question, nodes, clock::now() + timeout);
                self.asked.insert(id, result);
            }
            Request::Answer(id, answer) => self.endpoint.answer(id, answer, clock::now()),
            Request::Serve(subject, server) => _ = self.servers.insert(subject, server),
        }
    }

    fn carry_out_actions(&mut self) {
        for action in self.endpoint.poll(clock::now()) {
            match action {
                Action::Send(to, message) => self.sender.send(&message, to),
                Action::Publish(pair) => (self.report)(LinkReport::Publish(pair)),
                Action::Report(news) => (self.report)(LinkReport::News(news)),
                Action::Answer(question) => {
                    let id = question.id;
                    if self.pass_on(question).is_none() {
                        self.endpoint.postpone(id);
                    }
                }
                // The send fails only if the asking task has ended.
                Action::Deliver(id, answers) => {
                    let _ = self.asked.remove(&id).map(|result| result.send(answers));
                }
            }
        }
    }

    fn pass_on(&self, question: chinthe_cluster::Question) -> Option<()> {
        let server = self.servers.get(&question.id.subject)?;
        let question = Question {
            from: self.names.get(&question.id.from)?.clone(),
            id: question.id,
            body: question.body,
            link: self.link.clone(),
        };
        server.try_send(question).ok()
    }

    fn store_queued_events(&mut self) {
        while let Ok(record) = self.own_events.queue.try_recv() {
            self.store_own_event(record);
        }
    }

    fn store_own_event(&mut self, mut record: Record) {
        self.set_clocks();
        // The clock may have been set back while the event was in the queue.
        record.at = record.at.min(Timestamp::now());
        self.endpoint.events().add_own(record);
    }

    fn set_clocks(&mut self) {
        let before = clock::now();
        let (wall, now) = (Timestamp::now(), clock::now());
        // A pause of this thread between the two clocks would look like a step.
        if now.since(before) <= STEP.unsigned_abs() / 10 {
            self.endpoint.events().set_clocks(wall, now);
        }
    }
}

/// Sends a stopping node's last events.
impl Drop for LinkTask {
    fn drop(&mut self) {
        if !self.is_retired() {
            self.store_queued_events();
            self.endpoint.flush(clock::now());
            self.carry_out_actions();
        }
    }
}
