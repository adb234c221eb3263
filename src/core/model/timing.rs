//! How long leases, holds, grants and the fence last, and how these times follow from
//! `cluster.hang_timeout`.
//!
//! A hung daemon loses a VIP at the end of its *hold*. If the guard hangs too, the *fence* silences
//! the VIP a little later. Without a fence the *lease* is the last limit: the kernel then removes
//! the address.
//!
//! `PROTOCOL.md` has the reason for each timer of the election.
//!
//! | at an interval of 100 ms | `hang_timeout = "250ms"` | `"2s"` |
//! |---|---|---|
//! | wait for the guard | 122 ms | 1 s |
//! | hold | 263 ms | 2.1 s |
//! | fence | 283 ms | 2.12 s |
//! | grant | 500 ms | 2.3 s |
//! | lease | 2 s | 3 s |

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The control loop wakes at least this often, because no event marks the end of a `preempt_delay`
/// or of a VIP's last connection.
pub(crate) const LONGEST_SLEEP: Duration = Duration::from_millis(100);

/// The lower limit of `cluster.hang_timeout`.
pub const SHORTEST_HANG_TIMEOUT: Duration = Duration::from_millis(100);
/// The upper limit of `cluster.hang_timeout`.
pub const LONGEST_HANG_TIMEOUT: Duration = Duration::from_secs(10);
/// The configuration with the longest interval and the longest `hang_timeout` that are allowed.
pub const SLOWEST: Timing = Timing {
    interval: Duration::from_secs(60),
    hang_timeout: LONGEST_HANG_TIMEOUT,
};

/// The guard renews leases and firewall rules at this interval.
pub const LEASE_RENEWAL: Duration = Duration::from_millis(500);
/// A firewall rule counts as renewed if it lacks at most this much of its lifetime. A busy kernel
/// may not have processed the latest renewal yet, so this is more than [`LEASE_RENEWAL`].
pub const RULE_RENEWAL_TOLERANCE: Duration = Duration::from_millis(1200);
/// A holder renews its holds at least this often.
pub const HOLD_RENEWAL: Duration = Duration::from_millis(400);
/// How much longer than a hold the fence (the packet filter that silences a hung node) stays open.
/// The multicast advertisement that keeps it open may leave this late after the daemon has decided
/// to send it.
pub const FENCE_MARGIN: Duration = Duration::from_millis(20);
/// A guard that is busy, or waits for the kernel, reports at this interval that it still works.
pub const GUARD_HEARTBEAT: Duration = Duration::from_millis(20);
/// When the guard process has died, its holds last at least this long, so that a new guard can
/// start and inherit them.
pub const HOLD_WITHOUT_GUARD: Duration = Duration::from_millis(800);

/// The assumed time after a move until all clients have learned the new holder's MAC address. Until
/// then new connections can arrive at the old holder.
pub(crate) const ARP_CONVERGENCE: Duration = Duration::from_secs(1);
/// The time between two ARP or ND probes while another machine still answers for the address.
pub(crate) const PROBE_INTERVAL_AFTER_REPLY: Duration = Duration::from_millis(10);
/// In a split brain, a hold surely is the older one if it began this much earlier (R9 of
/// `PROTOCOL.md`).
pub(crate) const SENIORITY: Duration = Duration::from_secs(1);
/// A holder releases the VIP this long before its grants expire, so that it can still send its
/// resignation.
pub(crate) const GRANT_MARGIN: Duration = Duration::from_millis(20);
/// How long the daemon usually waits for a reply of the guard. On an idle machine the reply takes
/// microseconds.
pub(crate) const GUARD_ANSWER: Duration = Duration::from_millis(200);
/// A hold lasts about three advertisement intervals at least. With long intervals, that minimum is
/// capped at this time.
const THREE_LONG_INTERVALS: Duration = Duration::from_millis(1400);
/// The kernel counts an address's lifetime in whole seconds. It can remove the address up to
/// `LEASE_EARLY` too early, or up to `LEASE_LATE` too late.
const LEASE_EARLY: Duration = Duration::from_millis(100);
const LEASE_LATE: Duration = Duration::from_millis(1250);

/// The two settings from which all other times follow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timing {
    /// The time between two advertisements of a holder.
    pub interval: Duration,
    /// How long a daemon may be silent while its kernel answers; from 100 ms to 10 s.
    pub hang_timeout: Duration,
}

impl Timing {
    /// How long the guard keeps a VIP after a renewal: a little longer than `hang_timeout`, and
    /// about three intervals at least.
    pub const fn hold(self) -> Duration {
        let beyond = min(
            fraction(self.hang_timeout, 1, 20),
            Duration::from_millis(100),
        );
        max(
            self.hang_timeout.saturating_add(beyond),
            min(fraction(self.interval, 21, 8), THREE_LONG_INTERVALS),
        )
    }

    /// The time between two probes of an address that doesn't answer. A packet that needs longer
    /// counts as lost.
    pub const fn probe_interval(self) -> Duration {
        Duration::from_micros(if self.interval.as_millis() <= 20 {
            750
        } else {
            2500
        })
    }

    /// How long a holder may need to get its VIP back when its network returns after a pause. The
    /// node that has taken over keeps the VIP for `hang_timeout` if it has just started.
    pub(crate) const fn failback(self) -> Duration {
        self.hang_timeout.saturating_add(Duration::from_secs(1))
    }

    /// How long each beacon (a holder's multicast advertisement) keeps the fence open. When the
    /// fence closes, the kernel drops the VIP's packets.
    pub const fn fence(self) -> Duration {
        self.hold()
            .saturating_add(if self.interval.as_micros() <= HOLD_RENEWAL.as_micros() {
                FENCE_MARGIN
            } else {
                // The hold can be renewed up to one interval after the last beacon.
                self.interval.saturating_add(HOLD_RENEWAL)
            })
    }

    /// How long a voter's vote is valid. If the grant reaches the holder within 30 ms, it outlasts
    /// the time for which a beacon opens the fence.
    pub const fn grant(self) -> Duration {
        let for_fence = fraction(
            self.fence().saturating_add(Duration::from_millis(40)),
            16,
            15,
        );
        // A grant should last for five requests, because several in a row can be lost.
        let for_requests = min(fraction(self.interval, 5, 1), Duration::from_millis(2500));
        max(max(for_fence, for_requests), Duration::from_millis(500))
    }

    /// How long the daemon waits for a reply of the guard before it replaces the guard. The new
    /// guard then has the rest of the hold to take over.
    pub const fn guard_timeout(self) -> Duration {
        let rest_of_hold = self.hold().saturating_sub(min(HOLD_RENEWAL, self.interval));
        max(
            min(fraction(rest_of_hold, 3, 4), GUARD_ANSWER),
            fraction(self.hang_timeout, 1, 2),
        )
    }

    /// The lifetime of an address in the kernel, in whole seconds.
    pub const fn lease(self) -> Duration {
        let longest_hold = max(self.longest_hold(), self.hold_with_lost_guard());
        let needed = longest_hold
            .saturating_add(LEASE_RENEWAL)
            .saturating_add(LEASE_EARLY);
        Duration::from_secs(needed.as_millis().div_ceil(1000) as u64)
    }

    /// How long the kernel surely keeps an address after a renewal.
    pub const fn shortest_lease(self) -> Duration {
        self.lease().saturating_sub(LEASE_EARLY)
    }

    /// How long the kernel can keep an address after a renewal.
    pub const fn longest_lease(self) -> Duration {
        self.lease().saturating_add(LEASE_LATE)
    }

    /// How long the fence and the rules for draining VIPs apply without a renewal.
    pub const fn rule_lifetime(self) -> Duration {
        self.lease().saturating_add(Duration::from_secs(3))
    }

    /// How long after its last advertisement a node can answer for a VIP, at any interval and
    /// without a fence.
    pub const fn stale_time(self) -> Duration {
        self.longest_hold()
            .saturating_add(GUARD_ANSWER)
            .saturating_add(self.longest_lease())
    }

    const fn longest_hold(self) -> Duration {
        max(self.hold(), THREE_LONG_INTERVALS)
    }

    /// The longest time for which a hold outlives a hung guard's last renewal: the daemon notices
    /// the hang, and then keeps the hold while a new guard starts.
    const fn hold_with_lost_guard(self) -> Duration {
        HOLD_RENEWAL
            .saturating_add(self.guard_timeout())
            .saturating_add(HOLD_WITHOUT_GUARD)
    }

    const fn check(self) {
        let hold = self.hold().as_micros();
        let fence = self.fence().as_micros();
        let renewal = LEASE_RENEWAL.as_micros();
        let lease = self.shortest_lease().as_micros();
        // A daemon that is late by less than `hang_timeout` keeps its VIPs, and its fence stays
        // open.
        assert!(self.hang_timeout.as_micros() < hold && hold < fence);
        // A hold ends before the kernel can remove the address, so no node advertises an address
        // that it has lost.
        assert!(
            renewal + hold <= lease && renewal + self.hold_with_lost_guard().as_micros() <= lease
        );
        // The firewall rules that silence an address last for as long as the kernel can have it.
        let rules = self.rule_lifetime().as_micros() - RULE_RENEWAL_TOLERANCE.as_micros();
        assert!(renewal + self.longest_lease().as_micros() < rules);
        // A beacon may open the fence only while the grants last, so a fresh grant has to outlast
        // the fence.
        assert!(fence < grant_for_holder(self.grant()).as_micros());
        assert!(GUARD_HEARTBEAT.as_micros() * 2 <= self.guard_timeout().as_micros());
        assert!(self.lease().as_secs() <= SLOWEST.lease().as_secs());
    }
}

const _: () = {
    let mut interval = Duration::from_millis(10);
    while interval.as_secs() < SLOWEST.interval.as_secs() {
        let mut hang_timeout = SHORTEST_HANG_TIMEOUT;
        while hang_timeout.as_millis() <= LONGEST_HANG_TIMEOUT.as_millis() {
            Timing {
                interval,
                hang_timeout,
            }
            .check();
            hang_timeout = fraction(hang_timeout, 5, 2);
        }
        interval = fraction(interval, 3, 1);
    }
    SLOWEST.check();
};

/// How long a holder counts on a grant of this length. The difference covers clocks whose speeds
/// differ by 6 %, and a guard that wakes late.
pub(crate) const fn grant_for_holder(grant: Duration) -> Duration {
    let margin = fraction(grant, 1, 16).saturating_add(Duration::from_millis(10));
    grant.saturating_sub(max(margin, Duration::from_millis(50)))
}

/// How long a claim (a node's announcement that it is about to acquire a VIP) lasts on a node with
/// this many VIPs. Half of it is for the probes, and half for the guard (R7 of `PROTOCOL.md`).
pub const fn claim_time(vips: usize) -> Duration {
    Duration::from_millis(500).saturating_add(acquisition_time(vips))
}

/// How long a node respects another node's claim (R3 and R6 of `PROTOCOL.md`). That is longer than
/// [`claim_time`], to cover the fence, and clocks whose rates differ by 6 %.
pub(crate) const fn claim_wait(vips: usize) -> Duration {
    fraction(claim_time(vips).saturating_add(FENCE_MARGIN), 16, 15)
}

/// Candidates claim a vacant VIP one slot after the other, the best one first (R2 of
/// `PROTOCOL.md`). A slot is long enough for a better node's claim to arrive.
pub(crate) const fn slot(vips: usize) -> Duration {
    max(Duration::from_millis(20), acquisition_time(vips))
}

/// How long a busy node may need to acquire this many VIPs together.
const fn acquisition_time(vips: usize) -> Duration {
    Duration::from_micros(1500 * vips as u64)
}

// The operators of `Duration` can't be used in constants.

const fn fraction(time: Duration, numerator: u64, denominator: u64) -> Duration {
    Duration::from_micros(time.as_micros() as u64 * numerator / denominator)
}

const fn min(a: Duration, b: Duration) -> Duration {
    if a.as_nanos() < b.as_nanos() { a } else { b }
}

const fn max(a: Duration, b: Duration) -> Duration {
    if a.as_nanos() < b.as_nanos() { b } else { a }
}
