//! TLS for the admin server and its client.

use std::fmt::Display;
use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector, client, server};

use chinthe_config::{Admin, Failure, LARGEST_PEM_FILE, Text};

/// A server's certificate with its key.
#[derive(Debug, Clone)]
pub struct Certificate(Arc<ServerConfig>);

/// The error for a file with certificates or a key that can't be used.
fn unusable(path: &Path, reason: impl Display) -> Failure {
    Failure::new(
        format!("cannot use `{}` for TLS: {reason}", path.display()),
        "`admin.certificate_file` needs the node's certificate first, and `admin.key_file` its key without a password",
    )
}

impl Certificate {
    /// Reads the certificate and the key that the configuration names. `None` if it names none.
    pub fn read(
        admin: &Admin,
        open: impl Fn(&Path) -> io::Result<File>,
    ) -> Result<Option<Self>, Failure> {
        let Some([chain_file, key_file]) = admin
            .node_port
            .as_ref()
            .and_then(|node| node.tls_files.as_ref())
        else {
            return Ok(None);
        };
        let chain = read_pem(chain_file, open(chain_file), "certificate")?;
        let key: PrivateKeyDer<'_> =
            read_pem(key_file, open(key_file), "private key")?.swap_remove(0);
        let builder =
            ServerConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
        match builder.and_then(|builder| builder.with_no_client_auth().with_single_cert(chain, key))
        {
            Ok(config) => Ok(Some(Self(Arc::new(config)))),
            Err(rustls::Error::InconsistentKeys(_)) => {
                Err(unusable(key_file, "the key belongs to another certificate"))
            }
            Err(error @ rustls::Error::InvalidCertificate(_)) => Err(unusable(chain_file, error)),
            Err(error) => Err(unusable(key_file, error)),
        }
    }

    pub(super) async fn accept<S: AsyncRead + AsyncWrite + Unpin>(
        self,
        stream: S,
    ) -> io::Result<server::TlsStream<S>> {
        TlsAcceptor::from(self.0).accept(stream).await
    }
}

/// Begins TLS with a server that has a certificate for `host` from an authority in `ca_file`.
pub(super) async fn connect(
    stream: TcpStream,
    host: &str,
    ca_file: &Path,
) -> io::Result<client::TlsStream<TcpStream>> {
    let authorities: Vec<CertificateDer<'_>> =
        read_pem(ca_file, File::open(ca_file), "certificate").map_err(io::Error::other)?;
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(authorities);
    let builder =
        ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
    let config = builder
        .map_err(io::Error::other)?
        .with_root_certificates(roots)
        .with_no_client_auth();
    let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
    TlsConnector::from(Arc::new(config))
        .connect(name, stream)
        .await
}

#[allow(
    deprecated,
    reason = "ring has no post-quantum key exchange, but the other provider is a large C library"
)]
fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// Reads all certificates or keys of a PEM file, and fails if there is none. The error contains no
/// part of the file, which may be secret.
fn read_pem<T: PemObject>(
    path: &Path,
    file: io::Result<File>,
    item: &str,
) -> Result<Vec<T>, Failure> {
    let content = file
        .and_then(|file| Text::read(file, LARGEST_PEM_FILE))
        .map_err(|error| unusable(path, error))?;
    let items = T::pem_slice_iter(content.text.as_bytes())
        .collect::<Result<Vec<T>, _>>()
        .ok()
        .filter(|items| !items.is_empty());
    items.ok_or_else(|| unusable(path, format!("it has no complete {item} in PEM format")))
}
