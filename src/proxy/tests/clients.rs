//! What the proxy tells about its clients, and how it follows the operators' orders.

use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv4Addr, TcpStream, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use super::harness::{
    Backend, LONG, LONG_TIMEOUTS, SERVICE, Service, Setup, exchange_byte, logged_service,
    read_error, wait_until,
};
use super::source_limits::{FIRST, SECOND, connect, is_served, try_connect};
use crate::{CloseReason, Rejection};
use chinthe_config::{IpNet, Timeouts, Transport};
use chinthe_model::{BackendId, Block, CLOSING_STEPS, ClientOrders, MemberId, OverrideStamp};
use chinthe_wire::path_check;

fn network(host: Ipv4Addr) -> IpNet {
    IpAddr::from(host).into()
}

/// Blocks exactly these hosts. Returns how many connections the block of the first one has ended.
pub(super) fn block(service: &Service, hosts: &[Ipv4Addr]) -> u64 {
    let block = |host: &Ipv4Addr| Block {
        network: network(*host),
        service: None,
        exceptions: Vec::new(),
        stamp: OverrideStamp {
            milliseconds: host.to_bits().into(),
            writer: MemberId(1),
        },
    };
    let blocks = hosts.iter().map(block).collect();
    service.proxy.set_client_orders(&Arc::new(ClientOrders {
        blocks,
        ..ClientOrders::default()
    }));
    let first = hosts.first().unwrap_or(&FIRST);
    service
        .proxy
        .count_ended(network(*first), None, LONG)
        .unwrap()
}

fn refusals(service: &Service) -> Vec<(IpAddr, u64, Rejection)> {
    let refusals = service
        .proxy
        .refusals()
        .into_iter()
        .flat_map(|(_, refusals)| refusals);
    refusals
        .map(|one| (one.address, one.count, one.reason))
        .collect()
}

fn arrivals(service: &Service, host: Ipv4Addr) -> u32 {
    let counts = service
        .proxy
        .count_arrivals()
        .into_iter()
        .flat_map(|worker| worker.recv().unwrap());
    let own = counts.filter(|row| row.service == SERVICE && row.address == host);
    own.map(|row| row.count).sum()
}

fn is_refused(host: Ipv4Addr, service: &Service) -> bool {
    !try_connect(host, service).is_ok_and(|mut client| is_served(&mut client))
}

#[test]
fn a_block_resets_both_sides_of_each_connection_of_its_client_and_of_no_other() {
    let (backend, accepted) = Backend::manual();
    let service = Setup {
        workers: 2,
        ..Setup::default()
    }
    .start(&[(backend.address, 1)]);
    let open = |host| {
        (
            connect(host, &service),
            accepted.recv_timeout(LONG).unwrap(),
        )
    };
    // More than one step of a scan.
    let mut blocked: Vec<_> = (0..150).map(|_| open(FIRST)).collect();
    let (mut other, mut its_backend) = open(SECOND);
    assert_eq!(block(&service, &[FIRST]), 150);
    for (client, backend) in &mut blocked {
        assert_eq!(
            [client, backend].map(read_error),
            [Some(ErrorKind::ConnectionReset); 2]
        );
    }
    other.write_all(b"a").unwrap();
    its_backend.read_exact(&mut [0]).unwrap();
    assert_eq!(block(&service, &[FIRST, SECOND]), 150);
    service.wait_until_idle();
}

#[test]
fn a_blocked_client_is_recorded_and_logged_as_refused_until_its_block_ends() {
    let echo = Backend::echo();
    let service = Setup {
        logged: Some(logged_service()),
        ..Setup::default()
    }
    .start(&[(echo.address, 1)]);
    block(&service, &[FIRST]);
    let began = std::time::Instant::now();
    assert!((0..30).all(|_| is_refused(FIRST, &service)));
    assert_eq!(refusals(&service), [(FIRST.into(), 30, Rejection::Blocked)]);
    let lines: Vec<_> = service.log.try_iter().collect();
    assert!((1..=1 + began.elapsed().as_secs()).contains(&(lines.len() as u64)));
    assert_eq!(lines[0].end, CloseReason::Rejected(Rejection::Blocked));
    assert_eq!(lines[0].client.unwrap().ip(), FIRST);
    block(&service, &[]);
    assert!(!is_refused(FIRST, &service));
    assert_eq!(arrivals(&service, FIRST), 1);
}

#[test]
fn behind_a_proxy_the_address_in_the_header_is_counted_and_blocked() {
    let echo = Backend::echo();
    let service = Setup {
        accept_proxy: vec![network(FIRST)],
        ..Setup::default()
    }
    .start(&[(echo.address, 1)]);
    let announced = Ipv4Addr::new(10, 0, 0, 1);
    let header = b"PROXY TCP4 10.0.0.1 10.0.0.9 3 4\r\n";
    let [mut early, mut late] = [(); 2].map(|()| service.connect());
    early.write_all(header).unwrap();
    exchange_byte(&mut early);
    wait_until(|| service.service_counters().active == 2);
    assert_eq!(block(&service, &[FIRST]), 0);
    assert_eq!(block(&service, &[announced]), 1);
    late.write_all(header).unwrap();
    assert!(!is_served(&mut early) && !is_served(&mut late));
    assert_eq!(
        refusals(&service),
        [(announced.into(), 1, Rejection::Blocked)]
    );
    assert_eq!(
        [announced, FIRST].map(|host| arrivals(&service, host)),
        [1, 0]
    );
}

#[test]
fn a_client_that_waits_in_vain_counts_as_refused_and_a_block_ends_its_wait() {
    let timeouts = Timeouts {
        queue: LONG,
        ..LONG_TIMEOUTS
    };
    let service = Setup {
        timeouts,
        ..Setup::default()
    }
    .start(&[]);
    let (mut blocked, impatient) = (connect(FIRST, &service), connect(SECOND, &service));
    wait_until(|| service.service_counters().waiting == 2);
    assert_eq!(block(&service, &[FIRST]), 1);
    assert_eq!(read_error(&mut blocked), Some(ErrorKind::ConnectionReset));
    drop(impatient);
    wait_until(|| refusals(&service) == [(SECOND.into(), 1, Rejection::ClientGone)]);
}

#[test]
fn list_and_log_have_the_address_that_the_backend_sees() {
    let (backend, accepted) = Backend::manual();
    let service = Setup {
        logged: Some(logged_service()),
        ..Setup::default()
    }
    .start(&[(backend.address, 1)]);
    let mut client = service.connect();
    let mut server = accepted.recv_timeout(LONG).unwrap();
    let seen_as = server.peer_addr().ok();
    let listed = || service.proxy.list_connections().recv().unwrap();
    wait_until(|| listed().idle > Duration::from_millis(50) && listed().backend.is_some());
    client.write_all(b"a").unwrap();
    server.read_exact(&mut [0]).unwrap();
    let listed = listed();
    assert_eq!(
        (listed.client, listed.seen_as),
        (client.local_addr().unwrap(), seen_as)
    );
    assert!(listed.idle + Duration::from_millis(50) < listed.age);
    drop((client, server));
    assert_eq!(
        service
            .log
            .recv_timeout(LONG)
            .unwrap()
            .served
            .unwrap()
            .seen_as,
        seen_as
    );
}

#[test]
fn a_udp_session_is_listed_and_blocked_but_a_path_check_is_answered() {
    let [client, backend] = [(); 2].map(|()| UdpSocket::bind((FIRST, 0)).unwrap());
    let service = Setup {
        is_udp: true,
        ..Setup::default()
    }
    .start(&[(backend.local_addr().unwrap(), 1)]);
    client.connect(service.address).unwrap();
    client.send(b"query").unwrap();
    let mut buffer = [0; 32];
    let (_, seen_as) = backend.recv_from(&mut buffer).unwrap();
    let listed = service.proxy.list_connections().recv().unwrap();
    assert_eq!(
        (listed.transport, listed.seen_as, listed.bytes.received),
        (Transport::Udp, Some(seen_as), 5)
    );
    assert_eq!(
        (arrivals(&service, FIRST), block(&service, &[FIRST])),
        (1, 1)
    );
    client.send(b"query").unwrap();
    client.send(path_check::QUESTION).unwrap();
    client.set_read_timeout(Some(LONG)).unwrap();
    let length = client.recv(&mut buffer).unwrap();
    assert_eq!(&buffer[..length], path_check::ANSWER);
    assert_eq!(refusals(&service), [(FIRST.into(), 1, Rejection::Blocked)]);
}

#[test]
fn each_step_closes_a_part_of_the_connections_of_one_backend() {
    let backends = [Backend::echo(), Backend::echo()];
    let service = Service::start(&backends.each_ref().map(|backend| (backend.address, 1)));
    let mut clients: Vec<TcpStream> = (0..120).map(|_| service.connect()).collect();
    clients.iter_mut().for_each(exchange_byte);
    let close = |address, steps| {
        let closing = [((BackendId(0), address), steps)].into();
        service.proxy.set_client_orders(&Arc::new(ClientOrders {
            closing,
            ..ClientOrders::default()
        }));
        service
            .proxy
            .count_ended(network(FIRST), None, LONG)
            .unwrap();
        [0, 1].map(|id| service.backend_counters(id).active)
    };
    assert_eq!(close(Some(backends[1].address), CLOSING_STEPS), [60, 60]);
    assert_eq!(close(None, 0), [60, 60]);
    assert!(matches!(
        close(Some(backends[0].address), CLOSING_STEPS / 2),
        [15..=45, 60]
    ));
    assert_eq!(close(None, CLOSING_STEPS), [0, 60]);
    assert_eq!(
        clients
            .iter_mut()
            .map(is_served)
            .filter(|served| *served)
            .count(),
        60
    );
}

#[test]
fn the_unfinished_request_of_a_blocked_client_does_not_count_against_its_backend() {
    let (backend, accepted) = Backend::manual();
    let service = Service::start(&[(backend.address, 1)]);
    let mut client = service.connect();
    client.write_all(b"GET").unwrap();
    let mut server = accepted.recv_timeout(LONG).unwrap();
    server.read_exact(&mut [0; 3]).unwrap();
    assert_eq!(block(&service, &[FIRST]), 1);
    assert_eq!(service.backend_counters(0).unanswered, 0);
}

#[test]
fn a_client_without_a_backend_has_one_line_in_the_log() {
    let service = Setup {
        logged: Some(logged_service()),
        ..Setup::default()
    }
    .start(&[]);
    assert!(is_refused(FIRST, &service));
    service.wait_until_idle();
    assert_eq!(
        refusals(&service),
        [(FIRST.into(), 1, Rejection::NoBackend)]
    );
    assert_eq!(service.log.try_iter().count(), 1);
}
