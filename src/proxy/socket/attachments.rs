//! The sockets and the unsent data that go to a new daemon together with a batch of connections.

use std::ops::Range;
use std::os::fd::OwnedFd;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mio::Registry;
use rustix::event::epoll;
use socket2::SockRef;

/// The attachments of a batch in the old daemon. The batch's entries refer to them by position.
#[derive(Debug, Default)]
pub(crate) struct Outgoing {
    pub(crate) sockets: Vec<OwnedFd>,
    pub(crate) bytes: Vec<u8>,
}

impl Outgoing {
    /// Removes `socket` from epoll, and returns its position.
    pub(crate) fn add_socket(&mut self, socket: impl Into<OwnedFd>, registry: &Registry) -> usize {
        let socket = socket.into();
        // Closing is not enough: the events would continue while the new daemon has the socket.
        // The call fails only if the socket is not registered.
        let _ = epoll::delete(registry, &socket);
        self.sockets.push(socket);
        self.sockets.len() - 1
    }

    pub(crate) fn add_bytes(&mut self, bytes: &[u8]) -> Range<usize> {
        let start = self.bytes.len();
        self.bytes.extend_from_slice(bytes);
        start..self.bytes.len()
    }
}

/// The attachments of a batch in the new daemon. All workers take theirs out of the same value.
#[derive(Debug, Default)]
pub(crate) struct Incoming {
    sockets: Mutex<Vec<Option<OwnedFd>>>,
    pub(crate) bytes: Vec<u8>,
}

impl Incoming {
    pub(crate) fn add_sockets(&self, sockets: Vec<OwnedFd>) {
        self.lock().extend(sockets.into_iter().map(Some));
    }

    pub(crate) fn take_socket<T: From<OwnedFd>>(&self, position: usize) -> Option<T> {
        self.lock().get_mut(position)?.take().map(T::from)
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Option<OwnedFd>>> {
        self.sockets.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A socket that no worker has taken is cut. Its peer must not see an end of stream.
impl Drop for Incoming {
    fn drop(&mut self) {
        for socket in self.lock().iter().flatten() {
            // Cannot fail on an open socket.
            let _ = SockRef::from(socket).set_linger(Some(Duration::ZERO));
        }
    }
}
