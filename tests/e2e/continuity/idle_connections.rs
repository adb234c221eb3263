//! The conntrack entries of forwarded connections last as long as these are open.

use std::error::Error;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use chinthe_lab::{Lab, Node, Sandbox, TARGET_IPV6, holds_within, is_emulated};
use socket2::{Domain, SockRef, Socket, Type};

use crate::support::cluster::{self, VIP, WAIT_TIMEOUT};
use crate::support::forwarded::timeouts;
use crate::support::harness::{Outcome, Test, is_installed, test_fn};
use crate::support::host;
use crate::support::program::Program;

pub(super) const TESTS: &[Test] = &[
    test_fn!(moved_connections_outlast_the_short_timeouts_also_from_a_reused_port).long(),
    test_fn!(connections_outlast_the_short_timeouts_on_a_holder_that_was_paused).long(),
];

/// The port of the service and of its backend.
const PORT: u16 = 81;

/// All TCP timeouts of conntrack, except that of established connections.
const SHORT_TIMEOUTS: &str =
    "syn_sent syn_recv fin_wait close_wait last_ack time_wait close max_retrans unacknowledged";

/// The kinds of move: name, the next holder, and what happens to ha1.
type Move = (&'static str, &'static str, fn(&Node) -> Outcome);
#[rustfmt::skip]
const MOVES: [Move; 5] = [
    ("a pause", "ha2", |ha1| Ok(ha1.machine().cut_off(true)?)),
    ("the end of the pause", "ha1", |ha1| Ok(ha1.machine().cut_off(false)?)),
    ("a drain", "ha2", |ha1| run(ha1, "drain")),
    ("a failback", "ha1", |ha1| run(ha1, "ready")),
    ("a power-off", "ha2", |ha1| Ok(ha1.power_off()?)),
];

fn run(node: &Node, command: &str) -> Outcome {
    node.command()
        .args([command, "--node", node.name()])
        .succeed()?;
    Ok(())
}

/// Both ends of a connection.
struct Connection {
    client: TcpStream,
    backend: TcpStream,
}

impl Connection {
    fn open(
        lab: &Lab,
        listener: &TcpListener,
        vip: IpAddr,
        port: u16,
    ) -> Result<Self, Box<dyn Error>> {
        let machine = lab.machine("client")?;
        let frontend = SocketAddr::new(vip, PORT);
        let source: IpAddr = if vip.is_ipv4() {
            machine.address().into()
        } else {
            machine.ipv6().into()
        };
        let create = || Socket::new(Domain::for_address(frontend), Type::STREAM, None);
        let client = machine.namespace().within(create)?;
        client.bind(&SocketAddr::new(source, port).into())?;
        client.connect_timeout(&frontend.into(), WAIT_TIMEOUT)?;
        let connection = Self {
            client: client.into(),
            backend: listener.accept()?.0,
        };
        for end in [&connection.client, &connection.backend] {
            end.set_read_timeout(Some(WAIT_TIMEOUT))?;
            end.set_nodelay(true)?;
        }
        connection.exchange()?;
        Ok(connection)
    }

    /// Sends a byte whose ACK the backend delays.
    fn leave_unacknowledged(&self) -> io::Result<()> {
        SockRef::from(&self.backend).set_tcp_quickack(false)?;
        (&self.client).write_all(&[0])?;
        (&self.backend).read_exact(&mut [0])
    }

    /// Sends some segments in each direction. That is more than the window of a replica, which
    /// lacks the window scale.
    fn exchange(&self) -> io::Result<()> {
        let mut block = [0; 2000];
        for (mut from, mut to) in [(&self.client, &self.backend), (&self.backend, &self.client)] {
            for _ in 0..3 {
                from.write_all(&block)?;
            }
            for _ in 0..3 {
                to.read_exact(&mut block)?;
            }
        }
        Ok(())
    }
}

/// Closes one end with a reset, and waits until that has reached the other one.
fn reset(end: TcpStream, mut other: TcpStream) -> Outcome {
    SockRef::from(&end).set_linger(Some(Duration::ZERO))?;
    drop(end);
    let result = other.read(&mut [0]).map_err(|error| error.kind());
    assert_eq!(result, Err(ErrorKind::ConnectionReset));
    Ok(())
}

fn start(sandbox: Sandbox) -> Result<Lab, Box<dyn Error>> {
    let config = format!(
        "[cluster]\nname = 'idle'\nseeds = ['192.168.56.21', '192.168.56.22']\n\
         [[vip]]\nname = 'vi_1'\naddresses = ['{VIP}', '{TARGET_IPV6}']\ninterface = 'eth1'\n\
         priority.ha1 = 101\npreempt_damping = false\n\
         [[service]]\nname = 'db'\nlisten = ['0.0.0.0:{PORT}', '[::]:{PORT}']\nforward = 'kernel'\n\
         check.type = 'none'\npath_check = false\n\
         backend = [{{ name = 'ipv4', address = '192.168.56.11:{PORT}' }}, {{ name = 'ipv6', address = '[fd56::11]:{PORT}' }}]"
    );
    let lab = cluster::with_file(sandbox, config).start()?;
    await_slowly(&lab, "the start", || {
        holds(&lab, "ha1") && lab.nodes().iter().all(cluster::is_ready)
    })?;
    Ok(lab)
}

/// Whether the node holds the VIP. ha2 runs all the time, and has to agree.
fn holds(lab: &Lab, name: &str) -> bool {
    let holder_for = |node| lab.node(node).ok().and_then(cluster::holder);
    lab.machine(name).is_ok_and(cluster::has_vip) && holder_for("ha2").as_deref() == Some(name)
}

/// Waits for a condition that is expensive in an emulated machine.
fn await_slowly(lab: &Lab, what: &str, mut condition: impl FnMut() -> bool) -> Outcome {
    Ok(lab.wait_for(what, WAIT_TIMEOUT, || {
        holds_within(Duration::from_millis(100), || false);
        condition()
    })?)
}

fn moved_connections_outlast_the_short_timeouts_also_from_a_reused_port(
    sandbox: Sandbox,
) -> Outcome {
    move_and_stay_idle(sandbox, &MOVES)
}

/// These entries are no replicas, and no later move renews them.
fn connections_outlast_the_short_timeouts_on_a_holder_that_was_paused(sandbox: Sandbox) -> Outcome {
    move_and_stay_idle(sandbox, &MOVES[..2])
}

fn move_and_stay_idle(sandbox: Sandbox, moves: &[Move]) -> Outcome {
    if !is_installed("conntrack", "conntrack") {
        return Ok(());
    }
    let lab = start(sandbox)?;
    let ha2 = lab.node("ha2")?;
    let listen = || TcpListener::bind((Ipv6Addr::UNSPECIFIED, PORT));
    let listener = lab.machine("web1")?.namespace().within(listen)?;
    // The timeout has to exceed the time between two dumps of the forwarder. That is 5 s, and up
    // to 20 s on a busy machine. The clock of an emulated machine doesn't depend on the load.
    let seconds: u64 = if is_emulated() { 7 } else { 23 };
    for node in lab.nodes() {
        for name in SHORT_TIMEOUTS.split(' ') {
            let setting = format!("netfilter/nf_conntrack_tcp_timeout_{name}");
            host::set(node.machine(), &setting, &seconds.to_string())?;
        }
    }

    let vips = [VIP.into(), TARGET_IPV6.into()];
    let mut connections = Vec::new();
    for vip in vips {
        let first = Connection::open(&lab, &listener, vip, 20_000)?;
        reset(first.backend, first.client)?;
        connections.push(Connection::open(&lab, &listener, vip, 20_000)?);
    }
    let closing = Connection::open(&lab, &listener, VIP.into(), 20_001)?;
    for (port, &(name, holder, cause)) in (20_002..).zip(moves) {
        // While ha1 holds the VIP, more connections begin, which miss the earlier moves.
        if holder == "ha2" {
            for vip in vips {
                connections.push(Connection::open(&lab, &listener, vip, port)?);
            }
            let count = (connections.len() + 1) as f64;
            await_slowly(&lab, "the replicas", || {
                ha2.metric("chinthe_forwarding_copies").ok() == Some(Some(count))
            })?;
        }
        let exchange_all = || {
            connections
                .iter()
                .chain([&closing])
                .try_for_each(Connection::exchange)
        };
        exchange_all()?;
        // The holder's entries have unacknowledged data at the move.
        connections
            .iter()
            .try_for_each(Connection::leave_unacknowledged)?;
        cause(lab.node("ha1")?)?;
        await_slowly(&lab, name, || {
            exchange_all().expect(name);
            holds(&lab, holder)
        })?;
        exchange_all()?;
    }
    reset(closing.client, closing.backend)?;

    holds_within(Duration::from_secs(seconds + 1), || false);
    for connection in &connections {
        let client = connection.client.local_addr()?;
        connection
            .exchange()
            .map_err(|error| format!("{client} after its idle time: {error}"))?;
    }
    let holder = cluster::holder(ha2).ok_or("no holder")?;
    let closed = timeouts(lab.node(&holder)?, (VIP, PORT).into())?.remove(&20_001);
    assert!(
        closed <= Some(120),
        "a closed connection keeps its port for {closed:?} s"
    );
    Ok(())
}
