//! Sentences for the certificates that a health check can't verify, each with its remedy.
//!
//! The library's own texts are names from its source. Some also count seconds, so that each check
//! would be a new problem.

use rustls::CertificateError;

const ALGORITHMS: &str = "or its chain uses an algorithm that the check lacks, such as SHA-1, ECDSA with SHA-512, P-521, or RSA-PSS with a long salt; issue it again with SHA-256 or SHA-384, and keys of RSA, P-256 or P-384";
const CRITICAL_EXTENSION: &str = "or its chain has a critical extension that the check doesn't know, such as certificate policies; issue it again without `critical` at that extension";
const OTHER: &str = "or its chain is malformed, or breaks a rule of RFC 5280; look at it with `openssl verify -x509_strict`, and issue it again";

/// What is wrong with the server's certificate, and what to do.
pub(super) fn explain(error: &CertificateError) -> String {
    let fault = match error {
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
            "has expired; renew it"
        }
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            "is not valid yet; look at the clocks of this node and of the authority"
        }
        CertificateError::UnknownIssuer => {
            "is from no authority in `ca_file`; add its authority there, and let the server send the intermediate certificates"
        }
        CertificateError::NotValidForNameContext { presented, .. } if presented.is_empty() => {
            "has no subject alternative name, and the check doesn't read the subject; issue it again with that extension, or set `server_name = \"off\"`"
        }
        CertificateError::NotValidForNameContext { expected, .. } => &format!(
            "is not valid for name `{}`; set `server_name` to one of its subject alternative names",
            expected.to_str()
        ),
        CertificateError::UnsupportedSignatureAlgorithmContext { .. }
        | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => ALGORITHMS,
        CertificateError::BadSignature => {
            "doesn't match a signature, or an RSA key has less than 2048 bits; compare it with the server's key, and `ca_file` with the present key of its authority"
        }
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            "is not meant for servers; issue it again with server authentication as an extended key usage"
        }
        CertificateError::UnhandledCriticalExtension => CRITICAL_EXTENSION,
        CertificateError::Other(other) => other.0.downcast_ref().map_or(OTHER, explain_chain),
        _ => OTHER,
    };
    format!("the server's certificate {fault}")
}

fn explain_chain(error: &webpki::Error) -> &'static str {
    match error {
        webpki::Error::UnsupportedCertVersion => {
            "or one of its chain has version 1; issue it again with an extension, such as a subject alternative name"
        }
        webpki::Error::CaUsedAsEndEntity => {
            "is marked as an authority; issue it again with `CA:FALSE`, or add this very certificate to `ca_file`"
        }
        webpki::Error::EndEntityUsedAsCa => {
            "is from an issuer that is not marked as an authority; issue that one again with `CA:TRUE`"
        }
        webpki::Error::NameConstraintViolation | webpki::Error::PathLenConstraintViolated => {
            "is outside the names or the path length that its authority may sign; get it from another authority"
        }
        webpki::Error::UnsupportedCriticalExtension => CRITICAL_EXTENSION,
        _ => OTHER,
    }
}
