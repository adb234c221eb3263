//! Why this node gets a VIP, or doesn't.
//!
//! 1. [`Candidate::calculate_standing`] decides whether this node is a candidate, and with which priority. The node advertises
//!    this [`Standing`], and whether it [`preempts`](Candidate::preempts). `chinthe explain` shows the advertisements.
//! 2. A VIP without a holder goes to the candidate that comes first: see `ranking`.
//! 3. No node takes a VIP from a living holder. The holder compares the advertised standings in [`Candidate::hand_over_to`], and resigns.

use std::time::Duration;

use super::ElectionContext;
use super::agreement::Agreement;
use super::candidacy::{ADDRESS_OWNER, Candidacy, Contribution};
use super::group::Group;
use super::handback::Damping;
use super::path::{Path, may_serve};
use super::ranking::Ranking;
use super::reach::Reach;
use super::ring::is_fit;
use crate::event::LinkState;
use crate::guard::count_recent;
use crate::ids::MemberId;
use crate::members::MemberState;
use crate::message::{DelayedHandBack, Mac, VipAdvertisement};
use crate::overrides::AdminState;
use crate::services::{Service, Services};
use crate::settings::{Tracked, VipSettings};
use crate::time::Time;
use crate::transition::{Cause, VipState};

/// The priority of a node that can have only some of the addresses.
const LOWEST_PRIORITY: u8 = 1;
/// How long a node isn't a candidate after the kernel has refused the address, or another program has removed it repeatedly.
const BARRED: Duration = Duration::from_secs(30);
/// A node that has just become a candidate waits this long at most for its backends, before it replaces a holder that has them.
const RETURN_TIME: Duration = Duration::from_secs(10);
/// Another program that removes the address this often within this time will do so again.
const MAX_REMOVALS: usize = 3;
const REMOVAL_PERIOD: Duration = Duration::from_secs(10);

/// This node's chances in the election of one VIP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Standing {
    /// Why this node is no candidate; `None` if it is one.
    pub(super) obstacle: Option<Cause>,
    /// The effective priority, and whether everything tracked with weight 0 is healthy.
    pub(super) candidacy: Candidacy,
    /// Another node's effective priority has to be higher than this to get the VIP from this node.
    priority_to_exceed: u8,
}

/// This node as a candidate for one VIP: its standing, and the facts from which the standing follows.
#[derive(Debug, Clone)]
pub(crate) struct Candidate {
    pub(super) settings: VipSettings,
    pub(super) standing: Standing,
    /// The state of the VIP's interface; `None` until the guard has reported it.
    pub(crate) link: Option<LinkState>,
    /// The link-layer address of that interface.
    pub(crate) mac: Mac,
    pub(crate) reach: Reach,
    pub(crate) path: Path,
    pub(super) group: Group,
    /// The node to which an operator has moved the VIP.
    pub(crate) moved_to: Option<MemberId>,
    /// Since when this node has been a candidate with contact to the holder.
    pub(crate) since: Time,
    /// Until when this node isn't a candidate, and why: it could not keep the addresses.
    barred: Option<(Time, Cause)>,
    /// When other programs lately removed the address from this node.
    removals: Vec<Time>,
    /// The highest effective priority during the current hold.
    pub(super) peak_priority: u8,
    pub(super) damping: Damping,
}

/// This node's own standing.
impl Candidate {
    pub(super) fn new(settings: VipSettings) -> Self {
        let candidacy = Candidacy { effective_priority: LOWEST_PRIORITY, eligible: false };
        Self {
            settings,
            standing: Standing { obstacle: Some(Cause::Ineligible), candidacy, priority_to_exceed: 0 },
            link: None,
            mac: Mac::default(),
            reach: Reach::default(),
            path: Path::default(),
            group: Group::default(),
            moved_to: None,
            since: Time::ZERO,
            barred: None,
            removals: Vec::new(),
            peak_priority: 0,
            damping: Damping::default(),
        }
    }

    pub(super) fn calculate_standing(&self, is_holding: bool, context: &ElectionContext<'_>) -> Standing {
        let (now, services) = (context.now, &context.node.services);
        let base_priority = self.settings.base_priority;
        let measured = Candidacy::new(base_priority, self.contributions(services, false));
        // Lost backends move no VIP before it is known that another node reaches them.
        let is_undecided = is_holding && self.reach.is_loss_undecided(now);
        let defended = if is_undecided {
            Candidacy::new(base_priority, self.contributions(services, true))
        } else {
            measured
        };
        let limit = match self.reach.better_priority {
            _ if self.link == Some(LinkState::Partial) || self.group.is_partial => LOWEST_PRIORITY,
            // A holder announces the route, so it would get a share.
            _ if self.settings.is_all_active
                && self.settings.is_routed
                && !is_fit(self.settings.id, context) =>
            {
                LOWEST_PRIORITY
            }
            // A node that reaches fewer backends than another candidate ranks below it.
            Some(theirs) => theirs.saturating_sub(1).max(LOWEST_PRIORITY),
            None => ADDRESS_OWNER,
        };
        let effective_priority = measured.effective_priority.min(limit);
        Standing {
            obstacle: self.obstacle(defended.eligible, context),
            candidacy: Candidacy { effective_priority, eligible: defended.eligible },
            priority_to_exceed: defended.effective_priority.min(limit),
        }
    }

    /// Why this node is no candidate. `is_eligible`: everything that the VIP tracks with weight 0 is healthy.
    pub(super) fn obstacle(&self, is_eligible: bool, context: &ElectionContext<'_>) -> Option<Cause> {
        self.host_obstacle(context)
            .or((!is_eligible).then_some(Cause::Ineligible))
            .or(self.barred_at(context.now).map(|(_, cause)| cause))
            .or(self.group.has_obstacle.then_some(Cause::Group))
    }

    /// Why the node or its interface can't have the VIP, apart from tracked services and checks. The first reason that applies counts.
    pub(super) fn host_obstacle(&self, context: &ElectionContext<'_>) -> Option<Cause> {
        let (node, link) = (context.node, self.link.unwrap_or_default());
        if node.settings.witness {
            Some(Cause::Ineligible)
        } else if node.leaving {
            Some(Cause::Shutdown)
        } else if node.admin_state != AdminState::Ready {
            Some(Cause::Drain)
        } else if let Some(cause) = link.obstacle() {
            Some(cause)
        } else if link == LinkState::Partial && self.can_another_have_all(context) {
            // Without such a node, some of the addresses are better than none.
            Some(Cause::AddressRefused)
        } else if self.reach.misses_clients() {
            Some(Cause::ClientsUnreachable)
        } else {
            // The node is starting, doesn't listen, is checking its backends again, or has lost all peers and backends.
            node.readiness.obstacle()
        }
    }

    /// Whether this node may replace a living holder of lower priority.
    pub(super) fn preempts(&self, context: &ElectionContext<'_>) -> bool {
        let VipSettings { preempt_policy, track, .. } = &self.settings;
        self.priority() == ADDRESS_OWNER
            || preempt_policy.preempt
                && (self.path.failure.is_none() || self.path.may_hand_over(context.now))
                && context.now.since(self.since) >= preempt_policy.preempt_delay
                && !self.reach.is_unsteady(context.now)
                && !self.is_returning_without_backends(context)
                && !self.has_unconfirmed_backends(context)
                && !track.iter().any(|(tracked, _)| context.node.services.awaits_first_result(*tracked))
    }

    /// Whether this node has just returned, and serves fewer services than the holder. Its backends may need several checks to rise.
    fn is_returning_without_backends(&self, context: &ElectionContext<'_>) -> bool {
        let ElectionContext { now, members, node, .. } = *context;
        let holder = || members.get(members.alive_holder(self.settings.id, now)?);
        now.since(self.since) < RETURN_TIME
            && holder()
                .is_some_and(|holder| holder.advertisement().usable_services > node.services.count_usable())
    }

    /// Whether this node would use other backends than the holder, only because it has had too few health
    /// checks.
    ///
    /// A node that starts takes its first result as the verdict, so a former primary would skip `rise`. On a
    /// node that was cut off, a backup can be up again before the primary is.
    fn has_unconfirmed_backends(&self, context: &ElectionContext<'_>) -> bool {
        let holder = context.members.alive_holder(self.settings.id, context.now);
        holder.is_some_and(|holder| {
            context.node.services.backends().any(|backend| backend.has_unconfirmed_difference(holder))
        })
    }

    /// Whether another node can have all addresses. Those that can have only some advertise the lowest priority.
    fn can_another_have_all(&self, context: &ElectionContext<'_>) -> bool {
        context
            .members
            .responsive(context.now)
            .filter_map(|(_, member)| member.advertised(self.settings.id))
            .any(|vip| vip.state != VipState::Initialize && vip.effective_priority > LOWEST_PRIORITY)
    }

    /// What each tracked service and check contributes. With `ignore_lost_backends`, services count as healthy.
    pub(crate) fn contributions(
        &self,
        services: &Services,
        ignore_lost_backends: bool,
    ) -> impl Iterator<Item = Contribution> {
        self.settings.track.iter().map(move |(tracked, weight)| match tracked {
            Tracked::Service(_) if ignore_lost_backends => weight.contribution(Some(true)),
            // A reload must not make all nodes ineligible until the first result of what it has added.
            _ if services.awaits_first_result(*tracked) => Contribution::Points(0),
            _ => weight.apply(services.result(*tracked)),
        })
    }

    /// Records that another program has removed the address. Bars this node and returns `true` if that has happened repeatedly.
    pub(super) fn record_removal(&mut self, now: Time) -> bool {
        let is_repeated = count_recent(&mut self.removals, REMOVAL_PERIOD, now) >= MAX_REMOVALS;
        if is_repeated {
            self.bar(Cause::AddressRemoved, now);
        }
        is_repeated
    }

    pub(super) fn bar(&mut self, cause: Cause, now: Time) {
        self.barred = Some((now + BARRED, cause));
    }

    pub(super) fn barred_at(&self, now: Time) -> Option<(Time, Cause)> {
        self.barred.filter(|(until, _)| now < *until)
    }

    pub(super) fn priority(&self) -> u8 {
        self.standing.candidacy.effective_priority
    }

    /// Whether the VIP is in a group that another VIP leads.
    fn follows_leader(&self) -> bool {
        self.settings.leader.is_some_and(|leader| leader != self.settings.id)
    }

    /// The node that should hold this VIP whenever it can: the leader's holder, or the choice of an operator.
    pub(super) fn pinned_to(&self) -> Option<MemberId> {
        if self.follows_leader() { self.group.holder } else { self.moved_to }
    }
}

/// The choice of a holder, whose hold has the number `term`.
impl Candidate {
    /// The node to which this holder hands the VIP although it could keep it, and why.
    ///
    /// In this order: the node that the VIP is pinned to, any node if the path checks fail, a node of higher priority, a node that
    /// holds too few spread VIPs.
    pub(super) fn hand_over_to(
        &mut self,
        term: u32,
        held_for: Duration,
        agreement: Agreement,
        context: &ElectionContext<'_>,
    ) -> Option<(Cause, MemberId)> {
        let now = context.now;
        self.damping.retain(|id| context.members.get(id).is_some_and(|m| m.state(now) != MemberState::Left));
        let ranking = Ranking::new(self, context);
        let can_succeed = |id, advertised: &_| can_succeed(id, advertised, term, agreement, context);
        // The pinned node has to know the pin, or it would hand the VIP back at once.
        let pinned = self
            .pinned_to()
            .and_then(|to| ranking.best(|id, vip| id == to && vip.pinned && can_succeed(id, vip)));
        if self.follows_leader() {
            return Some((Cause::Group, pinned?));
        }
        // A move that a candidate has not received yet must not send the VIP to a third node meanwhile.
        let is_awaited = ranking.best(|id, _| self.moved_to == Some(id)).is_some();
        if is_awaited || self.moved_to == Some(context.me) {
            return Some((Cause::Moved, pinned?));
        }
        // An address owner would take the VIP back at once.
        if self.path.needs_successor(&self.settings, context) && self.priority() != ADDRESS_OWNER {
            let has_neighbour = self.reach.neighbour.is_some();
            let is_suitable =
                |id, vip: &_| can_succeed(id, vip) && may_serve(id, vip, has_neighbour, context);
            if let Some(successor) = ranking.best(is_suitable) {
                self.path.record_hand_over(now);
                return Some((Cause::PathFailed, successor));
            }
        }
        let priority = self.standing.priority_to_exceed;
        let has_dropped = priority < self.peak_priority;
        let preempts = |id, vip: &VipAdvertisement| {
            vip.preempt && can_succeed(id, vip) && (has_dropped || !self.path.is_worse_on(id, vip, context))
        };
        let better = ranking.best(|id, vip| {
            vip.effective_priority > priority
                && preempts(id, vip)
                && (has_dropped || !self.is_hand_back_delayed(id, now))
        });
        let target = better.or_else(|| {
            let target = context.rebalance_target?;
            ranking.best(|id, vip| id == target && preempts(id, vip))
        })?;
        // The policy only limits moves to a node that has recovered, and not those after this node's own priority has dropped.
        if better.is_none() || !has_dropped {
            let policy = &self.settings.preempt_policy;
            let connections: u64 =
                context.node.services.tracked_by(&self.settings).map(Service::connections).sum();
            let is_damped = self.is_hand_back_delayed(target, now);
            // A still better node may follow.
            let is_early =
                context.node.readiness.has_just_started(now) || ranking.expects_node_above(target, held_for);
            if is_damped || is_early || policy.connections_below.is_some_and(|limit| connections >= limit) {
                return None;
            }
            self.damping.record_hand_over(target, now);
        }
        Some((if self.moved_to == Some(target) { Cause::Moved } else { Cause::Priority }, target))
    }

    pub(super) fn is_hand_back_delayed(&self, to: MemberId, now: Time) -> bool {
        self.settings.preempt_policy.damped && self.damping.delayed_until(to, now).is_some()
    }

    /// The successor of a holder that has to release the VIP: a node that can acquire it at once, if there is one.
    pub(super) fn successor(
        &self,
        term: u32,
        agreement: Agreement,
        context: &ElectionContext<'_>,
    ) -> Option<MemberId> {
        let ranking = Ranking::new(self, context);
        ranking
            .best(|id, vip| can_succeed(id, vip, term, agreement, context))
            .or_else(|| ranking.best(|_, _| true))
    }

    /// The better candidate to which this holder hands the VIP back only later, because that has happened too often.
    pub(super) fn delayed_hand_back(&self, context: &ElectionContext<'_>) -> Option<DelayedHandBack> {
        if !self.settings.preempt_policy.damped {
            return None;
        }
        let to = Ranking::new(self, context)
            .best(|_, vip| vip.preempts_steady_holder() && vip.effective_priority > self.priority())?;
        let left = self.damping.delayed_until(to, context.now)?.since(context.now);
        Some(DelayedHandBack { to, seconds: u16::try_from(left.as_secs() + 1).unwrap_or(u16::MAX) })
    }
}

/// Whether a node would acquire the VIP at once if this holder named it as its successor. It has to report this node as the holder,
/// to have a guard and its forwarded connections, and to reach enough voters.
fn can_succeed(
    id: MemberId,
    advertised: &VipAdvertisement,
    term: u32,
    agreement: Agreement,
    context: &ElectionContext<'_>,
) -> bool {
    advertised.reported_holder.is_some_and(|holder| (holder.member, holder.term) == (context.me, term))
        && context.members.get(id).is_some_and(|member| {
            member.advertisement().guard_runs && !context.node.transfers.is_sending_to(member)
        })
        && agreement.is_within_reach_of(id, context)
}
