//! Which service of a file gets a client. The kernel chooses the most specific listener, and
//! [`choose_by_name`] is the proxy's own choice among the services there.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use chinthe_config::{
    Config, Forward, NameRoutes, Service, Transport, choose_by_name, name_keys_for,
};
use chinthe_model::ServiceId;

/// Where a file leads a client.
#[derive(Debug, Clone, Copy)]
pub(super) enum Destination<'a> {
    /// Nothing listens at the address and port.
    Closed,
    /// A program of `local_ports`.
    Program,
    /// The listener has no service for the client's server name.
    NoService,
    /// The second field is the key of `server_names` that has matched, or empty.
    Service(&'a Service, &'a str),
}

#[derive(Debug, Clone, Copy)]
enum Listener<'c> {
    Of(&'c Service),
    ByName(&'c NameRoutes),
}

/// The listeners of one file.
pub(super) struct Routing<'c> {
    config: &'c Config,
    pub(super) vips: BTreeSet<IpAddr>,
    pub(super) services: BTreeMap<ServiceId, &'c Service>,
    /// By the addresses to which clients connect.
    listeners: BTreeMap<(Transport, SocketAddr), Listener<'c>>,
}

impl<'c> Routing<'c> {
    pub(super) fn of(config: &'c Config) -> Self {
        let by_name: BTreeMap<_, _> = (config.name_routes.iter())
            .flat_map(|routes| routes.listeners.iter().map(move |at| (*at, routes)))
            .collect();
        let mut listeners = BTreeMap::new();
        for service in &config.services {
            let shared: BTreeMap<_, _> = (service.shared_ports.iter())
                .map(|port| (port.listener(), port.address))
                .collect();
            for socket in service.owned(&service.listeners) {
                let routes = by_name.get(&socket).copied();
                let routes = routes.filter(|_| service.transport == Transport::Tcp);
                let address = shared.get(&socket).copied().unwrap_or(socket);
                let listener = routes.map_or(Listener::Of(service), Listener::ByName);
                listeners.insert((service.transport, address), listener);
            }
        }
        for service in config.forwarded_services() {
            let addresses = service.listen.iter();
            listeners.extend(addresses.map(|at| ((service.transport, *at), Listener::Of(service))));
        }
        Self {
            config,
            vips: config.vip_addresses().into_iter().collect(),
            services: config.services.iter().map(|one| (one.id, one)).collect(),
            listeners,
        }
    }

    /// The listeners that cover `frontend`, the one that gets its clients first.
    fn listeners_at(
        &self,
        transport: Transport,
        frontend: SocketAddr,
    ) -> impl Iterator<Item = Listener<'c>> {
        let any = match frontend {
            SocketAddr::V4(_) => IpAddr::from(Ipv4Addr::UNSPECIFIED),
            SocketAddr::V6(_) => IpAddr::from(Ipv6Addr::UNSPECIFIED),
        };
        let wildcard = (frontend.ip() != any).then(|| SocketAddr::new(any, frontend.port()));
        // The kernel forwards only at VIPs.
        let may_forward = frontend.ip() == any || self.vips.contains(&frontend.ip());
        ([frontend].into_iter().chain(wildcard))
            .filter_map(move |at| self.listeners.get(&(transport, at)).copied())
            .filter(move |listener| {
                may_forward
                    || !matches!(listener, Listener::Of(one) if one.forward == Forward::Kernel)
            })
    }

    pub(super) fn destination<'a>(
        &'a self,
        transport: Transport,
        frontend: SocketAddr,
        name: Option<&'a str>,
    ) -> Destination<'a> {
        match self.listeners_at(transport, frontend).next() {
            Some(Listener::Of(service)) => Destination::Service(service, ""),
            Some(Listener::ByName(routes)) => {
                let find = |key: &str| routes.names.get(key).copied();
                let (id, key) = choose_by_name(name, find, routes.default);
                match id.and_then(|id| self.services.get(&id)) {
                    Some(service) => Destination::Service(service, key),
                    None => Destination::NoService,
                }
            }
            None if transport == Transport::Tcp && self.is_local_port(frontend) => {
                Destination::Program
            }
            None => Destination::Closed,
        }
    }

    fn is_local_port(&self, frontend: SocketAddr) -> bool {
        self.config.vips.iter().any(|vip| {
            vip.local_ports.contains(&frontend.port()) && vip.ips().any(|ip| ip == frontend.ip())
        })
    }

    /// The keys of other services than `chosen` that also match a client, but rank lower. That of the
    /// default service is empty.
    pub(super) fn outranked_keys(
        &self,
        frontend: SocketAddr,
        name: Option<&str>,
        chosen: ServiceId,
    ) -> Vec<(String, ServiceId)> {
        let mut outranked = Vec::new();
        if let Some(Listener::ByName(routes)) = self.listeners_at(Transport::Tcp, frontend).next() {
            let default = routes.default.filter(|id| *id != chosen);
            outranked.extend(default.map(|id| (String::new(), id)));
        }
        for listener in self.listeners_at(Transport::Tcp, frontend) {
            let Listener::ByName(routes) = listener else {
                continue;
            };
            for key in name.into_iter().flat_map(name_keys_for) {
                let id = routes.names.get(key).copied().flatten();
                outranked.extend(id.filter(|id| *id != chosen).map(|id| (key.to_owned(), id)));
            }
        }
        outranked
    }
}
