//! Path checks: other nodes connect to a VIP as clients do, and advertise the result. A holder that fails them hands the VIP over.
//!
//! A firewall can admit clients and not nodes, and the fault can be on the node that checks. So a failure never leaves a VIP
//! without a holder, and moves it only once:
//!
//! * All nodes that check the holder have to fail.
//! * The successor's own ports have to be open. The nodes form a ring, in which each one checks the ports of the next.
//! * The old holder advertises its [`PathFailure`]. Until a check of its successor succeeds, no further hand-over follows.
//! * The old holder doesn't preempt until its closed ports are open again, or it holds the VIP for another reason.
//! * A node with a closed port only preempts a holder that fails the checks, or whose priority has dropped.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::ElectionContext;
use crate::guard::count_recent;
use crate::ids::{MemberId, VipId};
use crate::message::{Holder, PathFailure, VipAdvertisement};
use crate::settings::VipSettings;
use crate::time::Time;
use crate::transition::Verdict;

/// How many nodes check each VIP.
pub(super) const CHECKING_NODES: usize = 2;

/// How long the checks have to fail before a hand-over. Meanwhile the nodes check each other's ports again.
const PATIENCE: Duration = Duration::from_millis(500);
/// The same for a VIP with `notify`, whose repeated command can repair the path.
const PATIENCE_WITH_NOTIFY: Duration = Duration::from_millis(1500);
/// The same before the first success of a hold. A cloud provider can need this time to move an address.
const FIRST_PATIENCE_WITH_NOTIFY: Duration = Duration::from_secs(30);
/// A fault that follows the VIP, such as an overload, moves it from one node no more often than this.
const MAX_HAND_OVERS: usize = 3;
const HAND_OVER_PERIOD: Duration = Duration::from_secs(300);

/// The path checks of one VIP, as far as they concern this node. Those of a group all count for its leader.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Path {
    /// The hold that this node checks, and the result.
    #[serde(skip)]
    pub(crate) view: Option<(Holder, Verdict)>,
    /// Set when this node has handed the VIP over because of the checks.
    pub(super) failure: Option<PathFailure>,
    /// Since when all checks of this node's hold fail.
    #[serde(skip)]
    pub(super) fails_since: Option<Time>,
    /// A check of this node's hold has succeeded.
    has_succeeded: bool,
    /// Another node has found a port of this one closed, after the hand-over.
    has_closed_port: bool,
    hand_overs: Vec<Time>,
}

impl Path {
    /// `term` is that of this node's hold, if it has one.
    pub(super) fn update(&mut self, vip: VipId, term: Option<u32>, context: &ElectionContext<'_>) {
        let ElectionContext { now, me, members, .. } = *context;
        let verdict = term.map_or(Verdict::Unknown, |term| {
            let is_relevant = !self.has_succeeded || members.has_failed_path(vip);
            if is_relevant {
                members.path_verdict(vip, Holder { member: me, term }, now)
            } else {
                Verdict::Up
            }
        });
        self.has_succeeded |= verdict == Verdict::Up;
        self.fails_since = (verdict == Verdict::Down).then(|| self.fails_since.unwrap_or(now));
        if self.failure.is_none() {
            return;
        }
        if let (Some(holder), _) = members.other_holders(vip, now)
            && (self.verdict_on(Some(holder)) == Verdict::Up
                || members.path_verdict(vip, holder, now) == Verdict::Up)
        {
            self.failure = Some(PathFailure::Avoided);
        }
        match context.node.verdict_on_ports(me, now) {
            Some(Verdict::Down) => self.has_closed_port = true,
            Some(Verdict::Up) if self.has_closed_port => self.failure = None,
            _ => {}
        }
    }

    /// This node's own result for a hold.
    pub(super) fn verdict_on(&self, holder: Option<Holder>) -> Verdict {
        self.view
            .filter(|(checked, _)| Some(*checked) == holder)
            .map_or(Verdict::Unknown, |(_, verdict)| verdict)
    }

    pub(super) fn begin_hold(&mut self) {
        (self.failure, self.has_succeeded) = (None, false);
    }

    /// A reload may have switched the checks off, so that none will ever succeed.
    pub(super) fn reload(&mut self) {
        self.failure = self.failure.and(Some(PathFailure::Avoided));
    }

    /// When this holder may hand the VIP over, if the checks continue to fail.
    pub(super) fn due_at(&self, settings: &VipSettings) -> Option<Time> {
        let patience = match (settings.has_notify, self.has_succeeded) {
            (false, _) => PATIENCE,
            (true, true) => PATIENCE_WITH_NOTIFY,
            (true, false) => FIRST_PATIENCE_WITH_NOTIFY,
        };
        Some(self.fails_since? + patience)
    }

    /// Whether this holder looks for a successor.
    pub(super) fn needs_successor(&self, settings: &VipSettings, context: &ElectionContext<'_>) -> bool {
        let ElectionContext { now, members, .. } = *context;
        let recent = self.hand_overs.iter().filter(|at| now.since(**at) <= HAND_OVER_PERIOD);
        let failures = || {
            members
                .alive_or_suspect(now)
                .filter_map(|(_, member)| member.advertised(settings.id)?.path_failure)
        };
        self.due_at(settings).is_some_and(|at| now >= at)
            && recent.count() < MAX_HAND_OVERS
            && failures().all(|failure| failure == PathFailure::Avoided)
    }

    /// Whether a port of a candidate is closed, while the checks of this holder don't fail.
    pub(super) fn is_worse_on(&self, id: MemberId, context: &ElectionContext<'_>) -> bool {
        self.fails_since.is_none() && context.node.verdict_on_ports(id, context.now) == Some(Verdict::Down)
    }

    pub(super) fn record_hand_over(&mut self, now: Time) {
        count_recent(&mut self.hand_overs, HAND_OVER_PERIOD, now);
        (self.failure, self.has_closed_port) = (Some(PathFailure::Unresolved), false);
    }
}

/// Whether nothing suggests that a candidate serves the clients worse than this node. `has_neighbour`: this node reaches a machine
/// on the VIP's network.
pub(super) fn may_serve(
    id: MemberId,
    vip: &VipAdvertisement,
    has_neighbour: bool,
    context: &ElectionContext<'_>,
) -> bool {
    let usable_services = context.members.get(id).map_or(0, |member| member.advertisement().usable_services);
    context.node.verdict_on_ports(id, context.now).is_none_or(|verdict| verdict == Verdict::Up)
        && usable_services >= context.node.services.count_usable()
        && (vip.neighbour.is_some() || !has_neighbour)
}
