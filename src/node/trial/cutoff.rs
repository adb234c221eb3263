//! Finds out whether a new configuration file would cut off current clients: it removes an address
//! or a port that they use, or its `allow` admits none of a service's recent clients.
//!
//! The node with the file lists its [`Removals`], each node finds its own [`Clients`] of them, and
//! [`find_cutoffs`] compares these with the file.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use super::baseline::Baseline;
use super::client_history::IN_USE_FOR;
use super::server_names::{find_unrouted_clients, list_unrouted};
use crate::cluster::reload_messages::{Clients, Removals};
use crate::setup::ports::{Ports, listen_addresses_overlap};
use chinthe_config::{Config, Failure, Service, Transport};
use chinthe_privileged::probes::{addresses_with_closed_connections, addresses_with_connections};
use chinthe_report::status::list;

/// What `config` takes away from the node with this `baseline`. Without its `running`
/// configuration, each `allow` counts as changed.
pub(crate) fn list_removals(
    config: &Config,
    running: Option<&Config>,
    baseline: &Baseline,
) -> Removals {
    let is_restricted = |new: &&Service| {
        let mut old = running.iter().flat_map(|running| &running.services);
        !new.allow.is_empty() && !old.any(|old| old.id == new.id && old.allow == new.allow)
    };
    let restricted = config.services.iter().filter(is_restricted);
    Removals {
        addresses: &running_addresses(baseline) - &BTreeSet::from_iter(config.vip_addresses()),
        ports: &running_ports(baseline) - &configured_ports(config),
        restricted: restricted.map(|service| service.id).collect(),
        unrouted: list_unrouted(&baseline.services, config),
    }
}

/// The clients that the node with this `baseline` would lose by `removals`. The daemon has recorded
/// the clients of its own services. The kernel supplies the open connections, and the recent
/// clients of other programs.
pub(crate) fn find_clients(removals: &Removals, baseline: &Baseline) -> Clients {
    let services = baseline.services.iter();
    let restricted = services.filter(|service| {
        removals.restricted.contains(&service.id)
            || removals.unrouted.iter().any(|(id, _)| *id == service.id)
    });
    let mut clients = Clients {
        samples: restricted
            .map(|one| (one.id, one.clients.clone()))
            .collect(),
        ..Clients::default()
    };
    // This node may have applied the removals already.
    let removed = &removals.addresses & &running_addresses(baseline);
    let closed = &removals.ports & &running_ports(baseline);
    // Reading all sockets takes long on a busy node.
    if !removed.is_empty() || !closed.is_empty() {
        let open = addresses_with_connections().unwrap_or_default().into_iter();
        let open = open.map(|address| (Transport::Tcp, address));
        let used = baseline.used_ports.iter().copied().chain(open);
        clients.ports = used
            .filter(|port| removed.contains(&port.1.ip()) || has_listener_for(&closed, *port))
            .collect();
        clients.addresses =
            &addresses_with_closed_connections(IN_USE_FOR).unwrap_or_default() & &removed;
    }
    clients
}

/// The errors to report if `config` would cut off these `clients` of the node called `node`.
pub(crate) fn find_cutoffs(
    config: &Config,
    removals: &Removals,
    node: &str,
    clients: &Clients,
) -> impl Iterator<Item = Failure> + use<> {
    find_removed_addresses_in_use(config, removals, node, clients)
        .into_iter()
        .chain(find_allowlist_excluding_all_clients(config, clients))
        .chain(find_unrouted_clients(removals, clients))
}

/// The error to report for the first service whose new `allow` admits none of its recent clients.
/// `deny` is not checked: it names the clients that the operator wants to cut off, and during an
/// attack those are the recent ones.
fn find_allowlist_excluding_all_clients(config: &Config, clients: &Clients) -> Option<Failure> {
    clients.samples.iter().find_map(|(id, sample)| {
        let service = config.services.iter().find(|service| service.id == *id)?;
        let example = sample.first()?;
        let is_admitted = |client: &IpAddr| service.allows(*client) || service.is_proxy(*client);
        (!sample.iter().any(is_admitted)).then(|| {
            Failure::new(
                format!(
                    "`allow` of `{}` admits none of its latest clients, such as {example}",
                    service.name
                ),
                "check the networks of `allow` for a typing error",
            )
        })
    })
}

fn find_removed_addresses_in_use(
    config: &Config,
    removals: &Removals,
    node: &str,
    clients: &Clients,
) -> Option<Failure> {
    let kept = BTreeSet::from_iter(config.vip_addresses());
    let new_ports = configured_ports(config);
    let is_witness = config.cluster.is_witness(node);
    let mut lost_ports = clients.ports.clone();
    lost_ports.retain(|port| {
        // A node that becomes a witness closes its ports, but the other nodes serve the VIPs.
        let is_handed_over = is_witness && kept.contains(&port.1.ip());
        let is_replaced = is_handed_over
            || has_listener_for(&new_ports, *port)
            || is_local_program_port(config, *port);
        removals.addresses.contains(&port.1.ip()) || !is_replaced
    });
    let mut lost_addresses = clients.addresses.clone();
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

fn running_addresses(baseline: &Baseline) -> BTreeSet<IpAddr> {
    let vips = baseline.vips.iter();
    vips.flat_map(|vip| &vip.addresses).copied().collect()
}

fn running_ports(baseline: &Baseline) -> Ports {
    let services = baseline.services.iter();
    services
        .flat_map(|service| service.listen.iter().map(|at| (service.transport, *at)))
        .collect()
}

fn configured_ports(config: &Config) -> Ports {
    let services = config.services.iter();
    services
        .flat_map(|service| service.listen.iter().map(|at| (service.transport, *at)))
        .collect()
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::setup::validation::RunningNodeFacts;
    use crate::setup::{Node, example};
    use crate::trial::client_history::ClientHistory;
    use chinthe_core::Time;

    const DNS: &str = "192.0.2.53:53";

    /// A file with a service at `DNS` for each of the `transports`.
    fn file(transports: &[Transport]) -> String {
        let services = transports.iter().map(|transport| {
            format!(
                "[[service]]\nname = 'dns_{0}'\nprotocol = '{0}'\nlisten = ['{DNS}']\n\
                 check = {{ type = 'tcp' }}\nbackend = [{{ name = 'one', address = '192.0.2.1:53' }}]\n",
                transport.as_str()
            )
        });
        "[cluster]\nname = 'a'\nseeds = []\n".to_owned() + &services.collect::<String>()
    }

    /// The errors for a file that removes the UDP service, if clients have `used` this transport.
    fn errors(used: Transport) -> Vec<String> {
        let old = file(&[Transport::Tcp, Transport::Udp]);
        errors_of_change(&old, &file(&[Transport::Tcp]), used)
    }

    /// The errors for a change of the file, if clients have `used` this transport at `DNS`.
    fn errors_of_change(old: &str, new: &str, used: Transport) -> Vec<String> {
        let (config, identity, core) = example::started(old);
        let node = Node {
            config: config.into(),
            identity,
            digest: String::new(),
        };
        let mut history = ClientHistory::default();
        history.record_port_use(used, DNS.parse().expect("an address"), Time::ZERO);
        let baseline = Baseline::new(
            &core.observe(Time::ZERO),
            &node,
            RunningNodeFacts::default(),
            Ports::new(),
            &history,
            Time::ZERO,
        );
        let (new, ..) = example::started(new);
        let removals = list_removals(&new, None, &baseline);
        let clients = find_clients(&removals, &baseline);
        let errors = find_cutoffs(&new, &removals, &baseline.node, &clients);
        errors.map(|error| error.message).collect()
    }

    #[test]
    fn a_udp_port_with_clients_is_not_replaced_by_the_tcp_port_with_its_number() {
        assert_eq!(
            errors(Transport::Udp),
            [format!(
                "the file removes {DNS}/udp, which clients have used in the last 5 minutes"
            )]
        );
    }

    #[test]
    fn a_udp_port_without_clients_may_go_while_the_tcp_port_with_its_number_has_some() {
        assert_eq!(errors(Transport::Tcp), [""; 0]);
    }

    #[test]
    fn a_file_that_keeps_the_ports_but_removes_an_address_with_clients_cuts_them_off() {
        let with_vip = |address: &str| {
            let vip = format!("[[vip]]\nname = 'a'\naddress = '{address}'\ninterface = 'eth1'\n");
            file(&[Transport::Tcp]).replace(DNS, "0.0.0.0:53") + &vip
        };
        let (old, new) = (with_vip("192.0.2.53"), with_vip("192.0.2.54"));
        assert_eq!(
            errors_of_change(&old, &new, Transport::Tcp),
            [format!(
                "the file removes {DNS}/tcp, which clients have used in the last 5 minutes"
            )]
        );
    }
}
