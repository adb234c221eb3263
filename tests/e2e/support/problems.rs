//! The problems that `chinthe status` reports.

use chinthe_lab::{Lab, LabError, Node};

use crate::support::cluster::WAIT_TIMEOUT;
use crate::support::harness::Outcome;
use crate::support::program::Program;

/// The problems in a status, each followed by the further reports of its cause.
pub(crate) fn reports(status: &serde_json::Value) -> Vec<serde_json::Value> {
    let mut reports = Vec::new();
    for problem in status["problems"].as_array().into_iter().flatten() {
        reports.push(problem.clone());
        reports.extend(problem["also"].as_array().cloned().unwrap_or_default());
    }
    reports
}

/// The problems that a node reports: for each its kind and its message.
pub(crate) fn problems(node: &Node) -> Result<Vec<(String, String)>, LabError> {
    let status = node.status()?;
    let problems = reports(&status);
    let text = |value: &serde_json::Value| value.as_str().unwrap_or_default().to_owned();
    Ok(problems
        .iter()
        .map(|problem| (text(&problem["kind"]), text(&problem["message"])))
        .collect())
}

/// Waits until a node reports a problem of this kind whose message contains all `parts`, and exits
/// with 3.
pub(crate) fn await_problem(lab: &Lab, node: &str, kind: &str, parts: &[&str]) -> Outcome {
    await_listed(lab, node, kind, parts)?;
    lab.node(node)?.command().arg("status").exit_with(&[3])?;
    Ok(())
}

/// Waits until a node lists a problem, which may be only a note.
pub(crate) fn await_listed(lab: &Lab, node: &str, kind: &str, parts: &[&str]) -> Outcome {
    let node = lab.node(node)?;
    let mut last = Vec::new();
    let found = lab.wait_for(
        &format!("{} to report {kind} with {parts:?}", node.name()),
        WAIT_TIMEOUT,
        || {
            last = problems(node).unwrap_or_default();
            last.iter().any(|(known, message)| {
                known == kind && parts.iter().all(|part| message.contains(part))
            })
        },
    );
    if found.is_err() {
        eprintln!("{}: {last:?}", node.name());
    }
    Ok(found?)
}

/// Waits until these nodes report no problem.
pub(crate) fn await_none(lab: &Lab, nodes: &[&str]) -> Outcome {
    for name in nodes {
        let node = lab.node(name)?;
        let mut last = Vec::new();
        let result = lab.wait_for(&format!("{name} to have no problem"), WAIT_TIMEOUT, || {
            node.command().arg("status").output().is_ok_and(|output| {
                last = output.stdout;
                output.status.code() == Some(0)
            })
        });
        if result.is_err() {
            eprintln!("{}", String::from_utf8_lossy(&last));
        }
        result?;
    }
    Ok(())
}
