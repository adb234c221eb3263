//! The reasons why the clients of a service are not served.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A measured fact that keeps clients from a service or a local program. If several apply, the first one counts.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Serialize,
    Deserialize,
    JsonSchema,
    strum::IntoStaticStr,
)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum Outage {
    /// A VIP at which the service listens has had no holder for longer than a move takes.
    NoHolder,
    /// A node that gets the service's clients has no usable backend.
    NoBackend,
    /// On a node that gets the service's clients, no backend replies to them.
    SilentBackends,
    /// The path checks of a port fail on all nodes that get its clients.
    PortClosed,
    /// No program listens at a port of `local_ports` on any node that gets its clients.
    NoListener,
    /// A node that gets clients has the problem `port_full`, or its full backends keep turning clients away.
    Full,
    /// The tracked check of a local program fails on all nodes that get its clients.
    CheckFails,
    /// A reason that only newer versions know.
    #[serde(other)]
    Other,
}

impl Outage {
    /// What the outage means for a service, as the word after "is".
    fn effect(self) -> &'static str {
        match self {
            Self::Full => "overloaded",
            _ => "down",
        }
    }

    /// The cause of the outage, as the end of a sentence.
    fn cause(self) -> &'static str {
        match self {
            Self::NoHolder => "no node holds the VIP",
            Self::NoBackend => "there is no usable backend",
            Self::SilentBackends => "no backend replies to the clients",
            Self::PortClosed => "the other nodes' test connections to a port at the VIP all fail",
            Self::NoListener => "no program listens at the port on a node that serves the VIP",
            Self::Full => "the connection limit is reached, and new clients get no reply",
            Self::CheckFails => "the program fails its check on each node that serves the VIP",
            Self::Other => "the status of a node with a newer version has the cause",
        }
    }

    /// The effect and the cause, as the end of a sentence after "is".
    pub fn text(self) -> String {
        format!("{}: {}", self.effect(), self.cause())
    }
}
