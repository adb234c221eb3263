//! Whether the host's firewall has the node's ports open.
//!
//! A host can't send itself a packet from outside. So this module follows the packets through the
//! [`Ruleset`], whichever program has written it. Only yes is `ok`; no is an error, and unknown a
//! note. The path checks of a running cluster find the remaining faults.

pub(super) mod admission;
mod commands;
pub(super) mod forwarding;
#[cfg(test)]
mod kernel_tests;
pub(super) mod packet;
pub(super) mod ruleset;
pub(super) mod sources;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use self::admission::{Obstacle, drops_all, obstacles};
use self::commands::{FrontEnds, Tool, list_ports};
use self::packet::{Answer, Packet, Source};
use self::ruleset::Ruleset;
use crate::tools::doctor::{Case, Finding, Level, Topic, commands_hint};
use chinthe_config::{Announce, CheckKind, Forward, HealthCheckKind, Service};
use chinthe_core::listening_addresses_at;
use chinthe_reload::Baseline;
use chinthe_report::status::{CheckedPath, PathError, PathFault, Problem, Status};
use chinthe_wire::{any_address, beacon, tunnel};

pub(super) fn check(case: &Case) -> Vec<Finding> {
    if !rustix::process::geteuid().is_root() {
        return vec![Finding::skipped(
            "only root can read the firewall",
            "run `sudo chinthe doctor`",
        )];
    }
    let front_ends = FrontEnds::find();
    let needed = needed_packets(case);
    let mut findings = judge(case.ruleset(), &front_ends, &needed, &case.identity.name);
    findings.extend(check_rules_for_nodes(case, &front_ends));
    let mut checked = Vec::new();
    for port in checked_ports(case) {
        if needed.iter().all(|packet| packet.port() != ("tcp", port)) {
            let listener = (any_address(case.identity.address), port).into();
            checked.extend(client_packets(case, "tcp", listener));
        }
    }
    for (packets, reason) in [
        (checked, "a `[[check]]` tests it, so clients may need it"),
        (
            pings(case),
            "without ping, two nodes can hold a VIP when their messages are lost",
        ),
    ] {
        for finding in judge(case.ruleset(), &front_ends, &packets, &case.identity.name) {
            if finding.level >= Level::Note {
                findings.push(Finding {
                    level: finding.level.min(Level::Warning),
                    message: format!("{}; {reason}", finding.message),
                    ..finding
                });
            }
        }
    }
    about_firewall(findings)
}

fn about_firewall(findings: Vec<Finding>) -> Vec<Finding> {
    let findings = findings.into_iter();
    findings
        .map(|finding| finding.about(Topic::Firewall))
        .collect()
}

/// The findings for the ports that the node didn't need `before` a reload.
pub(super) fn check_additions(case: &Case, before: &Status, baseline: &Baseline) -> Vec<Finding> {
    let mut added = needed_packets(case);
    let is_admin_port = |(protocol, port)| {
        let address = SocketAddr::new(case.identity.address, port);
        protocol == "tcp" && baseline.has_admin_port(address)
    };
    added.retain(|packet| !was_needed(before, packet.port()) && !is_admin_port(packet.port()));
    if added.is_empty() || !rustix::process::geteuid().is_root() {
        return Vec::new();
    }
    judge(
        case.ruleset(),
        &FrontEnds::find(),
        &added,
        &case.identity.name,
    )
}

/// Whether the input chains certainly drop each client of a proxied service.
pub(super) fn drops_all_clients(case: &Case, service: &Service) -> bool {
    let packets_to =
        |listener: &SocketAddr| client_packets(case, service.transport.as_str(), *listener);
    let packets: Vec<_> = service.listen.iter().flat_map(packets_to).collect();
    drops_all(case.ruleset(), &packets)
}

/// Whether the firewall of `node` admits the connections that begin with these packets. A host
/// without a firewall has no finding.
fn judge(
    ruleset: &Ruleset,
    front_ends: &FrontEnds,
    packets: &[Packet<'_>],
    node: &str,
) -> Vec<Finding> {
    let mut by_tool = BTreeMap::<Tool<'_>, Vec<Obstacle<'_>>>::new();
    for obstacle in packets.iter().flat_map(|packet| obstacles(ruleset, packet)) {
        by_tool
            .entry(front_ends.tool_for(ruleset, &obstacle))
            .or_default()
            .push(obstacle);
    }
    let mut findings = Vec::new();
    for (tool, all) in by_tool {
        let certain = all.iter().filter(|one| one.answer == Answer::No);
        let closed_ports: BTreeSet<_> = certain.map(|one| one.packet.port()).collect();
        let (closed, unknown): (Vec<_>, Vec<_>) = all
            .into_iter()
            .partition(|one| closed_ports.contains(&one.packet.port()));
        let hint = |purpose, obstacles| {
            commands_hint(purpose, &front_ends.commands(ruleset, tool, obstacles))
        };
        if !closed.is_empty() {
            let is_ipv6 = closed.iter().all(|one| one.packet.address().is_ipv6());
            let version = if is_ipv6 { "for IPv6, " } else { "" };
            let message = format!("{version}{tool} blocks {}", list_ports(&closed));
            let mut finding = Finding::error(message, hint("to open the ports", &closed));
            for one in &closed {
                if let Some(problem) = problem_of_closed_port(&one.packet, node) {
                    finding = finding.showing(problem, node);
                }
            }
            findings.push(finding);
        }
        if !unknown.is_empty() {
            let doubt = unknown.iter().find_map(|one| one.doubt);
            let reason = doubt
                .map(|rule| format!(": that depends on rule {} of `{}`", rule.number, rule.chain));
            let message = format!(
                "{tool} may block {}{}",
                list_ports(&unknown),
                reason.unwrap_or_default()
            );
            findings.push(Finding::note(
                message,
                hint(
                    "test the ports from a client. To open them for all sources",
                    &unknown,
                ),
            ));
        }
    }
    let mut tools = BTreeSet::new();
    for (name, chain) in &ruleset.chains {
        if chain.hook.as_deref() == Some("input")
            && (chain.drops_by_default || !chain.rules.is_empty())
        {
            tools.insert(front_ends.tool_for_chain(ruleset, name));
        }
    }
    if front_ends.default_zone.is_some() && !tools.contains(&Tool::Firewalld) {
        findings.push(Finding::skipped(
            "firewalld runs, but no program lists its rules",
            "install nftables",
        ));
    }
    if findings.is_empty() {
        let admits = |tool| Finding::ok(format!("{tool} admits each port of this node"));
        findings.extend(tools.into_iter().map(admits));
    }
    findings
}

/// The problem that a status has if the firewall of `node` drops this packet. `None` if the nodes can
/// do without it.
fn problem_of_closed_port(packet: &Packet<'_>, node: &str) -> Option<Problem> {
    match packet.port() {
        ("udp", chinthe_peers::PORT) => Some(Problem::OneWayTraffic {
            member: node.into(),
            sender: None,
        }),
        ("udp", beacon::PORT | tunnel::PORT) => None,
        (protocol, port) => Some(Problem::PathFails {
            fault: PathFault::Check {
                service: format!("{port}/{protocol}"),
                address: packet.address(),
                path: CheckedPath::Node {
                    member: node.into(),
                },
                error: PathError::Silent,
            },
        }),
    }
}

/// Warns if ufw admits all packets of other nodes. Their path checks then pass at a port that is
/// closed for clients.
fn check_rules_for_nodes(case: &Case, front_ends: &FrontEnds) -> Option<Finding> {
    // keepalived's packets may need such a rule until the migration has ended.
    let vips = &case.config.vips;
    if vips.is_empty() || vips.iter().any(|vip| vip.vrrp.is_some()) {
        return None;
    }
    let nodes = case.config.cluster.nodes.values();
    let others = nodes.filter(|address| **address != case.identity.address);
    let status = front_ends.ufw_status.as_ref()?;
    judge_rules_for_nodes(status, &others.collect::<Vec<_>>())
}

fn judge_rules_for_nodes(ufw_status: &str, nodes: &[&IpAddr]) -> Option<Finding> {
    let mut commands = Vec::new();
    for line in ufw_status.lines() {
        let words = line.split_whitespace().filter(|word| *word != "(v6)");
        if let ["Anywhere", "ALLOW", "IN", source, ..] = words.collect::<Vec<_>>()[..]
            && source.parse().is_ok_and(|ip: IpAddr| nodes.contains(&&ip))
        {
            commands.push(format!("sudo ufw delete allow from {source}"));
        }
    }
    let message = "ufw admits all packets of another node, so its path checks miss a port that is closed for clients";
    let hint = commands_hint(
        "open the ports that the nodes need, also SSH. Then",
        &commands,
    );
    (!commands.is_empty()).then(|| Finding::warning(message, hint))
}

/// The ports of this host to which a `[[check]]` only connects, if there is no service. `init` writes
/// such checks for a program on the nodes. But the port of a check need not be one for clients.
fn checked_ports(case: &Case) -> BTreeSet<u16> {
    if !case.config.services.is_empty() {
        return BTreeSet::new();
    }
    let checks = case.config.checks.iter();
    let ports = checks.filter_map(|check| match &check.kind {
        CheckKind::Server(server)
            if server.kind == HealthCheckKind::Connect
                && server.address.is_none_or(|ip| ip.is_loopback()) =>
        {
            server.port
        }
        _ => None,
    });
    ports.collect()
}

/// The first packets that other machines send to this node. Those of `forward = "kernel"` pass the
/// forward chain instead.
fn needed_packets(case: &Case) -> Vec<Packet<'_>> {
    let config = &case.config;
    let own = case.identity.address;
    let own_interface = interface_with(case, own);
    let mut from_nodes = BTreeSet::from([((own, chinthe_peers::PORT), own_interface)]);
    for vip in &config.vips {
        from_nodes.insert(match vip.announce {
            Announce::Arp => ((beacon::GROUP.into(), beacon::PORT), case.interface_of(vip)),
            Announce::Route => ((own, tunnel::PORT), own_interface),
        });
    }
    let mut packets = Vec::new();
    for (address, interface) in from_nodes {
        let packet = Packet::to_host("udp", address.into(), interface);
        packets.extend(from_each_peer(case, packet));
    }
    if let Some(admin) = &config.admin.node_port {
        packets.push(Packet::to_host(
            "tcp",
            (own, admin.port).into(),
            own_interface,
        ));
    }
    for (vip, ip) in case.vip_addresses() {
        for port in &vip.local_ports {
            packets.push(Packet::to_host(
                "tcp",
                (ip, *port).into(),
                case.interface_of(vip),
            ));
        }
    }
    for service in config
        .services
        .iter()
        .filter(|service| service.forward == Forward::Proxy)
    {
        for listener in &service.listen {
            packets.extend(client_packets(case, service.transport.as_str(), *listener));
        }
    }
    packets
}

/// The echo requests with which other nodes find out that this one still has a VIP. A majority
/// prevents a second holder without them.
fn pings(case: &Case) -> Vec<Packet<'_>> {
    let cluster = &case.config.cluster;
    let is_alone = case.peers.is_empty() && !cluster.nodes.is_empty();
    let mut packets = Vec::new();
    if is_alone || cluster.needs_majority {
        return packets;
    }
    for vip in case.vips_on_networks() {
        for ip in vip.ips() {
            let packet = Packet::to_host("ping", (ip, 0).into(), case.interface_of(vip));
            packets.extend(from_each_peer(case, packet));
        }
    }
    packets
}

/// The packet with the source address of each other node, if these are known.
fn from_each_peer<'a>(case: &Case, packet: Packet<'a>) -> Vec<Packet<'a>> {
    let mut peers: Vec<_> = case.peers.iter().map(|peer| peer.address.ip()).collect();
    peers.retain(|ip| ip.is_ipv4() == packet.address().is_ipv4());
    // The nodes' addresses on another network are unknown.
    if peers.is_empty() || packet.interface != interface_with(case, case.identity.address) {
        return vec![packet];
    }
    let sources = peers.into_iter().map(Source::Address);
    sources.map(|source| Packet { source, ..packet }).collect()
}

/// The first packets of a listener's clients: to the VIPs, or without one to this node's address.
fn client_packets<'a>(case: &'a Case, protocol: &str, listener: SocketAddr) -> Vec<Packet<'a>> {
    let mut packets = Vec::new();
    for (vip, ip) in case.vip_addresses() {
        for address in listening_addresses_at(ip, &[listener]) {
            packets.push(Packet::to_host(protocol, address, case.interface_of(vip)));
        }
    }
    if packets.is_empty() && !listener.ip().is_loopback() {
        let is_wildcard = listener.ip().is_unspecified();
        let ip = if is_wildcard {
            case.identity.address
        } else {
            listener.ip()
        };
        for address in listening_addresses_at(ip, &[listener]) {
            packets.push(Packet::to_host(protocol, address, interface_with(case, ip)));
        }
    }
    packets
}

/// The interface through which the packets for an address of this host arrive, if that is known.
fn interface_with(case: &Case, ip: IpAddr) -> Option<&str> {
    // An address without a subnet, as on `lo` or a dummy, is reached through other interfaces.
    let is_on_link =
        |own: &ipnet::IpNet| own.addr() == ip && own.prefix_len() < own.max_prefix_len();
    let mut external = case
        .interfaces
        .iter()
        .filter(|interface| interface.name != "lo");
    let interface = external.find(|interface| interface.addresses.iter().any(is_on_link))?;
    interface.name.split(':').next()
}

/// Whether a node with this status needs a port. The ports of the cluster itself count as needed.
fn was_needed(status: &Status, (protocol, port): (&str, u16)) -> bool {
    let proxied = status
        .services
        .iter()
        .filter(|service| !service.is_forwarded);
    let mut listen = proxied.flat_map(|service| &service.listen);
    let is_of_cluster =
        protocol == "udp" && [chinthe_peers::PORT, beacon::PORT, tunnel::PORT].contains(&port);
    let is_local = protocol == "tcp"
        && status
            .vips
            .iter()
            .any(|vip| vip.local_ports.contains(&port));
    is_of_cluster
        || is_local
        || listen.any(|known| known.protocol == protocol && known.ports.contains(&port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rule_of_ufw_that_admits_all_packets_of_a_node_is_a_warning() {
        let narrow = "7780:7781/udp  ALLOW IN  192.0.2.2\nAnywhere  ALLOW IN  192.0.2.9\n";
        let node = IpAddr::from([192, 0, 2, 2]);
        assert_eq!(judge_rules_for_nodes(narrow, &[&node]), None);
        let wide = format!("{narrow}Anywhere  ALLOW IN  192.0.2.2  # keepalived\n");
        let finding = judge_rules_for_nodes(&wide, &[&node]).unwrap();
        assert_eq!(finding.level, Level::Warning);
        assert!(
            finding
                .hint
                .ends_with("sudo ufw delete allow from 192.0.2.2")
        );
    }
}
