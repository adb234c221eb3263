//! What the proxy reports: backends that did not accept a connection, and clients that were not served.

use std::net::SocketAddr;

use super::Driver;
use chinthe_core::{AdminState, Backend, BackendId, Input, Service, Verdict};
use chinthe_privileged::guard::clock;
use chinthe_proxy::{ConnectFailure, ProxyReport};
use chinthe_report::telemetry::Event;

impl Driver {
    pub(super) fn handle_proxy_report(&mut self, report: ProxyReport) {
        match report {
            // That says nothing about the backend. The health checks notice if it lasts.
            ProxyReport::ConnectFailed { reason: ConnectFailure::NoRoute, .. } => {}
            ProxyReport::ConnectFailed { backend, reason: ConnectFailure::NoPort, .. } => {
                let Some((service, backend)) = self.core.backend(backend) else { return };
                if let Some(more) = self.throttle.admit(("no_port", ""), clock::now()) {
                    Event::BackendNoLocalPort { service: service.name(), backend: backend.name(), more }
                        .emit();
                }
            }
            ProxyReport::ConnectFailed { backend, address, reason } => {
                self.handle_connect_failure(backend, address, reason.as_str());
            }
            ProxyReport::ConnectOverdue { backend, address } => {
                self.handle_connect_failure(backend, address, "overdue");
            }
            ProxyReport::NoBackend { service } => {
                // Otherwise the health checks show the reason, for as long as it lasts.
                let passes = |backend: &Backend| {
                    backend.admin() == AdminState::Ready && backend.verdict() == Verdict::Up
                };
                if self.core.service(service).is_some_and(|service| service.backends().iter().any(passes))
                    && self.incidents.record_turned_away(service, clock::now())
                {
                    self.status.mark_changed();
                }
                let Some(service) = self.core.service(service).map(Service::name) else { return };
                if let Some(more) = self.throttle.admit(("no_backend", ""), clock::now()) {
                    Event::ServiceNoBackend { service, more }.emit();
                }
            }
            ProxyReport::Full { service: id, main_source } => {
                let Some(service) = self.core.service(id).map(Service::name) else { return };
                if self.throttle.admit(("full", ""), clock::now()).is_some() {
                    let source = main_source.map(|source| source.to_string());
                    Event::ServiceFull { service, source: source.as_deref() }.emit();
                }
                if self.incidents.record_main_source(id, main_source) {
                    self.status.mark_changed();
                }
            }
            ProxyReport::SourceLimit { service, source } => {
                let Some(service) = self.core.service(service).map(Service::name) else { return };
                if self.throttle.admit(("source_limit", ""), clock::now()).is_some() {
                    Event::ServiceSourceLimit { service, source: &source.to_string() }.emit();
                }
            }
        }
    }

    fn handle_connect_failure(&mut self, id: BackendId, address: SocketAddr, reason: &'static str) {
        let Some((service, backend)) = self.core.backend(id) else { return };
        // Ignore connections that began before the backend went into maintenance.
        if backend.admin() == AdminState::Maint {
            return;
        }
        if let Some(more) = self.throttle.admit(("connect", reason), clock::now()) {
            let (service, backend) = (service.name(), backend.name());
            Event::BackendPassedOver { service, backend, reason, more }.emit();
        }
        self.handle(Input::ConnectFailed { backend: id, address });
    }
}
