//! One observation of both sides: the wire, and what `status`, `doctor` and the alert rules report.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::fs::{self, Permissions};
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::thread;
use std::time::Instant;

use chinthe_lab::{Lab, Node, Tally};
use chinthe_report::status::{self, ProblemKind, ProblemText};
use serde::Deserialize;

use super::cluster::Planned;
use super::plan::Fault;
use super::wire::{Fate, Results, Route, Wire, find_holders};
use crate::support::alerting::{Alert, lasting_alerts, scrape};
use crate::support::cluster::Cluster;
use crate::support::program::{Program, WELL_OR_DEGRADED};

pub(super) struct Status {
    pub(super) exits_with_0: bool,
    pub(super) text: String,
    /// The problems and notes, each followed by the further reports of its cause.
    pub(super) problems: Vec<ProblemText>,
    /// The names of the services, local ports and checks that have an outage, and of the VIPs that
    /// have no holder or such a port or check.
    pub(super) outages: BTreeSet<String>,
}

/// A finding of `doctor --json`.
#[derive(Debug, Deserialize)]
pub(super) struct Finding {
    /// The node on which `doctor` ran.
    #[serde(skip)]
    pub(super) node: &'static str,
    pub(super) level: Level,
    pub(super) topic: Topic,
    pub(super) message: String,
    also: Vec<Finding>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Level {
    Ok,
    Skipped,
    Note,
    Warning,
    Error,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Topic {
    Firewall,
    Stranger,
    Backend,
    Status,
    Other,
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
    /// The errors and warnings of `doctor`, each followed by the further findings of its cause.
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
        let status: status::Status = serde_json::from_str(&json)?;
        let mut problems: Vec<_> = status.reports().cloned().collect();
        // This note is about the load of the machine that runs the test.
        problems.retain(|problem| problem.kind != ProblemKind::NodeLate);
        for problem in &mut problems {
            problem.also.clear();
        }
        Ok(Self {
            exits_with_0: output.status.success(),
            text: String::from_utf8(output.stdout)?,
            problems,
            outages: find_outages(&status),
        })
    }

    pub(super) fn is_all_clear(&self) -> bool {
        self.exits_with_0 && self.problems.is_empty()
    }

    pub(super) fn first_line(&self) -> &str {
        self.text.lines().next().unwrap_or_default()
    }
}

fn find_outages(status: &status::Status) -> BTreeSet<String> {
    let mut names: BTreeSet<_> = status.service_outages().into_keys().cloned().collect();
    for vip in &status.vips {
        names.extend(vip.outages.keys().cloned());
        if vip.is_vacant || !vip.outages.is_empty() {
            names.insert(vip.name.clone());
        }
    }
    names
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
        // `doctor` rightly reports a public file whose UDP check sends data.
        fs::set_permissions(node.config(), Permissions::from_mode(0o600))?;
        let mut doctor = node.command();
        doctor
            .args(["doctor", "--json", "--node", name, "--config"])
            .arg(node.config());
        doctors.push((name, thread::spawn(move || doctor.exit_with(&[0, 1]))));
    }
    let mut findings = Vec::new();
    for (name, doctor) in doctors {
        let output = doctor.join().expect("a command doesn't panic")?;
        // Warnings about the file go to standard error, which follows the JSON.
        let json = output.lines().next().unwrap_or_default();
        for mut finding in serde_json::from_str::<Vec<Finding>>(json)? {
            if finding.level < Level::Warning {
                continue;
            }
            let further = std::mem::take(&mut finding.also);
            for finding in [finding].into_iter().chain(further) {
                findings.push(Finding {
                    node: name,
                    ..finding
                });
            }
        }
    }
    Ok(findings)
}
