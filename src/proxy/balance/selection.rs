//! Which backend a new connection tries first, and which ones after that.

use std::net::IpAddr;

use super::pools::{Criteria, Demand, PoolTable};
use crate::limits::load::BackendPermit;
use crate::model::plan::ServiceIndex;
use crate::model::report::Rejection;
use chinthe_model::{EndpointId, PoolTarget};

/// A sticky client gets the next target after this many connects without an answer. `HAProxy`'s default
/// `retries` with `option redispatch` gives the same number.
const STICKY_ATTEMPTS: u8 = 3;

/// Chooses the backends that one connection tries, one after the other.
#[derive(Debug)]
pub(crate) struct BackendSelection {
    service: ServiceIndex,
    client: Criteria,
    /// Nearly always empty, and then without an allocation.
    tried: Vec<EndpointId>,
    /// Those in `tried` that were only slow. They get a second chance after all others have failed.
    slow: Vec<EndpointId>,
    is_second_chance: bool,
    /// The connects that have ended without an answer.
    silent_attempts: u8,
}

impl BackendSelection {
    /// `address` is that of the client, if [`PoolTable::needs_address`].
    pub(crate) fn new(service: ServiceIndex, turn: usize, address: Option<IpAddr>) -> Self {
        let client = Criteria::new(turn, address);
        Self {
            service,
            client,
            tried: Vec::new(),
            slow: Vec::new(),
            is_second_chance: false,
            silent_attempts: 0,
        }
    }

    /// Lets the client have the next best target instead of an unchecked one.
    pub(crate) fn skip_unchecked(&mut self) {
        self.client.waits_for_check = false;
    }

    /// Lets a sticky client have the next best target instead of a full one.
    pub(crate) fn skip_full(&mut self) {
        self.client.waits_for_place = false;
    }

    /// Keeps the client's first choice from overtaking the clients in the queue.
    pub(crate) fn stay_behind_queue(&mut self) {
        self.client.is_behind_queue = true;
    }

    /// The next backend to try.
    pub(crate) fn next(&mut self, pools: &PoolTable) -> Option<(PoolTarget, BackendPermit)> {
        let next = pools.take(self.service, self.client, &self.tried);
        self.client.is_behind_queue = false;
        if next.is_some() || self.slow.is_empty() {
            return next;
        }
        self.is_second_chance = true;
        self.tried.retain(|tried| !self.slow.contains(tried));
        self.slow.clear();
        pools.take(self.service, self.client, &self.tried)
    }

    /// After [`next`](Self::next) has found no target: whether all that the client may get have
    /// failed. Otherwise one is full or unchecked, or the service has none.
    pub(crate) fn has_tried_all(&self, pools: &PoolTable) -> bool {
        self.is_retry() && !pools.has_untried(self.service, &self.tried)
    }

    /// Why the client is closed after [`next`](Self::next) has found no target. A target with a limit
    /// must be full then, unless it has failed for this client or for another one.
    pub(crate) fn rejection(&self, pools: &PoolTable) -> Rejection {
        let mut limited = pools.limited_endpoints(self.service);
        let works =
            |endpoint| !self.tried.contains(&endpoint) && !pools.is_avoided(self.service, endpoint);
        if !self.has_tried_all(pools) && limited.any(works) {
            Rejection::BackendFull
        } else {
            Rejection::NoBackend
        }
    }

    /// What the client waits for in the queue.
    pub(crate) fn demand(&self, pools: &PoolTable) -> Demand {
        pools.demand(self.service, self.client, &self.tried)
    }

    /// Excludes a target to which the connect failed.
    pub(crate) fn exclude(&mut self, target: PoolTarget) {
        self.tried.push(target.endpoint());
    }

    /// Makes the excluded targets possible again.
    pub(crate) fn forget_failures(&mut self) {
        self.tried.clear();
    }

    /// Excludes a target whose answer is overdue, if the client may get another one. Returns whether
    /// it may. A sticky client stays while its target is in the pool.
    pub(crate) fn exclude_slow(&mut self, target: PoolTarget, pools: &PoolTable) -> bool {
        if pools.has_replaced(self.service, &target) {
            self.exclude(target);
            return true;
        }
        if pools.needs_address(self.service) {
            return false;
        }
        self.exclude(target);
        let has_another = pools.has_another(self.service, self.client, &self.tried);
        if has_another {
            self.slow.push(target.endpoint());
        } else {
            self.tried.pop();
        }
        has_another
    }

    /// Counts a connect without an answer. Returns whether the client tries the same target again:
    /// it has no other one, or it is sticky, `may_stick` and has attempts left.
    pub(crate) fn stays_after_silence(
        &mut self,
        target: PoolTarget,
        may_stick: bool,
        pools: &PoolTable,
    ) -> bool {
        self.silent_attempts = self.silent_attempts.saturating_add(1);
        let sticks = may_stick
            && pools.needs_address(self.service)
            && self.silent_attempts < STICKY_ATTEMPTS;
        sticks || !pools.has_untried(self.service, &[target.endpoint()])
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
    use std::sync::Arc;

    use super::*;
    use crate::balance::pools::BalancedPool;
    use crate::limits::load::TargetLoad;
    use chinthe_model::{BackendId, Balance, Pool};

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
        let pool = BalancedPool::new(pool.into(), |_| Arc::default());
        PoolTable::new(vec![pool.into()], 1)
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

    /// The number of clients of each target, out of 120 whose connections stay open. The servers are
    /// `s` for silent, `r` for replying, `f` for replying with 20 places, and `n` for without a reply yet.
    fn shares_with_silence(balance: Balance, servers: &str) -> Vec<usize> {
        let kinds: Vec<char> = servers.chars().collect();
        let targets = (0..).zip(&kinds).map(|(id, kind)| PoolTarget {
            max_connections: (*kind == 'f').then_some(20),
            ..target(id, 1)
        });
        let pool = Pool {
            balance,
            targets: targets.collect(),
            ..Pool::default()
        };
        let mut pool = BalancedPool::new(pool.into(), |target| {
            let load = TargetLoad::default();
            let streak = &load.unanswered_streak;
            match kinds[target.backend.0 as usize] {
                's' => streak.set_silent(true),
                'n' => {}
                _ => streak.end(),
            }
            Arc::new(load)
        });
        pool.watch_replies();
        let pools = PoolTable::new(vec![pool.into()], 1);
        let mut shares = vec![0; kinds.len()];
        for turn in 0..120 {
            let address = Some(Ipv4Addr::from_bits(turn as u32).into());
            let mut selection = BackendSelection::new(SERVICE, turn, address);
            let (target, permit) = selection.next(&pools).unwrap();
            permit.keep();
            shares[target.backend.0 as usize] += 1;
        }
        shares
    }

    #[test]
    fn a_silent_target_loses_its_share_evenly_to_those_that_reply_and_have_room() {
        use Balance::{LeastConnections, Random, RoundRobin};
        for balance in [RoundRobin, LeastConnections, Random] {
            let shares = shares_with_silence(balance, "srr");
            let is_even = shares[1].abs_diff(shares[2]) <= 6;
            assert!(
                (1..=12).contains(&shares[0]) && is_even,
                "{balance:?}: {shares:?}"
            );
            assert_eq!(shares_with_silence(balance, "sf"), [100, 20], "{balance:?}");
        }
    }

    #[test]
    fn a_silent_target_keeps_its_sticky_clients_and_all_while_no_other_one_replies() {
        for (balance, servers) in [
            (Balance::RoundRobin, "ss"),
            (Balance::RoundRobin, "sn"),
            (Balance::LeastConnections, "sn"),
            (Balance::First, "sr"),
            (Balance::Source, "sr"),
        ] {
            assert_eq!(
                shares_with_silence(balance, servers),
                shares_with_silence(balance, "rr"),
                "{balance:?} {servers}"
            );
        }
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
    fn a_light_backend_gets_clients_also_if_they_come_one_at_a_time() {
        for (balance, share) in [(Balance::LeastConnections, 2000), (Balance::Random, 1000)] {
            let pools = table(Pool {
                balance,
                targets: vec![target(0, 1), target(1, 3)],
                ..Pool::default()
            });
            let chosen: Vec<u64> = (0..4000).map(|turn| attempts(&pools, turn)[0]).collect();
            assert!(count(&chosen, 0).abs_diff(share) < 100, "{balance:?}");
        }
    }

    #[test]
    fn the_share_of_a_full_backend_goes_to_all_others_by_their_weights() {
        for (balance, shares, tolerance) in [
            (Balance::RoundRobin, [1000, 1000, 2000], 0),
            (Balance::Random, [1000, 1000, 2000], 100),
            // The weights of idle backends don't count.
            (Balance::LeastConnections, [1333; 3], 1),
        ] {
            let full = PoolTarget {
                max_connections: Some(0),
                ..target(3, 1)
            };
            let pools = table(Pool {
                balance,
                targets: vec![full, target(0, 1), target(1, 1), target(2, 2)],
                ..Pool::default()
            });
            let chosen: Vec<u64> = (0..4000).map(|turn| attempts(&pools, turn)[0]).collect();
            for (backend, share) in (0..).zip(shares) {
                let count = count(&chosen, backend);
                assert!(
                    count.abs_diff(share) <= tolerance,
                    "{balance:?}: {count} instead of {share}"
                );
            }
        }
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
    fn with_source_a_client_gets_one_server_on_all_ports_and_instances_on_one_address_differ() {
        let on_port = |port: u16| {
            let at = |(backend, host, instance)| PoolTarget {
                address: ([192, 0, 2, host], port + instance).into(),
                instance,
                ..target(backend, 1)
            };
            chosen(
                Balance::Source,
                [(0, 1, 0), (1, 1, 1), (2, 2, 0)].map(at).into(),
                3000,
            )
        };
        let chosen = on_port(80);
        assert!(chosen == on_port(443));
        assert!((0..3).all(|backend| count(&chosen, backend).abs_diff(1000) < 150));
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
