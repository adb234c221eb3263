//! Services, and the mistakes that concern several of their options.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use chinthe_core::Balance;
use chinthe_core::ServiceId;
use chinthe_wire::service_id;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::backends::{Family, backends};
use super::file::{At, Section};
use super::options::{self as key, Setting};
use super::report::{Findings, shown};
use super::resolve::Unique;
use super::vips::positioned_addresses;
use super::words::{OpenConnections, Word};
use super::{Admin, Backend, Cluster, Endpoint, SharedPort};

/// `[[service]]`
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Service {
    /// The hash of the name.
    pub id: ServiceId,
    /// The name in `track`, metrics and commands.
    pub name: String,
    /// At least one address with its port.
    pub listen: Vec<SocketAddr>,
    /// The addresses of `listen` that the proxy serves without a socket there.
    pub shared_ports: Vec<SharedPort>,
    /// The addresses on which the proxy listens: none with `forward = "kernel"`, and other ones for
    /// [`SharedPort`]s.
    pub listeners: Vec<SocketAddr>,
    /// Whether backends get each client at the port that it has used.
    pub keep_port: bool,
    /// Whether other nodes connect to it as clients do.
    pub path_check: bool,
    /// Whether its backends send anything to their clients.
    pub replies: bool,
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
    /// Whether open connections to a backup are closed when another backend replaces it.
    pub close_when_backend_returns: bool,
    /// Clients from other networks are refused; empty for none.
    pub allow: Vec<IpNet>,
    /// Clients from these networks are refused.
    pub deny: Vec<IpNet>,
    /// Clients from these networks must send a PROXY header.
    pub accept_proxy: Vec<IpNet>,
    /// Time without data until TCP looks for the other side.
    pub keepalive: Duration,
    /// How long open connections may continue on a node that has released their VIP.
    pub drain_timeout: Duration,
    /// Whether finished connections are logged.
    pub log: ConnectionLog,
    /// Timeouts of its connections.
    pub timeout: Timeouts,
    /// Whether `timeout.client` or `timeout.server` differs from its default. Otherwise the kernel
    /// uses its own timeouts.
    pub has_idle_timeout: bool,
    /// The backends in the file's order; may be empty.
    pub backends: Vec<Backend>,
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
    pub fn as_str(self) -> &'static str {
        self.word()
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
    /// The kernel, only for TCP. Other nodes continue the connections.
    Kernel,
}

/// `service.log`
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ConnectionLog {
    /// No lines.
    #[default]
    None,
    /// A line with named fields for each finished connection.
    Connections,
    /// A line for each finished connection in `HAProxy`'s format.
    Tcplog,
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

pub(super) fn service(section: &Section, findings: &mut Findings<'_>) -> Service {
    let name = section.get(key::SERVICE_NAME);
    let timeout = section.section(key::SERVICE_TIMEOUT);
    let listen: Vec<SocketAddr> = listeners(section).map(|at| at.value).collect();
    let mut backends = backends(section, findings);
    if forward(section) == Forward::Kernel {
        prefer_family_of(&listen, &mut backends);
    }
    Service {
        id: service_id(&name),
        name,
        listen,
        shared_ports: Vec::new(),
        listeners: Vec::new(),
        keep_port: section.get(key::SERVICE_KEEP_PORT),
        path_check: section.get(key::SERVICE_PATH_CHECK),
        replies: section.get(key::SERVICE_REPLIES),
        transport: section.get(key::SERVICE_PROTOCOL),
        forward: forward(section),
        balance: section.get(key::SERVICE_BALANCE),
        max_connections: section.get(key::SERVICE_MAX_CONNECTIONS),
        max_connections_per_source: section.get(key::SERVICE_MAX_CONNECTIONS_PER_SOURCE),
        max_rate_per_source: section.get(key::SERVICE_MAX_RATE_PER_SOURCE),
        close_when_backend_down: section.get(key::SERVICE_WHEN_BACKEND_DOWN)
            == OpenConnections::Close,
        close_when_backend_returns: section.get(key::SERVICE_WHEN_BACKEND_RETURNS)
            == OpenConnections::Close,
        allow: section.get(key::SERVICE_ALLOW),
        deny: section.get(key::SERVICE_DENY),
        accept_proxy: section.get(key::SERVICE_ACCEPT_PROXY),
        keepalive: section.get(key::SERVICE_KEEPALIVE),
        drain_timeout: section.get(key::SERVICE_DRAIN_TIMEOUT),
        log: section.get(key::SERVICE_LOG),
        timeout: Timeouts {
            connect: timeout.get(key::SERVICE_TIMEOUT_CONNECT),
            client: timeout.get(key::SERVICE_TIMEOUT_CLIENT),
            server: timeout.get(key::SERVICE_TIMEOUT_SERVER),
            queue: timeout.get(key::SERVICE_TIMEOUT_QUEUE),
        },
        has_idle_timeout: !timeout.is_default(key::SERVICE_TIMEOUT_CLIENT)
            || !timeout.is_default(key::SERVICE_TIMEOUT_SERVER),
        backends,
    }
}

/// The kernel doesn't forward from one IP version to the other. An address of the other family
/// would count its backend as up, and so keep the clients from the backup.
fn prefer_family_of(listen: &[SocketAddr], backends: &mut [Backend]) {
    let family = match listen.iter().filter(|address| address.is_ipv4()).count() {
        0 => Family::PreferIpv6,
        count if count == listen.len() => Family::PreferIpv4,
        _ => return,
    };
    for backend in backends
        .iter_mut()
        .filter(|backend| backend.family == Family::Any)
    {
        backend.family = family;
    }
}

/// The kernel forwards only TCP. A UDP service with `forward = "kernel"` is valid, and gets a
/// warning.
fn forward(service: &Section) -> Forward {
    match service.get(key::SERVICE_PROTOCOL) {
        Transport::Tcp => service.get(key::SERVICE_FORWARD),
        Transport::Udp => Forward::Proxy,
    }
}

/// The `[[service]]` tables of [`Config::services`](super::Config::services), in the same order.
pub(super) fn enabled_services(file: &Section) -> impl Iterator<Item = &Section> {
    file.sections(key::SERVICE)
        .iter()
        .filter(|section| section.get(key::SERVICE_ENABLED))
}

fn listeners(section: &Section) -> impl Iterator<Item = At<SocketAddr>> {
    let ranges = section.list_at(key::SERVICE_LISTEN).into_iter();
    ranges.flat_map(|at| {
        at.value.addresses().map(move |value| At {
            value,
            span: at.span.clone(),
        })
    })
}

const NOT_COUNTED: &str = "the kernel doesn't count connections before it forwards them";
const CLIENT_DECIDES: &str = "the client decides how long it tries to connect";
const REMOVE_ONE: &str = "remove one of them";

/// Options that only the proxy has, with the reason.
const PROXY_ONLY: &[(&Setting, &str)] = &[
    (key::SERVICE_MAX_CONNECTIONS.setting, NOT_COUNTED),
    (key::SERVICE_MAX_CONNECTIONS_PER_SOURCE.setting, NOT_COUNTED),
    (key::SERVICE_MAX_RATE_PER_SOURCE.setting, NOT_COUNTED),
    (
        key::SERVICE_SHARE_PORT.setting,
        "the kernel needs no port of its own",
    ),
    (key::SERVICE_ALLOW.setting, "use the host's firewall"),
    (key::SERVICE_DENY.setting, "use the host's firewall"),
    (
        key::SERVICE_ACCEPT_PROXY.setting,
        "the kernel removes nothing from connections",
    ),
    (
        key::SERVICE_SEND_PROXY.setting,
        "the kernel adds nothing to connections",
    ),
    (
        key::SERVICE_KEEPALIVE.setting,
        "the kernel adds nothing to connections",
    ),
    (
        key::SERVICE_DRAIN_TIMEOUT.setting,
        "the new holder of the virtual IP continues all connections",
    ),
    (
        key::SERVICE_LOG.setting,
        "the kernel doesn't report finished connections",
    ),
    (key::SERVICE_TIMEOUT_CONNECT.setting, CLIENT_DECIDES),
    (key::SERVICE_TIMEOUT_QUEUE.setting, CLIENT_DECIDES),
    (key::SERVICE_BACKEND_MAX_CONNECTIONS.setting, NOT_COUNTED),
    (
        key::SERVICE_BACKEND_SEND_PROXY.setting,
        "the kernel adds nothing to the data",
    ),
];

/// Whether a service may have a backend with the same IP version as a listener. The addresses of
/// names aren't known yet.
fn has_backend(service: &Section, listener: SocketAddr) -> bool {
    let backends = service.sections(key::SERVICE_BACKEND);
    let fits = |backend: &Section| match backend
        .get_at(key::SERVICE_BACKEND_ADDRESS)
        .map(|at| at.value)
    {
        Some(Endpoint::Address(address)) => address.is_ipv4() == listener.is_ipv4(),
        _ => true,
    };
    backends.is_empty() || backends.iter().any(fits)
}

/// Whether the file shows that a backend runs on a node of the cluster.
fn is_on_node(backend: &Section, cluster: &Cluster) -> bool {
    let address = backend
        .get_at(key::SERVICE_BACKEND_ADDRESS)
        .and_then(|at| at.value.known());
    address.is_some_and(|address| cluster.has_node_at(address.ip()))
}

/// Reports options that the kernel can't carry out, and addresses that it doesn't forward.
pub(super) fn check_forwarding(file: &Section, cluster: &Cluster, findings: &mut Findings<'_>) {
    let vips: Vec<IpAddr> = file
        .sections(key::VIP)
        .iter()
        .flat_map(positioned_addresses)
        .map(|address| address.value.ip)
        .collect();
    let has_vip = |listen: SocketAddr| vips.iter().any(|vip| includes(listen.ip(), *vip));
    let is_kernel = |service: &&Section| forward(service) == Forward::Kernel;
    for service in enabled_services(file) {
        if service.get(key::SERVICE_PROTOCOL) != Transport::Udp {
            continue;
        }
        let own = [
            (service, key::SERVICE_ACCEPT_PROXY.setting),
            (service, key::SERVICE_SEND_PROXY.setting),
        ];
        let backends = service
            .sections(key::SERVICE_BACKEND)
            .iter()
            .map(|backend| (backend, key::SERVICE_BACKEND_SEND_PROXY.setting));
        for (section, key) in own
            .into_iter()
            .chain(backends)
            .filter(|(section, key)| section.mentions(*key))
        {
            let message = format!(
                "`{key}` excludes `protocol = \"udp\"`: only connections have a PROXY header"
            );
            findings.problem(&section.span_of(key), message, REMOVE_ONE);
        }
    }
    for service in enabled_services(file).filter(is_kernel) {
        let backends = service.sections(key::SERVICE_BACKEND);
        let own = [
            ("service", service),
            ("service.timeout", service.section(key::SERVICE_TIMEOUT)),
        ];
        for (table, section) in own
            .into_iter()
            .chain(backends.iter().map(|backend| ("backend", backend)))
        {
            for &(key, reason) in PROXY_ONLY.iter().filter(|(key, _)| section.mentions(*key)) {
                let message = format!("`{table}.{key}` excludes `forward = \"kernel\"`: {reason}");
                findings.problem(&section.span_of(key), message, REMOVE_ONE);
            }
        }
        let ranges = service
            .list_at(key::SERVICE_LISTEN)
            .into_iter()
            .filter(|at| at.value.is_range());
        let kept = service
            .get_at(key::SERVICE_KEEP_PORT)
            .filter(|at| at.value)
            .map(|at| ("`keep_port`", at.span));
        for (what, span) in ranges.map(|at| ("a range of ports", at.span)).chain(kept) {
            let message = format!(
                "{what} excludes `forward = \"kernel\"`: the kernel's rules lead from one port to one port"
            );
            findings.problem(
                &span,
                message,
                "write a service for each port, or use `forward = \"proxy\"`",
            );
        }
        for key in [
            key::SERVICE_WHEN_BACKEND_DOWN,
            key::SERVICE_WHEN_BACKEND_RETURNS,
        ] {
            if service.get(key) == OpenConnections::Close {
                let message = format!(
                    "`{} = \"close\"` excludes `forward = \"kernel\"`: the kernel can't close connections",
                    key.setting
                );
                findings.problem(&service.span_of(key), message, REMOVE_ONE);
            }
        }
        if !service.get(key::SERVICE_BALANCE).follows_cycle() {
            let message = "`forward = \"kernel\"` needs `balance = \"roundrobin\"`: the kernel knows no other";
            findings.problem(&service.span_of(key::SERVICE_BALANCE), message, REMOVE_ONE);
        }
        for backend in backends
            .iter()
            .filter(|backend| is_on_node(backend, cluster))
        {
            let message = "`backend.address`: the backend is on a node, whose kernel can't have both its connections and their copies";
            let hint = "move it to another machine, or use `forward = \"proxy\"`";
            findings.problem(
                &backend.span_of(key::SERVICE_BACKEND_ADDRESS),
                message,
                hint,
            );
        }
        for listener in listeners(service).filter(|listener| !has_backend(service, listener.value))
        {
            let version = if listener.value.is_ipv4() {
                "IPv4"
            } else {
                "IPv6"
            };
            let message = format!(
                "`service.listen`: no backend has an {version} address, and the kernel doesn't forward from one IP version to the other"
            );
            let hint = "remove the address, or use `forward = \"proxy\"`";
            findings.problem(&listener.span, message, hint);
        }
        for listener in listeners(service).filter(|listener| !has_vip(listener.value)) {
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
                "add a `[[vip]]`, or use `forward = \"proxy\"`",
            );
        }
    }
}

/// Whether a listener at `listen` gets the clients of the address `ip`.
pub(super) fn includes(listen: IpAddr, ip: IpAddr) -> bool {
    listen == ip || listen.is_unspecified() && listen.is_ipv4() == ip.is_ipv4()
}

/// Reports addresses that two services, or a service and the admin server, have.
pub(super) fn unique_listeners(file: &Section, admin: &Admin, findings: &mut Findings<'_>) {
    let mut listening = Unique::new("listening address");
    for service in enabled_services(file) {
        let is_udp = service.get(key::SERVICE_PROTOCOL) == Transport::Udp;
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
                let message = format!(
                    "`service.listen`: {} is also `admin.{option}`",
                    shown(&at.value.to_string())
                );
                findings.problem(&at.span, message, "use another port for one of them");
            }
        }
    }
}

fn overlap(a: SocketAddr, b: SocketAddr) -> bool {
    let any = a.ip().is_unspecified() || b.ip().is_unspecified();
    a.port() == b.port() && a.is_ipv4() == b.is_ipv4() && (any || a.ip() == b.ip())
}
