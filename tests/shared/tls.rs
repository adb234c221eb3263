//! A certificate for the servers of a test, and TLS clients that trust it.

use std::error::Error;
use std::fs;
use std::io;
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use rustls::client::Resumption;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

const NAME: &str = "www.example.test";
const TIMEOUT: Duration = Duration::from_secs(20);

/// A client's connection.
pub type Stream = StreamOwned<ClientConnection, TcpStream>;

/// Opens connections, each with a full handshake.
pub struct Connector(Arc<ClientConfig>);

impl Connector {
    /// Writes a new key (RSA, 2048 bits) and its certificate into one file.
    #[expect(deprecated, reason = "the tests need no post-quantum key exchange")]
    pub fn with_new_certificate(file: &Path) -> Result<Self, Box<dyn Error + Send + Sync>> {
        let request = format!(
            "req -x509 -newkey rsa:2048 -nodes -keyout - -subj /CN={NAME} \
             -addext subjectAltName=DNS:{NAME} -addext basicConstraints=CA:FALSE"
        );
        let pem = Command::new("openssl")
            .args(request.split(' '))
            .output()?
            .stdout;
        fs::write(file, &pem)?;
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(&pem)?)?;
        let provider = rustls::crypto::ring::default_provider();
        let mut config = ClientConfig::builder_with_provider(provider.into())
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth();
        config.resumption = Resumption::disabled();
        Ok(Self(Arc::new(config)))
    }

    /// Connects. The handshake follows with the first write.
    pub fn connect(&self, server: SocketAddr) -> io::Result<Stream> {
        let socket = TcpStream::connect_timeout(&server, TIMEOUT)?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        socket.set_nodelay(true)?;
        let name = NAME.try_into().map_err(io::Error::other)?;
        let tls = ClientConnection::new(Arc::clone(&self.0), name).map_err(io::Error::other)?;
        Ok(StreamOwned::new(tls, socket))
    }
}
