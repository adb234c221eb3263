//! How long holds and the fence last. Both depend on the advertisement interval.

use std::time::Duration;

/// A holder renews its holds at least this often.
pub(super) const HOLD_RENEWAL: Duration = Duration::from_millis(400);
/// The upper limit of a hold before the margin is subtracted. When a guard hangs, the kernel's lease of 2 s was renewed
/// at most 600 ms ago. The hold has to end first, so that no node advertises an address that its kernel has removed.
pub(super) const LONGEST_HOLD: Duration = Duration::from_millis(1600);
/// The longest wait for an answer of the guard, which usually comes within microseconds.
pub(super) const GUARD_TIMEOUT: Duration = Duration::from_millis(200);

/// The length of a hold: three intervals, so that the addresses of a hung daemon are removed soon after its peers miss
/// its advertisements. The subtracted margin allows for a guard that runs late.
pub(super) fn hold_time(interval: Duration) -> Duration {
    let limit = (interval * 3).clamp(Duration::from_millis(100), LONGEST_HOLD);
    limit.saturating_sub((limit / 8).max(Duration::from_millis(10)))
}

/// How long a beacon of the holder keeps the fence open. Slightly longer than the hold that is renewed with the beacon.
pub(super) fn fence_time(interval: Duration) -> Duration {
    if interval <= HOLD_RENEWAL {
        (interval * 3).max(Duration::from_millis(100))
    } else {
        // The hold can be renewed up to one interval after the last beacon.
        hold_time(interval) + interval + HOLD_RENEWAL
    }
}

/// How long the daemon waits for an answer of the guard. A new guard then has the rest of the hold to take over.
pub(super) fn guard_timeout(interval: Duration) -> Duration {
    let rest_of_hold = hold_time(interval).saturating_sub(HOLD_RENEWAL.min(interval));
    (rest_of_hold * 3 / 4).min(GUARD_TIMEOUT)
}

/// How long a busy node may need to acquire this many VIPs together. A worse candidate gives it at least that time.
pub(super) fn acquisition_time(vips: usize) -> Duration {
    Duration::from_micros(1500) * vips as u32
}
