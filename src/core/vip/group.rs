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
use crate::event::LinkState;
use crate::ids::{MemberId, VipId};

/// The state of a VIP's group on this node. A VIP without a group has the default.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Group {
    /// This node can't hold one of the VIPs.
    pub(super) has_obstacle: bool,
    /// This node can have only some addresses of one of the VIPs.
    pub(super) is_partial: bool,
    /// The node that holds the leader.
    pub(super) holder: Option<MemberId>,
}

/// Gives each VIP the state of its group.
pub(crate) fn update(vips: &mut [VipInstance], context: &ElectionContext<'_>) {
    let mut groups: BTreeMap<VipId, Group> = BTreeMap::new();
    for vip in &*vips {
        let Some(leader) = vip.settings().leader else { continue };
        let group = groups.entry(leader).or_default();
        // A VIP that is just being added must not move the others.
        let has_obstacle = vip.candidate.link.is_some() && vip.candidate.host_obstacle(context).is_some();
        group.has_obstacle |= has_obstacle || vip.is_barred(context.now);
        group.is_partial |= vip.link() == LinkState::Partial;
        if leader == vip.id() {
            group.holder = vip.holder(context);
        }
    }
    for vip in vips {
        vip.candidate.group = vip.settings().leader.map(|leader| groups[&leader]).unwrap_or_default();
    }
}
