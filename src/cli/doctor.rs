//! `chinthe doctor`: compares this host and the cluster with the configuration.

use std::process::ExitCode;

use super::arguments::HostArguments;
use super::output::{FAILED, print_error, print_report};
use crate::doctor::{self, Finding, Level};
use chinthe_config::{self as config, ErrorReport};

pub(super) fn run(arguments: &HostArguments) -> Result<ExitCode, ErrorReport> {
    Ok(if report(arguments, Vec::new())? {
        ExitCode::from(FAILED)
    } else {
        ExitCode::SUCCESS
    })
}

/// Prints the findings, and returns whether one is an error. The `later_nodes` needn't run yet.
pub(super) fn report(
    arguments: &HostArguments,
    later_nodes: Vec<String>,
) -> Result<bool, ErrorReport> {
    let (config, lints) = config::load(&arguments.config)?;
    print_error(&config::warnings(
        &arguments.config.display().to_string(),
        &lints,
    ));
    let findings = doctor::examine(
        &arguments.config,
        config,
        arguments.node.as_deref(),
        later_nodes,
    )?;
    let report: String = findings
        .iter()
        .map(|finding| format!("{finding}\n"))
        .collect();
    print_report(&format!("{report}\n{}\n", summary(&findings)))?;
    Ok(findings.iter().any(|finding| finding.level == Level::Error))
}

fn summary(findings: &[Finding]) -> String {
    let count = |level| {
        findings
            .iter()
            .filter(|finding| finding.level == level)
            .count()
    };
    let plural =
        |count: usize, word: &str| format!("{count} {word}{}", if count == 1 { "" } else { "s" });
    let errors = plural(count(Level::Error), "error");
    let warnings = plural(count(Level::Warning), "warning");
    match count(Level::Skipped) {
        0 => format!("{errors}, {warnings}"),
        skipped => format!("{errors}, {warnings}, {} skipped", plural(skipped, "check")),
    }
}
