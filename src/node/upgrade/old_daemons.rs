//! Old daemons, which an upgrade has replaced and which only finish their open connections.
//! `Replaced` is the old daemon's side, and `OldDaemons` that of the running daemon.

use std::io::{self, BufRead, BufReader, BufWriter, Write};
use std::net::IpAddr;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::sync::mpsc::Receiver;
use std::thread;
use std::time::Duration;

use super::{Link, Message, Purpose, Sockets};
use chinthe_config::Service;
use chinthe_core::{BackendId, EndpointId, EndpointState, ServiceId, Time};
use chinthe_privileged::clock;
use chinthe_privileged::guard::Guard;
use chinthe_proxy::{Forwarded, OpenConnection, Pools, Proxy};

/// While this many old daemons still have connections, a further upgrade is refused.
const MAX_OLD_DAEMONS: usize = 32;
/// How often an old daemon reports its connections.
const REPORT_INTERVAL: Duration = Duration::from_millis(200);
/// How long a replaced daemon keeps its admin server, to finish the requests that it has accepted.
/// One of them has asked for the upgrade.
const ADMIN_TIME: Duration = Duration::from_millis(600);

/// The running daemon's links to the old daemons that still finish connections. Dropping this makes
/// them cut their connections.
#[derive(Default)]
pub(crate) struct OldDaemons {
    daemons: Vec<OldDaemon>,
    read_at: Time,
}

struct OldDaemon {
    link: Link,
    /// The latest [`Message::Connections`].
    connections: Vec<(ServiceId, BackendId, u64)>,
}

impl OldDaemons {
    pub(crate) fn add(&mut self, link: Link) {
        self.daemons.push(OldDaemon {
            link,
            connections: Vec::new(),
        });
        self.read_at = Time::ZERO;
    }

    pub(crate) fn copy_links(&self, to: &mut Sockets) -> io::Result<()> {
        self.daemons
            .iter()
            .try_for_each(|daemon| to.add_copy(Purpose::OldDaemon, &daemon.link))
    }

    pub(crate) fn is_full(&self) -> bool {
        self.daemons.len() >= MAX_OLD_DAEMONS
    }

    /// Reads the old daemons' connection counts, and removes daemons that have ended. Returns false
    /// if nothing was read because it is not due yet.
    pub(crate) fn update(&mut self, now: Time) -> bool {
        if self.daemons.is_empty() || now < self.read_at {
            return false;
        }
        self.read_at = now + REPORT_INTERVAL / 2;
        self.daemons.retain_mut(|daemon| {
            loop {
                match daemon.link.receive(Time::ZERO) {
                    Ok((Message::Connections(connections), _)) => daemon.connections = connections,
                    Ok(_) => {}
                    Err(error) => return error.kind() == io::ErrorKind::TimedOut,
                }
            }
        });
        true
    }

    /// The open connections of all old daemons. A daemon that still runs counts as at least one.
    pub(crate) fn connections(&self) -> u64 {
        let of_one = |daemon: &OldDaemon| {
            daemon
                .connections
                .iter()
                .map(|(_, _, open)| open)
                .sum::<u64>()
                .max(1)
        };
        self.daemons.iter().map(of_one).sum()
    }

    /// Adds the old daemons' open connections to `counts`, which has the connections that don't
    /// pass through this daemon's proxy.
    pub(crate) fn add_connections(&self, mut counts: Forwarded) -> Forwarded {
        for (service, backend, open) in self.daemons.iter().flat_map(|daemon| &daemon.connections) {
            counts.0.entry((*service, *backend)).or_default().1 += open;
        }
        counts
    }

    /// Sends the state of the backends to the old daemons, so that they apply `when_backend_down`
    /// and `when_backend_returns` to their connections.
    pub(crate) fn set_pools(&self, pools: &Pools) {
        if self.daemons.is_empty() {
            return;
        }
        let mut alive = Vec::new();
        let mut closed_addresses = Vec::new();
        let mut closed_endpoints = Vec::new();
        for (&service, pool) in pools {
            let mut addresses = Vec::new();
            for (&endpoint @ (address, _), &state) in &pool.endpoints {
                addresses.extend((state != EndpointState::Lost).then_some(address));
                if pool.closes(pool.state_at(address)) {
                    closed_addresses.push((service, address));
                } else if pool.closes(state) {
                    closed_endpoints.push((service, endpoint));
                }
            }
            alive.push((service, addresses));
        }
        // Don't send the live addresses while a backend is unchecked. Its name may not be resolved
        // yet, so its connections would be closed by mistake.
        if !pools.values().any(|pool| pool.has_unchecked) {
            self.send(&Message::Alive(alive));
        }
        self.send(&Message::Close(closed_addresses));
        if !closed_endpoints.is_empty() {
            self.send(&Message::CloseEndpoints(closed_endpoints));
        }
    }

    /// Makes the old daemons cut the connections of clients that connected to one of `addresses`.
    pub(crate) fn abandon_connections(&self, addresses: &[IpAddr]) {
        self.send(&Message::Abandon(addresses.to_vec()));
    }

    /// Makes the old daemons close their UDP listeners. Call this when this daemon closes a UDP
    /// listener or stops: their copies would keep the port, and take datagrams that no process
    /// reads.
    pub(crate) fn close_udp_listeners(&self) {
        self.send(&Message::CloseUdpListeners);
    }

    /// Sends [`Message::List`] to each old daemon. Returns the sockets from which their lists of
    /// connections can be read.
    pub(crate) fn request_lists(&self, service: Option<ServiceId>) -> Vec<UnixStream> {
        let request = |daemon: &OldDaemon| {
            let (reader, writer) = UnixStream::pair()?;
            daemon
                .link
                .send_until(&Message::List(service), Some(writer.as_fd()), Time::ZERO)?;
            io::Result::Ok(reader)
        };
        // A request fails if the daemon has ended or hangs.
        self.daemons
            .iter()
            .filter_map(|daemon| request(daemon).ok())
            .collect()
    }

    fn send(&self, message: &Message) {
        for daemon in &self.daemons {
            // The send fails only if the old daemon has ended or hangs.
            let _ = daemon.link.send(message);
        }
    }
}

/// What is left of this daemon after a new one has replaced it.
pub(crate) struct Replaced {
    pub(crate) link: Link,
    pub(crate) services: Vec<Service>,
    pub(crate) pools: Pools,
    /// The old guard, kept until the launcher has killed it. If its channel closed before that, it
    /// would remove the VIPs' addresses.
    pub(crate) guard: Option<Guard>,
}

impl Replaced {
    /// Runs a replaced daemon until its last connection has ended or has exceeded its service's
    /// `drain_timeout`. Fails if the running daemon ends first. `background`, which keeps the admin
    /// server alive, is dropped after `ADMIN_TIME`.
    pub(crate) fn finish_connections(
        mut self,
        proxy: &Proxy,
        background: impl Sized,
    ) -> io::Result<()> {
        let since = clock::now();
        let mut needed_at_first = Some((background, self.guard.take()));
        loop {
            let counters = proxy.counters();
            let now = clock::now();
            for service in self
                .services
                .extract_if(.., |service| now.since(since) >= service.drain_timeout)
            {
                proxy.cut_connections(service.id);
            }
            if now.since(since) >= ADMIN_TIME {
                drop(needed_at_first.take());
                if counters.proxied == 0 || self.services.is_empty() {
                    return Ok(());
                }
            }
            let mut connections = Vec::new();
            for service in &self.services {
                for backend in service.backends.iter().map(|backend| backend.id) {
                    let open = counters
                        .backends
                        .get(&backend)
                        .map_or(0, |counters| counters.active);
                    connections.extend((open > 0).then_some((service.id, backend, open)));
                }
            }
            // A failed send does no harm, because the next report replaces this one.
            let _ = self.link.send(&Message::Connections(connections));
            match self.link.receive(now + REPORT_INTERVAL) {
                Ok((Message::Abandon(addresses), _)) => proxy.abandon_connections(None, &addresses),
                Ok((Message::CloseUdpListeners, _)) => proxy.close_listeners(),
                Ok((Message::List(service), Some(socket))) => {
                    write_list(proxy.list_connections(service), socket.into());
                }
                Ok((Message::Close(closed), _)) => {
                    self.set_state(proxy, EndpointState::Replaced, |service, (address, _)| {
                        closed.contains(&(service, address))
                    });
                }
                Ok((Message::CloseEndpoints(closed), _)) => {
                    self.set_state(proxy, EndpointState::Replaced, |service, endpoint| {
                        closed.contains(&(service, endpoint))
                    });
                }
                Ok((Message::Alive(alive), _)) => {
                    self.set_state(proxy, EndpointState::Lost, |id, (address, _)| {
                        // If the running daemon doesn't have this service, a reload may have
                        // renamed it. Then the live backends of all services count.
                        let is_gone = alive.iter().all(|(service, _)| *service != id);
                        let mut lists = alive
                            .iter()
                            .filter(|(service, _)| is_gone || *service == id);
                        !lists.any(|(_, addresses)| addresses.contains(&address))
                    });
                }
                Err(error) if error.kind() != io::ErrorKind::TimedOut => return Err(error),
                Ok(_) | Err(_) => {}
            }
        }
    }

    /// Gives the selected endpoints a new state, if that closes their connections.
    fn set_state(
        &mut self,
        proxy: &Proxy,
        new: EndpointState,
        is_selected: impl Fn(ServiceId, EndpointId) -> bool,
    ) {
        for (service, pool) in self.pools.iter_mut().filter(|(_, pool)| pool.closes(new)) {
            for (endpoint, state) in &mut pool.endpoints {
                if is_selected(*service, *endpoint) {
                    *state = new;
                }
            }
        }
        proxy.set_pools(self.pools.clone());
    }
}

/// Answers [`Message::List`] on a thread of its own, which ends when the reader closes its socket.
fn write_list(connections: Receiver<OpenConnection>, socket: UnixStream) {
    let write = move || -> io::Result<()> {
        let mut socket = BufWriter::new(socket);
        for connection in connections {
            writeln!(socket, "{}", serde_json::to_string(&connection)?)?;
        }
        socket.flush()
    };
    // If the thread can't start, the socket is closed, and the reader gets an empty list.
    let _ = thread::Builder::new().name("list".into()).spawn(write);
}

/// The connections in an old daemon's answer to [`Message::List`]. The list ends early if the daemon
/// sends nothing for `timeout`.
pub(crate) fn read_list(
    socket: UnixStream,
    timeout: Duration,
) -> impl Iterator<Item = OpenConnection> {
    // Setting the timeout fails only if it is zero.
    let _ = socket.set_read_timeout(Some(timeout));
    BufReader::new(socket)
        .lines()
        .map_while(|line| serde_json::from_str(&line.ok()?).ok())
}
