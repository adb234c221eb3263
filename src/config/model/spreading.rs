//! The ports at which VIPs are served, and those whose clients are spread over the nodes.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use super::services::Service;
use super::vips::Vip;
use super::words::{Active, Announce, Transport};

/// The largest number of [`ServedPorts`] that a holder spreads. It compares each packet with them.
pub const MAX_SPREAD_PORTS: usize = 256;

/// Consecutive ports at which the proxy or local programs serve VIPs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ServedPorts {
    /// TCP or UDP.
    pub transport: Transport,
    /// The first port, with a VIP's address or with the unspecified one for all of them.
    pub first: SocketAddr,
    /// The last port.
    pub last: u16,
}

pub(crate) fn spread_ports(vips: &[Vip], services: &[Service]) -> Vec<ServedPorts> {
    let spread: Vec<&Vip> = vips
        .iter()
        .filter(|vip| (vip.active, vip.announce) == (Active::All, Announce::Arp))
        .collect();
    served_ports(&spread, services)
}

pub(super) fn served_ports(vips: &[&Vip], services: &[Service]) -> Vec<ServedPorts> {
    let all = services
        .iter()
        .flat_map(|service| service.listen.iter().map(|at| (service.transport, *at)));
    let mut sorted: BTreeSet<_> = all
        .filter(|(_, at)| vips.iter().any(|vip| vip.is_served_at(at.ip())))
        .collect();
    for vip in vips {
        for address in &vip.addresses {
            let ports = vip.local_ports.iter();
            sorted.extend(ports.map(|port| (Transport::Tcp, SocketAddr::new(address.ip, *port))));
        }
    }
    let mut ranges: Vec<ServedPorts> = Vec::new();
    for (transport, at) in sorted {
        let is_continued = |range: &&mut ServedPorts| {
            (range.transport, range.first.ip(), range.last.checked_add(1))
                == (transport, at.ip(), Some(at.port()))
        };
        match ranges.last_mut().filter(is_continued) {
            Some(range) => range.last = at.port(),
            None => ranges.push(ServedPorts {
                transport,
                first: at,
                last: at.port(),
            }),
        }
    }
    ranges
}
