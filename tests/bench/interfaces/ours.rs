//! The commands and endpoints of chinthe.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::Result;
use chinthe_lab::{ConfigSource, Lab, Node, Sandbox, holds_within};
use rustix::thread::{CapabilitySet, remove_capability_from_bounding_set};

use crate::meter::{COMPRESSED_METRICS, Figures, Meter, PAGE_SIZE, Plan, curl, prepare, run};
use crate::shape::{HOLDER, Shape};

const START_TIMEOUT: Duration = Duration::from_secs(180);

const PATHS: [&str; 8] = [
    "/",
    "/livez",
    "/readyz",
    "/active?vip=v0",
    "/metrics",
    "/api/v1/status",
    "/api/v1/events",
    "/api/v1/prometheus/targets",
];

/// Each command, after the one that gives it something to change.
const COMMANDS: [(Option<&str>, &str); 14] = [
    (None, "status"),
    (None, "status --json"),
    (None, "explain"),
    (None, "events"),
    (None, "connections"),
    (None, "clients"),
    (None, "prometheus-config"),
    (Some("ready s0/b0"), "maint s0/b0"),
    (Some("ready s0/b0"), "drain s0/b0"),
    (Some("drain s0/b0"), "ready s0/b0"),
    (Some("weight s0/b0 default"), "weight s0/b0 5"),
    (Some("unblock 192.0.2.1"), "block 192.0.2.1"),
    (Some("block 192.0.2.1"), "unblock 192.0.2.1"),
    (Some("move v0 --home"), "move v0 ha2"),
];

pub(crate) fn measure(
    sandbox: Sandbox,
    program: &Path,
    shape: Shape,
    plan: &Plan,
) -> Result<Figures> {
    if !shape.is_at_rest {
        // With a real-time priority, the control loops of eight large nodes take both cores, and
        // their health checks never pass. Real nodes have cores of their own.
        remove_capability_from_bounding_set(CapabilitySet::SYS_NICE)?;
    }
    let imported = sandbox.directory().join("haproxy.cfg");
    let lab = Lab::builder(sandbox)
        .program(program)
        .nodes(shape.nodes)
        .config(ConfigSource::Text(shape.chinthe(1)))
        .without_daemons()
        .start()?;
    lab.nodes().iter().try_for_each(Node::start)?;
    let holder = lab.node(HOLDER)?;
    lab.wait_for("the nodes", START_TIMEOUT, || {
        let is_ready = |node: &Node| node.get("/readyz").is_ok();
        lab.nodes().iter().all(is_ready) && holder.get("/active?vip=v0").is_ok()
            || holds_within(Duration::from_millis(200), || false)
    })?;
    let id = |node: &Node| Ok(node.launcher()?.as_raw_pid().cast_unsigned());
    if shape.is_at_rest {
        return Meter::at_rest(lab.nodes().iter().map(id).collect::<Result<_>>()?, plan);
    }

    let mut meter = Meter::start(vec![id(holder)?], plan)?;
    let command = |words: &str| -> Command {
        let mut command = holder.command();
        command.args(words.split(' '));
        command
    };
    let with_file = |words: &str| {
        let mut command = command(words);
        command.arg("--config").arg(holder.config());
        command
    };
    for path in PATHS {
        meter.time_path(path, holder.machine())?;
    }
    meter.time(COMPRESSED_METRICS, |_| {
        let mut curl = curl(holder.machine(), "/metrics");
        curl.args(["--header", "Accept-Encoding: gzip"]);
        Ok(curl)
    })?;
    meter.record_page_size(PAGE_SIZE, holder.machine())?;
    for (before, words) in COMMANDS {
        let name = words.split(' ').next().unwrap_or_default();
        // An earlier version can lack the command.
        if run(command(&format!("help {name}"))).is_ok() {
            meter.time(if before.is_some() { name } else { words }, |_| {
                before.map(with_file).map(prepare).transpose()?;
                Ok(with_file(words))
            })?;
        }
    }
    prepare(with_file("move v0 --home"))?;
    // An earlier version has neither owners nor the recent traffic.
    let is_current = run(command("help add")).is_ok();
    if is_current {
        meter.time("drain beside another owner", |_| {
            prepare(with_file("maint s0/b0 --owner other"))?;
            prepare(with_file("drain s0/b0 --owner own --for 1h --force"))?;
            Ok(with_file("drain s0/b0 --owner own"))
        })?;
        meter.time_on_clock("drain --wait (clock)", |_| {
            prepare(with_file("ready s0/b0 --force"))?;
            Ok(with_file("drain s0/b0 --wait"))
        })?;
        prepare(with_file("ready s0/b0 --force"))?;
        crate::traffic::measure(&lab, holder, shape, &mut meter)?;
    }
    meter.time("doctor", |_| {
        Ok(with_file(&format!("doctor --node {HOLDER}")))
    })?;
    meter.time("check", |_| {
        Ok(command(&format!("check {}", holder.config().display())))
    })?;
    fs::write(&imported, shape.haproxy_services())?;
    meter.time("import", |_| {
        let file = imported.display();
        Ok(command(&format!(
            "import --node ha1=192.168.56.21 --haproxy {file}"
        )))
    })?;
    meter.time("reload", |number| {
        fs::write(holder.config(), shape.chinthe(2 + number))?;
        Ok(with_file("reload"))
    })?;
    meter.record_memory()?;
    meter.time("upgrade", |_| Ok(with_file("upgrade")))?;
    // The further services need room beside the other backends.
    if is_current && shape.backends <= 1000 {
        crate::writer::measure(&lab, holder, &shape.chinthe(1), &mut meter, plan)?;
        crate::registration::measure(&lab, holder, &shape.chinthe(1), &mut meter, plan)?;
    }
    Ok(meter.figures)
}
