//! The asking side: repeats each request until its page arrives, and collects the answers.

use std::collections::BTreeMap;
use std::time::Duration;

use super::message::{Header, MAX_ANSWERS, MAX_QUESTION, Outbox, Page, Subject};
use crate::peer::{Peer, Peers};
use chinthe_core::{MemberId, Time};

const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// After a `Wait`, a request only shows that both sides still run, or replaces a lost first page.
const WAIT_INTERVAL: Duration = Duration::from_millis(250);
/// A node is silent after this many requests without a reply. A count, unlike a time, doesn't blame it
/// for a pause of this node.
const MAX_TRIES: u8 = 20;
/// How many long pages are on their way at a time, for all questions together.
const WINDOW: usize = 8;

/// The number of one of this node's questions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct AskId(u64);

/// The result for each node that was asked.
pub type Answers<T = Vec<u8>> = BTreeMap<MemberId, Result<T, NoAnswer>>;

/// Why a node's answer is missing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum NoAnswer {
    #[error("it is dead or can't be reached")]
    Unreachable,
    #[error("it runs another version of chinthe")]
    OtherVersion,
    #[error("it doesn't answer")]
    Silent,
    #[error("no answer in time")]
    Late,
    #[error("the question, or the answers of all nodes together, are too large")]
    TooLarge,
    #[error("its answer can't be read")]
    Unreadable,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Answer {
    pub(crate) bytes: Vec<u8>,
    /// When the other node made it, on this node's clock. That is too late by one packet's delay.
    pub(crate) made_at: Time,
}

#[derive(Debug, Clone)]
pub(crate) struct Asker {
    next_id: u64,
    open: BTreeMap<AskId, Ask>,
}

#[derive(Debug, Clone)]
struct Ask {
    subject: Subject,
    question: Vec<u8>,
    late_at: Time,
    /// How many bytes further answers may have.
    room: usize,
    pending: BTreeMap<MemberId, Transfer>,
    finished: Answers<Answer>,
}

/// The answer of one node on its way.
#[derive(Debug, Clone, Default)]
struct Transfer {
    received: Answer,
    /// Of the whole answer, from its first page.
    length: usize,
    /// The requests since the node's last reply.
    tries: u8,
    /// When the next request is due.
    due_at: Time,
    /// False while a due request waits for a place in the window.
    is_sent: bool,
}

impl Transfer {
    /// The first page is short, and needs no place.
    fn needs_window(&self) -> bool {
        !self.received.bytes.is_empty()
    }
}

impl Asker {
    /// `first_id` has to be random, so that a reply to an earlier daemon fits no question of this one.
    pub(crate) fn new(first_id: u64) -> Self {
        Self {
            next_id: first_id,
            open: BTreeMap::new(),
        }
    }

    pub(crate) fn ask(
        &mut self,
        subject: Subject,
        question: Vec<u8>,
        nodes: impl IntoIterator<Item = MemberId>,
        late_at: Time,
    ) -> AskId {
        let id = AskId(self.next_id);
        self.next_id = self.next_id.wrapping_add(1);
        let pending = nodes.into_iter().map(|node| (node, Transfer::default()));
        let ask = Ask {
            subject,
            question,
            late_at,
            room: MAX_ANSWERS,
            pending: pending.collect(),
            finished: BTreeMap::new(),
        };
        self.open.insert(id, ask);
        id
    }

    pub(crate) fn handle_wait(&mut self, from: MemberId, id: u64, now: Time) {
        let ask = self.open.get_mut(&AskId(id));
        let transfer = ask.and_then(|ask| ask.pending.get_mut(&from));
        if let Some(transfer) = transfer.filter(|transfer| !transfer.needs_window()) {
            (transfer.tries, transfer.due_at) = (0, now + WAIT_INTERVAL);
        }
    }

    pub(crate) fn handle_page(&mut self, from: MemberId, page: Page, bytes: &[u8], now: Time) {
        let Some(ask) = self.open.get_mut(&AskId(page.id)) else {
            return;
        };
        let transfer = ask.pending.get_mut(&from);
        let Some(transfer) = transfer.filter(|one| one.received.bytes.len() == page.offset) else {
            return;
        };
        if page.offset == 0 {
            let Some(room) = ask.room.checked_sub(page.length) else {
                return ask.finish(from, Err(NoAnswer::TooLarge));
            };
            (ask.room, transfer.length) = (room, page.length);
            transfer.received.made_at = now - Duration::from_millis(page.age_ms.into());
        } else if page.length != transfer.length {
            // The responder has made another answer.
            return ask.finish(from, Err(NoAnswer::Unreadable));
        }
        transfer.received.bytes.extend(bytes);
        (transfer.tries, transfer.due_at, transfer.is_sent) = (0, now, false);
        if transfer.received.bytes.len() >= transfer.length {
            let answer = std::mem::take(&mut transfer.received);
            ask.finish(from, Ok(answer));
        }
    }

    /// Gives up the nodes that won't answer, and sends the requests that are due.
    pub(crate) fn send_requests(&mut self, peers: &Peers, outbox: &mut Outbox, now: Time) {
        let mut due = Vec::new();
        let mut free = WINDOW;
        for (AskId(id), ask) in &mut self.open {
            ask.give_up(peers, now);
            for (node, transfer) in &mut ask.pending {
                if now >= transfer.due_at {
                    transfer.is_sent = false;
                    due.push((*id, ask.subject, &ask.question, node, transfer));
                } else if transfer.needs_window() {
                    free = free.saturating_sub(1);
                }
            }
        }
        // The transfers take turns, because a responder drops an answer that is not requested.
        due.sort_by_key(|(.., transfer)| transfer.due_at);
        for (id, subject, question, node, transfer) in due {
            if transfer.needs_window() {
                let Some(left) = free.checked_sub(1) else {
                    continue;
                };
                free = left;
            }
            transfer.tries += 1;
            (transfer.due_at, transfer.is_sent) = (now + RETRY_INTERVAL, true);
            if let Some(address) = peers.get(node).and_then(Peer::address) {
                let offset = transfer.received.bytes.len();
                let body = if offset == 0 { &question[..] } else { &[] };
                outbox.send(
                    address,
                    Header::Request {
                        id,
                        subject,
                        offset,
                    },
                    body,
                );
            }
        }
    }

    /// Removes a question that has a result for each of its nodes.
    pub(crate) fn take_finished(&mut self) -> Option<(AskId, Subject, Answers<Answer>)> {
        let (&id, _) = self.open.iter().find(|(_, ask)| ask.pending.is_empty())?;
        let ask = self.open.remove(&id)?;
        Some((id, ask.subject, ask.finished))
    }

    pub(crate) fn deadline(&self) -> Option<Time> {
        let of_ask = |ask: &Ask| {
            let retries =
                (ask.pending.values()).filter_map(|one| one.is_sent.then_some(one.due_at));
            retries.fold(ask.late_at, Time::min)
        };
        self.open.values().map(of_ask).min()
    }
}

impl Ask {
    fn finish(&mut self, node: MemberId, result: Result<Answer, NoAnswer>) {
        self.pending.remove(&node);
        self.finished.insert(node, result);
    }

    fn give_up(&mut self, peers: &Peers, now: Time) {
        self.pending.retain(|node, transfer| {
            let is_due = now >= transfer.due_at;
            let reason = match peers.get(node) {
                None => NoAnswer::Unreachable,
                Some(Peer::OtherVersion) => NoAnswer::OtherVersion,
                _ if self.question.len() > MAX_QUESTION => NoAnswer::TooLarge,
                _ if is_due && transfer.tries >= MAX_TRIES => NoAnswer::Silent,
                _ if now >= self.late_at => NoAnswer::Late,
                _ => return true,
            };
            self.finished.insert(*node, Err(reason));
            false
        });
    }
}
