//! The rule for the kernel's entries: which ones contradict the configuration, and what repairs them.
//!
//! The kernel chooses a backend once per entry, and keeps the entry while packets pass. So new firewall rules don't reach a client
//! that has an entry: a TCP client that repeats its first packet, or a UDP client that keeps its socket.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use chinthe_config::Transport;

use super::conntrack::{EntryState, KernelEntry, lifetime};
use super::protocol::{Frontend, Task};

/// How long a half-closed connection lasts without a packet, if its service sets no timeout. kube-proxy has the same time.
const HALF_CLOSED_TIMEOUT: Duration = Duration::from_secs(3600);
/// A packet gives a half-closed entry the kernel's timeout of 60 s, and a renewal gives it five days. An entry with more than this
/// time left has had no packet since its renewal.
const RENEWED: Duration = Duration::from_secs(24 * 3600);
/// The longest timeout of a service. A renewed entry then still has more than [`RENEWED`] left.
pub(super) const MAX_TIMEOUT: Duration = Duration::from_secs(3 * 24 * 3600);
/// A copy with less time left is renewed, so that it exists at a takeover.
const MIN_TIME_LEFT: Duration = Duration::from_secs(60);
/// A new holder sees a datagram of each active stream within this time.
const STREAM_PAUSE: Duration = Duration::from_secs(1);

/// What an entry needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Repair {
    /// Remove the entry. The client's next packet passes the rules again.
    Remove,
    /// Restart the entry's timeout.
    Renew,
}

/// What the kernel's entries should be, according to a task.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Expected {
    /// The frontends whose VIP this node holds. Only the holder ends connections: another node may not reach their backend.
    held: BTreeMap<(Transport, SocketAddr), Held>,
}

/// The part of a [`Frontend`] that decides about entries.
#[derive(Debug, PartialEq, Eq)]
struct Held {
    /// The backends that get new connections.
    usable: BTreeSet<SocketAddr>,
    /// The backends that keep their UDP sessions.
    alive: BTreeSet<SocketAddr>,
    timeout: Option<Duration>,
}

impl Expected {
    pub(super) fn new(task: &Task) -> Self {
        let held = task.frontends.iter().filter(|frontend| task.held.contains(&frontend.address.ip()));
        let entry = |Frontend { transport, address, backends, alive, timeout, .. }: &Frontend| {
            let usable = backends.iter().filter(|backend| backend.is_ipv4() == address.is_ipv4());
            let held = Held { usable: usable.copied().collect(), alive: alive.clone(), timeout: *timeout };
            ((*transport, *address), held)
        };
        Self { held: held.map(entry).collect() }
    }

    /// Whether this node holds the VIP of no frontend.
    pub(super) fn is_standby(&self) -> bool {
        self.held.is_empty()
    }

    /// What a listed entry needs; `None` if it is right.
    pub(super) fn repair(&self, entry: &KernelEntry) -> Option<Repair> {
        let transport = entry.key.transport;
        let find = |address| self.held.get(&(transport, address));
        let is_session = transport == Transport::Udp;
        let is_attempt = entry.state == EntryState::Opening && !entry.is_answered;
        if entry.forwarded().is_none() {
            // An answer of the proxy can begin an entry, too.
            let frontend = find(entry.key.frontend).or(find(entry.key.client).filter(|_| is_session))?;
            // The entry is older than the rules. A TCP connection that works continues.
            let is_in_the_way = is_session || entry.state == EntryState::Opening;
            return (is_in_the_way && !frontend.usable.is_empty()).then_some(Repair::Remove);
        }
        let Some(frontend) = find(entry.key.frontend) else {
            return entry.time_left.filter(|left| *left < MIN_TIME_LEFT).map(|_| Repair::Renew);
        };
        let has_lost_backend = is_session && !frontend.alive.contains(&entry.target);
        if has_lost_backend || is_attempt && !frontend.usable.contains(&entry.target) {
            return Some(Repair::Remove);
        }
        let time_left = entry.time_left.filter(|_| entry.is_half_closed)?;
        if time_left <= RENEWED {
            return Some(Repair::Renew);
        }
        let timeout = frontend.timeout.unwrap_or(HALF_CLOSED_TIMEOUT).min(MAX_TIMEOUT);
        (lifetime(transport).saturating_sub(time_left) > timeout).then_some(Repair::Remove)
    }

    /// The time since the last datagram of a UDP session that is no stream, if this node holds its VIP. Up to a second too long.
    /// `age` is the time since this node has learned of the session, and `udp_timeout` is the kernel's default.
    pub(super) fn idle_time(
        &self,
        entry: &KernelEntry,
        age: Duration,
        udp_timeout: Option<Duration>,
    ) -> Option<Duration> {
        let frontend = self.held.get(&(Transport::Udp, entry.key.frontend));
        let timeout = frontend.filter(|_| entry.key.transport == Transport::Udp)?.timeout.or(udp_timeout)?;
        let (timeout, left) = (timeout.min(MAX_TIMEOUT), entry.time_left?);
        // The forwarder gives an entry another timeout when it adds or renews it. The next datagram replaces that.
        let renewed = lifetime(Transport::Udp);
        let may_be_renewed = left <= renewed && (left > timeout || timeout >= renewed);
        if !may_be_renewed {
            return Some(timeout.saturating_sub(left));
        }
        // A session that has outlived its timeout is probably a stream, and counts as active. Most others have ended with their first answer.
        let since_renewal = renewed.saturating_sub(left);
        let is_young = age.saturating_sub(since_renewal) < timeout;
        Some(if is_young && since_renewal > STREAM_PAUSE { age } else { Duration::ZERO })
    }

    /// Whether a rule of another program has translated an entry that the forwarder's rules should have. No other node can
    /// continue such a connection.
    pub(super) fn is_overridden(&self, entry: &KernelEntry) -> bool {
        let frontend = || self.held.get(&(entry.key.transport, entry.key.frontend));
        entry.state == EntryState::Open
            && entry.is_translated()
            && entry.forwarded().is_none()
            && frontend().is_some_and(|frontend| !frontend.usable.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::forwarding::Key;
    use Repair::{Remove, Renew};
    use Transport::{Tcp, Udp};

    fn address(host: u8, port: u16) -> SocketAddr {
        ([192, 0, 2, host], port).into()
    }

    #[test]
    fn entries_that_contradict_the_configuration_are_repaired() {
        let (held, elsewhere, client) = (address(69, 53), address(70, 53), address(1, 40_000));
        let [ready, drained, gone] = [11, 12, 13].map(|host| address(host, 53));
        let frontend = |(transport, address)| Frontend {
            transport,
            address,
            backends: vec![ready],
            all_backends: [ready, drained].into(),
            alive: [ready, drained].into(),
            has_unchecked: false,
            timeout: Some(Duration::from_secs(90)),
        };
        let frontends = [(Tcp, held), (Udp, held), (Tcp, elsewhere), (Udp, elsewhere)].map(frontend).into();
        let expected = Expected::new(&Task { frontends, held: [held.ip()].into(), ..Task::default() });

        let open = |transport, frontend: SocketAddr, target| KernelEntry {
            key: Key { transport, client, frontend },
            target,
            source: if target == frontend { client } else { SocketAddr::new(frontend.ip(), 40_000) },
            state: EntryState::Open,
            is_answered: true,
            is_stream: false,
            is_expiring: false,
            is_guessed: false,
            is_half_closed: false,
            time_left: Some(Duration::from_secs(100)),
        };
        let opening = |target, is_answered| KernelEntry {
            state: EntryState::Opening,
            is_answered,
            ..open(Tcp, held, target)
        };
        let with_time =
            |entry, seconds| KernelEntry { time_left: Some(Duration::from_secs(seconds)), ..entry };
        let half_closed = KernelEntry { is_half_closed: true, ..open(Tcp, held, ready) };
        let answer = KernelEntry {
            key: Key { transport: Udp, client: held, frontend: client },
            source: held,
            ..open(Udp, client, client)
        };
        let masqueraded = KernelEntry { source: address(21, 40_000), ..open(Tcp, held, ready) };
        let rows = [
            ("a session", open(Udp, held, ready), None),
            ("a session of a drained backend", open(Udp, held, drained), None),
            ("a session of a backend that is gone", open(Udp, held, gone), Some(Remove)),
            ("the same through another holder", open(Udp, elsewhere, gone), None),
            ("a copy that expires soon", with_time(open(Udp, elsewhere, ready), 9), Some(Renew)),
            ("a session from before the rules", open(Udp, held, held), Some(Remove)),
            ("the same, begun by an answer", answer, Some(Remove)),
            ("a session from this node to another holder", open(Udp, elsewhere, elsewhere), None),
            ("a session of another port", open(Udp, address(69, 54), gone), None),
            ("a connection of a backend that is gone", open(Tcp, held, gone), None),
            ("a connection of the proxy", open(Tcp, held, held), None),
            ("an attempt", opening(ready, false), None),
            ("an attempt from before the rules", opening(held, false), Some(Remove)),
            ("an attempt at a drained backend", opening(drained, false), Some(Remove)),
            ("the same with an answer", opening(drained, true), None),
            ("a half-closed connection", with_time(half_closed, 55), Some(Renew)),
            ("the same after 80 s", with_time(half_closed, 432_000 - 80), None),
            ("the same after 100 s", with_time(half_closed, 432_000 - 100), Some(Remove)),
            ("a masqueraded connection", masqueraded, None),
        ];
        for (name, entry, repair) in rows {
            assert_eq!(expected.repair(&entry), repair, "{name}");
            assert_eq!(expected.is_overridden(&entry), entry == masqueraded, "{name}");
        }
    }

    #[test]
    fn a_session_that_was_young_at_its_renewal_is_idle_since_its_start_and_an_old_one_is_active() {
        let (client, frontend, target) = (address(1, 40_000), address(69, 53), address(11, 53));
        let held = Held { usable: BTreeSet::new(), alive: BTreeSet::new(), timeout: None };
        let expected = Expected { held: [((Udp, frontend), held)].into() };
        // In seconds: the timeout, the time that the entry has left, the age of its session, and the idle time.
        let rows = [
            [30, 20, 50, 10],
            [30, 119, 20, 0],
            [30, 118, 20, 20],
            [30, 90, 50, 50],
            [30, 90, 70, 0],
            [300, 290, 50, 10],
            [300, 119, 50, 0],
        ];
        for row in rows {
            let [timeout, left, age, idle] = row.map(Duration::from_secs);
            let entry = KernelEntry {
                key: Key { transport: Udp, client, frontend },
                target,
                source: frontend,
                state: EntryState::Open,
                is_answered: true,
                is_stream: false,
                is_expiring: false,
                is_guessed: false,
                is_half_closed: false,
                time_left: Some(left),
            };
            assert_eq!(expected.idle_time(&entry, age, Some(timeout)), Some(idle), "{row:?}");
        }
    }
}
