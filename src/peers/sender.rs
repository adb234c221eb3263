//! The sending of unicast datagrams, with one socket for each recipient.
//!
//! The kernel charges a datagram to its socket until it has left the machine. A datagram for a
//! machine that is off waits for ARP or ND for three seconds. With one socket for all, such
//! datagrams would fill the send buffer, and the running nodes would get nothing.
//!
//! All sockets have the same address and port (`SO_REUSEPORT`), so firewalls and the other nodes see
//! one sender.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::sockets::socket;

/// Sends datagrams for the control loop and for the gossip thread. No call blocks.
pub(crate) struct Sender {
    /// The lock is never held during a send.
    sockets: Mutex<Sockets>,
    /// Datagrams that the kernel has refused since the last [`take_failures`](Self::take_failures).
    failures: AtomicU64,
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

    pub(crate) fn take_failures(&self) -> u64 {
        self.failures.swap(0, Ordering::Relaxed)
    }

    fn lock(&self) -> MutexGuard<'_, Sockets> {
        self.sockets.lock().unwrap_or_else(PoisonError::into_inner)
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
