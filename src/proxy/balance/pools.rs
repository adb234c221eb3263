//! The pools as all workers share them, and the balancing methods.

use std::cmp::Ordering;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use super::{cycle, hash};
use crate::limits::load::{BackendPermit, TargetLoad};
use crate::model::clock::now;
use crate::model::plan::ServiceIndex;
use crate::model::record::CloseReason;
use crate::model::unanswered::SharedUnansweredStreak;
use chinthe_model::{BackendId, Balance, EndpointId, EndpointState, Pool, PoolTarget, Time};

/// The addresses of a pool in the order in which they get connections in turn. After the last one,
/// the first one follows.
pub fn turns(pool: &Pool) -> Vec<SocketAddr> {
    let indexes = cycle_of(pool).into_iter();
    indexes.map(|index| pool.targets[index].address).collect()
}

/// The order of [`turns`], as indexes into the targets.
fn cycle_of(pool: &Pool) -> Vec<usize> {
    // A hash needs no turns, and its large weights would make the cycle long.
    let largest = if pool.balance.needs_client_address() {
        1
    } else {
        u16::MAX
    };
    let weights: Vec<u16> = pool
        .targets
        .iter()
        .map(|target| target.weight.min(largest))
        .collect();
    cycle::cycle(&weights)
}

fn is_tried(target: &PoolTarget, tried: &[EndpointId]) -> bool {
    tried.contains(&target.endpoint())
}

/// The [`Pools`](chinthe_model::Pools) as all workers share them, ordered by [`ServiceIndex`]. Only the numbers of open
/// connections change.
#[derive(Debug, Default)]
pub(crate) struct PoolTable {
    services: Vec<Arc<BalancedPool>>,
    /// A backend has a limit of connections.
    has_limits: bool,
    /// A later table has a higher version.
    pub(crate) version: u64,
}

#[derive(Debug, Default)]
pub(crate) struct BalancedPool {
    pub(crate) pool: Arc<Pool>,
    /// The pool's `targets`, and then its `fallback`.
    targets: Vec<(PoolTarget, Arc<TargetLoad>)>,
    /// The number of `targets`, from the first on, that lose their share while they are silent.
    watched: usize,
    /// Indexes into `targets`, in the order in which connections use them.
    cycle: Vec<usize>,
    /// Where the next search for a target begins: behind the result of the last one. A search that
    /// began at a full target would give that target's whole share to its neighbour.
    pub(crate) cursor: Arc<AtomicUsize>,
    /// Since when the service has had neither a target nor an unchecked backend.
    pub(crate) unserved_since: Option<Time>,
}

/// What the choice of a backend depends on.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Criteria {
    /// The connection's number within its service.
    pub(crate) turn: usize,
    /// The client's address, if the service needs it.
    pub(crate) address: Option<IpAddr>,
    /// Whether the client waits if its best target is unchecked.
    pub(crate) waits_for_check: bool,
    /// Whether a sticky client waits if its own target is full. A datagram can't.
    pub(crate) waits_for_place: bool,
    /// Other clients wait already, so this one gets a limited target only through the queue.
    pub(crate) is_behind_queue: bool,
    /// The client gets only a target that replies to its clients.
    needs_replies: bool,
}

impl Criteria {
    pub(crate) fn new(turn: usize, address: Option<IpAddr>) -> Self {
        Self {
            turn,
            address,
            waits_for_check: true,
            waits_for_place: true,
            is_behind_queue: false,
            needs_replies: false,
        }
    }
}

/// The targets that a client in the queue can use.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Demand {
    /// The sticky client's own target. `None` while its service has no target.
    Only(Option<EndpointId>),
    /// Any target except these, which have failed for the client.
    Except(Vec<EndpointId>),
}

impl Demand {
    /// Whether a client with this demand can use the endpoint.
    pub(crate) fn accepts(&self, endpoint: EndpointId) -> bool {
        match self {
            Self::Only(own) => *own == Some(endpoint),
            Self::Except(tried) => !tried.contains(&endpoint),
        }
    }
}

impl PoolTable {
    pub(crate) fn new(pools: Vec<Arc<BalancedPool>>, version: u64) -> Self {
        let mut targets = pools.iter().flat_map(|service| &service.targets);
        let has_limits = targets.any(|(target, _)| target.max_connections.is_some());
        Self {
            services: pools,
            has_limits,
            version,
        }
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

    /// Whether a client that has begun to connect to this target goes on, although the health checks
    /// have marked it as down: no other backend is up, and an open connection to it would stay, too.
    pub(crate) fn is_last_resort(&self, service: ServiceIndex, target: &PoolTarget) -> bool {
        self.is_down(service) && self.reason_to_close(service, target.endpoint()).is_none()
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

    /// See [`Pool::backend_of`].
    pub(crate) fn backend_of(&self, service: ServiceIndex, endpoint: EndpointId) -> BackendId {
        let service = self.services.get(service.position());
        service.map_or(endpoint.backend, |service| {
            service.pool.backend_of(endpoint)
        })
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
            .endpoint_state(endpoint)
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
        let reason = self.reason_to_leave(service, endpoint)?;
        pool.closes_connections_in(pool.endpoint_state(endpoint))
            .then_some(reason)
    }

    /// Whether the choice of a backend depends on the client's address.
    pub(crate) fn needs_address(&self, service: ServiceIndex) -> bool {
        self.services
            .get(service.position())
            .is_some_and(|service| service.pool.balance.needs_client_address())
    }

    /// Whether the service has targets, and this proxy has used up its share of each.
    pub(crate) fn are_all_full(&self, service: ServiceIndex) -> bool {
        let Some(service) = self.services.get(service.position()) else {
            return false;
        };
        let mut targets = service.targets.iter();
        !service.targets.is_empty()
            && targets.all(|(target, load)| load.is_full(target, load.open()))
    }

    /// The targets of all services that have reached their limit in the cluster.
    pub(crate) fn full_endpoints(&self) -> impl Iterator<Item = EndpointId> {
        let limited = self.services.iter().filter(|_| self.has_limits);
        let targets = limited.flat_map(|service| &service.targets);
        let full = targets.filter(|(target, load)| load.is_full_in_cluster(target));
        full.map(|(target, _)| target.endpoint())
    }

    /// The targets of a service that have a limit.
    pub(crate) fn limited_endpoints(
        &self,
        service: ServiceIndex,
    ) -> impl Iterator<Item = EndpointId> {
        let service = self.services.get(service.position());
        let targets = service.into_iter().flat_map(|service| &service.targets);
        let limited =
            targets.filter(|(target, _)| target.max_connections.is_some() && !target.is_unchecked);
        limited.map(|(target, _)| target.endpoint())
    }

    /// Whether this proxy has more connections to any target than its share.
    pub(crate) fn exceeds_a_share(&self) -> bool {
        let mut targets = self.services.iter().flat_map(|service| &service.targets);
        self.has_limits && targets.any(|(target, load)| load.exceeds_share(target))
    }

    /// Whether this table may close other connections than `before`.
    pub(crate) fn has_other_endpoints(&self, before: &Self) -> bool {
        // An upgrade can bring a removed service together with its connections.
        self.services.len() > before.services.len()
            || self
                .services
                .iter()
                .zip(&before.services)
                .filter(|(new, old)| !Arc::ptr_eq(new, old))
                .any(|(new, old)| {
                    new.pool.endpoints != old.pool.endpoints
                        || new.pool.closes_lost != old.pool.closes_lost
                })
    }

    /// Chooses a target that is not in `tried`, and counts a connection to it.
    pub(crate) fn take(
        &self,
        service: ServiceIndex,
        client: Criteria,
        tried: &[EndpointId],
    ) -> Option<(PoolTarget, BackendPermit)> {
        let service = self.services.get(service.position())?;
        // The usual case takes a few instructions.
        if service.pool.balance.is_round_robin_cycle()
            && !self.has_limits
            && tried.is_empty()
            && let Some(turn) = client.turn.checked_rem(service.cycle.len())
            && service.streak_if_silent(service.cycle[turn]).is_none()
        {
            let (target, load) = &service.targets[service.cycle[turn]];
            load.connections.add_one();
            return Some((*target, BackendPermit(Some(Arc::clone(load)))));
        }
        loop {
            let Choice {
                index,
                open,
                cursor,
            } = service.choose_avoiding_silence(client, tried)?;
            let (target, load) = &service.targets[index];
            if client.is_behind_queue && target.max_connections.is_some() {
                return None;
            }
            // Other workers choose at the same time. If the number of connections matters, it must
            // still be the same.
            let matters =
                target.max_connections.is_some() || service.pool.balance.compares_connections();
            if !matters {
                load.connections.add_one();
            } else if !load.add_one_to(target, open) {
                continue;
            }
            if let Some(cursor) = cursor
                && tried.is_empty()
            {
                service.cursor.store(cursor, Relaxed);
            }
            return Some((*target, BackendPermit(Some(Arc::clone(load)))));
        }
    }

    /// What a client waits for after [`take`](Self::take) has found no target.
    pub(crate) fn demand(
        &self,
        service: ServiceIndex,
        client: Criteria,
        tried: &[EndpointId],
    ) -> Demand {
        match self.services.get(service.position()).zip(client.address) {
            Some((service, address)) => {
                let own = service.own_target(address, client, tried);
                Demand::Only(own.map(|index| service.targets[index].0.endpoint()))
            }
            None => Demand::Except(tried.to_vec()),
        }
    }

    /// Chooses a target for a client in the queue, and counts a connection to it.
    pub(crate) fn take_for(
        &self,
        service: ServiceIndex,
        demand: &Demand,
        turn: usize,
    ) -> Option<(PoolTarget, BackendPermit)> {
        match demand {
            // The client's worker doesn't have these pools yet. It changes the demand then.
            Demand::Except(_) if self.needs_address(service) => None,
            Demand::Except(tried) => self.take(service, Criteria::new(turn, None), tried),
            Demand::Only(own) => {
                let (target, load) = self.target(service, (*own)?)?;
                loop {
                    let open = load.open();
                    if target.is_unchecked || load.is_full(target, open) {
                        return None;
                    }
                    if load.add_one_to(target, open) {
                        return Some((*target, BackendPermit(Some(Arc::clone(load)))));
                    }
                }
            }
        }
    }

    /// Whether the core has to learn of each successful connect to this endpoint, because one has failed.
    pub(crate) fn is_avoided(&self, service: ServiceIndex, endpoint: EndpointId) -> bool {
        let service = self.services.get(service.position());
        service.is_some_and(|service| service.pool.avoided.contains(&endpoint))
    }

    /// Whether the service gives new clients other targets, and no longer this one.
    pub(crate) fn has_replaced(&self, service: ServiceIndex, target: &PoolTarget) -> bool {
        self.has_targets(service) && self.target(service, target.endpoint()).is_none()
    }

    fn target(
        &self,
        service: ServiceIndex,
        endpoint: EndpointId,
    ) -> Option<&(PoolTarget, Arc<TargetLoad>)> {
        let mut targets = self.services.get(service.position())?.targets.iter();
        targets.find(|(target, _)| target.endpoint() == endpoint)
    }

    /// Whether a target is left for a client that has tried these. It may be full or unchecked.
    pub(crate) fn has_untried(&self, service: ServiceIndex, tried: &[EndpointId]) -> bool {
        let Some(service) = self.services.get(service.position()) else {
            return false;
        };
        let retries_own = service.pool.retries_until_backend_is_down() && !tried.is_empty();
        !retries_own
            && service
                .targets
                .iter()
                .any(|(target, _)| !is_tried(target, tried))
    }

    pub(crate) fn has_another(
        &self,
        service: ServiceIndex,
        client: Criteria,
        tried: &[EndpointId],
    ) -> bool {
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
    /// The next value of [`BalancedPool::cursor`], if a search has found the target.
    cursor: Option<usize>,
}

impl BalancedPool {
    /// Whether the service has neither a target nor an unchecked backend.
    pub(crate) fn is_unserved(&self) -> bool {
        self.cycle.is_empty() && self.pool.fallback.is_empty() && !self.pool.has_unchecked
    }

    pub(crate) fn new(
        pool: Arc<Pool>,
        mut load_of: impl FnMut(&PoolTarget) -> Arc<TargetLoad>,
    ) -> Self {
        let targets = pool.targets.iter().chain(&pool.fallback);
        Self {
            targets: targets.map(|target| (*target, load_of(target))).collect(),
            watched: 0,
            cycle: cycle_of(&pool),
            cursor: Arc::default(),
            unserved_since: None,
            pool,
        }
    }

    /// Lets silent targets lose their share to those that reply. Sticky clients keep their target.
    pub(crate) fn watch_replies(&mut self) {
        if !self.pool.balance.is_sticky() {
            self.watched = self.pool.targets.len();
        }
    }

    #[inline]
    fn streak_if_silent(&self, index: usize) -> Option<&SharedUnansweredStreak> {
        let streak = &self.targets[index].1.unanswered_streak;
        (index < self.watched && streak.is_silent()).then_some(streak)
    }

    /// Like [`choose`](Self::choose), but a silent target passes most of its clients on to one that
    /// replies and has a free place.
    fn choose_avoiding_silence(&self, client: Criteria, tried: &[EndpointId]) -> Option<Choice> {
        let chosen = self.choose(client, tried)?;
        let Some(streak) = self.streak_if_silent(chosen.index) else {
            return Some(chosen);
        };
        let demanding = Criteria {
            needs_replies: true,
            ..client
        };
        let other = self.choose(demanding, tried);
        other
            .filter(|_| !streak.take_sample(client.turn, now()))
            .or(Some(chosen))
    }

    /// The best target that is not in `tried` and has not reached its limit.
    ///
    /// A retry does not take a turn. Until the core has ejected a dead backend, the next one in the
    /// cycle gets its share.
    fn choose(&self, client: Criteria, tried: &[EndpointId]) -> Option<Choice> {
        let main = self.pool.targets.len();
        let usable = |index: usize| {
            let (target, load) = &self.targets[index];
            let open = load.open();
            let is_full = load.is_full(target, open);
            let replies = || index < self.watched && load.unanswered_streak.replies();
            let is_skipped = target.is_unchecked && !client.waits_for_check
                || client.needs_replies && !replies();
            (!is_full && !is_skipped && !is_tried(target, tried)).then_some(Choice {
                index,
                open,
                cursor: None,
            })
        };
        let search_order = |length: usize| {
            let start = if tried.is_empty() {
                self.cursor.load(Relaxed)
            } else {
                client.turn
            };
            let start = start.checked_rem(length).unwrap_or(0);
            (start..length).chain(0..start)
        };
        let found_at = |position: usize, index: usize| {
            let cursor = Some(position + 1);
            usable(index).map(|choice| Choice { cursor, ..choice })
        };
        let in_turn = |turn: usize| {
            let own = self.cycle[turn.checked_rem(self.cycle.len())?];
            usable(own).or_else(|| {
                search_order(self.cycle.len())
                    .find_map(|position| found_at(position, self.cycle[position]))
            })
        };
        let weighted = |index: &usize| self.targets[*index].0.weight > 0;
        let chosen = match (self.pool.balance, client.address) {
            (Balance::RoundRobin, _) | (Balance::Source, None) => in_turn(client.turn),
            (Balance::First | Balance::Single, _) if !self.pool.retries_until_backend_is_down() => {
                (0..main).filter(weighted).find_map(usable)
            }
            (Balance::First | Balance::Single, _) => {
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
                search_order(main)
                    .filter(weighted)
                    .filter_map(|index| found_at(index, index))
                    .map(|choice| {
                        (
                            choice,
                            choice.open + self.targets[choice.index].1.draining(),
                        )
                    })
                    .min_by(|a, b| self.compare_connections(*a, *b))
                    .map(|(choice, _)| choice)
            }
            (Balance::Random, _) => {
                // The power of two choices: of two random backends, the one with fewer connections.
                let two = [0, 1]
                    .map(|which| in_turn(hash::mix((2 * client.turn + which) as u64) as usize));
                two.into_iter()
                    .flatten()
                    .min_by(|a, b| self.compare_connections((*a, a.open), (*b, b.open)))
            }
            (Balance::Source, Some(address)) => {
                let own = self.own_target(address, client, tried)?;
                if self.targets[own].0.is_unchecked {
                    return None;
                }
                return usable(own);
            }
        };
        let chosen = chosen.or_else(|| (main..self.targets.len()).find_map(usable));
        chosen.filter(|choice| !self.targets[choice.index].0.is_unchecked)
    }

    /// The index of the target to which the client at `address` belongs. It may be full or unchecked.
    fn own_target(&self, address: IpAddr, client: Criteria, tried: &[EndpointId]) -> Option<usize> {
        let is_possible = |index: &usize| {
            let (target, load) = &self.targets[*index];
            !is_tried(target, tried)
                && (client.waits_for_check || !target.is_unchecked)
                && (client.waits_for_place || !load.is_full(target, load.open()))
        };
        let main = self.pool.targets.len();
        let weighted = (0..main).filter(|index| self.targets[*index].0.weight > 0);
        let score = |index: usize| (index, hash::score(address, &self.targets[index].0));
        let scores = weighted.filter(is_possible).map(score);
        let best = scores.max_by(|(_, a), (_, b)| a.total_cmp(b));
        best.map(|(index, _)| index)
            .or_else(|| (main..self.targets.len()).find(is_possible))
    }

    /// Compares the connections of two targets, relative to their weights, as they would be with
    /// another one. Idle targets are equal, or the heaviest would get all clients of a quiet service.
    fn compare_connections(&self, a: (Choice, usize), b: (Choice, usize)) -> Ordering {
        let weight =
            |(choice, _): (Choice, usize)| usize::from(self.targets[choice.index].0.weight);
        let load = |(_, open): (Choice, usize)| open + usize::from(open > 0);
        (load(a) * weight(b)).cmp(&(load(b) * weight(a)))
    }
}
