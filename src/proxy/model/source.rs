//! Where a client connects from, and the limits for one source.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};

/// An IPv4 address, or an IPv6 network of 64 bits: one host can use any address of its network.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Source(IpAddr);

impl From<IpAddr> for Source {
    fn from(address: IpAddr) -> Self {
        match address {
            IpAddr::V4(_) => Self(address),
            IpAddr::V6(address) => {
                Self(Ipv6Addr::from_bits(address.to_bits() & NETWORK_MASK).into())
            }
        }
    }
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            IpAddr::V4(address) => write!(f, "{address}"),
            IpAddr::V6(network) => write!(f, "{network}/64"),
        }
    }
}

const NETWORK_MASK: u128 = !(u64::MAX as u128);

/// How many connections of a service one source may have.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct SourceLimits {
    /// Open at the same time. `None` for no limit.
    pub open: Option<usize>,
    /// New ones in a second. `None` for no limit.
    pub rate: Option<usize>,
}

impl SourceLimits {
    pub(crate) const NONE: Self = Self {
        open: None,
        rate: None,
    };
}
