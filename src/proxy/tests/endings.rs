//! Ends of connections: timeouts, resets, a stop of the proxy, and VIPs that move to another node.

use std::collections::BTreeSet;
use std::fs;
use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::sync::mpsc;
use std::time::Duration;

use strum::VariantArray;

use super::harness::{
    Backend, LONG, LONG_TIMEOUTS, Service, Setup, SilentBackend, exchange_byte, read_error,
    read_to_end, reset, targets, wait_until,
};
use crate::{Bytes, Ending, Pool, Rejection};
use chinthe_config::Timeouts;
use chinthe_model::{BackendId, EndpointId, EndpointState};

const SHORT: Duration = Duration::from_millis(150);

fn with_timeouts(client: Duration, server: Duration) -> Setup {
    Setup {
        timeouts: Timeouts {
            client,
            server,
            ..LONG_TIMEOUTS
        },
        ..Setup::default()
    }
}

#[test]
fn after_the_timeouts_both_sides_receive_an_end_of_stream() {
    let (backend, connections) = Backend::manual();
    let service = with_timeouts(SHORT, SHORT).start(&[(backend.address, 1)]);
    let mut client = service.connect();
    let mut server = connections.recv_timeout(LONG).unwrap();
    assert_eq!(read_to_end(&mut client), "");
    assert_eq!(read_to_end(&mut server), "");
    service.wait_until_idle();
}

#[test]
fn after_the_client_timeout_the_backend_may_still_answer() {
    let backend = Backend::new(|mut stream| {
        read_to_end(&mut stream);
        stream.write_all(b"still here?").unwrap();
    });
    let service = with_timeouts(SHORT, LONG).start(&[(backend.address, 1)]);
    assert_eq!(service.greeting(), "still here?");
}

#[test]
fn a_client_that_sends_something_after_its_timeout_gets_the_answer() {
    let (backend, connections) = Backend::manual();
    let service = with_timeouts(SHORT, LONG).start(&[(backend.address, 1)]);
    let mut client = service.connect();
    let mut server = connections.recv_timeout(LONG).unwrap();
    assert_eq!(read_to_end(&mut server), "");
    client.write_all(b"still here").unwrap();
    server.write_all(b"an answer").unwrap();
    drop(server);
    assert_eq!(read_to_end(&mut client), "an answer");
}

#[test]
fn a_backend_that_pauses_for_longer_than_the_client_timeout_gets_the_whole_upload() {
    /// More than all buffers on the way.
    const SIZE: usize = 40 << 20;
    let data = vec![b'u'; SIZE];
    let (backend, connections) = Backend::manual();
    let service = with_timeouts(Duration::from_secs(2), LONG).start(&[(backend.address, 1)]);
    let mut client = service.connect();
    let mut server = connections.recv_timeout(LONG).unwrap();
    let upload = std::thread::spawn(move || {
        client.write_all(&data).unwrap();
        client.shutdown(std::net::Shutdown::Write).unwrap();
        client
    });
    wait_until(|| service.service_counters().bytes.received > 0);
    #[expect(clippy::disallowed_methods, reason = "the peer stalls on purpose")]
    std::thread::sleep(Duration::from_secs(3));
    let mut received = Vec::new();
    server.read_to_end(&mut received).unwrap();
    assert_eq!(received.len(), SIZE);
    drop(upload.join().unwrap());
}

#[test]
fn after_the_backend_has_closed_its_direction_only_the_client_timeout_counts() {
    let (backend, connections) = Backend::manual();
    let service = with_timeouts(SHORT, LONG).start(&[(backend.address, 1)]);
    let mut client = service.connect();
    let mut server = connections.recv_timeout(LONG).unwrap();
    server.shutdown(std::net::Shutdown::Write).unwrap();
    assert_eq!(read_to_end(&mut server), "");
    assert_eq!(read_to_end(&mut client), "");
    service.wait_until_idle();
}

#[test]
fn a_byte_in_one_direction_restarts_both_timeouts() {
    let (backend, connections) = Backend::manual();
    let timeout = Duration::from_secs(2);
    let service = with_timeouts(timeout, timeout).start(&[(backend.address, 1)]);
    let mut client = service.connect();
    let mut server = connections.recv_timeout(LONG).unwrap();
    // The loop takes longer than the timeout, each of its steps takes much less.
    for _ in 0..30 {
        client.write_all(b".").unwrap();
        server.read_exact(&mut [0]).unwrap();
        #[expect(
            clippy::disallowed_methods,
            reason = "the connection has to outlast its idle timeout"
        )]
        std::thread::sleep(Duration::from_millis(100));
    }
    server.write_all(b"done").unwrap();
    drop(server);
    assert_eq!(read_to_end(&mut client), "done");
}

#[test]
fn a_timeout_resets_a_client_that_has_sent_last_or_has_ended_its_stream() {
    const RESET: Option<ErrorKind> = Some(ErrorKind::ConnectionReset);
    let timeout = Duration::from_secs(1);
    // `?` is a byte of the client, `!` one of the backend, and `.` the client's end of stream.
    let rows = [
        ("?", timeout, RESET),
        ("?!?", timeout, RESET),
        ("?!.", timeout, RESET),
        (".", timeout, RESET),
        ("?!", timeout, None),
        // The backend closes when it gets the end of stream of the client timeout.
        ("?", LONG, RESET),
        ("?!?", LONG, RESET),
        ("?!", LONG, None),
    ];
    let play = |(steps, server_timeout, expected): (&str, Duration, Option<ErrorKind>)| {
        let (backend, connections) = Backend::manual();
        let service = with_timeouts(timeout, server_timeout).start(&[(backend.address, 1)]);
        let mut client = service.connect();
        let mut server = connections.recv_timeout(LONG).unwrap();
        for step in steps.chars() {
            match step {
                '?' => pass_byte(&mut client, &mut server),
                '!' => pass_byte(&mut server, &mut client),
                _ => client.shutdown(std::net::Shutdown::Write).unwrap(),
            }
        }
        if server_timeout == LONG {
            read_to_end(&mut server);
            drop(server);
        }
        assert_eq!(read_error(&mut client), expected, "{steps}");
    };
    std::thread::scope(|scope| {
        for row in rows {
            scope.spawn(move || play(row));
        }
    });
}

fn pass_byte(from: &mut TcpStream, to: &mut TcpStream) {
    from.write_all(b"x").unwrap();
    to.read_exact(&mut [0]).unwrap();
}

#[test]
fn the_short_timeouts_end_only_a_connection_on_which_no_byte_has_passed() {
    let (backend, connections) = Backend::manual();
    let mut setup = Setup::default();
    setup.timeouts.client_before_data = Some(Duration::from_secs(1));
    setup.timeouts.server_before_data = Some(Duration::from_secs(1));
    let service = setup.start(&[(backend.address, 1)]);
    let pair = || (service.connect(), connections.recv_timeout(LONG).unwrap());
    let (mut asking, mut asked) = pair();
    pass_byte(&mut asking, &mut asked);
    let (mut greeted, mut greeting) = pair();
    pass_byte(&mut greeting, &mut greeted);
    let (mut unused, _server) = pair();
    assert_eq!(read_to_end(&mut unused), "");
    pass_byte(&mut asked, &mut asking);
    pass_byte(&mut greeted, &mut greeting);
}

#[test]
fn a_reset_by_the_backend_resets_the_client() {
    let (backend, connections) = Backend::manual();
    let service = Service::start(&[(backend.address, 1)]);
    let mut client = service.connect();
    let mut server = connections.recv_timeout(LONG).unwrap();
    // After this byte the proxy has seen that the backend is connected.
    client.write_all(b"a").unwrap();
    server.read_exact(&mut [0]).unwrap();
    reset(server);
    assert_eq!(read_error(&mut client), Some(ErrorKind::ConnectionReset));
    service.wait_until_idle();
}

#[test]
fn a_reset_by_the_client_resets_the_backend() {
    let (backend, connections) = Backend::manual();
    let service = Service::start(&[(backend.address, 1)]);
    let mut client = service.connect();
    let mut server = connections.recv_timeout(LONG).unwrap();
    client.write_all(b"a").unwrap();
    server.read_exact(&mut [0]).unwrap();
    reset(client);
    assert_eq!(read_error(&mut server), Some(ErrorKind::ConnectionReset));
    service.wait_until_idle();
}

/// Sends more than the reader's receive buffer takes, so that the rest is in the proxy's send
/// buffer. Returns the number of bytes.
fn send_beyond_receive_buffer(
    sender: &mut TcpStream,
    reader: &TcpStream,
    service: &Service,
) -> u64 {
    const PIECE: u64 = 8_000;
    let mut size = 0;
    while size < rustix::io::ioctl_fionread(reader).unwrap() + 3 * PIECE {
        sender.write_all(&[0; PIECE as usize]).unwrap();
        size += PIECE;
        wait_until(|| {
            let bytes = service.service_counters().bytes;
            bytes.received + bytes.sent == size
        });
    }
    size
}

#[test]
fn a_side_that_is_behind_with_reading_gets_the_reset_of_the_other_one() {
    for is_upload in [true, false] {
        let (backend, connections) = Backend::manual();
        let service = Service::start(&[(backend.address, 1)]);
        let client = service.connect();
        let server = connections.recv_timeout(LONG).unwrap();
        let (mut sender, mut reader) = if is_upload {
            (client, server)
        } else {
            (server, client)
        };
        let size = send_beyond_receive_buffer(&mut sender, &reader, &service);
        reset(sender);
        // The worker sees the reset before the reader begins.
        service.apply(|proxy| drop(proxy.count_connections(&[])));
        if !is_upload {
            reader.read_exact(&mut vec![0; size as usize]).unwrap();
        }
        assert_eq!(read_error(&mut reader), Some(ErrorKind::ConnectionReset));
        service.wait_until_idle();
    }
}

#[test]
fn a_half_closed_connection_ends_with_the_socket_of_its_closed_side() {
    for is_upload in [true, false] {
        let (backend, connections) = Backend::manual();
        let service = Service::start(&[(backend.address, 1)]);
        let client = service.connect();
        let server = connections.recv_timeout(LONG).unwrap();
        let (mut sender, mut reader) = if is_upload {
            (client, server)
        } else {
            (server, client)
        };
        sender.write_all(b"last words").unwrap();
        sender.shutdown(std::net::Shutdown::Write).unwrap();
        assert_eq!(read_to_end(&mut reader), "last words");
        reset(sender);
        service.wait_until_idle();
    }
}

#[test]
fn a_slow_reader_gets_all_that_was_sent_before_an_end_of_stream_and_a_reset() {
    for is_upload in [true, false] {
        let (backend, connections) = Backend::manual();
        let service = Service::start(&[(backend.address, 1)]);
        let client = service.connect();
        let server = connections.recv_timeout(LONG).unwrap();
        let (mut sender, mut reader) = if is_upload {
            (client, server)
        } else {
            (server, client)
        };
        let size = send_beyond_receive_buffer(&mut sender, &reader, &service);
        sender.shutdown(std::net::Shutdown::Write).unwrap();
        wait_until(|| crate::socket::side::unacknowledged_bytes(&sender).unwrap() == 0);
        reset(sender);
        if !is_upload {
            wait_until(|| service.backend_counters(0).active == 0);
        }
        assert_eq!(read_to_end(&mut reader).len() as u64, size);
        service.wait_until_idle();
    }
}

#[test]
fn a_timeout_that_drops_data_resets_the_reader() {
    let (backend, connections) = Backend::manual();
    let timeout = Duration::from_secs(2);
    let service = with_timeouts(timeout, timeout).start(&[(backend.address, 1)]);
    let mut client = service.connect();
    let mut server = connections.recv_timeout(LONG).unwrap();
    // The timeout ends this loop.
    while server.write(&[0; 16 * 1024]).is_ok() {}
    assert_eq!(read_error(&mut client), Some(ErrorKind::ConnectionReset));
}

#[test]
fn a_client_that_only_sends_is_reset_after_its_timeout_although_the_backend_is_blocked_too() {
    let backend = Backend::echo();
    let service = with_timeouts(Duration::from_secs(1), LONG * 2).start(&[(backend.address, 1)]);
    let mut client = service.connect();
    client.set_write_timeout(Some(LONG)).unwrap();
    let error = std::io::copy(&mut std::io::repeat(0), &mut client).unwrap_err();
    let is_reset = [ErrorKind::ConnectionReset, ErrorKind::BrokenPipe].contains(&error.kind());
    assert!(is_reset, "{error}");
}

#[test]
fn data_that_a_backend_sends_before_a_reset_arrives() {
    for _ in 0..50 {
        let backend = Backend::new(|mut stream| {
            stream.write_all(&[7; 10_000]).unwrap();
            reset(stream);
        });
        let service = Service::start(&[(backend.address, 1)]);
        let mut client = service.connect();
        let mut received = [0; 10_000];
        client.read_exact(&mut received).unwrap();
    }
}

#[test]
fn a_reset_by_a_client_that_does_not_read_ends_the_connection() {
    let (backend, connections) = Backend::manual();
    let service = Service::start(&[(backend.address, 1)]);
    let client = service.connect();
    let mut server = connections.recv_timeout(LONG).unwrap();
    // Fills all buffers.
    server
        .set_write_timeout(Some(Duration::from_millis(300)))
        .unwrap();
    while server.write(&[0; 16 * 1024]).is_ok() {}
    reset(client);
    service.wait_until_idle();
}

/// The local addresses of sockets that are, or were, connected to `address`.
fn sockets_to(address: SocketAddr) -> BTreeSet<String> {
    let port = format!(":{:04X}", address.port());
    let table = fs::read_to_string("/proc/self/net/tcp").unwrap();
    let sockets = table.lines().filter_map(|line| {
        let mut columns = line.split_whitespace().skip(1);
        let local = columns.next()?;
        columns.next()?.ends_with(&port).then(|| local.to_owned())
    });
    sockets.collect()
}

#[test]
fn clients_that_reset_their_connections_leave_no_local_port_in_use() {
    let backend = Backend::new(|mut stream| drop(stream.read_to_end(&mut Vec::new())));
    // An earlier test may have had a server at this port.
    let before = sockets_to(backend.address);
    let service = Setup {
        workers: 2,
        ..Setup::default()
    }
    .start(&[(backend.address, 1)]);
    for request in [&b""[..], b"GET / HTTP/1.1\r\n"] {
        for _ in 0..300 {
            let mut client = service.connect();
            client.write_all(request).unwrap();
            reset(client);
        }
    }
    service.wait_until_idle();
    // TIME_WAIT takes a minute, which is longer than this waits.
    wait_until(|| sockets_to(backend.address).is_subset(&before));
}

#[test]
fn a_client_that_has_reset_its_connection_in_the_queue_gets_no_backend() {
    let echo = Backend::echo();
    let service = Setup {
        service_max_connections: Some(1),
        ..Setup::default()
    }
    .start(&[(echo.address, 1)]);
    let mut first = service.connect();
    exchange_byte(&mut first);
    reset(service.connect());
    let mut last = service.connect();
    drop(first);
    exchange_byte(&mut last);
    assert_eq!(service.shares(), [2]);
    let counters = service.service_counters();
    assert_eq!(
        (
            counters.connections,
            counters.rejected[Rejection::ClientGone as usize]
        ),
        (3, 1)
    );
}

#[test]
fn a_stop_waits_for_open_connections() {
    let echo = Backend::echo();
    let service = Service::start(&[(echo.address, 1)]);
    let mut client = service.connect();
    exchange_byte(&mut client);
    let address = service.address;
    let (sender, counters) = mpsc::sync_channel(1);
    let stopping = std::thread::spawn(move || sender.send(service.proxy.stop(LONG)).unwrap());
    wait_until(|| TcpStream::connect(address).is_err());
    exchange_byte(&mut client);
    assert!(counters.try_recv().is_err());
    drop(client);
    let counters = counters.recv_timeout(LONG).unwrap();
    assert_eq!((counters.cut, active(&counters)), (0, 0));
    stopping.join().unwrap();
}

#[test]
fn a_stop_cuts_connections_that_are_open_after_its_timeout() {
    let echo = Backend::echo();
    let service = Service::start(&[(echo.address, 1)]);
    let mut client = service.connect();
    exchange_byte(&mut client);
    let counters = service.proxy.stop(Duration::ZERO);
    assert_eq!((counters.cut, active(&counters)), (1, 0));
    assert_eq!(read_error(&mut client), Some(ErrorKind::ConnectionReset));
}

fn active(counters: &crate::Counters) -> u64 {
    counters
        .services
        .values()
        .map(|service| service.active)
        .sum()
}

#[test]
fn open_connections_continue_after_the_listeners_are_closed() {
    let echo = Backend::echo();
    let service = Service::start(&[(echo.address, 1)]);
    let mut client = service.connect();
    service.proxy.close_listeners();
    wait_until(|| TcpStream::connect(service.address).is_err());
    exchange_byte(&mut client);
}

#[test]
fn connections_to_a_closed_backend_end_and_others_continue() {
    let first = Backend::echo();
    let second = Backend::echo();
    let service = Setup::default().start(&[(first.address, 1), (second.address, 1)]);
    let mut to_first = service.connect();
    let mut to_second = service.connect();
    exchange_byte(&mut to_first);
    exchange_byte(&mut to_second);
    let pool = Pool {
        targets: targets(&[(first.address, 1), (second.address, 1)]).split_off(1),
        endpoints: [(
            EndpointId::new(second.address, BackendId(1)),
            EndpointState::Alive,
        )]
        .into(),
        closes_lost: true,
        ..Pool::default()
    };
    service.set_pool(&pool);
    assert_eq!(read_error(&mut to_first), Some(ErrorKind::ConnectionReset));
    exchange_byte(&mut to_second);
    exchange_byte(&mut service.connect());
}

#[test]
fn a_client_that_is_connecting_to_a_closed_backend_gets_another_one() {
    let silent = SilentBackend::new();
    let alive = Backend::greeting("alive");
    let service = Service::start(&[(silent.address, 1)]);
    let mut client = service.connect();
    wait_until(|| service.service_counters().connections == 1);
    let targets = targets(&[(silent.address, 1), (alive.address, 1)]).split_off(1);
    service.set_pool(&Pool {
        targets,
        closes_lost: true,
        ..Pool::default()
    });
    assert_eq!(read_to_end(&mut client), "alive");
}

#[test]
fn only_connections_to_an_abandoned_address_are_cut() {
    let (backend, connections) = Backend::manual();
    let service = Setup::default().start(&[(backend.address, 1)]);
    let mut client = service.connect();
    let mut server = connections.recv_timeout(LONG).unwrap();
    let other = IpAddr::from([192, 0, 2, 69]);
    service.proxy.abandon_connections(None, &[other]);
    client.write_all(b"?").unwrap();
    server.read_exact(&mut [0]).unwrap();
    service
        .proxy
        .abandon_connections(None, &[other, client.peer_addr().unwrap().ip()]);
    assert_eq!(read_error(&mut client), Some(ErrorKind::ConnectionReset));
    assert_eq!(read_error(&mut server), Some(ErrorKind::ConnectionReset));
    service.wait_until_idle();
    assert_eq!(service.counters().cut, 1);
}

#[test]
fn each_connection_is_counted_by_what_its_client_has_experienced() {
    fn request(client: &mut TcpStream, server: &mut TcpStream) {
        client.write_all(b"?").unwrap();
        server.read_exact(&mut [0]).unwrap();
    }
    fn exchange(client: &mut TcpStream, server: &mut TcpStream) {
        request(client, server);
        server.write_all(b"!").unwrap();
        client.read_exact(&mut [0]).unwrap();
    }
    fn close_first(first: TcpStream, mut second: TcpStream) {
        drop(first);
        read_to_end(&mut second);
    }
    fn give_up(mut client: TcpStream, server: TcpStream) {
        client
            .set_read_timeout(Some(Duration::from_millis(1100)))
            .unwrap();
        client.read_exact(&mut [0]).unwrap_err();
        close_first(client, server);
    }
    fn reset_first(first: TcpStream, mut second: TcpStream) {
        reset(first);
        read_error(&mut second);
    }
    fn await_timeout(mut client: TcpStream, _server: TcpStream) {
        read_error(&mut client);
    }
    type Begin = fn(&mut TcpStream, &mut TcpStream);
    type Finish = fn(TcpStream, TcpStream);
    let rows: [(Begin, Finish, Ending, u64); 9] = [
        (
            exchange,
            |client, server| close_first(server, client),
            Ending::Normal,
            1,
        ),
        (request, give_up, Ending::NoReply, 0),
        // A port scanner.
        (|_, _| {}, close_first, Ending::Normal, 0),
        (exchange, reset_first, Ending::ClientReset, 1),
        (
            request,
            |client, server| reset_first(server, client),
            Ending::BackendReset,
            0,
        ),
        (
            request,
            |client, server| close_first(server, client),
            Ending::NoReply,
            0,
        ),
        (request, await_timeout, Ending::ReplyTimeout, 0),
        (exchange, await_timeout, Ending::IdleTimeout, 1),
        (|_, _| {}, await_timeout, Ending::IdleTimeout, 0),
    ];
    for (row, (begin, finish, expected, replies)) in rows.into_iter().enumerate() {
        let times_out = matches!(expected, Ending::ReplyTimeout | Ending::IdleTimeout);
        let timeout = if times_out {
            Duration::from_secs(1)
        } else {
            LONG
        };
        let (backend, connections) = Backend::manual();
        let service = with_timeouts(timeout, timeout).start(&[(backend.address, 1)]);
        let mut client = service.connect();
        let mut server = connections.recv_timeout(LONG).unwrap();
        wait_until(|| service.backend_counters(0).active == 1);
        begin(&mut client, &mut server);
        finish(client, server);
        wait_until(|| service.backend_counters(0).endings.contains(&1));
        let counted = service.backend_counters(0);
        let ending = Ending::VARIANTS
            .iter()
            .zip(counted.endings.iter().copied())
            .find(|(_, count)| *count == 1);
        assert_eq!(
            (ending, counted.replies),
            (Some((&expected, 1)), replies),
            "row {row}"
        );
        assert_eq!(
            service.service_counters().first_byte.count(),
            replies,
            "row {row}"
        );
    }
}

#[test]
fn the_list_has_each_open_connection_once_with_its_backend_and_bytes() {
    let backend = Backend::echo();
    let service = Service::start(&[(backend.address, 1)]);
    // More than a worker lists in one step.
    let mut clients: Vec<TcpStream> = (0..150).map(|_| service.connect()).collect();
    clients.iter_mut().for_each(exchange_byte);
    let list = || service.proxy.list_connections().iter().collect::<Vec<_>>();
    // The kernel counts a sent byte when the client has acknowledged it.
    wait_until(|| {
        list().iter().all(|open| {
            open.bytes
                == Bytes {
                    received: 1,
                    sent: 1,
                }
        })
    });
    let mut listed: Vec<_> = list()
        .iter()
        .map(|open| (open.client, open.backend.unwrap().1))
        .collect();
    let mut expected: Vec<_> = clients
        .iter()
        .map(|client| (client.local_addr().unwrap(), backend.address))
        .collect();
    listed.sort();
    expected.sort();
    assert_eq!(listed, expected);
}

#[test]
fn a_client_that_gives_up_after_a_second_counts_as_unanswered_unless_a_reply_follows() {
    let (backend, connections) = Backend::manual();
    let service = Service::start(&[(backend.address, 1)]);
    let unanswered = || service.backend_counters(0).unanswered;
    let connect = || (service.connect(), connections.recv_timeout(LONG).unwrap());
    let ask = |(client, server): &mut (std::net::TcpStream, std::net::TcpStream)| {
        client.write_all(b"?").unwrap();
        server.read_exact(&mut [0]).unwrap();
    };
    let [
        unused,
        mut closing,
        mut resetting,
        mut probe,
        mut rude_probe,
    ] = [(); 5].map(|()| connect());
    ask(&mut closing);
    ask(&mut resetting);
    let asked_at = std::time::Instant::now();
    wait_until(|| asked_at.elapsed().as_millis() > 1100);

    // The second begins with the first bytes, not with the connect.
    ask(&mut probe);
    ask(&mut rude_probe);
    drop((unused.0, probe.0));
    reset(rude_probe.0);
    for mut server in [unused.1, probe.1, rude_probe.1] {
        assert!(!matches!(server.read(&mut [0]), Ok(1)));
    }
    wait_until(|| service.backend_counters(0).active == 2);
    assert_eq!(unanswered(), 0, "these clients have not waited");

    ask(&mut closing);
    closing.0.shutdown(std::net::Shutdown::Write).unwrap();
    wait_until(|| unanswered() == 1);
    closing.1.write_all(b"late").unwrap();
    wait_until(|| unanswered() == 0);
    reset(resetting.0);
    wait_until(|| unanswered() == 1);

    // A backend that ends the connection at once has failed its client.
    let (mut closed, mut refused) = (connect(), connect());
    ask(&mut closed);
    ask(&mut refused);
    drop(closed.1);
    assert_eq!(closed.0.read(&mut [0]).unwrap(), 0);
    drop(closed.0);
    reset(refused.1);
    wait_until(|| unanswered() == 3);
}
