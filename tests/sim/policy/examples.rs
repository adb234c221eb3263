//! Written stories, for set-ups and properties that the generator doesn't have.

use super::cluster::Cluster;
use super::facts::{Condition, Record};
use super::seconds;
use super::setup::{Firewall, Group, Port, Server, Setup};
use super::story::{START, Step};
use crate::random::Random;

/// Plays steps, each at its second, on nodes with falling priorities and one idle port.
fn play(nodes: usize, server: Server, steps: Vec<(u64, Step)>) -> Record {
    let mut random = Random::new(0);
    let group = Group {
        vips: vec![0],
        priorities: (0..nodes).map(|node| 200 - node as u8).collect(),
        preempt: true,
        preempt_delay: seconds(0),
        is_damped: true,
        track: Vec::new(),
    };
    let setup = Setup {
        nodes,
        interval: seconds(1),
        groups: vec![group],
        ports: vec![Port {
            vip: Some(0),
            server,
        }],
        firewall: Firewall::Everything,
        has_clients: false,
        ..Setup::draw(&mut random)
    };
    let story = steps
        .into_iter()
        .map(|(at, step)| (START + seconds(at), step));
    Cluster::new(&setup, random).play(story.collect())
}

/// The holders in their order, beginning with the one at this second.
fn holders_from(record: &Record, second: u64) -> Vec<usize> {
    let start = START + seconds(second);
    let later = record.history.iter().filter(|(at, _)| *at > start);
    let all = [record.facts_at(start)]
        .into_iter()
        .chain(later.map(|(_, facts)| facts));
    let mut holders: Vec<usize> = all.filter_map(|facts| facts.holders[0]).collect();
    holders.dedup();
    holders
}

#[test]
fn a_program_that_starts_more_slowly_than_the_grace_serves_after_one_round_of_speculative_moves() {
    let failover = vec![(
        1500,
        Step::Move {
            vip: 0,
            to: Some(0),
        },
    )];
    let record = play(2, Server::Notified(seconds(45)), failover);
    assert_eq!(holders_from(&record, 1499), [1, 0, 1]);
}

#[test]
fn the_end_of_a_move_gives_no_vip_to_a_node_with_another_file() {
    let steps = vec![
        (
            60,
            Step::Move {
                vip: 0,
                to: Some(1),
            },
        ),
        (120, Step::Begin(vec![Condition::OldFile], vec![0])),
        (180, Step::Move { vip: 0, to: None }),
        (
            240,
            Step::Move {
                vip: 0,
                to: Some(0),
            },
        ),
    ];
    let record = play(2, Server::Program, steps);
    assert_eq!(holders_from(&record, 239), [1, 0]);
}
