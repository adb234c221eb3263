//! The programs on this host that don't notice a VIP.

use crate::tools::doctor::{Case, Finding};
use chinthe_report::status::{ProblemKind, describe_program_missing_addresses};

pub(in crate::tools::doctor) fn check(case: &Case) -> Vec<Finding> {
    if case.config.vips.is_empty() || case.is_witness {
        return Vec::new();
    }
    let node = &case.identity.name;
    let mut reported = case.status.iter().flat_map(|status| &status.problems);
    if reported.any(|problem| {
        problem.kind == ProblemKind::ProgramMissesAddresses && problem.nodes.contains(node)
    }) {
        return Vec::new();
    }
    let programs = chinthe_health::find_programs_awaiting_quiet_addresses();
    let findings = programs.iter().map(|program| {
        let (message, hint) = describe_program_missing_addresses(node, program);
        Finding::note(message, hint)
    });
    findings.collect()
}
