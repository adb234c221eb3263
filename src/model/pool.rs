//! The backends of a service that get new clients, in the form in which the core passes them to the proxy.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{BackendId, Balance, EndpointId, ProxyHeader, ServiceId};

/// The backends that may receive new connections, per service. A service without an entry has none.
/// The pool of an unchanged service is shared with the earlier ones.
pub type Pools = BTreeMap<ServiceId, Arc<Pool>>;

/// The backends that may receive new connections of one service.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Pool {
    /// How the backends share the connections.
    pub balance: Balance,
    /// The addresses that share the connections by weight. A target with weight 0 receives none.
    pub targets: Vec<PoolTarget>,
    /// Backends whose health checks succeed although clients' connections to them failed. They are
    /// used in this order, without weights, while no target can take a connection.
    pub fallback: Vec<PoolTarget>,
    /// The addresses to which a client's connect has failed or been overdue. The proxy reports each
    /// successful connect to one of them.
    pub avoided: BTreeSet<EndpointId>,
    /// At least one of the pool's backends has had no health check yet. Clients without another
    /// backend wait for its first result.
    pub has_unchecked: bool,
    /// The health checks have marked all backends as down. New clients don't wait.
    pub is_down: bool,
    /// For each address of each backend: whether its open connections stay or end.
    pub endpoints: BTreeMap<EndpointId, EndpointState>,
    /// The proxy closes the TCP connections to a backend address that is down, in maintenance or
    /// removed: `when_backend_down = "close"`.
    pub closes_lost: bool,
    /// How long the health checks may need to mark the backends in use as down, so that another one
    /// replaces them. The proxy retries a client's connection for that long. Zero if there is no
    /// other backend.
    pub verdict_time: Duration,
}

/// What happens to the open connections to one address of a backend. The best case comes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum EndpointState {
    /// The backend's address is in service, so its TCP connections and UDP sessions stay.
    Alive,
    /// The endpoint is down, in maintenance or removed. UDP sessions leave it, and TCP connections
    /// are closed with [`Pool::closes_lost`].
    Lost,
    /// The address belongs to a backup backend, and a backend that comes before it is up again. The
    /// connections to the address are closed.
    Replaced,
}

impl Pool {
    /// Whether the open connections to a backend's address stay or end. A reload can rename a
    /// backend, so an unknown one gets the best state of the backends at the same address.
    pub fn endpoint_state(&self, endpoint: EndpointId) -> EndpointState {
        let known = self.endpoints.get(&endpoint).copied();
        known.unwrap_or_else(|| self.state_at_address(endpoint.address))
    }

    /// Whether the open connections to `address` stay or end: the best state of the backends at
    /// that address. `Lost` if there is none, because no health check would notice that the server
    /// is down.
    pub fn state_at_address(&self, address: SocketAddr) -> EndpointState {
        let at_address = self.endpoints.range(EndpointId::all_at(address));
        let states = at_address.map(|(_, state)| *state);
        states.min().unwrap_or(EndpointState::Lost)
    }

    /// The backend for which the open connections of `endpoint` count. Those of a removed or renamed
    /// backend count for the first one that has its address now.
    pub fn backend_of(&self, endpoint: EndpointId) -> BackendId {
        if self.endpoints.contains_key(&endpoint) {
            return endpoint.backend;
        }
        let mut at_address = self.endpoints.range(EndpointId::all_at(endpoint.address));
        at_address
            .next()
            .map_or(endpoint.backend, |(heir, _)| heir.backend)
    }

    /// Whether the proxy closes the TCP connections to a backend's address that is in this state.
    pub fn closes_connections_in(&self, state: EndpointState) -> bool {
        match state {
            EndpointState::Alive => false,
            EndpointState::Lost => self.closes_lost,
            EndpointState::Replaced => true,
        }
    }

    /// The pool of a removed service with `when_backend_down = "close"`. The service may only have
    /// been renamed, so its connections stay at each address that one of the `remaining` pools has.
    /// They don't stay at a server that a service with a writer has left.
    pub fn of_removed_service(remaining: &Pools) -> Self {
        let has_writer = |pool: &Self| pool.balance == Balance::Single && pool.closes_lost;
        let is_left = |address| {
            let mut with_writer = remaining.values().filter(|pool| has_writer(pool));
            with_writer.any(|pool| {
                let mut known = pool.endpoints.range(EndpointId::all_at(address));
                known.next().is_some() && pool.state_at_address(address) == EndpointState::Lost
            })
        };
        let endpoints = remaining.values().flat_map(|pool| &pool.endpoints);
        let alive =
            endpoints.filter(|(id, state)| **state != EndpointState::Lost && !is_left(id.address));
        Self {
            endpoints: alive.map(|(id, _)| (*id, EndpointState::Alive)).collect(),
            // The name of an unchecked backend may not be resolved yet. Its addresses are not lost.
            closes_lost: !remaining
                .values()
                .any(|pool| pool.has_unchecked && !has_writer(pool)),
            ..Self::default()
        }
    }

    /// The backends that a new client may be sent to; see
    /// [`endpoints_in_use`](Self::endpoints_in_use).
    pub fn backends_in_use(&self) -> BTreeSet<BackendId> {
        let endpoints = self.endpoints_in_use().into_iter();
        endpoints.map(|id| id.backend).collect()
    }

    /// Whether new clients can have to wait, because `is_full` is true for the endpoints that they may
    /// get. One full endpoint is enough if the client's address selects it.
    pub fn is_full(&self, is_full: impl FnMut(EndpointId) -> bool) -> bool {
        let mut in_use = self.endpoints_in_use().into_iter().peekable();
        if self.balance.needs_client_address() {
            in_use.any(is_full)
        } else {
            in_use.peek().is_some() && in_use.all(is_full)
        }
    }

    /// Whether a client whose connect has failed stays with its backend until the health check
    /// marks that backend as down. This is [`Balance::keeps_backend_until_marked_down`], unless the backends in
    /// use have no health check or no other backend could replace them.
    pub fn retries_until_backend_is_down(&self) -> bool {
        self.balance.keeps_backend_until_marked_down() && !self.verdict_time.is_zero()
    }

    /// The backend addresses that a new client may be sent to. If clients stay with the first
    /// backend until it is marked as down (`balance = "first"`), the addresses after the first one
    /// without a connection limit are left out.
    pub fn endpoints_in_use(&self) -> BTreeSet<EndpointId> {
        let targets = self.selectable_targets(self.retries_until_backend_is_down());
        targets.map(PoolTarget::endpoint).collect()
    }

    /// The addresses that may get a client. With `waits_for_verdict`, the first one without a connection
    /// limit is the last.
    pub fn selectable_targets(&self, waits_for_verdict: bool) -> impl Iterator<Item = &PoolTarget> {
        let all = self.targets.iter().chain(&self.fallback);
        let is_last = |target: &PoolTarget| waits_for_verdict && target.max_connections.is_none();
        let last = all.clone().position(is_last);
        all.take(last.map_or(usize::MAX, |last| last + 1))
    }
}

/// An address of a backend that may receive new connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolTarget {
    /// The id of the backend to which this address belongs.
    pub backend: BackendId,
    /// Where the backend listens.
    pub address: SocketAddr,
    /// How many earlier endpoints of the service have the same IP address. `balance = "source"`
    /// hashes this number instead of the port, so that a client gets one server on all ports.
    pub instance: u16,
    /// Relative share of the new connections.
    pub weight: u16,
    /// How many connections this address may have at once, over all nodes. `None` means no limit.
    pub max_connections: Option<usize>,
    /// The version of the PROXY protocol header, if the backend expects one.
    pub proxy_header: Option<ProxyHeader>,
    /// The first health check has no result yet. The target gets no connection, and the clients
    /// that a sticky balancing method assigns to it wait. An unspecified address stands for a name
    /// that is not resolved yet.
    pub is_unchecked: bool,
}

impl PoolTarget {
    /// Creates a target whose health check has a result, without a connection limit or a PROXY
    /// header.
    pub fn new(backend: BackendId, address: SocketAddr, weight: u16) -> Self {
        Self {
            backend,
            address,
            instance: 0,
            weight,
            max_connections: None,
            proxy_header: None,
            is_unchecked: false,
        }
    }

    /// The id of this target: the pair of its address and its backend.
    pub fn endpoint(&self) -> EndpointId {
        EndpointId::new(self.address, self.backend)
    }
}
