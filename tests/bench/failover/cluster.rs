//! A contender's cluster in a lab, with the faults that it supports.

use std::io;
use std::time::Duration;

use chinthe_lab::{ConfigSource, Lab, LabError, Machine, Node, Sandbox};
use rustix::process::Pid;

use crate::contender::Contender;
use crate::cost::Cost;
use crate::fault::Fault;
use crate::load::Load;
use crate::overload::{Quota, Stalls};
use crate::rival::Rival;
use crate::{settings, switch, unfenced};

/// The holder without any fault: the node with the highest priority.
pub(crate) const HOLDER: &str = "ha1";

/// The path of chinthe.
pub(crate) fn program() -> String {
    std::env::var("CHINTHE_PROGRAM").unwrap_or_else(|_| env!("CARGO_BIN_EXE_chinthe").into())
}

/// A cluster.
pub(crate) struct Cluster {
    // Dropped before the programs that they slow down.
    stalls: Option<Stalls>,
    quota: Option<Quota>,
    /// keepalived and haproxy of each node. Empty for chinthe.
    rivals: Vec<Rival>,
    load: Option<Load>,
    /// Whether the nodes' kernels support the fence.
    fenced: bool,
    lab: Lab,
}

impl Cluster {
    /// Starts the contender's programs on all nodes.
    pub(crate) fn start(
        sandbox: Sandbox,
        contender: &Contender,
        fault: Fault,
    ) -> Result<Self, LabError> {
        let lab = Lab::builder(sandbox)
            .nodes(contender.nodes)
            .program(program())
            .config(ConfigSource::Text(settings::chinthe(contender, fault)))
            .without_daemons()
            .start()?;
        let mut rivals = Vec::new();
        for (number, node) in lab.nodes().iter().enumerate() {
            match settings::files(contender, fault, number) {
                Some(files) => rivals.push(Rival::start_on(node.machine(), files)?),
                None => start(node, contender.fenced())?,
            }
        }
        Ok(Self {
            stalls: None,
            quota: None,
            rivals,
            load: None,
            fenced: contender.fenced(),
            lab,
        })
    }

    /// The lab.
    pub(crate) fn lab(&self) -> &Lab {
        &self.lab
    }

    /// The state of the holder's fence; `None` for keepalived.
    pub(crate) fn fence(&self) -> Option<String> {
        let status = self.lab.node(HOLDER).ok()?.status().ok()?;
        status["vips"][0]["fence"].as_str().map(str::to_owned)
    }

    /// The number of takeovers according to the nodes.
    pub(crate) fn takeovers(&self) -> u64 {
        let node = |(number, node): (usize, &Node)| match self.rivals.get(number) {
            Some(rival) => rival.takeovers(node.machine()),
            None => node.log_text().matches("to=\"active\"").count() as u64,
        };
        self.lab.nodes().iter().enumerate().map(node).sum()
    }

    /// The logs of all nodes.
    pub(crate) fn logs(&self) -> String {
        let log = |node: &Node| format!("==== {}\n{}", node.name(), node.log_text());
        self.lab.nodes().iter().map(log).collect()
    }

    /// The resources that each node has used so far.
    pub(crate) fn costs(&mut self) -> Result<Vec<Cost>, LabError> {
        if !self.rivals.is_empty() {
            return self.rivals.iter_mut().map(Rival::cost).collect();
        }
        let cost = |pid: Pid| {
            let failed = |source: io::Error| LabError::System {
                doing: format!("read /proc/{pid}"),
                source,
            };
            Cost::of(pid.as_raw_pid()).map_err(failed)
        };
        self.lab
            .nodes()
            .iter()
            .map(|node| Ok(cost(node.daemon()?)? + cost(node.guard()?)?))
            .collect()
    }

    /// Starts all programs that don't run.
    pub(crate) fn start_node(&mut self, node: &str) -> Result<(), LabError> {
        match self.rival(node) {
            Some(rival) => rival.start(),
            None => start(self.lab.node(node)?, self.fenced),
        }
    }

    /// Stops chinthe or keepalived with `SIGTERM`.
    pub(crate) fn terminate(&mut self, node: &str) -> Result<(), LabError> {
        match self.rival(node) {
            Some(rival) => rival.terminate(),
            None => self.lab.node(node)?.terminate(),
        }
    }

    /// Kills chinthe's daemon or keepalived.
    pub(crate) fn kill_daemon(&mut self, node: &str) -> Result<(), LabError> {
        match self.rival(node) {
            Some(rival) => rival.kill_keepalived(),
            None => self.lab.node(node)?.kill9_daemon(),
        }
    }

    /// Kills chinthe's daemon and guard at the same time.
    pub(crate) fn kill_both(&mut self, node: &str) -> Result<(), LabError> {
        self.lab.node(node)?.kill9_both()
    }

    /// Kills haproxy.
    pub(crate) fn kill_proxy(&mut self, node: &str) -> Result<(), LabError> {
        self.rival(node)
            .ok_or(LabError::Other(
                "there is no proxy beside the daemon".into(),
            ))?
            .kill_haproxy()
    }

    /// Stops chinthe's daemon or keepalived with `SIGSTOP`.
    pub(crate) fn stop_daemon(&mut self, node: &str) -> Result<(), LabError> {
        match self.rival(node) {
            Some(rival) => rival.stop_keepalived(),
            None => self.lab.node(node)?.stop_daemon(),
        }
    }

    /// Stops all programs of the node with `SIGSTOP`.
    pub(crate) fn stop_both(&mut self, node: &str) -> Result<(), LabError> {
        match self.rival(node) {
            Some(rival) => rival.stop_both(),
            None => self.lab.node(node)?.stop_both(),
        }
    }

    /// Continues stopped programs.
    pub(crate) fn cont(&mut self, node: &str) -> Result<(), LabError> {
        match self.rival(node) {
            Some(rival) => rival.cont(),
            None => self.lab.node(node)?.cont(),
        }
    }

    /// Switches a node off.
    pub(crate) fn power_off(&mut self, node: &str) -> Result<(), LabError> {
        match self.position(node) {
            Some(number) => self.rivals[number].power_off(self.lab.machine(node)?),
            None => self.lab.node(node)?.power_off(),
        }
    }

    /// Switches a node on and starts its programs.
    pub(crate) fn power_on(&mut self, node: &str) -> Result<(), LabError> {
        match self.position(node) {
            Some(number) => self.rivals[number].power_on(self.lab.machine(node)?),
            None => self.lab.node(node)?.power_on(),
        }
    }

    /// Makes the backends unreachable for a node, or reachable again.
    pub(crate) fn set_backends_reachable(
        &self,
        node: &str,
        reachable: bool,
    ) -> Result<(), LabError> {
        let machine = self.lab.machine(node)?;
        for web in ["web1", "web2"] {
            let web = self.lab.machine(web)?;
            if reachable {
                machine.accept_packets_to(web)?;
            } else {
                machine.reject_packets_to(web)?;
            }
        }
        Ok(())
    }

    /// Drops all packets between this node and the others.
    pub(crate) fn cut_off(&self, node: &str) -> Result<(), LabError> {
        let others: Vec<&str> = self
            .names()
            .into_iter()
            .filter(|&name| name != node)
            .collect();
        switch::cut_off(node, &others)
    }

    /// Drops so many per cent of the packets between the nodes.
    pub(crate) fn lose(&self, percent: u8) -> Result<(), LabError> {
        switch::lose(&self.names(), percent)
    }

    /// Keeps every core busy.
    pub(crate) fn keep_busy(&mut self) -> Result<(), LabError> {
        let failed = |source| LabError::System {
            doing: "keep the cores busy".into(),
            source,
        };
        self.load = Some(Load::start().map_err(failed)?);
        Ok(())
    }

    /// Lets all nodes stall again and again, at times that depend on `seed`.
    pub(crate) fn begin_stalls(&mut self, seed: u64) -> Result<(), LabError> {
        let failed = |source| LabError::System {
            doing: "stall the nodes".into(),
            source,
        };
        self.stalls = Some(Stalls::start(&self.machines(), seed).map_err(failed)?);
        Ok(())
    }

    /// The longest stall so far.
    pub(crate) fn longest_stall(&self) -> Duration {
        self.stalls.as_ref().map_or(Duration::ZERO, Stalls::longest)
    }

    /// Gives each node a small CPU quota.
    pub(crate) fn limit_cpu(&mut self) -> Result<(), LabError> {
        let failed = |source| LabError::System {
            doing: "set a CPU quota".into(),
            source,
        };
        self.quota = Some(Quota::start(&self.machines()).map_err(failed)?);
        Ok(())
    }

    fn machines(&self) -> Vec<&Machine> {
        self.lab.nodes().iter().map(Node::machine).collect()
    }

    fn names(&self) -> Vec<&str> {
        self.lab.nodes().iter().map(Node::name).collect()
    }

    fn position(&self, node: &str) -> Option<usize> {
        let position = self.lab.nodes().iter().position(|one| one.name() == node)?;
        (position < self.rivals.len()).then_some(position)
    }

    fn rival(&mut self, node: &str) -> Option<&mut Rival> {
        let position = self.position(node)?;
        self.rivals.get_mut(position)
    }
}

/// Starts chinthe on a node, with or without support for the fence.
fn start(node: &Node, fenced: bool) -> Result<(), LabError> {
    if fenced {
        return node.start();
    }
    node.start_with(|command| {
        command.args([
            "run".as_ref(),
            "--config".as_ref(),
            node.config().as_os_str(),
        ]);
        command.args(["--node", node.name()]);
        unfenced::arrange(command);
    })
}
