//! The state of one backend on this node. It follows from the backend's endpoints: the backend is
//! up if one of them is.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::MemberVerdicts;
use super::endpoint::{CheckRun, Endpoint};
use crate::model::{
    AddressOverrides, AdminState, AgentAdvice, BackendAddress, BackendId, BackendSettings,
    CheckFailure, MAX_GROUP_ADDRESSES, MemberId, ResolvedAddress, Time, Verdict, VerdictChange,
};

/// The state of one backend on this node.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Backend {
    settings: BackendSettings,
    /// The backend's addresses that are in use. A name without an address has one endpoint
    /// without an address. Only a backend with `register` can have none.
    endpoints: Vec<Endpoint>,
    /// The addresses that the latest DNS lookup has found, until their health checks have a
    /// verdict. Meanwhile clients still use `endpoints`. Empty at all other times.
    next_endpoints: Vec<Endpoint>,
    /// Why the latest lookup of the name has failed. The last known addresses stay in use.
    pub(super) lookup_failure: Option<String>,
    /// Each member's verdict (up, down or unknown) on this backend, including this node's.
    #[serde(skip)]
    pub(super) views: MemberVerdicts,
    /// The backend's health checks keep failing on this node while they pass on another. See
    /// [`Self::is_down_here_but_up_on_peer`].
    pub(super) is_lost: bool,
    /// The members that have lost the backend, and have not reached it since. A member forgets that
    /// when it restarts.
    pub(super) lost_by: BTreeSet<MemberId>,
    /// The state that operators have set for the backend: ready, drain or maint.
    admin: AdminState,
    /// The weight that operators have set. `None` if the configured one applies.
    weight: Option<u16>,
    /// What operators have set for single addresses, also for those that the name lacks now.
    address_overrides: AddressOverrides,
    /// The addresses that have left the backend, the latest one last. They can still have connections.
    former_addresses: Vec<SocketAddr>,
    /// The service has a writer, and that is another server.
    pub(super) is_standby: bool,
    /// The backend has failed as the writer, and may lack the later writes.
    pub(super) is_stale: bool,
}

/// How many former addresses a backend remembers: as many as it can lose at once.
const FORMER_ADDRESSES: usize = MAX_GROUP_ADDRESSES;

/// The effect of an operator override on a backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum AdminChange {
    /// The override changes only the distribution of new connections. The health checks are
    /// unaffected.
    Pools,
    /// Maintenance begins: the distribution of new connections changes, and the health checks stop.
    PauseChecks,
    /// Maintenance or a drain ends: the backend's health is unknown, and its health checks start again
    /// at once.
    RestartChecks,
}

impl Backend {
    /// Creates a backend that has had no health check yet, so its verdict is `Unknown`.
    pub(super) fn new(settings: &BackendSettings) -> Self {
        let new = Endpoint::new(settings);
        let endpoints = match &settings.address {
            BackendAddress::Fixed(_) | BackendAddress::Name(_) => vec![new],
            BackendAddress::List(list) => list
                .iter()
                .map(|at| new.clone().with_address(*at))
                .collect(),
            BackendAddress::Registered(_) => Vec::new(),
        };
        Self {
            endpoints,
            settings: settings.clone(),
            ..Self::default()
        }
    }

    /// Applies new settings. The backend keeps its health unless its address changes. At a new
    /// address a backend that was up is unchecked, and one that was down needs `rise` successes.
    /// In a group, each address that stays keeps its health.
    pub(super) fn reload(&mut self, settings: &BackendSettings, me: MemberId) {
        let has_moved = self.settings.address != settings.address;
        self.settings = settings.clone();
        if let BackendAddress::List(addresses) = &settings.address {
            if has_moved {
                self.set_group(addresses, false, me);
            }
        } else if has_moved && !self.is_registered() {
            let sweep_complete = self.is_checked_in_current_sweep();
            let mut endpoint = Endpoint::new(settings);
            if self.verdict() == Verdict::Down {
                endpoint.mark_down_until_rise_checks_pass([]);
            }
            self.endpoints = vec![endpoint];
            self.next_endpoints.clear();
            self.lookup_failure = None;
            self.is_lost = false;
            self.lost_by.clear();
            self.set_sweep_complete(sweep_complete);
        }
        for endpoint in self.all_endpoints() {
            endpoint.set_thresholds(settings.rise, settings.fall);
            if !settings.has_agent {
                endpoint.advice = AgentAdvice::default();
            }
        }
        // Members send their verdicts as a list in the order of their configuration. That order may
        // differ until they have reloaded, too, so drop their verdicts.
        self.views = MemberVerdicts::default();
        self.views.set_verdict(me, self.verdict());
    }

    /// Replaces the endpoints by addresses from the file or from commands. Known ones keep their state,
    /// and a new one gets clients after its first successful check. A node that `is_starting` waits for
    /// that check. Returns the verdicts before and after if the backend's use changes.
    pub(super) fn set_group(
        &mut self,
        addresses: &[SocketAddr],
        is_starting: bool,
        me: MemberId,
    ) -> Option<VerdictChange> {
        let known: BTreeMap<_, _> = (self.endpoints.iter())
            .filter_map(|one| Some((one.address()?, one)))
            .collect();
        let mut kept = addresses.iter().filter_map(|address| known.get(address));
        let mut new = Endpoint::new(&self.settings);
        if !is_starting {
            new.checked_in_sweep = self.is_checked_in_current_sweep();
            // If all healthy addresses are replaced at once, the clients wait for the first checks.
            if self.verdict() == Verdict::Down || kept.any(|old| old.verdict() == Verdict::Up) {
                new.mark_down_until_first_check(self.settings.rise);
            }
        }
        let endpoints = addresses.iter().map(|address| {
            let endpoint = known.get(address).copied().unwrap_or(&new);
            let mut endpoint = endpoint.clone().with_address(*address);
            (endpoint.admin, endpoint.weight) = self.override_of(*address);
            endpoint
        });
        let endpoints = endpoints.collect();
        self.apply_change(me, |backend| {
            backend.next_endpoints.clear();
            backend.replace_endpoints(endpoints);
        })
    }

    fn replace_endpoints(&mut self, endpoints: Vec<Endpoint>) {
        let present: BTreeSet<_> = endpoints.iter().filter_map(Endpoint::address).collect();
        let before = std::mem::replace(&mut self.endpoints, endpoints);
        let former = &mut self.former_addresses;
        former.extend(before.iter().filter_map(Endpoint::address));
        former.retain(|address| !present.contains(address));
        former.drain(..former.len().saturating_sub(FORMER_ADDRESSES));
    }

    /// Replaces the endpoints by the addresses that the lookup of `name` has found. Known addresses
    /// keep their state. Returns the verdicts before and after if the backend's use changes.
    ///
    /// A new address needs `rise` successes, because it can be a former primary database that has
    /// not learned its new role yet. In two cases the first result decides instead: the backend is
    /// still unchecked, or it is up and loses all its healthy addresses, so that it would be down
    /// meanwhile.
    pub fn apply_resolved_addresses(
        &mut self,
        name: &str,
        addresses: &[ResolvedAddress],
        me: MemberId,
    ) -> Option<VerdictChange> {
        // Ignore a late result for a name that a reload has replaced.
        let is_current =
            matches!(&self.settings.address, BackendAddress::Name(current) if current == name);
        if !is_current || addresses.is_empty() {
            return None;
        }
        let mut new = Endpoint::new(&self.settings);
        new.checked_in_sweep = self.is_checked_in_current_sweep();
        if self
            .endpoints
            .iter()
            .any(|endpoint| endpoint.address().is_some())
        {
            new.require_slow_start();
        }
        let found: BTreeSet<_> = addresses.iter().map(|one| Some(one.address)).collect();
        let stays = |old: &&Endpoint| found.contains(&old.address());
        let (kept, replaced): (Vec<_>, Vec<_>) = self.endpoints.iter().partition(stays);
        if self.verdict() == Verdict::Down || kept.iter().any(|old| old.verdict() == Verdict::Up) {
            new.mark_down_until_rise_checks_pass(replaced);
        }
        let known = self.next_endpoints.iter().chain(&self.endpoints);
        let known: BTreeMap<_, _> = known.map(|one| (one.address(), one)).collect();
        let endpoints = addresses.iter().map(|resolved| {
            let known = known.get(&Some(resolved.address)).copied();
            let mut endpoint = known
                .unwrap_or(&new)
                .clone()
                .with_resolved_address(*resolved);
            (endpoint.admin, endpoint.weight) = self.override_of(resolved.address);
            endpoint
        });
        let endpoints = endpoints.collect();
        self.apply_change(me, |backend| backend.next_endpoints = endpoints)
    }

    /// Records the result of an endpoint's health check. Returns the verdicts before and after if
    /// the backend's use changes.
    pub(super) fn record_check(
        &mut self,
        run: &CheckRun<'_>,
        me: MemberId,
    ) -> Option<VerdictChange> {
        if self.admin == AdminState::Maint {
            // Ignore the result of a check that began before the maintenance.
            return None;
        }
        let slow_start = self.settings.slow_start;
        self.apply_change(me, |backend| {
            for endpoint in backend.endpoints_at(run.address) {
                endpoint.record_check(run, slow_start);
            }
        })
    }

    /// Records that a health check or a client's connect to `address` began at `at`, and whether it
    /// has failed. The time of a failure is needed to compare it with other nodes' results.
    pub(super) fn record_check_or_connect_time(
        &mut self,
        address: Option<SocketAddr>,
        fails: bool,
        at: Time,
    ) {
        for endpoint in self.endpoints_at(address) {
            let is_refused = endpoint.advice.is_down || !endpoint.is_allowed_by_agent();
            endpoint.failed_at = (fails || is_refused).then_some(at);
        }
    }

    /// Whether the result of this health check would change nothing, so that
    /// [`record_check`](Self::record_check) can be skipped.
    pub(super) fn is_unchanged_by(&self, run: &CheckRun<'_>) -> bool {
        let checked = self.endpoint(run.address);
        self.next_endpoints.is_empty()
            && checked.is_none_or(|endpoint| endpoint.is_unchanged_by(run, &self.settings))
    }

    /// Records the result of the agent check of one of the backend's addresses. Returns the
    /// backend's verdicts before and after if its use changes.
    pub fn record_agent_report(
        &mut self,
        address: SocketAddr,
        advice: AgentAdvice,
        me: MemberId,
    ) -> Option<VerdictChange> {
        self.apply_change(me, |backend| {
            for endpoint in backend.endpoints_at(Some(address)) {
                endpoint.advice = advice;
            }
        })
    }

    /// Records why the agent of an endpoint reports it as down.
    pub(super) fn record_agent_failure(
        &mut self,
        address: SocketAddr,
        failure: Option<&CheckFailure>,
    ) {
        let endpoints = self.endpoints_at(Some(address));
        endpoints.for_each(|endpoint| endpoint.record_failure_reason(failure));
    }

    /// Applies `change`, and switches to newly resolved addresses once they have a verdict. Returns
    /// the backend's verdicts before and after if anything has changed that affects its clients.
    fn apply_change(
        &mut self,
        me: MemberId,
        change: impl FnOnce(&mut Self),
    ) -> Option<VerdictChange> {
        let uses = |backend: &Self| -> Vec<_> {
            let is_ready = backend.admin == AdminState::Ready;
            let endpoints = backend.endpoints.iter();
            endpoints
                .map(|one| {
                    let is_used = one.is_up_and_not_ejected() && is_ready;
                    (
                        one.address(),
                        one.verdict(),
                        is_used,
                        one.has_failed_or_overdue_connect(),
                        one.priority,
                        one.share(),
                        one.advice,
                    )
                })
                .collect()
        };
        let before = (self.verdict(), uses(self));
        change(self);
        let is_decided = combined_verdict(&self.next_endpoints) != Verdict::Unknown
            || before.0 == Verdict::Unknown;
        if !self.next_endpoints.is_empty() && is_decided {
            let next = std::mem::take(&mut self.next_endpoints);
            self.replace_endpoints(next);
        }
        let after = (self.verdict(), uses(self));
        self.views.set_verdict(me, after.0);
        (before != after).then_some(VerdictChange {
            from: before.0,
            to: after.0,
        })
    }

    /// Ejects an endpoint after a client's connection to it has failed: other backends are
    /// preferred until its next successful health check. Returns `false` if that changes nothing.
    pub fn eject(&mut self, address: SocketAddr) -> bool {
        // Don't eject a backend in maintenance. It has no health checks that could end the
        // ejection.
        if self.admin == AdminState::Maint {
            return false;
        }
        let failed = self.endpoints_at(Some(address));
        failed
            .map(Endpoint::eject)
            .filter(|has_changed| *has_changed)
            .count()
            > 0
    }

    /// Records the time of a client's failed connect to this address.
    pub(super) fn record_failed_connect(&mut self, address: SocketAddr, now: Time) {
        for endpoint in self.endpoints_at(Some(address)) {
            endpoint.record_failed_connect(now);
        }
    }

    /// Prefers other endpoints after a client's connect to this address has been overdue. Returns
    /// `false` if that changes nothing.
    pub(super) fn record_overdue_connect(&mut self, address: SocketAddr) -> bool {
        // A backend in maintenance has no health checks that could end the overdue state.
        if self.admin == AdminState::Maint {
            return false;
        }
        let mut has_changed = false;
        for endpoint in self.endpoints_at(Some(address)) {
            has_changed |= !endpoint.has_failed_or_overdue_connect();
            endpoint.is_overdue = true;
        }
        has_changed
    }

    /// Records that a client has been connected to an address. Returns `false` if no connect to it
    /// had failed or been overdue.
    pub(super) fn record_successful_connect(&mut self, address: SocketAddr, now: Time) -> bool {
        let mut has_changed = false;
        for endpoint in self.endpoints_at(Some(address)) {
            has_changed |= endpoint.needs_report_of_next_connect();
            endpoint.record_successful_connect(now);
        }
        has_changed
    }

    /// Whether this node reaches the backend, and has had no failed or late check of the addresses that
    /// it reaches for five minutes, or since its start.
    pub(crate) fn has_steady_checks(&self, now: Time) -> bool {
        let mut reached = self
            .endpoints
            .iter()
            .filter(|one| one.is_up_and_not_ejected());
        self.is_up_and_not_ejected() && reached.all(|endpoint| endpoint.steadiness.is_steady(now))
    }

    /// Whether this node has *lost* the backend: its health checks have failed here for 15 s, while
    /// they passed reliably on another node. That ends when it passes them here again.
    pub fn is_down_here_but_up_on_peer(&self) -> bool {
        self.is_lost
    }

    /// Whether the health checks count all addresses as down. The report of an agent is ignored.
    pub(super) fn fails_checks(&self) -> bool {
        self.endpoints.iter().all(Endpoint::fails_checks)
    }

    /// Whether all checks of all addresses have failed for this long, and at least `fall` times.
    pub(super) fn has_failed_for(&self, time: Duration) -> bool {
        self.has_full_rise_or_fall_streak()
            && self.endpoints.iter().all(|one| one.has_failed_for(time))
    }

    /// Whether one of the backend's addresses had passed a health check by `time`, and has failed
    /// none since.
    pub(super) fn has_passed_since(&self, time: Time) -> bool {
        self.endpoints.iter().any(|one| one.has_passed_since(time))
    }

    /// Whether an address is up, and has passed its latest health check.
    pub(crate) fn has_passing_address(&self) -> bool {
        (self.endpoints.iter()).any(|one| one.verdict() == Verdict::Up && !one.last_check_failed)
    }

    /// For how long all checks of an address that is down have failed. `None` for any other address, and
    /// for one in maintenance, whose server an operator may have stopped.
    pub(crate) fn time_of_failures(&self, address: SocketAddr) -> Option<Duration> {
        let endpoint = self.endpoint(Some(address))?;
        let is_down = endpoint.fails_checks() && endpoint.admin != AdminState::Maint;
        endpoint.time_of_failures().filter(|_| is_down)
    }

    /// What operators have set: the state, the weight, and both for single addresses.
    pub(super) fn overrides(&self) -> (AdminState, Option<u16>, &AddressOverrides) {
        (self.admin, self.weight, &self.address_overrides)
    }

    pub(super) fn has_override(&self) -> bool {
        self.overrides() != (AdminState::Ready, None, &AddressOverrides::new())
    }

    /// Applies the state (ready, drain or maint) and the weight that operators have set for the
    /// backend. Returns the effect, or `None` if both are the same as before.
    pub(super) fn apply_override(
        &mut self,
        admin: AdminState,
        weight: Option<u16>,
        me: MemberId,
    ) -> Option<AdminChange> {
        if (self.admin, self.weight) == (admin, weight) {
            return None;
        }
        let before = std::mem::replace(&mut self.admin, admin);
        self.weight = weight;
        let has_no_results = (before == AdminState::Maint) != (admin == AdminState::Maint);
        // A drained server is usually restarted, and its last checks may be from before that.
        let has_old_results = (before, admin) == (AdminState::Drain, AdminState::Ready)
            && !self.settings.has_no_check;
        if !has_no_results && !has_old_results {
            return Some(AdminChange::Pools);
        }
        self.apply_change(me, |backend| {
            for endpoint in backend.all_endpoints() {
                endpoint.reset_health();
                if has_no_results {
                    endpoint.require_slow_start();
                }
            }
        });
        // Count the backend as checked, so that a running node stays ready without waiting for the
        // first result. A backend that a reload adds is treated in the same way.
        self.set_sweep_complete(true);
        Some(if admin == AdminState::Maint {
            AdminChange::PauseChecks
        } else {
            AdminChange::RestartChecks
        })
    }

    /// Like [`apply_override`](Self::apply_override), for single addresses. Their health
    /// checks continue during a maintenance.
    pub(super) fn apply_address_overrides(
        &mut self,
        overrides: AddressOverrides,
        me: MemberId,
    ) -> Option<AdminChange> {
        if self.address_overrides == overrides {
            return None;
        }
        let has_checks = !self.settings.has_no_check && self.admin != AdminState::Maint;
        let mut change = AdminChange::Pools;
        self.apply_change(me, |backend| {
            for endpoint in backend.all_endpoints() {
                let (admin, weight) = endpoint
                    .address()
                    .and_then(|address| overrides.get(&address).copied())
                    .unwrap_or_default();
                let before = std::mem::replace(&mut endpoint.admin, admin);
                endpoint.weight = weight;
                // The server was probably restarted, and its last checks may be from before that.
                if has_checks && before != AdminState::Ready && admin == AdminState::Ready {
                    endpoint.reset_health();
                    if before == AdminState::Maint {
                        endpoint.require_slow_start();
                    }
                    change = AdminChange::RestartChecks;
                }
            }
        });
        self.address_overrides = overrides;
        Some(change)
    }

    pub(super) fn override_of(&self, address: SocketAddr) -> (AdminState, Option<u16>) {
        self.address_overrides
            .get(&address)
            .copied()
            .unwrap_or_default()
    }

    /// The addresses that the backend lacks now, but that it has had lately or that have an override.
    pub fn absent_addresses(&self) -> BTreeSet<SocketAddr> {
        let known = self
            .former_addresses
            .iter()
            .chain(self.address_overrides.keys())
            .copied();
        let mut absent: BTreeSet<_> = known.collect();
        for address in self.endpoints.iter().filter_map(Endpoint::address) {
            absent.remove(&address);
        }
        absent
    }

    /// Advances the slow start of the backend's endpoints. Returns whether the share of one has
    /// changed.
    pub fn continue_slow_start(&mut self, now: Time) -> bool {
        let slow_start = self.settings.slow_start;
        let changes = self
            .all_endpoints()
            .map(|endpoint| endpoint.continue_slow_start(slow_start, now));
        changes.filter(|has_changed| *has_changed).count() > 0
    }

    /// When the slow start next increases the share of one of the backend's addresses. `None`
    /// without a slow start.
    pub fn next_slow_start_step_at(&self) -> Option<Time> {
        self.endpoints
            .iter()
            .filter_map(Endpoint::next_slow_start_step_at)
            .min()
    }

    /// Sets whether every address of the backend counts as checked in the current sweep (one health
    /// check of every backend). A node needs a complete sweep before it may hold VIPs.
    pub(super) fn set_sweep_complete(&mut self, is_complete: bool) {
        self.all_endpoints()
            .for_each(|endpoint| endpoint.checked_in_sweep = is_complete);
    }

    /// Whether every address of the backend has been checked since the current sweep (one health
    /// check of every backend) began. Always true in maintenance, which has no checks.
    pub(super) fn is_checked_in_current_sweep(&self) -> bool {
        self.admin == AdminState::Maint
            || self
                .endpoints
                .iter()
                .all(|endpoint| endpoint.checked_in_sweep)
    }

    /// Whether each of the backend's addresses has failed its last health check, or is reported as
    /// down by its agent.
    pub fn last_checks_failed(&self) -> bool {
        self.endpoints
            .iter()
            .all(|endpoint| endpoint.last_check_failed || endpoint.advice.is_down)
    }

    /// Whether each of the backend's addresses has failed its last health check, and clients fail
    /// there too or would do so. This is stricter than [`Self::last_checks_failed`].
    pub fn fails_last_check_and_client_connects(&self) -> bool {
        if self.settings.has_no_check {
            // Such a backend is tested only after a client has failed.
            return self.last_checks_failed();
        }
        self.endpoints.iter().all(|endpoint| {
            endpoint.fails_last_check_and_client_connects(&self.settings) || endpoint.advice.is_down
        })
    }

    /// Whether the backend passes its health checks, but clients' connects have failed for 10 s at
    /// each of its addresses that is up; see [`Endpoint::keeps_refusing_clients`].
    pub fn keeps_refusing_clients(&self, now: Time) -> bool {
        let mut up = self
            .endpoints
            .iter()
            .filter(|one| one.verdict() == Verdict::Up);
        self.verdict() == Verdict::Up
            && up.all(|one| one.keeps_refusing_clients(&self.settings, now))
    }

    fn all_endpoints(&mut self) -> impl Iterator<Item = &mut Endpoint> {
        self.endpoints.iter_mut().chain(&mut self.next_endpoints)
    }

    fn endpoints_at(&mut self, address: Option<SocketAddr>) -> impl Iterator<Item = &mut Endpoint> {
        self.all_endpoints()
            .filter(move |endpoint| endpoint.address() == address)
    }

    /// The backend's id.
    pub fn id(&self) -> BackendId {
        self.settings.id
    }

    /// The backend's configured name.
    pub fn name(&self) -> &str {
        &self.settings.name
    }

    /// The backend's present addresses, each with its health. An unresolved DNS name has an endpoint
    /// without an address.
    pub fn endpoints(&self) -> &[Endpoint] {
        &self.endpoints
    }

    /// The endpoint in use at this address.
    pub(super) fn endpoint(&self, address: Option<SocketAddr>) -> Option<&Endpoint> {
        // Most large groups are sorted.
        let found = self
            .endpoints
            .binary_search_by_key(&address, Endpoint::address);
        let found = found.ok().map(|at| &self.endpoints[at]);
        found.or_else(|| self.endpoints.iter().find(|one| one.address() == address))
    }

    /// Whether the backend can have several addresses, which commands can name one by one.
    pub fn is_group(&self) -> bool {
        !matches!(self.settings.address, BackendAddress::Fixed(_))
    }

    /// Whether commands add and remove the backend's addresses.
    pub fn is_registered(&self) -> bool {
        matches!(self.settings.address, BackendAddress::Registered(_))
    }

    /// Whether the backend has had no address since this node's start.
    pub fn awaits_first_address(&self) -> bool {
        self.endpoints.is_empty() && self.former_addresses.is_empty()
    }

    /// Whether the backend is configured by a DNS name instead of an address.
    fn has_dns_name(&self) -> bool {
        matches!(self.settings.address, BackendAddress::Name(_))
    }

    /// Whether the backend still has this address, so that a health check's result for it counts.
    /// `None` stands for a name without an address.
    pub fn has_endpoint(&self, address: Option<SocketAddr>) -> bool {
        self.endpoint(address).is_some()
            || self
                .next_endpoints
                .iter()
                .any(|one| one.address() == address)
    }

    /// Whether the backend counts as up, down or unknown by this node's health checks and agent
    /// checks. It is up if one of its addresses is.
    pub fn verdict(&self) -> Verdict {
        combined_verdict(&self.endpoints)
    }

    /// Whether this node's verdict on the backend differs from that of `member`, and rests on fewer
    /// than `rise` or `fall` equal results.
    pub(crate) fn has_tentative_verdict_differing_from(&self, member: MemberId) -> bool {
        !self.has_full_rise_or_fall_streak() && self.views.get(member) != self.verdict()
    }

    pub(super) fn has_full_rise_or_fall_streak(&self) -> bool {
        self.endpoints
            .iter()
            .all(|endpoint| endpoint.has_full_rise_or_fall_streak(&self.settings))
    }

    /// Whether this node reaches the backend: one of its addresses is up, and isn't ejected by a
    /// client's failed connection.
    pub fn is_up_and_not_ejected(&self) -> bool {
        self.endpoints.iter().any(Endpoint::is_up_and_not_ejected)
    }

    /// Whether the backend has addresses, and each is down or ejected by a client's failed connection.
    pub(super) fn is_down_or_ejected(&self) -> bool {
        !self.endpoints.is_empty() && self.endpoints.iter().all(Endpoint::is_down_or_ejected)
    }

    /// Whether the backend is healthy and not drained. It still gets no clients with a weight of 0,
    /// or as a backup while another backend serves.
    pub fn is_usable(&self) -> bool {
        self.admin == AdminState::Ready && self.endpoints.iter().any(Endpoint::is_usable)
    }

    /// Whether the backend counts for its service's health. A node may use no other server than the writer.
    pub(super) fn serves(&self) -> bool {
        self.is_usable() && !self.is_standby
    }

    /// Whether the backend is up, but its agent allows no new connections.
    pub fn is_drained_by_agent(&self) -> bool {
        self.verdict() == Verdict::Up && !self.endpoints.iter().any(Endpoint::is_allowed_by_agent)
    }

    /// Whether the backend waits for its first health check, and gets new connections as soon as
    /// that succeeds.
    pub fn awaits_first_health_check(&self) -> bool {
        self.verdict() == Verdict::Unknown && self.admin_state() == AdminState::Ready
    }

    /// The addresses that share new connections, each with its fraction of the backend's weight.
    /// The fractions add up to less than 1 during a slow start, or if an agent asks for fewer
    /// connections. With `weight_per_address`, each is about 1.
    pub fn weighted_addresses(&self) -> Vec<(SocketAddr, f64)> {
        let is_preferred = self.test_of_preference();
        let endpoints = || self.endpoints.iter().filter(|one| is_preferred(one));
        let fraction = self.divide_weight(endpoints());
        endpoints()
            .filter_map(|endpoint| Some((endpoint.address()?, fraction(endpoint))))
            .collect()
    }

    /// Returns the function that gives each endpoint of `group` its fraction of the backend's weight.
    pub(super) fn divide_weight<'a>(
        &self,
        group: impl Iterator<Item = &'a Endpoint>,
    ) -> impl Fn(&Endpoint) -> f64 {
        let is_per_address = self.settings.weight_per_address;
        let own_weight = move |endpoint: &Endpoint| endpoint.weight.filter(|_| is_per_address);
        let (count, shares) = group
            .filter(|one| own_weight(one).is_none())
            .fold((0.0, 0.0), |(count, shares): (f64, f64), one| {
                (count + 1.0, shares + f64::from(one.share()))
            });
        let whole = if is_per_address { count } else { 1.0 };
        let weight = f64::from(self.weight().max(1));
        move |endpoint| {
            let fraction = match own_weight(endpoint) {
                Some(own) => f64::from(own) / weight,
                None => whole * f64::from(endpoint.share()) / shares,
            };
            fraction * endpoint.share_factor()
        }
    }

    /// The backend's addresses that get new connections only if no other backend of the service can
    /// take them. First come those with a worse SRV priority, then those that are up but have had a
    /// client's failed or overdue connect.
    pub(super) fn last_resort_addresses(&self) -> Vec<SocketAddr> {
        let is_ready = self.admin == AdminState::Ready;
        let is_up = |endpoint: &&Endpoint| {
            is_ready && endpoint.verdict() == Verdict::Up && endpoint.may_get_clients()
        };
        let is_preferred = self.test_of_preference();
        let mut endpoints: Vec<&Endpoint> = self
            .endpoints
            .iter()
            .filter(is_up)
            .filter(|endpoint| !is_preferred(endpoint))
            .collect();
        endpoints
            .sort_by_key(|endpoint| (endpoint.has_failed_or_overdue_connect(), endpoint.priority));
        endpoints
            .into_iter()
            .filter_map(Endpoint::address)
            .collect()
    }

    /// Returns the test whether an endpoint is usable, answers in time, and has the best priority of those.
    fn test_of_preference(&self) -> impl Fn(&Endpoint) -> bool {
        let is_prompt = |endpoint: &Endpoint| endpoint.is_usable() && !endpoint.is_overdue;
        let used = self.endpoints.iter().filter(|endpoint| is_prompt(endpoint));
        let best = used.map(|endpoint| endpoint.priority).min();
        let best = best.filter(|_| self.admin == AdminState::Ready);
        move |endpoint| is_prompt(endpoint) && Some(endpoint.priority) == best
    }

    /// The state that operators have set for the backend, or for all of its addresses.
    pub fn admin_state(&self) -> AdminState {
        if self
            .endpoints
            .iter()
            .any(|one| one.admin == AdminState::Ready)
        {
            return self.admin;
        }
        let of_addresses = self.endpoints.iter().map(|endpoint| endpoint.admin).min();
        self.admin.max(of_addresses.unwrap_or_default())
    }

    /// The weight that operators have set, or else the configured one.
    pub fn weight(&self) -> u16 {
        self.weight.unwrap_or(self.settings.weight)
    }

    /// The backend's settings from the configuration file.
    pub fn settings(&self) -> &BackendSettings {
        &self.settings
    }

    /// The connection limit of one of the backend's addresses: the one that its agent has set, or
    /// else the configured one. `None` for no limit.
    pub(crate) fn max_connections(&self, address: SocketAddr) -> Option<usize> {
        let endpoint = self.endpoint(Some(address));
        match endpoint.and_then(|endpoint| endpoint.advice.max_connections) {
            Some(limit) => (limit > 0).then_some(limit as usize),
            None => self.settings.max_connections,
        }
    }

    /// Why the backend is down. `None` if it isn't.
    pub fn failure(&self) -> Option<&CheckFailure> {
        if self.endpoints.is_empty() {
            return Some(&CheckFailure::NoAddress);
        }
        let first = self.endpoints.iter().find_map(Endpoint::failure);
        if self.verdict() == Verdict::Down {
            first
        } else {
            None
        }
    }

    /// The addresses that are down while the backend is up, each with the reason.
    ///
    /// A new address that only awaits `rise` has not failed. For a name, a family counts only once one
    /// of its addresses has been up: many names have IPv6 addresses on which the servers don't
    /// listen, or to which the node has no route.
    pub fn failed_addresses(&self) -> impl Iterator<Item = (SocketAddr, &CheckFailure)> {
        let is_up = self.verdict() == Verdict::Up;
        let proven = self.endpoints.iter().filter(|other| other.has_been_up());
        let families: BTreeSet<_> = proven
            .filter_map(|one| Some(one.address()?.is_ipv4()))
            .collect();
        self.endpoints.iter().filter_map(move |endpoint| {
            // An operator may stop the server of a drained address.
            if !is_up || endpoint.admin != AdminState::Ready {
                return None;
            }
            let failure = endpoint.failure()?;
            let address = endpoint.address()?;
            let counts = families.contains(&address.is_ipv4())
                || !self.has_dns_name()
                || *failure == CheckFailure::Loop;
            counts.then_some((address, failure))
        })
    }

    /// Why the latest DNS lookup of the backend's name has failed. `None` if it has succeeded, or
    /// if the backend has a fixed address.
    pub fn lookup_failure(&self) -> Option<&str> {
        if self.has_dns_name() {
            self.lookup_failure.as_deref()
        } else {
            None
        }
    }

    /// The addresses that the health checks count as down.
    pub fn addresses_down(&self) -> Vec<Option<SocketAddr>> {
        let all = self.endpoints.iter().chain(&self.next_endpoints);
        all.filter(|endpoint| endpoint.fails_checks())
            .map(Endpoint::address)
            .collect()
    }

    /// Each member's verdict (up, down or unknown) on this backend, including this node's.
    pub fn member_verdicts(&self) -> &MemberVerdicts {
        &self.views
    }
}

/// The verdict of a backend with these endpoints: up if one is up, down if all are down, and
/// otherwise unknown. Drained addresses count only if there is no other one.
fn combined_verdict(endpoints: &[Endpoint]) -> Verdict {
    let best = endpoints.iter().map(|endpoint| endpoint.admin).min();
    let is_one = |verdict| {
        endpoints
            .iter()
            .filter(|endpoint| Some(endpoint.admin) == best)
            .any(|endpoint| endpoint.verdict() == verdict)
    };
    [Verdict::Up, Verdict::Unknown]
        .into_iter()
        .find(|verdict| is_one(*verdict))
        .unwrap_or(Verdict::Down)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const ME: MemberId = MemberId(1);
    const NAME: &str = "db.example:5432";

    fn address(host: u8) -> SocketAddr {
        ([192, 0, 2, host], 5432).into()
    }

    fn settings(slow_start: Duration) -> BackendSettings {
        BackendSettings {
            id: BackendId(1),
            name: "db".into(),
            address: BackendAddress::Name(NAME.into()),
            check_interval: Duration::from_secs(2),
            rise: 1,
            fall: 1,
            slow_start,
            has_agent: true,
            weight: 1,
            ..BackendSettings::default()
        }
    }

    fn at(seconds: u64) -> Time {
        Time::ZERO + Duration::from_secs(seconds)
    }

    /// The result of a DNS lookup. Each address is given as host number, priority and share.
    fn resolved(addresses: &[(u8, u16, u16)]) -> Vec<ResolvedAddress> {
        let resolved = |(host, priority, share): &_| ResolvedAddress {
            address: address(*host),
            priority: *priority,
            share: *share,
        };
        addresses.iter().map(resolved).collect()
    }

    impl Backend {
        fn look_up(&mut self, addresses: &[(u8, u16, u16)]) -> Option<VerdictChange> {
            self.apply_resolved_addresses(NAME, &resolved(addresses), ME)
        }

        fn check_host(&mut self, host: u8, success: bool) -> Option<VerdictChange> {
            self.record_check(
                &CheckRun::regular(Some(address(host)), success, Time::ZERO),
                ME,
            )
        }
    }

    /// A backend whose name has these addresses, which are all up.
    fn backend(addresses: &[(u8, u16, u16)]) -> Backend {
        let mut backend = Backend::new(&settings(Duration::ZERO));
        backend.look_up(addresses);
        for (host, ..) in addresses {
            backend.check_host(*host, true);
        }
        backend
    }

    impl Backend {
        fn set_addresses(
            &mut self,
            overrides: &[(u8, AdminState, Option<u16>)],
        ) -> Option<AdminChange> {
            let overrides = overrides
                .iter()
                .map(|(host, state, weight)| (address(*host), (*state, *weight)));
            self.apply_address_overrides(overrides.collect(), ME)
        }
    }

    #[test]
    fn a_drained_address_gets_no_clients_and_is_no_problem_also_after_it_has_left_and_returned() {
        let both = [(1, 0, 1), (2, 0, 1)];
        let mut backend = backend(&both);
        assert_eq!(
            backend.set_addresses(&[(1, AdminState::Drain, None)]),
            Some(AdminChange::Pools)
        );
        assert_eq!(backend.weighted_addresses(), [(address(2), 1.0)]);
        assert_eq!(backend.last_resort_addresses(), []);
        backend.check_host(1, false);
        assert_eq!(backend.failed_addresses().count(), 0);
        backend.look_up(&both[1..]);
        assert_eq!(backend.absent_addresses(), [address(1)].into());
        backend.look_up(&both);
        backend.check_host(1, true);
        assert_eq!(backend.weighted_addresses(), [(address(2), 1.0)]);
        assert_eq!(backend.absent_addresses(), [].into());
    }

    #[test]
    fn an_address_that_is_ready_again_gets_clients_only_after_a_new_check() {
        let mut backend = backend(&[(1, 0, 1), (2, 0, 1)]);
        backend.set_addresses(&[(1, AdminState::Drain, None)]);
        assert_eq!(backend.set_addresses(&[]), Some(AdminChange::RestartChecks));
        assert_eq!(backend.weighted_addresses(), [(address(2), 1.0)]);
        backend.check_host(1, true);
        assert_eq!(backend.weighted_addresses().len(), 2);
    }

    #[test]
    fn an_address_starts_slowly_after_maint_but_not_after_a_drain() {
        for (state, starts_slowly) in [(AdminState::Drain, false), (AdminState::Maint, true)] {
            let mut backend = Backend::new(&settings(Duration::from_secs(30)));
            backend.look_up(&[(1, 0, 1)]);
            backend.check_host(1, true);
            backend.set_addresses(&[(1, state, None)]);
            backend.set_addresses(&[]);
            backend.check_host(1, true);
            assert_eq!(
                backend.next_slow_start_step_at().is_some(),
                starts_slowly,
                "{state:?}"
            );
        }
    }

    #[test]
    fn the_weight_of_an_address_replaces_its_share() {
        let mut backend = backend(&[(1, 0, 1), (2, 0, 1), (3, 0, 9)]);
        backend.set_addresses(&[
            (1, AdminState::Ready, Some(3)),
            (3, AdminState::Ready, Some(0)),
        ]);
        assert_eq!(
            backend.weighted_addresses(),
            [(address(1), 0.75), (address(2), 0.25)]
        );
    }

    #[test]
    fn a_backend_follows_its_addresses_that_are_not_drained() {
        let mut backend = backend(&[(1, 0, 1), (2, 0, 1)]);
        backend.set_addresses(&[(1, AdminState::Drain, None)]);
        backend.check_host(2, false);
        assert_eq!(
            (backend.verdict(), backend.admin_state()),
            (Verdict::Down, AdminState::Ready)
        );
        backend.set_addresses(&[(1, AdminState::Drain, None), (2, AdminState::Maint, None)]);
        assert_eq!(
            (backend.admin_state(), backend.is_usable()),
            (AdminState::Drain, false)
        );
    }

    #[test]
    fn a_backend_remembers_only_the_latest_of_its_former_addresses() {
        let mut backend = backend(&[(0, 0, 1)]);
        let at = |port: usize| SocketAddr::new(address(1).ip(), port as u16);
        let last = FORMER_ADDRESSES + 36;
        for port in 1..=last {
            let mut found = resolved(&[(1, 0, 1)]);
            found[0].address = at(port);
            backend.apply_resolved_addresses(NAME, &found, ME);
            backend.record_check(&CheckRun::regular(Some(at(port)), true, Time::ZERO), ME);
        }
        assert_eq!(backend.absent_addresses(), (36..last).map(at).collect());
    }

    #[test]
    fn the_addresses_that_are_up_share_the_weight_of_the_backend() {
        let mut backend = backend(&[(1, 0, 1), (2, 0, 1), (3, 0, 2)]);
        assert_eq!(
            backend.weighted_addresses(),
            [(address(1), 0.25), (address(2), 0.25), (address(3), 0.5)]
        );
        let change = VerdictChange {
            from: Verdict::Up,
            to: Verdict::Up,
        };
        assert_eq!(
            backend.check_host(3, false),
            Some(change),
            "only the pools change"
        );
        assert_eq!(
            backend.weighted_addresses(),
            [(address(1), 0.5), (address(2), 0.5)]
        );
        assert!(backend.eject(address(1)) && !backend.eject(address(1)));
        assert_eq!(
            (
                backend.weighted_addresses(),
                backend.last_resort_addresses()
            ),
            (vec![(address(2), 1.0)], vec![address(1)])
        );
        assert!(backend.is_usable() && !backend.is_down_or_ejected());
        assert_eq!(backend.check_host(2, false), Some(change));
        assert!(!backend.is_usable() && backend.is_down_or_ejected());
        backend.eject(address(3));
        assert_eq!(
            backend.last_resort_addresses(),
            [address(1)],
            "an address that is down is no last resort"
        );
    }

    #[test]
    fn an_agent_changes_the_share_of_its_backend_and_can_end_its_use() {
        let mut backend = backend(&[(1, 0, 1)]);
        let advise = |backend: &mut Backend, is_down, percent| {
            backend
                .record_agent_report(
                    address(1),
                    AgentAdvice {
                        is_down,
                        percent,
                        max_connections: None,
                    },
                    ME,
                )
                .map(|change| (change.from, change.to))
        };
        assert_eq!(advise(&mut backend, false, 100), None);
        assert_eq!(
            advise(&mut backend, false, 50),
            Some((Verdict::Up, Verdict::Up))
        );
        assert_eq!(backend.weighted_addresses(), [(address(1), 0.5)]);
        advise(&mut backend, false, 0);
        assert!(
            backend.is_drained_by_agent() && !backend.is_usable() && !backend.is_down_or_ejected()
        );
        assert!(
            backend.weighted_addresses().is_empty() && backend.last_resort_addresses().is_empty()
        );
        assert_eq!(
            advise(&mut backend, true, 100),
            Some((Verdict::Up, Verdict::Down))
        );
        assert_eq!(
            backend.check_host(1, true),
            None,
            "the health check alone does not decide"
        );
        assert!(backend.is_down_or_ejected() && backend.last_checks_failed());
        backend.reload(
            &BackendSettings {
                has_agent: false,
                ..settings(Duration::ZERO)
            },
            ME,
        );
        assert_eq!(backend.weighted_addresses(), [(address(1), 1.0)]);
    }

    #[test]
    fn new_addresses_replace_the_earlier_ones_when_one_of_them_is_up() {
        let mut backend = backend(&[(1, 0, 1)]);
        assert_eq!(backend.look_up(&[(2, 0, 1), (3, 0, 1)]), None);
        assert_eq!(backend.weighted_addresses(), [(address(1), 1.0)]);
        assert!(
            backend.is_checked_in_current_sweep(),
            "a complete sweep stays complete"
        );
        assert_eq!(backend.check_host(3, false), None);
        assert_eq!(backend.weighted_addresses(), [(address(1), 1.0)]);
        assert_eq!(
            backend.check_host(2, true),
            Some(VerdictChange {
                from: Verdict::Up,
                to: Verdict::Up
            })
        );
        assert_eq!(backend.weighted_addresses(), [(address(2), 1.0)]);
        backend.look_up(&[(1, 0, 1)]);
        assert_eq!(
            backend.check_host(1, false),
            Some(VerdictChange {
                from: Verdict::Up,
                to: Verdict::Down
            })
        );
    }

    #[test]
    fn known_addresses_keep_their_health_and_the_results_of_an_earlier_name_are_ignored() {
        let mut backend = backend(&[(1, 0, 1), (2, 0, 1)]);
        backend.check_host(2, false);
        assert_eq!(
            backend
                .look_up(&[(2, 0, 1), (1, 0, 1), (3, 0, 1)])
                .map(|change| change.to),
            Some(Verdict::Up)
        );
        let verdicts: Vec<_> = backend.endpoints().iter().map(Endpoint::verdict).collect();
        assert_eq!(verdicts, [Verdict::Down, Verdict::Up, Verdict::Down]);
        assert_eq!(
            backend.apply_resolved_addresses("other.example:5432", &resolved(&[(9, 0, 1)]), ME),
            None
        );
        assert_eq!(backend.look_up(&[]), None);
        assert!(backend.has_endpoint(Some(address(1))) && !backend.has_endpoint(Some(address(9))));
    }

    #[test]
    fn a_check_counts_for_an_address_that_waits_to_replace_the_present_ones() {
        let mut backend = backend(&[(1, 0, 1)]);
        backend.look_up(&[(2, 0, 1)]);
        let counts = [1, 2, 3].map(|host| backend.has_endpoint(Some(address(host))));
        assert_eq!(counts, [true, true, false]);
    }

    #[test]
    fn a_name_without_an_address_is_down_until_an_address_is_up() {
        let mut backend = Backend::new(&settings(Duration::ZERO));
        assert!(!backend.is_checked_in_current_sweep());
        let change = backend.record_check(&CheckRun::regular(None, false, Time::ZERO), ME);
        assert_eq!(change.map(|change| change.to), Some(Verdict::Down));
        assert!(backend.is_checked_in_current_sweep() && backend.weighted_addresses().is_empty());
        assert_eq!(
            backend.look_up(&[(1, 0, 1)]).map(|change| change.to),
            Some(Verdict::Down)
        );
        assert_eq!(
            backend.check_host(1, true),
            Some(VerdictChange {
                from: Verdict::Down,
                to: Verdict::Up
            })
        );
    }

    #[test]
    fn a_new_address_needs_rise_successes_unless_the_backend_moves_while_it_is_up() {
        type Change<'c> = &'c dyn Fn(&mut Backend);
        let named = BackendSettings {
            rise: 3,
            ..settings(Duration::ZERO)
        };
        let fixed = BackendSettings {
            address: BackendAddress::Fixed(address(2)),
            ..named.clone()
        };
        let moves = |backend: &mut Backend| _ = backend.look_up(&[(2, 0, 1)]);
        let grows = |backend: &mut Backend| _ = backend.look_up(&[(1, 0, 1), (2, 0, 1)]);
        let is_reloaded = |backend: &mut Backend| backend.reload(&fixed, ME);
        let rows: [(_, _, Change<'_>, _); 6] = [
            ("down, moves", false, &moves, 3),
            ("down, grows", false, &grows, 3),
            ("down, is reloaded", false, &is_reloaded, 3),
            ("up, grows", true, &grows, 3),
            ("up, moves", true, &moves, 1),
            ("up, is reloaded", true, &is_reloaded, 1),
        ];
        for (name, is_up, change, expected) in rows {
            let mut backend = Backend::new(&named);
            backend.look_up(&[(1, 0, 1)]);
            backend.check_host(1, is_up);
            change(&mut backend);
            let successes = (1..9).find(|_| {
                backend.check_host(2, true);
                backend
                    .weighted_addresses()
                    .iter()
                    .any(|(target, _)| *target == address(2))
            });
            assert_eq!(successes, Some(expected), "{name}");
        }
    }

    #[test]
    fn a_name_with_another_address_at_each_lookup_is_up_again_after_rise_successes() {
        let mut backend = Backend::new(&BackendSettings {
            rise: 3,
            ..settings(Duration::ZERO)
        });
        let verdicts = [1, 2, 3, 4].map(|host| {
            backend.look_up(&[(host, 0, 1)]);
            backend.check_host(host, host > 1);
            backend.verdict()
        });
        assert_eq!(
            verdicts,
            [Verdict::Down, Verdict::Down, Verdict::Down, Verdict::Up]
        );
    }

    #[test]
    fn a_verdict_that_differs_from_another_node_s_is_confirmed_by_rise_or_fall_equal_results() {
        const OTHER: MemberId = MemberId(2);
        for (theirs, results, expected) in [
            (Verdict::Up, "+", false),
            (Verdict::Up, "--", true),
            (Verdict::Up, "---", false),
            (Verdict::Up, "---+", true),
            (Verdict::Down, "+", true),
            (Verdict::Down, "++", false),
        ] {
            let mut backend = Backend::new(&BackendSettings {
                rise: 2,
                fall: 3,
                ..settings(Duration::ZERO)
            });
            backend.look_up(&[(1, 0, 1)]);
            backend.views.set_verdict(OTHER, theirs);
            for result in results.chars() {
                backend.check_host(1, result == '+');
            }
            assert_eq!(
                backend.has_tentative_verdict_differing_from(OTHER),
                expected,
                "{theirs:?} {results}"
            );
        }
    }

    #[test]
    fn addresses_with_a_lower_priority_are_used_when_none_with_a_better_one_is_reached() {
        let mut backend = backend(&[(1, 10, 1), (2, 20, 1), (3, 30, 1)]);
        assert_eq!(backend.weighted_addresses(), [(address(1), 1.0)]);
        assert_eq!(backend.last_resort_addresses(), [address(2), address(3)]);
        backend.eject(address(1));
        assert_eq!(backend.weighted_addresses(), [(address(2), 1.0)]);
        assert_eq!(backend.last_resort_addresses(), [address(3), address(1)]);
    }

    #[test]
    fn the_share_of_an_address_that_is_up_again_grows_during_the_slow_start() {
        let mut backend = Backend::new(&settings(Duration::from_secs(90)));
        backend.look_up(&[(1, 0, 1)]);
        let mut check = |success: bool, now| {
            backend.record_check(&CheckRun::regular(Some(address(1)), success, now), ME);
            backend.weighted_addresses()
        };
        assert_eq!(
            check(true, at(0)),
            [(address(1), 1.0)],
            "not at the first start"
        );
        check(false, at(10));
        check(true, at(20));
        let mut shares = Vec::new();
        while let Some(now) = backend.next_slow_start_step_at() {
            shares.push((now, backend.weighted_addresses()[0].1));
            assert!(backend.continue_slow_start(now) && !backend.continue_slow_start(now));
        }
        assert_eq!(
            (shares[0], shares[8], shares.len()),
            ((at(30), 0.1), (at(110), 0.9), 9)
        );
        assert_eq!(backend.weighted_addresses(), [(address(1), 1.0)]);
    }
}
