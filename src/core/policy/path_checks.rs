//! The evaluation of the path checks through a VIP: the other nodes' tests of the holder's ports.
//! When they have failed for a grace period, the holder stores the failed ports (its *marks*), and
//! may hand the VIP to a node that could work (a *speculative move*).

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::faults::{VipIndicators, VipPort};
use super::marks::Marks;
use super::ports::{self, GRACE, PortState, ResultThroughVip};
use super::program_start::NotifyProgramStart;
use crate::local::{Context, IndicatorSample};
use crate::model::{
    Holder, Indicator, IndicatorId, ListenerState, MemberId, Time, Verdict, VipId, VipSettings,
    wildcard,
};
use crate::path_checks::HoldResult;

/// How long the holder's ports may fail the path checks before that counts, if the VIP has `notify`
/// or is announced by a route. A repeated command may repair the path, and a router needs time to
/// learn the route.
const GRACE_WITH_NOTIFY: Duration = Duration::from_millis(1500);
/// How long a new holder's ports may fail the path checks until they have first passed, if the VIP
/// has `notify` or is announced by a route. A cloud provider can need this long to move an address.
const FIRST_GRACE_WITH_NOTIFY: Duration = Duration::from_secs(30);
/// A path check has failed for at least this long when its result arrives.
const CHECK_TIME: Duration = Duration::from_millis(1400);
/// How long a served client keeps the VIP on a holder whose ports answer no path check.
const CLIENT_TIME: Duration = Duration::from_secs(10);

/// Whether the other nodes' path checks reach this node through the VIP while it holds the VIP.
#[derive(Debug, Clone, Copy, Default)]
enum HolderReachability {
    /// This node is a backup, or at least one node's path checks through the VIP find no failure.
    #[default]
    NoFailure,
    /// The path checks of each checking node have found a failure since `since`, but some port of
    /// this holder may still serve clients.
    Failing { since: Time },
    /// No port of this holder has answered a path check since `since`. The first failure was at
    /// `fails_since`.
    Silent { fails_since: Time, since: Time },
}

impl HolderReachability {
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

/// This node's record of the path checks of one VIP's ports: what fails now, and what failed during
/// its last hold. In a group of VIPs, the first VIP has the record for all.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct PathCheckPolicy {
    /// The results of this node's path checks through the VIP while another node holds it.
    #[serde(skip)]
    pub(crate) view: Option<HoldResult>,
    pub(super) marks: Marks,
    /// A fault of only this node, such as a silent gateway, that can be why its ports failed the
    /// path checks. When that fault ends, the failed ports in `marks` are forgotten.
    explained_by: Option<IndicatorId>,
    /// A port has passed a path check through the VIP at some time, whichever node held the VIP.
    pub(crate) has_answered: bool,
    /// The path checks through the VIP have passed at least once since this node got the VIP.
    has_passed: bool,
    /// The previous holder, if this node got the VIP although its ports had failed during its last
    /// hold. The VIP goes back there if they fail again.
    tried_by: Option<MemberId>,
    program_start: NotifyProgramStart,
    #[serde(skip)]
    reachability: HolderReachability,
    /// The ports at which the holder's program binds the VIP's address instead of the wildcard
    /// address. A backup may be unable to do that, so a missing listener is no fault there.
    pub(crate) bound_to_vip: BTreeSet<SocketAddr>,
}

impl PathCheckPolicy {
    /// Reads the members' path checks, updates the record of this node's failed ports, and returns
    /// this node's results for the VIP's ports and listeners. `term` is the number of this node's
    /// hold of the VIP; `None` on a backup.
    pub(super) fn measure_ports(
        &mut self,
        vip: &VipSettings,
        indicators: &VipIndicators,
        term: Option<u32>,
        context: &Context<'_>,
    ) -> Vec<IndicatorSample> {
        self.forget_failed_ports_after_repair(indicators, context);
        let is_holder = term.is_some();
        if is_holder && self.program_start.update(indicators, context) {
            // The failed checks are from before the program listened, so the grace begins again.
            self.reachability = HolderReachability::NoFailure;
        }
        self.update_reachability(vip.id, term, context);
        self.record_ports_bound_to_vip(vip.id, indicators, is_holder, context);
        if is_holder {
            self.record_ports_failing_through_vip(vip, indicators, context);
            self.measure_ports_as_holder(vip, indicators, context)
        } else {
            self.measure_ports_as_backup(vip, indicators, context)
        }
    }

    fn measure_ports_as_holder(
        &self,
        vip: &VipSettings,
        indicators: &VipIndicators,
        context: &Context<'_>,
    ) -> Vec<IndicatorSample> {
        let grace = self.grace_period(indicators);
        let mut samples = Vec::new();
        for port in &indicators.ports {
            let state = PortState::on_this_node(port, context);
            if port.is_served_by_local_program() {
                samples.push(ports::sample_whether_program_listens(
                    port, state, true, grace,
                ));
            }
            if port.has_path_checks() {
                let through_vip = self.result_through_vip(port, indicators, context);
                samples.push(ports::sample_whether_port_is_reachable(
                    port,
                    state,
                    through_vip,
                    vip,
                    context,
                ));
            }
        }
        samples
    }

    fn measure_ports_as_backup(
        &self,
        vip: &VipSettings,
        indicators: &VipIndicators,
        context: &Context<'_>,
    ) -> Vec<IndicatorSample> {
        let mut samples = Vec::new();
        for port in &indicators.ports {
            let state = PortState::on_this_node(port, context);
            if port.is_served_by_local_program() {
                let is_expected = self.expects_listener_on_backup(port, vip, indicators);
                samples.push(ports::sample_whether_program_listens(
                    port,
                    state,
                    is_expected,
                    GRACE,
                ));
            }
            if port.has_path_checks() {
                let through_vip = ResultThroughVip::NotChecked;
                samples.push(ports::sample_whether_port_is_reachable(
                    port,
                    state,
                    through_vip,
                    vip,
                    context,
                ));
            }
        }
        samples
    }

    /// Whether a backup has to have a program that listens at `port`, so that a missing one is a
    /// fault. A backup needs none if the VIP has `notify`, or if the holder's program binds only
    /// the VIP.
    fn expects_listener_on_backup(
        &self,
        port: &VipPort,
        vip: &VipSettings,
        indicators: &VipIndicators,
    ) -> bool {
        if vip.is_all_active {
            // Every node has the addresses, and gets clients.
            return true;
        }
        !indicators.has_notify && !self.bound_to_vip.contains(&port.address)
    }

    /// Records at which ports the holder's program binds the VIP's address instead of the wildcard
    /// address.
    fn record_ports_bound_to_vip(
        &mut self,
        vip: VipId,
        indicators: &VipIndicators,
        is_holder: bool,
        context: &Context<'_>,
    ) {
        let listeners =
            match chinthe_election::best_living_holder(context.members, vip, context.now) {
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

    /// Derives from the path checks of all nodes whether this node is reachable through the VIP.
    /// `term` is the number of this node's hold of the VIP; `None` on a backup.
    fn update_reachability(&mut self, vip: VipId, term: Option<u32>, context: &Context<'_>) {
        let Context {
            now, me, members, ..
        } = *context;
        if members.has_path_check_ever_passed(vip)
            || self.view.is_some_and(|view| view.has_open_port)
        {
            self.has_answered = true;
        }
        let Some(term) = term else {
            self.reachability = HolderReachability::NoFailure;
            return;
        };
        let hold = Holder { member: me, term };
        let verdict = members.combined_path_check_result(vip, hold, now);
        if verdict == Verdict::Up {
            self.has_passed = true;
        }
        let fails_since = self.reachability.fails_since().unwrap_or(now);
        self.reachability = if verdict != Verdict::Down {
            HolderReachability::NoFailure
        } else if self.may_any_port_serve(vip, hold, context) {
            HolderReachability::Failing { since: fails_since }
        } else {
            let since = self.reachability.silent_since().unwrap_or(now);
            HolderReachability::Silent { fails_since, since }
        };
    }

    /// Whether any node's path checks of the holder `hold` find a port that may serve clients: one
    /// that answers, is full, or has clients.
    fn may_any_port_serve(&self, vip: VipId, hold: Holder, context: &Context<'_>) -> bool {
        if self
            .own_check_result_for(Some(hold))
            .is_some_and(|view| view.may_serve)
        {
            return true;
        }
        context.members.advertising_vip(vip).any(|other| {
            other.vip.reported_holder == Some(hold)
                && other.vip.path_may_serve
                && other.member.is_responsive(context.now)
        })
    }

    /// What the path checks through the VIP show about a port of this holder.
    fn result_through_vip(
        &self,
        port: &VipPort,
        indicators: &VipIndicators,
        context: &Context<'_>,
    ) -> ResultThroughVip {
        let Some(since) = self.reachability.fails_since() else {
            return ResultThroughVip::Works;
        };
        if context.now < since + self.grace_period(indicators) {
            return ResultThroughVip::Works;
        }
        let is_listed = |port: &VipPort| {
            context
                .node
                .paths
                .is_own_port_failing_without_clients(port.id)
        };
        if is_listed(port) {
            return ResultThroughVip::Fails;
        }
        // Advertisements list only the first failed checks, perhaps none of this VIP. If no port
        // answers, this one fails, too.
        if self.answers_no_path_check() && !indicators.ports.iter().any(is_listed) {
            return ResultThroughVip::Fails;
        }
        ResultThroughVip::Works
    }

    /// Replaces this holder's record of failed ports (its marks) by the ports that have failed the
    /// path checks through the VIP for the whole grace period.
    fn record_ports_failing_through_vip(
        &mut self,
        vip: &VipSettings,
        indicators: &VipIndicators,
        context: &Context<'_>,
    ) {
        self.marks.clear();
        for port in &indicators.ports {
            if !port.has_path_checks()
                || self.result_through_vip(port, indicators, context) != ResultThroughVip::Fails
            {
                continue;
            }
            let state = PortState::on_this_node(port, context);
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

    /// Forgets the ports that failed while this node held the VIP (its marks), if something shows a
    /// repair: the fault that explained them has ended, or one of the ports or its listener has
    /// opened.
    fn forget_failed_ports_after_repair(
        &mut self,
        indicators: &VipIndicators,
        context: &Context<'_>,
    ) {
        if let Some(fault) = self.explained_by
            && !context.node.results.get(fault, context.now).fails()
        {
            self.explained_by = None;
            self.marks.clear();
        }
        if self.marks.clear_if_port_opened(indicators, context) {
            // On a holder the failed checks are outdated now, so its grace begins again.
            self.reachability = HolderReachability::NoFailure;
        }
    }

    /// The results of this node's path checks of the holder and term in `hold`. `None` if this node
    /// has no results for that holder and term.
    pub(crate) fn own_check_result_for(&self, hold: Option<Holder>) -> Option<HoldResult> {
        self.view.filter(|view| Some(view.hold) == hold)
    }

    /// Whether this node holds the VIP, and the path checks of each checking node find a failure.
    pub(crate) fn fails_path_checks(&self) -> bool {
        self.reachability.fails_since().is_some()
    }

    /// Whether the `notify` commands should run again: the path checks of this holder fail, and no
    /// program that is still starting explains that.
    pub(crate) fn needs_repeated_notify(&self, now: Time) -> bool {
        self.fails_path_checks() && !self.program_start.explains_failed_path_checks(now)
    }

    /// Records the result of the latest `notify` commands of this VIP, or of another one of its group.
    pub(crate) fn record_notify_result(&mut self, vip: VipId, has_failed: bool) {
        self.program_start.record_notify_result(vip, has_failed);
    }

    /// Whether this node holds the VIP, and none of its ports answers the path checks through the
    /// VIP.
    pub(crate) fn answers_no_path_check(&self) -> bool {
        self.reachability.silent_since().is_some()
    }

    /// Whether a port fails the path checks while this node holds the VIP, or did so at the end of
    /// its last hold without a sign of repair since.
    pub(crate) fn has_ports_that_failed_as_holder(&self) -> bool {
        !self.marks.is_empty()
    }

    /// The addresses of the ports that failed while this node held the VIP, and at which no program
    /// listens.
    pub(crate) fn failed_ports_without_listener(
        &self,
        indicators: &VipIndicators,
    ) -> Vec<SocketAddr> {
        self.marks.missing_listeners(indicators)
    }

    /// The addresses of the ports that failed while this node held the VIP, and that aren't known to
    /// answer again.
    pub(crate) fn failed_ports_without_answer(
        &self,
        indicators: &VipIndicators,
        context: &Context<'_>,
    ) -> Vec<SocketAddr> {
        self.marks.unanswered(indicators, context)
    }

    /// The previous holder, if this node got the VIP although its ports had failed during its last
    /// hold, and they fail the path checks again without having passed. Otherwise `None`.
    pub(super) fn previous_holder_if_ports_fail_again(&self) -> Option<MemberId> {
        if self.has_passed || !self.has_ports_that_failed_as_holder() {
            return None;
        }
        self.tried_by
    }

    /// Forgets the earlier results of the path checks, because this node has just got the VIP.
    /// `tried_by` is the previous holder if this node's ports had failed during its last hold.
    pub(super) fn begin_hold(
        &mut self,
        tried_by: Option<MemberId>,
        indicators: &VipIndicators,
        context: &Context<'_>,
    ) {
        self.program_start = NotifyProgramStart::at_start_of_hold(indicators, context);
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

    /// How long the ports of this holder have to fail the path checks before that counts against
    /// it. The time is longer if a `notify` command or a router has to act before clients arrive.
    pub(super) fn grace_period(&self, indicators: &VipIndicators) -> Duration {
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

    /// When the present failure of this holder's path checks begins to count against it. `None`
    /// without a failure.
    pub(super) fn grace_ends_at(&self, indicators: &VipIndicators) -> Option<Time> {
        match self.reachability {
            HolderReachability::NoFailure => None,
            HolderReachability::Failing { since } | HolderReachability::Silent { since, .. } => {
                Some(since + self.grace_period(indicators))
            }
        }
    }

    /// Whether this holder should try another node for the VIP: none of its ports has answered a
    /// path check for the whole grace period, and it has served no client lately.
    pub(super) fn needs_speculative_move(
        &self,
        indicators: &VipIndicators,
        context: &Context<'_>,
    ) -> bool {
        let Context { now, node, .. } = *context;
        let Some(since) = self.reachability.silent_since() else {
            return false;
        };
        if !self.has_ports_that_failed_as_holder() || now < since + self.grace_period(indicators) {
            return false;
        }
        // A client from before the failure shows nothing, and neither does one from long ago.
        let counts_from = (since - CHECK_TIME).max(now - CLIENT_TIME);
        let last_served = node.paths.last_client_served_at(&indicators.addresses);
        last_served.is_none_or(|at| at <= counts_from)
    }
}
