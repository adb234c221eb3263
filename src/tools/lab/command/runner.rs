//! Runs the actions of a script on a lab and prints the results.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::script::{Act, Action, Expectation, Line};
use crate::cluster::Lab;
use crate::cluster::client::{Client, ClientPlan};
use crate::cluster::node::Node;
use crate::cluster::sessions::{Sessions, Survivors};
use crate::error::LabError;
use crate::network::arp_monitor::ArpMonitor;
use crate::system::emulation::paced;
use crate::system::wait::{found_within, holds_within, pause};

/// The time limit for the client's first answer before an action.
const FIRST_ANSWER: Duration = Duration::from_secs(1);
/// The time limit for a takeover: longer than the slowest one, after an expired lease.
const TAKEOVER: Duration = Duration::from_secs(5);
/// The time limit for the replication of new connections. It only matters on a slow machine.
const REPLICATION: Duration = Duration::from_secs(20);
/// A node's count of its replicas can be this old, and then includes other connections than the new
/// ones.
const COUNT_AGE: Duration = Duration::from_millis(600);

/// A lab with its measuring tools and the effect of the last action.
pub(crate) struct Runner {
    pub(crate) lab: Lab,
    pub(crate) monitor: Arc<ArpMonitor>,
    /// Measures the gaps. `None` between two interactive commands, because it sends many requests.
    client: Option<Client>,
    vip: SocketAddr,
    began: Instant,
    /// The time of the last action; gaps are measured from there.
    done_at: Instant,
    /// The VIP's holder just before the last action.
    holder_before: Option<String>,
    victim: Option<String>,
    takeovers: Vec<Duration>,
    sessions: Option<Sessions>,
}

impl Runner {
    pub(crate) fn new(lab: Lab, vip: SocketAddr, began: Instant) -> Result<Self, LabError> {
        let monitor = Arc::new(lab.arp_monitor(vip.ip())?);
        let done_at = began;
        let holder_before = None;
        let victim = None;
        let takeovers = Vec::new();
        let client = None;
        let sessions = None;
        Ok(Self {
            lab,
            monitor,
            client,
            vip,
            began,
            done_at,
            holder_before,
            victim,
            takeovers,
            sessions,
        })
    }

    /// Runs a whole script and returns a summary in one sentence.
    pub(crate) fn play(&mut self, script: &[Line]) -> Result<String, LabError> {
        self.start_client()?;
        for line in script {
            self.perform(&line.action)
                .map_err(|error| LabError::Other(format!("line {}: {error}", line.number)))?;
        }
        self.finish()
    }

    /// Starts the client that sends requests during a script.
    pub(super) fn start_client(&mut self) -> Result<(), LabError> {
        self.client = Some(self.lab.client(ClientPlan::of(self.vip))?);
        Ok(())
    }

    /// Ends the clients of a script, prints what they have seen, and returns a summary in one sentence.
    pub(super) fn finish(&mut self) -> Result<String, LabError> {
        if let Some(client) = &mut self.client {
            client.finish();
        }
        let survivors = self.sessions.take().map(Sessions::finish);
        if let Some(Survivors { survived, all, .. }) =
            survivors.filter(|all| all.survived < all.all)
        {
            return Err(LabError::Other(format!(
                "{} of {all} open connections have ended",
                all - survived
            )));
        }
        self.monitor.check_double_answers()?;
        self.print_requests();
        println!("Two nodes never answered for the VIP at the same time.");
        Ok(self.summary(survivors))
    }

    /// Runs one action while a client sends requests. After a fault of the holder it waits for the
    /// takeover and prints it.
    pub(crate) fn run(&mut self, action: &Action) -> Result<(), LabError> {
        let client = self
            .client
            .insert(self.lab.client(ClientPlan::of(self.vip))?);
        // A gap is measured from the last answer, so there has to be one.
        holds_within(FIRST_ANSWER, || client.total().answered() > 0);
        let outcome = self.perform(action).and_then(|()| match action {
            // Only a fault of the holder causes a takeover.
            Action::Do(act, _) if act.is_fault() && self.victim == self.holder_before => {
                self.perform(&Action::Expect(Expectation::Takeover, TAKEOVER))
            }
            _ => Ok(()),
        });
        self.client = None;
        outcome
    }

    /// The VIP's holder, else a node that runs.
    pub(crate) fn node_for_commands(&self) -> Result<&Node, LabError> {
        let running = self
            .lab
            .nodes()
            .iter()
            .find(|node| node.daemon().is_ok())
            .map_or("ha1", Node::name);
        self.lab
            .node(self.monitor.holder().as_deref().unwrap_or(running))
    }

    /// Runs a command of chinthe, and prints its output and the effect on the client.
    fn run_command(&mut self, verb: &str, arguments: &[String]) -> Result<(), LabError> {
        let mut words = arguments
            .iter()
            .map(|word| self.resolve(word))
            .collect::<Result<Vec<_>, _>>()?;
        // `victim` has to be the node, also after `drain --node ha1`.
        if matches!(&words[..], [option, name, ..] if option == "--node" && self.lab.node(name).is_ok())
        {
            words.remove(0);
        }
        let first = words.first().cloned().unwrap_or_default();
        let is_node = self.lab.node(&first).is_ok();
        if verb == "move" && (is_node || first == "--home") {
            words.insert(
                0,
                self.vip_status(self.node_for_commands()?, "name")?
                    .unwrap_or_default(),
            );
        } else if is_node {
            words.insert(0, "--node".into());
        } else if self.lab.web(&first).is_ok() {
            words[0] = format!("*/{first}");
        }
        self.record_action_on(&first);
        let node = self.node_for_commands()?;
        self.print(&format!(
            "on {}: chinthe {verb} {}",
            node.name(),
            words.join(" ")
        ));
        let output = node
            .command()
            .arg(verb)
            .args(&words)
            .arg("--config")
            .arg(node.config())
            .output();
        let output = output.map_err(LabError::system(&format!("run `chinthe {verb}`")))?;
        for line in String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).lines() {
            self.print(&format!("  {line}"));
        }
        if !output.status.success() {
            return Err(LabError::Answer {
                node: node.name().into(),
                problem: format!("`chinthe {verb}` has failed"),
            });
        }
        if let Some(new) = self
            .vip_status(node, "holder")?
            .filter(|new| self.holder_before.as_ref() != Some(new))
        {
            self.await_holder(&format!("{new} to hold the VIP"), TAKEOVER, |holder| {
                holder == new
            })?;
        }
        Ok(())
    }

    /// A text field of the client's VIP in the status of a node.
    fn vip_status(&self, node: &Node, field: &str) -> Result<Option<String>, LabError> {
        let status = node.status()?;
        let ip = self.vip.ip().to_string();
        let is_target = |address: &serde_json::Value| {
            address.as_str().and_then(|text| text.split('/').next()) == Some(&ip)
        };
        let mut vips = status["vips"].as_array().into_iter().flatten();
        let vip = vips.find(|vip| {
            vip["addresses"]
                .as_array()
                .is_some_and(|all| all.iter().any(is_target))
        });
        Ok(vip.and_then(|vip| vip[field].as_str()).map(str::to_owned))
    }

    pub(super) fn perform(&mut self, action: &Action) -> Result<(), LabError> {
        match action {
            Action::Say(text) => self.print(text),
            Action::Wait(time) => pause(*time),
            Action::Do(act, name) => {
                let machine = self.resolve(name)?;
                if matches!(act, Act::KillAll | Act::Freeze) {
                    self.report_missing_fence(&machine)?;
                }
                self.record_action_on(&machine);
                apply(&self.lab, *act, &machine)?;
                self.print(&format!("{} {machine}", act.describe()));
            }
            Action::Cut { from, to } => {
                let from = self.resolve(from)?;
                let to = self.resolve(to)?;
                self.record_action_on(&from);
                self.lab.cut(&from, &to)?;
                self.print(&format!("cut: what {from} sends to {to} is lost"));
            }
            Action::Heal { from, to } => {
                let from = self.resolve(from)?;
                let to = self.resolve(to)?;
                self.record_action_on(&from);
                self.lab.heal(&from, &to)?;
                self.print(&format!("healed: {from} reaches {to} again"));
            }
            Action::Command(verb, arguments) => self.run_command(verb, arguments)?,
            Action::Connect(count) => {
                self.sessions = Some(self.lab.sessions(*count)?);
                self.await_replicas(*count)?;
                self.print(&format!("{count} connections are open"));
            }
            Action::Expect(Expectation::End(node), timeout) => {
                self.lab.node(node)?.wait_exit(*timeout)?;
                self.print(&format!("{node} has ended"));
            }
            Action::Expect(Expectation::Progress, timeout) => {
                let sessions = self
                    .sessions
                    .as_ref()
                    .ok_or(LabError::Other("no connections are open".into()))?;
                let since = Instant::now();
                self.lab
                    .wait_for("progress on all connections", *timeout, || {
                        sessions.have_progressed_since(since)
                    })?;
                self.print("all open connections continue");
            }
            Action::Expect(Expectation::Shares(without), timeout) => {
                self.await_shares(
                    without
                        .as_ref()
                        .map(|name| self.resolve(name))
                        .transpose()?
                        .as_deref(),
                    *timeout,
                )?;
            }
            Action::Expect(Expectation::Holder(name), timeout) => {
                let node = self.resolve(name)?;
                self.await_holder(&format!("{node} to hold the VIP"), *timeout, |holder| {
                    holder == node
                })?;
            }
            Action::Expect(Expectation::Takeover, timeout) => {
                let before = self.holder_before.clone();
                let gap = self.await_holder("another node to take over", *timeout, |holder| {
                    before.as_deref() != Some(holder)
                })?;
                self.takeovers.push(gap);
            }
            Action::Expect(Expectation::Answer(name), timeout) => {
                let web = name.as_ref().map(|name| self.resolve(name)).transpose()?;
                let since = Instant::now();
                let what = web
                    .as_deref()
                    .map_or("an answer".into(), |web| format!("an answer from {web}"));
                self.lab.wait_for(&what, *timeout, || match &web {
                    Some(web) => self
                        .client
                        .as_ref()
                        .is_some_and(|p| p.tally(since).answers.contains_key(web)),
                    None => self
                        .client
                        .as_ref()
                        .is_some_and(|client| client.answered_since(since)),
                })?;
                self.print(&format!("the client has {what} by way of {}", self.vip));
            }
        }
        Ok(())
    }

    /// Waits until each backup has `count` replicas, if the kernel forwards the connections. A
    /// fault before that would end some.
    fn await_replicas(&self, count: usize) -> Result<(), LabError> {
        let is_behind = |node: &Node| {
            node.status().is_ok_and(|status| {
                let replicas = status["forwarding"]["replicas"].as_u64();
                status["vips"][0]["state"] != "active"
                    && replicas.is_some_and(|all| all < count as u64)
            })
        };
        let nodes = self.lab.nodes();
        let began = Instant::now();
        self.lab
            .wait_for("the replicas of the connections", REPLICATION, || {
                began.elapsed() >= COUNT_AGE && !nodes.iter().any(is_behind)
            })
    }

    fn report_missing_fence(&self, name: &str) -> Result<(), LabError> {
        // A node that doesn't answer has no status.
        if let Ok(Some(reason)) = self.vip_status(self.lab.node(name)?, "fence_missing") {
            self.print(&format!(
                "{name} has no fence, so a takeover waits for the end of its lease: {reason}"
            ));
        }
        Ok(())
    }

    /// Waits until a `wanted` holder answers for the VIP and serves the client. Returns the
    /// client's longest gap.
    fn await_holder(
        &self,
        what: &str,
        timeout: Duration,
        wanted: impl Fn(&str) -> bool,
    ) -> Result<Duration, LabError> {
        let end = Instant::now() + timeout;
        let holder = found_within(timeout, || {
            self.monitor.holder().filter(|holder| wanted(holder))
        })
        .ok_or_else(|| LabError::timed_out(what, timeout))?;
        // Requests that start from now on reach the new holder.
        let since = Instant::now();
        let left = end.saturating_duration_since(since);
        self.lab
            .wait_for("the client to be served again", left, || {
                self.client
                    .as_ref()
                    .is_some_and(|client| client.answered_since(since))
            })?;
        let gap = self
            .client
            .as_ref()
            .map(|client| client.gap(self.done_at))
            .unwrap_or_default();
        if self.victim.is_some() {
            let gap = gap.as_millis();
            self.print(&format!(
                "{holder} holds the VIP; the client was without an answer for {gap} ms at most"
            ));
        } else {
            self.print(&format!("{holder} holds the VIP"));
        }
        Ok(gap)
    }

    /// Waits until all nodes except one agree that they share the new connections, and prints the
    /// shares.
    fn await_shares(&self, without: Option<&str>, timeout: Duration) -> Result<(), LabError> {
        let nodes: Vec<&Node> = self
            .lab
            .nodes()
            .iter()
            .filter(|node| Some(node.name()) != without)
            .collect();
        let agrees = |node: &&Node| {
            let status = node.status().unwrap_or_default();
            let shares = status["vips"][0]["shares"].as_object();
            shares.is_some_and(|shares| {
                shares.len() == nodes.len() && without.is_none_or(|name| !shares.contains_key(name))
            })
        };
        self.lab
            .wait_for("the shares", timeout, || nodes.iter().all(agrees))?;
        let names: Vec<&str> = nodes.iter().map(|node| node.name()).collect();
        self.print(&format!(
            "{} get {} % of the new connections each",
            names.join(", "),
            100 / names.len().max(1)
        ));
        Ok(())
    }

    /// The machine that a word of a script means when its line runs.
    fn resolve(&self, name: &str) -> Result<String, LabError> {
        match name {
            "holder" => {
                // During a takeover no node holds the VIP for a moment.
                let holder = found_within(TAKEOVER, || self.monitor.holder());
                holder.ok_or(LabError::Other("no node holds the VIP".into()))
            }
            "victim" => self
                .victim
                .clone()
                .ok_or(LabError::Other("there is no victim yet".into())),
            _ => Ok(name.to_owned()),
        }
    }

    fn record_action_on(&mut self, machine: &str) {
        self.holder_before = self.monitor.holder();
        self.victim = Some(machine.into());
        self.done_at = Instant::now();
    }

    pub(super) fn print(&self, text: &str) {
        println!("{:6.2} s  {text}", self.began.elapsed().as_secs_f64());
    }

    /// Prints what the client with the short connections has seen. It counts from the first answer
    /// on, because there was no VIP before.
    fn print_requests(&self) {
        let tally = |client: &Client| Some(client.tally(client.first_answer()?));
        let requests = self.client.as_ref().and_then(tally).unwrap_or_default();
        let interval = paced(ClientPlan::of(self.vip).interval).as_millis();
        let failed = requests.failed();
        let all = requests.answered() + failed;
        println!(
            "\nMeanwhile, a client opened a new connection every {interval} ms, and never retried."
        );
        match (failed, self.takeovers.is_empty()) {
            (0, _) => println!("All {all} got an answer."),
            (_, true) => println!("{failed} of {all} got no answer within a second."),
            (_, false) => println!(
                "{failed} of {all} got no answer: during a failover, no node serves the VIP."
            ),
        }
    }

    /// The result in one sentence. It leaves out what the script has not tried.
    fn summary(&self, survivors: Option<Survivors>) -> String {
        let failovers = match self.takeovers.len() {
            0 => None,
            1 => Some("1 failover".to_owned()),
            count => Some(format!("{count} failovers")),
        };
        let (result, pause) = match (survivors, failovers) {
            (Some(open), failovers) => {
                let through = failovers.map(|failovers| format!(" through {failovers}"));
                let result = format!(
                    "{} of {} open connections continued{}",
                    open.survived,
                    open.all,
                    through.unwrap_or_default()
                );
                (result, open.longest_stall)
            }
            (None, Some(failovers)) => {
                let gap = self.takeovers.iter().max().copied().unwrap_or_default();
                (format!("the VIP served again after {failovers}"), gap)
            }
            (None, None) => return "all steps have succeeded.".into(),
        };
        format!("{result}; the longest pause was {} ms.", pause.as_millis())
    }
}

fn apply(lab: &Lab, act: Act, machine: &str) -> Result<(), LabError> {
    match act {
        Act::Kill => lab.node(machine)?.kill9_daemon(),
        Act::KillAll => lab.node(machine)?.kill9_both(),
        Act::Terminate => lab.node(machine)?.terminate(),
        Act::Freeze => lab.node(machine)?.stop_both(),
        Act::Thaw => lab.node(machine)?.cont(),
        Act::PowerOff => lab.node(machine)?.power_off(),
        Act::PowerOn => lab.node(machine)?.power_on(),
        Act::Reboot => lab.node(machine)?.reboot(),
        Act::Unplug => lab.machine(machine)?.unplug(),
        Act::Plug => lab.machine(machine)?.plug(),
        Act::Stop => lab.web(machine)?.stop(),
        // `start` is for nodes and web servers.
        Act::Start => match lab.web(machine) {
            Ok(web) => web.start(),
            Err(_) => lab.node(machine)?.start(),
        },
    }
}
