//! The errors and warnings of a change, from the forecasts of all nodes that take part in it.

use std::collections::BTreeSet;

use crate::cluster::reload_messages::Forecast;
use chinthe_config::{ErrorReport, Failure};
use chinthe_core::Outlook;
use chinthe_report::status::list;

/// Returns the warnings about a file, or the errors if it would cause an outage. With `force` these
/// are warnings, too. `forecasts` has the name of each node; all have tried the same configuration.
pub fn judge(forecasts: &[(&str, &Forecast)], force: bool) -> Result<Vec<Failure>, ErrorReport> {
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
    if force || outages.is_empty() {
        return Ok(merge(forecasts, |_| true));
    }
    let mut errors = merge(forecasts, |subject| {
        subject.is_some_and(|subject| outages.contains(&subject))
    });
    if errors.is_empty() {
        // The finding has not fitted into the answer of its node.
        errors.push(Failure::new(
            "a service or a VIP is not served with the new file",
            "`chinthe doctor` on each node shows why",
        ));
    }
    Err(ErrorReport::from_iter(errors)
        .with_hint("the file is refused because clients would fail; `--force` applies it anyway"))
}

/// The findings about the selected subjects. One that several nodes have appears once, with their names.
fn merge(
    forecasts: &[(&str, &Forecast)],
    is_selected: impl Fn(Option<usize>) -> bool,
) -> Vec<Failure> {
    let mut merged: Vec<(&Failure, BTreeSet<&str>)> = Vec::new();
    for (node, forecast) in forecasts {
        for finding in forecast
            .findings
            .iter()
            .filter(|finding| is_selected(finding.subject))
        {
            match merged
                .iter_mut()
                .find(|(known, _)| **known == finding.failure)
            {
                Some((_, nodes)) => nodes.extend([*node]),
                None => merged.push((&finding.failure, [*node].into())),
            }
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
