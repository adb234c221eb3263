//! Measures the queue of a full backend, beside haproxy: `cargo bench --bench proxy -- --queue`.
//!
//! 100 clients share 4 places. Each keeps its place for 0.1 s, and then connects again. A queue
//! that keeps the order and leaves no place empty serves 40 clients per second, and each waits 2.4 s.
//!
//! The last row is a cluster of three serving nodes that share these places. Each has a third of the
//! clients, and a queue of its own.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use crate::Options;
use crate::contenders::{Contender, Running, missing};
use crate::report::median;

const CLIENTS: usize = 100;
const PLACES: usize = 4;
const WORKERS: usize = 8;
/// How long a client keeps its place.
const STAY: Duration = Duration::from_millis(100);
/// Longer than the timeout of the proxies' queues.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(10);
const CONTENDERS: [Contender; 2] = [Contender::Haproxy, Contender::Chinthe];
const ROWS: [&str; 3] = ["haproxy", "chinthe", "3 nodes"];

/// One connection of a client.
struct Visit {
    /// From the connect to the backend's reply, or to the failure.
    wait: Duration,
    is_served: bool,
    /// Whether the wait has ended within the time of the measurement.
    is_in_window: bool,
}

/// The result of one contender in one round.
#[derive(Clone, Copy, Default)]
struct Sample {
    served: f64,
    failed: f64,
    /// In seconds.
    longest_wait: f64,
}

pub(crate) fn main(options: &Options) -> Result<()> {
    if !Contender::Haproxy.is_here() {
        return missing("haproxy");
    }
    let (rounds, window) = options.rounds_and_window();
    let (window, stay) = if options.smoke {
        (window * 2, STAY / 20)
    } else {
        (window * 10, STAY)
    };
    let directory = tempfile::tempdir()?;
    let backend = start_backend()?;
    let mut running = Vec::new();
    for contender in CONTENDERS {
        let mut proxy =
            Running::start_with_limit(contender, WORKERS, backend, PLACES, directory.path())?;
        let address = proxy.address;
        proxy.wait_until(|| Ok(take_place(address).is_ok()), directory.path())?;
        running.push(vec![proxy]);
    }
    let mut nodes = Running::start_three_with_limit(WORKERS, backend, PLACES, directory.path())?;
    for (number, node) in (1..).zip(&mut nodes) {
        let address = node.address;
        let directory = directory.path().join(format!("n{number}"));
        node.wait_until(|| Ok(take_place(address).is_ok()), &directory)?;
    }
    running.push(nodes);
    let mut samples = vec![[Sample::default(); ROWS.len()]; rounds];
    for (round, row) in samples.iter_mut().enumerate() {
        // Each round starts with another contender.
        for index in (round..round + ROWS.len()).map(|index| index % ROWS.len()) {
            row[index] = measure(&running[index], window, stay)?;
        }
    }
    println!(
        "{CLIENTS} clients share {PLACES} places for {stay:?} each, with {WORKERS} workers; medians of {rounds} rounds of {window:?}"
    );
    print_table(&samples);
    Ok(())
}

/// Each round has the samples in the order of [`ROWS`].
fn print_table(rounds: &[[Sample; 3]]) {
    let median_of = |figure: &dyn Fn(&[Sample; 3]) -> f64| {
        median(rounds.iter().map(figure).collect()).unwrap_or_default()
    };
    println!("          served  failed  longest wait");
    for (index, name) in ROWS.into_iter().enumerate() {
        let served = median_of(&|round| round[index].served);
        let failed = median_of(&|round| round[index].failed);
        let wait = median_of(&|round| round[index].longest_wait);
        println!("{name:8}{served:8.0}{failed:8.0}{wait:12.2} s");
    }
    let served = median_of(&|[theirs, ours, _]| ours.served / theirs.served);
    let wait = median_of(&|[theirs, ours, _]| ours.longest_wait / theirs.longest_wait);
    println!("ratio   {served:8.2}{wait:20.2}    chinthe to haproxy");
    let served = median_of(&|[_, one, three]| three.served / one.served);
    let wait = median_of(&|[_, one, three]| three.longest_wait / one.longest_wait);
    println!("ratio   {served:8.2}{wait:20.2}    3 nodes to chinthe");
}

/// Starts an echo server, which ends with this program.
fn start_backend() -> io::Result<SocketAddr> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let address = listener.local_addr()?;
    thread::spawn(move || {
        for stream in listener.incoming().map_while(Result::ok) {
            thread::spawn(move || io::copy(&mut &stream, &mut &stream));
        }
    });
    Ok(address)
}

/// Lets all clients connect for the time `window`, and waits until the queue is empty.
fn measure(proxies: &[Running], window: Duration, stay: Duration) -> Result<Sample> {
    let end = Instant::now() + window;
    let visits: Vec<Visit> = thread::scope(|scope| {
        let start_client = |proxy| scope.spawn(move || run_client(proxy, end, stay));
        let addresses = proxies.iter().map(|proxy| proxy.address).cycle();
        let clients: Vec<_> = addresses.take(CLIENTS).map(start_client).collect();
        clients
            .into_iter()
            .flat_map(|client| client.join().expect("no client panics"))
            .collect()
    });
    ensure!(
        visits.iter().any(|visit| visit.is_served),
        "no client was served"
    );
    let served = visits
        .iter()
        .filter(|visit| visit.is_served && visit.is_in_window);
    let failed = visits.iter().filter(|visit| !visit.is_served);
    let longest_wait = visits.iter().map(|visit| visit.wait).max();
    Ok(Sample {
        served: served.count() as f64,
        failed: failed.count() as f64,
        longest_wait: longest_wait.unwrap_or_default().as_secs_f64(),
    })
}

fn run_client(proxy: SocketAddr, end: Instant, stay: Duration) -> Vec<Visit> {
    let mut visits = Vec::new();
    while visits.is_empty() || Instant::now() < end {
        let began = Instant::now();
        let place = take_place(proxy);
        visits.push(Visit {
            wait: began.elapsed(),
            is_served: place.is_ok(),
            is_in_window: Instant::now() < end,
        });
        #[expect(clippy::disallowed_methods, reason = "the stay is the load")]
        thread::sleep(stay);
        drop(place);
    }
    visits
}

/// Returns a connection on which the backend has replied.
fn take_place(proxy: SocketAddr) -> io::Result<TcpStream> {
    let mut stream = TcpStream::connect_timeout(&proxy, CLIENT_TIMEOUT)?;
    stream.set_read_timeout(Some(CLIENT_TIMEOUT))?;
    stream.write_all(b"?")?;
    stream.read_exact(&mut [0])?;
    Ok(stream)
}
