//! This node as a candidate for one VIP: whether it is eligible, its priority, and whether it would
//! replace a living holder.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::comparison::{COMPARISON_DELAY, ComparedAbilities, Measured};
use super::failback::Damping;
use super::path::PathPolicy;
use super::priority::{Candidacy, Contribution};
use super::reach::{Comparison, Reach};
use crate::election::{self, Own, Rank};
use crate::event::Output;
use crate::guard::count_recent;
use crate::members::MemberState;
use crate::model::{
    ADDRESS_OWNER, AdminState, Cause, Holder, LinkState, Mac, MemberId, Placement, Reason, Stamp,
    Time, Tracked, VipId, VipSettings, VipState, Weight, hash,
};
use crate::node::Context;
use crate::services::Services;

/// The priority of a node that can have only the IPv4 or only the IPv6 addresses of a VIP.
const LOWEST_PRIORITY: u8 = 1;
/// How long a node isn't eligible after the kernel has refused the address, or another program has
/// removed it repeatedly.
const HOLD_DOWN: Duration = Duration::from_secs(30);
/// A node that has just become a candidate doesn't preempt while it is worse than another, for
/// example because its backends are not up yet. That extra restriction lasts this long at most.
const RETURN_TIME: Duration = Duration::from_secs(10);
/// If another program removes the address `MAX_REMOVALS` times within `REMOVAL_PERIOD`, it will do
/// so again, so this node goes into hold-down.
const MAX_REMOVALS: usize = 3;
const REMOVAL_PERIOD: Duration = Duration::from_secs(10);

/// An advertisement has seven bits for the number of failed checks.
const MAX_FAILED_CHECKS: usize = 127;

/// This node as a candidate for one VIP.
#[derive(Debug, Clone)]
pub(crate) struct Candidate {
    pub(crate) settings: VipSettings,

    // The following fields are derived by `update`.
    /// Why this node isn't eligible; `None` if it is.
    pub(crate) ineligibility: Option<Cause>,
    /// The effective priority, and whether everything tracked with weight 0 is healthy.
    pub(crate) candidacy: Candidacy,
    /// Another node's effective priority has to be higher than this to get the VIP from this node.
    pub(super) priority_to_exceed: u8,
    /// Why this node doesn't replace a living holder of lower priority; `None` if it does.
    pub(crate) no_preempt_reason: Option<Reason>,
    /// Why this node serves clients worse than another candidate at this moment. That has its full
    /// effect only after it has lasted; see `comparison`.
    current_disadvantage: Option<Reason>,
    /// Whether this node has been worse than another for long enough to yield.
    comparison: Comparison,
    /// An operator's move doesn't count now, because its destination has a fault.
    is_move_suspended: bool,
    /// Some node has held the VIP since this one became eligible.
    has_had_holder: bool,
    /// The highest effective priority during the current hold.
    peak_priority: u8,

    // The following fields are recorded facts.
    /// The state of the VIP's interface; `None` until the guard has reported it.
    pub(crate) link: Option<LinkState>,
    /// The MAC address of the VIP's interface.
    pub(crate) mac: Mac,
    /// Whether a gateway on the VIP's interface answers; `None` if it has none.
    pub(crate) reaches_gateway: Option<bool>,
    pub(crate) reach: Reach,
    pub(crate) path: PathPolicy,
    pub(super) group: Group,
    /// The node to which an operator has moved the VIP.
    pub(crate) moved_to: Option<MemberId>,
    /// The stamp of the operator's latest move.
    pub(crate) move_stamp: Option<Stamp>,
    /// Since when this node has been eligible and in contact with the holder. `preempt_delay`
    /// counts from this time.
    pub(crate) since: Time,
    /// The hold-down: until when this node isn't eligible because it could not keep the addresses,
    /// and the cause.
    hold_down: Option<(Time, Cause)>,
    /// When other programs lately removed the address from this node.
    removals: Vec<Time>,
    pub(crate) damping: Damping,
}

/// The state of a VIP's group on this node. A VIP without a group has the default.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Group {
    /// This node isn't eligible for one of the group's VIPs.
    pub(super) has_ineligible_vip: bool,
    /// This node can have only some addresses of one of the group's VIPs.
    pub(super) is_partial: bool,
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
    reach: Reach,
    path: PathPolicy,
    since: Time,
    peak_priority: u8,
    damping: Damping,
}

impl Candidate {
    pub(crate) fn new(settings: VipSettings) -> Self {
        Self {
            settings,
            ineligibility: Some(Cause::Ineligible),
            candidacy: Candidacy {
                effective_priority: LOWEST_PRIORITY,
                eligible: false,
            },
            priority_to_exceed: 0,
            no_preempt_reason: None,
            current_disadvantage: None,
            comparison: Comparison::default(),
            is_move_suspended: false,
            has_had_holder: false,
            peak_priority: 0,
            link: None,
            mac: Mac::default(),
            // Until the guard has measured the gateway, count it as silent, so that this node
            // doesn't preempt a holder whose gateway answers. `None` would mean that there is no
            // gateway.
            reaches_gateway: Some(false),
            reach: Reach::default(),
            path: PathPolicy::default(),
            group: Group::default(),
            moved_to: None,
            move_stamp: None,
            since: Time::ZERO,
            hold_down: None,
            removals: Vec::new(),
            damping: Damping::default(),
        }
    }

    /// Applies a new configuration.
    pub(crate) fn reload(&mut self, settings: VipSettings) {
        self.settings = settings;
        self.group = Group::default();
        self.path.resolve();
    }

    pub(crate) fn save(&self) -> SavedCandidate {
        let Self {
            link,
            mac,
            reaches_gateway,
            reach,
            path,
            since,
            peak_priority,
            damping,
            ..
        } = self.clone();
        SavedCandidate {
            link,
            mac,
            reaches_gateway,
            reach,
            path,
            since,
            peak_priority,
            damping,
        }
    }

    pub(crate) fn restore(&mut self, saved: SavedCandidate) {
        let SavedCandidate {
            link,
            mac,
            reaches_gateway,
            reach,
            path,
            since,
            peak_priority,
            damping,
        } = saved;
        *self = Self {
            peak_priority,
            link,
            mac,
            reaches_gateway,
            reach,
            path,
            since,
            damping,
            ..self.clone()
        };
    }

    /// Derives this node's eligibility and priority, and whether it preempts. `term` is that of
    /// this node's hold, if it has one. Returns an order for the guard, if there is one.
    pub(crate) fn update(
        &mut self,
        state: VipState,
        term: Option<u32>,
        context: &Context<'_>,
    ) -> Option<Output> {
        let Context { now, members, .. } = *context;
        let holder = election::holder(members, self.settings.id, now);
        match (state, holder) {
            (VipState::Initialize, _) => {
                self.since = now;
                self.has_had_holder = false;
            }
            (VipState::Backup, None) => {}
            (VipState::Backup, Some((holder, ..))) => {
                self.has_had_holder = true;
                self.damping.record_holder(holder, now);
            }
            (VipState::Active, _) => {
                self.has_had_holder = true;
                self.damping.retain(|id| {
                    members
                        .get(id)
                        .is_some_and(|member| member.state(now) != MemberState::Left)
                });
            }
        }
        let order = self.reach.update(&self.settings, context);
        let holder_now = holder.map(|(member, _, vip)| Holder {
            member,
            term: vip.term,
        });
        self.compare(state, context);
        self.path.update(
            self.settings.id,
            term,
            holder_now,
            self.current_disadvantage.is_some(),
            context,
        );
        self.update_priority(term.is_some(), context);
        self.peak_priority = self.peak_priority.max(self.priority());
        self.update_eligibility(term.is_some(), context);
        self.is_move_suspended = self
            .moved_to
            .is_some_and(|destination| self.is_move_suspended(destination, context));
        self.no_preempt_reason = match state {
            VipState::Active if self.priority() == ADDRESS_OWNER => None,
            VipState::Active => self.no_preempt_reason_in_conflict(context),
            VipState::Initialize | VipState::Backup => {
                self.no_preempt_reason(holder.map(|(id, ..)| id), context)
            }
        };
        order
    }

    pub(super) fn measured<'a>(&self, context: &Context<'a>) -> Measured<'a> {
        let node = context.node;
        Measured {
            abilities: &node.paths.abilities,
            usable_services: node.services.count_usable(),
            reaches_gateway: self.reaches_gateway,
            failed_checks: self.count_failed_checks(context),
        }
    }

    /// See [`VipAdvertisement::failed_checks`](crate::VipAdvertisement::failed_checks). A check without
    /// a result counts, so that a starting node gets no clients before its program runs.
    pub(crate) fn count_failed_checks(&self, context: &Context<'_>) -> u8 {
        let vip = &self.settings;
        let failed = vip.track.iter().filter(|(tracked, weight)| {
            let Tracked::Check(check) = tracked else {
                return false;
            };
            let result = context.node.services.result(*tracked);
            // A move outranks the weights, so each check has to count here instead. A file whose
            // number raises the priority is no fault.
            let raises_priority = matches!(weight.apply(result), Contribution::Points(1..));
            let counts = vip.spreads_local_ports()
                || vip.program_checks.contains(check)
                || self.moved_to.is_some() && !raises_priority;
            counts && result.verdict.is_up() != Some(!weight.reverse)
        });
        failed.take(MAX_FAILED_CHECKS).count() as u8
    }

    /// Whether an operator's move doesn't count now, because its destination has a fault that would
    /// end any other hold. The destination decides that, and then no longer advertises the pin.
    fn is_move_suspended(&self, destination: MemberId, context: &Context<'_>) -> bool {
        if destination == context.me {
            return self.path.has_failed_during(self.move_stamp)
                || self.lasting_disadvantage().is_some()
                || self.reach.has_lost_backends_alone()
                || self.has_more_failed_checks(context);
        }
        // Without a fault, a missing pin only means that the move hasn't reached the destination yet.
        let advertised = context.members.advertised(destination, self.settings.id);
        advertised.is_some_and(|vip| {
            let has_fault = vip.path_failure.is_some()
                || vip.is_worse
                || vip.backends_reached_ago.is_none()
                || vip.failed_checks > 0;
            has_fault && !vip.pinned
        })
    }

    /// Whether more tracked checks fail on this node than on another eligible one.
    fn has_more_failed_checks(&self, context: &Context<'_>) -> bool {
        let failed_here = self.count_failed_checks(context);
        let mut others = context.members.advertising(self.settings.id);
        others.any(|(_, member, vip)| {
            vip.state != VipState::Initialize
                && member.is_responsive(context.now)
                && vip.failed_checks < failed_here
        })
    }

    fn compare(&mut self, state: VipState, context: &Context<'_>) {
        let is_all_active = self.settings.is_all_active;
        let is_holder = state == VipState::Active;
        let awaits_recovery = self.moved_to == Some(context.me) || self.path.failure.is_some();
        let counts = ComparedAbilities {
            ports: is_all_active || !is_holder || self.path.fails_since.is_some(),
            backends: is_all_active || !is_holder && awaits_recovery,
        };
        self.current_disadvantage = match state {
            VipState::Initialize => None,
            VipState::Backup | VipState::Active => {
                self.measured(context)
                    .disadvantage(&self.settings, counts, context)
            }
        };
        let needs_time =
            self.current_disadvantage.is_some() && !self.reach.has_lost_backends_alone();
        let delay = if needs_time {
            COMPARISON_DELAY
        } else {
            Duration::ZERO
        };
        self.comparison
            .update(self.current_disadvantage.is_some(), delay, context.now);
    }

    /// Why this node serves clients worse than another candidate, once that has lasted long enough
    /// to count; `None` otherwise.
    pub(crate) fn lasting_disadvantage(&self) -> Option<Reason> {
        self.current_disadvantage.filter(|_| self.comparison.yields)
    }

    /// Why this node must not take on more clients, by preemption or by a new share: it is worse
    /// than another at this moment, or its ports are not checked yet.
    pub(crate) fn possible_disadvantage(&self, context: &Context<'_>) -> Option<Reason> {
        self.current_disadvantage.or(context
            .node
            .paths
            .abilities
            .awaits_check
            .then_some(Reason::PortUnchecked))
    }

    fn update_priority(&mut self, is_holding: bool, context: &Context<'_>) {
        let services = &context.node.services;
        let base_priority = self.settings.base_priority;
        let measured = Candidacy::new(base_priority, self.contributions(services, false));
        // A holder that has lost its backends counts them as healthy until it knows that another
        // node still reaches them. A fault that all nodes share must not move the VIP.
        let defended = if is_holding && self.reach.is_loss_undecided(context.now) {
            Candidacy::new(base_priority, self.contributions(services, true))
        } else {
            measured
        };
        let limit = match self.reach.better_priority {
            _ if self.link == Some(LinkState::Partial) || self.group.is_partial => LOWEST_PRIORITY,
            // A node that reaches fewer backends than another candidate ranks below it.
            Some(theirs) => theirs.saturating_sub(1).max(LOWEST_PRIORITY),
            None => ADDRESS_OWNER,
        };
        self.candidacy = Candidacy {
            effective_priority: measured.effective_priority.min(limit),
            eligible: defended.eligible,
        };
        self.priority_to_exceed = defended.effective_priority.min(limit);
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
        } else if self.reach.misses_clients() {
            Some(Cause::ClientsUnreachable)
        } else {
            // The remaining reasons: the node is starting, doesn't listen, is checking its backends
            // again, or has lost all peers and backends.
            node.readiness.ineligibility()
        }
    }

    /// Whether another eligible node can have all addresses of the VIP. Nodes that can have only
    /// some advertise the lowest priority.
    fn can_another_have_all(&self, context: &Context<'_>) -> bool {
        context
            .members
            .advertising(self.settings.id)
            .any(|(_, member, vip)| {
                member.is_responsive(context.now)
                    && vip.state != VipState::Initialize
                    && vip.effective_priority > LOWEST_PRIORITY
            })
    }

    /// Why this backup doesn't preempt a living holder of lower priority; `None` if it does.
    fn no_preempt_reason(&self, holder: Option<MemberId>, context: &Context<'_>) -> Option<Reason> {
        let Context { now, node, .. } = *context;
        let VipSettings {
            preempt_policy,
            track,
            ..
        } = &self.settings;
        // A node that has just returned is compared by its backends, too. They may need several
        // checks to rise, and it must not take the VIP from a holder that has them.
        let on_return = || {
            self.measured(context)
                .disadvantage(&self.settings, ComparedAbilities::ALL, context)
        };
        let on_return = (now.since(self.since) < RETURN_TIME)
            .then(on_return)
            .flatten();
        if self.priority() == ADDRESS_OWNER {
            // An address owner preempts regardless of the options (RFC 9568 section 6.1). It waits
            // only after its return, because it would close clients until its backends are up.
            on_return
        } else if !preempt_policy.preempt {
            Some(Reason::NoPreempt)
        } else if self.path.failure.is_some() && !self.path.may_hand_over(now) {
            Some(Reason::PathFailed)
        } else if now.since(self.since) < preempt_policy.preempt_delay {
            Some(Reason::PreemptDelay)
        } else if self.reach.is_unsteady(now) {
            Some(Reason::Recovering)
        } else if let Some(reason) = on_return.or(self.possible_disadvantage(context)) {
            Some(reason)
        } else if holder.is_some_and(|id| node.services.has_unconfirmed_verdict(id)) {
            // Don't preempt on a verdict that differs from the holder's and isn't confirmed yet. A
            // node that starts takes its first result as the verdict, so a former primary database
            // would skip `rise`. And on a node that was cut off, a backup can be up again before
            // the primary is.
            Some(Reason::BackendsUnconfirmed)
        } else {
            track
                .iter()
                .any(|(tracked, _)| node.services.awaits_first_result(*tracked))
                .then_some(Reason::TrackUnchecked)
        }
    }

    /// Why this holder, in a split brain, would leave the VIP to a holder of lower priority whose
    /// hold is older (R9 of `PROTOCOL.md`).
    ///
    /// The two holders decide by advertisements from before their contact. So this must not depend
    /// on the other one.
    fn no_preempt_reason_in_conflict(&self, context: &Context<'_>) -> Option<Reason> {
        let policy = &self.settings.preempt_policy;
        if self.pinned_to() == Some(context.me) {
            None
        } else if !policy.preempt {
            Some(Reason::NoPreempt)
        } else if !policy.preempt_delay.is_zero() {
            Some(Reason::PreemptDelay)
        } else {
            let has_failed_backend = || context.node.services.has_failed_backend();
            (self.reach.is_unsteady(context.now) || has_failed_backend())
                .then_some(Reason::Recovering)
        }
    }

    /// What the election needs to know of this node.
    pub(crate) fn own(&self, context: &Context<'_>) -> Own {
        let rank = self.rank(context);
        Own {
            ineligibility: self.ineligibility,
            wants_vip: context.node.guard_runs && !self.waits_for_starting_node(rank, context),
            rank,
            preempts: self.no_preempt_reason.is_none(),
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
            is_fit: self.path.failure.is_none() && self.lasting_disadvantage().is_none(),
            effective_priority: self.priority(),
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
        !self.has_had_holder
            && node.readiness.has_just_started(now)
            && (members
                .starting(self.settings.id, now)
                .any(|other| Rank::of(&other) > rank)
                || members.has_unseen_node(me))
    }

    /// What each tracked service and check contributes to the priority. With
    /// `ignore_lost_backends`, services count as healthy.
    fn contributions(
        &self,
        services: &Services,
        ignore_lost_backends: bool,
    ) -> impl Iterator<Item = Contribution> {
        self.settings
            .track
            .iter()
            .map(move |(tracked, weight)| match tracked {
                Tracked::Service(_) if ignore_lost_backends => weight.contribution(Some(true)),
                _ => contribution(*tracked, *weight, services),
            })
    }

    pub(crate) fn begin_hold(&mut self) {
        self.peak_priority = self.priority();
        self.path.begin_hold();
    }

    /// Records that this holder hands the VIP to a node.
    pub(crate) fn record_hand_over(&mut self, to: MemberId, cause: Cause, context: &Context<'_>) {
        let theirs = context
            .members
            .advertised(to, self.settings.id)
            .map_or(0, |vip| vip.effective_priority);
        match cause {
            Cause::PathFailed => {
                let is_worse = self.current_disadvantage.is_some();
                self.path
                    .record_hand_over(is_worse, self.move_stamp, context.now);
                // The successor would wait for a node that still advertises the pin.
                self.is_move_suspended |= self.moved_to == Some(context.me);
            }
            Cause::Priority if self.is_failback(theirs) => {
                self.damping.record_hand_over(to, context.now);
            }
            _ => {}
        }
    }

    /// Whether a hand-over to a node with this priority is a failback: the other node has
    /// recovered, rather than this holder's own priority having dropped.
    pub(super) fn is_failback(&self, priority: u8) -> bool {
        self.priority_to_exceed >= self.peak_priority.min(priority)
    }

    /// How long a failback to a node is still delayed, if it is.
    pub(super) fn failback_delay(&self, to: MemberId, now: Time) -> Option<Duration> {
        let until = self
            .damping
            .delayed_until(to, now)
            .filter(|_| self.settings.preempt_policy.damped);
        until.map(|until| until.since(now))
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

    /// The node that should hold this VIP whenever it can: the leader's holder, or the choice of an
    /// operator.
    pub(super) fn pinned_to(&self) -> Option<MemberId> {
        if self.follows_leader() {
            self.group.holder
        } else {
            self.moved_to.filter(|_| !self.is_move_suspended)
        }
    }

    /// The destination of an operator's move that doesn't count now.
    pub(crate) fn suspended_move(&self) -> Option<MemberId> {
        self.moved_to.filter(|_| self.is_move_suspended)
    }

    /// Whether only an input or the [deadline](Self::deadline) can change this candidate, so that
    /// rounds may skip the VIP. That is not so for a backup that doesn't preempt yet, because most
    /// reasons for that end with time.
    pub(crate) fn is_stable(&self, state: VipState) -> bool {
        let waits = state == VipState::Backup
            && !matches!(self.no_preempt_reason, None | Some(Reason::NoPreempt));
        !waits && self.reach.is_stable() && self.path.fails_since.is_none()
    }

    /// When [`update`](Self::update) or the holder's decision is due even if nothing happens.
    pub(crate) fn deadline(&self, now: Time) -> Option<Time> {
        let path_due_at = self.path.due_at(&self.settings).filter(|at| now < *at);
        [
            self.hold_down_at(now).map(|(until, _)| until),
            path_due_at,
            self.damping.deadline(now),
            self.comparison.deadline(COMPARISON_DELAY),
            self.reach.deadline(),
        ]
        .into_iter()
        .flatten()
        .min()
    }
}

/// What a tracked service or check contributes to this node's candidacy.
pub(crate) fn contribution(tracked: Tracked, weight: Weight, services: &Services) -> Contribution {
    // A service or check that a reload has added is neutral until its first result. Otherwise the
    // reload would make all nodes ineligible at once.
    if services.awaits_first_result(tracked) {
        Contribution::Points(0)
    } else {
        weight.apply(services.result(tracked))
    }
}

/// A member's position in the order of a VIP with `placement = "spread"`, by rendezvous hashing.
/// The highest value comes first.
pub(super) fn position(vip: VipId, member: MemberId) -> u16 {
    (hash(hash(vip.0) ^ member.0) >> 48) as u16
}
