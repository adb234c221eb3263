//! The events of all nodes as a replicated table.
//!
//! Each daemon numbers its events, and pushes them to all nodes. The summary is a version vector: the
//! highest number of each daemon. So a restarted node gets the history, also that of dead nodes.
//!
//! The times in the rows are on the sender's wall clock, and those in the table on its own node's.

use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::clock_offsets::{ClockOffsets, STEP};
use crate::admin::{EventLog, VersionVector};
use crate::telemetry::Record;
use chinthe_cluster::{Merged, Table};
use chinthe_config::{is_control, is_name};
use chinthe_core::{MemberId, Time, splitmix64};

/// The most bytes of JSON in one push. Compressed, they need a few datagrams.
const MAX_PUSH_LENGTH: usize = 12_000;
/// The maximum size of one event from a peer, in bytes of JSON. A larger event is dropped.
const MAX_EVENT_LENGTH: usize = 4000;
/// The maximum length of a text field in an event, in characters. A longer text is truncated.
const MAX_TEXT_LENGTH: usize = 400;
/// If rows seem to have been read this long before the request or after their arrival, the offset of
/// their sender's clock is wrong.
const TOLERANCE: SignedDuration = SignedDuration::from_secs(1);

type EventDocument = Map<String, Value>;

/// Events on their way to another node.
#[derive(Debug, Serialize, Deserialize)]
pub struct EventRows {
    events: Vec<EventDocument>,
    /// When the sender has read them, on the wall clock that they refer to.
    read_at: Timestamp,
    /// They continue the sender's earlier pushes.
    is_push: bool,
}

/// This node's copy of all events.
pub struct EventTable {
    node: String,
    run: u64,
    /// The number of this daemon's last event, and of the last one that it has pushed.
    sequence: u64,
    pushed: u64,
    log: EventLog,
    fingerprint: u64,
    offsets: Arc<Mutex<ClockOffsets>>,
    /// The same moment on both clocks, as last set.
    clocks: (Timestamp, Time),
}

impl EventTable {
    /// `run` is the random number of this daemon.
    pub fn new(
        node: String,
        run: u64,
        log: EventLog,
        offsets: Arc<Mutex<ClockOffsets>>,
        clocks: (Timestamp, Time),
    ) -> Self {
        let mut table = Self {
            node,
            run,
            sequence: 0,
            pushed: 0,
            log,
            fingerprint: 0,
            offsets,
            clocks,
        };
        table.add([]);
        table
    }

    /// Takes the present time. After a step of the wall clock, the stored events shift by the same amount,
    /// so that new events still sort after them.
    pub fn set_clocks(&mut self, wall: Timestamp, now: Time) {
        let step = wall.duration_since(self.wall_clock_at(now));
        self.clocks = (wall, now);
        if step.abs() > STEP {
            self.log.shift(step);
        }
    }

    fn wall_clock_at(&self, time: Time) -> Timestamp {
        let (wall, known) = self.clocks;
        let later = wall.checked_add(time.since(known));
        let at = later.and_then(|at| at.checked_sub(known.since(time)));
        at.unwrap_or(wall)
    }

    /// Adds the events of the old daemon in an upgrade, one line of JSON each.
    pub fn add_inherited(&mut self, lines: &str) {
        let read = |line: &str| Record::read(serde_json::from_str(line).ok()?);
        self.add(lines.lines().filter_map(read));
    }

    /// Numbers and stores an event of this daemon.
    pub fn add_own(&mut self, mut record: Record) {
        for value in record.fields.values_mut() {
            if let Value::String(text) = value {
                *text = text.chars().take(MAX_TEXT_LENGTH).collect();
            }
        }
        self.sequence += 1;
        record.set_origin(&self.node, self.run, self.sequence);
        self.add([record]);
    }

    fn add(&mut self, records: impl IntoIterator<Item = Record>) {
        for record in records {
            self.log.push(record);
        }
        let numbers = self.log.versions().into_iter().flat_map(<[u64; 2]>::from);
        self.fingerprint = numbers.fold(0, |hash, number| splitmix64(hash ^ number));
    }
}

impl Table for EventTable {
    type Summary = VersionVector;
    type Rows = EventRows;

    const SETTLING_TIME: Duration = Duration::from_secs(1);
    /// A full log drops its oldest daemon, by times that differ a little between the nodes.
    const BECOMES_EQUAL: bool = false;

    fn fingerprint(&self) -> u64 {
        self.fingerprint
    }

    fn summary(&self) -> VersionVector {
        self.log.versions()
    }

    fn rows_missing_from(&self, summary: &VersionVector, now: Time) -> EventRows {
        let is_missing = |run, sequence| summary.get(&run).is_none_or(|last| sequence > *last);
        let (records, _) = self.log.select(is_missing, usize::MAX);
        EventRows {
            events: records.iter().map(Record::document).collect(),
            read_at: self.wall_clock_at(now),
            is_push: false,
        }
    }

    fn merge(&mut self, from: MemberId, rows: EventRows, made: RangeInclusive<Time>) -> Merged {
        let offsets = self.offsets.lock().unwrap_or_else(PoisonError::into_inner);
        let ahead = offsets.estimated_offset(from);
        drop(offsets);
        // After a step of either clock, the offset is wrong until the sender's next advertisement.
        let [asked_at, made_at] = [made.start(), made.end()].map(|at| self.wall_clock_at(*at));
        let is_plausible = |ahead: &SignedDuration| {
            let age_at = |at: Timestamp| at.duration_since(rows.read_at).saturating_add(*ahead);
            age_at(asked_at) <= TOLERANCE && age_at(made_at) >= -TOLERANCE
        };
        let Some(ahead) = ahead.filter(is_plausible) else {
            return Merged::Incomplete;
        };
        let mut records = parse_peer_events(rows.events, ahead, made_at);
        records.retain(|record| record.position().is_some_and(|(run, _)| run != self.run));
        // The version vector can't describe a gap.
        if let Some((run, first)) = records.first().and_then(Record::position)
            && rows.is_push
            && first.saturating_sub(1) > self.log.versions().get(&run).copied().unwrap_or(0)
        {
            return Merged::Incomplete;
        }
        self.add(records);
        Merged::Whole
    }

    fn has_news(&self) -> bool {
        self.pushed < self.sequence
    }

    fn take_news(&mut self, now: Time) -> Option<EventRows> {
        if !self.has_news() {
            return None;
        }
        let is_new = |run, sequence| run == self.run && sequence > self.pushed;
        let (records, has_more) = self.log.select(is_new, MAX_PUSH_LENGTH);
        self.pushed = match records.last().and_then(Record::position) {
            Some((_, sequence)) if has_more => sequence,
            _ => self.sequence,
        };
        Some(EventRows {
            events: records.iter().map(Record::document).collect(),
            read_at: self.wall_clock_at(now),
            is_push: true,
        })
    }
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
