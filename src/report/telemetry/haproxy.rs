//! `haproxy_*`: metrics for dashboards and alerts that were made for `HAProxy`'s own exporter, of a
//! proxy in TCP mode.
//!
//! A service is both a frontend and a backend there; one of its backends is a server. Metrics
//! that can't have HAProxy's meaning are left out: highest rates, averages, retries, anything of HTTP
//! or TLS. `tests/e2e/monitoring/same_metrics.rs` compares the others with the real exporter.

use std::collections::BTreeMap;
use std::sync::Arc;

use jiff::Timestamp;

use super::backend_counters::{Counts, HealthCounters};
use super::families::Families;
use super::process::{DaemonCounters, Process, max_fds};
use super::table::Table;
use crate::status::{Backend, Service, Status};
use chinthe_core::{AdminState, BackendId, Verdict};
use chinthe_proxy::{Ending, Rejection};
use chinthe_wire::backend_id;

pub(super) fn add(
    families: &mut Families<'_>,
    status: &Status,
    daemon: &DaemonCounters,
    health: &BTreeMap<BackendId, Arc<HealthCounters>>,
    process: &Process,
) {
    add_process(families, status, daemon, process);
    let services = status.services.iter().filter(|service| service.enabled);
    for service in services.clone() {
        add_frontend(families, service, status.proxy.connections_limit);
        add_backend(families, service);
    }
    let rows = services.flat_map(|service| {
        service.backends.iter().map(move |server| {
            let counters = health.get(&backend_id(&service.name, &server.name));
            let counts = counters.map(|counters| *counters.counts());
            (
                [&*service.name, &*server.name],
                (server, counts.unwrap_or_default()),
            )
        })
    });
    Table::fill(families, ["proxy", "server"], rows, add_servers);
}

fn add_process(
    families: &mut Families<'_>,
    status: &Status,
    daemon: &DaemonCounters,
    process: &Process,
) {
    let sum = |value: fn(&Service) -> u64| status.services.iter().map(value).sum::<u64>();
    let limit = status.proxy.connections_limit;
    let accepted = sum(|service| service.connections_total.unwrap_or(0));
    let started = process.start_time;

    families.add_all(
        &[],
        &[
            (
                "haproxy_process_nbproc",
                &1,
                "Number of processes; always 1.",
            ),
            (
                "haproxy_process_nbthread",
                &status.proxy.workers,
                "Threads that relay connections.",
            ),
            (
                "haproxy_process_start_time_seconds",
                &started,
                "Start time since the epoch.",
            ),
            (
                "haproxy_process_uptime_seconds",
                &(Timestamp::now().as_duration().as_secs_f64() - started).max(0.0),
                "Time since the start.",
            ),
            (
                "haproxy_process_max_fds",
                &max_fds(),
                "Descriptors that may be open.",
            ),
            (
                "haproxy_process_max_connections",
                &limit,
                "Connections that may be open.",
            ),
            (
                "haproxy_process_hard_max_connections",
                &limit,
                "Connections that may be open, as at the start.",
            ),
            (
                "haproxy_process_current_connections",
                &sum(|service| service.connections_active),
                "Clients' connections that are open.",
            ),
            (
                "haproxy_process_connections_total",
                &accepted,
                "Clients' connections accepted.",
            ),
            (
                "haproxy_process_requests_total",
                &sum(sessions),
                "Clients' connections admitted; in TCP mode one request each.",
            ),
            (
                "haproxy_process_bytes_out_total",
                &sum(|service| service.traffic.bytes.sent),
                "Bytes sent to clients.",
            ),
            (
                "haproxy_process_dropped_logs_total",
                &daemon.log_lines_dropped,
                "Log lines dropped.",
            ),
        ],
    );
}

fn add_frontend(families: &mut Families<'_>, service: &Service, limit: u64) {
    let proxy = [("proxy", service.name.as_str())];
    let accepted = service.connections_total.unwrap_or(0);

    for (state, is_current) in [("UP", true), ("DOWN", false)] {
        families.add(
            "haproxy_frontend_status",
            &[proxy[0], ("state", state)],
            is_current,
            "State of the frontend: 1 for the current one.",
        );
    }
    families.add_all(
        &proxy,
        &[
            (
                "haproxy_frontend_current_sessions",
                &service.connections_active,
                "Clients' connections that are open.",
            ),
            (
                "haproxy_frontend_limit_sessions",
                &service.connections_limit.unwrap_or(limit),
                "Connections that may be open.",
            ),
            (
                "haproxy_frontend_sessions_total",
                &sessions(service),
                "Clients' connections admitted.",
            ),
            (
                "haproxy_frontend_connections_total",
                &accepted,
                "Clients' connections accepted.",
            ),
            (
                "haproxy_frontend_bytes_in_total",
                &service.traffic.bytes.received,
                "Bytes from clients.",
            ),
            (
                "haproxy_frontend_bytes_out_total",
                &service.traffic.bytes.sent,
                "Bytes to clients.",
            ),
            (
                "haproxy_frontend_denied_connections_total",
                &denied(service),
                "Connections refused because of their client's address.",
            ),
            (
                "haproxy_frontend_internal_errors_total",
                &rejected(service, Rejection::Resources),
                "Connections closed because this host had no resources left.",
            ),
        ],
    );
}

fn add_backend(families: &mut Families<'_>, service: &Service) {
    let proxy = [("proxy", service.name.as_str())];
    let traffic = &service.traffic;
    let sum = |value: &dyn Fn(&Backend) -> u64| service.backends.iter().map(value).sum::<u64>();
    let usable = service
        .backends
        .iter()
        .filter(|server| server_state(server) == "UP" && weight(server) > 0);
    let (backups, active): (Vec<_>, Vec<_>) = usable.partition(|server| server.is_backup);
    let in_use = if active.is_empty() {
        &backups[..backups.len().min(1)]
    } else {
        &active
    };
    let weight: u64 = in_use.iter().map(|server| weight(server)).sum();
    let is_up = weight > 0 || service.backends.is_empty();
    let [active, backups] = [active, backups].map(|servers| servers.len() as u64);

    for (state, is_current) in [("UP", is_up), ("DOWN", !is_up)] {
        families.add(
            "haproxy_backend_status",
            &[proxy[0], ("state", state)],
            is_current,
            "State of the backend: 1 for the current one.",
        );
    }
    families.add_all(
        &proxy,
        &[
            (
                "haproxy_backend_active_servers",
                &active,
                "Usable servers that are no backups.",
            ),
            (
                "haproxy_backend_backup_servers",
                &backups,
                "Usable backup servers.",
            ),
            (
                "haproxy_backend_weight",
                &weight,
                "Weight of the servers in use.",
            ),
            (
                "haproxy_backend_uweight",
                &weight,
                "Weight of the servers in use, as operators set it.",
            ),
            (
                "haproxy_backend_current_sessions",
                &service.connections_active,
                "Clients' connections that are open, also those that wait for a server.",
            ),
            (
                "haproxy_backend_current_queue",
                &traffic.waiting,
                "Clients that wait for a usable server.",
            ),
            (
                "haproxy_backend_sessions_total",
                &sessions(service),
                "Clients' connections handed to it.",
            ),
            (
                "haproxy_backend_connection_attempts_total",
                &sum(&attempts),
                "Attempts to connect to a server.",
            ),
            (
                "haproxy_backend_loadbalanced_total",
                &sum(&attempts),
                "Times that one of its servers was selected.",
            ),
            (
                "haproxy_backend_connection_errors_total",
                &rejected(service, Rejection::NoBackend),
                "Clients that could not be connected to any server.",
            ),
            (
                "haproxy_backend_client_aborts_total",
                &(rejected(service, Rejection::ClientGone) + sum(&client_aborts)),
                "Connections that clients have reset, or closed before they had a server.",
            ),
            (
                "haproxy_backend_server_aborts_total",
                &sum(&server_aborts),
                "Connections that servers have reset.",
            ),
            (
                "haproxy_backend_internal_errors_total",
                &rejected(service, Rejection::Resources),
                "Connections closed because this host had no resources left.",
            ),
            (
                "haproxy_backend_bytes_in_total",
                &traffic.bytes.received,
                "Bytes to servers.",
            ),
            (
                "haproxy_backend_bytes_out_total",
                &traffic.bytes.sent,
                "Bytes from servers.",
            ),
        ],
    );
}

fn add_servers(table: &mut Table<'_, '_, (&Backend, Counts)>) {
    let now = Timestamp::now();

    for state in ["UP", "DOWN", "MAINT", "DRAIN", "NOLB"] {
        table.add(
            "haproxy_server_status",
            &[("state", state)],
            |(server, _)| server_state(server) == state,
            "State of the server: 1 for the current one.",
        );
    }
    table.add(
        "haproxy_server_weight",
        &[],
        |(server, _)| weight(server),
        "The server's weight.",
    );
    table.add(
        "haproxy_server_uweight",
        &[],
        |(server, _)| weight(server),
        "The server's weight, as operators and its agent set it.",
    );
    table.add(
        "haproxy_server_current_sessions",
        &[],
        |(server, _)| server.connections_active,
        "Connections to the server that are open.",
    );
    table.add(
        "haproxy_server_current_queue",
        &[],
        |_| 0,
        "Requests in a queue; always 0.",
    );
    table.add(
        "haproxy_server_check_duration_seconds",
        &[],
        |(_, counts)| counts.check_duration.as_secs_f64(),
        "Duration of the last successful health check.",
    );
    table.add(
        "haproxy_server_sessions_total",
        &[],
        |(server, _)| attempts(server),
        "Clients that were sent to the server.",
    );
    table.add(
        "haproxy_server_connection_attempts_total",
        &[],
        |(server, _)| attempts(server),
        "Attempts to connect.",
    );
    table.add(
        "haproxy_server_client_aborts_total",
        &[],
        |(server, _)| client_aborts(server),
        "Connections that clients have reset.",
    );
    table.add(
        "haproxy_server_server_aborts_total",
        &[],
        |(server, _)| server_aborts(server),
        "Connections that the server has reset.",
    );
    table.add(
        "haproxy_server_loadbalanced_total",
        &[],
        |(server, _)| attempts(server),
        "Times that the server was selected.",
    );
    table.add(
        "haproxy_server_check_last_change_seconds",
        &[],
        |(_, counts)| now.duration_since(counts.changed_at).as_secs_f64().max(0.0),
        "Time since the last change between up and down.",
    );
    table.add(
        "haproxy_server_check_failures_total",
        &[],
        |(_, counts)| counts.failures_while_up,
        "Health checks that failed while the server was not down.",
    );
    table.add(
        "haproxy_server_check_up_down_total",
        &[],
        |(_, counts)| counts.transitions[Verdict::Down as usize],
        "Times that the server went down.",
    );
    table.add(
        "haproxy_server_bytes_in_total",
        &[],
        |(server, _)| server.traffic().bytes.received,
        "Bytes to the server.",
    );
    table.add(
        "haproxy_server_bytes_out_total",
        &[],
        |(server, _)| server.traffic().bytes.sent,
        "Bytes from the server.",
    );
}

fn server_state(server: &Backend) -> &'static str {
    match server.admin {
        AdminState::Maint => "MAINT",
        _ if server.health == Verdict::Down => "DOWN",
        AdminState::Drain => "DRAIN",
        AdminState::Ready if server.agent_percent != Some(0) => "UP",
        AdminState::Ready if server.has_agent => "DRAIN",
        // The check's `drain_status`, which is `http-check disable-on-404` there.
        AdminState::Ready => "NOLB",
    }
}

/// A drain leaves the weight as it is.
fn weight(server: &Backend) -> u64 {
    let percent = server
        .agent_percent
        .filter(|percent| *percent > 0)
        .unwrap_or(100);
    u64::from(server.weight) * u64::from(percent) / 100
}

fn denied(service: &Service) -> u64 {
    let reasons = [
        Rejection::SourceLimit,
        Rejection::NotAllowed,
        Rejection::Blocked,
    ];
    reasons.map(|reason| rejected(service, reason)).iter().sum()
}

/// The connections that have passed the rules for clients' addresses.
fn sessions(service: &Service) -> u64 {
    service
        .connections_total
        .unwrap_or(0)
        .saturating_sub(denied(service))
}

fn failures(server: &Backend) -> u64 {
    server.traffic().connect_failures.iter().sum()
}

fn client_aborts(server: &Backend) -> u64 {
    server.traffic().endings[Ending::ClientReset as usize]
}

fn server_aborts(server: &Backend) -> u64 {
    server.traffic().resets()
}

fn attempts(server: &Backend) -> u64 {
    server.connections_total.unwrap_or(0) + failures(server)
}

fn rejected(service: &Service, reason: Rejection) -> u64 {
    service.traffic.rejected[reason as usize]
}
