//! Written stories, for set-ups and properties that the generator doesn't have.

use std::time::Duration;

use super::chance::{CHECK_TIMEOUT, Chance, Flaw};
use super::cluster::Cluster;
use super::facts::Condition::{
    BackendLost, BackendSilent, CheckFails, ClosedAtVip, Drained, GatewaySilent, NoListener,
    OldFile, PoweredOff, Stopped, Unreliable,
};
use super::facts::{Condition, Record};
use super::setup::{Firewall, Group, Indicator, Port, Schedule, Server, Setup};
use super::story::{START, Step};
use super::{milliseconds, seconds};
use crate::world::random::Random;

/// The default times of a check.
const DEFAULT_CHECK: Schedule = Schedule {
    interval: seconds(2),
    pass_time: milliseconds(2),
    fail_time: CHECK_TIMEOUT,
    rise: 2,
    fall: 3,
};

/// Nodes with falling priorities, an idle VIP with one port for each server, and an untracked check.
fn setup(nodes: usize, servers: &[Server]) -> Setup {
    let group = Group {
        vips: vec![0],
        priorities: (0..nodes).map(|node| 200 - node as u8).collect(),
        preempt: true,
        preempt_delays: vec![seconds(0); nodes],
        is_damped: true,
        track: Vec::new(),
    };
    let port = |server: &Server| Port {
        vip: Some(0),
        server: *server,
    };
    Setup {
        nodes,
        latencies: vec![seconds(0); nodes],
        interval: seconds(1),
        groups: vec![group],
        ports: servers.iter().map(port).collect(),
        checks: vec![DEFAULT_CHECK],
        health_check: DEFAULT_CHECK,
        firewall: Firewall::Everything,
        has_clients: false,
        ..Setup::draw(&mut Random::new(0))
    }
}

/// Two nodes with a service that has 100 clients a second.
fn busy_service(flaw: Flaw) -> Setup {
    Setup {
        has_clients: true,
        chance: Some(Chance {
            flaw,
            client_distance: milliseconds(10),
            has_no_check: false,
            is_only_fault: true,
        }),
        ..setup(2, &[Server::Proxy])
    }
}

/// Two nodes with two local programs, and a check that outweighs the priorities.
fn tracked_programs() -> Setup {
    let mut setup = setup(2, &[Server::Program; 2]);
    setup.groups[0].track.push((Indicator::Check(0), 20));
    setup
}

fn begin(second: u64, conditions: &[Condition], nodes: &[usize]) -> (u64, Step) {
    (second, Step::Begin(conditions.to_vec(), nodes.to_vec()))
}

fn end(second: u64, conditions: &[Condition], nodes: &[usize]) -> (u64, Step) {
    (second, Step::End(conditions.to_vec(), nodes.to_vec()))
}

fn move_to(second: u64, to: Option<usize>) -> (u64, Step) {
    (second, Step::Move { vip: 0, to })
}

/// Plays steps, each at its second.
fn play(setup: &Setup, steps: &[(u64, Step)]) -> Record {
    let story = steps.iter().cloned();
    let story = story.map(|(at, step)| (START + seconds(at), step));
    Cluster::new(setup, Random::new(0)).play(story.collect())
}

/// The time from a second until the VIP is on a node.
fn time_until_held(record: &Record, second: u64, node: usize) -> Option<Duration> {
    let start = START + seconds(second);
    let mut later = record.history.iter().filter(|(at, _)| *at >= start);
    let (at, _) = later.find(|(_, facts)| facts.holders[0] == Some(node))?;
    Some(at.since(start))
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
fn the_vip_leaves_a_holder_that_alone_loses_its_backends_and_waits_a_minute_for_an_unsteady_node() {
    let refusing = [BackendLost(0), BackendLost(1)];
    let silent = [BackendSilent(0), BackendSilent(1)];
    // The second at which the other node's checks were last late, and the limits of the move's time.
    for (fault, late_until, limits) in [
        (refusing, 200, milliseconds(0)..milliseconds(100)),
        (silent, 200, CHECK_TIMEOUT..seconds(5)),
        (refusing, 400, seconds(60)..seconds(61)),
        (silent, 400, seconds(60)..seconds(65)),
    ] {
        let steps = [
            begin(late_until - 20, &[Unreliable(0)], &[0, 1]),
            end(late_until, &[Unreliable(0)], &[0, 1]),
            begin(600, &fault, &[0]),
            end(700, &fault, &[0]),
        ];
        let record = play(&busy_service(Flaw::AnswersLate(seconds(1))), &steps);
        let time = time_until_held(&record, 600, 1).unwrap();
        assert!(limits.contains(&time), "{fault:?}, {late_until}: {time:?}");
    }
}

/// Nodes whose priorities differ by 1, and a service with two backends that is tracked with weight 20.
fn weighted_service(nodes: usize) -> Setup {
    let mut setup = setup(nodes, &[Server::Proxy]);
    setup.groups[0].track.push((Indicator::Service(0), 20));
    setup
}

#[test]
fn the_vip_leaves_a_holder_that_has_lost_a_backend_for_15_s_and_returns_after_the_repair() {
    let lost = [BackendLost(0)];
    // The VIP's `preempt_delay`, and the limits of the move's time.
    for (delay, limits) in [
        (0, seconds(15)..seconds(23)),
        (30, seconds(45)..seconds(53)),
    ] {
        let mut setup = weighted_service(2);
        setup.groups[0].preempt_delays.fill(seconds(delay));
        let record = play(&setup, &[begin(60, &lost, &[0]), end(200, &lost, &[0])]);
        let time = time_until_held(&record, 60, 1).unwrap();
        assert!(limits.contains(&time), "{delay}: {time:?}");
        assert_eq!(holders_from(&record, 59), [0, 1, 0]);
    }
}

#[test]
fn a_loss_needs_a_steady_node_and_outlasts_a_restart_of_the_backend() {
    let lost = [BackendLost(0)];
    let steps = [
        begin(60, &lost, &[0, 1]),
        end(100, &lost, &[1]),
        // One failed check at most.
        begin(500, &lost, &[1]),
        end(502, &lost, &[1]),
        begin(700, &lost, &[1]),
        end(710, &lost, &[1]),
        end(800, &lost, &[0]),
    ];
    let record = play(&weighted_service(2), &steps);
    assert_eq!(holders_from(&record, 59), [0, 1, 0]);
    let left_after = time_until_held(&record, 100, 1).unwrap();
    assert!(
        (seconds(295)..seconds(305)).contains(&left_after),
        "{left_after:?}"
    );
    assert!(time_until_held(&record, 500, 0) > Some(seconds(300)));
}

#[test]
fn a_node_that_has_lost_a_backend_gets_no_vip_by_a_restart_or_a_reload() {
    let steps = [
        begin(0, &[OldFile], &[0, 1]),
        begin(60, &[BackendLost(0)], &[0]),
        // The other node is not steady afterwards, so only its memory shows the loss.
        begin(100, &[BackendLost(0)], &[1]),
        end(110, &[BackendLost(0)], &[1]),
        begin(120, &[Stopped], &[0]),
        end(130, &[Stopped], &[0]),
        end(200, &[OldFile], &[0]),
        end(260, &[OldFile], &[1]),
    ];
    assert_eq!(
        holders_from(&play(&weighted_service(2), &steps), 59),
        [0, 1]
    );
}

#[test]
fn the_vip_skips_a_node_that_loses_the_same_backend_a_little_later() {
    let lost = [BackendLost(0)];
    let steps = [begin(60, &lost, &[0]), begin(66, &lost, &[1])];
    assert_eq!(
        holders_from(&play(&weighted_service(3), &steps), 59),
        [0, 2]
    );
}

#[test]
fn busy_backends_move_nothing() {
    for flaw in [
        Flaw::LosesSyns(300),
        Flaw::AnswersLate(seconds(1)),
        Flaw::Refuses(200),
    ] {
        let steps = [
            begin(60, &[Unreliable(0)], &[0, 1]),
            end(90, &[Unreliable(0)], &[0, 1]),
        ];
        let record = play(&busy_service(flaw), &steps);
        assert_eq!(holders_from(&record, 59), [0], "{flaw:?}");
    }
}

#[test]
fn a_mark_prevents_a_failback_but_keeps_no_vip_on_a_failing_holder() {
    let closed = [ClosedAtVip(0), ClosedAtVip(1)];
    for fault in [CheckFails(0), GatewaySilent, Drained] {
        let setup = tracked_programs();
        let steps = [
            begin(60, &closed, &[0]),
            end(100, &closed, &[0]),
            begin(200, &[fault], &[1]),
        ];
        let record = play(&setup, &steps);
        assert_eq!(holders_from(&record, 199), [1, 0], "{fault:?}");
    }
}

#[test]
fn after_a_failed_try_the_vip_returns_to_the_faulty_node_and_the_next_try_waits() {
    let closed = [ClosedAtVip(0), ClosedAtVip(1)];
    for fault in [CheckFails(0), GatewaySilent] {
        // Both ports fail again, or only one of them.
        for repaired in [&closed[..0], &closed[..1]] {
            let steps = [
                begin(60, &closed, &[0]),
                end(100, repaired, &[0]),
                begin(200, &[fault], &[1]),
            ];
            let record = play(&tracked_programs(), &steps);
            let holders = holders_from(&record, 199);
            assert_eq!(holders[..5], [1, 0, 1, 0, 1], "{fault:?}, {repaired:?}");
            assert!(holders.len() < 16, "{holders:?}");
            let tried_at = 201 + time_until_held(&record, 200, 0).unwrap().as_secs();
            assert!(time_until_held(&record, tried_at, 1) < Some(seconds(4)));
            assert!(time_until_held(&record, tried_at + 4, 0) > Some(seconds(26)));
        }
    }
}

#[test]
fn fewer_faults_keep_no_vip_on_a_replica() {
    for (follows_primary, holders) in [(true, vec![0, 1]), (false, vec![0])] {
        let mut setup = tracked_programs();
        setup.follows_primary = follows_primary;
        let steps = [
            begin(60, &[CheckFails(0), NoListener(1)], &[1]),
            begin(120, &[CheckFails(0)], &[0]),
            end(120, &[CheckFails(0)], &[1]),
        ];
        assert_eq!(holders_from(&play(&setup, &steps), 119), holders);
    }
}

#[test]
fn a_program_has_notify_timeout_to_start_and_a_slower_one_serves_after_a_round_of_moves() {
    for (notify_timeout, holders) in [(60, vec![1, 0]), (30, vec![1, 0, 1])] {
        let mut setup = setup(2, &[Server::Notified(seconds(45))]);
        setup.notify_timeout = seconds(notify_timeout);
        let steps = [move_to(600, Some(1)), move_to(1500, Some(0))];
        assert_eq!(holders_from(&play(&setup, &steps), 1499), holders);
    }
}

#[test]
fn a_restarted_node_gets_the_vip_back_from_one_with_an_older_file_but_not_with_an_unknown_one() {
    // Here the end of `OldFile` on a running node is the reload that makes the other file newer.
    for (is_reloaded, holders) in [(true, vec![0, 1, 0]), (false, vec![0, 1])] {
        let mut steps = vec![
            begin(0, &[OldFile], &[1]),
            begin(120, &[Stopped], &[0]),
            end(180, &[Stopped], &[0]),
            move_to(60, Some(0)),
            move_to(80, None),
        ];
        if is_reloaded {
            steps.extend([begin(0, &[OldFile], &[0]), end(30, &[OldFile], &[0])]);
        }
        let record = play(&setup(2, &[Server::Program]), &steps);
        assert_eq!(holders_from(&record, 119), holders);
    }
}

#[test]
fn a_node_with_an_older_file_is_the_last_successor_but_replaces_a_failing_holder() {
    for (nodes, fault, holders) in [(3, PoweredOff, [0, 2]), (2, CheckFails(0), [0, 1])] {
        let mut setup = setup(nodes, &[Server::Program]);
        setup.groups[0].track.push((Indicator::Check(0), 20));
        let all: Vec<usize> = (0..nodes).collect();
        let current: Vec<usize> = (0..nodes).filter(|node| *node != 1).collect();
        let steps = [
            begin(0, &[OldFile], &all),
            end(60, &[OldFile], &current),
            begin(120, &[fault], &[0]),
        ];
        assert_eq!(holders_from(&play(&setup, &steps), 119), holders);
    }
}

#[test]
fn the_end_of_a_move_gives_no_vip_to_a_node_with_an_older_file() {
    let steps = [
        begin(0, &[OldFile], &[0, 1]),
        move_to(60, Some(1)),
        end(120, &[OldFile], &[1]),
        move_to(180, None),
        move_to(240, Some(0)),
    ];
    let record = play(&setup(2, &[Server::Program]), &steps);
    assert_eq!(holders_from(&record, 239), [1, 0]);
}
