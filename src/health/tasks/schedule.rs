//! When the health checks of one address begin, and which of their results count.
//!
//! A *regular* check begins after the configured interval. An *extra* check begins earlier, because
//! the control loop has requested one.

use std::ops::Range;
use std::sync::LazyLock;
use std::time::Duration;

use tokio::time::Instant;

use chinthe_config::HealthCheck;

/// The shortest time between two extra checks of an address, however often the driver requests one.
pub(crate) const MIN_INTERVAL: Duration = Duration::from_millis(20);
/// Checks begin at multiples of this part of their interval, so that a group stays together.
const STEPS_PER_INTERVAL: u32 = 100;

/// The schedule of the health checks of one address. In each method, `is_down` is the core's verdict.
pub(super) struct Schedule<'a> {
    check: &'a HealthCheck,
    /// When the latest check has ended whose result has counted.
    counted_at: Instant,
    /// The latest check has failed.
    has_failed: bool,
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
            counted_at: now,
            has_failed: false,
            extra_at: None,
            may_repeat_at: now,
        }
    }

    /// Asks for an extra check as soon as possible.
    pub(super) fn request(&mut self) {
        self.extra_at = Some(self.may_repeat_at);
    }

    /// Records a check that has ended. Returns whether its result counts for `rise` or `fall`.
    pub(super) fn record(&mut self, run: Range<Instant>, success: bool, is_down: bool) -> bool {
        // A request must not bring the failures that count for `fall` closer together.
        let is_early = self.has_failed && run.end < self.regular_check_at(is_down);
        let counts = success || is_down || !is_early;
        if counts {
            self.counted_at = run.end;
        }
        self.has_failed = !success;
        if self.extra_at.take().is_some() {
            self.may_repeat_at = run.start + MIN_INTERVAL;
        }
        counts
    }

    /// When the next check begins. The time may have passed.
    pub(super) fn next_check_at(&self, is_down: bool) -> Instant {
        let regular_at = self.regular_check_at(is_down);
        self.extra_at.map_or(regular_at, |at| at.min(regular_at))
    }

    /// A result that contradicts the verdict is confirmed soon, so that `rise` and `fall` take
    /// little time.
    fn regular_check_at(&self, is_down: bool) -> Instant {
        let pause = match (is_down, self.has_failed) {
            (false, false) => self.check.interval,
            (true, true) => self.check.interval_down,
            (false, true) | (true, false) => self.check.interval_fast,
        };
        end_of_pause(self.counted_at, pause)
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
