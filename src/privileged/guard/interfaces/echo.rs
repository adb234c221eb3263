//! ICMP echo requests ("ping") to VIPs: RFC 792 and RFC 4443.
//!
//! They distinguish a machine that really uses an address from one that only answers ARP or ND for
//! it, such as a forger or a machine with an outdated entry.

use std::io::{self, Read};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use rustix::net::{RecvFlags, recvfrom};
use socket2::{Domain, Protocol, Socket, Type};

/// The ICMP types of echo reply and echo request: RFC 792, and RFC 4443 section 4.
const REPLY: u8 = 0;
const REQUEST: u8 = 8;
const REPLY_IPV6: u8 = 129;
const REQUEST_IPV6: u8 = 128;
/// The length of the ICMP header.
const HEADER: usize = 8;
/// How many bytes of a packet are read: the longest IPv4 header and the ICMP header.
const MAX_PACKET: usize = 60 + HEADER;
/// How many packets are read at once from each socket.
const MAX_READS: usize = 256;

/// The sockets for ICMP on one interface. Needs `CAP_NET_RAW`.
pub(crate) struct PingSockets {
    ipv4: Socket,
    /// `None` if the interface has no IPv6 VIP, or the kernel no IPv6.
    ipv6: Option<Socket>,
    /// The ICMP identifier of this process's echo requests. It is needed because raw sockets also
    /// receive the replies to other programs.
    identifier: u16,
}

/// Opens a raw socket with the protocol and the interface of `other`.
fn open_similar_raw_socket(other: &Socket) -> io::Result<Socket> {
    let socket = Socket::new(other.domain()?, Type::RAW.nonblocking(), other.protocol()?)?;
    socket.bind_device(other.device()?.as_deref())?;
    Ok(socket)
}

impl PingSockets {
    pub(crate) fn open(interface: &str, with_ipv6: bool) -> io::Result<Self> {
        let open = |domain, protocol| {
            let socket = Socket::new(domain, Type::RAW.nonblocking(), Some(protocol))?;
            socket.bind_device(Some(interface.as_bytes()))?;
            Ok::<_, io::Error>(socket)
        };
        let ipv6 = match with_ipv6
            .then(|| open(Domain::IPV6, Protocol::ICMPV6))
            .transpose()
        {
            Err(error) if error.raw_os_error() == Some(libc::EAFNOSUPPORT) => None,
            opened => opened?,
        };
        Ok(Self {
            ipv4: open(Domain::IPV4, Protocol::ICMPV4)?,
            ipv6,
            identifier: std::process::id() as u16,
        })
    }

    /// Sends an echo request to an address. A send error is ignored, and looks like a missing
    /// reply.
    pub(crate) fn send_request(&self, address: IpAddr) {
        let to = SocketAddr::new(address, 0).into();
        let (socket, kind) = match (address, &self.ipv6) {
            (IpAddr::V4(_), _) => (&self.ipv4, REQUEST),
            // The kernel computes the checksum for IPv6.
            (IpAddr::V6(_), Some(socket)) => (socket, REQUEST_IPV6),
            (IpAddr::V6(_), None) => return,
        };
        let request = encode_echo_request(kind, self.identifier);
        let sent = socket.send_to(&request, &to);
        // Requests for vacant addresses wait for ARP or ND, and hundreds of them fill the send buffer.
        if sent.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock) {
            let _ = open_similar_raw_socket(socket).and_then(|spare| spare.send_to(&request, &to));
        }
    }

    /// Reads the queued echo replies, and returns the addresses that have sent them.
    pub(crate) fn read_replies(&self) -> Vec<IpAddr> {
        let mut replied = Vec::new();
        let mut packet = [0; MAX_PACKET];
        for _ in 0..MAX_READS {
            let Ok(length) = (&self.ipv4).read(&mut packet) else {
                break;
            };
            replied.extend(
                ipv4_echo_reply_sender(&packet[..length], self.identifier).map(IpAddr::from),
            );
        }
        let Some(ipv6) = &self.ipv6 else {
            return replied;
        };
        for _ in 0..MAX_READS {
            // Unlike the IPv4 socket, this one delivers the message without the IP header.
            let Ok((length, _, Some(sender))) = recvfrom(ipv6, &mut packet[..], RecvFlags::empty())
            else {
                break;
            };
            if is_own_echo_reply(
                &packet[..length.min(MAX_PACKET)],
                REPLY_IPV6,
                self.identifier,
            ) && let Ok(sender) = SocketAddr::try_from(sender)
            {
                replied.push(sender.ip());
            }
        }
        replied
    }
}

/// The sender of an IPv4 packet, if that is a reply to a request with this identifier.
fn ipv4_echo_reply_sender(packet: &[u8], identifier: u16) -> Option<Ipv4Addr> {
    let header_length = usize::from(packet.first()? & 0x0f) * 4;
    let sender: &[u8; 4] = packet.get(12..16)?.first_chunk()?;
    is_own_echo_reply(packet.get(header_length..)?, REPLY, identifier)
        .then_some(Ipv4Addr::from(*sender))
}

fn is_own_echo_reply(message: &[u8], kind: u8, identifier: u16) -> bool {
    message
        .first_chunk::<HEADER>()
        .is_some_and(|header| header[..2] == [kind, 0] && header[4..6] == identifier.to_be_bytes())
}

/// An echo request with sequence number 0 and without data.
fn encode_echo_request(kind: u8, identifier: u16) -> [u8; HEADER] {
    let (sum, carry) = (u16::from(kind) << 8).overflowing_add(identifier);
    let checksum = !(sum + u16::from(carry));
    let [c, d] = checksum.to_be_bytes();
    let [i, j] = identifier.to_be_bytes();
    [kind, 0, c, d, i, j, 0, 0]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_words_of_a_request_with_its_checksum_add_up_to_ffff() {
        for identifier in [0, 1, 0xf7ff, 0xf800, 0xffff] {
            let words = encode_echo_request(REQUEST, identifier);
            let sum: u32 = words
                .chunks(2)
                .map(|w| u32::from(u16::from_be_bytes([w[0], w[1]])))
                .sum();
            assert_eq!((sum & 0xffff) + (sum >> 16), 0xffff, "{identifier:#x}");
        }
    }

    #[test]
    fn only_replies_with_the_identifier_of_this_process_count() {
        let packet = |kind, identifier: u16| {
            let mut packet = vec![0; 28];
            packet[0] = 0x45;
            packet[12..16].copy_from_slice(&[192, 168, 56, 69]);
            packet[20] = kind;
            packet[24..26].copy_from_slice(&identifier.to_be_bytes());
            packet
        };
        assert_eq!(
            ipv4_echo_reply_sender(&packet(REPLY, 7), 7),
            Some(Ipv4Addr::new(192, 168, 56, 69))
        );
        assert_eq!(ipv4_echo_reply_sender(&packet(REPLY, 8), 7), None);
        assert_eq!(ipv4_echo_reply_sender(&packet(REQUEST, 7), 7), None);
        let whole = packet(REPLY, 7);
        assert!(
            (0..whole.len()).all(|length| ipv4_echo_reply_sender(&whole[..length], 7).is_none())
        );
    }
}
