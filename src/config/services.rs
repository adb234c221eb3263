//! Services and their backends, and the mistakes that concern several of their options.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use chinthe_core::{BackendId, ServiceId};
use chinthe_wire::{backend_id, service_id};
use serde::{Deserialize, Serialize};

use super::file::{At, Section};
use super::health_check::health_check;
use super::ports::Ports;
use super::report::{Findings, shown};
use super::resolve::{Unique, enabled_services, listeners, positioned_addresses, size};
use super::{Admin, Endpoint, HealthCheck};

/// `[[service]]`
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Service {
    /// The hash of the name.
    pub id: ServiceId,
    /// The name in `track`, metrics and commands.
    pub name: String,
    /// At least one address with its port.
    pub listen: Vec<SocketAddr>,
    /// Whether backends get each client at the port that it has used.
    pub keep_port: bool,
    /// What clients speak.
    pub transport: Transport,
    /// Who forwards its connections.
    pub forward: Forward,
    /// How connections are distributed.
    pub balance: Balance,
    /// Open client connections; `None` for no limit of its own.
    pub max_connections: Option<usize>,
    /// Open connections of one client; `None` for no limit.
    pub max_connections_per_source: Option<usize>,
    /// `max_rate_per_source`, per second
    pub max_rate_per_source: Option<usize>,
    /// Whether open connections are closed when their backend goes down.
    pub close_when_backend_down: bool,
    /// Clients from other networks are refused; empty for none.
    pub allow: Vec<Network>,
    /// Clients from these networks must send a PROXY header.
    pub accept_proxy: Vec<Network>,
    /// Time without data until TCP looks for the other side.
    pub keepalive: Duration,
    /// How long open connections may continue on a node that has released their VIP.
    pub drain_timeout: Duration,
    /// Whether its finished connections are logged.
    pub log: ConnectionLog,
    /// Timeouts of its connections.
    pub timeout: Timeouts,
    /// The backends in the file's order; may be empty.
    pub backends: Vec<Backend>,
}

impl Service {
    /// The addresses on which the proxy listens.
    pub fn listeners(&self) -> &[SocketAddr] {
        match self.forward {
            Forward::Proxy => &self.listen,
            Forward::Kernel => &[],
        }
    }
}

/// `service.protocol`
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Transport {
    /// Connections.
    Tcp,
    /// Datagrams. Those of one client address and port go to the same backend.
    Udp,
}

impl Transport {
    /// The word in the file.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
        }
    }

    /// The number in IP packets.
    pub const fn number(self) -> u8 {
        match self {
            Self::Tcp => 6,
            Self::Udp => 17,
        }
    }
}

/// `service.forward`
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Forward {
    /// The proxy in this program.
    Proxy,
    /// The kernel. Other nodes continue the connections.
    Kernel,
}

/// `service.balance`
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Balance {
    /// In turn, by weight.
    #[default]
    RoundRobin,
    /// To the backend with the fewest open connections for its weight.
    LeastConnections,
    /// Those of one client address to the same backend.
    Source,
    /// To the first backend that has not reached its limit.
    First,
    /// To the better one of two random backends.
    Random,
}

impl Balance {
    /// Whether it compares the backends' open connections.
    pub const fn compares_connections(self) -> bool {
        matches!(self, Self::LeastConnections | Self::Random)
    }
}

/// `service.log`
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ConnectionLog {
    /// No lines.
    #[default]
    None,
    /// A line with named fields for each finished connection.
    Connections,
    /// The same in `HAProxy`'s format.
    Tcplog,
}

/// `service.send_proxy`: the version of the PROXY protocol
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProxyHeader {
    /// A line of text.
    V1,
    /// A binary header.
    V2,
}

/// An IP network.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Network {
    /// Any address in it.
    pub ip: IpAddr,
    /// The prefix length: 0 to 32, or to 128.
    pub prefix: u8,
}

impl Network {
    /// Whether an address belongs to it.
    pub fn contains(&self, address: IpAddr) -> bool {
        let is_same = |difference: u128, length: u8| {
            difference.checked_shr(u32::from(length - self.prefix)).unwrap_or(0) == 0
        };
        match (self.ip, address) {
            (IpAddr::V4(own), IpAddr::V4(other)) => is_same((own.to_bits() ^ other.to_bits()).into(), 32),
            (IpAddr::V6(own), IpAddr::V6(other)) => is_same(own.to_bits() ^ other.to_bits(), 128),
            _ => false,
        }
    }
}

impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.ip, self.prefix)
    }
}

/// `service.timeout`
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timeouts {
    /// For one attempt to connect to a backend.
    pub connect: Duration,
    /// Inactivity while the proxy waits for the client.
    pub client: Duration,
    /// Inactivity while the proxy waits for the backend.
    pub server: Duration,
    /// How long clients wait while no backend is usable.
    pub queue: Duration,
}

/// `[[service.backend]]`
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Backend {
    /// The hash of the service's name and the backend's.
    pub id: BackendId,
    /// The name, unique within the service.
    pub name: String,
    /// Host and port.
    pub address: Endpoint,
    /// The share of new connections, 0 to 256; 0 for none.
    pub weight: u16,
    /// Whether it is used only while no other backend is usable.
    pub backup: bool,
    /// Open connections from one node; `None` for no limit.
    pub max_connections: Option<usize>,
    /// The header that tells the backend the client's address.
    pub proxy_header: Option<ProxyHeader>,
    /// Its health check.
    pub check: HealthCheck,
}

pub(super) fn service(section: &Section, findings: &mut Findings<'_>) -> Service {
    let absent = Section::default();
    let timeout = section.section("timeout").unwrap_or(&absent);
    let check = health_check(section, None, findings);
    let mut backends = Unique::new("backend");
    for backend in section.sections("backend") {
        if let Some(name) = backend.get_at::<String>("name") {
            backends.see(name.value, &name.span, findings);
        }
    }
    let name: String = section.get("name").unwrap_or_default();
    Service {
        id: service_id(&name),
        name,
        listen: listeners(section).map(|at| at.value).collect(),
        keep_port: section.get("keep_port").unwrap_or_default(),
        transport: match section.get::<String>("protocol").as_deref() {
            Some("udp") => Transport::Udp,
            _ => Transport::Tcp,
        },
        forward: match section.get::<String>("forward").as_deref() {
            Some("kernel") => Forward::Kernel,
            _ => Forward::Proxy,
        },
        balance: match section.get::<String>("balance").as_deref() {
            Some("leastconn") => Balance::LeastConnections,
            Some("source") => Balance::Source,
            Some("first") => Balance::First,
            Some("random") => Balance::Random,
            _ => Balance::RoundRobin,
        },
        max_connections: size(section, "max_connections"),
        max_connections_per_source: size(section, "max_connections_per_source"),
        max_rate_per_source: size(section, "max_rate_per_source"),
        close_when_backend_down: section.get::<String>("when_backend_down").as_deref() == Some("close"),
        allow: section.list::<Network>("allow").into_iter().map(|at| at.value).collect(),
        accept_proxy: section.list::<Network>("accept_proxy").into_iter().map(|at| at.value).collect(),
        keepalive: section.get("keepalive").unwrap_or_default(),
        drain_timeout: section.get("drain_timeout").unwrap_or_default(),
        log: match section.get::<String>("log").as_deref() {
            Some("connections") => ConnectionLog::Connections,
            Some("tcplog") => ConnectionLog::Tcplog,
            _ => ConnectionLog::None,
        },
        timeout: Timeouts {
            connect: timeout.get("connect").unwrap_or_default(),
            client: timeout.get("client").unwrap_or_default(),
            server: timeout.get("server").unwrap_or_default(),
            queue: timeout.get("queue").unwrap_or_default(),
        },
        backends: section
            .sections("backend")
            .iter()
            .map(|own| backend(own, (section, &check), proxy_header(section), findings))
            .collect(),
    }
}

/// `check` and `shared_header` are those of the service.
fn backend(
    section: &Section,
    check: (&Section, &HealthCheck),
    shared_header: Option<ProxyHeader>,
    findings: &mut Findings<'_>,
) -> Backend {
    let service: String = check.0.get("name").unwrap_or_default();
    let mut check = match section.section("check") {
        Some(own) => health_check(check.0, Some(own), findings),
        None => check.1.clone(),
    };
    let proxy_header = proxy_header(section).or(shared_header);
    check.proxy_header = proxy_header.filter(|_| check.port.is_none());
    let nowhere = Endpoint::Address(SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), 0));
    let name: String = section.get("name").unwrap_or_default();
    Backend {
        id: backend_id(&service, &name),
        name,
        address: section.get("address").unwrap_or(nowhere),
        weight: section.get::<i64>("weight").and_then(|w| u16::try_from(w).ok()).unwrap_or_default(),
        backup: section.get("backup").unwrap_or_default(),
        max_connections: size(section, "max_connections"),
        proxy_header,
        check,
    }
}

fn proxy_header(section: &Section) -> Option<ProxyHeader> {
    section
        .get::<String>("send_proxy")
        .map(|word| if word == "v1" { ProxyHeader::V1 } else { ProxyHeader::V2 })
}

/// Options that only the proxy has, with the reason.
const PROXY_ONLY: &[(&str, &str)] = &[
    ("max_connections", "the kernel doesn't count connections before it forwards them"),
    ("max_connections_per_source", "the kernel doesn't count connections before it forwards them"),
    ("max_rate_per_source", "the kernel doesn't count connections before it forwards them"),
    ("allow", "use the host's firewall"),
    ("accept_proxy", "the kernel removes nothing from connections"),
    ("send_proxy", "the kernel adds nothing to connections"),
    ("keepalive", "the kernel adds nothing to connections"),
    ("drain_timeout", "the new holder of the virtual IP continues all connections"),
    ("log", "the kernel doesn't report finished connections"),
    ("timeout", "the kernel has its own timeouts for connections"),
];

/// Whether a service may have a backend with the same IP version as a listener. The addresses of names aren't known yet.
fn has_backend(service: &Section, listener: SocketAddr) -> bool {
    let backends = service.sections("backend");
    let fits = |backend: &Section| match backend.get("address") {
        Some(Endpoint::Address(address)) => address.is_ipv4() == listener.is_ipv4(),
        _ => true,
    };
    backends.is_empty() || backends.iter().any(fits)
}

/// Whether the file shows that a backend runs on a node of the cluster.
fn is_on_node(backend: &Section, file: &Section) -> bool {
    let (Some(Endpoint::Address(address)), Some(cluster)) = (backend.get("address"), file.section("cluster"))
    else {
        return false;
    };
    let (ip, (_, nodes), seeds) =
        (address.ip(), cluster.nodes::<IpAddr>("nodes"), cluster.list::<Endpoint>("seeds"));
    ip.is_loopback()
        || nodes.iter().any(|(_, node)| node.value == ip)
        || seeds.iter().any(|seed| matches!(seed.value, Endpoint::Address(seed) if seed.ip() == ip))
}

/// Reports options that the kernel can't carry out, and addresses that it doesn't forward.
pub(super) fn check_forwarding(file: &Section, findings: &mut Findings<'_>) {
    let vips: Vec<IpAddr> =
        file.sections("vip").iter().flat_map(positioned_addresses).map(|address| address.value.ip).collect();
    for service in enabled_services(file) {
        let is = |key, word| service.get::<String>(key).as_deref() == Some(word);
        if !is("protocol", "udp") || is("forward", "kernel") {
            continue;
        }
        for section in std::iter::once(service).chain(service.sections("backend")) {
            for key in ["accept_proxy", "send_proxy"].into_iter().filter(|key| section.mentions(key)) {
                let message =
                    format!("`{key}` excludes `protocol = \"udp\"`: only connections have a PROXY header");
                findings.problem(&section.span_of(key), message, "remove one of them".to_owned());
            }
        }
    }
    let is_kernel = |service: &&Section| service.get::<String>("forward").as_deref() == Some("kernel");
    for service in enabled_services(file).filter(is_kernel) {
        for (key, reason) in PROXY_ONLY.iter().filter(|(key, _)| service.mentions(key)) {
            let message = format!("`service.{key}` excludes `forward = \"kernel\"`: {reason}");
            findings.problem(&service.span_of(key), message, "remove one of them".to_owned());
        }
        let ranges = service.list::<Ports>("listen").into_iter().filter(|at| at.value.is_range());
        let kept =
            service.get_at::<bool>("keep_port").filter(|at| at.value).map(|at| ("`keep_port`", at.span));
        for (what, span) in ranges.map(|at| ("a range of ports", at.span)).chain(kept) {
            let message = format!(
                "{what} excludes `forward = \"kernel\"`: the kernel's rules lead from one port to one port"
            );
            findings.problem(
                &span,
                message,
                "write a service for each port, or use `forward = \"proxy\"`".to_owned(),
            );
        }
        if service.get::<String>("when_backend_down").as_deref() == Some("close") {
            let message = "`when_backend_down = \"close\"` excludes `forward = \"kernel\"`: the kernel can't close connections";
            findings.problem(
                &service.span_of("when_backend_down"),
                message.into(),
                "remove one of them".to_owned(),
            );
        }
        if service.get::<String>("balance").is_some_and(|balance| balance != "roundrobin") {
            let message =
                "`forward = \"kernel\"` needs `balance = \"roundrobin\"`: the kernel knows no other";
            findings.problem(&service.span_of("balance"), message.into(), "remove one of them".to_owned());
        }
        for (key, reason) in [
            ("max_connections", "the kernel doesn't count connections before it forwards them"),
            ("send_proxy", "the kernel adds nothing to the data"),
        ] {
            for backend in service.sections("backend").iter().filter(|backend| backend.mentions(key)) {
                let message = format!("`backend.{key}` excludes `forward = \"kernel\"`: {reason}");
                findings.problem(&backend.span_of(key), message, "remove one of them".to_owned());
            }
        }
        for backend in service.sections("backend").iter().filter(|backend| is_on_node(backend, file)) {
            let message = "`backend.address`: the backend is on a node, whose kernel can't have both its connections and their copies";
            let hint = "move it to another machine, or use `forward = \"proxy\"`".to_owned();
            findings.problem(&backend.span_of("address"), message.into(), hint);
        }
        for listener in listeners(service).filter(|listener| !has_backend(service, listener.value)) {
            let version = if listener.value.is_ipv4() { "IPv4" } else { "IPv6" };
            let message = format!(
                "`service.listen`: no backend has an {version} address, and the kernel doesn't forward from one IP version to the other"
            );
            let hint = "remove the address, or use `forward = \"proxy\"`".to_owned();
            findings.problem(&listener.span, message, hint);
        }
        for listener in listeners(service).filter(|listener| !has_vip(listener, &vips)) {
            let ip = listener.value.ip();
            let missing = match ip {
                IpAddr::V4(_) if ip.is_unspecified() => "an IPv4 address".to_owned(),
                IpAddr::V6(_) if ip.is_unspecified() => "an IPv6 address".to_owned(),
                _ => format!("the address {}", shown(&ip.to_string())),
            };
            let message = format!(
                "`service.listen`: no virtual IP has {missing}, and the kernel forwards only from virtual IPs"
            );
            findings.problem(
                &listener.span,
                message,
                "add a `[[vip]]`, or use `forward = \"proxy\"`".to_owned(),
            );
        }
    }
}

fn has_vip(listener: &At<SocketAddr>, vips: &[IpAddr]) -> bool {
    let ip = listener.value.ip();
    vips.iter().any(|vip| ip == *vip || (ip.is_unspecified() && ip.is_ipv4() == vip.is_ipv4()))
}

/// Reports addresses that two services, or a service and the admin server, have.
pub(super) fn unique_listeners(file: &Section, admin: &Admin, findings: &mut Findings<'_>) {
    let mut listening = Unique::new("listening address");
    for service in enabled_services(file) {
        let is_udp = service.get::<String>("protocol").as_deref() == Some("udp");
        for at in listeners(service) {
            let protocol = if is_udp { "/udp" } else { "" };
            listening.see(format!("{}{protocol}", at.value), &at.span, findings);
            if is_udp {
                continue;
            }
            let on_node = admin
                .node_port
                .as_ref()
                .filter(|node| node.port == at.value.port() && at.value.ip().is_unspecified());
            let listen = admin.listen.filter(|admin| overlap(*admin, at.value));
            if let Some(option) = listen.map(|_| "listen").or(on_node.map(|_| "node_port")) {
                let message =
                    format!("`service.listen`: {} is also `admin.{option}`", shown(&at.value.to_string()));
                findings.problem(&at.span, message, "use another port for one of them".to_owned());
            }
        }
    }
}

fn overlap(a: SocketAddr, b: SocketAddr) -> bool {
    let any = a.ip().is_unspecified() || b.ip().is_unspecified();
    a.port() == b.port() && a.is_ipv4() == b.is_ipv4() && (any || a.ip() == b.ip())
}
