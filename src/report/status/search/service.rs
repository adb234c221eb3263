//! The search for the problems of services.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use super::backend::{self, Examined};
use super::context::Search;
use super::writer::find_writer_problems;
use crate::status::incidents::TURNED_AWAY;
use crate::status::phrases::Excerpt;
use crate::status::problem_details::FullBackends;
use crate::status::problems::Problem;
use crate::status::snapshot::Snapshot;
use chinthe_config as config;
use chinthe_config::identity::{Host, ThisHost};
use chinthe_core::{
    Admission, BackendId, BackendObservation, Balance, EndpointId, ServiceObservation, Tracked,
};

pub(super) fn find_service_problems(
    search: &mut Search<'_>,
    configured: &config::Service,
    service: &ServiceObservation,
) {
    let backends = || Examined::all(configured, service);
    backends().for_each(|backend| backend::find_address_problems(search, backend));
    backends().for_each(|backend| backend::find_down_backend(search, backend));
    find_writer_problems(search, configured, service);
    // A node that waits beside a replica is meant to have no backend, so the rest doesn't apply.
    if backends().any(Examined::belongs_elsewhere)
        && !serves_vip_that_needs_primary(search, configured)
    {
        return;
    }
    // On a node without clients, no connection could show that a backend accepts them again.
    let gets_clients = gets_clients_of_service(search, configured);
    find_unusable_backends(search, configured, service, gets_clients);
    find_unknown_listen_address(search, configured);

    backends().for_each(|backend| backend::find_port_shortage(search, backend));
    if backends().any(|backend| backend.lacks_source_ports(search)) {
        withdraw_connection_limit(search, configured);
    } else {
        find_full_backends(search, configured, service, gets_clients);
        find_near_connection_limit(search, configured);
        if gets_clients {
            find_backends_near_limit(search, configured, service);
        }
    }

    find_silent_backends(search, configured, service);
    if gets_clients {
        backends().for_each(|backend| backend::find_refusals(search, backend));
    }
}

/// Reports a service that can't serve its clients, with the reason for each backend.
fn find_unusable_backends(
    search: &mut Search<'_>,
    configured: &config::Service,
    service: &ServiceObservation,
    gets_clients: bool,
) {
    let Snapshot { incidents, now, .. } = search.snapshot;
    // A new cluster has to run before its servers can add themselves. Only a client makes that a problem.
    let is_new =
        !service.backends.is_empty() && service.backends.iter().all(|one| one.awaits_first_address);
    // The proxy also turns clients away if backends pass their checks but refuse connections.
    if !is_new && lacks_working_backend(service, gets_clients)
        || incidents.has_recent_unserved_client(service.id, *now)
    {
        let reason = |one: Examined<'_>| {
            let name = one.configured.name.clone();
            (name, backend::why_unusable(one))
        };
        let reasons = Examined::all(configured, service).map(reason).collect();
        search.found.push(Problem::ServiceWithoutBackend {
            service: configured.name.clone(),
            backends: reasons,
            is_silent: false,
        });
    }
}

/// Reports the silent backends that get clients, and the service if it has no others.
fn find_silent_backends(
    search: &mut Search<'_>,
    configured: &config::Service,
    service: &ServiceObservation,
) {
    let verdict = &search.snapshot.silent;
    if verdict.is_empty() || !configured.replies {
        return;
    }
    let in_use = service.pool.endpoints_in_use();
    let silent: BTreeSet<EndpointId> = in_use.intersection(verdict).copied().collect();
    if silent.is_empty() {
        return;
    }
    for backend in Examined::all(configured, service) {
        backend::find_silence(search, backend, &silent);
    }
    if silent == in_use {
        search.found.push(silent_service(&configured.name));
    }
}

/// The one form of the problem that no backend of a service replies.
pub(crate) fn silent_service(service: &str) -> Problem {
    Problem::ServiceWithoutBackend {
        service: service.to_owned(),
        backends: Excerpt::default(),
        is_silent: true,
    }
}

/// Removes the control loop's report that the service is full. Clients that wait for a source port
/// fill the limit, and raising it would not help.
fn withdraw_connection_limit(search: &mut Search<'_>, service: &config::Service) {
    let is_about_limit = |problem: &Problem| is_connection_limit_problem(service, problem);
    search.found.retain(|problem| !is_about_limit(problem));
}

/// Reports a service none of whose `listen` addresses belongs to a VIP or a node, although a
/// VIP tracks the service or has no other use. The proxy can bind any address, so a typing
/// error would go unnoticed.
fn find_unknown_listen_address(search: &mut Search<'_>, service: &config::Service) {
    let config = &search.snapshot.node.config;
    let is_meant = |vip: &config::Vip| {
        let is_tracked = vip
            .track
            .iter()
            .any(|track| track.what == Tracked::Service(service.id));
        is_tracked || vip.services.is_empty() && vip.local_ports.is_empty() && vip.track.is_empty()
    };
    let exists =
        |at: &SocketAddr| config.knows_listen_address(at.ip()) || ThisHost.is_local(at.ip());
    if let Some(&address) = service.listen.first()
        && !service.listen.iter().any(exists)
        && config.vips.iter().any(is_meant)
    {
        search.found.push(Problem::ListenerMissing {
            service: service.name.clone(),
            failure: config::Failure::new(
                format!(
                    "it listens at {address}, which is neither a VIP nor an address of the node"
                ),
                "check `listen` for a typing error",
            ),
        });
    }
}

/// Reports a service that uses more than 80 % of its `max_connections`, unless it is already
/// reported as having reached a connection limit.
fn find_near_connection_limit(search: &mut Search<'_>, service: &config::Service) {
    let counted = search.counters.services.get(&service.id);
    let own_limit = service.max_connections.unwrap_or(0) as u64;
    if counted.is_some_and(|counted| is_near_limit(counted.active, own_limit))
        && !search
            .found
            .iter()
            .any(|problem| is_connection_limit_problem(service, problem))
    {
        search.found.push(Problem::LimitNear {
            service: Some(service.name.clone()),
            backends: Excerpt::default(),
        });
    }
}

/// Whether none of the backends to which the service sends new clients works. A healthy backup
/// backend counts only once the service uses it. `gets_clients` is whether this node gets
/// clients of the service; only then do refused connections count.
///
/// A backend whose checks keep failing doesn't work, even if it is not down yet: that takes 8 s on
/// a dead machine with the default options, and minutes with a long interval. One failed check is
/// not enough, because a reload of the firewall drops packets for a moment.
fn lacks_working_backend(service: &ServiceObservation, gets_clients: bool) -> bool {
    let works = |backend: &BackendObservation| {
        let refuses = gets_clients && backend.keeps_refusing_clients;
        backend.weight > 0 && !backend.awaits_first_check && !backend.is_failing && !refuses
    };
    let is_healthy = service.is_healthy;

    if is_healthy == Some(true) && service.writer.is_none() && service.backends.iter().all(works) {
        return false;
    }
    // The lack of a majority is a problem of its own.
    if (service.writer).is_some_and(|writer| writer.admission == Admission::CutOff) {
        return false;
    }
    let pool = &service.pool;
    // Until the first result of a new backend, an outage neither begins nor ends.
    if pool.has_unchecked && is_healthy != Some(false) {
        return false;
    }
    let in_use = pool.backends_in_use();
    let mut backends = service.backends.iter();
    !backends.any(|backend| in_use.contains(&backend.id) && works(backend))
}

/// Reports the backends that had no place for a client. The problem stays while they remain full
/// without a break: the next client of a quiet service may come much later, but would fail, too.
fn find_full_backends(
    search: &mut Search<'_>,
    configured: &config::Service,
    service: &ServiceObservation,
    gets_clients: bool,
) {
    let Snapshot { incidents, now, .. } = search.snapshot;
    let Some(clients) = incidents.clients_without_place(service.id) else {
        return;
    };
    let (traffic, pool) = (search.traffic, &service.pool);
    let is_recent = now.since(clients.last_at) < TURNED_AWAY;
    // A busy backend has a free place for a moment whenever a connection ends.
    let was_just_full = |endpoint: EndpointId| {
        let seen_at = traffic.full_backends.get(&endpoint.backend);
        seen_at.is_some_and(|at| now.since(*at) < TURNED_AWAY)
    };
    let is_lasting =
        clients.is_lasting(*now) && (is_recent || gets_clients && pool.is_full(was_just_full));
    let stays_full = |endpoint| traffic.is_at_connection_limit_since(endpoint, clients.last_at);
    if !(is_recent || is_lasting || gets_clients && pool.is_full(stays_full)) {
        return;
    }
    let mut full = pool.backends_in_use();
    // The limit can be unreached while the other nodes have the free places.
    if full.iter().any(|id| traffic.full_backends.contains_key(id)) {
        full.retain(|id| traffic.full_backends.contains_key(id));
    }
    if !full.is_empty() {
        let names = backend_names(configured, |id| full.contains(&id));
        search.found.push(Problem::ConnectionLimit {
            service: configured.name.clone(),
            main_source: None,
            is_own_limit: false,
            full_backends: Some(FullBackends { names, is_lasting }),
        });
    }
}

/// Reports the backends in use of whose `max_connections` the cluster uses more than 80 %, unless
/// the service is already reported as having reached a connection limit.
fn find_backends_near_limit(
    search: &mut Search<'_>,
    configured: &config::Service,
    service: &ServiceObservation,
) {
    let limits = &search.snapshot.core.limits;
    let is_near = |id: BackendId| {
        limits
            .get(&id)
            .is_some_and(|used| is_near_limit(used.open, used.limit))
    };
    if !configured
        .backends
        .iter()
        .any(|backend| is_near(backend.id))
    {
        return;
    }
    let in_use = service.pool.backends_in_use();
    // `first` is meant to fill one backend after the other.
    let is_intended =
        service.pool.balance == Balance::First && !in_use.iter().copied().all(is_near);
    let is_reached = search
        .found
        .iter()
        .any(|problem| is_connection_limit_problem(configured, problem));
    let backends = backend_names(configured, |id| in_use.contains(&id) && is_near(id));
    if !is_intended && !is_reached && !backends.shown().is_empty() {
        let service = Some(configured.name.clone());
        search.found.push(Problem::LimitNear { service, backends });
    }
}

fn backend_names(
    service: &config::Service,
    is_selected: impl Fn(BackendId) -> bool,
) -> Excerpt<String> {
    let selected = service.backends.iter().filter(|one| is_selected(one.id));
    selected.map(|backend| backend.name.clone()).collect()
}

fn gets_clients_of_vip(search: &Search<'_>, vip: &config::Vip) -> bool {
    let instance = search.snapshot.core.vip(vip.id);
    instance.is_some_and(|vip| vip.gets_clients)
}

fn gets_clients_of_service(search: &Search<'_>, service: &config::Service) -> bool {
    let config = &search.snapshot.node.config;
    config.gets_clients(service.id, |vip| gets_clients_of_vip(search, vip))
}

/// Whether this node serves a VIP that is meant to be on the node with the service's primary,
/// such as a database primary. These are the VIPs that track the service, or if there are none,
/// the VIPs at which it listens. Tracking goes first because a wildcard in `listen` also covers
/// the VIPs of the replicas.
fn serves_vip_that_needs_primary(search: &Search<'_>, service: &config::Service) -> bool {
    let config = &search.snapshot.node.config;
    let tracked = Tracked::Service(service.id);
    let tracks = |vip: &&config::Vip| vip.track.iter().any(|track| track.what == tracked);
    let mut tracking = config.vips.iter().filter(tracks).peekable();
    if tracking.peek().is_some() {
        tracking.any(|vip| gets_clients_of_vip(search, vip))
    } else {
        config
            .vips_of(service.id)
            .any(|vip| gets_clients_of_vip(search, vip))
    }
}

/// Whether the problem says that the service has reached a connection limit.
fn is_connection_limit_problem(service: &config::Service, problem: &Problem) -> bool {
    matches!(problem, Problem::ConnectionLimit { service: name, .. } if *name == service.name)
}

/// Whether `active` connections exceed 80 % of `limit`, which is also the threshold of the alerts.
/// A `limit` of 0 means no limit.
pub(super) fn is_near_limit(active: u64, limit: u64) -> bool {
    limit > 0 && active * 5 > limit * 4
}
