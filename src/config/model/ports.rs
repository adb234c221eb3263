//! Addresses to listen on, with a port or a range of ports.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

/// An address with one port, or with several consecutive ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ports {
    pub(crate) first: SocketAddr,
    pub(crate) last: u16,
}

impl Ports {
    pub(crate) fn is_range(self) -> bool {
        self.last > self.first.port()
    }

    pub(crate) fn addresses(self) -> impl ExactSizeIterator<Item = SocketAddr> {
        (self.first.port()..=self.last).map(move |port| SocketAddr::new(self.first.ip(), port))
    }
}

impl fmt::Display for Ports {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_range() {
            write!(f, "{}-{}", self.first, self.last)
        } else {
            self.first.fmt(f)
        }
    }
}

/// Whether a listener at `listen` gets the clients of the address `ip`.
pub fn includes(listen: IpAddr, ip: IpAddr) -> bool {
    listen == ip || listen.is_unspecified() && listen.is_ipv4() == ip.is_ipv4()
}
