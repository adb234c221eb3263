//! The control loop's side of the `health` thread, which runs health checks, `[[check]]` commands
//! and `notify` commands: the orders for that thread, and the conversion of its results into inputs
//! for the core.

use std::collections::BTreeMap;

use crate::observe::Reporter;
use crate::setup::Node;
use chinthe_config::{self as config, Config, Transport};
use chinthe_core::notify::{NotifyRepetition, NotifySchedule};
use chinthe_core::{
    AdminState, BackendId, CheckFailure, CheckId, CommandFailure, Core, Input, Service, Transition,
    Verdict, VipId, VipInstance,
};
use chinthe_health::{
    AgentReport, Commands, HealthCheckResult, HealthChecks, LookupResult, NotifyFailure,
    StateChange,
};
use chinthe_privileged::clock;
use chinthe_proxy::{ConnectFailure, ProxyReport};
use chinthe_report::status::Problem;
use chinthe_report::telemetry::Event;

/// The control loop's handle for the `health` thread, which runs the health checks and the `notify`
/// commands.
pub(crate) struct HealthThread {
    pub(super) checks: HealthChecks,
    pub(super) notify: NotifySchedule,
    /// The VIPs whose `notify` command has failed for their latest change of state, each with the
    /// failure.
    notify_failures: BTreeMap<VipId, NotifyFailure>,
}

impl HealthThread {
    pub(crate) fn new(checks: HealthChecks, config: &Config) -> Self {
        checks.replace(&config.services, &config.checks);
        Self {
            checks,
            notify: NotifySchedule::default(),
            notify_failures: BTreeMap::new(),
        }
    }

    /// Restarts the health checks for a reloaded configuration. `core` must have been reloaded with
    /// that configuration before.
    pub(super) fn reload(&mut self, config: &Config, core: &Core) {
        self.notify_failures
            .retain(|id, _| core.vip(*id).is_some_and(VipInstance::has_notify));
        self.checks.replace(&config.services, &config.checks);
        // `replace` has started the checks of all new and changed backends, so pause those of
        // backends in maintenance again.
        for backend in core.services().iter().flat_map(Service::backends) {
            if backend.admin_state() == AdminState::Maint {
                self.checks.pause(backend.id(), true);
            }
        }
    }

    /// If `report` says that a UDP backend has refused a client's datagram, passes that on to the
    /// backend's health check.
    pub(super) fn forward_udp_refusal_to_health_check(&self, report: ProxyReport, config: &Config) {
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
    pub(super) fn repeat_due_notify_commands(&mut self, core: &Core, node: &Node) {
        for NotifyRepetition {
            transition,
            is_after_failure,
        } in self.notify.take_due_repetitions(core, clock::now())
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
    pub(super) fn problems(&self, core: &Core) -> Vec<Problem> {
        let problem = |(vip, failure): (&VipId, &NotifyFailure)| {
            Some(Problem::NotifyFailed {
                vip: core.vip(*vip)?.name().into(),
                reason: failure.reason.clone(),
            })
        };
        self.notify_failures.iter().filter_map(problem).collect()
    }

    /// Passes to the health checker which addresses of the backend `id` are considered down,
    /// because the check interval depends on that.
    pub(super) fn send_down_backend_addresses(&self, id: BackendId, core: &Core) {
        if let Some((_, backend)) = core.backend(id) {
            self.checks.set_down(id, backend.addresses_down());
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
    pub(super) fn handle_notify_result(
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
        Some(Input::Notified { vip, has_failed })
    }
}

pub(super) fn health_result_to_input(
    result: &HealthCheckResult,
    core: &Core,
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
    let (service, backend) = core.backend(id)?;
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
        Input::HealthRepeated {
            backend: id,
            address,
            failure,
            at: clock::now() - age,
            duration: *result.outcome.as_ref().unwrap_or(&age),
        }
    } else {
        Input::HealthChecked {
            backend: id,
            address,
            failure,
            age,
            is_extra,
        }
    })
}

pub(super) fn agent_report_to_input(
    agent: AgentReport,
    core: &Core,
    report: &Reporter,
) -> Option<Input> {
    let AgentReport {
        backend: id,
        address,
        advice,
        reason,
    } = agent;
    let (_, backend) = core.backend(id)?;
    // Ignore a stale report: the address of the backend has changed.
    if !backend.has_endpoint(Some(address)) {
        return None;
    }
    let failure = reason.map(CheckFailure::Agent);
    if let Some(failure) = &failure {
        report.metrics.backend(id)?.count_check(Err(failure.kind()));
    }
    Some(Input::Advised {
        backend: id,
        address,
        advice,
        failure,
    })
}

pub(super) fn dns_result_to_input(result: LookupResult, core: &Core) -> Option<Input> {
    let LookupResult {
        backend: id,
        name,
        addresses,
        failure,
        has_changed,
    } = result;
    let (service, backend) = core.backend(id)?;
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
            let addresses: Vec<String> = addresses
                .iter()
                .map(|found| found.address.to_string())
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
    Some(Input::Resolved {
        backend: id,
        name,
        addresses,
        failure,
    })
}

pub(super) fn check_result_to_input(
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
        (Ok(()), config::CheckKind::File(_)) => Input::FileChecked {
            check: id,
            number: 0,
        },
        (Err(CommandFailure::Number(number)), _) => Input::FileChecked {
            check: id,
            number: *number,
        },
        _ => Input::CommandChecked {
            check: id,
            failure: outcome.clone().err(),
            age: began_at.elapsed(),
            is_extra,
        },
    })
}

/// Logs that the `[[check]]` with this `id` has changed from the state `from` to up or down,
/// according to `outcome`.
pub(super) fn log_check_verdict_change(
    id: CheckId,
    from: Verdict,
    outcome: Result<(), CommandFailure>,
    config: &Config,
) {
    let Some(check) = config.checks.iter().find(|check| check.id == id) else {
        return;
    };
    let check = &check.name;
    let from = from.as_str();
    match outcome {
        Ok(()) => Event::CheckUp { check, from }.emit(),
        Err(failure) => Event::CheckDown {
            check,
            from,
            reason: &failure.to_string(),
        }
        .emit(),
    }
}

/// Converts the proxy's report about a connection attempt to a backend into an input for the core.
/// `None` for other reports, and for failures that this node has caused itself.
pub(super) fn connect_report_to_input(report: ProxyReport) -> Option<Input> {
    match report {
        // A missing route or local port is a fault of this node, so the backend is not ejected. If
        // the fault lasts, the health checks fail too.
        ProxyReport::ConnectFailed {
            reason: ConnectFailure::NoRoute | ConnectFailure::NoPort,
            ..
        } => None,
        ProxyReport::ConnectFailed {
            backend, address, ..
        } => Some(Input::ConnectFailed { backend, address }),
        ProxyReport::ConnectOverdue { backend, address } => {
            Some(Input::ConnectOverdue { backend, address })
        }
        ProxyReport::ConnectSucceeded { backend, address } => {
            Some(Input::ConnectSucceeded { backend, address })
        }
        _ => None,
    }
}
