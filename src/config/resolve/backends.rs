//! Reads the backends of a service.

use std::net::SocketAddr;
use std::sync::Arc;

use chinthe_model::{MAX_CLUSTER_ADDRESSES, MAX_GROUP_ADDRESSES, Registration};
use chinthe_wire::backend_id;

use super::health_check;
use super::lookups::enabled_services;
use super::unique::{Unique, unique_names};
use crate::errors::{Findings, shown};
use crate::file::Section;
use crate::model::{AddressSource, Backend, Endpoint, Family, HealthCheck, MAX_BACKENDS};
use crate::options as key;

pub(super) fn backends(service: &Section, findings: &mut Findings<'_>) -> Vec<Backend> {
    let sections = service.sections(key::SERVICE_BACKEND);
    // Each backend can have its own command or agent.
    let is_used = sections.is_empty()
        || sections
            .iter()
            .any(|backend| !backend.has(key::SERVICE_BACKEND_CHECK));
    let mut common = health_check::of_backend(service, None, is_used, findings);
    if common.has_header_of_backend {
        common.proxy_header = service.get(key::SERVICE_SEND_PROXY);
    }
    let common = Arc::new(common);
    unique_names("backend", sections, key::SERVICE_BACKEND_NAME, findings);
    sections
        .iter()
        .map(|section| read_backend(section, service, &common, findings))
        .collect()
}

fn read_backend(
    backend: &Section,
    service: &Section,
    common: &Arc<HealthCheck>,
    findings: &mut Findings<'_>,
) -> Backend {
    let own = backend
        .has(key::SERVICE_BACKEND_CHECK)
        .then(|| backend.section(key::SERVICE_BACKEND_CHECK));
    let mut check = if own.is_some() {
        Arc::new(health_check::of_backend(service, own, true, findings))
    } else {
        Arc::clone(common)
    };
    let proxy_header = backend
        .get(key::SERVICE_BACKEND_SEND_PROXY)
        .or(service.get(key::SERVICE_SEND_PROXY));
    if check.has_header_of_backend && check.proxy_header != proxy_header {
        Arc::make_mut(&mut check).proxy_header = proxy_header;
    }
    let family = backend.get(key::SERVICE_BACKEND_FAMILY);
    let address = address_source(backend, findings);
    if (address.written().iter()).any(|fixed| family.select("", vec![*fixed]).is_err()) {
        findings.problem(
            &backend.span_of(key::SERVICE_BACKEND_FAMILY),
            "the backend's `address` is not of this family",
            "remove `family`: only a name needs it",
        );
    }
    if family != Family::Any && matches!(address, AddressSource::Registered(_)) {
        findings.problem(
            &backend.span_of(key::SERVICE_BACKEND_FAMILY),
            "`family` excludes `register`",
            "remove `family`: `register.from` limits the addresses",
        );
    }
    let name = backend.get(key::SERVICE_BACKEND_NAME);
    Backend {
        id: backend_id(&service.get(key::SERVICE_NAME), &name),
        name,
        address,
        family,
        weight: backend.get(key::SERVICE_BACKEND_WEIGHT),
        weight_per_address: backend.get(key::SERVICE_BACKEND_WEIGHT_PER_ADDRESS),
        backup: backend.get(key::SERVICE_BACKEND_BACKUP),
        max_connections: backend.get(key::SERVICE_BACKEND_MAX_CONNECTIONS),
        proxy_header,
        check,
    }
}

fn address_source(backend: &Section, findings: &mut Findings<'_>) -> AddressSource {
    let options = [
        key::SERVICE_BACKEND_ADDRESS.setting,
        key::SERVICE_BACKEND_ADDRESSES.setting,
        key::SERVICE_BACKEND_REGISTER.setting,
    ];
    let mut mentioned = options.into_iter().filter(|one| backend.mentions(*one));
    match (mentioned.next(), mentioned.next()) {
        (None, _) => findings.absence(
            &backend.span,
            "missing `address` in `service.backend`",
            "for example `address = \"192.168.56.11:80\"`; a group has `addresses` or `register`",
        ),
        (Some(first), Some(second)) => findings.problem(
            &backend.span_of(second),
            format!("`{second}` excludes `{first}`: a backend has one source of addresses"),
            "remove one of them, or write a second backend",
        ),
        (Some(_), None) => {}
    }
    if let Some(host) = backend.get(key::SERVICE_BACKEND_ADDRESS) {
        AddressSource::Host(host)
    } else if backend.has(key::SERVICE_BACKEND_REGISTER) {
        let register = backend.section(key::SERVICE_BACKEND_REGISTER);
        AddressSource::Registered(Arc::new(Registration {
            from: register.get(key::SERVICE_BACKEND_REGISTER_FROM),
            port: register.get(key::SERVICE_BACKEND_REGISTER_PORT),
            forget_after: register.get(key::SERVICE_BACKEND_REGISTER_FORGET_AFTER),
        }))
    } else {
        AddressSource::List(address_list(backend, findings).into())
    }
}

fn address_list(backend: &Section, findings: &mut Findings<'_>) -> Vec<SocketAddr> {
    let entries = backend.list_at(key::SERVICE_BACKEND_ADDRESSES);
    if let Some(excess) = entries.get(MAX_GROUP_ADDRESSES) {
        let message = format!(
            "`service.backend.addresses`: {} are more than the limit of {MAX_GROUP_ADDRESSES}",
            entries.len()
        );
        findings.problem(&excess.span, message, "divide them among several backends");
    }
    let mut seen = Unique::new("address");
    let mut addresses = Vec::new();
    for entry in entries {
        if let Endpoint::Address(address) = entry.value {
            seen.see(address.to_string(), &entry.span, findings);
            addresses.push(address);
        } else {
            let name = shown(&entry.value.host());
            findings.problem(
                &entry.span,
                format!("`service.backend.addresses`: {name} is no IP address"),
                "a name needs a backend of its own, with `address`",
            );
        }
    }
    addresses
}

/// Reports the backend with which the file exceeds the limit of addresses. A name counts as one.
pub(super) fn check_number_of_addresses(file: &Section, findings: &mut Findings<'_>) {
    let backends = enabled_services(file).flat_map(|one| one.sections(key::SERVICE_BACKEND));
    let mut count = 0;
    // Further backends are a mistake of their own.
    for backend in backends.take(MAX_BACKENDS) {
        count += backend.list_at(key::SERVICE_BACKEND_ADDRESSES).len();
        count += usize::from(backend.has(key::SERVICE_BACKEND_ADDRESS));
        if count > MAX_CLUSTER_ADDRESSES {
            return findings.problem(
                &backend.span,
                format!(
                    "the backends have more than the limit of {MAX_CLUSTER_ADDRESSES} addresses"
                ),
                "distribute them over several clusters, each with its own nodes",
            );
        }
    }
}
