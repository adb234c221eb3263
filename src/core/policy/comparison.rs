//! The tests of one VIP in which this node and another one differ.
//!
//! A failure of this node counts only with a proof that the other one doesn't share it. A failure
//! of the other node counts at once. So a doubt never moves a VIP.

use super::faults::VipTests;
use super::priority::contribution;
use crate::members::Member;
use crate::model::{Test, Verdict, VipSettings};
use crate::node::{Context, Streak};
use crate::services::CheckResult;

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
    pub(super) proven_faults: Vec<Test>,
    /// The tracked checks and services that are proven to fail only on this node.
    pub(super) proven_checks: Vec<Test>,
    /// The points that this node's priority lacks for differences without a proof.
    pub(super) unproven_points: i32,
    /// A run that is due will prove a difference, or end it.
    pub(super) awaits_proof: bool,
}

impl Comparison {
    pub(super) fn new(
        vip: &VipSettings,
        tests: &VipTests,
        member: &Member,
        context: &Context<'_>,
    ) -> Self {
        let mut comparison = Self::default();
        if !context.node.results.advertised().is_empty() {
            comparison.compare_faults(tests, member, context);
            comparison.compare_tracked(vip, member, context);
        }
        comparison
    }

    fn compare_faults(&mut self, tests: &VipTests, member: &Member, context: &Context<'_>) {
        for (id, test) in tests.failing_anywhere(context) {
            let fails_here = context.node.results.get(id, context.now).fails();
            let other_fails = Streak::of(member, id).is_some_and(Streak::fails);
            match (fails_here, other_fails) {
                (false, true) => self.theirs.faults = self.theirs.faults.saturating_add(1),
                (true, false) => {
                    self.own.faults = self.own.faults.saturating_add(1);
                    if self.prove(test, member, context) {
                        self.proven_faults.push(test);
                    }
                }
                (true, true) | (false, false) => {}
            }
        }
    }

    fn compare_tracked(&mut self, vip: &VipSettings, member: &Member, context: &Context<'_>) {
        let services = &context.node.services;
        for &(tracked, weight) in &vip.track {
            let test = Test::from(tracked);
            let own = services.result(tracked);
            let usual = CheckResult {
                verdict: Verdict::Up,
                number: own.number.and(Some(0)),
            };
            let theirs = Streak::of(member, test.id()).map_or(usual, |streak| streak.result);
            self.theirs.has_failed_check |= weight.is_failure(theirs) && !weight.is_failure(own);
            self.own.has_failed_check |= weight.is_failure(own) && !weight.is_failure(theirs);

            let own_points = contribution(tracked, weight, services);
            let their_points = weight.apply(theirs);
            if own_points >= their_points {
                continue;
            }
            if !self.prove(test, member, context) {
                self.unproven_points += their_points.points() - own_points.points();
            } else if weight.is_failure(own) {
                self.proven_checks.push(test);
            }
        }
    }

    /// Returns whether the difference in a test is proven, and records if a proof may follow.
    fn prove(&mut self, test: Test, member: &Member, context: &Context<'_>) -> bool {
        let Context { node, now, .. } = *context;
        let Some(theirs) = Streak::of(member, test.id()) else {
            // Another file may not have this test.
            self.awaits_proof |= node.has_same_file(member);
            return false;
        };
        let has_other_drains =
            matches!(test, Test::Service(_)) && node.has_other_drains_than(member);
        let is_proven = !has_other_drains && node.results.get(test.id(), now).overlaps(theirs);
        self.awaits_proof |= !is_proven && theirs.result.verdict != Verdict::Unknown;
        is_proven
    }

    /// Whether this node is proven to have more faults.
    pub(super) fn has_more_faults(&self) -> bool {
        self.proven_faults.len() > self.theirs.faults.into()
    }
}
