//! The machines of a plan: their start, their fault, and its repair.

use std::collections::BTreeMap;
use std::error::Error;
use std::fs;
use std::net::{Ipv6Addr, SocketAddr, TcpStream};
use std::process::{Child, Command, Stdio};

use chinthe_lab::{ConfigSource, Lab, Node, Sandbox, holds_within};

use super::bystander;
use super::files::{self, BACKEND_PORT, PROCESS_NAME};
use super::plan::{CHECKED_PORT, Check, Families, Fault, Plan, Setup};
use super::server::{Server, State};
use super::wire::connect;
use crate::generated::seeds;
use crate::support::cluster::{Cluster, WAIT_TIMEOUT};
use crate::support::firewall::{accept_packets, drop_packets};
use crate::support::harness::Outcome;
use crate::support::host;
use crate::support::program::Program;

/// The parts of a cluster that runs a plan.
pub(super) struct Planned {
    pub(super) plan: Plan,
    /// The backends or the local programs, by machine and port.
    servers: BTreeMap<(&'static str, u16), Vec<Server>>,
    /// What a check by `process` looks for. It ends when its input is closed.
    process: Child,
    /// The connections that keep a proxy at its limit.
    idle_clients: Vec<TcpStream>,
    drained: Vec<&'static str>,
    powered_off: Vec<&'static str>,
}

impl Cluster<Planned> {
    pub(super) fn start(sandbox: Sandbox, plan: &Plan) -> Result<Self, Box<dyn Error>> {
        // Each machine inherits the mounts of the sandbox.
        let hosts = sandbox.directory().join("hosts");
        fs::write(&hosts, files::hosts(plan))?;
        Command::new("mount")
            .arg("--bind")
            .arg(hosts)
            .arg("/etc/hosts")
            .succeed()?;
        let program = sandbox.directory().join(PROCESS_NAME);
        std::os::unix::fs::symlink("/bin/sh", &program)?;
        let process = Command::new(program).stdin(Stdio::piped()).spawn()?;
        let lab = Lab::builder(sandbox)
            .program(seeds::program())
            .nodes(plan.members().len())
            .backends(bystander::BACKEND_NUMBER)
            .config(ConfigSource::Text(files::configuration(plan)))
            .without_daemons()
            .start()?;
        let parts = Planned {
            plan: plan.clone(),
            servers: BTreeMap::new(),
            process,
            idle_clients: Vec::new(),
            drained: Vec::new(),
            powered_off: Vec::new(),
        };
        let mut cluster = Self { parts, lab };
        for name in plan.setup.backends().iter().chain(&[bystander::BACKEND]) {
            cluster.start_servers(name, &[BACKEND_PORT])?;
        }
        for name in plan.nodes {
            cluster.start_node(name)?;
        }
        if let Some(witness) = plan.witness {
            cluster.lab.node(witness)?.start()?;
        }
        Ok(cluster)
    }

    fn start_servers(&mut self, name: &'static str, ports: &[u16]) -> Outcome {
        let machine = self.lab.machine(name)?;
        let ips = if self.plan.binds_only_vip && self.plan.nodes.contains(&name) {
            self.plan.vip_addresses()
        } else {
            vec![Ipv6Addr::UNSPECIFIED.into()]
        };
        for &port in ports {
            let servers = ips
                .iter()
                .map(|ip| Server::start(machine, (*ip, port).into()));
            self.parts
                .servers
                .insert((name, port), servers.collect::<Result<_, _>>()?);
        }
        self.set_process(name, true)
    }

    /// All machines have one list of processes, so a mount hides the process where it has stopped.
    fn set_process(&self, name: &str, runs: bool) -> Outcome {
        if self.plan.check == Check::Process {
            let script = if runs {
                "[ -e $0/stat ] || umount $0"
            } else {
                "mount -t tmpfs none $0"
            };
            let directory = format!("/proc/{}", self.process.id());
            self.lab
                .machine(name)?
                .command("sh")
                .args(["-c", script, &directory])
                .succeed()?;
        }
        Ok(())
    }

    /// Starts the programs of a node after a boot.
    fn start_node(&mut self, name: &'static str) -> Outcome {
        if !self.plan.setup.is_service() {
            self.start_servers(name, self.plan.setup.ports())?;
        }
        let node = self.lab.node(name)?;
        host::prepare(node)?;
        if !self.plan.setup.is_service() && !self.plan.lists_local_ports {
            for port in self.plan.setup.ports() {
                host::open(node, &[format!("tcp dport {port}")])?;
            }
        }
        Ok(node.start()?)
    }

    /// Causes the fault of the plan. A node whose drain is refused leaves the plan's faulty machines.
    pub(super) fn cause_fault(&mut self) -> Outcome {
        let Some((fault, _)) = self.plan.fault else {
            return Ok(());
        };
        for name in self.plan.faulty.clone() {
            self.cause_fault_on(name, fault)?;
        }
        match fault {
            Fault::Drained => self.parts.plan.faulty.clone_from(&self.parts.drained),
            Fault::InvalidClusterReload => {
                let node = self.lab.node(self.plan.nodes[0])?;
                node.command()
                    .args(["reload", "--cluster"])
                    .exit_with(&[1])?;
            }
            Fault::DaemonStops => {
                // A daemon waits up to 30 s for its open connections.
                for name in &self.plan.faulty {
                    self.lab.node(name)?.wait_exit(3 * WAIT_TIMEOUT)?;
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn cause_fault_on(&mut self, name: &'static str, fault: Fault) -> Outcome {
        let machine = self.lab.machine(name)?;
        match fault {
            Fault::ProgramStops if self.plan.stops_gracefully => {
                self.set_servers(name, State::Closed);
            }
            Fault::ProgramStops => {
                for &port in self.faulty_ports() {
                    let servers = self
                        .parts
                        .servers
                        .remove(&(name, port))
                        .ok_or("no such server")?;
                    servers.into_iter().try_for_each(Server::stop)?;
                }
                self.set_process(name, !self.faulty_ports().contains(&CHECKED_PORT))?;
            }
            Fault::ProgramHangs => self.set_servers(name, State::Hangs),
            Fault::ProgramFails if self.plan.fails_only_check => {
                self.set_servers(name, State::FailsCheck);
            }
            Fault::ProgramFails => self.set_servers(name, State::Fails),
            Fault::ProgramIsFull if self.is_fault_in_service() => {
                let address: SocketAddr = match self.plan.families {
                    Families::Ipv6 => (machine.ipv6(), CHECKED_PORT).into(),
                    _ => (machine.address(), CHECKED_PORT).into(),
                };
                for _ in 0..files::connections_for_limit(&self.plan) {
                    self.parts
                        .idle_clients
                        .push(connect(self.lab.machine("client")?, address)?);
                }
            }
            Fault::ProgramIsFull => self.set_servers(name, State::Full),
            Fault::PortClosed => self.close_ports(name)?,
            Fault::BackendsUnreachable => self.change_blackhole_routes(name, "add")?,
            Fault::ClusterPortClosed => drop_packets(machine, "input", "udp dport 7780")?,
            Fault::DaemonStops => self.lab.node(name)?.terminate()?,
            Fault::DaemonHangs => self.lab.node(name)?.stop_daemon()?,
            Fault::Drained => {
                self.drain(name, &["--force"])?;
            }
            Fault::PoweredOff => self.power_off(name)?,
            Fault::InvalidReload | Fault::InvalidClusterReload => {
                let node = self.lab.node(name)?;
                fs::write(
                    node.config(),
                    files::configuration(&self.plan) + "no_such_option = 1\n",
                )?;
                if fault == Fault::InvalidReload {
                    node.command().arg("reload").exit_with(&[1])?;
                }
            }
        }
        Ok(())
    }

    /// Whether the fault is on nodes that have a service, and no local program.
    fn is_fault_in_service(&self) -> bool {
        self.plan.setup.is_service() && !self.plan.is_on_backends()
    }

    fn faulty_ports(&self) -> &'static [u16] {
        if self.plan.is_on_backends() {
            &[BACKEND_PORT]
        } else {
            self.plan.faulty_ports
        }
    }

    fn set_servers(&self, name: &'static str, state: State) {
        for &port in self.faulty_ports() {
            for server in &self.parts.servers[&(name, port)] {
                server.set(state);
            }
        }
    }

    /// Acts like a firewall that has lost an opening: it still accepts established connections, and
    /// all packets on the loopback interface.
    fn close_ports(&self, name: &str) -> Outcome {
        let (hook, port_field) = if self.plan.setup == Setup::Kernel && self.is_fault_in_service() {
            ("forward", "meta l4proto tcp ct original proto-dst")
        } else if self.plan.is_udp() {
            ("input", "udp dport")
        } else {
            ("input", "tcp dport")
        };
        let family = if self.plan.closes_only_ipv6 {
            "meta nfproto ipv6"
        } else {
            ""
        };
        let only_new = if self.plan.is_udp() {
            ""
        } else {
            "tcp flags syn / syn,ack"
        };
        for port in self.faulty_ports() {
            let condition = format!("iif != lo {family} {port_field} {port} {only_new}");
            drop_packets(self.lab.machine(name)?, hook, &condition)?;
        }
        Ok(())
    }

    /// Adds or deletes a node's blackhole routes to the backends. `verb` is that of ip-route(8).
    fn change_blackhole_routes(&self, name: &str, verb: &str) -> Outcome {
        for backend in self.plan.setup.backends() {
            let backend = self.lab.machine(backend)?;
            for address in [backend.address().to_string(), backend.ipv6().to_string()] {
                let mut ip = self.lab.machine(name)?.command("ip");
                ip.args(["route", verb, "blackhole", &address]).succeed()?;
            }
        }
        Ok(())
    }

    /// How often any node has acquired a VIP.
    pub(super) fn count_takeovers(&self, vip: &str) -> usize {
        let logs = self.lab.nodes().iter().map(Node::log_text);
        let is_takeover = |line: &&str| line.contains("vip.acquired") && line.contains(vip);
        logs.map(|log| log.lines().filter(is_takeover).count())
            .sum()
    }

    /// Runs `drain --node` on that node. Returns whether the command has succeeded.
    pub(super) fn drain(
        &mut self,
        name: &'static str,
        options: &[&str],
    ) -> Result<bool, Box<dyn Error>> {
        let node = self.lab.node(name)?;
        let output = node
            .command()
            .args(["drain", "--node", name])
            .args(options)
            .output()?;
        let text = [output.stdout, output.stderr].concat();
        println!(
            "drain --node {name}: {}\n{}",
            output.status,
            String::from_utf8_lossy(&text)
        );
        // A command that fails may have drained the node, too.
        let is_drained =
            node.metric(&format!("chinthe_member_drained{{member=\"{name}\"}}"))? == Some(1.0);
        if output.status.success() || is_drained {
            self.parts.drained.push(name);
        }
        Ok(output.status.success())
    }

    pub(super) fn power_off(&mut self, name: &'static str) -> Outcome {
        match self.lab.node(name) {
            Ok(node) => node.power_off()?,
            Err(_) => self.lab.machine(name)?.remove_interface()?,
        }
        self.parts
            .servers
            .retain(|(machine, _), _| *machine != name);
        self.parts.powered_off.push(name);
        Ok(())
    }

    /// Removes the fault, powers all machines on, and ends all drains.
    pub(super) fn repair(&mut self) -> Outcome {
        self.parts.idle_clients.clear();
        for node in self.lab.nodes() {
            fs::write(node.config(), files::configuration(&self.plan))?;
        }
        for name in self.plan.faulty.clone() {
            if let Some((fault, _)) = self.plan.fault
                && !self.parts.powered_off.contains(&name)
            {
                self.repair_on(name, fault)?;
            }
        }
        for name in self.parts.powered_off.clone() {
            self.lab.machine(name)?.boot()?;
            if self.plan.nodes.contains(&name) {
                self.start_node(name)?;
            } else {
                self.start_servers(name, &[BACKEND_PORT])?;
            }
        }
        for name in &self.parts.drained {
            let mut ready = self.lab.node(name)?.command();
            ready.args(["ready", "--node", name]);
            // The node may still be starting.
            if !holds_within(WAIT_TIMEOUT, || ready.succeed().is_ok()) {
                ready.succeed()?;
            }
        }
        Ok(())
    }

    fn repair_on(&mut self, name: &'static str, fault: Fault) -> Outcome {
        match fault {
            Fault::ProgramStops => self.start_servers(name, self.faulty_ports())?,
            Fault::ProgramIsFull if self.is_fault_in_service() => {}
            Fault::ProgramHangs | Fault::ProgramFails | Fault::ProgramIsFull => {
                self.set_servers(name, State::Serves);
            }
            Fault::PortClosed | Fault::ClusterPortClosed => {
                accept_packets(self.lab.machine(name)?)?;
            }
            Fault::BackendsUnreachable => self.change_blackhole_routes(name, "delete")?,
            Fault::DaemonStops => self.lab.node(name)?.start()?,
            Fault::DaemonHangs => self.lab.node(name)?.cont()?,
            Fault::InvalidReload | Fault::InvalidClusterReload => self.lab.node(name)?.reload()?,
            Fault::Drained | Fault::PoweredOff => {}
        }
        Ok(())
    }
}
