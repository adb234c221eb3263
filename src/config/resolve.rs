//! Builds the [`Config`] from the file's sections: resolves references and finds duplicates.
//!
//! If a section lacks a value, its mistake is already recorded and the file will be refused. The placeholder used here is
//! then never visible.

use std::collections::{BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;

use chinthe_core::{Placement, ProbeMethod, Tracked};
use chinthe_wire::{check_id, service_id, vip_id};

use super::admin::admin;
use super::changes::Values;
use super::checks::check;
use super::file::{At, FromScalar, Section};
use super::groups::join_groups;
use super::report::{Findings, did_you_mean, shown};
use super::services::{check_forwarding, service, unique_listeners};
use super::vrrp::vrrp;
use super::{
    ADDRESS_OWNER, Check, Cluster, Config, Detail, Endpoint, MAX_VIP_ADDRESSES, MAX_VIPS, Metrics, Notify,
    PerNode, Proxy, Quorum, Track, Vip, VipAddress,
};

/// Builds the configuration and records mistakes.
pub(super) fn resolve(file: &Section, findings: &mut Findings<'_>) -> Config {
    let absent = Section::default();
    let part = |key| file.section(key).unwrap_or(&absent);
    let admin = admin(part("admin"), findings);
    let checks: Vec<Check> = file.sections("check").iter().map(|section| check(section, findings)).collect();
    // The mistakes of a disabled service are reported, too.
    let (services, disabled): (Vec<_>, Vec<_>) = file
        .sections("service")
        .iter()
        .map(|section| (is_enabled(section), service(section, findings)))
        .partition(|(is_enabled, _)| *is_enabled);
    let services = services.into_iter().map(|(_, service)| service).collect();
    let disabled_services = disabled.into_iter().map(|(_, service)| service.name).collect();
    let known = Known::new(file);
    let mut vips: Vec<Vip> =
        file.sections("vip").iter().map(|section| vip(section, &known, findings)).collect();
    join_groups(&mut vips, file.sections("vip"), findings);
    no_vrrp_by_majority(file, findings);
    unique_names(file, findings);
    not_too_many_vips(file, findings);
    unique_vip_addresses(file, findings);
    no_node_as_vip(file, findings);
    unique_listeners(file, &admin, findings);
    check_forwarding(file, findings);
    let metrics = metrics(part("metrics"));
    let proxy = proxy(part("proxy"));
    let cluster = cluster(part("cluster"), findings);
    let values = Values::of(file);
    Config {
        user: file.get("user"),
        cluster,
        admin,
        metrics,
        syslog: part("log").get::<Option<SocketAddr>>("syslog").flatten(),
        proxy,
        checks,
        vips,
        services,
        disabled_services,
        values,
    }
}

/// The `[[service]]` tables of [`Config::services`], in the same order.
pub(super) fn enabled_services(file: &Section) -> impl Iterator<Item = &Section> {
    file.sections("service").iter().filter(|section| is_enabled(section))
}

fn is_enabled(service: &Section) -> bool {
    service.get("enabled").unwrap_or(true)
}

fn cluster(section: &Section, findings: &mut Findings<'_>) -> Cluster {
    let (_, nodes) = section.nodes::<IpAddr>("nodes");
    let mut by_address = Unique::new("node address");
    for (_, address) in &nodes {
        by_address.see(address.value.to_string(), &address.span, findings);
    }
    Cluster {
        name: section.get("name").unwrap_or_default(),
        seeds: section.list::<Endpoint>("seeds").into_iter().map(|at| at.value).collect(),
        secret_file: section.get::<String>("secret_file").unwrap_or_default().into(),
        quorum: quorum(section, nodes.len(), findings),
        witness: section.list("witness").into_iter().map(|at| at.value).collect(),
        nodes: nodes.into_iter().map(|(name, address)| (name.value, address.value)).collect(),
    }
}

fn quorum(section: &Section, named: usize, findings: &mut Findings<'_>) -> Quorum {
    let expected = section.get_at::<i64>("expected_nodes");
    if !wants_majority(section) {
        return Quorum::None;
    }
    if !section.mentions("expected_nodes") {
        let hint = format!("for example `expected_nodes = {}`", named.max(3));
        findings.absence(
            &section.span_of("quorum"),
            "`cluster.quorum`: a majority needs `expected_nodes`".into(),
            hint,
        );
    }
    if let Some(expected) = expected.as_ref().filter(|expected| expected.value < named as i64) {
        // With too small a number, two separate groups could each have a majority.
        let message = format!(
            "`cluster.expected_nodes`: {} is fewer than the {named} nodes of `[cluster.nodes]`",
            expected.value
        );
        findings.problem(&expected.span, message, format!("use {named} or more"));
    }
    Quorum::Majority { of: expected.and_then(|at| u16::try_from(at.value).ok()).unwrap_or(u16::MAX) }
}

fn wants_majority(cluster: &Section) -> bool {
    cluster.get::<String>("quorum").is_some_and(|word| word == "majority")
}

fn metrics(section: &Section) -> Metrics {
    Metrics {
        detail: match section.get::<String>("detail").as_deref() {
            Some("holder") => Detail::Holder,
            Some("aggregate") => Detail::Aggregate,
            Some(_) | None => Detail::Full,
        },
        haproxy_compat: section.get("haproxy_compat").unwrap_or_default(),
        keepalived_compat: section.get("keepalived_compat").unwrap_or_default(),
    }
}

fn proxy(section: &Section) -> Proxy {
    Proxy {
        workers: size(section, "workers"),
        max_connections: size(section, "max_connections"),
        backlog: section.get::<i64>("backlog").and_then(|b| u16::try_from(b).ok()).unwrap_or_default(),
        splice: section.get("splice").unwrap_or_default(),
        spin: section.get("spin").unwrap_or_default(),
        congestion_control: section.get("congestion_control"),
    }
}

fn vip(section: &Section, known: &Known, findings: &mut Findings<'_>) -> Vip {
    let name: String = section.get("name").unwrap_or_default();
    Vip {
        id: vip_id(&name),
        name,
        addresses: vip_addresses(section, findings),
        interface: per_node(section, "interface"),
        priority: narrow(per_node(section, "priority")),
        advertisement_interval: section.get("advertisement_interval").unwrap_or_default(),
        preempt: per_node(section, "preempt"),
        preempt_delay: per_node(section, "preempt_delay"),
        preempt_damping: section.get("preempt_damping").unwrap_or(true),
        preempt_when_connections_below: section
            .get::<i64>("preempt_when_connections_below")
            .and_then(|number| u64::try_from(number).ok()),
        placement: match section.get::<String>("placement").as_deref() {
            Some("spread") => Placement::Spread,
            Some(_) | None => Placement::Address,
        },
        probe: match section.get::<String>("probe").as_deref() {
            Some("none") => ProbeMethod::Timeout,
            Some(_) | None => ProbeMethod::Arp,
        },
        track: tracks(section, known, findings),
        leader: None,
        notify: notify(section),
        vrrp: vrrp(section, findings),
    }
}

fn notify(vip: &Section) -> Notify {
    let command = |key| vip.list(key).into_iter().map(|at| at.value).collect();
    Notify {
        always: command("notify"),
        master: command("notify_master"),
        backup: command("notify_backup"),
        fault: command("notify_fault"),
        stop: command("notify_stop"),
        timeout: vip.get("notify_timeout").unwrap_or_default(),
    }
}

fn vip_addresses(section: &Section, findings: &mut Findings<'_>) -> Vec<VipAddress> {
    let one = section.get::<VipAddress>("address");
    let many = section.list::<VipAddress>("addresses");
    if section.has("address") && section.has("addresses") {
        let hint = "put all addresses into `addresses`".to_owned();
        let span = section.span_of("address");
        findings.problem(&span, "`address` and `addresses` exclude each other".into(), hint);
    }
    if !section.mentions("address") && !section.mentions("addresses") {
        let hint = "for example `address = \"192.168.56.69/24\"`".to_owned();
        findings.absence(&section.span, "missing `address` in `vip`".into(), hint);
    }
    one.into_iter().chain(many.into_iter().map(|at| at.value)).collect()
}

fn tracks(section: &Section, known: &Known, findings: &mut Findings<'_>) -> Vec<Track> {
    let mut seen = Unique::new("entry of `track`");
    let mut tracks = Vec::new();
    for row in section.sections("track") {
        let service = row.get_at::<String>("service");
        let check = row.get_at::<String>("check");
        if !row.mentions("service") && !row.mentions("check") {
            let hint = "for example `{ service = \"myweb\", weight = 2 }`".to_owned();
            findings.absence(&row.span, "`vip.track`: an entry needs `service` or `check`".into(), hint);
        }
        if let (Some(_), Some(check)) = (&service, &check) {
            let hint = "use two entries".to_owned();
            findings.problem(
                &check.span,
                "`vip.track`: an entry has either `service` or `check`".into(),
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
                weight: row.get::<i64>("weight").and_then(|w| i16::try_from(w).ok()).unwrap_or_default(),
                reverse: row.get("reverse").unwrap_or_default(),
            });
        }
    }
    tracks
}

pub(super) fn listeners(section: &Section) -> impl Iterator<Item = At<SocketAddr>> {
    section
        .list::<super::ports::Ports>("listen")
        .into_iter()
        .flat_map(|at| at.value.addresses().map(move |value| At { value, span: at.span.clone() }))
}

pub(super) fn size(section: &Section, key: &str) -> Option<usize> {
    section.get::<i64>(key).and_then(|size| usize::try_from(size).ok())
}

fn per_node<T: FromScalar>(section: &Section, key: &str) -> PerNode<T> {
    let (default, nodes) = section.nodes(key);
    PerNode { default, nodes: nodes.into_iter().map(|(name, at)| (name.value, at.value)).collect() }
}

/// The table of options limits priorities to 255.
fn narrow(priority: PerNode<i64>) -> PerNode<u8> {
    let byte = |priority: i64| u8::try_from(priority).unwrap_or_default();
    PerNode {
        default: priority.default.map(byte),
        nodes: priority.nodes.into_iter().map(|(name, priority)| (name, byte(priority))).collect(),
    }
}

/// The services and checks that `track` can refer to.
struct Known {
    services: BTreeSet<String>,
    disabled_services: BTreeSet<String>,
    checks: BTreeSet<String>,
}

impl Known {
    fn new(file: &Section) -> Self {
        fn by_name<'s>(sections: impl Iterator<Item = &'s Section>) -> BTreeSet<String> {
            sections.filter_map(|section| section.get("name")).collect()
        }
        let disabled = file.sections("service").iter().filter(|section| !is_enabled(section));
        Self {
            services: by_name(enabled_services(file)),
            disabled_services: disabled.filter_map(|section| section.get("name")).collect(),
            checks: by_name(file.sections("check").iter()),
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
                None if self.checks.contains(&name.value) => "this is a check: write `check = …`".into(),
                None => format!("add a `[[{what}]]` with this name"),
            };
            findings.absence(&name.span, format!("there is no {what} {}", shown(&name.value)), hint);
        }
        found
    }
}

/// Reports values that occur twice.
pub(super) struct Unique {
    what: &'static str,
    seen: HashMap<String, Range<usize>>,
}

impl Unique {
    pub(super) fn new(what: &'static str) -> Self {
        Self { what, seen: HashMap::new() }
    }

    pub(super) fn see(&mut self, value: String, span: &Range<usize>, findings: &mut Findings<'_>) {
        if let Some(first) = self.seen.get(&value) {
            // The parser sorts tables by key, so the first one seen may be the second one in the file.
            let (first, second) = if first.start <= span.start { (first, span) } else { (span, first) };
            let line = findings.line(first.start);
            let message = format!("duplicate {}: {}", self.what, shown(&value));
            findings.problem(second, message, format!("line {line} has the same value"));
        } else {
            self.seen.insert(value, span.clone());
        }
    }
}

/// A VRRP neighbour would hold the VIP without the grants of a majority.
fn no_vrrp_by_majority(file: &Section, findings: &mut Findings<'_>) {
    if !file.section("cluster").is_some_and(wants_majority) {
        return;
    }
    for vip in file.sections("vip").iter().filter(|vip| vip.mentions("vrrp")) {
        let message = "`vip.vrrp` excludes `quorum = \"majority\"`".to_owned();
        let hint = "a VRRP neighbour needs no grants: use `quorum = \"none\"`".to_owned();
        findings.problem(&vip.span_of("vrrp"), message, hint);
    }
}

fn unique_names(file: &Section, findings: &mut Findings<'_>) {
    for key in ["check", "vip", "service"] {
        let mut names = Unique::new(key);
        for section in file.sections(key) {
            if let Some(name) = section.get_at::<String>("name") {
                names.see(name.value, &name.span, findings);
            }
        }
    }
}

fn not_too_many_vips(file: &Section, findings: &mut Findings<'_>) {
    let vips = file.sections("vip");
    if let Some(vip) = vips.get(MAX_VIPS) {
        let message = format!("{} virtual IPs are more than the limit of {MAX_VIPS}", vips.len());
        let hint = "put addresses that may move together into the `addresses` of one `[[vip]]`";
        findings.problem(&vip.span, message, hint.to_owned());
    }
    let addresses: Vec<_> = vips.iter().flat_map(positioned_addresses).collect();
    if let Some(address) = addresses.get(MAX_VIP_ADDRESSES) {
        let message =
            format!("{} virtual addresses are more than the limit of {MAX_VIP_ADDRESSES}", addresses.len());
        let hint = "distribute them over several clusters, each with its own nodes";
        findings.problem(&address.span, message, hint.to_owned());
    }
}

fn unique_vip_addresses(file: &Section, findings: &mut Findings<'_>) {
    let mut addresses = Unique::new("virtual address");
    for address in file.sections("vip").iter().flat_map(positioned_addresses) {
        addresses.see(address.value.ip.to_string(), &address.span, findings);
    }
}

/// Both nodes would answer for a VIP that is a node's own address. Only an address owner (priority 255) may share its own.
fn no_node_as_vip(file: &Section, findings: &mut Findings<'_>) {
    let Some(cluster) = file.section("cluster") else { return };
    let (_, nodes) = cluster.nodes::<IpAddr>("nodes");
    let seeds = cluster.list::<Endpoint>("seeds");
    let is_seed = |ip| seeds.iter().any(|seed| matches!(seed.value, Endpoint::Address(at) if at.ip() == ip));
    for vip in file.sections("vip") {
        let priority = narrow(per_node(vip, "priority"));
        for address in positioned_addresses(vip) {
            let ip = address.value.ip;
            let node = nodes.iter().find(|(_, node)| node.value == ip).map(|(name, _)| name.value.as_str());
            let (is_owned, of) = match node {
                Some(node) => (priority.on(node) == Some(&ADDRESS_OWNER), format!("node {}", shown(node))),
                None if is_seed(ip) => {
                    // Any node without an entry in `[cluster.nodes]` can have this address.
                    let is_named = |name: &String| nodes.iter().any(|(node, _)| node.value == *name);
                    let mut unnamed = priority.nodes.iter().filter(|(name, _)| !is_named(name));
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
                findings.problem(&address.span, message, hint.to_owned());
            }
        }
    }
}

/// The addresses of a VIP, from `address` and `addresses`.
pub(super) fn positioned_addresses(vip: &Section) -> impl Iterator<Item = At<VipAddress>> {
    vip.get_at("address").into_iter().chain(vip.list("addresses"))
}
