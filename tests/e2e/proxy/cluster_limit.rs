//! A backend's `max_connections` and `leastconn` count the connections of other nodes.

use std::error::Error;
use std::fs;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::process::Command;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::thread;
use std::time::{Duration, Instant};

use chinthe_lab::{Machine, Node, Sandbox};

use crate::support::active_cluster::BehindRouter;
use crate::support::cluster::{self, Cluster, DEFAULT_CONFIG, VIP, WAIT_TIMEOUT};
use crate::support::echo::{listen_on, serve_echo};
use crate::support::edit::Edit;
use crate::support::harness::{Outcome, Test, endurance, is_installed, test_fn};
use crate::support::host;
use crate::support::program::Program;
use crate::support::reload::{change, file, tell};
use crate::support::servers::{as_postgres, postgres_programs, run};

pub(super) const TESTS: &[Test] = &[
    test_fn!(a_new_holder_counts_the_connections_of_the_former_one_also_after_its_upgrade),
    test_fn!(a_holder_that_is_cut_off_from_a_backend_leaves_its_places_to_the_next_one)
        .rewrites_packets()
        .long(),
    test_fn!(postgres_refuses_no_client_of_three_nodes_through_a_drain_and_upgrades)
        .long()
        .heavy(),
    test_fn!(a_pool_and_short_clients_of_three_nodes_are_served_as_by_one_haproxy)
        .heavy()
        .within(Duration::from_secs(900)),
    test_fn!(the_dead_connections_of_a_holder_that_returns_from_a_cut_free_their_places).long(),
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

fn a_new_holder_counts_the_connections_of_the_former_one_also_after_its_upgrade(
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

    // A client that has closed its side may still wait for a reply, so only the backend can end these.
    drop(stranded);
    ha1.machine()
        .restore_packets_to(cluster.lab.machine("web1")?)?;
    let what = "the end of the connections whose clients have left";
    cluster.lab.wait_for(what, 3 * WAIT_TIMEOUT, || {
        backend_metric(ha1, "connections_active", "limited", "a") == Some(0)
    })?;
    Ok(())
}

fn the_dead_connections_of_a_holder_that_returns_from_a_cut_free_their_places(
    sandbox: Sandbox,
) -> Outcome {
    let config = format!("{DEFAULT_CONFIG}{SERVICES}")
        .with_options("service.2", "keepalive = '10m'")
        .with_options("service.2.timeout", "client = '1h'\nserver = '1h'");
    let lab = cluster::with_file(sandbox, config)
        .without_daemons()
        .start()?;
    serve_echo(listen_on(
        lab.machine("web1")?,
        (Ipv4Addr::UNSPECIFIED, 9001),
    )?);
    lab.nodes().iter().try_for_each(Node::start)?;
    let cluster = Cluster::watch(lab)?;
    let [ha1, ha2] = [cluster.node("ha1")?, cluster.node("ha2")?];
    let client = cluster.lab.machine("client")?.namespace();
    let connect = |count| {
        let open = || (0..count).map(|_| TcpStream::connect((VIP, 82))).collect();
        client.within::<Vec<TcpStream>>(open)
    };
    let dead = connect(4)?;
    dead.iter().try_for_each(await_echo)?;

    ha1.machine().cut_off(true)?;
    cluster
        .lab
        .wait_for("ha2 to have all places", 3 * WAIT_TIMEOUT, || {
            let used = backend_metric(ha2, "connections_limit_used", "limited", "a");
            used == Some(0) && cluster::has_vip(ha2.machine())
        })?;
    for connection in &dead {
        let error = await_echo(connection).err().map(|error| error.kind());
        assert_eq!(error, Some(io::ErrorKind::ConnectionReset));
    }
    let pool = connect(4)?;
    pool.iter().try_for_each(await_echo)?;
    assert_eq!(
        backend_metric(ha1, "connections_active", "limited", "a"),
        Some(4)
    );

    ha1.machine().cut_off(false)?;
    cluster
        .lab
        .wait_for("the dead connections to end", 3 * WAIT_TIMEOUT, || {
            backend_metric(ha1, "connections_active", "limited", "a") == Some(0)
        })?;
    Ok(connect(2)?.iter().chain(&pool).try_for_each(await_echo)?)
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
    /// Runs one client, and counts its result.
    fn visit(&self, address: SocketAddr, time: Duration) {
        if let Err(error) = self.open_session(address, time) {
            eprintln!("a session at {address} has failed: {error}");
            self.failed.fetch_add(1, SeqCst);
        }
    }

    fn count_clients(&self) -> usize {
        self.served.load(SeqCst) + self.refused.load(SeqCst) + self.failed.load(SeqCst)
    }

    /// Opens a session, keeps it for `time`, and ends it.
    fn open_session(&self, address: SocketAddr, time: Duration) -> io::Result<()> {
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
        thread::sleep(time);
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
            tally.visit(address, SESSION_TIME);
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

pub(super) fn start_postgres<P>(
    cluster: &Cluster<P>,
    programs: &std::path::Path,
    port: u16,
) -> Outcome {
    let machine = cluster.lab.machine("web1")?;
    let directory = machine.run_directory().join(format!("postgres-{port}"));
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
    fs::write(
        data.join("postgresql.conf"),
        format!("{POSTGRES_SETTINGS}port = {port}\n"),
    )?;
    run(
        &mut program("postgres"),
        &machine.run_directory().join(format!("postgres-{port}.log")),
    )?;
    Ok(cluster.wait_for("PostgreSQL to start", || {
        fs::read_to_string(data.join("postmaster.pid"))
            .is_ok_and(|text| text.trim_end().ends_with("ready"))
    })?)
}

/// Starts a haproxy with the same limit on a node, for the database at `port`. Returns its address.
fn start_haproxy(
    cluster: &Cluster<BehindRouter>,
    node: &Node,
    port: u16,
    queue_timeout: &str,
) -> Result<SocketAddr, Box<dyn Error>> {
    let machine = node.machine();
    let address = SocketAddr::from((machine.address(), 5433));
    host::open(node, &[format!("tcp dport {}", address.port())])?;
    let file = machine.run_directory().join("haproxy.cfg");
    let text = format!(
        "global\n maxconn 400\nlisten db\n bind {address}\n timeout connect 5s\n timeout queue {queue_timeout}\n timeout client 1m\n \
         timeout server 1m\n server pg 192.168.56.11:{port} maxconn {LIMIT}\n"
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

/// Starts a database at each of the `ports`, and three serving nodes for the one at port 5432.
/// `None` if this host can't run them.
fn start_database_cluster(
    sandbox: Sandbox,
    ports: &[u16],
    queue_timeout: &str,
) -> Result<Option<Cluster<BehindRouter>>, Box<dyn Error>> {
    let is_complete =
        is_installed("pg_ctlcluster", "postgresql") && is_installed("haproxy", "haproxy");
    let Some(programs) = postgres_programs().filter(|_| is_complete) else {
        return Ok(None);
    };
    if sandbox.user_namespace() {
        println!("skipped: PostgreSQL needs a second user, which only root can provide");
        return Ok(None);
    }
    let cluster =
        Cluster::behind_router(sandbox, 3, None, 1500, "active = 'all'")?.ok_or("no cluster")?;
    for port in ports {
        start_postgres(&cluster, &programs, *port)?;
    }
    let service = format!(
        "[[service]]\nname = 'db'\nlisten = ['0.0.0.0:5432']\ntimeout = {{ queue = '{queue_timeout}' }}\n\
         backend = [{{ name = 'pg', address = '192.168.56.11:5432', max_connections = {LIMIT} }}]\n"
    );
    let config = fs::read_to_string(cluster.ha(1).config())? + &service;
    for node in cluster.lab.nodes() {
        fs::write(node.config(), &config)?;
        node.start()?;
    }
    cluster.await_holder(1)?;
    cluster.await_shares(&[1, 2, 3])?;
    Ok(Some(cluster))
}

fn postgres_refuses_no_client_of_three_nodes_through_a_drain_and_upgrades(
    sandbox: Sandbox,
) -> Outcome {
    let Some(cluster) = start_database_cluster(sandbox, &[5432], "1m")? else {
        return Ok(());
    };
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
        .map(|node| start_haproxy(&cluster, node, 5432, "1m"))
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

/// The connections of a pool, and after which time it renews each one.
const POOL: u32 = 12;
const POOL_SESSION_TIME: Duration = Duration::from_secs(5);
/// Short clients arrive in bursts of 1 to 15. On average they need 80 % of the places beside the pool.
const BURST_INTERVAL: Duration = Duration::from_millis(280);

/// Sends the same pool and the same short clients to each of the `proxies`, until `is_over`.
#[expect(
    clippy::disallowed_methods,
    reason = "the clients' schedule is the load"
)]
fn run_pool_and_short_clients(proxies: &[(SocketAddr, &Tally)], is_over: &AtomicBool) {
    thread::scope(|scope| {
        for _ in 0..POOL {
            for &(address, tally) in proxies {
                scope.spawn(move || {
                    while !is_over.load(SeqCst) {
                        tally.visit(address, POOL_SESSION_TIME);
                    }
                });
            }
            thread::sleep(POOL_SESSION_TIME / POOL / 4);
        }
        let sizes = [3, 15, 14, 1, 9, 12, 13, 2, 5, 11, 4, 10, 6, 8, 7];
        for size in sizes
            .into_iter()
            .cycle()
            .take_while(|_| !is_over.load(SeqCst))
        {
            for &(address, tally) in (0..size).flat_map(|_| proxies) {
                scope.spawn(move || tally.visit(address, SESSION_TIME));
            }
            thread::sleep(BURST_INTERVAL);
        }
    });
}

/// Drains, upgrades and reloads one node after the other. Each reload renames the backend on all nodes.
fn operate_nodes(cluster: &Cluster<BehindRouter>, tally: &Tally) -> Outcome {
    let end = Instant::now() + endurance()?;
    let await_sessions = || {
        let enough = tally.served.load(SeqCst) + 2 * LIMIT;
        cluster.wait_for("more sessions", || tally.served.load(SeqCst) >= enough)
    };
    let mut names = ["name = 'pg'", "name = 'renamed'"];
    for number in (1..=3).cycle() {
        for (node, command) in [
            (number, format!("drain --node ha{number}")),
            (number % 3 + 1, "upgrade".into()),
            (number, format!("ready --node ha{number}")),
            (number, "upgrade".into()),
        ] {
            await_sessions()?;
            cluster.tell(node, &command)?;
        }
        for node in cluster.lab.nodes() {
            await_sessions()?;
            change(node, &file(node)?.replace(names[0], names[1]))?;
        }
        names.reverse();
        await_sessions()?;
        if Instant::now() >= end {
            break;
        }
    }
    Ok(())
}

fn a_pool_and_short_clients_of_three_nodes_are_served_as_by_one_haproxy(
    sandbox: Sandbox,
) -> Outcome {
    const QUEUE_TIMEOUT: &str = "2s";
    let Some(cluster) = start_database_cluster(sandbox, &[5432, 5434], QUEUE_TIMEOUT)? else {
        return Ok(());
    };
    let haproxy = start_haproxy(&cluster, cluster.ha(3), 5434, QUEUE_TIMEOUT)?;
    let [ours, theirs] = [(); 2].map(|()| Tally::default());
    let proxies = [((VIP, 5432).into(), &ours), (haproxy, &theirs)];
    let client = cluster.lab.machine("client")?.namespace();
    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            client.within(|| {
                run_pool_and_short_clients(&proxies, &is_over);
                Ok(())
            })
        });
        let outcome = operate_nodes(&cluster, &ours);
        is_over.store(true, SeqCst);
        outcome
    })?;
    for (name, tally) in [("chinthe", &ours), ("haproxy", &theirs)] {
        let (all, failed) = (tally.count_clients(), tally.failed.load(SeqCst));
        println!("{name}: {all} clients, {failed} turned away; {tally:?}");
    }
    assert_eq!(ours.refused.load(SeqCst), 0);
    assert!(ours.failed.load(SeqCst) <= theirs.failed.load(SeqCst) + ours.count_clients() / 100);
    Ok(())
}
