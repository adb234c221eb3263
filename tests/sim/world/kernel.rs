//! The VIPs in a machine's kernel: their leases, the fence, and the rules that hide draining VIPs.
//!
//! All of them outlast the processes that have set them, which is why a dead node's kernel can
//! still answer for a VIP. Times are by the machine's clock unless stated otherwise.

use std::time::Duration;

use chinthe_core::guard::ConnectionsToReset;
use chinthe_core::timing::Timing;
use chinthe_core::{Time, VipId};

use crate::world::random::Random;

/// The state of all VIPs in one kernel.
#[derive(Debug, Clone, Default)]
pub(crate) struct Kernel {
    vips: Vec<Vip>,
    /// One bit for each VIP for which the kernel answers ARP requests.
    pub(crate) answering: u128,
    /// The shortest and the longest time until the kernel removes an address.
    lease: (Duration, Duration),
    /// Each request takes up to this time, because other programs lock the network configuration.
    pub(crate) delay: Duration,
    /// The time to send a packet. It is long on a busy machine.
    pub(crate) packet_time: Duration,
    pub(crate) refuses: Option<Request>,
    /// When the timers are checked next, in simulation time.
    pub(crate) check_at: Option<Time>,
}

/// A kind of request that a kernel can refuse.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Request {
    AddAddress,
    RemoveAddress,
    RingRules,
}

/// What the kernel has for a VIP until a timer ends it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Entry {
    Address,
    LoopbackAddress,
    /// The rule that drops ARP replies for a draining VIP.
    Hidden,
    /// The fence is around the VIP. It drops all packets unless it is open.
    Fenced,
    FenceOpen,
    /// The fence is open as well while this lasts. Beacons don't change it.
    FenceExtension,
}

#[derive(Debug, Clone, Default)]
struct Vip {
    /// The end of each [`Entry`].
    ends: [Option<Time>; 6],
    /// When the kernel last stopped answering, in simulation time.
    silent_since: Time,
    /// The clients on this machine were reset since it has had the address.
    has_reset_stranded: bool,
    /// The daemon and the VIP whose hold has admitted clients to all ports, until those are reset.
    served_by: Option<(u64, VipId)>,
}

impl Kernel {
    pub(crate) fn new(vips: usize, timing: Timing) -> Self {
        Self {
            vips: vec![Vip::default(); vips],
            lease: (timing.address_lifetime(), timing.max_address_lifetime()),
            ..Self::default()
        }
    }

    pub(crate) fn has(&self, vip: usize, entry: Entry) -> bool {
        self.vips[vip].has(entry)
    }

    pub(crate) fn is_fence_open(&self, vip: usize) -> bool {
        self.vips[vip].is_open()
    }

    /// Opens the fence until `end`, or closes it.
    pub(crate) fn set_fence(&mut self, vip: usize, end: Option<Time>, now: Time) {
        self.vips[vip].ends[Entry::FenceExtension as usize] = None;
        self.set(vip, Entry::FenceOpen, end, now);
    }

    /// Whether the kernel answers ARP requests for the VIP.
    pub(crate) fn answers(&self, vip: usize) -> bool {
        self.answering >> vip & 1 == 1
    }

    /// When the kernel last stopped answering for the VIP, in simulation time.
    pub(crate) fn silent_since(&self, vip: usize) -> Time {
        self.vips[vip].silent_since
    }

    /// Adds or renews an entry until `end`, or removes it.
    pub(crate) fn set(&mut self, vip: usize, entry: Entry, end: Option<Time>, now: Time) {
        self.vips[vip].ends[entry as usize] = end;
        self.update(vip, now);
    }

    pub(crate) fn reset(&mut self, vip: usize, reset: ConnectionsToReset) {
        let vip = &mut self.vips[vip];
        vip.has_reset_stranded |= reset.stranded && vip.has_address();
        vip.served_by.take_if(|_| reset.other_ports);
    }

    /// Whether clients on this machine hang, because the address has arrived after they connected.
    pub(crate) fn has_stranded_clients(&self, vip: usize) -> bool {
        self.vips[vip].has_address() && !self.vips[vip].has_reset_stranded
    }

    /// Records the daemon and the VIP of a new hold, which serves all ports.
    pub(crate) fn record_hold(&mut self, vip: usize, hold: Option<(u64, VipId)>) {
        self.vips[vip].served_by = hold;
    }

    /// Forgets the holds of VIPs that a reload has removed or renamed. No state owes them a reset.
    pub(crate) fn retain_holds(&mut self, vips: &[chinthe_core::VipSettings]) {
        for vip in &mut self.vips {
            vip.served_by
                .take_if(|(_, id)| vips.iter().all(|kept| kept.id != *id));
        }
    }

    /// Whether connections of this daemon's hold are still open at the ports of the holder.
    pub(crate) fn has_connections_of(&self, vip: usize, hold: (u64, VipId)) -> bool {
        self.vips[vip].served_by == Some(hold)
    }

    fn update(&mut self, vip: usize, now: Time) {
        let has_address = self.vips[vip].has_address();
        self.vips[vip].has_reset_stranded &= has_address;
        if self.vips[vip].answers() != self.answers(vip) {
            self.answering ^= 1 << vip;
            if !self.answers(vip) {
                self.vips[vip].silent_since = now;
            }
        }
    }

    /// Adds an address or renews its lease.
    pub(crate) fn lease(
        &mut self,
        vip: usize,
        entry: Entry,
        local: Time,
        now: Time,
        random: &mut Random,
    ) {
        self.set(
            vip,
            entry,
            Some(local + random.between(self.lease.0, self.lease.1)),
            now,
        );
    }

    /// The machine loses its power.
    pub(crate) fn clear(&mut self, now: Time) {
        for vip in 0..self.vips.len() {
            self.vips[vip].ends = [None; 6];
            self.update(vip, now);
        }
    }

    /// A beacon keeps an open fence open. It does not open a closed one.
    pub(crate) fn record_beacon(&mut self, until: Time) {
        for vip in self
            .vips
            .iter_mut()
            .filter(|vip| vip.has(Entry::Fenced) && vip.is_open())
        {
            vip.ends[Entry::FenceOpen as usize] = Some(until);
        }
    }

    /// Removes the entries whose time is over. True if an address is among them.
    pub(crate) fn remove_expired(&mut self, local: Time, now: Time) -> bool {
        let mut has_removed_address = false;
        for index in 0..self.vips.len() {
            let vip = &mut self.vips[index];
            has_removed_address |=
                vip.ends[Entry::Address as usize].is_some_and(|end| local >= end);
            vip.ends
                .iter_mut()
                .for_each(|end| _ = end.take_if(|end| local >= *end));
            self.update(index, now);
        }
        has_removed_address
    }

    /// When the next entry ends.
    pub(crate) fn next_timer(&self) -> Option<Time> {
        self.vips.iter().flat_map(|vip| vip.ends).flatten().min()
    }
}

impl Vip {
    fn has(&self, entry: Entry) -> bool {
        self.ends[entry as usize].is_some()
    }

    fn is_open(&self) -> bool {
        self.has(Entry::FenceOpen) || self.has(Entry::FenceExtension)
    }

    fn has_address(&self) -> bool {
        self.has(Entry::Address) || self.has(Entry::LoopbackAddress)
    }

    fn answers(&self) -> bool {
        let is_blocked = self.has(Entry::Hidden) || self.has(Entry::Fenced) && !self.is_open();
        self.has_address() && !is_blocked
    }
}
