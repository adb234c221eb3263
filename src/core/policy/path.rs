//! The tests of a VIP's ports and listeners, and what follows when other nodes don't reach the
//! holder through the VIP: its mark, and the trial of another node.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::faults::{Port, SETTLING_TIME, VipTests};
use crate::election;
use crate::members::Advertising;
use crate::model::{
    Abilities, Holder, ListenerState, Listeners, PortId, ServiceId, Test, TestId, Time, Verdict,
    VipId, VipSettings, wildcard,
};
use crate::node::{Context, Sample, Streak};
use crate::paths::HoldResult;

/// How long a port of the holder has to fail before that counts. Meanwhile the nodes check each
/// other's ports again.
const GRACE: Duration = Duration::from_millis(500);
/// The same for a VIP with `notify` or a route. A repeated command may repair the path, and a router
/// needs time to learn the route.
const GRACE_WITH_NOTIFY: Duration = Duration::from_millis(1500);
/// The same until the checks have first passed during this hold. A cloud provider can need this long
/// to move an address.
const FIRST_GRACE_WITH_NOTIFY: Duration = Duration::from_secs(30);
/// How long the nodes need to restart the checks of their own addresses after a new failure.
pub(super) const RESTART_TIME: Duration = Duration::from_millis(100);
/// A path check has failed for at least this long when its result arrives.
const CHECK_TIME: Duration = Duration::from_millis(1400);
/// A client that was served while the checks failed prevents a trial for this long.
const CLIENT_TIME: Duration = Duration::from_secs(10);

/// What a node can measure about one of its ports without holding the VIP.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
struct PortState {
    /// The firewall keeps other nodes from the port.
    is_closed: bool,
    lacks_listener: bool,
}

impl PortState {
    fn of(port: &Port, abilities: &Abilities, listeners: &Listeners) -> Self {
        let mut closed = abilities.closed_ports.iter().flatten();
        let listener = listeners.state_at(port.address);
        let is_closed = match (listener, port.service) {
            (Some(ListenerState::Full), _) => false,
            (Some(ListenerState::Blocked), Some(_)) => true,
            _ => closed.any(|id| [Some(port.id), port.own_id].contains(&Some(*id))),
        };
        Self {
            is_closed,
            lacks_listener: (listener, port.service) == (Some(ListenerState::Missing), None),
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
    /// The ports that fail in this node's hold, or did so at the end of its last one, each with its
    /// latest state.
    marks: BTreeMap<PortId, PortState>,
    /// A fault of only this node that can have caused the marks. They end with it.
    pub(super) explained_by: Option<TestId>,
    /// A port has passed a check through the VIP, on any holder.
    pub(crate) has_answered: bool,
    /// The checks of this node's present hold have passed.
    has_passed: bool,
    /// Since when each node that checks this node's hold finds a failure.
    #[serde(skip)]
    pub(crate) fails_since: Option<Time>,
    /// Since when these nodes get no answer at any port.
    #[serde(skip)]
    pub(crate) silent_since: Option<Time>,
    /// Where the holder's programs bind only the VIP. A backup may be unable to do that.
    pub(crate) bound_to_vip: BTreeSet<SocketAddr>,
}

impl PathPolicy {
    /// Reads the members' path checks, and returns this node's results for the VIP's ports and
    /// listeners. `term` is that of this node's hold, if it has one.
    pub(super) fn measure(
        &mut self,
        vip: &VipSettings,
        tests: &VipTests,
        term: Option<u32>,
        context: &Context<'_>,
    ) -> Vec<Sample> {
        let Context { now, node, .. } = *context;
        let paths = &node.paths;
        self.end_marks_after_repair(tests, context);
        self.read_checks(vip, term, context);
        let is_holder = term.is_some();
        let holder = election::holder(context.members, vip.id, now);
        let holders_listeners = match holder {
            Some(holder) => Some(&holder.member.advertisement().extension.listeners),
            None => term.and(Some(&paths.host.listeners)),
        };
        let grace = term.map_or(GRACE, |_| self.grace(tests));
        let is_due = self.fails_since.is_some_and(|since| now >= since + grace);
        // Advertisements list only the first failed checks, perhaps none of this VIP.
        let is_listed = |port: &Port| paths.fails_without_clients(port.id);
        let fails_unlisted = self
            .silent_since
            .is_some_and(|_| !tests.ports.iter().any(is_listed));
        let mut samples = Vec::new();
        let mut failing = BTreeMap::new();
        let mut is_blind = false;
        for port in &tests.ports {
            match holders_listeners.map(|listeners| listeners.state_at(wildcard(port.address))) {
                Some(Some(ListenerState::OnlyAtVip)) => _ = self.bound_to_vip.insert(port.address),
                Some(None) => _ = self.bound_to_vip.remove(&port.address),
                _ => {}
            }
            let state = PortState::of(port, &paths.abilities, &paths.host.listeners);
            if port.service.is_none() {
                let listens = !state.lacks_listener;
                let is_known =
                    listens || is_holder || self.expects_listener(port.address, vip, tests);
                let passes = is_known.then_some(listens);
                let test = Test::Listener(port.address);
                samples.push(Sample::continuous(test, passes, grace.max(SETTLING_TIME)));
            }
            if port.own_id.is_none() {
                continue;
            }
            let fails_at_vip = is_due && (fails_unlisted || is_listed(port));
            let is_shared = state.is_closed && !is_open_elsewhere(port, vip, context);
            if fails_at_vip {
                failing.insert(port.id, state);
                is_blind |= is_shared;
            }
            let is_contradicted = is_holder && !vip.is_all_active && !fails_at_vip;
            let is_known = !(is_shared || state.is_closed && is_contradicted);
            let passes = is_known.then_some(!state.is_closed);
            let time = match (vip.is_all_active, fails_at_vip) {
                (true, _) => SETTLING_TIME,
                (false, true) => RESTART_TIME,
                (false, false) => GRACE,
            };
            let mut sample =
                Sample::continuous(Test::Port(port.service, port.address), passes, time);
            if !state.is_closed && paths.abilities.awaits_check {
                sample.confirmed_at = None;
            }
            samples.push(sample);
        }
        if is_holder {
            // Checks that have never passed the firewalls say nothing about the clients.
            if is_blind && !self.has_answered {
                failing.clear();
            }
            self.marks = failing;
        } else {
            self.end_shared_marks(tests, holder, context);
        }
        samples
    }

    fn read_checks(&mut self, vip: &VipSettings, term: Option<u32>, context: &Context<'_>) {
        let Context {
            now, me, members, ..
        } = *context;
        self.has_answered |= members.has_answered(vip.id);
        self.has_answered |= self.view.is_some_and(|view| view.has_open_port);
        let hold = term.map(|term| Holder { member: me, term });
        let checked = hold.map(|hold| (hold, members.path_verdict(vip.id, hold, now)));
        self.has_passed |= matches!(checked, Some((_, Verdict::Up)));
        let failing_hold = checked
            .filter(|(_, verdict)| *verdict == Verdict::Down)
            .map(|(hold, _)| hold);
        let silent_hold = failing_hold.filter(|hold| !self.may_serve(vip.id, *hold, context));
        self.fails_since = failing_hold.map(|_| self.fails_since.unwrap_or(now));
        self.silent_since = silent_hold.map(|_| self.silent_since.unwrap_or(now));
    }

    /// Whether the checks of a hold, on any node, leave a port at which clients may be served.
    fn may_serve(&self, vip: VipId, hold: Holder, context: &Context<'_>) -> bool {
        let mut others = context.members.advertising(vip);
        self.result_of(Some(hold))
            .is_some_and(|view| view.may_serve)
            || others.any(|other| {
                (other.vip.path_may_serve, other.vip.reported_holder) == (true, Some(hold))
                    && other.member.is_responsive(context.now)
            })
    }

    /// Ends the marks when a marked port or its listener opens. On a holder the failed checks are then
    /// outdated, so its grace begins again.
    fn end_marks_after_repair(&mut self, tests: &VipTests, context: &Context<'_>) {
        let paths = &context.node.paths;
        let has_ended = |id: &mut TestId| !context.node.results.get(*id, context.now).fails();
        if self.explained_by.take_if(has_ended).is_some() {
            self.marks.clear();
        }
        let is_checked = paths.abilities.closed_ports.is_some();
        for (id, before) in std::mem::take(&mut self.marks) {
            let Some(port) = tests.ports.iter().find(|port| port.id == id) else {
                continue;
            };
            let mut state = PortState::of(port, &paths.abilities, &paths.host.listeners);
            state.is_closed |= before.is_closed && !is_checked;
            let has_opened = before.is_closed && !state.is_closed;
            if has_opened || before.lacks_listener && !state.lacks_listener {
                self.fails_since = None;
                self.silent_since = None;
                return self.marks.clear();
            }
            self.marks.insert(id, state);
        }
    }

    /// Ends a backup's marks of the ports that fail on the next holder, too, although its tests pass.
    fn end_shared_marks(
        &mut self,
        tests: &VipTests,
        holder: Option<Advertising<'_>>,
        context: &Context<'_>,
    ) {
        let Context {
            now, members, node, ..
        } = *context;
        // While a holder serves nothing, the marks record which nodes have been tried.
        let partly_failing = holder.filter(|holder| {
            let hold = Holder {
                member: holder.id,
                term: holder.vip.term,
            };
            holder.vip.is_marked && self.may_serve(holder.vip.vip, hold, context)
        });
        let Some(holder) = partly_failing else {
            return;
        };
        let fails_there =
            |test: Test| Streak::of(holder.member, test.id()).is_some_and(Streak::fails);
        for port in tests
            .ports
            .iter()
            .filter(|port| !port.tests().any(fails_there))
        {
            let mut failures = node.paths.failed_checks(members, now);
            if failures.any(|failure| failure == (holder.id, port.id)) {
                self.marks.remove(&port.id);
            }
        }
    }

    /// Whether a backup should have a listener at this address of the VIP.
    fn expects_listener(&self, address: SocketAddr, vip: &VipSettings, tests: &VipTests) -> bool {
        vip.is_all_active || !tests.has_notify && !self.bound_to_vip.contains(&address)
    }

    /// The results of this node's checks of a hold; `None` if it doesn't check that one.
    pub(crate) fn result_of(&self, hold: Option<Holder>) -> Option<HoldResult> {
        self.view.filter(|view| Some(view.hold) == hold)
    }

    pub(crate) fn is_marked(&self) -> bool {
        !self.marks.is_empty()
    }

    /// The marked addresses at which no program listens.
    pub(crate) fn marked_listeners(&self, tests: &VipTests) -> Vec<SocketAddr> {
        let is_missing = |port: &&Port| {
            self.marks
                .get(&port.id)
                .is_some_and(|state| state.lacks_listener)
        };
        tests
            .ports
            .iter()
            .filter(is_missing)
            .map(|port| port.address)
            .collect()
    }

    /// How many ports have a mark that none of this node's failed tests explains.
    pub(super) fn count_hidden_faults(&self, tests: &VipTests, context: &Context<'_>) -> u8 {
        let ports = tests.ports.iter();
        let marked = ports.filter(|port| self.marks.contains_key(&port.id));
        let fails = |test: Test| context.node.results.get(test.id(), context.now).fails();
        let hidden = marked.filter(|port| !port.tests().any(fails));
        u8::try_from(hidden.count()).unwrap_or(u8::MAX)
    }

    /// Marks a missing listener, which this node may be unable to measure as a backup.
    pub(super) fn mark_listener(&mut self, address: SocketAddr) {
        let port = PortId::new(ServiceId::default(), address);
        self.marks.entry(port).or_default().lacks_listener = true;
    }

    pub(super) fn clear_marks(&mut self) {
        self.marks.clear();
    }

    pub(super) fn begin_hold(&mut self) {
        self.marks.clear();
        self.explained_by = None;
        self.has_passed = false;
    }

    pub(super) fn reload(&mut self, tests: &VipTests) {
        let exists =
            |address: &SocketAddr| tests.faults.contains_key(&Test::Listener(*address).id());
        self.bound_to_vip.retain(exists);
    }

    /// How long the ports of this holder have to fail before that counts.
    pub(super) fn grace(&self, tests: &VipTests) -> Duration {
        match (tests.moves_externally, self.has_passed) {
            (false, _) => GRACE,
            (true, true) => GRACE_WITH_NOTIFY,
            (true, false) => FIRST_GRACE_WITH_NOTIFY,
        }
    }

    /// When this holder's failure begins to count; `None` without one.
    pub(super) fn due_at(&self, tests: &VipTests) -> Option<Time> {
        Some(self.silent_since.or(self.fails_since)? + self.grace(tests))
    }

    /// Whether this holder has served nothing for long enough to try another node.
    pub(super) fn needs_trial(&self, tests: &VipTests, context: &Context<'_>) -> bool {
        let Context { now, node, .. } = *context;
        self.silent_since.is_some_and(|since| {
            let counts_from = (since - CHECK_TIME).max(now - CLIENT_TIME);
            let is_serving = node.paths.last_served(&tests.addresses) > Some(counts_from);
            self.is_marked() && now >= since + self.grace(tests) && !is_serving
        })
    }
}

/// Whether a port is open at the own address of another eligible node. Otherwise the firewalls may
/// admit only clients, or only the VIP.
fn is_open_elsewhere(port: &Port, vip: &VipSettings, context: &Context<'_>) -> bool {
    let mut others = context.members.eligible(vip.id, context.now);
    others.any(|other| {
        let theirs = other.member.advertisement();
        let state = PortState::of(port, &theirs.abilities, &theirs.extension.listeners);
        // The check of a full port shows nothing about the firewall.
        let is_full =
            theirs.extension.listeners.state_at(port.address) == Some(ListenerState::Full);
        theirs.abilities.closed_ports.is_some() && !state.is_closed && !is_full
    })
}
