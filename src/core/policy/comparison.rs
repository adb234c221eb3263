//! The comparison of this node with another one for one VIP: the checks and other measurements
//! (indicators) that fail on only one of them.
//!
//! A failure of this node counts only with a proof that the other one doesn't share it. A failure
//! of the other node counts at once. So a doubt never moves a VIP.

use std::time::Duration;

use super::faults::VipIndicators;
use super::priority::current_contribution;
use crate::local::{Context, IndicatorStreak, REPETITION_TIME};
use crate::model::{CheckResult, Indicator, Verdict, VipSettings};
use chinthe_election::members::Member;

/// How long a service has to fail on this node and pass on another before that counts, if the other
/// node has had failed or late health checks itself in the last five minutes.
const LASTING_DIFFERENCE: Duration = Duration::from_secs(60);

/// The failures that one of two compared nodes has, and the other doesn't.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Failures {
    pub(super) faults: u8,
    /// A tracked check or service fails on this one of the two nodes, and not on the other.
    pub(super) has_failed_check: bool,
}

/// The failures in which this node and another one differ, for one VIP. A failure of this node is
/// *proven* when both nodes have confirmed their different results.
#[derive(Debug, Clone, Default)]
pub(super) struct FailureComparison {
    pub(super) theirs: Failures,
    /// The failures that only this node has, confirmed or not.
    pub(super) own: Failures,
    pub(super) proven_faults: Vec<Indicator>,
    /// The tracked checks and services that are confirmed to fail on this node and to pass on the
    /// other.
    pub(super) proven_checks: Vec<Indicator>,
    /// The priority points that this node has lost for differences that aren't confirmed yet. They
    /// are added back when it compares its priority with the other node's.
    pub(super) unproven_points: i32,
    /// This node has a failure that the other doesn't report. The next run of that check will
    /// confirm the difference, or end it.
    pub(super) awaits_run: bool,
    /// A service fails only on this node, but the other node has had failed or late checks lately,
    /// too. The difference counts only when it has lasted for a minute.
    pub(super) awaits_minute: bool,
}

/// How far it is confirmed that a failure of this node doesn't affect another node. Only a
/// confirmed difference counts against this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DifferenceProof {
    /// Both nodes have confirmed their different results.
    Complete,
    /// The next run of the check will confirm the difference between the two nodes, or end it.
    AwaitsRun,
    /// The other node has had failed or late health checks lately, too. So the difference has to
    /// last for a minute, which isn't over yet.
    AwaitsMinute,
    /// The other node has no result to compare with.
    Impossible,
}

impl DifferenceProof {
    /// How far it is confirmed that `indicator`, a check or other measurement, fails on this node
    /// and passes on `member`.
    fn for_indicator(indicator: Indicator, member: &Member, context: &Context<'_>) -> Self {
        let Context { node, now, .. } = *context;
        let Some(theirs) = IndicatorStreak::advertised_by(member, indicator.id()) else {
            // The member reports its result when it has received this node's failure. But another
            // file may not have this indicator.
            if node.has_same_config(member) {
                return Self::AwaitsRun;
            }
            return Self::Impossible;
        };
        let own = node.results.get(indicator.id(), now);
        if theirs.result.verdict == Verdict::Unknown {
            return Self::Impossible;
        }
        if matches!(indicator, Indicator::Service(_)) {
            if node.drained_backends_differ_from(member) {
                // The drain of the last backend reaches the nodes at different times.
                return Self::AwaitsRun;
            }
            let differs_since = own.since.max(theirs.since);
            if theirs.is_unsteady && now < differs_since + LASTING_DIFFERENCE {
                // The backends may fail at random for both nodes. So only a difference that lasts for
                // a minute counts.
                return Self::AwaitsMinute;
            }
            if theirs.passes() && theirs.confirmed_at < Some(differs_since + REPETITION_TIME) {
                // Such a fault may have begun just now, and one check can pass by luck.
                return Self::AwaitsRun;
            }
        }
        if own.is_concurrent_with(theirs) {
            Self::Complete
        } else {
            Self::AwaitsRun
        }
    }
}

impl FailureComparison {
    /// Compares this node's results with those that a member advertises.
    pub(super) fn new(
        vip: &VipSettings,
        indicators: &VipIndicators,
        member: &Member,
        context: &Context<'_>,
    ) -> Self {
        let mut comparison = Self::default();
        if context.node.results.advertised_indicators().is_empty() {
            // No indicator fails on any node.
            return comparison;
        }
        comparison.compare_faults(indicators, member, context);
        comparison.compare_tracked_results(vip, member, context);
        comparison
    }

    /// Counts the faults that only one of the two nodes has.
    fn compare_faults(
        &mut self,
        indicators: &VipIndicators,
        member: &Member,
        context: &Context<'_>,
    ) {
        for (id, indicator) in indicators.failing_on_any_node(context) {
            let fails_here = context.node.results.get(id, context.now).fails();
            let other_fails =
                IndicatorStreak::advertised_by(member, id).is_some_and(IndicatorStreak::fails);
            if other_fails && !fails_here {
                self.theirs.faults = self.theirs.faults.saturating_add(1);
            }
            if fails_here && !other_fails {
                self.own.faults = self.own.faults.saturating_add(1);
                let proof = DifferenceProof::for_indicator(indicator, member, context);
                self.record_pending_proof(proof);
                if proof == DifferenceProof::Complete {
                    self.proven_faults.push(indicator);
                }
            }
        }
    }

    /// Finds the tracked checks and services that give this node fewer points than the member.
    fn compare_tracked_results(
        &mut self,
        vip: &VipSettings,
        member: &Member,
        context: &Context<'_>,
    ) {
        let services = &context.node.services;
        for &(tracked, weight) in &vip.track {
            let indicator = Indicator::from(tracked);
            let own = services.tracked_result(tracked);
            let theirs = match IndicatorStreak::advertised_by(member, indicator.id()) {
                Some(streak) => streak.result,
                // A member advertises each failure, so it passes. A tracked file then contains 0.
                None => CheckResult {
                    verdict: Verdict::Up,
                    number: own.number.map(|_| 0),
                },
            };
            if weight.is_failure(theirs) && !weight.is_failure(own) {
                self.theirs.has_failed_check = true;
            }
            if weight.is_failure(own) && !weight.is_failure(theirs) {
                self.own.has_failed_check = true;
            }

            let own_points = current_contribution(tracked, weight, services);
            // Lost backends need no proof, so they cost the same on both sides of this comparison.
            let their_points =
                weight.contribution_with_lost_backends(theirs, services.backend_reach(tracked));
            if own_points >= their_points {
                continue;
            }
            let proof = DifferenceProof::for_indicator(indicator, member, context);
            self.record_pending_proof(proof);
            if proof != DifferenceProof::Complete {
                self.unproven_points += their_points.points() - own_points.points();
            } else if weight.is_failure(own) {
                self.proven_checks.push(indicator);
            }
        }
    }

    fn record_pending_proof(&mut self, proof: DifferenceProof) {
        match proof {
            DifferenceProof::AwaitsRun => self.awaits_run = true,
            DifferenceProof::AwaitsMinute => self.awaits_minute = true,
            DifferenceProof::Complete | DifferenceProof::Impossible => {}
        }
    }

    /// Whether this node has a failure that the other node doesn't report, and that difference may
    /// still be confirmed.
    pub(super) fn has_unconfirmed_own_failure(&self) -> bool {
        self.awaits_run || self.awaits_minute
    }

    /// A check or other measurement that is confirmed to fail on this node and to pass on the
    /// other. Faults, such as a silent gateway, come before tracked checks.
    pub(super) fn first_proven_failure(&self) -> Option<Indicator> {
        let fault = self.proven_faults.first();
        fault.or(self.proven_checks.first()).copied()
    }

    /// Whether this node has more faults than the other one. Of this node's faults, only the
    /// confirmed ones count.
    pub(super) fn has_more_faults(&self) -> bool {
        self.proven_faults.len() > self.theirs.faults.into()
    }
}
