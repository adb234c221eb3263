//! How long leases, holds and the fence last, and how these times depend on each other.
//!
//! A hung daemon loses a VIP at the end of its *hold*. If the guard hangs too, the *fence* silences the VIP a little later. Without
//! a fence the *lease* is the last limit: the kernel then removes the address.

use std::time::Duration;

/// The lifetime of an address in the kernel. The kernel counts it in whole seconds.
pub const LEASE: Duration = Duration::from_secs(2);
/// How long the kernel surely keeps an address after a renewal.
pub const SHORTEST_LEASE: Duration = LEASE.saturating_sub(Duration::from_millis(100));
/// How long the kernel can keep an address after a renewal: its timers run late.
pub const LONGEST_LEASE: Duration = LEASE.saturating_add(Duration::from_millis(1250));
/// The guard renews leases and firewall rules at this interval.
pub const LEASE_RENEWAL: Duration = Duration::from_millis(500);
/// How long the fence and the rules for draining VIPs apply without a renewal.
pub const RULE_LIFETIME: Duration = Duration::from_secs(5);

/// A holder renews its holds at least this often.
pub const HOLD_RENEWAL: Duration = Duration::from_millis(400);
/// The lower limit of a hold before its margin is subtracted.
const SHORTEST_HOLD: Duration = Duration::from_millis(100);
/// The upper limit of a hold before its margin is subtracted.
pub const LONGEST_HOLD: Duration = Duration::from_millis(1600);
/// If the kernel takes longer than this to add an address, the fence may have closed again.
pub const SLOW_KERNEL: Duration = Duration::from_millis(20);

/// The longest wait for an answer of the guard, which usually comes within microseconds.
pub const GUARD_TIMEOUT: Duration = Duration::from_millis(200);
/// A guard that is busy, or waits for the kernel, reports at this interval that it still works.
pub const GUARD_HEARTBEAT: Duration = Duration::from_millis(20);
/// How long the holds of a lost guard last without a new one.
pub const HOLD_WITHOUT_GUARD: Duration = Duration::from_millis(800);

const _: () = {
    let (lease, renewal) = (SHORTEST_LEASE.as_millis(), LEASE_RENEWAL.as_millis());
    assert!(LEASE.subsec_nanos() == 0);
    // No node advertises an address that its kernel has removed: each hold ends before the lease. So does a hold that
    // continues after the daemon has noticed a hung guard.
    assert!(renewal + LONGEST_HOLD.as_millis() * 7 / 8 <= lease);
    let hang_detection = HOLD_RENEWAL.as_millis() + GUARD_TIMEOUT.as_millis();
    assert!(renewal + hang_detection + HOLD_WITHOUT_GUARD.as_millis() <= lease);
    // The rules silence an address for as long as the kernel can have it.
    assert!(renewal + LONGEST_LEASE.as_millis() < RULE_LIFETIME.as_millis());
    // A fence that the guard does not open again stays open until the first beacon.
    assert!(SLOW_KERNEL.as_millis() * 2 < SHORTEST_HOLD.as_millis());
    // Two heartbeats fit into the shortest `guard_timeout`, which is two fifths of the shortest hold.
    assert!(GUARD_HEARTBEAT.as_millis() * 2 <= SHORTEST_HOLD.as_millis() * 2 / 5);
};

/// The length of a hold: three intervals, so that the addresses of a hung daemon are removed soon after its peers miss
/// its advertisements. The subtracted margin allows for a guard that runs late.
pub(super) fn hold_time(interval: Duration) -> Duration {
    let limit = (interval * 3).clamp(SHORTEST_HOLD, LONGEST_HOLD);
    limit.saturating_sub(margin(limit))
}

/// How much longer than a hold of this length the fence stays open.
pub fn margin(hold: Duration) -> Duration {
    (hold / 8).max(Duration::from_millis(10))
}

/// How long a beacon of the holder keeps the fence open. Slightly longer than the hold that is renewed with the beacon.
pub(super) fn fence_time(interval: Duration) -> Duration {
    if interval <= HOLD_RENEWAL {
        (interval * 3).max(SHORTEST_HOLD)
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
