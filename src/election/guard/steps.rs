//! The steps in which the guard does its work. A step queues actions, and may put further steps at
//! the front of the queue. So these sequences run without other work between their steps:
//!
//! ```text
//!   acquire:  Start ─> OpenFence ─> FenceOpened ─> AddAddresses ─> AddressesAdded ─> Confirm ─> Announce
//!   release:  Release ─> AddToLoopback ─> Remove ─> AddressesRemoved ─> EndDraining
//!   expire:   EndOverdueHolds ─> AddressesRemoved, which resigns
//! ```
//!
//! A step in the past tense reads the kernel's answer to the action before it.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use super::index::{AddressRange, VipIndex};
use super::interface::GuardAction;
use super::protocol::{ProbeTarget, Report, VipReport};
use super::vip::{GuardedVip, Hold};
use super::{Guard, vips_except};
use chinthe_model::timing::{HOLD_RENEWAL, LEASE_RENEWAL};
use chinthe_model::{Resignation, Time};

/// When the daemon has died, the guard sends the other nodes resignations from its VIPs. The guard
/// repeats them after these pauses, in case a datagram is lost.
const RESIGNATION_PAUSES: [Duration; 2] = [Duration::from_millis(4), Duration::from_millis(8)];
/// How long an exiting guard keeps its firewall rules for a VIP after the VIP has left this node.
/// Other nodes keep passing the VIP's packets to this node until they have removed it from their
/// ring, the chain of nodes that have connections of the VIP.
const LAST_COPIES: Duration = HOLD_RENEWAL.saturating_add(Duration::from_millis(50));
/// The most addresses that one action probes or pings. Hundreds of packets take long, and the guard
/// can send its heartbeat only between two actions.
const ADDRESSES_PER_ACTION: usize = 100;
/// How often each of the last ARP or ND probes before a takeover from a silent holder is repeated
/// by unicast to that holder. The probes themselves are broadcasts. If 40 % of the packets are lost
/// in each direction, all 40 probes stay unanswered in one of fifty million cases.
const REPETITIONS_OF_LAST_PROBES: usize = 6;

/// A piece of work that the guard has planned. It becomes actions only when its turn comes, with
/// the state and the time of that moment.
#[derive(Debug, Clone)]
pub(super) enum PlannedStep {
    Act(GuardAction),
    /// Sends ARP or ND probes for a VIP. The time comes from the daemon's order, and the report to
    /// the daemon repeats it.
    Probe(VipIndex, ProbeTarget, Time),
    ReportProbed(VipIndex, Time),
    Announce,
    Renew,
    /// Runs the attempts of the guard's two network tests that are due: whether neighbours answer
    /// (reachability check), and whether packets that a peer passes on arrive (spread check).
    Check,
    /// Keeps or gives up the VIPs that the previous guard process held, after the kernel was asked
    /// to add their addresses.
    Inherited(Vec<VipIndex>),
    Start(Vec<NewHold>),
    OpenFence(Vec<VipIndex>),
    FenceOpened(Vec<VipIndex>),
    /// Suspends (true) or resumes the fence for all
    /// VIPs on the same interface as this VIP.
    SuspendFence(VipIndex, bool),
    ExtendFence(Vec<VipIndex>),
    AddAddresses(Vec<VipIndex>),
    AddressesAdded {
        vips: Vec<VipIndex>,
        /// Those of them that are still on the loopback interface.
        unhidden: Vec<VipIndex>,
    },
    Confirm(Vec<VipIndex>),
    ReportRefused(Vec<VipIndex>),
    /// Releases VIPs. The flag is true if the VIP drains, so that its open connections continue.
    Release(BTreeMap<VipIndex, bool>),
    AddToLoopback(Vec<VipIndex>),
    /// Puts released VIPs on the loopback interface, hidden from ARP and ND, so that their
    /// connections can be reset. No packets are passed on to other nodes.
    Hide(Vec<VipIndex>),
    /// Resets the connections of all VIPs on the loopback interface.
    Reset,
    /// Removes hidden VIPs from the loopback interface.
    Unhide(Vec<VipIndex>),
    /// Like `Unhide`, for VIPs that were in the ring: their rules stay for the last packets.
    EndDraining(Vec<VipIndex>),
    RemovedFromLoopback,
    EndOverdueHolds,
    Remove(Vec<VipIndex>, RemovalReason),
    /// Reports VIPs to the daemon after their addresses were removed. Each comes with the election
    /// term in which this node held it, if it did.
    AddressesRemoved(Vec<(VipIndex, Option<u32>)>, RemovalReason),
    Exit,
}

/// The daemon's order to hold a VIP until a deadline, for a VIP whose addresses the guard has not
/// added yet.
#[derive(Debug, Clone, Copy)]
pub(super) struct NewHold {
    pub(super) vip: VipIndex,
    pub(super) until: Time,
    pub(super) term: u32,
}

/// Why the guard removes addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RemovalReason {
    Released,
    /// Another program has removed one of the VIP's addresses. The guard doesn't resign: the daemon
    /// decides which node acquires the VIP.
    ByOtherProgram,
    /// The kernel has refused to add an address of a VIP that this node was acquiring.
    Refused,
    /// The previous guard process held the VIP, but its time has run out or the kernel refuses the
    /// addresses.
    NotInherited,
    /// The daemon has not renewed the VIP in time, or the fence
    /// blocks the VIP. The guard resigns from the VIP, so that a peer takes over.
    Abandoned,
    DaemonEnded,
}

impl Guard {
    pub(super) fn execute_planned_step(&mut self, step: PlannedStep, now: Time) {
        match step {
            PlannedStep::Act(action) => self.actions.push_back(action),
            PlannedStep::Probe(vip, target, requested_at) => {
                self.plan_address_probes(vip, target, requested_at, now);
            }
            PlannedStep::ReportProbed(vip, requested_at) => {
                let competitors = self.vips[vip].take_recent_competing_probers(now);
                self.queue_report_to_daemon(
                    vip,
                    VipReport::Probed {
                        requested_at,
                        competitors,
                    },
                );
            }
            PlannedStep::Announce => {
                let vips = VipIndex::enumerate(&mut self.vips);
                let due = vips
                    .filter_map(|(at, vip)| Some((at, vip.take_due_announcement(now)?)))
                    .collect();
                self.queue_action_unless_empty(due, GuardAction::Announce);
            }
            PlannedStep::Renew => self.renew_address_lifetimes_if_due(now),
            PlannedStep::Check => self.run_due_network_checks(now),

            PlannedStep::Inherited(vips) => self.resume_holds_of_previous_guard(&vips, now),
            PlannedStep::Start(new) => self.start_acquiring_vips(new, now),
            // Skip the VIPs whose holds have expired since the step was planned: another node may
            // have them by now.
            PlannedStep::OpenFence(vips) => {
                self.queue_action_unless_empty(
                    self.filter_held_vips(&vips, now),
                    GuardAction::OpenFence,
                );
            }
            PlannedStep::ExtendFence(vips) => {
                self.queue_action_unless_empty(
                    self.filter_held_vips(&vips, now),
                    GuardAction::ExtendFence,
                );
            }
            PlannedStep::SuspendFence(vip, is_suspended) => {
                self.set_fence_suspended(vip, is_suspended);
            }
            PlannedStep::FenceOpened(vips) => {
                self.plan_adding_addresses(self.filter_held_vips(&vips, now));
            }
            PlannedStep::AddAddresses(vips) => {
                self.refused.clear();
                self.queue_action_unless_empty(
                    self.filter_held_vips(&vips, now),
                    GuardAction::AddAddresses,
                );
            }
            PlannedStep::AddressesAdded { vips, unhidden } => {
                self.finish_acquiring_vips(&vips, unhidden);
            }
            PlannedStep::Confirm(vips) => {
                for vip in self.filter_held_vips(&vips, now) {
                    if let Some(report) = self.vips[vip]
                        .hold
                        .as_mut()
                        .map(|hold| hold.confirm_addresses_added(now))
                    {
                        self.queue_report_to_daemon(vip, report);
                    }
                }
            }
            PlannedStep::ReportRefused(vips) => {
                let unusable = std::mem::take(&mut self.refused);
                for vip in vips {
                    self.queue_report_to_daemon(
                        vip,
                        if unusable.contains(&vip) {
                            VipReport::Expired
                        } else {
                            VipReport::Refused
                        },
                    );
                }
            }

            PlannedStep::Release(released) => self.release_vips(&released, now),
            PlannedStep::AddToLoopback(mut vips) => {
                vips.retain(|vip| self.vips[*vip].is_hidden);
                self.queue_action_unless_empty(vips, GuardAction::AddAddresses);
            }
            PlannedStep::Hide(vips) => {
                for vip in &vips {
                    self.vips[*vip].is_hidden = true;
                }
                self.prepend_steps([
                    PlannedStep::Act(GuardAction::UpdateRingRules),
                    PlannedStep::AddToLoopback(vips),
                ]);
            }
            PlannedStep::Reset => {
                self.queue_action_unless_empty(
                    self.vips_matching(|vip| vip.is_hidden),
                    GuardAction::ResetConnections,
                );
            }
            PlannedStep::Unhide(vips) => {
                let hidden = self.stop_hiding(&vips);
                self.prepend_steps(self.steps_to_remove_from_loopback(hidden));
            }
            PlannedStep::EndDraining(vips) => {
                let drained = self.stop_hiding(&vips);
                for vip in &drained {
                    self.vips[*vip].left_at = Some(now);
                }
                self.prepend_steps(self.steps_to_remove_from_loopback(drained));
            }
            PlannedStep::RemovedFromLoopback => _ = self.record_failed_address_removals(now),
            PlannedStep::EndOverdueHolds => {
                self.end_holds_and_remove_addresses(
                    self.vips_matching(|vip| vip.hold.is_some() && !vip.is_held(now)),
                    RemovalReason::Abandoned,
                    now,
                );
            }
            PlannedStep::Remove(vips, reason) => {
                self.end_holds_and_remove_addresses(vips, reason, now);
            }
            PlannedStep::AddressesRemoved(ended, reason) => {
                self.finish_address_removal(ended, reason, now);
            }
            PlannedStep::Exit => self.plan_process_exit(now),
        }
    }

    fn plan_address_probes(
        &mut self,
        vip: VipIndex,
        target: ProbeTarget,
        requested_at: Time,
        now: Time,
    ) {
        let count = self.vips[vip].config.addresses.len();
        let ranges = (0..count)
            .step_by(ADDRESSES_PER_ACTION)
            .map(|at| at..count.min(at + ADDRESSES_PER_ACTION));
        let probes = ranges
            .clone()
            .map(|range| PlannedStep::Act(GuardAction::Probe(vip, AddressRange(range), target)));
        // The daemon chooses the number of probes by the measured packet loss, but a loss that has
        // just begun isn't measured yet. And a holder whose daemon is late answers no query. So
        // each probe for a known holder is repeated by unicast, less often if the guard has many
        // VIPs.
        let repetitions = match target {
            ProbeTarget { mac: None, .. } => 0,
            ProbeTarget {
                is_broadcast: true, ..
            } => REPETITIONS_OF_LAST_PROBES,
            ProbeTarget {
                is_broadcast: false,
                ..
            } => 1,
        };
        let repeated = (0..repetitions.min(ADDRESSES_PER_ACTION / self.vips.len())).map(|_| {
            PlannedStep::Act(GuardAction::Probe(
                vip,
                AddressRange(0..count.min(1)),
                ProbeTarget {
                    is_broadcast: false,
                    ..target
                },
            ))
        });
        let is_ping_due = self.vips[vip].take_due_ping(now);
        let pings = ranges
            .filter(|_| is_ping_due)
            .map(|range| PlannedStep::Act(GuardAction::Ping(vip, AddressRange(range))));
        let report = PlannedStep::ReportProbed(vip, requested_at);
        self.prepend_steps(pings.chain(probes).chain(repeated).chain([report]));
    }

    /// Starts to renew the kernel's lifetimes of all held and draining addresses, if that is due.
    /// All are renewed together, so that they end at the same time. The kernel looks for expired
    /// addresses about once a second, and an address that just misses one scan stays that much
    /// longer.
    fn renew_address_lifetimes_if_due(&mut self, now: Time) {
        if self.renewal.is_some() {
            return;
        }
        let ended_routes = self
            .vips
            .iter_mut()
            .filter_map(|vip| vip.routed_until.take_if(|until| now >= *until));
        if ended_routes.count() == 0 && now < self.renewal_due {
            return;
        }
        self.renewal_due = now + LEASE_RENEWAL;
        self.has_ticked |= now >= self.checks_due;
        for (packets, is_version) in self
            .ring_packets
            .iter_mut()
            .zip([IpAddr::is_ipv4, IpAddr::is_ipv6])
        {
            let has_ring = |vip: &GuardedVip| {
                vip.place_in_packet_passing_ring().next.is_some()
                    && vip.config.addresses.iter().any(is_version)
            };
            if !self.vips.iter().any(has_ring) {
                packets.misses = 0;
            }
        }
        self.vips
            .iter_mut()
            .for_each(|vip| vip.clear_expired_release_timers(now));
        let vips = self.vips_matching(|vip| vip.is_held(now) || vip.is_hidden);
        self.renewal = (!vips.is_empty()).then(|| (now, vips.clone()));
        self.actions.push_back(GuardAction::Renew(vips));
        // Only a holder sends beacons, so a backup would never see that they leave again.
        let suspended = self.vips_matching(|vip| vip.is_fence_suspended);
        if self.filter_held_vips(&suspended, now).is_empty() {
            for vip in suspended {
                self.set_fence_suspended(vip, false);
            }
        }
    }

    fn set_fence_suspended(&mut self, vip: VipIndex, is_suspended: bool) {
        if self.vips[vip].is_fence_suspended == is_suspended {
            return;
        }
        let interface = &self.vips[vip].config.interface;
        for other in self.vips_matching(|other| other.config.interface == *interface) {
            self.vips[other].is_fence_suspended = is_suspended;
        }
        self.actions.push_back(GuardAction::InstallFence);
    }

    fn run_due_network_checks(&mut self, now: Time) {
        let has_ticked = std::mem::take(&mut self.has_ticked);
        if has_ticked {
            // Each change of a ring causes a renewal, and must not make the checks fail sooner.
            self.checks_due = now + LEASE_RENEWAL / 2;
            self.reachability.schedule_end_of_probe_attempt(now);
        }
        if self
            .reachability
            .attempt_ends_at
            .take_if(|at| now >= *at)
            .is_some()
        {
            self.actions.push_back(GuardAction::ReadNetworks);
        }
        let is_quick_attempt = self.quick_attempt_at.take_if(|at| now >= *at).is_some();
        if has_ticked || is_quick_attempt {
            let mut due =
                self.vips_matching(|vip| has_ticked || vip.spread_check.needs_early_test_packets());
            due.retain(|vip| self.takes_part_in_spread_check(*vip));
            let peers = due
                .into_iter()
                .filter_map(|vip| Some((vip, self.vips[vip].spread_check.peer?)));
            self.actions
                .push_back(GuardAction::CheckSpreading(peers.collect()));
        }
    }

    fn resume_holds_of_previous_guard(&mut self, vips: &[VipIndex], now: Time) {
        let refused = std::mem::take(&mut self.refused);
        let continued = vips_except(&self.filter_held_vips(vips, now), &refused);
        let lost = vips_except(vips, &continued);
        let start = [
            GuardAction::UpdateRingRules,
            GuardAction::Report(Report::Started),
            GuardAction::ReportInterfaces,
            GuardAction::InstallFence,
        ];
        let holds = [
            PlannedStep::Confirm(continued),
            PlannedStep::Remove(lost, RemovalReason::NotInherited),
        ];
        self.prepend_steps(holds.into_iter().chain(start.map(PlannedStep::Act)));
    }

    fn start_acquiring_vips(&mut self, new: Vec<NewHold>, now: Time) {
        let mut vips = Vec::new();
        for NewHold { vip, until, term } in new {
            if self.vips[vip].ended_term == Some(term) {
                // The daemon has sent this renewal before it read that the hold has ended. Another
                // node may hold the VIP by now.
                if self.vips[vip].lingers_until.is_some() {
                    self.steps
                        .push_back(PlannedStep::Remove(vec![vip], RemovalReason::Released));
                } else {
                    self.queue_report_to_daemon(vip, VipReport::Released);
                }
            } else if now >= until {
                self.queue_report_to_daemon(vip, VipReport::Expired);
            } else if self.vips[vip]
                .hold
                .replace(Hold::new(
                    until,
                    term,
                    now + self.timing.min_address_lifetime(),
                    now,
                ))
                .is_none()
            {
                vips.push(vip);
            }
        }
        if !vips.is_empty() {
            // Open the fence before the addresses are added. It closes by itself, and so silences
            // the VIP if the guard hangs in one of the next steps.
            self.prepend_steps([
                PlannedStep::OpenFence(vips.clone()),
                PlannedStep::FenceOpened(vips),
            ]);
        }
    }

    fn plan_adding_addresses(&mut self, vips: Vec<VipIndex>) {
        let unhidden = self.stop_hiding(&vips);
        // Install the ring's rules before the addresses. Packets of the old holder's connections
        // arrive as early as those of new clients, and have to be passed on.
        self.actions.push_back(GuardAction::UpdateRingRules);
        self.prepend_steps([
            PlannedStep::AddAddresses(vips.clone()),
            PlannedStep::AddressesAdded { vips, unhidden },
        ]);
    }

    fn finish_acquiring_vips(&mut self, vips: &[VipIndex], unhidden: Vec<VipIndex>) {
        let refused = std::mem::take(&mut self.refused);
        let mut steps = vec![
            PlannedStep::Confirm(vips_except(vips, &refused)),
            PlannedStep::Act(GuardAction::SendReports),
            PlannedStep::Announce,
        ];
        steps.extend(self.steps_to_remove_from_loopback(unhidden));
        steps.extend([
            PlannedStep::Remove(refused, RemovalReason::Refused),
            PlannedStep::EndOverdueHolds,
        ]);
        self.prepend_steps(steps);
    }

    fn release_vips(&mut self, released: &BTreeMap<VipIndex, bool>, now: Time) {
        // Only a renewal extends the addresses of a hidden VIP, together with the rules that hide them.
        // The daemon repeats its order to a slow guard, and the addresses would outlast the rules.
        let hidden_before = self.vips_matching(|vip| vip.is_hidden);
        for (at, drain) in released {
            let vip = &mut self.vips[*at];
            vip.hidden_until = Time::ZERO;
            if vip.hold.is_some() || vip.is_hidden {
                vip.left_at = Some(now);
            }
            // A hidden VIP is hidden from ARP. That is impossible for an address owner, whose own
            // address it is.
            if *drain && vip.config.is_owner {
                self.queue_report_to_daemon(*at, VipReport::NotDraining);
            } else {
                vip.is_hidden |= drain;
            }
        }
        let vips: Vec<VipIndex> = released.keys().copied().collect();
        let (draining, others): (Vec<_>, _) = vips.iter().partition(|vip| released[*vip]);
        self.prepend_steps([
            // The rules hide a hidden VIP before the loopback interface has it.
            PlannedStep::Act(GuardAction::UpdateRingRules),
            PlannedStep::AddToLoopback(vips_except(&draining, &hidden_before)),
            PlannedStep::Remove(vips, RemovalReason::Released),
            PlannedStep::Act(GuardAction::SendReports),
            PlannedStep::EndDraining(others),
            PlannedStep::Act(GuardAction::UpdateRingRules),
        ]);
    }

    /// Returns those of the VIPs that were hidden until now. Their addresses are
    /// still on the loopback interface.
    fn stop_hiding(&mut self, vips: &[VipIndex]) -> Vec<VipIndex> {
        vips.iter()
            .copied()
            .filter(|vip| std::mem::take(&mut self.vips[*vip].is_hidden))
            .collect()
    }

    fn steps_to_remove_from_loopback(&self, vips: Vec<VipIndex>) -> Vec<PlannedStep> {
        if vips.is_empty() {
            return Vec::new();
        }
        self.after_running_renewal([
            PlannedStep::Act(GuardAction::RemoveFromLoopback(vips)),
            PlannedStep::RemovedFromLoopback,
        ])
    }

    /// Stops holding these VIPs, and plans the removal of their addresses from their interfaces.
    fn end_holds_and_remove_addresses(
        &mut self,
        vips: Vec<VipIndex>,
        reason: RemovalReason,
        now: Time,
    ) {
        if vips.is_empty() {
            return;
        }
        let mut ended = Vec::new();
        for at in &vips {
            let vip = &mut self.vips[*at];
            let term = vip.hold.take().map(|hold| hold.term);
            vip.ended_term = term.or(vip.ended_term);
            ended.push((*at, term));
            // The kernel removes the route to the subnet together with the address. A hidden VIP
            // still needs that route, and IPv6 VIPs share it. So make the renewal due, which
            // restores it.
            if vip
                .config
                .subnets
                .iter()
                .any(|(address, _)| vip.is_hidden || address.is_ipv6())
            {
                self.renewal_due = now;
            }
        }
        // Close the fence first. That works at once, while the removal of addresses can wait for
        // the kernel's lock on the network configuration. Hidden VIPs need no fence, because they
        // are hidden from ARP.
        self.queue_action_unless_empty(
            vips_except(&vips, &self.vips_matching(|vip| vip.is_hidden)),
            GuardAction::CloseFence,
        );
        self.prepend_steps(self.after_running_renewal([
            PlannedStep::Act(GuardAction::RemoveAddresses(vips)),
            PlannedStep::AddressesRemoved(ended, reason),
        ]));
    }

    /// Lets the steps of a removal wait for a running renewal, which could add the addresses again.
    fn after_running_renewal(&self, removal: [PlannedStep; 2]) -> Vec<PlannedStep> {
        let wait = PlannedStep::Act(GuardAction::AwaitRenewal);
        let wait = self.renewal.is_some().then_some(wait);
        wait.into_iter().chain(removal).collect()
    }

    /// Returns the VIPs whose addresses the kernel has refused to remove, and records that the
    /// kernel can keep these addresses until their lifetimes end.
    fn record_failed_address_removals(&mut self, now: Time) -> Vec<VipIndex> {
        self.refused.iter().for_each(|vip| {
            self.vips[*vip].lingers_until = Some(now + self.timing.max_address_lifetime());
        });
        std::mem::take(&mut self.refused)
    }

    /// Reports the VIPs whose addresses are gone, and resigns from them if the daemon can't. A VIP
    /// that the kernel has refused to remove gets neither report nor resignation, because no peer
    /// may take it over yet.
    fn finish_address_removal(
        &mut self,
        mut ended: Vec<(VipIndex, Option<u32>)>,
        reason: RemovalReason,
        now: Time,
    ) {
        let kept = self.record_failed_address_removals(now);
        if ended
            .iter()
            .any(|(vip, _)| self.vips[*vip].lingers_until.is_some())
        {
            self.actions.push_back(GuardAction::UpdateRingRules);
        }
        let all: Vec<VipIndex> = ended.iter().map(|(vip, _)| *vip).collect();
        // Keep the fence of a VIP whose address may still be on the loopback interface, after an
        // earlier removal has failed.
        let lingering = self.vips_matching(|vip| vip.lingers_until.is_some() && !vip.is_hidden);
        self.queue_action_unless_empty(
            vips_except(&vips_except(&all, &kept), &lingering),
            GuardAction::RemoveFence,
        );
        let report = match reason {
            // Read the interfaces first. Their state usually shows the daemon why the kernel has
            // refused the address, and when to try again.
            RemovalReason::Refused => {
                return self.prepend_steps([
                    PlannedStep::Act(GuardAction::ReadInterfaces),
                    PlannedStep::ReportRefused(all),
                ]);
            }
            RemovalReason::Released => VipReport::Released,
            RemovalReason::ByOtherProgram => VipReport::Removed,
            RemovalReason::NotInherited | RemovalReason::Abandoned | RemovalReason::DaemonEnded => {
                VipReport::Expired
            }
        };
        ended.retain(|(vip, _)| !kept.contains(vip));
        let mut resignations = Vec::new();
        for (at, term) in ended {
            let vip = self.vips[at].config.id;
            resignations.extend(term.map(|term| Resignation {
                id: 0,
                vip,
                term,
                successor: None,
            }));
            self.queue_report_to_daemon(at, report.clone());
        }
        if matches!(
            reason,
            RemovalReason::Abandoned | RemovalReason::DaemonEnded
        ) {
            self.actions
                .push_back(GuardAction::Resign(resignations.clone()));
        }
        if reason == RemovalReason::DaemonEnded {
            for pause in RESIGNATION_PAUSES {
                self.actions.extend([
                    GuardAction::Pause(pause),
                    GuardAction::Resign(resignations.clone()),
                ]);
            }
        }
    }

    /// Plans the end of the guard process. The guard removes the fence, unless the kernel may still have an address that it refused to remove. It
    /// removes the rules for draining VIPs when other nodes have stopped passing packets here.
    fn plan_process_exit(&mut self, now: Time) {
        if self.vips.iter().all(|vip| vip.lingers_until.is_none()) {
            self.actions.push_back(GuardAction::UninstallFence);
        }
        let left_at = self
            .vips
            .iter_mut()
            .filter_map(|vip| vip.left_at.take())
            .max();
        self.actions
            .extend(left_at.map(|left_at| GuardAction::Pause((left_at + LAST_COPIES).since(now))));
        self.actions
            .extend([GuardAction::UpdateRingRules, GuardAction::Exit]);
    }
}
