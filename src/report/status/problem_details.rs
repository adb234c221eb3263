//! The types of the problems' fields.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, SocketAddr};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::phrases::Excerpt;
use chinthe_core::{Backend, FailureKind, Service, Shortage};

/// How many nodes must agree before one holds a VIP.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
pub struct Majority {
    /// The voters: the nodes of `[cluster.nodes]`.
    pub expected_nodes: u16,
    /// Nodes that must grant a VIP to its holder.
    pub needed: u16,
    /// Voters with a compatible list that this node receives messages from, itself included.
    pub present: u16,
}

/// A node that this one has not accepted as a member: it is only named in the configuration, or its
/// messages are refused.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
pub struct Peer {
    /// The node's name in the configuration, or its address.
    pub name: String,
    /// The node's address, unless that is the name.
    pub address: Option<String>,
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.address {
            Some(address) => write!(f, "`{}` ({address})", self.name),
            None => write!(f, "`{}`", self.name),
        }
    }
}

/// A backend by its name and that of its service. It is displayed as `service/backend`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[allow(missing_docs, reason = "both fields are names")]
pub struct BackendName {
    pub service: String,
    pub backend: String,
}

impl From<(&Service, &Backend)> for BackendName {
    fn from((service, backend): (&Service, &Backend)) -> Self {
        Self {
            service: service.name().into(),
            backend: backend.name().into(),
        }
    }
}

impl fmt::Display for BackendName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.service, self.backend)
    }
}

impl BackendName {
    pub(super) fn new(
        service: &chinthe_config::Service,
        backend: &chinthe_config::Backend,
    ) -> Self {
        Self {
            service: service.name.clone(),
            backend: backend.name.clone(),
        }
    }
}

/// The name of a port of `local_ports` where a service would have its own, such as `443/tcp`.
pub fn local_port_name(port: u16) -> String {
    format!("{port}/tcp")
}

/// The backends that had no place for a client.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FullBackends {
    /// The names of the backends.
    pub names: Excerpt<String>,
    /// Whether the backends keep turning clients away, which is an outage.
    pub is_lasting: bool,
}

/// Why a backend gets no new connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Unusable {
    /// An operator has drained the backend.
    Drained,
    /// An operator has put the backend into maintenance.
    Maintenance,
    /// The health checks count the backend as down.
    Down,
    /// The backend has `register`, and no address.
    Empty,
    /// The backend's first health check has no result yet.
    Unchecked,
    /// The backend's weight is 0.
    ZeroWeight,
    /// The backend's agent asks for a drain.
    DrainedByAgent,
    /// The backend's reply to its health check asks for a drain.
    DrainedByCheck,
    /// The backend still counts as up, but has failed its last health check.
    FailedCheck,
    /// The backend counts as up, but clients' connections to it have lately failed.
    Refuses,
    /// The backend counts as up, and no client's connection to it has failed: none was sent there.
    NotTried,
    /// Another server is the writer.
    Standby,
    /// The backend has failed as the writer, and may lack the later writes.
    Stale,
}

/// Why the messages of a node are refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Mismatch {
    /// The node has another `cluster.name`.
    Cluster,
    /// The node's messages have an incompatible format version.
    Version,
    /// The node has another secret.
    Secret,
    /// The node has the same name as this one.
    SameName,
}

/// What is wrong with an entry for a node in the configuration.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[allow(
    missing_docs,
    reason = "the description of a variant covers its obvious fields"
)]
pub enum WrongEntry {
    /// The node has `address`, and `[cluster.nodes]` has `configured`.
    Address { address: IpAddr, configured: IpAddr },
    /// `option` has a value for a name that no node has, and a node has no value of its own.
    Name { option: String },
}

/// Where the packets of a path check go.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[allow(
    missing_docs,
    reason = "the description of a variant covers its obvious fields"
)]
pub enum CheckedPath {
    /// Through a VIP that another node holds or serves.
    Vip { vip: String, member: String },
    /// To another node, through the tunnel of a VIP with a route.
    Tunnel { vip: String, member: String },
    /// Through the router to a routed VIP with `active = "all"`.
    Router { vip: String },
    /// To the address of another node.
    Node { member: String },
    /// From the address of a VIP that this node holds to a backend.
    Backend { source: IpAddr },
}

/// How the connection attempts of a path check fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum PathError {
    /// The connection is refused.
    Refused,
    /// There is no route, or a firewall rejects the connection.
    Unreachable,
    /// There is no answer.
    Silent,
    /// Some of the attempts fail.
    Lossy,
    /// The backends behind the address accept no connections either.
    NoBackend,
}

impl From<FailureKind> for PathError {
    fn from(kind: FailureKind) -> Self {
        match kind {
            FailureKind::Refused => Self::Refused,
            FailureKind::Unreachable => Self::Unreachable,
            _ => Self::Silent,
        }
    }
}

/// A fault that the path checks have found.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[allow(
    missing_docs,
    reason = "the description of a variant covers its obvious fields"
)]
pub enum PathFault {
    /// This node can't connect to `address`.
    Check {
        service: String,
        address: SocketAddr,
        path: CheckedPath,
        error: PathError,
    },
    /// No program on this node listens at an address of a VIP. One on another node does, or this node
    /// holds the VIP and no other one checks it.
    NoListener { vip: String, address: SocketAddr },
    /// The path checks of `address` failed when this node last held the VIP, and nothing shows that
    /// the port answers again.
    Unanswered { vip: String, address: SocketAddr },
    /// The packets that the holder of a VIP passes on don't arrive on this node. `mtu` is this
    /// node's MTU if smaller packets do.
    Spreading { vip: String, mtu: Option<u16> },
    /// This node lacks a default route that other nodes which serve a VIP have.
    DefaultRoute { vip: String },
    /// The gateway of this node doesn't answer, and that of another candidate for a VIP does.
    Gateway { vip: String },
    /// A path check of this node fails, and these chains of its firewall drop packets. `ports` are
    /// those whose checks fail.
    Firewall {
        chains: Excerpt<String>,
        ports: Excerpt<String>,
    },
}

/// What a `[[check]]` looks at.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Checked {
    /// The exit status of a command.
    Command,
    /// The answer of a server.
    Server,
    /// A local program that refuses the check, because it listens only at a VIP.
    ProgramAtVip,
    /// The process with this name.
    Process(String),
    /// The interface with this name.
    Interface(String),
    /// The number in a file.
    File,
}

/// What is wrong with the interface of a VIP.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum InterfaceFault {
    /// The interface is missing, is down, or has no carrier.
    Down,
    /// The interface has lost its own addresses.
    WithoutAddress,
    /// The kernel refuses an address of the VIP.
    AddressRefused,
    /// The interface can have only the IPv4 or only the IPv6 addresses.
    Partial,
}

/// That the failure of one more node would end a VIP's service.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
pub struct MissingSpare {
    /// The nodes that must not fail.
    pub needed_nodes: BTreeSet<String>,
    /// What would be missing then.
    #[schemars(with = "String")]
    pub shortage: Shortage,
    /// Why that is as intended; `None` if it isn't.
    pub plan: Option<NoSparePlan>,
}

/// Why a VIP is meant to have no spare node.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum NoSparePlan {
    /// The cluster has only one node that is no witness.
    SingleNode,
    /// Each voter is needed for a majority.
    TwoVoters,
    /// The VIP follows a primary.
    Primary,
    /// An operator has drained the spare node.
    Drain,
}

/// The check failure of a backend that is down only because it has another role than its check
/// tests for, such as a database replica in a service for the primary.
pub(crate) fn role_mismatch_check_failure<'a>(
    configured: &chinthe_config::Backend,
    backend: &'a chinthe_core::BackendObservation,
) -> Option<&'a chinthe_core::CheckFailure> {
    backend
        .failure
        .as_ref()
        .filter(|failure| configured.check.shows_other_role(failure))
}
