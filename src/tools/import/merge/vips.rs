//! Merges the VRRP instances of several nodes into VIPs, and decides what replaces their scripts.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::IpAddr;
use std::time::Duration;

use chinthe_model::Weight;
use ipnet::IpNet;

use crate::input::host::{Host, UNCONVERTED_SCRIPT, code_of, flaw};
use crate::input::report::{Report, Severity};
use crate::input::words::{Names, valid_name};
use crate::keepalived::{
    Instance, KeepalivedFile, Script, checks_process, without_prefix, without_signal,
};

/// The highest effective priority.
const MAX_PRIORITY: i16 = 254;

/// The priority of nodes that a VIP doesn't name.
pub(crate) const DEFAULT_PRIORITY: i16 = 100;

/// `[[vip]]`.
#[derive(Debug)]
pub(crate) struct Vip {
    pub(crate) name: String,
    pub(crate) addresses: Vec<String>,
    /// The name of each node that has the VIP, with its instance. Never empty.
    pub(crate) instances: Vec<(String, Instance)>,
    pub(crate) is_on_all_nodes: bool,
    pub(crate) track: Vec<Track>,
    pub(crate) peers: Vec<IpAddr>,
    pub(crate) dead_interval: Option<Duration>,
}

impl Vip {
    /// The instance of the first node. Its settings apply where the nodes can't differ.
    pub(crate) fn first(&self) -> &Instance {
        &self.instances[0].1
    }

    /// The node with the highest priority. `None` if that is a node whose file is not imported.
    pub(crate) fn preferred_node(&self) -> Option<&str> {
        let instances = self.instances.iter();
        let (node, best) = instances.max_by_key(|(_, instance)| instance.priority)?;
        let is_known = self.instances.len() > 1 || i16::from(best.priority) > DEFAULT_PRIORITY;
        is_known.then_some(node)
    }
}

/// An entry of `track`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Track {
    /// `service` or `check`.
    pub(crate) key: &'static str,
    pub(crate) name: String,
    pub(crate) weight: Weight,
}

pub(crate) struct VipMerger<'a> {
    /// Names of the nodes.
    names: &'a [String],
    /// Names of the services that replace haproxy.
    services: Vec<String>,
    /// The ports at which only haproxy has listened.
    closed_ports: BTreeSet<u16>,
    /// Scripts that become checks, by name.
    checks: BTreeMap<String, Script>,
    vip_names: Names,
    host: Host<'a>,
    reports: &'a mut [Report],
}

impl<'a> VipMerger<'a> {
    pub(crate) fn new(
        names: &'a [String],
        services: Vec<String>,
        closed_ports: BTreeSet<u16>,
        host: Host<'a>,
        reports: &'a mut [Report],
    ) -> Self {
        Self {
            names,
            services,
            closed_ports,
            checks: BTreeMap::new(),
            vip_names: Names::default(),
            host,
            reports,
        }
    }

    /// Returns the VIPs and the checks that they track.
    ///
    /// Instances of different nodes are the same VIP if they have an address or the name in common.
    pub(crate) fn merge(
        mut self,
        nodes: &[KeepalivedFile],
        seeds: &[IpAddr],
    ) -> (Vec<Vip>, Vec<Script>) {
        let mut vips: Vec<Vip> = Vec::new();
        for (index, node) in nodes.iter().enumerate() {
            self.report_unused_scripts(index, node);
            // Of two scripts with the same name, the first one counts.
            let scripts = node.scripts.iter().rev();
            let scripts = scripts
                .map(|script| (script.name.as_str(), script))
                .collect();
            let vips_of_other_nodes = vips.len();
            for instance in &node.instances {
                let track = self.track(index, &scripts, instance);
                for (keyword, command) in &instance.notify {
                    let Some(reason) = flaw(command, self.host) else {
                        continue;
                    };
                    let text = format!("`{keyword}` of instance {}: {reason}", instance.name);
                    self.reports[index].left_out(instance.line, text);
                }
                let is_same = |vip: &&mut Vip| {
                    vip.first().name == instance.name
                        || have_common_address(&vip.addresses, &instance.addresses)
                };
                match vips[..vips_of_other_nodes].iter_mut().find(is_same) {
                    Some(vip) => self.add_node(index, instance, &track, vip),
                    None => vips.extend(self.new_vip(index, instance, track, &vips, seeds)),
                }
            }
        }
        for vip in &mut vips {
            vip.is_on_all_nodes = vip.instances.len() == nodes.len();
            self.adjust_weights(vip);
        }
        (vips, self.checks.into_values().collect())
    }

    fn new_vip(
        &mut self,
        index: usize,
        instance: &Instance,
        track: Vec<Track>,
        vips: &[Vip],
        seeds: &[IpAddr],
    ) -> Option<Vip> {
        let report = &mut self.reports[index];
        let used: HashSet<&str> = vips
            .iter()
            .flat_map(|vip| &vip.addresses)
            .map(|address| without_prefix(address))
            .collect();
        let mut addresses = instance.addresses.clone();
        addresses.retain(|address| !used.contains(without_prefix(address)));
        if addresses.len() < instance.addresses.len() {
            let text = format!(
                "instance {}: another instance has the same address",
                instance.name
            );
            report.left_out(instance.line, text);
        }
        if addresses.is_empty() {
            return None;
        }
        let name = self.vip_names.take(&instance.name);
        if name != instance.name {
            report.repaired(
                instance.line,
                format!("instance {}: renamed to `{name}`", instance.name),
            );
        }
        let instances = vec![(self.names[index].clone(), instance.clone())];
        let peers = if instance.peers.is_empty() {
            Vec::new()
        } else {
            seeds.to_vec()
        };
        Some(Vip {
            name,
            addresses,
            instances,
            is_on_all_nodes: false,
            track,
            peers,
            dead_interval: None,
        })
    }

    /// Adds a node to the VIP of another node.
    fn add_node(&mut self, index: usize, instance: &Instance, track: &[Track], vip: &mut Vip) {
        let node = self.names[index].clone();
        let report = &mut self.reports[index];
        let line = instance.line;
        let name = &instance.name;
        if vip.instances.iter().any(|(known, _)| *known == node) {
            let text = format!(
                "instance {name}: another instance of this node belongs to VIP `{}`",
                vip.name
            );
            report.left_out(line, text);
            return;
        }
        if *name != vip.first().name {
            report.note(
                line,
                format!(
                    "instance {name}: named `{}`, as on the first node",
                    vip.name
                ),
            );
        }
        let first = vip.first();
        for (differs, difference) in [
            (
                sorted(&instance.addresses) != sorted(&vip.addresses),
                "has other addresses",
            ),
            (*track != vip.track[..], "tracks other scripts or weights"),
            (
                instance.group.is_some() != first.group.is_some(),
                "has other groups",
            ),
            (instance.routes != first.routes, "has other routes"),
            (
                instance.notify != first.notify,
                "has other commands of `notify`",
            ),
        ] {
            if differs {
                let text = format!("instance {name}: the first node {difference}, which are used");
                report.left_out(line, text);
            }
        }
        if instance.vrid != first.vrid || instance.password != first.password {
            let text = format!(
                "instance {name}: `virtual_router_id` and password are now the same on all nodes; with keepalived, two nodes held the address"
            );
            report.repaired(line, text);
        }
        vip.instances.push((node, instance.clone()));
    }

    /// Converts the scripts that an instance tracks.
    fn track(
        &mut self,
        index: usize,
        scripts: &BTreeMap<&str, &Script>,
        instance: &Instance,
    ) -> Vec<Track> {
        let mut track: Vec<Track> = Vec::new();
        let mut known = HashSet::new();
        for tracked in &instance.tracked_scripts {
            let Some(script) = scripts.get(tracked.name.as_str()).copied() else {
                let text = format!(
                    "removed `{}`: there is no such script, so keepalived ignores it, too",
                    tracked.name
                );
                self.reports[index].repaired(tracked.line, text);
                continue;
            };
            if script.line > tracked.line && !matches!(script.watched, Some(("interface", _))) {
                let text = format!(
                    "`{}`: now counts; keepalived ignores it, because it is defined below",
                    tracked.name
                );
                self.reports[index].left_out(tracked.line, text);
            }
            let weight = tracked.weight.unwrap_or(script.weight);
            let needs_haproxy = self.is_about(script, "haproxy") || self.uses_closed_port(script);
            let (key, names) = if needs_haproxy && !self.services.is_empty() {
                self.report_replacement(index, script);
                ("service", self.services.clone())
            } else {
                self.suggest_local_ports(index, script);
                ("check", vec![self.add_check(index, script)])
            };
            for name in names {
                if known.insert((key, name.clone())) {
                    track.push(Track { key, name, weight });
                }
            }
        }
        track
    }

    /// Whether a script has to do with a `program`. Its name counts if its file is not on this
    /// machine.
    fn is_about(&self, script: &Script, program: &str) -> bool {
        let text = match (&script.watched, script.command.first()) {
            (Some(("process", name)), _) => name.clone(),
            (Some(_), _) | (None, None) => return false,
            (None, Some(program))
                if program.starts_with('/') && (self.host.file)(program).is_none() =>
            {
                format!("{} {}", script.name, script.command.join(" "))
            }
            (None, Some(_)) => code_of(&script.command, self.host),
        };
        text.to_ascii_lowercase().contains(program)
    }

    /// Whether a script names a port that closes with haproxy, as in `curl http://localhost:1967/health`.
    fn uses_closed_port(&self, script: &Script) -> bool {
        let code = code_of(&script.command, self.host);
        code.split(':').skip(1).any(|after_colon| {
            let mut digits = after_colon.split(|c: char| !c.is_ascii_alphanumeric());
            let port = digits.next().and_then(|digits| digits.parse().ok());
            port.is_some_and(|port| self.closed_ports.contains(&port))
        })
    }

    /// Only the operator knows whether a proxy that stays may serve on two nodes, and at which ports.
    fn suggest_local_ports(&mut self, index: usize, script: &Script) {
        let mut proxies = ["haproxy", "nginx"].into_iter();
        if let Some(program) = proxies.find(|program| self.is_about(script, program)) {
            let text = format!(
                "script {}: a move resets the connections of {program}; to let them continue, add its ports to the VIP, such as `local_ports = [80, 443]`",
                script.name
            );
            self.reports[index].note(script.line, text);
        }
    }

    fn report_replacement(&mut self, index: usize, script: &Script) {
        let names: Vec<String> = self
            .services
            .iter()
            .map(|service| format!("`{service}`"))
            .collect();
        let names = names.join(", ");
        let report = &mut self.reports[index];
        if script.watched.is_some() || checks_process(&script.command) {
            let text = format!(
                "script {}: replaced by tracking {names}, which also notices that all backends are down",
                script.name
            );
            report.note(script.line, text);
        } else {
            let text = format!(
                "script {}: replaced by tracking {names}, because haproxy no longer runs; if it checks more than haproxy, add it as a `[[check]]`",
                script.name
            );
            report.left_out(script.line, text);
        }
    }

    /// Returns the name of the check.
    fn add_check(&mut self, index: usize, script: &Script) -> String {
        let report = &mut self.reports[index];
        let name = valid_name(&script.name);
        let is_secret = |path: &str| (self.host.file)(path).is_some_and(|file| file.is_secret);
        let (script, remark) = match without_signal(script) {
            Some((other, is_same)) => {
                let text = "looks for the process by its name, because only root may send signals to other users' processes";
                (
                    other,
                    Some((
                        if is_same {
                            Severity::Note
                        } else {
                            Severity::LeftOut
                        },
                        text,
                    )),
                )
            }
            None if matches!(&script.watched, Some(("file", path)) if is_secret(path)) => {
                let text = "the check fails unless the daemon's user may read its file";
                (script.clone(), Some((Severity::LeftOut, text)))
            }
            None if script.watched.is_some() || checks_process(&script.command) => {
                (script.clone(), None)
            }
            None => {
                if let Some(reason) = flaw(&script.command, self.host) {
                    report.left_out(script.line, format!("script {name}: {reason}"));
                }
                (script.clone(), Some((Severity::Decide, UNCONVERTED_SCRIPT)))
            }
        };
        if let Some((severity, text)) = remark {
            report.add(script.line, severity, format!("script {name}: {text}"));
        }
        let limit =
            |time: Duration| time.clamp(Duration::from_millis(10), Duration::from_secs(3600));
        let script = Script {
            name: name.clone(),
            interval: limit(script.interval),
            timeout: script.timeout.map(limit),
            ..script.clone()
        };
        let known = self
            .checks
            .entry(name.clone())
            .or_insert_with(|| script.clone());
        if *known
            != (Script {
                line: known.line,
                weight: known.weight,
                ..script.clone()
            })
        {
            let text = format!("script {name}: another script has the same name, which is used");
            report.left_out(script.line, text);
        }
        name
    }

    fn report_unused_scripts(&mut self, index: usize, node: &KeepalivedFile) {
        let report = &mut self.reports[index];
        let used: HashSet<&String> = node
            .instances
            .iter()
            .flat_map(|i| &i.tracked_scripts)
            .map(|tracked| &tracked.name)
            .collect();
        for script in node
            .scripts
            .iter()
            .filter(|script| !used.contains(&script.name))
        {
            let text = format!(
                "script {}: not needed, because no converted instance tracks it",
                script.name
            );
            report.note(script.line, text);
        }
    }

    /// Adjusts the weights of services that replace a script, which watched only one thing: the
    /// haproxy process.
    fn adjust_weights(&mut self, vip: &mut Vip) {
        let priorities = || {
            vip.instances
                .iter()
                .map(|(_, instance)| i16::from(instance.priority))
        };
        let highest = priorities().max().unwrap_or(DEFAULT_PRIORITY);
        // The priority of a node whose file is not imported is unknown.
        let other = (vip.instances.len() < 2).then_some(DEFAULT_PRIORITY);
        let lowest = priorities().chain(other).min().unwrap_or(DEFAULT_PRIORITY);
        let gap = priorities().chain(other).max().unwrap_or(highest) - lowest;
        let added: i16 = vip
            .track
            .iter()
            .map(|track| track.weight.weight.max(0))
            .fold(0, i16::saturating_add);
        let exceeds = self.services.len() > 1 && highest.saturating_add(added) > MAX_PRIORITY;
        let is_required_service =
            |track: &Track| track.key == "service" && track.weight.weight == 0;
        let is_required = vip.track.iter().any(is_required_service);
        // Without preemption no weight moves a VIP. It leaves a node without backends anyway.
        if vip.instances.iter().all(|(_, instance)| !instance.preempt) {
            vip.track.retain(|track| !is_required_service(track));
        }
        for track in vip.track.iter_mut().filter(|track| track.key == "service") {
            let weight = &mut track.weight.weight;
            if *weight == 0 {
                *weight = -(gap + 1).min(MAX_PRIORITY);
            } else if *weight > 0 && exceeds {
                *weight = -*weight;
            }
        }
        let name = &vip.first().name;
        if is_required {
            let text = format!(
                "instance {name}: if a service fails on one node only, another node takes the address; if it fails on all nodes, the address stays"
            );
            self.reports[0].note(0, text);
        } else if exceeds {
            let text = format!(
                "instance {name}: the weights of all services exceed the highest priority {MAX_PRIORITY}; they are now subtracted when a service fails"
            );
            self.reports[0].note(0, text);
        }
    }
}

/// keepalived gives the interface a VIP's prefix. That matters where a node has no address of its
/// own in the subnet.
pub(crate) fn report_lost_prefixes(vips: &[Vip], nodes: &[IpAddr], report: &mut Report) {
    let subnets = vips
        .iter()
        .flat_map(|vip| &vip.addresses)
        .filter_map(|address| address.parse::<IpNet>().ok());
    for subnet in subnets.filter(|subnet| subnet.prefix_len() < subnet.max_prefix_len()) {
        let is_foreign = !nodes.is_empty() && !nodes.iter().any(|node| subnet.contains(node));
        let severity = if is_foreign {
            Severity::ToDo
        } else {
            Severity::Note
        };
        let text = "the interface gets a VIP as a /32 or /128, and a route to its subnet. If a node has no address of its own there, name that subnet to programs that take their local networks from the interfaces, such as dnsmasq";
        report.add(0, severity, text);
    }
}

fn have_common_address(some: &[String], others: &[String]) -> bool {
    some.iter().any(|one| {
        others
            .iter()
            .any(|other| without_prefix(one) == without_prefix(other))
    })
}

fn sorted(addresses: &[String]) -> Vec<&String> {
    let mut sorted: Vec<&String> = addresses.iter().collect();
    sorted.sort();
    sorted
}
