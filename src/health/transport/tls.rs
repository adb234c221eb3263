//! TLS of the health checks, and their client certificates.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::sync::{Arc, LazyLock};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, DigitallySignedStruct, InconsistentKeys, SignatureScheme};
use tokio_rustls::TlsConnector;

use super::failure::of_io_error;
use super::stream::Stream;
use chinthe_config::{ClientCertificate, Config, Failure, TlsOptions};
use chinthe_core::CheckFailure;

/// Reads the files of all client certificates into `config`. Fails if a file is unreadable, or has
/// no usable certificate or key.
pub fn read_client_certificates(
    config: &mut Config,
    open: impl Fn(&Path) -> io::Result<File>,
) -> Result<(), Failure> {
    let unusable = |path: &Path, reason: &str| {
        Failure::new(
            format!(
                "cannot use `{}` for a health check: {reason}",
                path.display()
            ),
            "`certificate_file` needs the client's certificate first, and `key_file` its key without a password",
        )
    };
    for certificate in config.client_certificates() {
        for (path, content) in certificate.files.iter().zip(&mut certificate.contents) {
            let read = open(path).and_then(|mut file| file.read_to_end(content));
            read.map_err(|error| unusable(path, &error.to_string()))?;
        }
        certified_key(certificate).map_err(|(path, reason)| unusable(path, reason))?;
    }
    Ok(())
}

/// The error has the file and what is wrong with it.
fn certified_key(certificate: &ClientCertificate) -> Result<CertifiedKey, (&Path, &'static str)> {
    let ClientCertificate {
        files: [chain_file, key_file],
        contents: [chain, key],
    } = certificate;
    let chain = CertificateDer::pem_slice_iter(chain)
        .collect::<Result<Vec<_>, _>>()
        .unwrap_or_default();
    if chain.is_empty() {
        return Err((chain_file, "it has no certificate"));
    }
    let key = PrivateKeyDer::from_pem_slice(key).ok();
    let key = key.and_then(|key| {
        TLS.crypto_provider()
            .key_provider
            .load_private_key(key)
            .ok()
    });
    let certified = CertifiedKey::new(
        chain,
        key.ok_or((&**key_file, "it has no private key of a supported kind"))?,
    );
    // Other errors concern certificates that the library can't parse, but servers accept, such as
    // those of version 1.
    match certified.keys_match() {
        Err(rustls::Error::InconsistentKeys(InconsistentKeys::KeyMismatch)) => {
            Err((key_file, "the key belongs to another certificate"))
        }
        _ => Ok(certified),
    }
}

/// Carries out a handshake. A `name` that is an IP address is not sent.
pub(crate) async fn connect(
    stream: Box<dyn Stream>,
    options: &TlsOptions,
    name: ServerName<'static>,
) -> Result<Box<dyn Stream>, CheckFailure> {
    let mut config = TLS.clone();
    config.alpn_protocols = options
        .alpn
        .iter()
        .map(|protocol| protocol.as_bytes().to_vec())
        .collect();
    if let Some(certificate) = &options.certificate {
        let key =
            certified_key(certificate).map_err(|(_, reason)| CheckFailure::Tls(reason.into()))?;
        config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(key));
    }
    Ok(Box::new(
        TlsConnector::from(Arc::new(config))
            .connect(name, stream)
            .await
            .map_err(of_io_error)?,
    ))
}

/// A health check asks whether the backend works, not who it is: clients verify its certificate
/// themselves.
#[expect(
    deprecated,
    reason = "post-quantum algorithms protect secrets, and a health check has none"
)]
static TLS: LazyLock<ClientConfig> = LazyLock::new(|| {
    let provider = Arc::new(ring::default_provider());
    let mut config = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .expect("the provider supports TLS 1.2 and 1.3")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AnyCertificate(provider)))
        .with_no_client_auth();
    // Sessions are stored by the server's name. A check must not continue the session of one with
    // another certificate.
    config.resumption = rustls::client::Resumption::disabled();
    config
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
