//! Connections of the health checks: a handshake alone, or a stream with or without TLS.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, SignatureScheme};
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::HealthCheckFailure;
use chinthe_config::ProxyHeader;
use chinthe_wire::proxy_header;

/// A connection, encrypted or not.
pub(super) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// Connects with SYN, SYN-ACK and RST.
///
/// The connection is never established for the backend, whose `accept` does not return. `HAProxy` does the same: without
/// quick acknowledgements the kernel delays the last segment of the handshake, and with a linger time of zero the close
/// sends a reset instead.
pub(super) async fn handshake(address: SocketAddr) -> Result<(), HealthCheckFailure> {
    let socket = socket(address)?;
    SockRef::from(&socket).set_tcp_quickack(false)?;
    socket.set_zero_linger()?;
    connect(socket, address).await.map(drop)
}

/// Opens a stream. It begins with `header`, if the backend expects one. `tls_name` asks for encryption, with this name of the server
/// (SNI) unless it is an IP address.
pub(super) async fn open(
    address: SocketAddr,
    header: Option<ProxyHeader>,
    tls_name: Option<&str>,
) -> Result<Box<dyn Stream>, HealthCheckFailure> {
    let mut stream = connect(socket(address)?, address).await?;
    match header {
        Some(ProxyHeader::V1) => stream.write_all(&proxy_header::version_1(None)).await?,
        Some(ProxyHeader::V2) => stream.write_all(&proxy_header::version_2(None)).await?,
        None => {}
    }
    let Some(name) = tls_name else { return Ok(Box::new(stream)) };
    let name = ServerName::try_from(name.to_owned()).unwrap_or_else(|_| address.ip().into());
    let encrypted = TlsConnector::from(Arc::clone(&TLS)).connect(name, stream).await;
    Ok(Box::new(encrypted.map_err(tls_failure)?))
}

fn tls_failure(error: io::Error) -> HealthCheckFailure {
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(rustls::Error::InvalidMessage(_)) => HealthCheckFailure::Tls("the answer is not TLS".into()),
        Some(error) => HealthCheckFailure::Tls(error.to_string()),
        None => error.into(),
    }
}

/// Carries out the end of a connection in the background, so that the result of the check does not wait for it.
pub(super) fn close_later(end: impl Future<Output = ()> + Send + 'static) {
    /// For backends that keep the connection open.
    const LONGEST_END: Duration = Duration::from_secs(1);
    tokio::spawn(timeout(LONGEST_END, end));
}

fn socket(address: SocketAddr) -> Result<TcpSocket, HealthCheckFailure> {
    Ok(if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? })
}

async fn connect(socket: TcpSocket, address: SocketAddr) -> Result<TcpStream, HealthCheckFailure> {
    let connection = socket.connect(address).await.map_err(|error| match error.into() {
        HealthCheckFailure::Closed => HealthCheckFailure::Refused,
        failure => failure,
    })?;
    if connection.local_addr()? == address {
        // No program listens on this local port, and the kernel chose the same port for our end: the socket is connected
        // to itself (TCP simultaneous open).
        return Err(HealthCheckFailure::Refused);
    }
    Ok(connection)
}

/// A health check asks whether the backend works, not who it is: clients verify its certificate themselves.
#[expect(deprecated, reason = "post-quantum algorithms protect secrets, and a health check has none")]
static TLS: LazyLock<Arc<ClientConfig>> = LazyLock::new(|| {
    let provider = Arc::new(ring::default_provider());
    let config = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .expect("the provider supports TLS 1.2 and 1.3")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AnyCertificate(provider)))
        .with_no_client_auth();
    Arc::new(config)
});

#[derive(Debug)]
struct AnyCertificate(Arc<CryptoProvider>);

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, TcpListener};

    use super::*;

    #[tokio::test]
    async fn the_backend_does_not_accept_the_connection_of_a_handshake() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let address = listener.local_addr().unwrap();
        for _ in 0..20 {
            handshake(address).await.unwrap();
        }
        // The kernel queues connections in order: an established health check would be accepted first.
        let client = std::net::TcpStream::connect(address).unwrap();
        let (_, peer) = listener.accept().unwrap();
        assert_eq!(peer, client.local_addr().unwrap());
        listener.set_nonblocking(true).unwrap();
        assert_eq!(listener.accept().unwrap_err().kind(), io::ErrorKind::WouldBlock);
    }
}
