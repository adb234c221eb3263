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

/// The largest accepted file in bytes. Each of [`MAX_BACKENDS`] can have 800 of them.
pub const LARGEST_FILE: usize = 8 << 20;

/// The largest file with certificates or a key, in bytes. The list of all public certificate
/// authorities has about 200 KiB.
pub const LARGEST_PEM_FILE: usize = 4 << 20;

/// The largest accepted number of TOML's tokens in a file. The parser needs up to 200 bytes for
/// each, so the size of the file alone would not limit its memory well.
pub(crate) const MAX_TOKENS: usize = 1_500_000;
