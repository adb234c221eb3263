//! Backends.

use std::net::SocketAddr;
use std::time::Duration;

use chinthe_core::{BackendAddress, BackendId, BackendSettings};
use chinthe_wire::backend_id;

use super::file::Section;
use super::health_check::{self, HealthCheck, HealthCheckKind};
use super::options as key;
use super::report::Findings;
use super::resolve::unique_names;
use super::words::Word;
use super::{Endpoint, ProxyHeader};

/// `[[service.backend]]`
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Backend {
    /// The hash of the service's name and the backend's.
    pub id: BackendId,
    /// The name, unique within the service.
    pub name: String,
    /// Host and port.
    pub address: Endpoint,
    /// Which addresses of a name are used.
    pub family: Family,
    /// The share of new connections, 0 to 256; 0 for none.
    pub weight: u16,
    /// Whether the backend is used only while no other backend is usable.
    pub backup: bool,
    /// Open connections from one node; `None` for no limit.
    pub max_connections: Option<usize>,
    /// The header that tells the backend the client's address.
    pub proxy_header: Option<ProxyHeader>,
    /// The backend's health check.
    pub check: HealthCheck,
}

impl Backend {
    /// What the core needs.
    pub fn settings(&self) -> BackendSettings {
        let check = &self.check;
        BackendSettings {
            id: self.id,
            name: self.name.clone(),
            address: match &self.address {
                Endpoint::Address(address) => BackendAddress::Fixed(*address),
                name @ (Endpoint::Name(..) | Endpoint::Service(_)) => {
                    BackendAddress::Name(self.family.qualify(name))
                }
            },
            check_interval: check
                .interval
                .max(check.interval_down)
                .max(check.interval_fast)
                + check.connect_timeout.unwrap_or_default()
                + check.timeout,
            verdict_time: if check.kind == HealthCheckKind::None {
                Duration::ZERO
            } else {
                let pause = check.interval.max(check.interval_fast);
                (pause + check.connect_timeout.unwrap_or(check.timeout)) * check.fall
            },
            rise: check.rise,
            fall: check.fall,
            slow_start: check.slow_start,
            has_agent: check.agent.is_some() || check.drain_status.is_some(),
            has_no_check: check.kind == HealthCheckKind::None,
            weight: self.weight,
            is_backup: self.backup,
            max_connections: self.max_connections,
            proxy_header: self.proxy_header,
        }
    }
}

/// `service.backend.family`: which addresses of a host name are used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Family {
    /// All addresses.
    Any,
    /// Only the IPv4 addresses.
    Ipv4,
    /// Only the IPv6 addresses.
    Ipv6,
    /// The IPv4 addresses, or the IPv6 addresses of a host that has no others.
    PreferIpv4,
    /// The IPv6 addresses, or the IPv4 addresses of a host that has no others.
    PreferIpv6,
}

impl Family {
    /// Selects among the addresses that a lookup of `host` has `found`. Fails, with a sentence for
    /// the operator, if the host has no address of a required family.
    pub fn select(self, host: &str, found: Vec<SocketAddr>) -> Result<Vec<SocketAddr>, String> {
        let (matching, others): (Vec<_>, Vec<_>) = match self {
            Self::Any => return Ok(found),
            Self::Ipv4 | Self::PreferIpv4 => found.into_iter().partition(SocketAddr::is_ipv4),
            Self::Ipv6 | Self::PreferIpv6 => found.into_iter().partition(SocketAddr::is_ipv6),
        };
        match self {
            _ if !matching.is_empty() => Ok(matching),
            Self::PreferIpv4 | Self::PreferIpv6 => Ok(others),
            _ => Err(format!(
                "`{host}` has no address of the family {}",
                self.word()
            )),
        }
    }

    /// The text that identifies the lookups of `name`: `db:5432`, or `db:5432 (ipv4)`. A reload to
    /// another family thus drops the known addresses, as one to another name does.
    pub fn qualify(self, name: &Endpoint) -> String {
        match self {
            Self::Any => name.to_string(),
            _ => format!("{name} ({})", self.word()),
        }
    }
}

pub(super) fn backends(service: &Section, findings: &mut Findings<'_>) -> Vec<Backend> {
    let sections = service.sections(key::SERVICE_BACKEND);
    // Each backend can have its own command or agent.
    let is_used = sections.is_empty()
        || sections
            .iter()
            .any(|backend| !backend.has(key::SERVICE_BACKEND_CHECK));
    let common = health_check::of_backend(service, None, is_used, findings);
    unique_names("backend", sections, key::SERVICE_BACKEND_NAME, findings);
    sections
        .iter()
        .map(|section| read_backend(section, service, &common, findings))
        .collect()
}

fn read_backend(
    backend: &Section,
    service: &Section,
    common: &HealthCheck,
    findings: &mut Findings<'_>,
) -> Backend {
    let own = backend
        .has(key::SERVICE_BACKEND_CHECK)
        .then(|| backend.section(key::SERVICE_BACKEND_CHECK));
    let mut check = if own.is_some() {
        health_check::of_backend(service, own, true, findings)
    } else {
        common.clone()
    };
    let proxy_header = backend
        .get(key::SERVICE_BACKEND_SEND_PROXY)
        .or(service.get(key::SERVICE_SEND_PROXY));
    if check.has_header_of_backend {
        check.proxy_header = proxy_header;
    }
    let family = backend.get(key::SERVICE_BACKEND_FAMILY);
    let address = backend.get_at(key::SERVICE_BACKEND_ADDRESS);
    let fixed = address.and_then(|address| address.value.known());
    if fixed.is_some_and(|fixed| family.select("", vec![fixed]).is_err()) {
        findings.problem(
            &backend.span_of(key::SERVICE_BACKEND_FAMILY),
            "the backend's `address` is not of this family",
            "remove `family`: only a name needs it",
        );
    }
    let name = backend.get(key::SERVICE_BACKEND_NAME);
    Backend {
        id: backend_id(&service.get(key::SERVICE_NAME), &name),
        name,
        address: backend.get(key::SERVICE_BACKEND_ADDRESS),
        family,
        weight: backend.get(key::SERVICE_BACKEND_WEIGHT),
        backup: backend.get(key::SERVICE_BACKEND_BACKUP),
        max_connections: backend.get(key::SERVICE_BACKEND_MAX_CONNECTIONS),
        proxy_header,
        check,
    }
}
