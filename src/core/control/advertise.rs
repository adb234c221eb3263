//! When this node advertises its state, and what the advertisement contains.
//!
//! With N nodes the number of advertisements grows with N². In a large cluster a node advertises
//! less often while no other node waits for it, and announces the longer interval, so that the
//! others adapt their timeouts. It still sends every change at once, and a holder advertises at
//! every interval. In a cluster of any size, a backup omits most advertisements while nothing
//! changes: see `rest`.
//!
//! In a small cluster the backups advertise right after the holder. The holder's advertisement
//! wakes all nodes anyway, and they then handle all advertisements together.
//!
//! A holder also sends each advertisement by multicast. That *beacon* keeps its
//! [fence](chinthe_election::guard) open.

use std::collections::BTreeSet;
use std::time::Duration;

use super::rest::{Rest, RestingState, may_be_quiet};
use crate::limits::ConnectionLimits;
use crate::local::NodeState;
use crate::model::timing::HOLD_RENEWAL;
use crate::model::{
    Advertisement, Extension, Incarnation, ListenerState, Listeners, MemberId, Message, Time,
    VipState, wildcard,
};
use crate::output::{Effects, Output};
use crate::vip::VipInstance;
use chinthe_election::guard::VipOrder;
use chinthe_election::members::QUIET_INTERVAL;

/// How much longer than an interval a backup waits for the holder's advertisement, in tenths of an
/// interval. A backup sends its own advertisement right after the holder's, so that the nodes wake
/// only once.
const WAIT_FOR_HOLDER: u32 = 1;
/// How much earlier than after an interval a backup may advertise together with the holder, in
/// tenths of an interval. The value is low because there may be several holders.
const EARLY_WITH_HOLDER: u32 = 2;
/// The longest advertised interval, as a multiple of the configured one.
const LONGEST_INTERVAL: u32 = 5;
/// The least gain for which the guard is ordered to keep the fence open for longer. Such an order is
/// needed while late votes prevent the beacons. Usually the next votes allow one within a millisecond.
const FENCE_STEP: Duration = Duration::from_millis(50);

/// The schedule of this node's advertisements, and of the renewals of its holds.
#[derive(Debug, Clone, Default)]
pub(super) struct Advertiser {
    /// The time between two regular advertisements, of which a quiet node omits most. Longer than the
    /// configured interval for a backup in a large cluster.
    interval: Duration,
    rest: Rest,
    /// The id of this run of the node's guard process, which may resign on the daemon's behalf.
    guard: Incarnation,
    /// The number of the last advertisement that went to all members.
    pub(super) broadcast_sequence: u64,
    /// When the next regular advertisement is due.
    advertise_at: Time,
    /// The next regular advertisement follows a holder's, which has just arrived.
    follows_holder: bool,
    /// A beacon has to be sent as soon as one is allowed. With a long interval, the fence would
    /// close before the next regular one.
    owes_beacon: bool,
    /// When another node last advertised that it holds a VIP.
    holder_seen_at: Option<Time>,
    /// When the holds have to be renewed next.
    renew_holds_at: Time,
    /// The members that get a unicast advertisement after the next decision, for example as the
    /// reply to a query.
    awaiting_reply: BTreeSet<MemberId>,
}

/// Whether this node may send a beacon: if it holds a VIP, and the majority's votes, where needed,
/// outlast the time for which the beacon opens the fence.
pub(super) fn may_send_beacon(node: &NodeState, vips: &[VipInstance], now: Time) -> bool {
    let mut held = vips.iter().filter(|vip| vip.is_holding()).peekable();
    let fence_closes_at = now + node.timing.fence_open_time();
    let is_granted = |vip: &VipInstance| {
        node.quorum
            .as_ref()
            .is_none_or(|quorum| quorum.granted_until(vip.addresses()) >= fence_closes_at)
    };
    held.peek().is_some() && held.all(is_granted)
}

/// Whether this node sends beacons although it holds no VIP, because it
/// may still have connections of one. A holder whose firewall drops the unicast messages would
/// otherwise count this node as dead, and reset those connections.
///
/// Such a beacon must not unblock any address, so it is sent only after this node's fence has
/// closed. With a majority none is sent: that holder loses its votes before it resets anything, and
/// the end of its fence must depend on its grants alone.
fn may_send_beacon_as_non_holder(node: &NodeState, vips: &[VipInstance], now: Time) -> bool {
    node.quorum.is_none()
        && node.fence.is_closed(now)
        && vips.iter().any(VipInstance::is_in_packet_passing_ring)
        && !vips.iter().any(VipInstance::holds_or_acquires)
}

impl Advertiser {
    pub(super) fn new(interval: Duration, now: Time) -> Self {
        Self {
            interval,
            advertise_at: now,
            renew_holds_at: now,
            ..Self::default()
        }
    }

    /// When [`advertise_and_renew_if_due`](Self::advertise_and_renew_if_due) has to be called next:
    /// for the next advertisement, or for the renewal of the holds.
    pub(super) fn deadline(&self) -> Time {
        self.next_advertisement_at().min(self.renew_holds_at)
    }

    fn next_advertisement_at(&self) -> Time {
        let of_rest = self.rest.deadline();
        of_rest.map_or(self.advertise_at, |at| at.min(self.advertise_at))
    }

    /// Whether an advertisement leaves in this round.
    pub(super) fn is_due(&self, now: Time, effects: &Effects) -> bool {
        effects.advertise_now || self.follows_holder || now >= self.advertise_at
    }

    /// Advertises the id of the guard that may resign for this node from now on.
    pub(super) fn record_guard(&mut self, guard: Incarnation, effects: &mut Effects) {
        self.guard = guard;
        effects.advertise_now = true;
    }

    pub(super) fn request_beacon(&mut self) {
        self.owes_beacon = true;
    }

    pub(super) fn request_reply(&mut self, to: MemberId) {
        self.awaiting_reply.insert(to);
    }

    /// Records a query. Its sender misses this node, or is about to hand a VIP over.
    pub(super) fn record_query(&mut self, from: MemberId) {
        self.rest.end();
        self.request_reply(from);
    }

    pub(super) fn cancel_replies(&mut self) {
        self.awaiting_reply.clear();
    }

    /// Sends a unicast advertisement to each member that waits for one. Queries that have arrived
    /// together need only one reply.
    pub(super) fn send_replies(
        &mut self,
        node: &mut NodeState,
        vips: &[VipInstance],
        now: Time,
        effects: &mut Effects,
    ) {
        for to in std::mem::take(&mut self.awaiting_reply) {
            let message = Message::Advertisement(self.next_unicast(node, vips, now));
            effects.push(Output::Send { to, message });
        }
    }

    /// Records that a holder's advertisement has just arrived. If this backup's next advertisement
    /// is nearly due, it becomes due now, so that the nodes handle both in one wake-up.
    pub(super) fn align_schedule_with_holder(
        &mut self,
        node: &NodeState,
        vips: &[VipInstance],
        now: Time,
    ) {
        self.holder_seen_at = Some(now);
        let nearly_due = now + node.timing.interval * (WAIT_FOR_HOLDER + EARLY_WITH_HOLDER) / 10;
        // The time of the round's decision is earlier than `now`. A deadline would need another round.
        self.follows_holder |=
            self.advertises_right_after_holder(node, vips, now) && self.advertise_at <= nearly_due;
    }

    /// Whether this backup sends its advertisements right after the holder's. It doesn't in a large
    /// cluster, where too many nodes would send at once.
    fn advertises_right_after_holder(
        &self,
        node: &NodeState,
        vips: &[VipInstance],
        now: Time,
    ) -> bool {
        self.holder_seen_at
            .is_some_and(|at| now.since(at) < node.timing.interval * 3 / 2)
            && self.interval == node.timing.interval
            && vips.iter().all(VipInstance::may_advertise_less_often)
    }

    /// Sends an advertisement, and orders the guard to renew the holds of this node's
    /// VIPs, each if it is due.
    pub(super) fn advertise_and_renew_if_due(
        &mut self,
        node: &mut NodeState,
        vips: &[VipInstance],
        limits: &mut ConnectionLimits,
        now: Time,
        effects: &mut Effects,
    ) {
        if std::mem::take(&mut self.follows_holder) {
            self.advertise_at = self.advertise_at.min(now);
        }
        let is_urgent = std::mem::take(&mut effects.advertise_now);
        if is_urgent {
            self.rest.end();
        }
        let is_due = is_urgent
            || now >= self.next_advertisement_at()
            || (self.owes_beacon && may_send_beacon(node, vips, now));
        // Holds are also renewed with every advertisement. Its beacon opens the fence, and a hold
        // should end just before that fence closes.
        if is_due || now >= self.renew_holds_at {
            self.renew_holds_at = now + HOLD_RENEWAL;
            renew_holds(node, vips, now, effects);
        }
        if !is_due {
            return;
        }
        let sends_beacon = may_send_beacon(node, vips, now);
        self.owes_beacon = !sends_beacon;
        if sends_beacon {
            node.fence.plan_beacon(now + node.timing.fence_open_time());
        }
        self.interval = interval_to_advertise(node, vips, now);
        limits.copy_reports_to_advertisement(node, now);
        let state = (self.interval < QUIET_INTERVAL && may_be_quiet(node, vips, now))
            .then(|| RestingState::new(self.current_advertisement(node, vips, now), node));
        if self.rest.needs_advertisement(state, node, now) {
            effects.push(Output::Advertise(self.next_broadcast(node, vips, now)));
        }
        self.schedule_next(node, vips, now);
    }

    /// Returns whether the advertisement that leaves now may also go out as a beacon. If the process
    /// has paused since the beacon was planned, the majority's votes can be too short by now, or the
    /// fence can have closed. The beacon is then still owed.
    pub(super) fn confirm_beacon_may_be_sent(
        &mut self,
        node: &mut NodeState,
        vips: &[VipInstance],
        now: Time,
    ) -> bool {
        let was_planned = node.fence.has_planned_beacon();
        let is_granted = may_send_beacon(node, vips, now);
        let leaves = node.fence.settle_beacon(is_granted, now);
        self.owes_beacon |= was_planned && !leaves;
        leaves || may_send_beacon_as_non_holder(node, vips, now)
    }

    /// Sets the time of the next regular advertisement. An extra advertisement doesn't shift the
    /// schedule, and missed ones are not sent later.
    fn schedule_next(&mut self, node: &NodeState, vips: &[VipInstance], now: Time) {
        let mut interval = self.interval;
        if self.advertises_right_after_holder(node, vips, now) {
            interval += node.timing.interval * WAIT_FOR_HOLDER / 10;
        }
        while self.advertise_at <= now {
            self.advertise_at = (self.advertise_at + interval).max(now + interval / 2);
        }
        // Don't wait for longer than one interval, which may have just become shorter.
        self.advertise_at = self.advertise_at.min(now + interval);
    }

    /// Builds the next advertisement to all members. Its `broadcast_sequence` lets them measure the
    /// packet loss.
    pub(super) fn next_broadcast(
        &mut self,
        node: &mut NodeState,
        vips: &[VipInstance],
        now: Time,
    ) -> Advertisement {
        self.broadcast_sequence += 1;
        Advertisement {
            broadcast_sequence: Some(self.broadcast_sequence),
            ..self.next_unicast(node, vips, now)
        }
    }

    /// Builds an advertisement for a single member, with the next sequence number.
    pub(super) fn next_unicast(
        &self,
        node: &mut NodeState,
        vips: &[VipInstance],
        now: Time,
    ) -> Advertisement {
        node.sequence += 1;
        self.current_advertisement(node, vips, now)
    }

    /// Builds an advertisement of this node's present state without using up a sequence number: it
    /// has that of the last advertisement.
    pub(super) fn current_advertisement(
        &self,
        node: &NodeState,
        vips: &[VipInstance],
        now: Time,
    ) -> Advertisement {
        Advertisement {
            sequence: node.sequence,
            broadcast_sequence: None,
            name: node.settings.name.clone(),
            version: node.settings.version.clone(),
            config: node.settings.config,
            interval: if self.rest.announces_quiet() {
                QUIET_INTERVAL
            } else {
                self.interval
            },
            hang_timeout: node.timing.hang_timeout,
            wall_clock: 0,
            wall_clock_microseconds: 0,
            leaving: node.stop.is_some()
                && vips.iter().all(|vip| vip.state() == VipState::Initialize),
            guard: self.guard,
            guard_runs: node.guard_runs,
            indicators: node.results.reports_to_advertise(now).collect(),
            abilities: node.paths.abilities.clone(),
            vips: vips
                .iter()
                .map(|vip| vip.advertisement(&node.context(now)))
                .collect(),
            last_seen: node.members.last_seen_entries(node.timing.interval, now),
            findings: node.paths.findings.clone(),
            voters: node.settings.voters.clone().unwrap_or_default(),
            can_vote: node.can_vote,
            extension: Extension {
                listeners: listeners_to_advertise(node, vips),
                other_address: node.paths.host.other_address,
                drained_backends: node.drained_backends,
                backend_loads: node.backend_loads.clone(),
                newest_generation: node.files.newest_generation(),
                file_generations: node.files.generations_to_advertise(&node.members, now),
                unsteady_services: node.results.services_with_recent_check_failures(),
                steady_backends: node.services.steady_backends(node.peers(now)),
                lost_backends: node.services.lost_backends(),
                writers: node.writer_reports.clone(),
                only_multicast_from: node
                    .members
                    .received_only_by_multicast(now)
                    .map(|(id, _)| id)
                    .collect(),
            },
        }
    }
}

/// The states of this node's listening ports, for its advertisement. If a program that listened
/// only at a held VIP has crashed, the holder still reports that it binds only the VIP. Otherwise a
/// backup that starts meanwhile would count its own missing listener as a fault.
fn listeners_to_advertise(node: &NodeState, vips: &[VipInstance]) -> Listeners {
    let measured = &node.paths.host.listeners;
    let mut listeners = measured.clone();
    let held = vips.iter().filter(|vip| vip.is_holding());
    for &address in held.flat_map(|vip| &vip.candidate.path.bound_to_vip) {
        if measured.state_at(address) == Some(ListenerState::Missing) {
            listeners.0.insert(address, ListenerState::Missing);
            listeners
                .0
                .insert(wildcard(address), ListenerState::OnlyAtVip);
        }
    }
    listeners.truncated_for_advertisement()
}

/// Orders the guard to renew the holds of the VIPs that this node holds. Late votes can
/// prevent the beacons that keep the fence open. Then the order also keeps the fence open, for as
/// long as the present votes last.
fn renew_holds(node: &mut NodeState, vips: &[VipInstance], now: Time, effects: &mut Effects) {
    let held = vips.iter().filter(|vip| vip.is_holding());
    let holds: Vec<_> = held
        .map(|vip| {
            (
                vip,
                vip.election_situation(&node.context(now)).end_of_new_hold(),
            )
        })
        .collect();
    let Some(first_end) = holds.iter().map(|(_, until)| *until).min() else {
        return;
    };
    let opens_fence =
        !may_send_beacon(node, vips, now) && first_end > node.fence.closes_at() + FENCE_STEP;
    for (vip, until) in holds {
        effects.push(Output::Order(
            vip.id(),
            VipOrder::Hold {
                until,
                term: vip.term(),
                opens_fence,
            },
        ));
    }
    if opens_fence {
        node.fence.open_until(first_end);
    }
}

/// The interval until the next advertisement: longer for a backup in a large cluster.
fn interval_to_advertise(node: &NodeState, vips: &[VipInstance], now: Time) -> Duration {
    let interval = node.timing.interval;
    if !vips.iter().all(VipInstance::may_advertise_less_often) {
        return interval;
    }
    let others = node.members.alive_or_suspect(now).count();
    let factor = u32::try_from(others.div_ceil(node.settings.small_cluster_peers.max(1)))
        .unwrap_or(u32::MAX);
    let longer = interval * factor.clamp(1, LONGEST_INTERVAL);
    // With a majority, a node claims a VIP only if recent advertisements show that a majority
    // receives it (R15 of `PROTOCOL.md`). So the interval must stay well below the grant time.
    if node.quorum.is_some() {
        longer.min(node.timing.vote_validity() / 5).max(interval)
    } else {
        longer
    }
}

#[cfg(test)]
mod tests {
    use crate::PeerInput;
    use crate::VipInput;
    use std::net::{IpAddr, Ipv4Addr};

    use super::*;
    use crate::{
        Core, Input, LastSeen, LinkState, Mac, MemberId, Message, PreemptPolicy, ProbeMethod,
        Resignation, Settings, VipAdvertisement, VipId, VipSettings, ideal_guard_reply,
    };

    const VIP: VipId = VipId(1);
    const INTERVAL: Duration = Duration::from_millis(100);
    const ME: u64 = 999;
    /// The id of the first holder. It has the highest address.
    const HOLDER: u64 = 1000;

    fn address(host: u64) -> IpAddr {
        Ipv4Addr::from(0x0a00_0000 + u32::try_from(host).expect("a small number")).into()
    }

    /// The advertisement of another node.
    fn advertisement(sequence: u64, is_holder: bool) -> Advertisement {
        Advertisement {
            sequence,
            broadcast_sequence: Some(sequence),
            interval: INTERVAL,
            guard_runs: true,
            hang_timeout: Duration::from_millis(250),
            vips: vec![VipAdvertisement {
                vip: VIP,
                state: if is_holder {
                    VipState::Active
                } else {
                    VipState::Backup
                },
                effective_priority: 50,
                term: u32::from(is_holder),
                ..VipAdvertisement::default()
            }],
            ..Advertisement::default()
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
        /// What the other nodes report about the receipt of this one.
        last_seen: Vec<LastSeen>,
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
                kept_override_ends: 500,
                config: [0; 8],
                voters: None,
                hang_timeout: Duration::from_millis(250),
                witness: false,
                expected_peers: 0,
                small_cluster_peers: 10,
                named_nodes: Vec::new(),
                disabled_backends: Vec::new(),
                vips: vec![VipSettings {
                    id: VIP,
                    name: "web".into(),
                    addresses: Vec::new(),
                    base_priority: 100,
                    advertisement_interval: INTERVAL,
                    dead_interval: None,
                    preempt_policy: PreemptPolicy::default(),
                    probe_method: ProbeMethod::Arp,
                    leader: None,
                    has_notify: false,
                    notify_timeout: Duration::from_secs(60),
                    follows_primary: false,
                    drain_timeout: None,
                    is_all_active: false,
                    spreads_by_source: false,
                    path_check: None,
                    highest_priority: 0,
                    checks_spreading: false,
                    services: vec![crate::ServiceId(1)],
                    local_ports: Vec::new(),
                    is_routed: false,
                    track: Vec::new(),
                }],
                services: Vec::new(),
                checks: Vec::new(),
            };
            let now = Time::from_nanos(1_000_000_000);
            let mut core = Core::new(settings, now);
            core.handle(
                Input::Vip(
                    VIP,
                    VipInput::Link {
                        state: LinkState::Up,
                        mac: Mac::default(),
                    },
                ),
                now,
            );
            core.handle(Input::Vip(VIP, VipInput::Gateway { answers: None }), now);
            let others = (1..count).chain([HOLDER]).collect();
            Self {
                core,
                now,
                others,
                has_holder: true,
                offset: Duration::ZERO,
                last_seen: Vec::new(),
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
                if (self.now - self.offset)
                    .as_nanos()
                    .is_multiple_of(100_000_000)
                {
                    self.sequence += 1;
                    for other in self.others.clone() {
                        let is_holder = other == HOLDER && self.has_holder;
                        let advertisement = Advertisement {
                            last_seen: self.last_seen.clone(),
                            ..advertisement(self.sequence, is_holder)
                        };
                        self.receive(other, Message::Advertisement(advertisement));
                    }
                }
                self.now = self.now + Duration::from_millis(10);
                self.core.decide(self.now);
                self.carry_out_outputs();
            }
        }

        fn receive(&mut self, from: u64, message: Message) {
            let (from, address) = (MemberId(from), address(from));
            self.handle(Input::Peer(PeerInput::Received {
                from,
                address,
                incarnation: Incarnation::default(),
                message,
                age: Duration::ZERO,
            }));
        }

        /// Handles an input. The guard holds the VIP at once when it is asked to.
        fn handle(&mut self, input: Input) {
            self.core.handle(input, self.now);
            self.carry_out_outputs();
        }

        fn carry_out_outputs(&mut self) {
            while let Some(output) = self.core.poll_output() {
                match output {
                    Output::Advertise(advertisement) => {
                        self.sent.push((self.now, advertisement.interval));
                    }
                    other => {
                        if let Some(input) = ideal_guard_reply(&other) {
                            self.core.handle(input, self.now);
                        }
                    }
                }
            }
        }

        fn longest_silence(&self) -> Duration {
            self.sent
                .windows(2)
                .map(|two| two[1].0.since(two[0].0))
                .max()
                .unwrap_or(Duration::MAX)
        }
    }

    #[test]
    fn a_backup_in_a_large_cluster_advertises_less_often_and_announces_the_longer_interval() {
        for (others, intervals) in [(2, 1), (10, 1), (11, 2), (25, 3), (100, 5)] {
            let mut backup = Backup::with_others(others);
            backup.run_for(3);
            assert_eq!(
                backup.longest_silence(),
                INTERVAL * intervals,
                "{others} other nodes"
            );
            assert!(
                backup
                    .sent
                    .iter()
                    .all(|(_, interval)| *interval == INTERVAL * intervals)
            );
        }
    }

    #[test]
    fn a_backup_is_quiet_only_beside_nodes_that_confirm_its_longer_interval() {
        for (age, count, announced) in [
            (Duration::ZERO, 1, QUIET_INTERVAL),
            (INTERVAL * 9 / 10, 10, INTERVAL),
        ] {
            let mut backup = Backup::with_others(1);
            let (member, address) = (MemberId(ME), address(ME));
            backup.last_seen = vec![LastSeen {
                member,
                address,
                age,
            }];
            backup.run_for(8);
            let intervals: Vec<_> = backup.sent.iter().map(|(_, interval)| *interval).collect();
            assert_eq!(intervals, vec![announced; count]);
        }
    }

    #[test]
    fn a_backup_advertises_together_with_the_holder_and_soon_after_it_falls_silent() {
        for offset in (0..100).step_by(10).map(Duration::from_millis) {
            let mut backup = Backup::with_others(2);
            backup.offset = offset;
            backup.run_for(3);
            let is_with_holder = |at: Time| (at - offset).as_nanos().is_multiple_of(100_000_000);
            assert!(
                backup.sent.iter().all(|(at, _)| is_with_holder(*at)),
                "{offset:?}: {:?}",
                backup.sent
            );
            assert_eq!(
                (backup.sent.len(), backup.longest_silence()),
                (10, INTERVAL)
            );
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
        let resignation = Resignation {
            id: 1,
            vip: VIP,
            term: 1,
            successor: Some(MemberId(ME)),
        };
        backup.receive(HOLDER, Message::Resignation(resignation));
        backup.has_holder = false;
        let (_, interval) = *backup
            .sent
            .last()
            .expect("a node that acquires a VIP advertises at once");
        assert_eq!(interval, INTERVAL);
        let started_at = backup.now;
        backup.run_for(1);
        assert_eq!(backup.core.vips()[0].state(), VipState::Active);
        assert!(backup.sent[0].0.since(started_at) <= INTERVAL);
        assert!(backup.longest_silence() <= INTERVAL);
        assert!(
            backup
                .sent
                .iter()
                .all(|(_, interval)| *interval == INTERVAL)
        );
    }
}
