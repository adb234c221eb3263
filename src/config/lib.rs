//! The configuration file: one identical TOML file for every node, read into types that need no
//! further checks.
//!
//! ```text
//!   text ── file (reads it against the table in `options`) ── resolve (types, references) ── lints ──> Config
//! ```
//!
//! Every mistake is reported with line, column and a hint. Values that differ between nodes are a
//! [`PerNode`]. A new option needs a row in `options`, and a field with its value in the file of
//! its table: `vips`, `services`, …

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use chinthe_core::Tracked;

#[path = "resolve/admin.rs"]
mod admin;
#[path = "resolve/backends.rs"]
mod backends;
mod changes;
#[path = "resolve/checks.rs"]
mod checks;
#[path = "documentation/text.rs"]
mod documentation;
#[path = "errors/failure.rs"]
mod failure;
#[path = "file/reader.rs"]
mod file;
#[path = "host/files.rs"]
pub mod files;
#[path = "resolve/health_check.rs"]
mod health_check;
#[path = "host/identity.rs"]
pub mod identity;
#[path = "host/interfaces.rs"]
pub mod interfaces;
#[path = "resolve/lints.rs"]
mod lints;
#[path = "host/load.rs"]
mod load;
pub mod options;
#[path = "model/pattern.rs"]
mod pattern;
#[path = "model/ports.rs"]
mod ports;
#[path = "errors/report.rs"]
mod report;
#[path = "resolve/config.rs"]
mod resolve;
#[path = "resolve/routes.rs"]
mod routes;
#[path = "documentation/schema.rs"]
mod schema;
#[path = "host/secret.rs"]
pub mod secret;
#[path = "resolve/services.rs"]
mod services;
#[path = "resolve/shared_ports.rs"]
mod shared_ports;
#[path = "resolve/spreading.rs"]
mod spreading;
#[path = "resolve/steps.rs"]
mod steps;
#[path = "file/syntax.rs"]
mod syntax;
#[path = "file/values.rs"]
mod values;
#[path = "resolve/vips.rs"]
mod vips;
#[path = "resolve/vrrp.rs"]
mod vrrp;
#[path = "model/words.rs"]
mod words;

pub use admin::{Access, Admin, NodePort};
pub use backends::{Backend, Family};
pub use changes::{Difference, admin_listeners_digest, difference, digest, hex};
pub use checks::{Check, CheckKind};
pub use chinthe_core::{Balance, ProxyHeader};
pub use documentation::{example, reference};
pub use failure::{ErrorReport, Failure};
pub use file::accepts;
pub use health_check::{
    AgentCheck, ClientCertificate, HealthCheck, HealthCheckKind, HttpCheck, Protocol, TlsOptions,
};
pub use identity::{Identity, identify};
pub use ipnet::IpNet;
pub use load::{load, load_opened};
pub use pattern::Pattern;
pub use report::{Lint, Problem, Problems, did_you_mean, warnings};
pub use routes::{MAX_ROUTES, Route};
pub use schema::schema;
pub use secret::{
    SECRET_FILE_VARIABLE, Secret, new_secret, next_secret_path, read_secret, secret_path,
};
pub use secret::{read_secret_from, read_secrets};
pub use services::{ConnectionLog, Forward, Service, Timeouts, Transport};
pub use shared_ports::{MAX_SHARED_PORTS, SharedPort};
pub use spreading::{MAX_SPREAD_PORTS, ServedPorts, TUNNEL};
pub use steps::{Expect, Expected, Step};
pub use values::{
    duration_text, is_interface, is_name, parse_duration, parse_endpoint, parse_listen,
};
pub use vips::{Notify, Track, Vip, VipAddress};
pub use vrrp::Vrrp;
pub use words::{Active, Announce, Facility, MysqlLogin, SpreadBy};

/// The priority of the node whose own address the VIP is (VRRP's address owner).
pub const ADDRESS_OWNER: u8 = 255;

/// The largest number of nodes in a cluster, witnesses included.
pub const MAX_NODES: usize = 64;

/// The largest accepted number of virtual IPs, and of their addresses together.
pub const MAX_VIPS: usize = 500;
/// See [`MAX_VIPS`].
pub const MAX_VIP_ADDRESSES: usize = 1000;

/// The largest accepted number of backends in all services together. Gossip carries a verdict on
/// each.
pub const MAX_BACKENDS: usize = 10_000;
/// The largest accepted number of `[[check]]` tables. Gossip carries a result of each.
pub const MAX_CHECKS: usize = 1000;

/// The largest accepted number of ports in all ranges of a file together. Each is a socket for each
/// worker.
pub const MAX_RANGE_PORTS: usize = 1024;

/// The largest accepted file in bytes.
pub const LARGEST_FILE: usize = 1 << 20;

/// Validates the text of a configuration file. `file` is its name in messages.
///
/// Only the text is validated, never the host or the secret. Returns the configuration with its
/// warnings, or all mistakes.
pub fn parse(text: &str, file: &str) -> Result<(Config, Vec<Lint>), Problems> {
    if text.len() > LARGEST_FILE {
        return Err(too_large(file));
    }
    let mut findings = report::Findings::new(text);
    let shape = file::read(text, &mut findings);
    let config = resolve::resolve(&shape, &mut findings);
    if !findings.any() {
        lints::lint(&shape, &config, &mut findings);
    }
    let lints = findings.finish(file)?;
    Ok((config, lints))
}

fn too_large(file: &str) -> Problems {
    let message = format!("the file has more than {LARGEST_FILE} bytes");
    Problems::one(file, 1, 1, &message, "check that this is the right file")
}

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
    /// Names of the services with `enabled = false`. The status shows them, nothing else uses them.
    pub disabled_services: Vec<String>,
    /// All options as text, for the digest and for the difference to another configuration.
    pub(crate) values: changes::Values,
}

impl Config {
    /// The addresses of all VIPs.
    pub fn vip_addresses(&self) -> Vec<IpAddr> {
        self.vips.iter().flat_map(Vip::ips).collect()
    }

    /// The names of the interfaces that have VIPs on the node `node`.
    pub fn vip_interfaces(&self, node: &str) -> BTreeSet<String> {
        let interfaces = self.vips.iter().filter_map(|vip| vip.interface.on(node));
        interfaces.cloned().collect()
    }

    /// The services with `forward = "kernel"`.
    pub fn forwarded_services(&self) -> impl Iterator<Item = &Service> {
        self.services
            .iter()
            .filter(|service| service.forward == Forward::Kernel)
    }

    /// The client certificates of all checks.
    pub fn client_certificates(&mut self) -> impl Iterator<Item = &mut ClientCertificate> {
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
        of_checks
            .chain(backends.map(|backend| &mut backend.check))
            .filter_map(|check| check.tls.certificate.as_mut())
    }

    /// The position of a tracked service in `services`, or of a tracked check in `checks`.
    pub fn position(&self, tracked: Tracked) -> Option<usize> {
        match tracked {
            Tracked::Service(id) => self.services.iter().position(|service| service.id == id),
            Tracked::Check(id) => self.checks.iter().position(|check| check.id == id),
        }
    }
}

/// `[cluster]`
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cluster {
    /// The cluster's name.
    pub name: String,
    /// Nodes to contact first.
    pub seeds: Vec<Endpoint>,
    /// The file with the shared secret.
    pub secret_file: PathBuf,
    /// `quorum = "majority"`: a holder needs the votes of more than half of `nodes`.
    pub needs_majority: bool,
    /// Names of nodes that only vote.
    pub witness: Vec<String>,
    /// How long a daemon may be silent while its kernel answers.
    pub hang_timeout: Duration,
    /// Addresses of nodes by name.
    pub nodes: BTreeMap<String, IpAddr>,
}

impl Cluster {
    /// Whether `cluster.witness` lists the node `name`.
    pub fn is_witness(&self, name: &str) -> bool {
        self.witness.iter().any(|witness| witness == name)
    }

    /// The addresses in `nodes`, and the addresses or names in `seeds`.
    pub fn hosts(&self) -> impl Iterator<Item = String> {
        self.nodes
            .values()
            .map(IpAddr::to_string)
            .chain(self.seeds.iter().map(Endpoint::host))
    }

    /// Whether the file shows that `ip` is an address of a node.
    fn has_node_at(&self, ip: IpAddr) -> bool {
        let mut seeds = self.seeds.iter().filter_map(Endpoint::known);
        ip.is_loopback()
            || self.nodes.values().any(|node| *node == ip)
            || seeds.any(|seed| seed.ip() == ip)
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

/// `metrics.detail`
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Detail {
    /// All series on every node.
    #[default]
    Full,
    /// All series on nodes that hold a VIP; only health checks on the others.
    Holder,
    /// No series per backend.
    Aggregate,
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

/// A value for all nodes, with other values for named nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PerNode<T> {
    /// The value on nodes that `nodes` doesn't name; `None` if the option has no default.
    pub default: Option<T>,
    /// Values by node name.
    pub nodes: BTreeMap<String, T>,
}

impl<T> PerNode<T> {
    /// One value for every node.
    pub fn all(value: T) -> Self {
        Self {
            default: Some(value),
            nodes: BTreeMap::new(),
        }
    }

    /// The value on the node with this name.
    pub fn on(&self, name: &str) -> Option<&T> {
        self.nodes.get(name).or(self.default.as_ref())
    }

    /// The value on the node with this name, for an option that has a default in the table or
    /// counts as zero without one.
    pub fn value_on(&self, name: &str) -> T
    where
        T: Copy + Default,
    {
        self.on(name).copied().unwrap_or_default()
    }
}

/// A host and port.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Endpoint {
    /// An IP address.
    Address(SocketAddr),
    /// A host name, which is resolved at run time.
    Name(String, u16),
    /// The name of SRV records, which have hosts and ports. Only for backends.
    Service(String),
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(address) => address.fmt(f),
            Self::Name(name, port) => write!(f, "{name}:{port}"),
            Self::Service(name) => f.write_str(name),
        }
    }
}

impl Endpoint {
    /// The address, unless it is a name.
    pub fn known(&self) -> Option<SocketAddr> {
        match self {
            Self::Address(address) => Some(*address),
            Self::Name(..) | Self::Service(_) => None,
        }
    }

    /// The name or address without the port.
    pub fn host(&self) -> String {
        match self {
            Self::Address(address) => address.ip().to_string(),
            Self::Name(name, _) => name.clone(),
            // `_postgresql._tcp.example.net` is a service of `example.net`.
            Self::Service(name) => name.splitn(3, '.').last().unwrap_or(name).to_owned(),
        }
    }
}

/// A setting of a network interface as `sysctl` accepts it: `net.ipv4.conf.eth1.forwarding`.
/// `version` is `ipv4` or `ipv6`.
pub fn interface_setting(version: &str, interface: &str, key: &str) -> String {
    // Between dots, a name with a dot would be two names.
    let separator = if interface.contains('.') { "/" } else { "." };
    ["net", version, "conf", interface, key].join(separator)
}
