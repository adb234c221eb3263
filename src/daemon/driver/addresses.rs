//! `SERVICE/BACKEND/ADDRESS` in a command: its port, and whether the backend has it or may have it.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use crate::setup::errors::find_name;
use chinthe_core::{Backend, BackendAddress, Core, Endpoint, Service};
use chinthe_report::admin::OverrideRefused;
use chinthe_report::status::{BackendName, list};
use chinthe_wire::backend_id;

type Found<'a> = (&'a Service, &'a Backend);

pub(super) fn find_backend<'a>(core: &'a Core, service: &str, backend: &str) -> Option<Found<'a>> {
    core.services().backend(backend_id(service, backend))
}

/// Replaces the port 0 by that of `register`, or else by the only one that the backend has at the address.
pub(super) fn complete(
    found: Found<'_>,
    address: SocketAddr,
    is_registration: bool,
) -> Result<SocketAddr, OverrideRefused> {
    let (name, ip) = (BackendName::from(found), address.ip().to_canonical());
    let configured = match &found.1.settings().address {
        BackendAddress::Registered(rules) => rules.port,
        _ if is_registration => return Ok(address),
        _ => None,
    };
    // Each server has one spelling, so that `remove` finds what `add` has written.
    if let Some(port) = Some(address.port())
        .filter(|port| *port != 0)
        .or(configured)
    {
        return Ok(SocketAddr::new(ip, port));
    }
    if is_registration {
        return Err(OverrideRefused::NotAdmitted(format!(
            "{ip} needs a port, because `{name}` has no `register.port`"
        )));
    }
    let present = found.1.endpoints().iter().filter_map(Endpoint::address);
    let mut matching: Vec<_> = present.filter(|one| one.ip() == ip).collect();
    if matching.is_empty() {
        matching.extend(
            found
                .1
                .absent_addresses()
                .iter()
                .filter(|one| one.ip() == ip),
        );
    }
    Err(OverrideRefused::UnknownTarget(match matching[..] {
        [only] => return Ok(only),
        [] => format!("`{name}` has no address {ip}"),
        _ => format!("`{name}` has several ports at {ip}; write one with the address"),
    }))
}

/// Refuses an address that `add` and `remove` can't name.
pub(super) fn check_admitted(found: Found<'_>, address: SocketAddr) -> Result<(), OverrideRefused> {
    let (name, ip) = (BackendName::from(found), address.ip());
    let reason = match &found.1.settings().address {
        BackendAddress::Registered(_) if ip.is_unspecified() || ip.is_multicast() => {
            format!("{ip} is not the address of a server")
        }
        BackendAddress::Registered(rules) if rules.admits(address) => return Ok(()),
        BackendAddress::Registered(rules) => format!(
            "`{name}` can't have {address}: its `register` admits {}{}",
            list("", &rules.from, ", "),
            list(" with the port ", rules.port, ""),
        ),
        _ => format!("`{name}` has no `register`, so only the file changes its addresses"),
    };
    Err(OverrideRefused::NotAdmitted(reason))
}

/// An address that has left its backend is accepted, because its connections can continue.
pub(super) fn check_exists(found: Found<'_>, address: SocketAddr) -> Result<(), OverrideRefused> {
    let (name, backend) = (BackendName::from(found), found.1);
    if !backend.is_group() {
        return Err(OverrideRefused::UnknownTarget(format!(
            "`{name}` has a single address, so leave the address out"
        )));
    }
    let mut known: BTreeSet<_> = backend.absent_addresses();
    known.extend(backend.endpoints().iter().filter_map(Endpoint::address));
    if known.contains(&address) {
        return Ok(());
    }
    let known: Vec<_> = known.iter().map(ToString::to_string).collect();
    find_name(
        &format!("address of `{name}`"),
        &address.to_string(),
        known.iter().map(String::as_str),
    )
    .map_err(OverrideRefused::UnknownTarget)
}
