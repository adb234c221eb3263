//! Connections and sessions that move from one proxy to the next, as in an upgrade.

use std::fs::File;
use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpStream, UdpSocket};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Resource, Rlimit, setrlimit};

use super::harness::{
    Backend, LONG, LONG_TIMEOUTS, SERVICE, Service, Setup, SilentBackend, exchange_byte,
    in_own_process, logged_service, read_to_end, refusing, settings, targets, wait_until,
};
use crate::handover::{Batch, stream};
use crate::socket::attachments::Outgoing;
use crate::{
    Bytes, CloseReason, Listeners, LoggedService, Plan, Pool, Pools, Rejection,
    receive_connections, send_connections,
};
use chinthe_config::{self as config, Timeouts};
use chinthe_model::{BackendId, EndpointState, ServiceId};

const PATIENT: Timeouts = Timeouts {
    queue: LONG,
    ..LONG_TIMEOUTS
};

fn pool_of(address: SocketAddr) -> Pool {
    let targets = targets(&[(address, 1)]);
    Pool {
        endpoints: [(targets[0].endpoint(), EndpointState::Alive)].into(),
        targets,
        ..Pool::default()
    }
}

/// Replaces `old` by a proxy with `setup` and `pool`.
fn upgrade(old: Service, setup: &Setup, pool: &Pool) -> Service {
    upgrade_to(old, setup, Some(pool))
}

/// Without a `pool`, the new proxy lacks the service.
fn upgrade_to(old: Service, setup: &Setup, pool: Option<&Pool>) -> Service {
    upgrade_after(old, setup, pool, |_| {})
}

/// Calls `prepare` before the new proxy gets the connections.
fn upgrade_after(
    old: Service,
    setup: &Setup,
    pool: Option<&Pool>,
    prepare: fn(&Service),
) -> Service {
    let plan = pool.map_or_else(Plan::default, |pool| setup.plan(&pool.targets));
    let no_listeners = || (0..setup.workers).map(|_| Vec::new()).collect::<Vec<_>>();
    let new = setup.start_proxy(plan.clone(), no_listeners(), old.address);
    let mut opened = no_listeners();
    for (number, socket) in old.proxy.copy_listeners().into_iter().enumerate() {
        opened[number % setup.workers].push((SERVICE, socket.unwrap()));
    }
    let pools = Pools::from_iter(pool.map(|pool| (SERVICE, pool.clone().into())));
    let closed = Vec::new();
    new.proxy.pause();
    new.proxy.replan(plan, pools, Listeners { opened, closed });
    prepare(&new);
    let (sender, receiver) = UnixStream::pair().unwrap();
    let proxy = &old.proxy;
    thread::scope(|scope| {
        scope.spawn(move || send_connections(proxy, &sender).unwrap());
        receive_connections(&new.proxy, &receiver, || {}).unwrap();
    });
    new.proxy.resume();
    assert_eq!(old.proxy.stop(Duration::ZERO).cut, 0);
    let lines = old.log.try_iter();
    assert!(lines.count() == 0 || setup.logged.is_none());
    new
}

/// A block whose length shares no factor with any buffer's, so that a lost or repeated piece shows.
fn pattern() -> Vec<u8> {
    (0..65_521_u32)
        .map(|at| (at * 7 + at / 251) as u8)
        .collect()
}

#[test]
fn a_block_ends_a_connection_that_arrives_after_it() {
    let echo = Backend::echo();
    let old = Service::start(&[(echo.address, 1)]);
    let mut client = old.connect();
    exchange_byte(&mut client);
    let block = |new: &Service| _ = super::clients::block(new, &[Ipv4Addr::LOCALHOST]);
    let _new = upgrade_after(old, &Setup::default(), Some(&pool_of(echo.address)), block);
    assert_eq!(
        client.read(&mut [0]).unwrap_err().kind(),
        ErrorKind::ConnectionReset
    );
}

#[test]
fn transfers_keep_each_byte_through_upgrades_to_more_and_fewer_workers() {
    let echo = Backend::echo();
    let mut service = Service::start(&[(echo.address, 1)]);
    let clients = [(); 4].map(|()| service.connect());
    let is_over = AtomicBool::new(false);
    let block = pattern();
    thread::scope(|scope| {
        let send = |mut client: &TcpStream| {
            let mut blocks = 0;
            while !is_over.load(Ordering::Relaxed) {
                client.write_all(&block).unwrap();
                blocks += 1;
            }
            client.shutdown(Shutdown::Write).unwrap();
            blocks
        };
        let senders = clients.each_ref().map(|one| scope.spawn(move || send(one)));
        let mut received = vec![0; block.len()];
        let mut receive = |mut client: &TcpStream, blocks: usize| {
            for _ in 0..blocks {
                client.read_exact(&mut received).unwrap();
                assert!(received == block);
            }
        };
        let rounds = [3, 1, 2, 1, 4];
        for workers in rounds {
            // Each client reads quickly and then stops, which leaves data in pipes and buffers.
            for client in &clients {
                receive(client, 100);
            }
            let setup = Setup {
                workers,
                ..Setup::default()
            };
            service = upgrade(service, &setup, &pool_of(echo.address));
        }
        is_over.store(true, Ordering::Relaxed);
        for (mut client, sender) in clients.iter().zip(senders) {
            let mut rest = Vec::new();
            client.read_to_end(&mut rest).unwrap();
            assert!(rest == block.repeat(sender.join().unwrap() - 100 * rounds.len()));
        }
        service.wait_until_idle();
        assert_eq!(service.proxy.count_places(), [0; 4]);
    });
}

#[test]
fn more_connections_than_a_batch_has_continue_and_a_lower_limit_ends_none() {
    let (backend, connections) = Backend::manual();
    let service = Service::start(&[(backend.address, 1)]);
    let connect = |_| (service.connect(), connections.recv_timeout(LONG).unwrap());
    let pairs: Vec<_> = (0..300).map(connect).collect();
    let setup = Setup {
        workers: 3,
        service_max_connections: Some(1),
        max_connections_per_source: Some(1),
        settings: config::Proxy {
            max_connections: Some(2),
            ..settings()
        },
        ..Setup::default()
    };
    let mut pool = pool_of(backend.address);
    pool.targets[0].max_connections = Some(1);
    let service = upgrade(service, &setup, &pool);
    for (number, (mut client, mut server)) in (0_u32..).zip(pairs.iter().map(|(a, b)| (a, b))) {
        client.write_all(&number.to_le_bytes()).unwrap();
        let mut received = [0; 4];
        server.read_exact(&mut received).unwrap();
        assert_eq!(u32::from_le_bytes(received), number);
    }
    assert_eq!(service.proxy.count_places(), [300, 0, 300, 0]);
    assert_eq!(service.backend_counters(0).active, 300);
    drop(pairs);
    service.wait_until_idle();
    wait_until(|| service.proxy.backend_loads().is_empty());
}

#[test]
fn a_half_closed_connection_continues_in_its_open_direction() {
    let (backend, connections) = Backend::manual();
    let mut service = Service::start(&[(backend.address, 1)]);
    for is_client_first in [true, false] {
        let (client, server) = (service.connect(), connections.recv_timeout(LONG).unwrap());
        let [mut first, mut second] = if is_client_first {
            [client, server]
        } else {
            [server, client]
        };
        first.write_all(b"request").unwrap();
        first.shutdown(Shutdown::Write).unwrap();
        assert_eq!(read_to_end(&mut second), "request");
        service = upgrade(service, &Setup::default(), &pool_of(backend.address));
        second.write_all(b"reply").unwrap();
        drop(second);
        assert_eq!(read_to_end(&mut first), "reply");
        service.wait_until_idle();
        assert_eq!(service.backend_counters(0).unanswered, 0);
    }
}

#[test]
fn a_new_daemon_does_not_count_an_unanswered_client_again() {
    let (backend, connections) = Backend::manual();
    let service = Service::start(&[(backend.address, 1)]);
    let (mut client, mut server) = (service.connect(), connections.recv_timeout(LONG).unwrap());
    client.write_all(b"request").unwrap();
    client
        .set_read_timeout(Some(Duration::from_millis(1100)))
        .unwrap();
    assert!(client.read(&mut [0]).is_err());
    client.shutdown(Shutdown::Write).unwrap();
    wait_until(|| service.backend_counters(0).unanswered == 1);
    let service = upgrade(service, &Setup::default(), &pool_of(backend.address));
    assert_eq!(service.backend_counters(0).unanswered, 0);
    assert_eq!(read_to_end(&mut server), "request");
    server.write_all(b"late").unwrap();
    drop(server);
    service.wait_until_idle();
    assert_eq!(service.backend_counters(0).unanswered, 0);
}

#[test]
fn an_upgrade_restarts_no_idle_timeout() {
    let idle = Duration::from_millis(500);
    let setup = Setup {
        timeouts: Timeouts {
            client: idle,
            server: idle,
            ..LONG_TIMEOUTS
        },
        ..Setup::default()
    };
    let echo = Backend::echo();
    let mut service = setup.clone().start(&[(echo.address, 1)]);
    let mut client = service.connect();
    let began = Instant::now();
    exchange_byte(&mut client);
    client.set_read_timeout(Some(idle / 10)).unwrap();
    while matches!(client.read(&mut [0]), Err(error) if error.kind() == ErrorKind::WouldBlock) {
        assert!(began.elapsed() < LONG, "the connection stays open");
        service = upgrade(service, &setup, &pool_of(echo.address));
    }
    assert!(began.elapsed() >= idle);
}

#[test]
fn waiting_clients_keep_their_order_and_open_connections_their_places() {
    for limit in ["node", "service", "backend"] {
        let of = |kind| (limit == kind).then_some(1);
        let setup = |workers| Setup {
            workers,
            timeouts: PATIENT,
            settings: config::Proxy {
                max_connections: of("node"),
                ..settings()
            },
            service_max_connections: of("service"),
            ..Setup::default()
        };
        let (backend, connections) = Backend::manual();
        let mut pool = pool_of(backend.address);
        pool.targets[0].max_connections = of("backend");
        let mut service = setup(4).start(&[(backend.address, 1)]);
        service.set_pool(&pool);
        let mut clients = Vec::new();
        for workers in [3, 8, 2] {
            for _ in 0..8 {
                let mut client = service.connect();
                client.write_all(&[clients.len() as u8]).unwrap();
                // Each worker has noticed the client afterwards.
                service.set_pool(&pool);
                clients.push(client);
            }
            service = upgrade(service, &setup(workers), &pool);
        }
        for (expected, _client) in (0..).zip(clients) {
            let mut number = [0];
            let mut connection = connections.recv_timeout(LONG).unwrap();
            connection.read_exact(&mut number).unwrap();
            assert_eq!(number, [expected], "{limit}");
            assert!(connections.try_recv().is_err(), "{limit} is exceeded");
        }
        wait_until(|| service.proxy.count_places() == [0; 4]);
    }
}

#[test]
fn a_client_whose_backend_is_silent_or_refuses_is_served_later() {
    let mut silent = SilentBackend::new();
    let service = Service::start(&[(silent.address, 1)]);
    let mut client = service.connect();
    wait_until(|| !service.proxy.backend_loads().is_empty());
    let _service = upgrade(service, &Setup::default(), &pool_of(silent.address));
    silent.accept().write_all(b"late").unwrap();
    assert_eq!(read_to_end(&mut client), "late");

    let (address, socket) = refusing();
    let service = Service::start(&[(address, 1)]);
    let mut client = service.connect();
    wait_until(|| service.service_counters().waiting == 1);
    let service = upgrade(service, &Setup::default(), &pool_of(address));
    socket.listen(1).unwrap();
    socket.accept().unwrap().0.write_all(b"back").unwrap();
    assert_eq!(read_to_end(&mut client), "back");
    drop(client);
    service.wait_until_idle();
}

#[test]
fn a_proxy_header_may_be_incomplete_and_its_client_keeps_its_place_in_the_limit_per_source() {
    let setup = Setup {
        accept_proxy: vec!["127.0.0.0/8".parse().unwrap()],
        max_connections_per_source: Some(1),
        ..Setup::default()
    };
    let echo = Backend::echo();
    let service = setup.clone().start(&[(echo.address, 1)]);
    let mut client = service.connect();
    client.write_all(b"PROXY TCP4 10.0.").unwrap();
    wait_until(|| service.service_counters().active == 1);
    let service = upgrade(service, &setup, &pool_of(echo.address));
    client.write_all(b"0.1 10.0.0.9 3 4\r\n").unwrap();
    exchange_byte(&mut client);
    let service = upgrade(service, &setup, &pool_of(echo.address));
    let mut second = service.connect();
    second
        .write_all(b"PROXY TCP4 10.0.0.1 10.0.0.9 5 4\r\n")
        .unwrap();
    wait_until(|| service.service_counters().rejected[Rejection::SourceLimit as usize] == 1);
    exchange_byte(&mut client);
}

#[test]
fn a_connection_has_one_line_in_the_log_also_if_its_service_is_removed() {
    let logged = LoggedService {
        backends: [(BackendId(0), "web1".into())].into(),
        ..LoggedService::clone(&logged_service())
    };
    let setup = Setup {
        logged: Some(Arc::new(logged.clone())),
        ..Setup::default()
    };
    let echo = Backend::echo();
    let mut service = setup.clone().start(&[(echo.address, 1)]);
    let mut client = service.connect();
    exchange_byte(&mut client);
    let began = Instant::now();
    for pool in [Some(&pool_of(echo.address)), None, None] {
        service = upgrade_to(service, &setup, pool);
        exchange_byte(&mut client);
    }
    let (address, age) = (client.local_addr().ok(), began.elapsed());
    drop(client);
    let record = service.log.recv_timeout(LONG).unwrap();
    let bytes = Bytes {
        received: 4,
        sent: 4,
    };
    assert_eq!(
        (&*record.service, record.client, record.bytes, record.end),
        (&logged, address, bytes, CloseReason::Closed)
    );
    assert!(record.duration >= age && record.served.is_some());
}

#[test]
fn a_connection_to_a_removed_backend_ends_only_if_the_service_closes_such_connections() {
    let [removed, other] = [Backend::echo(), Backend::echo()];
    let service = Service::start(&[(removed.address, 1)]);
    let mut client = service.connect();
    exchange_byte(&mut client);
    let mut pool = pool_of(other.address);
    let service = upgrade(service, &Setup::default(), &pool);
    exchange_byte(&mut client);
    pool.closes_lost = true;
    let _service = upgrade(service, &Setup::default(), &pool);
    let error = client.read(&mut [0]).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionReset);
}

#[test]
fn a_removed_service_that_closes_connections_keeps_only_those_at_another_services_backend() {
    let echo = Backend::echo();
    let service = Service::start(&[(echo.address, 1)]);
    let mut pool = pool_of(echo.address);
    pool.closes_lost = true;
    service.set_pool(&pool);
    let mut client = service.connect();
    exchange_byte(&mut client);
    let service = upgrade_to(service, &Setup::default(), None);
    let renamed = Pools::from([(ServiceId(8), pool.into())]);
    service.apply(|proxy| proxy.set_pools(renamed.clone()));
    exchange_byte(&mut client);
    service.proxy.set_pools(Pools::new());
    let error = client.read(&mut [0]).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionReset);
}

#[test]
fn a_paused_proxy_admits_its_clients_only_when_it_resumes() {
    let echo = Backend::echo();
    let service = Service::start(&[(echo.address, 1)]);
    service.proxy.pause();
    let mut client = service.connect();
    service.apply(|proxy| drop(proxy.count_connections(&[])));
    assert_eq!(service.service_counters().connections, 0);
    service.proxy.resume();
    exchange_byte(&mut client);
}

#[test]
fn the_old_proxy_gives_up_no_further_connection_before_a_batch_is_confirmed() {
    let echo = Backend::echo();
    let service = Service::start(&[(echo.address, 1)]);
    let mut client = service.connect();
    exchange_byte(&mut client);
    let (sender, receiver) = UnixStream::pair().unwrap();
    // The new daemon accepts the first batch, but never confirms it.
    receiver.shutdown(Shutdown::Write).unwrap();
    let error = send_connections(&service.proxy, &sender).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::UnexpectedEof);
    exchange_byte(&mut service.connect());
}

#[test]
fn udp_sessions_keep_their_source_ports_and_lose_no_datagram() {
    let bind = || {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        socket.set_read_timeout(Some(LONG)).unwrap();
        socket
    };
    let setup = |workers| Setup {
        is_udp: true,
        workers,
        ..Setup::default()
    };
    let backend = bind();
    let pool = pool_of(backend.local_addr().unwrap());
    let mut service = setup(3).start(&[(pool.targets[0].address, 1)]);
    service.set_pool(&pool);
    let address = service.address;
    let query = |client: &UdpSocket| {
        client.send_to(b"?", address).unwrap();
        let (_, session) = backend.recv_from(&mut [0]).unwrap();
        backend.send_to(b"!", session).unwrap();
        assert_eq!(client.recv_from(&mut [0]).unwrap(), (1, address));
        session
    };
    let clients: Vec<_> = (0..300).map(|_| bind()).collect();
    let sessions: Vec<_> = clients.iter().map(query).collect();
    for workers in [1, 4, 2] {
        // Sessions that have been idle move while the old proxy still reads their datagrams.
        let idle_since = Instant::now();
        wait_until(|| idle_since.elapsed() > Duration::from_millis(150));
        service = thread::scope(|scope| {
            let upgrading = scope.spawn(|| upgrade(service, &setup(workers), &pool));
            let queries = clients.iter().zip(&sessions).cycle();
            for (client, session) in queries.take_while(|_| !upgrading.is_finished()) {
                assert_eq!(query(client), *session);
            }
            upgrading.join().unwrap()
        });
        assert_eq!(clients.iter().map(query).collect::<Vec<_>>(), sessions);
        assert_eq!(service.proxy.count_places(), [300, 300, 300, 0]);
    }
    let service = upgrade_to(service, &setup(1), None);
    assert_eq!(service.proxy.count_places(), [0; 4]);
}

#[test]
fn the_idle_time_of_a_moved_udp_session_counts_from_its_last_datagram() {
    let [client, backend] = [(); 2].map(|()| UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap());
    backend.set_read_timeout(Some(LONG)).unwrap();
    let setup = Setup {
        is_udp: true,
        ..Setup::default()
    };
    let pool = pool_of(backend.local_addr().unwrap());
    let old = setup.clone().start(&[(pool.targets[0].address, 1)]);
    let address = old.address;
    let send = || {
        client.send_to(b"?", address).unwrap();
        backend.recv(&mut [0]).unwrap();
    };
    let session = |service: &Service| service.proxy.list_connections().recv().ok();
    let pause = Duration::from_millis(100);
    send();
    wait_until(|| session(&old).is_some_and(|session| session.idle >= pause));
    send();

    let new = upgrade(old, &setup, &pool);
    wait_until(|| session(&new).is_some());
    let moved = session(&new).unwrap();
    assert!(moved.age >= moved.idle + pause, "{moved:?}");
}

#[test]
fn sockets_for_which_no_descriptor_is_free_arrive_later() {
    let this = "tests::handover::sockets_for_which_no_descriptor_is_free_arrive_later";
    in_own_process(this, || {
        let (sender, receiver) = UnixStream::pair().unwrap();
        let (kept, sockets): (Vec<_>, Vec<_>) = (0..8).map(|_| UnixStream::pair().unwrap()).unzip();
        let attachments = Outgoing {
            sockets: sockets.into_iter().map(OwnedFd::from).collect(),
            bytes: b"unsent".to_vec(),
        };
        stream::write(&sender, b"text", attachments).unwrap();
        let limit = Rlimit {
            current: Some(64),
            maximum: Some(64),
        };
        setrlimit(Resource::Nofile, limit).unwrap();
        let mut files: Vec<_> = std::iter::from_fn(|| File::open("/dev/null").ok()).collect();
        let reader = thread::spawn(move || stream::read(&receiver).unwrap().unwrap());
        while !reader.is_finished() {
            files.pop();
            thread::park_timeout(stream::SHORTAGE_PAUSE);
        }
        let (text, attachments) = reader.join().unwrap();
        assert_eq!([&text[..], &attachments.bytes], [&b"text"[..], b"unsent"]);
        for (position, mut peer) in kept.iter().enumerate() {
            let mut socket: UnixStream = attachments.take_socket(position).unwrap();
            socket.write_all(b"!").unwrap();
            peer.read_exact(&mut [0]).unwrap();
        }
    });
}

#[test]
fn a_batch_of_the_first_format_can_be_read() {
    let batch: Batch = serde_json::from_str(include_str!("handover-1.json")).unwrap();
    assert_eq!(batch.entries.len(), 8);
}

#[test]
fn a_moved_connection_counts_for_a_backend_that_the_new_file_has_renamed() {
    let echo = Backend::echo();
    let old = Service::start(&[(echo.address, 1)]);
    let mut open = old.connect();
    exchange_byte(&mut open);
    let mut pool = pool_of(echo.address);
    pool.targets[0].backend = BackendId(5);
    pool.endpoints = [(pool.targets[0].endpoint(), EndpointState::Alive)].into();
    let new = upgrade(old, &Setup::default(), &pool);
    assert_eq!(new.backend_counters(5).active, 1);
    drop(open);
    new.wait_until_idle();
}
