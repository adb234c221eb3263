//! Old daemons, which an upgrade has replaced and which only finish their open connections.
//! `ReplacedDaemon` is the old daemon's side, and `OldDaemons` that of the running daemon.

use std::collections::BTreeSet;
use std::io::{self, BufRead, BufReader, BufWriter, Write};
use std::net::IpAddr;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::sync::mpsc::Receiver;
use std::thread;
use std::time::Duration;

use super::{HandoverSockets, SocketPurpose, UpgradeLink, UpgradeMessage};
use chinthe_config::Service;
use chinthe_core::limits::{self, OldDaemonLoads};
use chinthe_core::{BackendId, BackendLoads, Core, Endpoint, EndpointId, ServiceId, Time};
use chinthe_privileged::clock;
use chinthe_privileged::guard::Guard;
use chinthe_privileged::launcher::files::from_memory_file;
use chinthe_proxy::{
    Bytes, Counters, Forwarded, Listeners, OpenConnection, Plan, Pools, Proxy, Traffic,
};

/// A further upgrade is refused while this many daemons that earlier upgrades have replaced still
/// finish their connections.
const MAX_OLD_DAEMONS: usize = 32;
/// How often a daemon that an upgrade has replaced reports its open connections to the running
/// daemon.
const REPORT_INTERVAL: Duration = Duration::from_millis(100);
/// How long the new daemon waits after an upgrade for the old daemon's first report of its
/// connections. Meanwhile new clients of backends with `max_connections` wait.
const FIRST_REPORT_TIMEOUT: Duration = Duration::from_secs(1);
/// How often the new daemon polls for the old daemon's first report of its connections after an
/// upgrade.
const FIRST_REPORT_POLL: Duration = Duration::from_millis(2);
/// How long a daemon that an upgrade has replaced keeps its admin server running, to finish the
/// requests that it has accepted. One of them is the request for the upgrade.
const ADMIN_TIME: Duration = Duration::from_millis(600);

/// The content of [`UpgradeMessage::Traffic`]: an old daemon's open connections and newly relayed
/// bytes, for each service and backend.
type TrafficReport = Vec<((ServiceId, BackendId), Traffic)>;

/// The running daemon's links to the daemons that upgrades have replaced, and that still finish
/// their client connections. Dropping this makes them cut those connections.
#[derive(Default)]
pub(crate) struct OldDaemons {
    daemons: Vec<OldDaemon>,
    read_at: Time,
    /// The total bytes that old daemons have reported as relayed, by service and backend. It
    /// includes the reports of daemons that have ended since.
    pub(crate) relayed: Forwarded,
}

struct OldDaemon {
    link: UpgradeLink,
    /// This old daemon's latest report of its open connections and relayed bytes.
    traffic: TrafficReport,
    /// Whether this old daemon has been sent the current pools, the usable backends of each
    /// service.
    has_pools: bool,
    loads: OldDaemonLoads,
    /// Whether this old daemon has ever sent [`UpgradeMessage::Loads`]. Version 0.6 doesn't, so its
    /// load on each backend is estimated.
    has_sent_loads: bool,
    /// When this old daemon was last sent new shares of the backends' `max_connections`. Load
    /// reports that it has made before applying them are ignored.
    placed_at: Time,
    /// The deadline for this old daemon's first report of its connections. `None` after the report
    /// has arrived or the deadline has passed.
    awaited_until: Option<Time>,
}

impl OldDaemon {
    /// Estimates the connections at each backend address for an old daemon of version 0.6, which
    /// reports only a total for each backend. The total is divided equally among the backend's
    /// addresses.
    fn estimate_backend_connection_counts(&mut self, core: &Core) {
        self.loads.clear();
        for ((_, id), traffic) in &self.traffic {
            let endpoints = core
                .backend(*id)
                .map_or(&[][..], |(_, backend)| backend.endpoints());
            let open = u32::try_from(traffic.open).unwrap_or(u32::MAX);
            for address in endpoints.iter().filter_map(Endpoint::address) {
                let one = self.loads.entry(EndpointId::new(address, *id)).or_default();
                one.load.open = open.div_ceil(endpoints.len() as u32);
            }
        }
    }
}

impl OldDaemons {
    pub(crate) fn add(&mut self, link: UpgradeLink) {
        self.daemons.push(OldDaemon {
            link,
            traffic: Vec::new(),
            has_pools: false,
            loads: OldDaemonLoads::new(),
            has_sent_loads: false,
            placed_at: Time::ZERO,
            awaited_until: Some(clock::now() + FIRST_REPORT_TIMEOUT),
        });
        self.read_at = Time::ZERO;
    }

    pub(crate) fn copy_link_sockets(&self, to: &mut HandoverSockets) -> io::Result<()> {
        self.daemons
            .iter()
            .try_for_each(|daemon| to.add_copy(SocketPurpose::OldDaemon, &daemon.link))
    }

    pub(crate) fn has_reached_max_daemon_count(&self) -> bool {
        self.daemons.len() >= MAX_OLD_DAEMONS
    }

    /// Reads the traffic reports of the daemons that upgrades have replaced, and removes those that
    /// have ended. Returns false if nothing was read, because there is no such daemon or the next
    /// read is not due yet.
    pub(crate) fn read_reports_if_due(&mut self, now: Time) -> bool {
        if self.daemons.is_empty() || now < self.read_at {
            return false;
        }
        self.daemons.retain_mut(|daemon| {
            daemon.awaited_until.take_if(|until| now >= *until);
            loop {
                match daemon.link.receive(Time::ZERO) {
                    Ok((UpgradeMessage::Loads { shares_of }, Some(file))) => {
                        daemon.has_sent_loads = true;
                        if shares_of >= daemon.placed_at
                            && let Ok(loads) = from_memory_file::<Vec<_>>(file.into())
                        {
                            daemon.loads = loads.into_iter().collect();
                        }
                    }
                    Ok((UpgradeMessage::Traffic, Some(file))) => {
                        daemon.traffic = from_memory_file(file.into()).unwrap_or_default();
                        for (owner, traffic) in &daemon.traffic {
                            self.relayed.0.entry(*owner).or_default().bytes += traffic.bytes;
                        }
                        daemon.awaited_until = None;
                    }
                    Ok(_) => {}
                    Err(error) => return error.kind() == io::ErrorKind::TimedOut,
                }
            }
        });
        if self.is_first_report_pending() {
            self.read_at = now + FIRST_REPORT_POLL;
        } else {
            self.read_at = now + REPORT_INTERVAL / 2;
        }
        true
    }

    /// Whether the running daemon still waits for an old daemon's first report of its connections
    /// after an upgrade.
    fn is_first_report_pending(&self) -> bool {
        self.daemons.iter().any(|one| one.awaited_until.is_some())
    }

    /// When [`read_reports_if_due`](Self::read_reports_if_due) has to run next while an old
    /// daemon's first report is pending, because new clients may be waiting for that report.
    /// Otherwise `None`.
    pub(crate) fn deadline(&self) -> Option<Time> {
        self.is_first_report_pending().then_some(self.read_at)
    }

    /// Divides this node's shares of the backends' `max_connections` between the old daemons and
    /// the `proxy` of the running one. Returns the clients of all these daemons at each backend
    /// address, or `None` while an old daemon has not reported yet.
    pub(crate) fn split_backend_limits_among_daemons(
        &mut self,
        core: &Core,
        proxy: &Proxy,
    ) -> Option<BackendLoads> {
        if self.is_first_report_pending() {
            return None;
        }
        for daemon in self.daemons.iter_mut().filter(|one| !one.has_sent_loads) {
            daemon.estimate_backend_connection_counts(core);
        }
        let node = core.backend_shares();
        let before: Vec<_> = self.daemons.iter().map(|one| one.loads.clone()).collect();
        let mut old: Vec<_> = self.daemons.iter_mut().map(|one| &mut one.loads).collect();
        proxy.set_shares(limits::shares_of_running_daemon(node, &old));
        let loads = limits::allot_shares_to_old_daemons(node, proxy.backend_loads(), &mut old);
        for (daemon, before) in self.daemons.iter_mut().zip(before) {
            if daemon.loads == before {
                continue;
            }
            let now = clock::now();
            let shares = Vec::from_iter(limits::shares_of_old_daemon(&daemon.loads));
            match daemon
                .link
                .send_with_memory_file(&UpgradeMessage::Shares(now), &shares)
            {
                Ok(()) => daemon.placed_at = now,
                Err(_) => daemon.loads = before,
            }
        }
        Some(loads)
    }

    /// The open connections of all old daemons. A daemon that still runs counts as at least one.
    pub(crate) fn count_open_connections(&self) -> u64 {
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
    pub(crate) fn add_traffic_to(&self, mut counts: Forwarded) -> Forwarded {
        for (owner, traffic) in self.daemons.iter().flat_map(|daemon| &daemon.traffic) {
            counts.0.entry(*owner).or_default().open += traffic.open;
        }
        for (owner, traffic) in &self.relayed.0 {
            counts.0.entry(*owner).or_default().bytes += traffic.bytes;
        }
        counts
    }

    /// Sends the pools (each service's usable backends) to the daemons that upgrades have replaced.
    /// These choose the backends of their waiting clients from the pools, and apply
    /// `when_backend_down` and `when_backend_returns` to their connections.
    pub(crate) fn send_backend_pools(&mut self, pools: &Pools) {
        for daemon in &mut self.daemons {
            daemon.has_pools = daemon
                .link
                .send_with_memory_file(&UpgradeMessage::Pools, pools)
                .is_ok();
        }
    }

    /// Whether some old daemon lacks the current pools (each service's usable backends), because it
    /// was just added or because sending them has failed.
    pub(crate) fn has_daemon_with_stale_backend_pools(&self) -> bool {
        self.daemons.iter().any(|daemon| !daemon.has_pools)
    }

    /// Makes the old daemons cut the connections of clients that connected to one of `addresses`.
    pub(crate) fn abandon_connections_to_addresses(&self, addresses: &[IpAddr]) {
        self.send_to_all(&UpgradeMessage::Abandon(addresses.to_vec()));
    }

    /// Makes the old daemons close their UDP listeners. Call this when this daemon closes a UDP
    /// listener or stops: their copies would keep the port, and take datagrams that no process
    /// reads.
    pub(crate) fn close_udp_listeners(&self) {
        self.send_to_all(&UpgradeMessage::CloseUdpListeners);
    }

    /// Sends [`UpgradeMessage::List`] to each old daemon. Returns the sockets from which their
    /// lists of connections can be read.
    pub(crate) fn request_connection_lists(&self, service: Option<ServiceId>) -> Vec<UnixStream> {
        let request = |daemon: &OldDaemon| {
            let (reader, writer) = UnixStream::pair()?;
            daemon.link.send_until(
                &UpgradeMessage::List(service),
                Some(writer.as_fd()),
                Time::ZERO,
            )?;
            io::Result::Ok(reader)
        };
        // A request fails if the daemon has ended or hangs.
        self.daemons
            .iter()
            .filter_map(|daemon| request(daemon).ok())
            .collect()
    }

    fn send_to_all(&self, message: &UpgradeMessage) {
        for daemon in &self.daemons {
            // The send fails only if the old daemon has ended or hangs.
            let _ = daemon.link.send(message);
        }
    }
}

/// The state that a daemon keeps after an upgrade has replaced it, to finish its open client
/// connections.
pub(crate) struct ReplacedDaemon {
    pub(crate) link: UpgradeLink,
    pub(crate) services: Vec<Service>,
    pub(crate) pools: Pools,
    /// The proxy's counters as of the latest traffic report to the running daemon or, before the
    /// first report, as of the upgrade. The next report has the bytes since then.
    pub(crate) reported: Counters,
    /// The old daemon's guard process, whose channel is kept open until the launcher has killed it.
    /// If the channel closed before that, the guard would remove the VIPs' addresses.
    pub(crate) guard: Option<Guard>,
}

impl ReplacedDaemon {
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
        let mut shares_of = Time::ZERO;
        loop {
            self.report_backend_loads(shares_of, proxy);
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
                Ok((UpgradeMessage::Abandon(addresses), _)) => {
                    proxy.abandon_connections(None, &addresses);
                }
                Ok((UpgradeMessage::CloseUdpListeners, _)) => proxy.close_listeners(),
                Ok((UpgradeMessage::List(service), Some(socket))) => {
                    write_connection_list(proxy.list_connections(service), socket.into());
                }
                Ok((UpgradeMessage::Shares(at), Some(file))) => {
                    if let Ok(shares) = from_memory_file::<Vec<_>>(file.into()) {
                        proxy.set_shares(shares.into_iter().collect());
                    }
                    shares_of = at;
                }
                Ok((UpgradeMessage::Pools, Some(file))) => {
                    if let Ok(running) = from_memory_file(file.into()) {
                        self.apply_pools_of_running_daemon(&running, &mut plan, proxy);
                    }
                }
                Err(error) if error.kind() != io::ErrorKind::TimedOut => return Err(error),
                Ok(_) | Err(_) => {}
            }
        }
    }

    /// In a replaced daemon: gives up the reserved parts of the backends' `max_connections` that no
    /// waiting client needs. Then reports its clients and remaining reservations to the running
    /// daemon.
    fn report_backend_loads(&self, shares_of: Time, proxy: &Proxy) {
        let mut shares = proxy.shares();
        limits::shrink_shares_to_demand(&mut shares, &proxy.backend_loads());
        proxy.set_shares(shares.clone());
        let loads = Vec::from_iter(limits::build_old_daemon_report(
            &shares,
            &proxy.backend_loads(),
        ));
        // After a failed send the running daemon keeps the last report, which has more places.
        let _ = self
            .link
            .send_with_memory_file(&UpgradeMessage::Loads { shares_of }, &loads);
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
        if self
            .link
            .send_with_memory_file(&UpgradeMessage::Traffic, &report)
            .is_ok()
        {
            self.reported = counters;
        }
    }

    /// In a replaced daemon: applies the pools (each service's usable backends) that the running
    /// daemon has sent. Backends that only that daemon has are added to `plan`, so that the traffic
    /// of waiting clients that get them is counted.
    fn apply_pools_of_running_daemon(&mut self, running: &Pools, plan: &mut Plan, proxy: &Proxy) {
        let mut has_new_backends = false;
        for service in &mut plan.services {
            let pool = self.pools.entry(service.id).or_default();
            pool.update_from_running_daemon(service.id, running);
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

/// Answers [`UpgradeMessage::List`]: writes each of the `connections` to `socket` as a line of
/// JSON. That happens on a thread of its own, which ends at the latest when the reader closes its
/// socket.
fn write_connection_list(connections: Receiver<OpenConnection>, socket: UnixStream) {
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

/// Reads from `socket` the open connections that an old daemon sends in reply to
/// [`UpgradeMessage::List`]. The list ends early if the daemon sends nothing for `timeout`.
pub(crate) fn read_connection_list(
    socket: UnixStream,
    timeout: Duration,
) -> impl Iterator<Item = OpenConnection> {
    // Setting the timeout fails only if it is zero.
    let _ = socket.set_read_timeout(Some(timeout));
    BufReader::new(socket)
        .lines()
        .map_while(|line| serde_json::from_str(&line.ok()?).ok())
}
