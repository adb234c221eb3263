//! The promises about a backend's limit. The oracle sees connections, waiting clients and events. It
//! sees no share.

use std::time::Duration;

use chinthe_core::Time;

use super::{HANG_TIMEOUT, Layout, Setup, milliseconds};

/// Free room has to be usable after this time.
const ROOM_TIME: Duration = milliseconds(1000);
/// The holder has to know this soon after a message's delay that another proxy has freed a place.
const NEWS_TIME: Duration = milliseconds(250);
/// A cluster without clients and events is at rest after this time.
const REST_TIME: Duration = milliseconds(3000);

/// The clients of all living nodes at one moment.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Census {
    /// The connections that the server has, and whose clients are still there.
    pub(super) open: usize,
    /// Those of `open` that were opened in the 200 ms before a VIP moved, or whose node is cut off
    /// from the other nodes or from the server.
    pub(super) excused: usize,
    /// The connections whose clients are gone.
    pub(super) dead: usize,
    pub(super) waiting: usize,
    /// Those of `waiting` at the only holder.
    pub(super) waiting_at_holder: usize,
}

pub(super) struct Oracle {
    delay: Duration,
    /// How long a silent node can count as alive.
    death_time: Duration,
    /// The limit in the newest file.
    limit: usize,
    /// The limit before the last reload, and until when a node may still use it.
    former_limit: (usize, Time),
    /// When the latest client has come or gone, or the nodes have last learned of an event.
    changed_at: Time,
    /// Until when the holder may not know of free room.
    holder_excused_until: Time,
    is_empty: bool,
    /// The sums over time of the open connections, and of those that the limit would have allowed.
    used: (usize, usize),
    pub(super) finding: Option<(Time, String)>,
}

impl Oracle {
    pub(super) fn new(setup: Setup) -> Self {
        let interval = match setup.layout {
            Layout::WithoutVip => milliseconds(1000),
            _ => setup.advertisement_interval,
        };
        // A node is dead after four intervals at the earliest, and large clusters have longer ones.
        let intervals = 4 * (setup.nodes as u32 - 1).div_ceil(6);
        Self {
            delay: setup.delay,
            death_time: HANG_TIMEOUT.max(interval * intervals),
            limit: setup.limit,
            former_limit: (0, Time::ZERO),
            changed_at: Time::ZERO,
            holder_excused_until: Time::ZERO,
            is_empty: true,
            used: (0, 0),
            finding: None,
        }
    }

    fn report(&mut self, now: Time, text: String) {
        self.finding.get_or_insert((now, text));
    }

    /// A client has come or gone, or something else has happened that changes the room of a node.
    pub(super) fn record_change(&mut self, at: Time) {
        self.changed_at = self.changed_at.max(at);
    }

    /// A proxy other than that of the holder has freed a place, or needs one.
    pub(super) fn record_change_elsewhere(&mut self, now: Time) {
        self.excuse_holder(now + self.delay + NEWS_TIME);
    }

    /// Room can stay unused until then, because a node doesn't reach the server or the clients.
    pub(super) fn record_fault(&mut self, until: Time) {
        self.record_change(until);
        self.record_change_elsewhere(until);
    }

    fn excuse_holder(&mut self, until: Time) {
        self.holder_excused_until = self.holder_excused_until.max(until);
    }

    /// The former holder's last message can arrive after the move.
    pub(super) fn record_planned_move(&mut self, released_at: Time) {
        self.record_change(released_at + self.delay);
        self.excuse_holder(released_at + self.delay + milliseconds(10));
    }

    /// The other nodes can't tell a dead node from a slow one for a while. A holder's
    /// successor has to, because it takes the VIP.
    pub(super) fn record_death(&mut self, was_only_holder: bool, now: Time) {
        let noticed_at = now + self.delay + self.death_time;
        self.record_change(noticed_at);
        if !was_only_holder {
            self.excuse_holder(noticed_at);
        }
    }

    pub(super) fn record_reload(&mut self, limit: usize, done_at: Time) {
        self.former_limit = (self.highest_limit(done_at - ROOM_TIME), done_at + ROOM_TIME);
        self.limit = limit;
        self.record_change(done_at);
        self.record_change_elsewhere(done_at);
    }

    fn highest_limit(&self, now: Time) -> usize {
        let (former, until) = self.former_limit;
        if now < until {
            former.max(self.limit)
        } else {
            self.limit
        }
    }

    /// Checks the moment after a node has opened a connection.
    pub(super) fn check_admission(&mut self, census: Census, now: Time) {
        let limit = self.highest_limit(now);
        if census.open - census.excused > limit {
            self.report(now, format!("the limit of {limit} is exceeded: {census:?}"));
        }
    }

    /// Checks a moment at which each proxy has admitted all clients that it may.
    pub(super) fn check_room(&mut self, census: Census, now: Time) {
        self.is_empty = census.open + census.dead + census.waiting == 0;
        self.used.0 += census.open;
        self.used.1 += self.limit.min(census.open + census.waiting);
        if census.waiting > census.waiting_at_holder {
            self.record_change_elsewhere(now);
        }
        if census.open >= self.limit {
            return;
        }
        if census.waiting_at_holder > 0 && now > self.holder_excused_until {
            self.report(
                now,
                format!("the only holder has room, and clients wait: {census:?}"),
            );
        }
        if census.waiting > 0 && now > self.changed_at + ROOM_TIME {
            self.report(now, format!("room is unused for a second: {census:?}"));
        }
    }

    /// Checks an advertisement that reports on a backend.
    pub(super) fn check_report(&mut self, node: usize, now: Time) {
        if self.is_empty && now > self.changed_at + REST_TIME {
            self.report(now, format!("node {node} reports on a backend at rest"));
        }
    }

    /// The open connections in per cent of those that one proxy would have had with the same queue.
    pub(super) fn percent_used(&self) -> usize {
        100 * self.used.0 / self.used.1.max(1)
    }
}
