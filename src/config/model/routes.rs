//! `vip.routes`: routes that come and go with a VIP.

use std::fmt;
use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

/// The largest accepted number of routes in all VIPs together.
pub const MAX_ROUTES: usize = 100;

/// One entry of `vip.routes`. All its addresses have the same IP version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Route {
    /// The first address of the destination network.
    pub to: IpAddr,
    /// The prefix length of that network; 0 for a default route.
    pub prefix: u8,
    /// The gateway; `None` if the network is on the VIP's interface.
    pub via: Option<IpAddr>,
    /// `None` for the kernel's default.
    pub metric: Option<u32>,
    /// The VIP's first address of this IP version.
    pub source: IpAddr,
}

impl Route {
    /// The route to the subnet of a VIP's address that has this prefix length.
    pub fn to_subnet(&(source, prefix): &(IpAddr, u8)) -> Self {
        let to = ipnet::IpNet::new(source, prefix).map_or(source, |subnet| subnet.network());
        Self {
            to,
            prefix,
            via: None,
            metric: None,
            source,
        }
    }
}

/// Shows the route as `ip route` does.
impl fmt::Display for Route {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.prefix {
            0 => f.write_str("default")?,
            prefix => write!(f, "{}/{prefix}", self.to)?,
        }
        self.via.map_or(Ok(()), |via| write!(f, " via {via}"))
    }
}

/// `vip.routes.to`
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Destination {
    /// All addresses of the gateway's IP version.
    Default,
    /// One network.
    Network(IpNet),
}
