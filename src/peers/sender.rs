//! The sending of unicast datagrams, with one socket for each recipient.
//!
//! The kernel charges a datagram to its socket until it has left the machine. A datagram for a
//! machine that is off waits for ARP or ND for three seconds. With one socket for all, such
//! datagrams would fill the send buffer, and the running nodes would get nothing.
//!
//! All sockets have the same address and port (`SO_REUSEPORT`), so firewalls and the other nodes see
//! one sender.
//!
//! Gossip without news waits for the next advertisement. The recipient's control loop reads all
//! datagrams, and then wakes once for both.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use crate::gossip::{Urgency, lock};
use crate::sockets::socket;

/// The longest time for which gossip waits: a tenth of the time between its heartbeats.
const LONGEST_WAIT: Duration = Duration::from_millis(100);

/// Sends datagrams for the control loop and for the gossip thread. No call blocks.
pub(crate) struct Sender {
    /// The lock is never held during a send.
    sockets: Mutex<Sockets>,
    /// Datagrams that the kernel has refused since the last [`take_failures`](Self::take_failures).
    failures: AtomicU64,
    /// This lock is never held during a send, either.
    waiting: Mutex<WaitingGossip>,
}

#[derive(Default)]
struct WaitingGossip {
    datagrams: Vec<(Vec<u8>, SocketAddr)>,
    next_advertisement_at: Option<Instant>,
}

#[derive(Clone)]
struct Sockets {
    /// The socket that receives. It sends the replies to machines that are no recipients.
    common: Arc<UdpSocket>,
    by_recipient: BTreeMap<SocketAddr, Arc<UdpSocket>>,
}

impl Sender {
    /// `common` is the result of [`bind`](crate::bind).
    pub(crate) fn new(common: Arc<UdpSocket>) -> Self {
        let sockets = Sockets {
            common,
            by_recipient: BTreeMap::new(),
        };
        Self {
            sockets: Mutex::new(sockets),
            failures: AtomicU64::new(0),
            waiting: Mutex::default(),
        }
    }

    /// Sends from the address of `common` from now on, and closes the recipients' sockets.
    pub(crate) fn set_source(&self, common: Arc<UdpSocket>) {
        *self.lock() = Sockets {
            common,
            by_recipient: BTreeMap::new(),
        };
    }

    /// Opens a socket for each recipient that has none, and closes all others. A recipient whose
    /// socket can't be opened uses the common one until the next call.
    pub(crate) fn set_recipients(&self, recipients: &[SocketAddr]) {
        if self.lock().by_recipient.keys().eq(recipients) {
            return;
        }
        let mut before = self.lock().clone();
        let mut by_recipient = BTreeMap::new();
        for recipient in recipients {
            let socket = match before.by_recipient.remove(recipient) {
                Some(socket) => Ok(socket),
                None => open_beside(&before.common).map(Arc::new),
            };
            if let Ok(socket) = socket {
                by_recipient.insert(*recipient, socket);
            }
        }
        self.lock().by_recipient = by_recipient;
    }

    /// A failure is only counted: a lost datagram is repeated, or the next one replaces it.
    pub(crate) fn send(&self, datagrams: &[impl AsRef<[u8]>], to: SocketAddr) {
        let socket = {
            let sockets = self.lock();
            Arc::clone(sockets.by_recipient.get(&to).unwrap_or(&sockets.common))
        };
        for datagram in datagrams {
            if socket.send_to(datagram.as_ref(), to).is_err() {
                self.failures.fetch_add(1, Ordering::Relaxed);
            }
        }
    }

    pub(crate) fn send_gossip(&self, datagram: &[u8], to: SocketAddr, urgency: Urgency) {
        let now = Instant::now();
        let mut waiting = lock(&self.waiting);
        waiting.datagrams.push((datagram.to_vec(), to));
        // An overdue advertisement may never come: the control loop can hang.
        let is_soon = |at: Instant| now < at && at <= now + LONGEST_WAIT;
        if urgency == Urgency::News || !waiting.next_advertisement_at.is_some_and(is_soon) {
            // All of them, because a recipient refuses a datagram that many have overtaken.
            self.send_waiting(waiting);
        }
    }

    /// Call this after each advertisement to all. The next one follows within `interval`.
    pub(crate) fn send_waiting_gossip(&self, interval: Duration) {
        let mut waiting = lock(&self.waiting);
        waiting.next_advertisement_at = Some(Instant::now() + interval);
        self.send_waiting(waiting);
    }

    fn send_waiting(&self, mut waiting: MutexGuard<'_, WaitingGossip>) {
        let datagrams = std::mem::take(&mut waiting.datagrams);
        drop(waiting);
        for (datagram, to) in datagrams {
            self.send(&[datagram], to);
        }
    }

    pub(crate) fn take_failures(&self) -> u64 {
        self.failures.swap(0, Ordering::Relaxed)
    }

    fn lock(&self) -> MutexGuard<'_, Sockets> {
        lock(&self.sockets)
    }
}

/// Opens a socket that sends from the address and port of `common`, and receives nothing.
fn open_beside(common: &UdpSocket) -> io::Result<UdpSocket> {
    let address = common.local_addr()?;
    let socket = socket(address)?;
    socket.set_reuse_port(true)?;
    socket.bind(&address.into())?;
    // A connected socket receives only from its peer, and no node sends to itself.
    socket.connect(&address.into())?;
    Ok(socket.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn routine_gossip_waits_only_for_an_advertisement_that_comes_soon_and_is_never_overtaken() {
        let [own, other] = [(); 2].map(|()| UdpSocket::bind("127.0.0.1:0").unwrap());
        let (sender, to) = (Sender::new(own.into()), other.local_addr().unwrap());
        other
            .set_read_timeout(Some(Duration::from_secs(20)))
            .unwrap();
        // What arrives before a mark, which bypasses the queue.
        let arrived = || {
            sender.send(&[[0]], to);
            let mut byte = [0];
            let receive = || other.recv(&mut byte).ok().map(|_| byte[0]);
            let bytes = std::iter::from_fn(receive);
            bytes.take_while(|byte| *byte != 0).collect::<Vec<_>>()
        };
        for interval in [Duration::ZERO, Duration::from_secs(3600)] {
            sender.send_waiting_gossip(interval);
            sender.send_gossip(&[1], to, Urgency::Routine);
            assert_eq!(arrived(), [1], "{interval:?}");
        }
        // A stall of this test lets the advertisement become overdue.
        let queue = || {
            let waits = |_: &u8| {
                sender.send_waiting_gossip(LONGEST_WAIT);
                sender.send_gossip(&[2], to, Urgency::Routine);
                arrived().is_empty()
            };
            assert!((0..10).find(waits).is_some());
        };
        queue();
        sender.send_waiting_gossip(LONGEST_WAIT);
        assert_eq!(arrived(), [2]);
        queue();
        sender.send_gossip(&[3], to, Urgency::News);
        assert_eq!(arrived(), [2, 3]);
    }
}
