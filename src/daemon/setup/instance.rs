//! The instance number, which distinguishes the daemons in one network namespace.
//!
//! Several daemons can run in one network namespace, each with its own addresses and ports. The
//! number tells apart what they change in the kernel.

use std::os::fd::{AsFd, BorrowedFd};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

/// A number that no other running daemon in this network namespace has.
pub(crate) struct DaemonInstanceNumber {
    number: u8,
    /// An abstract Unix socket whose name contains the number, and so reserves it. The kernel
    /// allows each name once per network namespace, and frees it when the daemon ends.
    socket: Option<UnixDatagram>,
}

impl DaemonInstanceNumber {
    /// Reserves the lowest instance number that no other daemon has. Usually that is 1.
    pub(crate) fn reserve_lowest_free() -> Self {
        let claim = |number| {
            let name = SocketAddr::from_abstract_name(format!("chinthe-instance-{number}")).ok()?;
            Some(Self {
                number,
                socket: Some(UnixDatagram::bind_addr(&name).ok()?),
            })
        };
        // All 255 names can be taken only if another program has bound them. The daemon then uses
        // number 1 without a reservation.
        (1..=u8::MAX).find_map(claim).unwrap_or(Self {
            number: 1,
            socket: None,
        })
    }

    /// Takes over the old daemon's instance number, by reading it from the name of its
    /// [`socket`](Self::socket).
    pub(crate) fn inherit(socket: UnixDatagram) -> Option<Self> {
        let address = socket.local_addr().ok()?;
        let (_, number) = str::from_utf8(address.as_abstract_name()?)
            .ok()?
            .rsplit_once('-')?;
        Some(Self {
            number: number.parse().ok()?,
            socket: Some(socket),
        })
    }

    /// The abstract Unix socket whose name reserves this instance number. An upgrade passes it to
    /// the new daemon. `None` if no number could be reserved.
    pub(crate) fn socket(&self) -> Option<BorrowedFd<'_>> {
        self.socket.as_ref().map(AsFd::as_fd)
    }

    /// The number that distinguishes this daemon from others in the same network namespace, from 1
    /// to 255.
    pub(crate) fn number(&self) -> u8 {
        self.number
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_daemons_have_different_numbers() {
        let first = DaemonInstanceNumber::reserve_lowest_free();
        let second = DaemonInstanceNumber::reserve_lowest_free();
        assert_ne!(first.number(), second.number());
    }
}
