//! How long the questions about clients take: `cargo bench --bench proxy -- --clients`.
//!
//! Eight nodes have 9,000 connections: spread evenly, and then all on one. The last node is asked. The
//! first row has no question, and shows how late the control loops are anyway.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use chinthe_lab::{Lab, Node, Sandbox, holds_within};
use socket2::{Domain, Socket, Type};

use crate::Options;
use crate::lateness::lateness;

const SERVICE: &str = "[[service]]\nname = 'db'\nlisten = ['81']\ntimeout = { client = '1h', server = '1h' }\n\
    check = { interval = '1m' }\nbackend = [{ name = 'a', address = '192.168.56.11:9001' }]\n";
/// The clients have the addresses from this one upwards.
const FIRST_CLIENT: Ipv4Addr = Ipv4Addr::new(192, 168, 56, 130);
const CLIENTS: usize = 100;
const LIMIT: Duration = Duration::from_secs(1);
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) fn measure(sandbox: Sandbox, options: &Options) -> Result<()> {
    let (rounds, _) = options.rounds_and_window();
    let (nodes, connections) = if options.smoke { (2, 400) } else { (8, 9000) };
    chinthe_proxy::raise_open_files_limit();
    let builder = Lab::builder(sandbox).program(env!("CARGO_BIN_EXE_chinthe"));
    let lab = builder.nodes(nodes).without_daemons().start()?;
    let listener = lab
        .machine("web1")?
        .namespace()
        .within(|| TcpListener::bind("0.0.0.0:9001"))?;
    socket2::SockRef::from(&listener).listen(4096)?;
    let (sender, accepted) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        listener
            .incoming()
            .try_for_each(|stream| sender.send(stream))
    });
    let client =
        |number: usize| Ipv4Addr::from_bits(FIRST_CLIENT.to_bits() + (number % CLIENTS) as u32);
    for number in 0..CLIENTS {
        lab.machine("client")?.add_address(client(number), 32)?;
    }
    for node in lab.nodes() {
        fs::write(node.config(), fs::read_to_string(node.config())? + SERVICE)?;
        node.start()?;
    }
    let asked = lab.nodes().last().context("there is no node")?;
    lab.wait_for("the cluster", WAIT_TIMEOUT, || run(asked, "status").is_ok())?;

    println!(
        "| connections on | command | median | longest | control loops at most this late | datagrams dropped |"
    );
    println!("|---|---|---|---|---|---|");
    let targets: Vec<_> = lab
        .nodes()
        .iter()
        .map(|node| node.machine().address())
        .collect();
    for serving in [nodes, 1] {
        let connect = |number: usize| {
            let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
            socket.bind(&SocketAddr::from((client(number), 0)).into())?;
            socket.connect(&SocketAddr::from((targets[number % serving], 81)).into())?;
            Ok(TcpStream::from(socket))
        };
        let _open: Vec<_> = lab
            .machine("client")?
            .namespace()
            .within(|| (0..connections).map(connect).collect())?;
        lab.wait_for("the connections", WAIT_TIMEOUT, || {
            run(asked, "connections db --backend a")
                .is_ok_and(|list| list.lines().count() == 1 + connections)
        })?;
        for command in ["", "connections", "connections --json", "clients"] {
            let before = (lateness(&lab)?, dropped_datagrams(&lab)?);
            let mut times = Vec::new();
            for _ in 0..rounds {
                let began = Instant::now();
                ensure!(command.is_empty() || !run(asked, command)?.contains("are not listed"));
                times.push(began.elapsed());
                holds_within(Duration::from_millis(200), || false);
            }
            times.sort();
            let grown = lateness(&lab)?
                .into_iter()
                .zip(before.0)
                .filter(|(after, before)| after != before);
            let latest = grown.map(|((bound, _), _)| bound).fold(0.0, f64::max) * 1000.0;
            let (median, longest) = (times[rounds / 2], times[rounds - 1]);
            println!(
                "| {serving} of {nodes} nodes | {command} | {} ms | {} ms | {latest} ms | {} |",
                median.as_millis(),
                longest.as_millis(),
                dropped_datagrams(&lab)? - before.1
            );
            ensure!(
                options.smoke || longest <= LIMIT,
                "`{command}` has taken more than {LIMIT:?}"
            );
        }
        ensure!(
            run(asked, "block 192.168.56.128/25 --force")?
                .ends_with(&format!("ended: {connections}\n"))
        );
        run(asked, "unblock 192.168.56.128/25")?;
        // This closes the backend's sockets.
        accepted.try_iter().for_each(drop);
    }
    Ok(())
}

fn run(node: &Node, words: &str) -> Result<String> {
    let output = node.command().args(words.split(' ')).output()?;
    ensure!(
        output.status.success(),
        "{words}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8(output.stdout)?)
}

/// The datagrams for which the nodes' sockets had no room. They could have been advertisements.
fn dropped_datagrams(lab: &Lab) -> Result<u64> {
    let of_node = |node: &Node| {
        let counters = node
            .machine()
            .namespace()
            .within(|| fs::read_to_string("/proc/thread-self/net/snmp"))?;
        let mut lines = counters
            .lines()
            .filter(|line| line.starts_with("Udp: "))
            .map(str::split_whitespace);
        let (names, values) = lines
            .next()
            .zip(lines.next())
            .context("UDP has no counters")?;
        let found = names.zip(values).find(|(name, _)| *name == "RcvbufErrors");
        Ok(found.context("a counter is missing")?.1.parse::<u64>()?)
    };
    lab.nodes().iter().map(of_node).sum()
}
