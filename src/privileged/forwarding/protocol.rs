//! The messages between the daemon and its forwarder, and between the forwarders of two nodes.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::netlink::rule::FIRST_SOURCE_PORT;
use chinthe_config::Transport;
use chinthe_core::Transfers;
use chinthe_wire::random;

/// What the forwarder has to do.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Task {
    /// The number of the daemon in its network namespace.
    pub instance: u8,
    /// Where clients connect.
    pub frontends: Vec<Frontend>,
    /// The interfaces of the VIPs.
    pub interfaces: BTreeSet<String>,
    /// The own addresses of the nodes that get copies of the connections.
    pub peers: BTreeSet<IpAddr>,
    /// The peers whose heartbeats are overdue.
    pub suspects: BTreeSet<IpAddr>,
    /// The addresses of the VIPs that this node holds.
    pub held: BTreeSet<IpAddr>,
    /// The kernel removes the addresses of a dead daemon's VIPs within this time.
    pub longest_lease: Duration,
}

impl Task {
    /// Where the clients of UDP services send to.
    pub(super) fn udp_frontends(&self) -> impl Iterator<Item = SocketAddr> {
        let udp = self.frontends.iter().filter(|frontend| frontend.transport == Transport::Udp);
        udp.map(|frontend| frontend.address)
    }

    /// A connection with a random backend and a random source port. `None` if its frontend has no backend.
    pub(super) fn random_connection(&self, Key { transport, client, frontend }: Key) -> Option<Connection> {
        let found =
            self.frontends.iter().find(|own| (own.transport, own.address) == (transport, frontend))?;
        let backends: Vec<_> =
            found.backends.iter().filter(|own| own.is_ipv4() == frontend.is_ipv4()).collect();
        let backend = *backends[usize::from_ne_bytes(random()).checked_rem(backends.len())?];
        let source_port = FIRST_SOURCE_PORT + u16::from_ne_bytes(random()) % (u16::MAX - FIRST_SOURCE_PORT);
        Some(Connection { transport, client, frontend, backend, source_port })
    }
}

/// An address of a VIP with the port of a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Frontend {
    /// TCP or UDP.
    pub transport: Transport,
    /// Where clients connect.
    pub address: SocketAddr,
    /// The backends in the order in which they get connections. One with twice the weight of another occurs twice as often.
    pub backends: Vec<SocketAddr>,
    /// All backends, also those that get no new connections but may have open ones.
    pub all_backends: BTreeSet<SocketAddr>,
    /// The backends that keep their UDP sessions: they are neither down nor in maintenance.
    pub alive: BTreeSet<SocketAddr>,
    /// A backend waits for its first health check. Without `backends`, clients then get no answer instead of a refusal, and try again.
    pub has_unchecked: bool,
    /// How long a UDP session or a half-closed TCP connection lasts without a packet; `None` for the default.
    pub timeout: Option<Duration>,
}

/// A message from the daemon.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Order {
    SetTask(Task),
    /// A message of another node's forwarder.
    Deliver {
        from: IpAddr,
        message: Vec<u8>,
    },
    /// Remove the rules and end. The VIPs have left this node.
    Stop,
    /// The socket of the [`SpareOwner`](crate::netlink::SpareOwner) is attached.
    UseSpareOwner,
    /// The socket of this queue is attached.
    UseQueue(Queue),
}

/// A socket in which the kernel's messages wait for the forwarder. The daemon keeps it and passes it to the next daemon, so that a new
/// forwarder finds what the one before it has not handled.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Queue {
    /// The UDP datagrams that the rules have dropped.
    Datagrams,
    /// The reports of removed entries.
    Removals,
}

impl Queue {
    /// All queues.
    pub const ALL: [Self; 2] = [Self::Datagrams, Self::Removals];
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
    /// A sign of life, once a second.
    Alive,
}

/// The state of a forwarder.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForwarderState {
    /// Why the kernel does not forward; `None` if it does.
    pub missing: Option<Missing>,
    /// The chains of the host's firewall that dropped forwarded packets by default when the forwarder started.
    pub dropping_chains: Vec<String>,
    /// A frontend with connections that a rule of another program has translated.
    pub overridden: Option<SocketAddr>,
    /// The kernel has not got all changes that a flush or a takeover needs. They would be lost with the forwarder.
    pub is_catching_up: bool,
    /// The state of the copies of connections between this node and its peers.
    pub transfers: Transfers,
    /// The time until the slowest peer confirms a change.
    pub delay: Duration,
    /// How many changes of connections a peer has not confirmed yet. If this node died now, these connections would end.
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
        Self { reason: "the forwarder has just started".into(), hint: "ask again in a few seconds".into() }
    }
}

/// The connections from one frontend to one backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Count {
    /// Where the clients connect.
    pub frontend: SocketAddr,
    /// Where the kernel sends them.
    pub backend: SocketAddr,
    /// Connections that are open. They are copies if another node holds the frontend's VIP.
    pub open: u64,
    /// Connections that began on this node since the previous report.
    pub begun: u64,
}

/// A connection from a client by way of a VIP to a backend. With UDP, it lasts as long as datagrams pass.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Connection {
    /// TCP or UDP.
    pub transport: Transport,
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
        Key { transport: self.transport, client: self.backend, frontend }
    }

    /// What distinguishes this connection from all others.
    pub fn key(&self) -> Key {
        Key { transport: self.transport, client: self.client, frontend: self.frontend }
    }
}

/// The part of a [`Connection`] that identifies it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Key {
    pub(super) transport: Transport,
    pub(super) client: SocketAddr,
    pub(super) frontend: SocketAddr,
}

impl Key {
    /// The key of an entry that a packet from the frontend to the client has begun.
    pub(super) fn reversed(self) -> Self {
        Self { client: self.frontend, frontend: self.client, ..self }
    }
}

/// A change of a node's connections.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// The node holds the VIPs with these addresses, and no others. A new holder repeats this to ask for a `Complete`.
    Held(BTreeSet<IpAddr>),
    /// A transfer begins: all connections that the node has follow.
    Begin,
    /// A connection is established.
    Open(Connection),
    /// A connection has ended.
    Closed(Key),
    /// The transfer ends. The VIPs that the node holds have no other connections.
    ///
    /// Without a transfer it answers a repeated `Held`: the node has sent all connections that began before that arrived. Older
    /// versions ignore both.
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
