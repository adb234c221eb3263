//! The random choices that make a plan of a seed.
//!
//! A new choice changes all later ones of every seed. Choose the fixed seeds again afterwards.

use std::time::Duration;

use super::backends;
use super::plan::{
    AFFECTED, Balance, Change, Check, Event, Family, HIGH_LIMIT, LARGE_WEIGHT, Layout, Limits,
    Naming, Plan, QuickFall, SLOW_CHECK, Server, Timeouts, Traffic, Transfer,
};
use crate::support::random_numbers::Random;

/// The methods without a hash function. The usual ones are listed twice.
const UNHASHED: &[Balance] = &[
    Balance::RoundRobin,
    Balance::RoundRobin,
    Balance::StaticRoundRobin,
    Balance::LeastConnections,
    Balance::LeastConnections,
    Balance::First,
];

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
    /// Clients wait at a full primary, which loses its role.
    Switchover,
    /// Sticky clients lose their server, which is checked rarely.
    LostSessions,
    /// One of several servers is much smaller than the others.
    Unequal,
    /// The only server pauses for many seconds, as in a live migration.
    LongPause,
}

/// The plan of each section.
pub(super) fn generate(seed: u64) -> Vec<Plan> {
    use Purpose::{Any, Failover, LostSessions, Roles, Sessions, Switchover, Unequal};
    let random = &mut Random::new(seed);
    let purpose = random.pick(&[
        Any,
        Any,
        Any,
        Any,
        Sessions,
        Sessions,
        Failover,
        Roles,
        Switchover,
        LostSessions,
        Unequal,
    ]);
    // These plans take long, so they are rare. Their own stream of numbers changes no other plan.
    let purpose = if Random::new(!seed).below(20) == 0 {
        Purpose::LongPause
    } else {
        purpose
    };
    let event = choose_event(random, purpose);
    let balance = choose_balance(random, purpose);
    let layout = choose_layout(random, purpose);
    // A reload has another file, which the upgrade would apply too early.
    let may_upgrade = !matches!(event, Event::Reload(_));
    let common = Plan {
        event,
        upgrades: may_upgrade && random.per_mille(if purpose == Switchover { 700 } else { 200 }),
        own_ports: &[],
        accepts_proxy: false,
        transfers: Vec::new(),
        balance,
        layout,
        naming: choose_naming(random),
        threads: random.pick(&[1, 2, 3, 4, 8, 16]),
        limits: Limits {
            process: choose_limit(random, purpose, 180, &[8, 20, 40]),
            section: None,
        },
        timeouts: Timeouts::default(),
        retries: None,
        redispatches: true,
        check: None,
        traffic: Traffic::default(),
        servers: choose_servers(random, purpose, balance, event),
    };
    let ports_per_section = if layout == Layout::TwoSections { 1 } else { 2 };
    let ports = common.ports().chunks(ports_per_section);
    let mut sections: Vec<Plan> = ports
        .map(|ports| choose_section(random, purpose, &common, ports))
        .collect();
    let traffic = choose_traffic(random, purpose, &sections);
    for section in &mut sections {
        section.traffic = traffic;
        choose_quick_falls(random, section);
    }
    sections
}

/// Adds the options of one section and of its servers to those that all sections have in `common`.
fn choose_section(
    random: &mut Random,
    purpose: Purpose,
    common: &Plan,
    own_ports: &'static [u16],
) -> Plan {
    let mut plan = Plan {
        own_ports,
        accepts_proxy: random.per_mille(250),
        transfers: (0..4).map(|_| choose_transfer(random)).collect(),
        timeouts: Timeouts {
            connect: Duration::from_millis(random.pick(&[500, 500, 1500, 5000])),
            queue: random
                .pick(&[None, Some(300), Some(300), Some(10_000)])
                .map(Duration::from_millis),
            idle: Duration::from_millis(if random.per_mille(150) { 1500 } else { 60_000 }),
        },
        check: choose_check(random, common.event, common.layout),
        ..common.clone()
    };
    // The weights suit a method that hashes, and sticky clients are compared across the sections.
    if UNHASHED.contains(&plan.balance) {
        plan.balance = random.pick(UNHASHED);
    }
    if !matches!(
        purpose,
        Purpose::Failover | Purpose::Switchover | Purpose::LostSessions | Purpose::LongPause
    ) {
        plan.retries = random.pick(&[None, None, Some(0), Some(1), Some(5)]);
        plan.redispatches = random.per_mille(700);
    }
    choose_server_options(random, purpose, &mut plan);
    // With kept ports, `import` reports the limits of sections and servers as changed.
    if plan.layout != Layout::TwoKeptPorts {
        plan.limits.section = choose_limit(random, purpose, 150, &[4, 10, 30]);
    }
    match (purpose, &mut plan.check) {
        (Purpose::Failover, Some(check)) => {
            // As with the default values, the verdict takes longer than the short timeouts.
            plan.servers[0].interval = Duration::from_millis(300);
            check.fall = 3;
        }
        (Purpose::Switchover, Some(check)) => {
            plan.servers[0].limit = Some(random.pick(&[2, 4]));
            plan.timeouts.queue = Some(Duration::from_secs(10));
            plan.timeouts.idle = Duration::from_secs(60);
            check.closes_when_down = true;
        }
        (Purpose::LostSessions, _) => {
            plan.servers[0].interval = SLOW_CHECK;
            plan.timeouts.connect = Duration::from_millis(random.pick(&[300, 500, 800]));
        }
        (Purpose::LongPause, _) => {
            // With the default interval, the server is marked as down after the last client has come.
            plan.servers[0].interval = random.pick(&[Duration::from_secs(2), SLOW_CHECK]);
            plan.timeouts.connect = Duration::from_secs(random.pick(&[2, 5, 5]));
            plan.timeouts.idle = Duration::from_secs(60);
        }
        (Purpose::Unequal, _) => {
            let small = random.below(plan.servers.len());
            plan.servers[small].limit = Some(random.pick(&[2, 4]));
        }
        _ => {}
    }
    plan
}

fn choose_server_options(random: &mut Random, purpose: Purpose, plan: &mut Plan) {
    let low_per_mille = random.pick(&[0, 0, 0, 400, 400, 1000]);
    let needs_verdict = plan.event.is_only_for_check()
        || plan.event.brings_server_back()
        || purpose == Purpose::Failover;
    for host in backends::hosts(plan) {
        let limit = choose_limit(random, purpose, low_per_mille, &[2, 4, 10]);
        let is_slow = random.per_mille(300) && !(needs_verdict && host == AFFECTED);
        let fast = Duration::from_millis(random.pick(&[200, 300]));
        let header = random.pick(&[None, None, Some(1), Some(2)]);
        // A client can't tell two lines of one host apart, so they get the same options.
        for server in plan.servers.iter_mut().filter(|server| server.host == host) {
            server.limit = limit.filter(|_| plan.layout != Layout::TwoKeptPorts);
            server.interval = if is_slow { SLOW_CHECK } else { fast };
            server.header = header;
        }
    }
}

fn choose_quick_falls(random: &mut Random, plan: &mut Plan) {
    // A restart between two checks must mark no server as down, also with these options.
    let is_event_unseen = plan.event == Event::Restarts && random.per_mille(400);
    for server in &mut plan.servers {
        let mut option = Some(random.pick(&[QuickFall::AtOnce, QuickFall::FastInterval]));
        if is_event_unseen && server.host == AFFECTED {
            server.interval = SLOW_CHECK;
        } else if random.coin() {
            option = None;
        }
        server.quick_fall = option.filter(|_| server.interval == SLOW_CHECK);
    }
}

fn choose_transfer(random: &mut Random) -> Transfer {
    Transfer {
        is_upload: random.coin(),
        // Less than the receiver's buffer, less than the proxy's, and more than both.
        bytes: random.pick(&[100, 250_000, 250_000, 8_000_000]),
        is_aborted: random.coin(),
        is_read_slowly: random.per_mille(700),
    }
}

fn choose_traffic(random: &mut Random, purpose: Purpose, sections: &[Plan]) -> Traffic {
    let has_low_limit = sections.iter().any(Plan::has_low_limit);
    let pool = if purpose == Purpose::Switchover {
        // More than the primary of each section takes.
        16
    } else if purpose == Purpose::Roles || random.per_mille(700) {
        sections.iter().map(largest_pool).min().unwrap_or(0)
    } else {
        0
    };
    Traffic {
        has_bursts: random.per_mille(if has_low_limit { 750 } else { 300 }),
        sources: random.pick(&[1, 12, 12]),
        pool,
        is_pool_idle: random.coin(),
    }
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
        Purpose::LostSessions => Event::Dies,
        Purpose::Switchover => Event::FailsCheck,
        Purpose::LongPause => Event::PausesFor(Duration::from_secs(3 + random.below(18) as u64)),
        Purpose::Sessions if random.per_mille(200) => {
            random.pick(&[Event::Pauses, Event::LosesPacket])
        }
        Purpose::Sessions | Purpose::Any | Purpose::Unequal => random.pick(&[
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
    if matches!(purpose, Purpose::Sessions | Purpose::LostSessions) || random.per_mille(80) {
        return random.pick(&[Balance::Source, Balance::ConsistentSource]);
    }
    if random.per_mille(140) {
        Balance::Random
    } else {
        random.pick(UNHASHED)
    }
}

/// A limit that is one of the `low` ones with about this chance, and otherwise high or missing.
fn choose_limit(
    random: &mut Random,
    purpose: Purpose,
    per_mille: u32,
    low: &[usize],
) -> Option<usize> {
    let (low_per_mille, high_per_mille) = match purpose {
        Purpose::Any | Purpose::Sessions => (per_mille, 400),
        Purpose::Failover | Purpose::Roles => (per_mille / 2, 800),
        Purpose::Switchover | Purpose::LostSessions | Purpose::Unequal | Purpose::LongPause => {
            (0, 800)
        }
    };
    if random.per_mille(low_per_mille) {
        return Some(random.pick(low));
    }
    random.per_mille(high_per_mille).then_some(HIGH_LIMIT)
}

fn choose_layout(random: &mut Random, purpose: Purpose) -> Layout {
    let needs_limits = matches!(purpose, Purpose::Switchover | Purpose::Unequal);
    if !needs_limits && random.per_mille(60) {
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
        Purpose::Unequal => &[(3, 0), (4, 0)],
        Purpose::LongPause => &[(1, 0)],
        Purpose::Sessions | Purpose::LostSessions => &[(2, 0), (2, 1), (3, 0), (4, 0)],
        Purpose::Failover | Purpose::Switchover => &[(1, 1), (1, 2)],
        Purpose::Roles => &[(1, 0), (1, 1), (1, 1), (1, 1), (2, 0), (3, 1)],
    });
    if event == Event::Reload(Change::RemovesServer) && regular == 1 {
        backups = 1;
    }
    // haproxy's ring of hashes follows small weights only roughly.
    let has_ring = matches!(balance, Balance::Random | Balance::ConsistentSource);
    let unit = if has_ring || random.coin() {
        LARGE_WEIGHT
    } else {
        1
    };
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
            limit: None,
            interval: SLOW_CHECK,
            quick_fall: None,
            header: None,
        });
    }
    let repeats_host = match purpose {
        Purpose::Roles => 800,
        Purpose::Switchover | Purpose::LostSessions | Purpose::Unequal | Purpose::LongPause => 0,
        _ => 100,
    };
    if random.per_mille(repeats_host) {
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
    let lowest = plan.servers.iter().filter_map(|server| server.limit).min();
    let at_servers = lowest.map(|limit| {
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
