//! Host names in the configuration. A lookup can take very long when the name server is down, so
//! each has a time limit.

use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use crate::tools::doctor::{Case, Finding, in_parallel};
use chinthe_config::Endpoint;
use chinthe_config::identity::Host;

const TIMEOUT: Duration = Duration::from_secs(1);

/// The addresses of a host name, or why there are none.
pub(in crate::tools::doctor) fn resolve(name: &str, port: u16) -> Result<Vec<SocketAddr>, String> {
    let (sender, result) = mpsc::channel();
    let host = (name.to_owned(), port);
    // A lookup can't be interrupted, so the thread may outlive this function.
    let lookup = move || sender.send(host.to_socket_addrs().map(Iterator::collect));
    thread::Builder::new()
        .spawn(lookup)
        .map_err(|error| error.to_string())?;
    match result.recv_timeout(TIMEOUT) {
        Ok(Ok(addresses)) => Ok(addresses),
        Ok(Err(error)) => Err(format!("the name `{name}` doesn't resolve: {error}")),
        Err(_) => Err(format!(
            "the name `{name}` doesn't resolve: the name server doesn't answer"
        )),
    }
}

/// This host, with the time limit.
pub(in crate::tools::doctor) struct HostWithLimit;

impl Host for HostWithLimit {
    fn resolve(&self, host: &str) -> Vec<IpAddr> {
        resolve(host, 0)
            .unwrap_or_default()
            .iter()
            .map(SocketAddr::ip)
            .collect()
    }
}

pub(in crate::tools::doctor) fn check(case: &Case) -> Vec<Finding> {
    let names = case
        .config
        .cluster
        .seeds
        .iter()
        .filter_map(|seed| match seed {
            Endpoint::Name(name, port) => Some((name, *port)),
            Endpoint::Address(_) | Endpoint::Service(_) => None,
        });
    in_parallel(names, |(name, port)| check_seed(name, port))
}

fn check_seed(name: &str, port: u16) -> Finding {
    match resolve(name, port) {
        Ok(addresses) => {
            let addresses: Vec<String> = addresses
                .iter()
                .map(|address| address.ip().to_string())
                .collect();
            Finding::ok(format!(
                "seed `{name}` resolves to {}",
                addresses.join(", ")
            ))
        }
        Err(error) => Finding::warning(
            format!("seed: {error}"),
            "write its IP address into `seeds`, so that the cluster works without a name server",
        ),
    }
}
