//! The records of finished connections.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr};
use std::time::Duration;

use super::harness::{
    Backend, LONG, LONG_TIMEOUTS, Service, Setup, exchange_byte, logged_service, read_to_end,
    refusing, reset, targets,
};
use crate::{CloseReason, ConnectionRecord, Pool, Rejection};
use chinthe_config::Timeouts;
use chinthe_model::BackendId;

const SHORT: Duration = Duration::from_millis(150);

fn start(backend: SocketAddr, timeouts: Timeouts) -> Service {
    Setup {
        timeouts,
        logged: Some(logged_service()),
        ..Setup::default()
    }
    .start(&[(backend, 1)])
}

fn record(service: &Service) -> ConnectionRecord {
    *service.log.recv_timeout(LONG).unwrap()
}

#[test]
fn a_record_has_client_backend_times_and_bytes() {
    let backend = Backend::new(|mut stream| {
        read_to_end(&mut stream);
        stream.write_all(b"answer").unwrap();
    });
    let service = start(backend.address, LONG_TIMEOUTS);
    let mut client = service.connect();
    let address = client.local_addr().unwrap();
    client.write_all(b"hello").unwrap();
    client.shutdown(Shutdown::Write).unwrap();
    assert_eq!(read_to_end(&mut client), "answer");
    let record = record(&service);
    let served = record.served.unwrap();
    assert_eq!(
        (record.client, served.backend, served.address),
        (Some(address), BackendId(0), backend.address)
    );
    assert_eq!(
        (record.bytes.received, record.bytes.sent, record.retries),
        (5, 6, 0)
    );
    assert!(
        served.waited + served.connected_after <= record.duration,
        "{record:?}"
    );
    assert_eq!(
        (record.end, record.service.name.as_str()),
        (CloseReason::Closed, "web")
    );
    assert_eq!(
        (
            record.backend_connections,
            record.service_connections,
            record.node_connections
        ),
        (1, 1, 1)
    );
}

#[test]
fn the_end_of_a_connection_names_the_side_that_has_reset_it() {
    let (backend, connections) = Backend::manual();
    let service = start(backend.address, LONG_TIMEOUTS);
    // The proxy knows that the backend is connected as soon as it has relayed a byte.
    let connect = || {
        let mut client = service.connect();
        let mut server = connections.recv_timeout(LONG).unwrap();
        client.write_all(b"a").unwrap();
        server.read_exact(&mut [0]).unwrap();
        (client, server)
    };
    let (client, _server) = connect();
    reset(client);
    assert_eq!(record(&service).end, CloseReason::ClientReset);
    let (_client, server) = connect();
    reset(server);
    assert_eq!(record(&service).end, CloseReason::BackendReset);
}

#[test]
fn the_end_of_a_connection_names_the_timeout() {
    let (backend, connections) = Backend::manual();
    let service = start(
        backend.address,
        Timeouts {
            client: SHORT,
            ..LONG_TIMEOUTS
        },
    );
    let _client = service.connect();
    let mut server = connections.recv_timeout(LONG).unwrap();
    assert_eq!(server.read(&mut [0]).unwrap(), 0);
    drop(server);
    assert_eq!(record(&service).end, CloseReason::ClientTimeout);

    let service = start(
        backend.address,
        Timeouts {
            server: SHORT,
            ..LONG_TIMEOUTS
        },
    );
    let _client = service.connect();
    assert_eq!(record(&service).end, CloseReason::ServerTimeout);
}

#[test]
fn a_client_without_a_backend_has_a_record_too() {
    let (address, _socket) = refusing();
    let connect = Duration::from_millis(100);
    let service = start(
        address,
        Timeouts {
            connect,
            ..LONG_TIMEOUTS
        },
    );
    assert_eq!(read_to_end(&mut service.connect()), "");
    let record = record(&service);
    assert_eq!(
        (record.served, record.end),
        (None, CloseReason::Rejected(Rejection::NoBackend))
    );
}

#[test]
fn a_connection_that_is_cut_has_a_record() {
    let echo = Backend::echo();
    let service = start(echo.address, LONG_TIMEOUTS);
    let mut client = service.connect();
    exchange_byte(&mut client);
    service.set_pool(&Pool {
        closes_lost: true,
        ..Pool::default()
    });
    assert_eq!(record(&service).end, CloseReason::BackendDown);
    service.set_pool(&Pool {
        targets: targets(&[(echo.address, 1)]),
        ..Pool::default()
    });
    let mut client = service.connect();
    exchange_byte(&mut client);
    let Service { proxy, log, .. } = service;
    proxy.stop(Duration::ZERO);
    assert_eq!(log.recv_timeout(LONG).unwrap().end, CloseReason::Cut);
}
