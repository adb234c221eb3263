//! The differences that don't fail the test: intended ones, and known failures.

use super::plan::{Balance, Change, Event, Family, LARGE_WEIGHT, Naming, Plan, Server, is_low};
use super::properties::{Difference, Property};
use super::record::Phase;
use crate::generated::seeds;

/// Properties that may differ, and the options that cause it.
struct Exception {
    name: &'static str,
    properties: &'static [Property],
    applies: fn(&Plan, Phase) -> bool,
}

/// Each name is the situation of a row of "Differences from HAProxy", in the guide or in
/// `src/tools/import/README.md`. In the other rows chinthe is only better, or no plan has the
/// situation: `migration::same_traffic` tests those.
const INTENDED: &[Exception] = &[
    Exception {
        name: "one backend refuses",
        properties: &[Property::KeepsServer, Property::SameOnAllPorts],
        applies: |plan, phase| plan.event == Event::Restarts && phase != Phase::FirstSurvey,
    },
    Exception {
        name: "several backups, unequal weights, and `static-rr` or the default hash",
        properties: &[Property::Shares, Property::Backup],
        applies: |plan, phase| may_skip_first_backup(plan) && needs_backup(plan, phase),
    },
    Exception {
        name: "several backups, unequal weights, and `static-rr` or the default hash",
        properties: &[Property::Served, Property::Delay],
        applies: |plan, phase| {
            may_skip_first_backup(plan) && needs_backup(plan, phase) && plan.has_low_server_limit()
        },
    },
    Exception {
        name: "a connect fails with `balance first`",
        properties: &[Property::Delay],
        applies: |plan, phase| waits_for_verdict(plan) && is_redispatched(plan, phase),
    },
    Exception {
        name: "a connect fails with `balance first`",
        properties: &[Property::Served],
        applies: |plan, phase| {
            waits_for_verdict(plan) && !plan.gets_verdict() && is_redispatched(plan, phase)
        },
    },
    Exception {
        name: "a sticky client's server is silent",
        properties: &[Property::Delay, Property::Served],
        applies: |plan, phase| {
            plan.balance.is_sticky() && plan.retries == Some(1) && is_redispatched(plan, phase)
        },
    },
    Exception {
        name: "a server with a higher weight than others has been full",
        properties: &[Property::Shares],
        applies: |plan, phase| makes_up_for_missed_turns(plan) && phase != Phase::FirstSurvey,
    },
    Exception {
        name: "a reload while a `maxconn` is reached",
        properties: &[Property::Served, Property::Delay],
        applies: |plan, phase| {
            matches!(plan.event, Event::Reload(_))
                && plan.has_low_limit()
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
];

/// Rows that are intended only if the report of `import` has these words.
const REPORTED: &[(&str, Exception)] = &[
    (
        "`maxconn` now counts for each address",
        Exception {
            name: "a server's name has several addresses of one family",
            properties: &[Property::Limit, Property::Shares, Property::Order],
            applies: |plan, _| {
                // Each name has two IPv4 addresses, and one of IPv6.
                let has_several = matches!(
                    plan.naming,
                    Naming::Name | Naming::Prefix(Family::Ipv4) | Naming::Preference(Family::Ipv4)
                );
                has_several && plan.has_low_server_limit()
            },
        },
    ),
    (
        "`slowstart` only raises `maxconn`",
        Exception {
            name: "a server with `slowstart` and `maxconn` returns",
            properties: &[Property::Shares],
            applies: |plan, phase| {
                plan.has_slow_start() && is_low(plan.servers[0].limit) && phase >= Phase::Settled
            },
        },
    ),
];

/// Faults of chinthe that are not repaired yet. With `CHINTHE_STRICT=1` they fail the test.
const KNOWN_FAILURES: &[Exception] = &[];

/// Whether haproxy can give clients to a later backup while the first one is up. Its table of servers
/// has an entry for each unit of the first backup's weight, and it fills the table from all backups.
fn may_skip_first_backup(plan: &Plan) -> bool {
    let has_table = matches!(plan.balance, Balance::StaticRoundRobin | Balance::Source);
    let mut backups = plan.servers.iter().filter(|server| server.is_backup);
    let (Some(first), Some(_)) = (backups.next(), backups.next()) else {
        return false;
    };
    // The unit is the greatest common divisor of all weights.
    let is_one_unit = |servers: &[Server]| {
        servers
            .iter()
            .all(|server| server.weight.is_multiple_of(first.weight))
    };
    has_table && !(is_one_unit(&plan.servers) && is_one_unit(&plan.servers_after()))
}

/// Whether clients of this phase can come while no regular server is in service.
fn needs_backup(plan: &Plan, phase: Phase) -> bool {
    let is_needed_before = plan.regular_hosts_before().is_empty() && phase <= Phase::AfterEvent;
    let is_needed_after = plan.regular_hosts_after().is_empty() && phase != Phase::FirstSurvey;
    is_needed_before || is_needed_after
}

/// Whether haproxy can owe a server many turns. Its round robin skips at most one turn of a full server
/// for each client, so a server with more turns than another falls behind. It catches up as soon as it
/// has room. The end of a round cancels the debt, and small weights make the rounds short.
fn makes_up_for_missed_turns(plan: &Plan) -> bool {
    let falls_behind = |servers: &[Server]| {
        let regular = || servers.iter().filter(|server| !server.is_backup);
        let mut limited = regular().filter(|server| is_low(server.limit));
        limited
            .any(|full| regular().any(|other| (LARGE_WEIGHT..full.weight).contains(&other.weight)))
    };
    plan.balance == Balance::RoundRobin
        && (falls_behind(&plan.servers) || falls_behind(&plan.servers_after()))
}

fn waits_for_verdict(plan: &Plan) -> bool {
    plan.balance == Balance::First && plan.check.is_some()
}

/// Whether haproxy gives clients of this phase another server, because their connects fail before
/// the verdict.
fn is_redispatched(plan: &Plan, phase: Phase) -> bool {
    let last = if plan.gets_verdict() {
        Phase::AfterEvent
    } else {
        Phase::Settled
    };
    plan.redispatches
        && plan.event.disturbs_connects()
        && (Phase::BeforeEvent..=last).contains(&phase)
}

/// Whether a line of the report of `import` announces one of the exceptions.
pub(super) fn is_announced_by(line: &str) -> bool {
    REPORTED.iter().any(|(words, _)| line.contains(words))
}

/// The name of the exception that covers a difference.
pub(super) fn find(
    sections: &[Plan],
    import_report: &str,
    difference: &Difference,
) -> Option<&'static str> {
    let reported = REPORTED
        .iter()
        .filter(|(words, _)| import_report.contains(words))
        .map(|(_, exception)| exception);
    // At the limit of the process, the clients of one section wait for those of the other one.
    let is_involved =
        |plan: &&Plan| plan.own_ports.contains(&difference.port) || is_low(plan.limits.process);
    let known = KNOWN_FAILURES.iter().filter(|_| !seeds::is_strict());
    let covers = |exception: &&Exception| {
        exception.properties.contains(&difference.property)
            && sections
                .iter()
                .filter(is_involved)
                .any(|plan| (exception.applies)(plan, difference.phase))
    };
    INTENDED
        .iter()
        .chain(reported)
        .chain(known)
        .find(covers)
        .map(|exception| exception.name)
}

pub(super) fn assert_that_the_guide_has_them() {
    let pages = [
        include_str!("../../../../config/guide/keywords.md"),
        include_str!("../../../../src/tools/import/README.md"),
    ];
    let tables = pages.map(|page| {
        let (_, table) = page
            .split_once("## Differences from HAProxy")
            .expect("the page has this heading");
        table
    });
    let table = tables.concat();
    let reported = REPORTED.iter().map(|(_, exception)| exception);
    for Exception { name, .. } in INTENDED.iter().chain(reported) {
        assert!(
            table.contains(&format!("\n| {name} |")),
            "the guide has no row for `{name}`"
        );
    }
}
