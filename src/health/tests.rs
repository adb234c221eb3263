//! Health checks of listeners on the loopback interface.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::time::{Duration, Instant};

use socket2::{Domain, Socket, Type};
use tokio::sync::mpsc::{self, Receiver};
use tokio::time::timeout;

use super::*;
use crate::tasks::schedule::MIN_INTERVAL;
use chinthe_config::{Endpoint, HealthCheck, HealthCheckKind, Protocol};

use chinthe_model::CheckFailure;

const HOUR: Duration = Duration::from_secs(3600);
const MILLISECOND: Duration = Duration::from_millis(1);
const ONE: BackendId = BackendId(1);
const TWO: BackendId = BackendId(2);

fn target(id: BackendId, endpoint: &Endpoint, interval: Duration) -> CheckedBackend {
    let timeout = Duration::from_secs(10);
    let interval_down = interval;
    let interval_fast = interval;
    let check = HealthCheck {
        interval,
        interval_down,
        interval_fast,
        timeout,
        rise: 2,
        fall: 3,
        ..HealthCheck::default()
    };
    CheckedBackend {
        id,
        name: ["web".into(), id.0.to_string()],
        service: chinthe_model::ServiceId(1),
        source: endpoint.clone().into(),
        family: chinthe_config::Family::Any,
        check: Arc::new(check),
        strict_weight: None,
    }
}

fn listener() -> (TcpListener, Endpoint) {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let address = listener.local_addr().unwrap();
    (listener, Endpoint::Address(address))
}

/// A port that no other program can use, without a listener.
fn closed_port() -> (Socket, SocketAddr) {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    socket
        .bind(&SocketAddr::from((Ipv4Addr::LOCALHOST, 0)).into())
        .unwrap();
    let address = socket.local_addr().unwrap().as_socket().unwrap();
    (socket, address)
}

impl HealthChecks {
    fn replace_targets(&self, backends: Vec<CheckedBackend>) {
        self.order(Order::Replace {
            backends,
            commands: Vec::new(),
        });
    }
}

fn start(targets: Vec<CheckedBackend>) -> (HealthChecks, Receiver<HealthReport>) {
    let (sender, reports) = mpsc::channel(1000);
    let health =
        HealthChecks::start(Arc::new(move |report| drop(sender.try_send(report)))).unwrap();
    health.replace_targets(targets);
    (health, reports)
}

async fn next(reports: &mut Receiver<HealthReport>) -> HealthCheckResult {
    match timeout(Duration::from_secs(20), reports.recv())
        .await
        .unwrap()
        .unwrap()
    {
        HealthReport::Backend(result) => result,
        HealthReport::Lookup(_) => Box::pin(next(reports)).await,
        other @ (HealthReport::Agent(_)
        | HealthReport::Command { .. }
        | HealthReport::NoNumber { .. }
        | HealthReport::Notified { .. }
        | HealthReport::Path { .. }) => {
            panic!("{other:?}")
        }
    }
}

async fn next_regular(reports: &mut Receiver<HealthReport>) -> HealthCheckResult {
    loop {
        let result = next(reports).await;
        if !result.is_extra {
            return result;
        }
    }
}

#[tokio::test]
async fn all_backends_are_checked_after_the_start() {
    let (listener, open) = listener();
    let (_socket, closed) = closed_port();
    let (_health, mut reports) = start(vec![
        target(ONE, &open, HOUR),
        target(TWO, &Endpoint::Address(closed), HOUR),
    ]);
    let mut results = [next(&mut reports).await, next(&mut reports).await];
    results.sort_by_key(|result| result.backend);
    assert!(results[0].outcome.is_ok());
    assert_eq!(results[0].address, Some(listener.local_addr().unwrap()));
    assert_eq!(results[1].outcome, Err(CheckFailure::Refused));
}

#[test]
fn a_path_check_does_not_wait_behind_the_checks_of_backends() {
    let (listener, endpoint) = listener();
    let (sender, reports) = std::sync::mpsc::channel();
    let busy = Arc::new(std::sync::Mutex::new(()));
    let gate = Arc::clone(&busy);
    let health = HealthChecks::start(Arc::new(move |report| {
        let is_path = matches!(report, HealthReport::Path { .. });
        sender.send(is_path).unwrap();
        drop((!is_path).then(|| gate.lock()));
    }));
    let (health, _busy) = (health.unwrap(), busy.lock());
    health.replace_targets(vec![target(ONE, &endpoint, HOUR)]);
    assert_eq!(reports.recv(), Ok(false));
    let check = PathCheck {
        address: listener.local_addr().unwrap(),
        transport: chinthe_config::Transport::Tcp,
        source: PathSource::Any,
        backends: Vec::new(),
        accepts_refusal: false,
        delay: Duration::ZERO,
        interval: HOUR,
    };
    health.check_paths([(1, check)].into());
    assert_eq!(reports.recv_timeout(Duration::from_secs(20)), Ok(true));
}

#[tokio::test]
async fn a_backend_is_checked_again_after_the_interval() {
    let (_listener, endpoint) = listener();
    let begun_at = Instant::now();
    let (_health, mut reports) = start(vec![target(ONE, &endpoint, 5 * MILLISECOND)]);
    for _ in 0..5 {
        assert!(next(&mut reports).await.outcome.is_ok());
    }
    assert!(begun_at.elapsed() >= 4 * 5 * MILLISECOND);
}

#[tokio::test]
async fn a_requested_check_does_not_wait_for_the_interval() {
    let (_listener, endpoint) = listener();
    let (health, mut reports) = start(vec![target(ONE, &endpoint, HOUR)]);
    next(&mut reports).await;
    health.check_now(ONE);
    assert_eq!(next(&mut reports).await.backend, ONE);
    health.check_now(BackendId(99));
}

#[tokio::test]
async fn a_requested_check_adds_no_failure_before_the_interval_is_over() {
    let (_socket, closed) = closed_port();
    let interval = 500 * MILLISECOND;
    let begun_at = Instant::now();
    let (health, mut reports) = start(vec![target(ONE, &Endpoint::Address(closed), interval)]);
    next(&mut reports).await;
    health.check_now(ONE);
    assert_eq!(
        next_regular(&mut reports).await.outcome,
        Err(CheckFailure::Refused)
    );
    assert!(begun_at.elapsed() >= interval / 2);
}

#[tokio::test]
async fn a_requested_check_that_times_out_adds_no_failure_before_the_interval_is_over() {
    let (_sockets, silent) = silent_port();
    let interval = 500 * MILLISECOND;
    let mut target = target(ONE, &Endpoint::Address(silent), interval);
    Arc::make_mut(&mut target.check).timeout = interval;
    let (health, mut reports) = start(vec![target]);
    let first = next(&mut reports).await;
    health.check_now(ONE);
    let second = next_regular(&mut reports).await;
    assert_eq!(second.outcome, Err(CheckFailure::Timeout));
    let first_ended_at = first.began_at + interval;
    assert!(second.began_at >= first_ended_at + interval * 9 / 10);
}

#[tokio::test]
async fn a_requested_check_that_fails_is_repeated_before_the_interval_is_over() {
    let (listener, endpoint) = listener();
    let replies = ["+PONG\r\n", "-LOADING\r\n", "-LOADING\r\n", "+PONG\r\n"];
    let server = std::thread::spawn(move || {
        replies.map(|reply| {
            let (mut stream, _) = listener.accept().unwrap();
            std::io::Write::write_all(&mut stream, reply.as_bytes()).unwrap();
            stream
        })
    });
    let mut target = target(ONE, &endpoint, HOUR);
    Arc::make_mut(&mut target.check).kind = HealthCheckKind::Talk {
        tls: false,
        protocol: Protocol::Redis,
    };
    let (health, mut reports) = start(vec![target]);
    assert!(next(&mut reports).await.outcome.is_ok());
    health.check_now(ONE);
    for _ in 0..2 {
        let result = next(&mut reports).await;
        assert!(result.outcome.is_err() && result.is_extra, "{result:?}");
    }
    assert!(next(&mut reports).await.outcome.is_ok());
    server.join().unwrap();
}

#[tokio::test]
async fn many_requests_do_not_exceed_the_maximum_rate() {
    let (_listener, endpoint) = listener();
    let (health, mut reports) = start(vec![target(ONE, &endpoint, HOUR)]);
    next(&mut reports).await;
    let begun_at = Instant::now();
    for _ in 0..5 {
        for _ in 0..100 {
            health.check_now(ONE);
        }
        next(&mut reports).await;
    }
    // The first of the five can start at once.
    assert!(begun_at.elapsed() >= MIN_INTERVAL * 4);
}

#[tokio::test]
async fn a_name_without_an_address_is_a_failure() {
    let unknown = Endpoint::Name("x".repeat(300), 80);
    let (_health, mut reports) = start(vec![target(ONE, &unknown, HOUR)]);
    let result = next(&mut reports).await;
    assert_eq!(
        (result.address, result.outcome),
        (None, Err(CheckFailure::Resolve))
    );
}

#[tokio::test]
async fn the_addresses_of_a_name_are_reported_before_they_are_checked() {
    let (listener, open) = listener();
    let port = listener.local_addr().unwrap().port();
    let (health, mut reports) = start(vec![target(
        ONE,
        &Endpoint::Name("localhost".into(), port),
        HOUR,
    )]);
    let Some(HealthReport::Lookup(lookup)) = timeout(Duration::from_secs(20), reports.recv())
        .await
        .unwrap()
    else {
        panic!("no lookup");
    };
    assert_eq!(
        (lookup.name, lookup.failure),
        (format!("localhost:{port}"), None)
    );
    let mut checked = Vec::new();
    for _ in &lookup.addresses {
        let result = next(&mut reports).await;
        assert_eq!(
            result.outcome.is_ok(),
            result.address == listener.local_addr().ok()
        );
        checked.extend(result.address);
    }
    checked.sort_unstable();
    assert_eq!(
        checked,
        lookup
            .addresses
            .iter()
            .map(|resolved| resolved.address)
            .collect::<Vec<_>>()
    );
    health.replace_targets(vec![target(ONE, &open, HOUR)]);
    assert_eq!(next(&mut reports).await.address, listener.local_addr().ok());
}

#[tokio::test]
async fn a_paused_backend_is_not_checked_until_it_is_resumed() {
    let (_one, one) = listener();
    let (_two, two) = listener();
    let (health, mut reports) = start(vec![
        target(ONE, &one, MILLISECOND),
        target(TWO, &two, MILLISECOND),
    ]);
    health.pause(ONE, true);
    health.check_now(ONE);
    // Results from before the pause can still arrive.
    let mut results_of_two_in_a_row = 0;
    while results_of_two_in_a_row < 20 {
        let paused = next(&mut reports).await.backend == ONE;
        results_of_two_in_a_row = if paused {
            0
        } else {
            results_of_two_in_a_row + 1
        };
    }
    health.pause(ONE, false);
    while next(&mut reports).await.backend != ONE {}
}

/// A port whose host seems to be dead, and the sockets that keep it so.
fn silent_port() -> (impl Sized, SocketAddr) {
    let (silent, address) = closed_port();
    silent.listen(0).unwrap();
    // The kernel does not answer once the queue of connections is full.
    let mut queued = Vec::new();
    while let Ok(client) =
        std::net::TcpStream::connect_timeout(&address, Duration::from_millis(300))
    {
        queued.push(client);
    }
    ((silent, queued), address)
}

#[tokio::test]
async fn a_backend_that_does_not_answer_in_time_is_a_failure() {
    let (_sockets, address) = silent_port();
    let mut target = target(ONE, &Endpoint::Address(address), HOUR);
    Arc::make_mut(&mut target.check).timeout = Duration::from_millis(100);
    let (_health, mut reports) = start(vec![target]);
    assert_eq!(next(&mut reports).await.outcome, Err(CheckFailure::Timeout));
}

#[tokio::test]
async fn the_connect_and_the_answer_each_have_their_own_time() {
    const SHORT: Duration = Duration::from_millis(300);
    let outcome = async |endpoint: &Endpoint, connect_timeout, timeout| {
        let mut target = target(ONE, endpoint, HOUR);
        Arc::make_mut(&mut target.check).kind = HealthCheckKind::Talk {
            tls: false,
            protocol: Protocol::Redis,
        };
        Arc::make_mut(&mut target.check).connect_timeout = Some(connect_timeout);
        Arc::make_mut(&mut target.check).timeout = timeout;
        let (_health, mut reports) = start(vec![target]);
        next(&mut reports).await.outcome.map(drop)
    };
    let (_sockets, dead) = silent_port();
    assert_eq!(
        outcome(&Endpoint::Address(dead), SHORT, HOUR).await,
        Err(CheckFailure::Timeout)
    );
    let (_listener, mute) = listener();
    assert_eq!(
        outcome(&mute, HOUR, SHORT).await,
        Err(CheckFailure::Timeout)
    );
    let (listener, slow) = listener();
    let server = std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        #[expect(clippy::disallowed_methods, reason = "the server is slow on purpose")]
        std::thread::sleep(SHORT * 2);
        std::io::Write::write_all(&mut stream, b"+PONG\r\n").unwrap();
        stream
    });
    assert_eq!(outcome(&slow, SHORT, HOUR).await, Ok(()));
    server.join().unwrap();
}

#[tokio::test]
async fn dropping_the_health_checks_stops_them() {
    let (_listener, endpoint) = listener();
    let (health, mut reports) = start(vec![target(ONE, &endpoint, MILLISECOND)]);
    next(&mut reports).await;
    drop(health);
    // The channel is closed when the thread has dropped the reporter.
    while timeout(Duration::from_secs(20), reports.recv())
        .await
        .unwrap()
        .is_some()
    {}
}

#[tokio::test]
async fn replacing_the_targets_keeps_the_schedule_of_unchanged_backends() {
    let (_kept, kept) = listener();
    let (_removed, removed) = listener();
    let (_added, added) = listener();
    let three = BackendId(3);
    let (health, mut reports) = start(vec![
        target(ONE, &kept, HOUR),
        target(TWO, &removed, MILLISECOND),
    ]);
    for _ in 0..5 {
        next(&mut reports).await;
    }
    health.replace_targets(vec![target(three, &added, HOUR), target(ONE, &kept, HOUR)]);
    // Results from before the change can still arrive.
    while next(&mut reports).await.backend != three {}
    // The first one is due in an hour, and the second one was checked every millisecond: a result
    // of either would arrive before the requested one.
    health.check_now(ONE);
    assert_eq!(next(&mut reports).await.backend, ONE);
    assert!(reports.try_recv().is_err());
}

#[tokio::test]
async fn a_backend_with_other_settings_is_checked_at_once() {
    let (_listener, endpoint) = listener();
    let (health, mut reports) = start(vec![target(ONE, &endpoint, HOUR)]);
    next(&mut reports).await;
    health.replace_targets(vec![target(ONE, &endpoint, HOUR / 2)]);
    assert_eq!(next(&mut reports).await.backend, ONE);
}

#[tokio::test]
async fn a_backend_that_is_down_is_checked_after_its_own_interval() {
    let (_socket, closed) = closed_port();
    let mut target = target(ONE, &Endpoint::Address(closed), MILLISECOND);
    Arc::make_mut(&mut target.check).interval_down = Duration::from_millis(50);
    let (health, mut reports) = start(vec![target]);
    health.set_down(ONE, vec![Some(closed)]);
    next(&mut reports).await;
    let begun_at = Instant::now();
    for _ in 0..4 {
        next(&mut reports).await;
    }
    // The first of the four may have waited a little before `begun_at`.
    assert!(begun_at.elapsed() >= Duration::from_millis(3 * 50));
}

#[tokio::test]
async fn a_backend_that_is_coming_up_is_checked_after_the_fast_interval() {
    let (socket, address) = closed_port();
    let mut target = target(ONE, &Endpoint::Address(address), Duration::from_secs(3600));
    Arc::make_mut(&mut target.check).interval_down = MILLISECOND;
    Arc::make_mut(&mut target.check).interval_fast = MILLISECOND;
    let (health, mut reports) = start(vec![target]);
    assert!(next(&mut reports).await.outcome.is_err());
    health.set_down(ONE, vec![Some(address)]);
    socket.listen(16).unwrap();
    while next(&mut reports).await.outcome.is_err() {}
    assert!(next(&mut reports).await.outcome.is_ok());
}

#[tokio::test]
async fn a_command_gets_each_documented_variable() {
    let address = SocketAddr::from(([192, 0, 2, 7], 81));
    let mut target = target(TWO, &Endpoint::Address(address), HOUR);
    for variables in [
        "$CHINTHE_SERVICE $CHINTHE_BACKEND $CHINTHE_ADDRESS $CHINTHE_PORT",
        "$HAPROXY_PROXY_NAME $HAPROXY_SERVER_NAME $HAPROXY_SERVER_ADDR $HAPROXY_SERVER_PORT",
    ] {
        let script = format!("test \"{variables}\" = 'web 2 192.0.2.7 81'");
        Arc::make_mut(&mut target.check).kind =
            HealthCheckKind::Exec(vec!["/bin/sh".into(), "-c".into(), script]);
        let outcome = target.run_check(address, None).await;
        assert_eq!(outcome.err(), None, "{variables}");
    }
}
