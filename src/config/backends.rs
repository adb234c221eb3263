//! Backends.

use std::time::Duration;

use chinthe_core::{BackendAddress, BackendId, BackendSettings};
use chinthe_wire::backend_id;

use super::file::Section;
use super::health_check::{self, HealthCheck, HealthCheckKind};
use super::options as key;
use super::report::Findings;
use super::resolve::unique_names;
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
                    BackendAddress::Name(name.to_string())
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
    let name = backend.get(key::SERVICE_BACKEND_NAME);
    Backend {
        id: backend_id(&service.get(key::SERVICE_NAME), &name),
        name,
        address: backend.get(key::SERVICE_BACKEND_ADDRESS),
        weight: backend.get(key::SERVICE_BACKEND_WEIGHT),
        backup: backend.get(key::SERVICE_BACKEND_BACKUP),
        max_connections: backend.get(key::SERVICE_BACKEND_MAX_CONNECTIONS),
        proxy_header,
        check,
    }
}
