//! A backend's `max_connections` in a cluster: real cores, with simulated proxies and clients.
//!
//! `cluster` runs the nodes, `oracle` checks the connections at the server, and `queue` the clients'
//! waits. A seed draws the cluster, the traffic, and the events. `SIM_LIMIT_SEEDS` and `SIM_FIRST` select the seeds.

mod cluster;
mod oracle;
mod proxy;
mod queue;

use std::time::Duration;

use self::cluster::{Cluster, Cut, Event};
use crate::sweep::{from_environment, on_all_processors};
use crate::world::random::Random;

const SEEDS: u64 = 48;
const PHASES: usize = 12;
const HANG_TIMEOUT: Duration = milliseconds(1500);
/// The default `timeout.queue`.
const QUEUE_TIMEOUT: Duration = milliseconds(5000);

const fn milliseconds(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// Which nodes get clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Layout {
    OneHolder,
    /// Two VIPs that prefer different nodes.
    TwoHolders,
    AllActive,
    WithoutVip,
}

#[derive(Debug, Clone, Copy)]
struct Setup {
    nodes: usize,
    limit: usize,
    layout: Layout,
    /// Each message takes a random time up to this.
    delay: Duration,
    advertisement_interval: Duration,
}

impl Setup {
    fn new(nodes: usize, limit: usize, layout: Layout) -> Self {
        Self {
            nodes,
            limit,
            layout,
            delay: milliseconds(1),
            advertisement_interval: milliseconds(100),
        }
    }

    fn draw(random: &mut Random) -> Self {
        use Layout::{AllActive, OneHolder, TwoHolders, WithoutVip};
        Self {
            nodes: random.pick(&[2, 2, 3, 3, 3, 4, 5, 8, 16]),
            limit: random.pick(&[1, 2, 5, 12, 30, 100]),
            layout: random.pick(&[OneHolder, OneHolder, TwoHolders, AllActive, WithoutVip]),
            delay: milliseconds(random.pick(&[1, 30, 119])),
            advertisement_interval: milliseconds(random.pick(&[100, 100, 300])),
        }
    }
}

/// Clients that keep arriving.
#[derive(Debug, Clone, Copy)]
struct Stream {
    /// The connections that the clients would have open on average, in per cent of `places`.
    percent: usize,
    /// `None` for the whole limit.
    places: Option<usize>,
    /// The mean time for which a client keeps its connection.
    duration: Duration,
}

/// The traffic of one phase begins before its event, so that the event meets open connections.
fn play_phase(cluster: &mut Cluster, setup: Setup, random: &mut Random) {
    let long = milliseconds(random.pick(&[700, 4000, 60_000]));
    match random.below(7) {
        0 => cluster.close_connections(1000),
        1 => cluster.close_connections(400),
        2 => cluster.add_burst(random.below(setup.limit) + 1, long),
        3 => cluster.add_burst(3 * setup.limit, long),
        4 => cluster.add_pool(random.below(setup.limit) + 1),
        _ => {
            cluster.stream = Some(Stream {
                percent: random.pick(&[30, 80, 200]),
                places: None,
                duration: milliseconds(random.pick(&[40, 300])),
            });
        }
    }
    cluster.run_for(random.up_to(milliseconds(1500)));
    let node = random.below(setup.nodes);
    let holder = cluster.holder().filter(|_| random.coin()).unwrap_or(node);
    let event = match random.below(16) {
        0 | 1 => Event::MoveTo(node),
        2 => Event::Drain(holder),
        3 => Event::PowerOff(holder),
        4 => Event::Stop(holder),
        5 | 6 => Event::Upgrade(holder),
        7 => Event::Reload(random.pick(&[setup.limit, setup.limit.div_ceil(2), 2 * setup.limit])),
        8 => Event::DirectClients(node),
        9 => Event::Rename,
        10 => Event::Remove,
        11 => Event::Illness,
        12 => Event::Cut(holder, Cut::Server),
        13 => Event::Cut(holder, Cut::Clients),
        14 => Event::Cut(holder, Cut::Everything),
        _ => Event::Repair,
    };
    cluster.apply(event);
    cluster.run_for(random.up_to(milliseconds(500)));
    if random.coin() {
        cluster.add_burst(random.below(2 * setup.limit) + 1, long);
    }
    cluster.run_for(random.up_to(milliseconds(2500)));
    if matches!(event, Event::Remove | Event::Illness | Event::Cut(..)) {
        // The checks need seconds for a verdict, and the nodes have to count again afterwards.
        cluster.run_for(random.up_to(milliseconds(9000)));
        cluster.apply(Event::Repair);
        cluster.add_burst(random.below(setup.limit) + 1, long);
        cluster.run_for(random.up_to(milliseconds(9000)));
        cluster.add_burst(random.below(setup.limit) + 1, long);
        cluster.run_for(random.up_to(milliseconds(2000)));
    }
    cluster.stream = None;
    if random.per_mille(300) {
        cluster.apply(Event::Repair);
    }
}

fn play(seed: u64) -> Cluster {
    let mut random = Random::new(seed);
    let setup = Setup::draw(&mut random);
    let mut cluster = Cluster::start(setup, random.next());
    for _ in 0..PHASES {
        play_phase(&mut cluster, setup, &mut random);
    }
    cluster.apply(Event::Repair);
    cluster.close_connections(1000);
    cluster.run_for(milliseconds(12_000));
    cluster
}

fn seeds() -> Vec<u64> {
    let count = from_environment("SIM_LIMIT_SEEDS").unwrap_or(SEEDS);
    let first = from_environment("SIM_FIRST").unwrap_or(0);
    (first..first + count).collect()
}

fn assert_no_findings(findings: impl IntoIterator<Item = Option<String>>) {
    let findings: Vec<String> = findings.into_iter().flatten().collect();
    let count = findings.len();
    assert!(count == 0, "{count} seeds failed:\n{}", findings.join("\n"));
}

#[test]
fn a_limit_holds_and_its_room_is_used_through_bursts_moves_deaths_cuts_reloads_and_upgrades() {
    assert_no_findings(on_all_processors(&seeds(), |seed| {
        let finding = play(*seed).finding()?;
        Some(format!("seed {seed}: {finding}"))
    }));
}

struct SteadyRun {
    description: String,
    /// The serving nodes outnumber the free places, at a load of 80 %, or else eightfold. A place is
    /// unused while it moves, so the rest doesn't suffice for all moves.
    is_too_tight: bool,
    waits: Vec<queue::Waits>,
}

#[test]
fn two_nodes_that_take_the_vips_of_a_silent_holder_at_once_do_not_both_take_its_places() {
    assert_no_findings([1667, 1670].map(|seed| play(seed).finding()));
}

/// A pool on one node, and short clients for up to 80 % of the other places, through operators' commands.
fn play_steady_traffic(seed: u64) -> SteadyRun {
    let mut random = Random::new(seed);
    let setup = Setup::draw(&mut random);
    let mut cluster = Cluster::start(setup, random.next());
    let pool = setup.limit * random.pick(&[0, 40, 80]) / 100;
    cluster.add_pool(pool);
    let stream = Stream {
        percent: random.pick(&[30, 60, 80]),
        places: Some(setup.limit - pool),
        duration: milliseconds(random.pick(&[40, 300])),
    };
    let serving = cluster.serving().len();
    cluster.stream = Some(stream);
    for _ in 0..5 {
        cluster.run_for(random.up_to(milliseconds(8000)));
        let node = random.below(setup.nodes);
        cluster.apply(random.pick(&[
            Event::MoveTo(node),
            Event::Drain(node),
            Event::Upgrade(node),
            Event::Rename,
            Event::Repair,
        ]));
    }
    cluster.stream = None;
    cluster.run_for(QUEUE_TIMEOUT);
    SteadyRun {
        description: format!("seed {seed}: {serving} serving, {stream:?}, {setup:?}"),
        is_too_tight: serving > (setup.limit - pool) * if stream.percent == 80 { 1 } else { 8 },
        waits: cluster.visits.compare(setup.limit),
    }
}

#[test]
fn no_client_is_turned_away_that_one_ideal_queue_would_have_served_a_second_earlier() {
    let runs = on_all_processors(&seeds(), |seed| play_steady_traffic(*seed));
    let additional = |waits: &queue::Waits| {
        Some(
            waits
                .real
                .unwrap_or(QUEUE_TIMEOUT)
                .saturating_sub(waits.ideal?),
        )
    };
    let all = runs.iter().flat_map(|run| &run.waits);
    let mut all: Vec<_> = all.filter_map(additional).collect();
    all.sort_unstable();
    let [median, worst] = [50, 99].map(|percent| all[all.len() * percent / 100]);
    println!(
        "the additional wait of {} clients: median {median:?}, 99th percentile {worst:?}",
        all.len()
    );
    let is_wronged = |waits: &&queue::Waits| {
        let is_early = |wait| wait <= QUEUE_TIMEOUT.saturating_sub(milliseconds(1000));
        waits.real.is_none() && waits.ideal.is_some_and(is_early)
    };
    assert_no_findings(runs.iter().filter(|run| !run.is_too_tight).map(|run| {
        let count = run.waits.iter().filter(is_wronged).count();
        (count > 0).then(|| {
            format!(
                "{count} of {} clients, {}",
                run.waits.len(),
                run.description
            )
        })
    }));
}

#[test]
fn full_backends_do_not_delay_the_failover_of_a_holder_that_loses_them() {
    for seed in 0..8 {
        let mut cluster = Cluster::start(Setup::new(2, 12, Layout::OneHolder), seed);
        cluster.add_pool(12);
        cluster.stream = Some(Stream {
            percent: 50,
            places: None,
            duration: milliseconds(500),
        });
        cluster.run_for(milliseconds(1000 + 250 * seed));
        cluster.apply(Event::Cut(0, Cut::Server));
        cluster.run_for(milliseconds(5000));
        assert!(cluster.admitted[1] > 0, "seed {seed}");
    }
}

#[test]
fn a_former_holder_keeps_its_places_while_the_server_is_ill_for_all_nodes() {
    for seed in 0..8 {
        let mut cluster = Cluster::start(Setup::new(2, 12, Layout::OneHolder), seed);
        cluster.add_pool(12);
        cluster.run_for(milliseconds(1000));
        cluster.apply(Event::MoveTo(1));
        cluster.stream = Some(Stream {
            percent: 50,
            places: None,
            duration: milliseconds(500),
        });
        cluster.run_for(milliseconds(1000));
        cluster.apply(Event::Illness);
        cluster.run_for(milliseconds(7000));
        cluster.apply(Event::Repair);
        cluster.run_for(milliseconds(7000));
        assert_eq!(cluster.admitted, [12, 0], "seed {seed}");
    }
}

#[test]
fn no_node_starves_also_if_the_limit_is_less_than_the_number_of_nodes() {
    for (nodes, limit, layout) in [
        (3, 30, Layout::AllActive),
        (3, 1, Layout::AllActive),
        (16, 5, Layout::WithoutVip),
    ] {
        let mut cluster = Cluster::start(Setup::new(nodes, limit, layout), 1);
        cluster.stream = Some(Stream {
            percent: 2000,
            places: None,
            duration: milliseconds(100),
        });
        // Until the first clients are turned away, one queue serves only those of the first moment.
        cluster.run_for(QUEUE_TIMEOUT);
        for _ in 0..3 {
            let before = cluster.admitted.clone();
            cluster.run_for(milliseconds(6000));
            let mut counts = cluster.admitted.iter().zip(&before);
            assert!(
                counts.all(|(now, before)| now > before),
                "{nodes} nodes, a limit of {limit}: {before:?}, then {:?}",
                cluster.admitted
            );
        }
        assert_eq!(cluster.finding(), None);
    }
}

#[test]
fn a_node_that_has_all_places_gives_some_up_while_its_own_clients_keep_waiting() {
    let mut cluster = Cluster::start(Setup::new(2, 12, Layout::OneHolder), 1);
    cluster.stream = Some(Stream {
        percent: 130,
        places: None,
        duration: milliseconds(100),
    });
    cluster.run_for(milliseconds(2000));
    let backup = 1 - cluster.holder().expect("a node holds the VIP");
    cluster.apply(Event::DirectClients(backup));
    cluster.run_for(milliseconds(300));
    assert_eq!(cluster.admitted[backup], 0, "earlier clients wait");
    cluster.run_for(milliseconds(1500));
    assert_eq!(cluster.admitted[backup], cluster::DIRECT_CLIENTS);
    assert_eq!(cluster.finding(), None);
}

#[test]
fn clients_that_wait_through_an_upgrade_get_the_places_that_a_former_holder_frees() {
    let mut cluster = Cluster::start(Setup::new(2, 12, Layout::OneHolder), 1);
    cluster.add_burst(12, milliseconds(2500));
    cluster.apply(Event::MoveTo(1));
    cluster.run_for(milliseconds(600));
    cluster.add_burst(12, milliseconds(60_000));
    cluster.apply(Event::Upgrade(1));
    cluster.run_for(milliseconds(4000));
    assert_eq!(cluster.admitted, [12, 12]);
    assert_eq!(cluster.finding(), None);
}

#[test]
fn clients_that_wait_on_a_former_holder_get_their_places_before_later_clients() {
    let mut cluster = Cluster::start(Setup::new(2, 12, Layout::OneHolder), 1);
    cluster.add_burst(8, milliseconds(60_000));
    cluster.run_for(milliseconds(100));
    cluster.add_burst(12, milliseconds(1000));
    cluster.apply(Event::MoveTo(1));
    cluster.run_for(milliseconds(600));
    cluster.add_burst(60, milliseconds(1000));
    cluster.run_for(milliseconds(5000));
    assert_eq!(cluster.admitted[0], 20);
    assert!(cluster.admitted[1] > 0);
    assert_eq!(cluster.finding(), None);
}

#[test]
fn three_serving_nodes_use_most_of_the_room() {
    for (percent, least) in [(50, 90), (80, 80), (200, 95)] {
        let mut cluster = Cluster::start(Setup::new(3, 30, Layout::AllActive), 1);
        cluster.stream = Some(Stream {
            percent,
            places: None,
            duration: milliseconds(100),
        });
        cluster.run_for(milliseconds(20_000));
        let used = cluster.oracle.percent_used();
        println!("a demand of {percent} % of the limit: {used} % of the possible connections");
        assert!(used >= least);
    }
}
