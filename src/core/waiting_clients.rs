//! TCP resets for the clients of a dead node, so that they reconnect instead of waiting.
//!
//! A client that only waits for data sends nothing, so it never learns that its node has lost its
//! power. Therefore each node regularly sends the others a list of its connections. When a node is
//! dead, the VIP's holder sends each listed client a SYN-ACK. The client replies with an ACK
//! (RFC 5961 section 4.2). No kernel has a socket for that ACK, so the client gets a reset.
//!
//! An outdated entry does no harm: the ACK of a newer connection reaches its socket, which ignores
//! it. So the lists need no acknowledgements, and closed connections simply expire. But a node that
//! is only cut off counts as dead, too. Its clients' ACKs then reach the new holder, which resets
//! connections that could have continued after the partition.
//!
//! Other programs send an ACK for this purpose (a "tickle ACK"). A stateful firewall often drops
//! that, because its sequence number is wrong. It lets a SYN-ACK pass.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use crate::model::{ConnectionList, Incarnation, MemberId, Time, VipId};
use chinthe_election::members::{MemberState, Members};

/// How long a member's lists of connections are kept: longer than the longest interval at which it
/// sends them. At the usual interval each client is then in two lists, in case a datagram is lost.
const LIFETIME: Duration = ConnectionList::LONG_INTERVAL.saturating_add(Duration::from_secs(2));

/// The most lists of TCP connections that this node stores for one member. It needs them to reset
/// the member's clients if the member dies.
const MAX_STORED: usize = 2 * ConnectionList::MAX_LISTS;

/// How many SYN-ACKs each client of a dead node gets, in case a packet is lost. The client's reply
/// to one of them causes a reset of its connection.
const ATTEMPTS: u8 = 3;

/// The time between two of the SYN-ACKs that provoke a reset for one client of a dead node. Linux
/// replies to at most one in 500 ms.
const ATTEMPT_INTERVAL: Duration = Duration::from_secs(1);

/// How long the first SYN-ACKs to the clients of a dead node wait after the other nodes have
/// stopped passing packets to it. The guards of all nodes have to remove their rule against resets
/// first, or the clients would wait for the second attempt.
const FIRST_DELAY: Duration = Duration::from_millis(250);

/// The most SYN-ACKs that are sent at once to the clients of dead nodes. With `BURST_PAUSE` between
/// the bursts, that is 10,000 in a second.
const BURST: usize = 200;
const BURST_PAUSE: Duration = Duration::from_millis(20);

/// The TCP connections that the other nodes have listed, kept to reset their clients when such a
/// node dies. They need at most 5 MB for each node.
#[derive(Debug, Clone, Default)]
pub(crate) struct PeerConnectionLists {
    /// The lists of TCP connections that each member has sent, the oldest first.
    lists: BTreeMap<MemberId, VecDeque<StoredList>>,
    /// When the next burst of SYN-ACKs to the clients of dead nodes may be sent. `None` if no such
    /// client is left.
    pub(crate) deadline: Option<Time>,
}

#[derive(Debug, Clone)]
struct StoredList {
    list: Arc<ConnectionList>,
    /// The id of the run of the daemon that has sent the list. If the sender now has another id, it
    /// has restarted, and the list is treated like that of a dead node.
    incarnation: Incarnation,
    received_at: Time,
    attempts: u8,
    next_attempt_at: Time,
}

impl PeerConnectionLists {
    /// Stores a list of TCP connections that a member has sent. If this node has too many lists of
    /// that member, the oldest one is dropped.
    pub(crate) fn store_connection_list(
        &mut self,
        from: MemberId,
        incarnation: Incarnation,
        list: ConnectionList,
        now: Time,
    ) {
        if list.connections.len() > ConnectionList::MAX_LENGTH {
            return;
        }
        let lists = self.lists.entry(from).or_default();
        if lists.len() >= MAX_STORED {
            lists.pop_front();
        }
        lists.push_back(StoredList {
            list: Arc::new(list),
            incarnation,
            received_at: now,
            attempts: 0,
            next_attempt_at: now,
        });
    }

    /// Drops the outdated lists of connections. Their age is measured at the member's last
    /// advertisement, so those of a dead member stay. The lists of a member that has stopped
    /// cleanly are dropped, because it has reset its connections itself.
    fn remove_outdated(&mut self, members: &Members, now: Time) {
        self.lists.retain(|id, lists| {
            let Some(member) = members.get(*id) else {
                return false;
            };
            let oldest = member.last_seen_at() - LIFETIME;
            lists.drain(..lists.partition_point(|stored| stored.received_at < oldest));
            !lists.is_empty() && member.state(now) != MemberState::Left
        });
    }

    /// Returns the connections of dead nodes whose clients get a SYN-ACK now, to provoke a reset,
    /// and counts that attempt. `resets` returns whether this node holds a VIP, and its kernel
    /// answers the packets of unknown connections with a reset.
    pub(crate) fn take_clients_to_reset(
        &mut self,
        members: &Members,
        resets: impl Fn(VipId) -> bool,
        now: Time,
    ) -> Vec<ConnectionList> {
        if self.deadline.is_some_and(|at| now < at) {
            return Vec::new();
        }
        self.remove_outdated(members, now);

        let mut pending = Vec::new();
        for (id, lists) in &mut self.lists {
            let Some(member) = members.get(*id) else {
                continue;
            };
            let is_dead = member.state(now) == MemberState::Dead;
            let orphaned = lists
                .iter_mut()
                .take_while(|stored| is_dead || stored.incarnation != member.incarnation());
            pending.extend(
                orphaned.filter(|stored| stored.attempts < ATTEMPTS && resets(stored.list.vip)),
            );
        }
        if self.deadline.is_none() && !pending.is_empty() {
            self.deadline = Some(now + FIRST_DELAY);
            return Vec::new();
        }
        self.deadline = (!pending.is_empty()).then_some(now + BURST_PAUSE);

        // Each client gets its first segment before any gets a second one, the newest lists first.
        pending.reverse();
        pending.retain(|stored| now >= stored.next_attempt_at);
        pending.sort_by_key(|stored| stored.attempts);
        let mut due = Vec::new();
        let mut segments = 0;
        for stored in pending {
            segments += stored.list.connections.len();
            if segments > BURST {
                break;
            }
            stored.attempts += 1;
            stored.next_attempt_at = now + ATTEMPT_INTERVAL;
            due.push(ConnectionList::clone(&stored.list));
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use super::*;
    use crate::model::{Advertisement, TcpConnection};

    const PEER: MemberId = MemberId(2);
    const HANG_TIMEOUT: Duration = Duration::from_secs(2);
    const STEP: Duration = Duration::from_millis(10);

    /// A holder and one peer, whose lists are told apart by their VIPs.
    #[derive(Default)]
    struct Holder {
        clients: PeerConnectionLists,
        members: Members,
        incarnation: Incarnation,
        now: Time,
        is_in_doubt: bool,
    }

    impl Holder {
        fn receive(&mut self, number: u64, length: usize) {
            let end = (IpAddr::from([192, 0, 2, 1]), 80);
            let connection = TcpConnection {
                server: end,
                client: end,
            };
            let list = ConnectionList {
                vip: VipId(number),
                connections: vec![connection; length],
            };
            self.advertise();
            self.clients
                .store_connection_list(PEER, self.incarnation, list, self.now);
        }

        fn advertise(&mut self) {
            let advertisement = Advertisement {
                sequence: self.now.since(Time::ZERO).as_millis() as u64,
                interval: Duration::from_millis(100),
                hang_timeout: HANG_TIMEOUT,
                ..Advertisement::default()
            };
            let address = [192, 0, 2, 2].into();
            self.members.record_advertisement(
                PEER,
                address,
                self.incarnation,
                advertisement,
                self.now,
            );
        }

        /// Lets time pass, and returns the numbers of the lists whose clients have got a segment.
        fn wait(&mut self, time: Duration, peer_advertises: bool) -> Vec<u64> {
            let end = self.now + time;
            let mut sent = Vec::new();
            while self.now < end {
                let due = self.clients.take_clients_to_reset(
                    &self.members,
                    |_| !self.is_in_doubt,
                    self.now,
                );
                sent.extend(due.iter().map(|list| list.vip.0));
                self.now = self.now + STEP;
                if peer_advertises {
                    self.advertise();
                }
            }
            sent
        }
    }

    #[test]
    fn the_recent_clients_of_a_dead_node_get_three_segments_and_a_pause_causes_none() {
        let mut holder = Holder::default();
        for number in 1..=3 {
            holder.receive(number, 1);
            assert!(holder.wait(HANG_TIMEOUT, false).is_empty());
            holder.advertise();
            assert!(holder.wait(Duration::from_secs(2), true).is_empty());
        }
        assert_eq!(holder.wait(HANG_TIMEOUT * 10, false), [3, 2, 3, 2, 3, 2]);
        assert_eq!(holder.clients.deadline, None);
    }

    #[test]
    fn no_attempt_is_spent_while_the_kernel_would_send_no_reset() {
        let mut holder = Holder::default();
        holder.receive(1, 1);
        holder.is_in_doubt = true;
        assert!(holder.wait(HANG_TIMEOUT * 10, false).is_empty());
        holder.is_in_doubt = false;
        assert_eq!(holder.wait(HANG_TIMEOUT * 10, false), [1; 3]);
    }

    #[test]
    fn only_the_clients_from_before_a_quick_reboot_get_segments() {
        let mut holder = Holder::default();
        holder.receive(1, 1);
        holder.incarnation = Incarnation([1; 16]);
        holder.receive(2, 1);
        assert_eq!(holder.wait(HANG_TIMEOUT * 2, true), [1; 3]);
    }

    #[test]
    fn a_flood_of_lists_needs_limited_memory_and_its_segments_are_paced() {
        let mut holder = Holder::default();
        for number in 0..10_000 {
            holder.receive(number, ConnectionList::MAX_LENGTH);
        }
        holder.receive(10_000, ConnectionList::MAX_LENGTH + 1);
        let stored = holder.clients.lists[&PEER].iter();
        let connections: usize = stored.map(|stored| stored.list.connections.len()).sum();
        assert!(connections * size_of::<TcpConnection>() < 4_500_000);

        assert!(holder.wait(HANG_TIMEOUT + FIRST_DELAY, false).is_empty());
        let sent = holder.wait(Duration::from_secs(1), false);
        assert_eq!(sent[0], 9_999);
        assert!((9_000..=10_000).contains(&(sent.len() * ConnectionList::MAX_LENGTH)));
    }
}
