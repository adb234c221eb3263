//! The properties of the policy. Each finding begins with the name of one.
//!
//! | property | promise |
//! |---|---|
//! | rescue | A holder that fails an indicator leaves within the detection time if a better node passes it, also a marked one. A VIP that serves nothing reaches a working node within one back-off per node. |
//! | no harm | No hand-over goes to a node with more known faults than another candidate. |
//! | reason | A VIP leaves an eligible holder only for a better node, or for a speculative move while it serves nothing. So shared faults, also by chance, full ports and the faults of other VIPs move nothing. |
//! | bound | A return waits for `preempt_delay` and the back-off, and needs the holder's file or a newer one. No VIP wanders. |
//! | convergence | After these waits no node is better than the holder, also by the part of the backends that it reaches, and a group is on one node. |
//! | truth | The successor is the second node of `explain`, and the one that `drain` has judged. |
//! | VRRP | With only weighted checks the holder is keepalived's, after no more moves. |
//!
//! Times are indexes of [`Evidence::moments`], unless they have the type [`Time`].

use std::time::Duration;

use chinthe_core::Time;

use super::evidence::Certainty::{Possibly, Surely};
use super::evidence::{Evidence, Failures, Moment};
use super::facts::{Condition, Record};
use super::seconds;
use super::setup::{Firewall, Group, Indicator, OWNER, Setup};

/// The back-off as the guide describes it: the fourth return waits 30 s, and each further one twice
/// as long, up to 10 minutes. The count starts again after 20 minutes.
const FREE_LOSSES: usize = 3;
const FIRST_BACK_OFF: Duration = seconds(30);
const LONGEST_BACK_OFF: Duration = seconds(600);
const BACK_OFF_MEMORY: Duration = seconds(1200);

/// The name of the finding that a VIP has moved in the first seconds of unreliable backends.
pub(super) const ONSET: &str = "onset: the VIP moves when backends become unreliable";
const ONSET_TIME: Duration = seconds(10);

/// The error is the text of a finding.
type Verdict = Result<(), String>;

macro_rules! require {
    ($condition:expr, $($text:tt)+) => {
        let is_true: bool = $condition;
        if !is_true {
            return Err(format!($($text)+));
        }
    };
}

#[derive(Clone, Copy)]
struct Move {
    at: Time,
    from: usize,
    to: usize,
    is_commanded: bool,
    /// The destination may have had a mark.
    is_try: bool,
}

struct Oracle<'a> {
    setup: &'a Setup,
    group: &'a Group,
    record: &'a Record,
    evidence: &'a Evidence<'a>,
    moves: Vec<Move>,
    last_holder: Option<usize>,
    /// For each node: since when it has surely been better than the holder.
    better_since: Vec<Option<Time>>,
    /// For each node: since when it would serve, while the holders serve nothing.
    needed_since: Vec<Option<Time>>,
    /// For each node: since when only its mark has spoken against an escape to it.
    untried_since: Vec<Option<Time>>,
    /// The moments at which a condition or a `move` has changed.
    changes: Vec<usize>,
    moved_at_onset: Option<Time>,
}

/// The earliest violation of a property, with its time. A move at the [`ONSET`] counts only if there is
/// no other one.
pub(super) fn first_finding(setup: &Setup, record: &Record) -> Option<(Time, String)> {
    let mut findings = Vec::new();
    let mut at_onset = Vec::new();
    for group in &setup.groups {
        let evidence = &Evidence::new(setup, group, record);
        let mut oracle = Oracle {
            setup,
            group,
            record,
            evidence,
            moves: Vec::new(),
            last_holder: None,
            better_since: vec![None; setup.nodes],
            needed_since: vec![None; setup.nodes],
            untried_since: vec![None; setup.nodes],
            changes: vec![0],
            moved_at_onset: None,
        };
        findings.extend((1..evidence.moments.len()).find_map(|now| {
            let text = oracle.check(now).err()?;
            let text = format!("{text} (VIP {})", group.vips[0]);
            Some((evidence.moments[now].at, text))
        }));
        at_onset.extend(oracle.moved_at_onset.map(|at| (at, ONSET.to_owned())));
    }
    findings.into_iter().min().or(at_onset.into_iter().min())
}

fn doubled_back_off(doublings: usize) -> Duration {
    (FIRST_BACK_OFF * (1 << doublings.min(5))).min(LONGEST_BACK_OFF)
}

/// Updates since when something is true, and returns for how long it has been so.
fn duration_of(is_true: bool, since: &mut Option<Time>, at: Time) -> Duration {
    *since = is_true.then(|| since.unwrap_or(at));
    at.since(since.unwrap_or(at))
}

/// The properties.
impl Oracle<'_> {
    fn check(&mut self, now: usize) -> Verdict {
        let Moment { facts, holder, .. } = self.evidence.moments[now];
        let before = self.evidence.moments[now - 1].facts;
        if facts.conditions != before.conditions || facts.commands != before.commands {
            self.check_vrrp(now - 1)?;
            self.changes.push(now);
        }
        let recent = self.evidence.recent(now);
        let is_steady = recent.iter().all(|moment| moment.holder == holder);
        let Some(holder) = holder else {
            let candidate = self.candidates(now).next();
            require!(
                !is_steady || candidate.is_none(),
                "rescue: no node holds the VIP"
            );
            return Ok(());
        };
        if let Some(from) = self
            .last_holder
            .replace(holder)
            .filter(|from| *from != holder)
        {
            self.check_move(from, holder, now)?;
            self.better_since.fill(None);
            self.untried_since.fill(None);
        }
        self.check_speculative_moves(holder, now)?;
        if !is_steady {
            return Ok(());
        }
        require!(
            !self.evidence.has_to_release(holder, now),
            "rescue: node {holder} is not eligible"
        );
        for vip in &self.group.vips {
            let has_followed = recent
                .iter()
                .any(|moment| moment.facts.holders[*vip] == Some(holder));
            require!(has_followed, "convergence: VIP {vip} is not with its group");
        }
        let mut others = (0..self.setup.nodes).filter(|node| *node != holder);
        others.try_for_each(|node| {
            self.check_stay(holder, node, now)?;
            self.check_try(holder, node, now)
        })
    }

    /// Checks that the mark of a repaired node keeps no VIP on a failing holder.
    fn check_try(&mut self, holder: usize, node: usize, now: usize) -> Verdict {
        let evidence = self.evidence;
        let at = evidence.moments[now].at;
        let mut recent = evidence.recent(now).iter();
        let is_repaired = recent.all(|moment| moment.facts.conditions[node].is_empty());
        let mut failures = evidence.failures(Surely, node, holder, now);
        failures.challenger.retain(|one| {
            !(matches!(one, Indicator::Port(_)) && evidence.is_hidden(*one, node, now))
        });
        let is_higher = failures.lead() >= 0
            && self.preempts(node)
            && self
                .destinations(now)
                .all(|to| self.outranks(node, holder, &failures, to));
        let is_owed = is_repaired
            && evidence.is_surely_eligible(node, now)
            && !self.is_owner(holder)
            && self.setup.shows_open_ports()
            && failures.only_on_holder().next().is_some()
            && (failures.is_challenger_healthier() || is_higher);
        let waited = duration_of(is_owed, &mut self.untried_since[node], at);
        let tries = self.moves.iter().filter(|one| one.to == node && one.is_try);
        let back_off = match tries.count() {
            0 => Duration::ZERO,
            count => doubled_back_off(count - 1),
        };
        require!(
            waited <= back_off + evidence.settling_time,
            "rescue: the marked node {node} was not tried for {waited:?}"
        );
        Ok(())
    }

    /// Whether a move ends a try, because the tried node has a broken port again.
    fn ends_failed_try(&self, from: usize, to: usize, now: usize) -> bool {
        let Some(last) = self.moves.last() else {
            return false;
        };
        let mut recent = self.evidence.recent(now).iter();
        let has_broken_port = recent.any(|moment| {
            self.ports()
                .any(|port| !moment.facts.shows_service(from, port, self.setup))
        });
        last.is_try && last.from == to && has_broken_port
    }

    /// Checks that the holder may still keep the VIP from `node`.
    fn check_stay(&mut self, holder: usize, node: usize, now: usize) -> Verdict {
        let Moment { at, facts, .. } = self.evidence.moments[now];
        let failures = self.evidence.failures(Surely, node, holder, now);
        let is_eligible = self.evidence.is_surely_eligible(node, now);
        let outranks = |failures: &Failures| {
            self.destinations(now)
                .all(|to| self.outranks(node, holder, failures, to))
        };
        let is_healthier = failures.is_challenger_healthier() && !self.is_owner(holder);
        let is_higher = failures.lead() >= 0 && outranks(&failures);
        // Between nodes that serve nothing, the speculative moves decide.
        let serves = |node| {
            self.evidence
                .recent(now)
                .iter()
                .all(|moment| self.serves(moment, node))
        };
        let is_contested = serves(holder) || serves(node) || !self.setup.shows_open_ports();
        // After a try, `check_try` has the time for a node that is still marked.
        let was_tried = self.evidence.may_be_marked(node, now)
            && self.moves.iter().any(|one| one.to == node && one.is_try);
        let is_better = is_eligible
            && is_contested
            && !was_tried
            && (is_healthier || is_higher && self.preempts(node));
        if is_better {
            let failed: Vec<Indicator> = failures.only_on_holder().collect();
            let mut repaired = self.evidence.failures(Surely, node, holder, now);
            repaired
                .holder
                .retain(|indicator| !failed.contains(indicator));
            require!(
                !is_healthier && outranks(&repaired),
                "rescue: node {holder} fails {failed:?}, and node {node} is better"
            );
        }
        let has_same_file = facts.have_same_file(node, holder);
        let is_owed = is_better && has_same_file && !self.evidence.has_new_loss(node, now);
        let waited = duration_of(is_owed, &mut self.better_since[node], at);
        let losses = self.moves.iter().filter(|one| one.from == node).count();
        let wait = self.wait(node, losses) + self.evidence.settling_time;
        require!(
            waited <= wait,
            "convergence: node {node} has been better than node {holder} for {waited:?}"
        );
        Ok(())
    }

    /// Checks that a VIP that serves nothing finds a working node.
    fn check_speculative_moves(&mut self, holder: usize, now: usize) -> Verdict {
        let moment = &self.evidence.moments[now];
        let Moment { at, facts, .. } = *moment;
        let is_full = self
            .ports()
            .any(|port| facts.has(holder, Condition::Full(port)));
        let is_checked = self.setup.firewall != Firewall::OnlyClients && facts.has_one_file();
        let needs_other_node =
            is_checked && !is_full && !self.serves(moment, holder) && !self.is_owner(holder);
        let round = self.evidence.settling_time * self.setup.nodes as u32;
        let limit = round * 2 + doubled_back_off(self.moves.len());
        for node in 0..self.setup.nodes {
            let is_needed = needs_other_node && facts.conditions[node].is_empty();
            let waited = duration_of(is_needed, &mut self.needed_since[node], at);
            require!(
                waited <= limit,
                "rescue: the working node {node} was not tried for {waited:?}"
            );
        }
        Ok(())
    }

    fn check_move(&mut self, from: usize, to: usize, now: usize) -> Verdict {
        let at = self.evidence.moments[now].at;
        let failures = self.evidence.failures(Possibly, to, from, now);
        let serves_nothing = self
            .evidence
            .recent(now)
            .iter()
            .any(|moment| !self.serves(moment, from));
        let ends_failed_try = self.ends_failed_try(from, to, now);
        let is_speculative = serves_nothing && !failures.is_replica || ends_failed_try;
        let is_try = self.evidence.may_be_marked(to, now);
        // The chosen successor may have just lost its power. An election follows then.
        let before = self.record.facts_at(at - self.setup.interval * 2);
        let is_off = |node| {
            self.evidence.moments[now]
                .facts
                .has(node, Condition::PoweredOff)
        };
        let has_lost_node = (0..self.setup.nodes).any(|node| before.runs(node) && is_off(node));
        let is_voluntary = !has_lost_node
            && !self.closes_during_other_failure(from, now)
            && self.evidence.is_surely_eligible(from, now);
        let is_escape = failures.only_on_holder().next().is_some();
        let is_return = is_voluntary && !is_speculative && !is_escape && !self.is_commanded(now);
        let lacks_reason = is_voluntary && !is_speculative && !self.may_replace(to, from, now);
        if lacks_reason && self.is_onset(at) {
            self.moved_at_onset = Some(at);
        } else if lacks_reason {
            return Err(format!("reason: node {to} is not better than node {from}"));
        } else if is_return && !self.is_owner(to) {
            self.check_return(from, to, now)?;
        }
        if !ends_failed_try {
            self.check_harm(from, to, now)?;
            self.check_wandering(to, is_speculative || is_try && is_escape, now)?;
        }
        self.check_forecast(from, to, now)?;
        self.moves.push(Move {
            at,
            from,
            to,
            is_commanded: self.is_commanded(now),
            is_try,
        });
        Ok(())
    }

    fn check_harm(&self, from: usize, to: usize, now: usize) -> Verdict {
        if !self.evidence.is_surely_eligible(to, now) || self.is_owner(to) {
            return Ok(());
        }
        for other in self
            .candidates(now)
            .filter(|other| ![from, to].contains(other))
        {
            let is_healthier = self
                .evidence
                .failures(Surely, other, to, now)
                .is_challenger_healthier();
            // Fewer faults don't take a VIP from an eligible holder to a node that may be a replica.
            let is_excluded = self.evidence.moments[now].is_eligible(from)
                && self.evidence.failures(Surely, other, from, now).is_replica;
            require!(
                !is_healthier || is_excluded,
                "no harm: node {to} has more faults than node {other}"
            );
        }
        Ok(())
    }

    fn check_return(&self, from: usize, to: usize, now: usize) -> Verdict {
        let evidence = self.evidence;
        let at = evidence.moments[now].at;
        let has_current_file = evidence.recent(now).iter().any(|moment| {
            moment.facts.has(from, Condition::OldFile) || !moment.facts.has(to, Condition::OldFile)
        });
        require!(
            has_current_file,
            "bound: node {to} preempts with an old file"
        );
        // A restart or a drain may clear the count.
        let remembered = evidence.last(BACK_OFF_MEMORY, now).iter().rev();
        let running = remembered.take_while(|moment| {
            moment.facts.runs(to)
                && moment.facts.runs(from)
                && !moment.facts.has(to, Condition::Drained)
        });
        let since = running.last().map_or(at, |moment| moment.at);
        let counted = self.moves.iter().filter(|one| one.at > since + seconds(1));
        let losses = counted.filter(|one| one.from == to && !one.is_commanded);
        let wait = self.wait(to, losses.count());
        let waiting = (0..now)
            .rev()
            .take_while(|then| evidence.moments[*then].at + wait > at + seconds(1));
        for then in waiting {
            let moment = &evidence.moments[then];
            let is_present = moment.facts.runs(to) && !evidence.is_surely_ineligible(to, then);
            let is_better = moment.holder != Some(from) || self.may_replace(to, from, then);
            require!(
                is_present && is_better,
                "bound: node {to} has to wait {wait:?}, and was not better at {:?}",
                moment.at
            );
        }
        Ok(())
    }

    /// While nothing changes, only a further try or round of speculative moves brings the VIP to a node again.
    fn check_wandering(&self, to: usize, is_speculative: bool, now: usize) -> Verdict {
        let settled_at = self.changed_at(0) + self.evidence.settling_time;
        let earlier = self
            .moves
            .iter()
            .rfind(|one| one.to == to && one.at > settled_at);
        let Some(earlier) = earlier else {
            return Ok(());
        };
        let pause = self.evidence.moments[now].at.since(earlier.at);
        let has_answered = self.setup.shows_open_ports();
        require!(
            is_speculative && has_answered && pause >= FIRST_BACK_OFF,
            "bound: node {to} gets the VIP again after {pause:?}"
        );
        Ok(())
    }

    fn check_forecast(&self, from: usize, to: usize, now: usize) -> Verdict {
        let Moment { at, facts, .. } = self.evidence.moments[now];
        let asked_at = self.changed_at(0);
        let mut forecasts = self.record.forecasts.iter();
        let Some(forecast) =
            forecasts.find(|one| one.vip == self.group.vips[0] && one.at == asked_at)
        else {
            return Ok(());
        };
        let moved_at = self.moves.last().map_or(Time::ZERO, |one| one.at);
        let settled_at = self.changed_at(1).max(moved_at) + self.evidence.settling_time;
        if asked_at < settled_at || at > asked_at + seconds(1) || self.evidence.has_chance(now) {
            return Ok(());
        }
        require!(
            forecast.next == Some(to),
            "truth: node {to} follows after {forecast:?}"
        );
        let has_same_file = self
            .record
            .facts_at(asked_at - seconds(1))
            .have_same_file(from, to);
        let certainty = if forecast.has_spare { Possibly } else { Surely };
        let failures = self.evidence.failures(certainty, to, from, now);
        let is_spare =
            has_same_file && facts.runs(to) && failures.only_on_challenger().next().is_none();
        require!(
            forecast.has_spare == is_spare,
            "truth: node {to} fails {:?} after {forecast:?}",
            failures.challenger
        );
        Ok(())
    }

    /// Compares the effect of the last change with RFC 9568, if it has changed one node of a cluster
    /// at rest.
    fn check_vrrp(&self, now: usize) -> Verdict {
        let Evidence {
            moments,
            settling_time,
            ..
        } = self.evidence;
        let Moment { at, facts, .. } = moments[now];
        let changed_at = self.changed_at(0);
        let rest = at
            .since(changed_at)
            .min(changed_at.since(self.changed_at(1)));
        if !self.setup.is_plain_vrrp || rest < *settling_time {
            return Ok(());
        }
        let before = self.record.facts_at(changed_at - seconds(1));
        let nodes = 0..self.setup.nodes;
        let changed = nodes
            .clone()
            .filter(|node| before.conditions[*node] != facts.conditions[*node]);
        if changed.count() > 1 {
            return Ok(());
        }
        let master = before.holders[self.group.vips[0]];
        let contenders = nodes.filter(|node| Some(*node) == master || self.preempts(*node));
        let winner = contenders.max_by_key(|node| {
            let tracked = self.group.track.iter().map(|(indicator, _)| *indicator);
            let failed: Vec<Indicator> = tracked
                .filter(|indicator| !facts.passes(*node, *indicator))
                .collect();
            (
                self.evidence.priority(*node, &failed, &[], None),
                Some(*node) == master,
                *node,
            )
        });
        let expected = Vec::from_iter(winner.filter(|node| Some(*node) != master));
        let moves = self.moves.iter().filter(|one| one.at >= changed_at);
        let seen: Vec<usize> = moves.map(|one| one.to).collect();
        require!(
            seen == expected,
            "VRRP: the VIP moves to {seen:?} instead of {expected:?}"
        );
        Ok(())
    }
}

/// The terms in which the properties are stated.
impl Oracle<'_> {
    fn ports(&self) -> impl Iterator<Item = usize> {
        self.setup.ports_of(&self.group.vips)
    }

    fn serves(&self, moment: &Moment<'_>, node: usize) -> bool {
        self.ports()
            .any(|port| moment.facts.shows_service(node, port, self.setup))
    }

    fn candidates(&self, now: usize) -> impl Iterator<Item = usize> {
        (0..self.setup.nodes).filter(move |node| self.evidence.is_surely_eligible(*node, now))
    }

    /// Whether a port has just closed on a holder whose path checks failed already. With two such faults
    /// at once, a closed port may count against the first node that notices it.
    fn closes_during_other_failure(&self, holder: usize, now: usize) -> bool {
        let before = self.evidence.recent(now)[0].facts;
        let facts = self.evidence.moments[now].facts;
        let has_closed = |port| {
            facts.has(holder, Condition::Closed(port))
                && !before.has(holder, Condition::Closed(port))
        };
        self.ports().any(has_closed)
            && self
                .ports()
                .any(|port| !before.admits_clients(holder, port))
    }

    /// Whether backends have only just become unreliable.
    fn is_onset(&self, at: Time) -> bool {
        let is_unreliable = |time, port| {
            self.record
                .facts_at(time)
                .has(0, Condition::Unreliable(port))
        };
        self.ports()
            .any(|port| is_unreliable(at, port) && !is_unreliable(at - ONSET_TIME, port))
    }

    fn is_owner(&self, node: usize) -> bool {
        self.group.priorities[node] == OWNER
    }

    fn preempts(&self, node: usize) -> bool {
        self.group.preempt || self.is_owner(node)
    }

    /// The time of the latest change of the world, after skipping this many.
    fn changed_at(&self, skipped: usize) -> Time {
        let index = self.changes.iter().rev().nth(skipped).unwrap_or(&0);
        self.evidence.moments[*index].at
    }

    /// Whether an operator has lately moved the VIP, or has ended a move.
    fn is_commanded(&self, now: usize) -> bool {
        let count = |moment: &Moment<'_>| moment.facts.commands[self.group.vips[0]];
        count(&self.evidence.recent(now)[0]) != count(&self.evidence.moments[now])
    }

    /// The recent destinations of a `move`.
    fn destinations(&self, now: usize) -> impl Iterator<Item = Option<usize>> {
        self.evidence
            .recent(now)
            .iter()
            .map(|moment| moment.facts.destinations[self.group.vips[0]])
    }

    /// How long a node has to be better before it gets the VIP, after this many losses of it.
    fn wait(&self, node: usize, losses: usize) -> Duration {
        let mut wait = self.group.preempt_delays[node];
        if self.group.is_damped && losses > FREE_LOSSES {
            wait = wait.max(doubled_back_off(losses - FREE_LOSSES - 1));
        }
        wait
    }

    /// Whether `node` has a higher priority than the holder, or wins the tie by a `move`.
    fn outranks(
        &self,
        node: usize,
        holder: usize,
        failures: &Failures,
        destination: Option<usize>,
    ) -> bool {
        let own = self.evidence.priority(
            node,
            &failures.challenger,
            &failures.challenger_losses,
            destination,
        );
        let holders = self.evidence.priority(
            holder,
            &failures.holder,
            &failures.holder_losses,
            destination,
        );
        own > holders || own == holders && destination == Some(node)
    }

    /// Whether `node` is possibly better than the holder, by more than a guess.
    fn may_replace(&self, node: usize, holder: usize, now: usize) -> bool {
        let failures = self.evidence.failures(Possibly, node, holder, now);
        let is_measured = failures
            .only_on_holder()
            .any(|indicator| !self.evidence.is_hidden(indicator, holder, now));
        let priority_decides = failures.lead() >= 0 || self.is_owner(node);
        let mut certain = self.evidence.failures(Possibly, node, holder, now);
        for indicators in [&mut certain.challenger, &mut certain.holder] {
            indicators.retain(|indicator| !failures.doubtful.contains(indicator));
        }
        let outranks = self.destinations(now).any(|destination| {
            let may_ask = self.preempts(node) || destination == Some(node) || failures.lead() > 0;
            let outranks = |failures| self.outranks(node, holder, failures, destination);
            may_ask && (outranks(&failures) || outranks(&certain))
        });
        failures.is_challenger_healthier() && is_measured || priority_decides && outranks
    }
}
