//! The number of connections of each source, for the limits per source.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::model::source::{Source, SourceLimits};
use chinthe_model::Time;

/// The connections of one service by source, over all workers.
///
/// Workers take its lock only with limits per source, and hold it for the change of a few numbers.
#[derive(Debug, Default)]
pub(crate) struct SourceCounts(Mutex<Counts>);

#[derive(Debug, Default)]
struct Counts {
    sources: HashMap<Source, Count>,
    /// Sources without connections are removed when there are this many.
    clean_at: usize,
}

#[derive(Debug, Default)]
struct Count {
    open: usize,
    /// Connections since `second_began_at`.
    new: usize,
    second_began_at: Time,
}

impl Count {
    fn is_needed(&self, now: Time) -> bool {
        self.open > 0 || now.since(self.second_began_at) < SECOND
    }
}

const SECOND: Duration = Duration::from_secs(1);
/// Below this number, sources without connections stay in the table.
const FEW_SOURCES: usize = 1024;

/// Counts one connection until it is dropped.
#[derive(Debug)]
pub(crate) struct SourcePermit {
    counts: Arc<SourceCounts>,
    source: Source,
}

impl SourceCounts {
    /// Counts one more connection. `None` if the source has reached one of the limits.
    pub(crate) fn take_permit(
        self: &Arc<Self>,
        source: Source,
        limits: SourceLimits,
        now: Time,
    ) -> Option<SourcePermit> {
        let mut counts = self.lock();
        let Counts { sources, clean_at } = &mut *counts;
        if sources.len() >= *clean_at {
            sources.retain(|_, count| count.is_needed(now));
            *clean_at = (2 * sources.len()).max(FEW_SOURCES);
        }
        let count = sources.entry(source).or_default();
        if limits.rate.is_some() && now.since(count.second_began_at) >= SECOND {
            count.new = 0;
            count.second_began_at = now;
        }
        if limits.open.is_some_and(|limit| count.open >= limit)
            || limits.rate.is_some_and(|limit| count.new >= limit)
        {
            return None;
        }
        count.open += 1;
        count.new += 1;
        Some(SourcePermit {
            counts: Arc::clone(self),
            source,
        })
    }

    fn lock(&self) -> MutexGuard<'_, Counts> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl SourcePermit {
    /// Leaves the connection counted for as long as this process runs.
    pub(crate) fn keep(self) {
        std::mem::forget(self);
    }
}

impl Drop for SourcePermit {
    fn drop(&mut self) {
        if let Entry::Occupied(mut count) = self.counts.lock().sources.entry(self.source) {
            count.get_mut().open -= 1;
            // Without a limit for new connections the second never begins.
            if count.get().open == 0 && count.get().second_began_at == Time::ZERO {
                count.remove();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use super::*;

    const NOW: Time = Time::from_nanos(1_000_000_000_000);

    fn source(address: &str) -> Source {
        Source::from(address.parse::<IpAddr>().unwrap())
    }

    #[test]
    fn an_ipv6_network_of_64_bits_is_one_source_and_each_ipv4_address_is_one() {
        assert_eq!(source("2001:db8:1:2::1"), source("2001:db8:1:2:ffff::9"));
        assert_ne!(source("2001:db8:1:2::1"), source("2001:db8:1:3::1"));
        assert_ne!(source("192.0.2.1"), source("192.0.2.2"));
        assert_eq!(source("2001:db8:1:2::1").to_string(), "2001:db8:1:2::/64");
        assert_eq!(source("192.0.2.1").to_string(), "192.0.2.1");
    }

    #[test]
    fn a_source_has_at_most_its_limit_and_uses_no_memory_without_connections() {
        let counts = Arc::new(SourceCounts::default());
        let host = source("192.0.2.1");
        let limits = SourceLimits {
            open: Some(2),
            rate: None,
        };
        let permits = [(); 2].map(|()| {
            counts
                .take_permit(host, limits, NOW)
                .expect("a free permit")
        });
        assert!(counts.take_permit(host, limits, NOW).is_none());
        let other = counts.take_permit(source("192.0.2.2"), limits, NOW);
        assert!(other.is_some());
        drop((permits, other));
        assert!(counts.lock().sources.is_empty());
    }

    #[test]
    fn a_connection_that_has_moved_to_a_new_daemon_still_counts_for_its_source() {
        let counts = Arc::new(SourceCounts::default());
        let limits = SourceLimits {
            open: Some(1),
            rate: None,
        };
        let take = || counts.take_permit(source("192.0.2.1"), limits, NOW);
        take().expect("a free permit").keep();
        assert!(take().is_none());
    }

    #[test]
    fn a_source_gets_its_number_of_new_connections_in_each_second() {
        let counts = Arc::new(SourceCounts::default());
        let host = source("192.0.2.1");
        let limits = SourceLimits {
            open: None,
            rate: Some(3),
        };
        for second in 0..3 {
            let now = NOW + SECOND * second;
            let accepted = (0..10).filter(|_| counts.take_permit(host, limits, now).is_some());
            assert_eq!(accepted.count(), 3);
        }
    }

    #[test]
    fn sources_that_have_left_do_not_fill_the_memory() {
        let counts = Arc::new(SourceCounts::default());
        let limits = SourceLimits {
            open: None,
            rate: Some(1),
        };
        for number in 0..100_000_u32 {
            let source = Source::from(IpAddr::from(number.to_be_bytes()));
            let now = NOW + Duration::from_millis(number.into());
            assert!(counts.take_permit(source, limits, now).is_some());
        }
        assert!(counts.lock().sources.len() < 5000);
    }
}
