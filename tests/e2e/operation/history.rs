//! The cluster's events have what has happened, and nothing else.

use std::fs;

use chinthe_lab::{Node, Sandbox, TARGET};
use serde_json::Value;

use crate::support::cluster::{self, WAIT_TIMEOUT};
use crate::support::harness::{Outcome, Test, test_fn};
use crate::support::problems::await_none;
use crate::support::program::Program;

pub(super) const TESTS: &[Test] = &[
    test_fn!(the_restart_of_a_backup_adds_no_move_no_joining_and_no_routine_lines).long(),
    test_fn!(a_failover_names_the_connections_of_the_dead_node).long(),
    test_fn!(a_reload_names_its_user_and_a_new_secret_is_an_event_of_its_own).long(),
];

/// The events of all nodes without their ids, as `node` has them. Empty while it doesn't answer.
pub(super) fn events(node: &Node) -> Vec<Value> {
    let lines = node.command().args(["events", "--json"]).succeed();
    let parse = |line: &str| {
        let mut event: Value = serde_json::from_str(line).ok()?;
        event.as_object_mut()?.remove("id");
        Some(event)
    };
    lines
        .unwrap_or_default()
        .lines()
        .filter_map(parse)
        .collect()
}

fn the_restart_of_a_backup_adds_no_move_no_joining_and_no_routine_lines(
    sandbox: Sandbox,
) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    let [ha1, ha2] = [cluster.node("ha1")?, cluster.node("ha2")?];
    ha2.terminate()?;
    ha2.start()?;
    let mut names = Vec::new();
    cluster.wait_for("the events of the second start", || {
        let mut own = events(ha1);
        own.retain(|event| event["node"] == "ha2");
        let starts: Vec<_> = own
            .split(|event| event["event"] == "node.started")
            .collect();
        names = starts
            .get(2)
            .into_iter()
            .copied()
            .flatten()
            .map(|event| event["event"].clone())
            .collect();
        names.contains(&"node.ready".into())
    })?;
    names.retain(|name| name != "node.late");
    assert_eq!(names, ["node.ready"]);
    let log = ha2.log_text();
    let (_, second) = log.rsplit_once("node.started").ok_or("no start")?;
    assert!(
        second.contains("backend.up") && !second.contains("vip.moved"),
        "{second}"
    );
    Ok(())
}

fn a_failover_names_the_connections_of_the_dead_node(sandbox: Sandbox) -> Outcome {
    let lab = cluster::default_cluster(sandbox).start()?;
    await_none(&lab, &["ha1", "ha2"])?;
    let [ha1, ha2] = [lab.node("ha1")?, lab.node("ha2")?];
    lab.wait_for("ha1 to hold the VIP", WAIT_TIMEOUT, || {
        cluster::has_vip(ha1.machine())
    })?;
    let client = lab.machine("client")?.namespace();
    let connect = |_| client.within(|| std::net::TcpStream::connect(TARGET));
    let _open = (0..3).map(connect).collect::<Result<Vec<_>, _>>()?;
    lab.wait_for("ha2 to have the count", WAIT_TIMEOUT, || {
        ha2.status()
            .is_ok_and(|status| status["services"][0]["connections_elsewhere"] == 3)
    })?;
    ha1.power_off()?;
    lab.wait_for("the failover's event", WAIT_TIMEOUT, || {
        let lines = ha2.command().arg("events").succeed().unwrap_or_default();
        lines.contains("Open connections of the dead node: myweb 3.")
    })?;
    Ok(())
}

fn a_reload_names_its_user_and_a_new_secret_is_an_event_of_its_own(sandbox: Sandbox) -> Outcome {
    let lab = cluster::default_cluster(sandbox).start()?;
    await_none(&lab, &["ha1", "ha2"])?;
    let ha1 = lab.node("ha1")?;
    let reload = || {
        ha1.command()
            .args(["reload", "--cluster"])
            .env("SUDO_USER", "alice")
            .succeed()
    };
    reload()?;
    let secret = ha1.command().arg("secret").succeed()?;
    for node in lab.nodes() {
        fs::write(node.secret(), &secret)?;
    }
    reload()?;
    let mut lines = String::new();
    lab.wait_for("both events of both nodes", WAIT_TIMEOUT, || {
        lines = ha1.command().arg("events").succeed().unwrap_or_default();
        ["config.reloaded", "secret.changed"].iter().all(|name| {
            let is_whole = |line: &str| {
                line.contains(&format!("all nodes {name}")) && line.contains("(by alice (user ")
            };
            lines.lines().any(is_whole)
        })
    })?;
    assert_eq!(lines.matches("config.reloaded").count(), 1, "{lines}");
    Ok(())
}
