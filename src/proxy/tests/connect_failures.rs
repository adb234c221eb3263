//! Backends that refuse connections or do not answer.

use std::io::{ErrorKind, Write};
use std::net::{SocketAddr, TcpListener};
use std::time::Duration;

use super::harness::{
    Backend, LONG_TIMEOUTS, SERVICE, Service, Setup, SilentBackend, read_error, read_to_end,
    refusing, reset, targets, wait_until,
};
use crate::{ConnectFailure, Pool, ProxyReport, Rejection};
use chinthe_config::{Balance, Timeouts};
use chinthe_model::BackendId;

fn with_connect_timeout(connect: Duration) -> Setup {
    Setup {
        timeouts: Timeouts {
            connect,
            ..LONG_TIMEOUTS
        },
        ..Setup::default()
    }
}

fn failed(backend: u64, address: SocketAddr, reason: ConnectFailure) -> ProxyReport {
    ProxyReport::ConnectFailed {
        backend: BackendId(backend),
        address,
        reason,
    }
}

fn overdue(backend: u64, address: SocketAddr) -> ProxyReport {
    ProxyReport::ConnectOverdue {
        backend: BackendId(backend),
        address,
    }
}

const NO_BACKEND: ProxyReport = ProxyReport::NoBackend { service: SERVICE };

#[test]
fn a_client_does_not_notice_that_a_backend_refuses() {
    let (dead, _socket) = refusing();
    let alive = Backend::greeting("alive");
    let service = Service::start(&[(dead, 1), (alive.address, 1)]);
    for _ in 0..10 {
        assert_eq!(service.greeting(), "alive");
    }
    assert_eq!(service.shares(), [0, 10]);
    assert_eq!(service.report(), failed(0, dead, ConnectFailure::Refused));
    let failures = service.backend_counters(0).connect_failures;
    assert_eq!(failures[ConnectFailure::Refused as usize], 5);
    assert_eq!(service.service_counters().retries, 5);
}

#[test]
fn a_fallback_target_serves_when_no_other_target_does() {
    let (dead, _socket) = refusing();
    let alive = Backend::greeting("alive");
    let targets = targets(&[(dead, 1), (alive.address, 1)]);
    let service = Service::start(&[(dead, 1), (dead, 1)]);
    service.set_pool(&Pool {
        targets: vec![targets[0]],
        fallback: vec![targets[1]],
        ..Pool::default()
    });
    assert_eq!(service.greeting(), "alive");
    service.set_pool(&Pool {
        fallback: vec![targets[1]],
        ..Pool::default()
    });
    assert_eq!(service.greeting(), "alive");
}

#[test]
fn with_first_a_client_retries_a_backend_that_refuses_and_does_not_get_the_next_one() {
    let (first, socket) = refusing();
    let second = Backend::greeting("second");
    let backends = [(first, 1), (second.address, 1)];
    let service = Service::start(&backends);
    service.set_pool(&Pool {
        balance: Balance::First,
        verdict_time: Duration::from_secs(60),
        targets: targets(&backends),
        ..Pool::default()
    });
    let mut client = service.connect();
    wait_until(|| service.service_counters().retries >= 2 || service.shares() != [0, 0]);
    assert_eq!(service.shares(), [0, 0]);
    socket.listen(16).unwrap();
    TcpListener::from(socket)
        .accept()
        .unwrap()
        .0
        .write_all(b"first")
        .unwrap();
    assert_eq!(read_to_end(&mut client), "first");
}

#[test]
fn a_client_of_a_primary_that_refuses_waits_for_the_verdict_and_gets_the_backup() {
    let (primary, _socket) = refusing();
    let backup = Backend::greeting("backup");
    let backends = [(primary, 1), (backup.address, 1)];
    // Without the wait, a client would get two attempts.
    let service = with_connect_timeout(Duration::from_millis(300)).start(&backends);
    let targets = targets(&backends);
    service.set_pool(&Pool {
        targets: vec![targets[0]],
        verdict_time: Duration::from_secs(60),
        ..Pool::default()
    });
    let mut client = service.connect();
    wait_until(|| {
        service.service_counters().retries >= 4 || service.service_counters().turned_away() > 0
    });
    service.set_pool(&Pool {
        targets: vec![targets[1]],
        ..Pool::default()
    });
    assert_eq!(read_to_end(&mut client), "backup");
}

#[test]
fn with_first_and_no_health_check_a_refused_client_gets_the_next_backend() {
    let (first, _socket) = refusing();
    let second = Backend::greeting("second");
    let backends = [(first, 1), (second.address, 1)];
    let service = Service::start(&backends);
    service.set_pool(&Pool {
        balance: Balance::First,
        targets: targets(&backends),
        ..Pool::default()
    });
    assert_eq!(read_to_end(&mut service.connect()), "second");
}

#[test]
fn with_first_a_client_waits_for_an_overdue_backend() {
    let mut first = SilentBackend::new();
    let second = Backend::greeting("second");
    let backends = [(first.address, 1), (second.address, 1)];
    let service = Service::start(&backends);
    let mut targets = targets(&backends);
    // The client's own attempt must not count as the connection that fills the backend.
    targets[0].max_connections = Some(1);
    service.set_pool(&Pool {
        balance: Balance::First,
        verdict_time: Duration::from_secs(60),
        targets,
        ..Pool::default()
    });
    let mut client = service.connect();
    assert_eq!(service.report(), overdue(0, first.address));
    let loops = service.proxy.loop_counts()[0];
    wait_until(|| service.proxy.loop_counts()[0] > loops);
    assert_eq!(service.service_counters().retries, 0);
    first.accept().write_all(b"first").unwrap();
    assert_eq!(read_to_end(&mut client), "first");
}

#[test]
fn without_a_backend_a_client_that_has_sent_data_gets_a_reset() {
    let (dead, _socket) = refusing();
    let service = with_connect_timeout(Duration::from_millis(500)).start(&[(dead, 1)]);
    let mut client = service.connect();
    client.write_all(b"GET / HTTP/1.0\r\n\r\n").unwrap();
    assert_eq!(read_error(&mut client), Some(ErrorKind::ConnectionReset));
    assert!(
        service
            .reports
            .try_iter()
            .any(|report| report == NO_BACKEND)
    );
    service.wait_until_idle();
    assert_eq!(
        service.service_counters().rejected[Rejection::NoBackend as usize],
        1
    );
}

#[test]
fn when_all_backends_refuse_each_is_tried_once_before_the_pause() {
    let (dead, _socket) = refusing();
    let service =
        with_connect_timeout(Duration::from_millis(250)).start(&[(dead, 1), (dead, 1), (dead, 2)]);
    assert_eq!(service.greeting(), "");
    let mut tried: Vec<_> = (0..3)
        .map(|_| match service.report() {
            ProxyReport::ConnectFailed { backend, .. } => backend.0,
            other => panic!("{other:?}"),
        })
        .collect();
    tried.sort_unstable();
    assert_eq!(tried, [0, 1, 2]);
    assert_eq!(service.reports.try_iter().last(), Some(NO_BACKEND));
}

#[test]
fn an_overdue_connect_is_given_up_for_the_next_backend_before_the_timeout() {
    let silent = SilentBackend::new();
    let alive = Backend::greeting("alive");
    let service = Service::start(&[(silent.address, 1), (alive.address, 1)]);
    assert_eq!(service.greeting(), "alive");
    assert_eq!(service.report(), overdue(0, silent.address));
    let failures = service.backend_counters(0).connect_failures;
    assert_eq!(failures[ConnectFailure::Overdue as usize], 1);
}

#[test]
fn a_client_without_another_backend_gets_four_whole_attempts() {
    let silent = SilentBackend::new();
    let service = with_connect_timeout(Duration::from_secs(1)).start(&[(silent.address, 1)]);
    assert_eq!(service.greeting(), "");
    let timeout = failed(0, silent.address, ConnectFailure::Timeout);
    let mut reports: Vec<_> = service.reports.try_iter().collect();
    reports.retain(|report| *report != overdue(0, silent.address));
    assert_eq!(reports.pop(), Some(NO_BACKEND));
    assert_eq!(reports, vec![timeout; 4]);
}

#[test]
fn a_client_whose_backends_are_all_silent_tries_them_for_four_connect_timeouts() {
    let connect = Duration::from_secs(1);
    let silent = [SilentBackend::new(), SilentBackend::new()];
    let service = with_connect_timeout(connect).start(&silent.each_ref().map(|s| (s.address, 1)));
    let began = std::time::Instant::now();
    assert_eq!(service.greeting(), "");
    assert!(began.elapsed() > connect * 3, "{:?}", began.elapsed());
}

#[test]
fn a_client_whose_only_backend_refuses_tries_it_for_as_long_as_haproxy() {
    let connect = Duration::from_millis(600);
    let (address, _socket) = refusing();
    let service = with_connect_timeout(connect).start(&[(address, 1)]);
    let began = std::time::Instant::now();
    assert_eq!(service.greeting(), "");
    assert!(began.elapsed() > connect * 2, "{:?}", began.elapsed());
}

#[test]
fn a_client_keeps_trying_its_only_backend_after_that_is_marked_down_unless_it_would_be_closed() {
    for closes_lost in [false, true] {
        let mut silent = SilentBackend::new();
        let service = with_connect_timeout(Duration::from_secs(1)).start(&[(silent.address, 1)]);
        let mut client = service.connect();
        service.report();
        service.set_pool(&Pool {
            is_down: true,
            closes_lost,
            ..Pool::default()
        });
        if closes_lost {
            assert_eq!(read_to_end(&mut client), "");
            assert!(service.service_counters().retries < 3);
        } else {
            wait_until(|| service.service_counters().retries > 0);
            silent.accept().write_all(b"back").unwrap();
            assert_eq!(read_to_end(&mut client), "back");
        }
    }
}

#[test]
fn a_slow_backend_gets_a_second_chance_when_all_others_fail() {
    let mut slow = SilentBackend::new();
    let (dead, _socket) = refusing();
    let service = Service::start(&[(slow.address, 1), (dead, 1)]);
    let mut client = service.connect();
    assert_eq!(service.report(), overdue(0, slow.address));
    assert_eq!(service.report(), failed(1, dead, ConnectFailure::Refused));
    slow.accept().write_all(b"slow").unwrap();
    assert_eq!(read_to_end(&mut client), "slow");
}

#[test]
fn after_a_short_connect_timeout_the_next_backend_is_tried() {
    let silent = SilentBackend::new();
    let alive = Backend::greeting("alive");
    let backends = [(silent.address, 1), (alive.address, 1)];
    let service = with_connect_timeout(Duration::from_millis(50)).start(&backends);
    assert_eq!(service.greeting(), "alive");
    assert_eq!(
        service.report(),
        failed(0, silent.address, ConnectFailure::Timeout)
    );
}

#[test]
fn a_reset_by_the_client_ends_the_attempts_to_connect() {
    let silent = SilentBackend::new();
    let service = Service::start(&[(silent.address, 1)]);
    let client = service.connect();
    wait_until(|| service.service_counters().active == 1);
    reset(client);
    service.wait_until_idle();
    assert_eq!(
        service.service_counters().rejected[Rejection::ClientGone as usize],
        1
    );
}
