//! The counterparts in `HAProxy`, under the names of chinthe's commands and endpoints.

use std::fs::{self, File};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::Result;
use chinthe_lab::{Lab, Machine, Sandbox};

use crate::meter::{Figures, Meter, PAGE_SIZE, Plan, curl, prepare, run};
use crate::shape::{self, HAPROXY_SOCKET, HOLDER, Shape};

const START_TIMEOUT: Duration = Duration::from_secs(60);
const HAPROXY_FILE: &str = "/run/chinthe/haproxy.cfg";

/// Each row, with the orders for the socket that prepare it and that are timed.
const ORDERS: [(&str, Option<&str>, &str); 7] = [
    ("status", None, "show stat"),
    ("status --json", None, "show stat"),
    ("connections", None, "show sess"),
    ("maint", Some("state ready"), "state maint"),
    ("drain", Some("state ready"), "state drain"),
    ("ready", Some("state drain"), "state ready"),
    ("weight", Some("weight 1"), "weight 5"),
];

/// The sandbox ends the programs.
pub(crate) fn measure(sandbox: Sandbox, shape: Shape, plan: &Plan) -> Result<Figures> {
    let lab = Lab::builder(sandbox).without_daemons().start()?;
    if shape.is_at_rest {
        let mut servers = Vec::new();
        for node in lab.nodes() {
            servers.push(start_haproxy(&lab, node.machine(), shape)?);
            servers.push(start_keepalived(node.machine())?);
        }
        let log = lab.machine(HOLDER)?.run_directory().join("keepalived.log");
        lab.wait_for("keepalived", START_TIMEOUT, || {
            fs::read_to_string(&log).is_ok_and(|log| log.contains("Entering MASTER STATE"))
        })?;
        return Meter::at_rest(servers, plan);
    }

    let machine = lab.machine(HOLDER)?;
    let mut meter = Meter::start(vec![start_haproxy(&lab, machine, shape)?], plan)?;
    for path in ["/", "/livez", "/metrics"] {
        meter.time_path(path, machine)?;
    }
    meter.record_page_size(PAGE_SIZE, machine)?;
    for (row, before, order) in ORDERS {
        meter.time(row, |_| match before {
            Some(before) => {
                prepare(socat(machine, &format!("set server s0/b0 {before}"))?)?;
                socat(machine, &format!("set server s0/b0 {order}"))
            }
            None => socat(machine, order),
        })?;
    }
    meter.time("check", |_| {
        let mut check = machine.command("haproxy");
        check.args(["-c", "-f", HAPROXY_FILE]);
        Ok(check)
    })?;
    meter.record_memory()?;
    Ok(meter.figures)
}

fn start_haproxy(lab: &Lab, machine: &Machine, shape: Shape) -> Result<u32> {
    fs::write(machine.run_directory().join("haproxy.cfg"), shape.haproxy())?;
    let mut haproxy = machine.command("haproxy");
    haproxy.args(["-db", "-f", HAPROXY_FILE]);
    let id = haproxy
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()?
        .id();
    lab.wait_for("HAProxy", START_TIMEOUT, || {
        run(curl(machine, "/livez")).is_ok()
    })?;
    Ok(id)
}

fn start_keepalived(machine: &Machine) -> Result<u32> {
    let directory = machine.run_directory();
    let file = shape::keepalived(machine.name());
    fs::write(directory.join("keepalived.conf"), file)?;
    let mut keepalived = machine.command("keepalived");
    keepalived
        .args(["--dont-fork", "--log-console", "--no-syslog"])
        .args(["--use-file", "/run/chinthe/keepalived.conf"])
        .args(["--pid", "/run/chinthe/keepalived.pid"])
        .args(["--vrrp_pid", "/run/chinthe/vrrp.pid"])
        .stdout(Stdio::null())
        .stderr(File::create(directory.join("keepalived.log"))?);
    Ok(keepalived.spawn()?.id())
}

/// The command that gives `HAProxy` an order, as its manual does.
fn socat(machine: &Machine, order: &str) -> Result<Command> {
    let file = machine.run_directory().join("order");
    fs::write(&file, format!("{order}\n"))?;
    let mut socat = machine.command("socat");
    socat
        .args(["-t", "10", "stdio", HAPROXY_SOCKET])
        .stdin(File::open(file)?);
    Ok(socat)
}
