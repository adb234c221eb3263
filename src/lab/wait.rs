//! Waiting for conditions that have to be polled, such as the state of another process.

use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Waits until `condition` is true, for at most `timeout`. Returns whether it became true.
pub fn holds_within(timeout: Duration, mut condition: impl FnMut() -> bool) -> bool {
    found_within(timeout, || condition().then_some(())).is_some()
}

/// Waits until `find` returns a value, for at most `timeout`.
pub(super) fn found_within<T>(timeout: Duration, mut find: impl FnMut() -> Option<T>) -> Option<T> {
    let end = Instant::now() + timeout;
    loop {
        let found = find();
        let left = end.saturating_duration_since(Instant::now());
        if found.is_some() || left.is_zero() {
            return found;
        }
        pause(left.min(POLL_INTERVAL));
    }
}

/// Waits for a fixed time. For scripts and the demo only; everything else waits for a condition.
#[expect(clippy::disallowed_methods, reason = "a script asks for this time, and polling needs a pause")]
pub(super) fn pause(time: Duration) {
    std::thread::sleep(super::emulation::paced(time));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wait_ends_when_the_condition_becomes_true() {
        let mut checks = 0;
        assert!(holds_within(Duration::from_secs(60), || {
            checks += 1;
            checks == 3
        }));
    }

    #[test]
    fn a_condition_is_checked_at_least_once() {
        let mut checks = 0;
        assert!(!holds_within(Duration::ZERO, || {
            checks += 1;
            false
        }));
        assert_eq!(checks, 1);
    }
}
