//! Whether the backends accept connections.

use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use super::names::resolve;
use super::{Case, Finding, in_parallel};
use chinthe_config::{Backend, Endpoint, Service, Transport};
use chinthe_health as health;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) fn check(case: &Case) -> Vec<Finding> {
    let services = case
        .config
        .services
        .iter()
        .filter(|service| service.transport == Transport::Tcp);
    in_parallel(services, |service| {
        judge(service, in_parallel(&service.backends, connect))
    })
    .concat()
}

/// The address of a backend, or those that its name has now.
pub(super) fn addresses(backend: &Backend) -> Result<Vec<SocketAddr>, String> {
    let look_up = |host: &str, port| backend.family.select(host, resolve(host, port)?);
    Ok(match &backend.address {
        Endpoint::Address(address) => vec![*address],
        Endpoint::Name(name, port) => look_up(name, *port)?,
        Endpoint::Service(name) => {
            let hosts = health::look_up_blocking(name, CONNECT_TIMEOUT)?;
            let addresses = hosts
                .iter()
                .filter_map(|(host, port)| look_up(host, *port).ok());
            addresses.flatten().collect()
        }
    })
}

/// Tries the addresses until one accepts connections on the backend's port, and on that of its
/// health check.
fn connect(backend: &Backend) -> Result<(), String> {
    let addresses = addresses(backend)?;
    let connect_to = |address: SocketAddr| {
        let connected = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT);
        connected
            .map(drop)
            .map_err(|error| format!("{address}: {error}"))
    };
    let mut outcome = Err("its name has no address".to_owned());
    for address in addresses {
        let check = &backend.check;
        let checked = SocketAddr::new(
            check.address.unwrap_or(address.ip()),
            check.port.unwrap_or(address.port()),
        );
        outcome = connect_to(address);
        if outcome.is_ok() && checked != address {
            outcome = connect_to(checked);
        }
        if outcome.is_ok() {
            break;
        }
    }
    outcome
}

/// One line for a service whose backends all answer, else one for each that doesn't.
fn judge(service: &Service, outcomes: Vec<Result<(), String>>) -> Vec<Finding> {
    let name = &service.name;
    let count = outcomes.len();
    if count == 0 {
        return vec![Finding::warning(
            format!("service `{name}` has no backends"),
            "add a `[[service.backend]]`",
        )];
    }
    let answering = outcomes.iter().filter(|outcome| outcome.is_ok()).count();
    if answering == count {
        return vec![Finding::ok(format!(
            "service `{name}`: all {count} backends accept connections"
        ))];
    }
    let failed = service
        .backends
        .iter()
        .zip(outcomes)
        .filter_map(|(backend, outcome)| {
            let message = format!(
                "backend `{name}/{}` is not reachable: {}",
                backend.name,
                outcome.err()?
            );
            let hint =
                "start its program, open its port for this node, or look at this node's routes";
            Some(if answering == 0 {
                Finding::error(message, hint)
            } else {
                Finding::warning(message, hint)
            })
        });
    failed.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::doctor::Level;

    #[test]
    fn a_backend_that_is_not_reachable_is_an_error_if_no_other_one_answers() {
        let text = include_str!("../../config/post.toml");
        let (config, _) = chinthe_config::parse(text, "post.toml").expect("it is valid");
        let service = &config.services[0];
        let levels = |outcomes: &[bool]| -> Vec<Level> {
            let result = |ok: &bool| {
                if *ok {
                    Ok(())
                } else {
                    Err("connection refused".to_owned())
                }
            };
            judge(service, outcomes.iter().map(result).collect())
                .into_iter()
                .map(|finding| finding.level)
                .collect()
        };
        assert_eq!(levels(&[true, true]), [Level::Ok]);
        assert_eq!(levels(&[true, false]), [Level::Warning]);
        assert_eq!(levels(&[false, false]), [Level::Error, Level::Error]);
        assert_eq!(levels(&[]), [Level::Warning]);
    }
}
