//! Property 4: no report blames a node, a firewall or a backend that is intact.
//!
//! A report may name an intact node as the observer of a faulty machine. And a node that receives no
//! messages can't tell which side has the fault, so it may name the others.

use chinthe_lab::Machine;

use super::cluster::Planned;
use super::files::POOL_NAME;
use super::observation::{Finding, Observation, Problem};
use super::plan::{FIRST_HOLDER, Fault, Limit, Plan, Setup};
use super::violation::{Violation, Violations};
use crate::support::alerting::Alert;
use crate::support::cluster::Cluster;

/// The lab has no such machine or program, so these words mean one of the cluster's own nodes.
const STRANGERS: [&str; 3] = ["another machine", "another program", "outside the cluster"];

pub(super) fn check(cluster: &Cluster<Planned>, seen: &Observation, found: &mut Violations) {
    for (node, status) in &seen.statuses {
        for problem in &status.problems {
            if let Some(violation) = judge_problem(cluster, problem) {
                found.insert(violation, format!("{node}: {}", problem.message));
            }
        }
    }
    for alert in &seen.alerts {
        if alert_blames_intact_machine(cluster, alert) {
            found.insert(Violation::AlertBlamesMachine, format!("{alert:?}"));
        }
    }
    for finding in &seen.findings {
        if let Some(violation) = judge_finding(cluster, finding) {
            found.insert(violation, format!("{finding:?}"));
        }
    }
}

fn judge_problem(cluster: &Cluster<Planned>, problem: &Problem) -> Option<Violation> {
    let plan = &cluster.plan;
    // The list of a service's backends says why each one serves no client. That of a backup is no blame.
    let parts = problem.message.split(", ");
    let blaming = parts.filter(|part| !(plan.has_backups && part.contains("was not tried")));
    let message = &blaming.collect::<Vec<_>>().join(", ");
    if let Some((_, rest)) = message.split_once("firewall") {
        let owners = named_machines(cluster, rest);
        let is_right = has_faulty_firewall(plan) && owners.iter().all(|name| plan.is_faulty(name));
        return (!is_right).then_some(Violation::StatusBlamesFirewall);
    }
    // Other problems list nodes without blame, such as the candidates for a VIP.
    let is_about_node = plan.members().contains(&problem.subject.as_str())
        || problem.kind.starts_with("path_") && !message.contains("backends");
    let is_from_cut_off_node = problem.nodes.iter().any(|node| is_cut_off(plan, node));
    let blames_node =
        is_about_node && names_only_intact_machines(cluster, message) || names_stranger(message);
    let is_wrong = blames_node && !is_from_cut_off_node || names_intact_backend(cluster, message);
    is_wrong.then_some(Violation::StatusBlamesMachine)
}

fn alert_blames_intact_machine(cluster: &Cluster<Planned>, alert: &Alert) -> bool {
    let plan = &cluster.plan;
    let labels = format!("{:?}", alert.values());
    // Without a primary, the check really fails on each replica.
    let lacks_primary = plan.setup == Setup::Primary && plan.is_faulty(FIRST_HOLDER);
    if lacks_primary && labels.contains("check_fails") {
        return false;
    }
    names_only_intact_machines(cluster, &labels) || names_intact_backend(cluster, &labels)
}

fn judge_finding(cluster: &Cluster<Planned>, finding: &Finding) -> Option<Violation> {
    let plan = &cluster.plan;
    let message = &finding.message;
    // These findings repeat the status.
    if message.starts_with("the daemon reports") || is_cut_off(plan, finding.node) {
        return None;
    }
    let names_firewall = message.contains("firewall")
        || message.contains("block")
        || finding.is_error && finding.hint.contains("open 7780");
    if names_firewall {
        let mut owners = named_machines(cluster, message);
        owners.push(finding.node);
        let is_right = has_faulty_firewall(plan) && owners.iter().any(|name| plan.is_faulty(name));
        return (!is_right).then_some(Violation::DoctorBlamesFirewall);
    }
    // The path of a node's file contains the node's name.
    let about_others = message.replace(finding.node, "");
    let lacks_routes = plan.has(&[Fault::BackendsUnreachable]) && plan.is_faulty(finding.node);
    let is_about_lost_backend = lacks_routes && message.starts_with("backend ");
    let is_wrong = !is_about_lost_backend && names_only_intact_machines(cluster, &about_others)
        || names_intact_backend(cluster, message)
        || names_stranger(message)
        || names_stranger(&finding.hint);
    is_wrong.then_some(Violation::DoctorBlamesMachine)
}

fn has_faulty_firewall(plan: &Plan) -> bool {
    plan.has(&[Fault::PortClosed, Fault::ClusterPortClosed])
}

fn is_cut_off(plan: &Plan, node: &str) -> bool {
    plan.has(&[Fault::ClusterPortClosed]) && plan.is_faulty(node)
}

fn names_stranger(text: &str) -> bool {
    STRANGERS.iter().any(|words| text.contains(words))
}

fn names_only_intact_machines(cluster: &Cluster<Planned>, text: &str) -> bool {
    let named = named_machines(cluster, text);
    let names_faulty_pool = text.contains(POOL_NAME) && cluster.plan.is_on_backends();
    let names_faulty = names_faulty_pool || named.iter().any(|name| cluster.plan.is_faulty(name));
    !named.is_empty() && !names_faulty
}

fn names_intact_backend(cluster: &Cluster<Planned>, text: &str) -> bool {
    let plan = &cluster.plan;
    // A node without a route to the backends reports them as down, and one at their limits as full.
    if plan.has(&[Fault::BackendsUnreachable]) || plan.reached_limit == Some(Limit::Backends) {
        return false;
    }
    let is_intact_backend =
        |name: &&str| plan.setup.backends().contains(name) && !plan.is_faulty(name);
    let names_intact_pool = text.contains(POOL_NAME) && !plan.is_on_backends();
    names_intact_pool || named_machines(cluster, text).iter().any(is_intact_backend)
}

/// The nodes and backends whose name or address is in the text.
fn named_machines(cluster: &Cluster<Planned>, text: &str) -> Vec<&'static str> {
    let is_named = |machine: &Machine| {
        let words = [
            machine.name().to_owned(),
            machine.address().to_string(),
            machine.ipv6().to_string(),
        ];
        words.iter().any(|word| text.contains(word))
    };
    let mut names = [&cluster.plan.members(), cluster.plan.setup.backends()].concat();
    names.retain(|name| cluster.lab.machine(name).is_ok_and(is_named));
    names
}
