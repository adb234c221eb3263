//! Groups: VIPs that are held by the same node.
//!
//! Each VIP keeps its own state machine, with its own vacancy check and votes. Two rules join them:
//!
//! * A node that can't hold one VIP of a group is a candidate for none.
//! * Only the group's *leader* moves because of priorities or operators. The other VIPs are pinned to the leader's holder.
//!
//! All VIPs of a group rank the nodes in the same order. So after a failure they go to the same node at the same time.

use std::collections::BTreeMap;

use super::{ElectionContext, VipInstance};
use crate::Core;
use crate::event::LinkState;
use crate::ids::{MemberId, VipId};
use crate::time::Time;

/// The state of a VIP's group on this node. A VIP without a group has the default.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Group {
    /// This node can't hold one of the VIPs.
    pub(super) has_obstacle: bool,
    /// This node can have only some addresses of one of the VIPs.
    pub(super) is_partial: bool,
    /// Another VIP is the leader.
    pub(super) is_led: bool,
    /// The node that holds the leader.
    holder: Option<MemberId>,
}

impl Core {
    pub(crate) fn update_groups(&mut self, now: Time) {
        let mut groups: BTreeMap<VipId, Group> = BTreeMap::new();
        for (index, vip) in self.settings.vips.iter().enumerate() {
            let Some(leader) = vip.leader else { continue };
            let group = groups.entry(leader).or_default();
            // A VIP that is just being added must not move the others.
            let has_obstacle = self.vips[index].is_link_known && self.obstacle(index, now).is_some();
            group.has_obstacle |= has_obstacle || self.vips[index].is_barred(now);
            group.is_partial |= self.links[index] == LinkState::Partial;
            if leader == vip.id {
                group.holder = self.holder(leader, now);
            }
        }
        for (vip, settings) in self.vips.iter_mut().zip(&self.settings.vips) {
            let group = settings.leader.map(|leader| Group { is_led: leader != vip.id, ..groups[&leader] });
            vip.group = group.unwrap_or_default();
        }
    }
}

impl VipInstance {
    /// The node that should hold this VIP whenever it can: the leader's holder, or the choice of an operator.
    pub(super) fn pinned_to(&self, context: &ElectionContext<'_>) -> Option<MemberId> {
        if self.group.is_led { self.group.holder } else { context.pinned_to }
    }
}
