//! Which UDP sessions end early, because the source ports of their VIP and their backend run out.
//!
//! The kernel keeps a session for 30 s after a single question, and a new holder keeps its copies for 2 minutes. So about a thousand
//! clients per second would use all ports.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use super::protocol::{Connection, Key};
use super::table::PORT_RESERVATION;

/// A VIP and a backend have 64,512 ports. From about this number of connections on, the kernel's search for a free one can fail, and the
/// status reports that.
pub const CROWDED: usize = 40_000;
/// When the sessions of a VIP and a backend grow to the first number, idle ones end until the second number is left.
const MAX_SESSIONS: usize = 28_000;
const KEPT_SESSIONS: usize = 18_000;
/// After one search for idle sessions, at least so many begin before the next one.
const MIN_GROWTH: usize = 4000;
/// So many sessions end in one round of the forwarder, and two more for each one that has begun.
const MIN_PER_ROUND: usize = 100;
/// The number instead of that while new clients may get no port.
const MIN_PER_CROWDED_ROUND: usize = 1000;

/// A UDP session of a VIP that this node holds.
pub(super) struct Session {
    pub(super) connection: Connection,
    /// The time since its last datagram.
    pub(super) idle: Duration,
    pub(super) is_stream: bool,
}

impl Session {
    /// Streams stay, and so do sessions that may wait for an answer.
    pub(super) fn may_end(&self) -> bool {
        !self.is_stream && self.idle > PORT_RESERVATION
    }
}

/// Decides which sessions end, and when.
pub(super) struct SessionLimit {
    /// At this number of all open connections, some VIP and backend may have reached the limit.
    due_at: usize,
    /// The sessions that have to end. The last one was idle longest.
    surplus: Vec<Connection>,
    /// The sessions whose next report is the last look at their entry. They end unless they have had a datagram since the search.
    pub(super) ending: HashSet<Key>,
    /// The number of open connections after the last round.
    last_open: usize,
    /// A VIP and a backend had [`CROWDED`] sessions at the last search.
    pub(super) is_crowded: bool,
}

impl Default for SessionLimit {
    fn default() -> Self {
        Self {
            due_at: MAX_SESSIONS,
            surplus: Vec::new(),
            ending: HashSet::new(),
            last_open: 0,
            is_crowded: false,
        }
    }
}

impl SessionLimit {
    /// Whether it is time for a [search](Self::find_surplus). `open` counts all connections and copies.
    pub(super) fn is_due(&self, open: usize) -> bool {
        open >= self.due_at + self.surplus.len()
    }

    /// Finds the sessions that were idle longest, of those that [may end](Session::may_end).
    ///
    /// A node that has just started can't tell an idle stream from a single question. So sessions end only if their number grows, or if
    /// it is so high that new clients may get no port.
    pub(super) fn find_surplus(&mut self, sessions: Vec<Session>, open: usize) {
        let mut by_ports: BTreeMap<_, Vec<Session>> = BTreeMap::new();
        for session in sessions {
            let Connection { frontend, backend, .. } = session.connection;
            by_ports.entry((frontend.ip(), backend)).or_default().push(session);
        }
        let has_grown = self.is_due(open);
        let limit = if has_grown { MAX_SESSIONS } else { CROWDED };
        self.is_crowded = by_ports.values().any(|sessions| sessions.len() >= CROWDED);
        let (mut surplus, mut most_left) = (Vec::new(), 0);
        for mut sessions in by_ports.into_values() {
            let count = sessions.len();
            sessions.retain(Session::may_end);
            sessions.sort_unstable_by_key(|session| Reverse(session.idle));
            sessions.truncate(if count >= limit { count - KEPT_SESSIONS } else { 0 });
            most_left = most_left.max(count - sessions.len());
            surplus.extend(sessions);
        }
        surplus.sort_unstable_by_key(|session| session.idle);
        self.surplus = surplus.into_iter().map(|session| session.connection).collect();
        // All new connections may go to the fullest backend.
        let room = MAX_SESSIONS.saturating_sub(most_left).max(MIN_GROWTH);
        let next = open.saturating_sub(self.surplus.len()) + room;
        self.due_at = if has_grown { next } else { next.min(self.due_at) };
        self.last_open = open;
    }

    /// The sessions that end in this round. Ending all at once would delay the copies of new sessions,
    /// and those would get ports that the other nodes still know as used.
    pub(super) fn take_surplus(&mut self, open: usize) -> Vec<Connection> {
        let least = if self.is_crowded { MIN_PER_CROWDED_ROUND } else { MIN_PER_ROUND };
        let count = least + 2 * open.saturating_sub(self.last_open);
        let ending = self.surplus.split_off(self.surplus.len().saturating_sub(count));
        self.last_open = open.saturating_sub(ending.len());
        ending
    }

    pub(super) fn has_surplus(&self) -> bool {
        !self.surplus.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use chinthe_config::Transport;

    use super::*;

    /// Groups of sessions: their number, their backend, their idle seconds, and whether they are streams.
    type Groups<'a> = &'a [(usize, u8, u64, bool)];

    /// How many sessions of each group end.
    fn ended(limit: &mut SessionLimit, groups: Groups<'_>) -> Vec<usize> {
        let mut sessions = Vec::new();
        for (source_port, &(count, backend, idle, is_stream)) in (0..).zip(groups) {
            let [client, frontend, backend] = [1, 2, backend].map(|host| ([192, 0, 2, host], 53).into());
            let connection = Connection { transport: Transport::Udp, client, frontend, backend, source_port };
            sessions.extend((0..count).map(|_| Session {
                connection,
                idle: Duration::from_secs(idle),
                is_stream,
            }));
        }
        let mut open = sessions.len();
        let mut counts = vec![0; groups.len()];
        limit.find_surplus(sessions, open);
        while limit.has_surplus() {
            let round = limit.take_surplus(open + 10);
            assert!(round.len() <= if limit.is_crowded { 1020 } else { 120 });
            open = open + 10 - round.len();
            for ended in round {
                counts[usize::from(ended.source_port)] += 1;
            }
        }
        counts
    }

    #[test]
    fn the_sessions_that_were_idle_longest_end_but_no_stream_and_none_that_may_wait_for_an_answer() {
        let rows: [(Groups<'_>, &[usize]); 5] = [
            (&[(27_000, 11, 9, false)], &[0]),
            (&[(26_000, 11, 9, false), (3000, 11, 20, false)], &[8000, 3000]),
            (&[(28_000, 11, 90, true), (1000, 11, 9, false)], &[0, 1000]),
            (&[(28_000, 11, 5, false), (1000, 11, 6, false)], &[0, 1000]),
            (&[(23_000, 11, 20, false), (28_000, 12, 9, false)], &[0, 10_000]),
        ];
        for (groups, expected) in rows {
            assert_eq!(ended(&mut SessionLimit::default(), groups), expected, "{groups:?}");
        }
    }

    #[test]
    fn sessions_end_only_when_their_number_grows_however_slowly() {
        let mut limit = SessionLimit::default();
        let rounds = [(32_000, 0), (32_000, 9), (34_000, 9), (36_000, 9), (27_000, 9), (28_000, 9)];
        let counts = rounds.map(|(count, idle)| ended(&mut limit, &[(count, 11, idle, false)])[0]);
        assert_eq!(counts, [0, 0, 0, 18_000, 0, 10_000]);
    }

    #[test]
    fn sessions_end_after_a_burst_that_has_left_no_port_for_more() {
        let mut limit = SessionLimit::default();
        assert_eq!([0, 9].map(|idle| ended(&mut limit, &[(64_512, 11, idle, false)])[0]), [0, 46_512]);
    }
}
