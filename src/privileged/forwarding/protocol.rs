//! The messages between the daemon and its forwarder, and between the forwarders of two nodes.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::netlink::forward_rules::DroppingChain;
use chinthe_model::Transfers;

/// The state that the daemon orders from the forwarder process: the services that the kernel
/// forwards, the VIPs that this node holds, and the peers for replication.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DesiredState {
    /// The instance number, which distinguishes several daemons in one network namespace.
    pub instance: u8,
    /// The VIPs and ports of the services that the kernel forwards, each with its backends.
    pub frontends: Vec<Frontend>,
    /// Grows with each change of `frontends`.
    pub revision: u64,
    /// The interfaces of the VIPs.
    pub interfaces: BTreeSet<String>,
    /// The node addresses of the peers that get replicas of the connections.
    pub peers: BTreeSet<IpAddr>,
    /// The addresses of the VIPs that this node holds.
    pub held: BTreeSet<IpAddr>,
    /// The longest lifetime of a VIP's address. The kernel removes the addresses of a dead daemon
    /// within this time.
    pub longest_lease: Duration,
}

/// An address of a VIP with the port of a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Frontend {
    /// The VIP and port to which clients connect.
    pub address: SocketAddr,
    /// The round-robin cycle of the backends for new connections. A backend with twice the weight
    /// of another occurs twice as often.
    pub backends: Vec<SocketAddr>,
    /// All backends, also those that get no new connections but may have open ones.
    pub all_backends: BTreeSet<SocketAddr>,
    /// Some backend has had no health check yet. While `backends` is empty, a client's SYN is then
    /// dropped instead of refused, so that the client retransmits it.
    pub has_unchecked: bool,
    /// How long a half-closed connection lasts without a packet; `None` for the default.
    pub timeout: Option<Duration>,
}

impl Frontend {
    /// The [`backends`](Self::backends) of the frontend's IP version. The kernel has no NAT between
    /// the versions.
    pub(super) fn backends_of_same_ip_version(&self) -> impl Iterator<Item = SocketAddr> {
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

/// A message from the daemon to the forwarder.
#[derive(Debug, Serialize, Deserialize)]
pub enum Order {
    /// Replace the desired state.
    SetDesiredState(DesiredState),
    /// A replication message that the daemon has received from another node's forwarder.
    Deliver {
        /// The address of the sending node.
        from: IpAddr,
        /// Encoded [`ReplicationMessage`]s.
        message: Vec<u8>,
    },
    /// Remove the NAT rules and end the forwarder process. The VIPs have left this node.
    Stop,
    /// Use the attached socket of the [`SpareTableOwner`](crate::guard::SpareTableOwner) to write
    /// the spare nftables table, the copy of the rules that survives `nft flush ruleset`.
    UseSpareOwner,
}

/// A message from the forwarder to the daemon.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ForwarderReport {
    /// Send this message to the forwarder of another node.
    Send {
        /// The address of the receiving node.
        to: IpAddr,
        /// An encoded [`ReplicationMessage`], which the daemon does not read.
        message: Vec<u8>,
    },
    /// The forwarder's state. It is sent after each change, but at most twice a second if only
    /// numbers have changed.
    State(ForwarderState),
    /// Shows that the forwarder doesn't hang. Sent once a second.
    Heartbeat,
    /// The forward chains of the host's firewall that drop by default. Sent at the start and after
    /// each change.
    Firewall(Vec<DroppingChain>),
    /// Some clients of new and of open connections, each after its frontend.
    Clients(Vec<(SocketAddr, IpAddr)>),
}

/// The state of a forwarder.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForwarderState {
    /// Why the kernel does not forward; `None` if it does.
    pub missing: Option<ForwardingObstacle>,
    /// Why the forwarder keeps more privileges than it needs.
    pub unconfined: Option<String>,
    /// The address of a forwarded service whose connections another program's NAT rule has
    /// translated in place of the forwarder's. No other node can continue such connections.
    pub overridden: Option<SocketAddr>,
    /// The state of the bulk syncs, in which this node and its peers send each other all their
    /// connections.
    pub transfers: Transfers,
    /// The replication delay: the time until the slowest peer confirms a change of a connection.
    pub delay: Duration,
    /// How many changes of connections a peer has not confirmed yet. If this node died now, these
    /// connections would end.
    pub unconfirmed: u64,
    /// The connections of each frontend to each backend.
    pub counts: Vec<BackendConnectionCount>,
    /// `counts` has all connections to the backends that get no new ones in this
    /// [revision](DesiredState::revision). `None` while some may still be in their handshake.
    pub counted_revision: Option<u64>,
}

/// The reason why the kernel can't forward, such as a missing setting or module.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForwardingObstacle {
    /// Why the kernel does not forward.
    pub reason: String,
    /// Advice on what an operator can do to make the kernel forward.
    pub hint: String,
}

impl ForwardingObstacle {
    /// The reason for not forwarding that the status shows until the forwarder's first report.
    pub fn forwarder_still_starting() -> Self {
        Self {
            reason: "the forwarder has just started".into(),
            hint: "ask again in a few seconds".into(),
        }
    }
}

/// The numbers of open and of new connections from one frontend (VIP and port) to one backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackendConnectionCount {
    /// The VIP and port to which the clients connect.
    pub frontend: SocketAddr,
    /// The backend to which the kernel sends the connections.
    pub backend: SocketAddr,
    /// The number of open connections. They are replicas if another node holds the frontend's VIP.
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
    /// The source port after SNAT. The backend sees the VIP with this port as its client.
    pub source_port: u16,
}

impl Connection {
    /// The key of the connection's reply direction, from the backend to the VIP and the SNAT port.
    /// It finds the conntrack entry that gets the backend's packets, whichever side has created
    /// that entry.
    pub(super) fn reply_key(&self) -> ConnectionKey {
        let frontend = SocketAddr::new(self.frontend.ip(), self.source_port);
        ConnectionKey {
            client: self.backend,
            frontend,
        }
    }

    /// The client's and the frontend's address, which identify the connection.
    pub fn key(&self) -> ConnectionKey {
        ConnectionKey {
            client: self.client,
            frontend: self.frontend,
        }
    }
}

/// The part of a [`Connection`] that identifies it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ConnectionKey {
    pub(super) client: SocketAddr,
    pub(super) frontend: SocketAddr,
}

impl ConnectionKey {
    /// The key with client and frontend swapped. It finds a conntrack entry that a packet from the
    /// frontend to the client has created.
    pub(super) fn reversed(self) -> Self {
        Self {
            client: self.frontend,
            frontend: self.client,
        }
    }
}

/// One item in the replication stream from a node to a peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConnectionChange {
    /// The sender now holds the VIPs with these addresses, and no others.
    Held(BTreeSet<IpAddr>),
    /// A bulk sync begins: all connections that the node has follow.
    Begin,
    /// A connection is established.
    Open(Connection),
    /// A connection has ended.
    Closed(ConnectionKey),
    /// The bulk sync is complete: the VIPs that the sender holds have no other connections than
    /// those sent.
    Complete,
}

/// A message between forwarders. `stream.rs` describes their order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicationMessage {
    /// The recipient of the changes asks the sender to begin a replication stream, starting with a
    /// bulk sync of all connections.
    Start {
        /// The id of the new replication stream, which the recipient of the changes chooses.
        stream: u64,
    },
    /// The recipient of the changes confirms the messages that have arrived.
    Next {
        /// The id from `Start`.
        stream: u64,
        /// The number of the next expected message of the stream: all messages with a lower number
        /// have arrived.
        number: u64,
    },
    /// The sender's reply to a `Next` for a stream that it doesn't have, for example after a
    /// restart.
    Unknown {
        /// The id of the replication stream that the sender doesn't have, as given in `Next`.
        stream: u64,
    },
    /// One numbered message of a stream, with changes of connections.
    Changes {
        /// The id from `Start`.
        stream: u64,
        /// The sequence number of this message in the replication stream, from 0.
        number: u64,
        /// The changes of connections, in the order in which they happened.
        changes: Vec<ConnectionChange>,
    },
}
