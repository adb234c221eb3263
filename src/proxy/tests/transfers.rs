//! Large transfers and many connections: all data arrives, and no resource leaks.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use socket2::{Domain, Socket, Type};

use super::harness::{
    Backend, LONG, Service, Setup, connect, in_own_process, read_to_end, settings, wait_until,
};
use crate::socket::side::PIPE_SIZE;
use chinthe_config as config;

/// Pseudo-random bytes, in which a misplaced piece is noticed.
fn random_bytes(length: usize) -> Arc<[u8]> {
    let mut state = 1_u32;
    let next = |_| {
        state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        (state >> 24) as u8
    };
    (0..length).map(next).collect()
}

/// Reads to the end of the stream and compares.
fn assert_receives(stream: &mut TcpStream, expected: &[u8]) {
    let mut buffer = vec![0; 128 * 1024];
    let mut position = 0;
    loop {
        let count = stream.read(&mut buffer).unwrap();
        if count == 0 {
            break;
        }
        assert!(
            expected[position..].starts_with(&buffer[..count]),
            "wrong bytes after position {position}"
        );
        position += count;
    }
    assert_eq!(position, expected.len());
}

/// Calls `action` this many times in total, in eight threads.
fn repeat(times: usize, action: impl Fn() + Sync) {
    let started = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| {
                while started.fetch_add(1, Ordering::Relaxed) < times {
                    action();
                }
            });
        }
    });
}

#[test]
fn a_thousand_downloads_with_an_immediate_end_of_stream_arrive_complete() {
    let bytes = random_bytes(3_000_000);
    let sent = Arc::clone(&bytes);
    let backend = Backend::new(move |mut stream| stream.write_all(&sent).unwrap());
    let service = Setup {
        workers: 2,
        ..Setup::default()
    }
    .start(&[(backend.address, 1)]);
    let address = service.address;
    repeat(1000, || assert_receives(&mut connect(address), &bytes));
    service.wait_until_idle();
    assert_eq!(service.service_counters().bytes.sent, 3_000_000_000);
}

#[test]
fn a_thousand_uploads_that_end_with_a_half_close_are_answered() {
    let bytes = random_bytes(500_000);
    let expected = Arc::clone(&bytes);
    let backend = Backend::new(move |mut stream| {
        assert_receives(&mut stream, &expected);
        stream.write_all(b"got it").unwrap();
    });
    let service = Setup {
        workers: 2,
        ..Setup::default()
    }
    .start(&[(backend.address, 1)]);
    let address = service.address;
    repeat(1000, || {
        let mut client = connect(address);
        client.write_all(&bytes).unwrap();
        client.shutdown(Shutdown::Write).unwrap();
        assert_eq!(read_to_end(&mut client), "got it");
    });
    service.wait_until_idle();
}

#[test]
fn transfers_that_switch_between_copying_and_splicing_arrive_complete() {
    for settings in [
        settings(),
        config::Proxy {
            congestion_control: Some("reno".into()),
            ..settings()
        },
    ] {
        transfer_in_both_directions(settings);
    }
}

fn transfer_in_both_directions(settings: config::Proxy) {
    let bytes = random_bytes(20_000_000);
    let expected = Arc::clone(&bytes);
    let backend = Backend::new(move |mut stream| {
        let mut sender = stream.try_clone().unwrap();
        let sent = Arc::clone(&expected);
        let sending = std::thread::spawn(move || {
            let (large, rest) = sent.split_at(8_000_000);
            sender.write_all(large).unwrap();
            let (small, rest) = rest.split_at(100_000);
            for piece in small.chunks(500) {
                sender.write_all(piece).unwrap();
                #[expect(
                    clippy::disallowed_methods,
                    reason = "the pieces have to arrive separately"
                )]
                std::thread::sleep(Duration::from_micros(100));
            }
            sender.write_all(rest).unwrap();
            sender.shutdown(Shutdown::Write).unwrap();
        });
        assert_receives(&mut stream, &expected);
        sending.join().unwrap();
    });
    let service = Setup {
        settings,
        ..Setup::default()
    }
    .start(&[(backend.address, 1)]);
    let mut client = service.connect();
    let mut sender = client.try_clone().unwrap();
    let sent = Arc::clone(&bytes);
    let sending = std::thread::spawn(move || {
        sender.write_all(&sent).unwrap();
        sender.shutdown(Shutdown::Write).unwrap();
    });
    assert_receives(&mut client, &bytes);
    sending.join().unwrap();
    service.wait_until_idle();
}

#[test]
fn urgent_data_does_not_stop_a_large_transfer() {
    let bytes = random_bytes(30_000_000);
    let sent = Arc::clone(&bytes);
    let backend = Backend::new(move |mut stream| {
        let (before, after) = sent.split_at(15_000_000);
        stream.write_all(before).unwrap();
        // The urgent byte is not part of the stream, but reads stop at its position.
        rustix::net::send(&stream, b"!", rustix::net::SendFlags::OOB).unwrap();
        stream.write_all(after).unwrap();
    });
    let service = Service::start(&[(backend.address, 1)]);
    assert_receives(&mut service.connect(), &bytes);
}

#[test]
fn a_slow_reader_stops_its_sender_and_later_receives_everything() {
    let (backend, connections) = Backend::manual();
    let service = Service::start(&[(backend.address, 1)]);
    let mut client = service.connect();
    let mut server = connections.recv_timeout(LONG).unwrap();
    server
        .set_write_timeout(Some(Duration::from_secs(1)))
        .unwrap();
    let chunk = vec![7; 64 * 1024];
    let mut sent = 0;
    while let Ok(count) = server.write(&chunk) {
        sent += count;
    }
    // The socket buffers of two connections, and one pipe between them.
    let max = 2 * (max_kernel_buffer("tcp_rmem") + max_kernel_buffer("tcp_wmem")) + PIPE_SIZE;
    assert!(sent <= max, "{sent} bytes in flight, more than {max}");
    assert!(
        sent > PIPE_SIZE,
        "only {sent} bytes in flight: the data was not spliced"
    );
    drop(server);
    let mut received = 0;
    let mut buffer = vec![0; 64 * 1024];
    loop {
        match client.read(&mut buffer).unwrap() {
            0 => break,
            count => received += count,
        }
    }
    assert_eq!(received, sent);
}

/// The largest socket buffer that the kernel allows, in bytes.
fn max_kernel_buffer(name: &str) -> usize {
    let text = std::fs::read_to_string(format!("/proc/sys/net/ipv4/{name}")).unwrap();
    text.split_whitespace().last().unwrap().parse().unwrap()
}

#[test]
fn more_slow_readers_than_pipes_receive_everything() {
    let bytes = random_bytes(3_000_000);
    let sent = Arc::clone(&bytes);
    let backend = Backend::new(move |mut stream| {
        let _ = stream.write_all(&sent);
    });
    let service = Service::start(&[(backend.address, 1)]);
    let mut clients: Vec<TcpStream> = (0..100)
        .map(|_| connect_with_small_buffer(service.address))
        .collect();
    wait_until(|| service.backend_counters(0).connections == 100);
    for client in &mut clients {
        assert_receives(client, &bytes);
    }
    drop(clients);
    service.wait_until_idle();
}

/// A client whose receive buffer fills up quickly.
fn connect_with_small_buffer(address: SocketAddr) -> TcpStream {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    socket.set_recv_buffer_size(4096).unwrap();
    socket.connect(&address.into()).unwrap();
    socket.set_read_timeout(Some(LONG)).unwrap();
    socket.into()
}

/// The second 50,000 connections need no more memory than the first. In its own process, because
/// memory and file descriptors are those of the whole process.
#[test]
#[ignore = "it takes long without optimization: tests/run --long"]
fn a_hundred_thousand_connections_leak_neither_file_descriptors_nor_memory() {
    in_own_process(
        "tests::transfers::a_hundred_thousand_connections_leak_neither_file_descriptors_nor_memory",
        || {
            const HALF: usize = 50_000;
            // Each pair of addresses has too few ports, because closed connections block theirs for
            // a minute.
            let backends: Vec<_> = (0..4).map(|_| (answering_backend(), 1)).collect();
            let service = Setup {
                workers: 2,
                ..Setup::default()
            }
            .start(&backends);
            let address = service.address;
            let number = AtomicUsize::new(0);
            let exchange = || {
                let source = 1 + number.fetch_add(1, Ordering::Relaxed) % 8;
                let mut client = connect_from([127, 9, 0, source as u8].into(), address);
                client.write_all(b"?").unwrap();
                assert_eq!(read_to_end(&mut client), "!");
            };
            let descriptors = open_descriptors();
            repeat(HALF, exchange);
            service.wait_until_idle();
            let before = resident_memory();
            repeat(HALF, exchange);
            service.wait_until_idle();
            let after = resident_memory();
            assert_eq!(service.shares(), [25_000; 4]);
            assert!(
                after <= before + (1 << 20),
                "memory grew from {before} to {after} bytes"
            );
            // The proxy counts a connection as closed just before it closes the sockets.
            wait_until(|| open_descriptors() == descriptors);
        },
    );
}

/// A backend that answers one connection after the other until the process ends.
fn answering_backend() -> SocketAddr {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            stream.read_exact(&mut [0]).unwrap();
            stream.write_all(b"!").unwrap();
        }
    });
    address
}

fn connect_from(source: Ipv4Addr, address: SocketAddr) -> TcpStream {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    socket.bind(&SocketAddr::from((source, 0)).into()).unwrap();
    socket.connect(&address.into()).unwrap();
    socket.set_read_timeout(Some(LONG)).unwrap();
    socket.into()
}

fn open_descriptors() -> usize {
    std::fs::read_dir("/proc/self/fd").unwrap().count()
}

/// In bytes.
fn resident_memory() -> u64 {
    let text = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = text
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:"))
        .unwrap();
    1024 * line.trim().trim_end_matches(" kB").parse::<u64>().unwrap()
}
