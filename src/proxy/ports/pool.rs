//! The choice of a source port for one busy backend address. It uses no socket and no clock.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use super::range::PortSet;
use chinthe_model::Time;

/// A port is not used again within this time. The backend tells the new connection from the old one
/// by its TCP timestamps, whose clock may tick only once per second (RFC 7323, section 5.4).
const MIN_WAIT: Duration = Duration::from_secs(1);

/// A port has left `TIME_WAIT` after this time: 60 s, and the imprecision of the kernel's timers.
const EXPIRY: Duration = Duration::from_secs(66);

/// How long no port is reused after reused ones have failed a comparison.
const PAUSE: Duration = Duration::from_secs(60);

/// The number of connects in a comparison.
const SAMPLES: u32 = 512;

/// The failure of a fresh port outweighs this many failures of reused ones.
const FRESH_FAILURE_WEIGHT: u32 = 3;

/// Reused ports have failed a comparison when they have this many failures more. If both kinds fail
/// equally often, at any rate, that happens in fewer than one of a million comparisons.
const MAX_EXCESS_FAILURES: u32 = 32;

/// The state of each port of the [`PortSet`] towards one address.
///
/// ```text
///   unused ──▶ leased ◀──▶ waiting
///                ▲ │
///                │ ▼ refused, or half closed
///              blocked
/// ```
#[derive(Debug, Default)]
pub(super) struct PortPool {
    /// The ports of the set from this position on are unused.
    next_unused: usize,
    leased: usize,
    /// The ports of closed connections, each with the time of the close. The oldest comes first.
    waiting: VecDeque<(Time, u16)>,
    /// The ports that can't be used before they expire, each with the time of its last use.
    blocked: BinaryHeap<Reverse<(Time, u16)>>,
    last_used_at: Time,
    comparison: Comparison,
    paused_until: Time,
    /// Until this time the kernel is not asked for a port, because it has just searched all in vain.
    pub(super) kernel_exhausted_until: Time,
}

/// What a connect needs.
#[derive(Debug, Clone, Copy)]
pub(super) struct Need {
    /// The client's previous attempt has failed from a reused port.
    pub(super) prefers_fresh: bool,
    /// The kernel can choose a fresh port quickly.
    pub(super) has_kernel_spare: bool,
}

/// The source port for a connect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Choice {
    /// `None` leaves the choice to the kernel.
    pub(super) port: Option<u16>,
    /// When the port's previous connection has closed, if the port may still be in `TIME_WAIT`.
    /// `None` for a fresh port.
    pub(super) waiting_since: Option<Time>,
    /// Whether the result counts in the comparison.
    pub(super) is_sample: bool,
}

impl Choice {
    pub(super) const KERNEL: Self = Self::fresh(None);

    const fn fresh(port: Option<u16>) -> Self {
        Self {
            port,
            waiting_since: None,
            is_sample: false,
        }
    }
}

/// A comparison of reused and fresh ports, which begins when a connect from a reused port fails.
///
/// A firewall may drop the SYN of a connection that it still regards as closing. But lost SYNs and a
/// full accept queue make connects fail, too, and a pause would then only use up the ports. So chance
/// gives each of the next connects a reused or a fresh port, and other faults hit both kinds alike.
#[derive(Debug, Default)]
struct Comparison {
    samples_left: u32,
    excess_failures: u32,
    random: RandomState,
    draws: u64,
}

impl Comparison {
    /// Counts a sample, and returns whether it gets a fresh port.
    fn draw(&mut self) -> bool {
        self.samples_left -= 1;
        self.draws += 1;
        self.random.hash_one(self.draws).is_multiple_of(2)
    }
}

impl PortPool {
    /// Chooses a port. [`release`](Self::release) or [`block`](Self::block) has to return it.
    pub(super) fn choose(&mut self, set: &PortSet, need: Need, now: Time) -> Choice {
        let choice = self.take(set, need, now);
        self.leased += usize::from(choice.port.is_some());
        self.last_used_at = now;
        choice
    }

    fn take(&mut self, set: &PortSet, need: Need, now: Time) -> Choice {
        if let Some(port) = self.take_expired(now) {
            return Choice::fresh(Some(port));
        }
        if need.prefers_fresh && need.has_kernel_spare {
            return Choice::KERNEL;
        }
        let reusable = self.reusable(now);
        // The more ports wait, the longer each of them does. The other half of the set is for
        // connections that stay open.
        let are_many_waiting = self.waiting.len() >= set.ports.len() / 2;
        if (reusable.is_none() || !are_many_waiting)
            && let Some(port) = set.ports.get(self.next_unused)
        {
            self.next_unused += 1;
            return Choice::fresh(Some(*port));
        }
        let Some((since, port)) = reusable else {
            return Choice::KERNEL;
        };
        let is_sample = self.comparison.samples_left > 0 && need.has_kernel_spare;
        if is_sample && self.comparison.draw() {
            return Choice {
                is_sample,
                ..Choice::KERNEL
            };
        }
        self.waiting.pop_front();
        Choice {
            port: Some(port),
            waiting_since: Some(since),
            is_sample,
        }
    }

    fn take_expired(&mut self, now: Time) -> Option<u16> {
        if let Some(&Reverse((since, port))) = self.blocked.peek()
            && now.since(since) >= EXPIRY
        {
            self.blocked.pop();
            return Some(port);
        }
        if let Some(&(since, port)) = self.waiting.front()
            && now.since(since) >= EXPIRY
        {
            self.waiting.pop_front();
            return Some(port);
        }
        None
    }

    /// The oldest waiting port, if it may be used again now.
    fn reusable(&self, now: Time) -> Option<(Time, u16)> {
        let &(since, port) = self.waiting.front()?;
        let is_paused = now < self.paused_until;
        (!is_paused && now.since(since) >= MIN_WAIT).then_some((since, port))
    }

    /// Returns the port of a connection that has closed.
    pub(super) fn release(&mut self, port: u16, now: Time) {
        self.leased -= 1;
        self.waiting.push_back((now, port));
        self.last_used_at = now;
    }

    /// Returns a port that can't be used until its connection of the time `since` has expired.
    pub(super) fn block(&mut self, port: u16, since: Time) {
        self.leased -= 1;
        self.blocked.push(Reverse((since, port)));
        self.last_used_at = self.last_used_at.max(since);
    }

    /// Records that a connect has failed or is overdue. Returns whether that begins a pause.
    pub(super) fn record_failure(&mut self, choice: Choice, now: Time) -> bool {
        if now < self.paused_until {
            return false;
        }
        let comparison = &mut self.comparison;
        let is_reused = choice.waiting_since.is_some();
        if !choice.is_sample {
            if is_reused && comparison.samples_left == 0 {
                comparison.samples_left = SAMPLES;
                comparison.excess_failures = 0;
            }
            return false;
        }
        comparison.excess_failures = if is_reused {
            comparison.excess_failures + 1
        } else {
            comparison
                .excess_failures
                .saturating_sub(FRESH_FAILURE_WEIGHT)
        };
        if comparison.excess_failures < MAX_EXCESS_FAILURES {
            return false;
        }
        self.comparison = Comparison::default();
        self.paused_until = now + PAUSE;
        true
    }

    /// Whether all ports are fresh again, so that a new pool would do the same.
    pub(super) fn is_idle(&self, now: Time) -> bool {
        self.leased == 0 && now.since(self.last_used_at) >= EXPIRY
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::super::range::PortRange;
    use super::*;

    const NEED: Need = Need {
        prefers_fresh: false,
        has_kernel_spare: true,
    };

    /// A pool of 1,000 ports whose connections close at once.
    struct Backend {
        set: PortSet,
        pool: PortPool,
        now: Time,
        closed_at: BTreeMap<u16, Time>,
    }

    impl Backend {
        fn new() -> Self {
            Self {
                set: PortSet::new(PortRange::parse("2000 3999", "")),
                pool: PortPool::default(),
                now: Time::ZERO,
                closed_at: BTreeMap::new(),
            }
        }

        /// The next of `rate` connections per second, and the time since its port was last closed.
        fn connect(&mut self, rate: u32) -> (Choice, Option<Duration>) {
            self.now = self.now + Duration::from_secs(1) / rate;
            let choice = self.pool.choose(&self.set, NEED, self.now);
            let Some(port) = choice.port else {
                return (choice, None);
            };
            self.pool.release(port, self.now);
            let before = self.closed_at.insert(port, self.now);
            (choice, before.map(|at| self.now.since(at)))
        }

        /// Whether reuse is paused within `count` connects, of which those fail that `fails` selects.
        fn pauses(&mut self, count: u64, fails: impl Fn(u64, Choice) -> bool) -> bool {
            (0..count).any(|number| {
                let (choice, _) = self.connect(400);
                fails(number, choice) && self.pool.record_failure(choice, self.now)
            })
        }
    }

    #[test]
    fn a_port_waits_as_long_as_the_rate_allows_and_at_least_a_second() {
        // The rate, the shortest wait in seconds, the ports in use, and whether the set suffices.
        for (rate, wait, ports, suffices) in [
            (5, 66, 330, true),
            (100, 5, 500, true),
            (800, 1, 800, true),
            (2000, 1, 1000, false),
        ] {
            let mut backend = Backend::new();
            let all: Vec<_> = (0..5000).map(|_| backend.connect(rate)).collect();
            let shortest = all.iter().filter_map(|(_, waited)| *waited).min();
            assert_eq!(shortest, Some(Duration::from_secs(wait)), "{rate}");
            assert_eq!(backend.closed_at.len(), ports, "{rate}");
            let are_bound = all.iter().all(|(choice, _)| choice.port.is_some());
            assert_eq!(are_bound, suffices, "{rate}");
        }
    }

    #[test]
    fn a_blocked_port_returns_when_it_has_expired_and_a_leased_one_keeps_the_pool() {
        let Backend { set, mut pool, .. } = Backend::new();
        let at = |seconds| Time::ZERO + Duration::from_secs(seconds);
        let port = pool.choose(&set, NEED, at(0)).port;
        pool.block(port.unwrap(), at(0));
        assert!(!pool.is_idle(at(65)) && pool.is_idle(at(66)));
        assert_ne!(pool.choose(&set, NEED, at(65)).port, port);
        assert_eq!(pool.choose(&set, NEED, at(66)), Choice::fresh(port));
        assert!(!pool.is_idle(at(1000)));
    }

    #[test]
    fn a_pool_is_idle_when_its_released_ports_have_expired() {
        let mut backend = Backend::new();
        assert!(backend.connect(1).0.port.is_some());
        assert!(!backend.pool.is_idle(backend.now));
        assert!(backend.pool.is_idle(backend.now + EXPIRY));
    }

    #[test]
    fn reuse_pauses_for_a_minute_if_only_reused_ports_fail() {
        for every in [1, 4] {
            let mut backend = Backend::new();
            let fails = |number, choice: Choice| {
                choice.waiting_since.is_some() && u64::is_multiple_of(number, every)
            };
            assert!(backend.pauses(5000, fails), "one of {every}");
            let fresh = (0..30_000).take_while(|_| backend.connect(400).0.waiting_since.is_none());
            assert_eq!(fresh.count(), 60 * 400 - 1);
        }
    }

    #[test]
    fn failures_that_hit_all_ports_alike_pause_nothing() {
        let random = RandomState::new();
        for percent in [1, 10, 50, 100] {
            let is_lost = |number, _| random.hash_one(number) % 100 < percent;
            assert!(!Backend::new().pauses(10_000, is_lost), "{percent} % lost");
        }
        for period in [1, 40, 300] {
            let is_queue_full = |number: u64, _| (number / period).is_multiple_of(2);
            assert!(!Backend::new().pauses(10_000, is_queue_full), "{period}");
        }
    }
}
