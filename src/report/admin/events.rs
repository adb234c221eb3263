//! The latest events of this node, and subscriptions to new ones.
//!
//! All events are in one ring buffer, with ascending ids. Each subscriber reads on from its last id
//! at its own pace. A subscriber that is too slow misses events and delays nothing else.

use std::cell::Cell;
use std::collections::VecDeque;
use std::convert::Infallible;
use std::fmt::Write as _;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::Stream;
use futures_util::stream::unfold;
use hyper::body::{Bytes, Frame};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{Instant, timeout};

use crate::telemetry::Record;

/// A node stores this many of its latest events.
const MAX_EVENTS: usize = 1000;
/// How many clients of one listener can follow the event stream at once.
pub(super) const MAX_SUBSCRIBERS: usize = 32;
/// How long a browser waits before it reconnects to the event stream, in milliseconds.
const RETRY_MS: u32 = 1000;

/// An event in JSON.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct StoredEvent {
    /// The event's time in microseconds since the Unix epoch, or more if that id is taken. So ids
    /// ascend even across restarts.
    pub id: u64,
    /// `timestamp`, `level`, `event`, and the fields of this kind of event.
    #[serde(flatten)]
    pub fields: Map<String, Value>,
}

/// The document of `/api/v1/events`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct EventList {
    /// The node that logged the events.
    pub node: String,
    /// How many events the node lost since its start because they came too fast.
    pub dropped: u64,
    /// The events, the oldest first.
    pub events: Vec<StoredEvent>,
}

/// The latest events of this node. Clones share them. Each event is also stored as a line of JSON,
/// so that [`save`](Self::save) takes little time during an upgrade.
#[derive(Debug, Clone, Default)]
pub struct EventLog(watch::Sender<VecDeque<(Arc<StoredEvent>, String)>>);

impl EventLog {
    /// Adds an event, and wakes the subscribers.
    pub fn push(&self, record: &Record) {
        let microseconds = u64::try_from(record.at.as_microsecond()).unwrap_or_default();
        let fields = record.document();
        let line =
            serde_json::to_string(&fields).expect("text and numbers can be written as JSON") + "\n";
        self.0.send_modify(|events| {
            let last_id = events.back().map_or(0, |(last, _)| last.id);
            let id = microseconds.max(last_id + 1);
            if events.len() == MAX_EVENTS {
                events.pop_front();
            }
            events.push_back((Arc::new(StoredEvent { id, fields }), line));
        });
    }

    /// The events as one line of JSON each, for the new daemon of an upgrade.
    pub fn save(&self) -> String {
        self.0
            .borrow()
            .iter()
            .map(|(_, line)| line.as_str())
            .collect()
    }

    /// The stored events with an id above `id`.
    pub(super) fn after(&self, id: u64) -> Vec<Arc<StoredEvent>> {
        let events = self.0.borrow();
        let first = events.partition_point(|(event, _)| event.id <= id);
        events
            .range(first..)
            .map(|(event, _)| Arc::clone(event))
            .collect()
    }

    /// Subscribes to the events with an id above `after`. `None` if there are too many
    /// `subscribers`.
    pub(super) fn subscribe(
        &self,
        after: u64,
        subscribers: &Arc<Semaphore>,
    ) -> Option<Subscription> {
        let permit = Arc::clone(subscribers).try_acquire_owned().ok()?;
        Some(Subscription {
            log: self.clone(),
            last_id: after,
            _permit: permit,
        })
    }
}

/// One subscriber's position in the log.
#[derive(Debug)]
pub(super) struct Subscription {
    log: EventLog,
    last_id: u64,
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
            .wait_for(|events| {
                events
                    .back()
                    .is_some_and(|(last, _)| last.id > self.last_id)
            })
            .await;
        self.read()
    }

    /// The events since the last call, in the format of server-sent events; empty if there are
    /// none.
    fn read(&mut self) -> String {
        let mut text = String::new();
        for event in self.log.after(self.last_id) {
            self.last_id = event.id;
            let json =
                serde_json::to_string(&*event).expect("text and numbers can be written as JSON");
            write!(text, "id: {}\ndata: {json}\n\n", event.id)
                .expect("writing to a String cannot fail");
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(microsecond: i64) -> Record {
        let at = jiff::Timestamp::from_microsecond(microsecond).expect("a valid timestamp");
        Record {
            at,
            ..Record::message("vip.moved", Map::new())
        }
    }

    fn ids(log: &EventLog, after: u64) -> Vec<u64> {
        log.after(after).iter().map(|event| event.id).collect()
    }

    #[test]
    fn ids_ascend_even_if_the_clock_is_set_back() {
        let log = EventLog::default();
        for microsecond in [100, 100, 90, 200] {
            log.push(&event(microsecond));
        }
        assert_eq!(ids(&log, 0), [100, 101, 102, 200]);
        assert_eq!(ids(&log, 101), [102, 200]);
        assert_eq!(ids(&log, 150), [200]);
        assert_eq!(ids(&log, 200), [0; 0]);
    }

    #[test]
    fn a_full_log_drops_its_oldest_events() {
        let log = EventLog::default();
        for microsecond in 0..MAX_EVENTS as i64 + 5 {
            log.push(&event(microsecond + 1));
        }
        assert_eq!((ids(&log, 0).len(), ids(&log, 0)[0]), (MAX_EVENTS, 6));
    }

    #[test]
    fn the_number_of_subscribers_is_limited_until_one_leaves() {
        let log = EventLog::default();
        let subscribers = Arc::new(Semaphore::new(MAX_SUBSCRIBERS));
        let subscribe = || log.subscribe(0, &subscribers);
        let mut all: Vec<_> = (0..MAX_SUBSCRIBERS)
            .map(|_| subscribe().expect("a free place"))
            .collect();
        assert!(subscribe().is_none());
        all.pop();
        assert!(subscribe().is_some());
    }
}
