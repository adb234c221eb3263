//! The services and their backends in the status.

use std::collections::{BTreeMap, BTreeSet};

use crate::status::{self, Problem, Snapshot, role_mismatch_check_failure};
use chinthe_config::{self as config, Confidential, Forward, Transport};
use chinthe_core::{
    AdminState, BackendId, BackendObservation, EndpointId, ServiceObservation, Verdict,
};
use chinthe_proxy::Counters;

/// A node's connection counts by the id of a service or backend, as (open now, total since the
/// start). The id of a VIP stands for the connections at its `local_ports`.
pub type ConnectionCounts = BTreeMap<u64, (u64, u64)>;

/// The id of one address of a backend's name in [`ConnectionCounts`].
pub fn address_count_id(endpoint: EndpointId) -> u64 {
    endpoint.backend.0 ^ chinthe_wire::text_hash(&endpoint.address.to_string())
}

pub(super) fn service_statuses(
    snapshot: &Snapshot,
    counters: &Counters,
    own: &[Problem],
    others: &ConnectionCounts,
    backend: Option<&str>,
) -> Vec<status::Service> {
    let own: BTreeSet<_> = own.iter().collect();
    let enabled = snapshot.observed_services().map(|(service, observed)| {
        service_status(snapshot, service, observed, counters, others, &own, backend)
    });
    let disabled = snapshot
        .node
        .config
        .disabled_services
        .iter()
        .map(|name| status::Service {
            name: name.clone(),
            enabled: false,
            ..status::Service::default()
        });
    enabled.chain(disabled).collect()
}

/// The backends that a status about `SERVICE/BACKEND` or `*/BACKEND` has.
pub fn backends_in_status_of(snapshot: &Snapshot, name: &str) -> Vec<BackendId> {
    let services = snapshot.observed_services();
    services
        .flat_map(|(service, observed)| select_backends(service, observed, name))
        .collect()
}

/// The backend that `name` selects in `service`, and a usable one, which shows that it isn't the last.
fn select_backends(
    service: &config::Service,
    observed: &ServiceObservation,
    name: &str,
) -> Vec<BackendId> {
    let (service_name, name) = name.split_once('/').unwrap_or_default();
    if ![&*service.name, "*"].contains(&service_name) {
        return Vec::new();
    }
    let named = chinthe_wire::backend_id(&service.name, name);
    if service.backends.iter().all(|one| one.id != named) {
        return Vec::new();
    }
    let mut others = observed.backends.iter().filter(|one| one.id != named);
    let spare = others.find(|one| one.is_usable).map(|one| one.id);
    spare.into_iter().chain([named]).collect()
}

fn service_status(
    snapshot: &Snapshot,
    service: &config::Service,
    observed: &ServiceObservation,
    counters: &Counters,
    others: &ConnectionCounts,
    own: &BTreeSet<&Problem>,
    name: Option<&str>,
) -> status::Service {
    let all = || service.backends.iter().zip(&*observed.backends);
    let selected = name.map(|name| select_backends(service, observed, name));
    let backends = all()
        .filter(|(one, _)| selected.as_ref().is_none_or(|ids| ids.contains(&one.id)))
        .map(|(configured, backend)| {
            let status = backend_status(
                snapshot,
                &service.name,
                configured,
                backend,
                counters,
                others,
                own,
            );
            status::Backend {
                is_writer: observed.writer.map(|_| !backend.is_standby),
                ..status
            }
        });
    let (connections_elsewhere, total_elsewhere) =
        others.get(&service.id.0).copied().unwrap_or_default();
    let counted = counters.services.get(&service.id);
    let traffic = counted.cloned().unwrap_or_default();
    status::Service {
        name: service.name.clone(),
        enabled: true,
        backends: backends.collect(),
        connections_active: traffic.active,
        connections_total: counted.map(|counted| counted.connections),
        connections_elsewhere,
        total_elsewhere,
        up: observed.is_healthy == Some(true),
        listen: port_ranges(service),
        vips: (snapshot.node.config.vips_of(service.id))
            .map(|vip| vip.name.clone())
            .collect(),
        server_names: service.server_names.clone(),
        outage: None,
        silent: own.contains(&status::silent_service(&service.name)),
        is_forwarded: service.forward == Forward::Kernel,
        is_relayed: service.transport == Transport::Tcp && service.forward == Forward::Proxy,
        connections_limit: service.max_connections.map(|limit| limit as u64),
        traffic,
        last_minute: None,
    }
}

fn backend_status(
    snapshot: &Snapshot,
    service: &str,
    configured: &config::Backend,
    backend: &BackendObservation,
    counters: &Counters,
    others: &ConnectionCounts,
    own: &BTreeSet<&Problem>,
) -> status::Backend {
    let id = configured.id;
    let drained = backend.is_drained_by_agent.then(|| {
        let source = if configured.check.agent.is_some() {
            "agent"
        } else {
            "health check"
        };
        let text = format!("drained by its {source}");
        Confidential::new(&text, &text)
    });
    let traffic = counters.backends.get(&id).cloned().unwrap_or_default();
    let limit_use = snapshot.core.limits.get(&id);
    status::Backend {
        name: configured.name.clone(),
        address: configured.address.to_string(),
        endpoints: endpoint_statuses(backend, counters, others),
        is_backup: configured.backup,
        is_writer: None,
        is_stale: backend.is_stale,
        agent_percent: Some(backend.agent_percent).filter(|percent| *percent != 100),
        has_agent: configured.check.agent.is_some(),
        lookup_failure: backend.lookup_failure.clone(),
        health: backend.verdict,
        reason: backend.failure.as_ref().map(Confidential::from).or(drained),
        down_since: snapshot
            .incidents
            .down_since(id)
            .filter(|_| backend.verdict == Verdict::Down),
        has_other_role: role_mismatch_check_failure(configured, backend).is_some(),
        admin: backend.admin,
        agreed: backend.views.majority_verdict(),
        views: backend
            .views
            .iter()
            .map(|(id, verdict)| (snapshot.member_name(id), verdict))
            .collect(),
        lost_on: backend
            .lost_on
            .iter()
            .map(|id| snapshot.member_name(*id))
            .collect(),
        weight: backend.weight,
        connections_active: traffic.active,
        connections_total: Some(traffic.connections),
        connections_elsewhere: others.get(&id.0).map_or(0, |(open, _)| *open),
        total_elsewhere: others.get(&id.0).map_or(0, |(_, total)| *total),
        connections_limit: limit_use.map(|of_cluster| of_cluster.limit),
        connections_limit_used: limit_use.map(|of_cluster| of_cluster.open),
        usable: backend.is_usable,
        last_check_failed: backend.has_failed_last_checks,
        check_period_ms: (configured.check.interval + configured.check.timeout).as_millis() as u64,
        silent: own.iter().any(|problem| match problem {
            Problem::BackendRefuses {
                backend: name,
                is_silent: true,
                ..
            } => name.service == service && name.backend == configured.name,
            _ => false,
        }),
        traffic: Some(traffic),
        last_minute: None,
    }
}

/// A service's `listen` addresses for the status, with consecutive ports of one IP address merged
/// into a range.
fn port_ranges(service: &config::Service) -> Vec<status::Ports> {
    let mut ranges: Vec<status::Ports> = Vec::new();
    for address in &service.listen {
        let port = address.port();
        match ranges.last_mut() {
            Some(last)
                if last.address == address.ip()
                    && last.ports.end().checked_add(1) == Some(port) =>
            {
                last.ports = *last.ports.start()..=port;
            }
            _ => ranges.push(status::Ports {
                address: address.ip(),
                protocol: service.transport.as_str().into(),
                ports: port..=port,
            }),
        }
    }
    ranges
}

/// The status of each address of a backend, and of the former ones that have connections or are
/// drained. Empty for a backend with a single fixed address.
fn endpoint_statuses(
    backend: &BackendObservation,
    counters: &Counters,
    others: &ConnectionCounts,
) -> Vec<status::Endpoint> {
    if !backend.is_group {
        return Vec::new();
    }
    let counted = |address: std::net::SocketAddr, admin| {
        let id = EndpointId::new(address, backend.id);
        let own = counters.addresses.get(&id).copied().unwrap_or_default();
        let (connections_elsewhere, total_elsewhere) = others
            .get(&address_count_id(id))
            .copied()
            .unwrap_or_default();
        status::Endpoint {
            address: address.to_string(),
            admin,
            connections_active: own.open,
            connections_total: own.begun,
            connections_elsewhere,
            total_elsewhere,
            ..status::Endpoint::default()
        }
    };
    let present = backend.endpoints.iter().filter_map(|endpoint| {
        Some(status::Endpoint {
            health: endpoint.verdict,
            reason: endpoint.failure.as_ref().map(Confidential::from),
            percent: (endpoint.part * 100.0).round() as u8,
            ..counted(endpoint.address?, endpoint.admin)
        })
    });
    let absent = backend
        .absent_addresses
        .iter()
        .map(|&(address, admin)| status::Endpoint {
            is_removed: true,
            ..counted(address, admin)
        });
    let absent =
        absent.filter(|one| one.cluster_connections() > 0 || one.admin != AdminState::Ready);
    present.chain(absent).collect()
}
