//! A limit for log lines that other nodes or clients can cause: one line of each kind in ten
//! seconds.

use std::collections::BTreeMap;
use std::time::Duration;

use chinthe_core::Time;

const INTERVAL: Duration = Duration::from_secs(10);

/// The key by which log lines are rate-limited. It consists of static strings, so the number of
/// keys is bounded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct LogThrottleKey {
    topic: &'static str,
    detail: &'static str,
}

#[derive(Debug, Default)]
pub(crate) struct LogThrottle {
    /// For each kind of log line: when the last one was written, and how many have been suppressed
    /// since.
    last: BTreeMap<LogThrottleKey, (Time, u64)>,
}

impl LogThrottle {
    /// Decides whether a rate-limited log line may be written now. If so, returns how many lines of
    /// its kind were suppressed since the last one; otherwise `None`. Each pair of `topic` and
    /// `detail`, such as a reason, has its own limit.
    pub(crate) fn admit_log_line(
        &mut self,
        topic: &'static str,
        detail: &'static str,
        now: Time,
    ) -> Option<u64> {
        let kind = LogThrottleKey { topic, detail };
        match self.last.get_mut(&kind) {
            Some((written_at, suppressed)) if now.since(*written_at) < INTERVAL => {
                *suppressed += 1;
                None
            }
            _ => self
                .last
                .insert(kind, (now, 0))
                .map_or(Some(0), |(_, suppressed)| Some(suppressed)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_line_of_a_kind_in_ten_seconds_has_the_number_of_suppressed_lines() {
        let mut throttle = LogThrottle::default();
        let at = |seconds: u64| Time::from_nanos(seconds * 1_000_000_000);
        assert_eq!(throttle.admit_log_line("a", "", at(1)), Some(0));
        assert_eq!(throttle.admit_log_line("a", "", at(2)), None);
        assert_eq!(throttle.admit_log_line("a", "", at(10)), None);
        assert_eq!(
            throttle.admit_log_line("b", "", at(10)),
            Some(0),
            "another kind"
        );
        assert_eq!(throttle.admit_log_line("a", "", at(11)), Some(2));
        assert_eq!(throttle.admit_log_line("a", "", at(21)), Some(0));
    }
}
