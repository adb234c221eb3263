//! The differences that don't fail the test: intended ones, and known failures.

use super::plan::{Balance, Change, Event, Layout, Naming, Plan, is_low};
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
        name: "a reload removes a server that has `shutdown-sessions`",
        properties: &[Property::Closed],
        applies: |plan, _| {
            plan.event == Event::Reload(Change::RemovesServer)
                && plan.check.is_some_and(|check| check.closes_when_down)
        },
    },
];

/// Faults of chinthe that are not repaired yet. With `CHINTHE_STRICT=1` they fail the test.
const KNOWN_FAILURES: &[Exception] = &[
    Exception {
        name: "a short pause closes the connections to a server",
        properties: &[Property::Closed],
        applies: |plan, _| {
            plan.event == Event::Pauses
                && plan
                    .check
                    .is_some_and(|check| check.fall == 2 && check.closes_when_down)
        },
    },
    Exception {
        name: "connections are closed by their address",
        properties: &[Property::Closed],
        applies: |plan, _| plan.servers.iter().any(|server| server.id != server.host),
    },
    Exception {
        name: "with a server's limit, clients don't wait for the verdict",
        properties: &[Property::Served],
        applies: |plan, phase| {
            plan.limits.server.is_some() && plan.event.disturbs_connects() && is_near_event(phase)
        },
    },
    Exception {
        name: "a server's limit counts for each address of its name",
        properties: &[Property::Limit, Property::Shares, Property::Order],
        applies: |plan, _| is_low(plan.limits.server) && !matches!(plan.naming, Naming::Address(_)),
    },
    Exception {
        name: "a sticky client leaves its full server",
        properties: &[Property::KeepsServer, Property::SameOnAllPorts],
        applies: |plan, _| is_low(plan.limits.server),
    },
    Exception {
        name: "the hash of `source` includes the server's port",
        properties: &[Property::SameOnAllPorts],
        applies: |plan, _| matches!(plan.layout, Layout::TwoSections | Layout::TwoKeptPorts),
    },
    Exception {
        name: "a slow connect moves a sticky client",
        properties: &[Property::KeepsServer, Property::SameOnAllPorts],
        applies: |plan, _| matches!(plan.event, Event::Pauses | Event::LosesPacket),
    },
    Exception {
        name: "the limit of the process is divided among the workers",
        properties: &[Property::Served, Property::Delay, Property::Limit],
        applies: |plan, _| is_low(plan.limits.process) && plan.threads > 1,
    },
    Exception {
        name: "each worker has its own queue",
        properties: &[Property::Order, Property::Delay, Property::Served],
        applies: |plan, _| plan.limits.is_any_low() && plan.threads > 1,
    },
    Exception {
        name: "`import` drops the address family of a name",
        properties: &[Property::Family],
        applies: |plan, _| matches!(plan.naming, Naming::Prefix(_) | Naming::Preference(_)),
    },
    Exception {
        name: "`leastconn` and `random` prefer the heaviest of the idle servers",
        properties: &[Property::Shares],
        applies: |plan, _| {
            matches!(plan.balance, Balance::LeastConnections | Balance::Random)
                && has_unequal_weights(plan)
        },
    },
];

/// Whether clients of this phase may wait at the moment of the event, or before its verdict.
fn is_near_event(phase: Phase) -> bool {
    matches!(phase, Phase::BeforeEvent | Phase::AfterEvent)
}

fn has_unequal_weights(plan: &Plan) -> bool {
    let mut regular = plan.servers.iter().filter(|server| !server.is_backup);
    regular.any(|server| server.weight != plan.servers[0].weight)
        || plan.has_slow_start()
        || plan.event == Event::Reload(Change::Weight)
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
