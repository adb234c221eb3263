//! When a process that sends a sign of life every second counts as hung.

use std::time::Duration;

use crate::Time;
use crate::guard::count_recent;

/// The silence after which a process hangs, unless `hang_timeout` is longer.
const SILENCE: Duration = Duration::from_secs(4);
/// Each replacement within this time doubles the silence that is allowed: the next process may be just as slow.
const MEMORY: Duration = Duration::from_secs(600);
const MAX_DOUBLINGS: usize = 4;

/// The watch over one process, and over those that replace it.
#[derive(Debug, Default)]
pub struct Watch {
    silent_since: Time,
    replaced_at: Vec<Time>,
}

impl Watch {
    /// The process has started or has sent something, or the daemon has stalled and could not have noticed that.
    pub fn reset(&mut self, now: Time) {
        self.silent_since = now;
    }

    /// Whether the process hangs. It then counts as replaced.
    pub fn take_hung(&mut self, hang_timeout: Duration, now: Time) -> bool {
        let replacements = self.replaced_at.iter().filter(|at| now.since(**at) <= MEMORY).count();
        let is_hung = now.since(self.silent_since)
            >= SILENCE.max(hang_timeout) * (1 << replacements.min(MAX_DOUBLINGS));
        if is_hung {
            count_recent(&mut self.replaced_at, MEMORY, now);
        }
        is_hung
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_process_that_follows_a_hung_one_gets_twice_the_time() {
        let mut watch = Watch::default();
        let replaced = (0..200).filter(|second| {
            let now = Time::ZERO + Duration::from_secs(*second);
            let is_hung = watch.take_hung(Duration::from_secs(2), now);
            if is_hung {
                watch.reset(now);
            }
            is_hung
        });
        assert_eq!(replaced.collect::<Vec<_>>(), [4, 12, 28, 60, 124, 188]);
    }
}
