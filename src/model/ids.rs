//! Ids of nodes, VIPs, services, backends and checks.
//!
//! An id is the hash of a name (`wire::ids`). It is the same on every node, and stays the same
//! after a reload.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

/// The id of a node of the cluster: the hash of its name.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
pub struct MemberId(pub u64);

/// The id of a VIP (virtual IP): the hash of its name.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
pub struct VipId(pub u64);

impl VipId {
    /// The second id of a VIP, which stands for the addresses that a reload adds while this node
    /// holds the VIP. The guard process acquires these addresses like a separate VIP, under the
    /// second id (R22 of `PROTOCOL.md`). Applied to the second id, the function returns the first
    /// one.
    #[must_use]
    pub const fn id_for_added_addresses(self) -> Self {
        Self(!self.0)
    }
}

/// The id of a `[[service]]`: the hash of its name.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
pub struct ServiceId(pub u64);

/// Identifies one address and port of a service in messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PortId(pub u32);

impl PortId {
    /// Hashes the service's id, the address and the port, so that all nodes get the same id.
    pub fn new(service: ServiceId, address: SocketAddr) -> Self {
        let ip = match address.ip() {
            IpAddr::V4(ip) => ip.to_ipv6_mapped().to_bits(),
            IpAddr::V6(ip) => ip.to_bits(),
        };
        let parts = [(ip >> 64) as u64, ip as u64, address.port().into()];
        Self(
            parts
                .into_iter()
                .fold(splitmix64(service.0), |sum, part| splitmix64(sum ^ part)) as u32,
        )
    }
}

/// The finalizer of `SplitMix64`: every bit of the result depends on every bit of the argument.
pub fn splitmix64(bits: u64) -> u64 {
    let bits = bits.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    bits ^ (bits >> 31)
}
