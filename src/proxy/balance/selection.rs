//! Which backend a new connection tries first, and which ones after that.

use std::cmp::Ordering;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use super::cycle;
use crate::limits::load::{BackendPermit, Load};
use crate::model::plan::ServiceIndex;
use crate::model::record::CloseReason;
use chinthe_core::{Balance, EndpointId, EndpointState, Pool, PoolTarget, Time};
use chinthe_wire::to_ipv6;

/// The addresses of a pool in the order in which they get connections in turn. After the last one,
/// the first one follows.
pub fn turns(pool: &Pool) -> Vec<SocketAddr> {
    let indexes = cycle_of(pool).into_iter();
    indexes.map(|index| pool.targets[index].address).collect()
}

/// The order of [`turns`], as indexes into the targets.
fn cycle_of(pool: &Pool) -> Vec<usize> {
    let weights: Vec<u16> = pool.targets.iter().map(|target| target.weight).collect();
    cycle::cycle(&weights)
}

fn is_tried(target: &PoolTarget, tried: &[EndpointId]) -> bool {
    tried.contains(&target.endpoint())
}

/// The [`Pools`] as all workers share them, ordered by [`ServiceIndex`]. Only the numbers of open
/// connections change.
#[derive(Debug, Default)]
pub(crate) struct PoolTable {
    services: Vec<BalancedPool>,
    /// A backend has a limit of connections.
    has_limits: bool,
}

#[derive(Debug, Default)]
pub(crate) struct BalancedPool {
    pool: Pool,
    /// The pool's `targets`, and then its `fallback`.
    targets: Vec<(PoolTarget, Arc<Load>)>,
    /// Indexes into `targets`, in the order in which connections use them.
    cycle: Vec<usize>,
    /// Since when the service has had neither a target nor an unchecked backend.
    pub(crate) unserved_since: Option<Time>,
}

/// What the choice of a backend depends on.
#[derive(Debug, Clone, Copy)]
struct Client {
    /// The connection's number within its service.
    turn: usize,
    /// The client's address, if the service needs it.
    address: Option<IpAddr>,
    /// Whether the client waits if its best target is unchecked.
    waits_for_check: bool,
}

impl PoolTable {
    pub(crate) fn new(pools: Vec<BalancedPool>) -> Self {
        let mut targets = pools.iter().flat_map(|service| &service.targets);
        let has_limits = targets.any(|(target, _)| target.max_connections.is_some());
        Self {
            services: pools,
            has_limits,
        }
    }

    /// Whether a backend of any service has a limit of connections.
    pub(crate) fn has_limits(&self) -> bool {
        self.has_limits
    }

    /// Since when the service has had neither a target nor an unchecked backend.
    pub(crate) fn unserved_since(&self, service: ServiceIndex) -> Option<Time> {
        self.services.get(service.position())?.unserved_since
    }

    /// Whether the health checks have marked all backends of the service as down.
    pub(crate) fn is_down(&self, service: ServiceIndex) -> bool {
        self.services
            .get(service.position())
            .is_some_and(|service| service.pool.is_down)
    }

    /// See [`Pool::verdict_time`].
    pub(crate) fn verdict_time(&self, service: ServiceIndex) -> Duration {
        self.services
            .get(service.position())
            .map_or(Duration::ZERO, |service| service.pool.verdict_time)
    }

    /// Whether a backend of the service has not been checked yet.
    pub(crate) fn has_unchecked(&self, service: ServiceIndex) -> bool {
        self.services
            .get(service.position())
            .is_some_and(|service| service.pool.has_unchecked)
    }

    /// Whether the service has targets that take turns.
    pub(crate) fn has_targets(&self, service: ServiceIndex) -> bool {
        self.services
            .get(service.position())
            .is_some_and(|service| !service.cycle.is_empty())
    }

    /// Why UDP sessions can't stay at this endpoint. `None` if they can.
    pub(crate) fn reason_to_leave(
        &self,
        service: ServiceIndex,
        endpoint: EndpointId,
    ) -> Option<CloseReason> {
        match self
            .services
            .get(service.position())?
            .pool
            .state_of(endpoint)
        {
            EndpointState::Alive => None,
            EndpointState::Lost => Some(CloseReason::BackendDown),
            EndpointState::Replaced => Some(CloseReason::BackendReturned),
        }
    }

    /// Why TCP connections can't stay at this endpoint. `None` if they can.
    pub(crate) fn reason_to_close(
        &self,
        service: ServiceIndex,
        endpoint: EndpointId,
    ) -> Option<CloseReason> {
        let pool = &self.services.get(service.position())?.pool;
        let reason = self.reason_to_leave(service, endpoint);
        reason.filter(|_| pool.closes(pool.state_of(endpoint)))
    }

    /// Whether the choice of a backend depends on the client's address.
    pub(crate) fn needs_address(&self, service: ServiceIndex) -> bool {
        self.services
            .get(service.position())
            .is_some_and(|service| service.pool.balance.needs_client_address())
    }

    /// Whether a backend with a limit may have another connection.
    pub(crate) fn has_backend_below_limit(&self, service: ServiceIndex) -> bool {
        let Some(service) = self.services.get(service.position()) else {
            return false;
        };
        service.targets.iter().any(|(target, load)| {
            target
                .max_connections
                .is_some_and(|limit| load.open() < limit)
        })
    }

    /// Whether the service has targets, and each has reached its limit of connections.
    pub(crate) fn are_all_full(&self, service: ServiceIndex) -> bool {
        let Some(service) = self.services.get(service.position()) else {
            return false;
        };
        let is_full = |(target, load): &(PoolTarget, Arc<Load>)| {
            target
                .max_connections
                .is_some_and(|limit| load.open() >= limit)
        };
        !service.targets.is_empty() && service.targets.iter().all(is_full)
    }

    /// Whether this table may close other connections than `before`.
    pub(crate) fn has_other_endpoints(&self, before: &Self) -> bool {
        self.services
            .iter()
            .zip(&before.services)
            .any(|(new, old)| {
                new.pool.endpoints != old.pool.endpoints
                    || new.pool.closes_lost != old.pool.closes_lost
            })
    }

    /// Chooses a target that is not in `tried`, and counts a connection to it.
    fn take(
        &self,
        service: ServiceIndex,
        client: Client,
        tried: &[EndpointId],
    ) -> Option<(PoolTarget, BackendPermit)> {
        let service = self.services.get(service.position())?;
        // The usual case takes a few instructions.
        if service.pool.balance.follows_cycle()
            && !self.has_limits
            && tried.is_empty()
            && let Some(turn) = client.turn.checked_rem(service.cycle.len())
        {
            let (target, load) = &service.targets[service.cycle[turn]];
            load.add_one();
            return Some((*target, BackendPermit(Some(Arc::clone(load)))));
        }
        loop {
            let Choice { index, open } = service.choose(client, tried)?;
            let (target, load) = &service.targets[index];
            // Other workers choose at the same time. If the number of connections matters, it must
            // still be the same.
            let matters =
                target.max_connections.is_some() || service.pool.balance.compares_connections();
            if !matters {
                load.add_one();
            } else if !load.add_one_to(open) {
                continue;
            }
            return Some((*target, BackendPermit(Some(Arc::clone(load)))));
        }
    }

    fn has_another(&self, service: ServiceIndex, client: Client, tried: &[EndpointId]) -> bool {
        self.services
            .get(service.position())
            .is_some_and(|service| service.choose(client, tried).is_some())
    }
}

/// A possible target: its index, and how many connections it has.
#[derive(Debug, Clone, Copy)]
struct Choice {
    index: usize,
    open: usize,
}

impl BalancedPool {
    /// Whether the service has neither a target nor an unchecked backend.
    pub(crate) fn is_unserved(&self) -> bool {
        self.cycle.is_empty() && !self.pool.has_unchecked
    }

    pub(crate) fn new(pool: Pool, mut load_of: impl FnMut(&PoolTarget) -> Arc<Load>) -> Self {
        let targets = pool.targets.iter().chain(&pool.fallback);
        Self {
            targets: targets.map(|target| (*target, load_of(target))).collect(),
            cycle: cycle_of(&pool),
            unserved_since: None,
            pool,
        }
    }

    /// The best target that is not in `tried` and has not reached its limit.
    ///
    /// A retry does not take a turn. Until the core has ejected a dead backend, the next one in the
    /// cycle gets its share.
    fn choose(&self, client: Client, tried: &[EndpointId]) -> Option<Choice> {
        let main = self.pool.targets.len();
        let usable = |index: usize| {
            let (target, load) = &self.targets[index];
            let open = load.open();
            let is_full = target.max_connections.is_some_and(|limit| open >= limit);
            let is_skipped = target.is_unchecked && !client.waits_for_check;
            (!is_full && !is_skipped && !is_tried(target, tried)).then_some(Choice { index, open })
        };
        let in_turn = |turn: usize| {
            let start = turn.checked_rem(self.cycle.len()).unwrap_or(0);
            let (before, from_turn) = self.cycle.split_at(start);
            from_turn
                .iter()
                .chain(before)
                .find_map(|index| usable(*index))
        };
        let weighted = |index: &usize| self.targets[*index].0.weight > 0;
        let chosen = match (self.pool.balance, client.address) {
            (Balance::RoundRobin, _) | (Balance::Source, None) => in_turn(client.turn),
            (Balance::First, _) => {
                // A failed attempt leads to no later backend. Only the health checks and the limits
                // do.
                let is_own = |index: &usize| {
                    is_tried(&self.targets[*index].0, tried) || usable(*index).is_some()
                };
                (0..main).filter(weighted).find(is_own).and_then(usable)
            }
            (Balance::LeastConnections, _) => {
                // The search starts at another backend each time, so that equal ones get
                // connections in turn.
                let rotated = (0..main).map(|offset| (client.turn % main + offset) % main);
                rotated
                    .filter(weighted)
                    .filter_map(usable)
                    .min_by(|a, b| self.compare_connections(*a, *b))
            }
            (Balance::Random, _) => {
                // The power of two choices: of two random backends, the one with fewer connections.
                let two =
                    [0, 1].map(|which| in_turn(mix((2 * client.turn + which) as u64) as usize));
                two.into_iter()
                    .flatten()
                    .min_by(|a, b| self.compare_connections(*a, *b))
            }
            (Balance::Source, Some(address)) => {
                let choices = (0..main).filter(weighted).filter_map(usable);
                let score = |choice: &Choice| score(address, &self.targets[choice.index].0);
                choices.max_by(|a, b| score(a).total_cmp(&score(b)))
            }
        };
        let chosen = chosen.or_else(|| (main..self.targets.len()).find_map(usable));
        chosen.filter(|choice| !self.targets[choice.index].0.is_unchecked)
    }

    /// Compares the connections of two targets, relative to their weights, as they would be with
    /// another one.
    fn compare_connections(&self, a: Choice, b: Choice) -> Ordering {
        let weight = |choice: Choice| usize::from(self.targets[choice.index].0.weight);
        ((a.open + 1) * weight(b)).cmp(&((b.open + 1) * weight(a)))
    }
}

/// How well a client and a target fit (rendezvous hashing). The client gets the target with the
/// highest score. If that one is lost, only its own clients change. The result is the same on every
/// node.
fn score(client: IpAddr, target: &PoolTarget) -> f64 {
    if target.address.ip().is_unspecified() {
        // Each client may belong to one of the addresses that the lookup finds.
        return f64::INFINITY;
    }
    let parts = [client, target.address.ip()]
        .map(|ip| to_ipv6(ip).to_bits())
        .into_iter()
        .flat_map(|bits| [(bits >> 64) as u64, bits as u64]);
    let hash = parts
        .chain([target.address.port().into()])
        .fold(0, |hash, part| mix(hash ^ part));
    // Evenly distributed between 0 and 1, both excluded.
    let share = ((hash >> 11) as f64 + 0.5) / (1_u64 << 53) as f64;
    -f64::from(target.weight) / share.ln()
}

/// Distributes numbers evenly (the output function of `SplitMix64`).
fn mix(number: u64) -> u64 {
    let mut mixed = number.wrapping_add(0x9e37_79b9_7f4a_7c15);
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

/// Chooses the backends that one connection tries, one after the other.
#[derive(Debug)]
pub(crate) struct BackendSelection {
    service: ServiceIndex,
    client: Client,
    /// Nearly always empty, and then without an allocation.
    tried: Vec<EndpointId>,
    /// Those in `tried` that were only slow. They get a second chance after all others have failed.
    slow: Vec<EndpointId>,
    is_second_chance: bool,
}

impl BackendSelection {
    /// `address` is that of the client, if [`PoolTable::needs_address`].
    pub(crate) fn new(service: ServiceIndex, turn: usize, address: Option<IpAddr>) -> Self {
        let client = Client {
            turn,
            address,
            waits_for_check: true,
        };
        Self {
            service,
            client,
            tried: Vec::new(),
            slow: Vec::new(),
            is_second_chance: false,
        }
    }

    /// Lets the client have the next best target instead of an unchecked one.
    pub(crate) fn skip_unchecked(&mut self) {
        self.client.waits_for_check = false;
    }

    /// The next backend to try.
    pub(crate) fn next(&mut self, pools: &PoolTable) -> Option<(PoolTarget, BackendPermit)> {
        let next = pools.take(self.service, self.client, &self.tried);
        if next.is_some() || self.slow.is_empty() {
            return next;
        }
        self.is_second_chance = true;
        self.tried.retain(|tried| !self.slow.contains(tried));
        self.slow.clear();
        pools.take(self.service, self.client, &self.tried)
    }

    /// After [`next`](Self::next) has found none: whether a backend is left that is unchecked or
    /// has reached its limit of connections.
    pub(crate) fn awaits_permit(&self, pools: &PoolTable) -> bool {
        let Some(service) = pools.services.get(self.service.position()) else {
            return false;
        };
        let retries_own = service.pool.balance.waits_for_verdict() && self.is_retry();
        !retries_own
            && service
                .targets
                .iter()
                .any(|(target, _)| !is_tried(target, &self.tried))
    }

    /// Excludes a target to which the connect failed.
    pub(crate) fn exclude(&mut self, target: PoolTarget) {
        self.tried.push(target.endpoint());
    }

    /// Makes the excluded targets possible again.
    pub(crate) fn forget_failures(&mut self) {
        self.tried.clear();
    }

    /// Excludes a target whose answer is overdue, if there is another one to try. Returns whether
    /// there is.
    pub(crate) fn exclude_slow(&mut self, target: PoolTarget, pools: &PoolTable) -> bool {
        self.exclude(target);
        let has_another = pools.has_another(self.service, self.client, &self.tried);
        if has_another {
            self.slow.push(target.endpoint());
        } else {
            self.tried.pop();
        }
        has_another
    }

    /// Whether an earlier attempt of this connection has failed or was too slow.
    pub(crate) fn is_retry(&self) -> bool {
        !self.tried.is_empty() || self.is_second_chance
    }

    /// Whether slow backends are being tried again. They then have the whole connect timeout.
    pub(crate) fn is_second_chance(&self) -> bool {
        self.is_second_chance
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use chinthe_core::BackendId;

    const SERVICE: ServiceIndex = ServiceIndex::at(0);

    fn target(backend: u64, weight: u16) -> PoolTarget {
        PoolTarget::new(BackendId(backend), (Ipv4Addr::LOCALHOST, 80).into(), weight)
    }

    fn pool_table(targets: Vec<PoolTarget>, fallback: Vec<PoolTarget>) -> PoolTable {
        table(Pool {
            targets,
            fallback,
            ..Pool::default()
        })
    }

    fn table(pool: Pool) -> PoolTable {
        PoolTable::new(vec![BalancedPool::new(pool, |_| Arc::default())])
    }

    /// The order in which a connection tries the backends when every attempt fails.
    fn attempts(pools: &PoolTable, turn: usize) -> Vec<u64> {
        let mut selection = BackendSelection::new(SERVICE, turn, None);
        let mut attempts = Vec::new();
        while let Some((target, _place)) = selection.next(pools) {
            selection.exclude(target);
            attempts.push(target.backend.0);
        }
        attempts
    }

    #[test]
    fn a_connection_tries_each_target_and_then_each_fallback_once() {
        let pools = pool_table(
            vec![target(0, 1), target(2, 2), target(4, 0)],
            vec![target(1, 1), target(2, 1)],
        );
        assert_eq!(attempts(&pools, 0), [2, 0, 1]);
        assert_eq!(attempts(&pools, 1), [0, 2, 1]);
    }

    #[test]
    fn a_connection_tries_each_address_of_a_backend() {
        let at = |port| PoolTarget {
            address: (Ipv4Addr::LOCALHOST, port).into(),
            ..target(1, 1)
        };
        assert_eq!(
            attempts(
                &pool_table(vec![at(80), at(81), target(2, 1)], vec![at(82)]),
                0
            ),
            [1, 1, 2, 1]
        );
    }

    #[test]
    fn a_service_without_targets_uses_its_fallback() {
        assert_eq!(attempts(&pool_table(vec![], vec![target(3, 0)]), 17), [3]);
    }

    #[test]
    fn a_service_that_is_not_in_the_pool_table_has_no_target() {
        let mut selection = BackendSelection::new(ServiceIndex::at(5), 0, None);
        assert!(selection.next(&pool_table(vec![], vec![])).is_none());
    }

    /// The backends of this many clients, whose connections stay open.
    fn chosen(balance: Balance, targets: Vec<PoolTarget>, clients: u32) -> Vec<u64> {
        let pools = table(Pool {
            balance,
            targets,
            ..Pool::default()
        });
        let choose = |client: u32| {
            let address = Some(Ipv4Addr::from_bits(client).into());
            let (target, permit) =
                BackendSelection::new(SERVICE, client as usize, address).next(&pools)?;
            permit.keep();
            Some(target.backend.0)
        };
        (0..clients).map_while(choose).collect()
    }

    fn count(chosen: &[u64], backend: u64) -> usize {
        chosen.iter().filter(|chosen| **chosen == backend).count()
    }

    #[test]
    fn with_leastconn_open_connections_follow_the_weights_exactly() {
        let chosen = chosen(
            Balance::LeastConnections,
            vec![target(0, 1), target(1, 2), target(2, 0)],
            300,
        );
        assert_eq!(
            [0, 1, 2].map(|backend| count(&chosen, backend)),
            [100, 200, 0]
        );
    }

    #[test]
    fn with_leastconn_a_backend_with_two_addresses_gets_no_more_and_no_less() {
        let at = |port| PoolTarget {
            address: (Ipv4Addr::LOCALHOST, port).into(),
            ..target(1, 1)
        };
        let chosen = chosen(
            Balance::LeastConnections,
            vec![target(0, 2), at(80), at(81)],
            300,
        );
        assert_eq!([0, 1].map(|backend| count(&chosen, backend)), [150, 150]);
    }

    #[test]
    fn leastconn_and_max_connections_count_each_address_of_a_backend() {
        let at = |port| PoolTarget {
            address: (Ipv4Addr::LOCALHOST, port).into(),
            max_connections: Some(3),
            ..target(1, 1)
        };
        let targets = vec![at(80), at(81)];
        let pools = table(Pool {
            balance: Balance::LeastConnections,
            targets,
            ..Pool::default()
        });
        let connect = |turn| BackendSelection::new(SERVICE, turn, None).next(&pools);
        let mut open: Vec<_> = (0..9).map_while(connect).collect();
        assert_eq!(open.len(), 6);
        open.retain(|(target, _)| target.address.port() == 80);
        open.pop();
        let next: Vec<_> = (0..2).map_while(connect).collect();
        assert_eq!(
            next.iter()
                .map(|(target, _)| target.address.port())
                .collect::<Vec<_>>(),
            [81, 81]
        );
    }

    #[test]
    fn with_first_a_backend_is_used_when_the_ones_before_have_reached_their_limits() {
        let limited = |backend| PoolTarget {
            max_connections: Some(2),
            ..target(backend, 1)
        };
        assert_eq!(
            chosen(Balance::First, vec![limited(0), limited(1)], 9),
            [0, 0, 1, 1]
        );
    }

    #[test]
    fn with_random_all_backends_get_about_their_share() {
        let chosen = chosen(
            Balance::Random,
            vec![target(0, 1), target(1, 1), target(2, 2)],
            4000,
        );
        for (backend, share) in [(0, 1000), (1, 1000), (2, 2000)] {
            let count = count(&chosen, backend);
            assert!(
                count.abs_diff(share) < share / 20,
                "{count} instead of {share}"
            );
        }
        assert_ne!(chosen[..8], [0, 1, 2, 2, 0, 1, 2, 2]);
    }

    #[test]
    fn with_source_a_lost_backend_moves_only_its_own_clients() {
        let at = |backend: u64| PoolTarget {
            address: ([192, 0, 2, backend as u8], 80).into(),
            ..target(backend, 1)
        };
        let before = chosen(Balance::Source, vec![at(0), at(1), at(2), at(3)], 4000);
        let after = chosen(Balance::Source, vec![at(0), at(1), at(3)], 4000);
        for (before, after) in before.iter().zip(&after) {
            assert!(*before == 2 || before == after);
        }
        for backend in [0, 1, 2, 3] {
            let count = count(&before, backend);
            assert!(
                count.abs_diff(1000) < 150,
                "{count} clients for one of four backends"
            );
        }
    }

    #[test]
    fn clients_that_belong_to_an_unchecked_backend_wait_and_the_others_get_their_own() {
        let at = |backend: u64| PoolTarget {
            address: ([192, 0, 2, backend as u8], 80).into(),
            ..target(backend, 1)
        };
        for balance in [Balance::First, Balance::Source] {
            for unchecked in [0, 1] {
                let targets = [0, 1]
                    .map(|id| PoolTarget {
                        is_unchecked: id == unchecked,
                        ..at(id)
                    })
                    .into();
                let pools = table(Pool {
                    balance,
                    targets,
                    ..Pool::default()
                });
                for (client, own) in (0..).zip(chosen(balance, vec![at(0), at(1)], 50)) {
                    let mut selection =
                        BackendSelection::new(SERVICE, 0, Some(Ipv4Addr::from_bits(client).into()));
                    let backend =
                        |next: Option<(PoolTarget, _)>| next.map(|(target, _)| target.backend.0);
                    assert_eq!(
                        backend(selection.next(&pools)),
                        (own != unchecked).then_some(own)
                    );
                    selection.skip_unchecked();
                    assert_eq!(backend(selection.next(&pools)), Some(1 - unchecked));
                }
            }
        }
    }
}
