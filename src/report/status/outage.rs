//! The reasons why the clients of a service are not served.

use serde::{Deserialize, Serialize};

/// A measured fact that keeps clients from a service or a local program. If several apply, the first one counts.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::IntoStaticStr,
)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum Outage {
    /// A VIP at which the service listens has no holder.
    NoHolder,
    /// A node that gets the service's clients has no usable backend.
    NoBackend,
    /// On a node that gets the service's clients, no backend replies to them.
    SilentBackends,
    /// The path checks of a port fail on all nodes that get its clients.
    PortClosed,
    /// A node that gets clients has the problem `port_full`.
    Full,
    /// The tracked check of a local program fails on all nodes that get its clients.
    CheckFails,
    /// A reason that only newer versions know.
    #[serde(other)]
    Other,
}

impl Outage {
    /// The outage in a few words.
    pub fn text(self) -> &'static str {
        match self {
            Self::NoHolder => "No holder",
            Self::NoBackend => "No usable backend",
            Self::SilentBackends => "No backend replies",
            Self::PortClosed => "A port is closed to all nodes that check it",
            Self::Full => "A port is full, and new clients get no reply",
            Self::CheckFails => "The local program fails its check",
            Self::Other => "An outage",
        }
    }
}
