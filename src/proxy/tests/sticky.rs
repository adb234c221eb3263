//! Clients that belong to one backend, with `balance = "source"`.

use std::io::Write;
use std::net::SocketAddr;
use std::time::Duration;

use super::harness::{
    Backend, LONG, LONG_TIMEOUTS, Service, Setup, SilentBackend, exchange_byte, read_to_end,
    refusing, targets, wait_until,
};
use crate::{Pool, ProxyReport};
use chinthe_config::{Balance, Timeouts};
use chinthe_model::EndpointState;

/// Starts a service with this connect timeout. The weights assign the tests' client to `own`.
fn start(own: SocketAddr, other: &Backend, connect: Duration) -> (Service, Pool) {
    let backends = [(own, u16::MAX), (other.address, 1)];
    let timeouts = Timeouts {
        connect,
        queue: LONG,
        ..LONG_TIMEOUTS
    };
    let service = Setup {
        timeouts,
        ..Setup::default()
    }
    .start(&[]);
    let pool = Pool {
        balance: Balance::Source,
        targets: targets(&backends),
        verdict_time: LONG,
        ..Pool::default()
    };
    service.set_pool(&pool);
    (service, pool)
}

#[test]
fn a_client_waits_for_its_slow_backend_also_beyond_the_connect_timeout() {
    let mut own = SilentBackend::new();
    let other = Backend::greeting("other");
    let (service, _) = start(own.address, &other, Duration::from_millis(1200));
    let mut client = service.connect();
    assert!(matches!(
        service.report(),
        ProxyReport::ConnectOverdue { .. }
    ));
    assert!(matches!(
        service.report(),
        ProxyReport::ConnectFailed { .. }
    ));
    wait_until(|| service.service_counters().retries > 0);
    own.accept().write_all(b"own").unwrap();
    assert_eq!(read_to_end(&mut client), "own");
}

#[test]
fn a_client_leaves_its_silent_backend_as_soon_as_that_is_down() {
    for balance in [Balance::Source, Balance::First] {
        let own = SilentBackend::new();
        let other = Backend::greeting("other");
        let (service, mut pool) = start(own.address, &other, LONG * 2);
        pool.balance = balance;
        pool.endpoints
            .insert(pool.targets[0].endpoint(), EndpointState::Alive);
        service.set_pool(&pool);
        let mut client = service.connect();
        assert!(matches!(
            service.report(),
            ProxyReport::ConnectOverdue { .. }
        ));
        pool.targets.remove(0);
        pool.endpoints.clear();
        service.set_pool(&pool);
        assert_eq!(read_to_end(&mut client), "other", "{balance:?}");
    }
}

#[test]
fn a_client_that_its_backend_refuses_gets_the_next_one() {
    let (own, _socket) = refusing();
    let other = Backend::greeting("other");
    let (service, _) = start(own, &other, LONG);
    assert_eq!(service.greeting(), "other");
}

#[test]
fn a_client_waits_for_a_place_at_its_full_backend() {
    let own = Backend::echo();
    let other = Backend::greeting("other");
    let (service, mut pool) = start(own.address, &other, LONG);
    pool.targets[0].max_connections = Some(1);
    service.set_pool(&pool);
    let mut first = service.connect();
    exchange_byte(&mut first);
    let mut second = service.connect();
    wait_until(|| service.service_counters().waiting == 1);
    drop(first);
    second.write_all(b"own").unwrap();
    second.shutdown(std::net::Shutdown::Write).unwrap();
    assert_eq!(read_to_end(&mut second), "own");
}

#[test]
fn a_client_gets_the_next_backend_after_three_connect_timeouts() {
    for verdict_time in [Duration::from_millis(200), LONG * 2] {
        let own = SilentBackend::new();
        let other = Backend::greeting("other");
        let (service, mut pool) = start(own.address, &other, Duration::from_millis(200));
        pool.verdict_time = verdict_time;
        service.set_pool(&pool);
        assert_eq!(service.greeting(), "other");
        assert_eq!(service.service_counters().retries, 3);
    }
}
