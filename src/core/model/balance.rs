//! How the backends of a service share its clients.

use serde::{Deserialize, Serialize};

/// `service.balance`
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Balance {
    /// In turn, by weight.
    #[default]
    RoundRobin,
    /// To the backend with the fewest open connections for its weight.
    LeastConnections,
    /// Those of one client address to the same backend.
    Source,
    /// To the first backend that has not reached its limit.
    First,
    /// To the better one of two random backends.
    Random,
}

/// Each method has an exhaustive `match`, so that a new variant doesn't compile without an answer.
impl Balance {
    /// Whether the clients go to the backends in turn, whatever else happens.
    pub const fn follows_cycle(self) -> bool {
        match self {
            Self::RoundRobin => true,
            Self::LeastConnections | Self::Source | Self::First | Self::Random => false,
        }
    }

    /// Whether the choice depends on the backends' open connections.
    pub const fn compares_connections(self) -> bool {
        match self {
            Self::LeastConnections | Self::Random => true,
            Self::RoundRobin | Self::Source | Self::First => false,
        }
    }

    /// Whether the choice depends on the client's address.
    pub const fn needs_client_address(self) -> bool {
        match self {
            Self::Source => true,
            Self::RoundRobin | Self::LeastConnections | Self::First | Self::Random => false,
        }
    }

    /// Whether a client stays with its backend after a failed connection, until the health check
    /// has marked that backend as down. Such a method has no fallback targets, and its UDP sessions
    /// stay at an ejected address.
    pub const fn waits_for_verdict(self) -> bool {
        match self {
            Self::First => true,
            Self::RoundRobin | Self::LeastConnections | Self::Source | Self::Random => false,
        }
    }

    /// Whether each client belongs to one backend.
    pub const fn is_sticky(self) -> bool {
        self.needs_client_address() || self.waits_for_verdict()
    }
}

/// `service.send_proxy`: the version of the PROXY protocol
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProxyHeader {
    /// A line of text.
    V1,
    /// A binary header.
    V2,
}
