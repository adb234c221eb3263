//! Open connections of nginx and `PostgreSQL` on a VIP without a service, with chinthe and with
//! keepalived. `tests/README.md` has the results.

use std::error::Error;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::process::{Child, Command};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use chinthe_lab::{ConfigSource, Lab, Node, Sandbox, holds_within};
use rustix::process::{Pid, Signal, kill_process};

use crate::support::harness::{Outcome, Test, is_installed, test_fn};
use crate::support::host;
use crate::support::program::Program;
use crate::support::reload::{INSTALLED, install, tell};
use crate::support::scene::{self, CHINTHE, PATIENCE, VIP};
use crate::support::servers::{as_postgres, postgres_programs, run};

pub(super) const TESTS: &[Test] =
    &[
        test_fn!(connections_of_nginx_and_postgres_continue_beside_keepalived)
            .heavy()
            .within(Duration::from_secs(400)),
    ];

const CONFIG: &str = "
[cluster]
name = 'programs'
secret_file = '/etc/chinthe/secret'
seeds = ['192.168.56.21', '192.168.56.22']
nodes = { ha1 = '192.168.56.21', ha2 = '192.168.56.22' }

[[vip]]
name = 'vi_1'
address = '192.168.56.69'
interface = 'eth1'
priority = { ha1 = 101, ha2 = 100 }
";

/// With keepalived's default interval of one second.
const KEEPALIVED: &str = "
vrrp_instance vi_1 {
    interface eth1
    virtual_router_id 69
    priority PRIORITY
    virtual_ipaddress {
        192.168.56.69
    }
}
";

/// nginx listens on the VIP, and `PostgreSQL` on all addresses.
const NGINX: &str = "
user root;
daemon off;
master_process off;
pid nginx.pid;
events { worker_connections 1000; }
http {
    access_log off;
    client_body_temp_path temp;
    proxy_temp_path temp;
    fastcgi_temp_path temp;
    uwsgi_temp_path temp;
    scgi_temp_path temp;
    server {
        listen 192.168.56.69:80;
        location = /short { return 200 'the end'; }
        location = /large { root .; limit_rate 4k; }
    }
}
";

/// A connection without data for this time hangs.
const TIMEOUT: Duration = Duration::from_secs(10);
const REQUEST_INTERVAL: Duration = Duration::from_millis(250);
const PAUSE: Duration = Duration::from_millis(1500);

#[derive(Clone, Copy)]
enum Kind {
    Download,
    Requests,
    Queries,
}

/// The kinds of connections, each with their number.
const CONNECTIONS: [(Kind, usize); 3] = [
    (Kind::Download, 50),
    (Kind::Requests, 50),
    (Kind::Queries, 100),
];

impl Kind {
    fn connect(self) -> io::Result<TcpStream> {
        let mut stream =
            TcpStream::connect((VIP, if let Self::Queries = self { 5432 } else { 80 }))?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        match self {
            Self::Download => exchange(&mut stream, b"GET /large HTTP/1.0\r\n\r\n", b"\0")?,
            Self::Requests => self.advance(&mut stream)?,
            // The message StartupMessage of protocol 3.0.
            Self::Queries => {
                exchange(
                    &mut stream,
                    b"\0\0\0\x17\0\x03\0\0user\0postgres\0\0",
                    READY_FOR_QUERY,
                )?;
            }
        }
        Ok(stream)
    }

    /// Waits for new data from the server.
    fn advance(self, stream: &mut TcpStream) -> io::Result<()> {
        match self {
            Self::Download => exchange(stream, b"", b"\0"),
            Self::Requests => exchange(
                stream,
                b"GET /short HTTP/1.1\r\nHost: vip\r\n\r\n",
                b"the end",
            ),
            Self::Queries => exchange(stream, b"Q\0\0\0\x0dSELECT 1\0", READY_FOR_QUERY),
        }
    }

    /// Uses a connection until `is_over` is set, and twice more: a download may have old data in
    /// its buffer.
    fn keep_using(self, mut stream: TcpStream, is_over: &AtomicBool) -> io::Result<()> {
        while !is_over.load(Ordering::Relaxed) {
            self.advance(&mut stream)?;
            thread::park_timeout(REQUEST_INTERVAL);
        }
        self.advance(&mut stream)
            .and_then(|()| self.advance(&mut stream))
    }
}

const READY_FOR_QUERY: &[u8] = b"Z\0\0\0\x05I";

/// Sends a request, and reads until the data end with `end`.
fn exchange(stream: &mut TcpStream, request: &[u8], end: &[u8]) -> io::Result<()> {
    stream.write_all(request)?;
    let mut received = Vec::new();
    let mut buffer = vec![0; 1 << 16];
    while !received.ends_with(end) {
        match stream.read(&mut buffer)? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            length => received.extend(&buffer[..length]),
        }
    }
    Ok(())
}

/// Opens the connections, and causes an event. Prints what has become of them, and returns how many
/// have not continued.
fn count_lost(
    lab: &Lab,
    name: &str,
    event: impl FnOnce() -> Outcome,
) -> Result<usize, Box<dyn Error>> {
    let kinds = CONNECTIONS
        .into_iter()
        .flat_map(|(kind, count)| vec![kind; count]);
    let connect = || {
        kinds
            .map(|kind| Ok((kind, kind.connect()?)))
            .collect::<io::Result<Vec<_>>>()
    };
    let streams = lab.machine("client")?.namespace().within(connect)?;
    let is_over = &AtomicBool::new(false);
    let all = streams.len();
    let errors: Vec<io::Error> = thread::scope(|scope| {
        let users = streams
            .into_iter()
            .map(|(kind, stream)| scope.spawn(move || kind.keep_using(stream, is_over)));
        let users = users.collect::<Vec<_>>();
        let result = event();
        is_over.store(true, Ordering::Relaxed);
        result.map(|()| {
            users
                .into_iter()
                .filter_map(|user| user.join().expect("no panic").err())
                .collect()
        })
    })?;
    let hanging = errors
        .iter()
        .filter(|error| error.kind() == io::ErrorKind::WouldBlock)
        .count();
    println!(
        "{name}: {} continue, {} end, {hanging} hang",
        all - errors.len(),
        errors.len() - hanging
    );
    Ok(errors.len())
}

fn start_servers(lab: &Lab, node: &Node) -> Outcome {
    let machine = node.machine();
    let folder = node.machine().run_folder();
    host::prepare(node)?;
    host::open(
        node,
        &["tcp dport { 80, 5432 }".into(), "meta l4proto 112".into()],
    )?;
    host::set(machine, "ipv4/ip_nonlocal_bind", "1")?;
    fs::write(folder.join("nginx.conf"), NGINX)?;
    File::create(folder.join("large"))?.set_len(1 << 30)?;
    let log = |program: &str| lab.logs().join(format!("{}-{program}.log", node.name()));
    run(
        machine
            .command("nginx")
            .args("-p /run/chinthe -c nginx.conf -e stderr".split(' ')),
        &log("nginx"),
    )?;

    let data = folder.join("postgres");
    let programs = postgres_programs().ok_or("no PostgreSQL")?;
    fs::create_dir(&data)?;
    Command::new("chown").arg("postgres").arg(&data).succeed()?;
    let postgres = |name: &str| {
        let mut command = as_postgres(machine, &programs.join(name));
        command.current_dir(&data).env("PGDATA", &data);
        command
    };
    postgres("initdb")
        .args(["--no-sync", "--wal-segsize=1", "--locale=C", "--auth=trust"])
        .succeed()?;
    fs::write(data.join("pg_hba.conf"), "host all all all trust\n")?;
    let settings = "listen_addresses = '*'\nunix_socket_directories = ''\nmax_connections = 500\nshared_buffers = 4MB\n";
    fs::write(data.join("postgresql.conf"), settings)?;
    run(&mut postgres("postgres"), &log("postgres"))?;
    let is_ready = || {
        postgres("pg_isready")
            .args(["-h", "127.0.0.1"])
            .succeed()
            .is_ok()
    };
    Ok(lab.wait_for("PostgreSQL", PATIENCE, is_ready)?)
}

fn start_keepalived(lab: &Lab, node: &Node, priority: &str) -> Result<Child, Box<dyn Error>> {
    let file = |name: &str| node.machine().run_folder().join(name);
    fs::write(
        file("keepalived.conf"),
        KEEPALIVED.replace("PRIORITY", priority),
    )?;
    let mut keepalived = node.machine().command("keepalived");
    keepalived
        .args(["--dont-fork", "--log-console", "--vrrp", "--use-file"])
        .arg(file("keepalived.conf"));
    keepalived
        .arg("--pid")
        .arg(file("keepalived.pid"))
        .arg("--vrrp_pid")
        .arg(file("vrrp.pid"));
    run(
        &mut keepalived,
        &lab.logs().join(format!("{}-keepalived.log", node.name())),
    )
}

fn stop(keepalived: &mut Child) -> Outcome {
    kill_process(Pid::from_child(keepalived), Signal::TERM)?;
    Ok(keepalived.wait().map(drop)?)
}

fn connections_of_nginx_and_postgres_continue_beside_keepalived(sandbox: Sandbox) -> Outcome {
    let needs = [
        ("nginx", "nginx"),
        ("keepalived", "keepalived"),
        ("pg_ctlcluster", "postgresql"),
    ];
    if !needs
        .iter()
        .all(|(program, package)| is_installed(program, package))
    {
        return Ok(());
    }
    if sandbox.user_namespace() {
        println!("skipped: PostgreSQL needs a second user, which only root can provide");
        return Ok(());
    }
    Command::new("mount")
        .args(["--options-mode=ignore", "-o", "remount,size=1g", "/run"])
        .succeed()?;
    install(CHINTHE)?;
    let builder = scene::post(sandbox)
        .program(INSTALLED)
        .config(ConfigSource::Text(CONFIG.into()));
    let lab = &builder.without_daemons().start()?;
    let ha1 = lab.node("ha1")?;
    let ha2 = lab.node("ha2")?;
    let arp_monitor = lab.arp_monitor(VIP)?;
    lab.nodes()
        .iter()
        .try_for_each(|node| start_servers(lab, node))?;
    let await_holder = |name: &str| -> Outcome {
        let since = Instant::now();
        let answers = || {
            arp_monitor.answerers(since).contains(name)
                && arp_monitor.holder().as_deref() == Some(name)
        };
        Ok(lab.wait_for(&format!("{name} to answer"), PATIENCE, answers)?)
    };
    let pause = || -> Outcome {
        ha1.machine().cut_off(true)?;
        holds_within(PAUSE, || false);
        ha1.machine().cut_off(false)?;
        await_holder("ha1")
    };

    lab.nodes().iter().try_for_each(Node::start)?;
    lab.wait_for("both nodes", PATIENCE, || {
        lab.nodes().iter().all(scene::is_ready)
    })?;
    await_holder("ha1")?;
    let tell_and_await = |words: &[&str], name| {
        tell(lab, words)
            .map_err(Into::into)
            .and_then(|()| await_holder(name))
    };
    let lost = [
        count_lost(lab, "chinthe, drain", || {
            tell_and_await(&["drain", "--node", "ha1"], "ha2")
        })?,
        count_lost(lab, "chinthe, failback", || {
            tell_and_await(&["ready", "--node", "ha1"], "ha1")
        })?,
        count_lost(lab, "chinthe, upgrade", || {
            tell_and_await(&["upgrade"], "ha1")
        })?,
        count_lost(lab, "chinthe, pause", pause)?,
    ];
    for node in [ha2, ha1] {
        node.terminate()?;
        node.wait_exit(2 * PATIENCE)?;
    }

    // keepalived is drained by a stop, and upgraded by a restart.
    let mut first = start_keepalived(lab, ha1, "101")?;
    await_holder("ha1")?;
    let mut second = start_keepalived(lab, ha2, "100")?;
    let fail_back = |first: &mut Child| {
        *first = start_keepalived(lab, ha1, "101")?;
        await_holder("ha1")
    };
    count_lost(lab, "keepalived, pause", pause)?;
    let lost_at_drain = count_lost(lab, "keepalived, drain", || {
        stop(&mut first).and_then(|()| await_holder("ha2"))
    })?;
    count_lost(lab, "keepalived, failback", || fail_back(&mut first))?;
    count_lost(lab, "keepalived, upgrade", || {
        stop(&mut first).and_then(|()| fail_back(&mut first))
    })?;
    stop(&mut first).and(stop(&mut second))?;
    assert!(lost_at_drain > 0, "the test notices no lost connection");
    assert_eq!(lost, [0; 4]);
    Ok(())
}
