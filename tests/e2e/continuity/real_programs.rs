//! Real programs on a VIP without a service: nginx, which may serve on two nodes, and the message
//! broker Mosquitto, which may not.

use std::error::Error;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use chinthe_lab::{Lab, Node, Sandbox, holds_within};

use crate::support::cluster::{self, CHINTHE, VIP, WAIT_TIMEOUT, holder};
use crate::support::harness::{Outcome, Test, is_installed, test_fn};
use crate::support::host;
use crate::support::program::Program;
use crate::support::reload::{INSTALLED, install, tell};
use crate::support::servers::run;

pub(super) const TESTS: &[Test] = &[
    test_fn!(connections_of_nginx_at_a_local_port_continue)
        .rewrites_packets()
        .heavy(),
    test_fn!(a_subscriber_of_mosquitto_gets_the_messages_after_a_failback_with_imported_files)
        .long(),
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
local_ports = [80]
";

/// The file of a node for `import`.
const KEEPALIVED: &str = "
vrrp_instance vi_1 {
    interface eth1
    virtual_router_id 69
    priority PRIORITY
    unicast_src_ip ADDRESS
    virtual_ipaddress {
        192.168.56.69
    }
}
";

const MOSQUITTO: &str = "user root\nlistener 1883\nallow_anonymous true\n";
/// nginx listens on the VIP.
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
}

/// The kinds of connections, each with their number.
const CONNECTIONS: [(Kind, usize); 2] = [(Kind::Download, 100), (Kind::Requests, 100)];

impl Kind {
    fn connect(self) -> io::Result<TcpStream> {
        let mut stream = TcpStream::connect((VIP, 80))?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        match self {
            Self::Download => exchange(&mut stream, b"GET /large HTTP/1.0\r\n\r\n", b"\0")?,
            Self::Requests => self.advance(&mut stream)?,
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
        }
    }

    /// Uses a connection until `is_over` is set, and twice more: a download may have old data in
    /// its buffer.
    fn keep_using(self, mut stream: TcpStream, is_over: &AtomicBool) -> io::Result<()> {
        while !is_over.load(Ordering::Relaxed) {
            self.advance(&mut stream)?;
            #[expect(
                clippy::disallowed_methods,
                reason = "this sets the rate of the requests"
            )]
            thread::sleep(REQUEST_INTERVAL);
        }
        self.advance(&mut stream)
            .and_then(|()| self.advance(&mut stream))
    }
}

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

fn start_nginx(lab: &Lab, node: &Node) -> Outcome {
    let machine = node.machine();
    host::set(machine, "ipv4/ip_nonlocal_bind", "1")?;
    fs::write(machine.run_directory().join("nginx.conf"), NGINX)?;
    File::create(machine.run_directory().join("large"))?.set_len(1 << 30)?;
    let arguments = "-p /run/chinthe -c nginx.conf -e stderr".split(' ');
    let log = lab.logs().join(format!("{}-nginx.log", node.name()));
    run(machine.command("nginx").args(arguments), &log).map(drop)
}

fn connections_of_nginx_at_a_local_port_continue(sandbox: Sandbox) -> Outcome {
    if !is_installed("nginx", "nginx") {
        return Ok(());
    }
    install(CHINTHE)?;
    let builder = cluster::with_file(sandbox, CONFIG).program(INSTALLED);
    let lab = &builder.without_daemons().start()?;
    let ha1 = lab.node("ha1")?;
    let arp_monitor = lab.arp_monitor(VIP)?;
    lab.nodes()
        .iter()
        .try_for_each(|node| start_nginx(lab, node))?;
    let await_holder = |name: &str| -> Outcome {
        let since = Instant::now();
        let answers = || {
            arp_monitor.answerers(since).contains(name)
                && arp_monitor.holder().as_deref() == Some(name)
        };
        Ok(lab.wait_for(&format!("{name} to answer"), WAIT_TIMEOUT, answers)?)
    };
    let pause = || -> Outcome {
        ha1.machine().cut_off(true)?;
        holds_within(PAUSE, || false);
        ha1.machine().cut_off(false)?;
        await_holder("ha1")
    };
    lab.nodes().iter().try_for_each(Node::start)?;
    lab.wait_for("both nodes", WAIT_TIMEOUT, || {
        lab.nodes().iter().all(cluster::is_ready)
    })?;
    await_holder("ha1")?;
    let tell_and_await = |words: &[&str], name| -> Outcome {
        tell(lab, words)?;
        await_holder(name)
    };
    let lost = [
        count_lost(lab, "drain", || {
            tell_and_await(&["drain", "--node", "ha1"], "ha2")
        })?,
        count_lost(lab, "failback", || {
            tell_and_await(&["ready", "--node", "ha1"], "ha1")
        })?,
        count_lost(lab, "upgrade", || tell_and_await(&["upgrade"], "ha1"))?,
        count_lost(lab, "pause", pause)?,
    ];
    assert_eq!(lost, [0; 4]);
    Ok(())
}

fn a_subscriber_of_mosquitto_gets_the_messages_after_a_failback_with_imported_files(
    sandbox: Sandbox,
) -> Outcome {
    if !is_installed("mosquitto", "mosquitto")
        || !is_installed("mosquitto_sub", "mosquitto-clients")
    {
        return Ok(());
    }
    let files = [
        ("ha1", "101", "192.168.56.21"),
        ("ha2", "100", "192.168.56.22"),
    ]
    .map(|(name, priority, address)| {
        let text = KEEPALIVED
            .replace("PRIORITY", priority)
            .replace("ADDRESS", address);
        (format!("{name}.conf"), text)
    });
    let imported = chinthe_import::import(&files, &[], "")?;
    let builder = cluster::with_file(sandbox, imported.toml);
    let lab = builder.without_daemons().start()?;
    for node in lab.nodes() {
        let file = node.machine().run_directory().join("mosquitto.conf");
        fs::write(&file, MOSQUITTO)?;
        host::open(node, &["tcp dport 1883".into()])?;
        let log = lab.logs().join(format!("{}-mosquitto.log", node.name()));
        run(
            node.machine().command("mosquitto").arg("-c").arg(file),
            &log,
        )?;
    }
    let client = lab.machine("client")?;
    let mqtt = |program: &str| {
        let mut command = client.command(program);
        command.args(["-h", &VIP.to_string(), "-t", "news"]);
        command
    };
    let received = lab.logs().join("subscriber.log");
    let mut subscriber = None;
    for name in ["ha2", "ha1"] {
        let node = lab.node(name)?;
        node.start()?;
        lab.wait_for(&format!("{name} to hold the VIP"), WAIT_TIMEOUT, || {
            holder(node).as_deref() == Some(name)
        })?;
        if subscriber.is_none() {
            subscriber = Some(run(&mut mqtt("mosquitto_sub"), &received)?);
        }
        // Its keepalive of a minute would come too late.
        lab.wait_for(
            &format!("the subscriber to get a message through {name}"),
            WAIT_TIMEOUT,
            || {
                mqtt("mosquitto_pub").args(["-m", name]).succeed().is_ok()
                    && fs::read_to_string(&received).is_ok_and(|messages| messages.contains(name))
            },
        )?;
    }
    Ok(())
}
