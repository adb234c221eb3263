//! The connection limits of backends (`max_connections`), which count for the whole cluster, and
//! the connections of other nodes that `leastconn` counts.
//!
//! Each node has a *share* of each limit: the number of connections up to which its proxy admits
//! clients. It counts its open and waiting clients every 50 ms, and advertises them with a
//! *reservation*, which is never below its share or its open connections. Gossip would be too slow:
//! each gossip exchange reaches only a few nodes.
//!
//! 1. A node reserves what it needs: its open connections, places for its clients that have waited
//!    longest, and a part of the unused room (`division`).
//! 2. A share shrinks at once if it is too large, or if a client of another node has waited clearly
//!    longer. The reservation follows after the next count.
//! 3. A share grows only after the node has advertised its reservation for 350 ms (`account`). So if
//!    two nodes reserve the same room, each receives the other's reservation before it opens a
//!    connection. The node with the earlier *turn* gets the room.
//! 4. The only node that gets new clients takes unreserved room without that wait. So a new holder
//!    serves at once.
//!
//! While no node has a client at an address and no share changes, the nodes keep their shares and
//! advertise nothing. The first report makes all nodes with a share advertise theirs again. A node
//! that never does, such as a witness, has reserved nothing.
//!
//! The promise: while messages take less than 120 ms, the nodes that receive each other have no
//! more connections than the limit. The exception are connections from the last 200 ms before a VIP
//! moves, which the new holder may not have learned of. `tests/sim/limits` checks that. A node's
//! connections don't count while it is silent, or while it gets no reply from a backend that answers
//! this node (`replies`).
//!
//! The connections that a node has opened under a former name of a backend count like those of
//! another node, for the first backend that has their address in the service now.

mod account;
mod division;
mod nodes;
mod replies;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use self::account::{EndpointLimitAccount, LimitPeer, TrafficRole};
use self::nodes::{ServiceNodes, nodes_by_service};
use crate::local::NodeState;
use crate::model::{
    BackendId, BackendLoads, BackendShare, BackendShares, Balance, EndpointId, LoadReport,
    LoadReports, MemberId, ServiceId, ServiceSettings, Time,
};
use crate::output::{Effects, Output};
use crate::services::{Backend, CheckRun, Endpoint, Service};
use crate::vip::VipInstance;

/// How often the proxy's open connections and waiting clients at each backend are counted, for the
/// cluster-wide limits.
const COUNT_INTERVAL: Duration = Duration::from_millis(50);
/// How often the proxy's clients at each backend are counted while no backend has a connection
/// limit, and this node advertises no connections.
const SLOW_COUNT_INTERVAL: Duration = Duration::from_secs(1);
/// How long a changed report about this node's use of a backend's limit waits for a regular
/// advertisement, before it causes an extra one. With the default interval, a regular one comes in
/// time.
const REPORT_INTERVAL: Duration = Duration::from_millis(120);
/// When a client has waited this long for a place, all nodes probe their connections to the backend.
const LONG_WAIT: Duration = Duration::from_secs(1);
/// How often those probes are repeated while clients wait.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// The most addresses of backends whose connection counts the nodes exchange. A report about one
/// has some 20 bytes, and 52 at most. At further addresses, each node applies the whole limit by
/// itself.
const MOST_SHARED: usize = 500;

/// How much of a backend's limit the cluster uses, over all addresses of the backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LimitUse {
    /// The open connections to the backend, summed over the nodes that share its limit.
    pub open: u64,
    /// The backend's connection limit in force. If the nodes that use the backend have different
    /// limits, the lowest one applies.
    pub limit: u64,
}

/// This node's shares of the cluster-wide connection limits of all backends, and the state from
/// which it calculates them.
#[derive(Debug, Clone, Default)]
pub(crate) struct ConnectionLimits {
    accounts: BTreeMap<EndpointId, EndpointLimitAccount>,
    /// The addresses of backends whose connection counts the nodes exchange: those that mean the
    /// same server on all nodes, as far as advertisements have room for them.
    shared: BTreeSet<EndpointId>,
    /// The key in [`LoadReports`] of each account whose backend the file has.
    configured: BTreeSet<u32>,
    has_limit: bool,
    /// A service has `leastconn` or may have a connection limit, so a change of its backends
    /// requires a rebuild of `accounts`. The value is stored, so that a health result needs no pass
    /// over all backends.
    follows_pools: bool,
    /// When `accounts`, the state for each limited address of a backend, has to be rebuilt because
    /// the backends or the settings have changed.
    list_at: Option<Time>,
    listed_at: Time,
    nodes: BTreeMap<ServiceId, ServiceNodes>,
    pub(crate) shares: BackendShares,
    /// This node's connections and reservations at each backend, as the next advertisement to all
    /// nodes will contain them.
    reports: LoadReports,
    advertised_at: Time,
    counted_at: Time,
    may_probe_at: Time,
    /// A new count of the proxy's clients at the backends has arrived since the last decision.
    has_count: bool,
    /// The connection counts of this node or the reports of a member have changed since the shares
    /// of the limits were calculated.
    has_other_loads: bool,
}

/// This node's share of the connection limit and its related state for each address of a backend,
/// as an upgrade passes them to the new daemon.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct SavedLimits(Vec<(EndpointId, EndpointLimitAccount)>);

impl ConnectionLimits {
    pub(crate) fn save(&self) -> SavedLimits {
        SavedLimits(self.accounts.clone().into_iter().collect())
    }

    pub(crate) fn restore(saved: SavedLimits) -> Self {
        Self {
            accounts: saved.0.into_iter().collect(),
            ..Self::new()
        }
    }

    /// Creates the state without any backend. The first call of `update` adds the backends that
    /// have a connection limit or use `leastconn`.
    pub(crate) fn new() -> Self {
        Self {
            list_at: Some(Time::ZERO),
            ..Self::default()
        }
    }

    /// Makes the next call of `update` rebuild the list of limited backends, because the settings
    /// have changed.
    pub(crate) fn schedule_rebuild_of_accounts(&mut self) {
        self.list_at = Some(Time::ZERO);
    }

    /// Records the open connections and waiting clients at each backend. The proxy has counted them
    /// while it had the present shares of the limits.
    pub(crate) fn record_loads(&mut self, loads: &BackendLoads) {
        self.has_count = true;
        for (endpoint, account) in &mut self.accounts {
            let load = loads.get(endpoint).copied().unwrap_or_default();
            self.has_other_loads |= load != account.load;
            account.record_load(load);
        }
    }

    /// Records whether a backend has replied to a health check.
    pub(crate) fn record_check(&mut self, backend: BackendId, run: &CheckRun<'_>) {
        let endpoint = run.address.map(|address| EndpointId::new(address, backend));
        if let Some(account) = endpoint.and_then(|endpoint| self.accounts.get_mut(&endpoint)) {
            account.replies.record(run);
        }
    }

    /// Records that a member advertises other connection counts or reservations than before, so
    /// that the shares of the limits are calculated again.
    pub(crate) fn record_member_loads_changed(&mut self) {
        self.has_other_loads = true;
    }

    /// When [`update`](Self::update) has to be called next: to count the proxy's clients, or to
    /// follow a change of the backends.
    pub(crate) fn deadline(&self) -> Option<Time> {
        let count_at = self
            .needs_frequent_connection_counts()
            .then(|| self.next_connection_count_at());
        count_at.into_iter().chain(self.list_at).min()
    }

    fn needs_frequent_connection_counts(&self) -> bool {
        self.has_limit || !self.reports.is_empty()
    }

    fn next_connection_count_at(&self) -> Time {
        if self.needs_frequent_connection_counts() {
            self.counted_at + COUNT_INTERVAL
        } else {
            self.counted_at + SLOW_COUNT_INTERVAL
        }
    }

    /// Updates this node's shares of the backends' connection limits, and orders the next count of
    /// the proxy's clients if it is due. `has_other_nodes` is true if a member or a VIP may have
    /// changed since the last call.
    pub(crate) fn update(
        &mut self,
        node: &NodeState,
        vips: &[VipInstance],
        has_other_nodes: bool,
        now: Time,
        effects: &mut Effects,
    ) {
        if std::mem::take(&mut effects.has_other_pools)
            && self.list_at.is_none()
            && self.follows_pools
        {
            self.list_at = Some(self.listed_at + COUNT_INTERVAL);
        }
        let is_listed = self.list_at.take_if(|at| now >= *at).is_some();
        if is_listed {
            self.rebuild_accounts(node, now);
        } else if self.accounts.is_empty() {
            return;
        }
        let has_count = std::mem::take(&mut self.has_count);
        let has_role = |role| self.nodes.values().any(|nodes| nodes.role == role);
        let has_reports = !self.reports.is_empty() || !node.backend_loads.is_empty();
        // The only serving node takes at once what another one has freed. With several serving
        // nodes that would mean a calculation for each advertisement.
        let mut is_due = is_listed
            || has_count && (self.has_other_loads || has_reports)
            || self.has_other_loads && has_role(TrafficRole::Alone);
        let mut counts = now >= self.next_connection_count_at();
        if is_listed || has_other_nodes || has_role(TrafficRole::Starting) {
            let services = self.accounts.values().map(|account| account.service);
            let nodes = nodes_by_service(services, vips, &node.context(now));
            if nodes != self.nodes {
                self.nodes = nodes;
                is_due = true;
                counts = true;
            }
        }
        if is_due {
            self.calculate_shares(node, now, effects);
        }
        if counts && !self.accounts.is_empty() {
            self.counted_at = now;
            effects.push(Output::CountBackendLoads);
        }
    }

    /// Rebuilds `accounts`, so that it has an entry for each address of a backend with a connection
    /// limit or with `leastconn`. Existing entries keep their state, and removed ones stay while they
    /// may have connections.
    fn rebuild_accounts(&mut self, node: &NodeState, now: Time) {
        self.listed_at = now;
        self.follows_pools = node
            .settings
            .services
            .iter()
            .any(may_need_connection_counts);
        let mut before = std::mem::take(&mut self.accounts);
        let mut shared = Vec::new();
        let services = node.configured_services();
        for (settings, service) in
            services.filter(|(settings, _)| may_need_connection_counts(settings))
        {
            for backend in service.backends() {
                for endpoint in endpoints_of(backend) {
                    let limit = backend.max_connections(endpoint.address);
                    if limit.is_none() && settings.balance != Balance::LeastConnections {
                        continue;
                    }
                    let mut account = before.remove(&endpoint).unwrap_or_default();
                    account.service = settings.id;
                    account.is_removed = false;
                    account.own_limit = limit.map(|limit| limit.try_into().unwrap_or(u32::MAX));
                    self.accounts.insert(endpoint, account);
                    shared.push((limit.is_none(), endpoint));
                }
            }
        }
        self.configured = self
            .accounts
            .keys()
            .map(|one| one.hash_for_advertisement())
            .collect();
        for (endpoint, mut account) in before {
            let is_configured = node
                .services
                .backend(endpoint.backend)
                .is_some_and(|(_, backend)| backend.has_endpoint(Some(endpoint.address)));
            if !is_configured && account.report_without_share().reserved > 0 {
                shared.push((account.own_limit.is_none(), endpoint));
                account.is_removed = true;
                account.own_limit = None;
                account.share = BackendShare::default();
                self.accounts.insert(endpoint, account);
            }
        }
        // A loopback address is another server on each machine.
        shared.retain(|(_, one)| {
            !one.address.ip().is_loopback() || node.settings.address.is_loopback()
        });
        // Limits come first, and otherwise the order of the file stays.
        shared.sort_by_key(|(has_no_limit, _)| *has_no_limit);
        shared.truncate(MOST_SHARED);
        self.shared = shared.into_iter().map(|(_, endpoint)| endpoint).collect();
        self.has_limit = self.accounts.values().any(|one| one.own_limit.is_some());
    }

    fn calculate_shares(&mut self, node: &NodeState, now: Time, effects: &mut Effects) {
        self.has_other_loads = false;
        self.reports.clear();
        let mut former_names = self.connections_under_former_names(node);
        let mut shares = BackendShares::new();
        let mut peers = Vec::new();
        let may_probe = now >= self.may_probe_at;
        let me = node.settings.me;
        for (endpoint, account) in &mut self.accounts {
            let key = endpoint.hash_for_advertisement();
            let server = endpoint.hash_of_server(account.service);
            let nodes = self.nodes.get(&account.service);
            let nodes = nodes.filter(|_| self.shared.contains(endpoint));
            let role = nodes.map_or(TrafficRole::Alone, |nodes| nodes.role);
            let members = nodes.map_or(&[][..], |nodes| &nodes.members);
            let report = if account.is_removed {
                Some(account.report_without_share()).filter(|report| report.reserved > 0)
            } else {
                peers.clear();
                peers.extend(members.iter().map(|&(id, serves)| {
                    let report = reports_of(id, node).and_then(|reports| reports.get(&key));
                    let report = report.copied().unwrap_or_default();
                    LimitPeer { id, serves, report }
                }));
                let counts =
                    |one: &LimitPeer| one.id == me || members.iter().any(|(id, _)| *id == one.id);
                peers.extend(
                    former_names
                        .remove(&server)
                        .into_iter()
                        .flatten()
                        .filter(counts),
                );
                // These connections can't even be closed. They would keep their places from the
                // nodes that reach the backend until `keepalive` ends them.
                let is_cut_off = |silence| account.replies.has_replied_during(silence, now);
                peers.retain(|peer| !peer.report.cut_off_for.is_some_and(is_cut_off));
                let mut loads = peers
                    .iter()
                    .map(|peer| peer.report.load)
                    .chain([account.load]);
                if may_probe && loads.any(|load| load.longest_wait >= LONG_WAIT) {
                    self.may_probe_at = now + PROBE_INTERVAL;
                    effects.backends_to_probe.push(endpoint.backend);
                }
                account.update_share(me, role, &peers, now)
            };
            if nodes.is_some() {
                let backend = node.services.backend(endpoint.backend);
                let fails = backend.is_some_and(|(_, backend)| fails_here(backend, role));
                let report = report.map(|report| LoadReport {
                    server,
                    cut_off_for: account.replies.silence(now).filter(|_| fails),
                    ..report
                });
                let before = node.backend_loads.get(&key);
                let is_repeated = report.is_some_and(|report| report.is_changing);
                let is_overdue = account.is_limited()
                    && now >= self.advertised_at + REPORT_INTERVAL
                    && (is_repeated || before != report.as_ref());
                effects.advertise_now |=
                    is_overdue || account.is_report_change_urgent(before, report.as_ref());
                self.reports.extend(report.map(|report| (key, report)));
            }
            if account.share != BackendShare::default() {
                shares.insert(*endpoint, account.share);
            }
        }
        self.accounts
            .retain(|_, one| !one.is_removed || one.report_without_share().reserved > 0);
        if shares != self.shares {
            self.shares = shares;
            effects.push(Output::BackendSharesChanged);
        }
    }

    /// The connections of all nodes to backends that this node's file doesn't have, by
    /// [`LoadReport::server`]. Another node can also have a later name than this one.
    fn connections_under_former_names(&self, node: &NodeState) -> BTreeMap<u32, Vec<LimitPeer>> {
        let mut by_server = BTreeMap::<_, Vec<_>>::new();
        let mut add = |server, id, report| {
            let serves = false;
            by_server
                .entry(server)
                .or_default()
                .push(LimitPeer { id, serves, report });
        };
        for (endpoint, account) in self.accounts.iter().filter(|(_, one)| one.is_removed) {
            let server = endpoint.hash_of_server(account.service);
            add(server, node.settings.me, account.report_without_share());
        }
        for (id, member) in node.members.iter() {
            let reports = member.advertisement().extension.backend_loads.iter();
            for (_, report) in reports.filter(|(key, _)| !self.configured.contains(key)) {
                add(report.server, id, *report);
            }
        }
        by_server
    }

    /// Puts this node's latest connection counts and reservations into its advertisements, and
    /// records since when each reservation is advertised. Call this right before an advertisement
    /// goes to all members.
    pub(crate) fn copy_reports_to_advertisement(&mut self, node: &mut NodeState, now: Time) {
        self.advertised_at = now;
        if self.reports.is_empty() && node.backend_loads.is_empty() {
            return;
        }
        node.backend_loads.clone_from(&self.reports);
        for (endpoint, account) in &mut self.accounts {
            let report = self.reports.get(&endpoint.hash_for_advertisement());
            account.record_advertised_reservation(report.map_or(0, |report| report.reserved), now);
        }
    }

    /// How much of its limit the cluster uses at each backend that has one.
    pub(crate) fn observe(&self, services: &[Service]) -> BTreeMap<BackendId, LimitUse> {
        let backends = services.iter().flat_map(Service::backends);
        backends
            .filter_map(|backend| Some((backend.id(), self.usage_of(backend)?)))
            .collect()
    }

    /// How much of a backend's connection limit the cluster uses, summed over the backend's
    /// addresses. `None` if no address of the backend has a limit.
    fn usage_of(&self, backend: &Backend) -> Option<LimitUse> {
        let mut sum = None::<LimitUse>;
        for account in endpoints_of(backend).filter_map(|endpoint| self.accounts.get(&endpoint)) {
            if let Some(limit) = account.limit {
                let sum = sum.get_or_insert_default();
                sum.open += u64::from(account.load.open) + u64::from(account.share.elsewhere);
                sum.limit += u64::from(limit);
            }
        }
        sum
    }
}

fn reports_of(member: MemberId, node: &NodeState) -> Option<&LoadReports> {
    let advertisement = node.members.get(member)?.advertisement();
    Some(&advertisement.extension.backend_loads)
}

/// Whether a backend has failed often enough that this node may give its places up.
fn fails_here(backend: &Backend, role: TrafficRole) -> bool {
    if role == TrafficRole::Standby {
        // The VIP leaves a holder without backends within seconds. The next holder needs the room
        // at once.
        backend.fails_last_check_and_client_connects()
    } else {
        // A busy backend fails some checks of the serving nodes, and then needs its limit most.
        backend.is_down_here_but_up_on_peer()
    }
}

/// Whether the nodes may have to count the connections of a service's backends: the service uses
/// `leastconn`, or a backend has a connection limit or can get one from its agent check.
fn may_need_connection_counts(service: &ServiceSettings) -> bool {
    let mut backends = service.backends.iter();
    service.balance == Balance::LeastConnections
        || backends.any(|backend| backend.max_connections.is_some() || backend.has_agent)
}

fn endpoints_of(backend: &Backend) -> impl Iterator<Item = EndpointId> {
    let addresses = backend.endpoints().iter().filter_map(Endpoint::address);
    addresses.map(|address| EndpointId::new(address, backend.id()))
}
