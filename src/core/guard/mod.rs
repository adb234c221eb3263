//! The decisions of the guard, the privileged process that adds and removes the addresses of VIPs:
//! when the kernel has these addresses, and when it may answer for them.
//!
//! The guard process passes events to [`Guard::handle`], and carries out the actions of
//! [`Guard::next_action`] one after the other. Any action can take long, because other programs
//! lock the kernel, or because the process gets no CPU time. So the guard plans its work as steps,
//! and each step decides with the time at which the step before it has finished.
//!
//! The guard regularly renews the *leases*, which are the lifetimes of the addresses in the kernel.
//! That renewal is the guard's *tick*. All other periodic work follows the tick, so that an idle
//! guard wakes rarely.

mod index;
mod protocol;
mod reachability;
mod ring;
mod spread_check;
mod vip;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::time::Duration;

use crate::model::timing::{GUARD_HEARTBEAT, HOLD_RENEWAL, LEASE_RENEWAL, Timing};
use crate::model::{Mac, Resignation, Time, VipId};

use self::spread_check::{PassedOnPackets, SpreadCheck};
use self::vip::Hold;

pub use self::index::{AddressRange, InterfaceIndex, VipIndex};
pub use self::protocol::{
    ConnectionsToReset, GuardVip, InheritedHold, InheritedVip, OptionalKernelFeature, ProbeTarget,
    Report, SpreadCheckResult, VipOrder, VipReport,
};
pub use self::reachability::{Network, ReachabilityWatch};
pub use self::ring::{ConnectionShares, Ring};
pub use self::vip::{GuardedVip, record_and_count_recent};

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
/// The guard reads the replies to its ARP or ND probes before it has probed this many addresses.
/// The socket has room for about 250 replies, and one probe can get several.
const ADDRESSES_PER_READ: usize = 16;
/// How often each of the last ARP or ND probes before a takeover from a silent holder is repeated
/// by unicast to that holder. The probes themselves are broadcasts. If 40 % of the packets are lost
/// in each direction, all 40 probes stay unanswered in one of fifty million cases.
const REPETITIONS_OF_LAST_PROBES: usize = 6;

/// An input of the guard's state machine: an order of the daemon, a timer, a result from the
/// kernel, or a packet from the network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GuardEvent {
    /// The daemon's orders from one packet have arrived.
    Orders(Vec<(VipId, VipOrder)>),
    /// The daemon has closed the channel, or has died.
    DaemonEnded,
    /// The guard has read all orders and packets, and can now do the work whose time has come.
    Deadline,
    /// The kernel has finished the last action. The list has the VIPs for which it failed.
    Finished(Vec<VipIndex>),
    /// The kernel has finished [`GuardAction::Renew`]. The list has the VIPs for which it failed.
    Renewed(Vec<VipIndex>),
    /// The kernel refuses the firewall rules for hidden VIPs. These are VIPs that this node keeps
    /// on the loopback interface for its open connections, without answering ARP or ND for them.
    RingRulesRefused,
    /// A check has found the fence of a VIP open (true) or closed. The fence is the packet filter
    /// that drops a VIP's packets when the node hangs.
    FenceChecked(VipIndex, bool),
    /// The previous guard process has left this VIP on the loopback interface, where it was kept
    /// for draining connections.
    WasDraining(VipIndex),
    /// The interface of a VIP lacks one of its addresses.
    AddressMissing(VipIndex),
    /// A VIP has to be announced again: its interface has another MAC address, or can now have more
    /// of the VIP's addresses, for example because IPv6 was switched on.
    InterfaceChanged(VipIndex),
    /// The machine with this MAC address has announced a VIP's address by ARP or ND, or has
    /// answered a probe for it.
    Claimed(VipIndex, Mac),
    /// The machine with this MAC address has sent an ARP or ND probe for a VIP's address, so it may
    /// be about to take that address.
    Probed(VipIndex, Mac),
    /// An address of a VIP has answered an ICMP echo request.
    EchoReply(VipIndex),

    /// The daemon has sent the MAC addresses of the other nodes.
    Nodes(BTreeSet<Mac>),
    /// Another node reaches the machine with this IP address on the network of an interface. The
    /// guard tests whether this node reaches that machine, too.
    TryNeighbour(InterfaceIndex, IpAddr),
    /// An ARP or ND packet has arrived on an interface, from an address that is not a VIP.
    Heard(InterfaceIndex, IpAddr, Mac),
    /// The result of [`GuardAction::ReadNetworks`]: the gateways and neighbours of the VIPs'
    /// interfaces.
    Networks(Vec<Network>),
    /// The result of [`GuardAction::CheckSpreading`] for a VIP: which test datagrams have come back
    /// from the node with this MAC address.
    SpreadingChecked(VipIndex, Mac, SpreadCheckResult),
    /// Since the last renewal of the firewall rules, this node has passed packets of a VIP on to
    /// another node, because it doesn't have their connections.
    PassedOn {
        /// The packets that were passed on are IPv6 (true) or IPv4.
        is_ipv6: bool,
        /// The host's firewall has let at least one of the passed-on packets out.
        have_left: bool,
    },
}

/// An action that the guard's state machine asks the guard process to carry out. The process
/// finishes each action before it asks for the next one, except for `Renew`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GuardAction {
    /// Queues a report for the daemon. The process sends the queue before it waits, and when no
    /// action is left.
    Report(Report),
    /// Sends the queued reports to the daemon at once.
    SendReports,
    /// Reports the state of all interfaces to the daemon.
    ReportInterfaces,
    /// Reads the state of the interfaces. [`GuardEvent::Finished`] has the VIPs whose interfaces
    /// can't have them.
    ReadInterfaces,

    /// Removes the stale addresses of an earlier guard: these VIPs from their interfaces, and all
    /// VIPs that don't drain from the loopback interface. The process exits if the kernel refuses
    /// that. [`GuardEvent::AddressMissing`] follows for each VIP that was taken over from the
    /// earlier guard, but whose addresses are gone.
    RemoveLeftovers(Vec<VipIndex>),
    /// Adds the addresses of VIPs to their interfaces, or to the loopback interface if they drain.
    /// [`GuardEvent::Finished`] follows.
    AddAddresses(Vec<VipIndex>),
    /// Removes VIPs from their interfaces. [`GuardEvent::Finished`] follows.
    RemoveAddresses(Vec<VipIndex>),
    /// Removes VIPs from the loopback interface. [`GuardEvent::Finished`] follows.
    RemoveFromLoopback(Vec<VipIndex>),
    /// Starts to renew what would expire in the kernel: the firewall rules for VIPs that drain on
    /// the loopback interface, and for these VIPs the address lifetimes and the fence (the packet
    /// filter that silences a hung node). Unless the list is empty, [`GuardEvent::Renewed`]
    /// follows, and [`GuardEvent::FenceChecked`] for each held VIP.
    Renew(Vec<VipIndex>),
    /// Waits until the kernel has finished the running renewal of addresses and rules, which
    /// [`GuardEvent::Renewed`] reports.
    AwaitRenewal,
    /// Updates the firewall rules that hide draining VIPs from ARP and ND, and that pass packets of
    /// unknown connections to the next node. [`GuardedVip::needs_hiding_from_arp`] and
    /// [`GuardedVip::needs_rules_to_pass_on_packets`] select the VIPs.
    UpdateRingRules,
    /// Resets the TCP connections of all programs at the addresses of VIPs.
    ResetConnections(Vec<VipIndex>),
    /// Starts to reset the ordered kinds of a VIP's TCP connections, as far as
    /// [`GuardedVip::applicable_resets`] allows. Then reports the number of remaining connections
    /// with [`VipReport::Connections`].
    CountConnections(VipIndex, ConnectionsToReset),

    /// Replaces all rules of the fence (the packet filter that silences the VIPs of a hung node),
    /// according to [`GuardedVip::fence_open_for`] and [`GuardedVip::is_fence_suspended`].
    InstallFence,
    /// Adds VIPs to the fence (the packet filter that silences a hung node), and lets their packets
    /// pass for [`GuardedVip::fence_open_for`].
    OpenFence(Vec<VipIndex>),
    /// Makes the fence (the packet filter that silences a hung node) pass the packets of VIPs for
    /// at least [`GuardedVip::fence_open_for`], even if it has closed. This must never shorten the
    /// time: the daemon's multicast advertisements extend it too, and the guard may not have seen
    /// the latest ones.
    ExtendFence(Vec<VipIndex>),
    /// Lets the kernel drop all packets from and to VIPs.
    CloseFence(Vec<VipIndex>),
    /// Removes VIPs whose addresses are gone from the fence (the packet filter that silences a hung
    /// node).
    RemoveFence(Vec<VipIndex>),
    /// Removes all rules of the fence (the packet filter that silences a hung node), before the
    /// guard exits.
    UninstallFence,

    /// Announces VIPs by gratuitous ARP or ND, and reports [`VipReport::Announced`] for each. The
    /// flag is true for the first announcement since this node took the VIP.
    Announce(Vec<(VipIndex, bool)>),
    /// Reads the ARP, ND and ICMP packets of other machines, and passes them to the guard as
    /// events.
    ReadAnswers,
    /// Sends ICMP echo requests to a range of a VIP's addresses.
    Ping(VipIndex, AddressRange),
    /// Sends ARP or ND probes for a range of a VIP's addresses.
    Probe(VipIndex, AddressRange, ProbeTarget),
    /// Reads the ARP packets of other machines and passes them to the guard as events. Then reports
    /// the gateways and neighbours of the VIPs' interfaces with [`GuardEvent::Networks`].
    ReadNetworks,
    /// Starts to read the kernel's routes and neighbours again.
    ReadRoutes,
    /// Sends ARP or ND requests for these addresses on an interface. A request goes by unicast if
    /// its entry has a MAC address.
    Ask(InterfaceIndex, Vec<(IpAddr, Option<Mac>)>),
    /// Runs one attempt of the spread check, which tests whether a VIP's packets arrive here when
    /// another node passes them on. Renews the rules that spread clients over the nodes, and sends
    /// test datagrams for each VIP to the given MAC address. [`GuardEvent::SpreadingChecked`]
    /// follows, with the replies since the previous attempt.
    CheckSpreading(Vec<(VipIndex, Mac)>),
    /// Announces to the other nodes that this node has released VIPs, on behalf of a daemon that is
    /// dead or hangs.
    Resign(Vec<Resignation>),
    /// Waits for this time.
    Pause(Duration),
    /// Ends the process.
    Exit,
}

/// A piece of work that the guard has planned. It becomes actions only when its turn comes, with
/// the state and the time of that moment.
#[derive(Debug, Clone)]
enum PlannedStep {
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
    /// Suspends (true) or resumes the fence (the packet filter that silences a hung node) for all
    /// VIPs on the same interface as this VIP.
    SuspendFence(VipIndex, bool),
    ExtendFence(Vec<VipIndex>),
    AddAddresses(Vec<VipIndex>),
    AddressesAdded {
        vips: Vec<VipIndex>,
        drained: Vec<VipIndex>,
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
    Unhide(Vec<VipIndex>),
    EndDraining(Vec<VipIndex>),
    RemovedFromLoopback,
    EndOverdueHolds,
    Remove(Vec<VipIndex>, RemovalReason),
    /// Reports VIPs to the daemon after their addresses were removed. Each comes with the election
    /// term in which this node held it, if it did.
    Removed(Vec<(VipIndex, Option<u32>)>, RemovalReason),
    Exit,
}

/// The daemon's order to hold a VIP until a deadline, for a VIP whose addresses the guard has not
/// added yet.
#[derive(Debug, Clone, Copy)]
struct NewHold {
    vip: VipIndex,
    until: Time,
    term: u32,
}

/// Why the guard removes addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RemovalReason {
    Released,
    /// Another program has removed one of the VIP's addresses. The guard doesn't resign: the daemon
    /// decides which node acquires the VIP.
    Removed,
    /// The kernel has refused to add an address of a VIP that this node was acquiring.
    Refused,
    /// The previous guard process held the VIP, but its time has run out or the kernel refuses the
    /// addresses.
    NotInherited,
    /// The daemon has not renewed the VIP in time, or the fence (the packet filter for hung nodes)
    /// blocks the VIP. The guard resigns from the VIP, so that a peer takes over.
    Abandoned,
    DaemonEnded,
}

/// The state machine of the guard, the privileged process that adds and removes the addresses of
/// VIPs on the daemon's orders.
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
                    self.prepend_steps([PlannedStep::Remove(vec![vip], RemovalReason::Removed)]);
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

    fn execute_planned_step(&mut self, step: PlannedStep, now: Time) {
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
            PlannedStep::AddressesAdded { vips, drained } => {
                self.finish_acquiring_vips(&vips, drained);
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
                let hidden = self.stop_draining(&vips);
                self.remove_from_loopback(hidden);
            }
            PlannedStep::EndDraining(vips) => {
                let drained = self.stop_draining(&vips);
                for vip in &drained {
                    self.vips[*vip].left_at = Some(now);
                }
                self.remove_from_loopback(drained);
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
            PlannedStep::Removed(ended, reason) => self.finish_address_removal(ended, reason, now),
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
        self.prepend_steps(
            probes
                .chain(repeated)
                .chain([PlannedStep::ReportProbed(vip, requested_at)]),
        );
        if self.vips[vip].take_due_ping(now) {
            self.prepend_steps(
                ranges.map(|range| PlannedStep::Act(GuardAction::Ping(vip, AddressRange(range)))),
            );
        }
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
        let drained = self.stop_draining(&vips);
        // Install the ring's rules before the addresses. Packets of the old holder's connections
        // arrive as early as those of new clients, and have to be passed on.
        self.actions.push_back(GuardAction::UpdateRingRules);
        self.prepend_steps([
            PlannedStep::AddAddresses(vips.clone()),
            PlannedStep::AddressesAdded { vips, drained },
        ]);
    }

    fn finish_acquiring_vips(&mut self, vips: &[VipIndex], drained: Vec<VipIndex>) {
        let refused = std::mem::take(&mut self.refused);
        let added = vips_except(vips, &refused);
        // `prepend_steps` puts steps at the front of the queue, so the following groups run in reverse
        // order.
        self.prepend_steps([
            PlannedStep::Remove(refused, RemovalReason::Refused),
            PlannedStep::EndOverdueHolds,
        ]);
        self.remove_from_loopback(drained);
        self.prepend_steps([
            PlannedStep::Confirm(added),
            PlannedStep::Act(GuardAction::SendReports),
            PlannedStep::Announce,
        ]);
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

    /// Clears the draining flag of these VIPs, and returns those that had it. Their addresses are
    /// still on the loopback interface.
    fn stop_draining(&mut self, vips: &[VipIndex]) -> Vec<VipIndex> {
        vips.iter()
            .copied()
            .filter(|vip| std::mem::take(&mut self.vips[*vip].is_hidden))
            .collect()
    }

    fn remove_from_loopback(&mut self, vips: Vec<VipIndex>) {
        if !vips.is_empty() {
            self.prepend_steps([
                PlannedStep::Act(GuardAction::RemoveFromLoopback(vips)),
                PlannedStep::RemovedFromLoopback,
            ]);
            self.wait_for_running_address_renewal();
        }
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
        self.prepend_steps([
            PlannedStep::Act(GuardAction::RemoveAddresses(vips)),
            PlannedStep::Removed(ended, reason),
        ]);
        self.wait_for_running_address_renewal();
    }

    /// Makes the planned steps wait until the kernel has finished a running renewal of address
    /// lifetimes. Otherwise that renewal could add addresses again after they were removed.
    fn wait_for_running_address_renewal(&mut self) {
        if self.renewal.is_some() {
            self.prepend_steps([PlannedStep::Act(GuardAction::AwaitRenewal)]);
        }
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
            RemovalReason::Removed => VipReport::Removed,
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

    /// Plans the end of the guard process. The guard removes the fence (the packet filter that
    /// silences VIPs), unless the kernel may still have an address that it refused to remove. It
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
    use super::*;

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
        let mut guard = Guard::new(vec![vip(0)], crate::model::timing::SLOWEST, now);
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
    fn a_repeated_release_does_not_extend_a_hidden_address_without_its_rules() {
        let now = Time::ZERO;
        let mut guard = Guard::new(vec![vip(0)], crate::model::timing::SLOWEST, now);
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
            let mut guard = Guard::new(vec![vip(0)], crate::model::timing::SLOWEST, Time::ZERO);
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
            crate::model::timing::SLOWEST,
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
