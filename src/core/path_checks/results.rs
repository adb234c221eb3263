//! The results of this node's path checks, and what it advertises because of them.

use std::collections::{BTreeMap, BTreeSet, btree_map};
use std::net::IpAddr;
use std::time::Duration;

use super::{
    ClientActivity, Host, PathCheckOutcome, PathToCheck, PlannedPathCheck, Source, VIP_INTERVAL,
    Way,
};
use crate::model::{
    FailureKind, Holder, ListenerState, Listeners, MemberId, PathCheckFindings, PortId,
    PortReachability, Time, Verdict, VipId,
};
use chinthe_election::members::Members;

/// A token bucket decides whether a node is *busy*, that is, has more clients than a path check
/// would bring. Each client connection adds [`VIP_INTERVAL`] to the bucket, and it drains in real
/// time. The node is busy while it holds more than this time. It holds three times that at most.
const BUSY_TIME: Duration = Duration::from_secs(5);

/// How long a node that may hold a VIP waits for another node to begin the path checks of its
/// ports. After that it stops advertising that it awaits a check.
const CHECKER_TIME: Duration = Duration::from_secs(3);

/// The most failed path checks, and the most closed ports of one node, that an advertisement lists.
const MOST_FINDINGS: usize = 32;

/// The facts about this node that the evaluation of path checks depends on.
#[derive(Debug, Clone, Copy)]
pub(crate) struct OwnRole {
    pub(crate) me: MemberId,
    /// This node may hold at least one VIP.
    pub(crate) is_eligible: bool,
    /// This node has a port that the path checks of another node can connect to.
    pub(crate) is_measurable: bool,
    /// At least one service with path checks has `forward = "kernel"`.
    pub(crate) has_forwarded_services: bool,
}

/// The combined results of this node's path checks (test connections) of one holder, through one
/// VIP or through all VIPs of a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct HoldResult {
    pub(crate) hold: Holder,
    pub(crate) verdict: Verdict,
    /// At least one checked port of the holder answers.
    pub(crate) has_open_port: bool,
    /// The holder may be serving clients: at least one checked port answers, has a full accept
    /// queue, or has real clients although its check fails.
    pub(crate) may_serve: bool,
}

#[derive(Debug, Clone)]
struct PathCheckEntry {
    /// The number by which the driver refers to this path check when it reports a result.
    number: u64,
    check: PlannedPathCheck,
    outcome: Option<PathCheckOutcome>,
    /// Set to [`PathCheckOutcome::Blocked`] while a failure of this path check doesn't count,
    /// because a firewall probably blocks only the check and not the clients.
    blocked: Option<PathCheckOutcome>,
}

impl PathCheckEntry {
    /// Stores the result of a path check, corrected by what the checked node reports about the
    /// port. For example, a failure at a full accept queue is stored as `PathCheckOutcome::Full`.
    fn record_outcome(&mut self, outcome: PathCheckOutcome) {
        let is_own_address = matches!(self.check.path.way, Way::Node { .. });
        // A port that was closed before stays so. Otherwise a client who fills it would make this
        // node look better than the others.
        let stays_closed = is_own_address && self.fails();
        self.outcome = Some(match (outcome, self.check.listener, is_own_address) {
            (PathCheckOutcome::Fails(_), Some(ListenerState::Full), _) if stays_closed => outcome,
            (
                PathCheckOutcome::Fails(_) | PathCheckOutcome::Lossy,
                Some(ListenerState::Full),
                _,
            ) => PathCheckOutcome::Full,
            // At an own address only the firewall is tested, and a refusal has passed it. Listeners
            // and backends have tests of their own.
            (
                PathCheckOutcome::Fails(FailureKind::Refused),
                Some(ListenerState::OnlyAtVip | ListenerState::Missing),
                true,
            )
            | (PathCheckOutcome::Lossy | PathCheckOutcome::NoBackend, _, true) => {
                PathCheckOutcome::Works
            }
            _ => outcome,
        });
    }

    fn fails(&self) -> bool {
        matches!(self.outcome, Some(PathCheckOutcome::Fails(_)))
    }

    fn effective_outcome(&self) -> Option<PathCheckOutcome> {
        match (self.outcome, self.blocked) {
            (Some(PathCheckOutcome::Fails(_)), Some(blocked)) => Some(blocked),
            (outcome, _) => outcome,
        }
    }
}

/// This node's path checks at one moment, as plain values for reports.
#[derive(Debug, Clone)]
pub struct PathObservation {
    /// The path and the outcome of each check that has a result.
    pub outcomes: Vec<(PathToCheck, PathCheckOutcome)>,
    /// The checks that only a firewall fails, each with whether clients are seen at its port.
    pub blocked: Vec<(PathToCheck, bool)>,
    /// The ports of this node that are in an unusual state.
    pub listeners: Listeners,
}

/// This node's path checks (test connections to VIPs, other nodes and backends), their latest
/// results, and what the node advertises because of them.
#[derive(Debug, Clone, Default)]
pub struct PathCheckResults {
    entries: BTreeMap<PathToCheck, PathCheckEntry>,
    last_number: u64,
    pub(crate) host: Host,
    /// What this node advertises: `abilities` about itself, and `findings` about the nodes that it
    /// checks.
    pub(crate) abilities: PortReachability,
    pub(crate) findings: PathCheckFindings,
    /// The ports of this node at which other nodes' checks through a VIP fail.
    failing_ports: BTreeSet<PortId>,
    /// Since when this node may hold a VIP while no other node runs path checks of its ports. The
    /// wait of [`CHECKER_TIME`] begins then.
    unchecked_since: Option<Time>,
    /// The number of client connections since the start ([`ClientActivity::total`]) in the proxy's
    /// last report.
    total_clients: u64,
    /// When this node last served a client at each address of a VIP. It is kept only while other
    /// nodes' path checks of this node fail.
    served_at: BTreeMap<IpAddr, Time>,
    /// When the token bucket that measures this node's rate of clients will be empty. The node
    /// counts as busy while that is more than [`BUSY_TIME`] ahead.
    paid_until: Time,
}

impl PathCheckResults {
    pub(crate) fn observe(&self) -> PathObservation {
        let blocked = self.checks_blocked_by_firewall();
        PathObservation {
            outcomes: self
                .outcomes()
                .map(|(path, outcome)| (*path, outcome))
                .collect(),
            blocked: blocked
                .map(|(path, has_clients)| (*path, has_clients))
                .collect(),
            listeners: self.host.listeners.clone(),
        }
    }

    /// The path and the outcome of each check that has a result.
    pub fn outcomes(&self) -> impl Iterator<Item = (&PathToCheck, PathCheckOutcome)> {
        self.entries
            .iter()
            .filter_map(|(path, entry)| Some((path, entry.effective_outcome()?)))
    }

    /// The paths whose checks are [blocked](PathCheckOutcome::Blocked), and which a rule in a
    /// firewall would repair. The flag is true if real clients are served on the port. Checks of
    /// kernel-forwarded services are left out, because a forward chain may rightly admit only the
    /// clients of a VIP. So are those of ports that listen only at a VIP.
    pub fn checks_blocked_by_firewall(&self) -> impl Iterator<Item = (&PathToCheck, bool)> {
        self.entries.iter().filter_map(|(path, entry)| {
            let PathCheckOutcome::Blocked { are_clients_seen } = entry.effective_outcome()? else {
                return None;
            };
            let has_listener = entry.check.backends.is_empty()
                && !matches!(
                    path.way,
                    Way::Node {
                        is_only_at_vip: true,
                        ..
                    }
                );
            has_listener.then_some((path, are_clients_seen))
        })
    }

    pub(crate) fn record_outcome(&mut self, number: u64, outcome: PathCheckOutcome) {
        if let Some(entry) = self
            .entries
            .values_mut()
            .find(|entry| entry.number == number)
        {
            entry.record_outcome(outcome);
        }
    }

    /// Whether the path checks (test connections) of other nodes fail at this port of this node.
    pub fn is_own_port_failing(&self, port: PortId) -> bool {
        self.failing_ports.contains(&port)
            || self
                .abilities
                .closed_ports
                .as_ref()
                .is_some_and(|closed| closed.contains(&port))
    }

    /// Whether other nodes' path checks through a VIP fail at this port of this node, and no real
    /// client has arrived there since.
    pub(crate) fn is_own_port_failing_without_clients(&self, port: PortId) -> bool {
        self.failing_ports.contains(&port) && !self.abilities.served_ports.contains(&port)
    }

    /// When this node was last seen to serve a client at one of these addresses.
    pub(crate) fn last_client_served_at(&self, addresses: &[IpAddr]) -> Option<Time> {
        addresses
            .iter()
            .filter_map(|ip| self.served_at.get(ip))
            .max()
            .copied()
    }

    /// The failing path checks through VIPs that this node or a responsive member runs, each as the
    /// checked node and the port.
    pub(crate) fn failed_checks<'a>(
        &'a self,
        members: &'a Members,
        now: Time,
    ) -> impl Iterator<Item = (MemberId, PortId)> {
        let others = members
            .responsive(now)
            .map(|(_, member)| &member.advertisement().findings);
        let all = others.chain([&self.findings]);
        all.flat_map(|findings| &findings.failed_checks).copied()
    }

    /// Whether the driver has to report the ports at which clients arrive. That is so while
    /// another node's path check of this node fails, and no real client has shown yet that the port
    /// works.
    pub fn needs_served_ports_report(&self) -> bool {
        !self.failing_ports.is_subset(&self.abilities.served_ports)
    }

    /// Records the proxy's report about its clients: their number, and the ports and addresses at
    /// which they were served. Returns whether this node's advertisement changes.
    pub(crate) fn record_clients(&mut self, clients: &ClientActivity, now: Time) -> bool {
        let new =
            u32::try_from(clients.total.saturating_sub(self.total_clients)).unwrap_or(u32::MAX);
        self.paid_until =
            self.paid_until.max(now) + VIP_INTERVAL.saturating_mul(new).min(BUSY_TIME * 3);
        self.paid_until = self.paid_until.min(now + BUSY_TIME * 3);
        let before = self.abilities.clone();
        self.abilities.is_busy = self.paid_until > now + BUSY_TIME;
        self.abilities
            .served_ports
            .extend(clients.served.intersection(&self.failing_ports));
        self.total_clients = clients.total;
        if self.failing_ports.is_empty() {
            self.served_at.clear();
        }
        for (ip, age) in &clients.last_served {
            let at = self.served_at.entry(*ip).or_default();
            *at = (now - *age).max(*at);
        }
        self.abilities != before
    }

    /// Replaces the planned path checks. A check of a known path keeps its result. If the plan has
    /// changed, returns all checks by their numbers, for the driver.
    /// With `repeats_failed`, the checks that fail run again at once.
    pub(crate) fn replace_checks(
        &mut self,
        checks: Vec<PlannedPathCheck>,
        repeats_failed: bool,
    ) -> Option<BTreeMap<u64, PlannedPathCheck>> {
        let mut before = std::mem::take(&mut self.entries);
        let last_number = self.last_number;
        for check in checks {
            let entry = match before.remove(&check.path) {
                Some(entry) if entry.check == check && !(repeats_failed && entry.fails()) => entry,
                known => {
                    self.last_number += 1;
                    let outcome = known.and_then(|entry| entry.outcome);
                    // The accept queue may no longer be full. The old result would then make a
                    // failing port look open.
                    let outcome = outcome.filter(|outcome| *outcome != PathCheckOutcome::Full);
                    let mut entry = PathCheckEntry {
                        number: self.last_number,
                        check,
                        outcome,
                        blocked: None,
                    };
                    if let Some(outcome) = outcome {
                        entry.record_outcome(outcome);
                    }
                    entry
                }
            };
            self.entries.insert(entry.check.path, entry);
        }
        let has_changed = !before.is_empty() || self.last_number != last_number;
        let numbered = self
            .entries
            .values()
            .map(|entry| (entry.number, entry.check.clone()));
        has_changed.then(|| numbered.collect())
    }

    /// Derives what this node advertises from its own path checks and from those of the other
    /// nodes. Returns whether that has changed.
    pub(crate) fn update_advertised_results(
        &mut self,
        own: OwnRole,
        members: &Members,
        now: Time,
    ) -> bool {
        let before = (self.abilities.clone(), self.findings.clone());
        self.update_own_port_reachability(own, members, now);
        for (path, entry) in self.entries.iter_mut().filter(|(_, entry)| entry.fails()) {
            let port = path.port_id();
            let others = members
                .responsive(now)
                .map(|(id, member)| (id, &member.advertisement().abilities));
            let mut nodes = others.chain([(own.me, &self.abilities)]);
            let are_clients_seen = !path.is_to_node_address();
            let is_blocked = if are_clients_seen {
                // The clients of any node show that only the check is blocked. Otherwise a node
                // that happens to get none would lose its share, and so never get one.
                entry.check.listener != Some(ListenerState::Missing)
                    && nodes.any(|(_, node)| node.served_ports.contains(&port))
            } else {
                !nodes.any(|(id, node)| {
                    let is_open = node
                        .closed_ports
                        .as_ref()
                        .is_some_and(|closed| !closed.contains(&port));
                    Some(id) != path.checked_member() && !node.awaits_check && is_open
                })
            };
            entry.blocked = is_blocked.then_some(PathCheckOutcome::Blocked { are_clients_seen });
        }
        self.findings = self.collect_findings();
        (&self.abilities, &self.findings) != (&before.0, &before.1)
    }

    /// Updates what this node advertises about its own ports (`abilities`), such as which of them
    /// are closed, from the results of other nodes' path checks.
    fn update_own_port_reachability(&mut self, own: OwnRole, members: &Members, now: Time) {
        let OwnRole {
            me,
            is_eligible,
            is_measurable,
            ..
        } = own;
        let findings = || {
            members
                .responsive(now)
                .map(|(_, member)| &member.advertisement().findings)
        };
        let failed_checks = findings().flat_map(|findings| &findings.failed_checks);
        self.failing_ports = failed_checks
            .filter(|(id, _)| *id == me)
            .map(|(_, port)| *port)
            .take(MOST_FINDINGS)
            .collect();
        let own = &mut self.abilities;
        own.served_ports
            .retain(|port| self.failing_ports.contains(port));

        let reports = findings()
            .flat_map(|findings| &findings.closed_ports)
            .filter(|(id, _)| *id == me);
        let reports: Vec<_> = reports.map(|(_, closed)| closed.as_ref()).collect();
        let unchecked_since = self.unchecked_since.unwrap_or(now);
        self.unchecked_since = (reports.is_empty() && is_eligible).then_some(unchecked_since);
        // While a result is awaited, `closed_ports` keeps its last value. That happens when the
        // checks restart, or when another node takes them over.
        own.awaits_check = if reports.is_empty() {
            is_measurable && now.since(self.unchecked_since.unwrap_or(now)) < CHECKER_TIME
        } else {
            reports.contains(&None)
        };
        if !own.awaits_check {
            let closed = reports
                .iter()
                .flatten()
                .copied()
                .flatten()
                .copied()
                .take(MOST_FINDINGS);
            own.closed_ports = (!reports.is_empty()).then(|| closed.collect());
        }
    }

    /// The checks whose results say something about other nodes. There are none while this node's
    /// conntrack table is full, because its own kernel drops the checks then.
    fn conclusive_checks(&self) -> impl Iterator<Item = (&PathToCheck, &PathCheckEntry)> {
        if self.host.is_table_full {
            return btree_map::Iter::default();
        }
        self.entries.iter()
    }

    fn collect_findings(&self) -> PathCheckFindings {
        let fails_through_router = self
            .entries
            .iter()
            .any(|(path, entry)| matches!(path.way, Way::Router { .. }) && entry.fails());
        let (mut by_member, mut failed_checks) =
            (BTreeMap::<_, (Vec<_>, BTreeSet<_>)>::new(), Vec::new());
        for (path, entry) in self.conclusive_checks() {
            let Some(member) = path.checked_member() else {
                continue;
            };
            let is_own_address = path.is_to_node_address();
            if entry.fails() && !is_own_address {
                failed_checks.push((member, path.port_id()));
            }
            // A routed VIP's ring uses a tunnel, which new clients don't need. So a failed check
            // through it counts only while the check through the router fails, too. It then shows
            // which node is at fault.
            if is_own_address
                || matches!(path.way, Way::Ring { is_routed, .. } if !is_routed || fails_through_router)
            {
                let (outcomes, closed) = by_member.entry(member).or_default();
                outcomes.push((path.address.ip(), entry.outcome));
                if entry.fails() && (is_own_address || entry.blocked.is_none()) {
                    closed.insert(path.port_id());
                }
            }
        }
        failed_checks.truncate(MOST_FINDINGS);
        let closed_ports = by_member
            .into_iter()
            .filter_map(|(member, (outcomes, closed))| {
                let is_complete = combine_outcomes(&outcomes)? != Verdict::Unknown
                    && outcomes.iter().all(|(_, outcome)| outcome.is_some());
                let closed = closed.into_iter().take(MOST_FINDINGS).collect();
                Some((member, is_complete.then_some(closed)))
            });
        PathCheckFindings {
            closed_ports: closed_ports.collect(),
            failed_checks,
        }
    }

    /// The combined result of this node's path checks through each VIP to its holder. The VIPs of a
    /// group share one result, under the id of the group's first VIP (its leader).
    pub(crate) fn results_by_vip(&self, own: OwnRole) -> BTreeMap<VipId, HoldResult> {
        let mut incomplete = BTreeSet::new();
        let mut holds = BTreeMap::<_, (_, Vec<_>)>::new();
        for (path, entry) in self.conclusive_checks() {
            let Way::Vip { leader, holder, .. } = path.way else {
                continue;
            };
            let empty = HoldResult {
                hold: holder,
                verdict: Verdict::Unknown,
                has_open_port: false,
                may_serve: false,
            };
            let (result, outcomes) = holds.entry(leader).or_insert((empty, Vec::new()));
            result.has_open_port |= entry.outcome == Some(PathCheckOutcome::Works);
            result.may_serve |= entry
                .effective_outcome()
                .is_some_and(PathCheckOutcome::may_serve_clients);
            if entry.outcome.is_none() {
                incomplete.insert(leader);
            }
            let outcome = entry
                .effective_outcome()
                .filter(|outcome| *outcome != PathCheckOutcome::Full);
            outcomes.push((path.address.ip(), outcome));
            // A node that still has the VIP itself can't check services that the kernel forwards.
            // Its other checks don't prove that the holder works, so add a missing result: the
            // verdict can then be `Down`, but not `Up`.
            if own.has_forwarded_services && entry.check.source != Source::Any {
                outcomes.push((path.address.ip(), None));
            }
        }
        holds
            .into_iter()
            .filter_map(|(vip, (result, outcomes))| {
                // The first failure must not look like that of all ports.
                let verdict = if incomplete.contains(&vip) {
                    Verdict::Unknown
                } else {
                    combine_outcomes(&outcomes)?
                };
                Some((vip, HoldResult { verdict, ..result }))
            })
            .collect()
    }
}

/// Combines the results of several path checks: `Down` if one fails, else `Unknown` while one is
/// missing, else `Up`. `None` if no result says anything about the path.
fn combine_outcomes(outcomes: &[(IpAddr, Option<PathCheckOutcome>)]) -> Option<Verdict> {
    let with = |wanted| {
        outcomes
            .iter()
            .filter(move |(_, outcome)| *outcome == wanted)
            .map(|(ip, _)| *ip)
    };
    let working = outcomes
        .iter()
        .filter(|(_, outcome)| outcome.is_some_and(PathCheckOutcome::may_serve_clients));
    let working: BTreeSet<IpAddr> = working.map(|(ip, _)| *ip).collect();
    // A former holder can't check a VIP while it still has the address. If the address is removed
    // just as the checks begin, the first ones are `Impossible` and the later ones work. The
    // verdict waits until the first ones have been repeated.
    let is_partial = with(Some(PathCheckOutcome::Impossible)).any(|ip| working.contains(&ip));
    if outcomes
        .iter()
        .any(|(_, outcome)| matches!(outcome, Some(PathCheckOutcome::Fails(_))))
    {
        Some(Verdict::Down)
    } else if is_partial || with(None).next().is_some() {
        Some(Verdict::Unknown)
    } else {
        (!working.is_empty()).then_some(Verdict::Up)
    }
}

#[cfg(test)]
mod tests {
    use super::PathCheckOutcome::{Fails, Impossible, Works};
    use super::*;

    #[test]
    fn a_holder_passes_only_when_all_checks_of_a_reachable_address_have_run() {
        let [one, other] = [69, 70].map(|host| IpAddr::from([192, 0, 2, host]));
        for (outcomes, expected) in [
            ([(one, Some(Works)), (one, Some(Works))], Some(Verdict::Up)),
            (
                [(one, Some(Works)), (other, Some(Impossible))],
                Some(Verdict::Up),
            ),
            (
                [(one, Some(Works)), (one, Some(Impossible))],
                Some(Verdict::Unknown),
            ),
            ([(one, Some(Works)), (one, None)], Some(Verdict::Unknown)),
            (
                [(one, Some(Fails(crate::FailureKind::Timeout))), (one, None)],
                Some(Verdict::Down),
            ),
            ([(one, Some(Impossible)), (one, Some(Impossible))], None),
        ] {
            assert_eq!(combine_outcomes(&outcomes), expected, "{outcomes:?}");
        }
    }
}
