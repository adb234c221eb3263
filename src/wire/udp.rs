//! UDP datagrams (RFC 768) in packets of IPv4 (RFC 791) or IPv6 (RFC 8200).

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use super::{checksum, octets};

const UDP: u8 = 17;
const UDP_HEADER: usize = 8;
const IPV4_HEADER: usize = 20;
const IPV6_HEADER: usize = 40;
/// The type of IPv6's fragment header (RFC 8200 section 4.5).
const FRAGMENT: u8 = 44;
/// The bytes of a datagram in one fragment. With both headers that is 1,280, which every link of IPv6 carries.
const FRAGMENT_PAYLOAD: usize = 1232;

/// A datagram with its addresses, which have the same IP version. It fits into one IP packet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Datagram {
    source: SocketAddr,
    target: SocketAddr,
    /// The hop limit of IPv6, or the time to live of IPv4.
    pub hop_limit: u8,
    /// DSCP and ECN (RFC 3168, section 5).
    traffic_class: u8,
    payload: Vec<u8>,
}

impl Datagram {
    /// A datagram from and to this port of 127.0.0.1.
    pub fn over_loopback(port: u16, payload: &[u8]) -> Self {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        Self { source: address, target: address, hop_limit: 1, traffic_class: 0, payload: payload.into() }
    }

    /// Reads a whole IP packet. `None` for another protocol, also behind an extension header of IPv6.
    ///
    /// The checksum is ignored: a virtual network card leaves it incomplete.
    pub fn parse(packet: &[u8]) -> Option<Self> {
        let ipv4 = |at| Some(IpAddr::from(*packet.get(at..)?.first_chunk::<4>()?));
        let ipv6 = |at| Some(IpAddr::from(*packet.get(at..)?.first_chunk::<16>()?));
        let [first, second] = *packet.first_chunk()?;
        let (protocol, hop_limit, source, target, header) = match first >> 4 {
            4 => (*packet.get(9)?, *packet.get(8)?, ipv4(12)?, ipv4(16)?, usize::from(first & 0x0f) * 4),
            6 => (*packet.get(6)?, *packet.get(7)?, ipv6(8)?, ipv6(24)?, IPV6_HEADER),
            _ => return None,
        };
        let udp = packet.get(header..).filter(|_| protocol == UDP)?;
        let number = |at| Some(u16::from_be_bytes(*udp.get(at..)?.first_chunk()?));
        let length = usize::from(number(4)?);
        u16::try_from(length + IPV4_HEADER).ok()?;
        Some(Self {
            source: SocketAddr::new(source, number(0)?),
            target: SocketAddr::new(target, number(2)?),
            hop_limit,
            traffic_class: if source.is_ipv4() { second } else { first << 4 | second >> 4 },
            payload: udp.get(UDP_HEADER..length)?.into(),
        })
    }

    /// The sender.
    pub fn source(&self) -> SocketAddr {
        self.source
    }

    /// The recipient.
    pub fn target(&self) -> SocketAddr {
        self.target
    }

    /// The IP packets for a raw socket. The kernel completes the header of IPv4 with its id and its checksum, and makes fragments.
    /// For IPv6 it makes none, so a datagram that exceeds `mtu` (in bytes, with all headers) has packets of up to 1,280 bytes, which
    /// carry `id`.
    pub fn packets(&self, id: u32, mtu: usize) -> Vec<Vec<u8>> {
        let length = (UDP_HEADER + self.payload.len()) as u16;
        let addresses = [octets(self.source.ip()), octets(self.target.ip())].concat();
        let mut udp = [self.source.port(), self.target.port(), length, 0].map(u16::to_be_bytes).concat();
        udp.extend(&self.payload);
        // The pseudo headers of both versions have the same sum. A checksum of 0 would mean that there is none.
        let sum = checksum(&[&addresses[..], &[0, UDP], &length.to_be_bytes(), &udp].concat());
        udp[6..UDP_HEADER].copy_from_slice(&if sum == 0 { u16::MAX } else { sum }.to_be_bytes());
        if self.source.is_ipv4() {
            let [high, low] = (length + IPV4_HEADER as u16).to_be_bytes();
            let header = vec![0x45, self.traffic_class, high, low, 0, 0, 0, 0, self.hop_limit, UDP, 0, 0];
            return vec![[header, addresses, udp].concat()];
        }
        let ipv6 = |kind: u8, content: &[u8]| {
            let [high, low] = (content.len() as u16).to_be_bytes();
            let (first, second) = (0x60 | self.traffic_class >> 4, self.traffic_class << 4);
            [&[first, second, 0, 0, high, low, kind, self.hop_limit], &addresses[..], content].concat()
        };
        if IPV6_HEADER + udp.len() <= mtu {
            return vec![ipv6(UDP, &udp)];
        }
        let fragment = |(part, offset): (&[u8], usize)| {
            let has_more = offset + part.len() < udp.len();
            let [high, low] = (offset as u16 | u16::from(has_more)).to_be_bytes();
            ipv6(FRAGMENT, &[&[UDP, 0, high, low], &id.to_be_bytes(), part].concat())
        };
        udp.chunks(FRAGMENT_PAYLOAD).zip((0..).step_by(FRAGMENT_PAYLOAD)).map(fragment).collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_datagram_of_ipv6_has_fragments_only_if_it_exceeds_the_mtu() {
        let address = SocketAddr::from((std::net::Ipv6Addr::LOCALHOST, 53));
        let lengths = |bytes, mtu| -> Vec<usize> {
            let datagram =
                Datagram { source: address, target: address, ..Datagram::over_loopback(53, &vec![0; bytes]) };
            datagram.packets(0, mtu).iter().map(Vec::len).collect()
        };
        assert_eq!(lengths(1452, 1500), [1500]);
        assert_eq!(lengths(1453, 1500), [1280, 277]);
        assert_eq!(lengths(1452, 1280), [1280, 276]);
    }

    proptest! {
        #[test]
        fn a_datagram_is_read_from_its_whole_packet_and_from_no_part_of_it(
            ip: IpAddr,
            ports: [u16; 2],
            hop_limit: u8,
            traffic_class: u8,
            payload in prop::collection::vec(any::<u8>(), 0..20),
        ) {
            let [source, target] = ports.map(|port| SocketAddr::new(ip, port));
            let datagram = Datagram { source, target, hop_limit, traffic_class, payload };
            let packet = datagram.packets(0, 1280).concat();
            prop_assert_eq!(Datagram::parse(&packet), Some(datagram));
            prop_assert!((0..packet.len()).all(|end| Datagram::parse(&packet[..end]).is_none()));
        }
    }
}
