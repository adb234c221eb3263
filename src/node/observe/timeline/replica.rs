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

use chinthe_config::{is_control, is_name};
use chinthe_report::admin::{EventLog, VersionVector};
use chinthe_report::telemetry::Record;

/// The maximum size of all events in one message, in bytes of JSON. Compressed, they need a few
/// datagrams.
const MAX_BATCH_LENGTH: usize = 12_000;
/// The maximum size of one event from a peer, in bytes of JSON. A larger event is dropped.
const MAX_EVENT_LENGTH: usize = 4000;
/// The maximum length of a text field in an event, in characters. A longer text is truncated.
const MAX_TEXT_LENGTH: usize = 400;

type EventDocument = Map<String, Value>;

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum EventSyncMessage {
    /// New events that have happened on the sender, which it sends to all members without a
    /// request.
    Push(Vec<EventDocument>),
    Request(VersionVector),
    Reply {
        events: Vec<EventDocument>,
        /// The hash of the sender's version vector, which identifies the set of events that it has.
        fingerprint: u64,
        has_more: bool,
    },
}

/// Another member with which this node exchanges events.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct EventSyncPeer {
    pub(crate) address: SocketAddr,
    /// The hash that the member has published by gossip to identify the set of events that it has.
    pub(crate) fingerprint: u64,
    /// Whether gossip has received heartbeats of the member lately.
    pub(crate) is_live: bool,
}

pub(super) struct EventLogReplica {
    node: String,
    run: u64,
    /// The sequence number of the last event that this daemon has created since its start.
    sequence: u64,
    /// The sequence number of this daemon's last event that has been sent to the other members.
    pushed: u64,
    pub(super) log: EventLog,
    /// For each peer, its fingerprint (the hash of its version vector) when this node last fetched
    /// all its events. No further request goes to the peer until that changes. Comparing with the
    /// own fingerprint is not enough: two replicas differ permanently if one has dropped the events
    /// of an old daemon.
    fetched: BTreeMap<SocketAddr, u64>,
    /// This node has sent a request since the last tick. Every peer would reply with the same
    /// events, so a gap in a push then waits for the next tick.
    has_requested: bool,
    /// The replica's fingerprint at the last tick.
    last_fingerprint: Option<u64>,
}

impl EventLogReplica {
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
    pub(super) fn add_inherited_events(&mut self, lines: &str) {
        let read = |line: &str| Record::read(serde_json::from_str(line).ok()?);
        for record in lines.lines().filter_map(read) {
            self.log.push(record);
        }
    }

    pub(super) fn add_own_event(&mut self, mut record: Record) {
        for value in record.fields.values_mut() {
            if let Value::String(text) = value {
                *text = text.chars().take(MAX_TEXT_LENGTH).collect();
            }
        }
        self.sequence += 1;
        record.set_origin(&self.node, self.run, self.sequence);
        self.log.push(record);
    }

    /// A hash of the version vector, which has the highest stored sequence number for each run of a
    /// daemon. Nodes with the same hash have no events to send each other.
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

    /// Encodes the next batch of this node's unsent events as a message for all peers, and records
    /// them as sent.
    pub(super) fn take_next_push_message(&mut self) -> Vec<u8> {
        let is_new = |run, sequence| run == self.run && sequence > self.pushed;
        let (records, has_more) = self.log.select(is_new, MAX_BATCH_LENGTH);
        self.pushed = match records.last().and_then(Record::position) {
            Some((_, sequence)) if has_more => sequence,
            _ => self.sequence,
        };
        encode(&EventSyncMessage::Push(
            records.iter().map(Record::document).collect(),
        ))
    }

    /// Chooses one of the `peers` that may have events which this node lacks, and returns its
    /// address with an encoded request for them. `random` makes the choice. `None` if there is no
    /// such peer.
    pub(super) fn next_catch_up_request(
        &mut self,
        peers: &[EventSyncPeer],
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
        Some((peer.address, self.encode_catch_up_request()))
    }

    fn encode_catch_up_request(&mut self) -> Vec<u8> {
        self.has_requested = true;
        encode(&EventSyncMessage::Request(self.log.versions()))
    }

    /// Handles a peer's message: stores the events in it, or answers a request. `ahead` is how far
    /// the peer's wall clock is ahead of this node's. Returns the message to send back, if any.
    pub(super) fn handle_message(
        &mut self,
        from: SocketAddr,
        message: &[u8],
        ahead: SignedDuration,
        now: Timestamp,
    ) -> Option<Vec<u8>> {
        match serde_json::from_slice(message).ok()? {
            EventSyncMessage::Push(events) => {
                let records = parse_peer_events(events, ahead, now);
                let (run, first) = records.first()?.position()?;
                let last = self.log.versions().get(&run).copied().unwrap_or(0);
                // An earlier push is missing. The version vector can't describe a gap.
                if first > last.saturating_add(1) {
                    return (!self.has_requested).then(|| self.encode_catch_up_request());
                }
                self.add_peer_events(records);
                None
            }
            EventSyncMessage::Request(versions) => {
                let is_missing =
                    |run, sequence| versions.get(&run).is_none_or(|last| sequence > *last);
                let (records, has_more) = self.log.select(is_missing, MAX_BATCH_LENGTH);
                Some(encode(&EventSyncMessage::Reply {
                    events: records.iter().map(Record::document).collect(),
                    fingerprint: self.fingerprint(),
                    has_more,
                }))
            }
            EventSyncMessage::Reply {
                events,
                fingerprint,
                has_more,
            } => {
                let before = self.fingerprint();
                self.add_peer_events(parse_peer_events(events, ahead, now));
                if !has_more {
                    self.fetched.insert(from, fingerprint);
                }
                // Without progress, another peer has sent the same events, and continues.
                (has_more && self.fingerprint() != before).then(|| self.encode_catch_up_request())
            }
        }
    }

    fn add_peer_events(&self, records: Vec<Record>) {
        for record in records {
            if record.position().is_some_and(|(run, _)| run != self.run) {
                self.log.push(record);
            }
        }
    }
}

fn encode(message: &EventSyncMessage) -> Vec<u8> {
    serde_json::to_vec(message).expect("text and numbers can be written as JSON")
}

/// Parses the events from a peer, drops the invalid ones, and converts their times to this node's
/// wall clock. `ahead` is how far the peer's clock is ahead.
fn parse_peer_events(
    events: Vec<EventDocument>,
    ahead: SignedDuration,
    now: Timestamp,
) -> Vec<Record> {
    let read = |event: EventDocument| {
        let fields = event.into_iter().filter_map(|(name, value)| match value {
            Value::String(text) => Some((sanitize_text(&name), sanitize_text(&text).into())),
            Value::Bool(_) | Value::Number(_) => Some((sanitize_text(&name), value)),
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

/// Truncates a text to `MAX_TEXT_LENGTH` characters, and replaces each control character with `?`.
fn sanitize_text(text: &str) -> String {
    let filter = |c: char| if is_control(c) { '?' } else { c };
    text.chars().take(MAX_TEXT_LENGTH).map(filter).collect()
}

#[cfg(test)]
mod tests;
