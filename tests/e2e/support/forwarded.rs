//! Forwarded connections that are busy and then idle, and their conntrack entries on the nodes.

use std::collections::BTreeMap;
use std::error::Error;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use chinthe_lab::{Lab, Node};

use crate::support::cluster::WAIT_TIMEOUT;
use crate::support::program::Program;

/// Only the timeout of established connections is longer than this many seconds.
pub(crate) const LONG_TIMEOUT: u64 = 4 * 24 * 3600;

/// Opens a connection from the client through `frontend` to the lab's server for sessions.
pub(crate) fn connect(lab: &Lab, frontend: SocketAddr) -> Result<TcpStream, Box<dyn Error>> {
    let client = lab.machine("client")?.namespace();
    let mut stream = client.within(|| TcpStream::connect_timeout(&frontend, WAIT_TIMEOUT))?;
    stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
    // These bytes ask the server for an echo.
    stream.write_all(&[0; 5])?;
    query(&stream)?;
    Ok(stream)
}

/// Sends a query on a connection from [`connect`], and reads the reply.
pub(crate) fn query(mut stream: &TcpStream) -> io::Result<()> {
    stream.write_all(&[0; 4])?;
    stream.read_exact(&mut [0; 4])
}

/// A connection that sends queries until it is stopped.
pub(crate) struct Busy {
    stop: Sender<()>,
    thread: JoinHandle<io::Result<TcpStream>>,
}

impl Busy {
    pub(crate) fn start(stream: TcpStream) -> Self {
        // The pause is shorter than a delayed ACK (40 ms), so some data is always unacknowledged.
        let pause = Duration::from_millis(20);
        let (stop, stopped) = mpsc::channel();
        let thread = thread::spawn(move || {
            while stopped.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
                query(&stream)?;
            }
            query(&stream).map(|()| stream)
        });
        Self { stop, thread }
    }

    /// Returns the idle connection after a last query.
    pub(crate) fn stop(self) -> io::Result<TcpStream> {
        drop(self.stop);
        self.thread.join().expect("no panic")
    }
}

/// The client's ports that have an established connection to `frontend`.
pub(crate) fn open_ports(lab: &Lab, frontend: SocketAddr) -> Result<Vec<u16>, Box<dyn Error>> {
    let filter = format!("-Htn state established dst {frontend}");
    let listing = lab
        .machine("client")?
        .command("ss")
        .args(filter.split(' '))
        .succeed()?;
    let addresses = listing
        .lines()
        .filter_map(|line| line.split_whitespace().nth(2));
    addresses
        .map(|address| Ok(address.parse::<SocketAddr>()?.port()))
        .collect()
}

/// A node's conntrack entries to `frontend`: the seconds left, by the client's port.
pub(crate) fn timeouts(
    node: &Node,
    frontend: SocketAddr,
) -> Result<BTreeMap<u16, u64>, Box<dyn Error>> {
    let filter = format!("-L -p tcp -d {} --dport {}", frontend.ip(), frontend.port());
    let listing = node
        .machine()
        .command("conntrack")
        .args(filter.split(' '))
        .succeed()?;
    let entries = listing.lines().filter_map(|line| {
        let mut words = line.split_whitespace();
        let seconds = words.nth(2)?.parse().ok()?;
        let port = words.find_map(|word| word.strip_prefix("sport="))?;
        Some((port.parse().ok()?, seconds))
    });
    Ok(entries.collect())
}
