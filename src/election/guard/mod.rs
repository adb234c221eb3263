//! The decisions of the guard, the privileged process that adds and removes the addresses of VIPs:
//! when the kernel has these addresses, and when it may answer for them.
//!
//! The guard process passes events to [`Guard::handle`], and carries out the actions of
//! [`Guard::next_action`] one after the other. Any action can take long, because other programs
//! lock the kernel, or because the process gets no CPU time. So the guard plans its work as steps,
//! and each step decides with the time at which the step before it has finished. `steps.rs` has
//! their sequences.
//!
//! The *fence* is a packet filter that drops a VIP's packets unless the daemon keeps it open, so it
//! silences a node that hangs. A *hidden* VIP is on the loopback interface, and gets no answer to ARP
//! or ND. A released VIP stays hidden while it *drains*, so that its connections continue.
//!
//! The guard regularly renews the *leases*, which are the lifetimes of the addresses in the kernel.
//! That renewal is the guard's *tick*. All other periodic work follows the tick, so that an idle
//! guard wakes rarely.

mod index;
mod interface;
mod protocol;
mod reachability;
mod ring;
mod spread_check;
mod steps;
mod vip;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use chinthe_model::timing::{GUARD_HEARTBEAT, LEASE_RENEWAL, Timing};
use chinthe_model::{Time, VipId};

use self::spread_check::{PassedOnPackets, SpreadCheck};
use self::steps::{NewHold, PlannedStep, RemovalReason};

pub use self::index::{AddressRange, InterfaceIndex, VipIndex};
pub use self::interface::{GuardAction, GuardEvent};
pub use self::protocol::{
    ConnectionsToReset, GuardVip, InheritedHold, InheritedVip, OptionalKernelFeature, ProbeTarget,
    Report, SpreadCheckResult, VipOrder, VipReport,
};
pub use self::reachability::{Network, ReachabilityWatch};
pub use self::ring::{ConnectionShares, Ring};
pub use self::vip::{GuardedVip, record_and_count_recent};

/// The guard reads the replies to its ARP or ND probes before it has probed this many addresses.
/// The socket has room for about 250 replies, and one probe can get several.
const ADDRESSES_PER_READ: usize = 16;
/// Address lifetimes are renewed this much early if a hold is renewed then. With the whole default
/// interval, they would be renewed with every fourth order instead of every fifth.
const EARLY_RENEWAL: Duration = Duration::from_millis(90);

/// The state machine of the guard.
#[derive(Debug, Clone)]
pub struct Guard {
    timing: Timing,
    vips: Vec<GuardedVip>,
    positions: BTreeMap<VipId, VipIndex>,
    /// Actions that are decided already. They are carried out before the next step is taken.
    actions: VecDeque<GuardAction>,
    steps: VecDeque<PlannedStep>,
    /// The VIPs for which the kernel has refused the last action. The next step reads them.
    refused: Vec<VipIndex>,
    /// When the guard began to work or last sent a heartbeat; `None` while it is idle.
    busy_since: Option<Time>,
    renewal_due: Time,
    /// The renewal of address lifetimes that the kernel has not finished yet: when it began, and
    /// its VIPs.
    renewal: Option<(Time, Vec<VipIndex>)>,
    /// The earliest time for the next regular attempt of the reachability check and the spread
    /// check. They run with the first renewal of the address lifetimes from this time on.
    checks_due: Time,
    /// When the next early attempt of the spread check is due. That check tests whether packets
    /// that a peer passes on arrive here, and a new peer is tested without waiting for the regular
    /// interval.
    quick_attempt_at: Option<Time>,
    /// The periodic renewal of the address lifetimes has run, so the guard's network checks are
    /// due.
    has_ticked: bool,
    reachability: ReachabilityWatch,
    /// Whether the host's firewall lets out the packets that this node passes on to other nodes:
    /// first for IPv4, then for IPv6.
    ring_packets: [PassedOnPackets; 2],
}

impl Guard {
    /// Creates the state of a new guard process. The guard keeps the VIPs that the previous guard
    /// held, and removes the addresses of all other VIPs.
    pub fn new(vips: Vec<GuardVip>, timing: Timing, now: Time) -> Self {
        let mut guard = Self {
            timing,
            positions: VipIndex::enumerate(&vips)
                .map(|(at, vip)| (vip.id, at))
                .collect(),
            vips: vips
                .into_iter()
                .map(|vip| GuardedVip::new(vip, now + timing.min_address_lifetime(), now))
                .collect(),
            actions: VecDeque::new(),
            steps: VecDeque::new(),
            refused: Vec::new(),
            busy_since: None,
            renewal_due: now + LEASE_RENEWAL,
            renewal: None,
            checks_due: now,
            quick_attempt_at: None,
            has_ticked: true,
            reachability: ReachabilityWatch::default(),
            ring_packets: Default::default(),
        };
        let inherited = guard.vips_matching(|vip| vip.hold.is_some());
        guard.prepend_steps([
            PlannedStep::Act(GuardAction::RemoveLeftovers(
                guard.vips_matching(|vip| !vip.is_held(now) && !vip.is_routed_without_hold()),
            )),
            PlannedStep::AddAddresses(inherited.clone()),
            PlannedStep::Inherited(inherited),
        ]);
        guard
    }

    /// The settings from which the lifetimes of addresses and firewall rules are calculated.
    pub fn timing(&self) -> Timing {
        self.timing
    }

    /// The VIPs, in the order of the configuration.
    pub fn vips(&self) -> &[GuardedVip] {
        &self.vips
    }

    /// The state of the check whether the VIPs' interfaces reach other machines, including the
    /// machines that it has found.
    pub fn reachability(&self) -> &ReachabilityWatch {
        &self.reachability
    }

    /// Whether this node takes part in the spread check of a VIP, which tests whether packets that
    /// one node passes on to another arrive. The check's datagrams bypass the host's firewall. So
    /// while that firewall drops the real packets, the node stays out and the check fails: the old
    /// holder then resets the connections that would hang. With `active = "all"` the node always
    /// takes part.
    pub fn takes_part_in_spread_check(&self, vip: VipIndex) -> bool {
        let drops_packets = self
            .ring_packets
            .into_iter()
            .any(PassedOnPackets::are_dropped_by_firewall);
        self.vips[vip].config.is_all_active || !drops_packets
    }

    /// Handles an event. Pass [`GuardEvent::Orders`] and [`GuardEvent::Deadline`] only when no
    /// action is left.
    pub fn handle(&mut self, event: GuardEvent, now: Time) {
        match event {
            GuardEvent::Orders(orders) => self.handle_orders(orders, now),
            GuardEvent::DaemonEnded => {
                self.vips
                    .iter_mut()
                    .for_each(|vip| (vip.ring, vip.routed_until) = Default::default());
                let held = self.vips_matching(|vip| vip.hold.is_some());
                let moved = self.vips_matching(|vip| vip.hold.is_some() && !vip.config.is_owner);
                let draining = self.vips_matching(|vip| vip.is_hidden);
                // Resign first, so that another node takes over at once. Then add the addresses to
                // the loopback interface, hidden from ARP, because a reset can be sent only from an
                // address that the kernel has.
                self.steps.extend([
                    PlannedStep::Remove(held, RemovalReason::DaemonEnded),
                    PlannedStep::Hide(moved.clone()),
                    PlannedStep::Reset,
                    PlannedStep::EndDraining(draining),
                    PlannedStep::Unhide(moved),
                    PlannedStep::Exit,
                ]);
            }
            // Overdue holds end first, so that they are neither renewed nor announced.
            GuardEvent::Deadline => {
                self.steps.extend([
                    PlannedStep::EndOverdueHolds,
                    PlannedStep::Renew,
                    PlannedStep::Announce,
                    PlannedStep::Check,
                ]);
            }
            GuardEvent::Finished(refused) => self.refused = refused,
            GuardEvent::Renewed(refused) => {
                // A refused renewal needs no action: the hold ends with its old lease.
                let (leased_at, vips) = self.renewal.take().unwrap_or_default();
                for vip in vips_except(&vips, &refused) {
                    let hold = self.vips[vip].hold.as_mut();
                    let leased_until = leased_at + self.timing.min_address_lifetime();
                    if let Some(report) = hold
                        .and_then(|hold| hold.record_address_lifetime_renewal(leased_until, now))
                    {
                        self.queue_report_to_daemon(vip, report);
                    }
                    if self.vips[vip].is_hidden {
                        if now >= self.vips[vip].hidden_until {
                            self.queue_report_to_daemon(vip, VipReport::Hidden);
                        }
                        self.vips[vip].hidden_until = leased_until;
                    }
                }
            }
            GuardEvent::RingRulesRefused => {
                // End all draining. Without the firewall rules, this node would answer ARP requests
                // for a VIP that it doesn't hold.
                let draining = self.vips_matching(|vip| vip.is_hidden);
                for vip in &draining {
                    self.queue_report_to_daemon(*vip, VipReport::NotDraining);
                }
                // Reset the connections first: a reset can be sent only while the kernel has the
                // addresses.
                self.queue_action_unless_empty(draining.clone(), GuardAction::ResetConnections);
                self.prepend_steps([PlannedStep::EndDraining(draining)]);
            }
            // Only a beacon opens a suspended fence. So an open one shows that beacons leave again,
            // and the fence can be resumed.
            GuardEvent::FenceChecked(vip, is_open) if self.vips[vip].is_fence_suspended => {
                if is_open {
                    self.steps.push_back(PlannedStep::SuspendFence(vip, false));
                }
            }
            GuardEvent::FenceChecked(vip, is_open) => {
                if self.vips[vip]
                    .hold
                    .as_mut()
                    .is_some_and(|hold| hold.record_fence_check(is_open))
                {
                    // The fence is closed although the hold is renewed. The first time, give the
                    // VIP up. If it happens again, something such as a firewall drops the beacons
                    // that open the fence. All nodes would have that fault, so suspend the fence
                    // instead.
                    self.steps
                        .push_back(if self.vips[vip].record_unexpected_fence_block(now) {
                            PlannedStep::SuspendFence(vip, true)
                        } else {
                            PlannedStep::Remove(vec![vip], RemovalReason::Abandoned)
                        });
                }
            }
            GuardEvent::WasDraining(vip) => self.vips[vip].left_at = Some(now),
            GuardEvent::AddressMissing(vip) => {
                if self.vips[vip].is_held(now) {
                    self.prepend_steps([PlannedStep::Remove(
                        vec![vip],
                        RemovalReason::ByOtherProgram,
                    )]);
                }
            }
            GuardEvent::InterfaceChanged(vip) => self.vips[vip].announce_again(true, now),
            GuardEvent::Claimed(vip, mac) => {
                self.queue_report_to_daemon(
                    vip,
                    VipReport::Answered {
                        mac,
                        by_ip: self.vips[vip].has_recent_ping_reply(now),
                    },
                );
            }
            GuardEvent::Probed(vip, mac) => self.vips[vip].record_competing_probe(mac, now),
            GuardEvent::EchoReply(vip) => self.vips[vip].record_echo_reply(now),
            GuardEvent::Nodes(nodes) => self.reachability.set_cluster_node_macs(nodes, now),
            GuardEvent::TryNeighbour(interface, address) => {
                self.reachability
                    .add_neighbour_reported_by_peer(interface, address, now);
            }
            GuardEvent::Heard(interface, address, mac) => {
                self.reachability
                    .record_arp_or_nd_packet(interface, address, mac, now);
            }
            GuardEvent::Networks(networks) => {
                let actions = self
                    .reachability
                    .end_probe_attempt(&networks, &self.vips, now);
                self.actions.extend(actions);
            }
            GuardEvent::SpreadingChecked(vip, peer, reached) => {
                let check = &mut self.vips[vip].spread_check;
                if check.peer == Some(peer)
                    && let Some(verdict) = check.record_returned_test_packets(reached)
                {
                    self.queue_report_to_daemon(vip, VipReport::Reached(verdict));
                } else if check.needs_early_test_packets() {
                    self.quick_attempt_at
                        .get_or_insert(now + spread_check::QUICK_ATTEMPT_TIME);
                }
            }
            GuardEvent::PassedOn { is_ipv6, have_left } => {
                let needs_report =
                    self.ring_packets[usize::from(is_ipv6)].record_whether_packets_left(have_left);
                if needs_report {
                    let are_dropped = self.ring_packets.iter().any(|packets| packets.is_reported);
                    self.actions
                        .push_back(GuardAction::Report(Report::RingPackets { are_dropped }));
                }
            }
        }
    }

    /// Returns the next action for the guard process, or `None` if no work is left. Call this when
    /// the previous action has finished.
    pub fn next_action(&mut self, now: Time) -> Option<GuardAction> {
        while self.actions.is_empty() {
            if now.since(*self.busy_since.get_or_insert(now)) >= GUARD_HEARTBEAT {
                self.busy_since = Some(now);
                self.actions.extend([
                    GuardAction::Report(Report::Waiting),
                    GuardAction::SendReports,
                ]);
            } else if let Some(step) = self.steps.pop_front() {
                self.execute_planned_step(step, now);
            } else {
                self.busy_since = None;
                break;
            }
        }
        self.actions.pop_front()
    }

    /// When [`GuardEvent::Deadline`] is due, if ever.
    pub fn next_deadline(&self) -> Option<Time> {
        let holds = self.vips.iter().filter_map(|vip| vip.hold.as_ref());
        let deadlines = holds.map(|hold| hold.deadline().min(hold.announcements.next_due_at()));
        let routes = match self.renewal {
            Some(_) => None,
            None => self.vips.iter().filter_map(|vip| vip.routed_until).min(),
        };
        deadlines
            .chain(routes)
            .chain(self.renewal.is_none().then_some(self.renewal_due))
            .chain(self.quick_attempt_at)
            .chain(self.reachability.attempt_ends_at)
            .min()
    }

    /// Applies the daemon's orders. Renewals of held VIPs take effect at once. All releases become
    /// one planned step, and so do all acquisitions: otherwise one VIP's time could run out while
    /// the guard is busy with the others.
    fn handle_orders(&mut self, orders: Vec<(VipId, VipOrder)>, now: Time) {
        let (mut released, mut new, mut extended) =
            (BTreeMap::new(), Vec::<NewHold>::new(), Vec::new());
        let mut probed_since_read = ADDRESSES_PER_READ;
        let mut resets = Vec::new();
        let mut has_new_ring = false;
        for (id, order) in orders {
            // After a reload the daemon can give orders for VIPs that only the next guard process
            // knows.
            let Some(&at) = self.positions.get(&id) else {
                continue;
            };
            let vip = &mut self.vips[at];
            match order {
                VipOrder::Hold {
                    until,
                    term,
                    opens_fence,
                } => {
                    let hold = if released.contains_key(&at) {
                        None
                    } else {
                        vip.hold.as_mut()
                    };
                    match hold {
                        Some(hold) if now < hold.deadline() => {
                            if (opens_fence || hold.may_be_closed) && !extended.contains(&at) {
                                extended.push(at);
                            }
                            // An inherited fence may have closed. An order that has waited for half
                            // a hold opens it so briefly that it could close again before the next
                            // beacon. So keep reopening it until a fresh order arrives.
                            hold.may_be_closed &=
                                until.since(now) < self.timing.vip_hold_time() / 2;
                            hold.extend_deadline(until, term);
                            // The guard is awake now, and would wake again before the next order.
                            if self.renewal_due < now + EARLY_RENEWAL {
                                self.renewal_due = now;
                            }
                            self.actions.push_back(GuardAction::Report(Report::Vip(
                                id,
                                hold.to_held_report(),
                            )));
                        }
                        // A renewal after the deadline has no effect. The guard is about to remove
                        // the addresses.
                        Some(_) => {}
                        None => new.push(NewHold {
                            vip: at,
                            until,
                            term,
                        }),
                    }
                }
                VipOrder::Release { drain } => {
                    new.retain(|new| new.vip != at);
                    released.insert(at, drain);
                }
                // A changed ring makes the renewal due, which adapts rules, routes and addresses.
                VipOrder::SetRing(ring) => {
                    let before = vip.place_in_packet_passing_ring();
                    vip.ring = ring;
                    if vip.place_in_packet_passing_ring() != before {
                        self.renewal_due = now;
                    }
                    has_new_ring |=
                        vip.has_hold() && vip.place_in_packet_passing_ring().next != before.next;
                }
                VipOrder::Route { until } => {
                    if std::mem::replace(&mut vip.routed_until, until).is_some() != until.is_some()
                    {
                        self.renewal_due = now;
                    }
                }
                VipOrder::SetPeer(peer) => {
                    vip.spread_check = SpreadCheck::new(peer);
                    self.quick_attempt_at = Some(now);
                }
                VipOrder::Reset(reset) => resets.push(GuardAction::CountConnections(at, reset)),
                VipOrder::Announce { restart } => vip.announce_again(restart, now),
                // The report `Probed` promises the daemon that it has got all replies that arrived
                // before its order. So read the replies before the first probe, and again before
                // the socket can overflow.
                VipOrder::Probe(target, requested_at) => {
                    probed_since_read += vip.config.addresses.len();
                    if probed_since_read >= ADDRESSES_PER_READ {
                        probed_since_read = vip.config.addresses.len();
                        self.steps
                            .push_back(PlannedStep::Act(GuardAction::ReadAnswers));
                    }
                    self.steps
                        .push_back(PlannedStep::Probe(at, target, requested_at));
                }
            }
        }
        if !released.is_empty() {
            self.steps.push_back(PlannedStep::Release(released));
        }
        if !extended.is_empty() {
            self.steps.push_back(PlannedStep::ExtendFence(extended));
        }
        if !new.is_empty() {
            self.steps.push_back(PlannedStep::Start(new));
        }
        // After a split brain, this node's next announcement brings the other holder's clients
        // here. Without the ring's rules the kernel would reset their connections. So install the
        // rules now: a renewal would do so, too, but doesn't wait for the kernel.
        if has_new_ring {
            self.steps
                .push_back(PlannedStep::Act(GuardAction::UpdateRingRules));
        }
        // Resets come last, because they can leave only from an address that the kernel has.
        self.steps.extend(resets.into_iter().map(PlannedStep::Act));
    }

    /// Puts steps at the front of the queue, in the given order.
    fn prepend_steps(
        &mut self,
        steps: impl IntoIterator<Item = PlannedStep, IntoIter: DoubleEndedIterator>,
    ) {
        steps
            .into_iter()
            .rev()
            .for_each(|step| self.steps.push_front(step));
    }

    /// Queues an action for a list of VIPs, unless the list is empty.
    fn queue_action_unless_empty<T>(&mut self, vips: Vec<T>, action: fn(Vec<T>) -> GuardAction) {
        if !vips.is_empty() {
            self.actions.push_back(action(vips));
        }
    }

    fn queue_report_to_daemon(&mut self, vip: VipIndex, report: VipReport) {
        self.actions.push_back(GuardAction::Report(Report::Vip(
            self.vips[vip].config.id,
            report,
        )));
    }

    fn vips_matching(&self, is_wanted: impl Fn(&GuardedVip) -> bool) -> Vec<VipIndex> {
        VipIndex::all(&self.vips)
            .filter(|vip| is_wanted(&self.vips[*vip]))
            .collect()
    }

    /// The VIPs among `vips` that this node holds, and whose deadline has not passed.
    fn filter_held_vips(&self, vips: &[VipIndex], now: Time) -> Vec<VipIndex> {
        vips.iter()
            .copied()
            .filter(|vip| self.vips[*vip].is_held(now))
            .collect()
    }
}

fn vips_except(vips: &[VipIndex], others: &[VipIndex]) -> Vec<VipIndex> {
    vips.iter()
        .copied()
        .filter(|vip| !others.contains(vip))
        .collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use chinthe_model::Mac;

    fn vip(id: u64) -> GuardVip {
        GuardVip {
            id: VipId(id),
            addresses: vec![[192, 0, 2, 1].into(); 2],
            subnets: Vec::new(),
            is_owner: false,
            interface: String::new(),
            is_routed: false,
            is_all_active: false,
            local_ports: [].into(),
            inherited: InheritedVip::default(),
        }
    }

    #[test]
    fn a_holder_waits_for_the_rules_of_a_new_ring_before_it_announces_the_vip() {
        let now = Time::ZERO;
        let mut guard = Guard::new(vec![vip(0)], chinthe_model::timing::SLOWEST, now);
        let mut actions_after = |orders: &[VipOrder]| -> Vec<GuardAction> {
            let orders = orders.iter().map(|order| (VipId(0), *order));
            guard.handle(GuardEvent::Orders(orders.collect()), now);
            guard.handle(GuardEvent::Deadline, now);
            std::iter::from_fn(|| guard.next_action(now)).collect()
        };
        actions_after(&[VipOrder::Hold {
            until: now + Duration::from_secs(1),
            term: 1,
            opens_fence: false,
        }]);
        let ring = Ring {
            next: Some(Mac([2; 6])),
            steps: 2,
            is_in_doubt: true,
            shares_new_clients: false,
        };
        assert_eq!(
            actions_after(&[
                VipOrder::SetRing(ring),
                VipOrder::Announce { restart: true }
            ]),
            [
                GuardAction::UpdateRingRules,
                GuardAction::Renew(vec![VipIndex(0)]),
                GuardAction::Announce(vec![(VipIndex(0), false)])
            ]
        );
    }

    #[test]
    fn the_lifetimes_of_addresses_are_renewed_together_with_every_fifth_order() {
        let mut guard = Guard::new(vec![vip(0)], chinthe_model::timing::SLOWEST, Time::ZERO);
        let renews = |order: &u64| {
            let now = Time::ZERO + Duration::from_millis(30 + 100 * order);
            let hold = VipOrder::Hold {
                until: now + Duration::from_secs(2),
                term: 1,
                opens_fence: false,
            };
            guard.handle(GuardEvent::Orders(vec![(VipId(0), hold)]), now);
            guard.handle(GuardEvent::Deadline, now);
            let actions: Vec<_> = std::iter::from_fn(|| guard.next_action(now)).collect();
            guard.handle(GuardEvent::Renewed(Vec::new()), now);
            actions.contains(&GuardAction::Renew(vec![VipIndex(0)]))
        };
        assert_eq!((0..15).filter(renews).collect::<Vec<_>>(), [4, 9, 14]);
    }

    #[test]
    fn a_repeated_release_does_not_extend_a_hidden_address_without_its_rules() {
        let now = Time::ZERO;
        let mut guard = Guard::new(vec![vip(0)], chinthe_model::timing::SLOWEST, now);
        let adds_address = [(); 2].map(|()| {
            let release = (VipId(0), VipOrder::Release { drain: true });
            guard.handle(GuardEvent::Orders(vec![release]), now);
            let actions: Vec<_> = std::iter::from_fn(|| guard.next_action(now)).collect();
            actions.contains(&GuardAction::AddAddresses(vec![VipIndex(0)]))
        });
        assert_eq!(adds_address, [true, false]);
    }

    #[test]
    fn a_suspended_fence_returns_with_a_beacon_or_after_the_last_hold() {
        let order = |order| GuardEvent::Orders(vec![(VipId(0), order)]);
        let until = Time::ZERO + LEASE_RENEWAL * 3;
        let hold = |term| {
            order(VipOrder::Hold {
                until,
                term,
                opens_fence: false,
            })
        };
        let closed = || GuardEvent::FenceChecked(VipIndex(0), false);
        for repair in [
            GuardEvent::FenceChecked(VipIndex(0), true),
            order(VipOrder::Release { drain: false }),
        ] {
            let mut guard = Guard::new(vec![vip(0)], chinthe_model::timing::SLOWEST, Time::ZERO);
            let mut is_suspended_after = |events: &[GuardEvent], now| {
                for event in events {
                    guard.handle(event.clone(), now);
                    while guard.next_action(now).is_some() {}
                }
                guard.vips()[0].is_fence_suspended()
            };
            assert!(!is_suspended_after(
                &[hold(1), closed(), closed()],
                Time::ZERO
            ));
            assert!(is_suspended_after(
                &[hold(2), closed(), closed(), closed()],
                Time::ZERO
            ));
            assert!(!is_suspended_after(
                &[repair, GuardEvent::Deadline],
                Time::ZERO + LEASE_RENEWAL
            ));
        }
    }

    #[test]
    fn the_replies_are_read_before_the_first_probe_and_long_before_they_can_fill_the_socket() {
        let mut guard = Guard::new(
            (0..500).map(vip).collect(),
            chinthe_model::timing::SLOWEST,
            Time::ZERO,
        );
        let probes = (0..500).map(|id| (VipId(id), VipOrder::Probe(ProbeTarget::ALL, Time::ZERO)));
        guard.handle(GuardEvent::Orders(probes.collect()), Time::ZERO);
        let actions: Vec<GuardAction> =
            std::iter::from_fn(|| guard.next_action(Time::ZERO)).collect();
        let count = |actions: &[GuardAction]| {
            actions
                .iter()
                .filter(|one| matches!(one, GuardAction::Probe(..)))
                .count()
        };
        let between_reads: Vec<usize> = actions
            .split(|one| *one == GuardAction::ReadAnswers)
            .map(count)
            .collect();
        assert_eq!((between_reads[0], between_reads.iter().sum()), (0, 500));
        assert_eq!(between_reads.iter().max(), Some(&7));
    }
}
