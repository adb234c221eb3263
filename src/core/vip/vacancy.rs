//! The vacancy check: is a VIP's address free, or does its silent or unknown holder still have it?
//!
//! The node sends ARP or ND probes for the address, and queries to the daemon of the suspected holder, whose answer is an
//! advertisement and ends the check (`transitions`). The address is free when enough probes in a row have stayed unanswered.
//! With more packet loss more probes are needed.
//!
//! The cost does not grow with the number of nodes. Each candidate begins in its slot (`ranking`), and sends nothing before, or while
//! a better one is at work. Probes go to the holder's link-layer address. Only the last few are broadcasts: they find a machine that has the
//! address without this node's knowledge, and switches limit their rate.
//!
//! A probe counts only after the guard has confirmed it. The guard reads all replies before it confirms the next probe,
//! so a guard that gets no CPU time can't make an answered probe look unanswered.
//!
//! Two nodes that don't receive each other's messages can check the same address at the same time. Each then receives the
//! other's ARP or ND probes. The standards let both give up (RFC 5227 section 2.1.1, RFC 4862 section 5.4.3), and no node would
//! hold the VIP. Here the one with the lower link-layer address goes first. The other one waits until the first has stopped
//! its probes and had the time to add the address. Only its probes after that count. Machines that go first are
//! *competitors* (`ranking`). The wait for them is limited, because any machine can send probes.
//!
//! Without ARP and ND probes (`probe = "none"`) the queries begin when a dead holder's address must be gone: until the time
//! for which a holder keeps a VIP without renewing it, and the lifetime of the address in its kernel, have passed. A node that
//! has received no member's advertisement lately has nothing else to notice a live holder by, so it also waits for several.

use std::time::Duration;

use super::ranking::delay_of;
use crate::guard::ProbeTarget;
use crate::ids::MemberId;
use crate::members::{MAX_LOSS, probes_needed};
use crate::message::Mac;
use crate::settings::ProbeMethod;
use crate::time::Time;
use crate::timing::Timing;

/// How many advertisements of an unknown holder may be lost in a row, if this node can send neither probes nor queries.
const LOST_ADVERTISEMENTS: u32 = 16;
/// If n probes were sent before an answer came, the address counts as free only after this many times n unanswered
/// probes.
const LOSS_FACTOR: u32 = 8;
/// This many unanswered probes go to one machine, before broadcasts follow.
const UNICAST_PROBES: u32 = 7;
/// The time between two probes while the address answers.
const ANSWERED_INTERVAL: Duration = Duration::from_millis(10);
/// While the address answers, a query goes with one of this many probes. More would fill the socket of a late daemon.
const PROBES_PER_QUERY: u32 = 8;
/// The time between two probes while the address is free, and this node waits for votes.
const FREE_INTERVAL: Duration = Duration::from_millis(250);
/// Gives the candidate before this one time to advertise that it has acquired the VIP.
const ADVERTISEMENT_TIME: Duration = Duration::from_millis(10);
/// The longest wait for each competitor, unless the address answers again in between. A node has more competitors than those before
/// it, so their waits don't end together.
const WAIT_PER_COMPETITOR: Duration = Duration::from_secs(1);
/// The longest wait for all competitors together. Their addresses can be forged.
const MAX_WAIT: Duration = Duration::from_secs(4);
/// A probe that the guard hasn't confirmed within this time is requested again.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_millis(50);

/// The time between two probes, for a given advertisement interval.
pub(super) fn probe_interval(advertisement_interval: Duration) -> Duration {
    let is_fast = advertisement_interval <= Duration::from_millis(20);
    Duration::from_micros(if is_fast { 750 } else { 2500 })
}

/// A vacancy check of one VIP.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct VacancyCheck {
    /// The suspected holder, if one is known.
    pub(super) holder: Option<MemberId>,
    method: ProbeMethod,
    pub(super) started_at: Time,
    phase: Phase,
    /// When the next probe is due, or when a postponed check reads the reports again.
    due_at: Time,
    /// Requested probes.
    probes: u32,
    /// How many probes have to stay unanswered, by the latest conditions.
    required: u32,
    /// Confirmed probes since the last answer. The latest one may still be answered.
    unanswered: u32,
    /// Unanswered probes, including those that were repeated because of stalls.
    all_unanswered: u32,
    last_confirmed_at: Option<Time>,
    /// The highest number of probes from one answer to the next. Those before the last one were lost.
    most_lost: u32,
    /// Since when no answer has come.
    silent_since: Time,
    responders: Responders,
    /// How long answers count without an ICMP reply: until a dead node's lease has ended.
    credible_for: Duration,
    /// The answers of machines that are not known as members count, too.
    counts_strangers: bool,
    /// When the first answer came from a member's link-layer address.
    member_answered_at: Option<Time>,
    /// When the first answer came from a machine outside the cluster.
    stranger_answered_at: Option<Time>,
    competition: Option<Competition>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// Another node is at work, or reports a holder.
    Postponed,
    /// The better candidates have their slots from this time on.
    Waiting(Time),
    /// The probes have begun, with this many better candidates.
    Probing(u32),
}

/// The probes of competitors that go first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Competition {
    first_probe_at: Time,
    /// The most competitors that have probed together.
    competitors: usize,
    /// Until when a competitor can add the address.
    ends_at: Time,
    /// This node's confirmed probes since then.
    later_probes: u32,
}

/// What the length of a vacancy check depends on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Conditions {
    pub(super) timing: Timing,
    /// Datagrams lost in one direction, per thousand.
    pub(super) packet_loss: u32,
    /// Fewer nodes are alive than configured. A missing one may hold the VIP, and its packet loss is unknown.
    pub(super) members_missing: bool,
    /// This node has started or stalled lately. An unknown link-layer address can be that of a node that it has not received yet.
    pub(super) holder_may_be_unknown: bool,
    /// Candidates that acquire the VIP before this node.
    pub(super) better_candidates: u32,
    /// How long each of them may need to acquire all VIPs.
    pub(super) acquisition_time: Duration,
    /// How long after a node's decision its guard can add the address.
    pub(super) new_hold: Duration,
}

/// The machines that have answered for the address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Responders {
    None,
    One(Mac),
    Several,
}

impl VacancyCheck {
    /// Starts a check. Without a known `holder` it shows whether the VIP is held at all.
    pub(super) fn new(holder: Option<MemberId>, method: ProbeMethod, now: Time) -> Self {
        Self {
            holder,
            method,
            started_at: now,
            phase: Phase::Waiting(now),
            due_at: now,
            probes: 0,
            required: u32::MAX,
            unanswered: 0,
            all_unanswered: 0,
            last_confirmed_at: None,
            most_lost: 0,
            silent_since: now,
            responders: Responders::None,
            credible_for: Duration::MAX,
            counts_strangers: true,
            member_answered_at: None,
            stranger_answered_at: None,
            competition: None,
        }
    }

    /// Continues with another method after a reload.
    pub(super) fn set_method(&mut self, method: ProbeMethod) {
        if self.method != method {
            // The probes so far were of another kind.
            self.method = method;
            self.stop_probing(Phase::Waiting(self.started_at));
        }
    }

    /// The probes so far say nothing about the time without probes: another node can acquire the VIP in it.
    fn stop_probing(&mut self, phase: Phase) {
        (self.phase, self.responders) = (phase, Responders::None);
        (self.unanswered, self.all_unanswered) = (0, 0);
    }

    /// When the next probe is due.
    pub(super) fn deadline(&self) -> Time {
        self.due_at
    }

    /// Whether a probe is due. It counts as requested.
    pub(super) fn take_probe(&mut self, conditions: Conditions, now: Time) -> bool {
        let has_lost_place =
            matches!(self.phase, Phase::Probing(better) if conditions.better_candidates > better);
        if has_lost_place || self.is_postponed() {
            self.stop_probing(Phase::Waiting(now));
        }
        if let Phase::Waiting(since) = self.phase {
            self.due_at = self.begins_at(since, conditions);
        }
        if now < self.due_at {
            return false;
        }
        (self.phase, self.probes) =
            (Phase::Probing(conditions.better_candidates), self.probes.wrapping_add(1));
        self.credible_for = conditions.timing.longest_lease();
        // The answer of a machine outside the cluster says nothing about a known holder. But an unknown node can have replaced
        // that holder meanwhile, and be late itself now.
        self.counts_strangers = self.holder.is_none() || conditions.holder_may_be_unknown;
        match self.method {
            // Usually the guard's confirmation comes first and schedules the next probe.
            ProbeMethod::Arp => self.due_at = now + CONFIRMATION_TIMEOUT,
            ProbeMethod::Timeout => self.probe_confirmed(conditions, now),
        }
        true
    }

    /// Where the next probe goes. `holder` is the link-layer address of the suspected holder.
    pub(super) fn target(&self, holder: Option<Mac>) -> ProbeTarget {
        let mac = if let Responders::One(mac) = self.responders { Some(mac) } else { holder };
        let is_doubtful = self.unanswered >= UNICAST_PROBES || self.responders == Responders::Several;
        ProbeTarget { mac, is_broadcast: mac.is_none() || is_doubtful }
    }

    /// Whether a query to the suspected holder goes with the next probe.
    pub(super) fn needs_query(&self) -> bool {
        !self.has_just_answered() || self.probes.is_multiple_of(PROBES_PER_QUERY)
    }

    /// The guard has read all replies so far and sent one more probe.
    pub(super) fn probe_confirmed(&mut self, conditions: Conditions, now: Time) {
        if !self.is_probing() {
            return;
        }
        let interval = probe_interval(conditions.timing.interval);
        // A guard that stood still sends all requested probes at once. They count as one: no answer can come in between.
        if let Some(last) = self.last_confirmed_at.filter(|last| now.since(*last) < interval) {
            self.due_at = last + interval;
            return;
        }
        self.last_confirmed_at = Some(now);
        self.unanswered = self.unanswered.saturating_add(1);
        self.all_unanswered = self.all_unanswered.saturating_add(1);
        self.required = self.required_probes(conditions);
        if let Some(competition) = self.competition.as_mut().filter(|competition| now >= competition.ends_at)
        {
            competition.later_probes = competition.later_probes.saturating_add(1);
        }
        self.due_at = match self.competition {
            _ if self.is_free() => now + FREE_INTERVAL,
            Some(Competition { ends_at, .. }) if now < ends_at => ends_at.min(now + ANSWERED_INTERVAL),
            _ if self.has_just_answered() => now + ANSWERED_INTERVAL,
            _ => now + interval,
        };
    }

    /// Whether enough probes have stayed unanswered since the last answer, and since the wait for competitors.
    pub(super) fn is_free(&self) -> bool {
        self.unanswered > self.required
            && self.competition.is_none_or(|competition| competition.later_probes > self.required)
    }

    pub(super) fn is_probing(&self) -> bool {
        matches!(self.phase, Phase::Probing(_))
    }

    pub(super) fn is_postponed(&self) -> bool {
        self.phase == Phase::Postponed
    }

    /// Sends nothing for now. With the next [`take_probe`](Self::take_probe) the slots of the better candidates begin again.
    pub(super) fn postpone(&mut self, conditions: Conditions, now: Time) {
        self.stop_probing(Phase::Postponed);
        self.due_at = now + self.delay(conditions).max(ANSWERED_INTERVAL);
    }

    /// A machine answered for the address, and it isn't this one. `by_ip`: the address has answered an ICMP echo request as well.
    pub(super) fn address_answered(&mut self, mac: Mac, is_member: bool, by_ip: bool, now: Time) {
        if !self.is_probing() {
            // An announcement ends the silence. Only the answers to this node's own probes show whether the address stays in use.
            if is_member {
                self.silent_since = now;
            }
            return;
        }
        let first_answer =
            if is_member { &mut self.member_answered_at } else { &mut self.stranger_answered_at };
        let answered_since = *first_answer.get_or_insert(now);
        // A dead node's kernel answers ARP requests until the address has expired. A machine that answers for longer has to prove by an
        // ICMP reply that it really uses the address.
        let is_credible = by_ip || now.since(answered_since) < self.credible_for;
        if is_credible && (is_member || self.counts_strangers) {
            self.most_lost = self.most_lost.max(self.unanswered);
            self.responders = match self.responders {
                Responders::None => Responders::One(mac),
                Responders::One(known) if known == mac => Responders::One(mac),
                Responders::One(_) | Responders::Several => Responders::Several,
            };
            (self.unanswered, self.all_unanswered, self.silent_since, self.competition) = (0, 0, now, None);
            self.due_at = self.due_at.min(now + CONFIRMATION_TIMEOUT);
        }
    }

    /// So many competitors have just sent a probe. Returns whether they are the first ones of this check.
    pub(super) fn competitors_probed(&mut self, count: usize, conditions: Conditions, now: Time) -> bool {
        let before = self.competition;
        let first_probe_at = before.map_or(now, |before| before.first_probe_at);
        let competitors = before.map_or(count, |before| before.competitors.max(count));
        let longest_wait = WAIT_PER_COMPETITOR.saturating_mul(competitors as u32).min(MAX_WAIT);
        let ends_at = (now + conditions.new_hold).min(first_probe_at + longest_wait);
        if now < ends_at {
            self.competition = Some(Competition { first_probe_at, competitors, ends_at, later_probes: 0 });
            self.due_at = self.due_at.min(now + ANSWERED_INTERVAL);
        }
        before.is_none()
    }

    /// Whether the address has answered lately: at most half of the required probes have stayed unanswered since.
    pub(super) fn is_answered(&self) -> bool {
        self.responders != Responders::None && self.unanswered * 2 <= self.required
    }

    /// Whether a machine other than `except` has answered lately.
    pub(super) fn is_answered_except_by(&self, except: Option<Mac>) -> bool {
        let only_by_except = except.is_some_and(|mac| self.responders == Responders::One(mac));
        self.is_answered() && !only_by_except
    }

    /// Whether the last probe was answered whose answer was due.
    fn has_just_answered(&self) -> bool {
        self.responders != Responders::None && self.unanswered <= 1
    }

    /// Discards the results, but not the observed packet loss.
    pub(super) fn restart(&mut self, now: Time) {
        self.repeat_probes(now);
        (self.silent_since, self.responders, self.competition) = (now, Responders::None, None);
        (self.member_answered_at, self.stranger_answered_at, self.all_unanswered) = (None, None, 0);
        if self.method == ProbeMethod::Timeout {
            self.phase = Phase::Waiting(now);
        }
    }

    /// Discards the unanswered probes. The time that passed in silence still counts.
    pub(super) fn repeat_probes(&mut self, now: Time) {
        (self.unanswered, self.due_at) = (0, now);
    }

    /// Whether the check would have ended, if stalls had not interrupted it again and again.
    pub(super) fn is_overdue(&self) -> bool {
        self.all_unanswered > self.unanswered.max(self.required)
    }

    /// Lets the probes before the stalls count. One more follows.
    pub(super) fn count_all_probes(&mut self) {
        self.unanswered = self.unanswered.max(self.required);
    }

    /// When this node sends its first probe, if the slots count from `since`.
    fn begins_at(&self, since: Time, conditions: Conditions) -> Time {
        let first_slot = match self.method {
            ProbeMethod::Arp => since,
            ProbeMethod::Timeout => since.max(self.silent_since + self.required_silence(conditions)),
        };
        first_slot + self.delay(conditions)
    }

    /// The wait for the better candidates. In one slot a candidate completes its check, and its claim arrives.
    fn delay(&self, conditions: Conditions) -> Duration {
        let slot = probe_interval(conditions.timing.interval) * self.required_probes(conditions)
            + ADVERTISEMENT_TIME.max(conditions.acquisition_time);
        delay_of(conditions.better_candidates, slot)
    }

    /// How long nothing may be received from a holder, if the address can't be probed.
    fn required_silence(&self, conditions: Conditions) -> Duration {
        let holder_is_gone = conditions.timing.longest_leftover();
        let knows_no_member = self.holder.is_none() && conditions.packet_loss == MAX_LOSS;
        if knows_no_member {
            holder_is_gone.max(conditions.timing.interval * LOST_ADVERTISEMENTS)
        } else {
            holder_is_gone
        }
    }

    /// How many probes have to stay unanswered.
    fn required_probes(&self, conditions: Conditions) -> u32 {
        let required = match (self.holder, self.method) {
            // An ARP probe and a peer query would both have to be lost.
            (Some(_), ProbeMethod::Arp) => probes_needed(conditions.packet_loss, 2),
            // Only peer queries are sent.
            (Some(_), ProbeMethod::Timeout) => probes_needed(conditions.packet_loss, 1),
            // No holder is known that could answer a query.
            (None, _) if conditions.members_missing => probes_needed(MAX_LOSS, 1),
            (None, _) => probes_needed(conditions.packet_loss, 1),
        };
        // The loss towards this address can be higher than the measured one, or have started just now.
        let by_observed_loss = (self.most_lost * LOSS_FACTOR).min(probes_needed(MAX_LOSS, 2));
        required.max(by_observed_loss)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_millis(100);
    const START: Time = Time::from_nanos(1_000_000_000);
    const HOLDER: Option<MemberId> = Some(MemberId(1));
    const TIMING: Timing = Timing { interval: INTERVAL, hang_timeout: Duration::from_millis(250) };
    const NO_LOSS: Conditions = Conditions {
        timing: TIMING,
        packet_loss: 0,
        members_missing: false,
        holder_may_be_unknown: false,
        better_candidates: 0,
        acquisition_time: Duration::ZERO,
        new_hold: Duration::from_millis(260),
    };

    fn check(holder: Option<MemberId>, method: ProbeMethod) -> VacancyCheck {
        VacancyCheck::new(holder, method, START)
    }

    #[derive(Debug, PartialEq)]
    enum Step {
        Wait,
        Probe,
        Acquire,
    }

    /// What the state machine of the VIP does with a check.
    fn step(check: &mut VacancyCheck, conditions: Conditions, now: Time) -> Step {
        if check.is_free() {
            Step::Acquire
        } else if check.take_probe(conditions, now) {
            Step::Probe
        } else {
            Step::Wait
        }
    }

    /// An answer to a probe.
    #[derive(Debug, Clone, Copy)]
    struct Answer {
        by_member: bool,
        by_ip: bool,
    }

    const MEMBER_BY_ARP: Answer = Answer { by_member: true, by_ip: false };
    const MEMBER_BY_IP: Answer = Answer { by_member: true, by_ip: true };
    const STRANGER_BY_ARP: Answer = Answer { by_member: false, by_ip: false };
    const STRANGER_BY_IP: Answer = Answer { by_member: false, by_ip: true };

    /// Runs a check with a guard that confirms every probe at once. `answer` gets the number of the probe. Returns how
    /// long the check took, or `None` if it didn't end within 10 s.
    fn duration(
        holder: Option<MemberId>,
        conditions: Conditions,
        mut answer: impl FnMut(u32) -> Option<Answer>,
    ) -> Option<Duration> {
        let mut check = check(holder, ProbeMethod::Arp);
        let (mut now, mut probes) = (START, 0);
        while now.since(START) < Duration::from_secs(10) {
            match step(&mut check, conditions, now) {
                Step::Acquire => return Some(now.since(START)),
                Step::Probe => {
                    if let Some(Answer { by_member, by_ip }) = answer(probes) {
                        check.address_answered(Mac::default(), by_member, by_ip, now);
                    }
                    probes += 1;
                    check.probe_confirmed(conditions, now);
                }
                Step::Wait => now = check.deadline(),
            }
        }
        None
    }

    fn is_about_the_longest_lease(duration: Duration) -> bool {
        duration >= TIMING.longest_lease() && duration < TIMING.longest_lease() + Duration::from_millis(200)
    }

    #[test]
    fn an_address_is_free_after_ten_unanswered_probes() {
        assert_eq!(duration(HOLDER, NO_LOSS, |_| None), Some(Duration::from_millis(25)));
    }

    #[test]
    fn twice_as_many_candidates_begin_in_each_slot_and_in_their_order() {
        let with =
            |better_candidates| duration(HOLDER, Conditions { better_candidates, ..NO_LOSS }, |_| None);
        let ends: Vec<Duration> = (0..64).filter_map(with).collect();
        assert_eq!([0, 1, 3, 7, 63].map(|better| ends[better].as_millis()), [25, 60, 95, 130, 235]);
        assert!(ends.is_sorted_by(|a, b| a < b));
    }

    #[test]
    fn only_the_last_probes_to_a_known_holder_are_broadcasts() {
        let (mut check, mut now, mut broadcasts) = (check(HOLDER, ProbeMethod::Arp), START, Vec::new());
        while step(&mut check, NO_LOSS, now) == Step::Probe {
            broadcasts.push(check.target(Some(Mac([2; 6]))).is_broadcast);
            assert!(check.target(None).is_broadcast);
            check.probe_confirmed(NO_LOSS, now);
            now = check.deadline();
        }
        assert_eq!(broadcasts, [&[false; 7][..], &[true; 4]].concat());
    }

    #[test]
    fn an_address_is_never_free_while_its_holder_answers() {
        assert_eq!(duration(HOLDER, NO_LOSS, |_| Some(MEMBER_BY_IP)), None);
        let every_tenth = |probe| (probe % 10 == 9).then_some(MEMBER_BY_IP);
        assert_eq!(duration(HOLDER, NO_LOSS, every_tenth), None);
    }

    #[test]
    fn arp_replies_alone_count_for_as_long_as_a_lease_can_last() {
        let by_holder = duration(HOLDER, NO_LOSS, |_| Some(MEMBER_BY_ARP)).expect("the check ends");
        assert!(is_about_the_longest_lease(by_holder), "{by_holder:?}");
        let by_stranger = duration(None, NO_LOSS, |_| Some(STRANGER_BY_ARP)).expect("the check ends");
        assert!(is_about_the_longest_lease(by_stranger), "{by_stranger:?}");
    }

    #[test]
    fn an_address_that_answers_by_ip_is_in_use_even_by_a_stranger() {
        assert_eq!(duration(None, NO_LOSS, |_| Some(STRANGER_BY_IP)), None);
    }

    #[test]
    fn answers_of_a_stranger_do_not_count_when_the_holder_is_known() {
        assert_eq!(duration(HOLDER, NO_LOSS, |_| Some(STRANGER_BY_ARP)), Some(Duration::from_millis(25)));
    }

    #[test]
    fn answers_of_a_stranger_count_when_an_unknown_node_may_have_replaced_the_holder() {
        let conditions = Conditions { holder_may_be_unknown: true, ..NO_LOSS };
        assert_eq!(duration(HOLDER, conditions, |_| Some(STRANGER_BY_IP)), None);
        let by_arp = duration(HOLDER, conditions, |_| Some(STRANGER_BY_ARP));
        assert!(by_arp.is_some_and(|time| time >= TIMING.longest_lease()), "{by_arp:?}");
    }

    #[test]
    fn a_check_ends_as_soon_after_the_last_answer_however_long_it_has_lasted() {
        for answered in [21, 500] {
            let answer = |probe| (probe < answered).then_some(MEMBER_BY_IP);
            let expected = ANSWERED_INTERVAL * answered + Duration::from_micros(2500) * 9;
            assert_eq!(duration(HOLDER, NO_LOSS, answer), Some(expected));
        }
    }

    #[test]
    fn more_packet_loss_requires_more_probes_also_for_the_better_candidates() {
        for (holder, better_candidates, expected) in [
            (HOLDER, 0, 28 * 2500),
            (HOLDER, 1, (28 + 28) * 2500 + 10_000),
            // Without a known holder there is only one kind of probe.
            (None, 0, 55 * 2500),
        ] {
            let conditions = Conditions { packet_loss: 300, better_candidates, ..NO_LOSS };
            assert_eq!(duration(holder, conditions, |_| None), Some(Duration::from_micros(expected)));
        }
    }

    #[test]
    fn unanswered_probes_before_an_answer_require_more_probes() {
        let seventh = |probe| (probe == 6).then_some(MEMBER_BY_ARP);
        assert_eq!(
            duration(HOLDER, NO_LOSS, seventh),
            Some(Duration::from_micros((6 + 6 * 8 - 1) * 2500 + 10_000))
        );
    }

    /// Runs a check whose guard reports a competitor until `last_probe`, and confirms nothing during `guard_stall`. All times are
    /// milliseconds since the start. Returns how much longer the check took than one without a competitor.
    fn delay_by_competitor(last_probe: u128, guard_stall: std::ops::Range<u128>) -> u128 {
        let mut check = check(None, ProbeMethod::Arp);
        let mut now = START;
        loop {
            let time = now.since(START).as_millis();
            match step(&mut check, NO_LOSS, now) {
                Step::Acquire => return time - duration(None, NO_LOSS, |_| None).unwrap().as_millis(),
                Step::Probe if guard_stall.contains(&time) => {}
                Step::Probe => {
                    check.probe_confirmed(NO_LOSS, now);
                    if time <= last_probe {
                        assert_eq!(check.competitors_probed(1, NO_LOSS, now), time == 0);
                    }
                }
                Step::Wait => now = check.deadline(),
            }
        }
    }

    #[test]
    fn a_check_waits_until_a_competitor_can_no_longer_add_the_address_but_not_longer_than_a_second() {
        for (last_probe, expected) in [(0, 260), (402, 662), (10_000, 1000)] {
            assert_eq!(delay_by_competitor(last_probe, 0..0), expected, "last probe at {last_probe} ms");
        }
    }

    #[test]
    fn a_late_guard_does_not_make_a_competitor_seem_silent() {
        assert_eq!(delay_by_competitor(400, 300..800), 802);
    }

    #[test]
    fn without_arp_probes_the_check_lasts_as_long_as_a_hold_and_a_lease_or_several_advertisements() {
        let alone = Conditions { packet_loss: MAX_LOSS, ..NO_LOSS };
        let second = Duration::from_secs(1);
        for (holder, interval, conditions, expected) in [
            (HOLDER, INTERVAL, NO_LOSS, 4850),
            (HOLDER, second, alone, 4850),
            (None, second, NO_LOSS, 4850),
            (None, INTERVAL, alone, 4850),
            (None, second, alone, 16_000),
        ] {
            let conditions = Conditions { timing: Timing { interval, ..TIMING }, ..conditions };
            let mut check = check(holder, ProbeMethod::Timeout);
            let mut now = START;
            while step(&mut check, conditions, now) != Step::Acquire {
                assert!(check.probes == 0 || now.since(START).as_millis() >= expected);
                now = if check.is_free() { now } else { check.deadline() };
            }
            let queries = Duration::from_micros(2500) * check.required;
            assert_eq!((now - queries).since(START).as_millis(), expected);
        }
    }

    #[test]
    fn answers_of_a_node_that_has_resigned_are_ignored_but_not_those_of_another_node() {
        let (resigned, suspect) = (Mac([1; 6]), Mac([2; 6]));
        let mut check = check(HOLDER, ProbeMethod::Arp);
        assert!(check.take_probe(NO_LOSS, START) && !check.is_answered_except_by(Some(resigned)));
        check.address_answered(resigned, true, false, START);
        assert!(check.is_answered() && check.is_answered_except_by(Some(suspect)));
        assert!(!check.is_answered_except_by(Some(resigned)));
        check.address_answered(suspect, true, false, START);
        check.address_answered(resigned, true, false, START);
        assert!(check.is_answered_except_by(Some(resigned)));
    }

    #[test]
    fn probes_that_a_guard_sends_all_at_once_count_as_one() {
        let mut check = check(HOLDER, ProbeMethod::Arp);
        let mut now = START;
        for _ in 0..10 {
            assert_eq!(step(&mut check, NO_LOSS, now), Step::Probe);
            now = check.deadline();
        }
        (0..10).for_each(|_| check.probe_confirmed(NO_LOSS, now));
        assert_ne!(step(&mut check, NO_LOSS, now), Step::Acquire);
    }

    #[test]
    fn probes_from_before_a_stall_count_later_but_not_those_from_before_another_nodes_turn() {
        for is_postponed in [false, true] {
            let (mut check, mut now) = (check(HOLDER, ProbeMethod::Arp), START);
            while step(&mut check, NO_LOSS, now) == Step::Probe {
                check.probe_confirmed(NO_LOSS, now);
                now = check.deadline();
            }
            if is_postponed {
                check.postpone(NO_LOSS, now);
            }
            check.repeat_probes(now);
            assert_eq!(check.is_overdue(), !is_postponed);
        }
    }

    #[test]
    fn probes_that_the_guard_does_not_confirm_do_not_count() {
        let mut check = check(None, ProbeMethod::Arp);
        let mut now = START;
        for _ in 0..100 {
            assert_ne!(step(&mut check, NO_LOSS, now), Step::Acquire);
            now = check.deadline();
        }
    }
}
