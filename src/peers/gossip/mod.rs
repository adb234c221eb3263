//! Gossip: the values that every node publishes for all others.
//!
//! The `chitchat` library distributes them. It is fast enough for health views
//! and addresses, but it notices a dead node only after seconds. No takeover depends on it.
//!
//! ```text
//!   driver ── receive() ──> open ──> decode ──> chitchat ──> Directory ──> Report ──> driver
//!          ── publish() ─────────────────────────> │
//!          ── set_peers() ───────────────────────> │
//!          <── datagrams ── seal <── encode <──────┘           all of this on the thread "gossip"
//! ```
//!
//! chitchat trusts its peers: a single forged datagram can stop it or change any value. This module
//! adds
//!
//! * **sealing** (`transport`): chitchat gets only datagrams of nodes that have the cluster's
//!   secret;
//! * **limits** (`limits`): a node with the secret can't fill the memory of the others;
//! * **restarts** (`supervisor`): when chitchat fails, a new instance continues with all members
//!   and values;
//! * **speed** (`instance`): changes reach all members within milliseconds instead of the next
//!   gossip interval.
//!
//! The messages of `chinthe_cluster::Endpoint` use the same sealed channel, and bypass chitchat: see
//! [`MessageSender`].

mod codec;
mod context;
mod instance;
mod limits;
mod supervisor;
mod transport;
mod view;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::sync::{Notify, mpsc, watch};

use crate::identity::Identity;
use chinthe_cluster::publish::{Directory, keys};
use chinthe_core::MemberId;
use chinthe_wire::seal::{Channel, Reject};

pub use self::codec::fuzz;

use self::context::Context;
use self::limits::is_valid_value;
use self::supervisor::WallClock;
pub(crate) use self::transport::lock;
use self::transport::{Datagram, SealedChannel};

/// The name of the gossip thread.
pub const THREAD: &str = "gossip";

/// Enough datagrams for 16 of the longest messages, which a new node gets. Gossip repeats what is
/// lost.
const INBOX_SIZE: usize = 1024;

/// Sends a datagram to another node, or loses it. Called on the gossip thread, so it must not
/// block.
pub(crate) type SendDatagram = Box<dyn Fn(&[u8], SocketAddr, Urgency) + Send + Sync>;

/// Whether a datagram may wait a little.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Urgency {
    /// It has to leave at once.
    News,
    /// It has only heartbeats.
    Routine,
}

/// Receives the reports on the gossip thread, so it must not block.
pub(crate) type Reporter = Arc<dyn Fn(Report) + Send + Sync>;

/// A report of the gossip thread to the control loop.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Report {
    /// The other nodes or their values have changed. At most every 20 ms.
    Directory(Directory),
    /// A message of another node's [`MessageSender`].
    Message {
        /// The sender.
        member: MemberId,
        /// The sender's address.
        from: SocketAddr,
        /// At most 64 KiB.
        message: Vec<u8>,
    },
    /// Another running node has this node's name. Reported once for each address.
    NameTaken {
        /// The address of the other node.
        address: SocketAddr,
        /// This node started later than the other one.
        younger: bool,
    },
    /// [`MAX_NODES`](chinthe_config::MAX_NODES) running nodes have started before this one.
    /// Repeated while this is so.
    ClusterFull,
    /// Datagrams since the last report. At most twice per second.
    Traffic {
        /// Received datagrams.
        received: u64,
        /// Sent datagrams.
        sent: u64,
        /// The size of the received datagrams.
        bytes_received: u64,
        /// The size of the sent datagrams.
        bytes_sent: u64,
    },
    /// A datagram was refused. [`Reject::Malformed`]: it is authentic, but it is not a chitchat
    /// message.
    Rejected(Reject),
    /// Messages or values were dropped since the last report.
    Dropped {
        /// What was dropped, and why.
        why: Dropped,
        /// The number of messages or values.
        count: u64,
    },
    /// chitchat has failed and will be restarted.
    Died {
        /// Failures since the start of the process.
        restarts: u64,
    },
}

/// What gossip has dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Dropped {
    /// Received datagrams: the queue was full.
    Busy,
    /// Messages to others: they are longer than an envelope allows.
    Large,
    /// Names, addresses, keys or values of other nodes: they are outside the limits.
    Foreign,
}

impl Dropped {
    /// The `reason` in logs and metrics.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Busy => "busy",
            Self::Large => "large",
            Self::Foreign => "foreign",
        }
    }
}

/// Controls the gossip thread. If it is dropped without [`leave`](Self::leave), the others regard
/// this node as crashed.
pub struct Gossip {
    channel: Arc<SealedChannel>,
    shared: Arc<Shared>,
    inbox: mpsc::Sender<Datagram>,
    address: watch::Sender<SocketAddr>,
    leave: watch::Sender<Option<Duration>>,
}

/// Sends messages from any thread, also after this node has left. The recipient
/// gets a [`Report::Message`], unless the message is lost.
pub struct MessageSender {
    channel: Arc<SealedChannel>,
    address: watch::Receiver<SocketAddr>,
}

impl MessageSender {
    /// Sends a message of at most 64 KiB.
    pub fn send(&self, message: &[u8], to: SocketAddr) {
        let own = *self.address.borrow();
        if let Some(bytes) = codec::encode_direct(message) {
            self.channel.seal_and_send(&bytes, own, to, Urgency::News);
        }
    }
}

/// What the driver writes and each instance of chitchat reads.
#[derive(Default)]
struct Shared {
    /// What this node publishes.
    values: Mutex<BTreeMap<String, String>>,
    values_changed: Notify,
    peers: Mutex<BTreeSet<SocketAddr>>,
    peers_changed: Notify,
    /// Datagrams that did not fit into the queue since the last report.
    busy: AtomicU64,
}

impl Gossip {
    /// Starts the gossip thread.
    pub fn start(identity: Identity, send: SendDatagram, report: Reporter) -> io::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .build()?;
        let (gossip, supervisor) = assemble(identity, send, report, Box::new(wall_clock));
        thread::Builder::new()
            .name(THREAD.into())
            .spawn(move || runtime.block_on(supervisor))?;
        Ok(gossip)
    }

    /// A sender for the messages that bypass chitchat.
    pub fn message_sender(&self) -> MessageSender {
        MessageSender {
            channel: Arc::clone(&self.channel),
            address: self.address.subscribe(),
        }
    }

    /// Passes on a datagram of [`Channel::Gossip`]. Never blocks: the datagram is dropped and
    /// counted if the queue is full.
    pub fn receive(&self, datagram: Vec<u8>, from: SocketAddr) {
        let datagram = Datagram {
            bytes: datagram,
            from,
        };
        if self.inbox.try_send(datagram).is_err() {
            self.shared.busy.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Publishes keys with their values for all nodes, at most every 100 ms and together with all
    /// others that have changed. An empty value only replaces an earlier one.
    pub fn publish(&self, values: impl IntoIterator<Item = (String, String)>) {
        let mut published = lock(&self.shared.values);
        for (key, value) in values {
            if published.get(&key).map_or("", String::as_str) == value {
                continue;
            }
            if keys::is_known(&key) && is_valid_value(&value) {
                published.insert(key, value);
                self.shared.values_changed.notify_one();
            } else {
                tracing::error!(
                    key,
                    value,
                    "gossip value was not published: other nodes would refuse it"
                );
            }
        }
    }

    /// Replaces the addresses with which this node begins exchanges: the roster's recipients. New
    /// addresses are contacted at once, and those that do not answer again and again.
    pub fn set_peers(&self, peers: impl IntoIterator<Item = SocketAddr>) {
        *lock(&self.shared.peers) = peers.into_iter().collect();
        self.shared.peers_changed.notify_one();
    }

    /// Tells the others that they reach this node at another address now.
    pub fn set_address(&self, address: SocketAddr) {
        self.address.send_replace(address);
    }

    /// Tells all live members that this node leaves, and stops gossip: when they know it, or after
    /// the timeout. Until [`has_left`](Self::has_left) the driver has to pass on datagrams.
    pub fn leave(&self, timeout: Duration) {
        self.leave.send_replace(Some(timeout));
    }

    /// Whether the gossip thread has ended.
    pub fn has_left(&self) -> bool {
        self.leave.is_closed()
    }
}

impl Shared {
    fn report_busy(&self, report: &Reporter) {
        let count = self.busy.swap(0, Ordering::Relaxed);
        if count > 0 {
            report(Report::Dropped {
                why: Dropped::Busy,
                count,
            });
        }
    }
}

/// The handle, and what the gossip thread runs.
fn assemble(
    identity: Identity,
    send: SendDatagram,
    report: Reporter,
    clock: WallClock,
) -> (Gossip, impl Future<Output = ()>) {
    let (inbox, datagrams) = mpsc::channel(INBOX_SIZE);
    let (leave, leave_receiver) = watch::channel(None);
    let (address, address_receiver) = watch::channel(identity.address);
    let shared = Arc::new(Shared::default());
    let channel = Arc::new(SealedChannel::new(
        identity.envelope(Channel::Gossip),
        send,
        Arc::clone(&report),
        datagrams,
    ));
    let gossip = Gossip {
        channel: Arc::clone(&channel),
        shared: Arc::clone(&shared),
        inbox,
        address,
        leave,
    };
    // The handle notices the end of gossip when `leave_receiver` is dropped.
    let context = Context {
        identity,
        channel,
        report,
        shared,
        directory: Mutex::default(),
    };
    (
        gossip,
        supervisor::run(Arc::new(context), clock, address_receiver, leave_receiver),
    )
}

/// Milliseconds since the epoch.
fn wall_clock() -> u64 {
    let since = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests;
