//! What the daemon of this node reports.

use crate::tools::doctor::{Case, Finding, Level, Topic};
use chinthe_core::Verdict;
use chinthe_report::status::{ProblemKind, ProblemText, SubjectKind};

pub(in crate::tools::doctor) fn check(case: &Case) -> Vec<Finding> {
    if case.daemon_hangs {
        return vec![Finding::error(
            "the daemon on this host doesn't answer",
            "see its log; `systemctl restart chinthe` ends a hang",
        )];
    }
    let Some(status) = &case.status else {
        return vec![Finding::ok("chinthe doesn't run on this host yet")];
    };
    let mut findings = vec![Finding::ok(format!(
        "chinthe runs here as node `{}`",
        status.node
    ))];
    // A failed check is among the problems.
    for vip in status.vips.iter().filter(|vip| {
        vip.path_checks
            .values()
            .all(|verdict| *verdict == Verdict::Up)
    }) {
        findings.extend(
            vip.path_text()
                .map(|results| Finding::ok(format!("the path check of `{}` {results}", vip.name))),
        );
    }
    let shares = status
        .vips
        .iter()
        .filter_map(|vip| Some((&vip.name, vip.shares_text()?)));
    findings.extend(shares.map(|(name, shares)| {
        Finding::ok(format!(
            "the nodes' shares of the clients of `{name}`: {shares}"
        ))
    }));
    for problem in &status.problems {
        // The daemon reads the rules only every few seconds, so it may not know of a repair yet.
        let is_about_own_rules = problem.nodes.iter().all(|node| *node == status.node)
            && matches!(
                problem.kind,
                ProblemKind::ForwardingBlocked | ProblemKind::ForwardingUncertain
            );
        if is_about_own_rules && case.ruleset().is_listed {
            continue;
        }
        let message = format!("the daemon reports: {}", problem.message);
        let mut finding = Finding::from(ProblemText {
            message,
            ..problem.clone()
        });
        // An error would send the operator to the wrong host.
        let is_about_firewall = problem.kind == ProblemKind::ForwardingBlocked
            || problem.kind == ProblemKind::PathFails && problem.subject.kind == SubjectKind::Node;
        if is_about_firewall && !problem.nodes.contains(&status.node) {
            finding.level = Level::Warning;
        }
        findings.push(finding.about(Topic::Status));
    }
    findings
}
