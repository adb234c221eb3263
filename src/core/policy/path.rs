//! Path checks: other nodes connect to a VIP as clients do, and advertise the result. A holder that
//! fails them hands the VIP over.
//!
//! A firewall can admit clients and not nodes, and the fault can be on the node that checks. So a
//! failure never leaves a VIP without a holder, and one fault moves it only once:
//!
//! * All nodes that check the holder have to fail. A holder that has reached a limit of connections
//!   stays.
//! * The successor must not lack anything by `comparison`, nor have the ports closed that have just
//!   closed on the holder.
//! * The old holder advertises [`PathFailure::Unresolved`], which forbids further hand-overs until
//!   a check of a holder succeeds.
//! * The old holder ranks last, until a fault that was seen on it has ended, or it holds the VIP.
//!   It only preempts a holder whose priority has dropped or that has fewer usable services, and
//!   only if it could hand the VIP over again.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::guard::count_recent;
use crate::model::{Abilities, Holder, PathFailure, Time, Verdict, VipId, VipSettings};
use crate::node::Context;

/// How long the checks have to fail before a hand-over. Meanwhile the nodes check each other's
/// ports again.
const PATIENCE: Duration = Duration::from_millis(500);
/// The time before a hand-over for a VIP with `notify`, whose repeated command can repair the path,
/// and for one that a router has to find.
const PATIENCE_WITH_NOTIFY: Duration = Duration::from_millis(1500);
/// The time before a hand-over for such a VIP, until the first success of a hold. A cloud provider
/// can need this time to move an address.
const FIRST_PATIENCE_WITH_NOTIFY: Duration = Duration::from_secs(30);
/// Ports that have been closed for this long before the checks through the VIP fail are not the
/// cause. It is longer than one of these checks.
const UNRELATED_TIME: Duration = Duration::from_secs(10);
/// A fault that ends with each hand-over and then follows the VIP moves it from one node no more
/// often than this.
const MAX_HAND_OVERS: usize = 3;
const HAND_OVER_PERIOD: Duration = Duration::from_secs(300);

/// The path checks of one VIP, as far as they concern this node. Those of a group all count for its
/// leader.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Path {
    /// The hold that this node checks, and the result.
    #[serde(skip)]
    pub(crate) view: Option<(Holder, Verdict)>,
    /// Set when this node has handed the VIP over because of the checks.
    pub(crate) failure: Option<PathFailure>,
    /// Since when all checks of this node's hold fail.
    #[serde(skip)]
    pub(crate) fails_since: Option<Time>,
    /// A check of this node's hold has succeeded.
    has_succeeded: bool,
    /// This node was worse than another at the hand-over or after it, so the end of its fault can
    /// be seen.
    was_worse: bool,
    /// Since when a port at this node's own address is closed.
    #[serde(skip)]
    closed_since: Option<Time>,
    hand_overs: Vec<Time>,
}

impl Path {
    /// `term` is that of this node's hold, if it has one. `holder` is another node that holds the
    /// VIP. `is_worse`: by `comparison`.
    pub(super) fn update(
        &mut self,
        vip: VipId,
        term: Option<u32>,
        holder: Option<Holder>,
        is_worse: bool,
        context: &Context<'_>,
    ) {
        let Context {
            now,
            me,
            members,
            node,
        } = *context;
        let has_closed_port = node.paths.abilities.has_closed_port();
        self.closed_since = has_closed_port.then(|| self.closed_since.unwrap_or(now));
        let verdict = term.map_or(Verdict::Unknown, |term| {
            // At rest, this saves a search among all members.
            let is_unchanged = self.has_succeeded && !members.has_failed_path(vip);
            if is_unchanged {
                Verdict::Up
            } else {
                members.path_verdict(vip, Holder { member: me, term }, now)
            }
        });
        self.has_succeeded |= verdict == Verdict::Up;
        let fails = verdict == Verdict::Down && !node.paths.clients.is_full;
        self.fails_since = fails.then(|| self.fails_since.unwrap_or(now));
        // Only a node that has handed over needs to know how the next holder fares.
        let next = self.failure.and(holder);
        let verdicts = next.map(|holder| {
            [
                self.verdict_on(Some(holder)),
                members.path_verdict(vip, holder, now),
            ]
        });
        if verdicts.is_some_and(|verdicts| verdicts.contains(&Verdict::Up)) {
            self.resolve();
        }
        if std::mem::replace(&mut self.was_worse, is_worse) && !is_worse {
            self.failure = None;
        }
    }

    /// This node's own result for a hold.
    pub(crate) fn verdict_on(&self, holder: Option<Holder>) -> Verdict {
        self.view
            .filter(|(checked, _)| Some(*checked) == holder)
            .map_or(Verdict::Unknown, |(_, verdict)| verdict)
    }

    pub(super) fn begin_hold(&mut self) {
        self.failure = None;
        self.has_succeeded = false;
    }

    /// Allows further hand-overs. A reload does that, too: it may have switched the checks off, so
    /// that none will ever succeed.
    pub(super) fn resolve(&mut self) {
        self.failure = self.failure.and(Some(PathFailure::Avoided));
    }

    /// When this holder may hand the VIP over, if the checks continue to fail.
    pub(super) fn due_at(&self, settings: &VipSettings) -> Option<Time> {
        let patience = match (
            settings.has_notify || settings.is_routed,
            self.has_succeeded,
        ) {
            (false, _) => PATIENCE,
            (true, true) => PATIENCE_WITH_NOTIFY,
            (true, false) => FIRST_PATIENCE_WITH_NOTIFY,
        };
        Some(self.fails_since? + patience)
    }

    /// Whether this holder fails the checks, and no earlier holder has handed over for the same
    /// fault.
    pub(super) fn needs_successor(&self, settings: &VipSettings, context: &Context<'_>) -> bool {
        let Context { now, members, .. } = *context;
        let mut failures = members
            .alive_or_suspect(now)
            .filter_map(|(_, member)| member.advertised(settings.id)?.path_failure);
        self.due_at(settings).is_some_and(|at| now >= at)
            && failures.all(|failure| failure == PathFailure::Avoided)
    }

    /// Whether this node is below its limit of hand-overs.
    pub(super) fn may_hand_over(&self, now: Time) -> bool {
        self.hand_overs
            .iter()
            .filter(|at| now.since(**at) <= HAND_OVER_PERIOD)
            .count()
            < MAX_HAND_OVERS
    }

    /// Whether the fault of this holder shows on a candidate, too. A firewall that has always
    /// admitted only the VIP shows nothing.
    pub(super) fn is_shared_with(&self, other: &Abilities, context: &Context<'_>) -> bool {
        let is_cause = self
            .closed_since
            .zip(self.fails_since)
            .is_some_and(|(closed, fails)| fails.since(closed) < UNRELATED_TIME);
        is_cause && other.closed_ports == context.node.paths.abilities.closed_ports
    }

    pub(super) fn record_hand_over(&mut self, is_worse: bool, now: Time) {
        count_recent(&mut self.hand_overs, HAND_OVER_PERIOD, now);
        self.failure = Some(PathFailure::Unresolved);
        self.was_worse = is_worse;
    }
}
