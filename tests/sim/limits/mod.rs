//! A backend's `max_connections` in a cluster: real cores, with simulated proxies and clients.
//!
//! `cluster` runs the nodes, and `oracle` checks the connections that their proxies open. A seed
//! draws the cluster, the traffic, and the events. `SIM_LIMIT_SEEDS` and `SIM_FIRST` select the seeds.

mod cluster;
mod oracle;

use std::time::Duration;

use self::cluster::{Cluster, Event};
use crate::random::Random;
use crate::sweep::{from_environment, on_all_processors};

const SEEDS: u64 = 48;
const PHASES: usize = 12;
const HANG_TIMEOUT: Duration = milliseconds(1500);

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
    /// The connections that the clients would have open on average, in per cent of the limit.
    percent: usize,
    /// The mean time for which a client keeps its connection.
    duration: Duration,
}

/// The traffic of one phase begins before its event, so that the event meets open connections.
fn play_phase(cluster: &mut Cluster, setup: Setup, random: &mut Random) {
    let long = milliseconds(random.pick(&[700, 4000, 60_000]));
    match random.below(6) {
        0 => cluster.close_connections(1000),
        1 => cluster.close_connections(400),
        2 => cluster.add_burst(random.below(setup.limit) + 1, long),
        3 => cluster.add_burst(3 * setup.limit, long),
        _ => {
            cluster.stream = Some(Stream {
                percent: random.pick(&[30, 80, 200]),
                duration: milliseconds(random.pick(&[40, 300])),
            });
        }
    }
    cluster.run_for(random.up_to(milliseconds(1500)));
    let node = random.below(setup.nodes);
    let holder = cluster.holder().filter(|_| random.coin()).unwrap_or(node);
    cluster.apply(match random.below(10) {
        0 | 1 => Event::MoveTo(node),
        2 => Event::Drain(holder),
        3 => Event::PowerOff(holder),
        4 => Event::Stop(holder),
        5 | 6 => Event::Upgrade(holder),
        7 => Event::Reload(random.pick(&[setup.limit, setup.limit.div_ceil(2), 2 * setup.limit])),
        8 => Event::DirectClients(node),
        _ => Event::Repair,
    });
    cluster.run_for(random.up_to(milliseconds(500)));
    if random.coin() {
        cluster.add_burst(random.below(2 * setup.limit) + 1, long);
    }
    cluster.run_for(random.up_to(milliseconds(2500)));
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
    cluster.run_for(milliseconds(6000));
    cluster
}

#[test]
fn a_limit_holds_and_its_room_is_used_through_bursts_moves_joins_deaths_reloads_and_upgrades() {
    let count = from_environment("SIM_LIMIT_SEEDS").unwrap_or(SEEDS);
    let first = from_environment("SIM_FIRST").unwrap_or(0);
    let seeds: Vec<u64> = (first..first + count).collect();
    let findings = on_all_processors(&seeds, |seed| {
        let finding = play(*seed).finding()?;
        Some(format!("seed {seed}: {finding}"))
    });
    let findings: Vec<String> = findings.into_iter().flatten().collect();
    assert!(
        findings.is_empty(),
        "{} of {count} seeds failed:\n{}",
        findings.len(),
        findings.join("\n")
    );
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
            duration: milliseconds(100),
        });
        // In the first period, the nodes could live on the shares that they had at rest.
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
        percent: 300,
        duration: milliseconds(100),
    });
    cluster.run_for(milliseconds(2000));
    let backup = 1 - cluster.holder().expect("a node holds the VIP");
    cluster.apply(Event::DirectClients(backup));
    cluster.run_for(milliseconds(1000));
    assert_eq!(cluster.admitted[backup], cluster::DIRECT_CLIENTS);
    assert_eq!(cluster.finding(), None);
}

#[test]
fn clients_that_wait_in_an_old_daemon_get_the_places_that_a_former_holder_frees() {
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
            duration: milliseconds(100),
        });
        cluster.run_for(milliseconds(20_000));
        let used = cluster.oracle.percent_used();
        println!("a demand of {percent} % of the limit: {used} % of the possible connections");
        assert!(used >= least);
    }
}
