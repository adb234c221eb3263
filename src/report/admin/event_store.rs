//! The stored events of all nodes, within limits.
//!
//! Each daemon process draws a random number for its *run*, and numbers its events from 1 upwards.
//! The highest number of each run is a version vector, from which another node can compute the
//! events that this one lacks.

use std::collections::{BTreeMap, VecDeque};

use jiff::{SignedDuration, Timestamp};

use crate::telemetry::Record;
use chinthe_config::MAX_NODES;

/// A node stores this many events of the cluster.
const MAX_EVENTS: usize = 2000;
/// It also stores this many about blocks. A program such as fail2ban causes them without end.
const MAX_BLOCK_EVENTS: usize = 500;
/// A node stores the events of this many runs. Each start and each upgrade of a node adds one.
const MAX_RUNS: usize = 4 * MAX_NODES;

/// The highest sequence number of each run.
pub type VersionVector = BTreeMap<u64, u64>;

/// An event in the store.
#[derive(Debug)]
pub(super) struct Entry {
    /// See [`StoredEvent::id`](super::StoredEvent::id).
    pub(super) id: u64,
    pub(super) at: Timestamp,
    pub(super) name: Box<str>,
    pub(super) is_about_block: bool,
    pub(super) node: Box<str>,
    /// The event as JSON. A [`Record`] needs several times the memory, and an upgrade would have to
    /// encode it.
    pub(super) json: Box<str>,
    pub(super) run: u64,
    pub(super) sequence: u64,
}

impl Entry {
    pub(super) fn record(&self) -> Option<Record> {
        Record::read(serde_json::from_str(&self.json).ok()?)
    }
}

#[derive(Debug, Clone, Copy)]
struct LastEvent {
    sequence: u64,
    at: Timestamp,
}

/// The events in the order of their arrival. The last event of each run is among them.
#[derive(Debug, Default)]
pub(super) struct EventStore {
    pub(super) entries: VecDeque<Entry>,
    last_id: u64,
    /// The id of the last event that was read from the disk.
    last_loaded_id: u64,
    runs: BTreeMap<u64, LastEvent>,
    /// How many entries are about blocks, and how many of the others have each name.
    blocks: usize,
    counts: BTreeMap<String, usize>,
    /// How often the times of all events were shifted.
    pub(super) shifts: u64,
}

/// How far a reader has got in the lines of the events.
#[derive(Debug, Clone, Copy)]
pub struct LogPosition {
    pub(super) last_id: u64,
    pub(super) shifts: u64,
}

impl EventStore {
    /// Adds an event. Returns false if it has no position, or if its run has a later event already.
    pub(super) fn add(&mut self, mut record: Record) -> bool {
        let Some((run, sequence)) = record.position() else {
            return false;
        };
        if let Some(last) = self.runs.get(&run) {
            if sequence <= last.sequence {
                return false;
            }
            // The estimate of a clock's offset varies a little, and must not reorder a run.
            record.at = record.at.max(last.at);
        }
        let at = record.at;
        self.runs.insert(run, LastEvent { sequence, at });
        let is_about_block = record.is_about_block();
        if is_about_block {
            self.blocks += 1;
        } else {
            *self.counts.entry(record.name().to_owned()).or_default() += 1;
        }
        let microseconds = u64::try_from(at.as_microsecond()).unwrap_or_default();
        self.last_id = microseconds.max(self.last_id + 1);
        self.entries.push_back(Entry {
            id: self.last_id,
            at,
            name: record.name().into(),
            is_about_block,
            node: record.node().into(),
            json: record.json().into(),
            run,
            sequence,
        });
        if self.runs.len() > MAX_RUNS {
            self.remove_oldest_run();
        }
        if self.blocks > MAX_BLOCK_EVENTS
            && let Some(index) = self.oldest_removable(|entry| entry.is_about_block)
        {
            self.remove(index);
        }
        if self.entries.len() - self.blocks > MAX_EVENTS {
            self.remove_most_frequent();
        }
        true
    }

    pub(super) fn versions(&self) -> VersionVector {
        let runs = self.runs.iter();
        runs.map(|(run, last)| (*run, last.sequence)).collect()
    }

    /// The events with an id above `id` as lines of JSON, and the position after them.
    pub(super) fn lines_after(&self, id: u64) -> (String, LogPosition) {
        let first = self.entries.partition_point(|entry| entry.id <= id);
        let entries = self.entries.range(first..);
        let position = LogPosition {
            last_id: self.last_id,
            shifts: self.shifts,
        };
        (
            entries.flat_map(|entry| [&*entry.json, "\n"]).collect(),
            position,
        )
    }

    /// Adds the events from the disk to an empty store.
    pub(super) fn load(&mut self, records: Vec<Record>) {
        for record in records {
            self.add(record);
        }
        self.last_loaded_id = self.last_id;
    }

    /// Adds `step` to the time of all events, except those from the disk. A clock is usually set soon
    /// after a boot, and was right before it.
    pub(super) fn shift(&mut self, step: SignedDuration) {
        self.shifts += 1;
        for entry in self
            .entries
            .iter_mut()
            .filter(|entry| entry.id > self.last_loaded_id)
        {
            entry.at = entry.at.checked_add(step).unwrap_or(entry.at);
            if let Some(mut record) = entry.record() {
                record.at = entry.at;
                entry.json = record.json().into();
            }
            if let Some(last) = self.runs.get_mut(&entry.run) {
                last.at = entry.at;
            }
        }
    }

    fn remove_oldest_run(&mut self) {
        let oldest = self.runs.iter().min_by_key(|(_, last)| last.at);
        let Some((&run, _)) = oldest else {
            return;
        };
        self.runs.remove(&run);
        while let Some(index) = self.entries.iter().position(|entry| entry.run == run) {
            self.remove(index);
        }
    }

    /// Removes the oldest event of the most frequent kind. So a backend that flaps for a night
    /// doesn't displace the takeovers and overrides.
    fn remove_most_frequent(&mut self) {
        let frequent = self.counts.iter().max_by_key(|(_, count)| **count);
        let is_frequent = |entry: &Entry| frequent.is_some_and(|(name, _)| **name == *entry.name);
        let index = self.oldest_removable(is_frequent);
        if let Some(index) = index.or_else(|| self.oldest_removable(|_| true)) {
            self.remove(index);
        }
    }

    /// The last event of a run stays, so that each node gets the same version vector.
    fn oldest_removable(&self, is_selected: impl Fn(&Entry) -> bool) -> Option<usize> {
        self.entries.iter().position(|entry| {
            let last = || self.runs.get(&entry.run);
            is_selected(entry) && last().is_none_or(|last| last.sequence != entry.sequence)
        })
    }

    fn remove(&mut self, index: usize) {
        let Some(entry) = self.entries.remove(index) else {
            return;
        };
        if entry.is_about_block {
            self.blocks -= 1;
            return;
        }
        let name = &*entry.name;
        match self.counts.get_mut(name) {
            Some(count) if *count > 1 => *count -= 1,
            _ => _ = self.counts.remove(name),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::telemetry::record::Text;

    fn event(name: &str, run: u64, sequence: u64, microsecond: i64) -> Record {
        let mut record = Record {
            at: Timestamp::from_microsecond(microsecond).expect("a valid timestamp"),
            text: Text::Event(name.into()),
            ..Record::message("", serde_json::Map::new())
        };
        record.set_origin("ha1", run, sequence);
        record
    }

    #[test]
    fn ids_ascend_even_if_an_older_event_arrives_and_no_event_is_stored_twice() {
        let mut store = EventStore::default();
        for (run, microsecond) in [(1, 100), (2, 100), (3, 90), (3, 90), (4, 200)] {
            store.add(event("vip.moved", run, 1, microsecond));
        }
        let ids = store
            .entries
            .iter()
            .map(|entry| entry.id)
            .collect::<Vec<_>>();
        assert_eq!(ids, [100, 101, 102, 200]);
    }

    #[test]
    fn a_step_of_the_clock_moves_only_the_events_since_the_start() {
        let mut store = EventStore::default();
        store.load(vec![event("node.stopping", 1, 1, 5000)]);
        store.add(event("node.started", 2, 1, 100));
        store.shift(SignedDuration::from_micros(6000));
        store.add(event("node.ready", 2, 2, 6050));
        let times = store.entries.iter().map(|entry| entry.at.as_microsecond());
        assert!(times.eq([5000, 6100, 6100]));
    }

    #[test]
    fn a_full_store_drops_the_oldest_events_of_the_most_frequent_kind() {
        let mut store = EventStore::default();
        store.add(event("override.set", 1, 1, 0));
        for sequence in 2..=MAX_EVENTS as u64 + 5 {
            store.add(event("backend.down", 1, sequence, 0));
        }
        let first = store
            .entries
            .iter()
            .take(2)
            .map(|entry| entry.sequence)
            .collect::<Vec<_>>();
        assert_eq!((store.entries.len(), first), (MAX_EVENTS, vec![1, 7]));
    }

    #[test]
    fn the_events_of_blocks_displace_no_others() {
        let mut store = EventStore::default();
        let mut left_out = event("events.left_out", 1, 0, 0);
        left_out
            .fields
            .insert("kind".into(), "client.blocked".into());
        let others = std::iter::repeat_n(event("backend.down", 1, 0, 0), MAX_EVENTS);
        let blocks = [
            event("client.blocked", 1, 0, 0),
            event("client.unblocked", 1, 0, 0),
            left_out,
        ];
        let blocks = blocks.into_iter().cycle().take(2 * MAX_BLOCK_EVENTS);
        for (sequence, mut record) in (1..).zip(others.chain(blocks)) {
            record.set_origin("ha1", 1, sequence);
            store.add(record);
        }
        let kept = store
            .entries
            .iter()
            .filter(|entry| &*entry.name == "backend.down");
        assert_eq!(
            (kept.count(), store.entries.len()),
            (MAX_EVENTS, MAX_EVENTS + MAX_BLOCK_EVENTS)
        );
    }

    #[test]
    fn the_runs_that_have_ended_first_are_forgotten() {
        let mut store = EventStore::default();
        for run in 0..MAX_RUNS as u64 + 5 {
            store.add(event("node.started", run, 1, 1000 - run.cast_signed()));
        }
        assert!(store.versions().into_keys().eq(0..MAX_RUNS as u64));
        assert_eq!(store.entries.len(), MAX_RUNS);
    }
}
