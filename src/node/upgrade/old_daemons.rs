//! Old daemons, which an upgrade has replaced and which only finish their open connections.
//! `Replaced` is the old daemon's side, and `OldDaemons` that of the running daemon.

use std::collections::BTreeSet;
use std::io::{self, BufRead, BufReader, BufWriter, Write};
use std::net::IpAddr;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::sync::mpsc::Receiver;
use std::thread;
use std::time::Duration;

use super::{Link, Message, Purpose, Sockets};
use chinthe_config::Service;
use chinthe_core::{BackendId, ServiceId, Time};
use chinthe_privileged::clock;
use chinthe_privileged::guard::Guard;
use chinthe_privileged::launcher::files::from_memory_file;
use chinthe_proxy::{
    Bytes, Counters, Forwarded, Listeners, OpenConnection, Plan, Pools, Proxy, Traffic,
};

/// While this many old daemons still have connections, a further upgrade is refused.
const MAX_OLD_DAEMONS: usize = 32;
/// How often an old daemon reports its connections.
const REPORT_INTERVAL: Duration = Duration::from_millis(200);
/// How long a replaced daemon keeps its admin server, to finish the requests that it has accepted.
/// One of them has asked for the upgrade.
const ADMIN_TIME: Duration = Duration::from_millis(600);

/// The content of [`Message::Traffic`].
type TrafficReport = Vec<((ServiceId, BackendId), Traffic)>;

/// The running daemon's links to the old daemons that still finish connections. Dropping this makes
/// them cut their connections.
#[derive(Default)]
pub(crate) struct OldDaemons {
    daemons: Vec<OldDaemon>,
    read_at: Time,
    /// The bytes that old daemons have reported to this daemon, also those that have ended since.
    pub(crate) relayed: Forwarded,
}

struct OldDaemon {
    link: Link,
    /// The latest report.
    traffic: TrafficReport,
    /// Whether the present pools were sent to this daemon.
    has_pools: bool,
}

impl OldDaemons {
    pub(crate) fn add(&mut self, link: Link) {
        self.daemons.push(OldDaemon {
            link,
            traffic: Vec::new(),
            has_pools: false,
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

    /// Reads the old daemons' traffic reports, and removes daemons that have ended. Returns false
    /// if nothing was read because it is not due yet.
    pub(crate) fn update(&mut self, now: Time) -> bool {
        if self.daemons.is_empty() || now < self.read_at {
            return false;
        }
        self.read_at = now + REPORT_INTERVAL / 2;
        self.daemons.retain_mut(|daemon| {
            loop {
                match daemon.link.receive(Time::ZERO) {
                    Ok((Message::Traffic, Some(file))) => {
                        daemon.traffic = from_memory_file(file.into()).unwrap_or_default();
                        for (owner, traffic) in &daemon.traffic {
                            self.relayed.0.entry(*owner).or_default().bytes += traffic.bytes;
                        }
                    }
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
                .traffic
                .iter()
                .map(|(_, traffic)| traffic.open)
                .sum::<u64>()
                .max(1)
        };
        self.daemons.iter().map(of_one).sum()
    }

    /// Adds the old daemons' open connections and bytes to `counts`, which has the traffic that
    /// doesn't pass through this daemon's proxy.
    pub(crate) fn add_traffic(&self, mut counts: Forwarded) -> Forwarded {
        for (owner, traffic) in self.daemons.iter().flat_map(|daemon| &daemon.traffic) {
            counts.0.entry(*owner).or_default().open += traffic.open;
        }
        for (owner, traffic) in &self.relayed.0 {
            counts.0.entry(*owner).or_default().bytes += traffic.bytes;
        }
        counts
    }

    /// Sends the pools to the old daemons. They choose the backends of their waiting clients from
    /// them, and apply `when_backend_down` and `when_backend_returns` to their connections.
    pub(crate) fn set_pools(&mut self, pools: &Pools) {
        for daemon in &mut self.daemons {
            daemon.has_pools = daemon.link.send_with(&Message::Pools, pools).is_ok();
        }
    }

    /// Whether an old daemon is new in the list, or the pools could not be sent to it.
    pub(crate) fn need_pools(&self) -> bool {
        self.daemons.iter().any(|daemon| !daemon.has_pools)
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
    /// The proxy's counters at the replacement, and then at the latest report.
    pub(crate) reported: Counters,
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
        let mut plan = Plan::new(&self.services);
        let mut needed_at_first = Some((background, self.guard.take()));
        loop {
            // Counted before the report, so that the last report has all bytes.
            let is_idle = proxy.counters().proxied() == 0;
            self.report_traffic(&plan, proxy.counters());
            let now = clock::now();
            for service in self
                .services
                .extract_if(.., |service| now.since(since) >= service.drain_timeout)
            {
                proxy.cut_connections(service.id);
            }
            if now.since(since) >= ADMIN_TIME {
                drop(needed_at_first.take());
                if is_idle || self.services.is_empty() {
                    return Ok(());
                }
            }
            match self.link.receive(now + REPORT_INTERVAL) {
                Ok((Message::Abandon(addresses), _)) => proxy.abandon_connections(None, &addresses),
                Ok((Message::CloseUdpListeners, _)) => proxy.close_listeners(),
                Ok((Message::List(service), Some(socket))) => {
                    write_list(proxy.list_connections(service), socket.into());
                }
                Ok((Message::Pools, Some(file))) => {
                    if let Ok(running) = from_memory_file(file.into()) {
                        self.follow_pools(&running, &mut plan, proxy);
                    }
                }
                Err(error) if error.kind() != io::ErrorKind::TimedOut => return Err(error),
                Ok(_) | Err(_) => {}
            }
        }
    }

    fn report_traffic(&mut self, plan: &Plan, counters: Counters) {
        let mut report = TrafficReport::new();
        for service in &plan.services {
            for backend in &service.backends {
                let [before, now] = [&self.reported, &counters]
                    .map(|all| all.backends.get(backend).cloned().unwrap_or_default());
                let bytes = Bytes {
                    received: now.bytes.received.saturating_sub(before.bytes.received),
                    sent: now.bytes.sent.saturating_sub(before.bytes.sent),
                };
                let traffic = Traffic {
                    begun: 0,
                    open: now.active,
                    bytes,
                };
                if traffic != Traffic::default() {
                    report.push(((service.id, *backend), traffic));
                }
            }
        }
        // After a failed send, the next report includes these bytes.
        if self.link.send_with(&Message::Traffic, &report).is_ok() {
            self.reported = counters;
        }
    }

    /// Applies the pools of the running daemon. Backends that only that daemon has are added to
    /// `plan`, so that the traffic of waiting clients that get them is counted.
    fn follow_pools(&mut self, running: &Pools, plan: &mut Plan, proxy: &Proxy) {
        let mut has_new_backends = false;
        for service in &mut plan.services {
            let pool = self.pools.entry(service.id).or_default();
            pool.follow(service.id, running);
            let known: BTreeSet<BackendId> = service.backends.iter().copied().collect();
            let added = &pool.backends_in_use() - &known;
            has_new_backends |= !added.is_empty();
            service.backends.extend(added);
        }
        if has_new_backends {
            proxy.replan(plan.clone(), self.pools.clone(), Listeners::default());
        } else {
            proxy.set_pools(self.pools.clone());
        }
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
