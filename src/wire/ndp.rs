//! Neighbour discovery for IPv6 over Ethernet: neighbour solicitations and advertisements, RFC 4861
//! sections 4.3 and 4.4.
//!
//! The packet without the Ethernet header, with the offsets in bytes:
//!
//! ```text
//!  0                    4        6    7     8        24            40             42         44      48       64
//!  | 6, class, flow     | length | 58 | 255 | source | destination | type, code 0 | checksum | flags | target | options … |
//! ```

use std::net::Ipv6Addr;

use crate::ip::AddressUse;
use chinthe_model::Mac;

/// The destination MAC address of announcements: all nodes, RFC 2464 section 7.
pub const ALL_NODES_MAC: Mac = Mac([0x33, 0x33, 0, 0, 0, 1]);

const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
const IP_HEADER: usize = 40;
/// The length of the ICMP message without options.
const MESSAGE: usize = 24;
const ICMPV6: u8 = 58;
/// Routers lower it. So a packet with this value comes from the local network, RFC 4861 section
/// 7.1.
const HOP_LIMIT: u8 = 255;
const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;
/// The flag of an advertisement that replaces what neighbours have stored.
const OVERRIDE: u8 = 0x20;
const SOURCE_LINK_ADDRESS: u8 = 1;
const TARGET_LINK_ADDRESS: u8 = 2;

/// The advertisement that tells all nodes that `ip` is at `mac`.
pub fn announcement(ip: Ipv6Addr, mac: Mac) -> Vec<u8> {
    encode(
        ip,
        ALL_NODES,
        [ADVERTISEMENT, OVERRIDE],
        ip,
        Some((TARGET_LINK_ADDRESS, mac)),
    )
}

/// The solicitation that checks whether a machine has the address `ip`, before this one uses it:
/// RFC 4862 section 5.4.2. The reply goes to all nodes.
pub fn probe(ip: Ipv6Addr) -> Vec<u8> {
    solicitation(ip, Ipv6Addr::UNSPECIFIED, Mac::default())
}

/// The solicitation that asks for the machine with the address `ip`.
pub fn solicitation(ip: Ipv6Addr, sender_ip: Ipv6Addr, sender_mac: Mac) -> Vec<u8> {
    // A sender without an address must not give its MAC address, RFC 4861 section 4.3.
    let option = (!sender_ip.is_unspecified()).then_some((SOURCE_LINK_ADDRESS, sender_mac));
    encode(sender_ip, solicited_node(ip), [SOLICITATION, 0], ip, option)
}

/// The solicitation for `ip` that goes to this address itself, as in RFC 4861 section 7.3.3.
pub fn unicast_solicitation(ip: Ipv6Addr, sender_ip: Ipv6Addr, sender_mac: Mac) -> Vec<u8> {
    encode(
        sender_ip,
        ip,
        [SOLICITATION, 0],
        ip,
        Some((SOURCE_LINK_ADDRESS, sender_mac)),
    )
}

/// The destination MAC address of a solicitation for `ip`, RFC 2464 section 7.
pub fn solicited_node_mac(ip: Ipv6Addr) -> Mac {
    let [.., a, b, c] = ip.octets();
    Mac([0x33, 0x33, 0xff, a, b, c])
}

/// The multicast address on which the machine with the address `ip` receives solicitations, RFC
/// 4291 section 2.7.1.
pub fn solicited_node(ip: Ipv6Addr) -> Ipv6Addr {
    let [.., a, b, c] = ip.octets();
    Ipv6Addr::new(
        0xff02,
        0,
        0,
        0,
        0,
        1,
        0xff00 | u16::from(a),
        u16::from_be_bytes([b, c]),
    )
}

fn encode(
    source: Ipv6Addr,
    destination: Ipv6Addr,
    [kind, flags]: [u8; 2],
    target: Ipv6Addr,
    option: Option<(u8, Mac)>,
) -> Vec<u8> {
    let mut message = vec![kind, 0, 0, 0, flags, 0, 0, 0];
    message.extend(target.octets());
    if let Some((kind, Mac(mac))) = option {
        message.extend([kind, 1]);
        message.extend(mac);
    }
    let checksum = checksum(source, destination, &message);
    message[2..4].copy_from_slice(&checksum.to_be_bytes());
    let mut packet = vec![0x60, 0, 0, 0, 0, message.len() as u8, ICMPV6, HOP_LIMIT];
    packet.extend(source.octets());
    packet.extend(destination.octets());
    packet.extend(message);
    packet
}

/// What a packet from the machine `sender` shows, and the MAC address of the machine that
/// has the address or checks it: all zero if an advertisement has none.
///
/// `None` if the packet is neither an advertisement nor a probe, or fails the checks of RFC 4861
/// section 7.1.
pub fn read(packet: &[u8], sender: Mac) -> Option<(AddressUse, Mac)> {
    let (header, rest) = packet.split_first_chunk::<IP_HEADER>()?;
    if header[0] >> 4 != 6 || header[6] != ICMPV6 || header[7] != HOP_LIMIT {
        return None;
    }
    let message = rest.get(..usize::from(u16::from_be_bytes([header[4], header[5]])))?;
    let (fields, options) = message.split_first_chunk::<MESSAGE>()?;
    let address = |bytes: &[u8]| {
        bytes
            .first_chunk::<16>()
            .map(|octets| Ipv6Addr::from(*octets))
    };
    let source = address(&header[8..])?;
    let destination = address(&header[24..])?;
    let target = address(&fields[8..])?;
    if fields[1] != 0 || target.is_multicast() || checksum(source, destination, message) != 0 {
        return None;
    }
    match fields[0] {
        ADVERTISEMENT => Some((
            AddressUse::Claimed(target.into()),
            target_link_address(options)?,
        )),
        SOLICITATION if source.is_unspecified() => {
            Some((AddressUse::Probed(target.into()), sender))
        }
        _ => None,
    }
}

/// The target's MAC address, all zero if there is none. `None` if the options are malformed.
fn target_link_address(mut options: &[u8]) -> Option<Mac> {
    let mut found = None;
    while let [kind, length, ..] = *options {
        if length == 0 {
            return None;
        }
        let (option, rest) = options.split_at_checked(usize::from(length) * 8)?;
        if kind == TARGET_LINK_ADDRESS && found.is_none() {
            found = option[2..].first_chunk().map(|mac| Mac(*mac));
        }
        options = rest;
    }
    options.is_empty().then_some(found.unwrap_or_default())
}

/// The checksum of an `ICMPv6` message, RFC 4443 section 2.3. It is 0 for a message that contains
/// its own valid checksum.
fn checksum(source: Ipv6Addr, destination: Ipv6Addr, message: &[u8]) -> u16 {
    let mut bytes = Vec::with_capacity(IP_HEADER + message.len());
    bytes.extend(source.octets());
    bytes.extend(destination.octets());
    bytes.extend((message.len() as u32).to_be_bytes());
    bytes.extend([0, 0, 0, ICMPV6]);
    bytes.extend(message);
    crate::ip::checksum(&bytes)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const VIP: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0x1234, 0x5669);
    const OWN: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0x22);
    const MAC: Mac = Mac([2, 0, 0, 0, 0, 1]);
    const SENDER: Mac = Mac([2, 0, 0, 0, 0, 2]);

    #[test]
    fn an_announcement_goes_to_all_nodes_and_replaces_their_entries() {
        let packet = announcement(VIP, MAC);
        assert_eq!(packet.len(), 72);
        assert_eq!(packet[..8], [0x60, 0, 0, 0, 0, 32, 58, 255]);
        assert_eq!(packet[24..40], ALL_NODES.octets());
        assert_eq!(packet[40..42], [136, 0]);
        assert_eq!(packet[44], 0x20, "only the override flag is set");
        assert_eq!(packet[64..], [2, 1, 2, 0, 0, 0, 0, 1]);
    }

    #[test]
    fn a_probe_goes_to_the_multicast_group_of_its_target_and_gives_no_address_of_its_sender() {
        let packet = probe(VIP);
        assert_eq!(packet.len(), 64, "it has no option with the MAC address");
        assert_eq!(packet[8..24], [0; 16]);
        assert_eq!(
            packet[24..40],
            "ff02::1:ff34:5669".parse::<Ipv6Addr>().unwrap().octets()
        );
        assert_eq!(
            solicited_node_mac(VIP),
            Mac([0x33, 0x33, 0xff, 0x34, 0x56, 0x69])
        );
        assert_eq!(
            checksum(Ipv6Addr::UNSPECIFIED, solicited_node(VIP), &packet[40..]),
            0
        );
    }

    #[test]
    fn an_advertisement_claims_an_address_and_a_probe_checks_one() {
        let claims = |mac| Some((AddressUse::Claimed(VIP.into()), mac));
        assert_eq!(read(&announcement(VIP, MAC), SENDER), claims(MAC));
        let without_mac = encode(VIP, ALL_NODES, [ADVERTISEMENT, 0], VIP, None);
        assert_eq!(read(&without_mac, SENDER), claims(Mac::default()));
        assert_eq!(
            read(&probe(VIP), SENDER),
            Some((AddressUse::Probed(VIP.into()), SENDER))
        );
        let question = solicitation(VIP, OWN, MAC);
        assert_eq!(question[64..], [1, 1, 2, 0, 0, 0, 0, 1]);
        assert_eq!(
            read(&question, SENDER),
            None,
            "a machine that has an address wants to reach the target"
        );
    }

    #[test]
    fn a_changed_or_incomplete_packet_claims_nothing() {
        let packet = announcement(VIP, MAC);
        for at in 0..packet.len() {
            let mut changed = packet.clone();
            changed[at] ^= 0x11;
            let is_checked = !(1..4).contains(&at);
            assert_eq!(
                read(&changed, SENDER).is_none(),
                is_checked,
                "byte {at}; 1 to 3 are class and flow label"
            );
        }
        assert!((0..packet.len()).all(|length| read(&packet[..length], SENDER).is_none()));
        assert!(
            read(&[&packet[..], &[0; 6]].concat(), SENDER).is_some(),
            "padding is ignored"
        );
    }

    proptest! {
        #[test]
        fn random_bytes_are_read_without_a_panic(mut bytes in prop::collection::vec(any::<u8>(), 0..120)) {
            let _ = read(&bytes, SENDER);
            // The same after a valid header.
            if let Some(header) = bytes.get_mut(..8) {
                header.copy_from_slice(&[0x60, 0, 0, 0, 0, 64, ICMPV6, HOP_LIMIT]);
            }
            let _ = read(&bytes, SENDER);
        }

        #[test]
        fn random_options_are_read_without_a_panic(options in prop::collection::vec(any::<u8>(), 0..64)) {
            let _ = target_link_address(&options);
        }
    }
}
