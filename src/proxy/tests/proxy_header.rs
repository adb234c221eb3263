//! Clients behind another proxy.

use std::io::{Read, Write};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::harness::{Backend, LONG, LONG_TIMEOUTS, Setup, exchange_byte, wait_until};
use crate::{CloseReason, Rejection};
use chinthe_config::{self as config, IpNet, Timeouts};

#[test]
fn the_address_in_a_header_that_arrives_in_pieces_counts_for_the_limit_and_the_log() {
    let (mut config, _) = config::parse(&config::example(), "example").unwrap();
    let setup = Setup {
        accept_proxy: vec![IpNet::new_assert(Ipv4Addr::LOCALHOST.into(), 32)],
        max_connections_per_source: Some(1),
        logged: config.services.pop().map(|one| Arc::new((&one).into())),
        ..Setup::default()
    };
    let echo = Backend::echo();
    let service = setup.start(&[(echo.address, 1)]);
    let connect = |addresses: &str| {
        let mut client = service.connect();
        for piece in ["PRO", "XY ", addresses, " 3 4\r", "\n"] {
            client.write_all(piece.as_bytes()).unwrap();
            // The worker reads each piece by itself.
            service.apply(|proxy| drop(proxy.count_connections(&[])));
        }
        client
    };
    let mut first = connect("TCP4 10.0.0.1 10.0.0.9");
    let mut other = connect("TCP4 10.0.0.2 10.0.0.9");
    exchange_byte(&mut first);
    exchange_byte(&mut other);
    assert!(connect("TCP6 ::ffff:10.0.0.1 ::1").read(&mut [0]).is_err());
    assert_eq!(
        service.service_counters().rejected[Rejection::SourceLimit as usize],
        1
    );
    let refusal = service.log.recv_timeout(LONG).unwrap();
    assert_eq!(
        (refusal.client, refusal.end),
        (
            "10.0.0.1:3".parse().ok(),
            CloseReason::Rejected(Rejection::SourceLimit)
        )
    );
    drop(first);
    let record = service.log.recv_timeout(LONG).unwrap();
    assert_eq!(
        (record.client, record.bytes.received),
        ("10.0.0.1:3".parse().ok(), 1)
    );
}

#[test]
fn a_client_that_sends_no_header_is_closed_after_its_timeout() {
    let timeout = Duration::from_millis(100);
    let setup = Setup {
        accept_proxy: vec![IpNet::new_assert(Ipv4Addr::LOCALHOST.into(), 32)],
        timeouts: Timeouts {
            client: timeout,
            ..LONG_TIMEOUTS
        },
        ..Setup::default()
    };
    let echo = Backend::echo();
    let service = setup.start(&[(echo.address, 1)]);
    let started = Instant::now();
    let _client = service.connect();
    wait_until(|| service.service_counters().rejected[Rejection::ProxyHeader as usize] == 1);
    assert!(started.elapsed() >= timeout / 2);
    service.wait_until_idle();
    assert_eq!(service.shares(), [0]);
}
