//! How connections are distributed over backends, and the limits of connections.

use std::io::{Read, Write};

use super::harness::{
    Backend, LONG, LONG_TIMEOUTS, Service, Setup, connect, exchange_byte, read_to_end, settings,
    targets, wait_until,
};
use crate::{Pool, PoolTarget};
use chinthe_config::{self as config, Timeouts};

#[test]
fn a_hundred_connections_over_two_workers_are_fifty_for_each_of_two_backends() {
    let one = Backend::greeting("one");
    let two = Backend::greeting("two");
    let service = Setup {
        workers: 2,
        ..Setup::default()
    }
    .start(&[(one.address, 1), (two.address, 1)]);
    let greetings: Vec<String> = (0..100).map(|_| service.greeting()).collect();
    assert_eq!(
        greetings
            .iter()
            .filter(|greeting| *greeting == "one")
            .count(),
        50
    );
    assert_eq!(service.shares(), [50, 50]);
    service.wait_until_idle();
    let counters = service.service_counters();
    assert_eq!(counters.connections, 100);
    assert_eq!(counters.bytes.sent, 300);
    assert_eq!(counters.connect_duration.count(), 100);
    assert_eq!(counters.connection_duration.count(), 100);
    assert_eq!(counters.retries, 0);
}

#[test]
fn shares_are_exact_for_clients_that_are_connected_at_the_same_time() {
    let one = Backend::greeting("one");
    let two = Backend::greeting("two");
    let service = Setup {
        workers: 2,
        ..Setup::default()
    }
    .start(&[(one.address, 1), (two.address, 1)]);
    let mut clients: Vec<_> = (0..100).map(|_| service.connect()).collect();
    for client in &mut clients {
        read_to_end(client);
    }
    assert_eq!(service.shares(), [50, 50]);
}

#[test]
fn shares_follow_the_weights_and_a_weight_of_zero_gets_no_connection() {
    let backends: Vec<_> = (0..4).map(|_| Backend::greeting("")).collect();
    let weighted: Vec<_> = backends
        .iter()
        .zip([1, 2, 3, 0])
        .map(|(b, weight)| (b.address, weight))
        .collect();
    let service = Service::start(&weighted);
    for _ in 0..60 {
        service.greeting();
    }
    assert_eq!(service.shares(), [10, 20, 30, 0]);
}

#[test]
fn weighted_shares_are_exact_with_two_workers_and_eight_clients() {
    let backends: Vec<_> = (0..3).map(|_| Backend::greeting("")).collect();
    let weighted: Vec<_> = backends
        .iter()
        .zip([1, 2, 5])
        .map(|(b, weight)| (b.address, weight))
        .collect();
    let service = Setup {
        workers: 2,
        ..Setup::default()
    }
    .start(&weighted);
    let address = service.address;
    std::thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| (0..100).for_each(|_| drop(read_to_end(&mut connect(address)))));
        }
    });
    assert_eq!(service.shares(), [100, 200, 500]);
}

#[test]
fn new_pools_apply_to_new_connections_and_open_ones_stay_at_their_backend() {
    let echo = Backend::echo();
    let named = Backend::greeting("named");
    let both = [(echo.address, 1), (named.address, 1)];
    let service = Service::start(&both[..1]);
    let mut open = service.connect();
    exchange_byte(&mut open);
    service.set_pool(&Pool {
        targets: targets(&both).split_off(1),
        ..Pool::default()
    });
    assert_eq!(service.greeting(), "named");
    exchange_byte(&mut open);
}

/// Starts a proxy that allows one connection. A second client must be served after the first one
/// has left.
fn second_client_waits(setup: Setup) {
    let echo = Backend::echo();
    let service = setup.start(&[(echo.address, 1)]);
    let mut first = service.connect();
    exchange_byte(&mut first);
    let mut second = service.connect();
    second.write_all(b"b").unwrap();
    wait_until(|| service.counters().accept_pauses == 1);
    let counters = service.service_counters();
    assert_eq!((counters.connections, counters.active), (1, 1));
    drop(first);
    second.read_exact(&mut [0]).unwrap();
    assert_eq!(service.service_counters().connections, 2);
}

#[test]
fn at_the_limit_of_the_proxy_the_next_client_waits() {
    let settings = config::Proxy {
        max_connections: Some(1),
        ..settings()
    };
    second_client_waits(Setup {
        settings,
        ..Setup::default()
    });
}

#[test]
fn at_the_limit_of_the_service_the_next_client_waits() {
    second_client_waits(Setup {
        service_max_connections: Some(1),
        ..Setup::default()
    });
}

#[test]
fn a_service_has_exactly_its_limit_of_connections_over_all_workers() {
    const LIMIT: usize = 30;
    let echo = Backend::echo();
    let setup = Setup {
        workers: 4,
        service_max_connections: Some(LIMIT),
        ..Setup::default()
    };
    let service = setup.start(&[(echo.address, 1)]);
    let mut clients: Vec<_> = (0..LIMIT).map(|_| service.connect()).collect();
    clients.iter_mut().for_each(exchange_byte);
    let mut waiting = service.connect();
    waiting.write_all(b"b").unwrap();
    wait_until(|| service.counters().accept_pauses > 0);
    assert_eq!(service.service_counters().active, LIMIT as u64);
    drop(clients);
    waiting.read_exact(&mut [0]).unwrap();
}

#[test]
fn clients_wait_until_a_backend_has_a_free_place() {
    let one = Backend::echo();
    let two = Backend::echo();
    let timeouts = Timeouts {
        queue: LONG,
        ..LONG_TIMEOUTS
    };
    let backends = [(one.address, 1), (two.address, 1)];
    let service = Setup {
        workers: 3,
        timeouts,
        ..Setup::default()
    }
    .start(&backends);
    let limited = |target: PoolTarget| PoolTarget {
        max_connections: Some(2),
        ..target
    };
    let targets = targets(&backends).into_iter().map(limited).collect();
    service.set_pool(&Pool {
        targets,
        ..Pool::default()
    });
    let mut clients: Vec<_> = (0..4).map(|_| service.connect()).collect();
    clients.iter_mut().for_each(exchange_byte);
    let mut waiting = service.connect();
    waiting.write_all(b"b").unwrap();
    wait_until(|| service.service_counters().waiting == 1);
    assert_eq!(service.shares(), [2, 2]);
    drop(clients.pop());
    waiting.read_exact(&mut [0]).unwrap();
}

#[test]
fn two_thousand_short_connections_leave_none_open() {
    let backend = Backend::echo();
    let service = Setup {
        workers: 2,
        ..Setup::default()
    }
    .start(&[(backend.address, 1)]);
    let address = service.address;
    std::thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| {
                for _ in 0..250 {
                    let mut client = connect(address);
                    client.write_all(b"question").unwrap();
                    client.shutdown(std::net::Shutdown::Write).unwrap();
                    assert_eq!(read_to_end(&mut client), "question");
                }
            });
        }
    });
    service.wait_until_idle();
    let counters = service.backend_counters(0);
    assert_eq!(counters.connections, 2000);
    assert_eq!(counters.bytes.received, 16_000);
}

#[test]
fn the_loop_count_of_an_idle_worker_grows() {
    let service = Setup {
        workers: 2,
        ..Setup::default()
    }
    .start(&[]);
    let before = service.proxy.loop_counts();
    assert_eq!(before.len(), 2);
    wait_until(|| {
        service
            .proxy
            .loop_counts()
            .iter()
            .zip(&before)
            .all(|(now, before)| now > before)
    });
}
