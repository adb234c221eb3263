//! Sets of listen addresses, in which a wildcard stands for all addresses of its IP version.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use chinthe_config::Transport;

/// Addresses with their ports, each for TCP or for UDP.
pub type Ports = BTreeSet<(Transport, SocketAddr)>;

/// Whether two listeners at these addresses would compete for a client.
pub fn listen_addresses_overlap(a: SocketAddr, b: SocketAddr) -> bool {
    let has_wildcard = a.ip().is_unspecified() || b.ip().is_unspecified();
    a.port() == b.port() && a.is_ipv4() == b.is_ipv4() && (has_wildcard || a.ip() == b.ip())
}

/// Whether one of the `listeners` receives the traffic for this protocol, address and port, also as
/// a wildcard listener.
pub(super) fn has_listener_for(
    listeners: &Ports,
    (transport, address): (Transport, SocketAddr),
) -> bool {
    let mut listeners = listeners.iter();
    listeners.any(|(protocol, at)| *protocol == transport && listen_addresses_overlap(*at, address))
}
