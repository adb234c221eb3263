//! `haproxy_*`: metrics for dashboards and alerts that were made for `HAProxy`'s own exporter, of a
//! proxy in TCP mode.
//!
//! A service is both a frontend and a backend there; one of its backends is a server. Metrics
//! without a true value here are left out: highest rates, queue times, anything of HTTP or TLS.

use std::collections::BTreeMap;
use std::sync::Arc;

use jiff::Timestamp;
use prometheus::proto::MetricFamily;

use super::backend_counters::{Counts, HealthCounters};
use super::families::Families;
use super::process::DaemonCounters;
use crate::status::{Backend, Service, Status};
use chinthe_core::{AdminState, BackendId, Verdict};
use chinthe_proxy::{Ending, Rejection};
use chinthe_wire::backend_id;

pub(super) fn add(
    families: &mut Families<'_>,
    status: &Status,
    daemon: &DaemonCounters,
    health: &BTreeMap<BackendId, Arc<HealthCounters>>,
    process: &[MetricFamily],
) {
    add_process(families, status, daemon, process);
    for service in status.services.iter().filter(|service| service.enabled) {
        let mut downs = 0;
        for backend in &service.backends {
            let counters = health.get(&backend_id(&service.name, &backend.name));
            let counts = counters
                .map(|counters| *counters.counts())
                .unwrap_or_default();
            downs += counts.transitions[Verdict::Down as usize];
            add_server(families, &service.name, backend, &counts);
        }
        add_frontend(families, service, status.proxy.connections_limit);
        add_backend(families, service, status.proxy.connections_limit, downs);
    }
}

fn add_process(
    families: &mut Families<'_>,
    status: &Status,
    daemon: &DaemonCounters,
    process: &[MetricFamily],
) {
    let sum = |value: fn(&Service) -> u64| status.services.iter().map(value).sum::<u64>();
    let limit = status.proxy.connections_limit;
    let accepted = sum(|service| service.connections_total.unwrap_or(0));
    let gauge = |name| {
        let series = process
            .iter()
            .filter(|family| family.name() == name)
            .flat_map(MetricFamily::get_metric);
        series
            .map(|metric| metric.get_gauge().get_value())
            .next()
            .unwrap_or_default()
    };
    let started = gauge("process_start_time_seconds");
    let max_fds = gauge("process_max_fds");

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
                &max_fds,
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
                &accepted,
                "Clients' connections accepted; in TCP mode one request each.",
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
                &limit,
                "Connections that may be open, over all frontends.",
            ),
            (
                "haproxy_frontend_sessions_total",
                &accepted,
                "Clients' connections accepted.",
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
                &rejected(service, Rejection::SourceLimit),
                "Connections refused because their client had too many.",
            ),
            (
                "haproxy_frontend_denied_sessions_total",
                &rejected(service, Rejection::NotAllowed),
                "Connections refused because the service doesn't allow their client's address.",
            ),
            (
                "haproxy_frontend_internal_errors_total",
                &rejected(service, Rejection::Resources),
                "Connections closed because this host had no resources left.",
            ),
        ],
    );
}

fn add_backend(families: &mut Families<'_>, service: &Service, limit: u64, downs: u64) {
    let proxy = [("proxy", service.name.as_str())];
    let traffic = &service.traffic;
    let sum = |value: &dyn Fn(&Backend) -> u64| service.backends.iter().map(value).sum::<u64>();
    let active = sum(&|server| server.usable.into());
    let weight = sum(&|server| {
        if server.usable {
            server.weight.into()
        } else {
            0
        }
    });
    let connects: u64 = traffic.connect_duration.count();
    let connect_time = traffic.connect_duration.sum.as_secs_f64() / connects.max(1) as f64;
    let replies: u64 = traffic.first_byte.count();
    let response_time = traffic.first_byte.sum.as_secs_f64() / replies.max(1) as f64;

    for (state, is_current) in [("UP", service.up), ("DOWN", !service.up)] {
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
            ("haproxy_backend_active_servers", &active, "Servers in use."),
            (
                "haproxy_backend_backup_servers",
                &0,
                "Backup servers in use; always 0.",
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
                &sum(&|server| server.connections_active),
                "Connections to servers that are open.",
            ),
            (
                "haproxy_backend_current_queue",
                &traffic.waiting,
                "Clients that wait for a usable server.",
            ),
            (
                "haproxy_backend_limit_sessions",
                &limit,
                "Connections that may be open, over all backends.",
            ),
            (
                "haproxy_backend_connect_time_average_seconds",
                &connect_time,
                "Average duration of a connect since the start.",
            ),
            (
                "haproxy_backend_sessions_total",
                &service.connections_total.unwrap_or(0),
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
                &sum(&failures),
                "Attempts to connect to a server that failed.",
            ),
            (
                "haproxy_backend_retry_warnings_total",
                &0,
                "Further attempts with the same server; always 0.",
            ),
            (
                "haproxy_backend_redispatch_warnings_total",
                &traffic.retries,
                "Further attempts with another server.",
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
                "haproxy_backend_response_errors_total",
                &sum(&|server| response_errors(server)),
                "Connections that servers have reset, or have left without a reply.",
            ),
            (
                "haproxy_backend_response_time_average_seconds",
                &response_time,
                "Average time to a server's first byte since the start.",
            ),
            (
                "haproxy_backend_internal_errors_total",
                &rejected(service, Rejection::Resources),
                "Connections closed because this host had no resources left.",
            ),
            (
                "haproxy_backend_check_up_down_total",
                &downs,
                "Times that one of its servers went down.",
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

fn add_server(families: &mut Families<'_>, service: &str, server: &Backend, counts: &Counts) {
    let labels = [("proxy", service), ("server", &server.name)];
    let current = match server.admin {
        AdminState::Maint => "MAINT",
        AdminState::Drain => "DRAIN",
        AdminState::Ready if server.usable => "UP",
        AdminState::Ready => "DOWN",
    };
    let failed_checks = counts.failed_checks();
    let check_duration = counts.check_duration.as_secs_f64();
    let downs = counts.transitions[Verdict::Down as usize];
    let last_change = Timestamp::now()
        .duration_since(counts.changed_at)
        .as_secs_f64();
    let traffic = server.traffic();
    let connected = server.connections_total.unwrap_or(0);

    for state in ["UP", "DOWN", "MAINT", "DRAIN"] {
        families.add(
            "haproxy_server_status",
            &[labels[0], labels[1], ("state", state)],
            state == current,
            "State of the server: 1 for the current one.",
        );
    }
    families.add_all(
        &labels,
        &[
            (
                "haproxy_server_weight",
                &server.weight,
                "The server's weight.",
            ),
            (
                "haproxy_server_uweight",
                &server.weight,
                "The server's weight, as operators set it.",
            ),
            (
                "haproxy_server_current_sessions",
                &server.connections_active,
                "Connections to the server that are open.",
            ),
            (
                "haproxy_server_used_connections_current",
                &server.connections_active,
                "Connections to the server that are in use.",
            ),
            (
                "haproxy_server_current_queue",
                &0,
                "Requests in a queue; always 0.",
            ),
            (
                "haproxy_server_check_duration_seconds",
                &check_duration,
                "Duration of the last successful health check.",
            ),
            (
                "haproxy_server_sessions_total",
                &connected,
                "Connections established.",
            ),
            (
                "haproxy_server_connection_attempts_total",
                &attempts(server),
                "Attempts to connect.",
            ),
            (
                "haproxy_server_connection_errors_total",
                &failures(server),
                "Attempts to connect that failed.",
            ),
            (
                "haproxy_server_client_aborts_total",
                &client_aborts(server),
                "Connections that clients have reset.",
            ),
            (
                "haproxy_server_server_aborts_total",
                &server_aborts(server),
                "Connections that the server has reset.",
            ),
            (
                "haproxy_server_response_errors_total",
                &response_errors(server),
                "Connections that the server has reset, or has left without a reply.",
            ),
            (
                "haproxy_server_response_time_average_seconds",
                &traffic.mean_reply_time().unwrap_or_default().as_secs_f64(),
                "Average time to the server's first byte since the start.",
            ),
            (
                "haproxy_server_loadbalanced_total",
                &attempts(server),
                "Times that the server was selected.",
            ),
            (
                "haproxy_server_check_last_change_seconds",
                &last_change.max(0.0),
                "Time since the last change between up and down.",
            ),
            (
                "haproxy_server_check_failures_total",
                &failed_checks,
                "Health checks that failed.",
            ),
            (
                "haproxy_server_check_up_down_total",
                &downs,
                "Times that the server went down.",
            ),
            (
                "haproxy_server_bytes_in_total",
                &traffic.bytes.received,
                "Bytes to the server.",
            ),
            (
                "haproxy_server_bytes_out_total",
                &traffic.bytes.sent,
                "Bytes from the server.",
            ),
        ],
    );
}

fn failures(server: &Backend) -> u64 {
    server.traffic().connect_failures.iter().sum()
}

fn client_aborts(server: &Backend) -> u64 {
    server.traffic().endings[Ending::ClientReset as usize]
}

fn response_errors(server: &Backend) -> u64 {
    let endings = server.traffic().endings;
    [Ending::BackendReset, Ending::ReplyTimeout, Ending::NoReply]
        .iter()
        .map(|ending| endings[*ending as usize])
        .sum()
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
