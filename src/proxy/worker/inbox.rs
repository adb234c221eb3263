//! The changes that the controlling threads pass to a worker.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock, mpsc};

use socket2::Socket;

use super::Worker;
use super::scan::Task;
use crate::balance::pools::PoolTable;
use crate::clients::orders::OrderTable;
use crate::context::service_table::WorkerPlan;
use crate::model::plan::ServiceIndex;
use chinthe_model::Time;

/// One worker's part of a `ConnectionCount`.
pub(crate) type WorkerCount = Arc<OnceLock<u64>>;

/// See `Proxy::call_worker`.
pub(crate) type Call = Box<dyn FnOnce(&mut Worker) + Send>;

/// Changes that the worker has not applied yet.
#[derive(Default)]
pub(crate) struct WorkerInbox {
    pub(crate) plan: Option<WorkerPlan>,
    pub(crate) pools: Option<Arc<PoolTable>>,
    pub(crate) orders: Option<Arc<OrderTable>>,
    pub(crate) has_other_shares: bool,
    pub(crate) opened: Vec<(ServiceIndex, Socket)>,
    pub(crate) closed: Vec<(ServiceIndex, SocketAddr)>,
    pub(crate) close_all_listeners: bool,
    /// The worker makes them in this order, after the other changes.
    pub(crate) calls: Vec<Call>,
    /// See `Proxy::copy_listeners`.
    pub(crate) copy_listeners_to: Option<mpsc::Sender<io::Result<Socket>>>,
    /// See `Proxy::abandon_connections`.
    pub(crate) abandoned: Vec<(Option<ServiceIndex>, Vec<IpAddr>, WorkerCount)>,
    /// See `Proxy::count_connections`.
    pub(crate) counts: Vec<(Vec<IpAddr>, WorkerCount)>,
    pub(crate) scans: Vec<Task>,
    pub(crate) stop_at: Option<Time>,
}

/// Whether `closed` contains this listener.
pub(crate) fn is_closed(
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
