//! All VIPs of a node: which of them an input or a round concerns, and what they have in common.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use super::agenda::{DecidedVip, VipDecisionAgenda};
use super::{SavedVip, VipInput, VipInstance};
use crate::local::{Context, NodeState};
use crate::model::{
    Indicator, LinkState, Mac, MemberId, Message, Placement, Time, VipId, VipSettings,
};
use crate::output::{Effects, Output};
use crate::path_checks::{HoldResult, PathCheckResults};
use crate::policy::{VipIndicators, group, placement};
use chinthe_election::guard::{GuardVip, InheritedVip, VipOrder};
use chinthe_election::members::Members;
use chinthe_election::{Election, ResignationOutbox};

/// The VIPs of this node. It is also their list, in the order of the configuration file.
#[derive(Debug, Clone, Default)]
pub struct Vips {
    me: MemberId,
    list: Vec<VipInstance>,
    positions: BTreeMap<VipId, usize>,
    /// The highest term of the VIPs that reloads have removed. The terms of a new VIP begin above
    /// it, so that a late resignation can't end a new hold (R24 of `PROTOCOL.md`).
    removed_term: u32,
    agenda: VipDecisionAgenda,
    pub(crate) outbox: ResignationOutbox,
    /// A VIP was removed or its addresses have changed, so the supervisor has to start a new guard.
    needs_new_guard: bool,
}

/// The VIPs together with the members, which is all that shows who holds each one.
#[derive(Debug, Clone, Copy)]
pub struct Holders<'a> {
    /// The VIPs on this node.
    pub vips: &'a Vips,
    /// The other nodes.
    pub members: &'a Members,
}

impl Holders<'_> {
    /// The node that holds a VIP, which can be this one. `None` if no holder is known, or the last
    /// one has resigned or counts as dead.
    pub fn of(self, vip: VipId, now: Time) -> Option<MemberId> {
        self.vips
            .get(vip)?
            .election
            .holder(vip, self.vips.me, self.members, now)
    }
}

/// What a step of a VIP may change besides that VIP, and the time of the step.
pub(crate) struct Surroundings<'a> {
    pub(crate) node: &'a mut NodeState,
    pub(crate) effects: &'a mut Effects,
    pub(crate) now: Time,
}

impl<'a> Surroundings<'a> {
    pub(crate) fn new(node: &'a mut NodeState, effects: &'a mut Effects, now: Time) -> Self {
        Self { node, effects, now }
    }
}

/// The configuration and the upgrade.
impl Vips {
    pub(crate) fn new(settings: Vec<VipSettings>, around: &mut Surroundings<'_>) -> Self {
        let mut vips = Self {
            me: around.node.settings.me,
            ..Self::default()
        };
        vips.reload(settings, around);
        vips
    }

    /// Applies new settings. A VIP keeps its state, term and hold.
    pub(crate) fn reload(&mut self, settings: Vec<VipSettings>, around: &mut Surroundings<'_>) {
        let now = around.now;
        let mut before: BTreeMap<_, _> = self.list.drain(..).map(|vip| (vip.id(), vip)).collect();
        for settings in settings {
            self.list.push(match before.remove(&settings.id) {
                Some(mut vip) => {
                    self.needs_new_guard |= vip.reload(settings, now);
                    vip
                }
                None => VipInstance::new(settings, self.removed_term),
            });
        }
        self.positions = self.list.iter().map(VipInstance::id).zip(0..).collect();
        self.agenda.reset(self.list.len(), now);
        for removed in before.into_values() {
            self.removed_term = self.removed_term.max(removed.term());
            around.node.members.forget_resignations(removed.id());
            self.needs_new_guard = true;
        }
        self.derive_indicators(around.node, now, around.effects);
        self.retire_votes_of_removed_addresses(around.node);
    }

    /// Derives from the configuration the [`Indicator`]s of each VIP.
    fn derive_indicators(&mut self, node: &mut NodeState, now: Time, effects: &mut Effects) {
        let settings = || self.list.iter().map(VipInstance::settings);
        let groups = VipIndicators::by_group(settings(), &node.settings.services);
        let faults = groups
            .values()
            .flat_map(|indicators| indicators.faults.values().copied());
        let tracked = settings()
            .flat_map(|vip| &vip.track)
            .map(|(tracked, _)| Indicator::from(*tracked));
        node.results.set_indicators(faults.chain(tracked), now);
        for vip in &mut self.list {
            let indicators = &groups[&vip.settings().group_leader_or_self()];
            vip.candidate.set_indicators(Arc::clone(indicators));
        }
        effects.wake_all_vips();
    }

    /// Keeps requesting the majority's votes for the addresses that a reload has removed from their
    /// VIPs, until a new guard has removed them from the kernel (R23 of `PROTOCOL.md`).
    fn retire_votes_of_removed_addresses(&self, node: &mut NodeState) {
        let of_vips = self.list.iter().flat_map(|vip| {
            let addresses = vip.settings().addresses.iter();
            addresses.map(|address| (*address, vip.id()))
        });
        if let Some(quorum) = &mut node.quorum {
            quorum.retire_removed_addresses(&of_vips.collect());
        }
    }

    /// The state of each VIP for the new daemon of an upgrade, and the highest removed term.
    pub(crate) fn save(&self, context: &Context<'_>) -> (BTreeMap<VipId, SavedVip>, u32) {
        let vips = self.list.iter().map(|vip| (vip.id(), vip.save(context)));
        (vips.collect(), self.removed_term)
    }

    pub(crate) fn restore(
        &mut self,
        mut saved: BTreeMap<VipId, SavedVip>,
        removed_term: u32,
        node: &mut NodeState,
        now: Time,
    ) {
        // A node that the new configuration makes a witness inherits no VIP. Its guard then removes
        // all addresses.
        if !node.settings.witness {
            for vip in &mut self.list {
                match saved.remove(&vip.id()) {
                    Some(saved) => vip.restore(saved, now),
                    None => vip.election = Election::starting_after_term(removed_term),
                }
            }
        }
        self.removed_term = saved
            .values()
            .map(SavedVip::term)
            .fold(removed_term, u32::max);
        self.retire_votes_of_removed_addresses(node);
    }

    /// Whether the guard has to be replaced because of a change since the last call.
    pub(crate) fn take_needs_new_guard(&mut self) -> bool {
        std::mem::take(&mut self.needs_new_guard)
    }
}

/// The inputs.
impl Vips {
    /// Records an input about the VIP `id`, unless a reload has removed that.
    pub(crate) fn record(&mut self, id: VipId, input: VipInput, around: &mut Surroundings<'_>) {
        around.effects.wake_all_vips_if(input.concerns_other_vips());
        match input {
            VipInput::Held { until } => {
                // The confirmation of a renewal only moves a deadline into the future, so it doesn't
                // wake the VIP for a decision.
                if self
                    .position(id)
                    .is_some_and(|at| !self.list[at].election.extend_hold(until))
                {
                    self.step(id, around, |vip, context| {
                        vip.record_new_hold(until, context);
                    });
                }
            }
            VipInput::Released => self.step(id, around, VipInstance::record_addresses_released),
            VipInput::HoldLost { cause } => {
                self.step(id, around, |vip, context| {
                    vip.record_hold_lost(cause, context);
                });
            }
            VipInput::AddressProbed {
                requested_at,
                competitors,
            } => {
                self.step(id, around, |vip, context| {
                    vip.record_probe_sent(requested_at, &competitors, context);
                });
            }
            VipInput::AddressAnswered { mac, by_ip } => {
                self.step(id, around, |vip, context| {
                    vip.record_address_in_use(mac, by_ip, context);
                });
            }
            VipInput::AddedAddresses { report } => {
                self.step(id, around, |vip, context| {
                    vip.record_report_on_added_addresses(report, context);
                });
            }
            VipInput::Adopt => self.step(id, around, |vip, context| {
                vip.run_election_step(context, Election::adopt_from_foreign_machine);
            }),
            VipInput::Offered { is_offered } => {
                self.step(id, around, |vip, _| vip.is_offered = is_offered);
            }
            VipInput::Link { state, mac } => self.record_link_state(id, state, mac, around),
            VipInput::Neighbour { address } => self.step(id, around, |vip, context| {
                vip.candidate
                    .neighbours
                    .record_neighbour(address, context.now);
            }),
            VipInput::Gateway { answers } => {
                around.effects.publish_change();
                self.step(id, around, |vip, _| vip.candidate.reaches_gateway = answers);
            }
            VipInput::SpreadChecked { reached } => {
                around.effects.revision += 1;
                self.step(id, around, |vip, _| {
                    vip.ring_view.record_test_packet_result(reached);
                });
            }
            VipInput::HiddenFromArp => self.step(id, around, |vip, _| {
                vip.resets.record_addresses_were_missing();
            }),
            VipInput::NotDraining => self.step(id, around, VipInstance::record_arp_hiding_refused),
            VipInput::ConnectionsCounted { connections } => {
                around.effects.revision += 1;
                self.step(id, around, |vip, _| {
                    vip.resets.record_connection_count(connections);
                });
            }
            VipInput::ResetConfirmed { reset } => {
                self.step(id, around, |vip, _| vip.resets.record_confirmation(reset));
            }
            VipInput::OwnClientStayed => self.step(id, around, |vip, context| {
                vip.presence.record_own_client(context.now);
            }),
            VipInput::Notified { has_failed } => {
                // The leader of a group keeps the results of all its VIPs.
                if let Some(leader) = self
                    .get(id)
                    .map(|vip| vip.settings().group_leader_or_self())
                {
                    self.step(leader, around, |leader, _| {
                        leader.candidate.path.record_notify_result(id, has_failed);
                    });
                }
            }
        }
    }

    fn record_link_state(
        &mut self,
        vip: VipId,
        state: LinkState,
        mac: Mac,
        around: &mut Surroundings<'_>,
    ) {
        let Surroundings { node, effects, now } = around;
        let Some(index) = self.position(vip) else {
            return;
        };
        let any_link = |vips: &[VipInstance]| {
            vips.iter()
                .any(|vip| vip.link().ineligibility_cause().is_none())
        };
        let had_link = any_link(&self.list);
        let before = self.list[index].link();
        self.list[index].candidate.link = Some(state);
        self.list[index].candidate.mac = mac;
        effects.publish_change();
        if before == state {
            return;
        }
        let services = &mut node.services;
        if had_link && any_link(&self.list) {
            // This link has just returned, and the node may not reach its backends yet. That needs
            // no note during a sweep of health checks, because the node isn't ready then anyway: it
            // has just started, or all its links have returned together.
            if before.ineligibility_cause().is_some() && services.is_sweep_complete() {
                self.list[index].candidate.link_returned_at = Some(*now);
            }
            // The node stays ready, so that the VIPs on other interfaces don't move. Check the
            // backends at once, to find those that it no longer reaches.
            services.request_check_of_all_backends();
        } else {
            // All links are down, or the first one has returned. The earlier health checks say
            // nothing about now, so the node isn't ready until all backends are checked again.
            services.start_sweep(effects);
        }
    }

    /// Records whether the kernel refuses the rules that pass packets on.
    pub(crate) fn record_ring_refused(&mut self, is_refused: bool) {
        for vip in &mut self.list {
            vip.ring_view.is_refused = is_refused;
        }
    }

    /// Records that the daemon has not run for the time `late`.
    pub(crate) fn record_pause(&mut self, late: Duration, context: &Context<'_>) {
        for vip in &mut self.list {
            vip.ring_view.record_process_pause(late, context);
            vip.candidate
                .neighbours
                .record_process_pause(late, context.now);
        }
    }

    /// Repeats the orders that a new guard doesn't inherit.
    pub(crate) fn record_guard_started(&mut self, effects: &mut Effects) {
        for vip in &mut self.list {
            vip.resets.make_next_order_due();
            // The repeated order makes a new guard renew hidden addresses at once.
            if vip.has_addresses_hidden_from_arp() {
                effects.push(Output::Order(vip.id(), VipOrder::Release { drain: true }));
            }
        }
    }

    /// Passes the results of this node's path checks to each VIP's policy.
    pub(crate) fn record_path_results(
        &mut self,
        results: &BTreeMap<VipId, HoldResult>,
        now: Time,
        effects: &mut Effects,
    ) {
        for (index, vip) in self.list.iter_mut().enumerate() {
            let view = results.get(&vip.id()).copied();
            if std::mem::replace(&mut vip.candidate.path.view, view) != view {
                effects.publish_change();
                self.agenda.make_vip_due(index, now);
            }
        }
    }

    /// Applies the operators' moves. A move of a group's leader counts for the whole group.
    pub(crate) fn apply_moves(&mut self, context: &Context<'_>) {
        let overrides = &context.node.overrides;
        for index in 0..self.list.len() {
            let leader = self.position(self.list[index].settings().group_leader_or_self());
            let name = self.list[leader.unwrap_or(index)].name();
            let destination = overrides.pinned_holder(name, context.now);
            let stamp = overrides.latest_move_stamp(name);
            self.list[index]
                .candidate
                .record_operator_move(destination, stamp, context);
        }
    }

    /// Lets the holder of `id` announce it again after its next decision.
    pub(crate) fn request_announcement(&mut self, id: VipId) {
        if let Some(index) = self.position(id) {
            self.list[index].request_announcement(false);
        }
    }

    /// Makes the next round decide the VIP `id`.
    pub(crate) fn wake(&mut self, id: VipId, now: Time) {
        if let Some(index) = self.position(id) {
            self.agenda.make_vip_due(index, now);
        }
    }

    /// Runs `step` on a VIP, queues the outputs that follow, and makes the next round decide that
    /// VIP. Does nothing if the VIP isn't configured.
    pub(crate) fn step(
        &mut self,
        id: VipId,
        around: &mut Surroundings<'_>,
        step: impl FnOnce(&mut VipInstance, &Context<'_>),
    ) {
        if let Some(index) = self.position(id) {
            self.agenda.make_vip_due(index, around.now);
            self.step_at(index, around, step);
        }
    }

    fn step_at(
        &mut self,
        index: usize,
        Surroundings { node, effects, now }: &mut Surroundings<'_>,
        step: impl FnOnce(&mut VipInstance, &Context<'_>),
    ) {
        let vip = &mut self.list[index];
        let summary = vip.urgent_advertisement_fields();
        let was_holding = vip.is_holding();
        let had_addition = vip.addition.is_some();
        let now = *now;
        step(vip, &node.context(now));
        if std::mem::take(&mut vip.asks_members) {
            node.members.ask_quiet_members(now);
        }
        // While added addresses were acquired separately, the guard had them as a VIP of their own.
        // The VIPs of a guard never change, so the end of that needs a new guard.
        self.needs_new_guard |= had_addition && vip.addition.is_none();
        if vip.urgent_advertisement_fields() != summary {
            effects.publish_change();
            self.agenda.make_vip_due(index, now);
        }
        let new_hold_end = if was_holding {
            None
        } else {
            vip.hold_expires_at()
        };
        for output in vip.outputs.drain(..) {
            // Send a member only one query, even if several VIPs ask for it: one reply has the
            // state of all VIPs.
            let is_query = matches!(
                output,
                Output::Send {
                    message: Message::Query,
                    ..
                }
            );
            if !is_query || !effects.outputs.contains(&output) {
                effects.push(output);
            }
        }
        if let Some(resignation) = vip.resignation.take() {
            node.record_release(resignation, now);
            self.outbox
                .queue_for_all_members(resignation, &node.members);
        }
        if let Some(end) = new_hold_end.filter(|end| now < *end) {
            // A hold has begun, and the guard has opened its fence until `end`. Track the earliest
            // time at which the fence of any held VIP closes. A hold that has already expired is
            // left out, so that it doesn't end the other VIPs' holds.
            let holds_others = self
                .list
                .iter()
                .filter(|vip| vip.is_holding())
                .nth(1)
                .is_some();
            if holds_others {
                node.fence.close_by(end);
            } else {
                node.fence.open_until(end);
            }
        }
    }
}

/// The decisions.
impl Vips {
    /// Runs election and policy for the VIPs that are due. Returns whether there was anything to
    /// decide.
    pub(crate) fn decide(&mut self, around: &mut Surroundings<'_>) -> bool {
        let now = around.now;
        let wakes_all = around.effects.take_wake_of_all_vips();
        if wakes_all {
            self.agenda.make_all_vips_due(now);
        }
        let due = self.add_vips_of_same_groups(self.agenda.due_vips(now));
        self.measure_indicators(&due, around);
        let NodeState {
            results,
            services,
            members,
            ..
        } = &mut *around.node;
        results.update(wakes_all, services, members, now, around.effects);
        if due.is_empty() {
            return wakes_all;
        }
        self.decide_due(due, around);
        true
    }

    /// Extends `due`, a sorted list of positions in `self.list`, by all VIPs that are in a group
    /// with one of the listed VIPs.
    fn add_vips_of_same_groups(&self, mut due: Vec<usize>) -> Vec<usize> {
        let leader = |at: &usize| self.list[*at].settings().leader;
        let leaders: BTreeSet<VipId> = due.iter().filter_map(leader).collect();
        if !leaders.is_empty() {
            let is_due = |at: &usize| leader(at).is_some_and(|id| leaders.contains(&id));
            due.extend((0..self.list.len()).filter(is_due));
            due.sort_unstable();
            due.dedup();
        }
        due
    }

    /// Updates this node's results of the indicators of the VIPs at the positions `due`, before
    /// those compare them with the results of other nodes.
    fn measure_indicators(&mut self, due: &[usize], around: &mut Surroundings<'_>) {
        for index in due {
            let mut samples = Vec::new();
            self.step_at(*index, around, |vip, context| {
                samples = vip.measure_indicators(context);
            });
            for sample in samples {
                around.node.results.record(sample, around.now);
            }
        }
    }

    /// Runs election and policy for the VIPs at the sorted positions `due`. A VIP with
    /// `placement = "spread"` that has to move to balance the nodes is decided, too.
    fn decide_due(&mut self, mut due: Vec<usize>, around: &mut Surroundings<'_>) {
        let now = around.now;
        let context = around.node.context(now);
        let mut grouped = Vec::new();
        for (index, vip) in self.list.iter_mut().enumerate() {
            if vip.settings().leader.is_some() && due.binary_search(&index).is_ok() {
                let holder = vip.holder(&context);
                grouped.push((&mut vip.candidate, holder));
            }
        }
        group::update_group_states(grouped, &context);
        let is_spread =
            |vip: &&VipInstance| vip.settings().preempt_policy.placement == Placement::Spread;
        let mut rebalance = None;
        if due.iter().any(|at| is_spread(&&self.list[*at])) {
            let spread = self
                .list
                .iter()
                .filter(is_spread)
                .map(|vip| placement::VipToRebalance {
                    candidate: &vip.candidate,
                    election: &vip.election,
                });
            rebalance = placement::next_rebalancing_move(&spread.collect::<Vec<_>>(), &context);
            due.extend(rebalance.and_then(|(vip, _)| self.position(vip)));
        }
        due.sort_unstable();
        due.dedup();
        for index in &due {
            self.step_at(*index, around, |vip, context| {
                vip.update(
                    rebalance
                        .filter(|(id, _)| *id == vip.id())
                        .map(|(_, target)| target),
                    context,
                );
            });
            if let Some(quorum) = &mut around.node.quorum {
                self.list[*index].update_votes(quorum, now);
            }
        }
        let context = around.node.context(now);
        let decided = due.into_iter().map(|at| DecidedVip {
            vip: at,
            rests_until: self.list[at].may_skip_updates_until(&context),
            deadline: self.list[at].deadline(&context),
        });
        self.agenda.schedule_decided_vips(decided, now);
    }

    /// When a VIP needs a decision, or a resignation has to be repeated.
    pub(crate) fn deadline(&self) -> Option<Time> {
        self.agenda
            .deadline()
            .into_iter()
            .chain(self.outbox.deadline())
            .min()
    }
}

/// The queries of the control loop.
impl Vips {
    /// The VIP with this id.
    pub fn get(&self, id: VipId) -> Option<&VipInstance> {
        Some(&self.list[self.position(id)?])
    }

    #[cfg(test)]
    pub(super) fn first_mut(&mut self) -> &mut VipInstance {
        &mut self.list[0]
    }

    fn position(&self, id: VipId) -> Option<usize> {
        self.positions.get(&id).copied()
    }

    /// Whether this node holds a VIP and is not releasing it.
    pub fn is_held_here(&self, id: VipId) -> bool {
        self.get(id).is_some_and(VipInstance::is_holding)
    }

    /// How many decisions about a VIP there have been. While the number stays the same, no VIP has
    /// got another holder.
    pub fn decision_count(&self) -> u64 {
        self.agenda.decisions
    }

    /// Whether a VIP has just begun to drain, and its connections are not counted yet. A status
    /// should wait for that number. This is true for some milliseconds, and 300 ms at most.
    pub fn await_count_of_draining_connections(&self, now: Time) -> bool {
        self.list.iter().any(|vip| {
            vip.presence
                .awaits_count_of_draining_connections(&vip.resets, now)
        })
    }

    /// Whether the `notify` commands of a VIP should run again: this node holds the VIP, other
    /// nodes' path checks of the VIP or its group fail, and no program that is still starting
    /// explains that.
    pub(crate) fn needs_repeated_notify(&self, vip: VipId, now: Time) -> bool {
        let leader = self
            .get(vip)
            .filter(|vip| vip.is_holding())
            .map(|own| own.settings().leader.unwrap_or(vip));
        leader
            .and_then(|leader| self.get(leader))
            .is_some_and(|vip| vip.candidate.path.needs_repeated_notify(now))
    }

    /// The addresses of the VIPs that this node holds and at which no port answers the path checks
    /// of other nodes. The driver reports whether real clients are served there all the same.
    pub fn unreachable_held_addresses(&self) -> impl Iterator<Item = IpAddr> {
        let candidates = self.list.iter().map(|vip| &vip.candidate);
        let silent = candidates.filter(|own| own.path.answers_no_path_check());
        silent.flat_map(|own| own.indicators.addresses.iter().copied())
    }

    /// Whether the path checks (test connections) of other nodes suggest that clients can't reach a
    /// port of this node, for example because of its firewall.
    pub fn seem_unreachable_for_clients(&self, paths: &PathCheckResults) -> bool {
        let has_closed_port = paths.abilities.count_closed_ports() > 0;
        self.list.iter().any(|vip| {
            let mut failed = vip.failures_that_peers_lack().iter();
            vip.candidate.path.fails_path_checks()
                || !vip.serving_nodes().is_empty()
                    && paths.needs_served_ports_report()
                    && has_closed_port
                || vip.has_failed_in_last_hold() && has_closed_port
                || failed.any(|indicator| matches!(indicator, Indicator::Port(..)))
        })
    }

    /// Adapts the configured VIPs for a new guard. Addresses that a reload has added to a VIP, and
    /// that are still acquired separately, become a VIP of their own at the end of the list.
    pub fn for_new_guard(&self, mut vips: Vec<GuardVip>) -> Vec<GuardVip> {
        let mut additions = Vec::new();
        for vip in &mut vips {
            let added = self
                .get(vip.id)
                .map_or(&[][..], VipInstance::added_addresses);
            if added.is_empty() {
                continue;
            }
            vip.addresses.retain(|address| !added.contains(address));
            let subnets = vip
                .subnets
                .extract_if(.., |(address, _)| added.contains(address));
            additions.push(GuardVip {
                id: vip.id.id_for_added_addresses(),
                addresses: added.to_vec(),
                subnets: subnets.collect(),
                inherited: InheritedVip::default(),
                ..vip.clone()
            });
        }
        vips.append(&mut additions);
        vips
    }
}

impl<'a> IntoIterator for &'a Vips {
    type Item = &'a VipInstance;
    type IntoIter = std::slice::Iter<'a, VipInstance>;

    fn into_iter(self) -> Self::IntoIter {
        self.list.iter()
    }
}

impl Deref for Vips {
    type Target = [VipInstance];

    fn deref(&self) -> &[VipInstance] {
        &self.list
    }
}
