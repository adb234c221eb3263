//! An unchanged haproxy or nginx with TLS on three nodes: `local_ports` with `active = "all"`.
//!
//! The clients ask for an HTTP upgrade, as for a WebSocket, because both programs keep such a connection through their own
//! reload. The backend's response names the node, and then the backend returns all bytes.

use std::collections::BTreeMap;
use std::error::Error;
use std::fs;
use std::io::{self, ErrorKind, Read, Write};
use std::path::Path;
use std::process::Child;

use chinthe_lab::{Node, Sandbox, holds_within};
use rustix::process::{Pid, Signal, kill_process};

use crate::support::active_cluster::{BehindRouter, config};
use crate::support::cluster::{Cluster, WAIT_TIMEOUT};
use crate::support::echo::{listen_on, serve_each};
use crate::support::edit::{Edit, toml};
use crate::support::harness::{Outcome, Test, is_installed, test_fn};
use crate::support::program::Program;
use crate::support::racks::{self, Speaker};
use crate::support::servers::run;
use crate::support::tls::{Connector, Stream};

pub(super) const TESTS: &[Test] = &[
    test_fn!(only_a_power_off_ends_connections_of_haproxy_on_a_segment)
        .rewrites_packets()
        .long(),
    test_fn!(only_a_power_off_ends_connections_of_nginx_behind_a_router)
        .rewrites_packets()
        .long(),
];

/// The end of chinthe's file. The weight is too small to move the VIP.
const TRACK: &str = "
track = [{ check = 'program', weight = -1 }]
[[check]]
name = 'program'
file = '/run/chinthe/health'
";

struct Server {
    program: &'static str,
    arguments: &'static str,
    config: &'static str,
}

const HAPROXY: Server = Server {
    program: "haproxy",
    arguments: "-W -db -f /run/chinthe/server.conf",
    config: "
global
    log stdout format raw local0
    maxconn 1000
defaults
    mode http
    log global
    option httplog
    option logasap
    timeout connect 20s
    timeout client 5m
    timeout server 5m
listen www
    bind :::443 v4v6 ssl crt /run/chinthe/www.pem
    http-request set-header Node NODE
    server web1 192.168.56.11:9443
",
};

const NGINX: Server = Server {
    program: "nginx",
    arguments: "-p /run/chinthe -c server.conf -e stderr",
    config: "
user root;
daemon off;
pid nginx.pid;
events { worker_connections 1000; }
http {
    access_log /dev/stdout;
    client_body_temp_path temp;
    proxy_temp_path temp;
    fastcgi_temp_path temp;
    uwsgi_temp_path temp;
    scgi_temp_path temp;
    server {
        listen [::]:443 ssl ipv6only=off;
        ssl_certificate www.pem;
        ssl_certificate_key www.pem;
        location / {
            proxy_pass http://192.168.56.11:9443;
            proxy_http_version 1.1;
            proxy_read_timeout 5m;
            proxy_set_header Upgrade $http_upgrade;
            proxy_set_header Connection upgrade;
            proxy_set_header Node NODE;
        }
    }
}
",
};

/// An open connection, and the name of the node that has it.
struct Tunnel {
    stream: Stream,
    node: String,
}

fn only_a_power_off_ends_connections_of_haproxy_on_a_segment(sandbox: Sandbox) -> Outcome {
    changes(sandbox, &HAPROXY, None)
}

fn only_a_power_off_ends_connections_of_nginx_behind_a_router(sandbox: Sandbox) -> Outcome {
    changes(sandbox, &NGINX, Some(Speaker::Bird))
}

fn changes(sandbox: Sandbox, server: &Server, speaker: Option<Speaker>) -> Outcome {
    if !is_installed(server.program, server.program) || !is_installed("openssl", "openssl") {
        return Ok(());
    }
    let pem = sandbox.directory().join("www.pem");
    let tls = Connector::with_new_certificate(&pem).map_err(|error| error.to_string())?;
    let Some(cluster) = Cluster::behind_router(sandbox, 3, speaker, 1500, "")? else {
        return Ok(());
    };
    let lab = &cluster.lab;
    serve_tunnels(&cluster)?;

    let options =
        "active = 'all'\nlocal_ports = [443]\ndrain_timeout = '2m'\npreempt_damping = false";
    let text = config(3, cluster.vip, cluster.is_routed, options)
        .without("service")
        .without("vip.0.track")
        .with("vip.0.priority", toml("{ ha1 = 120, ha2 = 110 }"))
        + TRACK;
    let log_of = |node: &Node| lab.logs().join(format!("{}-server.log", node.name()));
    let mut programs = Vec::new();
    for node in lab.nodes() {
        fs::write(node.config(), &text)?;
        set_health(node, 0)?;
        fs::copy(&pem, node.machine().run_directory().join("www.pem"))?;
        programs.push(start_server(node, server, &log_of(node))?);
    }
    lab.nodes()[..2].iter().try_for_each(Node::start)?;
    cluster.await_holder(1)?;
    cluster.await_shares(&[1, 2])?;

    let mut open = connect(&cluster, &tls, 300)?;
    // The nodes of `serving` have to get new connections, and all earlier ones have to continue.
    let mut continue_all = |after: &str, serving: &[usize]| -> Outcome {
        cluster.await_shares(serving)?;
        let new = connect(&cluster, &tls, 40)?;
        let expected = serving.iter().map(|number| format!("ha{number}"));
        let shares = count_by_node(&new);
        assert!(
            shares.keys().cloned().eq(expected),
            "after {after}: {shares:?}"
        );
        open.extend(new);
        let result = echo(&mut open);
        Ok(result.map_err(|error| format!("after {after}: {error}"))?)
    };
    cluster.ha(3).start()?;
    continue_all("a join", &[1, 2, 3])?;
    for (node, others) in [(1, [2, 3]), (2, [1, 3]), (3, [1, 2])] {
        cluster.tell(1, &format!("drain --node ha{node}"))?;
        continue_all("a drain", &others)?;
        cluster.tell(1, &format!("ready --node ha{node}"))?;
        continue_all("a return", &[1, 2, 3])?;
    }
    for program in &programs {
        let signal = if server.program == "haproxy" {
            Signal::USR2
        } else {
            Signal::HUP
        };
        kill_process(Pid::from_child(program), signal)?;
    }
    for node in [1, 2, 3] {
        cluster.tell(node, "upgrade")?;
    }
    continue_all("reloads and upgrades", &[1, 2, 3])?;

    cluster.await_holder(1)?;
    set_health(cluster.ha(1), 1)?;
    continue_all("a failed check on the holder", &[2, 3])?;
    set_health(cluster.ha(3), 1)?;
    continue_all("another failed check", &[2])?;
    set_health(cluster.ha(2), 1)?;
    continue_all("a failed check on all nodes", &[1, 2, 3])?;
    lab.nodes()
        .iter()
        .try_for_each(|node| set_health(node, 0))?;
    cluster.await_well()?;
    cluster.await_shares(&[1, 2, 3])?;

    // nginx logs a connection when it ends.
    let shares = count_by_node(&connect(&cluster, &tls, 300)?);
    println!(
        "{}: the shares of 300 connections are {shares:?}",
        server.program
    );
    assert!(shares.len() == 3 && shares.values().all(|share| *share >= 60));
    for node in lab.nodes() {
        lab.wait_for("the client's addresses in the log", WAIT_TIMEOUT, || {
            let log = fs::read_to_string(log_of(node)).unwrap_or_default();
            log.contains("10.0.100.2") && log.contains("fd00:100::2")
        })?;
    }
    await_counts(&cluster, &count_by_node(&open))?;

    // The nodes have counted these connections, so they have also listed them for each other.
    let dead = cluster.ha(1);
    if cluster.is_routed {
        racks::silence(1)?;
    }
    dead.power_off()?;
    let (mut lost, mut others): (Vec<_>, Vec<_>) = open
        .into_iter()
        .partition(|tunnel| tunnel.node == dead.name());
    for tunnel in &mut lost {
        let result = tunnel.stream.read(&mut [0]).map_err(|error| error.kind());
        assert_eq!(result, Err(ErrorKind::ConnectionReset));
    }
    echo(&mut others)?;
    println!("power-off: {} end, {} continue", lost.len(), others.len());
    Ok(())
}

/// Waits until status, page and metrics of ha2 show these connections at `local_ports`.
fn await_counts(cluster: &Cluster<BehindRouter>, counts: &BTreeMap<String, usize>) -> Outcome {
    let ha2 = cluster.ha(2);
    let texts = counts.iter().map(|(node, open)| format!("{node} {open}"));
    let text = texts.collect::<Vec<_>>().join(", ");
    cluster.wait_for(&text, || {
        cluster
            .tell(2, "status")
            .is_ok_and(|status| status.contains(&text))
    })?;
    assert!(ha2.get("/")?.contains(&text));
    let metric = ha2.metric("chinthe_vip_local_connections{vip=\"vi_1\"}")?;
    assert_eq!(metric, Some(counts["ha2"] as f64));
    Ok(())
}

/// Writes the file of the check. It passes with 0.
fn set_health(node: &Node, number: u8) -> io::Result<()> {
    fs::write(
        node.machine().run_directory().join("health"),
        number.to_string(),
    )
}

fn start_server(node: &Node, server: &Server, log: &Path) -> Result<Child, Box<dyn Error>> {
    let machine = node.machine();
    let config = server.config.replace("NODE", node.name());
    fs::write(machine.run_directory().join("server.conf"), config)?;
    let mut command = machine.command(server.program);
    let child = run(command.args(server.arguments.split(' ')), log)?;
    let listens = || {
        let sockets = machine
            .command("ss")
            .args(["-Hltn", "sport = 443"])
            .succeed();
        sockets.is_ok_and(|sockets| !sockets.is_empty())
    };
    assert!(
        holds_within(WAIT_TIMEOUT, listens),
        "{} doesn't start",
        server.program
    );
    Ok(child)
}

/// Lets web1 accept HTTP upgrades. The threads end with the test.
fn serve_tunnels(cluster: &Cluster<BehindRouter>) -> Outcome {
    let web1 = cluster.lab.machine("web1")?;
    let listener = listen_on(web1, "0.0.0.0:9443")?;
    serve_each(listener, |mut stream| {
        let node = read_node(&mut stream)?;
        let head = format!(
            "HTTP/1.1 101 OK\r\nConnection: upgrade\r\nUpgrade: echo\r\nNode: {node}\r\n\r\n"
        );
        stream.write_all(head.as_bytes())?;
        io::copy(&mut &stream, &mut &stream).map(drop)
    });
    Ok(())
}

/// Reads the head of a request or a response, and returns its field `Node`.
fn read_node(stream: &mut impl Read) -> io::Result<String> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        let mut byte = [0];
        stream.read_exact(&mut byte)?;
        head.push(byte[0].to_ascii_lowercase().into());
    }
    let node = head.lines().find_map(|line| line.strip_prefix("node: "));
    node.map(str::to_owned)
        .ok_or_else(|| io::Error::other(head.clone()))
}

/// Opens tunnels, over IPv4 and IPv6 in turn.
fn connect(
    cluster: &Cluster<BehindRouter>,
    tls: &Connector,
    count: usize,
) -> Result<Vec<Tunnel>, Box<dyn Error>> {
    let request = "GET / HTTP/1.1\r\nHost: www\r\nConnection: upgrade\r\nUpgrade: echo\r\n\r\n";
    let open = |target| {
        let mut stream = tls.connect(target)?;
        stream.write_all(request.as_bytes())?;
        let node = read_node(&mut stream)?;
        Ok(Tunnel { stream, node })
    };
    let targets = cluster.targets(443).into_iter().cycle().take(count);
    cluster.on_client(|| targets.map(open).collect())
}

fn count_by_node(tunnels: &[Tunnel]) -> BTreeMap<String, usize> {
    let mut counts = BTreeMap::new();
    for tunnel in tunnels {
        *counts.entry(tunnel.node.clone()).or_default() += 1;
    }
    counts
}

/// Sends a byte through each tunnel, and waits until all have returned.
fn echo(tunnels: &mut [Tunnel]) -> io::Result<()> {
    for tunnel in &mut *tunnels {
        tunnel.stream.write_all(b"?")?;
    }
    for tunnel in tunnels {
        tunnel.stream.read_exact(&mut [0])?;
    }
    Ok(())
}
