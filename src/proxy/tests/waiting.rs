//! Clients for which no backend is usable at the moment.

use std::io::{ErrorKind, Write};
use std::net::{Shutdown, TcpListener};
use std::time::{Duration, Instant};

use super::harness::{
    Backend, LONG, LONG_TIMEOUTS, SERVICE, Service, Setup, SilentBackend, read_error, read_to_end,
    refusing, reset, targets, wait_until,
};
use crate::{Pool, PoolTarget, ProxyReport, Rejection};
use chinthe_config::Timeouts;

/// A service whose backends have not been checked yet.
fn unchecked(setup: Setup) -> Service {
    let service = setup.start(&[]);
    service.set_pool(&Pool {
        has_unchecked: true,
        ..Pool::default()
    });
    service
}

fn with_queue_timeout(queue: Duration) -> Setup {
    Setup {
        timeouts: Timeouts {
            queue,
            ..LONG_TIMEOUTS
        },
        ..Setup::default()
    }
}

fn wait_for_waiting(service: &Service, clients: u64) {
    wait_until(|| service.service_counters().waiting == clients);
}

#[test]
fn a_client_that_arrives_before_the_first_health_check_is_served_after_it() {
    let alive = Backend::greeting("alive");
    let service = unchecked(Setup {
        workers: 2,
        ..with_queue_timeout(LONG)
    });
    let mut clients: Vec<_> = (0..8).map(|_| service.connect()).collect();
    wait_for_waiting(&service, 8);
    assert_eq!(service.service_counters().active, 8);
    service.set_pool(&Pool {
        targets: targets(&[(alive.address, 1)]),
        ..Pool::default()
    });
    assert!(
        clients
            .iter_mut()
            .all(|client| read_to_end(client) == "alive")
    );
    drop(clients);
    service.wait_until_idle();
    assert_eq!(
        (
            service.service_counters().waiting,
            service.service_counters().rejected
        ),
        (0, crate::Counts::default())
    );
}

#[test]
fn the_first_client_gets_the_first_backend_although_it_has_waited() {
    let backends = ["one", "two", "three", "four"].map(Backend::greeting);
    let service = unchecked(with_queue_timeout(LONG));
    let mut client = service.connect();
    wait_for_waiting(&service, 1);
    let targets = targets(&backends.each_ref().map(|backend| (backend.address, 1)));
    service.set_pool(&Pool {
        targets,
        ..Pool::default()
    });
    assert_eq!(
        [read_to_end(&mut client), service.greeting()],
        ["one", "two"]
    );
}

#[test]
fn a_worker_sleeps_while_its_clients_wait() {
    let service = unchecked(with_queue_timeout(LONG));
    let _clients: Vec<_> = (0..50).map(|_| service.connect()).collect();
    wait_for_waiting(&service, 50);
    let started = Instant::now();
    let before = service.proxy.loop_counts()[0];
    // A sleeping worker wakes up once per second.
    wait_until(|| service.proxy.loop_counts()[0] >= before + 2);
    assert!(
        started.elapsed() > Duration::from_millis(500),
        "{:?}",
        started.elapsed()
    );
}

#[test]
fn a_client_that_closes_or_resets_its_connection_does_not_wait_any_more() {
    let service = unchecked(with_queue_timeout(LONG));
    let closing = service.connect();
    let resetting = service.connect();
    let staying = service.connect();
    wait_for_waiting(&service, 3);
    closing.shutdown(Shutdown::Write).unwrap();
    reset(resetting);
    wait_for_waiting(&service, 1);
    assert_eq!(service.service_counters().active, 1);
    assert_eq!(
        service.service_counters().rejected[Rejection::ClientGone as usize],
        2
    );
    drop(staying);
    service.wait_until_idle();
}

#[test]
fn a_client_that_has_sent_its_whole_request_is_served_after_the_wait() {
    let echo = Backend::echo();
    let service = unchecked(with_queue_timeout(LONG));
    let mut client = service.connect();
    client.write_all(b"request").unwrap();
    client.shutdown(Shutdown::Write).unwrap();
    wait_for_waiting(&service, 1);
    service.set_pool(&Pool {
        targets: targets(&[(echo.address, 1)]),
        ..Pool::default()
    });
    assert_eq!(read_to_end(&mut client), "request");
}

#[test]
fn clients_that_wait_count_for_the_limit_of_connections() {
    let service = unchecked(Setup {
        service_max_connections: Some(2),
        ..with_queue_timeout(LONG)
    });
    let _clients: Vec<_> = (0..3).map(|_| service.connect()).collect();
    wait_until(|| service.counters().accept_pauses > 0);
    assert_eq!(
        (
            service.service_counters().active,
            service.service_counters().waiting
        ),
        (2, 2)
    );
}

#[test]
fn a_service_without_a_backend_for_the_queue_timeout_closes_its_clients_at_once() {
    let queue = Duration::from_secs(1);
    let service = with_queue_timeout(queue).start(&[]);
    assert_eq!(service.greeting(), "");
    let second = Instant::now();
    assert_eq!(service.greeting(), "");
    assert!(second.elapsed() < queue, "{:?}", second.elapsed());
    for _ in 0..2 {
        assert_eq!(
            service.report(),
            ProxyReport::NoBackend { service: SERVICE }
        );
    }
    assert_eq!(
        service.service_counters().rejected[Rejection::NoBackend as usize],
        2
    );
    // An unchecked backend may be usable, so the next client waits again.
    service.set_pool(&Pool {
        has_unchecked: true,
        ..Pool::default()
    });
    let _client = service.connect();
    wait_for_waiting(&service, 1);
}

#[test]
fn clients_that_wait_are_served_when_another_client_reaches_the_backend_again() {
    let (address, socket) = refusing();
    let service = with_queue_timeout(LONG).start(&[(address, 1)]);
    let mut early = service.connect();
    wait_for_waiting(&service, 1);
    socket.listen(16).unwrap();
    let backend = TcpListener::from(socket);
    let mut late = service.connect();
    for _ in 0..2 {
        backend.accept().unwrap().0.write_all(b"back").unwrap();
    }
    assert_eq!(
        (read_to_end(&mut early), read_to_end(&mut late)),
        ("back".into(), "back".into())
    );
}

#[test]
fn a_client_that_a_backend_has_refused_does_not_try_it_again_and_again_while_it_has_free_places() {
    let (address, _socket) = refusing();
    let service = with_queue_timeout(LONG).start(&[]);
    let target = PoolTarget {
        max_connections: Some(1),
        ..targets(&[(address, 1)])[0]
    };
    service.set_pool(&Pool {
        targets: vec![target],
        ..Pool::default()
    });
    let started = Instant::now();
    let _client = service.connect();
    wait_for_waiting(&service, 1);
    let before = service.proxy.loop_counts()[0];
    wait_until(|| service.proxy.loop_counts()[0] >= before + 20);
    let attempts = service.reports.try_iter().count() as u128;
    assert!(
        (1..=1 + started.elapsed().as_millis() / 250).contains(&attempts),
        "{attempts} attempts"
    );
}

#[test]
fn refused_attempts_are_repeated_without_a_health_check_and_without_a_queue() {
    let (address, socket) = refusing();
    let service = Service::start(&[(address, 1)]);
    let mut client = service.connect();
    wait_until(|| service.service_counters().retries >= 2);
    socket.listen(16).unwrap();
    TcpListener::from(socket)
        .accept()
        .unwrap()
        .0
        .write_all(b"back")
        .unwrap();
    assert_eq!(read_to_end(&mut client), "back");
}

#[test]
fn a_service_whose_backends_are_all_down_closes_new_clients_without_a_wait() {
    let service = with_queue_timeout(LONG * 2).start(&[]);
    service.set_pool(&Pool {
        is_down: true,
        ..Pool::default()
    });
    assert_eq!(service.greeting(), "");
}

#[test]
fn the_time_in_the_queue_does_not_shorten_the_time_for_retries() {
    let connect = Duration::from_millis(200);
    let (address, _socket) = refusing();
    let mut setup = with_queue_timeout(LONG);
    setup.timeouts.connect = connect;
    let service = unchecked(setup);
    let mut client = service.connect();
    wait_for_waiting(&service, 1);
    let queued_at = Instant::now();
    wait_until(|| queued_at.elapsed() > connect);
    let still_queued_at = Instant::now();
    // The worker has read its clock again when this returns.
    service.set_pool(&Pool {
        has_unchecked: true,
        ..Pool::default()
    });
    service.set_pool(&Pool {
        targets: targets(&[(address, 1)]),
        ..Pool::default()
    });
    assert_eq!(read_to_end(&mut client), "");
    assert!(still_queued_at.elapsed() >= connect);
    service.wait_until_idle();
}

#[test]
fn a_client_that_leaves_between_two_retries_does_not_wait_any_more() {
    let (address, _socket) = refusing();
    let service = Service::start(&[(address, 1)]);
    for leave in [drop, reset] {
        let client = service.connect();
        wait_for_waiting(&service, 1);
        leave(client);
        service.wait_until_idle();
    }
}

#[test]
fn only_a_client_that_has_not_ended_its_stream_waits_for_a_late_verdict() {
    let (refuses, _socket) = refusing();
    let silent = SilentBackend::new();
    for primary in [refuses, silent.address] {
        let mut setup = with_queue_timeout(LONG);
        setup.timeouts.connect = Duration::from_millis(100);
        let service = setup.start(&[]);
        let pool_of = |address| Pool {
            targets: targets(&[(address, 1)]),
            verdict_time: LONG * 2,
            ..Pool::default()
        };
        service.set_pool(&pool_of(primary));
        let mut patient = service.connect();
        let mut gone = service.connect();
        gone.write_all(b"stale").unwrap();
        gone.shutdown(Shutdown::Write).unwrap();
        assert_eq!(read_error(&mut gone), Some(ErrorKind::ConnectionReset));
        let backup = Backend::greeting("backup");
        service.set_pool(&pool_of(backup.address));
        assert_eq!(read_to_end(&mut patient), "backup");
    }
}
