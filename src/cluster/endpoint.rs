//! [`Endpoint`]: one node's end of *ask* and *replicate*.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;

use crate::ask::{
    Answer, Answers, AskId, Asker, Header, Outbox, Question, QuestionId, Responder, Subject,
};
use crate::overrides::{Confirmations, OverrideTable, Turn, TurnRequest};
use crate::peer::{Peer, Peers};
use crate::publish::{Pair, keys};
use crate::replicate::{Replica, Table};
use chinthe_core::{Input, MemberId, OverrideStamp, Overrides, Time};

/// What the control loop knows, and the endpoint needs. A later state replaces an earlier one.
#[derive(Debug, Clone, Default)]
pub struct NodeState {
    /// The other running nodes.
    pub peers: Peers,
    /// The core's table. The proxy has to apply it already, because the endpoint confirms it.
    pub overrides: Arc<Overrides>,
    /// The latest command that an operator has given on this daemon.
    pub command: Option<OverrideStamp>,
    /// Set while commands wait for the turn.
    pub turn: Option<TurnRequest>,
}

/// What the endpoint has learned, for [`ClusterView::handle_news`](crate::ClusterView::handle_news).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct News {
    /// The fetched overrides.
    pub(crate) inputs: Vec<Input>,
    pub(crate) agreement: Agreement,
}

/// How far the other running nodes agree with this one.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Agreement {
    /// The nodes whose overrides this node has got at some time.
    pub(crate) covered: BTreeSet<MemberId>,
    /// The latest command of this daemon that each node has confirmed.
    pub(crate) confirmed: BTreeMap<MemberId, OverrideStamp>,
    /// The request that has the turn.
    pub(crate) turn: Option<TurnRequest>,
    /// The tables that should have become equal long ago.
    pub(crate) differing: BTreeSet<(MemberId, Subject)>,
}

/// What the caller of an [`Endpoint`] has to do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Send this message to the endpoint at this address. It has less than 64 KiB, and may be lost.
    Send(SocketAddr, Vec<u8>),
    /// Publish this value.
    Publish(Pair),
    /// Pass this to the control loop.
    Report(News),
    /// Let the application [`answer`](Endpoint::answer) this question, or
    /// [`postpone`](Endpoint::postpone) it.
    Answer(Question),
    /// Pass the result of [`ask`](Endpoint::ask) to the part that has asked.
    Deliver(AskId, Answers),
}

/// Asks and answers the other nodes, and replicates the overrides and the events `E`.
///
/// After each other method, after a change of the events, and at the [`deadline`](Self::deadline), the
/// caller carries out what [`poll`](Self::poll) returns.
#[derive(Debug, Clone)]
pub struct Endpoint<E> {
    peers: Peers,
    asker: Asker,
    responder: Responder,
    overrides: Replica<OverrideTable>,
    events: Replica<E>,
    confirmations: Confirmations,
    turn: Turn,
    /// As last reported.
    agreement: Agreement,
    outbox: Outbox,
    actions: VecDeque<Action>,
}

/// The inputs.
impl<E: Table> Endpoint<E> {
    /// `random` has to differ for each daemon.
    pub fn new(state: NodeState, events: E, random: u64, now: Time) -> Self {
        let mut endpoint = Self {
            peers: Peers::new(),
            asker: Asker::new(random),
            responder: Responder::default(),
            overrides: Replica::new(Subject::Overrides, OverrideTable::default()),
            events: Replica::new(Subject::Events, events),
            confirmations: Confirmations::default(),
            turn: Turn::default(),
            agreement: Agreement::default(),
            outbox: Outbox::default(),
            actions: VecDeque::new(),
        };
        endpoint.update(state, now);
        endpoint
    }

    /// Takes the control loop's latest state.
    pub fn update(&mut self, state: NodeState, now: Time) {
        self.peers = state.peers;
        self.overrides.table.replace(&state.overrides);
        self.turn.update(state.turn, state.command);
        if let Some(stamp) = state.command {
            self.confirmations.set_command(stamp, now);
        }
    }

    /// The table of events, to which this node adds its own.
    pub fn events(&mut self) -> &mut E {
        &mut self.events.table
    }

    /// Asks these `nodes`. The result follows as [`Action::Deliver`], at `late_at` at the latest.
    pub fn ask(
        &mut self,
        subject: Subject,
        question: Vec<u8>,
        nodes: impl IntoIterator<Item = MemberId>,
        late_at: Time,
    ) -> AskId {
        self.asker.ask(subject, question, nodes, late_at)
    }

    /// Answers a question of [`Action::Answer`].
    pub fn answer(&mut self, id: QuestionId, answer: Vec<u8>, now: Time) {
        self.responder.answer(id, answer, &mut self.outbox, now);
    }

    /// Drops a question for which the application has no room. It comes again with the next request.
    pub fn postpone(&mut self, id: QuestionId) {
        self.responder.postpone(id);
    }

    /// Takes an authentic `message` of the node `from`. One that this version can't read is ignored.
    pub fn receive(&mut self, from: MemberId, address: SocketAddr, message: &[u8], now: Time) {
        let Some((header, body)) = Header::split(message) else {
            return;
        };
        match header {
            Header::Request {
                id,
                subject,
                offset,
            } => {
                let id = QuestionId {
                    from,
                    number: id,
                    subject,
                };
                if (self.responder).handle_request(id, offset, address, &mut self.outbox, now) {
                    self.handle_question(id, body, now);
                }
            }
            Header::Wait { id } => self.asker.handle_wait(from, id, now),
            Header::Page(page) => self.asker.handle_page(from, page, body, now),
            Header::Push {
                subject: Subject::Events,
            } => self.events.handle_push(from, body, now),
            Header::Push { .. } => {}
        }
    }

    fn handle_question(&mut self, id: QuestionId, body: &[u8], now: Time) {
        match id.subject {
            Subject::Overrides => self.answer(id, self.overrides.rows_for(body, now), now),
            Subject::Events => self.answer(id, self.events.rows_for(body, now), now),
            // Both need a question back to the asker, which this node has to know for that.
            Subject::Confirmation | Subject::Turn if !self.peers.contains_key(&id.from) => {
                self.postpone(id);
            }
            Subject::Turn => self.turn.handle_question(id, body),
            Subject::Confirmation => {
                if self
                    .confirmations
                    .owe(id, body, self.overrides.table.history())
                {
                    self.overrides.fetch_at_once(id.from);
                }
            }
            Subject::Clients | Subject::Traffic | Subject::Reload => {
                let body = body.to_vec();
                self.actions
                    .push_back(Action::Answer(Question { id, body }));
            }
        }
    }

    /// Pushes all remaining events, because the node stops. They explain why its VIPs have moved.
    pub fn flush(&mut self, now: Time) {
        while self.events.table.has_news() {
            self.events.push(&self.peers, &mut self.outbox, now);
        }
    }
}

/// The outputs.
impl<E: Table> Endpoint<E> {
    /// Does all that is due, and returns what the caller has to do.
    pub fn poll(&mut self, now: Time) -> Vec<Action> {
        self.responder.drop_expired(now);
        // A finished question can make another one due.
        loop {
            // First, because `confirm` asks no node whose table this comparison finds equal.
            self.replicate(now);
            self.confirm(now);
            self.take_turns(now);
            self.asker.send_requests(&self.peers, &mut self.outbox, now);
            let Some((id, subject, answers)) = self.asker.take_finished() else {
                break;
            };
            self.handle_answers(id, subject, answers, now);
        }
        self.report(now);
        let messages = std::iter::from_fn(|| self.outbox.pop());
        let messages = messages.map(|(to, message)| Action::Send(to, message));
        messages.chain(self.actions.drain(..)).collect()
    }

    /// When [`poll`](Self::poll) has to run next. `None` at rest.
    pub fn deadline(&self) -> Option<Time> {
        let deadlines = [
            self.asker.deadline(),
            self.responder.deadline(),
            self.overrides.deadline(),
            self.events.deadline(),
        ];
        deadlines.into_iter().flatten().min()
    }

    fn replicate(&mut self, now: Time) {
        let fingerprints = [
            self.overrides.compare(&keys::OVERRIDES, &self.peers, now),
            self.events.compare(&keys::EVENTS, &self.peers, now),
        ];
        self.actions
            .extend(fingerprints.into_iter().flatten().map(Action::Publish));
        self.overrides.begin_due_fetch(&mut self.asker, now);
        self.events.begin_due_fetch(&mut self.asker, now);
        self.events.push_if_due(&self.peers, &mut self.outbox, now);
    }

    fn confirm(&mut self, now: Time) {
        let equal = self.overrides.equal_nodes();
        self.confirmations
            .ask(&self.peers, equal, &mut self.asker, now);
        for id in self.confirmations.take_answerable(&self.overrides.table) {
            self.answer(id, Vec::new(), now);
        }
        // If such a node returns, its next request makes this one fetch again.
        for id in self.confirmations.take_of_stopped_nodes(&self.peers) {
            self.postpone(id);
        }
    }

    fn take_turns(&mut self, now: Time) {
        for (id, answer) in self.turn.take_answers() {
            self.answer(id, answer, now);
        }
        let history = self.overrides.table.history();
        self.turn.ask(&self.peers, history, &mut self.asker, now);
    }

    fn handle_answers(&mut self, id: AskId, subject: Subject, answers: Answers<Answer>, now: Time) {
        let answers = answers.into_iter();
        match subject {
            Subject::Overrides => {
                answers.for_each(|(node, answer)| self.overrides.end_fetch(node, answer.ok(), now));
            }
            Subject::Events => {
                answers.for_each(|(node, answer)| self.events.end_fetch(node, answer.ok(), now));
            }
            Subject::Confirmation => {
                answers.for_each(|(node, one)| self.confirmations.end_question(node, one.is_ok()));
            }
            Subject::Turn => {
                for (node, result) in answers {
                    let command = self.turn.end_question(id, node, result);
                    if command.is_some_and(|one| !self.overrides.table.history().has_seen(one)) {
                        self.overrides.fetch_at_once(node);
                    }
                }
            }
            Subject::Clients | Subject::Traffic | Subject::Reload => {
                let answers = answers.map(|(node, answer)| (node, answer.map(|one| one.bytes)));
                self.actions
                    .push_back(Action::Deliver(id, answers.collect()));
            }
        }
    }

    fn report(&mut self, now: Time) {
        let overrides = self.overrides.differing_nodes(now);
        let events = self.events.differing_nodes(now);
        let differing = (overrides.map(|node| (node, Subject::Overrides)))
            .chain(events.map(|node| (node, Subject::Events)));
        // Without gossip, the published fingerprint is stale, and the status reports the cause.
        let is_live = |node: MemberId| {
            self.peers
                .get(&node)
                .and_then(Peer::entry)
                .is_some_and(|one| one.live)
        };
        let mut differing: BTreeSet<_> = differing.collect();
        differing.retain(|&(node, _)| is_live(node));
        let agreement = Agreement {
            covered: self.overrides.covered_nodes().collect(),
            confirmed: self.confirmations.confirmed.clone(),
            turn: self.turn.held(),
            differing,
        };
        let inputs = std::mem::take(&mut self.overrides.table.inputs);
        if !inputs.is_empty() || agreement != self.agreement {
            self.agreement = agreement.clone();
            self.actions
                .push_back(Action::Report(News { inputs, agreement }));
        }
    }
}
