//! The timers that limit how long a node can answer for a VIP, and how they follow from
//! `cluster.hang_timeout`.
//!
//! The daemon gets a VIP from the guard process for a limited time, the *hold*, and keeps renewing
//! it. So a hung daemon loses the VIP at the end of its hold. If the guard hangs too, a packet
//! filter, the *fence*, silences the VIP a little later. Without a fence the address's lifetime in
//! the kernel, the *lease*, is the last limit. A *grant* is another node's vote, with
//! `quorum = "majority"`.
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
pub const LONGEST_SLEEP: Duration = Duration::from_millis(100);

/// The lower limit of `cluster.hang_timeout`.
pub const SHORTEST_HANG_TIMEOUT: Duration = Duration::from_millis(100);
/// The upper limit of `cluster.hang_timeout`.
pub const LONGEST_HANG_TIMEOUT: Duration = Duration::from_secs(10);
/// The configuration with the longest interval and the longest `hang_timeout` that are allowed.
pub const SLOWEST: Timing = Timing {
    interval: Duration::from_secs(60),
    hang_timeout: LONGEST_HANG_TIMEOUT,
};

/// The interval at which the guard process renews the lifetimes that the VIPs' addresses and its
/// firewall rules have in the kernel.
pub const LEASE_RENEWAL: Duration = Duration::from_millis(500);
/// A firewall rule counts as renewed if it lacks at most this much of its lifetime. A busy kernel
/// may not have processed the latest renewal yet, so this is more than [`LEASE_RENEWAL`].
pub const RULE_RENEWAL_TOLERANCE: Duration = Duration::from_millis(1200);
/// The longest time between two orders with which the daemon renews its holds. A hold is the time
/// for which the guard process keeps a VIP's addresses.
pub const HOLD_RENEWAL: Duration = Duration::from_millis(400);
/// How long the fence (the packet filter that silences a hung node) stays open after the guard
/// process should have removed a VIP that was not renewed. The multicast advertisement that keeps
/// the fence open may leave this late after the daemon has decided to send it.
pub const FENCE_MARGIN: Duration = Duration::from_millis(20);
/// The interval at which the guard process sends the daemon a heartbeat while it is busy or waits
/// for the kernel.
pub const GUARD_HEARTBEAT: Duration = Duration::from_millis(20);
/// When the guard process has died, the node keeps its VIPs for at least this long, so that a new
/// guard can start and take them over.
pub const HOLD_WITHOUT_GUARD: Duration = Duration::from_millis(800);

/// The assumed time after a move until all clients have learned the new holder's MAC address. Until
/// then new connections can arrive at the old holder.
pub const ARP_CONVERGENCE: Duration = Duration::from_secs(1);
/// The time between two ARP or ND probes while another machine still answers for the address.
pub const PROBE_INTERVAL_AFTER_REPLY: Duration = Duration::from_millis(10);
/// In a split brain, a node surely counts as the older holder of the VIP if it has acquired the VIP
/// this much earlier than the other one (R9 of `PROTOCOL.md`).
pub const SENIORITY: Duration = Duration::from_secs(1);
/// A holder releases the VIP this long before the votes of its majority expire, so that it can
/// still announce the release to the other nodes.
pub const GRANT_MARGIN: Duration = Duration::from_millis(20);
/// How long the daemon usually waits for a reply of the guard process. On an idle machine the reply
/// takes microseconds.
pub const GUARD_ANSWER: Duration = Duration::from_millis(200);
/// The guard process keeps a VIP for at least about three advertisement intervals after each
/// renewal. With long intervals, that minimum is capped at this time.
const THREE_LONG_INTERVALS: Duration = Duration::from_millis(1400);
/// How much too early the kernel can remove an address whose lifetime ends. It counts lifetimes in
/// whole seconds.
const LEASE_EARLY: Duration = Duration::from_millis(100);
/// How much too late the kernel can remove an address whose lifetime has ended.
const LEASE_LATE: Duration = Duration::from_millis(1250);

/// The two settings from which all timers of the election and of the guard process are calculated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timing {
    /// The time between two advertisements of a holder.
    pub interval: Duration,
    /// How long a daemon may be silent before its VIPs move, while its kernel still answers ARP or
    /// ND for them; from 100 ms to 10 s.
    pub hang_timeout: Duration,
}

impl Timing {
    /// How long the guard process keeps a VIP's addresses after the daemon's last renewal: a little
    /// longer than `hang_timeout`, and at least about three advertisement intervals.
    pub const fn vip_hold_time(self) -> Duration {
        let beyond = min(
            scale_duration(self.hang_timeout, 1, 20),
            Duration::from_millis(100),
        );
        max(
            self.hang_timeout.saturating_add(beyond),
            min(scale_duration(self.interval, 21, 8), THREE_LONG_INTERVALS),
        )
    }

    /// The time between two ARP or ND probes for a VIP's address that doesn't answer. A packet that
    /// needs longer counts as lost.
    pub const fn probe_interval(self) -> Duration {
        Duration::from_micros(if self.interval.as_millis() <= 20 {
            750
        } else {
            2500
        })
    }

    /// How long a holder may need to get its VIP back when its network returns after a pause. The
    /// node that has taken over keeps the VIP for `hang_timeout` if it has just started.
    pub const fn max_failback_time(self) -> Duration {
        self.hang_timeout.saturating_add(Duration::from_secs(1))
    }

    /// How long each multicast advertisement of a holder keeps its fence open. The fence is a
    /// packet filter that drops the VIP's packets when it closes, and so silences a hung node.
    pub const fn fence_open_time(self) -> Duration {
        self.vip_hold_time().saturating_add(
            if self.interval.as_micros() <= HOLD_RENEWAL.as_micros() {
                FENCE_MARGIN
            } else {
                // The hold can be renewed up to one interval after the last beacon.
                self.interval.saturating_add(HOLD_RENEWAL)
            },
        )
    }

    /// How long a vote for a VIP's holder is valid, with `quorum = "majority"`. If the vote reaches
    /// the holder within 30 ms, it outlasts the time for which one advertisement keeps the holder's
    /// fence open. The fence is the packet filter that silences a hung node.
    pub const fn vote_validity(self) -> Duration {
        let for_fence = scale_duration(
            self.fence_open_time()
                .saturating_add(Duration::from_millis(40)),
            16,
            15,
        );
        // A grant should last for five requests, because several in a row can be lost.
        let for_requests = min(
            scale_duration(self.interval, 5, 1),
            Duration::from_millis(2500),
        );
        max(max(for_fence, for_requests), Duration::from_millis(500))
    }

    /// How long the daemon waits for a reply of the guard process before it replaces that process.
    /// The new guard has to take over in the time that remains until the VIPs expire.
    pub const fn guard_timeout(self) -> Duration {
        let rest_of_hold = self
            .vip_hold_time()
            .saturating_sub(min(HOLD_RENEWAL, self.interval));
        max(
            min(scale_duration(rest_of_hold, 3, 4), GUARD_ANSWER),
            scale_duration(self.hang_timeout, 1, 2),
        )
    }

    /// The lifetime with which a VIP's address is added to the kernel, in whole seconds. The kernel
    /// removes the address by itself unless the guard process renews it.
    pub const fn address_lifetime(self) -> Duration {
        let longest_hold = max(
            self.max_vip_hold_time(),
            self.vip_hold_time_after_guard_hang(),
        );
        let needed = longest_hold
            .saturating_add(LEASE_RENEWAL)
            .saturating_add(LEASE_EARLY);
        Duration::from_secs(needed.as_millis().div_ceil(1000) as u64)
    }

    /// How long the kernel surely keeps a VIP's address after the guard process has renewed its
    /// lifetime.
    pub const fn min_address_lifetime(self) -> Duration {
        self.address_lifetime().saturating_sub(LEASE_EARLY)
    }

    /// How long the kernel can keep a VIP's address, at most, after the guard process has renewed
    /// its lifetime.
    pub const fn max_address_lifetime(self) -> Duration {
        self.address_lifetime().saturating_add(LEASE_LATE)
    }

    /// How long the guard's firewall rules stay in effect without a renewal: those that silence the
    /// VIPs of a hung node (the fence), and those for draining VIPs.
    pub const fn firewall_rule_lifetime(self) -> Duration {
        self.address_lifetime()
            .saturating_add(Duration::from_secs(3))
    }

    /// The longest time after its last advertisement for which a failed node can still answer ARP
    /// or ND for a VIP. It is valid for any advertisement interval, and without the packet filter
    /// that normally silences a hung node.
    pub const fn max_stale_address_time(self) -> Duration {
        self.max_vip_hold_time()
            .saturating_add(GUARD_ANSWER)
            .saturating_add(self.max_address_lifetime())
    }

    /// The longest time for which a guard process keeps a VIP after a renewal, with this
    /// `hang_timeout` and any advertisement interval.
    const fn max_vip_hold_time(self) -> Duration {
        max(self.vip_hold_time(), THREE_LONG_INTERVALS)
    }

    /// The longest time for which a node keeps a VIP after the last renewal by a guard process that
    /// then hangs. The daemon first has to notice the hang, and then keeps the VIP while a new
    /// guard starts.
    const fn vip_hold_time_after_guard_hang(self) -> Duration {
        HOLD_RENEWAL
            .saturating_add(self.guard_timeout())
            .saturating_add(HOLD_WITHOUT_GUARD)
    }

    const fn assert_timers_are_consistent(self) {
        let hold = self.vip_hold_time().as_micros();
        let fence = self.fence_open_time().as_micros();
        let renewal = LEASE_RENEWAL.as_micros();
        let lease = self.min_address_lifetime().as_micros();
        // A daemon that is late by less than `hang_timeout` keeps its VIPs, and its fence stays
        // open.
        assert!(self.hang_timeout.as_micros() < hold && hold < fence);
        // A hold ends before the kernel can remove the address, so no node advertises an address
        // that it has lost.
        assert!(
            renewal + hold <= lease
                && renewal + self.vip_hold_time_after_guard_hang().as_micros() <= lease
        );
        // The firewall rules that silence an address last for as long as the kernel can have it.
        let rules = self.firewall_rule_lifetime().as_micros() - RULE_RENEWAL_TOLERANCE.as_micros();
        assert!(renewal + self.max_address_lifetime().as_micros() < rules);
        // A beacon may open the fence only while the grants last, so a fresh grant has to outlast
        // the fence.
        assert!(fence < vote_validity_for_holder(self.vote_validity()).as_micros());
        assert!(GUARD_HEARTBEAT.as_micros() * 2 <= self.guard_timeout().as_micros());
        assert!(self.address_lifetime().as_secs() <= SLOWEST.address_lifetime().as_secs());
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
            .assert_timers_are_consistent();
            hang_timeout = scale_duration(hang_timeout, 5, 2);
        }
        interval = scale_duration(interval, 3, 1);
    }
    SLOWEST.assert_timers_are_consistent();
};

/// How long a VIP's holder relies on a vote that is valid for `grant` on the voter. The result is
/// shorter, to cover clocks whose speeds differ by 6 %, and a guard process that wakes late.
pub const fn vote_validity_for_holder(grant: Duration) -> Duration {
    let margin = scale_duration(grant, 1, 16).saturating_add(Duration::from_millis(10));
    grant.saturating_sub(max(margin, Duration::from_millis(50)))
}

/// How long a claim (a node's announcement that it is about to acquire a VIP) lasts on a node with
/// this many VIPs. Half of the time is for the ARP or ND probes, and half for the guard process to
/// add the addresses (R7 of `PROTOCOL.md`).
pub const fn claim_duration(vips: usize) -> Duration {
    Duration::from_millis(500).saturating_add(acquisition_time(vips))
}

/// How long a node refrains from acquiring a VIP after another node has announced that it is about
/// to (R3 and R6 of `PROTOCOL.md`). That is longer than [`claim_duration`], to cover the delay of
/// the packet filter that silences a hung node, and clocks whose rates differ by 6 %.
pub const fn wait_time_for_peer_claim(vips: usize) -> Duration {
    scale_duration(claim_duration(vips).saturating_add(FENCE_MARGIN), 16, 15)
}

/// The length of one time slot of an election, on a node with this many VIPs. Candidates claim a
/// VIP without a holder in successive slots, the best one first (R2 of `PROTOCOL.md`). A slot is
/// long enough for a better node's claim to arrive.
pub const fn election_slot_time(vips: usize) -> Duration {
    max(Duration::from_millis(20), acquisition_time(vips))
}

/// How long a busy node may need to acquire this many VIPs together.
const fn acquisition_time(vips: usize) -> Duration {
    Duration::from_micros(1500 * vips as u64)
}

// The operators of `Duration` can't be used in constants.

const fn scale_duration(time: Duration, numerator: u64, denominator: u64) -> Duration {
    Duration::from_micros(time.as_micros() as u64 * numerator / denominator)
}

const fn min(a: Duration, b: Duration) -> Duration {
    if a.as_nanos() < b.as_nanos() { a } else { b }
}

const fn max(a: Duration, b: Duration) -> Duration {
    if a.as_nanos() < b.as_nanos() { b } else { a }
}
/// How long a `notify` command may keep running after the next transition of its VIP.
pub const OUTDATED_NOTIFY_TIME: Duration = Duration::from_secs(2);

/// A member's failure is suspected after it has been silent for this many halves of its
/// advertisement interval.
const SUSPECT_HALF_INTERVALS: u32 = 3;

/// How long a member with this advertisement interval may be silent before its failure is
/// suspected.
pub fn silence_until_suspect(interval: Duration) -> Duration {
    interval * SUSPECT_HALF_INTERVALS / 2
}
