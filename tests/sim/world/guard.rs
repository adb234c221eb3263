//! A guard process. The real [`Guard`] decides, and this module carries out its actions on the
//! simulated kernel and network.

use std::collections::VecDeque;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use chinthe_core::guard::{
    self, AddressRange, ConnectionsToReset, Guard, GuardAction, GuardVip, GuardedVip,
    InterfaceIndex, Report, SpreadCheckResult, VipIndex, VipOrder, VipReport,
};
use chinthe_core::timing::{FENCE_MARGIN, GUARD_HEARTBEAT, Timing};
use chinthe_core::{LinkState, Mac, Time, VipId};

use crate::states::Lag;
use crate::world::actions::CHANNEL_DELAY;
use crate::world::kernel::{Entry, Request};
use crate::world::machine::{address_index, mac, vip_index};
use crate::world::steps::{Place, Step, name_of_action};
use crate::world::{Arp, Event, Payload, World};

/// The longest time that a kernel without faults needs for a request. It is part of the delay of
/// the reports.
const KERNEL_DELAY: Duration = Duration::from_micros(300);

/// Machines on the VIPs' network that are no nodes.
const NEIGHBOUR: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 77, 0, 200));
const GATEWAY: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 77, 0, 254));
const NEIGHBOUR_MAC: Mac = Mac([2, 0, 0, 0, 1, 0]);

/// One guard process.
#[derive(Debug, Clone)]
pub(crate) struct GuardProcess {
    /// Unique in the simulation.
    pub(crate) id: u64,
    guard: Guard,
    /// For each VIP: the indexes of its addresses in the kernel.
    addresses: Vec<Vec<usize>>,
    /// SIGSTOP: all that arrives has to wait.
    pub(crate) stopped: bool,
    /// When the process was started or continued, in simulation time.
    pub(crate) running_since: Time,
    /// The packets of the daemon, and the end of the channel.
    pub(crate) channel: VecDeque<guard::GuardEvent>,
    /// The packets of other machines.
    packets: Vec<guard::GuardEvent>,
    /// The kernel has reported a change of the interface or its addresses.
    pub(crate) has_changes: bool,
    reported_link: Option<bool>,
    /// The reports that are not sent yet.
    reports: Vec<Report>,
    /// The action that has begun.
    call: Option<Call>,
    /// The leases that the kernel is renewing: the call, and for each VIP where its address is.
    renewal: Option<(Call, Vec<(VipIndex, Entry)>)>,
    has_fence: bool,
    /// The kernel has needed so long to open the fence that it stays open after the order has
    /// expired (A4).
    has_opened_late: bool,
    /// For each VIP whether it is hidden and whether it is moving, as last written to the kernel.
    ring_rules: Vec<(bool, bool)>,
    /// For each VIP: the latest end of a hold that the daemon has ordered.
    ordered_until: Vec<Time>,
    /// For each VIP: how it differs from the core's state.
    lags: Vec<Lag>,
    /// When the guard last had no action, in simulation time.
    idle_at: Time,
    /// When the process wakes up by itself, in simulation time.
    wakes_at: Option<Time>,
    has_ended: bool,
}

/// An action between the guard's decision and its effect.
#[derive(Debug, Clone)]
struct Call {
    action: GuardAction,
    /// By the machine's clock.
    decided_at: Time,
    /// The other times are in simulation time.
    begins_at: Time,
    ends_at: Time,
    /// When the process reports that it waits for the kernel.
    heartbeat_at: Option<Time>,
}

impl GuardProcess {
    /// A process that begins its work at `starts_at`.
    pub(crate) fn new(
        id: u64,
        vips: Vec<GuardVip>,
        timing: Timing,
        starts_at: Time,
        local: Time,
    ) -> Self {
        let inherited = vips
            .iter()
            .map(|vip| vip.inherited.hold.map_or(Time::ZERO, |hold| hold.until));
        let indexes = |vip: &GuardVip| {
            let mut indexes: Vec<usize> =
                vip.addresses.iter().copied().map(address_index).collect();
            indexes.dedup();
            indexes
        };
        Self {
            id,
            addresses: vips.iter().map(indexes).collect(),
            lags: vec![None; vips.len()],
            ordered_until: inherited.collect(),
            guard: Guard::new(vips, timing, local),
            stopped: false,
            running_since: starts_at,
            channel: VecDeque::new(),
            packets: Vec::new(),
            has_changes: false,
            reported_link: None,
            reports: Vec::new(),
            call: None,
            renewal: None,
            has_fence: false,
            has_opened_late: false,
            ring_rules: Vec::new(),
            idle_at: starts_at,
            wakes_at: None,
            has_ended: false,
        }
    }

    /// Whether the process has started, runs, and is in no action that takes long.
    pub(crate) fn is_responsive(&self, now: Time) -> bool {
        !self.stopped && now >= self.running_since && self.call.is_none()
    }

    /// The ring along which the guard passes the packets of a VIP.
    pub(crate) fn ring(&self, vip: usize) -> guard::Ring {
        self.guard
            .vips()
            .get(vip)
            .map(GuardedVip::place_in_packet_passing_ring)
            .unwrap_or_default()
    }

    /// Receives a packet for an address. The socket's buffer is limited, so duplicates are dropped.
    pub(crate) fn receive(
        &mut self,
        address: usize,
        for_vip: impl Fn(VipIndex) -> guard::GuardEvent,
    ) {
        let vip = self.addresses.iter().position(|all| all.contains(&address));
        let packet = vip
            .map(VipIndex)
            .map(for_vip)
            .filter(|packet| !self.packets.contains(packet));
        self.packets.extend(packet);
    }

    /// The addresses of VIPs, each with its VIP.
    fn addresses_of(
        &self,
        vips: impl IntoIterator<Item = VipIndex>,
    ) -> impl Iterator<Item = (VipIndex, usize)> {
        vips.into_iter().flat_map(|vip| {
            self.addresses[vip]
                .iter()
                .map(move |address| (vip, *address))
        })
    }

    fn read_packets(&mut self, local: Time) {
        for packet in self.packets.drain(..) {
            // Each simulated machine that answers ARP requests also answers ICMP echo requests.
            if let guard::GuardEvent::Claimed(vip, _) = packet {
                self.guard.handle(guard::GuardEvent::EchoReply(vip), local);
            }
            self.guard.handle(packet, local);
        }
    }

    fn read_orders(&mut self, event: guard::GuardEvent, local: Time) {
        if let guard::GuardEvent::Orders(orders) = &event {
            // A packet without orders for VIPs asks for a sign of life.
            self.reports
                .extend(orders.is_empty().then_some(Report::Waiting));
            for (vip, order) in orders {
                self.record_order(*vip, order);
            }
        }
        self.guard.handle(event, local);
    }

    fn record_order(&mut self, vip: VipId, order: &VipOrder) {
        let position = self
            .guard
            .vips()
            .iter()
            .position(|known| known.config.id == vip);
        if let (VipOrder::Hold { until, .. }, Some(known)) = (order, position) {
            self.ordered_until[known] = self.ordered_until[known].max(*until);
        }
    }

    fn needed_ring_rules(&self) -> impl Iterator<Item = (bool, bool)> {
        self.guard.vips().iter().map(|vip| {
            (
                vip.needs_hiding_from_arp(),
                vip.needs_rules_to_pass_on_packets(),
            )
        })
    }

    /// Where the addresses of VIPs belong.
    fn entries(&self, vips: &[VipIndex]) -> Vec<(VipIndex, Entry)> {
        let entry = |vip: &GuardedVip| {
            if vip.is_hidden {
                Entry::LoopbackAddress
            } else {
                Entry::Address
            }
        };
        vips.iter()
            .map(|vip| (*vip, entry(&self.guard.vips()[*vip])))
            .collect()
    }

    /// The simulated kernel has one interface, and treats a suspended fence as a missing one.
    fn is_fence_suspended(&self) -> bool {
        self.guard
            .vips()
            .iter()
            .any(guard::GuardedVip::is_fence_suspended)
    }

    /// Whether the process waits for the kernel during an action.
    fn waits_for_kernel(&self, action: &GuardAction) -> bool {
        match action {
            GuardAction::UpdateRingRules => {
                !self.needed_ring_rules().eq(self.ring_rules.iter().copied())
            }
            GuardAction::OpenFence(_)
            | GuardAction::ExtendFence(_)
            | GuardAction::CloseFence(_)
            | GuardAction::UninstallFence => self.has_fence,
            GuardAction::InstallFence
            | GuardAction::ReadInterfaces
            | GuardAction::RemoveLeftovers(_)
            | GuardAction::AddAddresses(_)
            | GuardAction::RemoveAddresses(_)
            | GuardAction::RemoveFromLoopback(_) => true,
            _ => false,
        }
    }
}

/// The scheduling of the guards.
impl World {
    /// Lets a guard work until it has to wait, and schedules its next wake-up.
    pub(crate) fn run_guard(&mut self, index: usize) {
        let now = self.now;
        let machine = &mut self.machines[index];
        let can_run = machine.runs();
        let Some(mut process) = machine
            .guard
            .take_if(|guard| can_run && !guard.stopped && now >= guard.running_since)
        else {
            return;
        };
        let wake_at = self.work(index, &mut process);
        self.schedule_kernel_check(index);
        if process.has_ended {
            self.send_reports(index, &mut process);
            return self.schedule_in(
                CHANNEL_DELAY + KERNEL_DELAY,
                Event::GuardLost {
                    machine: index,
                    guard: process.id,
                },
            );
        }
        let wake_at = wake_at
            .into_iter()
            .chain(process.renewal.as_ref().map(|(call, _)| call.ends_at))
            .min();
        if let Some(at) = wake_at.filter(|at| {
            process
                .wakes_at
                .is_none_or(|known| *at + CHANNEL_DELAY < known || known <= now)
        }) {
            let at = at.max(now) + self.random.up_to(CHANNEL_DELAY);
            process.wakes_at = Some(at);
            self.schedule_at(at, Event::WakeGuard(index));
        }
        self.machines[index].guard = Some(process);
    }

    /// The loop of the process. Returns when it can continue, in simulation time.
    fn work(&mut self, index: usize, process: &mut GuardProcess) -> Option<Time> {
        let now = self.now;
        let local = self.local(index);
        let mut has_read_all = false;
        while !process.stopped && !process.has_ended {
            if let Some((call, leases)) = process.renewal.take_if(|(call, _)| now >= call.ends_at) {
                self.finish(index, process, call, &leases);
            }
            if let Some(call) = process.call.take_if(|call| now >= call.ends_at) {
                self.finish(index, process, call, &[]);
            } else if let Some(Call {
                ends_at,
                heartbeat_at,
                ..
            }) = &mut process.call
            {
                if heartbeat_at.is_some_and(|at| now >= at) {
                    *heartbeat_at = Some(now + GUARD_HEARTBEAT);
                    process.reports.push(Report::Waiting);
                }
                let Some(heartbeat_at) = *heartbeat_at else {
                    return Some(*ends_at);
                };
                let wake_at = heartbeat_at.min(*ends_at);
                self.send_reports(index, process);
                return Some(wake_at);
            } else if let Some(action) = process.guard.next_action(local) {
                self.begin(index, process, action, local);
            } else if let Some(event) = process.channel.pop_front() {
                self.send_reports(index, process);
                process.read_orders(event, local);
            } else if !std::mem::replace(&mut has_read_all, true) {
                process.read_packets(local);
                if std::mem::take(&mut process.has_changes) {
                    self.read_interface(index, process);
                }
                if process
                    .guard
                    .next_deadline()
                    .is_some_and(|deadline| local >= deadline)
                {
                    process.guard.handle(guard::GuardEvent::Deadline, local);
                }
            } else {
                self.send_reports(index, process);
                process.idle_at = now;
                return process
                    .guard
                    .next_deadline()
                    .map(|deadline| self.machines[index].clock.global(deadline));
            }
        }
        None
    }

    /// Begins an action. The process can stall before its effect, or after it.
    fn begin(
        &mut self,
        index: usize,
        process: &mut GuardProcess,
        action: GuardAction,
        local: Time,
    ) {
        let now = self.now;
        let kernel = &self.machines[index].kernel;
        let waits = process.waits_for_kernel(&action);
        let ends_at = match &action {
            GuardAction::Pause(time) => now + *time,
            GuardAction::Ping(_, AddressRange(range))
            | GuardAction::Probe(_, AddressRange(range), _) => {
                now + kernel.packet_time * range.len() as u32
            }
            GuardAction::AwaitRenewal => process
                .renewal
                .as_ref()
                .map_or(now, |(call, _)| call.ends_at),
            _ if waits && !kernel.delay.is_zero() => now + self.random.up_to(kernel.delay),
            _ => now,
        };
        let heartbeat_at =
            (waits || action == GuardAction::AwaitRenewal).then(|| now + GUARD_HEARTBEAT);
        let call = Call {
            action,
            decided_at: local,
            begins_at: now,
            ends_at,
            heartbeat_at,
        };
        if ends_at > now {
            self.machines[index].record_delay(ends_at);
        }
        let stall = self.take_stall(index, true, waits);
        let is_trapped = name_of_action(&call.action)
            .and_then(|what| {
                self.reach(
                    Step {
                        machine: index,
                        place: Place::Guard,
                        what,
                    },
                    false,
                )
            })
            .is_some();
        process.stopped = stall.is_some() || is_trapped;
        if ends_at > now || is_trapped || stall.is_some_and(|stall| !stall.is_after_action) {
            process.call = Some(call);
            return;
        }
        self.finish(index, process, call, &[]);
        if process.stopped {
            let action = GuardAction::Pause(Duration::ZERO);
            process.call = Some(Call {
                action,
                decided_at: local,
                begins_at: now,
                ends_at,
                heartbeat_at: None,
            });
        }
    }

    /// Lets an action, or the renewal of `leases`, take effect. Checks the VIPs for which the
    /// kernel begins to answer.
    fn finish(
        &mut self,
        index: usize,
        process: &mut GuardProcess,
        call: Call,
        leases: &[(VipIndex, Entry)],
    ) {
        let now = self.now;
        let machine = &mut self.machines[index];
        if now > call.begins_at {
            machine.record_delay(now);
        }
        let silent: Vec<(VipIndex, usize)> = match call.action {
            // These actions are frequent, or are meant to let the kernel answer.
            GuardAction::Report(_)
            | GuardAction::ReadNetworks
            | GuardAction::Ask(..)
            | GuardAction::CheckSpreading(_)
            | GuardAction::Ping(..)
            | GuardAction::Probe(..) => Vec::new(),
            GuardAction::InstallFence if process.is_fence_suspended() => Vec::new(),
            _ => process
                .addresses_of(VipIndex::all(process.guard.vips()))
                .filter(|(_, address)| !machine.kernel.answers(*address))
                .collect(),
        };
        // A renewal lets the kernel answer only if it replaces rules that the kernel has refused to
        // remove.
        let is_repetition = matches!(call.action, GuardAction::Renew(_));
        let adds_addresses = matches!(call.action, GuardAction::AddAddresses(_));
        if let GuardAction::OpenFence(_) = call.action {
            process.has_opened_late = now.since(call.begins_at) > FENCE_MARGIN;
        }
        let local = self.local(index);
        if leases.is_empty() {
            self.act(index, process, call.action, call.decided_at);
        } else {
            let refused = self.lease(index, process, leases);
            process
                .guard
                .handle(guard::GuardEvent::Renewed(refused), local);
        }
        for (vip, address) in silent {
            let machine = &mut self.machines[index];
            if !machine.kernel.answers(address) {
                continue;
            }
            self.trace.note(now, || {
                format!("n{} kernel: answers for address {}", index + 1, address + 1)
            });
            // The fence makes a late address harmless. Only a late change of the fence itself, or
            // of the rules, breaks A4.
            let outlasts_order = process.has_opened_late && local >= process.ordered_until[vip];
            let is_fenced_in_time = adds_addresses && process.has_fence && !outlasts_order;
            if machine.delayed_until >= now && !is_fenced_in_time || is_repetition {
                machine.answered_late_at = now;
            }
            // A guard that is delayed for longer than its rules last can't rely on them.
            if now.since(process.idle_at) < self.timing.firewall_rule_lifetime() * 4 / 5 {
                let is_ordered = call.decided_at < process.ordered_until[vip];
                let lacks_fence = process.has_fence && !machine.kernel.has(address, Entry::Fenced);
                self.invariants
                    .check_first_answer(now, index, is_ordered, lacks_fence);
            }
        }
    }

    fn send_reports(&mut self, index: usize, process: &mut GuardProcess) {
        if process.reports.is_empty() {
            return;
        }
        let delay = self.random.up_to(CHANNEL_DELAY + KERNEL_DELAY);
        let at = (self.now + delay).max(self.machines[index].last_report_at);
        self.machines[index].last_report_at = at;
        let reports = std::mem::take(&mut process.reports);
        self.schedule_at(
            at,
            Event::Reports {
                machine: index,
                guard: process.id,
                reports,
            },
        );
    }
}

/// The actions of the guards.
impl World {
    fn act(
        &mut self,
        index: usize,
        process: &mut GuardProcess,
        action: GuardAction,
        decided_at: Time,
    ) {
        let now = self.now;
        let local = self.local(index);
        let all = VipIndex::all(process.guard.vips());
        if process.waits_for_kernel(&action) {
            self.trace
                .note(now, || format!("n{} guard: {action:?}", index + 1));
        }
        let kernel = &mut self.machines[index].kernel;
        match action {
            GuardAction::Report(report) => {
                // An address owner and a kernel that refuses the rules can't reset later.
                if let Report::Vip(vip, VipReport::NotDraining) = report {
                    kernel.record_hold(vip_index(vip), None);
                }
                process.reports.push(report);
            }
            GuardAction::SendReports => self.send_reports(index, process),
            GuardAction::ReportInterfaces => self.read_interface(index, process),
            GuardAction::ReadInterfaces => {
                self.read_interface(index, process);
                let unusable = all.filter(|_| !self.machines[index].link).collect();
                process
                    .guard
                    .handle(guard::GuardEvent::Finished(unusable), local);
            }

            GuardAction::RemoveLeftovers(vips) => {
                if kernel.refuses == Some(Request::RemoveAddress) && !vips.is_empty() {
                    process.has_ended = true;
                    return process.reports.push(Report::Refused {
                        error: String::new(),
                        hint: String::new(),
                    });
                }
                for (_, address) in process.addresses_of(vips) {
                    kernel.set(address, Entry::Address, None, now);
                }
                for (vip, addresses) in VipIndex::enumerate(&process.addresses) {
                    if !addresses
                        .iter()
                        .any(|address| kernel.has(*address, Entry::Address))
                    {
                        process
                            .guard
                            .handle(guard::GuardEvent::AddressMissing(vip), local);
                    }
                }
                let ended = all.filter(|vip| !process.guard.vips()[*vip].is_hidden);
                for (_, address) in process.addresses_of(ended) {
                    kernel.set(address, Entry::LoopbackAddress, None, now);
                }
                // A reload can have removed the further address from the configuration.
                let extra = self.common.vips;
                if !process.addresses.iter().any(|all| all.contains(&extra)) {
                    kernel.set(extra, Entry::Address, None, now);
                    kernel.set(extra, Entry::LoopbackAddress, None, now);
                }
            }
            GuardAction::AddAddresses(vips) => {
                let refused = self.lease(index, process, &process.entries(&vips));
                process
                    .guard
                    .handle(guard::GuardEvent::Finished(refused), local);
            }
            GuardAction::RemoveAddresses(vips) => self.remove(index, process, vips, Entry::Address),
            GuardAction::RemoveFromLoopback(vips) => {
                self.remove(index, process, vips, Entry::LoopbackAddress);
            }
            GuardAction::ResetConnections(vips) => {
                for (_, address) in process.addresses_of(vips) {
                    kernel.reset(address, ConnectionsToReset::PROGRAMS);
                }
            }
            GuardAction::CountConnections(vip, reset) => {
                let guarded = &process.guard.vips()[vip];
                let reset = guarded.applicable_resets(reset);
                for address in &process.addresses[vip] {
                    kernel.reset(*address, reset);
                }
                let report = VipReport::Connections(reset, 0);
                process.reports.push(Report::Vip(guarded.config.id, report));
            }
            GuardAction::Renew(vips) => self.renew(index, process, &vips, decided_at),
            GuardAction::UpdateRingRules if process.waits_for_kernel(&action) => {
                self.write_ring_rules(index, process);
            }

            GuardAction::InstallFence if self.common.fenced && !process.is_fence_suspended() => {
                self.open_fence(index, process, all, local);
                process.has_fence = true;
                process.reports.push(Report::FenceInstalled);
            }
            GuardAction::OpenFence(vips) if process.has_fence => {
                self.open_fence(index, process, vips, decided_at);
            }
            GuardAction::ExtendFence(vips) if process.has_fence => {
                for (vip, address) in process.addresses_of(vips) {
                    let open_for = process.guard.vips()[vip].fence_open_for(decided_at);
                    let end = open_for
                        .filter(|time| !time.is_zero())
                        .map(|time| local + time);
                    kernel.set(address, Entry::FenceExtension, end, now);
                }
            }
            GuardAction::CloseFence(vips) if process.has_fence => {
                for (_, address) in process.addresses_of(vips) {
                    kernel.set_fence(address, None, now);
                }
            }
            GuardAction::RemoveFence(vips) => {
                for (_, address) in process.addresses_of(vips) {
                    kernel.set(address, Entry::Fenced, None, now);
                }
            }
            GuardAction::InstallFence | GuardAction::UninstallFence => {
                process
                    .addresses_of(all)
                    .for_each(|(_, address)| kernel.set(address, Entry::Fenced, None, now));
                process.has_fence = false;
                if process.is_fence_suspended() {
                    // The fence has silenced the VIP until now, so another node may have it.
                    self.machines[index].answered_late_at = now;
                    self.has_lost_fence = true;
                }
            }

            GuardAction::Announce(vips) => process
                .addresses_of(vips.into_iter().map(|(vip, _)| vip))
                .for_each(|(_, address)| self.announce(index, address)),
            GuardAction::ReadAnswers => process.read_packets(local),
            // The first range stands for all addresses of the VIP.
            GuardAction::Probe(vip, AddressRange(range), target)
                if range.start == 0 && self.machines[index].link =>
            {
                self.traffic.broadcasts += usize::from(target.is_broadcast);
                for to in (0..self.machines.len()).filter(|to| *to != index) {
                    for _ in 0..usize::from(target.is_broadcast)
                        + usize::from(target.mac == Some(mac(to)))
                    {
                        for address in &process.addresses[vip] {
                            self.send_arp(index, to, *address, Arp::Request);
                        }
                    }
                }
            }
            GuardAction::Probe(_, AddressRange(range), _) if range.start == 0 => {
                self.record_loss("probe");
            }
            GuardAction::ReadNetworks => self.read_networks(index, process),
            GuardAction::Ask(interface, machines) => {
                let machine = &self.machines[index];
                for (address, _) in machines {
                    let answers = if address == GATEWAY {
                        machine.reaches_gateway == Some(true)
                    } else {
                        machine.reaches_neighbours
                    };
                    if answers {
                        process.guard.handle(
                            guard::GuardEvent::Heard(interface, address, NEIGHBOUR_MAC),
                            local,
                        );
                    }
                }
            }
            GuardAction::CheckSpreading(peers) => {
                for (vip, peer) in peers {
                    let reached = self.check_spreading(index, peer);
                    process.guard.handle(
                        guard::GuardEvent::SpreadingChecked(vip, peer, reached),
                        local,
                    );
                }
            }
            GuardAction::Resign(resignations) => {
                for resignation in resignations {
                    let payload = Arc::new(Payload::Guard {
                        id: process.id,
                        resignation,
                    });
                    (0..self.machines.len()).for_each(|to| self.send(index, to, 0, 0, &payload));
                }
            }
            GuardAction::Exit => process.has_ended = true,
            GuardAction::UpdateRingRules
            | GuardAction::OpenFence(_)
            | GuardAction::ExtendFence(_)
            | GuardAction::CloseFence(_)
            | GuardAction::Probe(..)
            | GuardAction::Ping(..)
            | GuardAction::ReadRoutes
            | GuardAction::AwaitRenewal
            | GuardAction::Pause(_) => {}
        }
    }

    fn read_networks(&self, index: usize, process: &mut GuardProcess) {
        let machine = &self.machines[index];
        let local = self.local(index);
        let mut networks = Vec::new();
        if self.common.watches_neighbours && machine.link {
            // The neighbour sends ARP requests of its own.
            if machine.reaches_neighbours {
                process.guard.handle(
                    guard::GuardEvent::Heard(InterfaceIndex(0), NEIGHBOUR, NEIGHBOUR_MAC),
                    local,
                );
            }
            networks.push(guard::Network {
                interface: InterfaceIndex(0),
                vips: VipIndex::all(process.guard.vips()).collect(),
                gateways: Some(Vec::from_iter(machine.reaches_gateway.map(|_| GATEWAY))),
                neighbours: vec![(NEIGHBOUR, Some(NEIGHBOUR_MAC))],
            });
        }
        process
            .guard
            .handle(guard::GuardEvent::Networks(networks), local);
    }

    /// Which datagrams of the spread check come back from `peer`.
    fn check_spreading(&self, index: usize, peer: Mac) -> SpreadCheckResult {
        let other = (0..self.machines.len()).find(|other| mac(*other) == peer);
        // A member advertises no MAC address until its guard has read the interface.
        let Some(other) = other else {
            return SpreadCheckResult::ByNone;
        };
        let pair = [&self.machines[index], &self.machines[other]];
        if !pair.iter().all(|machine| machine.is_connected())
            || !self.network.connects(index, other)
        {
            SpreadCheckResult::ByNone
        } else if pair[0].mtu > pair[1].mtu {
            SpreadCheckResult::BySmall(pair[0].mtu)
        } else {
            SpreadCheckResult::ByAll
        }
    }

    /// Puts the fence around those of the VIPs that have a hold. It is open for the time that the
    /// guard has found at `decided_at`.
    fn open_fence(
        &mut self,
        index: usize,
        process: &GuardProcess,
        vips: impl IntoIterator<Item = VipIndex>,
        decided_at: Time,
    ) {
        let local = self.local(index);
        let kernel = &mut self.machines[index].kernel;
        for (vip, address) in process.addresses_of(vips) {
            let open_for = process.guard.vips()[vip].fence_open_for(decided_at);
            let open_until = open_for
                .filter(|time| !time.is_zero())
                .map(|time| local + time);
            kernel.set_fence(address, open_until, self.now);
            kernel.set(
                address,
                Entry::Fenced,
                open_for.map(|_| local + self.timing.firewall_rule_lifetime()),
                self.now,
            );
        }
    }

    /// Whether the kernel refuses a request. The guard reports that.
    fn refuses(&mut self, index: usize, process: &mut GuardProcess, request: Request) -> bool {
        let refuses = self.machines[index].kernel.refuses == Some(request);
        if refuses {
            process.reports.push(Report::Trouble {
                text: String::new(),
            });
        }
        refuses
    }

    /// Adds or renews addresses, and returns the VIPs for which the kernel refuses that.
    fn lease(
        &mut self,
        index: usize,
        process: &mut GuardProcess,
        leases: &[(VipIndex, Entry)],
    ) -> Vec<VipIndex> {
        if self.refuses(index, process, Request::AddAddress) {
            return leases.iter().map(|(vip, _)| *vip).collect();
        }
        let local = self.local(index);
        for (vip, entry) in leases {
            for address in &process.addresses[*vip] {
                self.machines[index].kernel.lease(
                    *address,
                    *entry,
                    local,
                    self.now,
                    &mut self.random,
                );
            }
        }
        Vec::new()
    }

    fn remove(
        &mut self,
        index: usize,
        process: &mut GuardProcess,
        mut vips: Vec<VipIndex>,
        entry: Entry,
    ) {
        if !self.refuses(index, process, Request::RemoveAddress) {
            process
                .addresses_of(vips.drain(..))
                .for_each(|(_, address)| {
                    self.machines[index]
                        .kernel
                        .set(address, entry, None, self.now);
                });
        }
        process
            .guard
            .handle(guard::GuardEvent::Finished(vips), self.local(index));
    }

    /// Renews the rules at once. The leases follow while the guard goes on.
    fn renew(
        &mut self,
        index: usize,
        process: &mut GuardProcess,
        vips: &[VipIndex],
        decided_at: Time,
    ) {
        let now = self.now;
        let local = self.local(index);
        for (vip, lag) in process.guard.vips().iter().zip(&mut process.lags) {
            self.check_state(index, vip, lag);
        }
        let leases = process.entries(vips);
        self.write_ring_rules(index, process);
        let kernel = &mut self.machines[index].kernel;
        for (vip, _) in leases
            .iter()
            .filter(|(_, entry)| process.has_fence && *entry == Entry::Address)
        {
            let addresses = &process.addresses[*vip];
            for address in addresses {
                kernel.set(
                    *address,
                    Entry::Fenced,
                    Some(local + self.timing.firewall_rule_lifetime()),
                    now,
                );
            }
            process.guard.handle(
                guard::GuardEvent::FenceChecked(*vip, kernel.is_fence_open(addresses[0])),
                local,
            );
        }
        if !leases.is_empty() {
            let ends_at = if kernel.delay.is_zero() {
                now
            } else {
                now + self.random.up_to(kernel.delay)
            };
            let call = Call {
                action: GuardAction::AwaitRenewal,
                decided_at,
                begins_at: now,
                ends_at,
                heartbeat_at: None,
            };
            process.renewal = Some((call, leases));
        }
    }

    fn write_ring_rules(&mut self, index: usize, process: &mut GuardProcess) {
        let local = self.local(index);
        if self.refuses(index, process, Request::RingRules) {
            process.ring_rules.clear();
            return process
                .guard
                .handle(guard::GuardEvent::RingRulesRefused, local);
        }
        process.ring_rules = process.needed_ring_rules().collect();
        for (vip, address) in process.addresses_of(VipIndex::all(&process.ring_rules)) {
            let (is_hidden, _) = process.ring_rules[vip];
            self.machines[index].kernel.set(
                address,
                Entry::Hidden,
                is_hidden.then(|| local + self.timing.firewall_rule_lifetime()),
                self.now,
            );
        }
    }

    /// Reports the state of the link if it has changed, and looks for missing addresses.
    fn read_interface(&mut self, index: usize, process: &mut GuardProcess) {
        let machine = &self.machines[index];
        let local = self.local(index);
        let has_changed = process.reported_link.replace(machine.link) != Some(machine.link);
        let state = if machine.link {
            LinkState::Up
        } else {
            LinkState::Down
        };
        for vip in VipIndex::all(process.guard.vips()) {
            if has_changed {
                let report = VipReport::Link {
                    state,
                    mac: mac(index),
                    knows_subnet: true,
                };
                process
                    .reports
                    .push(Report::Vip(process.guard.vips()[vip].config.id, report));
                if !self.common.watches_neighbours {
                    let id = process.guard.vips()[vip].config.id;
                    process
                        .reports
                        .push(Report::Vip(id, VipReport::Gateway(None)));
                }
            }
            let is_missing = |address: &usize| !machine.kernel.has(*address, Entry::Address);
            if machine.link && process.addresses[vip].iter().any(is_missing) {
                process
                    .guard
                    .handle(guard::GuardEvent::AddressMissing(vip), local);
            }
        }
    }

    fn announce(&mut self, index: usize, vip: usize) {
        // A closed fence drops the announcement.
        if self.machines[index].answers(vip) {
            self.traffic.broadcasts += 1;
            for to in (0..self.machines.len() + self.clients.len()).filter(|to| *to != index) {
                self.send_arp(index, to, vip, Arp::Announcement);
            }
        }
    }
}
