//! The timeline: the events of all nodes, as the background thread stores and exchanges them.
//!
//! Events travel as separate messages on the gossip channel, not as gossip key-value pairs. So they
//! never delay an operator's override or a health check result, and they remain available after the
//! node that sent them is gone.

mod replica;

use std::net::SocketAddr;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until};

use self::replica::{EventLogReplica, EventSyncPeer};
use crate::cluster::clock_offsets::STEP;
use crate::cluster::gossip_keys;
use chinthe_peers::gossip::{Directory, MessageSender};
use chinthe_report::admin::EventLog;
use chinthe_report::telemetry::{Record, log};
use chinthe_wire::random;

/// The shortest time between two messages in which this node sends its new events to the other
/// members.
const PUSH_INTERVAL: Duration = Duration::from_millis(100);
/// In a large cluster, the time between two pushes is this much for each peer. So a node receives
/// at most 50 pushes per second, even if all members have events.
const PUSH_INTERVAL_PER_PEER: Duration = Duration::from_millis(20);
/// A peer's message with events is ignored if its send time differs from its arrival by more than
/// this, after correction for the offset of the peer's clock. That offset is then probably wrong.
const LONGEST_TRANSIT: SignedDuration = SignedDuration::from_secs(1);
/// How many messages from peers can wait for the timeline's task. Further ones are dropped, and the
/// task requests the missing events later.
const QUEUE_MESSAGES: usize = 256;

/// The control loop's handle for the timeline: the log of all nodes' events, which a background
/// task stores and exchanges with the other members.
pub(crate) struct Timeline {
    pub(crate) log: EventLog,
    inherited: Option<oneshot::Sender<String>>,
    peers: watch::Sender<Vec<EventSyncPeer>>,
    messages: mpsc::Sender<ReceivedTimelineMessage>,
}

struct ReceivedTimelineMessage {
    from: SocketAddr,
    message: Vec<u8>,
    /// How far the sender's wall clock is ahead of this node's.
    ahead: SignedDuration,
}

impl Timeline {
    /// Returns the handle, and the task that stores and exchanges the events. The task begins after
    /// [`inherit_events`](Self::inherit_events). It calls `publish` with a key and a value to
    /// gossip.
    pub(crate) fn new(
        node: String,
        own: log::Events,
        sender: MessageSender,
        publish: impl Fn((String, String)),
    ) -> (Self, impl Future<Output = ()>) {
        let log = EventLog::default();
        let (inherited, lines) = oneshot::channel();
        let (messages, received) = mpsc::channel(QUEUE_MESSAGES);
        let (peers, watched_peers) = watch::channel(Vec::new());
        // With 48 bits, the number is exact in each reader of JSON.
        let run = u64::from_le_bytes(random()) >> 16;
        let mut task = TimelineTask {
            replica: EventLogReplica::new(node, run, log.clone()),
            own,
            sender,
            peers: watched_peers,
            clocks: (Timestamp::now(), Instant::now()),
        };
        let timeline = Self {
            log,
            inherited: Some(inherited),
            peers,
            messages,
        };
        let run = async move {
            task.replica
                .add_inherited_events(&lines.await.unwrap_or_default());
            task.run(received, publish).await;
        };
        (timeline, run)
    }

    /// Passes the events of the previous daemon in an upgrade, one line of JSON each, to the
    /// timeline's task, which then starts. Only the first call has an effect.
    pub(crate) fn inherit_events(&mut self, lines: String) {
        // The send fails only if the background thread has ended.
        let _ = self.inherited.take().map(|inherited| inherited.send(lines));
    }

    /// Sets the peers with which the timeline exchanges events: the members in gossip's `directory`
    /// that have not left and that support the exchange.
    pub(crate) fn set_peers(&self, directory: &Directory) {
        let running = directory.members.values().filter(|entry| !entry.has_left());
        let peers = running.filter_map(|entry| {
            Some(EventSyncPeer {
                address: entry.address,
                fingerprint: gossip_keys::parse_events_fingerprint(&entry.values)?,
                is_live: entry.live,
            })
        });
        self.peers.send_replace(peers.collect());
    }

    /// Queues a peer's message for the timeline's task, or drops it if the queue is full. `ahead`
    /// is how far the peer's wall clock is ahead of this node's. Never blocks.
    pub(crate) fn queue_peer_message(
        &self,
        from: SocketAddr,
        message: Vec<u8>,
        ahead: SignedDuration,
    ) {
        // See `QUEUE_MESSAGES`.
        let _ = self.messages.try_send(ReceivedTimelineMessage {
            from,
            message,
            ahead,
        });
    }
}

struct TimelineTask {
    replica: EventLogReplica,
    own: log::Events,
    sender: MessageSender,
    peers: watch::Receiver<Vec<EventSyncPeer>>,
    /// The wall clock and the monotonic clock when the task last woke up.
    clocks: (Timestamp, Instant),
}

impl TimelineTask {
    async fn run(
        &mut self,
        mut messages: mpsc::Receiver<ReceivedTimelineMessage>,
        publish: impl Fn((String, String)),
    ) {
        let mut ticks = interval(log::Events::REFILL_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let mut may_push_at = Instant::now();
        let mut published = None;
        loop {
            tokio::select! {
                Some(record) = self.own.queue.recv() => {
                    self.store_own_event(record);
                    self.store_queued_events();
                }
                Some(received) = messages.recv() => self.handle_peer_message(&received),
                () = sleep_until(may_push_at), if self.replica.has_events_to_push() => {
                    may_push_at = Instant::now() + self.push_interval();
                    self.push_new_events();
                }
                _ = ticks.tick() => {
                    self.compensate_clock_step();
                    self.own.refill();
                    self.request_missing_events();
                    if let Some(fingerprint) = self.replica.next_fingerprint_to_publish()
                        && published.replace(fingerprint) != Some(fingerprint)
                    {
                        publish(gossip_keys::events_fingerprint_gossip_value(fingerprint));
                    }
                }
            }
        }
    }

    fn store_queued_events(&mut self) {
        while let Ok(record) = self.own.queue.try_recv() {
            self.store_own_event(record);
        }
    }

    fn store_own_event(&mut self, mut record: Record) {
        self.compensate_clock_step();
        // The clock may have been set back while the event was in the queue.
        record.at = record.at.min(Timestamp::now());
        self.replica.add_own_event(record);
    }

    /// Detects a step of this node's wall clock, and shifts the times of the stored events by the
    /// same amount, so that new events still sort after them.
    fn compensate_clock_step(&mut self) {
        let before = Instant::now();
        let (wall, now) = (Timestamp::now(), Instant::now());
        // A pause of this thread between the two clocks would look like a step.
        if now - before > STEP.unsigned_abs() / 10 {
            return;
        }
        let (last_wall, last) = std::mem::replace(&mut self.clocks, (wall, now));
        let elapsed = SignedDuration::try_from(now - last).unwrap_or_default();
        let step = wall.duration_since(last_wall) - elapsed;
        if step.abs() > STEP {
            self.replica.log.shift(step);
        }
    }

    fn handle_peer_message(&mut self, received: &ReceivedTimelineMessage) {
        self.compensate_clock_step();
        let ReceivedTimelineMessage {
            from,
            message,
            ahead,
        } = received;
        let now = Timestamp::now();
        let Some((sent_at, message)) = message.split_first_chunk() else {
            return;
        };
        // After a step of either clock, `ahead` is wrong until the sender's next advertisement. A
        // later request gets the events again.
        let sent_at = SignedDuration::from_micros(i64::from_le_bytes(*sent_at));
        if (now.as_duration() - sent_at + *ahead).abs() > LONGEST_TRANSIT {
            return;
        }
        if let Some(answer) = self.replica.handle_message(*from, message, *ahead, now) {
            self.send_with_timestamp(&answer, &[*from]);
        }
    }

    /// Sends a message to the `recipients`, prefixed with the send time on the wall clock that its
    /// events refer to: microseconds since the epoch, in eight bytes, little-endian.
    fn send_with_timestamp(&self, message: &[u8], recipients: &[SocketAddr]) {
        let (wall, woke_at) = self.clocks;
        let elapsed = SignedDuration::try_from(woke_at.elapsed()).unwrap_or_default();
        let sent_at = wall.checked_add(elapsed).unwrap_or(wall).as_microsecond();
        let bytes = [&sent_at.to_le_bytes(), message].concat();
        self.sender.send(&bytes, recipients);
    }

    fn push_interval(&self) -> Duration {
        let peers = self.peers.borrow().len() as u32;
        PUSH_INTERVAL.max(PUSH_INTERVAL_PER_PEER * peers)
    }

    fn push_new_events(&mut self) {
        let peers = self
            .peers
            .borrow()
            .iter()
            .map(|peer| peer.address)
            .collect::<Vec<_>>();
        let push = self.replica.take_next_push_message();
        self.send_with_timestamp(&push, &peers);
    }

    fn request_missing_events(&mut self) {
        let peers = self.peers.borrow().clone();
        let random = usize::from_le_bytes(random());
        if let Some((peer, request)) = self.replica.next_catch_up_request(&peers, random) {
            self.send_with_timestamp(&request, &[peer]);
        }
    }
}

/// Sends a stopping node's last events to the other members, because these events explain why its
/// VIPs have moved.
impl Drop for TimelineTask {
    fn drop(&mut self) {
        self.store_queued_events();
        while self.replica.has_events_to_push() {
            self.push_new_events();
        }
    }
}
