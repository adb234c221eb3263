//! A guard process: it keeps the addresses of the VIPs in the kernel, and announces and probes them.
//!
//! The guard only returns [`Action`]s. `actions` carries them out on the machine and the network.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use chinthe_core::{Cause, Input, LinkState, Mac, Time};

use crate::kernel::LEASE;
use crate::machine::vip_id;

/// How often the leases are refreshed.
const REFRESH: Duration = Duration::from_millis(500);
/// After a refresh the kernel has the address for at least this time.
const SURE_LEASE: Duration = LEASE.saturating_sub(Duration::from_millis(100));
/// The times of the announcements after a takeover or a conflict.
const ANNOUNCEMENTS: [Duration; 5] = [
    Duration::ZERO,
    Duration::from_millis(10),
    Duration::from_millis(100),
    Duration::from_secs(1),
    Duration::from_secs(5),
];
/// After the last of them the VIP is announced this often.
const REGULAR_ANNOUNCEMENT: Duration = Duration::from_secs(60);
/// The announcements start again only after this time, unless another holder has just released the VIP.
const ANNOUNCE_AGAIN: Duration = Duration::from_secs(1);
/// A hold ends when this many checks in a row find the fence closed.
const CLOSED_FENCE_CHECKS: u32 = 2;
/// Other machines' probes count for this long.
const COMPETITOR_MEMORY: Duration = Duration::from_millis(100);
/// A new guard opens the fence for an inherited hold for at least this much longer than the hold.
const FENCE_AFTER_HOLD: Duration = Duration::from_millis(10);

/// An order of the daemon.
#[derive(Copy, Debug, Clone, PartialEq, Eq)]
pub(crate) enum Order {
    Hold { vip: usize, until: Time, term: u32 },
    Release { vip: usize },
    Announce { vip: usize, anew: bool },
    Probe { vip: usize, mac: Option<Mac> },
}

/// What a guard does, in this order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Action {
    /// Opens the fence for a VIP. This comes before the address, so that no packet is dropped.
    OpenFence(usize),
    /// Sets the fence up again and opens it for an inherited hold.
    OpenFenceFor {
        vip: usize,
        duration: Duration,
    },
    /// Adds the address or refreshes its lease.
    AddAddress(usize),
    RemoveAddress(usize),
    /// Sends gratuitous ARP packets.
    Announce(usize),
    /// Checks whether the fence is open for a held VIP.
    CheckFence(usize),
    /// Sends an ARP request to all machines, and another one to the machine with this address.
    Probe(usize, Option<Mac>),
    /// Reports a hold to the daemon.
    ReportHold {
        vip: usize,
        until: Time,
        term: u32,
    },
    /// Sends another report to the daemon.
    Report(Input),
    /// Sends a resignation to the other nodes: VIP and term.
    Resign(usize, u32),
    /// Ends the process.
    Exit,
}

/// A hold with which a new guard continues.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct InheritedHold {
    pub(crate) until: Time,
    pub(crate) term: u32,
}

/// One guard.
#[derive(Debug)]
pub(crate) struct Guard {
    /// Unique in the simulation.
    pub(crate) id: u64,
    /// SIGSTOP: all that arrives has to wait.
    pub(crate) stopped: bool,
    /// When it begins its work, in simulation time. `None` once it has.
    pub(crate) starts_at: Option<Time>,
    /// The daemon has ended.
    pub(crate) orphaned: bool,
    pub(crate) orders: VecDeque<Order>,
    /// ARP replies and announcements that it has not read yet: VIP and sender.
    arp_packets: Vec<(usize, Mac)>,
    /// The state and address of the interface, if the daemon does not know them yet.
    pub(crate) link: Option<(bool, Mac)>,
    /// When it wakes up by itself, in simulation time.
    pub(crate) wakes_at: Option<Time>,
    vips: Vec<Vip>,
    inherited: Vec<Option<InheritedHold>>,
    refresh_at: Time,
}

#[derive(Debug, Clone, Default)]
struct Vip {
    hold: Option<Hold>,
    /// The term of the last hold that has ended.
    ended_term: Option<u32>,
    /// The kernel has reported that another process removed the address.
    removed: bool,
    /// When other machines last sent a probe.
    competitors: BTreeMap<Mac, Time>,
}

#[derive(Debug, Clone)]
struct Hold {
    until: Time,
    term: u32,
    /// Until then the kernel is sure to have the address.
    leased_until: Time,
    /// The number of announcements since `announcing_since`.
    announcements: usize,
    announcing_since: Time,
    announce_at: Time,
    /// How many checks in a row have found the fence closed.
    fence_closed: u32,
}

impl Vip {
    /// Ends the hold, if there is one.
    fn end_hold(&mut self) -> Option<Hold> {
        let hold = self.hold.take()?;
        self.ended_term = Some(hold.term);
        Some(hold)
    }
}

impl Hold {
    fn new(until: Time, term: u32, now: Time) -> Self {
        let leased_until = now + SURE_LEASE;
        Self {
            until: until.min(leased_until),
            term,
            leased_until,
            announcements: 0,
            announcing_since: now,
            announce_at: now,
            fence_closed: 0,
        }
    }

    fn report(&self, vip: usize) -> Action {
        Action::ReportHold { vip, until: self.until, term: self.term }
    }
}

/// What the guard does when a hold ends although the daemon has not released it.
fn end_hold(vip: usize, term: u32) -> [Action; 3] {
    let report = Action::Report(Input::HoldLost { vip: vip_id(vip), cause: Cause::HoldExpired });
    [Action::RemoveAddress(vip), report, Action::Resign(vip, term)]
}

impl Guard {
    /// The first guard of a daemon. It has removed the addresses that an earlier daemon left.
    pub(crate) fn first(id: u64, vips: usize, now: Time) -> Self {
        Self {
            id,
            stopped: false,
            starts_at: None,
            orphaned: false,
            orders: VecDeque::new(),
            arp_packets: Vec::new(),
            link: None,
            wakes_at: None,
            vips: vec![Vip::default(); vips],
            inherited: Vec::new(),
            refresh_at: now + REFRESH,
        }
    }

    /// A guard that continues with the holds of a lost one.
    pub(crate) fn next(id: u64, inherited: &[Option<InheritedHold>], starts_at: Time, now: Time) -> Self {
        let first = Self::first(id, inherited.len(), now);
        Self { starts_at: Some(starts_at), inherited: inherited.to_vec(), ..first }
    }

    /// Receives an ARP reply or announcement for a VIP. The socket's buffer is limited, so duplicates are dropped.
    pub(crate) fn receive_arp(&mut self, vip: usize, from: Mac) {
        if !self.arp_packets.contains(&(vip, from)) {
            self.arp_packets.push((vip, from));
        }
    }

    /// Receives an ARP probe for a VIP. The next report on a probe of this guard contains it.
    pub(crate) fn receive_probe(&mut self, vip: usize, from: Mac, now: Time) {
        self.vips[vip].competitors.insert(from, now);
    }

    /// The kernel reports that another process has removed a VIP's address.
    pub(crate) fn report_removal(&mut self, vip: usize) {
        self.vips[vip].removed = true;
    }

    /// Handles everything that has arrived and everything that is due.
    pub(crate) fn run(&mut self, now: Time) -> Vec<Action> {
        let mut actions = Vec::new();
        if self.starts_at.take().is_some() {
            self.continue_inherited_holds(now, &mut actions);
        }
        while let Some(order) = self.orders.pop_front() {
            self.carry_out(order, now, &mut actions);
        }
        if self.orphaned {
            for (index, vip) in self.vips.iter_mut().enumerate() {
                actions.push(Action::RemoveAddress(index));
                actions.extend(vip.hold.take().map(|hold| Action::Resign(index, hold.term)));
            }
            actions.push(Action::Exit);
            return actions;
        }
        self.report_arp_packets(&mut actions);
        for (index, vip) in self.vips.iter_mut().enumerate() {
            if vip.hold.as_ref().is_some_and(|hold| now >= hold.until)
                && let Some(hold) = vip.end_hold()
            {
                actions.extend(end_hold(index, hold.term));
            }
        }
        if now >= self.refresh_at {
            self.refresh_at = now + REFRESH;
            for (index, vip) in self.vips.iter_mut().enumerate() {
                if let Some(hold) = &mut vip.hold {
                    hold.leased_until = now + SURE_LEASE;
                    actions.extend([Action::AddAddress(index), Action::CheckFence(index)]);
                }
            }
        }
        for vip in 0..self.vips.len() {
            self.announce_if_due(vip, now, &mut actions);
        }
        if let Some((up, mac)) = self.link.take() {
            let state = if up { LinkState::Up } else { LinkState::Down };
            actions.extend(
                (0..self.vips.len()).map(|vip| Action::Report(Input::Link { vip: vip_id(vip), state, mac })),
            );
        }
        for vip in 0..self.vips.len() {
            if std::mem::take(&mut self.vips[vip].removed) && self.vips[vip].hold.is_some() {
                self.end_removed_hold(vip, &mut actions);
            }
        }
        actions
    }

    /// When it has to wake up next.
    pub(crate) fn deadline(&self) -> Option<Time> {
        let holds = self.vips.iter().filter_map(|vip| vip.hold.as_ref());
        holds.map(|hold| hold.until.min(hold.announce_at).min(self.refresh_at)).min()
    }

    /// Continues with the inherited holds, and removes the other addresses.
    fn continue_inherited_holds(&mut self, now: Time, actions: &mut Vec<Action>) {
        let mut fences = Vec::new();
        for (vip, inherited) in std::mem::take(&mut self.inherited).into_iter().enumerate() {
            let cause = match inherited {
                Some(InheritedHold { until, term }) if now < until => {
                    let hold = Hold::new(until, term, now);
                    let rest = hold.until.since(now);
                    let duration = rest + (rest / 8).max(FENCE_AFTER_HOLD);
                    fences.push(Action::OpenFenceFor { vip, duration });
                    actions.extend([Action::AddAddress(vip), hold.report(vip)]);
                    self.vips[vip].hold = Some(hold);
                    continue;
                }
                Some(InheritedHold { term, .. }) => {
                    self.vips[vip].ended_term = Some(term);
                    Cause::HoldExpired
                }
                None => Cause::GuardLost,
            };
            let report = Action::Report(Input::HoldLost { vip: vip_id(vip), cause });
            actions.extend([Action::RemoveAddress(vip), report]);
        }
        actions.extend(fences);
        actions.push(Action::Report(Input::FenceInstalled));
    }

    fn carry_out(&mut self, order: Order, now: Time, actions: &mut Vec<Action>) {
        match order {
            Order::Hold { vip, until, term } => {
                let Vip { hold, ended_term, .. } = &mut self.vips[vip];
                match hold {
                    Some(hold) if now < hold.until => {
                        hold.until = hold.until.max(until.min(hold.leased_until));
                        hold.term = term;
                        actions.push(hold.report(vip));
                    }
                    Some(_) => {}
                    // The daemon has sent this renewal before it read that the hold has ended.
                    None if *ended_term == Some(term) => {
                        actions.push(Action::Report(Input::Released { vip: vip_id(vip) }));
                    }
                    None if now >= until => {
                        actions.push(Action::Report(Input::HoldLost {
                            vip: vip_id(vip),
                            cause: Cause::HoldExpired,
                        }));
                    }
                    None => {
                        let hold = Hold::new(until, term, now);
                        let report = hold.report(vip);
                        self.vips[vip].hold = Some(hold);
                        actions.extend([Action::OpenFence(vip), Action::AddAddress(vip), report]);
                        self.announce_if_due(vip, now, actions);
                    }
                }
            }
            Order::Release { vip } => {
                self.vips[vip].end_hold();
                actions.extend([
                    Action::RemoveAddress(vip),
                    Action::Report(Input::Released { vip: vip_id(vip) }),
                ]);
            }
            Order::Announce { vip, anew } => {
                let hold = self.vips[vip].hold.as_mut();
                if let Some(hold) =
                    hold.filter(|hold| anew || now.since(hold.announcing_since) >= ANNOUNCE_AGAIN)
                {
                    (hold.announcements, hold.announcing_since, hold.announce_at) = (0, now, now);
                }
            }
            Order::Probe { vip, mac } => {
                // The report of the probe means that all earlier replies have been reported.
                self.report_arp_packets(actions);
                let mut competitors = std::mem::take(&mut self.vips[vip].competitors);
                competitors.retain(|_, at| now.since(*at) < COMPETITOR_MEMORY);
                let competitors = competitors.into_keys().collect();
                actions.extend([
                    Action::Probe(vip, mac),
                    Action::Report(Input::AddressProbed { vip: vip_id(vip), competitors }),
                ]);
            }
        }
    }

    /// Handles the result of [`Action::CheckFence`]. If the fence stays closed, another node may have taken the VIP.
    pub(crate) fn record_fence(&mut self, vip: usize, is_open: bool) -> Vec<Action> {
        let Some(hold) = &mut self.vips[vip].hold else { return Vec::new() };
        hold.fence_closed = if is_open { 0 } else { hold.fence_closed + 1 };
        if hold.fence_closed < CLOSED_FENCE_CHECKS {
            return Vec::new();
        }
        let term = hold.term;
        self.vips[vip].end_hold();
        end_hold(vip, term).into()
    }

    fn report_arp_packets(&mut self, actions: &mut Vec<Action>) {
        for (vip, mac) in self.arp_packets.drain(..) {
            actions.push(Action::Report(Input::AddressAnswered { vip: vip_id(vip), mac, by_ip: true }));
        }
    }

    fn announce_if_due(&mut self, vip: usize, now: Time, actions: &mut Vec<Action>) {
        let Some(hold) = &mut self.vips[vip].hold else { return };
        if now < hold.announce_at || now >= hold.until {
            return;
        }
        hold.announcements += 1;
        hold.announce_at = match ANNOUNCEMENTS.get(hold.announcements) {
            Some(after) => (hold.announcing_since + *after).max(now),
            None => now + REGULAR_ANNOUNCEMENT,
        };
        actions.push(Action::Announce(vip));
    }

    /// Another program has removed the address, so the hold is over. The daemon decides which node acquires the VIP.
    fn end_removed_hold(&mut self, vip: usize, actions: &mut Vec<Action>) {
        self.vips[vip].end_hold();
        let report = Action::Report(Input::HoldLost { vip: vip_id(vip), cause: Cause::AddressRemoved });
        actions.extend([Action::RemoveAddress(vip), report]);
    }
}
