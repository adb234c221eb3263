//! Decides which ports of VIPs are shared with other programs (`service.share_port`).

use std::collections::BTreeSet;
use std::net::SocketAddr;

use super::unique::Unique;
use crate::errors::Findings;
use crate::file::Section;
use crate::model::{
    AddressSource, Cluster, Endpoint, Forward, MAX_SHARED_PORTS, Service, SharedPort, Transport,
    Vip, includes,
};
use crate::options as key;

/// Sets the shared ports and the listeners of `services`. `sections` are their tables.
pub(super) fn share_ports<'s>(
    services: &mut [Service],
    sections: impl Iterator<Item = &'s Section>,
    cluster: &Cluster,
    vips: &[Vip],
    findings: &mut Findings<'_>,
) {
    let mut seen = Unique::new("shared port");
    let mut all_shared = BTreeSet::new();
    // Services that share an address by `server_names` need the same default.
    let mut beside_backend = BTreeSet::new();
    for service in services.iter() {
        for &listen in &service.listen {
            let mut backends = service.backends.iter();
            if backends.any(|backend| has_server_beside(&backend.address, listen, cluster, vips)) {
                beside_backend.insert((service.transport, listen));
            }
        }
    }
    for (service, section) in services.iter_mut().zip(sections) {
        if service.forward == Forward::Kernel {
            continue;
        }
        let option = section.get(key::SERVICE_SHARE_PORT);
        let span = section.span_of(key::SERVICE_LISTEN);
        // A datagram does not show the listener at which port it has arrived.
        let is_possible = !(service.keep_port && service.transport == Transport::Udp);
        let mut without_vip = Vec::new();
        for listen in service.listen.clone() {
            let is_shared = is_possible
                && option.unwrap_or_else(|| beside_backend.contains(&(service.transport, listen)));
            let shared = if is_shared {
                at_vips(service, listen, vips)
            } else {
                Vec::new()
            };
            all_shared.extend(shared.iter().copied());
            if all_shared.len() > MAX_SHARED_PORTS {
                let message = format!(
                    "the virtual IPs have more shared ports than the limit of {MAX_SHARED_PORTS}"
                );
                return findings.problem(
                    &span,
                    message,
                    "name only the needed addresses and ports in `listen`",
                );
            }
            if shared.is_empty() {
                service.listeners.push(listen);
                if is_shared && listen.ip().is_unspecified() {
                    without_vip.push(listen);
                }
            }
            for port in shared {
                // `listen` can have both a VIP and all addresses.
                if service.shared_ports.contains(&port) {
                    continue;
                }
                // The rules recognize an answer by the VIP and the listener's port.
                let name = match port.transport {
                    Transport::Tcp => port.address.to_string(),
                    Transport::Udp => {
                        format!(
                            "{}/udp",
                            SocketAddr::new(port.address.ip(), port.listener().port())
                        )
                    }
                };
                if service.server_names.is_empty() {
                    seen.see(name, &span, findings);
                }
                service.listeners.push(port.listener());
                service.shared_ports.push(port);
            }
        }
        // A program that binds both IP versions with one socket needs the port free in both.
        for listen in without_vip {
            let mut shared = service.shared_ports.iter();
            if shared.any(|port| port.address.port() == listen.port()) {
                service.listeners.retain(|listener| *listener != listen);
            }
        }
        if option == Some(true) && service.shared_ports.is_empty() {
            let (message, hint) = if is_possible {
                (
                    "`service.share_port`: `listen` has no virtual IP",
                    "only the port of a virtual IP can be shared",
                )
            } else {
                (
                    "with `protocol = \"udp\"`, `share_port` excludes `keep_port`",
                    "write a service for each port",
                )
            };
            findings.problem(&section.span_of(key::SERVICE_SHARE_PORT), message, hint);
        }
    }
}

/// The VIPs' addresses that `listen` includes. That of a backend is left out, because connections
/// would go in a circle.
fn at_vips(service: &Service, listen: SocketAddr, vips: &[Vip]) -> Vec<SharedPort> {
    vips.iter()
        .flat_map(Vip::ips)
        .filter(|ip| includes(listen.ip(), *ip))
        .map(|ip| SocketAddr::new(ip, listen.port()))
        .filter(|address| {
            service
                .backends
                .iter()
                .all(|backend| !backend.address.written().contains(address))
        })
        .map(|address| SharedPort {
            transport: service.transport,
            address,
        })
        .collect()
}

fn has_server_beside(
    source: &AddressSource,
    listen: SocketAddr,
    cluster: &Cluster,
    vips: &[Vip],
) -> bool {
    match source {
        AddressSource::Host(host) => runs_beside(host, listen, cluster, vips),
        AddressSource::List(addresses) => (addresses.iter())
            .any(|one| runs_beside(&Endpoint::Address(*one), listen, cluster, vips)),
        AddressSource::Registered(_) => false,
    }
}

/// Whether the file shows that a server runs on a node, with the port of `listen`.
fn runs_beside(backend: &Endpoint, listen: SocketAddr, cluster: &Cluster, vips: &[Vip]) -> bool {
    match backend {
        Endpoint::Address(address) => {
            // `0.0.0.0` leaves the port of the other IP version free.
            let competes = !listen.ip().is_unspecified() || address.is_ipv4() == listen.is_ipv4();
            address.port() == listen.port() && competes && cluster.has_node_at(address.ip())
        }
        Endpoint::Name(host, port) => {
            let mut names = cluster
                .nodes
                .keys()
                .chain(vips.iter().flat_map(|vip| vip.priority.nodes.keys()));
            let is_node = names.any(|name| name == host || host.split('.').next() == Some(name));
            let is_seed = cluster
                .seeds
                .iter()
                .any(|seed| matches!(seed, Endpoint::Name(name, _) if name == host));
            *port == listen.port() && (host == "localhost" || is_node || is_seed)
        }
        Endpoint::Service(_) => false,
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_shared_port_stays_free_in_the_ip_version_that_has_no_vip() {
        for vip in ["192.0.2.69", "2001:db8::69"] {
            let text = format!(
                "cluster = {{ name = 'a', seeds = ['192.0.2.1'] }}\n\
                 vip = [{{ name = 'v', address = '{vip}', interface = 'eth1' }}]\n\
                 [[service]]\nname = 'api'\nlisten = ['[::]:80', '0.0.0.0:80']\nshare_port = true"
            );
            let service = crate::parse(&text, "a.toml").unwrap().0.services.remove(0);
            assert_eq!(service.listeners, [service.shared_ports[0].listener()]);
        }
    }

    #[test]
    fn a_port_is_shared_if_the_file_shows_a_backend_with_it_on_a_node() {
        for (listen, backend, option, is_shared) in [
            ("192.0.2.69:6443", "192.0.2.1:6443", "", true),
            ("192.0.2.69:6443", "192.0.2.2:6443", "", true),
            ("192.0.2.69:6443", "ha2.example.net:6443", "", true),
            ("192.0.2.69:6443", "localhost:6443", "", true),
            ("0.0.0.0:6443", "192.0.2.1:6443", "", true),
            ("0.0.0.0:6443", "[::1]:6443", "", false),
            ("192.0.2.69:6443", "192.0.2.1:8443", "", false),
            ("192.0.2.69:6443", "192.0.2.9:6443", "", false),
            ("192.0.2.70:6443", "192.0.2.1:6443", "", false),
            (
                "192.0.2.69:6443",
                "192.0.2.9:6443",
                "share_port = true",
                true,
            ),
            (
                "192.0.2.69:6443",
                "192.0.2.1:6443",
                "share_port = false",
                false,
            ),
        ] {
            let text = format!(
                "cluster = {{ name = 'a', seeds = ['192.0.2.1'], nodes = {{ ha2 = '192.0.2.2' }} }}\n\
                 vip = [{{ name = 'v', address = '192.0.2.69', interface = 'eth1' }}]\n\
                 [[service]]\nname = 'api'\nlisten = ['{listen}']\n{option}\n\
                 backend = [{{ name = 'b', address = '{backend}' }}]"
            );
            let service = crate::parse(&text, "a.toml").unwrap().0.services.remove(0);
            let shared: Vec<_> = service
                .shared_ports
                .iter()
                .map(|port| port.address.to_string())
                .collect();
            assert_eq!(
                shared,
                Vec::from_iter(is_shared.then_some("192.0.2.69:6443")),
                "{text}"
            );
            assert_eq!(service.listeners == service.listen, !is_shared, "{text}");
        }
    }
}
