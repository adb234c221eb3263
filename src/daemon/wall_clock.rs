//! This node's wall clock, for the advertisements and for the stored overrides.

use jiff::Timestamp;

use chinthe_core::{Advertisement, Time};

/// Notices when this node's wall clock is set.
#[derive(Debug, Default)]
pub(crate) struct ClockStepWatch {
    /// The wall clock minus the monotonic clock at the last step, in milliseconds.
    offset: Option<i128>,
}

impl ClockStepWatch {
    /// Whether the wall clock has been set by more than a second since this last returned true.
    pub(crate) fn has_stepped(&mut self, wall: u64, now: Time) -> bool {
        let offset = i128::from(wall) - i128::from(now.as_nanos() / 1_000_000);
        let has_stepped = (offset - *self.offset.get_or_insert(offset)).abs() > 1000;
        if has_stepped {
            self.offset = Some(offset);
        }
        has_stepped
    }
}

/// Writes the current time of this node's wall clock into an advertisement.
pub(crate) fn stamp_with_wall_clock(advertisement: &mut Advertisement) {
    let microseconds = u64::try_from(Timestamp::now().as_microsecond()).unwrap_or_default();
    advertisement.wall_clock = microseconds / 1000;
    advertisement.wall_clock_microseconds = (microseconds % 1000) as u16;
}
