//! Groups: VIPs that are held by the same node.
//!
//! Each VIP keeps its own election, with its own probes and votes. Two rules join them:
//!
//! * A node that can't hold one VIP of a group is a candidate for none.
//! * Only the group's first VIP, its *leader*, moves because of faults, priorities or operators. The
//!   other VIPs are pinned to the leader's holder.
//!
//! All VIPs of a group rank the nodes in the same order. So after a failure they go to the same
//! node at the same time.

use std::collections::BTreeMap;

use super::candidate::{Candidate, Group};
use crate::local::Context;
use crate::model::{Cause, LinkState, MemberId, VipId};

/// Combines the states of the VIPs of each group, and stores the result in each of them. Each VIP
/// comes with its present holder.
pub(crate) fn update_group_states(
    vips: Vec<(&mut Candidate, Option<MemberId>)>,
    context: &Context<'_>,
) {
    let mut groups: BTreeMap<Option<VipId>, Group> = BTreeMap::new();
    for (vip, holder) in &vips {
        let group = groups.entry(vip.settings.leader).or_default();
        // A VIP that a reload has just added has no state of its interface yet. That must not make
        // the node ineligible for the rest of the group.
        let host_ineligibility = vip.link.and(vip.host_ineligibility(context));
        if host_ineligibility.is_some() || vip.active_hold_down(context.now).is_some() {
            group.has_ineligible_vip = true;
        }
        if host_ineligibility.is_some_and(Cause::is_network_fault) {
            group.lacks_network = true;
        }
        if vip.link == Some(LinkState::Partial) {
            group.is_partial = true;
        }
        if !vip.follows_group_leader() {
            group.holder = *holder;
            group.faults_from_marks = vip.path.marks.count_faults(&vip.indicators, context);
        }
    }
    for (vip, _) in vips {
        vip.group = groups[&vip.settings.leader];
    }
}
