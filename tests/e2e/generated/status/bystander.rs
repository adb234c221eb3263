//! Property 10: a second VIP with a service and a backend of its own, which no fault of the first one
//! concerns.

use std::net::SocketAddr;

use super::files::{BACKEND_PORT, FALL, check_options, timers};
use super::observation::Observation;
use super::plan::{Check, Families, Fault, Limit, Plan};
use super::violation::{Violation, Violations};
use super::wire::is_served;
use crate::support::alerting::Alert;

pub(super) const VIP_NAME: &str = "vi_2";
const SERVICE_NAME: &str = "intranet";
/// The machine of the backend, which is the lab's last one.
pub(super) const BACKEND: &str = "web4";
pub(super) const BACKEND_NUMBER: usize = 4;
const PORT: u16 = 9443;

/// Where the clients connect. The IP version is one for which the first service needs no wildcard.
pub(super) fn address(plan: &Plan) -> SocketAddr {
    if !plan.setup.is_service() || plan.families == Families::Ipv6 || plan.closes_only_ipv6 {
        ([192, 168, 56, 70], PORT).into()
    } else {
        ([0xfd56, 0, 0, 0, 0, 0, 0, 0x70], PORT).into()
    }
}

pub(super) fn configuration(plan: &Plan) -> String {
    let address = address(plan);
    let ip = address.ip();
    let holder = plan.second_holder;
    let (protocol, check) = if plan.is_second_udp {
        ("udp", Check::Udp)
    } else {
        ("tcp", Check::Tcp)
    };
    let check = check_options(check, FALL);
    let timers = timers(plan);
    format!(
        "[[vip]]
name = '{VIP_NAME}'
interface = 'eth1'
address = '{ip}'
priority = {{ {holder} = 101 }}
{timers}
track = [{{ service = '{SERVICE_NAME}', weight = 2 }}]
[[service]]
name = '{SERVICE_NAME}'
protocol = '{protocol}'
listen = ['{address}']
backend = [{{ name = '{BACKEND}', address = '192.168.56.1{BACKEND_NUMBER}:{BACKEND_PORT}' }}]
[service.check]
{check}
"
    )
}

/// `moves` counts the takeovers of the second VIP since the fault began.
pub(super) fn check(plan: &Plan, seen: &Observation, moves: usize, found: &mut Violations) {
    let loses_nodes = !plan.is_on_backends()
        && plan.fault.is_some_and(|(fault, _)| {
            fault.ends_daemon() || matches!(fault, Fault::Drained | Fault::ClusterPortClosed)
        });
    let loses_majority = plan.loses_majority();
    let loses_holder = loses_majority || loses_nodes && plan.is_faulty(plan.second_holder);
    if !loses_holder && moves > 0 {
        found.insert(Violation::BystanderMoves, format!("{moves} moves"));
    }
    let has_no_node = loses_majority || loses_nodes && plan.faulty.len() == plan.nodes.len();
    // All services of a node share its limit.
    let has_full_node = plan.reached_limit == Some(Limit::Node);
    let is_holder_full = has_full_node && plan.is_faulty(plan.second_holder);
    if !has_no_node && !is_holder_full && !is_served(&seen.second_clients) {
        found.insert(
            Violation::BystanderFails,
            format!("{:?}", seen.second_clients),
        );
    }

    let has_outage = is_holder_full && seen.second_clients.answered() == 0;
    if has_outage && !seen.critical_alerts().any(is_subject_of) {
        let outage = format!("all clients of {SERVICE_NAME} fail");
        found.insert(Violation::OutageNotCritical, outage);
    }

    let mut names = vec![BACKEND.to_owned()];
    // A node that receives no messages knows no holder.
    if !has_no_node && !has_full_node && !plan.has(&[Fault::ClusterPortClosed]) {
        names.extend([SERVICE_NAME.into(), PORT.to_string()]);
    }
    // Otherwise the VIP may really lack a spare.
    if !loses_nodes && !has_full_node && plan.survives_loss_of_a_node() {
        names.push(VIP_NAME.into());
    }
    let mut reports: Vec<_> = seen
        .alerts
        .iter()
        .map(|alert| format!("{alert:?}"))
        .collect();
    reports.extend(seen.findings.iter().map(|finding| finding.message.clone()));
    for status in seen.statuses.values() {
        reports.extend(status.outages.iter().cloned());
        reports.extend(
            status
                .problems
                .iter()
                .map(|problem| problem.message.clone()),
        );
    }
    for report in reports {
        if names.iter().any(|name| report.contains(name)) {
            found.insert(Violation::BystanderBlamed, report);
        }
    }
}

/// Whether the alert is about the second service.
pub(super) fn is_subject_of(alert: &Alert) -> bool {
    let service = alert.get("service");
    service.is_some_and(|name| name == SERVICE_NAME)
}
