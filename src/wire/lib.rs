//! Wire formats: messages, packets and names as bytes, and back.
//!
//! There are no sockets and no clocks here, and no input makes a function panic.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

pub mod arp;
mod ids;
pub mod message;
pub mod ndp;
pub mod proxy_header;
pub mod seal;
pub mod spread_check;
pub mod tcp;
pub mod vrrp;

use rustix::rand::{GetRandomFlags, getrandom};

pub use ids::{backend_id, check_id, member_id, secret_id, service_id, vip_id};

/// What an ARP or ND packet shows about the machine that has sent it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum AddressUse {
    /// The machine has this address.
    Claimed(IpAddr),
    /// The machine checks whether another one has this address, because it is about to use it.
    Probed(IpAddr),
}

/// The destination of beacons: the multicast advertisements of VIP holders.
pub mod beacon {
    use std::net::Ipv4Addr;

    /// The UDP port, which is also the source port.
    pub const PORT: u16 = 7781;

    /// The multicast group. Its scope (RFC 2365) keeps beacons on the VIP's network.
    pub const GROUP: Ipv4Addr = Ipv4Addr::new(239, 255, 77, 81);
}

/// The tunnel between the nodes, for VIPs with `announce = "route"`.
pub mod tunnel {
    /// The tunnel's UDP port.
    pub const PORT: u16 = 7782;
}

/// What distinguishes a path check from a client.
pub mod path_check {
    /// The TTL or hop limit of a check's TCP packets. Operating systems begin with 64, 128 or 255.
    ///
    /// On a node that has the VIP itself, the ring's rules send such a packet along the default
    /// route.
    pub const HOP_LIMIT: u8 = 223;

    /// The hop limit of a packet that these rules send to the next node of the ring.
    pub const HOP_LIMIT_TO_NEXT: u8 = 224;

    /// The source ports of checks that need one. A forwarded connection keeps its client's port,
    /// and clients use higher ones. So a check doesn't take the port of a connection whose entry
    /// `conntrack -F` has removed.
    pub const PORTS: std::ops::RangeInclusive<u16> = 24_576..=28_671;

    /// A check's datagram to a UDP service.
    pub const QUESTION: &[u8] = b"chinthe path check?";

    /// The proxy's answer. It is no longer than the question, so a forged sender gains nothing.
    pub const ANSWER: &[u8] = b"chinthe path check!";
}

/// Random bytes from the kernel, for incarnations and cookies.
pub fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    let length =
        getrandom(&mut bytes, GetRandomFlags::empty()).expect("Linux has getrandom(2) since 3.17");
    debug_assert_eq!(length, N);
    bytes
}

/// The wildcard address of the same IP version as `address`: `0.0.0.0` or `::`.
pub fn any_address(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    }
}

/// An address as in a packet.
pub fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().into(),
        IpAddr::V6(address) => address.octets().into(),
    }
}

/// An address of either version as an IPv6 address (RFC 4291 section 2.5.5.2).
pub fn to_ipv6(address: IpAddr) -> Ipv6Addr {
    match address {
        IpAddr::V4(address) => address.to_ipv6_mapped(),
        IpAddr::V6(address) => address,
    }
}

/// The Internet checksum (RFC 1071) of at most 64 KiB.
fn checksum(bytes: &[u8]) -> u16 {
    let words = bytes
        .chunks(2)
        .map(|word| u32::from(word[0]) << 8 | u32::from(*word.get(1).unwrap_or(&0)));
    let sum: u32 = words.sum();
    let folded = (sum & 0xffff) + (sum >> 16);
    !((folded & 0xffff) + (folded >> 16)) as u16
}
