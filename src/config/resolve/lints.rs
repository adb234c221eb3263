//! Warnings about configurations that are valid but probably not intended.

use std::collections::{BTreeMap, BTreeSet};

use chinthe_model::{Candidacy, Tracked, Weight};
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use toml_writer::ToTomlKey;

use super::lookups::enabled_services;
use crate::errors::{Findings, did_you_mean, shown};
use crate::file::Section;
use crate::model::{
    ADDRESS_OWNER, AddressSource, CheckKind, Config, Service, Track, Transport, Vip,
};
use crate::options as key;

/// Weights are only checked up to these numbers of tracked entries and nodes, because the check
/// tries all combinations of healthy and not healthy.
const MOST_TRACKED: usize = 5;
const MOST_NODES: usize = 8;

/// Records warnings about a valid configuration.
pub(super) fn lint(file: &Section, config: &Config, findings: &mut Findings<'_>) {
    let cluster = file.section(key::CLUSTER);
    if config.cluster.seeds.is_empty() && config.cluster.nodes.len() < 2 && !config.vips.is_empty()
    {
        let span = cluster.span_of(key::CLUSTER_SEEDS);
        let hint = "add the other nodes to `seeds`";
        findings.lint(
            &span,
            "there is no other node that could take over, unless multicast finds one",
            hint,
        );
    }
    lint_quorum(cluster, config, findings);
    for (vip, section) in config.vips.iter().zip(file.sections(key::VIP)) {
        lint_vip(vip, section, config, findings);
        lint_checks_of_local_ports(vip, section, config, findings);
    }
    for (service, section) in config.services.iter().zip(enabled_services(file)) {
        if service.backends.is_empty() {
            let message = format!(
                "service {} has no backends: it closes every connection",
                shown(&service.name)
            );
            findings.lint(&section.span, message, "add a `[[service.backend]]`");
        }
        lint_repeated_backends(service, section, findings);
        lint_host_bits(section, findings);
        lint_deny(service, section, findings);
        if service.forward != section.get(key::SERVICE_FORWARD) {
            let message = format!(
                "the proxy serves UDP service {}: `forward = \"kernel\"` is for TCP",
                shown(&service.name)
            );
            let hint = "remove `forward`; `balance = \"source\"` keeps a client on its backend through a failover";
            findings.lint(&section.span_of(key::SERVICE_FORWARD), message, hint);
        }
        if service.transport == Transport::Udp
            && !section.mentions(key::SERVICE_CHECK)
            && !section
                .sections(key::SERVICE_BACKEND)
                .iter()
                .all(|backend| backend.mentions(key::SERVICE_BACKEND_CHECK))
        {
            let message = format!(
                "UDP service {} checks its backends by TCP",
                shown(&service.name)
            );
            let hint = "add `check = { type = \"udp\" }`, or `check = { type = \"tcp\" }` if they accept both";
            findings.lint(&section.span_of(key::SERVICE_PROTOCOL), message, hint);
        }
        for (backend, table) in service
            .backends
            .iter()
            .zip(section.sections(key::SERVICE_BACKEND))
        {
            let Some(to) = backend.address.known() else {
                continue;
            };
            let held = config
                .vips
                .iter()
                .flat_map(|vip| &vip.addresses)
                .any(|address| address.ip == to.ip());
            if held
                && service
                    .listen
                    .iter()
                    .any(|listen| listen.port() == to.port())
            {
                let message = format!(
                    "backend {} is the virtual IP of this service: connections would go in a circle",
                    shown(&backend.name)
                );
                findings.lint(
                    &table.span_of(key::SERVICE_BACKEND_ADDRESS),
                    message,
                    "use the address of the real server",
                );
            }
        }
    }
    for (check, section) in config.checks.iter().zip(file.sections(key::CHECK)) {
        let tracked = |vip: &Vip| {
            vip.track
                .iter()
                .any(|track| track.what == Tracked::Check(check.id))
        };
        if !config.vips.iter().any(tracked) {
            let message = format!("no VIP tracks check {}", shown(&check.name));
            findings.lint(
                &section.span,
                message,
                "add it to `track` of a VIP, or remove it",
            );
        }
        let CheckKind::Server(server) = &check.kind else {
            continue;
        };
        let is_checked = |vip: &&Vip| {
            vip.addresses
                .iter()
                .any(|address| Some(address.ip) == server.address)
        };
        if let Some(vip) = config
            .vips
            .iter()
            .filter(|vip| tracked(vip))
            .find(is_checked)
        {
            let message = format!(
                "check {} connects to VIP {}, which tracks it: it tests the holder instead of this node, and fails while there is none",
                shown(&check.name),
                shown(&vip.name)
            );
            findings.lint(
                &section.span_of(key::SERVICE_CHECK_ADDRESS),
                message,
                "check the program on this node, for example at 127.0.0.1",
            );
        }
    }
}

/// `10.9.3.1/2` is probably a typing error for `/32` or `/24`, and has a quarter of all addresses.
fn lint_host_bits(service: &Section, findings: &mut Findings<'_>) {
    for option in [
        key::SERVICE_ALLOW,
        key::SERVICE_DENY,
        key::SERVICE_ACCEPT_PROXY,
    ] {
        for entry in service.list_at(option) {
            let (written, network) = (entry.value, entry.value.trunc());
            if written != network {
                let message = format!("{written} has host bits: it stands for all of {network}");
                let hint = format!(
                    "write \"{}\" for one address, or \"{network}\" for this network",
                    written.addr()
                );
                findings.lint(&entry.span, message, hint);
            }
        }
    }
}

/// In nginx the first rule that matches applies, so a list of `allow` ends with `deny all` there.
fn lint_deny(service: &Service, section: &Section, findings: &mut Findings<'_>) {
    if service.deny.is_empty() {
        return;
    }
    let denied = IpNet::aggregate(&service.deny);
    let is_denied = |network: &IpNet| {
        let after = denied.partition_point(|one| one.network() <= network.network());
        denied[..after]
            .last()
            .is_some_and(|one| one.contains(network))
    };
    let everywhere = [IpNet::V4(Ipv4Net::default()), IpNet::V6(Ipv6Net::default())];
    let allowed = if service.allow.is_empty() {
        &everywhere[..]
    } else {
        &service.allow[..]
    };
    // A PROXY header can name a client of either IP version.
    let [has_ipv6, has_ipv4] = [false, true].map(|is_ipv4| {
        !service.accept_proxy.is_empty() || service.listen.iter().any(|at| at.is_ipv4() == is_ipv4)
    });
    let mut possible = allowed.iter().filter(|network| match network {
        IpNet::V4(_) => has_ipv4,
        IpNet::V6(_) => has_ipv6,
    });
    if possible.all(is_denied) {
        let message = format!(
            "service {} refuses all clients: `deny` covers all that it allows",
            shown(&service.name)
        );
        let hint = "`deny` takes precedence over `allow`, and `allow` alone refuses all other clients; remove the wide networks from `deny`";
        findings.lint(&section.span_of(key::SERVICE_DENY), message, hint);
    }
}

/// A copied table with a new name and the old address looks like a second server. Another health
/// check or address family shows that the repetition is intended.
fn lint_repeated_backends(service: &Service, section: &Section, findings: &mut Findings<'_>) {
    let mut first_by_address = BTreeMap::new();
    let tables = section.sections(key::SERVICE_BACKEND);
    for (backend, table) in service.backends.iter().zip(tables) {
        let AddressSource::Host(address) = &backend.address else {
            continue;
        };
        let first = *first_by_address
            .entry(address.to_string())
            .or_insert(backend);
        if first.id != backend.id && first.family == backend.family && first.check == backend.check
        {
            let message = format!(
                "backends {} and {} have the same address, {address}",
                shown(&first.name),
                shown(&backend.name)
            );
            let hint = "correct one of the addresses; to give a server more connections, raise its `weight`";
            findings.lint(&table.span_of(key::SERVICE_BACKEND_ADDRESS), message, hint);
        }
    }
}

/// An overload fails the check of a proxy on all nodes at once. A check of a role keeps the weight
/// 0, because only one node may serve.
fn lint_checks_of_local_ports(
    vip: &Vip,
    section: &Section,
    config: &Config,
    findings: &mut Findings<'_>,
) {
    for check in &config.checks {
        let CheckKind::Server(server) = &check.kind else {
            continue;
        };
        let tests_role = check.passes_on_one || server.tests_role;
        let is_required = |track: &Track| {
            track.what == Tracked::Check(check.id) && track.weight == 0 && !track.reverse
        };
        if vip.has_port_of(check) && !tests_role && vip.track.iter().any(is_required) {
            let message = format!(
                "check {} of a port in `local_ports` has no weight: if an overload fails it on all nodes, none holds VIP {}",
                shown(&check.name),
                shown(&vip.name)
            );
            let hint =
                "add a `weight` that is larger than the difference between the nodes' priorities";
            findings.lint(&section.span_of(key::VIP_TRACK), message, hint);
        }
    }
}

fn lint_quorum(cluster: &Section, config: &Config, findings: &mut Findings<'_>) {
    let nodes = &config.cluster.nodes;
    if !config.cluster.needs_majority {
        let warnings = [
            (
                key::CLUSTER_EXPECTED_NODES.setting,
                "has no effect",
                "remove it, or set `quorum = \"majority\"`",
            ),
            (
                key::CLUSTER_WITNESS.setting,
                "only keeps the VIPs from these nodes",
                "set `quorum = \"majority\"` when all nodes run",
            ),
        ];
        for (key, effect, hint) in warnings {
            if cluster.mentions(key) {
                let message = format!("`{key}` {effect} without `quorum = \"majority\"`");
                findings.lint(&cluster.span_of(key), message, hint);
            }
        }
        return;
    }
    let of = nodes.len();
    let span = cluster.span_of(key::CLUSTER_QUORUM);
    if of == 2 {
        let message = "with 2 nodes, the loss of either one leaves no majority and no holder";
        let hint = "add a third node, for example a `witness`, or use `quorum = \"none\"`";
        findings.lint(&span, message, hint);
    } else if of.is_multiple_of(2) {
        let message = format!("{of} nodes tolerate as many failures as {} nodes", of - 1);
        findings.lint(
            &span,
            message,
            "use an odd number; one node can be a `witness`",
        );
    }
    let witnesses = cluster.list_at(key::CLUSTER_WITNESS);
    for witness in witnesses
        .iter()
        .filter(|witness| !nodes.contains_key(&witness.value))
    {
        if let Some(meant) = did_you_mean(&witness.value, nodes.keys().map(String::as_str)) {
            let message = format!("`[cluster.nodes]` has no {}", shown(&witness.value));
            findings.lint(&witness.span, message, format!("did you mean `{meant}`?"));
        }
    }
    if witnesses.len() >= of {
        let message = "all nodes are witnesses, so none can hold a virtual IP";
        findings.lint(
            &cluster.span_of(key::CLUSTER_WITNESS),
            message,
            "remove some nodes from `witness`",
        );
    }
}

fn lint_vip(vip: &Vip, section: &Section, config: &Config, findings: &mut Findings<'_>) {
    for ip in vip.addresses_without_listener(&config.services) {
        let message = format!("no service listens at {ip} of vip {}", shown(&vip.name));
        let wildcard = if ip.is_ipv4() { "0.0.0.0" } else { "[::]" };
        let hint = format!(
            "add `{wildcard}:PORT` to `listen` of a service; if a local program serves this address, set `local_ports`"
        );
        findings.lint(&section.span, message, hint);
    }
    if vip
        .priority
        .nodes
        .values()
        .filter(|priority| **priority == ADDRESS_OWNER)
        .count()
        > 1
        || vip.priority.default == Some(ADDRESS_OWNER)
    {
        let message = "several nodes have priority 255, but only one can be the address owner";
        findings.lint(&section.span_of(key::VIP_PRIORITY), message, "use 1 to 254");
    }
    let nodes = config.cluster.nodes.len().max(config.cluster.seeds.len());
    if nodes > 1
        && vip.elected_as() == vip.name
        && !section.mentions(key::VIP_PRIORITY)
        && !section.mentions(key::VIP_PLACEMENT)
    {
        let message = format!(
            "vip {} has no `priority`: all nodes are equal, and the one with the highest address comes first",
            shown(&vip.name)
        );
        let first = config
            .cluster
            .nodes
            .keys()
            .next()
            .map_or("ha1", String::as_str)
            .to_toml_key();
        let hint = format!(
            "for example `priority = {{ {first} = 101 }}`; or `placement = \"address\"`, if this is intended"
        );
        findings.lint(&section.span, message, hint);
    }
    lint_node_names(section, config, findings);
    for (index, row) in section.sections(key::VIP_TRACK).iter().enumerate() {
        if vip.track.len() == section.sections(key::VIP_TRACK).len()
            && has_no_effect(vip, index, config)
        {
            let weight = vip.track[index].weight;
            let message = format!("weight {weight} can never change the holder");
            findings.lint(
                &row.span_of(key::VIP_TRACK_WEIGHT),
                message,
                effective_weight_hint(vip, index, config),
            );
        }
    }
}

/// Warns about node names that `[cluster.nodes]` does not have. Without any names there, nodes have
/// their host names.
fn lint_node_names(section: &Section, config: &Config, findings: &mut Findings<'_>) {
    let known = &config.cluster.nodes;
    let names = [
        section.node_names_at(key::VIP_INTERFACE),
        section.node_names_at(key::VIP_PRIORITY),
        section.node_names_at(key::VIP_PREEMPT),
        section.node_names_at(key::VIP_PREEMPT_DELAY),
    ];
    let names = names.into_iter().flatten();
    for name in names.filter(|name| !known.is_empty() && !known.contains_key(&name.value)) {
        let hint = match did_you_mean(&name.value, known.keys().map(String::as_str)) {
            Some(meant) => format!("did you mean `{meant}`?"),
            None => "correct the name, or add the node to `[cluster.nodes]`".to_owned(),
        };
        findings.lint(
            &name.span,
            format!("`[cluster.nodes]` has no {}", shown(&name.value)),
            hint,
        );
    }
}

/// A node in the election of one VIP.
#[derive(Clone, Copy)]
struct Candidate {
    base: u8,
    preempt: bool,
}

/// All named nodes. If `[cluster.nodes]` is empty, also a node with the default values.
fn candidates(vip: &Vip, config: &Config) -> Vec<Candidate> {
    let mut names: BTreeSet<&str> = config.cluster.nodes.keys().map(String::as_str).collect();
    names.extend(vip.priority.nodes.keys().map(String::as_str));
    let mut all: Vec<Candidate> = names
        .into_iter()
        .filter_map(|name| {
            Some(Candidate {
                base: *vip.priority.on(name)?,
                preempt: *vip.preempt.on(name)?,
            })
        })
        .collect();
    if let (true, Some(base), Some(preempt)) = (
        config.cluster.nodes.is_empty(),
        vip.priority.default,
        vip.preempt.default,
    ) {
        all.push(Candidate { base, preempt });
    }
    all
}

/// Whether the entry `index` of `track` can't change the result between any two nodes, in any
/// combination of states.
fn has_no_effect(vip: &Vip, index: usize, config: &Config) -> bool {
    let nodes = candidates(vip, config);
    // Weight 0 decides who is eligible, not who has the higher priority.
    let weighs = vip.track[index].weight != 0;
    // The number in a file can close any gap between priorities.
    let mut files = config
        .checks
        .iter()
        .filter(|check| matches!(check.kind, CheckKind::File(_)));
    if files.any(|file| {
        vip.track
            .iter()
            .any(|track| track.what == Tracked::Check(file.id))
    }) {
        return false;
    }
    if !weighs || nodes.len() < 2 || nodes.len() > MOST_NODES || vip.track.len() > MOST_TRACKED {
        return false;
    }
    let pairs = || {
        nodes
            .iter()
            .enumerate()
            .flat_map(|(i, a)| nodes.iter().enumerate().map(move |(j, b)| (i, a, j, b)))
    };
    !pairs()
        .filter(|(i, _, j, _)| i != j)
        .any(|(_, holder, _, challenger)| {
            challenger.preempt && decides(*holder, *challenger, &vip.track, index)
        })
}

/// Whether a change of the entry `index` on either node can make the challenger win or lose.
fn decides(holder: Candidate, challenger: Candidate, track: &[Track], index: usize) -> bool {
    let bit = 1_u32 << index;
    let states = 0..1_u32 << track.len();
    let beats = |mine: u32, theirs: u32| {
        effective(challenger, track, theirs) > effective(holder, track, mine)
    };
    states.clone().any(|mine| {
        states.clone().any(|theirs| {
            beats(mine, theirs) != beats(mine ^ bit, theirs)
                || beats(mine, theirs) != beats(mine, theirs ^ bit)
        })
    })
}

/// The effective priority. Bit `i` of `healthy` is the health of entry `i`.
fn effective(node: Candidate, track: &[Track], healthy: u32) -> u8 {
    let contributions = track.iter().enumerate().map(|(index, track)| {
        let weight = Weight {
            weight: track.weight,
            reverse: track.reverse,
        };
        weight.contribution(Some(healthy & (1 << index) != 0))
    });
    Candidacy::new(node.base, contributions).effective_priority
}

/// A hint which weight would have an effect.
fn effective_weight_hint(vip: &Vip, index: usize, config: &Config) -> String {
    let nodes = candidates(vip, config);
    if nodes.iter().all(|node| !node.preempt) {
        return "with `preempt = false` on all nodes only weight 0 makes a node release the VIP"
            .into();
    }
    let mut bases: Vec<i32> = nodes
        .iter()
        .map(|node| i32::from(node.base))
        .filter(|base| *base != i32::from(ADDRESS_OWNER))
        .collect();
    bases.sort_unstable();
    let gap = bases
        .windows(2)
        .map(|pair| pair[1] - pair[0])
        .filter(|gap| *gap > 0)
        .min();
    match gap {
        Some(gap) if bases.len() == nodes.len() => {
            let enough = if vip.track[index].weight < 0 {
                -gap - 1
            } else {
                gap + 1
            };
            format!(
                "the closest priorities differ by {gap}: use {enough}, or 0 to make the service or check a requirement"
            )
        }
        _ => "use weight 0 to make the service or check a requirement".into(),
    }
}
