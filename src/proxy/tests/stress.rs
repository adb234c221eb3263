//! Random behaviour of both sides, and a lack of file descriptors.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use rustix::process::{Resource, Rlimit, setrlimit};

use super::harness::{
    Backend, LONG, Service, Setup, connect, exchange_byte, in_own_process, reset, wait_until,
};

/// Does three things that peers do to each other, chosen by `seed`, and closes the connection.
fn misbehave(mut stream: TcpStream, seed: usize) {
    let mut buffer = [0; 1000];
    for step in 0..3 {
        // Errors are expected, because the other side misbehaves too.
        match (seed >> (3 * step)) % 8 {
            0 | 1 => drop(stream.write_all(&vec![7; 100_000])),
            2 | 3 => drop(stream.write_all(b"hello")),
            4 => drop(stream.shutdown(Shutdown::Write)),
            5 => {
                stream
                    .set_read_timeout(Some(Duration::from_millis(5)))
                    .unwrap();
                let _ = stream.read(&mut buffer);
                stream.set_read_timeout(Some(LONG)).unwrap();
            }
            6 => return reset(stream),
            _ => return,
        }
    }
    // Sending the end of the stream first prevents that both sides wait for each other.
    let _ = stream.shutdown(Shutdown::Write);
    while stream.read(&mut buffer).is_ok_and(|count| count > 0) {}
}

#[test]
fn random_behaviour_of_both_sides_leaves_no_connection_open() {
    const CLIENTS: usize = 1024;
    let number = AtomicUsize::new(0);
    let backend = Backend::new(move |stream| {
        misbehave(
            stream,
            number
                .fetch_add(1, Ordering::Relaxed)
                .wrapping_mul(0x9E37_79B9)
                >> 3,
        );
    });
    let service = Setup {
        workers: 2,
        ..Setup::default()
    }
    .start(&[(backend.address, 1)]);
    let address = service.address;
    std::thread::scope(|scope| {
        for first in (0..CLIENTS).step_by(32) {
            let clients: Vec<_> = (first..first + 32)
                .map(|number| scope.spawn(move || misbehave(connect(address), number * 7 % 512)))
                .collect();
            for client in clients {
                client.join().unwrap();
            }
        }
    });
    // A client that closes early may be rejected before its backend is connected.
    wait_until(|| service.shares()[0] + rejected(&service) == CLIENTS as u64);
    service.wait_until_idle();
}

fn rejected(service: &Service) -> u64 {
    service.service_counters().rejected.iter().sum()
}

/// In its own process, because the limit of open files applies to the whole process.
#[test]
fn without_file_descriptors_clients_wait_and_the_worker_sleeps() {
    let this = "tests::stress::without_file_descriptors_clients_wait_and_the_worker_sleeps";
    in_own_process(this, use_all_descriptors);
}

fn use_all_descriptors() {
    setrlimit(
        Resource::Nofile,
        Rlimit {
            current: Some(64),
            maximum: Some(64),
        },
    )
    .unwrap();
    let echo = Backend::echo();
    let service = Setup::default().start(&[(echo.address, 1)]);

    let mut files = Vec::new();
    while let Ok(file) = std::fs::File::open("/dev/null") {
        files.push(file);
    }
    files.pop();
    let mut client = service.connect();
    client.write_all(b"a").unwrap();
    wait_until(|| service.counters().accept_pauses >= 1);
    let loops = service.proxy.loop_counts()[0];
    let pauses = service.counters().accept_pauses;
    wait_until(|| service.counters().accept_pauses >= pauses + 3);
    let loops = service.proxy.loop_counts()[0] - loops;
    let pauses = service.counters().accept_pauses - pauses;
    assert!(loops <= 4 * pauses, "{loops} loops for {pauses} pauses");

    // One descriptor for the client and none for its backend: the client is rejected and counted.
    files.pop();
    client.read_exact(&mut [0]).unwrap_err();
    assert_eq!(rejected(&service), 1);

    files.clear();
    exchange_byte(&mut service.connect());
}
