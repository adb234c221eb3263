//! The transport that chitchat uses instead of UDP: sealed datagrams, which the driver's socket
//! sends and receives.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use async_trait::async_trait;
use chitchat::transport::{Socket, Transport};
use chitchat::{ChitchatId, ChitchatMessage};
use tokio::sync::{Mutex as AsyncMutex, Notify, mpsc};
use tokio::time::Instant;

use chinthe_core::{MemberId, Time};
use chinthe_wire::seal::{Envelope, Opened, Reject, Route};

use super::{Dropped, Report, Reporter, SendDatagram, Shared, Urgency, codec};

/// A datagram and its sender's address.
pub(super) struct Datagram {
    pub(super) bytes: Vec<u8>,
    pub(super) from: SocketAddr,
}

/// How many peers can wait for an answer to their proof. The others are found in the next gossip
/// interval.
const MAX_PROVEN: usize = 64;

/// The sealed connection to the other nodes. It outlives all instances of chitchat: the envelope's
/// counter must never go back, and peers that have proven themselves stay proven.
pub(super) struct SealedChannel {
    envelope: Mutex<Envelope>,
    send: SendDatagram,
    report: Reporter,
    /// Read by one instance of chitchat after the other.
    inbox: AsyncMutex<mpsc::Receiver<Datagram>>,
    created_at: Instant,
    traffic: Mutex<Traffic>,
    /// Notified after each datagram that was received.
    pub(super) received: Notify,
    /// Peers that have just proven themselves. Their earlier messages were refused.
    proven: Mutex<Vec<SocketAddr>>,
    /// How often each member was sent the values that it did not have. Empty until the node leaves.
    deliveries: Mutex<BTreeMap<SocketAddr, u32>>,
}

/// Counted since the last report.
#[derive(Default)]
struct Traffic {
    received: u64,
    sent: u64,
    bytes_received: u64,
    bytes_sent: u64,
    too_large: u64,
}

impl SealedChannel {
    pub(super) fn new(
        envelope: Envelope,
        send: SendDatagram,
        report: Reporter,
        inbox: mpsc::Receiver<Datagram>,
    ) -> Self {
        Self {
            envelope: Mutex::new(envelope),
            send,
            report,
            inbox: AsyncMutex::new(inbox),
            created_at: Instant::now(),
            traffic: Mutex::default(),
            received: Notify::new(),
            proven: Mutex::default(),
            deliveries: Mutex::default(),
        }
    }

    pub(super) fn report_traffic(&self) {
        let Traffic {
            received,
            sent,
            bytes_received,
            bytes_sent,
            too_large,
        } = std::mem::take(&mut *lock(&self.traffic));
        if received + sent > 0 {
            (self.report)(Report::Traffic {
                received,
                sent,
                bytes_received,
                bytes_sent,
            });
        }
        if too_large > 0 {
            (self.report)(Report::Dropped {
                why: Dropped::Large,
                count: too_large,
            });
        }
    }

    /// The peers that have proven themselves since the last call.
    pub(super) fn take_proven(&self) -> Vec<SocketAddr> {
        std::mem::take(&mut lock(&self.proven))
    }

    pub(super) fn count_deliveries_to(&self, members: &[SocketAddr]) {
        *lock(&self.deliveries) = members.iter().map(|address| (*address, 0)).collect();
    }

    /// The members with fewer deliveries than `enough`.
    pub(super) fn members_without_deliveries(&self, enough: u32) -> Vec<SocketAddr> {
        let deliveries = lock(&self.deliveries);
        let missing = deliveries.iter().filter(|(_, count)| **count < enough);
        missing.map(|(address, _)| *address).collect()
    }

    /// The envelope's clock. It starts far from zero, so that times in the past can be represented.
    fn now(&self) -> Time {
        Time::from_nanos(1 << 50) + self.created_at.elapsed()
    }

    pub(super) fn seal_and_send(
        &self,
        bytes: &[u8],
        own: SocketAddr,
        to: SocketAddr,
        urgency: Urgency,
    ) {
        // Two threads send. Keep the lock, so that the datagrams leave in the order of their numbers.
        let mut envelope = lock(&self.envelope);
        let datagrams = envelope.seal(
            bytes,
            Route {
                from: own.ip(),
                to: to.ip(),
            },
        );
        lock(&self.traffic).too_large += u64::from(datagrams.is_empty());
        for datagram in datagrams {
            (self.send)(&datagram, to, urgency);
            let mut traffic = lock(&self.traffic);
            traffic.sent += 1;
            traffic.bytes_sent += datagram.len() as u64;
        }
    }

    /// The sender and the message that a datagram completes; `None` if there is none, or if the datagram is
    /// refused.
    fn open(
        &self,
        datagram: &[u8],
        from: SocketAddr,
        own: SocketAddr,
    ) -> Option<(MemberId, Vec<u8>)> {
        let opened = lock(&self.envelope).open(
            datagram,
            Route {
                from: from.ip(),
                to: own.ip(),
            },
            self.now(),
        );
        if matches!(opened, Ok(Opened::Data { .. } | Opened::Incomplete)) {
            let mut traffic = lock(&self.traffic);
            traffic.received += 1;
            traffic.bytes_received += datagram.len() as u64;
        }
        match opened {
            Ok(Opened::Data { sender, body, .. }) => return Some((sender, body)),
            Ok(Opened::Incomplete | Opened::UnprovenBeacon(..)) => {}
            Ok(Opened::Reply(reply)) => (self.send)(&reply, from, Urgency::News),
            Ok(Opened::Proven(_)) => {
                let mut proven = lock(&self.proven);
                if proven.len() < MAX_PROVEN {
                    proven.push(from);
                }
            }
            Err(reject) => (self.report)(Report::Rejected(reject)),
        }
        None
    }
}

/// Opens a socket for each instance of chitchat.
pub(super) struct SealedTransport {
    pub(super) id: ChitchatId,
    pub(super) channel: Arc<SealedChannel>,
    pub(super) shared: Arc<Shared>,
}

#[async_trait]
impl Transport for SealedTransport {
    async fn open(&self, address: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        Ok(Box::new(SealedSocket {
            codec: codec::Codec::new(self.id.clone()),
            channel: Arc::clone(&self.channel),
            shared: Arc::clone(&self.shared),
            address,
        }))
    }
}

struct SealedSocket {
    codec: codec::Codec,
    shared: Arc<Shared>,
    channel: Arc<SealedChannel>,
    address: SocketAddr,
}

#[async_trait]
impl Socket for SealedSocket {
    /// Never fails, because chitchat would stop. The next gossip exchange repeats what was lost.
    async fn send(&mut self, to: SocketAddr, message: ChitchatMessage) -> anyhow::Result<()> {
        // An earlier instance of this node had the same address. This node's own datagrams would
        // count as replayed.
        if to == self.address {
            return Ok(());
        }
        // chitchat would also contact the nodes that the roster has lost.
        if matches!(message, ChitchatMessage::Syn { .. }) && !lock(&self.shared.peers).contains(&to)
        {
            return Ok(());
        }
        if matches!(message, ChitchatMessage::Ack { .. })
            && let Some(count) = lock(&self.channel.deliveries).get_mut(&to)
        {
            *count += 1;
        }
        // An empty last message of an exchange would only wake the peer.
        #[expect(
            clippy::default_trait_access,
            reason = "chitchat doesn't export the type"
        )]
        let empty = ChitchatMessage::Ack {
            delta: Default::default(),
        };
        if message == empty {
            return Ok(());
        }
        if let Some(bytes) = self.codec.encode(&message) {
            self.channel
                .seal_and_send(&bytes, self.address, to, self.codec.urgency());
        }
        Ok(())
    }

    /// chitchat can cancel this while it waits for the queue. A datagram that was taken from the
    /// queue is handled without another `await`.
    async fn recv(&mut self) -> anyhow::Result<(SocketAddr, ChitchatMessage)> {
        // chitchat has handled the message before this one.
        self.channel.received.notify_one();
        let mut inbox = self.channel.inbox.lock().await;
        loop {
            let Some(Datagram {
                bytes: datagram,
                from,
            }) = inbox.recv().await
            else {
                // The handle was dropped, which also ends the instance. An error would be logged as
                // a failure.
                return std::future::pending().await;
            };
            if let Some((member, body)) = self.channel.open(&datagram, from, self.address) {
                if codec::is_direct(&body) {
                    if let Some(message) = codec::decode_direct(&body) {
                        (self.channel.report)(Report::Message {
                            member,
                            from,
                            message,
                        });
                    }
                } else if let Some(message) = self.codec.decode(&body) {
                    return Ok((from, message));
                } else {
                    (self.channel.report)(Report::Rejected(Reject::Malformed));
                }
            }
            self.channel.received.notify_one();
        }
    }
}

/// Ignores poisoning: the data behind these locks is consistent between any two statements.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
