//! When this node advertises its state, and what the advertisement contains.
//!
//! With N nodes the number of advertisements grows with N². In a large cluster a node advertises less often while no
//! other node waits for it, and announces the longer interval, so that the others adapt their timeouts. It still sends
//! every change at once, and a holder advertises at every interval.
//!
//! In a small cluster the backups advertise right after the holder. The holder's advertisement wakes all nodes anyway,
//! and they then handle all advertisements together.

use std::time::Duration;

use super::Core;
use super::event::Output;
use super::message::Advertisement;
use super::time::Time;
use super::timing::{HOLD_RENEWAL, hold_time};
use super::transition::VipState;
use super::vip::VipInstance;

/// How much longer than an interval a backup waits for the holder's advertisement, in tenths of an interval.
const WAIT_FOR_HOLDER: u32 = 1;
/// How much earlier than after an interval a backup may advertise together with the holder, in tenths of an interval.
/// The value is low because there may be several holders.
const EARLY_WITH_HOLDER: u32 = 2;
/// The longest advertised interval, as a multiple of the configured one.
const LONGEST_INTERVAL: u32 = 5;

impl Core {
    /// An advertisement for a node that has just appeared. The driver sends it at once.
    pub fn introduce(&mut self, now: Time) -> Advertisement {
        self.broadcast(now)
    }

    /// Advertises together with a holder whose advertisement has just arrived, if this node's next one is nearly due.
    pub(super) fn join_holder(&mut self, now: Time) {
        self.holder_seen_at = Some(now);
        let nearly_due = now + self.interval * (WAIT_FOR_HOLDER + EARLY_WITH_HOLDER) / 10;
        if self.joins_holder(now) && self.advertise_at <= nearly_due {
            self.advertise_at = self.advertise_at.min(now);
        }
    }

    /// Whether this node advertises together with a holder. In a large cluster too many nodes would send at once.
    fn joins_holder(&self, now: Time) -> bool {
        self.holder_seen_at.is_some_and(|at| now.since(at) < self.interval * 3 / 2)
            && self.advertised_interval == self.interval
            && self.vips.iter().all(VipInstance::is_passive)
    }

    /// Whether this node's beacons may be sent: it holds a VIP, and its grants last longer than a beacon keeps the fence
    /// open.
    pub fn may_beacon(&self, now: Time) -> bool {
        let mut held = (0..self.vips.len()).filter(|vip| self.vips[*vip].hold_until().is_some()).peekable();
        held.peek().is_some()
            && held.all(|vip| self.grants(vip, now).is_none_or(|grants| grants.allow_hold(now)))
    }

    /// Sends an advertisement and renews the holds, if they are due.
    pub(super) fn advertise_if_due(&mut self, now: Time) {
        self.advertise_now |= now >= self.advertise_at || (self.is_beacon_due && self.may_beacon(now));
        // Holds are also renewed with every beacon, because a hold has to end before the fence that the beacon opens.
        if self.advertise_now || now >= self.renew_holds_at {
            self.renew_holds(now);
        }
        if !std::mem::take(&mut self.advertise_now) {
            return;
        }
        self.is_beacon_due = !self.may_beacon(now);
        if !self.is_beacon_due {
            self.fence_opened_at = now;
        }
        self.advertised_interval = self.interval_to_advertise(now);
        let advertisement = self.broadcast(now);
        self.outputs.push_back(Output::Advertise(advertisement));
        self.schedule_next(now);
    }

    fn renew_holds(&mut self, now: Time) {
        self.renew_holds_at = now + HOLD_RENEWAL;
        for (index, vip) in self.vips.iter().enumerate() {
            if vip.hold_until().is_some() {
                let until = now + hold_time(self.interval);
                let until = self.grants(index, now).map_or(until, |grants| until.min(grants.until));
                self.outputs.push_back(Output::Hold { vip: vip.id(), until, term: vip.term() });
            }
        }
    }

    /// Keeps the regular schedule, also after an extra advertisement. Missed advertisements are not sent later.
    fn schedule_next(&mut self, now: Time) {
        let mut interval = self.advertised_interval;
        if self.joins_holder(now) {
            interval += self.interval * WAIT_FOR_HOLDER / 10;
        }
        while self.advertise_at <= now {
            self.advertise_at = (self.advertise_at + interval).max(now + interval / 2);
        }
        // The interval may have become shorter.
        self.advertise_at = self.advertise_at.min(now + interval);
    }

    /// The interval until the next advertisement: longer for a backup in a large cluster.
    fn interval_to_advertise(&self, now: Time) -> Duration {
        // Where a majority votes, a node is granted votes only if it has received a recent advertisement.
        if self.quorum.is_some() || !self.is_ready() || !self.vips.iter().all(VipInstance::is_passive) {
            return self.interval;
        }
        let others = self.members.alive_or_suspect(now).count();
        let factor =
            u32::try_from(others.div_ceil(self.settings.small_cluster_peers.max(1))).unwrap_or(u32::MAX);
        self.interval * factor.clamp(1, LONGEST_INTERVAL)
    }

    /// An advertisement to all members. Its number lets them measure the packet loss.
    fn broadcast(&mut self, now: Time) -> Advertisement {
        self.broadcast_sequence += 1;
        Advertisement { broadcast_sequence: Some(self.broadcast_sequence), ..self.advertisement(now) }
    }

    /// An advertisement to a single member.
    pub(super) fn advertisement(&mut self, now: Time) -> Advertisement {
        self.sequence += 1;
        if let Some(quorum) = &mut self.quorum {
            quorum.record_advertisement(self.sequence, now);
        }
        let vips =
            (0..self.vips.len()).map(|vip| self.vips[vip].advertisement(&self.election_context(vip, now)));
        Advertisement {
            sequence: self.sequence,
            broadcast_sequence: None,
            name: self.settings.name.clone(),
            version: self.settings.version.clone(),
            config: self.settings.config,
            interval: self.advertised_interval,
            wall_clock: 0,
            leaving: self.leaving && self.vips.iter().all(|vip| vip.state() != VipState::Active),
            guard: self.guard,
            vips: vips.collect(),
            last_seen: self.members.last_seen(now),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv4Addr};

    use super::*;
    use crate::{
        Incarnation, Input, LinkState, Mac, MemberId, Message, PreemptPolicy, ProbeMethod, Resignation,
        Settings, VipAdvertisement, VipId, VipSettings,
    };

    const VIP: VipId = VipId(1);
    const INTERVAL: Duration = Duration::from_millis(100);
    const ME: u64 = 999;
    /// The first holder. It has the highest address.
    const HOLDER: u64 = 1000;

    fn address(host: u64) -> IpAddr {
        Ipv4Addr::from(0x0a00_0000 + u32::try_from(host).expect("a small number")).into()
    }

    /// The advertisement of another node.
    fn advertisement(sequence: u64, is_holder: bool) -> Advertisement {
        Advertisement {
            sequence,
            broadcast_sequence: Some(sequence),
            name: "other".into(),
            version: String::new(),
            config: [0; 8],
            interval: INTERVAL,
            wall_clock: 0,
            leaving: false,
            guard: Incarnation::default(),
            vips: vec![VipAdvertisement {
                vip: VIP,
                state: if is_holder { VipState::Active } else { VipState::Backup },
                effective_priority: 50,
                preempt: true,
                term: u32::from(is_holder),
                mac: Mac::default(),
                suspects_holder: false,
                pinned: false,
                acquiring: false,
                reported_holder: None,
                address_answered: false,
                conflict: false,
                reached_backends: 0,
                backends_reached_ago: Some(Duration::ZERO),
                neighbour: None,
                draining: false,
                obstacle: None,
                delayed_hand_back: None,
            }],
            last_seen: Vec::new(),
        }
    }

    /// A backup in a cluster with a holder. More than ten other nodes are a large cluster.
    struct Backup {
        core: Core,
        now: Time,
        others: Vec<u64>,
        has_holder: bool,
        /// How long after each full interval the other nodes advertise.
        offset: Duration,
        sequence: u64,
        /// When this node advertised in the last second, and the interval that it announced.
        sent: Vec<(Time, Duration)>,
    }

    impl Backup {
        fn with_others(count: u64) -> Self {
            let settings = Settings {
                me: MemberId(ME),
                name: "me".into(),
                address: address(ME),
                version: String::new(),
                sync_timeout: Duration::ZERO,
                config: [0; 8],
                majority_of: None,
                witness: false,
                expected_peers: 0,
                small_cluster_peers: 10,
                vips: vec![VipSettings {
                    id: VIP,
                    name: "web".into(),
                    base_priority: 100,
                    advertisement_interval: INTERVAL,
                    preempt_policy: PreemptPolicy::default(),
                    probe_method: ProbeMethod::Arp,
                    leader: None,
                    track: Vec::new(),
                }],
                services: Vec::new(),
                checks: Vec::new(),
            };
            let now = Time::from_nanos(1_000_000_000);
            let mut core = Core::new(settings, now);
            core.handle(Input::Link { vip: VIP, state: LinkState::Up, mac: Mac::default() }, now);
            let others = (1..count).chain([HOLDER]).collect();
            Self {
                core,
                now,
                others,
                has_holder: true,
                offset: Duration::ZERO,
                sequence: 0,
                sent: Vec::new(),
            }
        }

        /// The other nodes advertise at every interval. This node handles a deadline every 10 ms.
        fn run_for(&mut self, seconds: u32) {
            for step in 0..seconds * 100 {
                if step % 100 == 0 {
                    self.sent.clear();
                }
                if (self.now - self.offset).as_nanos().is_multiple_of(100_000_000) {
                    self.sequence += 1;
                    for other in self.others.clone() {
                        let is_holder = other == HOLDER && self.has_holder;
                        self.receive(other, Message::Advertisement(advertisement(self.sequence, is_holder)));
                    }
                }
                self.now = self.now + Duration::from_millis(10);
                self.handle(Input::Deadline);
            }
        }

        fn receive(&mut self, from: u64, message: Message) {
            let (from, address) = (MemberId(from), address(from));
            self.handle(Input::Received { from, address, incarnation: Incarnation::default(), message });
        }

        /// Handles an input. The guard holds the VIP at once when it is asked to.
        fn handle(&mut self, input: Input) {
            self.core.handle(input, self.now);
            while let Some(output) = self.core.poll_output() {
                match output {
                    Output::Advertise(advertisement) => self.sent.push((self.now, advertisement.interval)),
                    Output::Hold { vip, until, .. } => self.core.handle(Input::Held { vip, until }, self.now),
                    _other => {}
                }
            }
        }

        fn longest_silence(&self) -> Duration {
            self.sent.windows(2).map(|two| two[1].0.since(two[0].0)).max().unwrap_or(Duration::MAX)
        }
    }

    #[test]
    fn a_backup_in_a_large_cluster_advertises_less_often_and_announces_the_longer_interval() {
        for (others, intervals) in [(2, 1), (10, 1), (11, 2), (25, 3), (100, 5)] {
            let mut backup = Backup::with_others(others);
            backup.run_for(3);
            assert_eq!(backup.longest_silence(), INTERVAL * intervals, "{others} other nodes");
            assert!(backup.sent.iter().all(|(_, interval)| *interval == INTERVAL * intervals));
        }
    }

    #[test]
    fn a_backup_advertises_together_with_the_holder_and_soon_after_it_falls_silent() {
        for offset in (0..100).step_by(10).map(Duration::from_millis) {
            let mut backup = Backup::with_others(2);
            backup.offset = offset;
            backup.run_for(3);
            let is_with_holder = |at: Time| (at - offset).as_nanos().is_multiple_of(100_000_000);
            assert!(backup.sent.iter().all(|(at, _)| is_with_holder(*at)), "{offset:?}: {:?}", backup.sent);
            assert_eq!((backup.sent.len(), backup.longest_silence()), (10, INTERVAL));
            let (last, _) = backup.sent[9];
            backup.others.clear();
            backup.run_for(1);
            assert_eq!(backup.sent[0].0.since(last), INTERVAL * 11 / 10);
        }
    }

    #[test]
    fn a_backup_in_a_large_cluster_advertises_at_every_interval_once_it_becomes_the_holder() {
        let mut backup = Backup::with_others(40);
        backup.run_for(3);
        assert_eq!(backup.longest_silence(), INTERVAL * 4);
        backup.sent.clear();
        let resignation = Resignation { id: 1, vip: VIP, term: 1, successor: Some(MemberId(ME)) };
        backup.receive(HOLDER, Message::Resignation(resignation));
        backup.has_holder = false;
        assert!(backup.sent.is_empty(), "messages that it has not handled yet may name a newer holder");
        backup.handle(Input::Deadline);
        let (_, interval) = *backup.sent.last().expect("a node that acquires a VIP advertises at once");
        assert_eq!(interval, INTERVAL);
        let started_at = backup.now;
        backup.run_for(1);
        assert_eq!(backup.core.vips()[0].state(), VipState::Active);
        assert!(backup.sent[0].0.since(started_at) <= INTERVAL);
        assert!(backup.longest_silence() <= INTERVAL);
        assert!(backup.sent.iter().all(|(_, interval)| *interval == INTERVAL));
    }
}
