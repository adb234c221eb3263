//! The TLS options of a server's health check: names, verification, and the client's certificate.

use chinthe_config::options as key;

use super::health_check::Refusal;
use super::parameters::{Parameters, Server};
use super::rule_words::OTHER_CHECK;
use super::rules::Connect;
use super::surroundings::Surroundings;
use crate::model::options::Options;
use crate::model::value::list;

const WHOLE_PATH: &str = "chinthe needs the file's whole path";

/// Whether haproxy verifies the certificate of a server, as it does by default.
pub(super) fn is_verified(parameters: &Parameters<'_>, surroundings: Surroundings<'_>) -> bool {
    let mode = parameters.value("verify");
    mode.or_else(|| surroundings.global("ssl-server-verify")) != Some("none")
}

pub(super) fn add_tls(
    connect: &Connect,
    server: &Server<'_>,
    surroundings: Surroundings<'_>,
    check: &mut Options,
) -> Result<(), Refusal> {
    let parameters = &server.parameters;
    let is_verified = is_verified(parameters, surroundings);
    let verified_name = parameters.value("verifyhost").filter(|_| is_verified);
    // haproxy verifies the name that it sends, and `verifyhost` only if it sends none.
    let (parameter, name) = match (connect.server_name.as_deref(), verified_name) {
        (Some(name), _) => ("check-sni", Some(name)),
        (None, Some(name)) => ("verifyhost", Some(name)),
        // chinthe would send the backend's name, and haproxy sends none.
        (None, None) => ("check", server.ip.is_none().then_some("off")),
    };
    if !name.is_none_or(|name| check.set(key::SERVICE_CHECK_SERVER_NAME, name)) {
        return Err(Refusal::new(parameter, OTHER_CHECK));
    }
    if !connect
        .alpn
        .as_ref()
        .is_none_or(|alpn| check.set(key::SERVICE_CHECK_ALPN, list(alpn.split(','))))
    {
        return Err(Refusal::new("check-alpn", OTHER_CHECK));
    }
    if is_verified {
        add_authorities(parameters, surroundings, check)?;
    }
    add_certificate(parameters, surroundings, check)
}

fn add_authorities(
    parameters: &Parameters<'_>,
    surroundings: Surroundings<'_>,
    check: &mut Options,
) -> Result<(), Refusal> {
    if parameters.has("crl-file") {
        let reason = "chinthe's health checks read no list of revoked certificates";
        return Err(Refusal::new("crl-file", reason));
    }
    // `@system-ca` and a directory stand for many files.
    let is_file = |name: &&str| !name.starts_with('@') && !name.ends_with('/');
    let Some(file) = parameters.value("ca-file").filter(is_file) else {
        let reason = "chinthe needs the certificate authorities in one file, such as /etc/ssl/certs/ca-certificates.crt; name it in `ca_file` of the check";
        return Err(Refusal::new("verify", reason));
    };
    whole_path(file, surroundings.global("ca-base"))
        .filter(|file| check.set(key::SERVICE_CHECK_CA_FILE, file))
        .map(drop)
        .ok_or(Refusal::new("ca-file", WHOLE_PATH))
}

fn add_certificate(
    parameters: &Parameters<'_>,
    surroundings: Surroundings<'_>,
    check: &mut Options,
) -> Result<(), Refusal> {
    let Some(file) = parameters.value("crt") else {
        return Ok(());
    };
    let file = whole_path(file, surroundings.global("crt-base"))
        .filter(|file| check.set(key::SERVICE_CHECK_CERTIFICATE_FILE, file))
        .ok_or(Refusal::new("crt", WHOLE_PATH))?;
    // haproxy looks for the key in a second file.
    let key_file = format!("{file}.key");
    if (surroundings.host.file)(&key_file).is_some() {
        check.set(key::SERVICE_CHECK_KEY_FILE, &key_file);
    }
    Ok(())
}

/// The absolute path of a file that may be relative to the directory `base`.
fn whole_path(file: &str, base: Option<&str>) -> Option<String> {
    let path = match base {
        Some(base) if !file.starts_with('/') => format!("{}/{file}", base.trim_end_matches('/')),
        _ => file.to_owned(),
    };
    path.starts_with('/').then_some(path)
}
