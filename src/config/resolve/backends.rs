//! Reads the backends of a service.

use std::sync::Arc;

use chinthe_wire::backend_id;

use super::health_check;
use super::unique::unique_names;
use crate::errors::Findings;
use crate::file::Section;
use crate::model::{Backend, HealthCheck};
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
