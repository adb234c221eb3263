//! New plans while connections are open and new ones arrive.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::harness::{
    Backend, LONG_TIMEOUTS, SERVICE, Service, Setup, connect, exchange_byte, read_to_end,
    wait_until,
};
use crate::{
    Forwarded, Listeners, Plan, Pool, PoolTarget, Pools, ServicePlan, SourceLimits, Traffic, listen,
};
use chinthe_config::Timeouts;
use chinthe_model::{BackendId, EndpointState, ServiceId};

/// A plan with one service, whose backends have these ids and addresses.
fn plan(
    id: ServiceId,
    backends: &[(u64, SocketAddr)],
    timeouts: Timeouts,
    max_connections: Option<usize>,
) -> (Plan, Pools) {
    let target = |(id, address): &(u64, SocketAddr)| PoolTarget::new(BackendId(*id), *address, 1);
    let targets: Vec<PoolTarget> = backends.iter().map(target).collect();
    let backends = targets.iter().map(|target| target.backend).collect();
    let service = ServicePlan {
        id,
        max_connections,
        source_limits: SourceLimits::default(),
        allow: [].into(),
        deny: [].into(),
        accept_proxy: [].into(),
        keep_port: false,
        replies: true,
        keepalive: None,
        logged: None,
        timeouts,
        backends,
    };
    let alive = |target: &PoolTarget| (target.endpoint(), EndpointState::Alive);
    let pool = Pool {
        endpoints: targets.iter().map(alive).collect(),
        targets,
        ..Pool::default()
    };
    (
        Plan {
            services: vec![service],
            routes: Vec::new(),
        },
        Pools::from([(id, pool.into())]),
    )
}

impl Service {
    /// Returns after every worker uses the new plan.
    fn replan(
        &self,
        backends: &[(u64, SocketAddr)],
        timeouts: Timeouts,
        max_connections: Option<usize>,
    ) {
        self.apply(|proxy| {
            let (plan, pools) = plan(SERVICE, backends, timeouts, max_connections);
            proxy.replan(plan, pools, Listeners::default());
        });
    }

    /// Returns after every worker uses this `max_connections_per_source`.
    pub(super) fn limit_sources(&self, backend: SocketAddr, limit: usize) {
        self.apply(|proxy| {
            let (mut plan, pools) = plan(SERVICE, &[(0, backend)], LONG_TIMEOUTS, None);
            plan.services[0].source_limits.open = Some(limit);
            proxy.replan(plan, pools, Listeners::default());
        });
    }

    /// Each backend's id, connections and open connections.
    fn backends(&self) -> Vec<(u64, u64, u64)> {
        let counters = self.counters();
        counters
            .backends
            .iter()
            .map(|(id, counters)| (id.0, counters.connections, counters.active))
            .collect()
    }
}

#[test]
fn a_backend_that_stays_keeps_its_counters_and_a_removed_one_loses_them() {
    let one = Backend::greeting("one");
    let two = Backend::greeting("two");
    let three = Backend::greeting("three");
    let service = Setup {
        workers: 2,
        ..Setup::default()
    }
    .start(&[(one.address, 1), (two.address, 1)]);
    (0..10).for_each(|_| drop(service.greeting()));
    service.wait_until_idle();
    assert_eq!(service.backends(), [(0, 5, 0), (1, 5, 0)]);
    service.replan(&[(7, three.address), (1, two.address)], LONG_TIMEOUTS, None);
    assert_eq!(service.backends(), [(1, 5, 0), (7, 0, 0)]);
    let greetings: Vec<String> = (0..10).map(|_| service.greeting()).collect();
    assert!(
        !greetings.iter().any(|greeting| greeting == "one"),
        "{greetings:?}"
    );
    service.wait_until_idle();
    assert_eq!(service.backends(), [(1, 10, 0), (7, 5, 0)]);
    assert_eq!(
        service.service_counters().connections,
        20,
        "the service keeps its counters"
    );
}

#[test]
fn an_open_connection_stays_at_its_removed_backend() {
    let echo = Backend::echo();
    let named = Backend::greeting("named");
    let service = Service::start(&[(echo.address, 1)]);
    let mut open = service.connect();
    exchange_byte(&mut open);
    service.replan(&[(1, named.address)], LONG_TIMEOUTS, None);
    assert_eq!(service.greeting(), "named");
    exchange_byte(&mut open);
    drop(open);
    service.wait_until_idle();
    assert_eq!(service.service_counters().bytes.received, 2);
}

#[test]
fn new_timeouts_apply_to_open_connections() {
    let (quiet, _connections) = Backend::manual();
    let service = Service::start(&[(quiet.address, 1)]);
    let mut open = service.connect();
    wait_until(|| service.backend_counters(0).active == 1);
    let short = Duration::from_millis(20);
    service.replan(
        &[(0, quiet.address)],
        Timeouts {
            client: short,
            server: short,
            ..LONG_TIMEOUTS
        },
        None,
    );
    assert_eq!(read_to_end(&mut open), "");
}

#[test]
fn a_higher_limit_admits_the_client_that_waits() {
    let echo = Backend::echo();
    let service = Setup {
        service_max_connections: Some(1),
        ..Setup::default()
    }
    .start(&[(echo.address, 1)]);
    let _first = service.connect();
    wait_until(|| service.service_counters().active == 1);
    let mut second = service.connect();
    second.write_all(b"b").unwrap();
    wait_until(|| service.counters().accept_pauses > 0);
    assert_eq!(
        service.service_counters().active,
        1,
        "the second client waits"
    );
    service.replan(&[(0, echo.address)], LONG_TIMEOUTS, Some(2));
    second.read_exact(&mut [0]).unwrap();
}

#[test]
fn a_hundred_plans_lose_no_client() {
    let one = Backend::greeting("one");
    let two = Backend::greeting("two");
    let service = Setup {
        workers: 2,
        ..Setup::default()
    }
    .start(&[(one.address, 1), (two.address, 1)]);
    let address = service.address;
    let done = Arc::new(AtomicBool::new(false));
    let clients: Vec<_> = (0..4)
        .map(|_| {
            let done = Arc::clone(&done);
            std::thread::spawn(move || {
                let mut served = 0;
                while !done.load(Ordering::Relaxed) || served < 10 {
                    let greeting = read_to_end(&mut connect(address));
                    assert!(["one", "two"].contains(&greeting.as_str()), "{greeting:?}");
                    served += 1;
                }
                served
            })
        })
        .collect();
    for id in 2..102 {
        service.replan(&[(id, one.address), (1, two.address)], LONG_TIMEOUTS, None);
    }
    done.store(true, Ordering::Relaxed);
    let served: u64 = clients
        .into_iter()
        .map(|client| client.join().unwrap())
        .sum();
    service.wait_until_idle();
    assert_eq!(service.service_counters().connections, served);
    assert_eq!(
        service.service_counters().rejected,
        crate::Counts::default()
    );
    assert_eq!(service.counters().backends.len(), 2);
}

#[test]
fn a_new_service_is_served_and_open_connections_of_a_removed_service_continue() {
    const NEW: ServiceId = ServiceId(1);
    let echo = Backend::echo();
    let named = Backend::greeting("named");
    let service = Service::start(&[(echo.address, 1)]);
    let mut open = service.connect();
    exchange_byte(&mut open);

    let bind = |socket: &socket2::Socket, address: SocketAddr| socket.bind(&address.into());
    let listener = listen((Ipv4Addr::LOCALHOST, 0).into(), 16, None, bind).unwrap();
    let address = listener.local_addr().unwrap().as_socket().unwrap();
    let (plan, pools) = plan(NEW, &[(5, named.address)], LONG_TIMEOUTS, None);
    let listeners = Listeners {
        opened: vec![vec![(NEW, listener)]],
        closed: vec![(SERVICE, service.address)],
    };
    service.proxy.replan(plan, pools, listeners);
    assert_eq!(read_to_end(&mut connect(address)), "named");
    wait_until(|| TcpStream::connect(service.address).is_err());
    exchange_byte(&mut open);
    drop(open);
    service.wait_until_idle();
    assert_eq!(service.counters().services[&NEW].connections, 1);
    assert_eq!(
        service.service_counters().bytes.received,
        2,
        "the removed service still counts"
    );
}

#[test]
fn new_services_replace_the_removed_ones_that_have_no_connections() {
    let echo = Backend::echo();
    let named = Backend::greeting("named");
    let service = Service::start(&[(echo.address, 1)]);
    let mut open = service.connect();
    exchange_byte(&mut open);
    let mut previous = (SERVICE, service.address);
    for id in (100..120).map(ServiceId) {
        let bind = |socket: &socket2::Socket, address: SocketAddr| socket.bind(&address.into());
        let listener = listen((Ipv4Addr::LOCALHOST, 0).into(), 16, None, bind).unwrap();
        let address = listener.local_addr().unwrap().as_socket().unwrap();
        let (plan, pools) = plan(id, &[(id.0, named.address)], LONG_TIMEOUTS, None);
        let listeners = Listeners {
            opened: vec![vec![(id, listener)]],
            closed: vec![std::mem::replace(&mut previous, (id, address))],
        };
        service.proxy.replan(plan, pools, listeners);
        assert_eq!(read_to_end(&mut connect(address)), "named");
        wait_until(|| service.counters().services[&id].active == 0);
        assert_eq!(service.counters().services[&id].connections, 1);
    }
    // The service with the open connection, the present one, and the one before it.
    assert_eq!(service.counters().services.len(), 3);
    exchange_byte(&mut open);
    wait_until(|| service.service_counters().bytes.received == 2);
}

#[test]
fn the_forwarded_connections_of_removed_backends_stay_only_in_the_total_of_their_service() {
    let one = Traffic {
        begun: 1,
        ..Traffic::default()
    };
    let owners = [(SERVICE, 1), (SERVICE, 2), (SERVICE, 3), (ServiceId(1), 4)];
    let mut forwarded = Forwarded {
        backends: owners
            .map(|(service, id)| ((service, BackendId(id)), one))
            .into(),
        ..Forwarded::default()
    };
    let (plan, _) = plan(
        SERVICE,
        &[(3, (Ipv4Addr::LOCALHOST, 80).into())],
        LONG_TIMEOUTS,
        None,
    );
    forwarded.forget_removed(&plan);
    let begun: Vec<u64> = forwarded
        .backends
        .values()
        .map(|traffic| traffic.begun)
        .collect();
    assert_eq!(begun, [2, 1]);
}

#[test]
fn a_connection_counts_for_the_backend_at_its_address_after_a_removal_and_a_renaming() {
    let [echo, other] = [(); 2].map(|()| Backend::echo());
    let service = Service::start(&[(echo.address, 1)]);
    let mut open = service.connect();
    exchange_byte(&mut open);
    service.replan(&[(1, other.address)], LONG_TIMEOUTS, None);
    assert_eq!(service.backend_counters(1).active, 0);
    for id in [0, 2] {
        service.replan(
            &[(id, echo.address), (3, echo.address)],
            LONG_TIMEOUTS,
            None,
        );
        let counts = [id, 3].map(|id| service.backend_counters(id).active);
        assert_eq!(counts, [1, 0], "backend {id}");
        let listed = service.proxy.list_connections().recv().unwrap();
        assert_eq!(listed.backend, Some((BackendId(id), echo.address)));
    }
    drop(open);
    service.wait_until_idle();
}
