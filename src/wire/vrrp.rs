//! VRRP advertisements of version 2 (RFC 2338 section 5) and version 3 (RFC 9568 section 5).

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use crate::ip::octets;

/// The number of VRRP in the IP header.
pub const PROTOCOL: u8 = 112;
/// The multicast group of VRRP over IPv4 (RFC 9568, section 5.1.1.2).
pub const GROUP: Ipv4Addr = Ipv4Addr::new(224, 0, 0, 18);
/// The multicast group of VRRP over IPv6 (RFC 9568, section 5.1.2.2).
pub const GROUP_IPV6: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 0x12);

/// The only message of VRRP.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Advertisement {
    /// 2 or 3.
    pub version: u8,
    /// The virtual router's id, 1 to 255.
    pub vrid: u8,
    /// 0 is a resignation (RFC 9568, section 5.2.4).
    pub priority: u8,
    /// The time between advertisements.
    pub interval: Duration,
    /// Only in version 2.
    pub password: Option<[u8; 8]>,
    /// The virtual router's addresses.
    pub addresses: Vec<IpAddr>,
}

impl Advertisement {
    /// The message without an IP header.
    pub fn encode(&self, from: IpAddr, to: IpAddr) -> Vec<u8> {
        let mut message = vec![
            self.version << 4 | 1,
            self.vrid,
            self.priority,
            self.addresses.len() as u8,
        ];
        message.extend(match self.version {
            2 => [
                self.password.is_some().into(),
                self.interval.as_secs() as u8,
            ],
            _ => ((self.interval.as_millis() / 10) as u16).to_be_bytes(),
        });
        message.extend([0, 0]);
        message.extend(self.addresses.iter().copied().flat_map(octets));
        let checksum = if self.version == 2 {
            message.extend(self.password.unwrap_or_default());
            crate::ip::checksum(&message)
        } else {
            // keepalived expects the pseudo-header for IPv4, too, unlike RFC 9568. Its order
            // doesn't change the sum.
            let length = (message.len() as u16).to_be_bytes();
            crate::ip::checksum(
                &[
                    &octets(from)[..],
                    &octets(to),
                    &[0, PROTOCOL],
                    &length,
                    &message,
                ]
                .concat(),
            )
        };
        message[6..8].copy_from_slice(&checksum.to_be_bytes());
        message
    }

    /// Reads a message without an IP header. Ignores the checksum, of which there are several
    /// forms.
    pub fn decode(message: &[u8], is_ipv6: bool) -> Option<Self> {
        let (&[kind, vrid, priority, count, high, low, _, _], rest) =
            message.split_first_chunk()?;
        let (list, rest) =
            rest.split_at_checked(usize::from(count) * if is_ipv6 { 16 } else { 4 })?;
        let addresses = if is_ipv6 {
            list.as_chunks::<16>()
                .0
                .iter()
                .copied()
                .map(IpAddr::from)
                .collect()
        } else {
            list.as_chunks::<4>()
                .0
                .iter()
                .copied()
                .map(IpAddr::from)
                .collect()
        };
        let (interval, password) = match kind {
            0x21 => (
                Duration::from_secs(low.into()),
                if high == 1 {
                    rest.first_chunk().copied()
                } else {
                    None
                },
            ),
            0x31 => (
                Duration::from_millis(10) * u16::from_be_bytes([high & 15, low]).into(),
                None,
            ),
            _ => return None,
        };
        Some(Self {
            version: kind >> 4,
            vrid,
            priority,
            interval,
            password,
            addresses,
        })
    }

    /// Reads an IPv4 packet with its header. Returns the sender, too.
    pub fn decode_ipv4_packet(packet: &[u8]) -> Option<(IpAddr, Self)> {
        let header = usize::from(packet.first()? & 15) * 4;
        let from = IpAddr::from(*packet.get(12..)?.first_chunk::<4>()?);
        Some((from, Self::decode(packet.get(header..)?, false)?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().expect("an address")
    }

    #[track_caller]
    fn assert_bytes(advertisement: &Advertisement, from: &str, to: &str, hex: &str) {
        let digits = (0..hex.len())
            .step_by(2)
            .map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap());
        let bytes: Vec<u8> = digits.collect();
        assert_eq!(advertisement.encode(ip(from), ip(to)), bytes);
        assert_eq!(
            Advertisement::decode(&bytes, ip(to).is_ipv6()).as_ref(),
            Some(advertisement)
        );
        assert_eq!(Advertisement::decode(&bytes[..11], ip(to).is_ipv6()), None);
    }

    #[test]
    fn advertisements_have_the_same_bytes_as_those_of_keepalived() {
        let second = Duration::from_secs(1);
        let addresses = vec![ip("10.77.0.100")];
        let mut it = Advertisement {
            version: 2,
            vrid: 51,
            priority: 103,
            interval: second,
            password: None,
            addresses,
        };
        assert_bytes(
            &it,
            "10.77.0.1",
            "224.0.0.18",
            "2133670100016d190a4d00640000000000000000",
        );
        it.interval = second * 2;
        it.password = Some(*b"mylittle");
        assert_bytes(
            &it,
            "10.77.0.1",
            "10.77.0.2",
            "213367010102b15b0a4d00646d796c6974746c65",
        );
        it.version = 3;
        it.interval = second / 2;
        it.password = None;
        assert_bytes(&it, "10.77.0.1", "224.0.0.18", "313367010032720b0a4d0064");
        assert_bytes(&it, "10.77.0.1", "10.77.0.2", "31336701003247cf0a4d0064");
        it.priority = 101;
        it.interval = second;
        it.addresses = vec![ip("fe80::51"), ip("fd00:77::100")];
        let hex =
            "3133650200646dedfe800000000000000000000000000051fd000077000000000000000000000100";
        assert_bytes(&it, "fe80::1", "ff02::12", hex);
    }
}
