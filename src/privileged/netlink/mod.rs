//! Requests to the kernel over netlink: its socket, its messages, and the firewall's part of the
//! protocol.
//!
//! ```text
//!   | length 4 | type 2 | flags 2 | sequence 4 | port 4 |   header of each message, in the host's byte order
//! ```

mod attributes;
mod chains;
pub(crate) mod comparison;
pub(crate) mod drops;
pub(crate) mod forward_rules;
pub(crate) mod keeper;
pub(crate) mod nf_tables;
pub(crate) mod renewal;
pub(crate) mod requests;
pub(crate) mod rule;
pub(crate) mod uapi;
mod version;

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::os::fd::OwnedFd;

use rtnetlink::packet_core::{NLM_F_DUMP_INTR, NLMSG_DONE, NLMSG_ERROR};
use rustix::io::Errno;
use rustix::net::netlink::{NETFILTER, SocketAddrNetlink};
use rustix::net::sockopt::{
    set_socket_recv_buffer_size, set_socket_send_buffer_size, set_socket_send_buffer_size_force,
    socket_domain, socket_protocol,
};
use rustix::net::{
    AddressFamily, Protocol, RecvFlags, SendFlags, SocketFlags, SocketType, bind, getsockname,
    recv, sendto, socket_with,
};

pub(crate) use self::attributes::{
    Attributes, attribute_payloads, encode_netfilter_message, find_u32_attribute,
};
pub(crate) use self::version::IpVersion;
pub(crate) use chinthe_wire::octets;
pub(crate) use rtnetlink::packet_core::{
    NLM_F_ACK, NLM_F_APPEND, NLM_F_CREATE, NLM_F_DUMP, NLM_F_EXCL, NLM_F_REQUEST,
};

/// The size of a netlink socket's receive buffer for the kernel's replies and events.
const SOCKET_BUFFER: usize = 1 << 20;
/// The size of a netlink socket's send buffer, which limits the size of a request. Without
/// privileges the kernel caps it at twice `net.core.wmem_max`. It is large because the rules for
/// 1000 addresses are one request.
const REQUEST_BUFFER: usize = 4 << 20;
/// The size of the buffer for one netlink packet. The kernel never sends a larger one.
const MAX_PACKET: usize = 32 * 1024;

/// The length of the netlink header.
const HEADER: usize = 16;

/// The kernel's reply to a request, which can consist of several messages.
#[derive(Debug, Default)]
pub(crate) struct Reply {
    /// The refused messages: their sequence numbers, and the error numbers.
    pub(crate) refused: BTreeMap<u32, i32>,
    /// The messages that the request asked for, without their headers.
    content: Vec<Vec<u8>>,
    is_acknowledged: bool,
    /// The kernel's table has changed during the dump, which may therefore lack entries.
    is_interrupted: bool,
}

impl Reply {
    /// The messages that the request asked for, or the first error.
    pub(crate) fn into_result(self) -> io::Result<Vec<Vec<u8>>> {
        match self.refused.first_key_value() {
            Some((_, code)) => Err(io::Error::from_raw_os_error(*code)),
            None => Ok(self.content),
        }
    }

    /// Adds the netlink messages in one packet from the kernel to this reply: errors, the
    /// acknowledgement, and content.
    fn add(&mut self, packet: &[u8]) {
        for message in messages(packet) {
            self.is_interrupted |= message.flags & NLM_F_DUMP_INTR != 0;
            let code = message
                .body
                .first_chunk()
                .map_or(0, |code| i32::from_ne_bytes(*code));
            match message.kind {
                NLMSG_ERROR | NLMSG_DONE if code < 0 => {
                    self.refused.insert(message.sequence, code.wrapping_neg());
                }
                NLMSG_ERROR | NLMSG_DONE => self.is_acknowledged = true,
                _ => self.content.push(message.body.to_vec()),
            }
        }
    }
}

/// The address in 4 or 16 bytes from the kernel. `None` for any other length.
pub(crate) fn ip_address(bytes: &[u8]) -> Option<IpAddr> {
    let ipv4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    ipv4.or(<[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}

/// Sends a request, and reads the kernel's reply. The kernel has to acknowledge it, or refuse it.
pub(crate) fn request(socket: &OwnedFd, request: &[u8]) -> io::Result<Reply> {
    request_first_messages(socket, request, usize::MAX)
}

/// Sends a netlink request like [`request`], but stops reading the reply after about `limit`
/// messages. The socket is then of no further use, because the rest stays unread.
pub(crate) fn request_first_messages(
    socket: &OwnedFd,
    request: &[u8],
    limit: usize,
) -> io::Result<Reply> {
    repeat_interrupted_dump(|| request_once(socket, request, limit))
}

/// A table that changes all the time gives its last dump. Its events then cause another one.
fn repeat_interrupted_dump(mut request: impl FnMut() -> io::Result<Reply>) -> io::Result<Reply> {
    const REPETITIONS: usize = 5;
    let mut reply = request()?;
    for _ in 0..REPETITIONS {
        if !(reply.is_interrupted && reply.is_acknowledged) {
            break;
        }
        reply = request()?;
    }
    Ok(reply)
}

fn request_once(socket: &OwnedFd, request: &[u8], limit: usize) -> io::Result<Reply> {
    sendto(
        socket,
        request,
        SendFlags::empty(),
        &SocketAddrNetlink::new(0, 0),
    )?;
    let mut packet = vec![0; MAX_PACKET];
    let mut reply = Reply::default();
    // The socket can be read without waiting: the kernel has written the reply during the send, or
    // writes the next part of a dump during each read.
    loop {
        if reply.content.len() >= limit {
            return Ok(reply);
        }
        match recv(socket, &mut *packet, RecvFlags::DONTWAIT) {
            Ok((length, _)) => reply.add(&packet[..length.min(MAX_PACKET)]),
            Err(Errno::INTR) => {}
            Err(Errno::AGAIN) => break,
            Err(error) => return Err(error.into()),
        }
    }
    if reply.is_acknowledged || !reply.refused.is_empty() {
        Ok(reply)
    } else {
        Err(io::Error::other("the kernel did not answer"))
    }
}

/// The netlink socket that owns the spare nftables tables of the guard or of the forwarder: the
/// copies of their rules that survive `nft flush ruleset`. The daemon keeps it and passes it to the
/// next daemon, so that the tables outlast those processes.
///
/// The socket gives the daemon no rights: the kernel checks the capabilities of the process that
/// sends a request.
pub struct SpareTableOwner(pub OwnedFd);

impl SpareTableOwner {
    /// Opens the netfilter socket that will own the spare nftables tables, which survive
    /// `nft flush ruleset`. `None` if the kernel has no firewall.
    pub fn open() -> Option<Self> {
        open_socket(Some(NETFILTER), 0).ok().map(Self)
    }
}

/// Prepares a socket of another process for [`request`]. Fails if it is no netfilter socket.
pub(crate) fn adopt_netfilter_socket(socket: OwnedFd) -> io::Result<OwnedFd> {
    if socket_domain(&socket)? != AddressFamily::NETLINK
        || socket_protocol(&socket)? != Some(NETFILTER)
    {
        return Err(Errno::PROTOTYPE.into());
    }
    // Enlarge the send buffer here, because the daemon that opened the socket may lack the
    // privilege for that.
    let _ = set_socket_send_buffer_size_force(&socket, REQUEST_BUFFER);
    // Discard queued messages: a killed process may have left a reply unread.
    read_events(&socket, |_| {})?;
    Ok(socket)
}

/// Passes all packets that have arrived to `handle`. Returns whether the kernel has dropped some,
/// because there were too many.
pub(crate) fn read_events(socket: &OwnedFd, mut handle: impl FnMut(&[u8])) -> io::Result<bool> {
    let mut packet = vec![0; MAX_PACKET];
    let mut has_lost = false;
    loop {
        match recv(socket, &mut *packet, RecvFlags::DONTWAIT) {
            Ok((length, _)) => handle(&packet[..length.min(MAX_PACKET)]),
            Err(Errno::INTR) => {}
            Err(Errno::NOBUFS) => has_lost = true,
            Err(Errno::AGAIN) => return Ok(has_lost),
            Err(error) => return Err(error.into()),
        }
    }
}

/// The netlink port id of a socket. The kernel's events carry the port id of the request that
/// caused them.
pub(crate) fn netlink_port_id(socket: &OwnedFd) -> io::Result<u32> {
    Ok(SocketAddrNetlink::try_from(getsockname(socket)?)?.pid())
}

/// Opens a non-blocking netlink socket. `groups` is a bit mask of the multicast groups that it
/// receives.
pub(crate) fn open_socket(protocol: Option<Protocol>, groups: u32) -> io::Result<OwnedFd> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = socket_with(AddressFamily::NETLINK, SocketType::RAW, flags, protocol)?;
    // Forcing the buffer size fails without privileges and in a user namespace. The ordinary calls
    // work, but the kernel reduces the sizes to its limits.
    if set_socket_send_buffer_size_force(&socket, REQUEST_BUFFER).is_err() {
        set_socket_send_buffer_size(&socket, REQUEST_BUFFER)?;
    }
    set_socket_recv_buffer_size(&socket, SOCKET_BUFFER)?;
    bind(&socket, &SocketAddrNetlink::new(0, groups))?;
    Ok(socket)
}

/// A message from the kernel.
pub(crate) struct Message<'a> {
    pub(crate) kind: u16,
    flags: u16,
    /// The sequence number of the request that this message answers.
    sequence: u32,
    /// The netlink port id of the socket whose request has caused this message.
    pub(crate) port: u32,
    /// The bytes of the message after its netlink header.
    pub(crate) body: &'a [u8],
}

/// The messages of a packet, up to the first incomplete one.
pub(crate) fn messages(packet: &[u8]) -> impl Iterator<Item = Message<'_>> {
    let number =
        |bytes: &[u8], at: usize| Some(u32::from_ne_bytes(*bytes.get(at..)?.first_chunk()?));
    let mut rest = packet;
    std::iter::from_fn(move || {
        let length = number(rest, 0)? as usize;
        let body = rest.get(HEADER..length)?;
        let kind = u16::from_ne_bytes([rest[4], rest[5]]);
        let message = Message {
            kind,
            flags: u16::from_ne_bytes([rest[6], rest[7]]),
            sequence: number(rest, 8)?,
            port: number(rest, 12)?,
            body,
        };
        rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some(message)
    })
}

/// A message as the kernel sends it, for tests.
#[cfg(test)]
pub(crate) fn from_kernel(kind: u16, sequence: u32, port: u32, body: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::from(((HEADER + body.len()) as u32).to_ne_bytes());
    bytes.extend(kind.to_ne_bytes());
    bytes.extend([0; 2]);
    bytes.extend(sequence.to_ne_bytes());
    bytes.extend(port.to_ne_bytes());
    bytes.extend(body);
    bytes
}

/// Encodes an address and a port as the key of an nftables set: as in a packet, and each padded to
/// four bytes.
pub(crate) fn encode_address_and_port(address: std::net::SocketAddr) -> Vec<u8> {
    let mut bytes = octets(address.ip());
    bytes.extend(address.port().to_be_bytes());
    bytes.extend([0; 2]);
    bytes
}

/// Parses the key of an nftables set that [`encode_address_and_port`] has encoded into an address
/// and a port.
pub(crate) fn read_address_and_port(key: &[u8]) -> Option<std::net::SocketAddr> {
    let (address, [high, low, ..]) = key.split_last_chunk::<4>()?;
    Some((ip_address(address)?, u16::from_be_bytes([*high, *low])).into())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn an_interrupted_dump_is_repeated_but_not_without_end() {
        for (interrupted, expected) in [(0, 1), (2, 3), (99, 6)] {
            let mut dumps = 0;
            let reply = repeat_interrupted_dump(|| {
                dumps += 1;
                let mut entry = from_kernel(20, 1, 0, &[dumps; 4]);
                if dumps <= interrupted {
                    entry[6..8].copy_from_slice(&NLM_F_DUMP_INTR.to_ne_bytes());
                }
                let mut reply = Reply::default();
                reply.add(&[entry, from_kernel(NLMSG_DONE, 1, 0, &[0; 4])].concat());
                Ok(reply)
            });
            assert_eq!(reply.unwrap().into_result().unwrap(), [[expected; 4]]);
        }
    }

    #[test]
    fn an_answer_has_an_error_for_each_refused_message() {
        let result = |sequence, code: i32| {
            from_kernel(
                NLMSG_ERROR,
                sequence,
                0,
                &[&code.to_ne_bytes()[..], &[0; 16]].concat(),
            )
        };
        let mut reply = Reply::default();
        reply.add(
            &[
                result(2, -libc::ENOENT),
                result(3, -libc::ENODEV),
                result(4, 0),
            ]
            .concat(),
        );
        assert!(reply.is_acknowledged);
        assert_eq!(
            reply.refused,
            BTreeMap::from([(2, libc::ENOENT), (3, libc::ENODEV)])
        );
        assert_eq!(
            reply.into_result().expect_err("refused").raw_os_error(),
            Some(libc::ENOENT)
        );
    }

    #[test]
    fn the_content_of_an_reply_arrives_in_several_packets_before_its_end() {
        let mut reply = Reply::default();
        reply.add(&from_kernel(20, 0, 0, b"one "));
        reply.add(
            &[
                from_kernel(20, 0, 0, b"two "),
                from_kernel(NLMSG_DONE, 0, 0, &[0; 4]),
            ]
            .concat(),
        );
        assert!(reply.is_acknowledged);
        assert_eq!(reply.into_result().expect("accepted").concat(), b"one two ");
    }

    proptest! {
        #[test]
        fn random_packets_are_read_without_a_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            Reply::default().add(&bytes);
        }
    }
}
