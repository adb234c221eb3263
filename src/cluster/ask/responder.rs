//! The answering side: passes each question on once, and keeps the answer while its pages are requested.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use super::message::{Header, MAX_ANSWERS, Outbox, Page, Subject};
use chinthe_core::{MemberId, Time};

/// All nodes send their first page at once, so it is short: compressed, it fits into a datagram or two.
const FIRST_PAGE: usize = 4 << 10;
const PAGE: usize = 32 << 10;
/// A question is dropped after this time without a request. Its asker has finished or given up by then.
const KEEP_TIME: Duration = Duration::from_secs(3);
const MAX_QUESTIONS: usize = 4096;

/// Identifies another node's question until it is answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct QuestionId {
    /// The node that asks.
    pub from: MemberId,
    pub(crate) number: u64,
    /// Which part of this node has to answer.
    pub subject: Subject,
}

/// Another node's question.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Question {
    /// For [`Endpoint::answer`](crate::Endpoint::answer).
    pub id: QuestionId,
    /// As the asker has passed it.
    pub body: Vec<u8>,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Responder {
    kept: BTreeMap<QuestionId, Kept>,
}

#[derive(Debug, Clone)]
struct Kept {
    reply_to: SocketAddr,
    until: Time,
    /// The bytes, and when they were made. `None` while the application works on the question.
    answer: Option<(Vec<u8>, Time)>,
}

impl Responder {
    /// Replies to a request for the page at `offset`. Returns whether the question is new, and has to be
    /// passed on.
    pub(crate) fn handle_request(
        &mut self,
        id: QuestionId,
        offset: usize,
        reply_to: SocketAddr,
        outbox: &mut Outbox,
        now: Time,
    ) -> bool {
        if let Some(kept) = self.kept.get_mut(&id) {
            (kept.reply_to, kept.until) = (reply_to, now + KEEP_TIME);
            kept.reply(id.number, offset, outbox, now);
            return false;
        }
        // A new answer would not fit the pages that the asker has.
        if offset > 0 {
            return false;
        }
        // Dropping an answer for a new one could keep all askers from finishing.
        if self.is_full_for(id.subject) {
            outbox.send(reply_to, Header::Wait { id: id.number }, &[]);
            return false;
        }
        let kept = Kept {
            reply_to,
            until: now + KEEP_TIME,
            answer: None,
        };
        self.kept.insert(id, kept);
        true
    }

    pub(crate) fn answer(
        &mut self,
        id: QuestionId,
        bytes: Vec<u8>,
        outbox: &mut Outbox,
        now: Time,
    ) {
        if let Some(kept) = self.kept.get_mut(&id).filter(|kept| kept.answer.is_none()) {
            (kept.answer, kept.until) = (Some((bytes, now)), now + KEEP_TIME);
            kept.reply(id.number, 0, outbox, now);
        }
    }

    /// Drops a question, so that its next request counts as new.
    pub(crate) fn postpone(&mut self, id: QuestionId) {
        self.kept.remove(&id);
    }

    pub(crate) fn drop_expired(&mut self, now: Time) {
        self.kept.retain(|_, kept| now < kept.until);
    }

    pub(crate) fn deadline(&self) -> Option<Time> {
        self.kept.values().map(|kept| kept.until).min()
    }

    /// Each subject has its own bytes, so that long lists of clients delay no command.
    fn is_full_for(&self, subject: Subject) -> bool {
        let kept = self.kept.iter().filter(|(id, _)| id.subject == subject);
        let answers = kept.flat_map(|(_, kept)| &kept.answer);
        let bytes: usize = answers.map(|(bytes, _)| bytes.len()).sum();
        self.kept.len() >= MAX_QUESTIONS || bytes >= MAX_ANSWERS
    }
}

impl Kept {
    fn reply(&self, id: u64, offset: usize, outbox: &mut Outbox, now: Time) {
        let Some((bytes, made_at)) = &self.answer else {
            return outbox.send(self.reply_to, Header::Wait { id }, &[]);
        };
        if let Some(rest) = bytes.get(offset..) {
            let header = Header::Page(Page {
                id,
                offset,
                length: bytes.len(),
                age_ms: now.since(*made_at).as_millis() as u32,
            });
            let size = if offset == 0 { FIRST_PAGE } else { PAGE };
            outbox.send(self.reply_to, header, &rest[..rest.len().min(size)]);
        }
    }
}
