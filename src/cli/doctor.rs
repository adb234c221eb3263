//! `chinthe doctor`: compares this host and the cluster with the configuration.

use std::process::ExitCode;

use super::arguments::{DoctorArguments, HostArguments};
use crate::output::{FAILED, print_error, print_report};
use crate::tools::doctor::{self, Finding, Level};
use chinthe_config::{self as config, ErrorReport};

pub(super) fn run(arguments: &DoctorArguments) -> Result<ExitCode, ErrorReport> {
    let has_error = if arguments.json {
        let findings = examine(&arguments.host, Vec::new())?;
        print_report(&format!("{}\n", serde_json::json!(findings)))?;
        has_error(&findings)
    } else {
        report(&arguments.host, Vec::new())?
    };
    Ok(if has_error {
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
    let findings = examine(arguments, later_nodes)?;
    let report: String = findings
        .iter()
        .map(|finding| format!("{finding}\n"))
        .collect();
    print_report(&format!("{report}\n{}\n", summary(&findings)))?;
    Ok(has_error(&findings))
}

fn examine(
    arguments: &HostArguments,
    later_nodes: Vec<String>,
) -> Result<Vec<Finding>, ErrorReport> {
    let (config, lints) = config::load(&arguments.config)?;
    print_error(&config::warnings(
        &arguments.config.display().to_string(),
        &lints,
    ));
    let node = arguments.node.as_deref();
    Ok(doctor::examine(
        &arguments.config,
        config,
        node,
        later_nodes,
    )?)
}

fn has_error(findings: &[Finding]) -> bool {
    findings.iter().any(|finding| finding.level == Level::Error)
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
