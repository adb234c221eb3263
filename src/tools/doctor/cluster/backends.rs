//! The results of the trial's run of all checks: the health checks of the backends, and `[[check]]`.

use std::net::SocketAddr;
use std::time::Duration;

use super::names::resolve;
use crate::tools::doctor::{Case, Finding, Level, Topic, as_daemon};
use chinthe_config::{
    self as config, AddressSource, Backend, Check, Endpoint, HealthCheckKind, Service,
};
use chinthe_core::{CheckFailure, CommandFailure, TrialResults};
use chinthe_daemon::reload::{measure_host, run_checks};
use chinthe_health::{self as health};
use chinthe_reload::{Measurements, Trial, judge_forecasts};
use chinthe_report::status::{HIDDEN_PROCESS_HINT, TLS_REFUSED_HINT};

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);
const NO_RESULT_HINT: &str = "`chinthe status` shows the result of a running node";

pub(in crate::tools::doctor) fn check(case: &Case) -> Vec<Finding> {
    let mut config = case.config.clone();
    if let Err(failure) = health::read_tls_files(&mut config, config::files::open) {
        return vec![failure.into()];
    }
    let trial = Trial {
        config: &config,
        running: None,
    };
    let results = match as_daemon(&case.file, &config, || {
        run_checks(trial, case.baseline.as_ref())
    }) {
        Ok(results) => results,
        Err(failure) => return vec![Finding::skipped(failure, "correct the other errors first")],
    };
    let mut findings: Vec<_> = config
        .services
        .iter()
        .flat_map(|service| judge(service, &results))
        .collect();
    findings.extend(
        config
            .checks
            .iter()
            .map(|check| judge_check(case, check, &results)),
    );
    if let Some(baseline) = &case.baseline
        && !baseline.is_running_config(&config)
        && findings.iter().all(|finding| finding.level != Level::Error)
    {
        let measured = Measurements {
            checks: results,
            ..measure_host(trial, baseline)
        };
        let forecast = trial.forecast(baseline, &measured);
        if let Err(refused) = judge_forecasts(&[(&baseline.node, &forecast)], false) {
            let hint = "`chinthe reload` would refuse this file; `chinthe apply --dry-run FILE` tries it on all nodes";
            findings.push(Finding::error(refused.first_message(), hint));
        }
    }
    findings
}

/// The address of a backend, or those that its name has now.
pub(in crate::tools::doctor) fn addresses(backend: &Backend) -> Result<Vec<SocketAddr>, String> {
    let look_up = |host: &str, port| backend.family.select(host, resolve(host, port)?);
    let AddressSource::Host(host) = &backend.address else {
        return Ok(backend.address.written().to_vec());
    };
    Ok(match host {
        Endpoint::Address(address) => vec![*address],
        Endpoint::Name(name, port) => look_up(name, *port)?,
        Endpoint::Service(name) => {
            let hosts = health::look_up_blocking(name, LOOKUP_TIMEOUT)?;
            let addresses = hosts
                .iter()
                .filter_map(|(host, port)| look_up(host, *port).ok());
            addresses.flatten().collect()
        }
    })
}

fn judge_check(case: &Case, check: &Check, results: &TrialResults) -> Finding {
    let name = &check.name;
    let failure = match results.checks.get(&check.id).and_then(Option::as_ref) {
        None => return Finding::note(format!("check `{name}` has no result yet"), NO_RESULT_HINT),
        Some(Ok(())) => return Finding::ok(format!("check `{name}` passes")),
        Some(Err(failure)) => failure,
    };
    let message = format!("check `{name}` fails: {failure}");
    let number = match failure {
        CommandFailure::Number(number) => Some(*number),
        _ => None,
    };
    if let CommandFailure::Hidden(_) = failure {
        Finding::warning(message, HIDDEN_PROCESS_HINT)
    } else if check.passes_on_one || case.config.is_harmless_failure(check.id, number) {
        Finding::note(message, "that can be intended for this kind of check")
    } else {
        Finding::warning(
            message,
            "look at the check; a command runs as the daemon's user, without privileges",
        )
    }
}

/// One line for a service whose backends all pass, else one for each that doesn't.
fn judge(service: &Service, results: &TrialResults) -> Vec<Finding> {
    let name = &service.name;
    let count = service.backends.len();
    if count == 0 {
        return vec![Finding::warning(
            format!("service `{name}` has no backends"),
            "add a `[[service.backend]]`",
        )];
    }
    if service
        .backends
        .iter()
        .all(|backend| backend.check.kind == HealthCheckKind::None)
    {
        return vec![Finding::ok(format!(
            "service `{name}`: its backends have no health check"
        ))];
    }
    let result_of = |backend: &Backend| results.backends.get(&backend.id)?.as_ref();
    if service
        .backends
        .iter()
        .all(|backend| result_of(backend) == Some(&Ok(())))
    {
        return vec![Finding::ok(format!(
            "service `{name}`: all {count} backends pass their health check"
        ))];
    }
    let all_fail = service
        .backends
        .iter()
        .all(|backend| result_of(backend).is_some_and(Result::is_err));
    let findings = service.backends.iter().filter_map(|backend| {
        let subject = format!("backend `{name}/{}` ({})", backend.name, backend.address);
        let Some(result) = result_of(backend) else {
            return Some(Finding::note(
                format!("{subject} has no result of its health check yet"),
                NO_RESULT_HINT,
            ));
        };
        let failure: &CheckFailure = result.as_ref().err()?;
        let message = format!("{subject} fails its health check: {failure}");
        // With `passes_on = "one"`, the backend that serves may be on another node.
        let may_be_served = !all_fail || backend.check.passes_on_one;
        let hint = if *failure == CheckFailure::TlsRefused {
            TLS_REFUSED_HINT
        } else if *failure == CheckFailure::Loop {
            "use the address of the real server"
        } else if failure.is_unexpected_reply() || matches!(failure, CheckFailure::Tls(_)) {
            "compare `check` with what the backend serves"
        } else {
            "start its program, open its port for this node, or look at this node's routes"
        };
        Some(
            if may_be_served && backend.check.shows_other_role(failure) {
                Finding::ok(format!("{subject} has another role: {failure}"))
            } else if all_fail {
                Finding::error(message, hint)
            } else {
                Finding::warning(message, hint)
            },
        )
    });
    findings
        .map(|finding| finding.about(Topic::Backend))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backend_that_fails_its_check_is_an_error_if_no_other_one_passes() {
        let text = include_str!("../../../../config/two-nodes.toml");
        let (config, _) = chinthe_config::parse(text, "two-nodes.toml").expect("it is valid");
        let levels = |outcomes: &[bool]| -> Vec<Level> {
            let mut service = config.services[0].clone();
            service.backends.truncate(outcomes.len());
            let mut results = TrialResults::default();
            for (backend, passes) in service.backends.iter().zip(outcomes) {
                results.backends.insert(
                    backend.id,
                    Some(passes.then_some(()).ok_or(CheckFailure::Refused)),
                );
            }
            judge(&service, &results)
                .into_iter()
                .map(|finding| finding.level)
                .collect()
        };
        assert_eq!(levels(&[true, true]), [Level::Ok]);
        assert_eq!(levels(&[true, false]), [Level::Warning]);
        assert_eq!(levels(&[false, false]), [Level::Error, Level::Error]);
        assert_eq!(levels(&[]), [Level::Warning]);
    }
}
