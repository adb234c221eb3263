//! The limits of a configuration.

/// The priority of the node whose own address the VIP is (VRRP's address owner).
pub const ADDRESS_OWNER: u8 = 255;

/// The largest number of nodes in a cluster, witnesses included.
pub const MAX_NODES: usize = 64;

/// The largest accepted number of virtual IPs, and of their addresses together.
pub const MAX_VIPS: usize = 500;

/// See [`MAX_VIPS`].
pub const MAX_VIP_ADDRESSES: usize = 1000;

/// The largest accepted number of backends in all services together. Gossip carries a verdict on
/// each.
pub const MAX_BACKENDS: usize = 10_000;

/// The largest accepted number of `[[check]]` tables. Gossip carries a result of each.
pub const MAX_CHECKS: usize = 1000;

/// The largest accepted number of ports in all ranges of a file together. Each is a socket for each
/// worker.
pub const MAX_RANGE_PORTS: usize = 1024;

/// The largest accepted file in bytes.
pub const LARGEST_FILE: usize = 1 << 20;
