//! The messages between two endpoints: a line of JSON, and then a body.

use std::collections::VecDeque;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

/// The longest question, in bytes. With its header it has to fit into one sealed message.
pub(super) const MAX_QUESTION: usize = 60 << 10;
/// The most bytes of the answers to one question. A node that keeps as many about a subject makes no
/// further ones.
pub(super) const MAX_ANSWERS: usize = 32 << 20;

/// What a question is about. It selects the part of the other node that answers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Subject {
    /// Rows of the table of overrides.
    Overrides,
    /// Rows of the table of events.
    Events,
    /// Whether the node applies an operator's command.
    Confirmation,
    /// Whether the asker may take the turn for its commands.
    Turn,
    /// The node's clients and connections.
    Clients,
    /// The node's traffic of the last minute.
    Traffic,
    /// A step of a reload.
    Reload,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Header {
    /// Requests the page at `offset`. With offset 0, the body is the question.
    Request {
        id: u64,
        subject: Subject,
        offset: usize,
    },
    /// The responder runs, and has no answer yet.
    Wait { id: u64 },
    /// The body is a part of an answer.
    Page(Page),
    /// The body has new rows of a table. It gets no reply.
    Push { subject: Subject },
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Page {
    pub(super) id: u64,
    pub(super) offset: usize,
    /// Of the whole answer.
    pub(super) length: usize,
    /// How long ago the answer was made.
    pub(super) age_ms: u32,
}

impl Header {
    /// Splits a message into its header and its body.
    pub(crate) fn split(message: &[u8]) -> Option<(Self, &[u8])> {
        let end = message.iter().position(|byte| *byte == b'\n')?;
        let header = serde_json::from_slice(&message[..end]).ok()?;
        Some((header, &message[end + 1..]))
    }
}

/// The messages that the caller has to send, each with its destination.
#[derive(Debug, Clone, Default)]
pub(crate) struct Outbox(VecDeque<(SocketAddr, Vec<u8>)>);

impl Outbox {
    pub(crate) fn send(&mut self, to: SocketAddr, header: Header, body: &[u8]) {
        let message = [&to_json(&header), &b"\n"[..], body].concat();
        self.0.push_back((to, message));
    }

    pub(crate) fn pop(&mut self) -> Option<(SocketAddr, Vec<u8>)> {
        self.0.pop_front()
    }
}

/// A value that JSON can't express becomes an empty body, which the other node can't read.
pub(crate) fn to_json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).unwrap_or_default()
}
