//! Combines the files of several nodes into one cluster.

use std::collections::{BTreeSet, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use chinthe_config::{MAX_SHARED_PORTS, is_name, options as key};

use super::dead_interval;
use super::vips::{DEFAULT_PRIORITY, Vip, VipMerger, report_lost_prefixes};
use crate::haproxy::HaproxyFiles;
use crate::input::host::Host;
use crate::input::report::{Report, Severity, contains};
use crate::input::words::valid_name;
use crate::keepalived::{KeepalivedFile, Script, without_prefix};
use crate::model::options::Options;
use crate::model::services::{Backend, Service, merge_services};

/// The content of the new configuration.
#[derive(Debug)]
pub(crate) struct Cluster {
    pub(crate) name: String,
    pub(crate) seeds: Vec<IpAddr>,
    pub(crate) nodes: Vec<(String, IpAddr)>,
    /// Options of `[proxy]` and `[log]`.
    pub(crate) globals: Options,
    pub(crate) checks: Vec<Script>,
    pub(crate) vips: Vec<Vip>,
    pub(crate) services: Vec<Service>,
}

/// The first `reports` are those of `nodes`, in the same order. `given` is empty, or has a node for
/// each file and possibly more.
pub(crate) fn combine(
    nodes: &[KeepalivedFile],
    given: &[(String, IpAddr)],
    proxies: Vec<HaproxyFiles>,
    host: Host<'_>,
    reports: &mut [Report],
) -> Cluster {
    let mut services: Vec<Service> = nodes
        .iter()
        .flat_map(|node| node.services.clone())
        .collect();
    let mut globals = Options::default();
    let mut closed_ports = BTreeSet::new();
    for (index, files) in proxies.into_iter().enumerate() {
        let options = files.globals;
        services.extend(files.services);
        closed_ports.extend(files.closed_ports);
        if index > 0 && options != globals {
            let text = "`global`: the first file has other settings, which are used";
            reports[nodes.len() + index].left_out(0, text);
        }
        // The first file counts.
        let first = std::mem::replace(&mut globals, options);
        globals.extend(first);
    }
    let mut services = merge_services(services, reports);
    let has_virtual_server = services.iter().any(|service| service.file < nodes.len());
    if has_virtual_server && globals.get(key::PROXY_MAX_CONNECTIONS).is_some() {
        let text = "`maxconn` of `global` now also counts the connections and idle UDP sessions of keepalived's virtual servers; raise `proxy.max_connections`, or remove it";
        reports[nodes.len()].left_out(0, text);
    }
    let mut addresses = node_addresses(nodes);
    let mut names = node_names(nodes, host.name, reports);
    let mut seeds: Vec<IpAddr> = addresses.iter().flatten().copied().collect();
    let mut known: HashSet<IpAddr> = seeds.iter().copied().collect();
    seeds.extend(peers(nodes).filter(|peer| known.insert(*peer)));
    let vrrp_peers = seeds.clone();
    if !given.is_empty() {
        let ordered = in_order_of_files(given, nodes, &names, &addresses).into_iter();
        (names, addresses) = ordered.map(|(name, address)| (name, Some(address))).unzip();
        seeds = addresses.iter().flatten().copied().collect();
    }
    report_names(nodes, &names, &addresses, reports);
    // The services that replace haproxy. Those that are not enabled yet count as soon as they are.
    let of_haproxy = services
        .iter()
        .filter(|service| service.file >= nodes.len());
    let of_haproxy = of_haproxy.map(|service| service.name.clone()).collect();
    let merger = VipMerger::new(&names, of_haproxy, closed_ports, host, reports);
    let (mut vips, checks) = merger.merge(nodes, &vrrp_peers);
    dead_interval::choose(&mut vips, &services, &mut reports[0]);
    report_lost_prefixes(&vips, &seeds, &mut reports[0]);
    report_shared_limits(&vips, &services, reports);
    let of_keepalived = services
        .iter_mut()
        .filter(|service| service.file < nodes.len());
    for service in of_keepalived
        .filter(|service| needs_shared_port(service, &vips))
        .take(MAX_SHARED_PORTS)
    {
        service.options.set(key::SERVICE_SHARE_PORT, true);
        let text = format!(
            "{}: has `share_port`, because a real server may be a node",
            service.origin
        );
        reports[service.file].note(service.line, text);
    }
    // Nodes can have several addresses, so each VIP counts its own.
    let lacks_a_node = |vip: &Vip| {
        let addresses = vip
            .instances
            .iter()
            .flat_map(|(_, node)| node.peers.iter().chain(&node.source));
        given.len() > nodes.len()
            || vip.instances.len() < addresses.collect::<HashSet<_>>().len().max(2)
    };
    if vips.iter().any(lacks_a_node) {
        let text = format!(
            "the priority of the other nodes is unknown: they get {DEFAULT_PRIORITY}, and the same options; import the files of all nodes together, or add the nodes to `priority`"
        );
        reports[0].add(0, Severity::Decide, text);
    }
    if seeds.is_empty() && !(vips.is_empty() && services.is_empty()) {
        ask_for_addresses(&vips, &mut reports[0]);
    }
    let mut members: Vec<(String, IpAddr)> = Vec::new();
    for (index, (name, address)) in names.into_iter().zip(addresses).enumerate() {
        let Some(address) = address else { continue };
        if let Some((other, _)) = members.iter().find(|(_, known)| *known == address) {
            let text = format!(
                "node {name}: not in `cluster.nodes`, because node {other} has its address"
            );
            reports[index].left_out(0, text);
        } else {
            members.push((name, address));
        }
    }
    Cluster {
        name: cluster_name(&services),
        seeds,
        nodes: members,
        globals,
        checks,
        vips,
        services,
    }
}

/// Asks for a decision about each service with a server's `maxconn`, if several nodes serve at the
/// same time. Each haproxy had that limit to itself, and now the nodes share it.
fn report_shared_limits(vips: &[Vip], services: &[Service], reports: &mut [Report]) {
    let preferred: HashSet<_> = vips.iter().map(Vip::preferred_node).collect();
    if preferred.len() < 2 {
        return;
    }
    let has_limit = |backend: &Backend| {
        let limit = backend.options.get(key::SERVICE_BACKEND_MAX_CONNECTIONS);
        limit.is_some()
    };
    for service in services {
        if service.backends.iter().any(has_limit) {
            let text = format!(
                "{}: a server's `maxconn` now counts for all nodes together, and the VIPs prefer different nodes; if it was one node's part of what the server accepts, raise the backend's `max_connections` to the sum",
                service.origin
            );
            reports[service.file].add(service.line, Severity::Decide, text);
        }
    }
}

/// Reports that the files have no node's address.
fn ask_for_addresses(vips: &[Vip], report: &mut Report) {
    // chinthe's multicast needs an IPv4 address of the node on a VIP's interface. The files show one
    // only where keepalived sends its own advertisements by IPv4.
    let has_multicast = |vip: &Vip| {
        vip.instances.iter().all(|(_, instance)| {
            instance.interface == instance.advertised_on
                && instance.advertised.first().is_some_and(IpAddr::is_ipv4)
        })
    };
    let (severity, consequence) = match vips.first().map(has_multicast) {
        None => (Severity::ToDo, "each node runs alone"),
        Some(true) => (
            Severity::ToDo,
            "the nodes find each other by multicast, and one that never starts is not reported",
        ),
        Some(false) => (Severity::Decide, "the nodes may not find each other"),
    };
    let text = format!(
        "no node's address is known, so {consequence}; import again with `--node NAME=ADDRESS` for each node"
    );
    report.add(0, severity, text);
}

/// Sorts the nodes of `--node` like their `files`, which show these `names` and `addresses`. Nodes
/// without a file come last.
fn in_order_of_files(
    given: &[(String, IpAddr)],
    files: &[KeepalivedFile],
    names: &[String],
    addresses: &[Option<IpAddr>],
) -> Vec<(String, IpAddr)> {
    let mut left = given.to_vec();
    let mut owners = vec![None; files.len()];
    let mut assign = |is_owner: &dyn Fn(usize, &str, IpAddr) -> bool| {
        for (file, owner) in owners.iter_mut().enumerate() {
            if owner.is_none() {
                let found = left
                    .iter()
                    .position(|(name, address)| is_owner(file, name, *address));
                *owner = found.map(|position| left.remove(position));
            }
        }
    };
    assign(&|file, _, address| addresses[file] == Some(address));
    assign(&|file, name, _| names[file] == name);
    assign(&|file, _, address| peers(&files[file..=file]).all(|peer| peer != address));
    assign(&|_, _, _| true);
    owners.into_iter().flatten().chain(left).collect()
}

/// The name of the only service, unless that names a role: "cluster master" reads like the state of
/// a node.
fn cluster_name(services: &[Service]) -> String {
    let is_role = |word: &str| {
        contains(
            "master* primary leader slave* replica* standby* backup*",
            word,
        )
    };
    match services {
        [only]
            if !only
                .name
                .to_ascii_lowercase()
                .split(['-', '_', '.'])
                .any(is_role) =>
        {
            only.name.clone()
        }
        _ => "chinthe".to_owned(),
    }
}

/// Whether a real server has the port of its virtual server at a VIP. IPVS needs no socket, so that
/// server can run on a node, and the files needn't show it.
fn needs_shared_port(service: &Service, vips: &[Vip]) -> bool {
    let listen = service.listen[0].address;
    let servers: Vec<SocketAddr> = service
        .backends
        .iter()
        .filter_map(Backend::socket_address)
        .collect();
    let mut addresses = vips.iter().flat_map(|vip| &vip.addresses);
    addresses.any(|address| without_prefix(address).parse() == Ok(listen.ip()))
        && servers.iter().any(|server| server.port() == listen.port())
        && !servers.contains(&listen)
}

fn peers(nodes: &[KeepalivedFile]) -> impl Iterator<Item = IpAddr> {
    nodes
        .iter()
        .flat_map(|node| &node.instances)
        .flat_map(|instance| &instance.peers)
        .copied()
}

pub(crate) fn file_name(path: &str) -> &str {
    Path::new(path)
        .file_name()
        .and_then(|name| name.to_str())
        .unwrap_or(path)
}

/// keepalived's example has this `router_id`, and so have many nodes.
const EXAMPLE_ID: &str = "LVS_DEVEL";

/// Names each node after its `router_id` or file. A single node without either has the `hostname`
/// of this machine. If two nodes had the same name, all are named after their files, their
/// directories, or numbered.
fn node_names(nodes: &[KeepalivedFile], hostname: &str, reports: &[Report]) -> Vec<String> {
    let paths = || {
        reports[..nodes.len()]
            .iter()
            .map(|report| report.locate(0).0)
    };
    let by_file: Vec<String> = paths().map(name_from_file).collect();
    let by_directory: Vec<String> = paths().filter_map(name_from_directory).collect();
    let by_number: Vec<String> = (1..=nodes.len())
        .map(|number| format!("node{number}"))
        .collect();
    let mut wanted = by_file.clone();
    for (name, node) in wanted.iter_mut().zip(nodes) {
        if let Some((id, _)) = node.router_id.as_ref().filter(|(id, _)| id != EXAMPLE_ID) {
            *name = valid_name(id);
        } else if nodes.len() == 1 && name == "keepalived" && is_name(hostname) {
            hostname.clone_into(name);
        }
    }
    let is_distinct =
        |names: &Vec<String>| names.iter().collect::<HashSet<_>>().len() == nodes.len();
    let candidates = [wanted, by_file, by_directory, by_number];
    candidates.into_iter().find(is_distinct).unwrap_or_default()
}

fn report_names(
    nodes: &[KeepalivedFile],
    names: &[String],
    addresses: &[Option<IpAddr>],
    reports: &mut [Report],
) {
    for (index, (name, address)) in names.iter().zip(addresses).enumerate().take(nodes.len()) {
        if nodes[index].instances.is_empty() {
            continue;
        }
        let line = nodes[index].router_id.as_ref().map_or(0, |(_, line)| *line);
        if let Some(address) = address {
            let text =
                format!("this node is called `{name}`, on the machine with the address {address}");
            reports[index].note(line, text);
        } else {
            let text = format!(
                "this node is called `{name}`, which must be its hostname; otherwise start chinthe with `--node {name}`, or rename it in the new file"
            );
            reports[index].for_operator(line, text);
        }
    }
}

/// `ha1` for `keepalived-ha1.conf`.
fn name_from_file(path: &str) -> String {
    let file = file_name(path);
    let name = file.rsplit_once('.').map_or(file, |(name, _)| name);
    valid_name(name.strip_prefix("keepalived-").unwrap_or(name))
}

fn name_from_directory(path: &str) -> Option<String> {
    let name = Path::new(path).parent()?.file_name()?.to_str()?;
    is_name(name).then(|| name.to_owned())
}

/// The address of each node, where it is known.
///
/// If exactly one node has no address of its own, and the other nodes list exactly one peer besides
/// the known addresses, that peer is the node.
fn node_addresses(nodes: &[KeepalivedFile]) -> Vec<Option<IpAddr>> {
    let mut addresses: Vec<Option<IpAddr>> = nodes
        .iter()
        .map(|node| node.instances.iter().find_map(|instance| instance.source))
        .collect();
    let mut unknown = (0..nodes.len()).filter(|index| addresses[*index].is_none());
    if let (Some(index), None) = (unknown.next(), unknown.next()) {
        let others = peers(&nodes[..index]).chain(peers(&nodes[index + 1..]));
        let unnamed: HashSet<IpAddr> = others
            .filter(|peer| !addresses.contains(&Some(*peer)))
            .collect();
        if unnamed.len() == 1 {
            addresses[index] = unnamed.into_iter().next();
        }
    }
    addresses
}
