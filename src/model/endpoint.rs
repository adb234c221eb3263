//! The ids of backends, their addresses, and checks.

use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use super::{ServiceId, splitmix64};

/// The id of a backend of one service. A backend with the same name in another service has another
/// id.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
pub struct BackendId(pub u64);

/// The id of a `[[check]]`: the hash of its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct CheckId(pub u64);

/// What the clients of one node have got from one address of a backend, since the last such report.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplyEvidence {
    /// The address has sent a byte to a client.
    pub has_replied: bool,
    /// How many clients it has left without a reply after its last byte.
    pub unanswered: u64,
}

/// One address of one backend. Several backends of a service can have the same address, for example
/// a database server as a replica and as the primary.
///
/// Endpoints are ordered by address first, which [`Pool::state_at_address`](crate::Pool::state_at_address) needs.
/// They are serialized as pairs, because daemons of different versions exchange them during an upgrade.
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

    /// The range of the endpoints of all backends at `address`.
    pub fn all_at(address: SocketAddr) -> RangeInclusive<Self> {
        Self::new(address, BackendId(0))..=Self::new(address, BackendId(u64::MAX))
    }

    /// A 32-bit hash of the backend's id and address, which stands for this endpoint in
    /// advertisements. It is the same on all nodes and in all versions.
    pub fn hash_for_advertisement(self) -> u32 {
        hash_address(self.backend.0, self.address)
    }

    /// A hash like [`hash_for_advertisement`](Self::hash_for_advertisement), of the backend's
    /// `service` and address. It outlasts a renaming of the backend.
    pub fn hash_of_server(self, service: ServiceId) -> u32 {
        hash_address(service.0, self.address)
    }
}

fn hash_address(id: u64, address: SocketAddr) -> u32 {
    let ip = match address.ip() {
        IpAddr::V4(ip) => ip.to_ipv6_mapped().to_bits(),
        IpAddr::V6(ip) => ip.to_bits(),
    };
    let parts = [(ip >> 64) as u64, ip as u64, address.port().into()];
    let mix = |sum, part: u64| splitmix64(sum ^ part);
    parts.into_iter().fold(splitmix64(id), mix) as u32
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hash_of_an_endpoint_is_the_same_in_all_versions() {
        let hashes = ["192.0.2.1:80", "[2001:db8::1]:80"].map(|address| {
            EndpointId::new(address.parse().unwrap(), BackendId(1)).hash_for_advertisement()
        });
        assert_eq!(hashes, [0x77f7_6c94, 0x18f6_7a73]);
    }
}
