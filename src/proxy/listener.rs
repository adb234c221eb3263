//! Listening sockets, and how many connections the limit of open files allows.

use std::io;
use std::net::SocketAddr;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use socket2::{Domain, Protocol, Socket, Type};

use super::datagram;
use super::side::MAX_PIPES;
use chinthe_config::Transport;

/// Opens a non-blocking listener for one worker.
///
/// `SO_REUSEPORT` allows one listener per worker at the same address. It would also let another
/// process of the same user share the port, so call [`check_port_is_free`] first. `IP_FREEBIND`
/// allows a VIP that this node does not hold.
///
/// Up to `backlog` clients wait to be accepted; `net.core.somaxconn` is the upper limit. Accepted
/// sockets inherit `congestion_control`. `bind` binds the socket; for ports below 1024 that needs a
/// privilege.
pub fn listen(
    address: SocketAddr,
    backlog: u16,
    congestion_control: Option<&str>,
    bind: impl FnOnce(&Socket, SocketAddr) -> io::Result<()>,
) -> io::Result<Socket> {
    let listener = prepare_listener(address, congestion_control, bind)?;
    listener.listen(backlog.into())?;
    Ok(listener)
}

/// Opens a listener as [`listen`] does, but the socket gets no clients before a call of listen(2).
pub fn prepare_listener(
    address: SocketAddr,
    congestion_control: Option<&str>,
    bind: impl FnOnce(&Socket, SocketAddr) -> io::Result<()>,
) -> io::Result<Socket> {
    let socket = new_socket(Transport::Tcp, address)?;
    socket.set_reuse_port(true)?;
    // Accepted sockets inherit this option too.
    socket.set_tcp_nodelay(true)?;
    socket.set_nonblocking(true)?;
    if let Some(name) = congestion_control {
        socket.set_tcp_congestion(name.as_bytes())?;
    }
    bind(&socket, address)?;
    Ok(socket)
}

/// Opens the socket of a UDP service for one worker. The kernel gives all datagrams of one client
/// address and port to the same worker.
pub fn listen_udp(
    address: SocketAddr,
    bind: impl FnOnce(&Socket, SocketAddr) -> io::Result<()>,
) -> io::Result<Socket> {
    /// For bursts of many clients. `net.core.rmem_max` is the upper limit.
    const RECEIVE_BUFFER: usize = 4 << 20;
    let socket = new_socket(Transport::Udp, address)?;
    socket.set_reuse_port(true)?;
    socket.set_nonblocking(true)?;
    socket.set_recv_buffer_size(RECEIVE_BUFFER)?;
    datagram::request_targets(&socket, address)?;
    bind(&socket, address)?;
    Ok(socket)
}

/// Checks that no process, including this one, listens at `address`. The error is
/// [`io::ErrorKind::AddrInUse`] otherwise.
pub fn check_port_is_free(transport: Transport, address: SocketAddr) -> io::Result<()> {
    new_socket(transport, address)?.bind(&address.into())
}

/// Checks a TCP congestion control. The error is [`io::ErrorKind::NotFound`] if the kernel does not
/// have it, and [`io::ErrorKind::PermissionDenied`] if it is reserved for privileged users.
pub fn check_congestion_control(name: &str) -> io::Result<()> {
    Socket::new(Domain::IPV4, Type::STREAM, Some(Protocol::TCP))?
        .set_tcp_congestion(name.as_bytes())
}

fn new_socket(transport: Transport, address: SocketAddr) -> io::Result<Socket> {
    let is_tcp = transport == Transport::Tcp;
    let socket = Socket::new(
        Domain::for_address(address),
        if is_tcp { Type::STREAM } else { Type::DGRAM },
        None,
    )?;
    // Connections of an earlier process in TIME_WAIT must not block the port. With UDP, other
    // programs could share it.
    socket.set_reuse_address(is_tcp)?;
    match address {
        SocketAddr::V4(_) => socket.set_freebind_v4(true)?,
        SocketAddr::V6(_) => {
            // `[::]` and `0.0.0.0` are separate listeners, independent of the host's default.
            socket.set_only_v6(true)?;
            socket.set_freebind_v6(true)?;
        }
    }
    Ok(socket)
}

/// How many connections may be open at once: as `configured`, or as many as the limit of open files
/// allows.
///
/// Raises the soft limit of open files to the hard limit. Logs a warning if it is too low for
/// `configured`.
pub(super) fn max_connections(
    configured: Option<usize>,
    workers: usize,
    listeners: usize,
) -> usize {
    let descriptors = raise_open_files_limit();
    let pipes = 2 * MAX_PIPES * workers;
    let reserved =
        RESERVED_DESCRIPTORS + (pipes + listeners.saturating_sub(USUAL_LISTENERS)) as u64;
    let possible = connections_for(descriptors, reserved);
    if let Some(max_connections) = configured.filter(|configured| *configured > possible) {
        tracing::warn!(
            max_connections,
            descriptors,
            needed = reserved + 2 * max_connections as u64,
            "the limit of open files is too low for max_connections; raise it with LimitNOFILE= in the systemd unit or with `ulimit -Hn`"
        );
    }
    let connections = configured.unwrap_or(possible);
    tracing::info!(
        workers,
        connections,
        descriptors,
        "The proxy has {workers} workers, and room for {connections} connections."
    );
    connections
}

/// Returns the new soft limit. If the kernel refuses to raise it, it stays as it is.
pub fn raise_open_files_limit() -> u64 {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit {
        current: limit.maximum,
        maximum: limit.maximum,
    };
    let is_raised = limit.current == limit.maximum || setrlimit(Resource::Nofile, raised).is_ok();
    if is_raised {
        limit.maximum
    } else {
        limit.current
    }
    .unwrap_or(u64::MAX)
}

/// Lets the kernel allocate its table for the first 65,536 descriptors now. That takes 512 KiB of
/// its memory.
///
/// The kernel doubles the table when it is full. Each time, all threads that open a descriptor wait
/// for an RCU grace period, which lasts hundreds of milliseconds on a busy machine. A burst of
/// clients would stall workers and driver several times in a row.
pub fn grow_descriptor_table() {
    const ENOUGH: u64 = 65_536;
    let count = getrlimit(Resource::Nofile)
        .current
        .map_or(ENOUGH, |limit| limit.min(ENOUGH));
    // The table never shrinks. After an error it grows on demand.
    drop(rustix::io::fcntl_dupfd_cloexec(
        std::io::stderr(),
        count.saturating_sub(1) as i32,
    ));
}

/// Each connection needs two descriptors.
fn connections_for(descriptors: u64, reserved: u64) -> usize {
    let connections = descriptors.saturating_sub(reserved) / 2;
    usize::try_from(connections)
        .unwrap_or(usize::MAX)
        .clamp(1, MAX_CONNECTIONS)
}

/// File descriptors for listeners, health checks, peers, the admin server and logs.
const RESERVED_DESCRIPTORS: u64 = 256;
/// The part of the reserved descriptors that is for listeners.
const USUAL_LISTENERS: usize = 64;

/// Limit where the number of open files is unlimited. A connection takes about 16 kB of kernel
/// memory.
const MAX_CONNECTIONS: usize = 1_000_000;

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, Ipv6Addr};

    use super::*;

    fn bind(socket: &Socket, address: SocketAddr) -> io::Result<()> {
        socket.bind(&address.into())
    }

    #[test]
    fn workers_share_a_port_and_a_second_daemon_sees_that_it_is_in_use() {
        let first = listen((Ipv4Addr::LOCALHOST, 0).into(), 16, None, bind).unwrap();
        let address = first.local_addr().unwrap().as_socket().unwrap();
        let second = listen(address, 16, None, bind).unwrap();
        assert_eq!(
            check_port_is_free(Transport::Tcp, address)
                .unwrap_err()
                .kind(),
            io::ErrorKind::AddrInUse
        );
        drop((first, second));
        check_port_is_free(Transport::Tcp, address).unwrap();
    }

    #[test]
    fn a_listener_can_bind_an_address_that_this_host_does_not_have() {
        listen((Ipv4Addr::new(192, 0, 2, 69), 0).into(), 16, None, bind).unwrap();
    }

    #[test]
    fn an_unknown_congestion_control_is_an_error() {
        let listener = listen((Ipv4Addr::LOCALHOST, 0).into(), 16, Some("none_such"), bind);
        assert_eq!(listener.unwrap_err().kind(), io::ErrorKind::NotFound);
        listen((Ipv4Addr::LOCALHOST, 0).into(), 16, Some("reno"), bind).unwrap();
    }

    #[test]
    fn ipv4_and_ipv6_listen_at_the_same_port() {
        let v4 = listen((Ipv4Addr::UNSPECIFIED, 0).into(), 16, None, bind).unwrap();
        let port = v4.local_addr().unwrap().as_socket().unwrap().port();
        match listen((Ipv6Addr::UNSPECIFIED, port).into(), 16, None, bind) {
            // This host has no IPv6.
            Err(error) if error.raw_os_error() == Some(libc::EAFNOSUPPORT) => {}
            result => drop(result.unwrap()),
        }
    }

    #[test]
    fn the_number_of_connections_leaves_descriptors_for_the_rest_and_is_never_zero() {
        assert_eq!(connections_for(20_000, 256), 9_872);
        assert_eq!(connections_for(10, 256), 1);
        assert_eq!(connections_for(u64::MAX, 256), MAX_CONNECTIONS);
    }
}
