//! One address of a backend: its health on this node, and its share of the backend's connections.

use std::net::SocketAddr;
use std::ops::Range;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::Health;
use super::steadiness::CheckSteadiness;
use crate::model::{
    AdminState, AgentAdvice, BackendAddress, BackendSettings, CheckFailure, ResolvedAddress, Time,
    Verdict,
};

/// A health check that has ended.
pub(crate) struct CheckRun<'a> {
    /// The address that was checked; `None` if the backend's name has none yet.
    pub(crate) address: Option<SocketAddr>,
    /// Why the health check has failed; `None` if it has succeeded.
    pub(crate) failure: Option<&'a CheckFailure>,
    /// From the start of the check to its end.
    pub(crate) time: Range<Time>,
    /// The check ran between two regular ones, so a failure doesn't count for `fall`.
    pub(crate) is_extra: bool,
}

impl CheckRun<'_> {
    pub(super) fn duration(&self) -> Duration {
        self.time.end.since(self.time.start)
    }

    /// Whether nothing has come back from the backend's program.
    pub(crate) fn has_no_reply(&self) -> bool {
        self.failure.is_some_and(CheckFailure::is_silence)
    }
}

#[cfg(test)]
impl CheckRun<'_> {
    /// A regular check that has passed, or was refused, and took no time.
    pub(crate) fn regular(address: Option<SocketAddr>, success: bool, at: Time) -> Self {
        Self {
            address,
            failure: (!success).then_some(&CheckFailure::Refused),
            time: at..at,
            is_extra: false,
        }
    }
}

/// One address of a backend, with its health on this node. A backend with a DNS name can have
/// several.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
pub struct Endpoint {
    /// `None` until the backend's name has been resolved.
    address: Option<SocketAddr>,
    pub(super) priority: u16,
    share: u16,
    /// The state that operators have set for this address alone.
    pub(super) admin: AdminState,
    /// Replaces `share`, if operators have set a weight for this address.
    pub(super) weight: Option<u16>,
    health: Health,
    pub(super) advice: AgentAdvice,
    /// A client's connection has failed since the last successful health check or connection. Other
    /// endpoints are preferred, and this one doesn't count as reached.
    ejected: bool,
    /// A client's connect has been overdue since the last successful health check or connection. Other
    /// endpoints are preferred, but that is no failure.
    pub(super) is_overdue: bool,
    /// When a client was last connected to this address although an earlier connect had failed or
    /// been overdue.
    connected_at: Time,
    /// When the first and the last client's connect have failed, since one has succeeded or the endpoint
    /// has come up. The status reports them, and no decision depends on them.
    failed_connects: Option<(Time, Time)>,
    pub(super) steadiness: CheckSteadiness,
    /// The health checks have counted this address as up at some time before their latest result.
    was_up: bool,
    /// The last health check failed.
    pub(super) last_check_failed: bool,
    /// Why the latest failed health check has failed, or why the agent reports the endpoint as
    /// down.
    failure: Option<Box<CheckFailure>>,
    /// When the latest health check or client's connection to this address began, if that has
    /// failed or the backend's agent allows no clients. Otherwise `None`.
    pub(super) failed_at: Option<Time>,
    /// How many health checks in a row have had the same result as the last one, without extra
    /// checks that have failed.
    equal_results: u32,
    /// When the first health check of the present series of equal results ended; `None` before the
    /// first check.
    equal_since: Option<Time>,
    /// When the latest failed health check ended.
    last_failure_at: Time,
    /// A health check of this address has ended since the current sweep (one check of every
    /// backend) began. The field's name is part of the state that an upgrade passes on.
    #[serde(rename = "checked_in_round")] // The name in the saved state.
    pub(super) checked_in_sweep: bool,
    /// The next time that the endpoint comes up, it begins with a slow start.
    is_cold: bool,
    /// How many of the [`STEPS`] of its slow start the endpoint has reached.
    step: u32,
    /// When the next step of the slow start is due.
    next_step_at: Option<Time>,
}

/// In a slow start, the share of an endpoint grows to its full size in this many equal steps.
const STEPS: u32 = 10;

/// A backend's address is reported as refusing clients when all their connects have failed for this
/// long.
const REFUSAL_TIME: Duration = Duration::from_secs(10);
/// How long a client's failed connect to a backend's address is remembered. It has to expire,
/// because without a further client nothing would show a repair.
const REFUSAL_COUNTS_FOR: Duration = Duration::from_secs(60);

impl Default for Endpoint {
    fn default() -> Self {
        Self {
            address: None,
            priority: 0,
            share: 1,
            admin: AdminState::Ready,
            weight: None,
            health: Health::default(),
            advice: AgentAdvice::default(),
            ejected: false,
            is_overdue: false,
            connected_at: Time::ZERO,
            failed_connects: None,
            steadiness: CheckSteadiness::default(),
            was_up: false,
            last_check_failed: false,
            failure: None,
            failed_at: None,
            equal_results: 0,
            equal_since: None,
            last_failure_at: Time::ZERO,
            checked_in_sweep: false,
            is_cold: false,
            step: STEPS,
            next_step_at: None,
        }
    }
}

impl Endpoint {
    /// An unchecked endpoint. It has an address only if the backend has a single fixed one.
    pub(super) fn new(settings: &BackendSettings) -> Self {
        let address = match settings.address {
            BackendAddress::Fixed(address) => Some(address),
            BackendAddress::Name(_) | BackendAddress::List(_) | BackendAddress::Registered(_) => {
                None
            }
        };
        Self {
            address,
            health: Health::new(settings.rise, settings.fall),
            ..Self::default()
        }
    }

    /// Returns this endpoint with the address, priority and share that a DNS lookup has found.
    pub(super) fn with_resolved_address(
        self,
        ResolvedAddress {
            address,
            priority,
            share,
        }: ResolvedAddress,
    ) -> Self {
        Self {
            address: Some(address),
            priority,
            share: share.max(1),
            ..self
        }
    }

    /// Returns this endpoint with an address from the file or from a command.
    pub(super) fn with_address(self, address: SocketAddr) -> Self {
        Self {
            address: Some(address),
            priority: 0,
            share: 1,
            ..self
        }
    }

    /// Records the result of a health check.
    ///
    /// Only regular checks mark an endpoint as down. An extra check follows each failed client, so it
    /// sees every short restart. If it counted, such a restart would cost the time of `rise`, close
    /// connections and switch to a backup, although `interval` and `fall` are set to ignore it.
    pub(super) fn record_check(&mut self, run: &CheckRun<'_>, slow_start: Duration) {
        let success = run.failure.is_none();
        // One client at the proxy's own port would use up all connections, so `fall` doesn't apply.
        let is_loop = run.failure == Some(&CheckFailure::Loop);
        let counts = success || is_loop || !run.is_extra || self.health.verdict() != Verdict::Up;
        self.record_failure_reason(run.failure);
        self.was_up = self.has_been_up();
        self.checked_in_sweep = true;
        if self.last_check_failed == success {
            self.equal_results = 0;
            self.equal_since = None;
        }
        self.equal_since.get_or_insert(run.time.end);
        if !success {
            self.last_failure_at = run.time.end;
        }
        self.last_check_failed = !success;
        self.steadiness.record(run);
        let has_no_reply = run
            .failure
            .is_some_and(|failure| !failure.is_unexpected_reply());
        if self.is_overdue && has_no_reply && self.connected_at <= run.time.start {
            // The client's connect was more than late: the check has failed, too, and no other client
            // has been connected meanwhile.
            self.ejected = true;
        }
        if !counts {
            return;
        }
        self.equal_results = self.equal_results.saturating_add(1);
        if success {
            self.ejected = false;
            self.is_overdue = false;
        }
        if is_loop {
            self.health.set_down(0);
        } else if !self.health.record_result(success) {
            return;
        }
        let is_up = self.verdict() == Verdict::Up;
        if is_up {
            self.failed_connects = None;
        }
        let starts_slowly = is_up && self.is_cold && !slow_start.is_zero();
        self.is_cold = !is_up;
        self.step = if starts_slowly { 1 } else { STEPS };
        self.next_step_at = starts_slowly.then(|| run.time.end + slow_start / (STEPS - 1));
    }

    pub(super) fn record_failure_reason(&mut self, failure: Option<&CheckFailure>) {
        if let Some(failure) = failure {
            self.failure = Some(Box::new(failure.clone()));
        }
    }

    /// Why the endpoint is down. `None` if it isn't down, or if no check of it has failed yet.
    pub fn failure(&self) -> Option<&CheckFailure> {
        if self.verdict() == Verdict::Down {
            self.failure.as_deref()
        } else {
            None
        }
    }

    /// Whether a health check has passed and would change nothing, so that it needn't be recorded.
    pub(super) fn is_unchanged_by(&self, run: &CheckRun<'_>, settings: &BackendSettings) -> bool {
        self.steadiness.has_passed_in_usual_time(run)
            && !self.last_check_failed
            && self.has_full_rise_or_fall_streak(settings)
            && self.checked_in_sweep
            && !self.has_failed_or_overdue_connect()
            && self.health.is_up_without_failure()
    }

    /// Continues a slow start. Returns whether the share has changed.
    pub(super) fn continue_slow_start(&mut self, slow_start: Duration, now: Time) -> bool {
        let before = self.step;
        while let Some(at) = self.next_step_at.filter(|at| *at <= now) {
            self.step += 1;
            self.next_step_at = (self.step < STEPS).then(|| at + slow_start / (STEPS - 1));
        }
        self.step != before
    }

    /// When the next step of the slow start is due; `None` without a slow start.
    pub(super) fn next_slow_start_step_at(&self) -> Option<Time> {
        self.next_step_at
    }

    /// Ejects this address after a client's failed connection: other addresses are preferred until
    /// its next successful health check or connection. Returns `false` if it was ejected already.
    pub(super) fn eject(&mut self) -> bool {
        !std::mem::replace(&mut self.ejected, true)
    }

    /// Whether the last health check has had no reply from the backend's program.
    pub(super) fn is_silent(&self) -> bool {
        self.last_check_failed
            && self
                .failure
                .as_deref()
                .is_some_and(CheckFailure::is_silence)
    }

    /// Whether a client that waits for a place at this address ejects it. Stuck connections keep all
    /// places, so no connect could confirm the silence of a health check.
    pub(super) fn is_ejected_by_waiting_client(&self) -> bool {
        self.is_silent() && !self.is_down_or_ejected() && self.connected_at <= self.last_failure_at
    }

    /// Records that a client has been connected to this address. That ends the effects of earlier
    /// failed or overdue connects.
    pub(super) fn record_successful_connect(&mut self, now: Time) {
        self.ejected = false;
        self.is_overdue = false;
        self.connected_at = now;
        self.failed_connects = None;
    }

    pub(super) fn record_failed_connect(&mut self, now: Time) {
        let first = self
            .recent_failed_connects(now)
            .map_or(now, |(first, _)| first);
        self.failed_connects = Some((first, now));
    }

    fn recent_failed_connects(&self, now: Time) -> Option<(Time, Time)> {
        self.failed_connects
            .filter(|(_, last)| now.since(*last) <= REFUSAL_COUNTS_FOR)
    }

    /// Whether the latest client's connect has failed, at most a minute ago.
    pub fn has_recent_failed_connect(&self, now: Time) -> bool {
        self.recent_failed_connects(now).is_some()
    }

    /// Whether all clients' connects have failed for 10 s, however few they were, at a port that the
    /// health check doesn't test. A check of the clients' port shows the failure or the repair itself.
    pub fn keeps_refusing_clients(&self, settings: &BackendSettings, now: Time) -> bool {
        let Some((first, last)) = self.recent_failed_connects(now) else {
            return false;
        };
        settings.has_indirect_check && last.since(first) >= REFUSAL_TIME
    }

    /// Whether a successful connect of a client would change the endpoint, so that the proxy has to
    /// report it.
    pub(super) fn needs_report_of_next_connect(&self) -> bool {
        self.has_failed_or_overdue_connect() || self.failed_connects.is_some()
    }

    /// Whether other endpoints are preferred, because a client's connect has failed or been overdue.
    pub(super) fn has_failed_or_overdue_connect(&self) -> bool {
        self.ejected || self.is_overdue
    }

    pub(super) fn set_thresholds(&mut self, rise: u32, fall: u32) {
        self.health.set_thresholds(rise, fall);
    }

    /// Forgets the results of all earlier health checks.
    pub(super) fn reset_health(&mut self) {
        self.was_up = self.has_been_up();
        self.health.reset();
        self.equal_since = None;
        self.failed_connects = None;
        self.ejected = false;
        self.is_overdue = false;
    }

    /// Marks the endpoint as down until it has passed `rise` health checks. The successes of the
    /// endpoints that it replaces count towards that. Otherwise a name that has another address at
    /// each lookup would never be up again.
    pub(super) fn mark_down_until_rise_checks_pass<'e>(
        &mut self,
        replaced: impl IntoIterator<Item = &'e Self>,
    ) {
        self.health.set_down(
            replaced
                .into_iter()
                .map(|old| old.health.successes_towards_rise())
                .max()
                .unwrap_or(0),
        );
        self.require_slow_start();
    }

    /// Marks the endpoint as down until its first health check, if that passes. Unlike an unchecked one,
    /// it makes no client wait.
    pub(super) fn mark_down_until_first_check(&mut self, rise: u32) {
        self.health.set_down(rise.saturating_sub(1));
        self.require_slow_start();
    }

    pub(super) fn require_slow_start(&mut self) {
        self.is_cold = true;
    }

    /// The factor by which slow start and agent scale the endpoint's share of new connections.
    /// Normally 1.
    pub(super) fn share_factor(&self) -> f64 {
        f64::from(self.step) / f64::from(STEPS) * f64::from(self.advice.percent) / 100.0
    }

    /// Whether this address can get new connections: it is up, isn't ejected by a client's failed
    /// connection, and its agent check allows them.
    pub(super) fn is_usable(&self) -> bool {
        self.is_up_and_not_ejected() && self.may_get_clients()
    }

    /// Whether neither its agent nor an operator keeps new connections from this address.
    pub(super) fn may_get_clients(&self) -> bool {
        self.is_allowed_by_agent() && self.admin == AdminState::Ready && self.share() > 0
    }

    /// The address's weight among those of its backend.
    pub(super) fn share(&self) -> u16 {
        self.share_with(self.weight)
    }

    /// The same if operators set this `weight` for the address.
    pub(super) fn share_with(&self, weight: Option<u16>) -> u16 {
        weight.unwrap_or(self.share)
    }

    /// Whether the endpoint's agent allows new connections. Without an agent they are allowed.
    pub(super) fn is_allowed_by_agent(&self) -> bool {
        self.advice.percent > 0
    }

    /// The IP address and port of this endpoint; `None` until the backend's DNS name has been
    /// resolved.
    pub fn address(&self) -> Option<SocketAddr> {
        self.address
    }

    /// Whether this address counts as up, down or unknown on this node. It is down if the health
    /// checks find that, or if they pass and the backend's agent reports it as down.
    pub fn verdict(&self) -> Verdict {
        match self.health.verdict() {
            Verdict::Up if self.advice.is_down => Verdict::Down,
            verdict => verdict,
        }
    }

    /// Whether the health checks count the endpoint as down, whatever its agent reports.
    pub(super) fn fails_checks(&self) -> bool {
        self.health.verdict() == Verdict::Down
    }

    /// Whether the health checks count the endpoint as up, or have ever done so.
    pub(super) fn has_been_up(&self) -> bool {
        self.was_up || self.health.verdict() == Verdict::Up
    }

    /// Whether this node reaches the address: it is up, and isn't ejected by a client's failed
    /// connection.
    pub fn is_up_and_not_ejected(&self) -> bool {
        self.verdict() == Verdict::Up && !self.ejected
    }

    /// Whether the latest `rise` health checks have all succeeded, or the latest `fall` have all
    /// failed. Then the verdict doesn't depend on when this node began to check, so every node with
    /// these results has the same one.
    pub(super) fn has_full_rise_or_fall_streak(&self, settings: &BackendSettings) -> bool {
        self.equal_results
            >= if self.last_check_failed {
                settings.fall
            } else {
                settings.rise
            }
    }

    /// Whether the last health check of this address has failed, and clients fail there too: it is
    /// down or ejected, or repeated checks get no reply at the clients' port.
    ///
    /// A failed check alone isn't enough. A server that is about to stop often fails its checks on
    /// purpose, and serves its clients until it is marked as down.
    pub(super) fn fails_last_check_and_client_connects(&self, settings: &BackendSettings) -> bool {
        let has_replied = self
            .failure
            .as_deref()
            .is_some_and(CheckFailure::is_unexpected_reply);
        let would_client_fail = !has_replied && !settings.has_indirect_check;
        let is_repeated = self.equal_results > 1;
        self.last_check_failed && (self.is_down_or_ejected() || is_repeated && would_client_fail)
    }

    /// Whether the present series of failed health checks spans at least `time`, from its first
    /// check to its last. False if the latest check has passed.
    pub(super) fn has_failed_for(&self, time: Duration) -> bool {
        self.time_of_failures().is_some_and(|span| span >= time)
    }

    /// The time from the first to the last of the present series of failed health checks.
    pub(super) fn time_of_failures(&self) -> Option<Duration> {
        let since = self.equal_since.filter(|_| self.last_check_failed)?;
        Some(self.last_failure_at.since(since))
    }

    /// Whether a health check had passed by `time`, and none has failed since.
    pub(super) fn has_passed_since(&self, time: Time) -> bool {
        !self.last_check_failed && self.equal_since.is_some_and(|since| since <= time)
    }

    /// Whether this address is down, or ejected by a client's failed connection.
    pub(super) fn is_down_or_ejected(&self) -> bool {
        self.verdict() == Verdict::Down || self.ejected
    }
}
