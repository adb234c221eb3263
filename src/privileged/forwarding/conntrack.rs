//! The kernel's entries of forwarded connections: read, added, changed and removed over netlink.
//!
//! The constants have the names and values of the kernel's `linux/netfilter/nfnetlink_conntrack.h`.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use crate::netlink::{
    Attributes, Message, NLM_F_ACK, NLM_F_CREATE, NLM_F_DUMP, NLM_F_EXCL, Version, attributes, message,
    number,
};
use chinthe_config::Transport;
use chinthe_wire::to_ipv6;

use super::expiry::EXTENDED_TIMEOUT;
use super::protocol::{Connection, Key};
use super::replica::KernelChange;
use super::table::{CLIENT_ENDED, ENDED, EXPIRING, GUESSED};

const NFNL_SUBSYS_CTNETLINK: u16 = 1 << 8;
const IPCTNL_MSG_CT_NEW: u16 = 0;
const IPCTNL_MSG_CT_GET: u16 = 1;
const IPCTNL_MSG_CT_DELETE: u16 = 2;
const CTA_TUPLE_ORIG: u16 = 1;
const CTA_TUPLE_REPLY: u16 = 2;
const CTA_STATUS: u16 = 3;
const CTA_PROTOINFO: u16 = 4;
const CTA_NAT_SRC: u16 = 6;
const CTA_TIMEOUT: u16 = 7;
const CTA_MARK: u16 = 8;
const CTA_ID: u16 = 12;
const CTA_NAT_DST: u16 = 13;
const CTA_MARK_MASK: u16 = 21;
/// In a tuple.
const CTA_TUPLE_ZONE: u16 = 3;

/// The multicast group for removed connections, as a bit mask.
pub(super) const REMOVAL_REPORTS: u32 = 0b100;

/// No packet is in this zone. So an entry whose first direction has it matches only answers.
const UNUSED_ZONE: u16 = 7780;
/// How long such an entry lasts, in seconds.
const ANSWER_TIME: u32 = 1;

/// How long an entry lasts after [`KernelChange::Expire`].
pub(super) const EXPIRY_TIME: Duration = Duration::from_secs(1);

/// Bits of `CTA_STATUS`: an answer was seen, the handshake is complete, and the entry is in use.
const IPS_SEEN_REPLY: u32 = 1 << 1;
const IPS_ASSURED: u32 = 1 << 2;
const IPS_CONFIRMED: u32 = 1 << 3;
/// Packets don't restart the entry's timeout.
const IPS_FIXED_TIMEOUT: u32 = 1 << 10;

const TCP_CONNTRACK_ESTABLISHED: u8 = 3;
const TCP_CONNTRACK_CLOSE_WAIT: u8 = 5;
const TCP_CONNTRACK_TIME_WAIT: u8 = 7;
const TCP_CONNTRACK_CLOSE: u8 = 8;
/// Accept any sequence number. This node has not seen all packets of a connection that another one has forwarded.
const IP_CT_TCP_FLAG_BE_LIBERAL: u8 = 0x08;

/// How long the kernel keeps the entry of a silent connection, as it does by default.
pub(super) const fn lifetime(transport: Transport) -> Duration {
    Duration::from_secs(match transport {
        Transport::Tcp => 432_000,
        Transport::Udp => 120,
    })
}

/// The kernel's report of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Entry {
    /// The addresses with both translations.
    pub connection: Connection,
    /// How far the connection has come.
    pub state: EntryState,
}

/// The stages in the life of an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EntryState {
    /// The handshake of a TCP connection is not complete.
    Opening,
    /// The connection is established.
    Open,
    /// Both sides have ended it.
    Ended,
    /// The kernel has removed the entry by itself.
    Expired,
    /// Another program has removed the entry, for example `conntrack -F`.
    Deleted,
}

/// Any entry of TCP or UDP in the kernel, also one that the forwarder's rules have not translated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct KernelEntry {
    /// The addresses of the first packet.
    pub(super) key: Key,
    /// The target after the translation.
    pub(super) target: SocketAddr,
    /// The source after the translation.
    pub(super) source: SocketAddr,
    pub(super) state: EntryState,
    /// The target has sent a packet.
    pub(super) is_answered: bool,
    /// A UDP session has had an answer, and more datagrams after its first two seconds. For an added entry any datagram counts.
    pub(super) is_stream: bool,
    /// A UDP session has had no datagram since [`KernelChange::Extend`] or [`KernelChange::Expire`].
    pub(super) is_expiring: bool,
    /// The first packet that the kernel saw was no SYN.
    pub(super) is_guessed: bool,
    /// One side has ended its direction, and the other one has acknowledged that. Only lists have this.
    pub(super) is_half_closed: bool,
    /// The time until the entry expires without a packet.
    pub(super) time_left: Option<Duration>,
}

/// Whether the kernel reports that an entry has expired or was deleted.
pub(super) fn is_removal(report: &Message<'_>) -> bool {
    report.kind == NFNL_SUBSYS_CTNETLINK | IPCTNL_MSG_CT_DELETE
}

impl KernelEntry {
    /// Reads a report. `None` if it is about something else, or repeats an earlier report.
    pub(super) fn of_report(report: &Message<'_>) -> Option<Self> {
        let is_removal = is_removal(report);
        let is_entry = is_removal || report.kind == NFNL_SUBSYS_CTNETLINK | IPCTNL_MSG_CT_NEW;
        let mut entry = Self::read(report.body).filter(|_| is_entry)?;
        if is_removal {
            // The end was reported before. By now the same client port can have a new connection.
            if entry.state == EntryState::Ended {
                return None;
            }
            entry.state = if report.port == 0 { EntryState::Expired } else { EntryState::Deleted };
        }
        Some(entry)
    }

    /// Reads an entry without the netlink header.
    pub(super) fn read(body: &[u8]) -> Option<Self> {
        // Family, version and resource come first.
        let entry = body.get(4..)?;
        let (transport, client, frontend) = read_tuple(entry, CTA_TUPLE_ORIG)?;
        let (_, target, source) = read_tuple(entry, CTA_TUPLE_REPLY)?;
        let (status, mark) = (number(entry, CTA_STATUS).unwrap_or(0), number(entry, CTA_MARK).unwrap_or(0));
        let state = if transport == Transport::Udp {
            EntryState::Open
        } else if mark & ENDED == ENDED {
            EntryState::Ended
        } else if status & IPS_ASSURED != 0 {
            EntryState::Open
        } else {
            EntryState::Opening
        };
        Some(Self {
            key: Key { transport, client, frontend },
            target,
            source,
            state,
            is_answered: status & IPS_SEEN_REPLY != 0,
            is_stream: transport == Transport::Udp && status & IPS_ASSURED != 0,
            is_expiring: transport == Transport::Udp && mark & EXPIRING != 0,
            is_guessed: mark & GUESSED != 0,
            is_half_closed: tcp_state(entry) == Some(TCP_CONNTRACK_CLOSE_WAIT),
            time_left: number(entry, CTA_TIMEOUT).map(|seconds| Duration::from_secs(seconds.into())),
        })
    }

    /// Whether a rule has replaced the target.
    pub(super) fn is_translated(&self) -> bool {
        self.target != self.key.frontend
    }

    /// The connection, if its backend answers to the VIP. Other software, for example Docker, only translates the target.
    pub(super) fn forwarded(&self) -> Option<Entry> {
        let Key { transport, client, frontend } = self.key;
        let connection =
            Connection { transport, client, frontend, backend: self.target, source_port: self.source.port() };
        (self.is_translated() && self.source.ip() == frontend.ip())
            .then_some(Entry { connection, state: self.state })
    }
}

fn tcp_state(entry: &[u8]) -> Option<u8> {
    let tcp = attributes(attributes(entry, CTA_PROTOINFO).next()?, 1).next()?;
    attributes(tcp, 1).next()?.first().copied()
}

/// The transport, the source and the target of one direction, unless it has a zone of its own.
fn read_tuple(entry: &[u8], kind: u16) -> Option<(Transport, SocketAddr, SocketAddr)> {
    let tuple = attributes(entry, kind).find(|tuple| attributes(tuple, CTA_TUPLE_ZONE).next().is_none())?;
    let (addresses, ports) = (attributes(tuple, 1).next()?, attributes(tuple, 2).next()?);
    let number = attributes(ports, 1).next()?;
    let transport = [Transport::Tcp, Transport::Udp].into_iter().find(|known| number == [known.number()])?;
    let address = |ipv4, ipv6| -> Option<IpAddr> {
        let ipv4 = attributes(addresses, ipv4).next().and_then(|bytes| <[u8; 4]>::try_from(bytes).ok());
        let ipv6 = attributes(addresses, ipv6).next().and_then(|bytes| <[u8; 16]>::try_from(bytes).ok());
        ipv4.map(IpAddr::from).or(ipv6.map(IpAddr::from))
    };
    let port = |kind| Some(u16::from_be_bytes(attributes(ports, kind).next()?.try_into().ok()?));
    let (source, target) = (address(1, 3)?, address(2, 4)?);
    Some((transport, SocketAddr::new(source, port(2)?), SocketAddr::new(target, port(3)?)))
}

/// Requests for all entries except those of ended connections, which are most on a busy node. An entry that changes between the
/// requests can be in both answers, but not in none.
pub(super) fn list_open() -> [Vec<u8>; 2] {
    [list_marked(0, CLIENT_ENDED), list_marked(CLIENT_ENDED, ENDED)]
}

/// A request for the entries of connections that both sides have ended.
pub(super) fn list_ended() -> Vec<u8> {
    list_marked(ENDED, ENDED)
}

fn list_marked(bits: u32, mask: u32) -> Vec<u8> {
    let filter = Attributes::new().number(CTA_MARK, bits).number(CTA_MARK_MASK, mask);
    message(NFNL_SUBSYS_CTNETLINK | IPCTNL_MSG_CT_GET, NLM_F_DUMP, 0, [0; 4], &filter)
}

/// A request that removes a listed entry, but no newer one of the same client port. `None` if a last acknowledgement is still due.
pub(super) fn remove_if_closed(body: &[u8]) -> Option<Vec<u8>> {
    let (header, entry) = body.split_first_chunk()?;
    if !matches!(tcp_state(entry)?, TCP_CONNTRACK_TIME_WAIT | TCP_CONNTRACK_CLOSE) {
        return None;
    }
    let (transport, client, frontend) = read_tuple(entry, CTA_TUPLE_ORIG)?;
    let key =
        tuple(CTA_TUPLE_ORIG, transport, client, frontend).bytes(CTA_ID, attributes(entry, CTA_ID).next()?);
    Some(message(NFNL_SUBSYS_CTNETLINK | IPCTNL_MSG_CT_DELETE, NLM_F_ACK, 0, *header, &key))
}

/// The changes as one request. The sequence number of a change is its index. The kernel acknowledges only the last one.
pub(super) fn encode(changes: &[KernelChange]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for (index, change) in changes.iter().enumerate() {
        let Key { transport, client, frontend } = change.key();
        let key = tuple(CTA_TUPLE_ORIG, transport, client, frontend);
        let any_sequence = |key: Attributes| key.append(&state(transport, Attributes::new()));
        let renewed = |key: Attributes| key.number(CTA_TIMEOUT, lifetime(transport).as_secs() as u32);
        let expiring = |key: Attributes, timeout: Duration| {
            let marked = key.number(CTA_MARK, EXPIRING).number(CTA_MARK_MASK, EXPIRING);
            marked.number(CTA_TIMEOUT, timeout.as_secs() as u32)
        };
        let (kind, flags, attributes) = match change {
            KernelChange::Add(connection) => (
                IPCTNL_MSG_CT_NEW,
                NLM_F_CREATE | NLM_F_EXCL,
                translated(renewed(key), connection, IPS_SEEN_REPLY),
            ),
            KernelChange::Begin(connection) => {
                (IPCTNL_MSG_CT_NEW, NLM_F_CREATE | NLM_F_EXCL, translated(renewed(key), connection, 0))
            }
            KernelChange::AddUntranslated(_) => {
                let entry = renewed(key).append(&tuple(CTA_TUPLE_REPLY, transport, frontend, client));
                (
                    IPCTNL_MSG_CT_NEW,
                    NLM_F_CREATE | NLM_F_EXCL,
                    entry.number(CTA_STATUS, IPS_SEEN_REPLY | IPS_CONFIRMED),
                )
            }
            KernelChange::PassLastAnswers(connection) => {
                let zone =
                    directed(transport, client, frontend).bytes(CTA_TUPLE_ZONE, &UNUSED_ZONE.to_be_bytes());
                let entry = Attributes::new().nested(CTA_TUPLE_ORIG, &zone).number(CTA_TIMEOUT, ANSWER_TIME);
                (
                    IPCTNL_MSG_CT_NEW,
                    NLM_F_CREATE | NLM_F_EXCL,
                    translated(entry, connection, IPS_SEEN_REPLY | IPS_FIXED_TIMEOUT),
                )
            }
            KernelChange::AcceptAnySequence(_) => (IPCTNL_MSG_CT_NEW, 0, any_sequence(key)),
            KernelChange::Renew(_) => (IPCTNL_MSG_CT_NEW, 0, any_sequence(renewed(key))),
            KernelChange::Report(_) => (IPCTNL_MSG_CT_NEW, 0, key),
            KernelChange::Extend(_) => (IPCTNL_MSG_CT_NEW, 0, expiring(key, EXTENDED_TIMEOUT)),
            KernelChange::Expire(_) => (IPCTNL_MSG_CT_NEW, 0, expiring(key, EXPIRY_TIME)),
            KernelChange::Remove(_) => (IPCTNL_MSG_CT_DELETE, 0, key),
        };
        let flags = if index + 1 == changes.len() { flags | NLM_F_ACK } else { flags };
        let family = Version::of(frontend.ip()).family;
        bytes.extend(message(NFNL_SUBSYS_CTNETLINK | kind, flags, index, [family, 0, 0, 0], &attributes));
    }
    bytes
}

/// Completes the entry of a forwarded connection. `status` has further bits of `CTA_STATUS`.
fn translated(entry: Attributes, connection: &Connection, status: u32) -> Attributes {
    let Connection { transport, client, frontend, backend, source_port } = *connection;
    // For UDP the bit marks a stream, and the kernel sets it.
    let assured = if transport == Transport::Tcp { IPS_ASSURED } else { 0 };
    entry
        // The answer as it is without translation. The kernel applies the two translations to it.
        .append(&tuple(CTA_TUPLE_REPLY, transport, frontend, client))
        .number(CTA_STATUS, IPS_CONFIRMED | assured | status)
        .append(&state(transport, Attributes::new().bytes(1, &[TCP_CONNTRACK_ESTABLISHED])))
        .nested(CTA_NAT_DST, &translation(backend))
        .nested(CTA_NAT_SRC, &translation(SocketAddr::new(frontend.ip(), source_port)))
}

fn tuple(kind: u16, transport: Transport, from: SocketAddr, to: SocketAddr) -> Attributes {
    Attributes::new().nested(kind, &directed(transport, from, to))
}

/// The content of a tuple.
fn directed(transport: Transport, from: SocketAddr, to: SocketAddr) -> Attributes {
    let addresses = match (from.ip(), to.ip()) {
        (IpAddr::V4(from), IpAddr::V4(to)) => {
            Attributes::new().bytes(1, &from.octets()).bytes(2, &to.octets())
        }
        (from, to) => Attributes::new().bytes(3, &to_ipv6(from).octets()).bytes(4, &to_ipv6(to).octets()),
    };
    let ports = Attributes::new()
        .bytes(1, &[transport.number()])
        .bytes(2, &from.port().to_be_bytes())
        .bytes(3, &to.port().to_be_bytes());
    Attributes::new().nested(1, &addresses).nested(2, &ports)
}

fn translation(to: SocketAddr) -> Attributes {
    let port = Attributes::new().bytes(1, &to.port().to_be_bytes()).bytes(2, &to.port().to_be_bytes());
    let address = match to.ip() {
        IpAddr::V4(ip) => Attributes::new().bytes(1, &ip.octets()).bytes(2, &ip.octets()),
        IpAddr::V6(ip) => Attributes::new().bytes(4, &ip.octets()).bytes(5, &ip.octets()),
    };
    address.nested(3, &port)
}

/// The state of a TCP connection, which accepts any sequence number in both directions. UDP has no state.
fn state(transport: Transport, tcp: Attributes) -> Attributes {
    if transport == Transport::Udp {
        return Attributes::new();
    }
    let flags = [IP_CT_TCP_FLAG_BE_LIBERAL; 2];
    let tcp = tcp.bytes(4, &flags).bytes(5, &flags);
    Attributes::new().nested(CTA_PROTOINFO, &Attributes::new().nested(1, &tcp))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn address(text: &str) -> SocketAddr {
        text.parse().expect("an address")
    }

    fn read_entry(body: &[u8]) -> Option<Entry> {
        KernelEntry::read(body)?.forwarded()
    }

    /// An entry as the kernel describes it.
    fn entry(connection: &Connection, status: u32, mark: u32) -> Vec<u8> {
        let source = SocketAddr::new(connection.frontend.ip(), connection.source_port);
        let attributes = tuple(CTA_TUPLE_ORIG, connection.transport, connection.client, connection.frontend)
            .append(&tuple(CTA_TUPLE_REPLY, connection.transport, connection.backend, source))
            .number(CTA_STATUS, status)
            .number(CTA_MARK, mark);
        [&[2, 0, 0, 0], attributes.as_bytes()].concat()
    }

    #[test]
    fn an_entry_has_both_translations_and_its_state() {
        for (host, transport) in [("192.0.2.", Transport::Tcp), ("[2001:db8::", Transport::Udp)] {
            let address = |end: &str| {
                let close = if host.starts_with('[') { "]" } else { "" };
                let (last, port) = end.split_once(':').expect("a port");
                address(&format!("{host}{last}{close}:{port}"))
            };
            let (client, frontend, backend) = (address("1:40000"), address("69:80"), address("11:8080"));
            let connection = Connection { transport, client, frontend, backend, source_port: 40_001 };
            let state = |status, mark| {
                let entry = read_entry(&entry(&connection, status, mark)).expect("it is forwarded");
                assert_eq!(entry.connection, connection);
                entry.state
            };
            let states = [state(IPS_CONFIRMED, 0), state(IPS_ASSURED, 0), state(IPS_ASSURED, ENDED)];
            match transport {
                Transport::Tcp => {
                    assert_eq!(states, [EntryState::Opening, EntryState::Open, EntryState::Ended]);
                }
                Transport::Udp => assert_eq!(states, [EntryState::Open; 3]),
            }
            let direct = Connection { backend: frontend, ..connection };
            assert_eq!(read_entry(&entry(&direct, IPS_ASSURED, 0)), None);
            let foreign = tuple(CTA_TUPLE_ORIG, transport, client, frontend).append(&tuple(
                CTA_TUPLE_REPLY,
                transport,
                backend,
                client,
            ));
            assert_eq!(read_entry(&[&[2, 0, 0, 0], foreign.as_bytes()].concat()), None);
        }
    }

    proptest! {
        #[test]
        fn random_entries_are_read_without_a_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let _ = (read_entry(&bytes), remove_if_closed(&bytes));
        }
    }
}
