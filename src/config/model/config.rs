//! The whole configuration, and its small tables.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use chinthe_model::listening_addresses_at;
use chinthe_model::{CheckId, PriorityContribution, ServiceId, Tracked, Weight};

use super::admin::Admin;
use super::checks::{Check, CheckKind};
use super::cluster::Cluster;
use super::health_check::TlsOptions;
use super::server_names::NameRoutes;
use super::services::Service;
use super::spreading::{ServedPorts, served_ports, spread_ports};
use super::values::Values;
use super::vips::Vip;
use super::words::{Detail, Facility, Forward};

/// The whole configuration. `options` documents each option; the docs here only add units and the
/// meaning of `None`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// The user of the daemon after its start, if root starts it
    pub user: Option<String>,
    /// `[cluster]`
    pub cluster: Cluster,
    /// `[admin]`
    pub admin: Admin,
    /// `[metrics]`
    pub metrics: Metrics,
    /// `log.syslog`: the server that gets the connection logs
    pub syslog: Option<SocketAddr>,
    /// `log.facility`
    pub facility: Facility,
    /// `[proxy]`
    pub proxy: Proxy,
    /// `[[check]]`
    pub checks: Vec<Check>,
    /// `[[vip]]`
    pub vips: Vec<Vip>,
    /// `[[service]]`, without those that are not enabled
    pub services: Vec<Service>,
    /// The listeners at which the TLS server name chooses the service.
    pub name_routes: Vec<NameRoutes>,
    /// Names of the services with `enabled = false`. The status shows them, nothing else uses them.
    pub disabled_services: Vec<String>,
    /// The backends of the disabled services, each as the names of service and backend.
    pub disabled_backends: Vec<(String, String)>,
    /// All options as text, for the digest and for the difference to another configuration.
    pub(crate) values: Values,
    /// The options whose default depends on other options, also where the file doesn't set them.
    pub(crate) effective_values: Values,
}

impl Config {
    /// The number of addresses with a port at which the proxy listens.
    pub fn count_listeners(&self) -> usize {
        self.services
            .iter()
            .map(|service| service.owned(&service.listeners).count())
            .sum()
    }

    /// Whether the file shows that a listener at `ip` can get clients: `ip` is a wildcard, a VIP or
    /// the address of a node.
    pub fn knows_listen_address(&self, ip: IpAddr) -> bool {
        ip.is_unspecified()
            || self.vips.iter().flat_map(Vip::ips).any(|vip| vip == ip)
            || self.cluster.has_node_at(ip)
    }

    /// The addresses of all VIPs.
    pub fn vip_addresses(&self) -> Vec<IpAddr> {
        self.vips.iter().flat_map(Vip::ips).collect()
    }

    /// The names of the interfaces that have VIPs on the node `node`.
    pub fn vip_interfaces(&self, node: &str) -> BTreeSet<String> {
        let interfaces = self.vips.iter().filter_map(|vip| vip.interface.on(node));
        interfaces.cloned().collect()
    }

    /// The VIPs at whose addresses a service listens, and through which it gets its clients.
    pub fn vips_of(&self, service: ServiceId) -> impl Iterator<Item = &Vip> {
        let vips = self.vips.iter();
        vips.filter(move |vip| vip.services.contains(&service))
    }

    /// Whether a node gets clients of a service. `serves` is true for the VIPs whose new clients reach
    /// that node. A service at no VIP gets clients on every node.
    pub fn gets_clients(&self, service: ServiceId, serves: impl FnMut(&Vip) -> bool) -> bool {
        let mut vips = self.vips_of(service).peekable();
        vips.peek().is_none() || vips.any(serves)
    }

    /// Whether a service or a local program gets the clients of the VIP called `vip` at `port`.
    pub fn has_port(&self, vip: &str, port: u16) -> bool {
        let Some(vip) = self.vips.iter().find(|known| known.name == vip) else {
            return false;
        };
        let has_service = self.services.iter().any(|service| {
            let mut addresses = vip
                .ips()
                .flat_map(|ip| listening_addresses_at(ip, &service.listen));
            addresses.any(|address| address.port() == port)
        });
        has_service || vip.local_ports.contains(&port)
    }

    /// Whether the failure of a `[[check]]` is no problem: each VIP that tracks it does so with `reverse`,
    /// or the `number` in its file changes only priorities and makes no node ineligible.
    pub fn is_harmless_failure(&self, check: CheckId, number: Option<i16>) -> bool {
        let tracks = self.vips.iter().flat_map(|vip| &vip.track);
        let mut tracks = tracks
            .filter(|track| track.what == Tracked::Check(check))
            .peekable();
        let is_tracked = tracks.peek().is_some();
        is_tracked
            && tracks.all(|track| {
                let Some(number) = number else {
                    return track.reverse;
                };
                let weight = Weight {
                    weight: track.weight,
                    reverse: track.reverse,
                };
                weight.contribution_for_file_number(number) != PriorityContribution::Ineligible
            })
    }

    /// The services with `forward = "kernel"`.
    pub fn forwarded_services(&self) -> impl Iterator<Item = &Service> {
        self.services
            .iter()
            .filter(|service| service.forward == Forward::Kernel)
    }

    /// The TLS options of the checks, at least of those that name a file.
    pub fn tls_of_checks(&mut self) -> impl Iterator<Item = &mut TlsOptions> {
        let of_checks = self
            .checks
            .iter_mut()
            .filter_map(|check| match &mut check.kind {
                CheckKind::Server(check) => Some(&mut **check),
                _ => None,
            });
        let backends = self
            .services
            .iter_mut()
            .flat_map(|service| &mut service.backends);
        // The others go on sharing their checks.
        let with_files = backends.filter(|backend| backend.check.tls.files().next().is_some());
        of_checks
            .chain(with_files.map(|backend| Arc::make_mut(&mut backend.check)))
            .map(|check| &mut check.tls)
    }

    /// The ports whose clients a holder spreads. Other packets to a VIP stay on its holder.
    pub fn spread_ports(&self) -> Vec<ServedPorts> {
        spread_ports(&self.vips, &self.services)
    }

    /// The ports of services and `local_ports`. Only the holder serves a VIP's other ports.
    pub fn served_ports(&self) -> Vec<ServedPorts> {
        served_ports(&Vec::from_iter(&self.vips), &self.services)
    }

    /// The position of a tracked service in `services`, or of a tracked check in `checks`.
    pub fn position(&self, tracked: Tracked) -> Option<usize> {
        match tracked {
            Tracked::Service(id) => self.services.iter().position(|service| service.id == id),
            Tracked::Check(id) => self.checks.iter().position(|check| check.id == id),
        }
    }
}

/// `[metrics]`
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Metrics {
    /// The series per backend.
    pub detail: Detail,
    /// Also export `haproxy_*`.
    pub haproxy_compat: bool,
    /// Also export `keepalived_*`.
    pub keepalived_compat: bool,
}

/// `[proxy]`
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Proxy {
    /// Threads; `None` for one per core.
    pub workers: Option<usize>,
    /// Open client connections; `None` for as many as the limit of open files allows.
    pub max_connections: Option<usize>,
    /// Clients that may wait to be accepted, per listener and worker.
    pub backlog: u16,
    /// TCP congestion control; `None` for the kernel's.
    pub congestion_control: Option<String>,
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_listen_address_of_a_seed_is_known_and_a_mistyped_one_is_not() {
        let file = "[cluster]\nname = 'a'\nseeds = ['192.168.56.21']\n\
                    [[service]]\nname = 's'\nlisten = ['*:80']\n";
        let (config, _) = crate::parse(file, "test.toml").unwrap();
        assert!(config.knows_listen_address([192, 168, 56, 21].into()));
        assert!(!config.knows_listen_address([192, 168, 56, 12].into()));
    }
}
