//! What happens on the wire: new clients, open connections, and ARP or ND replies.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use chinthe_lab::{
    Client, ClientPlan, ExchangeFailure, Lab, LabError, Machine, Tally, holds_within,
};
use chinthe_wire::any_address;
use tokio::net::UdpSocket;

use super::bystander;
use super::plan::{FIRST_HOLDER, Plan};
use super::server::PING;
use crate::support::cluster::WAIT_TIMEOUT;
use crate::support::host;
use crate::support::program::Program;

/// The time after which a client gives up. It is enough to repeat a lost SYN once.
pub(super) const CLIENT_TIMEOUT: Duration = Duration::from_secs(2);
/// The time between two clients, over all destinations.
const CLIENT_INTERVAL: Duration = Duration::from_millis(50);
/// The same time for the second VIP, and for each destination of a client on a node.
const SLOW_INTERVAL: Duration = Duration::from_millis(500);
/// So many clients in a row show that a destination is served.
const CLIENTS_IN_A_ROW: usize = 10;
/// An open connection hangs if a request gets neither a reply nor a reset in this time.
const HANG_TIME: Duration = Duration::from_secs(4);
const ARP_REQUESTS: u64 = 20;
const OPEN_CONNECTIONS: usize = 12;

/// The results of new clients, by destination.
pub(super) type Results = BTreeMap<SocketAddr, Tally>;

/// The machines that an open connection depends on.
#[derive(Debug, Clone)]
pub(super) struct Route {
    /// The node that has its socket, or that forwards it.
    pub(super) node: String,
    pub(super) server: String,
}

/// What a request on an open connection gets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fate {
    Continues,
    /// A reset, or the end of the stream.
    Ended,
    Hangs,
}

pub(super) struct Wire {
    started: Instant,
    clients: BTreeMap<SocketAddr, Client>,
    /// The client of the second VIP.
    pub(super) second: Client,
    pub(super) on_nodes: BTreeMap<(&'static str, SocketAddr), Client>,
    connections: Vec<(TcpStream, Route)>,
}

impl Wire {
    pub(super) fn watch(lab: &Lab, plan: &Plan) -> Result<Self, LabError> {
        let started = Instant::now();
        let destinations = plan.destinations();
        let interval = CLIENT_INTERVAL * destinations.len() as u32;
        let machine = lab.machine("client")?;
        let mut clients = BTreeMap::new();
        for &target in &destinations {
            let client = start_client(machine, target, plan.is_udp(), interval)?;
            clients.insert(target, client);
        }
        Ok(Self {
            started,
            clients,
            second: start_client(
                machine,
                bystander::address(plan),
                plan.is_second_udp,
                SLOW_INTERVAL,
            )?,
            on_nodes: BTreeMap::new(),
            connections: Vec::new(),
        })
    }

    pub(super) fn start_clients_on_nodes(
        &mut self,
        lab: &Lab,
        plan: &Plan,
    ) -> Result<(), LabError> {
        for node in plan.running_nodes() {
            for target in plan.destinations() {
                let client =
                    start_client(lab.machine(node)?, target, plan.is_udp(), SLOW_INTERVAL)?;
                self.on_nodes.insert((node, target), client);
            }
        }
        Ok(())
    }

    pub(super) fn open_connections(&mut self, lab: &Lab) -> Result<(), Box<dyn Error>> {
        for destination in self.clients.keys().cycle().take(OPEN_CONNECTIONS) {
            let stream = connect(lab.machine("client")?, *destination)?;
            let server = ping(&stream)?;
            let node = find_node(lab, &stream)?;
            self.connections.push((stream, Route { node, server }));
        }
        Ok(())
    }

    /// Sends a request on each open connection.
    pub(super) fn test_connections(&self) -> Vec<(Route, Fate)> {
        let test = |stream| match ping(stream) {
            Ok(reply) if !reply.is_empty() => Fate::Continues,
            Err(error) if error.kind() == ErrorKind::WouldBlock => Fate::Hangs,
            Ok(_) | Err(_) => Fate::Ended,
        };
        thread::scope(|scope| {
            let requests: Vec<_> = self
                .connections
                .iter()
                .map(|(stream, route)| scope.spawn(move || (route.clone(), test(stream))))
                .collect();
            requests
                .into_iter()
                .map(|request| request.join().expect("a request doesn't panic"))
                .collect()
        })
    }

    /// The results of the clients that have started since then, and have ended.
    pub(super) fn results(&self, since: Instant) -> Results {
        self.clients
            .iter()
            .map(|(destination, client)| (*destination, client.tally(since)))
            .collect()
    }

    /// Waits until new clients are served at these destinations. Returns whether that happened.
    pub(super) fn is_served_within(&self, timeout: Duration, destinations: &[SocketAddr]) -> bool {
        let since = Instant::now();
        let is_served = |destination| {
            let exchanges = self.clients[destination].exchanges(since);
            let served = exchanges
                .iter()
                .rev()
                .take_while(|exchange| exchange.outcome.is_ok());
            served.count() >= CLIENTS_IN_A_ROW
        };
        holds_within(timeout, || destinations.iter().all(is_served))
    }

    /// Prints a line with the time since the first client.
    pub(super) fn log(&self, text: &str) {
        println!("=== {:.0?}: {text}", self.started.elapsed());
    }
}

fn start_client(
    machine: &Machine,
    target: SocketAddr,
    is_udp: bool,
    interval: Duration,
) -> Result<Client, LabError> {
    let plan = ClientPlan {
        target,
        interval,
        timeout: CLIENT_TIMEOUT,
    };
    if is_udp {
        Client::start_with(&machine.namespace(), plan, fetch_by_udp)
    } else {
        Client::start(&machine.namespace(), plan)
    }
}

async fn fetch_by_udp(target: SocketAddr) -> Result<Arc<str>, ExchangeFailure> {
    let socket = UdpSocket::bind((any_address(target.ip()), 0)).await?;
    socket.connect(target).await?;
    socket.send(PING).await?;
    let mut reply = [0; 64];
    let length = socket.recv(&mut reply).await?;
    Ok(String::from_utf8_lossy(&reply[..length]).into())
}

/// The nodes that answer ARP or ND for the VIP. The requests cost each node CPU time, so they don't
/// run all the time.
pub(super) fn find_holders(lab: &Lab, plan: &Plan) -> Result<BTreeSet<String>, LabError> {
    let since = Instant::now();
    let monitor = lab.arp_monitor(plan.vip_addresses()[0])?;
    lab.wait_for("ARP requests", WAIT_TIMEOUT, || {
        monitor.requests() >= ARP_REQUESTS
    })?;
    Ok(monitor.answerers(since))
}

/// Makes the next clients ask for the VIP's MAC address. A former holder with open connections
/// would otherwise go on serving them, although no other host could reach the VIP.
pub(super) fn forget_holder(lab: &Lab) -> Result<(), LabError> {
    host::flush_neighbours(lab.machine("client")?)
}

pub(super) fn is_served(tally: &Tally) -> bool {
    tally.answered() > 0 && tally.failed() == 0
}

pub(super) fn connect(from: &Machine, to: SocketAddr) -> io::Result<TcpStream> {
    from.namespace()
        .within(|| TcpStream::connect_timeout(&to, WAIT_TIMEOUT))
}

/// The node whose kernel has the other end of a connection. A forwarded one has no socket there, and
/// belongs to the holder.
fn find_node(lab: &Lab, stream: &TcpStream) -> Result<String, Box<dyn Error>> {
    let client = stream.local_addr()?.to_string();
    for node in lab.nodes() {
        let mut ss = node.machine().command("ss");
        let sockets = ss.args(["-Htn", "state", "established"]).succeed()?;
        // A socket for both IP versions shows an IPv4 client as `[::ffff:192.0.2.1]:80`.
        let sockets = sockets.replace("[::ffff:", "").replace(']', "");
        if sockets
            .split_whitespace()
            .any(|end| end == client.replace(']', ""))
        {
            return Ok(node.name().into());
        }
    }
    Ok(FIRST_HOLDER.into())
}

/// Returns the reply, which is empty after the end of the connection.
fn ping(mut stream: &TcpStream) -> io::Result<String> {
    stream.set_read_timeout(Some(HANG_TIME))?;
    stream.write_all(PING)?;
    let mut reply = [0; 64];
    let length = loop {
        match stream.read(&mut reply) {
            // The end of a child process interrupts a read with a timeout.
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            result => break result?,
        }
    };
    Ok(String::from_utf8_lossy(&reply[..length]).into_owned())
}
