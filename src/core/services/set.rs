//! All services and checks of a node: the effects of their results, of other nodes' views and of
//! operator overrides.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::ops::Deref;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::backend::AdminChange;
use super::{Backend, CheckRun, Endpoint, Health, Peers, Service};
use crate::model::{
    AddressOverrides, AgentAdvice, BackendAddress, BackendId, BackendLoads, BackendReach,
    BackendSet, CheckFailure, CheckId, CheckResult, CheckSettings, ClientOrders, CommandFailure,
    EndpointId, MemberId, Overrides, Pool, Pools, ResolvedAddress, ServiceId, ServiceSettings,
    Settings, Time, Tracked, Verdict, VerdictChange, VipSettings,
};
use crate::output::{Effects, Output};

/// The services and the checks of this node. It is also the list of the services.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Services {
    #[serde(skip)]
    me: MemberId,
    /// The settings of each service in `list`, without its backends.
    #[serde(skip)]
    settings: Arc<[ServiceSettings]>,
    /// The services, in the order of the configuration file.
    list: Vec<Service>,
    pub(crate) checks: BTreeMap<CheckId, Health>,
    /// Tracked services and checks that a reload has added.
    added: Vec<Tracked>,
    #[serde(skip)]
    positions: Arc<Positions>,
    /// The next update orders an immediate health check of all backends.
    #[serde(skip)]
    is_check_due: bool,
    #[serde(skip)]
    client_orders: Arc<ClientOrders>,
}

/// An index: the position of each service in the list, and for each backend the positions of its
/// service and of itself in that service.
#[derive(Debug, Default)]
struct Positions {
    services: BTreeMap<ServiceId, usize>,
    backends: BTreeMap<BackendId, (usize, usize)>,
}

impl Positions {
    fn from_services(list: &[Service]) -> Arc<Self> {
        let mut positions = Self::default();
        for (at, service) in list.iter().enumerate() {
            positions.services.insert(service.id(), at);
            let backends = service.backends().iter().enumerate();
            positions
                .backends
                .extend(backends.map(|(position, backend)| (backend.id(), (at, position))));
        }
        Arc::new(positions)
    }
}

impl Services {
    pub(crate) fn new(settings: &Settings) -> Self {
        let checks = settings
            .checks
            .iter()
            .map(|check| (check.id, Health::new(check.rise, check.fall)));
        let list: Vec<_> = settings.services.iter().map(Service::new).collect();
        Self {
            me: settings.me,
            settings: without_backends(&settings.services),
            positions: Positions::from_services(&list),
            list,
            checks: checks.collect(),
            ..Self::default()
        }
    }

    /// Applies new settings. Services and checks keep their state by id.
    pub(crate) fn reload(&mut self, settings: &Settings) {
        // After an upgrade, `self` comes from the old daemon's saved state, which has neither the
        // node's id nor the index nor the counts of backends.
        self.me = settings.me;
        self.settings = without_backends(&settings.services);
        self.positions = Positions::from_services(&self.list);
        self.list
            .iter_mut()
            .for_each(Service::recount_backend_states);
        let tracked = settings
            .vips
            .iter()
            .flat_map(|vip| &vip.track)
            .map(|(tracked, _)| *tracked);
        let is_new = |tracked: &Tracked| match tracked {
            Tracked::Service(id) => self.get(*id).is_none(),
            Tracked::Check(id) => !self.checks.contains_key(id),
        };
        self.added = tracked
            .filter(|tracked| is_new(tracked) || self.added.contains(tracked))
            .collect();
        // The driver opens the listeners of a new service before the reload. So a new service
        // listens if all present ones do.
        let listening = self.are_listening();
        let sweep_complete = self.is_sweep_complete();
        let mut before: BTreeMap<_, _> = self
            .list
            .drain(..)
            .map(|service| (service.id(), service))
            .collect();
        for settings in &settings.services {
            self.list.push(match before.remove(&settings.id) {
                Some(service) => service.with_new_settings(settings, self.me),
                None => Service::added_by_reload(settings, listening, sweep_complete),
            });
        }
        self.positions = Positions::from_services(&self.list);
        let mut before = std::mem::take(&mut self.checks);
        for CheckSettings { id, rise, fall } in &settings.checks {
            let mut check = before.remove(id).unwrap_or_default();
            check.set_thresholds(*rise, *fall);
            self.checks.insert(*id, check);
        }
    }

    /// Continues with the services that the old daemon of an upgrade has `saved`.
    pub(crate) fn restore(&mut self, mut saved: Self, settings: &Settings) {
        saved.reload(settings);
        for (own, inherited) in self.list.iter().zip(&mut saved.list) {
            inherited.set_listening(own.is_listening() || inherited.is_listening());
        }
        *self = saved;
    }

    pub(crate) fn remove_member_verdicts(&mut self, member: MemberId) {
        for service in &mut self.list {
            service.remove_member_verdicts(member);
        }
    }

    pub(crate) fn record_dns_lookup(
        &mut self,
        id: BackendId,
        name: &str,
        addresses: &[ResolvedAddress],
        failure: Option<String>,
        effects: &mut Effects,
    ) {
        let me = self.me;
        report_backend_change(
            id,
            self.change_backend(id, |backend| {
                backend.lookup_failure = failure;
                backend.apply_resolved_addresses(name, addresses, me)
            })
            .flatten(),
            effects,
        );
    }

    pub(crate) fn record_health_check(
        &mut self,
        id: BackendId,
        run: &CheckRun<'_>,
        effects: &mut Effects,
    ) {
        let Some(&(service, position)) = self.positions.backends.get(&id) else {
            return;
        };
        let service = &mut self.list[service];
        let tally = service.tally;
        let endpoint = service.backends[position].endpoint(run.address);
        if endpoint.is_some_and(Endpoint::is_silent) && !run.has_no_reply() {
            effects.backends_to_probe.push(id);
        }
        report_backend_change(id, service.record_check(position, run, self.me), effects);
        effects.wake_all_vips_if(service.tally != tally);
    }

    pub(crate) fn record_agent_report(
        &mut self,
        id: BackendId,
        address: SocketAddr,
        advice: AgentAdvice,
        failure: Option<&CheckFailure>,
        effects: &mut Effects,
    ) {
        let Some(&(service, position)) = self.positions.backends.get(&id) else {
            return;
        };
        let service = &mut self.list[service];
        let was_healthy = service.is_healthy();
        let change = service.change_backend(position, |backend| {
            // Ignore a late report of an agent that a reload has removed.
            if !backend.settings().has_agent {
                return None;
            }
            backend.record_agent_failure(address, failure);
            backend.record_agent_report(address, advice, self.me)
        });
        service.is_changed_by_agent |= service.is_healthy() != was_healthy;
        report_backend_change(id, change, effects);
    }

    /// Ejects a backend's address after a client's connection to it has failed, so that other
    /// addresses are preferred. Also orders a health check at once, which shows whether the address
    /// is down.
    ///
    /// If that was the service's last usable backend, all backends that still count as up are
    /// checked. Only the VIP's holder has clients, so their failures can't be compared with other
    /// nodes. Its health checks can.
    pub(crate) fn eject_after_failed_connect(
        &mut self,
        id: BackendId,
        address: SocketAddr,
        now: Time,
        effects: &mut Effects,
    ) {
        // UDP has no successful connect that could end a series of failed ones. There a closed port
        // fails the health checks of any type.
        let position = self.positions.backends.get(&id);
        if position.is_some_and(|&(service, _)| !self.list[service].is_udp) {
            self.change_backend(id, |backend| backend.record_failed_connect(address, now));
        }
        if self.change_backend(id, |backend| backend.eject(address)) == Some(true) {
            self.change_backend(id, |backend| {
                // A client's failed connection counts as a run only if the health check uses the clients'
                // port. Other nodes can only repeat the health check, and otherwise
                // its success there doesn't show that the fault is this node's.
                if !backend.settings().has_indirect_check {
                    backend.record_check_or_connect_time(Some(address), true, now);
                }
            });
            effects.push(Output::PoolsChanged);
            let mut checked = BTreeSet::from([id]);
            let service = self
                .list
                .iter()
                .find(|service| service.backend(id).is_some());
            if let Some(lost) = service.filter(|service| service.is_healthy() == Some(false)) {
                checked.extend(
                    lost.backends()
                        .iter()
                        .filter(|one| one.verdict() == Verdict::Up)
                        .map(Backend::id),
                );
            }
            effects.request_health_checks(checked);
        }
    }

    /// Ejects the addresses at which clients wait for a place while a health check has had no reply.
    pub(crate) fn record_waiting_clients(&mut self, loads: &BackendLoads, effects: &mut Effects) {
        for (
            &EndpointId {
                address,
                backend: id,
            },
            _,
        ) in loads.iter().filter(|(_, load)| load.waiting > 0)
        {
            let tcp = self.backend(id).filter(|(service, _)| !service.is_udp);
            let endpoint = tcp.and_then(|(_, backend)| backend.endpoint(Some(address)));
            if endpoint.is_some_and(Endpoint::is_ejected_by_waiting_client) {
                self.change_backend(id, |backend| backend.eject(address));
                effects.push(Output::PoolsChanged);
                effects.publish_node_change();
                effects.request_health_checks([id]);
            }
        }
    }

    /// Records that a client's connect to a backend's address takes too long. The proxy then
    /// prefers other addresses, and the backend is checked at once. A late connect is no failure,
    /// so the service is as healthy as before.
    pub(crate) fn record_overdue_connect(
        &mut self,
        id: BackendId,
        address: SocketAddr,
        effects: &mut Effects,
    ) {
        if self.change_backend(id, |backend| backend.record_overdue_connect(address)) == Some(true)
        {
            effects.push(Output::PoolsChanged);
            effects.request_health_checks([id]);
        }
    }

    /// Records that a client has been connected to a backend's address. If the address was avoided
    /// after a failed or slow connect, it is used again. So a service doesn't count as failed on a
    /// node that keeps connecting clients.
    pub(crate) fn record_successful_connect(
        &mut self,
        id: BackendId,
        address: SocketAddr,
        now: Time,
        effects: &mut Effects,
    ) {
        let Some(&(service, position)) = self.positions.backends.get(&id) else {
            return;
        };
        let service = &mut self.list[service];
        let tally = service.tally;
        if service.change_backend(position, |backend| {
            backend.record_successful_connect(address, now)
        }) {
            effects.push(Output::PoolsChanged);
        }
        effects.wake_all_vips_if(service.tally != tally);
    }

    /// Records another member's verdicts on a service's backends. A backend is checked at once if
    /// its new verdict differs from this node's.
    pub(crate) fn record_member_verdicts(
        &mut self,
        member: MemberId,
        id: ServiceId,
        verdicts: &[Verdict],
        effects: &mut Effects,
    ) {
        let Some(service) = self.get_mut(id) else {
            return;
        };
        let differing = service.record_member_verdicts(member, verdicts);
        effects.revision += 1;
        effects.request_health_checks(differing);
    }

    /// Records the result of a `[[check]]`, with the number in its file if it reads one.
    pub(crate) fn record_check_result(
        &mut self,
        id: CheckId,
        failure: Option<CommandFailure>,
        number: Option<i16>,
        effects: &mut Effects,
    ) {
        if let Some(check) = self.checks.get_mut(&id) {
            let before = (check.verdict(), check.number);
            check.record_result(failure.is_none());
            check.failure = failure.map(Box::new).or(check.failure.take());
            effects.revision += u64::from(std::mem::replace(&mut check.number, number) != number);
            effects.wake_all_vips_if((check.verdict(), number) != before);
            let change = VerdictChange {
                from: before.0,
                to: check.verdict(),
            };
            if change.from != change.to {
                effects.push(Output::CheckChanged { check: id, change });
            }
        }
    }

    /// Records when the latest run of a `[[check]]` began, and whether it has passed.
    pub(crate) fn record_check_run(
        &mut self,
        id: CheckId,
        passes: bool,
        at: Time,
        effects: &mut Effects,
    ) {
        if let Some(check) = self.checks.get_mut(&id) {
            // The number in a file counts at once.
            let confirms = check.number.is_some() || check.verdict().is_up() == Some(passes);
            effects.wake_all_vips_if(check.confirmed_at.is_some() != confirms);
            check.confirmed_at = confirms.then_some(at);
        }
    }

    /// Continues the slow starts of addresses that are up again, and orders the checks that are
    /// due.
    pub(crate) fn update(&mut self, now: Time, effects: &mut Effects) {
        if std::mem::take(&mut self.is_check_due) {
            self.check_backends_now(|_| true, effects);
        }
        if self.next_slow_start_step_at().is_some_and(|at| at <= now) {
            for service in self
                .list
                .iter_mut()
                .filter(|service| service.tally.starting_slowly > 0)
            {
                service.change_backends(|backend| _ = backend.continue_slow_start(now));
            }
            effects.push(Output::PoolsChanged);
        }
    }

    /// Decides for each service which backends this node has *lost*: those whose health checks have
    /// failed here for 15 s while they pass on another node.
    pub(crate) fn update_lost_backends(&mut self, peers: Peers<'_>, effects: &mut Effects) {
        for service in &mut self.list {
            if service.update_lost_backends(peers) {
                effects.publish_node_change();
            }
        }
    }

    /// The backends whose health checks keep failing on this node while they pass on another, for
    /// this node's advertisement. See
    /// [`Extension::lost_backends`](crate::Extension::lost_backends).
    pub(crate) fn lost_backends(&self) -> BackendSet {
        let mut set = BackendSet::default();
        for service in &self.list {
            service.collect_lost_backends(&mut set);
        }
        set
    }

    /// The backends that are down on another node while their health checks pass reliably on this
    /// one, for this node's advertisement. See
    /// [`Extension::steady_backends`](crate::Extension::steady_backends).
    pub(crate) fn steady_backends(&self, peers: Peers<'_>) -> BackendSet {
        let mut set = BackendSet::default();
        for service in &self.list {
            service.collect_steady_backends(&mut set, peers);
        }
        set
    }

    /// How many backends of a tracked service count for its weight, and how many of them are down
    /// on this node but not on another. Both are 0 for a `[[check]]`, which has no backends.
    pub(crate) fn backend_reach(&self, tracked: Tracked) -> BackendReach {
        match tracked {
            Tracked::Service(id) => self.get(id).map(Service::backend_reach).unwrap_or_default(),
            Tracked::Check(_) => BackendReach::default(),
        }
    }

    pub(crate) fn next_slow_start_step_at(&self) -> Option<Time> {
        let starting = self
            .list
            .iter()
            .filter(|service| service.tally.starting_slowly > 0);
        starting
            .flat_map(Service::backends)
            .filter_map(Backend::next_slow_start_step_at)
            .min()
    }

    /// Makes the next update order an immediate health check of all backends. That happens once,
    /// however many VIPs ask for it.
    pub(crate) fn request_check_of_all_backends(&mut self) {
        self.is_check_due = true;
    }

    /// Checks the backends of the selected services at once.
    pub(crate) fn check_backends_now(
        &self,
        is_selected: impl Fn(ServiceId) -> bool,
        effects: &mut Effects,
    ) {
        let backends = self
            .list
            .iter()
            .filter(|service| is_selected(service.id()))
            .flat_map(Service::backends);
        effects.request_health_checks(backends.map(Backend::id));
    }

    /// Checks a service's backends at once, to find out whether a failure on one node affects
    /// another node, too.
    ///
    /// The other node's clients may have found a UDP port closed, which then fails its checks of
    /// any type. So this node has to test the port, too.
    pub(crate) fn recheck_backends_to_compare_with_peer(
        &self,
        id: ServiceId,
        effects: &mut Effects,
    ) {
        let udp = self.get(id).filter(|service| service.is_udp);
        let backends = udp.into_iter().flat_map(Service::backends);
        for backend in backends.filter(|backend| backend.settings().has_indirect_check) {
            for (address, _) in backend.weighted_addresses() {
                effects.push(Output::SuspectPort {
                    backend: backend.id(),
                    address,
                });
            }
        }
        self.check_backends_now(|service| service == id, effects);
    }

    /// Starts a sweep: an immediate health check of every backend. This node isn't ready to hold
    /// VIPs before all results have arrived.
    pub(crate) fn start_sweep(&mut self, effects: &mut Effects) {
        self.list.iter_mut().for_each(Service::start_sweep);
        self.check_backends_now(|_| true, effects);
    }

    /// Which clients the proxy blocks, and which connections it closes. They change together with the pools.
    pub fn client_orders(&self) -> &Arc<ClientOrders> {
        &self.client_orders
    }

    pub(crate) fn set_client_orders(&mut self, orders: ClientOrders, effects: &mut Effects) {
        if *self.client_orders != orders {
            self.client_orders = Arc::new(orders);
            effects.push(Output::PoolsChanged);
        }
    }

    /// Gives each backend with `register` those of its addresses that the file admits. A node that
    /// `is_starting` waits for their first checks.
    pub(crate) fn apply_registered_addresses(
        &mut self,
        overrides: &Overrides,
        is_starting: bool,
        effects: &mut Effects,
    ) {
        for service in &mut self.list {
            for position in 0..service.backends.len() {
                let backend = &service.backends[position];
                let BackendAddress::Registered(rules) = &backend.settings().address else {
                    continue;
                };
                let rows = overrides.registered(&service.name, backend.name());
                let mut addresses: Vec<_> = rows.map(|(address, _)| address).collect();
                addresses.retain(|address| rules.admits(*address));
                let present = backend.endpoints().iter().map(Endpoint::address);
                if present.eq(addresses.iter().copied().map(Some)) {
                    continue;
                }
                let id = backend.id();
                let change = service.change_backend(position, |backend| {
                    backend.set_group(&addresses, is_starting, self.me)
                });
                effects.push(Output::AddressesChanged { backend: id });
                effects.push(Output::PoolsChanged);
                // The wait for a first check is no news.
                report_backend_change(id, change.filter(|one| one.to != Verdict::Unknown), effects);
            }
        }
    }

    pub(crate) fn apply_overrides(
        &mut self,
        overrides: &Overrides,
        now: Time,
        effects: &mut Effects,
    ) {
        let named = overrides.named_backends();
        for service in &mut self.list {
            let is_named = named.in_service(&service.name);
            for position in 0..service.backends.len() {
                let backend = &service.backends[position];
                if !backend.has_override() && !is_named(backend.name()) {
                    continue;
                }
                let id = backend.id();
                let (admin, weight) =
                    overrides.backend_state_and_weight(&service.name, backend.name(), now);
                let addresses = if backend.is_group() {
                    overrides.of_addresses(&service.name, backend.name(), now)
                } else {
                    AddressOverrides::new()
                };
                // The service would lose its pool also by a change that changes nothing.
                if backend.overrides() == (admin, weight, &addresses) {
                    continue;
                }
                let change = service.change_backend(position, |backend| {
                    let of_backend = backend.apply_override(admin, weight, self.me);
                    of_backend.max(backend.apply_address_overrides(addresses, self.me))
                });
                effects.push(Output::PoolsChanged);
                if change > Some(AdminChange::Pools) {
                    let pause = change == Some(AdminChange::PauseChecks);
                    effects.push(Output::PauseHealthChecks { backend: id, pause });
                }
            }
        }
    }

    /// Whether this node reaches any backend, or has none configured.
    pub(crate) fn reaches_any_backend(&self) -> bool {
        self.positions.backends.is_empty()
            || self.list.iter().any(|service| service.tally.reached > 0)
    }

    /// Whether any backend of any service is down, or ejected by a client's failed connection.
    pub(crate) fn has_failed_backend(&self) -> bool {
        self.list.iter().any(|service| service.tally.failed > 0)
    }

    /// Whether this node's verdict (up or down) on any backend differs from that of `member`, and
    /// rests on fewer than `rise` or `fall` equal results; see
    /// [`Backend::has_tentative_verdict_differing_from`].
    pub(crate) fn has_tentative_verdict_differing_from(&self, member: MemberId) -> bool {
        let unconfirmed = self
            .list
            .iter()
            .filter(|service| service.tally.unconfirmed > 0);
        unconfirmed
            .flat_map(Service::backends)
            .any(|backend| backend.has_tentative_verdict_differing_from(member))
    }

    pub(crate) fn are_listening(&self) -> bool {
        self.list.iter().all(Service::is_listening)
    }

    pub(crate) fn is_sweep_complete(&self) -> bool {
        self.list.iter().all(Service::is_sweep_complete)
    }

    /// The state of a `[[check]]` on this node.
    pub fn check_result(&self, id: CheckId) -> CheckResult {
        let result = |check: &Health| CheckResult {
            verdict: check.verdict(),
            number: check.number,
        };
        self.checks.get(&id).map(result).unwrap_or_default()
    }

    /// Why a `[[check]]` fails. `None` unless it is down.
    pub fn check_failure(&self, id: CheckId) -> Option<&CommandFailure> {
        self.checks.get(&id)?.failure()
    }

    /// The state of a tracked service or check. A service is up while it is healthy.
    pub(crate) fn tracked_result(&self, tracked: Tracked) -> CheckResult {
        match tracked {
            Tracked::Service(id) => self.get(id).and_then(Service::is_healthy).into(),
            Tracked::Check(id) => self.check_result(id),
        }
    }

    /// Whether `tracked` is a service or check that a reload has added, and that has no result yet.
    pub(crate) fn awaits_first_result(&self, tracked: Tracked) -> bool {
        self.added.contains(&tracked) && self.tracked_result(tracked).verdict == Verdict::Unknown
    }

    /// The services that a VIP tracks.
    pub(crate) fn tracked_by(&self, vip: &VipSettings) -> impl Iterator<Item = &Service> {
        vip.track.iter().filter_map(|(tracked, _)| match tracked {
            Tracked::Service(id) => self.get(*id),
            Tracked::Check(_) => None,
        })
    }

    /// The backends that get the new clients of each service.
    pub fn pools(&self) -> Pools {
        let services = self.list.iter().zip(self.settings.iter());
        services
            .map(|(service, settings)| (settings.id, service.pool(settings)))
            .collect()
    }

    /// The backends that get the new clients of one service.
    pub fn pool(&self, id: ServiceId) -> Option<Arc<Pool>> {
        let position = *self.positions.services.get(&id)?;
        Some(self.list[position].pool(&self.settings[position]))
    }

    /// The service with this id.
    pub fn get(&self, id: ServiceId) -> Option<&Service> {
        self.list.get(*self.positions.services.get(&id)?)
    }

    pub(crate) fn get_mut(&mut self, id: ServiceId) -> Option<&mut Service> {
        self.list.get_mut(*self.positions.services.get(&id)?)
    }

    /// The backend with this id, and the service to which it belongs.
    pub fn backend(&self, id: BackendId) -> Option<(&Service, &Backend)> {
        let (service, position) = *self.positions.backends.get(&id)?;
        Some((&self.list[service], &self.list[service].backends[position]))
    }

    fn change_backend<T>(
        &mut self,
        id: BackendId,
        change: impl FnOnce(&mut Backend) -> T,
    ) -> Option<T> {
        let (service, position) = *self.positions.backends.get(&id)?;
        Some(self.list[service].change_backend(position, change))
    }
}

impl<'a> IntoIterator for &'a Services {
    type Item = &'a Service;
    type IntoIter = std::slice::Iter<'a, Service>;

    fn into_iter(self) -> Self::IntoIter {
        self.list.iter()
    }
}

impl Deref for Services {
    type Target = [Service];

    fn deref(&self) -> &[Service] {
        &self.list
    }
}

/// Each backend has its own settings, and there can be thousands.
fn without_backends(services: &[ServiceSettings]) -> Arc<[ServiceSettings]> {
    let copies = services.iter().map(|service| ServiceSettings {
        backends: Vec::new(),
        ..service.clone()
    });
    copies.collect()
}

fn report_backend_change(backend: BackendId, change: Option<VerdictChange>, effects: &mut Effects) {
    let Some(change) = change else { return };
    effects.advertise_now = true;
    effects.push(Output::PoolsChanged);
    if change.from != change.to {
        effects.push(Output::BackendChanged { backend, change });
    }
}
