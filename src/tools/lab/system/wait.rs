//! Waiting for conditions that have to be polled, such as the state of another process.

use std::time::{Duration, Instant};

/// The shortest and the longest pause between two checks of a condition.
const SHORTEST_PAUSE: Duration = Duration::from_millis(5);
const LONGEST_PAUSE: Duration = Duration::from_millis(200);

/// A pause is so many times as long as the check before it. A check that starts a program or asks a
/// daemon would otherwise take the CPU time that the daemon needs to make the condition true.
const PAUSE_PER_CHECK: u32 = 8;

/// Waits until `condition` is true, for at most `timeout`. Returns whether it became true.
pub fn holds_within(timeout: Duration, mut condition: impl FnMut() -> bool) -> bool {
    found_within(timeout, || condition().then_some(())).is_some()
}

/// Waits until `find` returns a value, for at most `timeout`.
pub(crate) fn found_within<T>(timeout: Duration, mut find: impl FnMut() -> Option<T>) -> Option<T> {
    let end = Instant::now() + timeout;
    loop {
        let began = Instant::now();
        let found = find();
        let left = end.saturating_duration_since(Instant::now());
        if found.is_some() || left.is_zero() {
            return found;
        }
        pause(
            (began.elapsed() * PAUSE_PER_CHECK)
                .clamp(SHORTEST_PAUSE, LONGEST_PAUSE)
                .min(left),
        );
    }
}

/// Waits for a fixed time. For scripts and the demo only; everything else waits for a condition.
#[expect(
    clippy::disallowed_methods,
    reason = "a script asks for this time, and polling needs a pause"
)]
pub(crate) fn pause(time: Duration) {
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
