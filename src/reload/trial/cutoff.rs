//! Finds out whether a new configuration file would cut off current clients: it removes an address
//! or a port that they use, or its `allow` admits none of a service's recent clients.
//!
//! The node with the file lists its [`Removals`], each node finds its own [`Clients`] of them, and
//! [`Removals::find_cutoffs`] compares these with the file.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use super::baseline::Baseline;
use super::client_history::IN_USE_FOR;
use super::ports::{Ports, has_listener_for};
use super::server_names::{find_unrouted_clients, has_lost_name, list_unrouted};
use chinthe_config::{Config, Failure, Service, Transport, list};
use chinthe_model::ServiceId;

/// The most entries of each list in a question, which may have 48 KiB. One entry with clients is enough
/// to refuse a file.
const MAX_ASKED: usize = 256;

/// What a new configuration file takes away from the running one.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Removals {
    /// The addresses that no VIP has any more.
    pub addresses: BTreeSet<IpAddr>,
    /// The entries of `listen` that no service has any more.
    pub ports: Ports,
    /// The services that get another `allow`.
    pub restricted: BTreeSet<ServiceId>,
    /// The services whose port stays, but none of whose clients would get a service by its server
    /// name. Each has a text that names these clients.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unrouted: Vec<(ServiceId, String)>,
    /// Whether any server name leads to no service any more.
    pub has_lost_name: bool,
}

/// The clients that one node has had in the last minutes, of what a file removes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Clients {
    /// The addresses and ports that they have connected to.
    pub ports: Ports,
    /// The addresses of VIPs at which their connections have ended.
    pub addresses: BTreeSet<IpAddr>,
    /// The addresses of some clients of each restricted or unrouted service.
    pub samples: Vec<(ServiceId, Vec<IpAddr>)>,
}

/// What the kernel of a node lists of the clients of all programs. The daemon records only those of
/// its own services.
#[derive(Debug, Default)]
pub struct KernelConnections {
    /// The local addresses and ports of the open TCP connections.
    pub open: BTreeSet<SocketAddr>,
    /// The local addresses at which connections have ended within [`IN_USE_FOR`].
    pub closed: BTreeSet<IpAddr>,
}

impl Removals {
    /// What `config` takes away from the node with this `baseline`. Without its `running`
    /// configuration, each `allow` counts as changed.
    pub(super) fn new(config: &Config, running: Option<&Config>, baseline: &Baseline) -> Self {
        let is_restricted = |new: &&Service| {
            let mut old = running.iter().flat_map(|running| &running.services);
            !new.allow.is_empty() && !old.any(|old| old.id == new.id && old.allow == new.allow)
        };
        let restricted = config.services.iter().filter(is_restricted);
        Self {
            addresses: &running_addresses(baseline) - &BTreeSet::from_iter(config.vip_addresses()),
            ports: &running_ports(baseline) - &configured_ports(config),
            restricted: restricted.map(|service| service.id).collect(),
            unrouted: list_unrouted(&baseline.services, config),
            has_lost_name: has_lost_name(&baseline.services, config),
        }
    }

    /// Whether the file removes an address, a port or a server name.
    pub fn closes_anything(&self) -> bool {
        !self.addresses.is_empty() || !self.ports.is_empty() || self.has_lost_name
    }

    /// The part that another node needs for [`find_clients`](Self::find_clients), cut to the size of
    /// a question.
    #[must_use]
    pub fn for_question(&self) -> Self {
        let unrouted = self.unrouted.iter().map(|(id, _)| (*id, String::new()));
        Self {
            addresses: self.addresses.iter().copied().take(MAX_ASKED).collect(),
            ports: self.ports.iter().copied().take(MAX_ASKED).collect(),
            restricted: self.restricted.iter().copied().take(MAX_ASKED).collect(),
            unrouted: unrouted.take(MAX_ASKED).collect(),
            has_lost_name: self.has_lost_name,
        }
    }

    /// Whether [`find_clients`](Self::find_clients) needs the kernel's connections. Reading them
    /// takes long on a busy node.
    pub fn needs_kernel_connections(&self, baseline: &Baseline) -> bool {
        !self.addresses.is_disjoint(&running_addresses(baseline))
            || !self.ports.is_disjoint(&running_ports(baseline))
    }

    /// The clients that the node with this `baseline` would lose by these removals.
    pub fn find_clients(&self, baseline: &Baseline, kernel: &KernelConnections) -> Clients {
        // This node may have applied the removals already.
        let removed = &self.addresses & &running_addresses(baseline);
        let closed = &self.ports & &running_ports(baseline);
        let open = kernel.open.iter().map(|address| (Transport::Tcp, *address));
        let used = baseline.used_ports.iter().copied().chain(open);
        let sampled = baseline.services.iter().filter(|service| {
            self.restricted.contains(&service.id)
                || self.unrouted.iter().any(|(id, _)| *id == service.id)
        });
        Clients {
            ports: used
                .filter(|port| removed.contains(&port.1.ip()) || has_listener_for(&closed, *port))
                .collect(),
            addresses: &kernel.closed & &removed,
            samples: sampled.map(|one| (one.id, one.clients.clone())).collect(),
        }
    }

    /// The errors to report if `config` would cut off these `clients` of the node called `node`.
    pub fn find_cutoffs(
        &self,
        config: &Config,
        node: &str,
        clients: &Clients,
    ) -> impl Iterator<Item = Failure> + use<> {
        find_removed_addresses_in_use(config, self, node, clients)
            .into_iter()
            .chain(find_allowlist_excluding_all_clients(config, clients))
            .chain(find_unrouted_clients(self, clients))
    }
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
        let (old, new) = (parse(old), parse(new));
        let mut baseline = Baseline::serving(&old);
        baseline.used_ports = [(used, DNS.parse().unwrap())].into();
        messages(&old, &new, &baseline)
    }

    fn parse(text: &str) -> Config {
        chinthe_config::parse(text, "test").unwrap().0
    }

    fn messages(old: &Config, new: &Config, baseline: &Baseline) -> Vec<String> {
        let removals = Removals::new(new, Some(old), baseline);
        let clients = removals.find_clients(baseline, &KernelConnections::default());
        let errors = removals.find_cutoffs(new, &baseline.node, &clients);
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

    #[test]
    fn an_allow_that_is_copied_from_another_service_is_judged_by_the_clients_of_its_new_one() {
        const ALLOW: &str = "allow = ['10.0.0.0/8']";
        let with = |allow_of_web: &str| {
            parse(&format!(
                "[cluster]\nname = 'a'\nseeds = []\n\
                 [[service]]\nname = 'web'\nlisten = ['80']\n{allow_of_web}\n\
                 [[service]]\nname = 'admin'\nlisten = ['81']\n{ALLOW}\n"
            ))
        };
        let (old, new) = (with(""), with(ALLOW));
        let mut baseline = Baseline::serving(&old);
        for service in &mut baseline.services {
            service.clients = vec![[203, 0, 113, 7].into()];
        }
        assert_eq!(
            messages(&old, &new, &baseline),
            ["`allow` of `web` admits none of its latest clients, such as 203.0.113.7"]
        );
    }

    #[test]
    fn the_question_about_any_removals_has_less_than_48_kib() {
        let addresses = || (0..2000).map(|number| IpAddr::from([0xf000 + number; 8]));
        let services = || (0..2000).map(|number| ServiceId(u64::MAX - number));
        let ports = addresses().map(|ip| (Transport::Tcp, (ip, u16::MAX).into()));
        let removals = Removals {
            addresses: addresses().collect(),
            ports: ports.collect(),
            restricted: services().collect(),
            unrouted: services().map(|id| (id, "x".repeat(500))).collect(),
            has_lost_name: true,
        };
        let json = serde_json::to_string(&removals.for_question()).unwrap();
        assert!(json.len() < 47 * 1024, "{}", json.len());
    }
}
