//! The two proxies on their machines: start, drain and reload.

use std::error::Error;
use std::fs;
use std::io::{self, Write};
use std::net::TcpStream;
use std::path::PathBuf;

use chinthe_lab::{Lab, Machine, Node, Sandbox};
use rustix::mount::mount_bind;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use super::plan::{AFFECTED, Event, Naming, Plan, Server};
use super::{backends, exceptions, haproxy_cfg};
use crate::generated::seeds;
use crate::support::cluster::WAIT_TIMEOUT;
use crate::support::harness::Outcome;
use crate::support::program::Program;
use crate::support::servers::run;

/// The column of a server's state in haproxy's `show stat`.
const STATUS_COLUMN: usize = 17;

/// Creates two machines, each of which is its own name server.
pub(super) fn create_lab(mut sandbox: Sandbox) -> Result<Lab, Box<dyn Error>> {
    let resolver = sandbox.directory().join("resolv.conf");
    fs::write(&resolver, "nameserver 127.0.0.1\n")?;
    // With systemd-resolved the file is a link into /run, which is empty in a sandbox.
    if let Ok(link) = fs::read_link("/etc/resolv.conf")
        && let Some((_, below_run)) = link.to_string_lossy().split_once("/run/")
    {
        let target = PathBuf::from("/run").join(below_run);
        fs::create_dir_all(target.with_file_name(""))?;
        fs::write(target, "")?;
    }
    mount_bind(&resolver, "/etc/resolv.conf")?;
    // A firewall would accept everything on the loopback interface.
    sandbox.prepare_hosts_with(|_| Ok(()));
    let builder = Lab::builder(sandbox).program(seeds::program()).backends(0);
    Ok(builder.without_daemons().start()?)
}

/// Starts a dnsmasq with these further options, and waits for it.
pub(super) fn start_name_server(lab: &Lab, machine: &Machine, options: &[String]) -> Outcome {
    let mut command = machine.command("dnsmasq");
    command.args([
        "--no-daemon",
        "--conf-file=/dev/null",
        "--no-resolv",
        "--no-hosts",
    ]);
    command.args(options);
    run(&mut command, &machine.run_directory().join("dnsmasq.log"))?;
    let connect = || TcpStream::connect("127.0.0.1:53");
    let listens = || machine.namespace().within(connect).is_ok();
    Ok(lab.wait_for("the name server", WAIT_TIMEOUT, listens)?)
}

pub(super) struct Proxies<'a> {
    lab: &'a Lab,
    sections: &'a [Plan],
    pub(super) haproxy: &'a Node,
    pub(super) chinthe: &'a Node,
}

impl<'a> Proxies<'a> {
    /// Gives both machines the servers' addresses and names.
    pub(super) fn on(lab: &'a Lab, sections: &'a [Plan]) -> Result<Self, Box<dyn Error>> {
        let plan = &sections[0];
        let proxies = Self {
            lab,
            sections,
            haproxy: lab.node("ha2")?,
            chinthe: lab.node("ha1")?,
        };
        for machine in proxies.machines() {
            for host in backends::hosts(plan) {
                let [.., ipv6] = backends::addresses(host);
                machine.add_address(ipv6, 128)?;
            }
            if !matches!(plan.naming, Naming::Address(_)) {
                let records = backends::hosts(plan).into_iter().flat_map(|host| {
                    let record = |ip| format!("--host-record={},{ip}", backends::name(host));
                    backends::addresses(host).map(record)
                });
                start_name_server(lab, machine, &records.collect::<Vec<_>>())?;
            }
        }
        Ok(proxies)
    }

    fn machines(&self) -> [&'a Machine; 2] {
        [self.haproxy.machine(), self.chinthe.machine()]
    }

    /// Starts both proxies, and waits for their health checks. Returns haproxy's master process.
    pub(super) fn start(&self) -> Result<Pid, Box<dyn Error>> {
        let mut command = self.haproxy.machine().command("haproxy");
        command.args(["-W", "-db", "-f"]).arg(self.haproxy_file());
        if self.sections[0].limits.process.is_none() {
            // haproxy would allocate memory for as many files as the host allows.
            command.args(["-n", "1000"]);
        }
        let master = run(&mut command, &self.lab.logs().join("haproxy.log"))?;
        self.chinthe.start()?;
        self.lab
            .wait_for("haproxy's health checks", WAIT_TIMEOUT, || {
                self.has_haproxy_settled()
            })?;
        self.lab.wait_for("chinthe to be ready", WAIT_TIMEOUT, || {
            self.has_chinthe_settled()
        })?;
        Ok(Pid::from_child(&master))
    }

    /// Whether each backend has a verdict. Only commands also need the node to be ready, which takes
    /// seconds longer.
    fn has_chinthe_settled(&self) -> bool {
        let Ok(status) = self.chinthe.status() else {
            return false;
        };
        let plan = &self.sections[0];
        let gets_command = plan.upgrades || matches!(plan.event, Event::Drain | Event::Reload(_));
        status["ready"] == true || has_verdicts(&status) && !gets_command
    }

    /// Whether no server is between two states, such as `UP 1/3`.
    fn has_haproxy_settled(&self) -> bool {
        ask_haproxy(self.haproxy, "show stat").is_ok_and(|table| {
            let mut states = table
                .lines()
                .filter_map(|row| row.split(',').nth(STATUS_COLUMN));
            !table.is_empty() && states.all(|state| !state.contains('/'))
        })
    }

    /// Writes haproxy.cfg and its import, which may only report the known exceptions as changed.
    /// Returns the report of `import`.
    pub(super) fn write_files(
        &self,
        servers: fn(&Plan) -> Vec<Server>,
    ) -> Result<String, Box<dyn Error>> {
        let file = self.haproxy_file();
        fs::write(&file, haproxy_cfg::text(self.sections, servers))?;
        let imported = self
            .chinthe
            .command()
            .args(["import", "--haproxy"])
            .arg(&file)
            .output()?;
        let report = String::from_utf8_lossy(&imported.stderr);
        let is_expected = |line: &str| {
            !line.contains("left out: ") && !line.contains("decide: ")
                || exceptions::is_announced_by(line)
        };
        assert!(
            !imported.stdout.is_empty() && report.lines().all(is_expected),
            "{report}"
        );
        fs::write(self.chinthe.config(), imported.stdout)?;
        Ok(report.into_owned())
    }

    fn haproxy_file(&self) -> PathBuf {
        self.chinthe.config().with_file_name("haproxy.cfg")
    }

    pub(super) fn reload(&self, haproxy_master: Pid) -> Outcome {
        kill_process(haproxy_master, Signal::USR2)?;
        self.chinthe.command().arg("reload").succeed()?;
        Ok(())
    }

    /// Drains the affected server in each section.
    pub(super) fn drain(&self) -> Outcome {
        let status = self.chinthe.status()?;
        for service in status["services"].as_array().ok_or("no services")? {
            let name = service["name"].as_str().ok_or("no name")?;
            self.chinthe
                .command()
                .args(["drain", "--force", &format!("{name}/s{AFFECTED}")])
                .succeed()?;
        }
        for plan in self.sections {
            let name = haproxy_cfg::section_name(plan.own_ports);
            let error = ask_haproxy(
                self.haproxy,
                &format!("set server {name}/s{AFFECTED} state drain"),
            )?;
            assert_eq!(error.trim(), "");
        }
        Ok(())
    }

    /// Drops the next SYN of a client's connection to each port of the affected host. So each section
    /// loses one on both sides, whichever client comes first.
    pub(super) fn lose_packet(&self) -> Outcome {
        let [first, second, ipv6] = backends::addresses(AFFECTED);
        // A SYN has 60 bytes with IPv4, and 80 with IPv6.
        let rules = format!(
            "table inet loss {{
                chain lose {{
                    tcp dport 8000 tcp flags == syn quota until 100 bytes drop
                    tcp dport 8001 tcp flags == syn quota until 100 bytes drop
                }}
                chain input {{
                    type filter hook input priority 0
                    ip daddr {{ {first}, {second} }} jump lose
                    ip6 daddr {ipv6} jump lose
                }}
            }}"
        );
        for machine in self.machines() {
            machine.command("nft").arg(&rules).succeed()?;
        }
        Ok(())
    }

    /// Ends all programs, so that the next run has no state of this one.
    pub(super) fn reboot_machines(self) -> Outcome {
        for node in [self.haproxy, self.chinthe] {
            node.power_off()?;
            node.machine().boot()?;
        }
        Ok(())
    }
}

/// Whether chinthe's status has backends, and a verdict for each.
pub(super) fn has_verdicts(status: &Value) -> bool {
    let services = status["services"].as_array().into_iter().flatten();
    let backends: Vec<_> = services
        .filter_map(|service| service["backends"].as_array())
        .flatten()
        .collect();
    !backends.is_empty()
        && backends
            .iter()
            .all(|backend| backend["health"] != "unknown")
}

pub(super) fn ask_haproxy(haproxy: &Node, command: &str) -> io::Result<String> {
    haproxy.machine().namespace().within(|| {
        let mut admin = TcpStream::connect(haproxy_cfg::ADMIN)?;
        admin.set_read_timeout(Some(WAIT_TIMEOUT))?;
        admin.write_all(format!("{command}\n").as_bytes())?;
        io::read_to_string(admin)
    })
}
