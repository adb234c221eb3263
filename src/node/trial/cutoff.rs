//! Finds out whether a new configuration file would cut off current clients: it removes an address
//! or a port that they use, or its `allow` admits none of a service's recent clients.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use super::baseline::Baseline;
use super::client_history::IN_USE_FOR;
use crate::setup::ports::{Ports, listen_addresses_overlap};
use chinthe_config::{Config, Failure, Transport};
use chinthe_privileged::probes::{addresses_with_closed_connections, addresses_with_connections};
use chinthe_report::status::list;

/// The error to report if `config` would cut off current clients of this node, by removing an
/// address or port in use or by an `allow` that excludes them all. `None` if it wouldn't.
pub(super) fn error_if_config_cuts_off_clients(
    config: &Config,
    baseline: &Baseline,
) -> Option<Failure> {
    find_removed_addresses_in_use(config, baseline)
        .or_else(|| find_allowlist_excluding_all_clients(config, baseline))
}

/// The error to report for the first service whose new `allow` admits none of its recent clients.
/// `deny` is not checked: it names the clients that the operator wants to cut off, and during an
/// attack those are the recent ones.
fn find_allowlist_excluding_all_clients(config: &Config, baseline: &Baseline) -> Option<Failure> {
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

/// The error to report if `config` removes addresses or ports that clients have used recently. The
/// daemon has recorded the clients of its own services. The kernel supplies the open connections,
/// and the recent clients of other programs.
fn find_removed_addresses_in_use(config: &Config, baseline: &Baseline) -> Option<Failure> {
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
        let is_replaced = is_handed_over
            || has_listener_for(&new_ports, *port)
            || is_local_program_port(config, *port);
        removed.contains(&port.1.ip()) || has_listener_for(&closed, *port) && !is_replaced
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

/// Whether one of the `listeners` receives the traffic for this protocol, address and port, also as
/// a wildcard listener.
fn has_listener_for(listeners: &Ports, (transport, address): (Transport, SocketAddr)) -> bool {
    let mut listeners = listeners.iter();
    listeners.any(|(protocol, at)| *protocol == transport && listen_addresses_overlap(*at, address))
}

/// Whether `config` leaves this TCP address and port to a program on the nodes: the address belongs
/// to a VIP that has the port in `local_ports`.
fn is_local_program_port(config: &Config, (transport, address): (Transport, SocketAddr)) -> bool {
    transport == Transport::Tcp
        && config.vips.iter().any(|vip| {
            vip.local_ports.contains(&address.port()) && vip.ips().any(|ip| ip == address.ip())
        })
}
