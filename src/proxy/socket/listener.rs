//! Listening sockets.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use socket2::{Domain, Protocol, Socket, Type};

use super::{datagram, replies, side};
use crate::model::plan::ServiceIndex;
use crate::model::report::ReportLimiter;
use crate::model::routes::Routes;
use crate::model::ticket::{Places, Ticket};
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
    datagram::request_routes(&socket, address)?;
    prepare_for_runs(&socket);
    bind(&socket, address)?;
    Ok(socket)
}

/// Lets a UDP listener receive and send runs of datagrams in one piece.
pub(crate) fn prepare_for_runs(listener: &Socket) {
    datagram::request_runs(listener);
    let size = listener.send_buffer_size();
    if size.is_ok_and(|size| size < replies::SEND_BUFFER) {
        // The kernel doubles the number. The call cannot fail on an open socket.
        let _ = listener.set_send_buffer_size(replies::SEND_BUFFER / 2);
    }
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

/// Identifies a listening socket in all processes that have it: the number of its inode.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct ListenerId(u64);

impl ListenerId {
    pub(crate) fn of(socket: &Socket) -> io::Result<Self> {
        Ok(Self(rustix::fs::fstat(socket)?.st_ino))
    }
}

/// A listening socket of one worker.
pub(crate) struct Listener {
    pub(crate) id: ListenerId,
    /// Identifies the listener in epoll events.
    pub(crate) number: usize,
    pub(crate) service: ServiceIndex,
    pub(crate) socket: Socket,
    pub(crate) address: SocketAddr,
    /// Set if the server name chooses the service of each client.
    pub(crate) routes: Option<Arc<Routes>>,
    /// The port, if the listener receives datagrams.
    pub(crate) udp_port: Option<u16>,
    /// New clients may be waiting: set by an event, reset when all are accepted or have tickets.
    pub(crate) is_ready: bool,
    /// Clients were left in the queue at the last attempt to accept.
    pub(crate) has_backlog: bool,
    /// A ticket for each client that waits here at a limit, the oldest first.
    pub(crate) tickets: VecDeque<Ticket>,
    pub(crate) full_reports: ReportLimiter,
}

impl Listener {
    /// What a client needs to be accepted.
    #[inline]
    pub(crate) fn places(&self) -> Places {
        match self.routes {
            Some(_) => Places::Node,
            None => Places::NodeAndService(self.service),
        }
    }

    /// How many TCP clients wait in the kernel's queue.
    pub(crate) fn queue_length(&self) -> usize {
        // For a listener the kernel puts this number into `tcpi_unacked`, at the bytes 24 to 27.
        let [a, b, c, d, ..] = side::tcp_info(&self.socket)[3].to_ne_bytes();
        u32::from_ne_bytes([a, b, c, d]) as usize
    }
}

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
}
