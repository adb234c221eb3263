//! The events, counters and incidents that follow from the backends and checks.

use jiff::Timestamp;

use super::Reporter;
use crate::telemetry::Event;
use chinthe_config::{Confidential, Config};
use chinthe_core::{
    AdminState, Backend, BackendId, CheckId, Service, Services, Verdict, VerdictChange,
};
use chinthe_privileged::clock;
use chinthe_proxy::{ConnectFailure, ProxyReport};

impl Reporter {
    /// Logs and counts that the verdict on a backend has changed.
    pub fn report_backend_health_change(
        &mut self,
        id: BackendId,
        change: VerdictChange,
        services: &Services,
    ) {
        let Some((service, backend)) = services.backend(id) else {
            return;
        };
        if (change.from, change.to) == (Verdict::Down, Verdict::Up) {
            self.incidents.record_backend_up(service.id(), clock::now());
        }
        self.incidents
            .record_verdict(id, change.to, Timestamp::now());
        let failure = backend.failure();
        let service = service.name();
        let backend = backend.name();
        self.metrics
            .backend(id)
            .into_iter()
            .for_each(|counters| counters.count_transition(change.to));
        let from = change.from.as_str();
        match change.to {
            Verdict::Up => Event::BackendUp {
                service,
                backend,
                from,
            }
            .emit(),
            Verdict::Down => {
                let reason = failure.map(Confidential::from);
                Event::BackendDown {
                    service,
                    backend,
                    from,
                    reason: reason.as_ref(),
                }
                .emit();
            }
            Verdict::Unknown => Event::BackendUnknown {
                service,
                backend,
                from,
            }
            .emit(),
        }
    }

    /// Reports backends that did not accept a connection, and clients that were not served.
    pub fn handle_proxy_report(&mut self, report: ProxyReport, services: &Services) {
        match report {
            // A missing route is a fault of this node, not of the backend. If it lasts, the health
            // checks report it.
            ProxyReport::ConnectFailed {
                reason: ConnectFailure::NoRoute,
                ..
            } => {}
            ProxyReport::ConnectFailed {
                backend,
                reason: ConnectFailure::NoPort,
                ..
            } => {
                let Some((service, backend)) = services.backend(backend) else {
                    return;
                };
                if let Some(suppressed) = self.throttle.admit_log_line("no_port", "", clock::now())
                {
                    Event::BackendNoLocalPort {
                        service: service.name(),
                        backend: backend.name(),
                        suppressed,
                    }
                    .emit();
                }
            }
            ProxyReport::ConnectFailed {
                backend, reason, ..
            } => {
                self.report_connect_failure(backend, reason.as_str(), services);
            }
            // A late connect is no failure. The proxy's counters show how often it happens.
            ProxyReport::ConnectOverdue { .. } | ProxyReport::ConnectSucceeded { .. } => {}
            ProxyReport::NoBackend { service } => {
                // Record the incident only if a backend passes its health checks, or has never had an
                // address. Otherwise the failing checks are already reported as the problem.
                let passes = |backend: &Backend| {
                    backend.admin_state() == AdminState::Ready
                        && backend.verdict() == Verdict::Up
                        && !backend.fails_last_check_and_client_connects()
                        || backend.awaits_first_address()
                };
                if services
                    .get(service)
                    .is_some_and(|service| service.backends().iter().any(passes))
                {
                    self.incidents.record_unserved_client(service, clock::now());
                }
                let Some(service) = services.get(service).map(Service::name) else {
                    return;
                };
                if let Some(suppressed) =
                    self.throttle.admit_log_line("no_backend", "", clock::now())
                {
                    Event::ServiceNoBackend {
                        service,
                        suppressed,
                    }
                    .emit();
                }
            }
            ProxyReport::BackendsFull { service: id } => {
                let Some(service) = services.get(id).map(Service::name) else {
                    return;
                };
                let now = clock::now();
                self.incidents.record_client_without_place(id, now);
                if let Some(suppressed) = self.throttle.admit_log_line("backends_full", "", now) {
                    Event::ServiceBackendsFull {
                        service,
                        suppressed,
                    }
                    .emit();
                }
            }
            ProxyReport::Full {
                service: id,
                main_source,
            } => {
                let Some(service) = services.get(id).map(Service::name) else {
                    return;
                };
                if self
                    .throttle
                    .admit_log_line("full", "", clock::now())
                    .is_some()
                {
                    let source = main_source.map(|source| source.to_string());
                    Event::ServiceFull {
                        service,
                        source: source.as_deref(),
                    }
                    .emit();
                }
                self.incidents.record_top_client_at_limit(id, main_source);
            }
            ProxyReport::SourceLimit { service, source } => {
                let Some(service) = services.get(service).map(Service::name) else {
                    return;
                };
                if self
                    .throttle
                    .admit_log_line("source_limit", "", clock::now())
                    .is_some()
                {
                    Event::ServiceSourceLimit {
                        service,
                        source: &source.to_string(),
                    }
                    .emit();
                }
            }
        }
    }

    fn report_connect_failure(&mut self, id: BackendId, reason: &'static str, services: &Services) {
        let Some((service, backend)) = services.backend(id) else {
            return;
        };
        tracing::debug!(
            service = service.name(),
            backend = backend.name(),
            reason,
            "a connection to the backend has failed; the client is retried if it has attempts left"
        );
        // Ignore connections that began before the backend went into maintenance.
        if backend.admin_state() == AdminState::Maint {
            return;
        }
        if let Some(suppressed) = self
            .throttle
            .admit_log_line("connect", reason, clock::now())
        {
            let service = service.name();
            let backend = backend.name();
            Event::BackendConnectFailed {
                service,
                backend,
                reason,
                suppressed,
            }
            .emit();
        }
    }
}

/// Logs that a `[[check]]` is no longer in the state `from`.
pub fn log_check_change(id: CheckId, from: Verdict, services: &Services, config: &Config) {
    let Some(check) = config.checks.iter().find(|check| check.id == id) else {
        return;
    };
    let (check, from) = (&check.name, from.as_str());
    match services.check_failure(id) {
        None => Event::CheckUp { check, from }.emit(),
        Some(failure) => Event::CheckDown {
            check,
            from,
            reason: &failure.into(),
        }
        .emit(),
    }
}
