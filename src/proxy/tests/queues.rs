//! Limits and their queues with many workers.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream, UdpSocket};
use std::time::{Duration, Instant};

use super::harness::{
    Backend, LONG, LONG_TIMEOUTS, SERVICE, Service, Setup, configured_service, connect,
    exchange_byte, logged_service, read_to_end, refusing, reset, settings, targets, wait_until,
};
use crate::{ConnectionLimit, Pool, PoolTarget, ProxyReport, Rejection};
use chinthe_config::{self as config, Timeouts};
use chinthe_model::{BackendLoad, BackendShare};

#[derive(Debug, Clone, Copy, PartialEq)]
enum Limit {
    Node,
    Service,
    Backend,
}

const LIMITS: [Limit; 3] = [Limit::Node, Limit::Service, Limit::Backend];

/// Starts eight workers. `limit` allows so many connections to `backend`.
fn start(limit: Limit, places: usize, backend: &Backend) -> Service {
    let of = |kind| (limit == kind).then_some(places);
    let setup = Setup {
        workers: 8,
        timeouts: Timeouts {
            queue: LONG,
            ..LONG_TIMEOUTS
        },
        settings: config::Proxy {
            max_connections: of(Limit::Node),
            ..settings()
        },
        service_max_connections: of(Limit::Service),
        ..Setup::default()
    };
    let service = setup.start(&[(backend.address, 1)]);
    service.set_pool(&pool(backend, of(Limit::Backend)));
    service
}

fn pool(backend: &Backend, max_connections: Option<usize>) -> Pool {
    let mut targets = targets(&[(backend.address, 1)]);
    targets[0].max_connections = max_connections;
    Pool {
        targets,
        ..Pool::default()
    }
}

#[test]
fn a_limit_is_reached_before_a_client_waits_at_it() {
    for (limit, expected) in [
        (Limit::Node, ConnectionLimit::Node),
        (Limit::Service, ConnectionLimit::Service),
    ] {
        let echo = Backend::echo();
        let service = start(limit, 3, &echo);
        let mut configured = configured_service();
        configured.max_connections = (limit == Limit::Service).then_some(3);
        let reached = || service.counters().loads[&SERVICE].reached_limit(&configured);
        let mut clients = Vec::new();
        for _ in 0..3 {
            assert_eq!(reached(), None);
            let mut client = service.connect();
            exchange_byte(&mut client);
            clients.push(client);
        }
        assert_eq!(reached(), Some(expected));
        clients.pop();
        wait_until(|| reached().is_none());
    }
}

#[test]
fn an_address_is_full_when_it_has_reached_the_limit_of_the_latest_pool() {
    let backends = [Backend::echo(), Backend::echo()];
    let addresses = [0, 1].map(|index| (backends[index].address, 1));
    let service = Setup::default().start(&addresses);
    let set_limit = |limit| {
        let mut targets = targets(&addresses);
        for target in &mut targets {
            target.max_connections = Some(limit);
        }
        service.set_pool(&Pool {
            targets,
            ..Pool::default()
        });
    };
    let full = || service.counters().full_endpoints.len();
    set_limit(1);
    let mut clients = Vec::new();
    for expected in [1, 2] {
        let mut client = service.connect();
        exchange_byte(&mut client);
        clients.push(client);
        assert_eq!(full(), expected);
    }
    set_limit(2);
    assert_eq!(full(), 0);
}

#[test]
fn no_client_waits_below_a_limit() {
    for limit in LIMITS {
        let echo = Backend::echo();
        let service = start(limit, 40, &echo);
        let mut clients: Vec<_> = (0..40).map(|_| service.connect()).collect();
        clients.iter_mut().for_each(exchange_byte);
    }
}

#[test]
fn clients_that_wait_at_a_limit_are_served_in_the_order_of_their_arrival() {
    for limit in LIMITS {
        let (backend, connections) = Backend::manual();
        let service = start(limit, 1, &backend);
        let pool = pool(&backend, (limit == Limit::Backend).then_some(1));
        let arrive = |number| {
            let mut client = service.connect();
            client.write_all(&[number]).unwrap();
            // Each worker has noticed the client afterwards. New pools must not change the order.
            service.set_pool(&pool);
            client
        };
        let clients: Vec<TcpStream> = (0..20).map(arrive).collect();
        for (expected, _client) in (0..).zip(clients) {
            let mut number = [0];
            let mut connection = connections.recv_timeout(LONG).unwrap();
            connection.read_exact(&mut number).unwrap();
            assert_eq!(number, [expected], "{limit:?}");
            assert!(connections.try_recv().is_err(), "{limit:?} is exceeded");
        }
    }
}

#[test]
fn a_queue_keeps_its_order_while_new_clients_keep_arriving() {
    for limit in LIMITS {
        let (backend, connections) = Backend::manual();
        let service = start(limit, 1, &backend);
        let arrive = |number| {
            let mut client = service.connect();
            client.write_all(&[number]).unwrap();
            client
        };
        // Unlike new pools, this wakes the workers without making them serve their queues.
        let await_workers = || service.apply(|proxy| drop(proxy.count_connections(&[])));
        let mut clients = std::collections::VecDeque::new();
        for number in 0..3 {
            clients.push_back(arrive(number));
            await_workers();
        }
        for expected in 0..200 {
            let mut number = [0];
            let mut connection = connections.recv_timeout(LONG).unwrap();
            connection.read_exact(&mut number).unwrap();
            assert_eq!(number, [expected], "{limit:?}");
            // The next client arrives while the place becomes free.
            reset(connection);
            clients.push_back(arrive(expected + 3));
            clients.pop_front();
            await_workers();
        }
    }
}

/// Sets the share of the first backend.
fn set_places(service: &Service, pool: &Pool, places: u32) {
    let share = BackendShare {
        places,
        ..BackendShare::default()
    };
    let shares = [(pool.targets[0].endpoint(), share)];
    service.proxy.set_shares(shares.into());
}

/// The open and the waiting clients of all backends.
fn clients(service: &Service) -> (u32, u32) {
    let add = |sum: (u32, u32), load: BackendLoad| (sum.0 + load.open, sum.1 + load.waiting);
    service
        .proxy
        .backend_loads()
        .into_values()
        .fold((0, 0), add)
}

#[test]
fn a_share_admits_its_number_of_clients_and_a_larger_one_admits_those_that_wait() {
    let echo = Backend::echo();
    let service = start(Limit::Backend, 3, &echo);
    let pool = pool(&echo, Some(3));
    set_places(&service, &pool, 0);
    let _clients = [(); 5].map(|()| service.connect());
    wait_until(|| clients(&service) == (0, 5));
    for (places, expected) in [(2, (2, 3)), (1, (2, 3)), (9, (3, 2))] {
        set_places(&service, &pool, places);
        wait_until(|| clients(&service) == expected);
    }
}

#[test]
fn a_new_client_takes_no_free_place_from_the_queue() {
    let (backend, connections) = Backend::manual();
    let service = start(Limit::Backend, 9, &backend);
    let pool = pool(&backend, Some(9));
    set_places(&service, &pool, 0);
    let mut first = service.connect();
    first.write_all(&[1]).unwrap();
    wait_until(|| clients(&service) == (0, 1));
    // The moment between a place becoming free and its worker serving the queue.
    let share = BackendShare {
        places: 1,
        ..BackendShare::default()
    };
    let shares = [(pool.targets[0].endpoint(), share)];
    service.proxy.service_table().set_shares(shares.into());
    let mut second = service.connect();
    second.write_all(&[2]).unwrap();
    let mut number = [0];
    let mut connection = connections.recv_timeout(LONG).unwrap();
    connection.read_exact(&mut number).unwrap();
    assert_eq!(number, [1]);
}

#[test]
fn the_counter_of_each_limit_returns_to_zero_however_tcp_clients_end() {
    for limit in LIMITS {
        let echo = Backend::echo();
        let (refusing, _socket) = refusing();
        let service = start(limit, 2, &echo);
        let mut pool = pool(&echo, (limit == Limit::Backend).then_some(2));
        pool.targets.push(PoolTarget {
            address: refusing,
            ..pool.targets[0]
        });
        service.set_pool(&pool);
        let ends: [&dyn Fn(TcpStream); 3] = [&drop, &reset, &|mut client| {
            service
                .proxy
                .abandon_connections(None, &[service.address.ip()]);
            let _ = client.read(&mut [0]);
        }];
        for end in ends {
            let mut served = [(); 2].map(|()| service.connect());
            served.iter_mut().for_each(exchange_byte);
            reset(service.connect());
            served.into_iter().for_each(end);
            wait_until(|| service.proxy.count_places() == [0; 4] && clients(&service) == (0, 0));
        }
    }
}

/// A UDP service with a limit of three sessions, and the socket of its backend.
fn start_udp(limit: Limit) -> (Service, Pool, UdpSocket) {
    let backend = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    backend.set_read_timeout(Some(LONG)).unwrap();
    let addresses = [(backend.local_addr().unwrap(), 1)];
    let setup = Setup {
        is_udp: true,
        settings: config::Proxy {
            // Sessions may use half of it.
            max_connections: (limit == Limit::Node).then_some(6),
            ..settings()
        },
        service_max_connections: (limit == Limit::Service).then_some(3),
        ..Setup::default()
    };
    let service = setup.start(&addresses);
    let mut pool = Pool {
        targets: targets(&addresses),
        ..Pool::default()
    };
    pool.targets[0].max_connections = (limit == Limit::Backend).then_some(3);
    service.set_pool(&pool);
    (service, pool, backend)
}

/// A new client that has got an answer.
fn query(service: &Service, backend: &UdpSocket) -> UdpSocket {
    let client = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    client.set_read_timeout(Some(LONG)).unwrap();
    client.send_to(b"?", service.address).unwrap();
    let (_, proxy) = backend.recv_from(&mut [0]).unwrap();
    backend.send_to(b"!", proxy).unwrap();
    client.recv(&mut [0]).unwrap();
    client
}

#[test]
fn the_counter_of_each_limit_returns_to_zero_after_udp_sessions_are_evicted_and_cut() {
    for limit in LIMITS {
        let (service, _, backend) = start_udp(limit);
        let _clients = [(); 8].map(|()| query(&service, &backend));
        assert_eq!(service.proxy.count_places(), [3, 3, 3, 0], "{limit:?}");
        assert_eq!(clients(&service).0, 3);
        service
            .proxy
            .abandon_connections(None, &[service.address.ip()]);
        wait_until(|| service.proxy.count_places() == [0; 4] && clients(&service) == (0, 0));
    }
}

#[test]
fn idle_udp_sessions_leave_a_smaller_share_and_a_dropped_client_counts_as_waiting() {
    let (service, pool, backend) = start_udp(Limit::Backend);
    let idle = [(); 3].map(|()| query(&service, &backend));
    for places in [1, 0] {
        set_places(&service, &pool, places);
        wait_until(|| clients(&service) == (places, 0));
    }
    idle[0].send_to(b"?", service.address).unwrap();
    wait_until(|| clients(&service) == (0, 1));
    assert_eq!(
        service.report(),
        ProxyReport::BackendsFull { service: SERVICE }
    );
}

#[test]
fn clients_that_give_up_in_a_queue_take_no_place_with_them() {
    for limit in LIMITS {
        let echo = Backend::echo();
        let service = start(limit, 3, &echo);
        let address = service.address;
        let visit = || {
            for _ in 0..40 {
                let impatient = connect(address);
                let mut patient = connect(address);
                reset(impatient);
                exchange_byte(&mut patient);
            }
        };
        std::thread::scope(|scope| (0..8).for_each(|_| drop(scope.spawn(visit))));
        let mut clients = [(); 3].map(|()| service.connect());
        clients.iter_mut().for_each(exchange_byte);
        wait_until(|| {
            let counters = service.service_counters();
            (counters.waiting, counters.full_workers) == (0, 0)
        });
    }
}

#[test]
fn a_limit_that_is_not_reached_does_not_shorten_the_wait_for_a_verdict() {
    let (primary, _socket) = refusing();
    let backup = Backend::greeting("backup");
    let backends = [(primary, 1), (backup.address, 1)];
    let service = Service::start(&backends);
    let limited = |index: usize| PoolTarget {
        max_connections: Some(1000),
        ..targets(&backends)[index]
    };
    service.set_pool(&Pool {
        fallback: vec![limited(0)],
        verdict_time: Duration::from_secs(60),
        ..Pool::default()
    });
    let clients = [1, 2, 3].map(|count| {
        let client = service.connect();
        wait_until(|| {
            let counters = service.service_counters();
            counters.waiting + counters.turned_away() == count
        });
        client
    });
    service.set_pool(&Pool {
        targets: vec![limited(1)],
        ..Pool::default()
    });
    assert_eq!(
        clients.map(|mut client| read_to_end(&mut client)),
        ["backup"; 3]
    );
}

#[test]
fn a_wait_at_one_limit_takes_no_place_of_the_other_limits() {
    for lowest in LIMITS {
        let places = |limit| if limit == lowest { 2 } else { 3 };
        let echo = Backend::echo();
        let setup = Setup {
            timeouts: Timeouts {
                queue: LONG,
                ..LONG_TIMEOUTS
            },
            settings: config::Proxy {
                max_connections: Some(places(Limit::Node)),
                ..settings()
            },
            service_max_connections: Some(places(Limit::Service)),
            logged: Some(logged_service()),
            ..Setup::default()
        };
        let service = setup.start(&[(echo.address, 1)]);
        let pool = pool(&echo, Some(places(Limit::Backend)));
        service.set_pool(&pool);
        for _ in 0..4 {
            let mut served = [(); 2].map(|()| service.connect());
            served.iter_mut().for_each(exchange_byte);
            let mut waiting = service.connect();
            // The worker has noticed the client afterwards.
            service.set_pool(&pool);
            drop(served);
            exchange_byte(&mut waiting);
        }
        service.wait_until_idle();
        for _ in 0..4 * 3 {
            let record = service.log.recv_timeout(LONG).unwrap();
            assert_eq!(
                record.service_connections, record.node_connections,
                "{lowest:?}"
            );
        }
    }
}

#[test]
fn a_sticky_client_counts_as_waiting_only_at_its_own_backend() {
    let backends = [Backend::echo(), Backend::echo()];
    let service = start(Limit::Backend, 1, &backends[0]);
    let mut targets = targets(&backends.each_ref().map(|backend| (backend.address, 1)));
    for target in &mut targets {
        target.max_connections = Some(1);
    }
    let pool = Pool {
        targets,
        balance: config::Balance::Source,
        ..Pool::default()
    };
    service.set_pool(&pool);
    set_places(&service, &pool, 0);
    let _client = service.connect();
    wait_until(|| clients(&service) != (0, 0));
    assert_eq!(clients(&service), (0, 1));
}

fn longest_wait(service: &Service) -> Duration {
    let loads = service.proxy.backend_loads().into_values();
    loads
        .map(|load| load.longest_wait)
        .max()
        .unwrap_or_default()
}

#[test]
fn the_wait_of_a_client_that_has_left_counts_until_another_one_gets_a_place() {
    let echo = Backend::echo();
    let service = start(Limit::Backend, 3, &echo);
    let pool = pool(&echo, Some(3));
    set_places(&service, &pool, 0);
    let first = service.connect();
    let waited = Duration::from_millis(100);
    wait_until(|| longest_wait(&service) >= waited);
    let others_arrive_at = Instant::now();
    let _others = [(); 2].map(|()| service.connect());
    wait_until(|| clients(&service) == (0, 3));
    reset(first);
    wait_until(|| clients(&service) == (0, 2));
    assert!(others_arrive_at.elapsed() + waited <= longest_wait(&service));

    set_places(&service, &pool, 1);
    wait_until(|| service.backend_counters(0).connections == 1);
    let of_last = longest_wait(&service);
    assert!(!of_last.is_zero() && of_last <= others_arrive_at.elapsed());
}

#[test]
fn dropped_udp_clients_count_as_waiting_since_the_first_one_until_a_session_begins() {
    let (service, pool, backend) = start_udp(Limit::Backend);
    set_places(&service, &pool, 0);
    let client = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    for waited in [100, 200].map(Duration::from_millis) {
        client.send_to(b"?", service.address).unwrap();
        wait_until(|| longest_wait(&service) >= waited);
    }
    set_places(&service, &pool, 1);
    query(&service, &backend);
    assert_eq!(longest_wait(&service), Duration::ZERO);
}

#[test]
fn a_client_that_waits_in_vain_for_a_place_is_counted_apart_from_one_without_a_backend() {
    let queue = Duration::from_millis(50);
    let echo = Backend::echo();
    let setup = Setup {
        timeouts: Timeouts {
            queue,
            ..LONG_TIMEOUTS
        },
        ..Setup::default()
    };
    let service = setup.start(&[(echo.address, 1)]);
    service.set_pool(&pool(&echo, Some(1)));
    let mut served = service.connect();
    exchange_byte(&mut served);
    assert_eq!(service.greeting(), "");
    assert_eq!(
        service.report(),
        ProxyReport::BackendsFull { service: SERVICE }
    );
    let waits = service.service_counters().queue_duration;
    assert!(waits.count() == 1 && waits.sum >= queue, "{waits:?}");

    // The connections of an unreachable backend keep their places, too.
    let mut unreachable = pool(&echo, Some(1));
    unreachable
        .avoided
        .insert(unreachable.targets[0].endpoint());
    for pool in [unreachable, Pool::default()] {
        service.set_pool(&pool);
        assert_eq!(service.greeting(), "");
        assert_eq!(
            service.report(),
            ProxyReport::NoBackend { service: SERVICE }
        );
    }
    let rejected = service.service_counters().rejected;
    let reasons = [Rejection::BackendFull, Rejection::NoBackend];
    assert_eq!(reasons.map(|reason| rejected[reason as usize]), [1, 2]);
}
