//! A node's proxy for one server: a queue of clients, and the connections to the server.

use std::collections::VecDeque;
use std::time::Duration;

use chinthe_core::{BackendLoads, BackendShares, EndpointId, Time, VipId};

use super::{QUEUE_TIMEOUT, milliseconds};

/// The default `timeout.connect`.
const CONNECT_TIMEOUT: Duration = milliseconds(5000);
/// When the default `keepalive` finds a dead client.
const KEEPALIVE_TIME: Duration = milliseconds(60_000);

#[derive(Debug, Clone, Copy)]
pub(super) struct Client {
    /// The client's position in the order of arrival at all nodes.
    pub(super) number: usize,
    pub(super) arrived_at: Time,
    /// For how long the client keeps its connection.
    pub(super) duration: Duration,
    /// `None` at the node's own address.
    pub(super) vip: Option<VipId>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// The server has not answered yet.
    Connecting,
    Live,
    /// The client has got a reset from another node. This node has seen nothing of that.
    Dead,
}

pub(super) struct Connection {
    pub(super) client: Client,
    pub(super) endpoint: EndpointId,
    pub(super) stage: Stage,
    pub(super) opened_at: Time,
    pub(super) ends_at: Time,
    pub(super) is_excused: bool,
}

#[derive(Default)]
pub(super) struct Proxy {
    pub(super) shares: BackendShares,
    /// The backend that gets new clients, if it is usable.
    pub(super) target: Option<EndpointId>,
    pub(super) open: Vec<Connection>,
    pub(super) waiting: VecDeque<Client>,
    /// The arrival of the first client that was turned away since the last admission.
    unserved_since: Option<Time>,
}

impl Proxy {
    pub(super) fn count_clients(&self) -> usize {
        self.open.len() + self.waiting.len()
    }

    pub(super) fn loads(&mut self, now: Time) -> BackendLoads {
        let mut loads = BackendLoads::new();
        for connection in &self.open {
            loads.entry(connection.endpoint).or_default().open += 1;
        }
        if let Some((target, first)) = self.target.zip(self.waiting.front()) {
            let load = loads.entry(target).or_default();
            load.waiting = self.waiting.len() as u32;
            load.longest_wait = now.since(self.unserved_since.unwrap_or(first.arrived_at));
        } else {
            self.unserved_since = None;
        }
        loads
    }

    /// Returns the clients that have got a place.
    pub(super) fn admit(&mut self, reaches_server: bool, now: Time) -> Vec<Client> {
        let Some(endpoint) = self.target.filter(|_| !self.waiting.is_empty()) else {
            return Vec::new();
        };
        let places = self.shares.get(&endpoint).map_or(0, |share| share.places);
        let open = self.open.iter().filter(|one| one.endpoint == endpoint);
        let free = (places as usize).saturating_sub(open.count());
        let admitted: Vec<_> = self.waiting.drain(..free.min(self.waiting.len())).collect();
        for &client in &admitted {
            self.unserved_since = None;
            let (stage, duration) = if reaches_server {
                (Stage::Live, client.duration)
            } else {
                (Stage::Connecting, CONNECT_TIMEOUT)
            };
            self.open.push(Connection {
                client,
                endpoint,
                stage,
                opened_at: now,
                ends_at: now + duration,
                is_excused: false,
            });
        }
        admitted
    }

    /// Returns whether a client has left. A connection can't end while the server is out of reach.
    pub(super) fn remove_finished(&mut self, reaches_server: bool, now: Time) -> bool {
        let before = self.count_clients();
        let is_stuck = |one: &Connection| !reaches_server && one.stage == Stage::Live;
        self.open.retain(|one| now < one.ends_at || is_stuck(one));
        let is_late = |client: &Client| now >= client.arrived_at + QUEUE_TIMEOUT;
        while let Some(client) = self.waiting.front().copied().filter(is_late) {
            self.unserved_since.get_or_insert(client.arrived_at);
            self.waiting.pop_front();
        }
        self.count_clients() < before
    }

    /// Lets the clients at the VIPs give up, and returns them.
    pub(super) fn lose_clients(&mut self, now: Time) -> Vec<Client> {
        let mut lost = Vec::new();
        for connection in &mut self.open {
            if connection.stage == Stage::Live && connection.client.vip.is_some() {
                connection.stage = Stage::Dead;
                connection.ends_at = now + KEEPALIVE_TIME;
                lost.push(connection.client);
            }
        }
        lost
    }

    /// Ends the dead connections, apart from those at the VIPs in `except`.
    pub(super) fn probe(&mut self, except: &[VipId]) {
        let is_skipped = |one: &Connection| one.client.vip.is_some_and(|vip| except.contains(&vip));
        self.open
            .retain(|one| one.stage != Stage::Dead || is_skipped(one));
    }
}
