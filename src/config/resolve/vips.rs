//! `[[vip]]`: virtual IPs, their groups, and the mistakes that concern several of them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use super::checks::{Check, CheckKind};
use chinthe_core::{
    CheckId, PathCheckSettings, Placement, PreemptPolicy, ProbeMethod, Tracked, VipId, VipSettings,
    Weight,
};
use chinthe_wire::{check_id, service_id, vip_id};

use super::file::{At, Section};
use super::options as key;
use super::report::{Findings, did_you_mean, shown};
use super::resolve::Unique;
use super::routes::{Route, not_too_many_routes, routes};
use super::services::{enabled_services, includes};
use super::vrrp::vrrp;
use super::words::{Active, Announce, QuorumKind, SpreadBy};
use super::{ADDRESS_OWNER, Endpoint, MAX_VIP_ADDRESSES, MAX_VIPS, PerNode, TUNNEL, Vrrp};

/// The largest number of `local_ports` of all VIPs together. The guard gets them in one packet.
const MAX_LOCAL_PORTS: usize = 1024;

/// `[[vip]]`: one or more addresses that move together.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Vip {
    /// The hash of the name.
    pub id: VipId,
    /// The name in logs, metrics and commands.
    pub name: String,
    /// At least one.
    pub addresses: Vec<VipAddress>,
    /// The network interface; [`TUNNEL`] for a route. If the file has none, [`super::interfaces`]
    /// finds it on the host.
    pub interface: PerNode<String>,
    /// Which nodes serve clients.
    pub active: Active,
    /// With [`Active::All`]: what selects the node of a new connection.
    pub spread_by: SpreadBy,
    /// How clients find it.
    pub announce: Announce,
    /// With [`Active::All`]: whether a node checks that the holder's packets arrive.
    pub checks_spreading: bool,
    /// The base priority: 1 to 254, or 255 for the address owner.
    pub priority: PerNode<u8>,
    /// How often each node sends its state.
    pub advertisement_interval: Duration,
    /// Whether a node replaces a running holder of lower priority.
    pub preempt: PerNode<bool>,
    /// How long a node that has become able to serve waits before it does.
    pub preempt_delay: PerNode<Duration>,
    /// Whether repeated failbacks are delayed.
    pub preempt_damping: bool,
    /// Which of several nodes with equal priority holds the VIP.
    pub placement: Placement,
    /// How a node makes sure that a silent holder's address is free.
    pub probe: ProbeMethod,
    /// Services and checks that change the priority.
    pub track: Vec<Track>,
    /// The name of the VIP whose holder holds the whole `group`; it can be this one. `None` without
    /// a group.
    pub leader: Option<String>,
    /// Whether a service listens on one of the addresses.
    pub has_service: bool,
    /// The TCP ports of local programs that may serve on several nodes at once.
    pub local_ports: BTreeSet<u16>,
    /// Whether other nodes connect to `local_ports` as clients do.
    pub path_check: bool,
    /// The tracked checks that stand for the VIP's local program: those of a port in `local_ports`,
    /// and without a service also those of another local port or of a process.
    pub program_checks: Vec<CheckId>,
    /// A check of the VIP or of one of its services has `passes_on = "one"`, so one node at a time can serve.
    pub follows_primary: bool,
    /// How long the connections at `local_ports` continue after a planned move.
    pub drain_timeout: Duration,
    /// The routes that come and go with the addresses.
    pub routes: Vec<Route>,
    /// The commands that run when its state changes.
    pub notify: Notify,
    /// keepalived's virtual router for the same addresses.
    pub vrrp: Option<Vrrp>,
}

impl Vip {
    /// The VIP's addresses, without their prefix lengths.
    pub fn ips(&self) -> impl Iterator<Item = IpAddr> {
        self.addresses.iter().map(|address| address.ip)
    }

    /// The name of the VIP whose election decides where this one is: its own, or that of its
    /// group's leader.
    pub fn elected_as(&self) -> &str {
        self.leader.as_deref().unwrap_or(&self.name)
    }

    /// Whether a listener at this address gets clients of the VIP.
    pub(super) fn is_served_at(&self, listen: IpAddr) -> bool {
        self.ips().any(|ip| includes(listen, ip))
    }

    /// Whether any node has the priority of the address owner.
    pub(super) fn has_address_owner(&self) -> bool {
        self.priority
            .nodes
            .values()
            .chain(&self.priority.default)
            .any(|priority| *priority == ADDRESS_OWNER)
    }

    /// What the core of `node` needs.
    pub fn settings(&self, node: &str) -> VipSettings {
        let track = self.track.iter().map(|track| {
            (
                track.what,
                Weight {
                    weight: track.weight,
                    reverse: track.reverse,
                },
            )
        });
        VipSettings {
            id: self.id,
            name: self.name.clone(),
            addresses: self.ips().collect(),
            base_priority: self.priority.value_on(node),
            advertisement_interval: self.advertisement_interval,
            preempt_policy: PreemptPolicy {
                preempt: self.preempt.value_on(node),
                preempt_delay: self.preempt_delay.value_on(node),
                damped: self.preempt_damping,
                placement: self.placement,
            },
            probe_method: self.probe,
            track: track.collect(),
            leader: self.leader.as_deref().map(vip_id),
            has_notify: !self.notify.is_empty(),
            has_service: self.has_service,
            path_check: self.path_check_settings(),
            program_checks: self.program_checks.clone(),
            local_ports: self.local_ports.iter().copied().collect(),
            drain_timeout: self.drain_timeout,
            is_all_active: self.active == Active::All,
            spreads_by_source: self.spread_by == SpreadBy::Source,
            checks_spreading: self.checks_spreading,
            is_routed: self.announce == Announce::Route,
        }
    }

    /// `local_ports` as a service that listens at all addresses of the VIP's IP versions. `None`
    /// without such ports, or with `path_check = false`.
    pub fn path_check_settings(&self) -> Option<PathCheckSettings> {
        let versions: BTreeSet<IpAddr> = self.ips().map(chinthe_wire::any_address).collect();
        let with_ports = |any| self.local_ports.iter().map(move |port| (any, *port).into());
        let listen: Vec<_> = versions.into_iter().flat_map(with_ports).collect();
        (self.path_check && !listen.is_empty()).then(|| PathCheckSettings {
            listeners: listen.clone(),
            listen,
            is_forwarded: false,
        })
    }

    /// Whether a check connects to one of `local_ports` on the node itself.
    pub fn has_port_of(&self, check: &Check) -> bool {
        check
            .local_port()
            .is_some_and(|port| self.local_ports.contains(&port))
    }

    /// The value of [`follows_primary`](Self::follows_primary).
    pub(crate) fn has_check_of_primary(
        &self,
        checks: &[Check],
        services: &[super::Service],
    ) -> bool {
        let tracks = |what| self.track.iter().any(|track| track.what == what);
        let mut used = services.iter().filter(|service| {
            tracks(Tracked::Service(service.id))
                || service.listen.iter().any(|at| self.is_served_at(at.ip()))
        });
        used.any(|service| {
            service
                .backends
                .iter()
                .any(|backend| backend.check.passes_on_one)
        }) || checks
            .iter()
            .any(|check| check.passes_on_one && tracks(Tracked::Check(check.id)))
    }

    /// Selects the checks for [`program_checks`](Self::program_checks).
    pub(crate) fn find_program_checks(&self, checks: &[Check]) -> Vec<CheckId> {
        let of_program = checks.iter().filter(|check| {
            let tracks = |track: &Track| track.what == Tracked::Check(check.id) && !track.reverse;
            let is_local =
                check.local_port().is_some() || matches!(check.kind, CheckKind::Process(_));
            self.track.iter().any(tracks)
                && (self.has_port_of(check) || is_local && !self.has_service)
        });
        of_program.map(|check| check.id).collect()
    }
}

/// `vip.notify` and the options that begin with `notify_`. A command that is not set is empty.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Notify {
    /// `notify`
    pub always: Vec<String>,
    /// `notify_master`
    pub master: Vec<String>,
    /// `notify_backup`
    pub backup: Vec<String>,
    /// `notify_fault`
    pub fault: Vec<String>,
    /// `notify_stop`
    pub stop: Vec<String>,
    /// The longest run of each command.
    pub timeout: Duration,
}

impl Notify {
    /// Whether no command is set.
    pub fn is_empty(&self) -> bool {
        [
            &self.always,
            &self.master,
            &self.backup,
            &self.fault,
            &self.stop,
        ]
        .into_iter()
        .all(Vec::is_empty)
    }
}

/// One address of a VIP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VipAddress {
    /// The address, which the holder has as /32 or /128.
    pub ip: IpAddr,
    /// The prefix length in the file, if any.
    pub prefix: Option<u8>,
}

impl VipAddress {
    /// The address with its prefix length, if that describes a subnet with more than one address.
    pub fn subnet(&self) -> Option<(IpAddr, u8)> {
        let longest = if self.ip.is_ipv4() { 32 } else { 128 };
        Some((self.ip, self.prefix.filter(|prefix| *prefix < longest)?))
    }
}

/// One entry of `vip.track`
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Track {
    /// What is tracked.
    pub what: Tracked,
    /// The name of the service or check.
    pub name: String,
    /// Above 0: added while healthy. Below 0: subtracted while not healthy. 0: required.
    pub weight: i16,
    /// Swaps healthy and not healthy.
    pub reverse: bool,
}

pub(super) fn vips(file: &Section, findings: &mut Findings<'_>) -> Vec<Vip> {
    let sections = file.sections(key::VIP);
    let known = Known::new(file);
    let mut vips: Vec<Vip> = sections
        .iter()
        .map(|section| vip(section, &known, findings))
        .collect();
    join_groups(&mut vips, sections, findings);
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
        preempt: section.get(key::VIP_PREEMPT),
        preempt_delay: section.get(key::VIP_PREEMPT_DELAY),
        preempt_damping: section.get(key::VIP_PREEMPT_DAMPING),
        placement: section.get(key::VIP_PLACEMENT),
        probe: section.get(key::VIP_PROBE),
        track: tracks(section, known, findings),
        leader: None,
        has_service: false,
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

/// The addresses of a VIP, from `address` and `addresses`.
pub(super) fn positioned_addresses(vip: &Section) -> impl Iterator<Item = At<VipAddress>> {
    vip.get_at(key::VIP_ADDRESS)
        .into_iter()
        .chain(vip.list_at(key::VIP_ADDRESSES))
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
                Some(meant) => format!("did you mean `{meant}`?"),
                None if self.services.contains(&name.value) => {
                    "this is a service: write `service = …`".into()
                }
                None if self.checks.contains(&name.value) => {
                    "this is a check: write `check = …`".into()
                }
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
        for index in members {
            let vip = &mut vips[index];
            let others: Vec<Track> = tracks
                .iter()
                .filter(|track| !vip.track.contains(track))
                .cloned()
                .collect();
            vip.track.extend(others);
            vip.leader = Some(leader.name.clone());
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
