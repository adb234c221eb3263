//! What the daemon knows of its [fence](chinthe_election::guard).

use crate::model::Time;

/// When the fence closes. The time may be too early, but never too late: the election ends each
/// hold by then.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FenceTimer {
    closes_at: Time,
    /// The time that applies again if a planned beacon doesn't leave.
    without_beacon: Option<Time>,
}

impl FenceTimer {
    pub(crate) fn closing_at(closes_at: Time) -> Self {
        Self {
            closes_at,
            without_beacon: None,
        }
    }

    /// With several VIPs, the earliest of their times.
    pub(crate) fn closes_at(self) -> Time {
        self.closes_at
    }

    pub(crate) fn is_closed(self, now: Time) -> bool {
        now >= self.closes_at
    }

    /// The guard opens the fence of all held VIPs until `end`.
    pub(crate) fn open_until(&mut self, end: Time) {
        self.closes_at = end;
    }

    /// The fence of one VIP closes at `end`.
    pub(crate) fn close_by(&mut self, end: Time) {
        self.closes_at = self.closes_at.min(end);
    }

    /// A beacon is about to open the fence until `end`. [`settle_beacon`](Self::settle_beacon)
    /// follows before it leaves.
    pub(crate) fn plan_beacon(&mut self, end: Time) {
        self.without_beacon.get_or_insert(self.closes_at);
        self.closes_at = end;
    }

    pub(crate) fn has_planned_beacon(self) -> bool {
        self.without_beacon.is_some()
    }

    /// Returns whether a beacon leaves now: if it `is_granted`, and the fence has not closed since
    /// it was planned. Otherwise the plan is taken back.
    pub(crate) fn settle_beacon(&mut self, is_granted: bool, now: Time) -> bool {
        let Some(earlier) = self.without_beacon.take() else {
            return is_granted;
        };
        let leaves = is_granted && now < earlier;
        if !leaves {
            self.close_by(earlier);
        }
        leaves
    }
}
