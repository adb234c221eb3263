//! The search for the problems of backends.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use super::context::Search;
use crate::status::problem_details::{BackendName, Unusable, role_mismatch_check_failure};
use crate::status::problems::Problem;
use chinthe_config as config;
use chinthe_core::{AdminState, BackendObservation, EndpointId, ServiceObservation, Verdict};

/// One backend: its options and its state, and those of its service.
#[derive(Clone, Copy)]
pub(super) struct Examined<'a> {
    service: (&'a config::Service, &'a ServiceObservation),
    pub(super) configured: &'a config::Backend,
    pub(super) observed: &'a BackendObservation,
}

impl<'a> Examined<'a> {
    pub(super) fn all(
        service: &'a config::Service,
        state: &'a ServiceObservation,
    ) -> impl Iterator<Item = Self> + Clone {
        let backends = service.backends.iter().zip(&*state.backends);
        backends.map(move |(configured, observed)| Self {
            service: (service, state),
            configured,
            observed,
        })
    }

    pub(super) fn name(self) -> BackendName {
        BackendName::new(self.service.0, self.configured)
    }

    fn is_ready(self) -> bool {
        self.observed.admin == AdminState::Ready
    }

    fn is_reached_elsewhere(self) -> bool {
        self.observed.views.count(Verdict::Up) > 0
    }

    /// Whether the backend is down here on purpose: its check is meant to pass on only one node
    /// (`passes_on`), and passes on another one.
    pub(super) fn belongs_elsewhere(self) -> bool {
        self.observed.verdict == Verdict::Down
            && self.configured.check.passes_on_one
            && self.is_reached_elsewhere()
    }

    /// The backend's addresses that are among the `silent` ones.
    pub(super) fn silent_addresses(self, silent: &BTreeSet<EndpointId>) -> Vec<SocketAddr> {
        let addresses = self.observed.endpoints.iter().filter_map(|one| one.address);
        addresses
            .filter(|address| silent.contains(&(*address, self.observed.id).into()))
            .collect()
    }

    pub(super) fn lacks_source_ports(self, search: &Search<'_>) -> bool {
        let now = search.snapshot.now;
        search.traffic.lacks_source_ports(self.observed.id, now)
    }
}

/// Reports a backend whose name doesn't resolve, and each of its addresses that is down while the
/// backend as a whole is up.
pub(super) fn find_address_problems(search: &mut Search<'_>, backend: Examined<'_>) {
    let Examined {
        configured,
        observed,
        ..
    } = backend;
    if !backend.is_ready() {
        return;
    }
    if let Some(reason) = observed.lookup_failure.clone() {
        search.found.push(Problem::LookupFails {
            backend: backend.name(),
            name: configured.address.to_string(),
            reason,
        });
    }
    for (address, failure) in &observed.failed_addresses {
        if !configured.check.shows_other_role(failure) {
            search.found.push(Problem::BackendDown {
                backend: backend.name(),
                address: address.to_string(),
                failure: Some(failure.clone()),
                is_reached_elsewhere: false,
                has_other_role: false,
                only_at: Some(*address),
            });
        }
    }
}

/// Reports a backend that is down, unless it has no address, or an operator or its check's `passes_on`
/// explains that.
pub(super) fn find_down_backend(search: &mut Search<'_>, backend: Examined<'_>) {
    let Examined {
        service: (_, service),
        configured,
        observed,
    } = backend;
    if observed.verdict != Verdict::Down
        || observed.endpoints.is_empty()
        || !backend.is_ready()
        || backend.belongs_elsewhere()
    {
        return;
    }
    let problem = match role_mismatch_check_failure(configured, observed) {
        Some(failure) if service.backends.iter().any(|other| other.is_usable) => {
            Problem::BackendUnavailable {
                backend: backend.name(),
                failure: failure.clone(),
            }
        }
        role => Problem::BackendDown {
            backend: backend.name(),
            address: configured.address.to_string(),
            failure: observed.failure.clone(),
            is_reached_elsewhere: backend.is_reached_elsewhere(),
            has_other_role: role.is_some(),
            only_at: None,
        },
    };
    search.found.push(problem);
}

/// Reports a backend that passes its health checks, but keeps refusing the connections of clients.
pub(super) fn find_refusals(search: &mut Search<'_>, backend: Examined<'_>) {
    if backend.is_ready() {
        let endpoints = backend.observed.endpoints.iter();
        let refusing = endpoints
            .filter(|endpoint| endpoint.verdict == Verdict::Up && endpoint.keeps_refusing_clients);
        add_refusals(
            search,
            backend,
            refusing.filter_map(|endpoint| endpoint.address).collect(),
            false,
        );
    }
}

/// Reports a backend with addresses among the `silent` ones.
pub(super) fn find_silence(
    search: &mut Search<'_>,
    backend: Examined<'_>,
    silent: &BTreeSet<EndpointId>,
) {
    add_refusals(search, backend, backend.silent_addresses(silent), true);
}

/// Reports the `addresses` of a backend that serve no client: one problem for each, or a single one
/// if they are all of the backend's addresses. With `is_silent` they accept connections but don't
/// reply; otherwise they refuse them.
fn add_refusals(
    search: &mut Search<'_>,
    backend: Examined<'_>,
    addresses: Vec<SocketAddr>,
    is_silent: bool,
) {
    let problem = |only_at| Problem::BackendRefuses {
        backend: backend.name(),
        only_at,
        is_silent,
    };
    if !addresses.is_empty() && addresses.len() == backend.observed.endpoints.len() {
        search.found.push(problem(None));
    } else {
        search
            .found
            .extend(addresses.into_iter().map(Some).map(problem));
    }
}

/// Reports a backend for which the proxy lacks source ports.
pub(super) fn find_port_shortage(search: &mut Search<'_>, backend: Examined<'_>) {
    if backend.lacks_source_ports(search) {
        search.found.push(Problem::FewSourcePorts {
            backend: backend.name(),
            vip: None,
        });
    }
}

pub(super) fn why_unusable(examined: Examined<'_>) -> Unusable {
    let (configured, backend) = (examined.configured, examined.observed);
    match (backend.admin, backend.verdict) {
        (AdminState::Drain, _) => Unusable::Drained,
        (AdminState::Maint, _) => Unusable::Maintenance,
        _ if backend.endpoints.is_empty() => Unusable::Empty,
        (_, Verdict::Down) => Unusable::Down,
        (_, Verdict::Unknown) => Unusable::Unchecked,
        _ if backend.is_stale => Unusable::Stale,
        _ if backend.is_standby => Unusable::Standby,
        _ if backend.weight == 0 => Unusable::ZeroWeight,
        _ if backend.is_drained_by_agent && configured.check.agent.is_some() => {
            Unusable::DrainedByAgent
        }
        _ if backend.is_drained_by_agent => Unusable::DrainedByCheck,
        _ if backend.has_failed_last_checks && backend.has_no_check => Unusable::Refuses,
        _ if backend.has_failed_last_checks => Unusable::FailedCheck,
        _ if backend
            .endpoints
            .iter()
            .any(|endpoint| endpoint.has_refused) =>
        {
            Unusable::Refuses
        }
        _ => Unusable::NotTried,
    }
}
