//! The metrics that show values of the status. To add one, add a call of [`Families::add`], or a
//! row to a call of [`Families::add_all`]. For a value of each backend, add a call of [`Table::add`].

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use strum::VariantArray;

use super::families::{Families, Value as _, histogram};
use super::process::{DaemonCounters, REVISION, VERSION};
use super::table::Table;
use crate::status::{
    Backend, Outage, ProblemKind, Service, Status, SubjectKind, Vip, local_port_name,
};
use chinthe_core::{AdminState, MemberState, Verdict, VipState};
use chinthe_proxy::{
    CONNECT_DURATION_BOUNDS, CONNECTION_DURATION_BOUNDS, ConnectFailure, Ending, FIRST_BYTE_BOUNDS,
    QUEUE_DURATION_BOUNDS,
};

pub(super) fn add(families: &mut Families<'_>, status: &Status, daemon: &DaemonCounters) {
    add_node(families, status, daemon);
    add_own_problems(families, status);
    add_cluster(families, status);
    add_outages(families, status);
    for vip in &status.vips {
        add_vip(families, vip, &status.node);
    }
    for service in status.services.iter().filter(|service| service.enabled) {
        add_service(families, service, status.proxy.connections_limit);
        add_limit_near(families, service, status);
        add_addresses(families, service);
    }
    add_backends(families, status);
}

fn add_node(families: &mut Families<'_>, status: &Status, daemon: &DaemonCounters) {
    let own = status.own_member();
    let role = if own.is_some_and(|own| own.witness) {
        "witness"
    } else {
        "member"
    };
    let admin = own.and_then(|own| own.admin).unwrap_or_default();

    families.add(
        "chinthe_build_info",
        &[("version", VERSION), ("revision", REVISION)],
        1,
        "Version and source revision of this binary; always 1.",
    );
    families.add(
        "chinthe_node_info",
        &[("role", role)],
        1,
        "Role of this node: `member` can hold VIPs, `witness` only votes; always 1.",
    );
    for &state in AdminState::VARIANTS {
        families.add(
            "chinthe_node_admin_state",
            &[("state", state.as_str())],
            state == admin,
            "State that operators have set for this node: 1 for the current one, 0 for the others.",
        );
    }
    for kind in ProblemKind::ALL {
        let found = status
            .reports()
            .filter(|problem| problem.kind == kind)
            .count();
        families.add(
            "chinthe_problems",
            &[("kind", kind.as_str())],
            found,
            "Problems that this node sees, by kind. `chinthe status` describes each.",
        );
    }
    for check in &status.checks {
        families.add(
            "chinthe_check_up",
            &[("check", &check.name)],
            check.health == Verdict::Up,
            "Whether the command of a `[[check]]` succeeds.",
        );
    }

    let forwarding = status.forwarding.clone().unwrap_or_default();
    let proxied = status
        .services
        .iter()
        .filter(|service| !service.is_forwarded);
    let proxied_connections: u64 = proxied.map(|service| service.connections_active).sum();

    families.add_all(
        &[],
        &[
            (
                "chinthe_ready",
                &status.ready,
                "Whether this node can serve: it listens, has checked all backends and has received its peers' state. With a majority it also votes.",
            ),
            (
                "chinthe_proxy_connections_limit",
                &status.proxy.connections_limit,
                "Clients' connections that may be open at once, over all services. Further clients wait in the kernel.",
            ),
            (
                "chinthe_proxy_connections_active",
                &proxied_connections,
                "Clients' open connections that count for `chinthe_proxy_connections_limit`: those of all services that the kernel doesn't forward.",
            ),
            (
                "chinthe_proxy_accept_pauses_total",
                &status.proxy.accept_pauses,
                "Times that a worker stopped accepting, because it had reached its limit of connections or descriptors.",
            ),
            (
                "chinthe_forwarding_copies",
                &forwarding.replicas,
                "Open connections of other nodes that this one would continue. Only for services with `forward = \"kernel\"`.",
            ),
            (
                "chinthe_forwarding_delay_seconds",
                &(forwarding.delay_microseconds as f64 / 1e6),
                "The time from sending the latest change of a connection until the slowest node confirms it.",
            ),
            (
                "chinthe_forwarding_unconfirmed",
                &forwarding.unconfirmed,
                "Changes of connections that another node has not confirmed. If this node died now, these connections would end.",
            ),
            (
                "chinthe_log_lines_dropped_total",
                &daemon.log_lines_dropped,
                "Log lines dropped because the log could not take them fast enough, also those of connections.",
            ),
            (
                "chinthe_events_dropped_total",
                &daemon.events_dropped,
                "Events that are missing in the event stream because its queue was full.",
            ),
        ],
    );
    for (stage, spans) in [
        ("ended", daemon.spans_ended),
        ("delivered", daemon.spans_delivered),
    ] {
        families.add(
            "chinthe_trace_spans_total",
            &[("stage", stage)],
            spans,
            "Trace spans that have ended, and those of them that a collector has accepted.",
        );
    }
    for (path, code, requests) in &daemon.admin_requests {
        families.add(
            "chinthe_admin_requests_total",
            &[("path", path), ("code", &code.to_string())],
            *requests,
            "Requests that this node's admin server has answered, by path and HTTP status code.",
        );
    }
}

/// Adds `chinthe_node_problems`, from which the alerts take their subjects. Problems that only
/// other nodes have sent are left out, so that the label `node` of a scrape target names the node
/// that has the problem.
fn add_own_problems(families: &mut Families<'_>, status: &Status) {
    let mut counts = BTreeMap::<_, usize>::new();
    for problem in status.reports() {
        let is_own = problem.nodes.is_empty() || problem.nodes.contains(&status.node);
        if is_own && problem.kind.degrades() {
            // If several nodes have the same problem with themselves, the merged problem has the
            // first of them as its subject. Use this node's name instead.
            let subject = if problem.subject.kind == SubjectKind::Node {
                status.node.clone()
            } else {
                problem.subject.to_string()
            };
            *counts
                .entry((problem.kind, subject, &problem.unreachable))
                .or_default() += 1;
        }
    }
    for ((kind, subject, unreachable), count) in counts {
        let mut labels = vec![("kind", kind.as_str()), ("subject", &subject)];
        labels.extend(unreachable.as_deref().map(|node| ("unreachable", node)));
        families.add("chinthe_node_problems", &labels, count,
            "Problems that this node has found itself, without notes. The subject is a node, VIP, service, backend or check. No series without a problem.");
    }
}

/// Adds the note `limit_near` of a service, because `chinthe_node_problems` has no notes.
fn add_limit_near(families: &mut Families<'_>, service: &Service, status: &Status) {
    let subject = SubjectKind::Service.named(&service.name);
    let is_near = status.reports().any(|problem| {
        let is_own = problem.nodes.is_empty() || problem.nodes.contains(&status.node);
        problem.kind == ProblemKind::LimitNear && problem.subject == subject && is_own
    });
    families.add(
        "chinthe_service_limit_near",
        &[("service", &*service.name)],
        is_near,
        "Whether this node has the note `limit_near` for the service or for its backends.",
    );
}

fn add_outages(families: &mut Families<'_>, status: &Status) {
    let mut add = |vip: &str, service: &str, outage: Option<Outage>| {
        let labels = [
            ("vip", vip),
            ("service", service),
            ("cause", outage.map_or("none", Into::into)),
        ];
        families.add("chinthe_outage", &labels, outage.is_some(),
            "Whether the status has an outage of a service, or of a VIP's local port or tracked check. A missing holder counts after 1 s. The cause is `none` without an outage.");
    };
    let outages = status.service_outages();
    for service in &status.services {
        if service.enabled && !outages.contains_key(&service.name) {
            add("", &service.name, None);
        }
    }
    for (name, outage) in outages {
        if outage != Outage::PortClosed {
            add("", name, Some(outage));
            continue;
        }
        // A port can be closed at only some VIPs, and its alert names these.
        for vip in &status.vips {
            if vip.service_outages.get(name) == Some(&outage) {
                add(&vip.name, name, Some(outage));
            }
        }
    }
    for vip in &status.vips {
        let vacancy = vip.is_vacant.then_some(Outage::NoHolder);
        let ports = vip.local_ports.iter().copied().map(local_port_name);
        for name in ports
            .chain(vip.outages.keys().cloned())
            .collect::<BTreeSet<_>>()
        {
            add(
                &vip.name,
                &name,
                vip.outages.get(&name).copied().or(vacancy),
            );
        }
    }
    for vip in &status.vips {
        families.add("chinthe_vip_vacant", &[("vip", &vip.name)], vip.is_vacant,
            "Whether no node holds the VIP, as far as this node knows. It counts after 1 s, so a planned move doesn't show.");
    }
}

fn add_cluster(families: &mut Families<'_>, status: &Status) {
    for &state in MemberState::VARIANTS {
        let members = status
            .members
            .iter()
            .filter(|member| member.state == state)
            .count();
        families.add(
            "chinthe_cluster_members",
            &[("state", state.as_str())],
            members,
            "Nodes of the cluster by state, as seen from this node, itself included.",
        );
    }
    families.add(
        "chinthe_cluster_expected_members",
        &[],
        status.expected_members,
        "Nodes that the configuration names.",
    );
    for (member, is_up) in &status.nodes_up {
        families.add("chinthe_member_up", &[("member", member)], *is_up,
            "Whether a node that should run is alive. No series after a clean stop, or after its removal from the configuration.");
    }
    for member in status.nodes_up.keys().chain(&status.stopped_nodes) {
        families.add("chinthe_member_stopped", &[("member", member)], status.stopped_nodes.contains(member),
            "Whether a node of the configuration has stopped cleanly, or has not run since a reload added it.");
        families.add("chinthe_member_drained", &[("member", member)], status.drained_nodes.contains(member),
            "Whether an operator has set a node to drain or maint, also while that node doesn't run.");
    }
    for member in &status.members {
        if let Some(last_seen) = member.last_seen {
            families.add(
                "chinthe_member_last_heard_timestamp_seconds",
                &[("member", &member.name)],
                last_seen,
                "When this node last received a message from another node, to within a second.",
            );
        }
    }
    let [expected, needed, present] = status.majority.as_ref().map_or([0; 3], |majority| {
        [majority.expected_nodes, majority.needed, majority.present]
    });
    for (kind, nodes) in [
        ("expected", expected),
        ("needed", needed),
        ("present", present),
    ] {
        families.add("chinthe_quorum_nodes", &[("kind", kind)], nodes,
            "Nodes that are expected, needed to hold a VIP, and present as seen from this node; 0 without a quorum.");
    }
}

fn add_vip(families: &mut Families<'_>, vip: &Vip, node: &str) {
    let name = ("vip", vip.name.as_str());

    if let Some(holder) = &vip.holder {
        families.add("chinthe_vip_holder_info", &[name, ("holder", holder)], 1,
            "The VIP's holder, as far as this node knows; always 1, and no series while there is no holder.");
    }
    for (service, works) in &vip.own_path_checks {
        families.add("chinthe_vip_path_up", &[name, ("service", service)], *works,
            "Whether this node reaches the service or local port through the VIP. Only the nodes that check the VIP have a series.");
    }
    for (kind, priority) in [
        ("base", vip.base_priority),
        ("effective", vip.effective_priority),
    ] {
        families.add("chinthe_vip_priority", &[name, ("kind", kind)], priority,
            "This node's priority for the VIP: as configured (base) and with all weights (effective).");
    }
    for track in &vip.tracks {
        let labels = [name, ("kind", &track.kind), ("tracked", &track.name)];
        families.add("chinthe_vip_track_weight", &labels, track.weight,
            "What a tracked service or check adds to this node's priority; 0 if it only decides on eligibility.");
    }
    families.add_all(
        &[name],
        &[
            (
                "chinthe_vip_active",
                &(vip.state == VipState::Active),
                "Whether this node holds the VIP.",
            ),
            (
                "chinthe_vip_share",
                &vip.share_of(node),
                "This node's part of the VIP's new connections, 0 to 1. Without `active = \"all\"` the holder has 1.",
            ),
            (
                "chinthe_vip_local_connections",
                &vip.local_connections.get(node).copied().unwrap_or(0),
                "This node's open connections at the VIP's `local_ports`, counted every 4 to 8 s.",
            ),
            (
                "chinthe_vip_eligible",
                &(vip.state != VipState::Initialize),
                "Whether this node holds the VIP or could hold it.",
            ),
            ("chinthe_vip_spare_missing", &vip.missing_spare.as_ref().is_some_and(|missing| missing.plan.is_none()),
"Whether the failure of one more node would end the VIP's service, and neither a drain nor the configuration is the cause."),
("chinthe_vip_address_present",
                &vip.address_present,
                "Whether the kernel has all of the VIP's addresses on this node.",
            ),
            (
                "chinthe_vip_draining",
                &vip.draining_connections.is_some(),
                "Whether this node keeps the VIP's addresses, hidden from the network, for connections from before a planned move.",
            ),
            (
                "chinthe_vip_draining_connections",
                &vip.draining_connections.unwrap_or(0),
                "Open connections that continue on this node although another one holds the VIP now.",
            ),
            (
                "chinthe_vip_term",
                &vip.term,
                "Number of the VIP's latest election that this node knows of.",
            ),
            (
                "chinthe_vip_last_transition_timestamp_seconds",
                &vip.since,
                "When the VIP's state on this node last changed, or the daemon started.",
            ),
            (
                "chinthe_vip_grants",
                &vip.grants
                    .as_ref()
                    .map_or(0, |grants| grants.granted_by.len()),
                "Nodes that grant the VIP to this node, itself included; 0 without a quorum.",
            ),
            (
                "chinthe_vip_damped_members",
                &vip.failback_delay_seconds.len(),
                "Nodes to which this node does not hand the VIP back yet (failback damping).",
            ),
        ],
    );
}

fn add_service(families: &mut Families<'_>, service: &Service, shared_limit: u64) {
    let name = ("service", service.name.as_str());
    let traffic = &service.traffic;

    let is_served = service.backends.iter().any(|backend| backend.usable);
    for state in ["unknown", "up", "down", "unavailable", "drain", "maint"] {
        let backends = service
            .backends
            .iter()
            .filter(|backend| state_of(backend, is_served) == state)
            .count();
        families.add("chinthe_service_backends", &[name, ("state", state)], backends,
            "The service's backends by state, as seen from this node. An operator's drain or maint has precedence. \
             Unavailable ones have another role than a check with `tests_role` asks for, while another one serves.");
    }
    for (reason, connections) in traffic.rejected.named() {
        if reason == "server_name" && connections == 0 && service.server_names.is_empty() {
            continue;
        }
        families.add(
            "chinthe_service_connections_rejected_total",
            &[name, ("reason", reason)],
            connections,
            "Connections of clients that were closed without a backend, by reason.",
        );
    }
    for (direction, bytes) in [("in", traffic.bytes.received), ("out", traffic.bytes.sent)] {
        families.add(
            "chinthe_service_bytes_total",
            &[name, ("direction", direction)],
            bytes,
            "Bytes relayed from clients (in) and to them (out).",
        );
    }
    families.add_all(
        &[name],
        &[
            (
                "chinthe_service_up",
                &service.up,
                "Whether this node can serve it: it listens, and a backend is usable.",
            ),
            (
                "chinthe_service_connections_total",
                &service.connections_total.unwrap_or(0),
                "Connections accepted from clients.",
            ),
            (
                "chinthe_service_connections_active",
                &service.connections_active,
                "Connections of clients that are open.",
            ),
            (
                "chinthe_service_connections_waiting",
                &traffic.waiting,
                "Connections of clients that wait for a usable backend. They are also in `connections_active`.",
            ),
            (
                "chinthe_service_send_failures_total",
                &traffic.send_failures,
                "Datagrams of a UDP service that could not be sent to their client.",
            ),
            (
                "chinthe_service_connect_retries_total",
                &traffic.retries,
                "Attempts to connect a client to another backend after the first one failed or was slow.",
            ),
        ],
    );
    families.add_durations(
        "chinthe_service_connect_duration_seconds",
        &[name],
        &CONNECT_DURATION_BOUNDS,
        &traffic.connect_duration,
        "Duration of successful attempts to connect to a backend.",
    );
    families.add_durations(
        "chinthe_service_connection_duration_seconds",
        &[name],
        &CONNECTION_DURATION_BOUNDS,
        &traffic.connection_duration,
        "Duration of connections that had a backend, counted when they end.",
    );
    if !service.is_forwarded {
        families.add(
            "chinthe_service_connections_limit",
            &[name],
            service.connections_limit.unwrap_or(shared_limit),
            "Connections of clients that may be open: the service's own limit, else the limit shared by all services. No series if the kernel forwards them.",
        );
    }
    if service.is_relayed {
        families.add("chinthe_service_silent", &[name], service.silent, "Whether all backends that get its clients on this node are silent. Only for proxied TCP.");
        families.add_durations("chinthe_service_first_byte_seconds", &[name], &FIRST_BYTE_BOUNDS, &traffic.first_byte,
            "Time from a client's request, or else from the connect, to the backend's first byte. Only for proxied TCP.");
    }
    // Most services never have a queue, and each histogram adds a kilobyte to a scrape.
    let has_limit = service
        .backends
        .iter()
        .any(|backend| backend.connections_limit.is_some());
    if service.is_relayed && (has_limit || traffic.queue_duration.count() > 0) {
        families.add_durations("chinthe_service_queue_duration_seconds", &[name], &QUEUE_DURATION_BOUNDS, &traffic.queue_duration,
            "Time that clients have waited for a place at a backend, served or not. Clients that didn't wait are not counted. Only for proxied TCP, if a backend has a limit or a client has waited.");
    }
}

fn state_of(backend: &Backend, is_served: bool) -> &'static str {
    match backend.admin {
        AdminState::Ready if is_served && backend.has_other_role => "unavailable",
        AdminState::Ready => backend.health.as_str(),
        AdminState::Drain | AdminState::Maint => backend.admin.as_str(),
    }
}

/// The state of a backend if the result of its health check doesn't show it.
fn special_state(backend: &Backend) -> Option<&'static str> {
    if backend.admin == AdminState::Maint {
        Some("maint")
    } else if backend.has_other_role {
        Some("other_role")
    } else if backend.silent && backend.health == Verdict::Up {
        Some("silent")
    } else {
        None
    }
}

fn add_addresses(families: &mut Families<'_>, service: &Service) {
    for backend in &service.backends {
        for endpoint in backend.endpoints.iter().filter(|one| !one.is_removed) {
            families.add(
                "chinthe_backend_address_up",
                &[("service", &service.name), ("backend", &backend.name), ("address", &endpoint.address)],
                endpoint.health == Verdict::Up,
                "Whether an address is up according to this node's own health checks. Only for the present addresses of a backend's name.",
            );
        }
    }
}

/// A row of the backends' table.
type Row<'a> = (&'a Service, &'a Backend);

fn add_backends(families: &mut Families<'_>, status: &Status) {
    let services = status.services.iter().filter(|service| service.enabled);
    let rows = services.flat_map(|service| {
        let backends = service.backends.iter();
        backends.map(move |backend| ([&*service.name, &*backend.name], (service, backend)))
    });
    Table::fill(families, ["service", "backend"], rows, |table| {
        add_backend_states(table, &status.node);
        add_backend_traffic(table);
    });
}

fn add_backend_states(table: &mut Table<'_, '_, Row<'_>>, node: &str) {
    for &state in AdminState::VARIANTS {
        table.add(
            "chinthe_backend_admin_state",
            &[("state", state.as_str())],
            |(_, backend)| backend.admin == state,
            "State that operators have set for the backend: 1 for the current one, 0 for the others.",
        );
    }
    for state in ["maint", "other_role", "silent"] {
        table.add_some(
            "chinthe_backend_state_info",
            &[("state", state)],
            &|(_, backend)| (special_state(backend) == Some(state)).then_some(1.0),
            "A state of the backend that `chinthe_backend_check_up` doesn't show: `maint`, `other_role` or `silent`; always 1, and no series in another state.",
        );
    }
    for verdict in Verdict::VARIANTS {
        table.add(
            "chinthe_backend_views",
            &[("verdict", verdict.as_str())],
            |(_, backend)| {
                backend
                    .views
                    .values()
                    .filter(|view| *view == verdict)
                    .count()
            },
            "Nodes by the result of their health checks of the backend, this node included.",
        );
    }
    table.add(
        "chinthe_backend_up",
        &[],
        |(_, backend)| backend.usable,
        "Whether new connections go to the backend.",
    );
    table.add_some(
        "chinthe_backend_writer",
        &[],
        &|(_, backend)| backend.is_writer.map(f64::from),
        "Whether the backend is the writer of its service. Only for a service with one writer.",
    );
    table.add(
        "chinthe_backend_check_up",
        &[],
        |(_, backend)| backend.health == Verdict::Up,
        "Whether the backend is up according to this node's own health checks.",
    );
    table.add(
        "chinthe_backend_unavailable",
        &[],
        |(_, backend)| backend.has_other_role,
        "Whether the backend is down only because it has another role than its check asks for, with `tests_role` or `passes_on`.",
    );
    table.add(
        "chinthe_backend_disagreement",
        &[],
        |(_, backend)| backend.is_disputed(),
        "Whether the result of this node's health checks differs from that of most nodes.",
    );
    table.add(
        "chinthe_backend_lost",
        &[],
        |(_, backend)| backend.lost_on.contains(node),
        "Whether this node has lost the backend: its checks have failed here for 15 s, while they passed on another node.",
    );
    table.add(
        "chinthe_backend_weight",
        &[],
        |(_, backend)| backend.weight,
        "The backend's share of new connections, relative to the other backends' weights.",
    );
    table.add_some(
        "chinthe_backend_silent",
        &[],
        &|(service, backend)| service.is_relayed.then(|| backend.silent.as_f64()),
        "Whether the last 10 clients of all nodes, over at least 10 s, have sent the backend something and got no byte from it. Only for proxied TCP.",
    );
}

fn add_backend_traffic(table: &mut Table<'_, '_, Row<'_>>) {
    for &reason in ConnectFailure::VARIANTS {
        table.add(
            "chinthe_backend_connect_failures_total",
            &[("reason", reason.into())],
            |(_, backend)| backend.traffic().connect_failures[reason as usize],
            "Attempts to connect to the backend that failed, by reason.",
        );
    }
    let name = "chinthe_backend_bytes_total";
    let help = "Bytes relayed from clients to the backend (in) and back (out).";
    table.add(
        name,
        &[("direction", "in")],
        |(_, backend)| backend.traffic().bytes.received,
        help,
    );
    table.add(
        name,
        &[("direction", "out")],
        |(_, backend)| backend.traffic().bytes.sent,
        help,
    );
    table.add(
        "chinthe_backend_connections_total",
        &[],
        |(_, backend)| backend.connections_total.unwrap_or(0),
        "Connections established to the backend.",
    );
    table.add(
        "chinthe_backend_connections_active",
        &[],
        |(_, backend)| backend.connections_active,
        "Connections open to the backend.",
    );
    let limit = |backend: &Backend| {
        backend
            .connections_limit
            .zip(backend.connections_limit_used)
    };
    table.add_some(
        "chinthe_backend_connections_limit",
        &[],
        &|(_, backend)| limit(backend).map(|(limit, _)| limit.as_f64()),
        "Connections that all nodes together may have to the backend. Only for a backend with a limit.",
    );
    table.add_some(
        "chinthe_backend_connections_limit_used",
        &[],
        &|(_, backend)| limit(backend).map(|(_, used)| used.as_f64()),
        "Connections of all nodes that count against the backend's limit. Each node reports the cluster's sum.",
    );
    for &end in Ending::VARIANTS {
        table.add_some(
            "chinthe_backend_connections_closed_total",
            &[("end", end.into())],
            &|(service, backend)| {
                let connections = backend.traffic().endings[end as usize];
                service.is_relayed.then(|| connections.as_f64())
            },
            "Proxied TCP connections to the backend that have ended, by how they ended.",
        );
    }
    table.add_some(
        "chinthe_backend_first_byte_seconds",
        &[],
        &|(service, backend)| {
            let traffic = backend.traffic();
            let sum = Duration::from_micros(traffic.reply_microseconds);
            service.is_relayed.then(|| histogram(sum, traffic.replies))
        },
        "Time to the backend's first byte, as a sum and a count. The service has the buckets.",
    );
}
