//! The handle by which the daemon starts, changes, observes and stops the workers.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

use mio::{Poll, Waker};
use socket2::Socket;

use crate::clients::arrivals::ArrivalCount;
use crate::clients::refusals::Refusal;
use crate::clients::sample;
use crate::context::admission::NodeLimits;
use crate::context::service_table::{Reservation, ServiceTable};
use crate::context::{AcceptedClient, WorkerConfig, WorkerContext, WorkerShared};
use crate::counters::totals::{
    BackendCounters, Counters, Forwarded, ServiceCounters, ServiceLoad, Traffic,
};
use crate::limits::descriptors::DescriptorBudget;
use crate::model::clock::now;
use crate::model::plan::{MovedService, Plan, ServiceIndex};
use crate::model::record::{ConnectionRecord, OpenConnection};
use crate::model::reply_times::ReplyTimes;
use crate::model::report::ProxyReport;
use crate::ports::SourcePorts;
use crate::ports::range::PortRange;
use crate::socket::token::EventSource;
use crate::udp::session;
use crate::worker::Worker;
use crate::worker::inbox::{WorkerCount, WorkerInbox, is_closed};
use crate::worker::scan::Task;
use chinthe_config::{self as config, IpNet, SampledClient};
use chinthe_model::{
    BackendId, BackendLoads, BackendShares, ClientOrders, EndpointId, Pools, ReplyEvidence,
    ServiceId, Time,
};

/// The listeners that change together with a [`Plan`].
#[derive(Debug, Default)]
pub struct Listeners {
    /// New sockets from [`listen`](crate::listen), for each worker.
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
    limits: Arc<NodeLimits>,
    source_ports: Arc<SourcePorts>,
    /// Workers never lock it.
    sample: Mutex<mpsc::Receiver<Box<SampledClient>>>,
}

impl Proxy {
    /// Starts one worker for each vector of `listeners`. Their sockets come from [`listen`](crate::listen).
    /// Descriptors are reserved for listeners at this number of `addresses`, which can follow later.
    ///
    /// Clients wait until the first [`set_pools`](Self::set_pools). Workers call `report` and
    /// `log`, which must not block. Raises the process's soft limit of open files to the hard
    /// limit.
    pub fn start(
        plan: Plan,
        listeners: Vec<Vec<(ServiceId, Socket)>>,
        addresses: usize,
        settings: config::Proxy,
        report: impl Fn(ProxyReport) + Send + Sync + 'static,
        log: impl Fn(Box<ConnectionRecord>) + Send + Sync + 'static,
    ) -> io::Result<Self> {
        let workers = listeners.len().max(1);
        let budget = DescriptorBudget::of_this_process(&settings, addresses);
        let max_connections = settings.max_connections.unwrap_or(budget.clients);
        let port_range = PortRange::read().unwrap_or_default();
        let mut limits = NodeLimits {
            max_connections,
            // The sender of a datagram can be forged. Half of the limit therefore stays free for TCP.
            max_sessions: session::usable_ports(&port_range).min(max_connections.div_ceil(2)),
            ..NodeLimits::default()
        };
        let mut event_loops = Vec::new();
        for _ in &listeners {
            let poll = Poll::new()?;
            let waker = Waker::new(poll.registry(), EventSource::Inbox.token())?;
            let (sender, admissions) = mpsc::channel();
            limits.workers.push((sender, Arc::new(waker)));
            event_loops.push((poll, admissions));
        }
        let limits = Arc::new(limits);
        let source_ports = Arc::new(SourcePorts::new(port_range));
        let (sample_sender, sample) = mpsc::sync_channel(sample::QUEUE);
        let config = Arc::new(WorkerConfig {
            sample: sample_sender,
            source_ports: Arc::clone(&source_ports),
            settings,
            pipes: budget.pipes_per_worker,
            report: Box::new(report),
            log: Box::new(log),
        });
        let mut service_table = ServiceTable::new(listeners.len());
        let plans = service_table.replan(plan);
        let mut proxy = Self {
            workers: Vec::with_capacity(workers),
            service_table: Mutex::new(service_table),
            forwarded: Mutex::default(),
            limits: Arc::clone(&limits),
            source_ports,
            sample: Mutex::new(sample),
        };
        let parts = listeners.into_iter().zip(plans).zip(event_loops);
        for (number, ((listeners, plan), (poll, admissions))) in parts.enumerate() {
            let listeners = proxy.service_table().with_indexes(listeners);
            let shared = Arc::new(WorkerShared::default());
            let inbox = Arc::default();
            let context = WorkerContext::new(
                number,
                poll.registry().try_clone()?,
                Arc::clone(&limits),
                Arc::clone(&config),
                Arc::clone(&shared),
                plan,
            );
            let worker = Worker::new(poll, context, Arc::clone(&inbox), admissions, listeners)?;
            let thread = std::thread::Builder::new()
                .name(format!("worker {number}"))
                .spawn(move || worker.run())?;
            proxy.workers.push(WorkerHandle {
                shared,
                inbox,
                waker: Arc::clone(&limits.workers[number].1),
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
        let pools = table.pool_table(pools);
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
        let pools = self.service_table().pool_table(pools);
        self.notify_all(|inbox| inbox.pools = Some(Arc::clone(&pools)));
    }

    /// Sets this proxy's shares of the backends' limits. They are in force when the call returns.
    /// Until the first call, the proxy has each limit to itself.
    ///
    /// TCP connections beyond a share continue. UDP sessions beyond it end unless they expect an
    /// answer; each further call looks for them again.
    pub fn set_shares(&self, shares: BackendShares) {
        if self.service_table().set_shares(shares) {
            self.notify_all(|inbox| inbox.has_other_shares = true);
        }
    }

    /// The open and waiting clients of each address of a backend that has any.
    pub fn backend_loads(&self) -> BackendLoads {
        self.service_table().backend_loads()
    }

    /// Lets TCP probe both sides of the open connections for a few seconds: those to one `backend`,
    /// or all, but not those of clients that connected to an address in `except`.
    ///
    /// A peer that no longer has the connection replies with a reset, which ends it. A silent peer
    /// keeps the times of the service's `keepalive`.
    pub fn probe_connections(&self, backend: Option<BackendId>, except: &[IpAddr]) {
        self.notify_all(|inbox| {
            let except = except.to_vec();
            let probe = move |worker: &mut Worker| worker.probe_connections(backend, &except);
            inbox.calls.push(Box::new(probe));
        });
    }

    /// Accepts the clients in the listeners' queues, then closes all listeners. Open connections
    /// continue.
    pub fn close_listeners(&self) {
        self.notify_all(|inbox| inbox.close_all_listeners = true);
    }

    /// In a new daemon: admits no client until [`resume`](Self::resume), because the old daemon still
    /// does. Call it before the proxy gets its listeners.
    pub fn pause(&self) {
        self.set_paused(true);
        self.notify_all(|inbox| inbox.calls.push(Box::new(Worker::do_without_pipes)));
    }

    /// Admits clients, after [`receive_connections`](crate::receive_connections) has ended.
    pub fn resume(&self) {
        self.set_paused(false);
        self.notify_all(|inbox| {
            inbox.calls.push(Box::new(Worker::resume));
            // An order may have arrived before the connection that it concerns.
            inbox.scans.extend([Task::FollowOrders, Task::Sample]);
        });
    }

    pub(crate) fn set_paused(&self, is_paused: bool) {
        self.limits.is_paused.store(is_paused, Ordering::SeqCst);
    }

    /// The number of sockets that the open connections and sessions need.
    pub fn count_sockets(&self) -> usize {
        (2 * self.limits.connections.open()).saturating_sub(self.limits.sessions.open())
    }

    /// Makes sure that the workers have a service for connections of the old daemon.
    pub(crate) fn reserve_service(&self, service: &MovedService) -> (ServiceId, Reservation) {
        let mut table = self.service_table();
        let (reservation, plans) = table.reserve(service);
        for (worker, plan) in self.workers.iter().zip(plans) {
            worker.notify(|inbox| inbox.plan = Some(plan));
        }
        (service.id, reservation)
    }

    pub(crate) fn count_workers(&self) -> usize {
        self.workers.len()
    }

    /// Runs `call` in the thread of one worker. The channel receives the result.
    pub(crate) fn call_worker<T: Send + 'static>(
        &self,
        number: usize,
        call: impl FnOnce(&mut Worker) -> T + Send + 'static,
    ) -> mpsc::Receiver<T> {
        let (sender, result) = mpsc::channel();
        let call = move |worker: &mut Worker| drop(sender.send(call(worker)));
        self.workers[number].notify(|inbox| inbox.calls.push(Box::new(call)));
        result
    }

    /// Runs `call` in the thread of each worker, and waits for the results.
    pub(crate) fn call_workers<T: Send + 'static>(&self, call: fn(&mut Worker) -> T) -> Vec<T> {
        let numbers = 0..self.workers.len();
        let results: Vec<_> = numbers
            .map(|number| self.call_worker(number, call))
            .collect();
        results.iter().filter_map(|one| one.recv().ok()).collect()
    }

    /// Copies of all listeners, for a new daemon. The channel closes when all workers have
    /// answered.
    pub fn copy_listeners(&self) -> mpsc::Receiver<io::Result<Socket>> {
        let (sender, copies) = mpsc::channel();
        self.notify_all(|inbox| inbox.copy_listeners_to = Some(sender.clone()));
        copies
    }

    /// Cuts the connections of clients that connected to one of `addresses`: those of one service,
    /// or all. Counts the TCP connections among them.
    ///
    /// For addresses that have moved to another node: if packets of these clients no longer arrive
    /// here, their connections would only wait for a timeout.
    pub fn abandon_connections(
        &self,
        service: Option<ServiceId>,
        addresses: &[IpAddr],
    ) -> ConnectionCount {
        let index = service.and_then(|service| self.service_table().index_of(service));
        if service.is_some() && index.is_none() {
            return ConnectionCount(Vec::new());
        }
        self.ask_for_counts(|inbox, count| inbox.abandoned.push((index, addresses.to_vec(), count)))
    }

    /// Counts the connections of clients that connected to one of `addresses`, and the UDP sessions
    /// that expect an answer soon.
    pub fn count_connections(&self, addresses: &[IpAddr]) -> ConnectionCount {
        self.ask_for_counts(|inbox, count| inbox.counts.push((addresses.to_vec(), count)))
    }

    /// Counts the connections that the latest pools of a service have closed. With the result, all workers
    /// follow these pools.
    pub fn count_closed_by_pool(&self, service: ServiceId) -> ConnectionCount {
        let Some(index) = self.service_table().index_of(service) else {
            return ConnectionCount(Vec::new());
        };
        self.ask_for_counts(|inbox, count| {
            // Nothing else sets it.
            let call = move |worker: &mut Worker| _ = count.set(worker.take_closed_by_pool(index));
            inbox.calls.push(Box::new(call));
        })
    }

    fn ask_for_counts(&self, ask: impl Fn(&mut WorkerInbox, WorkerCount)) -> ConnectionCount {
        let count = |worker: &WorkerHandle| {
            let count = WorkerCount::default();
            worker.notify(|inbox| ask(inbox, Arc::clone(&count)));
            count
        };
        ConnectionCount(self.workers.iter().map(count).collect())
    }

    /// Sets which clients the proxy blocks, and which connections it closes.
    pub fn set_client_orders(&self, orders: &Arc<ClientOrders>) {
        let mut table = self.service_table();
        if table.orders.orders != *orders {
            table.orders = Arc::new(table.orders.successor(Arc::clone(orders)));
            self.notify_all(|inbox| {
                inbox.orders = Some(Arc::clone(&table.orders));
                inbox.scans.push(Task::FollowOrders);
            });
        }
    }

    /// Waits until the workers have followed the present orders. Returns how many connections the
    /// block of this network and service has ended, or `None` after `timeout`.
    pub fn count_ended(
        &self,
        network: IpNet,
        service: Option<ServiceId>,
        timeout: Duration,
    ) -> Option<u64> {
        let (sender, ended) = mpsc::channel();
        self.notify_all(|inbox| inbox.scans.push(Task::Barrier(sender.clone())));
        drop(sender);
        (ended.recv_timeout(timeout) == Err(mpsc::RecvTimeoutError::Disconnected))
            .then(|| self.service_table().orders.count_ended(network, service))
    }

    /// The open TCP connections and UDP sessions. The channel closes when all workers have sent theirs.
    pub fn list_connections(&self) -> mpsc::Receiver<OpenConnection> {
        let (sender, connections) = mpsc::channel();
        self.notify_all(|inbox| inbox.scans.push(Task::List(sender.clone())));
        connections
    }

    /// For each worker, how many connections the clients have begun in the last minute. An address can
    /// occur several times. Of thousands of addresses only the busy ones are counted in full.
    pub fn count_arrivals(&self) -> Vec<mpsc::Receiver<Vec<ArrivalCount>>> {
        let count = |number| self.call_worker(number, |worker| worker.arrivals());
        (0..self.workers.len()).map(count).collect()
    }

    /// The addresses that each service has refused last.
    pub fn refusals(&self) -> Vec<(ServiceId, Vec<Refusal>)> {
        self.service_table().refusals()
    }

    /// The times to the first byte since the last call. A backend occurs once for each of its addresses.
    pub fn take_reply_times(&self) -> Vec<(BackendId, ReplyTimes)> {
        // The control loop needs the table too, so the buckets are read without its lock.
        let used: Vec<_> = (self.service_table().addresses())
            .filter(|(_, load, _)| load.reply_times.has_new())
            .map(|(id, load, _)| (id.backend, Arc::clone(load)))
            .collect();
        (used.into_iter())
            .map(|(id, load)| (id, load.reply_times.take()))
            .collect()
    }

    /// The addresses that have replied since the last call, or have failed to. Without those of the
    /// services with `replies = false`.
    pub fn take_reply_evidence(&self) -> Vec<(EndpointId, ReplyEvidence)> {
        let table = self.service_table();
        let news = table.addresses().filter_map(|(id, load, service)| {
            let evidence = load.unanswered_streak.take_evidence()?;
            service.replies.then_some((id, evidence))
        });
        news.collect()
    }

    /// Lets the `silent` addresses lose most of their clients, and gives all others their share back.
    pub fn set_silent(&self, silent: &BTreeSet<EndpointId>) {
        for (id, load, _) in self.service_table().addresses() {
            load.unanswered_streak.set_silent(silent.contains(&id));
        }
    }

    /// All counters since the start, summed over the workers.
    pub fn counters(&self) -> Counters {
        self.sum_counters(|table| {
            let used = table.counters.iter().flat_map(|one| one.used_backends());
            let open = table.open_connections().map(|(backend, _)| backend);
            used.chain(open.filter(|id| table.has_backend(*id)))
                .collect()
        })
    }

    /// The same, but [`Counters::backends`] has the selected ones of the plan, also those without clients.
    pub fn counters_of(&self, mut selected: Vec<BackendId>) -> Counters {
        self.sum_counters(|table| {
            selected.retain(|id| table.has_backend(*id));
            selected
        })
    }

    /// `select` chooses among the backends of the plan.
    fn sum_counters(&self, select: impl FnOnce(&ServiceTable) -> Vec<BackendId>) -> Counters {
        let mut sum = self.sum_services();
        let table = self.service_table();
        let mut selected = select(&table);
        // Numbers are faster to sort than counters, and this sort merges the workers' ordered runs.
        selected.sort_by_key(|id| id.0);
        selected.dedup();
        sum.backends = (selected.into_iter())
            .map(|id| (id, BackendCounters::default()))
            .collect();
        sum.full_endpoints = table.pools.full_endpoints().collect();
        // The rest reads each address, which is in vain without a backend.
        if sum.backends.is_empty() {
            return self.add_forwarded(sum);
        }
        for counters in &table.counters {
            counters.add_backends_to(&mut sum.backends);
        }
        sum.addresses = table
            .traffic()
            .filter(|(_, traffic)| *traffic != Traffic::default())
            .collect();
        for (backend, open) in table.open_connections() {
            if let Some(counters) = sum.backends.get_mut(&backend) {
                counters.active += open as u64;
            }
        }
        self.add_forwarded(sum)
    }

    /// The counters of the services alone. This takes no time for each backend.
    pub fn service_counters(&self) -> BTreeMap<ServiceId, ServiceCounters> {
        self.add_forwarded(self.sum_services()).services
    }

    fn sum_services(&self) -> Counters {
        let mut sum = Counters {
            loads: self.loads(),
            workers: self.workers.len() as u64,
            connections_limit: self.limits.max_connections as u64,
            ..Counters::default()
        };
        let table = self.service_table();
        for (worker, counters) in self.workers.iter().zip(&table.counters) {
            sum.accept_pauses += worker.shared.accept_pauses.get();
            sum.shortages += worker.shared.shortages.get();
            sum.cut += worker.shared.cut.get();
            counters.add_services_to(&mut sum, table.ids());
        }
        sum
    }

    fn add_forwarded(&self, mut sum: Counters) -> Counters {
        self.forwarded
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .add_to(&mut sum);
        sum
    }

    /// The load of each service. Cheaper than [`counters`](Self::counters).
    pub fn loads(&self) -> BTreeMap<ServiceId, ServiceLoad> {
        let table = self.service_table();
        let mut sums = BTreeMap::new();
        for counters in &table.counters {
            counters.add_loads_to(&mut sums, table.ids());
        }
        let active: u64 = sums.values().map(|load| load.active).sum();
        for load in sums.values_mut() {
            load.is_node_full = active >= self.limits.max_connections as u64;
        }
        sums
    }

    /// Follows changes of the host's range of source ports, and frees the memory for the ports of
    /// backends that are no longer busy. Call it about once per second.
    pub fn maintain_source_ports(&self) {
        if let Some(range) = PortRange::read() {
            self.source_ports.maintain(range, now());
        }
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

    /// Some of the clients since the last call: for each address, port and entry of `server_names` that
    /// has clients, at least one every ten seconds. Path checks are no clients.
    pub fn take_sample(&self) -> Vec<SampledClient> {
        let queue = self.sample.lock().unwrap_or_else(PoisonError::into_inner);
        let clients = queue.try_iter().take(sample::QUEUE);
        clients.map(|client| *client).collect()
    }

    /// Lets the workers add the clients of the open connections and sessions to the sample.
    pub fn sample_open_connections(&self) {
        self.notify_all(|inbox| inbox.scans.push(Task::Sample));
    }

    /// Sets the numbers of connections that the kernel forwards. They count like those of the
    /// workers.
    pub fn set_forwarded(&self, forwarded: Forwarded) {
        *self
            .forwarded
            .lock()
            .unwrap_or_else(PoisonError::into_inner) = forwarded;
    }

    /// See [`Forwarded::in_use`].
    pub fn forwarded_endpoints(&self) -> Option<BTreeSet<EndpointId>> {
        let forwarded = self.forwarded.lock();
        (forwarded.unwrap_or_else(PoisonError::into_inner).in_use).clone()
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

    /// The counters of the limits: of the node, of its UDP sessions, of all services, and of their
    /// places in the accept queue.
    #[cfg(test)]
    pub(crate) fn count_places(&self) -> [usize; 4] {
        let table = self.service_table();
        let services = || table.shared_services();
        [
            self.limits.connections.open(),
            self.limits.sessions.open(),
            services().map(|shared| shared.connections.open()).sum(),
            services().map(|shared| shared.unaccepted.open()).sum(),
        ]
    }

    pub(crate) fn service_table(&self) -> MutexGuard<'_, ServiceTable> {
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
pub struct ConnectionCount(Vec<WorkerCount>);

impl ConnectionCount {
    /// The sum, as soon as all workers have counted.
    pub fn result(&self) -> Option<u64> {
        self.0.iter().map(|count| count.get().copied()).sum()
    }
}

struct WorkerHandle {
    shared: Arc<WorkerShared>,
    inbox: Arc<Mutex<WorkerInbox>>,
    waker: Arc<Waker>,
    /// `None` after the thread has been joined.
    thread: Option<JoinHandle<()>>,
}

impl WorkerHandle {
    /// Changes the worker's inbox and wakes the worker.
    fn notify(&self, change: impl FnOnce(&mut WorkerInbox)) {
        change(&mut self.inbox.lock().unwrap_or_else(PoisonError::into_inner));
        if let Err(error) = self.waker.wake() {
            // The worker also reads its inbox once per second.
            tracing::warn!(%error, "a proxy worker could not be woken");
        }
    }
}

/// Finds the connects since the last look, at no cost for the workers.
#[derive(Debug)]
pub struct ConnectWatch {
    /// Number of connects by service, worker and bucket.
    seen: Vec<u64>,
}

impl ConnectWatch {
    /// Starts to watch `proxy`.
    pub fn new(proxy: &Proxy) -> Self {
        let mut watch = Self { seen: Vec::new() };
        watch.new_connects(proxy);
        watch
    }

    /// Durations of new connects to backends: the latest one of each bucket. `proxy` is always the
    /// same one.
    pub fn new_connects(&mut self, proxy: &Proxy) -> Vec<(ServiceId, Duration)> {
        let mut connects = Vec::new();
        let table = proxy.service_table();
        for (index, id) in table.ids().enumerate() {
            for worker in &table.counters {
                connects.extend(
                    worker
                        .service(ServiceIndex::at(index))
                        .connects()
                        .map(|(count, latest)| (id, count, latest)),
                );
            }
        }
        self.seen.resize(connects.len(), 0);
        let mut new = Vec::new();
        for (seen, (service, count, latest)) in self.seen.iter_mut().zip(connects) {
            // The count falls if a new service has got the entry of a removed one.
            if std::mem::replace(seen, count) < count {
                new.push((service, latest));
            }
        }
        new
    }
}
