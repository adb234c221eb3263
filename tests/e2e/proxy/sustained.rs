//! Load that lasts: the source ports of short connections, and the memory of slow transfers.

use std::collections::BTreeMap;
use std::error::Error;
use std::io::{self, Read, Write};
use std::net::{Ipv6Addr, Shutdown, SocketAddr, TcpStream};
use std::ops::RangeInclusive;
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use chinthe_lab::{Lab, Sandbox, is_emulated};

use crate::support::cluster::{self, WAIT_TIMEOUT, is_ready, sum};
use crate::support::echo::{ask_within, listen_on, serve_each, serve_echo};
use crate::support::firewall::nft;
use crate::support::harness::{Outcome, Test, is_installed, test_fn};
use crate::support::host;
use crate::support::problems::{await_problem, problems};
use crate::support::program::Program;

pub(super) const TESTS: &[Test] = &[
    test_fn!(source_ports_in_time_wait_are_used_again_with_both_ip_versions),
    test_fn!(without_timestamps_all_ports_serve_once_and_then_the_status_names_the_shortage).long(),
    test_fn!(a_firewall_that_drops_reused_ports_fails_no_client_and_pauses_the_reuse).heavy(),
    test_fn!(slow_downloads_and_uploads_keep_little_memory_in_the_kernel),
    test_fn!(local_transfers_that_were_fast_at_first_keep_small_receive_buffers).long(),
];

/// The node's services, whose backend is web1 by IPv4 and by IPv6.
const OVER_IPV4: u16 = 80;
const OVER_IPV6: u16 = 81;
const BACKEND_PORT: u16 = 9100;

/// Starts one node with this range of source ports.
fn start(sandbox: Sandbox, ports: RangeInclusive<u16>) -> Result<Lab, Box<dyn Error>> {
    let service = |port, backend| {
        format!(
            "[[service]]\nname = 'port{port}'\nlisten = ['0.0.0.0:{port}']\ncheck = {{ type = 'none' }}\n\
             backend = [{{ name = 'web1', address = '{backend}:{BACKEND_PORT}' }}]\n"
        )
    };
    let config = format!(
        "[cluster]\nname = 'myweb'\nseeds = []\nnodes = {{ ha1 = '192.168.56.21' }}\n[proxy]\nworkers = 2\n{}{}",
        service(OVER_IPV4, "192.168.56.11"),
        service(OVER_IPV6, "[fd56::11]")
    );
    let builder = cluster::with_file(sandbox, config).nodes(1).backends(1);
    let lab = builder.without_daemons().start()?;
    let ha1 = lab.node("ha1")?;
    let range = format!("{} {}", ports.start(), ports.end());
    host::set(ha1.machine(), "ipv4/ip_local_port_range", &range)?;
    let reserved = (ports.start() + 1).to_string();
    host::set(ha1.machine(), "ipv4/ip_local_reserved_ports", &reserved)?;
    ha1.start()?;
    lab.wait_for("ha1 to be ready", WAIT_TIMEOUT, || is_ready(ha1))?;
    Ok(lab)
}

/// Starts a backend that closes after its client. It sends the source port of each connection to the
/// channel, with the time of its arrival.
fn serve(lab: &Lab) -> Result<mpsc::Receiver<(u16, Instant)>, Box<dyn Error>> {
    let listener = listen_on(lab.machine("web1")?, (Ipv6Addr::UNSPECIFIED, BACKEND_PORT))?;
    let (sender, arrivals) = mpsc::channel();
    serve_each(listener, move |stream| {
        let _ = sender.send((stream.peer_addr()?.port(), Instant::now()));
        io::copy(&mut &stream, &mut &stream).map(drop)
    });
    Ok(arrivals)
}

fn service_address(lab: &Lab, port: u16) -> Result<SocketAddr, Box<dyn Error>> {
    Ok((lab.machine("ha1")?.address(), port).into())
}

/// Sends clients that close first, one after the other. Fails if one is not served.
fn send_clients(lab: &Lab, port: u16, count: usize) -> Outcome {
    let address = service_address(lab, port)?;
    let send = |number| {
        let mut stream = TcpStream::connect(address)?;
        ask_within(&stream, WAIT_TIMEOUT)
            .map_err(|error| io::Error::other(format!("client {number}: {error}")))?;
        stream.shutdown(Shutdown::Write)?;
        stream.read_to_end(&mut Vec::new()).map(drop)
    };
    let client = lab.machine("client")?.namespace();
    Ok(client.within(|| (0..count).try_for_each(send))?)
}

fn source_ports_in_time_wait_are_used_again_with_both_ip_versions(sandbox: Sandbox) -> Outcome {
    let ports = if is_emulated() {
        50_000..=50_011
    } else {
        50_000..=50_099
    };
    let lab = start(sandbox, ports.clone())?;
    let arrivals = serve(&lab)?;
    for service in [OVER_IPV4, OVER_IPV6] {
        send_clients(&lab, service, 2 * ports.len())?;
        let mut by_port = BTreeMap::<u16, Vec<Instant>>::new();
        for (port, at) in arrivals.try_iter() {
            by_port.entry(port).or_default().push(at);
        }
        assert!(by_port.keys().all(|port| ports.contains(port)));
        assert!(!by_port.contains_key(&50_001), "a reserved port was used");
        by_port.retain(|_, times| times.len() > 1);
        assert!(
            (1..=ports.len() / 2).contains(&by_port.len()),
            "{by_port:?}"
        );
        for pair in by_port.values().flat_map(|times| times.windows(2)) {
            assert!(pair[1] - pair[0] >= Duration::from_secs(1), "{pair:?}");
        }
    }
    let backend = lab.machine("web1")?.namespace();
    let counters = backend.within(|| std::fs::read_to_string("/proc/thread-self/net/snmp"))?;
    let mut tcp = counters.lines().filter(|line| line.starts_with("Tcp:"));
    let (names, values) = tcp.next().zip(tcp.next()).ok_or("no counters of TCP")?;
    let mut tcp = names.split(' ').zip(values.split(' '));
    assert!(tcp.any(|pair| pair == ("EstabResets", "0")), "{counters}");
    Ok(())
}

fn without_timestamps_all_ports_serve_once_and_then_the_status_names_the_shortage(
    sandbox: Sandbox,
) -> Outcome {
    let lab = start(sandbox, 50_000..=50_099)?;
    let ha1 = lab.node("ha1")?;
    host::set(lab.machine("web1")?, "ipv4/tcp_timestamps", "0")?;
    serve_echo(listen_on(
        lab.machine("web1")?,
        (Ipv6Addr::UNSPECIFIED, BACKEND_PORT),
    )?);
    send_clients(&lab, OVER_IPV4, 40)?;
    // The proxy tries to reuse these ports after a second, and the kernel refuses that.
    let since = Instant::now();
    lab.wait_for("the ports to wait", WAIT_TIMEOUT, || {
        since.elapsed() > Duration::from_secs(1)
    })?;
    send_clients(&lab, OVER_IPV4, 59)?;
    assert!(sum(ha1, "chinthe_backend_connect_failures_total", &[])? < 1.0);

    assert!(send_clients(&lab, OVER_IPV4, 1).is_err());
    await_problem(&lab, "ha1", "few_source_ports", &["port80/web1"])?;
    assert_eq!(problems(ha1)?.len(), 1, "{:?}", problems(ha1)?);
    Ok(())
}

fn a_firewall_that_drops_reused_ports_fails_no_client_and_pauses_the_reuse(
    sandbox: Sandbox,
) -> Outcome {
    if !is_installed("nft", "nftables") {
        return Ok(());
    }
    let lab = start(sandbox, 40_000..=43_999)?;
    let ha1 = lab.node("ha1")?;
    let _arrivals = serve(&lab)?;
    let rules = format!(
        "table inet middlebox {{
            set seen {{ type inet_service; flags dynamic; }}
            chain input {{
                type filter hook input priority 0;
                tcp dport {BACKEND_PORT} tcp flags syn tcp sport @seen drop
                tcp dport {BACKEND_PORT} tcp flags fin add @seen {{ tcp sport }}
            }}
        }}"
    );
    nft(lab.machine("web1")?, &[&rules])?;
    send_clients(&lab, OVER_IPV4, 2500)?;
    // A fast machine serves these clients in less than the second that a port waits before its reuse.
    let since = Instant::now();
    lab.wait_for("the ports to wait", WAIT_TIMEOUT, || {
        since.elapsed() > Duration::from_secs(1)
    })?;
    send_clients(&lab, OVER_IPV4, 300)?;
    lab.wait_for("the pause of the reuse", WAIT_TIMEOUT, || {
        ha1.log_text().contains("reuses none")
    })?;
    let retries = sum(ha1, "chinthe_service_connect_retries_total", &[])?;
    assert!((1.0..100.0).contains(&retries), "{retries} retries");
    assert_eq!(problems(ha1)?, []);
    Ok(())
}

fn slow_downloads_and_uploads_keep_little_memory_in_the_kernel(sandbox: Sandbox) -> Outcome {
    let queues = queues_of_stopped_transfers(sandbox, 0)?;
    let mean = queues.iter().sum::<usize>() / (2 * EACH);
    assert!(mean < 500_000, "{queues:?}");
    Ok(())
}

/// A video player reads in this way.
fn local_transfers_that_were_fast_at_first_keep_small_receive_buffers(sandbox: Sandbox) -> Outcome {
    let queues = queues_of_stopped_transfers(sandbox, 50_000_000)?;
    let mut receive_queues = queues.iter().step_by(2);
    assert!(receive_queues.all(|bytes| *bytes < 3_500_000), "{queues:?}");
    Ok(())
}

/// The number of downloads, and that of uploads.
const EACH: usize = 5;

/// The bytes in the receive queue and the send queue of each of the node's sockets, after the receiver
/// of each transfer has read `fast_bytes` and stopped.
fn queues_of_stopped_transfers(
    sandbox: Sandbox,
    fast_bytes: u64,
) -> Result<Vec<usize>, Box<dyn Error>> {
    let lab = start(sandbox, 50_000..=50_099)?;
    // The first byte selects the direction.
    let receive = move |stream: &TcpStream| io::copy(&mut stream.take(fast_bytes), &mut io::sink());
    let send_endlessly = |mut stream: &TcpStream| io::copy(&mut io::repeat(0), &mut stream);
    let listener = listen_on(lab.machine("web1")?, (Ipv6Addr::UNSPECIFIED, BACKEND_PORT))?;
    let (keep, stopped_uploads) = mpsc::channel();
    serve_each(listener, move |mut stream| {
        let mut direction = [0];
        stream.read_exact(&mut direction)?;
        if direction == *b"d" {
            send_endlessly(&stream)?;
        }
        receive(&stream)?;
        keep.send(stream).map_err(io::Error::other)
    });
    let address = service_address(&lab, OVER_IPV4)?;
    let client = lab.machine("client")?.namespace();
    let mut stopped = Vec::new();
    for _ in 0..EACH {
        let mut download = client.within(|| TcpStream::connect(address))?;
        download.write_all(b"d")?;
        receive(&download)?;
        stopped.push(download);
        let upload = client.within(|| TcpStream::connect(address))?;
        thread::spawn(move || send_endlessly(&upload));
        stopped.push(stopped_uploads.recv_timeout(WAIT_TIMEOUT)?);
    }
    let ha1 = lab.machine("ha1")?;
    let (mut before, mut queues) = (Vec::new(), Vec::new());
    lab.wait_for("the transfers to stand still", WAIT_TIMEOUT, || {
        let mut ss = ha1.command("ss");
        let listing = ss.args(["-tnH", "state", "established"]).succeed();
        let listing = listing.unwrap_or_default();
        let numbers = listing.split_whitespace().flat_map(str::parse::<usize>);
        before = std::mem::replace(&mut queues, numbers.collect());
        // Each transfer has a receive queue and a send queue that are full.
        queues == before && queues.iter().filter(|bytes| **bytes > 0).count() == 4 * EACH
    })?;
    Ok(queues)
}
