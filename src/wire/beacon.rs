//! The destination of beacons: the multicast advertisements of the nodes that serve a VIP.

use std::net::Ipv4Addr;

/// The UDP port, which is also the source port.
pub const PORT: u16 = 7781;

/// The multicast group. Its scope (RFC 2365) keeps beacons on the VIP's network.
pub const GROUP: Ipv4Addr = Ipv4Addr::new(239, 255, 77, 81);
