//! The random choices that make a plan of a seed.
//!
//! A new choice changes the plan of every seed. Choose the fixed seeds again afterwards.

use std::time::Duration;

use super::plan::{
    Balance, Change, Check, Event, Family, HIGH_LIMIT, Layout, Limits, Naming, Plan, Server,
    Timeouts, Traffic,
};
use crate::support::random_numbers::Random;

/// What a file is for. Each purpose makes the options likely that are used together, because
/// independent choices would rarely give five of them at once.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Any,
    /// Clients have sessions on their servers.
    Sessions,
    /// One primary has backups, and fails.
    Failover,
    /// Health checks ask for roles, and a role changes.
    Roles,
}

pub(super) fn generate(seed: u64) -> Plan {
    use Purpose::{Any, Failover, Roles, Sessions};
    let random = &mut Random::new(seed);
    let purpose = random.pick(&[Any, Any, Any, Any, Sessions, Sessions, Failover, Roles]);
    let event = choose_event(random, purpose);
    let balance = choose_balance(random, purpose);
    let limits = choose_limits(random, purpose);
    let layout = choose_layout(random, limits);
    let always_retries = purpose == Failover;
    let mut plan = Plan {
        event,
        balance,
        layout,
        naming: choose_naming(random),
        threads: random.pick(&[1, 2, 3, 4, 8, 16]),
        limits,
        timeouts: Timeouts {
            connect: Duration::from_millis(random.pick(&[500, 500, 1500, 5000])),
            queue: random
                .pick(&[None, Some(300), Some(300), Some(10_000)])
                .map(Duration::from_millis),
            idle: Duration::from_millis(if random.per_mille(150) { 1500 } else { 60_000 }),
        },
        retries: random
            .pick(&[None, None, Some(0), Some(1), Some(5)])
            .filter(|_| !always_retries),
        redispatches: always_retries || random.per_mille(700),
        check: choose_check(random, event, layout),
        traffic: Traffic {
            has_bursts: random.per_mille(if limits.is_any_low() { 750 } else { 300 }),
            sources: random.pick(&[1, 12, 12]),
            pool: 0,
            is_pool_idle: random.coin(),
        },
        servers: choose_servers(random, purpose, balance, event),
    };
    if let Some(check) = plan.check.as_mut().filter(|_| purpose == Failover) {
        // As with the default values, the verdict takes longer than the short timeouts.
        check.interval = Duration::from_millis(300);
        check.fall = 3;
    }
    if purpose == Roles || random.per_mille(700) {
        plan.traffic.pool = largest_pool(&plan);
    }
    plan
}

fn choose_event(random: &mut Random, purpose: Purpose) -> Event {
    let change = random.pick(&[
        Change::Nothing,
        Change::Weight,
        Change::AddsServer,
        Change::RemovesServer,
    ]);
    match purpose {
        Purpose::Failover => random.pick(&[Event::Refuses, Event::Dies, Event::Dies]),
        Purpose::Roles => random.pick(&[Event::FailsCheck, Event::PassesCheck]),
        Purpose::Sessions if random.per_mille(200) => {
            random.pick(&[Event::Pauses, Event::LosesPacket])
        }
        Purpose::Sessions | Purpose::Any => random.pick(&[
            Event::Nothing,
            Event::Refuses,
            Event::Restarts,
            Event::Dies,
            Event::Pauses,
            Event::LosesPacket,
            Event::Returns,
            Event::Drain,
            Event::Reload(change),
            Event::Reload(change),
        ]),
    }
}

fn choose_balance(random: &mut Random, purpose: Purpose) -> Balance {
    if purpose == Purpose::Sessions || random.per_mille(80) {
        return random.pick(&[Balance::Source, Balance::ConsistentSource]);
    }
    random.pick(&[
        Balance::RoundRobin,
        Balance::RoundRobin,
        Balance::StaticRoundRobin,
        Balance::LeastConnections,
        Balance::LeastConnections,
        Balance::First,
        Balance::Random,
    ])
}

fn choose_limits(random: &mut Random, purpose: Purpose) -> Limits {
    let is_database = matches!(purpose, Purpose::Failover | Purpose::Roles);
    let mut choose = |per_mille: u32, low: &[usize]| {
        if random.per_mille(if is_database {
            per_mille / 2
        } else {
            per_mille
        }) {
            return Some(random.pick(low));
        }
        random
            .per_mille(if is_database { 800 } else { 400 })
            .then_some(HIGH_LIMIT)
    };
    Limits {
        process: choose(180, &[8, 20, 40]),
        section: choose(150, &[4, 10, 30]),
        server: choose(330, &[2, 4, 10]),
    }
}

fn choose_layout(random: &mut Random, limits: Limits) -> Layout {
    // With kept ports, `import` reports these limits as changed.
    if limits.section.or(limits.server).is_none() && random.per_mille(300) {
        return Layout::TwoKeptPorts;
    }
    random.pick(&[
        Layout::Listen,
        Layout::FrontendAndBackend,
        Layout::TwoPorts,
        Layout::TwoSections,
    ])
}

fn choose_naming(random: &mut Random) -> Naming {
    let family = random.pick(&[Family::Ipv4, Family::Ipv4, Family::Ipv6]);
    if random.per_mille(800) {
        return Naming::Address(family);
    }
    random.pick(&[
        Naming::Name,
        Naming::Prefix(family),
        Naming::Preference(family),
    ])
}

fn choose_check(random: &mut Random, event: Event, layout: Layout) -> Option<Check> {
    // The lost packet has to be a client's.
    let needs_own_port =
        event.is_only_for_check() || event == Event::LosesPacket || layout == Layout::TwoKeptPorts;
    let check = Check {
        interval: Duration::from_millis(random.pick(&[200, 300])),
        fall: random.pick(&[2, 3]),
        rise: random.pick(&[1, 2]),
        has_own_port: needs_own_port || random.per_mille(300),
        slow_start: random
            .pick(&[None, None, Some(1), Some(60)])
            .map(Duration::from_secs),
        closes_when_down: random.per_mille(650),
        closes_backups: random.per_mille(650),
    };
    let is_needed = event.is_only_for_check() || event.brings_server_back();
    (is_needed || random.per_mille(900)).then_some(check)
}

fn choose_servers(
    random: &mut Random,
    purpose: Purpose,
    balance: Balance,
    event: Event,
) -> Vec<Server> {
    let (regular, mut backups) = random.pick(match purpose {
        Purpose::Any => &[(1, 0), (1, 1), (1, 2), (2, 0), (2, 1), (3, 0), (4, 0)],
        Purpose::Sessions => &[(2, 0), (2, 1), (3, 0), (4, 0)],
        Purpose::Failover => &[(1, 1), (1, 2)],
        Purpose::Roles => &[(1, 0), (1, 1), (1, 1), (1, 1), (2, 0), (3, 1)],
    });
    if event == Event::Reload(Change::RemovesServer) && regular == 1 {
        backups = 1;
    }
    // haproxy's ring of hashes follows small weights only roughly.
    let has_ring = matches!(balance, Balance::Random | Balance::ConsistentSource);
    let unit = if has_ring || random.coin() { 20 } else { 1 };
    let has_weights = random.coin();
    let mut servers = Vec::new();
    for id in 1..=regular + backups {
        let is_backup = id > regular;
        let factor = match id {
            _ if !has_weights => 1,
            3 if !is_backup => random.pick(&[0, 1, 3]),
            _ => random.pick(&[1, 2, 4]),
        };
        servers.push(Server {
            id,
            host: id,
            weight: unit * factor,
            is_backup,
            lacks_role: false,
        });
    }
    if random.per_mille(if purpose == Purpose::Roles { 800 } else { 100 }) {
        let original = random.pick(&servers);
        let lacks_role = purpose == Purpose::Roles && (original.is_backup || random.per_mille(300));
        servers.push(Server {
            id: regular + backups + 1,
            // A client can't tell which of two lines a hash has chosen.
            is_backup: !lacks_role && (balance.is_sticky() || random.coin()),
            lacks_role,
            ..original
        });
    }
    servers
}

/// The size of a pool that leaves a few places below each limit.
fn largest_pool(plan: &Plan) -> usize {
    let at_servers = plan.limits.server.map(|limit| {
        if plan.balance.is_sticky() || plan.event.changes_servers() {
            // Each proxy may put the pool on other servers. Those that a client can get must
            // have about the same room on both sides.
            limit / 5
        } else {
            limit * plan.regular_hosts_before().len() - 2
        }
    });
    let at_frontends = [plan.limits.process, plan.limits.section]
        .into_iter()
        .flatten();
    at_frontends
        .map(|limit| limit - 4)
        .chain(at_servers)
        .fold(36, usize::min)
}
