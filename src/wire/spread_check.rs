//! The datagram with which a node finds out whether the packets of a VIP that a peer passes on can
//! reach it.
//!
//! The node sends it to the peer's MAC address, from the VIP to a foreign address, like a reply to
//! a client. The peer's kernel swaps the addresses and sends it back, like a client's packet. A
//! switch that checks source addresses drops one of the two.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::{beacon, checksum, octets};

/// The source port and the target port.
pub const PORT: u16 = beacon::PORT;

const UDP: u8 = 17;
const UDP_LENGTH: u8 = 8;
/// No router forwards the datagram.
const HOP_LIMIT: u8 = 1;

/// The foreign address for the IP version of `vip`. No machine has it: RFC 7600 section 4.8,
/// RFC 6666.
pub fn foreign_address(vip: IpAddr) -> IpAddr {
    if vip.is_ipv4() {
        Ipv4Addr::new(192, 0, 0, 8).into()
    } else {
        Ipv6Addr::new(0x100, 0, 0, 0, 0, 0, 0, 1).into()
    }
}

/// The datagram with its IP header.
pub fn packet(vip: IpAddr) -> Vec<u8> {
    let addresses = [octets(vip), octets(foreign_address(vip))].concat();
    let mut udp = [
        PORT.to_be_bytes(),
        PORT.to_be_bytes(),
        [0, UDP_LENGTH],
        [0, 0],
    ]
    .concat();
    let sum = checksum(&[&addresses[..], &[0, UDP, 0, UDP_LENGTH], &udp].concat());
    // Zero would mean that there is no checksum (RFC 768).
    udp[6..].copy_from_slice(&if sum == 0 { u16::MAX } else { sum }.to_be_bytes());
    if vip.is_ipv6() {
        return [
            &[0x60, 0, 0, 0, 0, UDP_LENGTH, UDP, HOP_LIMIT],
            &addresses[..],
            &udp,
        ]
        .concat();
    }
    let mut header = [
        &[
            0x45,
            0,
            0,
            20 + UDP_LENGTH,
            0,
            0,
            0,
            0,
            HOP_LIMIT,
            UDP,
            0,
            0,
        ],
        &addresses[..],
    ]
    .concat();
    let sum = checksum(&header);
    header[10..12].copy_from_slice(&sum.to_be_bytes());
    [header, udp].concat()
}
