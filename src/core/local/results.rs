//! This node's results of the indicators, and since when it has had them. An indicator is something
//! that each node measures about itself, such as a gateway, a service or a check. The policy
//! compares the nodes by them.
//!
//! A node advertises a result only while the indicator fails on some node. So in a healthy cluster
//! the advertisements have none.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::model::{CheckResult, Indicator, IndicatorId, IndicatorReport, Time, Verdict};
use crate::output::{Effects, Output};
use crate::services::Services;
use chinthe_election::members::{Member, Members};

/// The most results of indicators (checks, services, gateways and so on) that one advertisement
/// contains.
const MAX_REPORTS: usize = 1024;
/// An upper estimate of the time that an advertisement usually needs to reach another node.
const MESSAGE_DELAY: Duration = Duration::from_millis(20);

/// For how long two nodes repeat the health checks of a service that fails on one of them and
/// passes on the other, if the passing one has had no recent failure. The first failures of a
/// backend that refuses at random then rarely look like a difference between the nodes.
pub(crate) const REPETITION_TIME: Duration = Duration::from_millis(40);
/// The time between two repeated health checks of a service that has just begun to fail on one node
/// while it passes on another.
const REPETITION_DISTANCE: Duration = Duration::from_millis(20);

/// The latest result of an indicator (a check, a service, a gateway and so on) on one node, and the
/// period in which all its runs there have had that result.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct IndicatorStreak {
    pub(crate) result: CheckResult,
    /// When the indicator got its present result: the end of the first run that had it.
    pub(crate) since: Time,
    /// When the latest run of the indicator began, if that run has confirmed the present result;
    /// otherwise `None`.
    pub(crate) confirmed_at: Option<Time>,
    /// The indicator is a service that passes, but the node has had a failed or late check of its
    /// backends in the last five minutes.
    pub(crate) is_unsteady: bool,
}

impl IndicatorStreak {
    /// The result of an indicator (a check, a service and so on) that a member advertises. `None`
    /// if it advertises none: the indicator doesn't fail there, and the member hasn't learned that
    /// it fails elsewhere.
    pub(crate) fn advertised_by(member: &Member, id: IndicatorId) -> Option<Self> {
        let reports = &member.advertisement().indicators;
        let report = reports[reports.binary_search_by_key(&id, |report| report.id).ok()?];
        let time = |age: u32| member.advertised_at() - Duration::from_micros(age.into());
        Some(Self {
            result: CheckResult {
                verdict: report.verdict,
                number: report.number,
            },
            since: time(report.age),
            confirmed_at: report.run_age.map(time),
            is_unsteady: member
                .advertisement()
                .extension
                .unsteady_services
                .contains(&id),
        })
    }

    /// Whether two nodes have provably had their results at the same time: each has confirmed its
    /// result by a run that began after the other one got its result. A difference is then no
    /// shared fault that one node has noticed first. The policy calls this the *proof*.
    pub(crate) fn is_concurrent_with(self, other: Self) -> bool {
        self.confirmed_at >= Some(other.since) && other.confirmed_at >= Some(self.since)
    }

    pub(crate) fn passes(self) -> bool {
        self.result.verdict == Verdict::Up
    }

    pub(crate) fn fails(self) -> bool {
        self.result.verdict == Verdict::Down
    }
}

/// The present result of an indicator: of something that this node measures about itself, such as a
/// check, a service or a gateway.
#[derive(Debug, Clone, Copy)]
pub(crate) struct IndicatorSample {
    pub(crate) indicator: Indicator,
    pub(crate) result: CheckResult,
    /// When the latest run that has confirmed the result began; see
    /// [`IndicatorStreak::confirmed_at`].
    pub(crate) confirmed_at: Option<Time>,
    /// How long the result has to last before it counts as confirmed.
    pub(crate) settling_time: Duration,
}

impl IndicatorSample {
    /// Creates the result of an indicator that is a lasting state, such as a reachable gateway, and
    /// not a check with separate runs. `passes` is `None` if the state is unknown. The result
    /// counts as confirmed when it has lasted for `settling_time`.
    pub(crate) fn from_continuous_state(
        indicator: Indicator,
        passes: Option<bool>,
        settling_time: Duration,
    ) -> Self {
        Self {
            indicator,
            result: passes.into(),
            confirmed_at: passes.and(Some(Time::from_nanos(u64::MAX))),
            settling_time,
        }
    }

    /// Reads the present result of an indicator that is a service or a `[[check]]`. `None` for the
    /// other kinds of indicators, and for an unknown id.
    fn from_service_or_check(indicator: Indicator, services: &Services) -> Option<Self> {
        let (result, confirmed_at, settling_time) = match indicator {
            Indicator::Service(id) => {
                let service = services.get(id)?;
                let result = service.is_healthy().into();
                (
                    result,
                    service.health_confirmed_at(),
                    service.delay_before_health_comparison(),
                )
            }
            Indicator::Check(id) => {
                let confirmed_at = services.checks.get(&id)?.confirmed_at;
                (services.check_result(id), confirmed_at, Duration::ZERO)
            }
            _ => return None,
        };
        Some(Self {
            indicator,
            result,
            confirmed_at,
            settling_time,
        })
    }
}

#[derive(Debug, Clone)]
struct IndicatorEntry {
    sample: IndicatorSample,
    since: Time,
    /// When this node last ordered an extra run of the check, or of the service's health checks, to
    /// compare the result with another node's.
    requested_at: Time,
    /// When this node orders the next extra health checks of the service, while it repeats them
    /// because another node has a different result.
    repeats_at: Option<Time>,
    /// The indicator is a service that has had a failed or late health check lately; see
    /// [`IndicatorStreak::is_unsteady`]. It is kept up to date only while the result is advertised.
    is_unsteady: bool,
}

impl IndicatorEntry {
    fn earliest_confirmation_time(&self) -> Time {
        self.since + self.sample.settling_time
    }

    fn is_service_or_check(&self) -> bool {
        matches!(
            self.sample.indicator,
            Indicator::Service(_) | Indicator::Check(_)
        )
    }

    /// Whether this node has to advertise the indicator's result on its own account: it fails, or
    /// it is a service or check without a verdict. Other nodes assume that a result that isn't
    /// advertised is no disadvantage.
    fn needs_advertising(&self) -> bool {
        match self.sample.result.verdict {
            Verdict::Up => false,
            Verdict::Unknown => self.is_service_or_check(),
            Verdict::Down => true,
        }
    }
}

/// This node's results of all indicators of its VIPs: the checks, services, gateways, listeners and
/// ports by which the policy compares the nodes.
#[derive(Debug, Clone, Default)]
pub(crate) struct IndicatorResults {
    entries: BTreeMap<IndicatorId, IndicatorEntry>,
    /// The sorted ids of the indicators whose results this node advertises: those that fail on any
    /// running node, and the services and checks that have no verdict here.
    advertised: Vec<IndicatorId>,
    /// The advertised results at the last update, without their ages, each with whether the extra
    /// run that this node has ordered has ended. A change causes an advertisement at once.
    summary: Vec<(IndicatorReport, bool)>,
    has_changed: bool,
}

impl IndicatorResults {
    /// Replaces the list of indicators (checks, services, gateways and so on) whose results are
    /// stored. Those that were in the list before keep their results.
    pub(crate) fn set_indicators(
        &mut self,
        indicators: impl Iterator<Item = Indicator>,
        now: Time,
    ) {
        let before = std::mem::take(&mut self.entries);
        for indicator in indicators {
            let entry = before
                .get(&indicator.id())
                .cloned()
                .unwrap_or(IndicatorEntry {
                    sample: IndicatorSample::from_continuous_state(indicator, None, Duration::ZERO),
                    since: now,
                    requested_at: Time::ZERO,
                    repeats_at: None,
                    is_unsteady: false,
                });
            self.entries.insert(indicator.id(), entry);
        }
        self.advertised.retain(|id| self.entries.contains_key(id));
    }

    pub(crate) fn record(&mut self, sample: IndicatorSample, now: Time) {
        let Some(entry) = self.entries.get_mut(&sample.indicator.id()) else {
            return;
        };
        let before = std::mem::replace(&mut entry.sample, sample);
        let resumes = before.confirmed_at.is_none() && sample.confirmed_at.is_some();
        if before.result != sample.result || resumes {
            entry.since = now;
            self.has_changed = true;
        }
    }

    /// Reads the results of services and checks, and orders the runs that a comparison with
    /// another node needs. Without `has_news`, no verdict has changed on any node.
    pub(crate) fn update(
        &mut self,
        has_news: bool,
        services: &Services,
        members: &Members,
        now: Time,
        effects: &mut Effects,
    ) {
        let sample = |entry: &IndicatorEntry| {
            IndicatorSample::from_service_or_check(entry.sample.indicator, services)
        };
        let samples: Vec<IndicatorSample> = if has_news {
            self.entries.values().filter_map(sample).collect()
        } else {
            self.advertised_entries().filter_map(sample).collect()
        };
        for sample in samples {
            self.record(sample, now);
        }
        if std::mem::take(&mut self.has_changed) || has_news {
            self.select_indicators_to_advertise(members, now);
        }
        self.update_unsteady_services(services, now);
        self.rerun_checks_that_differ(services, members, now, effects);
        self.repeat_checks_of_differing_services(services, members, now, effects);
        let is_answered =
            |entry: &IndicatorEntry| entry.sample.confirmed_at >= Some(entry.requested_at);
        let reports = self
            .reports_to_advertise(now)
            .map(|report| report.without_ages());
        let summary = reports.zip(self.advertised_entries().map(is_answered));
        let summary: Vec<_> = summary.collect();
        if summary != self.summary {
            self.summary = summary;
            effects.publish_change();
        }
    }

    fn select_indicators_to_advertise(&mut self, members: &Members, now: Time) {
        let running = members.alive_or_suspect(now);
        let reports = running.flat_map(|(_, member)| &member.advertisement().indicators);
        let failures = reports.filter(|report| report.verdict == Verdict::Down);
        let failing: BTreeSet<IndicatorId> = failures.map(|report| report.id).collect();
        let entries = self.entries.iter();
        let selected =
            entries.filter(|(id, entry)| entry.needs_advertising() || failing.contains(id));
        self.advertised = selected.map(|(id, _)| *id).take(MAX_REPORTS).collect();
    }

    /// Orders one extra run of each check or service on which another node has got a different
    /// result since this node's latest run. That run shows whether the fault is shared.
    fn rerun_checks_that_differ(
        &mut self,
        services: &Services,
        members: &Members,
        now: Time,
        effects: &mut Effects,
    ) {
        for id in &self.advertised {
            let Some(entry) = self
                .entries
                .get_mut(id)
                .filter(|entry| entry.is_service_or_check())
            else {
                continue;
            };
            let own = entry.sample;
            let last_run = own.confirmed_at.unwrap_or_default().max(entry.requested_at);
            let needs_run = |theirs: IndicatorStreak| {
                let verdicts = [theirs.result.verdict, own.result.verdict];
                let differs = theirs.result != own.result && !verdicts.contains(&Verdict::Unknown);
                differs && last_run < theirs.since.min(now)
            };
            let mut others = members.responsive(now);
            if others.any(|(_, member)| {
                IndicatorStreak::advertised_by(member, *id).is_some_and(needs_run)
            }) {
                entry.requested_at = now;
                match own.indicator {
                    Indicator::Check(check) => effects.push(Output::RunCheck { check }),
                    Indicator::Service(service) => {
                        services.recheck_backends_to_compare_with_peer(service, effects);
                    }
                    _ => {}
                }
            }
        }
    }

    fn update_unsteady_services(&mut self, services: &Services, now: Time) {
        for id in &self.advertised {
            if let Some(entry) = self.entries.get_mut(id)
                && let Indicator::Service(service) = entry.sample.indicator
                && let Some(service) = services.get(service)
            {
                entry.is_unsteady = !service.has_steady_checks(now);
            }
        }
    }

    /// Repeats the health checks of a service for [`REPETITION_TIME`] after it has begun to fail on
    /// one node while it passes on another. That filters out backends that fail at random.
    fn repeat_checks_of_differing_services(
        &mut self,
        services: &Services,
        members: &Members,
        now: Time,
        effects: &mut Effects,
    ) {
        for &id in &self.advertised {
            let own = self.get(id, now);
            let Some(entry) = self.entries.get_mut(&id) else {
                continue;
            };
            let Indicator::Service(service) = entry.sample.indicator else {
                continue;
            };
            entry.repeats_at = None;
            let last_run = own.confirmed_at.unwrap_or_default().max(entry.requested_at);
            let others = members.responsive(now);
            let mut streaks =
                others.filter_map(|(_, member)| IndicatorStreak::advertised_by(member, id));
            let needs_repetition = |theirs: IndicatorStreak| {
                let differs = own.fails() && theirs.passes() || own.passes() && theirs.fails();
                differs
                    && !own.is_unsteady
                    && !theirs.is_unsteady
                    && last_run < own.since.max(theirs.since) + REPETITION_TIME
            };
            if !streaks.any(needs_repetition) {
                continue;
            }
            if now >= entry.requested_at + REPETITION_DISTANCE {
                entry.requested_at = now;
                services.check_backends_now(|id| id == service, effects);
            }
            entry.repeats_at = Some(entry.requested_at + REPETITION_DISTANCE);
        }
    }

    /// The advertised services that have had a failed or late health check on this node in the last
    /// five minutes; see [`Extension::unsteady_services`](crate::Extension::unsteady_services).
    pub(crate) fn services_with_recent_check_failures(&self) -> Vec<IndicatorId> {
        let unsteady = self.advertised_entries().filter(|entry| entry.is_unsteady);
        unsteady.map(|entry| entry.sample.indicator.id()).collect()
    }

    fn advertised_entries(&self) -> impl Iterator<Item = &IndicatorEntry> {
        self.advertised.iter().map(|id| &self.entries[id])
    }

    /// The ids of the indicators (checks, services and so on) whose results this node advertises:
    /// those that fail on some node, or have no verdict here yet. Only these can make this node
    /// better or worse than another.
    pub(crate) fn advertised_indicators(&self) -> &[IndicatorId] {
        &self.advertised
    }

    /// This node's result of an indicator (a check, a service and so on), and since when it has had
    /// it. The result is unknown for an indicator that no VIP has.
    pub(crate) fn get(&self, id: IndicatorId, now: Time) -> IndicatorStreak {
        let Some(entry) = self.entries.get(&id) else {
            return IndicatorStreak::default();
        };
        let latest_possible = (now >= entry.earliest_confirmation_time()).then_some(now);
        IndicatorStreak {
            result: entry.sample.result,
            since: entry.since,
            confirmed_at: entry.sample.confirmed_at.min(latest_possible),
            is_unsteady: entry.is_unsteady,
        }
    }

    /// The results of indicators (checks, services and so on) for this node's advertisement, each
    /// with its age in microseconds.
    pub(crate) fn reports_to_advertise(&self, now: Time) -> impl Iterator<Item = IndicatorReport> {
        let age = move |at| u32::try_from(now.since(at).as_micros()).unwrap_or(u32::MAX);
        self.advertised.iter().map(move |id| {
            let streak = self.get(*id, now);
            // This node has ordered another run, so the latest one is too early for a proof. The
            // delay of the message must not make it look late enough.
            let is_too_early = streak.confirmed_at < Some(self.entries[id].requested_at);
            let margin = if is_too_early {
                MESSAGE_DELAY
            } else {
                Duration::ZERO
            };
            IndicatorReport {
                id: *id,
                verdict: streak.result.verdict,
                number: streak.result.number,
                age: age(streak.since),
                run_age: streak.confirmed_at.map(|at| age(at - margin)),
            }
        })
    }

    /// The times at which the advertised results need a decision without an input: when each has
    /// lasted long enough to count as confirmed, and when a service's health checks are repeated.
    pub(super) fn deadlines(&self) -> impl Iterator<Item = Time> {
        let repetitions = self.advertised_entries().filter_map(|one| one.repeats_at);
        self.advertised_entries()
            .map(IndicatorEntry::earliest_confirmation_time)
            .chain(repetitions)
    }
}
