//! The services, backends and checks as plain values, for reports.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};

use super::{Backend, Endpoint, MemberVerdicts, Peers, Service, Services, WriterUse};
use crate::model::{
    AdminState, BackendId, BackendReach, BackendSet, CheckFailure, CheckId, CheckResult,
    CommandFailure, MemberId, Pool, ServiceId, Verdict,
};

/// A service on this node at one moment.
#[derive(Debug, Clone)]
pub struct ServiceObservation {
    /// The service's id.
    pub id: ServiceId,
    /// Whether this node listens and has a usable backend; `None` before the first results.
    pub is_healthy: Option<bool>,
    /// This node accepts the service's clients.
    pub is_listening: bool,
    /// Each backend has been checked since the start, or since the network has returned.
    pub is_sweep_complete: bool,
    /// The backends that get the new clients.
    pub pool: Arc<Pool>,
    /// With `balance = "single"`, once a writer is chosen.
    pub writer: Option<WriterUse>,
    /// The backends, in the order of the configuration file.
    pub backends: Arc<[BackendObservation]>,
    /// Whether a backend is up for each member that has a result.
    pub has_backend_up_for: BTreeMap<MemberId, bool>,
    /// How many backends this node has lost, and each member that has lost any.
    pub reach: BTreeMap<MemberId, BackendReach>,
}

/// A backend at one moment.
#[derive(Debug, Clone)]
pub struct BackendObservation {
    /// The backend's id.
    pub id: BackendId,
    /// The result of this node's health checks.
    pub verdict: Verdict,
    /// Why the backend is down.
    pub failure: Option<CheckFailure>,
    /// Why the lookup of the backend's name fails.
    pub lookup_failure: Option<String>,
    /// What an operator has set.
    pub admin: AdminState,
    /// The weight in force.
    pub weight: u16,
    /// The backend may get new clients.
    pub is_usable: bool,
    /// The service has a writer, and that is another server.
    pub is_standby: bool,
    /// The backend has failed as the writer, and may lack the later writes.
    pub is_stale: bool,
    /// The backend can have several addresses.
    pub is_group: bool,
    /// No command has added an address yet.
    pub awaits_first_address: bool,
    /// The backend's agent, or the reply to its check, asks for no new clients.
    pub is_drained_by_agent: bool,
    /// The check has `type = "none"`.
    pub has_no_check: bool,
    /// No health check has ended yet.
    pub awaits_first_check: bool,
    /// The latest check of each address has failed, whatever the verdict is.
    pub has_failed_last_checks: bool,
    /// The backend isn't down yet, but both its checks and the clients' connects fail.
    pub is_failing: bool,
    /// The backend passes its checks, and keeps refusing clients.
    pub keeps_refusing_clients: bool,
    /// The verdict of each running node.
    pub views: MemberVerdicts,
    /// The running nodes that have [lost](Backend::is_down_here_but_up_on_peer) the backend.
    pub lost_on: Vec<MemberId>,
    /// The backend's addresses.
    pub endpoints: Vec<EndpointObservation>,
    /// The addresses that the backend lacks now, but that it has had lately or that have an override, each
    /// with the state that an operator has set.
    pub absent_addresses: Vec<(SocketAddr, AdminState)>,
    /// The part of its weight that the backend's agent allows, in percent.
    pub agent_percent: u16,
    /// The addresses that are down while the backend is up.
    pub failed_addresses: Vec<(SocketAddr, CheckFailure)>,
}

/// One address of a backend at one moment.
#[derive(Debug, Clone)]
pub struct EndpointObservation {
    /// `None` while the backend's name has no address.
    pub address: Option<SocketAddr>,
    /// The result of this node's health checks.
    pub verdict: Verdict,
    /// Why the address is down.
    pub failure: Option<CheckFailure>,
    /// The address's part of the backend's new clients, from 0 to 1.
    pub part: f64,
    /// What an operator has set for this address alone.
    pub admin: AdminState,
    /// A client's connect has just failed.
    pub has_refused: bool,
    /// The clients' connects keep failing.
    pub keeps_refusing_clients: bool,
}

/// A `[[check]]` at one moment.
#[derive(Debug, Clone, Default)]
pub struct CheckObservation {
    /// The verdict, and the number in the check's file.
    pub result: CheckResult,
    /// Why the check fails.
    pub failure: Option<CommandFailure>,
}

/// The backends of the latest observation. The next one shares those of each unchanged service.
#[derive(Debug, Default)]
pub struct ObservedBackends {
    /// The running members, each with the backends that it has lost.
    members: Vec<(MemberId, Option<BackendSet>)>,
    services: BTreeMap<ServiceId, ObservedService>,
}

#[derive(Debug)]
struct ObservedService {
    /// While this refers to the list, each change of a backend moves the list to another address.
    source: Weak<Vec<Backend>>,
    pool: Arc<Pool>,
    backends: Arc<[BackendObservation]>,
}

impl ObservedService {
    fn still_describes(&self, service: &Service) -> bool {
        // The failed connects of an avoided address expire with time alone.
        self.source.as_ptr() == Arc::as_ptr(&service.backends) && self.pool.avoided.is_empty()
    }
}

impl ObservedBackends {
    fn update(&mut self, services: &Services, me: MemberId, peers: Peers<'_>) {
        let running = peers.members.alive_or_suspect(peers.now);
        let members = running.map(|(id, _)| (id, peers.lost_backends_of(id).cloned()));
        let members: Vec<_> = members.collect();
        let mut before = std::mem::take(&mut self.services);
        if members != self.members {
            self.members = members;
            before.clear();
        }
        for service in services {
            let observe = || ObservedService {
                source: Arc::downgrade(&service.backends),
                pool: services.pool(service.id()).unwrap_or_default(),
                backends: (0..service.backends.len())
                    .map(|position| observe_backend(service, position, me, peers))
                    .collect(),
            };
            let earlier = before.remove(&service.id());
            let earlier = earlier.filter(|earlier| earlier.still_describes(service));
            self.services
                .insert(service.id(), earlier.unwrap_or_else(observe));
        }
    }
}

impl Services {
    /// Describes each service, in the order of the configuration file.
    pub(crate) fn observe(
        &self,
        me: MemberId,
        peers: Peers<'_>,
        observed: &mut ObservedBackends,
    ) -> Vec<ServiceObservation> {
        observed.update(self, me, peers);
        let observe = |service: &Service| {
            let members = || peers.members.iter();
            let is_up = |(id, _)| Some((id, service.has_backend_up_for(id)?));
            let with_losses = members().filter(|(_, member)| {
                member.advertisement().extension.lost_backends != BackendSet::default()
            });
            let reach = with_losses.map(|(id, _)| (id, service.backend_reach_of(id, peers)));
            let ObservedService { pool, backends, .. } = &observed.services[&service.id()];
            ServiceObservation {
                id: service.id(),
                is_healthy: service.is_healthy(),
                is_listening: service.is_listening(),
                is_sweep_complete: service.is_sweep_complete(),
                pool: Arc::clone(pool),
                writer: service.writer,
                backends: Arc::clone(backends),
                has_backend_up_for: members().filter_map(is_up).collect(),
                reach: reach.chain([(me, service.backend_reach())]).collect(),
            }
        };
        self.iter().map(observe).collect()
    }

    pub(crate) fn observe_checks(&self) -> BTreeMap<CheckId, CheckObservation> {
        let checks = self.checks.iter().map(|(id, health)| {
            let result = self.check_result(*id);
            let failure = health.failure().cloned();
            (*id, CheckObservation { result, failure })
        });
        checks.collect()
    }
}

fn observe_backend(
    service: &Service,
    position: usize,
    me: MemberId,
    peers: Peers<'_>,
) -> BackendObservation {
    let Peers { members, now, .. } = peers;
    let backend: &Backend = &service.backends()[position];
    let running = members.alive_or_suspect(now).map(|(id, _)| id);
    let lost_on = running
        .filter(|id| peers.has_member_lost_backend(*id, service, position))
        .chain(backend.is_down_here_but_up_on_peer().then_some(me));
    let parts: BTreeMap<_, _> = backend.weighted_addresses().into_iter().collect();
    let whole = if backend.settings().weight_per_address {
        parts.values().sum()
    } else {
        1.0
    };
    let observe_endpoint = |endpoint: &Endpoint| {
        let part = endpoint.address().and_then(|address| parts.get(&address));
        EndpointObservation {
            address: endpoint.address(),
            verdict: endpoint.verdict(),
            failure: endpoint.failure().cloned(),
            part: part.map_or(0.0, |part| part / whole),
            admin: endpoint.admin,
            has_refused: endpoint.has_recent_failed_connect(now),
            keeps_refusing_clients: endpoint.keeps_refusing_clients(backend.settings(), now),
        }
    };
    let failed = backend.failed_addresses();
    BackendObservation {
        id: backend.id(),
        verdict: backend.verdict(),
        failure: backend.failure().cloned(),
        lookup_failure: backend.lookup_failure().map(str::to_owned),
        admin: backend.admin_state(),
        weight: backend.weight(),
        is_usable: backend.is_usable(),
        is_group: backend.is_group(),
        awaits_first_address: backend.awaits_first_address(),
        is_drained_by_agent: backend.is_drained_by_agent(),
        has_no_check: backend.settings().has_no_check,
        awaits_first_check: backend.awaits_first_health_check(),
        has_failed_last_checks: backend.last_checks_failed(),
        is_failing: backend.fails_last_check_and_client_connects(),
        keeps_refusing_clients: backend.keeps_refusing_clients(now),
        views: backend
            .member_verdicts()
            .filter_members(|id| id == me || members.is_running(id, now)),
        lost_on: lost_on.collect(),
        endpoints: backend.endpoints().iter().map(observe_endpoint).collect(),
        absent_addresses: backend
            .absent_addresses()
            .into_iter()
            .map(|address| (address, backend.override_of(address).0))
            .collect(),
        is_standby: backend.is_standby,
        is_stale: backend.is_stale,
        agent_percent: backend
            .endpoints()
            .iter()
            .map(|endpoint| endpoint.advice.percent)
            .max()
            .unwrap_or_default(),
        failed_addresses: failed
            .map(|(address, failure)| (address, failure.clone()))
            .collect(),
    }
}
