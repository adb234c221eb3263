//! How the backends of a service share its clients.

use serde::{Deserialize, Serialize};

/// The balancing method of a service: `service.balance`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum Balance {
    /// Weighted round robin: the backends get clients in turn.
    #[default]
    RoundRobin,
    /// A client goes to the backend with the fewest open connections for its weight.
    LeastConnections,
    /// All connections from one client address go to the same backend.
    Source,
    /// A client goes to the first backend that has not reached its connection limit.
    First,
    /// A client goes to the less loaded one of two random backends.
    Random,
    /// All clients of all nodes go to one backend, the writer.
    Single,
}

/// Each property is an exhaustive `match`, so that a new balancing method doesn't compile until its
/// properties are stated.
impl Balance {
    /// Whether the method is a fixed round-robin cycle, which depends on neither client nor load.
    pub const fn is_round_robin_cycle(self) -> bool {
        match self {
            Self::RoundRobin => true,
            Self::LeastConnections | Self::Source | Self::First | Self::Random | Self::Single => {
                false
            }
        }
    }

    /// Whether the choice depends on the backends' open connections.
    pub const fn compares_connections(self) -> bool {
        match self {
            Self::LeastConnections | Self::Random => true,
            Self::RoundRobin | Self::Source | Self::First | Self::Single => false,
        }
    }

    /// Whether the choice depends on the client's address.
    pub const fn needs_client_address(self) -> bool {
        match self {
            Self::Source => true,
            Self::RoundRobin
            | Self::LeastConnections
            | Self::First
            | Self::Random
            | Self::Single => false,
        }
    }

    /// Whether this balancing method keeps sending clients to a backend after a connection to it
    /// has failed, until the health check marks that backend as down. Such a method has no fallback
    /// backends. Its UDP sessions also stay at an *ejected* address, which is one to which a
    /// client's connection has just failed.
    pub const fn keeps_backend_until_marked_down(self) -> bool {
        match self {
            Self::First | Self::Single => true,
            Self::RoundRobin | Self::LeastConnections | Self::Source | Self::Random => false,
        }
    }

    /// Whether the method always sends a client to the same backend, as long as that is up.
    pub const fn is_sticky(self) -> bool {
        self.needs_client_address() || self.keeps_backend_until_marked_down()
    }
}

/// The version of the PROXY protocol header that the proxy sends to a backend:
/// `service.send_proxy`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProxyHeader {
    /// Version 1, a line of text.
    V1,
    /// Version 2, a binary header.
    V2,
}
