//! The proxy: accepts clients and relays bytes between each client and one backend.
//!
//! ```text
//!                  Plan, Pools              Counters, loop counts
//!   driver thread ───────┐                           ▲
//!                        ▼                           │
//!   clients ──▶ workers: one thread with one epoll instance per core ──▶ backends
//!                        │
//!                        └──▶ ProxyReport: a connect failed or is overdue, or no backend is left
//! ```
//!
//! The life of a connection, which stays on one worker:
//!
//! 1. The worker accepts the client and chooses a backend by weight (`backend_selection`).
//! 2. It connects to the backend. If that fails or takes much longer than usual, it tries the next
//!    backend. If none is left, it repeats the attempts up to the connect timeout. Without a usable
//!    backend the client waits, up to the queue timeout (`connection`).
//! 3. It relays each direction on its own, through a buffer or, for large transfers, within the
//!    kernel (`flow`). It reads nothing more until the last piece is written, so a slow reader
//!    slows its sender down.
//! 4. An end of stream ends one direction; the other one goes on. A reset ends both and is passed
//!    on as a reset, or as an end of stream if the other side has not acknowledged all bytes yet.
//! 5. Timeouts count the time without a byte in either direction, as in `HAProxy`'s TCP mode. After
//!    the client timeout the backend receives an end of stream and may still answer. After the
//!    server timeout both sides are closed.
//!
//! A UDP service has a `session` for each client instead of a connection.
//!
//! Workers never wait for other threads: they get immutable plans and pools, and write counters
//! that others read. Only limits per source need numbers that all workers change (`sources`).

mod backend_selection;
mod balance;
mod connect_attempt;
mod connection;
mod connection_record;
mod connection_table;
mod counters;
mod counts;
mod datagram;
mod ending;
mod flow;
mod listener;
mod listing;
mod relay;
mod report;
mod service_table;
mod session;
mod side;
mod sources;
mod spin;
#[cfg(test)]
mod tests;
mod timers;
mod worker;
mod worker_context;

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

use mio::Waker;
use socket2::Socket;

pub use backend_selection::turns;
pub use chinthe_core::{Pool, PoolTarget, Pools};
pub use connection_record::{CloseReason, ConnectionRecord, Served};
pub use counters::{
    BackendCounters, Bytes, CONNECT_DURATION_BOUNDS, CONNECTION_DURATION_BOUNDS, ConnectWatch,
    Counters, FIRST_BYTE_BOUNDS, Forwarded, Histogram, ServiceCounters,
};
pub use counts::Counts;
pub use ending::Ending;
pub use listener::{
    check_congestion_control, check_port_is_free, grow_descriptor_table, listen, listen_udp,
    prepare_listener, raise_open_files_limit,
};
pub use listing::OpenConnection;
pub use report::{ConnectFailure, ProxyReport, Rejection};
pub use sources::{Source, SourceLimits};

use backend_selection::PoolTable;
use chinthe_config::{self as config, ConnectionLog, IpNet, Service, Timeouts};
use chinthe_core::{BackendId, ServiceId, Time};
use counters::Count;
use listing::Listing;
use service_table::{ServiceIndex, ServiceTable, WorkerPlan};
use worker::Worker;

/// The services to proxy.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Plan {
    /// In any order.
    pub services: Vec<ServicePlan>,
}

/// One service of a [`Plan`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServicePlan {
    /// The service's id.
    pub id: ServiceId,
    /// How many connections of the service may be open at once, over all workers. `None` means no
    /// limit.
    pub max_connections: Option<usize>,
    /// How many connections a client's address may have.
    pub source_limits: SourceLimits,
    /// Clients from other networks are refused; empty for none.
    pub allow: Arc<[IpNet]>,
    /// Clients from these networks are refused, also if `allow` has them.
    pub deny: Arc<[IpNet]>,
    /// Clients from these networks must send a PROXY header.
    pub accept_proxy: Arc<[IpNet]>,
    /// Whether backends get each client at the port that it has used.
    pub keep_port: bool,
    /// Time without data until TCP looks for the other side. `None` if the timeouts end all
    /// connections before that.
    pub keepalive: Option<Duration>,
    /// Set if its finished connections are logged, for the names in the log.
    pub logged: Option<Arc<Service>>,
    /// Timeouts of the service's connections.
    pub timeouts: Timeouts,
    /// Ids of the service's backends.
    pub backends: Vec<BackendId>,
}

impl Plan {
    /// The plan for the `services` of a configuration.
    pub fn new(services: &[Service]) -> Self {
        let plan = |service: &Service| ServicePlan {
            id: service.id,
            max_connections: service.max_connections,
            source_limits: SourceLimits {
                open: service.max_connections_per_source,
                rate: service.max_rate_per_source,
            },
            allow: service.allow.clone().into(),
            deny: service.deny.clone().into(),
            accept_proxy: service.accept_proxy.clone().into(),
            keep_port: service.keep_port,
            keepalive: Some(service.keepalive)
                .filter(|time| *time < service.timeout.client.max(service.timeout.server)),
            logged: (service.log != ConnectionLog::None).then(|| Arc::new(service.clone())),
            timeouts: service.timeout,
            backends: service.backends.iter().map(|b| b.id).collect(),
        };
        Self {
            services: services.iter().map(plan).collect(),
        }
    }
}

/// The listeners that change together with a [`Plan`].
#[derive(Debug, Default)]
pub struct Listeners {
    /// New sockets from [`listen`], for each worker.
    pub opened: Vec<Vec<(ServiceId, Socket)>>,
    /// Addresses at which services no longer listen.
    pub closed: Vec<(ServiceId, SocketAddr)>,
}

/// The running proxy. Dropping it cuts all connections; [`stop`](Self::stop) gives them time to
/// end.
pub struct Proxy {
    workers: Vec<WorkerHandle>,
    /// Workers never lock it.
    service_table: Mutex<ServiceTable>,
    /// Connections that the kernel forwards.
    forwarded: Mutex<Forwarded>,
    max_connections: usize,
}

impl Proxy {
    /// Starts one worker for each vector of `listeners`. Their sockets come from [`listen`].
    ///
    /// Clients wait until the first [`set_pools`](Self::set_pools). Workers call `report` and
    /// `log`, which must not block. Raises the process's soft limit of open files to the hard
    /// limit.
    pub fn start(
        plan: Plan,
        listeners: Vec<Vec<(ServiceId, Socket)>>,
        settings: config::Proxy,
        report: impl Fn(ProxyReport) + Send + Sync + 'static,
        log: impl Fn(Box<ConnectionRecord>) + Send + Sync + 'static,
    ) -> io::Result<Self> {
        let workers = listeners.len().max(1);
        let sockets = listeners.iter().map(Vec::len).sum();
        let max_connections = listener::max_connections(settings.max_connections, workers, sockets);
        let worker_max_connections = max_connections.div_ceil(workers).max(1);
        let config = Arc::new(WorkerConfig {
            settings,
            report: Box::new(report),
            log: Box::new(log),
            max_connections: worker_max_connections,
            max_sessions: session::usable_ports().div_ceil(workers),
        });
        let mut service_table = ServiceTable::new(listeners.len());
        let plans = service_table.replan(plan);
        let mut proxy = Self {
            workers: Vec::with_capacity(workers),
            service_table: Mutex::new(service_table),
            forwarded: Mutex::default(),
            max_connections: worker_max_connections * workers,
        };
        for (number, (listeners, plan)) in listeners.into_iter().zip(plans).enumerate() {
            let listeners = proxy.service_table().with_indexes(listeners);
            let shared = Arc::new(WorkerShared::default());
            let (worker, waker) =
                Worker::new(Arc::clone(&config), Arc::clone(&shared), plan, listeners)?;
            let thread = std::thread::Builder::new()
                .name(format!("worker {number}"))
                .spawn(move || worker.run())?;
            proxy.workers.push(WorkerHandle {
                shared,
                waker: Arc::new(waker),
                thread: Some(thread),
            });
        }
        Ok(proxy)
    }

    /// Replaces plan, pools and listeners.
    ///
    /// Open connections continue, also those of removed services and backends. New timeouts and
    /// limits apply to them. Services and backends that stay keep their counters. A closed listener
    /// first accepts the clients in its queue.
    pub fn replan(&self, plan: Plan, pools: Pools, listeners: Listeners) {
        let mut table = self.service_table();
        let plans = table.replan(plan);
        let pools = Arc::new(PoolTable::new(pools, &mut table));
        let closed = table.with_indexes(listeners.closed);
        let mut opened = listeners.opened.into_iter();
        for (worker, plan) in self.workers.iter().zip(plans) {
            let opened = table.with_indexes(opened.next().unwrap_or_default());
            worker.notify(|inbox| {
                inbox.pools = Some(Arc::clone(&pools));
                inbox.plan = Some(plan);
                // The worker closes listeners before it opens new ones. Sockets of an earlier call
                // that it has not opened yet are therefore closed here.
                inbox
                    .opened
                    .retain(|(service, socket)| !is_closed(&closed, *service, socket));
                inbox.opened.extend(opened);
                inbox.closed.extend_from_slice(&closed);
            });
        }
    }

    /// Sets the backends for new connections and for retries. Open connections stay at their
    /// backend.
    pub fn set_pools(&self, pools: Pools) {
        let pools = Arc::new(PoolTable::new(pools, &mut self.service_table()));
        self.notify_all(|inbox| inbox.pools = Some(Arc::clone(&pools)));
    }

    /// Accepts the clients in the listeners' queues, then closes all listeners. Open connections
    /// continue.
    pub fn close_listeners(&self) {
        self.notify_all(|inbox| inbox.close_all_listeners = true);
    }

    /// Leaves all new clients to a new daemon, which has copies of the listeners. Open connections
    /// continue. UDP sessions pass on the backends' answers, until
    /// [`close_listeners`](Self::close_listeners) at the latest.
    pub fn pass_listeners_on(&self) {
        self.notify_all(|inbox| inbox.pass_listeners_on = true);
    }

    /// Copies of all listeners, for a new daemon. The channel closes when all workers have
    /// answered.
    pub fn copy_listeners(&self) -> mpsc::Receiver<io::Result<Socket>> {
        let (sender, copies) = mpsc::channel();
        self.notify_all(|inbox| inbox.copy_listeners_to = Some(sender.clone()));
        copies
    }

    /// Cuts the connections of clients that connected to one of `addresses`: those of one service,
    /// or all.
    ///
    /// For addresses that have moved to another node: if packets of these clients no longer arrive
    /// here, their connections would only wait for a timeout.
    pub fn abandon_connections(&self, service: Option<ServiceId>, addresses: &[IpAddr]) {
        let index = service.and_then(|service| self.service_table().index_of(service));
        if service.is_none() || index.is_some() {
            self.notify_all(|inbox| inbox.abandoned.push((index, addresses.to_vec())));
        }
    }

    /// Cuts all connections of a service.
    pub fn cut_connections(&self, service: ServiceId) {
        let index = self.service_table().index_of(service);
        self.notify_all(|inbox| inbox.cut_services.extend(index));
    }

    /// Counts the connections of clients that connected to one of `addresses`, and the UDP sessions
    /// that expect an answer soon.
    pub fn count_connections(&self, addresses: &[IpAddr]) -> ConnectionCount {
        let count = |worker: &WorkerHandle| {
            let count = Arc::default();
            worker.notify(|inbox| inbox.counts.push((addresses.to_vec(), Arc::clone(&count))));
            count
        };
        ConnectionCount(self.workers.iter().map(count).collect())
    }

    /// The open TCP connections of one service, or of all. The channel closes when all workers have
    /// sent theirs.
    pub fn list_connections(&self, service: Option<ServiceId>) -> mpsc::Receiver<OpenConnection> {
        let (sender, connections) = mpsc::channel();
        let index = service.and_then(|service| self.service_table().index_of(service));
        if service.is_none() || index.is_some() {
            for worker in &self.workers {
                let listing = Listing::new(index, sender.clone(), Arc::clone(&worker.waker));
                worker.notify(|inbox| inbox.listings.push(listing));
            }
        }
        connections
    }

    /// All counters since the start, summed over the workers.
    pub fn counters(&self) -> Counters {
        self.sum_counters(true)
    }

    /// The counters of the services alone. This takes no time for each backend.
    pub fn service_counters(&self) -> BTreeMap<ServiceId, ServiceCounters> {
        self.sum_counters(false).services
    }

    fn sum_counters(&self, has_backends: bool) -> Counters {
        let mut sum = Counters {
            workers: self.workers.len() as u64,
            connections_limit: self.max_connections as u64,
            ..Counters::default()
        };
        let table = self.service_table();
        for (worker, counters) in self.workers.iter().zip(&table.counters) {
            sum.accept_pauses += worker.shared.accept_pauses.get();
            sum.shortages += worker.shared.shortages.get();
            sum.cut += worker.shared.cut.get();
            counters.add_to(&mut sum, table.ids(), has_backends);
        }
        sum.proxied = sum.services.values().map(|service| service.active).sum();
        self.forwarded
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .add_to(&mut sum);
        sum
    }

    /// The connections and UDP sessions since the start, and whether clients wait at a limit now.
    /// Cheaper than [`counters`](Self::counters).
    pub fn load(&self) -> (u64, bool) {
        let table = self.service_table();
        let services = table.counters.iter().flat_map(|counters| counters.loads());
        services.fold((0, false), |(sum, is_any_full), (connections, is_full)| {
            (sum + connections, is_any_full || is_full)
        })
    }

    /// Returns some of the TCP clients since the last call. With `is_on`, the workers go on to note
    /// them, which costs two system calls each.
    pub fn watch_clients(&self, is_on: bool) -> Vec<AcceptedClient> {
        let take = |worker: &WorkerHandle| {
            worker.shared.is_watched.store(is_on, Ordering::Relaxed);
            worker
                .shared
                .accepted
                .try_lock()
                .map(|mut clients| std::mem::take(&mut *clients))
                .unwrap_or_default()
        };
        self.workers.iter().flat_map(take).collect()
    }

    /// Sets the numbers of connections that the kernel forwards. They count like those of the
    /// workers.
    pub fn set_forwarded(&self, forwarded: Forwarded) {
        *self
            .forwarded
            .lock()
            .unwrap_or_else(PoisonError::into_inner) = forwarded;
    }

    /// How often the event loop of each worker has run. A healthy worker's count grows at least
    /// once per second.
    pub fn loop_counts(&self) -> Vec<u64> {
        self.workers
            .iter()
            .map(|worker| worker.shared.loops.get())
            .collect()
    }

    /// Closes all listeners, waits up to `timeout` for open connections to end, and cuts the
    /// others. Returns the final counters.
    pub fn stop(mut self, timeout: Duration) -> Counters {
        self.join_workers(now() + timeout);
        self.counters()
    }

    fn join_workers(&mut self, cut_at: Time) {
        self.notify_all(|inbox| inbox.stop_at = inbox.stop_at.or(Some(cut_at)));
        for thread in self
            .workers
            .iter_mut()
            .filter_map(|worker| worker.thread.take())
        {
            if thread.join().is_err() {
                tracing::error!("a proxy worker panicked");
            }
        }
    }

    fn notify_all(&self, change: impl Fn(&mut WorkerInbox)) {
        for worker in &self.workers {
            worker.notify(&change);
        }
    }

    fn service_table(&self) -> MutexGuard<'_, ServiceTable> {
        self.service_table
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.join_workers(now());
    }
}

/// A number of connections. Each worker counts its own ones soon.
#[derive(Debug)]
pub struct ConnectionCount(Vec<Arc<OnceLock<u64>>>);

impl ConnectionCount {
    /// The sum, as soon as all workers have counted.
    pub fn result(&self) -> Option<u64> {
        self.0.iter().map(|count| count.get().copied()).sum()
    }
}

struct WorkerHandle {
    shared: Arc<WorkerShared>,
    waker: Arc<Waker>,
    /// `None` after the thread has been joined.
    thread: Option<JoinHandle<()>>,
}

impl WorkerHandle {
    /// Changes the worker's inbox and wakes the worker.
    fn notify(&self, change: impl FnOnce(&mut WorkerInbox)) {
        change(
            &mut self
                .shared
                .inbox
                .lock()
                .unwrap_or_else(PoisonError::into_inner),
        );
        if let Err(error) = self.waker.wake() {
            // The worker also reads its inbox once per second.
            tracing::warn!(%error, "a proxy worker could not be woken");
        }
    }
}

/// The constant settings of all workers.
struct WorkerConfig {
    settings: config::Proxy,
    report: Box<dyn Fn(ProxyReport) + Send + Sync>,
    log: Box<dyn Fn(Box<ConnectionRecord>) + Send + Sync>,
    /// How many connections one worker may have.
    max_connections: usize,
    /// How many local ports its UDP sessions may use.
    max_sessions: usize,
}

/// What one worker shares with the threads that control the proxy.
#[derive(Debug, Default)]
struct WorkerShared {
    /// The worker only tries to lock it, and only after it was woken.
    inbox: Mutex<WorkerInbox>,
    loops: Count,
    accept_pauses: Count,
    shortages: Count,
    cut: Count,
    /// See [`Proxy::watch_clients`].
    is_watched: AtomicBool,
    /// The worker only tries to lock it.
    accepted: Mutex<Vec<AcceptedClient>>,
}

/// The service of a TCP client, the client's address, and the address to which it has connected.
pub type AcceptedClient = (ServiceId, IpAddr, SocketAddr);

/// Changes that the worker has not applied yet.
#[derive(Debug, Default)]
struct WorkerInbox {
    plan: Option<WorkerPlan>,
    pools: Option<Arc<PoolTable>>,
    opened: Vec<(ServiceIndex, Socket)>,
    closed: Vec<(ServiceIndex, SocketAddr)>,
    close_all_listeners: bool,
    pass_listeners_on: bool,
    cut_services: Vec<ServiceIndex>,
    /// See [`Proxy::copy_listeners`].
    copy_listeners_to: Option<mpsc::Sender<io::Result<Socket>>>,
    /// See [`Proxy::abandon_connections`].
    abandoned: Vec<(Option<ServiceIndex>, Vec<IpAddr>)>,
    /// See [`Proxy::count_connections`].
    counts: Vec<(Vec<IpAddr>, Arc<OnceLock<u64>>)>,
    /// See [`Proxy::list_connections`].
    listings: Vec<Listing>,
    stop_at: Option<Time>,
}

/// Whether `closed` contains this listener.
fn is_closed(
    closed: &[(ServiceIndex, SocketAddr)],
    service: ServiceIndex,
    socket: &Socket,
) -> bool {
    socket
        .local_addr()
        .ok()
        .and_then(|address| address.as_socket())
        .is_some_and(|address| closed.contains(&(service, address)))
}

/// The time of the monotonic clock. Not with `rustix`, because its way to read the clock crashes
/// under valgrind, which counts the proxy's instructions.
#[allow(unsafe_code)]
fn now() -> Time {
    let mut now = libc::timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // SAFETY: the call writes to `now`, which lives long enough. It never fails for this clock.
    unsafe { libc::clock_gettime(libc::CLOCK_MONOTONIC, &raw mut now) };
    Time::from_nanos(now.tv_sec as u64 * 1_000_000_000 + now.tv_nsec as u64)
}
