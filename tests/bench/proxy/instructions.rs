//! Counts the instructions of a request and of a connection with valgrind. Unlike times, they don't
//! depend on other programs on the machine.
//!
//! This program starts itself again under valgrind as the proxy. The difference between a short and
//! a longer run is the cost of the additional requests, without start and end.

use std::fmt::Write as _;
use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use chinthe_config::{self as config, Timeouts};
use chinthe_core::{BackendId, ServiceId};
use chinthe_proxy::{Plan, Pool, PoolTarget, Pools, Proxy, ServicePlan, SourceLimits, listen};

use crate::contenders::missing;
use crate::current_haproxy::is_installed;
use crate::load::{ANSWER, REQUEST};

/// The first argument that starts this program as the counted proxy.
pub(crate) const ROLE: &str = "counted-proxy";

const SERVICE: ServiceId = ServiceId(0);
const BACKEND: BackendId = BackendId(0);

/// The recorded numbers of instructions.
const RECORD: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/tests/bench/proxy/instructions.txt"
);

/// The allowed difference from the record. Another compiler can change some percent.
const TOLERANCE: f64 = 0.10;

/// The numbers of requests and connections in the short and the longer run.
const FEW: usize = 200;
const MANY: usize = 1200;

/// The number of measurements.
const RUNS: usize = 5;
/// How often the measurements are repeated while the result differs from the record. Events that
/// arrive one by one instead of together can cost a whole series of runs more, but not all series.
const SERIES: usize = 6;

/// Counts the instructions and compares them with the record, or writes a new one.
pub(crate) fn main(record: bool, directory: &Path) -> Result<()> {
    if !is_installed("valgrind") {
        return missing("valgrind");
    }
    if record {
        let text = Counts::default().measure(directory)?.iter().fold(
            String::new(),
            |mut all, (name, found)| {
                let _ = writeln!(all, "{name} {found}");
                all
            },
        );
        fs::write(RECORD, &text)?;
        println!("recorded:\n{text}");
        return Ok(());
    }
    let recorded = fs::read_to_string(RECORD).context(RECORD)?;
    let mut counts = Counts::default();
    let mut wrong = Vec::new();
    for _ in 0..SERIES {
        wrong.clear();
        for (name, found) in counts.measure(directory)? {
            let line = recorded.lines().find_map(|line| line.strip_prefix(name));
            let expected: u64 = line
                .with_context(|| format!("no record of `{name}`"))?
                .trim()
                .parse()?;
            let ratio = found as f64 / expected as f64;
            println!("a {name}: {found} instructions, {ratio:.3} of the {expected} on record");
            if !(1.0 - TOLERANCE..=1.0 + TOLERANCE).contains(&ratio) {
                wrong.push(name);
            }
        }
        if wrong.is_empty() {
            break;
        }
    }
    ensure!(
        wrong.is_empty(),
        "{} changed by more than {:.0} %; if that is meant: cargo bench --bench proxy -- --record-instructions",
        wrong.join(", "),
        TOLERANCE * 100.0
    );
    Ok(())
}

/// The lowest instruction counts so far. Events that arrive together cost less, so the lowest count
/// of a run is the closest to the cost of the code alone.
#[derive(Default)]
struct Counts {
    few: Option<u64>,
    many_requests: Option<u64>,
    many_connections: Option<u64>,
}

impl Counts {
    /// Counts another series of runs. Returns the cost of one request and of one connection.
    fn measure(&mut self, directory: &Path) -> Result<[(&'static str, u64); 2]> {
        for _ in 0..RUNS {
            for (lowest, requests, connections) in [
                (&mut self.few, FEW, FEW),
                (&mut self.many_requests, MANY, FEW),
                (&mut self.many_connections, FEW, MANY),
            ] {
                let found = count(requests, connections, directory)?;
                *lowest = Some(lowest.map_or(found, |lowest| lowest.min(found)));
            }
        }
        let each = |many: Option<u64>| {
            many.unwrap_or_default()
                .saturating_sub(self.few.unwrap_or_default())
                / (MANY - FEW) as u64
        };
        Ok([
            ("request", each(self.many_requests)),
            ("connection", each(self.many_connections)),
        ])
    }
}

/// The instructions of a run with so many requests on one connection and so many connections with
/// one request each.
fn count(requests: usize, connections: usize, directory: &Path) -> Result<u64> {
    let backend = backend()?;
    let out = directory.join("callgrind");
    let mut valgrind = Command::new("valgrind")
        .args(["--tool=callgrind", "--quiet"])
        .arg(format!("--callgrind-out-file={}", out.display()))
        .arg(std::env::current_exe()?)
        .args([ROLE, &backend.to_string()])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .context("valgrind")?;
    let mut address = String::new();
    BufReader::new(valgrind.stdout.take().context("its output")?).read_line(&mut address)?;
    let address: SocketAddr = address
        .trim()
        .parse()
        .context("the proxy under valgrind didn't start")?;

    let mut client = connect(address)?;
    for _ in 0..requests {
        exchange(&mut client)?;
    }
    drop(client);
    for _ in 0..connections {
        let mut client = connect(address)?;
        exchange(&mut client)?;
        // Wait for the end of each connection before the next one.
        client.shutdown(std::net::Shutdown::Write)?;
        ensure!(client.read(&mut [0])? == 0, "bytes behind the answer");
    }
    // The proxy stops at the end of its input.
    drop(valgrind.stdin.take());
    ensure!(
        valgrind.wait()?.success(),
        "the proxy under valgrind failed"
    );
    let text = fs::read_to_string(&out)?;
    let total = text.lines().find_map(|line| {
        line.strip_prefix("totals:")
            .or(line.strip_prefix("summary:"))
    });
    Ok(total.context("valgrind counted nothing")?.trim().parse()?)
}

fn connect(address: SocketAddr) -> Result<TcpStream> {
    let client = TcpStream::connect(address)?;
    client.set_nodelay(true)?;
    client.set_read_timeout(Some(Duration::from_secs(20)))?;
    Ok(client)
}

fn exchange(client: &mut TcpStream) -> Result<()> {
    client.write_all(&[b'?'; REQUEST])?;
    Ok(client.read_exact(&mut [0; ANSWER])?)
}

/// Starts a backend that answers all requests.
fn backend() -> Result<SocketAddr> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let address = listener.local_addr()?;
    std::thread::spawn(move || {
        for mut stream in listener.incoming().map_while(Result::ok) {
            std::thread::spawn(move || {
                let _ = stream.set_nodelay(true);
                while stream.read_exact(&mut [0; REQUEST]).is_ok() {
                    if stream.write_all(&[b'!'; ANSWER]).is_err() {
                        return;
                    }
                }
            });
        }
    });
    Ok(address)
}

/// Runs the counted proxy. It prints its address and stops at the end of its input.
pub(crate) fn proxy(arguments: &[String]) -> Result<()> {
    let [backend] = arguments else {
        bail!("one backend")
    };
    let bind = |socket: &socket2::Socket, address: SocketAddr| socket.bind(&address.into());
    let listener = listen((Ipv4Addr::LOCALHOST, 0).into(), 64, None, bind)?;
    let address = listener
        .local_addr()?
        .as_socket()
        .context("no IP address")?;
    let minute = Duration::from_secs(60);
    let plan = Plan {
        routes: Vec::new(),
        services: vec![ServicePlan {
            id: SERVICE,
            max_connections: None,
            allow: [].into(),
            deny: [].into(),
            accept_proxy: [].into(),
            keep_port: false,
            replies: true,
            keepalive: None,
            logged: None,
            source_limits: SourceLimits::default(),
            timeouts: Timeouts {
                connect: minute,
                client: minute,
                server: minute,
                client_before_data: None,
                server_before_data: None,
                queue: minute,
            },
            backends: vec![BACKEND],
        }],
    };
    let settings = config::Proxy {
        workers: None,
        max_connections: None,
        backlog: 64,
        congestion_control: None,
    };
    let proxy = Proxy::start(
        plan,
        vec![vec![(SERVICE, listener)]],
        1,
        settings,
        |_| {},
        |_| {},
    )?;
    let target = PoolTarget::new(BACKEND, backend.parse()?, 1);
    let pool = Pool {
        targets: vec![target],
        ..Pool::default()
    };
    let before = proxy.loop_counts();
    proxy.set_pools(Pools::from([(SERVICE, pool.into())]));
    // Two rounds of the worker's loop: the current one and the one that reads the change.
    while proxy
        .loop_counts()
        .iter()
        .zip(&before)
        .any(|(now, before)| *now < before + 2)
    {
        #[expect(clippy::disallowed_methods, reason = "polling needs a pause")]
        std::thread::sleep(Duration::from_millis(50));
    }
    println!("{address}");
    std::io::stdin().read_to_end(&mut Vec::new())?;
    let counters = proxy.stop(Duration::from_secs(5));
    ensure!(
        counters.services[&SERVICE]
            .rejected
            .iter()
            .all(|rejected| *rejected == 0),
        "clients were rejected"
    );
    Ok(())
}
