//! Path checks: other nodes connect to a VIP as clients do, and advertise the result. A holder that
//! fails them hands the VIP over.
//!
//! A firewall can admit clients and not nodes, and the fault can be on the node that checks. So a
//! failure never leaves a VIP without a holder, and one fault moves it only once:
//!
//! * All nodes that check the holder have to fail. A failure at a full port doesn't count.
//! * The successor must not lack anything by `comparison`, nor have the ports closed that have just
//!   closed on the holder.
//! * The old holder advertises [`PathFailure::Unresolved`], which forbids further hand-overs until
//!   a check of a holder succeeds, or until `comparison` finds a better node.
//! * The old holder ranks last, until a fault that was seen on it has ended, or it holds the VIP.
//!   It only preempts a holder whose priority has dropped or that has fewer usable services, and
//!   only if it could hand the VIP over again.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::guard::count_recent;
use crate::model::{Abilities, Holder, PathFailure, Stamp, Time, Verdict, VipId, VipSettings};
use crate::node::Context;

/// How long the path checks have to fail before the holder hands the VIP over. Meanwhile the nodes
/// check each other's ports again.
const HAND_OVER_DELAY: Duration = Duration::from_millis(500);
/// How long the path checks have to fail before a hand-over, for a VIP with `notify` or a route. A
/// repeated command may repair the path, and a router needs time to learn the route.
const HAND_OVER_DELAY_WITH_NOTIFY: Duration = Duration::from_millis(1500);
/// How long the path checks of a VIP with `notify` or a route have to fail before a hand-over, if
/// none has succeeded during this hold. A cloud provider can need this long to move an address.
const FIRST_HAND_OVER_DELAY_WITH_NOTIFY: Duration = Duration::from_secs(30);
/// A port that was already closed this long before the path checks through the VIP began to fail is
/// not the cause of that failure. The time is longer than one of these checks.
const UNRELATED_TIME: Duration = Duration::from_secs(10);
/// Failed path checks move a VIP from one node at most `MAX_HAND_OVERS` times in
/// `HAND_OVER_PERIOD`. Otherwise a fault that follows the VIP to each new holder would move it for
/// ever.
const MAX_HAND_OVERS: usize = 3;
const HAND_OVER_PERIOD: Duration = Duration::from_secs(300);

/// This node's policy state for the path checks of one VIP. The checks of all VIPs of a group count
/// for its leader.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct PathPolicy {
    /// The holder whose path this node checks, and this node's verdict on it.
    #[serde(skip)]
    pub(crate) view: Option<(Holder, Verdict)>,
    /// Set when this node has handed the VIP over because it failed the path checks.
    pub(crate) failure: Option<PathFailure>,
    /// The stamp of the operator's latest move at that hand-over. A later move tries this node again.
    failed_move: Option<Stamp>,
    /// Since when the other nodes' path checks of this node's hold all fail.
    #[serde(skip)]
    pub(crate) fails_since: Option<Time>,
    /// A path check of this node's present hold has succeeded.
    has_succeeded: bool,
    /// This node served clients worse than another, at or after its hand-over. When that ends, its
    /// fault is over, and `failure` is cleared.
    was_worse: bool,
    /// Since when other nodes find a port closed at this node's own address.
    #[serde(skip)]
    closed_since: Option<Time>,
    hand_overs: Vec<Time>,
}

impl PathPolicy {
    /// Updates the state from the members' path checks. `term` is that of this node's hold, if it
    /// has one. `holder` is another node that holds the VIP. `is_worse` is true if `comparison`
    /// finds that this node serves clients worse than another.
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
        // Without a result there is no list, which doesn't mean that the ports are open.
        let is_measured = node.paths.abilities.closed_ports.is_some();
        let have_ports_opened = self.closed_since.is_some() && is_measured && !has_closed_port;
        self.closed_since = has_closed_port.then(|| self.closed_since.unwrap_or(now));
        let verdict = term.map_or(Verdict::Unknown, |term| {
            // If a check has succeeded and no member reports a failure, skip the search through all
            // members. That is the usual case.
            let is_unchanged = self.has_succeeded && !members.has_failed_path(vip);
            if is_unchanged {
                Verdict::Up
            } else {
                members.path_verdict(vip, Holder { member: me, term }, now)
            }
        });
        self.has_succeeded |= verdict == Verdict::Up;
        let fails = verdict == Verdict::Down;
        self.fails_since = fails.then(|| self.fails_since.unwrap_or(now));
        // After this node has handed the VIP over, watch the checks of the next holder. If they
        // succeed, the move has helped.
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
        // The restart of a local program can be over before a comparison has found this node worse.
        let has_restarted = node
            .paths
            .listener_opened_at
            .is_some_and(|at| now.since(at) < UNRELATED_TIME);
        let has_caught_up = std::mem::replace(&mut self.was_worse, is_worse) && !is_worse;
        if has_caught_up || has_restarted || have_ports_opened {
            self.failure = None;
        }
    }

    /// The verdict of this node's own path checks of `holder`; `Unknown` if it doesn't check that
    /// hold.
    pub(crate) fn verdict_on(&self, holder: Option<Holder>) -> Verdict {
        self.view
            .filter(|(checked, _)| Some(*checked) == holder)
            .map_or(Verdict::Unknown, |(_, verdict)| verdict)
    }

    pub(super) fn begin_hold(&mut self) {
        self.failure = None;
        self.has_succeeded = false;
    }

    /// Marks this node's path failure as avoided, which allows further hand-overs in the cluster. A
    /// reload calls this, too: it may have switched the checks off, so that none would ever
    /// succeed.
    pub(super) fn resolve(&mut self) {
        self.failure = self.failure.and(Some(PathFailure::Avoided));
    }

    /// When this holder may hand the VIP over if the path checks continue to fail; `None` if they
    /// don't fail.
    pub(super) fn due_at(&self, settings: &VipSettings) -> Option<Time> {
        let delay = match (
            settings.has_notify || settings.is_routed,
            self.has_succeeded,
        ) {
            (false, _) => HAND_OVER_DELAY,
            (true, true) => HAND_OVER_DELAY_WITH_NOTIFY,
            (true, false) => FIRST_HAND_OVER_DELAY_WITH_NOTIFY,
        };
        Some(self.fails_since? + delay)
    }

    /// Whether this holder has failed the path checks for long enough, and no earlier holder has
    /// already handed over for the same fault.
    pub(super) fn needs_successor(&self, settings: &VipSettings, context: &Context<'_>) -> bool {
        let Context { now, members, .. } = *context;
        let mut failures = members
            .alive_or_suspect(now)
            .filter_map(|(_, member)| member.advertised(settings.id)?.path_failure);
        self.due_at(settings).is_some_and(|at| now >= at)
            && failures.all(|failure| failure == PathFailure::Avoided)
    }

    /// Whether this node is below its limit of hand-overs for failed path checks.
    pub(super) fn may_hand_over(&self, now: Time) -> bool {
        self.hand_overs
            .iter()
            .filter(|at| now.since(**at) <= HAND_OVER_PERIOD)
            .count()
            < MAX_HAND_OVERS
    }

    /// Whether a candidate has the same fault as this holder: the same ports are closed on both,
    /// and they closed on the holder about when its path checks began to fail. Ports that have long
    /// been closed, as behind a firewall that admits only the VIP, don't count.
    pub(super) fn is_shared_with(&self, other: &Abilities, context: &Context<'_>) -> bool {
        let is_cause = self
            .closed_since
            .zip(self.fails_since)
            .is_some_and(|(closed, fails)| fails.since(closed) < UNRELATED_TIME);
        is_cause && other.closed_ports == context.node.paths.abilities.closed_ports
    }

    /// Whether this node has handed the VIP over since the move with this stamp, and still has that
    /// failure.
    pub(super) fn has_failed_during(&self, move_stamp: Option<Stamp>) -> bool {
        self.failure.is_some() && self.failed_move == move_stamp
    }

    pub(super) fn record_hand_over(
        &mut self,
        is_worse: bool,
        move_stamp: Option<Stamp>,
        now: Time,
    ) {
        self.failed_move = move_stamp;
        count_recent(&mut self.hand_overs, HAND_OVER_PERIOD, now);
        // A node that is only worse than another has failed no path check.
        self.failure = self.fails_since.map(|_| PathFailure::Unresolved);
        self.was_worse = is_worse;
    }
}
