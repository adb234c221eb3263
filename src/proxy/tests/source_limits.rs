//! What depends on a client's address: whether it is served, its limits, and what the backend
//! learns.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};

use socket2::{Domain, Socket, Type};

use super::harness::{Backend, LONG, SERVICE, Service, Setup, exchange_byte, targets, wait_until};
use crate::{Pool, PoolTarget, ProxyReport, Rejection, Source};
use chinthe_config::{IpNet, ProxyHeader};
use chinthe_wire::proxy_header;

pub(super) const FIRST: Ipv4Addr = Ipv4Addr::LOCALHOST;
pub(super) const SECOND: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);

/// Connects from `host`. The result is an error if the proxy resets the connection before this
/// function returns.
pub(super) fn try_connect(host: Ipv4Addr, service: &Service) -> io::Result<TcpStream> {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
    socket.bind(&SocketAddr::from((host, 0)).into())?;
    socket.connect(&service.address.into())?;
    socket.set_read_timeout(Some(LONG))?;
    Ok(socket.into())
}

pub(super) fn connect(host: Ipv4Addr, service: &Service) -> TcpStream {
    try_connect(host, service).unwrap()
}

/// Whether an echoing backend answers.
pub(super) fn is_served(client: &mut TcpStream) -> bool {
    client
        .write_all(b"a")
        .and_then(|()| client.read_exact(&mut [0]))
        .is_ok()
}

fn source(host: Ipv4Addr) -> Source {
    Source::from(std::net::IpAddr::from(host))
}

fn refused(service: &Service) -> u64 {
    service.service_counters().rejected[Rejection::SourceLimit as usize]
}

#[test]
fn one_client_has_exactly_its_limit_of_connections_over_all_workers() {
    let echo = Backend::echo();
    let setup = Setup {
        workers: 4,
        max_connections_per_source: Some(10),
        ..Setup::default()
    };
    let service = setup.start(&[(echo.address, 1)]);
    let mut clients: Vec<TcpStream> = (0..50)
        .filter_map(|_| try_connect(FIRST, &service).ok())
        .collect();
    wait_until(|| refused(&service) == 40);
    assert_eq!(service.service_counters().active, 10);
    assert_eq!(
        clients
            .iter_mut()
            .filter_map(|client| is_served(client).then_some(()))
            .count(),
        10
    );
    assert_eq!(
        service.report(),
        ProxyReport::SourceLimit {
            service: SERVICE,
            source: source(FIRST)
        }
    );
    exchange_byte(&mut connect(SECOND, &service));
    drop(clients);
    service.wait_until_idle();
    exchange_byte(&mut connect(FIRST, &service));
}

#[test]
fn a_new_limit_counts_the_connections_that_are_open_already() {
    let echo = Backend::echo();
    let service = Setup {
        workers: 2,
        ..Setup::default()
    }
    .start(&[(echo.address, 1)]);
    let mut open: Vec<TcpStream> = (0..5).map(|_| connect(FIRST, &service)).collect();
    open.iter_mut().for_each(exchange_byte);
    service.limit_sources(echo.address, 5);
    let is_one_more_served =
        || try_connect(FIRST, &service).is_ok_and(|mut client| is_served(&mut client));
    assert!(!is_one_more_served());
    open.iter_mut().for_each(exchange_byte);
    open.pop();
    wait_until(is_one_more_served);
}

#[test]
fn a_full_service_reports_the_client_that_has_most_of_its_connections() {
    let echo = Backend::echo();
    let service = Setup {
        service_max_connections: Some(5),
        ..Setup::default()
    }
    .start(&[(echo.address, 1)]);
    let _others: Vec<TcpStream> = (0..2).map(|_| connect(SECOND, &service)).collect();
    let _many: Vec<TcpStream> = (0..10).map(|_| connect(FIRST, &service)).collect();
    assert_eq!(
        service.report(),
        ProxyReport::Full {
            service: SERVICE,
            main_source: Some(source(FIRST))
        }
    );
}

#[test]
fn a_worker_without_connections_of_a_full_service_does_not_report_that_it_has_no_main_client() {
    let echo = Backend::echo();
    let setup = Setup {
        workers: 2,
        service_max_connections: Some(1),
        ..Setup::default()
    };
    let service = setup.start(&[(echo.address, 1)]);
    let _clients: Vec<TcpStream> = (0..40).map(|_| connect(FIRST, &service)).collect();
    let full = ProxyReport::Full {
        service: SERVICE,
        main_source: Some(source(FIRST)),
    };
    assert_eq!(service.report(), full);
    wait_until(|| service.service_counters().full_workers == 2);
    assert_eq!(service.reports.try_recv().ok(), None);
}

#[test]
fn only_clients_that_are_allowed_and_not_denied_are_served() {
    let echo = Backend::echo();
    let network = |last, prefix| {
        vec![IpNet::new_assert(
            Ipv4Addr::new(127, 0, 7, last).into(),
            prefix,
        )]
    };
    for (allow, deny, expected) in [
        (network(0, 24), vec![], [true, true, false]),
        (vec![], network(0, 25), [false, true, true]),
        (network(0, 24), network(0, 25), [false, true, false]),
    ] {
        let service = Setup {
            allow,
            deny,
            ..Setup::default()
        }
        .start(&[(echo.address, 1)]);
        let served = [[127, 0, 7, 100], [127, 0, 7, 200], [127, 0, 8, 200]].map(|from| {
            try_connect(from.into(), &service).is_ok_and(|mut client| is_served(&mut client))
        });
        assert_eq!(served, expected);
        let refused = expected.iter().filter(|is_served| !**is_served).count();
        assert_eq!(
            service.service_counters().rejected[Rejection::NotAllowed as usize],
            refused as u64
        );
    }
}

#[test]
fn a_backend_learns_the_clients_address_by_a_header() {
    let echo = Backend::echo();
    let service = Service::start(&[(echo.address, 1)]);
    for header in [ProxyHeader::V1, ProxyHeader::V2] {
        let targets = targets(&[(echo.address, 1)])
            .into_iter()
            .map(|target| PoolTarget {
                proxy_header: Some(header),
                ..target
            });
        service.set_pool(&Pool {
            targets: targets.collect(),
            ..Pool::default()
        });
        let mut client = connect(Ipv4Addr::LOCALHOST, &service);
        let addresses = Some((client.local_addr().unwrap(), service.address));
        let expected = match header {
            ProxyHeader::V1 => proxy_header::version_1(addresses),
            ProxyHeader::V2 => proxy_header::version_2(addresses),
        };
        client.write_all(b"hello").unwrap();
        client.shutdown(std::net::Shutdown::Write).unwrap();
        let mut received = Vec::new();
        client.read_to_end(&mut received).unwrap();
        assert_eq!(received, [&expected[..], b"hello"].concat());
    }
}

#[test]
fn the_proxy_notes_the_addresses_of_its_clients_while_they_are_watched() {
    let echo = Backend::echo();
    let service = Service::start(&[(echo.address, 1)]);
    exchange_byte(&mut connect(FIRST, &service));
    assert!(service.proxy.watch_clients(true).is_empty());
    exchange_byte(&mut connect(SECOND, &service));
    let noted = service.proxy.watch_clients(false).into_iter();
    let noted = noted.map(|client| (client.service, client.source, client.frontend));
    assert_eq!(
        noted.collect::<Vec<_>>(),
        [(SERVICE, SECOND.into(), service.address)]
    );
}
