//! The ports that a configuration needs, and whether they are free on this host.

use std::fs::File;
use std::io::{self, BufRead, BufReader, ErrorKind};
use std::net::{IpAddr, SocketAddr, TcpListener};

use chinthe_config::{Config, Failure, Transport};
use chinthe_privileged::probes::tcp_listeners;
use chinthe_reload::{Ports, listen_addresses_overlap};

/// What a node uses a port for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PortUse<'a> {
    /// The port receives the messages of the other nodes of the cluster.
    Peers,
    /// The port is that of the admin server's option `admin.listen`.
    Admin,
    /// The port is that of `admin.node_port`, the admin server's listener at the node's own
    /// address.
    NodePort,
    /// The port accepts the clients of the service with this name.
    Service(&'a str),
}

/// The result of testing a port that the node needs, if no other program occupies it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PortState {
    /// No socket is bound to the port.
    Free,
    /// The running daemon of this node is already bound to the port.
    Own,
    /// This process lacks the permission to bind the port, but the kernel lists no socket on it.
    Privileged,
}

/// A port that a node needs, after an attempt to bind it.
pub struct TriedPort<'a> {
    /// What the node needs the port for.
    pub purpose: PortUse<'a>,
    /// The IP address and port at which the node has to listen.
    pub address: SocketAddr,
    /// The port's state, or the error of the bind.
    pub state: io::Result<PortState>,
}

/// Tests whether the ports that `config` needs for its services and its admin server are free.
/// `node` is this node's IP address. `own_services` and `own_admin` are the ports of the running
/// daemon, which count as available.
pub(crate) fn probe_configured_ports<'a>(
    config: &'a Config,
    node: IpAddr,
    own_services: &Ports,
    own_admin: &[SocketAddr],
) -> Vec<TriedPort<'a>> {
    let mut ports = Vec::new();
    for service in &config.services {
        for address in service.owned(&service.listeners) {
            ports.push(TriedPort {
                purpose: PortUse::Service(&service.name),
                address,
                state: probe_port(service.transport, address, own_services),
            });
        }
    }
    for (purpose, address) in admin_ports(config, node) {
        ports.push(TriedPort {
            purpose,
            address,
            state: probe_admin_port(address, own_admin),
        });
    }
    ports
}

/// The TCP addresses at which the admin server has to listen, each with the option that sets it.
/// `node` is this node's IP address.
pub(crate) fn admin_ports(
    config: &Config,
    node: IpAddr,
) -> impl Iterator<Item = (PortUse<'static>, SocketAddr)> {
    let listen = config.admin.listen.map(|address| (PortUse::Admin, address));
    let node_port = config.admin.node_port.as_ref();
    let node_port = node_port.map(|own| (PortUse::NodePort, SocketAddr::new(node, own.port)));
    listen.into_iter().chain(node_port)
}

/// Tests whether the admin server could listen at `address`. `own` has the addresses at which the
/// running admin server listens, which count as available.
fn probe_admin_port(address: SocketAddr, own: &[SocketAddr]) -> io::Result<PortState> {
    // Unlike that of a service, this listener at `[::]` also has the IPv4 port.
    let is_own = |own: &SocketAddr| {
        let has_wildcard = own.ip().is_unspecified() || address.ip().is_unspecified();
        *own == address || own.port() == address.port() && has_wildcard
    };
    if own.iter().any(is_own) {
        return Ok(PortState::Own);
    }
    port_state_from_bind_result(
        TcpListener::bind(address).map(drop),
        Transport::Tcp,
        address,
    )
}

/// Tests whether `address` is free or among this node's `own` ports, and fails if another process
/// has it. Opening the real listener would not show that, because daemons of the same user can
/// share a port with `SO_REUSEPORT`.
pub(crate) fn probe_port(
    transport: Transport,
    address: SocketAddr,
    own: &Ports,
) -> io::Result<PortState> {
    if own.contains(&(transport, address)) {
        return Ok(PortState::Own);
    }
    let is_own = |bound: SocketAddr| {
        own.iter()
            .any(|(used, own)| *used == transport && listen_addresses_overlap(*own, bound))
    };
    if !is_own(address) {
        let bound = chinthe_proxy::check_port_is_free(transport, address);
        return port_state_from_bind_result(bound, transport, address);
    }
    // A service moves between `*:80` and one address with that port, so a bind would fail anyway.
    if listeners_overlapping(transport, address)
        .into_iter()
        .all(is_own)
    {
        Ok(PortState::Own)
    } else {
        Err(ErrorKind::AddrInUse.into())
    }
}

/// Converts the result `bound` of a test bind to `address` into the port's state. If the bind
/// lacked the permission, as for a port below 1024, the kernel's list of sockets shows whether the
/// port is in use.
fn port_state_from_bind_result(
    bound: io::Result<()>,
    transport: Transport,
    address: SocketAddr,
) -> io::Result<PortState> {
    match bound {
        Ok(()) => Ok(PortState::Free),
        Err(error) if error.kind() != ErrorKind::PermissionDenied => Err(error),
        Err(_) if listeners_overlapping(transport, address).is_empty() => Ok(PortState::Privileged),
        Err(_) => Err(ErrorKind::AddrInUse.into()),
    }
}

/// The addresses of all listening sockets on this host, of any program, that would compete for
/// clients with a listener at `address`.
fn listeners_overlapping(transport: Transport, address: SocketAddr) -> Vec<SocketAddr> {
    let mut sockets: Vec<_> = match transport {
        Transport::Tcp => tcp_listeners()
            .into_iter()
            .flatten()
            .map(|listener| listener.address)
            .collect(),
        Transport::Udp => {
            let table = if address.is_ipv4() { "udp" } else { "udp6" };
            let file = File::open(format!("/proc/net/{table}"));
            let lines = file
                .into_iter()
                .flat_map(|file| BufReader::new(file).lines().map_while(Result::ok));
            lines
                .filter_map(|line| parse_local_address(&line))
                .collect()
        }
    };
    sockets.retain(|socket| listen_addresses_overlap(*socket, address));
    sockets
}

/// Parses the local address and port from a line of `/proc/net/udp` or `/proc/net/udp6`. The
/// address consists of hexadecimal 32-bit words in the host's byte order.
fn parse_local_address(line: &str) -> Option<SocketAddr> {
    let (digits, port) = line.split_whitespace().nth(1)?.split_once(':')?;
    let mut octets = Vec::new();
    for start in (0..digits.len()).step_by(8) {
        let word = u32::from_str_radix(digits.get(start..start + 8)?, 16).ok()?;
        octets.extend(word.to_ne_bytes());
    }
    let ip = match <[u8; 4]>::try_from(octets) {
        Ok(ipv4) => IpAddr::from(ipv4),
        Err(octets) => IpAddr::from(<[u8; 16]>::try_from(octets).ok()?),
    };
    Some(SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?))
}

pub(crate) fn admin_node_port_bind_error(address: SocketAddr, error: &io::Error) -> Failure {
    let hint = format!(
        "`ss -ltnp 'sport = :{}'` shows the program that uses it",
        address.port()
    );
    Failure::new(
        format!("`admin.node_port`: cannot listen on {address}: {error}"),
        hint,
    )
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;

    use super::*;

    #[test]
    fn a_service_can_move_to_all_addresses_only_if_no_other_program_has_the_port_at_one() {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let address = socket.local_addr().unwrap();
        let own = Ports::from([(Transport::Udp, address)]);
        let wildcard = SocketAddr::from(([0; 4], address.port()));
        let tried = || probe_port(Transport::Udp, wildcard, &own).map_err(|error| error.kind());
        assert_eq!(tried(), Ok(PortState::Own));
        let _other_program = UdpSocket::bind(("127.0.0.53", address.port())).unwrap();
        assert_eq!(tried(), Err(ErrorKind::AddrInUse));
    }
}
