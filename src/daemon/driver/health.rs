//! The control loop's side of the `health` thread, which runs health checks, `[[check]]` commands
//! and `notify` commands: the orders for that thread, and the conversion of its results into inputs
//! for the core.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::services::path_checks;
use crate::setup::Node;
use chinthe_config::{self as config, Config, OwnPorts, Transport};
use chinthe_core::notify::{NotifyRepetition, NotifySchedule};
use chinthe_core::path_checks::PlannedPathCheck;
use chinthe_core::{
    AdminState, BackendId, CheckFailure, CheckId, CommandFailure, Endpoint, HealthInput, Holders,
    Input, NodeObservation, PathInput, Service, Services, Time, Transition, VipId, VipInput,
    VipInstance, Vips,
};
use chinthe_health::{
    AgentReport, Commands, HealthCheckResult, HealthChecks, HealthReport, LookupResult,
    NotifyFailure, StateChange,
};
use chinthe_privileged::clock;
use chinthe_proxy::{ConnectFailure, ProxyReport};
use chinthe_report::reporter::Reporter;
use chinthe_report::status::Problem;
use chinthe_report::telemetry::Event;

/// How long a tracked file may be empty. A job that writes it with `>` empties it when it starts.
const LONGEST_JOB: Duration = Duration::from_secs(60);
/// An event has this many of the addresses of a name.
const LOGGED_ADDRESSES: usize = 64;

/// The control loop's handle for the `health` thread, which runs the health checks and the `notify`
/// commands.
pub(crate) struct HealthThread {
    pub(super) checks: HealthChecks,
    /// The backends with a new result since the last [`adapt_intervals`](Self::adapt_intervals).
    checked: BTreeSet<BackendId>,
    pub(super) notify: NotifySchedule,
    /// The VIPs whose `notify` command has failed for their latest change of state, each with the
    /// failure.
    notify_failures: BTreeMap<VipId, NotifyFailure>,
    /// The checks whose file has no number, each with whether it is empty, and since when.
    without_number: BTreeMap<CheckId, (bool, Time)>,
}

impl HealthThread {
    pub(crate) fn new(checks: HealthChecks, config: &Config) -> Self {
        checks.set_own_ports(OwnPorts::new(config));
        checks.replace(&config.services, &config.checks);
        Self {
            checks,
            checked: BTreeSet::new(),
            notify: NotifySchedule::default(),
            notify_failures: BTreeMap::new(),
            without_number: BTreeMap::new(),
        }
    }

    /// Restarts the health checks for a reloaded configuration. The core must have been reloaded before.
    pub(super) fn reload(&mut self, config: &Config, vips: &Vips, services: &Services) {
        self.notify_failures
            .retain(|id, _| vips.get(*id).is_some_and(VipInstance::has_notify));
        self.without_number
            .retain(|id, _| config.checks.iter().any(|check| check.id == *id));
        self.checks.set_own_ports(OwnPorts::new(config));
        self.checks.replace(&config.services, &config.checks);
        // `replace` has started the checks of all new and changed backends, so pause those of
        // backends in maintenance again.
        for backend in services.iter().flat_map(Service::backends) {
            if backend.admin_state() == AdminState::Maint {
                self.checks.pause(backend.id(), true);
            }
            if backend.is_registered() {
                self.update_addresses(backend.id(), services);
            }
        }
    }

    /// Passes the addresses of a backend with `register` to its health checks.
    pub(super) fn update_addresses(&self, id: BackendId, services: &Services) {
        if let Some((_, backend)) = services.backend(id) {
            let addresses = backend.endpoints().iter().filter_map(Endpoint::address);
            self.checks.set_registered(id, addresses.collect());
        }
    }

    /// Runs exactly these path checks from now on.
    pub(super) fn check_paths(
        &mut self,
        planned: BTreeMap<u64, PlannedPathCheck>,
        config: &Config,
    ) {
        let checks = planned.into_iter().filter_map(|(number, check)| {
            Some((
                number,
                path_checks::path_check_for_health_thread(check, config)?,
            ))
        });
        self.checks.check_paths(checks.collect());
    }

    /// Returns the input for the core that follows from a report of the `health` thread.
    pub(super) fn handle_report(
        &mut self,
        result: HealthReport,
        services: &Services,
        config: &Config,
        report: &mut Reporter,
    ) -> Option<Input> {
        match result {
            HealthReport::Backend(result) => {
                if !result.is_repeated {
                    self.checked.insert(result.backend);
                }
                health_result_to_input(&result, services, report)
            }
            HealthReport::Agent(agent) => agent_report_to_input(agent, services, report),
            HealthReport::Lookup(result) => dns_result_to_input(result, services),
            HealthReport::Command {
                check,
                outcome,
                began_at,
                is_extra,
            } => {
                self.without_number.remove(&check);
                check_result_to_input(check, &outcome, began_at, is_extra, config, report)
            }
            HealthReport::NoNumber { check, is_empty } => {
                if self.without_number.get(&check).map(|known| known.0) != Some(is_empty) {
                    self.without_number.insert(check, (is_empty, clock::now()));
                }
                // An empty file keeps the last result, even one from before an upgrade. Other text
                // counts as 0, as in keepalived.
                let last = services.check_result(check).number;
                let number = last.filter(|_| is_empty).unwrap_or(0);
                Some(Input::Health(HealthInput::FileChecked { check, number }))
            }
            HealthReport::Notified { change, failure } => {
                self.handle_notify_result(&change, failure)
            }
            HealthReport::Path { number, outcome } => {
                // A failed path check can move the VIP before the next regular snapshot, and the
                // failure would then be missing from the log.
                report.status.record_news();
                let outcome = path_checks::to_core_outcome(&outcome);
                Some(Input::Path(PathInput::Checked { number, outcome }))
            }
        }
    }

    /// The problems of tracked files without a number.
    pub(super) fn file_problems(
        &self,
        config: &Config,
        now: Time,
    ) -> impl Iterator<Item = Problem> {
        config.checks.iter().filter_map(move |check| {
            let &(is_empty, since) = self.without_number.get(&check.id)?;
            (!is_empty || now.since(since) >= LONGEST_JOB).then(|| Problem::NumberMissing {
                check: check.name.clone(),
                is_empty,
            })
        })
    }

    /// Returns the input for the core that follows from a client's connect to a backend.
    pub(super) fn handle_proxy_report(
        &self,
        report: ProxyReport,
        config: &Config,
    ) -> Option<Input> {
        self.forward_udp_refusal_to_health_check(report, config);
        connect_report_to_input(report)
    }

    /// If `report` says that a UDP backend has refused a client's datagram, passes that on to the
    /// backend's health check.
    fn forward_udp_refusal_to_health_check(&self, report: ProxyReport, config: &Config) {
        let udp = config
            .services
            .iter()
            .filter(|service| service.transport == Transport::Udp);
        if let ProxyReport::ConnectFailed {
            backend,
            address,
            reason: ConnectFailure::Refused | ConnectFailure::Unreachable,
        } = report
            && udp
                .flat_map(|service| &service.backends)
                .any(|known| known.id == backend)
        {
            self.checks.report_closed_port(backend, address);
        }
    }

    /// Starts the `notify` commands for a VIP's state transition. Does not wait for them.
    pub(super) fn start_notify_commands(&mut self, transition: &Transition, node: &Node) {
        self.notify_failures.remove(&transition.vip);
        if node
            .vip(transition.vip)
            .is_some_and(|vip| !vip.notify.is_empty())
        {
            self.notify.record_transition(transition);
            self.run_notify_commands(transition.clone(), Commands::ALL, node);
        }
    }

    /// Runs `notify` commands again when a repetition is due. After a failure only the failed
    /// commands run.
    pub(super) fn repeat_due_notify_commands(
        &mut self,
        own: NodeObservation,
        Holders { vips, members }: Holders<'_>,
        node: &Node,
    ) {
        for NotifyRepetition {
            transition,
            is_after_failure,
        } in self
            .notify
            .take_due_repetitions(own, vips, members, clock::now())
        {
            let failure = if is_after_failure {
                self.notify_failures.get(&transition.vip)
            } else {
                None
            };
            self.run_notify_commands(
                transition,
                failure.map_or(Commands::ALL, |failure| failure.commands),
                node,
            );
        }
    }

    /// A problem for each VIP whose `notify` command has failed.
    pub(super) fn problems(&self, vips: &Vips) -> Vec<Problem> {
        let problem = |(vip, failure): (&VipId, &NotifyFailure)| {
            Some(Problem::NotifyFailed {
                vip: vips.get(*vip)?.name().into(),
                reason: failure.reason.clone(),
            })
        };
        self.notify_failures.iter().filter_map(problem).collect()
    }

    /// Tells the health checks which addresses are down after their latest results, because the
    /// interval depends on that. Call this when the core has recorded the results.
    pub(super) fn adapt_intervals(&mut self, services: &Services) {
        for id in std::mem::take(&mut self.checked) {
            if let Some((_, backend)) = services.backend(id) {
                self.checks.set_down(id, backend.addresses_down());
            }
        }
    }

    fn run_notify_commands(&self, transition: Transition, commands: Commands, node: &Node) {
        if let Some(vip) = node.vip(transition.vip).cloned() {
            self.checks.notify(StateChange {
                vip,
                node: node.identity.name.clone(),
                transition,
                commands,
            });
        }
    }

    /// Records the result of the `notify` commands that ran for a VIP's change of state, and logs a
    /// failure. Returns the result as an input for the core, or `None` if a later run of the
    /// commands has made it obsolete.
    fn handle_notify_result(
        &mut self,
        change: &StateChange,
        failure: Option<NotifyFailure>,
    ) -> Option<Input> {
        let vip = &change.vip.name;
        let state = change.state();
        let transition = &change.transition;
        if let Some(NotifyFailure { reason, .. }) = &failure {
            Event::NotifyFailed { vip, state, reason }.emit();
        }
        let has_failed = failure.is_some();
        if !self
            .notify
            .record_result(transition, has_failed, clock::now())
        {
            return None;
        }
        let vip = transition.vip;
        self.notify_failures.remove(&vip);
        self.notify_failures
            .extend(failure.map(|failure| (vip, failure)));
        Some(Input::Vip(vip, VipInput::Notified { has_failed }))
    }
}

fn health_result_to_input(
    result: &HealthCheckResult,
    services: &Services,
    report: &mut Reporter,
) -> Option<Input> {
    let HealthCheckResult {
        backend: id,
        address,
        began_at,
        is_repeated,
        is_extra,
        ..
    } = *result;
    let (service, backend) = services.backend(id)?;
    // Ignore a stale result: the address of the backend has changed.
    if !backend.has_endpoint(address) {
        return None;
    }
    let service = service.name();
    let backend = backend.name();
    let outcome = result.outcome.as_ref().map_err(CheckFailure::kind);
    report.metrics.backend(id)?.count_check(outcome.copied());
    if let Err(reason) = &result.outcome {
        tracing::debug!(service, backend, %reason, "health check failed");
        // A shortage of resources on this node is no failure of the backend.
        if matches!(reason, CheckFailure::Resources) {
            report.incidents.record_resource_shortage(clock::now());
            return None;
        }
    }
    let failure = result.outcome.clone().err();
    let age = began_at.elapsed();
    Some(if is_repeated {
        Input::Health(HealthInput::HealthRepeated {
            backend: id,
            address,
            failure,
            at: clock::now() - age,
            duration: *result.outcome.as_ref().unwrap_or(&age),
        })
    } else {
        Input::Health(HealthInput::HealthChecked {
            backend: id,
            address,
            failure,
            age,
            is_extra,
        })
    })
}

fn agent_report_to_input(
    agent: AgentReport,
    services: &Services,
    report: &Reporter,
) -> Option<Input> {
    let AgentReport {
        backend: id,
        address,
        advice,
        reason,
    } = agent;
    let (_, backend) = services.backend(id)?;
    // Ignore a stale report: the address of the backend has changed.
    if !backend.has_endpoint(Some(address)) {
        return None;
    }
    let failure = reason.map(CheckFailure::Agent);
    if let Some(failure) = &failure {
        report.metrics.backend(id)?.count_check(Err(failure.kind()));
    }
    Some(Input::Health(HealthInput::AgentReported {
        backend: id,
        address,
        advice,
        failure,
    }))
}

fn dns_result_to_input(result: LookupResult, services: &Services) -> Option<Input> {
    let LookupResult {
        backend: id,
        name,
        addresses,
        failure,
        has_changed,
    } = result;
    let (service, backend) = services.backend(id)?;
    if has_changed {
        let service = service.name();
        let backend = backend.name();
        let name = &name;
        if let Some(reason) = &failure {
            Event::BackendLookupFailed {
                service,
                backend,
                name,
                reason,
            }
            .emit();
        } else {
            let more = addresses.len().saturating_sub(LOGGED_ADDRESSES);
            let first = addresses
                .iter()
                .take(LOGGED_ADDRESSES)
                .map(|found| found.address.to_string());
            let addresses: Vec<_> = first
                .chain((more > 0).then(|| format!("and {more} more")))
                .collect();
            Event::BackendResolved {
                service,
                backend,
                name,
                addresses: &addresses.join(" "),
            }
            .emit();
        }
    }
    Some(Input::Health(HealthInput::Resolved {
        backend: id,
        name,
        addresses,
        failure,
    }))
}

fn check_result_to_input(
    id: CheckId,
    outcome: &Result<(), CommandFailure>,
    began_at: std::time::Instant,
    is_extra: bool,
    config: &Config,
    report: &mut Reporter,
) -> Option<Input> {
    if *outcome == Err(CommandFailure::Resources) {
        report.incidents.record_resource_shortage(clock::now());
        return None;
    }
    let check = config.checks.iter().find(|check| check.id == id)?;
    Some(match (outcome, &check.kind) {
        (Ok(()), config::CheckKind::File(_)) => Input::Health(HealthInput::FileChecked {
            check: id,
            number: 0,
        }),
        (Err(CommandFailure::Number(number)), _) => Input::Health(HealthInput::FileChecked {
            check: id,
            number: *number,
        }),
        _ => Input::Health(HealthInput::CommandChecked {
            check: id,
            failure: outcome.clone().err(),
            age: began_at.elapsed(),
            is_extra,
        }),
    })
}

/// Converts the proxy's report about a connection attempt to a backend into an input for the core.
/// `None` for other reports, and for failures that this node has caused itself.
fn connect_report_to_input(report: ProxyReport) -> Option<Input> {
    match report {
        // A missing route or local port is a fault of this node, so the backend is not ejected. If
        // the fault lasts, the health checks fail too.
        ProxyReport::ConnectFailed {
            reason: ConnectFailure::NoRoute | ConnectFailure::NoPort,
            ..
        } => None,
        ProxyReport::ConnectFailed {
            backend, address, ..
        } => Some(Input::Health(HealthInput::ConnectFailed {
            backend,
            address,
        })),
        ProxyReport::ConnectOverdue { backend, address } => {
            Some(Input::Health(HealthInput::ConnectOverdue {
                backend,
                address,
            }))
        }
        ProxyReport::ConnectSucceeded { backend, address } => {
            Some(Input::Health(HealthInput::ConnectSucceeded {
                backend,
                address,
            }))
        }
        _ => None,
    }
}
