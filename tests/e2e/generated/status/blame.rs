//! Property 4: no report blames a node, a firewall or a backend that is intact.
//!
//! A report may name an intact node as the observer of a faulty machine. And a node that receives no
//! messages can't tell which side has the fault, so it may name the others.

use chinthe_lab::Machine;
use chinthe_report::status::{PathError, PathFault, Problem, ProblemText, SubjectKind, Unusable};

use super::cluster::Planned;
use super::files::POOL_NAME;
use super::observation::{Finding, Observation, Topic};
use super::plan::{FIRST_HOLDER, Fault, Limit, Plan, Setup};
use super::violation::{Violation, Violations};
use crate::support::alerting::Alert;
use crate::support::cluster::Cluster;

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

fn judge_problem(cluster: &Cluster<Planned>, problem: &ProblemText) -> Option<Violation> {
    let plan = &cluster.plan;
    let details = problem.details.as_ref();
    let details = details.expect("test and daemon have the same version");
    if blames_own_firewall(details) {
        let mut owners = problem.nodes.iter();
        let is_right = has_faulty_firewall(plan) && owners.all(|name| plan.is_faulty(name));
        return (!is_right).then_some(Violation::StatusBlamesFirewall);
    }
    let fields = format!("{} {}", problem.subject, blaming_fields(plan, details));
    // Other problems list nodes without blame, such as the candidates for a VIP.
    let is_about_node = matches!(
        problem.subject.kind,
        SubjectKind::Node | SubjectKind::Member
    ) || is_about_path_to_node(details);
    // A node that reports another one is only the observer. In a path it is one of the two ends.
    let suspects = if problem.subject.kind == SubjectKind::Member {
        fields.clone()
    } else {
        format!("{fields} {:?}", problem.nodes)
    };
    let blames_node =
        is_about_node && names_only_intact_machines(cluster, &suspects) || blames_stranger(details);
    let is_from_cut_off_node = problem.nodes.iter().any(|node| is_cut_off(plan, node));
    let is_wrong = blames_node && !is_from_cut_off_node || names_intact_backend(cluster, &fields);
    is_wrong.then_some(Violation::StatusBlamesMachine)
}

/// The values of a problem's fields, in which the test looks for the names and addresses of machines.
fn blaming_fields(plan: &Plan, problem: &Problem) -> String {
    let Problem::ServiceWithoutBackend { backends, .. } = problem else {
        return format!("{problem:?}");
    };
    // The list of a service's backends says why each one serves no client. That of a backup is no blame.
    let mut blamed = backends.shown().to_vec();
    blamed.retain(|(_, why)| !(plan.has_backups && *why == Unusable::NotTried));
    format!("{blamed:?}")
}

/// Whether the problem is about the firewall of the nodes that report it.
fn blames_own_firewall(problem: &Problem) -> bool {
    matches!(
        problem,
        Problem::PathFails {
            fault: PathFault::Firewall { .. }
        } | Problem::ForwardingBlocked { .. }
            | Problem::ForwardingUncertain { .. }
            | Problem::DrainingBlocked {}
    )
}

fn is_about_path_to_node(problem: &Problem) -> bool {
    match problem {
        Problem::PathFails {
            fault: PathFault::Check { error, .. },
        } => !matches!(error, PathError::NoBackend | PathError::Lossy),
        Problem::PathFails { .. }
        | Problem::PathAvoided { .. }
        | Problem::PathCheckBlocked { .. } => true,
        _ => false,
    }
}

/// The lab has no other machine or program, so such a problem means one of the cluster's own nodes.
fn blames_stranger(problem: &Problem) -> bool {
    matches!(
        problem,
        Problem::VipUsedElsewhere { .. }
            | Problem::VipAddressAdded { .. }
            | Problem::ForwardingOverridden { .. }
            | Problem::VipWithoutHolder {
                is_address_answered: true,
                ..
            }
    )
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
    if is_cut_off(plan, finding.node) {
        return None;
    }
    let lacks_routes = plan.has(&[Fault::BackendsUnreachable]) && plan.is_faulty(finding.node);
    let is_wrong = match finding.topic {
        // `judge_problem` sees these in the status.
        Topic::Status => false,
        Topic::Firewall => {
            let mut owners = named_machines(cluster, message);
            owners.push(finding.node);
            let is_right =
                has_faulty_firewall(plan) && owners.iter().any(|name| plan.is_faulty(name));
            return (!is_right).then_some(Violation::DoctorBlamesFirewall);
        }
        Topic::Stranger => true,
        Topic::Backend if lacks_routes => false,
        Topic::Backend | Topic::Other => {
            // The path of a node's file contains the node's name.
            let about_others = message.replace(finding.node, "");
            names_only_intact_machines(cluster, &about_others)
                || names_intact_backend(cluster, message)
        }
    };
    is_wrong.then_some(Violation::DoctorBlamesMachine)
}

fn has_faulty_firewall(plan: &Plan) -> bool {
    plan.has(&[Fault::PortClosed, Fault::ClusterPortClosed])
}

fn is_cut_off(plan: &Plan, node: &str) -> bool {
    plan.has(&[Fault::ClusterPortClosed]) && plan.is_faulty(node)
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
