//! Measures how many TLS requests an unchanged haproxy on three nodes serves, with `active = "all"`
//! and with keepalived: `cargo bench --bench proxy -- --local-ports`.
//!
//! Each haproxy has a tenth of a core, so that the nodes are the limit and not this machine. Each
//! request has a connection and a full handshake of its own. keepalived has its defaults, and a
//! second VIP in front of the same three processes.

use std::fs;
use std::io::{self, Read, Write};
use std::net::SocketAddr;
use std::process::Stdio;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use chinthe_lab::{ConfigSource, Lab, Sandbox};

use crate::contenders::missing;
use crate::current_haproxy::is_installed;
use crate::report::median;
use crate::scale::{Quotas, await_shares, let_serve, with_quotas};
use crate::tls::Connector;

const NODES: usize = 3;
const CLIENTS: usize = 48;
const OUR_VIP: ([u8; 4], u16) = ([192, 168, 56, 69], 443);
const THEIR_VIP: ([u8; 4], u16) = ([192, 168, 56, 70], 443);

const CHINTHE: &str = "
[cluster]
name = 'bench'
nodes = { ha1 = '192.168.56.21', ha2 = '192.168.56.22', ha3 = '192.168.56.23' }

[[vip]]
name = 'web'
address = '192.168.56.69'
priority = { ha1 = 101 }
active = 'all'
local_ports = [443]
";

const KEEPALIVED: &str = "
vrrp_instance web {
    interface eth1
    virtual_router_id 70
    virtual_ipaddress {
        192.168.56.70
    }
}
";

const HAPROXY: &str = "
global
    nbthread 1
    maxconn 1000
frontend www
    mode http
    timeout client 30s
    bind :443 ssl crt /run/chinthe/www.pem
    http-request return status 200 content-type text/plain string done
";

pub(crate) fn main(rounds: usize, window: Duration) -> Result<()> {
    let programs = ["haproxy", "keepalived", "openssl"];
    match programs.into_iter().find(|program| !is_installed(program)) {
        Some(program) => missing(program),
        None => with_quotas(|sandbox, quotas| measure(sandbox, quotas, rounds, window)),
    }
}

fn measure(sandbox: Sandbox, quotas: &Quotas, rounds: usize, window: Duration) -> Result<()> {
    let pem = sandbox.directory().join("www.pem");
    let tls = Connector::with_new_certificate(&pem).map_err(|error| anyhow!(error))?;
    let lab = Lab::builder(sandbox)
        .program(env!("CARGO_BIN_EXE_chinthe"))
        .nodes(NODES)
        .config(ConfigSource::Text(CHINTHE.into()))
        .start()?;
    for (index, node) in lab.nodes().iter().enumerate() {
        let machine = node.machine();
        fs::copy(&pem, machine.run_directory().join("www.pem"))?;
        fs::write(machine.run_directory().join("haproxy.cfg"), HAPROXY)?;
        fs::write(machine.run_directory().join("keepalived.conf"), KEEPALIVED)?;
        // Both programs end with the sandbox.
        let start = |program, arguments: &str| {
            let mut command = machine.command(program);
            command
                .args(arguments.split(' '))
                .stderr(Stdio::null())
                .spawn()
        };
        let haproxy = start("haproxy", "-db -f /run/chinthe/haproxy.cfg")?;
        quotas.limit_process(index, haproxy.id())?;
        start(
            "keepalived",
            "-nP -f /run/chinthe/keepalived.conf -p /run/chinthe/k.pid -r /run/chinthe/v.pid",
        )?;
    }
    await_shares(&lab, NODES)?;
    let client = lab.machine("client")?.namespace();
    lab.wait_for("keepalived's VIP", Duration::from_secs(30), || {
        client.within(|| request(&tls, THEIR_VIP.into())).is_ok()
    })?;

    let rate = |vip: ([u8; 4], u16)| client.within(|| count_requests(&tls, vip.into(), window));
    let mut rates = Vec::new();
    for _ in 0..rounds {
        let keepalived = rate(THEIR_VIP)?;
        let_serve(&lab, 1)?;
        let one = rate(OUR_VIP)?;
        let_serve(&lab, NODES)?;
        let all = rate(OUR_VIP)?;
        rates.push([keepalived, one, all, all / one, all / keepalived]);
    }
    let labels = [
        "requests per second, keepalived",
        "requests per second, 1 node",
        "requests per second, 3 nodes",
        "3 nodes to 1",
        "3 nodes to keepalived",
    ];
    for (column, label) in labels.into_iter().enumerate() {
        let figure = median(rates.iter().map(|round| round[column]).collect());
        println!("{label:32}{:10.2}", figure.unwrap_or_default());
    }
    Ok(())
}

/// Lets all clients send requests for the time `window`. Returns the requests per second.
fn count_requests(tls: &Connector, vip: SocketAddr, window: Duration) -> io::Result<f64> {
    let began = Instant::now();
    let client = || {
        let mut count = 0.0;
        while began.elapsed() < window {
            request(tls, vip)?;
            count += 1.0;
        }
        Ok(count)
    };
    let count: io::Result<f64> = thread::scope(|scope| {
        let clients: Vec<_> = (0..CLIENTS).map(|_| scope.spawn(client)).collect();
        let counts = clients.into_iter().map(thread::ScopedJoinHandle::join);
        counts.map(|count| count.expect("no client panics")).sum()
    });
    Ok(count? / began.elapsed().as_secs_f64())
}

fn request(tls: &Connector, vip: SocketAddr) -> io::Result<()> {
    let mut stream = tls.connect(vip)?;
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
    let mut status = [0; 12];
    stream.read_exact(&mut status)?;
    if status.ends_with(b" 200") {
        Ok(())
    } else {
        Err(io::Error::other("haproxy has refused a request"))
    }
}
