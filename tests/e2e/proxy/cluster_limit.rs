//! A backend's `max_connections` and `leastconn` count the connections of other nodes.

use std::error::Error;
use std::fs;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::process::Command;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::thread;
use std::time::Duration;

use chinthe_lab::{Machine, Node, Sandbox};

use crate::support::active_cluster::BehindRouter;
use crate::support::cluster::{self, Cluster, DEFAULT_CONFIG, VIP, WAIT_TIMEOUT};
use crate::support::echo::{listen_on, serve_echo};
use crate::support::edit::Edit;
use crate::support::harness::{Outcome, Test, is_installed, test_fn};
use crate::support::host;
use crate::support::program::Program;
use crate::support::reload::tell;
use crate::support::servers::{as_postgres, postgres_programs, run};

pub(super) const TESTS: &[Test] = &[
    test_fn!(a_new_holder_counts_the_connections_of_the_former_one_and_of_its_old_daemon),
    test_fn!(a_holder_that_is_cut_off_from_a_backend_leaves_its_places_to_the_next_one)
        .rewrites_packets()
        .long(),
    test_fn!(postgres_refuses_no_client_of_three_nodes_through_a_drain_and_upgrades)
        .long()
        .heavy(),
];

/// Two services with the same two echo servers.
const SERVICES: &str = "
[[service]]
name = 'free'
listen = ['0.0.0.0:81']
balance = 'leastconn'
backend = [{ name = 'a', address = '192.168.56.11:9001' }, { name = 'b', address = '192.168.56.12:9001' }]

[[service]]
name = 'limited'
listen = ['0.0.0.0:82']
timeout = { queue = '1m' }
backend = [{ name = 'a', address = '192.168.56.11:9001', max_connections = 6 }]
";

fn backend_metric(node: &Node, name: &str, service: &str, backend: &str) -> Option<usize> {
    let series = format!("chinthe_backend_{name}{{service=\"{service}\",backend=\"{backend}\"}}");
    node.metric(&series).ok()?.map(|value| value as usize)
}

/// Returns when the backend has echoed a byte.
fn await_echo(mut client: &TcpStream) -> io::Result<()> {
    client.set_read_timeout(Some(WAIT_TIMEOUT))?;
    client.write_all(b"?")?;
    client.read_exact(&mut [0])
}

fn a_new_holder_counts_the_connections_of_the_former_one_and_of_its_old_daemon(
    sandbox: Sandbox,
) -> Outcome {
    let config = format!("{DEFAULT_CONFIG}{SERVICES}");
    let lab = cluster::with_file(sandbox, config)
        .without_daemons()
        .start()?;
    for web in ["web1", "web2"] {
        serve_echo(listen_on(lab.machine(web)?, (Ipv4Addr::UNSPECIFIED, 9001))?);
    }
    lab.nodes().iter().try_for_each(Node::start)?;
    let cluster = Cluster::watch(lab)?;
    let [ha1, ha2] = [cluster.node("ha1")?, cluster.node("ha2")?];
    let client = cluster.lab.machine("client")?.namespace();
    let connect = |port, count| {
        let open = || {
            (0..count)
                .map(|_| TcpStream::connect((VIP, port)))
                .collect()
        };
        client.within::<Vec<TcpStream>>(open)
    };

    tell(&cluster.lab, &["drain", "free/b"])?;
    let [old_free, old_limited] = [connect(81, 4)?, connect(82, 4)?];
    old_free
        .iter()
        .chain(&old_limited)
        .try_for_each(await_echo)?;
    tell(&cluster.lab, &["ready", "free/b"])?;
    ha1.command().arg("upgrade").succeed()?;
    cluster.move_vip("ha2")?;
    cluster.wait_for("ha2 to use both backends", || {
        backend_metric(ha2, "up", "free", "b") == Some(1)
    })?;

    let new_free = connect(81, 4)?;
    new_free.iter().try_for_each(await_echo)?;
    let chosen =
        ["a", "b"].map(|backend| backend_metric(ha2, "connections_active", "free", backend));
    assert_eq!(chosen, [Some(0), Some(4)]);

    let served = connect(82, 2)?;
    served.iter().try_for_each(await_echo)?;
    let waiting = connect(82, 3)?;
    cluster.wait_for("three clients to wait", || {
        let series = "chinthe_service_connections_waiting{service=\"limited\"}";
        ha2.metric(series).is_ok_and(|count| count == Some(3.0))
    })?;
    cluster.await_all("each node to show the full limit", |node| {
        let numbers = ["connections_limit_used", "connections_limit"];
        numbers.map(|name| backend_metric(node, name, "limited", "a")) == [Some(6); 2]
            && node.get("/").is_ok_and(|page| page.contains("6 of 6"))
    })?;
    let status = ha1.command().arg("status").exit_with(&[0, 3])?;
    assert!(status.contains("6 of 6"), "{status}");
    drop(old_limited);
    Ok(waiting.iter().try_for_each(await_echo)?)
}

fn a_holder_that_is_cut_off_from_a_backend_leaves_its_places_to_the_next_one(
    sandbox: Sandbox,
) -> Outcome {
    let config = format!("{DEFAULT_CONFIG}{SERVICES}")
        .with_options(
            "service.2",
            "check = { interval = '500ms', timeout = '1s' }",
        )
        .with_options("service.2.timeout", "client = '1h'\nserver = '1h'");
    let lab = cluster::with_file(sandbox, config)
        .without_daemons()
        .start()?;
    let web1 = lab.machine("web1")?;
    serve_echo(listen_on(web1, (Ipv4Addr::UNSPECIFIED, 9001))?);
    lab.nodes().iter().try_for_each(Node::start)?;
    let cluster = Cluster::watch(lab)?;
    let client = cluster.lab.machine("client")?.namespace();
    let fill_backend = || {
        let open = || (0..6).map(|_| TcpStream::connect((VIP, 82))).collect();
        client.within::<Vec<TcpStream>>(open)
    };
    let stranded = fill_backend()?;
    stranded.iter().try_for_each(await_echo)?;

    let ha1 = cluster.lab.machine("ha1")?;
    ha1.drop_packets_to(cluster.lab.machine("web1")?)?;
    let ha2 = cluster.node("ha2")?;
    cluster.lab.wait_for("free places", 3 * WAIT_TIMEOUT, || {
        let used = backend_metric(ha2, "connections_limit_used", "limited", "a");
        used == Some(0) && cluster::has_vip(ha2.machine())
    })?;
    // The places are free long before the 15 s after which the backend counts as lost.
    let ha1 = cluster.node("ha1")?;
    assert_ne!(backend_metric(ha1, "lost", "limited", "a"), Some(1));
    fill_backend()?.iter().try_for_each(await_echo)?;

    // Otherwise these connections would count again after the repair, and fill the limit.
    drop(stranded);
    let what = "the end of the connections whose clients have left";
    cluster.lab.wait_for(what, 3 * WAIT_TIMEOUT, || {
        backend_metric(ha1, "connections_active", "limited", "a") == Some(0)
    })?;
    Ok(())
}

const CLIENTS: usize = 90;
const LIMIT: usize = 30;
const POSTGRES_SETTINGS: &str = "listen_addresses = '*'\nunix_socket_directories = ''\nfsync = off\nshared_buffers = 4MB\n\
                                 max_connections = 35\nsuperuser_reserved_connections = 0\n";
/// How long a client keeps its session.
const SESSION_TIME: Duration = Duration::from_millis(500);

/// What the clients of a database have seen.
#[derive(Debug, Default)]
struct Tally {
    served: AtomicUsize,
    /// The server has answered that it has too many clients.
    refused: AtomicUsize,
    failed: AtomicUsize,
    open: AtomicUsize,
    most_open: AtomicUsize,
}

impl Tally {
    /// Opens a session, keeps it for a while, and ends it.
    fn visit(&self, address: SocketAddr) -> io::Result<()> {
        let mut session = TcpStream::connect_timeout(&address, WAIT_TIMEOUT)?;
        session.set_read_timeout(Some(WAIT_TIMEOUT))?;
        session.write_all(b"\0\0\0\x17\0\x03\0\0user\0postgres\0\0")?;
        loop {
            let mut header = [0; 5];
            session.read_exact(&mut header)?;
            let [kind, length @ ..] = header;
            let mut body = vec![0; u32::from_be_bytes(length).saturating_sub(4) as usize];
            session.read_exact(&mut body)?;
            let text = String::from_utf8_lossy(&body);
            match kind {
                b'Z' => break,
                b'E' if text.contains("too many clients") => {
                    self.refused.fetch_add(1, SeqCst);
                    return Ok(());
                }
                b'E' => return Err(io::Error::other(text)),
                _ => {}
            }
        }
        self.most_open
            .fetch_max(self.open.fetch_add(1, SeqCst) + 1, SeqCst);
        #[expect(
            clippy::disallowed_methods,
            reason = "the session's length is the load"
        )]
        thread::sleep(SESSION_TIME);
        self.open.fetch_sub(1, SeqCst);
        // The server frees its place before it closes the connection.
        session.write_all(b"X\0\0\0\x04")?;
        session.read_to_end(&mut Vec::new())?;
        self.served.fetch_add(1, SeqCst);
        Ok(())
    }
}

/// Lets all clients connect at once and again after each session, to the `addresses` in equal parts,
/// until `work` returns.
fn with_clients(
    client: &Machine,
    addresses: &[SocketAddr],
    work: impl FnOnce(&Tally) -> Outcome,
) -> Result<Tally, Box<dyn Error>> {
    let tally = Tally::default();
    let is_over = AtomicBool::new(false);
    let namespace = client.namespace();
    let reconnect = |address| {
        while !is_over.load(SeqCst) {
            if let Err(error) = tally.visit(address) {
                eprintln!("a session has failed: {error}");
                tally.failed.fetch_add(1, SeqCst);
            }
        }
        Ok(())
    };
    thread::scope(|scope| {
        for &address in addresses.iter().cycle().take(CLIENTS) {
            let (namespace, reconnect) = (&namespace, &reconnect);
            scope.spawn(move || namespace.within(|| reconnect(address)));
        }
        let outcome = work(&tally);
        is_over.store(true, SeqCst);
        outcome
    })?;
    Ok(tally)
}

fn start_postgres(cluster: &Cluster<BehindRouter>, programs: &std::path::Path) -> Outcome {
    let machine = cluster.lab.machine("web1")?;
    let directory = machine.run_directory().join("postgres");
    fs::create_dir(&directory)?;
    Command::new("chown")
        .arg("postgres")
        .arg(&directory)
        .succeed()?;
    let data = directory.join("data");
    let program = |name| {
        let mut command = as_postgres(machine, &programs.join(name));
        command.current_dir(&directory).env("PGDATA", &data);
        command
    };
    program("initdb")
        .args(["--no-sync", "--wal-segsize=1", "--locale=C", "--auth=trust"])
        .succeed()?;
    fs::write(data.join("pg_hba.conf"), "host all all all trust\n")?;
    fs::write(data.join("postgresql.conf"), POSTGRES_SETTINGS)?;
    run(
        &mut program("postgres"),
        &machine.run_directory().join("postgres.log"),
    )?;
    Ok(cluster.wait_for("PostgreSQL to start", || {
        fs::read_to_string(data.join("postmaster.pid"))
            .is_ok_and(|text| text.trim_end().ends_with("ready"))
    })?)
}

/// Starts a haproxy with the same limit on a node. Returns its address.
fn start_haproxy(
    cluster: &Cluster<BehindRouter>,
    node: &Node,
) -> Result<SocketAddr, Box<dyn Error>> {
    let machine = node.machine();
    let address = SocketAddr::from((machine.address(), 5433));
    host::open(node, &[format!("tcp dport {}", address.port())])?;
    let file = machine.run_directory().join("haproxy.cfg");
    let text = format!(
        "global\n maxconn 200\nlisten db\n bind {address}\n timeout connect 5s\n timeout queue 1m\n timeout client 1m\n \
         timeout server 1m\n server pg 192.168.56.11:5432 maxconn {LIMIT}\n"
    );
    fs::write(&file, text)?;
    let log = machine.run_directory().join("haproxy.log");
    run(
        machine.command("haproxy").args(["-db", "-f"]).arg(file),
        &log,
    )?;
    cluster.wait_for("haproxy to listen", || {
        machine
            .namespace()
            .within(|| TcpStream::connect(address))
            .is_ok()
    })?;
    Ok(address)
}

fn postgres_refuses_no_client_of_three_nodes_through_a_drain_and_upgrades(
    sandbox: Sandbox,
) -> Outcome {
    let is_complete =
        is_installed("pg_ctlcluster", "postgresql") && is_installed("haproxy", "haproxy");
    let Some(programs) = postgres_programs().filter(|_| is_complete) else {
        return Ok(());
    };
    if sandbox.user_namespace() {
        println!("skipped: PostgreSQL needs a second user, which only root can provide");
        return Ok(());
    }
    let cluster =
        Cluster::behind_router(sandbox, 3, None, 1500, "active = 'all'")?.ok_or("no cluster")?;
    start_postgres(&cluster, &programs)?;
    let service = format!(
        "[[service]]\nname = 'db'\nlisten = ['0.0.0.0:5432']\ntimeout = {{ queue = '1m' }}\n\
         backend = [{{ name = 'pg', address = '192.168.56.11:5432', max_connections = {LIMIT} }}]\n"
    );
    let config = fs::read_to_string(cluster.ha(1).config())? + &service;
    for node in cluster.lab.nodes() {
        fs::write(node.config(), &config)?;
        node.start()?;
    }
    cluster.await_holder(1)?;
    cluster.await_shares(&[1, 2, 3])?;
    let client = cluster.lab.machine("client")?;
    let await_sessions = |tally: &Tally| {
        let enough = tally.served.load(SeqCst) + 2 * CLIENTS;
        cluster.wait_for("more sessions", || tally.served.load(SeqCst) >= enough)
    };

    let ours = with_clients(client, &[(VIP, 5432).into()], |tally| {
        await_sessions(tally)?;
        let sessions = cluster.count("total", "db", &[1, 2, 3])?;
        assert!(
            !sessions.contains(&0),
            "a node has had no client: {sessions:?}"
        );
        let commands = [
            (1, "drain --node ha1"),
            (2, "upgrade"),
            (1, "ready --node ha1"),
            (1, "upgrade"),
        ];
        for (node, command) in commands {
            cluster.tell(node, command)?;
            await_sessions(tally)?;
        }
        Ok(())
    })?;
    println!("chinthe: {ours:?}");
    let numbers = [&ours.refused, &ours.failed, &ours.most_open];
    assert_eq!(numbers.map(|number| number.load(SeqCst)), [0, 0, LIMIT]);

    let nodes = cluster.lab.nodes().iter();
    let proxies: Vec<_> = nodes
        .map(|node| start_haproxy(&cluster, node))
        .collect::<Result<_, _>>()?;
    let theirs = with_clients(client, &proxies, |tally| {
        Ok(
            cluster.wait_for("PostgreSQL to refuse clients of haproxy", || {
                tally.refused.load(SeqCst) >= CLIENTS - LIMIT
            })?,
        )
    })?;
    println!("haproxy: {theirs:?}");
    Ok(())
}
