//! The latest events of the cluster, and subscriptions to new ones.
//!
//! Events get ascending ids as they arrive. Each subscriber reads on from its last id at its own
//! pace. A subscriber that is too slow misses events and delays nothing else.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::fmt::Write as _;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::Stream;
use futures_util::stream::unfold;
use hyper::body::{Bytes, Frame};
use jiff::SignedDuration;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{Instant, timeout};

use super::event_store::{Entry, EventStore, LogPosition, VersionVector};
use super::reader::Reader;
use crate::status::Member;
use crate::telemetry::Record;

/// How many clients of one listener can follow the event stream at once.
pub(super) const MAX_SUBSCRIBERS: usize = 32;
/// How many of the latest events may be about blocks.
const LATEST_BLOCKS: usize = 5;
/// How long a browser waits before it reconnects to the event stream, in milliseconds.
const RETRY_MS: u32 = 1000;

/// An event in JSON.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct StoredEvent {
    /// The event's time in microseconds since the Unix epoch, or more if a later event has arrived
    /// before it. So ids ascend in the order of arrival, even across restarts.
    pub id: u64,
    /// `timestamp`, `level`, `event`, `node`, `run`, `sequence`, and the fields of this kind of event.
    #[serde(flatten)]
    pub fields: Map<String, Value>,
}

/// The document of `/api/v1/events`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct EventList {
    /// The node that has answered. The times of all events are on its clock.
    pub node: String,
    /// The members of the cluster, and former ones that still have events.
    pub nodes: Vec<String>,
    /// How many events the node lost since its start because they came too fast.
    pub dropped: u64,
    /// The events, the oldest first.
    pub events: Vec<StoredEvent>,
}

impl StoredEvent {
    pub(super) fn new(id: u64, record: &Record) -> Self {
        let fields = record.document();
        Self { id, fields }
    }
}

/// The latest events of the cluster. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct EventLog(watch::Sender<EventStore>);

impl EventLog {
    /// Adds an event that has its [origin](Record::set_origin), and wakes the subscribers. The event
    /// is ignored if it, or a later one of its run, was added before.
    pub fn push(&self, record: Record) {
        self.0.send_if_modified(|store| store.add(record));
    }

    /// Adds the events from the disk to the empty log of a starting node.
    pub fn load(&self, records: Vec<Record>) {
        self.0.send_modify(|store| store.load(records));
    }

    /// Adds `step` to the time of the events since the start, after a step of this node's wall clock.
    pub fn shift(&self, step: SignedDuration) {
        self.0.send_modify(|store| store.shift(step));
    }

    /// The highest sequence number of each run that has events.
    pub fn versions(&self) -> VersionVector {
        self.0.borrow().versions()
    }

    /// The first events whose run and sequence number pass `is_wanted`, up to `max_length` bytes of
    /// JSON, and whether there are more.
    pub fn select(
        &self,
        is_wanted: impl Fn(u64, u64) -> bool,
        max_length: usize,
    ) -> (Vec<Record>, bool) {
        let mut records = Vec::new();
        let mut bytes = 0;
        for entry in &self.0.borrow().entries {
            if is_wanted(entry.run, entry.sequence) {
                bytes += entry.json.len();
                if bytes > max_length {
                    return (records, true);
                }
                records.extend(entry.record());
            }
        }
        (records, false)
    }

    /// The events with one of these `names`, in the order of their arrival.
    pub fn named(&self, names: &[&str]) -> Vec<Record> {
        let store = self.0.borrow();
        let found = store
            .entries
            .iter()
            .filter(|entry| names.contains(&&*entry.name));
        found.filter_map(Entry::record).collect()
    }

    /// The events as one line of JSON each, and the position after them.
    pub fn lines(&self) -> (String, LogPosition) {
        self.0.borrow().lines_after(0)
    }

    /// The lines that follow `position`, and the position after them. `None` if the earlier lines have
    /// changed, because the clock was set.
    pub fn lines_after(&self, position: LogPosition) -> Option<(String, LogPosition)> {
        let store = self.0.borrow();
        (store.shifts == position.shifts).then(|| store.lines_after(position.last_id))
    }

    /// Reports each later change of the log.
    pub fn changes(&self) -> LogChanges {
        LogChanges(self.0.subscribe())
    }

    /// The stored events with an id above `id`, each with its id, in the order of their arrival.
    pub(super) fn after(&self, id: u64) -> Vec<(u64, Record)> {
        let entries = &self.0.borrow().entries;
        let first = entries.partition_point(|entry| entry.id <= id);
        entries
            .range(first..)
            .filter_map(|entry| Some((entry.id, entry.record()?)))
            .collect()
    }

    /// The id of the event that has arrived last, and the `count` latest events in the order of time.
    /// Only a few are about blocks.
    pub(super) fn latest(&self, count: usize) -> (u64, Vec<Record>) {
        let store = self.0.borrow();
        let mut entries = Vec::from_iter(&store.entries);
        let last_id = entries.last().map_or(0, |entry| entry.id);
        entries.sort_by_key(|entry| entry.at);
        let mut blocks = entries.iter().filter(|entry| entry.is_about_block).count();
        entries.retain(|entry| {
            blocks -= usize::from(entry.is_about_block);
            !entry.is_about_block || blocks < LATEST_BLOCKS
        });
        let older = entries.len().saturating_sub(count);
        let records = entries.into_iter().skip(older).filter_map(Entry::record);
        (last_id, records.collect())
    }

    /// The names of the `members` and of all other nodes that have events, in ascending order.
    pub(super) fn nodes(&self, members: &[Member]) -> Vec<String> {
        let store = self.0.borrow();
        let mut names = members
            .iter()
            .map(|member| member.name.as_str())
            .collect::<BTreeSet<_>>();
        names.extend(store.entries.iter().map(|entry| &*entry.node));
        names.into_iter().map(str::to_owned).collect()
    }

    /// Subscribes to the events with an id above `after`. `None` if there are too many
    /// `subscribers`.
    pub(super) fn subscribe(
        &self,
        after: u64,
        reader: Reader,
        subscribers: &Arc<Semaphore>,
    ) -> Option<Subscription> {
        let permit = Arc::clone(subscribers).try_acquire_owned().ok()?;
        Some(Subscription {
            log: self.clone(),
            last_id: after,
            reader,
            _permit: permit,
        })
    }
}

/// The changes of an [`EventLog`].
#[derive(Debug)]
pub struct LogChanges(watch::Receiver<EventStore>);

impl LogChanges {
    /// Waits until the log has changed since the last call.
    pub async fn next(&mut self) {
        if self.0.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

/// One subscriber's position in the log.
#[derive(Debug)]
pub(super) struct Subscription {
    log: EventLog,
    last_id: u64,
    reader: Reader,
    _permit: OwnedSemaphorePermit,
}

impl Subscription {
    /// The body of an endless reply: server-sent events (WHATWG HTML, section 9.2).
    ///
    /// The stream has a comment after each `keepalive` without an event. `last_active` is set
    /// whenever the client has taken the previous part, so that the server notices a client that is
    /// gone.
    pub(super) fn into_stream(
        self,
        last_active: Rc<Cell<Instant>>,
        keepalive: Duration,
    ) -> impl Stream<Item = Result<Frame<Bytes>, Infallible>> {
        unfold((self, true), move |(mut subscription, is_first)| {
            let last_active = Rc::clone(&last_active);
            async move {
                last_active.set(Instant::now());
                let text = if is_first {
                    format!("retry: {RETRY_MS}\n\n{}", subscription.read())
                } else {
                    timeout(keepalive, subscription.next())
                        .await
                        .unwrap_or_else(|_| ":\n\n".to_owned())
                };
                Some((Ok(Frame::data(Bytes::from(text))), (subscription, false)))
            }
        })
    }

    /// Waits for at least one event.
    async fn next(&mut self) -> String {
        let mut events = self.log.0.subscribe();
        // The wait can't fail, because this subscription keeps the channel's sender alive.
        let _ = events
            .wait_for(|store| {
                let last = store.entries.back();
                last.is_some_and(|last| last.id > self.last_id)
            })
            .await;
        self.read()
    }

    /// The events since the last call, in the format of server-sent events; empty if there are
    /// none.
    fn read(&mut self) -> String {
        let mut text = String::new();
        for (id, record) in self.log.after(self.last_id) {
            self.last_id = id;
            let json = serde_json::to_string(&StoredEvent::new(id, &self.reader.event(record)))
                .expect("text and numbers can be written as JSON");
            write!(text, "id: {id}\ndata: {json}\n\n").expect("writing to a String cannot fail");
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_few_of_the_latest_events_are_about_blocks() {
        let log = EventLog::default();
        let names = std::iter::once("vip.moved").chain(["client.blocked"; 20]);
        for (sequence, name) in (1..).zip(names) {
            let mut record = Record::message("", Map::new());
            record.text = crate::telemetry::record::Text::Event(name.into());
            record.set_origin("ha1", 1, sequence);
            log.push(record);
        }
        let latest = log
            .latest(10)
            .1
            .into_iter()
            .map(|record| record.position().unwrap().1);
        assert_eq!(latest.collect::<Vec<_>>(), [1, 17, 18, 19, 20, 21]);
    }

    #[test]
    fn the_number_of_subscribers_is_limited_until_one_leaves() {
        let log = EventLog::default();
        let subscribers = Arc::new(Semaphore::new(MAX_SUBSCRIBERS));
        let subscribe = || log.subscribe(0, Reader::default(), &subscribers);
        let mut all: Vec<_> = (0..MAX_SUBSCRIBERS)
            .map(|_| subscribe().expect("a free place"))
            .collect();
        assert!(subscribe().is_none());
        all.pop();
        assert!(subscribe().is_some());
    }
}
