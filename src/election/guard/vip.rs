//! The guard's state of one VIP: until when this node holds it, until when the kernel keeps its
//! addresses, and the schedule of its gratuitous ARP or ND announcements.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use super::protocol::{ConnectionsToReset, GuardVip, InheritedHold, InheritedVip, VipReport};
use super::ring::Ring;
use super::spread_check::SpreadCheck;
use chinthe_model::timing::FENCE_MARGIN;
use chinthe_model::{Mac, Time};

/// How long packets for a VIP can arrive after it has left this node.
const LATE_PACKETS: Duration = Duration::from_secs(2);

/// The shortest time between two ICMP echo requests to a VIP.
const PING_INTERVAL: Duration = Duration::from_millis(100);
/// How long an ICMP echo reply proves that the address is in use. That spans several requests, so
/// some may be lost.
const PING_VALIDITY: Duration = Duration::from_millis(500);

/// How long the guard remembers that another machine has sent an ARP or ND probe for a VIP. Such a
/// machine is about to take the address.
const COMPETITOR_MEMORY: Duration = Duration::from_millis(100);
/// How many other machines that send ARP or ND probes for a VIP the guard remembers. It keeps the
/// lowest MAC addresses, because the lowest one gets the VIP (R17 of `PROTOCOL.md`).
const MAX_COMPETITORS: usize = 16;

/// A held VIP counts as blocked by the fence (the packet filter that silences a hung node) if this
/// many checks in a row find the fence closed. One check is made with each renewal of the address
/// lifetimes. A single closed fence is normal shortly before a holder's votes run out.
const CLOSED_CHECKS: u32 = 2;
/// If the fence (the packet filter that silences a hung node) blocks a held VIP this many times
/// within `BLOCK_PERIOD`, it does more harm than good, and the guard suspends it.
const MAX_BLOCKS: usize = 2;
const BLOCK_PERIOD: Duration = Duration::from_secs(30);

/// When a VIP is announced by gratuitous ARP or ND, counted from the takeover. Later announcements
/// replace lost ones, and correct neighbours that have received an old reply.
const ANNOUNCEMENTS: [Duration; 5] = [
    Duration::ZERO,
    Duration::from_millis(10),
    Duration::from_millis(100),
    Duration::from_secs(1),
    Duration::from_secs(5),
];
/// The time between a held VIP's gratuitous ARP or ND announcements once the series of
/// [`ANNOUNCEMENTS`] is over.
const REMINDER_INTERVAL: Duration = Duration::from_secs(60);
/// The shortest time between the starts of two series of gratuitous ARP or ND announcements for a
/// VIP.
const SERIES_INTERVAL: Duration = Duration::from_secs(1);

/// The guard's state of one configured VIP.
#[derive(Debug, Clone)]
pub struct GuardedVip {
    /// The VIP's settings, as the daemon has sent them.
    pub config: GuardVip,
    /// The deadlines and the election term with which this node holds the VIP; `None` while it
    /// doesn't.
    pub(super) hold: Option<Hold>,
    /// The election term in which this node last held the VIP, once that has ended. Late renewals
    /// for this term are refused.
    pub(super) ended_term: Option<u32>,
    /// The VIP is *hidden*: this node has connections of it without holding it. The kernel has the
    /// addresses on the loopback interface, and doesn't answer ARP or ND for them.
    pub is_hidden: bool,
    /// Until when the kernel surely keeps the VIP's addresses on the loopback interface, while this
    /// node serves connections without holding the VIP. Zero before the first renewal of their
    /// lifetime.
    pub(super) hidden_until: Time,
    /// When this node released the VIP or ended its draining. `None` again once no late packets for
    /// the VIP are expected.
    pub(super) left_at: Option<Time>,
    /// Until when the kernel can keep addresses that it has refused to remove.
    pub(super) lingers_until: Option<Time>,
    /// This node's place in the chain of nodes that pass the VIP's packets on, as the daemon has
    /// last ordered it.
    pub(super) ring: Ring,
    pub(super) spread_check: SpreadCheck,
    /// With `announce = "route"`: until when this node keeps the VIP's route announced without
    /// holding the VIP.
    pub(super) routed_until: Option<Time>,
    /// When the last ICMP echo request was sent to the VIP.
    pinged_at: Option<Time>,
    /// When the last ICMP echo reply arrived.
    ping_answered_at: Option<Time>,
    /// The other machines that have sent ARP or ND probes for the VIP, and when each last did.
    competitors: BTreeMap<Mac, Time>,
    /// The recent times at which the fence (the packet filter for hung nodes) blocked the VIP,
    /// although the daemon was running and renewing it.
    blocks: Vec<Time>,
    pub(super) is_fence_suspended: bool,
}

impl GuardedVip {
    pub(super) fn new(config: GuardVip, leased_until: Time, now: Time) -> Self {
        let InheritedVip {
            hold,
            is_hidden,
            ring,
            peer,
            routed_until,
        } = config.inherited;
        Self {
            hold: hold.map(|hold| Hold::from_previous_guard(hold, leased_until, now)),
            ended_term: None,
            is_hidden: is_hidden && hold.is_none() && !config.is_owner,
            hidden_until: Time::ZERO,
            left_at: None,
            lingers_until: None,
            ring,
            spread_check: SpreadCheck::new(peer),
            routed_until: routed_until.filter(|until| now < *until),
            pinged_at: None,
            ping_answered_at: None,
            competitors: BTreeMap::new(),
            blocks: Vec::new(),
            is_fence_suspended: false,
            config,
        }
    }

    /// With `active = "all"`: whether this node gets new clients of a VIP that it doesn't hold.
    pub fn shares_new_clients(&self) -> bool {
        self.is_hidden && self.ring.shares_new_clients
    }

    /// Whether the guard has accepted an order to hold the VIP and has not ended it yet, even if
    /// the order's deadline has passed.
    pub fn has_hold(&self) -> bool {
        self.hold.is_some()
    }

    /// Whether this node holds the VIP, and the deadline has not passed.
    pub fn is_held(&self, now: Time) -> bool {
        self.hold.as_ref().is_some_and(|hold| now < hold.until)
    }

    /// Whether the kernel has the addresses, but must not answer ARP requests for them.
    pub fn needs_hiding_from_arp(&self) -> bool {
        self.is_hidden
            || self.lingers_until.is_some() && self.hold.is_none() && !self.config.is_owner
    }

    /// Whether the VIP needs the firewall rules that pass packets of unknown connections between
    /// nodes. It does while it drains, here or on other nodes, and just after it has left this
    /// node.
    pub fn needs_rules_to_pass_on_packets(&self) -> bool {
        self.is_hidden
            || self.left_at.is_some()
            || self.place_in_packet_passing_ring().next.is_some()
    }

    /// The addresses at which the programs on this node reach the holder, although the kernel has
    /// them itself. IPv6 programs can't, because the kernel chooses the VIP as their source.
    pub fn addresses_routed_to_holder(&self) -> impl Iterator<Item = IpAddr> {
        let is_former_holder = self.is_hidden && !self.config.is_all_active;
        let applies = is_former_holder && !self.config.is_routed && self.ring.next.is_some();
        let addresses = self.config.addresses.iter().copied();
        addresses.filter(move |address| applies && address.is_ipv4())
    }

    /// The kinds of TCP connections in the daemon's order `reset` that may be reset in the VIP's
    /// present state. Local clients of the VIP are reset only while this node has the addresses,
    /// because otherwise their connections to the holder still work. Local servers' connections are
    /// not reset while this node holds the VIP, because such an order is from before the takeover.
    pub fn applicable_resets(&self, reset: ConnectionsToReset) -> ConnectionsToReset {
        reset
            & ConnectionsToReset {
                stranded: self.has_hold() || self.is_hidden,
                local_ports: !self.has_hold(),
                other_ports: !self.has_hold(),
            }
    }

    /// This node's place in the VIP's ring, the chain of nodes that pass each other the packets of
    /// their connections. A node that neither holds nor drains the VIP is in no ring.
    pub fn place_in_packet_passing_ring(&self) -> Ring {
        if self.hold.is_some() || self.is_hidden {
            self.ring
        } else {
            Ring::default()
        }
    }

    /// Whether the VIP's interface keeps the addresses although this node doesn't hold the VIP, so
    /// that a routing daemon keeps announcing the route (`announce = "route"`).
    pub fn is_routed_without_hold(&self) -> bool {
        self.is_hidden && self.routed_until.is_some()
    }

    /// How long the fence (the packet filter that silences a hung node) lets the VIP's packets
    /// pass, unless a multicast advertisement extends that. `None` if this node doesn't hold the
    /// VIP, which then needs no fence.
    pub fn fence_open_for(&self, now: Time) -> Option<Duration> {
        let hold = self.hold.as_ref()?;
        // The hold has expired, but the kernel still has the addresses. Another node may have them
        // too, so the fence has to be closed.
        if now >= hold.until || self.is_fence_suspended {
            return Some(Duration::ZERO);
        }
        // Use the ordered end of the hold, even if the address's lease ends earlier: the lease may
        // still be renewed.
        Some(hold.fence_closes_at.since(now))
    }

    pub(super) fn clear_expired_release_timers(&mut self, now: Time) {
        self.left_at
            .take_if(|left_at| now.since(*left_at) >= LATE_PACKETS);
        self.lingers_until.take_if(|until| now >= *until);
    }

    /// Starts the series of gratuitous ARP or ND announcements again if this node holds the VIP;
    /// see [`GratuitousAnnouncements::restart_series`].
    pub(super) fn announce_again(&mut self, restart: bool, now: Time) {
        self.hold
            .iter_mut()
            .for_each(|hold| hold.announcements.restart_series(restart, now));
    }

    /// If a gratuitous ARP or ND announcement of the VIP is due, counts it as sent and returns
    /// whether it is the first one since the takeover. Otherwise returns `None`.
    pub(super) fn take_due_announcement(&mut self, now: Time) -> Option<bool> {
        let hold = self
            .hold
            .as_mut()
            .filter(|hold| now < hold.until && now >= hold.announcements.next_at)?;
        Some(hold.announcements.record_sent(now))
    }

    /// Returns whether ICMP echo requests to the VIP are due, and if so counts them as sent.
    pub(super) fn take_due_ping(&mut self, now: Time) -> bool {
        let is_due = !is_more_recent_than(self.pinged_at, PING_INTERVAL, now);
        if is_due {
            self.pinged_at = Some(now);
        }
        is_due
    }

    pub(super) fn record_echo_reply(&mut self, now: Time) {
        // Ignore the reply unless a request was sent recently. It may have waited in the socket for
        // long, and then says nothing about now.
        if is_more_recent_than(self.pinged_at, PING_VALIDITY, now) {
            self.ping_answered_at = Some(now);
        }
    }

    /// Whether a machine that answers ARP or ND for the VIP also answers ICMP, and so really uses
    /// the address; see [`VipReport::Answered`].
    pub(super) fn has_recent_ping_reply(&self, now: Time) -> bool {
        // While the VIP drains here, the kernel drops ICMP replies from its address, because that
        // is a local one. So assume a reply. If that delays a takeover for long, the daemon ends
        // the draining (R16 of `PROTOCOL.md`).
        self.is_hidden || is_more_recent_than(self.ping_answered_at, PING_VALIDITY, now)
    }

    /// Records that another machine has sent an ARP or ND probe for the VIP, and so may be about to
    /// take it.
    pub(super) fn record_competing_probe(&mut self, mac: Mac, now: Time) {
        self.competitors.insert(mac, now);
        if self.competitors.len() > MAX_COMPETITORS {
            self.competitors.pop_last();
        }
    }

    /// Returns the MAC addresses of the machines that have just sent ARP or ND probes for the VIP,
    /// and clears the list.
    pub(super) fn take_recent_competing_probers(&mut self, now: Time) -> Vec<Mac> {
        let all = std::mem::take(&mut self.competitors).into_iter();
        all.filter(|(_, at)| now.since(*at) < COMPETITOR_MEMORY)
            .map(|(mac, _)| mac)
            .collect()
    }

    /// Whether the fence (the packet filter that silences a hung node) is switched off for this
    /// VIP. The guard suspends it if the multicast advertisements that keep it open don't leave the
    /// interface, and resumes it when one does.
    pub fn is_fence_suspended(&self) -> bool {
        self.is_fence_suspended
    }

    /// Records that the fence (the packet filter for hung nodes) has blocked the VIP although the
    /// daemon keeps renewing it. Returns whether that has happened so often that the fence should
    /// be suspended.
    pub(super) fn record_unexpected_fence_block(&mut self, now: Time) -> bool {
        record_and_count_recent(&mut self.blocks, BLOCK_PERIOD, now) >= MAX_BLOCKS
    }
}

/// Whether `time` is less than `period` ago.
fn is_more_recent_than(time: Option<Time>, period: Duration, now: Time) -> bool {
    time.is_some_and(|time| now.since(time) < period)
}

/// Adds `now` to the times, removes those older than `period`, and counts the rest.
pub fn record_and_count_recent(times: &mut Vec<Time>, period: Duration, now: Time) -> usize {
    times.retain(|time| now.since(*time) <= period);
    times.push(now);
    times.len()
}

/// This node's time-limited right to have a VIP's addresses, from the daemon's order until the
/// guard removes them. The daemon has to keep renewing it.
#[derive(Debug, Clone)]
pub(super) struct Hold {
    /// The deadline: the guard removes the addresses then, unless the daemon renews the hold.
    until: Time,
    /// The deadline that the daemon has ordered for the VIP. It is later than `until` if the
    /// addresses' lifetime in the kernel ends before it.
    ordered_until: Time,
    /// When the fence (the packet filter that silences a hung node) begins to drop the VIP's
    /// packets: a little after the latest deadline that the daemon has ordered.
    fence_closes_at: Time,
    /// The VIP was taken over from the previous guard, and its fence (the packet filter for hung
    /// nodes) may have closed while this guard started. The daemon's multicast advertisements only
    /// keep an open fence open, so the guard has to reopen it.
    pub(super) may_be_closed: bool,
    /// The election term in which this node holds the VIP.
    pub(super) term: u32,
    pub(super) announcements: GratuitousAnnouncements,
    /// Until when the kernel surely keeps the addresses without another renewal.
    leased_until: Time,
    /// How many checks in a row have found that the fence (the packet filter for hung nodes) drops
    /// the VIP's packets.
    closed_checks: u32,
}

impl Hold {
    /// Starts to hold a VIP until the ordered deadline. The kernel adds the addresses after `now`,
    /// and keeps them until `leased_until`.
    pub(super) fn new(ordered_until: Time, term: u32, leased_until: Time, now: Time) -> Self {
        let until = ordered_until.min(leased_until);
        let announcements = GratuitousAnnouncements::start(now);
        let fence_closes_at = ordered_until + FENCE_MARGIN;
        Self {
            until,
            ordered_until,
            fence_closes_at,
            may_be_closed: false,
            term,
            announcements,
            leased_until,
            closed_checks: 0,
        }
    }

    /// Continues to hold a VIP that the previous guard process held. The daemon may have hung since
    /// it started this guard, so the fence (the packet filter for hung nodes) closes no later than
    /// it would have before. Only a renewal by the daemon extends that time.
    fn from_previous_guard(inherited: InheritedHold, leased_until: Time, now: Time) -> Self {
        let hold = Self::new(inherited.until, inherited.term, leased_until, now);
        let fence_closes_at = hold.fence_closes_at.min(inherited.fence_closes_at);
        Self {
            fence_closes_at,
            may_be_closed: fence_closes_at < inherited.until,
            ..hold
        }
    }

    /// Starts the gratuitous ARP or ND announcements after the kernel has added the VIP's
    /// addresses, and returns the report for the daemon.
    pub(super) fn confirm_addresses_added(&mut self, now: Time) -> VipReport {
        self.announcements = GratuitousAnnouncements::start(now);
        self.to_held_report()
    }

    pub(super) fn deadline(&self) -> Time {
        self.until
    }

    /// Moves the time at which the guard removes the VIP's addresses to `until`, but never back,
    /// and not beyond the addresses' lifetime in the kernel.
    pub(super) fn extend_deadline(&mut self, until: Time, term: u32) {
        self.ordered_until = self.ordered_until.max(until);
        self.fence_closes_at = self.fence_closes_at.max(until + FENCE_MARGIN);
        self.until = self.ordered_until.min(self.leased_until);
        self.term = term;
    }

    pub(super) fn to_held_report(&self) -> VipReport {
        VipReport::Held {
            until: self.until,
            term: self.term,
        }
    }

    /// Records that the kernel has renewed the lifetime of the VIP's addresses. The old lifetime
    /// may have cut the daemon's deadline short, as happens after a process pause. Then the
    /// deadline is extended, and a report for the daemon is returned.
    pub(super) fn record_address_lifetime_renewal(
        &mut self,
        leased_until: Time,
        now: Time,
    ) -> Option<VipReport> {
        self.leased_until = self.leased_until.max(leased_until);
        (now < self.until && self.until < self.ordered_until).then(|| {
            self.until = self.ordered_until.min(self.leased_until);
            self.to_held_report()
        })
    }

    /// Records whether a check has found the VIP's fence (the packet filter for hung nodes) open.
    /// Returns whether enough checks in a row have found it closed to count the VIP as blocked.
    pub(super) fn record_fence_check(&mut self, fence_is_open: bool) -> bool {
        self.closed_checks = if fence_is_open {
            0
        } else {
            self.closed_checks + 1
        };
        self.closed_checks >= CLOSED_CHECKS
    }
}

/// The schedule of a held VIP's gratuitous ARP or ND announcements.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct GratuitousAnnouncements {
    series_started: Time,
    sent_in_series: usize,
    next_at: Time,
    /// No announcement was sent since the takeover.
    is_first: bool,
}

impl GratuitousAnnouncements {
    /// The schedule of gratuitous ARP or ND announcements after a takeover at `now`. The first one
    /// is due at once.
    pub(super) fn start(now: Time) -> Self {
        Self {
            series_started: now,
            sent_in_series: 0,
            next_at: now,
            is_first: true,
        }
    }

    /// Starts the series of announcements again, because neighbours may have lost or changed their
    /// ARP or ND entries.
    ///
    /// A series that has just started continues, unless `restart` is set. Otherwise two holders
    /// that react to each other's announcements would announce without end.
    pub(super) fn restart_series(&mut self, restart: bool, now: Time) {
        if restart || now.since(self.series_started) >= SERIES_INTERVAL {
            *self = Self {
                is_first: self.is_first,
                ..Self::start(now)
            };
        }
    }

    pub(super) fn next_due_at(&self) -> Time {
        self.next_at
    }

    /// Schedules the next gratuitous ARP or ND announcement after one was sent. Returns whether the
    /// sent one was the first since the takeover.
    pub(super) fn record_sent(&mut self, now: Time) -> bool {
        self.sent_in_series += 1;
        self.next_at = match ANNOUNCEMENTS.get(self.sent_in_series) {
            Some(offset) => (self.series_started + *offset).max(now),
            None => now + REMINDER_INTERVAL,
        };
        std::mem::replace(&mut self.is_first, false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: Time = Time::from_nanos(1_000_000_000);

    fn vip() -> GuardedVip {
        let (addresses, subnets, is_owner, interface, is_routed, inherited) = Default::default();
        let config = GuardVip {
            is_all_active: false,
            local_ports: [].into(),
            id: chinthe_model::VipId(1),
            addresses,
            subnets,
            is_owner,
            interface,
            is_routed,
            inherited,
        };
        GuardedVip::new(config, after(1900), START)
    }

    fn after(milliseconds: u64) -> Time {
        START + Duration::from_millis(milliseconds)
    }

    #[test]
    fn a_renewal_moves_the_deadline_forward_up_to_the_end_of_the_lease() {
        let mut hold = Hold::new(after(300), 1, after(1900), START);
        hold.extend_deadline(after(400), 2);
        assert_eq!(
            hold.to_held_report(),
            VipReport::Held {
                until: after(400),
                term: 2
            }
        );
        hold.extend_deadline(after(350), 2);
        assert_eq!(
            hold.deadline(),
            after(400),
            "an earlier deadline changes nothing"
        );
        hold.extend_deadline(after(10_000), 2);
        assert_eq!(hold.deadline(), after(1900));
        assert_eq!(
            hold.record_address_lifetime_renewal(after(2400), after(500)),
            Some(VipReport::Held {
                until: after(2400),
                term: 2
            })
        );
        assert_eq!(
            hold.record_address_lifetime_renewal(after(4300), after(2400)),
            None,
            "a hold that has ended stays so"
        );
    }

    #[test]
    fn a_vip_is_not_held_from_its_deadline_on() {
        let mut vip = vip();
        assert!(!vip.is_held(START));
        vip.hold = Some(Hold::new(after(300), 1, after(1900), START));
        assert!(vip.is_held(after(299)));
        assert!(!vip.is_held(after(300)));
    }

    #[test]
    fn the_latest_competitors_are_reported_once_and_only_the_lowest_of_too_many() {
        let mut vip = vip();
        vip.record_competing_probe(Mac([1; 6]), after(0));
        vip.record_competing_probe(Mac([2; 6]), after(50));
        assert_eq!(vip.take_recent_competing_probers(after(100)), [Mac([2; 6])]);
        assert!(vip.take_recent_competing_probers(after(100)).is_empty());
        (0..=255)
            .rev()
            .for_each(|number| vip.record_competing_probe(Mac([number; 6]), after(200)));
        assert_eq!(
            vip.take_recent_competing_probers(after(200)),
            [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15].map(|n| Mac([n; 6]))
        );
    }

    #[test]
    fn a_vip_is_announced_after_0_10_and_100_ms_and_1_and_5_s_and_then_every_minute() {
        let mut announcements = GratuitousAnnouncements::start(START);
        let mut times = Vec::new();
        for _ in 0..8 {
            let at = announcements.next_due_at();
            times.push(at.since(START).as_millis());
            assert_eq!(
                announcements.record_sent(at),
                times.len() == 1,
                "only one is the first"
            );
        }
        assert_eq!(times, [0, 10, 100, 1000, 5000, 65_000, 125_000, 185_000]);
    }

    #[test]
    fn a_series_of_announcements_is_repeated_at_most_every_second() {
        let mut announcements = GratuitousAnnouncements::start(START);
        announcements.record_sent(START);
        announcements.restart_series(false, after(5));
        assert_eq!(
            announcements.next_due_at(),
            after(10),
            "the current series continues"
        );
        announcements.restart_series(false, after(1000));
        assert_eq!(announcements.next_due_at(), after(1000));
        assert!(
            !announcements.record_sent(after(1000)),
            "this is not the first since the takeover"
        );
    }

    #[test]
    fn a_series_that_is_started_anew_begins_immediately() {
        let mut announcements = GratuitousAnnouncements::start(START);
        announcements.record_sent(START);
        announcements.restart_series(true, after(2));
        assert_eq!(announcements.next_due_at(), after(2));
        announcements.record_sent(after(2));
        assert_eq!(announcements.next_due_at(), after(12));
    }
}
