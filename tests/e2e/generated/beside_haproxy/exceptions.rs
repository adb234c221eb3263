//! The differences that don't fail the test: intended ones, and known failures.

use super::plan::{Balance, Change, Event, Family, Naming, Plan, is_low};
use super::properties::{Difference, Property};
use super::record::Phase;
use crate::generated::seeds;

/// Properties that may differ, and the options that cause it.
struct Exception {
    name: &'static str,
    properties: &'static [Property],
    applies: fn(&Plan, Phase) -> bool,
}

/// Each name is the situation of a row of "Differences from HAProxy" in the guide. In the other
/// rows chinthe is only better, or no plan has the situation: `migration::same_traffic` tests those.
const INTENDED: &[Exception] = &[
    Exception {
        name: "one backend refuses",
        properties: &[Property::KeepsServer, Property::SameOnAllPorts],
        applies: |plan, phase| plan.event == Event::Restarts && phase != Phase::FirstSurvey,
    },
    Exception {
        name: "a connect fails with `balance first`, or is slow with `source`",
        properties: &[Property::Delay],
        applies: |plan, phase| {
            let waits = plan.balance == Balance::First || plan.balance.is_sticky();
            waits && plan.redispatches && plan.event.disturbs_connects() && is_near_event(phase)
        },
    },
    Exception {
        name: "a reload while a `maxconn` is reached",
        properties: &[Property::Served, Property::Delay],
        applies: |plan, phase| {
            matches!(plan.event, Event::Reload(_))
                && plan.limits.is_any_low()
                && plan.traffic.has_bursts
                && (Phase::BeforeEvent..=Phase::Settled).contains(&phase)
        },
    },
    Exception {
        name: "a reload removes a server that has `shutdown-sessions`, or leaves it as a replaced backup",
        properties: &[Property::Closed],
        applies: |plan, _| {
            let is_still_backup = plan
                .servers
                .iter()
                .any(|server| server.is_backup && server.host == plan.changed_host());
            plan.event == Event::Reload(Change::RemovesServer)
                && plan.check.is_some_and(|check| {
                    check.closes_when_down || check.closes_backups && is_still_backup
                })
        },
    },
    Exception {
        name: "a server's name has several addresses of one family",
        properties: &[Property::Limit, Property::Shares, Property::Order],
        applies: |plan, _| {
            // Each name has two IPv4 addresses, and one of IPv6.
            let has_several = matches!(
                plan.naming,
                Naming::Name | Naming::Prefix(Family::Ipv4) | Naming::Preference(Family::Ipv4)
            );
            has_several && is_low(plan.limits.server)
        },
    },
];

/// Faults of chinthe that are not repaired yet. With `CHINTHE_STRICT=1` they fail the test.
const KNOWN_FAILURES: &[Exception] = &[];

/// Whether clients of this phase may wait at the moment of the event, or before its verdict.
fn is_near_event(phase: Phase) -> bool {
    matches!(phase, Phase::BeforeEvent | Phase::AfterEvent)
}

/// The name of the exception that covers a difference.
pub(super) fn find(plan: &Plan, difference: &Difference) -> Option<&'static str> {
    let known = KNOWN_FAILURES.iter().filter(|_| !seeds::is_strict());
    let covers = |exception: &&Exception| {
        exception.properties.contains(&difference.property)
            && (exception.applies)(plan, difference.phase)
    };
    INTENDED
        .iter()
        .chain(known)
        .find(covers)
        .map(|exception| exception.name)
}

pub(super) fn assert_that_the_guide_has_them() {
    let guide = include_str!("../../../../config/guide/migration.md");
    let (_, table) = guide
        .split_once("## Differences from HAProxy")
        .expect("the guide has this heading");
    for Exception { name, .. } in INTENDED {
        assert!(
            table.contains(&format!("\n| {name} |")),
            "the guide has no row for `{name}`"
        );
    }
}
