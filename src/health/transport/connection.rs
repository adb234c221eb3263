//! Connections of the health checks: a handshake alone, or a stream with or without TLS.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use socket2::{Domain, SockRef, Socket, Type};
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::Instant;

use super::conversation::Conversation;
use super::failure::of_io_error;
use super::stream::{Stream, until};
use super::{http, tls};
use chinthe_config::{HealthCheck, ProxyHeader};
use chinthe_model::CheckFailure;
use chinthe_wire::proxy_header;

/// Connects with SYN, SYN-ACK and RST.
///
/// The connection is never established for the backend, whose `accept` does not return. `HAProxy`
/// does the same: without quick acknowledgements the kernel delays the last segment of the
/// handshake, and with a linger time of zero the close sends a reset instead.
pub(crate) async fn handshake(address: SocketAddr) -> Result<(), CheckFailure> {
    let socket = if address.is_ipv4() {
        TcpSocket::new_v4()
    } else {
        TcpSocket::new_v6()
    };
    handshake_with(socket.map_err(of_io_error)?, address).await
}

/// A [`handshake`] with a socket that has further options.
pub(crate) async fn handshake_with(
    socket: TcpSocket,
    address: SocketAddr,
) -> Result<(), CheckFailure> {
    SockRef::from(&socket)
        .set_tcp_quickack(false)
        .map_err(of_io_error)?;
    socket.set_zero_linger().map_err(of_io_error)?;
    let connection = socket
        .connect(address)
        .await
        .map_err(|error| match of_io_error(error) {
            CheckFailure::Closed => CheckFailure::Refused,
            failure => failure,
        })?;
    refuse_own_socket(connection, address).map(drop)
}

/// A check on a stream, and the server that it asks.
pub(crate) struct Session<'s> {
    pub(crate) check: &'s HealthCheck,
    pub(crate) address: IpAddr,
    /// The `Host` header of HTTP. Without its port it is the server's name (SNI), unless the check
    /// has one. An IP address is not sent.
    pub(crate) host: &'s str,
    /// The check's `drain_status`, unless the backend is down.
    pub(crate) drain_status: Option<u16>,
    pub(crate) started_at: Instant,
    /// Counts from `started_at`, or from each connect if the check has a `connect_timeout`.
    pub(crate) timeout: Duration,
}

impl Session<'_> {
    /// Connects in time, and begins a conversation with the time that is left for the answers.
    pub(crate) async fn open(
        &self,
        port: u16,
        is_encrypted: bool,
    ) -> Result<Conversation, CheckFailure> {
        let connect = self.connect(port, is_encrypted);
        let (stream, since) = match self.check.connect_timeout {
            Some(limit) => (
                until(Instant::now() + limit, connect).await?,
                Instant::now(),
            ),
            None => (
                until(self.started_at + self.timeout, connect).await?,
                self.started_at,
            ),
        };
        Ok(Conversation::new(stream, since + self.timeout))
    }

    /// Opens a stream. It begins with the PROXY header, if the backend expects one.
    async fn connect(
        &self,
        port: u16,
        is_encrypted: bool,
    ) -> Result<Box<dyn Stream>, CheckFailure> {
        let address = SocketAddr::new(self.address, port);
        let mut stream = open(address).await?;
        let header = match self.check.proxy_header {
            // Postfix refuses `PROXY UNKNOWN`.
            Some(ProxyHeader::V1) => {
                proxy_header::version_1(Some((stream.local_addr().map_err(of_io_error)?, address)))
            }
            Some(ProxyHeader::V2) => proxy_header::version_2(None),
            None => Vec::new(),
        };
        stream.write_all(&header).await.map_err(of_io_error)?;
        if is_encrypted {
            self.encrypt(Box::new(stream)).await
        } else {
            Ok(Box::new(stream))
        }
    }

    /// Begins TLS on an open stream.
    pub(crate) async fn encrypt(
        &self,
        stream: Box<dyn Stream>,
    ) -> Result<Box<dyn Stream>, CheckFailure> {
        let host = http::without_port(self.host);
        tls::connect(stream, &self.check.tls, host, self.address).await
    }
}

/// Opens a plain connection.
///
/// A server can answer and reset the connection before this thread sees that it was established.
/// The answer is then still readable, but tokio's `connect` would drop it.
pub(crate) async fn open(address: SocketAddr) -> Result<TcpStream, CheckFailure> {
    let socket = Socket::new(
        Domain::for_address(address),
        Type::STREAM.nonblocking(),
        None,
    )
    .map_err(of_io_error)?;
    // A request that follows a PROXY header must not wait for an acknowledgement.
    socket.set_tcp_nodelay(true).map_err(of_io_error)?;
    match socket.connect(&address.into()) {
        Err(error) if error.raw_os_error() != Some(libc::EINPROGRESS) => {
            return Err(of_io_error(error));
        }
        _ => {}
    }
    let connection = TcpStream::from_std(socket.into()).map_err(of_io_error)?;
    connection.writable().await.map_err(of_io_error)?;
    match connection
        .take_error()
        .map_err(of_io_error)?
        .map(of_io_error)
    {
        None | Some(CheckFailure::Closed) => refuse_own_socket(connection, address),
        Some(failure) => Err(failure),
    }
}

fn refuse_own_socket(
    connection: TcpStream,
    address: SocketAddr,
) -> Result<TcpStream, CheckFailure> {
    if connection.local_addr().map_err(of_io_error)? == address {
        // No program listens on this local port, and the kernel chose the same port for our end:
        // the socket is connected to itself (TCP simultaneous open).
        return Err(CheckFailure::Refused);
    }
    Ok(connection)
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::net::{Ipv4Addr, TcpListener};

    use super::*;

    #[tokio::test]
    async fn an_answer_counts_if_its_reset_arrives_before_the_connection_is_noticed() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        // `join` polls the client first, and the server blocks this thread until it is done.
        let server = async {
            let (mut stream, _) = listener.accept().unwrap();
            io::Write::write_all(&mut stream, b"a").unwrap();
            SockRef::from(&stream)
                .set_linger(Some(Duration::ZERO))
                .unwrap();
        };
        let (client, ()) = tokio::join!(open(listener.local_addr().unwrap()), server);
        assert_eq!(
            tokio::io::AsyncReadExt::read_u8(&mut client.unwrap())
                .await
                .unwrap(),
            b'a'
        );
    }

    #[tokio::test]
    async fn the_backend_does_not_accept_the_connection_of_a_handshake() {
        let mut checked = 0;
        for _ in 0..20 {
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
            let address = listener.local_addr().unwrap();
            let began = Instant::now();
            handshake(address).await.unwrap();
            // If this thread stalls before the close, the kernel's delayed ACK completes the
            // handshake after 40 ms.
            if began.elapsed() < Duration::from_millis(20) {
                // The kernel queues connections in order: an established health check would be
                // accepted first.
                let client = std::net::TcpStream::connect(address).unwrap();
                assert_eq!(listener.accept().unwrap().1, client.local_addr().unwrap());
                listener.set_nonblocking(true).unwrap();
                assert_eq!(
                    listener.accept().unwrap_err().kind(),
                    io::ErrorKind::WouldBlock
                );
                checked += 1;
            }
        }
        assert!(checked > 0, "each handshake has stalled");
    }
}
