//! Reads the services, and finds the mistakes that concern several of their options.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use chinthe_wire::service_id;

use super::backends::backends;
use super::lookups::{backend_addresses, enabled_services, positioned_addresses};
use super::unique::Unique;
use crate::errors::{Findings, shown};
use crate::file::{At, Section};
use crate::model::{
    Admin, Backend, Cluster, Family, Forward, OpenConnections, Service, Timeouts, Transport,
    includes,
};
use crate::options::{self as key, Setting};

pub(super) fn service(section: &Section, findings: &mut Findings<'_>) -> Service {
    let name = section.get(key::SERVICE_NAME);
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
        server_names: section.get(key::SERVICE_SERVER_NAMES),
        borrowed: BTreeSet::new(),
        keep_port: section.get(key::SERVICE_KEEP_PORT),
        path_check: section.get(key::SERVICE_PATH_CHECK),
        replies: section.get(key::SERVICE_REPLIES),
        transport: section.get(key::SERVICE_PROTOCOL),
        forward: forward(section),
        balance: section.get(key::SERVICE_BALANCE),
        rejoin: section.get(key::SERVICE_REJOIN),
        max_connections: section.get(key::SERVICE_MAX_CONNECTIONS),
        max_connections_per_source: section.get(key::SERVICE_MAX_CONNECTIONS_PER_SOURCE),
        max_rate_per_source: section.get(key::SERVICE_MAX_RATE_PER_SOURCE),
        min_backends: section.get(key::SERVICE_MIN_BACKENDS),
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
        timeout: timeouts(section),
        backends,
    }
}

/// The timeouts of a service, with the defaults of its protocol.
pub(super) fn timeouts(service: &Section) -> Timeouts {
    let timeout = service.section(key::SERVICE_TIMEOUT);
    let client = timeout.get(key::SERVICE_TIMEOUT_CLIENT);
    let server = timeout.get(key::SERVICE_TIMEOUT_SERVER);
    let default = match service.get(key::SERVICE_PROTOCOL) {
        Transport::Tcp => Timeouts::LONG_IDLE,
        Transport::Udp => Timeouts::SHORT_IDLE,
    };
    Timeouts {
        connect: timeout.get(key::SERVICE_TIMEOUT_CONNECT),
        client: client.unwrap_or(default),
        server: server.unwrap_or(default),
        client_before_data: client.is_none().then_some(Timeouts::SHORT_IDLE),
        server_before_data: server.is_none().then_some(Timeouts::SHORT_IDLE),
        queue: timeout.get(key::SERVICE_TIMEOUT_QUEUE),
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
    (
        key::SERVICE_SERVER_NAMES.setting,
        "the kernel chooses the backend before the client sends its name",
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
        key::SERVICE_BACKEND_REGISTER.setting,
        "the kernel forwards only to addresses that the file names",
    ),
    (
        key::SERVICE_BACKEND_SEND_PROXY.setting,
        "the kernel adds nothing to the data",
    ),
];

/// Whether a service may have a backend with the same IP version as a listener. The addresses of
/// names aren't known yet.
fn has_backend(service: &Section, listener: SocketAddr) -> bool {
    let backends = service.sections(key::SERVICE_BACKEND);
    let fits = |backend: &Section| {
        let mut known = backend_addresses(backend)
            .filter_map(|at| at.value)
            .peekable();
        known.peek().is_none() || known.any(|address| address.is_ipv4() == listener.is_ipv4())
    };
    backends.is_empty() || backends.iter().any(fits)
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
        if service.mentions(key::SERVICE_SERVER_NAMES) {
            let message = "`server_names` excludes `protocol = \"udp\"`: only TLS over TCP is read";
            findings.problem(
                &service.span_of(key::SERVICE_SERVER_NAMES),
                message,
                REMOVE_ONE,
            );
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
        if !service.get(key::SERVICE_BALANCE).is_round_robin_cycle() {
            let message = "`forward = \"kernel\"` needs `balance = \"roundrobin\"`: the kernel knows no other";
            findings.problem(&service.span_of(key::SERVICE_BALANCE), message, REMOVE_ONE);
        }
        let addresses = backends.iter().flat_map(backend_addresses);
        for address in
            addresses.filter(|at| at.value.is_some_and(|at| cluster.has_node_at(at.ip())))
        {
            let message = "`backend.address`: the backend is on a node, whose kernel can't have both its connections and their copies";
            let hint = "move it to another machine, or use `forward = \"proxy\"`";
            findings.problem(&address.span, message, hint);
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

/// Reports addresses that two services without `server_names`, or a service and the admin server, have.
pub(super) fn unique_listeners(file: &Section, admin: &Admin, findings: &mut Findings<'_>) {
    let mut listening = Unique::new("listening address");
    for service in enabled_services(file) {
        let is_udp = service.get(key::SERVICE_PROTOCOL) == Transport::Udp;
        let has_names = service.mentions(key::SERVICE_SERVER_NAMES);
        let mut own = Unique::new("listening address");
        for at in listeners(service) {
            let protocol = if is_udp { "/udp" } else { "" };
            let seen = if has_names { &mut own } else { &mut listening };
            seen.see(format!("{}{protocol}", at.value), &at.span, findings);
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
