//! TLS of the health checks, and the files with their certificates.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::sync::{Arc, LazyLock};

use rustls::crypto::ring;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, InconsistentKeys, RootCertStore};
use tokio_rustls::TlsConnector;

use super::failure::of_io_error;
use super::stream::Stream;
use super::verification::{AnyCertificate, TrustedCertificate};
use chinthe_config::{ClientCertificate, Config, Failure, LARGEST_PEM_FILE, Text, TlsOptions};
use chinthe_model::CheckFailure;

/// Reads the client certificates and the certificate authorities of all checks into `config`. Fails
/// if a file is unreadable, or has no usable certificate or key.
pub fn read_tls_files(
    config: &mut Config,
    open: impl Fn(&Path) -> io::Result<File>,
) -> Result<(), Failure> {
    const CLIENT_HINT: &str = "`certificate_file` needs the client's certificate first, and `key_file` its key without a password";
    const CA_HINT: &str = "`ca_file` needs a file with certificates in PEM format";
    let unusable = |path: &Path, reason: &str, hint: &str| {
        let path = path.display();
        Failure::new(
            format!("cannot use `{path}` for a health check: {reason}"),
            hint,
        )
    };
    let read = |path: &Path, hint| {
        open(path)
            .and_then(|file| Text::read(file, LARGEST_PEM_FILE))
            .map(|content| content.text.into_bytes())
            .map_err(|error| unusable(path, &error.to_string(), hint))
    };
    let mut by_file = BTreeMap::new();
    for options in config.tls_of_checks() {
        if let Some(certificate) = &mut options.certificate {
            for (path, content) in certificate.files.iter().zip(&mut certificate.contents) {
                *content = read(path, CLIENT_HINT)?;
            }
            certified_key(certificate)
                .map_err(|(path, reason)| unusable(path, reason, CLIENT_HINT))?;
        }
        if let Some(authorities) = &mut options.authorities {
            let path = &authorities.file;
            if !by_file.contains_key(path) {
                let certificates = parse_authorities(&read(path, CA_HINT)?)
                    .ok_or_else(|| unusable(path, "it has no complete certificate", CA_HINT))?;
                by_file.insert(path.clone(), certificates);
            }
            authorities.certificates = Arc::clone(&by_file[path]);
        }
    }
    Ok(())
}

/// The certificates of a PEM file in DER. `None` if the file is damaged, or has no usable one.
fn parse_authorities(pem: &[u8]) -> Option<Arc<[Vec<u8>]>> {
    let certificates = CertificateDer::pem_slice_iter(pem)
        .collect::<Result<Vec<_>, _>>()
        .ok()?;
    let (usable, _) = RootCertStore::empty().add_parsable_certificates(certificates.clone());
    (usable > 0).then(|| certificates.iter().map(|der| der.to_vec()).collect())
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

/// Carries out a handshake with the server at `address`. `host` is the default of its name. A name
/// that is an IP address is not sent.
pub(crate) async fn connect(
    stream: Box<dyn Stream>,
    options: &TlsOptions,
    host: &str,
    address: IpAddr,
) -> Result<Box<dyn Stream>, CheckFailure> {
    let text = options.server_name.as_deref().unwrap_or(host);
    let name = ServerName::try_from(text.to_owned()).unwrap_or_else(|_| address.into());
    let mut config = TLS.clone();
    if let Some(authorities) = &options.authorities {
        // As in HAProxy. A backend's certificate has the name that clients use, and seldom its IP
        // address.
        let verifies_name = match &options.server_name {
            Some(configured) => !configured.is_empty(),
            None => matches!(name, ServerName::DnsName(_)),
        };
        let verifier = TrustedCertificate {
            authorities: Arc::clone(&authorities.certificates),
            verifies_name,
            algorithms: TLS.crypto_provider().signature_verification_algorithms,
        };
        config
            .dangerous()
            .set_certificate_verifier(Arc::new(verifier));
    }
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

/// The settings of a check without options.
#[expect(
    deprecated,
    reason = "post-quantum algorithms protect secrets, and a health check has none"
)]
static TLS: LazyLock<ClientConfig> = LazyLock::new(|| {
    let provider = Arc::new(ring::default_provider());
    let algorithms = provider.signature_verification_algorithms;
    let mut config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("the provider supports TLS 1.2 and 1.3")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AnyCertificate(algorithms)))
        .with_no_client_auth();
    // Sessions are stored by the server's name. A check must not continue the session of one with
    // another certificate.
    config.resumption = rustls::client::Resumption::disabled();
    config
});

#[cfg(test)]
mod tests;
