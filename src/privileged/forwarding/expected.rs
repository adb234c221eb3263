//! The rule for conntrack entries: which ones contradict the desired state, and what repairs them.
//!
//! The kernel chooses a backend once per entry, and keeps the entry while packets pass. So new DNAT
//! rules don't reach a client that repeats its SYN.

use std::net::SocketAddr;
use std::time::Duration;

use super::conntrack::{ConntrackEntry, EntryState, LIFETIME};
use super::protocol::{DesiredState, Frontend};

/// How long a half-closed connection lasts without a packet, if its service sets no timeout.
/// kube-proxy has the same time.
const HALF_CLOSED_TIMEOUT: Duration = Duration::from_secs(3600);
/// The threshold of remaining time above which a half-closed conntrack entry has had no packet
/// since the forwarder renewed it. A packet resets the timeout to the kernel's 60 s, and a renewal
/// sets five days.
const RENEWED: Duration = Duration::from_secs(24 * 3600);
/// The upper limit for a service's timeout of half-closed connections. After this long, a renewed
/// entry still has more than [`RENEWED`] left, so it is still recognized as idle.
const MAX_TIMEOUT: Duration = Duration::from_secs(3 * 24 * 3600);
/// A replicated conntrack entry with less time left than this is renewed, so that it still exists
/// at a takeover.
const MIN_TIME_LEFT: Duration = Duration::from_secs(60);

/// The correction of a conntrack entry that contradicts the desired state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ConntrackRepair {
    /// Remove the conntrack entry, so that the client's next packet passes the NAT rules again.
    Remove,
    /// Restart the conntrack entry's timeout.
    Renew,
}

impl DesiredState {
    /// The frontends (VIP and port of a service) whose VIP this node holds. Only the holder may end
    /// connections, because another node may be unable to reach a backend that works.
    pub(super) fn held_frontends(&self) -> impl Iterator<Item = &Frontend> {
        self.frontends
            .iter()
            .filter(|frontend| self.held.contains(&frontend.address.ip()))
    }

    fn held_frontend(&self, address: SocketAddr) -> Option<&Frontend> {
        let is_held = self.held.contains(&address.ip());
        is_held.then(|| {
            self.frontends
                .iter()
                .find(|frontend| frontend.address == address)
        })?
    }

    /// The repair that a dumped conntrack entry needs; `None` if the entry is correct.
    pub(super) fn needed_repair(&self, entry: &ConntrackEntry) -> Option<ConntrackRepair> {
        let frontend = &self.held_frontend(entry.key.frontend);
        let is_opening = entry.state == EntryState::Opening;
        if entry.as_forwarded_entry().is_none() {
            // The entry was created before the NAT rules existed. Remove it only during the
            // handshake, so that the client's next SYN reaches a backend. An established connection
            // continues.
            return (is_opening && (*frontend)?.backends_of_same_ip_version().next().is_some())
                .then_some(ConntrackRepair::Remove);
        }
        // This node doesn't hold the VIP, so the entry is a replica. It only has to stay until a
        // takeover.
        let Some(frontend) = frontend else {
            return entry
                .time_left
                .filter(|left| *left < MIN_TIME_LEFT)
                .map(|_| ConntrackRepair::Renew);
        };
        // The backend hasn't replied and gets no new connections any more. Without the entry, the
        // client's next SYN gets another backend.
        if is_opening && !entry.is_replied && !frontend.backends.contains(&entry.destination) {
            return Some(ConntrackRepair::Remove);
        }
        if !entry.is_half_closed {
            return None;
        }
        let time_left = entry.time_left?;
        if time_left <= RENEWED {
            return Some(ConntrackRepair::Renew);
        }
        let timeout = frontend
            .timeout
            .unwrap_or(HALF_CLOSED_TIMEOUT)
            .min(MAX_TIMEOUT);
        (LIFETIME.saturating_sub(time_left) > timeout).then_some(ConntrackRepair::Remove)
    }

    /// Whether a backend that gets no new connections has answered this client's SYN. The connection
    /// counts only after the client's ACK.
    pub(super) fn is_late_handshake(&self, entry: &ConntrackEntry) -> bool {
        entry.state == EntryState::Opening
            && entry.is_replied
            && self
                .held_frontend(entry.key.frontend)
                .is_some_and(|own| !own.backends.contains(&entry.destination))
    }

    /// Whether another program's NAT rule has translated a connection that the forwarder's rules
    /// should have translated. No other node can continue such a connection.
    pub(super) fn is_translated_by_other_program(&self, entry: &ConntrackEntry) -> bool {
        entry.state == EntryState::Open
            && entry.has_dnat()
            && entry.as_forwarded_entry().is_none()
            && self
                .held_frontend(entry.key.frontend)
                .is_some_and(|own| own.backends_of_same_ip_version().next().is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::forwarding::Connection;
    use ConntrackRepair::{Remove, Renew};

    fn address(host: u8, port: u16) -> SocketAddr {
        ([192, 0, 2, host], port).into()
    }

    #[test]
    fn entries_that_contradict_the_configuration_are_repaired() {
        let held = address(69, 53);
        let elsewhere = address(70, 53);
        let client = address(1, 40_000);
        let [ready, drained, gone] = [11, 12, 13].map(|host| address(host, 53));
        let frontend = |address| Frontend {
            all_backends: [ready, drained].into(),
            timeout: Some(Duration::from_secs(90)),
            ..Frontend::of(address, ready)
        };
        let frontends = [held, elsewhere].map(frontend).into();
        let desired = DesiredState {
            frontends,
            held: [held.ip()].into(),
            ..DesiredState::default()
        };

        let open = |frontend, backend| {
            let entry = ConntrackEntry::of(Connection {
                client,
                frontend,
                backend,
                source_port: 40_000,
            });
            ConntrackEntry {
                source: if backend == frontend {
                    client
                } else {
                    entry.source
                },
                ..entry
            }
        };
        let opening = |backend, is_replied| ConntrackEntry {
            state: EntryState::Opening,
            is_replied,
            ..open(held, backend)
        };
        let with_time = |entry, seconds| ConntrackEntry {
            time_left: Some(Duration::from_secs(seconds)),
            ..entry
        };
        let half_closed = ConntrackEntry {
            is_half_closed: true,
            ..open(held, ready)
        };
        let masqueraded = ConntrackEntry {
            source: address(21, 40_000),
            ..open(held, ready)
        };
        let rows = [
            ("a connection", open(held, ready), None),
            ("a replica", open(elsewhere, ready), None),
            (
                "a replica that expires soon",
                with_time(open(elsewhere, ready), 9),
                Some(Renew),
            ),
            (
                "a connection of a backend that is gone",
                open(held, gone),
                None,
            ),
            ("a connection of the proxy", open(held, held), None),
            ("an attempt", opening(ready, false), None),
            (
                "an attempt from before the rules",
                opening(held, false),
                Some(Remove),
            ),
            (
                "an attempt at a drained backend",
                opening(drained, false),
                Some(Remove),
            ),
            ("the same with a reply", opening(drained, true), None),
            (
                "a half-closed connection",
                with_time(half_closed, 55),
                Some(Renew),
            ),
            (
                "the same after 80 s",
                with_time(half_closed, 432_000 - 80),
                None,
            ),
            (
                "the same after 100 s",
                with_time(half_closed, 432_000 - 100),
                Some(Remove),
            ),
            ("a masqueraded connection", masqueraded, None),
        ];
        for (name, entry, repair) in rows {
            assert_eq!(desired.needed_repair(&entry), repair, "{name}");
            assert_eq!(
                desired.is_translated_by_other_program(&entry),
                entry == masqueraded,
                "{name}"
            );
        }
    }
}
