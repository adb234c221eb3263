//! The ports that the daemon opens: free, or used by the daemon of this node. And the ports of local
//! programs, which have to be in the host's network.

use std::io::{self, ErrorKind};
use std::net::{SocketAddr, SocketAddrV4};

use socket2::{Domain, Socket, Type};

use crate::tools::doctor::{Case, Finding, Topic};
use chinthe_daemon::reload::{PortState, PortUse, try_binding_ports};
use chinthe_privileged::probes::ports_with_foreign_dnat;
use chinthe_wire::beacon;

pub(in crate::tools::doctor) fn check(case: &Case) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut add = |address: SocketAddr, purpose: &str, bound| {
        findings.push(judge(case, &format!("{address}{purpose}"), address, bound));
    };
    for port in try_binding_ports(&case.config, &case.identity, case.baseline.as_ref()) {
        let purpose = match port.purpose {
            PortUse::Peers => "/udp, for the other nodes",
            PortUse::Admin => ", `admin.listen`",
            PortUse::NodePort => ", `admin.node_port`",
            PortUse::Service(name) => &format!(", service `{name}`"),
        };
        add(port.address, purpose, port.state);
    }
    if !case.config.vips.is_empty() {
        let group = SocketAddr::from(SocketAddrV4::new(beacon::GROUP, beacon::PORT));
        add(
            group,
            "/udp, for multicast advertisements",
            bind_shared(group).map(|()| PortState::Free),
        );
    }
    findings.extend(check_local_ports(case));
    findings
}

/// A connection behind a published port has no socket on the node, so the ring doesn't find it.
fn check_local_ports(case: &Case) -> Vec<Finding> {
    // Only root can read the rules. The check of the firewall reports that.
    let published = ports_with_foreign_dnat().unwrap_or_default();
    let mut findings = Vec::new();
    for vip in &case.config.vips {
        for port in &vip.local_ports {
            if published.iter().any(|ports| ports.contains(port)) {
                findings.push(Finding::warning(
                    format!(
                        "port {port} of `local_ports` of `{}` is a published port (DNAT): its connections can end when the VIP moves or its clients are spread anew over the nodes",
                        vip.name
                    ),
                    "give the container the host's network: `--network host`, or `hostNetwork: true`",
                ));
            }
        }
    }
    findings
}

/// Several nodes on one host share the port of the beacons.
fn bind_shared(address: SocketAddr) -> io::Result<()> {
    let socket = Socket::new(Domain::IPV4, Type::DGRAM, None)?;
    socket.set_reuse_address(true)?;
    socket.bind(&address.into())
}

fn judge(case: &Case, what: &str, address: SocketAddr, state: io::Result<PortState>) -> Finding {
    let error = match state {
        Ok(PortState::Free) => return Finding::ok(format!("port {what}: free")),
        Ok(PortState::Own) => {
            return Finding::ok(format!("port {what}: used by the running daemon"));
        }
        Ok(PortState::Privileged) => ErrorKind::PermissionDenied.into(),
        Err(error) => error,
    };
    match error.kind() {
        ErrorKind::AddrInUse if case.lacks_baseline() => Finding::skipped(
            format!("port {what}: in use, and the daemon doesn't report which ports it has"),
            format!(
                "`ss -lntup 'sport = :{}'` shows the program",
                address.port()
            ),
        ),
        ErrorKind::AddrInUse => Finding::error(
            format!("port {what}: in use by another program"),
            format!(
                "`ss -lntup 'sport = :{}'` shows the program",
                address.port()
            ),
        )
        .about(Topic::Stranger),
        ErrorKind::PermissionDenied => Finding::skipped(
            format!("port {what}: only root can find out whether it is free"),
            "run this command as root",
        ),
        ErrorKind::AddrNotAvailable => Finding::error(
            format!("port {what}: this host doesn't have the address"),
            "see `ip addr`",
        ),
        _ => Finding::error(format!("port {what}: {error}"), "see `ip addr`"),
    }
}
