//! The effect of tracked services and checks on the priority of this node, and on whether it is
//! eligible at all. [`Weight`] has the arithmetic.

use crate::model::{ADDRESS_OWNER, Candidacy, PriorityContribution, Tracked, Weight};
use crate::services::Services;

/// The present effect of a tracked service or check on this node: points for its priority, or
/// ineligibility.
pub(crate) fn current_contribution(
    tracked: Tracked,
    weight: Weight,
    services: &Services,
) -> PriorityContribution {
    // A service or check that a reload has added is neutral until its first result. Otherwise the
    // reload would make all nodes ineligible at once.
    if services.awaits_first_result(tracked) {
        PriorityContribution::Points(0)
    } else {
        weight.contribution_with_lost_backends(
            services.tracked_result(tracked),
            services.backend_reach(tracked),
        )
    }
}

/// The effective priority of a node whose weights add up to `points`.
pub(super) fn effective_priority(base: u8, points: i32) -> u8 {
    Candidacy::new(base, [PriorityContribution::Points(points)]).effective_priority
}

/// The base priority that a node gets when an operator moves a VIP to it: the highest of its `own`
/// and those of `all` nodes. Another node's 255 counts as 254, because only an address owner has
/// 255.
pub(super) fn base_priority_after_move(own: u8, all: impl Iterator<Item = u8>) -> u8 {
    all.map(|base| base.min(ADDRESS_OWNER - 1))
        .fold(own, u8::max)
}
