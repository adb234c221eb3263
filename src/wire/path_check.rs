//! What distinguishes a path check from a client.

/// The TTL or hop limit of a check's TCP packets. Operating systems begin with 64, 128 or 255.
///
/// On a node that has the VIP itself, the ring's rules send such a packet along the default
/// route.
pub const HOP_LIMIT: u8 = 223;

/// The hop limit of a packet that these rules send to the next node of the ring.
pub const HOP_LIMIT_TO_NEXT: u8 = 224;

/// The source ports of checks. A check on a busy node can complete its handshake, and the sample of
/// clients then knows it by its port. A forwarded connection keeps its client's port,
/// and clients use higher ones. So a check doesn't take the port of a connection whose entry
/// `conntrack -F` has removed.
pub const PORTS: std::ops::RangeInclusive<u16> = 24_576..=28_671;

/// A check's datagram to a UDP service.
pub const QUESTION: &[u8] = b"chinthe path check?";

/// The proxy's answer. It is no longer than the question, so a forged sender gains nothing.
pub const ANSWER: &[u8] = b"chinthe path check!";
