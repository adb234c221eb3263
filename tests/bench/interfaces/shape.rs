//! The size of a cluster, and the files that configure each contender with it.

use std::fmt;

use chinthe_lab::TARGET;
use serde::{Deserialize, Serialize};

/// The first checks of eight large nodes overload the web servers, and some have to be repeated.
const RETRIES: &str = "timeout = '2s', interval_down = '2s', interval_fast = '2s'";

/// The node that holds the VIP, and answers all requests.
pub(crate) const HOLDER: &str = "ha1";
/// Where both proxies have their pages.
pub(crate) const ADMIN: &str = "127.0.0.1:7781";
pub(crate) const HAPROXY_SOCKET: &str = "/run/chinthe/haproxy.sock";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Shape {
    pub(crate) backends: usize,
    pub(crate) services: usize,
    pub(crate) nodes: usize,
    /// Only the CPU time without requests is measured, with health checks at their default interval.
    pub(crate) is_at_rest: bool,
}

impl Shape {
    pub(crate) const PAIR_AT_REST: Self = Self {
        is_at_rest: true,
        ..Self::new(2, 1, 2)
    };

    pub(crate) const fn new(backends: usize, services: usize, nodes: usize) -> Self {
        Self {
            backends,
            services,
            nodes,
            is_at_rest: false,
        }
    }

    /// The number of each service, with those of its backends.
    fn pools(self) -> impl Iterator<Item = (usize, impl Iterator<Item = usize>)> {
        // A drain of a service's last backend would be refused.
        let services = self.services.min(self.backends / 2).max(1);
        (0..services).map(move |service| (service, (service..self.backends).step_by(services)))
    }

    /// The port of each service.
    pub(crate) fn ports(self) -> impl Iterator<Item = u16> {
        self.pools().map(|(service, _)| port(service) as u16)
    }

    /// Checks would add more noise than a small command costs.
    const fn check_interval(self) -> &'static str {
        if self.is_at_rest { "2s" } else { "1h" }
    }

    /// chinthe's file. The backend `s0/b0` has the `weight`.
    pub(crate) fn chinthe(self, weight: usize) -> String {
        let nodes = (1..=self.nodes).map(|node| format!("ha{node} = '192.168.56.{}'\n", 20 + node));
        let services = self.pools().map(|(service, backends)| {
            let backends = backends.map(|backend| {
                let weight = (backend == 0).then(|| format!("weight = {weight}\n"));
                format!(
                    "[[service.backend]]\nname = 'b{backend}'\naddress = '{}'\n{}",
                    address(backend),
                    weight.unwrap_or_default()
                )
            });
            format!(
                "[[service]]\nname = 's{service}'\nlisten = ['0.0.0.0:{}']\ncheck = {{ interval = '{}', {RETRIES} }}\n{}",
                port(service),
                self.check_interval(),
                backends.collect::<String>()
            )
        });
        format!(
            "[admin]\nnode_port = 7781\n[cluster]\nname = 'bench'\n[cluster.nodes]\n{}\
             [[vip]]\nname = 'v0'\naddress = '{}/24'\ninterface = 'eth1'\npriority = {{ {HOLDER} = 110 }}\n{}",
            nodes.collect::<String>(),
            TARGET.ip(),
            services.collect::<String>()
        )
    }

    /// The services for `HAProxy`.
    pub(crate) fn haproxy_services(self) -> String {
        let interval = self.check_interval();
        let services = self.pools().map(|(service, backends)| {
            let servers = backends.map(|backend| {
                let address = address(backend);
                format!(" server b{backend} {address} check inter {interval}\n")
            });
            let servers: String = servers.collect();
            format!("listen s{service}\n bind :{}\n{servers}", port(service))
        });
        "defaults\n mode tcp\n timeout connect 5s\n timeout client 50s\n timeout server 50s\n"
            .to_owned()
            + &services.collect::<String>()
    }

    /// `HAProxy`'s whole file, with its socket, its page and its metrics.
    pub(crate) fn haproxy(self) -> String {
        format!(
            "global\n maxconn 1000\n stats socket {HAPROXY_SOCKET} level admin\n{}\
             frontend admin\n mode http\n bind {ADMIN}\n monitor-uri /livez\n stats uri /\n\
             http-request use-service prometheus-exporter if {{ path /metrics }}\n",
            self.haproxy_services()
        )
    }
}

impl fmt::Display for Shape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let services = self.pools().count();
        write!(f, "{}, {services}, {}", self.backends, self.nodes)
    }
}

/// keepalived's file, with chinthe's interval.
pub(crate) fn keepalived(node: &str) -> String {
    let priority = if node == HOLDER { 110 } else { 100 };
    format!(
        "global_defs {{\n vrrp_version 3\n}}\nvrrp_instance v0 {{\n interface eth1\n virtual_router_id 1\n\
         priority {priority}\n advert_int 0.1\n virtual_ipaddress {{\n  {}/24\n }}\n}}\n",
        TARGET.ip()
    )
}

const fn port(service: usize) -> usize {
    2000 + service
}

/// The lab's two web servers stand in for all backends.
fn address(backend: usize) -> String {
    format!("192.168.56.{}:80", 11 + backend % 2)
}
