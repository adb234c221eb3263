//! The UDP datagrams that the rules drop while entries are missing: after `conntrack -F`, or on a new holder.
//!
//! Unlike TCP, UDP does not repeat them. So the rules log them to a group of `nfnetlink_log`, and the forwarder hands them to the kernel
//! again ([`DroppedDatagrams`]). There are four kinds:
//!
//! - A backend's answer whose entry was deleted lately ([`DeletedSessions`]). The forwarder first makes sure that one exists.
//! - A client's first datagram, for which the kernel has chosen the source port of another session.
//! - A client's first datagram during a [flush](super::signs). That of a new session stays in the socket until the entries are back.
//! - On a new holder, any datagram without an entry. All datagrams stay in the socket until the VIP is
//!   [settled](super::Replica::settle).
//!
//! A forwarder can be killed at any time, for example in an upgrade. The next one finds the unhandled datagrams and the latest deletions
//! in [two sockets](super::Queue) that the daemon keeps.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::io::Errno;
use rustix::net::netlink::SocketAddrNetlink;
use rustix::net::sockopt::{set_socket_send_buffer_size, set_socket_send_buffer_size_force};
use rustix::net::{RecvFlags, bind, recv};
use socket2::{Domain, Protocol, SockRef, Socket, Type};

use crate::netlink::{Attributes, NLM_F_ACK, attributes, message, messages, port, read_reports, request};
use chinthe_config::Transport;
use chinthe_wire::random;
use chinthe_wire::udp::Datagram;

use super::conntrack::{Entry, EntryState, KernelEntry, REMOVAL_REPORTS};
use super::protocol::{Connection, Key};
use super::unrestored::Unrestored;

/// The names and values of the kernel's `linux/netfilter/nfnetlink_log.h`.
const NFNL_SUBSYS_ULOG: u16 = 4 << 8;
const NFULNL_MSG_CONFIG: u16 = 1;
const NFULA_CFG_CMD: u16 = 1;
const NFULA_CFG_MODE: u16 = 2;
const NFULA_CFG_QTHRESH: u16 = 5;
const NFULNL_CFG_CMD_BIND: u8 = 1;
const NFULNL_COPY_PACKET: u8 = 2;
const NFULA_PAYLOAD: u16 = 9;

/// The forwarder takes the first free group. Others can belong to further daemons, to the forwarder of a crashed one, or to ulogd.
const GROUPS: Range<u16> = 7780..7844;
/// How long the answers of a session pass after the deletion of its entry. Resolvers wait for 5 s.
const MEMORY: Duration = Duration::from_secs(10);
/// So many entries a large machine's kernel has by default.
const MAX_SESSIONS: usize = 262_144;
/// How long a report may stay in the queue. Reports have no time, so the next forwarder treats each one as new.
const QUEUE_TIME: Duration = Duration::from_secs(5);
/// The MTUs that the forwarder tries, in bytes. Many paths drop fragments, so that of Ethernet comes before the minimum of IPv6.
const MTUS: [usize; 2] = [1500, 1280];
/// The room for sent datagrams that have not left the host, in bytes. All waiting ones are sent at once, and those for a neighbour that
/// doesn't answer stay for seconds.
const SEND_BUFFER: usize = 32 << 20;
/// The longest IP packet, and room for the kernel's description of it.
const MAX_LOGGED: usize = 66 * 1024;

/// The way of the dropped datagrams to this process, and back into the kernel.
pub(super) struct DroppedDatagrams {
    logged: OwnedFd,
    buffer: Vec<u8>,
    /// The group that `logged` receives.
    group: Option<u16>,
    sender: Arc<Sender>,
}

impl DroppedDatagrams {
    /// `logged` is a socket for the kernel's firewall. Needs `CAP_NET_RAW`; the other methods don't.
    pub(super) fn open(logged: OwnedFd) -> Self {
        let open = |domain| {
            let raw = Some(Protocol::from(libc::IPPROTO_RAW));
            let socket = Socket::new(domain, Type::RAW.nonblocking().cloexec(), raw).ok()?;
            // In a user namespace the kernel reduces the size to `net.core.wmem_max`.
            let _ = set_socket_send_buffer_size_force(&socket, SEND_BUFFER)
                .or_else(|_| set_socket_send_buffer_size(&socket, SEND_BUFFER));
            Some(socket)
        };
        Self {
            logged,
            buffer: vec![0; MAX_LOGGED],
            group: None,
            sender: Arc::new(Sender { ipv4: open(Domain::IPV4), ipv6: open(Domain::IPV6) }),
        }
    }

    /// Replaces the socket for the logged datagrams. If an earlier forwarder has joined a group with it, the socket's mark is that group.
    pub(super) fn use_queue(&mut self, logged: OwnedFd) {
        let mark = SockRef::from(&logged).mark().ok();
        self.group = GROUPS.into_iter().find(|group| mark == Some(u32::from(*group)));
        self.logged = logged;
    }

    /// The group to which the rules have to log. The first call joins one. `None` if the kernel refuses that.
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
        request(&self.logged, &join)?.accepted()?;
        // Without the mark, the next forwarder joins a further group.
        let _ = SockRef::from(&self.logged).set_mark(group.into());
        Ok(())
    }

    pub(super) fn sender(&self) -> Arc<Sender> {
        Arc::clone(&self.sender)
    }

    /// The datagrams in the queue's first message, which stays there. `None` if the queue is empty.
    pub(super) fn peek(&mut self) -> Option<Vec<Datagram>> {
        let message = self.receive(RecvFlags::PEEK)?;
        // Family, version and group come first.
        let bodies = messages(message).filter_map(|message| message.body.get(4..));
        Some(bodies.flat_map(|body| attributes(body, NFULA_PAYLOAD)).filter_map(Datagram::parse).collect())
    }

    pub(super) fn remove_first(&mut self) {
        self.receive(RecvFlags::empty());
    }

    fn receive(&mut self, flags: RecvFlags) -> Option<&[u8]> {
        let mut receive = || recv(&self.logged, &mut *self.buffer, flags | RecvFlags::DONTWAIT);
        // The kernel reports once that the queue was full.
        let received = receive().or_else(|error| if error == Errno::NOBUFS { receive() } else { Err(error) });
        self.buffer.get(..received.ok()?.0)
    }

    /// Hands a datagram to the kernel, which translates it. Returns false if a rule has dropped it. After any other error it is lost.
    pub(super) fn send(&self, datagram: &Datagram) -> bool {
        self.sender.send(datagram)
    }
}

/// Readable when the rules have dropped a datagram.
impl AsFd for DroppedDatagrams {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.logged.as_fd()
    }
}

/// The sockets that send whole packets; `None` if the kernel lacks that IP version.
pub(super) struct Sender {
    ipv4: Option<Socket>,
    ipv6: Option<Socket>,
}

impl Sender {
    /// See [`DroppedDatagrams::send`].
    pub(super) fn send(&self, datagram: &Datagram) -> bool {
        let to = SocketAddr::new(datagram.target().ip(), 0);
        let Some(socket) = (if to.is_ipv4() { &self.ipv4 } else { &self.ipv6 }) else { return true };
        for mtu in MTUS {
            let packets = datagram.packets(u32::from_ne_bytes(random()), mtu);
            let error =
                packets.iter().find_map(|packet| socket.send_to(packet, &to.into()).err()?.raw_os_error());
            if error != Some(libc::EMSGSIZE) {
                return error != Some(libc::EPERM);
            }
        }
        true
    }
}

/// The UDP sessions whose entries a program has deleted lately, by the [key of their answers](Connection::reply_key).
#[derive(Default)]
pub(super) struct DeletedSessions {
    sessions: HashMap<Key, (Connection, Instant)>,
    /// Gets the kernel's reports of removed entries a second time, for the next forwarder.
    queue: Option<OwnedFd>,
    emptied_at: Option<Instant>,
}

impl DeletedSessions {
    /// Records the deletions that an earlier forwarder has left in the queue, and keeps the queue. `unrestored` gets those of TCP.
    pub(super) fn inherit(
        &mut self,
        queue: OwnedFd,
        unrestored: &mut Option<Unrestored>,
        now: Instant,
    ) -> io::Result<()> {
        let has_lost = read_reports(&queue, |packet| {
            for report in messages(packet) {
                if let Some(unrestored) = unrestored {
                    unrestored.record(&report);
                }
                if let Some(entry) = KernelEntry::of_report(&report).and_then(|entry| entry.forwarded()) {
                    self.record(entry, now);
                }
            }
        })?;
        if has_lost {
            // Other clients may have had the ports since.
            self.sessions.clear();
        }
        self.queue = Some(queue);
        Ok(())
    }

    pub(super) fn queue(&self) -> Option<&OwnedFd> {
        self.queue.as_ref()
    }

    /// Lets the kernel fill the queue from now on.
    pub(super) fn subscribe(&self) -> io::Result<()> {
        let Some(queue) = &self.queue else { return Ok(()) };
        Ok(bind(queue, &SocketAddrNetlink::new(port(queue)?, REMOVAL_REPORTS))?)
    }

    /// Discards the reports in the queue. All entries have to be back. After a deletion it waits for up to [`QUEUE_TIME`]: a session
    /// whose client has begun another one gets no entry again, but still has answers.
    pub(super) fn empty_queue(&mut self, now: Instant) -> io::Result<()> {
        let is_due = self.sessions.is_empty() || self.emptied_at.is_none_or(|at| now >= at + QUEUE_TIME);
        if let Some(queue) = self.queue.as_ref().filter(|_| is_due) {
            read_reports(queue, |_| {})?;
            self.emptied_at = Some(now);
        }
        Ok(())
    }

    pub(super) fn record(&mut self, Entry { connection, state }: Entry, now: Instant) {
        let key = connection.reply_key();
        match state {
            _ if connection.transport != Transport::Udp => {}
            EntryState::Deleted if self.sessions.len() < MAX_SESSIONS => {
                self.sessions.insert(key, (connection, now));
            }
            // Another client may have had the source port meanwhile. Its late answers must not go to the earlier one.
            EntryState::Deleted | EntryState::Expired => _ = self.sessions.remove(&key),
            // Nor must the earlier client's answers go to a later one.
            EntryState::Open
                if self.sessions.get(&key).is_some_and(|(session, _)| *session != connection) =>
            {
                self.sessions.remove(&key);
            }
            EntryState::Opening | EntryState::Open | EntryState::Ended => {}
        }
    }

    /// The session to which an answer belongs.
    pub(super) fn find(&self, answer: &Datagram, now: Instant) -> Option<Connection> {
        let key = Key { transport: Transport::Udp, client: answer.source(), frontend: answer.target() };
        self.sessions
            .get(&key)
            .filter(|(_, deleted_at)| now < *deleted_at + MEMORY)
            .map(|(session, _)| *session)
    }

    /// Whether a session has had the source port of this connection.
    pub(super) fn has_port(&self, connection: &Connection) -> bool {
        self.sessions.contains_key(&connection.reply_key())
    }

    /// The sessions, in no order.
    pub(super) fn all(&self) -> impl Iterator<Item = Connection> {
        self.sessions.values().map(|(session, _)| *session)
    }

    pub(super) fn remove_old(&mut self, now: Instant) {
        self.sessions.retain(|_, (_, deleted_at)| now < *deleted_at + MEMORY);
        self.sessions.shrink_to_fit();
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
            let found = sessions.sessions.get(&session(1).reply_key()).map(|(session, _)| *session);
            assert_eq!(found, expected.map(session), "{later:?}");
        }
    }
}
