//! The services of this node and their backends: which backends may receive connections, and
//! whether a service is healthy.
//!
//! A *sweep* of health checks is complete when every backend has been checked since its start. A
//! node needs a complete sweep before it may hold VIPs: after its start, and after its network has
//! failed.

mod backend;
mod endpoint;
mod health;
mod input;
mod min_backends;
mod observation;
mod pool;
mod reach;
mod set;
mod single;
mod steadiness;
mod tally;
mod views;

pub use self::backend::Backend;
pub(crate) use self::endpoint::CheckRun;
pub use self::endpoint::Endpoint;
pub use self::health::Health;
pub use self::input::HealthInput;
pub(crate) use self::min_backends::check_min_backends;
pub use self::observation::{
    BackendObservation, CheckObservation, EndpointObservation, ObservedBackends, ServiceObservation,
};
pub(crate) use self::pool::holder_uses_other_backends;
pub(crate) use self::reach::Peers;
pub use self::set::Services;
pub use self::single::{Admission, WriterUse};
pub use self::views::MemberVerdicts;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use self::reach::BackendLosses;
use self::tally::BackendStateTally;
use crate::model::{
    AdminState, BackendId, Balance, MemberId, Pool, ServerId, ServiceId, ServiceSettings, Time,
    Verdict, VerdictChange,
};

/// How long the result of a health check can take to reach another node by advertisement, packet
/// loss included.
const ADVERTISEMENT_DELAY: Duration = Duration::from_millis(500);

/// The state of one service on this node.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Service {
    id: ServiceId,
    name: String,
    listening: bool,
    /// The latest change of the service's health came from an agent check: it has taken the last
    /// usable backend out of use, or has brought back the first one.
    is_changed_by_agent: bool,
    /// Whether the service was healthy before the last reload. This counts until the new backends
    /// have been checked.
    healthy_before_reload: Option<bool>,
    /// When the latest successful health check of a usable backend began.
    reached_at: Option<Time>,
    /// The backends, in the order of the configuration file. Snapshots of the core share this list
    /// until a backend changes.
    backends: Arc<Vec<Backend>>,
    /// With `balance = "single"`, once a writer is chosen.
    writer: Option<WriterUse>,
    /// The server that had all new clients before a reload to `balance = "single"`.
    #[serde(skip)]
    pub(crate) former_server: Option<ServerId>,
    #[serde(skip)]
    pub(crate) rejoins: bool,
    #[serde(skip)]
    tally: BackendStateTally,
    #[serde(skip)]
    pool: OnceLock<Arc<Pool>>,
    #[serde(skip)]
    check_interval: Duration,
    #[serde(skip)]
    is_udp: bool,
    #[serde(skip)]
    balance: Balance,
    #[serde(skip)]
    losses: BackendLosses,
}

impl Service {
    /// A service that does not listen yet, with unchecked backends.
    pub fn new(settings: &ServiceSettings) -> Self {
        let mut service = Self {
            id: settings.id,
            name: settings.name.clone(),
            ..Self::default()
        };
        service.set_backends(
            settings.backends.iter().map(Backend::new).collect(),
            settings,
        );
        service
    }

    /// Creates a service that a reload adds to a running node. With `sweep_complete`, the node
    /// doesn't wait for the first health checks of its backends, and so stays ready to hold VIPs.
    pub fn added_by_reload(
        settings: &ServiceSettings,
        listening: bool,
        sweep_complete: bool,
    ) -> Self {
        let mut service = Self {
            listening,
            ..Self::new(settings)
        };
        service.change_backends(|backend| backend.set_sweep_complete(sweep_complete));
        service
    }

    /// Returns the service with the settings of a reload. Backends keep their state, except those
    /// whose address changes. If all backends had been checked, new ones count as checked too, so
    /// that the node stays ready to hold VIPs.
    fn with_new_settings(mut self, settings: &ServiceSettings, me: MemberId) -> Self {
        let healthy = self.is_healthy();
        if settings.balance == Balance::Single && !self.is_single() {
            self.former_server = self.only_server_in_use();
        }
        let sweep_complete = self.is_sweep_complete();
        let before = Arc::unwrap_or_clone(std::mem::take(&mut self.backends));
        let mut before: BTreeMap<_, _> = before
            .into_iter()
            .map(|backend| (backend.id(), backend))
            .collect();
        let backends = settings.backends.iter().map(|new| {
            let mut backend = before.remove(&new.id).unwrap_or_else(|| {
                let mut backend = Backend::new(new);
                backend.set_sweep_complete(sweep_complete);
                backend
            });
            backend.reload(new, me);
            backend
        });
        self.set_backends(backends.collect(), settings);
        Self {
            healthy_before_reload: healthy,
            ..self
        }
    }

    fn set_backends(&mut self, backends: Vec<Backend>, settings: &ServiceSettings) {
        self.is_udp = settings.is_udp;
        self.balance = settings.balance;
        self.rejoins = settings.rejoins;
        self.check_interval = settings
            .backends
            .iter()
            .map(|one| one.check_interval)
            .max()
            .unwrap_or_default();
        self.backends = Arc::new(backends);
        self.pool.take();
        self.recount_backend_states();
        self.follow_balance();
    }

    fn recount_backend_states(&mut self) {
        self.tally = BackendStateTally::default();
        self.backends
            .iter()
            .for_each(|backend| self.tally.add(backend));
    }

    /// Changes the backend at `position`. Every change has to use this function, which keeps the
    /// service's counts of backends (`tally`) and its pool up to date.
    fn change_backend<T>(&mut self, position: usize, change: impl FnOnce(&mut Backend) -> T) -> T {
        let backend = &mut Arc::make_mut(&mut self.backends)[position];
        self.pool.take();
        let was_usable = self.tally.usable > 0;
        self.tally.remove(backend);
        let result = change(backend);
        self.tally.add(backend);
        self.is_changed_by_agent &= was_usable == (self.tally.usable > 0);
        result
    }

    fn change_backends(&mut self, mut change: impl FnMut(&mut Backend)) {
        (0..self.backends.len()).for_each(|position| self.change_backend(position, &mut change));
    }

    /// The pool, which is built once after each change of a backend.
    fn pool(&self, settings: &ServiceSettings) -> Arc<Pool> {
        Arc::clone(self.pool.get_or_init(|| self.build_pool(settings).into()))
    }

    fn build_pool(&self, settings: &ServiceSettings) -> Pool {
        if self.is_single() {
            self.build_pool_of_writer(settings)
        } else {
            pool::build_pool(&self.backends, settings)
        }
    }

    /// The service's id.
    pub fn id(&self) -> ServiceId {
        self.id
    }

    /// The service's configured name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// How much later than another node this one can notice the same change of a backend.
    pub(crate) fn max_detection_lag(&self) -> Duration {
        self.check_interval * 5 / 4 + ADVERTISEMENT_DELAY
    }

    /// Sets whether the proxy accepts connections for the service.
    pub fn set_listening(&mut self, listening: bool) {
        self.listening = listening;
    }

    /// Whether the proxy accepts connections for the service.
    pub fn is_listening(&self) -> bool {
        self.listening
    }

    /// Records another member's verdicts (up, down or unknown) on the service's backends, in the
    /// order of the configuration file. Returns the backends with a new verdict that differs from
    /// this node's.
    pub fn record_member_verdicts(
        &mut self,
        member: MemberId,
        verdicts: &[Verdict],
    ) -> Vec<BackendId> {
        let mut differing = Vec::new();
        for (position, verdict) in (0..self.backends.len()).zip(verdicts) {
            self.change_backend(position, |backend| {
                let is_new = backend.views.get(member) != *verdict;
                backend.views.set_verdict(member, *verdict);
                if *verdict == Verdict::Up {
                    backend.lost_by.remove(&member);
                }
                if is_new && *verdict != Verdict::Unknown && *verdict != backend.verdict() {
                    differing.push(backend.id());
                }
            });
        }
        differing
    }

    /// Removes the verdicts on the service's backends that a member has reported, because that
    /// member is gone.
    pub fn remove_member_verdicts(&mut self, member: MemberId) {
        self.change_backends(|backend| backend.views.remove(member));
    }

    /// Whether another member reaches a backend that operators have not taken out of use. `None` if
    /// that member has reported no verdicts.
    pub fn has_backend_up_for(&self, member: MemberId) -> Option<bool> {
        let verdict = |backend: &Backend| backend.views.get(member);
        let is_reached = |b: &Backend| {
            b.admin_state() == AdminState::Ready && !b.is_standby && verdict(b) == Verdict::Up
        };
        let has_results = self
            .backends
            .iter()
            .any(|backend| verdict(backend) != Verdict::Unknown);
        has_results.then(|| self.backends.iter().any(is_reached))
    }

    /// Starts a new sweep of health checks: each backend has to be checked again before the sweep
    /// is complete. The backends keep their verdicts meanwhile.
    pub fn start_sweep(&mut self) {
        self.change_backends(|backend| backend.set_sweep_complete(false));
    }

    /// Whether every backend that is not in maintenance has had a health check since the current
    /// sweep began. A sweep begins at the node's start, and after its network has failed.
    pub fn is_sweep_complete(&self) -> bool {
        self.tally.awaited == 0
    }

    /// Whether the service listens and has a usable backend. `None` before the first health checks.
    pub fn is_healthy(&self) -> Option<bool> {
        if !self.listening {
            return Some(false);
        }
        if self.tally.usable > 0 {
            return Some(true);
        }
        if self.tally.unchecked > 0 {
            self.healthy_before_reload
        } else {
            Some(false)
        }
    }

    /// When the latest health checks began that confirm [`is_healthy`](Self::is_healthy): a
    /// successful one of a usable backend, or failed ones of all addresses. `None` if the latest
    /// checks contradict the service's health.
    pub(crate) fn health_confirmed_at(&self) -> Option<Time> {
        if self.tally.passing > 0 {
            return self.reached_at;
        }
        if self.tally.usable > 0 {
            return None;
        }
        let ready = self
            .backends
            .iter()
            .filter(|backend| backend.admin_state() == AdminState::Ready && !backend.is_standby);
        let endpoints = ready.flat_map(Backend::endpoints);
        endpoints.map(|endpoint| endpoint.failed_at).min()?
    }

    /// How long a change of [`is_healthy`](Self::is_healthy) has to last before it can be compared
    /// with other nodes. Zero unless an agent check has caused the change: the other nodes can
    /// repeat a health check at once, but have to wait for the agent's next report.
    pub(crate) fn delay_before_health_comparison(&self) -> Duration {
        if self.is_changed_by_agent {
            self.max_detection_lag()
        } else {
            Duration::ZERO
        }
    }

    /// Whether this node has had no failed or late health check of the service's usable backends
    /// for five minutes, or since its start. A backend that is down doesn't count, so that one dead
    /// server doesn't delay the hand-over of a VIP to this node.
    pub(crate) fn has_steady_checks(&self, now: Time) -> bool {
        let mut usable = self.backends.iter().filter(|backend| backend.serves());
        usable.all(|backend| backend.has_steady_checks(now))
    }

    /// Records the result of a health check of one address of the backend at `position`. Returns
    /// the verdicts before and after if the backend's use changes.
    pub(crate) fn record_check(
        &mut self,
        position: usize,
        run: &CheckRun<'_>,
        me: MemberId,
    ) -> Option<VerdictChange> {
        let CheckRun {
            address, failure, ..
        } = *run;
        let mut change = None;
        // Skip a result that changes nothing, because a change copies the list of backends if a
        // snapshot shares it.
        if self.tally.usable == 0 || !self.backends[position].is_unchanged_by(run) {
            change = self.change_backend(position, |backend| {
                backend.record_check_or_connect_time(address, failure.is_some(), run.time.start);
                backend.record_check(run, me)
            });
        }
        if failure.is_none() && self.backends[position].serves() {
            self.reached_at = self.reached_at.max(Some(run.time.start));
        }
        change
    }

    /// The backend of this service with this id; `None` if the service has no such backend.
    pub fn backend(&self, id: BackendId) -> Option<&Backend> {
        self.backends.iter().find(|backend| backend.id() == id)
    }

    /// The service's backends, in the order of the configuration file.
    pub fn backends(&self) -> &[Backend] {
        &self.backends
    }
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv4Addr, SocketAddr};

    use super::backend::AdminChange;
    use super::*;
    use crate::model::{BackendAddress, BackendSettings};

    const ME: MemberId = MemberId(1);
    const ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 80);

    impl Service {
        fn check(&mut self, position: usize, success: bool) -> Option<VerdictChange> {
            let run = CheckRun::regular(Some(ADDRESS), success, Time::ZERO);
            self.record_check(position, &run, ME)
        }

        fn eject(&mut self, position: usize) -> bool {
            self.change_backend(position, |backend| backend.eject(ADDRESS))
        }

        fn set_first(&mut self, admin: AdminState) -> Option<AdminChange> {
            self.change_backend(0, |backend| backend.apply_override(admin, None, ME))
        }
    }

    fn service(backends: u64) -> Service {
        let backend = |index| BackendSettings {
            id: BackendId(index),
            name: format!("b{index}"),
            address: BackendAddress::Fixed(ADDRESS),
            check_interval: Duration::from_secs(2),
            rise: 2,
            fall: 3,
            slow_start: Duration::ZERO,
            has_agent: false,
            weight: 1,
            ..BackendSettings::default()
        };
        let mut service = Service::new(&ServiceSettings {
            id: ServiceId(1),
            name: "s".into(),
            backends: (0..backends).map(backend).collect(),
            ..ServiceSettings::default()
        });
        service.set_listening(true);
        service
    }

    #[test]
    fn the_health_of_a_service_is_unknown_until_one_backend_is_up_or_all_are_down() {
        let mut service = service(2);
        assert_eq!(service.is_healthy(), None);
        service.check(0, false);
        assert_eq!(service.is_healthy(), None, "the second backend may be up");
        service.check(1, false);
        assert_eq!(service.is_healthy(), Some(false));
        let mut service = self::service(2);
        service.check(1, true);
        assert_eq!(service.is_healthy(), Some(true));
    }

    #[test]
    fn a_service_that_does_not_listen_is_not_healthy() {
        let mut service = service(1);
        service.check(0, true);
        service.set_listening(false);
        assert_eq!(service.is_healthy(), Some(false));
    }

    #[test]
    fn a_service_whose_backends_are_all_ejected_is_not_healthy_until_a_check_succeeds() {
        let mut service = service(2);
        service.check(0, true);
        service.check(1, true);
        assert!(service.eject(0));
        assert!(!service.eject(0), "it is ejected already");
        assert_eq!(service.is_healthy(), Some(true));
        service.eject(1);
        assert_eq!(service.is_healthy(), Some(false));
        assert!(service.check(1, true).is_some());
        assert_eq!(service.is_healthy(), Some(true));
    }

    #[test]
    fn only_regular_checks_mark_a_backend_as_down() {
        let mut service = service(1);
        service.check(0, true);
        let extra = CheckRun {
            is_extra: true,
            ..CheckRun::regular(Some(ADDRESS), false, Time::ZERO)
        };
        for _ in 0..3 {
            for _ in 0..5 {
                service.record_check(0, &extra, ME);
            }
            let backend = &service.backends()[0];
            assert_eq!(backend.verdict(), Verdict::Up);
            assert!(backend.last_checks_failed() && !backend.has_full_rise_or_fall_streak());
            service.check(0, false);
        }
        assert_eq!(service.backends()[0].verdict(), Verdict::Down);
    }

    #[test]
    fn a_sweep_is_complete_when_every_backend_has_been_checked_since_its_start() {
        let mut service = service(2);
        service.check(0, true);
        assert!(!service.is_sweep_complete());
        service.check(1, false);
        assert!(service.is_sweep_complete());
        service.start_sweep();
        assert!(!service.is_sweep_complete());
        assert_eq!(
            service.is_healthy(),
            Some(true),
            "a new sweep keeps the verdicts"
        );
    }

    #[test]
    fn a_draining_backend_gets_no_new_connections_but_its_health_checks_continue() {
        let mut service = service(2);
        service.check(0, true);
        service.check(1, true);
        assert_eq!(
            service.set_first(AdminState::Drain),
            Some(AdminChange::Pools)
        );
        assert_eq!(
            service.set_first(AdminState::Drain),
            None,
            "nothing changes"
        );
        assert!(!service.backends()[0].is_usable());
    }

    #[test]
    fn after_a_drain_one_new_check_decides_and_ready_of_a_ready_backend_changes_nothing() {
        for (during, after) in [(true, true), (true, false), (false, true)] {
            let mut service = service(1);
            service.check(0, during);
            service.set_first(AdminState::Drain);
            assert_eq!(
                service.set_first(AdminState::Ready),
                Some(AdminChange::RestartChecks)
            );
            assert!(!service.backends()[0].is_usable());
            service.check(0, after);
            assert_eq!(service.set_first(AdminState::Ready), None);
            assert_eq!(service.backends()[0].is_usable(), after);
        }
    }

    #[test]
    fn the_end_of_a_drain_needs_no_check_that_a_backend_lacks_and_starts_no_slow_start() {
        for has_no_check in [false, true] {
            let mut backend = Backend::new(&BackendSettings {
                address: BackendAddress::Fixed(ADDRESS),
                slow_start: Duration::from_secs(60),
                has_no_check,
                ..BackendSettings::default()
            });
            let passed = CheckRun::regular(Some(ADDRESS), true, Time::ZERO);
            backend.record_check(&passed, ME);
            for state in [AdminState::Drain, AdminState::Ready] {
                backend.apply_override(state, None, ME);
            }
            assert_eq!(backend.is_usable(), has_no_check);
            backend.record_check(&passed, ME);
            assert_eq!(backend.next_slow_start_step_at(), None);
        }
    }

    #[test]
    fn after_maintenance_the_health_of_a_backend_is_unknown_until_its_first_check() {
        let mut service = service(1);
        service.check(0, true);
        assert_eq!(
            service.set_first(AdminState::Maint),
            Some(AdminChange::PauseChecks)
        );
        assert!(
            service.check(0, true).is_none(),
            "a check that began earlier doesn't count"
        );
        assert!(!service.eject(0), "nor does a failed connection");
        assert!(!service.backends()[0].is_down_or_ejected());
        assert_eq!(
            service.set_first(AdminState::Ready),
            Some(AdminChange::RestartChecks)
        );
        assert_eq!(service.backends()[0].verdict(), Verdict::Unknown);
        assert!(!service.backends()[0].is_usable());
        service.check(0, true);
        assert!(
            service.backends()[0].is_usable(),
            "the first result decides"
        );
    }

    #[test]
    fn the_shortcuts_for_repeated_results_and_the_tally_agree_with_the_backend_after_any_six_events()
     {
        for mut events in 0..6_u32.pow(6) {
            let mut service = service(1);
            let mut plain = service.backends[0].clone();
            for _ in 0..6 {
                let change = |backend: &mut Backend| match events % 6 {
                    0 | 1 => {
                        _ = backend.record_check(
                            &CheckRun::regular(Some(ADDRESS), events % 6 == 0, Time::ZERO),
                            ME,
                        );
                    }
                    2 => _ = backend.eject(ADDRESS),
                    3 => backend.set_sweep_complete(false),
                    4 => _ = backend.apply_override(AdminState::Maint, None, ME),
                    _ => _ = backend.apply_override(AdminState::Ready, None, ME),
                };
                change(&mut plain);
                match events % 6 {
                    result @ (0 | 1) => _ = service.check(0, result == 0),
                    _ => service.change_backend(0, change),
                }
                let mut tally = BackendStateTally::default();
                tally.add(&plain);
                assert_eq!(
                    (service.tally, service.backends[0].verdict()),
                    (tally, plain.verdict())
                );
                events /= 6;
            }
        }
    }

    #[test]
    fn a_differing_verdict_of_another_member_is_reported_once() {
        let mut service = service(2);
        service.check(0, true);
        service.check(1, true);
        let other = MemberId(2);
        assert_eq!(
            service.record_member_verdicts(other, &[Verdict::Up, Verdict::Down]),
            [BackendId(1)]
        );
        assert!(
            service
                .record_member_verdicts(other, &[Verdict::Up, Verdict::Down])
                .is_empty()
        );
        assert_eq!(service.tally.reached, 2);
        assert_eq!(
            service.backends()[1].member_verdicts().majority_verdict(),
            Verdict::Up
        );
        service.remove_member_verdicts(other);
        assert_eq!(
            service.backends()[1].member_verdicts().get(other),
            Verdict::Unknown
        );
    }
}
