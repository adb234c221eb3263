//! What the connections of one worker share: plan, pools, counters, buffers and the time.

pub(crate) mod admission;
mod clients;
pub(crate) mod service_table;

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::SyncSender;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mio::Registry;

use self::admission::NodeLimits;
use self::service_table::WorkerPlan;
use crate::balance::pools::PoolTable;
use crate::balance::selection::BackendSelection;
use crate::clients::arrivals::Arrivals;
use crate::clients::orders::OrderTable;
use crate::clients::sample::Sampler;
use crate::counters::worker::{
    Count, TargetCounters, WorkerBackendCounters, WorkerServiceCounters,
};
use crate::limits::load::BackendPermit;
use crate::model::clock::now;
use crate::model::plan::ServiceIndex;
use crate::model::record::{ConnectionRecord, LoggedService};
use crate::model::report::{ConnectFailure, ProxyReport, ReportLimiter};
use crate::model::routes::Routes;
use crate::model::ticket::Ticket;
use crate::ports::SourcePorts;
use crate::socket::connect::ConnectTime;
use crate::socket::flow::TransferBuffers;
use chinthe_config::{self as config, SampledClient, Timeouts};
use chinthe_model::{BackendId, EndpointId, PoolTarget, ServiceId, Time};

pub(crate) struct WorkerContext {
    pub(crate) registry: Registry,
    pub(crate) config: Arc<WorkerConfig>,
    pub(crate) shared: Arc<WorkerShared>,
    pub(crate) pools: Arc<PoolTable>,
    pub(crate) orders: Arc<OrderTable>,
    pub(crate) arrivals: Arrivals,
    sampler: Sampler,
    /// The worker's number, from 0.
    number: usize,
    pub(crate) limits: Arc<NodeLimits>,
    /// A client in the accept queue may have a place now.
    is_accept_queue_due: Cell<bool>,
    /// A client has begun to wait for a verdict since the worker has last retried such clients.
    pub(crate) has_retrying_clients: bool,
    /// Clients that wait for a verdict try again in this loop, because a backend has accepted a
    /// connection.
    pub(crate) retry_waiting: bool,
    /// This worker's part of [`NodeLimits::undecided`], the oldest first.
    pub(crate) undecided: BTreeSet<Ticket>,
    plan: WorkerPlan,
    connect_times: BTreeMap<BackendId, ConnectTime>,
    /// Emptied when plan or pools change.
    target_counters: BTreeMap<EndpointId, Arc<TargetCounters>>,
    /// Addresses of backends to which a socket can't connect itself. Emptied when the pools change.
    pub(crate) remote_addresses: BTreeSet<IpAddr>,
    pub(crate) buffers: TransferBuffers,
    /// This host has run out of file descriptors, memory or ports. The worker then pauses
    /// accepting.
    pub(crate) out_of_resources: bool,
    next_tag: u32,
    source_limit_reports: ReportLimiter,
    no_port_reports: ReportLimiter,
    /// When the connections that send probes return to the `keepalive` of their services.
    pub(crate) probes_end_at: Time,
    /// Time at the start of the current loop.
    pub(crate) now: Time,
}

impl WorkerContext {
    pub(crate) fn new(
        number: usize,
        registry: Registry,
        limits: Arc<NodeLimits>,
        config: Arc<WorkerConfig>,
        shared: Arc<WorkerShared>,
        plan: WorkerPlan,
    ) -> Self {
        Self {
            registry,
            buffers: TransferBuffers::new(config.pipes),
            sampler: Sampler::new(config.sample.clone()),
            config,
            shared,
            pools: Arc::default(),
            orders: Arc::default(),
            arrivals: Arrivals::default(),
            number,
            limits,
            is_accept_queue_due: Cell::new(false),
            has_retrying_clients: false,
            retry_waiting: false,
            undecided: BTreeSet::new(),
            plan,
            connect_times: BTreeMap::new(),
            target_counters: BTreeMap::new(),
            remote_addresses: BTreeSet::new(),
            out_of_resources: false,
            next_tag: 0,
            source_limit_reports: ReportLimiter::default(),
            no_port_reports: ReportLimiter::default(),
            probes_end_at: Time::ZERO,
            now: now(),
        }
    }

    pub(crate) fn set_pools(&mut self, pools: Arc<PoolTable>) {
        self.pools = pools;
        self.remote_addresses.clear();
        self.target_counters.clear();
    }

    /// Whether an accepted client of this worker waits for a place or for a verdict.
    pub(crate) fn has_waiting_clients(&self) -> bool {
        self.plan.counters.has_waiting_clients()
    }

    pub(crate) fn set_plan(&mut self, plan: WorkerPlan) {
        self.connect_times
            .retain(|id, _| plan.counters.backend(*id).is_some());
        self.target_counters.clear();
        self.plan = plan;
        // The limit of a service may be higher.
        self.is_accept_queue_due.set(true);
    }

    pub(crate) fn service_id(&self, service: ServiceIndex) -> ServiceId {
        self.plan.services[service.position()].id
    }

    /// `None` if the listener at this address has only one service.
    pub(crate) fn routes_at(&self, listener: SocketAddr) -> Option<Arc<Routes>> {
        self.plan.routes.get(&listener).cloned()
    }

    /// See [`Proxy::watch_clients`](crate::Proxy::watch_clients).
    #[cold]
    pub(crate) fn note_client(&self, service: ServiceIndex, client: &std::net::TcpStream) {
        const MOST_NOTED: usize = 64;
        if let (Ok(source), Ok(frontend), Ok(mut noted)) = (
            client.peer_addr(),
            client.local_addr(),
            self.shared.accepted.try_lock(),
        ) && noted.len() < MOST_NOTED
        {
            noted.push(AcceptedClient {
                service: self.service_id(service),
                source: source.ip(),
                frontend,
            });
        }
    }

    pub(crate) fn timeouts(&self, service: ServiceIndex) -> &Timeouts {
        &self.plan.services[service.position()].timeouts
    }

    /// For how long a client begins new attempts while the backends that it may get don't accept it.
    pub(crate) fn retry_time(&self, service: ServiceIndex) -> Duration {
        self.timeouts(service)
            .connect
            .max(self.pools.verdict_time(service))
    }

    pub(crate) fn keeps_port(&self, service: ServiceIndex) -> bool {
        self.plan.services[service.position()].keep_port
    }

    /// The address at which `target` gets a client that has connected to `frontend`.
    pub(crate) fn destination(
        &self,
        service: ServiceIndex,
        target: &PoolTarget,
        frontend: impl FnOnce() -> Option<SocketAddr>,
    ) -> SocketAddr {
        let mut address = target.address;
        if self.keeps_port(service)
            && let Some(frontend) = frontend()
        {
            address.set_port(frontend.port());
        }
        address
    }

    pub(crate) fn keepalive(&self, service: ServiceIndex) -> Option<Duration> {
        self.plan.services[service.position()].keepalive
    }

    /// A new tag for a registered socket. Tags repeat after 2³² registrations and are never 0.
    pub(crate) fn next_tag(&mut self) -> u32 {
        self.next_tag = self.next_tag.checked_add(1).unwrap_or(1);
        self.next_tag
    }

    /// Starts the selection of a backend for a client that has arrived at `since`.
    pub(crate) fn select_backend(
        &self,
        service: ServiceIndex,
        since: Time,
        client: impl FnOnce() -> Option<SocketAddr>,
    ) -> BackendSelection {
        let address = if self.pools.needs_address(service) {
            client()
        } else {
            None
        };
        // A client that has to wait takes its turn afterwards.
        let shared = &self.plan.shared[service.position()];
        let turn = if self.pools.has_targets(service) {
            shared.turns.fetch_add(1, Relaxed)
        } else {
            0
        };
        let mut selection =
            BackendSelection::new(service, turn, address.map(|address| address.ip()));
        if self.now >= since + self.timeouts(service).queue {
            selection.skip_unchecked();
        }
        if !shared.backend_queue.is_empty() {
            selection.stay_behind_queue();
        }
        selection
    }

    /// `None` for services without a connection log.
    pub(crate) fn logged(&self, service: ServiceIndex) -> Option<&Arc<LoggedService>> {
        self.plan.services[service.position()].logged.as_ref()
    }

    /// `None` for services without a connection log.
    pub(crate) fn begin_record(
        &self,
        service: ServiceIndex,
        server_name: Option<&Arc<str>>,
        client: impl FnOnce() -> Option<SocketAddr>,
    ) -> Option<Box<ConnectionRecord>> {
        let service = self.logged(service)?;
        Some(Box::new(ConnectionRecord {
            server_name: server_name.cloned(),
            ..ConnectionRecord::new(Arc::clone(service), client())
        }))
    }

    pub(crate) fn counters(&self, service: ServiceIndex) -> &WorkerServiceCounters {
        self.plan.counters.service(service)
    }

    /// `None` if the plan does not have this backend any more.
    pub(crate) fn backend_counters(
        &self,
        backend: BackendId,
    ) -> Option<&Arc<WorkerBackendCounters>> {
        self.plan.counters.backend(backend)
    }

    /// Counts a connection as open at its backend. `Relay::close` gives the permit back through the
    /// result.
    pub(crate) fn count_open_connection(
        &mut self,
        endpoint: EndpointId,
        permit: BackendPermit,
    ) -> Arc<TargetCounters> {
        let load = permit.keep();
        load.total.add_one();
        let counters = self.target_counters.entry(endpoint).or_insert_with(|| {
            let backend = self.plan.counters.backend(endpoint.backend);
            Arc::new(TargetCounters {
                endpoint,
                backend: backend.cloned().unwrap_or_default(),
                load,
            })
        });
        Arc::clone(counters)
    }

    pub(crate) fn count_retry(&self, service: ServiceIndex, record: Option<&mut ConnectionRecord>) {
        self.counters(service).retries.add(1);
        if let Some(record) = record {
            record.retries += 1;
        }
    }

    pub(crate) fn report(&self, report: ProxyReport) {
        (self.config.report)(report);
    }

    pub(crate) fn report_connect_failure(
        &self,
        service: ServiceIndex,
        target: PoolTarget,
        reason: ConnectFailure,
    ) {
        let PoolTarget {
            backend, address, ..
        } = target;
        if let Some(counters) = self.backend_counters(backend) {
            counters.count_connect_failure(reason);
        }
        // If clients choose the port, a closed one is no failure of the whole backend.
        if !self.keeps_port(service) {
            self.report(ProxyReport::ConnectFailed {
                backend,
                address,
                reason,
            });
        }
    }

    /// Counts an attempt that has found no source port. Waiting clients repeat such attempts thousands
    /// of times per second, so only one per second is reported.
    #[cold]
    pub(crate) fn report_no_port(&mut self, target: PoolTarget) {
        let reason = ConnectFailure::NoPort;
        if let Some(counters) = self.backend_counters(target.backend) {
            counters.count_connect_failure(reason);
        }
        if self.no_port_reports.is_due(self.now) {
            self.report(ProxyReport::ConnectFailed {
                backend: target.backend,
                address: target.address,
                reason,
            });
        }
    }

    pub(crate) fn connect_time(&mut self, backend: BackendId) -> &mut ConnectTime {
        self.connect_times.entry(backend).or_default()
    }
}

/// The settings and resources that all workers get at their start.
pub(crate) struct WorkerConfig {
    pub(crate) settings: config::Proxy,
    /// How many pipes each worker may have.
    pub(crate) pipes: usize,
    pub(crate) source_ports: Arc<SourcePorts>,
    pub(crate) sample: SyncSender<Box<SampledClient>>,
    pub(crate) report: Box<dyn Fn(ProxyReport) + Send + Sync>,
    pub(crate) log: Box<dyn Fn(Box<ConnectionRecord>) + Send + Sync>,
}

/// What one worker shares with the threads that control the proxy.
#[derive(Debug, Default)]
pub(crate) struct WorkerShared {
    pub(crate) loops: Count,
    pub(crate) accept_pauses: Count,
    pub(crate) shortages: Count,
    pub(crate) cut: Count,
    /// See `Proxy::watch_clients`.
    pub(crate) is_watched: AtomicBool,
    /// The worker only tries to lock it.
    pub(crate) accepted: Mutex<Vec<AcceptedClient>>,
}

/// A TCP client that a worker has accepted.
#[derive(Debug, Clone, Copy)]
pub struct AcceptedClient {
    /// The client's service.
    pub service: ServiceId,
    /// The client's address.
    pub source: IpAddr,
    /// The address to which the client has connected.
    pub frontend: SocketAddr,
}
