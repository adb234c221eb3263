//! Writes the configuration as TOML: one `key = value` per line, in the order of the option
//! reference.

use std::collections::{HashMap, HashSet};

use chinthe_config::{MAX_RANGE_PORTS, options as key, printable};

use crate::input::report::Report;
use crate::keepalived::{Instance, Script, without_prefix};
use crate::merge::cluster::{Cluster, file_name};
use crate::merge::dead_interval::ADVERTISEMENT_INTERVAL;
use crate::merge::vips::{Track, Vip};
use crate::model::services::Service;
use crate::model::toml_lines::{Lines, options_text};
use crate::model::value::{Value, cell, list};

pub(super) fn write(cluster: &Cluster, reports: &[Report]) -> String {
    let mut out = Lines(String::new());
    let paths = reports.iter().flat_map(|report| &report.paths);
    let sources: Vec<String> = paths.map(|(path, _)| printable(file_name(path))).collect();
    out.line(format_args!(
        "# Imported by `chinthe import` from {}.",
        sources.join(", ")
    ));
    out.line("# Use the same file on every node. Check it with `chinthe check`.");
    out.line("[cluster]");
    out.value("name", &cluster.name);
    out.value("seeds", list(&cluster.seeds));
    out.value("secret_file", "/etc/chinthe/secret");
    if !cluster.nodes.is_empty() {
        out.header("[cluster.nodes]");
        for (name, address) in &cluster.nodes {
            out.value(name, &address.to_string());
        }
    }
    for table in ["log", "proxy"] {
        let options = options_text(table, &cluster.globals);
        if !options.is_empty() {
            out.header(&format!("[{table}]"));
            out.0.push_str(&options);
        }
    }
    for script in &cluster.checks {
        write_check(&mut out, script);
    }
    for vip in &cluster.vips {
        write_vip(&mut out, vip);
    }
    let mut range_ports = 0;
    for service in &cluster.services {
        write_service(&mut out, service, &reports[service.file], &mut range_ports);
    }
    out.0
}

fn write_check(out: &mut Lines, script: &Script) {
    out.header("[[check]]");
    out.value("name", &script.name);
    match &script.watched {
        Some(("process", name)) => out.value("process", name),
        Some((key, value)) => return out.value(key, value),
        None => out.value("command", list(&script.command)),
    }
    out.value("interval", script.interval);
    if let Some(timeout) = script.timeout {
        out.value("timeout", timeout);
    }
    out.value("fall", script.fall);
    out.value("rise", script.rise);
}

fn write_vip(out: &mut Lines, vip: &Vip) {
    out.header("[[vip]]");
    out.value("name", &vip.name);
    match &vip.addresses[..] {
        [address] => out.value("address", address),
        addresses => out.value("addresses", list(addresses)),
    }
    let first = vip.first();
    common_or_per_node(out, "interface", vip, |node| {
        Some(Value::from(&node.interface))
    });
    per_node(out, "priority", vip, |node| Some(node.priority.into()));
    out.value("advertisement_interval", ADVERTISEMENT_INTERVAL);
    if let Some(dead_interval) = vip.dead_interval {
        out.value("dead_interval", dead_interval);
    }
    common_or_per_node(out, "preempt", vip, |node| {
        (!node.preempt).then_some(Value::Boolean(false))
    });
    common_or_per_node(out, "preempt_delay", vip, |node| {
        if node.preempt {
            node.preempt_delay.map(Value::from)
        } else {
            None
        }
    });
    if let Some(group) = &first.group {
        out.value("group", group);
    }
    if !vip.track.is_empty() {
        let entries = vip.track.iter().map(track_entry);
        out.value("track", Value::List(entries.collect()));
    }
    if !first.routes.is_empty() {
        out.value("routes", Value::List(first.routes.clone()));
    }
    for (key, command) in &first.notify {
        out.value(key, list(command));
    }
    if let Some(vrrp) = vrrp_table(vip) {
        out.line(format_args!("# vrrp = {vrrp}"));
    }
}

/// Writes one value if all imported nodes have it, so that it applies to further nodes, too.
fn common_or_per_node(
    out: &mut Lines,
    option: &str,
    vip: &Vip,
    value: impl Fn(&Instance) -> Option<Value>,
) {
    let is_common = |first: &Value| {
        vip.is_on_all_nodes
            && vip
                .instances
                .iter()
                .all(|(_, node)| value(node).as_ref() == Some(first))
    };
    match value(vip.first()).filter(is_common) {
        Some(common) => out.value(option, common),
        None => per_node(out, option, vip, value),
    }
}

/// Writes an inline table of the nodes that have a value, if there are any.
fn per_node(out: &mut Lines, option: &str, vip: &Vip, value: impl Fn(&Instance) -> Option<Value>) {
    let instances = vip.instances.iter();
    let cells = instances.filter_map(|(node, instance)| Some(cell(node, value(instance)?)));
    out.inline_table(option, cells.collect());
}

fn track_entry(track: &Track) -> Value {
    let mut cells = vec![
        cell(track.key, &track.name),
        cell("weight", track.weight.weight),
    ];
    if track.weight.reverse {
        cells.push(cell("reverse", true));
    }
    Value::Table(cells)
}

/// The settings of VRRP on the wire, which are written as a comment: only a migration needs them.
fn vrrp_table(vip: &Vip) -> Option<Value> {
    let instance = vip.first();
    let is_ipv6 = instance.advertised.first()?.is_ipv6();
    let version = instance.effective_version();
    let mut cells = vec![cell("vrid", instance.vrid?), cell("version", version)];
    if let Some(password) = &instance.password {
        cells.push(cell("auth_pass", password));
    }
    if vip.peers.is_empty() {
        cells.push(cell("mode", "multicast"));
    } else {
        cells.push(cell("mode", "unicast"));
        let peers = vip.peers.iter().filter(|peer| peer.is_ipv6() == is_ipv6);
        cells.push(cell("peers", list(peers)));
    }
    let interval = instance.effective_interval();
    cells.push(cell("advertisement_interval", interval));
    let advertised = instance.advertised.iter().map(ToString::to_string);
    if advertised
        .clone()
        .ne(vip.addresses.iter().map(|address| without_prefix(address)))
    {
        cells.push(cell("addresses", list(advertised)));
    }
    if instance.advertised_on != instance.interface {
        cells.push(cell("interface", &instance.advertised_on));
    }
    Some(Value::Table(cells))
}

fn write_service(out: &mut Lines, service: &Service, report: &Report, range_ports: &mut usize) {
    out.line("");
    out.line(format_args!("# {}", printable(&service.origin)));
    let mut options = service.options.clone();
    if !service.decisions.is_empty() {
        out.line("# Not enabled, because chinthe can't do what these lines do:");
        // All servers repeat the decision about a line that they share.
        let mut seen = HashSet::new();
        let mut decisions = Vec::from_iter(&service.decisions);
        decisions.retain(|decision| seen.insert(*decision));
        for decisions in decisions.chunk_by(|one, next| {
            one.reason == next.reason && report.locate(one.line).0 == report.locate(next.line).0
        }) {
            let first = decisions[0];
            let (path, line) = report.locate(first.line);
            let also: Vec<String> = decisions[1..]
                .iter()
                .map(|other| report.locate(other.line).1.to_string())
                .collect();
            let also = if also.is_empty() {
                String::new()
            } else {
                format!(" (also {})", also.join(", "))
            };
            let text = format!(
                "{}:{line}: {}{also}: {}",
                file_name(path),
                first.subject,
                first.reason
            );
            out.line(format_args!("#   {}", printable(&text)));
        }
        out.line("# If the service works without them, remove `enabled = false`.");
        options.set(key::SERVICE_ENABLED, false);
    }
    options.set(key::SERVICE_NAME, &service.name);
    options.set(key::SERVICE_LISTEN, listen_list(service, range_ports));
    out.line("[[service]]");
    out.options("service", &options);
    for backend in &service.backends {
        let mut options = backend.options.clone();
        options.set(key::SERVICE_BACKEND_NAME, &backend.name);
        out.header("[[service.backend]]");
        out.options("service.backend", &options);
    }
}

/// Writes consecutive ports as a range, as long as the file may have more `range_ports`.
fn listen_list(service: &Service, range_ports: &mut usize) -> Value {
    let mut addresses: Vec<_> = service
        .listen
        .iter()
        .map(|listener| listener.address)
        .collect();
    let mut first_positions = HashMap::new();
    for (position, address) in addresses.iter().enumerate() {
        first_positions.entry(address.ip()).or_insert(position);
    }
    addresses.sort_by_key(|address| first_positions[&address.ip()]);
    let mut texts = Vec::new();
    for run in addresses.chunk_by(|one, next| {
        one.ip() == next.ip() && one.port().checked_add(1) == Some(next.port())
    }) {
        match run {
            [first, .., last] if *range_ports + run.len() <= MAX_RANGE_PORTS => {
                *range_ports += run.len();
                texts.push(format!("{first}-{}", last.port()));
            }
            _ => texts.extend(run.iter().map(ToString::to_string)),
        }
    }
    list(texts)
}
