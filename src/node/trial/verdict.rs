//! The errors and warnings of a change, from the forecasts of all nodes that take part in it.

use std::collections::BTreeSet;

use crate::cluster::reload_messages::Forecast;
use chinthe_config::{ErrorReport, Failure};
use chinthe_core::Outlook;
use chinthe_report::status::list;

/// Which findings are only warnings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tolerance {
    /// Those that leave all clients served.
    Usual,
    /// Also the removal of an address or port in use. SIGHUP and `upgrade` have no `--force`.
    Removals,
    /// All findings.
    Forced,
}

impl Tolerance {
    /// The tolerance of a command that has the option `--force`.
    pub fn of_command(force: bool) -> Self {
        if force { Self::Forced } else { Self::Usual }
    }
}

/// Returns the warnings about a file, or the errors if it would cause an outage or cut clients off.
/// `forecasts` has the name of each node; all have tried the same configuration.
pub fn judge(
    forecasts: &[(&str, &Forecast)],
    tolerance: Tolerance,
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
    let cutoffs = merge(forecasts, |forecast| forecast.cutoff.iter().collect());
    let is_accepted = match tolerance {
        Tolerance::Usual => outages.is_empty() && cutoffs.is_empty(),
        Tolerance::Removals => outages.is_empty(),
        Tolerance::Forced => true,
    };
    if is_accepted {
        let others = merge(forecasts, |forecast| {
            let findings = forecast.findings.iter();
            findings.map(|finding| &finding.failure).collect()
        });
        return Ok([cutoffs, others].concat());
    }
    let mut errors = merge(forecasts, |forecast| {
        let of_outages = forecast.findings.iter().filter(|finding| {
            finding
                .subject
                .is_some_and(|subject| outages.contains(&subject))
        });
        of_outages.map(|finding| &finding.failure).collect()
    });
    errors.extend(cutoffs);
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

/// The selected findings. One that several nodes have appears once, with their names.
fn merge(
    forecasts: &[(&str, &Forecast)],
    select: impl Fn(&Forecast) -> Vec<&Failure>,
) -> Vec<Failure> {
    let mut merged: Vec<(&Failure, BTreeSet<&str>)> = Vec::new();
    for (node, forecast) in forecasts {
        for failure in select(forecast) {
            match merged.iter_mut().find(|(known, _)| *known == failure) {
                Some((_, nodes)) => nodes.extend([*node]),
                None => merged.push((failure, [*node].into())),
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
