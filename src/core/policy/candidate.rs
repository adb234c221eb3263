//! This node as a candidate for one VIP: whether it is eligible, its rank, and how the other nodes
//! compare with it.

use std::cmp::{Ordering, Reverse};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::back_off::BackOff;
use super::comparison::Comparison;
use super::faults::{SETTLING_TIME, VipTests};
use super::neighbours::Neighbours;
use super::path::{PathPolicy, RESTART_TIME};
use super::priority::{
    Candidacy, Contribution, base_of_destination, contribution, effective_priority,
};
use crate::election::{self, Own, Rank};
use crate::event::Output;
use crate::guard::count_recent;
use crate::members::{Advertising, Member};
use crate::model::{
    ADDRESS_OWNER, AdminState, Cause, Fitness, LinkState, Mac, MemberId, Placement, Reason, Stamp,
    Test, Time, Tracked, Verdict, VipId, VipSettings, VipState, hash,
};
use crate::node::{Context, Sample};
use crate::services::Service;

/// How long a node isn't eligible after the kernel has refused the address, or another program has
/// removed it repeatedly.
const HOLD_DOWN: Duration = Duration::from_secs(30);
/// If another program removes the address `MAX_REMOVALS` times within `REMOVAL_PERIOD`, it will do
/// so again, so this node goes into hold-down.
const MAX_REMOVALS: usize = 3;
const REMOVAL_PERIOD: Duration = Duration::from_secs(10);
/// How long after a `move` a hand-over counts as ordered. A later one is an ordinary return.
const COMMAND_TIME: Duration = Duration::from_secs(10);

/// This node as a candidate for one VIP.
#[derive(Debug, Clone)]
pub(crate) struct Candidate {
    pub(crate) settings: VipSettings,
    pub(crate) tests: Arc<VipTests>,

    // The following fields are derived by `update`.
    /// Why this node isn't eligible; `None` if it is.
    pub(crate) ineligibility: Option<Cause>,
    /// The effective priority, and whether everything tracked with weight 0 is healthy.
    pub(crate) candidacy: Candidacy,
    pub(crate) fitness: Fitness,
    pub(crate) disadvantage: Disadvantage,
    /// While this node holds the VIP: how each candidate compares with it.
    pub(super) standings: BTreeMap<MemberId, Standing>,
    /// Some node has held the VIP since this one became eligible.
    has_had_holder: bool,
    /// When the path checks of this node's ports have begun at the latest. An ineligible node has none.
    checked_from: Time,

    // The following fields are recorded facts.
    /// The state of the VIP's interface; `None` until the guard has reported it.
    pub(crate) link: Option<LinkState>,
    /// When the link has returned, which proves nothing about the backends yet.
    pub(crate) link_returned_at: Option<Time>,
    /// The MAC address of the VIP's interface.
    pub(crate) mac: Mac,
    /// Whether a gateway on the VIP's interface answers; `None` if it has none.
    pub(crate) reaches_gateway: Option<bool>,
    pub(crate) neighbours: Neighbours,
    pub(crate) path: PathPolicy,
    pub(super) group: Group,
    /// The node to which an operator has moved the VIP.
    pub(super) moved_to: Option<MemberId>,
    /// The stamp of the operator's latest `move`.
    move_stamp: Option<Stamp>,
    /// Until when that command replaces the delays of a return.
    ordered_until: Time,
    /// The hold-down: until when this node isn't eligible because it could not keep the addresses,
    /// and the cause.
    hold_down: Option<(Time, Cause)>,
    /// When other programs lately removed the address from this node.
    removals: Vec<Time>,
    pub(super) back_off: BackOff,
}

/// What speaks against this node in the comparisons with all other eligible ones.
#[derive(Debug, Clone, Default)]
pub(crate) struct Disadvantage {
    /// The tests that are proven to fail here and to pass on another node.
    pub(crate) tests: Vec<Test>,
    /// Another node is proven to have fewer faults.
    pub(crate) has_more_faults: bool,
    /// Another node advertises fewer faults.
    pub(crate) may_have_more_faults: bool,
    awaits_proof: bool,
}

/// A candidate's place in the order beside the holder, and since when it has had that place.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Standing {
    pub(super) lead: Lead,
    pub(super) since: Time,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Lead {
    Behind,
    /// Only the holder's advantage in a tie separates the two nodes.
    Equal,
    Ahead,
    /// The candidate is ahead, and passes a test that the holder fails. This has the cause for the
    /// hand-over if the candidate has fewer faults.
    Escape(Option<Cause>),
}

/// The state of a VIP's group on this node. A VIP without a group has the default.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Group {
    /// This node isn't eligible for one of the group's VIPs.
    pub(super) has_ineligible_vip: bool,
    /// This node can have only some addresses of one of the group's VIPs.
    pub(super) is_partial: bool,
    /// See [`Fitness::hidden_faults`].
    pub(super) hidden_faults: u8,
    /// The node that holds the group's first VIP, its leader.
    pub(super) holder: Option<MemberId>,
}

/// The part of a [`Candidate`] that the new daemon of an upgrade inherits.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct SavedCandidate {
    link: Option<LinkState>,
    mac: Mac,
    reaches_gateway: Option<bool>,
    neighbours: Neighbours,
    path: PathPolicy,
    standings: BTreeMap<MemberId, Standing>,
    ordered_until: Time,
    hold_down: Option<(Time, Cause)>,
    back_off: BackOff,
}

/// A candidate that waits for a VIP, with the end and the reason of its delay.
pub(crate) struct DelayedReturn {
    pub(crate) member: MemberId,
    pub(crate) until: Time,
    pub(crate) reason: Reason,
}

impl Candidate {
    pub(crate) fn new(settings: VipSettings) -> Self {
        Self {
            settings,
            tests: Arc::default(),
            ineligibility: Some(Cause::Ineligible),
            candidacy: Candidacy::new(1, [Contribution::Ineligible]),
            fitness: Fitness::default(),
            disadvantage: Disadvantage::default(),
            standings: BTreeMap::new(),
            has_had_holder: false,
            checked_from: Time::ZERO,
            link: None,
            link_returned_at: None,
            mac: Mac::default(),
            // Until the guard has measured the gateway, count it as silent, so that this node
            // doesn't preempt a holder whose gateway answers.
            reaches_gateway: Some(false),
            neighbours: Neighbours::default(),
            path: PathPolicy::default(),
            group: Group::default(),
            moved_to: None,
            move_stamp: None,
            ordered_until: Time::ZERO,
            hold_down: None,
            removals: Vec::new(),
            back_off: BackOff::default(),
        }
    }

    /// Applies a new configuration. [`set_tests`](Self::set_tests) has to follow.
    pub(crate) fn reload(&mut self, settings: VipSettings) {
        self.settings = settings;
        self.group = Group::default();
    }

    pub(crate) fn set_tests(&mut self, tests: Arc<VipTests>) {
        self.path.reload(&tests);
        self.tests = tests;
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

    /// Records the destination of the `move` that is in force, and the stamp of the latest one.
    pub(crate) fn record_move(
        &mut self,
        to: Option<MemberId>,
        stamp: Option<Stamp>,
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
            self.path.clear_marks();
        }
    }

    /// This node's results of the VIP's tests that have no separate runs. `term` is that of this
    /// node's hold, if it has one.
    pub(crate) fn measure(&mut self, term: Option<u32>, context: &Context<'_>) -> Vec<Sample> {
        let vip = &self.settings;
        let mut samples = if self.follows_leader() {
            self.path = PathPolicy::default();
            Vec::new()
        } else {
            self.path.measure(vip, &self.tests, term, context)
        };
        let mut add = |test, passes| samples.push(Sample::continuous(test, passes, SETTLING_TIME));
        add(Test::Gateway(vip.id), self.reaches_gateway);
        for ip in &vip.addresses {
            let is_missing = context.node.paths.host.without_default_route.contains(ip);
            add(Test::DefaultRoute(*ip), Some(!is_missing));
        }
        samples
    }

    /// Derives this node's eligibility and rank, and compares it with the others. Returns an order
    /// for the guard, if there is one.
    pub(crate) fn update(
        &mut self,
        state: VipState,
        is_holding: bool,
        context: &Context<'_>,
    ) -> Option<Output> {
        let other_holder = election::holder(context.members, self.settings.id, context.now);
        let holder = match state {
            VipState::Active => Some(context.me),
            VipState::Initialize | VipState::Backup => other_holder.map(|other| other.id),
        };
        self.has_had_holder |= holder.is_some();
        self.has_had_holder &= state != VipState::Initialize;
        if state == VipState::Initialize {
            self.checked_from = context.now + RESTART_TIME;
        }
        self.update_back_off(holder, context);
        let order = self.neighbours.update(&self.settings, context);
        self.update_disadvantage(context);
        self.update_fitness(state, other_holder, context);
        self.update_candidacy(is_holding, context);
        self.update_eligibility(is_holding, context);
        self.update_standings(is_holding, context);
        order
    }

    fn update_back_off(&mut self, holder: Option<MemberId>, context: &Context<'_>) {
        let Context { now, members, .. } = *context;
        if let Some(holder) = holder {
            let is_ordered = self.is_ordered_to(holder, now);
            self.back_off.record_holder(holder, is_ordered, now);
        }
        // An operator at work isn't a fault.
        let is_in_service = |id| {
            let vip = members.advertised(id, self.settings.id);
            let cause = vip.and_then(|vip| vip.ineligibility);
            !matches!(cause, Some(Cause::Drain | Cause::Shutdown))
        };
        self.back_off.retain(is_in_service, now);
    }

    pub(super) fn compare(&self, member: &Member, context: &Context<'_>) -> Comparison {
        Comparison::new(&self.settings, &self.tests, member, context)
    }

    fn update_disadvantage(&mut self, context: &Context<'_>) {
        let mut found = Disadvantage::default();
        for other in context.members.eligible(self.settings.id, context.now) {
            let comparison = self.compare(other.member, context);
            found.has_more_faults |= comparison.has_more_faults();
            found.may_have_more_faults |= context.node.has_same_file(other.member)
                && comparison.own.faults > comparison.theirs.faults;
            found.awaits_proof |= comparison.awaits_proof;
            found.tests.extend(comparison.proven_faults);
            found.tests.extend(comparison.proven_checks);
        }
        found.tests.sort_unstable_by_key(|test| test.id());
        found.tests.dedup();
        self.disadvantage = found;
    }

    fn update_fitness(
        &mut self,
        state: VipState,
        other_holder: Option<Advertising<'_>>,
        context: &Context<'_>,
    ) {
        let Context { now, node, .. } = *context;
        let is_holder = state == VipState::Active;
        let comparison = other_holder.map(|other| self.compare(other.member, context));
        let comparison = comparison.unwrap_or_default();
        // Such a fault can be why the path checks have failed, and its end can be measured.
        let explains_mark = |test: &&Test| !matches!(test, Test::Port(..) | Test::Listener(_));
        let explanation = comparison.proven_faults.iter().find(explains_mark);
        self.path.explained_by = self.path.explained_by.or(explanation.map(|test| test.id()));
        let faults = self.tests.failing_anywhere(context).filter(|(id, test)| {
            let own = node.results.get(*id, now);
            // A new guard reports each gateway as silent until it has answered.
            let is_certain = own.confirmed_at.is_some() || !matches!(test, Test::Gateway(_));
            own.fails() && is_certain
        });
        let hidden_faults = self
            .path
            .count_hidden_faults(&self.tests, context)
            .max(self.group.hidden_faults);
        let points = self.contributions(context).map(|(_, part)| part.points());
        let policy = self.settings.preempt_policy;
        self.fitness = Fitness {
            faults: faults.take(u8::MAX.into()).count() as u8,
            hidden_faults: if is_holder { 0 } else { hidden_faults },
            has_extra_fault: comparison.own.faults > 0,
            has_extra_failed_check: comparison.own.has_failed_check,
            base_priority: self.settings.base_priority,
            points: points.sum(),
            is_destination: self.moved_to == Some(context.me),
            is_partial: self.link == Some(LinkState::Partial) || self.group.is_partial,
            preempts: self.preempts(is_holder, context),
            preempt_delay: policy.preempt_delay,
            not_ready: other_holder.and_then(|holder| self.not_ready_reason(holder, context)),
        };
    }

    fn contributions<'a>(
        &'a self,
        context: &Context<'a>,
    ) -> impl Iterator<Item = (Tracked, Contribution)> + use<'a> {
        let services = &context.node.services;
        let track = self.settings.track.iter();
        track.map(|&(tracked, weight)| (tracked, contribution(tracked, weight, services)))
    }

    /// This node's priority with some more points.
    fn priority_with(&self, points: i32, context: &Context<'_>) -> u8 {
        let vip = &self.settings;
        let mut base = vip.base_priority;
        if self.fitness.is_destination {
            let others = context.members.advertising(vip.id);
            let bases = others.map(|other| other.vip.fitness.base_priority);
            base = base_of_destination(base, bases.chain([vip.highest_priority]));
        }
        effective_priority(base, self.fitness.points + points)
    }

    fn update_candidacy(&mut self, is_holding: bool, context: &Context<'_>) {
        let is_met = |(tracked, contribution)| {
            contribution != Contribution::Ineligible
                || is_holding && self.is_loss_undecided(tracked, context)
        };
        let eligible = self.contributions(context).all(is_met);
        self.candidacy = Candidacy {
            effective_priority: self.priority_with(0, context),
            eligible,
        };
    }

    /// Whether this holder can't tell yet if the other nodes have lost a service's backends, too.
    /// It stays eligible meanwhile, because one failed connection of a client can be all that has
    /// happened.
    fn is_loss_undecided(&self, tracked: Tracked, context: &Context<'_>) -> bool {
        let Context {
            now, members, node, ..
        } = *context;
        let test = Test::from(tracked);
        let own = node.results.get(test.id(), now);
        let is_new = now < own.since + self.time_to_notice(context);
        let mut candidates = members.candidates(self.settings.id, now);
        matches!(tracked, Tracked::Service(_))
            && !self.disadvantage.tests.contains(&test)
            && (is_new || candidates.any(|other| node.has_same_file(other.member)))
    }

    /// How much later than another node this one can notice a change of the tracked backends.
    fn time_to_notice(&self, context: &Context<'_>) -> Duration {
        let services = context.node.services.tracked_by(&self.settings);
        services
            .map(Service::time_to_notice)
            .max()
            .unwrap_or_default()
    }

    fn update_standings(&mut self, is_holding: bool, context: &Context<'_>) {
        let Context { now, members, .. } = *context;
        let before = std::mem::take(&mut self.standings);
        if !is_holding {
            return;
        }
        for other in members.eligible(self.settings.id, now) {
            let lead = self.lead_of(&other, context);
            let unchanged = before
                .get(&other.id)
                .filter(|standing| standing.lead == lead);
            let since = unchanged.map_or(now, |standing| standing.since);
            self.standings.insert(other.id, Standing { lead, since });
        }
    }

    /// Orders a candidate and this holder by their ranks, without the faults that they share, and
    /// without this holder's failures that lack a proof.
    fn lead_of(&self, other: &Advertising<'_>, context: &Context<'_>) -> Lead {
        let comparison = self.compare(other.member, context);
        let own = Rank {
            faults: Reverse(u8::try_from(comparison.proven_faults.len()).unwrap_or(u8::MAX)),
            effective_priority: self.priority_with(comparison.unproven_points, context),
            ..self.rank(context)
        };
        let hidden_faults = other.vip.fitness.hidden_faults;
        let theirs = Rank {
            faults: Reverse(comparison.theirs.faults.saturating_add(hidden_faults)),
            ..Rank::of(other)
        };
        let theirs = theirs.beside_holder(own, comparison.theirs.has_failed_check);
        let fault = comparison.proven_faults.first();
        let failed_test = fault.or(comparison.proven_checks.first());
        match (theirs.compare_merit(own), failed_test) {
            (Ordering::Less, _) => Lead::Behind,
            (Ordering::Equal, _) => Lead::Equal,
            (Ordering::Greater, None) => Lead::Ahead,
            (Ordering::Greater, Some(test)) => {
                Lead::Escape((theirs.faults > own.faults).then(|| test.cause()))
            }
        }
    }

    /// How many tracked checks don't pass, if that decides about this node's share. A check without a
    /// result counts, so that a starting node gets no clients before its program runs.
    pub(crate) fn count_failed_checks(&self, context: &Context<'_>) -> u8 {
        if !self.settings.spreads_local_ports() {
            return 0;
        }
        let failed = self.settings.track.iter().filter(|(tracked, weight)| {
            let result = context.node.services.result(*tracked);
            matches!(tracked, Tracked::Check(_)) && weight.is_failure(result)
        });
        failed.take(u8::MAX.into()).count() as u8
    }

    /// Derives why this node isn't eligible, if it isn't. It uses the results of tracked services
    /// and checks from the last [`update`](Self::update).
    pub(crate) fn update_eligibility(&mut self, is_holding: bool, context: &Context<'_>) {
        // A node of another version may hold the VIP. A holder keeps it, because that node may not.
        let awaits_other_version = !is_holding && context.now < context.node.other_version_until;
        self.ineligibility = self
            .host_ineligibility(context)
            .or(awaits_other_version.then_some(Cause::OtherVersion))
            .or((!self.candidacy.eligible).then_some(Cause::Ineligible))
            .or(self.hold_down_at(context.now).map(|(_, cause)| cause))
            .or(self.group.has_ineligible_vip.then_some(Cause::Group));
    }

    /// Why the node or its interface can't have the VIP, apart from tracked services and checks.
    /// The first reason that applies counts.
    pub(super) fn host_ineligibility(&self, context: &Context<'_>) -> Option<Cause> {
        let node = context.node;
        let link = self.link.unwrap_or_default();
        if node.settings.witness || node.becomes_witness || node.is_unlisted(context.now) {
            Some(Cause::Ineligible)
        } else if node.stop.is_some() {
            Some(Cause::Shutdown)
        } else if node.admin_state != AdminState::Ready {
            Some(Cause::Drain)
        } else if let Some(cause) = link.ineligibility() {
            Some(cause)
        } else if link == LinkState::Partial && self.can_another_have_all(context) {
            // This node can have only some of the addresses, and another node can have all. If none
            // could, it would stay eligible, because some are better than none.
            Some(Cause::AddressRefused)
        } else if self.neighbours.misses_clients() {
            Some(Cause::ClientsUnreachable)
        } else {
            // The remaining reasons: the node is starting, doesn't listen, is checking its backends
            // again, or has lost all peers and backends.
            node.readiness.ineligibility()
        }
    }

    /// Whether another eligible node can have all addresses of the VIP.
    fn can_another_have_all(&self, context: &Context<'_>) -> bool {
        let mut others = context.members.eligible(self.settings.id, context.now);
        others.any(|other| other.member.is_responsive(context.now) && !other.vip.fitness.is_partial)
    }

    /// Whether this node may be losing the VIP's network, or has only just got it back.
    fn is_unsteady(&self, context: &Context<'_>) -> bool {
        let is_recent = |at| context.now < at + self.time_to_notice(context);
        self.neighbours.is_unsteady() || self.link_returned_at.is_some_and(is_recent)
    }

    /// Why this backup's rank may still turn out to be worse than it looks.
    fn not_ready_reason(&self, holder: Advertising<'_>, context: &Context<'_>) -> Option<Reason> {
        let node = context.node;
        let mut track = self.settings.track.iter();
        // A closed port is a fault only if it is open elsewhere, so it needs the holder's result, too.
        let abilities = &node.paths.abilities;
        let awaits_check = abilities.awaits_check
            || context.now < self.checked_from
            || abilities.count_closed_ports() > 0
                && holder.member.advertisement().abilities.awaits_check;
        if self.is_unsteady(context) {
            Some(Reason::Recovering)
        } else if awaits_check && !self.tests.ports.is_empty() {
            Some(Reason::PortUnchecked)
        } else if track
            .any(|(tracked, _)| node.services.result(*tracked).verdict == Verdict::Unknown)
        {
            Some(Reason::TrackUnchecked)
        } else {
            // A node that starts takes its first result as the verdict, so a former primary database
            // would skip `rise`. And on a node that was cut off, a backup can be up again before
            // the primary is.
            let is_unconfirmed = node.services.has_unconfirmed_verdict(holder.id);
            is_unconfirmed.then_some(Reason::BackendsUnconfirmed)
        }
    }

    /// Whether this node takes the VIP from a holder for its priority alone. An address owner does
    /// regardless of the options (RFC 9568 section 6.1).
    ///
    /// For a holder this decides a split brain (R9 of `PROTOCOL.md`). The two holders use
    /// advertisements from before their contact, so it must not depend on the other one.
    fn preempts(&self, is_holder: bool, context: &Context<'_>) -> bool {
        let policy = &self.settings.preempt_policy;
        let is_chosen = [self.moved_to, self.pinned_to()].contains(&Some(context.me));
        let would_wait = || {
            !policy.preempt_delay.is_zero()
                || self.is_unsteady(context)
                || context.node.services.has_failed_backend()
        };
        is_chosen
            || self.settings.base_priority == ADDRESS_OWNER
            || policy.preempt && !(is_holder && would_wait())
    }

    /// What the election needs to know of this node.
    pub(crate) fn own(&self, context: &Context<'_>) -> Own {
        let rank = self.rank(context);
        Own {
            ineligibility: self.ineligibility,
            wants_vip: context.node.guard_runs && !self.waits_for_starting_node(rank, context),
            rank,
            preempts: self.fitness.preempts,
            mac: self.mac,
            probe_method: self.settings.probe_method,
        }
    }

    pub(crate) fn rank(&self, context: &Context<'_>) -> Rank {
        let position = match self.settings.preempt_policy.placement {
            Placement::Address => 0,
            Placement::Spread => position(self.settings.id, context.me),
        };
        Rank {
            is_pinned: self.pinned_to() == Some(context.me),
            is_owner: self.priority() == ADDRESS_OWNER,
            faults: Reverse(self.fitness.all_faults()),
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
        // A starting node has not measured its faults yet.
        let faults = rank.faults;
        let is_better = |other| {
            Rank {
                faults,
                ..Rank::of(&other)
            } > rank
        };
        !self.has_had_holder
            && node.readiness.has_just_started(now)
            && (members.starting(self.settings.id, now).any(is_better)
                || members.has_unseen_node(me))
    }

    pub(crate) fn begin_hold(&mut self) {
        self.standings.clear();
        self.path.begin_hold();
    }

    /// Records that this holder hands the VIP to a node.
    pub(crate) fn record_hand_over(&mut self, to: MemberId, context: &Context<'_>) {
        self.back_off.record_hand_over(to, context.now);
        for test in &self.disadvantage.tests {
            if let Test::Listener(address) = test {
                self.path.mark_listener(*address);
            }
        }
    }

    /// Whether an operator has just ordered a move to a node, or the return to the best one.
    pub(super) fn is_ordered_to(&self, id: MemberId, now: Time) -> bool {
        now < self.ordered_until && self.moved_to.is_none_or(|destination| destination == id)
    }

    /// Whether a candidate gets the VIP without a delay.
    fn has_precedence(&self, other: &Advertising<'_>, now: Time) -> bool {
        self.is_ordered_to(other.id, now) || other.vip.effective_priority == ADDRESS_OWNER
    }

    /// Whether this holder would give the VIP to a better candidate without a failure of its own.
    pub(super) fn may_return_to(&self, other: &Advertising<'_>, context: &Context<'_>) -> bool {
        // The end of a move names no node, so it doesn't excuse another file.
        let may_differ = match self.moved_to {
            Some(_) => self.has_precedence(other, context.now),
            None => other.vip.effective_priority == ADDRESS_OWNER,
        };
        other.vip.fitness.preempts && (may_differ || context.node.has_same_file(other.member))
    }

    /// Until when and why the return to a candidate still waits, if it does.
    pub(super) fn delay_of_return(
        &self,
        other: &Advertising<'_>,
        now: Time,
    ) -> Option<(Time, Reason)> {
        let back_off = self.back_off.delay(other.id);
        let preempt_delay = other.vip.fitness.preempt_delay;
        let (delay, reason) = if self.settings.preempt_policy.damped && back_off > preempt_delay {
            (back_off, Reason::BackOff)
        } else {
            (preempt_delay, Reason::PreemptDelay)
        };
        let until = self.standings.get(&other.id)?.since + delay;
        (now < until && !self.has_precedence(other, now)).then_some((until, reason))
    }

    pub(super) fn lead(&self, id: MemberId) -> Lead {
        self.standings
            .get(&id)
            .map_or(Lead::Behind, |standing| standing.lead)
    }

    /// The candidates that wait for the VIP.
    pub(crate) fn delayed_returns<'a>(
        &'a self,
        context: &Context<'a>,
    ) -> impl Iterator<Item = DelayedReturn> + use<'a> {
        let context = *context;
        let is_spread = self.settings.preempt_policy.placement == Placement::Spread;
        let waiting = self.standings.iter().filter(move |(_, standing)| {
            matches!(
                (standing.lead, is_spread),
                (Lead::Ahead, _) | (Lead::Equal, true)
            )
        });
        waiting.filter_map(move |(id, _)| {
            let other = context.members.advertising_of(*id, self.settings.id)?;
            let (until, reason) = self.delay_of_return(&other, context.now)?;
            self.may_return_to(&other, &context)
                .then_some(DelayedReturn {
                    member: *id,
                    until,
                    reason,
                })
        })
    }

    /// Records why the guard has lost the addresses, or could not add them. If that is likely to
    /// happen again, this node goes into hold-down.
    pub(crate) fn record_lost_addresses(&mut self, cause: Cause, now: Time) {
        let will_repeat = match cause {
            Cause::AddressRefused => true,
            Cause::AddressRemoved => {
                count_recent(&mut self.removals, REMOVAL_PERIOD, now) >= MAX_REMOVALS
            }
            _ => false,
        };
        if will_repeat {
            self.hold_down = Some((now + HOLD_DOWN, cause));
        }
    }

    pub(crate) fn hold_down_at(&self, now: Time) -> Option<(Time, Cause)> {
        self.hold_down.filter(|(until, _)| now < *until)
    }

    pub(crate) fn priority(&self) -> u8 {
        self.candidacy.effective_priority
    }

    /// Whether the VIP is in a group that another VIP leads.
    pub(super) fn follows_leader(&self) -> bool {
        self.settings
            .leader
            .is_some_and(|leader| leader != self.settings.id)
    }

    /// The holder of the group's leader, if this VIP follows it.
    pub(super) fn pinned_to(&self) -> Option<MemberId> {
        if self.follows_leader() {
            self.group.holder
        } else {
            None
        }
    }

    /// Whether only an input or the [deadline](Self::deadline) can change this candidate, so that
    /// rounds may skip the VIP.
    pub(crate) fn is_stable(&self, context: &Context<'_>) -> bool {
        let is_unmet = |(_, contribution)| contribution == Contribution::Ineligible;
        let changes_with_time = [
            self.candidacy.eligible && self.contributions(context).any(is_unmet),
            self.disadvantage.awaits_proof,
            self.neighbours.is_unsteady(),
            !self.neighbours.is_stable(),
            self.fitness.not_ready.is_some(),
            self.path.fails_since.is_some(),
        ];
        !changes_with_time.contains(&true)
    }

    /// When [`update`](Self::update) or the holder's decision is due even if nothing happens.
    pub(crate) fn deadline(&self, context: &Context<'_>) -> Option<Time> {
        let now = context.now;
        let steady_at = self
            .link_returned_at
            .map(|at| at + self.time_to_notice(context));
        let times = [
            steady_at.filter(|at| now < *at),
            self.hold_down_at(now).map(|(until, _)| until),
            self.path.due_at(&self.tests).filter(|at| now < *at),
            self.ineligibility
                .is_none()
                .then_some(self.checked_from)
                .filter(|at| now < *at),
            self.back_off.deadline(),
            self.neighbours.deadline(),
        ];
        let returns = self.delayed_returns(context).map(|delay| delay.until);
        times.into_iter().flatten().chain(returns).min()
    }
}

/// A member's position in the order of a VIP with `placement = "spread"`, by rendezvous hashing.
/// The highest value comes first.
pub(super) fn position(vip: VipId, member: MemberId) -> u16 {
    (hash(hash(vip.0) ^ member.0) >> 48) as u16
}
