//! The timeline: the events of all nodes, as the background thread stores and exchanges them.
//!
//! Events are not values of gossip, but messages on its channel. So they never queue before an
//! override or a health view, and they outlast the node that has sent them.

mod replica;

use std::net::SocketAddr;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until};

use self::replica::{Peer, Replica};
use crate::cluster::clock_offsets::STEP;
use crate::cluster::gossip_keys;
use chinthe_peers::gossip::{Directory, EventSender};
use chinthe_report::admin::EventLog;
use chinthe_report::telemetry::{Record, log};
use chinthe_wire::random;

/// The shortest time between two pushes of this node's events.
const PUSH_INTERVAL: Duration = Duration::from_millis(100);
/// In a large cluster, the time between two pushes is this much for each peer. So a node receives
/// at most 50 pushes per second, even if all members have events.
const PUSH_INTERVAL_PER_PEER: Duration = Duration::from_millis(20);
/// A message that seems to have been on its way for longer than this is ignored.
const LONGEST_TRANSIT: SignedDuration = SignedDuration::from_secs(1);
/// How many messages of peers can wait. A later request repairs the loss of further ones.
const QUEUE_MESSAGES: usize = 256;

/// The control loop's handle for the timeline.
pub(crate) struct Timeline {
    pub(crate) log: EventLog,
    inherited: Option<oneshot::Sender<String>>,
    peers: watch::Sender<Vec<Peer>>,
    messages: mpsc::Sender<Received>,
}

struct Received {
    from: SocketAddr,
    message: Vec<u8>,
    /// How far the sender's wall clock is ahead of this node's.
    ahead: SignedDuration,
}

impl Timeline {
    /// Returns the handle, and the task that stores and exchanges the events. The task begins after
    /// [`inherit`](Self::inherit). `publish` gets a key and its value for gossip.
    pub(crate) fn new(
        node: String,
        own: log::Events,
        sender: EventSender,
        publish: impl Fn((String, String)),
    ) -> (Self, impl Future<Output = ()>) {
        let log = EventLog::default();
        let (inherited, lines) = oneshot::channel();
        let (messages, received) = mpsc::channel(QUEUE_MESSAGES);
        let (peers, watched_peers) = watch::channel(Vec::new());
        // With 48 bits, the number is exact in each reader of JSON.
        let run = u64::from_le_bytes(random()) >> 16;
        let mut task = Task {
            replica: Replica::new(node, run, log.clone()),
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
            task.replica.inherit(&lines.await.unwrap_or_default());
            task.run(received, publish).await;
        };
        (timeline, run)
    }

    /// Sets the events of the old daemon. Only the first call counts.
    pub(crate) fn inherit(&mut self, lines: String) {
        // The send fails only if the background thread has ended.
        let _ = self.inherited.take().map(|inherited| inherited.send(lines));
    }

    /// Exchanges events with the members of `directory` from now on.
    pub(crate) fn set_peers(&self, directory: &Directory) {
        let running = directory.members.values().filter(|entry| !entry.has_left());
        let peers = running.filter_map(|entry| {
            Some(Peer {
                address: entry.address,
                fingerprint: gossip_keys::events_fingerprint(&entry.values)?,
                is_live: entry.live,
            })
        });
        self.peers.send_replace(peers.collect());
    }

    /// Passes on the message of a peer whose wall clock is `ahead` of this node's. Never blocks.
    pub(crate) fn receive(&self, from: SocketAddr, message: Vec<u8>, ahead: SignedDuration) {
        // See `QUEUE_MESSAGES`.
        let _ = self.messages.try_send(Received {
            from,
            message,
            ahead,
        });
    }
}

struct Task {
    replica: Replica,
    own: log::Events,
    sender: EventSender,
    peers: watch::Receiver<Vec<Peer>>,
    /// The wall clock and the monotonic clock when the task last woke up.
    clocks: (Timestamp, Instant),
}

impl Task {
    async fn run(
        &mut self,
        mut messages: mpsc::Receiver<Received>,
        publish: impl Fn((String, String)),
    ) {
        let mut ticks = interval(log::Events::REFILL_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let mut may_push_at = Instant::now();
        let mut published = None;
        loop {
            tokio::select! {
                Some(record) = self.own.queue.recv() => {
                    self.store(record);
                    self.store_queued_events();
                }
                Some(received) = messages.recv() => self.answer(&received),
                () = sleep_until(may_push_at), if self.replica.has_events_to_push() => {
                    may_push_at = Instant::now() + self.push_interval();
                    self.push();
                }
                _ = ticks.tick() => {
                    self.follow_clock();
                    self.own.refill();
                    self.request_events();
                    if let Some(fingerprint) = self.replica.next_fingerprint_to_publish()
                        && published.replace(fingerprint) != Some(fingerprint)
                    {
                        publish(gossip_keys::events_value(fingerprint));
                    }
                }
            }
        }
    }

    fn store_queued_events(&mut self) {
        while let Ok(record) = self.own.queue.try_recv() {
            self.store(record);
        }
    }

    fn store(&mut self, mut record: Record) {
        self.follow_clock();
        // The clock may have been set back while the event was in the queue.
        record.at = record.at.min(Timestamp::now());
        self.replica.add_own(record);
    }

    /// Moves the stored events along with a step of the wall clock, so that new ones come after them.
    fn follow_clock(&mut self) {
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

    fn answer(&mut self, received: &Received) {
        self.follow_clock();
        let Received {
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
        if let Some(answer) = self.replica.receive(*from, message, *ahead, now) {
            self.send(&answer, &[*from]);
        }
    }

    /// Sends a message after the time of the wall clock that its events refer to: microseconds since
    /// the epoch, in eight bytes.
    fn send(&self, message: &[u8], recipients: &[SocketAddr]) {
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

    fn push(&mut self) {
        let peers = self
            .peers
            .borrow()
            .iter()
            .map(|peer| peer.address)
            .collect::<Vec<_>>();
        let push = self.replica.next_push();
        self.send(&push, &peers);
    }

    fn request_events(&mut self) {
        let peers = self.peers.borrow().clone();
        let random = usize::from_le_bytes(random());
        if let Some((peer, request)) = self.replica.next_request(&peers, random) {
            self.send(&request, &[peer]);
        }
    }
}

/// Pushes the last events of a node that stops: they explain why its VIPs have moved.
impl Drop for Task {
    fn drop(&mut self) {
        self.store_queued_events();
        while self.replica.has_events_to_push() {
            self.push();
        }
    }
}
