//! What the nodes can have measured about one group of VIPs, derived from the facts alone.
//!
//! A node needs time to notice a change, and can't measure some faults at all. So most questions
//! have two answers: what is possibly so, and what is surely so. The oracle allows a move that is
//! possibly right, and demands one that is surely right.

use std::collections::BTreeSet;
use std::time::Duration;

use chinthe_core::Time;

use super::facts::{Condition, Facts, Record};
use super::seconds;
use super::setup::{BACKENDS, Firewall, Group, Indicator, OWNER, Server, Setup, backends_of};
use super::story::{LENGTH, START};

/// The longest time between two moments.
const STEP: Duration = seconds(4);
/// The time to notice a silent gateway, and to compare it with another node's.
const GATEWAY_TIME: Duration = seconds(10);
/// An idle port is checked every 7.6 s, and a check takes 1.8 s to fail. Further checks confirm it.
const PORT_TIME: Duration = seconds(16);
/// How long a program that `notify` starts may take to listen.
const NOTIFY_GRACE: Duration = seconds(30);

/// A node on which a health check has failed or been late counts as unsteady for this long.
const UNSTEADY_TIME: Duration = seconds(300);
/// How long a difference to an unsteady node has to last.
const LASTING_DIFFERENCE: Duration = seconds(60);
/// How long a backend has to fail on only one node before it costs its part of a weight.
const LOSS_TIME: Duration = seconds(15);

/// The result that an indicator has on a node, once the node has had the time to measure it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reading {
    Passes,
    Fails,
    /// The port is broken in a way that only a holder shows, or has been so during the last hold.
    Hidden,
    /// The result depends on the order of events.
    Unsure,
    /// The result depends on chance, which is the same for all nodes.
    Random,
}

/// The world from `at` until the next moment.
pub(super) struct Moment<'a> {
    pub(super) at: Time,
    pub(super) facts: &'a Facts,
    pub(super) holder: Option<usize>,
    /// By node, and then in the order of the indicators.
    readings: Vec<Vec<Reading>>,
    /// The nodes and ports that have failed in a hold, and are closed at all own addresses. The mark
    /// of such a port counts, and the closed port of another node doesn't.
    blind_marks: Vec<(usize, Indicator)>,
    /// The nodes that have failed at a port in a hold, and have shown no repair since.
    marked: Vec<usize>,
    /// The nodes that don't reach a backend, each with that backend, if another node has reached it since.
    one_sided: Vec<(usize, usize)>,
    /// For each node: whether it can hold the VIPs; `None` if that is unsure.
    eligible: Vec<Option<bool>>,
}

pub(super) struct Evidence<'a> {
    setup: &'a Setup,
    group: &'a Group,
    indicators: Vec<Indicator>,
    pub(super) moments: Vec<Moment<'a>>,
    /// The time after which each change has been noticed, and has had its effect.
    pub(super) settling_time: Duration,
}

/// How doubts about a challenger are resolved.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Certainty {
    /// In favour of the challenger.
    Possibly,
    /// In favour of the holder.
    Surely,
}

/// The indicators that fail on two nodes.
#[derive(Default)]
pub(super) struct Failures {
    pub(super) challenger: Vec<Indicator>,
    pub(super) holder: Vec<Indicator>,
    /// The ports of the services of which the challenger has lost one backend, and those of the holder.
    pub(super) challenger_losses: Vec<usize>,
    pub(super) holder_losses: Vec<usize>,
    /// The indicators that may pass on both nodes. That matters where a priority is at its limit.
    pub(super) doubtful: Vec<Indicator>,
    /// A tracked check or service fails only on the challenger, which may thus be a replica.
    pub(super) is_replica: bool,
}

/// What the earlier holds of a node have shown of one port.
#[derive(Clone, Copy, Default)]
struct PortHistory {
    has_failed_as_holder: bool,
    serves_since: Option<Time>,
    visibly_fails_since: Option<Time>,
}

impl<'a> Evidence<'a> {
    pub(super) fn new(setup: &'a Setup, group: &'a Group, record: &'a Record) -> Self {
        let tracked = group.track.iter().map(|(indicator, _)| *indicator);
        let mut indicators: Vec<Indicator> =
            tracked.filter(|indicator| indicator.is_check()).collect();
        // Each VIP of a group counts its gateway and its ports.
        for vip in &group.vips {
            indicators.push(Indicator::Gateway);
            indicators.extend(setup.ports_of(&[*vip]).map(Indicator::Port));
        }
        for port in setup.ports_of(&group.vips) {
            indicators.push(if setup.is_service(port) {
                Indicator::Service(port)
            } else {
                Indicator::Listener(port)
            });
        }
        let mut evidence = Self {
            setup,
            group,
            indicators,
            moments: Vec::new(),
            settling_time: Duration::ZERO,
        };
        let times = evidence
            .indicators
            .iter()
            .map(|indicator| evidence.detection_time(*indicator));
        evidence.settling_time = times.max().unwrap_or_default() + setup.interval;
        let mut histories = vec![vec![PortHistory::default(); setup.ports.len()]; setup.nodes];
        let ends = record
            .history
            .iter()
            .skip(1)
            .map(|(at, _)| *at)
            .chain([START + LENGTH]);
        for ((start, facts), end) in record.history.iter().zip(ends) {
            let times =
                std::iter::successors(Some(*start), |at| Some(*at + STEP).filter(|at| *at < end));
            for at in times {
                evidence.add_moment(at, facts, &mut histories);
            }
        }
        evidence
    }

    fn detection_time(&self, indicator: Indicator) -> Duration {
        let time = match indicator {
            Indicator::Check(check) => self.setup.checks[check].detection_time(),
            Indicator::Service(_) => self.setup.health_check.detection_time(),
            Indicator::Port(_) | Indicator::Listener(_)
                if self.setup.has_notify(&self.group.vips) =>
            {
                PORT_TIME + NOTIFY_GRACE
            }
            Indicator::Port(_) | Indicator::Listener(_) => PORT_TIME,
            Indicator::Gateway => GATEWAY_TIME,
        };
        time + self.setup.interval
    }

    fn add_moment(&mut self, at: Time, facts: &'a Facts, histories: &mut [Vec<PortHistory>]) {
        let mut moment = Moment {
            at,
            facts,
            holder: facts.holders[self.group.vips[0]],
            readings: Vec::new(),
            blind_marks: Vec::new(),
            marked: Vec::new(),
            one_sided: self.find_one_sided(facts),
            eligible: (0..self.setup.nodes)
                .map(|node| self.eligibility(facts, node))
                .collect(),
        };
        for (node, histories) in histories.iter_mut().enumerate() {
            let readings = self.indicators.iter().map(|indicator| match *indicator {
                Indicator::Port(port) => self.read_port(&moment, node, port, &mut histories[port]),
                _ => self.read(facts, node, *indicator),
            });
            let readings = readings.collect();
            moment.readings.push(readings);
            if histories.iter().any(|history| history.has_failed_as_holder) {
                moment.marked.push(node);
            }
            for (port, history) in histories.iter().enumerate() {
                let indicator = Indicator::Port(port);
                let is_open = |other| moment.is_eligible(other) && facts.passes(other, indicator);
                if history.has_failed_as_holder && !(0..self.setup.nodes).any(is_open) {
                    moment.blind_marks.push((node, indicator));
                }
            }
        }
        self.moments.push(moment);
    }

    /// [`Moment::one_sided`] for the moment that follows the present ones.
    fn find_one_sided(&self, facts: &Facts) -> Vec<(usize, usize)> {
        let before = self.moments.last().map_or(&[][..], |last| &last.one_sided);
        let running = || (0..self.setup.nodes).filter(|node| facts.runs(*node));
        let mut found = Vec::new();
        for backend in self.setup.services().flat_map(backends_of) {
            let is_reached = running().any(|node| facts.reaches(node, backend));
            for node in running() {
                let was_one_sided = before.contains(&(node, backend));
                let is_one_sided = if facts.reaches(node, backend) {
                    // Chance can keep a repaired backend from passing `rise` checks.
                    was_one_sided && facts.has(node, Condition::Unreliable(backend / BACKENDS))
                } else {
                    was_one_sided || is_reached
                };
                if is_one_sided {
                    found.push((node, backend));
                }
            }
        }
        found
    }

    /// The ports of the services that are tracked with another weight than 0.
    fn weighted_services(&self) -> impl Iterator<Item = usize> {
        self.group.track.iter().filter_map(|tracked| match tracked {
            (Indicator::Service(port), weight) if *weight != 0 => Some(*port),
            _ => None,
        })
    }

    /// The longest time from the beginning of a one-sided fault until the backend counts as lost.
    fn time_to_loss(&self) -> Duration {
        LOSS_TIME + self.setup.health_check.detection_time() + self.setup.interval * 2
    }

    /// The ports of the weighted services of which a node may have lost a backend.
    fn possible_losses(&self, node: usize, now: usize) -> Vec<usize> {
        let may_be_lost = |backend| {
            let mut recent = self.recent(now).iter();
            recent.any(|moment| moment.one_sided.contains(&(node, backend)))
        };
        let ports = self.weighted_services();
        ports
            .filter(|port| backends_of(*port).any(may_be_lost))
            .collect()
    }

    /// The ports of the weighted services of which a node has surely lost a backend: it has not reached
    /// that one for long, while it was healthy for another node with the same file.
    fn sure_losses(&self, node: usize, now: usize) -> Vec<usize> {
        let is_lost = |backend: usize, other: usize| {
            let unreliable = Condition::Unreliable(backend / BACKENDS);
            let mut lately = self.last(self.time_to_loss(), now).iter();
            let is_one_sided = lately.all(|Moment { facts, .. }| {
                facts.runs(node)
                    && facts.runs(other)
                    && facts.has_one_file()
                    && !facts.reaches(node, backend)
            });
            is_one_sided
                && self
                    .last(UNSTEADY_TIME + self.time_to_loss(), now)
                    .iter()
                    .all(|Moment { facts, .. }| {
                        facts.reaches(other, backend) && !facts.has(other, unreliable)
                    })
        };
        let has_loss = |port: &usize| {
            backends_of(*port)
                .any(|backend| (0..self.setup.nodes).any(|other| is_lost(backend, other)))
        };
        self.weighted_services().filter(has_loss).collect()
    }

    /// Whether a node has missed a backend of a weighted service for too short a time to know its priority.
    pub(super) fn has_new_loss(&self, node: usize, now: usize) -> bool {
        let moments = self.last(self.time_to_loss(), now);
        let mut backends = self.weighted_services().flat_map(backends_of);
        backends.any(|backend| {
            let misses = |moment: &Moment<'_>| {
                moment.facts.runs(node) && !moment.facts.reaches(node, backend)
            };
            misses(&self.moments[now]) && !moments.iter().all(misses)
        })
    }

    fn eligibility(&self, facts: &Facts, node: usize) -> Option<bool> {
        let mut required = self.group.track.iter().filter(|(_, weight)| *weight == 0);
        let is_in_service = facts.runs(node) && !facts.has(node, Condition::Drained);
        if !is_in_service || required.any(|(indicator, _)| !facts.passes(node, *indicator)) {
            return Some(false);
        }
        let mut is_sure = true;
        for &vip in &self.group.vips {
            let faults = [
                Condition::LinkDown,
                Condition::WithoutAddress,
                Condition::AddressRefused,
            ];
            if faults.iter().any(|fault| facts.has(node, fault(vip))) {
                return Some(false);
            }
            // An empty network looks the same, unless a working node has neighbours there.
            if facts.has(node, Condition::WithoutNeighbours(vip)) {
                if facts.conditions.iter().any(BTreeSet::is_empty) {
                    return Some(false);
                }
                is_sure = false;
            }
        }
        let is_unreliable = |port| facts.has(node, Condition::Unreliable(port));
        if !is_sure || self.required_services().any(is_unreliable) {
            return None;
        }
        // A node without peers and backends may count itself as isolated.
        let has_peer = (0..self.setup.nodes).any(|other| other != node && facts.runs(other));
        (has_peer
            || self
                .setup
                .services()
                .all(|port| facts.has_backend(node, port) && !is_unreliable(port)))
        .then_some(true)
    }

    /// The ports of the services that are tracked with weight 0.
    fn required_services(&self) -> impl Iterator<Item = usize> {
        self.group.track.iter().filter_map(|tracked| match tracked {
            (Indicator::Service(port), 0) => Some(*port),
            _ => None,
        })
    }

    fn read_port(
        &self,
        moment: &Moment<'_>,
        node: usize,
        port: usize,
        history: &mut PortHistory,
    ) -> Reading {
        let Moment { at, facts, .. } = *moment;
        let reading = self.read(facts, node, Indicator::Port(port));
        let readings = [reading, self.read(facts, node, Indicator::Listener(port))];
        let has_peer =
            (0..self.setup.nodes).any(|other| other != node && moment.is_eligible(other));
        let is_checked = has_peer && moment.is_eligible(node) && facts.has_one_file();
        let holds = moment.holder == Some(node);
        let works = facts.shows_service(node, port, self.setup);
        let has_lasted =
            |since: Option<Time>| since.is_some_and(|since| at > since + self.settling_time);
        let is_seen_repaired =
            readings == [Reading::Passes; 2] && has_lasted(history.visibly_fails_since);
        if !facts.runs(node) || is_seen_repaired || has_lasted(history.serves_since) {
            history.has_failed_as_holder = false;
        }
        history.has_failed_as_holder |= holds && !works;
        let serves = is_checked && holds && works && !facts.has(node, Condition::Full(port));
        history.serves_since = serves.then(|| history.serves_since.unwrap_or(at));
        let visibly_fails = is_checked && readings.contains(&Reading::Fails);
        history.visibly_fails_since =
            visibly_fails.then(|| history.visibly_fails_since.unwrap_or(at));
        // A failure that an indicator explains doesn't count twice.
        let is_explained = readings.contains(&Reading::Fails);
        if reading == Reading::Passes && !is_explained && history.has_failed_as_holder {
            Reading::Hidden
        } else {
            reading
        }
    }

    /// The reading of an indicator without regard to earlier holds.
    fn read(&self, facts: &Facts, node: usize, indicator: Indicator) -> Reading {
        let setup = self.setup;
        if facts.passes(node, indicator) {
            return match indicator {
                Indicator::Service(port) if facts.has(node, Condition::Unreliable(port)) => {
                    Reading::Random
                }
                _ => Reading::Passes,
            };
        }
        let is_measurable = match indicator {
            Indicator::Port(port) => {
                let is_full = (0..setup.nodes).any(|any| facts.has(any, Condition::Full(port)));
                setup.firewall == Firewall::Everything && facts.has_one_file() && !is_full
            }
            Indicator::Listener(port) => {
                setup.ports[port].server == Server::Program && !setup.has_notify(&self.group.vips)
            }
            Indicator::Check(_) | Indicator::Service(_) | Indicator::Gateway => true,
        };
        if is_measurable {
            Reading::Fails
        } else {
            Reading::Unsure
        }
    }

    /// The moments of the `time` up to the moment with the index `now`.
    pub(super) fn last(&self, time: Duration, now: usize) -> &[Moment<'a>] {
        let start = self.moments[now].at - time;
        let first = self.moments[..=now]
            .iter()
            .rposition(|moment| moment.at < start);
        &self.moments[first.unwrap_or(0)..=now]
    }

    /// The moments whose effects may not be over at the moment `now`.
    pub(super) fn recent(&self, now: usize) -> &[Moment<'a>] {
        self.last(self.settling_time, now)
    }

    pub(super) fn is_surely_eligible(&self, node: usize, now: usize) -> bool {
        self.recent(now)
            .iter()
            .all(|moment| moment.is_eligible(node))
    }

    pub(super) fn is_surely_ineligible(&self, node: usize, now: usize) -> bool {
        self.recent(now)
            .iter()
            .all(|moment| moment.eligible[node] == Some(false))
    }

    /// Whether a holder surely has had to release the VIP. Without the backends of a required service,
    /// it may wait for the comparison with an unsteady node.
    pub(super) fn has_to_release(&self, holder: usize, now: usize) -> bool {
        let mut time = self.settling_time;
        for other in (0..self.setup.nodes).filter(|other| *other != holder) {
            if self
                .required_services()
                .any(|port| self.may_be_unsteady(other, port, now))
            {
                time = self.settling_time + LASTING_DIFFERENCE;
            }
        }
        let mut moments = self.last(time, now).iter();
        moments.all(|moment| moment.eligible[holder] == Some(false))
    }

    /// Whether a health check of the service at a port may have failed or been late on a node lately.
    fn may_be_unsteady(&self, node: usize, port: usize, now: usize) -> bool {
        let mut moments = self.last(UNSTEADY_TIME + self.settling_time, now).iter();
        moments.any(|moment| moment.facts.has_backend_trouble(node, port))
    }

    /// Whether a node may have had a mark just before the moment `now`.
    pub(super) fn may_be_marked(&self, node: usize, now: usize) -> bool {
        let mut earlier = self.recent(now - 1).iter();
        earlier.any(|moment| moment.marked.contains(&node))
    }

    /// Whether backends of the VIP have been unreliable lately.
    pub(super) fn has_chance(&self, now: usize) -> bool {
        let mut readings = self.recent(now).iter().flat_map(|moment| &moment.readings);
        readings.any(|readings| readings.contains(&Reading::Random))
    }

    /// The indicators that count as failed on two nodes. A fault that begins and ends on both at the same
    /// moments is never a difference, whichever of them notices it first.
    pub(super) fn failures(
        &self,
        certainty: Certainty,
        challenger: usize,
        holder: usize,
        now: usize,
    ) -> Failures {
        let mut failures = Failures::default();
        for (index, indicator) in self.indicators.iter().enumerate() {
            let mut time = self.detection_time(*indicator);
            if let Indicator::Service(port) = *indicator
                && certainty == Certainty::Surely
                && self.may_be_unsteady(challenger, port, now)
            {
                time += LASTING_DIFFERENCE;
            }
            let moments = self.last(time, now);
            let of = |node: usize| {
                moments
                    .iter()
                    .map(move |moment| moment.readings[node][index])
            };
            let always_fails = |node| of(node).all(|reading| reading == Reading::Fails);
            let may_fail = |node| of(node).any(|reading| reading != Reading::Passes);
            let is_shared = of(challenger).eq(of(holder))
                && !self.has_brief_change(*indicator, holder, moments)
                && of(holder).all(|reading| {
                    matches!(reading, Reading::Passes | Reading::Fails | Reading::Random)
                });
            let is_marked =
                |moment: &Moment<'_>| moment.blind_marks.contains(&(challenger, *indicator));
            if is_shared && !always_fails(holder) {
                failures.doubtful.push(*indicator);
            }
            let (on_challenger, on_holder) = match certainty {
                Certainty::Possibly if is_shared => (may_fail(holder), may_fail(holder)),
                Certainty::Possibly => (always_fails(challenger), may_fail(holder)),
                Certainty::Surely if moments.iter().any(is_marked) => (true, false),
                Certainty::Surely => (may_fail(challenger), always_fails(holder)),
            };
            failures
                .challenger
                .extend(on_challenger.then_some(*indicator));
            let is_tracked = self
                .group
                .track
                .iter()
                .any(|(tracked, _)| tracked == indicator);
            failures.is_replica |= is_tracked && on_challenger && !on_holder;
            failures.holder.extend(on_holder.then_some(*indicator));
        }
        (failures.challenger_losses, failures.holder_losses) = match certainty {
            Certainty::Possibly => (
                self.sure_losses(challenger, now),
                self.possible_losses(holder, now),
            ),
            Certainty::Surely => (
                self.possible_losses(challenger, now),
                self.sure_losses(holder, now),
            ),
        };
        failures
    }

    /// Whether a fault or its repair was so short that a node may have had no run during it.
    fn has_brief_change(&self, indicator: Indicator, node: usize, moments: &[Moment<'_>]) -> bool {
        let period = match indicator {
            Indicator::Check(check) => self.setup.checks[check].period(),
            Indicator::Service(_) => self.setup.health_check.period(),
            Indicator::Gateway => seconds(1),
            Indicator::Port(_) | Indicator::Listener(_) => return false,
        };
        let passes = |moment: &Moment<'_>| moment.facts.passes(node, indicator);
        let changes = moments
            .chunk_by(|one, next| passes(one) == passes(next))
            .skip(1)
            .map(|same| &same[0]);
        let changes: Vec<_> = changes.collect();
        changes
            .windows(2)
            .any(|pair| pair[1].at < pair[0].at + period)
    }

    /// Whether an indicator has lately failed on a node only in a way that no backup can be tested for.
    pub(super) fn is_hidden(&self, indicator: Indicator, node: usize, now: usize) -> bool {
        self.last(self.detection_time(indicator), now)
            .iter()
            .all(|moment| {
                let mut readings = self.indicators.iter().zip(&moment.readings[node]);
                readings.any(|(other, reading)| {
                    *other == indicator && matches!(reading, Reading::Passes | Reading::Hidden)
                })
            })
    }

    /// keepalived's sum for a node on which these indicators fail, during a `move` to `destination`.
    /// The services at the ports `losses` lack one backend.
    pub(super) fn priority(
        &self,
        node: usize,
        failed: &[Indicator],
        losses: &[usize],
        destination: Option<usize>,
    ) -> i16 {
        let Group {
            priorities, track, ..
        } = self.group;
        let mut base = priorities[node];
        if base == OWNER {
            return OWNER.into();
        }
        if destination == Some(node) {
            base = priorities
                .iter()
                .copied()
                .fold(base, u8::max)
                .min(OWNER - 1);
        }
        let counted = track
            .iter()
            .filter(|(indicator, weight)| failed.contains(indicator) == (*weight < 0));
        let mut sum = counted.fold(i16::from(base), |sum, (_, weight)| sum + weight);
        for (indicator, weight) in track {
            let has_loss = matches!(indicator, Indicator::Service(port) if losses.contains(port));
            if has_loss && !failed.contains(indicator) {
                sum -= weight.abs() / BACKENDS as i16;
            }
        }
        sum.clamp(1, 254)
    }
}

impl Moment<'_> {
    pub(super) fn is_eligible(&self, node: usize) -> bool {
        self.eligible[node] == Some(true)
    }
}

impl Failures {
    pub(super) fn only_on_holder(&self) -> impl Iterator<Item = Indicator> {
        self.holder
            .iter()
            .copied()
            .filter(|indicator| !self.challenger.contains(indicator))
    }

    pub(super) fn only_on_challenger(&self) -> impl Iterator<Item = Indicator> {
        self.challenger
            .iter()
            .copied()
            .filter(|indicator| !self.holder.contains(indicator))
    }

    /// How many more faults the holder has than the challenger. A tracked check is no fault.
    pub(super) fn lead(&self) -> isize {
        let faults = |indicators: &[Indicator]| {
            indicators
                .iter()
                .filter(|indicator| !indicator.is_check())
                .count() as isize
        };
        faults(&self.holder) - faults(&self.challenger)
    }

    /// Whether the challenger has fewer faults, and passes each tracked check that the holder passes.
    pub(super) fn is_challenger_healthier(&self) -> bool {
        self.lead() > 0 && !self.is_replica
    }
}
