//! `service.share_port`: a VIP's port that another program on the nodes has at all addresses.
//!
//! The kernel lets no second socket have such a port, and that program could not restart beside
//! one. So the proxy listens at another address and port, and the guard's firewall rules give this
//! listener the packets for the VIP.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use serde::{Deserialize, Serialize};

use super::words::Transport;

/// The largest accepted number of shared ports, each counted once for each address.
pub const MAX_SHARED_PORTS: usize = 500;

/// The listeners' ports are above the kernel's default range for outgoing connections.
const FIRST_PORT: u16 = 61_000;

/// A VIP's address with a port that the proxy serves without a socket there.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SharedPort {
    /// What clients speak.
    pub transport: Transport,
    /// Where clients connect.
    pub address: SocketAddr,
}

impl SharedPort {
    /// Where the proxy listens instead. The address is reserved (RFC 1112 section 4, RFC 6666), so
    /// no client reaches it directly. The result is the same in each daemon, because an upgrade
    /// passes the sockets on by their addresses.
    pub fn listener(self) -> SocketAddr {
        let hash = chinthe_wire::service_id(&self.address.to_string()).0;
        let ip: IpAddr = match self.address {
            SocketAddr::V4(_) => Ipv4Addr::from_bits((240 << 24) | (hash as u32 >> 5)).into(),
            SocketAddr::V6(_) => Ipv6Addr::from_bits((0x100 << 112) | u128::from(hash)).into(),
        };
        SocketAddr::new(
            ip,
            FIRST_PORT + self.address.port() % (u16::MAX - FIRST_PORT),
        )
    }
}
