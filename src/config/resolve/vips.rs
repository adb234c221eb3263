//! Reads the virtual IPs and their groups, and finds the mistakes that concern several of them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use chinthe_model::timing::silence_until_suspect;
use chinthe_model::{Placement, Tracked};
use chinthe_wire::{check_id, service_id, vip_id};

use super::lookups::{enabled_services, positioned_addresses};
use super::routes::{not_too_many_routes, routes};
use super::unique::Unique;
use super::vrrp::vrrp;
use crate::errors::{Findings, did_you_mean, shown};
use crate::file::{At, Section, duration_text};
use crate::model::{
    ADDRESS_OWNER, Announce, Endpoint, MAX_VIP_ADDRESSES, MAX_VIPS, Notify, PerNode, QuorumKind,
    TUNNEL, Track, Vip, VipAddress,
};
use crate::options as key;

/// The largest number of `local_ports` of all VIPs together. The guard gets them in one packet.
const MAX_LOCAL_PORTS: usize = 1024;

/// The default `dead_interval` of a VIP with a notify command. keepalived waits as long by default.
const NOTIFY_DEAD_INTERVAL: Duration = Duration::from_secs(3);

pub(super) fn vips(file: &Section, findings: &mut Findings<'_>) -> Vec<Vip> {
    let sections = file.sections(key::VIP);
    let known = Known::new(file);
    let mut vips: Vec<Vip> = sections
        .iter()
        .map(|section| vip(section, &known, findings))
        .collect();
    join_groups(&mut vips, sections, findings);
    wait_before_notify(&mut vips, file.section(key::CLUSTER));
    no_holder_without_votes(file, &vips, findings);
    not_too_many_vips(file, findings);
    not_too_many_routes(file, findings);
    not_too_many_local_ports(file, findings);
    unique_vip_addresses(file, findings);
    no_node_as_vip(file, findings);
    vips
}

fn vip(section: &Section, known: &Known, findings: &mut Findings<'_>) -> Vip {
    let name = section.get(key::VIP_NAME);
    Vip {
        id: vip_id(&name),
        name,
        addresses: vip_addresses(section, findings),
        interface: interface(section, findings),
        active: section.get(key::VIP_ACTIVE),
        spread_by: section.get(key::VIP_SPREAD_BY),
        announce: section.get(key::VIP_ANNOUNCE),
        checks_spreading: false,
        priority: section.get(key::VIP_PRIORITY),
        advertisement_interval: section.get(key::VIP_ADVERTISEMENT_INTERVAL),
        dead_interval: dead_interval(section, findings),
        preempt: section.get(key::VIP_PREEMPT),
        preempt_delay: section.get(key::VIP_PREEMPT_DELAY),
        preempt_damping: section.get(key::VIP_PREEMPT_DAMPING),
        placement: section.get(key::VIP_PLACEMENT),
        probe: section.get(key::VIP_PROBE),
        track: tracks(section, known, findings),
        leader: None,
        services: Vec::new(),
        path_check: section.get(key::VIP_PATH_CHECK),
        program_checks: Vec::new(),
        follows_primary: false,
        local_ports: section.get(key::VIP_LOCAL_PORTS).into_iter().collect(),
        drain_timeout: section.get(key::VIP_DRAIN_TIMEOUT),
        routes: routes(section, findings),
        notify: Notify {
            always: section.get(key::VIP_NOTIFY),
            master: section.get(key::VIP_NOTIFY_MASTER),
            backup: section.get(key::VIP_NOTIFY_BACKUP),
            fault: section.get(key::VIP_NOTIFY_FAULT),
            stop: section.get(key::VIP_NOTIFY_STOP),
            timeout: section.get(key::VIP_NOTIFY_TIMEOUT),
        },
        vrrp: vrrp(section, findings),
    }
}

fn dead_interval(section: &Section, findings: &mut Findings<'_>) -> Option<Duration> {
    let dead_interval = section.get_at(key::VIP_DEAD_INTERVAL)?;
    let interval = section.get(key::VIP_ADVERTISEMENT_INTERVAL);
    if dead_interval.value < silence_until_suspect(interval) {
        let message = format!(
            "`dead_interval` is shorter than 1.5 times `advertisement_interval`, which is {}",
            duration_text(interval)
        );
        let hint = "raise `dead_interval`; for a faster failover, lower `advertisement_interval`";
        findings.problem(&dead_interval.span, message, hint);
    }
    Some(dead_interval.value)
}

/// Gives each VIP with a notify command, and its group, the default `dead_interval`. The command
/// may promote a database, so a snapshot of the holder's machine must not run it.
fn wait_before_notify(vips: &mut [Vip], cluster: &Section) {
    // A longer wait than a configured `hang_timeout` would make the file invalid.
    let wait = if cluster.mentions(key::CLUSTER_HANG_TIMEOUT) {
        NOTIFY_DEAD_INTERVAL.min(cluster.get(key::CLUSTER_HANG_TIMEOUT))
    } else {
        NOTIFY_DEAD_INTERVAL
    };
    let election = |vip: &Vip| vip.leader.clone().unwrap_or_else(|| vip.name.clone());
    let notifying = vips.iter().filter(|vip| !vip.notify.is_empty());
    let waiting: BTreeSet<String> = notifying.map(election).collect();
    for vip in vips {
        if waiting.contains(&election(vip))
            && wait > silence_until_suspect(vip.advertisement_interval)
        {
            vip.dead_interval.get_or_insert(wait);
        }
    }
}

fn interface(section: &Section, findings: &mut Findings<'_>) -> PerNode<String> {
    if section.get(key::VIP_ANNOUNCE) == Announce::Arp {
        return section.get(key::VIP_INTERFACE);
    }
    if section.mentions(key::VIP_INTERFACE) {
        let message =
            format!("`interface` has no effect: with `announce = \"route\"` it is {TUNNEL}");
        findings.lint(&section.span_of(key::VIP_INTERFACE), message, "remove it");
    }
    PerNode::all(TUNNEL.into())
}

fn vip_addresses(section: &Section, findings: &mut Findings<'_>) -> Vec<VipAddress> {
    if section.has(key::VIP_ADDRESS) && section.has(key::VIP_ADDRESSES) {
        let hint = "put all addresses into `addresses`";
        let span = section.span_of(key::VIP_ADDRESS);
        findings.problem(&span, "`address` and `addresses` exclude each other", hint);
    }
    if !section.mentions(key::VIP_ADDRESS) && !section.mentions(key::VIP_ADDRESSES) {
        let hint = "for example `address = \"192.168.56.69/24\"`";
        findings.absence(&section.span, "missing `address` in `vip`", hint);
    }
    positioned_addresses(section).map(|at| at.value).collect()
}

fn tracks(section: &Section, known: &Known, findings: &mut Findings<'_>) -> Vec<Track> {
    let mut seen = Unique::new("entry of `track`");
    let mut tracks = Vec::new();
    for row in section.sections(key::VIP_TRACK) {
        let service = row.get_at(key::VIP_TRACK_SERVICE);
        let check = row.get_at(key::VIP_TRACK_CHECK);
        if !row.mentions(key::VIP_TRACK_SERVICE) && !row.mentions(key::VIP_TRACK_CHECK) {
            let hint = "for example `{ service = \"myweb\", weight = 2 }`";
            findings.absence(
                &row.span,
                "`vip.track`: an entry needs `service` or `check`",
                hint,
            );
        }
        if let (Some(_), Some(check)) = (&service, &check) {
            let hint = "use two entries";
            findings.problem(
                &check.span,
                "`vip.track`: an entry has either `service` or `check`",
                hint,
            );
        }
        let service = service.and_then(|name| {
            seen.see(format!("service {}", name.value), &name.span, findings);
            if known.disabled_services.contains(&name.value) {
                return None;
            }
            known
                .has(&name, &known.services, "service", findings)
                .then(|| (Tracked::Service(service_id(&name.value)), name.value))
        });
        let check = check.and_then(|name| {
            seen.see(format!("check {}", name.value), &name.span, findings);
            known
                .has(&name, &known.checks, "check", findings)
                .then(|| (Tracked::Check(check_id(&name.value)), name.value))
        });
        if let Some((what, name)) = service.or(check) {
            tracks.push(Track {
                what,
                name,
                weight: row.get(key::VIP_TRACK_WEIGHT),
                reverse: row.get(key::VIP_TRACK_REVERSE),
            });
        }
    }
    tracks
}

/// The services and checks that `track` can refer to.
struct Known {
    services: BTreeSet<String>,
    disabled_services: BTreeSet<String>,
    checks: BTreeSet<String>,
}

impl Known {
    fn new(file: &Section) -> Self {
        let service_name = |section: &Section| Some(section.get_at(key::SERVICE_NAME)?.value);
        let disabled = file
            .sections(key::SERVICE)
            .iter()
            .filter(|section| !section.get(key::SERVICE_ENABLED));
        let checks = file
            .sections(key::CHECK)
            .iter()
            .filter_map(|section| section.get_at(key::CHECK_NAME));
        Self {
            services: enabled_services(file).filter_map(service_name).collect(),
            disabled_services: disabled.filter_map(service_name).collect(),
            checks: checks.map(|name| name.value).collect(),
        }
    }

    fn has(
        &self,
        name: &At<String>,
        among: &BTreeSet<String>,
        what: &str,
        findings: &mut Findings<'_>,
    ) -> bool {
        let found = among.contains(&name.value);
        if !found {
            let hint = match did_you_mean(&name.value, among.iter().map(String::as_str)) {
                _ if self.services.contains(&name.value) => {
                    "this is a service: write `service = …`".into()
                }
                _ if self.checks.contains(&name.value) => {
                    "this is a check: write `check = …`".into()
                }
                Some(meant) => format!("did you mean `{meant}`?"),
                None => format!("add a `[[{what}]]` with this name"),
            };
            findings.absence(
                &name.span,
                format!("there is no {what} {}", shown(&name.value)),
                hint,
            );
        }
        found
    }
}

/// Gives the VIPs of a group the same rules for their elections.
///
/// `sections` are those of `vips`. The leader is the first VIP by name, because the order in the
/// file may differ between nodes.
fn join_groups(vips: &mut [Vip], sections: &[Section], findings: &mut Findings<'_>) {
    let mut groups: BTreeMap<String, Vec<usize>> = BTreeMap::new();
    for (index, section) in sections.iter().enumerate() {
        if let Some(group) = section.get(key::VIP_GROUP) {
            groups.entry(group).or_default().push(index);
        }
    }
    for mut members in groups.into_values() {
        members.sort_by_key(|index| &vips[*index].name);
        let leader = vips[members[0]].clone();
        let mut tracks: Vec<Track> = Vec::new();
        for index in &members {
            let vip = &vips[*index];
            let section = &sections[*index];
            check_member(vip, &leader, section, findings);
            for track in &vip.track {
                match tracks.iter().find(|known| known.what == track.what) {
                    None => tracks.push(track.clone()),
                    Some(known) if known == track => {}
                    Some(_) => findings.problem(
                        &section.span_of(key::VIP_TRACK),
                        "another VIP of the group tracks the same with another weight",
                        "remove one of the two entries: the other one applies to the whole group",
                    ),
                }
            }
        }
        // A VIP with a shorter wait would leave a paused holder without the rest of its group.
        let dead_intervals = members.iter().map(|index| vips[*index].dead_interval);
        let dead_interval = dead_intervals.max().flatten();
        for index in members {
            let vip = &mut vips[index];
            let others: Vec<Track> = tracks
                .iter()
                .filter(|track| !vip.track.contains(track))
                .cloned()
                .collect();
            vip.track.extend(others);
            vip.leader = Some(leader.name.clone());
            vip.dead_interval = dead_interval;
            vip.priority = leader.priority.clone();
            vip.preempt = leader.preempt.clone();
            vip.preempt_delay = leader.preempt_delay.clone();
            vip.preempt_damping = leader.preempt_damping;
        }
    }
}

fn check_member(vip: &Vip, leader: &Vip, section: &Section, findings: &mut Findings<'_>) {
    if vip.has_address_owner() {
        let message = "a node's own address (priority 255) can't move with a `group`";
        findings.problem(&section.span_of(key::VIP_PRIORITY), message, "use 1 to 254");
    }
    if vip.placement == Placement::Spread {
        let message = "`group` and `placement = \"spread\"` exclude each other";
        findings.problem(
            &section.span_of(key::VIP_PLACEMENT),
            message,
            "distribute groups with `priority`",
        );
    }
    for (key, differs) in [
        (key::VIP_PRIORITY.setting, vip.priority != leader.priority),
        (key::VIP_PREEMPT.setting, vip.preempt != leader.preempt),
        (
            key::VIP_PREEMPT_DELAY.setting,
            vip.preempt_delay != leader.preempt_delay,
        ),
        (
            key::VIP_PREEMPT_DAMPING.setting,
            vip.preempt_damping != leader.preempt_damping,
        ),
    ] {
        if differs && section.mentions(key) {
            let message = format!(
                "`{key}` has no effect: that of {} applies to the group",
                shown(&leader.name)
            );
            findings.lint(&section.span_of(key), message, "remove it, or set it there");
        }
    }
}

/// A VRRP neighbour and an address owner would answer for the VIP without the grants of a majority.
fn no_holder_without_votes(file: &Section, vips: &[Vip], findings: &mut Findings<'_>) {
    if file.section(key::CLUSTER).get(key::CLUSTER_QUORUM) == QuorumKind::None {
        return;
    }
    for (section, vip) in file.sections(key::VIP).iter().zip(vips) {
        if section.mentions(key::VIP_VRRP) {
            let message = "`vip.vrrp` excludes `quorum = \"majority\"`";
            let hint = "a VRRP neighbour needs no grants: use `quorum = \"none\"`";
            findings.problem(&section.span_of(key::VIP_VRRP), message, hint);
        }
        if vip.has_address_owner() {
            let message = "priority 255 excludes `quorum = \"majority\"`";
            let hint = "a node answers for its own address without grants: use a free address, and a priority from 1 to 254";
            findings.problem(&section.span_of(key::VIP_PRIORITY), message, hint);
        }
    }
}

fn not_too_many_vips(file: &Section, findings: &mut Findings<'_>) {
    let vips = file.sections(key::VIP);
    if let Some(vip) = vips.get(MAX_VIPS) {
        let message = format!(
            "{} virtual IPs are more than the limit of {MAX_VIPS}",
            vips.len()
        );
        let hint = "put addresses that may move together into the `addresses` of one `[[vip]]`";
        findings.problem(&vip.span, message, hint);
    }
    let addresses: Vec<_> = vips.iter().flat_map(positioned_addresses).collect();
    if let Some(address) = addresses.get(MAX_VIP_ADDRESSES) {
        let message = format!(
            "{} virtual addresses are more than the limit of {MAX_VIP_ADDRESSES}",
            addresses.len()
        );
        let hint = "distribute them over several clusters, each with its own nodes";
        findings.problem(&address.span, message, hint);
    }
}

fn not_too_many_local_ports(file: &Section, findings: &mut Findings<'_>) {
    let vips = file.sections(key::VIP).iter();
    let mut ports = vips.flat_map(|vip| vip.list_at(key::VIP_LOCAL_PORTS));
    if let Some(port) = ports.nth(MAX_LOCAL_PORTS) {
        let message = format!("all `local_ports` together have more than {MAX_LOCAL_PORTS} ports");
        findings.problem(
            &port.span,
            message,
            "list only the ports that have long connections",
        );
    }
}

fn unique_vip_addresses(file: &Section, findings: &mut Findings<'_>) {
    let mut addresses = Unique::new("virtual address");
    for address in file
        .sections(key::VIP)
        .iter()
        .flat_map(positioned_addresses)
    {
        addresses.see(address.value.ip.to_string(), &address.span, findings);
    }
}

/// Both nodes would answer for a VIP that is a node's own address. Only an address owner
/// (priority 255) may share its own.
fn no_node_as_vip(file: &Section, findings: &mut Findings<'_>) {
    let cluster = file.section(key::CLUSTER);
    let nodes = cluster.get(key::CLUSTER_NODES).nodes;
    let seeds = cluster.get(key::CLUSTER_SEEDS);
    let is_seed = |ip| {
        seeds
            .iter()
            .any(|seed| matches!(seed, Endpoint::Address(at) if at.ip() == ip))
    };
    for vip in file.sections(key::VIP) {
        let priority = vip.get(key::VIP_PRIORITY);
        for address in positioned_addresses(vip) {
            let ip = address.value.ip;
            let node = nodes
                .iter()
                .find(|(_, node)| **node == ip)
                .map(|(name, _)| name.as_str());
            let (is_owned, of) = match node {
                Some(node) => (
                    priority.on(node) == Some(&ADDRESS_OWNER),
                    format!("node {}", shown(node)),
                ),
                None if is_seed(ip) => {
                    // Any node without an entry in `[cluster.nodes]` can have this address.
                    let mut unnamed = priority
                        .nodes
                        .iter()
                        .filter(|(name, _)| !nodes.contains_key(*name));
                    let is_owned = priority.default == Some(ADDRESS_OWNER)
                        || unnamed.any(|(_, priority)| *priority == ADDRESS_OWNER);
                    (is_owned, "a node in `seeds`".to_owned())
                }
                None => continue,
            };
            if !is_owned {
                let message = format!(
                    "{} can't be a virtual IP: it is the own address of {of}",
                    shown(&ip.to_string())
                );
                let hint = "use a free address; only a node with `priority` 255 can share its own (VRRP's address owner)";
                findings.problem(&address.span, message, hint);
            }
        }
    }
}
