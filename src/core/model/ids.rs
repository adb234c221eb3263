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

/// The id of a backend of one service. A backend with the same name in another service has another
/// id.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
pub struct BackendId(pub u64);

/// The id of a `[[check]]`: the hash of its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct CheckId(pub u64);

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

/// One address of one backend. Several backends of a service can have the same address, for example
/// a database server as a replica and as the primary.
///
/// Endpoints are ordered by address first, which [`Pool::state_at_address`](crate::Pool::state_at_address) needs.
/// They are serialized as pairs, because daemons of different versions exchange their lists of
/// backends (`Pool`) during an upgrade.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(from = "(SocketAddr, BackendId)", into = "(SocketAddr, BackendId)")]
pub struct EndpointId {
    /// Where the backend listens.
    pub address: SocketAddr,
    /// The backend's id.
    pub backend: BackendId,
}

impl EndpointId {
    /// The endpoint of `backend` at `address`.
    pub fn new(address: SocketAddr, backend: BackendId) -> Self {
        Self { address, backend }
    }

    /// A 32-bit hash of the backend's id and address, which stands for this endpoint in
    /// advertisements. It is the same on all nodes and in all versions.
    pub fn hash_for_advertisement(self) -> u32 {
        let ip = match self.address.ip() {
            IpAddr::V4(ip) => ip.to_ipv6_mapped().to_bits(),
            IpAddr::V6(ip) => ip.to_bits(),
        };
        let parts = [(ip >> 64) as u64, ip as u64, self.address.port().into()];
        let mix = |sum, part: u64| splitmix64(sum ^ part);
        parts.into_iter().fold(splitmix64(self.backend.0), mix) as u32
    }
}

impl From<(SocketAddr, BackendId)> for EndpointId {
    fn from((address, backend): (SocketAddr, BackendId)) -> Self {
        Self { address, backend }
    }
}

impl From<EndpointId> for (SocketAddr, BackendId) {
    fn from(endpoint: EndpointId) -> Self {
        (endpoint.address, endpoint.backend)
    }
}

/// The finalizer of `SplitMix64`: every bit of the result depends on every bit of the argument.
pub(crate) fn splitmix64(bits: u64) -> u64 {
    let bits = bits.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    bits ^ (bits >> 31)
}
