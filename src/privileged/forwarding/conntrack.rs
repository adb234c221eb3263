//! The conntrack entries of TCP connections: dumps, events and changes over ctnetlink.
//!
//! The constants have the names and values of the kernel's `linux/netfilter/nfnetlink_conntrack.h`.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::Duration;

use rustix::net::netlink::NETFILTER;
use rustix::net::sockopt::{set_socket_recv_buffer_size, set_socket_recv_buffer_size_force};

use crate::netlink::{
    Attributes, IpVersion, Message, NLM_F_ACK, NLM_F_CREATE, NLM_F_DUMP, NLM_F_EXCL,
    attribute_payloads, encode_netfilter_message, find_u32_attribute, ip_address, messages,
    netlink_port_id, octets, open_socket, read_events, request,
};
use chinthe_config::Transport;

use super::protocol::{Connection, ConnectionKey};
use super::settings::read_conntrack_sysctl;

/// The bit of the conntrack mark that the rules set when the client has sent a FIN. It is a high
/// bit because other software may use the lower ones.
pub(super) const CLIENT_ENDED: u32 = 1 << 29;

/// The bit of the conntrack mark that the rules set when the backend has sent a FIN.
pub(super) const BACKEND_ENDED: u32 = 1 << 30;

/// Both bits of the conntrack mark: the connection has ended in both directions.
pub(super) const ENDED: u32 = CLIENT_ENDED | BACKEND_ENDED;

/// The ctnetlink message types, with `NFNL_SUBSYS_CTNETLINK` in the upper byte.
const IPCTNL_MSG_CT_NEW: u16 = 0x100;
const IPCTNL_MSG_CT_GET: u16 = 0x101;
const IPCTNL_MSG_CT_DELETE: u16 = 0x102;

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

const CTA_TUPLE_IP: u16 = 1;
const CTA_TUPLE_PROTO: u16 = 2;
const CTA_TUPLE_ZONE: u16 = 3;
const CTA_IP_V4_SRC: u16 = 1;
const CTA_IP_V4_DST: u16 = 2;
const CTA_IP_V6_SRC: u16 = 3;
const CTA_IP_V6_DST: u16 = 4;
const CTA_PROTO_NUM: u16 = 1;
const CTA_PROTO_SRC_PORT: u16 = 2;
const CTA_PROTO_DST_PORT: u16 = 3;

const CTA_PROTOINFO_TCP: u16 = 1;
const CTA_PROTOINFO_TCP_STATE: u16 = 1;
const CTA_PROTOINFO_TCP_FLAGS_ORIGINAL: u16 = 4;
const CTA_PROTOINFO_TCP_FLAGS_REPLY: u16 = 5;

/// The ctnetlink attributes of a NAT range. Only the minimum is needed: without a maximum, the
/// range has one address and one port.
const CTA_NAT_V4_MINIP: u16 = 1;
const CTA_NAT_PROTO: u16 = 3;
const CTA_NAT_V6_MINIP: u16 = 4;
const CTA_PROTONAT_PORT_MIN: u16 = 1;

/// Bits of `CTA_STATUS`: a reply was seen, the handshake is complete, and the entry is in use.
pub(super) const IPS_SEEN_REPLY: u32 = 1 << 1;
pub(super) const IPS_ASSURED: u32 = 1 << 2;
const IPS_CONFIRMED: u32 = 1 << 3;

const TCP_CONNTRACK_SYN_RECV: u8 = 2;
const TCP_CONNTRACK_ESTABLISHED: u8 = 3;
const TCP_CONNTRACK_CLOSE_WAIT: u8 = 5;
const TCP_CONNTRACK_TIME_WAIT: u8 = 7;
const TCP_CONNTRACK_CLOSE: u8 = 8;
/// Makes conntrack accept any TCP sequence number. A replica needs that, because this node has not
/// seen the packets that another node has forwarded.
const IP_CT_TCP_FLAG_BE_LIBERAL: u8 = 0x08;
/// The TCP flag of a conntrack entry that has seen data without its acknowledgement, and so gets a
/// short timeout.
const IP_CT_TCP_FLAG_DATA_UNACKNOWLEDGED: u8 = 0x10;
/// The TCP flag of a conntrack entry that makes conntrack compare a reset with the highest
/// acknowledgement that it has recorded.
const IP_CT_TCP_FLAG_MAXACK_SET: u8 = 0x20;

/// The multicast groups for new, changed and destroyed entries, as a bit mask.
const EVENT_GROUPS: u32 = 0b111;
/// The receive buffer space for one conntrack event, in bytes. The kernel doubles the requested
/// size.
const EVENT_SIZE: u64 = 672;
/// The minimum and maximum number of conntrack events that the receive buffer holds. Between these
/// limits it has room for one event per possible entry, because `conntrack -F` causes all of them
/// at once.
const EVENT_COUNT: (u64, u64) = (50_000, 400_000);

/// The maximum number of conntrack changes in one netlink request.
pub(super) const MAX_CHANGES: usize = 200;
/// The timeout of an idle established connection's entry. This is the kernel's default, five days.
pub(super) const LIFETIME: Duration = Duration::from_secs(432_000);

/// The timeout of a closed connection's entry. This is the kernel's default for `TIME_WAIT`.
const TIME_WAIT: Duration = Duration::from_secs(120);

/// The connection to the kernel's conntrack table.
pub(super) struct Conntrack {
    requests: OwnedFd,
    /// The netlink port id of `requests`. Events carry the port id of their cause, so this process
    /// can ignore its own changes.
    port: u32,
    events: OwnedFd,
    /// The netlink requests that remove conntrack entries of closed connections.
    /// [`queue_removal_of_closed`](Self::queue_removal_of_closed) has prepared them, and they are
    /// not sent yet.
    removals: Vec<Vec<u8>>,
}

impl Conntrack {
    pub(super) fn open() -> io::Result<Self> {
        let requests = open_socket(Some(NETFILTER), 0)?;
        let events = open_socket(Some(NETFILTER), EVENT_GROUPS)?;
        Ok(Self {
            port: netlink_port_id(&requests)?,
            requests,
            events,
            removals: Vec::new(),
        })
    }

    /// Sizes the receive buffer for events according to `nf_conntrack_max`. Call this repeatedly:
    /// the setting exists only once the kernel has loaded conntrack, and operators raise it when
    /// the table is full.
    pub(super) fn resize_event_buffer(&self) {
        let count = read_conntrack_sysctl("nf_conntrack_max")
            .unwrap_or(0)
            .clamp(EVENT_COUNT.0, EVENT_COUNT.1);
        let size = (EVENT_SIZE * count) as usize;
        // Forcing the size fails in a user namespace. The ordinary call works there, but the kernel
        // limits it to `net.core.rmem_max`.
        let _ = set_socket_recv_buffer_size_force(&self.events, size)
            .or_else(|_| set_socket_recv_buffer_size(&self.events, size));
    }

    /// Calls `handle` for each queued conntrack event that this process has not caused. Returns
    /// whether the kernel has dropped events.
    pub(super) fn read_events(&self, mut handle: impl FnMut(ConntrackEntry)) -> io::Result<bool> {
        read_events(&self.events, |packet| {
            let foreign = messages(packet).filter(|event| event.port != self.port);
            foreign
                .filter_map(|event| ConntrackEntry::parse_event(&event))
                .for_each(&mut handle);
        })
    }

    /// Dumps the conntrack entries. Entries of ended connections, the majority on a busy node, are
    /// included only if `with_ended` is set. An entry that changes during the dump can occur twice,
    /// but is never missing.
    pub(super) fn dump(&self, with_ended: bool) -> io::Result<Vec<ConntrackEntry>> {
        let marks = [(0, CLIENT_ENDED), (CLIENT_ENDED, ENDED)].into_iter();
        let mut entries = Vec::new();
        for (bits, mask) in marks.chain(with_ended.then_some((ENDED, ENDED))) {
            entries.extend(
                self.dump_entries_with_ct_mark(bits, mask)?
                    .iter()
                    .filter_map(|body| ConntrackEntry::read(body)),
            );
        }
        Ok(entries)
    }

    fn dump_entries_with_ct_mark(&self, bits: u32, mask: u32) -> io::Result<Vec<Vec<u8>>> {
        let filter = Attributes::new()
            .number(CTA_MARK, bits)
            .number(CTA_MARK_MASK, mask);
        request(
            &self.requests,
            &encode_netfilter_message(IPCTNL_MSG_CT_GET, NLM_F_DUMP, 0, [0; 4], &filter),
        )?
        .into_result()
    }

    /// Sends changes of conntrack entries to the kernel. Returns the connections that it has not
    /// added because another entry is in the way.
    pub(super) fn apply_and_return_conflicts(
        &self,
        changes: &[KernelChange],
    ) -> io::Result<Vec<Connection>> {
        if changes.is_empty() {
            return Ok(Vec::new());
        }
        let refused = request(&self.requests, &encode_conntrack_changes(changes))?.refused;
        // Only `EEXIST` needs a repair. Any other error means that the connection has ended
        // meanwhile.
        let existing = refused
            .into_iter()
            .filter(|(_, error)| *error == libc::EEXIST);
        let connections =
            existing.filter_map(|(index, _)| match changes.get(index as usize..)? {
                [KernelChange::Add(connection), later @ ..] => (!later
                    .contains(&KernelChange::Remove(connection.key())))
                .then_some(*connection),
                _ => None,
            });
        Ok(connections.collect())
    }

    /// Queues the removal of the conntrack entries of selected connections that both sides have
    /// closed. Returns false if some entries have to stay, because their last ACK is still due.
    pub(super) fn queue_removal_of_closed(
        &mut self,
        is_selected: impl Fn(&Connection) -> bool,
    ) -> io::Result<bool> {
        let mut ended = self.dump_entries_with_ct_mark(CLIENT_ENDED, CLIENT_ENDED)?;
        ended.retain(|body| {
            let entry = ConntrackEntry::read(body).and_then(|entry| entry.as_forwarded_entry());
            entry.is_some_and(|entry| {
                entry.state == EntryState::Ended && is_selected(&entry.connection)
            })
        });
        self.removals = ended
            .iter()
            .filter_map(|body| removal_request_if_closed(body))
            .collect();
        Ok(self.removals.len() == ended.len())
    }

    pub(super) fn has_queued_removals(&self) -> bool {
        !self.removals.is_empty()
    }

    /// Sends at most `MAX_CHANGES` of the queued requests that remove conntrack entries of closed
    /// connections, so that they don't delay the replication, which is more urgent.
    pub(super) fn send_some_queued_removals(&mut self) -> io::Result<()> {
        let removals = self
            .removals
            .split_off(self.removals.len().saturating_sub(MAX_CHANGES));
        removals
            .iter()
            .try_for_each(|removal| request(&self.requests, removal).map(drop))
    }
}

/// The socket becomes readable when a conntrack event has arrived.
impl AsFd for Conntrack {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.events.as_fd()
    }
}

/// The conntrack entry of a forwarded connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ForwardedEntry {
    /// The addresses before and after DNAT and SNAT.
    pub connection: Connection,
    /// Whether the connection is opening, open or over.
    pub state: EntryState,
}

/// The stages in the life of a conntrack entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EntryState {
    /// The handshake is not complete.
    Opening,
    /// The connection is established.
    Open,
    /// Both sides have sent a FIN, or conntrack has accepted a reset.
    Ended,
    /// The kernel has removed the entry by itself.
    Expired,
    /// Another program has removed the entry, for example `conntrack -F`.
    Deleted,
}

/// The conntrack entry of any TCP connection, also of one that the forwarder's rules have not
/// translated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ConntrackEntry {
    /// The source and destination of the connection's first packet, before NAT.
    pub(super) key: ConnectionKey,
    /// The destination after DNAT.
    pub(super) destination: SocketAddr,
    /// The source after SNAT.
    pub(super) source: SocketAddr,
    pub(super) state: EntryState,
    /// Conntrack has seen a reply packet from the connection's destination.
    pub(super) is_replied: bool,
    /// One side has sent a FIN, and the other side has acknowledged it (`CLOSE_WAIT`). Only entries
    /// from a dump have this flag, not those from events.
    pub(super) is_half_closed: bool,
    /// The entry is `ESTABLISHED` and accepts any sequence number, as the forwarder sets it after
    /// the VIP has moved between nodes. Only entries from a dump have this flag.
    pub(super) is_liberal: bool,
    /// The forwarder's nftables rules have seen a FIN or a reset from the client's address, which
    /// may be forged.
    pub(super) has_client_ended: bool,
    /// The time until the entry expires without a packet.
    pub(super) time_left: Option<Duration>,
}

impl ConntrackEntry {
    /// Parses a conntrack event. `None` if it is not about a TCP connection, or repeats an earlier
    /// event.
    fn parse_event(event: &Message<'_>) -> Option<Self> {
        let entry = Self::read(event.body)?;
        let state = match event.kind {
            IPCTNL_MSG_CT_NEW => entry.state,
            // Ignore the destruction of an entry whose end has had its own event. The same client
            // port may have a new connection by now.
            IPCTNL_MSG_CT_DELETE if entry.state == EntryState::Ended => return None,
            // Netlink port id 0 means that the kernel itself has removed the entry.
            IPCTNL_MSG_CT_DELETE if event.port == 0 => EntryState::Expired,
            IPCTNL_MSG_CT_DELETE => EntryState::Deleted,
            _ => return None,
        };
        Some(Self { state, ..entry })
    }

    /// Parses a conntrack entry from the body of a netlink message.
    pub(super) fn read(body: &[u8]) -> Option<Self> {
        // Skip the four bytes of the `nfgenmsg` header: family, version and resource id.
        let entry = body.get(4..)?;
        let (client, frontend) = read_tuple(entry, CTA_TUPLE_ORIG)?;
        let (destination, source) = read_tuple(entry, CTA_TUPLE_REPLY)?;
        let status = find_u32_attribute(entry, CTA_STATUS).unwrap_or(0);
        let mark = find_u32_attribute(entry, CTA_MARK).unwrap_or(0);
        let tcp_state = first_byte_of_tcp_attribute(entry, CTA_PROTOINFO_TCP_STATE);
        let tcp_flags =
            first_byte_of_tcp_attribute(entry, CTA_PROTOINFO_TCP_FLAGS_ORIGINAL).unwrap_or(0);
        // The rules mark a connection as ended after both FINs or the backend's reset. A client's
        // reset may be forged, so it counts only if conntrack has accepted it, which the state
        // `CLOSE` shows.
        let state = if mark & ENDED == ENDED || tcp_state == Some(TCP_CONNTRACK_CLOSE) {
            EntryState::Ended
        } else if status & IPS_ASSURED == 0 || tcp_state == Some(TCP_CONNTRACK_SYN_RECV) {
            // `SYN_RECV` is tested too, because an entry that a new handshake reuses keeps its
            // `IPS_ASSURED` bit.
            EntryState::Opening
        } else {
            EntryState::Open
        };
        Some(Self {
            key: ConnectionKey { client, frontend },
            destination,
            source,
            state,
            is_replied: status & IPS_SEEN_REPLY != 0,
            is_half_closed: tcp_state == Some(TCP_CONNTRACK_CLOSE_WAIT),
            is_liberal: tcp_state == Some(TCP_CONNTRACK_ESTABLISHED)
                && tcp_flags & IP_CT_TCP_FLAG_BE_LIBERAL != 0,
            has_client_ended: mark & CLIENT_ENDED != 0,
            time_left: find_u32_attribute(entry, CTA_TIMEOUT)
                .map(|seconds| Duration::from_secs(seconds.into())),
        })
    }

    pub(super) fn has_dnat(&self) -> bool {
        self.destination != self.key.frontend
    }

    /// The connection, if the forwarder's rules have translated it: it has DNAT, and SNAT to the
    /// VIP. Entries of other software, for example Docker, have only DNAT.
    pub(super) fn as_forwarded_entry(&self) -> Option<ForwardedEntry> {
        let ConnectionKey { client, frontend } = self.key;
        let connection = Connection {
            client,
            frontend,
            backend: self.destination,
            source_port: self.source.port(),
        };
        (self.has_dnat() && self.source.ip() == frontend.ip()).then_some(ForwardedEntry {
            connection,
            state: self.state,
        })
    }
}

/// The first byte of one of the entry's TCP attributes.
fn first_byte_of_tcp_attribute(entry: &[u8], kind: u16) -> Option<u8> {
    let tcp = attribute_payloads(
        attribute_payloads(entry, CTA_PROTOINFO).next()?,
        CTA_PROTOINFO_TCP,
    )
    .next()?;
    attribute_payloads(tcp, kind).next()?.first().copied()
}

/// The source and the destination of one direction of an entry. `None` if it is not TCP, or is in
/// another conntrack zone.
fn read_tuple(entry: &[u8], kind: u16) -> Option<(SocketAddr, SocketAddr)> {
    let tuple = attribute_payloads(entry, kind)
        .find(|tuple| attribute_payloads(tuple, CTA_TUPLE_ZONE).next().is_none())?;
    let addresses = attribute_payloads(tuple, CTA_TUPLE_IP).next()?;
    let ports = attribute_payloads(tuple, CTA_TUPLE_PROTO).next()?;
    attribute_payloads(ports, CTA_PROTO_NUM).find(|number| *number == [Transport::Tcp.number()])?;
    let end = |ipv4, ipv6, port| {
        let address = attribute_payloads(addresses, ipv4)
            .chain(attribute_payloads(addresses, ipv6))
            .next()?;
        let port = u16::from_be_bytes(attribute_payloads(ports, port).next()?.try_into().ok()?);
        Some(SocketAddr::new(ip_address(address)?, port))
    };
    let source = end(CTA_IP_V4_SRC, CTA_IP_V6_SRC, CTA_PROTO_SRC_PORT)?;
    Some((
        source,
        end(CTA_IP_V4_DST, CTA_IP_V6_DST, CTA_PROTO_DST_PORT)?,
    ))
}

/// Builds the request that removes a dumped entry. It includes the entry's id, so that it can't
/// remove a newer entry of the same client port. `None` if the connection's last ACK is still due.
fn removal_request_if_closed(body: &[u8]) -> Option<Vec<u8>> {
    let (header, entry) = body.split_first_chunk()?;
    if !matches!(
        first_byte_of_tcp_attribute(entry, CTA_PROTOINFO_TCP_STATE)?,
        TCP_CONNTRACK_TIME_WAIT | TCP_CONNTRACK_CLOSE
    ) {
        return None;
    }
    let (client, frontend) = read_tuple(entry, CTA_TUPLE_ORIG)?;
    let key = encode_tuple(CTA_TUPLE_ORIG, client, frontend)
        .bytes(CTA_ID, attribute_payloads(entry, CTA_ID).next()?);
    Some(encode_netfilter_message(
        IPCTNL_MSG_CT_DELETE,
        NLM_F_ACK,
        0,
        *header,
        &key,
    ))
}

/// Encodes conntrack changes as one netlink request. Each message has its index as its sequence
/// number, and only the last one asks for an acknowledgement.
pub(super) fn encode_conntrack_changes(changes: &[KernelChange]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for (index, change) in changes.iter().enumerate() {
        let ConnectionKey { client, frontend } = change.key();
        let key = encode_tuple(CTA_TUPLE_ORIG, client, frontend);
        let lasting = |time: Duration| key.clone().number(CTA_TIMEOUT, time.as_secs() as u32);
        let (kind, flags, attributes) = match change {
            KernelChange::Add(connection) => (
                IPCTNL_MSG_CT_NEW,
                NLM_F_CREATE | NLM_F_EXCL,
                with_established_nat_attributes(lasting(LIFETIME), connection),
            ),
            KernelChange::AcceptAnySequence(_) => (
                IPCTNL_MSG_CT_NEW,
                0,
                lasting(LIFETIME).append(&accept_any_sequence_attributes(Attributes::new())),
            ),
            KernelChange::Renew(_) => (IPCTNL_MSG_CT_NEW, 0, lasting(LIFETIME)),
            KernelChange::Expire(_) => (IPCTNL_MSG_CT_NEW, 0, lasting(TIME_WAIT)),
            KernelChange::Remove(_) => (IPCTNL_MSG_CT_DELETE, 0, key),
        };
        let flags = if index + 1 == changes.len() {
            flags | NLM_F_ACK
        } else {
            flags
        };
        let family = IpVersion::of(frontend.ip()).family;
        bytes.extend(encode_netfilter_message(
            kind,
            flags,
            index,
            [family, 0, 0, 0],
            &attributes,
        ));
    }
    bytes
}

/// Adds the attributes to `entry` that make it an established connection with DNAT and SNAT.
fn with_established_nat_attributes(entry: Attributes, connection: &Connection) -> Attributes {
    let Connection {
        client,
        frontend,
        backend,
        source_port,
    } = *connection;
    entry
        // The reply tuple is given as it would be without NAT. The kernel applies DNAT and SNAT to
        // it.
        .append(&encode_tuple(CTA_TUPLE_REPLY, frontend, client))
        .number(CTA_STATUS, IPS_CONFIRMED | IPS_ASSURED | IPS_SEEN_REPLY)
        .append(&accept_any_sequence_attributes(
            Attributes::new().bytes(CTA_PROTOINFO_TCP_STATE, &[TCP_CONNTRACK_ESTABLISHED]),
        ))
        .nested(CTA_NAT_DST, &encode_nat_range(backend))
        .nested(
            CTA_NAT_SRC,
            &encode_nat_range(SocketAddr::new(frontend.ip(), source_port)),
        )
}

fn encode_tuple(kind: u16, from: SocketAddr, to: SocketAddr) -> Attributes {
    let (source, destination) = if to.is_ipv4() {
        (CTA_IP_V4_SRC, CTA_IP_V4_DST)
    } else {
        (CTA_IP_V6_SRC, CTA_IP_V6_DST)
    };
    let addresses = Attributes::new()
        .bytes(source, &octets(from.ip()))
        .bytes(destination, &octets(to.ip()));
    let ports = Attributes::new()
        .bytes(CTA_PROTO_NUM, &[Transport::Tcp.number()])
        .bytes(CTA_PROTO_SRC_PORT, &from.port().to_be_bytes())
        .bytes(CTA_PROTO_DST_PORT, &to.port().to_be_bytes());
    let tuple = Attributes::new()
        .nested(CTA_TUPLE_IP, &addresses)
        .nested(CTA_TUPLE_PROTO, &ports);
    Attributes::new().nested(kind, &tuple)
}

fn encode_nat_range(to: SocketAddr) -> Attributes {
    let port = Attributes::new().bytes(CTA_PROTONAT_PORT_MIN, &to.port().to_be_bytes());
    let address = if to.is_ipv4() {
        CTA_NAT_V4_MINIP
    } else {
        CTA_NAT_V6_MINIP
    };
    Attributes::new()
        .bytes(address, &octets(to.ip()))
        .nested(CTA_NAT_PROTO, &port)
}

/// Wraps the `tcp` attributes in `CTA_PROTOINFO`, with the flags that make conntrack accept any
/// sequence number in both directions.
fn accept_any_sequence_attributes(tcp: Attributes) -> Attributes {
    // Packets outside the recorded window don't update these two flags, so clear them.
    let stale = IP_CT_TCP_FLAG_DATA_UNACKNOWLEDGED | IP_CT_TCP_FLAG_MAXACK_SET;
    // The attribute has two bytes: the flags, and the mask of the flags to change.
    let flags = [IP_CT_TCP_FLAG_BE_LIBERAL, IP_CT_TCP_FLAG_BE_LIBERAL | stale];
    let tcp = tcp
        .bytes(CTA_PROTOINFO_TCP_FLAGS_ORIGINAL, &flags)
        .bytes(CTA_PROTOINFO_TCP_FLAGS_REPLY, &flags);
    Attributes::new().nested(
        CTA_PROTOINFO,
        &Attributes::new().nested(CTA_PROTOINFO_TCP, &tcp),
    )
}

#[cfg(test)]
impl ConntrackEntry {
    /// The entry of an established connection.
    pub(super) fn of(connection: Connection) -> Self {
        Self {
            key: connection.key(),
            destination: connection.backend,
            source: connection.reply_key().frontend,
            state: EntryState::Open,
            is_replied: true,
            is_half_closed: false,
            is_liberal: false,
            has_client_ended: false,
            time_left: Some(LIFETIME),
        }
    }
}

/// A change of one conntrack entry in this node's kernel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KernelChange {
    /// Add the entry of this connection, in place of any other with the same key.
    Add(Connection),
    /// Make the conntrack entry accept any TCP sequence number, and restart its timeout.
    AcceptAnySequence(ConnectionKey),
    /// Restart the conntrack entry's timeout, with the five days of an established connection.
    Renew(ConnectionKey),
    /// Give the entry the timeout of a closed connection.
    Expire(ConnectionKey),
    /// Remove the conntrack entry with this key.
    Remove(ConnectionKey),
}

impl KernelChange {
    /// The key of the conntrack entry that changes.
    pub(super) fn key(&self) -> ConnectionKey {
        match self {
            Self::Add(connection) => connection.key(),
            Self::AcceptAnySequence(key)
            | Self::Renew(key)
            | Self::Expire(key)
            | Self::Remove(key) => *key,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn read_entry(body: &[u8]) -> Option<ForwardedEntry> {
        ConntrackEntry::read(body)?.as_forwarded_entry()
    }

    /// An entry as the kernel describes it. The backend replies to `source`.
    fn entry(connection: &Connection, source: SocketAddr, status: u32, mark: u32) -> Vec<u8> {
        let attributes = encode_tuple(CTA_TUPLE_ORIG, connection.client, connection.frontend)
            .append(&encode_tuple(CTA_TUPLE_REPLY, connection.backend, source))
            .number(CTA_STATUS, status)
            .number(CTA_MARK, mark);
        [&[2, 0, 0, 0], attributes.as_bytes()].concat()
    }

    #[test]
    fn an_entry_has_dnat_and_snat_and_its_state() {
        for addresses in [
            ["192.0.2.1:40000", "192.0.2.69:80", "192.0.2.11:8080"],
            [
                "[2001:db8::1]:40000",
                "[2001:db8::69]:80",
                "[2001:db8::11]:8080",
            ],
        ] {
            let [client, frontend, backend] =
                addresses.map(|text| text.parse().expect("an address"));
            let connection = Connection {
                client,
                frontend,
                backend,
                source_port: 40_001,
            };
            let source = connection.reply_key().frontend;
            let state = |status, mark| {
                let entry =
                    read_entry(&entry(&connection, source, status, mark)).expect("it is forwarded");
                assert_eq!(entry.connection, connection);
                entry.state
            };
            let states = [
                state(IPS_CONFIRMED, 0),
                state(IPS_ASSURED, 0),
                state(IPS_ASSURED, ENDED),
            ];
            assert_eq!(
                states,
                [EntryState::Opening, EntryState::Open, EntryState::Ended]
            );
            let direct = Connection {
                backend: frontend,
                ..connection
            };
            assert_eq!(
                read_entry(&entry(&direct, source, IPS_ASSURED, 0)),
                None,
                "without DNAT"
            );
            assert_eq!(
                read_entry(&entry(&connection, client, IPS_ASSURED, 0)),
                None,
                "without SNAT"
            );
        }
    }

    proptest! {
        #[test]
        fn random_entries_are_read_without_a_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let _ = (read_entry(&bytes), removal_request_if_closed(&bytes));
        }
    }
}
