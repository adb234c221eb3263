//! The ports of the proxy itself, and which addresses of backends lead back to them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use chinthe_model::ServiceId;

use super::backends::AddressSource;
use super::config::Config;
use super::endpoint::Endpoint;
use super::ports::includes;
use super::services::Service;
use super::words::Transport;

/// Where the proxies of the cluster listen.
#[derive(Debug, Clone, Default)]
pub struct OwnPorts {
    /// The VIPs, and the addresses of the nodes that have a proxy.
    machines: BTreeSet<IpAddr>,
    listeners: BTreeMap<(Transport, u16), Vec<(IpAddr, ServiceId)>>,
    services: BTreeMap<ServiceId, Sender>,
}

/// How a service connects to its backends.
#[derive(Debug, Clone)]
struct Sender {
    transport: Transport,
    /// With `keep_port`: the ports that replace those of the backends.
    kept_ports: BTreeSet<u16>,
    /// The addresses that the file gives to the backends, also as `localhost`.
    written: BTreeSet<SocketAddr>,
}

impl OwnPorts {
    /// The ports of the services in `config`.
    pub fn new(config: &Config) -> Self {
        let cluster = &config.cluster;
        let seeds = cluster.seeds.iter().filter_map(Endpoint::known);
        let mut machines: BTreeSet<_> = seeds.map(|seed| seed.ip()).collect();
        for (name, ip) in &cluster.nodes {
            if cluster.is_witness(name) {
                machines.remove(ip);
            } else {
                machines.insert(*ip);
            }
        }
        machines.extend(config.vip_addresses());
        let mut own = Self {
            machines,
            ..Self::default()
        };
        for service in &config.services {
            let shared = service.shared_ports.iter().map(|port| &port.address);
            for at in service.listeners.iter().chain(shared) {
                let at_port = own.listeners.entry((service.transport, at.port()));
                at_port.or_default().push((at.ip(), service.id));
            }
            own.services.insert(service.id, Sender::new(service));
        }
        own
    }

    /// Whether a backend of `service` at `address` would be the proxy. `is_local` tells the addresses
    /// of this machine.
    ///
    /// The file may chain services on purpose. So an address that it has written out can lead to
    /// another service, unless the chain returns.
    pub fn is_loop(
        &self,
        service: ServiceId,
        address: SocketAddr,
        mut is_local: impl FnMut(IpAddr) -> bool,
    ) -> bool {
        let Some(sender) = self.services.get(&service) else {
            return false;
        };
        let mut next = self.services_at(sender, address, &mut is_local);
        if !sender.written.contains(&address) {
            return !next.is_empty();
        }
        let mut reached = BTreeSet::new();
        while let Some(id) = next.pop() {
            if let Some(other) = self.services.get(&id).filter(|_| reached.insert(id)) {
                for address in &other.written {
                    next.extend(self.services_at(other, *address, &mut is_local));
                }
            }
        }
        reached.contains(&service)
    }

    fn services_at(
        &self,
        sender: &Sender,
        address: SocketAddr,
        is_local: &mut impl FnMut(IpAddr) -> bool,
    ) -> Vec<ServiceId> {
        let ip = match address.ip().to_canonical() {
            // The kernel connects these to the loopback address.
            IpAddr::V4(Ipv4Addr::UNSPECIFIED) => Ipv4Addr::LOCALHOST.into(),
            IpAddr::V6(Ipv6Addr::UNSPECIFIED) => Ipv6Addr::LOCALHOST.into(),
            ip => ip,
        };
        let own_port = sender.kept_ports.is_empty().then_some(address.port());
        let ports = sender.kept_ports.iter().copied().chain(own_port);
        let listeners = ports.filter_map(|port| self.listeners.get(&(sender.transport, port)));
        let reached = listeners.flatten().filter(|(listen, _)| {
            includes(*listen, ip)
                && (*listen == ip
                    || ip.is_loopback()
                    || self.machines.contains(&ip)
                    || is_local(ip))
        });
        reached.map(|(_, service)| *service).collect()
    }
}

impl Sender {
    fn new(service: &Service) -> Self {
        let mut written = BTreeSet::new();
        for backend in &service.backends {
            written.extend(backend.address.written());
            if let AddressSource::Host(Endpoint::Name(name, port)) = &backend.address
                && name == "localhost"
            {
                written.insert(SocketAddr::from((Ipv4Addr::LOCALHOST, *port)));
                written.insert(SocketAddr::from((Ipv6Addr::LOCALHOST, *port)));
            }
        }
        let listen = service.listen.iter().filter(|_| service.keep_port);
        Self {
            transport: service.transport,
            kept_ports: listen.map(SocketAddr::port).collect(),
            written,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_a_loop_at_any_port_of_the_proxy_unless_the_file_chains_two_services() {
        let service = |name, port, to| {
            format!(
                "[[service]]\nname = '{name}'\nlisten = ['0.0.0.0:{port}']\nbackend = [{{ name = 'b', address = '{to}' }}]\n"
            )
        };
        let file = format!(
            "[cluster]\nname = 'c'\nnodes = {{ ha1 = '10.0.0.1' }}\n[[vip]]\nname = 'v'\naddress = '10.0.0.9'\ninterface = 'eth0'\n{}{}{}",
            service("front", 80, "127.0.0.1:81"),
            service("ping", 81, "10.0.0.9:82"),
            service("pong", 82, "10.0.0.1:81"),
        );
        let (config, _) = crate::parse(&file, "").expect("a valid file");
        let own = OwnPorts::new(&config);
        for (service, address, is_loop) in [
            (0, "10.0.0.9:80", true),
            (0, "10.0.0.1:80", true),
            (0, "[::ffff:127.0.0.2]:80", true),
            (0, "172.16.0.1:80", true),
            (0, "10.0.0.9:82", true),
            (1, "10.0.0.9:82", true),
            (0, "127.0.0.1:81", false),
            (0, "10.0.0.9:83", false),
            (0, "10.0.0.5:80", false),
        ] {
            let is_local = |ip: IpAddr| ip == Ipv4Addr::new(172, 16, 0, 1);
            let found = own.is_loop(
                config.services[service].id,
                address.parse().unwrap(),
                is_local,
            );
            assert_eq!(found, is_loop, "{service} {address}");
        }
    }
}
