//! This node's replica of the cluster's events, and the messages that complete the other replicas.
//!
//! ```text
//!   new own events ────────────────── Push ──────> all members
//!   a member has another fingerprint ─ Request ──> that member: this node's version vector
//!                                    <─ Reply ──── the events that the vector lacks, of any node
//! ```
//!
//! A push is not repeated. Each node publishes a fingerprint of its version vector by gossip, so a
//! node that lacks events notices it and requests them. That repairs a lost push and a partition, and
//! gives a restarted node the history, also that of dead nodes. At rest no message is sent.
//!
//! The times in a message are on the sender's wall clock, and those in a replica on its own node's.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::SocketAddr;

use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use chinthe_config::is_name;
use chinthe_report::admin::{EventLog, VersionVector};
use chinthe_report::telemetry::Record;

/// The bytes of JSON that the events of one message have at most. Compressed, they need a few
/// datagrams.
const MAX_BATCH_LENGTH: usize = 12_000;
/// The bytes of JSON that one event has at most.
const MAX_EVENT_LENGTH: usize = 4000;
/// A longer text in an event is cut to this many characters.
const MAX_TEXT_LENGTH: usize = 400;

type Document = Map<String, Value>;

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Message {
    /// The sender's next own events.
    Push(Vec<Document>),
    Request(VersionVector),
    Reply {
        events: Vec<Document>,
        /// The sender's fingerprint.
        fingerprint: u64,
        has_more: bool,
    },
}

/// A member that exchanges events. One of version 0.6.0 doesn't.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Peer {
    pub(crate) address: SocketAddr,
    /// The fingerprint that the member has published.
    pub(crate) fingerprint: u64,
    /// Gossip has had heartbeats of the member lately.
    pub(crate) is_live: bool,
}

pub(super) struct Replica {
    node: String,
    run: u64,
    /// The sequence number of this run's last event.
    sequence: u64,
    /// The sequence number of this run's last event that was pushed.
    pushed: u64,
    pub(super) log: EventLog,
    /// The fingerprint that each peer had when this node got all its events. Two replicas can differ
    /// for good, if one has dropped an old run.
    fetched: BTreeMap<SocketAddr, u64>,
    /// This node has sent a request since the last tick. Every peer would reply with the same
    /// events, so a gap in a push then waits for the next tick.
    has_requested: bool,
    /// The replica's fingerprint at the last tick.
    last_fingerprint: Option<u64>,
}

impl Replica {
    pub(super) fn new(node: String, run: u64, log: EventLog) -> Self {
        Self {
            node,
            run,
            sequence: 0,
            pushed: 0,
            log,
            fetched: BTreeMap::new(),
            has_requested: false,
            last_fingerprint: None,
        }
    }

    /// Adds the events of the old daemon in an upgrade, one line of JSON each.
    pub(super) fn inherit(&mut self, lines: &str) {
        let read = |line: &str| Record::read(serde_json::from_str(line).ok()?);
        for record in lines.lines().filter_map(read) {
            // A daemon of version 0.6.0 has only its own events, and doesn't number them.
            if record.position().is_some() {
                self.log.push(record);
            } else {
                self.add_own(record);
            }
        }
    }

    pub(super) fn add_own(&mut self, mut record: Record) {
        for value in record.fields.values_mut() {
            if let Value::String(text) = value {
                *text = text.chars().take(MAX_TEXT_LENGTH).collect();
            }
        }
        self.sequence += 1;
        record.set_origin(&self.node, self.run, self.sequence);
        self.log.push(record);
    }

    /// A hash of the version vector. Nodes with the same one have nothing to send each other.
    pub(super) fn fingerprint(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        self.log.versions().hash(&mut hasher);
        hasher.finish()
    }

    /// The fingerprint that gossip should publish after this tick. `None` while events keep
    /// arriving: each new value makes all members read the gossip state again, and it would be out
    /// of date on arrival. The first tick always has a value, because peers send events only to
    /// members that have published one.
    pub(super) fn next_fingerprint_to_publish(&mut self) -> Option<u64> {
        let fingerprint = self.fingerprint();
        let last = self.last_fingerprint.replace(fingerprint);
        last.is_none_or(|last| last == fingerprint)
            .then_some(fingerprint)
    }

    pub(super) fn has_events_to_push(&self) -> bool {
        self.pushed < self.sequence
    }

    /// The message for all peers with this node's next events.
    pub(super) fn next_push(&mut self) -> Vec<u8> {
        let is_new = |run, sequence| run == self.run && sequence > self.pushed;
        let (records, has_more) = self.log.select(is_new, MAX_BATCH_LENGTH);
        self.pushed = match records.last().and_then(Record::position) {
            Some((_, sequence)) if has_more => sequence,
            _ => self.sequence,
        };
        encode(&Message::Push(
            records.iter().map(Record::document).collect(),
        ))
    }

    /// A request to one of the `peers` that may have events which this node lacks. `random` chooses
    /// among them.
    pub(super) fn next_request(
        &mut self,
        peers: &[Peer],
        random: usize,
    ) -> Option<(SocketAddr, Vec<u8>)> {
        self.has_requested = false;
        self.fetched
            .retain(|address, _| peers.iter().any(|peer| peer.address == *address));
        let own = self.fingerprint();
        let mut candidates = peers.to_vec();
        candidates.retain(|peer| {
            peer.fingerprint != own && self.fetched.get(&peer.address) != Some(&peer.fingerprint)
        });
        // A new daemon needs a second or two to regard any peer as live.
        if candidates.iter().any(|peer| peer.is_live) {
            candidates.retain(|peer| peer.is_live);
        }
        let peer = candidates.get(random.checked_rem(candidates.len())?)?;
        Some((peer.address, self.request()))
    }

    fn request(&mut self) -> Vec<u8> {
        self.has_requested = true;
        encode(&Message::Request(self.log.versions()))
    }

    /// Handles the message of a peer whose clock is `ahead` of this node's. Returns the answer.
    pub(super) fn receive(
        &mut self,
        from: SocketAddr,
        message: &[u8],
        ahead: SignedDuration,
        now: Timestamp,
    ) -> Option<Vec<u8>> {
        match serde_json::from_slice(message).ok()? {
            Message::Push(events) => {
                let records = read_events(events, ahead, now);
                let (run, first) = records.first()?.position()?;
                let last = self.log.versions().get(&run).copied().unwrap_or(0);
                // An earlier push is missing. The version vector can't describe a gap.
                if first > last.saturating_add(1) {
                    return (!self.has_requested).then(|| self.request());
                }
                self.add_foreign(records);
                None
            }
            Message::Request(versions) => {
                let is_missing =
                    |run, sequence| versions.get(&run).is_none_or(|last| sequence > *last);
                let (records, has_more) = self.log.select(is_missing, MAX_BATCH_LENGTH);
                Some(encode(&Message::Reply {
                    events: records.iter().map(Record::document).collect(),
                    fingerprint: self.fingerprint(),
                    has_more,
                }))
            }
            Message::Reply {
                events,
                fingerprint,
                has_more,
            } => {
                let before = self.fingerprint();
                self.add_foreign(read_events(events, ahead, now));
                if !has_more {
                    self.fetched.insert(from, fingerprint);
                }
                // Without progress, another peer has sent the same events, and continues.
                (has_more && self.fingerprint() != before).then(|| self.request())
            }
        }
    }

    fn add_foreign(&self, records: Vec<Record>) {
        for record in records {
            if record.position().is_some_and(|(run, _)| run != self.run) {
                self.log.push(record);
            }
        }
    }
}

fn encode(message: &Message) -> Vec<u8> {
    serde_json::to_vec(message).expect("text and numbers can be written as JSON")
}

/// The valid events of a peer, with their times on this node's clock.
fn read_events(events: Vec<Document>, ahead: SignedDuration, now: Timestamp) -> Vec<Record> {
    let read = |event: Document| {
        let fields = event.into_iter().filter_map(|(name, value)| match value {
            Value::String(text) => Some((printable(&name), printable(&text).into())),
            Value::Bool(_) | Value::Number(_) => Some((printable(&name), value)),
            Value::Null | Value::Array(_) | Value::Object(_) => None,
        });
        let mut record = Record::read(fields.collect())?;
        // The API adds a field with this name.
        record.fields.shift_remove("id");
        record.at = record.at.checked_sub(ahead).ok()?.min(now);
        (is_name(record.node()) && record.json().len() <= MAX_EVENT_LENGTH).then_some(record)
    };
    events.into_iter().filter_map(read).collect()
}

/// Cuts a text, and replaces all but printable ASCII, as in the other values of gossip.
fn printable(text: &str) -> String {
    let filter = |c: char| {
        if c == ' ' || c.is_ascii_graphic() {
            c
        } else {
            '?'
        }
    };
    text.chars().take(MAX_TEXT_LENGTH).map(filter).collect()
}

#[cfg(test)]
mod tests;
