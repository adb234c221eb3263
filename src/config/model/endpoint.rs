//! Hosts with their ports.

use std::fmt;
use std::net::SocketAddr;

/// A host and port.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Endpoint {
    /// An IP address.
    Address(SocketAddr),
    /// A host name, which is resolved at run time.
    Name(String, u16),
    /// The name of SRV records, which have hosts and ports. Only for backends.
    Service(String),
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(address) => address.fmt(f),
            Self::Name(name, port) => write!(f, "{name}:{port}"),
            Self::Service(name) => f.write_str(name),
        }
    }
}

impl Endpoint {
    /// The address, unless it is a name.
    pub fn known(&self) -> Option<SocketAddr> {
        match self {
            Self::Address(address) => Some(*address),
            Self::Name(..) | Self::Service(_) => None,
        }
    }

    /// The name or address without the port.
    pub fn host(&self) -> String {
        match self {
            Self::Address(address) => address.ip().to_string(),
            Self::Name(name, _) => name.clone(),
            // `_postgresql._tcp.example.net` is a service of `example.net`.
            Self::Service(name) => name.splitn(3, '.').last().unwrap_or(name).to_owned(),
        }
    }
}
