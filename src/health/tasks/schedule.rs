//! When the health checks of one address begin.
//!
//! A *regular* check begins after the configured interval. An *extra* check begins earlier, because
//! the control loop has requested one. An extra check that fails is repeated until a check succeeds
//! or the address is down.
//!
//! An extra check that fails moves no regular check. An extra check that still runs when a regular
//! one is due replaces it. The core decides which results count for `rise` and `fall`.

use std::ops::Range;
use std::sync::LazyLock;
use std::time::Duration;

use tokio::time::Instant;

use chinthe_config::HealthCheck;

/// The shortest time between two extra checks of an address, however often the driver requests one.
pub(crate) const MIN_INTERVAL: Duration = Duration::from_millis(20);
/// The time from a failed extra check to the next one. An address that has refused a client gets no
/// clients until a check succeeds, and a long interval must not keep it out after a short restart.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Checks begin at multiples of this part of their interval, so that a group stays together.
const STEPS_PER_INTERVAL: u32 = 100;

/// The schedule of the health checks of one address. In each method, `is_down` is the core's verdict.
pub(super) struct Schedule<'a> {
    check: &'a HealthCheck,
    /// The check after which the regular pause has begun: its end, and whether it has succeeded.
    pause_after: Option<(Instant, bool)>,
    /// When the first check is due.
    first_at: Instant,
    /// How long the latest check took, if it has failed.
    failed_after: Option<Duration>,
    /// When the next extra check is due.
    extra_at: Option<Instant>,
    /// The earliest start of another extra check. A regular check doesn't delay it, because a
    /// hand-over waits for the extra one.
    may_repeat_at: Instant,
}

impl<'a> Schedule<'a> {
    /// The schedule of an address whose first check begins `now`.
    pub(super) fn new(check: &'a HealthCheck, now: Instant) -> Self {
        Self {
            check,
            pause_after: None,
            first_at: now,
            failed_after: None,
            extra_at: None,
            may_repeat_at: now,
        }
    }

    /// Asks for an extra check as soon as possible.
    pub(super) fn request(&mut self, now: Instant) {
        self.extra_at = Some(now.max(self.may_repeat_at));
    }

    /// Records a check that has ended. Returns whether it was an extra one.
    pub(super) fn record(&mut self, run: Range<Instant>, success: bool, is_down: bool) -> bool {
        let is_extra = run.end < self.regular_check_at(is_down);
        if success || !is_extra {
            self.pause_after = Some((run.end, success));
        }
        self.failed_after = (!success).then(|| run.end - run.start);
        if self.extra_at.take().is_some() {
            self.may_repeat_at = run.start + MIN_INTERVAL;
            if !success && !is_down {
                self.extra_at = Some(run.end + RETRY_INTERVAL);
            }
        }
        is_extra
    }

    /// When the next check begins. The time may have passed.
    pub(super) fn next_check_at(&self, is_down: bool) -> Instant {
        let regular_at = self.regular_check_at(is_down);
        let Some(extra_at) = self.extra_at else {
            return regular_at;
        };
        // An extra check that replaced the regular one would bring two failures closer together. It
        // may take as long as the last failure.
        let duration = self.failed_after.filter(|_| !is_down).unwrap_or_default();
        if extra_at + duration < regular_at {
            extra_at
        } else {
            regular_at
        }
    }

    /// A result that contradicts the verdict is confirmed soon, so that `rise` and `fall` take
    /// little time.
    fn regular_check_at(&self, is_down: bool) -> Instant {
        let Some((ended_at, success)) = self.pause_after else {
            return self.first_at;
        };
        let pause = match (is_down, success) {
            (false, true) => self.check.interval,
            (true, false) => self.check.interval_down,
            (false, false) | (true, true) => self.check.interval_fast,
        };
        end_of_pause(ended_at, pause)
    }
}

/// The step of the common schedule that is nearest to the end of a pause.
fn end_of_pause(began_at: Instant, pause: Duration) -> Instant {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    let start = *START;
    let step = (pause / STEPS_PER_INTERVAL).max(Duration::from_nanos(1));
    let latest = began_at + pause + step / 2;
    latest - Duration::from_nanos(((latest - start).as_nanos() % step.as_nanos()) as u64)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MILLISECOND: Duration = Duration::from_millis(1);
    const FALL: usize = 3;

    /// Plays a backend whose checks all fail, and take these `durations` in turn. The `requests`
    /// come so many milliseconds after the start. Returns the first checks that count for `fall`.
    fn counted_failures(
        interval: Duration,
        durations: [Duration; 2],
        mut requests: Vec<u32>,
    ) -> Vec<Range<Instant>> {
        let check = HealthCheck {
            interval,
            interval_fast: interval,
            ..HealthCheck::default()
        };
        requests.sort_unstable();
        let start = Instant::now();
        let times = requests.into_iter().map(|time| start + MILLISECOND * time);
        let mut requests = times.peekable();
        let mut schedule = Schedule::new(&check, start);
        let mut counted = Vec::new();
        let mut began_at = start;
        for duration in durations.into_iter().cycle() {
            if counted.len() == FALL {
                break;
            }
            let ended_at = began_at + duration;
            if !schedule.record(began_at..ended_at, false, false) {
                counted.push(began_at..ended_at);
            }
            began_at = schedule.next_check_at(false).max(ended_at);
            while let Some(requested_at) = requests.next_if(|at| *at <= began_at) {
                let now = requested_at.max(ended_at);
                schedule.request(now);
                began_at = schedule.next_check_at(false).max(now);
            }
        }
        counted
    }

    #[test]
    fn an_extra_check_is_repeated_until_it_succeeds_or_the_address_is_down() {
        let hour = Duration::from_secs(3600);
        let check = HealthCheck {
            interval: hour,
            interval_fast: hour,
            interval_down: hour,
            ..HealthCheck::default()
        };
        for (is_requested, success, is_down, is_repeated) in [
            (true, false, false, true),
            (true, true, false, false),
            (true, false, true, false),
            (false, false, false, false),
        ] {
            let now = Instant::now();
            let mut schedule = Schedule::new(&check, now);
            if is_requested {
                schedule.request(now);
            }
            schedule.record(now..now, success, is_down);
            assert_eq!(
                schedule.next_check_at(is_down) == now + RETRY_INTERVAL,
                is_repeated,
                "requested {is_requested}, success {success}, down {is_down}"
            );
        }
    }

    #[test]
    fn a_failed_extra_check_moves_no_regular_check() {
        let check = HealthCheck::default();
        for is_down in [false, true] {
            let start = Instant::now();
            let mut schedule = Schedule::new(&check, start);
            schedule.record(start..start, !is_down, is_down);
            let regular_at = schedule.next_check_at(is_down);
            let now = regular_at - 100 * MILLISECOND;
            schedule.request(now);
            schedule.record(now..now, false, is_down);
            assert_eq!(schedule.next_check_at(is_down), regular_at, "{is_down}");
        }
    }

    #[test]
    fn a_failed_extra_check_does_not_begin_the_fast_interval() {
        let hour = Duration::from_secs(3600);
        let check = HealthCheck {
            interval: hour,
            interval_fast: 100 * MILLISECOND,
            ..HealthCheck::default()
        };
        let mut now = Instant::now();
        let mut schedule = Schedule::new(&check, now);
        schedule.record(now..now, true, false);
        schedule.request(now);
        for _ in 0..FALL {
            now = schedule.next_check_at(false);
            assert!(schedule.record(now..now, false, false), "it is extra");
        }
    }

    proptest! {
        #[test]
        fn requests_bring_a_verdict_neither_sooner_nor_later(
            interval in 10..5_000u32,
            shortest in 0..5_000u32,
            spread in prop_oneof![Just(0), 0..5_000u32],
            requests in prop::collection::vec(0..20_000u32, 0..30),
        ) {
            let interval = MILLISECOND * interval;
            let step = interval / STEPS_PER_INTERVAL;
            let durations = [shortest, shortest + spread].map(|time| MILLISECOND * time);
            // An extra check that takes longer than the one before can replace the regular one.
            let shortest_pause = if spread == 0 { interval.saturating_sub(step) } else { Duration::ZERO };
            let allowed = shortest_pause..=interval + step;
            for pair in counted_failures(interval, durations, requests).windows(2) {
                let pause = pair[1].start - pair[0].end;
                prop_assert!(allowed.contains(&pause), "{pause:?}");
                let between_results = pair[1].end - pair[0].end;
                prop_assert!(between_results + step >= interval, "{between_results:?}");
            }
        }
    }
}
