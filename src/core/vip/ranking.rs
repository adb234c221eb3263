//! The order of the candidates for a VIP, and which of them a holder chooses as its successor.

use std::net::IpAddr;

use super::placement::position;
use super::{ElectionContext, VipInstance};
use crate::ids::MemberId;
use crate::members::{Member, MemberState};
use crate::message::{DelayedHandBack, VipAdvertisement};

/// What decides between two candidates, in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank {
    /// Operators want the VIP on this node.
    is_pinned: bool,
    effective_priority: u8,
    /// The position in the VIP's own order of the nodes, if VIPs are spread.
    position: u64,
    address: IpAddr,
}

impl VipInstance {
    pub(super) fn own_rank(&self, context: &ElectionContext<'_>) -> Rank {
        Rank {
            is_pinned: self.pinned_to(context) == Some(context.me),
            effective_priority: self.candidacy.effective_priority,
            position: position(self.placement(), self.id, context.me),
            address: context.address,
        }
    }

    pub(super) fn rank_of(
        &self,
        id: MemberId,
        member: &Member,
        advertised: &VipAdvertisement,
        context: &ElectionContext<'_>,
    ) -> Rank {
        Rank {
            is_pinned: self.pinned_to(context) == Some(id),
            effective_priority: advertised.effective_priority,
            position: position(self.placement(), self.id, id),
            address: member.address(),
        }
    }

    /// The number of candidates that rank above this node.
    pub(super) fn better_candidates(&self, context: &ElectionContext<'_>) -> u32 {
        let own_rank = self.own_rank(context);
        let better = context
            .members
            .candidates(self.id, context.now)
            .filter(|(id, member, advertised)| self.rank_of(*id, member, advertised, context) > own_rank);
        u32::try_from(better.count()).unwrap_or(u32::MAX)
    }

    /// The highest-ranking candidate among those that are alive and that `is_suitable` accepts.
    fn best_candidate(
        &self,
        context: &ElectionContext<'_>,
        is_suitable: impl Fn(MemberId, &VipAdvertisement) -> bool,
    ) -> Option<MemberId> {
        context
            .members
            .candidates(self.id, context.now)
            .filter(|(id, member, advertised)| member.is_alive(context.now) && is_suitable(*id, advertised))
            .max_by_key(|(id, member, advertised)| self.rank_of(*id, member, advertised, context))
            .map(|(id, _, _)| id)
    }

    /// Whether a better node is starting together with this one. When a whole cluster starts, its best node then
    /// becomes the first holder. The wait ends soon after this node's start.
    pub(super) fn waits_for_starting_node(&self, context: &ElectionContext<'_>) -> bool {
        if !context.just_started {
            return false;
        }
        let own_rank = self.own_rank(context);
        let mut starting = context.members.initializing(self.id, context.now);
        starting.any(|(id, member, advertised)| self.rank_of(id, member, advertised, context) > own_rank)
            || context.members.has_unseen_node(context.me, context.now)
    }

    /// The member that advertises that it holds the VIP, if it is alive.
    pub(super) fn alive_holder(&self, context: &ElectionContext<'_>) -> Option<MemberId> {
        let holder = context.members.holder(self.id, context.now)?;
        context.members.get(holder).is_some_and(|member| member.is_alive(context.now)).then_some(holder)
    }

    /// Whether this node keeps the VIP when `other` holds it as well.
    ///
    /// Of two holders the one with the majority's grants keeps it, then the one with the higher effective priority, then
    /// the one with the higher address (RFC 9568 section 6.4.3).
    pub(crate) fn outranks(&self, other: MemberId, context: &ElectionContext<'_>) -> bool {
        let Some(member) = context.members.get(other) else { return true };
        if context.grants.is_some_and(|grants| grants.have_expired(context.now)) {
            return false;
        }
        let advertised = member.advertised(self.id);
        // Both can believe that they have the grants if one node's clock stood still. The later term is right.
        if context.grants.is_some() && advertised.is_some_and(|advertised| advertised.term > self.term) {
            return false;
        }
        let other_priority = advertised.map_or(0, |advertised| advertised.effective_priority);
        (self.candidacy.effective_priority, context.address) > (other_priority, member.address())
    }

    /// The successor of a holder that has to release the VIP: a node that can acquire it at once, if there is one.
    pub(super) fn successor(&self, context: &ElectionContext<'_>) -> Option<MemberId> {
        self.best_candidate(context, |id, advertised| self.can_succeed(id, advertised, context))
            .or_else(|| self.best_candidate(context, |_, _| true))
    }

    /// The node to which this holder hands the VIP although it could keep it.
    ///
    /// In this order: the node that operators want, a node of higher priority, a node that holds too few spread VIPs.
    pub(super) fn hand_over_to(&mut self, context: &ElectionContext<'_>) -> Option<MemberId> {
        let now = context.now;
        self.damping.retain(|id| context.members.get(id).is_some_and(|m| m.state(now) != MemberState::Left));
        if let Some(pinned_to) = self.pinned_to(context) {
            // That node has to know the operator's override, or it would hand the VIP back at once.
            let target = self.best_candidate(context, |id, advertised| {
                id == pinned_to && advertised.pinned && self.can_succeed(id, advertised, context)
            });
            if target.is_some() || pinned_to == context.me {
                return target;
            }
        }
        if self.group.is_led {
            return None;
        }
        let priority = context.priority_to_exceed;
        let preempts = |id, advertised: &VipAdvertisement| {
            advertised.preempt && self.can_succeed(id, advertised, context)
        };
        let better = self.best_candidate(context, |id, advertised| {
            advertised.effective_priority > priority && preempts(id, advertised)
        });
        if better.is_some() && priority < self.peak_priority {
            // This node's own priority has dropped. The policy only limits moves to a node that has recovered.
            return better;
        }
        let target = better.or_else(|| {
            self.best_candidate(context, |id, advertised| {
                Some(id) == context.rebalance_target && preempts(id, advertised)
            })
        })?;
        let policy = &self.preempt_policy;
        let is_damped = policy.damped && self.damping.delayed_until(target, now).is_some();
        let is_busy = policy.connections_below.is_some_and(|limit| context.connections >= limit);
        if is_damped || is_busy {
            return None;
        }
        self.damping.record_hand_over(target, now);
        Some(target)
    }

    /// The better candidate to which this holder hands the VIP back only later, because that has happened too often.
    pub(super) fn delayed_hand_back(&self, context: &ElectionContext<'_>) -> Option<DelayedHandBack> {
        if !self.is_holding() || !self.preempt_policy.damped {
            return None;
        }
        let priority = self.candidacy.effective_priority;
        let to = self.best_candidate(context, |_, advertised| {
            advertised.preempt && advertised.effective_priority > priority
        })?;
        let left = self.damping.delayed_until(to, context.now)?.since(context.now);
        Some(DelayedHandBack { to, seconds: u16::try_from(left.as_secs() + 1).unwrap_or(u16::MAX) })
    }

    /// Whether a node would acquire the VIP at once if this holder named it as its successor. It has to report this
    /// node as the holder, and to have its forwarded connections. If a majority has to agree, it also has to reach enough voters.
    fn can_succeed(
        &self,
        id: MemberId,
        advertised: &VipAdvertisement,
        context: &ElectionContext<'_>,
    ) -> bool {
        let knows_holder = advertised
            .reported_holder
            .is_some_and(|holder| (holder.member, holder.term) == (context.me, self.term));
        // The node itself and this one vote as well.
        let voters = || context.members.count_connected_members(id, context.now) + 2;
        let lacks_connections =
            context.members.get(id).is_some_and(|member| context.transfers.is_sending_to(member));
        knows_holder
            && !lacks_connections
            && context.grants.is_none_or(|grants| voters() >= usize::from(grants.needed))
    }
}
