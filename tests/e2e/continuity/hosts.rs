//! A table of hosts, programs and events: what becomes of open connections. Each host is a test, so
//! that the rows run side by side.
//!
//! With `CHINTHE_TABLE=keepalived` the nodes run keepalived and haproxy instead, and the tests only
//! print the table. `tests/bench/README.md` has both results.

use std::error::Error;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command};
use std::sync::OnceLock;
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use chinthe_lab::{Lab, Machine, Node, Sandbox, holds_within};
use chinthe_privileged::probes::supports_ring_nftables_rules;
use rustix::process::{Pid, Signal, kill_process};
use socket2::SockRef;

use crate::support::cluster::{self, Cluster, VIP, WAIT_TIMEOUT};
use crate::support::echo::{ask, listen_on};
use crate::support::firewall::nft;
use crate::support::harness::{Outcome, Test, is_installed, test_fn};
use crate::support::host;
use crate::support::problems::await_listed;
use crate::support::program::Program as _;
use crate::support::servers::run;

pub(super) const TESTS: &[Test] = &[
    test_fn!(no_connection_hangs_behind_a_stateful_firewall).long(),
    test_fn!(no_connection_hangs_behind_a_port_filter).long(),
    test_fn!(no_connection_hangs_on_a_bridge_with_a_guest).long(),
    test_fn!(no_connection_hangs_in_a_user_namespace)
        .long()
        .in_user_namespace(),
];

/// The server of the proxy gets no connections but those of the test.
const CONFIG: &str = "
[cluster]
name = 'hosts'
secret_file = '/etc/chinthe/secret'
seeds = ['192.168.56.21', '192.168.56.22']
nodes = { ha1 = '192.168.56.21', ha2 = '192.168.56.22' }
[[vip]]
name = 'vi_1'
address = '192.168.56.69'
interface = 'eth1'
priority = { ha1 = 101, ha2 = 100 }
local_ports = [5001]
[[service]]
name = 'proxied'
listen = ['0.0.0.0:5000']
check = { type = 'none' }
path_check = false
backend = [{ name = 'web1', address = '192.168.56.11:5000' }]
";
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
const HAPROXY: &str = "
listen proxied
    bind :5000
    server web1 192.168.56.11:5000
";
/// Docker's rules for a published port.
const DOCKER: &str = "table ip docker {
    chain published { type nat hook prerouting priority -100; fib daddr type local tcp dport 5003 dnat to 172.17.0.2; }
    chain outgoing { type nat hook postrouting priority 100; ip saddr 172.17.0.0/16 masquerade; }
}";
/// A hypervisor lets each node send only from its own address and from the VIP.
const PORT_FILTER: &str = "table bridge hypervisor { chain ports {
    type filter hook prerouting priority 0
    iifname ha1 ip saddr != { 192.168.56.21, 192.168.56.69 } drop
    iifname ha2 ip saddr != { 192.168.56.22, 192.168.56.69 } drop
}; }";

/// The lab's machines that become the containers of the two nodes, and a guest of ha1.
const CONTAINERS: [&str; 2] = ["web2", "web3"];
const GUEST: &str = "web4";

/// A connection that gets neither data nor an end for this time hangs.
const TIMEOUT: Duration = Duration::from_secs(8);
/// A connection continues if it works for this time after an event.
const OBSERVATION: Duration = Duration::from_secs(3);
const REQUEST_INTERVAL: Duration = Duration::from_millis(100);
const PAUSE: Duration = Duration::from_secs(1);

/// All hosts have the firewall of [`host`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Host {
    Firewall,
    PortFilter,
    Bridge,
    UserNamespace,
}

/// The programs, with their ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Program {
    Proxy = 5000,
    AtLocalPort,
    NotNamed,
    Published,
}

const PROGRAMS: [Program; 4] = [
    Program::Proxy,
    Program::AtLocalPort,
    Program::NotNamed,
    Program::Published,
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Event {
    Drain,
    Failback,
    Pause,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fate {
    Continues,
    Ends,
    Hangs,
}

fn no_connection_hangs_behind_a_stateful_firewall(sandbox: Sandbox) -> Outcome {
    run_row(sandbox, Host::Firewall)
}

fn no_connection_hangs_behind_a_port_filter(sandbox: Sandbox) -> Outcome {
    run_row(sandbox, Host::PortFilter)
}

fn no_connection_hangs_on_a_bridge_with_a_guest(sandbox: Sandbox) -> Outcome {
    if !Path::new("/proc/sys/net/bridge").exists() {
        println!("skipped: the module br_netfilter isn't loaded");
        return Ok(());
    }
    run_row(sandbox, Host::Bridge)
}

fn no_connection_hangs_in_a_user_namespace(sandbox: Sandbox) -> Outcome {
    run_row(sandbox, Host::UserNamespace)
}

fn run_row(sandbox: Sandbox, host: Host) -> Outcome {
    if !is_installed("nft", "nftables") {
        return Ok(());
    }
    let kernel_has_ring = supports_ring_nftables_rules()?;
    let has_ring = kernel_has_ring && host != Host::PortFilter;
    let mut cluster = Cluster::<Row>::start(sandbox, host)?;
    let is_chinthe = cluster.keepalived.is_none();
    let cause = if kernel_has_ring {
        "no test packet"
    } else {
        "user namespace"
    };
    if is_chinthe && !has_ring {
        await_listed(&cluster.lab, "ha1", "draining_unavailable", &[cause])?;
    }
    let mut wrong = Vec::new();
    for (event, before, after) in [
        (Event::Drain, 0, 1),
        (Event::Failback, 1, 0),
        (Event::Pause, 0, 0),
    ] {
        for ((client, program), fates) in cluster.observe(event, before, after)? {
            println!("{host:?}, {event:?}, {client}, {program:?}: {fates:?}");
            let is_named = matches!(program, Program::Proxy | Program::AtLocalPort);
            // The guest's frames still meet their conntrack entry on ha1: see
            // `src/privileged/README.md`.
            let stays = (client, program) == (GUEST, Program::Published);
            let continues = event == Event::Pause || is_named && has_ring || stays;
            if fates
                != [if continues {
                    Fate::Continues
                } else {
                    Fate::Ends
                }; 2]
            {
                wrong.push((event, client, program, fates));
            }
        }
    }
    if is_chinthe {
        assert_eq!(wrong, []);
        let ha1 = cluster.lab.node("ha1")?;
        let findings = ha1
            .command()
            .args(["doctor", "--config"])
            .arg(ha1.config())
            .exit_with(&[0, 1])?;
        let warning = findings
            .lines()
            .find(|line| line.contains("resets open connections"));
        assert_eq!(
            warning.map(|line| line.contains(cause)),
            (!has_ring).then_some(true),
            "{findings}"
        );
    }
    Ok(())
}

/// The kind of host of one row of the table, and its programs.
struct Row {
    host: Host,
    /// For each node the listeners of the [`PROGRAMS`]. That of the proxy is on its backend.
    listeners: Vec<[TcpListener; 4]>,
    /// The keepalived of ha1, if the nodes don't run chinthe.
    keepalived: Option<Child>,
}

/// For each machine and program: the fates of a client that sends, and of one that only waits.
type Fates = Vec<((&'static str, Program), [Fate; 2])>;

impl Cluster<Row> {
    /// Returns when ha1 holds the VIP.
    fn start(sandbox: Sandbox, host: Host) -> Result<Self, Box<dyn Error>> {
        let builder = cluster::with_file(sandbox, CONFIG).backends(4);
        let lab = builder.without_daemons().start()?;
        match host {
            Host::PortFilter => drop(Command::new("nft").arg(PORT_FILTER).succeed()?),
            Host::Bridge => add_bridges(&lab)?,
            Host::Firewall | Host::UserNamespace => {}
        }
        let backend = listen(lab.machine("web1")?, Program::Proxy)?;
        let mut listeners = Vec::new();
        for (node, container) in lab.nodes().iter().zip(CONTAINERS) {
            let machine = node.machine();
            let container = lab.machine(container)?;
            host::open(node, &["tcp dport 5002".into(), "meta l4proto 112".into()])?;
            attach(container, machine, "docker0", "172.17.0.2/16")?;
            ip(machine, "address add 172.17.0.1/16 dev docker0")?;
            ip(container, "route add default via 172.17.0.1")?;
            nft(machine, &[DOCKER])?;
            listeners.push([
                backend.try_clone()?,
                listen(machine, Program::AtLocalPort)?,
                listen(machine, Program::NotNamed)?,
                listen(container, Program::Published)?,
            ]);
        }
        let parts = Row {
            host,
            listeners,
            keepalived: None,
        };
        let mut cluster = Self { parts, lab };
        let lab = &cluster.lab;
        if env::var("CHINTHE_TABLE").is_ok_and(|name| name == "keepalived") {
            lab.nodes()
                .iter()
                .try_for_each(|node| start_haproxy(lab, node))?;
            cluster.parts.keepalived = Some(start_keepalived(lab, "ha1", "101")?);
            cluster.await_holder("ha1")?;
            start_keepalived(lab, "ha2", "100")?;
        } else {
            lab.node("ha1")?.start()?;
            lab.node("ha2")?.start()?;
            lab.wait_for("both nodes", WAIT_TIMEOUT, || {
                lab.nodes().iter().all(cluster::is_ready)
            })?;
            cluster.await_holder("ha1")?;
        }
        Ok(cluster)
    }

    fn await_holder(&self, name: &str) -> Outcome {
        let is_right = |node: &Node| {
            let addresses = ip(node.machine(), "address show dev eth1").unwrap_or_default();
            addresses.contains(&format!(" {VIP}/")) == (node.name() == name)
        };
        self.await_all(&format!("{name} to hold the VIP"), is_right)
    }

    /// The clients' machines, each with all programs.
    fn cells(&self) -> Vec<(&'static str, Program)> {
        let clients = ["client"]
            .into_iter()
            .chain((self.host == Host::Bridge).then_some(GUEST));
        clients
            .flat_map(|client| PROGRAMS.map(|program| (client, program)))
            .collect()
    }

    /// Opens a connection, which the node with this index has to get.
    fn connect(
        &self,
        from: &str,
        program: Program,
        node: usize,
    ) -> Result<Connection, Box<dyn Error>> {
        let target = (VIP, program as u16).into();
        let connect = || TcpStream::connect_timeout(&target, TIMEOUT);
        let client = self.lab.machine(from)?.namespace().within(connect)?;
        client.set_read_timeout(Some(TIMEOUT))?;
        let listener = &self.listeners[node][program as usize - Program::Proxy as usize];
        let (server, _) = listener
            .accept()
            .map_err(|error| format!("{from}, {program:?}: {error}"))?;
        server.set_read_timeout(None)?;
        let echo = server.try_clone()?;
        thread::spawn(move || io::copy(&mut &echo, &mut &echo));
        Ok(Connection { client, server })
    }

    /// Opens connections to the node with the index `node`, and causes an event. New clients have to
    /// get the node `after` while these are open.
    fn observe(
        &mut self,
        event: Event,
        node: usize,
        after: usize,
    ) -> Result<Fates, Box<dyn Error>> {
        let mut open = Vec::new();
        for (from, program) in self.cells() {
            open.push((
                (from, program),
                self.connect(from, program, node)?,
                self.connect(from, program, node)?,
            ));
        }
        let ends_at = &OnceLock::new();
        thread::scope(|scope| {
            let sending = open
                .iter()
                .map(|(_, sending, _)| scope.spawn(move || sending.keep_using(ends_at)));
            let sending: Vec<_> = sending.collect();
            let result = self.cause(event);
            ends_at.get_or_init(|| Instant::now() + OBSERVATION);
            result?;
            let waiting = open.iter().map(|(.., waiting)| {
                scope.spawn(move || {
                    waiting
                        .await_message()
                        .and_then(|()| waiting.keep_using(ends_at))
                })
            });
            let waiting: Vec<_> = waiting.collect();
            let clients = sending.into_iter().zip(waiting);
            let fates = clients.map(|both| {
                <[_; 2]>::from(both).map(|client| fate(&client.join().expect("no panic")))
            });
            let fates = open.iter().map(|(cell, ..)| *cell).zip(fates).collect();
            for (from, program) in self.cells() {
                self.connect(from, program, after)?.exchange()?;
            }
            Ok(fates)
        })
    }

    /// Returns when the holder is the one that follows from the event.
    fn cause(&mut self, event: Event) -> Outcome {
        let ha1 = self.lab.node("ha1")?;
        match (event, &mut self.parts.keepalived) {
            (Event::Drain, None) => drop(ha1.command().args(["drain", "--node", "ha1"]).succeed()?),
            (Event::Failback, None) => {
                drop(ha1.command().args(["ready", "--node", "ha1"]).succeed()?);
            }
            (Event::Drain, Some(keepalived)) => {
                kill_process(Pid::from_child(keepalived), Signal::TERM)?;
                keepalived.wait()?;
            }
            (Event::Failback, Some(keepalived)) => {
                *keepalived = start_keepalived(&self.lab, "ha1", "101")?;
            }
            (Event::Pause, _) => {
                ha1.machine().cut_off(true)?;
                holds_within(PAUSE, || false);
                ha1.machine().cut_off(false)?;
            }
        }
        self.await_holder(if event == Event::Drain { "ha2" } else { "ha1" })
    }
}

/// Both ends of a connection. The server sends all data back.
struct Connection {
    client: TcpStream,
    server: TcpStream,
}

impl Connection {
    fn exchange(&self) -> io::Result<()> {
        ask(&self.client, b'?').map(drop)
    }

    fn keep_using(&self, ends_at: &OnceLock<Instant>) -> io::Result<()> {
        while ends_at.get().is_none_or(|at| Instant::now() < *at) {
            self.exchange()?;
            #[expect(
                clippy::disallowed_methods,
                reason = "this sets the rate of the requests"
            )]
            thread::sleep(REQUEST_INTERVAL);
        }
        self.exchange()
    }

    /// Lets the server send, if its end still exists, while the client only waits.
    fn await_message(&self) -> io::Result<()> {
        let _ = (&self.server).write_all(b"!");
        (&self.client).read_exact(&mut [0])
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        // Ends the server's thread. The connection may have ended before.
        let _ = self.server.shutdown(Shutdown::Both);
    }
}

fn fate(result: &io::Result<()>) -> Fate {
    match result {
        Ok(()) => Fate::Continues,
        Err(error) if error.kind() == ErrorKind::WouldBlock => Fate::Hangs,
        Err(_) => Fate::Ends,
    }
}

fn listen(machine: &Machine, program: Program) -> io::Result<TcpListener> {
    let listener = listen_on(machine, ("0.0.0.0", program as u16))?;
    SockRef::from(&listener).set_read_timeout(Some(TIMEOUT))?;
    Ok(listener)
}

fn ip(machine: &Machine, arguments: &str) -> Result<String, Box<dyn Error>> {
    Ok(machine.command("ip").args(arguments.split(' ')).succeed()?)
}

/// Takes a machine from the switch, and connects it to a new interface `port` of `host`.
fn attach(machine: &Machine, host: &Machine, port: &str, address: &str) -> Outcome {
    machine.remove_interface()?;
    // ip(8) finds a namespace by a process in it.
    let mut inside = machine.command("sleep").arg("infinity").spawn()?;
    let added = ip(
        host,
        &format!(
            "link add {port} up type veth peer name eth0 netns {}",
            inside.id()
        ),
    );
    inside.kill()?;
    inside.wait()?;
    added?;
    ip(machine, &format!("address add {address} dev eth0"))?;
    ip(machine, "link set eth0 up").map(drop)
}

/// Makes `eth1` of each node a bridge whose frames pass the firewall, and gives ha1 a guest.
fn add_bridges(lab: &Lab) -> Outcome {
    for machine in lab.nodes().iter().map(Node::machine) {
        let address = machine.address();
        let [.., last] = address.octets();
        for command in [
            "address flush dev eth1",
            "link set eth1 down",
            "link set eth1 name card",
            &format!("link add eth1 up address 02:00:00:00:01:{last} type bridge mcast_snooping 0"),
            "link set card master eth1 up",
            &format!("address add {address}/24 dev eth1"),
            "route add default via 192.168.56.1",
        ] {
            ip(machine, command)?;
        }
        host::set(machine, "bridge/bridge-nf-call-iptables", "1")?;
    }
    let guest = lab.machine(GUEST)?;
    let ha1 = lab.machine("ha1")?;
    attach(guest, ha1, "tap", &format!("{}/24", guest.address()))?;
    ip(ha1, "link set tap master eth1").map(drop)
}

fn start_haproxy(lab: &Lab, node: &Node) -> Outcome {
    let file = node.machine().run_directory().join("haproxy.cfg");
    fs::write(&file, HAPROXY)?;
    let log = lab.logs().join(format!("{}-haproxy.log", node.name()));
    run(
        node.machine()
            .command("haproxy")
            .args(["-db", "-n", "100", "-f"])
            .arg(file),
        &log,
    )
    .map(drop)
}

fn start_keepalived(lab: &Lab, name: &str, priority: &str) -> Result<Child, Box<dyn Error>> {
    let machine = lab.machine(name)?;
    let file = |name: &str| machine.run_directory().join(name);
    fs::write(
        file("keepalived.conf"),
        KEEPALIVED.replace("PRIORITY", priority),
    )?;
    let mut keepalived = machine.command("keepalived");
    keepalived
        .args(["--dont-fork", "--log-console", "--vrrp", "--use-file"])
        .arg(file("keepalived.conf"));
    keepalived.arg("--pid").arg(file("keepalived.pid"));
    keepalived.arg("--vrrp_pid").arg(file("vrrp.pid"));
    run(
        &mut keepalived,
        &lab.logs().join(format!("{name}-keepalived.log")),
    )
}
