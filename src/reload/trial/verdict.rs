//! Decides whether a new configuration file is accepted, and with which warnings, from the
//! forecasts of all nodes that would apply it.

use std::collections::{BTreeMap, BTreeSet};

use super::forecast::{Forecast, Outlook};
use chinthe_config::{ErrorReport, Failure, list};

/// Decides whether to accept a new configuration file. Returns its warnings, or the errors if it
/// would cause an outage or cut clients off without `force`. `forecasts` has each
/// node's name and its forecast for that same file.
pub fn judge_forecasts(
    forecasts: &[(&str, &Forecast)],
    force: bool,
) -> Result<Vec<Failure>, ErrorReport> {
    let subjects = forecasts
        .iter()
        .map(|(_, forecast)| forecast.outlooks.len())
        .max();
    let is_outage = |subject: &usize| {
        let outlooks: Vec<_> = forecasts
            .iter()
            .filter_map(|(_, forecast)| forecast.outlook(*subject))
            .collect();
        Outlook::is_outage(&outlooks)
    };
    let outages: BTreeSet<usize> = (0..subjects.unwrap_or(0)).filter(is_outage).collect();
    let has_clients_left = |service| {
        let mut all = forecasts.iter();
        all.any(|(_, forecast)| forecast.deny_leaves_clients.contains(&service))
    };
    let cutoffs = merge_findings(forecasts, |forecast| {
        let denials = forecast.denials.iter();
        let denials = denials.filter(|(service, _)| !has_clients_left(**service));
        (forecast
            .cutoff
            .iter()
            .chain(denials.map(|(_, failure)| failure)))
        .collect()
    });
    if force || outages.is_empty() && cutoffs.is_empty() {
        let others = merge_findings(forecasts, |forecast| {
            let findings = forecast.findings.iter();
            findings.map(|finding| &finding.failure).collect()
        });
        return Ok([cutoffs, others].concat());
    }
    let mut errors = merge_findings(forecasts, |forecast| {
        let of_outages = forecast.findings.iter().filter(|finding| {
            finding
                .subject
                .is_some_and(|subject| outages.contains(&subject))
        });
        of_outages.map(|finding| &finding.failure).collect()
    });
    errors.extend(cutoffs);
    if errors.is_empty() {
        // A VIP can be lost without a finding of its own, and a refusal needs a reason.
        errors.push(Failure::new(
            "a service or a VIP is not served with the new file",
            "`chinthe doctor` on each node shows why",
        ));
    }
    Err(ErrorReport::from_iter(errors)
        .with_hint("the file is refused to protect the clients; `--force` applies it anyway, as in `chinthe reload --force`"))
}

/// Collects the findings that `select` returns for each node's forecast, and prefixes each message
/// with the names of the nodes that have it. Equal findings of several nodes appear once.
fn merge_findings(
    forecasts: &[(&str, &Forecast)],
    select: impl Fn(&Forecast) -> Vec<&Failure>,
) -> Vec<Failure> {
    let mut merged: Vec<(&Failure, BTreeSet<&str>)> = Vec::new();
    let mut positions = BTreeMap::new();
    for (node, forecast) in forecasts {
        for failure in select(forecast) {
            let position = *positions.entry(failure).or_insert_with(|| {
                merged.push((failure, BTreeSet::new()));
                merged.len() - 1
            });
            merged[position].1.insert(*node);
        }
    }
    let with_names = merged.into_iter().map(|(failure, nodes)| {
        let names = list("", nodes.iter().map(|node| format!("`{node}`")), ", ");
        Failure {
            message: format!("on {names}: {failure}"),
            hint: failure.hint.clone(),
        }
    });
    with_names.collect()
}
