//! The queue of this node's events for the timeline, with a rate limit for each kind of event.
//!
//! The limit is a token bucket before the queue. So a storm of one kind, such as 5,000 backends that
//! fail, displaces no event of another kind. The log has no such limit.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use tokio::sync::mpsc;

use crate::telemetry::event::{Event, LEFT_OUT, VOCABULARY};
use crate::telemetry::record::{Record, Text};

/// The capacity of the queue. It holds the events of many failovers.
const CAPACITY: usize = 1024;
/// How many events of one kind pass at once. After that, one passes for each refill.
pub(super) const BURST: u64 = 50;
/// A storm that doesn't end is reported after this many refills.
const LONGEST_STORM: u32 = 10;

/// What each start reports. The timeline has only `node.ready` for all of them, and the log has each.
const ROUTINE_AT_START: [&str; 6] = [
    "backend.resolved",
    "backend.up",
    "check.up",
    "fence.up",
    "forwarding.up",
    "vip.candidate",
];

type Buckets = BTreeMap<&'static str, Bucket>;

#[derive(Debug, Default)]
struct Bucket {
    used_tokens: AtomicU64,
    /// The events that have found no token since the last refill.
    left_out: AtomicU64,
}

/// The events of one kind that were left out and are not reported yet.
#[derive(Debug, Default)]
struct Storm {
    left_out: u64,
    refills: u32,
}

/// The sending end of the queue.
pub(super) struct EventSender {
    queue: mpsc::Sender<Record>,
    buckets: Arc<Buckets>,
    /// The node has started, and has not been ready yet.
    is_starting: AtomicBool,
    /// Counts the events that had a token and did not fit into the queue.
    pub(super) dropped: Arc<AtomicU64>,
}

/// The receiver of this node's events since the start.
pub struct Events {
    /// The events that have passed the rate limit.
    pub queue: mpsc::Receiver<Record>,
    buckets: Arc<Buckets>,
    storms: BTreeMap<&'static str, Storm>,
}

pub(super) fn event_queue() -> (EventSender, Events) {
    let names = VOCABULARY.iter().map(|event| event.name);
    let limited = names.filter(|name| *name != LEFT_OUT);
    let buckets: Arc<Buckets> = Arc::new(limited.map(|name| (name, Bucket::default())).collect());
    let (sender, receiver) = mpsc::channel(CAPACITY);
    let sender = EventSender {
        queue: sender,
        buckets: Arc::clone(&buckets),
        is_starting: AtomicBool::new(false),
        dropped: Arc::default(),
    };
    let events = Events {
        queue: receiver,
        buckets,
        storms: BTreeMap::new(),
    };
    (sender, events)
}

impl EventSender {
    /// Queues a record if it is an event. Never blocks.
    pub(super) fn send(&self, record: Record) {
        let Text::Event(name) = &record.text else {
            return;
        };
        if matches!(name.as_str(), "node.started" | "node.ready") {
            self.is_starting.store(name == "node.started", Relaxed);
        }
        let is_recovery = record.fields.get("from").is_some_and(|from| from == "down");
        if self.is_starting.load(Relaxed)
            && ROUTINE_AT_START.contains(&name.as_str())
            && !is_recovery
        {
            return;
        }
        if let Some(bucket) = self.buckets.get(name.as_str()) {
            let take = |used| (used < BURST).then_some(used + 1);
            let taken = bucket.used_tokens.fetch_update(Relaxed, Relaxed, take);
            if taken.is_err() {
                bucket.left_out.fetch_add(1, Relaxed);
                return;
            }
        }
        if self.queue.try_send(record).is_err() {
            self.dropped.fetch_add(1, Relaxed);
        }
    }
}

impl Events {
    /// The time between two calls of [`refill`](Self::refill).
    pub const REFILL_INTERVAL: Duration = Duration::from_secs(1);

    /// Adds a token for each kind of event. Emits `events.left_out` for each storm that has ended or
    /// has lasted long.
    pub fn refill(&mut self) {
        for (kind, bucket) in self.buckets.iter() {
            // The update fails if the bucket is full.
            let _ = bucket
                .used_tokens
                .fetch_update(Relaxed, Relaxed, |used| used.checked_sub(1));
            let left_out = bucket.left_out.swap(0, Relaxed);
            let mut storm = self.storms.remove(kind).unwrap_or_default();
            storm.left_out += left_out;
            storm.refills += 1;
            if left_out > 0 && storm.refills < LONGEST_STORM {
                self.storms.insert(kind, storm);
            } else if storm.left_out > 0 {
                let count = storm.left_out;
                Event::EventsLeftOut { kind, count }.emit();
            }
        }
    }
}
