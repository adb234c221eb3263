//! Whether a file removes an address or a port that clients use, or refuses all clients of a service.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use super::baseline::Baseline;
use super::client_history::IN_USE_FOR;
use crate::setup::ports::{Ports, overlap};
use chinthe_config::{Config, Failure, Transport};
use chinthe_privileged::probes::{addresses_with_closed_connections, addresses_with_connections};
use chinthe_report::status::list;

/// The finding for the clients of this node that `config` would cut off.
pub(super) fn find(config: &Config, baseline: &Baseline) -> Option<Failure> {
    find_removal(config, baseline).or_else(|| find_mistaken_allow(config, baseline))
}

/// The finding for a service whose `allow` has none of its latest clients. `deny` is not judged: it
/// names the clients that the operator wants to cut off, and during an attack those are the latest.
fn find_mistaken_allow(config: &Config, baseline: &Baseline) -> Option<Failure> {
    for service in &config.services {
        let Some(running) = baseline.services.iter().find(|old| old.id == service.id) else {
            continue;
        };
        let Some(example) = running.clients.first() else {
            continue;
        };
        let mut clients = running.clients.iter();
        if clients.any(|client| service.allows(*client) || service.is_proxy(*client)) {
            continue;
        }
        return Some(Failure::new(
            format!(
                "`allow` of `{}` admits none of its latest clients, such as {example}",
                service.name
            ),
            "check the networks of `allow` for a typing error",
        ));
    }
    None
}

/// The finding for the addresses and ports in use that `config` removes. The daemon has recorded the
/// clients of its services. The kernel has the open connections, and the clients of other programs.
fn find_removal(config: &Config, baseline: &Baseline) -> Option<Failure> {
    let kept = BTreeSet::from_iter(config.vip_addresses());
    let running = baseline.vips.iter().flat_map(|vip| &vip.addresses);
    let removed: BTreeSet<IpAddr> = running.filter(|ip| !kept.contains(ip)).copied().collect();
    let old_ports: Ports = baseline
        .services
        .iter()
        .flat_map(|service| service.listen.iter().map(|at| (service.transport, *at)))
        .collect();
    let new_ports: Ports = config
        .services
        .iter()
        .flat_map(|service| service.listen.iter().map(|at| (service.transport, *at)))
        .collect();
    let closed: Ports = &old_ports - &new_ports;
    // Reading all sockets takes long on a busy node.
    if removed.is_empty() && closed.is_empty() {
        return None;
    }

    let open = addresses_with_connections().unwrap_or_default().into_iter();
    let mut lost_ports = baseline.used_ports.clone();
    lost_ports.extend(open.map(|address| (Transport::Tcp, address)));
    let is_witness = config.cluster.is_witness(&baseline.node);
    lost_ports.retain(|port| {
        // A node that becomes a witness closes its ports, but the other nodes serve the VIPs.
        let is_handed_over = is_witness && kept.contains(&port.1.ip());
        let is_replaced =
            is_handed_over || includes(&new_ports, *port) || is_local_port(config, *port);
        removed.contains(&port.1.ip()) || includes(&closed, *port) && !is_replaced
    });
    let mut lost_addresses =
        &addresses_with_closed_connections(IN_USE_FOR).unwrap_or_default() & &removed;
    lost_addresses.retain(|ip| lost_ports.iter().all(|(_, at)| at.ip() != *ip));
    if lost_ports.is_empty() && lost_addresses.is_empty() {
        return None;
    }
    let ports = lost_ports
        .iter()
        .map(|(transport, address)| format!("{address}/{}", transport.as_str()));
    let lost = ports.chain(lost_addresses.iter().map(ToString::to_string));
    Some(Failure::new(
        format!(
            "the file removes {}, which clients have used in the last {} minutes",
            list("", lost, ", "),
            IN_USE_FOR.as_secs() / 60
        ),
        "check the VIPs' addresses and `listen` for a typing error, and whether the file lacks a later change",
    ))
}

/// Whether one of these listeners gets the clients of an address.
fn includes(listeners: &Ports, (transport, address): (Transport, SocketAddr)) -> bool {
    let mut listeners = listeners.iter();
    listeners.any(|(protocol, at)| *protocol == transport && overlap(*at, address))
}

/// Whether the file leaves an address to a program on the nodes.
fn is_local_port(config: &Config, (transport, address): (Transport, SocketAddr)) -> bool {
    transport == Transport::Tcp
        && config.vips.iter().any(|vip| {
            vip.local_ports.contains(&address.port()) && vip.ips().any(|ip| ip == address.ip())
        })
}
