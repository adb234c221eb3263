//! One observation of both sides: the wire, and what `status`, `doctor` and the alert rules report.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::thread;
use std::time::Instant;

use chinthe_lab::{Lab, Node, Tally};
use serde::Deserialize;

use super::cluster::Planned;
use super::plan::Fault;
use super::wire::{Fate, Results, Route, Wire, find_holders};
use crate::support::alerting::{Alert, lasting_alerts, scrape};
use crate::support::cluster::Cluster;
use crate::support::problems::reports;
use crate::support::program::{Program, WELL_OR_DEGRADED};

/// A problem or a note, as in `status --json`.
#[derive(Deserialize, PartialEq, Eq)]
pub(super) struct Problem {
    pub(super) kind: String,
    pub(super) subject: String,
    pub(super) message: String,
    /// The nodes that report the problem.
    #[serde(default)]
    pub(super) nodes: Vec<String>,
}

pub(super) struct Status {
    pub(super) exits_with_0: bool,
    pub(super) text: String,
    pub(super) problems: Vec<Problem>,
}

/// An error or a warning of `doctor`.
#[derive(Debug)]
pub(super) struct Finding {
    /// The node on which `doctor` ran.
    pub(super) node: &'static str,
    pub(super) is_error: bool,
    pub(super) message: String,
    pub(super) hint: String,
}

pub(super) struct Observation {
    pub(super) clients: Results,
    /// The clients of the second VIP.
    pub(super) second_clients: Tally,
    pub(super) clients_on_nodes: BTreeMap<(&'static str, SocketAddr), Tally>,
    /// The connections that were open before the fault.
    pub(super) connections: Vec<(Route, Fate)>,
    pub(super) holders: BTreeSet<String>,
    /// The status of each node that runs.
    pub(super) statuses: BTreeMap<&'static str, Status>,
    pub(super) findings: Vec<Finding>,
    pub(super) alerts: BTreeSet<Alert>,
}

impl Status {
    pub(super) fn of(node: &Node) -> Result<Self, Box<dyn Error>> {
        let output = node.command().arg("status").output()?;
        let json = node
            .command()
            .args(["status", "--json"])
            .exit_with(WELL_OR_DEGRADED)?;
        let json: serde_json::Value = serde_json::from_str(&json)?;
        let mut problems: Vec<Problem> = serde_json::from_value(reports(&json).into())?;
        // This note is about the load of the machine that runs the test.
        problems.retain(|problem| problem.kind != "node_late");
        Ok(Self {
            exits_with_0: output.status.success(),
            text: String::from_utf8(output.stdout)?,
            problems,
        })
    }

    pub(super) fn is_all_clear(&self) -> bool {
        self.exits_with_0 && self.problems.is_empty()
    }

    /// The first line without its parts of the form "`ha1` holds `vi_1`, `vi_2`".
    pub(super) fn first_line_without_holders(&self) -> String {
        let parts = self.first_line().split_inclusive(['.', ';']);
        let names_holder = |part: &str| {
            part.split_once("` holds ")
                .is_some_and(|(_, vips)| vips.split(' ').all(|word| word.starts_with("`vi_")))
        };
        parts.filter(|part| !names_holder(part)).collect()
    }

    pub(super) fn first_line(&self) -> &str {
        self.text.lines().next().unwrap_or_default()
    }
}

impl Observation {
    /// Takes the reports now, and the wire from `since` on. Prints all of it.
    pub(super) fn take(
        cluster: &Cluster<Planned>,
        wire: &Wire,
        since: Instant,
    ) -> Result<Self, Box<dyn Error>> {
        let lab = &cluster.lab;
        let clients = wire.results(since);
        let holders = find_holders(lab, &cluster.plan)?;
        let mut statuses = BTreeMap::new();
        for name in cluster.plan.running_members() {
            statuses.insert(name, Status::of(lab.node(name)?)?);
        }
        let alerts = find_alerts(lab)?;
        let observation = Self {
            clients,
            second_clients: wire.second.tally(since),
            clients_on_nodes: wire
                .on_nodes
                .iter()
                .map(|(key, client)| (*key, client.tally(since)))
                .collect(),
            holders,
            statuses,
            findings: run_doctors(cluster)?,
            connections: wire.test_connections(),
            alerts,
        };
        observation.print();
        Ok(observation)
    }

    pub(super) fn critical_alerts(&self) -> impl Iterator<Item = &Alert> {
        self.alerts.iter().filter(|alert| is_critical(alert))
    }

    fn print(&self) {
        for (destination, tally) in &self.clients {
            println!(
                "clients of {destination}: {:?} {:?}",
                tally.answers, tally.failures
            );
        }
        println!("holders: {:?}", self.holders);
        for (route, fate) in &self.connections {
            if *fate != Fate::Continues {
                println!("connection: {route:?} {fate:?}");
            }
        }
        for alert in &self.alerts {
            println!("alert: {alert:?}");
        }
        for finding in &self.findings {
            println!("doctor: {finding:?}");
        }
        for (name, status) in &self.statuses {
            println!("status of {name}: {}", status.text);
        }
    }
}

/// The rules that are true with the present metrics of all nodes.
pub(super) fn find_alerts(lab: &Lab) -> io::Result<BTreeSet<Alert>> {
    let metrics = lab.nodes().iter().flat_map(scrape).collect();
    lasting_alerts(metrics, &lab.logs().with_file_name("alerts.yml"))
}

pub(super) fn is_critical(alert: &Alert) -> bool {
    alert["severity"] == "critical"
}

/// Runs `doctor` on all nodes that have power.
fn run_doctors(cluster: &Cluster<Planned>) -> Result<Vec<Finding>, Box<dyn Error>> {
    let plan = &cluster.plan;
    if plan.has(&[Fault::DaemonHangs]) {
        return run_doctors_on(cluster, &plan.members());
    }
    let mut findings = run_doctors_on(cluster, &plan.running_members())?;
    if plan.has(&[Fault::DaemonStops]) {
        // There `doctor` opens the cluster's port, so another `doctor` would take it for a daemon.
        for &name in &plan.faulty {
            findings.extend(run_doctors_on(cluster, &[name])?);
        }
    }
    Ok(findings)
}

/// Runs `doctor` on these nodes at the same time, because it mostly waits.
fn run_doctors_on(
    cluster: &Cluster<Planned>,
    nodes: &[&'static str],
) -> Result<Vec<Finding>, Box<dyn Error>> {
    let mut doctors = Vec::new();
    for &name in nodes {
        let node = cluster.lab.node(name)?;
        let mut doctor = node.command();
        doctor
            .args(["doctor", "--node", name, "--config"])
            .arg(node.config());
        doctors.push((name, thread::spawn(move || doctor.exit_with(&[0, 1]))));
    }
    let mut findings = Vec::new();
    for (name, doctor) in doctors {
        let output = doctor.join().expect("a command doesn't panic")?;
        // Indented lines continue a finding.
        let output = output.replace("\n ", " ");
        findings.extend(output.lines().flat_map(|line| parse_findings(name, line)));
    }
    Ok(findings)
}

/// An error or a warning, and then each of its `also` lines.
fn parse_findings(node: &'static str, line: &str) -> Vec<Finding> {
    let Some((level @ ("error" | "warning"), text)) = line.split_once([' ', ':']) else {
        return Vec::new();
    };
    let (messages, mut hint) = text.split_once("hint: ").unwrap_or((text, ""));
    // The daemon's reports come last, and stay together.
    let (own, of_daemon) = messages.split_at(
        messages
            .find("the daemon reports")
            .unwrap_or(messages.len()),
    );
    let messages = own.split("also: ").chain([of_daemon]).map(str::trim);
    messages
        .filter(|message| !message.is_empty())
        .map(|message| Finding {
            node,
            is_error: level == "error",
            message: message.into(),
            hint: std::mem::take(&mut hint).into(),
        })
        .collect()
}
