//! `vip.vrrp`: the virtual router of keepalived from which a VIP is adopted.

use std::net::IpAddr;
use std::time::Duration;

/// `vip.vrrp`
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Vrrp {
    /// The virtual router's id.
    pub vrid: u8,
    /// 2 or 3.
    pub version: u8,
    /// As it is sent. Only with version 2.
    pub password: Option<[u8; 8]>,
    /// Empty for multicast.
    pub peers: Vec<IpAddr>,
    /// Whole seconds with version 2.
    pub interval: Duration,
    /// 1 to 255 addresses of one IP version.
    pub addresses: Vec<IpAddr>,
    /// `None` for that of the VIP.
    pub interface: Option<String>,
}

impl Vrrp {
    /// Whether the advertisements are sent by IPv6.
    pub fn is_ipv6(&self) -> bool {
        self.addresses.iter().any(IpAddr::is_ipv6)
    }
}
