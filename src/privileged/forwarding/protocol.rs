//! The messages between the daemon and its forwarder, and between the forwarders of two nodes.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::firewall::DroppingChain;
use chinthe_core::Transfers;

/// What the forwarder has to do.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DesiredState {
    /// The number of the daemon in its network namespace.
    pub instance: u8,
    /// Where clients connect.
    pub frontends: Vec<Frontend>,
    /// The interfaces of the VIPs.
    pub interfaces: BTreeSet<String>,
    /// The own addresses of the nodes that get replicas of the connections.
    pub peers: BTreeSet<IpAddr>,
    /// The addresses of the VIPs that this node holds.
    pub held: BTreeSet<IpAddr>,
    /// The kernel removes the addresses of a dead daemon's VIPs within this time.
    pub longest_lease: Duration,
}

/// An address of a VIP with the port of a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Frontend {
    /// Where clients connect.
    pub address: SocketAddr,
    /// The backends in the order in which they get connections. One with twice the weight of
    /// another occurs twice as often.
    pub backends: Vec<SocketAddr>,
    /// All backends, also those that get no new connections but may have open ones.
    pub all_backends: BTreeSet<SocketAddr>,
    /// A backend waits for its first health check. Without `backends`, clients then get no reply
    /// instead of a refusal, and try again.
    pub has_unchecked: bool,
    /// How long a half-closed connection lasts without a packet; `None` for the default.
    pub timeout: Option<Duration>,
}

impl Frontend {
    /// The [`backends`](Self::backends) of the frontend's IP version. The kernel has no NAT between
    /// the versions.
    pub(super) fn usable_backends(&self) -> impl Iterator<Item = SocketAddr> {
        self.backends
            .iter()
            .copied()
            .filter(|backend| backend.is_ipv4() == self.address.is_ipv4())
    }
}

#[cfg(test)]
impl Frontend {
    /// A frontend with one backend.
    pub(super) fn of(address: SocketAddr, backend: SocketAddr) -> Self {
        let backends = vec![backend];
        let all_backends = [backend].into();
        Self {
            address,
            backends,
            all_backends,
            has_unchecked: false,
            timeout: None,
        }
    }
}

/// A message from the daemon.
#[derive(Debug, Serialize, Deserialize)]
pub enum Order {
    /// Replace the desired state.
    SetDesiredState(DesiredState),
    /// A message of another node's forwarder.
    Deliver {
        /// The node's own address.
        from: IpAddr,
        /// Encoded [`Message`]s.
        message: Vec<u8>,
    },
    /// Remove the rules and end. The VIPs have left this node.
    Stop,
    /// The socket of the [`SpareOwner`](crate::guard::SpareOwner) is attached.
    UseSpareOwner,
}

/// A message from the forwarder.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ForwarderReport {
    /// Send this message to the forwarder of another node.
    Send {
        /// The node's own address.
        to: IpAddr,
        /// An encoded [`Message`], which the daemon does not read.
        message: Vec<u8>,
    },
    /// The state: after each change, and every second while connections come and go.
    State(ForwarderState),
    /// Sent once a second.
    Heartbeat,
    /// The forward chains of the host's firewall that drop by default: at first, and after each change.
    Firewall(Vec<DroppingChain>),
}

/// The state of a forwarder.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForwarderState {
    /// Why the kernel does not forward; `None` if it does.
    pub missing: Option<Missing>,
    /// A frontend with connections that a NAT rule of another program has translated.
    pub overridden: Option<SocketAddr>,
    /// The state of the bulk syncs between this node and its peers.
    pub transfers: Transfers,
    /// The time until the slowest peer confirms a change.
    pub delay: Duration,
    /// How many changes of connections a peer has not confirmed yet. If this node died now, these
    /// connections would end.
    pub unconfirmed: u64,
    /// The connections of each frontend to each backend.
    pub counts: Vec<Count>,
}

/// What the kernel needs to forward.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Missing {
    /// Why the kernel does not forward.
    pub reason: String,
    /// What an operator can do.
    pub hint: String,
}

impl Missing {
    /// Before the first report of the forwarder.
    pub fn starting() -> Self {
        Self {
            reason: "the forwarder has just started".into(),
            hint: "ask again in a few seconds".into(),
        }
    }
}

/// The connections from one frontend to one backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Count {
    /// Where the clients connect.
    pub frontend: SocketAddr,
    /// Where the kernel sends them.
    pub backend: SocketAddr,
    /// Connections that are open. They are replicas if another node holds the frontend's VIP.
    pub open: u64,
    /// Connections that began on this node since the previous report.
    pub begun: u64,
}

/// A TCP connection from a client by way of a VIP to a backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Connection {
    /// The client's address and port.
    pub client: SocketAddr,
    /// The VIP with the service's port.
    pub frontend: SocketAddr,
    /// The backend's address and port.
    pub backend: SocketAddr,
    /// The backend sees the VIP as its client, with this port.
    pub source_port: u16,
}

impl Connection {
    /// The key of an entry that has the backend's packets, whichever side has begun it.
    pub(super) fn reply_key(&self) -> Key {
        let frontend = SocketAddr::new(self.frontend.ip(), self.source_port);
        Key {
            client: self.backend,
            frontend,
        }
    }

    /// What distinguishes this connection from all others.
    pub fn key(&self) -> Key {
        Key {
            client: self.client,
            frontend: self.frontend,
        }
    }
}

/// The part of a [`Connection`] that identifies it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Key {
    pub(super) client: SocketAddr,
    pub(super) frontend: SocketAddr,
}

impl Key {
    /// The key of an entry that a packet from the frontend to the client has begun.
    pub(super) fn reversed(self) -> Self {
        Self {
            client: self.frontend,
            frontend: self.client,
        }
    }
}

/// A change of a node's connections.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// The node holds the VIPs with these addresses, and no others.
    Held(BTreeSet<IpAddr>),
    /// A bulk sync begins: all connections that the node has follow.
    Begin,
    /// A connection is established.
    Open(Connection),
    /// A connection has ended.
    Closed(Key),
    /// The bulk sync ends. The VIPs that the node holds have no other connections.
    Complete,
}

/// A message between forwarders. `stream.rs` describes their order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message {
    /// Begin a stream.
    Start {
        /// An id that the recipient of the changes has not used before.
        stream: u64,
    },
    /// A confirmation.
    Next {
        /// The id from `Start`.
        stream: u64,
        /// All messages before this one have arrived.
        number: u64,
    },
    /// The sender has no such stream.
    Unknown {
        /// The id from `Next`.
        stream: u64,
    },
    /// A part of a stream.
    Changes {
        /// The id from `Start`.
        stream: u64,
        /// The position in the stream, from 0.
        number: u64,
        /// In the order in which they happened.
        changes: Vec<Change>,
    },
}
