//! This node as a candidate for one VIP: its faults, its priority and its rank. The methods about its
//! eligibility are in `eligibility`, and those about the other candidates in `standings`.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::back_off::FailbackBackOff;
use super::comparison::FailureComparison;
use super::faults::{SETTLING_TIME, VipIndicators};
use super::lead::{LeadOverHolder, Standing};
use super::neighbours::NeighbourReachability;
use super::path_checks::PathCheckPolicy;
use super::ports::RESTART_TIME;
use super::priority::{base_priority_after_move, current_contribution, effective_priority};
use crate::local::{Context, IndicatorSample};
use crate::model::{
    ADDRESS_OWNER, Candidacy, Cause, Fitness, Indicator, LinkState, Mac, MemberId, OverrideStamp,
    Placement, PriorityContribution, Time, Tracked, VipId, VipSettings, VipState, splitmix64,
};
use crate::output::Output;
use chinthe_election::members::{Member, MemberWithVipEntry};
use chinthe_election::{OwnCandidacy, Rank};

/// How long after an operator's `move` the hand-over skips `preempt_delay` and the back-off. A
/// later hand-over is an ordinary failback.
const COMMAND_TIME: Duration = Duration::from_secs(10);

/// This node as a candidate for one VIP: its eligibility, faults and priority, and the facts from
/// which they are derived.
#[derive(Debug, Clone)]
pub(crate) struct Candidate {
    pub(crate) settings: VipSettings,
    pub(crate) indicators: Arc<VipIndicators>,

    // The following fields are derived by `update`.
    /// Why this node isn't eligible; `None` if it is.
    pub(crate) ineligibility: Option<Cause>,
    /// The effective priority, and whether everything tracked with weight 0 is healthy.
    pub(crate) candidacy: Candidacy,
    /// What this node advertises about its faults, its priority and its readiness to take over.
    pub(crate) fitness: Fitness,
    pub(crate) disadvantage: Disadvantage,
    /// While this node holds the VIP: how each candidate compares with it.
    pub(super) standings: BTreeMap<MemberId, Standing>,
    /// Some node has held the VIP since this node became eligible for it.
    has_had_holder: bool,
    /// The hash of the configuration file of the VIP's holder, or of its last holder if it has
    /// none.
    file_of_last_holder: Option<[u8; 8]>,
    /// The time by which the other nodes have begun their path checks of this node's ports. They
    /// check a node only once it is eligible.
    pub(super) checked_from: Time,

    // The following fields are recorded facts.
    /// The state of the VIP's interface; `None` until the guard has reported it.
    pub(crate) link: Option<LinkState>,
    /// When the link of the VIP's interface last came up again. The health checks need some time
    /// after that to show whether the backends are reachable.
    pub(crate) link_returned_at: Option<Time>,
    /// The MAC address of the VIP's interface.
    pub(crate) mac: Mac,
    /// Whether a gateway on the VIP's interface answers; `None` if it has none.
    pub(crate) reaches_gateway: Option<bool>,
    pub(crate) neighbours: NeighbourReachability,
    pub(crate) path: PathCheckPolicy,
    pub(super) group: Group,
    /// The node to which an operator has moved the VIP.
    pub(super) moved_to: Option<MemberId>,
    /// The stamp that identifies the operator's latest `move` of the VIP. A higher one is a new
    /// command.
    move_stamp: Option<OverrideStamp>,
    /// Until when a hand-over skips `preempt_delay` and the back-off, because an operator has just
    /// ordered a `move`.
    pub(super) ordered_until: Time,
    /// The hold-down: until when this node isn't eligible because it could not keep the addresses,
    /// and the cause.
    pub(super) hold_down: Option<(Time, Cause)>,
    /// The recent times at which another program removed the VIP's address from this node.
    pub(super) removals: Vec<Time>,
    pub(super) back_off: FailbackBackOff,
}

/// The failures that this node has and another eligible node doesn't, for one VIP. A difference is
/// *proven* when both nodes have confirmed their results.
#[derive(Debug, Clone, Default)]
pub(crate) struct Disadvantage {
    /// The checks and other measurements that are confirmed to fail here and to pass on another
    /// node.
    pub(crate) indicators: Vec<Indicator>,
    /// Another eligible node has fewer faults than this one, and both have confirmed that.
    pub(crate) has_more_faults: bool,
    /// Another eligible node with the same configuration advertises fewer faults than this one. The
    /// difference may be unconfirmed.
    pub(crate) may_have_more_faults: bool,
    /// This node has a failure that another node doesn't report, and they have yet to confirm that.
    awaits_proof: bool,
}

/// This node's combined state for a [group](super::group). A VIP without a group has the default.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Group {
    /// This node isn't eligible for one of the group's VIPs.
    pub(super) has_ineligible_vip: bool,
    /// This node has lost the network of one of the group's VIPs.
    pub(super) lacks_network: bool,
    /// This node can have only some addresses of one of the group's VIPs.
    pub(super) is_partial: bool,
    /// See [`Fitness::faults_from_marks`].
    pub(super) faults_from_marks: u8,
    /// The node that holds the group's leader.
    pub(super) holder: Option<MemberId>,
}

/// The part of a [`Candidate`] that the new daemon of an upgrade inherits.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct SavedCandidate {
    link: Option<LinkState>,
    mac: Mac,
    reaches_gateway: Option<bool>,
    neighbours: NeighbourReachability,
    path: PathCheckPolicy,
    standings: BTreeMap<MemberId, Standing>,
    ordered_until: Time,
    hold_down: Option<(Time, Cause)>,
    back_off: FailbackBackOff,
}

impl Candidate {
    pub(crate) fn new(settings: VipSettings) -> Self {
        Self {
            settings,
            indicators: Arc::default(),
            ineligibility: Some(Cause::Ineligible),
            candidacy: Candidacy::new(1, [PriorityContribution::Ineligible]),
            fitness: Fitness::default(),
            disadvantage: Disadvantage::default(),
            standings: BTreeMap::new(),
            has_had_holder: false,
            file_of_last_holder: None,
            checked_from: Time::ZERO,
            link: None,
            link_returned_at: None,
            mac: Mac::default(),
            // Until the guard has measured the gateway, count it as silent, so that this node
            // doesn't preempt a holder whose gateway answers.
            reaches_gateway: Some(false),
            neighbours: NeighbourReachability::default(),
            path: PathCheckPolicy::default(),
            group: Group::default(),
            moved_to: None,
            move_stamp: None,
            ordered_until: Time::ZERO,
            hold_down: None,
            removals: Vec::new(),
            back_off: FailbackBackOff::default(),
        }
    }

    /// Applies a new configuration. [`set_indicators`](Self::set_indicators) has to follow.
    pub(crate) fn reload(&mut self, settings: VipSettings) {
        self.settings = settings;
        self.group = Group::default();
    }

    pub(crate) fn set_indicators(&mut self, indicators: Arc<VipIndicators>) {
        self.path.reload(&indicators);
        self.indicators = indicators;
    }

    pub(crate) fn save(&self) -> SavedCandidate {
        SavedCandidate {
            link: self.link,
            mac: self.mac,
            reaches_gateway: self.reaches_gateway,
            neighbours: self.neighbours.clone(),
            path: self.path.clone(),
            standings: self.standings.clone(),
            ordered_until: self.ordered_until,
            hold_down: self.hold_down,
            back_off: self.back_off.clone(),
        }
    }

    pub(crate) fn restore(&mut self, saved: SavedCandidate) {
        self.link = saved.link;
        self.mac = saved.mac;
        self.reaches_gateway = saved.reaches_gateway;
        self.neighbours = saved.neighbours;
        self.path = saved.path;
        self.standings = saved.standings;
        self.ordered_until = saved.ordered_until;
        self.hold_down = saved.hold_down;
        self.back_off = saved.back_off;
    }

    /// Records an operator's `move` of the VIP. `to` is the destination, or `None` if no move is in
    /// force. `stamp` identifies the latest command. For 10 s after a new command, the hand-over
    /// skips its usual delays.
    pub(crate) fn record_operator_move(
        &mut self,
        to: Option<MemberId>,
        stamp: Option<OverrideStamp>,
        context: &Context<'_>,
    ) {
        let is_new = std::mem::replace(&mut self.move_stamp, stamp) < stamp;
        self.moved_to = to;
        // A starting node receives old commands.
        if !is_new || !context.node.is_ready() {
            return;
        }
        self.ordered_until = context.now + COMMAND_TIME;
        if to == Some(context.me) {
            // The operator has this node tried again.
            self.path.marks.clear();
        }
    }

    /// Returns this node's present results for the VIP's gateway, default routes, ports and
    /// listeners. Unlike health checks, these are measured continuously. `term` is the number of
    /// this node's hold of the VIP; `None` on a backup.
    pub(crate) fn measure_indicators(
        &mut self,
        term: Option<u32>,
        context: &Context<'_>,
    ) -> Vec<IndicatorSample> {
        let vip = &self.settings;
        let mut samples = if self.follows_group_leader() {
            // The leader measures the ports of the whole group.
            self.path = PathCheckPolicy::default();
            Vec::new()
        } else {
            self.path
                .measure_ports(vip, &self.indicators, term, context)
        };
        let gateway = Indicator::Gateway(vip.id);
        samples.push(IndicatorSample::from_continuous_state(
            gateway,
            self.reaches_gateway,
            SETTLING_TIME,
        ));
        for ip in &vip.addresses {
            let is_missing = context.node.paths.host.without_default_route.contains(ip);
            let route = Indicator::DefaultRoute(*ip);
            samples.push(IndicatorSample::from_continuous_state(
                route,
                Some(!is_missing),
                SETTLING_TIME,
            ));
        }
        samples
    }

    /// Derives this node's eligibility and rank for the VIP, and compares it with the other nodes.
    /// May return an order for the guard process to probe a machine on the VIP's network.
    pub(crate) fn update(
        &mut self,
        state: VipState,
        is_holding: bool,
        context: &Context<'_>,
    ) -> Option<Output> {
        let other_holder =
            chinthe_election::best_living_holder(context.members, self.settings.id, context.now);
        let holder = match state {
            VipState::Active => Some(context.me),
            VipState::Initialize | VipState::Backup => other_holder.map(|other| other.id),
        };
        if state == VipState::Initialize {
            self.has_had_holder = false;
            self.checked_from = context.now + RESTART_TIME;
        } else if holder.is_some() {
            self.has_had_holder = true;
        }
        if state == VipState::Active {
            self.file_of_last_holder = Some(context.node.settings.config);
        } else if let Some(other) = other_holder {
            self.file_of_last_holder = Some(other.member.advertisement().config);
        }
        self.update_back_off(holder, context);
        let order = self.neighbours.update(&self.settings, context);
        self.update_failures_that_peers_lack(context);
        self.update_fitness(state, other_holder, context);
        self.update_candidacy(is_holding, context);
        self.update_eligibility(is_holding, context);
        self.compare_candidates_with_holder(is_holding, context);
        order
    }

    /// Updates the counts that delay a failback to a flapping node. If `holder` is new, the
    /// previous holder has lost the VIP once more. The counts of stopped or drained nodes, and old
    /// counts, end.
    fn update_back_off(&mut self, holder: Option<MemberId>, context: &Context<'_>) {
        let Context { now, members, .. } = *context;
        if let Some(holder) = holder {
            let is_ordered = self.is_move_ordered_to(holder, now);
            self.back_off.record_holder(holder, is_ordered, now);
        }
        // The count ends with a clean stop or a drain: an operator at work isn't a fault.
        let is_in_service = |id| {
            let vip = members.advertised_vip_entry(id, self.settings.id);
            let cause = vip.and_then(|vip| vip.ineligibility);
            !matches!(cause, Some(Cause::Drain | Cause::Shutdown))
        };
        self.back_off.prune_vip_loss_counts(is_in_service, now);
        // A holder has no mark during its try, so only the advertisement of a backup counts.
        self.back_off.reset_tries(|id| {
            let vip = members.advertised_vip_entry(id, self.settings.id);
            vip.is_some_and(|vip| vip.state == VipState::Backup && !vip.is_marked)
        });
    }

    /// The faults and failed tracked checks of this VIP in which this node and `member` differ.
    pub(super) fn compare_with(&self, member: &Member, context: &Context<'_>) -> FailureComparison {
        FailureComparison::new(&self.settings, &self.indicators, member, context)
    }

    /// Compares this node with each other eligible node, and stores in `disadvantage` the failures
    /// that this node has and one of them doesn't.
    fn update_failures_that_peers_lack(&mut self, context: &Context<'_>) {
        let mut found = Disadvantage::default();
        for other in context
            .members
            .eligible_until_dead(self.settings.id, context.now)
        {
            let comparison = self.compare_with(other.member, context);
            if comparison.has_more_faults() {
                found.has_more_faults = true;
            }
            if context.node.has_same_config(other.member)
                && comparison.own.faults > comparison.theirs.faults
            {
                found.may_have_more_faults = true;
            }
            if comparison.has_unconfirmed_own_failure() {
                found.awaits_proof = true;
            }
            found.indicators.extend(comparison.proven_faults);
            found.indicators.extend(comparison.proven_checks);
        }
        found.indicators.sort_unstable_by_key(|one| one.id());
        found.indicators.dedup();
        self.disadvantage = found;
    }

    /// Derives what this node advertises about its faults, its priority and its readiness.
    fn update_fitness(
        &mut self,
        state: VipState,
        other_holder: Option<MemberWithVipEntry<'_>>,
        context: &Context<'_>,
    ) {
        let is_holder = state == VipState::Active;
        let mut with_holder = FailureComparison::default();
        let mut not_ready = None;
        if let Some(holder) = other_holder {
            with_holder = self.compare_with(holder.member, context);
            not_ready = self.not_ready_reason(holder, context);
        }
        self.path.record_own_faults(&with_holder.proven_faults);
        // A marked node keeps one fault for each such port only as a backup.
        let faults_from_marks = if is_holder {
            0
        } else {
            let marks = &self.path.marks;
            let own = marks.count_faults(&self.indicators, context);
            own.max(self.group.faults_from_marks)
        };
        let points = self
            .tracked_contributions(context)
            .map(|(_, part)| part.points());
        self.fitness = Fitness {
            faults: self.count_faults(context),
            faults_from_marks,
            has_extra_fault: with_holder.own.faults > 0,
            has_extra_failed_check: with_holder.own.has_failed_check,
            has_older_file: self.has_older_config_than_holder(context),
            base_priority: self.settings.base_priority,
            points: points.sum(),
            is_destination: self.moved_to == Some(context.me),
            is_partial: self.link == Some(LinkState::Partial) || self.group.is_partial,
            preempts: self.preempts(is_holder, context),
            preempt_delay: self.settings.preempt_policy.preempt_delay,
            not_ready,
        };
    }

    /// Whether this node ranks lower because its configuration file is older than that of the VIP's
    /// last holder.
    fn has_older_config_than_holder(&self, context: &Context<'_>) -> bool {
        let node = context.node;
        let is_older = |holders_file| node.files.is_older(node.settings.config, holders_file);
        // An operator who names a node accepts its file.
        self.file_of_last_holder.is_some_and(is_older) && self.moved_to != Some(context.me)
    }

    /// How many faults this node has for the VIP, such as a silent gateway, a closed port, or a
    /// service without a usable backend.
    fn count_faults(&self, context: &Context<'_>) -> u8 {
        let mut count: u8 = 0;
        for (id, indicator) in self.indicators.failing_on_any_node(context) {
            let own = context.node.results.get(id, context.now);
            if matches!(indicator, Indicator::Gateway(_)) && own.confirmed_at.is_none() {
                // A new guard reports each gateway as silent until it has answered.
                continue;
            }
            if own.fails() {
                count = count.saturating_add(1);
            }
        }
        count
    }

    /// Each service and check that the VIP tracks, with its effect on this node: points for the
    /// priority, or ineligibility.
    pub(super) fn tracked_contributions<'a>(
        &'a self,
        context: &Context<'a>,
    ) -> impl Iterator<Item = (Tracked, PriorityContribution)> + use<'a> {
        let services = &context.node.services;
        let track = self.settings.track.iter();
        track.map(|&(tracked, weight)| (tracked, current_contribution(tracked, weight, services)))
    }

    /// This node's effective priority if `points` were added to its tracked weights. The
    /// destination of an operator's `move` starts from the highest base priority of all nodes.
    pub(super) fn priority_with_extra_points(&self, points: i32, context: &Context<'_>) -> u8 {
        let vip = &self.settings;
        let mut base = vip.base_priority;
        if self.fitness.is_destination {
            let others = context.members.advertising_vip(vip.id);
            let bases = others.map(|other| other.vip.fitness.base_priority);
            base = base_priority_after_move(base, bases.chain([vip.highest_priority]));
        }
        effective_priority(base, self.fitness.points + points)
    }

    /// How many tracked `[[check]]`s don't pass on this node. A node with more than another gets no
    /// new clients. Always 0 unless the VIP has `active = "all"` and `local_ports`. A check without
    /// a result counts, so that a starting node gets no clients before its program runs.
    pub(crate) fn count_failed_checks(&self, context: &Context<'_>) -> u8 {
        if !self.settings.spreads_local_ports() {
            return 0;
        }
        let failed = self.settings.track.iter().filter(|(tracked, weight)| {
            let result = context.node.services.tracked_result(*tracked);
            matches!(tracked, Tracked::Check(_)) && weight.is_failure(result)
        });
        failed.take(u8::MAX.into()).count() as u8
    }

    /// Whether this node takes the VIP from a holder for its priority alone. An address owner does
    /// regardless of the options (RFC 9568 section 6.1).
    ///
    /// For a holder this decides a split brain (R9 of `PROTOCOL.md`). The two holders use
    /// advertisements from before their contact, so it must not depend on the other one.
    fn preempts(&self, is_holder: bool, context: &Context<'_>) -> bool {
        let policy = &self.settings.preempt_policy;
        if self.moved_to == Some(context.me) || self.holder_of_group_leader() == Some(context.me) {
            return true;
        }
        if self.settings.base_priority == ADDRESS_OWNER {
            return true;
        }
        if !policy.preempt {
            return false;
        }
        if !is_holder {
            return true;
        }
        // A holder that would have to wait as a backup doesn't win a split brain by its priority.
        policy.preempt_delay.is_zero()
            && !self.is_network_uncertain(context)
            && !context.node.services.has_failed_backend()
    }

    /// This node's eligibility, rank and probe settings, in the form that the VIP's election reads.
    pub(crate) fn election_input(&self, context: &Context<'_>) -> OwnCandidacy {
        let rank = self.rank(context);
        OwnCandidacy {
            ineligibility: self.ineligibility,
            wants_vip: context.node.guard_runs && !self.waits_for_starting_node(rank, context),
            rank,
            preempts: self.fitness.preempts,
            mac: self.mac,
            probe_method: self.settings.probe_method,
        }
    }

    /// This node's rank for the VIP: the key by which the eligible nodes are ordered. A vacant VIP
    /// goes to the highest one.
    pub(crate) fn rank(&self, context: &Context<'_>) -> Rank {
        let position = match self.settings.preempt_policy.placement {
            Placement::Address => 0,
            Placement::Spread => rendezvous_position(self.settings.id, context.me),
        };
        Rank {
            is_pinned: self.holder_of_group_leader() == Some(context.me),
            is_owner: self.priority() == ADDRESS_OWNER,
            faults: Reverse(self.fitness.total_fault_count()),
            has_older_file: Reverse(self.fitness.has_older_file),
            effective_priority: self.priority(),
            is_destination: self.fitness.is_destination,
            position,
            address: context.node.settings.address,
        }
    }

    /// Whether this node leaves a vacant VIP to a better node that is still starting, or to one
    /// that it hasn't received yet. So when a whole cluster starts, its best node becomes the first
    /// holder, even if it is late. Once the VIP has had a holder, no node waits.
    fn waits_for_starting_node(&self, rank: Rank, context: &Context<'_>) -> bool {
        let Context {
            now,
            me,
            members,
            node,
        } = *context;
        if self.has_had_holder || !node.readiness.has_just_started(now) {
            return false;
        }
        if members.has_unseen_node(me) {
            return true;
        }
        members
            .members_starting_up(self.settings.id, now)
            .any(|other| {
                let mut theirs = Rank::of_member(&other);
                // A starting node has not measured its faults yet.
                theirs.faults = rank.faults;
                theirs > rank
            })
    }

    pub(crate) fn begin_hold(&mut self, context: &Context<'_>) {
        self.standings.clear();
        let is_try = self.fitness.faults_from_marks > 0;
        let tried_by = self.back_off.last_holder().filter(|_| is_try);
        self.path.begin_hold(tried_by, &self.indicators, context);
    }

    /// Records that this holder hands the VIP to the node `to`, for the delay of a repeated
    /// hand-over. It also stores the ports at which only this node lacks a listening program,
    /// because it may be unable to measure that as a backup.
    pub(crate) fn record_hand_over(&mut self, to: MemberId, context: &Context<'_>) {
        self.back_off.record_hand_over(to, context.now);
        let successor = context.members.advertised_vip_entry(to, self.settings.id);
        let is_marked = successor.is_some_and(|vip| vip.fitness.faults_from_marks > 0);
        if is_marked && matches!(self.lead_of(to), LeadOverHolder::Escape(_)) {
            self.back_off.record_try(to);
        }
        for indicator in &self.disadvantage.indicators {
            if let Indicator::Listener(address) = indicator {
                self.path.marks.add_missing_listener(*address);
            }
        }
    }

    pub(crate) fn priority(&self) -> u8 {
        self.candidacy.effective_priority
    }

    /// Whether the VIP belongs to a [group](super::group) and isn't its leader.
    pub(super) fn follows_group_leader(&self) -> bool {
        self.settings
            .leader
            .is_some_and(|leader| leader != self.settings.id)
    }

    /// The node that has to hold this VIP because it holds the group's leader. `None` for the
    /// leader itself, without a group, or while the leader has no holder.
    pub(super) fn holder_of_group_leader(&self) -> Option<MemberId> {
        if self.follows_group_leader() {
            self.group.holder
        } else {
            None
        }
    }

    /// Whether only an input or the [deadline](Self::deadline) can change this node's eligibility
    /// and rank, so that the control loop may skip the VIP until then.
    pub(crate) fn is_stable(&self, context: &Context<'_>) -> bool {
        // A holder that lacks the backends of a required service stays eligible only for a while.
        let mut contributions = self.tracked_contributions(context);
        if self.candidacy.eligible
            && contributions.any(|(_, one)| one == PriorityContribution::Ineligible)
        {
            return false;
        }
        !self.disadvantage.awaits_proof
            && !self.neighbours.may_be_cut_off()
            && self.neighbours.is_stable()
            && self.fitness.not_ready.is_none()
            && !self.path.fails_path_checks()
    }

    /// When [`update`](Self::update) or the holder's decision is due even if nothing happens.
    pub(crate) fn deadline(&self, context: &Context<'_>) -> Option<Time> {
        let first_path_check = match self.ineligibility {
            None => Some(self.checked_from),
            Some(_) => None,
        };
        let ends_of_waits = [
            self.backends_rechecked_at(context),
            self.hold_down.map(|(until, _)| until),
            self.path.grace_ends_at(&self.indicators),
            first_path_check,
        ];
        ends_of_waits
            .into_iter()
            .flatten()
            .filter(|at| context.now < *at)
            .chain(self.back_off.deadline())
            .chain(self.neighbours.deadline())
            .chain(self.delayed_failbacks(context).map(|delay| delay.until))
            .min()
    }
}

/// A member's position in the order of a VIP with `placement = "spread"`, by rendezvous hashing.
/// The highest value comes first.
pub(super) fn rendezvous_position(vip: VipId, member: MemberId) -> u16 {
    (splitmix64(splitmix64(vip.0) ^ member.0) >> 48) as u16
}
