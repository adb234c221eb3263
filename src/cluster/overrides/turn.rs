//! The *turn*: only one node at a time judges and sets overrides, and it has all earlier ones.
//!
//! This is the mutual exclusion of Ricart and Agrawala (1981) on top of *ask*. A node asks all others for
//! their permission. One that has the turn, or has asked for it earlier, delays its answer.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::ask::{Answer, AskId, Asker, NoAnswer, QuestionId, Subject, to_json};
use crate::peer::Peers;
use chinthe_core::{MemberId, OverrideHistory, OverrideStamp, Time};

/// How long a command waits for its node's turn. A silent node takes half of it.
pub const TURN_TIMEOUT: Duration = Duration::from_secs(4);

/// The control loop's request for a turn.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TurnRequest {
    /// Counts the requests of this daemon.
    pub(crate) number: u64,
    /// This node. Of two equal tickets, that of the lower id comes first.
    pub(crate) node: MemberId,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Turn {
    /// The highest ticket so far, of any node: a Lamport clock.
    last_ticket: u64,
    own: Option<Attempt>,
    /// The questions that wait for the end of this node's turn.
    delayed: Vec<QuestionId>,
    /// The questions that the endpoint has to answer now.
    granted: Vec<QuestionId>,
    /// The latest command of this daemon.
    command: Option<OverrideStamp>,
}

#[derive(Debug, Clone)]
struct Attempt {
    request: TurnRequest,
    ticket: u64,
    asked: BTreeMap<MemberId, AskId>,
    /// The nodes that have given their permission, or can't answer, each with its latest command.
    permitted: BTreeMap<MemberId, Option<OverrideStamp>>,
    has_turn: bool,
}

/// The node that requests the turn.
impl Turn {
    /// Takes the control loop's state. Each other `request` than before ends the present turn.
    pub(crate) fn update(&mut self, request: Option<TurnRequest>, command: Option<OverrideStamp>) {
        self.command = command;
        if self.own.as_ref().map(|own| own.request) == request {
            return;
        }
        self.granted.append(&mut self.delayed);
        self.last_ticket = self.last_ticket.saturating_add(1);
        self.own = request.map(|request| Attempt {
            request,
            ticket: self.last_ticket,
            asked: BTreeMap::new(),
            permitted: BTreeMap::new(),
            has_turn: false,
        });
    }

    /// Asks for the missing permissions, and takes the turn if this node's table has all their commands.
    pub(crate) fn ask(
        &mut self,
        peers: &Peers,
        history: &OverrideHistory,
        asker: &mut Asker,
        now: Time,
    ) {
        let Some(own) = self.own.as_mut().filter(|own| !own.has_turn) else {
            return;
        };
        for node in peers
            .keys()
            .filter(|node| !own.permitted.contains_key(*node))
        {
            own.asked.entry(*node).or_insert_with(|| {
                let question = to_json(&own.ticket);
                asker.ask(Subject::Turn, question, [*node], now + TURN_TIMEOUT)
            });
        }
        own.has_turn = peers.keys().all(|node| {
            let command = own.permitted.get(node);
            command.is_some_and(|command| command.is_none_or(|stamp| history.has_seen(stamp)))
        });
    }

    /// Takes the result of a question. Returns the latest command of that `node`.
    pub(crate) fn end_question(
        &mut self,
        id: AskId,
        node: MemberId,
        result: Result<Answer, NoAnswer>,
    ) -> Option<OverrideStamp> {
        let own = (self.own.as_mut()).filter(|own| own.asked.get(&node) == Some(&id))?;
        own.asked.remove(&node);
        let command = match result {
            Ok(answer) => serde_json::from_slice(&answer.bytes).unwrap_or_default(),
            // That node still delays its answer, and gets the question again.
            Err(NoAnswer::Late) => return None,
            Err(_) => None,
        };
        own.permitted.insert(node, command);
        command
    }

    /// The request that has the turn.
    pub(crate) fn held(&self) -> Option<TurnRequest> {
        let own = self.own.as_ref().filter(|own| own.has_turn)?;
        Some(own.request)
    }
}

/// The other nodes.
impl Turn {
    pub(crate) fn handle_question(&mut self, id: QuestionId, question: &[u8]) {
        let ticket: u64 = serde_json::from_slice(question).unwrap_or_default();
        self.last_ticket = self.last_ticket.max(ticket);
        if let Some(own) = &mut self.own {
            if own.has_turn || (own.ticket, own.request.node) < (ticket, id.from) {
                self.delayed.push(id);
                return;
            }
            // A new daemon begins with low tickets, and may overtake a request that the old one has
            // permitted. So a permission for a node voids the one from it.
            own.asked.remove(&id.from);
            own.permitted.remove(&id.from);
        }
        self.granted.push(id);
    }

    /// Removes the questions that get their permission now, and returns each with its answer.
    pub(crate) fn take_answers(&mut self) -> Vec<(QuestionId, Vec<u8>)> {
        let granted = self.granted.drain(..);
        granted.map(|id| (id, to_json(&self.command))).collect()
    }
}
