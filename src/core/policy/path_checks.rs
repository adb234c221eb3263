//! The path checks through a VIP, and what follows when they fail: the holder's grace, its marks,
//! and the need for a speculative move.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::faults::{Port, VipIndicators};
use super::marks::Marks;
use super::ports::{self, GRACE, PortState, ThroughVip};
use super::program_start::ProgramStart;
use crate::election;
use crate::local::{Context, Sample};
use crate::model::{
    Holder, Indicator, IndicatorId, ListenerState, MemberId, Time, Verdict, VipId, VipSettings,
    wildcard,
};
use crate::path_checks::HoldResult;

/// The holder's grace with `notify` or a route. A repeated command may repair the path, and a router
/// needs time to learn the route.
const GRACE_WITH_NOTIFY: Duration = Duration::from_millis(1500);
/// The grace with `notify` or a route until the ports have first answered during this hold. A cloud
/// provider can need this long to move an address.
const FIRST_GRACE_WITH_NOTIFY: Duration = Duration::from_secs(30);
/// A path check has failed for at least this long when its result arrives.
const CHECK_TIME: Duration = Duration::from_millis(1400);
/// A client that was served while the checks failed prevents a speculative move for this long.
const CLIENT_TIME: Duration = Duration::from_secs(10);

/// What the other nodes' path checks through the VIP show about this node's hold.
#[derive(Debug, Clone, Copy, Default)]
enum Reachability {
    /// This node is a backup, or some node finds no failure.
    #[default]
    NoFailure,
    /// Each node that checks the hold finds a failure, but some port may still serve clients.
    Failing { since: Time },
    /// No checked port answers.
    Silent { fails_since: Time, since: Time },
}

impl Reachability {
    fn fails_since(self) -> Option<Time> {
        match self {
            Self::NoFailure => None,
            Self::Failing { since } => Some(since),
            Self::Silent { fails_since, .. } => Some(fails_since),
        }
    }

    fn silent_since(self) -> Option<Time> {
        match self {
            Self::NoFailure | Self::Failing { .. } => None,
            Self::Silent { since, .. } => Some(since),
        }
    }
}

/// This node's state for the ports of one VIP. The leader of a group has that of all its VIPs.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct PathPolicy {
    /// The results of this node's checks of another node's hold.
    #[serde(skip)]
    pub(crate) view: Option<HoldResult>,
    pub(super) marks: Marks,
    /// A fault of only this node that can have caused the marks. They end with it.
    explained_by: Option<IndicatorId>,
    /// A port has passed a check through the VIP, on any holder.
    pub(crate) has_answered: bool,
    /// The checks of this node's present hold have passed.
    has_passed: bool,
    /// The holder before this one, if this node was marked when it got the VIP.
    tried_by: Option<MemberId>,
    program_start: ProgramStart,
    #[serde(skip)]
    reachability: Reachability,
    /// Where the holder's programs bind only the VIP. A backup may be unable to do that.
    pub(crate) bound_to_vip: BTreeSet<SocketAddr>,
}

impl PathPolicy {
    /// Reads the members' path checks, updates the marks, and returns this node's results for the
    /// VIP's ports and listeners. `term` is that of this node's hold, if it has one.
    pub(super) fn measure(
        &mut self,
        vip: &VipSettings,
        indicators: &VipIndicators,
        term: Option<u32>,
        context: &Context<'_>,
    ) -> Vec<Sample> {
        self.end_marks_after_repair(indicators, context);
        let is_holder = term.is_some();
        if is_holder && self.program_start.update(indicators, context) {
            // The failed checks are from before the program listened, so the grace begins again.
            self.reachability = Reachability::NoFailure;
        }
        self.read_checks(vip.id, term, context);
        self.learn_bindings(vip.id, indicators, is_holder, context);
        if is_holder {
            self.mark_failing_ports(vip, indicators, context);
            self.samples_of_holder(vip, indicators, context)
        } else {
            self.samples_of_backup(vip, indicators, context)
        }
    }

    fn samples_of_holder(
        &self,
        vip: &VipSettings,
        indicators: &VipIndicators,
        context: &Context<'_>,
    ) -> Vec<Sample> {
        let grace = self.grace(indicators);
        let mut samples = Vec::new();
        for port in &indicators.ports {
            let state = PortState::own(port, context);
            if port.is_local() {
                samples.push(ports::listener_sample(port, state, true, grace));
            }
            if port.has_path_checks() {
                let through_vip = self.result_through_vip(port, indicators, context);
                samples.push(ports::port_sample(port, state, through_vip, vip, context));
            }
        }
        samples
    }

    fn samples_of_backup(
        &self,
        vip: &VipSettings,
        indicators: &VipIndicators,
        context: &Context<'_>,
    ) -> Vec<Sample> {
        let mut samples = Vec::new();
        for port in &indicators.ports {
            let state = PortState::own(port, context);
            if port.is_local() {
                let is_expected = self.expects_listener_on_backup(port, vip, indicators);
                samples.push(ports::listener_sample(port, state, is_expected, GRACE));
            }
            if port.has_path_checks() {
                let through_vip = ThroughVip::NotChecked;
                samples.push(ports::port_sample(port, state, through_vip, vip, context));
            }
        }
        samples
    }

    /// Whether a missing listener is a fault of a backup. It is unknown there if the VIP has `notify`,
    /// or the holder's program binds only the VIP.
    fn expects_listener_on_backup(
        &self,
        port: &Port,
        vip: &VipSettings,
        indicators: &VipIndicators,
    ) -> bool {
        if vip.is_all_active {
            // Every node has the addresses, and gets clients.
            return true;
        }
        !indicators.has_notify && !self.bound_to_vip.contains(&port.address)
    }

    /// Records at which ports the holder's program binds only the VIP.
    fn learn_bindings(
        &mut self,
        vip: VipId,
        indicators: &VipIndicators,
        is_holder: bool,
        context: &Context<'_>,
    ) {
        let listeners = match election::holder(context.members, vip, context.now) {
            Some(holder) => &holder.member.advertisement().extension.listeners,
            None if is_holder => &context.node.paths.host.listeners,
            None => return,
        };
        for port in &indicators.ports {
            match listeners.state_at(wildcard(port.address)) {
                Some(ListenerState::OnlyAtVip) => {
                    self.bound_to_vip.insert(port.address);
                }
                // The program listens at all addresses.
                None => {
                    self.bound_to_vip.remove(&port.address);
                }
                // A missing or full listener doesn't show how the program binds.
                Some(_) => {}
            }
        }
    }

    /// Derives from the path checks of all nodes whether this node's hold is reachable.
    fn read_checks(&mut self, vip: VipId, term: Option<u32>, context: &Context<'_>) {
        let Context {
            now, me, members, ..
        } = *context;
        if members.has_answered(vip) || self.view.is_some_and(|view| view.has_open_port) {
            self.has_answered = true;
        }
        let Some(term) = term else {
            self.reachability = Reachability::NoFailure;
            return;
        };
        let hold = Holder { member: me, term };
        let verdict = members.path_verdict(vip, hold, now);
        if verdict == Verdict::Up {
            self.has_passed = true;
        }
        let fails_since = self.reachability.fails_since().unwrap_or(now);
        self.reachability = if verdict != Verdict::Down {
            Reachability::NoFailure
        } else if self.may_serve(vip, hold, context) {
            Reachability::Failing { since: fails_since }
        } else {
            let since = self.reachability.silent_since().unwrap_or(now);
            Reachability::Silent { fails_since, since }
        };
    }

    /// Whether the checks of a hold, on any node, leave a port at which clients may be served.
    fn may_serve(&self, vip: VipId, hold: Holder, context: &Context<'_>) -> bool {
        if self
            .result_of(Some(hold))
            .is_some_and(|view| view.may_serve)
        {
            return true;
        }
        context.members.advertising(vip).any(|other| {
            other.vip.reported_holder == Some(hold)
                && other.vip.path_may_serve
                && other.member.is_responsive(context.now)
        })
    }

    /// What the path checks through the VIP show about a port of this holder.
    fn result_through_vip(
        &self,
        port: &Port,
        indicators: &VipIndicators,
        context: &Context<'_>,
    ) -> ThroughVip {
        let Some(since) = self.reachability.fails_since() else {
            return ThroughVip::Works;
        };
        if context.now < since + self.grace(indicators) {
            return ThroughVip::Works;
        }
        let is_listed = |port: &Port| context.node.paths.fails_without_clients(port.id);
        if is_listed(port) {
            return ThroughVip::Fails;
        }
        // Advertisements list only the first failed checks, perhaps none of this VIP. If no port
        // answers, this one fails, too.
        if self.is_silent() && !indicators.ports.iter().any(is_listed) {
            return ThroughVip::Fails;
        }
        ThroughVip::Works
    }

    /// Marks this holder for each port that fails the path checks through the VIP, and for no other.
    fn mark_failing_ports(
        &mut self,
        vip: &VipSettings,
        indicators: &VipIndicators,
        context: &Context<'_>,
    ) {
        self.marks.clear();
        for port in &indicators.ports {
            if !port.has_path_checks()
                || self.result_through_vip(port, indicators, context) != ThroughVip::Fails
            {
                continue;
            }
            let state = PortState::own(port, context);
            if !self.has_answered
                && state.is_closed
                && !ports::is_open_elsewhere(port, vip, context)
            {
                // No check has ever passed a firewall, at any address. The firewalls may admit only
                // clients, so there is no mark, and thus no speculative move.
                self.marks.clear();
                return;
            }
            self.marks.add(port.id, state);
        }
    }

    /// Records the faults that only this node has. One of them, such as a silent gateway, can be why
    /// the path checks have failed, and a backup can measure its end.
    pub(super) fn record_own_faults(&mut self, faults: &[Indicator]) {
        if self.explained_by.is_some() {
            return;
        }
        let other_fault = faults
            .iter()
            .find(|fault| !matches!(fault, Indicator::Port(..) | Indicator::Listener(_)));
        self.explained_by = other_fault.map(|fault| fault.id());
    }

    /// Ends the marks when another fault of only this node ends, or a marked port or its listener opens.
    fn end_marks_after_repair(&mut self, indicators: &VipIndicators, context: &Context<'_>) {
        if let Some(fault) = self.explained_by
            && !context.node.results.get(fault, context.now).fails()
        {
            self.explained_by = None;
            self.marks.clear();
        }
        if self.marks.end_if_opened(indicators, context) {
            // On a holder the failed checks are outdated now, so its grace begins again.
            self.reachability = Reachability::NoFailure;
        }
    }

    /// The results of this node's checks of a hold; `None` if it doesn't check that one.
    pub(crate) fn result_of(&self, hold: Option<Holder>) -> Option<HoldResult> {
        self.view.filter(|view| Some(view.hold) == hold)
    }

    /// Whether each node that checks this node's hold finds a failure.
    pub(crate) fn is_failing(&self) -> bool {
        self.reachability.fails_since().is_some()
    }

    /// Whether the path checks of this node's hold fail, and no starting program explains that.
    pub(crate) fn needs_repeated_notify(&self, now: Time) -> bool {
        self.is_failing() && !self.program_start.excuses_path_checks(now)
    }

    /// Records the result of the latest `notify` commands of this VIP, or of another one of its group.
    pub(crate) fn record_notify(&mut self, vip: VipId, has_failed: bool) {
        self.program_start.record_command(vip, has_failed);
    }

    /// Whether no checked port of this node's hold answers.
    pub(crate) fn is_silent(&self) -> bool {
        self.reachability.silent_since().is_some()
    }

    pub(crate) fn is_marked(&self) -> bool {
        !self.marks.is_empty()
    }

    /// The marked addresses at which no program listens.
    pub(crate) fn marked_listeners(&self, indicators: &VipIndicators) -> Vec<SocketAddr> {
        self.marks.missing_listeners(indicators)
    }

    /// The previous holder, if this node got the VIP despite a mark and its path checks fail again.
    pub(super) fn holder_before_failed_try(&self) -> Option<MemberId> {
        if self.has_passed || !self.is_marked() {
            return None;
        }
        self.tried_by
    }

    /// Ends the marks, because this node is tried again. `tried_by` is the previous holder if this
    /// node was marked.
    pub(super) fn begin_hold(
        &mut self,
        tried_by: Option<MemberId>,
        indicators: &VipIndicators,
        context: &Context<'_>,
    ) {
        self.program_start = ProgramStart::begin(indicators, context);
        self.tried_by = tried_by;
        self.marks.clear();
        self.explained_by = None;
        self.has_passed = false;
    }

    /// Removes the state of the ports that a reload has taken out of `local_ports`.
    pub(super) fn reload(&mut self, indicators: &VipIndicators) {
        self.bound_to_vip.retain(|address| {
            let listener = Indicator::Listener(*address);
            indicators.faults.contains_key(&listener.id())
        });
    }

    /// The *grace*: how long the ports of this holder have to fail before that counts.
    pub(super) fn grace(&self, indicators: &VipIndicators) -> Duration {
        if !indicators.moves_externally {
            GRACE
        } else if self.program_start.is_starting() {
            // A program that `notify` starts is left to start: the VIP stays for `notify_timeout`.
            indicators.notify_timeout
        } else if self.has_passed {
            GRACE_WITH_NOTIFY
        } else {
            FIRST_GRACE_WITH_NOTIFY
        }
    }

    /// When the grace of this holder's latest failure ends; `None` without a failure.
    pub(super) fn grace_ends_at(&self, indicators: &VipIndicators) -> Option<Time> {
        match self.reachability {
            Reachability::NoFailure => None,
            Reachability::Failing { since } | Reachability::Silent { since, .. } => {
                Some(since + self.grace(indicators))
            }
        }
    }

    /// Whether no checked port of this holder has answered for its whole grace, and no client is served.
    pub(super) fn needs_speculative_move(
        &self,
        indicators: &VipIndicators,
        context: &Context<'_>,
    ) -> bool {
        let Context { now, node, .. } = *context;
        let Some(since) = self.reachability.silent_since() else {
            return false;
        };
        if !self.is_marked() || now < since + self.grace(indicators) {
            return false;
        }
        // A client from before the failure shows nothing, and neither does one from long ago.
        let counts_from = (since - CHECK_TIME).max(now - CLIENT_TIME);
        let last_served = node.paths.last_served(&indicators.addresses);
        last_served.is_none_or(|at| at <= counts_from)
    }
}
