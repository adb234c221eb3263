//! Datagrams that pass the proxy in batches and in runs.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::fd::AsRawFd;
use std::sync::mpsc;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use socket2::{SockRef, Socket};

use super::harness::{LONG, SERVICE, Service, Setup, targets, wait_until};
use crate::socket::datagram::{self, BATCH_DATAGRAMS, Batch, MESSAGES_PER_READ, Message, Route};
use crate::{Bytes, Listeners, Pool, PoolTarget, Pools, Rejection, listen_udp};
use chinthe_model::EndpointState;
use chinthe_wire::path_check;

const LOCALHOST: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
const ANY: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);

fn host(number: u8) -> IpAddr {
    [127, 0, 0, number].into()
}

/// A client or a backend that uses the offloads.
struct Peer(UdpSocket);

/// A received message, as its single datagrams.
type Received = (Route, Vec<Vec<u8>>);

impl Peer {
    fn at(address: IpAddr) -> Self {
        let socket = UdpSocket::bind((address, 0)).unwrap();
        socket.set_nonblocking(true).unwrap();
        SockRef::from(&socket)
            .set_recv_buffer_size(1 << 20)
            .unwrap();
        datagram::request_routes(&socket, socket.local_addr().unwrap()).unwrap();
        datagram::request_runs(&socket);
        Self(socket)
    }

    fn address(&self) -> SocketAddr {
        self.0.local_addr().unwrap()
    }

    /// Sends the datagrams in one message.
    fn send(&self, route: Route, datagrams: &[Vec<u8>]) {
        let message = Message {
            bytes: &datagrams.concat(),
            size: datagrams[0].len(),
            route: Some(route),
        };
        assert_eq!(datagram::send(&self.0, [message]).unwrap(), 1);
    }

    /// Waits for messages with `count` datagrams.
    fn receive(&self, count: usize) -> Vec<Received> {
        let mut batch = Batch::new();
        let mut received: Vec<Received> = Vec::new();
        while received.iter().map(|(_, all)| all.len()).sum::<usize>() < count {
            let timeout = Timespec::try_from(LONG).unwrap();
            let ready = poll(&mut [PollFd::new(&self.0, PollFlags::IN)], Some(&timeout));
            assert_eq!(ready, Ok(1), "only {} messages arrive", received.len());
            batch.fill(&self.0).unwrap();
            received.extend(batch.messages().map(|message| {
                let datagrams = message.split().map(|one| one.bytes.to_vec());
                (message.route.unwrap(), datagrams.collect())
            }));
            batch.clear();
        }
        received
    }

    /// Waits for `count` messages as the kernel delivers them, which a batch could join.
    fn receive_pieces(&self, count: usize) -> Vec<Vec<u8>> {
        let mut buffer = vec![0; 65_536];
        let receive = |_| {
            wait_until(|| self.0.peek(&mut [0]).is_ok());
            let length = self.0.recv(&mut buffer).unwrap();
            buffer[..length].to_vec()
        };
        (0..count).map(receive).collect()
    }

    fn receive_singly(&self, count: usize) -> Vec<Vec<u8>> {
        let messages = self.receive(count).into_iter();
        messages.flat_map(|(_, datagrams)| datagrams).collect()
    }
}

/// `count` datagrams of `size` bytes, which differ from each other.
fn run(count: u8, size: usize) -> Vec<Vec<u8>> {
    (0..count).map(|number| vec![number; size]).collect()
}

fn listen_at(address: IpAddr) -> Socket {
    let bind = |socket: &Socket, address: SocketAddr| socket.bind(&address.into());
    listen_udp((address, 0).into(), bind).unwrap()
}

fn address_of(socket: &Socket) -> SocketAddr {
    socket.local_addr().unwrap().as_socket().unwrap()
}

fn pool_of(backends: &[&Peer]) -> Pool {
    let backends: Vec<_> = backends.iter().map(|one| (one.address(), 1)).collect();
    let targets = targets(&backends);
    let alive = |target: &PoolTarget| (target.endpoint(), EndpointState::Alive);
    Pool {
        endpoints: targets.iter().map(alive).collect(),
        targets,
        ..Pool::default()
    }
}

/// Starts one worker. The service has the address of the first listener.
fn start(setup: &Setup, listeners: Vec<Socket>, backends: &[&Peer]) -> Service {
    let (pool, address) = (pool_of(backends), address_of(&listeners[0]));
    let listeners = listeners.into_iter().map(|one| (SERVICE, one)).collect();
    let service = setup.start_proxy(setup.plan(&pool.targets), vec![listeners], address);
    service.set_pool(&pool);
    service
}

/// Begins a session with an empty datagram. Returns the backend's route to it.
fn begin(client: &Peer, route: Route, backend: &Peer) -> Route {
    client.send(route, &[Vec::new()]);
    backend.receive(1)[0].0
}

/// Returns a service with one session, and the routes of the client and of the backend to it.
fn start_with_session(client: &Peer, backend: &Peer) -> (Service, Route, Route) {
    let service = start(&Setup::default(), vec![listen_at(LOCALHOST)], &[backend]);
    let route = Route {
        local: LOCALHOST,
        peer: service.address,
    };
    let session = begin(client, route, backend);
    (service, route, session)
}

/// Stops the worker during `send`, so that it finds all those datagrams at once.
fn while_held(service: &Service, send: impl FnOnce()) {
    let (report, is_held) = mpsc::channel();
    let (_release, released) = mpsc::channel::<()>();
    service.proxy.call_worker(0, move |_| {
        report.send(()).unwrap();
        let _ = released.recv();
    });
    is_held.recv().unwrap();
    send();
}

#[test]
fn datagrams_and_runs_keep_their_boundaries_order_and_addresses_in_both_directions() {
    let short_end = [run(5, 1200), run(1, 7)].concat();
    let mut messages = vec![run(1, 0), run(1, 3), short_end, run(64, 1), run(1, 0)];
    messages.extend([run(2, 9), run(2, 9)]);
    messages.extend((1..12).map(|size| run(1, size)));
    let count = messages.iter().map(Vec::len).sum::<usize>();
    let bytes = messages.concat().concat().len() as u64;

    let (client, backend) = (Peer::at(ANY), Peer::at(LOCALHOST));
    let listeners = vec![listen_at(ANY), listen_at(ANY)];
    let ports = [0, 0, 1, 0].map(|number| address_of(&listeners[number]).port());
    let service = start(&Setup::default(), listeners, &[&backend]);
    let routes = [(2, 5), (2, 6), (2, 6), (3, 6)].into_iter().zip(ports);
    let routes: Vec<_> = routes
        .map(|((local, frontend), port)| Route {
            local: host(local),
            peer: (host(frontend), port).into(),
        })
        .collect();
    let sessions: Vec<_> = routes
        .iter()
        .map(|route| begin(&client, *route, &backend))
        .collect();
    for (sender, sent_on, receiver, received_on) in [
        (&client, &routes, &backend, &sessions),
        (&backend, &sessions, &client, &routes),
    ] {
        while_held(&service, || {
            for some in messages.chunks(3) {
                for route in sent_on {
                    for message in some {
                        sender.send(*route, message);
                    }
                }
            }
        });
        let received = receiver.receive(count * routes.len());
        for route in received_on {
            let own = received.iter().filter(|(other, _)| other == route);
            let own: Vec<_> = own.flat_map(|(_, message)| message.clone()).collect();
            assert_eq!(own, messages.concat());
        }
    }
    let total = Bytes {
        received: 4 * bytes,
        sent: 4 * bytes,
    };
    wait_until(|| service.service_counters().bytes == total);
    wait_until(|| service.backend_counters(0).bytes == total);
}

#[test]
fn single_datagrams_of_one_session_leave_as_the_longest_runs_that_the_kernel_accepts() {
    let (client, backend) = (Peer::at(ANY), Peer::at(LOCALHOST));
    let service = start(&Setup::default(), vec![listen_at(LOCALHOST)], &[&backend]);
    let routes = [2, 3].map(|number| Route {
        local: host(number),
        peer: service.address,
    });
    let sessions = routes.map(|route| begin(&client, route, &backend));
    for (sender, [first, second], receiver) in
        [(&client, routes, &backend), (&backend, sessions, &client)]
    {
        let short_end = [run(3, 9), run(1, 8)].concat();
        for expected in [
            vec![(first, short_end), (first, run(2, 8)), (first, run(1, 9))],
            vec![(first, run(2, 9)), (first, run(1, 0)), (first, run(1, 0))],
            vec![(first, run(2, 9)), (second, run(2, 9))],
            vec![(first, run(7, 9000)), (first, run(1, 9000))],
            vec![(first, run(7, 8189)), (first, run(1, 8189))],
        ] {
            while_held(&service, || {
                for (route, datagrams) in &expected {
                    datagrams.chunks(1).for_each(|one| sender.send(*route, one));
                }
            });
            let pieces: Vec<_> = expected.iter().map(|(_, run)| run.concat()).collect();
            assert_eq!(receiver.receive_pieces(pieces.len()), pieces);
        }
        while_held(&service, || {
            for count in [63, 2] {
                sender.send(first, &run(count, 1));
            }
            sender.send(first, &[Vec::new()]);
        });
        let pieces = [63, 2, 0].map(|count| run(count, 1).concat());
        assert_eq!(receiver.receive_pieces(3), pieces);
        let runs = [run(2, 9), run(2, 4)];
        while_held(&service, || {
            for run in &runs {
                sender.send(first, run);
            }
        });
        assert_eq!(receiver.receive_singly(4), runs.concat());
    }
}

#[test]
fn the_longest_run_passes_between_ipv6_and_ipv4_in_one_piece() {
    let ipv6 = IpAddr::V6(Ipv6Addr::LOCALHOST);
    if UdpSocket::bind((ipv6, 0)).is_err() {
        println!("skipped: this host has no IPv6");
        return;
    }
    let long = run(54, 1200);
    for (front, back) in [(ipv6, LOCALHOST), (LOCALHOST, ipv6)] {
        let (client, backend) = (Peer::at(front), Peer::at(back));
        let service = start(&Setup::default(), vec![listen_at(front)], &[&backend]);
        let route = Route {
            local: front,
            peer: service.address,
        };
        let session = begin(&client, route, &backend);
        client.send(route, &long);
        assert_eq!(backend.receive_pieces(1), [long.concat()]);
        backend.send(session, &long);
        assert_eq!(client.receive_pieces(1), [long.concat()]);
    }
}

#[test]
#[expect(unsafe_code, reason = "no library has this socket option")]
fn a_run_that_the_kernel_refuses_reaches_its_client_singly_and_in_order() {
    let (client, backend) = (Peer::at(LOCALHOST), Peer::at(LOCALHOST));
    let listener = listen_at(LOCALHOST);
    // Without checksums the kernel refuses each run, as older ones do without checksum offload.
    let (socket, on) = (listener.as_raw_fd(), 1_i32);
    let value = (&raw const on).cast();
    // SAFETY: the option reads one `int` through the pointer, which is valid for it.
    let status = unsafe { libc::setsockopt(socket, libc::SOL_SOCKET, libc::SO_NO_CHECK, value, 4) };
    assert_eq!(status, 0);
    let service = start(&Setup::default(), vec![listener], &[&backend]);
    let route = Route {
        local: LOCALHOST,
        peer: service.address,
    };
    let session = begin(&client, route, &backend);
    let messages = [run(1, 5), run(40, 1200), run(1, 6), run(2, 7)];
    while_held(&service, || {
        for message in &messages {
            backend.send(session, message);
        }
    });
    assert_eq!(client.receive_pieces(44), messages.concat());
    wait_until(|| service.service_counters().bytes.sent == 5 + 40 * 1200 + 6 + 2 * 7);
    assert_eq!(service.service_counters().send_failures, 0);
}

#[test]
fn each_datagram_of_a_run_counts_as_refused_and_each_path_check_in_it_is_answered() {
    let (client, backend) = (Peer::at(ANY), Peer::at(LOCALHOST));
    let setup = Setup {
        deny: vec!["127.0.0.9/32".parse().unwrap()],
        ..Setup::default()
    };
    let service = start(&setup, vec![listen_at(LOCALHOST)], &[&backend]);
    let from = |number| Route {
        local: host(number),
        peer: service.address,
    };
    client.send(from(9), &run(10, 4));
    // The first run begins the session, and the second one finds it.
    let plain = run(2, path_check::QUESTION.len());
    let question = path_check::QUESTION.to_vec();
    let mixed = [plain[0].clone(), question, plain[1].clone()];
    for _ in 0..2 {
        client.send(from(2), &mixed);
        assert_eq!(backend.receive_singly(2), plain);
        assert_eq!(client.receive_singly(1), [path_check::ANSWER]);
    }
    let counters = service.service_counters();
    assert_eq!(counters.connections, 10 + 1);
    assert_eq!(counters.rejected[Rejection::NotAllowed as usize], 10);
}

#[test]
fn each_datagram_of_a_run_counts_as_a_query_or_as_an_answer() {
    let (client, backend) = (Peer::at(LOCALHOST), Peer::at(LOCALHOST));
    let (service, route, session) = start_with_session(&client, &backend);
    client.send(route, &run(9, 4));
    backend.receive(9);
    for (answers, sessions_that_wait) in [(4, 1), (4, 1), (2, 0)] {
        backend.send(session, &run(answers, 4));
        client.receive(answers.into());
        let count = service.proxy.count_connections(&[LOCALHOST]);
        wait_until(|| count.result().is_some());
        assert_eq!(count.result(), Some(sessions_that_wait));
    }
}

#[test]
fn a_closed_port_that_refuses_a_batch_leaves_the_rest_to_the_next_backend() {
    let client = Peer::at(LOCALHOST);
    let (first, second) = (Peer::at(LOCALHOST), Peer::at(LOCALHOST));
    let listeners = vec![listen_at(LOCALHOST)];
    let service = start(&Setup::default(), listeners, &[&first, &second]);
    service.set_pool(&pool_of(&[&first]));
    let route = Route {
        local: LOCALHOST,
        peer: service.address,
    };
    begin(&client, route, &first);
    service.set_pool(&pool_of(&[&first, &second]));
    // A connected socket refuses the datagrams of all other senders.
    first.0.connect(first.address()).unwrap();
    // Each is longer than the one before, so they are no run.
    let datagrams: Vec<_> = (1..=10).map(|size| vec![0; size]).collect();
    while_held(&service, || {
        for datagram in datagrams.chunks(1) {
            client.send(route, datagram);
        }
    });
    // The kernel discards the refusal of the first datagram, and reports that of the second one.
    assert_eq!(second.receive_singly(8), datagrams[2..]);
}

#[test]
fn a_burst_of_answers_outlasts_a_busy_worker() {
    let (client, backend) = (Peer::at(LOCALHOST), Peer::at(LOCALHOST));
    let (service, _, session) = start_with_session(&client, &backend);
    SockRef::from(&client.0)
        .set_recv_buffer_size(1 << 20)
        .unwrap();
    // So many fit with the usual `net.core.rmem_max`.
    let burst = run(150, 1200);
    while_held(&service, || {
        burst.chunks(1).for_each(|one| backend.send(session, one));
    });
    assert_eq!(client.receive_singly(burst.len()), burst);
}

#[test]
fn a_stream_starves_no_other_session_and_no_other_listener() {
    let (client, backend) = (Peer::at(LOCALHOST), Peer::at(LOCALHOST));
    let listeners = vec![listen_at(LOCALHOST), listen_at(LOCALHOST)];
    let routes = [0, 1].map(|number| Route {
        local: LOCALHOST,
        peer: address_of(&listeners[number]),
    });
    let service = start(&Setup::default(), listeners, &[&backend]);
    let sessions = routes.map(|route| begin(&client, route, &backend));
    for (sender, [busy, quiet], receiver) in
        [(&client, routes, &backend), (&backend, sessions, &client)]
    {
        for length in [1, 10] {
            while_held(&service, || {
                for _ in 0..150 {
                    sender.send(busy, &run(length, 1));
                }
                sender.send(quiet, &[b"quiet".to_vec()]);
            });
            let length = usize::from(length);
            let received = receiver.receive_singly(150 * length + 1);
            let position = received.iter().position(|one| one == b"quiet").unwrap();
            assert!(
                position < BATCH_DATAGRAMS + MESSAGES_PER_READ * length,
                "{position} datagrams in runs of {length} come first"
            );
        }
    }
}

#[test]
fn a_listener_of_the_old_daemon_gets_runs_only_after_the_handover() {
    let (client, backend) = (Peer::at(LOCALHOST), Peer::at(LOCALHOST));
    let old = UdpSocket::bind((LOCALHOST, 0)).unwrap();
    let address = old.local_addr().unwrap();
    old.set_nonblocking(true).unwrap();
    datagram::request_routes(&old, address).unwrap();
    let route = Route {
        local: LOCALHOST,
        peer: address,
    };
    let (setup, pool) = (Setup::default(), pool_of(&[&backend]));
    let plan = setup.plan(&pool.targets);
    let new = setup.start_proxy(plan.clone(), vec![Vec::new()], address);
    new.proxy.pause();
    let listeners = Listeners {
        opened: vec![vec![(SERVICE, old.try_clone().unwrap().into())]],
        closed: Vec::new(),
    };
    let pools = Pools::from([(SERVICE, pool.into())]);
    new.proxy.replan(plan, pools, listeners);
    new.proxy.call_workers(|_| ());
    client.send(route, &run(3, 4));
    for _ in 0..2 {
        wait_until(|| old.peek(&mut [0]).is_ok());
        assert_eq!(old.recv(&mut [0; 16]).unwrap(), 4);
    }
    new.proxy.resume();
    new.proxy.call_workers(|_| ());
    assert_eq!(backend.receive_singly(1), [[2; 4]]);
    client.send(route, &run(3, 4));
    assert_eq!(backend.receive_pieces(1), [run(3, 4).concat()]);
}
