//! The indicators of one VIP in which this node and another one differ.
//!
//! A failure of this node counts only with a proof that the other one doesn't share it. A failure
//! of the other node counts at once. So a doubt never moves a VIP.

use std::time::Duration;

use super::faults::VipIndicators;
use super::priority::contribution;
use crate::local::{Context, REPETITION_TIME, Streak};
use crate::members::Member;
use crate::model::{Indicator, Verdict, VipSettings};
use crate::services::CheckResult;

/// How long a service has to fail on this node and pass on an unsteady one.
const LASTING_DIFFERENCE: Duration = Duration::from_secs(60);

/// What speaks against one of the two nodes, and not against the other.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Failures {
    pub(super) faults: u8,
    /// A tracked check or service fails.
    pub(super) has_failed_check: bool,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Comparison {
    pub(super) theirs: Failures,
    /// This node's failures, with or without a proof.
    pub(super) own: Failures,
    pub(super) proven_faults: Vec<Indicator>,
    /// The tracked checks and services that are proven to fail only on this node.
    pub(super) proven_checks: Vec<Indicator>,
    /// The points that this node's priority lacks for differences without a proof.
    pub(super) unproven_points: i32,
    /// A run that is due will prove a difference, or end it.
    pub(super) awaits_run: bool,
    /// A difference counts only when it has lasted for a minute.
    pub(super) awaits_minute: bool,
}

/// Whether a failure of this node counts against it in the comparison with another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Proof {
    /// Both nodes have confirmed their different results.
    Complete,
    /// A run that is due will prove the difference, or end it.
    AwaitsRun,
    /// The other node is unsteady, and the difference hasn't lasted for a minute yet.
    AwaitsMinute,
    /// The other node has no result to compare with.
    Impossible,
}

impl Proof {
    /// The state of the proof that only this node fails an indicator.
    fn of(indicator: Indicator, member: &Member, context: &Context<'_>) -> Self {
        let Context { node, now, .. } = *context;
        let Some(theirs) = Streak::of(member, indicator.id()) else {
            // The member reports its result when it has received this node's failure. But another
            // file may not have this indicator.
            if node.has_same_file(member) {
                return Self::AwaitsRun;
            }
            return Self::Impossible;
        };
        let own = node.results.get(indicator.id(), now);
        if theirs.result.verdict == Verdict::Unknown {
            return Self::Impossible;
        }
        if matches!(indicator, Indicator::Service(_)) {
            if node.has_other_drains_than(member) {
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
        if own.overlaps(theirs) {
            Self::Complete
        } else {
            Self::AwaitsRun
        }
    }
}

impl Comparison {
    /// Compares this node's results with those that a member advertises.
    pub(super) fn new(
        vip: &VipSettings,
        indicators: &VipIndicators,
        member: &Member,
        context: &Context<'_>,
    ) -> Self {
        let mut comparison = Self::default();
        if context.node.results.advertised().is_empty() {
            // No indicator fails on any node.
            return comparison;
        }
        comparison.compare_faults(indicators, member, context);
        comparison.compare_tracked(vip, member, context);
        comparison
    }

    /// Counts the faults that only one of the two nodes has.
    fn compare_faults(
        &mut self,
        indicators: &VipIndicators,
        member: &Member,
        context: &Context<'_>,
    ) {
        for (id, indicator) in indicators.failing_anywhere(context) {
            let fails_here = context.node.results.get(id, context.now).fails();
            let other_fails = Streak::of(member, id).is_some_and(Streak::fails);
            if other_fails && !fails_here {
                self.theirs.faults = self.theirs.faults.saturating_add(1);
            }
            if fails_here && !other_fails {
                self.own.faults = self.own.faults.saturating_add(1);
                let proof = Proof::of(indicator, member, context);
                self.record_wait(proof);
                if proof == Proof::Complete {
                    self.proven_faults.push(indicator);
                }
            }
        }
    }

    /// Finds the tracked checks and services that give this node fewer points than the member.
    fn compare_tracked(&mut self, vip: &VipSettings, member: &Member, context: &Context<'_>) {
        let services = &context.node.services;
        for &(tracked, weight) in &vip.track {
            let indicator = Indicator::from(tracked);
            let own = services.result(tracked);
            let theirs = match Streak::of(member, indicator.id()) {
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

            let own_points = contribution(tracked, weight, services);
            // Lost backends need no proof, so they cost the same on both sides of this comparison.
            let their_points = weight.apply_in_part(theirs, services.reach(tracked));
            if own_points >= their_points {
                continue;
            }
            let proof = Proof::of(indicator, member, context);
            self.record_wait(proof);
            if proof != Proof::Complete {
                self.unproven_points += their_points.points() - own_points.points();
            } else if weight.is_failure(own) {
                self.proven_checks.push(indicator);
            }
        }
    }

    fn record_wait(&mut self, proof: Proof) {
        match proof {
            Proof::AwaitsRun => self.awaits_run = true,
            Proof::AwaitsMinute => self.awaits_minute = true,
            Proof::Complete | Proof::Impossible => {}
        }
    }

    /// Whether a failure of this node has no proof yet, but may get one.
    pub(super) fn awaits_proof(&self) -> bool {
        self.awaits_run || self.awaits_minute
    }

    /// An indicator that is proven to fail only on this node. Faults come before tracked checks.
    pub(super) fn first_proven_failure(&self) -> Option<Indicator> {
        let fault = self.proven_faults.first();
        fault.or(self.proven_checks.first()).copied()
    }

    /// Whether this node is proven to have more faults.
    pub(super) fn has_more_faults(&self) -> bool {
        self.proven_faults.len() > self.theirs.faults.into()
    }
}
