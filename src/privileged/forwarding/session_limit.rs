//! Which UDP sessions end early, because the source ports of their VIP and their backend run out.
//!
//! The kernel keeps a session for 30 s after a single question, and a new holder keeps its copies for 2 minutes. So about a thousand
//! clients per second would use all ports.

use std::collections::BTreeMap;
use std::time::Duration;

use super::protocol::Connection;
use super::table::PORT_RESERVATION;

/// A VIP and a backend have 64,512 ports. From about this number of connections on, the kernel's search for a free one can fail.
pub const CROWDED: u64 = 40_000;
/// Idle sessions end until a VIP and a backend have so many.
const MAX_SESSIONS: usize = 24_000;
/// Sessions end only after so many more have begun.
const MIN_GROWTH: usize = 4000;

/// A UDP session of a VIP that this node holds.
pub(super) struct Session {
    pub(super) connection: Connection,
    /// The time since its last datagram on this node.
    pub(super) idle: Duration,
    pub(super) is_stream: bool,
}

/// Decides when sessions have to end. A new holder can't tell an idle stream from a single question, so it ends none without need.
pub(super) struct SessionLimit {
    /// The number of open connections at which sessions may have to end.
    due_at: usize,
}

impl Default for SessionLimit {
    fn default() -> Self {
        Self { due_at: MAX_SESSIONS + MIN_GROWTH }
    }
}

impl SessionLimit {
    /// Whether [`surplus`](Self::surplus) should run. `open` counts all connections and copies.
    pub(super) fn is_due(&self, open: usize) -> bool {
        open >= self.due_at
    }

    /// The sessions that have to end: those that were idle longest. Streams stay, and so do sessions that may wait for an answer.
    pub(super) fn surplus(&mut self, sessions: Vec<Session>, open: usize) -> Vec<Connection> {
        let mut by_ports: BTreeMap<_, Vec<Session>> = BTreeMap::new();
        for session in sessions {
            let Connection { frontend, backend, .. } = session.connection;
            by_ports.entry((frontend.ip(), backend)).or_default().push(session);
        }
        let (is_due, mut surplus, mut most) = (self.is_due(open), Vec::new(), 0);
        for mut sessions in by_ports.into_values() {
            let count = sessions.len();
            sessions.retain(|session| is_due && !session.is_stream && session.idle > PORT_RESERVATION);
            sessions.sort_unstable_by_key(|session| std::cmp::Reverse(session.idle));
            sessions.truncate(count.saturating_sub(MAX_SESSIONS));
            most = most.max(count - sessions.len());
            surplus.extend(sessions.iter().map(|session| session.connection));
        }
        let next = open.saturating_sub(surplus.len()) + MAX_SESSIONS.saturating_sub(most) + MIN_GROWTH;
        self.due_at = if is_due { next } else { next.min(self.due_at) };
        surplus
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
        let open = sessions.len();
        let mut counts = vec![0; groups.len()];
        limit.surplus(sessions, open).iter().for_each(|ended| counts[usize::from(ended.source_port)] += 1);
        counts
    }

    #[test]
    fn the_sessions_that_were_idle_longest_end_but_no_stream_and_none_that_may_wait_for_an_answer() {
        let rows: [(Groups<'_>, &[usize]); 5] = [
            (&[(27_000, 11, 9, false)], &[0]),
            (&[(26_000, 11, 9, false), (3000, 11, 20, false)], &[2000, 3000]),
            (&[(28_000, 11, 90, true), (1000, 11, 9, false)], &[0, 1000]),
            (&[(28_000, 11, 5, false), (1000, 11, 6, false)], &[0, 1000]),
            (&[(23_000, 11, 20, false), (25_000, 12, 9, false)], &[0, 1000]),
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
        assert_eq!(counts, [0, 0, 0, 12_000, 0, 4000]);
    }
}
