//! The monotonic clock.

use chinthe_model::Time;

/// The time of the monotonic clock. Not with `rustix`, because its way to read the clock crashes
/// under valgrind, which counts the proxy's instructions.
#[allow(unsafe_code)]
pub(crate) fn now() -> Time {
    let mut now = libc::timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // SAFETY: the call writes to `now`, which lives long enough. It never fails for this clock.
    unsafe { libc::clock_gettime(libc::CLOCK_MONOTONIC, &raw mut now) };
    Time::from_nanos(now.tv_sec as u64 * 1_000_000_000 + now.tv_nsec as u64)
}
