//! ARP for IPv4 over Ethernet (RFC 826), with announcements and probes (RFC 5227).
//!
//! The packet without the Ethernet header, with the offsets in bytes:
//!
//! ```text
//!  0        2        4   5   6         8            14          18           24          28
//!  | hw = 1 | 0x0800 | 6 | 4 | opcode  | sender MAC | sender IP | target MAC | target IP |
//! ```

use std::net::Ipv4Addr;

use crate::ip::AddressUse;
use chinthe_model::Mac;

/// The length of each packet.
const LENGTH: usize = 28;
/// The first fields: Ethernet, IPv4, and the lengths of their addresses.
const ETHERNET_IPV4: [u8; 6] = [0, 1, 8, 0, 6, 4];
const REQUEST: u8 = 1;
const REPLY: u8 = 2;

/// The packet that announces that `ip` is at `mac`. It is a request: Linux ignores a reply within a
/// second of the last change.
pub fn announcement(ip: Ipv4Addr, mac: Mac) -> [u8; LENGTH] {
    request(ip, ip, mac)
}

/// The packet that checks whether a machine has the address `ip`, before this one uses it.
pub fn probe(ip: Ipv4Addr, mac: Mac) -> [u8; LENGTH] {
    request(ip, Ipv4Addr::UNSPECIFIED, mac)
}

/// The packet that asks for the machine with the address `ip`.
pub fn request(ip: Ipv4Addr, sender_ip: Ipv4Addr, sender_mac: Mac) -> [u8; LENGTH] {
    let mut packet = [0; LENGTH];
    packet[..6].copy_from_slice(&ETHERNET_IPV4);
    packet[7] = REQUEST;
    packet[8..14].copy_from_slice(&sender_mac.0);
    packet[14..18].copy_from_slice(&sender_ip.octets());
    packet[24..28].copy_from_slice(&ip.octets());
    packet
}

/// What a packet shows, and the MAC address of its sender. `None` if the packet is not ARP
/// for IPv4 over Ethernet.
pub fn read(packet: &[u8]) -> Option<(AddressUse, Mac)> {
    let packet: &[u8; LENGTH] = packet.first_chunk()?;
    if packet[..6] != ETHERNET_IPV4 || packet[6] != 0 || !matches!(packet[7], REQUEST | REPLY) {
        return None;
    }
    let mac = Mac(std::array::from_fn(|i| packet[8 + i]));
    let address =
        |at: usize| Ipv4Addr::new(packet[at], packet[at + 1], packet[at + 2], packet[at + 3]);
    let sender = address(14);
    let target = address(24);
    // A probe gives no sender's address, RFC 5227 section 2.1.1.
    let shown = if sender.is_unspecified() && packet[7] == REQUEST {
        AddressUse::Probed(target.into())
    } else {
        AddressUse::Claimed(sender.into())
    };
    Some((shown, mac))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const VIP: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 100);
    const MAC: Mac = Mac([2, 0, 0, 0, 0, 1]);

    #[test]
    fn an_announcement_is_a_request_with_the_vip_as_sender_and_target() {
        let expected = [
            0, 1, 8, 0, 6, 4, 0, 1, 2, 0, 0, 0, 0, 1, 10, 77, 0, 100, 0, 0, 0, 0, 0, 0, 10, 77, 0,
            100,
        ];
        assert_eq!(announcement(VIP, MAC), expected);
    }

    #[test]
    fn a_packet_claims_the_address_of_its_sender() {
        let own = Ipv4Addr::new(10, 77, 0, 2);
        let claims = |address: Ipv4Addr| Some((AddressUse::Claimed(address.into()), MAC));
        assert_eq!(read(&announcement(VIP, MAC)), claims(VIP));
        assert_eq!(read(&request(VIP, own, MAC)), claims(own));
        let mut reply = request(own, VIP, MAC);
        reply[7] = REPLY;
        assert_eq!(read(&reply), claims(VIP));
    }

    #[test]
    fn a_probe_has_no_sender_s_address() {
        assert_eq!(probe(VIP, MAC)[14..18], [0; 4]);
        assert_eq!(
            read(&probe(VIP, MAC)),
            Some((AddressUse::Probed(VIP.into()), MAC))
        );
    }

    #[test]
    fn other_packets_claim_nothing() {
        let packet = announcement(VIP, MAC);
        assert!(
            (0..LENGTH).all(|length| read(&packet[..length]).is_none()),
            "incomplete packets"
        );
        for at in 0..8 {
            let mut changed = packet;
            changed[at] ^= 0x10;
            assert_eq!(read(&changed), None, "byte {at}");
        }
    }

    proptest! {
        #[test]
        fn random_bytes_are_read_without_a_panic(bytes in prop::collection::vec(any::<u8>(), 0..64)) {
            let _ = read(&bytes);
        }
    }
}
