//! Non-blocking connects to backends: their start, their result, and their usual duration.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use rustix::io::Errno;
use socket2::{Domain, Protocol, Socket, Type};

use super::side::Side;
use crate::model::report::ConnectFailure;
use chinthe_config::ProxyHeader;
use chinthe_wire::{any_address, proxy_header};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StartError {
    /// The backend can't be reached.
    Failed(ConnectFailure),
    /// This host has no file descriptor or memory left.
    Resources,
}

/// Starts to connect to `address` without waiting for the answer. Without a `source_port` the kernel
/// chooses one. Fails with [`ConnectFailure::NoPort`] if the kernel refuses that port or finds none.
#[inline(always)]
#[expect(
    clippy::inline_always,
    reason = "a connect at a low rate needs no code for a source port"
)]
pub(crate) fn start(
    address: SocketAddr,
    source_port: Option<u16>,
    congestion_control: Option<&str>,
) -> Result<TcpStream, StartError> {
    let socket = Socket::new(
        Domain::for_address(address),
        Type::STREAM.nonblocking(),
        Some(Protocol::TCP),
    )
    .map_err(|error| start_error(&error))?;
    if let Some(name) = congestion_control {
        // The kernel can reserve it for privileged processes. Then this direction has the kernel's
        // default.
        let _ = socket.set_tcp_congestion(name.as_bytes());
    }
    if let Some(port) = source_port {
        let source = SocketAddr::new(any_address(address.ip()), port);
        // With `SO_REUSEADDR`, connections to other backends can have the same port.
        socket
            .set_reuse_address(true)
            .and_then(|()| socket.bind(&source.into()))
            .map_err(|_| StartError::Failed(ConnectFailure::NoPort))?;
    }
    match socket.connect(&address.into()) {
        Ok(()) => {}
        Err(error) if Errno::from_io_error(&error) == Some(Errno::INPROGRESS) => {}
        Err(error) => return Err(start_error(&error)),
    }
    Ok(socket.into())
}

/// Whether this host has no source address for packets to `address`, for example because IPv6 is
/// switched off.
pub(crate) fn lacks_source_address(address: SocketAddr) -> bool {
    let socket = UdpSocket::bind((any_address(address.ip()), 0));
    socket.is_ok_and(|socket| socket.connect(address).is_err())
}

/// A successful connect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Connected {
    Open,
    /// The backend sent data and then reset the connection. The client still receives the data.
    Reset,
}

/// The result of a connect, after the socket has become writable.
///
/// A reset without data counts as refused: the backend's listener is closing or overloaded. The
/// backend has received nothing yet, so another one can serve the client.
///
/// `has_error` is epoll's error flag. Without it the system call that fetches the error is not
/// needed.
pub(crate) fn result(
    socket: &TcpStream,
    has_error: bool,
    address: SocketAddr,
    remote: &mut BTreeSet<IpAddr>,
) -> Result<Connected, ConnectFailure> {
    match if has_error {
        socket.take_error()
    } else {
        Ok(None)
    } {
        Ok(None) if is_connected_to_itself(socket, address, remote) => Err(ConnectFailure::Refused),
        Ok(None) => Ok(Connected::Open),
        Ok(Some(error))
            if Errno::from_io_error(&error) == Some(Errno::CONNRESET)
                && socket.peek(&mut [0]).is_ok_and(|bytes| bytes > 0) =>
        {
            Ok(Connected::Reset)
        }
        Ok(Some(error)) | Err(error) => Err(failure(&error)),
    }
}

/// If no process listens on a local port, the kernel may choose that port as the source port. TCP's
/// simultaneous open then connects the socket to itself. `remote` collects the addresses that
/// differ from their source address; they need no system call.
fn is_connected_to_itself(
    socket: &TcpStream,
    address: SocketAddr,
    remote: &mut BTreeSet<IpAddr>,
) -> bool {
    if address.port() < UNPRIVILEGED_PORTS || remote.contains(&address.ip()) {
        return false;
    }
    let Ok(local) = socket.local_addr() else {
        return false;
    };
    if local.ip() != address.ip() {
        remote.insert(address.ip());
    }
    local == address
}

/// Sends the PROXY header with the client's address.
pub(crate) fn send_header(
    header: ProxyHeader,
    addresses: Option<(SocketAddr, SocketAddr)>,
    backend: &mut Side,
) {
    let bytes = match header {
        ProxyHeader::V1 => proxy_header::version_1(addresses),
        ProxyHeader::V2 => proxy_header::version_2(addresses),
    };
    // The socket is new, and its buffer empty: a part is written only if the connection has ended.
    if backend.write(&bytes, false) != bytes.len() {
        backend.is_reset = true;
    }
}

pub(crate) fn start_error(error: &io::Error) -> StartError {
    match Errno::from_io_error(error) {
        Some(Errno::MFILE | Errno::NFILE | Errno::NOBUFS | Errno::NOMEM) => StartError::Resources,
        Some(_) | None => StartError::Failed(failure(error)),
    }
}

fn failure(error: &io::Error) -> ConnectFailure {
    match Errno::from_io_error(error) {
        Some(Errno::CONNREFUSED | Errno::CONNRESET) => ConnectFailure::Refused,
        Some(Errno::TIMEDOUT) => ConnectFailure::Timeout,
        Some(
            Errno::HOSTUNREACH
            | Errno::HOSTDOWN
            | Errno::NETDOWN
            | Errno::ACCESS
            | Errno::PERM
            | Errno::AFNOSUPPORT,
        ) => ConnectFailure::Unreachable,
        Some(Errno::NETUNREACH) => ConnectFailure::NoRoute,
        Some(Errno::ADDRNOTAVAIL | Errno::AGAIN) => ConnectFailure::NoPort,
        Some(_) | None => ConnectFailure::Other,
    }
}

/// How long connects to one backend usually take.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ConnectTime {
    /// Moving average with a factor of 1/8, as TCP's round-trip time (RFC 6298, section 2). `None`
    /// before the first.
    average: Option<Duration>,
}

impl ConnectTime {
    /// Includes a connect that took `duration` or was given up after it.
    pub(crate) fn record(&mut self, duration: Duration) {
        self.average = Some(match self.average {
            None => duration,
            Some(average) => (average * 7 + duration) / 8,
        });
    }

    /// After this time a connect is overdue.
    pub(crate) fn limit(&self) -> Duration {
        (self.average.unwrap_or(Duration::ZERO) * OVERDUE_FACTOR).max(MIN_OVERDUE)
    }
}

/// Longer than a connect takes within a site, and shorter than TCP's first retransmission of a SYN
/// (1 s).
const MIN_OVERDUE: Duration = Duration::from_millis(100);

/// A connect is overdue when it takes this many times the average.
const OVERDUE_FACTOR: u32 = 8;

/// The kernel never chooses a source port below this one.
const UNPRIVILEGED_PORTS: u16 = 1024;

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::net::{Ipv4Addr, TcpListener};

    use rustix::event::{PollFd, PollFlags, poll};
    use socket2::SockRef;

    use super::*;

    /// The result of a connect to a listener that `server` handles.
    fn connect_to(server: impl FnOnce(TcpListener)) -> Result<Connected, ConnectFailure> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let address = listener.local_addr().unwrap();
        let socket = start(address, None, None).unwrap();
        server(listener);
        poll(&mut [PollFd::new(&socket, PollFlags::HUP)], None).unwrap();
        result(&socket, true, address, &mut BTreeSet::new())
    }

    #[test]
    fn a_listener_that_closes_before_it_accepts_counts_as_refused() {
        assert_eq!(connect_to(drop), Err(ConnectFailure::Refused));
    }

    #[test]
    fn a_connect_succeeds_if_the_backend_sends_data_before_it_resets_the_connection() {
        let result = connect_to(|listener| {
            let (mut stream, _) = listener.accept().unwrap();
            stream.write_all(b"busy").unwrap();
            SockRef::from(&stream)
                .set_linger(Some(Duration::ZERO))
                .unwrap();
        });
        assert_eq!(result, Ok(Connected::Reset));
    }

    #[test]
    fn a_congestion_control_that_is_not_allowed_does_not_prevent_a_connect() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        start(listener.local_addr().unwrap(), None, Some("none_such")).unwrap();
    }

    #[test]
    fn without_a_free_port_towards_one_backend_another_one_can_be_tried() {
        let result = start_error(&Errno::ADDRNOTAVAIL.into());
        assert!(
            matches!(result, StartError::Failed(ConnectFailure::NoPort)),
            "{result:?}"
        );
    }

    #[test]
    fn a_slower_backend_gets_more_time_before_a_connect_is_overdue() {
        let mut connect_time = ConnectTime::default();
        assert_eq!(connect_time.limit(), MIN_OVERDUE);
        connect_time.record(Duration::from_millis(1));
        assert_eq!(connect_time.limit(), MIN_OVERDUE);
        for _ in 0..64 {
            connect_time.record(Duration::from_millis(300));
        }
        assert!(connect_time.limit() > Duration::from_secs(2));
    }
}
