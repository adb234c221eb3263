//! Builds the [`Config`] from the file's sections.
//!
//! If a section lacks a value, its mistake is already recorded and the file will be refused. The
//! placeholder used here is then never visible.

use std::time::Duration;

use super::admin::{admin, check_services_of_tokens};
use super::backends::check_number_of_addresses;
use super::checks::check;
use super::lookups::enabled_services;
use super::server_names::{check_shared_addresses, lint_hidden_services, route_by_names};
use super::services::{check_forwarding, service, unique_listeners};
use super::shared_ports::share_ports;
use super::single::check_single;
use super::spreading::resolve_spreading;
use super::unique::{Unique, unique_names};
use super::values;
use super::vips::vips;
use crate::errors::Findings;
use crate::file::{Section, duration_text};
use crate::model::{
    Cluster, Config, Endpoint, MAX_BACKENDS, MAX_CHECKS, MAX_NODES, Metrics, Proxy, QuorumKind, Vip,
};
use crate::options as key;

/// Builds the configuration and records mistakes.
pub(super) fn resolve(file: &Section, findings: &mut Findings<'_>) -> Config {
    let admin = admin(file.section(key::ADMIN), findings);
    let checks: Vec<_> = file
        .sections(key::CHECK)
        .iter()
        .map(|section| check(section, findings))
        .collect();
    let mut services = Vec::new();
    let mut disabled = Vec::new();
    for section in file.sections(key::SERVICE) {
        // The mistakes of a disabled service are reported, too.
        let service = service(section, findings);
        if section.get(key::SERVICE_ENABLED) {
            services.push(service);
        } else {
            disabled.push(service);
        }
    }
    let mut vips = vips(file, findings);
    for vip in &mut vips {
        let at_vip = services
            .iter()
            .filter(|service| service.listen.iter().any(|at| vip.is_served_at(at.ip())));
        vip.services = at_vip.map(|service| service.id).collect();
        vip.program_checks = vip.find_program_checks(&checks);
        vip.follows_primary = vip.has_check_of_primary(&checks, &services);
    }
    resolve_spreading(&mut vips, &services, file, findings);
    unique_names(
        "check",
        file.sections(key::CHECK),
        key::CHECK_NAME,
        findings,
    );
    unique_names("vip", file.sections(key::VIP), key::VIP_NAME, findings);
    unique_names(
        "service",
        file.sections(key::SERVICE),
        key::SERVICE_NAME,
        findings,
    );
    unique_listeners(file, &admin, findings);
    within_limits(file, findings);
    check_number_of_addresses(file, findings);
    check_services_of_tokens(file, findings);
    let cluster = cluster(file.section(key::CLUSTER), &vips, findings);
    check_forwarding(file, &cluster, findings);
    check_single(file, findings);
    share_ports(
        &mut services,
        enabled_services(file),
        &cluster,
        &vips,
        findings,
    );
    check_shared_addresses(&services, file, findings);
    lint_hidden_services(&services, &disabled, file, findings);
    let name_routes = route_by_names(&mut services, &disabled);
    let disabled_backends = disabled.iter().flat_map(|service| {
        let backends = service.backends.iter();
        backends.map(|backend| (service.name.clone(), backend.name.clone()))
    });
    Config {
        user: file.get(key::USER),
        cluster,
        admin,
        metrics: metrics(file.section(key::METRICS)),
        syslog: file.section(key::LOG).get(key::LOG_SYSLOG),
        facility: file.section(key::LOG).get(key::LOG_FACILITY),
        proxy: proxy(file.section(key::PROXY)),
        checks,
        vips,
        services,
        name_routes,
        disabled_backends: disabled_backends.collect(),
        disabled_services: disabled.into_iter().map(|service| service.name).collect(),
        values: values::collect(file),
        effective_values: values::collect_effective(file),
    }
}

fn within_limits(file: &Section, findings: &mut Findings<'_>) {
    let backends =
        enabled_services(file).flat_map(|service| service.sections(key::SERVICE_BACKEND));
    let lists = [
        ("backends", backends.collect::<Vec<_>>(), MAX_BACKENDS),
        (
            "checks",
            file.sections(key::CHECK).iter().collect(),
            MAX_CHECKS,
        ),
    ];
    for (kind, sections, limit) in lists {
        if let Some(section) = sections.get(limit) {
            let message = format!(
                "{} {kind} are more than the limit of {limit}",
                sections.len()
            );
            findings.problem(
                &section.span,
                message,
                "distribute them over several clusters, each with its own nodes",
            );
        }
    }
}

fn cluster(section: &Section, vips: &[Vip], findings: &mut Findings<'_>) -> Cluster {
    let nodes = section.nodes_at(key::CLUSTER_NODES);
    let mut by_address = Unique::new("node address");
    for (_, address) in &nodes {
        by_address.see(address.value.to_string(), &address.span, findings);
    }
    if nodes.len() > MAX_NODES {
        let message = format!(
            "`cluster.nodes`: {} nodes are more than the limit of {MAX_NODES}",
            nodes.len()
        );
        findings.problem(
            &section.span_of(key::CLUSTER_NODES),
            message,
            "divide the nodes into several clusters",
        );
    }
    let needs_majority = section.get(key::CLUSTER_QUORUM) == QuorumKind::Majority;
    if needs_majority {
        check_voters(section, nodes.len(), findings);
    }
    Cluster {
        name: section.get(key::CLUSTER_NAME),
        seeds: seeds(section, findings),
        secret_file: section.get(key::CLUSTER_SECRET_FILE),
        needs_majority,
        witness: section.get(key::CLUSTER_WITNESS),
        hang_timeout: hang_timeout(section, vips, findings),
        nodes: section.get(key::CLUSTER_NODES).nodes,
    }
}

/// A paused machine loses its holds after `hang_timeout`, so that has to cover each `dead_interval`.
fn hang_timeout(section: &Section, vips: &[Vip], findings: &mut Findings<'_>) -> Duration {
    let timeout = section.get(key::CLUSTER_HANG_TIMEOUT);
    let dead_intervals = vips.iter().filter_map(|vip| vip.dead_interval);
    let longest = dead_intervals.max().unwrap_or_default();
    let is_set = section.mentions(key::CLUSTER_HANG_TIMEOUT);
    if is_set && section.has(key::CLUSTER_HANG_TIMEOUT) && timeout < longest {
        let longest = duration_text(longest);
        findings.problem(
            &section.span_of(key::CLUSTER_HANG_TIMEOUT),
            format!(
                "`hang_timeout` is shorter than the longest `dead_interval`, which is {longest}"
            ),
            format!("remove `hang_timeout`, or set it to at least \"{longest}\""),
        );
    }
    timeout.max(longest)
}

fn seeds(section: &Section, findings: &mut Findings<'_>) -> Vec<Endpoint> {
    if section.mentions(key::CLUSTER_SEEDS) {
        return section.get(key::CLUSTER_SEEDS);
    }
    if !section.entries.is_empty() && !section.mentions(key::CLUSTER_NODES) {
        let hint =
            "list the nodes in `[cluster.nodes]`, or write `seeds = []` for discovery by multicast";
        findings.absence(
            &section.span,
            "`cluster` has neither `nodes` nor `seeds`",
            hint,
        );
    }
    let addresses = section.get(key::CLUSTER_NODES).nodes.into_values();
    addresses
        .map(|ip| Endpoint::Address((ip, key::PEER_PORT).into()))
        .collect()
}

/// `named` is the number of nodes in `[cluster.nodes]`.
fn check_voters(section: &Section, named: usize, findings: &mut Findings<'_>) {
    let expected = section.get(key::CLUSTER_EXPECTED_NODES);
    if named == 0 {
        findings.absence(
            &section.span_of(key::CLUSTER_QUORUM),
            "`cluster.quorum`: a majority needs the list of its voters",
            "list all nodes in `[cluster.nodes]`, also witnesses",
        );
    } else if let Some(expected) = expected.filter(|count| usize::from(*count) != named) {
        findings.problem(
            &section.span_of(key::CLUSTER_EXPECTED_NODES),
            format!("`cluster.expected_nodes` is {expected}, but `[cluster.nodes]` has {named}"),
            "list all nodes in `[cluster.nodes]`, and remove `expected_nodes`",
        );
    }
}

fn metrics(section: &Section) -> Metrics {
    Metrics {
        detail: section.get(key::METRICS_DETAIL),
        haproxy_compat: section.get(key::METRICS_HAPROXY_COMPAT),
        keepalived_compat: section.get(key::METRICS_KEEPALIVED_COMPAT),
    }
}

fn proxy(section: &Section) -> Proxy {
    Proxy {
        workers: section.get(key::PROXY_WORKERS),
        max_connections: section.get(key::PROXY_MAX_CONNECTIONS),
        backlog: section.get(key::PROXY_BACKLOG),
        congestion_control: section.get(key::PROXY_CONGESTION_CONTROL),
    }
}
