//! The UDP datagrams that the rules drop while entries are missing, for example after `conntrack -F`.
//!
//! Unlike TCP, UDP does not repeat them. So the rules give the forwarder a copy, through a group of `nfnetlink_log`, and the forwarder hands
//! it to the kernel again. There are two kinds:
//!
//! - A backend's answer that fits no entry. If its entry was deleted lately, the forwarder first makes sure that one exists.
//! - A client's first datagram, for which the kernel has chosen the source port of another session.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::{Duration, Instant};

use rustix::net::{RecvFlags, recv};
use socket2::{Domain, Protocol, Socket, Type};

use crate::netlink::{Attributes, NLM_F_ACK, attributes, message, messages, request};
use chinthe_config::Transport;
use chinthe_wire::random;
use chinthe_wire::udp::Datagram;

use super::conntrack::{Entry, EntryState};
use super::protocol::{Connection, Key};
use super::table::{FIRST_ATTEMPT, LAST_ATTEMPT};

/// The names and values of the kernel's `linux/netfilter/nfnetlink_log.h`.
const NFNL_SUBSYS_ULOG: u16 = 4 << 8;
const NFULNL_MSG_CONFIG: u16 = 1;
const NFULA_CFG_CMD: u16 = 1;
const NFULA_CFG_MODE: u16 = 2;
const NFULA_CFG_QTHRESH: u16 = 5;
const NFULNL_CFG_CMD_BIND: u8 = 1;
const NFULNL_COPY_PACKET: u8 = 2;
const NFULA_PAYLOAD: u16 = 9;

/// The forwarder takes the first free group. Others can belong to further daemons, to the forwarder before this one, or to ulogd.
const GROUPS: Range<u16> = 7780..7844;
/// How long the answers of a session pass after the deletion of its entry. Resolvers wait for 5 s.
const MEMORY: Duration = Duration::from_secs(10);
/// So many entries a large machine's kernel has by default.
const MAX_SESSIONS: usize = 262_144;
/// Any machine can forge answers, so each round reads at most so many.
const MAX_READS: usize = 200;
/// The longest IP packet, and room for the kernel's description of it.
const MAX_COPY: usize = 66 * 1024;

/// The way of the dropped datagrams to this process, and back into the kernel.
pub(super) struct DroppedDatagrams {
    copies: OwnedFd,
    /// The group that `copies` receives.
    group: Option<u16>,
    /// The sockets that send whole packets; `None` if the kernel lacks that IP version.
    ipv4: Option<Socket>,
    ipv6: Option<Socket>,
}

impl DroppedDatagrams {
    /// `copies` is a socket for the kernel's firewall. Needs `CAP_NET_RAW`; the other methods don't.
    pub(super) fn open(copies: OwnedFd) -> Self {
        let open = |domain| {
            Socket::new(domain, Type::RAW.nonblocking().cloexec(), Some(Protocol::from(libc::IPPROTO_RAW)))
                .ok()
        };
        Self { copies, group: None, ipv4: open(Domain::IPV4), ipv6: open(Domain::IPV6) }
    }

    /// The group to which the rules have to send the copies. The first call joins one. `None` if the kernel refuses that.
    pub(super) fn group(&mut self) -> Option<u16> {
        self.group = self.group.or_else(|| GROUPS.into_iter().find(|group| self.join(*group).is_ok()));
        self.group
    }

    fn join(&self, group: u16) -> io::Result<()> {
        // Whole packets, and each one at once.
        let settings = Attributes::new()
            .bytes(NFULA_CFG_CMD, &[NFULNL_CFG_CMD_BIND])
            .bytes(NFULA_CFG_MODE, &[0, 0, 0xff, 0xff, NFULNL_COPY_PACKET, 0])
            .number(NFULA_CFG_QTHRESH, 1);
        let [high, low] = group.to_be_bytes();
        let join = message(NFNL_SUBSYS_ULOG | NFULNL_MSG_CONFIG, NLM_F_ACK, 0, [0, 0, high, low], &settings);
        request(&self.copies, &join)?.accepted().map(drop)
    }

    /// The next datagrams that the rules have dropped.
    pub(super) fn read(&self) -> Vec<Datagram> {
        let (mut packet, mut datagrams) = (vec![0; MAX_COPY], Vec::new());
        for _ in 0..MAX_READS {
            let Ok((length, _)) = recv(&self.copies, &mut *packet, RecvFlags::DONTWAIT) else { break };
            // Family, version and group come first.
            let bodies = messages(&packet[..length.min(MAX_COPY)]).filter_map(|copy| copy.body.get(4..));
            datagrams
                .extend(bodies.flat_map(|body| attributes(body, NFULA_PAYLOAD)).filter_map(Datagram::parse));
        }
        datagrams
    }

    /// Hands a datagram to the kernel, which translates it. One that can't be sent is lost.
    pub(super) fn send(&self, mut datagram: Datagram) {
        let is_repeated = (LAST_ATTEMPT + 1..=FIRST_ATTEMPT).contains(&datagram.hop_limit);
        datagram.hop_limit = if is_repeated { datagram.hop_limit - 1 } else { FIRST_ATTEMPT };
        let to = SocketAddr::new(datagram.target().ip(), 0);
        if let Some(socket) = if to.is_ipv4() { &self.ipv4 } else { &self.ipv6 } {
            for packet in datagram.packets(u32::from_ne_bytes(random())) {
                let _ = socket.send_to(&packet, &to.into());
            }
        }
    }
}

/// Readable when the rules have dropped a datagram.
impl AsFd for DroppedDatagrams {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.copies.as_fd()
    }
}

/// The UDP sessions whose entries a program has deleted lately, by the [key of their answers](Connection::reply_key).
#[derive(Default)]
pub(super) struct DeletedSessions(HashMap<Key, (Connection, Instant)>);

impl DeletedSessions {
    pub(super) fn record(&mut self, Entry { connection, state }: Entry, now: Instant) {
        let key = connection.reply_key();
        match state {
            _ if connection.transport != Transport::Udp => {}
            EntryState::Deleted if self.0.len() < MAX_SESSIONS => {
                self.0.insert(key, (connection, now));
            }
            // Another client may have had the source port meanwhile. Its late answers must not go to the earlier one.
            EntryState::Deleted | EntryState::Expired => _ = self.0.remove(&key),
            // Nor must the earlier client's answers go to a later one.
            EntryState::Open if self.0.get(&key).is_some_and(|(session, _)| *session != connection) => {
                self.0.remove(&key);
            }
            EntryState::Opening | EntryState::Open | EntryState::Ended => {}
        }
    }

    /// The session to which an answer belongs.
    pub(super) fn find(&self, answer: &Datagram, now: Instant) -> Option<Connection> {
        let key = Key { transport: Transport::Udp, client: answer.source(), frontend: answer.target() };
        self.0.get(&key).filter(|(_, deleted_at)| now < *deleted_at + MEMORY).map(|(session, _)| *session)
    }

    pub(super) fn remove_old(&mut self, now: Instant) {
        self.0.retain(|_, (_, deleted_at)| now < *deleted_at + MEMORY);
        self.0.shrink_to_fit();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use EntryState::{Deleted, Expired, Open};

    #[test]
    fn an_answer_belongs_to_a_deleted_session_until_another_client_has_had_its_port() {
        let session = |host| Connection {
            transport: Transport::Udp,
            client: ([192, 0, 2, host], 4000).into(),
            frontend: ([192, 0, 2, 100], 53).into(),
            backend: ([192, 0, 2, 200], 53).into(),
            source_port: 4000,
        };
        let now = Instant::now();
        for (later, expected) in [
            (&[][..], Some(1)),
            (&[(1, Open)], Some(1)),
            (&[(1, Open), (1, Expired)], None),
            (&[(2, Open)], None),
            (&[(2, Open), (2, Deleted)], Some(2)),
        ] {
            let mut sessions = DeletedSessions::default();
            for &(host, state) in [(1, Deleted)].iter().chain(later) {
                sessions.record(Entry { connection: session(host), state }, now);
            }
            let found = sessions.0.get(&session(1).reply_key()).map(|(session, _)| *session);
            assert_eq!(found, expected.map(session), "{later:?}");
        }
    }
}
