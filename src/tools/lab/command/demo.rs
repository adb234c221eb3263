//! `chinthe lab --script demo`: the whole program in six steps.
//!
//! Each step prints what it does, waits until the effect is observed, and prints the observation.

use std::fs;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::cluster::Lab;
use crate::cluster::client::{Client, ClientPlan};
use crate::cluster::node::Node;
use crate::cluster::settings::{DEMO_CHECK_FILE, DEMO_WEIGHT, TARGET};
use crate::error::LabError;
use crate::network::arp_monitor::ArpMonitor;
use crate::system::emulation::{is_emulated, paced};
use crate::system::wait::pause;

/// The smallest number of nodes: the VIP moves twice.
pub(crate) const NODES: usize = 3;
/// The smallest number of web servers: one dies.
pub(crate) const BACKENDS: usize = 2;

/// The time for reading the result of a step, and for reading the title of the next one.
const READ_RESULT: Duration = Duration::from_millis(1600);
const READ_TITLE: Duration = Duration::from_millis(700);
/// The time limit for each observation only matters on a very busy machine.
const OBSERVATION_TIMEOUT: Duration = Duration::from_secs(15);
/// The pause between two requests for a status, so that these requests don't slow the nodes down.
const POLL_INTERVAL: Duration = Duration::from_millis(30);
/// The time limit for a request. Like real clients, the demo's client waits while TCP repeats a
/// lost packet.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// TCP repeats a lost SYN after this time (RFC 6298 section 2.1).
const TCP_REPEAT: Duration = Duration::from_secs(1);
/// The number of printed answers.
const ANSWERS: usize = 8;

/// Runs the demo in a lab with [`ConfigSource::Demo`](crate::ConfigSource::Demo).
pub(crate) fn run(lab: &Lab, backends: usize) -> Result<(), LabError> {
    let demo = Demo {
        lab,
        monitor: lab.arp_monitor(*TARGET.ip())?,
    };
    let nodes = lab.nodes().len();
    println!(
        "On this machine: {nodes} nodes, {backends} web servers, and the virtual IP (VIP) {}.",
        TARGET.ip()
    );
    demo.find_nodes()?;

    let plan = ClientPlan {
        timeout: REQUEST_TIMEOUT,
        ..ClientPlan::of(TARGET)
    };
    begin_step(
        2,
        &format!(
            "A client sends a request to the VIP every {} ms.",
            paced(plan.interval).as_millis()
        ),
    );
    let began = Instant::now();
    let mut client = lab.client(plan)?;
    print_result(&format!(
        "The web servers answer in turn: {}",
        demo.await_turns(&client, backends)?
    ));

    demo.stop_web_server(&client, backends - 1)?;
    demo.fail_check(&client)?;
    demo.power_off(&client)?;
    demo.print_metrics()?;

    let_read(READ_RESULT);
    let gap = client.gap(began).as_millis();
    client.finish();
    demo.monitor.check_double_answers()?;
    let exchanges = client.exchanges(began);
    let delayed = exchanges
        .iter()
        .filter(|one| one.outcome.is_ok() && one.ended - one.started >= TCP_REPEAT)
        .count();
    println!("\nA web server has died, a check has failed, and a node has lost its power.");
    if delayed > 0 {
        println!("{delayed} requests began while the VIP moved, and were answered a second later.");
    }
    let answered = client.total().answered();
    let failed = client.total().failed();
    println!(
        "{answered} of {} requests answered; the longest interruption was {gap} ms.",
        answered + failed
    );
    Ok(())
}

struct Demo<'a> {
    lab: &'a Lab,
    monitor: ArpMonitor,
}

impl Demo<'_> {
    fn find_nodes(&self) -> Result<(), LabError> {
        println!("\n1. The nodes start. Their configuration has only the address of ha1.");
        let_read(READ_TITLE);
        let nodes = self.lab.nodes().len();
        self.await_all("find each other", |status| {
            let members = status["members"].as_array().into_iter().flatten();
            members.filter(|member| member["state"] == "alive").count() == nodes
        })?;
        print_result(&format!("All {nodes} have found each other by gossip."));
        self.await_all("be ready, with ha1 as the holder", |status| {
            status["ready"] == true && status["vips"][0]["holder"] == "ha1"
        })?;
        self.await_holder("ha1")?;
        print_result(&format!(
            "ha1 holds the VIP, because it has the highest priority, {}.",
            self.priority("ha1")?
        ));
        Ok(())
    }

    fn stop_web_server(&self, client: &Client, remaining: usize) -> Result<(), LabError> {
        begin_step(3, "The web server web2 dies.");
        self.lab.web("web2")?.stop()?;
        let nodes = self.lab.nodes().len();
        self.await_all("agree that web2 is down", |status| {
            let views = status["services"][0]["backends"][1]["views"]
                .as_object()
                .into_iter()
                .flatten();
            views.filter(|(_, view)| *view == "down").count() == nodes
        })?;
        print_result(&format!(
            "All {nodes} nodes check it and agree: web2 is down."
        ));
        print_result(&format!(
            "The answers continue: {}",
            self.await_turns(client, remaining)?
        ));
        Ok(())
    }

    fn fail_check(&self, client: &Client) -> Result<(), LabError> {
        begin_step(
            4,
            &format!("A check with the weight {DEMO_WEIGHT} fails on ha1."),
        );
        let began = Instant::now();
        let before = self.priority("ha1")?;
        fs::write(
            self.lab
                .machine("ha1")?
                .run_directory()
                .join(DEMO_CHECK_FILE),
            "1",
        )
        .map_err(LabError::system("write the file of the check"))?;
        let gap = self.await_takeover("ha2", client, began)?;
        let mut after = before;
        self.await_condition("a lower priority of ha1", || {
            after = self.priority("ha1").unwrap_or(before);
            after < before
        })?;
        print_result(&format!(
            "The priority of ha1 falls from {before} to {after}."
        ));
        print_result(&format!(
            "ha1 hands the VIP to ha2. Longest time between two answers: {gap} ms."
        ));
        Ok(())
    }

    fn power_off(&self, client: &Client) -> Result<(), LabError> {
        begin_step(5, "ha2, the holder, loses its power.");
        let began = Instant::now();
        self.lab.node("ha2")?.power_off()?;
        let gap = self.await_takeover("ha3", client, began)?;
        print_result(&format!(
            "ha3 takes the VIP over. Longest time between two answers: {gap} ms."
        ));
        Ok(())
    }

    fn print_metrics(&self) -> Result<(), LabError> {
        begin_step(6, "Prometheus finds all this in /metrics of the nodes.");
        let alive = self.lab.nodes().len() as f64 - 1.0;
        let lowered = self.priority("ha1")? as f64;
        let ha1 = self.lab.node("ha1")?;
        let ha3 = self.lab.node("ha3")?;
        let web = |name: &str| format!("service=\"myweb\",backend=\"{name}\"");
        for (node, name, labels, expected) in [
            (
                ha1,
                "cluster_members",
                "state=\"alive\"".into(),
                Some(alive),
            ),
            (ha1, "backend_connections_total", web("web1"), None),
            (ha1, "backend_connections_total", web("web2"), None),
            (ha1, "backend_up", web("web2"), Some(0.0)),
            (
                ha1,
                "vip_priority",
                "vip=\"vi_1\",kind=\"effective\"".into(),
                Some(lowered),
            ),
            (ha3, "cluster_members", "state=\"dead\"".into(), Some(1.0)),
            (ha3, "vip_active", "vip=\"vi_1\"".into(), Some(1.0)),
        ] {
            self.print_metric(node, &format!("chinthe_{name}{{{labels}}}"), expected)?;
        }
        Ok(())
    }

    /// Waits until a series has the `expected` value, or else any value above zero, and prints it.
    fn print_metric(
        &self,
        node: &Node,
        series: &str,
        expected: Option<f64>,
    ) -> Result<(), LabError> {
        let mut value = None;
        self.await_condition(&format!("`{series}` on {}", node.name()), || {
            value = node.metric(series).ok().flatten();
            if expected.is_some() {
                value == expected
            } else {
                value > Some(0.0)
            }
        })?;
        print_result(&format!(
            "{}  {series} {}",
            node.name(),
            value.unwrap_or_default()
        ));
        Ok(())
    }

    /// Waits for new answers in which so many web servers take turns. Returns the first of them.
    fn await_turns(&self, client: &Client, servers: usize) -> Result<String, LabError> {
        let since = Instant::now();
        let mut found = String::new();
        self.await_condition("the web servers to answer in turn", || {
            let mut exchanges = client.exchanges(since);
            exchanges.sort_by_key(|exchange| exchange.started);
            let names: Vec<&str> = exchanges
                .iter()
                .filter_map(|exchange| exchange.outcome.as_deref().ok())
                .collect();
            let turns = names
                .windows(ANSWERS.max(2 * servers))
                .find(|names| are_turns(names, servers));
            turns
                .map(|names| found = names[..ANSWERS].join(" "))
                .is_some()
        })?;
        Ok(found)
    }

    /// Waits until `node` answers for the VIP and serves the client. Returns the longest time
    /// without an answer in milliseconds.
    fn await_takeover(
        &self,
        node: &str,
        client: &Client,
        began: Instant,
    ) -> Result<u128, LabError> {
        self.await_holder(node)?;
        let since = Instant::now();
        self.lab.wait_for(
            &format!("an answer through {node}"),
            OBSERVATION_TIMEOUT,
            || client.answered_since(since),
        )?;
        Ok(client.gap(began).as_millis())
    }

    fn await_holder(&self, node: &str) -> Result<(), LabError> {
        self.lab.wait_for(
            &format!("{node} to hold the VIP"),
            OBSERVATION_TIMEOUT,
            || self.monitor.holder().as_deref() == Some(node),
        )
    }

    /// Waits until the status of each node has met the condition.
    fn await_all(&self, what: &str, condition: impl Fn(&Value) -> bool) -> Result<(), LabError> {
        let mut waiting: Vec<&Node> = self.lab.nodes().iter().collect();
        self.await_condition(&format!("all nodes to {what}"), || {
            waiting.retain(|node| !node.status().is_ok_and(|status| condition(&status)));
            waiting.is_empty()
        })
    }

    fn await_condition(
        &self,
        what: &str,
        mut condition: impl FnMut() -> bool,
    ) -> Result<(), LabError> {
        self.lab.wait_for(what, OBSERVATION_TIMEOUT, || {
            let is_met = condition();
            if !is_met {
                pause(POLL_INTERVAL);
            }
            is_met
        })
    }

    fn priority(&self, node: &str) -> Result<u64, LabError> {
        let priority = self.lab.node(node)?.status()?["vips"][0]["effective_priority"].as_u64();
        priority.ok_or_else(|| LabError::Answer {
            node: node.into(),
            problem: "its status has no priority".into(),
        })
    }
}

fn begin_step(number: u8, title: &str) {
    let_read(READ_RESULT);
    println!("\n{number}. {title}");
    let_read(READ_TITLE);
}

/// Gives a person the time to read. Only tests watch an emulated machine.
fn let_read(time: Duration) {
    if !is_emulated() {
        pause(time);
    }
}

fn print_result(text: &str) {
    println!("   {text}");
}

/// Whether the names repeat after exactly so many different ones.
fn are_turns(names: &[&str], servers: usize) -> bool {
    names
        .iter()
        .enumerate()
        .all(|(index, name)| names.iter().position(|first| first == name) == Some(index % servers))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_strict_rotation_of_all_servers_counts_as_turns() {
        for (names, servers, expected) in [
            ("b a b a", 2, true),
            ("a a a a", 2, false),
            ("a b b a", 2, false),
            ("a a a", 1, true),
            ("a b a", 1, false),
        ] {
            assert_eq!(
                are_turns(&names.split(' ').collect::<Vec<_>>(), servers),
                expected,
                "{names}"
            );
        }
    }
}
