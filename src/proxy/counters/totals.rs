//! The counters of all workers together, as status and metrics read them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use strum::VariantArray;

use super::by_variant::Counts;
use crate::model::ending::Ending;
use crate::model::plan::Plan;
use crate::model::record::Bytes;
use crate::model::report::{ConnectFailure, Rejection};
use chinthe_config::{Forward, Service, Transport};
use chinthe_model::{BackendId, EndpointId, ServiceId};

/// All counters since the start of the process, summed over the workers.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Counters {
    /// Includes a removed service at least until its last connection has ended.
    pub services: BTreeMap<ServiceId, ServiceCounters>,
    /// The load of each service, without the connections of the kernel.
    pub loads: BTreeMap<ServiceId, ServiceLoad>,
    /// The backends of the current plan that have had clients on this node.
    pub backends: BTreeMap<BackendId, BackendCounters>,
    /// The addresses of backends that have had connections, each since its backend has it.
    pub addresses: BTreeMap<EndpointId, Traffic>,
    /// The addresses of backends that have reached their limit in the cluster: the agent's, or else the configured one.
    pub full_endpoints: BTreeSet<EndpointId>,
    /// Number of workers.
    pub workers: u64,
    /// How many connections may be open at once, over all workers.
    pub connections_limit: u64,
    /// How often a worker stopped accepting clients because a connection limit was reached or file
    /// descriptors ran out. Clients then wait in the kernel's queue.
    pub accept_pauses: u64,
    /// How often a worker stopped accepting clients because file descriptors or memory ran out.
    pub shortages: u64,
    /// Connections that the proxy closed because it stopped or because their VIP moved to another
    /// node.
    pub cut: u64,
}

impl Counters {
    /// The open connections and UDP sessions of this proxy, without those of the kernel.
    pub fn proxied(&self) -> u64 {
        self.loads.values().map(|load| load.active).sum()
    }
}

/// How busy one service is in this proxy. It is cheaper to read than [`ServiceCounters`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ServiceLoad {
    /// Connections and UDP sessions since the start.
    pub connections: u64,
    /// Those that are open now.
    pub active: u64,
    /// Clients wait because a limit of connections is reached.
    pub clients_wait: bool,
    /// All services together have as many connections as the node allows.
    pub is_node_full: bool,
}

/// A limit at which the proxy accepts no further client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConnectionLimit {
    /// `proxy.max_connections`, or what the file descriptors allow.
    Node,
    /// The service's `max_connections`.
    Service,
}

impl ServiceLoad {
    /// The limit that keeps the next client of `service` out, also if no client has come yet.
    pub fn reached_limit(&self, service: &Service) -> Option<ConnectionLimit> {
        if service.forward == Forward::Kernel {
            return None;
        }
        if self.is_node_full {
            return Some(ConnectionLimit::Node);
        }
        let Some(own_limit) = service.max_connections else {
            return self.clients_wait.then_some(ConnectionLimit::Node);
        };
        // A new UDP client replaces an idle session, so a healthy UDP service can be at its limit.
        let is_reached = service.transport == Transport::Tcp && self.active >= own_limit as u64;
        (is_reached || self.clients_wait).then_some(ConnectionLimit::Service)
    }
}

/// Counters of one service.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ServiceCounters {
    /// Connections accepted.
    pub connections: u64,
    /// Connections open now.
    pub active: u64,
    /// Connections that wait for a usable backend now.
    pub waiting: u64,
    /// Workers at which clients wait because a limit of connections is reached.
    pub full_workers: u64,
    /// Connections closed before a backend was connected.
    pub rejected: Counts<Rejection, { Rejection::VARIANTS.len() }>,
    /// Bytes relayed.
    #[serde(flatten)]
    pub bytes: Bytes,
    /// Connection attempts that followed a failed or overdue one of the same client.
    pub retries: u64,
    /// Datagrams of a UDP service that could not be sent to their client.
    pub send_failures: u64,
    /// Durations of successful connects, with [`CONNECT_DURATION_BOUNDS`].
    pub connect_duration: Histogram,
    /// Time from accept to close of connections that had a backend, with
    /// [`CONNECTION_DURATION_BOUNDS`].
    pub connection_duration: Histogram,
    /// Time from the client's last byte, or else the connect, to the backend's first byte, with
    /// [`FIRST_BYTE_BOUNDS`].
    pub first_byte: Histogram,
    /// Time in the backend queue of the clients that have waited there, served or not, with
    /// [`QUEUE_DURATION_BOUNDS`].
    pub queue_duration: Histogram,
}

impl ServiceCounters {
    /// Clients that this node has closed without a backend. Those that left by themselves don't
    /// count.
    pub fn turned_away(&self) -> u64 {
        self.rejected.iter().sum::<u64>() - self.rejected[Rejection::ClientGone as usize]
    }
}

/// Counters of one backend.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BackendCounters {
    /// Connections established.
    pub connections: u64,
    /// Connections that are open or being opened now: the same count as for the backend's limit.
    /// It includes those that were opened to the backend's address under an earlier name.
    pub active: u64,
    /// Failed connects.
    pub connect_failures: Counts<ConnectFailure, { ConnectFailure::VARIANTS.len() }>,
    /// Bytes relayed.
    #[serde(flatten)]
    pub bytes: Bytes,
    /// TCP connections that have ended.
    #[serde(rename = "ends")]
    pub endings: Counts<Ending, { Ending::VARIANTS.len() }>,
    /// TCP connections that have sent the backend something, and that either side has ended without a
    /// byte from it. A client that gives up within a second doesn't count. The number falls if a backend
    /// replies after the client has ended its stream.
    pub unanswered: u64,
    /// TCP connections on which the backend has sent a first byte.
    pub replies: u64,
    /// The sum of the times until these bytes. See [`ServiceCounters::first_byte`].
    pub reply_microseconds: u64,
}

impl BackendCounters {
    /// Connections that the backend has reset.
    pub fn resets(&self) -> u64 {
        self.endings[Ending::BackendReset as usize]
    }
}

/// The traffic of each service and backend that the kernel forwards, and that
/// therefore no worker counts.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Forwarded {
    /// By service and backend.
    pub backends: BTreeMap<(ServiceId, BackendId), Traffic>,
    /// The open connections of each address.
    pub open: BTreeMap<EndpointId, u64>,
    /// The addresses with connections of any node. `None` while the list may lack one that gets no new
    /// clients.
    pub in_use: Option<BTreeSet<EndpointId>>,
}

/// The numbers of one backend or address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Traffic {
    /// Connections that began on this node.
    pub begun: u64,
    /// Connections open now.
    pub open: u64,
}

impl Forwarded {
    /// Removes the services and backends that `plan` lacks. The totals of a service must not fall,
    /// so all its removed backends share one entry.
    pub fn forget_removed(&mut self, plan: &Plan) {
        let before = std::mem::take(&mut self.backends);
        for service in &plan.services {
            let present: BTreeSet<_> = service.backends.iter().copied().collect();
            let own = (service.id, BackendId(0))..=(service.id, BackendId(u64::MAX));
            for ((_, backend), traffic) in before.range(own) {
                let backend = present.get(backend).copied().unwrap_or(BackendId(0));
                let sum = self.backends.entry((service.id, backend)).or_default();
                sum.begun += traffic.begun;
                sum.open += traffic.open;
            }
        }
    }

    pub(crate) fn add_to(&self, sum: &mut Counters) {
        for (endpoint, open) in &self.open {
            sum.addresses.entry(*endpoint).or_default().open += open;
        }
        for ((service, backend), traffic) in &self.backends {
            let service = sum.services.entry(*service).or_default();
            let backend = sum.backends.entry(*backend).or_default();
            service.connections += traffic.begun;
            service.active += traffic.open;
            backend.connections += traffic.begun;
            backend.active += traffic.open;
        }
    }
}

/// Durations, counted in buckets.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Histogram {
    /// Each bucket counts the durations up to its bound that exceed the previous bound. The last
    /// bucket has no bound.
    pub buckets: Vec<u64>,
    /// Sum of all durations.
    pub sum: Duration,
}

impl Histogram {
    /// Number of durations.
    pub fn count(&self) -> u64 {
        self.buckets.iter().sum()
    }
}

/// Inclusive upper bounds of the buckets of [`ServiceCounters::connect_duration`].
pub const CONNECT_DURATION_BOUNDS: [Duration; 12] = [
    Duration::from_micros(250),
    Duration::from_micros(500),
    Duration::from_millis(1),
    Duration::from_micros(2_500),
    Duration::from_millis(5),
    Duration::from_millis(10),
    Duration::from_millis(25),
    Duration::from_millis(100),
    Duration::from_millis(250),
    Duration::from_secs(1),
    Duration::from_millis(2_500),
    Duration::from_secs(10),
];

/// Inclusive upper bounds of the buckets of [`ServiceCounters::connection_duration`].
pub const CONNECTION_DURATION_BOUNDS: [Duration; 7] = [
    Duration::from_millis(10),
    Duration::from_millis(100),
    Duration::from_secs(1),
    Duration::from_secs(10),
    Duration::from_secs(60),
    Duration::from_secs(600),
    Duration::from_secs(3600),
];

/// Inclusive upper bounds of the buckets of [`ServiceCounters::first_byte`].
pub const FIRST_BYTE_BOUNDS: [Duration; 9] = [
    Duration::from_millis(1),
    Duration::from_millis(5),
    Duration::from_millis(25),
    Duration::from_millis(100),
    Duration::from_millis(250),
    Duration::from_millis(500),
    Duration::from_secs(1),
    Duration::from_millis(2_500),
    Duration::from_secs(10),
];

/// Inclusive upper bounds of the buckets of [`ServiceCounters::queue_duration`].
pub const QUEUE_DURATION_BOUNDS: [Duration; 10] = [
    Duration::from_millis(5),
    Duration::from_millis(25),
    Duration::from_millis(100),
    Duration::from_millis(250),
    Duration::from_millis(500),
    Duration::from_secs(1),
    Duration::from_millis(2_500),
    Duration::from_secs(5),
    Duration::from_secs(10),
    Duration::from_secs(60),
];
