//! All that an outsider can find out about a cluster, as lines that can be compared.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::fs;
use std::net::{SocketAddr, UdpSocket};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use chinthe_cluster::publish::Directory;
use chinthe_core::Incarnation;
use chinthe_lab::{Lab, Node};
use chinthe_peers::gossip::{Gossip, Report};
use chinthe_peers::{Identity, PORT};
use chinthe_wire::random;
use chinthe_wire::seal::{Keyring, MAX_DATAGRAM};
use serde_json::Value;

use super::plan::World;
use crate::support::alerting::{lasting_alerts, scrape_as};
use crate::support::cluster::WAIT_TIMEOUT;
use crate::support::firewall::nft;

pub(super) type Facts = BTreeSet<String>;

/// Records the recipients of the last two seconds, also those that don't answer ARP.
pub(super) const RECORD_RECIPIENTS: &str = "add table ip wire; \
    add set ip wire recipients { type ipv4_addr; flags dynamic,timeout; timeout 2s; }; \
    add chain ip wire output { type filter hook output priority 0; }; \
    add rule ip wire output udp dport 7780 update @recipients { ip daddr }";

/// The fields of the status that have counters, terms, or the time of an event.
const HISTORY: [&str; 14] = [
    "last_minute",
    "last_minute_missing",
    "age_ms",
    "last_seen",
    "since",
    "holder_since",
    "term",
    "traceparent",
    "traffic",
    "connections_active",
    "connections_total",
    "connections_elsewhere",
    "total_elsewhere",
    "accept_pauses",
];

/// The facts about each node, without those that take long to find out.
pub(super) fn of_nodes(lab: &Lab, world: &World) -> Result<Facts, Box<dyn Error>> {
    let mut facts = Facts::new();
    for (machine, number) in &world.nodes {
        let node = &lab.nodes()[*machine];
        let mut counts = BTreeMap::<String, usize>::new();
        for line in [of_api(node)?, of_processes(node)?, of_nftables(node)?].concat() {
            *counts.entry(line).or_default() += 1;
        }
        facts.extend(
            counts
                .iter()
                .map(|(line, count)| format!("n{number}: {line} ({count})")),
        );
    }
    Ok(facts)
}

fn of_api(node: &Node) -> Result<Vec<String>, Box<dyn Error>> {
    let mut status = node.status()?;
    // This note is about the load of the machine that runs the test.
    if let Some(problems) = status["problems"].as_array_mut() {
        problems.retain(|problem| problem["kind"] != "node_late");
    }
    let mut lines = flatten("status", &status);
    for path in ["/api/v1/prometheus/targets", "/api/v1/administration"] {
        lines.extend(flatten(path, &node.get(path)?.parse()?));
    }
    for line in node.metrics()?.lines() {
        // The counter of requests gets a series with the first request for a path.
        let is_history =
            line.starts_with("chinthe_admin_requests_total") || line.contains("node_late");
        // A takeover has a series for five minutes.
        let is_takeover =
            line.starts_with("chinthe_takeover_seconds") && !line.contains("cause=\"none\"");
        if let Some((series, _)) = line.rsplit_once(' ')
            && !line.starts_with('#')
            && !is_history
            && !is_takeover
        {
            lines.push(format!("series {series}"));
        }
    }
    Ok(lines)
}

/// One line for each value, with its path.
fn flatten(path: &str, json: &Value) -> Vec<String> {
    match json {
        Value::Object(fields) => {
            let compared = fields
                .iter()
                .filter(|(key, _)| !HISTORY.contains(&key.as_str()));
            compared
                .flat_map(|(key, value)| flatten(&format!("{path}/{key}"), value))
                .collect()
        }
        Value::Array(items) => {
            let numbered = items.iter().enumerate();
            numbered
                .flat_map(|(at, item)| flatten(&format!("{path}/{at}"), item))
                .collect()
        }
        value => vec![format!("{path} = {value}")],
    }
}

fn of_processes(node: &Node) -> Result<Vec<String>, Box<dyn Error>> {
    let mut lines = Vec::new();
    for role in ["run", "daemon", "guard", "forwarder"] {
        for process in node.processes(role) {
            lines.push(format!("process {role}"));
            for descriptor in fs::read_dir(format!("/proc/{process}/fd"))? {
                let path = descriptor?.path();
                // An upgrade replaces the standard input and output of the launcher, which logs to neither.
                if role == "run" && (path.ends_with("0") || path.ends_with("1")) {
                    continue;
                }
                let target = fs::read_link(path)?.display().to_string();
                lines.push(format!(
                    "descriptor of {role}: {}",
                    target.replace(char::is_numeric, "")
                ));
            }
        }
    }
    Ok(lines)
}

/// The objects of chinthe's tables, and the recipients on the wire.
fn of_nftables(node: &Node) -> Result<Vec<String>, Box<dyn Error>> {
    let ruleset: Value = nft(node.machine(), &["--json", "list", "ruleset"])?.parse()?;
    let objects = ruleset["nftables"].as_array().into_iter().flatten();
    let mut lines = Vec::new();
    for (kind, object) in objects.filter_map(Value::as_object).flatten() {
        if object["table"] == "wire" {
            let elements = object["elem"].as_array().into_iter().flatten();
            lines.extend(elements.map(|element| format!("recipient {}", element["elem"]["val"])));
        } else if object["table"] != "firewall" {
            let names =
                ["family", "table", "chain", "name"].map(|key| object[key].as_str().unwrap_or("-"));
            lines.push(format!("nftables {kind} {}", names.join(" ")));
        }
    }
    Ok(lines)
}

/// The alert rules that are true.
pub(super) fn of_alerts(lab: &Lab, world: &World) -> Result<Facts, Box<dyn Error>> {
    let nodes = world.nodes.iter();
    let metrics = nodes
        .flat_map(|(machine, number)| scrape_as(&lab.nodes()[*machine], &format!("n{number}")));
    let alerts = lasting_alerts(metrics.collect(), &lab.logs().with_file_name("alerts.yml"))?;
    Ok(alerts
        .iter()
        .map(|alert| format!("alert {alert:?}"))
        .collect())
}

/// The keys that the running nodes publish.
///
/// Numbered keys are slots, of which a node has a fixed number. A slot counts unless it is empty, has
/// counters, or has only tombstones: gossip needs those to pass a removal on.
pub(super) fn of_gossip(lab: &Lab, world: &World) -> Result<Facts, Box<dyn Error>> {
    let directory = read_gossip(lab, world)?;
    let mut facts = Facts::new();
    for number in world.nodes.values() {
        for (key, value) in directory.members[&format!("n{number}")].values.iter() {
            let counts = match key.split_once('/') {
                Some((_, slot)) if slot.parse::<u8>().is_err() => true,
                Some(("work", _)) => false,
                Some(("off", _)) => value.contains(r#""is_forgotten":false,"has_stopped":false"#),
                _ => !value.is_empty() && !value.contains("node_late"),
            };
            if counts {
                facts.insert(format!("n{number}: gossip key {key}"));
            }
        }
    }
    Ok(facts)
}

/// Takes part in the gossip until all running nodes count as live.
fn read_gossip(lab: &Lab, world: &World) -> Result<Directory, Box<dyn Error>> {
    let machine = lab.machine("monitor")?;
    let socket = machine
        .namespace()
        .within(|| UdpSocket::bind("0.0.0.0:0"))?;
    socket.set_read_timeout(Some(Duration::from_millis(10)))?;
    let secret = fs::read_to_string(lab.nodes()[0].secret())?;
    let identity = Identity {
        name: "observer".into(),
        address: (machine.address(), socket.local_addr()?.port()).into(),
        cluster: "shop".into(),
        keyring: Keyring::new(secret.trim().as_bytes(), "shop"),
        incarnation: Incarnation(random()),
        cookies: random(),
    };
    let sending = socket.try_clone()?;
    let send = Box::new(move |datagram: &[u8], to, _| drop(sending.send_to(datagram, to)));
    let (sender, reports) = mpsc::channel();
    let gossip = Gossip::start(
        identity,
        send,
        Arc::new(move |report| drop(sender.send(report))),
    )?;
    let address =
        |machine: &usize| SocketAddr::from((lab.nodes()[*machine].machine().address(), PORT));
    gossip.set_peers(world.nodes.keys().map(address));
    let mut directory = Directory::default();
    lab.wait_for("the gossip of all nodes", WAIT_TIMEOUT, || {
        let mut datagram = [0; MAX_DATAGRAM];
        while let Ok((length, from)) = socket.recv_from(&mut datagram) {
            gossip.receive(datagram[..length].to_vec(), from);
        }
        for report in reports.try_iter() {
            if let Report::Directory(latest) = report {
                directory = latest;
            }
        }
        world.nodes.values().all(|number| {
            let entry = directory.members.get(&format!("n{number}"));
            entry.is_some_and(|entry| entry.live && entry.values.contains_key("cfg"))
        })
    })?;
    Ok(directory)
}
