//! When a backup is *quiet*, and omits the advertisements that would only repeat its last one (R25
//! of `PROTOCOL.md`). As with the Trickle timer of RFC 6206, any change in the cluster brings the
//! usual interval back.
//!
//! ```text
//!   change ──> 3 advertisements ──> 3 that announce one second ──┬── confirmed ──> one in each second
//!                                                                └── otherwise ──> one in each interval
//! ```

use std::time::Duration;

use crate::local::NodeState;
use crate::model::{Advertisement, IndicatorReport, Time};
use crate::vip::VipInstance;
use chinthe_election::members::QUIET_INTERVAL;

/// How often a change is advertised, and then the longer interval. Some of these advertisements can
/// be lost.
const COPIES: u32 = 3;

/// For how long nothing has changed in the cluster.
#[derive(Debug, Clone, Default)]
pub(super) struct Rest {
    /// `None` if this node may not be quiet.
    state: Option<RestingState>,
    /// How many advertisements have had this state.
    copies: u32,
    is_quiet: bool,
    advertised_at: Time,
}

/// All that has to stay the same for a node to be quiet: its advertisement and those of the members.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct RestingState {
    own: Advertisement,
    revision_of_members: u64,
}

impl RestingState {
    /// Takes the numbers and the ages out of this node's advertisement.
    pub(super) fn new(own: Advertisement, node: &NodeState) -> Self {
        let indicators = own.indicators.iter().map(IndicatorReport::without_ages);
        Self {
            own: Advertisement {
                sequence: 0,
                interval: Duration::ZERO,
                indicators: indicators.collect(),
                last_seen: Vec::new(),
                ..own
            },
            revision_of_members: node.members.revision(),
        }
    }
}

/// Whether no other node depends on this one's regular advertisements.
pub(super) fn may_be_quiet(node: &NodeState, vips: &[VipInstance], now: Time) -> bool {
    let context = node.context(now);
    // A voter answers the holder at each interval anyway, and each node has to know whether it has a
    // majority.
    node.quorum.is_none()
        && node.stop.is_none()
        && node.backend_loads.is_empty()
        && !vips.is_empty()
        && vips.iter().all(|vip| vip.is_idle_backup(&context))
        && node.members.alive_or_suspect(now).all(|(_, member)| {
            member.advertisement().version == node.settings.version
                && member.receives_same_nodes(node.settings.me)
        })
}

/// Whether no member misses this node during its longer interval. Such a member reports it as just
/// received. The report of a quiet member can be older than the announcement.
fn is_interval_confirmed(node: &NodeState, now: Time) -> bool {
    node.members.alive_or_suspect(now).all(|(_, member)| {
        let age = member
            .advertisement()
            .time_since_receipt_from(node.settings.me);
        member.is_quiet() || age == Some(Duration::ZERO)
    })
}

impl Rest {
    /// Brings the usual interval back with the next advertisement.
    pub(super) fn end(&mut self) {
        self.state = None;
    }

    /// Returns whether the advertisement that is due has to leave, and then counts it. `state` is
    /// `None` if this node may not be quiet.
    pub(super) fn needs_advertisement(
        &mut self,
        state: Option<RestingState>,
        node: &NodeState,
        now: Time,
    ) -> bool {
        if state.is_none() || state != self.state {
            *self = Self {
                state,
                ..Self::default()
            };
        }
        self.is_quiet |= self.copies == 2 * COPIES && is_interval_confirmed(node, now);
        if self.deadline().is_some_and(|at| now < at) {
            return false;
        }
        self.copies = self.copies.saturating_add(1);
        self.advertised_at = now;
        true
    }

    /// Whether the advertisement that was counted last announces [`QUIET_INTERVAL`].
    pub(super) fn announces_quiet(&self) -> bool {
        self.is_quiet || (COPIES + 1..=2 * COPIES).contains(&self.copies)
    }

    /// When the next advertisement of a quiet node is due. `None` while it omits none.
    pub(super) fn deadline(&self) -> Option<Time> {
        self.is_quiet.then(|| self.advertised_at + QUIET_INTERVAL)
    }
}
