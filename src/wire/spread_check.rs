//! The datagram with which a node finds out whether the packets of a VIP that a peer passes on can
//! reach it.
//!
//! The node sends it to the peer's MAC address, from the VIP to a foreign address, like a reply to
//! a client. The peer's kernel swaps the addresses and sends it back, like a client's packet. A
//! switch that checks source addresses drops one of the two.
//!
//! A large datagram shows whether the segments that the node asks its clients for can pass the peer.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::beacon;
use crate::ip::{checksum, octets};

/// The destination port.
pub const PORT: u16 = beacon::PORT;
/// The size of a small datagram in bytes, with its IP header. Each network admits it (RFC 791).
pub const SMALL: u16 = 68;

const UDP: u8 = 17;
const DONT_FRAGMENT: u8 = 0x40;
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

/// The datagram with its IP header. It has `size` bytes, at least [`SMALL`]. The source port is the
/// size, too, so that the rule for the replies can record it.
pub fn packet(vip: IpAddr, size: u16) -> Vec<u8> {
    let addresses = [octets(vip), octets(foreign_address(vip))].concat();
    let size = size.max(SMALL);
    let length = size - if vip.is_ipv4() { 20 } else { 40 };
    let mut udp = [size, PORT, length, 0].map(u16::to_be_bytes).concat();
    // The payload consists of zeros, which don't change the checksum.
    let sum = checksum(&[&addresses[..], &[0, UDP], &length.to_be_bytes(), &udp].concat());
    // Zero would mean that there is no checksum (RFC 768).
    udp[6..].copy_from_slice(&if sum == 0 { u16::MAX } else { sum }.to_be_bytes());
    udp.resize(length.into(), 0);
    if vip.is_ipv6() {
        return [
            &[0x60, 0, 0, 0][..],
            &length.to_be_bytes(),
            &[UDP, HOP_LIMIT],
            &addresses,
            &udp,
        ]
        .concat();
    }
    let rest = [0, 0, DONT_FRAGMENT, 0, HOP_LIMIT, UDP, 0, 0];
    let mut header = [&[0x45, 0][..], &size.to_be_bytes(), &rest, &addresses].concat();
    let sum = checksum(&header);
    header[10..12].copy_from_slice(&sum.to_be_bytes());
    [header, udp].concat()
}
