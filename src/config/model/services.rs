//! `[[service]]`: where clients connect, and how their connections are relayed.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use chinthe_model::{Balance, ServiceId};
use ipnet::IpNet;

use super::backends::Backend;
use super::shared_ports::SharedPort;
use super::words::{ConnectionLog, Forward, Transport};

/// `[[service]]`
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Service {
    /// The hash of the name.
    pub id: ServiceId,
    /// The name in `track`, metrics and commands.
    pub name: String,
    /// At least one address with its port.
    pub listen: Vec<SocketAddr>,
    /// The addresses of `listen` that the proxy serves without a socket there.
    pub shared_ports: Vec<SharedPort>,
    /// The addresses on which the proxy listens: none with `forward = "kernel"`, and other ones for
    /// [`SharedPort`]s.
    pub listeners: Vec<SocketAddr>,
    /// The TLS server names of its clients, in lower case. Empty if it gets any client.
    pub server_names: Vec<String>,
    /// The addresses of `listen` and `listeners` whose socket and path checks belong to another
    /// service. Only services that share an address by `server_names` have any.
    pub borrowed: BTreeSet<SocketAddr>,
    /// Whether backends get each client at the port that it has used.
    pub keep_port: bool,
    /// Whether other nodes connect to it as clients do.
    pub path_check: bool,
    /// Whether its backends send anything to their clients.
    pub replies: bool,
    /// What clients speak.
    pub transport: Transport,
    /// Who forwards its connections.
    pub forward: Forward,
    /// How connections are distributed.
    pub balance: Balance,
    /// Whether a writer that has failed may be chosen again.
    pub rejoin: bool,
    /// Open client connections; `None` for no limit of its own.
    pub max_connections: Option<usize>,
    /// Open connections of one client; `None` for no limit.
    pub max_connections_per_source: Option<usize>,
    /// `max_rate_per_source`, per second
    pub max_rate_per_source: Option<usize>,
    /// The usable servers that commands have to leave; `None` for the default.
    pub min_backends: Option<usize>,
    /// Whether open connections are closed when their backend goes down.
    pub close_when_backend_down: bool,
    /// Whether open connections to a backup are closed when another backend replaces it.
    pub close_when_backend_returns: bool,
    /// Clients from other networks are refused; empty for none.
    pub allow: Vec<IpNet>,
    /// Clients from these networks are refused.
    pub deny: Vec<IpNet>,
    /// Clients from these networks must send a PROXY header.
    pub accept_proxy: Vec<IpNet>,
    /// Time without data until TCP looks for the other side.
    pub keepalive: Duration,
    /// How long open connections may continue on a node that has released their VIP. Without a value
    /// they have no limit that counts from the move.
    pub drain_timeout: Option<Duration>,
    /// Whether finished connections are logged.
    pub log: ConnectionLog,
    /// Timeouts of its connections.
    pub timeout: Timeouts,
    /// The backends in the file's order; may be empty.
    pub backends: Vec<Backend>,
}

impl Service {
    /// Those of `addresses` that are not [`borrowed`](Self::borrowed).
    pub fn owned<'a>(&'a self, addresses: &'a [SocketAddr]) -> impl Iterator<Item = SocketAddr> {
        let addresses = addresses.iter().copied();
        addresses.filter(|address| !self.borrowed.contains(address))
    }

    /// With `forward = "kernel"`: the idle time after which a half-closed connection ends. `None` for
    /// the forwarder's own hour.
    pub fn half_closed_timeout(&self) -> Option<Duration> {
        let Timeouts { client, server, .. } = self.timeout;
        // Most files of HAProxy have these values, and they are too short for a job without output.
        ([client, server] != [Timeouts::SHORT_IDLE; 2]).then(|| client.max(server))
    }

    /// Whether `allow` is empty, or has this client.
    pub fn allows(&self, client: IpAddr) -> bool {
        is_admitted(client, &self.allow, &[])
    }

    /// Whether connections from this address must send a PROXY header, which names the real client.
    pub fn is_proxy(&self, address: IpAddr) -> bool {
        self.accept_proxy
            .iter()
            .any(|network| network.contains(&address))
    }

    /// Whether a connection from this address is that of a client which `allow` and `deny` admit.
    pub fn admits_directly(&self, address: IpAddr) -> bool {
        is_admitted(address, &self.allow, &self.deny) && !self.is_proxy(address)
    }
}

/// The IPv4 network that one like `::ffff:10.0.0.0/104` stands for, or `network` itself. Programs
/// with an IPv6 socket log their IPv4 clients in that form.
pub(crate) fn canonical_network(network: IpNet) -> IpNet {
    match (network.addr().to_canonical(), network) {
        (ip @ IpAddr::V4(_), IpNet::V6(mapped)) if mapped.prefix_len() >= 96 => {
            IpNet::new_assert(ip, mapped.prefix_len() - 96)
        }
        _ => network,
    }
}

/// Whether a service with these networks in `allow` and `deny` admits a client. An empty `allow` has
/// all clients, and `deny` takes precedence.
#[inline]
pub fn is_admitted(client: IpAddr, allow: &[IpNet], deny: &[IpNet]) -> bool {
    let is_in = |networks: &[IpNet]| networks.iter().any(|network| network.contains(&client));
    (allow.is_empty() || is_in(allow)) && !is_in(deny)
}

/// `service.timeout`
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Timeouts {
    /// For one attempt to connect to a backend.
    pub connect: Duration,
    /// Inactivity while the proxy waits for the client.
    pub client: Duration,
    /// Inactivity while the proxy waits for the backend.
    pub server: Duration,
    /// Replaces `client` until a byte has passed. `None` if the file sets `client`.
    pub client_before_data: Option<Duration>,
    /// Replaces `server` until a byte has passed. `None` if the file sets `server`.
    pub server_before_data: Option<Duration>,
    /// How long clients wait while no backend is usable.
    pub queue: Duration,
}

impl Timeouts {
    /// The default idle timeout of TCP. Keepalive finds dead peers long before.
    pub const LONG_IDLE: Duration = Duration::from_secs(3600);
    /// The default idle timeout of UDP, and of a TCP connection on which no byte has passed.
    pub const SHORT_IDLE: Duration = Duration::from_secs(50);
}
