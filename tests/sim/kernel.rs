//! The VIPs' addresses in a machine's kernel: their leases and the fence.
//!
//! Both outlast the processes that have set them, which is why a dead node's kernel can still answer for a VIP. Times are
//! by the machine's clock unless stated otherwise.

use std::time::Duration;

use chinthe_core::Time;

use crate::random::Random;

/// How long the kernel keeps an address that is not refreshed.
pub(crate) const LEASE: Duration = Duration::from_secs(2);
/// The kernel removes expired addresses up to this much later.
pub(crate) const LEASE_DELAY: Duration = Duration::from_millis(1250);

/// The state of all VIPs in one kernel.
#[derive(Debug)]
pub(crate) struct Kernel {
    vips: Vec<Vip>,
    /// The kernel supports the fence: it drops the packets of a VIP that is not kept open.
    fenced: bool,
    /// When the fence is checked next, in simulation time.
    pub(crate) fence_check_at: Option<Time>,
}

#[derive(Debug, Clone, Default)]
struct Vip {
    /// When the address expires. `None` if the kernel does not have it.
    leased_until: Option<Time>,
    /// When the address was last removed or fenced, in simulation time.
    silent_since: Time,
    fence_open: bool,
    fence_open_until: Time,
}

impl Kernel {
    pub(crate) fn new(fenced: bool, vips: usize) -> Self {
        Self { vips: vec![Vip::default(); vips], fenced, fence_check_at: None }
    }

    pub(crate) fn has_address(&self, vip: usize) -> bool {
        self.vips[vip].leased_until.is_some()
    }

    /// Whether it answers ARP requests for the VIP.
    pub(crate) fn answers(&self, vip: usize) -> bool {
        self.vips[vip].answers(self.fenced)
    }

    /// When it last stopped answering for the VIP, in simulation time.
    pub(crate) fn silent_since(&self, vip: usize) -> Time {
        self.vips[vip].silent_since
    }

    /// Adds the address or refreshes its lease. Returns when it expires.
    pub(crate) fn add(&mut self, vip: usize, local: Time, random: &mut Random) -> Time {
        let until = local + LEASE + random.up_to(LEASE_DELAY);
        self.vips[vip].leased_until = Some(until);
        until
    }

    /// Removes the address. Returns whether it was there.
    pub(crate) fn remove(&mut self, vip: usize, now: Time) -> bool {
        self.vips[vip].remove(now)
    }

    pub(crate) fn remove_all(&mut self, now: Time) {
        for vip in &mut self.vips {
            vip.remove(now);
        }
    }

    /// Removes the expired addresses. Returns when the next one expires.
    pub(crate) fn remove_expired(&mut self, local: Time, now: Time) -> Option<Time> {
        for vip in &mut self.vips {
            if vip.leased_until.is_some_and(|until| local >= until) {
                vip.remove(now);
            }
        }
        self.vips.iter().filter_map(|vip| vip.leased_until).min()
    }

    /// Opens the fence for a VIP.
    pub(crate) fn open_fence(&mut self, vip: usize, until: Time) {
        let vip = &mut self.vips[vip];
        (vip.fence_open, vip.fence_open_until) = (true, until);
    }

    /// A beacon keeps an open fence open. It does not open a closed one.
    pub(crate) fn extend_fence(&mut self, until: Time) {
        for vip in &mut self.vips {
            vip.fence_open_until = vip.fence_open_until.max(until);
        }
    }

    /// Closes the fences that were not kept open. Returns when the next one closes.
    pub(crate) fn close_expired_fences(&mut self, local: Time, now: Time) -> Option<Time> {
        for vip in &mut self.vips {
            if vip.answers(self.fenced) && local >= vip.fence_open_until {
                vip.silent_since = now;
            }
            vip.fence_open &= local < vip.fence_open_until;
        }
        self.vips.iter().filter(|vip| vip.fence_open).map(|vip| vip.fence_open_until).min()
    }
}

impl Vip {
    fn answers(&self, fenced: bool) -> bool {
        self.leased_until.is_some() && (self.fence_open || !fenced)
    }

    fn remove(&mut self, now: Time) -> bool {
        let had_address = self.leased_until.take().is_some();
        if had_address {
            self.silent_since = now;
        }
        had_address
    }
}
