//! The vacancy check: is a VIP's address free, or does its silent or unknown holder still have it?
//!
//! The node sends ARP or ND probes for the address, and queries to the daemon of the suspected holder, whose answer is an
//! advertisement and ends the check (`transitions`). The address is free when enough probes in a row have stayed unanswered.
//! With more packet loss more probes are needed.
//!
//! A probe counts only after the guard has confirmed it. The guard reads all replies before it confirms the next probe,
//! so a guard that gets no CPU time can't make an answered probe look unanswered.
//!
//! Two nodes that don't receive each other's messages can check the same address at the same time. Each then receives the
//! other's ARP or ND probes. The standards let both give up (RFC 5227 section 2.1.1, RFC 4862 section 5.4.3), and no node would
//! hold the VIP. Here the one with the lower link-layer address goes first. The other one waits until its probes have stopped,
//! and continues to probe: if the address is in use by then, it gets an answer.
//!
//! Without ARP and ND probes (`probe = "none"`) the check lasts until a dead holder's address must be gone: until the time
//! for which a holder keeps a VIP without renewing it, and the lifetime of the address in its kernel, have passed. A node that
//! has received no member's advertisement lately has nothing else to notice a live holder by, so it also waits for several.

use std::time::Duration;

use crate::ids::MemberId;
use crate::members::{MAX_LOSS, probes_needed};
use crate::message::Mac;
use crate::settings::ProbeMethod;
use crate::time::Time;
use crate::timing::{LONGEST_HOLD, LONGEST_LEASE};

/// How many advertisements of an unknown holder may be lost in a row, if this node can send neither probes nor queries.
const LOST_ADVERTISEMENTS: u32 = 16;
/// If n probes were sent before an answer came, the address counts as free only after this many times n unanswered
/// probes.
const LOSS_FACTOR: u32 = 8;
/// After this many probes the check slows down.
const FAST_PROBES: u32 = 200;
/// The time between two probes of a check that has slowed down.
const SLOW_INTERVAL: Duration = Duration::from_millis(20);
/// When an address stops answering a slow check, the required probes are sent within this time if possible.
const SLOW_CHECK: Duration = Duration::from_millis(200);
/// For this long after the last answer, a check that has slowed down sends its probes faster.
const FAST_PROBE_WINDOW: Duration = Duration::from_secs(1);
/// Gives the candidate before this one time to advertise that it has acquired the VIP.
const ADVERTISEMENT_TIME: Duration = Duration::from_millis(10);
/// A competitor that has sent no probe for this long has acquired the address, or has stopped. In a check that has slowed
/// down, this is the time of five probes.
const COMPETITOR_SILENCE: Duration = Duration::from_millis(100);
/// Any machine can send probes. So all competitors together delay an acquisition by this time at most, unless the address
/// answers again in between.
const LONGEST_COMPETITION: Duration = Duration::from_secs(1);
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
    advertisement_interval: Duration,
    probe_interval: Duration,
    next_probe_at: Time,
    /// Requested probes.
    pub(super) probes: u32,
    /// Confirmed probes since the last answer. The latest one may still be answered.
    unanswered: u32,
    last_confirmed_at: Option<Time>,
    /// The highest number of probes from one answer to the next. Those before the last one were lost.
    most_lost: u32,
    /// Since when no answer has come.
    pub(super) silent_since: Time,
    /// Since when enough probes have stayed unanswered.
    free_since: Option<Time>,
    responders: Responders,
    /// When the first answer came from a member's link-layer address.
    member_answered_at: Option<Time>,
    /// When the first answer came from a machine outside the cluster.
    stranger_answered_at: Option<Time>,
    competition: Option<Competition>,
}

/// The probes of competitors that go first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Competition {
    first_probe_at: Time,
    last_probe_at: Time,
}

impl Competition {
    /// Until when this node waits.
    fn ends_at(self) -> Time {
        (self.last_probe_at + COMPETITOR_SILENCE).min(self.first_probe_at + LONGEST_COMPETITION)
    }
}

/// What the length of a vacancy check depends on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Conditions {
    /// Datagrams lost in one direction, per thousand.
    pub(super) packet_loss: u32,
    /// Fewer nodes are alive than configured. A missing one may hold the VIP, and its packet loss is unknown.
    pub(super) members_missing: bool,
    /// Candidates that acquire the VIP before this node.
    pub(super) better_candidates: u32,
    /// How long each of them may need to acquire all VIPs.
    pub(super) acquisition_time: Duration,
}

/// The machines that have answered for the address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Responders {
    None,
    One(Mac),
    Several,
}

/// What has to happen next in a vacancy check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    /// Nothing before the next deadline.
    Wait,
    /// Send one more probe.
    Probe,
    /// The address is free, and it is this node's turn.
    Acquire,
}

impl VacancyCheck {
    /// Starts a check. Without a known `holder` it shows whether the VIP is held at all.
    pub(super) fn new(
        holder: Option<MemberId>,
        method: ProbeMethod,
        advertisement_interval: Duration,
        now: Time,
    ) -> Self {
        Self {
            holder,
            method,
            started_at: now,
            advertisement_interval,
            probe_interval: probe_interval(advertisement_interval),
            next_probe_at: now,
            probes: 0,
            unanswered: 0,
            last_confirmed_at: None,
            most_lost: 0,
            silent_since: now,
            free_since: None,
            responders: Responders::None,
            member_answered_at: None,
            stranger_answered_at: None,
            competition: None,
        }
    }

    /// Continues with another method after a reload.
    pub(super) fn set_method(&mut self, method: ProbeMethod) {
        if self.method != method {
            self.method = method;
            // These were probes of another kind.
            (self.unanswered, self.free_since) = (0, None);
        }
    }

    /// When [`step`](Self::step) is due.
    pub(super) fn deadline(&self, conditions: Conditions) -> Time {
        self.turn_at(conditions).map_or(self.next_probe_at, |turn_at| turn_at.min(self.next_probe_at))
    }

    /// Decides what to do now.
    pub(super) fn step(&mut self, conditions: Conditions, now: Time) -> Step {
        if self.turn_at(conditions).is_some_and(|turn_at| now >= turn_at) {
            return Step::Acquire;
        }
        if now < self.next_probe_at {
            return Step::Wait;
        }
        self.probes = self.probes.saturating_add(1);
        match self.method {
            // Usually the guard's confirmation comes first and schedules the next probe.
            ProbeMethod::Arp => self.next_probe_at = now + CONFIRMATION_TIMEOUT,
            ProbeMethod::Timeout => self.probe_confirmed(conditions, now),
        }
        Step::Probe
    }

    /// The guard has read all replies so far and sent one more probe.
    pub(super) fn probe_confirmed(&mut self, conditions: Conditions, now: Time) {
        // A guard that stood still sends all requested probes at once. They count as one: no answer can come in between.
        if let Some(last) = self.last_confirmed_at
            && now.since(last) < self.probe_interval
        {
            self.next_probe_at = last + self.probe_interval;
            return;
        }
        self.last_confirmed_at = Some(now);
        self.unanswered = self.unanswered.saturating_add(1);
        self.next_probe_at = now + self.pause(conditions, now);
        let has_waited = match self.method {
            ProbeMethod::Arp => true,
            ProbeMethod::Timeout => now.since(self.silent_since) >= self.required_silence(conditions),
        };
        if has_waited && self.unanswered > self.required_probes(conditions) && self.free_since.is_none() {
            self.free_since = Some(now);
        }
    }

    /// A machine answered for the address, and it isn't this one. `by_ip`: the address has answered an ICMP echo request as well.
    pub(super) fn address_answered(&mut self, mac: Mac, is_member: bool, by_ip: bool, now: Time) {
        let first_answer =
            if is_member { &mut self.member_answered_at } else { &mut self.stranger_answered_at };
        let answered_since = *first_answer.get_or_insert(now);
        // A dead node's kernel answers ARP requests until the address has expired. A machine that answers for longer has to prove by an
        // ICMP reply that it really uses the address.
        let is_credible = by_ip || now.since(answered_since) < LONGEST_LEASE;
        // If the holder is a known member, the answer of a machine outside the cluster says nothing about it.
        if is_credible && (is_member || self.holder.is_none()) {
            self.most_lost = self.most_lost.max(self.unanswered);
            self.responders = match self.responders {
                Responders::None => Responders::One(mac),
                Responders::One(known) if known == mac => Responders::One(mac),
                Responders::One(_) | Responders::Several => Responders::Several,
            };
            self.restart_silence(now);
        }
    }

    /// A competitor that goes first has sent a probe. Returns whether it is the first one of this check.
    pub(super) fn competitor_probed(&mut self, now: Time) -> bool {
        let is_first = self.competition.is_none();
        let competition = Competition { first_probe_at: now, last_probe_at: now };
        self.competition.get_or_insert(competition).last_probe_at = now;
        is_first
    }

    /// Whether the address has answered lately: at most half of the required probes have stayed unanswered since.
    pub(super) fn is_answered(&self, conditions: Conditions) -> bool {
        self.responders != Responders::None && self.unanswered * 2 <= self.required_probes(conditions)
    }

    /// Whether a machine other than `except` has answered lately.
    pub(super) fn is_answered_except_by(&self, except: Option<Mac>, conditions: Conditions) -> bool {
        let only_by_except = except.is_some_and(|mac| self.responders == Responders::One(mac));
        self.is_answered(conditions) && !only_by_except
    }

    /// This node ran late. The check begins again, as fast as a new one.
    pub(super) fn stalled(&mut self, now: Time) {
        self.restart(now);
        self.probes = 0;
    }

    /// Discards the results, but not the observed packet loss. The check continues at its speed.
    pub(super) fn restart(&mut self, now: Time) {
        self.restart_silence(now);
        self.responders = Responders::None;
        self.member_answered_at = None;
        self.stranger_answered_at = None;
        self.next_probe_at = now;
    }

    /// Repeats the probes, because this node can't acquire the VIP yet. The time that passed in silence still counts.
    pub(super) fn repeat_probes(&mut self, now: Time) {
        self.unanswered = 0;
        self.free_since = None;
        self.next_probe_at = now;
    }

    fn restart_silence(&mut self, now: Time) {
        self.unanswered = 0;
        self.free_since = None;
        self.silent_since = now;
        self.competition = None;
    }

    /// The time until the next probe.
    fn pause(&self, conditions: Conditions, now: Time) -> Duration {
        // The latest probe may still be answered.
        let has_fallen_silent = self.responders != Responders::None
            && self.unanswered > 1
            && now.since(self.silent_since) < FAST_PROBE_WINDOW;
        if self.probes <= FAST_PROBES {
            self.probe_interval
        } else if has_fallen_silent {
            (SLOW_CHECK / self.required_probes(conditions)).clamp(self.probe_interval, SLOW_INTERVAL)
        } else {
            SLOW_INTERVAL
        }
    }

    /// How long nothing may be received from a holder, if the address can't be probed.
    fn required_silence(&self, conditions: Conditions) -> Duration {
        let holder_is_gone = LONGEST_HOLD + LONGEST_LEASE;
        let knows_no_member = self.holder.is_none() && conditions.packet_loss == MAX_LOSS;
        if knows_no_member {
            holder_is_gone.max(self.advertisement_interval * LOST_ADVERTISEMENTS)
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

    /// When this node may acquire the VIP: after a pause for each better candidate, in which that one can complete its own
    /// check, and after competitors that go first have stopped.
    fn turn_at(&self, conditions: Conditions) -> Option<Time> {
        let free_since = self.free_since?;
        let time_per_candidate = self.probe_interval * self.required_probes(conditions)
            + ADVERTISEMENT_TIME.max(conditions.acquisition_time);
        let turn_at = free_since + time_per_candidate * conditions.better_candidates;
        Some(self.competition.map_or(turn_at, |competition| turn_at.max(competition.ends_at())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_millis(100);
    const START: Time = Time::from_nanos(1_000_000_000);
    const HOLDER: Option<MemberId> = Some(MemberId(1));
    const NO_LOSS: Conditions = Conditions {
        packet_loss: 0,
        members_missing: false,
        better_candidates: 0,
        acquisition_time: Duration::ZERO,
    };

    fn check(holder: Option<MemberId>, method: ProbeMethod) -> VacancyCheck {
        VacancyCheck::new(holder, method, INTERVAL, START)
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
        answer: impl FnMut(u32) -> Option<Answer>,
    ) -> Option<Duration> {
        rest(check(holder, ProbeMethod::Arp), conditions, answer)
    }

    /// Runs the rest of a check, as `duration` does.
    fn rest(
        mut check: VacancyCheck,
        conditions: Conditions,
        mut answer: impl FnMut(u32) -> Option<Answer>,
    ) -> Option<Duration> {
        let (mut now, mut probes) = (START, 0);
        while now.since(START) < Duration::from_secs(10) {
            match check.step(conditions, now) {
                Step::Acquire => return Some(now.since(START)),
                Step::Probe => {
                    if let Some(Answer { by_member, by_ip }) = answer(probes) {
                        check.address_answered(Mac::default(), by_member, by_ip, now);
                    }
                    probes += 1;
                    check.probe_confirmed(conditions, now);
                }
                Step::Wait => now = check.deadline(conditions),
            }
        }
        None
    }

    fn is_about_the_longest_lease(duration: Duration) -> bool {
        duration >= LONGEST_LEASE && duration < LONGEST_LEASE + Duration::from_millis(200)
    }

    #[test]
    fn an_address_is_free_after_ten_unanswered_probes() {
        assert_eq!(duration(HOLDER, NO_LOSS, |_| None), Some(Duration::from_millis(25)));
    }

    #[test]
    fn each_better_candidate_has_the_time_of_one_check() {
        for (better_candidates, expected) in [(1, 60), (2, 95)] {
            let conditions = Conditions { better_candidates, ..NO_LOSS };
            assert_eq!(duration(HOLDER, conditions, |_| None), Some(Duration::from_millis(expected)));
        }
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
    fn the_probes_start_again_after_the_last_answer() {
        let first_21 = |probe| (probe < 21).then_some(MEMBER_BY_ARP);
        assert_eq!(duration(HOLDER, NO_LOSS, first_21), Some(Duration::from_millis(20 * 5 / 2 + 25)));
    }

    #[test]
    fn a_long_check_ends_soon_after_the_address_falls_silent() {
        let answered = (FAST_PROBES, 200);
        let last_answer = Duration::from_micros(2500) * answered.0 + SLOW_INTERVAL * (answered.1 - 1);
        for (members_missing, longest) in [(false, 200), (true, 350)] {
            let conditions = Conditions { members_missing, ..NO_LOSS };
            let answer = |probe| (probe < answered.0 + answered.1).then_some(STRANGER_BY_IP);
            let silence =
                duration(None, conditions, answer).expect("the check ends").saturating_sub(last_answer);
            assert!(silence <= Duration::from_millis(longest), "{silence:?}");
        }
    }

    #[test]
    fn a_long_check_is_as_fast_as_a_new_one_after_this_node_ran_late() {
        let conditions = Conditions { members_missing: true, ..NO_LOSS };
        let mut check = check(None, ProbeMethod::Arp);
        check.probes = FAST_PROBES + 100;
        check.stalled(START);
        assert_eq!(rest(check, conditions, |_| None), duration(None, conditions, |_| None));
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
        assert_eq!(duration(HOLDER, NO_LOSS, seventh), Some(Duration::from_millis((6 + 6 * 8) * 5 / 2)));
    }

    #[test]
    fn a_check_waits_until_a_competitor_has_stopped_but_not_longer_than_a_second() {
        for (probes, expected) in [(1, 100), (40, 197), (10_000, 1000)] {
            let mut check = check(None, ProbeMethod::Arp);
            let (mut now, mut sent) = (START, 0);
            loop {
                match check.step(NO_LOSS, now) {
                    Step::Acquire => break,
                    Step::Probe => {
                        check.probe_confirmed(NO_LOSS, now);
                        sent += 1;
                        if sent <= probes {
                            assert_eq!(check.competitor_probed(now), sent == 1);
                        }
                    }
                    Step::Wait => now = check.deadline(NO_LOSS),
                }
            }
            assert_eq!(now.since(START).as_millis(), expected, "{probes} probes");
        }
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
            let mut check = VacancyCheck::new(holder, ProbeMethod::Timeout, interval, START);
            let mut now = START;
            while check.step(conditions, now) != Step::Acquire {
                now = check.deadline(conditions);
            }
            let duration = now.since(START).as_millis();
            assert!((expected..expected + 50).contains(&duration), "{duration} ms instead of {expected}");
        }
    }

    #[test]
    fn answers_of_a_node_that_has_resigned_are_ignored_but_not_those_of_another_node() {
        let (resigned, suspect) = (Mac([1; 6]), Mac([2; 6]));
        let mut check = check(HOLDER, ProbeMethod::Arp);
        assert!(!check.is_answered_except_by(Some(resigned), NO_LOSS));
        check.address_answered(resigned, true, false, START);
        assert!(check.is_answered(NO_LOSS) && check.is_answered_except_by(Some(suspect), NO_LOSS));
        assert!(!check.is_answered_except_by(Some(resigned), NO_LOSS));
        check.address_answered(suspect, true, false, START);
        check.address_answered(resigned, true, false, START);
        assert!(check.is_answered_except_by(Some(resigned), NO_LOSS));
    }

    #[test]
    fn probes_that_a_guard_sends_all_at_once_count_as_one() {
        let mut check = check(HOLDER, ProbeMethod::Arp);
        let mut now = START;
        for _ in 0..10 {
            assert_eq!(check.step(NO_LOSS, now), Step::Probe);
            now = check.deadline(NO_LOSS);
        }
        (0..10).for_each(|_| check.probe_confirmed(NO_LOSS, now));
        assert_ne!(check.step(NO_LOSS, now), Step::Acquire);
    }

    #[test]
    fn probes_that_the_guard_does_not_confirm_do_not_count() {
        let mut check = check(None, ProbeMethod::Arp);
        let mut now = START;
        for _ in 0..100 {
            assert_ne!(check.step(NO_LOSS, now), Step::Acquire);
            now = check.deadline(NO_LOSS);
        }
    }
}
