//! `SERVICE/BACKEND/ADDRESS` in commands: one address of a backend's DNS name.

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use crate::output::{print_error, warning_text};
use chinthe_config::{ErrorReport, Failure};
use chinthe_core::AdminState;
use chinthe_report::admin::{self, AdminServer};
use chinthe_report::status::{Backend, Endpoint, Status, Verdict};

/// The address that `name` stands for, with its backend. An address without a port stands for all
/// its ports. Nothing for the name of a backend.
pub(super) fn named_addresses<'a>(
    status: &'a Status,
    name: &'a str,
) -> impl Iterator<Item = (&'a Backend, &'a Endpoint)> {
    let [service, backend, address] =
        <[&str; 3]>::try_from(name.split('/').collect::<Vec<_>>()).unwrap_or_default();
    let is_named = move |endpoint: &Endpoint| {
        endpoint.address.parse().is_ok_and(|own: SocketAddr| {
            address.parse() == Ok(own) || address.parse() == Ok(own.ip())
        })
    };
    let services = status
        .services
        .iter()
        .filter(move |known| known.name == service);
    let backends = services
        .flat_map(|service| &service.backends)
        .filter(move |known| known.name == backend);
    backends.flat_map(move |backend| {
        backend
            .endpoints
            .iter()
            .filter(move |one| is_named(one))
            .map(move |one| (backend, one))
    })
}

/// Adds the port to `SERVICE/BACKEND/IP`. Any other name stays as it is.
pub(super) fn complete_address(
    name: Option<&str>,
    server: &AdminServer,
) -> Result<String, ErrorReport> {
    let name = name.unwrap_or_default();
    let Some((backend, ip)) = name
        .rsplit_once('/')
        .filter(|(backend, _)| backend.contains('/'))
    else {
        return Ok(name.to_owned());
    };
    let (Ok(ip), false) = (ip.parse::<IpAddr>(), name.starts_with('*')) else {
        return Ok(name.to_owned());
    };
    let status = admin::fetch_status_of(server, name)?;
    let message = match named_addresses(&status, name).collect::<Vec<_>>()[..] {
        [(_, only)] => return Ok(format!("{backend}/{}", only.address)),
        [] => format!("`{backend}` has no address {ip}"),
        _ => format!("`{backend}` has several ports at {ip}"),
    };
    Err(Failure::new(
        message,
        "`chinthe status` lists the addresses of each name; write one with its port",
    )
    .into())
}

/// `ready` for a whole backend doesn't end the overrides of its addresses.
pub(super) fn warn_of_addresses_out_of_service(backend: &Backend) {
    let out = backend
        .endpoints
        .iter()
        .filter(|one| one.admin != AdminState::Ready && !one.is_removed);
    let out: Vec<&str> = out.map(|one| one.address.as_str()).collect();
    if !out.is_empty() {
        let message = format!(
            "these addresses of `{}` stay out of service: {}",
            backend.name,
            out.join(", ")
        );
        let hint = "`chinthe ready SERVICE/BACKEND/ADDRESS` puts one back";
        print_error(&warning_text(&Failure::new(message, hint)));
    }
}

/// Whether an address is up for the nodes that get clients. `since` is when this node first had it up.
///
/// The nodes exchange no verdicts about single addresses. So another node gets the time for a lookup
/// and a check of its own.
pub(super) fn has_address_stayed_up(
    status: &Status,
    name: &str,
    since: &mut Option<Instant>,
) -> bool {
    let mut found = named_addresses(status, name);
    let Some((backend, _)) = found.find(|(_, endpoint)| endpoint.health == Verdict::Up) else {
        *since = None;
        return false;
    };
    let serves_alone = status
        .vips
        .iter()
        .all(|vip| vip.share_of(&status.node) >= 1.0);
    serves_alone
        || since.get_or_insert_with(Instant::now).elapsed()
            >= Duration::from_millis(backend.check_period_ms)
}
